"""The workers of one function: starts the wanted ones, and stops the others when those are ready."""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Callable, Collection, Mapping, Sequence

import structlog
from msgspec.structs import replace

from sixfold.bus.base import BusError, Placement
from sixfold.process import Process
from sixfold.telemetry.metrics import Counters
from sixfold.topics import TICKS
from sixfold_functions.serverless.desired import WorkerSpec, Workload, build_predecessor
from sixfold_functions.serverless.host.autoscaler import Autoscaler, create_counters
from sixfold_functions.serverless.host.platform import Platform, WorkerInfo, Workers
from sixfold_functions.serverless.host.waker import Waker
from sixfold_functions.serverless.host.worker_count import Room, Shortage
from sixfold_functions.serverless.model import FunctionStatus

_RETRY_S = 1.0


class WorkerGroup:
    """Brings the workers of one function to its `Workload`. Call `open`, and then `run`."""

    _workers: Workers

    def __init__(
        self,
        process: Process,
        waker: Waker,
        workload: Workload,
        on_change: Callable[[], None],
        find_shortage: Callable[[str], Shortage],
    ) -> None:
        """`on_change` is called when the result of `get_status` may have changed.

        `find_shortage` returns the worst `shortage` among the functions of an application.
        """
        self.workload = workload
        self.shortage = Shortage.NONE
        self._find_shortage = find_shortage
        self._was_asleep = False
        """Whether the current revision has woken the function."""
        self._may_have_substitutes = True
        self._process = process
        self._on_change = on_change
        self._applied_revision = 0
        self._changed = asyncio.Event()
        self._counters: Counters | None = None
        """The function's metrics, from the start of a sleep until a worker reports them again."""
        self._autoscaler = Autoscaler(process, workload.function, waker, self._changed.set)

    async def open(self, platform: Platform, stored: FunctionStatus | None) -> None:
        """Continues from the status that an earlier host has stored, and with its workers. Raises BusError."""
        self._workers = await platform.open_workers(self.workload.function, self._changed.set, self._on_load)
        counts = _count_active(self._workers.list_states())
        if stored is not None and counts:
            self._applied_revision = stored.applied_revision
        if stored is not None and stored.sleep is not None:
            self._autoscaler.restore(stored.sleep)
        self._autoscaler.update(self.workload.specs, count=max(counts.values(), default=1))

    def update(self, workload: Workload) -> None:
        """Sets what should run. Without specs, all workers stop, and `run` returns."""
        if workload.revision != self.workload.revision:
            self._was_asleep = not self._workers.list_states()
            self._may_have_substitutes = True
        if workload != self.workload:
            placed = _count_active([worker for worker in self._workers.list_states() if not worker.status.lacks_room])
            if workload.must_make_room and not self.workload.must_make_room:
                self._autoscaler.shrink(max(placed.values(), default=0) - 1)
            self.workload = workload
            count = max(placed.values(), default=1) if self.shortage else None
            self._autoscaler.update(workload.specs, count=count)
            self._changed.set()

    def stop(self) -> None:
        self.update(self.workload._replace(specs=(), predecessor=None))
        self._changed.set()  # if the host stops, workers that are retired already must end sooner

    async def run(self) -> None:
        """Follows changes of the workload and of the workers, until no worker is wanted and none is left."""
        while True:
            self._changed.clear()
            try:
                await self._reconcile()
            except BusError as error:
                structlog.get_logger().warning(
                    "the bus has failed; retrying",
                    action="host.waiting",
                    function=self.workload.function,
                    reason=str(error),
                )
                await self._process.clock.sleep(_RETRY_S)
                self._changed.set()
            self._update_counters()
            self._on_change()
            if not (self.workload.specs or self._workers.list_states() or self._changed.is_set()):
                return
            await self._changed.wait()

    def get_status(self, version_problems: Mapping[str, str] | None = None) -> FunctionStatus:
        """`version_problems` has what prevents the work of all workers of a version, by its id."""
        version_problems = version_problems or {}
        workers = self._workers.list_states()
        problems = [worker.status.problem for worker in workers if worker.spec in self.workload.specs]
        statuses = [
            replace(worker.status, problem=worker.status.problem or version_problems.get(worker.status.version_id, ""))
            for worker in workers
        ]
        return FunctionStatus(
            function=self.workload.function,
            application=self.workload.application,
            applied_revision=self._applied_revision,
            wanted_revision=self.workload.revision,
            workers=tuple(statuses),
            sleep=self._autoscaler.sleep,
            problem=next(filter(None, (*problems, *version_problems.values())), ""),
        )

    def get_counters(self) -> Counters | None:
        """Returns what the host reports for the function: that it sleeps, or cannot work. Otherwise returns None."""
        problem = self.get_status().problem
        if not problem or _is_ready(self._workers.list_states(), self._count_wanted()):
            return self._counters
        declaration = self.workload.specs[0].declaration
        topics = [topic for topic in declaration.topics if topic != TICKS.name]
        return Counters(
            declaration.name, halted=problem, topics=topics, dead_letter_topic=declaration.dead_letter_topic
        )

    def _update_counters(self) -> None:
        sleep = self._autoscaler.sleep
        if sleep is not None and sleep.idle is not None:
            self._counters = create_counters(self.workload.function, sleep.idle)
        elif any(worker.is_running for worker in self._workers.list_states()):
            self._counters = None

    def _on_load(self, spec: WorkerSpec) -> None:
        workers = self._workers.list_states()
        loads = [worker.load for worker in workers if worker.spec == spec and worker.load is not None]
        if loads and spec in self.workload.specs:
            is_alone = len(workers) == len(self.workload.specs) == 1
            own_shortage = Shortage.PARTIAL if self.workload.must_make_room else Shortage.NONE
            room = Room(
                missing=sum(worker.status.lacks_room for worker in workers if worker.spec == spec),
                shortage=max(own_shortage, self._find_shortage(self.workload.application)),
            )
            self._autoscaler.add_loads(spec, loads, room, is_alone=is_alone, start_ms=self._workers.start_ms)

    def _count_wanted(self) -> dict[WorkerSpec, int]:
        return {spec: self._autoscaler.count_wanted(spec) for spec in self.workload.specs}

    async def _reconcile(self) -> None:
        if not self._workers.list_states():
            await self._autoscaler.prepare()
        workload = self.workload
        counts = self._count_wanted()
        self.shortage = _measure_shortage(self._workers.list_states(), workload.specs)
        if self._was_asleep and self.shortage:
            self._may_have_substitutes = False  # its predecessor would hold the room that the new version needs
        is_ready = _is_ready(self._workers.list_states(), counts)
        if not is_ready and self._may_have_substitutes:
            counts = self._count_substitutes() | counts
        await self._workers.scale(counts)
        has_outdated = any(worker.spec not in workload.specs for worker in self._workers.list_states())
        if workload.specs and is_ready and not has_outdated and not self._autoscaler.is_waking:
            self._applied_revision = workload.revision

    def _count_substitutes(self) -> dict[WorkerSpec, int]:
        """Returns the workers that keep the partitions which no wanted one has taken, and get back those of one that fails."""
        specs = self.workload.specs
        workers = self._workers.list_states()
        capable = {worker.spec for worker in workers if worker.has_been_ready and worker.status.state != "halted"}
        predecessor = self.workload.predecessor
        if self._applied_revision == self.workload.revision:
            has_lost_canary = len(specs) > 1 and not any(w.has_been_ready for w in workers if w.spec == specs[1])
            predecessor = build_predecessor(specs[0]) if has_lost_canary else None
        version_ids = {spec.version.id for spec in specs}
        counts = {
            spec: count
            for spec, count in _count_active(workers).items()
            if spec not in specs and (spec in capable or spec == predecessor)
            if not spec.is_canary or spec.version.id in version_ids  # otherwise it was rolled back
        }
        wanted_workers = [worker for worker in workers if worker.spec in specs]
        running = _count_active([worker for worker in wanted_workers if worker.is_running])
        if predecessor and not _covers_all([spec.placement for spec in (*counts, *running)]):
            counts[predecessor] = 1  # the function has slept, the host has restarted, or a pod was evicted
        if len(specs) == 1 and self.shortage is Shortage.TOTAL:
            count_max = max(1, len(wanted_workers) - 1)  # makes room for one
            return {spec: min(count, count_max) for spec, count in counts.items()}
        return counts


def _count_active(workers: Sequence[WorkerInfo]) -> dict[WorkerSpec, int]:
    return collections.Counter(worker.spec for worker in workers if worker.spec is not None)


def _measure_shortage(workers: Sequence[WorkerInfo], specs: Collection[WorkerSpec]) -> Shortage:
    waiting = {worker.spec for worker in workers if worker.status.lacks_room and worker.spec in specs}
    placed = {worker.spec for worker in workers if not worker.status.lacks_room}
    if waiting - placed:
        return Shortage.TOTAL
    return Shortage.PARTIAL if waiting else Shortage.NONE


def _is_ready(workers: Sequence[WorkerInfo], counts: dict[WorkerSpec, int]) -> bool:
    """Whether as many workers of each spec run as `counts` says, or as many as there is room for.

    One is enough to take all partitions. The end of the workers before it then makes room for the others.
    """
    running = {worker.spec for worker in workers if worker.is_running}
    ready_counts = _count_active([worker for worker in workers if worker.is_running or worker.status.lacks_room])
    return all(spec in running and ready_counts[spec] >= count for spec, count in counts.items() if count)


def _covers_all(placements: Collection[Placement]) -> bool:
    """Whether one of `placements` accepts each partition number."""
    return any(
        placement.partitions is None
        and all(any(other.accepts(number) for other in placements) for number in placement.excluded)
        for placement in placements
    )
