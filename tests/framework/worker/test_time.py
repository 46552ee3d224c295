"""Timers and schedules."""

from __future__ import annotations

import datetime
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from tests.framework.sample_events import Bill, Order, Payment, orders, read_billed_numbers
from tests.support.waiting import deliver

from sixfold import Context, Retry, TemporaryError, function
from sixfold.bus import NewRecord, TopicSpec
from sixfold.declaration.schedule import Cron, Interval, ScheduleError
from sixfold.state import timers
from sixfold.testing import Harness, ManualClock
from sixfold_events.records import cloudevents
from sixfold_events.types.system import ScheduleFired

HOUR = datetime.timedelta(hours=1)


@function(on=[Order, Payment], emits=Bill, timers=True, ordering="partition", delivery="at-least-once")
async def remind(event: Order | Payment, ctx: Context) -> None:
    """The text of an order is the name of its timer."""
    if isinstance(event, Payment):
        ctx.unschedule(f"{event.number}/later")
    elif event.text:
        ctx.schedule(HOUR, Bill(number=event.number), name=f"{event.number}/{event.text}")
    else:
        ctx.schedule(HOUR, Bill(number=event.number))


async def test_a_timer_fires_once_at_its_time_or_after_a_stop() -> None:
    clock = ManualClock()
    async with Harness(remind, clock=clock) as harness:
        await harness.publish(Order(number=1), Order(number=2), correlation_id="chain")
        await harness.until_idle()
        await harness.advance(3599)
        assert await harness.emitted(Bill) == []
        await harness.advance(1)
        assert await read_billed_numbers(harness) == [1, 2]
        records = await harness.records("shop.bills")
        attributes = [cloudevents.parse_attributes(record.headers) for record in records]
        assert {event_attributes.correlation_id for event_attributes in attributes} == {"chain"}
        assert len({event_attributes.id for event_attributes in attributes}) == 2
        await deliver(harness, Order(number=3))
        for _ in range(2):
            await harness.stop()
            clock.advance(86400)
            harness.start()
            await harness.until_idle()
            assert await read_billed_numbers(harness) == [1, 2, 3]


async def test_a_timer_whose_topic_was_deleted_becomes_a_dead_letter() -> None:
    async with Harness(remind) as harness:
        await deliver(harness, Order(number=1))
        await harness.bus.delete_topic("shop.bills")
        await harness.advance(3600)
        [letter] = await harness.dead_letters(remind)
        assert (letter.topic, "does not exist" in letter.error_message) == ("shop.bills", True)
        assert not await harness.table_rows(remind, timers.TABLE)


async def test_a_named_timer_can_be_replaced_and_cancelled() -> None:
    """Also after a restart, and by an event of another topic."""
    async with Harness(remind) as harness:
        for _ in range(2):
            await deliver(harness, Order(number=1, text="later"))
            await harness.advance(1800)
        assert await read_billed_numbers(harness) == []
        await harness.advance(1800)
        assert await read_billed_numbers(harness) == [1]
        await deliver(harness, Order(number=2, text="later"))
        await harness.stop()
        harness.start()
        await deliver(harness, Payment(number=2))
        await harness.advance(86400)
        assert await read_billed_numbers(harness) == [1]


async def test_a_retry_can_set_timers() -> None:
    @function(
        on=Order,
        emits=Bill,
        timers=True,
        retry=Retry(attempts_max=3, backoff_s=10, mode="topic"),
        ordering="partition",
        delivery="at-least-once",
    )
    async def later(order: Order, ctx: Context) -> None:
        if ctx.attempt == 1 and order.text == "old":
            ctx.schedule(HOUR, Bill(number=-1))  # a failed attempt sets no timer
            raise TemporaryError("once")
        ctx.schedule(HOUR, Bill(number=1, text=order.text), name=str(order.number))

    async with Harness(later) as harness:
        await deliver(harness, Order(number=1, text="old"))
        await harness.advance(1800)
        await deliver(harness, Order(number=1, text="new"))
        await harness.advance(1900)
        assert await harness.emitted(Bill) == []
        await harness.advance(1800)
        assert await harness.emitted(Bill) == [Bill(number=1, text="new")]


async def test_timers_fire_in_the_order_of_their_times() -> None:
    @function(on=Order, emits=Bill, timers=True, ordering="none", concurrency=4)
    async def spread(order: Order, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(seconds=order.number * 37 % 100 + 1), Bill(number=order.number))

    async with Harness(spread, topics=[TopicSpec(name="shop.bills", partitions=1)]) as harness:
        await deliver(harness, *orders(100))
        for _ in range(21):
            await harness.advance(5)
        steps = [bill.number * 37 % 100 // 5 for bill in await harness.emitted(Bill)]
    assert (len(steps), steps) == (100, sorted(steps))


def test_replaced_timers_take_no_memory() -> None:
    pending = timers.Timers()
    bill = NewRecord("shop.bills", b"")
    for due_ms in range(3_000):
        name = "replaced" if due_ms else "first"
        pending.add(name.encode(), timers.create_timer(bill, due_ms=due_ms))
    assert len(pending._heap) < 1_500
    assert pending.find_first() == (0, b"first")
    pending.remove(b"first")
    assert pending.find_first() == (2_999, b"replaced")


@pytest.mark.parametrize("patterns", [(), ["tenants.*"]])
async def test_a_function_can_run_on_a_schedule(patterns: Any) -> None:
    ticks: list[str] = []

    @function(every="0 3 * * *", on=[Order, *patterns] if patterns else (), emits=Bill)
    async def nightly(tick: Any, ctx: Context) -> None:
        ticks.append(datetime.datetime.fromtimestamp(tick.at_ms / 1000, datetime.UTC).strftime("%d %H:%M"))

    clock = ManualClock()  # 12 November 2014, 17:00 UTC
    async with Harness(nightly, clock=clock) as harness:
        await harness.until_idle()
        await harness.advance(10 * 3600 - 1)
        assert ticks == []
        await harness.advance(1)
        await harness.advance(86400)
        assert ticks == ["13 03:00", "14 03:00"]
        await harness.stop()
        clock.advance(3 * 86400)
        harness.start()
        await harness.until_idle()
        assert ticks == ["13 03:00", "14 03:00", "15 03:00"]
        await harness.advance(86400)
        assert ticks[3:] == ["18 03:00"]


async def test_a_changed_schedule_replaces_the_old_one(tmp_path: Path) -> None:
    """Schedules of other functions continue."""
    tick_counts = Counter[str]()
    clock = ManualClock()

    async def count(tick: ScheduleFired, ctx: Context) -> None:
        tick_counts[tick.function] += 1

    two = function(every=datetime.timedelta(minutes=10), name="two")(count)
    for every, expected in ((datetime.timedelta(minutes=30), 2), ("*/5 * * * *", 12)):
        tick_counts.clear()
        async with Harness(function(every=every, name="one")(count), two, data_dir=tmp_path, clock=clock) as harness:
            await harness.until_idle()
            for _ in range(12):
                await harness.advance(300)
        assert tick_counts == {"one": expected, "two": 6}


def test_cron_follows_its_time_zone() -> None:
    def times(cron: Cron, start: datetime.datetime, count: int) -> list[str]:
        at = round(start.timestamp() * 1000)
        due_times = []
        for _ in range(count):
            at = cron.compute_next_ms(at)
            due_times.append(datetime.datetime.fromtimestamp(at / 1000, datetime.UTC).strftime("%m-%d %H:%M"))
        return due_times

    spring = datetime.datetime(2026, 3, 27, 12, tzinfo=datetime.UTC)
    assert times(Cron("0 3 * * *", "Europe/Berlin"), spring, 3) == ["03-28 02:00", "03-29 01:00", "03-30 01:00"]
    assert len(set(times(Cron("30 2 * * *", "Europe/Berlin"), spring, 3))) == 3
    repeated_hour = datetime.datetime(2026, 10, 25, 1, 10, tzinfo=datetime.UTC)
    assert times(Cron("30 2 * * *", "Europe/Berlin"), repeated_hour, 1) == ["10-26 01:30"]
    with pytest.raises(ScheduleError, match="unknown time zone"):
        Cron("0 3 * * *", "Europe/Atlantis")
    assert Interval(10).compute_next_ms(10_000) == 20_000
