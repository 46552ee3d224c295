"""Limits the simultaneous calls of handlers and steps that share something, such as the connections of an inbox.

A call waits in the event loop, before its hooks and its time limit start. So it holds no thread and no connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from concurrent import futures
from typing import Any, NamedTuple

from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.resources import FunctionResources
from sixfold.process import Process

_ATTRIBUTE = "__sixfold_call_limit__"


class CallLimit(NamedTuple):
    """All calls of a process with an equal limit share it."""

    key: Hashable
    calls_max: int


FindLimit = Callable[[AnyFunction, FunctionResources], CallLimit]


def set_limit(handler: Callable[..., Any], find_limit: FindLimit) -> None:
    """Limits the calls of `handler`, also below a decorator that uses `functools.wraps`."""
    setattr(handler, _ATTRIBUTE, find_limit)


def has_limit(handler: Callable[..., Any]) -> bool:
    return hasattr(handler, _ATTRIBUTE)


class Permit:
    """Allows one call."""

    def __init__(self, semaphore: asyncio.Semaphore) -> None:
        self._semaphore = semaphore

    def release(self, thread: futures.Future[Any] | None) -> None:
        """Lets the next call start. If the call's `thread` has outlived its attempt, that happens at its end."""
        if thread is None or thread.done():
            self._semaphore.release()
        else:
            ended = asyncio.gather(asyncio.wrap_future(thread), return_exceptions=True)
            ended.add_done_callback(lambda _: self._semaphore.release())


async def acquire(handler: Callable[..., Any], function: AnyFunction, process: Process) -> Permit:
    """Waits until the limit of `handler` allows a call. Raises the errors of its `FindLimit`."""
    find_limit: FindLimit = getattr(handler, _ATTRIBUTE)
    limit = find_limit(function, await process.resources.get(FunctionResources))
    semaphores = await process.resources.get(_create_semaphores)
    semaphore = semaphores.setdefault(limit, asyncio.Semaphore(limit.calls_max))
    await semaphore.acquire()
    return Permit(semaphore)


def _create_semaphores(_process: Process) -> dict[CallLimit, asyncio.Semaphore]:
    return {}
