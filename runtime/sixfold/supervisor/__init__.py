"""The supervisor: runs the whole system as one process tree.

`plan.py` decides which processes exist, `base.py` supervises all of them, `child.py` runs one and restarts it,
`spawn.py` starts it, and `control.py` lets other processes control them. `supervisor.py` adds what `sixfold up` needs,
and `function_processes.py` what `sixfold run` needs.
"""
