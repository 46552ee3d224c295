"""Starts up and shuts down a process of the system: its log, bus, lock, signals, and connection to the supervisor.

Each process locks its name. So two processes never write the files of the same storage node. Signals set
`Process.stopping`. At the end, everything is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import structlog

from sixfold import errors
from sixfold.bus import open_bus, supports_static_membership
from sixfold.bus.base import Bus, ClusterChangedError, FatalBusError, TopicSpec
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.machine import clock as clocks
from sixfold.process import REPLACED_CODE, Process, tune_gc
from sixfold.supervisor import control, startup_values
from sixfold.supervisor.member_names import reserve_member_name
from sixfold.supervisor.supervisor_channel import GRACE_S, SupervisorChannel
from sixfold.telemetry import logs, tracing
from sixfold_events.records.type_registry import TypeRegistry

FINISHED_CODE = 79
"""Exit code of a process that has completed its work. Not used by Python, shells and sysexits.h (64 to 78)."""


def get_listening_socket(environment: MutableMapping[str, str]) -> socket.socket | None:
    """The socket that the supervisor opened for this process, or None."""
    descriptor = startup_values.pop(environment, startup_values.Key.LISTEN_FD)
    if descriptor is None:
        return None
    os.set_inheritable(int(descriptor), False)
    return socket.socket(fileno=int(descriptor))


LOCK_WAIT_S = GRACE_S + 5.0
"""How long a new process waits for one with the same name that has lost its supervisor and is about to end."""
READY_SUFFIX = ".ready"
"""`run/NAME.ready` in the data directory exists while the process NAME is ready. Container health checks test it.

Processes of the same name on one data directory share the file, and the first one that ends removes it. A process
that runs functions also removes it while it cannot reach the bus.
"""


class AlreadyRunsError(errors.SixfoldError):
    """Another process with this name is running for this data directory."""


@dataclass(frozen=True, kw_only=True)
class Entrypoint:
    """Describes a process for `run_process`: its name, its main coroutine, and the bus and directory that it uses."""

    name: str
    data_dir: Path
    registry: TypeRegistry
    run: Callable[[Process], Awaitable[None]]
    bus_url: str | None
    """None for a process without access to the bus."""
    options: Mapping[str, str] = field(default_factory=dict)
    topics: Callable[[Mapping[str, TopicSpec]], Sequence[TopicSpec]] = lambda existing: ()
    """Returns the topics to create on a bus with the given existing ones. Used by a process that runs without
    `sixfold up`."""
    is_singleton: bool = True
    """Whether only one process with this name may run at a time."""
    runs_handlers: bool = False
    """Whether it runs user handlers, which may block. The client of the bus then has its own thread."""
    is_useless_without_bus: bool = False
    """Whether it counts as not ready during an outage of the bus. A storage node, for example, still serves reads."""


async def run_process(entrypoint: Entrypoint) -> None:
    """Sets up logging, lock, bus and signals for this process, and runs its main coroutine `entrypoint.run`.

    SIGTERM, SIGINT and the death of the supervisor ask the coroutine to stop.
    """
    channel = SupervisorChannel.from_environment(os.environ)
    name = channel.name if channel else entrypoint.name
    clock = clocks.SystemClock()
    to_terminal = channel is None or startup_values.pop(os.environ, startup_values.Key.TERMINAL) is not None
    if channel is not None and not to_terminal:
        logs.to_file(entrypoint.data_dir / logs.DIRECTORY / f"{name}.log", redirect=True, process=name).watch()
    else:
        logs.to_terminal()
    log = structlog.get_logger()
    entrypoint.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    tracing.configure(os.environ, name)
    process = Process(
        name=name,
        data_dir=entrypoint.data_dir,
        registry=entrypoint.registry,
        clock=clock,
        options=entrypoint.options,
        member=startup_values.pop(os.environ, startup_values.Key.MEMBER),
    )
    loop = asyncio.get_running_loop()
    replace_reasons: list[str] = []
    if channel is not None:
        _attach_to_supervisor(process, channel, replace_reasons)
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(logs.flush_suppressed)
        stack.enter_context(handle_stop_signals(lambda: _on_stop_signal(process)))
        if entrypoint.is_singleton or channel is not None:
            await stack.enter_async_context(
                hold_process_lock(entrypoint.data_dir, name, clock, wait_s=LOCK_WAIT_S if channel else 0.0)
            )
        marker = _ReadyMarker(entrypoint.data_dir / control.DIRECTORY / f"{name}{READY_SUFFIX}")
        marker.update(is_ready=False)
        stack.callback(marker.update, is_ready=False)
        await _connect_to_bus(process, entrypoint, stack, is_supervised=channel is not None)
        stack.push_async_callback(process.resources.close)

        def ready() -> None:
            log.info("ready", action="ready")
            marker.update(is_ready=True)
            if channel is not None:
                channel.report_ready(None if entrypoint.runs_handlers else loop)

        process.ready = ready
        log.info("starts", action="starts", pid=os.getpid())
        tune_gc()
        async with watch_bus(process, marker if entrypoint.is_useless_without_bus else None):
            await _run_main(process, entrypoint, is_supervised=channel is not None, to_terminal=to_terminal)
        log.info("ended", action="ended")
        # If one function has stopped for good, the others still need the replacement.
        if process.finished and channel is not None and not replace_reasons:
            raise SystemExit(FINISHED_CODE)
    if replace_reasons:
        log.error("this process ends and will be replaced", action="replaced", reason=replace_reasons[0])
        os._exit(REPLACED_CODE)  # a thread that does not return would block Python's normal exit


def _attach_to_supervisor(process: Process, channel: SupervisorChannel, replace_reasons: list[str]) -> None:
    """Stops `process` when its supervisor dies, or when it asks to be replaced. Adds its reason to `replace_reasons`."""
    loop = asyncio.get_running_loop()

    def replace(reason: str) -> None:
        replace_reasons.append(reason)
        process.stopping.set()

    def on_supervisor_lost() -> None:
        with contextlib.suppress(RuntimeError):  # the event loop has already ended
            loop.call_soon_threadsafe(_on_supervisor_lost, process)

    process.replace = replace
    process.report_worker_state = channel.report_worker_state
    channel.watch(on_supervisor_lost)


async def _connect_to_bus(
    process: Process, entrypoint: Entrypoint, stack: contextlib.AsyncExitStack, *, is_supervised: bool
) -> None:
    """Opens the bus of `process`, if it has one, until `stack` is closed."""
    if entrypoint.bus_url is None:
        return
    if process.member is None and supports_static_membership(entrypoint.bus_url):
        process.member = stack.enter_context(reserve_member_name(process.data_dir / control.DIRECTORY, process.name))
    bus = open_bus(
        entrypoint.bus_url, data_dir=process.data_dir, clock=process.clock, threaded=entrypoint.runs_handlers
    )
    process.bus = await stack.enter_async_context(bus)
    if not is_supervised:  # otherwise the supervisor has already created the topics
        existing_topics = await process.bus.topics()
        await process.bus.create_topics(entrypoint.topics(existing_topics))


async def _run_main(process: Process, entrypoint: Entrypoint, *, is_supervised: bool, to_terminal: bool) -> None:
    """Runs the main coroutine of the process, and logs its failure."""
    try:
        await entrypoint.run(process)
    except Exception as error:
        is_unexpected = not isinstance(error, errors.SixfoldError)
        if is_unexpected or not to_terminal:  # on a terminal, the command line prints expected errors
            structlog.get_logger().error(
                "failed", action="failed", error=f"{type(error).__name__}: {error}", exc_info=is_unexpected or None
            )
        if not (is_supervised and isinstance(error, errors.DeclarationError | FatalBusError)):
            raise
        process.finished = True  # a restart would not fix the cause


def _on_supervisor_lost(process: Process) -> None:
    structlog.get_logger().warning("the supervisor has died; stopping", action="supervisor_lost")
    process.stopping.set()


class _ReadyMarker:
    """An empty file that exists while the process is ready and has no outage. A failure to create it is ignored."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._is_ready = False
        self._has_outage = False

    def update(self, *, is_ready: bool | None = None, has_outage: bool | None = None) -> None:
        self._is_ready = self._is_ready if is_ready is None else is_ready
        self._has_outage = self._has_outage if has_outage is None else has_outage
        if not self._is_ready or self._has_outage:
            self._path.unlink(missing_ok=True)
            return
        with contextlib.suppress(OSError):
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            self._path.touch(0o600)


@contextlib.asynccontextmanager
async def watch_bus(process: Process, marker: _ReadyMarker | None = None) -> AsyncIterator[None]:
    """Reports outages of the bus to `marker`, and ends the process if the bus's address leads to another cluster.

    Only a new process has no positions, views and producer ids of the old cluster. A supervisor starts one. Without a
    supervisor, the block raises the error of `Process.on_bus_changed` at its end.
    """

    async def watch(bus: Bus) -> None:
        try:
            while True:
                await bus.wait_for_outage()
                if marker is not None:
                    marker.update(has_outage=True)
                await bus.wait_for_recovery()
                if marker is not None:
                    marker.update(has_outage=False)
        except ClusterChangedError as error:
            process.on_bus_changed(error)

    tasks = [] if process.bus is None else [asyncio.create_task(watch(process.bus), name="watch the bus")]
    try:
        yield
    finally:
        await cancel_and_wait(*tasks)
    if process.bus_change is not None and process.replace is None:
        raise process.bus_change


def _on_stop_signal(process: Process) -> None:
    """Stops the process. A second signal ends it at once."""
    if process.stopping.is_set():
        os._exit(130)
    process.stopping.set()


@contextlib.contextmanager
def handle_stop_signals(on_signal: Callable[[], None]) -> Iterator[None]:
    """Calls `on_signal` in the event loop at each SIGTERM and SIGINT during the block."""
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, on_signal)
    try:
        yield
    finally:
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(signal_number)


@contextlib.asynccontextmanager
async def hold_process_lock(
    data_dir: Path, name: str, clock: clocks.Clock, *, wait_s: float = 0.0
) -> AsyncIterator[None]:
    """Holds a lock file in the data directory during the `with` block, so that only one process `name` runs.

    Raises AlreadyRunsError if another process still holds the lock after `wait_s` seconds. The kernel releases the lock
    when its holder ends, so a crash leaves nothing to clean up.
    """
    directory = data_dir / control.DIRECTORY
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    async with contextlib.AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(FileLock(directory / f"{name}.lock").hold(clock, timeout_s=wait_s))
        except LockHeldError as error:
            if name == control.SYSTEM:
                problem = (
                    f"Sixfold is already running on {data_dir}, with pid {error.holder}; stop it with `sixfold down`"
                )
            else:
                problem = f"{name} is already running on {data_dir} (pid {error.holder}); stop it first"
            raise AlreadyRunsError(f"{problem}, or choose another --data-dir") from None
        yield
