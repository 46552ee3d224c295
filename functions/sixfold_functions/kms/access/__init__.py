"""Decides whether a caller may use a key, from its role's claims, the key's policy and its grants."""
