"""Reads topics to their current end: all records, one record, or a view of a compacted topic.

`TopicView` is for compacted topics that hold a current state, such as keys or roles. Each process builds its own view
in memory. There is no background task; a caller reads the new records when it needs them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping

import structlog

from sixfold import clock as clocks
from sixfold.bus import binding, validation
from sixfold.bus.base import EARLIEST, Bus, BusUnavailableError, Consumer, Record, TopicPartition
from sixfold.single_flight import SingleFlightLock
from sixfold_events import DecodeError, Event
from sixfold_events.type_registry import TypeRegistry

# Reading up to the current end: returns all records or raises, on both back ends.
# An empty fetch only means that nothing arrived in time, because a broker may be slow or unavailable. The end is not
# always the offset after the last record, because of transaction markers and compaction. So the consumer's position
# decides, which also advances over such offsets.

FETCH_WAIT_S = 0.1
"""Timeout of a fetch, and so the maximum cost of advancing over offsets without records."""
FOLLOW_WAIT_S = 5.0
STALL_TIMEOUT_S = 15.0
"""How long reading may make no progress: the maximum duration of one request to a Kafka broker
(`KafkaSettings.request_timeout_s`)."""


async def end_offsets(bus: Bus, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """The current end offsets of partitions."""
    requested = list(partitions)
    ranges = await asyncio.gather(*(bus.offsets(partition) for partition in requested))
    return {partition: offsets.end for partition, offsets in zip(requested, ranges, strict=True)}


async def list_partitions(bus: Bus, topic: str) -> list[TopicPartition]:
    """Returns all partitions of `topic`. Raises UnknownTopicError."""
    await bus.offsets(TopicPartition(topic, 0))  # waits until the brokers know a topic that was just created
    spec = (await bus.topics([topic])).get(topic)
    if spec is None:
        raise validation.unknown_topic_error(topic)
    return [TopicPartition(topic, index) for index in range(spec.partitions)]


async def read_to_end(
    consumer: Consumer,
    ends: Mapping[TopicPartition, int],
    *,
    records_max: int = 500,
    stalled_s: float = STALL_TIMEOUT_S,
) -> AsyncGenerator[list[Record], None]:
    """Yields the records of `consumer` until each partition has reached its end offset in `ends`.

    Each yielded list has records of one partition. Records after the end offsets, or of other partitions that the
    consumer reads, may be included. Raises BusUnavailableError if no partition advances for `stalled_s` seconds.
    Time in which a quota or a slow connection delays the records does not count.
    """
    loop = asyncio.get_running_loop()
    before: dict[TopicPartition, int] = {}
    progressed_s = loop.time()
    while remaining := {
        partition: position for partition, end in ends.items() if (position := consumer.position(partition)) < end
    }:
        if remaining != before:
            before, progressed_s = remaining, loop.time()
        elif consumer.is_transferring:
            progressed_s = loop.time()
        elif loop.time() - progressed_s >= stalled_s:
            positions_text = ", ".join(
                f"{partition.topic}:{partition.partition} at {position} of {ends[partition]}"
                for partition, position in remaining.items()
            )
            raise BusUnavailableError(
                f"no records received for {stalled_s:g} s, end offset not reached ({positions_text}); check the "
                "brokers and their quota `consumer_byte_rate`, then try again"
            )
        for records in (await consumer.fetch(records_max=records_max, wait_s=FETCH_WAIT_S)).values():
            yield records


async def record_at(bus: Bus, partition: TopicPartition, offset: int) -> Record | None:
    """Reads the record at `offset`, without the earlier ones. None if there is none."""
    offsets = await bus.offsets(partition)
    if not offsets.start <= offset < offsets.end:
        return None
    async with bus.assign([partition]) as consumer:
        await consumer.seek(partition, offset)
        batches = read_to_end(consumer, {partition: offset + 1})
        async with contextlib.aclosing(batches):
            async for records in batches:
                for record in records:
                    if record.offset == offset:
                        return record
    return None


async def follow(consumer: Consumer) -> AsyncGenerator[list[Record], None]:
    """Yields the records of `consumer` in batches until cancelled. Errors of `consumer.fetch` are passed on."""
    loop = asyncio.get_running_loop()
    while True:
        for records in (await consumer.fetch(wait_s=clocks.compute_tick_delay_s(loop.time(), FOLLOW_WAIT_S))).values():
            yield records


async def read_once(bus: Bus, registry: TypeRegistry, topic: str, apply: Callable[[Event], None]) -> None:
    """Passes the events of `topic` to `apply`, from its start to its current end.

    Events are in order within each partition, and so for each key. Logs and skips invalid records. Raises BusError.
    """
    partitions = await list_partitions(bus, topic)
    ends = await end_offsets(bus, partitions)
    if not any(ends.values()):
        return
    async with bus.assign(partitions, start=EARLIEST) as consumer:
        async for records in read_to_end(consumer, ends):
            for record in records:
                _apply_record(registry, record, apply)


def _apply_record(registry: TypeRegistry, record: Record, apply: Callable[[Event], None]) -> bool:
    """Passes the record's event to `apply`, unless it is a tombstone. Returns False if the record is invalid."""
    if record.value is None:
        return True
    try:
        apply(binding.decode(registry, record))
    except (DecodeError, ValueError) as error:
        structlog.get_logger().error(
            "skipped an invalid record of a compacted topic",
            action="follower.skipped",
            topic=record.topic,
            offset=record.offset,
            reason=str(error),
        )
        return False
    return True


class TopicView:
    """Passes every event of `topic` to `apply` once.

    It reads the partitions that the topic has at the first update. Events are in order within each partition, and so
    for each key.
    """

    def __init__(
        self,
        bus: Bus,
        registry: TypeRegistry,
        clock: clocks.Clock,
        topic: str,
        apply: Callable[[Event], None],
        *,
        stalled_s: float = STALL_TIMEOUT_S,
        on_tombstone: Callable[[str], None] | None = None,
    ) -> None:
        """Creates a view of `topic`. The method `catch_up` reads the events and passes each to the callback `apply`.

        If the bus returns nothing for `stalled_s` seconds, `catch_up` fails, so that no outdated view is used.
        `on_tombstone` is called with the key of each tombstone.
        """
        self.invalid_offsets: dict[bytes | None, int] = {}
        """For each key whose newest record was skipped as invalid, the offset of that record."""
        self.has_lost_records = False
        """Whether the topic has lost events that were applied. A state that must equal the topic needs a new view."""
        self._on_tombstone = on_tombstone
        self._topic = topic
        self._partitions: list[TopicPartition] = []
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self._apply = apply
        self._stalled_s = stalled_s
        self._consumer: Consumer | None = None
        self._lock = SingleFlightLock()
        self._updated_s = float("-inf")

    async def catch_up(self, *, age_s_max: float = 0.0) -> None:
        """Updates this view with all events that were published to its topic until now.

        Does nothing if the last update was less than `age_s_max` seconds ago. Raises BusUnavailableError if not all
        events could be read. Those that were read have been applied.
        """
        called_s = self._clock.monotonic()
        if called_s - self._updated_s < age_s_max:
            return
        async with self._lock:
            if called_s - self._updated_s < age_s_max:  # callers that waited together share one read
                return
            started_s = self._clock.monotonic()
            if self._consumer is None:
                self._partitions = await list_partitions(self._bus, self._topic)
                consumer = self._bus.assign(self._partitions, start=EARLIEST)
                self._consumer = await consumer.__aenter__()
            until = await end_offsets(self._bus, self._partitions)
            if await self._consumer.pop_truncations():
                self.has_lost_records = True
            async for records in read_to_end(self._consumer, until, stalled_s=self._stalled_s):
                for record in records:
                    self._read(record)
            self._updated_s = started_s

    def _read(self, record: Record) -> None:
        if _apply_record(self._registry, record, self._apply):
            self.invalid_offsets.pop(record.key, None)
        else:
            self.invalid_offsets[record.key] = record.offset
        if record.value is None and record.key is not None and self._on_tombstone:
            self._on_tombstone(record.key.decode(errors="surrogateescape"))

    async def close(self) -> None:
        """Closes the consumer."""
        if self._consumer is not None:
            await self._consumer.__aexit__(None, None, None)
            self._consumer = None
