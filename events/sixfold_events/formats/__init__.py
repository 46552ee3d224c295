"""The formats of an event's value: Avro, JSON, Protobuf, and those of Kafka Connect and Debezium.

`avro.py` derives a schema from a class. `conversion.py` reads and writes with any other schema, and `scalars.py`
converts its single values. `json_format.py` is the JSON codec, and `json_dialects.py` adapts the JSON of other
languages. `connect.py` has Kafka Connect's logical types and schemas, and `connect_json.py` its JSON envelope.
"""
