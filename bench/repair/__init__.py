"""Checks the commands that export and change the state of a function."""
