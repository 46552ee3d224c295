"""Tumbling, hopping, sliding and session windows over event time, stored in a function's table.

A spec (`window_specs.py`) names the table, how values are aggregated, and the event that a closed window becomes::

    MINUTES = Tumbling(name="minutes", size_s=60, grace_s=5, initial=0, add=operator.add, result=to_shop_total)

    @function(on=Sale, windows=MINUTES, emits=ShopTotal)
    async def total(sale: Sale, ctx: Context) -> None:
        await ctx.window(MINUTES).add(sale.shop, sale.at_ms, sale.cents)

Two times are involved: an event's own time `at_ms`, and its origin, which the worker passes as `now_ms`. An event
closes the windows of its key that ended `grace_s` before `min(at_ms, now_ms)`. That happens within a second of origin
time. An event is late only if its window or a later one has closed, so an early event skips no windows.

With `idle_s`, the partition's time also closes windows, `grace_s + idle_s` after their end. It is the greatest
`min(at_ms, now_ms)`, plus the origin time since the last event. Neither rule reads a clock, so a replay gives the same
windows. Only the default of `idle_s` does; see `QuietKeySweep`.

Handlers use `Window`, and the worker uses `close_due`. Both write through a cache (`window_store.py`). Other readers use
`list_open` and `scan_open`. The table has these rows:

    progress                the times of the partition; see `Progress`
    window/KEY/START/END    the aggregate of an open window
    ends/KEY                the ends of a key's windows, unless they are sessions; see `_Ends`
    sessions/KEY            the spans of a key's sessions
    values/KEY              the values in a key's sliding windows
    due/END/ROW             an index of the rows above, by the time at which they end
    due/0/ROW               the `ends` or `sessions` of a key whose event closes windows

Model: Akidau et al., "The Dataflow Model" (VLDB 2015).
"""

from __future__ import annotations

import bisect
import copy
import datetime
import functools
import math
import numbers
import struct
from collections.abc import Coroutine
from typing import Any, NamedTuple, cast

import msgspec

from sixfold import errors
from sixfold.bus.base import ROW_BYTES_MAX
from sixfold.declaration.window_specs import ClosedWindow, Hopping, Session, Sliding, Spec, SpecOf, Tumbling
from sixfold.machine import times
from sixfold.row_codec import Codec, RowTypeError, RowValueError, get_codec
from sixfold.state.overlay import Overlay
from sixfold.state.ownership import Owner, to_key_text
from sixfold.state.table import RowTooLargeError, Table
from sixfold.state.window_store import (
    CLOSING_END_MS,
    DUE_RANGE,
    Progress,
    UnreadRowError,
    WindowChanges,
    parse_index_key,
)
from sixfold_events.classes.event import NULL_KEY_NAME, KeyValue

__all__ = [
    "DUE_RANGE",
    "ClosedWindow",
    "InvalidTimeError",
    "LateEventError",
    "OpenWindow",
    "QuietKeySweep",
    "Spec",
    "SpecOf",
    "Window",
    "close_due",
    "list_open",
]

_AT_MAX_MS = 253_402_300_799_999
"""The end of the year 9999. Today's time in microseconds is greater."""
_UNIX_SECONDS = range(10**9, 10**10)
"""The years 2001 to 2286 in seconds. As milliseconds, these are some weeks of 1970."""
_KEY_BYTES_MAX = ROW_BYTES_MAX - 100
"""Leaves room for the other parts of an entry of the index."""
QUIET_MS = 86_400_000
"""By default, the ended windows of a key close when it has received nothing for this long."""
_RECEIVED_STEP_MS = 60_000
"""Times of reception are rounded up to this, so that few events have to write one."""
_SWEEP_PAGE_KEYS = 500
_SWEEP_PAUSE_MS_PER_KEY = 100
_SWEEP_PAUSE_MS_MAX = 3_600_000

_WINDOW = "window/"
_VALUES = "values/"
_WINDOW_PREFIX = _WINDOW.encode()
_SPAN_SUFFIX = b"/%d/%d"
_SESSIONS_PREFIX = b"sessions/"
_ENDS_PREFIX = b"ends/"
ENDS_RANGE = (_ENDS_PREFIX, b"ends0")
_END = struct.Struct(">q")
_DUE_ROW = b"due/%016d/%b"
_DUE_VALUE = msgspec.msgpack.encode(None)


class InvalidTimeError(errors.PermanentError):
    """The time that a handler passed to `Window.add` is not in Unix milliseconds."""


class LateEventError(errors.PermanentError):
    """A window of the event is already closed. The value was added to no window."""


class OpenWindow[A = Any](NamedTuple):
    """A window with its aggregate so far. Times are Unix milliseconds; `end_ms` is exclusive."""

    key: str
    start_ms: int
    end_ms: int
    value: A


class _Span(NamedTuple):
    start_ms: int
    end_ms: int


class _Sessions(msgspec.Struct, array_like=True):
    """The sessions of a key."""

    open_spans: list[_Span] = []
    closed_end_ms: int = 0
    """The end of the last closed session. It is stored until every earlier event is late in any case."""
    closing_ms: int = 0
    """An event has closed the sessions up to this time, and `close_due` has yet to delete them; otherwise 0."""

    def has_ended(self, time_ms: int) -> bool:
        return bool(self.open_spans) and self.open_spans[0].end_ms <= time_ms


class _Ends(msgspec.Struct, array_like=True, gc=False):
    """The ends of a key's tumbling or hopping windows. Sliding windows use only `closed_end_ms`."""

    open_ends: bytes = b""
    """In ascending order, each packed as `_END`. A long grace period has thousands, and most events need the first."""
    closed_end_ms: int = 0
    """The end of the last closed window."""
    closing_ms: int = 0
    """As for `_Sessions`."""
    received_ms: int = 0
    """When the key last received a value, by the clock; 0 if that is not known."""

    def has_ended(self, time_ms: int) -> bool:
        """Whether an open window ends at or before `time_ms`."""
        return bool(self.open_ends) and _END.unpack_from(self.open_ends)[0] <= time_ms

    def insert(self, end_ms: int) -> None:
        ends = self.open_ends
        end = _END.pack(end_ms)
        position = len(ends)
        if end < ends[-_END.size :]:
            positions = range(0, len(ends), _END.size)
            position = _END.size * bisect.bisect(positions, end, key=lambda start: ends[start : start + _END.size])
        self.open_ends = ends[:position] + end + ends[position:]

    def close_first(self) -> None:
        """Marks the first open window as closed."""
        (self.closed_end_ms,) = _END.unpack_from(self.open_ends)
        self.open_ends = self.open_ends[_END.size :]


class _TimedValue(NamedTuple):
    at_ms: int
    value: Any


_SESSIONS_CODEC: Codec[_Sessions] = Codec(_Sessions)
_decode_ends = msgspec.msgpack.Decoder(_Ends).decode


def _build_values_type(spec: Sliding) -> Any:
    input_type = spec.aggregate_type if spec.input_type is None else spec.input_type
    return list[tuple[int, input_type]]  # type: ignore[valid-type]


def get_value_type(spec: Spec) -> Any:
    """Returns the type of the rows that hold the values of the handler."""
    return _build_values_type(spec) if isinstance(spec, Sliding) else spec.aggregate_type


def get_value_range(spec: Spec) -> tuple[bytes, bytes]:
    """Returns the first key of those rows, and a key after the last."""
    prefix = (_VALUES if isinstance(spec, Sliding) else _WINDOW).encode()
    return prefix, prefix + b"\xff"


@functools.lru_cache(maxsize=32)
def _format_spans(first_end_ms: int, last_start_ms: int, size_ms: int, step_ms: int) -> tuple[tuple[bytes, int], ...]:
    """Returns the last part of the row's key, and the end, for each window. Most events have those of the previous one."""
    starts_ms = range(first_end_ms - size_ms, last_start_ms + 1, step_ms)
    return tuple((_SPAN_SUFFIX % (start_ms, start_ms + size_ms), start_ms + size_ms) for start_ms in starts_ms)


def is_value_row(key: bytes) -> bool:
    """Whether a row has the handler's values. The others are indexes and times."""
    return key.startswith((_WINDOW_PREFIX, _VALUES.encode()))


def format_window_key(key: str, start_ms: int, end_ms: int) -> bytes:
    """Returns the key of the row with the aggregate of a window."""
    return _WINDOW_PREFIX + key.encode() + _SPAN_SUFFIX % (start_ms, end_ms)


def _parse_window_row(row: str) -> tuple[str, int, int]:
    """Returns the key, the start and the end of a window."""
    key, start, end = row.removeprefix(_WINDOW).rsplit("/", 2)
    return key, int(start), int(end)


def parse_key(row: bytes) -> bytes:
    """Returns the key to whose windows a row belongs. It must not be the progress."""
    if row < DUE_RANGE[1]:
        _, row = parse_index_key(row)
    _, _, key = row.partition(b"/")
    return key.rsplit(b"/", 2)[0] if row.startswith(_WINDOW_PREFIX) else key


def _decode(spec: Spec, codec: Codec[Any], row: bytes, data: bytes | None) -> Any:
    """Returns the value of a row that must exist."""
    if data is None:
        raise RowTypeError(f"{_describe_row(spec, row)}: the row of an open window is missing; rewind the function")
    try:
        return codec.decode(data)
    except RowTypeError as error:
        raise RowTypeError(f"{_describe_row(spec, row)}: {error}") from error.__cause__


def _encode(spec: Spec, codec: Codec[Any], row: bytes, value: Any) -> bytes:
    """Returns the bytes for a row. Raises RowValueError and RowTooLargeError, as `Table.put` does."""
    try:
        data = codec.encode(value)
    except RowValueError as error:
        advice = "A window declares the type of its aggregate with value_type=, such as float or list[Sale]"
        if isinstance(spec, Sliding):
            advice = "Sliding declares the type of its values with input_type="
        raise RowValueError(f"{_describe_row(spec, row)}: {error}. {advice}") from error
    if len(row) + len(data) > ROW_BYTES_MAX:
        raise _row_too_large_error(spec, row, len(row) + len(data))
    return data


def _describe_row(spec: Spec, row: bytes) -> str:
    return f"table {spec.name!r}, row {row[:100].decode(errors='replace')!r}"


def _create_due(changes: WindowChanges, row: bytes, end_ms: int, progress: Progress) -> None:
    """Adds `row` to the index, so that `close_due` visits it after `end_ms`."""
    changes.create(_DUE_ROW % (end_ms, row), _DUE_VALUE)
    progress.include_end(end_ms)


def _write_key_row(changes: WindowChanges, row: bytes, state: _Ends | _Sessions, *, is_new: bool = False) -> None:
    """Writes the list of a key's windows. Raises RowTooLargeError, and then changes nothing."""
    data = msgspec.msgpack.encode(state)
    if len(row) + len(data) > ROW_BYTES_MAX:
        raise _row_too_large_error(changes.store.spec, row, len(row) + len(data))
    if is_new:
        changes.create(row, data)
    else:
        changes.rows[row] = data


def _request_closing(
    changes: WindowChanges, row: bytes, state: _Ends | _Sessions, closing_ms: int, progress: Progress
) -> None:
    """Makes `close_due` close the windows that `row` lists, up to the end `closing_ms`."""
    is_requested = state.closing_ms and progress.first_end_ms == CLOSING_END_MS
    state.closing_ms = max(state.closing_ms, closing_ms)
    _write_key_row(changes, row, state)
    if not is_requested:
        _create_due(changes, row, CLOSING_END_MS, progress)


Time = float | datetime.datetime
"""Unix milliseconds, or a datetime with a time zone."""


class Window[A = Any]:
    """The windows of a spec in the partition of the handled record. `ctx.window` returns it."""

    __slots__ = ("_changes", "_clock_ms", "_now_ms", "_owner", "_spec")

    def __init__(self, changes: WindowChanges, now_ms: int, owner: Owner | None = None, clock_ms: int = 0) -> None:
        """`now_ms` is the handled record's time, and `clock_ms` that of its handling. `owner` limits the windows' keys."""
        self._clock_ms = clock_ms if clock_ms > now_ms else now_ms
        self._spec = changes.store.spec
        self._changes = changes
        self._now_ms = now_ms
        self._owner = owner

    def add(self, key: KeyValue, at_ms: Time, value: Any) -> Coroutine[Any, Any, A]:
        """Adds `value` to the windows of `key` that contain the time `at_ms`, and returns the new aggregate.

        For `Hopping`, this is the aggregate of the earliest of these windows. Raises LateEventError if one of them is
        closed, and InvalidTimeError if `at_ms` is neither Unix milliseconds nor a datetime with a time zone. `key`
        follows the rule for row keys.
        A call that raises an error changes nothing. Concurrent calls run in the order in which they start.
        The function stops if its handler returns without awaiting the result.
        """
        self._changes.pending_adds += 1
        return self._add(key, at_ms, value)

    async def _add(self, key: KeyValue, at_ms: Time, value: Any) -> Any:
        changes = self._changes
        try:
            if changes.pending_adds == 1:
                try:
                    return self._add_nowait(key, at_ms, value)
                except UnreadRowError:
                    pass
            return await self._read_and_add(key, at_ms, value)
        finally:
            if not changes.is_closed:
                changes.pending_adds -= 1

    async def _read_and_add(self, key: KeyValue, at_ms: Time, value: Any) -> Any:
        async with self._changes.store.lock:
            await self._changes.store.load_progress()
            while True:
                try:
                    return self._add_nowait(key, at_ms, value)
                except UnreadRowError as error:
                    (row,) = error.args
                self._changes.read_rows[row] = await self._changes.get(row)

    def _add_nowait(self, key: KeyValue, at_ms: Time, value: Any) -> Any:
        """Does the work of `add`. If that needs a read, raises UnreadRowError before it calls any code of the user."""
        spec = self._spec
        changes = self._changes
        encoded_key = self._encode_key(key)
        if type(at_ms) is not int or not _UNIX_SECONDS.stop <= at_ms <= _AT_MAX_MS:
            at_ms = _to_unix_ms(spec, at_ms)
        if changes.is_closed:
            raise errors.AttemptEndedError
        previous = changes.progress or changes.store.progress
        if previous is None:
            raise UnreadRowError
        progress = previous.observe(self._now_ms, at_ms)
        closing_ms = (at_ms if at_ms < progress.now_ms else progress.now_ms) - spec.grace_ms
        if isinstance(spec, (Tumbling, Hopping)):
            aggregate = self._add_to_fixed(spec, encoded_key, at_ms, value, closing_ms, progress)
        elif isinstance(spec, Session):
            aggregate = self._add_to_session(spec, encoded_key, at_ms, value, closing_ms, progress)
        else:
            aggregate = self._add_to_sliding(spec, encoded_key, at_ms, value, closing_ms, progress)
        changes.progress = progress
        return aggregate

    async def get(self, key: KeyValue) -> list[OpenWindow[A]]:
        """Returns the open windows of `key`, sorted by start. For `Sliding`, this is the window of its latest event."""
        text = self._encode_key(key).decode()
        store = self._changes.store
        own_writes = Overlay()
        own_writes.update(self._changes.rows)
        table: Table[Any] = Table(self._spec.name, store.partition, store, _overlay=own_writes)
        return await list_open(self._spec, table, text)

    def _encode_key(self, key: Any) -> bytes:
        try:
            encoded_key: bytes = key.encode()
        except AttributeError, UnicodeEncodeError:
            key = to_key_text(key, f"window {self._spec.name!r}")
            encoded_key = key.encode()
        owner = self._owner
        if owner is not None and (encoded_key != owner.record.key or "/" in key or key == NULL_KEY_NAME):
            owner.check(self._spec.name, encoded_key)
        if len(encoded_key) > _KEY_BYTES_MAX:
            raise _row_too_large_error(self._spec, encoded_key, len(encoded_key) + ROW_BYTES_MAX - _KEY_BYTES_MAX)
        return encoded_key

    def _add_to_fixed(
        self, spec: Tumbling | Hopping, key: bytes, at_ms: int, value: Any, closing_ms: int, progress: Progress
    ) -> Any:
        changes = self._changes
        codec = spec.aggregate_codec
        ends_row = _ENDS_PREFIX + key
        stored_ends = changes.get_nowait(ends_row)
        prefix = _WINDOW_PREFIX + key
        stored = []
        size_ms = spec.size_ms
        step_ms = spec.step_ms
        first_end_ms = at_ms + step_ms - (at_ms - size_ms) % step_ms
        for suffix, end_ms in _format_spans(first_end_ms, at_ms - at_ms % step_ms, size_ms, step_ms):
            row = prefix + suffix
            stored.append((row, end_ms, changes.get_nowait(row)))

        aggregates = []
        rows = {}
        new_windows = []
        for row, end_ms, data in stored:
            if data is None:
                new_windows.append((row, end_ms))
                aggregate = spec.add(copy.deepcopy(spec.initial), value)
            else:
                aggregate = spec.add(_decode(spec, codec, row, data), value)
            rows[row] = _encode(spec, codec, row, aggregate)
            aggregates.append(aggregate)

        ends = _parse_ends(stored_ends)
        if new_windows or (ends.received_ms < self._clock_ms and spec.closes_quiet_keys and stored_ends):
            if new_windows and (first_end_ms <= ends.closed_end_ms or first_end_ms <= progress.closed_ms):
                raise _late_event_error(spec, key, at_ms, first_end_ms, ends.closed_end_ms, progress)
            for _, end_ms in new_windows:
                ends.insert(end_ms)
            ends.received_ms = self._clock_ms + -self._clock_ms % _RECEIVED_STEP_MS if spec.closes_quiet_keys else 0
            _write_key_row(changes, ends_row, ends, is_new=stored_ends is None)
            if ends.received_ms:
                progress.include_sweep(ends.received_ms + QUIET_MS)
            for row, end_ms in new_windows:
                changes.create(row, rows[row])
                _create_due(changes, row, end_ms, progress)
        if ends.has_ended(closing_ms):
            last_end_ms = closing_ms - (closing_ms - size_ms) % step_ms
            if ends.closing_ms < last_end_ms or progress.first_end_ms != CLOSING_END_MS:
                _request_closing(changes, ends_row, ends, last_end_ms, progress)
        changes.rows.update(rows)
        return aggregates[0]

    def _add_to_session(
        self, spec: Session, key: bytes, at_ms: int, value: Any, closing_ms: int, progress: Progress
    ) -> Any:
        changes = self._changes
        codec = spec.aggregate_codec
        own = _Span(at_ms, at_ms + spec.gap_ms)
        sessions_row = _SESSIONS_PREFIX + key
        stored = changes.get_nowait(sessions_row)
        sessions = _parse_sessions(stored)
        if at_ms < sessions.closed_end_ms:
            raise _late_event_error(spec, key, at_ms, sessions.closed_end_ms, sessions.closed_end_ms, progress)
        joined = [span for span in sessions.open_spans if span.start_ms < own.end_ms and at_ms < span.end_ms]
        if own.end_ms <= progress.closed_ms and not any(span.start_ms <= at_ms for span in joined):
            raise _late_event_error(spec, key, at_ms, own.end_ms, sessions.closed_end_ms, progress)

        prefix = _WINDOW_PREFIX + key
        joined_rows = [prefix + _SPAN_SUFFIX % span for span in joined]
        if joined:
            parts = [_decode(spec, codec, row, changes.get_nowait(row)) for row in joined_rows]
            aggregate = spec.add(functools.reduce(spec.merge, parts), value)
            merged = _Span(min(at_ms, joined[0].start_ms), max(own.end_ms, joined[-1].end_ms))
        else:
            aggregate = spec.add(copy.deepcopy(spec.initial), value)
            merged = own
        row = prefix + _SPAN_SUFFIX % merged
        data = _encode(spec, codec, row, aggregate)
        if merged in joined:
            changes.rows[row] = data
        else:
            others = [span for span in sessions.open_spans if span not in joined]
            sessions.open_spans = sorted([*others, merged])
            _write_key_row(changes, sessions_row, sessions, is_new=stored is None)
            for span, joined_row in zip(joined, joined_rows, strict=True):
                changes.rows[joined_row] = None
                changes.rows[_DUE_ROW % (span.end_ms, joined_row)] = None
            changes.create(row, data)
            _create_due(changes, row, merged.end_ms, progress)
        if sessions.has_ended(closing_ms):
            _request_closing(changes, sessions_row, sessions, closing_ms, progress)
        return aggregate

    def _add_to_sliding(
        self, spec: Sliding, key: bytes, at_ms: int, value: Any, closing_ms: int, progress: Progress
    ) -> Any:
        changes = self._changes
        ends_row = _ENDS_PREFIX + key
        ends = _parse_ends(changes.get_nowait(ends_row))
        closed_ms = max(ends.closed_end_ms, progress.closed_ms)
        if at_ms + spec.size_ms <= closed_ms:
            raise _late_event_error(spec, key, at_ms, at_ms + spec.size_ms, ends.closed_end_ms, progress)

        codec = get_codec(_build_values_type(spec))
        retention_ms = 2 * spec.size_ms  # an event may be one size old, and its window reaches back another
        row = _VALUES.encode() + key
        data = changes.get_nowait(row)
        stored = [] if data is None else [_TimedValue(*pair) for pair in _decode(spec, codec, row, data)]
        retained = [earlier for earlier in stored if earlier.at_ms + retention_ms > closed_ms]
        values = sorted([*retained, _TimedValue(at_ms, value)], key=lambda entry: entry.at_ms)
        data = _encode(spec, codec, row, [tuple(timed) for timed in values])
        window = _compute_sliding_window(spec, key.decode(), values, at_ms)

        ends.closed_end_ms = max(ends.closed_end_ms, closing_ms)
        _write_key_row(changes, ends_row, ends, is_new=not stored)
        if stored:
            changes.rows[row] = data
            changes.rows[_DUE_ROW % (stored[-1].at_ms + retention_ms, row)] = None
        else:
            changes.create(row, data)
        _create_due(changes, row, values[-1].at_ms + retention_ms, progress)
        return window.value


def _compute_sliding_window(spec: Sliding, key: str, values: list[_TimedValue], at_ms: int) -> OpenWindow:
    """Returns the window whose last millisecond is `at_ms`."""
    end_ms = at_ms + 1
    start_ms = end_ms - spec.size_ms
    inside = [timed.value for timed in values if start_ms <= timed.at_ms < end_ms]
    return OpenWindow(key, start_ms, end_ms, functools.reduce(spec.add, inside, copy.deepcopy(spec.initial)))


async def list_open(spec: Spec, table: Table[Any], key: str) -> list[OpenWindow]:
    """Returns the open windows of `key`, sorted by start. For `Sliding`, this is the window of its latest event."""
    table = table.reopen(get_value_type(spec))
    if isinstance(spec, Sliding):
        values = [_TimedValue(*pair) for pair in await table.get(_VALUES + key, [])]
        return [_compute_sliding_window(spec, key, values, values[-1].at_ms)] if values else []
    rows = await table.scan(f"{_WINDOW}{key}/")
    candidates = [OpenWindow(*_parse_window_row(row), aggregate) for row, aggregate in rows]
    # The prefix of "a" also matches the key "a/b".
    open_windows = [window for window in candidates if window.key == key]
    return sorted(open_windows, key=lambda window: window.start_ms)


async def scan_open(spec: Spec | None, table: Table[Any], prefix: str, limit: int | None) -> list[OpenWindow]:
    """Returns up to `limit` open windows whose keys begin with `prefix`, in the order of their rows.

    Without `spec`, aggregates have the types of MessagePack, and sliding windows raise UsageError.
    """
    sliding_rows = await table.reopen(Any).scan(_VALUES + prefix, limit=limit)
    if sliding_rows:
        if spec is None:
            raise errors.UsageError(
                f"{table.name!r} has sliding windows, whose values only the function's code can compute; use "
                "`sixfold tables` with --app FILE"
            )
        keys = [row.removeprefix(_VALUES) for row, _ in sliding_rows]
        return [window for key in keys for window in await list_open(spec, table, key)]
    aggregates = table.reopen(Any if spec is None else spec.aggregate_type)
    open_windows: list[OpenWindow] = []
    after = None
    while page := await aggregates.scan(_WINDOW + prefix, after=after, limit=limit):
        for row, aggregate in page:
            window = OpenWindow(*_parse_window_row(row), aggregate)
            if window.key.startswith(prefix):  # the prefix "a/1" also matches the key "a" with a start of 1000
                open_windows.append(window)
        if limit is None or len(open_windows) >= limit:
            break
        after, _ = page[-1]
    return open_windows[:limit]


async def close_due(changes: WindowChanges, due_ms: int, limit: int) -> list[ClosedWindow]:
    """Deletes up to `limit` windows that are due at the origin time `due_ms`, and returns those of a key in order.

    Call it with empty `changes` and the `due_ms` of their store, before any event with this or a later origin is
    handled. It also deletes other rows that have ended, and these count toward `limit`.
    """
    store = changes.store
    spec = store.spec
    previous = store.progress or await store.load_progress()
    progress = msgspec.structs.replace(previous, now_ms=max(previous.now_ms, due_ms), first_end_ms=None)
    closed: list[ClosedWindow] = []
    for count, due_row in enumerate(await store.list_index(limit + 1)):
        end_ms, row = parse_index_key(due_row)
        row_due_ms = progress.compute_due_ms(spec, end_ms)
        if row_due_ms is None or row_due_ms > due_ms or count == limit or len(closed) == limit:
            progress.include_end(end_ms)
            break
        if end_ms == CLOSING_END_MS:
            closed += await _close_requested(changes, row, limit - len(closed), progress)
        elif due_row not in changes.rows:  # otherwise an event of its key has just closed it
            changes.rows[due_row] = None
            progress.closed_ms = max(progress.closed_ms, end_ms)
            closed += await _close_idle(changes, row, end_ms, progress)
    changes.progress = progress
    return closed


class QuietKeySweep:
    """Visits all keys of a partition, and makes `close_due` close the ended windows of those that are quiet.

    An index of the keys by their times of reception would cost further writes for most events.
    """

    def __init__(self, now_ms: int, clock_ms: int) -> None:
        """`now_ms` is the time that the function has reached. It must be close to `clock_ms`."""
        self.is_done = False
        self._now_ms = now_ms
        self._clock_ms = clock_ms
        self._start = _ENDS_PREFIX
        self._key_count = 0
        self._next_ms: float = math.inf

    async def visit_page(self, changes: WindowChanges) -> None:
        """Visits the next keys. Call it with empty `changes`, and apply them before the next call."""
        store = changes.store
        previous = await store.load_progress()
        progress = changes.progress = msgspec.structs.replace(previous, now_ms=max(previous.now_ms, self._now_ms))
        page = await store.scan_rows(
            store.spec.name, store.partition, start=self._start, end=ENDS_RANGE[1], limit=_SWEEP_PAGE_KEYS
        )
        for row, data in page:
            self._start = row + b"\0"
            self._visit(changes, row, _decode_ends(data), progress)
        self._key_count += len(page)
        self.is_done = len(page) < _SWEEP_PAGE_KEYS
        if self.is_done:
            pause_ms = min(self._key_count * _SWEEP_PAUSE_MS_PER_KEY, _SWEEP_PAUSE_MS_MAX)
            progress.sweep_ms = None if self._next_ms == math.inf else max(int(self._next_ms), self._now_ms + pause_ms)

    def _visit(self, changes: WindowChanges, row: bytes, ends: _Ends, progress: Progress) -> None:
        if not ends.open_ends:
            return
        if not ends.received_ms:  # an earlier version has written it
            ends.received_ms = self._clock_ms
            _write_key_row(changes, row, ends)
        quiet_ms = ends.received_ms + QUIET_MS
        grace_ms = changes.store.spec.grace_ms
        closing_ms = self._now_ms - grace_ms if quiet_ms <= self._now_ms else -1
        if ends.has_ended(closing_ms):
            _request_closing(changes, row, ends, closing_ms, progress)
        for (end_ms,) in _END.iter_unpack(ends.open_ends):
            if end_ms > closing_ms:
                self._next_ms = min(self._next_ms, max(quiet_ms, end_ms + grace_ms))
                break


async def follow_quiet_keys(changes: WindowChanges, row: bytes, live: bytes | None, now_ms: int) -> None:
    """Gives the `row` of a replayed key what the clock has done to its `live` row until `now_ms`."""
    ends = _parse_ends(await changes.get(row))
    live_ends = _parse_ends(live)
    progress = changes.progress = msgspec.structs.replace(await changes.store.load_progress())
    ends.received_ms = live_ends.received_ms
    _write_key_row(changes, row, ends)
    if 0 < live_ends.received_ms <= now_ms - QUIET_MS and ends.has_ended(live_ends.closed_end_ms):
        _request_closing(changes, row, ends, live_ends.closed_end_ms, progress)


async def _close_requested(changes: WindowChanges, row: bytes, limit: int, progress: Progress) -> list[ClosedWindow]:
    """Closes up to `limit` of the windows for which `_request_closing` was called."""
    spec = changes.store.spec
    _, _, key = row.partition(b"/")
    data = await changes.get(row)
    state = _parse_sessions(data) if isinstance(spec, Session) else _parse_ends(data)
    closed: list[ClosedWindow] = []
    while state.has_ended(state.closing_ms):
        if len(closed) == limit:
            progress.include_end(CLOSING_END_MS)
            break
        if isinstance(state, _Sessions):
            start_ms, state.closed_end_ms = state.open_spans.pop(0)
        else:
            state.close_first()
            start_ms = state.closed_end_ms - cast("Tumbling | Hopping", spec).size_ms
        closed.append(await _pop_window(changes, key, start_ms, state.closed_end_ms))
    else:
        state.closing_ms = 0
        changes.rows[_DUE_ROW % (CLOSING_END_MS, row)] = None
    _write_key_row(changes, row, state)
    return closed


async def _close_idle(changes: WindowChanges, row: bytes, end_ms: int, progress: Progress) -> list[ClosedWindow]:
    """Deletes a row whose end the partition's time has passed. Returns its window, if it is one."""
    spec = changes.store.spec
    if isinstance(spec, Sliding):
        changes.rows[row] = None
        changes.rows[_ENDS_PREFIX + row.removeprefix(_VALUES.encode())] = None
        return []
    if row.startswith(_SESSIONS_PREFIX):
        sessions = _parse_sessions(await changes.get(row))
        if not sessions.open_spans and sessions.closed_end_ms < end_ms:  # no later session needs the row
            changes.rows[row] = None
        return []

    key, start_ms, _ = _parse_window_row(row.decode())
    if isinstance(spec, Session):
        key_row = _SESSIONS_PREFIX + key.encode()
        sessions = _parse_sessions(await changes.get(key_row))
        open_spans = [span for span in sessions.open_spans if span != (start_ms, end_ms)]
        _write_key_row(changes, key_row, _Sessions(open_spans, closed_end_ms=end_ms))
        _create_due(changes, key_row, end_ms + spec.gap_ms, progress)
    else:
        key_row = _ENDS_PREFIX + key.encode()
        ends = _parse_ends(await changes.get(key_row))
        while ends.has_ended(end_ms):
            ends.close_first()
        changes.rows[key_row] = msgspec.msgpack.encode(ends) if ends.open_ends else None
    return [await _pop_window(changes, key.encode(), start_ms, end_ms)]


async def _pop_window(changes: WindowChanges, key: bytes, start_ms: int, end_ms: int) -> ClosedWindow:
    """Deletes a window and its entry in the index, and returns it."""
    spec = changes.store.spec
    row = _WINDOW_PREFIX + key + _SPAN_SUFFIX % (start_ms, end_ms)
    aggregate = _decode(spec, spec.aggregate_codec, row, await changes.get(row))
    changes.rows[row] = None
    changes.rows[_DUE_ROW % (end_ms, row)] = None
    return ClosedWindow(key.decode(), start_ms, end_ms, aggregate)


def _parse_ends(data: bytes | None) -> _Ends:
    return _Ends() if data is None else _decode_ends(data)


def _parse_sessions(data: bytes | None) -> _Sessions:
    return _Sessions() if data is None else _SESSIONS_CODEC.decode(data)


def _to_unix_ms(spec: Spec, time: Any) -> int:
    """Converts a `Time`. Raises InvalidTimeError if it is evidently none."""
    at_ms: int | None = None
    is_number = type(time) is not bool and isinstance(time, numbers.Real)
    if isinstance(time, datetime.datetime) and time.utcoffset() is not None:
        at_ms = times.to_unix_ms(time)
    elif is_number and abs(time) < math.inf:
        at_ms = math.floor(time)
    if at_ms is None:
        advice = "pass the time of the event as an int, or as a datetime with a time zone"
    elif at_ms in _UNIX_SECONDS:
        advice = "this looks like seconds, so multiply it by 1000"
    elif at_ms > _AT_MAX_MS:
        advice = "this looks like microseconds or nanoseconds, so divide it"
    elif at_ms < 0:
        advice = "windows begin in 1970"
    else:
        return at_ms
    raise InvalidTimeError(f"window {spec.name!r}: at_ms is {time!r}, expected Unix milliseconds; {advice}")


def _row_too_large_error(spec: Spec, row: bytes, size_bytes: int) -> RowTooLargeError:
    return RowTooLargeError(
        f"{_describe_row(spec, row)} has {size_bytes} bytes, the limit is {ROW_BYTES_MAX}; split it over several keys, "
        "or store large data elsewhere and keep a reference"
    )


def _late_event_error(
    spec: Spec, key: bytes, at_ms: int, end_ms: int, key_closed_ms: int, progress: Progress
) -> LateEventError:
    closed_ms = max(key_closed_ms, progress.closed_ms)
    at, end, closed = (times.format_time(time_ms, "milliseconds") for time_ms in (at_ms, end_ms, closed_ms))
    advice = (
        "Raise grace_s if the events of a key are this far out of order. If they are the results of other windows, also "
        "give those a shorter idle_s"
    )
    if spec.idle_ms is not None and end_ms <= progress.closed_ms:
        advice += (
            f". If a producer has paused or is behind others, raise idle_s={spec.idle_ms / 1000:g} or set it to None"
        )
    elif spec.closes_quiet_keys:
        advice += ". If the key has received nothing for a day, set idle_s to a longer time, or to None"
    return LateEventError(
        f"window {spec.name!r}: the event of key {key.decode()!r} at {at} is late. Its window ended at {end}, and with "
        f"grace_s={spec.grace_ms / 1000:g} the key's windows up to {closed} are closed. {advice}. To import history, publish it "
        "in the order of its times with origin=, to empty topics, before the function first starts"
    )
