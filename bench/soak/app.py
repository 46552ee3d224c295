"""Twenty functions over three topics, in the version of their event types that SOAK_VERSIONS names.

A handler writes a line to SOAK_CALLS when it is called and when it returns: function, event, attempt, and `begun` or
`done`.
"""

from __future__ import annotations

import os
import random
import time
from typing import Any

from sixfold import App, Batch, BatchContext, Context, Event, PermanentError, TemporaryError, function

ORDERS, PAYMENTS = map(int, os.environ.get("SOAK_VERSIONS", "1,1").split(","))
CALLS = os.environ.get("SOAK_CALLS", os.devnull)
BLOCK_S = 30.0
BAD = 997
FLAKY = 101
SLOW = 450
"""One event in so many can never be handled, fails at first, or blocks its handler."""


class Order(Event, topic="soak.orders", key="customer"):
    """Read by functions with tables, so its topic keeps its partitions."""

    customer: str
    number: int
    if ORDERS > 1:
        note: str | None = None


class Payment(Event, topic="soak.payments", key="customer"):
    """What is emitted for each order."""

    customer: str
    number: int
    if PAYMENTS > 1:
        cents: int = 0


class Click(Event, topic="soak.clicks", key="customer"):
    """Its topic gets more partitions."""

    customer: str
    number: int


def is_bad(number: int) -> bool:
    """Whether no attempt can handle the event."""
    return number % BAD == BAD // 2


def record_call(name: str, event: Any, attempt: int, phase: str) -> None:
    """Append one line, which is never torn."""
    line = f"{name} {type(event).__name__}-{event.number} {attempt} {phase}\n"
    descriptor = os.open(CALLS, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(descriptor, line.encode())
    os.close(descriptor)


def work(name: str, event: Any, attempt: int, *, blocks: bool = False) -> None:
    """What every handler does."""
    record_call(name, event, attempt, "begun")
    if is_bad(event.number):
        raise PermanentError("nobody can handle this")
    if event.number % FLAKY == 0 and attempt == 1:
        raise TemporaryError("once more")
    if blocks and event.number % SLOW == SLOW // 2:
        time.sleep(random.Random(event.number).uniform(1.0, BLOCK_S))
    record_call(name, event, attempt, "done")


def asynchronous(name: str, on: type[Event], **options: Any) -> Any:
    """A handler that blocks its event loop at times."""

    @function(on=on, name=name, **options)
    async def handler(event: Any, ctx: Context) -> None:
        work(name, event, ctx.attempt, blocks=True)

    return handler


def synchronous(name: str, on: type[Event], **options: Any) -> Any:
    """A handler that blocks a thread at times."""

    @function(on=on, name=name, **options)
    def handler(event: Any, ctx: Context) -> None:
        work(name, event, ctx.attempt, blocks=True)

    return handler


def batched(name: str, on: type[Event]) -> Any:
    """Many events a call; each fails for itself."""

    @function(on=on, name=name, batch=Batch(size=50, window_s=0.2))
    async def handler(events: list[Any], ctx: BatchContext) -> None:
        for index, event in enumerate(events):
            try:
                work(name, event, ctx.attempt)
            except (PermanentError, TemporaryError) as error:
                ctx.fail(index, error)

    return handler


def counting(name: str, **options: Any) -> Any:
    """Orders of each customer, in a table."""

    @function(on=Order, name=name, tables=["orders"], **options)
    async def handler(order: Order, ctx: Context) -> None:
        orders = ctx.table("orders")
        orders.put(order.customer, await orders.get(order.customer, 0) + 1)
        work(name, order, ctx.attempt)

    return handler


@function(on=Order, emits=[Payment], name="soak.pay")
async def pay(order: Order, ctx: Context) -> None:
    """A payment for each order."""
    work("soak.pay", order, ctx.attempt)
    ctx.emit(Payment(customer=order.customer, number=order.number))


app = App(
    "soak",
    functions=(
        pay,
        counting("soak.count.default"),
        counting("soak.count.exactly-once", delivery="exactly-once"),
        *(asynchronous(f"soak.orders.async.{index}", Order) for index in range(3)),
        *(synchronous(f"soak.orders.plain.{index}", Order) for index in range(2)),
        *(asynchronous(f"soak.orders.keyed.{index}", Order, ordering="key", concurrency=4) for index in range(2)),
        *(asynchronous(f"soak.payments.async.{index}", Payment) for index in range(2)),
        synchronous("soak.payments.plain", Payment),
        *(batched(f"soak.payments.batched.{index}", Payment) for index in range(2)),
        *(asynchronous(f"soak.clicks.async.{index}", Click) for index in range(3)),
        synchronous("soak.clicks.plain", Click, ordering="none", concurrency=4),
        batched("soak.clicks.batched", Click),
    ),
)
