"""Runs the workers of a process: restarts crashed and stuck ones, and reports metrics.

A worker that crashes or gets stuck is restarted after a growing wait. Causes are bus errors that a retry cannot fix,
and bugs of Sixfold. A function whose code contradicts its declaration stops for good, because a restart would not help.
So does one that gets a FatalBusError. The other functions continue. The process raises the error when it is stopped, or at once if no function is left.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import difflib
import faulthandler
import os
import random
import threading
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Self

import structlog

from sixfold import errors, publisher, topics, tracebacks
from sixfold.bus.base import (
    Bus,
    BusError,
    BusRejectedError,
    BusUnavailableError,
    FatalBusError,
    Offsets,
    PositionError,
    TopicSpec,
    UnknownTopicError,
)
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.tasks import cancel_and_wait, discard_error, race
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.invocation.resources import open_resources
from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold.network import zones
from sixfold.process import REPLACED_CODE, Process, WorkerState, tune_gc
from sixfold.schema_registry.resolver import open_schemas
from sixfold.state import journal
from sixfold.state.copartitioning import CopartitioningError
from sixfold.state.journal import Journal
from sixfold.telemetry import failing_records, handler_metrics
from sixfold.telemetry.metrics import BATCH_BOUNDS, BOUNDS_S, CANARY_INTERVAL_S, HEARTBEAT_S, INTERVAL_S, Counters
from sixfold.topics import checks as topic_checks
from sixfold.worker.control import start_offsets, topic_monitor
from sixfold.worker.control.background import Background
from sixfold.worker.control.pause import PausedError, PauseReader
from sixfold.worker.control.settings import DEFAULT, WorkerSettings
from sixfold.worker.failures import retry
from sixfold.worker.takeover.offset_expiry import OffsetExpiryCheck
from sixfold.worker.worker import STUCK_CHECKS, StuckError, Watchdog, Worker
from sixfold_events import Event
from sixfold_events.types.system import CountReport, ProcessMetricsReported, SampleReport

if TYPE_CHECKING:
    from sixfold.catalog import Catalog

# Watchdog: cancels a stuck worker even if parts of it no longer respond.

LEAVE_TIMEOUT_S = 10.0
"""Time for a stuck worker to leave its group, in addition to the time of a normal stop."""


async def run_with_watchdog(
    worker: Worker, stopping: asyncio.Event, clock: clocks.Clock, settings: WorkerSettings
) -> None:
    """Runs `worker` until `stopping` is set, and raises the worker's errors.

    If the worker is stuck, cancels it and raises StuckError.

    A cancelled worker has `settings.stop_s` plus ten seconds to end; after that it is abandoned. The bus rejects its
    commits as soon as its partitions have a new owner.
    """
    worker_task = asyncio.create_task(worker.run(stopping), name=f"{worker.function.name} worker")
    watchdog_task = asyncio.create_task(
        _watch(worker, stopping, clock, settings), name=f"{worker.function.name} watchdog"
    )
    try:
        await asyncio.wait([worker_task, watchdog_task], return_when=asyncio.FIRST_COMPLETED)
        if not worker_task.done():
            worker_task.cancel()
            finished, _ = await asyncio.wait([worker_task], timeout=settings.stop_s + LEAVE_TIMEOUT_S)
            if not finished:
                structlog.get_logger().error(
                    "stuck worker did not exit; abandoned",
                    action="stuck.abandoned",
                    function=worker.function.name,
                )
                worker_task.add_done_callback(discard_error)
            elif not worker_task.cancelled() and (error := worker_task.exception()) is not None:
                _log_stuck_error(worker, error)
            await watchdog_task
        else:
            await worker_task
    except asyncio.CancelledError:
        worker_task.cancel()
        worker_task.add_done_callback(discard_error)
        await asyncio.wait([worker_task])
        raise
    finally:
        watchdog_task.cancel()
        watchdog_task.add_done_callback(discard_error)
        await asyncio.wait([watchdog_task])  # unlike `await watchdog_task`, this raises only the caller's cancellation


async def _watch(worker: Worker, stopping: asyncio.Event, clock: clocks.Clock, settings: WorkerSettings) -> None:
    """Raises StuckError once `worker` is stuck.

    Raises nothing once `stopping` is set, because a stop has its own timeouts.
    """
    watchdog = Watchdog()
    while True:
        await clock.sleep(settings.stuck_s / STUCK_CHECKS)
        symptom = watchdog.check(worker.take_snapshot())
        if not symptom or stopping.is_set():
            continue
        lag, is_bus_responding = await worker.count_unread()
        snapshot = worker.take_snapshot()
        if watchdog.confirm(lag=lag, is_bus_responding=is_bus_responding) and not stopping.is_set():
            raise StuckError(
                f"{worker.function.name} is stuck: {symptom}, for {settings.stuck_s:g} s or more, although the bus "
                f"responds; {lag} records to fetch, {snapshot.backlog} fetched and unfinished, "
                f"{'some' if snapshot.has_uncommitted else 'none'} to commit"
            )


def _log_stuck_error(worker: Worker, error: BaseException) -> None:
    structlog.get_logger().warning(
        "stuck worker ended with an error",
        action="stuck.ended",
        function=worker.function.name,
        reason=f"{type(error).__name__}: {error}",
    )


# Event loop monitor: a thread that detects handlers that block the event loop.

POLL_INTERVAL_S = 1.0
BLOCKED_S = 1.0
"""A handler that blocks the event loop for this long is logged, at most once a minute."""
WARNING_INTERVAL_S = 60.0
INTERPRETER_TIMEOUT_S = 45.0
"""A process in which no thread can run for this long is ended. On Kafka, it has lost its partitions earlier, after
the session timeout."""


class LoopMonitor:
    """Logs handlers that block the event loop, and ends the process if such a handler exceeds its time limit.

    There is no other way to stop that handler: `Dispatcher` needs the event loop to cancel it. The next process counts
    the call as a failed attempt (`journal.py`).
    """

    def __init__(self, function_runners: Collection[FunctionRunner]) -> None:
        self._runners = function_runners
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._stopped = threading.Event()
        self._loop_responded = threading.Event()
        self._warned_s: dict[tuple[str, str], float] = {}
        """By function and blocking line of code."""

    def __enter__(self) -> Self:
        faulthandler.dump_traceback_later(INTERPRETER_TIMEOUT_S, exit=True)  # the first call may block the thread
        threading.Thread(target=self._watch, name="loop monitor", daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stopped.set()
        faulthandler.cancel_dump_traceback_later()

    def _watch(self) -> None:
        clock = clocks.SystemClock()
        pinged_s = clock.monotonic()
        armed_s = -INTERPRETER_TIMEOUT_S
        self._loop_responded.set()
        while not self._stopped.wait(POLL_INTERVAL_S):
            now = clock.monotonic()
            if now - armed_s > INTERPRETER_TIMEOUT_S / 10:
                # For a call that never releases the interpreter lock: this timer needs no Python thread.
                faulthandler.dump_traceback_later(INTERPRETER_TIMEOUT_S, exit=True)
                armed_s = now
            if self._loop_responded.is_set():
                self._loop_responded.clear()
                pinged_s = now
                with contextlib.suppress(RuntimeError):  # the event loop has ended
                    self._loop.call_soon_threadsafe(self._loop_responded.set)
            elif now - pinged_s >= BLOCKED_S:
                self._report_blocking_handler(now)

    def _report_blocking_handler(self, now_s: float) -> None:
        task = asyncio.current_task(self._loop)
        calls = [
            (started_s, run, slot)
            for run in self._runners
            if run.worker is not None
            for started_s, slot in run.worker.list_calls()
        ]
        blocking = [call for call in calls if call[2].task is task]
        if task is not None and calls and not blocking:
            # Handlers are tasks of the same event loop. The call whose time limit ends first is held responsible.
            blocking = [min(calls, key=lambda call: call[0] + (call[2].timeout_s or call[1].function.timeout_s))]
        for started_s, run, slot in blocking:
            function = run.function
            since_s = now_s - started_s
            timeout_s = slot.timeout_s or function.timeout_s
            in_flight = [] if run.journal is None or slot.timeout_s else run.journal.read_in_flight(slot.number)
            location = tracebacks.locate_running_user_code(self._loop_thread)
            log = structlog.get_logger().bind(
                function=function.name,
                record=":".join(map(str, (*in_flight[0].partition, in_flight[0].offset))) if in_flight else "",
                for_s=round(since_s, 1),
                where=location,
            )
            if since_s > timeout_s + BLOCKED_S:
                log.error(
                    "handler blocks the event loop and exceeded timeout_s; its process will be replaced",
                    action="handler.ended",
                    timeout_s=timeout_s,
                )
                os._exit(REPLACED_CODE)
            if now_s - self._warned_s.get((function.name, location), -WARNING_INTERVAL_S) >= WARNING_INTERVAL_S:
                self._warned_s[function.name, location] = now_s
                log.warning(
                    "async handler blocks the event loop, so other events wait; use a plain `def`, which "
                    "runs in a thread, or await its I/O",
                    action="handler.blocks",
                )


# Metrics reports: each process publishes its counters to a compacted topic, keyed by its name.
# Each gateway reads the newest report of every process for its metrics page. So processes need no port for metrics, and
# every gateway knows all counters.


def format_reporter_name(process_name: str) -> str:
    """Returns the name of a process of this machine in its reports. Each zone has processes with the same names."""
    return f"{process_name}@{zones.get_name()}" if zones.get_name() else process_name


class Reporter:
    """Publishes the metrics of a process as `ProcessMetricsReported` events.

    While counters change, it publishes every `INTERVAL_S` seconds, and during a canary every `CANARY_INTERVAL_S`.
    Without changes, it publishes every `HEARTBEAT_S` seconds.
    """

    def __init__(
        self,
        process: Process,
        counters: Sequence[Counters],
        *,
        refresh: Callable[[], None] = lambda: None,
        counts: Callable[[], list[CountReport]] = list,
        samples: Callable[[], Awaitable[list[SampleReport]]] = handler_metrics.collect,
        settings: WorkerSettings = DEFAULT,
    ) -> None:
        self._process = process
        self._name = format_reporter_name(process.name)
        self._counters = counters
        self._refresh = refresh
        self._counts = counts
        self._samples = samples
        self._settings = settings
        self._interval_s = CANARY_INTERVAL_S if settings.placement.is_partial else INTERVAL_S
        self._started_at_ms = clocks.now_ms(process.clock)
        self._publisher = publisher.Publisher(
            process.require_bus(), source=f"/processes/{process.name}", clock=process.clock
        )
        self.last: ProcessMetricsReported | None = None
        """The last report that the bus stored."""
        self._last_s = 0.0
        self._reporting = asyncio.Lock()

    async def run(self) -> None:
        """Publishes the metrics of this process until cancelled. After a bus error, tries again the next time."""
        while True:
            with contextlib.suppress(BusError):
                await self.report()
            await self._process.clock.sleep(self._interval_s)

    async def finish(self, within_s: float = 2.0) -> None:
        """Publishes the last report of an orderly shutdown."""
        try:
            await asyncio.wait_for(self.report(stopped=True), within_s)
        except (TimeoutError, BusError) as error:
            structlog.get_logger().info(
                "the last metrics report could not be published", action="report.missed", reason=str(error)
            )

    async def report(self, *, stopped: bool = False) -> None:
        """Publishes the metrics of this process, unless they are unchanged and were published recently."""
        async with self._reporting:  # reports must be published in order
            await self._report(stopped=stopped)

    async def _report(self, *, stopped: bool) -> None:
        samples = await self._samples()
        self._refresh()
        functions = failing_records.limit([counters.report() for counters in self._counters])
        counts = [*self._counts(), *(count for counters in self._counters for count in counters.report_counts())]
        now = self._process.clock.monotonic()
        last = self.last
        content = (functions, counts, samples, stopped)
        is_unchanged = last is not None and (last.functions, last.counts, last.samples, last.stopped) == content
        if is_unchanged and now - self._last_s < HEARTBEAT_S:
            return
        event = ProcessMetricsReported(
            pid_namespace=platform.read_pid_namespace(),
            process=self._name,
            pid=os.getpid(),
            started_at_ms=self._started_at_ms,
            reported_at_ms=clocks.now_ms(self._process.clock),
            stopped=stopped,
            duration_bounds_s=list(BOUNDS_S),
            batch_bounds=list(BATCH_BOUNDS),
            functions=functions,
            counts=counts,
            samples=samples,
            released_version=self._settings.version,
            priority=self._settings.placement.priority,
        )
        await self._publisher.publish(event)
        self.last = event
        self._last_s = now


RESTART_DELAY_S = 1.0
"""Wait before the first restart of a worker. Doubles with each further crash."""
RESTART_DELAY_MAX_S = 60.0
HEALTHY_S = 60.0
"""A worker that ran this long resets the wait before restarts."""
_REJECTED = "the bus rejects it, and it will be retried"


async def run_functions(
    process: Process,
    functions: Sequence[AnyFunction],
    *,
    stopping: asyncio.Event,
    topics: Iterable[TopicSpec] = (),
    settings: WorkerSettings = DEFAULT,
    ready: Callable[[], None] = lambda: None,
    tunes_gc: bool = True,
    runs_key_by: bool = True,
) -> None:
    """Runs `functions` until `stopping` is set, then finishes their current work.

    First creates missing topics with the settings in `topics` or the defaults, and makes the schemas of published
    events known to readers. Opens the functions' resources, which it closes after the last handler. Then calls `ready`;
    from then on, events can be published. Raises ResourceError, the errors of `SchemaResolver.register`,
    and at the end the first DeclarationError of a function.

    `functions` are added to `process.topology`. If other functions of the application run elsewhere, the caller must
    put them there first. With `runs_key_by`, the `NAME.key-by` of each function runs here too.
    """
    functions = key_by.expand(functions) if runs_key_by else functions
    process.topology = Topology([*process.topology.functions.values(), *functions])
    process.topic_settings = {**process.topic_settings, **{spec.name: spec for spec in topics}}
    created = await create_topics(process.require_bus(), functions, process.topic_settings.values())
    await _warn_of_new_inputs(process.require_bus(), list(process.topology.functions.values()), created)
    await _log_replica_problems(process, functions)
    schemas = await process.resources.get(open_schemas)
    await schemas.register(cls for function in functions for cls in function.written_classes)
    if tunes_gc:
        tune_gc()
    async with open_resources(process, functions, settings.open_s) as is_open:
        if is_open:
            await _run_workers(process, functions, stopping, settings, ready)


async def _run_workers(
    process: Process,
    functions: Sequence[AnyFunction],
    stopping: asyncio.Event,
    settings: WorkerSettings,
    ready: Callable[[], None],
) -> None:
    handler_count = sum(not isinstance(function, key_by.KeyByFunction) for function in functions)
    settings = dataclasses.replace(settings.divide_among(len(functions)), shares_process=handler_count > 1)

    def report_state() -> None:
        states = {run.state for run in function_runners}
        problems = [state for state in (WorkerState.HALTED, WorkerState.JOINING) if state in states]
        process.report_worker_state(problems[0] if problems else WorkerState.WORKING)

    function_runners = [
        FunctionRunner(function, process, settings=settings, on_state=report_state) for function in functions
    ]
    for run in function_runners:  # before any of them emits events
        await run.fix_start()
    running_functions = await process.resources.get(RunningFunctions)
    for run in function_runners:
        running_functions.add(run)
    reporter = Reporter(process, running_functions.counters, refresh=running_functions.refresh, settings=settings)
    reports = asyncio.create_task(reporter.run(), name="report")
    monitor = contextlib.nullcontext() if process.replace is None else LoopMonitor(function_runners)
    tasks = [asyncio.create_task(run.run(stopping), name=run.function.name) for run in function_runners]
    report_state()
    ready()
    try:
        with monitor:
            await (asyncio.gather(*tasks) if tasks else stopping.wait())
    finally:
        await cancel_and_wait(*tasks, reports)
        await reporter.finish()
        for run in function_runners:
            running_functions.remove(run)
    for run in function_runners:
        if run.bug is not None:
            raise run.bug


async def create_topics(
    bus: Bus, functions: Sequence[AnyFunction], declared: Iterable[TopicSpec] = (), events: Sequence[type[Event]] = ()
) -> list[str]:
    """Creates the topics that `functions` and `events` need and `bus` lacks, with the settings in `declared`. Returns their names.

    Existing topics are not changed, and changelogs are created at their first use. Raises BusRejectedError if this user
    may not see a topic that a function uses, or may not create a missing one. Raises TopicRejectedError if the
    cluster's rules forbid one, or a changelog.
    """
    functions = key_by.expand(functions)
    settings = {spec.name: spec for spec in declared}
    names = topics.list_topic_names(use for function in functions for use in topics.list_uses(function))
    await bus.count_partitions(names)  # `topics` would take a topic that this user may not see for a missing one
    existing = await bus.topics([cls.__event__.topic for cls in events]) if events else {}
    for specs in await asyncio.gather(*(topic_monitor.fetch_used_topics(bus, function) for function in functions)):
        existing |= specs
    required = topics.collect_required_topics(functions, settings, existing, events)
    missing = [spec for name, spec in required.items() if name not in existing]
    if missing:
        await bus.create_topics(missing)
    for spec in missing:
        structlog.get_logger().info(
            "created a topic", action="topic.created", topic=spec.name, partitions=spec.partitions
        )
    await topic_checks.check_new_changelogs(bus, functions, required | existing)
    return [spec.name for spec in missing]


async def _warn_of_new_inputs(bus: Bus, functions: Sequence[AnyFunction], created: Sequence[str]) -> None:
    """A misspelled name in `on=` gives an empty topic, which looks like a quiet one."""
    inputs = {cls.__event__.topic for function in functions for cls in function.plain_inputs}
    outputs = {topic for function in functions for topic in function.resolve_outputs(created)}
    new_inputs = sorted(inputs.intersection(created) - outputs)
    others = set(await bus.count_partitions()).difference(created) if new_inputs else set()
    for topic in new_inputs:
        if similar := difflib.get_close_matches(topic, others, n=1, cutoff=0.8):
            structlog.get_logger().warning(
                f"the input {topic} did not exist, and is empty; did you mean {similar[0]}?", action="topic.new_input"
            )


async def create_client_topics(bus: Bus, functions: Sequence[AnyFunction], catalog: Catalog) -> None:
    """Creates the topics of `App(events=…)`, with those of `functions`. Only logs it if the bus rejects that."""
    if not catalog.client_events:
        return
    try:
        await create_topics(bus, functions, catalog.topic_settings.values(), catalog.client_events)
    except BusRejectedError as error:  # the functions do not need these topics, and their ACLs may not cover them
        structlog.get_logger().warning(
            "cannot create the topics of App(events=…)", action="topic.not_created", error=str(error)
        )


async def _log_replica_problems(process: Process, functions: Sequence[AnyFunction]) -> None:
    names = topics.list_topic_names(use for function in functions for use in topics.list_uses(function))
    descriptions = await process.require_bus().describe_topics(names)
    for problem in topic_checks.find_replica_problems(descriptions, process.topic_settings):
        structlog.get_logger().warning(problem.description, action="topics.replicas", fix=problem.fix)


class FunctionRunner:
    """Keeps one function running by starting a worker for it.

    Replaces the worker if the worker crashes, is stuck or must consume other topics.
    """

    def __init__(
        self,
        function: AnyFunction,
        process: Process,
        *,
        settings: WorkerSettings = DEFAULT,
        rng: random.Random | None = None,
        bus_clock: clocks.Clock | None = None,
        on_change: Callable[[], None] = lambda: None,
        on_state: Callable[[], None] = lambda: None,
        restart_s: float = RESTART_DELAY_S,
        has_journal: bool = True,
    ) -> None:
        """Creates the runner of `function`. `restart_s` is the first delay before a crashed worker is restarted.

        `bus_clock` is the clock for the worker's waits for the bus, and for the watchdog. Without `has_journal`, a
        call that the death of this process interrupts is not counted as an attempt. `on_state` is called when `state`
        is set.
        """
        self.function = function
        self.counters = Counters(
            function.name,
            topics=list(function.sources),
            emits=list(function.output_topics),
            tables=list(function.tables),
            shared_tables=list(function.shared_tables),
            windows=[spec.name for spec in function.windows],
            dead_letter_topic=function.dead_letter_topic,
            start=function.start.at,
            timeout_s=function.timeout_s,
            breaker="" if function.breaker is None else retry.BreakerState.CLOSED.value,
        )
        self.worker: Worker | None = None
        """The current worker."""
        self.state = WorkerState.JOINING
        self.bug: errors.SixfoldError | None = None
        """The error that stopped the function for good."""
        self.crash: Exception | None = None
        """The error of the last crash."""
        self.journal: Journal | None = None
        """Records in progress, for the next process."""
        self._empty_topics: set[str] = set()
        """The guarded topics that `fix_start` has found empty, for the next worker."""
        self.started = asyncio.Event()
        """Set once the first worker was created."""
        self.has_waited = False
        """Whether the function has waited for its topics, or for the end of a pause."""
        self._unmatched = ""
        """Says which of its inputs match no topic."""
        self._rejected_worker: Worker | None = None
        self.pause_version: Offsets | None = None
        """The offsets of its pause topic when the current worker was created."""
        self._process = process
        self._settings = settings
        self._rng = rng
        self._bus_clock = bus_clock or clocks.SystemClock()
        self._on_change = on_change
        self._on_state = on_state
        self._restart_s = restart_s
        self._has_journal = has_journal
        self._expiry_check = OffsetExpiryCheck(function, process, self._bus_clock)
        self.background: Background | None = None
        if function.background is not None:
            self.background = function.background(function, process, self._bus_clock)

    async def fix_start(self) -> None:
        """Makes a new function with `guarded_topics` or `start="latest"` get all later events. Raises BusError."""
        if self.function.guarded_topics:
            with contextlib.suppress(BusError):  # the worker checks them again
                ends = await start_offsets.read_ends(self._process.require_bus(), self.function.guarded_topics)
                filled = {tp.topic for tp, end in ends if end}
                self._empty_topics |= {
                    pattern for pattern in self.function.guarded_topics if not topic_patterns.select(filled, pattern)
                }
        patterns = start_offsets.list_patterns(self.function)
        if not patterns or self._settings.start_offsets is not None:
            return
        is_supervised = self._process.replace is not None
        offsets = start_offsets.load(self._process.data_dir, self.function) if is_supervised else None
        if offsets is None:
            offsets = await start_offsets.read_ends(self._process.require_bus(), patterns)
        self._settings = dataclasses.replace(self._settings, start_offsets=offsets)

    async def run(self, stopping: asyncio.Event) -> None:
        """Runs the function's workers until `stopping` is set.

        Also ends after a DeclarationError, for example if the handler emits an event type that it did not declare.
        """
        process = self._process
        function = self.function
        is_restarted = process.replace is not None or self._settings.is_hosted
        if not is_restarted or not self._has_journal:
            await self._run(stopping)
            return
        directory = process.data_dir / journal.DIRECTORY
        name = process.member or process.name
        version = self._settings.version
        with Journal(directory, name, function.name, function.concurrency, version) as self.journal:
            await self._run(stopping)

    async def _run(self, stopping: asyncio.Event) -> None:
        log = structlog.get_logger().bind(function=self.function.name)
        clock = self._process.clock
        crashes = 0
        while not stopping.is_set():
            started_s = clock.monotonic()
            self.worker = None
            try:
                await self.fix_start()
                topics = await self._wait_for_sources(stopping)
                if stopping.is_set():
                    return
                self.counters.topics = list(topics)
                if await self._wait_while_paused(stopping):
                    continue  # its topics may have changed meanwhile
                self._set_state(WorkerState.JOINING)
                await self._expiry_check.run(topics)
                self.worker = Worker(
                    self.function,
                    self._process,
                    topics=topics,
                    empty_topics=self._empty_topics,
                    from_beginning=self.function.earliest_topics,
                    counters=self.counters,
                    settings=self._settings,
                    rng=self._rng,
                    bus_clock=self._bus_clock,
                    on_change=self._on_worker_change,
                    on_joined=lambda: self._set_state(WorkerState.WORKING),
                    journal=self.journal,
                )
                self._empty_topics = set()
                self.started.set()
                await self._run_worker(self.worker, stopping)
            except (errors.DeclarationError, FatalBusError) as bug:
                self.bug = bug
                self.counters.halted = str(bug)
                self._set_state(WorkerState.HALTED)
                log.error(
                    "function stopped; fix the cause and restart",
                    action="halt",
                    reason=str(bug),
                )
                self._on_change()
                return
            except Exception as error:
                self.crash = error
                crashes = 1 if clock.monotonic() - started_s >= HEALTHY_S else crashes + 1
                wait_s = Backoff(self._restart_s, RESTART_DELAY_MAX_S).compute_delay_s(crashes)
                self.counters.restarts += 1
                if isinstance(error, BusRejectedError):  # an administrator may add an ACL, so it is retried
                    self.counters.halted = f"{_REJECTED}: {error}"
                    self._rejected_worker = self.worker
                self._set_state(WorkerState.HALTED if isinstance(error, BusRejectedError) else WorkerState.JOINING)
                unexpected = not isinstance(error, BusError)
                if isinstance(error, StuckError):
                    log.error(
                        "a worker is stuck and will be restarted", action="stuck", wait_s=wait_s, reason=str(error)
                    )
                else:
                    log.error(
                        "a worker crashed and will be restarted",
                        action="restart",
                        wait_s=wait_s,
                        reason=str(error),
                        exc_info=unexpected,
                    )
                self._on_change()
                await race(clock.sleep(wait_s), stopping.wait())

    def _on_worker_change(self) -> None:
        if self.worker is not None:
            self._expiry_check.note_commits(self.worker.committed_partitions)
        self._on_change()

    def _set_state(self, state: WorkerState) -> None:
        self.state = state
        self._on_state()

    def update_gauges(self) -> None:
        """Updates the metrics that show the function's current state."""
        if self.worker is None:
            self.counters.is_waiting = False
            self.counters.blockers = []
            self.counters.failing = []
            self.counters.failing_count = 0
            self.counters.parked_keys = self.counters.parked_age_s = 0
            self.counters.waiting_for = f"input: {self._unmatched}" if self._unmatched else ""
            if self.background is not None:
                self.background.update_gauges(self.counters)
            return
        self.worker.update_gauges()
        if self._unmatched and not self.counters.waiting_for and not self.worker.take_snapshot().backlog:
            self.counters.waiting_for = f"input: {self._unmatched}"
        if self.background is not None:
            self.background.update_gauges(self.counters)
        is_successor = self.worker is not self._rejected_worker
        if self.counters.halted.startswith(_REJECTED) and is_successor and self.worker.take_snapshot().fetches:
            self.counters.halted = ""

    async def _run_worker(self, worker: Worker, stopping: asyncio.Event) -> None:
        """Runs `worker`. Returns normally if it has joined its group during a pause or a rewind."""
        name = self.function.name
        pauses = await self._process.resources.get(PauseReader)
        work = run_with_watchdog(worker, stopping, self._bus_clock, self._settings)
        try:
            await (work if self.background is None else race(work, self.background.run()))
        except PausedError:
            pass
        except PositionError, CopartitioningError:  # during a rewind or a growth, offsets and tables do not match
            if not await pauses.is_paused(name) and pauses.get_version(name) == self.pause_version:
                raise

    async def _wait_while_paused(self, stopping: asyncio.Event) -> bool:
        """Waits until the function is not paused, or `stopping` is set. Returns whether it was paused."""
        name = self.function.name
        counters = self.counters
        pauses = await self._process.resources.get(PauseReader)
        if not await pauses.is_paused(name):
            self.pause_version = pauses.get_version(name)
            return False
        log = structlog.get_logger().bind(function=name)
        log.warning("the function is paused until `sixfold resume`", action="paused")
        self.has_waited = True
        self._set_state(WorkerState.WORKING)
        counters.running = 0
        counters.retrying = 0
        counters.waiting_for = ""
        counters.standby_lag = None
        counters.rate_limited = 0
        while True:
            delay_s = clocks.compute_tick_delay_s(self._bus_clock.monotonic(), self._settings.topics_s)
            await race(self._bus_clock.sleep(delay_s), stopping.wait())
            if stopping.is_set():
                return True
            with contextlib.suppress(BusUnavailableError, UnknownTopicError):
                if not await pauses.is_paused(name):
                    log.info("the function was resumed", action="resumed")
                    return True

    async def _wait_for_sources(self, stopping: asyncio.Event) -> Sequence[str]:
        """Returns the function's input topics. Waits until there is at least one, and until all of them exist.

        A function selects topics by name or by pattern. Those selected by name were created when the function started.
        So a missing one was deleted, and may be created again.
        """
        logged_missing: list[str] = []
        while not stopping.is_set():
            topics = await topic_monitor.list_source_candidates(self._process.require_bus(), self.function)
            sources = self.function.resolve_sources(topics)
            missing = sorted(set(sources).difference(topics))
            self._note_unmatched(sources, topics)
            if sources and not missing:
                return sources
            self.has_waited = True
            self._set_state(WorkerState.WORKING)
            if missing and missing != logged_missing:
                logged_missing = missing
                structlog.get_logger().warning(
                    "the function waits for missing topics; create them",
                    action="topics.waiting",
                    function=self.function.name,
                    topics=missing,
                )
            interval_s = topic_monitor.compute_interval_s(self._settings.topics_s, len(topics))
            await race(self._bus_clock.sleep(interval_s), stopping.wait())
        return ()

    def _note_unmatched(self, sources: Sequence[str], topics: Collection[str]) -> None:
        """Logs the patterns and names in `on=` that no topic matches, and keeps them for the status."""
        inputs = [*self.function.topics, *self.function.topic_patterns]
        existing = [source for source in sources if source in topics and source != self.function.retry_topic]
        unmatched = [pattern for pattern in inputs if not topic_patterns.select(existing, pattern)]
        description = "; ".join(topic_patterns.describe_unmatched(pattern, topics) for pattern in unmatched)
        if description and description != self._unmatched and self.function.topic_patterns:
            structlog.get_logger().warning(description, action="topics.unmatched", function=self.function.name)
        self._unmatched = description


class RunningFunctions:
    """The functions whose metrics the process reports.

    Get it with `process.resources.get(RunningFunctions)`.
    """

    def __init__(self, process: Process) -> None:
        self.counters: list[Counters] = []
        self._runners: list[FunctionRunner] = []

    def add(self, run: FunctionRunner) -> None:
        """Adds a function that is about to start."""
        self._runners.append(run)
        self.counters.append(run.counters)

    def remove(self, run: FunctionRunner) -> None:
        """Removes a function that has ended while the process continues."""
        self._runners.remove(run)
        self.counters.remove(run.counters)

    def find(self, name: str) -> FunctionRunner | None:
        """Returns the runner of the function `name`; None if it has not started, or has ended."""
        return next((run for run in self._runners if run.function.name == name), None)

    def check_started(self) -> bool:
        """Whether each function has started, is paused or waits for topics. Raises the error of one that has failed."""
        for run in self._runners:
            if (error := run.bug or run.crash) is not None:
                raise error
        return all(run.has_waited or (run.worker is not None and run.worker.has_started) for run in self._runners)

    def refresh(self) -> None:
        """Updates the metrics that show each function's current state, such as its number of running handlers."""
        for run in self._runners:
            run.update_gauges()
