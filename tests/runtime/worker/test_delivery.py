"""Repeated events, retry topics and dead letters."""

from __future__ import annotations

import contextlib
import dataclasses
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from tests.runtime.sample_events import ONE, Bill, Order, noting, orders, record_of
from tests.support.waiting import deliver, eventually

from sixfold import Batch, BatchContext, Context, PermanentError, Retry, TemporaryError, function
from sixfold.bus import BusUnavailableError, NewRecord, TopicSpec, offset_metadata
from sixfold.bus.embedded import consumer
from sixfold.clock import SystemClock
from sixfold.function import SEEN_TABLE
from sixfold.testing import LIMITS, Harness, ManualClock
from sixfold.worker.dead_letters import DeadLetters, TooManyGapsError
from sixfold_events import cloudevents


def order(number: int, **attributes: Any) -> NewRecord:
    return record_of(Order(number=number), **attributes)


@pytest.mark.parametrize("ordering", ["partition", "key"])
async def test_a_repeated_event_is_handled_once(ordering: str) -> None:
    handled: Counter[int] = Counter()

    @function(on=Order, emits=[Bill], delivery="effectively-once", ordering=ordering)  # type: ignore[arg-type]
    async def bill(each: Order, ctx: Context) -> None:
        handled[each.number] += 1
        ctx.emit(Bill(number=each.number))

    async with Harness(bill, topics=ONE) as harness:
        one = order(1, event_id="a")
        await deliver(harness, one, one, order(2), order(5, event_id="a", source="/other"))
        await deliver(harness, one, order(3))
        await harness.stop()
        harness.start()
        await deliver(harness, order(3), order(2), order(4))
        assert len(await harness.emitted(Bill)) == 5
        assert harness.worker(bill).counters.skipped == 4
    assert handled == Counter({1: 1, 2: 1, 3: 1, 4: 1, 5: 1}), "the same id of another source is another event"


async def test_repeated_events_are_recognized_behind_a_stateless_function() -> None:
    """What it emits again has the same ids."""
    totals: list[int] = []

    @function(on=Order, emits=[Bill])
    async def forward(each: Order, ctx: Context) -> None:
        ctx.emit(Bill(number=each.number))

    async with Harness(forward, noting(totals, on=Bill, tables=["counts"]), topics=ONE) as harness:
        await deliver(harness, order(1), order(2), order(1))
        await deliver(harness, order(2))
        assert len(await harness.emitted(Bill)) == 4
    assert sorted(totals) == [1, 2]


@pytest.mark.parametrize("mode", ["in_place", "topic"])
async def test_a_failed_attempt_does_not_count_as_handled(mode: Any) -> None:
    done: list[int] = []

    @function(on=Order, delivery="effectively-once", retry=Retry(backoff_s=1, mode=mode))
    async def bill(each: Order, ctx: Context) -> None:
        if ctx.attempt < 3:
            raise TemporaryError("not yet")
        done.append(each.number)

    async with Harness(bill, topics=ONE) as harness:
        await deliver(harness, order(1), order(1))
    assert done == [1]


async def test_handled_events_are_forgotten_after_dedupe_s() -> None:
    handled: list[int] = []
    note = noting(handled, delivery="effectively-once", dedupe_s=100)
    async with Harness(note, topics=ONE, clock=ManualClock(0)) as harness:
        await deliver(harness, *map(order, range(50)))
        first = await harness.table_rows(note, "sixfold-seen")
        assert sum(len(row) for row in first.values()) == 50 * 8
        assert len(first) < 10, "rows come by settles, not by records"
        await harness.advance(99)
        await deliver(harness, order(0), order(50))
        assert handled.count(0) == 1
        await harness.advance(27)
        await deliver(harness, *map(order, (0, 50, 61)))
        assert (handled.count(0), handled.count(50)) == (2, 1)
        assert not first.keys() & (await harness.table_rows(note, "sixfold-seen")).keys()


@pytest.mark.parametrize("batch", [None, Batch(size=10, window_s=0)])
async def test_events_wait_until_the_handled_ids_can_be_read(
    batch: Batch | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    handled: list[int] = []
    failures = [BusUnavailableError("the bus is away")] * 3
    scan_rows = consumer.BaseConsumer.scan_rows

    async def failing(self: consumer.BaseConsumer, table: str, partition: int) -> list[tuple[bytes, bytes]]:
        if table == SEEN_TABLE and failures:
            raise failures.pop()
        return await scan_rows(self, table, partition)

    monkeypatch.setattr(consumer.BaseConsumer, "scan_rows", failing)
    once = Retry(attempts_max=1, backoff_s=0.01)

    async def note(given: Order | list[Order], ctx: Context | BatchContext) -> None:
        handled.extend(each.number for each in (given if isinstance(given, list) else [given]))

    bill = function(on=Order, delivery="effectively-once", retry=once, batch=batch)(note)
    async with Harness(bill, topics=ONE) as harness:
        await deliver(harness, order(1), order(2))
        assert harness.worker(bill).counters.dead_letters == 0
    assert handled == [1, 2]


async def test_repeated_events_are_recognized_in_batches() -> None:
    handled: Counter[int] = Counter()

    @function(on=Order, emits=[Bill], delivery="effectively-once", batch=Batch(size=4, window_s=0))
    async def bill(orders: list[Order], ctx: BatchContext) -> None:
        for index, each in enumerate(orders):
            handled[each.number] += 1
            ctx[index].emit(Bill(number=each.number))
        if ctx.attempt == 1 and len(orders) > 1:
            ctx.fail(1, TemporaryError("once"))

    async with Harness(bill, topics=ONE) as harness:
        await deliver(harness, order(1), order(1), order(2), order(3))
        await deliver(harness, order(3), order(2), order(4))
        assert sorted(each.number for each in await harness.emitted(Bill)) == [1, 2, 3, 4]
    assert handled == Counter({1: 1, 2: 2, 3: 2, 4: 1}), "2 and 3 were tried again, since one of them failed"


async def test_a_late_start_does_not_skip_records_after_a_stop(tmp_path: Path) -> None:
    handled: list[int] = []
    async with Harness(events=[Order], topics=ONE, data_dir=tmp_path) as harness:
        await harness.publish(Order(number=1))
    async with Harness(noting(handled, start="latest"), topics=ONE, data_dir=tmp_path) as harness:
        await harness.until_idle()
        await harness.stop()
        await harness.publish(Order(number=2))
        harness.start()
        await harness.until_idle()
    assert handled == [2]


async def test_a_retry_topic_delays_no_other_record() -> None:
    seen: list[tuple[int, int, int, str]] = []

    @function(on=Order, emits=[Bill], retry=Retry(attempts_max=4, backoff_s=60, jitter=0, mode="topic"))
    async def handle(order: Order, ctx: Context) -> None:
        seen.append((order.number, ctx.attempt, ctx.record.offset, ctx.record.topic))
        if order.number == 0 and ctx.attempt < 3:
            raise TemporaryError("not yet")
        ctx.emit(Bill(number=order.number))

    async with Harness(handle, topics=ONE) as harness:
        await harness.publish(*orders(3))
        await eventually(lambda: len(seen) == 3, "each was tried once")
        await harness.stop()  # retries are timers, which outlive the worker
        harness.start()
        await harness.until_idle()
        assert [number for number, *_ in seen] == [0, 1, 2, 0, 0]
        assert [each[1:] for each in seen if each[0] == 0] == [(attempt, 0, "shop.orders") for attempt in (1, 2, 3)]
        assert sorted(each.number for each in await harness.emitted(Bill)) == [0, 1, 2]
        ids = {dict(record.headers)["ce_id"] for record in await harness.records("shop.bills")}
        causes = [
            cloudevents.source_key("shop.orders", 0, each.offset, cloudevents.attributes_of(each.headers))
            for each in await harness.records("shop.orders")
        ]
        assert ids == {cloudevents.deterministic_id("handle", cause, 0).encode() for cause in causes}


async def test_a_retry_topic_ends_in_a_dead_letter_with_the_original_position() -> None:
    @function(on=Order, retry=Retry(attempts_max=3, backoff_s=60, mode="topic"))
    async def handle(order: Order, ctx: Context) -> None:
        if order.number == 1 and ctx.attempt == 2:
            raise PermanentError("no more")
        raise TemporaryError("down")

    async with Harness(handle, topics=ONE) as harness:
        await deliver(harness, *(order(number, headers=[("empty", None)]) for number in range(2)))
        letters = sorted(await harness.dead_letters(handle), key=lambda letter: letter.offset)
        assert [(each.topic, each.partition, each.attempts) for each in letters] == [
            ("shop.orders", 0, 3),
            ("shop.orders", 0, 2),
        ]
        for letter, record in zip(letters, await harness.records("shop.orders"), strict=True):
            found = (letter.offset, letter.value, letter.key, list(letter.headers))
            assert found == (record.offset, record.value, record.key, list(record.headers))


async def test_a_retry_topic_retries_single_records_of_a_batch() -> None:
    calls: list[list[tuple[int, int]]] = []
    retry = Retry(attempts_max=3, backoff_s=60, jitter=0, mode="topic")

    @function(on=Order, batch=Batch(size=4, window_s=0), retry=retry)
    async def handle(orders: list[Order], ctx: BatchContext) -> None:
        calls.append([(order.number, ctx[index].record.offset) for index, order in enumerate(orders)])
        for index, order in enumerate(orders):
            if order.number == 2:
                ctx.fail(index, TemporaryError("down"))

    async with Harness(handle, topics=ONE) as harness:
        await deliver(harness, *orders(4))
        (letter,) = await harness.dead_letters(handle)
        assert (letter.offset, letter.attempts) == (2, 3)
    assert calls == [[(0, 0), (1, 1), (2, 2), (3, 3)], [(2, 2)], [(2, 2)]]


class Shop:
    """Two functions on one topic. One fails while `broken` is set."""

    def __init__(self) -> None:
        self.broken = True
        self.other: list[int] = []
        self.positions: list[tuple[str, int, int]] = []

        @function(on=Order, emits=[Bill], tables=["sums"], retry=Retry(attempts_max=1, age_max_s=60))
        async def bill(order: Order, ctx: Context) -> None:
            self.positions.append((ctx.record.topic, ctx.record.partition, ctx.record.offset))
            table = ctx.table("sums")
            table.put("sum", await table.get("sum", 0) + order.number)
            if self.broken:
                raise ValueError("broken")
            ctx.emit(Bill(number=order.number))

        self.bill, self.functions = bill, (bill, noting(self.other))


@contextlib.asynccontextmanager
async def failed(count: int) -> AsyncIterator[tuple[Shop, Harness]]:
    """A shop with `count` dead letters."""
    shop = Shop()
    topics, limits = [TopicSpec(name="shop.orders", partitions=3)], dataclasses.replace(LIMITS, topics_s=0.05)
    async with Harness(*shop.functions, topics=topics, limits=limits, clock=SystemClock()) as harness:
        await deliver(harness, *orders(count))
        yield shop, harness


async def test_a_redrive_affects_only_the_failed_function() -> None:
    async with failed(10) as (shop, harness):
        before = sorted(shop.positions)
        shop.positions.clear()
        shop.broken = False
        async with DeadLetters(harness.bus, shop.bill) as letters:
            assert (await letters.redrive(None, rate_per_s=1000)).sent == list(range(10))
            assert [each async for each in letters.letters()] == []
        await eventually(lambda: len(shop.positions) == 10, "all came back", 20)
        await harness.until_idle()
        assert sorted(shop.positions) == before
        assert sorted(bill.number for bill in await harness.emitted(Bill)) == list(range(10))
        assert await harness.table(shop.bill, "sums")
        assert sorted(shop.other) == list(range(10))


async def test_dead_letters_can_be_selected_and_count_their_redrives() -> None:
    async with failed(5) as (shop, harness):
        async with DeadLetters(harness.bus, shop.bill) as letters:
            assert await letters.drop({1, 3}) == [1, 3]
            assert (await letters.redrive({0})).sent == [0]
        await eventually(lambda: len(shop.positions) == 6, "it came back and failed", 20)
        await harness.until_idle()
        async with DeadLetters(harness.bus, shop.bill) as letters:
            left = [(each.number, each.letter.redrives) async for each in letters.letters()]
            assert left == [(2, 0), (4, 0), (5, 1)]
            assert len([each async for each in letters.letters(handled=True)]) == 6
            done = await letters.redrive(None, redrives_max=1)
            assert (done.sent, done.looping) == ([2, 4], [5])


async def test_a_redrive_has_a_rate_limit() -> None:
    slept: list[float] = []
    seen: list[int] = []

    class Watched(SystemClock):
        async def sleep(self, seconds: float) -> None:
            slept.append(seconds)

    async with failed(10) as (shop, harness), DeadLetters(harness.bus, shop.bill, clock=Watched()) as letters:
        await letters.redrive(None, rate_per_s=20, progress=seen.append)
    assert seen == [2, 4, 6, 8, 10]
    assert sum(slept) == pytest.approx(0.5)


async def test_too_many_gaps_between_dead_letters_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offset_metadata, "_BYTES_MAX", 250)
    async with failed(600) as (shop, harness), DeadLetters(harness.bus, shop.bill) as letters:
        with pytest.raises(TooManyGapsError, match="continue with the oldest, from number 0"):
            await letters.drop(set(range(1, 600, 2)))
        assert len([each async for each in letters.letters()]) == 600
        assert len(await letters.drop(set(range(500)))) == 500
        assert len([each async for each in letters.letters()]) == 100


async def test_a_redrive_reaches_a_function_with_a_late_start() -> None:
    broken, handled = [True], []

    @function(on=Order, start="latest", retry=Retry(attempts_max=1))
    async def late(order: Order, ctx: Context) -> None:
        if broken:
            raise ValueError("broken")
        handled.append(order.number)

    async with Harness(late, clock=SystemClock()) as harness:
        await harness.until_idle()
        await deliver(harness, Order(number=1))
        await harness.stop()
        broken.clear()
        async with DeadLetters(harness.bus, late) as letters:
            assert (await letters.redrive(None)).sent == [0]
        harness.start()
        await eventually(lambda: handled == [1], "the letter is handled", 5)
