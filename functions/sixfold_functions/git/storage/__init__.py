"""Repositories in the data directory: their objects, LFS objects, working copies and packs."""
