"""Stores of files, and the archives that go into them."""
