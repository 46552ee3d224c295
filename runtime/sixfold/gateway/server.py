"""The gateway's server process. It runs uvicorn on a socket from the supervisor, or on `--host` and `--port`.

Several gateway processes can share the supervisor's socket. Each of them is then started with the option `--number`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from typing import Any

import structlog
import uvicorn

from sixfold import clock as clocks
from sixfold import errors
from sixfold.catalog import Catalog, load_catalog
from sixfold.gateway.app import create_app
from sixfold.gateway.http_protocol import BoundedProtocol, create_protocol_class
from sixfold.process import Process
from sixfold.supervisor import entrypoint, listener, plan

ACCEPT_PAUSE_S = 0.001
"""Wait after each accepted connection: the event loop's shortest wait, and ten times what a gateway needs to wake
up."""
_RETRY_DELAY_S = 1.0
"""Wait after an error, for example if there is no free file descriptor. asyncio's servers wait as long."""


async def accept_connections(
    listen: socket.socket, protocol: Callable[[], asyncio.Protocol], clock: clocks.Clock
) -> None:
    """Accepts connections on the socket `listen` until cancelled.

    Waits briefly after each connection, so that other gateways on the same socket can accept the next connection. A
    client opens its connections at once and keeps them, so a gateway that accepted all of them would get all of its
    work. The processes share one socket instead of using SO_REUSEPORT, so that no connection waits for a stopped
    gateway.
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
            try:
                port = int(process.options.get("port", plan.PORT))
            except ValueError as error:
                raise errors.UsageError(f"--port: expected a number, found {process.options['port']!r}") from error
            listen = stack.enter_context(listener.open_listener(process.options.get("host", plan.HOST), port))
        else:
            stack.enter_context(listen)
        app = create_app(
            process, catalog.capabilities, listener.get_local_url(listen), functions=catalog.user_functions
        )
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
                async with asyncio.timeout(clocks.compute_tick_delay_s(now_s, _TICK_S)):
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
