"""Decides which records must wait for which, by partition, key or row."""
