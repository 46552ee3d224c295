"""The worker of a function: a consumer-group member that fetches, handles and commits.

Start with `worker.py`, which runs one function and detects that it is stuck. `lifecycle.py` starts and restarts the
workers of a process, reports their metrics, and detects handlers that block the event loop. `dispatcher.py` gives
queued records to a fixed number of tasks. `partition.py` tracks the finished offsets and uncommitted results of one
partition, and `committer.py` commits them.
"""
