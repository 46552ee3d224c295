"""Tests functions with the real worker, on an in-memory bus and with a clock of the test::

    async def test_an_order_is_accepted() -> None:
        async with Harness(accept) as harness:
            await harness.publish(OrderPlaced(order_id="1", amount_cents=100))
            await harness.until_idle()
            assert await harness.emitted(OrderAccepted) == [OrderAccepted(order_id="1")]

Partitions, keys, offsets, retries, dead letters and tables behave as in production. Waiting for a retry takes no time:
`until_idle` advances the clock to it. `until_idle` also raises the error of a function whose code contradicts its
declaration. Encrypted fields are encrypted with keys of the harness (`harness.keys`).

A dead letter fails the test at the end of the `async with` block, unless the test has read it with `dead_letters`.

`Harness(accept, bus="kafka://127.0.0.1:9092")` runs the same test on a Kafka, in real time. Inside
`simulation.run`, the harness uses virtual time, and the same seeds give the same history.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import functools
import inspect
import os
import random
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self, cast, overload

import msgspec

from sixfold import encryption, errors, publisher
from sixfold.app import App, list_functions
from sixfold.bus import Bus, open_bus, reader
from sixfold.bus.base import NewRecord, Position, Record, TopicPartition, TopicSpec, UnknownTopicError
from sixfold.client import async_client, hosting, sync_client
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import (
    INTERNAL_TABLES,
    INTERNAL_TOPIC_SUFFIXES,
    AnyFunction,
    DuplicateFunctionError,
    Opener,
    format_callable,
    is_async,
)
from sixfold.declaration.topology import Topology
from sixfold.invocation.resources import FunctionResources, ResourceError
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.schema_registry import announcements, resolver
from sixfold.schema_registry.settings import RegistrySettings
from sixfold.state import queries, windows
from sixfold.state.rows import DECLARATION_KEY
from sixfold.testing import simulation
from sixfold.testing.faults import Chaos, Faults, InjectedCrashError
from sixfold.topics import TICKS, collect_required_topics, resolve_event_settings
from sixfold.worker import lifecycle
from sixfold.worker.control import topic_monitor
from sixfold.worker.control.settings import DEFAULT, WorkerSettings
from sixfold.worker.failures.dead_letters import DeadLetter, parse_dead_letter
from sixfold.worker.worker import Worker
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.functions import WorkflowFunction
from sixfold_events import AnyEvent, Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import RequestFailed

LIMITS = dataclasses.replace(DEFAULT, linger_s=0.001, round_s=0.002, drain_s=2.0)
"""Worker settings as in production, but offsets are committed almost at once."""


POLL_INTERVAL_S = 0.1
_IDLE_TIMEOUT_S = 30.0
_REQUEST_POLL_INTERVAL_S = 0.01
_TRACEBACKS_MAX = 3
"""Number of different tracebacks that are shown for unexpected dead letters."""
_ROUNDING_S = 1e-6
"""Upper limit of rounding errors in sums of seconds."""


class LocalKeys:
    """Provides the data keys for encrypted fields in tests, in place of KMS. The keys are kept in memory only."""

    def __init__(self) -> None:
        self.rejected: set[str] = set()
        """Keys that may not be used at the moment, named as in `Field(key=…)`."""
        self._data_keys: dict[bytes, tuple[str, dict[str, str], bytes]] = {}

    async def get_encryption_key(self, key_id: str, context: Mapping[str, str], size_bytes: int) -> tuple[bytes, bytes]:
        self._check(key_id)
        blob = os.urandom(16)
        key = os.urandom(32)
        self._data_keys[blob] = (key_id, dict(context), key)
        return key, blob

    async def get_decryption_key(self, blob: bytes, context: Mapping[str, str]) -> bytes:
        key_id, key_context, key = self._data_keys.get(blob, ("", {}, b""))
        self._check(key_id)
        if not key or key_context != dict(context):
            raise encryption.KeyRejectedError(
                "the data key was not made for this event type in this test", "InvalidCiphertext"
            )
        return key

    def _check(self, key_id: str) -> None:
        if key_id in self.rejected:
            raise encryption.KeyRejectedError(f"the test denies the use of {key_id}", "AccessDeniedException")


class NotIdleError(errors.SixfoldError, AssertionError):
    """Functions still had work when `until_idle` timed out. The message names them."""


class UnexpectedDeadLetterError(errors.SixfoldError, AssertionError):
    """A function gave up on a record, and the test did not read the dead letter. The message has the traceback."""


class ManualClock:
    """A clock for tests that moves only when the test moves it. It starts on 12 November 2014."""

    def __init__(self, now_s: float = simulation.START_S) -> None:
        self._started_s = now_s
        self._passed_s = 0.0
        self._boots = 0
        self._boot_offset_s = 0.0
        self._sleepers: list[tuple[float, asyncio.Future[None]]] = []

    def now(self) -> float:
        return self._started_s + self._passed_s

    def monotonic(self) -> float:
        return self._passed_s

    def boot_time(self) -> clocks.BootTime:
        return clocks.BootTime(f"manual-{self._boots}", self._passed_s + self._boot_offset_s)

    async def sleep(self, seconds: float) -> None:
        if seconds <= 0:
            await asyncio.sleep(0)
            return
        sleeper = (self._passed_s + seconds, asyncio.get_running_loop().create_future())
        self._sleepers.append(sleeper)
        try:
            await sleeper[1]
        finally:
            self._sleepers.remove(sleeper)

    def advance(self, seconds: float) -> None:
        """Moves the clock by `seconds`. Tasks whose sleep has ended continue when the caller next awaits."""
        self._passed_s += max(0.0, seconds)
        for due_s, sleeper in self._sleepers:
            if due_s <= self._passed_s + _ROUNDING_S and not sleeper.done():
                sleeper.set_result(None)

    def step(self, seconds: float) -> None:
        """Sets the wall clock forward, or back if `seconds` is negative. No time passes."""
        self._started_s += seconds

    def suspend(self, seconds: float) -> None:
        """Lets `seconds` pass as on a suspended machine: the monotonic clock stands still, and no sleep ends."""
        self._started_s += seconds
        self._boot_offset_s += seconds

    def reboot(self, downtime_s: float) -> None:
        """Lets `downtime_s` pass as on a machine that is switched off: the boot-time clock starts again."""
        self._started_s += downtime_s
        self._boots += 1
        self._boot_offset_s = -self._passed_s


class Harness:
    """Runs functions or an `App` with real workers. The test publishes events and checks what the functions emit.

    `resources` maps openers to objects that replace their resources, and that the harness does not close. It raises
    UsageError for an opener that no function declares. Other resources are open during the `async with` block.

    `data_dir` is a temporary directory by default. `bus` is a private embedded bus by default, or the URL of a Kafka
    that only tests use. On Kafka, the harness raises UsageError at the start if one of its topics has records, and
    deletes its topics at the end. The harness ignores SIXFOLD_BUS, SIXFOLD_DATA_DIR and `SIXFOLD_REGISTRY_…`. It uses a
    schema registry only if `schema_registry` names one.

    While it is open, `App.client`, `App.running` and `App.sync_client` use its bus, in all threads. Of several open
    harnesses, they use the newest that runs a function of the app, or else that has one of its event types.

    Raises UnexpectedDeadLetterError at the end if there is a new dead letter that `dead_letters` has not returned. If
    the block fails for another reason, such as an assertion, that error gets the same text as a note.
    `allow_dead_letters=True` disables this check.
    """

    def __init__(
        self,
        *targets: App | AnyFunction | AnyWorkflow,
        resources: Mapping[Opener, object] | None = None,
        bus: str = "embedded:",
        data_dir: Path | None = None,
        clock: clocks.Clock | None = None,
        events: Iterable[type[Any]] = (),
        topics: Sequence[TopicSpec] = (),
        limits: WorkerSettings = LIMITS,
        seed: int = 0,
        faults: Faults | None = None,
        allow_dead_letters: bool = False,
        schema_registry: RegistrySettings | None = None,
    ) -> None:
        functions = key_by.expand(
            list_functions(
                part for target in targets for part in (target.functions if isinstance(target, App) else [target])
            )
        )
        self._handlers = {function.name: function.handler for function in functions}
        for function in functions:
            if not self.has_function(function):
                raise DuplicateFunctionError(f"two functions are named {function.name!r}; rename one with name=")
        events = [*events, *(cls for target in targets if isinstance(target, App) for cls in target.event_classes)]
        topology = Topology(functions)  # it can reject them, so it comes before anything is created
        self._replacements = dict(resources or {})
        self._open_s = limits.open_s
        _check_replacements(functions, self._replacements)
        self._allows_dead_letters = allow_dead_letters
        self._is_shared = not bus.startswith("embedded:")
        if self._is_shared and isinstance(clock, ManualClock):
            raise errors.UsageError(
                "a ManualClock needs the embedded bus, because Kafka runs in real time; omit clock= or bus="
            )
        loop = simulation.get_loop()
        if loop is not None:
            _check_simulated(functions, bus, self._replacements)
        bus_clock = clocks.SystemClock() if loop is None else simulation.VirtualClock()
        self.clock: clocks.Clock = clock or (bus_clock if self._is_shared or loop is not None else ManualClock())
        """A `ManualClock` by default; on Kafka the system's clock; in a simulation a `VirtualClock`."""
        self._directory = tempfile.TemporaryDirectory(prefix="sixfold-") if data_dir is None else None
        self.data_dir = data_dir or Path(cast("tempfile.TemporaryDirectory[str]", self._directory).name)
        classes = dict.fromkeys([*events, *(cls for function in functions for cls in function.event_classes)])
        self.event_classes = tuple(classes)
        specs = {spec.name: spec for spec in topics}
        default_specs = {cls.__event__.topic: TopicSpec(name=cls.__event__.topic) for cls in classes}
        self._topics = default_specs | resolve_event_settings(classes, specs, {}) | specs
        self.bus = self._create_bus(bus)
        self._has_faults = faults is not None
        self.chaos = Chaos(faults or Faults(), self.bus, self.clock)
        """Injects the faults, and lists those that happened in `chaos.injected`."""
        functions_bus = self.bus if faults is None else self.chaos.bus
        self.process = Process(
            name="harness",
            data_dir=self.data_dir,
            registry=TypeRegistry([*classes, RequestFailed]),
            clock=self.clock,
            bus=functions_bus,
            topology=topology,
            is_test=True,
        )
        """The process context of the functions."""
        self.keys = LocalKeys()
        """Keys of encrypted fields. `harness.keys.rejected.add("alias/cards")` denies the use of one."""
        self._encryptor = encryption.FieldEncryptor(self.keys)
        self.process.resources.provide(encryption.open_encryptor, self._encryptor)
        self._publisher = publisher.Publisher(
            functions_bus,
            source="/test",
            clock=self.clock,
            encryptor=self._encryptor,
            create_event_id=None if loop is None else loop.create_event_id,
        )
        self._schema_registry = schema_registry or RegistrySettings()
        schemas = resolver.SchemaResolver(self.process, self._schema_registry)
        self.process.resources.provide(resolver.open_schemas, schemas)
        self.client: async_client.Client = self._create_client(self.process, schemas, "/test")
        """Publishes, requests and reads tables as the client of an app does."""
        self._changed = asyncio.Event()
        self._changes = 0
        if faults is not None:
            functions = tuple(self.chaos.prepare(functions, self.process, limits, bus_clock, self._on_change))
        self._functions = functions
        self._runners = [
            lifecycle.FunctionRunner(
                function,
                self.process,
                settings=limits,
                rng=random.Random(seed),  # noqa: S311
                bus_clock=bus_clock,
                on_change=self._on_change,
                restart_s=lifecycle.RESTART_DELAY_S if faults is None else 0.0,
            )
            for function in functions
        ]
        self._tasks: list[asyncio.Task[None]] = []
        self._expected_ends: dict[str, int] = {}
        """For each dead-letter topic, the offset below which dead letters are expected."""

    def _create_bus(self, url: str) -> Bus:
        if simulation.get_loop() is not None:
            return simulation.open_bus(self.data_dir, self.clock)
        if url == "embedded:" and self._directory is not None:  # a temporary log need not survive a loss of power
            return simulation.open_bus(self.data_dir, self.clock, has_server_thread=True)
        return open_bus(url, data_dir=self.data_dir, clock=self.clock, threaded=self._is_shared)

    async def __aenter__(self) -> Self:
        await self.bus.__aenter__()
        self.process.clock_guard.observe()
        if self._is_shared and (used_topics := await self._used_topics()):
            await self._close()
            raise errors.UsageError(
                f"expected empty topics for the test, but on {self.bus.url} these have records: {', '.join(used_topics)}; delete "
                "them, or use a Kafka for tests alone"
            )
        await self.bus.create_topics([*self._topics.values()])
        await lifecycle.create_topics(self.bus, self._functions)
        self._expected_ends = await self._read_dead_letter_ends()  # `data_dir` may have those of an earlier test
        await announcements.announce(self.process.require_bus(), self.event_classes, self.clock)
        await self._open_resources()
        self.start()
        for run, task in zip(self._runners, self._tasks, strict=True):
            if run.function.topic_patterns:
                continue
            started = asyncio.create_task(run.started.wait())
            while not (started.done() or task.done() or run.crash):  # a manual clock would never restart it
                await asyncio.wait((started, task), timeout=POLL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
            started.cancel()
            if isinstance(run.function, WorkflowFunction) and not run.function.is_owner:
                await self._wait_for_start(run, task)
            if (failure := run.bug or run.crash) is not None and not run.started.is_set():
                await self.__aexit__(None, None, None)
                raise failure
        for run, task in zip(self._runners, self._tasks, strict=True):
            function = run.function
            if function.ordering == "time" and (function.tables or function.timers) and not function.topic_patterns:
                await self._wait_for_start(run, task)
        self._loop = asyncio.get_running_loop()
        hosting.harnesses.append(self)
        await sync_client.disconnect_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.stop()
            await self.client.close()
            await self.process.resources.close()
            unexpected = [] if self._allows_dead_letters else await self._read_unexpected_dead_letters()
            if self._is_shared:
                for name in (*(spec.name for spec in await self._own_topics()), *self._changelogs()):
                    with contextlib.suppress(UnknownTopicError):
                        await self.bus.delete_topic(name)
        finally:
            await self._close()
        if unexpected and error is None:
            raise UnexpectedDeadLetterError(_describe_dead_letters(unexpected))
        if unexpected and error is not None:
            error.add_note(_describe_dead_letters(unexpected))

    async def _wait_for_start(self, run: lifecycle.FunctionRunner, task: asyncio.Task[None]) -> None:
        """A workflow or a time-ordered function must not take the first events of a test for a backlog."""
        while not (task.done() or run.crash or run.has_waited or (run.worker is not None and run.worker.is_listening)):
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await self._changed.wait()

    async def _open_resources(self) -> None:
        resources = await self.process.resources.get(FunctionResources)
        resources.replacements = self._replacements
        try:
            await resources.open(self._functions, self._open_s)
        except BaseException:
            with contextlib.suppress(ResourceError):  # a failure to close must not replace the cause
                await self.__aexit__(None, None, None)
            raise

    async def _read_dead_letter_ends(self) -> dict[str, int]:
        """Returns the end offsets of the functions' dead-letter topics. Workers write only to partition 0."""
        topics = {function.dead_letter_topic for function in self._functions} & set(await self.bus.topics())
        partitions = [TopicPartition(topic, 0) for topic in sorted(topics)]
        return {tp.topic: (await self.bus.written_offsets([tp]))[tp].end for tp in partitions}

    async def _read_unexpected_dead_letters(self) -> list[DeadLetter]:
        letters: list[DeadLetter] = []
        for topic, end in (await self._read_dead_letter_ends()).items():
            expected_end = self._expected_ends.get(topic, 0)
            if end > expected_end:
                records = await self.records(topic)
                letters += [parse_dead_letter(record) for record in records if record.offset >= expected_end]
        names = {function.name for function in self._functions}
        return [letter for letter in letters if letter.function in names]  # a topic may also have other records

    async def _close(self) -> None:
        if self in hosting.harnesses:
            hosting.harnesses.remove(self)
            await sync_client.disconnect_all()
        await self.bus.__aexit__(None, None, None)
        if self._directory is not None:
            self._directory.cleanup()

    def _changelogs(self) -> list[str]:
        """Returns the names of the changelog topics in which Kafka may store the functions' tables."""
        return [
            f"{function.name}.{table}.changelog"
            for function in self._functions
            for table in (*function.tables, *INTERNAL_TABLES)
        ]

    async def _own_topics(self) -> list[TopicSpec]:
        """Returns the existing topics that belong to the tested functions and their events."""
        existing = await self.bus.topics()
        declared = {*self._topics, *(function.dead_letter_topic for function in self._functions)}
        for function in self._functions:
            if function.plain_inputs or function.plain_outputs:
                declared.update(function.resolve_sources(existing), function.resolve_outputs(existing))
        declared.discard(TICKS.name)
        derived = tuple(f"{function.name}." for function in self._functions)
        return [
            spec
            for name, spec in sorted(existing.items())
            if name in declared or (name.startswith(derived) and name.endswith(INTERNAL_TOPIC_SUFFIXES))
        ]

    async def _used_topics(self) -> list[str]:
        partitions = [TopicPartition(spec.name, n) for spec in await self._own_topics() for n in range(spec.partitions)]
        offsets = {partition: await self.bus.offsets(partition) for partition in partitions}
        return list(dict.fromkeys(partition.topic for partition, (start, end) in offsets.items() if end > start))

    def has_function(self, function: AnyFunction) -> bool:
        """Whether the harness runs the handler of `function` under its name, with any hooks and resources."""
        return self._handlers.get(function.name) == function.handler

    @contextlib.asynccontextmanager
    async def open_client(self, spec: hosting.ClientSpec) -> AsyncIterator[async_client.Client]:
        """Opens an app's client on the bus of the harness, and creates its missing topics. Any event loop can call it."""
        async with contextlib.AsyncExitStack() as stack:
            bus = self.process.require_bus()
            if asyncio.get_running_loop() is not self._loop:
                bus = await stack.enter_async_context(open_bus(bus.url, data_dir=self.data_dir))
            existing = await bus.topics()
            required = collect_required_topics((), {}, existing, spec.event_classes)
            missing = {name: topic for name, topic in required.items() if name not in existing}
            self._topics = {**self._topics, **missing}
            await bus.create_topics([*missing.values()])
            registry = spec.build_registry()
            process = Process(name=spec.name, data_dir=self.data_dir, registry=registry, clock=self.clock, bus=bus)
            schemas = resolver.SchemaResolver(process, self._schema_registry)
            stack.push_async_callback(schemas.close)
            yield await stack.enter_async_context(self._create_client(process, schemas, f"/apps/{spec.name}"))

    def _create_client(self, process: Process, schemas: resolver.SchemaResolver, source: str) -> async_client.Client:
        loop = simulation.get_loop()
        return async_client.Client(
            process.require_bus(),
            process.registry,
            source=source,
            clock=self.clock,
            rng=random.Random(0),  # noqa: S311
            encryptor=encryption.FieldEncryptor(self.keys),
            schemas=schemas,
            create_event_id=None if loop is None else loop.create_event_id,
            check=self._check_functions,
            around_wait=self._advance_during_request,
        )

    @contextlib.contextmanager
    def _advance_during_request(self) -> Iterator[None]:
        """Moves a manual clock past the waits of the workers, as `until_idle` does. Any thread can call it."""
        has_ended = False

        def advance() -> None:
            if not has_ended:
                self._advance_to_next_due()
                self._loop.call_later(_REQUEST_POLL_INTERVAL_S, advance)

        if isinstance(self.clock, ManualClock):
            self._loop.call_soon_threadsafe(advance)
        try:
            yield
        finally:
            has_ended = True

    def _check_functions(self) -> None:
        for run in self._runners:
            if run.bug is not None:
                raise async_client.FunctionStoppedError(f"the function {run.function.name} has stopped: {run.bug}")

    def start(self) -> None:
        """Starts the functions' workers. Needed only after `stop`."""
        self.process.stopping.clear()
        self._tasks = [
            asyncio.create_task(run.run(self.process.stopping), name=run.function.name) for run in self._runners
        ]

    async def stop(self) -> None:
        """Stops the functions' workers in an orderly way, as at the shutdown of a process."""
        self.process.stopping.set()
        await self.chaos.close()
        await asyncio.gather(*self._tasks)
        self._tasks = []

    async def publish(
        self,
        *events: Any,
        topic: str | None = None,
        key: object = msgspec.UNSET,
        correlation_id: str = "",
        headers: publisher.Headers | None = None,
        origin: datetime.datetime | None = None,
        event_id: str | None = None,
    ) -> list[Position]:
        """Publishes `events` as an external client does. With `topic`, they are bytes, text or JSON.

        A topic that matches a pattern of a function is created.
        """
        is_input = topic and any(topic_patterns.is_match(topic, *f.topics, *f.topic_patterns) for f in self._functions)
        if topic and is_input and topic not in await self.bus.topics([topic]):
            await self.bus.create_topics([TopicSpec(name=topic)])
        return await self._publisher.publish(
            *events,
            topic=topic,
            key=key,
            correlation_id=correlation_id,
            headers=headers,
            origin=origin,
            event_id=event_id,
        )

    async def publish_records(self, *records: NewRecord) -> list[Position]:
        """Publishes `records` unchanged, for example broken records and tombstones."""
        return await self.process.require_bus().publish(records)

    async def advance(self, seconds: float | datetime.timedelta) -> None:
        """Moves the clock by `seconds`, then waits until all due work is done. Needs the default clock.

        Time-ordered functions catch up with the clock, without waiting for `delay_s`.
        The clock stops at each timer of a workflow on the way. After `stop`, it only moves the clock.
        """
        if isinstance(seconds, datetime.timedelta):
            seconds = seconds.total_seconds()
        if isinstance(self.clock, simulation.VirtualClock):
            await self.clock.sleep(seconds)
        else:
            assert isinstance(self.clock, ManualClock), (
                "advance() needs a ManualClock; on Kafka, and with another clock, time passes by itself"
            )
            end_s = self.clock.monotonic() + seconds
            has_quiet_keys = any(spec.closes_quiet_keys for function in self._functions for spec in function.windows)
            if has_quiet_keys and seconds * 1000 >= windows.QUIET_MS:
                await self.advance(0)  # a key is quiet from when its last event was handled
                seconds = end_s - self.clock.monotonic()
            has_workflows = any(isinstance(function, WorkflowFunction) for function in self._functions)
            while has_workflows and not self.process.stopping.is_set():
                await self.until_idle()
                timer_s = min(self._list_timer_times_s(), default=end_s)
                seconds = end_s - self.clock.monotonic()
                if timer_s >= end_s:
                    break
                self.clock.advance(timer_s - self.clock.monotonic())
            self.clock.advance(seconds)
        self.process.published_until_ms = clocks.now_ms(self.clock)
        if not self.process.stopping.is_set():
            for worker in filter(None, (run.worker for run in self._runners)):
                worker.wake_time_order()
            await self._wait_until_idle(_IDLE_TIMEOUT_S, awaits_windows=False)

    def _list_timer_times_s(self) -> list[float]:
        """Returns future times at which a timer of a workflow may be due, on the monotonic clock."""
        now_ms = clocks.now_ms(self.clock)
        now_s = self.clock.monotonic()
        activities = [run.worker.get_activity() for run in self._runners if run.worker is not None]
        times_ms = [time_ms for activity in activities for time_ms in activity.timers_ms]
        return [now_s + (time_ms - now_ms) / 1000 for time_ms in times_ms if time_ms > now_ms]

    async def until_idle(self, within_s: float = _IDLE_TIMEOUT_S) -> None:
        """Returns once all records are handled, including those emitted meanwhile.

        Raises DeclarationError if a function's code contradicts its declaration. If a worker crashed, raises the
        worker's exception. Raises NotIdleError after `within_s` seconds of real time, or of virtual time in a
        simulation. The wait for a retry does not count there. Raises UsageError after `stop`.
        """
        await self._wait_until_idle(within_s, awaits_windows=True)

    async def _wait_until_idle(self, within_s: float, *, awaits_windows: bool) -> None:
        deadline = asyncio.get_running_loop().time() + within_s
        while True:
            self._changed.clear()
            for run in self._runners:
                if isinstance(run.crash, InjectedCrashError):
                    run.crash = None  # injected by the test: the worker is restarted at once
                elif (failure := run.bug or run.crash) is not None:
                    raise failure
            if self.process.stopping.is_set():
                raise errors.UsageError(
                    "until_idle() expected running functions, but the harness is stopped; call harness.start() first"
                )
            is_waiting = self._advance_to_next_due(awaits_windows=awaits_windows)
            if not is_waiting and await self._is_idle():
                return
            if is_waiting and isinstance(self.clock, simulation.VirtualClock):
                deadline = asyncio.get_running_loop().time() + within_s
            remaining_s = deadline - asyncio.get_running_loop().time()
            try:
                # Workers of other processes send no notification, so check regularly as well.
                async with asyncio.timeout(min(remaining_s, POLL_INTERVAL_S)):
                    await self._changed.wait()
            except TimeoutError:
                if remaining_s > POLL_INTERVAL_S:
                    continue
                raise NotIdleError(f"not idle within {within_s:g} s: {await self._describe()}") from None

    @overload
    async def emitted[E: AnyEvent](self, source: type[E]) -> list[E]: ...

    @overload
    async def emitted(self, source: str, value_type: object = ...) -> list[Any]: ...

    async def emitted(self, source: str | type[Any], value_type: object = Any) -> list[Any]:
        """Returns all events of a class, or all values of a topic as `Client.read` does, by partition and offset.

        This includes events that the test published and events that functions emitted. Encrypted fields are decrypted,
        unless the test has put their key into `harness.keys.rejected`.
        """
        if isinstance(source, str):
            is_output = any(source in function.resolve_outputs([source]) for function in self._functions)
            is_unused = is_output and source not in await self.bus.topics([source])
            return [] if is_unused else await self.client.read(source, value_type)
        event_class = cast("type[Event]", source)
        name = event_class.__event__.type.encode()
        events = [
            await self._decode(event_class, record)
            for record in await self.records(event_class.__event__.topic)
            if record.value is not None and dict(record.headers).get("ce_type") == name
        ]
        return [await self._encryptor.decrypt(event, keep_undecryptable=True) for event in events]

    async def _decode(self, cls: type[Event], record: Record) -> Event:
        decode = functools.partial(self.process.registry.decode_as, cls, record.value, record.headers)
        return await resolver.decode_with_lookup(self.process, decode)

    async def dead_letters(self, function: AnyFunction | AnyWorkflow) -> list[DeadLetter]:
        """Returns the records in the dead-letter topic of `function`. They then count as expected; later ones do not.

        With `key_by=`, the dead letters of `NAME.key-by` follow. For a workflow, it reads those of its functions.
        """
        letters: list[DeadLetter] = []
        for topic in dict.fromkeys(part.dead_letter_topic for part in key_by.expand(list_functions([function]))):
            records = await self.records(topic)
            offsets = [record.offset for record in records if record.partition == 0]
            self._expected_ends[topic] = max(offsets, default=-1) + 1
            letters += map(parse_dead_letter, records)
        return letters

    async def records(self, topic: str) -> list[Record]:
        """All records of `topic`, by partition and offset. Raises UsageError if the topic does not exist."""
        topics = await self.bus.topics()
        if topic not in topics:
            raise errors.UsageError(
                f"topic {topic!r} does not exist: no function of this harness declares it; add its event type "
                "to emits= of a function or to Harness(events=[…])"
            )
        records = [record async for page in reader.read_topic(self.bus, topic) for record in page]
        return sorted(records, key=lambda record: record.partition)

    def worker(self, function: AnyFunction) -> Worker:
        """The worker that currently runs `function`."""
        (worker,) = [run.worker for run in self._runners if run.function.name == function.name]
        assert worker is not None, f"{function.name} is not running"
        return worker

    async def table(self, function: AnyFunction, name: str, *, partition: int | None = None) -> dict[str, Any]:
        """All rows of a function's table that have not expired, with their declared type.

        Without `partition`, it reads all partitions, and raises AmbiguousRowError if they have different values for a key.
        """
        table = queries.open_table(self.bus, self.clock, function, name, partition=partition)
        values: dict[str, Any] = {}
        for row in await table.list_rows():
            if values.setdefault(row.key, row.value) is not row.value and values[row.key] != row.value:
                raise queries.AmbiguousRowError(
                    f"table {name!r} of {function.name}: expected one value for the key {row.key!r}, found "
                    f"{values[row.key]!r} and, in partition {row.partition}, {row.value!r}; name one with partition="
                )
        return values

    async def table_rows(self, function: AnyFunction, name: str) -> dict[bytes, bytes]:
        """Returns all stored rows of the function's table `name`, from all partitions, as undecoded bytes."""
        rows: dict[bytes, bytes] = {}
        for partition in range(await self.bus.count_table_partitions(function.name, name)):
            rows.update(await self.bus.read_rows(function.name, name, partition))
        return {key: value for key, value in rows.items() if key < DECLARATION_KEY}

    def _on_change(self) -> None:
        self._changes += 1
        self._changed.set()

    def _advance_to_next_due(self, *, awaits_windows: bool = False) -> bool:
        """Returns whether a worker waits for a future time, for example for a retry.

        If so, and no worker is busy, moves the test's clock to the earliest such time, if it is a `ManualClock`.
        """
        activities = [run.worker.get_activity() for run in self._runners if run.worker is not None]
        due = [due_s for activity in activities for due_s in activity.due_s]
        if awaits_windows:
            due += [closing_s for activity in activities for closing_s in activity.closings_s]
        if not due:
            return False
        if isinstance(self.clock, ManualClock) and not any(activity.busy for activity in activities):
            self.clock.advance(min([*due, *self._list_timer_times_s()]) - self.clock.monotonic())
        return True

    async def _is_idle(self) -> bool:
        before = self._changes
        if self._has_work():
            return False
        for run in self._runners:
            if run.function.topic_patterns:
                sources = run.function.resolve_sources(
                    await topic_monitor.list_source_candidates(self.bus, run.function)
                )
                if not sources:
                    continue
                if run.worker is None or sources != run.worker.topics:
                    return False
            if run.background is not None and await run.background.run_once():
                return False
            lag = await self._fetch_lag(run)
            if run.worker is None or any(lag.values()):
                return False
            if self._has_faults and run.worker.count_backlog().keys() != lag.keys():
                return False  # after a crash or a rebalance; the missing partitions may have retries
        return not self._has_work() and before == self._changes

    async def _fetch_lag(self, run: lifecycle.FunctionRunner) -> dict[TopicPartition, int]:
        return await self.bus.lag(run.function.name, run.worker.topics if run.worker else run.function.sources)

    def _has_work(self) -> bool:
        """Whether a worker starts, works or waits for a retry."""
        for run in self._runners:
            activity = None if run.worker is None else run.worker.get_activity()
            if activity is None and run.function.topic_patterns:
                continue  # `_is_idle` looks for its topics
            if activity is None or activity.busy or activity.due_s or activity.is_behind_clock:
                return True
        return self.chaos.is_rebalancing

    async def _describe(self) -> str:
        states = []
        for run in self._runners:
            lag = sum((await self._fetch_lag(run)).values())
            activity = run.worker.get_activity() if run.worker is not None else None
            states.append(f"{run.function.name} has {lag} unhandled records ({activity})")
        return "; ".join(states)


def _check_replacements(functions: Sequence[AnyFunction], replacements: Mapping[Opener, object]) -> None:
    declared = dict.fromkeys(opener for function in functions for opener in function.resources)
    for opener in replacements:
        if opener not in declared:
            raise errors.UsageError(
                f"resources= replaces {format_callable(opener)}, which no function declares; expected one of these "
                f"openers: {', '.join(map(format_callable, declared)) or 'none'}"
            )


def _check_simulated(functions: Sequence[AnyFunction], bus: str, replacements: Mapping[Opener, object]) -> None:
    """Raises UsageError for a bus or a handler that needs a thread, for which virtual time would not wait."""
    if not bus.startswith("embedded:"):
        raise errors.UsageError("expected the embedded bus in a simulation, found another; run this test in real time")
    for function in functions:
        if not inspect.iscoroutinefunction(function.handler):
            raise errors.UsageError(
                f"expected async handlers in a simulation, but {function.name} is sync; use `async def`, or run this "
                "test in real time"
            )
        for step in function.workflow.steps.values() if isinstance(function, WorkflowFunction) else ():
            if not inspect.iscoroutinefunction(step.handler):
                raise errors.UsageError(
                    f"expected async steps in a simulation, but {step.name} is sync; use `async def`, or run this test in "
                    "real time"
                )
        for opener in function.resources:
            if opener not in replacements and not is_async(opener):
                raise errors.UsageError(
                    f"expected async openers in a simulation, but {format_callable(opener)} is sync; use `async def`, "
                    "or replace it with resources="
                )


def _describe_dead_letters(letters: Sequence[DeadLetter]) -> str:
    summary = (
        f"expected no dead letter, found {len(letters)}; fix the handler, or, if the test expects this failure, read "
        "the dead letters with `await harness.dead_letters(function)`"
    )
    parts = [summary]
    first_by_traceback: dict[str, DeadLetter] = {}
    for letter in letters:
        first_by_traceback.setdefault(letter.error_stack, letter)
    examples = list(first_by_traceback.values())
    for letter in examples[:_TRACEBACKS_MAX]:
        position = f"{letter.topic}:{letter.partition}:{letter.offset}"
        parts.append(
            f"{letter.function} failed on {position} in attempt {letter.attempts}:\n{letter.error_stack.rstrip()}"
        )
    if len(examples) > _TRACEBACKS_MAX:
        parts.append(f"{len(examples) - _TRACEBACKS_MAX} other tracebacks are not shown")
    return "\n\n".join(parts)
