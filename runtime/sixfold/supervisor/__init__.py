"""The supervisor: runs the whole system as one process tree.

`plan.py` decides which processes exist, `process_manager.py` supervises all of them, `child.py` runs one and restarts
it, `spawn.py` starts it, and `control.py` lets other processes control them. `supervisor.py` adds what `sixfold up`
needs, and `function_processes.py` what `sixfold run` needs. `entrypoint.py` is the start-up and shutdown code inside
each process, and `supervisor_channel.py` carries the process's readiness and heartbeats. `formats.py` checks that this
version can read a data directory.
"""
