"""Process-wide context: data directory, bus, clock, shutdown event, and resources shared by functions.

`Process` is passed to services and functions. `Resources` opens shared objects (such as a keyring or a repository
store) at first use and closes them at the end.
"""

from __future__ import annotations

import asyncio
import enum
import functools
import gc
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, overload

import structlog

from sixfold.bus.base import Bus, BusError, Cleanup, TopicPartition, TopicSpec
from sixfold.bus.reader import SchemaLookup, TopicView, end_offsets
from sixfold.clock_guard import ClockGuard
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.call_lock import CallLock
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.concurrency.tasks import race
from sixfold.declaration.topology import Topology
from sixfold.errors import SixfoldError
from sixfold.machine import clock as clocks
from sixfold.telemetry import tracing
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry

_GC_THRESHOLDS = (10_000, 20, 50)
_BACKLOG_GC_THRESHOLDS = (40_000, 5, 50)


def tune_gc() -> None:
    """Tunes Python's garbage collector for processes that handle many records.

    Records are many, short-lived and free of cycles, so the collector may run less often. It also ignores everything
    imported until now. Measured: saves 2 of 18 µs per event of a function, and a seventh of the cost of an append in a
    volume's writer with a thousand clients.
    """
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)


def tune_gc_for_backlog() -> None:
    """Collects young objects less often from now on, if `tune_gc` was called.

    The headers of thousands of uncommitted outputs would start a collection for each commit, which costs 3 µs per
    event. Other processes keep the lower threshold, because they would hold more garbage.
    """
    if gc.get_threshold() == _GC_THRESHOLDS:
        gc.set_threshold(*_BACKLOG_GC_THRESHOLDS)


class IncompleteViewError(SixfoldError):
    """The state in a compacted topic cannot be read completely."""


class ViewState(Protocol):
    """State in memory that is built from the events of a topic. See `Process.view`.

    If it has a method `delete(key: str)`, that is called for each tombstone.
    """

    def apply(self, event: Event, /) -> None:
        """Updates the state with the next event. Raises ValueError to have the event logged and skipped."""


REPLACED_CODE = 80
"""Exit code of a process that the supervisor must replace, because a handler does not return. See also
`FINISHED_CODE`."""


class WorkerState(enum.Enum):
    """The state of a function's worker, or of all workers of a process. The value is its byte for the supervisor."""

    JOINING = ord("j")
    """Has not joined its group and restored its tables yet, or waits for its restart."""
    WORKING = ord("w")
    """Has joined its group. Or it needs none, because it is paused or waits for its topics."""
    HALTED = ord("h")
    """Cannot run until a person acts."""


@dataclass(kw_only=True)
class Process:
    """What the functions and services of one operating-system process share: bus, clock, data directory, and more."""

    name: str
    """Unique in the system, for example `volume.storage.a1`."""
    data_dir: Path
    """The system's data directory. A service stores its files in its own subdirectory."""
    registry: TypeRegistry
    """Schemas and event classes of all installed capabilities."""
    clock: clocks.Clock = field(default_factory=clocks.SystemClock)
    bus: Bus | None = None
    """The open bus; None for a service that declares `bus=False`."""
    parent_bus_url: str = ""
    """Bus URL of the parent process. Set in processes that only call a handler and have no bus themselves."""
    member: str | None = None
    """A unique name that is the same after a restart: the member id for Kafka's static group membership."""
    tracing: tracing.Tracing | None = field(default_factory=tracing.get_current)
    """OpenTelemetry tracing, if it is configured."""
    options: Mapping[str, str] = field(default_factory=dict)
    """Options of the service, for example {"node": "a1"}."""
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the process is asked to stop. A service then finishes its current work and returns."""
    ready: Callable[[], None] = lambda: None
    """Reports to the supervisor that the process is ready to serve. Later calls have no effect."""
    report_worker_state: Callable[[WorkerState], None] = lambda state: None
    """Reports the state of the process's workers to the supervisor."""
    published_until_ms: int = 0
    """Set by a `Harness`: all outside events before this Unix time are on the bus, so time order need not wait for them."""
    is_test: bool = False
    """Set by a `Harness`."""
    finished: bool = False
    """Set by a service whose work is complete, so that the supervisor does not restart it."""
    replace: Callable[[str], None] | None = None
    """Shuts this process down and makes the supervisor start another one. Its argument is the reason for the log.

    None without a supervisor. Handler calls that this interrupts count as attempts: see `state/journal.py`.
    """
    look_up_schema: SchemaLookup | None = None
    """Finds the unknown schemas of a view's records. The process's `SchemaResolver` sets it."""
    topology: Topology = field(default_factory=Topology)
    """All functions of the application, also those that run in other processes."""
    topic_settings: Mapping[str, TopicSpec] = field(default_factory=dict)
    """The topics that capabilities declare, by name. Set in processes that run functions."""
    first_suffixed_offsets: dict[str, Mapping[TopicPartition, int]] = field(default_factory=dict)
    """By function: the result of `event_ids.read_first_offsets`."""
    bus_change: BusError | None = field(default=None, init=False)
    """The error of the first call of `on_bus_changed`."""
    call_lock: CallLock = field(default_factory=CallLock, init=False)
    """Lets a record that may have ended the previous process run alone."""
    resources: Resources = field(init=False)

    def __post_init__(self) -> None:
        self.resources = Resources(self)

    @functools.cached_property
    def clock_guard(self) -> ClockGuard:
        """Tells how much time has certainly passed. Ask it before deleting anything by age."""
        return ClockGuard(self.data_dir, self.clock)

    @property
    def bus_url(self) -> str:
        """URL of the bus; empty if the process has none."""
        return self.parent_bus_url if self.bus is None else self.bus.url

    async def view[S: ViewState](self, topic: str, state_type: Callable[[], S], *, age_s_max: float = 0.0) -> S:
        """Returns a `state_type()` to which all events of `topic` were applied, in order for each key.

        The process keeps this object. A later call applies the new events to it, unless it was updated less than
        `age_s_max` seconds ago. If the topic has lost applied events, the call returns a new object. Raises BusError.
        """
        views = await self.resources.get(_Views)
        state, _ = await views.update(topic, state_type, age_s_max=age_s_max)
        return state

    async def read_complete_view[S: ViewState](self, topic: str, state_type: Callable[[], S]) -> S:
        """Like `view`, for a caller that acts on what a compacted topic lacks.

        Raises IncompleteViewError if the topic is empty or not compacted, or if the newest record of a key is invalid.
        """
        bus = self.require_bus()
        spec = (await bus.topics([topic])).get(topic)
        partitions = [] if spec is None else [TopicPartition(topic, index) for index in range(spec.partitions)]
        if spec is None or not any((await end_offsets(bus, partitions)).values()):
            raise IncompleteViewError(
                f"expected records in the topic {topic}, found none; check that {bus.url} is the system's bus"
            )
        if spec.cleanup is not Cleanup.COMPACT:
            raise IncompleteViewError(f"the topic {topic} is not compacted, so it loses records; see `sixfold doctor`")
        state, reader = await (await self.resources.get(_Views)).update(topic, state_type)
        if reader.invalid_offsets:
            key, offset = next(iter(reader.invalid_offsets.items()))
            raise IncompleteViewError(
                f"the record at offset {offset} of the topic {topic} is invalid; publish a valid record or a tombstone "
                f"with its key {key!r}"
            )
        return state

    def create_topic_view(self, topic: str, apply: Callable[[Event], None]) -> TopicView:
        """Creates a reader of `topic` that the caller updates and closes. For state that the process shares, use `view`.

        If the topic loses applied events, the reader's updates fail and the process ends.
        """
        return TopicView(
            self.require_bus(),
            self.registry,
            self.clock,
            topic,
            apply,
            on_lost_records=self.on_bus_changed,
            look_up=self.look_up_schema,
        )

    def on_bus_changed(self, error: BusError) -> None:
        """Ends this process, because the bus no longer has what it has read. A supervisor starts another one."""
        if self.bus_change is not None:
            return
        self.bus_change = error
        structlog.get_logger().error("the bus has changed; stopping", action="bus.changed", reason=str(error))
        if self.replace is None:
            self.stopping.set()
        else:
            self.replace(str(error))

    async def unless_stopped[T](self, work: Coroutine[Any, Any, T]) -> T | None:
        """Returns the result of `work`, or cancels it and returns None if the process is asked to stop first."""

        async def wait_for_stop() -> None:
            await self.stopping.wait()

        return await race(work, wait_for_stop())

    def require_bus(self) -> Bus:
        """Returns the open bus. Only for processes that have one."""
        assert self.bus is not None, f"{self.name} has no bus"
        return self.bus


class _Views:
    """The states of `Process.view`, each with its reader."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._views: dict[tuple[str, object], tuple[Any, TopicView]] = {}
        self._readers: list[TopicView] = []
        """Also those of replaced states, which other tasks may still be updating."""

    def open[S: ViewState](self, topic: str, state_type: Callable[[], S]) -> tuple[S, TopicView]:
        key = (topic, state_type)
        if key not in self._views:
            state = state_type()
            process = self._process
            on_tombstone = getattr(state, "delete", None)
            bus = process.require_bus()
            reader = TopicView(
                bus,
                process.registry,
                process.clock,
                topic,
                state.apply,
                on_tombstone=on_tombstone,
                look_up=process.look_up_schema,
            )
            self._views[key] = (state, reader)
            self._readers.append(reader)
        return self._views[key]

    async def update[S: ViewState](
        self, topic: str, state_type: Callable[[], S], *, age_s_max: float = 0.0
    ) -> tuple[S, TopicView]:
        """Brings a state up to date. Builds a new one if the topic has lost events that the old one includes."""
        while True:
            state, reader = self.open(topic, state_type)
            await reader.catch_up(age_s_max=age_s_max)
            if not reader.has_lost_records:
                return state, reader
            if self.open(topic, state_type)[1] is reader:
                del self._views[topic, state_type]

    async def close(self) -> None:
        for reader in self._readers:
            await reader.close()


async def run_with_restarts(
    process: Process,
    run: Callable[[], Awaitable[None]],
    *,
    on_error: Callable[[Exception], None],
    first_s: float = 0.1,
    max_s: float = 30.0,
    has_progressed: Callable[[Exception], bool] = lambda _: False,
) -> None:
    """Calls `run` again whenever it ends, until the process is asked to stop. `run` must then return soon.

    A SixfoldError or OSError is passed to `on_error`; other errors are raised. The delay before a restart is `first_s`.
    It doubles with each error up to `max_s`, and is reset by a run that lasts at least `max_s`, or for whose error
    `has_progressed` returns True. That is called before `on_error`.
    """
    backoff = Backoff(first_s, max_s)
    while not process.stopping.is_set():
        started_s = process.clock.monotonic()
        has_failed = False
        try:
            await run()
        except (SixfoldError, OSError) as error:
            has_failed = True
            if has_progressed(error):
                backoff.reset()
            on_error(error)
        if process.clock.monotonic() - started_s >= max_s:
            backoff.reset()
        delay_s = backoff.next_delay_s() if has_failed else first_s
        await process.unless_stopped(process.clock.sleep(delay_s))


class Resources:
    """Objects that are opened once per process and shared by its functions."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._by_opener: dict[Any, Any] = {}
        # One lock per opener, because an opener may need the resource of another opener.
        self._locks: dict[Any, SingleFlightLock] = {}

    async def __aenter__(self) -> None:
        """The block closes the resources at its end."""

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @overload
    async def get[T](self, opener: Callable[[Process], Coroutine[Any, Any, T]]) -> T: ...

    @overload
    async def get[T](self, opener: Callable[[Process], T]) -> T: ...

    async def get(self, opener: Callable[[Process], Any]) -> Any:
        """Returns a shared resource of the process, which the callback `opener` creates.

        The first call passes the process to `opener`, and awaits the result if necessary. Later calls with the same
        `opener` return the same object.
        """
        if opener not in self._by_opener:
            async with self._locks.setdefault(opener, SingleFlightLock()):
                if opener not in self._by_opener:
                    value = opener(self._process)
                    self._by_opener[opener] = await value if inspect.isawaitable(value) else value
        return self._by_opener[opener]

    def provide(self, opener: Callable[[Process], Any], value: Any) -> None:
        """Sets `value` as the resource of `opener`. The method `get` then returns `value` and never calls `opener`."""
        self._by_opener[opener] = value

    async def close(self) -> None:
        """Closes all resources that have a `close` method (sync or async), newest first."""
        for value in reversed(list(self._by_opener.values())):
            close = getattr(value, "close", None)
            if close is not None:
                result = close()
                if inspect.isawaitable(result):
                    await result
        self._by_opener.clear()
