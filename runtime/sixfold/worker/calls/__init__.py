"""One call of a handler: where it runs, its hooks, and the limits on concurrency and rate.

`executor.py` runs a handler in the event loop, a thread or a child process, and `handler_call.py` gives it its context
and hooks. `rate_schedule.py` shares `rate=` among workers, and `rate_limiter.py` makes one worker's calls wait for it.
"""
