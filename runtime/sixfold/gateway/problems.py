"""Errors of the gateway as JSON problem details. Source: RFC 9457."""

from __future__ import annotations

import http
from collections.abc import Mapping
from typing import Any

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from sixfold import bus, errors
from sixfold.errors import UnknownNameError
from sixfold.publisher import EventTooLargeError
from sixfold_events.errors import EventDataError

CONTENT_TYPE = "application/problem+json"
RETRY_AFTER_S = 1


class Problem(errors.SixfoldError):
    """An HTTP error response in the format of RFC 9457. Extra keyword arguments become extra fields of its body."""

    def __init__(
        self, status: int, detail: str, *, headers: Mapping[str, str] | None = None, **fields: str | int
    ) -> None:
        super().__init__(detail)
        self.status = status
        self.headers = dict(headers or {})
        self.fields = fields


class HomeOnlyError(Problem):
    """Raised outside the home zone by a request that only the home zone can serve. The gateway forwards it."""

    def __init__(self) -> None:
        super().__init__(503, "only the home zone serves this request; call its gateway")


def to_response(problem: Problem) -> Response:
    """Converts a problem to an HTTP response."""
    body: dict[str, Any] = {
        "type": "about:blank",
        "title": http.HTTPStatus(problem.status).phrase,
        "status": problem.status,
        "detail": str(problem),
        **problem.fields,
    }
    return Response(
        msgspec.json.encode(body), status_code=problem.status, headers=problem.headers, media_type=CONTENT_TYPE
    )


def from_exception(error: Exception) -> Problem:
    """Converts an exception to an HTTP error. Unexpected exceptions reveal no internal details."""
    match error:
        case Problem():
            return error
        case HTTPException():
            return Problem(error.status_code, str(error.detail), headers=error.headers)
        case EventTooLargeError() | bus.RecordTooLargeError():
            return Problem(413, str(error))
        case EventDataError():
            return Problem(422, str(error), field=error.field)
        case UnknownNameError() | bus.UnknownTopicError():
            return Problem(404, str(error))
        case RecursionError():  # only request bodies can be nested this deeply
            return Problem(400, "the request is nested too deeply; reduce its depth")
        case ClientDisconnect():
            return Problem(400, "the client disconnected before the end of its request's body")
        case errors.UsageError():
            return Problem(400, str(error))
        case bus.BusUnavailableError() | bus.DiskFullError() | errors.TemporaryError() | TimeoutError():
            return Problem(503, str(error) or "the bus does not respond", headers={"Retry-After": str(RETRY_AFTER_S)})
        case _:
            return Problem(500, "internal error of the gateway; see its log")


async def handle(_request: Request, error: Exception) -> Response:
    """Converts an exception to an HTTP error response. Starlette calls this as its exception handler."""
    return to_response(from_exception(error))
