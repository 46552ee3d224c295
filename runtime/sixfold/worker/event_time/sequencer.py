"""Sorts the records of one partition number by origin, and decides when each may be handled.

A round (`upstream_monitor.py`) gives a mark and end offsets: every record with an origin before the mark is below these
offsets. Once they are read, the records before the mark are released in order. Windows close and timers fire between
them, at their due times. A record that arrives after later ones were released is a straggler, and is released
next.
"""

from __future__ import annotations

import itertools
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from sixfold.bus import origin
from sixfold.bus.base import Record, Rows, TopicPartition
from sixfold.declaration.window_specs import Spec
from sixfold.worker.event_time.arrivals import OVERDUE_MS, ArrivalWriter
from sixfold.worker.event_time.buffer import Entry, SortBuffer
from sixfold.worker.event_time.partition import PartitionCheckpoint, TimeOrderedPartition
from sixfold.worker.partition import PartitionState

RELEASED_RECORDS = 250
"""Records that are released at once, and the backlog below which further ones are."""
RELEASED_BYTES = 1024 * 1024
CHECKPOINT_ROW = b"checkpoint"
_START = origin.format_time(0)


class Checkpoint(msgspec.Struct, frozen=True, array_like=True):
    """How far a partition number is handled. It is stored as a row, together with the rows that it describes."""

    frontier: bytes
    partitions: dict[str, PartitionCheckpoint]
    """By topic."""
    windows: tuple[str, ...] = ()
    """The names of the function's windows, so that a later version notices which ones it lacks."""
    next_arrival_row: int = 0


class Round(NamedTuple):
    """A mark, and the end offsets below which all records with an earlier origin are."""

    mark_ms: int
    ends: Mapping[TopicPartition, int]


class Sequencer:
    """The waiting records of one partition number, and how far its time has advanced."""

    def __init__(
        self,
        state: PartitionState,
        windows: Sequence[Spec],
        on_straggler: Callable[[Record], None],
        read_mark_ms: Callable[[], int] | None = None,
    ) -> None:
        """`read_mark_ms` is for a function that can begin durations. It reads the clock, as a round does."""
        self.state = state
        self.partitions: dict[str, TimeOrderedPartition] = {}
        """By topic."""
        self.buffer = SortBuffer()
        self.frontier = _START
        """Everything up to this sort key is handled, except stragglers."""
        self.released = _START
        """Everything up to this sort key is handled or was passed to the handler's queue, except stragglers."""
        self.awaited_from = _START
        """When the partitions were last found idle. Earlier records are still sorted, but they are no backlog."""
        self.arrivals = None if read_mark_ms is None else ArrivalWriter()
        self._read_mark_ms = read_mark_ms
        self.has_changed = False
        """Whether the checkpoint must be stored with the next commit."""
        self.mark_ms = 0
        """The mark of the last round whose records are all read."""
        self.round: Round | None = None
        """The round whose records are being read."""
        self.window_stores = [state.tables.open_store(spec, state.number) for spec in windows]
        self.has_unread_feedback = False
        """Whether timers have published events to the function itself, and the end offsets were not read since."""
        self._unread_topics: dict[str, PartitionCheckpoint] = {}
        """Entries of the topics that the function no longer reads. A later version may read them again."""
        self._windows = tuple(spec.name for spec in windows)
        self._on_straggler = on_straggler
        self._straggler_numbers = itertools.count()

    def load(self, checkpoint: Checkpoint | None) -> Mapping[str, PartitionCheckpoint]:
        """Continues at the stored `checkpoint`, and returns its entries by topic.

        It omits a topic whose offset was moved back, or that was created again. Old records of that topic are then
        stragglers. If this applies to all topics that were read, the function starts again without a frontier.
        """
        if checkpoint is None:
            return {}
        if self.arrivals is not None:
            self.arrivals.next_row = checkpoint.next_arrival_row
        bases = {partition.tp.topic: partition.base for partition in self.state.partitions}
        self._unread_topics = {
            topic: msgspec.structs.replace(entry, frontier=entry.frontier or checkpoint.frontier)
            for topic, entry in checkpoint.partitions.items()
            if topic not in bases and max(entry.read, entry.outside_end) > entry.offset
        }
        stored = {topic: entry for topic, entry in checkpoint.partitions.items() if topic in bases}
        valid = {topic: entry for topic, entry in stored.items() if bases[topic] >= entry.offset}
        if len(valid) < len(stored) and not any(entry.read for entry in valid.values()):
            return {}
        self.frontier = max(self.frontier, checkpoint.frontier)
        self.released = max(self.released, self.frontier)
        return valid

    def pop_writes(self, *, has_rows: bool) -> Rows:
        """Returns the checkpoint as a row, unless only the clock has moved since the last one."""
        if not (self.has_changed or has_rows):
            return {}
        self.has_changed = False
        entries = {topic: partition.build_checkpoint() for topic, partition in self.partitions.items()}
        rows = {} if self.arrivals is None else self.arrivals.pop_writes()
        next_row = 0 if self.arrivals is None else self.arrivals.next_row
        checkpoint = Checkpoint(self.frontier, self._unread_topics | entries, self._windows, next_row)
        return {**rows, CHECKPOINT_ROW: msgspec.msgpack.encode(checkpoint)}

    @property
    def is_accepting(self) -> bool:
        """Whether the worker owns all partitions of this number, and is not releasing them."""
        siblings = self.state.partitions
        return len(siblings) == len(self.partitions) > 0 and all(partition.accepting for partition in siblings)

    @property
    def backlog_records(self) -> int:
        """Number of released, unfinished records."""
        return sum(partition.backlog_records for partition in self.partitions.values())

    def add(self, entries: Sequence[Entry]) -> None:
        """Adds fetched records."""
        self.buffer.add(entries)

    def admit_straggler(self, record: Record) -> bytes:
        """Reports a straggler. Returns a sort key after those of earlier stragglers and before all other records."""
        self._on_straggler(record)
        return b"\0%019d" % next(self._straggler_numbers)

    def stamp_arrival(self, record: Record) -> Record:
        """Takes a record whose time has passed. If it is overdue, returns it with the time that the function has reached."""
        if self._read_mark_ms is None:
            return record
        if self.round is None and self.find_first_record_ms() is None:
            reached_ms = self._read_mark_ms()
        else:  # the clock may be far ahead of a backlog
            reached_ms = origin.get_time_us(max(self.released, self.awaited_from)) // 1000
        is_overdue = reached_ms - origin.get_time_us(record.origin) // 1000 > OVERDUE_MS
        return msgspec.structs.replace(record, arrival_ms=reached_ms) if is_overdue else record

    def note_idle(self, mark_ms: int, ends: Mapping[TopicPartition, int]) -> None:
        """Notes that the time has reached `mark_ms`, unless something before it waits. The arguments are a round's."""
        has_unread = any(partition.next_offset < ends[partition.tp] for partition in self.partitions.values())
        times_ms = (self.find_first_record_ms(), self.find_next_due_ms())
        if not (has_unread or self.backlog_records or any(time_ms and time_ms <= mark_ms for time_ms in times_ms)):
            self.awaited_from = origin.format_time(mark_ms * 1000)

    def is_reading(self, partition: TimeOrderedPartition) -> bool:
        """Whether the current round waits for unread records of `partition`."""
        return self.round is not None and partition.next_offset < self.round.ends[partition.tp]

    def compute_limit(self) -> bytes:
        """Returns the sort key below which all records are read. Ends the round if it waits for no further record."""
        if self.round is not None:
            mark = origin.format_time(self.round.mark_ms * 1000)
            limits = [partition.find_limit(self.round.ends[partition.tp]) for partition in self.partitions.values()]
            limit = min([mark, *(limit for limit in limits if limit is not None)])
            if limit < mark:
                return max(limit, origin.format_time(self.mark_ms * 1000))
            self.mark_ms, self.round = max(self.mark_ms, self.round.mark_ms), None
        return origin.format_time(self.mark_ms * 1000)

    def restart_round(self, ends: Mapping[TopicPartition, int]) -> None:
        """Releases nothing further until `ends` are read. They include the events of the function's own timers."""
        mark_ms = self.mark_ms if self.round is None else max(self.mark_ms, self.round.mark_ms)
        self.mark_ms = 0
        self.round = Round(mark_ms, ends)
        self.has_unread_feedback = False

    def release(self, limit: bytes, count: int) -> list[tuple[TimeOrderedPartition, list[Record]]]:
        """Removes up to `count` records below `limit` from the buffer. Returns them in order, in runs by partition."""
        entries = self.buffer.pop_before(limit, count, RELEASED_BYTES)
        if entries:
            self.released = max(self.released, entries[-1][0])
        runs = []
        for topic, run in itertools.groupby([record for _, record in entries], operator.attrgetter("topic")):
            partition = self.partitions[topic]
            records = list(run)
            partition.release(records)
            runs.append((partition, records))
        return runs

    def complete(self, key: bytes) -> None:
        """Notes that the record with this sort key was handled."""
        self.frontier = max(self.frontier, key)
        self.has_changed = True

    def advance(self, key: bytes) -> bool:
        """Moves the frontier to `key`, before which nothing waits. Returns whether it has moved."""
        if key <= self.frontier:
            return False
        self.frontier = key
        self.released = max(self.released, key)
        return True

    @property
    def has_loaded_windows(self) -> bool:
        """Whether it is known when the next window is due. `Triggers.find_next_due_ms` loads that."""
        return all(store.progress is not None for store in self.window_stores)

    def find_next_due_ms(self) -> int | None:
        """Returns when the next window or timer is due. It omits windows until `has_loaded_windows`."""
        times_ms = [store.due_ms for store in self.window_stores]
        times_ms.append(self.state.timers.next_ms)
        return min([time_ms for time_ms in times_ms if time_ms is not None], default=None)

    def find_next_sweep_ms(self) -> int | None:
        """Returns when the windows of a quiet key may close. That also needs a function without lag."""
        return min((store.sweep_ms for store in self.window_stores if store.sweep_ms is not None), default=None)

    def list_needed_times_ms(self) -> list[int]:
        """Returns the times that windows, timers and rows wait for."""
        times_ms = (self.find_next_due_ms(), self.find_next_sweep_ms(), self.find_next_expiry_ms())
        return [time_ms for time_ms in times_ms if time_ms is not None]

    def may_be_due(self, time_ms: int) -> bool:
        """Whether a window or timer may be due at or before `time_ms`. True until `has_loaded_windows`."""
        for store in self.window_stores:
            if store.progress is None or (store.due_ms is not None and store.due_ms <= time_ms):
                return True
        timer_ms = self.state.timers.next_ms
        return timer_ms is not None and timer_ms <= time_ms

    @property
    def time_ms(self) -> int:
        """The time of the frontier. No handler will get an earlier time, except for a straggler."""
        return origin.get_time_us(self.frontier) // 1000

    def find_next_expiry_ms(self) -> int | None:
        """Returns the time that the frontier must reach before the next row can be deleted; None if none waits for it."""
        next_ms = self.state.expiry.next_ms
        return next_ms if next_ms is not None and next_ms > self.time_ms else None

    def find_first_record_ms(self) -> int | None:
        """Returns the earliest mark at which a waiting record is released; None if none waits for a mark."""
        key = self.buffer.first_key
        return None if key is None or key < _START else origin.get_time_us(key) // 1000 + 1
