"""Passes the requests that a zone does not serve on to the home zone, so that clients can use any zone's address.

The home zone authenticates such a request. It gets the client's `Host`, which is signed, and the client's address,
which policies and the limit on logins need. Each request has a connection of its own, so the home zone's limits on
unauthenticated connections apply to it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import re
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import httpx
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Receive, Scope, Send

from sixfold.concurrency.tasks import race
from sixfold.gateway.auth import to_rejection
from sixfold.gateway.host_names import HostNames
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import Gateway
from sixfold.machine import platform
from sixfold.network import zones
from sixfold.network.gateway_client import SERVICE
from sixfold.network.tls import trust

CONNECT_TIMEOUT_S = 3.0
SILENCE_S_MAX = 8
"""A connection ends when the home zone's machine has not answered for this long."""
_CLIENT_HEADER = b"x-sixfold-client"
_HOP_BY_HOP_HEADERS = frozenset({b"connection", b"keep-alive", b"te", b"transfer-encoding", b"upgrade"})
"""RFC 9110, section 7.6.1."""
_SIGNED_SERVICE = re.compile(r"/([a-z0-9-]+)/aws4_request")
_INVOCATION = re.compile(r"/2015-03-31/functions/([^/]+)/invocations/?")


class Forwarder:
    """ASGI app that sends a request to the home zone, and streams its response back."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._transports: dict[str, httpx.AsyncHTTPTransport] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        url = zones.get_home_url(self._data_dir)
        scope["is_forwarded"] = True
        try:
            if "is_from_zone" in scope or not url:
                raise Problem(503, "a takeover has not ended; nothing was changed. Try again, or see `sixfold doctor`")
            await self._forward(url, Request(scope, receive), send)
        except Problem as problem:
            problem.fields["message"] = str(problem)  # for the clients of AWS's REST APIs and of LFS
            await to_rejection(scope, problem)(scope, receive, send)
        except ClientDisconnect:
            pass

    async def _forward(self, url: str, request: Request, send: Send) -> None:
        body_ended = asyncio.Event()

        async def read_body() -> AsyncIterator[bytes]:
            if "read_body" in request.scope:  # it was read before the decision to forward it
                yield request.scope["read_body"]
            else:
                async for chunk in request.stream():
                    yield chunk
            body_ended.set()

        async def wait_for_disconnect() -> None:
            await body_ended.wait()
            while (await request.receive())["type"] != "http.disconnect":
                pass

        await race(self._exchange(url, _build_request(url, request.scope, read_body()), send), wait_for_disconnect())

    async def _exchange(self, url: str, request: httpx.Request, send: Send) -> None:
        try:
            response = await self._get_transport(url).handle_async_request(request)
        except httpx.HTTPError as error:
            is_unsent = isinstance(error, httpx.ConnectError | httpx.ConnectTimeout)
            raise Problem(
                503,
                f"only the home zone serves this, and {url} does not respond ({str(error) or type(error).__name__}); "
                f"{'nothing was changed' if is_unsent else 'the outcome is unknown'}. That zone is away, or has lost "
                "the bus; `sixfold doctor` says what to do",
            ) from error
        # After an error, the response stays incomplete, and the server closes the connection.
        async with contextlib.aclosing(response):
            headers = [header for header in _list_end_to_end(response.headers.raw) if header[0] != b"date"]
            if response.status_code >= 400:  # the client may not have sent its body
                headers.append((b"connection", b"close"))
            await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
            with contextlib.suppress(httpx.HTTPError):
                async for chunk in response.aiter_raw():
                    await send({"type": "http.response.body", "body": chunk, "more_body": True})
                await send({"type": "http.response.body"})

    def _get_transport(self, url: str) -> httpx.AsyncHTTPTransport:
        if url not in self._transports:
            self._transports[url] = httpx.AsyncHTTPTransport(
                verify=trust.create_zone_context(url, self._data_dir),
                limits=httpx.Limits(max_connections=None, max_keepalive_connections=0),
                socket_options=platform.list_keepalive_options(idle_s=SILENCE_S_MAX // 2, timeout_s=SILENCE_S_MAX),
            )
        return self._transports[url]


def _build_request(url: str, scope: Scope, body: AsyncIterator[bytes]) -> httpx.Request:
    client = f"{scope['scheme']} {scope['client'][0]}".encode()
    headers = [header for header in _list_end_to_end(scope["headers"]) if header[0] != _CLIENT_HEADER]
    headers.append((_CLIENT_HEADER, client + b" " + _sign(client)))
    # A URL would be normalized, which breaks a signature.
    target = scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b"")
    extensions = {"target": target, "timeout": {"connect": CONNECT_TIMEOUT_S}}
    return httpx.Request(scope["method"], url, headers=headers, content=body, extensions=extensions)


def _list_end_to_end(headers: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    return [(name.lower(), value) for name, value in headers if name.lower() not in _HOP_BY_HOP_HEADERS]


def _sign(client: bytes) -> bytes:
    return hmac.digest(zones.read_secret(), b"sixfold forwarded request\0" + client, "sha256").hex().encode()


class ForwardUnserved:
    """ASGI middleware outside the home zone. It forwards each request that `routes` and `gateway` do not serve."""

    def __init__(
        self, app: ASGIApp, forwarder: Forwarder, gateway: Gateway, routes: Sequence[BaseRoute], names: HostNames
    ) -> None:
        self._app = app
        self._forwarder = forwarder
        self._routes = routes
        self._names = names
        self._services = {SERVICE, *(service.name for service in gateway.aws)}
        self._functions = gateway.user_function_names

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_forwarded = scope["type"] == "http" and not self._serves(scope)
        await (self._forwarder if is_forwarded else self._app)(scope, receive, send)

    def _serves(self, scope: Scope) -> bool:
        headers = Headers(scope=scope)
        if "is_from_zone" not in scope and not self._names.has(headers.get("host", ""), scope["server"][0]):
            return True  # it is rejected here
        if invocation := _INVOCATION.fullmatch(scope["path"]):  # all zones run the functions of --app
            return invocation[1] in self._functions
        signed_service = _SIGNED_SERVICE.search(headers.get("authorization", ""))
        if signed_service and signed_service[1] not in self._services:
            return False
        return any(route.matches(scope)[0] is not Match.NONE for route in self._routes)


class AcceptForwarded:
    """ASGI middleware that gives a request from another zone the address and the scheme of its client."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        header = dict(scope.get("headers", ())).get(_CLIENT_HEADER)
        if header is not None:
            client, _, signature = header.rpartition(b" ")
            if not hmac.compare_digest(signature, _sign(client)):
                problem = Problem(403, f"the zones have different secrets; check {zones.SECRET_FILE} in each")
                await to_rejection(scope, problem)(scope, receive, send)
                return
            scheme, _, address = client.decode().partition(" ")
            scope.update(scheme=scheme, client=(address, 0), is_from_zone=True)
        await self._app(scope, receive, send)
