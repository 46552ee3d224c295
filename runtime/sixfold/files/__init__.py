"""Tools for files on this machine: locks, private files, archives, object stores."""
