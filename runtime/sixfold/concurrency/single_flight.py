"""A lock for work that concurrent callers share, such as opening a connection or refreshing a cache."""

from __future__ import annotations

import asyncio
from types import TracebackType


class SingleFlightLock:
    """A lock whose waiters raise the error of its holder. Use it with `async with`.

    With a plain lock, each waiter would repeat work that has just failed, so the last of 20 callers would wait for 20
    timeouts. Callers that arrive after the failure try again. A cancellation of the holder is not shared.
    """

    def __init__(self, shared: type[Exception] = Exception) -> None:
        """Creates the lock. Only errors of the type `shared` are passed to the waiters."""
        self._lock = asyncio.Lock()
        self._shared = shared
        self._failure_count = 0
        self._error: Exception | None = None

    async def __aenter__(self) -> None:
        failure_count = self._failure_count
        await self._lock.acquire()
        if self._error is not None and self._failure_count != failure_count:
            self._lock.release()
            raise self._error

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, self._shared):
            self._error = error
            self._failure_count += 1
        self._lock.release()
