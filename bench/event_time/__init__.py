"""Order, windows and joins with real processes, and the memory of a backfill: `python -m bench.event_time`."""
