"""Builds the gateway's ASGI app: routes of the gateway and of all capabilities, behind authentication."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any

import structlog
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Match
from starlette.routing import Route as StarletteRoute
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sixfold import capability, errors
from sixfold.capability import Capability
from sixfold.catalog import Catalog
from sixfold.declaration.functions import AnyFunction
from sixfold.gateway import aws_protocols as protocols
from sixfold.gateway import dashboard_routes, events_api, monitoring_api, problems
from sixfold.gateway.auth import SAFE_METHODS, Authentication
from sixfold.gateway.guard import Guard
from sixfold.gateway.host_names import HostNames
from sixfold.gateway.routes import Gateway, Route
from sixfold.gateway.signed_requests import SignatureAuthenticator
from sixfold.network import zones
from sixfold.network.credentials import Verifier
from sixfold.process import Process
from sixfold_events.errors import EventDataError


def create_app(
    process: Process, capabilities: Iterable[Capability], url: str, *, functions: Iterable[AnyFunction] = ()
) -> ASGIApp:
    """Builds the ASGI app of the gateway in `process`, which clients reach at `url`, with the routes of `capabilities`.

    `functions` are the user's own. Events can be published to their topics, and their lag is monitored, too.
    """
    capabilities = tuple(capabilities)
    catalog = Catalog(capabilities, functions)
    gateway = Gateway(process, url, catalog.functions, frozenset(function.name for function in catalog.user_functions))
    monitoring = monitoring_api.MonitoringApi(gateway, catalog)
    routes: list[Route] = [
        *monitoring.routes(),
        *events_api.routes(gateway, catalog, monitoring),
    ]
    for installed_capability in capabilities:
        if installed_capability.routes:
            routes.extend(capability.resolve(installed_capability.routes)(gateway))
    for rest_routes in gateway.rest_apis.values():
        routes.extend(rest_routes)
    if any(provider.garbage for provider in capabilities):  # here, because the gateway has the references in memory
        collect_garbage = capability.resolve_shared("garbage_collector")
        gateway.run_in_background(functools.partial(collect_garbage, process, capabilities), "gc")
    forwards = zones.is_multi_zone() and bool(zones.get_home_url(process.data_dir))
    if gateway.aws:
        protocols.require().add_endpoint(routes, gateway, forwards=forwards)
    return assemble(gateway, catalog, monitoring, routes, Verifier(process.data_dir, process.clock), forwards=forwards)


def assemble(
    gateway: Gateway,
    catalog: Catalog,
    monitoring: monitoring_api.MonitoringApi,
    routes: Iterable[Route],
    verifier: Verifier,
    *,
    forwards: bool = False,
) -> ASGIApp:
    """Builds an ASGI app that serves `routes` and the dashboard, behind authentication.

    With `forwards`, all other requests go to the home zone.
    """
    routes = sorted(routes, key=lambda route: not route.signed_for)
    names = HostNames(os.environ, gateway.url)
    signatures = SignatureAuthenticator(verifier, gateway.process.clock, gateway.signers, gateway.on_signed)
    routes += dashboard_routes.routes(
        dashboard_routes.DashboardContext(
            gateway, catalog, monitoring.monitor, monitoring.attention, signatures.look_up_secret
        )
    )
    mounted = mount([_protect_changes(route, gateway.process) if route.writes_files else route for route in routes])
    public = [starlette for route, starlette in zip(routes, mounted, strict=True) if route.public]
    forwarding_middleware: list[Middleware] = []
    forwarding_handlers: dict[Any, Any] = {}
    if forwards:
        forwarding = capability.resolve_shared("zone_forwarding")
        forwarder = forwarding.Forwarder(gateway.process.data_dir)
        forwarding_middleware.append(Middleware(forwarding.ForwardUnserved, forwarder, gateway, mounted, names))
        forwarding_handlers[problems.HomeOnlyError] = lambda _request, _error: forwarder
    return Starlette(
        routes=mounted,
        middleware=[
            Middleware(_ResponseCounter, monitoring=monitoring),
            *forwarding_middleware,
            Middleware(
                Authentication,
                names=names,
                verifier=verifier,
                signatures=signatures,
                passwords=gateway.passwords,
                public=public,
            ),
        ],
        exception_handlers={
            errors.SixfoldError: _handle_sixfold_error,
            ClientDisconnect: problems.handle,
            EventDataError: problems.handle,
            HTTPException: problems.handle,
            TimeoutError: problems.handle,
            RecursionError: problems.handle,
            Exception: _handle_unexpected_error,
            **forwarding_handlers,
        },
        lifespan=functools.partial(_run_hooks, gateway),
    )


def _protect_changes(route: Route, process: Process) -> Route:
    home_files = capability.resolve_shared("zone_files")

    async def respond_after_backup(request: Request) -> Response:
        if request.method in SAFE_METHODS:
            return await route.endpoint(request)
        async with home_files.protect_changes(process.data_dir, process.clock):
            return await route.endpoint(request)

    return dataclasses.replace(route, endpoint=respond_after_backup)


def mount(routes: Sequence[Route]) -> list[StarletteRoute]:
    """Converts Sixfold's routes to Starlette routes. Each gets a middleware that enforces its access rules."""
    return [_GuardedRoute(route) for route in routes]


class _GuardedRoute(StarletteRoute):
    """A Starlette route with the rules of a `Route`."""

    def __init__(self, route: Route) -> None:
        middleware = [Middleware(Guard, route=route)]
        super().__init__(
            route.path, route.endpoint, methods=list(route.methods), middleware=middleware, include_in_schema=False
        )
        self._route = route

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        service = self._route.signed_for
        if service and (scope.get("aws_service") != service or scope["principal"].kind not in self._route.allow):
            return Match.NONE, {}
        return super().matches(scope)


@contextlib.asynccontextmanager
async def _run_hooks(gateway: Gateway, _app: Starlette) -> AsyncIterator[None]:
    for hook in gateway.on_start:
        await hook()
    try:
        yield
    finally:
        for hook in reversed(gateway.on_stop):
            await hook()


async def _handle_sixfold_error(request: Request, error: Exception) -> Response:
    """Answers an error of Sixfold. Logs it if the response does not tell the reason."""
    problem = problems.from_exception(error)
    if problem.status == 500 and problem is not error:
        return await _handle_unexpected_error(request, error)
    aws = protocols.find()
    s3_response = aws.to_s3_error_response(request.scope, problem) if aws else None
    return s3_response or problems.to_response(problem)


async def _handle_unexpected_error(request: Request, error: Exception) -> Response:
    structlog.get_logger().error(
        "a request failed",
        action="request_failed",
        method=request.method,
        path=request.url.path,
        error=f"{type(error).__name__}: {error}",
        exc_info=error,
    )
    return problems.to_response(problems.from_exception(error))


class _ResponseCounter:
    """ASGI middleware that counts responses by method and status, for the gateway's metrics."""

    def __init__(self, app: ASGIApp, monitoring: monitoring_api.MonitoringApi) -> None:
        self._app = app
        self._monitoring = monitoring

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        method = scope.get("method", "")  # authentication changes it for a presigned URL

        async def send_and_count(message: Message) -> None:
            if message["type"] == "http.response.start":
                self._monitoring.count_response(method, message["status"])
            await send(message)

        await self._app(scope, receive, send_and_count if scope["type"] == "http" else send)
