"""The tamper-evident audit log: entries and signed checkpoints.

`cloudtrail.py` decides what is recorded of a call, `entries.py` encodes it, and `chains.py` appends it. `merkle.py` is
the hash algorithm, `trees.py` stores the trees, and `checkpoints.py` signs and verifies their roots. `archiver.py`
moves old entries into files, whose format is in `segments.py`. `trail.py` reads and verifies the whole trail.
"""
