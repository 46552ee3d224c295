"""Computes the state that a function would have if corrected code had run since an export.

`session.py` has the steps of a repair, and `corrections.py` decides which state it writes. `outputs.py` compares sent
and replayed events, `spool.py` passes it only those that may differ, and `differences.py` says which are missing,
surplus or changed. `unstable_calls.py` finds uses of the clock and of randomness, and `outside_reads.py` those of files
and servers.
"""
