"""The writer's queue of appends, with its limits, its timeouts and the error that closes it."""

from __future__ import annotations

import asyncio
import collections
import math
from typing import Any

from sixfold_functions.volume.protocol.sequencer import Sequencer
from sixfold_functions.volume.settings import AppendResult, WriterSettings


class Deadlines:
    """Timeouts for many futures of one event loop, with a single timer for all of them.

    A writer waits once for each append. A timer for each would cost as much as the rest of the append, and
    `asyncio.timeout` several times as much.
    """

    def __init__(self) -> None:
        self._waiting: dict[float, collections.deque[tuple[float, asyncio.Future[Any]]]] = {}
        """Futures with their deadline, by timeout. Those with the same timeout end in the order in which they were
        added."""
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = math.inf

    def add(self, waiter: asyncio.Future[Any], timeout_s: float) -> None:
        """Makes the future `waiter` fail with TimeoutError if it has no result after `timeout_s`.

        Only one caller may await the future. Code that sets its result must first check `waiter.done()`.
        """
        waiting = self._waiting.get(timeout_s)
        if waiting is None:
            waiting = self._waiting[timeout_s] = collections.deque()
        while waiting and waiting[0][1].done():
            waiting.popleft()
        end_s = waiter.get_loop().time() + timeout_s
        waiting.append((end_s, waiter))
        if end_s < self._due_s:
            self._arm(waiter.get_loop(), end_s)

    def _arm(self, loop: asyncio.AbstractEventLoop, due_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._due_s = due_s
        self._timer = loop.call_at(due_s, self._expire, loop) if due_s < math.inf else None

    def _expire(self, loop: asyncio.AbstractEventLoop) -> None:
        for timeout_s, waiting in list(self._waiting.items()):
            while waiting and (waiting[0][1].done() or waiting[0][0] <= max(self._due_s, loop.time())):
                waiter = waiting.popleft()[1]
                if not waiter.done():
                    waiter.set_exception(TimeoutError())
                    # marks the exception as retrieved, in case the caller is cancelled at the same time
                    waiter.exception()
            if not waiting:
                del self._waiting[timeout_s]
        self._arm(loop, min((waiting[0][0] for waiting in self._waiting.values()), default=math.inf))

    def close(self) -> None:
        """Cancels all timeouts."""
        self._waiting.clear()
        if self._timer is not None:
            self._arm(asyncio.get_running_loop(), math.inf)


Waiter = asyncio.Future[AppendResult] | None


class AppendQueue:
    """Limits the appends that wait in `sequencer`, and fails them after their deadline or the writer's failure."""

    def __init__(self, sequencer: Sequencer[Waiter], settings: WriterSettings) -> None:
        self.failure: Exception | None = None
        self.overhead_bytes = 0
        """Bytes that encryption has added to each record."""
        self.deadlines = Deadlines()
        self._sequencer = sequencer
        self._settings = settings
        self._has_capacity = asyncio.Event()

    def close(self) -> None:
        """Cancels the timeouts of the waiting appends."""
        self.deadlines.close()

    def fail(self, error: Exception) -> None:
        """Makes all waiting and later appends fail. The first `error` counts."""
        if self.failure is None:
            self.failure = error
        for append in self._sequencer.list_unfinished():
            if append.waiter is not None and not append.waiter.done():
                append.waiter.set_exception(self.failure)
        self._has_capacity.set()

    def check_failure(self) -> None:
        """Raises the error that was passed to `fail`, if there is one."""
        if self.failure is not None:
            raise self.failure

    async def wait_for_capacity(self) -> None:
        """Waits until the queue has room for another append. Raises the writer's error if it failed."""
        while self.is_full():
            self.check_failure()
            self._has_capacity.clear()
            await self._has_capacity.wait()

    def is_full(self) -> bool:
        """Whether a new append must wait for capacity."""
        count, size = self._sequencer.count_waiting()
        return count >= self._settings.waiting_max or size >= self._settings.waiting_bytes_max

    def signal_capacity(self) -> None:
        """Wakes the callers of `wait_for_capacity` if the queue has room."""
        if not self._has_capacity.is_set() and not self.is_full():
            self._has_capacity.set()
