"""Releases and rollbacks: their workflow and its steps, their routes, and their output in a terminal."""
