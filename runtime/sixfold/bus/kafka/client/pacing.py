"""Paces the requests of a connection: waits while the broker throttles it, and counts timeouts from the last progress.

A broker whose quota is exceeded responds at once, names a delay in `throttle_time_ms`, and ignores the connection for
that long (KIP-219). A request is sent again after its timeout, so with a fixed timeout, one that needs longer because
of a quota or of its size would never finish.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable
from typing import Any

import structlog

from sixfold.bus.kafka.client import aiokafka_internals
from sixfold.bus.kafka.client.raw_protocol import FetchRequest, ProduceRequest, get_wait_ms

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
_QUOTAS: dict[type, str] = {ProduceRequest: "producer_byte_rate or ", FetchRequest: "consumer_byte_rate or "}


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
    """Follows the requests of one connection to the broker at `address`. Times are those of the event loop."""

    def __init__(self, address: str) -> None:
        self._address = address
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

    @property
    def progress_s(self) -> float:
        """The timeout of a request counts from this time, unless it was sent later."""
        return max(self._responded_s, self.throttled_until_s, self.active_s)

    def on_request(self, request: object, now_s: float) -> None:
        """Call it before `request` is encoded. Under a quota, it makes a fetch smaller."""
        if isinstance(request, FetchRequest) and self._fetch_bytes_max is not None:
            request.bytes_max = min(request.bytes_max, self._fetch_bytes_max)
        elif isinstance(request, ProduceRequest) and not self._is_upload_fast:
            self._uploading_until_s = now_s + sum(map(len, request.batches.values())) / UPLOAD_BYTES_PER_S_MIN

    def check(self, request: object, sent_s: float, received_bytes: int) -> None:
        """Call it every `CHECK_INTERVAL_S` while `request` waits. `received_bytes` of its response have arrived."""
        now_s = self._loop.time()
        if received_bytes and received_bytes != self._received_bytes:
            self._receiving_s = now_s
        self._received_bytes = received_bytes
        late_s = sent_s + get_wait_ms(request) / 1000 + CHECK_INTERVAL_S / 4
        if now_s >= late_s and self.received_s <= max(sent_s, now_s - CHECK_INTERVAL_S):
            self.on_stall()

    def on_response(self, request: object, response: Any, sent_s: float) -> None:
        self._responded_s = now_s = self._loop.time()
        delay_s = getattr(response, "throttle_time_ms", 0) / 1000
        if delay_s > 0:
            self.throttled_until_s = now_s + delay_s
            THROTTLING.add(request, self._address, delay_s, now_s)
        if isinstance(request, ProduceRequest):
            self._starved_since_s = math.inf  # that was an earlier client of the connection
            self._uploading_until_s = -math.inf
            self._is_upload_fast = now_s - sent_s < CHECK_INTERVAL_S / 4
        elif (delay_s > 0 or self._fetch_bytes_max is not None) and isinstance(request, FetchRequest):
            self._resize_fetches(is_dropped=delay_s > 0 and not response.partitions, now_s=now_s)

    def _resize_fetches(self, *, is_dropped: bool, now_s: float) -> None:
        if is_dropped:
            self._starved_since_s = min(self._starved_since_s, now_s)
            self._fetch_bytes_max = max(FETCH_BYTES_MIN, (self._fetch_bytes_max or FETCH_BYTES_MAX) // 4)
        elif self._fetch_bytes_max is not None:
            self._starved_since_s = math.inf
            self._fetch_bytes_max = 2 * self._fetch_bytes_max if self._fetch_bytes_max < FETCH_BYTES_MAX else None


def get_pacer(network: Any, node_id: int) -> Pacer | None:
    """The pacer of the connection on which a network client produces to a broker; None if it has leased none."""
    return getattr(aiokafka_internals.get_data_connection(network, node_id), "pacer", None)


def list_pacers(client: Any) -> list[Pacer]:
    """The pacers of all leased connections of an aiokafka client. Another thread may call this."""
    return [connection.pacer for connection in aiokafka_internals.list_connections(client)]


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
