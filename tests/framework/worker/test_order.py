"""Order and concurrency of records, and restarts of a worker."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections import Counter
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.framework.sample_events import (
    ONE,
    Bill,
    Order,
    Payment,
    create_record,
    orders,
    read_billed_numbers,
    recording_function,
)
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import deliver, eventually

from sixfold import Batch, BatchContext, Context, Retry, TemporaryError, function
from sixfold.bus import NewRecord, TopicPartition, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.testing import LIMITS, Harness, ManualClock
from sixfold.worker.fetching.fetcher import Fetcher

TWO = [TopicSpec(name="shop.orders", partitions=2)]
FIRST = TopicPartition("shop.orders", 0)


def records_in_partition(partition: int, *bounds: int, text: str = "") -> list[NewRecord]:
    return [create_record(Order(number=number, text=text), partition=partition) for number in range(*bounds)]


@pytest.mark.parametrize(
    ("limit", "size", "waiting_max"),
    [({"backlog_records_max": 40, "fetch_records_max": 20}, 0, 60), ({"backlog_bytes_max": 2_000_000}, 50_000, 80)],
    ids=["records", "bytes"],
)
async def test_a_retry_delays_no_other_partition_and_the_records_behind_it_have_a_limit(
    limit: dict[str, Any], size: int, waiting_max: int
) -> None:
    """The limit is 40 records. One fetch may add to them."""
    handled = Counter[int]()
    clock = ManualClock()

    @function(on=Order, retry=Retry(backoff_s=10))
    async def blocked(order: Order, ctx: Context) -> None:
        if ctx.record.partition == 0 and not clock.monotonic():
            raise TemporaryError
        handled[ctx.record.partition] += 1

    async with Harness(blocked, topics=TWO, limits=dataclasses.replace(LIMITS, **limit), clock=clock) as harness:
        await harness.publish_records(*records_in_partition(0, 200, text="x" * size))
        backlog = harness.worker(blocked).count_backlog
        await eventually(lambda: backlog().get(FIRST, 0) >= 39, "the limit is reached")
        for number in range(1, 6):  # each is fetched after that, so what could be fetched of the other was, too
            await harness.publish_records(*records_in_partition(1, number, number + 1))
            await eventually(lambda: handled[1] == number, "the other partition goes on")  # noqa: B023 - awaited here
            assert backlog()[FIRST] <= waiting_max
        await harness.until_idle()
    assert handled[0] == 200


async def test_paused_partitions_do_not_each_hold_a_full_backlog() -> None:
    clock = ManualClock()
    partition_count = 12

    @function(on=Order, retry=Retry(backoff_s=10))
    async def blocked(order: Order, ctx: Context) -> None:
        if not clock.monotonic():
            raise TemporaryError

    topics = [TopicSpec(name="shop.orders", partitions=partition_count)]
    limits = dataclasses.replace(LIMITS, backlog_records_max=100, fetch_records_max=10)
    async with Harness(blocked, topics=topics, limits=limits, clock=clock) as harness:
        for number in range(partition_count):
            await harness.publish_records(*records_in_partition(number, 120))
            backlog = harness.worker(blocked).count_backlog
            await eventually(lambda: backlog().get(FIRST._replace(partition=number)), "it is read")  # noqa: B023 - awaited here
        assert sum(backlog().values()) <= 4 * limits.backlog_records_max
        await harness.until_idle()


async def test_records_finished_before_a_stop_or_a_crash_are_not_repeated() -> None:
    handled: Counter[int] = Counter()
    clock = ManualClock()

    @function(on=Order, emits=[Bill], ordering="none", concurrency=4, retry=Retry(backoff_s=3600, attempts_max=99))
    async def bill(order: Order, ctx: Context) -> None:
        handled[order.number] += 1
        if order.number in (0, 77) and clock.monotonic() < 10:
            raise TemporaryError("not yet")
        ctx.emit(Bill(number=order.number))

    async with Harness(bill, topics=ONE, clock=clock) as harness:
        for end in (100, 200):  # each start must keep what the earlier ones finished
            await harness.publish(*orders(end - 100, end))
            await eventually(lambda: end - 1 in handled, "they were tried")  # noqa: B023 - awaited here
            await harness.stop()
            harness.start()
        await harness.publish(*orders(200, 300))
        await eventually(lambda: len(handled) == 300, "all were tried", 10)
        # The crash: its tasks end without letting go, as a kill does; commits stay.
        await eventually(lambda: harness.worker(bill).get_activity().busy is False, "all is committed", 10)
        for task in harness._tasks:
            task.cancel()
        await asyncio.gather(*harness._tasks, return_exceptions=True)
        assert await harness.bus.committed("bill") == {FIRST: 0}
        clock.advance(20)
        harness.start()
        await harness.until_idle()
        assert not harness.worker(bill).counters.skips.counts
        assert await read_billed_numbers(harness) == list(range(300))
        assert await harness.bus.committed("bill") == {FIRST: 300}
    assert {number for number, count in handled.items() if count > 1} == {0, 77}


async def test_exactly_once_repeats_no_record_that_finished_between_many_failed_ones() -> None:
    clock = ManualClock()

    @function(on=Order, emits=[Bill], ordering="none", delivery="exactly-once", retry=Retry(backoff_s=10))
    async def bill(order: Order, ctx: Context) -> None:
        if order.number % 2 == 0 and not clock.monotonic():
            raise TemporaryError
        ctx.emit(Bill(number=order.number))

    async with Harness(bill, topics=ONE, clock=clock) as harness:
        await harness.publish(*orders(2_800))
        worker = harness.worker(bill)
        await eventually(lambda: worker._fetcher._paused or worker.counters.attempts == 2_800, "it takes no more")
        await harness.stop()
        clock.advance(20)
        harness.start()
        await harness.until_idle()
        assert await read_billed_numbers(harness) == list(range(2_800))


async def test_partitions_of_different_numbers_run_concurrently() -> None:
    barrier = asyncio.Barrier(6)

    @function(on=[Order, Payment], tables=["sums"], concurrency=8)
    async def wait(event: Order | Payment, ctx: Context) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await barrier.wait()

    numbers = {select_partition(b"%d" % number, 6): number for number in range(99)}
    async with Harness(wait) as harness:
        await deliver(harness, *(Order(number=number) for number in numbers.values()))
        assert await harness.dead_letters(wait) == []


async def test_a_blocked_function_does_not_block_the_fetches_of_others() -> None:
    handled: list[int] = []

    @function(on=Order, timeout_s=600)
    async def stuck(order: Order, ctx: Context) -> None:
        await ctx.clock.sleep(500)

    async with Harness(
        stuck, recording_function(handled), topics=ONE, limits=dataclasses.replace(LIMITS, drain_s=0.01)
    ) as harness:
        await harness.publish(*orders(1_000))
        await eventually(lambda: len(handled) == 1_000, "the other function handled all")


async def test_functions_take_turns_in_fetching(monkeypatch: pytest.MonkeyPatch) -> None:
    log: list[tuple[str, str]] = []
    fetch = Fetcher._fetch

    async def fetch_and_log(self: Fetcher, wait_s: float) -> bool:
        more = await fetch(self, wait_s)
        if more and not wait_s:
            log.append(("fetched", self._function))
        return more

    async def handle(order: Order, ctx: Context) -> None:
        log.append(("handled", ctx.function.name))

    monkeypatch.setattr(Fetcher, "_fetch", fetch_and_log)
    async with Harness(*(function(on=Order, name=name)(handle) for name in "abc"), topics=ONE) as harness:
        await deliver(harness, *orders(1_000))
    assert log.count(("handled", "a")) == 1_000
    steps = [step for step, _ in itertools.groupby(log)]
    fetches = [index for index, (action, _) in enumerate(steps) if action == "fetched"]
    assert len(fetches) > 3
    for index, next_index in itertools.pairwise(fetches):
        assert ("handled", steps[index][1]) in steps[index:next_index]


@pytest.mark.parametrize("count", [400, 3_000])
async def test_an_exactly_once_batch_warns_if_its_offset_cannot_list_all_finished_events(count: int) -> None:
    @function(on=Order, batch=Batch(size=count), ordering="none", delivery="exactly-once", retry=Retry(backoff_s=10))
    async def store(batch: list[Order], ctx: BatchContext) -> None:
        for index, order in enumerate(batch):
            if order.number % 2 == 0 and ctx[index].attempt == 1:
                ctx.fail(index, TemporaryError())

    with capture_logs() as logs:
        async with Harness(store, topics=ONE, clock=ManualClock()) as harness:
            await harness.stop()
            await harness.publish(*orders(count))
            harness.start()
            await harness.until_idle()
    assert [log.get("action") for log in logs].count("offset.list_full") == (count == 3_000)
