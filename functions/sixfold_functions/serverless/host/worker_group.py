"""The workers of one function: starts the wanted ones, and stops the others when those are ready."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Collection

import structlog

from sixfold.bus.base import BusError, Placement
from sixfold.process import Process
from sixfold.telemetry.metrics import Counters
from sixfold.topics import TICKS
from sixfold_functions.serverless.host.autoscaler import Autoscaler, create_counters
from sixfold_functions.serverless.host.desired import WorkerSpec, Workload
from sixfold_functions.serverless.host.fork_server import ForkServerPool
from sixfold_functions.serverless.host.members import Members
from sixfold_functions.serverless.host.waker import Waker
from sixfold_functions.serverless.host.worker import Worker
from sixfold_functions.serverless.model import FunctionStatus, Sleep

_RETRY_S = 1.0


class WorkerGroup:
    """Brings the workers of one function to its `Workload`, while `run` runs."""

    def __init__(
        self,
        process: Process,
        pool: ForkServerPool,
        waker: Waker,
        workload: Workload,
        sleep: Sleep | None,
        host_id: str,
        on_change: Callable[[], None],
    ) -> None:
        """`sleep` is from the stored status. `on_change` is called when the result of `get_status` may have changed."""
        self.workload = workload
        self.workers: list[Worker] = []
        self._process = process
        self._pool = pool
        self._members = Members(process, workload.function, host_id)
        self._on_change = on_change
        self._applied_revision = 0
        self._changed = asyncio.Event()
        self._counters: Counters | None = None
        """The function's metrics, from the start of a sleep until a worker reports them again."""
        self._autoscaler = Autoscaler(process, workload.function, waker, self._changed.set)
        if sleep is not None:
            self._autoscaler.restore(sleep)
        self._autoscaler.update(workload.specs)

    def update(self, workload: Workload) -> None:
        """Sets what should run. Without specs, all workers stop, and `run` returns."""
        if workload != self.workload:
            self.workload = workload
            self._autoscaler.update(workload.specs)
            self._changed.set()

    def stop(self) -> None:
        self.update(self.workload._replace(specs=(), predecessor=None))
        self._changed.set()  # if the host stops, workers that are retired already must end sooner

    async def run(self) -> None:
        """Follows changes of the workload and of the workers, until no worker is wanted and none is left."""
        while True:
            self._changed.clear()
            for worker in [worker for worker in self.workers if worker.is_retired and worker.has_ended]:
                await worker.close()
                self.workers.remove(worker)
            if not self.workers:
                await self._prepare_autoscaler()
            self._reconcile()
            self._update_counters()
            self._on_change()
            if not self.workload.specs and not self.workers:
                return
            await self._changed.wait()

    def get_status(self) -> FunctionStatus:
        problems = (worker.find_problem() for worker in self.workers if worker.spec in self.workload.specs)
        return FunctionStatus(
            function=self.workload.function,
            application=self.workload.application,
            applied_revision=self._applied_revision,
            wanted_revision=self.workload.revision,
            workers=tuple(worker.get_status() for worker in self.workers),
            sleep=self._autoscaler.sleep,
            problem=next(filter(None, problems), ""),
        )

    def get_counters(self) -> Counters | None:
        """Returns what the host reports for the function: that it sleeps, or has a problem. Otherwise returns None."""
        if not (problem := self.get_status().problem):
            return self._counters
        declaration = self.workload.specs[0].declaration
        topics = [topic for topic in declaration.topics if topic != TICKS.name]
        return Counters(
            declaration.name, halted=problem, topics=topics, dead_letter_topic=declaration.dead_letter_topic
        )

    async def _prepare_autoscaler(self) -> None:
        try:
            await self._autoscaler.prepare()
        except BusError as error:
            structlog.get_logger().warning(
                "the bus has failed; retrying",
                action="host.waiting",
                function=self.workload.function,
                reason=str(error),
            )
            await self._process.clock.sleep(_RETRY_S)
            self._changed.set()

    def _update_counters(self) -> None:
        sleep = self._autoscaler.sleep
        if sleep is not None and sleep.idle is not None:
            self._counters = create_counters(self.workload.function, sleep.idle)
        elif any(worker.is_running for worker in self.workers):
            self._counters = None

    def _on_load(self, spec: WorkerSpec) -> None:
        loads = [worker.load for worker in self._list_active(spec) if worker.load is not None]
        if loads and spec in self.workload.specs:
            self._autoscaler.add_loads(spec, loads, is_alone=len(self.workers) == len(self.workload.specs) == 1)

    def _reconcile(self) -> None:
        specs = self.workload.specs
        for spec in specs:
            self._resize(spec, self._autoscaler.count_wanted(spec))
        is_ready = all(worker.is_running for spec in specs for worker in self._list_active(spec))
        outdated = [worker for worker in self.workers if worker.spec not in specs]
        predecessor = (
            None if is_ready or self._applied_revision == self.workload.revision else self.workload.predecessor
        )
        for worker in outdated:
            if worker.spec.is_canary and specs and all(spec.version.id != worker.spec.version.id for spec in specs):
                worker.retire()  # it was rolled back, so it must start no further call
            # Until then it keeps the partitions that no new worker has taken, and gets back those of one that fails.
            elif worker.spec != predecessor and (is_ready or worker.has_ended or not worker.has_been_ready):
                worker.retire()
        if predecessor and not _covers_all([worker.spec.placement for worker in outdated if not worker.is_retired]):
            self._resize(predecessor, 1)  # the function has slept, or the host has restarted
        if specs and is_ready and not outdated and not self._autoscaler.is_waking:
            self._applied_revision = self.workload.revision

    def _list_active(self, spec: WorkerSpec) -> list[Worker]:
        return [worker for worker in self.workers if worker.spec == spec and not worker.is_retired]

    def _resize(self, spec: WorkerSpec, count: int) -> None:
        active = self._list_active(spec)
        for worker in active[count:]:
            worker.retire()
        for _ in range(count - len(active)):
            # Slots are reused, so that the logs, journals and metrics of a function do not grow with its releases.
            used_slots = {worker.slot for worker in self.workers}
            slot = next(number for number in itertools.count() if number not in used_slots)
            specs = (spec, *self.workload.specs, *(worker.spec for worker in self.workers))
            timeout_s = max(other.declaration.timeout_s for other in specs)
            self.workers.append(
                Worker(
                    self._process, self._pool, self._members, spec, slot, timeout_s, self._changed.set, self._on_load
                )
            )


def _covers_all(placements: Collection[Placement]) -> bool:
    """Whether one of `placements` accepts each partition number."""
    return any(
        placement.partitions is None
        and all(any(other.accepts(number) for other in placements) for number in placement.excluded)
        for placement in placements
    )
