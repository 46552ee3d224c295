"""Runs the whole system: opens the bus, creates topics and credentials, runs all processes.

The supervisor opens the bus first and closes it last. So it owns the log of the embedded bus.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Protocol

import structlog

from sixfold import bus, capability, errors
from sixfold import clock as clocks
from sixfold.files import credentials, system_file
from sixfold.supervisor import control, entrypoint, forkserver, formats, listener, plan, spawn
from sixfold.supervisor.child import Child, Event, Policy
from sixfold.supervisor.control import ControlServer
from sixfold.telemetry import logs
from sixfold.waits import Wait

NAME = "supervisor"
BUS_WAIT_S = 30.0
"""Timeout for the bus at the start of `sixfold up`."""
START_WAIT_S = 60.0
"""Processes that are not ready after this time are reported. Retries continue."""
_OWN_VARIABLES = ("SIXFOLD_DATA_DIR", "SIXFOLD_BUS", "SIXFOLD_APP")


class Watch(Protocol):
    """Callbacks by which the supervisor reports the start and stop of processes to the command line."""

    def changed(self, status: control.SystemStatus) -> None:
        """Called when a process has changed its state."""

    def started(self, status: control.SystemStatus) -> None:
        """Called once, when all processes are ready or have failed."""

    def stopping(self) -> None:
        """Called when the system is asked to stop."""


class Supervisor:
    """Runs the system for `sixfold up`: opens the bus, starts all processes, and restarts those that crash."""

    def __init__(
        self,
        settings: plan.Settings,
        known: capability.Catalog,
        *,
        watch: Watch,
        clock: clocks.Clock | None = None,
        rng: random.Random | None = None,
        policy: Policy | None = None,
        first: spawn.ForkServer | None = None,
    ) -> None:
        """Creates the supervisor.

        `first` is a running fork server, the process from which the other processes are forked. Without `first`, the
        supervisor starts one.
        """
        self._settings = settings
        self._known = known
        self._watch = watch
        self._clock = clock or clocks.SystemClock()
        self._rng = rng or random.Random()  # noqa: S311 (jitter, no secret)
        self._policy = policy
        self._children: dict[str, Child] = {}
        self._opened: bus.Bus | None = None
        self._listen: socket.socket | None = None
        self._gateway_url = ""
        self._environment = _environment()
        self._folder = settings.data_dir / logs.FOLDER
        self._spawner = spawn.ForkSpawner(
            self._environment, _log(settings), modules=_modules(settings), only=settings.only, first=first
        )
        self.stopping = asyncio.Event()
        """Set this event to stop the system."""

    async def run(self) -> None:
        """Starts all processes, and stops them when `self.stopping` is set. Raises SixfoldError if the start fails."""
        settings = self._settings
        data_dir = settings.data_dir
        if (data_dir / system_file.RESTORING_FILE).exists():
            raise errors.UsageError(f"the restore of {data_dir} has not finished; run `sixfold restore` again")
        data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(_only_one(data_dir, self._clock))
            await self._former_processes_end()
            listen = stack.enter_context(listener.listening(settings.host, settings.port))
            self._gateway_url = listener.url_of(listen)
            await stack.enter_async_context(self._spawner)
            self._opened = await stack.enter_async_context(self._bus())
            formats.record(data_dir)
            credentials.bootstrap(data_dir)
            self._listen = listen
            await self.plan()
            system_file.write(data_dir, self._system())
            stack.callback(system_file.clear, data_dir)
            await stack.enter_async_context(ControlServer(data_dir, self))
            stack.push_async_callback(self._stop_all)
            stack.push_async_callback(_cancelled, asyncio.create_task(self._start_all()))
            await self.stopping.wait()
            _tell(self._watch.stopping)

    def status(self) -> control.SystemStatus:
        """Returns the system's addresses and the status of each process, as `sixfold status` shows them."""
        return control.SystemStatus(
            pid=os.getpid(),
            bus_url=self._settings.bus_url,
            gateway_url=self._gateway_url,
            data_dir=str(self._settings.data_dir),
            processes=tuple(child.status() for child in self._children.values()),
        )

    async def start(self, names: Sequence[str]) -> None:
        """Starts the processes with the given names or name prefixes. Returns when they are ready.

        Raises UsageError for an unknown name, and ControlError if a process crashes repeatedly.
        """
        if not all(name in self._children for name in names):
            await self.plan()
        chosen = control.matching(names, list(self._children))
        await asyncio.gather(*(self._children[name].start(crashes_max=control.CRASHES_MAX) for name in chosen))

    async def stop(self, names: Sequence[str]) -> None:
        """Stops the processes that `names` select. Returns when they have ended. Raises UsageError for an unknown name."""
        await asyncio.gather(*(self._children[name].stop() for name in control.matching(names, list(self._children))))

    async def remove(self, names: Sequence[str]) -> None:
        """Stops the processes with exactly these names and forgets them. Ignores unknown names."""
        for name in names:
            if child := self._children.get(name):
                await child.stop()
                self._children.pop(name, None)
                await child.close()

    def kill(self) -> None:
        """Kills all processes."""
        for child in self._children.values():
            child.kill()

    async def plan(self) -> None:
        """Works out which processes the system needs now, and adds the missing ones to its list. Starts none."""
        assert self._opened is not None
        services = [service for each in self._known.capabilities for service in each.services]
        current = {
            service.name: await capability.resolve(service.current)(self._opened, self._known.registry)
            for service in services
            if service.current is not None
        }
        for spec in plan.plan(
            self._known.capabilities, self._settings, current, plan.apart(self._known.user_functions)
        ):
            if spec.name not in self._children:
                self._children[spec.name] = Child(
                    spec,
                    log=self._folder / f"{spec.name}.log",
                    clock=self._clock,
                    rng=self._rng,
                    environment=self._environment,
                    listen=self._listen,
                    policy=self._policy,
                    spawner=self._spawner,
                    changed=self._changed,
                )

    @contextlib.asynccontextmanager
    async def _bus(self) -> AsyncIterator[bus.Bus]:
        """Opens the bus and creates all topics."""
        url, data_dir = self._settings.bus_url, self._settings.data_dir
        async with contextlib.AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(BUS_WAIT_S):
                    opened = bus.open_bus(url, data_dir=data_dir, clock=self._clock)
                    opened = await stack.enter_async_context(opened)
            except TimeoutError:
                raise bus.BusUnavailableError(
                    f"no bus responds at {url} within {BUS_WAIT_S:g} s; check the address and that Kafka is "
                    "running there, or omit --bus to use the embedded bus"
                ) from None
            await opened.create_topics(self._known.topics_to_make(await opened.topics()))
            yield opened

    async def _former_processes_end(self) -> None:
        """Waits until the processes of the previous supervisor have ended.

        If that supervisor was killed, its processes may still run. They notice its death and end by themselves.
        """
        former = system_file.read(self._settings.data_dir)
        for name in former.processes if former else ():
            lock = entrypoint.locked(self._settings.data_dir, name, self._clock, wait_s=entrypoint.LOCK_WAIT_S)
            with Wait(f"waiting for {name} of the previous system to end"):
                async with lock:
                    continue

    def _changed(self, child: Child) -> None:
        data_dir = self._settings.data_dir
        try:
            system_file.write(data_dir, self._system())
        except OSError as error:
            structlog.get_logger().warning(
                "cannot write the list of processes; other commands see an outdated one",
                action="system_file_failed",
                file=str(data_dir / system_file.FILE),
                error=str(error),
            )
        status = self.status()
        structlog.get_logger().info(
            "process", action="process_changed", name=child.spec.name, state=child.state.value, pid=child.status().pid
        )
        _tell(lambda: self._watch.changed(status))

    def _system(self) -> system_file.System:
        pids = {child.spec.name: pid for child in self._children.values() if (pid := child.status().pid) is not None}
        return system_file.System(
            pid=os.getpid(),
            bus_url=self._settings.bus_url,
            gateway_url=self._gateway_url,
            processes=pids,
            functions=self._known.declared,
        )

    async def _start_all(self) -> None:
        # No time limit: without the root key, this zone's functions would reject their share of all zones' requests.
        await asyncio.gather(*(child.start() for child in self._children.values() if child.spec.stage < 0))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_WAIT_S):
                for stage in sorted({child.spec.stage for child in self._children.values()}):
                    await asyncio.gather(
                        *(_try_start(child) for child in self._children.values() if child.spec.stage == stage)
                    )
        # If a stage does not get ready, later ones are started anyway and wait for it themselves.
        for child in self._children.values():
            child.apply(Event.START)
        _tell(lambda: self._watch.started(self.status()))

    async def _stop_all(self) -> None:
        for stage in sorted({child.spec.stage for child in self._children.values()}, reverse=True):
            await asyncio.gather(*(child.stop() for child in self._children.values() if child.spec.stage == stage))
        for child in list(self._children.values()):
            await child.close()


async def _try_start(child: Child) -> None:
    """Starts a process. Returns when it is ready, or has crashed so often that waiting is useless."""
    with contextlib.suppress(control.ControlError):
        await child.start(crashes_max=control.CRASHES_MAX)


def fork_server(settings: plan.Settings) -> spawn.ForkServer | None:
    """Starts a supervisor's first fork server, which creates the other processes. Returns None if this is impossible.

    The server is a fork of this process. So call this function before opening files or importing the user's apps,
    because forked processes inherit both.
    """
    return forkserver.fork_server(_environment(), _log(settings), modules=_modules(settings), only=settings.only)


def _environment() -> dict[str, str]:
    """Environment variables of the system's processes."""
    return {name: value for name, value in os.environ.items() if name not in _OWN_VARIABLES}


def _log(settings: plan.Settings) -> Path:
    return settings.data_dir / logs.FOLDER / f"{spawn.FORKSERVER}.log"


def _modules(settings: plan.Settings) -> tuple[str, ...]:
    return (*spawn.GATEWAY, *bus.modules_of(settings.bus_url))


def _tell(told: Callable[[], None]) -> None:
    """Calls the progress callback `told`. Ignores OSError, so that a full disk does not stop the supervisor."""
    with contextlib.suppress(OSError):
        told()


@contextlib.asynccontextmanager
async def _only_one(data_dir: Path, clock: clocks.Clock) -> AsyncIterator[None]:
    async with contextlib.AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(entrypoint.locked(data_dir, NAME, clock, wait_s=0.0))
        except entrypoint.AlreadyRunsError as error:
            raise entrypoint.AlreadyRunsError(
                f"Sixfold is already running on {data_dir}, with pid {error.holder}; stop it with `sixfold "
                "down`, or choose another --data-dir",
                holder=error.holder,
            ) from error
        yield


async def _cancelled(task: asyncio.Task[None]) -> None:
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
