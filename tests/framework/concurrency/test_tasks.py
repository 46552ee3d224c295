"""Tasks end before their owner continues, and a cancellation of the owner is never lost."""

from __future__ import annotations

import asyncio

import pytest

from sixfold.concurrency.tasks import cancel_and_wait, race, shield


class SlowCleanup:
    """Work that never ends by itself. Its cleanup lasts until `may_end` is set, even if it is cancelled again."""

    def __init__(self) -> None:
        self.is_cleaning = asyncio.Event()
        self.may_end = asyncio.Event()
        self.has_ended = False

    async def run(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.is_cleaning.set()
            try:
                await self.may_end.wait()
            finally:
                await self.may_end.wait()
                self.has_ended = True


async def fail_in_cleanup(message: str) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        raise ValueError(message)


@pytest.mark.parametrize("way", ["cancel_and_wait", "reraise", "race"])
async def test_a_cancellation_of_the_caller_is_raised_after_the_cleanup(way: str) -> None:
    work = SlowCleanup()

    async def call() -> None:
        if way == "race":
            await race(work.run(), asyncio.sleep(0))
            return
        task = asyncio.create_task(work.run())
        await asyncio.sleep(0)
        await cancel_and_wait(task, reraise=way == "reraise")

    caller = asyncio.create_task(call())
    await work.is_cleaning.wait()
    caller.cancel()
    asyncio.get_running_loop().call_soon(work.may_end.set)
    with pytest.raises(asyncio.CancelledError):
        await caller
    assert work.has_ended


async def test_errors_of_cancelled_tasks_are_raised_only_on_request() -> None:
    tasks = [asyncio.create_task(fail_in_cleanup(message)) for message in ("first", "second")]
    sleep_task = asyncio.create_task(asyncio.sleep(3600))
    await asyncio.sleep(0)
    await cancel_and_wait(sleep_task, *tasks)
    await cancel_and_wait(sleep_task, reraise=True)
    with pytest.raises(ValueError, match="first"):
        await cancel_and_wait(sleep_task, *tasks, reraise=True)


async def test_a_race_has_the_outcome_of_the_first_coroutine_that_ends() -> None:
    async def fail() -> None:
        raise KeyError("winner")

    assert await race(fail_in_cleanup("loser"), asyncio.sleep(0, "a"), asyncio.sleep(0, "b")) == "a"
    with pytest.raises(KeyError, match="winner"):
        await race(fail_in_cleanup("loser"), fail())


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_shielded_error_goes_to_its_waiter_and_not_to_the_log(is_cancelled: bool) -> None:
    loop = asyncio.get_running_loop()
    logged = []
    loop.set_exception_handler(lambda _, context: logged.append(context))
    inner = loop.create_future()
    outer = shield(inner)
    if is_cancelled:
        outer.cancel()
        await asyncio.wait([outer])
    inner.set_exception(KeyError())
    await asyncio.wait([inner, outer])
    assert isinstance((inner if is_cancelled else outer).exception(), KeyError)
    assert not logged
