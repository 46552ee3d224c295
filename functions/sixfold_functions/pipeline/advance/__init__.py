"""The code of the function `pipeline.advance`, which moves executions through their stages.

`execution.py` is the state machine, and `requests.py` applies requests and action reports to it. `locks.py` decides
which execution waits. `work.py` resolves an action's variables and input artifacts. `rows.py` stores and retains
executions.
"""
