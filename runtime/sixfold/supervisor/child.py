"""Runs one process of the system: starts it, waits until it is ready, and restarts it after a crash."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import json
import os
import random
import signal
import socket
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import structlog

from sixfold.concurrency import commands
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold.process import WorkerState
from sixfold.supervisor import control, entrypoint, spawn, startup_values, supervisor_channel
from sixfold.supervisor.plan import ProcessSpec
from sixfold.telemetry import logs
from sixfold.worker.control import settings

# The state machine of a process, and the wait before a crashed one is restarted. Free of I/O.

SHUTDOWN_S = 5.0
"""Time for a process to leave its consumer groups and close its files, after its workers have stopped."""
CRASH_LOOP_FAILURES = 2
"""This many crashes in a row are a crash loop. One crash can be an accident."""


class ChildState(enum.Enum):
    """State of a process, as shown by `sixfold status`."""

    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    WAITING = "waiting"
    """Ended unexpectedly, and will be restarted after a wait."""


class ChildEvent(enum.Enum):
    """What can happen to a supervised process. These are the inputs of its state machine."""

    START = "asked to start"
    READY = "is ready"
    EXITED = "ended"
    FINISHED = "ended for good"
    STOP = "asked to stop"
    DUE = "time to start again"


class ChildAction(enum.Enum):
    """What the supervisor must do when a supervised process changes its state."""

    NOTHING = "nothing"
    SPAWN = "spawn"
    TERMINATE = "terminate"
    SCHEDULE = "schedule"
    """Restart after a wait."""
    CANCEL = "cancel"
    """Cancel the restart."""


TRANSITIONS: dict[tuple[ChildState, ChildEvent], tuple[ChildState, ChildAction]] = {
    (ChildState.STOPPED, ChildEvent.START): (ChildState.STARTING, ChildAction.SPAWN),
    (ChildState.STARTING, ChildEvent.READY): (ChildState.RUNNING, ChildAction.NOTHING),
    (ChildState.STARTING, ChildEvent.EXITED): (ChildState.WAITING, ChildAction.SCHEDULE),
    (ChildState.STARTING, ChildEvent.FINISHED): (ChildState.STOPPED, ChildAction.NOTHING),
    (ChildState.STARTING, ChildEvent.STOP): (ChildState.STOPPING, ChildAction.TERMINATE),
    (ChildState.RUNNING, ChildEvent.EXITED): (ChildState.WAITING, ChildAction.SCHEDULE),
    (ChildState.RUNNING, ChildEvent.FINISHED): (ChildState.STOPPED, ChildAction.NOTHING),
    (ChildState.RUNNING, ChildEvent.STOP): (ChildState.STOPPING, ChildAction.TERMINATE),
    (ChildState.WAITING, ChildEvent.DUE): (ChildState.STARTING, ChildAction.SPAWN),
    (ChildState.WAITING, ChildEvent.START): (ChildState.STARTING, ChildAction.SPAWN),
    (ChildState.WAITING, ChildEvent.STOP): (ChildState.STOPPED, ChildAction.CANCEL),
    (ChildState.STOPPING, ChildEvent.EXITED): (ChildState.STOPPED, ChildAction.NOTHING),
    (ChildState.STOPPING, ChildEvent.FINISHED): (ChildState.STOPPED, ChildAction.NOTHING),
}
"""All transitions. Events that are not listed change nothing."""


def step(state: ChildState, event: ChildEvent) -> tuple[ChildState, ChildAction]:
    """Returns the next state of a supervised process after `event`, and the action to take."""
    return TRANSITIONS.get((state, event), (state, ChildAction.NOTHING))


@dataclass(frozen=True, kw_only=True)
class RestartPolicy:
    """How a process is stopped and restarted."""

    backoff_s: float = 0.2
    """Wait before the first restart; doubles with each further crash. Short, because most crashes are isolated."""
    backoff_max_s: float = 30.0
    """Longest wait, so that a process recovers within half a minute after the cause was fixed."""
    jitter: float = 0.2
    """Share by which each wait is randomly longer or shorter, so that processes do not restart at the same moment."""
    steady_s: float = 30.0
    """After running this long, a process counts as recovered, and its next crash as the first one. The time until its
    workers have joined their groups does not count, because a crash in a handler cannot happen earlier."""
    unready_s: float = 5.0
    """After a single crash, a process must run this long to pass a readiness probe. So no probe misses the crash."""
    stop_s: float = settings.DEFAULT.stop_s + SHUTDOWN_S
    """Time between the stop request (SIGTERM) and SIGKILL. A worker may need all of its own timeouts."""


def compute_delay_s(policy: RestartPolicy, failures: int, rng: random.Random) -> float:
    """Returns the seconds to wait before a restart. `failures` is the number of crashes in a row, at least 1."""
    jitter = (1 - policy.jitter, 1 + policy.jitter)
    return Backoff(policy.backoff_s, policy.backoff_max_s, rng=rng, jitter=jitter).compute_delay_s(failures)


def count_failures_after(policy: RestartPolicy, failures: int, ran_s: float) -> int:
    """Returns a process's new count of crashes in a row, after it ran for `ran_s` seconds and crashed.

    `failures` is the count so far. After a run of at least `policy.steady_s` seconds, the count starts again at 1.
    """
    return 1 if ran_s >= policy.steady_s else failures + 1


_FINISH_LINES = 20
"""Number of the last lines of a log that are searched for the error that has ended the process."""
_TAIL_BYTES = 4096
_REASON_CHARS = 300


class Child:
    """Supervises one process: starts it, stops it, and restarts it after a crash.

    Its methods must be called in the supervisor's event loop.
    """

    def __init__(
        self,
        spec: ProcessSpec,
        *,
        log: Path | None,
        clock: clocks.Clock,
        rng: random.Random,
        environment: Mapping[str, str],
        listen: socket.socket | None = None,
        policy: RestartPolicy | None = None,
        spawner: spawn.Spawner | None = None,
        on_change: Callable[[Child], None] = lambda child: None,
        explain: Callable[[int], str] = lambda code: "",
    ) -> None:
        """Prepares the process that `spec` describes, but does not start it.

        `log` is the file for the process's output. If `log` is None, the process writes to the supervisor's output.
        `explain` gets the exit code of a crash. If it returns a text, that is the reason instead of the log's last line.
        """
        self.spec = spec
        self.state = ChildState.STOPPED
        self._log = log
        self._clock = clock
        self._rng = rng
        self._environment = environment
        self._listen = listen
        self._policy = policy or RestartPolicy()
        self._spawner = spawner or spawn.ExecSpawner()
        self._on_change = on_change
        self._explain = explain
        self._process: spawn.ChildProcess | None = None
        self._started_at_ms: int | None = None
        self._down_since_ms: int | None = None
        self._working_since_s: float | None = None
        self.worker_state: WorkerState | None = None
        """What the process reported last; None if it runs no functions."""
        self.failures = 0
        """Crashes and failed starts in a row."""
        self._restarts = 0
        self._reason = ""
        self._abort_reason = ""
        self.was_killed = False
        """Whether a signal ended the last run, in contrast to an error of the process."""
        self._state_changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._restart_task: asyncio.Task[None] | None = None

    def status(self) -> control.ProcessStatus:
        """Returns the state, pid and restart count of the process, as `sixfold status` shows them."""
        return control.ProcessStatus(
            name=self.spec.name,
            state=self.state.value,
            pid=self._process.pid if self._process else None,
            started_at_ms=self._started_at_ms,
            down_since_ms=self._down_since_ms,
            restarts=self._restarts,
            reason=self._reason,
            log=str(self._log or ""),
            crashes=0 if self.was_killed else self.failures,
            unready_reason=self._find_unready_reason(),
            functions=self.spec.functions,
        )

    @property
    def is_in_crash_loop(self) -> bool:
        """Whether the process has crashed repeatedly, and has not recovered yet."""
        return self.failures >= CRASH_LOOP_FAILURES and self._measure_working_s() < self._policy.steady_s

    def _find_unready_reason(self) -> str:
        if self.is_in_crash_loop:
            return f"has crashed {self.failures} times in a row: {self._reason}"
        if self.failures and self._measure_working_s() < self._policy.unready_s:
            return f"has crashed: {self._reason}"
        if self.state is ChildState.RUNNING and self.worker_state is WorkerState.JOINING:
            return "has not joined its group and restored its tables yet"
        return ""

    def _measure_working_s(self) -> float:
        """Returns how long the current process has run, without the time of its first join."""
        return 0.0 if self._working_since_s is None else self._clock.monotonic() - self._working_since_s

    async def start(self, *, crashes_max: int | None = None) -> None:
        """Starts the process if it is not running. Returns when it is ready, or has completed its work.

        A process that crashes during its start is restarted without a limit. After `crashes_max` crashes, this call
        raises ControlError, but the restarts continue in the background.
        """
        if self.state is ChildState.STOPPING:
            await self.wait_for_state(ChildState.STOPPED)
        self.apply(ChildEvent.START)
        crashes = 0
        while self.state not in (ChildState.RUNNING, ChildState.STOPPED):
            crashes += self.state is ChildState.WAITING
            if crashes == crashes_max:
                raise control.ControlError(f"{self.spec.name} does not start; retries continue: {self._reason}")
            await self._state_changed.wait()

    async def stop(self) -> None:
        """Stops the process and waits for its end. Kills it if it has not ended within its stop timeout."""
        self.apply(ChildEvent.STOP)
        while self.state is not ChildState.STOPPED:
            await self._state_changed.wait()
            self.apply(ChildEvent.STOP)  # an earlier `start` that waited for the end has started it again

    def kill(self) -> None:
        """Kills the process."""
        self.apply(ChildEvent.STOP)
        self._signal(signal.SIGKILL)

    def abort(self, reason: str) -> None:
        """Kills the process. That counts as a crash, so it is restarted."""
        self._abort_reason = reason
        self._signal(signal.SIGKILL)

    async def wait_for_state(self, *states: ChildState) -> None:
        """Waits until the process is in one of `states`."""
        while self.state not in states:
            await self._state_changed.wait()

    async def close(self) -> None:
        """Cancels this object's remaining asyncio tasks. Call it after the child process has ended."""
        await cancel_and_wait(*self._tasks)

    def apply(self, event: ChildEvent) -> None:
        """Moves the child process to its next state for `event`.

        Also does what that transition requires, such as starting or terminating the process.
        """
        before = self.state
        self.state, action = step(before, event)
        if action is ChildAction.SPAWN:
            self._cancel_wait()
            self._start_task(self._supervise_run())
        elif action is ChildAction.TERMINATE:
            self._start_task(self._terminate())
        elif action is ChildAction.SCHEDULE:
            wait_s = compute_delay_s(self._policy, self.failures, self._rng)
            structlog.get_logger().warning(
                "a process ended unexpectedly and will be restarted",
                action="process_restarts",
                name=self.spec.name,
                reason=self._reason,
                wait_s=round(wait_s, 3),
                failures=self.failures,
            )
            self._restart_task = self._start_task(self._restart_after(wait_s))
        elif action is ChildAction.CANCEL:
            self._cancel_wait()
        if self.state is not before:
            state_changed, self._state_changed = self._state_changed, asyncio.Event()
            state_changed.set()
            self._notify()

    def _notify(self) -> None:
        """Calls the `on_change` callback. Its errors must not interrupt the supervision of the process."""
        try:
            self._on_change(self)
        except Exception:
            structlog.get_logger().exception(
                "error in a status listener", action="listener_failed", name=self.spec.name, state=self.state.value
            )

    def _start_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work, name=f"supervise {self.spec.name}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _cancel_wait(self) -> None:
        if self._restart_task is not None:
            self._restart_task.cancel()
            self._restart_task = None

    async def _restart_after(self, wait_s: float) -> None:
        await self._clock.sleep(wait_s)
        self._restart_task = None
        self._restarts += 1
        self.apply(ChildEvent.DUE)

    async def _supervise_run(self) -> None:
        """Runs the process once, notes why it ended, and reports the end to the state machine."""
        self._working_since_s = self._clock.monotonic()
        self.worker_state = None
        self._started_at_ms = clocks.now_ms(self._clock)
        self._abort_reason = ""
        end_event = ChildEvent.EXITED
        try:
            code = await self._run()
            self.was_killed = code < 0
        except Exception as error:
            self._signal(signal.SIGKILL)  # it must not run without supervision
            self._reason = f"cannot start: {error}"
            self.failures += 1
        else:
            if self.state is ChildState.STOPPING:
                self._reason = "stopped"
                self.failures = 0
            elif code == entrypoint.FINISHED_CODE:
                self._reason = self._describe_finish()
                self.failures = 0
                end_event = ChildEvent.FINISHED
            else:
                self._reason = self._describe_exit(code)
                self.failures = count_failures_after(self._policy, self.failures, self._measure_working_s())
        if self.failures <= 1:
            self._down_since_ms = clocks.now_ms(self._clock)
        self._process = None
        self._working_since_s = None
        self.apply(end_event)

    async def _run(self) -> int:
        """Runs the process and returns its exit code. Raises OSError if it cannot be started."""
        supervisor_end, child_end = socket.socketpair()
        with supervisor_end:
            with child_end:
                self._process = await self._spawn(child_end)
            self._notify()
            if self.state is ChildState.STOPPING:
                self._signal(signal.SIGTERM)
            monitor_task = self._start_task(self._monitor(supervisor_end))
            code = await self._process.wait()
            await cancel_and_wait(monitor_task)
            return code

    async def _spawn(self, child_end: socket.socket) -> spawn.ChildProcess:
        descriptors = {startup_values.Key.LIFELINE_FD: child_end.fileno()}
        if self.spec.listens and self._listen is not None:
            descriptors[startup_values.Key.LISTEN_FD] = self._listen.fileno()
        environment = startup_values.add(self._environment, {startup_values.Key.NAME: self.spec.name})
        with contextlib.ExitStack() as stack:
            output = 1
            error_output = 2
            if self._log is None:
                startup_values.update(environment, {startup_values.Key.TERMINAL: "yes"})
            else:
                self._log.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
                output = error_output = os.open(self._log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
                stack.callback(os.close, output)
                # a process that crashes before its first log message never rotates its log
                if os.fstat(output).st_size > logs.BYTES_MAX:
                    os.ftruncate(output, 0)
            launch = spawn.Launch(
                name=self.spec.name,
                command=self.spec.command,
                environment=environment,
                output=output,
                errors=error_output,
                descriptors=descriptors,
            )
            return await self._spawner.spawn(launch)

    async def _monitor(self, supervisor_end: socket.socket) -> None:
        if not await supervisor_channel.wait_until_ready(supervisor_end):
            return
        self.apply(ChildEvent.READY)
        is_unresponsive = await supervisor_channel.wait_until_unresponsive(supervisor_end, self._on_worker_state)
        if is_unresponsive and self.state is ChildState.RUNNING:
            structlog.get_logger().error(
                "killing a process that stopped responding: its event loop is blocked",
                action="process_silent",
                name=self.spec.name,
                silent_s=supervisor_channel.HEARTBEAT_TIMEOUT_S,
            )
            self.abort(f"its event loop was blocked for {supervisor_channel.HEARTBEAT_TIMEOUT_S:g} s")

    def _on_worker_state(self, state: WorkerState) -> None:
        if self.worker_state is None:
            self._working_since_s = None
        if self._working_since_s is None and state is not WorkerState.JOINING:
            self._working_since_s = self._clock.monotonic()
        self.worker_state = state

    async def _terminate(self) -> None:
        self._signal(signal.SIGTERM)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._policy.stop_s):
                await self.wait_for_state(ChildState.STOPPED)
        if self.state is ChildState.STOPPING:
            structlog.get_logger().warning(
                "killing a process that did not stop in time", action="process_killed", name=self.spec.name
            )
            self._signal(signal.SIGKILL)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)

    def _describe_exit(self, code: int) -> str:
        if self._abort_reason:
            return f"killed: {self._abort_reason}"
        return self._explain(code) or describe_exit(code, self._read_last_log_line())

    def _describe_finish(self) -> str:
        """Describes a process that must not be restarted, with the error that it has logged."""
        if self._log is not None:
            with contextlib.suppress(OSError):
                for line in reversed(logs.read_last_lines(self.spec.name, self._log, _FINISH_LINES, lambda _: True)):
                    fields = line.fields or {}
                    if fields.get("action") == "starts":
                        break
                    if fields.get("action") == "failed":
                        return f"stopped for good: {str(fields.get('error'))[:_TAIL_BYTES]}"
        return "stopped for good; see its log"

    def _read_last_log_line(self) -> str:
        """The last line of the process's log; empty if it writes to the terminal."""
        if self._log is None:
            return ""
        try:
            with self._log.open("rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
                lines = file.read().decode(errors="replace").split("\n")
        except OSError:
            return ""
        return next((line.strip() for line in reversed(lines) if line.strip()), "")


def describe_exit(code: int, last_line: str) -> str:
    """Describes the end of a process by its exit code and by the last line of its log, which is truncated."""
    error = find_error(last_line)
    if code <= 0 or not error:
        return commands.describe_exit(code)
    if len(error) > _REASON_CHARS:
        error = f"{error[:_REASON_CHARS].rsplit(' ', 1)[0]} … (the rest is in its log)"
    return f"{commands.describe_exit(code)}: {error}"


def find_error(line: str) -> str:
    """Returns a line of plain text as it is. Of an entry of a JSON log, returns the error if it has one."""
    try:
        entry = json.loads(line)
    except ValueError, RecursionError:
        return line
    if not isinstance(entry, dict):
        return line
    if entry.get("level") in ("debug", "info", "warning"):
        return ""
    return str(entry.get("error") or entry.get("event") or line)
