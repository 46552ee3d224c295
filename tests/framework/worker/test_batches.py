"""Batches, and large outputs, rows and timers."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import random
from collections.abc import Awaitable, Callable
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
    run_second_worker,
    wait_until_committed,
)
from tests.support.waiting import deliver, eventually
from tests.support.wrapped import WrappedBus

from sixfold import Batch, BatchContext, Context, Event, PermanentError, Retry, TableSpec, TemporaryError, function
from sixfold.bus import BusUnavailableError, NewRecord, TopicPartition, TopicSpec
from sixfold.bus.base import ROW_BYTES_MAX, Record
from sixfold.declaration.functions import Ordering
from sixfold.testing import LIMITS, Harness, simulation
from sixfold.worker.ordering.queues import QueueSet, Run
from sixfold.worker.partition import Partition
from sixfold.worker.processing.decoder import EventDecoder

QUICK = Retry(attempts_max=3, backoff_s=0.1, jitter=0)


class Item(Event, topic="shop.orders", key="group"):
    number: int
    group: str = "g"


@pytest.mark.parametrize(
    ("batch", "sizes", "expected"),
    [
        (Batch(size=4, window_s=5), [0] * 10, [(0, [0, 1, 2, 3]), (0, [4, 5, 6, 7]), (5, [8, 9])]),
        (Batch(window_s=5, bytes_max=30_000), [12_000] * 3 + [50_000], [(0, [0, 1]), (0, [2]), (0, [3])]),
    ],
)
async def test_a_batch_ends_at_its_size_its_window_or_its_bytes(batch: Batch, sizes: list[int], expected: Any) -> None:
    calls: list[tuple[float, list[int]]] = []

    @function(on=Order, batch=batch)
    async def take(orders: list[Order], ctx: BatchContext) -> None:
        calls.append((ctx.clock.monotonic(), [order.number for order in orders]))
        assert [record.offset for record in ctx.records] == [order.number for order in orders]
        assert len(orders) == len(ctx) == len(list(ctx))

    async with Harness(take, topics=ONE) as harness:
        await deliver(harness, *(Order(number=n, text="x" * size) for n, size in enumerate(sizes)))
    assert calls == expected


def to_partitions(*numbers: int) -> list[NewRecord]:
    """Orders in the partitions of their last digits."""
    return [create_record(Order(number=number), partition=number % 10) for number in numbers]


@pytest.mark.parametrize("concurrency", [1, 3])
async def test_a_function_without_state_fills_a_batch_from_all_partitions(concurrency: int) -> None:
    calls: list[tuple[float, list[int]]] = []

    @function(on=Order, batch=Batch(size=10, window_s=60), concurrency=concurrency)
    async def take(orders: list[Order], ctx: BatchContext) -> None:
        calls.append((ctx.clock.monotonic(), [order.number for order in orders]))

    numbers = [number for number in range(50) if number % 10 < 6]
    async with Harness(take) as harness:
        await deliver(harness, *to_partitions(*numbers))
    assert [(time_s, len(batch)) for time_s, batch in calls] == [(0, 10)] * 3
    handled = [number for _, batch in calls for number in batch]
    assert sorted(handled, key=lambda number: number % 10) == sorted(numbers, key=lambda number: number % 10)


async def test_a_batch_whose_sum_is_committed_once_has_one_partition() -> None:
    @function(on=Order, emits=Bill, batch=Batch(size=10), delivery="exactly-once")
    async def add_up(orders: list[Order], ctx: BatchContext) -> None:
        partitions.append({record.partition for record in ctx.records})
        ctx[0].emit(Bill(number=sum(order.number for order in orders)))

    partitions: list[set[int]] = []
    async with Harness(add_up) as harness:
        await deliver(harness, *orders(8))
    assert len(partitions) > 1
    assert all(len(numbers) == 1 for numbers in partitions)


@pytest.mark.parametrize("is_reported", [False, True])
async def test_a_failed_record_holds_up_only_its_own_partition(*, is_reported: bool) -> None:
    times_s: dict[int, float] = {}

    @function(on=Order, batch=Batch(size=4, window_s=1), retry=Retry(attempts_max=2, backoff_s=30, jitter=0))
    async def take(orders: list[Order], ctx: BatchContext) -> None:
        numbers = [order.number for order in orders]
        if 0 in numbers and not is_reported:
            raise PermanentError("zero")
        if 0 in numbers:
            ctx.fail(numbers.index(0), TemporaryError("zero"))
        times_s.update(dict.fromkeys(numbers, ctx.clock.monotonic()))

    async with Harness(take) as harness:
        await deliver(harness, *to_partitions(0, 10, 1, 11, 21, 31))
        assert [(letter.partition, letter.offset) for letter in await harness.dead_letters(take)] == [(0, 0)]
    assert max(times_s[number] for number in (1, 11, 21, 31)) <= 1
    assert times_s[10] >= (30 if is_reported else 0)


def test_a_window_starts_at_the_arrival_of_its_first_record() -> None:
    starts_s: dict[int, float] = {}

    @function(on=Order, batch=Batch(size=10, window_s=5))
    async def take(orders: list[Order], ctx: BatchContext) -> None:
        starts_s.update({order.number: ctx.clock.monotonic() for order in orders})
        await ctx.clock.sleep(4)

    async def run() -> None:
        async with Harness(take) as harness:
            await harness.until_idle()
            for number in (0, 1, 10, 2):  # the third arrives during the first call
                await harness.publish_records(*to_partitions(number))
                await harness.clock.sleep(3 if number != 10 else 1)
            await harness.until_idle()

    simulation.run(run(), seed=0)
    assert [starts_s[number] - starts_s[0] for number in (1, 10, 2)] == pytest.approx([0, 6, 6], abs=0.3)


@pytest.mark.parametrize("ordering", ["partition", "key", "none"])
@pytest.mark.parametrize("bisect", [False, True])
async def test_the_records_of_a_crashed_call_wait_for_no_window(
    ordering: Ordering, monkeypatch: pytest.MonkeyPatch, *, bisect: bool
) -> None:
    times_s: list[float] = []
    track = Partition.track

    def track_after_crash(partition: Partition, records: Any) -> Any:
        partition.mark_suspects({record.offset: 1 for record in records})
        return track(partition, records)

    @function(on=Order, ordering=ordering, batch=Batch(size=500, window_s=5, bisect=bisect))
    async def take(orders: list[Order], ctx: BatchContext) -> None:
        times_s.extend([ctx.clock.monotonic()] * len(orders))

    monkeypatch.setattr(Partition, "track", track_after_crash)
    async with Harness(take) as harness:
        await deliver(harness, *orders(9))
    assert times_s == [0] * 9


def test_the_records_of_a_leaving_partition_wait_for_no_window() -> None:
    """A rebalance waits for them if a later record is finished."""
    queues = QueueSet("key", 1, Batch(size=2, window_s=5))
    staying, leaving = (mock.Mock(accepting=True, attempts={}, suspects=set()) for _ in range(2))
    queues.add([Run(staying, [Record("t", 0, offset, 0, b"a", b"", ()) for offset in range(2)])])
    queue = queues.next()
    queues.take(queue, 2)
    queues.add([Run(leaving, [Record("t", 1, 0, 0, b"a", b"", ())])])
    leaving.accepting = False
    queues.resume(queue)
    assert list(queues.ready) == [queue]


async def test_unordered_batches_of_one_partition_run_concurrently() -> None:
    barrier = asyncio.Barrier(4)

    @function(on=Order, ordering="none", concurrency=4, batch=Batch(size=2, window_s=0))
    async def take(orders: list[Order], ctx: BatchContext) -> None:
        await barrier.wait()
        batch_sizes.append(len(orders))

    batch_sizes: list[int] = []
    async with Harness(take, topics=ONE) as harness:
        await harness.publish(*(Order(number=n) for n in range(8)))
        await eventually(lambda: batch_sizes == [2] * 4, "four batches were handled at once")


def fail_first(items: list[Item], ctx: BatchContext) -> None:
    if items[0].number == 0:
        raise TemporaryError("not now")


def fail_eleven(items: list[Item], ctx: BatchContext) -> None:
    if any(item.number == 11 for item in items):
        raise ValueError("eleven")


def report_text(items: list[Item], ctx: BatchContext) -> None:
    if items[0].number == 0:
        ctx.fail(0, "no exception")  # type: ignore[arg-type]


def report_third(items: list[Item], ctx: BatchContext) -> None:
    if ctx.attempt == 1 and items[0].number == 0:
        ctx.fail(2, TemporaryError("once"))


@pytest.mark.parametrize(
    ("fail", "ordering", "batch", "calls", "dead_lettered"),
    [
        (fail_first, "partition", Batch(size=3, window_s=0, bisect=False), [[0, 1, 2]] * 3 + [[3, 4, 5]], [0, 1, 2]),
        (report_text, "partition", Batch(size=3, window_s=0, bisect=False), None, [0, 1, 2]),
        (fail_eleven, "partition", Batch(size=16, window_s=0, bisect=True), None, [11]),
        (report_third, "partition", Batch(size=5, window_s=0, bisect=False), [[0, 1, 2, 3, 4], [2, 3, 4], [5]], []),
        (report_third, "key", Batch(size=6, window_s=0, bisect=False), [[0, 1, 2, 3, 4, 5], [2, 4]], []),
    ],
    ids=[
        "the whole batch",
        "a wrong report",
        "one record with bisect",
        "a record and those behind it",
        "those of its key behind it",
    ],
)
async def test_failed_records_are_retried_and_then_dead_lettered(
    fail: Callable[[list[Item], BatchContext], None],
    ordering: Ordering,
    batch: Batch,
    calls: list[list[int]] | None,
    dead_lettered: list[int],
) -> None:
    batches: list[list[int]] = []

    @function(on=Item, emits=[Bill], ordering=ordering, retry=QUICK, batch=batch, delivery="at-least-once")
    def take(items: list[Item], ctx: BatchContext) -> None:
        batches.append([item.number for item in items])
        for index, item in enumerate(items):
            ctx[index].emit(Bill(number=item.number))
        fail(items, ctx)

    count = 16 if batch.bisect else 6
    async with Harness(take, topics=ONE) as harness:
        await deliver(harness, *(Item(number=n, group=f"g{n % 2}") for n in range(count)))
        assert [(letter.offset, letter.attempts) for letter in await harness.dead_letters(take)] == [
            (n, 3) for n in dead_lettered
        ]
        assert await read_billed_numbers(harness) == [n for n in range(count) if n not in dead_lettered]
    assert calls in (None, batches)


@pytest.mark.parametrize(
    ("error", "attempts_max", "rows"),
    [
        (TemporaryError("once"), 2, {"sum": 45}),
        (TemporaryError("once"), 1, {"sum": 39, "5": 1}),
        (PermanentError("never"), 2, {"sum": 39, "5": 1}),
    ],
)
async def test_rows_are_visible_within_a_batch_and_stored_for_handled_records(
    error: Exception, attempts_max: int, rows: dict[str, int]
) -> None:
    @function(
        on=Order,
        tables=TableSpec("sums", shared=True),
        retry=Retry(attempts_max=attempts_max),
        batch=Batch(size=4, window_s=0),
    )
    async def add(orders: list[Order], ctx: BatchContext) -> None:
        for index, order in enumerate(orders):
            table = ctx[index].table("sums")
            table.put("sum", await table.get("sum", 0) + order.number)
            table.put(str(order.number), 1)
            table.delete(str(order.number - 1))
            assert {"5": 1, **dict(await table.scan())} == {
                "5": 1,
                "sum": await table.get("sum"),
                str(order.number): 1,
            }
        numbers = [order.number for order in orders]
        if ctx.attempt == 1 and 6 in numbers:
            ctx.fail(numbers.index(6), error)

    async with Harness(add, topics=ONE, allow_dead_letters=True) as harness:
        await deliver(harness, *orders(10))
        assert await harness.table(add, "sums") == {**rows, "9": 1}


async def test_records_that_all_fail_after_writing_rows_cost_one_call() -> None:
    @function(on=Order, tables=TableSpec("sums", shared=True), batch=Batch(size=4, window_s=0))
    async def add(orders: list[Order], ctx: BatchContext) -> None:
        calls.append(len(orders))
        for index in range(len(orders)):
            ctx[index].table("sums").put("sum", index)
            ctx.fail(index, PermanentError("never"))

    calls: list[int] = []
    async with Harness(add, topics=ONE) as harness:
        await deliver(harness, *orders(4))
        assert (sum(calls), len(await harness.dead_letters(add)), await harness.table(add, "sums")) == (4, 4, {})


async def test_an_unexpected_decoding_error_dead_letters_only_its_record(monkeypatch: pytest.MonkeyPatch) -> None:
    handled: list[int] = []
    take = batched(recording_function(handled))
    failures = [KeyError("odd"), BusUnavailableError("away")]

    decode = EventDecoder.decode

    def decode_or_fail(decoder: EventDecoder, record: Record) -> object:
        if record.offset == 0:
            raise failures.pop()
        return decode(decoder, record)

    monkeypatch.setattr(EventDecoder, "decode", decode_or_fail)
    async with Harness(take, topics=ONE) as harness:
        await deliver(harness, *orders(2))
        assert [letter.error_message for letter in await harness.dead_letters(take)] == ["KeyError: 'odd'"]
    assert handled == [1]


LARGE = "x" * 900_000


class WatchedBus(WrappedBus):
    """A bus that records commits and is unavailable until `available` is set."""

    def __init__(self, harness: Harness) -> None:
        super().__init__(harness.bus, commit=self._commit)
        self.available = asyncio.Event()
        self.commits: list[tuple[list[NewRecord], dict[TopicPartition, int]]] = []

    async def _commit(self, commit: Callable[..., Awaitable[None]], **arguments: Any) -> None:
        if not self.available.is_set():
            raise BusUnavailableError("away")
        await commit(**arguments)
        self.commits.append((list(arguments.get("records") or ()), dict(arguments.get("offsets") or {})))


@pytest.mark.slow
@pytest.mark.integrity
async def test_large_results_are_committed_in_parts_with_bounded_memory() -> None:
    handled = 0

    @function(on=Order, emits=[Bill])
    async def copy(order: Order, ctx: Context) -> None:
        nonlocal handled
        handled += 1
        uncommitted = handled - sum(len(records) for records, _ in bus.commits)
        # A round that is on its way counts until it is stored; the record that reached the limit was still handled.
        assert (uncommitted - 1) * len(LARGE) <= LIMITS.uncommitted_bytes_max
        ctx.emit(Bill(number=order.number, text=LARGE))

    limits = dataclasses.replace(
        LIMITS, bus_backoff_s=0.001, bus_backoff_max_s=0.01, uncommitted_bytes_min=LIMITS.uncommitted_bytes_max
    )
    async with Harness(events=[Order, Bill], topics=ONE) as harness:
        bus = WatchedBus(harness)
        await harness.publish(*orders(110))
        async with run_second_worker(harness, copy, bus, settings=limits) as run:
            await eventually(
                lambda: (handled + 1) * len(LARGE) > LIMITS.uncommitted_bytes_max, "handlers fill the limit"
            )
            bus.available.set()
            await wait_until_committed(harness, "copy", 110)
        assert await read_billed_numbers(harness) == list(range(110))
        assert (run.counters.restarts, run.counters.dead_letters) == (0, 0)
    sizes = [sum(len(record.value or b"") for record in records) for records, _ in bus.commits]
    assert max(sizes) <= LIMITS.commit_bytes_max


async def test_no_offset_is_committed_before_the_outputs_below_it() -> None:
    rng = random.Random(4)

    @function(on=Order, emits=[Bill], ordering="none", concurrency=8)
    async def shuffle(order: Order, ctx: Context) -> None:
        for _ in range(rng.randrange(6)):
            await asyncio.sleep(0)
        for _ in range(order.number % 3):
            ctx.emit(Bill(number=order.number, text="x" * rng.randrange(700)))

    async with Harness(events=[Order, Bill], topics=ONE) as harness:
        bus = WatchedBus(harness)
        bus.available.set()
        await harness.publish(*orders(400))
        async with run_second_worker(
            harness, shuffle, bus, settings=dataclasses.replace(LIMITS, commit_bytes_max=3_000)
        ):
            await wait_until_committed(harness, "shuffle", 400)
    calls: dict[int, int] = {}
    for index, (records, offsets) in enumerate(bus.commits):
        for number in [int(record.key or b"-1") for record in records]:
            assert calls.setdefault(number, index) == index, "one record's outputs are stored together"
        for offset in offsets.values():
            assert not [number for number in range(offset) if number % 3 and number not in calls]
    assert len(bus.commits) > 50


async def test_a_record_with_too_many_results_is_dead_lettered() -> None:
    @function(on=Order, emits=[Bill])
    async def explode(order: Order, ctx: Context) -> None:
        ctx.emit(*(Bill(number=order.number, text=LARGE) for _ in range({1: 40, 2: 37}.get(order.number, 1))))

    async with Harness(explode, topics=ONE) as harness:
        await deliver(harness, *orders(4))
        (letter,) = await harness.dead_letters(explode)
        assert (letter.offset, letter.attempts) == (1, 1)
        assert "40 outputs" in letter.error_message
        assert "the limit is 33554432" in letter.error_message
        assert [bill.number for bill in await harness.emitted(Bill)].count(2) == 37
        assert harness.worker(explode).counters.restarts == 0


def store(ctx: Context, bill: Bill) -> None:
    ctx.table("kept").put("row", bill.text)


def remind(ctx: Context, bill: Bill) -> None:
    ctx.schedule(datetime.timedelta(seconds=10), bill)


ROW_CHARS_MAX = ROW_BYTES_MAX - len("row") - len(b"\xdb\x00\x00\x00\x00")


@pytest.mark.parametrize(
    ("use", "record_bytes_max", "fits", "large", "expected_texts"),
    [
        (Context.emit, 1_000_000, 1, 1_100_000, ["shop.bills"]),
        (store, 1_000_000, ROW_CHARS_MAX, ROW_CHARS_MAX + 1, ["table 'kept'", str(ROW_BYTES_MAX), '.put("row"']),
        (remind, 2_000_000, 1, 1_500_000, ["large data elsewhere"]),
        (remind, 5_000, 1, 6_000, ["large data elsewhere"]),
    ],
    ids=["an output", "a row", "a timer", "a timer for a topic of small records"],
)
async def test_a_result_that_is_too_large_fails_only_its_record(
    use: Callable[[Context, Bill], None], record_bytes_max: int, fits: int, large: int, expected_texts: list[str]
) -> None:
    @function(on=Order, emits=[Bill], timers=True, tables=TableSpec("kept", shared=True))
    async def make(order: Order, ctx: Context) -> None:
        ctx.table("kept").put(str(order.number), 1)
        use(ctx, Bill(number=order.number, text="x" * (large if order.number == 1 else fits)))

    async with Harness(make, topics=[*ONE, TopicSpec(name="shop.bills", record_bytes_max=record_bytes_max)]) as harness:
        await deliver(harness, *orders(3))
        (letter,) = await harness.dead_letters(make)
        assert (letter.offset, letter.attempts) == (1, 1)
        assert all(text in letter.error_message + letter.error_stack for text in expected_texts)
        assert harness.worker(make).counters.restarts == 0
        assert (await harness.table(make, "kept")).keys() - {"row"} == {"0", "2"}
        await harness.advance(20)
        assert await read_billed_numbers(harness) == ([] if use is store else [0, 2])


async def test_a_record_that_is_too_large_for_a_retry_is_dead_lettered() -> None:
    @function(on=Order, retry=Retry(mode="topic", attempts_max=3))
    async def retry(order: Order, ctx: Context) -> None:
        raise TemporaryError("not yet")

    async with Harness(retry) as harness:
        await deliver(harness, Order(number=1, text="x" * (ROW_BYTES_MAX - 100)), Order(number=2))
        letters = {letter.key: letter for letter in await harness.dead_letters(retry)}
        assert {key: letter.attempts for key, letter in letters.items()} == {b"1": 1, b"2": 3}
        assert harness.worker(retry).counters.restarts == 0
