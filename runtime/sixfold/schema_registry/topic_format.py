"""Keeps a class without `format=` from writing Avro into a topic of JSON.

Such a class reads JSON, so nothing else shows that the option is missing. The format does not follow the topic,
because it would then depend on which producer writes first.
"""

from __future__ import annotations

import asyncio

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import Bus, BusError, Record, TopicPartition
from sixfold_events import Event
from sixfold_events.formats import avro

SAMPLE_RECORDS = 10
READ_TIMEOUT_S = 5.0


async def check(bus: Bus, cls: type[Event]) -> None:
    """Raises DeclarationError if `cls` has no `format=`, and the newest records of its topic are all JSON."""
    if not cls.__event__.has_default_format:
        return
    topic = cls.__event__.topic
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            records = await _read_sample(bus, topic)
    except BusError, TimeoutError:  # a producer need not have the permission to read
        return
    if records and all(map(_is_json, records)):
        raise errors.DeclarationError(
            f"{cls.__name__} has no format=, so it would write Avro, but the topic {topic} has JSON. Declare it with "
            'format="json", or with format="avro" if all consumers of the topic can read that'
        )


async def _read_sample(bus: Bus, topic: str) -> list[Record]:
    """Returns the newest records with a value, from the partition that has got the most."""
    count = (await bus.count_partitions([topic])).get(topic, 0)
    ends = await reader.end_offsets(bus, (TopicPartition(topic, number) for number in range(count)))
    if not any(ends.values()):
        return []
    partition = max(ends, key=ends.__getitem__)
    records = await reader.read_last_records(bus, {partition: ends[partition]}, SAMPLE_RECORDS)
    return [record for record in records if record.value]


def _is_json(record: Record) -> bool:
    has_schema_header = any(name == avro.HEADER for name, _ in record.headers)  # its Avro can begin with any byte
    return (record.value or b"").startswith(b"{") and not has_schema_header
