"""Tools for files on this machine: locks, private files, state files and stored objects."""
