"""The value of `rate=`: how often a function's handler may be called, over all its workers."""

from __future__ import annotations

import re
from typing import NamedTuple

_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_FORMAT = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,12})?)/([0-9]{1,12})?([smhd])")
INTERVAL_MIN_S = 1e-5
INTERVAL_MAX_S = 86_400.0


class Rate(NamedTuple):
    """A limit on calls. They are evenly spaced, so "600/m" is the same as "10/s"."""

    text: str
    interval_s: float
    """Time between two calls."""


def parse(text: object) -> Rate:
    """Parses a rate such as "50/s", "2.5/m", "100/10s", "1/h" or "1000/d".

    Raises ValueError for another format, and for a rate below "1/d" or above "100000/s".
    """
    match = _FORMAT.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise ValueError(f'rate={text!r}, expected calls per s, m, h or d, as in "50/s", "1000/h" or "100/10s"')
    calls = float(match[1])
    period_s = int(match[2] or 1) * _UNITS_S[match[3]]
    if not calls or not INTERVAL_MIN_S <= period_s / calls <= INTERVAL_MAX_S:
        raise ValueError(f'rate={text!r}, expected a rate from "1/d" to "100000/s"')
    return Rate(match[0], period_s / calls)
