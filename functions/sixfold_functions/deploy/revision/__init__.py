"""Revisions: their AppSpec, their archives, and the places that they come from."""
