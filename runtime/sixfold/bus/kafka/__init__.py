"""The Kafka back end of the bus, based on aiokafka.

`bus.KafkaBus` implements `Bus` and hides aiokafka. The package `client` has what any Kafka client needs.

`transactions.py` executes a consumer's commits, and `commit_outputs.py` publishes their outputs outside a transaction.
`offsets.py` asks brokers for a partition's offsets, `positions.py` is the form in which a group stores one,
`start_positions.py` decides where a new owner continues, and `offset_reset.py` moves a group without members.
`rebalance.py` takes over and releases partitions, `groups.py` administers a group from outside, and `group_check.py`
rejects another program's group. `admin.py` creates and changes topics, and `topic_negotiation.py` finds settings that a
managed cluster accepts.
"""
