"""Durations of a time-ordered function last, whatever the timestamps say, and the last window of a key closes."""

from __future__ import annotations

import datetime
import json
import operator

import msgspec
import pytest
from tests.framework.operations.test_repair import Incident

from sixfold import Context, Hopping, Session, Tumbling, function
from sixfold.bus.base import NewRecord, TopicSpec
from sixfold.machine.clock import now_ms
from sixfold.state import window_store, windows
from sixfold.testing import Harness, ManualClock

MINUTE_S = 60
HOUR_S = 3600
DAY_S = 86_400
TOPICS = [TopicSpec(name="in", partitions=1)]


async def send(harness, key, timestamp_ms, **fields):
    value = json.dumps({"id": key, **fields}).encode()
    await harness.publish_records(NewRecord("in", value, key.encode(), timestamp_ms=timestamp_ms))
    if not harness.process.stopping.is_set():
        await harness.until_idle()


def ago_ms(harness, seconds):
    return now_ms(harness.clock) - seconds * 1000


async def deduplicate(payment: dict, ctx: Context):
    seen = ctx.table("seen")
    if await seen.get(payment["id"]):
        return None
    seen.put(payment["id"], True, ttl_s=DAY_S)
    ctx.schedule(9 * DAY_S, {"timer": payment["id"]}, name=payment["id"])
    return payment


each_order = pytest.mark.parametrize("options", [{"key_by": "id"}, {"ordering": "time"}], ids=["key_by", "time"])


@each_order
@pytest.mark.parametrize("idle_s", [0, 30 * DAY_S])
@pytest.mark.parametrize("between", ["nothing", "a current record", "a restart"])
async def test_a_row_lasts_for_its_ttl_and_a_repair_agrees(options, idle_s, between):
    unique = function(on="in", emits="out", tables="seen", timers=True, **options)(deduplicate)
    clock = ManualClock()
    async with Harness(unique, clock=clock, topics=TOPICS) as harness:
        incident = Incident(harness, unique, clock)
        await send(harness, "first", ago_ms(harness, 3 * DAY_S))
        await incident.export("export")
        await harness.advance(idle_s)
        old_ms = ago_ms(harness, 2 * DAY_S)
        for pause_s in (3, 23 * HOUR_S, HOUR_S + MINUTE_S):
            await send(harness, "p1", old_ms)
            await harness.advance(pause_s)
            if between == "a current record":
                await send(harness, "other", ago_ms(harness, 0))
            elif between == "a restart":
                await harness.stop()
                harness.start()
                await harness.until_idle()
        assert (await harness.emitted("out")).count({"id": "p1"}) == 1
        await send(harness, "p1", old_ms)
        assert (await harness.emitted("out")).count({"id": "p1"}) == 2

        report = await incident.repair()
        assert (report.corrected_rows, report.unreproducible_rows, list(report.outputs)) == (0, 0, [])


@each_order
async def test_a_timer_waits_for_its_delay_unless_it_is_part_of_a_backlog(options):
    @function(on="in", emits="out", timers=True, **options)
    def watch(reading: dict, ctx) -> None:
        ctx.schedule(300, {"silent": reading["id"]}, name=reading["id"])

    async with Harness(watch, topics=TOPICS) as harness:
        for _ in range(3):
            await send(harness, "a", ago_ms(harness, HOUR_S))
            await harness.advance(290)
        assert await harness.emitted("out") == []
        await harness.advance(20)
        assert await harness.emitted("out") == [{"silent": "a"}]

        await harness.stop()
        await send(harness, "b", ago_ms(harness, 0))
        await harness.advance(HOUR_S)
        harness.start()
        await harness.until_idle()
        assert len(await harness.emitted("out")) == 2


async def test_history_before_the_start_keeps_its_times_in_each_function():
    first = function(on="in", emits="middle", name="first", tables="seen", timers=True, key_by="id")(deduplicate)

    @function(on="middle", emits="out", tables="seen", ordering="time")
    async def second(payment: dict, ctx: Context):
        is_new = "id" in payment and not await ctx.table("seen").get(ctx.key)
        ctx.table("seen").put(ctx.key, True, ttl_s=3 * DAY_S)
        return payment if is_new else None

    async with Harness(first, second, topics=TOPICS) as harness:
        await harness.stop()
        for days in (100, 99.5, 98, 94):
            await send(harness, "p1", ago_ms(harness, round(days * DAY_S)), days=days)
        harness.start()
        await harness.until_idle()
        assert [payment["days"] for payment in await harness.emitted("middle") if "id" in payment] == [100, 98, 94]
        assert [payment["days"] for payment in await harness.emitted("out")] == [100, 94]


@pytest.mark.parametrize("delay", ["2", None, True, float("nan"), 1_800_000_000, datetime.date(2030, 1, 1)])
async def test_a_delay_of_another_kind_is_a_dead_letter_at_once(delay):
    @function(on="in", emits="out", timers=True)
    async def remind(order: dict, ctx: Context) -> None:
        ctx.schedule(delay, order)

    async with Harness(remind, allow_dead_letters=True) as harness:
        await send(harness, "a", None)
        (letter,) = await harness.dead_letters(remind)
    assert letter.attempts == 1
    assert "expected a delay in seconds or as a timedelta" in letter.error_message


def declare_sum(kind=Tumbling, **options):
    def to_result(window):
        return {"key": window.key, "sum": window.value}

    spec = kind(name="sums", grace_s=5, initial=0, add=operator.add, result=to_result, **options)

    @function(on="in", emits="out", windows=spec)
    async def total(sale: dict, ctx: Context) -> None:
        await ctx.window(spec).add(sale["id"], sale.get("at_ms", ctx.record.timestamp_ms), 1)

    return total


async def list_sums(harness):
    return sorted((result["key"], result["sum"]) for result in await harness.emitted("out"))


@pytest.mark.parametrize(
    ("kind", "options"), [(Tumbling, {"size_s": 60}), (Session, {"gap_s": 60, "merge": operator.add})]
)
async def test_a_window_waits_for_its_idle_time(kind, options):
    async with Harness(declare_sum(kind, idle_s=HOUR_S, **options), topics=TOPICS) as harness:
        old_ms = ago_ms(harness, 2 * DAY_S)
        for _ in range(3):
            await send(harness, "a", old_ms)
            await harness.advance(10 * MINUTE_S)
        await harness.advance(HOUR_S)
        assert await list_sums(harness) == [("a", 3)]


@pytest.mark.parametrize(("kind", "options", "count"), [(Tumbling, {}, 1), (Hopping, {"step_s": 30}, 2)])
async def test_the_last_window_of_each_key_closes_once_after_a_quiet_day(kind, options, count, monkeypatch):
    monkeypatch.setattr(windows, "_SWEEP_PAGE_KEYS", 2)
    total = declare_sum(kind, size_s=60, **options)
    clock = ManualClock()
    async with Harness(total, clock=clock, topics=TOPICS, allow_dead_letters=True) as harness:
        incident = Incident(harness, total, clock)
        at_ms = ago_ms(harness, 0)
        await send(harness, "a", at_ms)
        await incident.export("export")
        for key in "bcde":
            await send(harness, key, at_ms)
        await harness.advance(23 * HOUR_S)
        await send(harness, "b", ago_ms(harness, 0), at_ms=at_ms)
        assert await list_sums(harness) == []
        await harness.advance(HOUR_S + 2 * MINUTE_S)
        assert await list_sums(harness) == sorted([(key, 1) for key in "acde"] * count)
        await harness.advance(23 * HOUR_S)
        expected = sorted([(key, 2 if key == "b" else 1) for key in "abcde"] * count)
        assert await list_sums(harness) == expected

        report = await incident.repair()
        assert (report.corrected_rows, report.unreproducible_rows, list(report.outputs)) == (0, 0, [])
        harness.start()
        await send(harness, "a", ago_ms(harness, 0), at_ms=at_ms)
        await harness.advance(2 * DAY_S)
        assert await list_sums(harness) == expected
        (letter,) = await harness.dead_letters(total)
        assert "received nothing for a day" in letter.error_message


@pytest.mark.parametrize("has_old_timestamps", [True, False])
async def test_a_backfill_in_pieces_is_not_late(has_old_timestamps):
    async with Harness(declare_sum(size_s=60), topics=TOPICS) as harness:
        at_ms = ago_ms(harness, 400 * DAY_S)

        async def send_piece():
            await send(harness, "a", at_ms if has_old_timestamps else ago_ms(harness, 0), at_ms=at_ms)

        await harness.stop()
        await send_piece()
        harness.start()
        await harness.until_idle()
        for pause_s in (5 * MINUTE_S, 20 * HOUR_S, 20 * HOUR_S):
            await harness.advance(pause_s)
            await send_piece()
        await harness.stop()
        await harness.advance(30 * HOUR_S)
        await send_piece()
        await harness.advance(18 * HOUR_S)
        harness.start()
        await harness.until_idle()
        assert await list_sums(harness) == []
        await harness.advance(DAY_S + 2 * MINUTE_S)
        assert await list_sums(harness) == [("a", 5)]


@pytest.mark.parametrize(
    ("options", "expected"), [({"size_s": 7 * DAY_S}, [("a", 2)]), ({"size_s": 60, "idle_s": None}, [])]
)
async def test_a_quiet_day_closes_no_window_before_its_end_or_without_an_idle_time(options, expected):
    async with Harness(declare_sum(**options), topics=TOPICS) as harness:
        await harness.advance(-harness.clock.now() % (7 * DAY_S) + 1)
        at_ms = ago_ms(harness, 0)
        for _ in range(2):
            await send(harness, "a", ago_ms(harness, 0), at_ms=at_ms)
            await harness.advance(3 * DAY_S)
        assert await list_sums(harness) == []
        await harness.advance(DAY_S + MINUTE_S)
        assert await list_sums(harness) == expected


async def test_a_window_that_the_first_release_has_stored_closes(tmp_path, monkeypatch):
    def encode_as_released(value, encode=msgspec.msgpack.encode):
        has_new_field = isinstance(value, windows._Ends | window_store.Progress)
        return encode(msgspec.structs.astuple(value)[:-1] if has_new_field else value)

    clock = ManualClock()
    with monkeypatch.context() as patch:
        patch.setattr(msgspec.msgpack, "encode", encode_as_released)
        async with Harness(declare_sum(size_s=60, idle_s=None), clock=clock, data_dir=tmp_path) as harness:
            await send(harness, "a", ago_ms(harness, 0))
    async with Harness(declare_sum(size_s=60), clock=clock, data_dir=tmp_path) as harness:
        await harness.advance(HOUR_S)
        assert await list_sums(harness) == []
        await harness.advance(DAY_S + 2 * MINUTE_S)
        assert await list_sums(harness) == [("a", 1)]
