"""The formats of an event's value: Avro, JSON, Protobuf, and those of Kafka Connect and Debezium."""
