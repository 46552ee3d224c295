"""Monitoring over HTTP: `/health` for everyone, `/problems`, `/functions` and `/metrics` for operators.

The data comes from the bus, the supervisor, and the reports that processes publish.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
from collections.abc import Iterable, Sequence

import msgspec
import structlog
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from sixfold import errors
from sixfold.catalog import Catalog
from sixfold.gateway import function_status, report_retention
from sixfold.gateway.attention import AttentionList
from sixfold.gateway.function_monitor import FunctionMonitor
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import Gateway, Route
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.network.credentials import Principal
from sixfold.supervisor import control
from sixfold.telemetry import handler_metrics, metrics
from sixfold.topics import REPORTS
from sixfold.worker import lifecycle
from sixfold_events.types.system import CountReport, ProcessMetricsReported, SampleReport

_BUS_WAIT_S = 2.0
_SUPERVISOR_WAIT_S = 2.0
_HEALTH_CACHE_TTL_S = 0.5
"""Minimum interval between health checks, because `/health` is public."""
_FUNCTIONS_WAIT_S = 5.0
"""Timeout of the check for `/functions`. After it, the last known status is returned."""
_SOURCE_WAIT_S = 5.0
"""Timeout for the metrics of a capability: half of Prometheus' scrape timeout."""
_METHODS = ("GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH")


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """The response of `/health`."""

    status: str
    """`ok`; `degraded` if a process is not running, a function is unhealthy, or a service cannot work; `down` if the bus
    does not respond. An unhealthy function and `down` give HTTP status 503. With several zones only `down` does: all gateways see the same
    functions, and a load balancer would drop them all."""
    bus: str
    """`up` or `down`."""
    processes: dict[str, str]
    """States of the system's processes by name; empty if this gateway runs without a supervisor."""


class VerboseHealth(Health, frozen=True, kw_only=True):
    """The response of `/health?verbose`, for operators."""

    functions: list[function_status.FunctionStatus]
    problems: list[str]
    """Why services cannot work, and a large step of the clock in the last day."""


class MonitoringApi:
    """Serves `/health`, `/problems`, `/functions` and `/metrics`, and counts the gateway's requests for the metrics."""

    def __init__(self, gateway: Gateway, catalog: Catalog) -> None:
        self._process = gateway.process
        self._sources = gateway.sources
        self._health_checks = gateway.health_checks
        self._problems: list[str] = []
        self._requests: collections.Counter[tuple[str, int]] = collections.Counter()
        self._published: collections.Counter[str] = collections.Counter()
        self._list_own_processes = gateway.list_own_processes
        self.monitor = FunctionMonitor(
            gateway.process, catalog, is_scoped=gateway.list_own_processes is not None, is_own=self._is_own
        )
        """Provides the current status of the functions."""
        self.attention = AttentionList(gateway.process, catalog, self.monitor, gateway.list_own_processes)
        self._reporter = lifecycle.Reporter(
            gateway.process, (), counts=self._collect_counts, samples=self._collect_ended
        )
        self._cached: tuple[float, Health, Sequence[control.ProcessStatus]] | None = None
        self._refresh_lock = asyncio.Lock()
        gateway.on_start.append(self.monitor.start)
        gateway.on_stop.extend((self.monitor.stop, self.attention.close))
        if not self.monitor.is_scoped:
            gateway.on_stop.append(self._reporter.finish)  # after its task has ended
            gateway.run_in_background(self._reporter.run, "report requests")
        gateway.run_in_background(functools.partial(report_retention.run, self._process), "delete old reports")

    def routes(self) -> list[Route]:
        return [
            Route(path="/health", endpoint=self._serve_health, public=True),
            Route(path="/problems", endpoint=self._serve_problems),
            Route(path="/functions", endpoint=self.serve_functions),
            Route(path="/metrics", endpoint=self.serve_metrics),
        ]

    def count_response(self, method: str, status: int) -> None:
        """Counts one HTTP response for the gateway's metrics, by request method and status code."""
        self._requests[method if method in _METHODS else "other", status] += 1

    def count_published(self, event_type: str) -> None:
        """Counts an event that was published over HTTP."""
        self._published[event_type] += 1

    async def _serve_health(self, request: Request) -> Response:
        verbose = "verbose" in request.query_params
        if verbose:
            _check_operator(request)
        health, _ = await self._check()
        statuses = await self._get_function_statuses(health)
        unhealthy = [function for function in statuses if not function.is_healthy]
        status = "degraded" if unhealthy and health.status == "ok" else health.status
        reported_health = msgspec.structs.replace(health, status=status)
        return Response(
            msgspec.json.encode(
                VerboseHealth(**msgspec.structs.asdict(reported_health), functions=statuses, problems=self._problems)
                if verbose
                else reported_health
            ),
            status_code=503 if health.status == "down" or (unhealthy and not zones.is_multi_zone()) else 200,
            media_type="application/json",
            headers={"Cache-Control": "no-store"},
        )

    async def _serve_problems(self, _request: Request) -> Response:
        content = msgspec.json.encode(await self.attention.read())
        return Response(content, media_type="application/json", headers={"Cache-Control": "no-store"})

    async def serve_functions(self, _request: Request) -> Response:
        """Answers `/functions` with the status of each function."""
        health, _ = await self._check()
        response = function_status.FunctionsResponse(
            at_ms=clocks.now_ms(self._process.clock), functions=await self._get_function_statuses(health)
        )
        return Response(
            msgspec.json.encode(response), media_type="application/json", headers={"Cache-Control": "no-store"}
        )

    async def _get_function_statuses(self, health: Health) -> list[function_status.FunctionStatus]:
        if health.bus == "up":
            with contextlib.suppress(errors.SixfoldError, TimeoutError):
                async with asyncio.timeout(_FUNCTIONS_WAIT_S):
                    return (await self.monitor.get_statuses())[0]
        return self.monitor.get_cached_statuses()

    async def _check(self) -> tuple[Health, Sequence[control.ProcessStatus]]:
        async with self._refresh_lock:
            now = self._process.clock.monotonic()
            if self._cached is None or now - self._cached[0] > _HEALTH_CACHE_TTL_S:
                up, statuses = await asyncio.gather(self._is_bus_up(), self._fetch_processes())
                processes = {process.name: process.state for process in statuses}
                are_all_running = all(state == "running" for state in processes.values())
                self._problems = await self._find_problems()
                if not up:
                    status = "down"
                elif are_all_running and not self._problems:
                    status = "ok"
                else:
                    status = "degraded"
                health = Health(
                    status=status,
                    bus="up" if up else "down",
                    processes=processes,
                )
                self._cached = (self._process.clock.monotonic(), health, statuses)
            return self._cached[1], self._cached[2]

    async def _find_problems(self) -> list[str]:
        step = self._process.clock_guard.find_recent_step()
        problems = [step.describe()] if step else []
        for check in self._health_checks:
            try:
                await check()
            except (errors.SixfoldError, OSError) as error:
                problems.append(str(error))
        return problems

    async def _is_bus_up(self) -> bool:
        try:
            async with asyncio.timeout(_BUS_WAIT_S):
                await self._process.require_bus().count_partitions([REPORTS.name])
        except errors.SixfoldError, OSError, TimeoutError:
            return False
        return True

    async def _fetch_processes(self) -> Sequence[control.ProcessStatus]:
        if self._list_own_processes is not None:
            return self._list_own_processes()
        try:
            system = await control.send_request(self._process.data_dir, "status", timeout_s=_SUPERVISOR_WAIT_S)
        except errors.SixfoldError:
            return ()
        return system.processes

    async def serve_metrics(self, _request: Request) -> Response:
        """Answers `/metrics`. Each `sixfold run` has only its own processes, so that sums count none of them twice."""
        health, processes = await self._check()
        reports = self.list_own_reports(processes) if self.monitor.is_scoped else await self._list_reports()
        samples = metrics.to_samples(reports)
        samples.append(metrics.Sample(metrics.BUS_UP.name, {}, 1 if health.bus == "up" else 0))
        for process in processes:
            labels = {"process": process.name}
            samples.append(metrics.Sample(metrics.PROCESS_UP.name, labels, 1 if process.state == "running" else 0))
            samples.append(metrics.Sample(metrics.PROCESS_RESTARTS.name, labels, process.restarts))
        if health.bus == "up":
            samples.extend(await self._collect_function_samples())
            for source_samples in await asyncio.gather(*map(self._collect_samples, self._sources)):
                samples.extend(source_samples)
        source_metrics = [metric for source in self._sources for metric in source.metrics]
        text = metrics.render(samples, source_metrics, self._list_handler_samples(reports))
        return PlainTextResponse(text, media_type=metrics.CONTENT_TYPE)

    def _list_handler_samples(self, reports: Iterable[ProcessMetricsReported]) -> list[SampleReport]:
        """Returns the sums of the counters, and the gauges of each running process. Their sum may mean nothing."""
        gauges = handler_metrics.sum_by_series(
            msgspec.structs.replace(sample, labels={"process": report.process, **sample.labels})
            for report in reports
            for sample in report.samples
            if not handler_metrics.is_summed(sample)
        )
        return [*filter(handler_metrics.is_summed, self.monitor.handler_sums.list_samples()), *gauges.values()]

    async def _collect_ended(self) -> list[SampleReport]:
        return handler_metrics.select_reportable(self.monitor.handler_sums.ended)

    def _is_own(self, report: ProcessMetricsReported) -> bool:
        return self._list_own_processes is None or any(
            (lifecycle.format_reporter_name(process.name), process.pid) == (report.process, report.pid)
            for process in self._list_own_processes()
        )

    def list_own_reports(self, processes: Sequence[control.ProcessStatus]) -> list[ProcessMetricsReported]:
        """Returns the newest metrics report of each of `processes` that has a recent one."""
        pids = {lifecycle.format_reporter_name(process.name): process.pid for process in processes}
        live_reports = self.monitor.reports.get_alive(self._process.clock.monotonic())
        return [report for report in live_reports if pids.get(report.process) == report.pid]

    async def _list_reports(self) -> Iterable[ProcessMetricsReported]:
        """Returns the newest metrics report of each running process.

        This process first publishes its own report. Only published reports are returned, so that all gateways show the
        same counters and no counter decreases.
        """
        with contextlib.suppress(errors.SixfoldError, TimeoutError):
            async with asyncio.timeout(_BUS_WAIT_S):
                await self._reporter.report()
        live_reports = self.monitor.reports.get_alive(self._process.clock.monotonic())
        reports_by_process = {
            report.process: report for report in (*live_reports, self._reporter.last) if report is not None
        }
        return reports_by_process.values()

    def _collect_counts(self) -> list[CountReport]:
        request_counts = [
            CountReport(metric=metrics.REQUESTS.name, labels={"method": method, "status": str(status)}, count=count)
            for (method, status), count in sorted(self._requests.items())
        ]
        return request_counts + [
            CountReport(metric=metrics.PUBLISHED.name, labels={"type": event_type}, count=count)
            for event_type, count in sorted(self._published.items())
        ]

    async def _collect_samples(self, source: metrics.MetricSource) -> Sequence[metrics.Sample]:
        try:
            async with asyncio.timeout(_SOURCE_WAIT_S):
                return await source.samples()
        except (errors.SixfoldError, TimeoutError) as error:
            names = [metric.name for metric in source.metrics]
            structlog.get_logger().warning(
                "metrics of a source are missing", action="gateway.metrics.failed", metrics=names, error=str(error)
            )
            return []

    async def _collect_function_samples(self) -> list[metrics.Sample]:
        statuses, lags = await self.monitor.get_statuses()
        samples = [
            metrics.Sample(
                metrics.LAG.name,
                {"function": name, "topic": tp.topic, "partition": str(tp.partition)},
                records,
            )
            for name, lag in lags.items()
            for tp, records in sorted(lag.items())
        ]
        for function in statuses:
            labels = {"function": function.name}
            if function.age_s is not None:
                samples.append(metrics.Sample(metrics.AGE.name, labels, round(function.age_s, 3)))
            samples.append(metrics.Sample(metrics.STALLED.name, labels, 1 if function.status == "stalled" else 0))
            samples.append(metrics.Sample(metrics.PAUSED.name, labels, 1 if function.status == "paused" else 0))
            if function.status == "halted" and not function.processes:  # no process reports it any more
                samples.append(metrics.Sample(metrics.HALTED.name, labels, 1))
        return samples


def _check_operator(request: Request) -> None:
    principal: Principal | None = request.scope.get("principal")
    if principal is None:
        raise Problem(
            401,
            "details are for operators; authenticate with the bootstrap credential, or request /health without them",
        )
    if principal.kind != "operator":
        raise Problem(403, "details are for operators; request /health without them")
