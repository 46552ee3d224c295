"""Supervises one worker of a released function. `supervisor/child.py` decides when it is started and stopped."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from sixfold.bus.base import BusError, BusUnavailableError
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.process import Process
from sixfold.supervisor import spawn, startup_values
from sixfold.supervisor.child import Child, ChildEvent, ChildState, describe_exit
from sixfold.supervisor.entrypoint import FINISHED_CODE
from sixfold.supervisor.plan import ProcessSpec
from sixfold.worker.control import settings
from sixfold_functions.serverless.desired import WorkerSpec
from sixfold_functions.serverless.host.fork_server import ForkedChild, ForkServer, ForkServerPool, StartError
from sixfold_functions.serverless.host.members import Members
from sixfold_functions.serverless.host.output import append_line
from sixfold_functions.serverless.host.reports import end_reports
from sixfold_functions.serverless.isolation.launches import Launch, VariablesError
from sixfold_functions.serverless.load import Load
from sixfold_functions.serverless.model import WorkerStatus
from sixfold_functions.serverless.sandboxed.protocol import Failed, Retire, WorkerArguments, WorkerMessage

PREFIX = "released"
"""Worker processes and their logs are named `released.FUNCTION.SLOT`, and in a pod `released.POD.SLOT`."""
CRASH_LOOP = 3
"""After this many failures in a row, a worker is a problem of its function."""
OUTAGE_STARTS_MAX = 8
"""Replaces `CRASH_LOOP` while the bus or KMS is unavailable. With their timeouts, this outlasts the loss of a broker."""
_ENTRY = "sixfold_functions.serverless.sandboxed.worker:main"
_REASON_CHARS_MAX = 1000
_STATES: dict[ChildState, Literal["starting", "running", "stopping", "waiting", "halted"]] = {
    ChildState.STARTING: "starting",
    ChildState.RUNNING: "running",
    ChildState.STOPPING: "stopping",
    ChildState.WAITING: "waiting",
    ChildState.STOPPED: "halted",
}


@dataclass
class _Run:
    """One process of a worker. It has ended when everything that belongs to it is released."""

    forked: ForkedChild
    task: asyncio.Task[int]

    @property
    def pid(self) -> int:
        return self.forked.pid

    @property
    def returncode(self) -> int | None:
        return self.forked.returncode

    def send_signal(self, number: int, /) -> None:
        self.forked.send_signal(number)

    async def wait(self) -> int:
        return await self.task


class Worker:
    """A worker that is restarted after each crash, until `retire` is called."""

    def __init__(
        self,
        process: Process,
        pool: ForkServerPool,
        members: Members,
        spec: WorkerSpec,
        prefix: str,
        slot: int,
        timeout_s: float,
        on_change: Callable[[], None],
        on_load: Callable[[WorkerSpec], None],
    ) -> None:
        """Starts the worker. No other worker with this `prefix` may have the number `slot`.

        `timeout_s` is the longest time limit of a call in any worker of the function.
        """
        self.spec = spec
        self.slot = slot
        self.name = f"{prefix}.{slot}"
        self.has_been_ready = False
        self.load: Load | None = None
        """The last report of its running process."""
        self._on_load = on_load
        self._process = process
        self._pool = pool
        self._members = members
        self._on_change = on_change
        self._retired = asyncio.Event()
        self._timeout_s = timeout_s
        self._has_process = False
        self._crashes = 0
        self._has_outage = False
        """Whether the current start has failed for lack of the bus or KMS. That says nothing about the version."""
        self._failures_max = CRASH_LOOP
        self._error = ""
        self._last_line = ""
        self.child = Child(
            ProcessSpec(name=self.name, command=()),
            log=None,
            clock=process.clock,
            rng=random.Random(),  # noqa: S311 (spreads restarts, guards nothing)
            environment={},
            spawner=self,
            on_change=self._on_child_change,
            explain=lambda code: self._error or describe_exit(code, self._last_line),
        )
        self.child.apply(ChildEvent.START)

    @property
    def is_running(self) -> bool:
        return self.child.state is ChildState.RUNNING

    @property
    def is_retired(self) -> bool:
        return self._retired.is_set()

    @property
    def has_ended(self) -> bool:
        """Whether no process runs, and none will be started: it was retired, or has stopped for good."""
        return self.child.state is ChildState.STOPPED

    def retire(self) -> None:
        """Asks the worker to finish its current work and to end. Unless the host stops, no call is cancelled."""
        was_retired = self.is_retired
        self._retired.set()
        if self._process.stopping.is_set() or not self._has_process:
            self.child.apply(ChildEvent.STOP)
        if not was_retired:
            self._on_change()

    async def close(self) -> None:
        """Waits for the worker's tasks. Call it when the worker has ended."""
        await self.child.close()

    def get_status(self) -> WorkerStatus:
        status = self.child.status()
        reason = ((self._error if self.has_ended else "") or status.reason)[:_REASON_CHARS_MAX]
        return WorkerStatus(
            process=self.name,
            version_id=self.spec.version.id,
            number=self.spec.version.number,
            revision=self.spec.revision,
            is_canary=self.spec.is_canary,
            state="stopping" if self.is_retired else _STATES[self.child.state],
            pid=status.pid,
            crashes=self._crashes,
            reason=reason,
            problem=self._find_problem(reason),
        )

    def _find_problem(self, reason: str) -> str:
        """Returns why the worker does no work, if another restart is unlikely to help; otherwise an empty string."""
        if self.is_running or self.is_retired:
            return ""
        number = self.spec.version.number
        if self.has_ended:
            return f"version {number} has stopped for good: {reason}"
        if self.child.failures >= self._failures_max:
            verb = "keeps crashing" if self.has_been_ready else "does not start"
            return f"version {number} {verb}: {reason.removeprefix('cannot start: ')}"
        return ""

    def _on_child_change(self, child: Child) -> None:
        self.has_been_ready |= child.state is ChildState.RUNNING
        if child.state is ChildState.WAITING:
            self._failures_max = OUTAGE_STARTS_MAX if self._has_outage else CRASH_LOOP
            if not self._has_outage:
                self._crashes += 1
            if self._pool.log_dir is not None:  # otherwise `Child` has written to the same log
                append_line(self._pool.log_dir, self.name, f"will be restarted: {child.status().reason}")
        self._on_change()

    async def spawn(self, launch: spawn.Launch) -> spawn.ChildProcess:
        """Forks a process for `Child`. Raises SixfoldError and OSError."""
        self._error = self._last_line = ""
        async with contextlib.AsyncExitStack() as stack:
            server = await self._unless_retired(stack)
            forked = await server.start(
                entry=_ENTRY,
                argument=self._build_arguments(server),
                name=self.name,
                variables=startup_values.add(launch.environment, self._members.build_startup_values(self.slot)),
                descriptors=launch.descriptors,
            )
            self._has_process = True
            return _Run(
                forked, asyncio.create_task(self._follow(forked, server.launch, stack.pop_all()), name=self.name)
            )

    async def _unless_retired(self, stack: contextlib.AsyncExitStack) -> ForkServer:
        """Returns the fork server, which `stack` releases. A stop does not wait for its installation or import."""

        async def acquire() -> ForkServer:
            server = await stack.enter_async_context(self._pool.acquire(self.spec.version))
            await self._members.remove_ended()
            return server

        tasks = acquiring, _ = asyncio.create_task(acquire()), asyncio.create_task(self._retired.wait())
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(*tasks)
        if self.is_retired:
            raise StartError("it is no longer needed")
        self._has_outage = _is_outage(acquiring.exception())
        return acquiring.result()

    def _build_arguments(self, server: ForkServer) -> WorkerArguments:
        return WorkerArguments(
            function=self.spec.declaration.name,
            version_id=self.spec.version.id,
            placement=self.spec.placement,
            stops_at_dead_letter=self.spec.stops_at_dead_letter,
            timeout_s=self._timeout_s,
            start_offsets=self.spec.declaration.start_offsets,
            module_file=server.module_file,
            data_dir=os.fspath(server.launch.data_dir),
            bus_url=server.launch.bus_url,
        )

    async def _follow(self, forked: ForkedChild, launch: Launch, lease: contextlib.AsyncExitStack) -> int:
        """Handles the messages of a process until it ends. Returns its exit code."""
        async with lease:
            lease.push_async_callback(forked.close)
            retirement = asyncio.create_task(self._send_retirement(forked), name=f"retirement of {self.name}")
            lease.callback(retirement.cancel)
            with contextlib.suppress(ValueError):  # the user's code can write to the channel
                while (message := await forked.channel.receive(WorkerMessage)) is not None:
                    self._on_message(message)
            code = await forked.wait()
        self.load = None
        self._last_line = launch.hide_variables(forked.output.last_line)
        self._error = forked.limit.reason or launch.hide_variables(self._error)
        self._members.mark_ended(self.slot)
        with contextlib.suppress(BusError):  # the next start of a worker tries again
            await self._members.remove_ended()
        if code not in (0, FINISHED_CODE):
            await end_reports(self._process, lambda name: name == self.name)
        self._has_process = False
        if self.is_retired:
            self.child.apply(ChildEvent.STOP)
        return code

    async def _send_retirement(self, forked: ForkedChild) -> None:
        await self._retired.wait()
        with contextlib.suppress(OSError):
            await forked.channel.send(Retire())
        await self._process.clock.sleep(settings.DEFAULT.fit_to_calls(self._timeout_s).release_s)
        self.child.apply(ChildEvent.STOP)

    def _on_message(self, message: WorkerMessage) -> None:
        if isinstance(message, Failed):
            self._error = message.reason[:_REASON_CHARS_MAX]
            self._has_outage = message.is_outage and not self.is_running
        elif isinstance(message, Load) and self.is_running:
            self.load = message
            self._on_load(self.spec)


def _is_outage(error: BaseException | None) -> bool:
    cause = error.__cause__ if isinstance(error, StartError) else error
    if isinstance(cause, VariablesError):
        return cause.code == "ServiceException"
    return isinstance(cause, BusUnavailableError)
