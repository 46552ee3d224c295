"""Workers that share a `rate=`. A seed draws the rate, the load, the clocks, the delays of the bus, and what happens.

First, workers join, stop, are killed and lose contact, with and without work. Then a fixed number of them get a
backlog. No window may have too many calls, and the backlog must be handled at 90 % of the rate. Embedded log only.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import random
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast
from unittest import mock

from tests.support.wrapped import WrappedBus

from sixfold import Context, Event, function, publisher
from sixfold.bus import Bus, BusUnavailableError, NewRecord, Position, TopicSpec
from sixfold.declaration import rates
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.testing import simulation
from sixfold.worker import lifecycle
from sixfold.worker.calls import rate_schedule
from sixfold.worker.control.settings import DEFAULT
from sixfold_events.records.type_registry import TypeRegistry

TOLERANCE_S = 0.5
"""From docs/guides/rate-limits.md. The round trip of a claim is added."""
RATES = ("1/m", "1/5s", "2/s", "10/s", "10/s", "100/10s", "50/s", "200/s")
PARTITIONS = 12
SETTINGS = dataclasses.replace(DEFAULT, topics_s=600, linger_s=1, slow_s=600)
"""Fewer periodic requests, which would take most of the run's time."""

MUTATIONS: dict[str, Callable[[], contextlib.AbstractContextManager[object]]] = {
    "permits-never-expire": lambda: mock.patch.object(rate_schedule, "EXPIRY_S", math.inf),
    "log-time-is-trusted": lambda: mock.patch.object(rate_schedule, "SKEW_S", math.inf),
    "history-is-ignored": lambda: mock.patch.object(rate_schedule.Schedule, "restore"),
}


class Job(Event, topic="jobs", format="json"):
    pass


class Program(NamedTuple):
    """The options that a seed decides."""

    rate: rates.Rate
    workers: int
    is_skewed: bool
    concurrency: int
    load: float
    """The share of its capacity that the function needs to reach the rate."""
    delay_s: float
    """The longest time for writing a claim, and again for reading it."""

    @property
    def call_s(self) -> float:
        return self.load * self.rate.interval_s * self.concurrency * (1 if self.is_skewed else self.workers)


class MachineClock:
    """A clock that agrees with no other: it has its own start, speed and time of day."""

    def __init__(self, rng: random.Random) -> None:
        self._start_s = rng.uniform(0, 1e6)
        self._speed = 1 + rng.uniform(-1e-4, 1e-4)
        self._error_s = rng.uniform(-1800, 1800)

    def now(self) -> float:
        return simulation.START_S + self._error_s + asyncio.get_running_loop().time()

    def monotonic(self) -> float:
        return self._start_s + self._speed * asyncio.get_running_loop().time()

    def boot_time(self) -> clocks.BootTime:
        return clocks.BootTime(str(self._start_s), self.monotonic())

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds / self._speed)


class SlowBus(WrappedBus):
    """Delays the claims of one worker. Until `stalled_until_s`, it neither writes nor reads any."""

    def __init__(self, bus: Bus, delay_s: float, rng: random.Random) -> None:
        super().__init__(bus, fetch=self._fetch)
        self.subscribe = bus.subscribe  # type: ignore[assignment]
        self.stalled_until_s = 0.0
        self.fails_next_write = False
        self._delay_s = delay_s
        self._rng = rng

    async def _wait(self) -> None:
        stall_s = max(0.0, self.stalled_until_s - asyncio.get_running_loop().time())
        await asyncio.sleep(stall_s + self._rng.uniform(0.3, 1) * self._delay_s)

    async def _fetch(self, fetch: Callable[..., Awaitable[Any]], **options: Any) -> Any:
        if records := await fetch(**options):
            await self._wait()
        return records

    async def publish(self, records: Sequence[NewRecord]) -> list[Position]:
        await self._wait()
        positions: list[Position] = await self._bus.publish(records)
        if self.fails_next_write:
            self.fails_next_write = False
            raise BusUnavailableError("the test dropped the response")
        return positions


class Member(NamedTuple):
    bus: SlowBus
    run: lifecycle.FunctionRunner
    stopping: asyncio.Event
    task: asyncio.Task[None]


class Run:
    """One run of a program on real workers."""

    def __init__(self, program: Program, bus: Bus, data_dir: Path, rng: random.Random) -> None:
        self.calls_s: list[float] = []
        self._callers: list[int] = []
        self._program = program
        self._bus = bus
        self._data_dir = data_dir
        self._rng = rng
        self._machines = [MachineClock(rng) for _ in range(4)]
        self._members: list[Member] = []
        self._function = function(
            name="limited",
            on=Job,
            rate=program.rate.text,
            ordering="none",
            concurrency=program.concurrency,
            timeout_s=program.call_s + 0.1,
        )(self._handle)

    async def _handle(self, job: Job, ctx: Context) -> None:
        self.calls_s.append(asyncio.get_running_loop().time())
        self._callers.append(id(ctx.process))
        await asyncio.sleep(self._program.call_s)

    def _join(self) -> None:
        bus = SlowBus(self._bus, self._program.delay_s, self._rng)
        clock = self._rng.choice(self._machines)
        process = Process(
            name="model", data_dir=self._data_dir, registry=TypeRegistry([Job]), clock=clock, bus=cast("Bus", bus)
        )
        run = lifecycle.FunctionRunner(self._function, process, settings=SETTINGS, rng=self._rng, bus_clock=clock)
        self._members.append(Member(bus, run, process.stopping, asyncio.create_task(run.run(process.stopping))))

    async def _remove(self, member: Member, *, kills: bool = False) -> None:
        self._members.remove(member)
        member.stopping.set()
        if kills:
            member.task.cancel()
        await asyncio.wait([member.task])
        assert (member.run.crash, member.run.bug, member.run.counters.failures) == (None, None, 0)

    async def _publish(self, count: int, partitions: Sequence[int]) -> None:
        record = publisher.create_record(Job(), source="/model", clock=simulation.VirtualClock(), event_id="job")
        numbers = [partitions[index % len(partitions)] for index in range(count)]
        await self._bus.publish([NewRecord("jobs", record.value, None, record.headers, number) for number in numbers])

    async def disturb(self) -> None:
        """Takes random steps."""
        rng = self._rng
        interval_s = self._program.rate.interval_s
        await lifecycle.create_topics(self._bus, [self._function], [TopicSpec(name="jobs", partitions=PARTITIONS)])
        for _ in range(16):
            step = rng.choice(["join", "join", "work", "work", "work", "stop", "kill", "stall", "fail"])
            if step == "work":
                await self._publish(rng.randint(1, 1 + int(1.5 / interval_s)), rng.sample(range(PARTITIONS), 3))
            elif step == "join" or not self._members:
                self._join()
            elif step == "stall":
                rng.choice(self._members).bus.stalled_until_s = asyncio.get_running_loop().time() + rng.uniform(0, 4)
            elif step == "fail":
                rng.choice(self._members).bus.fails_next_write = True
            else:
                await self._remove(rng.choice(self._members), kills=step == "kill")
            await asyncio.sleep(rng.choice([0, 0.3, 1, 3]) * max(1.0, interval_s) * rng.random())

    async def measure_share(self) -> float:
        """Returns the share of the rate at which a backlog is handled."""
        program = self._program
        interval_s = self._program.rate.interval_s
        while len(self._members) > program.workers:
            await self._remove(self._members[0])
        while len(self._members) < program.workers:
            self._join()
        for member in self._members:
            member.bus.stalled_until_s = 0.0
            member.bus.fails_next_write = False
        await asyncio.sleep(4)  # for stalls that have begun
        warm_up_s = max(2.0, interval_s)
        duration_s = max(4.0, 20 * interval_s)
        count = 2 * PARTITIONS * program.concurrency + int(2 * (warm_up_s + duration_s) / interval_s)
        await self._publish(count, [0] if program.is_skewed else range(PARTITIONS))
        await asyncio.sleep(warm_up_s)
        before = len(self.calls_s)
        await asyncio.sleep(duration_s)
        calls_by_worker = Counter(self._callers[before:])
        if not program.is_skewed and calls_by_worker.total() >= 12 * program.workers:
            assert len(calls_by_worker) == program.workers, f"a worker with events gets no permits in {program}"
        return calls_by_worker.total() * interval_s / duration_s

    async def close(self) -> None:
        while self._members:
            await self._remove(self._members[0])


def compute_excess_s(calls_s: Sequence[float], interval_s: float) -> float:
    """Returns the smallest tolerance with which each window of T seconds has at most 1 + (T + tolerance) / interval calls."""
    excess_s = 0.0
    due_s = -math.inf
    for call_s in calls_s:
        excess_s = max(excess_s, due_s - call_s)
        due_s = max(due_s, call_s) + interval_s
    return excess_s


async def check(seed: int, bus: str) -> object:
    rng = random.Random(seed)
    program = Program(
        rate=rates.parse(RATES[seed % len(RATES)]),
        workers=rng.choice([1, 2, 3, 3, 6]),
        is_skewed=rng.random() < 0.4,
        concurrency=rng.choice([1, 1, 4, 16]),
        load=rng.choice([0, 0.1, 0.6]),
        delay_s=rng.choice([0.001, 0.01, 0.05]),
    )
    with tempfile.TemporaryDirectory(prefix="sixfold-") as directory:
        async with simulation.open_bus(Path(directory), simulation.VirtualClock()) as log:
            run = Run(program, log, Path(directory), rng)
            try:
                await run.disturb()
                share = await run.measure_share()
            finally:
                await run.close()
    excess_s = compute_excess_s(run.calls_s, program.rate.interval_s)
    assert excess_s <= TOLERANCE_S + 2 * program.delay_s, f"calls are {excess_s:.3f} s ahead of the rate in {program}"
    assert share >= 0.9, f"expected 90 % of the rate, found {share:.1%} in {program}"
    return run.calls_s
