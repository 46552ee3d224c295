"""Keeps a redriven record from undoing a later event of its key. Such a record becomes a dead letter again.

An event is later if the function had not finished it when the record failed (`failure_positions.py`), in any partition.
With time order, so is an event with a later origin. Each later event that the function consumes counts, also one that is
not handled yet. So the result does not depend on which topic the worker fetches first. Only an event that has failed,
and is not redriven before the record, does not count.
The same holds for another delivery of the record's event, because a dead letter waits longer than ids are remembered.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Hashable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from sixfold import errors, topics
from sixfold.bus import binding, offset_metadata, origin, reader
from sixfold.bus.base import LATEST, BusError, BusRejectedError, Offsets, Record, TopicPartition, UnknownTopicError
from sixfold.bus.partitioner import select_partition
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.outcomes import DELETION, Skip
from sixfold.process import Process
from sixfold.state.deduplication import Digests, compute_identity_digests
from sixfold.worker.failures import dead_letters, retry
from sixfold.worker.ordering.queues import QueuedRecord
from sixfold.worker.processing import decoder, failure_positions
from sixfold.worker.processing.failure_positions import Positions
from sixfold_events.records import cloudevents

IDLE_S_MAX = 30.0
"""After this time without a redrive, a scan starts again, because retention may have deleted its next records."""
CLOCK_SKEW_MS_MAX = 24 * 3600 * 1000
"""Where a dead letter has no position, all events count as later from the first record that is at most this much older."""


class OutOfOrderError(errors.PermanentError):
    """A redriven record may undo a later event. The message says why."""


class _Event(NamedTuple):
    partition: TopicPartition
    offset: int
    time_us: int
    key: bytes | None
    timestamp_ms: int
    origin: bytes
    """The one that it has inherited, if any."""
    is_broadcast: bool
    """Whether each partition has a copy of it. These have nothing to do with each other."""
    copy_id: bytes | None
    """For `NAME.key-by`: the id of its copy, because several events can have one key and time."""

    @property
    def identity(self) -> tuple[bytes | None, int, bytes | None]:
        """What an event and its copy have in common."""
        return self.key, self.time_us, self.copy_id

    @property
    def position(self) -> str:
        return f"{self.partition.topic}:{self.partition.partition}:{self.offset}"


class _Failure(NamedTuple):
    redrive: Record | None
    """Its first record in the retry topic that may be unfinished; None while its dead letter waits."""
    positions: Positions | None

    def find_finished(self, partition: TopicPartition) -> offset_metadata.Finished | None:
        return None if self.positions is None else self.positions.find_finished(partition)


@dataclass
class _Scan:
    """What was read for one redrive request. Each check adds only the new records."""

    failures: dict[_Event, _Failure] = field(default_factory=dict)
    events: dict[bytes | None, dict[Hashable, _Event]] = field(default_factory=dict)
    """For each key of a failed event: those events, and each partition's last other event by offset and by origin."""
    deliveries: dict[Digests, list[_Event]] = field(default_factory=dict)
    """For the id of each failed event, if the function skips duplicates: the records that have it."""
    letter_numbers: dict[Hashable, int] = field(default_factory=dict)
    """The first dead letter of each event that has ever failed, by `_Event.identity`."""
    next_offsets: dict[TopicPartition, int] = field(default_factory=dict)
    partition_counts: dict[str, int] = field(default_factory=dict)
    request: bytes | None = None
    expires_s: float = 0.0

    def may_precede(self, event: _Event, failed: _Event, redriven: Record) -> bool:
        """Whether `event` may be handled before `redriven`, which is the record of `failed` in the retry topic."""
        if failed.is_broadcast and event.partition.partition != failed.partition.partition:
            return False
        if event not in self.failures:
            return True
        redrive = self.failures[event].redrive
        return redrive is not None and (redrive.partition != redriven.partition or redrive.offset < redriven.offset)

    def has_failed_before(self, event: _Event, other: _Event) -> bool:
        """Whether `event` has failed, and has done so before `other`."""
        number = self.letter_numbers.get(event.identity)
        return number is not None and number < self.letter_numbers.get(other.identity, 0)

    def add_event(self, event: _Event) -> None:
        """Notes an event with the key of a failed one. Pass those of a partition in the order of their offsets."""
        events = self.events[event.key]
        if event in self.failures:
            events[event] = event
            return
        events[event.partition] = event
        if event.origin >= events.get((event.partition, origin.HEADER), event).origin:
            events[event.partition, origin.HEADER] = event

    def list_partitions(self, topic: str) -> list[TopicPartition]:
        return [TopicPartition(topic, number) for number in range(self.partition_counts.get(topic, 0))]


def _find_duplicate(scan: _Scan, item: QueuedRecord, failed: _Event, digests: Digests) -> str:
    """Returns why `failed` may have been handled in another delivery; empty if it was not."""
    for event in scan.deliveries.get(digests, ()):
        if event != failed and scan.may_precede(event, failed, item.record):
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
        self._scan = _Scan()
        self._lock = asyncio.Lock()

    async def check(self, item: QueuedRecord) -> None:
        """Raises OutOfOrderError, or TemporaryError if the log cannot be read now."""
        record, _, redrives = retry.parse_retry_record(item.record)
        failed = self._identify_failed(record)
        is_timer = record.offset < 0
        is_out_of_order = retry.OUT_OF_ORDER in item.record.headers
        is_forced = is_out_of_order and retry.REQUEST not in dict(item.record.headers)
        if is_forced or not redrives or is_timer:
            return
        digests = self._compute_digests(record)
        is_ordered = self._function.orders_redrives and failed.key is not None and not is_out_of_order
        if not (is_ordered or digests):
            return
        try:
            async with self._lock:
                scan = await self._pop_scan(item, failed)  # after an error, it is not used again
                ranges = await self._bus.written_offsets(self._list_partitions(scan, failed))
                await self._read_events(scan, item, ranges)
                reason = _find_duplicate(scan, item, failed, digests)
                if is_ordered and not reason:
                    reason = await self._find_gap(scan, failed, ranges) or self._find_later_event(scan, item, failed)
                scan.expires_s = self._monotonic() + IDLE_S_MAX
                self._scan = scan
        except (BusRejectedError, UnknownTopicError) as error:
            reason = f"its later events cannot be read ({error})"
        except BusError as error:
            raise errors.TemporaryError(f"the events after a redriven one cannot be read: {error}") from error
        if reason:
            raise OutOfOrderError(reason)

    async def _pop_scan(self, item: QueuedRecord, failed: _Event) -> _Scan:
        """Returns a scan that knows `failed`, and the redrives up to now."""
        scan, self._scan = self._scan, _Scan()
        failure = scan.failures.get(failed)
        is_known = failure is not None and (failure.redrive or item.record).offset == item.record.offset
        request = dict(item.record.headers).get(retry.REQUEST)
        is_new = not is_known or request != scan.request or self._monotonic() > scan.expires_s
        if is_new:
            scan = _Scan(request=request, partition_counts=await self._bus.count_partitions())
            committed = await self._bus.committed(self._function.name) | {item.partition.tp: item.partition.position}
            scan.next_offsets = {tp: committed.get(tp, 0) for tp in scan.list_partitions(item.record.topic)}
            async with dead_letters.DeadLetters(self._bus, self._function) as letters:
                async for listed in letters.iter_letters(handled=True):
                    event = self._identify_failed(listed.letter.to_record())
                    scan.letter_numbers.setdefault(event.identity, listed.number)
                    if not letters.is_handled(listed.mark):
                        self._add_failure(scan, listed.letter.to_record(), None, listed.letter.positions)
        ranges = await self._bus.written_offsets(scan.list_partitions(item.record.topic))
        async for record in self._read_new(scan, item, ranges):
            original = retry.parse_retry_record(record).record
            if is_new or self._identify_failed(original) in scan.failures:
                redrive = msgspec.structs.replace(record, value=None, headers=())
                self._add_failure(scan, original, redrive, dead_letters.get_positions(record))
        if is_new:
            scan.events = {event.key: {} for event in scan.failures}
        return scan

    def _add_failure(self, scan: _Scan, record: Record, redrive: Record | None, positions: str) -> None:
        event = self._identify_failed(record)
        if event not in scan.failures or scan.failures[event].redrive is None:
            scan.failures[event] = _Failure(redrive, failure_positions.decode(positions))
        if digests := self._compute_digests(record):
            scan.deliveries.setdefault(digests, [])

    def _compute_digests(self, record: Record) -> Digests:
        return compute_identity_digests(record) if self._function.skips_duplicates else ()

    async def _find_gap(self, scan: _Scan, failed: _Event, ranges: Mapping[TopicPartition, Offsets]) -> str:
        """Returns why the events that are later than `failed` are unknown; empty if `scan` has them all."""
        for partition, (start, _) in ranges.items():
            finished = scan.failures[failed].find_finished(partition)
            if partition == failed.partition:
                is_complete = failed in scan.events[failed.key]
            elif finished is not None:
                is_complete = start <= finished.position
            elif not start or partition.topic == failed.partition.topic:  # its retention has spared `failed`
                is_complete = True
            else:
                is_complete = start < await self._bus.offset_at(partition, failed.time_us // 1000)
            if not is_complete:
                return f"its later events are unknown, because {partition.topic} has deleted records"
        return ""

    def _find_later_event(self, scan: _Scan, item: QueuedRecord, failed: _Event) -> str:
        """Returns why `failed` may undo an event in `scan`; empty if it cannot."""
        for event in scan.events[failed.key].values():
            if scan.may_precede(event, failed, item.record) and self._is_later(scan, event, failed):
                return f"its key has the later event {event.position}"
        return ""

    def _is_later(self, scan: _Scan, event: _Event, failed: _Event) -> bool:
        """Whether `event` may be later than `failed`, which has the same key."""
        is_sorted = self._function.ordering == "time" and bool(event.origin)  # not handled by offset
        if event.partition == failed.partition:
            has_later_origin = is_sorted and bool(failed.origin) and event.origin > failed.origin
            is_earlier_copy = (
                is_sorted and event.partition.topic == self._function.by_key_topic and event.origin < failed.origin
            )
            return has_later_origin or (event.offset > failed.offset and not is_earlier_copy)
        failure = scan.failures[failed]
        has_later_time = event.time_us >= failed.time_us
        if self._target is not self._function:  # `NAME.key-by` has no position in the topics of NAME
            if event.partition.topic != self._target.by_key_topic:
                return has_later_time
            is_copied_later = failure.positions is None or event.timestamp_ms >= failure.positions.time_ms
            return is_copied_later and not scan.has_failed_before(event, failed)
        finished = failure.find_finished(event.partition)
        if finished is None:
            return event.partition.topic == failed.partition.topic or not scan.has_failed_before(event, failed)
        if not finished.has(Record(*event.partition, event.offset, 0, event.key, None, ())):
            return True
        if event.partition.topic == failed.partition.topic:  # the key's new partition may have overtaken its old one
            home = select_partition(failed.key or b"", scan.partition_counts[failed.partition.topic])
            return has_later_time and (home != failed.partition.partition or self._target.overlaps_calls)
        return has_later_time and is_sorted

    def _list_partitions(self, scan: _Scan, failed: _Event) -> list[TopicPartition]:
        """Returns the partitions that can have the key of `failed`."""
        counts = scan.partition_counts
        names = set(self._target.resolve_sources(counts)) - {self._target.retry_topic, topics.TICKS.name}
        partitions = [partition for name in sorted(names) for partition in scan.list_partitions(name)]
        if self._target is not self._function:
            return partitions
        if self._function.tables and not self._function.key_by:  # it stops if a key is in another partition
            partitions = [partition for partition in partitions if partition.partition == failed.partition.partition]
        return list(dict.fromkeys([failed.partition, *partitions]))  # an earlier version may have read another topic

    async def _find_first_offset(self, scan: _Scan, partition: TopicPartition) -> int:
        """Returns the offset from which `partition` can have a later event or a duplicate of any failed event."""
        offsets = []
        times_ms = []
        for event, failure in scan.failures.items():
            finished = failure.find_finished(partition)
            if event.partition == partition:
                offsets.append(event.offset)
            elif finished is not None:
                offsets.append(finished.position)
            is_unknown = event.partition != partition and finished is None
            times_ms.append(event.time_us // 1000 - (CLOCK_SKEW_MS_MAX if is_unknown else 0))
        first_ms = min(times_ms) - (round(self._function.dedupe_s * 1000) if scan.deliveries else 0)
        return min([await self._bus.offset_at(partition, max(0, first_ms)), *offsets])

    async def _read_events(self, scan: _Scan, item: QueuedRecord, ranges: Mapping[TopicPartition, Offsets]) -> None:
        for partition in ranges:
            if partition not in scan.next_offsets:
                scan.next_offsets[partition] = await self._find_first_offset(scan, partition)
        async for record in self._read_new(scan, item, ranges):
            if (key := key_by.get_order_key(self._target, record)) not in scan.events:
                continue
            with contextlib.suppress(Exception):  # a record that cannot be decoded here may have been handled
                decoded = self._decode(record)
                if isinstance(decoded, Skip) and decoded is not DELETION:  # that may have been forwarded
                    continue
            event = self._identify(record, key)
            scan.add_event(event)
            scan.deliveries.get(self._compute_digests(record), []).append(event)

    async def _read_new(
        self, scan: _Scan, item: QueuedRecord, ranges: Mapping[TopicPartition, Offsets]
    ) -> AsyncIterator[Record]:
        firsts = {partition: max(start, scan.next_offsets[partition]) for partition, (start, _) in ranges.items()}
        ends = {partition: end for partition, (_, end) in ranges.items() if firsts[partition] < end}
        if not ends:
            return
        async with self._bus.assign(list(ends), start=LATEST) as consumer:
            for partition in ends:
                await consumer.seek(partition, firsts[partition])
            async for records in reader.read_to_end(consumer, ends):
                if not item.partition.accepting:
                    raise errors.TemporaryError("its partition is being released")
                for record in binding.verify_all(records):
                    yield record
            scan.next_offsets |= {partition: consumer.position(partition) for partition in ends}

    def _identify_failed(self, record: Record) -> _Event:
        """The record of a `NAME.key-by` has the key of its copy."""
        if self._target is self._function:
            return self._identify(record, key_by.get_order_key(self._target, record))
        with contextlib.suppress(Exception):  # it cannot be copied
            copies = key_by.copy_record(self._target, record, self._decode_own(record), partitions=1, now_ms=0)
            key = key_by.get_order_key(self._target, copies[0])
            return self._identify(record, key)._replace(copy_id=dict(copies[0].headers).get("ce_id"))
        return self._identify(record, None)

    def _identify(self, record: Record, key: bytes | None) -> _Event:
        headers = dict(record.headers)
        inherited = headers.get(origin.HEADER) or b""
        if origin.parse_writer(inherited, record.timestamp_ms) is None:
            inherited = b""
        original = key_by.restore_original(self._target, msgspec.structs.replace(record, origin=inherited))
        time_us = cloudevents.get_time_us(record.headers, max(0, original.timestamp_ms))
        copy_id = None if self._target is self._function else headers.get("ce_id")
        partition = TopicPartition(record.topic, record.partition)
        is_broadcast = key_by.is_broadcast(self._function, record)
        return _Event(partition, record.offset, time_us, key, record.timestamp_ms, inherited, is_broadcast, copy_id)
