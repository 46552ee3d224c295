"""The `sixfold` command line.

`main.py` is its root; `base.py` and `output.py` are shared by all commands. `command.py` declares a command that prints
one result. `system.py` has `up`, `down`, `status`, `start` and `stop`, and `pause.py` also has `resume`, `rewind` and
`grow`. `functions.py` also has `top`, and `topics.py` has `tail`. `topic_details.py` has `topics show` and `topics
delete`. `liveness.py` fails a command that waits for a process that is down.
"""
