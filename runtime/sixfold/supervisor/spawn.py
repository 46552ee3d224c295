"""Starts processes by executing their command, or by forking them from a process that has done all imports.

An executed process repeats all imports, which takes 0.7 s of CPU time and 40 MB of memory. So the supervisor starts a
fork server (multiprocessing uses the same term) and requests each further process from it (`forkserver.py`).

For the supervisor, a forked process is like an executed one. The fork server's children become orphans at once, and the
kernel makes the supervisor their parent (`PR_SET_CHILD_SUBREAPER`). So exit codes and signals work as usual, also after
`kill -9`. If the fork server ends, the forked processes continue, and the next start creates a new fork server.

Only commands that start with Python's `-P -m` are forked. Without Linux's features, all commands are executed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol, Self

import msgspec
import structlog

from sixfold.concurrency.tasks import shield
from sixfold.machine import platform
from sixfold.supervisor import startup_values
from sixfold.supervisor.fork_channel import LENGTH, Channel

# The protocol between the supervisor and its fork server: requests with file descriptors, and responses.
# They use a socket pair with one request at a time. A message is four bytes with its length, then JSON. A request passes
# the descriptors with the length (SCM_RIGHTS, unix(7)).

TITLE_PADDING_VARIABLE = "SIXFOLD_TITLE_ROOM"
"""Reserves memory after the fork server's command line for the longer command lines of the processes that it forks."""
TITLE_BYTES_MAX = 2048
DESCRIPTORS_MAX = 8


class RejectedError(OSError):
    """The fork server could not fork. The message has the reason."""


class ForkRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The supervisor's message that asks the fork server to fork a process and run a Python module in it."""

    name: str
    command: tuple[str, ...]
    """The command line to show in `ps`."""
    module: str
    arguments: tuple[str, ...]
    added: dict[str, str]
    """Environment variables that differ from the fork server's."""
    removed: tuple[str, ...]
    descriptors: tuple[startup_values.Key, ...]
    """The keys for the numbers of the passed descriptors. The first two descriptors, standard output and error, have
    no key."""


class ForkResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The fork server's reply to a request: the pid of the new process, or why it could not fork."""

    pid: int = 0
    rejected: str = ""


async def send_request(channel: socket.socket, request: ForkRequest, descriptors: Sequence[int]) -> None:
    """Sends a request from the supervisor to the fork server.

    `channel` must be a non-blocking socket. Raises OSError if the fork server has ended.
    """
    loop = asyncio.get_running_loop()
    data = msgspec.json.encode(request)
    socket.send_fds(channel, [LENGTH.pack(len(data))], descriptors)
    await loop.sock_sendall(channel, data)


async def receive_response(channel: socket.socket) -> ForkResponse:
    """Waits for the fork server's next message and returns it.

    The server's first message says that its imports are done. The later ones are replies to requests.
    """
    # The server sends nothing more before the next request, so no bytes remain in the buffer.
    response: ForkResponse | None = await Channel(channel).receive(ForkResponse)
    if response is None:
        raise ConnectionResetError("the fork server ended; see logs/forkserver.log")
    return response


PYTHON = (sys.executable, "-P", "-m")
"""Command that runs a module. With -P, files in the current directory cannot replace imported modules."""
GATEWAY = (
    "sixfold.gateway.server",
    "sixfold.aws_lambda.handler",
    "uvicorn.lifespan.on",
    "encodings.idna",
)
"""Modules that the fork server of `sixfold up` imports in addition to those that it always imports: the gateway's,
AWS Lambda's, and those that libraries import only at first use."""
FORKSERVER = "forkserver"
"""Name of the fork server in logs."""
_MODULE = "sixfold.supervisor.forkserver"
_STOP_TIMEOUT_S = 5.0
_IMPORT_TIMEOUT_S = 60.0
"""Timeout for the fork server's imports, on a busy machine. After it, processes are executed."""
_RESPONSE_TIMEOUT_S = 15.0
"""Timeout of a fork, which normally takes milliseconds. After it, the fork server is stopped, and the start is
retried."""


@dataclass(frozen=True, kw_only=True)
class Launch:
    """What a `Spawner` needs to start a process: command, environment, and file descriptors.

    The process gets its own session and an empty standard input.
    """

    name: str
    command: Sequence[str]
    environment: Mapping[str, str]
    output: int
    """Descriptor for its standard output."""
    errors: int | None = None
    """Descriptor for its standard error; `output` by default."""
    descriptors: Mapping[startup_values.Key, int] = field(default_factory=dict)
    """Descriptors to pass, by the key under which the process finds the descriptor's number."""
    directory: Path | None = None
    """The working directory of an executed process; by default that of this process."""


class ForkServer(NamedTuple):
    """The pid and socket of a fork server: a child process that starts other processes quickly by forking itself."""

    pid: int
    channel: socket.socket


class ChildProcess(Protocol):
    """A started process. Implemented by `asyncio.subprocess.Process`, among others."""

    @property
    def pid(self) -> int: ...

    @property
    def returncode(self) -> int | None:
        """The exit code as returned by `wait`; None while the process is running."""

    def send_signal(self, number: int, /) -> None:
        """Sends a signal. Raises ProcessLookupError if the process has ended."""

    async def wait(self) -> int:
        """Waits until the process has ended.

        Returns the exit code, or the negative number of the signal that ended the process.
        """


class Spawner(Protocol):
    """The interface for starting a process, either by executing its command or by forking it."""

    async def spawn(self, launch: Launch) -> ChildProcess:
        """Starts a process. Raises OSError if this fails."""


class ExecSpawner:
    """Starts a process in the usual way: by executing its command."""

    async def spawn(self, launch: Launch) -> ChildProcess:
        return await asyncio.create_subprocess_exec(
            *launch.command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=launch.output,
            stderr=asyncio.subprocess.STDOUT if launch.errors is None else launch.errors,
            env=startup_values.add(launch.environment, launch.descriptors),
            cwd=launch.directory,
            pass_fds=list(launch.descriptors.values()),
            start_new_session=True,  # Ctrl-C must reach only the supervisor, which stops all processes in order
        )


class ForkSpawner:
    """Starts Python processes quickly, by forking them from a server process that has done the imports.

    Only commands of the form `python -P -m MODULE` are forked. Others are executed. Use it as an async context manager.
    During a fork, this process adopts orphans (`PR_SET_CHILD_SUBREAPER`), so it becomes the parent of the new process.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        log: Path,
        *,
        modules: Sequence[str] = (),
        only: Sequence[str] = (),
        first: ForkServer | None = None,
    ) -> None:
        """Creates a spawner that starts processes through a fork server.

        The server gets the variables in `environment`, and writes its output to the file `log`. It imports `modules`,
        and the capabilities named in `only` (all if empty). `first` is a server that already runs; a new one is then
        started only after that server has ended.
        """
        self._preloaded = (",".join(only), *modules)
        self._first = first
        self._environment = dict(environment)
        self._log = log
        self._exec_spawner = ExecSpawner()
        self._can_fork = supports_fork_server()
        self._lock = asyncio.Lock()
        self._server: ChildProcess | None = None
        self._channel: socket.socket | None = None
        self._is_server_ready = False

    async def __aenter__(self) -> Self:
        if self._can_fork:
            async with self._lock:
                with contextlib.suppress(OSError):  # the first start reports the error
                    await self._start_server()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._end_server()

    async def spawn(self, launch: Launch) -> ChildProcess:
        if not self._can_fork or tuple(launch.command[: len(PYTHON)]) != PYTHON:
            return await self._exec_spawner.spawn(launch)
        async with self._lock:
            try:
                channel = await self._ensure_server_ready()
            except OSError as error:
                structlog.get_logger().warning(
                    "the fork server does not start; processes are executed instead",
                    action="no_fork_server",
                    error=str(error),
                    log=str(self._log),
                )
                self._can_fork = False
                return await self._exec_spawner.spawn(launch)
            try:
                descriptors = (launch.output, launch.errors or launch.output, *launch.descriptors.values())
                with _adopt_orphans():
                    async with asyncio.timeout(_RESPONSE_TIMEOUT_S):
                        await send_request(channel, self._build_request(launch), descriptors)
                        response = await receive_response(channel)
            except BaseException:
                # Its next response would belong to this request. A process that it still forks loses its lifeline and
                # ends.
                await self._end_server(wait_s=0.0)
                raise
        if response.rejected:
            raise RejectedError(response.rejected)
        return ForkedProcess(response.pid)

    def _build_request(self, launch: Launch) -> ForkRequest:
        environment = launch.environment
        return ForkRequest(
            name=launch.name,
            command=tuple(launch.command),
            module=launch.command[len(PYTHON)],
            arguments=tuple(launch.command[len(PYTHON) + 1 :]),
            added={name: value for name, value in environment.items() if self._environment.get(name) != value},
            removed=tuple(name for name in self._environment if name not in environment),
            descriptors=tuple(launch.descriptors),
        )

    async def _ensure_server_ready(self) -> socket.socket:
        """The channel to a fork server that has finished its imports. Raises OSError if there is none."""
        if self._channel is not None and self._is_server_ready and _has_ended(self._channel):
            await self._end_server()  # it had been running and has ended
        if self._server is None:
            await self._start_server()
        assert self._channel is not None
        if not self._is_server_ready:
            try:
                async with asyncio.timeout(_IMPORT_TIMEOUT_S):
                    await receive_response(self._channel)
            except BaseException:
                await self._end_server(wait_s=0.0)
                raise
            self._is_server_ready = True
        return self._channel

    async def _start_server(self) -> None:
        if self._first is not None:
            server, self._first = self._first, None
            self._server = ForkedProcess(server.pid)
            self._channel = server.channel
            self._is_server_ready = False
            return
        supervisor_end, server_end = socket.socketpair()
        supervisor_end.setblocking(False)
        self._channel = supervisor_end
        self._is_server_ready = False
        self._log.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        output = os.open(self._log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with server_end:
            try:
                launch = Launch(
                    name=FORKSERVER,
                    command=(*PYTHON, _MODULE, *self._preloaded),
                    # First, as the titles of the processes are written over the command line and what follows it.
                    environment={TITLE_PADDING_VARIABLE: " " * TITLE_BYTES_MAX, **self._environment},
                    output=output,
                    descriptors={startup_values.Key.FORKSERVER_FD: server_end.fileno()},
                )
                self._server = await self._exec_spawner.spawn(launch)
            finally:
                os.close(output)

    async def _end_server(self, *, wait_s: float = _STOP_TIMEOUT_S) -> None:
        """Stops the fork server by closing the connection to it. Kills the server if it still runs after `wait_s`."""
        channel, self._channel = self._channel, None
        server, self._server = self._server, None
        if channel is not None:
            channel.close()
        if server is not None:
            try:
                await asyncio.wait_for(server.wait(), wait_s)
            except TimeoutError:
                with contextlib.suppress(ProcessLookupError):
                    server.send_signal(signal.SIGKILL)
                await server.wait()


class ForkedProcess:
    """A handle to signal and await a child process that asyncio did not start. It uses a Linux pidfd."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._descriptor = platform.open_process(pid)
        self._code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().add_reader(self._descriptor, self._reap)

    def _reap(self) -> None:
        pid, status = os.waitpid(self.pid, os.WNOHANG)
        if not pid:
            return
        asyncio.get_running_loop().remove_reader(self._descriptor)
        os.close(self._descriptor)
        self._code.set_result(os.waitstatus_to_exitcode(status))

    @property
    def returncode(self) -> int | None:
        return self._code.result() if self._code.done() else None

    def send_signal(self, number: int, /) -> None:
        if self._code.done():
            raise ProcessLookupError(f"process {self.pid} has ended")
        platform.signal_process(self._descriptor, number)

    async def wait(self) -> int:
        return await shield(self._code)


def _has_ended(channel: socket.socket) -> bool:
    """Whether the other side has closed the channel.

    The kernel knows this before asyncio reports the end of the process.
    """
    try:
        return not channel.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        return True


def supports_fork_server() -> bool:
    """Whether this system supports fork servers. They need /proc, process descriptors and the adoption of orphans."""
    if not (platform.has_procfs() and platform.has_process_descriptors()):
        return False
    try:
        with _adopt_orphans():
            pass
    except OSError, platform.UnsupportedPlatformError:
        return False
    return True


class _SubreaperState:
    """Counts the forks that this process is waiting for, during which it adopts orphans (is a child subreaper).

    It also stores the earlier value of Linux's child-subreaper flag, which is restored after the last fork.
    """

    count = 0
    previous = False


@contextlib.contextmanager
def _adopt_orphans() -> Iterator[None]:
    """Makes this process the parent of orphaned descendants (a child subreaper) during the `with` block.

    The process must not stay a subreaper: it would have to reap all orphans, for example those that a build leaves.
    """
    if not _SubreaperState.count:
        _SubreaperState.previous = platform.set_subreaper(True)
    _SubreaperState.count += 1
    try:
        yield
    finally:
        _SubreaperState.count -= 1
        if not _SubreaperState.count:
            platform.set_subreaper(_SubreaperState.previous)
