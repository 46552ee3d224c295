"""Origins: the moment when the outside event that caused an event was published, as ASCII text that sorts.

An origin begins with a time in Unix microseconds and the position of the outside record. Each function that the event
passes through appends a hop: its name, and the index of the emitted event::

    01415811600000000 sales 00003 0000000000000000012 clean 000000 rekey 000001

Sorting by origin gives the order in which an application would emit its events if it handled one outside event at a
time. The result of a window and the event of a timer begin with their due time and `!`, so they come before the outside
events of that time.
"""

from __future__ import annotations

import datetime

from sixfold import errors

HEADER = "sixfold-origin"
"""Record header with an inherited origin. Only functions that a time-ordered function awaits write it."""
TIME_HEADER = "sixfold-origin-time"
"""Record header of imported history: Unix microseconds, which replace the time of publishing."""
AHEAD_US_MAX = 3600 * 1_000_000
"""How much later than its record's timestamp an origin may be. Kafka has the same limit for timestamps."""
_TIME_DIGITS = 17
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


def format_time(time_us: int) -> bytes:
    """Returns the text that sorts after all origins before `time_us`, and before all others."""
    return b"%017d" % max(0, time_us)


def create(time_us: int, topic: str, partition: int, offset: int) -> bytes:
    """Returns the origin of an outside record. `time_us` must not be negative."""
    return b"%017d %b %05d %019d" % (time_us, topic.encode(), partition, offset)


def create_for_window(due_ms: int, function: str, window: str, end_ms: int, key: str, partition: int) -> bytes:
    """Returns the origin of a window that closes at `due_ms`."""
    names = f"{function} {window}".encode()
    return b"%017d ! %b %019d %b %05d" % (due_ms * 1000, names, end_ms, key.encode().hex().encode(), partition)


def create_for_timer(due_ms: int, function: str, name: bytes, partition: int) -> bytes:
    """Returns the origin of the event that a timer of a time-ordered function publishes."""
    timer = b"%017d ! %b ~ %b %05d" % (due_ms * 1000, function.encode(), name.hex().encode(), partition)
    return timer + format_timer_hop(function)


def format_timer_hop(function: str) -> bytes:
    """Returns the last hop of the events that the timers of `function` publish."""
    return b" %b timer" % function.encode()


def add_hop(origin: bytes, function: str, index: int) -> bytes:
    """Returns the origin of the `index`-th event that `function` emits for an event with `origin`."""
    return b"%b %b %06d" % (origin, function.encode(), index)


def is_outside(origin: bytes) -> bool:
    """Whether `origin` has no hop. It then ends with an offset, which has more digits than the index of a hop."""
    return origin[-7:].isdigit()


def get_time_us(origin: bytes) -> int:
    """Returns the time of `origin` in Unix microseconds."""
    return int(origin[:_TIME_DIGITS])


def parse_writer(header: bytes, timestamp_ms: int) -> bytes | None:
    """Returns the function of the last hop in an origin header; None if it is damaged or too far ahead of its record."""
    parts = header.rsplit(b" ", 2)
    if len(parts) < 3 or len(parts[0]) <= _TIME_DIGITS or parse_time_us(header[:_TIME_DIGITS], timestamp_ms) is None:
        return None
    return parts[1]


def parse_time_us(text: bytes, timestamp_ms: int) -> int | None:
    """Returns the time in a header; None if it is damaged or too far ahead of its record's timestamp."""
    if not text.isdigit() or len(text) > _TIME_DIGITS:
        return None
    time_us = int(text)
    return time_us if time_us <= timestamp_ms * 1000 + AHEAD_US_MAX else None


class HistoryTimes:
    """Gives imported events their times. Events with one origin get ascending times, so that they keep their order."""

    def __init__(self) -> None:
        self._requested_us = self._returned_us = -1

    def encode_header(self, moment: datetime.datetime, now_ms: int) -> tuple[str, bytes]:
        """Returns the header for the next event, whose origin is `moment`. Raises the errors of `_to_time_us`."""
        requested_us = _to_time_us(moment, now_ms)
        is_in_order = requested_us >= self._requested_us
        self._returned_us = max(requested_us, self._returned_us + 1) if is_in_order else requested_us
        self._requested_us = requested_us
        return TIME_HEADER, b"%d" % self._returned_us


def _to_time_us(moment: datetime.datetime, now_ms: int) -> int:
    """Converts an origin that a user gave to Unix microseconds.

    Raises UsageError unless `moment` has a time zone and lies between 1970 and one hour after `now_ms`.
    """
    if not isinstance(moment, datetime.datetime) or moment.utcoffset() is None:
        raise errors.UsageError(f"origin={moment!r}: expected a datetime with a time zone, for example datetime.UTC")
    time_us = (moment - _EPOCH) // datetime.timedelta(microseconds=1)
    if not 0 <= time_us <= now_ms * 1000 + AHEAD_US_MAX:
        now = _EPOCH + datetime.timedelta(milliseconds=now_ms)
        raise errors.UsageError(
            f"origin={moment.isoformat()}: expected a time from 1970 to now, which is {now.isoformat()}; an origin "
            "is for events of the past"
        )
    return time_us
