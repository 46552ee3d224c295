"""Reads topics to their current end: all records, one record, or a view of a compacted topic.

`TopicView` is for compacted topics that hold a current state, such as keys or roles. Each process builds its own view
in memory. There is no background task; a caller reads the new records when it needs them.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

import structlog

from sixfold import errors
from sixfold.bus import binding, own_events, validation
from sixfold.bus.base import (
    EARLIEST,
    LATEST,
    Bus,
    BusError,
    BusRejectedError,
    BusUnavailableError,
    Consumer,
    NewRecord,
    Offsets,
    Record,
    TopicPartition,
    UnknownTopicError,
)
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold_events import DecodeError, Event
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry, UnknownSchemaError

SchemaLookup = Callable[[str, UnknownSchemaError], Awaitable[None]]
"""Adds the schema of a topic's record to the registry. Raises DecodeError to skip the record, or TemporaryError."""
_PROBE_GROUP = "sixfold-dashboard"
"""A consumer group that never commits. Its lag is the size of each partition, which one request returns."""

# Reading up to the current end: returns all records or raises, on both back ends.
# An empty fetch only means that nothing arrived in time, because a broker may be slow or unavailable. The end is not
# always the offset after the last record, because of transaction markers and compaction. So the consumer's position
# decides, which also advances over such offsets.

FETCH_WAIT_S = 0.1
"""Timeout of a fetch, and so the maximum cost of advancing over offsets without records."""
FOLLOW_WAIT_S = 5.0
STALL_TIMEOUT_S = 30.0
"""How long reading may make no progress: enough for another broker to take over (`KafkaSettings.failover_s`)."""
TRANSACTION_WAIT_S = 60.0
"""The same behind a killed worker's transaction. It times out after 30 s, and a broker looks for such ones every 10 s."""
OUTAGE_TIMEOUT_S = 300.0
OUTAGE_RETRY_S = 1.0
SAMPLED_PARTITIONS_MAX = 8
SAMPLED_RECORDS = 16
"""Of each partition."""
_REPAIR_HEADER = ("sixfold_repair", b"1")
"""Marks a tombstone that deletes only the value in its own partition. The key may have a new value in another one."""


async def retry_during_outage[T](clock: clocks.Clock, read: Callable[[], Awaitable[T]]) -> T:
    """Returns the result of `read`. Raises its BusUnavailableError only after retries for `OUTAGE_TIMEOUT_S`.

    It is for a command that follows long work. The work continues after the loss of a broker, so the command must too.
    """
    deadline_s = clock.monotonic() + OUTAGE_TIMEOUT_S
    with contextlib.suppress(BusUnavailableError):
        return await read()
    with Wait("waiting for the bus") as wait:
        while True:
            await clock.sleep(OUTAGE_RETRY_S)
            try:
                return await read()
            except BusUnavailableError as error:
                if clock.monotonic() >= deadline_s:
                    raise
                wait.update(str(error))


async def end_offsets(bus: Bus, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """The offsets up to which partitions can be read now. An open transaction hides all later records."""
    requested = list(partitions)
    ranges = await asyncio.gather(*(bus.offsets(partition) for partition in requested))
    return {partition: offsets.end for partition, offsets in zip(requested, ranges, strict=True)}


async def written_end_offsets(bus: Bus, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, int]:
    """The offsets after the last stored records. Reading up to them waits for open transactions, and misses nothing."""
    ranges = await bus.written_offsets(partitions) if partitions else {}
    return {partition: offsets.end for partition, offsets in ranges.items()}


async def read_sizes(bus: Bus, partition_counts: Mapping[str, int]) -> dict[str, int]:
    """Returns the number of offsets in each topic. Transactions and compaction leave offsets without a record."""
    topic_sizes = dict.fromkeys(partition_counts, 0)
    try:
        partition_sizes = await bus.lag(_PROBE_GROUP, list(partition_counts)) if partition_counts else {}
    except BusRejectedError, UnknownTopicError:  # Kafka's ACLs do not know this group, or a topic was just deleted
        partitions = [TopicPartition(name, index) for name, count in partition_counts.items() for index in range(count)]
        offsets = await asyncio.gather(*map(bus.offsets, partitions), return_exceptions=True)
        partition_sizes = {
            tp: offset_range.end - offset_range.start
            for tp, offset_range in zip(partitions, offsets, strict=True)
            if isinstance(offset_range, Offsets)
        }
    for partition, records in partition_sizes.items():
        topic_sizes[partition.topic] += records
    return topic_sizes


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
) -> AsyncGenerator[list[Record]]:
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
            before = remaining
            progressed_s = loop.time()
        elif consumer.is_transferring:
            progressed_s = loop.time()
        elif loop.time() - progressed_s >= stalled_s:
            positions_text = ", ".join(
                f"{partition.topic}:{partition.partition} at {position} of {ends[partition]}"
                for partition, position in remaining.items()
            )
            raise BusUnavailableError(
                f"no records received for {stalled_s:g} s, end offset not reached ({positions_text}); look for "
                "an open transaction, check the brokers and their quota `consumer_byte_rate`, then try again"
            )
        for records in (await consumer.fetch(records_max=records_max, wait_s=FETCH_WAIT_S)).values():
            yield records


async def read_pages(
    bus: Bus, starts: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int], **options: Any
) -> AsyncGenerator[list[Record]]:
    """Reads from `starts` to `ends` as `read_to_end` does, with its `options`. So later records may follow."""
    if not starts:
        return
    async with bus.assign(list(starts)) as consumer:
        for partition, start in starts.items():
            await consumer.seek(partition, start)
        async with contextlib.aclosing(read_to_end(consumer, ends, **options)) as pages:
            async for page in pages:
                if page:
                    yield page


async def read_records(
    bus: Bus, starts: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int]
) -> AsyncGenerator[Record]:
    """Yields the records of `read_pages` one by one."""
    async with contextlib.aclosing(read_pages(bus, starts, ends)) as pages:
        async for page in pages:
            for record in page:
                yield record


async def read_written(bus: Bus, starts: Mapping[TopicPartition, int]) -> AsyncGenerator[Record]:
    """Yields all stored records from `starts` on. It waits for an open transaction, which hides those after it."""
    ends = await written_end_offsets(bus, list(starts))
    topics = ", ".join(sorted({partition.topic for partition in starts}))
    with Wait(f"reading {topics}", "an open transaction delays this until it ends"):
        async with contextlib.aclosing(read_pages(bus, starts, ends, stalled_s=TRANSACTION_WAIT_S)) as pages:
            async for page in pages:
                for record in page:
                    yield record


def read_range(bus: Bus, partition: TopicPartition, start: int, end: int) -> AsyncGenerator[Record]:
    """Yields the records of `partition` from the offset `start` to `end`. As in `read_to_end`, later ones may follow."""
    return read_records(bus, {partition: start} if start < end else {}, {partition: end})


async def read_topic(bus: Bus, topic: str) -> AsyncGenerator[list[Record]]:
    """Yields all records of `topic`, as `read_to_end` does. Waits for open transactions. Raises UnknownTopicError."""
    partitions = await list_partitions(bus, topic)
    async with bus.assign(partitions, start=EARLIEST) as consumer:
        ends = await written_end_offsets(bus, partitions)
        async for page in read_to_end(consumer, ends, stalled_s=TRANSACTION_WAIT_S):
            yield page


async def read_last_records(bus: Bus, ends: Mapping[TopicPartition, int], count: int) -> list[Record]:
    """Reads the `count` offsets before each of `ends`."""
    starts = {partition: max((await bus.offsets(partition)).start, end - count) for partition, end in ends.items()}
    records = [record async for page in read_pages(bus, starts, ends) for record in page]
    return [record for record in records if record.offset < ends[TopicPartition(record.topic, record.partition)]]


async def sample_keyed_records(bus: Bus, topic: str, partitions: int) -> list[Record]:
    """Reads some of the last records with a key, which show the partitioner of a topic that has several partitions."""
    if partitions <= 1:
        return []
    ranges = await bus.written_offsets([TopicPartition(topic, number) for number in range(partitions)])
    filled = [partition for partition, offsets in ranges.items() if offsets.start < offsets.end]
    ends = await end_offsets(bus, filled[:SAMPLED_PARTITIONS_MAX])
    return [record for record in await read_last_records(bus, ends, SAMPLED_RECORDS) if record.key]


async def record_at(bus: Bus, partition: TopicPartition, offset: int) -> Record | None:
    """Reads the record at `offset`, without the earlier ones. None if there is none."""
    offsets = await bus.offsets(partition)
    if not offsets.start <= offset < offsets.end:
        return None
    async with contextlib.aclosing(read_range(bus, partition, offset, offset + 1)) as records:
        record = await anext(records, None)
    return record if record is not None and record.offset == offset else None


async def follow(consumer: Consumer) -> AsyncGenerator[list[Record]]:
    """Yields the records of `consumer` in batches until cancelled. Errors of `consumer.fetch` are passed on."""
    loop = asyncio.get_running_loop()
    while True:
        for records in (await consumer.fetch(wait_s=clocks.compute_tick_delay_s(loop.time(), FOLLOW_WAIT_S))).values():
            yield records


async def follow_changes(bus: Bus, topic: str, key: bytes | None = None) -> AsyncGenerator[None]:
    """Yields now, and again whenever the only partition of `topic` gets a record or loses some. Raises BusError.

    With `key`, new records of other keys do not count.
    """
    loop = asyncio.get_running_loop()
    partition = TopicPartition(topic, 0)
    async with bus.assign([partition], start=LATEST) as consumer:
        yield
        while True:
            fetched = await consumer.fetch(wait_s=clocks.compute_tick_delay_s(loop.time(), FOLLOW_WAIT_S))
            has_record = any(key in (None, record.key) for record in fetched.get(partition, ()))
            if has_record or await consumer.pop_truncations():
                yield


class _PartitionMerger:
    """Passes the records of a topic to `on_record`: those of one partition by offset, and otherwise by time.

    After partitions were added, a key can have records in two of them. Only their times tell which one is the newest.
    """

    def __init__(self, on_record: Callable[[Record], Awaitable[None]]) -> None:
        self._on_record = on_record
        self._queues: defaultdict[int, deque[Record]] = defaultdict(deque)
        """Fetched records by partition number. After a failed read, they wait for the next one."""
        self._has_reported_missing_time = False

    async def read(
        self, consumers: Mapping[TopicPartition, Consumer], ends: Mapping[TopicPartition, int], stalled_s: float
    ) -> None:
        """Reads each partition with its consumer, up to its offset in `ends`. Raises the errors of `read_to_end`."""
        unread = {tp.partition: end for tp, end in ends.items() if consumers[tp].position(tp) < end}
        for consumer in dict.fromkeys(consumers.values()):
            own_ends = {tp: end for tp, end in ends.items() if consumers[tp] is consumer}
            async for records in read_to_end(consumer, own_ends, stalled_s=stalled_s):
                last = records[-1]
                self._queues[last.partition] += records
                if len(ends) > 1 and not self._has_reported_missing_time:
                    self._report_missing_time(records)
                if last.offset + 1 >= unread.get(last.partition, 0):
                    unread.pop(last.partition, None)
                await self._release(unread)
        await self._release({})

    def _report_missing_time(self, records: Iterable[Record]) -> None:
        if record := next((record for record in records if record.timestamp_ms < 0), None):
            self._has_reported_missing_time = True
            structlog.get_logger().warning(
                "a record has no timestamp, so a view may keep an older value of its key if partitions were added; let "
                "the producer set timestamps, or give the topic message.timestamp.type=LogAppendTime",
                action="view.no_timestamp",
                record=f"{record.topic}:{record.partition}:{record.offset}",
            )

    async def _release(self, unread: Mapping[int, int]) -> None:
        """Passes on records until the next one may be an unfetched record of a partition in `unread`."""
        if not all(self._queues[number] for number in unread):
            return
        heads = [_build_sort_key(queue[0]) for queue in self._queues.values() if queue]
        heapq.heapify(heads)
        while heads:
            _, number = heapq.heappop(heads)
            queue = self._queues[number]
            await self._on_record(queue[0])
            queue.popleft()
            if queue:
                heapq.heappush(heads, _build_sort_key(queue[0]))
            elif number in unread:
                return


def _build_sort_key(record: Record) -> tuple[int, int]:
    return cloudevents.get_time_us(record.headers, record.timestamp_ms), record.partition


async def read_once(
    bus: Bus, registry: TypeRegistry, topic: str, apply: Callable[[Event], None], *, starts: Sequence[int] = ()
) -> None:
    """Passes the events of `topic` to `apply`, from its start or each partition's offset in `starts` to its current end.

    Events are in order within each partition, and otherwise by time. Logs and skips invalid records. Raises BusError,
    and UnknownFormatError for one of Sixfold's own events that needs another version.
    """
    partitions = await list_partitions(bus, topic)
    ends = await end_offsets(bus, partitions)
    if not any(ends.values()):
        return

    applier = _Applier(bus, registry, apply)
    async with bus.assign(partitions, start=EARLIEST) as consumer:
        for partition, start in zip(partitions, starts, strict=False):
            if (await bus.offsets(partition)).start < start <= ends[partition]:
                await consumer.seek(partition, start)
        await _PartitionMerger(applier.add).read(dict.fromkeys(partitions, consumer), ends, STALL_TIMEOUT_S)
    applier.check_complete()


class _Applier:
    """Passes the events of records to `apply`, and keeps track of the records that it cannot use."""

    def __init__(
        self, bus: Bus, registry: TypeRegistry, apply: Callable[[Event], None], look_up: SchemaLookup | None = None
    ) -> None:
        self.invalid_offsets: dict[bytes | None, int] = {}
        self._unknown_formats: dict[bytes | None, str] = {}
        """The error for each key whose newest record needs another version of Sixfold."""
        self._bus = bus
        self._registry = registry
        self._apply = apply
        self._look_up = look_up

    async def add(self, record: Record) -> None:
        """Applies the record's event, unless it is a tombstone. Raises UnknownFormatError."""
        try:
            if record.value is not None:
                self._apply(await _decode(self._registry, record, self._look_up))
        except errors.DeclarationError:  # an unusable schema is no fault of its records
            raise
        except (DecodeError, ValueError) as error:
            await self._on_invalid(record, error)
        else:
            self.invalid_offsets.pop(record.key, None)
            self._unknown_formats.pop(record.key, None)

    def check_complete(self) -> None:
        """Raises UnknownFormatError if the newest record of a key needs another version of Sixfold."""
        for message in self._unknown_formats.values():
            raise own_events.UnknownFormatError(message)

    async def _on_invalid(self, record: Record, error: Exception) -> None:
        try:
            if record.topic in own_events.list_topics(self._registry.classes.values()):
                own_events.check_skippable(self._registry, record, error)
        except own_events.UnknownFormatError as unknown:
            spec = (await self._bus.topics([record.topic])).get(record.topic)
            if spec is None or not spec.cleanup.is_compacted:
                raise
            self._unknown_formats[record.key] = str(unknown)  # a later record may replace it
            return
        self.invalid_offsets[record.key] = record.offset
        structlog.get_logger().error(
            "skipped an invalid record of a compacted topic",
            action="follower.skipped",
            topic=record.topic,
            offset=record.offset,
            reason=str(error),
        )


async def _decode(registry: TypeRegistry, record: Record, look_up: SchemaLookup | None) -> Event:
    for _ in range(3):  # the schema, its rules, and the subject of the topic
        try:
            return binding.decode(registry, record)
        except UnknownSchemaError as unknown:
            if look_up is None:
                raise
            await look_up(record.topic, unknown)
    return binding.decode(registry, record)


class _DeletionCheck:
    """Finds keys whose tombstone is in another partition than their value, as after partitions were added.

    Compaction works on one partition. It removes such a tombstone and keeps the value, so the key returns to the topic.
    """

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._partitions: dict[bytes, tuple[int, ...]] = {}
        """For each key, the partitions in which its last record has a value."""
        self._deleted_keys: set[bytes] = set()

    def add(self, record: Record) -> bool:
        """Notes the next record. Returns whether it deletes its key."""
        if record.key is None:
            return False
        numbers = self._partitions.pop(record.key, ())
        others = tuple(number for number in numbers if number != record.partition)
        if others and numbers[-1] != record.partition and _REPAIR_HEADER in record.headers:
            self._partitions[record.key] = others
            return False
        self._deleted_keys.discard(record.key)
        if record.value is not None:
            self._partitions[record.key] = (*others, record.partition)
        elif others:
            self._partitions[record.key] = others
            self._deleted_keys.add(record.key)
        return record.value is None

    async def repair(self, bus: Bus, registry: TypeRegistry) -> None:
        """Publishes the missing tombstones if the topic belongs to Sixfold. After a failure, `report` logs them."""
        if not self._deleted_keys or self._topic not in own_events.list_topics(registry.classes.values()):
            return
        tombstones = [
            NewRecord(self._topic, None, key, [_REPAIR_HEADER], partition=number)
            for key in sorted(self._deleted_keys)
            for number in self._partitions[key]
        ]
        with contextlib.suppress(BusError):  # this process may only be allowed to read
            await bus.publish(tombstones)
            self._deleted_keys.clear()

    def report(self) -> None:
        """Logs the incomplete deletions since the last call."""
        for key in sorted(self._deleted_keys):
            structlog.get_logger().error(
                "a deleted key has a value in other partitions, and returns when compaction removes its tombstone; "
                "publish a tombstone to these partitions too",
                action="view.partial_deletion",
                topic=self._topic,
                key=key[:100].decode(errors="replace"),
                partitions=sorted(self._partitions[key]),
            )
        self._deleted_keys.clear()


class TopicView:
    """Passes every event of `topic` to `apply` once.

    It also reads partitions that are added later. Events are in order within each partition. Those of one update are
    otherwise ordered by time.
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
        on_lost_records: Callable[[BusError], None] | None = None,
        look_up: SchemaLookup | None = None,
    ) -> None:
        """Creates a view of `topic`. The method `catch_up` reads the events and passes each to the callback `apply`.

        If the bus returns nothing for `stalled_s` seconds, `catch_up` fails, so that no outdated view is used.
        `on_tombstone` is called with the key of each tombstone. With `on_lost_records`, each `catch_up` fails once the
        topic has lost applied events, and first passes its error to that callback.
        """
        self._applier = _Applier(bus, registry, apply, look_up)
        self.invalid_offsets = self._applier.invalid_offsets
        """For each key whose newest record was skipped as invalid, the offset of that record."""
        self.has_lost_records = False
        """Whether the topic has lost events that were applied. A state that must equal the topic needs a new view."""
        self._on_tombstone = on_tombstone
        self._on_lost_records = on_lost_records
        self._registry = registry
        self._deletion_check = _DeletionCheck(topic)
        self._topic = topic
        self._bus = bus
        self._clock = clock
        self._stalled_s = stalled_s
        self._consumers: dict[TopicPartition, Consumer] = {}
        """Added partitions get a further consumer, because a new one could not detect a truncation of the others."""
        self._merger = _PartitionMerger(self._read)
        self._lock = SingleFlightLock()
        self._updated_s = float("-inf")

    async def catch_up(self, *, age_s_max: float = 0.0) -> None:
        """Updates this view with all events that were published to its topic until now.

        Does nothing if the last update was less than `age_s_max` seconds ago. Raises BusUnavailableError if not all
        events could be read. The next call continues from there. Raises UnknownFormatError as `read_once` does.
        """
        called_s = self._clock.monotonic()
        if called_s - self._updated_s < age_s_max:
            return
        async with self._lock:
            if called_s - self._updated_s < age_s_max:  # callers that waited together share one read
                return
            started_s = self._clock.monotonic()
            if added := await self._list_added_partitions():
                consumer = await self._bus.assign(added, start=EARLIEST).__aenter__()
                self._consumers |= dict.fromkeys(added, consumer)
            ends = await end_offsets(self._bus, self._consumers)
            for consumer in dict.fromkeys(self._consumers.values()):
                if await consumer.pop_truncations():
                    self.has_lost_records = True
                    self._updated_s = float("-inf")
            self._check_lost_records()
            await self._merger.read(self._consumers, ends, self._stalled_s)
            await self._deletion_check.repair(self._bus, self._registry)
            self._deletion_check.report()
            self._applier.check_complete()
            self._updated_s = started_s

    def _check_lost_records(self) -> None:
        if self.has_lost_records and self._on_lost_records is not None:
            error = BusUnavailableError(
                f"the topic {self._topic} has lost records that this process has in memory, so the process ends; try "
                "again after its restart"
            )
            self._on_lost_records(error)
            raise error

    async def _list_added_partitions(self) -> list[TopicPartition]:
        """Returns the partitions that have no consumer yet."""
        if not self._consumers:
            return await list_partitions(self._bus, self._topic)
        counts = await self._bus.count_partitions([self._topic])
        numbers = range(len(self._consumers), counts.get(self._topic, 0))
        return [TopicPartition(self._topic, number) for number in numbers]

    async def _read(self, record: Record) -> None:
        await self._applier.add(record)
        if self._on_tombstone is None:
            return
        is_deletion = self._deletion_check.add(record)
        if is_deletion and record.key is not None:
            self._on_tombstone(record.key.decode(errors="surrogateescape"))

    async def close(self) -> None:
        """Closes the consumers."""
        for consumer in dict.fromkeys(self._consumers.values()):
            await consumer.__aexit__(None, None, None)
        self._consumers = {}
