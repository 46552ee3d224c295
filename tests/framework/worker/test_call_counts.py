"""The number of Python calls for a record, which unlike a time is the same on each machine."""

import json
import sys
from typing import Any

import pytest

from sixfold import Context, Event, function
from sixfold.bus.base import NewRecord
from sixfold.declaration.functions import AnyFunction
from sixfold.testing import Harness, simulation
from sixfold.worker.settings import WorkerSettings

RECORDS = 3_000


class Sale(Event, type="calls.sale", key="shop"):
    shop: str
    cents: int


class Doubled(Sale, type="calls.doubled"):
    pass


@function(on="sales", emits="doubled")
async def map_plain(sale: dict[str, Any]) -> dict[str, Any]:
    return {"shop": sale["shop"], "cents": 2 * sale["cents"]}


@function(on="sales", emits="totals", tables="totals")
async def total_plain(sale: dict[str, Any], ctx: Context) -> dict[str, Any]:
    totals = ctx.table("totals")
    cents = await totals.get(sale["shop"], 0) + sale["cents"]
    totals.put(sale["shop"], cents)
    return {"shop": sale["shop"], "cents": cents}


@function
async def map_typed(sale: Sale) -> Doubled:
    return Doubled(shop=sale.shop, cents=2 * sale.cents)


@function(tables={"totals": int})
async def total_typed(sale: Sale, ctx: Context) -> Doubled:
    totals = ctx.table("totals", int)
    cents = await totals.get(sale.shop, 0) + sale.cents
    totals.put(sale.shop, cents)
    return Doubled(shop=sale.shop, cents=cents)


async def count_calls(declared: AnyFunction, record_count: int) -> int:
    """Returns the calls of a worker and the embedded log for a backlog, with their start."""
    sales = [Sale(shop=f"shop-{number % 100}", cents=number) for number in range(record_count)]
    call_count = 0

    def on_event(frame: Any, event: str, argument: Any) -> None:
        nonlocal call_count
        call_count += event == "call"

    async with Harness(declared, limits=WorkerSettings()) as harness:
        await harness.stop()
        if not declared.plain_inputs:
            await harness.publish(*sales)
        else:
            values = ((json.dumps({"shop": sale.shop, "cents": sale.cents}), sale.shop) for sale in sales)
            await harness.publish_records(*(NewRecord("sales", text.encode(), key.encode()) for text, key in values))
        harness.start()
        sys.setprofile(on_event)
        try:
            await harness.until_idle()
        finally:
            sys.setprofile(None)
    return call_count


@pytest.mark.parametrize(
    ("declared", "calls_max"),
    [(map_plain, 36), (total_plain, 63), (map_typed, 32), (total_typed, 59.5)],
    ids=["map-plain", "total-plain", "map", "total"],
)
def test_a_record_needs_no_more_calls_than_before(declared: AnyFunction, calls_max: float) -> None:
    """Lower a limit when a change saves calls. Never raise one."""
    _, few, many = (simulation.run(count_calls(declared, count)) for count in (10, RECORDS, 3 * RECORDS))
    assert (many - few) / (2 * RECORDS) <= calls_max
