"""The gateway's server process. It runs uvicorn on a socket from the supervisor, or on `--host` and `--port`.

Several gateway processes can share the supervisor's socket. Each of them is then started with the option `--number`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import TYPE_CHECKING, Any

import structlog
import uvicorn
from starlette.types import ASGIApp

from sixfold import capability
from sixfold.catalog import Catalog, load_catalog
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.gateway import tls_port
from sixfold.gateway.app import create_app
from sixfold.gateway.http_protocol import BoundedProtocol, create_protocol_class
from sixfold.gateway.login_limit import LoginLimit
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.network.tls import settings as tls_settings
from sixfold.process import Process
from sixfold.supervisor import entrypoint, listener, plan

if TYPE_CHECKING:
    from sixfold.network.tls.certificates import ServerCertificates

ACCEPT_PAUSE_S = 0.001
"""Wait after each accepted connection: the event loop's shortest wait, and ten times what a gateway needs to wake
up."""
_RETRY_DELAY_S = 1.0
"""Wait after an error, for example if there is no free file descriptor. asyncio's servers wait as long."""


async def accept_connections(
    listen: socket.socket, connect: Callable[[socket.socket], Awaitable[None]], clock: clocks.Clock, pause_s: float
) -> None:
    """Accepts connections on the socket `listen` and passes them to `connect`, until cancelled.

    Waits `pause_s` after each connection, so that other gateways on the same socket can accept the next connection. A
    client opens its connections at once and keeps them, so a gateway that accepted all of them would get all of its
    work. The processes share one socket instead of using SO_REUSEPORT, so that no connection waits for a stopped
    gateway.
    """
    loop = asyncio.get_running_loop()
    while True:
        try:
            connection, _ = await loop.sock_accept(listen)
            await connect(connection)
            await clock.sleep(pause_s)
        except Exception as error:  # an error with one connection must not affect the next one
            structlog.get_logger().warning(
                "a connection could not be accepted", action="not_accepted", error=str(error)
            )
            await clock.sleep(_RETRY_DELAY_S)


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
        listen = entrypoint.get_listening_socket(os.environ)
        if listen is None:
            port = int(process.options.get("port", plan.PORT))
            listen = stack.enter_context(listener.open_listener(process.options.get("host", plan.HOST), port))
        else:
            stack.enter_context(listen)
        build_app = functools.partial(create_app, process, catalog.capabilities, functions=catalog.user_functions)
        await serve(process, listen, build_app, ["/health"])


async def serve(
    process: Process, listen: socket.socket, build_app: Callable[[str], ASGIApp], plain_paths: Collection[str]
) -> None:
    """Serves the app that `build_app` returns for the server's URL, until `process.stopping` is set.

    A port with TLS also answers plain HTTP for `plain_paths`.
    """
    tls = tls_settings.read(process.options)
    has_tls = tls.is_enabled(listen.getsockname()[0])
    local_url = listener.get_local_url(listen, has_tls=has_tls)
    url = tls_settings.get_public_url() or local_url
    app: ASGIApp = LoginLimit(build_app(url), process.clock)
    if zones.is_multi_zone():
        app = capability.resolve_shared("zone_forwarding").AcceptForwarded(app)
    certificates = None
    if has_tls:
        from sixfold.network.tls.certificates import ServerCertificates  # slow to import

        certificates = ServerCertificates(tls, process.data_dir, local_url, process.clock)
        app = tls_port.RequireTls(app, plain_paths)
    config = uvicorn.Config(
        app,
        http=create_protocol_class(process.clock),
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
    server = _Server(config, process, certificates)
    serving = asyncio.create_task(server.serve(sockets=[listen]))
    stop_requested = asyncio.create_task(process.stopping.wait())
    await asyncio.wait((serving, stop_requested), return_when=asyncio.FIRST_COMPLETED)
    stop_requested.cancel()
    server.should_exit = True
    await serving


class _Server(uvicorn.Server):
    """A uvicorn server that leaves signals to the process, shares its socket with other gateways, and limits handshakes."""

    def __init__(self, config: uvicorn.Config, process: Process, certificates: ServerCertificates | None) -> None:
        super().__init__(config)
        self._process = process
        self._certificates = certificates
        self._accepting: list[asyncio.Task[None]] = []
        self._handshakes: dict[asyncio.Task[None], BoundedProtocol] = {}

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        is_shared = "number" in self._process.options
        own_sockets = sockets if sockets and (is_shared or self._certificates) else []
        await super().startup([] if own_sockets else sockets)
        if self.should_exit:
            return
        pause_s = ACCEPT_PAUSE_S if is_shared else 0.0
        for listener_socket in own_sockets:
            listener_socket.setblocking(False)
            accept_loop = accept_connections(listener_socket, self._connect, self._process.clock, pause_s)
            self._accepting.append(asyncio.create_task(accept_loop, name="accept connections"))
        self._process.ready()

    async def main_loop(self) -> None:
        while not await self.on_tick(0):
            now_s = self._process.clock.monotonic()
            for connection in (*self.server_state.connections, *self._handshakes.values()):
                if isinstance(connection, BoundedProtocol):
                    connection.close_if_late(now_s)
            if self._certificates is not None:
                await asyncio.to_thread(self._certificates.refresh)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(clocks.compute_tick_delay_s(now_s, _TICK_S)):
                    await self._process.stopping.wait()
                    self.should_exit = True

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await cancel_and_wait(*self._accepting)
        await cancel_and_wait(*self._handshakes)
        await super().shutdown(sockets)

    async def _connect(self, connection: socket.socket) -> None:
        """Starts to serve an accepted socket. Does not wait for the client."""
        protocol_type: Any = self.config.http_protocol_class  # created as by uvicorn's own listeners
        protocol: BoundedProtocol = protocol_type(
            config=self.config, server_state=self.server_state, app_state=self.lifespan.state
        )
        if self._certificates is None:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, connection)
            return
        handshake = asyncio.create_task(tls_port.open_connection(connection, protocol, self._certificates))
        self._handshakes[handshake] = protocol
        handshake.add_done_callback(self._handshakes.pop)
        protocol.begin_handshake(handshake)
