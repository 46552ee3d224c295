"""Matches replies to the requests that wait for them, for clients that read all replies in one task."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator


class PendingReplies[T]:
    """The requests that wait for a reply, by id. The first outcome of a request counts; other ids are ignored."""

    def __init__(self) -> None:
        self._futures: dict[str, asyncio.Future[T]] = {}
        self._filters: dict[str, Callable[[T], bool]] = {}

    def __len__(self) -> int:
        return len(self._futures)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._futures

    @contextlib.contextmanager
    def expect(self, request_id: str, *, accept: Callable[[T], bool] | None = None) -> Iterator[asyncio.Future[T]]:
        """Yields the future of the reply, and removes the request after the block. Send the request in the block.

        Replies for which `accept` returns false are ignored. If `accept` raises an error, the request fails with it.
        """
        future = self._futures[request_id] = asyncio.get_running_loop().create_future()
        if accept is not None:
            self._filters[request_id] = accept
        try:
            yield future
        finally:
            self._futures.pop(request_id, None)
            self._filters.pop(request_id, None)

    def resolve(self, request_id: str, reply: T) -> None:
        """Passes `reply` to the request that waits for it."""
        future = self._futures.get(request_id)
        if future is None or future.done():
            return
        accept = self._filters.get(request_id)
        try:
            if accept is None or accept(reply):
                future.set_result(reply)
        except Exception as error:  # it must not end the task that reads the replies of all requests
            future.set_exception(error)

    def fail(self, request_id: str, error: Exception) -> None:
        """Makes a waiting request raise `error`."""
        future = self._futures.get(request_id)
        if future is not None and not future.done():
            future.set_exception(error)

    def cancel_all(self) -> None:
        """Cancels all waiting requests."""
        for future in self._futures.values():
            future.cancel()

    def fail_all(self, error: Exception) -> None:
        """Makes all waiting requests raise `error`."""
        for request_id in self._futures:
            self.fail(request_id, error)
