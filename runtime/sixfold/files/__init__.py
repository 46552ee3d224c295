"""Tools for files on this machine: locks, private files and state files."""
