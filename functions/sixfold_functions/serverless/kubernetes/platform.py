"""The `Platform` of Kubernetes: a Deployment for each assignment, and the removal of what lost pods leave on the bus."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection

import structlog
from msgspec.structs import replace

from sixfold.bus.base import BusRejectedError
from sixfold.concurrency.tasks import race
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.topics import REPORTS
from sixfold_events import Event, Tombstone
from sixfold_events.types.system import ProcessMetricsReported
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.catalog import ASSIGNMENTS, OBJECT_STORE, OBJECTS, STATUS, STORE, VERSIONS, Catalog
from sixfold_functions.serverless.desired import Workload
from sixfold_functions.serverless.host.host import retry
from sixfold_functions.serverless.host.platform import OnLoad
from sixfold_functions.serverless.host.worker import PREFIX
from sixfold_functions.serverless.kubernetes import assignments, checks, objects
from sixfold_functions.serverless.kubernetes.api import Api, ApiRejectedError, ApiUnavailableError
from sixfold_functions.serverless.kubernetes.deployments import DeploymentState
from sixfold_functions.serverless.kubernetes.pod_status import is_over_quota
from sixfold_functions.serverless.kubernetes.reports import LOST_TICKS, SILENT_TICKS, PodReport, Reports
from sixfold_functions.serverless.kubernetes.workers import PodWorkers
from sixfold_functions.serverless.model import Assignment, CheckResult, TableExport, Version
from sixfold_functions.serverless.release import readiness
from sixfold_functions.serverless.requests import plan as plans
from sixfold_functions.serverless.requests.checking import Checked, OnResult
from sixfold_functions.serverless.requests.plan import Plan

SWEEP_S = 30.0
"""How often the groups and the metrics reports are searched for those of pods that were not seen to end."""
REPORT_RETENTION_MS = 4 * plans.CANARY_S_MAX * 1000
"""The last metrics of a pod are deleted after this time. Until then, a canary may need them."""
OBJECT_RETENTION_MS = 3600_000
_RECONCILE_S = 2.0


class _Metrics:
    """The newest metrics report of each process in a pod."""

    def __init__(self) -> None:
        self.by_process: dict[str, ProcessMetricsReported] = {}

    def apply(self, event: Event) -> None:
        if isinstance(event, ProcessMetricsReported) and assignments.find_pod(event.process):
            self.by_process[event.process] = event

    def delete(self, process: str) -> None:
        self.by_process.pop(process, None)


class KubernetesPlatform:
    """Implements `Platform` while `run` runs, in the controller that leads."""

    def __init__(self, process: Process, api: Api) -> None:
        self._process = process
        self._api = api
        self._reports = Reports(process, self._on_report, self._on_tick)
        self._functions: dict[str, PodWorkers] = {}
        self._applied: dict[str, DeploymentState] = {}
        """Each Deployment after this controller's last change of it."""
        self._dead_pods: set[str] = set()
        self._has_dead_pods = asyncio.Event()
        self._has_changes = asyncio.Event()
        self._is_informed = asyncio.Event()
        """Set when the running pods are known, with their reports."""
        api.on_change = self._on_pods_change

    async def run(self) -> None:
        """Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(retry(self._process, self._reports.run), name="read the reports of pods")
            await self._is_informed.wait()
            tasks.create_task(retry(self._process, self._follow_assignments), name="apply Deployments")
            tasks.create_task(retry(self._process, self._remove_dead_pods), name="remove dead pods")
            tasks.create_task(self._retry_over_quota(), name="retry pods")

    async def check(self, plan: Plan, live: Version | None, on_result: OnResult) -> Checked:
        await self._is_informed.wait()
        checked = await self._check_image(plan, live, on_result)
        # Any other version gets new Deployments.
        if live and changes.has_same_content(live, checked.version) and (drift := await self._wait_for_pods(live)):
            return checked._replace(results=(*checked.results, CheckResult(name="pods", problems=(drift,))))
        return checked

    async def _wait_for_pods(self, live: Version) -> str:
        """Waits until the pods of `live` run as it was released. Returns why they do not; empty if they do."""
        clock = self._process.clock
        started_s = without_problem_s = clock.monotonic()
        while True:
            stored = (await STATUS.read(self._process))[ASSIGNMENTS]
            names = [name for name, item in stored.items() if item.version.id == live.id and self._differs(name, item)]
            if not names:
                return ""
            problem = self._find_rollout_problem(names[0], live)
            now_s = clock.monotonic()
            if not problem:
                without_problem_s = now_s
            if now_s - without_problem_s >= readiness.PROBLEM_TIMEOUT_S or now_s - started_s >= readiness.TIMEOUT_S:
                reason = problem or f"see `kubectl rollout status deployment/{names[0]}`"
                return f"the Deployment {names[0]} was changed, and its pods are not replaced yet: {reason}"
            await clock.sleep(_RECONCILE_S)

    def _differs(self, name: str, assignment: Assignment) -> bool:
        if not self._is_applied(name, assignment):
            return True
        deployment = self._api.deployments[name]
        if deployment.has_old_pods or self._applied[name].has_changed_since(deployment):
            return True
        pods = [pod for key, pod in self._api.pods.items() if pod.deployment == name and not self._is_dead(key)]
        return any(pod.find_image_problem(assignment.version.code.digest) for pod in pods)

    def _find_rollout_problem(self, name: str, version: Version) -> str:
        deployment = self._api.deployments.get(name)
        pods = [pod for pod in self._api.pods.values() if pod.deployment == name and not pod.is_leaving]
        problems = [self._api.rejections.get(name), deployment.problem if deployment else ""]
        problems += [pod.problem for pod in pods]
        if deployment and not deployment.has_old_pods:  # Kubernetes does not replace a pod that was edited itself
            problems += [pod.find_image_problem(version.code.digest) for pod in pods]
        return next(filter(None, problems), "")

    async def _check_image(self, plan: Plan, live: Version | None, on_result: OnResult) -> Checked:
        try:
            while True:
                try:
                    return await checks.check(self._process, self._api, self._reports, plan.candidate, live, on_result)
                except (ApiUnavailableError, checks.DisruptedError) as error:  # no fault of the version
                    structlog.get_logger().warning("repeating the checks", action="checks.repeated", reason=str(error))
                    await self._process.clock.sleep(_RECONCILE_S)
        finally:
            self._has_changes.set()

    async def export_tables(self, live: Version, number: int, started_at_ms: int) -> tuple[TableExport, ...]:
        return ()  # the controller has no disk that outlasts it

    async def open_workers(self, function: str, on_change: Callable[[], None], on_load: OnLoad) -> PodWorkers:
        await self._is_informed.wait()

        def on_workers_change() -> None:
            self._has_changes.set()
            on_change()

        workers = PodWorkers(self._process, function, self._api, self._reports, on_workers_change, on_load)
        await workers.load()
        self._functions[function] = workers
        return workers

    async def find_problem(self, version: Version) -> str:
        return ""  # each one belongs to a worker

    async def clean_up(self, workloads: Collection[Workload]) -> None:
        await self._is_informed.wait()
        functions = {*self._functions, *(workload.function for workload in workloads)}
        stored = (await STATUS.read(self._process))[ASSIGNMENTS]
        # A controller can end between the deletion of an application and that of its assignments.
        orphans = [ASSIGNMENTS.delete(name) for name, item in stored.items() if item.declaration.name not in functions]
        await STATUS.write(self._process, *orphans)
        await STATUS.purge(self._process, *orphans)

    def _on_report(self, report: PodReport) -> None:
        if workers := self._functions.get(report.function):
            workers.on_report(report)

    def _on_tick(self) -> None:
        running = [name for name, pod in self._api.pods.items() if pod.is_running and pod.deployment]
        has_reports = self._reports.ticks >= LOST_TICKS or self._reports.by_pod.keys() >= set(running)
        if self._api.has_listed and has_reports:
            self._is_informed.set()
        self._on_pods_change()

    def _on_pods_change(self) -> None:
        for workers in self._functions.values():
            workers.refresh()
        dead_pods = set(filter(self._is_dead, self._reports.by_pod))
        if dead_pods - self._dead_pods:
            self._has_dead_pods.set()
        self._dead_pods = dead_pods

    def _is_dead(self, name: str) -> bool:
        """Kubernetes alone is not enough: a pod that was deleted by force may still run, and the cache may be old."""
        pod = self._api.pods.get(name)
        is_given_up = pod is None or pod.is_leaving or not pod.is_running
        return is_given_up and self._reports.count_silent_ticks(name) >= SILENT_TICKS

    async def _follow_assignments(self) -> None:
        """Compares with what exists each time. So it also undoes changes by hand, and those of a former controller."""
        while True:
            self._has_changes.clear()
            try:
                await self._apply_assignments()
            except (ApiUnavailableError, ApiRejectedError) as error:
                structlog.get_logger().warning(
                    "cannot change Kubernetes; retrying", action="kubernetes.failed", reason=str(error)
                )
                await self._process.clock.sleep(_RECONCILE_S)
            await race(self._has_changes.wait(), self._process.clock.sleep(_RECONCILE_S))

    async def _apply_assignments(self) -> None:
        stored = dict((await STATUS.read(self._process))[ASSIGNMENTS])
        self._api.rejections = {name: reason for name, reason in self._api.rejections.items() if name in stored}
        self._applied = {name: state for name, state in self._applied.items() if name in stored}
        for name, assignment in stored.items():
            if not self._is_applied(name, assignment):
                await self._apply_deployment(name, assignment)
        for name in self._api.deployments.keys() - stored.keys():
            await self._delete("Deployment", name)
        for name in [name for name, pod in self._api.pods.items() if not pod.deployment]:
            if name not in self._reports.checks:
                await self._delete("Pod", name)

    def _is_applied(self, name: str, assignment: Assignment) -> bool:
        current = self._api.deployments.get(name)
        applied = self._applied.get(name)
        if current is None or applied is None:
            return False
        return applied.replicas == assignment.replicas and not current.has_changed_since(applied)

    async def _apply_deployment(self, name: str, assignment: Assignment) -> None:
        catalog = await self._read_own_catalog()
        version = catalog.get_version(assignment.version.application, assignment.version.number)
        if version is None or version.id != assignment.version.id:  # its application was deleted
            return
        document = objects.build_deployment(name, assignment, version, self._process.bus_url)
        self._applied.pop(name, None)
        try:
            self._applied[name] = await self._api.apply_deployment(document)
        except ApiRejectedError as error:
            self._api.rejections[name] = str(error)
        else:
            self._api.rejections.pop(name, None)

    async def _retry_over_quota(self) -> None:
        while True:
            await self._process.clock.sleep(_RECONCILE_S)
            for name, deployment in self._api.deployments.items():
                if is_over_quota(deployment.problem):
                    with contextlib.suppress(ApiUnavailableError, ApiRejectedError):  # it may have been deleted
                        await self._api.retry_pods(name)

    async def _delete(self, kind: str, name: str) -> None:
        await self._read_own_catalog()
        await self._api.delete(kind, name)

    async def _read_own_catalog(self) -> Catalog:
        """Raises BusError if another controller leads now. Kubernetes itself would not reject this one."""
        async with STORE.lock(self._process) as catalog:
            return catalog

    async def _remove_dead_pods(self) -> None:
        swept_s = -SWEEP_S
        while True:
            self._has_dead_pods.clear()
            is_sweep = self._process.clock.monotonic() - swept_s >= SWEEP_S and self._reports.ticks >= SILENT_TICKS
            dead_pods = set(self._dead_pods)
            functions = {self._reports.by_pod[name].function for name in dead_pods}
            stored = (await STATUS.read(self._process))[ASSIGNMENTS].values()
            functions |= {item.declaration.name for item in stored if is_sweep}
            if dead_pods or is_sweep:
                await self._read_own_catalog()  # to a former leader that was suspended, new pods look dead
                await asyncio.gather(*map(self._remove_members, filter(None, functions)))
                await self._end_metrics()
            self._reports.forget(dead_pods & self._dead_pods)
            self._dead_pods -= dead_pods
            if is_sweep:
                await self._delete_objects()
                swept_s = self._process.clock.monotonic()
            await race(self._has_dead_pods.wait(), self._process.clock.sleep(_RECONCILE_S))

    async def _remove_members(self, function: str) -> None:
        """Kafka would keep their partitions, and delay each rebalance, until their sessions end."""
        bus = self._process.require_bus()
        try:
            pods = {assignments.find_pod(member) for member in await bus.list_members(function)}
            for pod in filter(self._is_dead, filter(None, pods)):
                await bus.remove_members(function, f"{PREFIX}.{assignments.format_identity(pod)}.")
                structlog.get_logger().info("removed a lost pod", action="pod.removed", function=function, pod=pod)
        except BusRejectedError as error:  # the other functions must not wait for this one's ACLs
            structlog.get_logger().warning(
                "cannot remove lost pods", action="pod.not_removed", function=function, reason=str(error)
            )

    async def _end_metrics(self) -> None:
        """The last report of a killed worker would count as a call that hangs, and as a lost process."""
        metrics = await self._process.view(REPORTS.name, _Metrics)
        expired_ms = clocks.now_ms(self._process.clock) - REPORT_RETENTION_MS
        events: list[Event | Tombstone] = []
        for name, report in metrics.by_process.items():
            if not self._is_dead(assignments.find_pod(name) or ""):
                continue
            if report.reported_at_ms < expired_ms:
                events.append(Tombstone(ProcessMetricsReported, name))
            elif not report.stopped:
                events.append(replace(report, stopped=True))
        source = f"/processes/{self._process.name}"
        await Publisher(self._process.require_bus(), source=source, clock=self._process.clock).publish(*events)

    async def _delete_objects(self) -> None:
        """Deletes the objects that neither a version nor an open release can need."""
        catalog = await STORE.read(self._process)
        needed = {version.code.manifest_digest for version in catalog[VERSIONS].values()}
        releasing = {release.application for release in plans.list_open_releases(catalog)}
        expired_ms = clocks.now_ms(self._process.clock) - OBJECT_RETENTION_MS
        async with OBJECT_STORE.lock(self._process) as stored:
            unused = [
                OBJECTS.delete(digest)
                for digest, item in stored[OBJECTS].items()
                if digest not in needed and item.application not in releasing and item.created_at_ms < expired_ms
            ]
            await OBJECT_STORE.purge(self._process, *unused)
