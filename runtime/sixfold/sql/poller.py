"""`Poller`: repeats work on the user's database, and notices when that makes no progress.

Drivers wait without a limit for a server that is gone, and a blocked thread cannot be interrupted. So a watchdog abandons
the task with its connection, and starts another one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager

from sixfold import errors
from sixfold.concurrency.backoff import Backoff
from sixfold.machine import clock as clocks
from sixfold.sql.database import Begin
from sixfold.sql.row_publisher import describe_error

TIMEOUT_S = 15.0
"""For the responses of the database within one poll."""
WATCH_INTERVAL_S = 1.0
STOP_TIMEOUT_S = 5.0
"""At a stop, the current poll gets this long, so that it leaves no write in flight."""
ABANDONED_MAX = 5
"""Each abandoned task keeps its connection until the driver returns."""


class Poller:
    """Calls `poll` again and again. That returns the seconds until its next call."""

    def __init__(
        self,
        open_database: Callable[[], AbstractAsyncContextManager[Begin]],
        poll: Callable[[Begin], Awaitable[float]],
        clock: clocks.Clock,
    ) -> None:
        self._open_database = open_database
        self._poll = poll
        self._clock = clock
        self._deadline_s: float | None = None
        self._activity = ""
        self.lock = asyncio.Lock()
        """Held during a poll."""
        self.error = ""
        """Of the last poll."""

    def describe_wait(self) -> str:
        """Says why no poll succeeds."""
        return self.error or self._activity or "the database does not respond"

    @contextlib.contextmanager
    def waiting(self, activity: str) -> Iterator[None]:
        """Suspends the time limit. A cancelled write to the bus could still arrive after the search for it."""
        self._deadline_s = None
        self._activity = activity
        try:
            yield
        finally:
            self._deadline_s = self._clock.monotonic() + TIMEOUT_S
            self._activity = ""

    async def run(self) -> None:
        """Polls until it is cancelled. Raises DeclarationError."""
        current = asyncio.create_task(self._repeat())
        abandoned: set[asyncio.Task[None]] = set()
        try:
            while not current.done():
                await asyncio.wait([current], timeout=WATCH_INTERVAL_S)
                is_late = self._deadline_s is not None and self._clock.monotonic() > self._deadline_s
                if is_late and len(abandoned) < ABANDONED_MAX:
                    self.error = f"the database has not responded for {TIMEOUT_S:g} s"
                    self.lock = asyncio.Lock()
                    current.cancel()
                    abandoned.add(current)
                    current.add_done_callback(abandoned.discard)
                    current = asyncio.create_task(self._repeat())
            current.result()
        finally:
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(STOP_TIMEOUT_S), self.lock:
                        pass
            finally:
                await _stop({current, *abandoned})

    async def _repeat(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        backoff = Backoff(0.1, 2.0)
        async with self._open_database() as begin:
            while not task.cancelling():  # a failed rollback replaces the CancelledError
                try:
                    async with self.lock:
                        self._deadline_s = self._clock.monotonic() + TIMEOUT_S
                        delay_s = await self._poll(begin)
                    backoff.reset()
                    self.error = ""
                except errors.DeclarationError:
                    raise
                except Exception as error:  # drivers have no common class of errors
                    self.error = describe_error(error)
                    delay_s = backoff.next_delay_s()
                if not task.cancelling():
                    self._deadline_s = None
                    await self._clock.sleep(delay_s)


async def _stop(tasks: set[asyncio.Task[None]]) -> None:
    """Cancels `tasks` until they end, because a rollback can hang too."""
    while tasks:
        for task in tasks:
            task.cancel()
        ended, tasks = await asyncio.wait(tasks, timeout=WATCH_INTERVAL_S)
        await asyncio.gather(*ended, return_exceptions=True)  # otherwise asyncio logs their errors
