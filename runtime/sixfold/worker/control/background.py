"""`Background`: work of a function that no event starts, such as that of an outbox's relay.

`Function.background` creates it from the function, its process and a clock for waits. It runs in each worker, also in
one without partitions, but not while the function is paused.
"""

from __future__ import annotations

from typing import Protocol

from sixfold.telemetry.metrics import Counters


class Background(Protocol):
    """Work beside the handler."""

    async def run(self) -> None:
        """Works until cancelled. An error restarts the worker."""

    async def run_once(self) -> bool:
        """Does work that is due, and returns whether there was any. A harness calls it while `run` runs."""

    def update_gauges(self, counters: Counters) -> None:
        """Adds its state to the function's metrics."""
