"""What a handler gets and what it does: its context, its resources, its effects and its reply.

`context.py` has the methods that a handler calls, `effects.py` collects what they do until the commit, and `outputs.py`
turns emitted events into records. `hops.py` ends endless cycles of functions that read topic patterns.
"""
