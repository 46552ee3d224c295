"""Runs a scenario on real workers, and collects what happened."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import random
import types
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent import futures
from typing import Any, ClassVar, NamedTuple
from unittest import mock

from tests.models.runner import EMBEDDED
from tests.models.workflows import values
from tests.models.workflows.application import RETENTION, Application, get_history_path, to_event
from tests.models.workflows.plain import Arrival
from tests.models.workflows.scenario import BUSY_TICKS, Interruption, Scenario, Script, SecondStart

from sixfold import RunEndedError
from sixfold.bus import TopicSpec
from sixfold.declaration.functions import NAMED_TIMERS_TABLE, TIMERS_TABLE
from sixfold.machine.clock import BootTime
from sixfold.testing import Harness
from sixfold.testing.faults import InjectedCrashError
from sixfold.testing.simulation import VirtualClock
from sixfold.worker.lifecycle import FunctionRunner
from sixfold.workflows import inbox, store, stored_values
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.execution import Execution
from sixfold.workflows.failures import OperatorRequiredError
from sixfold.workflows.history import Entry
from sixfold.workflows.unreceived_signals import EARLY_SIGNAL_MS


class History(NamedTuple):
    seed: str
    entries: list[Entry]


class EndedRun(NamedTuple):
    workflow: AnyWorkflow
    info: store.RunInfo
    histories: list[History]
    """One for its start, and one for each `run.again`."""


class Report(NamedTuple):
    """An emitted event."""

    path: str
    event_id: str
    value: int
    notes: str


class HistoryRecorder:
    """Keeps the histories that `run.again` deletes, by seed. Concurrent scenarios share one patch."""

    histories: ClassVar[dict[str, list[Entry]]] = {}
    _users = 0
    _patches = contextlib.ExitStack()

    @classmethod
    @contextlib.contextmanager
    def record(cls) -> Iterator[None]:
        advance = Execution._advance
        entries: weakref.WeakKeyDictionary[Execution, list[Entry]] = weakref.WeakKeyDictionary()

        def advance_and_record(execution: Execution, entry: Entry) -> Any:
            actions = advance(execution, entry)
            entries.setdefault(execution, []).append(entry)
            if execution.outcome is not None and execution.outcome.status == "again":
                cls.histories[f"{execution._workflow.name}/{execution._run._seed}"] = entries[execution]
            return actions

        if not cls._users:
            cls._patches.enter_context(mock.patch.object(Execution, "_advance", advance_and_record))
            cls._patches.callback(cls.histories.clear)
        cls._users += 1
        try:
            yield
        finally:
            cls._users -= 1
            if not cls._users:
                cls._patches.close()


class SuspendableClock(VirtualClock):
    """Lets days pass at once. The bus's periodic work would make a sleep of that length slow."""

    _suspended_s = 0.0

    def boot_time(self) -> BootTime:
        return BootTime("simulation", self.monotonic() + self._suspended_s)

    def suspend(self, seconds: float) -> None:
        self.step(seconds)
        self._suspended_s += seconds


class JoiningExecutor(futures.ThreadPoolExecutor):
    """Waits for each call in its thread, because virtual time would not."""

    def submit(self, call: Callable[..., Any], /, *arguments: Any, **options: Any) -> futures.Future[Any]:
        future = super().submit(call, *arguments, **options)
        futures.wait([future])
        return future


def allow_threads(bus: str) -> contextlib.ExitStack:
    """Lets plain steps run in a simulation."""
    patches = contextlib.ExitStack()
    if bus == EMBEDDED:
        executors = types.SimpleNamespace(ThreadPoolExecutor=JoiningExecutor)
        patches.enter_context(mock.patch("sixfold.workflows.scheduler.futures", executors))
        patches.enter_context(mock.patch("sixfold.testing.harness._check_simulated"))
    return patches


class System:
    """One execution of a scenario."""

    def __init__(self, scenario: Scenario, bus: str, name: str) -> None:
        self.application = application = Application(name, scenario.tick_s, scenario.concurrency)
        self.runs: dict[str, EndedRun] = {}
        self.reports: list[Report] = []
        self.sent: dict[str, list[Arrival]] = {script.start.run_id: [] for script in scenario.scripts}
        """The inputs of each run, with the time by which they were stored."""
        self.dead_letters: dict[str, set[tuple[str, int]]] = collections.defaultdict(set)
        """For each run, the name and the value of its starts and signals that are dead letters."""
        self.has_expired = False
        """Whether the retention of all runs is over."""
        self.started_ms = 0
        self._started = {script.start.run_id: asyncio.Event() for script in scenario.scripts}
        self._scenario = scenario
        self._workflows = (application.parent, application.child)
        classes = [application.parent.on, *application.signals.values(), application.reported]
        classes += [inbox.get_message_class(workflow.name) for workflow in self._workflows]
        topics = [TopicSpec(name=cls.__event__.topic, partitions=scenario.partitions) for cls in classes]
        topics.append(TopicSpec(name=application.child.on.__event__.topic, partitions=1))
        topics += [TopicSpec(name=workflow.name + inbox.STATUS_SUFFIX, partitions=1) for workflow in self._workflows]
        self._harness = Harness(
            application.parent,
            bus=bus,
            clock=SuspendableClock() if bus == EMBEDDED else None,
            topics=topics,
            limits=scenario.settings,
            seed=scenario.faults.seed,
            faults=scenario.faults,
        )
        self._clock = self._harness.clock
        self._readers = {
            workflow: store.RunReader(self._harness.bus, self._clock, workflow.name) for workflow in self._workflows
        }

    async def execute(self) -> None:
        with HistoryRecorder.record():
            async with self._harness:
                await self._harness.until_idle(120)
                self.started_ms = self._now_ms()
                tasks = [asyncio.create_task(self._send_inputs(script)) for script in self._scenario.scripts]
                for script in self._scenario.scripts:
                    tasks += [asyncio.create_task(self._start_again(script, start)) for start in script.second_starts]
                tasks.append(asyncio.create_task(self._interrupt()))
                operator = asyncio.create_task(self._operate())
                try:
                    await asyncio.gather(*tasks)
                    assert not operator.done(), operator.exception()
                finally:
                    tasks.append(operator)
                    for task in tasks:
                        task.cancel()
                    await asyncio.wait(tasks)
                await self._harness.until_idle(120)
                await self._collect()
                if isinstance(self._clock, SuspendableClock):
                    await self._check_retention(self._clock)
                    self.has_expired = True
                await self._collect_dead_letters()

    def _now_ms(self) -> int:
        return int(self._clock.now() * 1000)

    async def _sleep(self, ticks: float) -> None:
        await self._clock.sleep(ticks * self._scenario.tick_s)

    async def _operate(self) -> None:
        """Ends the outages for which compensations wait, and resumes their runs."""
        while not self._scenario.is_punctual:
            await self._sleep(4)
            for workflow, reader in self._readers.items():
                for run_id in await reader.list_stuck_ids():
                    info = await reader.read_info(run_id)
                    if info and info.failure and info.failure.type == OperatorRequiredError.__name__:
                        paths = (attempt.call.path for attempt in self.application.attempts)
                        self.application.repaired.update(path for path in paths if path.rpartition("/")[0] == run_id)
                        await self._harness.client.get_run(workflow, run_id).resume()
        await asyncio.Event().wait()

    async def _send_inputs(self, script: Script) -> None:
        """Returns when the run has ended."""
        run_id = script.start.run_id
        info = None
        for arrival in script.schedule:
            await self._clock.sleep((self.started_ms + arrival.time_ms - self._now_ms()) / 1000)
            self._raise_worker_errors()
            info = await self._readers[self.application.parent].read_info(run_id)
            if info is not None and info.has_ended:
                return
            if self._is_superfluous(arrival, info):
                continue
            if await self._send(script, arrival, has_started=info is not None):
                self.sent[run_id].append(arrival._replace(time_ms=self._now_ms() + 1))
        raise AssertionError(f"ends differ: expected that {run_id} ends, found {info}")

    def _is_superfluous(self, arrival: Arrival, info: store.RunInfo | None) -> bool:
        """Late signals only let a run end. Faults are drawn for each record, so a flood of them would stop the workers."""
        if self._scenario.is_punctual or arrival.value < BUSY_TICKS or arrival.kind != "signal":
            return False
        return info is None or self.application.signals[arrival.name].__event__.type not in info.waiting.signals

    async def _send(self, script: Script, arrival: Arrival, has_started: bool) -> bool:
        workflow = self.application.parent
        client = self._harness.client
        handle = client.get_run(workflow, script.start.run_id)
        if arrival.kind == "cancel":
            return has_started and await handle.cancel()
        if arrival.kind == "start":
            await self._send_start(script, script.start.value)
            self._started[handle.id].set()
        else:
            event = self.application.signals[arrival.name](run_id=handle.id, value=arrival.value)
            if not script.uses_client:
                await self._harness.publish(event)
            elif not has_started:  # a handle would wait for a worker to learn whether the run exists
                fields = {"name": event.__event__.type, "data": workflow.encode_event(event)}
                await handle._client.send(handle.id, "signal", **fields)
            else:
                with contextlib.suppress(RunEndedError):
                    await handle.signal(event)
                    return True
                return False
        return True

    async def _send_start(self, script: Script, value: int) -> None:
        workflow = self.application.parent
        event = to_event(workflow.on, script.start._replace(value=value))
        if script.uses_client:
            await self._harness.client.start(workflow, event)
        else:  # the values 0 and 1 have one id, and 2 has another
            await self._harness.publish(event, event_id=f"{script.start.run_id}-{value // 2}")

    async def _start_again(self, script: Script, start: SecondStart) -> None:
        await self._started[script.start.run_id].wait()
        await self._sleep(start.ticks)
        await self._send_start(script, start.value)

    def _raise_worker_errors(self) -> None:
        for runner in self._harness._runners:
            if (error := runner.bug or runner.crash) and not isinstance(error, InjectedCrashError):
                raise error

    async def _interrupt(self) -> None:
        for interruption in self._scenario.interruptions:
            await self._sleep(interruption.pause_ticks)
            async with self._during(interruption):
                await self._sleep(interruption.ticks)

    def _during(self, interruption: Interruption) -> contextlib.AbstractAsyncContextManager[None]:
        if interruption.kind == "second worker":
            return self._run_second_worker()
        if interruption.kind in ("restart", "kill"):
            return self._pause_workers(is_killed=interruption.kind == "kill")
        if interruption.kind.startswith("new "):
            return self._deploy_types(interruption.kind)
        return self._deploy_wrong_code(has_bug=interruption.kind == "bug")

    @contextlib.asynccontextmanager
    async def _pause_workers(self, is_killed: bool = False) -> AsyncIterator[None]:
        if is_killed:  # without a last commit
            tasks, self._harness._tasks = self._harness._tasks, []
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        await self._harness.stop()
        yield
        self._harness.start()

    @contextlib.asynccontextmanager
    async def _run_second_worker(self) -> AsyncIterator[None]:
        stopping = asyncio.Event()
        process = dataclasses.replace(self._harness.process, name="second")
        runners = [
            FunctionRunner(
                function,
                process,
                settings=self._scenario.settings,
                rng=random.Random(self._scenario.faults.seed),
                bus_clock=self._clock,
                restart_s=0,
            )
            for function in self._harness._functions
        ]
        workers = asyncio.gather(*(runner.run(stopping) for runner in runners))
        try:
            yield
        finally:
            stopping.set()
            await workers

    @contextlib.asynccontextmanager
    async def _deploy_wrong_code(self, has_bug: bool) -> AsyncIterator[None]:
        blocks = {script.start.run_id: len(script.start.blocks) for script in self._scenario.scripts}
        async with self._pause_workers():
            self.application.has_bug = has_bug
            for reader in () if has_bug else self._readers.values():
                async for info in reader.iter_runs():
                    self.application.changed_histories.add((info.id, blocks.get(info.id, 1) - info.restarts))
        yield
        async with self._pause_workers():
            self.application.has_bug = False
            self.application.changed_histories.clear()

    @contextlib.asynccontextmanager
    async def _deploy_types(self, change: str) -> AsyncIterator[None]:
        """Only a history with a step gets another default. Any other would keep it, and be stuck afterwards."""
        application = self.application
        async with self._pause_workers():
            if change in values.ORDERS:
                application.deploy_order(change)
            else:
                application.changed_defaults = {get_history_path(attempt.call.path) for attempt in application.attempts}
        yield
        async with self._pause_workers():
            application.deploy_order("original")
            application.changed_defaults = set()

    async def _collect(self) -> None:
        for workflow, reader in self._readers.items():
            async for info in reader.iter_runs():
                run = await reader.read_run(info.id)
                assert run is not None
                assert (info.has_ended, run.pending) == (True, []), f"ends differ: expected no open run, found {run}"
                seeds = [f"{run.seed.rpartition('.')[0]}.{restarts}" for restarts in range(info.restarts)]
                earlier = [History(seed, HistoryRecorder.histories[f"{workflow.name}/{seed}"]) for seed in seeds]
                self.runs[info.id] = EndedRun(workflow, info, [*earlier, History(run.seed, run.entries)])
        reported = self.application.reported
        for record in await self._harness.records(reported.__event__.topic):
            event: Any = self._harness.process.registry.decode_as(reported, record.value, record.headers)
            event_id = (dict(record.headers)["ce_id"] or b"").decode()
            self.reports.append(Report(event.path, event_id, event.value, event.notes))

    async def _collect_dead_letters(self) -> None:
        for letter in await self._harness.dead_letters(self.application.parent):
            message: Any = self._harness.process.registry.decode(letter.value, letter.headers)
            assert message.kind in ("start", "signal"), f"dead letters differ: expected no {message}: {letter}"
            value = stored_values.to_json_data(message.data)["value"]
            self.dead_letters[message.run_id].add((message.name.rpartition(".")[2], value))

    async def _check_retention(self, clock: SuspendableClock) -> None:
        async with self._pause_workers():
            clock.suspend(2 * max(EARLY_SIGNAL_MS / 1000, RETENTION.total_seconds()))
        for _ in range(20):
            await self._harness.until_idle()
            if not (keys := await self._list_row_keys()):
                return
            await self._clock.sleep(10)
        raise AssertionError(f"rows differ: expected none after the retention, found {keys}")

    async def _list_row_keys(self) -> list[bytes]:
        keys: list[bytes] = []
        for function in self._harness._functions:
            for table in (store.TABLE, TIMERS_TABLE, NAMED_TIMERS_TABLE):
                keys += await self._harness.table_rows(function, table)
        return keys
