"""The controller: carries out releases on Kubernetes. It keeps all its state on the bus, and needs none of the services.

It runs the same workflow and the same `Host` as one machine, on another `Platform`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import socket

import structlog
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp

from sixfold import errors
from sixfold.bus import has_changelogs
from sixfold.bus.base import GroupConflictError, Placement
from sixfold.catalog import SYSTEM, Catalog
from sixfold.cli import base
from sixfold.concurrency.tasks import race
from sixfold.files import system_file
from sixfold.gateway.function_server import FunctionServer
from sixfold.gateway.monitoring_api import MonitoringApi
from sixfold.gateway.routes import Gateway
from sixfold.generate.release_controller import PORT
from sixfold.process import Process
from sixfold.supervisor import entrypoint
from sixfold.worker import lifecycle
from sixfold.worker.control import settings
from sixfold.workflows.functions import list_functions
from sixfold_functions.serverless.capability import capability
from sixfold_functions.serverless.host.host import Host
from sixfold_functions.serverless.host.local import open_platform
from sixfold_functions.serverless.kubernetes import reports
from sixfold_functions.serverless.kubernetes.api import Api
from sixfold_functions.serverless.kubernetes.leader import Leader
from sixfold_functions.serverless.kubernetes.platform import KubernetesPlatform
from sixfold_functions.serverless.release.workflow import release
from sixfold_functions.shared.catalog import open_writer

NAME = "serverless.controller"
CATALOG = Catalog(
    [SYSTEM, dataclasses.replace(capability, needs=(), handlers="sixfold_functions.serverless.release.workflow")]
)


async def run_controller(process: Process) -> None:
    """Serves the dashboard, stands by until it leads, and then works until the process is asked to stop."""
    if not has_changelogs(process.bus_url):
        raise errors.UsageError(f"expected SIXFOLD_BUS=kafka://HOST:PORT, found {process.bus_url}")
    async with contextlib.AsyncExitStack() as stack:
        api = await stack.enter_async_context(contextlib.aclosing(Api(process.clock)))
        leader = Leader(process, api.namespace)
        await stack.enter_async_context(leader.open(f"{NAME}.{socket.gethostname()}"))
        await process.require_bus().create_topics([reports.TOPIC])
        await lifecycle.create_topics(process.require_bus(), list_functions(release), CATALOG.topic_settings.values())
        server = FunctionServer(host="0.0.0.0", port=PORT, data_dir=process.data_dir)  # noqa: S104 (for the probes)
        gateway_process = dataclasses.replace(process, name=f"{NAME}.gateway", stopping=asyncio.Event())
        create_app = functools.partial(_create_app, server, gateway_process, api, leader)
        await stack.enter_async_context(server.serve_app(gateway_process, create_app))
        await race(_lead(process, api, leader), api.run())


async def _lead(process: Process, api: Api, leader: Leader) -> None:
    await process.unless_stopped(leader.wait_for_election())
    if process.stopping.is_set():
        return
    structlog.get_logger().info("this controller leads", action="controller.elected", namespace=api.namespace)
    platform = KubernetesPlatform(process, api)
    process.resources.provide(open_writer, leader)
    process.resources.provide(open_platform, platform)
    # One name for all leaders, so that the next one does not wait for the session of the last one.
    process.member = NAME
    # The priority is above that of a `sixfold up` that was started on this bus by mistake.
    worker_settings = dataclasses.replace(settings.DEFAULT, placement=Placement(priority=1))
    workflow = lifecycle.run_functions(
        process,
        list_functions(release),
        stopping=process.stopping,
        topics=CATALOG.topic_settings.values(),
        settings=worker_settings,
    )
    try:
        await race(leader.serve(), workflow, platform.run(), _run_host(process, platform))
    except GroupConflictError:  # the next leader joins with the same name, and the workflow can notice that first
        await leader.require_leadership()
        raise


async def _run_host(process: Process, platform: KubernetesPlatform) -> None:
    """Runs until cancelled. That leaves the pods as they are."""
    async with asyncio.TaskGroup() as tasks:
        Host(process, platform, tasks)


def _create_app(server: FunctionServer, process: Process, api: Api, leader: Leader, url: str) -> ASGIApp:
    async def serve_liveness(_request: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def serve_readiness(_request: Request) -> Response:
        is_ready = api.has_listed and leader.has_joined
        return PlainTextResponse("ok\n" if is_ready else "failed\n", 200 if is_ready else 503)

    gateway = Gateway(process, url, CATALOG.functions)
    return server.assemble(gateway, CATALOG, MonitoringApi(gateway, CATALOG), serve_liveness, serve_readiness)


def main() -> None:
    data_dir, bus_url = system_file.locate(None, None)
    program = entrypoint.Entrypoint(
        name=NAME, data_dir=data_dir, registry=CATALOG.registry, run=run_controller, bus_url=bus_url
    )
    base.serve_program(entrypoint.run_process(program))


if __name__ == "__main__":
    main()
