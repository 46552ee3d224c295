"""Starts up and shuts down a process of the system: its log, bus, lock, signals, and connection to the supervisor.

Each process locks its name. So two processes never write the files of the same storage node. Signals set
`Process.stopping`. At the end, everything is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import socket
import threading
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import open_bus, supports_static_membership
from sixfold.bus.base import TopicSpec
from sixfold.files import private_files
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.process import REPLACED_CODE, Process, tune_gc
from sixfold.supervisor import control
from sixfold.telemetry import logs, tracing
from sixfold_events.type_registry import TypeRegistry

# The lifeline: a socket pair between the supervisor and a child. The child writes "ready" to it, and either side
# notices the end of the other.
# After that, the child's event loop sends a message every few seconds. A child that stops doing so is killed and
# restarted, because its event loop is blocked. The child could not end itself if native code holds the interpreter
# lock. Processes that run user handlers send no such messages, because handlers may block until their time limit;
# `worker/runner.py` monitors these.
# If the supervisor dies, the kernel closes its side, and the child stops. A separate thread kills it if this takes too
# long. So no child outlives its supervisor for long, even after `kill -9`.

VARIABLE = "SIXFOLD_LIFELINE_FD"
"""Socket that connects the process to its supervisor."""
NAME_VARIABLE = "SIXFOLD_PROCESS"
"""Name of the process in the system."""
LISTEN_VARIABLE = "SIXFOLD_LISTEN_FD"
"""Listening socket of the gateway."""
TERMINAL_VARIABLE = "SIXFOLD_TERMINAL"
"""Set if the process logs to the supervisor's terminal instead of a file."""
RELOADER_VARIABLE = "SIXFOLD_RELOADER_PID"
"""Pid of `sixfold run --reload`. Its child ends with that process, also after a SIGKILL."""
READY = b"ready\n"
HEARTBEAT = b"."
HEARTBEAT_INTERVAL_S = 15.0
"""Interval of the messages from a child's event loop."""
HEARTBEAT_TIMEOUT_S = 60.0
"""A child whose event loop sent no message for this long is killed."""
HEARTBEAT_WAITS = 3
"""`HEARTBEAT_TIMEOUT_S` is divided into this number of waits, each longer than `HEARTBEAT_INTERVAL_S`. If the whole machine was suspended, only one
of them expires."""
GRACE_S = 3.0
"""Time for a child to finish after its supervisor has died. A new `sixfold up` waits for it."""

FINISHED_CODE = 79
"""Exit code of a process that has completed its work. Not used by Python, shells and sysexits.h (64 to 78)."""


class SupervisorChannel:
    """The socket through which a child process tells its supervisor that it is ready and does not hang.

    The child also learns through this socket that the supervisor has ended.
    """

    def __init__(self, end: socket.socket, name: str) -> None:
        self._end = end
        self.name = name
        """Name of this process in the supervisor."""
        self._is_ready = False

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str]) -> SupervisorChannel | None:
        """Returns the connection to the supervisor that started this process; None if no supervisor started it.

        Removes the connection's variables from `environment`. Child processes do not inherit the connection's socket.
        """
        descriptor = environment.pop(VARIABLE, None)
        name = environment.pop(NAME_VARIABLE, "")
        if descriptor is None:
            return None
        os.set_inheritable(int(descriptor), False)
        return cls(socket.socket(fileno=int(descriptor)), name)

    def report_ready(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Reports to the supervisor that the process is ready.

        If `loop` is given, that event loop sends a heartbeat every 15 seconds (`HEARTBEAT_INTERVAL_S`) from now on. If the
        heartbeats stop, the supervisor assumes that the process is blocked and kills it.
        """
        if not self._is_ready:
            self._is_ready = True
            try:
                self._end.sendall(READY)
            except OSError:
                return  # the watching thread notices the end of the stream
            if loop is not None:
                self._schedule_heartbeats(loop)

    def send_heartbeat(self) -> None:
        """Sends a heartbeat to the supervisor, which from then on expects a heartbeat every `HEARTBEAT_INTERVAL_S` seconds."""
        with contextlib.suppress(OSError):  # the supervisor has ended, or does not read
            if self._is_ready:
                self._end.send(HEARTBEAT, socket.MSG_DONTWAIT)

    def _schedule_heartbeats(self, loop: asyncio.AbstractEventLoop) -> None:
        self.send_heartbeat()
        loop.call_later(clocks.until_tick_s(loop.time(), HEARTBEAT_INTERVAL_S), self._schedule_heartbeats, loop)

    def watch(self, on_lost: Callable[[], None], *, grace_s: float = GRACE_S) -> None:
        """Starts a thread that waits for the supervisor to end.

        When the supervisor ends, the thread calls `on_lost`, waits `grace_s` seconds, and kills this process.
        """

        def wait() -> None:
            try:
                while self._end.recv(64):
                    pass
            except OSError:
                pass
            on_lost()
            threading.Event().wait(grace_s)
            os._exit(1)

        threading.Thread(target=wait, name="lifeline", daemon=True).start()


async def wait_until_ready(end: socket.socket) -> bool:
    """Waits, in the supervisor, until a child process is ready. Returns False if the child exits first.

    `end` is the supervisor's socket to the child.
    """
    loop = asyncio.get_running_loop()
    end.setblocking(False)
    try:
        return await loop.sock_recv(end, len(READY)) == READY
    except OSError:
        return False


async def wait_until_unresponsive(end: socket.socket) -> bool:
    """Watches the heartbeats that a child process sends to the socket `end`. The supervisor calls this.

    Returns True when the heartbeats stop, and False if the child exits.
    """
    loop = asyncio.get_running_loop()
    wait_s: float | None = None
    missed = 0
    # The read continues after each wait. Cancelling it at the wrong moment would lose data.
    reading = loop.create_task(loop.sock_recv(end, 64))
    try:
        while missed < HEARTBEAT_WAITS:
            if not (await asyncio.wait([reading], timeout=wait_s))[0]:
                missed += 1
                continue
            if not reading.result():
                return False
            wait_s, missed = HEARTBEAT_TIMEOUT_S / HEARTBEAT_WAITS, 0
            reading = loop.create_task(loop.sock_recv(end, 64))
        return True
    except OSError:
        return False
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


def listening_socket(environment: MutableMapping[str, str]) -> socket.socket | None:
    """The socket that the supervisor opened for this process, or None."""
    descriptor = environment.pop(LISTEN_VARIABLE, None)
    if descriptor is None:
        return None
    os.set_inheritable(int(descriptor), False)
    return socket.socket(fileno=int(descriptor))


# Automatic member names for consumer groups: a number among the processes that run the same functions here.
# Kafka reserves the partitions of a lost member until its session times out. A member that returns with the same name
# (static membership, KIP-345) gets them back at once. A process takes the lowest free number for its functions in its
# data directory. The kernel releases the number when the process ends, so the successor of a killed process gets the
# same one. The name also contains an id of the data directory, so that directories never share a name, even in
# containers with the same host name and path.

DIRECTORY = "members"
IDENTITY = "identity"
NAME_MAX = 200
"""Maximum length of the first part of a member name. Kafka's `group.instance.id` has up to 249 letters, digits,
dots, dashes and underscores."""


@contextlib.contextmanager
def reserve_member_name(directory: Path, kind: str) -> Iterator[str]:
    """Reserves a unique name for this process in consumer groups, and yields it. The name is freed on exit.

    The name starts with `kind`, which is the same for all processes with the same functions. `directory` contains the lock
    files of the reserved names.
    """
    members_dir = directory / DIRECTORY
    members_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    kind = re.sub(r"[^A-Za-z0-9._-]", "_", kind)[:NAME_MAX]
    for number in count():
        lock = FileLock(members_dir / f"{kind}.{number}.lock")
        try:
            lock.acquire()
        except LockHeldError:
            continue
        try:
            yield f"{kind}.{_read_identity(members_dir)}.{number}"
        finally:
            lock.release()
        return


def _read_identity(members_dir: Path) -> str:
    """Returns the id of the data directory, from a file in the directory `members_dir`. Creates the id if there is none yet."""
    path = members_dir / IDENTITY
    if not path.exists():
        private_files.write_new(path, uuid.uuid4().hex[:12].encode())
    return path.read_text()


LOCK_WAIT_S = GRACE_S + 5.0
"""How long a new process waits for one with the same name that has lost its supervisor and is about to end."""
MEMBER_VARIABLE = "SIXFOLD_MEMBER"
"""Name under which the process joins its consumer groups (static membership)."""
READY_SUFFIX = ".ready"
"""`run/NAME.ready` in the data directory exists while the process NAME is ready. Container health checks test it.

Processes of the same name on one data directory share the file, and the first one that ends removes it.
"""


class AlreadyRunsError(errors.SixfoldError):
    """Another process with this name is running for this data directory."""

    def __init__(self, message: str, *, holder: str) -> None:
        super().__init__(message)
        self.holder = holder
        """Its process id, from the lock file."""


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


async def run_process(entrypoint: Entrypoint) -> None:
    """Sets up logging, lock, bus and signals for this process, and runs its main coroutine `entrypoint.run`.

    SIGTERM, SIGINT and the death of the supervisor ask the coroutine to stop.
    """
    channel = SupervisorChannel.from_environment(os.environ)
    name = channel.name if channel else entrypoint.name
    clock = clocks.SystemClock()
    to_terminal = channel is None or os.environ.pop(TERMINAL_VARIABLE, None) is not None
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
        member=os.environ.pop(MEMBER_VARIABLE, None),
    )
    loop = asyncio.get_running_loop()
    replace_reasons: list[str] = []
    if channel is not None:
        _attach_to_supervisor(process, channel, replace_reasons)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(_handle_signals(process))
        if entrypoint.is_singleton or channel is not None:
            await stack.enter_async_context(
                hold_process_lock(entrypoint.data_dir, name, clock, wait_s=LOCK_WAIT_S if channel else 0.0)
            )
        mark_ready = stack.enter_context(
            _ready_marker(entrypoint.data_dir / control.DIRECTORY / f"{name}{READY_SUFFIX}")
        )
        await _connect_to_bus(process, entrypoint, stack, is_supervised=channel is not None)
        stack.push_async_callback(process.resources.close)

        def ready() -> None:
            log.info("ready", action="ready")
            mark_ready()
            if channel is not None:
                channel.report_ready(None if entrypoint.runs_handlers else loop)

        process.ready = ready
        log.info("starts", action="starts", pid=os.getpid())
        tune_gc()
        await _run_main(process, entrypoint, is_supervised=channel is not None, to_terminal=to_terminal)
        log.info("ended", action="ended")
        if process.finished and channel is not None:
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
        if not (is_supervised and isinstance(error, errors.DeclarationError)):
            raise
        process.finished = True  # a restart would not fix the code


def _on_supervisor_lost(process: Process) -> None:
    structlog.get_logger().warning("the supervisor has died; stopping", action="supervisor_lost")
    process.stopping.set()


@contextlib.contextmanager
def _ready_marker(path: Path) -> Iterator[Callable[[], None]]:
    """Yields a function that creates the empty marker file `path`. Deletes the file on entry and on exit.

    If the file cannot be created, the process continues without it.
    """

    def create() -> None:
        with contextlib.suppress(OSError):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            path.touch(0o600)

    def remove() -> None:
        path.unlink(missing_ok=True)

    remove()
    try:
        yield create
    finally:
        remove()


@contextlib.contextmanager
def _handle_signals(process: Process) -> Iterator[None]:
    """Stops the process at SIGTERM and SIGINT. A second signal ends it at once."""
    loop = asyncio.get_running_loop()

    def on_signal() -> None:
        if process.stopping.is_set():
            os._exit(130)
        process.stopping.set()

    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, on_signal)
    try:
        yield
    finally:
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(signal_number)


@contextlib.asynccontextmanager
async def hold_process_lock(data_dir: Path, name: str, clock: clocks.Clock, *, wait_s: float) -> AsyncIterator[None]:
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
            raise AlreadyRunsError(
                f"{name} is already running on {data_dir} (pid {error.holder}); stop it first, or choose "
                "another --data-dir",
                holder=error.holder,
            ) from None
        yield
