"""Stores the times that overdue records were given, so that a repair can replay them. The log does not have these.

A record is overdue if it arrives when its function's time is well past its origin. Its durations would be over before
they start, so they begin at `Record.arrival_ms`. Each commit with such records writes one row of a ring.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Sequence

import msgspec

from sixfold.bus.base import Record, Rows

OVERDUE_MS = 5_000
"""A record that is less late keeps the time of its origin, as in a replay."""
ROWS_MAX = 10_000
KEY_RANGE = (b"arrivals/", b"arrivals0")


class _Run(msgspec.Struct, array_like=True, order=True):
    """Consecutive records with one time of arrival."""

    topic: str
    partition: int
    first_offset: int
    end_offset: int
    arrival_ms: int


class ArrivalWriter:
    """Collects the arrivals of one partition number until the next commit."""

    def __init__(self) -> None:
        self.next_row = 0
        self._runs: list[_Run] = []

    def add(self, record: Record) -> None:
        """Notes that the overdue `record` is finished."""
        last = self._runs[-1] if self._runs else None
        if last and (last.topic, last.end_offset, last.arrival_ms) == (record.topic, record.offset, record.arrival_ms):
            last.end_offset += 1
        else:
            self._runs.append(_Run(record.topic, record.partition, record.offset, record.offset + 1, record.arrival_ms))

    def pop_writes(self) -> Rows:
        if not self._runs:
            return {}
        runs, self._runs = self._runs, []
        key = b"%b%d" % (KEY_RANGE[0], self.next_row)
        self.next_row = (self.next_row + 1) % ROWS_MAX
        return {key: msgspec.msgpack.encode(runs)}


class ArrivalReader:
    """Knows the arrivals in the rows of one partition number."""

    def __init__(self, rows: Iterable[tuple[bytes, bytes]], since_ms: int) -> None:
        """Arrivals before `since_ms` are ignored, because a rewind may have repeated their records."""
        runs = (run for _, row in rows for run in msgspec.msgpack.decode(row, type=list[_Run]))
        self._runs = sorted(run for run in runs if run.arrival_ms >= since_ms)

    def restore(self, records: Sequence[Record]) -> Sequence[Record]:
        """Returns `records` as the worker has handled them."""
        return list(map(self._restore_one, records)) if self._runs else records

    def _restore_one(self, record: Record) -> Record:
        position = record.topic, record.partition, record.offset
        index = bisect.bisect(self._runs, position, key=lambda run: (run.topic, run.partition, run.first_offset))
        run = self._runs[index - 1]
        if index and position < (run.topic, run.partition, run.end_offset):
            return msgspec.structs.replace(record, arrival_ms=run.arrival_ms)
        return record
