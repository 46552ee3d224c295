"""Finds the records that a function has handled between two snapshots, and sorts them as a worker does."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import apsw
import msgspec

from sixfold import errors
from sixfold.bus import binding
from sixfold.bus.base import Record, TopicPartition
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction
from sixfold.devtools import recording
from sixfold.operations.tables.snapshot import Handled
from sixfold.process import Process
from sixfold.state import deduplication
from sixfold.topics import TICKS
from sixfold.worker import dead_letters, origins, retry
from sixfold.worker.event_time.partition import build_sort_key
from sixfold_events import cloudevents


class Input(NamedTuple):
    record: Record
    failed_ms: int | None
    """The time of its dead letter, if it has one."""
    is_redriven: bool
    """Whether a later input is the redrive of its dead letter."""


def _format_delivery(topic: str, number: int, offset: int, redrives: int) -> str:
    return f"{topic}:{number}:{offset}:{redrives}"


class Inputs:
    """Holds the records of the last call of `advance`."""

    def __init__(
        self,
        database: apsw.Connection,
        process: Process,
        function: AnyFunction,
        start: Mapping[TopicPartition, Handled],
        letters_since_ms: int,
    ) -> None:
        """Dead letters from before `letters_since_ms` are ignored, because a rewind may have repeated their events."""
        self.count = 0
        self.first_timestamp_ms: int | None = None
        self.has_unordered = False
        """Whether there was a redrive or a tick, whose place among the other records is not stored."""
        self._database = database
        self._process = process
        self._bus = process.require_bus()
        self._function = function
        self._reached = dict(start)
        self._letters_since_ms = letters_since_ms
        self._letters_end = 0
        database.execute(
            "CREATE TABLE inputs (partition, sort_key, delivery, redrive, record, PRIMARY KEY (partition, sort_key));"
            "CREATE INDEX deliveries ON inputs (delivery); CREATE TABLE letters (delivery PRIMARY KEY, timestamp_ms)"
        )

    async def advance(self, handled: Mapping[TopicPartition, Handled]) -> None:
        """Reads what `handled` has in addition to the last call. Raises UsageError if a record is gone."""
        self._database.execute("DELETE FROM inputs")
        with Wait("reading the events since the export", lambda: f"{self.count:,} events"):
            for partition, new in handled.items():
                await self._read_partition(partition, self._reached.get(partition), new)
            await self._read_letters()
        self._reached.update(handled)

    def iterate(self, number: int) -> Iterator[Input]:
        """A batch drops the duplicates among its records. So one that is older than the dead letter of the first shares it."""
        drops_duplicates = self._function.batch is not None and self._function.skips_duplicates
        failed: dict[tuple[str, deduplication.Digests], Input] = {}
        for entry in self._select(number):
            if not drops_duplicates or entry.record.topic == self._function.retry_topic:
                yield entry
                continue
            digests = deduplication.compute_identity_digests(entry.record)
            identity = entry.record.topic, digests
            if digests and entry.failed_ms is not None:
                failed[identity] = entry
            first = failed.get(identity, entry)
            is_dropped = entry.record.timestamp_ms <= (first.failed_ms or 0) + recording.SKEW_MS
            yield first._replace(record=entry.record) if is_dropped else entry

    def _select(self, number: int) -> Iterator[Input]:
        for data, failed_ms, is_redriven in self._database.execute(
            "SELECT record, timestamp_ms, redrive IN (SELECT delivery FROM inputs)"
            " FROM inputs LEFT JOIN letters USING (delivery) WHERE partition = ? ORDER BY sort_key",
            (number,),
        ):
            yield Input(msgspec.msgpack.decode(data, type=Record), failed_ms, bool(is_redriven))

    async def _read_partition(self, partition: TopicPartition, old: Handled | None, new: Handled) -> None:
        function = self._function
        start = await self._find_start(partition) if old is None else old.start
        if start > new.start:
            raise _lost_events_error(partition, f"{function.name} has moved back to offset {new.start}")
        if start == new.end:
            return
        if partition.topic not in (
            sources := function.resolve_sources([tp.topic for tp in (*self._reached, partition)])
        ):
            raise _lost_events_error(partition, "this code does not consume that topic")
        writers = [name.decode() for name in new.stored.writers.names] if new.stored.writers else None
        origin_reader = origins.OriginReader(
            function, self._process, partition.topic, old.stored.floor_us if old else 0, writers
        )
        time_us = count = 0
        async for stored in recording.read_records(self._bus, {partition: start}, {partition: new.end}):
            count += stored.offset < new.end
            record = stored if function.raw_topics else binding.verify(stored)
            if function.ordering == "time":
                record = origin_reader.stamp(record)
                sort_key = build_sort_key(record)
            else:  # the order of `worker/merge.py`
                time_us = max(time_us, cloudevents.get_time_us(record.headers, record.timestamp_ms))
                sort_key = b"%019d %05d %019d" % (time_us, sources.index(record.topic), record.offset)
            if record in new and not (old and record in old):
                self._add(record, sort_key)

        if (first_offset := (await self._bus.offsets(partition)).start) > start:
            raise _lost_events_error(partition, f"it starts at offset {first_offset}, expected {start}")
        if (
            count < new.end - start
            and (await self._bus.topics([partition.topic]))[partition.topic].cleanup.is_compacted
        ):
            raise _lost_events_error(partition, "compaction may have removed some")

    async def _find_start(self, partition: TopicPartition) -> int:
        """Returns where the function began in a partition for which the export has no offset."""
        function = self._function
        if function.start.at == "earliest" or partition.topic in (function.retry_topic, function.by_key_topic):
            return 0
        if function.start.at == "latest":
            raise _lost_events_error(partition, "the export does not say where the function began there")
        return await self._bus.offset_at(partition, function.start.timestamp_ms)

    def _add(self, record: Record, sort_key: bytes) -> None:
        is_redrive = record.topic == self._function.retry_topic
        original, _, redrives = retry.parse_retry_record(record) if is_redrive else retry.RetriedRecord(record, 1)
        deliveries = [
            _format_delivery(original.topic, original.partition, original.offset, redrives + n) for n in (0, 1)
        ]
        self._database.execute(
            "INSERT INTO inputs VALUES (?, ?, ?, ?, ?)",
            (record.partition, sort_key, *deliveries, msgspec.msgpack.encode(record)),
        )
        self.count += 1
        self.has_unordered |= self._function.ordering != "time" and (is_redrive or record.topic == TICKS.name)
        self.first_timestamp_ms = min(record.timestamp_ms, self.first_timestamp_ms or record.timestamp_ms)

    async def _read_letters(self) -> None:
        partition = TopicPartition(self._function.dead_letter_topic, 0)
        if not await self._bus.count_partitions([partition.topic]):
            return
        start, end = (await self._bus.written_offsets([partition]))[partition]
        async for record in recording.read_records(
            self._bus, {partition: max(start, self._letters_end)}, {partition: end}
        ):
            letter = dead_letters.parse_dead_letter(record)
            if letter.function == self._function.name and record.timestamp_ms >= self._letters_since_ms:
                delivery = _format_delivery(letter.topic, letter.partition, letter.offset, letter.redrives)
                self._database.execute("INSERT OR IGNORE INTO letters VALUES (?, ?)", (delivery, record.timestamp_ms))
        self._letters_end = end


def _lost_events_error(partition: TopicPartition, reason: str) -> errors.UsageError:
    return errors.UsageError(
        f"cannot replay the events of {partition.topic}:{partition.partition} since the export: {reason}. Use a newer "
        "export, or correct the rows with `sixfold tables import`"
    )
