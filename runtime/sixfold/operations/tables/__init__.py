"""Exports and imports the state of a function, outside its workers."""
