"""The timers of one partition: those of the next hour in memory, later ones only in the table.

The table has four ranges of keys. Names are UTF-8, which never uses the bytes that begin the last three.

| key | value |
|---|---|
| name | a near timer. It is also in memory. |
| `FAR_PREFIX`, name | a far timer |
| `SUMMARY_KEY` | `_Summary` |
| `INDEX_PREFIX`, time, name | `_Target`: the far timer with this name is due at that time or later |

A write reads nothing, so a replaced or cancelled far timer leaves its index entry behind. To limit their number, the time
of a new entry is rounded down by up to a quarter of the delay: a timer that is postponed again and again has about ten
entries. When the rounded time comes, the entry is replaced by one with the exact time. When that comes, the timer
becomes a near one. Timers fire in the order of time and name, so none fires that sorts after the first entry.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from sixfold.bus.base import ROW_BYTES_MAX, Rows
from sixfold.state import timers
from sixfold.state.overlay import TableReader
from sixfold.state.timers import FAR_PREFIX, INDEX_PREFIX, SUMMARY_KEY, TABLE, Timer

NEAR_MS = 3_600_000
"""A timer is far if it is due later than this after it was set."""
LOOKAHEAD_MS = 300_000
"""Index entries are handled this long before their time, so that far timers fire promptly."""
PAGE_ROWS_MAX = 200
PAGE_BYTES_MAX = 1_000_000
"""A page ends when its timers have this size."""
_TIME = struct.Struct(">Q")
_TICK = timers.TICK.encode()
_RETRY_PREFIX = timers.RETRY_PREFIX.encode()


class _IndexKey(NamedTuple):
    time_ms: int
    name: bytes

    def encode(self) -> bytes:
        return INDEX_PREFIX + _TIME.pack(self.time_ms) + self.name


def _parse_index_key(key: bytes) -> _IndexKey:
    (time_ms,) = _TIME.unpack_from(key, len(INDEX_PREFIX))
    return _IndexKey(time_ms, key[len(INDEX_PREFIX) + _TIME.size :])


class _Target(msgspec.Struct, frozen=True, array_like=True):
    """The far timer for which an index entry was written."""

    due_ms: int
    size_bytes: int


class _Summary(msgspec.Struct, array_like=True):
    """What a new owner must know about the far timers without reading them."""

    set_ms_max: int = 0
    """No delay began later than this."""
    retries: int = 0
    """Number of index entries for retries."""


class Page(NamedTuple):
    """The first index entries, and the far timers that they point to."""

    entries: dict[_IndexKey, bytes | None]
    """The timer's row for each entry; None if the timer was replaced or cancelled."""
    rest: _IndexKey | None
    """The first entry that stays."""


class Correction(NamedTuple):
    """A page of the search for far timers that were set before the clock was set back."""

    set_later: list[tuple[bytes, Timer]]
    last_key: bytes | None
    """None if the search has ended."""


class TimerStore:
    """Knows which timer of a partition is next, and where each is stored. Handlers may run during its reads.

    Only one read may run at a time. Reads raise errors of the bus, and change nothing then.
    """

    def __init__(self, number: int, reader: TableReader, read_time_ms: Callable[[], int]) -> None:
        """`reader` must show the uncommitted writes. `read_time_ms` returns the time by which timers become due."""
        self.near = timers.Timers()
        self._number = number
        self._reader = reader
        self._read_time_ms = read_time_ms
        self._first: _IndexKey | None = None
        """The first index entry."""
        self._summary = _Summary()
        self._written_during_read: set[bytes] | None = None
        self._correction_start = FAR_PREFIX
        """The key at which `read_set_after` continues."""
        self._corrected_set_ms_max = 0
        """The next `set_ms_max`, when `read_set_after` has read all far timers."""

    async def load(self) -> None:
        """Reads the near timers, the summary and the first index entry."""
        near_rows = await self._reader.scan_rows(TABLE, self._number, end=FAR_PREFIX)
        index_rows = await self._reader.scan_rows(TABLE, self._number, start=SUMMARY_KEY, limit=2)
        self.near.load(near_rows)
        for key, value in index_rows:
            if key == SUMMARY_KEY:
                self._summary = msgspec.msgpack.decode(value, type=_Summary)
            else:
                self._note_entry(_parse_index_key(key))

    @property
    def next_ms(self) -> int | None:
        """No timer is due before this time; None if there is no timer."""
        near = self.near.find_first()
        far_ms = None if self._first is None else self._first.time_ms
        if near is None:
            return far_ms
        near_ms, _ = near
        return near_ms if far_ms is None else min(near_ms, far_ms)

    @property
    def next_page_ms(self) -> int | None:
        """When `read_page` should be called next; None if there is no far timer."""
        return None if self._first is None else self._first.time_ms - LOOKAHEAD_MS

    @property
    def far_retries(self) -> int:
        """Number of far timers that retry a failed record."""
        return self._summary.retries

    def find_due(self, time_ms: int) -> tuple[bytes, Timer] | None:
        """Returns the next timer with its name; None if it is not due at `time_ms`, or if it may be a far one."""
        first = self.near.find_first()
        if first is None or (self._first is not None and first > self._first):
            return None
        due_ms, name = first
        timer = self.near.get(name)
        return None if timer is None or due_ms > time_ms else (name, timer)

    def apply_writes(self, rows: Rows) -> Rows:
        """Sets and deletes timers, given by name, and returns the rows to store for that.

        Rows that this class has returned for storing stay as they are.
        """
        near_until_ms = self._read_time_ms() + NEAR_MS
        stored = dict(rows)
        for name, value in rows.items():
            if name >= FAR_PREFIX:
                continue
            was_near = self.near.remove(name)
            timer = None if value is None else timers.decode(value)
            if value is not None and timer is not None and timer.due_ms > near_until_ms and _may_be_far(name, value):
                if was_near:
                    stored[name] = None
                else:
                    del stored[name]
                stored.update(self._store_far(name, timer, value))
                continue
            if timer is not None:
                self.near.add(name, timer)
            if self._first is not None and not was_near and _may_be_far(name, b""):
                stored[FAR_PREFIX + name] = None
        if self._written_during_read is not None:
            self._written_during_read.update(stored)
        return stored

    def _store_far(self, name: bytes, timer: Timer, value: bytes) -> Rows:
        if name.startswith(_RETRY_PREFIX):
            entry = _IndexKey(timer.due_ms, name)  # a retry is never postponed
            self._summary.retries += 1
        else:
            step_ms = 1 << max(0, (timer.due_ms - self._read_time_ms()).bit_length() - 3)
            entry = _IndexKey(timer.due_ms - timer.due_ms % step_ms, name)
        self._note_entry(entry)
        self._summary.set_ms_max = max(self._summary.set_ms_max, timer.set_ms)
        self._corrected_set_ms_max = max(self._corrected_set_ms_max, timer.set_ms)
        return {
            FAR_PREFIX + name: value,
            entry.encode(): msgspec.msgpack.encode(_Target(timer.due_ms, len(value))),
            SUMMARY_KEY: msgspec.msgpack.encode(self._summary),
        }

    def _note_entry(self, entry: _IndexKey) -> None:
        if self._first is None or entry < self._first:
            self._first = entry

    @contextlib.contextmanager
    def _track_writes(self) -> Iterator[set[bytes]]:
        written = self._written_during_read = set[bytes]()
        try:
            yield written
        finally:
            self._written_during_read = None

    async def read_page(self, time_ms: int) -> Page:
        """Reads the first index entries that should be handled at `time_ms`. Call `advance` before the next `await`."""
        targets: dict[_IndexKey, _Target] = {}
        staying: list[_IndexKey] = []
        with self._track_writes() as written:
            size_bytes = 0
            for key, value in await self._reader.scan_rows(
                TABLE, self._number, start=INDEX_PREFIX, limit=PAGE_ROWS_MAX + 1
            ):
                entry = _parse_index_key(key)
                is_full = len(targets) == PAGE_ROWS_MAX or size_bytes >= PAGE_BYTES_MAX
                if is_full or entry.time_ms > time_ms + LOOKAHEAD_MS:
                    staying.append(entry)
                    break
                targets[entry] = msgspec.msgpack.decode(value, type=_Target)
                size_bytes += len(key) + targets[entry].size_bytes
            values = await asyncio.gather(
                *(self._reader.get_row(TABLE, self._number, FAR_PREFIX + entry.name) for entry in targets)
            )
        staying += [_parse_index_key(key) for key in written if key.startswith(INDEX_PREFIX)]
        entries: dict[_IndexKey, bytes | None] = {}
        for (entry, target), row in zip(targets.items(), values, strict=True):
            if entry.encode() in written:
                continue  # it belongs to a new timer now
            is_current = row is not None and timers.decode(row).due_ms == target.due_ms
            entries[entry] = row if is_current and FAR_PREFIX + entry.name not in written else None
        return Page(entries, min(staying, default=None))

    def advance(self, page: Page) -> Rows:
        """Removes the entries of `page` from the index. Returns the rows for that, which must go to `apply_writes`."""
        rows: dict[bytes, bytes | None] = dict.fromkeys(entry.encode() for entry in page.entries)
        self._first = page.rest
        for entry, value in page.entries.items():
            if entry.name.startswith(_RETRY_PREFIX):
                self._summary.retries -= 1
            if value is None:
                continue
            exact = _IndexKey(timers.decode(value).due_ms, entry.name)
            if entry == exact:
                rows[entry.name] = value
                rows[FAR_PREFIX + entry.name] = None
            else:
                rows[exact.encode()] = msgspec.msgpack.encode(_Target(exact.time_ms, len(value)))
                self._note_entry(exact)
        if self._first is None:
            self._summary = _Summary()
            self._correction_start = FAR_PREFIX
        rows[SUMMARY_KEY] = None if self._first is None else msgspec.msgpack.encode(self._summary)
        return rows

    def has_far_set_after(self, time_ms: int) -> bool:
        """Whether the delay of a far timer may have begun after `time_ms`. Only a clock that is set back causes this."""
        return self._summary.set_ms_max > time_ms or self._correction_start != FAR_PREFIX

    async def read_set_after(self, time_ms: int) -> Correction:
        """Reads the next page of far timers, to find those whose delay began after `time_ms`.

        Replace these and call `finish_correction` before the next `await`. Repeat this while `has_far_set_after`.
        """
        if self._correction_start == FAR_PREFIX:
            self._corrected_set_ms_max = 0
        with self._track_writes() as written:
            rows = await self._reader.scan_rows(
                TABLE, self._number, start=self._correction_start, end=SUMMARY_KEY, limit=PAGE_ROWS_MAX
            )
        correction = Correction([], None)
        size_bytes = 0
        for key, value in rows:
            correction = correction._replace(last_key=key)
            timer = timers.decode(value)
            if timer.set_ms <= time_ms:
                self._corrected_set_ms_max = max(self._corrected_set_ms_max, timer.set_ms)
            elif key not in written:
                correction.set_later.append((key.removeprefix(FAR_PREFIX), timer))
                size_bytes += len(key) + len(value)
            if size_bytes >= PAGE_BYTES_MAX:
                break
        return correction

    def finish_correction(self, correction: Correction) -> Rows:
        """Lets `read_set_after` continue after the page of `correction`. Returns rows to store."""
        if correction.last_key is not None:
            self._correction_start = correction.last_key + b"\0"
            return {}
        self._summary.set_ms_max = self._corrected_set_ms_max
        self._correction_start = FAR_PREFIX
        return {SUMMARY_KEY: msgspec.msgpack.encode(self._summary)}


def _may_be_far(name: bytes, value: bytes) -> bool:
    """The one tick of a schedule stays in memory, and so does a timer whose row has no room for the prefixes."""
    return name != _TICK and len(name) + len(value) < ROW_BYTES_MAX - 100
