"""A connection to a broker. It writes requests, receives their responses in order, and watches their progress.

aiokafka opens it, including TLS and the login. Its own reader would need two tasks and three timers for each request.
"""

from __future__ import annotations

import asyncio
import io
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from aiokafka import errors as kafka
from aiokafka.conn import CloseReason
from aiokafka.protocol.metadata import MetadataRequest

from sixfold.bus.kafka.client import aiokafka_internals, pacing, raw_protocol
from sixfold.bus.kafka.client.raw_protocol import RawRequest

_FIELD_BYTES = 4
"""Of a message's size, and of its correlation id."""
_TIMER_RESOLUTION_S = 0.002

OnDone = Callable[[BaseException | None], None]
OnClose = Callable[["BrokerConnection", CloseReason | None], None]


class _Pending(msgspec.Struct, frozen=True):
    """A request that waits for its response."""

    correlation_id: int
    request: Any
    """A `RawRequest`, or one version of a request of aiokafka."""
    sent_s: float
    response: asyncio.Future[Any]
    on_done: OnDone | None


class BrokerConnection(asyncio.Protocol):
    """Sends the requests of `raw_protocol` and those of aiokafka. `Connector.connect` creates it."""

    def __init__(self, kafka_connection: Any, client_id: str, timeout_s: float) -> None:
        """Takes over an open connection of aiokafka. A request fails after `timeout_s` without progress."""
        self.host: str = kafka_connection.host
        self.port: int = kafka_connection.port
        self.api_versions = aiokafka_internals.get_api_versions(kafka_connection)
        self.pacer = pacing.Pacer(f"{self.host}:{self.port}")
        self.on_close: OnClose | None = None
        self._client_id = client_id
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._pending = deque[_Pending]()
        self._correlation_id = 0
        self._chunks: list[bytes] = []
        """The start of the next response."""
        self._missing_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_open = True
        self._closed = self._loop.create_future()
        self._writer = aiokafka_internals.take_over_stream(kafka_connection, self)  # freeing it would close the socket
        self.transport: Any = self._writer.transport

    def connected(self) -> bool:
        return self._is_open

    def send(self, request: Any, on_done: OnDone | None = None) -> Awaitable[Any]:
        """Writes `request`, and returns its response. Raises KafkaError; the result also raises TimeoutError.

        `on_done` gets the error, or None, when the request ends. That happens also if its caller was cancelled.
        """
        now_s = self._loop.time()
        self.pacer.on_request(request, now_s)
        written = self.write(request)
        response = self._loop.create_future()
        self._pending.append(_Pending(self._correlation_id, written, now_s, response, on_done))
        if self._timer is None:
            self._check_progress()
        return response

    def write(self, request: Any) -> Any:
        """Writes a request and expects no response. Returns the version that it has written. Raises KafkaError."""
        if not self._is_open:
            raise self._closed_error()
        self._correlation_id = (self._correlation_id + 1) % 2**31
        if isinstance(request, RawRequest):
            header = raw_protocol.encode_header(request, self._correlation_id, self._client_id)
            body = request.encode()
        else:
            request = self._select_version(request)
            header = request.build_request_header(self._correlation_id, self._client_id).encode()
            body = [request.encode()]
        size_bytes = len(header) + sum(map(len, body))
        try:
            self.transport.write(b"".join([size_bytes.to_bytes(_FIELD_BYTES), header, *body]))
        except (OSError, RuntimeError) as error:  # uvloop raises the second, which would end a task of aiokafka
            self.close(CloseReason.CONNECTION_BROKEN, error)
            raise self._closed_error(error) from error
        return request

    def _select_version(self, request: Any) -> Any:
        try:
            versioned = request.prepare(self.api_versions)
        except (kafka.IncompatibleBrokerVersion, NotImplementedError) as error:
            name = type(request).__name__.strip("_").removesuffix("Request")
            versions = self.api_versions.get(request.API_KEY)
            offer = "none" if versions is None else "only versions {} to {}".format(*versions)
            message = f"expected the request {name} (API key {request.API_KEY}), found {offer}"
            raise kafka.IncompatibleBrokerVersion(message) from error
        if type(request) is MetadataRequest:  # by default, brokers create the topics that it names
            versioned.allow_auto_topic_creation = False
        return versioned

    async def wait_for_quota(self) -> None:
        """Waits until the broker accepts requests again, or the connection is closed."""
        while self._is_open:
            if (delay_s := self.pacer.throttled_until_s - self._loop.time()) <= 0:
                break
            await asyncio.sleep(min(delay_s, pacing.CHECK_INTERVAL_S))

    def data_received(self, data: bytes) -> None:
        if self._chunks:
            self._chunks.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return
            data = b"".join(self._chunks)
            self._chunks.clear()
        rest = memoryview(data)
        while rest and self._is_open:
            end = _FIELD_BYTES + int.from_bytes(rest[:_FIELD_BYTES])  # too low if the size itself is incomplete
            if end > len(rest):
                self._chunks.append(bytes(rest))
                self._missing_bytes = end - len(rest)
                return
            self._on_response(rest[_FIELD_BYTES:end])
            rest = rest[end:]

    def _on_response(self, data: memoryview) -> None:
        try:
            response = _decode_response(self._pending[0], data)
        except Exception as error:  # each field has errors of its own
            self.close(CloseReason.CONNECTION_BROKEN, error)
            return
        pending = self._pending.popleft()
        self.pacer.on_response(pending.request, response, pending.sent_s)
        if not pending.response.done():
            pending.response.set_result(response)
        if pending.on_done is not None:
            pending.on_done(None)

    def _check_progress(self) -> None:
        """Watches the oldest request. A timer for each request would cost as much as the request."""
        self._timer = None
        if not self._pending:
            return
        oldest = self._pending[0]
        now_s = self._loop.time()
        delay_s = oldest.sent_s + pacing.CHECK_INTERVAL_S - now_s
        if delay_s < _TIMER_RESOLUTION_S:
            delay_s = pacing.CHECK_INTERVAL_S
            self.pacer.check(oldest.request, oldest.sent_s, sum(map(len, self._chunks)))
        remaining_s = max(oldest.sent_s, self.pacer.progress_s) + self._timeout_s - now_s
        if remaining_s > 0:
            self._timer = self._loop.call_later(min(remaining_s, delay_s), self._check_progress)
        else:
            self.close(CloseReason.CONNECTION_TIMEOUT, TimeoutError())

    def connection_lost(self, error: Exception | None) -> None:
        self.close(CloseReason.CONNECTION_BROKEN, error)
        if not self._closed.done():
            self._closed.set_result(None)

    def close(self, reason: CloseReason | None = None, cause: BaseException | None = None) -> asyncio.Future[None]:
        """Discards unsent data, and fails the requests. Returns a future for the end of the socket."""
        if not self._is_open:
            return self._closed
        self._is_open = False
        self.transport.abort()
        if self._timer is not None:
            self._timer.cancel()
        failed, self._pending = self._pending, deque()
        if self.on_close is not None:
            self.on_close(self, reason)
        for pending in failed:
            error = (
                TimeoutError()
                if cause is not None and reason == CloseReason.CONNECTION_TIMEOUT
                else self._closed_error(cause)
            )
            if not pending.response.done():
                pending.response.set_exception(error)
            if pending.on_done is not None:
                pending.on_done(error)
        return self._closed

    def _closed_error(self, cause: BaseException | None = None) -> Exception:
        tail = "" if cause is None else f": {cause!r}"
        error: Exception = kafka.KafkaConnectionError(f"the connection to {self.host}:{self.port} is closed{tail}")
        return error


def _decode_response(pending: _Pending, data: memoryview) -> Any:
    correlation_id = int.from_bytes(data[:_FIELD_BYTES])
    if correlation_id != pending.correlation_id:
        raise ValueError(f"expected the response to request {pending.correlation_id}, found {correlation_id}")
    if isinstance(pending.request, RawRequest):
        return pending.request.decode_response(data[_FIELD_BYTES:])
    stream = io.BytesIO(data)
    pending.request.parse_response_header(stream)
    return pending.request.RESPONSE_TYPE.decode(stream)
