"""Parks a key that would hold up its partition: its records stay in the log, and are read again when it is their turn.

The records of a key finish in order, so two offsets say which of them are unfinished, however many they are: a `Span`.
For the offset tracker, the backlog and the row locks, the records of a span are finished. But the committed offset stays
at the first of them, and its metadata has the spans. So nothing is copied, and everything below a committed offset is
still handled. Only with `PerKey(concurrency=…)`, records overtake each other. The metadata then has several spans for a key.

A key is parked instead of a pause of its partition, and without `per_key=` only while no other key waits for a slot. It is
an ordinary key again when its spans are empty. Records pass the merger, the row locks, parking and the queues in this
order, so all records of a span precede those that still arrive.
"""

from __future__ import annotations

import asyncio
import contextlib
import operator
import zlib
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, cast

import structlog

from sixfold.bus import binding, offset_metadata
from sixfold.bus.base import Bus, BusUnavailableError, Consumer, Record, TopicPartition
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.worker.committer import Committer
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.dispatcher import Dispatcher
from sixfold.worker.fetching.lost_input import DeletionCheck
from sixfold.worker.ordering.queues import QueuedRecord, Run, WaitingKey, iter_records, to_runs
from sixfold.worker.partition import Partition, PartitionState, estimate_backlog_bytes
from sixfold_events.records.cloudevents import get_time_us

PAGE_RECORDS = 250
"""A key with room gets all of its records in a page. The rest of a page would cost a seek, and so a whole fetch."""
PAGE_WAIT_S = 0.1
SPANS_MAX = 100
"""Spans in the metadata of an offset, of about ten bytes each. Without room, a key's last ones are joined, so the next
owner repeats the records between them."""


@dataclass(slots=True)
class Span:
    """The unfinished records of one key in one partition: those in `loaded`, and all from `unread` to before `end`."""

    unread: int
    end: int
    overtaken_below: int = 0
    """Below this offset, the key may have finished records between those that join the span."""
    loaded: deque[Record] = field(default_factory=deque)
    loaded_bytes: int = 0
    unqueued: deque[Record] = field(default_factory=deque)
    """The last ones of `loaded`. They wait until the key's records in another topic are read."""
    holes: list[offset_metadata.Range] = field(default_factory=list)
    """The exceptions: offsets at which all records of the key are finished."""

    @property
    def first(self) -> int:
        return self.loaded[0].offset if self.loaded else self.unread

    def load(self, record: Record) -> None:
        self.loaded.append(record)
        self.unqueued.append(record)
        self.loaded_bytes += estimate_backlog_bytes(record)
        self.unread = record.offset + 1

    def add_hole(self, offset: int) -> None:
        """Notes that no unfinished record lies between the loaded ones before and after `offset`."""
        start = max((record.offset + 1 for record in self.loaded if record.offset < offset), default=0)
        stop = next((record.offset for record in self.loaded if record.offset > offset), self.unread)
        self.holes = [(first, end) for first, end in self.holes if first < start or end > stop]
        self.holes.append((start, stop))

    def split(self, count_max: int) -> list[offset_metadata.Range]:
        """Returns the parts between its holes."""
        parts: list[offset_metadata.Range] = []
        first = self.first
        for start, stop in sorted(self.holes):
            if first < start:
                if len(parts) + 1 >= count_max:
                    break
                parts.append((first, start))
            first = max(first, stop)
        return [*parts, (first, self.end)] if first < self.end else parts


Spans = dict[Partition, Span]


class ParkingParts(NamedTuple):
    """What the parked keys of all partitions of a worker share."""

    function: AnyFunction
    topics: Sequence[str]
    dispatcher: Dispatcher
    committer: Committer
    settings: WorkerSettings
    needs_page: asyncio.Event
    """Wakes the `Rereader`."""


class Parking:
    """The parked keys of one partition number. Keys with one hash share their spans, as they share their queue.

    A function that cannot park only finishes the keys that an earlier version has parked, before all other records.
    """

    def __init__(self, state: PartitionState, parts: ParkingParts) -> None:
        self.keys: dict[int, Spans] = {}
        """By the hash of a key."""
        self._state = state
        self._parts = parts
        self._waiting: list[Run] = []
        """The other records of a function that cannot park."""
        self._overlaps_calls = parts.function.overlaps_calls
        self._loaded_min = 2 * parts.function.per_key.concurrency if parts.function.per_key else 0
        """So many records of a key are in memory whatever their size is."""
        self._overtaken_below: dict[Partition, int] = defaultdict(int)
        """That of each `Span`, because of earlier owners."""
        self._log = structlog.get_logger().bind(function=parts.function.name, partition=state.number)

    def load(self, partition: Partition, finished: offset_metadata.Finished) -> None:
        """Continues with the parked keys of the previous owner."""
        if self._overlaps_calls and finished.ranges:
            self._overtaken_below[partition] = finished.ranges[-1][1]
        for key_hash, first, end in finished.parked:
            spans = self.keys.setdefault(key_hash, {})
            span = spans.setdefault(partition, Span(first, first, self._overtaken_below[partition]))
            if span.end < first:
                span.holes.append((span.end, first))
            span.end = end
            self._parts.needs_page.set()

    def list_spans(self, partition: Partition) -> list[offset_metadata.ParkedSpan]:
        """Returns what the offset of `partition` must say about the parked keys."""
        return [
            offset_metadata.ParkedSpan(key_hash, first, end)
            for key_hash, spans in self.keys.items()
            if (span := spans.get(partition)) is not None
            for first, end in (span.split(SPANS_MAX // len(self.keys)) if span.holes else [(span.first, span.end)])
        ]

    def list_waiting_keys(self) -> list[WaitingKey]:
        """Returns the parked keys of which a record is in memory."""
        waiting_keys = []
        for spans in self.keys.values():
            heads = [QueuedRecord(span.loaded[0], partition) for partition, span in spans.items() if span.loaded]
            if heads:
                count = sum(len(span.loaded) for span in spans.values())
                waiting_keys.append(WaitingKey.from_first(min(heads, key=self._to_sort_key), count - 1, is_parked=True))
        return waiting_keys

    def get_spans(self, record: Record) -> Spans | None:
        """Returns the spans of the record's key; None if that is not parked."""
        return None if record.key is None else self.keys.get(zlib.crc32(record.key))

    def add(self, runs: Sequence[Run]) -> None:
        """Passes `runs` to their queues, except for the records of parked keys. See `Submit`."""
        if not self.keys:
            self._parts.dispatcher.submit(runs)
            return
        if not self._parts.function.parks_keys:
            self._waiting += runs
            return
        ordinary = []
        parked = []
        for item in iter_records(runs):
            if (spans := self.get_spans(item.record)) is None:
                ordinary.append(item)
            else:
                self._extend(spans, item)
                parked.append(item)
        if ordinary:
            self._parts.dispatcher.submit(to_runs(ordinary))
        if parked:
            self._remove_from_backlog(parked)

    def park_key(self, partition: Partition, *, is_blocked: bool) -> bool:
        """Parks the key with the most records, or the one at which a blocked offset stays. Returns whether it did."""
        keys_max = self._parts.settings.parked_keys_max
        may_park = self._state.is_accepting if self._overlaps_calls else self._state.may_park
        if len(self.keys) >= keys_max or not may_park:
            return False
        queue_set = self._parts.dispatcher.queue_set
        by_key = queue_set.group_by_key(self._state, excluded=self.keys)
        lowest = partition.offset_tracker.lowest
        counts = {
            key_hash: sum([queue.count for queue in queues])
            for key_hash, queues in by_key.items()
            if not is_blocked
            or any(item.partition is partition and item.record.offset == lowest for queue in queues for item in queue)
        }
        key_hash = max(counts, key=counts.__getitem__, default=None)
        if key_hash is None or counts[key_hash] * keys_max < sum(counts.values()):
            return False  # the backlog has many keys, as in an outage; a pause is right for that
        spans = self.keys[key_hash] = {}
        items = [item for queue in by_key[key_hash] for item in queue if item.partition.state is self._state]
        running = {queue.running for queue in by_key[key_hash]}
        for queue in by_key[key_hash]:
            queue.extend([run for run in queue.pop_all() if run.partition.state is not self._state])
        for item in sorted(items, key=operator.attrgetter("record.offset")):
            self._extend(spans, item, queue_set.get_overtaken_below(key_hash, item.partition))
            if item in running:
                spans[item.partition].unqueued.pop()
        self._log.warning(
            "a key is behind; its records stay in the log, and the other keys continue",
            action="key.parked",
            topic=items[0].record.topic,
            key=(items[0].record.key or b"")[:100].decode(errors="replace"),
        )
        self._remove_from_backlog(items)
        return True

    def complete(self, partition: Partition, records: Sequence[Record]) -> Sequence[Record]:
        """Notes that `records` are finished. Returns those that were not parked."""
        ordinary = []
        for record in records:
            if (spans := self.get_spans(record)) is None:
                ordinary.append(record)
            else:
                spans[partition].loaded.remove(record)  # the first one, except for skipped records in a batch
                spans[partition].loaded_bytes -= estimate_backlog_bytes(record)
                if self._overlaps_calls:
                    spans[partition].add_hole(record.offset)
                partition.is_note_outdated = True
        self._advance()
        return ordinary

    def find_next_page(self) -> tuple[Partition, int] | None:
        """Returns the lowest position from which a span should get more records."""
        bytes_min = self._parts.settings.parked_bytes_max / 2
        positions = [
            (partition, span.unread)
            for spans in self.keys.values()
            for partition, span in spans.items()
            if span.unread < span.end and partition.accepting
            if span.loaded_bytes < bytes_min or len(span.loaded) < self._loaded_min
        ]
        return min(positions, key=lambda position: position[1], default=None)

    def add_page(self, partition: Partition, start: int, end: int, records: Sequence[Record]) -> None:
        """Takes all `records` from the offset `start` to before `end`. Each key that needs some of them gets them."""
        reading = {
            key_hash: span
            for key_hash, spans in self.keys.items()
            if (span := spans.get(partition)) is not None
            and start <= span.unread < min(end, span.end)
            and (span.loaded_bytes < self._parts.settings.parked_bytes_max or len(span.loaded) < self._loaded_min)
        }
        for record in records:
            key_hash = -1 if record.key is None else zlib.crc32(record.key)
            span = reading.get(key_hash)
            if span is None or not span.unread <= record.offset < span.end:
                continue
            if not (span.holes and any(first <= record.offset < stop for first, stop in span.holes)):
                span.load(record)
        for span in reading.values():
            span.unread = min(end, span.end)
        self._advance()
        self._untrack(partition, ())  # a record without a key may have waited for a span that was empty

    def _extend(self, spans: Spans, item: QueuedRecord, overtaken_below: int = 0) -> None:
        offset = item.record.offset
        span = spans.get(item.partition)
        if span is None:
            span = spans[item.partition] = Span(
                offset, offset, max(overtaken_below, self._overtaken_below[item.partition])
            )
        elif offset < span.end:
            return  # the list of finished records was cut off, so the record came again
        if span.end < min(offset, span.overtaken_below):
            span.holes.append((span.end, offset))
        has_room = span.loaded_bytes < self._parts.settings.parked_bytes_max
        if span.unread >= span.end and (has_room or offset < overtaken_below):  # it may be running
            span.load(item.record)
        span.end = offset + 1

    def _remove_from_backlog(self, items: Sequence[QueuedRecord]) -> None:
        """Spans describe `items` now. This may pass further records to `add`."""
        by_partition: dict[Partition, list[Record]] = defaultdict(list)
        for item in items:
            by_partition[item.partition].append(item.record)
        self._advance()
        for partition, records in by_partition.items():
            self._untrack(partition, records)

    def _untrack(self, partition: Partition, records: Sequence[Record]) -> None:
        partition.is_note_outdated = True
        partition.untrack(records)
        self._parts.committer.add(partition, 0, records=0)

    def _advance(self) -> None:
        """Queues the records whose turn is certain, and forgets the keys that have caught up."""
        for key_hash, spans in list(self.keys.items()):
            for partition in [partition for partition, span in spans.items() if span.first >= span.end]:
                del spans[partition]
            if not spans:
                del self.keys[key_hash]
                self._log.info("a parked key has caught up", action="key.resumed", parked_keys=len(self.keys))
            elif items := self._pop_in_order(spans):
                self._parts.dispatcher.submit(to_runs(items))
        if self._waiting and not self.keys:
            runs, self._waiting = self._waiting, []
            self._parts.dispatcher.submit(runs)
        if self.find_next_page() is not None or not self.keys:
            self._parts.needs_page.set()

    def _pop_in_order(self, spans: Spans) -> list[QueuedRecord]:
        items = []
        while all(span.unqueued or span.unread >= span.end for span in spans.values()):
            heads = [QueuedRecord(span.unqueued[0], partition) for partition, span in spans.items() if span.unqueued]
            if not heads:
                break
            items.append(heads[0] if len(heads) == 1 else min(heads, key=self._to_sort_key))
            spans[items[-1].partition].unqueued.popleft()
        return items

    def _to_sort_key(self, item: QueuedRecord) -> tuple[int, int]:
        """The order of `merge.py`."""
        return get_time_us(item.record.headers, item.record.timestamp_ms), self._parts.topics.index(item.record.topic)


def get_parking(state: PartitionState) -> Parking | None:
    return cast("Parking | None", state.parking)


class Rereader:
    """Reads the records of a worker's parked keys again. The caller must start `run` as a task."""

    def __init__(self, parts: ParkingParts, bus: Bus, clock: clocks.Clock, deletion_check: DeletionCheck) -> None:
        self.page_count = 0
        self._parts = parts
        self._bus = bus
        self._clock = clock
        self._deletion_check = deletion_check
        self._consumers: dict[Partition, Consumer] = {}

    async def run(self, partitions: Mapping[TopicPartition, Partition]) -> None:
        """Runs until cancelled. Retries while the bus is unavailable."""
        try:
            while True:
                await self._parts.needs_page.wait()
                self._parts.needs_page.clear()
                try:
                    for parking in dict.fromkeys(get_parking(partition.state) for partition in partitions.values()):
                        if parking is not None and (position := parking.find_next_page()) is not None:
                            await self._read_page(parking, *position)
                except BusUnavailableError:
                    await self._clock.sleep(self._parts.settings.bus_backoff_max_s)
                    self._parts.needs_page.set()
                await self._close([partition for partition in self._consumers if not partition.has_parked_keys])
                await asyncio.sleep(0)
        finally:
            await self._close(list(self._consumers))

    async def _read_page(self, parking: Parking, partition: Partition, start: int) -> None:
        tp = partition.tp
        if partition not in self._consumers:
            self._consumers[partition] = await self._bus.assign([tp]).__aenter__()
        consumer = self._consumers[partition]
        if consumer.position(tp) != start:
            await consumer.seek(tp, start)
        records = (await consumer.fetch(records_max=PAGE_RECORDS, wait_s=PAGE_WAIT_S)).get(tp, [])
        if partition.accepting:
            self._deletion_check.check(consumer.pop_deleted_ranges())
        self.page_count += consumer.position(tp) > start
        if partition.accepting:
            verified = records if self._parts.function.raw_topics else binding.verify_all(records)
            parking.add_page(partition, start, consumer.position(tp), verified)

    async def _close(self, partitions: Sequence[Partition]) -> None:
        for partition in partitions:
            with contextlib.suppress(BusUnavailableError):
                await self._consumers.pop(partition).__aexit__(None, None, None)
