"""A registry server with predefined answers."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from tests.functions.schema_registry import local_server

from sixfold.supervisor import listener


class Answer(NamedTuple):
    status: int = 200
    body: Any = None


class Answering:
    """Gives the answers in turn and repeats the last one."""

    def __init__(self, *answers: Answer) -> None:
        self._answers = list(answers)
        self.requests: list[Request] = []
        self.url = ""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive)
        await request.body()
        self.requests.append(request)
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        body = answer.body
        response = Response(body, answer.status) if isinstance(body, bytes) else JSONResponse(body, answer.status)
        await response(scope, receive, send)


@contextlib.asynccontextmanager
async def answering(*answers: Answer, **tls: Any) -> AsyncIterator[Answering]:
    """The server during the block. `tls` has the `ssl_…` options of uvicorn."""
    app = Answering(*answers)
    with listener.listening("127.0.0.1", 0) as listen:
        app.url = listener.url_of(listen).replace("http:", "https:" if tls else "http:")
        async with local_server.running(app, listen, lifespan="off", **tls):
            yield app
