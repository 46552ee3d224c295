"""Decides from the host's status whether the workers of an alias's revision are ready. Free of I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from sixfold_functions.serverless.model import FunctionStatus

TIMEOUT_S = 300.0
"""How long workers may take to become ready. On Kafka, they first restore their tables."""
PROBLEM_TIMEOUT_S = 20.0
"""How long the host may report that it cannot start them. After a reboot, KMS or IAM can start later than the host."""
CRASHES_MAX = 2
"""One crash can be an accident, so the worker gets another start."""


class Readiness:
    """Follows the workers of `functions` at `revision`. They are ready after they have all run for `stable_s` seconds."""

    def __init__(
        self, functions: Collection[str], revision: int, now_s: float, *, stable_s: float = 0.0, handover_s: float = 0.0
    ) -> None:
        """`handover_s` is how long the workers before them may take to finish their calls."""
        self._timeout_s = TIMEOUT_S + handover_s
        self.is_ready = False
        self.failure = ""
        """Why they will not become ready."""
        self._functions = functions
        self._revision = revision
        self._stable_s = stable_s
        self._started_s = self._stable_since_s = self._without_problem_s = now_s
        self._crashes = 0

    def update(self, statuses: Iterable[FunctionStatus], now_s: float) -> None:
        """Takes the current statuses of the application's functions."""
        by_name = {status.function: status for status in statuses}
        workers = [
            (name, worker)
            for name, status in by_name.items()
            for worker in status.workers
            if worker.revision == self._revision
        ]
        pending = [name for name in {*self._functions, *by_name} if not self._is_applied(name, by_name.get(name))]
        pending += [name for name, worker in workers if worker.crashes and worker.state != "running"]
        crashes = sum(worker.crashes for _, worker in workers)
        if pending or crashes != self._crashes:
            self._stable_since_s = now_s
            self._crashes = crashes
        problems = [
            f"{name} cannot start: {status.problem}"
            for name, status in by_name.items()
            if status.problem and status.wanted_revision == self._revision
        ]
        if not problems:
            self._without_problem_s = now_s

        crashed = [(name, worker) for name, worker in workers if worker.crashes >= CRASHES_MAX]
        halted = [(name, worker) for name, worker in workers if worker.state == "halted" and not worker.is_canary]
        if halted:
            name, worker = halted[0]
            self.failure = f"a worker of {name} has stopped: {worker.reason}"
        elif crashed:
            name, worker = crashed[0]
            self.failure = f"a worker of {name} has crashed {worker.crashes} times: {worker.reason}"
        elif now_s - self._without_problem_s >= PROBLEM_TIMEOUT_S:
            self.failure = problems[0]
        elif pending and now_s - self._started_s >= self._timeout_s:
            self.failure = (
                f"the workers of {', '.join(sorted(set(pending)))} were not ready within {self._timeout_s:g} s; see "
                "`sixfold logs serverless.host`, or on Kubernetes their pods"
            )
        self.is_ready = not self.failure and not pending and now_s - self._stable_since_s >= self._stable_s

    def _is_applied(self, name: str, status: FunctionStatus | None) -> bool:
        if name not in self._functions:  # only the other version has it
            return status is None or not status.workers
        return status is not None and status.applied_revision == self._revision
