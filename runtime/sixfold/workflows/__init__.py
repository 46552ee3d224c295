"""Durable workflows: async functions that survive crashes and deployments. See docs/internals/workflows.md.

`run.py` is what a workflow's body calls, and `client.py` controls runs from outside. `inbox.py` declares the messages,
`inbox_consumer.py` receives them in a worker, and `transition.py` applies one to its run. `execution.py` resumes or
replays the body, and `operations.py` tracks its open steps, children and timers. `scheduler.py` decides when a step
starts, and `attempts.py` calls it. `history.py` has the stored entries, `store.py` the rows, and `stored_values.py` the
user's values.

`pending_entries.py` selects the next entry that a run gets. A signal waits in `signal_order.py` for an earlier timer,
and in `signal_backlog.py` until the run can take it. `unreceived_signals.py` makes it a dead letter if no run can
receive it, and `repeats.py` judges a repeated start or signal. `determinism.py` warns of calls that differ in a replay,
`checksum.py` detects changed arguments, and `check.py` replays open runs with new code.
"""
