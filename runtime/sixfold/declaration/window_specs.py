"""`Tumbling`, `Hopping`, `Sliding` and `Session`: the windows that a function declares with `windows=`.

A spec is frozen data. `state/windows.py` stores and closes the windows. The names are those of Kafka Streams.
"""

from __future__ import annotations

import datetime
import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec

from sixfold import errors
from sixfold.row_codec import Codec, RowTypeError, RowValueError, get_codec

if TYPE_CHECKING:
    from typing_extensions import TypeForm

WINDOWS_PER_EVENT_MAX = 1_000
"""Maximum number of hopping windows per event. Each is a row to write."""
WINDOW_END_HEADER = "sixfold_window_end"
"""A header of each result, in Unix milliseconds. Its causation id has the window's name, start and key."""
_DURATION_MAX_S = 100 * 366 * 86400
_CLOSING_INTERVAL_MS_MAX = 1_000
_TYPE_OF_INITIAL: Any = None
"""As a default, a plain None would be the type of the aggregate for pyright."""
_REQUIRED: Any = None
"""The default of an option that must be given. Python's own error would not say how to choose it."""


class WindowError(errors.SixfoldError, ValueError):
    """The declaration of a window is invalid."""


class ClosedWindow[A = Any](NamedTuple):
    """A window with its final aggregate. Times are Unix milliseconds; `end_ms` is exclusive."""

    key: str
    start_ms: int
    end_ms: int
    value: A


def _omit_result(window: ClosedWindow) -> None:
    """The default of `result=`: a closed window becomes no event."""


Duration = float | datetime.timedelta
"""Seconds, or a timedelta."""


def _to_seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, datetime.timedelta) else duration


def _to_ms(duration: Duration) -> int:
    return round(_to_seconds(duration) * 1000)


@dataclass(frozen=True, kw_only=True)
class _Spec[A]:
    """`A` is the type of the aggregate."""

    name: str
    """Name of the table that stores the windows."""
    add: Callable[[A, Any], A]
    """Aggregation function: (aggregate, value) → new aggregate."""
    initial: A | None = None
    """Initial aggregate. Each window gets its own copy."""
    value_type: TypeForm[A] | None = _TYPE_OF_INITIAL
    """Type of the aggregate, as for `ctx.table`. By default, the type of `initial`; for an int, `int | float`."""
    grace_s: Duration = _REQUIRED
    """Required: how far the events of a key can be out of order. An event this long after a window's end closes it."""
    idle_s: Duration | msgspec.UnsetType | None = msgspec.UNSET
    """How much longer a window waits for that event. Then the clock, or an event of another key, closes it.

    By default it waits until its key has received nothing for a day, and the function has no lag. None: without a limit.
    """
    result: Callable[[ClosedWindow[A]], object] = _omit_result
    """Returns what the function emits when a window closes, or None: an event, or a value for the topic in `emits=`."""

    def __post_init__(self) -> None:
        if self.grace_s is _REQUIRED:
            raise WindowError(
                f"{self.name}: expected grace_s=, found none. Pass the seconds by which the events of a key can be out "
                "of order, such as grace_s=60, or grace_s=0 if they never are. A window closes at the first event of "
                "its key that long after its end"
            )
        self._check_duration("grace_s", self.grace_s, minimum_s=0)
        if self.idle_s is not None and self.idle_s is not msgspec.UNSET:
            self._check_duration("idle_s", self.idle_s, minimum_s=0)
        for option in ("add", "result"):
            if not callable(getattr(self, option)):
                raise WindowError(f"{self.name}: {option}={getattr(self, option)!r}, expected a function")
        self._check_initial()

    @functools.cached_property
    def grace_ms(self) -> int:
        return _to_ms(self.grace_s)

    @functools.cached_property
    def idle_ms(self) -> int | None:
        return None if self.idle_s is None or self.idle_s is msgspec.UNSET else _to_ms(self.idle_s)

    @functools.cached_property
    def closes_quiet_keys(self) -> bool:
        return self.idle_s is msgspec.UNSET and isinstance(self, Tumbling | Hopping)

    @functools.cached_property
    def closing_interval_ms(self) -> int:
        """Events close windows at multiples of this origin time, because many at once take less CPU time."""
        spec = cast("Spec", self)
        length_ms = spec.gap_ms if isinstance(spec, Session) else spec.size_ms
        return max(1, min(length_ms // 10, _CLOSING_INTERVAL_MS_MAX))

    @property
    def has_result(self) -> bool:
        """Whether closed windows can become events."""
        return self.result is not _omit_result

    @property
    def aggregate_type(self) -> Any:
        """The type as which aggregates are stored and read."""
        if self.value_type is not None:
            return self.value_type
        if type(self.initial) is int:
            return int | float  # a sum of floats also begins at 0
        return Any if self.initial is None else type(self.initial)

    @functools.cached_property
    def aggregate_codec(self) -> Codec[Any]:
        return get_codec(self.aggregate_type)

    def _check_initial(self) -> None:
        """Rejects an aggregate that no event could store. `add` may turn None or a number into another type."""
        if self.initial is None or isinstance(self.initial, int | float):
            return
        try:
            self.aggregate_codec.encode(self.initial)
        except (RowTypeError, RowValueError) as error:
            raise WindowError(
                f"{self.name}: expected an aggregate that can be stored, found initial={self.initial!r}: {error}. Use a "
                "plain dict, list or class with fields, and declare its type, as in initial={}, value_type=dict[str, int]"
            ) from None

    def _check_duration(self, option: str, duration: Duration, *, minimum_s: float = 0.001) -> None:
        """Also stores it as seconds, so that specs with the same durations are equal."""
        seconds = _to_seconds(duration)
        object.__setattr__(self, option, seconds)
        if not (isinstance(seconds, int | float) and minimum_s <= seconds <= _DURATION_MAX_S):
            raise WindowError(f"{self.name}: {option}={seconds!r}, expected seconds, from {minimum_s:g} to 100 years")


@dataclass(frozen=True, kw_only=True)
class _FixedSizeSpec[A](_Spec[A]):
    """The options of windows that all have the same size."""

    size_s: Duration

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_duration("size_s", self.size_s)

    @functools.cached_property
    def size_ms(self) -> int:
        return _to_ms(self.size_s)


@dataclass(frozen=True, kw_only=True)
class Tumbling[A = Any](_FixedSizeSpec[A]):
    """Consecutive windows of fixed size. Each event belongs to one window."""

    @functools.cached_property
    def step_ms(self) -> int:
        return self.size_ms


@dataclass(frozen=True, kw_only=True)
class Hopping[A = Any](_FixedSizeSpec[A]):
    """Overlapping windows of fixed size that start every `step_s`.

    Each event belongs to size / step windows, and counts in all or none of them: it is late when the first has closed.
    """

    step_s: Duration

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_duration("step_s", self.step_s)
        size_s = _to_seconds(self.size_s)
        step_s = _to_seconds(self.step_s)
        if step_s > size_s:
            raise WindowError(
                f"{self.name}: step_s={step_s:g} leaves gaps between windows of {size_s:g} s; use a shorter step_s"
            )
        if size_s / step_s > WINDOWS_PER_EVENT_MAX:
            raise WindowError(
                f"{self.name}: each event would belong to {size_s / step_s:.0f} windows, expected "
                f"{WINDOWS_PER_EVENT_MAX} or fewer; use a longer step_s"
            )

    @functools.cached_property
    def step_ms(self) -> int:
        return _to_ms(self.step_s)


@dataclass(frozen=True, kw_only=True)
class Sliding[A = Any](_FixedSizeSpec[A]):
    """Sliding windows: each event at time t has its own window, from t - `size_s` (exclusive) to t.

    `Window.add` returns the aggregate of this window, over the events that have arrived. There is no `result`. An event
    is late if it is `size_s` plus `grace_s` older than its key's latest: its last window has then closed.
    """

    input_type: Any = None
    """Type of the values, which are stored in place of the aggregate. By default, the type of the aggregate."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.has_result:
            raise WindowError(f"{self.name}: sliding windows have no result=; emit what `add` returns in the handler")

    def _check_initial(self) -> None:
        if self.input_type is None:  # otherwise nothing of the aggregate's type is stored
            super()._check_initial()


@dataclass(frozen=True, kw_only=True)
class Session[A = Any](_Spec[A]):
    """Session windows: the events of a key are in one session while they are less than `gap_s` seconds apart.

    A session ends `gap_s` seconds after its last event. An event is late if it is before the end of a closed session of
    its key, or if it is in no open session and `idle_s` has closed the sessions up to its own end.
    """

    idle_s: Duration | None = 86400
    """As for other windows, but 86400 by default, because most sessions are not followed by an event."""
    gap_s: Duration
    merge: Callable[[A, A], A]
    """(aggregate of the earlier session, of the later one) → joint aggregate, if an event connects two sessions."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_duration("gap_s", self.gap_s)

    @functools.cached_property
    def gap_ms(self) -> int:
        return _to_ms(self.gap_s)


Spec = Tumbling | Hopping | Sliding | Session
type SpecOf[A] = Tumbling[A] | Hopping[A] | Sliding[A] | Session[A]
