"""The axis of a timeline keeps the order of times, and keeps short steps visible beside long waits."""

from __future__ import annotations

import itertools

from hypothesis import given
from hypothesis import strategies as st

from sixfold.dashboard.time_axis import TimeAxis

DAY_MS = 86_400_000


@given(st.lists(st.integers(0, 50) | st.integers(0, 5000) | st.integers(0, 400 * DAY_MS), max_size=60))
def test_times_and_ticks_ascend_over_the_whole_width(gaps_ms: list[int]) -> None:
    times_ms = list(itertools.accumulate(gaps_ms, initial=1_700_000_000_000))
    axis = TimeAxis(times_ms)
    positions = [axis.locate(time_ms) for time_ms in times_ms]
    ticks = [position for position, _ in axis.list_ticks()]
    assert (positions[0], positions[-1]) == (0, 100 if any(gaps_ms) else 0)
    assert (positions, ticks) == (sorted(positions), sorted(ticks))
    assert not any(gap.start < tick < gap.end for gap in axis.breaks for tick in ticks)
    assert len(ticks) <= len(axis.breaks) + 9


def test_steps_of_milliseconds_keep_their_proportions_beside_days() -> None:
    axis = TimeAxis([0, 10, 3 * DAY_MS + 10, 3 * DAY_MS + 40])
    assert [(gap.start, gap.end, gap.label) for gap in axis.breaks] == [(23, 31, "3 d")]
    assert TimeAxis([0, 4000, 9000, 10_000]).locate(9000) == 90
