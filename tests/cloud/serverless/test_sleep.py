"""A sleeping function does all its work on time: generated histories on virtual time, with workers as tasks."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import functools
import operator
import os
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.support.waiting import eventually

from sixfold import Context, Event, Retry, Run, TemporaryError, Tumbling, function, step, workflow
from sixfold.bus.base import Bus, NewRecord, TopicPartition, TopicSpec
from sixfold.catalog import load_catalog
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.gateway.function_monitor import FunctionMonitor
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.state import rows, timer_store
from sixfold.testing import simulation
from sixfold.worker import lifecycle
from sixfold.worker.control import pause, settings
from sixfold.workflows.functions import list_functions
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import ScheduleFired
from sixfold_functions.serverless.catalog import ALIASES, APPLICATIONS, FUNCTIONS, RELEASES, STATUS, STORE, VERSIONS
from sixfold_functions.serverless.desired import WorkerSpec
from sixfold_functions.serverless.host import autoscaler, processes
from sixfold_functions.serverless.host.service import run_host
from sixfold_functions.serverless.load import Load
from sixfold_functions.serverless.model import (
    LIVE,
    Alias,
    Application,
    Canary,
    Code,
    Configuration,
    Declaration,
    Release,
    ReleaseState,
    Version,
    WorkerStatus,
)
from sixfold_functions.serverless.sandboxed.load_monitor import report_load

pytestmark = pytest.mark.slow

SEEDS = int(os.environ.get("SIXFOLD_TEST_EXAMPLES_FACTOR", "1"))
ACTIONS = 2
"""How often a history has each kind of action."""
IDLE_S = 3
WAIT_S = 40
"""Each wait of a function is long enough for it to fall asleep."""
LATE_S = 2
POLLED_LATE_S = 8
SLEEPS = (0, 6)


class Job(Event, key="name"):
    name: str
    wait_s: int = 0


class Reminder(Job, topic="reminders", key="name"): ...


class Reminded(Job, topic="reminded", key="name"): ...


class Flaky(Job, topic="flaky", key="name"): ...


class Stubborn(Job, topic="stubborn", key="name"): ...


class Sale(Job, topic="sales", key="name"): ...


class Total(Job, topic="totals", key="name"): ...


class Started(Job, topic="started", key="name"): ...


class Cached(Job, topic="cached", key="name"): ...


class Item(Job, topic="feed.first", key="name", format="json"): ...


WINDOW = Tumbling(
    name="sums",
    size_s=WAIT_S,
    grace_s=0,
    idle_s=0,
    initial=0,
    add=operator.add,
    result=lambda window: Total(name=window.key),
)


def build_functions(note: Callable[[str], None]) -> tuple[AnyFunction, ...]:
    """Returns a function for each reason to wake. Each calls `note` with the name of a job that it has finished."""

    @function(workers=SLEEPS, emits=Reminded, timers=True)
    async def remind(job: Reminder, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(seconds=job.wait_s), Reminded(name=job.name))

    @function(workers=SLEEPS)
    async def finish(job: Reminded | Total, ctx: Context) -> None:
        note(job.name)

    async def fail_once(job: Job, ctx: Any) -> None:
        if ctx.attempt == 1:
            raise TemporaryError("the first attempt fails")
        note(job.name)

    retry = functools.partial(Retry, backoff_s=WAIT_S, backoff_max_s=WAIT_S, jitter=0)
    flaky = function(name="flaky", on=Flaky, workers=SLEEPS, retry=retry(mode="topic"))(fail_once)
    stubborn = function(name="stubborn", on=Stubborn, workers=SLEEPS, retry=retry())(fail_once)
    flaky_step = step(retry=retry())(fail_once)

    @workflow(steps=[flaky_step], workers=SLEEPS)
    async def patient(job: Started, run: Run) -> None:
        await asyncio.sleep(job.wait_s)
        await run.step(flaky_step, Job(name=job.name))

    @function(workers=SLEEPS, windows=WINDOW, emits=Total, key_by={Sale: "name"})
    async def add_up(job: Sale, ctx: Context) -> None:
        await ctx.window(WINDOW).add(job.name, ctx.record.timestamp_ms, 1)

    @function(workers=SLEEPS, tables="rows", ordering="partition")
    async def cache(job: Cached, ctx: Context) -> None:
        ctx.table("rows").put(job.name, 1, ttl_s=WAIT_S)

    @function(on="feed.*", workers=SLEEPS, start="latest")
    async def feed(job: Item, ctx: Context) -> None:
        note(job.name)

    async def tick(event: ScheduleFired, ctx: Context) -> None:
        note(f"{event.function} {event.at_ms // 1000}")

    rarely = function(name="rarely", workers=SLEEPS, every=datetime.timedelta(seconds=WAIT_S))(tick)
    often = function(name="often", workers=SLEEPS, every=datetime.timedelta(seconds=IDLE_S - 1))(tick)
    return key_by.expand(
        [remind, finish, flaky, stubborn, add_up, cache, feed, rarely, often, *list_functions(patient)]
    )


class TaskWorker:
    """What `WorkerProcesses` needs of a `Worker`, with a task in place of the process."""

    def __init__(
        self,
        system: System,
        _: Any,
        __: Any,
        ___: Any,
        spec: WorkerSpec,
        _prefix: str,
        slot: int,
        ____: float,
        on_change: Any,
        on_load: Any,
    ) -> None:
        self.spec = spec
        self.slot = slot
        self.load: Load | None = None
        self.is_running = self.has_been_ready = self.is_retired = self.has_ended = False
        self._system = system
        self._on_change = on_change
        self._on_load = on_load
        self._stopping = asyncio.Event()
        self.task = asyncio.create_task(self._run())
        system.workers.append(self)

    async def _run(self) -> None:
        name = self.spec.declaration.name
        await asyncio.sleep(self._system.imports_s.get(self.spec.version.number, 0))
        async with self._system.open_process(f"{name}.{self.slot}") as process, asyncio.TaskGroup() as tasks:
            process.topology = self._system.topology
            reports = tasks.create_task(report_load(process, name, self._receive))
            await lifecycle.run_functions(
                process,
                [process.topology.functions[name]],
                stopping=self._stopping,
                settings=dataclasses.replace(settings.DEFAULT, placement=self.spec.placement),
                ready=self._on_ready,
                tunes_gc=False,
                runs_key_by=False,
            )
            reports.cancel()
        self.has_ended = True
        self._on_change()

    def _on_ready(self) -> None:
        self.is_running = self.has_been_ready = True
        self._on_change()

    async def _receive(self, load: Load) -> None:
        if load.idle and load.idle_s >= IDLE_S and (action := self._system.races.pop(self.spec.declaration.name, None)):
            await action()
            await asyncio.sleep(self._system.rng.choice([0, 0.5]))  # the worker may still handle the event
        self.load = msgspec.json.decode(msgspec.json.encode(load), type=Load)
        self._on_load(self.spec)

    def retire(self) -> None:
        self.is_retired = True
        self._stopping.set()

    async def close(self) -> None:
        await self.task

    def get_status(self) -> WorkerStatus:
        status = WorkerStatus(process="", version_id="", number=1, revision=self.spec.revision, state="running")
        return status if self.is_running else msgspec.structs.replace(status, state="starting")

    def find_problem(self) -> str:
        return ""


class System:
    """A host with its functions, and the model: between which times each job must be finished."""

    bus: Bus
    process: Process

    def __init__(self, directory: Path, seed: int) -> None:
        self.rng = random.Random(seed)
        self.clock = simulation.VirtualClock()
        self.finished_s: dict[str, list[float]] = defaultdict(list)
        self.expected_s: dict[str, tuple[float, float]] = {}
        self.topology = Topology(build_functions(lambda name: self.finished_s[name].append(self.clock.now())))
        self.workers: list[TaskWorker] = []
        self.races: dict[str, Callable[[], Awaitable[Any]]] = {}
        """By function: what happens between the last report of its worker and the stop."""
        self.imports_s: dict[int, float] = {}
        """By the number of a version: how long its workers take to start."""
        self._directory = directory
        classes = [cls for declared in self.topology.functions.values() for cls in (*declared.on, *declared.emits)]
        self._registry = TypeRegistry([*classes, *load_catalog(only=["serverless"]).events.values()])

    @contextlib.asynccontextmanager
    async def open_process(self, name: str) -> AsyncIterator[Process]:
        async with simulation.open_bus(self._directory, self.clock) as bus:
            process = Process(name=name, data_dir=self._directory, registry=self._registry, clock=self.clock, bus=bus)
            try:
                yield process
            finally:
                await process.resources.close()

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Releases the functions, and runs the host."""
        async with self.open_process("test") as self.process:
            self.bus = self.process.require_bus()
            declarations = tuple(
                Declaration(name=name, topics=declared.sources, workers_min=0, workers_max=6)
                for name, declared in self.topology.functions.items()
            )
            changes = [APPLICATIONS.put("app", Application(name="app", id="app", kind="module", created_at_ms=0))]
            for number in (1, 2):
                version = Version(
                    id=str(number),
                    application="app",
                    application_id="app",
                    number=number,
                    code=Code(digest="", size_bytes=0, entry_point=""),
                    configuration=Configuration(),
                    declarations=declarations,
                    created_at_ms=0,
                )
                changes.append(VERSIONS.put(f"app/{number}", version))
            await self.bus.create_topics([TopicSpec(name="feed.first", partitions=1)])
            await STORE.write(self.process, *changes)
            await self.move_alias(1)
            self.start_host()
            try:
                await asyncio.sleep(10)
                yield
            finally:
                await self.stop_host()

    async def move_alias(self, revision: int, canary: Canary | None = None, *, number: int = 1) -> None:
        alias = Alias(application="app", name=LIVE, number=number, revision=revision, canary=canary)
        await STORE.write(self.process, ALIASES.put(f"app/{LIVE}", alias))

    def start_host(self) -> None:
        async def run(stopping: asyncio.Event) -> None:
            async with self.open_process("host") as process:
                process.stopping = stopping
                await run_host(process)

        self._stopping = asyncio.Event()
        self._host = asyncio.create_task(run(self._stopping))

    async def stop_host(self, *, kill: bool = False) -> None:
        self._stopping.set()
        if kill:
            tasks = [self._host, *(worker.task for worker in self.workers)]
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        else:
            await self._host

    async def list_awake(self) -> set[str]:
        return {name for name, status in (await STATUS.read(self.process))[FUNCTIONS].items() if not status.sleep}

    def expect(self, after_s: float, late_s: float = LATE_S) -> str:
        """Returns the name of a new job that must be finished in `after_s`."""
        name = f"job {len(self.expected_s)}"
        due_s = self.clock.now() + after_s
        self.expected_s[name] = (due_s, due_s + late_s)
        return name

    async def publish(self, event: Event) -> None:
        await Publisher(self.bus, source="/test", clock=self.clock).publish(event)

    async def publish_item(self, topic: str, partition: int, name: str) -> None:
        headers = [("ce_type", Item.__event__.type.encode())]
        await self.bus.publish([NewRecord(topic, b'{"name":"%s"}' % name.encode(), None, headers, partition)])


async def set_timer(system: System) -> None:
    wait_s = system.rng.choice([0, 8, WAIT_S, 3 * WAIT_S])  # the last one is a far timer
    await system.publish(Reminder(name=system.expect(wait_s), wait_s=wait_s))


async def set_timer_during_stop(system: System) -> None:
    system.races["remind"] = functools.partial(set_timer, system)
    await set_timer(system)


async def retry_through_topic(system: System) -> None:
    await system.publish(Flaky(name=system.expect(WAIT_S)))


async def retry_in_place(system: System) -> None:
    # It may wait behind another job, and its wait starts again with each worker.
    await system.publish(Stubborn(name=system.expect(0, (2 * ACTIONS + 2) * WAIT_S)))


async def start_run(system: System) -> None:
    await system.publish(Started(name=system.expect(2 * WAIT_S), wait_s=WAIT_S))


async def open_window(system: System) -> None:
    await system.publish(Sale(name=system.expect(WAIT_S - system.clock.now() % WAIT_S, 1 + LATE_S)))


async def store_row(system: System) -> None:
    await system.publish(Cached(name=f"row {system.clock.now()}"))


async def create_topic(system: System) -> None:
    name = system.expect(0, POLLED_LATE_S)
    topic = f"feed.{len(system.expected_s)}"
    await system.bus.create_topics([TopicSpec(name=topic, partitions=1)])
    await system.publish_item(topic, 0, name)


async def add_partition(system: System) -> None:
    count = (await system.bus.count_partitions())["feed.first"]
    await system.bus.alter_topic(TopicSpec(name="feed.first", partitions=count + 1))
    await system.publish_item("feed.first", count, system.expect(0, POLLED_LATE_S))


async def redrive(system: System) -> None:
    await system.bus.create_topics([TopicSpec(name="feed.retry", partitions=1)])
    await system.publish_item("feed.retry", 0, system.expect(0, POLLED_LATE_S))


async def pause_and_resume(system: System) -> None:
    await pause.pause(system.bus, "feed", system.clock)
    await system.publish_item("feed.first", 0, system.expect(20, POLLED_LATE_S))
    await asyncio.sleep(20)
    await pause.resume(system.bus, "feed")


async def restart_host(system: System) -> None:
    await system.stop_host(kill=system.rng.random() < 0.5)
    await set_timer(system)
    system.start_host()


@pytest.fixture
def simulate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Runs a scenario with a `System` on virtual time."""
    monkeypatch.setenv(autoscaler.IDLE_VARIABLE, str(IDLE_S))
    monkeypatch.setattr(timer_store, "NEAR_MS", 2 * WAIT_S * 1000)
    monkeypatch.setattr(timer_store, "LOOKAHEAD_MS", 5000)

    async def run(scenario: Callable[[System], Awaitable[None]], seed: int) -> None:
        system = System(tmp_path, seed)
        monkeypatch.setattr(processes, "Worker", functools.partial(TaskWorker, system))
        async with system.run():
            await scenario(system)

    return lambda scenario, seed=0: simulation.run(run(scenario, seed), seed=seed)


@pytest.mark.integrity
@pytest.mark.parametrize("seed", range(SEEDS))
def test_sleeping_functions_finish_each_job_once_and_on_time(simulate: Callable[..., None], seed: int) -> None:
    async def scenario(system: System) -> None:
        first_s = int(system.clock.now())
        actions = [set_timer, set_timer_during_stop, retry_through_topic, retry_in_place, start_run, open_window]
        actions += [store_row, restart_host, restart_host]
        actions = actions * ACTIONS + [create_topic, add_partition, redrive, pause_and_resume]
        for action in system.rng.sample(actions, len(actions)):
            if action in (create_topic, add_partition):
                await wait_for_sleep(system, "feed")  # with "latest", a restart at this moment would skip the event
            await action(system)
            await asyncio.sleep(system.rng.choice([0.5, 4, 12]) + system.rng.random())
        await asyncio.sleep(max(due_s for due_s, _ in system.expected_s.values()) + WAIT_S - system.clock.now())
        for name in system.topology.functions.keys() - {"often"}:
            await wait_for_sleep(system, name)
        for tick_s in range(first_s + WAIT_S - first_s % WAIT_S, int(system.clock.now()) - LATE_S, WAIT_S):
            system.expected_s[f"rarely {tick_s}"] = (tick_s, tick_s + LATE_S)
        for name, (due_s, latest_s) in system.expected_s.items():
            assert len(system.finished_s[name]) == 1, name
            assert due_s - 0.01 <= system.finished_s[name][0] <= latest_s, name
        for number in range(6):
            assert not await system.bus.read_rows("cache", "rows", number, end=rows.DECLARATION_KEY)

    simulate(scenario, seed)


async def wait_for_sleep(system: System, name: str) -> None:
    async def is_asleep() -> bool:
        return name not in await system.list_awake()

    await eventually(is_asleep, f"{name} sleeps", WAIT_S - 1, every_s=1)


def test_sleeping_functions_are_shown_as_such_and_sleep_through_restarts(simulate: Callable[..., None]) -> None:
    async def scenario(system: System) -> None:
        system.workers.clear()
        for kill in (False, True):
            await system.stop_host(kill=kill)
            system.start_host()
            await asyncio.sleep(1)
        assert {worker.spec.declaration.name for worker in system.workers} <= {"often", "rarely"}
        monitor = FunctionMonitor(system.process, load_catalog(only=["serverless"]).events_only, cache_ttl_s=0)
        await monitor.start()
        await asyncio.sleep(WAIT_S * 1.5 - system.clock.now() % WAIT_S)  # between two ticks
        statuses, _ = await monitor.get_statuses()
        await monitor.stop()
        sleeping = {status.name for status in statuses if status.status == "sleeping" and not status.lag}
        assert sleeping == system.topology.functions.keys() - {"often"}

    simulate(scenario)


def test_both_versions_stay_awake_during_a_canary(simulate: Callable[..., None]) -> None:
    async def scenario(system: System) -> None:
        await system.move_alias(2, Canary(number=2, weight=0.5))
        await asyncio.sleep(3 * IDLE_S)
        statuses = (await STATUS.read(system.process))[FUNCTIONS].values()
        assert {(len(status.workers), status.applied_revision) for status in statuses} == {(2, 2)}
        await system.move_alias(3)
        await wait_for_sleep(system, "finish")

    simulate(scenario)


@pytest.mark.parametrize("state", [ReleaseState.CANARY, ReleaseState.SHIFTING])
def test_the_old_version_serves_until_a_slow_one_is_ready_also_after_a_sleep_or_a_restart(
    simulate: Callable[..., None], state: ReleaseState
) -> None:
    async def scenario(system: System) -> None:
        await wait_for_sleep(system, "feed")
        system.imports_s[2] = 10
        release = Release(id="r", application="app", state=state, started_at_ms=0, number=2, previous_number=1)
        await STORE.write(system.process, RELEASES.put(release.id, release))
        if state is ReleaseState.CANARY:
            await system.move_alias(2, Canary(number=2, weight=0.5, partitions=(0,)))
        else:
            await system.move_alias(2, number=2)
        for name in ("after the sleep", "after the restart"):
            await system.publish_item("feed.first", 0, name)
            await asyncio.sleep(LATE_S)
            assert system.finished_s[name], name
            await system.stop_host(kill=True)
            system.start_host()
        await asyncio.sleep(10 + LATE_S)
        assert (await STATUS.read(system.process))[FUNCTIONS]["feed"].applied_revision == 2

    simulate(scenario)


@pytest.mark.parametrize("is_paused", [True, False], ids=["by rewind", "by another program"])
def test_a_function_wakes_when_its_offsets_are_moved_back(simulate: Callable[..., None], is_paused: bool) -> None:
    async def scenario(system: System) -> None:
        await system.publish_item("feed.first", 0, "item")
        await asyncio.sleep(3 * IDLE_S)
        assert "feed" not in await system.list_awake()
        if is_paused:
            await pause.pause(system.bus, "feed", system.clock)
        await system.bus.reset_offsets("feed", {TopicPartition("feed.first", 0): 0})
        await pause.resume(system.bus, "feed")
        await asyncio.sleep(POLLED_LATE_S if is_paused else 60)
        assert len(system.finished_s["item"]) == 2

    simulate(scenario)


def test_a_timer_keeps_its_delay_if_the_clock_is_set_back_during_the_sleep(simulate: Callable[..., None]) -> None:
    async def scenario(system: System) -> None:
        await system.publish(Reminder(name="reminder", wait_s=WAIT_S))
        await asyncio.sleep(3 * IDLE_S)
        assert "remind" not in await system.list_awake()
        system.clock.step(-1800)
        await asyncio.sleep(WAIT_S + clocks.STEP_CHECK_S + LATE_S)
        assert system.finished_s["reminder"]

    simulate(scenario)


def test_a_timer_wakes_a_worker_early_enough_for_a_slow_start(
    simulate: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    start_s = 20
    monkeypatch.setattr(processes.WorkerProcesses, "start_ms", start_s * 1000)

    async def scenario(system: System) -> None:
        await system.publish(Reminder(name="slow", wait_s=5 * WAIT_S))
        due_s = system.clock.now() + 5 * WAIT_S
        await asyncio.sleep(1)
        await wait_for_sleep(system, "remind")
        system.imports_s[1] = start_s
        await asyncio.sleep(due_s + LATE_S - system.clock.now())
        lags = await system.bus.lag("finish", [Reminded.__event__.topic])
        assert sum(lags.values()) + len(system.finished_s["slow"]) == 1

    simulate(scenario)
