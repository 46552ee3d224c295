"""Continuous backup of a whole system to an object store, and its restore. See docs/operations/backup.md.

`service.py` stores restore points and deletes old ones. `recorder.py` collects their changes, `scanner.py` finds the
changed files, and `inventory.py` decides which files count. `archive.py` is the format in the store, and `journal.py`
the local list of what was stored. `promotion.py` makes another zone the home zone. `move_to_kafka.py` checks the
cluster, copies the files and runs the move; `log_conversion.py` only converts the topics and tables for it.
"""
