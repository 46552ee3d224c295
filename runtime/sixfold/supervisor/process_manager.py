"""The supervisor of `sixfold run` and `sixfold up`: a list of processes, and the commands that start and stop them."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Callable, Mapping, Sequence

from sixfold.machine import clock as clocks
from sixfold.supervisor import control, plan, spawn
from sixfold.supervisor.child import Child, ChildState, RestartPolicy
from sixfold.telemetry import logs


class Supervisor:
    """Supervises the processes that were added to it. `control.serve` can pass commands to it."""

    def __init__(
        self,
        settings: plan.Settings,
        on_change: Callable[[Child], None],
        *,
        has_logs: bool = True,
        policy: RestartPolicy | None = None,
    ) -> None:
        """Without `has_logs`, the processes write to the output of this one, and not to files."""
        self._settings = settings
        self._on_change = on_change
        self._has_logs = has_logs
        self._clock = clocks.SystemClock()
        self._rng = random.Random()  # noqa: S311 (jitter, no secret)
        self._policy = policy
        self._children: dict[str, Child] = {}
        self._stopped_children: set[Child] = set()
        """Those whose last command was a stop. The start of the system leaves them out."""
        self._changed = asyncio.Event()
        self.gateway_url = ""
        self.stopping = asyncio.Event()
        """Set this event to stop all processes."""

    def add(
        self,
        spec: plan.ProcessSpec,
        spawner: spawn.Spawner,
        environment: Mapping[str, str],
        listen: socket.socket | None = None,
    ) -> Child:
        """Adds a process to the list, without starting it."""
        log = self._settings.data_dir / logs.DIRECTORY / f"{spec.name}.log"
        self._children[spec.name] = Child(
            spec,
            log=log if self._has_logs else None,
            clock=self._clock,
            rng=self._rng,
            environment=environment,
            listen=listen,
            policy=self._policy,
            spawner=spawner,
            on_change=self._report_change,
        )
        return self._children[spec.name]

    def _report_change(self, child: Child) -> None:
        self._changed.set()
        self._on_change(child)

    async def plan(self) -> None:
        """Adds the processes that are needed since the start. Only a whole system has any."""

    def status(self) -> control.SystemStatus:
        """Returns the addresses and the status of each process, as `sixfold status` shows them."""
        return control.SystemStatus(
            pid=os.getpid(),
            bus_url=self._settings.bus_url,
            gateway_url=self.gateway_url,
            data_dir=str(self._settings.data_dir),
            processes=tuple(child.status() for child in self._children.values()),
        )

    async def start(self, names: Sequence[str]) -> None:
        """Starts the processes with the given names or name prefixes. Returns when they are ready.

        Raises UsageError for an unknown name, and ControlError if a process crashes repeatedly.
        """
        if not all(name in self._children for name in names):
            await self.plan()
        children = self._select(names)
        self._stopped_children.difference_update(children)
        await asyncio.gather(*(child.start(crashes_max=control.CRASHES_MAX) for child in children))

    async def stop(self, names: Sequence[str]) -> None:
        """Stops the processes that `names` select. Returns when they have ended. Raises UsageError for an unknown name."""
        children = self._select(names)
        self._stopped_children.update(children)
        await stop_in_order(children)

    def _select(self, names: Sequence[str]) -> list[Child]:
        return [self._children[name] for name in control.select_names(names, list(self._children))]

    async def remove(self, names: Sequence[str]) -> None:
        """Stops the processes with exactly these names and forgets them. Ignores unknown names."""
        for name in names:
            if child := self._children.get(name):
                self._stopped_children.add(child)
                await child.stop()
                self._children.pop(name, None)
                self._stopped_children.discard(child)
                await child.close()

    def kill(self) -> None:
        """Kills all processes."""
        for child in self._children.values():
            child.kill()

    async def wait_until_ended(self) -> None:
        """Waits until all processes have ended by themselves. One that a command has stopped can be started again."""
        children = self._children.values()
        while self._stopped_children or any(child.state is not ChildState.STOPPED for child in children):
            self._changed.clear()
            await self._changed.wait()

    async def stop_all(self) -> None:
        """Stops all processes, the last stage first. Returns when they have ended."""
        for stage in sorted({child.spec.stage for child in self._children.values()}, reverse=True):
            await stop_in_order([child for child in self._children.values() if child.spec.stage == stage])
        for child in list(self._children.values()):
            await child.close()


async def stop_in_order(children: Sequence[Child]) -> None:
    """Stops `children` at the same time, except those that must stop after others."""

    async def stop(child: Child) -> None:
        await asyncio.gather(*(stop(other) for other in children if child.spec.is_stopped_after(other.spec)))
        await child.stop()

    await asyncio.gather(*map(stop, children))
