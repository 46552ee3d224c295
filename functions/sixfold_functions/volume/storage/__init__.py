"""Storage node: its log, index and maintenance.

`node.py` stores and acknowledges batches, and `service.py` connects it to the bus. `scrub.py` finds damaged bytes, and
`segment_repair.py` replaces them. `gossip.py` fetches missing records; `state_sync.py` skips those that no peer has.
"""
