"""Signals and timers take effect in the order of their times, also after an outage or behind a slow router."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer
from structlog.testing import capture_logs
from tests.support.buses import BusLocation
from tests.support.naming import Names
from tests.support.waiting import eventually
from tests.support.wall_clock import create_clock

from sixfold import Event, Run, workflow
from sixfold.declaration.functions import AnyFunction
from sixfold.publisher import create_record
from sixfold.testing import Faults, Harness, ManualClock
from sixfold.testing.harness import LIMITS
from sixfold.worker import lifecycle
from sixfold.worker.timers import timer_gate
from sixfold.workflows import inbox, store, timeline, transition
from sixfold.workflows.functions import build_functions

HOUR_S = 3600
BUSES = ["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow, pytest.mark.long])]


class Race:
    """A workflow whose result lists its timers and signals in the order in which it saw them."""

    def __init__(self, names: Names) -> None:
        class Started(Event, topic=names("started"), key="id", partitions=2):
            id: str
            sleeps_h: list[int]
            inputs: int

        class Noted(Event, topic=names("noted"), key="id", partitions=2):
            id: str
            label: str

        @workflow(name=names("race"), on=Started, by="id", signals=Noted)
        async def race(started: Started, run: Run) -> None:
            received: list[str] = []
            inputs: asyncio.Queue[str] = asyncio.Queue()

            async def sleep(hours: int) -> None:
                await asyncio.sleep(hours * HOUR_S)
                inputs.put_nowait(f"timer {hours}")

            async def listen() -> None:
                while True:
                    inputs.put_nowait((await run.receive(Noted)).label)

            tasks = {f"cancel {hours}": asyncio.create_task(sleep(hours)) for hours in started.sleeps_h}
            tasks[""] = asyncio.create_task(listen())
            while len(received) < started.inputs:
                label = await inputs.get()
                if label == self.bug:
                    raise KeyError(label)
                if label in tasks:
                    tasks[label].cancel()
                received.append(label)
                run.set_state("received", received)

        self.started: Any = Started
        self.noted: Any = Noted
        self.flow = race
        self.bug = ""
        """The input at which the run becomes stuck."""

    async def send_directly(self, harness: Harness, run_id: str, label: str) -> None:
        await harness.client.get_run(self.flow, run_id).signal(self.noted(id=run_id, label=label))

    def read_obstacle(self, harness: Harness) -> str:
        _, owner = build_functions(self.flow)
        harness.worker(owner).update_gauges()
        return harness.worker(owner).counters.waiting_for

    async def read_seen(self, harness: Harness, run_id: str) -> Any:
        info = await store.RunReader(harness.bus, harness.clock, self.flow.name).read_info(run_id)
        assert info is not None
        return info.state.get("received", [])


@pytest.mark.parametrize("bus_location", BUSES, indirect=True)
async def test_runs_see_signals_and_timers_in_the_order_of_their_times_after_an_outage(
    bus_location: BusLocation, names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each run has its own timers and signals. Some are stuck in between, and some end while signals wait."""
    monkeypatch.setattr(transition, "ROWS_MAX", 3)
    race = Race(names)
    rng = random.Random(0)
    clock = create_clock(is_kafka=bus_location.is_kafka)
    sleeps_h = {str(number): rng.sample(range(1, 9), rng.randrange(4)) for number in range(18)}
    limits = {run_id: rng.choice([2, 5, 100]) for run_id in sleeps_h}
    expected: dict[str, list[str]] = {run_id: [] for run_id in sleeps_h}
    faults = None if bus_location.is_kafka else Faults(seed=0, crash_before_commit=0.01, crash_after_commit=0.01)
    settings = dataclasses.replace(LIMITS, cached_runs_max=10)
    async with Harness(race.flow, bus=bus_location.url, clock=clock, faults=faults, limits=settings) as harness:
        for run_id, hours in sleeps_h.items():
            await harness.publish(race.started(id=run_id, sleeps_h=hours, inputs=limits[run_id]))
        await harness.until_idle()
        await harness.stop()
        for hour in range(1, 10):
            clock.advance(HOUR_S / 2)
            for run_id, received in expected.items():
                labels = [rng.choice(["a", "b", f"cancel {rng.randrange(9)}"]) for _ in range(rng.randrange(3))]
                received += labels
                if int(run_id) % 3 == 0 or (int(run_id) % 3 == 1 and hour > 4):
                    await harness.publish(*(race.noted(id=run_id, label=label) for label in labels))
                else:
                    for label in labels:
                        await race.send_directly(harness, run_id, label)
                if hour in sleeps_h[run_id] and f"cancel {hour}" not in received:
                    received.append(f"timer {hour}")
            clock.advance(HOUR_S / 2)
        race.bug = "b"
        harness.start()
        await harness.until_idle()
        race.bug = ""
        resume = inbox.get_message_class(race.flow.name)
        await harness.publish(*(resume(run_id=run_id, kind="resume") for run_id in expected))
        await harness.until_idle()
        for run_id, received in expected.items():
            assert await race.read_seen(harness, run_id) == received[: limits[run_id]], run_id
        unreceived = [await harness.client.get_run(race.flow, run_id).describe() for run_id in expected]
        assert len(await harness.dead_letters(race.flow)) == sum(
            sum(run.unreceived_signals.values()) for run in unreceived
        )
        _, owner = build_functions(race.flow)
        assert not [key for key in await harness.table_rows(owner, store.TABLE) if key.startswith(b"held/")]


@contextlib.asynccontextmanager
async def run_router(harness: Harness, router: AnyFunction) -> AsyncIterator[None]:
    """Runs a router beside a harness that lacks it."""
    await lifecycle.create_topics(harness.bus, [router])
    stopping = asyncio.Event()
    task = asyncio.create_task(lifecycle.FunctionRunner(router, harness.process, settings=LIMITS).run(stopping))
    try:
        yield
    finally:
        stopping.set()
        await task


async def test_a_timer_waits_for_a_stopped_router_and_says_why(
    bus_location: BusLocation, names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal of the client, which needs no router, waits behind that timer."""
    monkeypatch.setattr(timer_gate, "WAITING_REPORT_S", 0.0)
    race = Race(names)
    clock = create_clock(is_kafka=bus_location.is_kafka)
    router, owner = build_functions(race.flow)

    async def has_seen_all() -> bool:
        return len(await race.read_seen(harness, "1")) == 3

    async with Harness(owner, bus=bus_location.url, clock=clock, events=router.on) as harness:
        await harness.client.start(race.flow, race.started(id="1", sleeps_h=[2], inputs=100))
        await harness.until_idle()
        await harness.publish(race.noted(id="1", label="in time"))
        with capture_logs() as logs:
            clock.advance(3 * HOUR_S)
            await race.send_directly(harness, "1", "late")
            await eventually(lambda: race.read_obstacle(harness), "the owner reports its wait")
        assert f"function {router.name}, which has committed {names('noted')}" in race.read_obstacle(harness)
        assert "timers.waiting" in [log.get("action") for log in logs]
        spans = timeline.build_spans(await harness.client.get_run(race.flow, "1").read())
        assert [span.status for span in spans if span.kind == "signal"] == ["held"]
        async with run_router(harness, router):
            await eventually(has_seen_all, "the run has all inputs")
        assert await race.read_seen(harness, "1") == ["in time", "timer 2", "late"]
        assert race.read_obstacle(harness) == ""


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("commits", [True, False])
async def test_a_timer_waits_for_the_end_of_an_open_transaction(
    kafka_bootstrap: str, names: Names, monkeypatch: pytest.MonkeyPatch, commits: bool
) -> None:
    monkeypatch.setattr(timer_gate, "WAITING_REPORT_S", 0.0)
    race = Race(names)
    clock = create_clock(is_kafka=True)
    async with (
        Harness(race.flow, bus=f"kafka://{kafka_bootstrap}", clock=clock) as harness,
        AIOKafkaProducer(bootstrap_servers=kafka_bootstrap, transactional_id=names("producer")) as producer,
    ):
        await harness.publish(race.started(id="1", sleeps_h=[1], inputs=100))
        await harness.until_idle()
        record = create_record(race.noted(id="1", label="in time"), source="/test", clock=clock)
        await producer.begin_transaction()
        await producer.send_and_wait(
            record.topic, record.value, record.key, timestamp_ms=int(clock.now() * 1000), headers=list(record.headers)
        )
        clock.advance(2 * HOUR_S)
        await eventually(lambda: race.read_obstacle(harness), "the owner reports its wait")
        await (producer.commit_transaction() if commits else producer.abort_transaction())
        await harness.until_idle()
        assert await race.read_seen(harness, "1") == (["in time", "timer 1"] if commits else ["timer 1"])


async def test_the_end_of_a_child_beats_a_later_timeout_of_its_parent(names: Names) -> None:
    race = Race(names)

    @workflow(on=race.noted, by="id", children=[race.flow])
    async def parent(noted: Any, run: Run) -> None:
        async with asyncio.timeout(2 * HOUR_S):
            await run.child(race.flow, race.started(id="child", sleeps_h=[1], inputs=1))

    router, owner = build_functions(parent)
    async with Harness(owner, race.flow, events=router.on) as harness:
        handle = await harness.client.start(parent, race.noted(id="1", label=""))
        await harness.until_idle()
        await harness.advance(HOUR_S)
        assert isinstance(harness.clock, ManualClock)
        harness.clock.advance(2 * HOUR_S)
        await eventually(lambda: harness.worker(owner).get_activity().is_behind_clock, "the timeout waits")
        async with run_router(harness, router):
            await handle.result()  # raises RunFailedError after a timeout


async def test_a_signal_follows_those_that_waited_for_a_cancelled_timer(names: Names) -> None:
    race = Race(names)
    router, owner = build_functions(race.flow)
    message_class = inbox.get_message_class(race.flow.name)

    async def send_copy(label: str, age_h: float) -> None:
        data = race.flow.encode_event(race.noted(id="1", label=label))
        source_ms = int((harness.clock.now() - age_h * HOUR_S) * 1000)
        await harness.publish(
            message_class(run_id="1", kind="signal", name=race.noted.__event__.type, data=data, source_ms=source_ms)
        )

    async with Harness(owner, events=router.on) as harness:
        await harness.client.start(race.flow, race.started(id="1", sleeps_h=[1, 2], inputs=100))
        await harness.until_idle()
        await harness.stop()
        await harness.advance(3 * HOUR_S)
        await send_copy("first", 0.2)
        await send_copy("cancel 2", 2.5)
        await send_copy("second", 0.1)
        await send_copy("third", 0.15)  # from a producer whose clock is behind
        harness.start()
        await harness.until_idle()
        assert await race.read_seen(harness, "1") == ["cancel 2", "timer 1", "first", "second", "third"]


async def test_a_timeout_that_is_set_after_an_outage_has_its_full_duration(names: Names) -> None:
    race = Race(names)

    @workflow(on=race.started, by="id", signals=race.noted)
    async def watch(started: Any, run: Run) -> int:
        beats = 0
        with contextlib.suppress(TimeoutError):
            while True:
                async with asyncio.timeout(HOUR_S):
                    await run.receive(race.noted)
                beats += 1
        return beats

    async with Harness(watch) as harness:
        handle = await harness.client.start(watch, race.started(id="1", sleeps_h=[], inputs=0))
        await harness.until_idle()
        await harness.stop()
        for _ in range(5):
            await harness.advance(0.9 * HOUR_S)
            await harness.publish(race.noted(id="1", label="beat"))
        await harness.advance(10 * HOUR_S)
        harness.start()
        await harness.advance(0)
        assert (await handle.describe()).status == "running"
        await harness.advance(HOUR_S)
        assert await handle.result() == 5


def test_only_topics_of_signals_and_children_delay_timers(names: Names) -> None:
    race = Race(names)

    @workflow(on=race.started, by="id")
    async def sleep(started: Any, run: Run) -> None:
        await asyncio.sleep(1)

    assert [awaited.topics for awaited in build_functions(race.flow)[1].awaits] == [(names("noted"),)]
    assert build_functions(sleep)[1].awaits == ()
