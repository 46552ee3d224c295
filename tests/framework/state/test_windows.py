"""Each kind of window agrees with a sequential computation, and rejects what it cannot handle."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import datetime
import operator
import random
import sys
import threading
from decimal import Decimal
from types import FrameType
from typing import Any, NamedTuple
from unittest import mock

import msgspec
import pytest
from tests.framework.sample_events import Bill, Order, StoredRows
from tests.support.examples import seeds

from sixfold import ClosedWindow, Context, Event, Hopping, LateEventError, Session, Sliding, Tumbling, function
from sixfold.bus import TopicSpec, origin
from sixfold.bus.base import ROW_BYTES_MAX, Record, Rows, TopicPartition
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.declaration.window_specs import WINDOW_END_HEADER, WindowError
from sixfold.errors import AttemptEndedError
from sixfold.invocation.effects import Effects
from sixfold.invocation.sync_context import Portal, SyncWindow
from sixfold.row_codec import RowValueError
from sixfold.state import window_store, windows
from sixfold.state.ownership import Owner, Ownership, RowKeyError
from sixfold.state.table import RowTooLargeError, Table
from sixfold.state.window_store import WindowBudget, WindowChanges, WindowedTables, WindowStore, open_store
from sixfold.state.windows import InvalidTimeError, OpenWindow, Spec, Window
from sixfold.testing import Harness, ManualClock
from sixfold.worker import partition as worker_partition
from sixfold.worker.event_time.triggers import encode_results, format_window_id
from sixfold.worker.partition import OutputValidator, PartitionState
from sixfold_events.records.type_registry import TypeRegistry

NOW_MS = 1_700_000_000_000
LATE = "late"
IDLE_TIMES_S = (None, 0, 0.008)


class Arrival(NamedTuple):
    origin_ms: int
    key: str
    at_ms: int
    value: Any


class Partition:
    """Calls the windows as the worker does. By default, it commits after each call."""

    def __init__(
        self, spec: Spec, limit: int = 100, *, budget: WindowBudget | None = None, stored: StoredRows | None = None
    ) -> None:
        self.spec = spec
        self.limit = limit
        self.stored = stored or StoredRows()
        self.budget = budget or WindowBudget(10**6)
        self.closed: list[tuple[int, ClosedWindow]] = []
        """Each closed window with the origin time at which it was due."""
        self.commits_each_call = True
        self.tables = WindowedTables(self.stored, self.budget, rows_max=4)

    @property
    def store(self) -> WindowStore:
        return self.tables.open_store(self.spec, 0)

    def reload(self) -> None:
        """Continues with the committed rows, as a new owner does."""
        self.tables.evict_windows()
        self.tables = WindowedTables(self.stored, self.budget, rows_max=4)

    def commit(self) -> Rows:
        rows = self.tables.pop_writes().get((self.spec.name, 0), {})
        self.stored.rows.update(rows)
        self.tables.mark_committed()
        return rows

    def list_rows(self) -> dict[bytes, bytes]:
        return {row: data for row, data in self.stored.rows.items() if data is not None}

    def apply(self, changes: WindowChanges) -> None:
        self.store.apply(changes)
        if self.commits_each_call:
            self.commit()

    async def advance(self, now_ms: int) -> None:
        await self.store.load_progress()
        while (due_ms := self.store.due_ms) is not None and due_ms <= now_ms:
            changes = WindowChanges(self.store)
            closed = await windows.close_due(changes, due_ms, self.limit)
            assert len(closed) <= self.limit
            self.closed += [(due_ms, window) for window in closed]
            self.apply(changes)

    async def add(self, origin_ms: int, key: str, at_ms: Any, value: Any) -> Any:
        await self.advance(origin_ms)
        changes = WindowChanges(self.store)
        try:
            return await Window(changes, origin_ms).add(key, at_ms, value)
        finally:  # a handler may catch the error
            self.apply(changes)

    async def list_open(self, key: str | None = None) -> list[OpenWindow]:
        """Returns the committed windows."""
        table: Table[Any] = Table(self.spec.name, 0, self.stored)
        if key is not None:
            return await windows.list_open(self.spec, table, key)
        open_windows = await windows.scan_open(self.spec, table, "", None)
        return sorted(open_windows, key=lambda window: (window.key, window.start_ms))


def cap_time(event: Arrival) -> int:
    return min(event.at_ms, event.origin_ms)


class Model:
    """The rules of the guide, one millisecond at a time. It remembers everything, and computes windows from events."""

    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self.accepted: list[Arrival] = []
        self.closed: list[tuple[int, ClosedWindow]] = []
        self.closed_ms = -1
        """The last end that the time of the partition has closed."""
        self._closing: list[tuple[str, int]] = []
        """Each key and end up to which an event of this millisecond closes windows."""
        self._forgotten_ends_ms: list[int] = []
        """When the partition forgets each session that its time has closed."""

    def tick(self, now_ms: int) -> None:
        """Starts the millisecond `now_ms`."""
        spec = self.spec
        for key, end_ms in self._closing:
            self._close(now_ms, [window for window in self.list_open() if window.key == key], end_ms)
        self._closing = []
        if spec.idle_ms is None or not self.accepted:
            return
        time_ms = max(map(cap_time, self.accepted)) + now_ms - self.accepted[-1].origin_ms
        limit_ms = time_ms - spec.grace_ms - spec.idle_ms
        if isinstance(spec, Sliding):
            by_time = sorted(self.accepted, key=operator.attrgetter("at_ms"))
            ends_ms = list({event.key: event.at_ms + 2 * spec.size_ms for event in by_time}.values())
        else:
            ends_ms = self._close(now_ms, self.list_open(), limit_ms)
        if isinstance(spec, Session):
            self._forgotten_ends_ms += [end_ms + spec.gap_ms for end_ms in ends_ms]
        passed_ms = [end_ms for end_ms in ends_ms + self._forgotten_ends_ms if end_ms <= limit_ms]
        self.closed_ms = max([self.closed_ms, *passed_ms])

    def _close(self, now_ms: int, candidates: list[OpenWindow], end_ms: int) -> list[int]:
        ended = [window for window in candidates if window.end_ms <= end_ms]
        self.closed += [(now_ms, ClosedWindow(*window)) for window in ended]
        return [window.end_ms for window in ended]

    def list_open(self) -> list[OpenWindow]:
        spans = {(event.key, *span) for event in self.accepted for span in self._find_spans(event)}
        spans -= {window[:3] for _, window in self.closed}
        return [OpenWindow(*span, self._sum(*span)) for span in sorted(spans)]

    def add(self, event: Arrival) -> Any:
        if self._is_late(event):
            return LATE
        self.accepted.append(event)
        closing_ms = cap_time(event) - self.spec.grace_ms
        closable = [] if isinstance(self.spec, Sliding) else self.list_open()
        if any(window.key == event.key and window.end_ms <= closing_ms for window in closable):
            self._closing.append((event.key, closing_ms))
        return self._sum(event.key, *self._find_spans(event)[0])

    def _is_late(self, event: Arrival) -> bool:
        start_ms, end_ms = self._find_spans(event)[0]
        if isinstance(self.spec, Sliding):
            times_ms = [cap_time(other) - self.spec.grace_ms for other in self.accepted if other.key == event.key]
            return event.at_ms + end_ms - start_ms <= max([self.closed_ms, *times_ms])
        if not isinstance(self.spec, Session):
            ends_ms = [window.end_ms for _, window in self.closed if window.key == event.key]
            return end_ms <= max([self.closed_ms, *ends_ms])
        if any(window.key == event.key and event.at_ms < window.end_ms for _, window in self.closed):
            return True
        sessions = [window for window in self.list_open() if window.key == event.key]
        is_inside = any(session.start_ms <= event.at_ms < session.end_ms for session in sessions)
        return not is_inside and event.at_ms + self.spec.gap_ms <= self.closed_ms

    def _find_spans(self, event: Arrival) -> list[tuple[int, int]]:
        spec = self.spec
        at_ms = event.at_ms
        if isinstance(spec, Session):
            gap_ms = spec.gap_ms
            first_ms = last_ms = at_ms
            times = sorted(other.at_ms for other in self.accepted if other.key == event.key)
            for time_ms in times:
                last_ms = time_ms if 0 < time_ms - last_ms < gap_ms else last_ms
            for time_ms in reversed(times):
                first_ms = time_ms if 0 < first_ms - time_ms < gap_ms else first_ms
            return [(first_ms, last_ms + gap_ms)]
        size_ms = spec.size_ms
        starts = range(at_ms - size_ms + 1, at_ms + 1)
        if isinstance(spec, Sliding):
            return [(starts[0], at_ms + 1)]
        step_ms = spec.step_ms if isinstance(spec, Hopping) else size_ms
        return [(start_ms, start_ms + size_ms) for start_ms in starts if start_ms % step_ms == 0]

    def _sum(self, key: str, start_ms: int, end_ms: int) -> Any:
        return sum(event.value for event in self.accepted if event.key == key and start_ms <= event.at_ms < end_ms)


SUM: dict[str, Any] = {"name": "sums", "grace_s": 0, "idle_s": 0, "initial": Decimal(0), "add": operator.add}
SPECS: dict[str, Spec] = {
    "tumbling": Tumbling(size_s=0.01, **SUM),
    "hopping": Hopping(size_s=0.01, step_s=0.004, **SUM),
    "session": Session(gap_s=0.006, merge=operator.add, **SUM),
    "sliding": Sliding(size_s=0.006, **SUM),
}
each_kind = pytest.mark.parametrize("spec", SPECS.values(), ids=SPECS)


def generate_arrivals(rng: random.Random) -> list[Arrival]:
    """Live traffic with delays and wrong clocks, or an import that is nearly sorted. No two sets have the same sum."""
    is_import = rng.random() < 0.5
    arrivals = []
    origin_ms = NOW_MS
    for index in range(20):
        origin_ms += rng.choice([0, 0, 1] if is_import else [0, 1, 2, 3, 9])
        delay_ms = rng.choice([0, 1, 2, 5, 8, 13, 20, -7])
        at_ms = max(0, index * 3 - delay_ms) if is_import else origin_ms - delay_ms
        arrivals.append(Arrival(origin_ms, rng.choice(["a", "a", "a/1", ""]), at_ms, Decimal(2**index)))
    return arrivals


@each_kind
async def test_windows_agree_with_a_sequential_computation(spec: Spec) -> None:
    for seed in range(40):
        rng = random.Random(seed)
        spec = dataclasses.replace(spec, grace_s=rng.choice([0, 0.003, 0.015]), idle_s=rng.choice(IDLE_TIMES_S))
        partition = Partition(spec, limit=rng.choice([1, 2, 100]))
        model = Model(spec)
        arrivals = generate_arrivals(rng)
        for now_ms in range(NOW_MS, arrivals[-1].origin_ms + 50):
            model.tick(now_ms)
            for event in (event for event in arrivals if event.origin_ms == now_ms):
                try:
                    aggregate = await partition.add(*event)
                except LateEventError:
                    aggregate = LATE
                assert aggregate == model.add(event), (seed, event)
                assert aggregate == LATE or isinstance(aggregate, Decimal)
                if not isinstance(spec, Sliding):
                    expected = model.list_open()
                    assert await partition.list_open() == expected, seed
                    assert await partition.list_open("a") == [window for window in expected if window.key == "a"]
        await partition.advance(NOW_MS + 1000)
        assert sorted(partition.closed) == sorted(model.closed), seed
        assert spec.idle_s is None or list(partition.list_rows()) == [b"progress"], seed


class Reading(Event, topic="windows.readings", key="meter"):
    meter: str
    at_ms: int
    amount: int


class Usage(Event, topic="windows.usage", key="meter"):
    meter: str
    start_ms: int
    end_ms: int
    amount: int


def to_usage(window: ClosedWindow) -> Usage:
    return Usage(meter=window.key, start_ms=window.start_ms, end_ms=window.end_ms, amount=int(window.value))


@each_kind
@pytest.mark.parametrize("seed", seeds(2))
async def test_a_worker_agrees_with_a_sequential_computation(spec: Spec, seed: int) -> None:
    if not isinstance(spec, Sliding):
        spec = dataclasses.replace(spec, result=to_usage)
    spec = dataclasses.replace(spec, idle_s=IDLE_TIMES_S[seed % len(IDLE_TIMES_S)])
    aggregates: list[Any] = []

    @function(on=Reading, windows=spec, emits=Usage)
    async def measure(reading: Reading, ctx: Context) -> None:
        aggregates.append(LATE)
        aggregates[-1] = await ctx.window(spec).add(reading.meter, reading.at_ms, Decimal(reading.amount))

    arrivals = generate_arrivals(random.Random(seed))
    model = Model(spec)
    expected = []
    for now_ms in range(NOW_MS, arrivals[-1].origin_ms + 50):
        model.tick(now_ms)
        expected += [model.add(event) for event in arrivals if event.origin_ms == now_ms]
    clock = ManualClock(NOW_MS / 1000 + 0.5)
    topics = [TopicSpec(name="windows.readings", partitions=1)]
    async with Harness(measure, clock=clock, topics=topics, allow_dead_letters=True) as harness:
        for event in arrivals:
            origin = datetime.datetime.fromtimestamp(event.origin_ms / 1000, datetime.UTC)
            await harness.publish(Reading(meter=event.key, at_ms=event.at_ms, amount=int(event.value)), origin=origin)
        await harness.advance(5)
        assert aggregates == expected
        assert len(await harness.dead_letters(measure)) == expected.count(LATE)
        by_amount = operator.attrgetter("amount", "start_ms")
        results = sorted(await harness.emitted(Usage), key=by_amount)
        assert results == sorted((to_usage(window) for _, window in model.closed), key=by_amount)


@each_kind
async def test_stragglers_never_reopen_a_window_and_are_never_lost(spec: Spec) -> None:
    for seed in range(60):
        rng = random.Random(seed)
        partition = Partition(dataclasses.replace(spec, idle_s=rng.choice([0, 0.1])))
        accepted = []
        for event in generate_arrivals(rng):
            await partition.advance(event.origin_ms)
            try:
                await partition.add(*event._replace(origin_ms=event.origin_ms - rng.choice([0, 0, 5, 30])))
            except LateEventError:
                continue
            accepted.append(event)
        await partition.advance(NOW_MS + 1000)
        model = Model(spec)
        model.accepted = accepted
        expected = [] if isinstance(spec, Sliding) else model.list_open()
        assert sorted(OpenWindow(*window) for _, window in partition.closed) == expected, seed


@each_kind
async def test_an_event_from_the_future_makes_no_other_event_late(spec: Spec) -> None:
    partition = Partition(spec)
    await partition.add(NOW_MS, "a", 253_402_300_799_999, Decimal(1))
    assert await partition.add(NOW_MS + 1, "a", NOW_MS + 1, Decimal(2)) == 2
    assert await partition.add(NOW_MS + 1, "a", NOW_MS + 1, Decimal(2)) == 4
    await partition.advance(NOW_MS + 1000)
    assert {window.value for window in await partition.list_open("a")} == {1}


MINUTE_MS = 60_000
DELAYS_MINUTES = {
    "a constant delay": [10] * 30,
    "a growing delay": list(range(30)),
    "a pause of a year": [0] * 7 + [525_600] * 23,
}


@each_kind
@pytest.mark.parametrize("delays", DELAYS_MINUTES.values(), ids=DELAYS_MINUTES)
async def test_an_ordered_feed_loses_nothing_beside_a_punctual_key(spec: Spec, delays: list[int]) -> None:
    partition = Partition(dataclasses.replace(spec, idle_s=None))
    model = Model(partition.spec)
    for index, delay in enumerate(delays):
        at_ms = NOW_MS + index
        origin_ms = at_ms + delay * MINUTE_MS
        await partition.add(origin_ms, "punctual", origin_ms, Decimal(1))
        event = Arrival(origin_ms, "a", at_ms, Decimal(1))
        assert await partition.add(*event) == model.add(event)


@pytest.mark.parametrize("idle_s", [None, 3600])
async def test_one_early_event_makes_no_later_window_of_a_delayed_feed_late(idle_s: float | None) -> None:
    partition = Partition(Tumbling(name="w", size_s=60, grace_s=60, idle_s=idle_s, initial=0, add=operator.add))
    for minute in range(30):
        origin_ms = NOW_MS + minute * MINUTE_MS
        await partition.add(origin_ms, "a", origin_ms - 10 * MINUTE_MS, 1)
        if minute == 5:
            await partition.add(origin_ms, "a", origin_ms, 1)
    assert [window.value for _, window in partition.closed] == [1] * 15 + [2] + [1] * 11


async def test_a_harness_advances_by_the_given_time_and_then_awaits_closed_windows() -> None:
    spec = Tumbling(name="w", size_s=60, grace_s=0, initial=0, add=operator.add, result=to_usage)
    totals = []

    @function(on=Reading, windows=spec, emits=Usage)
    async def measure(reading: Reading, ctx: Context) -> None:
        totals.append(await ctx.window(spec).add(reading.meter, reading.at_ms, reading.amount))

    async with Harness(measure) as harness:
        for at_ms in (0, 1, MINUTE_MS):
            await harness.publish(Reading(meter="a", at_ms=at_ms, amount=1))
            await harness.advance(0.002)
        assert harness.clock.monotonic() == pytest.approx(0.006)
        assert totals == [1, 2, 1]
        await harness.until_idle()
        assert await harness.emitted(Usage) == [Usage(meter="a", start_ms=0, end_ms=MINUTE_MS, amount=2)]


async def test_a_longer_grace_period_reopens_no_window() -> None:
    partition = Partition(Tumbling(size_s=60, **SUM))
    await partition.add(NOW_MS, "oslo", NOW_MS, Decimal(1))
    await partition.advance(NOW_MS + 40_000)
    partition.spec = dataclasses.replace(partition.spec, grace_s=3600)
    partition.reload()
    message = r"'sums'.* 'oslo' at 2023-11-14T22:13:20.000Z is late.* ended at 2023-11-14T22:14:00.000Z.*grace_s=3600"
    with pytest.raises(LateEventError, match=message + r".*idle_s=0.*origin="):
        await partition.add(NOW_MS + 50_000, "oslo", NOW_MS, Decimal(1))


async def test_joined_sessions_are_merged_in_the_order_of_their_times() -> None:
    partition = Partition(Session(name="w", gap_s=10, grace_s=0, initial="", add=operator.add, merge=operator.add))
    await partition.add(NOW_MS, "a", 15_000, "second ")
    await partition.add(NOW_MS, "a", 0, "first ")
    assert await partition.add(NOW_MS, "a", 8000, "joining") == "first second joining"


class Basket(msgspec.Struct):
    prices: list[Decimal] = []


def add_price(basket: Basket, price: Decimal) -> Basket:
    basket.prices.append(price)
    return basket


@each_kind
async def test_an_aggregate_keeps_its_type_and_is_not_shared(spec: Spec) -> None:
    options: dict[str, Any] = {"input_type": Decimal} if isinstance(spec, Sliding) else {}
    partition = Partition(dataclasses.replace(spec, initial=Basket(), add=add_price, **options))
    for key in "aba":
        await partition.add(NOW_MS, key, NOW_MS, Decimal("1.10"))
    assert (await partition.list_open("a"))[0].value == Basket([Decimal("1.10")] * 2)
    assert partition.spec.initial == Basket()


@each_kind
async def test_a_value_of_another_type_is_rejected(spec: Spec) -> None:
    partition = Partition(dataclasses.replace(spec, initial=0))
    with pytest.raises(RowValueError, match=r"(value|input)_type="):
        await partition.add(NOW_MS, "a", NOW_MS, Decimal("1.5"))
    assert not partition.stored.rows


@each_kind
async def test_a_row_that_is_too_large_is_rejected(spec: Spec) -> None:
    partition = Partition(dataclasses.replace(spec, initial=""))
    for key, value in (("a", "x" * ROW_BYTES_MAX), ("x" * (ROW_BYTES_MAX - 40), "")):
        with pytest.raises(RowTooLargeError):
            await partition.add(NOW_MS, key, NOW_MS, value)
    assert not partition.stored.rows


def merge_baskets(earlier: Basket, later: Basket) -> Basket:
    earlier.prices += later.prices
    return earlier


def add_valid_price(basket: Basket, price: Decimal) -> Basket:
    """Mutates `basket`. Then fails for a negative price in a small basket, so often in a later hopping window only."""
    basket.prices.append(price)
    if price < 0 and len(basket.prices) <= 2:
        raise ArithmeticError
    return basket


def to_baskets(spec: Spec, grace_s: float) -> Spec:
    options: dict[str, Any] = {"initial": Basket(), "add": add_valid_price, "grace_s": grace_s}
    if isinstance(spec, Sliding):
        options["input_type"] = Decimal
    if isinstance(spec, Session):
        options["merge"] = merge_baskets
    return dataclasses.replace(spec, **options)


def sum_prices(window: OpenWindow | ClosedWindow) -> tuple[str, int, int, Any]:
    return window.key, window.start_ms, window.end_ms, sum(window.value.prices)


async def try_add(window: Window, event: Arrival) -> Any:
    """Adds an event as a handler that mutates the aggregate. Returns the sum, or `LATE`."""
    try:
        basket = await window.add(event.key, event.at_ms, event.value)
    except LateEventError:
        return LATE
    total = sum(basket.prices)
    basket.prices.clear()
    return total


async def run_failing_calls(partition: Partition, event: Arrival) -> None:
    """Makes an attempt that fails, one in which the handler catches an error of `add=`, and a close that fails."""
    changes = WindowChanges(partition.store)
    await try_add(Window(changes, event.origin_ms), event)
    await windows.close_due(WindowChanges(partition.store), event.origin_ms + 20, limit=3)
    changes = WindowChanges(partition.store)
    try:
        await try_add(Window(changes, event.origin_ms), event._replace(value=Decimal(-1)))
    except ArithmeticError:
        assert not changes.rows
        partition.apply(changes)


async def check_commit(partition: Partition, uncached: Partition, model: Model) -> None:
    """Commits, and compares the stored rows with the model and with those of a partition without a cache."""
    before = partition.list_rows()
    written = partition.commit()
    assert all(row in before for row, data in written.items() if data is None), "it deleted a row that was not stored"
    assert partition.list_rows() == uncached.list_rows()
    if not isinstance(model.spec, Sliding):
        expected = model.list_open()
        assert list(map(sum_prices, await partition.list_open())) == expected
        index = {f"due/{end_ms:016d}/window/{key}/{start_ms}/{end_ms}" for key, start_ms, end_ms, _ in expected}
        assert {row.decode() for row in partition.list_rows() if b"/window/" in row} == index


@each_kind
async def test_the_cache_changes_no_result_and_no_stored_row(spec: Spec, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(80):
        rng = random.Random(seed)
        monkeypatch.setattr(window_store, "INDEX_KEYS_MAX", rng.choice([1, 3, 512]))
        spec = to_baskets(spec, grace_s=rng.choice([0, 0.003, 0.015]))
        spec = dataclasses.replace(spec, idle_s=rng.choice(IDLE_TIMES_S))
        budget = WindowBudget(rng.choice([0, 500, 10**6]))
        partition = Partition(spec, rng.choice([1, 2, 100]), budget=budget, stored=StoredRows(now=rng.random() < 0.5))
        partition.commits_each_call = False
        commit_rate = rng.choice([0.05, 0.3, 0.8])
        uncached = Partition(spec, partition.limit)
        model = Model(spec)
        arrivals = generate_arrivals(rng)
        for now_ms in range(NOW_MS, arrivals[-1].origin_ms + 50):
            model.tick(now_ms)
            await partition.advance(now_ms)
            await uncached.advance(now_ms)
            events = [event for event in arrivals if event.origin_ms == now_ms]
            while events:
                if rng.random() < 0.3:
                    await run_failing_calls(partition, events[0])
                changes = WindowChanges(partition.store)
                window = Window(changes, now_ms)
                for _ in range(rng.randint(1, len(events))):  # one attempt may add several values
                    event = events.pop(0)
                    assert await try_add(window, event) == model.add(event), (seed, event)
                    uncached.reload()
                    with contextlib.suppress(LateEventError):
                        await uncached.add(*event)
                    assert await window.get(event.key) == await uncached.list_open(event.key), seed
                partition.apply(changes)
                if rng.random() < commit_rate:
                    await check_commit(partition, uncached, model)
                    if rng.random() < 0.2:
                        partition.reload()
        await partition.advance(NOW_MS + 1000)
        await uncached.advance(NOW_MS + 1000)
        await check_commit(partition, uncached, model)
        assert sorted((due_ms, sum_prices(window)) for due_ms, window in partition.closed) == sorted(model.closed), seed
        assert partition.closed == uncached.closed, seed
        if spec.idle_s is not None:
            assert list(partition.list_rows()) == [b"progress"], seed
            assert budget.used_bytes == 0, seed


async def test_a_window_key_follows_the_rule_for_row_keys() -> None:
    window = Window(
        WindowChanges(open_store(SPECS["tumbling"], 0, StoredRows())),
        NOW_MS,
        Owner(Record("sales", 0, 0, 0, b"ada", b"", []), None, Ownership()),
    )
    await window.add("ada/books", NOW_MS, Decimal(1))
    assert await window.get("ada/books") == [OpenWindow("ada/books", NOW_MS, NOW_MS + 10, Decimal(1))]
    with pytest.raises(RowKeyError, match="key_by"):
        await window.add("adam", NOW_MS, Decimal(1))
    with pytest.raises(RowKeyError, match="key_by"):
        await window.get("adam")


class WaitingRows(StoredRows):
    """Lets other tasks run during each read, as the embedded log does."""

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        read = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(read.set_result, None)
        await read
        return await super().get_row(table, partition, key)


async def test_concurrent_calls_of_add_run_in_order_also_if_they_must_read() -> None:
    partition = Partition(Tumbling(name="w", size_s=1, grace_s=0, initial="", add=operator.add), stored=WaitingRows())
    await partition.add(NOW_MS, "a", NOW_MS, "0")
    partition.reload()
    window = Window(WindowChanges(partition.store), NOW_MS)
    assert await asyncio.gather(*(window.add("a", NOW_MS, digit) for digit in "123")) == ["01", "012", "0123"]


async def test_a_read_that_outlives_its_attempt_does_not_fill_the_cache() -> None:
    partition = Partition(SPECS["tumbling"])
    await partition.add(NOW_MS, "a", NOW_MS, Decimal(1))
    changes = WindowChanges(partition.store)
    await Window(changes, NOW_MS).add("a", NOW_MS, Decimal(2))
    partition.tables.evict_windows()
    (row,) = changes.rows

    async def read_and_get_overtaken(table: str, number: int, key: bytes) -> bytes | None:
        outdated = partition.stored.rows[key]
        partition.apply(changes)
        return outdated

    with mock.patch.object(partition.tables, "get_row", read_and_get_overtaken):
        await partition.store.get_row(partition.spec.name, 0, row)
    assert await partition.add(NOW_MS, "a", NOW_MS, Decimal(4)) == 7


@each_kind
@pytest.mark.parametrize("is_local", [False, True])
async def test_a_plain_handler_adds_in_its_thread_unless_a_read_must_wait(spec: Spec, *, is_local: bool) -> None:
    threads = []

    def add(total: Decimal, value: Decimal) -> Decimal:
        threads.append(threading.current_thread())
        return total + value

    partition = Partition(dataclasses.replace(spec, add=add), stored=StoredRows(now=is_local))
    await partition.add(NOW_MS, "a", NOW_MS, Decimal(1))
    partition.reload()
    await partition.store.load_progress()
    portal = Portal(mock.Mock())
    changes = WindowChanges(partition.store)
    window = SyncWindow(Window(changes, NOW_MS), portal)
    for total, is_in_loop in ((2, not is_local), (3, False)):
        threads.clear()
        assert await asyncio.to_thread(window.add, "a", NOW_MS, Decimal(1)) == total
        assert {thread is threading.current_thread() for thread in threads} == {is_in_loop}
    assert not changes.pending_adds
    portal.close()
    with pytest.raises(AttemptEndedError):
        await asyncio.to_thread(window.add, "a", NOW_MS, Decimal(1))


async def test_the_threads_of_one_handler_lose_no_value() -> None:
    def add(total: int, value: int) -> int:
        assert partition.store.thread_lock.locked()
        return total + value

    partition = Partition(Tumbling(name="w", size_s=1, grace_s=0, initial=0, add=add), stored=WaitingRows())
    window = SyncWindow(Window(WindowChanges(partition.store), NOW_MS), Portal(mock.Mock()))
    totals = await asyncio.gather(*(asyncio.to_thread(window.add, "a", NOW_MS, 1) for _ in range(20)))
    assert sorted(totals) == list(range(1, 21))


@pytest.mark.parametrize("budget_bytes", [0, 10**6])
async def test_a_thread_reads_the_same_rows_at_each_line_of_a_commit_and_an_eviction(budget_bytes: int) -> None:
    partition = Partition(SPECS["tumbling"], budget=WindowBudget(budget_bytes), stored=StoredRows(now=True))
    await partition.add(NOW_MS, "a", NOW_MS, Decimal(1))
    partition.commits_each_call = False
    for key in "ab":
        await partition.add(NOW_MS, key, NOW_MS, Decimal(2))
    rows = [windows.format_window_key(key, NOW_MS, NOW_MS + 10) for key in "abc"]
    seen = set()

    def read(frame: FrameType, event: str, argument: Any) -> Any:
        seen.add(tuple(map(WindowChanges(partition.store).get_nowait, rows)))
        return read

    previous = sys.gettrace()
    sys.settrace(lambda frame, *_: read if frame.f_code.co_filename == window_store.__file__ else None)
    try:
        partition.commit()
        partition.tables.evict_windows()
    finally:
        sys.settrace(previous)
    assert seen == {(msgspec.msgpack.encode(Decimal(3)), msgspec.msgpack.encode(Decimal(2)), None)}


class Total(Event, key="shop"):
    shop: str | None


class Unkeyed(Event):
    shop: str


class Structured(Event, format="cloudevents"):
    shop: str


@pytest.mark.parametrize("seed", seeds(10))
async def test_the_results_of_windows_are_the_records_that_a_handler_would_emit(seed: int) -> None:
    rng = random.Random(seed)
    choices = [None, Total(shop="a"), Unkeyed(shop="a"), {"shop": "a"}, b"a", Total(shop=None), Structured(shop="a")]
    choices = choices[: rng.randrange(2, len(choices) + 1)]
    closed = [ClosedWindow(rng.choice(["a", "é/1", ""]), start, start + 1, rng.choice(choices)) for start in range(20)]
    spec = Tumbling(name="w", size_s=1, grace_s=0, add=operator.add, result=lambda window: window.value)
    declared = function(on=Order, windows=spec, emits=[Total, Unkeyed, Structured, "totals"])(ignore)
    store = open_store(spec, rng.randrange(3), StoredRows())
    has_origin = rng.random() < 0.5
    process = mock.Mock(tracing=None, registry=TypeRegistry(), clock=ManualClock())
    process.topology.forwards_origin.return_value = has_origin
    records = await encode_results(declared, process, store, closed, NOW_MS)

    process.clock = ManualClock()
    expected = []
    for window in (window for window in closed if window.value is not None):
        headers = [("ce_id", format_window_id(spec, store.partition, window).encode())]
        source = origin.create_for_window(NOW_MS, declared.name, "w", window.end_ms, window.key, store.partition)
        cause = Record("w", store.partition, -1, 0, window.key.encode(), None, headers, origin=source * has_origin)
        effects = Effects(declared, cause, process, store)
        Context(effects).emit(window.value, headers={WINDOW_END_HEADER: str(window.end_ms)})
        expected += effects.encode_outputs()
    assert records == expected


async def test_a_commit_has_the_windows_of_exactly_its_records() -> None:
    spec = SPECS["tumbling"]
    declared = function(on=Order, windows=spec)(ignore)
    validator = OutputValidator(mock.Mock(), mock.Mock())
    state = PartitionState(0, StoredRows(), batch_bytes_max=1)
    partition = worker_partition.Partition(TopicPartition("orders", 0), state.reader, state=state)
    for record in partition.track([Record("orders", 0, offset, 0, None, b"", ()) for offset in range(3)]):
        changes = WindowChanges(state.tables.open_store(spec, 0))
        await Window(changes, NOW_MS).add("a", NOW_MS, Decimal(1))
        state.add_outputs((), {}, validator.measure(declared, (), {}, [changes]), windows=[changes])
        assert state.is_dirty
        partition.complete_all([record])
    row = b"window/a/%d/%d" % (NOW_MS, NOW_MS + 10)
    commits = [(batch.offsets[partition.tp], batch.state["sums", 0][row]) for batch in state.pop_batches()]
    assert commits == [(count, msgspec.msgpack.encode(Decimal(count))) for count in (1, 2, 3)]


async def test_one_budget_limits_the_stores_of_all_partitions() -> None:
    budget = WindowBudget(2000)
    partitions = [Partition(SPECS["tumbling"], budget=budget) for _ in range(3)]
    for number in range(30):
        await partitions[number % 3].add(NOW_MS, str(number), NOW_MS, Decimal(1))
        rows = [(partition, row) for partition in partitions for row in partition.stored.rows]
        cached = [row for partition, row in rows if isinstance(partition.store.find(row), bytes)]
        assert len(cached) * window_store.ROW_OVERHEAD_BYTES <= budget.used_bytes <= 2000
    assert cached
    for partition in partitions:
        await partition.advance(NOW_MS + 1000)
    assert budget.used_bytes == 0


@pytest.mark.parametrize(
    ("at_ms", "advice"),
    [
        (NOW_MS // 1000, "looks like seconds"),
        (NOW_MS * 1000, "looks like microseconds"),
        (NOW_MS / 1000, "looks like seconds"),
        (float("nan"), "as an int"),
        (None, "as an int"),
        (True, "as an int"),
        (datetime.datetime(2026, 1, 1), "with a time zone"),  # noqa: DTZ001
        (-1, "1970"),
    ],
)
async def test_a_time_in_another_unit_is_rejected(at_ms: Any, advice: str) -> None:
    with pytest.raises(InvalidTimeError, match=f"expected Unix milliseconds; .*{advice}"):
        await Partition(SPECS["tumbling"]).add(NOW_MS, "a", at_ms, Decimal(1))


def to_bill(window: ClosedWindow) -> Bill:
    return Bill(number=int(window.value))


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        (Tumbling, {"size_s": 0}, "sums: size_s=0, expected seconds, from 0.001"),
        (Tumbling, {"size_s": float("inf")}, "size_s=inf"),
        (Tumbling, {"size_s": datetime.timedelta(0)}, "expected seconds"),
        (Tumbling, {"size_s": 1, "grace_s": -1}, "grace_s=-1"),
        (Tumbling, {"size_s": 1, "idle_s": -1}, "idle_s=-1"),
        (Tumbling, {"size_s": 1, "initial": collections.Counter()}, "found initial=Counter.*value_type=dict"),
        (Tumbling, {"size_s": 1, "initial": collections.Counter(), "value_type": dict[str, int]}, "plain dict"),
        (Sliding, {"size_s": 1, "initial": collections.defaultdict(int)}, "plain dict"),
        (Hopping, {"size_s": 1, "step_s": 2}, "leaves gaps between windows"),
        (Hopping, {"size_s": 3600, "step_s": 1}, "would belong to 3600 windows"),
        (Session, {"gap_s": -1, "merge": operator.add}, "gap_s=-1"),
        (Sliding, {"size_s": 1, "result": to_bill}, "have no result="),
    ],
)
def test_an_invalid_window_is_rejected(kind: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(WindowError, match=message):
        kind(**SUM | options)


@each_kind
def test_a_window_without_a_grace_period_is_rejected(spec: Spec) -> None:
    options = {field.name: getattr(spec, field.name) for field in dataclasses.fields(spec) if field.name != "grace_s"}
    with pytest.raises(WindowError, match="expected grace_s="):
        type(spec)(**options)


async def ignore(order: Order, ctx: Context) -> None: ...


def test_windows_imply_time_order_a_table_and_deduplication() -> None:
    declared = function(on=Order, tables="rows", windows=SPECS["session"])(ignore)
    assert (declared.ordering, declared.tables, declared.delivery) == ("time", ("rows", "sums"), "effectively-once")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"windows": Tumbling(size_s=1, value_type=list[int] | set[int], **SUM | {"initial": None})},
            "msgspec can decode",
        ),
        ({"windows": "sums"}, "expected Tumbling"),
        ({"windows": SPECS["session"], "ordering": "partition"}, 'need ordering="time"'),
        ({"windows": SPECS["session"], "tables": "sums"}, "declared twice"),
        ({"windows": list(SPECS.values())}, "declared twice"),
        ({"windows": Tumbling(size_s=1, result=to_bill, **SUM)}, "emits= is empty"),
    ],
)
def test_a_contradictory_declaration_is_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        function(on=Order, **options)(ignore)
