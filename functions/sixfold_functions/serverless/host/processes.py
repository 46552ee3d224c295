"""The workers of one function as processes of this machine, or of this pod."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping

from sixfold.process import Process
from sixfold_functions.serverless.desired import WorkerSpec
from sixfold_functions.serverless.host.fork_server import ForkServerPool
from sixfold_functions.serverless.host.members import Members
from sixfold_functions.serverless.host.platform import OnLoad, WorkerInfo
from sixfold_functions.serverless.host.worker import Worker


class WorkerProcesses:
    """Implements `Workers`. The name of each process is `prefix` and a number."""

    start_ms = 0

    def __init__(
        self,
        process: Process,
        pool: ForkServerPool,
        members: Members,
        prefix: str,
        on_change: Callable[[], None],
        on_load: OnLoad,
    ) -> None:
        self.workers: list[Worker] = []
        self._process = process
        self._pool = pool
        self._members = members
        self._prefix = prefix
        self._on_change = on_change
        self._on_load = on_load

    def list_states(self) -> list[WorkerInfo]:
        return [
            WorkerInfo(
                spec=None if worker.is_retired else worker.spec,
                status=worker.get_status(),
                has_been_ready=worker.has_been_ready,
                load=worker.load,
            )
            for worker in self.workers
        ]

    async def scale(self, counts: Mapping[WorkerSpec, int], *, timeout_s: float = 0.0) -> None:
        """`timeout_s` is the longest time limit of a call in the function's workers elsewhere."""
        for worker in [worker for worker in self.workers if worker.is_retired and worker.has_ended]:
            await worker.close()
            self.workers.remove(worker)
            self._on_change()
        for worker in self.workers:
            if worker.is_retired or worker.spec not in counts:
                worker.retire()  # also again: if the host stops, it must end sooner
        specs = [*counts, *(worker.spec for worker in self.workers)]
        timeout_s = max([timeout_s, *(spec.declaration.timeout_s for spec in specs)])
        for spec, count in counts.items():
            active = [worker for worker in self.workers if worker.spec == spec and not worker.is_retired]
            for worker in active[count:]:
                worker.retire()
            for _ in range(count - len(active)):
                self._start(spec, timeout_s)

    def _start(self, spec: WorkerSpec, timeout_s: float) -> None:
        # Slots are reused, so that the logs, journals and metrics of a function do not grow with its releases.
        used_slots = {worker.slot for worker in self.workers}
        slot = next(number for number in itertools.count() if number not in used_slots)
        worker = Worker(
            self._process,
            self._pool,
            self._members,
            spec,
            self._prefix,
            slot,
            timeout_s,
            self._on_change,
            self._on_load,
        )
        self.workers.append(worker)
