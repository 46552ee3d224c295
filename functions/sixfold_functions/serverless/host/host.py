"""Follows the catalog, runs a `WorkerGroup` for each function on a `Platform`, and reports their status."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable

import structlog

from sixfold.bus import reader
from sixfold.bus.base import BusError
from sixfold.concurrency.backoff import Backoff
from sixfold.process import Process
from sixfold.telemetry.metrics import Counters
from sixfold.worker.lifecycle import Reporter
from sixfold_functions.serverless.catalog import FUNCTIONS, STATUS, STORE
from sixfold_functions.serverless.desired import Workload, list_workloads
from sixfold_functions.serverless.host.platform import Platform
from sixfold_functions.serverless.host.waker import Waker
from sixfold_functions.serverless.host.worker_count import Shortage
from sixfold_functions.serverless.host.worker_group import WorkerGroup
from sixfold_functions.serverless.model import FunctionStatus

_LAST_STATUS_TIMEOUT_S = 2.0
_PROBLEM_CHECK_S = 15.0


class Host:
    """The functions of all released applications. Its tasks belong to `tasks`."""

    def __init__(self, process: Process, platform: Platform, tasks: asyncio.TaskGroup) -> None:
        self._groups: dict[str, WorkerGroup] = {}
        """By function. A group stays until its last worker has ended."""
        self._process = process
        self._platform = platform
        self._tasks = tasks
        self._workloads: dict[str, Workload] = {}
        self._group_tasks: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self._has_catalog = asyncio.Event()
        self._waker = Waker(process.require_bus(), process.clock)
        self._counters: list[Counters] = []
        waker_process = dataclasses.replace(process, name=f"{process.name}.waker")
        self._reporter = Reporter(waker_process, self._counters, refresh=self._collect_counters)
        """Publishes the metrics of the functions that sleep or cannot run, because no worker reports them."""
        self._sleeping_at_stop: dict[str, FunctionStatus] = {}
        self._reporting = tasks.create_task(retry(process, self._report_status), name="report the status")
        self._starting_tasks = [
            tasks.create_task(retry(process, self._follow_catalog), name="follow the catalog"),
            tasks.create_task(self._waker.run(), name="wake sleeping functions"),
            tasks.create_task(self._reporter.run(), name="report sleeping functions"),
        ]

    async def stop(self) -> None:
        """Stops all workers, after their current work. To leave them running, cancel the tasks instead."""
        for task in self._starting_tasks:
            task.cancel()
        groups = list(self._groups.values())
        self._workloads = {}
        statuses = [group.get_status() for group in groups]
        self._sleeping_at_stop = {status.function: status for status in statuses if status.sleep is not None}
        for group in groups:
            group.stop()
        await asyncio.gather(*self._group_tasks)
        await self._reporter.finish()
        try:
            if self._has_catalog.is_set():
                await asyncio.wait_for(self._write_status(), _LAST_STATUS_TIMEOUT_S)
        except (TimeoutError, BusError) as error:
            structlog.get_logger().info("the last status was not stored", action="status.missed", reason=str(error))
        self._reporting.cancel()

    async def _follow_catalog(self) -> None:
        """Applies the catalog now and after each change, until cancelled. Raises BusError."""
        await self._apply_catalog()
        self._process.ready()
        async with contextlib.aclosing(reader.follow_changes(self._process.require_bus(), STORE.topic.name)) as changes:
            async for _ in changes:
                await self._apply_catalog()

    async def _report_status(self) -> None:
        """Writes the status and frees what is no longer needed, after each change and until cancelled. Raises BusError."""
        await self._has_catalog.wait()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_PROBLEM_CHECK_S):
                    await self._changed.wait()
            self._changed.clear()
            try:
                await self._write_status()
                await self._reporter.report()
                await self._platform.clean_up(self._workloads.values())
            except BusError:
                self._changed.set()
                raise

    async def _apply_catalog(self) -> None:
        stored = (await STATUS.read(self._process))[FUNCTIONS]
        self._workloads = list_workloads(await STORE.read(self._process))
        for name, group in self._groups.items():
            if name not in self._workloads:
                group.stop()
        for name, workload in self._workloads.items():
            if name in self._groups:
                self._groups[name].update(workload)
            else:
                await self._start_group(workload, stored.get(name))
        self._has_catalog.set()
        self._changed.set()

    async def _start_group(self, workload: Workload, stored: FunctionStatus | None) -> None:
        group = WorkerGroup(self._process, self._waker, workload, self._changed.set, self._find_shortage)
        await group.open(self._platform, stored)
        self._groups[workload.function] = group
        task = self._tasks.create_task(self._run_group(group), name=f"workers of {workload.function}")
        self._group_tasks.add(task)
        task.add_done_callback(self._group_tasks.discard)

    async def _run_group(self, group: WorkerGroup) -> None:
        await group.run()
        del self._groups[group.workload.function]

    def _collect_counters(self) -> None:
        self._counters[:] = filter(None, (group.get_counters() for group in self._groups.values()))

    async def _write_status(self) -> None:
        stored = await STATUS.read(self._process)
        statuses = {name: await self._read_status(group) for name, group in list(self._groups.items())}
        statuses |= self._sleeping_at_stop
        changes = [FUNCTIONS.put(name, status) for name, status in statuses.items()]
        changes += [FUNCTIONS.delete(name) for name in stored[FUNCTIONS] if name not in statuses]
        await STATUS.write(self._process, *(change for change in changes if not stored.is_applied(change)))

    async def _read_status(self, group: WorkerGroup) -> FunctionStatus:
        versions = [spec.version for spec in group.workload.specs]
        return group.get_status({version.id: await self._platform.find_problem(version) for version in versions})

    def _find_shortage(self, application: str) -> Shortage:
        groups = [group for group in self._groups.values() if group.workload.application == application]
        return max((group.shortage for group in groups), default=Shortage.NONE)


async def retry(process: Process, run: Callable[[], Awaitable[None]]) -> None:
    """Calls `run` again after each error of the bus, until it returns. The workers continue meanwhile."""
    backoff = Backoff(0.1, 2.0)
    while True:
        try:
            return await run()
        except BusError as error:
            structlog.get_logger().warning("the bus has failed; retrying", action="host.waiting", reason=str(error))
            await process.clock.sleep(backoff.next_delay_s())
