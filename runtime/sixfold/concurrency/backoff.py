"""Exponential backoff. It only computes delays, so code without a clock or an event loop can use it."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import random

FULL_JITTER = (0.0, 1.0)
EQUAL_JITTER = (0.5, 1.0)
"""Ranges of the random factor. Source: "Exponential Backoff And Jitter", AWS Architecture Blog, 2015."""
_DOUBLINGS_MAX = 62  # 2.0 ** 1024 overflows


class Backoff:
    """Delays that start at `first_s` and double with each consecutive failure, up to `max_s`.

    With `rng`, each delay is then multiplied by a random factor from the range `jitter`. Raises ValueError if
    one of these numbers is negative or NaN.
    """

    def __init__(
        self,
        first_s: float,
        max_s: float,
        *,
        rng: random.Random | None = None,
        jitter: tuple[float, float] = FULL_JITTER,
    ) -> None:
        if not (first_s >= 0 and max_s >= 0):  # also true for NaN
            raise ValueError(f"first_s is {first_s:g} and max_s {max_s:g}, expected 0 or more seconds")
        if not all(factor >= 0 for factor in jitter):
            raise ValueError(f"jitter is {jitter}, expected two factors of 0 or more")
        self.first_s = first_s
        self.max_s = max_s
        self.failures = 0
        """Calls of `next_delay_s` since the last `reset`."""
        self._rng = rng
        self._jitter = jitter

    def next_delay_s(self) -> float:
        """Counts a failure, and returns the delay before the next attempt."""
        self.failures += 1
        return self.compute_delay_s(self.failures)

    def compute_delay_s(self, failures: int) -> float:
        """Returns the delay after `failures` consecutive failures (at least 1), for a caller that counts them itself."""
        doublings = min(failures - 1, _DOUBLINGS_MAX)
        delay_s = min(self.first_s * 2.0**doublings, self.max_s)
        if self._rng is None:
            return delay_s
        return delay_s * self._rng.uniform(*self._jitter)

    def reset(self) -> None:
        """Starts again at `first_s`. Call it after a success."""
        self.failures = 0
