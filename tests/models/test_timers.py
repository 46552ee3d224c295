"""Generated histories of near and far timers, compared with a dictionary."""

from __future__ import annotations

import asyncio
import datetime
import random
from dataclasses import dataclass, field
from typing import Any

import pytest
from tests.framework.sample_events import Bill, Order, orders
from tests.support.buses import BusLocation
from tests.support.naming import Names
from tests.support.waiting import eventually
from tests.support.wall_clock import create_clock

from sixfold import Context, Retry, TemporaryError, function
from sixfold.bus import NewRecord, TopicSpec
from sixfold.bus.base import BusUnavailableError, Rows
from sixfold.machine import clock as clocks
from sixfold.state import timer_store, timers
from sixfold.state.row_cache import Tables
from sixfold.state.timer_store import TimerStore
from sixfold.testing import Harness
from sixfold_events import Event

HOUR_MS = 3_600_000
DELAYS_MS = (1_000, 60_000, HOUR_MS, HOUR_MS + 1, 2 * HOUR_MS, 9 * HOUR_MS, 30 * HOUR_MS)


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timer_store, "PAGE_ROWS_MAX", 3)


@dataclass
class SlowRows:
    """Stored rows whose reads let other tasks run, and sometimes fail."""

    rng: random.Random
    rows: dict[bytes, bytes] = field(default_factory=dict)
    failure_share: float = 0.0
    rows_read: int = 0
    get_row_nowait = None

    async def _wait(self) -> None:
        for _ in range(self.rng.randrange(3)):
            await asyncio.sleep(0)
        if self.rng.random() < self.failure_share:
            raise BusUnavailableError("no broker")

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        value = self.rows.get(key)
        await self._wait()
        return value

    async def scan_rows(
        self, table: str, partition: int, *, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        rows = sorted(row for row in self.rows.items() if start <= row[0] and (end is None or row[0] < end))[:limit]
        self.rows_read += len(rows)
        await self._wait()
        return rows


class Owner:
    """Uses a `TimerStore` as a worker does, and checks each timer that fires against `expected`."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.stored = SlowRows(self.rng)
        self.now_ms = 10**12
        self.expected: dict[bytes, timers.Timer] = {}
        self.near_max = 0
        self.tables = Tables(self.stored)
        self.store = TimerStore(0, self.tables, lambda: self.now_ms)

    async def restart(self) -> None:
        self.commit()
        self.stored.failure_share = 0.0
        self.tables = Tables(self.stored)
        self.store = TimerStore(0, self.tables, lambda: self.now_ms)
        await self.store.load()

    def write(self, rows: Rows) -> Rows:
        stored = self.store.apply_writes(rows)
        self.tables.stage_writes({(timers.TABLE, 0): stored})
        return stored

    def commit(self) -> None:
        rows = {**self.stored.rows, **self.tables.pop_writes().get((timers.TABLE, 0), {})}
        self.stored.rows = {key: value for key, value in rows.items() if value is not None}
        self.tables.mark_committed()

    def set_timer(self, name: str, delay_ms: int | None) -> Rows:
        self.expected.pop(name.encode(), None)
        timer = None
        if delay_ms is not None:
            timer = timers.create_timer(NewRecord("bills", self.rng.randbytes(4)), due_ms=self.now_ms + delay_ms)
            self.expected[name.encode()] = timer
        return self.write(timers.to_writes(0, {name: timer})[timers.TABLE, 0])

    async def write_randomly(self) -> None:
        for _ in range(self.rng.randrange(12)):
            name = str(self.rng.randrange(12))
            delay_ms = self.rng.choice([*DELAYS_MS, None])
            if name.encode() in self.expected and self.rng.random() < 0.2:
                delay_ms = self.expected[name.encode()].due_ms - self.now_ms  # another event at the same time
            self.set_timer(name, delay_ms)
            if self.rng.random() < 0.3:
                self.commit()
            await asyncio.sleep(0)

    async def fire_due(self) -> None:
        while True:
            self.near_max = max(self.near_max, len(self.store.near))
            if (due := self.store.find_due(self.now_ms)) is not None:
                name, timer = due
                assert name == min(self.expected, key=lambda name: (self.expected[name].due_ms, name))
                assert timer == self.expected.pop(name)
                self.write({name: None})
            elif self.store.next_page_ms is not None and self.store.next_page_ms <= self.now_ms:
                try:
                    self.write(self.store.advance(await self.store.read_page(self.now_ms)))
                except BusUnavailableError:
                    continue
            else:
                return


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.usefixtures("small_pages")
async def test_timers_fire_once_and_in_order_while_handlers_write() -> None:
    for seed in range(100):
        owner = Owner(seed)
        for _ in range(25):
            owner.stored.failure_share = 0.03
            owner.now_ms += owner.rng.choice((0, *DELAYS_MS))
            await asyncio.gather(owner.fire_due(), owner.write_randomly())
            await owner.fire_due()
            assert all(timer.due_ms > owner.now_ms for timer in owner.expected.values()), f"seed {seed}"
            assert all(timer.due_ms <= owner.now_ms + HOUR_MS for timer in owner.store.near.all())
            if owner.rng.random() < 0.2:
                await owner.restart()
        owner.now_ms += max(DELAYS_MS)
        await owner.fire_due()
        owner.commit()
        assert (owner.expected, owner.stored.rows) == ({}, {}), f"seed {seed}"


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("spread_ms", [0, 100 * HOUR_MS])
async def test_a_new_owner_reads_overdue_timers_in_pages(spread_ms: int) -> None:
    owner = Owner(0)
    for number in range(300):
        owner.set_timer(str(number), 2 * HOUR_MS + owner.rng.randint(0, spread_ms))
    owner.now_ms += 1000 * HOUR_MS
    await owner.restart()
    assert owner.stored.rows_read == 2
    await owner.fire_due()
    assert not owner.expected
    assert owner.near_max <= 2 * timer_store.PAGE_ROWS_MAX


async def test_a_timer_that_is_postponed_again_and_again_has_few_rows() -> None:
    owner = Owner(0)
    for _ in range(2_000):
        owner.now_ms += 60_000
        owner.set_timer("session", 5 * HOUR_MS)
        await owner.fire_due()
        owner.commit()
        assert len(owner.stored.rows) <= 12


def test_a_near_timer_writes_one_row() -> None:
    assert list(Owner(0).set_timer("soon", HOUR_MS)) == [b"soon"]


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("ordering", ["partition", "time"])
@pytest.mark.parametrize(
    "bus_location",
    ["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.long])],
    indirect=True,
)
@pytest.mark.integrity
async def test_a_worker_fires_the_timers_of_a_dictionary(
    bus_location: BusLocation, names: Names, ordering: Any
) -> None:
    """The history has outages, and without time order also a clock that is set back."""

    class Requested(Event, topic=names("requested"), key="user"):
        user: str
        number: int
        delay_ms: int | None

    class Fired(Event, topic=names("fired")):
        number: int

    delivery: Any = None if ordering == "time" else "at-least-once"

    @function(name=names("remind"), on=Requested, emits=Fired, timers=True, ordering=ordering, delivery=delivery)
    async def remind(event: Requested, ctx: Context) -> None:
        if event.delay_ms is None:
            ctx.unschedule(event.user)
        else:
            ctx.schedule(datetime.timedelta(milliseconds=event.delay_ms), Fired(number=event.number), name=event.user)

    rng = random.Random(0)
    clock = create_clock(is_kafka=bus_location.is_kafka)
    topics = [TopicSpec(name=cls.__event__.topic, partitions=1) for cls in (Requested, Fired)]
    pending: dict[str, tuple[int, Requested]] = {}
    fired: list[int] = []
    async with Harness(remind, bus=bus_location.url, clock=clock, topics=topics) as harness:
        for turn in range(4 if bus_location.is_kafka else 24):
            for number in range(turn * 12, turn * 12 + 12):
                delay_ms = rng.choice([None, *(delay_ms + 100 * number for delay_ms in DELAYS_MS)])
                event = Requested(user=str(rng.randrange(30)), number=number, delay_ms=delay_ms)
                pending.pop(event.user, None)
                if delay_ms is not None:
                    pending[event.user] = clocks.now_ms(clock) + delay_ms, event
                await harness.publish(event)
            clock.advance(remind.delay_s + 1 if ordering == "time" else 0)
            await harness.until_idle()
            is_outage = turn % 3 == 1
            if is_outage:
                await harness.stop()
            if ordering != "time" and turn % 4 == 1:
                clock.step(-40 * 3600)
                clock.advance(2 * clocks.STEP_CHECK_S)
                pending = {
                    user: (clocks.now_ms(clock) + (event.delay_ms or 0), event) for user, (_, event) in pending.items()
                }
            else:
                clock.advance(rng.choice([1.5, 2.5, 10]) * 3600)
            if is_outage:
                harness.start()
            await harness.until_idle()
            for user, (due_ms, event) in sorted(pending.items(), key=lambda item: item[1][0]):
                if due_ms <= clocks.now_ms(clock):
                    fired.append(event.number)
                    del pending[user]
            assert [event.number for event in await harness.emitted(Fired)] == fired
    assert len(fired) > 10


async def test_far_retries_are_counted_by_the_next_owner_and_awaited_by_the_harness() -> None:
    @function(on=Order, emits=Bill, retry=Retry(attempts_max=2, backoff_s=86_400, backoff_max_s=86_400, mode="topic"))
    async def bill(order: Order, ctx: Context) -> None:
        if ctx.attempt == 1:
            raise TemporaryError("once")
        ctx.emit(Bill(number=order.number))

    def count_retries() -> int:
        worker = harness.worker(bill)
        worker.update_gauges()
        return worker.counters.retrying

    async with Harness(bill) as harness:
        await harness.publish(*orders(3))
        await eventually(lambda: count_retries() == 3, "three retries wait")
        await harness.stop()
        assert min(await harness.table_rows(bill, timers.TABLE)) >= timers.FAR_PREFIX
        harness.start()
        await harness.until_idle()
        assert (len(await harness.emitted(Bill)), count_retries()) == (3, 0)
