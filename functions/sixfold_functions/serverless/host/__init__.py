"""The host: follows the catalog, and runs the workers of released functions. It never imports their code.

`worker_count.py` has the rules that add and remove workers by load. `autoscaler.py` uses them, and puts an idle
function to sleep; `waker.py` wakes it. `worker_group.py` replaces the workers of a function, and `worker.py` supervises
one. `members.py` removes killed workers from their consumer group. `checks.py` runs the checks before a release.
"""
