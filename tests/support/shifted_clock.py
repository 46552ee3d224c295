"""A real clock that a test can set forward."""

from __future__ import annotations

from sixfold.machine import clock as clocks


class ShiftedClock(clocks.SystemClock):
    """The machine's clock plus `ahead_s`."""

    ahead_s = 0.0

    def now(self) -> float:
        return super().now() + self.ahead_s

    def monotonic(self) -> float:
        return super().monotonic() + self.ahead_s

    def boot_time(self) -> clocks.BootTime:
        return clocks.BootTime("test", self.monotonic())
