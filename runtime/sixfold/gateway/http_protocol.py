"""uvicorn's HTTP protocol, with limits for each connection."""

from __future__ import annotations

import asyncio
import collections

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from sixfold.gateway import auth
from sixfold.gateway.routes import BODY_TIMEOUT_S
from sixfold.machine import clock as clocks

# For the request line and separators, in addition to the headers.
_HEAD_BYTES_MAX = auth.HEADER_BYTES_MAX + 16 * 1024
HEADER_TIMEOUT_S = 10.0
"""A request's headers must arrive within this time after the last response, or after the connection with its handshake."""
UNAUTHENTICATED_TIMEOUT_S = 60.0
"""For unauthenticated clients: maximum time from the connection or the last response to the end of the next response.

The body may take `BODY_TIMEOUT_S` of it, and fetching an issuer's keys for a web identity token 10 s.
"""
UNAUTHENTICATED_CONNECTIONS_MAX = 512
"""Maximum number of connections of unauthenticated clients. One more closes the oldest.

Many systems allow 1,024 open files per process, which leaves as many for authenticated clients."""
_CLOSE_NOTIFY_TIMEOUT_S = 0.5
"""When the gateway stops, it waits this long for a client to confirm the end of TLS. Idle clients never do."""
PIPELINED_MAX = 4
"""Maximum number of requests that wait behind a running one. If more arrive, the last of these closes the connection.

The client then sends the others again (RFC 9112, section 9.3.2)."""


class BoundedProtocol(HttpToolsProtocol):
    """uvicorn's protocol for one HTTP connection, with limits on time, header size and unauthenticated clients."""

    clock: clocks.Clock
    unauthenticated: collections.OrderedDict[BoundedProtocol, None]
    """Open connections whose client was not authenticated when it connected, oldest first.

    Connections that were authenticated later stay here until it is their turn to be closed. Then they are only removed.
    """
    _handshake: asyncio.Task[None] | None = None
    """The task that opens a connection on a port with TLS, until the connection is open."""
    _is_authenticated = False
    _waits_since_s = 0.0
    """Time of the connection or of the last response."""
    _head_bytes = 0
    """Bytes since the last complete head, body part or request. So trailers have the same limit as headers."""
    _in_head = True
    _is_full = False
    """Whether too many requests were pipelined. All further input is dropped."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if self._handshake is None:
            self._admit()
        self._handshake = None

    def begin_handshake(self, handshake: asyncio.Task[None]) -> None:
        """Applies the limits on time and unauthenticated clients while the task `handshake` opens this connection."""
        self._handshake = handshake
        handshake.add_done_callback(self._on_handshake_end)
        self._admit()

    def _on_handshake_end(self, _handshake: asyncio.Task[None]) -> None:
        if self._handshake is not None:  # it has failed
            self.unauthenticated.pop(self, None)

    def abort(self) -> None:
        """Closes the connection immediately, also during its handshake."""
        if self._handshake is not None:
            self._handshake.cancel()
        else:
            self.transport.abort()

    def shutdown(self) -> None:
        super().shutdown()
        if self.scheme == "https" and self.transport.is_closing():
            self.loop.call_later(_CLOSE_NOTIFY_TIMEOUT_S, self.abort)

    def _admit(self) -> None:
        self._waits_since_s = self.clock.monotonic()
        self.unauthenticated[self] = None
        if len(self.unauthenticated) > UNAUTHENTICATED_CONNECTIONS_MAX:
            oldest, _ = self.unauthenticated.popitem(last=False)
            if not oldest.is_authenticated():
                oldest.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.unauthenticated.pop(self, None)
        super().connection_lost(exc)

    def is_authenticated(self) -> bool:
        """Whether a request on this connection was authenticated.

        A presigned URL does not count: it authenticates its signer, not the client that sends it. A forwarded request
        counts until its end, because the home zone applies the limits to it.
        """
        self._is_authenticated = self._is_authenticated or (
            self.scope is not None and self.scope.get("principal") is not None and "aws_presigned" not in self.scope
        )
        is_forwarding = self.cycle is not None and not self.cycle.response_complete and "is_forwarded" in self.scope
        return self._is_authenticated or is_forwarding

    def close_if_late(self, now_s: float) -> None:
        """Closes a connection whose client is too slow. Responses to authenticated clients have no time limit."""
        is_authenticated = self.is_authenticated()
        waited_s = now_s - self._waits_since_s
        if self.cycle is not None and not self.cycle.response_complete:
            is_late = not is_authenticated and waited_s > UNAUTHENTICATED_TIMEOUT_S
        else:  # reads the rest of the body, so that the client receives the response
            is_late = waited_s > (HEADER_TIMEOUT_S if self._in_head else BODY_TIMEOUT_S)
        if is_late and is_authenticated:
            self.transport.close()
        elif is_late:
            self.abort()  # an unauthenticated client must also read the response in time

    def on_response_complete(self) -> None:
        self.is_authenticated()  # the next request has its own scope
        self._waits_since_s = self.clock.monotonic()
        super().on_response_complete()

    def data_received(self, data: bytes | memoryview) -> None:
        if self._is_full:
            return
        self._head_bytes += len(data)
        super().data_received(data)
        if self._head_bytes > _HEAD_BYTES_MAX and not (self._is_full or self.transport.is_closing()):
            if self._in_head:  # otherwise the response may have started
                self.transport.write(
                    b"HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                )
            self.transport.close()

    def send_400_response(self, msg: str) -> None:
        if not self._is_full:
            super().send_400_response(msg)

    def on_message_begin(self) -> None:
        if len(self.pipeline) >= PIPELINED_MAX:
            self._is_full = True
            self.cycle.keep_alive = False
            raise BufferError  # only an error stops the parser; uvicorn then calls `send_400_response`
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        self._in_head = False
        self._head_bytes = 0
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        super().on_message_complete()
        self._in_head = True
        self._head_bytes = 0


def create_protocol_class(clock: clocks.Clock) -> type[BoundedProtocol]:
    """Creates the HTTP protocol class for one server. Its connections share the limit on unauthenticated clients."""
    attributes = {"clock": clock, "unauthenticated": collections.OrderedDict()}
    return type("ServerProtocol", (BoundedProtocol,), attributes)
