"""Tumbling, hopping, sliding and session windows over event time, stored in a function's table.

A window spec names its table and how values are aggregated. A handler adds a value and gets the windows that this
closed::

    TOTALS = Tumbling(name="totals", size_s=60, grace_s=5, initial=0, add=lambda total, cents: total + cents)

    @function(on=Sale, emits=[ShopTotal], tables=["totals"])
    async def total(sale: Sale, ctx: Context) -> None:
        for closed in (await ctx.window(TOTALS).add(sale.shop, sale.at_ms, sale.cents)).closed:
            ctx.emit(ShopTotal(shop=closed.key, start_ms=closed.start_ms, cents=closed.value))

Only event times count, not the clock. Each partition has a stream time: its latest event time minus `grace_s`. A window
closes once, when the stream time reaches its end. An event for a closed window is `late` and ignored. So the result
depends only on the order of events in the partition, and a replay gives the same result. Model: Akidau et al., "The
Dataflow Model" (VLDB 2015); names as in Kafka Streams.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from sixfold import errors

WINDOWS_PER_EVENT_MAX = 1_000
"""Maximum number of hopping windows per event. Each is a row to write."""
CLOSED_PER_EVENT_MAX = 10_000
"""Maximum number of windows that one event closes, because its results must fit in one commit. The next events close
the rest."""
_PROGRESS = "progress"
_MS = 1000


class WindowError(errors.SixfoldError, ValueError):
    """The declaration of a window or the time of an event is invalid."""


class Closed(NamedTuple):
    """A closed window. Times are Unix milliseconds; `end_ms` is exclusive."""

    key: str
    start_ms: int
    end_ms: int
    value: Any


class Added(NamedTuple):
    """Result of adding a value to time windows: which windows this closed, and whether the value came too late."""

    closed: list[Closed]
    """Windows closed by this value, for any key of the partition, sorted by end."""
    late: bool = False
    """Whether a window of the value was already closed. The value was not added to it."""
    value: Any = None
    """For `Sliding`: the aggregate of the window that ends with this event."""


class Rows(Protocol):
    """The key-value table in which time windows are stored. Implemented by `sixfold.state.table.Table`."""

    async def get(self, key: str, default: Any) -> Any: ...

    def put(self, key: str, value: Any) -> None: ...

    def delete(self, key: str) -> None: ...

    async def scan(self) -> list[tuple[str, Any]]: ...


@dataclass(frozen=True, kw_only=True)
class _Spec:
    name: str
    """Table that stores the windows. The function must list it in `tables=`."""
    add: Callable[[Any, Any], Any]
    """Aggregation function: (aggregate, value) → new aggregate. It is stored as MessagePack and read back as plain
    types: numbers, text, bytes, lists and dicts."""
    initial: Any = None
    """Initial aggregate. Each window gets its own copy."""
    grace_s: float = 0.0
    """How late events may arrive, relative to the latest event of the partition."""

    @property
    def grace_ms(self) -> int:
        return round(self.grace_s * _MS)


@dataclass(frozen=True, kw_only=True)
class Tumbling(_Spec):
    """Consecutive windows of fixed size. Each event belongs to one window."""

    size_s: float

    def __post_init__(self) -> None:
        _check(self.name, size_s=self.size_s)

    def compute_starts(self, at_ms: int) -> list[int]:
        """Start times of the windows that contain `at_ms`."""
        return [at_ms - at_ms % self.size_ms]

    @property
    def size_ms(self) -> int:
        return round(self.size_s * _MS)


@dataclass(frozen=True, kw_only=True)
class Hopping(_Spec):
    """Overlapping windows of fixed size that start every `step_s`.

    Each event belongs to size / step windows.
    """

    size_s: float
    step_s: float

    def __post_init__(self) -> None:
        _check(self.name, size_s=self.size_s, step_s=self.step_s)
        if self.step_s > self.size_s:
            raise WindowError(
                f"{self.name}: step_s={self.step_s:g} leaves gaps between windows of {self.size_s:g} s; use a "
                "shorter step_s"
            )
        if self.size_s / self.step_s > WINDOWS_PER_EVENT_MAX:
            raise WindowError(
                f"{self.name}: each event would belong to {self.size_s / self.step_s:.0f} windows, expected "
                f"{WINDOWS_PER_EVENT_MAX} or fewer; use a longer step_s"
            )

    def compute_starts(self, at_ms: int) -> list[int]:
        """Start times of the windows that contain `at_ms`, in ascending order."""
        last, step = at_ms - at_ms % self.step_ms, self.step_ms
        return list(range(last - (self.size_ms - 1 - at_ms % step) // step * step, last + 1, step))

    @property
    def size_ms(self) -> int:
        return round(self.size_s * _MS)

    @property
    def step_ms(self) -> int:
        return round(self.step_s * _MS)


@dataclass(frozen=True, kw_only=True)
class Sliding(_Spec):
    """Sliding windows: each event at time t has its own window, from t - `size_s` (exclusive) to t.

    `Window.add` returns the aggregate of this window in `Added.value`. Windows are never reported as closed.

    An event that arrives out of order, but in time, also counts in the windows of later events that contain it.
    """

    size_s: float

    def __post_init__(self) -> None:
        _check(self.name, size_s=self.size_s)


@dataclass(frozen=True, kw_only=True)
class Session(_Spec):
    """Session windows: the events of a key are in one session while they are less than `gap_s` seconds apart.

    A session ends `gap_s` seconds after its last event.
    """

    gap_s: float
    merge: Callable[[Any, Any], Any]
    """(aggregate of the earlier session, of the later one) → joint aggregate, if a late event connects two sessions."""

    def __post_init__(self) -> None:
        _check(self.name, gap_s=self.gap_s)


Spec = Tumbling | Hopping | Sliding | Session


class Window:
    """Lets a handler add values to declared time windows. They are stored in the partition of the handled record."""

    def __init__(self, spec: Spec, rows: Rows, on_late: Callable[[], None] = lambda: None) -> None:
        """Creates access to the windows of `spec`, stored in `rows`. `on_late` is called if a value comes too late."""
        self._spec = spec
        self._rows = rows
        self._on_late = on_late

    async def add(self, key: str, at_ms: int, value: Any) -> Added:
        """Adds `value` to the time windows of `key`. `at_ms` is the time of the value's event. Raises WindowError."""
        if at_ms < 0:
            raise WindowError(
                f"{self._spec.name}: the event has the time {at_ms}, expected Unix milliseconds, not negative"
            )
        latest, next_end = await self._rows.get(_PROGRESS, (0, None))
        before, latest = latest - self._spec.grace_ms, max(latest, at_ms)
        if isinstance(self._spec, Sliding):
            outcome, next_end = await self._slide(self._spec, key, at_ms, value, before, next_end)
        elif isinstance(self._spec, Session):
            outcome, next_end = await self._join(self._spec, key, at_ms, value, before, next_end)
        else:
            outcome, next_end = await self._fold(self._spec, key, at_ms, value, before, next_end)
        if outcome.late:
            self._on_late()
        now = latest - self._spec.grace_ms
        if next_end is not None and next_end <= now:
            closed, next_end = await self._close(now)
            outcome.closed.extend(closed)
        self._rows.put(_PROGRESS, [latest, next_end])
        return outcome

    async def _fold(
        self, spec: Tumbling | Hopping, key: str, at_ms: int, value: Any, before: int, next_end: int | None
    ) -> tuple[Added, int | None]:
        late = False
        for start in spec.compute_starts(at_ms):
            end = start + spec.size_ms
            if end <= before:
                late = True
                continue
            row = _format_row_key(end, start, key)
            aggregate = await self._rows.get(row, spec.initial)
            self._rows.put(row, spec.add(copy.deepcopy(aggregate) if aggregate is spec.initial else aggregate, value))
            next_end = end if next_end is None else min(end, next_end)
        return Added([], late), next_end

    async def _join(
        self, spec: Session, key: str, at_ms: int, value: Any, before: int, next_end: int | None
    ) -> tuple[Added, int | None]:
        gap = round(spec.gap_s * _MS)
        if at_ms + gap <= before:
            return Added([], late=True), next_end
        index = f"sessions/{key}"
        first, last, other_sessions, joined = at_ms, at_ms, [], []
        for start, end in await self._rows.get(index, []):  # first and last event time of each session, sorted
            if at_ms - gap < end and start < at_ms + gap:
                row = _format_row_key(end + gap, start, key)
                joined.append(await self._rows.get(row, None))
                self._rows.delete(row)
                first, last = min(first, start), max(last, end)
            else:
                other_sessions.append([start, end])
        aggregate = spec.add(functools.reduce(spec.merge, joined) if joined else copy.deepcopy(spec.initial), value)
        self._rows.put(_format_row_key(last + gap, first, key), aggregate)
        self._rows.put(index, sorted([*other_sessions, [first, last]]))
        end_ms = last + gap
        return Added([]), end_ms if next_end is None else min(next_end, end_ms)

    async def _slide(
        self, spec: Sliding, key: str, at_ms: int, value: Any, before: int, next_end: int | None
    ) -> tuple[Added, int | None]:
        if at_ms < before:
            return Added([], late=True), next_end
        size, row = round(spec.size_s * _MS), f"values/{key}"
        old: list[list[Any]] = await self._rows.get(row, [])
        oldest = max(before, at_ms - spec.grace_ms) - size  # events that are still accepted do not reach back further
        values = sorted(
            [*(timed_value for timed_value in old if timed_value[0] > oldest), [at_ms, value]],
            key=lambda timed_value: timed_value[0],
        )
        self._rows.put(row, values)
        # The end of a row is when its last value leaves all windows, so closing it deletes the values, too.
        if old:
            self._rows.delete(_format_row_key(old[-1][0] + size, 0, key))
        end = values[-1][0] + size
        self._rows.put(_format_row_key(end, 0, key), None)
        aggregate = copy.deepcopy(spec.initial)
        for value_ms, window_value in values:
            if at_ms - size < value_ms <= at_ms:
                aggregate = spec.add(aggregate, window_value)
        return Added([], value=aggregate), end if next_end is None else min(next_end, end)

    async def _close(self, now: int) -> tuple[list[Closed], int | None]:
        """Deletes the windows that have ended by `now`, at most `CLOSED_PER_EVENT_MAX`.

        Returns them, and the earliest end of the remaining ones.
        """
        closed: list[Closed] = []
        closes_left = CLOSED_PER_EVENT_MAX
        for row, value in await self._rows.scan():
            if row[0].isdigit():  # sorted by end
                end, start, key = _parse_row_key(row)
                if end > now or not closes_left:
                    return closed, end
                closes_left -= 1
                self._rows.delete(row)
                if isinstance(self._spec, Sliding):
                    self._rows.delete(f"values/{key}")
                    continue
                if isinstance(self._spec, Session):
                    await self._remove_session(key, end - round(self._spec.gap_s * _MS))
                closed.append(Closed(key, start, end, value))
        return closed, None

    async def _remove_session(self, key: str, last: int) -> None:
        """Removes the session window that has its last event at `last` from the stored sessions of `key`."""
        index = f"sessions/{key}"
        sessions = [session for session in await self._rows.get(index, []) if session[1] != last]
        if sessions:
            self._rows.put(index, sessions)
        else:
            self._rows.delete(index)


def _format_row_key(end: int, start: int, key: str) -> str:
    return f"{end:016d}/{start:016d}/{key}"


def _parse_row_key(row: str) -> tuple[int, int, str]:
    end, start, key = row.split("/", 2)
    return int(end), int(start), key


def _check(name: str, **seconds: float) -> None:
    for parameter, value in seconds.items():
        if not value >= 0.001:
            raise WindowError(f"{name}: {parameter}={value:g}, expected 0.001 or more")
