"""What follows a failed call: a retry, the wait through an outage, or a dead letter.

`retry.py` decides between them, and `outage.py` says which errors show an outage. `error_groups.py` counts the dead
letters by their error.
"""
