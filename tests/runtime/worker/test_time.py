"""Timers, schedules and windows."""

from __future__ import annotations

import datetime
import itertools
import operator
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from tests.runtime.sample_events import Bill, Order, Payment, StoredRows, orders, read_billed_numbers
from tests.support.waiting import deliver

from sixfold import Context, Retry, TemporaryError, function
from sixfold.bus import NewRecord, TopicSpec
from sixfold.schedule import Cron, Interval, ScheduleError
from sixfold.state import timers
from sixfold.state.table import Table
from sixfold.state.windows import Closed, Hopping, Session, Sliding, Spec, Tumbling, Window, WindowError
from sixfold.testing import Harness, ManualClock
from sixfold_events import cloudevents
from sixfold_events.types.system import ScheduleFired

HOUR = datetime.timedelta(hours=1)


@function(on=[Order, Payment], emits=Bill)
async def remind(event: Order | Payment, ctx: Context) -> None:
    """The text of an order is the name of its timer."""
    if isinstance(event, Payment):
        ctx.unschedule("later")
    else:
        ctx.schedule(HOUR, Bill(number=event.number), name=event.text or None)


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
    @function(on=Order, emits=Bill, retry=Retry(attempts_max=3, backoff_s=10, mode="topic"))
    async def later(order: Order, ctx: Context) -> None:
        if ctx.attempt == 1 and order.text == "old":
            ctx.schedule(HOUR, Bill(number=-1))  # a failed attempt sets no timer
            raise TemporaryError("once")
        ctx.schedule(HOUR, Bill(number=1, text=order.text), name="x")

    async with Harness(later) as harness:
        await deliver(harness, Order(number=1, text="old"))
        await harness.advance(1800)
        await deliver(harness, Order(number=1, text="new"))
        await harness.advance(1900)
        assert await harness.emitted(Bill) == []
        await harness.advance(1800)
        assert await harness.emitted(Bill) == [Bill(number=1, text="new")]


async def test_timers_fire_in_the_order_of_their_times() -> None:
    @function(on=Order, emits=Bill, ordering="none", concurrency=4)
    async def spread(order: Order, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(seconds=order.number * 37 % 100 + 1), Bill(number=order.number))

    async with Harness(spread, topics=[TopicSpec(name="shop.bills", partitions=1)]) as harness:
        await deliver(harness, *orders(100))
        for _ in range(21):
            await harness.advance(5)
        steps = [bill.number * 37 % 100 // 5 for bill in await harness.emitted(Bill)]
    assert (len(steps), steps) == (100, sorted(steps))


def test_replaced_timers_take_no_memory() -> None:
    pending, bill = timers.Timers(), NewRecord("shop.bills", b"")
    for due_ms in range(3_000):
        name = "replaced" if due_ms else "first"
        pending.apply_writes(timers.to_writes(0, {name: timers.create_timer(bill, due_ms=due_ms)})[timers.TABLE, 0])
    assert len(pending._heap) < 1_500
    assert [timer.due_ms for _, timer in pending.pop_due(3_000)] == [0, 2_999]


@pytest.mark.parametrize("patterns", [(), "tenants.*"])
async def test_a_function_can_run_on_a_schedule(patterns: Any) -> None:
    ticks: list[str] = []

    @function(every="0 3 * * *", emits=Bill, topics=patterns)
    async def nightly(tick: ScheduleFired, ctx: Context) -> None:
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
    tick_counts, clock = Counter[str](), ManualClock()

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
        at, due_times = round(start.timestamp() * 1000), []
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


async def feed(spec: Spec, events: list[tuple[str, int, int]]) -> tuple[list[Closed], int, list[Any], Table[Any]]:
    """Closed windows, number of late events, values of `Sliding`, and the table."""
    rows, closed, late, values = Table("w", 0, StoredRows()), [], 0, []
    for key, at_ms, value in events:
        added = await Window(spec, rows).add(key, at_ms, value)
        closed += added.closed
        late += added.late
        values.append(None if added.late else added.value)
    return closed, late, values, rows


EVENTS = st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 60_000), st.integers(1, 9)), max_size=40)


def with_stream_time(events: list[tuple[str, int, int]], grace_ms: int) -> list[tuple[int, tuple[str, int, int]]]:
    """Each event with the time up to which windows are closed when it arrives."""
    latest = itertools.accumulate((at for _, at, _ in events), max, initial=0)
    return [(now - grace_ms, event) for now, event in zip(latest, events, strict=False)]


@given(events=EVENTS, step_s=st.sampled_from([2, 5, 10]), grace_s=st.sampled_from([0, 3, 30]))
async def test_fixed_windows_agree_with_the_model(events: Any, step_s: int, grace_s: int) -> None:
    spec = Hopping(name="w", size_s=10, step_s=step_s, grace_s=grace_s, initial=0, add=operator.add)
    model: dict[tuple[str, int], int] = {}
    for now, (key, at, value) in with_stream_time(events, grace_s * 1000):
        for start in range(-10_000, 70_000, step_s * 1000):
            if start <= at < start + 10_000 and start + 10_000 > now:
                model[key, start] = model.get((key, start), 0) + value
    closed, _, _, _ = await feed(spec, [*events, ("z", 10**9, 0)])
    starts = [(window.start_ms, window.key) for window in closed]
    assert starts == sorted(starts) or grace_s == 0
    assert {(window.key, window.start_ms): window.value for window in closed if window.key != "z"} == model
    assert len(closed) == len(model)


@example(events=[("a", 0, 1), ("a", 8000, 2), ("a", 4000, 4)], gap_s=5)  # the last joins two sessions
@given(events=EVENTS, gap_s=st.sampled_from([1, 5, 20]))
async def test_sessions_agree_with_the_model(events: Any, gap_s: int) -> None:
    spec = Session(name="w", gap_s=gap_s, grace_s=1000, initial=0, add=operator.add, merge=operator.add)
    model: list[Closed] = []
    for key in "ab":
        for _, at, value in sorted(event for event in events if event[0] == key):
            if model and model[-1].key == key and at < model[-1].end_ms:
                model[-1] = Closed(key, model[-1].start_ms, at + gap_s * 1000, model[-1].value + value)
            else:
                model.append(Closed(key, at, at + gap_s * 1000, value))
    closed, late, _, rows = await feed(spec, [*events, ("z", 10**9, 0)])
    assert (sorted(closed), late) == (sorted(model), 0)
    assert not [key for key, _ in await rows.scan() if key.endswith(("/a", "/b"))]


async def test_joined_sessions_are_merged_in_the_order_of_their_times() -> None:
    spec = Session(name="w", gap_s=10, grace_s=60, initial="", add=operator.add, merge=operator.add)
    events: Any = [("a", 15_000, "late "), ("a", 0, "early "), ("a", 8000, "joining"), ("z", 10**9, "")]
    assert (await feed(spec, events))[0] == [Closed("a", 0, 25_000, "early late joining")]


@example(events=[("a", 1000, 1), ("b", 2000, 2), ("a", 10_999, 4), ("a", 11_000, 8), ("a", 3000, 16)])
@given(events=EVENTS)
async def test_sliding_windows_agree_with_the_model(events: Any) -> None:
    spec = Sliding(name="w", size_s=10, grace_s=8, initial=0, add=operator.add)
    expected = []
    for index, (now, (key, at, _)) in enumerate(with_stream_time(events, 8000)):
        accepted = [e for before, e in with_stream_time(events, 8000)[: index + 1] if e[1] >= before]
        inside = [value for other, when, value in accepted if other == key and at - 10_000 < when <= at]
        expected.append(None if at < now else sum(inside))
    _, late, values, rows = await feed(spec, [*events, ("a", 10**9, 0)])
    assert (values[:-1], late) == (expected, expected.count(None))
    assert await rows.get("values/a") == [[10**9, 0]], "what no window covers any more is gone"
    assert not [key for key, _ in await rows.scan() if key.endswith("/b")], "so is a key that is no longer sent"


async def test_the_next_events_close_the_windows_that_are_too_many_for_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sixfold.state.windows.CLOSED_PER_EVENT_MAX", 2, raising=False)
    spec = Tumbling(name="w", size_s=1, initial=0, add=operator.add)
    *_, rows = await feed(spec, [(key, 0, 1) for key in "abc"])
    added = [await Window(spec, rows).add("z", 1000, 1) for _ in range(3)]
    assert [[closed.key for closed in outcome.closed] for outcome in added] == [["a", "b"], ["c"], []]


@pytest.mark.parametrize(
    ("kind", "options"),
    [(Tumbling, {"size_s": 1}), (Sliding, {"size_s": 1}), (Session, {"gap_s": 1, "merge": operator.add})],
)
async def test_windows_do_not_share_their_initial_value(kind: Any, options: dict[str, Any]) -> None:
    spec, events = kind(name="w", initial=[], add=operator.iadd, **options), list[Any]([("a", 1, [1])])
    await feed(spec, events)
    assert spec.initial == []


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: Tumbling(name="w", size_s=0, add=operator.add), "w: size_s=0, expected 0.001 or more"),
        (lambda: Hopping(name="w", size_s=1, step_s=2, add=operator.add), "leaves gaps between windows"),
        (lambda: Hopping(name="w", size_s=3600, step_s=1, add=operator.add), "would belong to 3600 windows"),
        (lambda: Session(name="w", gap_s=-1, add=operator.add, merge=operator.add), "gap_s=-1"),
    ],
)
def test_an_invalid_window_is_rejected(declare: Any, message: str) -> None:
    with pytest.raises(WindowError, match=message):
        declare()
