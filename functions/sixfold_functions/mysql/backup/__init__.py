"""A database's backup: snapshots of its files, the check that it can be restored, and what is kept.

`restore_check.py` makes the regular snapshots, and `snapshots.py` stores and restores them. `gaps.py` finds the parts
of the log that cannot be replayed. A snapshot then comes from a running primary (`primary.py`) or a stopped one
(`recovery.py`).
"""
