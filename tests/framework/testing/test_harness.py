"""The test harness, its faults, and views of a topic."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from tests.framework.sample_events import Bill, Order, batched, billing, orders
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import deliver
from tests.support.wrapped import WrappedBus

from sixfold import Batch, Context, Event, Retry, TemporaryError, function
from sixfold.bus import Bus, BusUnavailableError, NewRecord, TopicSpec
from sixfold.bus.reader import TopicView
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.window_specs import Tumbling
from sixfold.errors import DeclarationError, UsageError
from sixfold.testing import Faults, Harness, UnexpectedDeadLetterError
from sixfold.testing.harness import ManualClock


class Copied(Event, topic="shop.copies", key="number"):
    number: int
    text: str


@pytest.mark.parametrize(
    ("use", "batch", "expected_message"),
    [
        (lambda ctx: ctx.emit(Bill(number=1)), None, "add it to emits="),
        (lambda ctx: ctx[0].emit(Bill(number=1)), Batch(size=1, window_s=0), "add it to emits="),
        (lambda ctx: ctx.schedule(datetime.timedelta(1), Bill(number=1)), None, "add it to emits="),
        (lambda ctx: ctx.schedule(datetime.datetime(2026, 11, 25), Order(number=1)), None, "no time zone"),  # noqa: DTZ001
        (lambda ctx: ctx.table("rows"), None, "add it to tables="),
        (lambda ctx: ctx.window(Tumbling(name="w", size_s=1, grace_s=0, add=max)), None, "object to windows="),
    ],
)
async def test_a_handler_that_emits_what_it_did_not_declare_stops_its_function_and_loses_nothing(
    use: Callable[[Any], object], batch: Batch | None, expected_message: str
) -> None:
    """So does one that uses a table which it did not declare."""

    async def undeclared(event: Any, ctx: Any) -> None:
        use(ctx)

    declared: AnyFunction = function(on=Order, emits=Order, batch=batch, delivery="at-least-once")(undeclared)
    async with Harness(declared, events=[Bill]) as harness:
        await harness.publish(Order(number=1))
        with pytest.raises(DeclarationError, match=expected_message):
            await harness.until_idle()
        assert await harness.dead_letters(declared) == []
        assert sum((await harness.bus.lag("undeclared", ["shop.orders"])).values()) == 1


async def test_the_harness_raises_the_error_of_a_worker_that_cannot_be_created() -> None:
    failing = mock.patch("sixfold.worker.lifecycle.Worker", side_effect=DeclarationError("wrong"))
    with failing, pytest.raises(DeclarationError, match="wrong"):
        await asyncio.wait_for(Harness(single).__aenter__(), HANG_TIMEOUT_S)


@function(on=Order, emits=Bill, retry=Retry(attempts_max=2))
async def divide(order: Order, ctx: Context) -> None:
    ctx.emit(Bill(number=100 // order.number))


async def fail_once(harness: Harness) -> None:
    await harness.publish(Order(number=0))
    await harness.until_idle()


async def test_an_unexpected_dead_letter_fails_the_test_with_the_traceback_of_the_handler() -> None:
    with pytest.raises(
        UnexpectedDeadLetterError, match=r"(?s)divide failed on shop.orders.*100 // order.*ZeroDivision"
    ):
        async with Harness(divide) as harness:
            await fail_once(harness)
    assert not harness.data_dir.exists()


async def test_a_failed_assertion_shows_the_traceback_of_the_handler() -> None:
    async def run_test() -> None:
        async with Harness(divide) as harness:
            await fail_once(harness)
            assert await harness.emitted(Bill), "no bill"

    with pytest.raises(AssertionError, match=r"(?s)^no bill.*ZeroDivisionError"):
        await run_test()


async def test_only_dead_letters_that_the_test_has_read_are_expected(tmp_path: Path) -> None:
    async def run_test() -> None:
        async with Harness(divide, data_dir=tmp_path) as harness:
            await fail_once(harness)
            assert len(await harness.dead_letters(divide)) == 1
            await fail_once(harness)

    with pytest.raises(UnexpectedDeadLetterError, match="found 1;"):
        await run_test()
    async with Harness(divide, data_dir=tmp_path) as harness:  # those of an earlier harness do not count
        await harness.until_idle()


RETRY = Retry(attempts_max=100, backoff_s=0.1)


@function(on=Order, emits=[Bill], tables=["texts"], retry=RETRY)
async def single(order: Order, ctx: Context) -> None:
    table = ctx.table("texts")
    key = str(order.number)
    table.put(key, [*await table.get(key, []), order.text])
    ctx.emit(Bill(number=order.number, text=order.text))
    if int(order.text) % 31 == 30 and ctx.attempt == 1:
        raise TemporaryError("this attempt must have no effect")


@function(on=Bill, emits=[Copied], ordering="key", concurrency=4, retry=RETRY)
async def repeat(bill: Bill, ctx: Context) -> None:
    ctx.emit(Copied(number=bill.number, text=bill.text))


ALL = Faults(duplicate=0.1, crash_before_commit=0.05, rebalance=0.02, slow_handler=0.05)


@pytest.mark.parametrize(("seed", "first"), [(0, single), (1, batched(single, 8, 0.1))], ids=["single", "batched"])
async def test_results_are_exact_under_all_faults(seed: int, first: AnyFunction) -> None:
    async with Harness(first, repeat, faults=dataclasses.replace(ALL, seed=seed)) as harness:
        for start in range(0, 120, 30):
            await deliver(harness, *(Order(number=n % 7, text=str(n)) for n in range(start, start + 30)))
        expected = {str(key): [str(n) for n in range(key, 120, 7)] for key in range(7)}
        for events in (await harness.emitted(Bill), await harness.emitted(Copied)):
            assert {key: [event.text for event in events if str(event.number) == key] for key in expected} == expected
        assert await harness.table(first, "texts") == expected
    kinds = {kind for kind, *_ in harness.chaos.injected}
    assert kinds == {"duplicate", "crash_before_commit", "rebalance", "slow_handler"}, "each fault happened"


async def test_a_seed_repeats_its_faults_and_an_unprotected_function_shows_them() -> None:
    injected = []
    for seed in (7, 7, 8):
        async with Harness(billing, faults=dataclasses.replace(ALL, seed=seed)) as harness:
            await deliver(harness, *orders(30))
            assert len(await harness.emitted(Bill)) > 30
        injected.append(harness.chaos.injected)
    assert injected[0] == injected[1] != injected[2]


async def test_a_view_waits_for_a_stalled_bus_but_not_for_ever() -> None:
    applied: list[Any] = []
    empty_fetches = 10**9

    async def stalling(fetch: Callable[..., Awaitable[Any]], **options: Any) -> Any:
        nonlocal empty_fetches
        empty_fetches -= 1
        return {} if empty_fetches >= 0 else await fetch(**options)

    async with Harness(events=[Bill], topics=[TopicSpec(name="shop.bills", partitions=1)]) as harness:
        bus = cast("Bus", WrappedBus(harness.bus, fetch=stalling))
        view = TopicView(bus, harness.process.registry, harness.clock, "shop.bills", applied.append, stalled_s=0.05)
        await harness.publish(Bill(number=1))
        for _ in range(2):
            with pytest.raises(BusUnavailableError, match=r"shop\.bills:0 at 0 of 1"):
                await view.catch_up(age_s_max=1e9)
        empty_fetches = 3
        await view.catch_up(age_s_max=1e9)
        assert applied == [Bill(number=1)]
        await view.close()


async def test_a_stopped_harness_advances_its_clock_but_does_not_wait_until_idle() -> None:
    @function(on=Order, emits=Bill, timers=True)
    async def remind(order: Order, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(hours=1), Bill(number=order.number))

    async with Harness(remind) as harness:
        await deliver(harness, Order(number=1))
        await harness.stop()
        await harness.advance(3600)
        with pytest.raises(UsageError, match=r"call harness\.start\(\)"):
            await harness.until_idle()
        assert await harness.emitted(Bill) == []
        harness.start()
        await harness.until_idle()
        assert await harness.emitted(Bill) == [Bill(number=1)]


def test_a_manual_clock_is_rejected_on_kafka() -> None:
    with pytest.raises(UsageError, match="a ManualClock needs the embedded bus"):
        Harness(bus="kafka://127.0.0.1:9", clock=ManualClock())


async def test_a_foreign_type_is_compared_with_the_types_of_its_topic() -> None:
    @function(on=[Order, Copied])
    async def both(event: Order | Copied, ctx: Context) -> None: ...

    async with Harness(both) as harness:
        await harness.publish_records(NewRecord("shop.copies", b"{}", None, [("ce_type", b"other")]))
        await harness.until_idle()
        [letter] = await harness.dead_letters(both)
        assert f"expected an event of {Copied.__event__.type} on shop.copies" in letter.error_message
