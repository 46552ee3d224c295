"""Serves an ASGI application in the test's event loop."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any

import uvicorn
from starlette.types import ASGIApp
from tests.support.waiting import eventually

DRAIN_S = 2.0
"""Requests that still run this long after the end of the block are cancelled."""


def open_listener(port: int = 0) -> socket.socket:
    listener = socket.create_server(("127.0.0.1", port))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or each response waits for a delayed ACK
    return listener


@contextlib.asynccontextmanager
async def serve_app(app: ASGIApp, listener: socket.socket, **options: Any) -> AsyncIterator[None]:
    """Serves `app` on `listener` during the block. `options` are those of `uvicorn.Config`.

    Does not call `Server.serve`, which captures signals, wakes up ten times a second, and needs 0.2 s to stop.
    """
    config = uvicorn.Config(app, **{"lifespan": "on", "log_config": None, "access_log": False, "ws": "none", **options})
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    await server.on_tick(0)  # sets the default headers
    await server.startup([listener])
    try:
        yield
    finally:
        await _drain(server)
        await server.lifespan.shutdown()


async def _drain(server: uvicorn.Server) -> None:
    state = server.server_state
    for listening in server.servers:
        listening.close()
    await asyncio.sleep(0)  # a connection that was just accepted registers itself
    for connection in list(state.connections):
        connection.shutdown()
    with contextlib.suppress(AssertionError):
        await eventually(lambda: not state.connections and not state.tasks, "requests end", DRAIN_S, every_s=0.002)
    for task in state.tasks:
        task.cancel()
