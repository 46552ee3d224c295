"""The public API as users type it. Checked by mypy, never run."""

from __future__ import annotations

import operator
from collections.abc import AsyncIterator, Awaitable
from decimal import Decimal
from pathlib import Path
from typing import Any, assert_type

from sixfold import (
    App,
    ClosedWindow,
    Context,
    Event,
    Function,
    PermanentError,
    Publisher,
    Retry,
    Session,
    SyncContext,
    TemporaryError,
    Tumbling,
    function,
)
from sixfold.bus import Bus, Position, open_bus
from sixfold.operations.replay.invoke import Invocation, invoke
from sixfold.process import Process
from sixfold.testing import Harness, ManualClock
from sixfold.worker.failures.dead_letters import DeadLetter


class Placed(Event, key="order_id", topic="orders", version=2, compatibility="BACKWARD"):
    """An event with every option."""

    order_id: str
    amount_cents: int = 0


class Accepted(Event):
    """An event with none."""

    order_id: str


# Event classes are keyword-only and frozen, and their fields keep their types.
placed = Placed(order_id="o-1")
assert_type(placed.amount_cents, int)
assert_type(Placed.__event__.topic, str)
Placed("o-1")  # type: ignore[call-arg]
Placed(order_id=1)  # type: ignore[arg-type]
placed.order_id = "o-2"  # type: ignore[misc]


@function(on=Placed, emits=[Accepted])
async def accept(order: Placed, ctx: Context) -> None:
    """An async handler."""
    ctx.emit(Accepted(order_id=order.order_id))
    table = ctx.table("orders")
    table.put(order.order_id, {"cents": order.amount_cents})
    assert_type(await table.get(order.order_id), Any | None)
    totals = ctx.table("totals", int)
    assert_type(await totals.get(order.order_id), int | None)
    assert_type(await totals.get(order.order_id, 0), int)
    assert_type(await totals.scan(order.order_id), list[tuple[str, int]])
    assert_type(ctx.event_id, str)
    assert_type(ctx.data_dir, Path)
    assert_type(await ctx.resource(open_store), Store)
    assert_type(await ctx.resource(open_store_slowly), Store)


@function(
    on=[Placed, Accepted],
    name="orders.audit",
    ordering="key",
    concurrency=8,
    retry=Retry(attempts_max=3, backoff_s=1.0),
    timeout_s=5.0,
)
def audit(event: Placed | Accepted, ctx: SyncContext) -> int:
    """A plain handler with options."""
    assert_type(ctx.table("totals", int).get(event.order_id, 0), int)
    assert_type(ctx.resource(open_store_slowly), Store)
    assert_type(ctx.resource(yield_store), Store)
    if ctx.attempt > 2:
        raise PermanentError("no")
    raise TemporaryError("later", delay_s=3.0)


@function(on=Placed, ordering="sideways")  # type: ignore[call-overload, untyped-decorator]
async def sideways(order: Placed, ctx: Context) -> None:
    """An order that does not exist."""


class Store:
    """Something shared."""


def open_store(process: Process) -> Store:
    """Opened at once."""
    return Store()


async def open_store_slowly(process: Process) -> Store:
    """Opened with waiting."""
    return Store()


async def yield_store() -> AsyncIterator[Store]:
    """Closed after its `yield`."""
    yield Store()


@function()
async def bare(order: Placed, ctx: Context) -> Accepted:
    """Declared by its annotations."""
    assert_type(await ctx.resource(yield_store), Store)
    return Accepted(order_id=order.order_id)


assert_type(bare.name, str)


# A decorated handler stays callable with its own types, and is a declaration.
async def direct(ctx: Context, sync_ctx: SyncContext) -> None:
    """Calling it calls the handler."""
    await accept(placed, ctx)
    assert_type(audit(placed, sync_ctx), int)
    await accept("not an order", ctx)  # type: ignore[arg-type]
    assert_type(accept.name, str)
    assert_type(accept.on, tuple[type[Event], ...])
    awaitable: Awaitable[None] = accept(placed, ctx)
    await awaitable


declared: Function[[Placed, SyncContext], int | Any] = audit
app = App("orders", functions=(accept, audit))


async def publishing() -> None:
    """A bus by URL, a publisher on it."""
    bus: Bus = open_bus("embedded:", data_dir=Path(".sixfold"))
    async with bus:
        positions = await Publisher(bus, source="/shop").publish(placed, Accepted(order_id="o-1"))
        assert_type(positions, list[Position])


async def testing() -> None:
    """The harness hands out what a test asserts on."""
    async with Harness(accept, audit, clock=ManualClock()) as harness:
        await harness.publish(placed)
        await harness.until_idle()
        assert_type(await harness.emitted(Accepted), list[Accepted])
        assert_type(await harness.dead_letters(accept), list[DeadLetter])
        assert_type(await invoke(accept, placed, process=harness.process), Invocation)
        await harness.emitted(str)  # type: ignore[type-var]


# A window has the type of its aggregate, and its result is any value.
SUMS = Tumbling(
    name="sums", size_s=60, grace_s=0, initial=0, add=operator.add, result=lambda w: {"n": assert_type(w.value, int)}
)
LISTS = Session(
    name="lists",
    gap_s=60,
    grace_s=0,
    initial=[],
    value_type=list[Decimal],
    add=lambda old, new: [*old, new],
    merge=operator.add,
)


def to_text(window: ClosedWindow[str]) -> str:
    return window.value


Tumbling(name="other", size_s=60, grace_s=0, initial=0, add=operator.add, result=to_text)  # type: ignore[arg-type]


async def add_async(ctx: Context) -> None:
    assert_type(await ctx.window(SUMS).add("key", 0, 1), int)
    assert_type((await ctx.window(LISTS).get("key"))[0].value, list[Decimal])


def add_plain(ctx: SyncContext) -> None:
    assert_type(ctx.window(SUMS).add("key", 0, 1), int)
