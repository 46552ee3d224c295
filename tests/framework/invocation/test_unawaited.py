"""A call that was not awaited never counts as done."""

# mypy: disable-error-code="unused-coroutine, truthy-bool, operator, attr-defined"

from __future__ import annotations

import asyncio
import contextlib
import gc
import operator
from collections.abc import AsyncIterator, Awaitable, Iterator
from typing import Any

import pytest
from tests.support.workflow_driver import Driver, Order

from sixfold import (
    Batch,
    BatchContext,
    Context,
    Event,
    PermanentError,
    Run,
    RunStuckError,
    StepContext,
    SyncContext,
    Tumbling,
    function,
    workflow,
)
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import DeclarationError
from sixfold.testing import Harness
from sixfold.workflows.failures import StuckError

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

MINUTES = Tumbling(name="minutes", size_s=60, grace_s=0, initial=0, add=operator.add)


class Visit(Event, topic="unawaited.visits", key="page"):
    page: str = "a"


class Counted(Event, topic="unawaited.counted"):
    pass


@pytest.fixture(autouse=True)
def collect_coroutines() -> Iterator[None]:
    """A coroutine in a cycle would warn during a later test."""
    yield
    gc.collect()


async def post() -> None:
    pass


def open_client() -> str:
    return "client"


async def use_as_condition(visit: Visit, ctx: Context) -> Counted | None:
    return None if ctx.table("seen").get(visit.page) else Counted()


async def keep_in_variable(visit: Visit, ctx: Context) -> Counted | None:
    rows = ctx.table("seen").scan(visit.page)
    return Counted() if rows else None


async def keep_own_in_variable(visit: Visit, ctx: Context) -> Counted | None:
    is_posted = post()
    return Counted() if is_posted else None


async def keep_foreign_in_variable(visit: Visit, ctx: Context) -> Counted:
    _ = asyncio.Event().wait()
    return Counted()


async def use_in_sum(visit: Visit, ctx: Context) -> None:
    ctx.table("seen").put(visit.page, ctx.table("seen").get(visit.page, 0) + 1)


async def read_attribute(visit: Visit, ctx: Context) -> None:
    client = ctx.resource(open_client)
    client.upper()


async def read_window(visit: Visit, ctx: Context) -> None:
    ctx.window(MINUTES).get(visit.page)


async def post_in_task(visit: Visit, ctx: Context) -> None:
    async def notify() -> None:
        post()

    await asyncio.gather(notify())


def post_in_thread(visit: Visit, ctx: SyncContext) -> Counted:
    post()
    return Counted()


async def expect_stop(declared: AnyFunction, message: str) -> None:
    async with Harness(declared, events=[Counted]) as harness:
        await harness.publish(Visit())
        with pytest.raises(DeclarationError, match=message):
            await harness.until_idle()
        assert not await harness.emitted(Counted)


@pytest.mark.parametrize(
    ("handler", "call"),
    [
        (use_as_condition, "ctx.table.*get"),
        (keep_in_variable, "ctx.table.*scan"),
        (keep_own_in_variable, "post"),
        (keep_foreign_in_variable, "Event.wait"),
        (use_in_sum, "ctx.table.*get"),
        (read_attribute, "ctx.resource"),
        (read_window, "ctx.window.*get"),
        (post_in_task, "post"),
        (post_in_thread, "post"),
    ],
)
async def test_a_forgotten_await_stops_the_function(handler: Any, call: str) -> None:
    declared = function(emits=Counted, tables="seen", windows=MINUTES, resources=open_client)(handler)
    await expect_stop(declared, f"did not await {call}")


@pytest.mark.parametrize("uses_result", [False, True])
async def test_a_forgotten_await_stops_a_batch(uses_result: bool) -> None:
    @function(batch=Batch(window_s=0), tables="seen")
    async def count(visits: list[Visit], ctx: BatchContext) -> None:
        if uses_result:
            _ = ctx[0].table("seen").get("a") + 1
        ctx[0].table("seen").get("a")

    await expect_stop(count, r"count did not await ctx\.table")


async def test_a_forgotten_await_in_a_hook_stops_the_function() -> None:
    async def commit(visit: Visit, ctx: Context) -> AsyncIterator[None]:
        yield
        post()

    await expect_stop(function(on=Visit, name="f", around=commit)(lambda visit, ctx: None), "did not await post")


async def test_a_hook_sees_the_error_before_it_commits() -> None:
    commits = []

    async def commit(visit: Visit, ctx: Context) -> AsyncIterator[None]:
        yield
        commits.append(visit)

    await expect_stop(function(around=commit)(post_in_task), "did not await post")
    assert not commits


async def test_a_returned_list_of_coroutines_stops_the_function() -> None:
    await expect_stop(function(on=Visit, name="f")(lambda visit, ctx: [post()]), "await it")


async def test_correct_code_is_not_reported() -> None:
    async def wait_for_turn(call: Awaitable[None]) -> None:
        await asyncio.Event().wait()
        await call

    @function(tables="seen")
    async def count(visit: Visit, ctx: Context) -> Counted:
        gc.collect()
        await asyncio.create_task(ctx.table("seen").get("a"))
        for call in (ctx.table("seen").get("a"), wait_for_turn(post())):
            task = asyncio.create_task(call)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        cycle: list[object] = [ctx.resource(open_client)]  # as another call could have left it
        cycle.append(cycle)
        del cycle
        gc.collect()
        return Counted()

    async with Harness(count) as harness:
        await harness.publish(Visit())
        await harness.until_idle()
        assert await harness.emitted(Counted) == [Counted()]


async def test_an_error_before_an_await_stays_an_error_of_the_event() -> None:
    def reject() -> Awaitable[None]:
        raise PermanentError("invalid")

    @function(tables="seen")
    async def count(visit: Visit, ctx: Context) -> None:
        if ctx.record.offset == 0:
            await asyncio.gather(ctx.table("seen").get("a"), reject())

    async with Harness(count) as harness:
        await harness.publish(Visit(), Visit())
        await harness.until_idle()
        assert len(await harness.dead_letters(count)) == 1


async def drop_call(ctx: StepContext) -> None:
    post()


async def return_call(ctx: StepContext) -> Any:
    return post()


@pytest.mark.parametrize("charge", [drop_call, return_call])
async def test_a_step_with_a_forgotten_await_does_not_complete(charge: Any) -> None:
    @workflow(steps=[charge])
    async def pay(order: Order, run: Run) -> None:
        await run.step(charge)

    async with Harness(pay) as harness:
        handle = await harness.client.start(pay, Order())
        with pytest.raises(RunStuckError, match=r"the step .*-call did not await post"):
            await handle.result()


def test_a_body_that_does_not_await_a_step_is_stuck() -> None:
    @workflow(steps=[post])
    async def pay(order: Order, run: Run) -> None:
        run.step(post)

    with pytest.raises(StuckError, match=r"the body did not await run\.step"):
        Driver(pay).start()


def test_a_body_may_cancel_the_task_that_would_await_a_step() -> None:
    async def wait_for_turn(call: Awaitable[None]) -> None:
        await asyncio.sleep(60)
        await call

    @workflow(steps=[post])
    async def pay(order: Order, run: Run) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):
                await asyncio.gather(wait_for_turn(run.step(post)))

    driver = Driver(pay)
    driver.start()
    driver.fire_timer()
    assert driver.result is None
