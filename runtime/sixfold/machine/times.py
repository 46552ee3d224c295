"""Reads the times and durations that people type, and prints times for them.

Every printed time is in UTC and ends in `Z`, and every option that takes a time accepts it. Formats that a protocol
defines, such as those of AWS's APIs and of CloudEvents, are not here.
"""

from __future__ import annotations

import datetime
import re
from typing import Literal

from sixfold import errors
from sixfold.machine import clock

_EXAMPLE = "2026-11-25T12:00:03Z"
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_DURATION = re.compile(r"([0-9]{1,9})([smhd])")
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_PRINTED_UNITS_S = (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1))
_UNIX_MS = re.compile(r"0|[0-9]{13}")
"""A number of another length is more likely a date, such as 20261229, or in seconds."""
FIRST_MS = -62_135_596_800_000
"""The start of the year 1."""
LAST_MS = 253_402_300_799_999
"""The end of the year 9999."""


def to_datetime(time_ms: int) -> datetime.datetime:
    """Converts Unix milliseconds to a time in UTC, at most to the end of the year 9999."""
    return _EPOCH + datetime.timedelta(milliseconds=min(time_ms, LAST_MS))


def to_unix_ms(time: datetime.datetime) -> int:
    """Converts a time with a zone to Unix milliseconds, rounded down."""
    return (time - _EPOCH) // datetime.timedelta(milliseconds=1)


def format_time(time_ms: int, precision: Literal["seconds", "milliseconds"] | None = None) -> str:
    """Formats Unix milliseconds as ISO 8601 text in UTC, rounded down to `precision`.

    Without `precision`, the text has milliseconds unless they are 0.
    """
    if precision is None:
        precision = "milliseconds" if time_ms % 1000 else "seconds"
    return to_datetime(time_ms).isoformat(timespec=precision).replace("+00:00", "Z")


def format_optional_time(time_ms: int) -> str:
    """As `format_time`, for a field in which 0 means that there is no time. Returns "never" for it."""
    return format_time(time_ms) if time_ms else "never"


def format_duration(seconds: float | None) -> str:
    """Formats a duration with a suitable unit: `1.2 ms`, `3.4 s`, `5 min`, `1.5 h`, `3 d`. Empty for None."""
    if seconds is None:
        return ""
    unit, size_s = next((entry for entry in _PRINTED_UNITS_S if seconds >= entry[1]), ("ms", 0.001))
    return f"{max(seconds, 0) / size_s:,.1f}".removesuffix(".0") + f" {unit}"


def parse_time(text: str) -> int:
    """Returns the Unix milliseconds of a time that a person gave. Raises UsageError.

    Accepts ISO 8601 with a zone, Unix milliseconds, and a duration such as `10m`, which means that long ago.
    """
    if _UNIX_MS.fullmatch(text):
        return int(text)
    if (ago_s := parse_duration(text)) is not None:
        return max(0, clock.now_ms(clock.SystemClock()) - ago_s * 1000)
    try:
        moment = datetime.datetime.fromisoformat(text)
    except ValueError:
        raise errors.UsageError(
            f"{text[:40]!r} is not a time; expected for example {_EXAMPLE}, 10m for ten minutes ago, or Unix "
            "milliseconds with 13 digits"
        ) from None
    if moment.tzinfo is None:
        raise errors.UsageError(f"{text[:40]} has no time zone; end it with Z or an offset, for example {_EXAMPLE}")
    return to_unix_ms(moment)


def parse_duration(text: str) -> int | None:
    """Returns the seconds of a duration such as `30s`, `10m`, `2h` or `7d`; None if `text` is not a duration."""
    match = _DURATION.fullmatch(text)
    if match is None:
        return None
    count, unit = match.groups()
    return int(count) * _UNITS_S[unit]
