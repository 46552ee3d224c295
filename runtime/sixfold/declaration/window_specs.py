"""`Tumbling`, `Hopping`, `Sliding` and `Session`: the windows that a function declares with `windows=`.

A spec is frozen data. `state/windows.py` stores and closes the windows. The names are those of Kafka Streams.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from sixfold import errors
from sixfold.row_codec import Codec, get_codec
from sixfold_events import AnyEvent

WINDOWS_PER_EVENT_MAX = 1_000
"""Maximum number of hopping windows per event. Each is a row to write."""
WINDOW_END_HEADER = "sixfold_window_end"
"""A header of each result, in Unix milliseconds. Its causation id has the window's name, start and key."""
_DURATION_MAX_S = 100 * 366 * 86400


class WindowError(errors.SixfoldError, ValueError):
    """The declaration of a window is invalid."""


class ClosedWindow(NamedTuple):
    """A window with its final aggregate. Times are Unix milliseconds; `end_ms` is exclusive."""

    key: str
    start_ms: int
    end_ms: int
    value: Any


def _omit_result(window: ClosedWindow) -> None:
    """The default of `result=`: a closed window becomes no event."""


def _to_ms(seconds: float) -> int:
    return round(seconds * 1000)


@dataclass(frozen=True, kw_only=True)
class _Spec:
    name: str
    """Name of the table that stores the windows."""
    add: Callable[[Any, Any], Any]
    """Aggregation function: (aggregate, value) → new aggregate."""
    initial: Any = None
    """Initial aggregate. Each window gets its own copy."""
    value_type: Any = None
    """Type of the aggregate, as for `ctx.table`. By default, the type of `initial`."""
    grace_s: float = 0.0
    """How long a window stays open after its end, for events that arrive out of order."""
    result: Callable[[ClosedWindow], AnyEvent | None] = _omit_result
    """Returns the event that the function emits when a window closes, or None. List its type in `emits=`."""

    def __post_init__(self) -> None:
        self._check_duration("grace_s", self.grace_s, minimum_s=0)
        for option in ("add", "result"):
            if not callable(getattr(self, option)):
                raise WindowError(f"{self.name}: {option}={getattr(self, option)!r}, expected a function")

    @functools.cached_property
    def grace_ms(self) -> int:
        return _to_ms(self.grace_s)

    @property
    def has_result(self) -> bool:
        """Whether closed windows can become events."""
        return self.result is not _omit_result

    @property
    def aggregate_type(self) -> Any:
        """The type as which aggregates are stored and read."""
        if self.value_type is not None:
            return self.value_type
        return Any if self.initial is None else type(self.initial)

    @functools.cached_property
    def aggregate_codec(self) -> Codec[Any]:
        return get_codec(self.aggregate_type)

    def _check_duration(self, option: str, seconds: float, *, minimum_s: float = 0.001) -> None:
        if not (isinstance(seconds, int | float) and minimum_s <= seconds <= _DURATION_MAX_S):
            raise WindowError(f"{self.name}: {option}={seconds!r}, expected seconds, from {minimum_s:g} to 100 years")


@dataclass(frozen=True, kw_only=True)
class Tumbling(_Spec):
    """Consecutive windows of fixed size. Each event belongs to one window."""

    size_s: float

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_duration("size_s", self.size_s)

    @functools.cached_property
    def size_ms(self) -> int:
        return _to_ms(self.size_s)

    def compute_starts(self, at_ms: int) -> range:
        """Start times of the windows that contain `at_ms`."""
        start_ms = at_ms - at_ms % self.size_ms
        return range(start_ms, start_ms + 1)


@dataclass(frozen=True, kw_only=True)
class Hopping(_Spec):
    """Overlapping windows of fixed size that start every `step_s`.

    Each event belongs to size / step windows, and counts in all or none of them: it is late when the first has closed.
    """

    size_s: float
    step_s: float

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_duration("size_s", self.size_s)
        self._check_duration("step_s", self.step_s)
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

    @functools.cached_property
    def size_ms(self) -> int:
        return _to_ms(self.size_s)

    @functools.cached_property
    def step_ms(self) -> int:
        return _to_ms(self.step_s)

    def compute_starts(self, at_ms: int) -> range:
        """Start times of the windows that contain `at_ms`, in ascending order."""
        ended_steps = (at_ms - self.size_ms) // self.step_ms
        return range((ended_steps + 1) * self.step_ms, at_ms + 1, self.step_ms)


@dataclass(frozen=True, kw_only=True)
class Sliding(_Spec):
    """Sliding windows: each event at time t has its own window, from t - `size_s` (exclusive) to t.

    `Window.add` returns the aggregate of this window, over the events that have arrived. There is no `result`. An event
    is late if it is older than `size_s` plus `grace_s`, because the last window that contains it has then closed.
    """

    size_s: float
    input_type: Any = None
    """Type of the values, which are stored in place of the aggregate. By default, the type of the aggregate."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_duration("size_s", self.size_s)
        if self.has_result:
            raise WindowError(f"{self.name}: sliding windows have no result=; emit what `add` returns in the handler")

    @functools.cached_property
    def size_ms(self) -> int:
        return _to_ms(self.size_s)


@dataclass(frozen=True, kw_only=True)
class Session(_Spec):
    """Session windows: the events of a key are in one session while they are less than `gap_s` seconds apart.

    A session ends `gap_s` seconds after its last event. An event is late if it is before the end of a closed session of
    its key, or if it is in no open session and a session of only this event would have closed.
    """

    gap_s: float
    merge: Callable[[Any, Any], Any]
    """(aggregate of the earlier session, of the later one) → joint aggregate, if an event connects two sessions."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_duration("gap_s", self.gap_s)

    @functools.cached_property
    def gap_ms(self) -> int:
        return _to_ms(self.gap_s)


Spec = Tumbling | Hopping | Sliding | Session
