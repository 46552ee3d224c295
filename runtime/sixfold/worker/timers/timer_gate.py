"""Holds back a function's due timers until the functions in its `awaits` have handled what came before them."""

from __future__ import annotations

import structlog

from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.worker.timers.upstream_monitor import UpstreamMonitor

POLL_S_MAX = 0.1
"""Longest wait between two checks of the awaited functions."""
WAITING_REPORT_S = 5.0
"""A wait is reported after this time. The log repeats it whenever the wait has doubled."""


class TimerGate:
    """Asks the bus only while a timer is due. One answer serves all timers that were due before the question."""

    def __init__(self, function: AnyFunction, process: Process, bus_clock: clocks.Clock) -> None:
        self.is_closed = False
        """Whether due timers wait for a function that has unhandled records."""
        self.waiting_for = ""
        """The function and partition for which they have waited for long; empty otherwise."""
        self._clock = process.clock
        self._bus_clock = bus_clock
        self._monitor = UpstreamMonitor(function.awaits, process.require_bus(), bus_clock, POLL_S_MAX, self._on_waiting)
        self._log = structlog.get_logger().bind(function=function.name)
        self._mark_ms = 0
        self._started_s = 0.0
        self._log_after_s = WAITING_REPORT_S

    async def wait_for(self, due_ms: int) -> int:
        """Waits until a timer that was due at `due_ms` may fire. Returns the time up to which all may. Raises BusError."""
        now_ms = clocks.now_ms(self._clock)
        if due_ms <= self._mark_ms <= now_ms:  # the clock may have been set back
            return self._mark_ms
        self._started_s = self._bus_clock.monotonic()
        self._log_after_s = WAITING_REPORT_S
        try:
            await self._monitor.wait_for(now_ms)
            if self.waiting_for:
                self._log.info("timers fire again", action="timers.resumed")
        finally:
            self.is_closed = False
            self.waiting_for = ""
        self._mark_ms = now_ms
        return now_ms

    def _on_waiting(self, obstacle: str) -> None:
        self.is_closed = True
        waiting_s = self._bus_clock.monotonic() - self._started_s
        if waiting_s >= WAITING_REPORT_S:
            self.waiting_for = obstacle
        if waiting_s >= self._log_after_s:
            self._log_after_s *= 2
            self._log.warning(
                f"due timers wait for {obstacle}, because an earlier event may be there; if this position does not "
                "move, check that the function runs and is not paused, and that the topic has no open transaction",
                action="timers.waiting",
                waiting_s=round(waiting_s),
            )
