"""Decides when the processes of `sixfold run` in a Kubernetes pod join and leave their consumer groups.

Kubernetes replaces a lost pod with one of another name, and it keeps an unready pod running. An unready pod gets no HTTP
requests, but it gets events. So a pod follows three rules:

1. A new member joins only after the session of a lost one has ended. A rebalance would wait for that member, and all
   partitions would pause.
2. A process in a crash loop leaves its groups until its restart.
3. A new pod is on probation. If a function halts or is in a crash loop then, and other pods run, the pod is rejected.
   It is never ready again, and runs its functions only while no other pod does.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Mapping, Sequence
from typing import Self

import msgspec
import structlog

from sixfold.bus.base import Bus, BusError
from sixfold.concurrency.tasks import cancel_and_wait, race
from sixfold.machine import clock as clocks
from sixfold.process import WorkerState
from sixfold.supervisor import container_memory, control
from sixfold.supervisor.child import Child, ChildEvent, ChildState

PROBATION_S = 60.0
"""The probation ends after all functions have worked for this long. It must outlast `minReadySeconds`."""
PROBATION_INTERVAL_S = 0.25
REJECTED_INTERVAL_S = 3.0
"""Average interval at which a rejected pod looks for other pods."""
BUS_TIMEOUT_S = 5.0


class PodMembers:
    """The processes of a pod, as members of their groups. When the block ends, they must have ended."""

    def __init__(self, groups: Mapping[Child, Sequence[str]], bus: Bus, clock: clocks.Clock, join_at_s: float) -> None:
        """`groups` has the groups of each process. `join_at_s` is the pod's start plus the session timeout."""
        self._groups = groups
        self._children = list(groups)
        self._bus = bus
        self._clock = clock
        self._join_at_s = join_at_s
        self._unready_reason = ""
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [
            asyncio.create_task(self._watch_crashes(child), name=f"watch {child.spec.name}") for child in self._children
        ]
        enforcement = container_memory.enforce_limit(self._clock, lambda: self._children)
        self._tasks.append(asyncio.create_task(enforcement, name="enforce the memory limit"))
        return self

    async def __aexit__(self, *error: object) -> None:
        await cancel_and_wait(*self._tasks)
        await asyncio.gather(*map(self._remove, self._children))  # one that was killed has not left

    def list_processes(self) -> list[control.ProcessStatus]:
        """Returns the status of each process, with the reason why the whole pod is not ready, if there is one."""
        statuses = [child.status() for child in self._children]
        if not self._unready_reason:
            return statuses
        return [msgspec.structs.replace(status, unready_reason=self._unready_reason) for status in statuses]

    async def wait_for_lost_members(self) -> None:
        """Waits until the groups have removed each member that was lost before this pod started.

        Kafka does not tell whether a member is alive. Returns immediately if the groups have no other members, or still
        have those of this pod: a restarted container gets its partitions back without a rebalance.
        """
        members = await self._list_members() or []
        wait_s = self._join_at_s - self._clock.monotonic()
        if not members or any(map(self._is_own, members)) or wait_s <= 0:
            return
        structlog.get_logger().info(
            "waiting until the session of any lost pod has ended", action="pod.waiting", wait_s=round(wait_s, 1)
        )
        self._unready_reason = "waits until the session of any lost pod has ended"
        await self._clock.sleep(wait_s)
        self._unready_reason = ""

    async def run_probation(self) -> None:
        """Returns when the pod has passed its probation, or when all processes have ended and no other pod runs.

        Never returns if the pod is rejected.
        """
        working_since_s = self._clock.monotonic()
        while self._clock.monotonic() - working_since_s < PROBATION_S:
            await self._clock.sleep(PROBATION_INTERVAL_S)
            if not all(map(_is_working, self._children)):
                working_since_s = self._clock.monotonic()
            failure = next(filter(None, map(_describe_failure, self._children)), "")
            if not failure:
                continue
            if await self._has_other_members():
                await self._run_rejected(failure)
            if all(child.state is ChildState.STOPPED for child in self._children):
                return
            await self._clock.sleep(REJECTED_INTERVAL_S)
        structlog.get_logger().info("the pod has passed its probation", action="pod.proven")

    async def _run_rejected(self, failure: str) -> None:
        structlog.get_logger().error(
            "this new pod is rejected, and leaves all partitions to the other pods; undo the rollout or delete the pod",
            action="pod.rejected",
            reason=failure,
        )
        self._unready_reason = f"is in a rejected pod: {failure}"
        while True:
            await asyncio.gather(*map(self._stop, self._children))
            await self._wait_for_other_members(are_present=False)
            structlog.get_logger().warning("no other pod runs, so this rejected pod continues", action="pod.resumed")
            for child in self._children:
                child.apply(ChildEvent.START)
            await self._wait_for_other_members(are_present=True)

    async def _wait_for_other_members(self, *, are_present: bool) -> None:
        rng = random.Random()  # noqa: S311 (keeps two rejected pods from acting in step, guards nothing)
        while True:
            await self._clock.sleep(REJECTED_INTERVAL_S * rng.uniform(0.5, 1.5))
            if await self._has_other_members() is are_present:
                return

    async def _watch_crashes(self, child: Child) -> None:
        while True:
            await child.wait_for_state(ChildState.WAITING)
            if child.is_in_crash_loop:
                # Its successor has the same name, and joins after it is running.
                await race(self._remove(child), child.wait_for_state(ChildState.RUNNING))
            await child.wait_for_state(ChildState.RUNNING)

    async def _stop(self, child: Child) -> None:
        await child.stop()
        await self._remove(child)

    async def _remove(self, child: Child) -> None:
        """Removes an ended process from its groups. If that fails, its session ends a little later."""
        with contextlib.suppress(BusError, TimeoutError):
            async with asyncio.timeout(BUS_TIMEOUT_S):
                for group in self._groups[child]:
                    await self._bus.remove_members(group, _format_member_prefix(child))

    async def _has_other_members(self) -> bool | None:
        """Whether another pod is in one of the groups; None if the bus does not tell."""
        members = await self._list_members()
        return None if members is None else not all(map(self._is_own, members))

    async def _list_members(self) -> list[str] | None:
        """Returns the members of all groups; None if the bus does not tell."""
        names = {group for groups in self._groups.values() for group in groups}
        with contextlib.suppress(BusError, TimeoutError):
            async with asyncio.timeout(BUS_TIMEOUT_S):
                return [member for group in sorted(names) for member in await self._bus.list_members(group)]
        return None

    def _is_own(self, member: str) -> bool:
        return any(member.startswith(_format_member_prefix(child)) for child in self._children)


def _format_member_prefix(child: Child) -> str:
    """Kafka's id of a static member is its name, a dash and a UUID."""
    return f"{child.spec.name}-"


def _is_working(child: Child) -> bool:
    is_unready = child.state is not ChildState.RUNNING or child.status().unready_reason
    return not is_unready and child.worker_state is not WorkerState.HALTED


def _describe_failure(child: Child) -> str:
    """Returns why a process fails the probation of its pod; empty if it does not."""
    if child.is_in_crash_loop:
        return f"{child.spec.name} {child.status().unready_reason}"
    if child.state is ChildState.STOPPED or child.worker_state is WorkerState.HALTED:
        return f"{child.spec.name} has halted"
    return ""
