"""A registry server with predefined responses."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from tests.support import servers

from sixfold.supervisor import listener


class StubResponse(NamedTuple):
    status: int = 200
    body: Any = None


class StubRegistry:
    """Returns the responses in turn and repeats the last one."""

    def __init__(self, *responses: StubResponse) -> None:
        self._responses = list(responses)
        self.requests: list[Request] = []
        self.url = ""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive)
        await request.body()
        self.requests.append(request)
        stub_response = self._responses.pop(0) if len(self._responses) > 1 else self._responses[0]
        body = stub_response.body
        response = (
            Response(body, stub_response.status)
            if isinstance(body, bytes)
            else JSONResponse(body, stub_response.status)
        )
        await response(scope, receive, send)


@contextlib.asynccontextmanager
async def serve_responses(*responses: StubResponse, **tls: Any) -> AsyncIterator[StubRegistry]:
    """The server during the block. `tls` has the `ssl_…` options of uvicorn."""
    app = StubRegistry(*responses)
    with servers.open_listener() as listen:
        app.url = listener.get_local_url(listen).replace("http:", "https:" if tls else "http:")
        async with servers.serve_app(app, listen, lifespan="off", **tls):
            yield app
