"""Chooses the partitions of a canary, compares it with the old version, and redrives its dead letters."""
