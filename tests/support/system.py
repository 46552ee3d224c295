"""Runs a system in the test's process: a bus, functions in their workers, and a gateway on a real port.

`tests/support/tree.py` runs a system as real processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import random
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Protocol
from unittest import mock

from starlette.types import ASGIApp
from tests.support import servers
from tests.support.waiting import eventually

from sixfold.bus import embedded
from sixfold.bus.base import Bus, TopicSpec
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.capability import Capability
from sixfold.catalog import Catalog, load_functions
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.files import private_files
from sixfold.gateway import server
from sixfold.gateway.app import create_app
from sixfold.machine import clock as clocks
from sixfold.network import credentials
from sixfold.network.tls import settings as tls_settings
from sixfold.process import Process
from sixfold.schema_registry.resolver import open_schemas
from sixfold.supervisor import listener, startup_values
from sixfold.testing import simulation
from sixfold.worker import lifecycle

BATCH_WINDOW_S = 0.2
START_POLL_S = 0.005


class FaultInjector(Protocol):
    """Makes calls of the bus and requests to the gateway fail."""

    def wrap_bus(self, bus: Bus) -> Bus: ...

    def wrap_app(self, app: ASGIApp) -> ASGIApp: ...


class GatewayServer:
    """A gateway that can be stopped, and started again on the same port."""

    app: ASGIApp

    def __init__(
        self,
        process: Process,
        capabilities: Sequence[Capability],
        functions: Sequence[AnyFunction] = (),
        *,
        shares_process: bool = True,
        injector: FaultInjector | None = None,
    ) -> None:
        """Without `shares_process`, each start creates a new `Process`, which has only the bus in common with `process`."""
        self._process = process
        self._capabilities = capabilities
        self._functions = functions
        self._shares_process = shares_process
        self._injector = injector
        self._port = 0
        self._stack = contextlib.AsyncExitStack()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._port}"

    async def start(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            listen = stack.enter_context(servers.open_listener(self._port))
            self._port = listen.getsockname()[1]
            process = self._process
            if not self._shares_process:
                process = _create_sibling(process, "gateway", self._injector)
                stack.push_async_callback(process.resources.close)
            app = create_app(process, self._capabilities, self.url, functions=self._functions)
            self.app = self._injector.wrap_app(app) if self._injector else app
            await stack.enter_async_context(servers.serve_app(self.app, listen))
            if not self._shares_process:
                stack.callback(process.stopping.set)  # ends long polls
            self._stack = stack.pop_all()

    async def stop(self) -> None:
        await self._stack.aclose()


@dataclasses.dataclass(frozen=True)
class RunningSystem:
    process: Process
    """For the test's own reads and writes. Without an injector, the functions run in it."""
    gateway: GatewayServer
    functions: Sequence[AnyFunction]


@contextlib.asynccontextmanager
async def run_system(
    capabilities: Sequence[Capability],
    data_dir: Path,
    *,
    functions: Sequence[AnyFunction] = (),
    clock: clocks.Clock | None = None,
    bus: Bus | None = None,
    shares_process: bool = True,
    injector: FaultInjector | None = None,
) -> AsyncIterator[RunningSystem]:
    """Runs `capabilities` and a user's `functions`. Yields when all workers have started and the gateway serves.

    `bus` must not be open yet; the default is the embedded log. With `shares_process`, the gateway has the views and
    other resources of the functions. With an `injector`, the gateway and each function have their own `Process`.
    Otherwise timing would decide which of them opens a view, and so which calls can fail.
    """
    catalog = Catalog(capabilities, functions)
    all_functions = [*load_quick_functions(capabilities), *functions]
    async with open_process(catalog, data_dir, clock=clock, bus=bus) as process, contextlib.AsyncExitStack() as stack:
        if injector is not None:
            await stack.enter_async_context(_run_isolated_workers(process, all_functions, catalog.topics, injector))
        elif all_functions:
            workers = await stack.enter_async_context(run_workers(process, all_functions, catalog.topics))
            await _wait_until_started(process, all_functions, workers)
        is_shared = shares_process and injector is None
        gateway = GatewayServer(process, capabilities, functions, shares_process=is_shared, injector=injector)
        await gateway.start()
        stack.push_async_callback(gateway.stop)
        if is_shared:
            stack.callback(process.stopping.set)  # ends long polls
        yield RunningSystem(process, gateway, all_functions)


@contextlib.asynccontextmanager
async def open_process(
    catalog: Catalog, data_dir: Path, *, clock: clocks.Clock | None = None, bus: Bus | None = None
) -> AsyncIterator[Process]:
    """Creates the operator's credential and the topics of `catalog`. Yields a process in which nothing runs yet."""
    clock = clock or clocks.SystemClock()
    private_files.make_directory(data_dir)
    credentials.bootstrap(data_dir)
    async with bus or _create_embedded_bus(data_dir, clock) as open_bus:
        await open_bus.create_topics(catalog.topics)
        process = Process(name="test", data_dir=data_dir, registry=catalog.registry, bus=open_bus, clock=clock)
        try:
            yield process
        finally:
            await process.resources.close()


@contextlib.asynccontextmanager
async def run_gateway(process: Process, capabilities: Sequence[Capability]) -> AsyncIterator[str]:
    """Runs only a gateway, in a process that the test has. Yields its URL."""
    gateway = GatewayServer(process, capabilities)
    await gateway.start()
    try:
        yield gateway.url
    finally:
        await gateway.stop()


@contextlib.asynccontextmanager
async def run_gateway_service(
    catalog: Catalog, data_dir: Path, clock: clocks.Clock, host: str, options: Mapping[str, str]
) -> AsyncIterator[tuple[Process, str]]:
    """Runs only the service `gateway`, for tests of its TLS and its limits. Yields its process and URL.

    `clock` is only that of the gateway, not that of the bus.
    """
    async with open_process(catalog, data_dir) as test_process:
        ready = asyncio.Event()
        process = dataclasses.replace(test_process, name="gateway", clock=clock, ready=ready.set, options=options)
        with listener.open_listener(host, 0) as listen:
            url = listener.get_local_url(listen, has_tls=tls_settings.read(options).is_enabled(host))
            variables = startup_values.add({}, {startup_values.Key.LISTEN_FD: listen.detach()})
        with mock.patch.dict(os.environ, variables):
            serving = asyncio.create_task(server.run(process, catalog=catalog))
            await eventually(lambda: ready.is_set() or serving.done(), "the gateway serves", every_s=START_POLL_S)
        try:
            yield process, url
        finally:
            process.stopping.set()
            await serving
            await process.resources.close()


@contextlib.asynccontextmanager
async def run_workers(
    process: Process, functions: Sequence[AnyFunction], topics: Iterable[TopicSpec] = ()
) -> AsyncIterator[asyncio.Task[None]]:
    """Runs only workers, and does not wait for their start. Yields their task. `process` ends with the block."""
    task = asyncio.create_task(lifecycle.run_functions(process, functions, stopping=process.stopping, topics=topics))
    try:
        yield task
    finally:
        process.stopping.set()
        try:
            await task
        finally:
            await process.resources.close()


def load_quick_functions(capabilities: Iterable[Capability]) -> list[AnyFunction]:
    """Returns the functions as in production, except that no batch waits a minute to be full."""
    functions = [function for capability in capabilities for function in load_functions(capability)]
    return [_shorten_batch_window(function) for function in functions]


def _shorten_batch_window(function: AnyFunction) -> AnyFunction:
    if not function.batch:
        return function
    return dataclasses.replace(function, batch=dataclasses.replace(function.batch, window_s=BATCH_WINDOW_S))


def _create_embedded_bus(data_dir: Path, clock: clocks.Clock) -> Bus:
    if simulation.get_loop() is not None:
        return simulation.open_bus(data_dir, clock)
    settings = embedded.Settings(synchronous="OFF")  # only a loss of power needs the sync
    return EmbeddedBus(data_dir / "bus", clock=clock, settings=settings)


def _create_sibling(process: Process, name: str, injector: FaultInjector | None) -> Process:
    """Creates another process of the same system."""
    bus = injector.wrap_bus(process.require_bus()) if injector else process.bus
    return Process(name=name, data_dir=process.data_dir, registry=process.registry, clock=process.clock, bus=bus)


async def _wait_until_started(process: Process, functions: Sequence[AnyFunction], workers: asyncio.Task[None]) -> None:
    running_functions = await process.resources.get(lifecycle.RunningFunctions)
    names = [function.name for function in key_by.expand(functions)]

    def have_started() -> bool:
        if workers.done():
            workers.result()
        return all(_has_started(running_functions.find(name)) for name in names)

    await eventually(have_started, "all workers have started", every_s=START_POLL_S)


def _has_started(function_runner: lifecycle.FunctionRunner | None) -> bool:
    """A crash is no failure here: the worker restarts, for example after a timeout of a busy broker."""
    if function_runner is None:
        return False
    if function_runner.bug is not None:
        raise function_runner.bug
    worker = function_runner.worker
    return function_runner.has_waited or (worker is not None and worker.has_started)


@contextlib.asynccontextmanager
async def _run_isolated_workers(
    process: Process, functions: Sequence[AnyFunction], topics: Iterable[TopicSpec], injector: FaultInjector
) -> AsyncIterator[None]:
    """Runs each function in its own `Process`, with seeded backoff and without reports of metrics."""
    functions = key_by.expand(functions)
    await lifecycle.create_topics(process.require_bus(), functions, topics)
    schemas = await process.resources.get(open_schemas)
    await schemas.register(cls for function in functions for cls in (*function.emits, *function.replies))

    topology = Topology(functions)
    running_functions = lifecycle.RunningFunctions(process)
    tasks = []
    async with contextlib.AsyncExitStack() as stack:
        for function in functions:
            sibling = _create_sibling(process, function.name, injector)
            sibling.topology = topology
            sibling.stopping = process.stopping
            stack.push_async_callback(sibling.resources.close)
            function_runner = lifecycle.FunctionRunner(function, sibling, rng=random.Random(0), bus_clock=process.clock)
            running_functions.add(function_runner)
            tasks.append(asyncio.create_task(function_runner.run(process.stopping)))
        try:
            await eventually(running_functions.check_started, "all workers have started", every_s=START_POLL_S)
            yield
        finally:
            process.stopping.set()
            await asyncio.gather(*tasks)
