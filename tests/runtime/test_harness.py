"""The test harness, its faults, and views of a topic."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import datetime
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, cast

import pytest
from tests.runtime.sample_events import Bill, Order, noting
from tests.support.waiting import becomes, deliver
from tests.support.wrapped import WrappedBus

from sixfold import Batch, BatchContext, Context, Event, Function, Retry, TemporaryError, function
from sixfold.bus import Bus, BusUnavailableError, Cleanup, TopicSpec
from sixfold.bus.reader import TopicView
from sixfold.errors import DeclarationError, UsageError
from sixfold.function import AnyFunction
from sixfold.state.windows import Tumbling
from sixfold.testing import Faults, Harness
from sixfold.testing.faults import Met


class Step(Event, topic="faults.step", key="who"):
    who: str
    number: int


class Seen(Event, topic="faults.seen", key="who"):
    who: str
    number: int


class Repeated(Event, topic="faults.repeated", key="who"):
    who: str
    number: int


@pytest.mark.parametrize(
    ("use", "batch", "said"),
    [
        (lambda ctx: ctx.emit(Bill(number=1)), None, "add it to emits="),
        (lambda ctx: ctx[0].emit(Bill(number=1)), Batch(size=1, window_s=0), "add it to emits="),
        (lambda ctx: ctx.schedule(datetime.timedelta(1), Bill(number=1)), None, "add it to emits="),
        (lambda ctx: ctx.schedule(datetime.datetime(2026, 11, 25), Order(number=1)), None, "no time zone"),  # noqa: DTZ001
        (lambda ctx: ctx.table("rows"), None, "add it to tables="),
        (lambda ctx: ctx.window(Tumbling(name="w", size_s=1, add=max)), None, "add it to tables="),
    ],
)
async def test_a_handler_that_emits_what_it_did_not_declare_stops_its_function_and_loses_nothing(
    use: Callable[[Any], object], batch: Batch | None, said: str
) -> None:
    """So does one that uses a table which it did not declare."""

    async def undeclared(event: Any, ctx: Any) -> None:
        use(ctx)

    declared: AnyFunction = function(on=Order, emits=Order, batch=batch)(undeclared)
    async with Harness(declared, events=[Bill]) as harness:
        await harness.publish(Order(number=1))
        with pytest.raises(DeclarationError, match=said):
            await harness.until_idle()
        assert await harness.dead_letters(declared) == []
        assert sum((await harness.bus.lag("undeclared", ["shop.orders"])).values()) == 1


async def test_the_harness_reports_an_undeclared_event_type() -> None:
    async with Harness(noting([])) as harness:
        with pytest.raises(UsageError, match=r"topic 'shop.bills' does not exist.* add its event type to emits="):
            await harness.emitted(Bill)


async def test_the_harness_deletes_old_records_by_its_own_clock() -> None:
    async with Harness(noting([]), topics=[TopicSpec(name="shop.orders", retention_ms=60_000)]) as harness:
        await deliver(harness, Order(number=1))
        assert len(await harness.records("shop.orders")) == 1
        await harness.advance(3600)
        await becomes(lambda: harness.records("shop.orders"), [])


KEYS = 7
EVENTS = 120
RETRY = Retry(attempts_max=100, backoff_s=0.1)


@function(on=Step, emits=[Seen], tables=["counts"], retry=RETRY)
async def single(event: Step, ctx: Context) -> None:
    if event.number % 31 == 30 and ctx.attempt == 1:
        raise TemporaryError("not yet")
    table = ctx.table("counts")
    table.put(event.who, [*await table.get(event.who, []), event.number])
    ctx.emit(Seen(who=event.who, number=event.number))


@function(on=Step, emits=[Seen], tables=["counts"], retry=RETRY, batch=Batch(size=8, window_s=0.1))
async def batched(events: list[Step], ctx: BatchContext) -> None:
    for index, event in enumerate(events):
        table = ctx[index].table("counts")
        table.put(event.who, [*await table.get(event.who, []), event.number])
        ctx[index].emit(Seen(who=event.who, number=event.number))


@function(on=Seen, emits=[Repeated], ordering="key", concurrency=4, retry=RETRY)
async def repeat(event: Seen, ctx: Context) -> None:
    ctx.emit(Repeated(who=event.who, number=event.number))


async def go(faults: Faults, first: Function[..., Any]) -> tuple[list[Seen], list[Repeated], dict[str, Any], set[Met]]:
    """Results of a chain of functions."""
    async with Harness(first, repeat, faults=faults) as harness:
        for start in range(0, EVENTS, 30):
            await deliver(harness, *(Step(who=f"k{n % KEYS}", number=n) for n in range(start, start + 30)))
        rows = await harness.table(first, "counts")
        assert await harness.dead_letters(first) == []
        return await harness.emitted(Seen), await harness.emitted(Repeated), rows, harness.chaos.met


ALL = Faults(duplicate=0.1, crash_before_commit=0.05, rebalance=0.02, slow_handler=0.05)


@pytest.mark.parametrize("first", [single, batched])
@pytest.mark.parametrize("seed", range(2))
async def test_results_are_exact_under_all_faults(seed: int, first: Function[..., Any]) -> None:
    seen, echoed, rows, met = await go(dataclasses.replace(ALL, seed=seed), first)
    expected = {f"k{key}": [n for n in range(EVENTS) if n % KEYS == key] for key in range(KEYS)}
    for made in (seen, echoed):
        by_key = collections.defaultdict(list)
        for each in made:
            by_key[each.who].append(each.number)
        assert by_key == expected
    assert rows == expected
    kinds = {kind for kind, *_ in met}
    assert kinds == {"duplicate", "crash_before_commit", "rebalance", "slow_handler"}, "each fault happened"


async def test_each_fault_affects_an_unprotected_function() -> None:
    times: list[float] = []

    @function(on=Step, emits=[Seen])
    async def plain(event: Step, ctx: Context) -> None:
        times.append(ctx.clock.monotonic())
        ctx.emit(Seen(who=event.who, number=event.number))

    for faults, calls, outputs in (
        (Faults(duplicate=1.0), 2, 2),
        (Faults(crash_before_commit=1.0), 2, 1),
        (Faults(slow_handler=1.0, slow_s=50), 1, 1),
    ):
        times.clear()
        async with Harness(plain, faults=faults) as harness:
            await deliver(harness, Step(who="a", number=1))
            assert (len(times), len(await harness.emitted(Seen))) == (calls, outputs), faults
    assert 0 < times[0] <= 50


async def test_a_seed_repeats_its_faults() -> None:
    faults = [dataclasses.replace(ALL, seed=seed) for seed in (7, 7, 8)]
    first, again, other = [{each for each in (await go(one, single))[3] if each[1] in ("", "single")} for one in faults]
    assert first == again
    assert first != other


def test_a_fault_probability_is_between_0_and_1() -> None:
    with pytest.raises(UsageError, match=r"rebalance=2, expected a probability from 0 to 1"):
        Faults(rebalance=2)


class Following:
    """A view of bills on a bus whose next `empty_fetches` return nothing."""

    def __init__(self, harness: Harness) -> None:
        self.empty_fetches = 0
        self.known: dict[int, str] = {}
        process, bus = harness.process, cast("Bus", WrappedBus(harness.bus, fetch=self._fetch))
        self.view = TopicView(bus, process.registry, process.clock, "shop.bills", self._apply, stalled_s=0.05)

    async def _fetch(self, fetch: Callable[..., Awaitable[Any]], **options: Any) -> Any:
        if self.empty_fetches > 0:
            self.empty_fetches -= 1
            return {}
        return await fetch(**options)

    def _apply(self, bill: Any) -> None:
        self.known[bill.number] = bill.text


@contextlib.asynccontextmanager
async def following() -> AsyncIterator[tuple[Harness, Following]]:
    spec = TopicSpec(name="shop.bills", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
    async with Harness(events=[Bill], topics=[spec]) as harness:
        found = Following(harness)
        yield harness, found
        await found.view.close()


async def test_a_view_waits_for_a_stalled_bus() -> None:
    async with following() as (harness, found):
        for text in ("old", "new"):
            await harness.publish(Bill(number=1, text=text))
            found.empty_fetches = 3
            await found.view.catch_up()
            assert found.known == {1: text}


async def test_a_view_that_cannot_catch_up_is_an_error() -> None:
    async with following() as (harness, found):
        await harness.publish(Bill(number=1))
        found.empty_fetches = 10**9
        for _ in range(2):
            with pytest.raises(BusUnavailableError, match=r"shop\.bills:0 at 0 of 1"):
                await found.view.catch_up(age_s_max=1e9)
        found.empty_fetches = 0
        await found.view.catch_up(age_s_max=1e9)
        assert found.known == {1: ""}
