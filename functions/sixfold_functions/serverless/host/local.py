"""The `Platform` of one machine: each version is installed, and runs in a sandbox."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Collection
from typing import TYPE_CHECKING

import structlog

from sixfold.operations.tables import kept_exports
from sixfold.process import Process
from sixfold.supervisor import control, member_names
from sixfold.telemetry import logs
from sixfold_functions.serverless import launch
from sixfold_functions.serverless.catalog import APPLICATIONS, STORE
from sixfold_functions.serverless.desired import Workload
from sixfold_functions.serverless.host.fork_server import ForkServerPool
from sixfold_functions.serverless.host.members import Members
from sixfold_functions.serverless.host.platform import OnLoad, Platform
from sixfold_functions.serverless.host.processes import WorkerProcesses
from sixfold_functions.serverless.host.worker import PREFIX
from sixfold_functions.serverless.isolation import role
from sixfold_functions.serverless.isolation.launches import Launch
from sixfold_functions.serverless.model import TableExport, Version
from sixfold_functions.shared.programs import sandbox

if TYPE_CHECKING:
    from sixfold_functions.serverless.requests.checking import Checked, OnResult
    from sixfold_functions.serverless.requests.plan import Plan


def open_platform(process: Process) -> Platform:
    """The resource with which a process runs released code. The controller on Kubernetes provides its own."""
    return LocalPlatform(process)


def open_fork_servers(process: Process) -> ForkServerPool:
    """The resource with the sandboxed fork servers of a process."""
    return ForkServerPool(process, functools.partial(_open_sandbox, process), process.data_dir / logs.DIRECTORY)


@contextlib.asynccontextmanager
async def _open_sandbox(process: Process, version: Version) -> AsyncIterator[Launch]:
    from sixfold_functions.serverless.build.installation import install  # needs the extra `services`

    async with launch.open_launch(process, version, await install(process, version)) as opened:
        yield opened


class LocalPlatform:
    """Implements `Platform`."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._functions: dict[str, WorkerProcesses] = {}

    async def check(self, plan: Plan, live: Version | None, on_result: OnResult) -> Checked:
        from sixfold_functions.serverless.host import checks  # needs the extra `services`
        from sixfold_functions.serverless.isolation import permissions

        call = permissions.open_call(self._process, plan.caller, plan.release.id) if plan.caller else None
        return await checks.check(self._process, plan.candidate, live, on_result=on_result, call=call)

    async def export_tables(self, live: Version, number: int, started_at_ms: int) -> tuple[TableExport, ...]:
        from sixfold_functions.serverless.requests import exports  # the host does not need it

        return await exports.export_tables(self._process, live, number, started_at_ms)

    async def open_workers(self, function: str, on_change: Callable[[], None], on_load: OnLoad) -> WorkerProcesses:
        pool = await self._process.resources.get(open_fork_servers)
        members = Members(self._process, function, self._host_id)
        workers = WorkerProcesses(self._process, pool, members, f"{PREFIX}.{function}", on_change, on_load)
        self._functions[function] = workers
        return workers

    @functools.cached_property
    def _host_id(self) -> str:
        return member_names.read_identity(self._process.data_dir / control.DIRECTORY)

    async def find_problem(self, version: Version) -> str:
        return await role.find_problem(self._process, version)

    async def clean_up(self, workloads: Collection[Workload]) -> None:
        specs = [spec for workload in workloads for spec in (*workload.specs, workload.predecessor)]
        pool = await self._process.resources.get(open_fork_servers)
        pool.end_idle({spec.version.launch_key for spec in specs if spec is not None})
        await self._remove_deleted_data()
        try:
            await asyncio.to_thread(kept_exports.delete_old, self._process.data_dir, self._process.clock.now())
        except OSError as error:
            structlog.get_logger().warning("old exports cannot be deleted", action="exports.kept", reason=str(error))

    async def _remove_deleted_data(self) -> None:
        """Removes the data directories and exports of deleted applications, after their last worker has ended."""
        # Listed first, so that the catalog has the application of each directory that is in use.
        directories = list((self._process.data_dir / launch.DATA).glob("*"))
        directories += (self._process.data_dir / kept_exports.DIRECTORY).glob("*/")
        used = {application.id for application in (await STORE.read(self._process))[APPLICATIONS].values()}
        used.add(kept_exports.COMMANDS_DIRECTORY)
        for function in self._functions.values():
            used.update(worker.spec.version.application_id for worker in function.workers)
        for directory in directories:
            if directory.name not in used:
                await asyncio.to_thread(sandbox.remove_directory, directory)
