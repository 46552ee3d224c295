"""Gives each fetched record its origin (`origin.py`), in functions that order by time or that such a function awaits.

A record inherits the origin in its header only if an awaited function wrote it. Any other record is an outside record.
Its time is at least that of the outside record before it in the partition. This time is the partition's floor. So
offsets decide the order within a partition, whatever the producers' clocks say. The floor is committed with the offset.
A record without a timestamp gets the floor, too. If that is still 0, a time-ordered function rejects the record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

import msgspec
import structlog

from sixfold.bus import offset_metadata, origin
from sixfold.bus.base import Record, Rows, TopicPartition
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold.worker.ordering.queues import Run
from sixfold.worker.partition import Partition
from sixfold_events.records import cloudevents
from sixfold_events.types.system import ScheduleFired

FUTURE_WARNING_S = 10.0
"""A record is logged if it is dated this much later than the clock."""
FLOOR_ROW = b"floor"
_FUNCTION_SOURCE = b"/functions/"


class Writers(msgspec.Struct, frozen=True, array_like=True):
    """Whose origins a function accepts on one topic."""

    names: tuple[bytes, ...]
    """See `Topology.get_writers`."""
    timer_hop: bytes | None
    """The last hop of the function's own timers, if they write the topic."""

    @property
    def is_empty(self) -> bool:
        """Whether all records are outside records."""
        return not self.names and self.timer_hop is None

    def accepts(self, header: bytes, record: Record) -> bool:
        """Whether `record` inherits the origin in its `header`."""
        writer = origin.parse_writer(header, record.timestamp_ms)
        if writer is None:
            return False
        return writer in self.names or (self.timer_hop is not None and header.endswith(self.timer_hop))


def find_writers(function: AnyFunction, process: Process, topic: str, names: Iterable[str] | None = None) -> Writers:
    """Returns whose origins `function` accepts on `topic`. `names` replaces the writers in the process's topology."""
    names = process.topology.get_writers(function.name, topic) if names is None else names
    timer_hop = origin.format_timer_hop(function.name) if topic in function.feedback_topics else None
    return Writers(tuple(sorted(name.encode() for name in names)), timer_hop)


class OriginReader:
    """Computes the origins of one partition's records. Pass them in the order of their offsets."""

    def __init__(
        self, function: AnyFunction, process: Process, topic: str, floor_us: int, writers: Iterable[str] | None = None
    ) -> None:
        """`writers` are the `names` of `find_writers`."""
        self.floor_us = floor_us
        """The latest time of an outside record so far."""
        self._function = function
        self._clock = process.clock
        self.writers = find_writers(function, process, topic, writers)
        self._accepts_history = topic != function.retry_topic
        self._warned_us = floor_us
        self._topology = process.topology
        self._checked_source: bytes | None = None
        self._has_reported_source = False
        self._has_reported_history = False

    @property
    def is_sorted(self) -> bool:
        """Whether origins ascend with offsets, because all records are outside records."""
        return self.writers.is_empty

    def stamp(self, record: Record) -> Record:
        """Returns `record` with its origin."""
        headers = dict(record.headers)
        inherited = headers.get(origin.HEADER)
        if inherited is not None and self.writers.accepts(inherited, record):
            return msgspec.structs.replace(record, origin=inherited)
        if (source := headers.get("ce_source")) != self._checked_source:
            self._check_source(source, record)
        imported = headers.get(origin.TIME_HEADER) if self._accepts_history else None
        time_us = None if imported is None else origin.parse_time_us(imported, record.timestamp_ms)
        if time_us is None:
            time_us = cloudevents.get_time_us(record.headers, record.timestamp_ms)
        elif time_us // 1000 < self.floor_us // 1000 and not self._has_reported_history:
            self._report_unsorted_history(record, time_us)
        if time_us > self.floor_us:
            self.floor_us = time_us
            if time_us > self._warned_us:
                self._warn_if_future(record)
        return msgspec.structs.replace(
            record, origin=origin.create(self.floor_us, record.topic, record.partition, record.offset)
        )

    def _check_source(self, source: bytes | None, record: Record) -> None:
        """Logs once if a function wrote an outside record although it is no part of a cycle."""
        self._checked_source = source
        if self._has_reported_source or source is None or not source.startswith(_FUNCTION_SOURCE):
            return
        if record.topic == ScheduleFired.__event__.topic:  # all applications share it
            return
        writer = source.removeprefix(_FUNCTION_SOURCE)
        name = writer.decode(errors="replace")
        if writer in self.writers.names:
            cause = (
                "it comes from a timer or a repair, or its function did not know this one when it wrote it; if that function still "
                "runs without this one in its application, restart it with --app"
            )
        elif name not in self._topology.functions and name != self._function.name:
            cause = "its function is not in this application; if it belongs there, put both into one App"
        else:
            return
        self._has_reported_source = True
        structlog.get_logger().warning(
            f"an event of a function has no usable origin, so it is ordered by the time of writing: {cause}",
            action="time.outside",
            function=self._function.name,
            writer=name[:100],
            record=f"{record.topic}:{record.partition}:{record.offset}",
        )

    def _report_unsorted_history(self, record: Record, time_us: int) -> None:
        self._has_reported_history = True
        structlog.get_logger().warning(
            "imported history is not in order: an event follows a later one in its partition, and is handled at that "
            "one's time; sort the whole history by origin, and publish it to empty topics",
            action="time.unsorted",
            function=self._function.name,
            record=f"{record.topic}:{record.partition}:{record.offset}",
            origin=times.format_time(time_us // 1000),
            handled_at=times.format_time(self.floor_us // 1000),
        )

    def _warn_if_future(self, record: Record) -> None:
        margin_us = round(FUTURE_WARNING_S * 1_000_000)
        limit_us = clocks.now_ms(self._clock) * 1000 + margin_us
        if self.floor_us <= limit_us:
            self._warned_us = limit_us
            return
        self._warned_us = self.floor_us + margin_us
        structlog.get_logger().warning(
            "a record is dated in the future, so time-ordered functions hold it and the later records of its "
            "partition until then; correct the producer's clock",
            action="time.future",
            function=self._function.name,
            record=f"{record.topic}:{record.partition}:{record.offset}",
            ahead_s=round((self.floor_us - limit_us) / 1_000_000 + FUTURE_WARNING_S),
        )


class OriginPartition(Partition):
    """A partition of an ordinary function whose emitted events carry origins. Call `load` before `track`."""

    __slots__ = ("_committed_floor_us", "_floors", "_origins", "_serial")

    def load(self, function: AnyFunction, process: Process, metadata: str, row: bytes | None) -> None:
        """Continues with the floor of the previous owner, from the offset's `metadata` and the row `FLOOR_ROW`."""
        self._committed_floor_us = offset_metadata.decode_time(offset_metadata.FLOOR_PREFIX, metadata)
        self._origins = OriginReader(function, process, self.tp.topic, self._committed_floor_us)
        self._floors: deque[tuple[int, int]] = deque()
        """Offsets of uncommitted records that raised the floor, each with the new floor."""
        self._serial: SerialOrigins | None = None
        if function.tables:
            if not isinstance(self.state.progress, SerialOrigins):
                self.state.progress = SerialOrigins(function.name, self.state.number)
            self._serial = self.state.progress
            self._serial.add_partition(self.tp, self.base, max(self._committed_floor_us, int(row or 0)))

    def track(self, records: Sequence[Record]) -> Sequence[Record]:
        stamped = []
        for record in records:
            if record.offset >= self.next_offset:
                floor_us = self._origins.floor_us
                stamped.append(self._origins.stamp(record))
                if self._serial is None and self._origins.floor_us != floor_us:
                    self._floors.append((record.offset, self._origins.floor_us))
        return super().track(stamped)

    def complete_all(self, records: Sequence[Record]) -> None:
        if self._serial is not None:
            for record in records:
                self._serial.complete(record)
        super().complete_all(records)

    def encode_metadata(self) -> str:
        while self._floors and self._floors[0][0] < self.position:
            _, self._committed_floor_us = self._floors.popleft()
        floor_us = self._committed_floor_us if self._serial is None else self._serial.completed_floor_us
        floor = offset_metadata.encode_time(offset_metadata.FLOOR_PREFIX, floor_us)
        return ";".join(filter(None, (floor, super().encode_metadata())))


class SerialOrigins:
    """Makes the origins of a partition number ascend in the order of handling, for an ordinary function with tables.

    Its outputs depend on that order. With inherited origins, a reader could sort the balances 10, 15 to 15, 10.
    """

    def __init__(self, function: str, number: int) -> None:
        self.completed_floor_us = 0
        """The time of the last handled record."""
        self._function = function
        self._number = number
        self._floor_us = 0
        self._next_offsets: dict[str, int] = {}

    def add_partition(self, tp: TopicPartition, base: int, floor_us: int) -> None:
        """Adds a newly assigned partition, which is read from the offset `base`."""
        self.completed_floor_us = max(self.completed_floor_us, floor_us)
        self._floor_us = max(self._floor_us, self.completed_floor_us)
        self._next_offsets[tp.topic] = base

    def stamp(self, record: Record) -> Record:
        """Returns `record` with an origin that is later than all earlier ones."""
        self._floor_us = max(self._floor_us, origin.get_time_us(record.origin))
        self._next_offsets[record.topic] = record.offset + 1
        sequence = sum(self._next_offsets.values())
        return msgspec.structs.replace(
            record, origin=origin.create(self._floor_us, self._function, self._number, sequence)
        )

    def complete(self, record: Record) -> None:
        """Notes that `record` was handled."""
        self.completed_floor_us = max(self.completed_floor_us, origin.get_time_us(record.origin))

    def pop_writes(self, *, has_rows: bool) -> Rows:
        """Returns the floor as a row if other rows are committed. On Kafka, rows can outlive the offset's metadata."""
        return {FLOOR_ROW: b"%d" % self.completed_floor_us} if has_rows else {}


def stamp_serially(runs: Sequence[Run]) -> Sequence[Run]:
    """Returns `runs`, which are handled next, with the origins of `SerialOrigins` if their function needs those."""
    progress = runs[0].partition.state.progress
    if not isinstance(progress, SerialOrigins):
        return runs
    return [Run(run.partition, list(map(progress.stamp, run.records))) for run in runs]
