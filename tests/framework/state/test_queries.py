"""Reading tables and open windows from outside their function."""

from __future__ import annotations

import operator
import random
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from sixfold import App, Context, Event, Hopping, Sliding, TableSpec, Tumbling, errors, function
from sixfold.bus import UnknownTopicError
from sixfold.bus.partitioner import select_partition
from sixfold.client.async_client import Client
from sixfold.machine import clock as clocks
from sixfold.state import queries
from sixfold.state.windows import OpenWindow
from sixfold.testing import Harness, ManualClock


class Written(Event, topic="queries.written", key="owner"):
    owner: str | None
    row: str
    cents: int
    ttl_s: float | None = None


class Paid(Event, topic="queries.paid", key="owner"):
    owner: str
    row: str
    cents: int
    ttl_s: float | None = None


@function(on=Paid, tables=[TableSpec("totals", Decimal), TableSpec("last", shared=True)], ordering="partition")
async def store(event: Any, ctx: Context) -> None:
    ctx.table("totals").put(event.row, Decimal(event.cents) / 100, ttl_s=event.ttl_s)
    ctx.table("last").put("cents", event.cents)


store_without_key = function(
    on=Written,
    name="store-without-key",
    tables=[TableSpec("totals", Decimal), TableSpec("last", shared=True)],
    ordering="partition",
)(store.handler)

HOURS = Tumbling(name="hours", size_s=3600, grace_s=86400, idle_s=0, initial=Decimal(0), add=operator.add)
RECENT = Sliding(name="recent", size_s=3600, grace_s=86400, idle_s=0, initial=0, add=operator.add)


class Sold(Event, topic="queries.sold", key="shop"):
    shop: str
    at_ms: int


@function(on=Sold, windows=[HOURS, RECENT])
async def total(sold: Sold, ctx: Context) -> None:
    await ctx.window(HOURS).add(sold.shop, sold.at_ms, Decimal("1.5"))
    await ctx.window(RECENT).add(sold.shop, sold.at_ms, 1)


def create_client(harness: Harness) -> Client:
    return Client(harness.bus, harness.process.registry, clock=harness.clock)


async def test_a_client_finds_each_row_with_its_type_while_the_function_is_stopped() -> None:
    """Keys of events contain slashes too. Half of the rows have expired."""
    rng = random.Random(1)
    model = dict[str, Decimal | None]()
    clock = ManualClock()
    async with Harness(store, clock=clock) as harness:
        table = create_client(harness).table(store, "totals", Decimal)
        for number in range(60):
            owner = "/".join([*rng.choices(["a", "ab", "é", ""], k=rng.randrange(3)), str(number)])
            row = owner + (rng.choice(["", "/", "/x", "/x/y"]) if owner.count("/") == 2 else "")
            ttl_s = rng.choice([None, 10])
            await harness.publish(Paid(owner=owner, row=row, cents=number, ttl_s=ttl_s))
            model[row] = None if ttl_s else Decimal(number) / 100
        await harness.until_idle()
        await harness.stop()
        clock.advance(10)
        assert {key: await table.get(key) for key in model} == model
        assert await table.get("nobody", "default") == "default"
        rows = sorted((key, value) for key, value in model.items() if value is not None)
        for prefix in ("", "a", "a/", "ab/", "é", "/", "z"):
            expected = [(key, value) for key, value in rows if key.startswith(prefix)]
            assert await table.scan(prefix) == expected
            pages = await table.scan(prefix, limit=3)
            while page := await table.scan(prefix, after=pages[-1][0] if pages else None, limit=3):
                pages += page
            assert pages == expected


async def test_a_row_of_an_event_without_a_key_is_found_in_any_partition() -> None:
    async with Harness(store_without_key) as harness:
        await harness.publish(
            *(Written(owner=None, row=f"(no key)/{number}", cents=100 * number) for number in range(12))
        )
        await harness.until_idle()
        table = create_client(harness).table(store_without_key, "totals")
        assert [await table.get(f"(no key)/{number}") for number in range(12)] == list(range(12))


async def test_a_row_is_found_by_the_key_of_key_by() -> None:
    by_row = function(
        on=Paid,
        name="by-row",
        key_by={Paid: "row"},
        tables=[TableSpec("totals", Decimal), TableSpec("last", shared=True)],
    )(store.handler)
    async with Harness(by_row) as harness:
        await harness.publish(*(Paid(owner="ada", row=str(number), cents=100 * number) for number in range(12)))
        await harness.until_idle()
        table = create_client(harness).table(by_row, "totals")
        assert [await table.get(str(number)) for number in range(12)] == list(range(12))


async def test_a_key_that_several_partitions_have_needs_a_partition() -> None:
    partitions = [select_partition(key, 6) for key in (b"a", b"a/c")]
    assert len(set(partitions)) == 2
    async with Harness(store) as harness:
        await harness.publish(Paid(owner="a", row="a/c", cents=100), Paid(owner="a/c", row="a/c", cents=200))
        await harness.until_idle()
        client = create_client(harness)
        for name, key, values in (("totals", "a/c", [1, 2]), ("last", "cents", [100, 200])):
            for read in (
                client.table(store, name).get(key),
                client.table(store, name).scan(),
                harness.table(store, name),
            ):
                with pytest.raises(queries.AmbiguousRowError, match="partition"):
                    await read
            assert [await client.table(store, name, partition=number).get(key) for number in partitions] == values
        with pytest.raises(errors.UsageError, match="from 0 to 5, found 6"):
            await client.table(store, "last", partition=6).get("cents")


async def test_a_wrong_name_type_or_key_is_rejected() -> None:
    async with Harness(store) as harness:
        client = create_client(harness)
        with pytest.raises(errors.UnknownNameError, match="did you mean totals"):
            client.table(store, "total")
        with pytest.raises(errors.UsageError, match="has the type Decimal, not int"):
            client.table(store, "totals", int)
        with pytest.raises(errors.UsageError, match="holds windows"):
            client.table(total, "hours")
        with pytest.raises(errors.UsageError, match="hours, recent"):
            client.window(total, Hopping(name="hours", size_s=2, step_s=1, grace_s=0, add=operator.add))
        with pytest.raises(errors.UsageError, match=r"as a key, found 7\.5"):
            await client.table(store, "totals").get(7.5)  # type: ignore[call-overload]


async def test_a_client_reads_open_windows() -> None:
    async with Harness(total) as harness:
        now_ms = clocks.now_ms(harness.clock)
        hour_ms = 3_600_000
        times_ms = (now_ms - hour_ms, now_ms - 1, now_ms)
        await harness.publish(*(Sold(shop=shop, at_ms=at_ms) for shop in ("a", "a/1", "ab") for at_ms in times_ms))
        await harness.until_idle()
        client = create_client(harness)
        assert await client.window(total, HOURS).get("a") == [
            OpenWindow("a", now_ms - hour_ms, now_ms, Decimal(3)),
            OpenWindow("a", now_ms, now_ms + hour_ms, Decimal("1.5")),
        ]
        assert [window.value for window in await client.window(total, RECENT).get("a/1")] == [2]
        assert await client.window(total, HOURS).get("b") == []
        listed = await client.window(total, HOURS).list_windows("a/1", limit=1)
        assert [entry.window.key for entry in listed] == ["a/1"]
        await harness.advance(2 * 86400)
        assert await client.window(total, HOURS).get("a") == []


async def test_a_client_says_how_to_create_a_missing_topic(tmp_path: Path) -> None:
    async with App("shop", functions=(store,)).client("embedded:", data_dir=tmp_path) as client:
        for send in (client.publish, client.request):
            with pytest.raises(UnknownTopicError, match=r"queries\.paid.*`sixfold --app FILE topics apply`"):
                await send(Paid(owner="ada", row="ada", cents=150))
