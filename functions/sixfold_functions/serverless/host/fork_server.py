"""Starts a fork server for each version that is in use, and requests processes from it.

`sandboxed/fork_server.py` is the other side. It runs the user's code, so everything that it sends is limited.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Collection, Hashable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.concurrency.descriptors import wait_until_ready
from sixfold.concurrency.tasks import shield
from sixfold.machine import platform
from sixfold.process import Process
from sixfold.supervisor import child, fork_channel, spawn, startup_values
from sixfold_functions.serverless.host.output import Output
from sixfold_functions.serverless.isolation.launches import Launch
from sixfold_functions.serverless.isolation.limits import Limits
from sixfold_functions.serverless.model import Version
from sixfold_functions.serverless.sandboxed.protocol import FORKED, Setup

IDLE_VARIABLE = "SIXFOLD_FORKSERVER_IDLE_TIMEOUT_S"
"""Seconds after which the fork server of a released version ends if none of its processes runs; 3600 by default."""
IDLE_S = 3600.0
IMPORT_TIMEOUT_S = 120.0
FORK_TIMEOUT_S = 15.0
_MODULE = "sixfold_functions.serverless.sandboxed.fork_server"
_STATUS_BYTES_MAX = 1024
_STATUS_TIMEOUT_S = 5.0
_STOP_TIMEOUT_S = 1.0

OpenLaunch = Callable[[Version], contextlib.AbstractAsyncContextManager[Launch]]


class StartError(errors.SixfoldError):
    """A fork server or one of its processes does not start. The message has the reason."""


class ForkedChild:
    """A process of a version. The caller of `ForkServer.start` must `close` it."""

    def __init__(
        self,
        descriptor: int,
        status: socket.socket,
        channel: fork_channel.Channel,
        output: Output,
        limit: Limits,
        cleanup: contextlib.AsyncExitStack,
    ) -> None:
        self.pid = platform.read_process_id(descriptor)
        """Its pid outside the sandbox; -1 if it had already ended."""
        self.channel = channel
        self.output = output
        self.limit = limit
        self._descriptor = descriptor
        self._cleanup = cleanup
        if self.pid > 0:
            limit.watch(self.pid)
        self._exit = asyncio.create_task(self._wait_for_exit(status), name=f"exit of {self.pid}")

    async def _wait_for_exit(self, status: socket.socket) -> int:
        await wait_until_ready(self._descriptor)
        self.limit.close()
        with status:
            try:
                async with asyncio.timeout(_STATUS_TIMEOUT_S):
                    code = int(await asyncio.get_running_loop().sock_recv(status, _STATUS_BYTES_MAX))
            except OSError, ValueError:  # the fork server has ended, or does not respond
                code = -signal.SIGKILL
        os.close(self._descriptor)
        self.channel.end_input()
        self.output.close()
        return code

    @property
    def returncode(self) -> int | None:
        """The result of `wait`; None while the process runs."""
        return self._exit.result() if self._exit.done() else None

    def send_signal(self, number: int, /) -> None:
        """Sends a signal. Raises ProcessLookupError if the process has ended."""
        if self._exit.done():
            raise ProcessLookupError(f"process {self.pid} has ended")
        platform.signal_process(self._descriptor, number)

    async def wait(self) -> int:
        """Returns the exit code, or the negative number of the signal that has ended the process."""
        return await shield(self._exit)

    async def close(self) -> None:
        """Kills the process if it still runs, closes its channel, and deletes its temporary directory."""
        with contextlib.suppress(ProcessLookupError):
            self.send_signal(signal.SIGKILL)
        self.channel.close()
        async with self._cleanup:
            await self.wait()


class ForkServer:
    """A running fork server. Get it from `ForkServerPool.acquire`."""

    def __init__(
        self,
        launch: Launch,
        module_file: str,
        server: spawn.ChildProcess,
        channel: socket.socket,
        log_dir: Path | None,
        limit: Limits,
    ) -> None:
        self.launch = launch
        self.module_file = module_file
        self.server = server
        self._channel = channel
        self._log_dir = log_dir
        self._limit = limit
        self._requesting = asyncio.Lock()

    async def start(
        self,
        *,
        entry: str,
        argument: msgspec.Struct,
        name: str,
        variables: Mapping[str, str] = {},
        descriptors: Mapping[startup_values.Key, int] = {},
    ) -> ForkedChild:
        """Forks a process that calls `entry`, a `module:function`, with `argument` as JSON and with its `Channel`.

        Its output goes to the log `name`. It gets `descriptors`, and finds the number of each under its key.
        Raises StartError and OSError.
        """
        async with contextlib.AsyncExitStack() as cleanup:
            directory, visible_path = await cleanup.enter_async_context(self.launch.open_worker_directory())
            request = spawn.ForkRequest(
                name=name,
                command=("sixfold", name),
                module=entry,
                arguments=(msgspec.json.encode(argument).decode(),),
                added={**variables, "TMPDIR": str(visible_path)},
                removed=(),
                descriptors=(startup_values.Key.CHANNEL_FD, *descriptors),
            )
            with contextlib.ExitStack() as own_ends, contextlib.ExitStack() as other_ends:
                status, server_status = _create_socket_pair(own_ends, other_ends)
                end, child_end = _create_socket_pair(own_ends, other_ends)
                output = own_ends.enter_context(contextlib.closing(Output(self._log_dir, name)))
                writer = other_ends.enter_context(output.writer).fileno()
                passed = [server_status.fileno(), writer, writer, child_end.fileno(), *descriptors.values()]
                try:
                    async with asyncio.timeout(FORK_TIMEOUT_S):
                        await self._send(request, passed)
                        other_ends.close()
                        await wait_until_ready(status.fileno())
                    message, received, _, _ = socket.recv_fds(status, len(FORKED), 1)
                except OSError as error:  # also the timeout
                    self._kill()
                    raise StartError(f"the fork server does not respond: {type(error).__name__} {error}") from error
                for descriptor in received:
                    os.set_inheritable(descriptor, False)
                    own_ends.callback(os.close, descriptor)
                if message != FORKED or not received:
                    raise StartError(
                        "the fork server has ended or cannot fork; see `sixfold logs forkserver`, or on "
                        "Kubernetes the log of its pod"
                    )
                limit = self._limit.create_separate(directory)
                forked = ForkedChild(received[0], status, fork_channel.Channel(end), output, limit, cleanup.pop_all())
                own_ends.pop_all()
                return forked

    async def _send(self, request: spawn.ForkRequest, descriptors: list[int]) -> None:
        async with self._requesting:
            await spawn.send_request(self._channel, request, descriptors)

    def _kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.server.send_signal(signal.SIGKILL)


@contextlib.asynccontextmanager
async def _open_fork_server(
    process: Process, version: Version, open_launch: OpenLaunch, log_dir: Path | None
) -> AsyncIterator[ForkServer]:
    """Runs the fork server of `version` during the block. Raises SixfoldError and OSError."""
    async with contextlib.AsyncExitStack() as stack:
        launch = await stack.enter_async_context(open_launch(version))
        module_file = str(launch.directory / version.code.entry_point)
        setup = msgspec.json.encode(Setup(module_file=module_file, bus_url=launch.bus_url)).decode()
        name = f"{spawn.FORKSERVER}.{version.application}"
        output = stack.enter_context(contextlib.closing(Output(log_dir, name)))
        with output.writer, contextlib.ExitStack() as other_ends:
            own_ends = stack.enter_context(contextlib.ExitStack())
            channel, server_end = _create_socket_pair(own_ends, other_ends)
            server = await spawn.ExecSpawner().spawn(
                spawn.Launch(
                    name=name,
                    command=(*launch.command, "-m", _MODULE, setup),
                    environment={
                        spawn.TITLE_PADDING_VARIABLE: " " * spawn.TITLE_BYTES_MAX,
                        "PYTHONUNBUFFERED": "1",
                        **launch.environment,
                    },
                    directory=launch.directory,
                    output=output.writer.fileno(),
                    descriptors={startup_values.Key.FORKSERVER_FD: server_end.fileno()},
                )
            )
        stack.push_async_callback(_stop_server, server, channel)
        limit = Limits(process.clock, version.configuration.memory_mb, launch.limited_directories)
        stack.callback(limit.close)
        limit.watch(server.pid)
        try:
            await _wait_for_import(server, channel, output)
        except StartError as error:
            reason = f"the import has {limit.reason}" if limit.reason else launch.hide_variables(str(error))
            raise StartError(reason) from None
        yield ForkServer(launch, module_file, server, channel, log_dir, limit)


async def _wait_for_import(server: spawn.ChildProcess, channel: socket.socket, output: Output) -> None:
    try:
        async with asyncio.timeout(IMPORT_TIMEOUT_S):
            response = await fork_channel.Channel(channel).receive(spawn.ForkResponse)
            if response is None:
                code = await server.wait()
                output.close()
                raise StartError(f"the import has ended its process, {child.describe_exit(code, output.last_line)}")
    except TimeoutError:
        raise StartError(
            f"expected the import to take at most {IMPORT_TIMEOUT_S:g} s, found that it still runs; move slow work to "
            "a resource or to the handler"
        ) from None
    except ValueError as error:
        raise StartError(f"the fork server has sent an {error}") from error
    if response.rejected:
        raise StartError(response.rejected)


async def _stop_server(server: spawn.ChildProcess, channel: socket.socket) -> None:
    with contextlib.suppress(OSError):
        channel.shutdown(socket.SHUT_RDWR)
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(server.wait(), _STOP_TIMEOUT_S)
    if server.returncode is None:
        platform.signal_group(server.pid, signal.SIGKILL)
        await server.wait()


@dataclass
class _Entry:
    """A fork server of the pool, from the request to start it until its end."""

    started: asyncio.Future[ForkServer | Exception]
    task: asyncio.Task[None] = field(init=False)
    users: int = 0
    timer: asyncio.TimerHandle | None = None


class ForkServerPool:
    """The fork servers of a process, one for each version. Without `log_dir`, they write to the standard output."""

    def __init__(self, process: Process, open_launch: OpenLaunch, log_dir: Path | None) -> None:
        self.log_dir = log_dir
        self._process = process
        self._open_launch = open_launch
        self._idle_s = read_timeout_s(os.environ, IDLE_VARIABLE, IDLE_S)
        self._entries: dict[Hashable, _Entry] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        """With those of the servers that are ending."""

    @contextlib.asynccontextmanager
    async def acquire(self, version: Version) -> AsyncIterator[ForkServer]:
        """Yields the fork server of `version`, which is started if necessary. Raises StartError.

        The processes that were forked from it end with it. So stay in the block while they run.
        """
        entry = self._entries.get(version.launch_key) or self._start(version)
        entry.users += 1
        if entry.timer is not None:
            entry.timer.cancel()
        try:
            server = await shield(entry.started)
            if isinstance(server, Exception):
                raise StartError(errors.get_message(server)) from server
            yield server
        finally:
            entry.users -= 1
            if not entry.users and self._entries.get(version.launch_key) is entry:
                entry.timer = asyncio.get_running_loop().call_later(self._idle_s, self._end, version.launch_key)

    def end_idle(self, retained: Collection[Hashable]) -> None:
        """Ends the fork servers that are not in use, except those whose `Version.launch_key` is in `retained`."""
        for key, entry in list(self._entries.items()):
            if not entry.users and key not in retained:
                self._end(key)

    async def close(self) -> None:
        """Ends all fork servers, and with them their processes."""
        for key in list(self._entries):
            self._end(key)
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, version: Version) -> _Entry:
        entry = self._entries[version.launch_key] = _Entry(asyncio.get_running_loop().create_future())
        entry.task = asyncio.create_task(self._run(version, entry), name=f"fork server of {version.application}")
        self._tasks.add(entry.task)
        entry.task.add_done_callback(self._tasks.discard)
        return entry

    async def _run(self, version: Version, entry: _Entry) -> None:
        try:
            async with _open_fork_server(self._process, version, self._open_launch, self.log_dir) as server:
                entry.started.set_result(server)
                await server.server.wait()
                self._remove(version.launch_key, entry)
        except Exception as error:
            self._remove(version.launch_key, entry, error)

    def _end(self, key: Hashable) -> None:
        entry = self._entries[key]
        self._remove(key, entry, StartError("the fork server was stopped"))
        entry.task.cancel()

    def _remove(self, key: Hashable, entry: _Entry, error: Exception | None = None) -> None:
        if self._entries.get(key) is entry:
            del self._entries[key]
        if entry.timer is not None:
            entry.timer.cancel()
        if error is not None and not entry.started.done():
            entry.started.set_result(error)


def read_timeout_s(environ: Mapping[str, str], variable: str, default_s: float) -> float:
    """Returns the seconds in an environment variable. Raises UsageError if it is invalid."""
    text = environ.get(variable, "").strip()
    with contextlib.suppress(ValueError):
        if 0 <= (idle_s := float(text or default_s)) < 1e9:
            return idle_s
    raise errors.UsageError(f"{variable}={text[:64]}: expected seconds from 0, for example 600")


def _create_socket_pair(
    own_ends: contextlib.ExitStack, other_ends: contextlib.ExitStack
) -> tuple[socket.socket, socket.socket]:
    """Returns this process's end, which does not block, and the other one's. Each is closed by its stack."""
    own_end, other_end = socket.socketpair()
    own_end.setblocking(False)
    return own_ends.enter_context(own_end), other_ends.enter_context(other_end)
