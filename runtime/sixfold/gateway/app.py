"""Builds the gateway's ASGI app: routes of the gateway and of all capabilities, behind authentication."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import NamedTuple

import structlog
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route as StarletteRoute
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sixfold import capability, errors
from sixfold.capability import Capability
from sixfold.files.credentials import Verifier
from sixfold.function import AnyFunction
from sixfold.gateway import dashboard_routes, events_api, monitoring_api, problems
from sixfold.gateway.auth import Authentication, Guard, HostNames, Signatures
from sixfold.gateway.aws import endpoint
from sixfold.gateway.fast_path import FastPath
from sixfold.gateway.routes import Gateway, Route
from sixfold.process import Process
from sixfold_events.json_format import EventDataError


class Built(NamedTuple):
    """The two request handlers of a gateway: the ASGI app, and a faster one for small signed AWS calls."""

    app: ASGIApp
    direct: FastPath
    """Answers signed AWS calls without the app's layers; see `server.py`."""


def create_app(
    process: Process, capabilities: Iterable[Capability], url: str, *, functions: Iterable[AnyFunction] = ()
) -> ASGIApp:
    """Builds the gateway's ASGI app with the routes of `capabilities`. Clients reach it at `url`."""
    return build(process, capabilities, url, functions=functions).app


def build(
    process: Process, capabilities: Iterable[Capability], url: str, *, functions: Iterable[AnyFunction] = ()
) -> Built:
    """Builds the gateway of `process`, which clients reach at `url`, with the routes of `capabilities`.

    `functions` are the user's own. Events can be published to their topics, and their lag is monitored, too.
    """
    capabilities = tuple(capabilities)
    known = capability.Catalog(capabilities, functions)
    gateway = Gateway(process, url, known.functions)
    observed = monitoring_api.MonitoringApi(gateway, known)
    routes: list[Route] = [
        *observed.routes(),
        *events_api.routes(gateway, known, observed),
    ]
    for each in capabilities:
        if each.routes:
            routes.extend(capability.resolve(each.routes)(gateway))
    aws = endpoint.Aws(gateway.aws, gateway.on_unanswered)
    if gateway.aws:
        # Public, because the endpoint authorizes each operation itself.
        routes.append(Route(path="/", endpoint=aws.answer, methods=("POST",), public=True))
        routes.append(Route(path="/", endpoint=aws.reject_get, allow=("operator", "role", "user")))
    names = HostNames(os.environ, url)
    verifier = Verifier(process.data_dir, process.clock)
    signatures = Signatures(verifier, process.clock, gateway.signers, gateway.on_signed)
    routes += dashboard_routes.routes(
        dashboard_routes.DashboardContext(gateway, known, observed.monitor, signatures.secret_of)
    )
    mounted = mount(routes)
    public = [starlette for route, starlette in zip(routes, mounted, strict=True) if route.public]
    app = Starlette(
        routes=mounted,
        middleware=[
            Middleware(_Counting, observed=observed),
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
            errors.SixfoldError: _failed,
            ClientDisconnect: problems.handle,
            EventDataError: problems.handle,
            HTTPException: problems.handle,
            TimeoutError: problems.handle,
            RecursionError: problems.handle,
            Exception: _broken,
        },
        lifespan=_lifespan(gateway),
    )
    return Built(app, FastPath(aws, signatures, observed, names))


def mount(routes: Sequence[Route]) -> list[StarletteRoute]:
    """Converts Sixfold's routes to Starlette routes. Each gets a middleware that enforces its access rules."""
    return [
        StarletteRoute(
            route.path,
            route.endpoint,
            methods=list(route.methods),
            middleware=[Middleware(Guard, route=route)],
            include_in_schema=False,
        )
        for route in routes
    ]


def _lifespan(gateway: Gateway):  # type: ignore[no-untyped-def]
    @contextlib.asynccontextmanager
    async def lifespan(_app: Starlette) -> AsyncIterator[None]:
        for hook in gateway.on_start:
            await hook()
        try:
            yield
        finally:
            for hook in reversed(gateway.on_stop):
                await hook()

    return lifespan


async def _failed(request: Request, error: Exception) -> Response:
    """Answers an error of Sixfold. Logs it if the response does not tell the reason."""
    problem = problems.of(error)
    return (
        await _broken(request, error) if problem.status == 500 and problem is not error else problems.response(problem)
    )


async def _broken(request: Request, error: Exception) -> Response:
    structlog.get_logger().error(
        "a request failed",
        action="request_failed",
        method=request.method,
        path=request.url.path,
        error=f"{type(error).__name__}: {error}",
        exc_info=error,
    )
    return problems.response(problems.of(error))


class _Counting:
    """ASGI middleware that counts responses by method and status, for the gateway's metrics."""

    def __init__(self, app: ASGIApp, observed: monitoring_api.MonitoringApi) -> None:
        self._app = app
        self._observed = observed

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        method = scope.get("method", "")  # authentication changes it for a presigned URL

        async def counted(message: Message) -> None:
            if message["type"] == "http.response.start":
                self._observed.answered(method, message["status"])
            await send(message)

        await self._app(scope, receive, counted if scope["type"] == "http" else send)
