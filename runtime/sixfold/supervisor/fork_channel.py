"""Messages of fork servers and of the processes that they fork: four bytes with the length, then JSON."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from typing import Any

import msgspec

LENGTH = struct.Struct("!I")
BYTES_MAX = 16 * 1024 * 1024
"""Maximum size of a message. Linux takes a command line and an environment of 6 MB together (execve(2)); JSON may
double it."""
_CHUNK_BYTES = 64 * 1024


class Channel:
    """One end of a socket pair. Several tasks may send, and one may receive."""

    def __init__(self, end: socket.socket) -> None:
        end.setblocking(False)
        self._end = end
        self._buffer = bytearray()
        self._sending = asyncio.Lock()

    async def send(self, message: msgspec.Struct) -> None:
        """Sends a message. Raises OSError if the other side has ended."""
        data = msgspec.json.encode(message)
        async with self._sending:
            await asyncio.get_running_loop().sock_sendall(self._end, LENGTH.pack(len(data)) + data)

    async def receive(self, message_type: Any) -> Any:
        """Returns the next message as `message_type`, a struct or a union of tagged ones; None at the end.

        Raises ValueError if the message is invalid, or larger than 16 MiB.
        """
        if not await self._fill(LENGTH.size):
            return None
        [length] = LENGTH.unpack_from(self._buffer)
        if length > BYTES_MAX:
            raise ValueError(f"expected a message of at most {BYTES_MAX} bytes, found {length}")
        end = LENGTH.size + length
        if not await self._fill(end):
            return None
        data = self._buffer[LENGTH.size : end]
        del self._buffer[:end]
        try:
            return msgspec.json.decode(data, type=message_type)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"invalid message: {error}") from error

    async def _fill(self, size_bytes: int) -> bool:
        """Reads until the buffer has `size_bytes`. Returns False if the other side ends first."""
        while len(self._buffer) < size_bytes:
            try:
                chunk = await asyncio.get_running_loop().sock_recv(self._end, _CHUNK_BYTES)
            except ConnectionError:
                return False
            if not chunk:
                return False
            self._buffer += chunk
        return True

    def end_input(self) -> None:
        """Makes `receive` return None after the messages that have arrived, even if the other end stays open."""
        with contextlib.suppress(OSError):
            self._end.shutdown(socket.SHUT_RD)

    def close(self) -> None:
        """Closes this end. No task may be using it."""
        self._end.close()
