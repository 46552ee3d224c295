"""A connection to a broker that sends encoded requests and receives their responses in order.

aiokafka opens it, including TLS and authentication. Then `RawConnection` replaces aiokafka's reader.
"""

from __future__ import annotations

import asyncio
import collections
import struct
from collections.abc import Callable, Sequence
from typing import Any

from sixfold.bus.kafka.client import aiokafka_internals, raw_protocol
from sixfold.bus.kafka.client.connector import Connector

CLIENT_ID = "sixfold-channel"
"""Not that of the other connections, so that they do not use up a quota for this client id."""
_SIZE = struct.Struct(">i")
_RESPONSE_HEADER = struct.Struct(">ii")  # size, correlation id
POLL_INTERVAL_S = 5.0
"""Interval between checks for overdue responses. A timer per request would cost as much as the request."""


class RawConnection(asyncio.Protocol):
    """A connection to one Kafka broker that sends encoded requests and returns the raw responses.

    Create it with `open_connection`.
    """

    def __init__(self, kafka_connection: Any, on_disconnect: Callable[[], None]) -> None:
        """Takes over aiokafka's open connection `kafka_connection`. `on_disconnect` is called once if the connection breaks."""
        self._kafka_connection = kafka_connection
        self.address: tuple[str, int] = (kafka_connection.host, kafka_connection.port)
        self._on_disconnect = on_disconnect
        self._waiting: collections.deque[tuple[int, float, asyncio.Future[bytes]]] = collections.deque()
        """Waiting requests: correlation id, deadline, and future of the response."""
        self._buffer = bytearray()
        self._correlation_id = 0
        self.is_open = True
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(POLL_INTERVAL_S, self._check_timeout)
        self._transport = aiokafka_internals.take_over_transport(kafka_connection, self)

    def send(self, api: int, version: int, body: Sequence[bytes]) -> int:
        """Sends a request without waiting for a response, and returns its correlation id.

        Raises ConnectionError if the connection is broken.
        """
        if not self.is_open:
            raise ConnectionResetError("the connection to the broker is closed")
        self._correlation_id = (self._correlation_id + 1) & 0x7FFFFFFF
        header = raw_protocol.encode_request_header(api, version, self._correlation_id, CLIENT_ID)
        self._transport.writelines([_SIZE.pack(len(header) + sum(map(len, body))) + header, *body])
        return self._correlation_id

    def request(self, api: int, version: int, body: Sequence[bytes], timeout_s: float) -> asyncio.Future[bytes]:
        """Sends a request, and returns a future for the response.

        The future gets a ConnectionError if the connection breaks, or a few seconds after `timeout_s` has passed.
        """
        future: asyncio.Future[bytes] = self._loop.create_future()
        self._waiting.append((self.send(api, version, body), self._loop.time() + timeout_s, future))
        return future

    def _check_timeout(self) -> None:
        if self._waiting and self._waiting[0][1] < self._loop.time():
            self._transport.abort()  # later requests would not be answered either
        else:
            self._timer = self._loop.call_later(POLL_INTERVAL_S, self._check_timeout)

    def data_received(self, data: bytes) -> None:
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < 4 or len(self._buffer) < 4 + _SIZE.unpack_from(self._buffer)[0]:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        position = 0
        while len(data) - position >= 8:
            size, correlation_id = _RESPONSE_HEADER.unpack_from(data, position)
            end = position + 4 + size
            if len(data) < end:
                break
            self._on_response(correlation_id, data[position + 8 : end])
            position = end
        self._buffer += data[position:]

    def _on_response(self, correlation_id: int, response: bytes) -> None:
        if not self._waiting or self._waiting[0][0] != correlation_id:
            self._transport.abort()  # the callers get the error of the connection
            return
        future = self._waiting.popleft()[2]
        if not future.done():
            future.set_result(response)

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        self._timer.cancel()
        waiting, self._waiting = self._waiting, collections.deque()
        for _, _, future in waiting:
            if not future.done():
                future.set_exception(
                    ConnectionResetError(f"the broker closed the connection: {error or 'no reason given'}")
                )
        aiokafka_internals.mark_closed(self._kafka_connection)
        self._on_disconnect()

    def close(self) -> None:
        """Disconnects. Waiting requests fail."""
        self._transport.abort()


async def open_connection(
    connector: Connector, host: str, port: int, on_disconnect: Callable[[], None]
) -> RawConnection:
    """Connects to a broker. Raises OSError, TimeoutError and errors of aiokafka.

    The callback `on_disconnect` is called once if the connection breaks later.
    """
    kafka_connection = await connector.connect(host, port, client_id=CLIENT_ID)
    return RawConnection(kafka_connection, on_disconnect)
