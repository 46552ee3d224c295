"""The workers of one function: starts the wanted ones, and stops the others when those are ready."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable

from sixfold.process import Process
from sixfold_functions.serverless.host.desired import WorkerSpec, Workload
from sixfold_functions.serverless.host.fork_server import ForkServerPool
from sixfold_functions.serverless.host.members import Members
from sixfold_functions.serverless.host.worker import Worker
from sixfold_functions.serverless.model import FunctionStatus


class WorkerGroup:
    """Brings the workers of one function to its `Workload`, while `run` runs."""

    def __init__(
        self, process: Process, pool: ForkServerPool, workload: Workload, host_id: str, on_change: Callable[[], None]
    ) -> None:
        """`on_change` is called when the result of `get_status` may have changed."""
        self.workload = workload
        self.workers: list[Worker] = []
        self._process = process
        self._pool = pool
        self._members = Members(process, workload.function, host_id)
        self._on_change = on_change
        self._applied_revision = 0
        self._changed = asyncio.Event()

    def update(self, workload: Workload) -> None:
        """Sets what should run. Without specs, all workers stop, and `run` returns."""
        if workload != self.workload:
            self.workload = workload
            self._changed.set()

    def stop(self) -> None:
        self.update(self.workload._replace(specs=()))

    async def run(self) -> None:
        """Follows changes of the workload and of the workers, until no worker is wanted and none is left."""
        while True:
            self._changed.clear()
            for worker in [worker for worker in self.workers if worker.is_retired and worker.has_ended]:
                await worker.close()
                self.workers.remove(worker)
            self._reconcile()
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
            problem=next(filter(None, problems), ""),
        )

    def _count_wanted(self, spec: WorkerSpec) -> int:
        return spec.declaration.workers_min or 1

    def _reconcile(self) -> None:
        specs = self.workload.specs
        for spec in specs:
            self._resize(spec, self._count_wanted(spec))
        is_ready = all(worker.is_running for spec in specs for worker in self._list_active(spec))
        outdated = [worker for worker in self.workers if worker.spec not in specs]
        for worker in outdated:
            # Until then it keeps the partitions that no new worker has taken, and gets back those of one that fails.
            if is_ready or worker.has_ended or not worker.has_been_ready:
                worker.retire()
        if specs and is_ready and not outdated:
            self._applied_revision = self.workload.revision

    def _list_active(self, spec: WorkerSpec) -> list[Worker]:
        return [worker for worker in self.workers if worker.spec == spec and not worker.is_retired]

    def _resize(self, spec: WorkerSpec, count: int) -> None:
        active = self._list_active(spec)
        for worker in active[count:]:
            worker.retire()
        for _ in range(count - len(active)):
            # Slots are reused, so that the logs, journals and metrics of a function do not grow with its releases.
            taken = {worker.slot for worker in self.workers}
            slot = next(number for number in itertools.count() if number not in taken)
            self.workers.append(Worker(self._process, self._pool, self._members, spec, slot, self._changed.set))
