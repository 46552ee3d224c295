"""Order and concurrency of records, restarts, and log lines of a worker."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
import threading
from collections import Counter

import pytest
from structlog.testing import capture_logs
from tests.runtime.sample_events import ONE, Bill, Order, noting, orders, record_of
from tests.support.waiting import deliver, eventually

from sixfold import Batch, BatchContext, Context, Event, Retry, TemporaryError, function
from sixfold.bus import NewRecord, TopicPartition, TopicSpec
from sixfold.bus.partitioner import partition_for
from sixfold.clock import SystemClock
from sixfold.function import AnyFunction
from sixfold.testing import LIMITS, Harness, ManualClock
from sixfold.worker.fetcher import Fetcher

TWO = [TopicSpec(name="shop.orders", partitions=2)]
FIRST = TopicPartition("shop.orders", 0)


def pinned(partition: int, *bounds: int, text: str = "") -> list[NewRecord]:
    return [record_of(Order(number=number, text=text), partition=partition) for number in range(*bounds)]


async def test_a_retry_does_not_delay_other_partitions() -> None:
    handled: Counter[int] = Counter()
    other_done = asyncio.Event()

    @function(on=Order, retry=Retry(backoff_s=3600, backoff_max_s=3600))
    async def blocked(order: Order, ctx: Context) -> None:
        if ctx.record.partition == 0 and not other_done.is_set():
            raise TemporaryError
        handled[ctx.record.partition] += 1
        if handled[1] == 500:
            other_done.set()

    limits = dataclasses.replace(LIMITS, backlog_records_max=40, fetch_records_max=20)
    async with Harness(blocked, topics=TWO, limits=limits, clock=SystemClock()) as harness:
        await harness.publish_records(*pinned(0, 500), *pinned(1, 500))
        await asyncio.wait_for(other_done.wait(), 20)
        assert 0 < harness.worker(blocked).backlog()[FIRST] <= 60
        assert handled[0] == 0


async def test_buffered_records_have_a_limit_in_bytes() -> None:
    size, limit, one_fetch = 100_000, 2_000_000, 2_000_000
    gate, handled = asyncio.Event(), Counter[int]()

    @function(on=Order, concurrency=2)
    async def slow(order: Order, ctx: Context) -> None:
        if ctx.record.partition == 0:
            await gate.wait()
        handled[ctx.record.partition] += 1

    limits = dataclasses.replace(LIMITS, backlog_bytes_max=limit)
    async with Harness(slow, topics=TWO, limits=limits, clock=SystemClock()) as harness:
        for start in range(0, 300, 50):
            await harness.publish_records(*pinned(0, start, start + 50, text="x" * size))

        def waiting() -> int:
            return size * harness.worker(slow).backlog().get(FIRST, 0)

        await eventually(lambda: waiting() >= limit, "the limit is reached")
        for number in range(1, 6):  # each was fetched after that, so what could be fetched of the other was, too
            await harness.publish_records(*pinned(1, number, number + 1))
            await eventually(lambda: handled[1] == number, "the other partition goes on")  # noqa: B023 - awaited here
            assert waiting() <= limit + one_fetch
        gate.set()
        await eventually(lambda: handled[0] == 300, "all are handled")


async def test_a_sync_handler_runs_in_a_thread() -> None:
    threads: set[int] = set()

    @function(on=Order, emits=[Bill], ordering="key", concurrency=3)
    def plain(order: Order, ctx: Context) -> None:
        threads.add(threading.get_ident())
        ctx.emit(Bill(number=order.number))

    async with Harness(plain) as harness:
        await deliver(harness, *orders(60))
        assert sorted(bill.number for bill in await harness.emitted(Bill)) == list(range(60))
    assert threading.get_ident() not in threads
    assert len(threads) <= 3


async def test_records_finished_before_a_crash_are_not_repeated() -> None:
    handled: Counter[int] = Counter()
    clock = ManualClock()

    @function(on=Order, emits=[Bill], ordering="key", concurrency=4, retry=Retry(backoff_s=3600, attempts_max=99))
    async def bill(order: Order, ctx: Context) -> None:
        handled[order.number] += 1
        if order.number in (0, 77) and clock.monotonic() < 10:
            raise TemporaryError("not yet")
        ctx.emit(Bill(number=order.number))

    async with Harness(bill, topics=ONE, clock=clock) as harness:
        await harness.publish(*orders(300))
        # Keys that share a lane with a record that waits wait behind it.
        await eventually(lambda: len(handled) > 270, "nearly all were tried", 10)
        # The crash: its tasks end without letting go, as a kill does; what was settled is settled.
        await eventually(lambda: harness.worker(bill).activity().busy is False, "all is settled", 10)
        for task in harness._tasks:
            task.cancel()
        await asyncio.gather(*harness._tasks, return_exceptions=True)
        assert await harness.bus.committed("bill") == {FIRST: 0}
        assert set(handled.values()) == {1}
        clock.advance(20)
        harness.start()
        await harness.until_idle()
        assert {reason.value for reason in harness.worker(bill).counters.skips.counts} == {"finished"}
        assert sorted(bill.number for bill in await harness.emitted(Bill)) == list(range(300))
        assert await harness.bus.committed("bill") == {FIRST: 300}
    assert {number: count for number, count in handled.items() if count > 1} == {0: 2, 77: 2}


async def test_finished_records_are_remembered_over_many_restarts() -> None:
    handled: Counter[int] = Counter()
    clock, retry = ManualClock(), Retry(backoff_s=3600, backoff_max_s=3600, attempts_max=99)

    @function(on=Order, ordering="none", concurrency=3, retry=retry)
    async def bill(order: Order, ctx: Context) -> None:
        handled[order.number] += 1
        if order.number == 0 and clock.monotonic() < 10:
            raise TemporaryError("not yet")

    async with Harness(bill, topics=ONE, clock=clock) as harness:
        for count in range(20, 120, 20):
            await harness.publish(*orders(count - 20, count))
            await eventually(lambda count=count: len(handled) == count, "tried", 10)  # type: ignore[misc]
            await harness.stop()
            harness.start()
        clock.advance(20)
        await harness.until_idle()
    assert {number for number, count in handled.items() if count > 1} == {0}


class Bought(Event, topic="order.bought", key="customer"):
    customer: str
    amount: int


class Refunded(Event, topic="order.refunded", key="customer"):
    customer: str
    amount: int


BOTH = [TopicSpec(name=name, partitions=4) for name in ("order.bought", "order.refunded")]


@pytest.mark.parametrize("seed", range(3))
async def test_events_of_two_topics_update_a_row_in_turn(seed: int) -> None:
    rng, expected = random.Random(seed), Counter[str]()

    @function(on=[Bought, Refunded], tables=["sums"], concurrency=8)
    async def balance(event: Bought | Refunded, ctx: Context) -> None:
        table = ctx.table("sums")
        before = await table.get(event.customer, 0)
        for _ in range(rng.randrange(3)):
            await asyncio.sleep(0)
        table.put(event.customer, before + (event.amount if isinstance(event, Bought) else -event.amount))

    async with Harness(balance, topics=BOTH) as harness:
        for _ in range(400):
            customer, amount, sign = f"c{rng.randrange(5)}", rng.randrange(1, 9), rng.choice((1, -1))
            await harness.publish((Bought if sign > 0 else Refunded)(customer=customer, amount=amount))
            expected[customer] += sign * amount
        await harness.until_idle()
        assert await harness.table(balance, "sums") == dict(expected)


async def test_partitions_of_different_numbers_run_concurrently() -> None:
    together = asyncio.Barrier(4)

    @function(on=[Bought, Refunded], tables=["sums"], concurrency=8)
    async def wait(event: Bought | Refunded, ctx: Context) -> None:
        async with asyncio.timeout(10):
            await together.wait()

    keys = {partition_for(b"c%d" % number, 4): f"c{number}" for number in range(40)}
    async with Harness(wait, topics=BOTH) as harness:
        await deliver(harness, *(Bought(customer=key, amount=1) for key in keys.values()))
        assert await harness.dead_letters(wait) == []


async def test_a_blocked_function_does_not_block_the_fetches_of_others() -> None:
    handled: list[int] = []

    @function(on=Order, timeout_s=600)
    async def stuck(order: Order, ctx: Context) -> None:
        await ctx.clock.sleep(500)

    async with Harness(stuck, noting(handled), topics=ONE) as harness:
        await harness.publish(*orders(1_000))
        await eventually(lambda: len(handled) == 1_000, "the other function handled all")


async def test_functions_take_turns_in_fetching(monkeypatch: pytest.MonkeyPatch) -> None:
    log: list[tuple[str, str]] = []
    fetch = Fetcher._fetch

    async def noted(self: Fetcher, wait_s: float) -> bool:
        more = await fetch(self, wait_s)
        if more and not wait_s:
            log.append(("fetched", self._function))
        return more

    async def handle(order: Order, ctx: Context) -> None:
        log.append(("handled", ctx.function.name))

    monkeypatch.setattr(Fetcher, "_fetch", noted)
    async with Harness(*(function(on=Order, name=name)(handle) for name in "abcde"), topics=ONE) as harness:
        await deliver(harness, *orders(1_000))
    assert log.count(("handled", "a")) == 1_000
    steps = [step for step, _ in itertools.groupby(log)]
    fetches = [at for at, (what, _) in enumerate(steps) if what == "fetched"]
    assert len(fetches) > 5
    for at, then in itertools.pairwise(fetches):
        assert ("handled", steps[at][1]) in steps[at:then]


async def test_an_idle_function_fetches_less_and_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """And it still handles a record at once: the last wait would take an hour."""
    waits: list[float] = []
    fetch = Fetcher._fetch

    async def noted(self: Fetcher, wait_s: float) -> bool:
        waits.append(wait_s)
        return await fetch(self, min(wait_s, 0.001) if wait_s < 3600 else wait_s)

    monkeypatch.setattr(Fetcher, "_fetch", noted)
    limits = dataclasses.replace(LIMITS, fetch_wait_s=1.0, idle_wait_s=3600.0)
    async with Harness(noting([]), topics=ONE, limits=limits) as harness:
        await eventually(lambda: waits and waits[-1] == 3600, "it waits for an hour")
        assert [each for each in waits if each > 1] == [2.0**power for power in range(1, 12)] + [3600]
        waits.clear()
        await harness.publish(Order(number=1))
        await eventually(lambda: waits, "it fetches again")
        assert waits[0] == 1


@function(on=Order, emits=[Bill], tables=["last"])
async def single(order: Order, ctx: Context) -> None:
    ctx.table("last").put("n", order.number)
    ctx.emit(Bill(number=order.number))


@function(on=Order, emits=[Bill], batch=Batch(size=10, window_s=0.01))
async def batched(orders: list[Order], ctx: BatchContext) -> None:
    for index, order in enumerate(orders):
        ctx[index].emit(Bill(number=order.number))


@pytest.mark.parametrize("each", [single, batched], ids=lambda each: str(each.name))
async def test_handling_records_does_not_log_a_line_for_each(each: AnyFunction) -> None:
    lines = []
    for records in (1, 300):
        with capture_logs() as logs:
            async with Harness(each) as harness:
                await deliver(harness, *orders(records))
                assert len(await harness.emitted(Bill)) == records
        lines.append(sum(log["log_level"] != "debug" for log in logs))
    assert lines[1] <= lines[0] + 2


async def test_the_log_of_a_handler_names_its_record() -> None:
    @function(on=Order)
    async def talking(order: Order, ctx: Context) -> None:
        ctx.log.info("seen", action="seen")

    with capture_logs() as logs:
        async with Harness(talking) as harness:
            (position,) = await harness.publish(Order(number=1), correlation_id="c-1")
            await harness.until_idle()
    (line,) = [log for log in logs if log.get("action") == "seen"]
    named = ("function", "topic", "partition", "offset", "correlation")
    assert [line[key] for key in named] == ["talking", *position, "c-1"]


async def test_the_first_failure_is_logged_with_its_place() -> None:
    def fail() -> None:
        raise ValueError("broken")

    @function(on=Order, retry=Retry(attempts_max=3, backoff_s=0.0))
    async def failing(order: Order, ctx: Context) -> None:
        fail()

    with capture_logs() as logs:
        async with Harness(failing) as harness:
            await deliver(harness, Order(number=1))
    first, parked = [log for log in logs if log.get("action") in ("retry", "park") and log["log_level"] != "debug"]
    assert (first["attempt"], first["attempts_max"], first["why"]) == (1, 3, "ValueError: broken")
    assert first["where"] == parked["where"] == f"{__file__}:{fail.__code__.co_firstlineno + 1}"
