"""Runs a history on real workers, with faults, and compares what they did with the sequential computation.

The test sets the wall clock, and moves it only after an event is stored. So a slow machine causes no stragglers, and a
seed has the same expected results on both buses.
"""

from __future__ import annotations

import asyncio
import datetime
import math
import random
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec
from tests.models import event_time_history as history
from tests.models.event_time_application import TOPICS, Application
from tests.models.event_time_history import Input, Kind, Outcome
from tests.support import buses, naming
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.wrapped import WrappedConsumer

from sixfold import publisher
from sixfold.bus import open_bus, origin
from sixfold.bus.base import Bus, BusUnavailableError, NewRecord, TopicSpec
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.machine import clock as clocks
from sixfold.machine.clock import BootTime
from sixfold.process import Process
from sixfold.testing import simulation
from sixfold.testing.faults import InjectedCrashError
from sixfold.worker import lifecycle
from sixfold.worker.control.settings import WorkerSettings

TICK_S = 0.02
"""Time of the event loop for each millisecond of the history."""
KAFKA_TICK_S = 0.1
KAFKA_ROUND_S = 0.5
"""Shorter rounds of many concurrent histories would take all the CPU time."""
KAFKA_CRASHES_MAX = 1
"""For each worker, because joining a group takes seconds."""
SUSPENSION_MS_MAX = 60
POLL_TICKS = 5
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


class WallClock:
    """A clock whose date `read_ms` provides. Waits take the time of the event loop."""

    def __init__(self, read_ms: Callable[[], float]) -> None:
        self._read_ms = read_ms

    def now(self) -> float:
        return self._read_ms() / 1000

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()

    def boot_time(self) -> BootTime:
        return BootTime("test", self.monotonic())

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class UnreliableBus:
    """The bus of a worker that is suspended around its calls, loses responses, and crashes at any point of a commit."""

    def __init__(self, bus: Bus, rng: random.Random, on_stored: Callable[[NewRecord], None]) -> None:
        self.suspension_rate = rng.choice([0, 0.02, 0.1])
        self.crash_rate = rng.choice([0, 0.05, 0.3])
        self._crashes_left = KAFKA_CRASHES_MAX if bus.url.startswith("kafka:") else math.inf
        self.error_rate = rng.choice([0, 0, 0.05])
        self.has_repeated_outputs = False
        """Whether outputs were stored again after their offsets. Such copies can be stragglers, and are skipped."""
        self._bus = bus
        self._rng = rng
        self._on_stored = on_stored

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._bus, name)
        if name in ("count_partitions", "written_offsets", "committed", "committed_metadata"):
            return lambda *arguments: self._call(attribute, *arguments)
        return attribute

    def subscribe(self, *arguments: Any, **options: Any) -> WrappedConsumer:
        has_crashed = False

        async def commit(commit: Callable[..., Awaitable[None]], **contents: Any) -> None:
            nonlocal has_crashed
            await self._suspend()
            if not has_crashed:
                has_crashed = self._rng.random() < self.crash_rate and self._crashes_left > 0
                self._crashes_left -= has_crashed
                await self._commit(commit, contents, is_interrupted=has_crashed and self._rng.random() < 0.7)
            if has_crashed:
                raise InjectedCrashError("the test killed this worker")
            if not contents.get("atomic") and self._rng.random() < self.error_rate:
                self.has_repeated_outputs |= bool(contents.get("records"))
                raise BusUnavailableError("the test dropped the response to this commit")

        calls: dict[str, Any] = {"commit": commit, "get_row": self._call, "scan_rows": self._call}
        return WrappedConsumer(self._bus.subscribe(*arguments, **options), calls)

    async def _commit(self, commit: Callable[..., Awaitable[None]], contents: Any, *, is_interrupted: bool) -> None:
        records: Sequence[NewRecord] = contents.get("records", ())
        if not is_interrupted:
            await commit(**contents)
        elif contents.get("atomic"):
            return
        else:
            records = records[: self._rng.randint(0, len(records))]
            await self._bus.publish(records)
        for record in records:
            self._on_stored(record)

    async def _call(self, method: Callable[..., Awaitable[Any]], *arguments: Any, **options: Any) -> Any:
        await self._suspend()
        response = await method(*arguments, **options)
        await self._suspend()
        if self._rng.random() < self.error_rate:
            raise BusUnavailableError("the test dropped this response")
        return response

    async def _suspend(self) -> None:
        if self._rng.random() < self.suspension_rate:
            await asyncio.sleep(self._rng.uniform(0, SUSPENSION_MS_MAX) * self._rng.random() * TICK_S)


class Cluster:
    """The workers of one history. Names of topics and functions begin with `prefix`; the history at about `now_ms`."""

    def __init__(self, seed: int, bus: Bus, data_dir: Path, prefix: str, now_ms: int) -> None:
        self._history = history.generate(seed)
        self._options = self._history.options
        self._expected = history.compute_sequentially(self._history)
        self._rng = random.Random(seed)
        self._bus = bus
        self._is_kafka = bus.url.startswith("kafka:")
        self._tick_s = KAFKA_TICK_S if self._is_kafka else TICK_S
        self._data_dir = data_dir
        self._prefix = prefix
        self._start_ms = now_ms - now_ms % 1000
        self._elapsed_ms = 0.5
        self._application = Application(self._options, prefix, self._start_ms, self._rng)
        self._topology = Topology(self._application.functions)
        self._buses: list[UnreliableBus] = []
        self._runners: list[lifecycle.FunctionRunner] = []
        self._stop_events: list[asyncio.Event] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._settings = WorkerSettings(
            linger_s=TICK_S,
            fetch_records_max=self._rng.choice([2, 100]),
            round_s=KAFKA_ROUND_S if self._is_kafka else self._options.round_ms * TICK_S,
            topics_s=600,  # no topic is added, and listing those of a shared Kafka is expensive
            buffer_bytes_max=self._options.buffer_bytes_max,
            window_bytes_max=self._rng.choice([0, 500, WorkerSettings.window_bytes_max]),
        )

    async def check(self, within_s: float) -> object:
        """Raises AssertionError unless the workers reach the expected results within `within_s` after the history."""
        specs = [TopicSpec(name=self._prefix + topic, partitions=self._options.partitions) for topic in TOPICS]
        await lifecycle.create_topics(self._bus, self._application.functions, specs)
        try:
            await self._run_history()
            await self._wait_for_results(within_s)
        finally:
            for stopping in self._stop_events:
                stopping.set()
            await asyncio.gather(*self._tasks)
        if difference := self._compare():
            raise AssertionError(f"after the workers stopped, {difference}\n{self._options}")
        return [outcome.calls for outcome in self._application.outcomes.values()]

    async def _run_history(self) -> None:
        inputs = self._history.inputs
        functions = self._application.functions
        if self._options.is_replay:
            await self._publish(inputs)
            self._elapsed_ms += inputs[-1].published_ms
        for function in functions:
            self._start_worker(function, behind_ms=0)
        if self._is_kafka:  # joining takes longer than the whole history
            await self._wait_for_assignments()
        rebalance_rate = self._rng.choice([0, 0, 0.05])
        second_workers: dict[str, asyncio.Event] = {}
        for tick in range(inputs[-1].published_ms + 2 * history.SIZE_MS):
            if not self._options.is_replay:
                await self._publish([event for event in inputs if event.published_ms == tick])
            await asyncio.sleep(self._tick_s)
            self._elapsed_ms += 1
            if self._rng.random() < rebalance_rate:
                function = self._rng.choice(functions)
                if function.name in second_workers:
                    second_workers.pop(function.name).set()
                else:
                    second_workers[function.name] = self._start_worker(function, behind_ms=self._rng.randint(0, 10))
        for bus in self._buses:
            bus.suspension_rate = bus.crash_rate = bus.error_rate = 0
        self._elapsed_ms += history.CLOSING_MS

    def _start_worker(self, function: AnyFunction, *, behind_ms: int) -> asyncio.Event:
        """Starts a worker whose clock is slow by `behind_ms`. Returns the event that stops it."""
        bus = UnreliableBus(self._bus, self._rng, self._application.on_stored)
        clock = WallClock(lambda: self._start_ms + self._elapsed_ms - behind_ms)
        process = Process(
            name=function.name,
            data_dir=self._data_dir,
            registry=self._application.registry,
            clock=clock,
            bus=cast("Bus", bus),
            topology=self._topology,
        )
        function_runner = lifecycle.FunctionRunner(
            function, process, settings=self._settings, rng=self._rng, bus_clock=clock, restart_s=0.0
        )
        self._buses.append(bus)
        self._runners.append(function_runner)
        self._stop_events.append(process.stopping)
        self._tasks.append(asyncio.create_task(_run(function_runner, process)))
        return process.stopping

    async def _wait_for_assignments(self) -> None:
        while not all(run.bug or (run.worker and run.worker.count_backlog()) for run in self._runners):  # noqa: ASYNC110
            await asyncio.sleep(POLL_TICKS * self._tick_s)

    async def _publish(self, inputs: Sequence[Input]) -> None:
        records = [self._to_record(event) for event in inputs]
        if records:
            await self._bus.publish(records)

    def _to_record(self, source: Input) -> NewRecord:
        event = self._application.create_event(source.topic, source.payload)
        moment = _EPOCH + datetime.timedelta(milliseconds=self._start_ms, microseconds=source.time_us)
        clock = WallClock(lambda: self._start_ms + self._elapsed_ms)
        record = publisher.create_record(event, source="/producer", clock=clock, event_id=source.payload.name)
        if self._options.kind is Kind.BACKFILL:
            header = origin.HistoryTimes().encode_header(moment, self._start_ms)
            return msgspec.structs.replace(record, headers=[*record.headers, header])
        headers = {**dict(record.headers), "ce_time": moment.strftime("%Y-%m-%dT%H:%M:%S.%fZ").encode()}
        timestamp_ms = self._start_ms + source.time_us // 1000
        return msgspec.structs.replace(record, headers=list(headers.items()), timestamp_ms=timestamp_ms)

    async def _wait_for_results(self, within_s: float) -> None:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + within_s
        # A handler can be called while the lag is read.
        while difference := self._compare() or await self._describe_lag() or self._compare():
            for run in self._runners:
                if failure := run.bug or (None if _is_injected(run.crash) else run.crash):
                    raise failure
            if loop.time() > deadline_s:
                for worker in filter(None, (run.worker for run in self._runners)):
                    worker.update_gauges()
                waits = {run.function.name: run.counters.waiting_for for run in self._runners}
                raise AssertionError(f"{difference}\n{self._options}\nwaiting for: {waits}")
            await asyncio.sleep(POLL_TICKS * self._tick_s)
            self._elapsed_ms += POLL_TICKS

    async def _describe_lag(self) -> str:
        for function in self._application.functions:
            lag = await self._bus.lag(function.name, function.sources)
            if any(lag.values()):
                return f"{function.name} has not committed all records: {lag}"
        return ""

    def _compare(self) -> str:
        """Returns the first property that does not hold yet; empty if all hold."""
        outcomes = self._application.outcomes
        kind = self._options.kind
        if self._application.unexpected_errors:
            return f"a handler failed: {self._application.unexpected_errors[0]}"
        stragglers = sum(run.counters.stragglers for run in self._runners)
        has_stragglers = kind is Kind.STRAGGLERS and not self._options.is_replay
        if stragglers and not has_stragglers and not any(bus.has_repeated_outputs for bus in self._buses):
            return f"expected no straggler, found {stragglers}"
        if has_stragglers and (difference := _compare_origins(outcomes["total"], self._expected["total"])):
            return difference
        closes_all = self._options.idle_ms is not None
        if has_stragglers or kind is Kind.TABLES:
            return (
                _compare_events(outcomes["total"], self._expected["total"])
                or (_find_open_window(outcomes) if closes_all else "")
                or _compare_order(outcomes["total"], self._application.rekeyed)
            )
        sorted_stages = {Kind.IMPORT: ["total"], Kind.BACKFILL: ["total", "grand"]}.get(kind, [])
        if self._options.idle_ms != 0:  # the results of a quiet key come later, so the input of "grand" is not sorted
            del sorted_stages[1:]
        if late := [name for stage in sorted_stages for name in outcomes[stage].late]:
            return f"sorted input has late events: {late}"
        differences = (_compare_outcomes(name, outcomes[name], self._expected[name]) for name in outcomes)
        return next(filter(None, differences), "")


async def check(seed: int, bus: str) -> object:
    """Runs the history of `seed` on the bus with this URL, and returns the handlers' calls. See `runner.py`."""
    with tempfile.TemporaryDirectory(prefix="sixfold-") as path:
        directory = Path(path)
        if bus == "embedded:":
            now_ms = round(simulation.START_S * 1000)
            async with simulation.open_bus(directory, WallClock(lambda: now_ms)) as log:
                return await Cluster(seed, log, directory, "", now_ms).check(within_s=30)
        names = naming.Names()
        location = buses.BusLocation(bus, directory)
        try:
            async with open_bus(bus, data_dir=directory, threaded=True) as kafka:
                cluster = Cluster(seed, kafka, directory, names("history") + ".", clocks.now_ms(clocks.SystemClock()))
                return await cluster.check(within_s=120 * TIMEOUT_FACTOR)
        finally:
            await names.delete_all(location)


async def _run(function_runner: lifecycle.FunctionRunner, process: Process) -> None:
    try:
        await function_runner.run(process.stopping)
    finally:
        await process.resources.close()


def _is_injected(error: Exception | None) -> bool:
    injected = (InjectedCrashError, BusUnavailableError)
    return error is not None and (isinstance(error, injected) or isinstance(error.__cause__, injected))


def _compare_outcomes(name: str, actual: Outcome, expected: Outcome) -> str:
    """Live traffic and a replay give the calls, late events and windows of the sequential computation."""
    for number, expected_calls in expected.calls.items():
        calls = history.sort_ties(actual.calls[number])
        expected_order = history.sort_ties(expected_calls)
        if calls != expected_order:
            pairs = enumerate(zip(calls, expected_order, strict=False))
            index = next((index for index, (a, b) in pairs if a != b), min(len(calls), len(expected_order)))
            following = slice(index, index + 3)
            return f"{name}:{number} from call {index}: expected {expected_order[following]}, found {calls[following]}"
    if actual.late != expected.late:
        return f"{name}: expected the late events {sorted(expected.late)}, found {sorted(actual.late)}"
    if actual.results != expected.results:
        missing = sorted(expected.results - actual.results)
        unexpected = sorted(actual.results - expected.results)
        return f"{name}: the windows {missing} are missing, and {unexpected} are unexpected"
    return ""


def _compare_events(actual: Outcome, expected: Outcome) -> str:
    """Each event is handled once or is late, also if the order is not that of the origins."""
    for number, calls in actual.calls.items():
        counts = Counter((call.topic, call.name) for call in calls)
        if repeated := [event for event, count in counts.items() if count > 1]:
            return f"total:{number} handled these events twice: {repeated}"
        handled = {call.name for call in calls} | actual.late
        if missing := {call.name for call in expected.calls[number]} - handled:
            return f"total:{number} did not handle {sorted(missing)}"
    if missing := expected.late - actual.late - {call.name for calls in actual.calls.values() for call in calls}:
        return f"total did not handle {sorted(missing)}"
    return ""


def _compare_origins(actual: Outcome, expected: Outcome) -> str:
    """A straggler keeps its origin."""
    times_us = {(call.topic, call.name): call.time_us for calls in expected.calls.values() for call in calls}
    for call in (call for calls in actual.calls.values() for call in calls if call.topic != "reminders"):
        expected_us = times_us.get((call.topic, call.name), call.time_us)
        if call.time_us != expected_us:
            return f"total: expected the origin {expected_us} in {call}"
    return ""


def _find_open_window(outcomes: dict[str, Outcome]) -> str:
    """Each value that was added to a window is in a result."""
    for name, topic in (("total", "regional"), ("grand", "totals")):
        results = " ".join(outcomes[name].results)
        for call in (call for calls in outcomes[name].calls.values() for call in calls if call.topic == topic):
            if call.name + ("*" if name == "total" else "") not in results:
                return f"{name}: the window of {call.name} did not close"
    return ""


def _compare_order(total: Outcome, rekeyed: dict[int, list[str]]) -> str:
    """The outputs of one partition of a function with tables stay in order."""
    for number, names in rekeyed.items():
        for calls in total.calls.values():
            handled = [call.name for call in calls if call.topic == "regional" and call.name in names]
            if handled != sorted(handled, key=names.index):
                return f"rekey:{number} emitted {names}, but total handled {handled}"
    return ""
