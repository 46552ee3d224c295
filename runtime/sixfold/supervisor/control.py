"""Controls the running system: JSON requests on a Unix socket in the data directory (mode 0600).

Processes have the names that `sixfold status` shows. Any other name selects all processes that start with it:
`volume.storage.a` selects the storage nodes of zone a.

`sixfold up` and `sixfold run --detach` can share a data directory, so each supervisor has its own socket and lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import AsyncIterator, Collection, Sequence
from pathlib import Path
from typing import Literal, Protocol

import msgspec
import structlog

from sixfold import errors
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.concurrency.waits import Wait
from sixfold.machine import platform

Action = Literal["start", "stop", "remove", "plan", "status", "down"]
"""`plan` adds the processes that are new since the start to the list, without starting them."""

DIRECTORY = "run"
SYSTEM = "supervisor"
"""Name of the supervisor of `sixfold up`, and of its lock and its log."""
DETACHED = "run"
"""The same for `sixfold run --detach`."""
SOCKETS = {SYSTEM: "control.sock", DETACHED: "run.sock"}
CRASHES_MAX = 3
"""After this many crashes in a row, a command stops waiting for a process. The supervisor continues to restart it."""
_REPLY_BYTES_MAX = 1 << 20
_STATUS_TIMEOUT_S = 1.0
"""Time limit of `status`, and the interval at which a slow request calls it."""
_REPLY_TIMEOUT_S = 10.0
"""Time limit of a request that waits for no process."""
_LOCK_INTERVAL_S = 0.02


class NoSystemError(errors.UsageError):
    """No system is running for this data directory."""


def no_system_error(data_dir: Path) -> NoSystemError:
    return NoSystemError(
        f"no system runs on {data_dir}; start it with `sixfold up` or `sixfold run --detach`, or check --data-dir"
    )


class ControlError(errors.SixfoldError):
    """The system could not execute a request."""


class ProcessStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One supervised process as `sixfold status` shows it: state, pid, restarts, and why it last ended."""

    name: str
    state: str
    """`starting`, `running`, `stopping`, `stopped`, or `waiting` (ended unexpectedly, will be restarted)."""
    pid: int | None = None
    started_at_ms: int | None = None
    """Time of the last start in Unix milliseconds."""
    down_since_ms: int | None = None
    """Time of its last end, or of the first one if it has crashed several times in a row."""
    restarts: int = 0
    """How often it was restarted after an unexpected end."""
    reason: str = ""
    """Reason of its last end."""
    log: str = ""
    """Path of its log file."""
    crashes: int = 0
    """How often it has ended in a row; 0 if a signal killed it the last time."""
    unready_reason: str = ""
    """Why it fails a readiness probe, in addition to `state`. For example, it has crashed recently."""
    functions: tuple[str, ...] = ()
    """The user's functions that it runs."""

    @property
    def is_in_first_start(self) -> bool:
        """Whether it has neither been ready nor ended yet. Its start may not have begun."""
        return self.state in ("stopped", "starting") and not self.reason

    def describe_problem(self) -> str:
        """Returns why the process will not work without help, and what to do; empty if it runs or may run soon."""
        if self.state == "stopped" and self.reason:  # without a reason, its turn to start has not come
            return f"the process {self.name} is stopped; start it with `sixfold start {self.name}`"
        if self.state in ("waiting", "starting") and self.crashes >= CRASHES_MAX:
            return f"the process {self.name} crashes repeatedly ({self.reason}); see `sixfold logs {self.name}`"
        return ""


class SystemStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What the supervisor reports about the running system: its addresses and the status of each process."""

    pid: int
    bus_url: str
    gateway_url: str
    data_dir: str
    processes: tuple[ProcessStatus, ...] = ()

    def describe_problem(self, name: str) -> str:
        """Returns the problem of the process `name`, or of one `name.*` if all of those have one; otherwise empty."""
        exact = [process for process in self.processes if process.name == name]
        selected = exact or [process for process in self.processes if process.name.startswith(f"{name}.")]
        problems = [process.describe_problem() for process in selected]
        return problems[0] if problems and all(problems) else ""

    def find_down_since_ms(self, name: str) -> int | None:
        """Returns when the process `name`, or the last of those `name.*`, went down; None if they all run."""
        selected = (process for process in self.processes if f"{process.name}.".startswith(f"{name}."))
        return max(
            filter(None, (process.down_since_ms for process in selected if process.state != "running")), default=None
        )

    def describe_pending(self) -> str:
        """Describes the processes that are starting, stopping or waiting for a restart; empty if there are none."""
        pending = [process for process in self.processes if process.state not in ("running", "stopped")]
        if not pending:
            return ""
        first = max(pending, key=lambda process: process.crashes)
        text = f"{first.name} has crashed ({first.reason})" if first.crashes else f"{first.name} is {first.state}"
        return text if len(pending) == 1 else f"{len(pending)} processes are pending; {text}"


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A command to the supervisor, sent over its control socket: an action, and the processes that it applies to."""

    action: Action
    names: tuple[str, ...] = ()


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """The supervisor's response on its control socket: the status of the system, or an error."""

    system: SystemStatus | None = None
    error: str = ""
    usage: bool = False
    """Whether the request was invalid. Nothing was changed then."""


def select_names(names: Sequence[str], process_names: Sequence[str]) -> tuple[str, ...]:
    """Returns the process names in `process_names` that `names` select; all of them if `names` is empty.

    A name selects the process with exactly this name, or else all that start with it. Raises UsageError if it selects
    none.
    """
    if not names:
        return tuple(process_names)
    selected: set[str] = set()
    for name in names:
        matches = (
            {name}
            if name in process_names
            else {process_name for process_name in process_names if process_name.startswith(name)}
        )
        if not name or not matches:
            raise errors.UsageError(
                f"process {name!r} does not exist; expected one of: {', '.join(process_names) or 'none'}"
            )
        selected |= matches
    return tuple(process_name for process_name in process_names if process_name in selected)


async def request(
    data_dir: Path, action: Action, names: Sequence[str] = (), *, timeout_s: float = 60.0, supervisor: str = SYSTEM
) -> dict[str, str]:
    """Sends a request to the running system. Returns the states of the processes that `names` selects.

    For the action "stop", it returns when the processes have ended; for "start", when they are ready. Raises UsageError
    if no system is running or a name is unknown, and ControlError if the request failed.
    """
    system = await send_request(data_dir, action, names, timeout_s=timeout_s, supervisor=supervisor)
    states = {process.name: process.state for process in system.processes}
    return {name: states[name] for name in select_names(names, list(states))}


async def send_request(
    data_dir: Path, action: Action, names: Sequence[str] = (), *, timeout_s: float = 60.0, supervisor: str = SYSTEM
) -> SystemStatus:
    """Sends `action` for the processes `names` to the supervisor. Returns the system's status afterwards.

    Raises UsageError if no system runs or a name is unknown, and ControlError if the action fails or times out.
    """
    wait = Wait(f"waiting for the supervisor ({action})")
    explain_task = asyncio.create_task(_explain(data_dir, supervisor, wait))
    try:
        with wait:
            async with asyncio.timeout(timeout_s):
                return await _exchange(data_dir, supervisor, Request(action=action, names=tuple(names)))
    except TimeoutError:
        raise ControlError(
            f"the system did not complete {action} {' '.join(names)} within {timeout_s:g} s; see `sixfold "
            "status` and `sixfold logs`"
        ) from None
    finally:
        explain_task.cancel()


async def status(data_dir: Path, supervisor: str = SYSTEM) -> SystemStatus:
    """Returns the system's status within a second. Raises NoSystemError and ControlError."""
    try:
        async with asyncio.timeout(_STATUS_TIMEOUT_S):
            return await _exchange(data_dir, supervisor, Request(action="status"))
    except TimeoutError:
        raise ControlError("the supervisor does not respond") from None


async def find_status(data_dir: Path, supervisor: str) -> SystemStatus | None:
    """Returns the status of `supervisor`; None if it does not run. Raises ControlError."""
    try:
        return await send_request(data_dir, "status", timeout_s=_REPLY_TIMEOUT_S, supervisor=supervisor)
    except NoSystemError:
        return None


async def list_supervisors(data_dir: Path) -> dict[str, SystemStatus]:
    """Returns the status of each supervisor that runs on `data_dir`, by its name. That of `sixfold up` is the first."""
    statuses = {name: await find_status(data_dir, name) for name in (SYSTEM, DETACHED)}
    return {name: status for name, status in statuses.items() if status is not None}


async def shut_down(data_dir: Path, supervisor: str, timeout_s: float | None = None) -> bool:
    """Stops `supervisor` with its processes, and waits for its end. Returns whether it ran. Raises ControlError."""
    try:
        system = await send_request(data_dir, "down", timeout_s=_REPLY_TIMEOUT_S, supervisor=supervisor)
    except NoSystemError:
        return False

    try:
        with Wait(f"stopping {len(system.processes)} processes", lambda: describe_pending(data_dir, supervisor)):
            await asyncio.wait_for(_wait_until_unlocked(data_dir / DIRECTORY / f"{supervisor}.lock"), timeout_s)
    except TimeoutError:
        raise ControlError(f"process {system.pid} has not ended within {timeout_s:g} s; see `sixfold logs`") from None
    return True


async def _wait_until_unlocked(path: Path) -> None:
    # On an instance, scripts can write to this directory. So do not follow a link, and do not change the file.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW)) as file:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                return
            await asyncio.sleep(_LOCK_INTERVAL_S)


def describe_pending(data_dir: Path, supervisor: str = SYSTEM) -> str:
    """Asks the supervisor which processes it waits for; empty if it does not respond. It blocks for up to a second."""
    try:
        return asyncio.run(status(data_dir, supervisor)).describe_pending()
    except errors.SixfoldError:
        return ""


async def _explain(data_dir: Path, supervisor: str, wait: Wait) -> None:
    """Keeps the reason of a slow request up to date, until it is cancelled."""
    while True:
        await asyncio.sleep(_STATUS_TIMEOUT_S)
        try:
            wait.update((await status(data_dir, supervisor)).describe_pending())
        except errors.SixfoldError as error:
            wait.update(str(error))


async def ensure_started(data_dir: Path, names: Collection[str]) -> None:
    """Starts processes that were not needed so far, and waits until they are ready.

    Ignores those that were stopped, have crashed, or are left out of the system. Raises NoSystemError and ControlError.
    """
    system = await send_request(data_dir, "status")
    if not any(process.name in names for process in system.processes):
        system = await send_request(data_dir, "plan")
    pending = [process.name for process in system.processes if process.name in names and process.is_in_first_start]
    if pending:
        await send_request(data_dir, "start", pending)


async def remove(data_dir: Path, name: str) -> None:
    """Stops the process with exactly this name and takes it off the list of processes. Raises ControlError.

    It is no error if the process or the system does not exist.
    """
    with contextlib.suppress(NoSystemError):
        await send_request(data_dir, "remove", [name])


async def _exchange(data_dir: Path, supervisor: str, control_request: Request) -> SystemStatus:
    try:
        with platform.open_socket_address(data_dir / DIRECTORY / SOCKETS[supervisor]) as path:
            reader, writer = await asyncio.open_unix_connection(path, limit=_REPLY_BYTES_MAX)
    except OSError as error:
        raise no_system_error(data_dir) from error
    try:
        writer.write(msgspec.json.encode(control_request) + b"\n")
        await writer.drain()
        line = await reader.readline()
    except OSError:
        line = b""
    finally:
        writer.close()
    if not line:
        raise ControlError(f"the system on {data_dir} ended during the request to {control_request.action}")
    reply = msgspec.json.decode(line, type=Reply)
    if reply.system is None:
        raise errors.UsageError(reply.error) if reply.usage else ControlError(reply.error)
    return reply.system


# The server side: a Unix socket that only the owner of the data directory can open.

_REQUEST_BYTES_MAX = 64 * 1024


class ControlTarget(Protocol):
    """The methods of the supervisor that requests on its control socket can call."""

    stopping: asyncio.Event

    def status(self) -> SystemStatus: ...

    async def start(self, names: Sequence[str]) -> None: ...

    async def stop(self, names: Sequence[str]) -> None: ...

    async def remove(self, names: Sequence[str]) -> None: ...

    async def plan(self) -> None: ...


@contextlib.asynccontextmanager
async def serve(data_dir: Path, target: ControlTarget, supervisor: str = SYSTEM) -> AsyncIterator[None]:
    """Serves the supervisor's control socket during the block, for commands such as `sixfold stop`."""
    tasks: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(_serve_connection(target, reader, writer))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    path = data_dir / DIRECTORY / SOCKETS[supervisor]
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    path.unlink(missing_ok=True)  # left by a killed supervisor; this one holds the lock
    path.parent.chmod(0o700)
    # asyncio would delete the socket by its address, which is no longer valid by then.
    with platform.open_socket_address(path) as address:
        server = await asyncio.start_unix_server(accept, address, limit=_REQUEST_BYTES_MAX, cleanup_socket=False)
    try:
        path.chmod(0o600)
        yield
    finally:
        server.close()
        await cancel_and_wait(*tasks)
        path.unlink(missing_ok=True)


async def _serve_connection(target: ControlTarget, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError, ValueError, asyncio.IncompleteReadError):
        while line := await reader.readline():
            writer.write(msgspec.json.encode(await _handle_line(target, line)) + b"\n")
            await writer.drain()


async def _handle_line(target: ControlTarget, line: bytes) -> Reply:
    try:
        action, names = msgspec.structs.astuple(msgspec.json.decode(line, type=Request))
        if action != "status":
            structlog.get_logger().info("asked", action=f"asked_{action}", names=list(names))
        if action == "down":
            target.stopping.set()
        elif action == "start":
            await target.start(names)
        elif action == "stop":
            await target.stop(names)
        elif action == "remove":
            await target.remove(names)
        elif action == "plan":
            await target.plan()
        return Reply(system=target.status())
    except (errors.UsageError, msgspec.DecodeError, RecursionError) as error:
        return Reply(error=str(error), usage=True)
    except errors.SixfoldError as error:
        return Reply(error=str(error))
