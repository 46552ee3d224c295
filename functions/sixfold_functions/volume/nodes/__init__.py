"""Finds, calls and deletes the storage nodes of a volume, and gives each its disk."""
