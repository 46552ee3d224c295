"""Chooses the partitions of a canary, compares it with the old version, and redrives its dead letters.

`planning.py` chooses the partitions, and `turns.py` the next function if there is no room for all. `watch.py` collects
evidence, `verdict.py` decides whether the canary is worse, and `duration.py` whether it was tested long enough.
"""
