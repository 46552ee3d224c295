"""Finds the records that a function has handled between two snapshots, and sorts them as a worker does."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import NamedTuple

import apsw
import msgspec

from sixfold import errors
from sixfold.bus import binding
from sixfold.bus.base import Record, TopicPartition
from sixfold.bus.reader import read_pages, read_records
from sixfold.declaration.functions import AnyFunction
from sixfold.operations.repair.saved_replay import Progress
from sixfold.operations.replay import recording
from sixfold.operations.tables.snapshot import Handled
from sixfold.process import Process
from sixfold.state import deduplication
from sixfold.topics import TICKS
from sixfold.worker.event_time.partition import build_sort_key
from sixfold.worker.failures import dead_letters, retry
from sixfold.worker.ordering import origins
from sixfold_events.records import cloudevents

PAGE_RECORDS = 500
_RECORD_DECODER = msgspec.msgpack.Decoder(Record)


class _Delivery(NamedTuple):
    offset: int
    topic: str
    partition: int
    redrives: int


class _Failure(NamedTuple):
    letter_ms: int | None = None
    """The time of the delivery's dead letter."""
    is_redriven: bool = False
    """Whether a later input is the redrive of that."""


class _Range(NamedTuple):
    """The records from `start` on that `new` has, and `old` has not."""

    partition: TopicPartition
    start: int
    old: Handled | None
    new: Handled


class Inputs:
    """Reads the records that the last call of `advance` has selected."""

    def __init__(
        self,
        database: apsw.Connection,
        process: Process,
        function: AnyFunction,
        progress: Progress,
        start: Mapping[TopicPartition, Handled],
        letters_since_ms: int,
    ) -> None:
        """Dead letters from before `letters_since_ms` are ignored, because a rewind may have repeated their events."""
        self._database = database
        self._process = process
        self._bus = process.require_bus()
        self._function = function
        self._progress = progress
        self._reached = dict(start)
        self._ranges: list[_Range] = []
        self._sources: list[str] = []
        self._letters_since_ms = letters_since_ms
        self._letters_end = 0
        database.execute(
            "CREATE TABLE inputs (partition, sort_key, record, PRIMARY KEY (partition, sort_key));"
            "CREATE TABLE failures (offset, topic, partition, redrives, letter_ms, is_redriven DEFAULT 0,"
            " PRIMARY KEY (offset, topic, partition, redrives))"
        )

    async def advance(self, handled: Mapping[TopicPartition, Handled]) -> int:
        """Selects what `handled` has in addition to the last call. Returns about how many records, or raises UsageError."""
        function = self._function
        self._database.execute("DELETE FROM inputs")
        self._sources = list(function.resolve_sources([partition.topic for partition in (*self._reached, *handled)]))
        self._ranges = []
        for partition, new in handled.items():
            old = self._reached.get(partition)
            start = await self._find_start(partition) if old is None else old.start
            if start > new.start:
                raise _lost_events_error(partition, f"{function.name} has moved back to offset {new.start}")
            if start == new.end:
                continue
            if partition.topic not in self._sources:
                raise _lost_events_error(partition, "this code does not consume that topic")
            await self._check_start(partition, start)
            self._ranges.append(_Range(partition, start, old, new))
        await self._read_letters()
        self._reached.update(handled)
        return sum(part.new.end - part.start for part in self._ranges)

    async def read(self, number: int, has_handled: Callable[[Record], Awaitable[bool]]) -> AsyncGenerator[list[Record]]:
        """Yields the records of a partition number, without those that have failed. Raises UsageError if one is gone.

        On Kafka, a crash can leave the dead letter of an event that then succeeds, so `has_handled` is asked. A batch
        drops the duplicates among its records. So one that is older than the dead letter of the first shares it.
        """
        drops_duplicates = self._function.batch is not None and self._function.skips_duplicates
        failed: dict[tuple[str, deduplication.Digests], _Failure] = {}
        async with contextlib.aclosing(self._read_sorted(number)) as pages:
            async for records in pages:
                failures = self._list_failures(records)
                succeeded = [] if failures or failed else records
                for record in records if failures or failed else ():
                    original, delivery = self._identify(record)
                    failure = failures.get(delivery, _Failure())
                    if drops_duplicates and record.topic != self._function.retry_topic:
                        failure = _share_failure(record, failure, failed)
                    if not failure.is_redriven and (failure.letter_ms is None or await has_handled(original)):
                        succeeded.append(record)
                self._progress.events += len(succeeded)
                self._progress.dead_letters += len(records) - len(succeeded)
                yield succeeded

    def _identify(self, record: Record) -> tuple[Record, _Delivery]:
        is_redrive = record.topic == self._function.retry_topic
        original, _, redrives = retry.parse_retry_record(record) if is_redrive else retry.RetriedRecord(record, 1)
        return original, _Delivery(original.offset, original.topic, original.partition, redrives)

    def _list_failures(self, records: list[Record]) -> dict[_Delivery, _Failure]:
        retry_topic = self._function.retry_topic
        offsets = [self._identify(item)[1].offset if item.topic == retry_topic else item.offset for item in records]
        query = "SELECT * FROM failures WHERE offset IN (SELECT value FROM json_each(?))"
        matches = self._database.execute(query, (msgspec.json.encode(offsets).decode(),))
        return {_Delivery(*delivery): _Failure(letter_ms, bool(flag)) for *delivery, letter_ms, flag in matches}

    async def _read_sorted(self, number: int) -> AsyncGenerator[list[Record]]:
        """Only records of several topics, or with inherited origins, need to be stored and sorted."""
        ranges = [part for part in self._ranges if part.partition.partition == number]
        for part in ranges:
            topic = part.partition.topic
            stored = part.new.stored.writers
            writers = [name.decode() for name in stored.names] if stored else None
            floor_us = part.old.stored.floor_us if part.old else 0
            reader = origins.OriginReader(self._function, self._process, topic, floor_us, writers)
            is_sorted = len(ranges) == 1 and (self._function.ordering != "time" or reader.is_sorted)
            async with contextlib.aclosing(self._read_range(part, reader, is_sorted=is_sorted)) as pages:
                async for records in pages:
                    yield records
        last_key = b""
        query = "SELECT sort_key, record FROM inputs WHERE partition = ? AND sort_key > ? ORDER BY sort_key LIMIT ?"
        while page := list(self._database.execute(query, (number, last_key, PAGE_RECORDS))):
            last_key, _ = page[-1]
            yield [_RECORD_DECODER.decode(data) for _, data in page]

    async def _read_range(
        self, part: _Range, reader: origins.OriginReader, *, is_sorted: bool
    ) -> AsyncGenerator[list[Record]]:
        """Stores the records instead, unless they are sorted."""
        partition, start, old, new = part
        time_us = count = 0
        async with contextlib.aclosing(read_pages(self._bus, {partition: start}, {partition: new.end})) as pages:
            async for fetched in pages:
                count += sum([record.offset < new.end for record in fetched])
                records = fetched if self._function.raw_topics else binding.verify_all(fetched)
                if self._function.ordering == "time":
                    records = list(map(reader.stamp, records))
                is_whole = records[-1].offset < new.start and records[0].offset >= (old.end if old else 0)
                selected = (
                    records if is_whole else [item for item in records if item in new and not (old and item in old)]
                )
                self._note(selected)
                if not is_sorted:
                    time_us = self._store(records, {record.offset for record in selected}, time_us)
                elif selected:
                    yield selected
        await self._check_start(partition, start)
        if (
            count < new.end - start
            and (await self._bus.topics([partition.topic]))[partition.topic].cleanup.is_compacted
        ):
            raise _lost_events_error(partition, "compaction may have removed some")

    def _store(self, records: list[Record], offsets: set[int], time_us: int) -> int:
        """Stores the `records` with `offsets`. Takes and returns the latest time in their partition."""
        rows = []
        source = self._sources.index(records[0].topic)
        for record in records:
            if self._function.ordering == "time":
                sort_key = build_sort_key(record)
            else:  # the order of `worker/fetching/merge.py`
                time_us = max(time_us, cloudevents.get_time_us(record.headers, record.timestamp_ms))
                sort_key = b"%019d %05d %019d" % (time_us, source, record.offset)
            if record.offset in offsets:
                rows.append((record.partition, sort_key, msgspec.msgpack.encode(record)))
        self._database.executemany("INSERT INTO inputs VALUES (?, ?, ?)", rows)
        return time_us

    def _note(self, records: list[Record]) -> None:
        if not records:
            return
        progress = self._progress
        first_ms = min([record.timestamp_ms for record in records])
        progress.first_timestamp_ms = min(first_ms, progress.first_timestamp_ms or first_ms)
        is_redrive = records[0].topic == self._function.retry_topic
        progress.has_unordered |= self._function.ordering != "time" and (is_redrive or records[0].topic == TICKS.name)
        for _, delivery in map(self._identify, records if is_redrive else ()):
            self._database.execute(
                "INSERT INTO failures VALUES (?, ?, ?, ? - 1, NULL, 1) ON CONFLICT DO UPDATE SET is_redriven = 1",
                delivery,
            )

    async def _check_start(self, partition: TopicPartition, start: int) -> None:
        if (first_offset := (await self._bus.offsets(partition)).start) > start:
            raise _lost_events_error(partition, f"it starts at offset {first_offset}, expected {start}")

    async def _find_start(self, partition: TopicPartition) -> int:
        """Returns where the function began in a partition for which the export has no offset."""
        function = self._function
        if function.start.at == "earliest" or partition.topic in (function.retry_topic, function.by_key_topic):
            return 0
        if function.start.at == "latest":
            raise _lost_events_error(partition, "the export does not say where the function began there")
        return await self._bus.offset_at(partition, function.start.timestamp_ms)

    async def _read_letters(self) -> None:
        partition = TopicPartition(self._function.dead_letter_topic, 0)
        if not await self._bus.count_partitions([partition.topic]):
            return
        start, end = (await self._bus.written_offsets([partition]))[partition]
        async for record in read_records(self._bus, {partition: max(start, self._letters_end)}, {partition: end}):
            letter = dead_letters.parse_dead_letter(record)
            if letter.function == self._function.name and record.timestamp_ms >= self._letters_since_ms:
                row = letter.offset, letter.topic, letter.partition, letter.redrives, record.timestamp_ms
                self._database.execute("INSERT OR IGNORE INTO failures VALUES (?, ?, ?, ?, ?, 0)", row)
        self._letters_end = end


def _share_failure(
    record: Record, failure: _Failure, failed: dict[tuple[str, deduplication.Digests], _Failure]
) -> _Failure:
    digests = deduplication.compute_identity_digests(record)
    if digests and failure.letter_ms is not None:
        failed[record.topic, digests] = failure
    first = failed.get((record.topic, digests), failure)
    return first if record.timestamp_ms <= (first.letter_ms or 0) + recording.SKEW_MS else failure


def _lost_events_error(partition: TopicPartition, reason: str) -> errors.UsageError:
    return errors.UsageError(
        f"cannot replay the events of {partition.topic}:{partition.partition} since the export: {reason}. Use a newer "
        "export, or correct the rows with `sixfold tables import`"
    )
