"""A clock on which deadlines pass without waiting, for tests with real brokers."""

from sixfold.machine.clock import SystemClock


class JumpingClock(SystemClock):
    """The machine's clock, whose monotonic time is `added_s` ahead."""

    added_s = 0.0

    def monotonic(self) -> float:
        return SystemClock.monotonic() + self.added_s
