"""The service `serverless.host`: the `Host` of one machine, and the server for invocations."""

from __future__ import annotations

import asyncio
import functools

from sixfold import errors
from sixfold.process import Process
from sixfold_functions.serverless.catalog import FUNCTIONS, STATUS, ForeignCatalogError, find_controller
from sixfold_functions.serverless.host.host import Host, retry
from sixfold_functions.serverless.host.local import open_fork_servers, open_platform
from sixfold_functions.serverless.host.reports import end_reports
from sixfold_functions.serverless.host.worker import PREFIX
from sixfold_functions.serverless.invocation import server


async def run_host(process: Process) -> None:
    """Runs the released functions until the process is asked to stop, and then stops their workers."""
    await process.unless_stopped(retry(process, functools.partial(_prepare, process)))
    await process.resources.get(open_fork_servers)  # first, so that it is closed last
    async with asyncio.TaskGroup() as tasks:
        host = Host(process, await process.resources.get(open_platform), tasks)
        tasks.create_task(server.serve(process), name="serve invocations")
        await process.stopping.wait()
        await host.stop()


async def _prepare(process: Process) -> None:
    """Ends the reports of the workers that were killed with the last process of the host."""
    if controller := await find_controller(process):
        raise errors.DeclarationError(str(ForeignCatalogError(controller)))  # a restart would not help
    statuses = (await STATUS.read(process))[FUNCTIONS].values()
    if prefixes := {f"{PREFIX}.{status.function}" for status in statuses if status.workers}:
        await end_reports(process, lambda name: name.rpartition(".")[0] in prefixes)
