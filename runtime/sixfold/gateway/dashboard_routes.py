"""The routes of the dashboard. Its code is imported at the first request, so it costs nothing until then."""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

from starlette.requests import Request
from starlette.responses import Response

from sixfold import capability
from sixfold.catalog import Catalog
from sixfold.gateway.attention import AttentionList
from sixfold.gateway.function_monitor import FunctionMonitor
from sixfold.gateway.permissions import Filtered
from sixfold.gateway.routes import Gateway, Route, Signer

BODY_BYTES_MAX = 64 * 1024


class DashboardContext(NamedTuple):
    """The parts of a gateway that the dashboard uses."""

    gateway: Gateway
    catalog: Catalog
    monitor: FunctionMonitor
    attention: AttentionList
    signer: Signer


def routes(context: DashboardContext) -> list[Route]:
    """Returns the dashboard's routes. They are public, because the dashboard authenticates its callers itself."""

    @functools.cache
    def dashboard() -> Any:
        return capability.resolve("sixfold.dashboard.server:Dashboard")(context)

    async def handle(request: Request) -> Response:
        response: Response = await dashboard().handle(request)
        return response

    async def redirect(_request: Request) -> Response:
        return Response(status_code=308, headers={"Location": "dashboard/"})

    path = "/dashboard/{path:path}"
    methods = ("GET", "POST", "DELETE")
    return [
        Route(path="/dashboard", endpoint=redirect, public=True),
        Route(
            path=path,
            endpoint=handle,
            methods=methods,
            public=True,
            body_bytes_max=BODY_BYTES_MAX,
            permission=Filtered("panels, rows and actions"),
        ),
    ]
