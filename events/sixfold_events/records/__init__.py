"""Converts between events and Kafka records: keys, CloudEvents headers, schema ids and plain values."""
