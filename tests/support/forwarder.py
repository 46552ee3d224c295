"""A TCP proxy: an address that stays while the server behind it moves, or a link that a test can cut."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import socket
import struct
from collections.abc import AsyncIterator, Callable

_SO_ATTACH_FILTER = 26
_BPF_RETURN = 6


class Link:
    """The state of the network behind a proxy."""

    def __init__(self) -> None:
        self.is_up = asyncio.Event()
        self.is_up.set()
        self.writers: set[asyncio.StreamWriter] = set()
        self.frozen: set[asyncio.StreamWriter] = set()
        self.dropped_writes = 0
        self.listeners: list[socket.socket] = []

    def drop_packets(self) -> None:
        """Makes the kernel discard all packets to the proxy from now on, as if its machine were lost."""
        reject_all = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, 0))
        program = struct.pack("HP", 1, ctypes.addressof(reject_all))
        for connection in (*self.listeners, *(writer.get_extra_info("socket") for writer in self.writers)):
            connection.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)

    def freeze(self) -> None:
        """Drops all further responses on the current connections, and leaves them open."""
        self.frozen |= self.writers

    def cut(self) -> None:
        """Breaks all connections, with the data in transit. New connections get no response until `restore`."""
        self.is_up.clear()
        while self.writers:
            self.writers.pop().transport.abort()

    def restore(self) -> None:
        self.is_up.set()


@contextlib.asynccontextmanager
async def forward(get_target: Callable[[], str], *, port: int = 0, link: Link | None = None) -> AsyncIterator[str]:
    """Yields a `host:port` whose connections go to the `host:port` that `get_target` returns at that moment."""
    link = link or Link()
    tasks: set[asyncio.Task[None]] = set()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                if writer in link.frozen:
                    link.dropped_writes += 1
                    continue
                writer.write(data)
                await writer.drain()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            await link.is_up.wait()
            link.writers.add(writer)
            host, _, target_port = get_target().rpartition(":")
            target_reader, target_writer = await asyncio.open_connection(host, int(target_port))
            with contextlib.closing(target_writer):
                await asyncio.gather(copy(reader, target_writer), copy(target_reader, writer))

    server = await asyncio.start_server(
        lambda *streams: tasks.add(asyncio.create_task(serve(*streams))), "127.0.0.1", port
    )
    link.listeners += server.sockets
    try:
        yield "{}:{}".format(*server.sockets[0].getsockname())
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
