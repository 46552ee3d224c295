"""Repeated events, retry topics and dead letters."""

from __future__ import annotations

import contextlib
import dataclasses
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest
from tests.framework.sample_events import (
    ONE,
    Bill,
    Order,
    batched,
    create_record,
    orders,
    read_billed_numbers,
    recording_function,
)
from tests.support.waiting import deliver, eventually, wait_until_equal

from sixfold import Context, EffectivelyOnce, PermanentError, Retry, TableSpec, TemporaryError, function
from sixfold.bus import BusUnavailableError, NewRecord, TopicSpec
from sixfold.bus.embedded import consumer
from sixfold.declaration.functions import SEEN_TABLE, AnyFunction
from sixfold.machine.clock import SystemClock
from sixfold.testing import LIMITS, Harness, ManualClock
from sixfold.worker.failures.dead_letters import DeadLetters, find_unknown_functions
from sixfold_events.records import cloudevents


def order(number: int, **attributes: Any) -> NewRecord:
    return create_record(Order(number=number), **attributes)


@pytest.mark.parametrize("in_batches", [False, True])
@pytest.mark.parametrize("ordering", ["partition", "key"])
async def test_a_repeated_event_is_handled_once(ordering: str, in_batches: bool) -> None:
    handled: list[int] = []
    note = recording_function(handled, delivery="effectively-once", ordering=ordering)
    async with Harness(batched(note) if in_batches else note, topics=ONE) as harness:
        first_order = order(1, event_id="a")
        await deliver(harness, first_order, first_order, order(2), order(5, event_id="a", source="/other"))
        await deliver(harness, first_order, order(3))
        await harness.stop()
        harness.start()
        await deliver(harness, order(3), order(2), order(4))
        assert harness.worker(note).counters.skipped == 4
    assert sorted(handled) == [1, 2, 3, 4, 5], "the same id of another source is another event"


async def test_handled_events_are_forgotten_after_dedupe_s() -> None:
    handled: list[int] = []
    note = recording_function(handled, delivery=EffectivelyOnce(dedupe_s=100))
    async with Harness(note, topics=ONE, clock=ManualClock(0)) as harness:
        for seconds, calls in ((0, 1), (99, 1), (27, 2)):
            await harness.advance(seconds)
            await deliver(harness, order(0))
            assert len(handled) == calls


@pytest.mark.parametrize("in_batches", [False, True])
async def test_events_wait_until_the_handled_ids_can_be_read(in_batches: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    handled: list[int] = []
    failures = [BusUnavailableError("the bus is away")] * 3
    scan_rows = consumer.BaseConsumer.scan_rows

    async def failing(
        self: consumer.BaseConsumer, table: str, partition: int, **options: Any
    ) -> list[tuple[bytes, bytes]]:
        if table == SEEN_TABLE and failures:
            raise failures.pop()
        return await scan_rows(self, table, partition, **options)

    monkeypatch.setattr(consumer.BaseConsumer, "scan_rows", failing)
    bill = recording_function(handled, delivery="effectively-once", retry=Retry(attempts_max=1, backoff_s=0.01))
    async with Harness(batched(bill) if in_batches else bill, topics=ONE) as harness:
        await deliver(harness, order(1), order(2))
        assert harness.worker(bill).counters.dead_letters == 0
    assert handled == [1, 2]


async def test_a_retry_topic_delays_no_other_record() -> None:
    calls: list[tuple[int, int, int, str]] = []

    @function(on=Order, emits=[Bill], retry=Retry(attempts_max=4, backoff_s=60, jitter=0, mode="topic"))
    async def handle(order: Order, ctx: Context) -> None:
        calls.append((order.number, ctx.attempt, ctx.record.offset, ctx.record.topic))
        if order.number == 0 and ctx.attempt < 3:
            raise TemporaryError("not yet")
        ctx.emit(Bill(number=order.number))

    async with Harness(handle, topics=ONE) as harness:
        await harness.publish(*orders(3))
        await eventually(lambda: len(calls) == 3, "each was tried once")
        await harness.stop()  # retries are timers, which outlive the worker
        harness.start()
        await harness.until_idle()
        assert [number for number, *_ in calls] == [0, 1, 2, 0, 0]
        assert [call[1:] for call in calls if call[0] == 0] == [(attempt, 0, "shop.orders") for attempt in (1, 2, 3)]
        assert await read_billed_numbers(harness) == [0, 1, 2]
        ids = {dict(record.headers)["ce_id"] for record in await harness.records("shop.bills")}
        causes = [
            cloudevents.build_source_key("shop.orders", 0, record.offset, cloudevents.parse_attributes(record.headers))
            for record in await harness.records("shop.orders")
        ]
        assert ids == {cloudevents.derive_event_id("handle", cause, 0).encode() for cause in causes}


@pytest.mark.parametrize("in_batches", [False, True])
async def test_a_retry_topic_ends_in_a_dead_letter_with_the_original_position(in_batches: bool) -> None:
    calls_by_offset: Counter[int] = Counter()

    @function(on=Order, retry=Retry(attempts_max=3, backoff_s=60, mode="topic"))
    async def handle(order: Order, ctx: Context) -> None:
        calls_by_offset[ctx.record.offset] += 1
        if order.number == 1 and ctx.attempt == 2:
            raise PermanentError("no more")
        if order.number < 2:
            raise TemporaryError("down")

    async with Harness(batched(handle) if in_batches else handle, topics=ONE) as harness:
        await deliver(harness, *(order(number, headers=[("empty", None)]) for number in range(3)))
        letters = sorted(await harness.dead_letters(handle), key=lambda letter: letter.offset)
        assert [(letter.topic, letter.attempts) for letter in letters] == [("shop.orders", 3), ("shop.orders", 2)]
        for letter, record in zip(letters, await harness.records("shop.orders"), strict=False):
            actual = (letter.partition, letter.offset, letter.value, letter.key, list(letter.headers))
            assert actual == (0, record.offset, record.value, record.key, list(record.headers))
    assert calls_by_offset == {0: 3, 1: 2, 2: 1}


class Shop:
    """A function that fails while `broken` is set."""

    def __init__(self, on_failure: str | None = None, **options: Any) -> None:
        self.broken = True
        self.positions: list[tuple[str, int, int]] = []

        @function(
            on=Order,
            emits=[Bill],
            tables=TableSpec("sums", shared=True),
            retry=Retry(attempts_max=1, age_max_s=60, on_failure=on_failure),
            **options,
        )
        async def bill(order: Order, ctx: Context) -> None:
            self.positions.append((ctx.record.topic, ctx.record.partition, ctx.record.offset))
            ctx.table("sums").put("last", order.number)
            ctx.emit(Bill(number=order.number))
            if self.broken:
                raise ValueError("broken")

        self.bill = bill


@contextlib.asynccontextmanager
async def shop_with_dead_letters(
    count: int, *others: AnyFunction, **options: Any
) -> AsyncIterator[tuple[Shop, Harness]]:
    """A shop with `count` dead letters."""
    shop = Shop(**options)
    topics = [TopicSpec(name="shop.orders", partitions=3)]
    limits = dataclasses.replace(LIMITS, topics_s=0.05)
    async with Harness(
        shop.bill, *others, topics=topics, limits=limits, clock=SystemClock(), allow_dead_letters=True
    ) as harness:
        await harness.until_idle()
        await deliver(harness, *orders(count))
        yield shop, harness


async def test_a_redrive_affects_only_the_failed_function() -> None:
    other: list[int] = []
    async with shop_with_dead_letters(10, recording_function(other)) as (shop, harness):
        assert await harness.table(shop.bill, "sums") == {}, "a failed attempt stores no row"
        before = sorted(shop.positions)
        shop.positions.clear()
        shop.broken = False
        async with DeadLetters(harness.bus, shop.bill) as letters:
            assert (await letters.redrive(None, rate_per_s=1000)).sent == list(range(10))
            assert [listed async for listed in letters.iter_letters()] == []
        await eventually(lambda: len(shop.positions) == 10, "all came back", 20)
        await harness.until_idle()
        assert sorted(shop.positions) == before
        assert await read_billed_numbers(harness) == sorted(other) == list(range(10))
        assert await harness.table_rows(shop.bill, "sums")


async def test_functions_that_share_a_dead_letter_topic_get_only_their_own() -> None:
    other = Shop(name="other", on_failure="failed").bill
    async with shop_with_dead_letters(2, other, on_failure="failed") as (shop, harness):
        for failing_function in (shop.bill, other):
            async with DeadLetters(harness.bus, failing_function) as letters:
                assert [listed.letter.function async for listed in letters.iter_letters()] == [
                    failing_function.name
                ] * 2
                assert len(await letters.drop(None)) == 2
        assert list(await find_unknown_functions(harness.bus, [shop.bill])) == ["other"]


async def test_dead_letters_can_be_selected_and_count_their_redrives() -> None:
    async with shop_with_dead_letters(5) as (shop, harness):
        async with DeadLetters(harness.bus, shop.bill) as letters:
            assert await letters.drop({1, 3}) == [1, 3]
            assert (await letters.redrive({0})).sent == [0]
        await eventually(lambda: len(shop.positions) == 6, "it came back and failed", 20)
        await harness.until_idle()
        async with DeadLetters(harness.bus, shop.bill) as letters:
            remaining = [(listed.number, listed.letter.redrives) async for listed in letters.iter_letters()]
            assert remaining == [(2, 0), (4, 0), (5, 1)]
            assert len([listed async for listed in letters.iter_letters(handled=True)]) == 6
            result = await letters.redrive(None, redrives_max=1)
            assert (result.sent, result.looping) == ([2, 4], [5])


async def test_a_redrive_has_a_rate_limit() -> None:
    clock = mock.Mock(wraps=SystemClock(), sleep=mock.AsyncMock())
    progress_counts = list[int]()
    async with (
        shop_with_dead_letters(10) as (shop, harness),
        DeadLetters(harness.bus, shop.bill, clock=clock) as letters,
    ):
        await letters.redrive(None, rate_per_s=20, progress=progress_counts.append)
    assert progress_counts == [2, 4, 6, 8, 10]
    assert sum(call.args[0] for call in clock.sleep.await_args_list) == pytest.approx(0.5)


async def test_a_late_start_skips_nothing_that_is_published_or_redriven_during_a_stop() -> None:
    async with shop_with_dead_letters(1, start="latest") as (shop, harness):
        await harness.stop()
        shop.broken = False
        await harness.publish(*orders(1, 10))  # also to partitions of which it has handled no record
        async with DeadLetters(harness.bus, shop.bill) as letters:
            assert (await letters.redrive(None)).sent == [0]
        harness.start()
        await wait_until_equal(lambda: read_billed_numbers(harness), list(range(10)))


async def test_each_event_keeps_the_headers_that_it_was_emitted_with() -> None:
    @function(on=Order, emits=Bill)
    async def split(event: Order, ctx: Context) -> None:
        headers: dict[str, str] = {}
        for part in "ab":
            headers["part"] = part
            ctx.emit(Bill(number=event.number), headers=headers)

    async with Harness(split) as harness:
        await deliver(harness, order(1))
        assert [dict(record.headers)["part"] for record in await harness.records("shop.bills")] == [b"a", b"b"]
