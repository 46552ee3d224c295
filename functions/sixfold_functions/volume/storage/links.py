"""A storage node's end of links. It stores, syncs and responds in the callback in which the bytes arrive."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Self, cast

import structlog

from sixfold.bus.base import BusUnavailableError
from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.protocol import link
from sixfold_functions.volume.storage.node import StorageNode

LINKS_MAX = 16
"""Maximum number of open links. Another one closes the oldest, because only the newest writer can append."""


class LinkServer:
    """Accepts links on the Unix socket `path`; none if that is None. Use it as an async context manager.

    It calls `acknowledge` when a full acknowledgement must be sent through the bus.
    """

    def __init__(
        self, node: StorageNode, path: Path | None, *, acknowledge: Callable[[VolumeNodeAcknowledged], None]
    ) -> None:
        self._node = node
        self._path = path
        self._acknowledge = acknowledge
        self._server: asyncio.Server | None = None
        self._transports: list[asyncio.Transport] = []
        self._report_timer: asyncio.TimerHandle | None = None
        self._error: Exception | None = None
        self._stopped = asyncio.Event()

    async def __aenter__(self) -> Self:
        if self._path is None:
            return self
        listener = socket.socket(socket.AF_UNIX)
        try:
            self._path.unlink(missing_ok=True)  # of an earlier process; this one has the lock of the node's directory
            platform.bind_private(listener, self._path)
        except OSError as error:
            listener.close()
            raise BusUnavailableError(f"cannot open the socket of the node at {self._path}: {error}") from error
        volume = self._node.acceptor.volume
        self._server = await asyncio.get_running_loop().create_unix_server(lambda: _Link(self, volume), sock=listener)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stop()
        if self._server is not None and self._path is not None:
            self._server.close()
            self._path.unlink(missing_ok=True)

    async def watch(self) -> None:
        """Waits until the node fails to store a batch of a link, and raises that error."""
        await self._stopped.wait()
        if self._error is not None:
            raise self._error

    def _stop(self) -> None:
        self._stopped.set()
        if self._report_timer is not None:
            self._report_timer.cancel()
        for transport in list(self._transports):
            transport.abort()

    def add(self, transport: asyncio.Transport) -> None:
        """Notes a new link."""
        self._transports.append(transport)
        if self._stopped.is_set():
            transport.abort()
        elif len(self._transports) > LINKS_MAX:
            self._transports[-LINKS_MAX - 1].abort()

    def remove(self, transport: asyncio.Transport) -> None:
        """Notes that a link is closed."""
        self._transports.remove(transport)

    def on_frames(self, frames: list[link.Frame], transport: asyncio.Transport) -> None:
        """Stores the batches of a link, and responds."""
        try:
            response = self._node.consume_frames(frames)
        except Exception as error:
            self._error = error
            self._stop()
            return
        if response is None:
            self._report()
            return
        transport.write(response)
        if self._report_timer is None:
            # All nodes report at the same moments, so that the bus and the writer wake up once.
            loop = asyncio.get_running_loop()
            delay_s = clocks.compute_tick_delay_s(loop.time(), link.REPORT_S)
            self._report_timer = loop.call_later(delay_s, self._on_report_timer)

    def _on_report_timer(self) -> None:
        self._report_timer = None
        self._report()

    def _report(self) -> None:
        if self._node.is_synced:  # else another task has failed, and the process is about to end
            self._acknowledge(self._node.acceptor.build_acknowledgement())


class _Link(asyncio.Protocol):
    """The connection from one writer."""

    def __init__(self, server: LinkServer, volume: str) -> None:
        self._server = server
        self._reader = link.FrameReader(volume)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's class is not a subclass
        self._server.add(self._transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._server.remove(self._transport)

    def pause_writing(self) -> None:
        self._abort("the writer does not read its responses")

    def data_received(self, data: bytes) -> None:
        try:
            frames = self._reader.feed(data)
        except link.LinkError as error:
            self._abort(str(error))
            return
        if frames:
            self._server.on_frames(frames, self._transport)

    def _abort(self, reason: str) -> None:
        structlog.get_logger().warning("closing a link", action="volume.link.closed", error=reason)
        self._transport.abort()
