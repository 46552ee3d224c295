"""When the processes of a pod join and leave their groups, on virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, cast

from sixfold.bus.base import Bus, BusUnavailableError
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.process import WorkerState
from sixfold.supervisor import entrypoint, pod
from sixfold.supervisor.child import Child, ChildEvent, ChildState
from sixfold.supervisor.plan import ProcessSpec
from sixfold.testing import simulation

SESSION_S = 12.0
OTHER = "other-1"


class Groups:
    """The members of all groups. One that crashes stays, as on Kafka."""

    def __init__(self, *members: str) -> None:
        self.members = set(members)
        self.is_available = True

    async def list_members(self, group: str) -> list[str]:
        if not self.is_available:
            raise BusUnavailableError("no broker responds")
        return sorted(self.members)

    async def remove_members(self, group: str, prefix: str) -> None:
        self.members = {member for member in self.members if not member.startswith(prefix)}


class SimulatedChild(Child):
    """Supervises a coroutine instead of a process."""

    def __init__(self, name: str, groups: Groups) -> None:
        spec = ProcessSpec(name=name, command=())
        super().__init__(spec, log=None, clock=simulation.VirtualClock(), rng=random.Random(1), environment={})
        self.groups = groups
        self.restore_s = 1.0
        self.is_broken = False
        self.exit_codes: asyncio.Queue[int] = asyncio.Queue()

    async def _run(self) -> int:
        member = f"{self.spec.name}-1"
        await asyncio.sleep(0.5)
        self.apply(ChildEvent.READY)
        self._on_worker_state(WorkerState.JOINING)
        await asyncio.sleep(0.1)
        self.groups.members.add(member)
        await asyncio.sleep(self.restore_s)
        self._on_worker_state(WorkerState.WORKING)
        code = 3 if self.is_broken else await self.exit_codes.get()
        if code != 3:
            self.groups.members.discard(member)
        return code

    async def _terminate(self) -> None:
        self.exit_codes.put_nowait(0)


class Pod:
    def __init__(self, *members: str) -> None:
        self.groups = Groups(*members)
        self.accept = SimulatedChild("accept", self.groups)
        self.ship = SimulatedChild("ship", self.groups)
        clock = simulation.VirtualClock()
        groups: dict[Child, list[str]] = {self.accept: ["accept"], self.ship: ["ship"]}
        self.members = pod.PodMembers(groups, cast("Bus", self.groups), clock, clock.monotonic() + SESSION_S)

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[asyncio.Task[None]]:
        """Starts the processes, and yields the task of the probation."""
        async with self.members:
            await asyncio.gather(self.accept.start(), self.ship.start())
            probation = asyncio.create_task(self.members.run_probation())
            try:
                yield probation
            finally:
                await cancel_and_wait(probation)
                await asyncio.gather(self.accept.close(), self.ship.close())

    @property
    def is_ready(self) -> bool:
        return all(status.state == "running" and not status.unready_reason for status in self.members.list_processes())

    async def sample_readiness(self, duration_s: int) -> set[bool]:
        samples = set()
        for _ in range(duration_s):
            await asyncio.sleep(1)
            samples.add(self.is_ready)
        return samples


def on_virtual_time(test: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    @functools.wraps(test)
    def simulate() -> None:
        simulation.run(test())

    return simulate


@on_virtual_time
async def test_only_a_new_member_of_a_group_with_others_waits() -> None:
    loop = asyncio.get_running_loop()
    for members, expected_s in (([], 0.0), ([OTHER], SESSION_S), ([OTHER, "accept-1"], 0.0)):
        started_s = loop.time()
        await Pod(*members).members.wait_for_lost_members()
        assert round(loop.time() - started_s, 1) == expected_s


@on_virtual_time
async def test_a_single_crash_keeps_the_membership_and_fails_readiness_for_a_while() -> None:
    new = Pod(OTHER)
    async with new.run() as probation:
        await asyncio.sleep(10)
        new.accept.exit_codes.put_nowait(3)
        for _ in range(60):
            await asyncio.sleep(0.1)
            assert ("accept-1" in new.groups.members, new.is_ready) == (True, False)
        await probation
        assert new.is_ready


@on_virtual_time
async def test_a_crash_after_a_long_restore_rejects_a_new_pod() -> None:
    new = Pod(OTHER)
    new.accept.restore_s = 2 * pod.PROBATION_S
    new.accept.is_broken = True
    async with new.run():
        assert await new.sample_readiness(600) == {False}
        assert (new.groups.members, new.ship.state) == ({OTHER}, ChildState.STOPPED)


@on_virtual_time
async def test_a_rejected_pod_runs_only_while_no_other_does_and_is_never_ready() -> None:
    new = Pod(OTHER)
    async with new.run():
        await asyncio.sleep(10)
        new.accept.exit_codes.put_nowait(entrypoint.FINISHED_CODE)
        assert await new.sample_readiness(100) == {False}
        new.groups.is_available = False
        await asyncio.sleep(100)
        assert new.groups.members == {OTHER}

        new.groups.is_available = True
        new.groups.members.clear()
        assert await new.sample_readiness(100) == {False}
        assert new.groups.members == {"accept-1", "ship-1"}
        new.groups.members.add(OTHER)
        await asyncio.sleep(10)
        assert new.groups.members == {OTHER}


@on_virtual_time
async def test_the_only_pod_continues_and_recovers_from_a_crash_loop() -> None:
    only = Pod()
    only.accept.is_broken = True
    async with only.run() as probation:
        assert await only.sample_readiness(100) == {False}
        assert only.ship.state is ChildState.RUNNING
        only.accept.is_broken = False
        await probation
        assert only.is_ready


@on_virtual_time
async def test_a_proven_pod_gives_up_only_the_partitions_of_the_function_that_fails() -> None:
    old = Pod(OTHER)
    async with old.run() as probation:
        await probation
        old.accept.is_broken = True
        old.accept.exit_codes.put_nowait(3)
        assert await old.sample_readiness(100) == {False}
        await old.accept.wait_for_state(ChildState.WAITING)
        await asyncio.sleep(0.1)
        assert old.groups.members == {OTHER, "ship-1"}
