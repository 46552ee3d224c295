"""A readers-writer lock for the calls of a process. It lets a call run alone, to see whether it ends the process."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from sixfold.machine import clock as clocks

WAIT_S = 10.0
"""How long a call first waits for the others to end, and how long new ones may start if they have not."""


class CallLock:
    """Knows the running handlers and steps of all functions of a process. None may start while it `is_locked`."""

    def __init__(self) -> None:
        self._calls: set[object] = set()
        self._lock = asyncio.Lock()
        self._idle = asyncio.Event()
        self._idle.set()
        self._requests = 0

    @property
    def is_locked(self) -> bool:
        return self._lock.locked()

    @property
    def is_requested(self) -> bool:
        """Whether a call runs alone, or waits to do so."""
        return self._requests > 0

    def add(self, call: object) -> None:
        """Notes that `call` starts."""
        self._calls.add(call)
        self._idle.clear()

    def discard(self, call: object) -> None:
        """Notes that `call` has ended, if it has started."""
        self._calls.discard(call)
        if not self._calls:
            self._idle.set()

    async def wait_until_unlocked(self) -> None:
        if self._lock.locked():
            async with self._lock:
                pass

    @contextlib.asynccontextmanager
    async def hold(self, clock: clocks.Clock) -> AsyncIterator[None]:
        """Waits until no call runs, and stays locked during the block.

        A running call may need one that cannot start. So the wait has breaks, and is twice as long after each.
        """
        wait_s = WAIT_S
        self._requests += 1
        try:
            while True:
                async with self._lock:
                    await clocks.wait_for_event(clock, self._idle, wait_s)
                    if not self._calls:
                        yield
                        return
                await clocks.wait_for_event(clock, self._idle, WAIT_S)
                wait_s *= 2
        finally:
            self._requests -= 1
