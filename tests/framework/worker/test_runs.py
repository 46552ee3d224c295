"""Runs of records, which are decoded ahead and completed together."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import datetime
import random
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import pytest
from tests.framework.sample_events import ONE, Bill, Order, batched, orders, read_billed_numbers
from tests.support.examples import seeds
from tests.support.waiting import deliver, wait_until_equal

from sixfold import (
    Batch,
    Context,
    Event,
    PermanentError,
    Retry,
    SyncContext,
    TableSpec,
    TemporaryError,
    function,
    publisher,
)
from sixfold.bus import NewRecord, TopicSpec
from sixfold.bus.embedded import consumer
from sixfold.declaration.functions import SEEN_TABLE
from sixfold.machine.clock import SystemClock
from sixfold.testing import LIMITS, Harness, simulation
from sixfold.worker.processing.handled_run import RUN_BYTES_MAX

TOPICS = [*ONE, TopicSpec(name="shop.bills", partitions=1)]
COUNT = 300
DIGESTS_BYTES = 16


@pytest.mark.parametrize("seed", seeds(12))
async def test_each_commit_has_the_rows_outputs_and_digests_of_exactly_its_offsets(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Handlers wait, fail and emit large events in the middle of runs, and commits end there."""
    rng = random.Random(seed)
    rejected = set(rng.sample(range(COUNT), 5))
    waiting = set(rng.sample(range(COUNT), rng.choice([0, 10, 100])))
    large = set(rng.sample(range(COUNT), 10))

    @function(on=Order, emits=Bill, tables=TableSpec("handled", int, shared=True))
    async def bill(order: Order, ctx: Context) -> None:
        ctx.table("handled", int).put(str(order.number), order.number)
        ctx.emit(Bill(number=order.number, text="x" * 40_000 * (order.number in large)))
        for _ in range(20 * (order.number in waiting)):
            await asyncio.sleep(0)  # the committer runs meanwhile
        if order.number in rejected:
            raise PermanentError("rejected")

    stored = {"offset": 0, "rows": 0, "bills": 0, "digests": 0}
    commits: list[dict[str, int]] = []
    commit: Callable[..., Any] = consumer.BaseConsumer.commit

    async def commit_and_count(
        self: Any, *, records: Sequence[NewRecord], state: Any, offsets: Any, **more: Any
    ) -> None:
        stored["offset"] = max([stored["offset"], *offsets.values()])
        stored["rows"] += sum(key.isdigit() for key in state.get(("handled", 0), {}))
        stored["bills"] += sum(record.topic == Bill.__event__.topic for record in records)
        stored["digests"] += sum(map(len, state.get((SEEN_TABLE, 0), {}).values())) // DIGESTS_BYTES
        commits.append(dict(stored))
        await commit(self, records=records, state=state, offsets=offsets, **more)

    monkeypatch.setattr(consumer.BaseConsumer, "commit", commit_and_count)
    limits = dataclasses.replace(LIMITS, commit_bytes_max=rng.choice([3_000, LIMITS.commit_bytes_max]))
    async with Harness(batched(bill) if seed % 4 == 3 else bill, topics=TOPICS, limits=limits) as harness:
        await deliver(harness, *orders(COUNT))
        assert len(await harness.dead_letters(bill)) == len(rejected)
        numbers = [event.number for event in await harness.emitted(Bill)]
    assert numbers == sorted(set(range(COUNT)) - rejected)
    for counts in commits:
        handled_count = len(set(range(counts["offset"])) - rejected)
        assert (counts["rows"], counts["bills"], counts["digests"]) == (handled_count,) * 3


LIMITED_TOPICS = [*ONE, TopicSpec(name="shop.bills", partitions=1, record_bytes_max=2_000)]
INVALID_BILLS: dict[str, Callable[[int], Any]] = {
    "text as a number": lambda number: Bill(number=str(number)),  # type: ignore[arg-type]
    "huge number": lambda number: Bill(number=2**63 + number),
    "half a character": lambda number: Bill(number=number, text="\ud800"),
    "too large": lambda number: Bill(number=number, text="é" * 900),
}


@pytest.mark.parametrize("seed", seeds(6))
async def test_a_run_with_unusual_records_gives_the_results_of_a_plain_loop(seed: int) -> None:
    """A failed call leaves no row for the next one, and drafts keep their order with outputs that are encoded at once."""
    rng = random.Random(seed)
    kinds = rng.choices(
        ["usual", "timer", "expiry", "nearly too large", "retry", *INVALID_BILLS], [30, *[1] * 8], k=COUNT
    )

    @function(on=Order, emits=Bill, tables=TableSpec("counts", int, shared=True), timers=True, retry=Retry(backoff_s=0))
    async def bill(order: Order, ctx: Context) -> None:
        kind = kinds[order.number]
        counts = ctx.table("counts", int)
        count = await counts.get("all", 0) + 1
        counts.put("all", count, ttl_s=3600 if kind == "expiry" else None)
        if kind in INVALID_BILLS:
            ctx.emit(INVALID_BILLS[kind](order.number))
        ctx.emit(Bill(number=count, text="x" * 1_500 * (kind == "nearly too large")))
        if kind == "timer":
            ctx.schedule(datetime.timedelta(days=1), Bill(number=-1))
        if kind == "retry" and ctx.attempt == 1:
            raise TemporaryError("once more")

    async with Harness(bill, topics=LIMITED_TOPICS) as harness:
        records = [publisher.create_record(order, source="/shop", clock=harness.clock) for order in orders(COUNT)]
        for index in sorted(rng.sample(range(COUNT), 20), reverse=True):
            if kinds[index] not in INVALID_BILLS:
                records.insert(index + rng.choice([1, 2, 50]), records[index])  # a duplicate
        await harness.bus.publish(records)
        await harness.until_idle()
        counts = [event.number for event in await harness.emitted(Bill)]
        times = [dict(record.headers)["ce_time"] or b"" for record in await harness.records("shop.bills")]
        letter_count = len(await harness.dead_letters(bill))
    assert counts == list(range(1, 1 + sum(kind not in INVALID_BILLS for kind in kinds)))
    assert letter_count == COUNT - len(counts)
    assert times == sorted(set(times))


async def test_a_time_slice_ends_when_the_uncommitted_results_reach_their_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sizes_bytes = [0]
    commit: Callable[..., Any] = consumer.BaseConsumer.commit

    @function(on=Order, emits=Bill)
    async def bill(order: Order, ctx: Context) -> None:
        sizes_bytes[-1] += 50_000
        ctx.emit(Bill(number=order.number, text="x" * 50_000))

    async def commit_and_count(self: Any, **arguments: Any) -> None:
        await commit(self, **arguments)
        sizes_bytes.append(0)

    monkeypatch.setattr(consumer.BaseConsumer, "commit", commit_and_count)
    limits = dataclasses.replace(LIMITS, uncommitted_bytes_max=100_000, uncommitted_bytes_min=100_000)
    async with Harness(bill, topics=TOPICS, limits=limits) as harness:
        await deliver(harness, *orders(100))
    assert max(sizes_bytes) <= 100_000 + RUN_BYTES_MAX + 50_000


async def test_a_handler_that_waits_does_not_hold_back_the_outputs_before_it() -> None:
    released = asyncio.Event()

    @function(on=Order, emits=Bill)
    async def bill(order: Order, ctx: Context) -> None:
        ctx.emit(Bill(number=order.number))
        if order.number == 2:
            await released.wait()

    async with Harness(bill, topics=TOPICS) as harness:
        await harness.publish(*orders(4))
        await wait_until_equal(lambda: read_billed_numbers(harness), [0, 1])
        released.set()


class Basket(Event, topic="shop.baskets", partitions=1):
    items: list[str] = msgspec.field(default_factory=list)


async def test_each_attempt_gets_the_event_as_it_was_published() -> None:
    items = []

    @function(on=Basket, retry=Retry(attempts_max=2, backoff_s=0))
    async def empty(basket: Basket, ctx: Context) -> None:
        items.append(basket.items.pop())
        if ctx.attempt == 1:
            raise TemporaryError("once more")

    async with Harness(empty) as harness:
        await deliver(harness, Basket(items=["a"]), Basket(items=["b"]))
    assert items == ["a", "a", "b", "b"]


async def test_an_emitted_event_does_not_change_with_its_lists() -> None:
    @function(on=Order, emits=Basket)
    async def fill(order: Order, ctx: Context) -> None:
        items = ["a"]
        ctx.emit(Basket(items=items))
        items.clear()

    async with Harness(fill) as harness:
        await deliver(harness, Order(number=1))
        assert await harness.emitted(Basket) == [Basket(items=["a"])]


@pytest.mark.parametrize("waits", [False, True])
async def test_a_context_variable_does_not_reach_the_next_event(waits: bool) -> None:
    tenant = contextvars.ContextVar("tenant", default="")
    tenants = []

    @function(on=Order)
    async def note(order: Order, ctx: Context) -> None:
        if order.text:
            tenant.set(order.text)
        if waits:
            await asyncio.sleep(0)
        tenants.append(tenant.get())

    async with Harness(note, topics=ONE) as harness:
        await deliver(harness, Order(number=1, text="acme"), Order(number=2))
    assert tenants == ["acme", ""]


TENANT = contextvars.ContextVar("tenant", default="")


@function(on=Order, emits=Bill, cpu_bound=True)
def bill_tenant(order: Order, ctx: SyncContext) -> None:
    if order.text:
        TENANT.set(order.text)
    ctx.emit(Bill(number=order.number, text=TENANT.get()))


async def test_a_context_variable_does_not_reach_the_next_event_in_a_child_process() -> None:
    async with Harness(bill_tenant, topics=TOPICS, clock=SystemClock()) as harness:
        await deliver(harness, Order(number=1, text="acme"), Order(number=2))
        assert [bill.text for bill in await harness.emitted(Bill)] == ["acme", ""]


def test_a_task_group_that_has_failed_does_not_turn_a_timeout_into_a_stop() -> None:
    attempts = []

    async def fail() -> None:
        raise ConnectionError

    @function(on=Order, timeout_s=0.05, retry=Retry(attempts_max=2, backoff_s=0.01))
    async def hang(order: Order, ctx: Context) -> None:
        task = asyncio.current_task()
        attempts.append((order.number, ctx.attempt, task and task.cancelling()))
        with contextlib.suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        if order.number == 0:
            await asyncio.Future()

    async def scenario() -> None:
        async with Harness(hang, clock=simulation.VirtualClock(), topics=ONE) as harness:
            await deliver(harness, *orders(2))
            assert attempts == [(0, 1, 0), (0, 2, 0), (1, 1, 0)]
            assert len(await harness.dead_letters(hang)) == 1

    simulation.run(scenario())


class Panic(BaseException):
    """PyO3 raises such a class for a panic in Rust."""


@pytest.mark.parametrize("batch", [None, Batch(size=1)])
async def test_an_error_that_is_no_exception_counts_as_an_attempt(batch: Any) -> None:
    @function(on=Order, batch=batch, retry=Retry(attempts_max=2, backoff_s=0.01))
    def parse(order: Any, ctx: Any) -> None:
        raise Panic

    async with Harness(parse, topics=ONE) as harness:
        await deliver(harness, *orders(2))
        assert [letter.attempts for letter in await harness.dead_letters(parse)] == [2, 2]
