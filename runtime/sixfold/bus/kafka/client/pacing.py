"""Paces the requests of a connection: waits while the broker throttles it, and counts timeouts from the last progress.

A broker whose quota is exceeded responds at once, names a delay in `throttle_time_ms`, and ignores the connection for
that long (KIP-219). aiokafka does not read the delay, and gives every request the same time, whatever its size. After
a timeout it sends the request again, so a request that needs longer would never finish.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import structlog
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.produce import ProduceRequest

from sixfold.bus.kafka.client import aiokafka_internals

CHECK_INTERVAL_S = 2.0
"""Interval at which a request without a response is checked for progress."""
LOG_INTERVAL_S = 60.0
UPLOAD_BYTES_PER_S_MIN = 4 * 1024
"""The slowest connection on which a produce request finishes. A proxy with large buffers hides the progress of an
upload, so a new or slow connection gets the time that the request needs at this rate."""
FETCH_BYTES_MIN = 16 * 1024
FETCH_BYTES_MAX = 1024 * 1024
"""Range of a fetch's size under a quota. A broker drops a response that would exceed the quota and returns an empty
one, so a large fetch may never succeed."""
STARVED_S = 120.0
"""If a quota has emptied every fetch for this long, waiting for it no longer counts as progress."""
EXTENSIONS_MAX = 40
_QUOTAS = {ProduceRequest: "producer_byte_rate or ", FetchRequest: "consumer_byte_rate or "}


class ThrottleMeter:
    """Measures and logs how long brokers throttle this process."""

    def __init__(self) -> None:
        self.total_s = 0.0
        """Time during which at least one connection was throttled, including the rest of the current delays."""
        self._until_s = -math.inf
        self._logged_s: dict[str, float] = {}

    def add(self, request: object, broker: str, delay_s: float, now_s: float) -> None:
        """Notes that `broker` has answered `request` with a delay. Logs each kind of quota once in `LOG_INTERVAL_S`."""
        self.total_s += max(0.0, now_s + delay_s - max(now_s, self._until_s))
        self._until_s = max(self._until_s, now_s + delay_s)
        quota = f"{_QUOTAS.get(type(request), '')}request_percentage"
        if now_s - self._logged_s.get(quota, -math.inf) >= LOG_INTERVAL_S:
            self._logged_s[quota] = now_s
            structlog.get_logger().warning(
                "a quota of Kafka slows this process down; to go faster, ask the cluster's administrator to raise it",
                action="kafka.throttled",
                quota=quota,
                broker=broker,
                throttle_time_ms=round(delay_s * 1000),
            )


THROTTLING = ThrottleMeter()
"""One for the process, because a quota applies to all connections of a user."""


class Pacer:
    """Wraps the method `send` of one aiokafka connection. Times are those of the event loop."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._timeout_s = aiokafka_internals.take_over_request_timeout(connection)
        self._loop = asyncio.get_running_loop()
        self.throttled_until_s = -math.inf
        self._responded_s = -math.inf
        self._receiving_s = -math.inf
        """When a part of a response last arrived."""
        self._received_bytes = 0
        self._uploading_until_s = -math.inf
        self._is_upload_fast = False
        self._fetch_bytes_max: int | None = None
        self._starved_since_s = math.inf
        self.on_stall: Callable[[], None] = lambda: None
        """Called at each check of a late request, if nothing has arrived since the previous one."""

    @property
    def received_s(self) -> float:
        """When a response, or a part of one, last arrived."""
        return max(self._responded_s, self._receiving_s)

    @property
    def active_s(self) -> float:
        """The last time when the connection was slow but working: throttled, or in the middle of a large message."""
        now_s = self._loop.time()
        throttled_until_s = min(self.throttled_until_s, self._starved_since_s + STARVED_S)
        return min(now_s, max(throttled_until_s, self._uploading_until_s, self._receiving_s))

    @property
    def is_active(self) -> bool:
        """Whether `active_s` is recent."""
        return self._loop.time() - self.active_s < 2 * CHECK_INTERVAL_S

    @property
    def slow_until_s(self) -> float:
        """From this time on, the connection is neither throttled nor active, unless it gets another request."""
        return max(self.throttled_until_s, self._receiving_s) + 2 * CHECK_INTERVAL_S

    def send(self, send: aiokafka_internals.Send, request: Any, **options: Any) -> Awaitable[Any]:
        """Sends `request` with `send`; call `wait_for_quota` first. The result raises TimeoutError if nothing advances."""
        now_s = self._loop.time()
        if type(request) is FetchRequest and self._fetch_bytes_max is not None:
            aiokafka_internals.set_fetch_bytes_max(request, self._fetch_bytes_max)
        responding = send(request, **options)
        if type(request) is ProduceRequest and not self._is_upload_fast:
            self._uploading_until_s = now_s + aiokafka_internals.count_produce_bytes(request) / UPLOAD_BYTES_PER_S_MIN
        return self._receive(request, responding, now_s)

    async def wait_for_quota(self) -> None:
        """Waits until the broker accepts requests again, or the connection is closed."""
        while self._connection.connected():
            if (delay_s := self.throttled_until_s - self._loop.time()) <= 0:
                break
            await asyncio.sleep(min(delay_s, CHECK_INTERVAL_S))

    async def _receive(self, request: Any, responding: Awaitable[Any], sent_s: float) -> Any:
        late_s = sent_s + aiokafka_internals.get_fetch_wait_ms(request) / 1000 + CHECK_INTERVAL_S / 4
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            now_s = self._loop.time()
            received_bytes = aiokafka_internals.count_received_bytes(self._connection)
            if received_bytes and received_bytes != self._received_bytes:
                self._receiving_s = now_s
            self._received_bytes = received_bytes
            if now_s >= late_s and self.received_s <= max(sent_s, now_s - CHECK_INTERVAL_S):
                self.on_stall()
            progress_s = max(sent_s, self._responded_s, self.throttled_until_s, self.active_s)
            remaining_s = progress_s + self._timeout_s - now_s
            if remaining_s > 0:
                timer = self._loop.call_later(min(remaining_s, CHECK_INTERVAL_S), check)
            else:
                scope.reschedule(now_s)  # noqa: F821 - the timer is cancelled before the name is deleted

        timer = self._loop.call_later(min(self._timeout_s, CHECK_INTERVAL_S), check)
        try:
            async with asyncio.timeout(None) as scope:
                response = await responding
        finally:
            timer.cancel()
            del scope  # `check` is in a reference cycle, which would keep the task and its response in memory
        self._on_response(request, response, sent_s)
        return response

    def _on_response(self, request: Any, response: Any, sent_s: float) -> None:
        self._responded_s = now_s = self._loop.time()
        delay_s = getattr(response, "throttle_time_ms", 0) / 1000
        if delay_s > 0:
            self.throttled_until_s = now_s + delay_s
            THROTTLING.add(request, f"{self._connection.host}:{self._connection.port}", delay_s, now_s)
        if type(request) is ProduceRequest:
            self._starved_since_s = math.inf  # that was an earlier client of the connection
            self._uploading_until_s = -math.inf
            self._is_upload_fast = now_s - sent_s < CHECK_INTERVAL_S / 4
        elif type(request) is FetchRequest:
            self._resize_fetches(is_dropped=delay_s > 0 and not response.topics, now_s=now_s)

    def _resize_fetches(self, *, is_dropped: bool, now_s: float) -> None:
        if is_dropped:
            self._starved_since_s = min(self._starved_since_s, now_s)
            self._fetch_bytes_max = max(FETCH_BYTES_MIN, (self._fetch_bytes_max or FETCH_BYTES_MAX) // 4)
        elif self._fetch_bytes_max is not None:
            self._starved_since_s = math.inf
            self._fetch_bytes_max = 2 * self._fetch_bytes_max if self._fetch_bytes_max < FETCH_BYTES_MAX else None


def pace(connection: Any) -> None:
    """Gives an open aiokafka connection a `Pacer`, unless it has one."""
    if not hasattr(connection, "pacer"):
        connection.pacer = Pacer(connection)
        aiokafka_internals.CONNECTION_SEND_PATCHES.add(connection, "pacing", connection.pacer.send)


def get_pacer(client: Any, node_id: int) -> Pacer | None:
    """The pacer of the connection on which an aiokafka client produces to a broker; None if it has leased none."""
    return getattr(aiokafka_internals.get_data_connection(client, node_id), "pacer", None)


def list_pacers(client: Any) -> list[Pacer]:
    """The pacers of all leased connections of an aiokafka client. Another thread may call this."""
    connections = aiokafka_internals.list_connections(client)
    return [connection.pacer for connection in connections if hasattr(connection, "pacer")]


def is_transferring(client: Any) -> bool:
    """Whether a request of an aiokafka client waits for a quota or a slow connection, and advances."""
    return any(pacer.is_active for pacer in list_pacers(client))


@contextlib.asynccontextmanager
async def timeout(client: Any, timeout_s: float) -> AsyncIterator[None]:
    """As `asyncio.timeout`, for requests of an aiokafka client. The time starts again if `is_transferring` at its end.

    That happens at most `EXTENSIONS_MAX` times, because a quota also delays retries that cannot succeed.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def expire(extension_count: int) -> None:
        nonlocal timer
        if extension_count < EXTENSIONS_MAX and is_transferring(client):
            timer = loop.call_later(max(timeout_s, CHECK_INTERVAL_S), expire, extension_count + 1)
        else:
            scope.reschedule(loop.time())

    async with asyncio.timeout(None) as scope:
        timer = loop.call_later(timeout_s, expire, 0)
        try:
            yield
        finally:
            timer.cancel()


def compute_delay_s(client: Any) -> float:
    """Seconds until no connection of an aiokafka client is throttled."""
    now_s = asyncio.get_running_loop().time()
    return max((max(0.0, pacer.throttled_until_s - now_s) for pacer in list_pacers(client)), default=0.0)
