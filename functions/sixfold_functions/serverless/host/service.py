"""The service `serverless.host`: follows the catalog, runs a `WorkerGroup` for each function, and reports their status."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import Awaitable, Callable

import structlog
from msgspec.structs import replace

from sixfold.bus import reader
from sixfold.bus.base import EARLIEST, BusError, TopicPartition
from sixfold.concurrency.backoff import Backoff
from sixfold.process import Process
from sixfold.supervisor import control, member_names
from sixfold.telemetry.metrics import Counters
from sixfold.worker.runner import Reporter
from sixfold_functions.serverless.catalog import APPLICATIONS, FUNCTIONS, STATUS, STORE
from sixfold_functions.serverless.host.desired import Workload, list_workloads
from sixfold_functions.serverless.host.fork_server import ForkServerPool
from sixfold_functions.serverless.host.reports import end_reports
from sixfold_functions.serverless.host.waker import Waker
from sixfold_functions.serverless.host.worker import PREFIX
from sixfold_functions.serverless.host.worker_group import WorkerGroup
from sixfold_functions.serverless.invocation import server
from sixfold_functions.serverless.isolation import launch, role
from sixfold_functions.serverless.model import FunctionStatus, Sleep
from sixfold_functions.shared import sandbox

_LAST_STATUS_TIMEOUT_S = 2.0
_ROLE_CHECK_S = 15.0


async def run_host(process: Process) -> None:
    """Runs the released functions until the process is asked to stop, and then stops their workers."""
    pool = await process.resources.get(ForkServerPool)
    async with asyncio.TaskGroup() as tasks:
        host = Host(process, pool, tasks)
        following = tasks.create_task(_retry(process, host.follow_catalog), name="follow the catalog")
        reporting = tasks.create_task(_retry(process, host.report_status), name="report the status")
        waking = tasks.create_task(host.waker.run(), name="wake sleeping functions")
        heartbeats = tasks.create_task(host.reporter.run(), name="report sleeping functions")
        tasks.create_task(server.serve(process), name="serve invocations")
        await process.stopping.wait()
        following.cancel()
        waking.cancel()
        heartbeats.cancel()
        await host.stop()
        reporting.cancel()


class Host:
    """The functions of all released applications."""

    def __init__(self, process: Process, pool: ForkServerPool, tasks: asyncio.TaskGroup) -> None:
        self.groups: dict[str, WorkerGroup] = {}
        """By function. A group stays until its last worker has ended."""
        self._process = process
        self._pool = pool
        self._tasks = tasks
        self._workloads: dict[str, Workload] = {}
        self._group_tasks: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self.waker = Waker(process.require_bus(), process.clock)
        self._counters: list[Counters] = []
        waker_process = dataclasses.replace(process, name=f"{process.name}.waker")
        self.reporter = Reporter(waker_process, self._counters, refresh=self._collect_counters)
        """Publishes the metrics of the functions that sleep or cannot run, because no worker reports them."""
        self._sleeping_at_stop: dict[str, FunctionStatus] = {}

    async def follow_catalog(self) -> None:
        """Applies the catalog now and after each change, until cancelled. Raises BusError."""
        if not self.groups:
            await self._end_earlier_reports()
        await self._apply_catalog()
        self._process.ready()
        partition = TopicPartition(STORE.topic.name, 0)
        async with self._process.require_bus().assign([partition], start=EARLIEST) as consumer:
            async for _ in reader.follow(consumer):
                await self._apply_catalog()

    async def report_status(self) -> None:
        """Writes the status and frees what is no longer needed, after each change and until cancelled. Raises BusError."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_ROLE_CHECK_S):
                    await self._changed.wait()
            self._changed.clear()
            specs = [spec for workload in self._workloads.values() for spec in (*workload.specs, workload.predecessor)]
            self._pool.end_idle({spec.version.launch_key for spec in specs if spec is not None})
            try:
                await self._write_status()
                await self.reporter.report()
                await self._remove_deleted_data()
            except BusError:
                self._changed.set()
                raise

    async def stop(self) -> None:
        """Stops all workers, after their current work."""
        groups = list(self.groups.values())
        self._workloads = {}
        statuses = [group.get_status() for group in groups]
        self._sleeping_at_stop = {status.function: status for status in statuses if status.sleep is not None}
        for group in groups:
            group.stop()
        await asyncio.gather(*self._group_tasks)
        await self.reporter.finish()
        try:
            await asyncio.wait_for(self._write_status(), _LAST_STATUS_TIMEOUT_S)
        except (TimeoutError, BusError) as error:
            structlog.get_logger().info("the last status was not stored", action="status.missed", reason=str(error))

    async def _end_earlier_reports(self) -> None:
        """Ends the reports of the workers that were killed with the last process of the host."""
        statuses = (await STATUS.read(self._process))[FUNCTIONS].values()
        if prefixes := {f"{PREFIX}.{status.function}" for status in statuses if status.workers}:
            await end_reports(self._process, lambda name: name.rpartition(".")[0] in prefixes)

    async def _apply_catalog(self) -> None:
        stored = (await STATUS.read(self._process))[FUNCTIONS]
        self._workloads = list_workloads(await STORE.read(self._process))
        for name, group in self.groups.items():
            if name not in self._workloads:
                group.stop()
        for name, workload in self._workloads.items():
            if name in self.groups:
                self.groups[name].update(workload)
            else:
                self._start_group(workload, stored[name].sleep if name in stored else None)
        self._changed.set()

    @functools.cached_property
    def _id(self) -> str:
        return member_names.read_identity(self._process.data_dir / control.DIRECTORY)

    def _start_group(self, workload: Workload, sleep: Sleep | None) -> None:
        group = WorkerGroup(self._process, self._pool, self.waker, workload, sleep, self._id, self._changed.set)
        self.groups[workload.function] = group
        task = self._tasks.create_task(self._run_group(group), name=f"workers of {workload.function}")
        self._group_tasks.add(task)
        task.add_done_callback(self._group_tasks.discard)

    async def _run_group(self, group: WorkerGroup) -> None:
        await group.run()
        del self.groups[group.workload.function]

    def _collect_counters(self) -> None:
        self._counters[:] = filter(None, (group.get_counters() for group in self.groups.values()))

    async def _write_status(self) -> None:
        stored = await STATUS.read(self._process)
        statuses = {name: await self._read_status(group) for name, group in list(self.groups.items())}
        statuses |= self._sleeping_at_stop
        changes = [FUNCTIONS.put(name, status) for name, status in statuses.items()]
        changes += [FUNCTIONS.delete(name) for name in stored[FUNCTIONS] if name not in statuses]
        await STATUS.write(self._process, *(change for change in changes if not stored.is_applied(change)))

    async def _read_status(self, group: WorkerGroup) -> FunctionStatus:
        role_problem = await role.find_problem(self._process, [spec.version for spec in group.workload.specs])
        status = group.get_status()
        return replace(status, problem=status.problem or role_problem)

    async def _remove_deleted_data(self) -> None:
        """Removes the data directories of deleted applications, after their last worker has ended."""
        # Listed first, so that the catalog has the application of each directory that is in use.
        directories = list((self._process.data_dir / launch.DATA).glob("*"))
        used = {application.id for application in (await STORE.read(self._process))[APPLICATIONS].values()}
        used.update(worker.spec.version.application_id for group in self.groups.values() for worker in group.workers)
        for directory in directories:
            if directory.name not in used:
                await asyncio.to_thread(sandbox.remove_directory, directory)


async def _retry(process: Process, run: Callable[[], Awaitable[None]]) -> None:
    """Calls `run` again after each error of the bus, until cancelled. The workers continue meanwhile."""
    backoff = Backoff(0.1, 2.0)
    while True:
        try:
            await run()
        except BusError as error:
            structlog.get_logger().warning("the bus has failed; retrying", action="host.waiting", reason=str(error))
            await process.clock.sleep(backoff.next_delay_s())
