"""Ends tasks in an orderly way. A cancellation of the caller is always raised, after the tasks have ended."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import Any


async def race[T](*coroutines: Coroutine[Any, Any, T]) -> T:
    """Runs coroutines until the first one ends, and cancels the others. Returns its result or raises its error.

    If several end at the same time, the earliest argument wins.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        await cancel_and_wait(*tasks)


async def cancel_and_wait(*tasks: asyncio.Future[Any], reraise: bool = False) -> None:
    """Cancels `tasks` and waits until all have ended. If the caller is cancelled meanwhile, cancels them again.

    Their errors are discarded. With `reraise`, raises the error of the earliest argument that has failed.
    """
    for task in tasks:
        task.cancel()
    if not tasks:
        return
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    if reraise:
        for outcome in outcomes:
            if isinstance(outcome, BaseException) and not isinstance(outcome, asyncio.CancelledError):
                raise outcome


def shield[T](awaitable: Awaitable[T]) -> asyncio.Future[T]:
    """As `asyncio.shield`, which in Python 3.14 logs an error after a cancellation, even if other code handles it."""
    inner = asyncio.ensure_future(awaitable)
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def forward(_: object) -> None:
        if outer.done():
            return
        if inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    inner.add_done_callback(forward)
    outer.add_done_callback(lambda _: inner.remove_done_callback(forward))
    return outer


def discard_error(task: asyncio.Future[Any]) -> None:
    """Retrieves the exception of a finished task, so that asyncio does not warn if no caller awaits the task."""
    if not task.cancelled():
        task.exception()
