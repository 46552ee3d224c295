"""Shares the connections to one broker among all clients of a bus. A client leases one for the time of its requests.

A broker handles one request of a connection at a time, so a connection serves one client at a time. These rules keep
what a client had from a connection of its own:

- Its requests keep their order. A lease ends with the last response, also if the caller was cancelled.
- A quota slows down the client that has exceeded it. A lease lasts while its connection is throttled.
- A heartbeat never waits behind a fetch or a rebalance. One connection is kept free of such requests.

Times are those of the event loop.
"""

from __future__ import annotations

import asyncio
import enum
import functools
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from aiokafka import errors as kafka
from aiokafka.conn import CloseReason
from aiokafka.protocol.admin import DescribeConfigsRequest
from aiokafka.protocol.coordination import FindCoordinatorRequest
from aiokafka.protocol.group import HeartbeatRequest, JoinGroupRequest, SyncGroupRequest
from aiokafka.protocol.metadata import MetadataRequest

from sixfold.bus.kafka.client.raw_protocol import FetchRequest, get_wait_ms

IDLE_TIMEOUT_S = 15.0
"""A connection is closed after this time without a request, except for the last free one."""
LAST_IDLE_TIMEOUT_S = 540.0
"""A minute less than the brokers' default of `connections.max.idle.ms`."""
CONNECT_DELAY_S = 0.02
"""Periodic requests of all kinds start at the same moments. They wait this long for each other's connection."""
CONNECT_BACKOFF_S = 0.25
CONNECTING_MAX = 4
EXHAUSTED_S = 30.0
EXHAUSTED_WAIT_MS = 100
"""For `EXHAUSTED_S` after a failed attempt to connect, fetches wait only this long, so that they can take turns."""


class RequestKind(enum.Enum):
    """How long a request occupies a connection, and whether an event waits for it."""

    BACKGROUND = enum.auto()
    FOREGROUND = enum.auto()
    BLOCKING = enum.auto()
    """The broker delays its response until records arrive, or until other members have joined."""


CONCURRENCY_MAX = {RequestKind.BACKGROUND: 1, RequestKind.FOREGROUND: 8, RequestKind.BLOCKING: math.inf}
QUEUE_DELAY_S_MAX = {RequestKind.BACKGROUND: 0.5, RequestKind.FOREGROUND: 0.1, RequestKind.BLOCKING: math.inf}
"""`CONCURRENCY_MAX` does not apply to a request that has waited or run for this long."""
_KINDS = {
    DescribeConfigsRequest.API_KEY: RequestKind.BACKGROUND,
    FindCoordinatorRequest.API_KEY: RequestKind.BACKGROUND,
    HeartbeatRequest.API_KEY: RequestKind.BACKGROUND,
    MetadataRequest.API_KEY: RequestKind.BACKGROUND,
    JoinGroupRequest.API_KEY: RequestKind.BLOCKING,
    SyncGroupRequest.API_KEY: RequestKind.BLOCKING,
}
_FAILURES = (CloseReason.CONNECTION_BROKEN, CloseReason.CONNECTION_TIMEOUT)


def _classify(request: Any) -> RequestKind:
    if get_wait_ms(request):
        return RequestKind.BLOCKING
    return _KINDS.get(request.API_KEY, RequestKind.FOREGROUND)


@dataclass(eq=False, slots=True)
class Lease:
    """The exclusive use of a connection. `connection` is None before and after that."""

    kind: RequestKind
    since_s: float
    """When it was requested, and later when it was granted."""
    granted: asyncio.Future[None]
    connection: Any = None
    in_flight: int = 0


class ConnectionPool:
    """The connections of a bus to one address. They close with their last client."""

    def __init__(self, connect: Callable[..., Coroutine[Any, Any, Any]], timeout_s: float) -> None:
        """`connect(on_close=…)` opens a `BrokerConnection`. A request waits at most `timeout_s` for one."""
        self.clients: set[VirtualConnection] = set()
        self._connect = connect
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._used_s: dict[Any, float] = {}
        """The open connections, and when they were last used. The oldest are used first, so that the others can close."""
        self._leases: dict[Any, Lease] = {}
        self._queue: list[Lease] = []
        self._connecting: set[asyncio.Task[None]] = set()
        self._connect_after_s = -math.inf
        self._connect_error = ""
        self._dispatch_timer: asyncio.TimerHandle | None = None
        self._eviction_timer: asyncio.TimerHandle | None = None

    @property
    def size(self) -> int:
        """The number of open connections."""
        return len(self._used_s)

    @property
    def received_s(self) -> float:
        """When the broker last sent something on a connection that is still open."""
        return max((connection.pacer.received_s for connection in self._used_s), default=-math.inf)

    @property
    def is_exhausted(self) -> bool:
        """Whether no further connection can be opened, such as at a broker's limit, or after a change of the password."""
        return bool(self._connect_error) and self._loop.time() < self._connect_after_s + EXHAUSTED_S

    async def acquire(self, kind: RequestKind) -> Lease:
        """Waits for a connection. Raises KafkaConnectionError."""
        lease = Lease(kind, self._loop.time(), self._loop.create_future())
        self._queue.append(lease)
        self._dispatch()
        try:
            await lease.granted
        except asyncio.CancelledError:
            self.release(lease)
            raise
        if lease.connection is None:
            raise kafka.KafkaConnectionError(self._connect_error or "found no open and free connection to the broker")
        return lease

    def release(self, lease: Lease) -> None:
        """Ends a lease that has no request in flight, as soon as its connection is neither throttled nor slow."""
        connection = lease.connection
        if connection is None or lease.in_flight:
            return
        now_s = self._loop.time()
        if (remaining_s := connection.pacer.slow_until_s - now_s) > 0:
            self._loop.call_later(max(remaining_s, CONNECT_DELAY_S), self.release, lease)
            return
        lease.connection = None
        del self._leases[connection]
        self._used_s[connection] = now_s
        self._dispatch()

    def disconnect(self) -> list[asyncio.Future[Any]]:
        """Closes all connections, and fails all requests. Returns futures for the end of that."""
        self._fail_queue()
        tasks, self._connecting = self._connecting, set()
        for pending in (*tasks, self._dispatch_timer, self._eviction_timer):
            if pending is not None:
                pending.cancel()
        self._dispatch_timer = self._eviction_timer = None
        return [*tasks, *(connection.close(CloseReason.SHUTDOWN) for connection in list(self._used_s))]

    def _list_free(self) -> list[Any]:
        return [connection for connection in self._used_s if connection not in self._leases]

    def _dispatch(self) -> None:
        """Grants leases in the order of their requests, and opens the connections that are missing for that."""
        if not self._queue:
            return
        now_s = self._loop.time()
        free = self._list_free()
        running = Counter(
            lease.kind for lease in self._leases.values() if now_s - lease.since_s < QUEUE_DELAY_S_MAX[lease.kind]
        )
        short_kinds = running.keys() - {RequestKind.BLOCKING}
        blocking_max = max(self.size - 1, 1 if self.is_exhausted else 0)
        missing = 0
        for lease in self._queue:
            kind = lease.kind
            waited_s = now_s - lease.since_s
            if lease.granted.done() or (running[kind] >= CONCURRENCY_MAX[kind] and waited_s < QUEUE_DELAY_S_MAX[kind]):
                continue
            running[kind] += 1
            needs_another = kind is RequestKind.BLOCKING and running[kind] > blocking_max
            if free and not needs_another:
                self._grant(lease, free.pop(0))
            elif waited_s >= self._timeout_s:
                lease.granted.set_result(None)
            elif needs_another or waited_s >= CONNECT_DELAY_S or short_kinds <= {kind}:
                missing += 1
        self._queue = [lease for lease in self._queue if not lease.granted.done()]
        self._grow(missing)
        if self._queue and self._dispatch_timer is None:
            self._dispatch_timer = self._loop.call_later(CONNECT_DELAY_S, self._on_dispatch_timer)

    def _on_dispatch_timer(self) -> None:
        self._dispatch_timer = None
        self._dispatch()

    def _grant(self, lease: Lease, connection: Any) -> None:
        self._leases[connection] = lease
        lease.connection = connection
        lease.since_s = self._loop.time()
        lease.granted.set_result(None)

    def _fail_queue(self) -> None:
        queue, self._queue = self._queue, []
        for lease in queue:
            if not lease.granted.done():
                lease.granted.set_result(None)

    def _grow(self, count: int) -> None:
        if self.size and self._loop.time() < self._connect_after_s:
            return
        limit = CONNECTING_MAX if self.size and not self._connect_error else 1
        while len(self._connecting) < min(count, limit):
            task = self._loop.create_task(self._open(), name="connect")
            task.add_done_callback(self._on_connect_done)
            self._connecting.add(task)

    async def _open(self) -> None:
        connection = await self._connect(on_close=self._on_closed)
        if not connection.connected() or asyncio.current_task() not in self._connecting:
            connection.close()
            raise kafka.KafkaConnectionError("the new connection was closed")
        self._used_s[connection] = self._loop.time()
        if self._eviction_timer is None:
            self._evict_idle()

    def _on_connect_done(self, task: asyncio.Task[None]) -> None:
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if task not in self._connecting:
            return
        self._connecting.remove(task)
        self._connect_error = "" if error is None else f"cannot connect: {error!r}"
        if error is not None:
            self._connect_after_s = self._loop.time() + CONNECT_BACKOFF_S
            if not self.size:
                self._fail_queue()
        self._dispatch()

    def _on_closed(self, connection: Any, reason: CloseReason | None) -> None:
        if self._used_s.pop(connection, None) is None:
            return
        if (lease := self._leases.pop(connection, None)) is not None:
            lease.connection = None
        if reason == CloseReason.CONNECTION_TIMEOUT and lease is not None and self.received_s <= lease.since_s:
            for other in self._list_free():  # otherwise each silent connection would cost another timeout
                other.close()
        if reason in _FAILURES and not self.size:
            for client in self.clients:
                client.on_failure()

    def _evict_idle(self) -> None:
        now_s = self._loop.time()
        for index, connection in enumerate(self._list_free()):
            timeout_s = IDLE_TIMEOUT_S if index and not self.is_exhausted else LAST_IDLE_TIMEOUT_S
            if now_s - self._used_s[connection] >= timeout_s:
                connection.close(CloseReason.IDLE_DROP)
        self._eviction_timer = self._loop.call_later(IDLE_TIMEOUT_S / 3, self._evict_idle) if self.size else None


class VirtualConnection:
    """What an aiokafka client uses in place of its own connection. It has the same methods.

    Fetches change nothing and need no order, so they have their own lease, and do not delay the other requests.
    """

    def __init__(self, pool: ConnectionPool, host: str, port: int, on_failure: Callable[[], object]) -> None:
        """`on_failure` is called when a request of this client or the pool's last connection fails."""
        self.host = host
        self.port = port
        self.on_failure = on_failure
        self._pool = pool
        self._lock = asyncio.Lock()
        self._lease: Lease | None = None
        self._fetch_lease: Lease | None = None
        pool.clients.add(self)

    async def connect(self) -> None:
        """Waits until the pool has a connection. Raises KafkaConnectionError, and is closed then."""
        try:
            if not self._pool.size:
                self._pool.release(await self._pool.acquire(RequestKind.BACKGROUND))
        except BaseException:
            self.close()
            raise

    def connected(self) -> bool:
        """Whether this client can expect to reach the broker."""
        return self in self._pool.clients and (self._pool.size > 0 or self._lock.locked())

    def list_leased(self) -> list[Any]:
        """Returns the connections that this client uses now. Another thread may call this."""
        connections = [lease.connection for lease in (self._lease, self._fetch_lease) if lease is not None]
        return [connection for connection in connections if connection is not None]

    async def send(self, request: Any, *, expect_response: bool = True) -> Any:
        """Sends `request`, and returns its response. Raises KafkaError and TimeoutError."""
        assert expect_response
        kind = _classify(request)
        if isinstance(request, FetchRequest):
            lease = self._fetch_lease
            if lease is None or lease.connection is None or lease.in_flight:
                lease = self._fetch_lease = await self._acquire(kind)
            if self._pool.is_exhausted:
                request.wait_ms = min(request.wait_ms, EXHAUSTED_WAIT_MS)
            responding = await self._write(lease, request, kind)
        else:
            async with self._lock:
                lease = self._lease
                if lease is None or lease.connection is None:
                    lease = self._lease = await self._acquire(kind)
                responding = await self._write(lease, request, kind)
        return await responding

    async def _write(self, lease: Lease, request: Any, kind: RequestKind) -> Awaitable[Any]:
        """Writes `request` as soon as a quota allows it. Returns the future of the response."""
        connection = lease.connection
        lease.in_flight += 1
        if kind is RequestKind.BLOCKING:
            lease.kind = kind
        try:
            await connection.wait_for_quota()
            responding: Awaitable[Any] = connection.send(request, functools.partial(self._on_done, lease))
        except BaseException:
            lease.in_flight -= 1
            self._pool.release(lease)
            raise
        return responding

    async def _acquire(self, kind: RequestKind) -> Lease:
        if self in self._pool.clients:
            lease = await self._pool.acquire(kind)
            if self in self._pool.clients:
                return lease
            self._pool.release(lease)
        raise kafka.KafkaConnectionError(f"the connection to {self.host}:{self.port} is closed")

    def _on_done(self, lease: Lease, error: BaseException | None) -> None:
        lease.in_flight -= 1
        if error is not None and self in self._pool.clients:
            self.on_failure()
        self._pool.release(lease)

    def close(self, reason: CloseReason | None = None) -> asyncio.Future[Any]:
        """Fails this client's requests. At a shutdown, a fetch runs to its end, so that its connection can be used again."""
        closing = []
        if self in self._pool.clients:
            self._pool.clients.remove(self)
            for lease in (self._lease, None if reason == CloseReason.SHUTDOWN else self._fetch_lease):
                if lease is not None and lease.connection is not None and lease.in_flight:
                    closing.append(lease.connection.close(reason))
            if reason in _FAILURES:
                self.on_failure()
            self._lease = self._fetch_lease = None
            if not self._pool.clients:
                closing += self._pool.disconnect()
        return asyncio.gather(*closing, return_exceptions=True)
