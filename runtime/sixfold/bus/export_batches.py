"""Builds and reads the batches of an export."""

from __future__ import annotations

from collections.abc import Sequence

from sixfold.bus import export_format
from sixfold.bus.base import Record, TopicPartition
from sixfold.bus.embedded import record_batch

Entry = record_batch.Entry


def build_batch(topic_id: str, partition: int, base_offset: int, entries: Sequence[Entry]) -> export_format.Batch:
    """Returns a batch whose records have consecutive offsets."""
    payload = record_batch.encode_compacted(list(range(len(entries))), entries)
    return export_format.Batch(topic_id, partition, base_offset, base_offset + len(entries) - 1, payload)


def decode_records(batch: export_format.Batch, topic: str) -> list[Record]:
    """Returns the records of a batch of `topic`."""
    return record_batch.decode_records(batch.payload, batch.base_offset, TopicPartition(topic, batch.partition))
