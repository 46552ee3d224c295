"""Background work on repositories: repacks them, and prunes what nothing needs.

`maintenance.py` schedules repacks, and publishes missed push events. `pruner.py` decides which unreachable Git objects
are deleted, and when. The git commands for both are in `storage/packing.py` and `storage/unreachable_objects.py`.
"""
