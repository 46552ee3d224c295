"""Requests for a release or a rollback: their settings, their plan, and the summary of their result."""
