"""A context that outlives its handler call rejects each change, because nothing would commit it."""

from __future__ import annotations

import asyncio
import datetime
import operator
from collections.abc import Callable
from typing import Any

import pytest
from tests.framework.sample_events import ONE, Order
from tests.support.waiting import deliver

from sixfold import Batch, BatchContext, Context, Event, PermanentError, SyncContext, function
from sixfold.declaration.window_specs import Tumbling
from sixfold.errors import AttemptEndedError, DeclarationError
from sixfold.testing import Harness


class Noted(Event, topic="late.noted"):
    pass


def list_changes(ctx: Context | SyncContext) -> list[Callable[[], object]]:
    """Returns a call for each way to change something."""
    key = (ctx.record.key or b"").decode()
    table = ctx.table("opened")
    typed_table = ctx.table("opened", int)
    return [
        lambda: table.put(key, 1),
        lambda: table.delete(key),
        lambda: typed_table.put(key, 1, ttl_s=60),
        lambda: ctx.table("unopened").put(key, 1),
        lambda: ctx.emit(Noted()),
        lambda: ctx.reply(Noted()),
        lambda: ctx.schedule(datetime.timedelta(hours=1), Noted()),
        lambda: ctx.unschedule(key),
    ]


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("kind", ["async", "plain", "batch"])
async def test_each_change_after_the_handlers_end_raises(kind: str, fails: bool) -> None:
    changes: list[Callable[[], object]] = []

    def handle_plain(order: Order, ctx: Any) -> None:
        changes.extend(list_changes(ctx))
        if fails:
            raise PermanentError("invalid")

    async def handle_async(order: Order, ctx: Context) -> None:
        handle_plain(order, ctx)

    async def handle_batch(orders: list[Order], ctx: BatchContext) -> None:
        handle_plain(orders[0], ctx[0])

    handlers: dict[str, Any] = {"async": handle_async, "plain": handle_plain, "batch": handle_batch}
    batch: Any = Batch(size=1) if kind == "batch" else None
    declare = function(
        on=Order, emits=Noted, replies=Noted, tables=["opened", "unopened"], batch=batch, delivery="effectively-once"
    )
    declared = declare(handlers[kind])
    async with Harness(declared, topics=ONE) as harness:
        await deliver(harness, Order(number=1))
        assert len(await harness.dead_letters(declared)) == fails
        assert changes
        for change in changes:
            with pytest.raises(AttemptEndedError):
                change()


async def test_a_batch_that_has_ended_rejects_failures_and_changes_of_unused_records() -> None:
    contexts: list[BatchContext] = []

    @function(on=Order, emits=Noted, batch=Batch(size=1), delivery="at-least-once")
    async def keep(orders: list[Order], ctx: BatchContext) -> None:
        contexts.append(ctx)

    async with Harness(keep, topics=ONE) as harness:
        await deliver(harness, Order(number=1))
        [ctx] = contexts
        with pytest.raises(AttemptEndedError):
            ctx[0].emit(Noted())
        with pytest.raises(AttemptEndedError):
            ctx.fail(0, PermanentError("invalid"))


async def test_a_task_that_the_handler_did_not_await_cannot_add_to_a_window() -> None:
    sums = Tumbling(name="sums", size_s=60, grace_s=0, initial=0, add=operator.add)
    tasks: list[asyncio.Task[Any]] = []

    @function(on=Order, windows=[sums])
    async def add(order: Order, ctx: Context) -> None:
        key = (ctx.record.key or b"").decode()
        tasks.append(asyncio.create_task(ctx.window(sums).add(key, ctx.record.timestamp_ms, 1)))

    async with Harness(add, topics=ONE) as harness:
        with pytest.raises(DeclarationError, match="await ctx"):
            await deliver(harness, Order(number=1))
        with pytest.raises(AttemptEndedError):
            await tasks[0]
