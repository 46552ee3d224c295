"""A worker of a released function: the process that runs one declared function."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog

from sixfold import errors, user_code
from sixfold.aws_lambda import LambdaFunction
from sixfold.aws_lambda.execution_environment import ExecutionEnvironments
from sixfold.bus.base import BusUnavailableError
from sixfold.catalog import Catalog, load_catalog
from sixfold.cli import base
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.process import Process
from sixfold.supervisor import entrypoint, forkserver, startup_values
from sixfold.supervisor.fork_channel import Channel
from sixfold.telemetry import logs
from sixfold.worker import lifecycle
from sixfold.worker.control.settings import DEFAULT
from sixfold_functions.serverless.sandboxed import load_monitor
from sixfold_functions.serverless.sandboxed.protocol import Failed, Retire, WorkerArguments

_START_POLL_INTERVAL_S = 0.02


class Application(NamedTuple):
    """The imported code of a version."""

    catalog: Catalog
    topology: Topology


def preload() -> None:
    """Loads what all workers need besides the user's code, so that the children of a fork server share it."""
    forkserver.prepare_shared_memory(load_catalog())


@functools.cache
def load_application(module_file: str) -> Application:
    """Imports the user's module. Raises SixfoldError if that fails."""
    catalog = load_catalog(user_code.load_functions(module_file), events=user_code.load_client_events(module_file))
    assert catalog.registry
    assert catalog.topic_settings
    return Application(catalog, user_code.load_topology([module_file]))


def main(argument: bytes, channel: Channel) -> None:
    """Runs a worker until it is asked to stop. `argument` is `WorkerArguments` as JSON."""
    os.environ[logs.FORMAT_VARIABLE] = "json"
    structlog.contextvars.bind_contextvars(process=startup_values.get(os.environ, startup_values.Key.NAME))
    with contextlib.closing(channel):
        base.serve_program(_run_process(msgspec.json.decode(argument, type=WorkerArguments), channel))


async def _run_process(arguments: WorkerArguments, channel: Channel) -> None:
    async with _report_failure(channel):
        application = load_application(arguments.module_file)
        function = _get_function(application, arguments.function)
        await entrypoint.run_process(
            entrypoint.Entrypoint(
                name=arguments.function,
                data_dir=Path(arguments.data_dir),
                registry=application.catalog.registry,
                run=functools.partial(_run_function, function, application, arguments, channel),
                bus_url=arguments.bus_url,
                runs_handlers=True,
            )
        )


def _get_function(application: Application, name: str) -> AnyFunction:
    for function in key_by.expand(application.catalog.user_functions):
        if function.name == name:
            return function
    raise errors.DeclarationError(
        f"expected the function {name}, as at the release, found none; declare the same functions at each import"
    )


async def _run_function(
    function: AnyFunction, application: Application, arguments: WorkerArguments, channel: Channel, process: Process
) -> None:
    process.topology = application.topology
    settings = dataclasses.replace(
        DEFAULT.fit_to_calls(arguments.timeout_s),
        stuck_s=max(DEFAULT.stuck_s, arguments.timeout_s),  # on Kafka, a join waits for the calls of other members
        start_offsets=arguments.start_offsets,
        placement=arguments.placement,
        version=arguments.version_id,
        stops_at_dead_letter=arguments.stops_at_dead_letter,
    )
    async with _report_failure(channel):
        await _prepare(process, function, application.catalog)
        is_open = asyncio.Event()
        stopping = asyncio.Event()
        topics = application.catalog.topic_settings.values()
        work = asyncio.create_task(
            lifecycle.run_functions(
                process,
                [function],
                stopping=stopping,
                topics=topics,
                settings=settings,
                ready=is_open.set,
                runs_key_by=False,
            )
        )
        reports = asyncio.create_task(load_monitor.report_load(process, function.name, channel.send), name="load")
        retirement = asyncio.create_task(_wait_for_stop(process, channel, is_open, stopping), name="retirement")
        try:
            running = await process.resources.get(lifecycle.RunningFunctions)
            while not work.done() and not (is_open.is_set() and running.check_started()):
                await asyncio.wait([work], timeout=_START_POLL_INTERVAL_S)
            if not work.done():
                process.ready()  # the host may now stop the workers that this one replaces
            await work
        finally:
            for task in (reports, retirement):
                task.cancel()
            stopping.set()
            if not work.done():
                process.stopping.set()
            await asyncio.gather(work, reports, retirement, return_exceptions=True)


async def _wait_for_stop(process: Process, channel: Channel, is_open: asyncio.Event, stopping: asyncio.Event) -> None:
    """Sets `stopping` when the host retires the worker, or when the process is asked to stop."""
    is_retired = await process.unless_stopped(channel.receive(Retire)) is not None
    if not (is_retired and is_open.is_set()):
        process.stopping.set()
    stopping.set()


async def _prepare(process: Process, function: AnyFunction, catalog: Catalog) -> None:
    """Imports a handler of Lambda, so that a broken one never takes partitions. Creates the topics of clients."""
    if isinstance(function, LambdaFunction):
        environments = await process.resources.get(ExecutionEnvironments)
        await environments.prepare(function.configuration)
    await lifecycle.create_client_topics(process.require_bus(), [function], catalog)


@contextlib.asynccontextmanager
async def _report_failure(channel: Channel) -> AsyncIterator[None]:
    try:
        yield
    except Exception as error:
        reason = str(error) if isinstance(error, errors.SixfoldError) else f"{type(error).__name__}: {error}"
        with contextlib.suppress(OSError):
            await channel.send(Failed(reason, is_outage=isinstance(error, BusUnavailableError)))
        raise
