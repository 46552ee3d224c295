"""Topics of a volume, and helpers to read them."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Callable, Mapping, Sequence

import structlog

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import (
    LATEST,
    Bus,
    BusError,
    BusUnavailableError,
    Channel,
    Cleanup,
    Consumer,
    Record,
    TopicPartition,
    TopicSpec,
)
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume.protocol import placement

_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")
TOPIC_PATTERN = rf"({'|'.join(map(re.escape, placement.topics(placement.DEFAULT_VOLUME)))})(\.{_NAME.pattern})?"
"""Regular expression for the topics of all volumes. Its second group is the volume's name, after a dot."""
DAY_MS = 24 * 3600 * 1000
ACKS_BYTES_MAX = 256 * 1024 * 1024
"""Maximum size of a topic with acknowledgements, replies or batches for readers. They are useful only while they are new."""
ABANDONED_LSN = 1 << 62
"""The LSN to report for a backup location that is no longer used, so that the nodes keep no records for it."""
BUS_RETRY_S = 0.2
RECEIVE_S = 5.0
"""Interval at which reads without records return. All reads use the same ticks, so an idle process wakes up once."""


def build_specs(volume: str = placement.DEFAULT_VOLUME) -> tuple[TopicSpec, ...]:
    """Specifications of a volume's topics.

    `redo` and `node_requests` have one partition per storage node, with its leader in the node's zone and without
    replicas. The six nodes are the replicas, so a lost zone affects only its own two nodes. Each replacement of a node
    adds a partition. Redo is kept for a week, so that a stopped node can continue where it stopped. The nodes' own logs
    are the source of truth. Raises UsageError for an invalid volume name.
    """
    check_name(volume)
    topics = placement.topics(volume)
    zones = tuple(node_placement.zone for node_placement in placement.INITIAL_PLACEMENTS)
    node_count = len(placement.INITIAL_PLACEMENTS)
    return (
        TopicSpec(name=topics.redo, partitions=node_count, replication=1, replica_zones=zones, expandable=True),
        TopicSpec(
            name=topics.node_requests,
            partitions=node_count,
            replication=1,
            replica_zones=zones,
            retention_ms=DAY_MS,
            retention_bytes=ACKS_BYTES_MAX,
            expandable=True,
        ),
        TopicSpec(name=topics.acks, partitions=1, retention_ms=DAY_MS, retention_bytes=ACKS_BYTES_MAX),
        TopicSpec(name=topics.log, partitions=1, retention_ms=DAY_MS, retention_bytes=ACKS_BYTES_MAX),
        TopicSpec(name=topics.append, partitions=1),
        TopicSpec(name=topics.durable, partitions=1),
        TopicSpec(name=topics.node_replies, partitions=1, retention_ms=DAY_MS, retention_bytes=ACKS_BYTES_MAX),
        TopicSpec(name=topics.status, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None),
        TopicSpec(name=topics.read_points, partitions=1, retention_ms=DAY_MS),
        TopicSpec(name=topics.membership, partitions=1, retention_ms=None),
        TopicSpec(name=topics.retention, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None),
        TopicSpec(name=topics.keys, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None),
        TopicSpec(name=topics.locations, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None),
    )


def is_name(text: str) -> bool:
    """Whether `text` is a valid name of a volume."""
    return _NAME.fullmatch(text) is not None


def check_name(volume: str) -> None:
    """Raises UsageError if `volume` is not a valid name."""
    if not is_name(volume):
        raise errors.UsageError(
            f"volume {volume!r}: expected 1 to 64 lower-case letters, digits and hyphens, because the name is "
            "used for topics and a directory"
        )


TOPICS = (*build_specs(), zone_client.TOPIC)


async def read_last_records(bus: Bus, topic: str, count: int) -> list[Record]:
    """The newest records of a one-partition topic, at most `count`, oldest first."""
    partition = TopicPartition(topic, 0)
    start, end = await bus.offsets(partition)
    return await read_range(bus, partition, max(start, end - count), end)


async def read_range(bus: Bus, partition: TopicPartition, first: int, end: int) -> list[Record]:
    """Returns the records of `partition` from the offset `first` up to, but without, the offset `end`."""
    return [record async for record in reader.read_range(bus, partition, first, end) if record.offset < end]


async def follow(consumer: Consumer, clock: clocks.Clock) -> AsyncIterator[Sequence[Record]]:
    """Yields batches of records from the consumer's partitions. Waits while the bus is unavailable."""
    while True:
        try:
            fetched = await consumer.fetch(wait_s=clocks.compute_tick_delay_s(clock.monotonic(), RECEIVE_S))
        except BusUnavailableError:
            await clock.sleep(BUS_RETRY_S)
            continue
        for records in fetched.values():
            yield records


@contextlib.asynccontextmanager
async def listen(
    bus: Bus, offsets: Mapping[TopicPartition, int], clock: clocks.Clock, on_record: Callable[[Record], object]
) -> AsyncIterator[None]:
    """During the block, a task passes each record from `offsets` on to `on_record`."""

    async def pass_on() -> None:
        async for records in follow(consumer, clock):
            for record in records:
                on_record(record)

    async with bus.assign(list(offsets), start=LATEST) as consumer:
        for partition, offset in offsets.items():
            await consumer.seek(partition, offset)
        task = asyncio.create_task(pass_on(), name="volume-listener")
        try:
            yield
        finally:
            await cancel_and_wait(task)


async def receive(channel: Channel, clock: clocks.Clock, *, wait_s: float, count: int = 1) -> list[Record]:
    """Receives the next records of `channel`. Returns an empty list if the bus is unavailable."""
    try:
        return await channel.receive(wait_s=wait_s, count=count)
    except BusError as error:
        structlog.get_logger().warning("the bus is unavailable; retrying", action="volume.bus.failed", error=str(error))
        await clock.sleep(BUS_RETRY_S)
        return []
