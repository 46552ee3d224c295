"""Runs functions on real records without side effects: invoke, record, replay.

`dry_run.py` makes one call and stores nothing, and `replayer.py` handles a series of records with it. `replay.py` runs
the file that `recording.py` has written, and compares the results with expected ones.
"""
