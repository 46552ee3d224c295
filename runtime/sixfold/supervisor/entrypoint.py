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
from sixfold.bus import keeps_places, open_bus
from sixfold.bus.base import TopicSpec
from sixfold.files import private_files
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.process import REPLACED_CODE, Process, spare
from sixfold.supervisor import control
from sixfold.telemetry import logs, tracing
from sixfold_events.type_registry import TypeRegistry

# The lifeline: a socket pair between the supervisor and a child. The child writes "ready" to it, and either side
# notices the end of the other.
#
# After that, the child's event loop sends a message every few seconds. A child that stops doing so is killed and
# restarted, because its event loop is blocked. The child could not end itself if native code holds the interpreter
# lock. Processes that run user handlers send no such messages, because handlers may block until their time limit;
# `worker/runner.py` monitors these.
#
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
ALIVE = b"."
ALIVE_S = 15.0
"""Interval of the messages from a child's event loop."""
SILENT_S = 60.0
"""A child whose event loop sent no message for this long is killed."""
SILENT_WAITS = 3
"""`SILENT_S` is divided into this number of waits, each longer than `ALIVE_S`. If the whole machine was suspended, only one
of them expires."""
GRACE_S = 3.0
"""Time for a child to finish after its supervisor has died. A new `sixfold up` waits for it."""

FINISHED_CODE = 79
"""Exit code of a process that has completed its work. Not used by Python, shells and sysexits.h (64 to 78)."""


class Lifeline:
    """The socket through which a child process tells its supervisor that it is ready and does not hang.

    The child also learns through this socket that the supervisor has ended.
    """

    def __init__(self, end: socket.socket, name: str) -> None:
        self._end = end
        self.name = name
        """Name of this process in the supervisor."""
        self._said = False

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str]) -> Lifeline | None:
        """Returns the connection to the supervisor that started this process; None if no supervisor started it.

        Removes the connection's variables from `environment`. Child processes do not inherit the connection's socket.
        """
        number = environment.pop(VARIABLE, None)
        name = environment.pop(NAME_VARIABLE, "")
        if number is None:
            return None
        os.set_inheritable(int(number), False)
        return cls(socket.socket(fileno=int(number)), name)

    def ready(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Reports to the supervisor that the process is ready.

        If `loop` is given, that event loop sends a heartbeat every 15 seconds (`ALIVE_S`) from now on. If the
        heartbeats stop, the supervisor assumes that the process is blocked and kills it.
        """
        if not self._said:
            self._said = True
            try:
                self._end.sendall(READY)
            except OSError:
                return  # the watching thread notices the end of the stream
            if loop is not None:
                self._alive(loop)

    def alive(self) -> None:
        """Sends a heartbeat to the supervisor, which from then on expects a heartbeat every `ALIVE_S` seconds."""
        with contextlib.suppress(OSError):  # the supervisor has ended, or does not read
            if self._said:
                self._end.send(ALIVE, socket.MSG_DONTWAIT)

    def _alive(self, loop: asyncio.AbstractEventLoop) -> None:
        self.alive()
        loop.call_later(clocks.until_tick_s(loop.time(), ALIVE_S), self._alive, loop)

    def watch(self, lost: Callable[[], None], *, grace_s: float = GRACE_S) -> None:
        """Starts a thread that waits for the supervisor to end.

        When the supervisor ends, the thread calls `lost`, waits `grace_s` seconds, and kills this process.
        """

        def wait() -> None:
            try:
                while self._end.recv(64):
                    pass
            except OSError:
                pass
            lost()
            threading.Event().wait(grace_s)
            os._exit(1)

        threading.Thread(target=wait, name="lifeline", daemon=True).start()


async def ready(end: socket.socket) -> bool:
    """Waits, in the supervisor, until a child process is ready. Returns False if the child exits first.

    `end` is the supervisor's socket to the child.
    """
    loop = asyncio.get_running_loop()
    end.setblocking(False)
    try:
        return await loop.sock_recv(end, len(READY)) == READY
    except OSError:
        return False


async def silent(end: socket.socket) -> bool:
    """Watches the heartbeats that a child process sends to the socket `end`. The supervisor calls this.

    Returns True when the heartbeats stop, and False if the child exits.
    """
    loop = asyncio.get_running_loop()
    wait_s: float | None = None
    missed = 0
    # The read continues after each wait. Cancelling it at the wrong moment would lose data.
    reading = loop.create_task(loop.sock_recv(end, 64))
    try:
        while missed < SILENT_WAITS:
            if not (await asyncio.wait([reading], timeout=wait_s))[0]:
                missed += 1
                continue
            if not reading.result():
                return False
            wait_s, missed = SILENT_S / SILENT_WAITS, 0
            reading = loop.create_task(loop.sock_recv(end, 64))
        return True
    except OSError:
        return False
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


def listening_socket(environment: MutableMapping[str, str]) -> socket.socket | None:
    """The socket that the supervisor opened for this process, or None."""
    number = environment.pop(LISTEN_VARIABLE, None)
    if number is None:
        return None
    os.set_inheritable(int(number), False)
    return socket.socket(fileno=int(number))


# Automatic member names for consumer groups: a number among the processes that run the same functions here.
#
# Kafka reserves the partitions of a lost member until its session times out. A member that returns with the same name
# (static membership, KIP-345) gets them back at once. A process takes the lowest free number for its functions in its
# data directory. The kernel releases the number when the process ends, so the successor of a killed process gets the
# same one. The name also contains an id of the data directory, so that directories never share a name, even in
# containers with the same host name and path.

FOLDER = "members"
IDENTITY = "identity"
NAME_MAX = 200
"""Maximum length of the first part of a member name. Kafka's `group.instance.id` has up to 249 letters, digits,
dots, dashes and underscores."""


@contextlib.contextmanager
def taken(folder: Path, kind: str) -> Iterator[str]:
    """Reserves a unique name for this process in consumer groups, and yields it. The name is freed on exit.

    The name starts with `kind`, which is the same for all processes with the same functions. `folder` contains the lock
    files of the reserved names.
    """
    places = folder / FOLDER
    places.mkdir(parents=True, exist_ok=True, mode=0o700)
    kind = re.sub(r"[^A-Za-z0-9._-]", "_", kind)[:NAME_MAX]
    for number in count():
        lock = FileLock(places / f"{kind}.{number}.lock")
        try:
            lock.acquire()
        except LockHeldError:
            continue
        try:
            yield f"{kind}.{_identity_of(places)}.{number}"
        finally:
            lock.release()
        return


def _identity_of(places: Path) -> str:
    """Returns the id of the data directory, from a file in the folder `places`. Creates the id if there is none yet."""
    path = places / IDENTITY
    if not path.exists():
        private_files.write_new(path, uuid.uuid4().hex[:12].encode())
    return path.read_text()


LOCK_WAIT_S = GRACE_S + 5.0
"""How long a new process waits for one with the same name that has lost its supervisor and is about to end."""
MEMBER_VARIABLE = "SIXFOLD_MEMBER"
"""Name under which the process joins its consumer groups (static membership)."""
READY_SUFFIX = ".ready"
"""`run/NAME.ready` in the data directory exists while the process NAME is ready. Container health checks test it.

Processes of the same name on one data folder share the file, and the first one that ends removes it.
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
    alone: bool = True
    """Whether only one process with this name may run at a time."""
    runs_handlers: bool = False
    """Whether it runs user handlers, which may block. The client of the bus then has its own thread."""


async def run_process(hosted: Entrypoint) -> None:
    """Sets up logging, lock, bus and signals for this process, and runs its main coroutine `hosted.run`.

    SIGTERM, SIGINT and the death of the supervisor ask the coroutine to stop.
    """
    line = Lifeline.from_environment(os.environ)
    name = line.name if line else hosted.name
    clock = clocks.SystemClock()
    to_terminal = line is None or os.environ.pop(TERMINAL_VARIABLE, None) is not None
    if line is not None and not to_terminal:
        logs.to_file(hosted.data_dir / logs.FOLDER / f"{name}.log", redirect=True, process=name).watch()
    else:
        logs.to_terminal()
    log = structlog.get_logger()
    hosted.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    tracing.configure(os.environ, name)
    process = Process(
        name=name,
        data_dir=hosted.data_dir,
        registry=hosted.registry,
        clock=clock,
        options=hosted.options,
        member=os.environ.pop(MEMBER_VARIABLE, None),
    )
    loop = asyncio.get_running_loop()
    replaced: list[str] = []
    if line is not None:

        def replace(why: str) -> None:
            replaced.append(why)
            process.stopping.set()

        process.replace = replace

        def lost() -> None:
            with contextlib.suppress(RuntimeError):  # the event loop has already ended
                loop.call_soon_threadsafe(_supervisor_lost, process)

        line.watch(lost)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(_signals(process))
        if hosted.alone or line is not None:
            await stack.enter_async_context(locked(hosted.data_dir, name, clock, wait_s=LOCK_WAIT_S if line else 0.0))
        mark = stack.enter_context(_marker(hosted.data_dir / control.FOLDER / f"{name}{READY_SUFFIX}"))
        if hosted.bus_url is not None:
            if process.member is None and keeps_places(hosted.bus_url):
                process.member = stack.enter_context(taken(hosted.data_dir / control.FOLDER, name))
            bus = open_bus(hosted.bus_url, data_dir=hosted.data_dir, clock=clock, threaded=hosted.runs_handlers)
            process.bus = await stack.enter_async_context(bus)
            if line is None:  # otherwise the supervisor has already created them
                await process.bus.create_topics(hosted.topics(await process.bus.topics()))
        stack.push_async_callback(process.resources.close)

        def ready() -> None:
            log.info("ready", action="ready")
            mark()
            if line is not None:
                line.ready(None if hosted.runs_handlers else loop)

        process.ready = ready
        log.info("starts", action="starts", pid=os.getpid())
        spare()
        try:
            await hosted.run(process)
        except Exception as error:
            unexpected = not isinstance(error, errors.SixfoldError)
            if unexpected or not to_terminal:  # on a terminal, the command line prints expected errors
                log.error(
                    "failed", action="failed", error=f"{type(error).__name__}: {error}", exc_info=unexpected or None
                )
            if isinstance(error, errors.DeclarationError) and line is not None:
                process.finished = True  # a restart would not fix the code
            else:
                raise
        log.info("ended", action="ended")
        if process.finished and line is not None:
            raise SystemExit(FINISHED_CODE)
    if replaced:
        log.error("this process ends and will be replaced", action="replaced", why=replaced[0])
        os._exit(REPLACED_CODE)  # a thread that does not return would block Python's normal exit


def _supervisor_lost(process: Process) -> None:
    structlog.get_logger().warning("the supervisor has died; stopping", action="supervisor_lost")
    process.stopping.set()


@contextlib.contextmanager
def _marker(path: Path) -> Iterator[Callable[[], None]]:
    """Yields a function that creates the empty marker file `path`. Deletes the file on entry and on exit.

    If the file cannot be created, the process continues without it.
    """

    def make() -> None:
        with contextlib.suppress(OSError):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            path.touch(0o600)

    def remove() -> None:
        path.unlink(missing_ok=True)

    remove()
    try:
        yield make
    finally:
        remove()


@contextlib.contextmanager
def _signals(process: Process) -> Iterator[None]:
    """Stops the process at SIGTERM and SIGINT. A second signal ends it at once."""
    loop = asyncio.get_running_loop()

    def asked() -> None:
        if process.stopping.is_set():
            os._exit(130)
        process.stopping.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, asked)
    try:
        yield
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)


@contextlib.asynccontextmanager
async def locked(data_dir: Path, name: str, clock: clocks.Clock, *, wait_s: float) -> AsyncIterator[None]:
    """Holds a lock file in the data directory during the `with` block, so that only one process `name` runs.

    Raises AlreadyRunsError if another process still holds the lock after `wait_s` seconds. The kernel releases the lock
    when its holder ends, so a crash leaves nothing to clean up.
    """
    folder = data_dir / control.FOLDER
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    async with contextlib.AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(FileLock(folder / f"{name}.lock").held(clock, timeout_s=wait_s))
        except LockHeldError as error:
            raise AlreadyRunsError(
                f"{name} is already running on {data_dir} (pid {error.holder}); stop it first, or choose "
                "another --data-dir",
                holder=error.holder,
            ) from None
        yield
