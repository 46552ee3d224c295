"""State of functions: tables, windows, timers, ids of handled events.

`table.py` is what handlers use, `rows.py` has the stored form, and `queries.py` reads from outside a worker.
`ownership.py` decides which rows an event may use. `copartitioning.py` checks that a key's events and state share a
partition number, and `partitioners.py` finds the partitioner that fits. `journal.py` lists the records in progress, so
that a crash counts as an attempt. `windows.py` assigns values to windows and closes them, and `window_store.py` caches
their rows. `timers.py` defines a timer, and `timer_store.py` keeps those of one partition.
"""
