"""Runs other programs: fetches them, confines them in a sandbox, and measures their disk space."""
