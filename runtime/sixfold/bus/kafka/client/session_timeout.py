"""Extends the session of a group member whose own process keeps it from sending heartbeats.

Heartbeats need Python's interpreter lock. If native code holds the lock for a whole session, the member loses its
partitions before it can commit, and the same event would end each later session too. But the partitions of a dead member
wait for a whole session. So it is long only in a process that has needed that.
"""

from __future__ import annotations

import asyncio

import structlog

from sixfold.bus.base import FatalBusError
from sixfold.machine import clock as clocks

GROWTH_FACTOR = 5
"""The default session then outlasts the time after which a blocked process is replaced (`worker/lifecycle.py`)."""
EXTENDED_S_MAX = 1800.0
"""The most that brokers allow by default (`group.max.session.timeout.ms`)."""
BLOCKED_SHARE = 1 / 3
"""The process, and not the network, has ended a session if it was blocked for this share of it."""
_TICK_S = 1.0
_USUAL_DELAY_S = 0.05
_CURE = (
    "if its handler holds Python's interpreter lock in a long call of native code, run that call in another process, "
    "for example with cpu_bound=True, or raise SIXFOLD_KAFKA_SESSION_TIMEOUT_S"
)


class BlockedTime:
    """Adds up how long the event loop could not run, from the delays of a timer."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._total_s = 0.0
        self._schedule()

    def measure_s(self) -> float:
        return self._total_s + max(0.0, self._loop.time() - self._due_s - _USUAL_DELAY_S)

    def close(self) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        now_s = self._loop.time()
        self._due_s = now_s + clocks.compute_tick_delay_s(now_s, _TICK_S)
        self._timer = self._loop.call_at(self._due_s, self._on_tick)

    def _on_tick(self) -> None:
        self._total_s = self.measure_s()
        self._schedule()


def select_next_s(group: str, timeout_s: float, blocked_s: float) -> float:
    """Returns the timeout that follows an ended session. `blocked_s` counts from its last heartbeat.

    Raises FatalBusError if the process has outlasted the longest session.
    """
    if blocked_s < BLOCKED_SHARE * timeout_s:
        return timeout_s
    problem = f"the process was blocked for {blocked_s:.0f} s, so its session of {timeout_s:g} s on Kafka has ended"
    if timeout_s >= EXTENDED_S_MAX:
        raise FatalBusError(f"{group}: {problem}; {_CURE}")
    extended_s = min(GROWTH_FACTOR * timeout_s, EXTENDED_S_MAX)
    structlog.get_logger().error(
        f"{problem}; uncommitted events are handled again, with a longer session",
        action="session.extended",
        function=group,
        session_timeout_s=extended_s,
        fix=_CURE,
    )
    return extended_s
