"""The HTTP server of `sixfold run --port`: probes, metrics and the dashboard for the functions of that command.

It is a gateway without capabilities. It runs in the process that supervises the functions, so no handler can block it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp

from sixfold.bus.base import Bus, ClusterChangedError
from sixfold.catalog import SYSTEM, Catalog
from sixfold.declaration.functions import AnyFunction
from sixfold.gateway import app, server
from sixfold.gateway.monitoring_api import MonitoringApi
from sixfold.gateway.routes import Endpoint, Gateway, Route
from sixfold.network import credentials
from sixfold.network.tls import settings as tls_settings
from sixfold.process import Process
from sixfold.supervisor import control, entrypoint, listener
from sixfold.telemetry.metrics import NO_PROGRESS

LIVENESS_PATH = "/livez"
READINESS_PATH = "/readyz"
METRICS_PATH = "/metrics"

ListProcesses = Callable[[], Sequence[control.ProcessStatus]]


@dataclass(frozen=True, kw_only=True)
class FunctionServer:
    """The settings of the server."""

    host: str
    port: int
    data_dir: Path
    has_public_metrics: bool = False

    def check(self, replaced_url: str = "") -> None:
        """Raises SixfoldError if the address is in use, or if the token or the certificate is invalid.

        `replaced_url` is that of a server that ends before this one starts.
        """
        if (tls := tls_settings.read({})).certificate_file:
            from sixfold.network.tls import certificates  # slow to import

            certificates.read_chain(tls)
        if token_file := credentials.get_dashboard_token_file():
            credentials.read_dashboard_token(token_file)
        if not replaced_url.endswith(f":{self.port}"):
            with listener.open_listener(self.host, self.port):
                pass

    @contextlib.asynccontextmanager
    async def serve(
        self, functions: Sequence[AnyFunction], bus: Bus, list_processes: ListProcesses
    ) -> AsyncIterator[str]:
        """Serves during the block, and yields the local URL. `list_processes` returns those that run `functions`."""
        catalog = Catalog([SYSTEM], functions)
        process = Process(name="run", data_dir=self.data_dir, registry=catalog.registry, bus=bus)
        async with self.serve_app(
            process, functools.partial(self._create_app, process, catalog, list_processes)
        ) as url:
            yield url

    @contextlib.asynccontextmanager
    async def serve_app(self, process: Process, create_app: Callable[[str], ASGIApp]) -> AsyncIterator[str]:
        """As `serve`, for the app that `create_app` returns for the URL. `process` is only for this server."""
        started = asyncio.Event()
        process.ready = started.set
        async with contextlib.AsyncExitStack() as stack:
            listen = stack.enter_context(listener.open_listener(self.host, self.port))
            url = _get_local_url(listen)
            stack.push_async_callback(process.resources.close)
            plain_paths = [LIVENESS_PATH, READINESS_PATH, *([METRICS_PATH] if self.has_public_metrics else [])]
            serving = asyncio.create_task(server.serve(process, listen, create_app, plain_paths), name="serve HTTP")
            serving.add_done_callback(lambda _: started.set())
            try:
                await started.wait()
                if serving.done():
                    serving.result()
                structlog.get_logger().info(
                    f"serving probes and metrics; open the dashboard with `sixfold dashboard --operator --url {url}`",
                    action="serving",
                    url=url,
                )
                yield url
            finally:
                process.stopping.set()
                await serving

    def _create_app(self, process: Process, catalog: Catalog, list_processes: ListProcesses, url: str) -> ASGIApp:
        gateway = Gateway(process, url, catalog.functions, list_own_processes=list_processes)
        monitoring = MonitoringApi(gateway, catalog)
        probes = Probes(gateway, monitoring, list_processes)
        return self.assemble(gateway, catalog, monitoring, probes.serve_liveness, probes.serve_readiness)

    def assemble(
        self, gateway: Gateway, catalog: Catalog, monitoring: MonitoringApi, liveness: Endpoint, readiness: Endpoint
    ) -> ASGIApp:
        """Returns an app with these probes, the metrics and the dashboard."""
        routes = [
            Route(path=LIVENESS_PATH, endpoint=liveness, public=True),
            Route(path=READINESS_PATH, endpoint=readiness, public=True),
            Route(path=METRICS_PATH, endpoint=monitoring.serve_metrics, public=self.has_public_metrics),
            Route(path="/functions", endpoint=monitoring.serve_functions),
        ]
        verifier: credentials.Verifier
        if token_file := credentials.get_dashboard_token_file():
            verifier = credentials.TokenFileVerifier(token_file)
        else:
            credentials.bootstrap(self.data_dir)
            verifier = credentials.Verifier(self.data_dir, gateway.process.clock)
        return app.assemble(gateway, catalog, monitoring, routes, verifier)


def _get_local_url(listen: socket.socket) -> str:
    return listener.get_local_url(listen, has_tls=tls_settings.read({}).is_enabled(listen.getsockname()[0]))


class Probes:
    """Answers liveness and readiness probes without a call to the bus. Reasons go to the log, not to the caller."""

    def __init__(self, gateway: Gateway, monitoring: MonitoringApi, list_processes: ListProcesses) -> None:
        self._process = gateway.process
        self._monitoring = monitoring
        self._list_processes = list_processes
        self._logged_problem = ""
        self._is_bus_usable = True
        gateway.run_in_background(self._watch_bus, "watch the bus")

    async def serve_liveness(self, _request: Request) -> Response:
        """Fails only if a restart helps. The supervisor itself replaces processes that crash or hang."""
        return _to_response(is_ok=self._is_bus_usable)

    async def serve_readiness(self, _request: Request) -> Response:
        """Succeeds while each process has joined its groups and reaches the bus, without a halt or a recent crash."""
        problem = self._find_problem()
        if problem and problem != self._logged_problem:
            structlog.get_logger().info("the readiness probe fails", action="probe.failed", reason=problem)
        self._logged_problem = problem
        return _to_response(is_ok=not problem)

    def _find_problem(self) -> str:
        processes = self._list_processes()
        reports = {report.pid: report for report in self._monitoring.list_own_reports(processes)}
        for status in processes:
            if status.unready_reason:
                return f"{status.name} {status.unready_reason}"
            if status.state != "running":
                return f"{status.name} is {status.state}"
            if not (self._process.data_dir / control.DIRECTORY / f"{status.name}{entrypoint.READY_SUFFIX}").exists():
                return f"{status.name} does not reach the bus"
            if status.pid not in reports:
                return f"{status.name} has no recent report on the bus"
            for function in reports[status.pid].functions:
                if function.halted:
                    return f"{function.function} is halted: {function.halted}"
                if function.problem.startswith(NO_PROGRESS):
                    return f"{function.function} is stalled: {function.problem}"
        return "" if processes else "no process was started yet"

    async def _watch_bus(self) -> None:
        bus = self._process.require_bus()
        try:
            while True:
                await bus.wait_for_outage()
                await bus.wait_for_recovery()
        except ClusterChangedError as error:
            self._is_bus_usable = False
            structlog.get_logger().error(
                "the liveness probe fails until this command is restarted", action="bus.changed", reason=str(error)
            )


def _to_response(*, is_ok: bool) -> Response:
    return PlainTextResponse("ok\n" if is_ok else "failed\n", 200 if is_ok else 503, {"Cache-Control": "no-store"})
