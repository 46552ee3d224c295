"""Sizes work by the measured rate, so that each portion takes about the same time on any connection. Free of I/O."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True, kw_only=True)
class RateBudget:
    """The number of bytes that can be sent in `target_s` seconds.

    It falls to the measured rate at once, and at most doubles with each measurement, like TCP's slow start (RFC 5681).
    A quota or a buffer accepts a burst faster than the rate that it can sustain.
    """

    size_bytes: int
    bytes_min: int
    bytes_max: int
    target_s: float

    def observe(self, sent_bytes: int, elapsed_s: float, *, was_full: bool) -> None:
        """Notes that `sent_bytes` took `elapsed_s`. `was_full` tells whether the budget held back further bytes."""
        measured_bytes = int(sent_bytes * self.target_s / max(elapsed_s, 1e-6))
        if elapsed_s > self.target_s:
            self.size_bytes = max(self.bytes_min, min(self.size_bytes, measured_bytes))
        elif was_full and measured_bytes > self.size_bytes:
            self.size_bytes = min(self.bytes_max, 2 * self.size_bytes, measured_bytes)
