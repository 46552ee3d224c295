"""Keeps a redriven record from undoing a later event of its key. Such a record becomes a dead letter again.

Each later event that the function consumes counts, also one that is not handled yet. So the result does not depend on
which topic the worker fetches first. Only an event that has failed, and is not redriven before the record, does not count.
The same holds for another delivery of the record's event, because a dead letter waits longer than ids are remembered.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from sixfold import errors, origin, topics
from sixfold.bus import binding, reader
from sixfold.bus.base import LATEST, BusError, BusRejectedError, Record, TopicPartition, UnknownTopicError
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.outcomes import Skip
from sixfold.process import Process
from sixfold.state.deduplication import Digests, compute_identity_digests
from sixfold.worker import dead_letters, decoder, retry
from sixfold.worker.queues import QueuedRecord
from sixfold_events import cloudevents

IDLE_S_MAX = 30.0
"""After this time without a redrive, a scan starts again, because retention may have deleted its next records."""


class OutOfOrderError(errors.PermanentError):
    """A redriven record may undo a later event. The message says why."""


class _Event(NamedTuple):
    partition: TopicPartition
    offset: int
    time_us: int
    key: bytes | None

    @property
    def position(self) -> str:
        return f"{self.partition.topic}:{self.partition.partition}:{self.offset}"


@dataclass
class _Scan:
    """What was read for one redrive request and partition number. Each check adds only the new records."""

    redrive_offsets: dict[_Event, float] = field(default_factory=dict)
    """For each failed event: its offset in the retry topic, or infinity while its dead letter waits."""
    events: dict[bytes | None, dict[_Event | TopicPartition, _Event]] = field(default_factory=dict)
    """For each key of a failed event: those events, and the last other event of each partition."""
    deliveries: dict[Digests, list[_Event]] = field(default_factory=dict)
    """For the id of each failed event, if the function skips duplicates: the records that have it."""
    next_offsets: dict[TopicPartition, int] = field(default_factory=dict)
    partition_counts: dict[str, int] = field(default_factory=dict)
    request: bytes | None = None
    expires_s: float = 0.0


def _find_duplicate(scan: _Scan, item: QueuedRecord, failed: _Event, digests: Digests) -> str:
    """Returns why `failed` may have been handled in another delivery; empty if it was not."""
    for event in scan.deliveries.get(digests, ()):
        if event != failed and scan.redrive_offsets.get(event, -1) < item.record.offset:
            return f"{event.position} has the same id, and was handled unless its dead letter was deleted"
    return ""


class RedriveOrder:
    """Checks the records of one function's retry topic."""

    def __init__(self, function: AnyFunction, process: Process) -> None:
        self._function = function
        self._target = function.target if isinstance(function, key_by.KeyByFunction) else function
        self._bus = process.require_bus()
        self._monotonic = process.clock.monotonic
        self._decode_own = decoder.create_decoder(function, process.registry).decode
        self._decode = decoder.create_decoder(self._target, process.registry).decode
        self._scans: dict[int, _Scan] = {}
        self._lock = asyncio.Lock()

    async def check(self, item: QueuedRecord) -> None:
        """Raises OutOfOrderError, or TemporaryError if the log cannot be read now."""
        record, _, redrives = retry.parse_retry_record(item.record)
        failed = self._identify_failed(record)
        is_timer = record.offset < 0
        if retry.OUT_OF_ORDER in item.record.headers or not redrives or is_timer:
            return
        digests = self._compute_digests(record)
        is_ordered = self._function.orders_redrives and failed.key is not None
        if not (is_ordered or digests):
            return
        try:
            async with self._lock:
                scan = await self._pop_scan(item, failed)  # after an error, it is not used again
                later_event = await self._find_later_event(scan, item, failed)
                reason = _find_duplicate(scan, item, failed, digests) or (later_event if is_ordered else "")
                scan.expires_s = self._monotonic() + IDLE_S_MAX
                self._scans[item.record.partition] = scan
        except (BusRejectedError, UnknownTopicError) as error:
            reason = f"its later events cannot be read ({error})"
        except BusError as error:
            raise errors.TemporaryError(f"the events after a redriven one cannot be read: {error}") from error
        if reason:
            raise OutOfOrderError(reason)

    async def _pop_scan(self, item: QueuedRecord, failed: _Event) -> _Scan:
        """Returns a scan that knows `failed`, and the redrives up to now."""
        scan = self._scans.pop(item.record.partition, _Scan())
        is_known = scan.redrive_offsets.get(failed) in (math.inf, item.record.offset)
        request = dict(item.record.headers).get(retry.REQUEST)
        is_new = not is_known or request != scan.request or self._monotonic() > scan.expires_s
        if is_new:
            scan = _Scan(next_offsets={item.partition.tp: item.partition.position}, request=request)
            scan.partition_counts = await self._bus.count_partitions()
            async with dead_letters.DeadLetters(self._bus, self._function) as letters:
                async for listed in letters.iter_letters():
                    if listed.letter.partition == failed.partition.partition:
                        self._add_failed(scan, listed.letter.to_record(), math.inf)
        async for record in self._read_new(scan, item, item.partition.tp):
            original = retry.parse_retry_record(record).record
            if is_new or self._identify_failed(original) in scan.redrive_offsets:
                self._add_failed(scan, original, record.offset)
        if is_new:
            scan.events = {event.key: {} for event in scan.redrive_offsets}
        return scan

    def _add_failed(self, scan: _Scan, record: Record, redrive_offset: float) -> None:
        event = self._identify_failed(record)
        scan.redrive_offsets[event] = min(redrive_offset, scan.redrive_offsets.get(event, math.inf))
        if digests := self._compute_digests(record):
            scan.deliveries.setdefault(digests, [])

    def _compute_digests(self, record: Record) -> Digests:
        return compute_identity_digests(record) if self._function.skips_duplicates else ()

    async def _find_later_event(self, scan: _Scan, item: QueuedRecord, failed: _Event) -> str:
        """Reads the new records into `scan`. Returns why `failed` may undo one of them; empty if it cannot."""
        events = scan.events[failed.key]
        for partition in self._list_partitions(scan.partition_counts, failed):
            await self._read_events(scan, item, partition)
            if partition == failed.partition:
                is_complete = failed in events
            else:
                start = (await self._bus.offsets(partition)).start
                is_complete = not start or start < await self._bus.offset_at(partition, failed.time_us // 1000)
            if not is_complete:
                return f"its later events are unknown, because {partition.topic} has deleted records"
        for event in events.values():
            is_later = event.time_us >= failed.time_us
            if event.partition == failed.partition:
                is_later = event.offset > failed.offset
            if is_later and scan.redrive_offsets.get(event, -1) < item.record.offset:
                return f"its key has the later event {event.position}"
        return ""

    def _list_partitions(self, counts: dict[str, int], failed: _Event) -> list[TopicPartition]:
        """Returns the partitions that can have the key of `failed`."""
        names = set(self._target.resolve_sources(counts)) - {self._target.retry_topic, topics.TICKS.name}
        partitions = [TopicPartition(name, number) for name in sorted(names) for number in range(counts.get(name, 0))]
        if self._target is not self._function:
            return partitions
        if all(counts.get(name) == counts.get(failed.partition.topic) for name in names):
            partitions = [partition for partition in partitions if partition.partition == failed.partition.partition]
        return list(dict.fromkeys([failed.partition, *partitions]))  # an earlier version may have read another topic

    async def _read_events(self, scan: _Scan, item: QueuedRecord, partition: TopicPartition) -> None:
        if partition not in scan.next_offsets:
            first_ms = min(event.time_us for event in scan.redrive_offsets) // 1000
            if scan.deliveries:
                first_ms = max(0, first_ms - round(self._function.dedupe_s * 1000))
            offsets = [event.offset for event in scan.redrive_offsets if event.partition == partition]
            scan.next_offsets[partition] = min([await self._bus.offset_at(partition, first_ms), *offsets])
        async for record in self._read_new(scan, item, partition):
            if record.key not in scan.events:
                continue
            with contextlib.suppress(Exception):  # a record that cannot be decoded here may have been handled
                if isinstance(self._decode(record), Skip):
                    continue
            event = self._identify(record, record.key)
            scan.events[record.key][event if event in scan.redrive_offsets else partition] = event
            scan.deliveries.get(self._compute_digests(record), []).append(event)

    async def _read_new(self, scan: _Scan, item: QueuedRecord, partition: TopicPartition) -> AsyncIterator[Record]:
        start, end = (await self._bus.written_offsets([partition]))[partition]
        first = max(start, scan.next_offsets[partition])
        if first >= end:
            return
        async with self._bus.assign([partition], start=LATEST) as consumer:
            await consumer.seek(partition, first)
            async for records in reader.read_to_end(consumer, {partition: end}):
                if not item.partition.accepting:
                    raise errors.TemporaryError("its partition is being released")
                for record in binding.verify_all(records):
                    yield record
            scan.next_offsets[partition] = consumer.position(partition)

    def _identify_failed(self, record: Record) -> _Event:
        """The record of a `NAME.key-by` has the key of its copy."""
        if self._target is self._function:
            return self._identify(record, record.key)
        with contextlib.suppress(Exception):  # it cannot be copied
            copies = key_by.copy_record(self._target, record, self._decode_own(record), partitions=1, now_ms=0)
            return self._identify(record, copies[0].key)
        return self._identify(record, None)

    def _identify(self, record: Record, key: bytes | None) -> _Event:
        inherited = dict(record.headers).get(origin.HEADER) or b""
        is_valid = origin.parse_writer(inherited, record.timestamp_ms) is not None
        original = key_by.restore_original(
            self._target, msgspec.structs.replace(record, origin=inherited if is_valid else b"")
        )
        time_us = cloudevents.get_time_us(record.headers, max(0, original.timestamp_ms))
        return _Event(TopicPartition(record.topic, record.partition), record.offset, time_us, key)
