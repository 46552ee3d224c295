"""Tumbling, hopping, sliding and session windows over event time, stored in a function's table.

A spec (`window_specs.py`) names the table, how values are aggregated, and the event that a closed window becomes::

    MINUTES = Tumbling(name="minutes", size_s=60, grace_s=5, initial=0, add=operator.add, result=to_shop_total)

    @function(on=Sale, windows=MINUTES, emits=ShopTotal)
    async def total(sale: Sale, ctx: Context) -> None:
        await ctx.window(MINUTES).add(sale.shop, sale.at_ms, sale.cents)

Two times are involved: an event's own time `at_ms`, and its origin, which the worker passes as `now_ms`. The *lead* of
a partition is the greatest `min(0, at_ms - now_ms)` so far, and the time of its windows is `now_ms + lead`. So this
time follows the latest `at_ms`, continues with the clock, and never passes the clock. A window closes when the time
reaches its end plus `grace_s`. A new lead applies from the next millisecond, so the events of one millisecond never
make each other late. Nothing here reads a clock, so a replay gives the same windows.

Handlers use `Window`. The worker uses `open_table`, `find_next_due_ms` and `close_due`. Other readers use `list_open`
and `scan_open`. The table has these rows:

    progress                the times of the partition; see `_Progress`
    window/KEY/START/END    the aggregate of an open window
    sessions/KEY            the spans of a key's sessions
    values/KEY              the values in a key's sliding windows
    due/END/ROW             an index of the rows above, by the time at which they end

Model: Akidau et al., "The Dataflow Model" (VLDB 2015).
"""

from __future__ import annotations

import contextlib
import copy
import datetime
import functools
from collections.abc import AsyncGenerator
from typing import Any, NamedTuple

import msgspec

from sixfold import errors, times
from sixfold.declaration.window_specs import ClosedWindow, Hopping, Session, Sliding, Spec, Tumbling
from sixfold.row_codec import RowValueError
from sixfold.state.table import Table, TableReader, check_row_key

__all__ = [
    "ClosedWindow",
    "InvalidTimeError",
    "LateEventError",
    "OpenWindow",
    "Spec",
    "Window",
    "close_due",
    "find_next_due_ms",
    "list_open",
    "open_table",
]

_AT_MAX_MS = 253_402_300_799_999
"""The end of the year 9999. Today's time in microseconds is greater."""
_UNIX_SECONDS = range(10**9, 10**10)
"""The years 2001 to 2286 in seconds. As milliseconds, these are some weeks of 1970."""
_FIRST_PAGE_ROWS = 4

_PROGRESS = "progress"
_WINDOW = "window/"
_SESSIONS = "sessions/"
_VALUES = "values/"
_DUE = "due/"
DUE_RANGE = (b"due/", b"due0")
"""The keys of the index. It is empty if no window is open."""


class InvalidTimeError(errors.PermanentError):
    """The time that a handler passed to `Window.add` is not in Unix milliseconds."""


class LateEventError(errors.PermanentError):
    """A window of the event is already closed. The value was added to no window."""


class OpenWindow(NamedTuple):
    """A window with its aggregate so far. Times are Unix milliseconds; `end_ms` is exclusive."""

    key: str
    start_ms: int
    end_ms: int
    value: Any


class _Progress(msgspec.Struct, array_like=True):
    """The times of a partition's windows, in Unix milliseconds."""

    now_ms: int = -1
    """The latest origin at which a value was added or a window was closed."""
    lead_ms: int | None = None
    """The lead that applies at `now_ms`; None in the millisecond of the first event."""
    next_lead_ms: int | None = None
    """The lead that applies after `now_ms`."""
    lead_changed_ms: int = -1
    """The origin at which `next_lead_ms` last changed."""
    closed_ms: int = -1
    """Windows that end at or before this event time are closed. It never decreases, even if `grace_s` is raised."""
    first_end_ms: int | None = None
    """No row of the index ends before this event time; None if the index is empty."""

    def advance(self, now_ms: int, grace_ms: int) -> None:
        """Moves to the origin `now_ms`. An earlier origin, which a straggler has, changes nothing."""
        if now_ms > self.now_ms:
            self.now_ms = now_ms
            self.lead_ms = self.next_lead_ms
        if self.lead_ms is not None:
            self.closed_ms = max(self.closed_ms, self.now_ms + self.lead_ms - grace_ms)

    def observe(self, at_ms: int) -> None:
        """Raises the lead to that of an event with the time `at_ms`."""
        lead_ms = min(0, at_ms - self.now_ms)
        if self.next_lead_ms is None or lead_ms > self.next_lead_ms:
            self.next_lead_ms = lead_ms
            self.lead_changed_ms = self.now_ms

    def include_end(self, end_ms: int) -> None:
        """Notes that a row of the index ends at `end_ms`."""
        if self.first_end_ms is None or end_ms < self.first_end_ms:
            self.first_end_ms = end_ms


class _Span(NamedTuple):
    start_ms: int
    end_ms: int


class _Sessions(msgspec.Struct, array_like=True):
    """The sessions of a key."""

    open_spans: list[_Span] = []
    closed_end_ms: int = 0
    """The end of the last closed session. It is stored until every earlier event is late in any case."""


class _TimedValue(NamedTuple):
    at_ms: int
    value: Any


class _Rows:
    """Reads and writes the rows of a window's table, each with its type."""

    def __init__(self, spec: Spec, table: Table[Any]) -> None:
        self._spec = spec
        self._table = table

    def _open(self, row_type: Any) -> Table[Any]:
        return self._table.reopen(row_type, event_key=None)

    def delete(self, row: str) -> None:
        self._open(Any).delete(row)

    async def get_progress(self) -> _Progress:
        progress: _Progress = await self._open(_Progress).get(_PROGRESS, _Progress())
        return progress

    def put_progress(self, progress: _Progress) -> None:
        self._open(_Progress).put(_PROGRESS, progress)

    def get_written_progress(self) -> bytes | None:
        """Returns the progress row as this handler last wrote it, without waiting."""
        return self._table.writes().get(_PROGRESS.encode())

    async def get_aggregate(self, row: str) -> Any:
        """Returns the aggregate in `row`, or `msgspec.UNSET`. An aggregate can be None."""
        return await self._open(self._spec.aggregate_type).get(row, msgspec.UNSET)

    def put_aggregate(self, row: str, aggregate: Any) -> None:
        try:
            self._open(self._spec.aggregate_type).put(row, aggregate)
        except RowValueError as error:
            raise RowValueError(f"{error}. A window declares the type of its aggregate with value_type=") from error

    async def scan_aggregates(self, prefix: str) -> list[tuple[str, Any]]:
        return await self._open(self._spec.aggregate_type).scan(prefix)

    async def get_sessions(self, key: str) -> _Sessions:
        sessions: _Sessions = await self._open(_Sessions).get(_SESSIONS + key, _Sessions())
        return sessions

    def put_sessions(self, key: str, sessions: _Sessions) -> None:
        self._open(_Sessions).put(_SESSIONS + key, sessions)

    async def get_values(self, spec: Sliding, key: str) -> list[_TimedValue]:
        pairs = await self._open(_build_values_type(spec)).get(_VALUES + key, [])
        return [_TimedValue(*pair) for pair in pairs]

    def put_values(self, spec: Sliding, key: str, values: list[_TimedValue]) -> None:
        try:
            self._open(_build_values_type(spec)).put(_VALUES + key, [tuple(timed) for timed in values])
        except RowValueError as error:
            raise RowValueError(f"{error}. Sliding declares the type of its values with input_type=") from error

    def put_due(self, row: str, end_ms: int, progress: _Progress) -> None:
        """Adds `row` to the index, so that `close_due` visits it after `end_ms`."""
        self._open(Any).put(_format_due_row(row, end_ms), None)
        progress.include_end(end_ms)

    def delete_due(self, row: str, end_ms: int) -> None:
        self.delete(_format_due_row(row, end_ms))

    async def iterate_due(self) -> AsyncGenerator[tuple[int, str], None]:
        """Yields the end and the row of each entry of the index. Pages grow, because often only one entry is due."""
        after = None
        page_rows = _FIRST_PAGE_ROWS
        while True:
            page = await self._open(Any).scan(_DUE, after=after, limit=page_rows)
            for due_row, _ in page:
                end, _, row = due_row.removeprefix(_DUE).partition("/")
                yield int(end), row
                after = due_row
            if len(page) < page_rows:
                return
            page_rows *= 4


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


def _format_window_row(key: str, span: _Span) -> str:
    return f"{_WINDOW}{key}/{span.start_ms}/{span.end_ms}"


def _parse_window_row(row: str) -> tuple[str, _Span]:
    key, start, end = row.removeprefix(_WINDOW).rsplit("/", 2)
    return key, _Span(int(start), int(end))


def _format_due_row(row: str, end_ms: int) -> str:
    return f"{_DUE}{end_ms:016d}/{row}"


class Window:
    """The windows of a spec in the partition of the handled record. `ctx.window` returns it."""

    def __init__(self, spec: Spec, table: Table[Any], now_ms: int) -> None:
        """`now_ms` is the time of the handled record's origin. The table's `event_key` limits the windows' keys."""
        self._spec = spec
        self._table = table
        self._rows = _Rows(spec, table)
        self._now_ms = now_ms

    async def add(self, key: str, at_ms: int, value: Any) -> Any:
        """Adds `value` to the windows of `key` that contain the time `at_ms`, and returns the new aggregate.

        For `Hopping`, this is the aggregate of the earliest of these windows. Raises LateEventError if one of them is
        closed, and InvalidTimeError if `at_ms` is not in Unix milliseconds. `key` follows the rule for row keys.
        """
        spec = self._spec
        self._check_key(key)
        _check_time(spec, at_ms)
        written_progress = self._rows.get_written_progress()
        progress = await self._rows.get_progress()
        progress.advance(self._now_ms, spec.grace_ms)
        if isinstance(spec, Sliding):
            aggregate = await self._add_to_sliding(spec, key, _TimedValue(at_ms, value), progress)
        elif isinstance(spec, Session):
            aggregate = await self._add_to_session(spec, key, _TimedValue(at_ms, value), progress)
        else:
            aggregate = await self._add_to_fixed(spec, key, _TimedValue(at_ms, value), progress)
        if self._rows.get_written_progress() is not written_progress:
            raise errors.DeclarationError(
                f"window {spec.name!r}: two calls of add ran at the same time; await each call before the next"
            )
        progress.observe(at_ms)
        self._rows.put_progress(progress)
        return aggregate

    async def get(self, key: str) -> list[OpenWindow]:
        """Returns the open windows of `key`, sorted by start. For `Sliding`, this is the window of its latest event."""
        self._check_key(key)
        return await list_open(self._spec, self._table, key)

    def _check_key(self, key: object) -> None:
        if not isinstance(key, str):
            raise RowValueError(f"window {self._spec.name!r}: expected text as a key, found {key!r}; convert it")
        check_row_key(self._spec.name, key, self._table.event_key)

    async def _add_to_fixed(self, spec: Tumbling | Hopping, key: str, timed: _TimedValue, progress: _Progress) -> Any:
        aggregates = []
        for start_ms in spec.compute_starts(timed.at_ms):
            span = _Span(start_ms, start_ms + spec.size_ms)
            if span.end_ms <= progress.closed_ms:  # the first window closes first, so nothing was written yet
                raise _late_event_error(spec, key, timed.at_ms, span.end_ms, progress)
            row = _format_window_row(key, span)
            previous = await self._rows.get_aggregate(row)
            is_new = previous is msgspec.UNSET
            aggregate = spec.add(copy.deepcopy(spec.initial) if is_new else previous, timed.value)
            self._rows.put_aggregate(row, aggregate)
            if is_new:
                self._rows.put_due(row, span.end_ms, progress)
            aggregates.append(aggregate)
        return aggregates[0]

    async def _add_to_session(self, spec: Session, key: str, timed: _TimedValue, progress: _Progress) -> Any:
        own = _Span(timed.at_ms, timed.at_ms + spec.gap_ms)
        sessions = await self._rows.get_sessions(key)
        if own.start_ms < sessions.closed_end_ms:
            raise _late_event_error(spec, key, timed.at_ms, sessions.closed_end_ms, progress)
        joined = [span for span in sessions.open_spans if span.start_ms < own.end_ms and own.start_ms < span.end_ms]
        is_in_open_session = any(span.start_ms <= own.start_ms for span in joined)
        if own.end_ms <= progress.closed_ms and not is_in_open_session:
            raise _late_event_error(spec, key, timed.at_ms, own.end_ms, progress)

        parts = [await self._rows.get_aggregate(_format_window_row(key, span)) for span in joined]
        previous = functools.reduce(spec.merge, parts) if parts else copy.deepcopy(spec.initial)
        aggregate = spec.add(previous, timed.value)
        spans = [own, *joined]
        merged = _Span(min(span.start_ms for span in spans), max(span.end_ms for span in spans))
        row = _format_window_row(key, merged)
        self._rows.put_aggregate(row, aggregate)
        if merged not in joined:
            for span in joined:
                joined_row = _format_window_row(key, span)
                self._rows.delete(joined_row)
                self._rows.delete_due(joined_row, span.end_ms)
                sessions.open_spans.remove(span)
            sessions.open_spans = sorted([*sessions.open_spans, merged])
            self._rows.put_sessions(key, sessions)
            self._rows.put_due(row, merged.end_ms, progress)
        return aggregate

    async def _add_to_sliding(self, spec: Sliding, key: str, timed: _TimedValue, progress: _Progress) -> Any:
        if timed.at_ms + spec.size_ms <= progress.closed_ms:
            raise _late_event_error(spec, key, timed.at_ms, timed.at_ms + spec.size_ms, progress)
        retention_ms = 2 * spec.size_ms  # an event may be one size old, and its window reaches back another
        stored = await self._rows.get_values(spec, key)
        retained = [earlier for earlier in stored if earlier.at_ms + retention_ms > progress.closed_ms]
        values = sorted([*retained, timed], key=lambda entry: entry.at_ms)
        self._rows.put_values(spec, key, values)
        if stored:
            self._rows.delete_due(_VALUES + key, stored[-1].at_ms + retention_ms)
        self._rows.put_due(_VALUES + key, values[-1].at_ms + retention_ms, progress)
        return _compute_sliding_window(spec, key, values, timed.at_ms).value


def _compute_sliding_window(spec: Sliding, key: str, values: list[_TimedValue], at_ms: int) -> OpenWindow:
    """Returns the window whose last millisecond is `at_ms`."""
    end_ms = at_ms + 1
    start_ms = end_ms - spec.size_ms
    inside = [timed.value for timed in values if start_ms <= timed.at_ms < end_ms]
    return OpenWindow(key, start_ms, end_ms, functools.reduce(spec.add, inside, copy.deepcopy(spec.initial)))


def open_table(spec: Spec, partition: int, reader: TableReader) -> Table[Any]:
    """Returns the table that stores the windows of `spec` for a partition number."""
    return Table(spec.name, partition, reader)


async def list_open(spec: Spec, table: Table[Any], key: str) -> list[OpenWindow]:
    """Returns the open windows of `key`, sorted by start. For `Sliding`, this is the window of its latest event."""
    rows = _Rows(spec, table)
    if isinstance(spec, Sliding):
        values = await rows.get_values(spec, key)
        return [_compute_sliding_window(spec, key, values, values[-1].at_ms)] if values else []
    open_windows = []
    for row, aggregate in await rows.scan_aggregates(f"{_WINDOW}{key}/"):
        window_key, span = _parse_window_row(row)
        if window_key == key:  # the prefix of "a" also matches the key "a/b"
            open_windows.append(OpenWindow(window_key, *span, aggregate))
    return sorted(open_windows, key=lambda window: window.start_ms)


async def scan_open(spec: Spec | None, table: Table[Any], prefix: str, limit: int | None) -> list[OpenWindow]:
    """Returns up to `limit` open windows whose keys begin with `prefix`, in the order of their rows.

    Without `spec`, aggregates have the types of MessagePack, and sliding windows raise UsageError.
    """
    sliding_rows = await table.reopen(Any, event_key=None).scan(_VALUES + prefix, limit=limit)
    if sliding_rows:
        if spec is None:
            raise errors.UsageError(
                f"{table.name!r} has sliding windows, whose values only the function's code can compute; use "
                "`sixfold tables` with --app FILE"
            )
        keys = [row.removeprefix(_VALUES) for row, _ in sliding_rows]
        return [window for key in keys for window in await list_open(spec, table, key)]
    aggregates = table.reopen(Any if spec is None else spec.aggregate_type, event_key=None)
    open_windows: list[OpenWindow] = []
    after = None
    while page := await aggregates.scan(_WINDOW + prefix, after=after, limit=limit):
        for row, aggregate in page:
            key, span = _parse_window_row(row)
            if key.startswith(prefix):  # the prefix "a/1" also matches the key "a" with a start of 1000
                open_windows.append(OpenWindow(key, *span, aggregate))
        if limit is None or len(open_windows) >= limit:
            break
        after, _ = page[-1]
    return open_windows[:limit]


async def find_next_due_ms(spec: Spec, table: Table[Any]) -> int | None:
    """Returns the origin time at which to call `close_due` next; None if nothing is stored. Reads one row.

    No window is due earlier. That call can return no window, for example if a session was extended.
    """
    progress = await _Rows(spec, table).get_progress()
    if progress.first_end_ms is None or progress.next_lead_ms is None:
        return None
    return max(progress.first_end_ms + spec.grace_ms - progress.next_lead_ms, progress.lead_changed_ms + 1)


async def close_due(spec: Spec, table: Table[Any], due_ms: int, limit: int) -> list[ClosedWindow]:
    """Deletes up to `limit` windows that are due at the origin time `due_ms`, and returns them in the order of ends.

    Call it with the result of `find_next_due_ms`, before any event with this or a later origin is handled. It also
    deletes other rows that have ended, and these count toward `limit`.
    """
    rows = _Rows(spec, table)
    progress = await rows.get_progress()
    progress.advance(due_ms, spec.grace_ms)
    progress.first_end_ms = None
    ended: list[tuple[int, str]] = []
    async with contextlib.aclosing(rows.iterate_due()) as entries:
        async for end_ms, row in entries:
            if end_ms > progress.closed_ms or len(ended) >= limit:
                progress.include_end(end_ms)
                break
            ended.append((end_ms, row))

    closed = []
    for end_ms, row in ended:
        rows.delete_due(row, end_ms)
        if row.startswith(_WINDOW):
            closed.append(await _close_window(spec, rows, row, progress))
        elif row.startswith(_SESSIONS):
            sessions = await rows.get_sessions(row.removeprefix(_SESSIONS))
            if not sessions.open_spans and sessions.closed_end_ms < end_ms:  # no later session needs the row
                rows.delete(row)
        else:
            rows.delete(row)
    rows.put_progress(progress)
    return closed


async def _close_window(spec: Spec, rows: _Rows, row: str, progress: _Progress) -> ClosedWindow:
    key, span = _parse_window_row(row)
    aggregate = await rows.get_aggregate(row)
    rows.delete(row)
    if isinstance(spec, Session):
        sessions = await rows.get_sessions(key)
        open_spans = [other for other in sessions.open_spans if other != span]
        rows.put_sessions(key, _Sessions(open_spans, closed_end_ms=span.end_ms))
        rows.put_due(_SESSIONS + key, span.end_ms + spec.gap_ms, progress)
    return ClosedWindow(key, *span, aggregate)


def _check_time(spec: Spec, at_ms: object) -> None:
    """Raises InvalidTimeError if `at_ms` is evidently not in Unix milliseconds."""
    if isinstance(at_ms, datetime.datetime):
        advice = "pass round(time.timestamp() * 1000)"
    elif isinstance(at_ms, bool) or not isinstance(at_ms, int):
        advice = "pass the time of the event as an int"
    elif at_ms in _UNIX_SECONDS:
        advice = "this looks like seconds, so multiply it by 1000"
    elif at_ms > _AT_MAX_MS:
        advice = "this looks like microseconds or nanoseconds, so divide it"
    elif at_ms < 0:
        advice = "windows begin in 1970"
    else:
        return
    raise InvalidTimeError(f"window {spec.name!r}: at_ms is {at_ms!r}, expected Unix milliseconds; {advice}")


def _late_event_error(spec: Spec, key: str, at_ms: int, end_ms: int, progress: _Progress) -> LateEventError:
    return LateEventError(
        f"window {spec.name!r}: the event of key {key!r} at {times.format_time(at_ms, 'milliseconds')} is late. Its window ended at "
        f"{times.format_time(end_ms, 'milliseconds')}, and with grace_s={spec.grace_s:g} all windows up to "
        f"{times.format_time(progress.closed_ms, 'milliseconds')} are closed. Raise grace_s if events arrive this late. To import history, "
        "publish it in the order of its times with origin=, to empty topics, before the function first starts"
    )
