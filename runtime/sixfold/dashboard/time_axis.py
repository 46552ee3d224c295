"""A time axis with breaks, so that steps of milliseconds stay visible beside days in which nothing happens."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable

from sixfold.dashboard.blocks import Bar, Time
from sixfold.machine import times

BREAK_MS_MIN = 2_000
BREAK_FACTOR = 10
"""A gap is shortened if it is this many times as long as all shorter gaps together. So are all longer gaps."""
BREAK_PERCENT = 8.0
BREAKS_PERCENT_MAX = 40.0
"""The width of one break, and of all breaks together."""
_TICKS_MAX = 8
_TICK_INTERVALS_MS = (
    *(factor * 10**power for power in range(4) for factor in (1, 2, 5)),
    *(seconds * 1000 for seconds in (10, 30, 60, 120, 300, 600, 1800)),
    *(hours * 3_600_000 for hours in (1, 2, 6, 12)),
    *(factor * 10**power * 86_400_000 for power in range(6) for factor in (1, 2, 5)),
)


class TimeAxis:
    """Maps times to percentages. It is linear, except in the long gaps between `times_ms`, which must not be empty."""

    def __init__(self, times_ms: Iterable[int]) -> None:
        self._times_ms = sorted(set(times_ms))
        gaps_ms = [end_ms - start_ms for start_ms, end_ms in itertools.pairwise(self._times_ms)]
        break_ms = _find_shortest_break_ms(gaps_ms)
        break_count = sum(gap_ms >= break_ms for gap_ms in gaps_ms)
        breaks_percent = min(break_count * BREAK_PERCENT, BREAKS_PERCENT_MAX)
        self._linear_ms = sum(gap_ms for gap_ms in gaps_ms if gap_ms < break_ms)
        self._percentages = [0.0]
        self.breaks: list[Bar] = []
        self._parts = [[self._times_ms[0], self._times_ms[0]]]
        """Start and end of each linear part."""
        for end_ms, gap_ms in zip(self._times_ms[1:], gaps_ms, strict=True):
            start = self._percentages[-1]
            if gap_ms >= break_ms:
                end = start + breaks_percent / break_count
                self.breaks.append(Bar(round(start, 2), round(end, 2), "", times.format_duration(gap_ms / 1000)))
                self._parts.append([end_ms, end_ms])
            else:
                end = start + (100 - breaks_percent) * gap_ms / self._linear_ms
                self._parts[-1][1] = end_ms
            self._percentages.append(end)

    def locate(self, time_ms: int) -> float:
        """Returns the percentage of a time from the first to the last of `times_ms`."""
        index = bisect.bisect_left(self._times_ms, time_ms)
        percentage = self._percentages[index]
        if self._times_ms[index] != time_ms:
            share = (self._times_ms[index] - time_ms) / (self._times_ms[index] - self._times_ms[index - 1])
            percentage -= share * (percentage - self._percentages[index - 1])
        return round(percentage, 2)

    def list_ticks(self) -> list[tuple[float, str | Time]]:
        """Returns the time at which each linear part starts, and after it round distances from this time."""
        fitting_ms = (interval_ms for interval_ms in _TICK_INTERVALS_MS if interval_ms * _TICKS_MAX > self._linear_ms)
        interval_ms = next(fitting_ms, self._linear_ms)
        ticks: list[tuple[float, str | Time]] = []
        for start_ms, end_ms in self._parts:
            ticks.append((self.locate(start_ms), Time(start_ms)))
            for offset_ms in range(interval_ms, end_ms - start_ms, interval_ms):
                ticks.append((self.locate(start_ms + offset_ms), f"+{times.format_duration(offset_ms / 1000)}"))
        return ticks


def _find_shortest_break_ms(gaps_ms: list[int]) -> float:
    """Returns the length from which gaps are shortened; infinity if none is."""
    shorter_ms = 0
    for gap_ms in sorted(gaps_ms):
        if shorter_ms and gap_ms >= max(BREAK_MS_MIN, BREAK_FACTOR * shorter_ms):
            return gap_ms
        shorter_ms += gap_ms
    return float("inf")
