"""The gateway's server process. It runs uvicorn on a socket from the supervisor, or on `--host` and `--port`.

Several gateway processes can share the supervisor's socket. Each of them is then started with the option `--number`.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import structlog
import uvicorn
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol

from sixfold import clock as clocks
from sixfold import errors
from sixfold.catalog import Catalog, load_catalog
from sixfold.gateway import auth, fast_path
from sixfold.gateway.app import build
from sixfold.gateway.routes import BODY_TIMEOUT_S
from sixfold.process import Process
from sixfold.supervisor import entrypoint, listener, plan

if TYPE_CHECKING:
    from sixfold.gateway.aws.endpoint import AwsResponse
    from sixfold.gateway.fast_path import FastPath

# Distributes connections among gateways on one socket: after accepting one, a gateway waits briefly.
# A client opens its connections at once and keeps them. A gateway that accepted all of them would get all of this
# client's work. The processes share one socket instead of using SO_REUSEPORT, so that no connection waits for a gateway
# that is not running.

ACCEPT_PAUSE_S = 0.001
"""Wait after each accepted connection: the event loop's shortest wait, and ten times what a gateway needs to wake
up."""
_RETRY_DELAY_S = 1.0
"""Wait after an error, for example if there is no free file descriptor. asyncio's servers wait as long."""


async def accept_connections(
    listen: socket.socket, protocol: Callable[[], asyncio.Protocol], clock: clocks.Clock
) -> None:
    """Accepts connections on the socket `listen` until cancelled.

    Waits briefly after each connection, so that other gateways on the same socket can accept the next connection.
    """
    loop = asyncio.get_running_loop()
    while True:
        try:
            connection, _ = await loop.sock_accept(listen)
            await loop.connect_accepted_socket(protocol, connection)
            await clock.sleep(ACCEPT_PAUSE_S)
        except Exception as error:  # an error with one connection must not affect the next one
            structlog.get_logger().warning(
                "a connection could not be accepted", action="not_accepted", error=str(error)
            )
            await clock.sleep(_RETRY_DELAY_S)


# uvicorn's HTTP protocol with limits per connection, and the fast path for signed AWS calls.
# The fast path handles small, complete requests without special headers (`fast_path.py`). All others, including
# pipelined ones, go to the ASGI app. Both keep the order of responses on a connection, and a shutdown waits for both.

# For the request line and separators, in addition to the headers.
_HEAD_BYTES_MAX = auth.HEADER_BYTES_MAX + 16 * 1024
HEADER_TIMEOUT_S = 10.0
"""A request's headers must arrive within this time after the connection or the last response."""
UNAUTHENTICATED_TIMEOUT_S = 60.0
"""For unauthenticated clients: maximum time from the connection or the last response to the end of the next response.

The body may take `BODY_TIMEOUT_S` of it, and fetching an issuer's keys for a web identity token 10 s.
"""
UNAUTHENTICATED_CONNECTIONS_MAX = 512
"""Maximum number of connections of unauthenticated clients. One more closes the oldest.

Many systems allow 1,024 open files per process, which leaves as many for authenticated clients."""
PIPELINED_MAX = 4
"""Maximum number of requests that wait behind a running one. If more arrive, the last of these closes the connection.

The client then sends the others again (RFC 9112, section 9.3.2)."""


class _NullEvent:
    """A dummy for the `asyncio.Event` that uvicorn sets for each request. It is used for requests that bypass ASGI."""

    def set(self) -> None:
        """Does nothing, because no task waits for this stand-in for an `asyncio.Event`."""


class _Exchange:
    """A stand-in for uvicorn's `RequestResponseCycle`, for a request that is answered without the ASGI app."""

    message_event = _NullEvent()

    def __init__(self, *, keep_alive: bool) -> None:
        self.keep_alive = keep_alive
        self.response_started = False
        self.response_complete = False
        self.disconnected = False


class BoundedProtocol(HttpToolsProtocol):
    """uvicorn's protocol for one HTTP connection, with limits on time, header size and unauthenticated clients.

    It answers small signed AWS calls directly, without the ASGI app.
    """

    direct: FastPath | None = None
    """The fast path; see `create_protocol_class`."""
    clock: clocks.Clock
    unauthenticated: collections.OrderedDict[BoundedProtocol, None]
    """Open connections whose client was not authenticated when it connected, oldest first.

    Connections that were authenticated later stay here until it is their turn to be closed. Then they are only removed.
    """
    _is_authenticated = False
    _waits_since_s = 0.0
    """Time of the connection or of the last response."""
    _head_bytes = 0
    """Bytes since the last complete head, body part or request. So trailers have the same limit as headers."""
    _in_head = True
    _is_full = False
    """Whether too many requests were pipelined. All further input is dropped."""
    _is_between_requests = True
    """Whether the parser has not received any part of the next request."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._waits_since_s = self.clock.monotonic()
        self.unauthenticated[self] = None
        if len(self.unauthenticated) > UNAUTHENTICATED_CONNECTIONS_MAX:
            oldest, _ = self.unauthenticated.popitem(last=False)
            if not oldest.is_authenticated():
                oldest.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.unauthenticated.pop(self, None)
        super().connection_lost(exc)

    def is_authenticated(self) -> bool:
        """Whether a request on this connection was authenticated.

        A presigned URL does not count: it authenticates its signer, not the client that sends it.
        """
        self._is_authenticated = self._is_authenticated or (
            self.scope is not None and self.scope.get("principal") is not None and "aws_presigned" not in self.scope
        )
        return self._is_authenticated

    def close_if_late(self, now_s: float) -> None:
        """Closes a connection whose client is too slow. Responses to authenticated clients have no time limit."""
        is_authenticated, waited_s = self.is_authenticated(), now_s - self._waits_since_s
        if self.cycle is not None and not self.cycle.response_complete:
            is_late = not is_authenticated and waited_s > UNAUTHENTICATED_TIMEOUT_S
        else:  # reads the rest of the body, so that the client receives the response
            is_late = waited_s > (HEADER_TIMEOUT_S if self._in_head else BODY_TIMEOUT_S)
        if is_late and is_authenticated:
            self.transport.close()
        elif is_late:
            self.transport.abort()  # an unauthenticated client must also read the response in time

    def on_response_complete(self) -> None:
        self.is_authenticated()  # the next request has its own scope
        self._waits_since_s = self.clock.monotonic()
        super().on_response_complete()

    def data_received(self, data: bytes) -> None:
        if self._is_full or (self._is_between_requests and self._try_fast_path(data)):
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
            self._is_full, self.cycle.keep_alive = True, False
            raise BufferError  # only an error stops the parser; uvicorn then calls `send_400_response`
        self._is_between_requests = False
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        self._in_head, self._head_bytes = False, 0
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        super().on_message_complete()
        self._is_between_requests = self._in_head = True
        self._head_bytes = 0

    def _try_fast_path(self, data: bytes) -> bool:
        """Starts to answer `data` without the ASGI app, if it is a small signed AWS call. Returns whether it did."""
        if self.direct is None or (self.cycle is not None and not self.cycle.response_complete):
            return False  # responses must keep their order
        if self.limit_concurrency is not None and len(self.connections) >= self.limit_concurrency:
            return False
        call = fast_path.parse_request(data)
        if call is None or not self.direct.accepts(call, self.server[0] if self.server else ""):
            return False
        self._unset_keepalive_if_required()
        exchange = _Exchange(keep_alive=self.loop.time() < self.deadline)
        self.cycle = exchange  # type: ignore[assignment]
        task = self.loop.create_task(self._respond(exchange, self.direct, call))
        task.add_done_callback(self.tasks.discard)
        self.tasks.add(task)
        return True

    async def _respond(self, exchange: _Exchange, direct: FastPath, call: fast_path.ParsedRequest) -> None:
        response = await direct.handle(call, self.client[0] if self.client else "")
        if self.flow.write_paused:
            await self.flow.drain()
        self._send(exchange, response)

    def _send(self, exchange: _Exchange, response: AwsResponse) -> None:
        if self.transport.is_closing():
            return
        exchange.response_started = exchange.response_complete = True
        self._is_authenticated = (
            self._is_authenticated or response.status == 200
        )  # the fast path accepts only signed calls
        self.transport.write(self._encode_response(response, keep_alive=exchange.keep_alive))
        if not exchange.keep_alive:
            self.transport.close()
        self.on_response_complete()

    def _encode_response(self, response: AwsResponse, *, keep_alive: bool) -> bytes:
        defaults = b"".join([b"%b: %b\r\n" % header for header in self.server_state.default_headers])
        return (
            b"%b%bcontent-type: %b\r\ncontent-length: %d\r\nx-amzn-requestid: %b\r\ncache-control: no-store\r\n%b\r\n%b"
            % (
                STATUS_LINE[response.status],
                defaults,
                response.media_type.encode(),
                len(response.body),
                response.request_id.encode(),
                b"" if keep_alive else b"connection: close\r\n",
                response.body,
            )
        )


def create_protocol_class(direct: FastPath, clock: clocks.Clock) -> type[BoundedProtocol]:
    """Creates the HTTP protocol class for one server.

    The class passes small signed AWS calls to `direct`, which handles them on a faster path.
    """
    attributes = {"direct": direct, "clock": clock, "unauthenticated": collections.OrderedDict()}
    return type("DirectProtocol", (BoundedProtocol,), attributes)


CONNECTIONS_MAX = 4096
"""Maximum number of open connections. Enough for a thousand long-polling agents and many other clients."""
_DRAIN_S = 5
_TICK_S = 1.0
"""Interval of checks for slow connections, and of the Date header. uvicorn's own loop wakes up ten times as often."""
PROXIES = "FORWARDED_ALLOW_IPS"
"""uvicorn's variable with trusted proxies, whose X-Forwarded-For header is used."""


async def run(process: Process, *, catalog: Catalog | None = None) -> None:
    """Runs the service `gateway` until `process.stopping` is set.

    `catalog` has the capabilities and functions to serve; by default, all that are installed.
    """
    catalog = catalog or load_catalog()
    with contextlib.ExitStack() as stack:
        listen = entrypoint.listening_socket(os.environ)
        if listen is None:
            try:
                port = int(process.options.get("port", plan.PORT))
            except ValueError as error:
                raise errors.UsageError(f"--port: expected a number, found {process.options['port']!r}") from error
            listen = stack.enter_context(listener.open_listener(process.options.get("host", plan.HOST), port))
        else:
            stack.enter_context(listen)
        handlers = build(
            process, catalog.capabilities, listener.get_local_url(listen), functions=catalog.user_functions
        )
        config = uvicorn.Config(
            handlers.app,
            http=create_protocol_class(handlers.fast_path, process.clock),
            ws="none",
            lifespan="on",
            log_config=None,
            log_level="error",  # uvicorn logs a warning for each invalid request
            access_log=False,
            server_header=False,
            # Otherwise uvicorn would trust this header from every local client.
            proxy_headers=PROXIES in os.environ,
            limit_concurrency=CONNECTIONS_MAX,
            timeout_graceful_shutdown=_DRAIN_S,
        )
        server = _Server(config, process)
        serving = asyncio.create_task(server.serve(sockets=[listen]))
        stop_requested = asyncio.create_task(process.stopping.wait())
        await asyncio.wait((serving, stop_requested), return_when=asyncio.FIRST_COMPLETED)
        stop_requested.cancel()
        server.should_exit = True
        await serving


class _Server(uvicorn.Server):
    """A uvicorn server that leaves signals to the process and shares its socket with other gateways."""

    def __init__(self, config: uvicorn.Config, process: Process) -> None:
        super().__init__(config)
        self._process = process
        self._accepting: list[asyncio.Task[None]] = []

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        shared = sockets if sockets and "number" in self._process.options else []
        await super().startup([] if shared else sockets)
        if self.should_exit:
            return
        for listener_socket in shared:
            listener_socket.setblocking(False)
            accept_loop = accept_connections(listener_socket, self._create_protocol, self._process.clock)
            self._accepting.append(asyncio.create_task(accept_loop, name="accept connections"))
        self._process.ready()

    async def main_loop(self) -> None:
        while not await self.on_tick(0):
            now_s = self._process.clock.monotonic()
            for connection in tuple(self.server_state.connections):
                if isinstance(connection, BoundedProtocol):
                    connection.close_if_late(now_s)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(clocks.until_tick_s(now_s, _TICK_S)):
                    await self._process.stopping.wait()
                    self.should_exit = True

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        for task in self._accepting:
            task.cancel()
        await asyncio.gather(*self._accepting, return_exceptions=True)
        await super().shutdown(sockets)

    def _create_protocol(self) -> asyncio.Protocol:
        """Creates the asyncio protocol object for a new HTTP connection, as uvicorn's own listeners do."""
        protocol_type: Any = self.config.http_protocol_class
        connection: asyncio.Protocol = protocol_type(
            config=self.config, server_state=self.server_state, app_state=self.lifespan.state
        )
        return connection
