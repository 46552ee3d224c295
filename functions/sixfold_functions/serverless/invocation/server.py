"""The part of the host that answers calls on its socket, and runs the event source mappings of the catalog."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import random
from collections.abc import AsyncIterator

import msgspec

from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.files import private_files
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import platform
from sixfold.process import Process
from sixfold.worker.control.settings import DEFAULT
from sixfold.worker.lifecycle import Reporter, RunningFunctions
from sixfold_functions.aws_lambda.event_source_mappings import EventSourceMappingRunner
from sixfold_functions.serverless.invocation import connection, mappings
from sixfold_functions.serverless.invocation.invoker import Invoker


async def serve(process: Process) -> None:
    """Serves calls until the process is asked to stop. Running calls then get the time that a worker's calls get."""
    invoker = Invoker(process, random.SystemRandom())
    runner = EventSourceMappingRunner(process, {}, build_hosted=functools.partial(mappings.build_target, invoker))
    workers = await process.resources.get(RunningFunctions)
    reporting_process = dataclasses.replace(process, name=f"{process.name}.mappings")
    reporter = Reporter(reporting_process, workers.counters, refresh=workers.refresh)
    async with asyncio.TaskGroup() as tasks:
        reporting = tasks.create_task(reporter.run(), name="report event source mappings")
        sweeping = tasks.create_task(invoker.sweep(), name="close idle sandboxes")
        running = tasks.create_task(runner.run(process.stopping), name="run event source mappings")
        async with _listen(process, invoker):
            await process.stopping.wait()
        await running
        sweeping.cancel()
        reporting.cancel()
    await reporter.finish()


@contextlib.asynccontextmanager
async def _listen(process: Process, invoker: Invoker) -> AsyncIterator[None]:
    path = connection.get_socket_path(process.data_dir)
    private_files.make_directory(path.parent)
    path.unlink(missing_ok=True)
    calls: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(_reply(invoker, reader, writer), name="invocation")
        calls.add(task)
        task.add_done_callback(calls.discard)
        task.add_done_callback(lambda _: writer.close())

    # asyncio would delete the socket by its address, which is no longer valid by then.
    with platform.open_socket_address(path) as address:
        server = await asyncio.start_unix_server(accept, address, cleanup_socket=False)
    try:
        path.chmod(0o600)
        yield
        server.close()
        if calls:
            await asyncio.wait(calls, timeout=DEFAULT.drain_s)
    finally:
        server.close()
        path.unlink(missing_ok=True)
        await cancel_and_wait(*calls)


async def _reply(invoker: Invoker, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, msgspec.DecodeError):  # the caller has ended
        request = msgspec.msgpack.decode(await reader.read(), type=connection.Request)
        try:
            reply: connection.Reply = await invoker.call(request.invocation, is_dry_run=request.is_dry_run)
        except AwsError as error:
            reply = connection.Rejection(error.code, error.message, error.members)
        writer.write(msgspec.msgpack.encode(reply))
        writer.close()
        await writer.wait_closed()
