"""The topic of the schema registry, with one record per schema and per subject."""

from __future__ import annotations

from sixfold.bus.base import Cleanup, TopicSpec

TOPIC = "registry.state"
SCHEMA_BYTES_MAX = 1_000_000
"""Maximum size of a schema. Confluent's registry has about the same limit, Kafka's default for a record."""

TOPICS = (
    # One partition, so that all readers see the changes in the same order.
    TopicSpec(
        name=TOPIC,
        partitions=1,
        cleanup=Cleanup.COMPACT,
        retention_ms=None,
        record_bytes_max=SCHEMA_BYTES_MAX + 64 * 1024,
    ),
)
