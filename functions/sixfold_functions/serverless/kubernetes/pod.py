"""The program of a pod. It needs no extra of Sixfold, no token of Kubernetes, and no running controller.

`run DEPLOYMENT` supervises the workers in the Deployment's `Assignment`. When their placement changes, it forks new
ones, so the pod keeps its copies of the tables. `check APPLICATION LIVE_NUMBER ENTRY_POINT` runs the checks of a release.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import importlib.metadata
import os
import signal
import sys
import tempfile
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from sixfold.bus import reader
from sixfold.bus.base import BusError
from sixfold.cli import base
from sixfold.concurrency import commands
from sixfold.concurrency.tasks import race
from sixfold.files import system_file
from sixfold.process import Process
from sixfold.state import journal
from sixfold.supervisor import container_memory, entrypoint
from sixfold.supervisor.child import Child
from sixfold.telemetry import logs
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import ProcessMetricsReported
from sixfold_functions.serverless.catalog import ASSIGNMENTS, EVENTS, STATUS, STORE
from sixfold_functions.serverless.host.fork_server import ForkServerPool
from sixfold_functions.serverless.host.host import retry
from sixfold_functions.serverless.host.members import Members
from sixfold_functions.serverless.host.platform import WorkerInfo
from sixfold_functions.serverless.host.processes import WorkerProcesses
from sixfold_functions.serverless.host.worker import PREFIX
from sixfold_functions.serverless.isolation.launches import Launch
from sixfold_functions.serverless.isolation.limits import LimitedDirectory
from sixfold_functions.serverless.kubernetes import assignments, objects, reports
from sixfold_functions.serverless.kubernetes.reports import CheckReport, PodReport, WorkerReport
from sixfold_functions.serverless.model import Assignment, Version

STEADY_S = 30.0
"""After a crash, a pod is not ready for this long. Disruption budgets and `kubectl rollout` look at that."""
_LAST_REPORT_TIMEOUT_S = 2.0


class Pod:
    """Runs the workers of the Deployment `deployment` in the pod `name`."""

    def __init__(self, process: Process, name: str, deployment: str) -> None:
        self._process = process
        self._name = name
        self._deployment = deployment
        self._function = ""
        self._assignment: Assignment | None = None
        self._workers: WorkerProcesses | None = None
        self._pool = ForkServerPool(process, functools.partial(_open_launch, process), None)
        self._changed = asyncio.Event()
        self._has_news = asyncio.Event()
        self._listener: asyncio.Server | None = None
        self._revision_min = 0
        """The memory is not enough for a worker of an earlier revision too."""
        self._crashes = 0
        self._steady_at_s = 0.0

    async def run(self) -> None:
        """Returns after SIGTERM, when the workers have finished their calls."""
        process = self._process
        container_memory.check_variable()
        journal.record_container_end(process.data_dir / journal.DIRECTORY)
        enforcement = container_memory.enforce_limit(process.clock, self._make_room)
        try:
            await race(self._supervise(), retry(process, self._follow), retry(process, self._report), enforcement)
            with contextlib.suppress(BusError, TimeoutError):
                await asyncio.wait_for(self._publish_report(), _LAST_REPORT_TIMEOUT_S)
        finally:
            await self._pool.close()

    async def _follow(self) -> None:
        key = f"{ASSIGNMENTS.name}/{self._deployment}".encode()
        changes = reader.follow_changes(self._process.require_bus(), STATUS.topic.name, key)
        async with contextlib.aclosing(changes):
            async for _ in changes:
                await self._read_assignment()

    async def _read_assignment(self) -> None:
        self._assignment = (await STATUS.read(self._process))[ASSIGNMENTS].get(self._deployment)
        self._changed.set()

    async def _supervise(self) -> None:
        stopping = self._process.stopping
        while not (stopping.is_set() and not self._list_states()):
            self._changed.clear()
            await self._scale(None if stopping.is_set() else self._assignment)
            await self._update_readiness()
            self._has_news.set()
            waits = [self._changed.wait(), *([] if stopping.is_set() else [stopping.wait()])]
            await race(*waits)

    async def _scale(self, assignment: Assignment | None) -> None:
        if self._workers is None and assignment is not None:
            # Its workers are never told that the process stops, so that each call keeps its whole time limit.
            process = dataclasses.replace(self._process, stopping=asyncio.Event())
            identity = assignments.format_identity(self._name)
            self._function = assignment.declaration.name
            members = Members(process, self._function, identity)
            prefix = f"{PREFIX}.{identity}"
            self._workers = WorkerProcesses(process, self._pool, members, prefix, self._changed.set, lambda _: None)
        if self._workers is not None:
            specs = assignments.list_specs(assignment, assignment.version) if assignment else []
            specs = [spec for spec in specs if spec.revision >= self._revision_min]
            await self._workers.scale(dict.fromkeys(specs, 1), timeout_s=assignment.timeout_s if assignment else 0.0)

    def _make_room(self) -> list[Child]:
        """Returns the workers of which one is killed at the memory limit. Those that are being replaced end for good."""
        workers = self._workers.workers if self._workers else []
        newest = max((worker.spec.revision for worker in workers), default=0)
        replaced = [worker for worker in workers if worker.spec.revision < newest]
        if replaced:
            self._revision_min = newest
            self._changed.set()
        return [worker.child for worker in replaced or workers]

    def _list_states(self) -> list[WorkerInfo]:
        return self._workers.list_states() if self._workers else []

    async def _update_readiness(self) -> None:
        """The probe connects to a port, which is open only while the pod is ready."""
        workers = self._list_states()
        now_s = self._process.clock.monotonic()
        crashes = sum(worker.status.crashes for worker in workers)
        if crashes > self._crashes:
            self._steady_at_s = now_s + STEADY_S
            asyncio.get_running_loop().call_later(STEADY_S + 1, self._changed.set)
        self._crashes = crashes
        is_ready = any(worker.is_running for worker in workers) and now_s >= self._steady_at_s
        if is_ready and self._listener is None:
            self._listener = await asyncio.start_server(lambda _, writer: writer.close(), port=objects.READINESS_PORT)
        elif not is_ready and self._listener is not None:
            self._listener.close()
            self._listener = None

    async def _report(self) -> None:
        while True:
            self._has_news.clear()
            await self._publish_report()
            await race(self._has_news.wait(), self._process.clock.sleep(reports.INTERVAL_S))

    async def _publish_report(self) -> None:
        workers = tuple(map(_to_report, self._list_states()))
        report = PodReport(pod=self._name, deployment=self._deployment, function=self._function, workers=workers)
        await reports.publish(self._process.require_bus(), report)


def _to_report(worker: WorkerInfo) -> WorkerReport:
    status = worker.status
    return WorkerReport(
        assigned=assignments.to_assigned(worker.spec) if worker.spec else None,
        status=replace(status, reason=_hide_secrets(status.reason), problem=_hide_secrets(status.problem)),
        has_been_ready=worker.has_been_ready,
        load=worker.load,
    )


def _hide_secrets(text: str) -> str:
    return text and logs.hide_secrets(text, os.environ)


@contextlib.asynccontextmanager
async def _open_launch(process: Process, _version: Version) -> AsyncIterator[Launch]:
    """The code is in the working directory, and the pod is its sandbox."""
    with tempfile.TemporaryDirectory(prefix="sixfold-", ignore_cleanup_errors=True) as temporary:
        yield Launch(
            command=(sys.executable, "-P"),
            environment={"OMP_NUM_THREADS": "1", **os.environ},
            directory=Path(),
            data_dir=process.data_dir,
            bus_url=process.bus_url,
            is_sandboxed=False,
            variables={},
            task_root=Path(),
            temporary=LimitedDirectory(Path(temporary), ""),
            data=LimitedDirectory(process.data_dir, ""),
            worker_directories=set(),
        )


async def _run_checks(process: Process, pod: str, application: str, live_number: str, entry_point: str) -> None:
    from sixfold_functions.serverless.requests import checking

    entry_point = entry_point or os.environ.get("SIXFOLD_APP") or "app.py"
    live = (await STORE.read(process)).get_version(application, int(live_number))
    request = await checking.build_request(process, application, entry_point, live)
    with tempfile.TemporaryFile() as report_file:
        outcome = await commands.run(
            (sys.executable, "-P", "-m", "sixfold_functions.serverless.sandboxed.checks", str(report_file.fileno())),
            timeout_s=checking.compute_timeout_s(request),
            stdin=msgspec.json.encode(request),
            pass_fds=[report_file.fileno()],
        )
        report_file.seek(0)
        data = report_file.read(checking.REPORT_BYTES_MAX)
    ending = "its time limit" if outcome.exit_code is None else commands.describe_exit(outcome.exit_code)
    output = _hide_secrets(outcome.output)[-1000:]
    results = checking.parse_reports(data, request, f"the process has ended with {ending}" + (output and f": {output}"))
    compressed = zlib.compress(msgspec.json.encode(results))
    own_version = importlib.metadata.version("sixfold")
    report = CheckReport(pod=pod, entry_point=entry_point, compressed=compressed, sixfold_version=own_version)
    await reports.publish(process.require_bus(), report)


def _become_init() -> None:
    """Returns in a child. The first process of a container stays to reap orphans, and passes SIGTERM on."""
    child = os.fork()
    if child == 0:
        return
    signal.signal(signal.SIGTERM, lambda number, _frame: os.kill(child, number))
    with contextlib.suppress(OSError):
        os.unlink(objects.STOP_FILE)
        os.kill(child, signal.SIGTERM)  # it was sent during the imports
    while True:
        pid, status = os.wait()
        if pid == child:
            with contextlib.suppress(OSError):  # the kubelet may start this container again
                os.unlink(objects.STOP_FILE)
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)


def main() -> None:
    if os.getpid() == 1:
        _become_init()
    os.environ.setdefault(logs.FORMAT_VARIABLE, "json")
    pod = os.environ[objects.POD_VARIABLE]
    mode, *arguments = sys.argv[1:]
    modes: dict[str, Callable[[Process], Awaitable[None]]] = {
        "run": lambda process: Pod(process, pod, *arguments).run(),
        "check": lambda process: _run_checks(process, pod, *arguments),
    }
    data_dir, bus_url = system_file.locate(None, None)
    registry = TypeRegistry([*EVENTS, ProcessMetricsReported])
    program = entrypoint.Entrypoint(name="pod", data_dir=data_dir, registry=registry, run=modes[mode], bus_url=bus_url)
    base.serve_program(entrypoint.run_process(program))


if __name__ == "__main__":
    main()
