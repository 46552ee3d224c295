"""Stored keys: their state, their types and their encrypted material. Also the cache of data keys."""
