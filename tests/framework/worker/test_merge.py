"""Order across the topics of a function."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections import defaultdict
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import structlog
from tests.framework.kafka.conftest import working
from tests.framework.sample_events import Bill, Order, Payment, batched, create_record, filter_logs
from tests.support import naming
from tests.support.examples import seeds
from tests.support.waiting import deliver, eventually

from sixfold import Context, Event, Publisher, Retry, TemporaryError, function
from sixfold.bus import Bus, NewRecord, TopicSpec
from sixfold.machine import clock as clocks
from sixfold.testing import LIMITS, Harness, ManualClock, simulation
from sixfold.worker.fetching import merge
from sixfold_events.records import cloudevents

TYPES = (Order, Bill, Payment)
SMALL = dataclasses.replace(LIMITS, fetch_records_max=5, backlog_records_max=20, parked_bytes_max=4_000)
SINGLE = [TopicSpec(name=cls.__event__.topic, partitions=1) for cls in TYPES]


async def test_a_backlog_of_the_tutorial_sells_every_ticket(bus: Bus, names: naming.Names, tmp_path: Path) -> None:
    class SeatsRequested(Event, topic=names("seats.requested"), key="concert"):
        concert: str

    class OrderPaid(Event, topic=names("order.paid"), key="concert"):
        concert: str

    sold: list[bool] = []

    @function(on=[OrderPaid, SeatsRequested], name=names("office"), tables="holds")
    async def office(event: SeatsRequested | OrderPaid, ctx: Context) -> None:
        holds = ctx.table("holds", bool)
        if isinstance(event, SeatsRequested):
            holds.put(event.concert, True)
        else:
            sold.append(bool(await holds.get(event.concert)))

    types = (SeatsRequested, OrderPaid)
    await bus.create_topics([TopicSpec(name=cls.__event__.topic, partitions=2) for cls in types])
    await Publisher(bus, source="/test").publish(*(cls(concert=str(number)) for number in range(100) for cls in types))
    async with working(bus, tmp_path, office, events=types):
        await eventually(lambda: len(sold) == 100, "all payments are handled")
    assert all(sold)


@pytest.mark.integrity
@pytest.mark.parametrize("seed", seeds(16, quick_count=5))
def test_the_events_of_a_key_are_handled_in_the_order_of_their_publication(seed: int) -> None:
    """Random bursts in three topics, as a backlog or live, with small limits, slow handlers, and stops."""
    rng = random.Random(seed)
    published: dict[int, list[tuple[str, int]]] = defaultdict(list)
    handled: dict[int, list[tuple[str, int]]] = defaultdict(list)

    @function(on=TYPES, ordering="key" if seed % 2 else "partition", concurrency=rng.choice([1, 4]))
    async def note(event: Any, ctx: Context) -> None:
        await asyncio.sleep(rng.choice([0, 0, 0.01]))
        handled[event.number].append((ctx.record.topic, ctx.record.offset))

    async def run() -> None:
        tested = batched(note, window_s=rng.choice([0, 0.1])) if seed % 4 > 1 else note
        specs = [TopicSpec(name=cls.__event__.topic, partitions=2) for cls in TYPES]
        async with Harness(tested, topics=specs, limits=SMALL) as harness:
            for _ in range(6):
                is_backlog = rng.random() < 0.6
                if is_backlog:
                    await harness.stop()
                for _ in range(3):
                    types = rng.sample(TYPES, rng.randint(1, 3))
                    events = [rng.choice(types)(number=rng.randrange(8)) for _ in range(rng.choice([1, 5, 40]))]
                    for event, position in zip(events, await harness.publish(*events), strict=True):
                        published[event.number].append((position.topic, position.offset))
                if is_backlog:
                    harness.start()
                await asyncio.sleep(rng.choice([0.01, 0.05, 0.2]))
            await harness.until_idle()

    simulation.run(run(), seed=seed)
    assert handled == published


@pytest.mark.parametrize("ordering", ["partition", "key"])
@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_retry_holds_the_other_topics_within_a_limit(ordering: Any, *, is_batch: bool) -> None:
    handled: list[Event] = []
    backlogs: list[int] = []

    @function(on=[Payment, Order], ordering=ordering, concurrency=2, retry=Retry(backoff_s=10))
    async def note(event: Order | Payment, ctx: Context) -> None:
        if isinstance(event, Order) and not ctx.clock.monotonic():
            raise TemporaryError
        if not is_batch or ctx.clock.monotonic():  # what follows a failure in its batch is repeated
            handled.append(event)
        backlogs.extend(harness.worker(tested).count_backlog().values())

    tested = batched(note) if is_batch else note
    events = [cls(number=1) for count in (1, 100) for cls in (Order, Payment) for _ in range(count)]
    async with Harness(tested, topics=SINGLE, limits=SMALL) as harness:
        await deliver(harness, *events)
    assert handled == events
    assert max(backlogs) <= 60  # the limit with batches, and one fetch


def test_a_stop_does_not_start_an_event_whose_predecessor_is_left_to_the_next_owner() -> None:
    """The payment of key 1 lies before a finished payment, so a stop would otherwise still handle it."""
    handled: list[Event] = []

    @function(on=TYPES, ordering="key", concurrency=2)
    async def note(event: Any, ctx: Context) -> None:
        if isinstance(event, Bill):
            await asyncio.sleep(1)
        handled.append(event)

    events = [Bill(number=1), Order(number=1), Payment(number=1)]

    async def run() -> None:
        async with Harness(note, topics=SINGLE) as harness:
            await harness.publish(*events, Payment(number=2))
            await asyncio.sleep(0.5)
            await harness.stop()
            harness.start()
            await harness.until_idle()

    simulation.run(run(), seed=0)
    assert handled == [Payment(number=2), *events]


async def test_emitted_events_keep_their_order_while_the_clock_stands_still() -> None:
    expected = [cls(number=1) for _ in range(600) for cls in (Bill, Payment)]
    handled: list[Event] = []

    @function(on=Order, emits=[Bill, Payment])
    async def emit(order: Order, ctx: Context) -> None:
        for event in expected:
            ctx.emit(event)

    @function(on=[Payment, Bill])
    async def note(event: Bill | Payment, ctx: Context) -> None:
        handled.append(event)

    async with Harness(emit, note) as harness:
        await deliver(harness, Order(number=1))
        (record,) = await harness.records("shop.orders")
    assert handled == expected
    assert cloudevents.get_time_us(record.headers, record.timestamp_ms) == ManualClock().now() * 1_000_000


async def test_ties_follow_the_declaration_and_a_time_in_the_future_is_not_awaited() -> None:
    handled: list[Event] = []

    @function(on=[Payment, Order])
    async def note(event: Order | Payment, ctx: Context) -> None:
        handled.append(event)

    async with Harness(note, topics=SINGLE) as harness:
        now_ms = clocks.now_ms(harness.clock)
        await deliver(
            harness,
            create_record(Order(number=2), timestamp_ms=now_ms),
            create_record(Order(number=3), timestamp_ms=now_ms + 3_000_000),
            create_record(Order(number=4), timestamp_ms=now_ms - 1),
            create_record(Payment(number=1), timestamp_ms=now_ms),
        )
        assert clocks.now_ms(harness.clock) == now_ms
    assert handled == [Payment(number=1), Order(number=2), Order(number=3), Order(number=4)]


def test_merging_a_backlog_is_linear_in_the_number_of_topics() -> None:
    async def count_visits(topic_count: int) -> int:
        handled: list[int] = []

        @function(on="in.*")
        async def note(event: dict[str, int]) -> None:
            handled.append(event["number"])

        specs = [TopicSpec(name=f"in.{number}", partitions=1) for number in range(topic_count)]
        records = [NewRecord(spec.name, b'{"number": 1}') for spec in specs]
        async with Harness(note, topics=specs) as harness:
            await harness.stop()
            await Publisher(harness.bus, source="/test").publish_records(*records)
            with mock.patch.object(merge._Input, "check_target", autospec=True, side_effect=check_target) as visit:
                harness.start()
                await harness.until_idle()
        assert len(handled) == topic_count
        return visit.call_count

    check_target = merge._Input.check_target
    few, many = (simulation.run(count_visits(count), seed=1) for count in (5, 50))
    assert many <= 15 * few


async def test_topics_with_different_partition_counts_are_handled_and_logged() -> None:
    handled: list[Event] = []

    @function(on=[Payment, Order], retry=Retry(mode="topic"))
    async def note(event: Order | Payment, ctx: Context) -> None:
        if ctx.attempt > 1:
            handled.append(event)
        else:
            raise TemporaryError

    with structlog.testing.capture_logs() as logs:
        async with Harness(note, topics=SINGLE[:1]) as harness:
            await deliver(harness, *(cls(number=number) for number in range(10) for cls in (Order, Payment)))
    assert len(set(handled)) == len(handled) == 20
    assert filter_logs(logs, "merge.partitions")[0]["partitions"] == {"shop.orders": 1, "shop.payments": 6}


def test_the_times_of_events_increase_unless_the_clock_is_set_back_far() -> None:
    class SettableClock(ManualClock):
        now_s = 100.0

        def now(self) -> float:
            return self.now_s

    clock = SettableClock()
    times_us = []
    for clock.now_s in (100, 100, 99, 101, 50, 50):
        times_us.append(clocks.next_time_us(clock))
    assert times_us == [100_000_000, 100_000_001, 100_000_002, 101_000_000, 50_000_000, 50_000_001]
    system_times_us = [clocks.next_time_us(clocks.SystemClock()) for _ in range(1000)]
    assert system_times_us == sorted(set(system_times_us))
