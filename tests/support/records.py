"""Fills and reads topics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tests.support import waiting

from sixfold.bus import reader
from sixfold.bus.base import Bus, NewRecord, Record, State, TopicPartition, TopicSpec
from sixfold.bus.kafka import changelog, positions
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.machine import clock as clocks


async def create_topic(bus: Bus, name: str, partitions: int = 1, **settings: Any) -> str:
    await bus.create_topics([TopicSpec(name=name, partitions=partitions, **settings)])
    return name


async def read_records(bus: Bus, topic: str, count: int, partitions: int = 1) -> list[Record]:
    """At least the first `count` records of a topic."""
    async with bus.assign([TopicPartition(topic, number) for number in range(partitions)]) as consumer:
        return await waiting.collect(consumer, count)


async def read_values(bus: Bus, topic: str) -> list[bytes | None]:
    """Values of partition 0 up to its end, without aborted transactions."""
    partition = TopicPartition(topic, 0)
    async with bus.assign([partition]) as consumer:
        batches = reader.read_to_end(consumer, await reader.end_offsets(bus, [partition]))
        return [record.value async for batch in batches for record in batch]


async def publish_numbers(
    bus: Bus, topic: str, first: int, count: int, *, partition: int = 0, stamp_ms: int | None = None
) -> None:
    """Publish numbers. With `stamp_ms`, their timestamps are one second apart."""
    await bus.publish(
        [
            NewRecord(
                topic, b"%d" % i, partition=partition, timestamp_ms=None if stamp_ms is None else stamp_ms + 1000 * i
            )
            for i in range(first, first + count)
        ]
    )


def values(records: list[Record]) -> list[int]:
    return [int(record.value or b"-1") for record in records]


async def build_changelog_records(
    kafka: Bus, group: str, state: State, offsets: Mapping[TopicPartition, int]
) -> list[NewRecord]:
    """Changelog records of a commit of `group`."""
    admin = TopicAdmin(kafka.url.removeprefix("kafka://"), clocks.SystemClock(), KafkaSettings())
    await admin.open()
    try:
        versions = await admin.fetch_versions({partition.topic for partition in offsets})
    finally:
        await admin.close()
    writes = []
    sequence = clocks.now_ms(clocks.SystemClock())
    for (table, number), rows in state.items():
        inputs = {
            partition.topic: positions.StoredPosition(log, offset, sequence).encode()
            for partition, offset in offsets.items()
            if partition.partition == number and (log := positions.get_log_version(versions, partition))
        }
        progress = changelog.Progress(sequence, {table: sequence}, inputs)
        writes.append(changelog.build_write(group, table, number, rows, progress))
    return [
        NewRecord(topic=share.log.topic, key=key, value=value, partition=share.log.partition)
        for share in writes
        for key, value in share.rows.items()
    ]


async def read_all(bus: Bus, topic: str) -> list[Record]:
    """All records, one partition after the other."""
    partitions = [TopicPartition(topic, number) for number in range((await bus.topics())[topic].partitions)]
    async with bus.assign(partitions) as consumer:
        batches = reader.read_to_end(consumer, await reader.end_offsets(bus, partitions))
        records = [record async for batch in batches for record in batch]
    return sorted(records, key=lambda record: (record.partition, record.offset))
