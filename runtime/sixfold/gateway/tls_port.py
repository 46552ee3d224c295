"""A port with TLS. It also accepts plain HTTP, but only to answer health checks and to tell other clients what to do."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Collection
from typing import TYPE_CHECKING

from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from sixfold.concurrency.descriptors import wait_until_ready
from sixfold.gateway import aws_protocols as protocols
from sixfold.gateway.problems import Problem

if TYPE_CHECKING:
    from sixfold.network.tls.certificates import ServerCertificates

_HANDSHAKE_RECORD = b"\x16"
"""First byte of every TLS connection (RFC 8446, section 5.1)."""
_REJECTION = (
    "expected TLS on this port, found plain HTTP; use https:// in the URL. `sixfold tls ca` on the gateway's machine "
    "prints the certificate to trust. If this request had a token or password, others may have read it"
)


async def open_connection(
    connection: socket.socket, protocol: asyncio.Protocol, certificates: ServerCertificates
) -> None:
    """Connects an accepted socket to `protocol`, after a TLS handshake if the client starts one.

    Closes the socket if that fails or is cancelled. A failure is not logged, so that clients cannot fill the disk.
    """
    with contextlib.suppress(OSError):
        try:
            first_byte = await _peek(connection)
            is_tls = first_byte == _HANDSHAKE_RECORD
            context = certificates.get_context(connection.getsockname()[0]) if is_tls else None
        except BaseException:
            connection.close()
            raise
        await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, connection, ssl=context)


async def _peek(connection: socket.socket) -> bytes:
    """Waits for the first byte of a connection, and leaves it there."""
    await wait_until_ready(connection.fileno())
    return connection.recv(1, socket.MSG_PEEK)


class RequireTls:
    """ASGI middleware that rejects requests without TLS, except those for `plain_paths` without a credential."""

    def __init__(self, app: ASGIApp, plain_paths: Collection[str]) -> None:
        self._app = app
        self._plain_paths = plain_paths

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["scheme"] == "https" or _is_anonymous_read(scope, self._plain_paths):
            await self._app(scope, receive, send)
            return
        # Not 401, after which git would send its password. Git shows the body only if it is plain text.
        headers = {"x-amzn-ErrorType": "InvalidRequest"}
        aws_response = protocols.to_rejection_response(scope, Problem(400, _REJECTION, headers=headers))
        response = aws_response or PlainTextResponse(f"{_REJECTION}\n", 400, headers)
        await response(scope, receive, send)


def _is_anonymous_read(scope: Scope, paths: Collection[str]) -> bool:
    has_credential = any(name == b"authorization" for name, _ in scope["headers"])
    return scope["path"] in paths and scope["method"] in ("GET", "HEAD") and not has_credential
