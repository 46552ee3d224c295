"""Decides from the host's status whether the workers of one version are ready. Free of I/O.

During a canary, two versions share a revision of the alias. Only the canary's own workers count against it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from sixfold_functions.serverless.model import FunctionStatus, WorkerStatus

TIMEOUT_S = 300.0
"""How long workers may take to become ready. On Kafka, they first restore their tables."""
PROBLEM_TIMEOUT_S = 20.0
"""How long the host may report that it cannot start them. After a reboot, KMS or IAM can start later than the host."""
CRASHES_MAX = 2
"""One crash can be an accident, so the worker gets another start."""
ROOM_TIMEOUT_S = 4.0
"""How long the canaries of several functions wait for room, such as that of the checks, before they take turns."""
NOTICE_S = 15.0
"""After this time, a release says for which workers it waits."""
ROOM_ADVICE = "a release needs room for one more pod, so raise the quota, add a node, or end another pod"


class Target(NamedTuple):
    """The workers for which a release waits."""

    functions: Collection[str]
    revision: int
    number: int
    """Their version."""
    is_canary: bool = False


class Readiness:
    """Follows the workers of `target`. They are ready after they have all run for `stable_s` seconds."""

    def __init__(self, target: Target, now_s: float, *, stable_s: float = 0.0, handover_s: float = 0.0) -> None:
        """`handover_s` is how long the workers before them may take to finish their calls."""
        self._timeout_s = TIMEOUT_S + handover_s
        self.is_ready = False
        self.failure = ""
        """Why they will not become ready."""
        self.waits_for = ""
        """What holds them up, after `NOTICE_S`."""
        self.must_take_turns = False
        """Whether there is no room for the canaries of all functions at once."""
        self._target = target
        self._stable_s = stable_s
        self._started_s = self._progress_s = self._stable_since_s = self._without_problem_s = self._with_room_s = now_s
        self._crashes = 0
        self._applied: set[str] = set()
        """Functions that take over one after the other each get the whole time limit."""

    def update(self, statuses: Iterable[FunctionStatus], now_s: float) -> None:
        """Takes the current statuses of the application's functions."""
        by_name = {status.function: status for status in statuses}
        workers = [(name, worker) for name, status in by_name.items() for worker in self._select_own(status)]
        names = {*self._target.functions, *by_name}
        pending = {name for name in names if not self._is_applied(name, by_name.get(name), now_s)}
        pending |= {name for name, worker in workers if worker.crashes and worker.state != "running"}
        pending |= {name for name, worker in workers if worker.problem and worker.state == "running"}
        if names - pending - self._applied:
            self._applied |= names - pending
            self._progress_s = now_s

        crashes = sum(worker.crashes for _, worker in workers)
        if pending or crashes != self._crashes:
            self._stable_since_s = now_s
            self._crashes = crashes

        is_crowded = self._is_crowded(by_name)
        if not is_crowded:
            self._with_room_s = now_s
        self.must_take_turns = now_s - self._with_room_s >= ROOM_TIMEOUT_S

        problem = "" if is_crowded else _find_problem(workers, by_name)
        if not problem:
            self._without_problem_s = now_s

        if crash := _find_crash(workers):
            self.failure = crash
        elif now_s - self._without_problem_s >= PROBLEM_TIMEOUT_S:
            self.failure = problem
        elif pending and now_s - self._progress_s >= self._timeout_s:
            self.failure = self._describe_timeout(pending, workers)
        self.is_ready = not (self.failure or pending or is_crowded) and now_s - self._stable_since_s >= self._stable_s
        is_slow = bool(pending) and now_s - self._started_s >= NOTICE_S
        self.waits_for = self._describe_wait(pending, by_name) if is_slow else ""

    def _describe_wait(self, pending: Collection[str], by_name: Mapping[str, FunctionStatus]) -> str:
        text = f"the workers of {', '.join(sorted(pending))}"
        revisions = {worker.revision for name in pending if name in by_name for worker in by_name[name].workers}
        if revisions - {self._target.revision}:
            text += "; those before them may finish their running calls, within their timeout_s"
        return text

    def _select_own(self, status: FunctionStatus) -> list[WorkerStatus]:
        return [worker for worker in self._select_revision(status) if worker.is_canary == self._target.is_canary]

    def _select_revision(self, status: FunctionStatus) -> list[WorkerStatus]:
        return [worker for worker in status.workers if worker.revision == self._target.revision]

    def _is_applied(self, name: str, status: FunctionStatus | None, now_s: float) -> bool:
        if name not in self._target.functions:  # only the other version has it
            return self._target.is_canary or status is None or not status.workers
        if status is None:
            return False
        if status.applied_revision == self._target.revision:
            return True
        if not (self._target.is_canary and any(worker.state == "running" for worker in self._select_own(status))):
            return False
        # The revision is never applied while the live version is broken.
        is_overdue = now_s - self._started_s >= PROBLEM_TIMEOUT_S
        live = [worker for worker in self._select_revision(status) if not worker.is_canary]
        return any(worker.problem or worker.crashes or (is_overdue and worker.state != "running") for worker in live)

    def _is_crowded(self, by_name: Mapping[str, FunctionStatus]) -> bool:
        """Whether the canaries of several functions compete for room, with each other or with the live version."""
        lacks_room = any(worker.lacks_room for status in by_name.values() for worker in self._select_revision(status))
        return lacks_room and self._target.is_canary and len(self._target.functions) > 1

    def _describe_timeout(self, pending: Collection[str], workers: Sequence[tuple[str, WorkerStatus]]) -> str:
        reasons = [worker.reason for name, worker in workers if name in pending and worker.reason]
        detail = f": {reasons[0]}" if reasons else "; see `sixfold logs serverless.host`, or on Kubernetes their pods"
        return (
            f"the workers of {', '.join(sorted(pending))} were not ready for version {self._target.number} within "
            f"{self._timeout_s:g} s{detail}"
        )


def _find_crash(workers: Sequence[tuple[str, WorkerStatus]]) -> str:
    for name, worker in workers:
        if worker.state == "halted" and not worker.is_canary:
            return f"a worker of {name} in version {worker.number} has stopped: {worker.reason}"
        if worker.crashes >= CRASHES_MAX:
            return f"a worker of {name} in version {worker.number} has crashed {worker.crashes} times: {worker.reason}"
    return ""


def _find_problem(workers: Sequence[tuple[str, WorkerStatus]], by_name: Mapping[str, FunctionStatus]) -> str:
    """A lack of room counts only for a function without a running worker, and only while no replacement goes on."""
    running = {name for name, worker in workers if worker.state == "running"}
    is_replacing = any(
        worker.state in ("starting", "stopping") and not (worker.lacks_room or worker.problem)
        for status in by_name.values()
        for worker in status.workers
    )
    for name, worker in sorted(workers, key=lambda entry: entry[1].lacks_room):
        if worker.problem and not worker.lacks_room:
            return f"{name} cannot start: {worker.problem}"
        if worker.problem and not (name in running or is_replacing):
            return f"{name} cannot start: {worker.problem}; {ROOM_ADVICE}"
    return ""
