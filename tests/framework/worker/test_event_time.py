"""`ordering="time"` in examples. The generated test of event time covers crashes, rebalances and clocks."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import operator
import random
import sqlite3
from collections.abc import Callable
from unittest import mock

import pytest
from structlog.testing import capture_logs
from tests.framework.sample_events import StoredRows
from tests.support.examples import seeds

from sixfold import Context, Publisher, TimeOrder, Tumbling, errors, function, outcomes
from sixfold.bus import origin
from sixfold.bus.base import Record, TopicPartition, TopicSpec
from sixfold.declaration.functions import Batch, FunctionDefinitionError, Retry
from sixfold.state.windows import ClosedWindow
from sixfold.testing import Harness
from sixfold.testing.harness import LIMITS
from sixfold.worker.event_time import partition
from sixfold.worker.event_time.buffer import BufferStorageError, SortBuffer
from sixfold.worker.event_time.sequencer import Sequencer
from sixfold.worker.event_time.triggers import WindowResultError
from sixfold_events import Event
from sixfold_events.types.system import ScheduleFired

HISTORY = datetime.datetime(2013, 1, 1, tzinfo=datetime.UTC)
HISTORY_MS = round(HISTORY.timestamp() * 1000)
HOUR_MS = 3_600_000


class Purchase(Event, topic="timed.purchase", key="customer"):
    customer: str
    region: str
    at_ms: int
    cents: int


class RegionalPurchase(Event, topic="timed.regional", key="region"):
    region: str
    at_ms: int
    cents: int


class HourTotal(Event, topic="timed.total", key="region"):
    region: str
    start_ms: int
    cents: int


def to_total(window: ClosedWindow) -> HourTotal:
    return HourTotal(region=window.key, start_ms=window.start_ms, cents=window.value)


HOURS = Tumbling(name="hours", size_s=3600, grace_s=60, idle_s=0, initial=0, add=operator.add, result=to_total)


@function(on=Purchase, emits=RegionalPurchase)
async def rekey(purchase: Purchase, ctx: Context) -> None:
    ctx.emit(RegionalPurchase(region=purchase.region, at_ms=purchase.at_ms, cents=purchase.cents))


@function(on=RegionalPurchase, windows=HOURS, emits=HourTotal)
async def total(purchase: RegionalPurchase, ctx: Context) -> None:
    await ctx.window(HOURS).add(purchase.region, purchase.at_ms, purchase.cents)


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("buffer_bytes_max", [LIMITS.buffer_bytes_max, 10_000], ids=["in memory", "in a file"])
async def test_a_backfill_through_a_change_of_key_fills_every_window(
    buffer_bytes_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partition, "WAITING_RECORDS_MAX", 50)  # so that fetching pauses
    rng = random.Random(5)
    purchases = [
        Purchase(
            customer=f"c{rng.randrange(50)}", region=f"r{rng.randrange(4)}", at_ms=HISTORY_MS + n * 90_000, cents=n
        )
        for n in range(1500)
    ]
    expected: dict[tuple[str, int], int] = {}
    for purchase in purchases:
        window = purchase.region, purchase.at_ms - purchase.at_ms % HOUR_MS
        expected[window] = expected.get(window, 0) + purchase.cents
    limits = dataclasses.replace(LIMITS, buffer_bytes_max=buffer_bytes_max)
    async with Harness(rekey, total, limits=limits) as harness:
        await harness.stop()
        for purchase in purchases:
            await harness.publish(purchase, origin=datetime.datetime.fromtimestamp(purchase.at_ms / 1000, datetime.UTC))
        harness.start()
        await harness.until_idle()
        totals = await harness.emitted(HourTotal)
    assert sorted((t.region, t.start_ms, t.cents) for t in totals) == sorted((*w, c) for w, c in expected.items())


async def test_a_window_closes_without_a_further_event_and_a_late_event_is_a_dead_letter() -> None:
    async with Harness(rekey, total) as harness:
        now_ms = round(harness.clock.now() * 1000)
        await harness.publish(Purchase(customer="ada", region="north", at_ms=now_ms, cents=5))
        await harness.publish(Purchase(customer="bob", region="north", at_ms=now_ms + 1000 * HOUR_MS, cents=1))
        await harness.until_idle()
        await harness.publish(Purchase(customer="ada", region="north", at_ms=now_ms, cents=7))
        await harness.advance(3600)
        assert await harness.emitted(HourTotal) == []
        await harness.advance(60)
        assert await harness.emitted(HourTotal) == [HourTotal(region="north", start_ms=now_ms, cents=12)]
        await harness.publish(Purchase(customer="ada", region="north", at_ms=now_ms, cents=9))
        await harness.until_idle()
        (letter,) = await harness.dead_letters(total)
        assert letter.error_type.endswith("LateEventError")


class Placed(Event, topic="timed.placed", key="order"):
    order: str


class Paid(Event, topic="timed.paid", key="order"):
    order: str


class Expired(Event, topic="timed.expired", key="order"):
    order: str


@function(on=[Placed, Paid, Expired], emits=Expired, timers=True, tables="states", ordering="time")
async def track(event: Placed | Paid | Expired, ctx: Context) -> None:
    states = ctx.table("states")
    if isinstance(event, Placed):
        ctx.schedule(datetime.timedelta(minutes=10), Expired(order=event.order))
    elif await states.get(event.order) is None:
        states.put(event.order, type(event).__name__)


async def test_in_a_replay_a_timer_for_the_function_itself_comes_before_later_events() -> None:
    minutes_until_paid = {f"o{number}": 5 + number % 3 * 4 for number in range(18)}
    history: list[tuple[int, Event]] = []
    for start, (order, minutes) in enumerate(minutes_until_paid.items()):
        history += [(start, Placed(order=order)), (start + minutes, Paid(order=order))]
    async with Harness(track) as harness:
        await harness.stop()
        for minute, event in sorted(history, key=operator.itemgetter(0)):
            await harness.publish(event, origin=HISTORY + datetime.timedelta(minutes=minute))
        harness.start()
        await harness.until_idle()
        assert await harness.table(track, "states") == {
            order: "Paid" if minutes < 10 else "Expired" for order, minutes in minutes_until_paid.items()
        }
        assert harness.worker(track).counters.stragglers == 0


async def test_a_straggler_is_handled_counted_and_logged() -> None:
    with capture_logs() as logs:
        async with Harness(track) as harness:
            await harness.publish(Paid(order="1"))
            await harness.until_idle()
            await harness.publish(Placed(order="1"), origin=HISTORY)
            await harness.until_idle()
            await harness.advance(601)
            assert await harness.emitted(Expired) == [Expired(order="1")]
            assert harness.worker(track).counters.stragglers >= 1
    assert [line["origin"] for line in logs if line.get("action") == "time.straggler"] == ["2013-01-01T00:00:00Z"]


async def test_a_record_from_the_future_is_logged_and_held_until_its_time() -> None:
    with capture_logs() as logs:
        async with Harness(track) as harness:
            due = datetime.datetime.fromtimestamp(harness.clock.now() + 600, datetime.UTC)
            await harness.publish(Paid(order="1"), origin=due)
            await harness.until_idle()
            assert harness.clock.now() > due.timestamp()
            assert await harness.table(track, "states") == {"1": "Paid"}
    assert [line["ahead_s"] for line in logs if line.get("action") == "time.future"] == [600]


async def test_a_failing_result_stops_the_function_and_keeps_the_window() -> None:
    broken_hours = dataclasses.replace(HOURS, result=lambda window: window.value / 0)

    @function(on=RegionalPurchase, windows=broken_hours, emits=HourTotal, name=total.name)
    async def broken(purchase: RegionalPurchase, ctx: Context) -> None:
        await ctx.window(broken_hours).add(purchase.region, purchase.at_ms, purchase.cents)

    async with Harness(broken) as harness:
        await harness.publish(RegionalPurchase(region="north", at_ms=round(harness.clock.now() * 1000), cents=5))
        await harness.until_idle()
        with pytest.raises(WindowResultError, match="ZeroDivisionError"):
            await harness.advance(4000)
        assert any(b"north" in key for key in await harness.table_rows(broken, "hours"))


@pytest.mark.parametrize(
    "moment",
    [datetime.datetime(2013, 1, 1), datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)],  # noqa: DTZ001
)
async def test_an_origin_needs_a_zone_and_must_not_lie_in_the_future(moment: datetime.datetime) -> None:
    async with Harness(track) as harness:
        with pytest.raises(errors.UsageError, match="origin="):
            await harness.publish(Paid(order="1"), origin=moment)


@pytest.mark.parametrize(
    "header",
    [
        b"",
        b"rekey 000000",
        b"x" * 17 + b" a rekey 000000",
        origin.add_hop(origin.create(10**16, "a", 0, 0), "rekey", 0),
    ],
)
def test_a_damaged_or_far_future_origin_has_no_writer(header: bytes) -> None:
    assert origin.parse_writer(origin.add_hop(origin.create(5, "a", 0, 0), "rekey", 0), HISTORY_MS) == b"rekey"
    assert origin.parse_writer(header, HISTORY_MS) is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"ordering": "time", "batch": Batch()}, "cannot take batches"),
        ({"ordering": "time", "retry": Retry(mode="topic")}, "in_place"),
        ({"ordering": TimeOrder(delay_s=-1)}, "expected 0 to 3600"),
    ],
)
def test_options_that_contradict_time_order_are_rejected(options: dict[str, object], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        function(on=Paid, name="track", **options)(lambda event: None)  # type: ignore[call-overload]


@pytest.mark.parametrize("seed", seeds(20))
def test_the_buffer_sorts_in_memory_and_in_its_file(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr("sixfold.worker.event_time.buffer.PAGE_BYTES", rng.choice([1, 4_000, 64_000]))
    buffer = SortBuffer()
    expected: dict[bytes, Record] = {}
    for step in range(60):
        offsets = range(step * 10, step * 10 + rng.randrange(6))
        entries = [
            (b"%03d %d" % (rng.randrange(999), offset), Record("t", 0, offset, 0, None, b"v", [("h", None)]))
            for offset in offsets
        ]
        buffer.add(entries)
        expected.update(entries)
        if rng.random() < 0.1:
            buffer.spill()
        limit = b"%03d" % rng.randrange(999)
        count = rng.randint(1, 8)
        first_keys = sorted(key for key in expected if key < limit)[:count]
        assert buffer.pop_before(limit, count, 10**6) == [(key, expected.pop(key)) for key in first_keys]
        assert buffer.first_key == min(expected, default=None)
    assert buffer.pop_before(b"x", 1000, 10**6) == sorted(expected.items())
    assert (buffer.first_key, buffer.memory_bytes) == (None, 0)


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE pages SET entries = CAST(replace(entries, 'value', 'other') AS BLOB) WHERE rowid = 2",
        "UPDATE pages SET key = x'3030' WHERE rowid = 2",
        "DELETE FROM pages WHERE rowid = 1",
        "DELETE FROM pages WHERE rowid = 2",
    ],
)
def test_a_damaged_file_of_the_buffer_is_noticed(damage: str, monkeypatch: pytest.MonkeyPatch) -> None:
    database = sqlite3.connect("")
    monkeypatch.setattr(sqlite3, "connect", lambda path: database)
    with contextlib.closing(SortBuffer()) as buffer:
        buffer.add([(b"%03d" % offset, Record("t", 0, offset, 0, None, b"value", [])) for offset in range(100)])
        buffer.spill()
        database.execute(damage)
        with pytest.raises(BufferStorageError, match="damaged"):
            buffer.pop_before(b"x", 100, 10**6)


def create_partition() -> tuple[partition.TimeOrderedPartition, Sequencer]:
    """Returns a partition whose records have their origins already."""
    ordered = partition.TimeOrderedPartition(TopicPartition("t", 0), StoredRows())
    sequencer = Sequencer(ordered.state, (), on_straggler=lambda record: None)
    origins = mock.Mock(floor_us=0, writers=None, stamp=lambda record: record)
    ordered.attach(sequencer, origins, partition.NO_CHECKPOINT, "")
    sequencer.partitions["t"] = ordered
    return ordered, sequencer


def create_record(offset: int, rng: random.Random) -> Record:
    """Returns an outside record, or one with an inherited origin, which may be a straggler."""
    if rng.random() < 0.5:
        record_origin = origin.create(100 + offset, "t", 0, offset)
    else:
        record_origin = origin.add_hop(origin.create(100 + offset - rng.randrange(20), "s", 0, offset), "f", 0)
    return Record("t", 0, offset, 0, None, b"v" * offset, [], origin=record_origin)


def test_completing_a_run_equals_completing_each_of_its_records() -> None:
    for seed in range(30):
        rng = random.Random(seed)
        in_runs, run_sequencer = create_partition()
        singly, single_sequencer = create_partition()
        queue: list[Record] = []
        for first in range(0, 60, 5):
            records = [create_record(offset, rng) for offset in range(first, first + 5)]
            count = rng.randint(1, 8)
            for ordered in (in_runs, singly):
                ordered.track(records)
                ordered.fail(records[0], attempt=1)
            queue += [record for _, run in run_sequencer.release(b"9", count) for record in run]
            single_sequencer.release(b"9", count)
            run = [queue.pop(0) for _ in range(rng.randint(0, len(queue)))]
            in_runs.complete_all(run)
            for record in run:
                singly.complete_all([record])
            assert run_sequencer.frontier == single_sequencer.frontier, seed
            assert in_runs.build_checkpoint() == singly.build_checkpoint(), seed
            assert (in_runs.attempts, in_runs.backlog_bytes) == (singly.attempts, singly.backlog_bytes), seed
            assert in_runs.backlog_records == len(queue), seed


@function(on=[Placed, Paid], key_by={Paid: "order"}, emits=Expired)
async def echo(event: Placed | Paid, ctx: Context) -> None:
    ctx.emit(Expired(order=f"{type(event).__name__} {event.order}"))


async def test_imported_events_with_one_origin_keep_the_order_of_publishing() -> None:
    specs = [TopicSpec(name=f"timed.{name}", partitions=1) for name in ("placed", "paid", "expired")]
    events = [cls(order=str(number)) for number in range(4) for cls in (Placed, Paid)]
    async with Harness(echo, topics=specs) as harness:
        await harness.stop()
        await harness.publish(*events[:4], origin=HISTORY)
        await harness.publish(*events[4:], origin=HISTORY)
        harness.start()
        await harness.until_idle()
        handled = [event.order for event in await harness.emitted(Expired)]
    assert handled == [f"{type(event).__name__} {event.order}" for event in events]


async def test_the_schedule_of_another_application_causes_no_warning() -> None:
    @function(every="0 * * * *", emits=Placed)
    async def poll(tick: ScheduleFired, ctx: Context) -> None: ...

    with capture_logs() as logs:
        async with Harness(poll, echo) as harness:
            other = Publisher(harness.bus, source="/functions/other", clock=harness.clock)
            await other.publish(ScheduleFired(function="other", at_ms=0), Placed(order="1"))
            await harness.until_idle()
    assert [line["function"] for line in logs if line.get("action") == "time.outside"] == ["echo"]


async def test_history_that_is_not_in_order_is_logged() -> None:
    with capture_logs() as logs:
        async with Harness(echo) as harness:
            await harness.stop()
            await harness.publish(Placed(order="1"), origin=HISTORY + datetime.timedelta(days=1))
            await harness.publish(Placed(order="1"), origin=HISTORY)
            harness.start()
            await harness.until_idle()
    assert [line["handled_at"] for line in logs if line.get("action") == "time.unsorted"] == ["2013-01-02T00:00:00Z"]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda ctx: ctx.schedule(datetime.timedelta(1), Expired(order="1"), name="ada"), "as the name of a timer"),
        (lambda ctx: ctx.unschedule("ada"), "as the name of a timer"),
        (lambda ctx: ctx.schedule(datetime.timedelta(1), Paid(order="1")), "in its own key_by="),
    ],
)
async def test_a_timer_that_would_miss_its_key_or_its_turn_is_rejected(
    call: Callable[[Context], None], message: str
) -> None:
    @function(on=[Placed, Paid], key_by={Paid: "order"}, emits=[Paid, Expired], timers=True)
    async def wrong(event: Placed | Paid, ctx: Context) -> None:
        call(ctx)

    async with Harness(wrong, allow_dead_letters=True) as harness:
        await harness.publish(*[Placed(order="1")] * outcomes.BAD_KEYS_MAX)
        with pytest.raises(errors.DeclarationError, match=message):
            await harness.until_idle()


async def test_events_without_a_value_for_key_by_meet_in_one_partition() -> None:
    class Visit(Event, topic="timed.visit", key="page"):
        page: str
        user: str | None = None

    @function(on=Visit, key_by={Visit: "user"}, tables="counts")
    async def count(visit: Visit, ctx: Context) -> None:
        counts = ctx.table("counts", int)
        user = visit.user or "(no key)"
        counts.put(user, await counts.get(user, 0) + 1)

    async with Harness(count) as harness:
        await harness.publish(*(Visit(page=str(number)) for number in range(12)))
        await harness.until_idle()
        assert await harness.table(count, "counts") == {"(no key)": 12}
