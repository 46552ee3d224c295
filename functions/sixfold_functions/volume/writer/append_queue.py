"""The writer's queue of appends, with limits, timeouts and errors for the callers."""

from __future__ import annotations

import abc
import asyncio
import collections
import functools
import math
from collections.abc import Sequence
from types import TracebackType
from typing import Any, Self

from sixfold import clock as clocks
from sixfold_functions.volume import errors
from sixfold_functions.volume.protocol import placement, sequencer
from sixfold_functions.volume.settings import AppendResult, WriterSettings, writer_settings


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


class ChangeSignal(asyncio.Event):
    """An asyncio event for repeated notifications: the method `next` always waits for a new call of `set()`."""

    async def next(self) -> None:
        """Waits for the next call of `set`. Earlier calls do not count."""
        self.clear()
        await self.wait()


class AppendQueue(abc.ABC):
    """Base class of a volume's writer: accepts appends until the writer fails.

    Use it as an async context manager. At the start of the block, it takes over the volume from earlier writers.
    """

    def __init__(self, *, volume: str, name: str, clock: clocks.Clock | None, settings: WriterSettings | None) -> None:
        self.volume = volume
        self.name = name  # the writer's name, for messages
        self.clock = clock or clocks.SystemClock()
        self.settings = settings or writer_settings()
        self.topics = placement.topics(volume)
        self.sequencer: sequencer.Sequencer[Waiter] = sequencer.Sequencer(self.settings.limits)
        self.changed = ChangeSignal()
        """Set at each acknowledgement of a storage node, and at each tick of the writer."""
        self.failure: Exception | None = None
        self.replied_offset = 0  # next offset of `volume.append` to read; all requests before it have been processed
        self.recovered = asyncio.Event()
        """Set once this writer has taken over the volume and knows which append requests earlier writers processed."""
        self._pumping = False
        self._has_capacity = asyncio.Event()
        self._deadlines = Deadlines()
        self._tasks: list[asyncio.Task[None]] = []

    @functools.cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # once, because each call makes a system call in Python 3.11

    @property
    def durable_lsn(self) -> int:
        """LSN up to which all records are durable."""
        return self.sequencer.durable_lsn

    # -- start and stop -------------------------------------------------------------------------------------------

    @abc.abstractmethod
    async def start(self) -> None:
        """Starts to take over the volume from earlier writers. Call the method `wait_until_ready` to wait for the end."""

    @abc.abstractmethod
    async def close(self) -> None:
        """Announces which appends are durable, then stops. Waiting appends fail with an unknown outcome."""

    @abc.abstractmethod
    def _is_established(self) -> bool:
        """Whether this writer has taken over the volume."""

    @abc.abstractmethod
    def _quorum_lost_error(self, problem: str, *, since: float, outcome: str) -> errors.QuorumLostError:
        """Creates the error for an operation that timed out while it waited for a quorum of storage nodes.

        The message names the nodes that have sent an acknowledgement after the time `since`.
        """

    @abc.abstractmethod
    def _pump(self) -> None:
        """Sends waiting appends as far as the limits allow."""

    async def __aenter__(self) -> Self:
        await self.start()
        try:
            async with asyncio.timeout(self.settings.takeover_timeout_s):
                await self.wait_until_ready()
        except TimeoutError:
            await self.close()
            problem = f"the writer could not take over the volume within {self.settings.takeover_timeout_s:g} s"
            raise self._quorum_lost_error(problem, since=0.0, outcome="Nothing was changed.") from None
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def wait_until_ready(self) -> None:
        """Waits until this writer has taken over the volume. Raises the writer's error if it failed."""
        while not self._is_established():
            self._check_failure()
            await self.wait_change()
        self._check_failure()

    async def wait_change(self) -> None:
        """Waits until a storage node sends an acknowledgement, or until the writer's periodic timer fires."""
        await self.changed.next()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error if isinstance(error, Exception) else errors.VolumeError(repr(error)))

    def start_task(self, task: asyncio.Task[None]) -> None:
        """Adds a task of this writer. The task ends with the writer, and the writer fails if the task fails."""
        self._tasks.append(task)
        task.add_done_callback(self._on_task_done)

    async def _stop_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._deadlines.close()

    def fail(self, error: Exception) -> None:
        """Stops the writer with `error`, which all waiting callers receive."""
        if self.failure is None:
            self.failure = error
        for append in self.sequencer.unfinished():
            if append.waiter is not None and not append.waiter.done():
                append.waiter.set_exception(self.failure)
        self.changed.set()
        self._has_capacity.set()

    def _check_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    # -- appends ---------------------------------------------------------------------------------------------------

    async def append(self, records: Sequence[bytes], *, timeout_s: float | None = None) -> AppendResult:
        """Appends `records` as one unit. Returns once they are durable: fsynced by four nodes.

        Raises VolumeLimitError (nothing was written), or QuorumLostError or StaleWriterError (not acknowledged; the
        message says whether the records may still become durable).
        """
        if rejection := self.settings.limits.rejection_reason(records):
            raise errors.VolumeLimitError(rejection)
        waiter: asyncio.Future[AppendResult] = self._loop.create_future()
        # Not `Append[Waiter](…)`: the subscript would take twice as long as everything else in this call.
        append: sequencer.Append[Waiter] = sequencer.Append(records, waiter)
        timeout_s = remaining_s = self.settings.append_timeout_s if timeout_s is None else timeout_s
        try:
            if self._is_full():
                started_at = self.clock.monotonic()
                async with asyncio.timeout(timeout_s):
                    await self.wait_for_capacity()
                remaining_s = timeout_s - (self.clock.monotonic() - started_at)
            self.offer(append)
            self._deadlines.add(waiter, remaining_s)
            return await waiter
        except TimeoutError:
            self.sequencer.withdraw(append)
            outcome = (
                "None of its records was written."
                if not append.batched_count
                else f"It was not acknowledged, but LSNs {append.first_lsn} to {append.last_lsn} may still become "
                "durable."
            )
            problem = f"an append is not durable after {timeout_s:g} s"
            raise self._quorum_lost_error(problem, since=self.clock.monotonic() - timeout_s, outcome=outcome) from None

    def rejection_reason(self, records: Sequence[bytes]) -> str:
        """Why `records` cannot be appended; empty if they can."""
        return self.settings.limits.rejection_reason(records)

    async def wait_for_capacity(self) -> None:
        """Waits until the queue has room for another append. Raises the writer's error if it failed."""
        while self._is_full():
            self._check_failure()
            self._has_capacity.clear()
            await self._has_capacity.wait()

    def _is_full(self) -> bool:
        count, size = self.sequencer.waiting()
        return count >= self.settings.waiting_max or size >= self.settings.waiting_bytes_max

    def _signal_capacity(self) -> None:
        if not self._has_capacity.is_set() and not self._is_full():
            self._has_capacity.set()

    def offer(self, append: sequencer.Append[Waiter]) -> None:
        """Queues an append. It is sent with the next batch."""
        if self.failure is not None:
            raise self.failure
        self.sequencer.offer(append)
        if not self._pumping:
            self._pump_soon()

    def _pump_soon(self) -> None:
        """Sends waiting appends in the next turn of the event loop, so that more appends can join the batch."""
        if not self._pumping:
            self._pumping = True
            self._loop.call_soon(self._pump)
