"""Converts between events and Kafka records: keys, CloudEvents headers, schema ids and plain values.

`plain.py` reads the records of a topic without an event class, and `plain_encoding.py` writes them. `originals.py`
restores the members and digits of JSON that a handler's value has lost, when the handler emits that value.
"""
