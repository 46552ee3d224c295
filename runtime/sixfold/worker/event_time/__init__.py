"""`ordering="time"`: handles events in the order of their origins, so that a replay gives the results of live traffic.

`../timers/upstream_monitor.py` reads how far the upstream functions are. `sequencer.py` sorts the records of a
partition number, and closes windows and fires timers between them. `partition.py` tracks which offset may be committed,
`buffer.py` holds the waiting records, and `coordinator.py` runs all of these for a worker. docs/internals/event-time.md
has the design.
"""
