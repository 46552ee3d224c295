"""The workers of one function on Kubernetes: what their pods report, and what Kubernetes knows about those."""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sixfold.process import Process
from sixfold_functions.serverless.catalog import ASSIGNMENTS, FUNCTIONS, STATUS, STORE
from sixfold_functions.serverless.desired import WorkerSpec
from sixfold_functions.serverless.host.platform import OnLoad, WorkerInfo
from sixfold_functions.serverless.kubernetes import assignments
from sixfold_functions.serverless.kubernetes.pod_status import PodState, is_over_quota
from sixfold_functions.serverless.kubernetes.reports import LOST_TICKS, PodReport, Reports, WorkerReport
from sixfold_functions.serverless.model import Assignment, WorkerStatus

if TYPE_CHECKING:
    from sixfold_functions.serverless.kubernetes.api import Api

START_MS = 30_000
"""The expected start of a pod, until one is measured."""
NEW_NODE_S = 15.0
"""Within this time, an autoscaler has reported that it adds a node for a pod that cannot be scheduled."""
_STARTS_KEPT = 5


class PodWorkers:
    """Implements `Workers`. `scale` stores assignments, which the pods and the Deployments then follow."""

    def __init__(
        self,
        process: Process,
        function: str,
        api: Api,
        reports: Reports,
        on_change: Callable[[], None],
        on_load: OnLoad,
    ) -> None:
        self.assignments: dict[str, Assignment] = {}
        """By the name of the Deployment."""
        self._process = process
        self._function = function
        self._api = api
        self._reports = reports
        self._on_change = on_change
        self._on_load = on_load
        self._specs: dict[str, list[WorkerSpec]] = {}
        self._last_states: list[WorkerInfo] = []
        self._first_restarts: dict[tuple[str, WorkerSpec], int] = {}
        """The restarts of a pod's container when it was given a spec. Later ones are crashes of that spec."""
        self._created_s: dict[str, float | None] = dict.fromkeys(api.pods)
        """When each pod has appeared; None after its start, and if that is unknown."""
        self._starts_ms: collections.deque[int] = collections.deque(maxlen=_STARTS_KEPT)

    async def load(self) -> None:
        """Continues with the assignments of an earlier controller. Raises BusError."""
        catalog = await STORE.read(self._process)
        stored = await STATUS.read(self._process)
        for name, assignment in stored[ASSIGNMENTS].items():
            if assignment.declaration.name == self._function:
                version = catalog.get_version(assignment.version.application, assignment.version.number)
                is_known = version is not None and version.id == assignment.version.id
                self.assignments[name] = assignment
                self._specs[name] = assignments.list_specs(assignment, version) if version and is_known else []
        status = stored[FUNCTIONS].get(self._function)
        if status is not None and status.sleep is not None:
            self._starts_ms.append(status.sleep.start_ms)

    @property
    def start_ms(self) -> int:
        return max(self._starts_ms, default=START_MS)

    async def scale(self, counts: Mapping[WorkerSpec, int]) -> None:
        by_name = assignments.build_assignments(counts)
        if by_name != self.assignments:
            async with STATUS.lock(self._process) as stored:
                own = [name for name, item in stored[ASSIGNMENTS].items() if item.declaration.name == self._function]
                deletions = [ASSIGNMENTS.delete(name) for name in own if name not in by_name]
                changes = [ASSIGNMENTS.put(name, assignment) for name, assignment in by_name.items()]
                await STATUS.write(self._process, *changes, *deletions)
                await STATUS.purge(self._process, *deletions)
            self.assignments = by_name
            versions = {spec.version.id: spec.version for spec in counts}
            self._specs = {
                name: assignments.list_specs(item, versions[item.version.id]) for name, item in by_name.items()
            }
            self._on_change()

    def list_states(self) -> list[WorkerInfo]:
        states = list(self._list_leaving())
        for deployment, specs in self._specs.items():
            pods = {name: pod for name, pod in self._api.pods.items() if pod.deployment == deployment}
            staying = {name: pod for name, pod in sorted(pods.items()) if not pod.is_leaving}
            missing_count = self.assignments[deployment].replicas - len(staying)
            for spec in specs:
                states += [self._describe(name, pod, spec) for name, pod in staying.items()]
                states += [self._describe_missing(deployment, spec)] * missing_count
        return states

    def _describe_missing(self, name: str, spec: WorkerSpec) -> WorkerInfo:
        deployment = self._api.deployments.get(name)
        reason = self._api.rejections.get(name) or (deployment.problem if deployment else "")
        problem = reason and f"version {spec.version.number}, Deployment {name}: {reason}"
        state = _describe_starting(name, spec, reason or "it has no pod yet", problem)
        return self._mark_without_room(state) if is_over_quota(reason) else state

    def _mark_without_room(self, state: WorkerInfo) -> WorkerInfo:
        problem = "" if self._api.has_terminating_pods else state.status.problem
        return state._replace(status=replace(state.status, lacks_room=True, problem=problem))

    def _find_drift(self, pod: PodState, spec: WorkerSpec) -> str:
        """Returns how a pod differs from its version; empty if it is not known to."""
        deployment = self._api.deployments.get(pod.deployment)
        if deployment and deployment.editors and (rejection := self._api.rejections.get(pod.deployment)):
            return f"{deployment.editors[0]} has changed its Deployment, which cannot be undone: {rejection}"
        return pod.find_image_problem(spec.version.code.digest)

    def on_report(self, report: PodReport) -> None:
        """Call it for each report of one of the function's pods."""
        created_s = self._created_s.get(report.pod)
        if created_s is not None and any(worker.status.state == "running" for worker in report.workers):
            self._starts_ms.append(round((self._process.clock.monotonic() - created_s) * 1000))
            self._created_s[report.pod] = None
        self.refresh()
        for spec in self._specs.get(report.deployment, ()):
            self._on_load(spec)

    def refresh(self) -> None:
        """Call it when a pod may have changed or become silent."""
        now_s = self._process.clock.monotonic()
        names = [name for name, pod in self._api.pods.items() if pod.deployment in self._specs]
        self._created_s = {name: self._created_s.get(name, now_s) for name in names}
        self._first_restarts = {
            (name, spec): self._first_restarts.get((name, spec), self._api.pods[name].restarts)
            for name in names
            for spec in self._specs[self._api.pods[name].deployment]
        }
        states = [state._replace(load=None) for state in self.list_states()]
        if states != self._last_states:
            self._last_states = states
            self._on_change()

    def _list_reported(self, pod: str) -> tuple[WorkerReport, ...]:
        report = self._reports.by_pod.get(pod)
        return report.workers if report and self._reports.count_silent_ticks(pod) < LOST_TICKS else ()

    def _list_leaving(self) -> Iterator[WorkerInfo]:
        """Yields the workers that still run, although they or their pods are no longer wanted."""
        for name, report in self._reports.by_pod.items():
            if report.function != self._function:
                continue
            pod = self._api.pods.get(name)
            is_staying = pod is not None and not pod.is_leaving
            assignment = self.assignments.get(report.deployment) if is_staying else None
            for worker in self._list_reported(name):
                if assignment is None or worker.assigned not in assignment.workers:
                    yield WorkerInfo(None, replace(worker.status, state="stopping"))

    def _describe(self, name: str, pod: PodState, spec: WorkerSpec) -> WorkerInfo:
        restarts = pod.restarts - self._first_restarts.get((name, spec), pod.restarts)
        assigned = assignments.to_assigned(spec)
        worker = next((worker for worker in self._list_reported(name) if worker.assigned == assigned), None)
        if worker is None:
            is_silent = pod.is_running and name in self._reports.by_pod and not self._list_reported(name)
            reason = pod.problem or pod.ending or ("its pod does not report" if is_silent else "")
            problem = pod.problem and f"version {spec.version.number}, pod {name}: {pod.problem}"
            state = _describe_starting(name, spec, reason, problem)
        else:
            state = WorkerInfo(spec, worker.status, worker.has_been_ready, worker.load)
        if drift := self._find_drift(pod, spec):
            problem = f"version {spec.version.number}, pod {name}: {drift}"
            state = state._replace(status=replace(state.status, problem=problem))
        if pod.is_unschedulable and not self._is_new(name):
            state = self._mark_without_room(state)
        reason = state.status.reason or (pod.ending if restarts else "")
        return state._replace(status=replace(state.status, crashes=state.status.crashes + restarts, reason=reason))

    def _is_new(self, pod: str) -> bool:
        now_s = self._process.clock.monotonic()
        created_s = self._created_s.get(pod, now_s)
        return created_s is not None and now_s - created_s < NEW_NODE_S


def _describe_starting(name: str, spec: WorkerSpec, reason: str, problem: str) -> WorkerInfo:
    status = WorkerStatus(
        process=name,
        version_id=spec.version.id,
        number=spec.version.number,
        revision=spec.revision,
        is_canary=spec.is_canary,
        state="starting",
        reason=reason,
        problem=problem,
    )
    return WorkerInfo(spec, status)
