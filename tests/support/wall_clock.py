"""A clock for tests on Kafka that need hours or days to pass."""

from __future__ import annotations

from sixfold.machine import clock as clocks
from sixfold.testing import ManualClock


class ManualWallClock(clocks.SystemClock):
    """Its time of day moves only when the test moves it. Sleeps take real time, because Kafka's client needs that."""

    def __init__(self) -> None:
        self._now_s = float(int(super().now()) - 6 * 86_400)  # Kafka rejects future records, and deletes old ones

    def now(self) -> float:
        return self._now_s

    def step(self, seconds: float) -> None:
        self._now_s += seconds

    advance = step


def create_clock(*, is_kafka: bool) -> ManualClock | ManualWallClock:
    """Returns a clock for a `Harness`. After `advance` or `step`, call `until_idle`."""
    return ManualWallClock() if is_kafka else ManualClock()
