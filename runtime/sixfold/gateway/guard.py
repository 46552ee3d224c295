"""Enforces the rules of a route after authentication: who may call it, its permission, and the size of the body."""

from __future__ import annotations

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sixfold.gateway.permissions import DecisionCheck
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import Route
from sixfold.network.credentials import Principal


class Guard:
    """ASGI middleware for one route. Rejects callers that the route does not allow, and too large bodies.

    It replaces a successful response by a server error if the route's declared permission was not allowed.
    """

    def __init__(self, app: ASGIApp, route: Route) -> None:
        self._app = app
        self._route = route

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        route = self._route
        principal = scope.get("principal")
        if not route.public and (principal is None or principal.kind not in route.allow):
            raise Problem(403, f"only {' and '.join(route.allow)} may call this; {_describe_caller(principal)}")
        limit = route.body_bytes_max
        if limit is not None:
            length = Headers(scope=scope).get("content-length", "0")
            if length.isdigit() and int(length) > limit:
                raise _too_large_error(limit)
            receive = _limit_body(receive, limit)
        if route.permission is None:
            await self._app(scope, receive, send)
            return
        with DecisionCheck(route.path, route.permission) as check:
            await self._app(scope, receive, _send_after_decision(send, check))


def _send_after_decision(send: Send, check: DecisionCheck) -> Send:
    async def verify_and_send(message: Message) -> None:
        if message["type"] == "http.response.start" and message["status"] < 400:
            check.verify()
        await send(message)

    return verify_and_send


def _describe_caller(principal: Principal | None) -> str:
    return (
        f"the credential belongs to {principal.kind} {principal.name}" if principal else "the request has no credential"
    )


def _too_large_error(limit: int) -> Problem:
    # The server reads and discards the rest of the body, so that the client gets this response instead of a reset
    # connection.
    return Problem(413, f"the request's body exceeds {limit:,} bytes")


def _limit_body(receive: Receive, limit: int) -> Receive:
    received_bytes = 0

    async def receive_and_count() -> Message:
        nonlocal received_bytes
        message = await receive()
        if message["type"] == "http.request":
            received_bytes += len(message.get("body", b""))
            if received_bytes > limit:
                raise _too_large_error(limit)
        return message

    return receive_and_count
