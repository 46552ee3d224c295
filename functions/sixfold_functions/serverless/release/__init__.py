"""Releases and rollbacks: their plan, their workflow, their routes and their commands."""
