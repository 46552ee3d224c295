"""Calls the functions of the catalog, for Invoke and for event source mappings.

`routing.py` chooses the version, and `invoker.py` runs the call. `mappings.py` only passes a mapping's batch to a
released function. The settings and the consumers of mappings are in `aws_lambda/event_source_mappings.py`.
"""
