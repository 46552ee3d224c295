"""A call starts with the `decimal` settings of its module, whatever earlier calls have set."""

from __future__ import annotations

import decimal
from typing import Any

import pytest
from tests.framework.sample_events import ONE, Bill, Order, orders
from tests.support.waiting import deliver

from sixfold import Context, Event, Run, SyncContext, function, step, workflow
from sixfold.aws_lambda import invoke
from sixfold.bus.base import NewRecord
from sixfold.machine.clock import SystemClock
from sixfold.testing import Harness

PRICE = decimal.Decimal("2.675")


def round_price() -> str:
    rounded = round(PRICE, 2)
    decimal.getcontext().rounding = decimal.ROUND_DOWN
    return str(rounded)


@function(on=Order, emits=Bill)
async def bill_in_loop(order: Order, ctx: Context) -> None:
    ctx.emit(Bill(number=order.number, text=round_price()))


def bill(order: Order, ctx: SyncContext) -> None:
    ctx.emit(Bill(number=order.number, text=round_price()))


bill_in_thread = function(on=Order, emits=Bill, name="thread")(bill)
bill_in_process = function(on=Order, emits=Bill, name="process", cpu_bound=True)(bill)


@pytest.mark.parametrize("handler", [bill_in_loop, bill_in_thread, bill_in_process], ids=lambda handler: handler.name)
async def test_settings_do_not_reach_the_next_event(handler: Any) -> None:
    with decimal.localcontext():
        async with Harness(handler, topics=ONE, clock=SystemClock()) as harness:
            await deliver(harness, *orders(2))
            assert [output.text for output in await harness.emitted(Bill)] == ["2.68", "2.68"]


async def test_an_invocation_inherits_the_settings_and_does_not_change_them() -> None:
    @function(on=Order)
    async def divide(order: Order, ctx: Context) -> str:
        decimal.getcontext().prec += 1
        return str(decimal.Decimal(1) / 3)

    with decimal.localcontext(prec=3):
        async with Harness(divide, topics=ONE) as harness:
            for _ in range(2):
                outcome = await invoke.call(divide, b'{"number": 1}', process=harness.process, request_id="r")
                assert outcome.body == b'"0.3333"'


class Quote(Event, key="id", topic="decimal.quotes", partitions=1):
    id: str


async def test_settings_do_not_reach_the_next_step() -> None:
    price = step()(round_price)

    @workflow(steps=[price])
    async def compare(quote: Quote, run: Run) -> list[str]:
        return [await run.step(price), await run.step(price)]

    with decimal.localcontext():
        async with Harness(compare) as harness:
            handle = await harness.client.start(compare, Quote(id="a"))
            assert await handle.result() == ["2.68", "2.68"]


class Rounded(Event, key="id", topic="decimal.rounded", format="json", partitions=1):
    id: str

    def __post_init__(self) -> None:
        round_price()


async def test_the_settings_of_a_validator_do_not_reach_the_handler() -> None:
    @function(emits=Bill)
    async def bill_rounded(event: Rounded, ctx: Context) -> None:
        ctx.emit(Bill(number=1, text=round_price()))

    with decimal.localcontext():
        async with Harness(bill_rounded) as harness:
            await deliver(harness, NewRecord("decimal.rounded", b'{"id": "a"}', b"a"))
            assert [output.text for output in await harness.emitted(Bill)] == ["2.68"]
