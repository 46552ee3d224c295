"""A database's three addresses: the primary, the replicas, and the binlog server.

The endpoint forwards TCP connections, and MariaDB handles TLS and logins. It stores nothing, so any number of endpoints
can run.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import ipaddress
import socket
import struct
from collections.abc import Callable
from typing import Literal, cast

import structlog

from sixfold.concurrency.tasks import cancel_and_wait, race, shield
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined, DatabaseServerReported
from sixfold_functions.mysql import election, topics
from sixfold_functions.mysql.endpoint import connection_ids, proxy_protocol
from sixfold_functions.mysql.engine import engine
from sixfold_functions.mysql.replication import cancelled_commits, protocol

EndpointKind = Literal["primary", "replicas", "binlog"]
KINDS: tuple[EndpointKind, ...] = ("primary", "replicas", "binlog")
"""The three addresses, in the order of their ports."""
WAIT_S = 10.0
"""How long a new connection waits for a server. This hides a failover from the client."""
CONNECT_S = 1.0
RETRY_S = 0.05
LAG_MS_MAX = 5000
"""A replica with more lag gets no new connections."""
OPEN_LAG_MS_MAX = 15_000
"""A replica with more lag also loses its open connections. The limit is higher, so that a short delay closes none."""
REPORT_GAP_S_MAX = 0.5
"""A longer time without any report counts as this much silence, because the bus may be down."""
REJOIN_S_MAX = 3.0
ISOLATION_CHECK_S = 1.0
CONNECTIONS_MAX = 4000
KEEPALIVE_IDLE_S = 60
UNREACHABLE_S = 120
"""A connection ends if its peer is unreachable, or accepts no data, for this time. MariaDB then releases its locks."""
ER_CON_COUNT = 1040
Address = tuple[str, int]


class Routes:
    """Decides from the servers' reports where connections go. Does no I/O."""

    def __init__(self, silence_s: float) -> None:
        self._silence_s = silence_s
        self._reports: dict[str, tuple[DatabaseServerReported, float]] = {}
        self._epoch = 0
        self._last_report_s = 0.0
        self._reporting_s = 0.0
        """A clock that runs only while reports arrive."""
        self._trusted_from_s = 0.0
        """When that clock ends the last isolation."""

    def is_isolated(self, now_s: float) -> bool:
        """Whether the known primary may have been replaced unnoticed, because no reports have arrived for long.

        This lasts until each running server has had the time to report again, because the first reports may be old.
        """
        is_silent = bool(self._reports) and now_s - self._last_report_s > election.ISOLATION_S
        return is_silent or self._reporting_s < self._trusted_from_s

    def on_status(self, report: DatabaseServerReported, now_s: float) -> None:
        """Stores a server's status report, and forgets the servers that have been silent too long, except the primary.

        Servers are forgotten only here, so all routes stay while the bus is down.
        """
        if self._reports and now_s - self._last_report_s > election.ISOLATION_S:
            self._trusted_from_s = self._reporting_s + min(self._silence_s, REJOIN_S_MAX)
        self._reporting_s += min(now_s - self._last_report_s, REPORT_GAP_S_MAX)
        self._last_report_s = now_s
        self._reports[report.server] = report, self._reporting_s
        self._epoch = max(self._epoch, report.epoch)
        self._reports = {
            server: (server_report, received_at_s)
            for server, (server_report, received_at_s) in self._reports.items()
            if self._reporting_s - received_at_s <= self._silence_s
            or (server_report.role == election.PRIMARY and server_report.epoch == self._epoch)
        }

    def is_deposed(self, server: str) -> bool:
        """Whether `server` is no longer the primary: it has another role, or a newer writer took over the volume."""
        report = self._reports[server][0] if server in self._reports else None
        return report is None or report.role != election.PRIMARY or report.epoch < self._epoch

    def should_close(self, kind: EndpointKind, server: str) -> bool:
        """Whether open connections of `kind` to `server` must end, so that their clients connect to a better server."""
        if kind == "primary":
            return self.is_deposed(server)  # their commits would wait forever
        if kind == "binlog":
            return False
        report = self._reports[server][0] if server in self._reports else None
        is_replica = report is not None and report.role in (election.REPLICA, election.UNVERIFIED)
        if report is not None and is_replica and report.lag_ms <= OPEN_LAG_MS_MAX:
            return False
        targets = self.targets(kind)
        return bool(targets) and server not in targets

    def describe(self, server: str) -> str:
        """Returns what is known of `server`, for the log."""
        if server not in self._reports:
            return f"silent for over {self._silence_s:g} s"
        report, _ = self._reports[server]
        return f"{report.role}, {report.lag_ms:,} ms behind"

    def get_binlog_address(self, server: str) -> Address:
        """Returns the address of the binlog server of `server`, which must not be deposed."""
        report, _ = self._reports[server]
        return report.host, report.binlog_port

    def get_proxy_networks(self, server: str) -> list[str]:
        """Returns the networks from which `server` accepts PROXY headers."""
        return self._reports[server][0].proxy_networks if server in self._reports else []

    def targets(self, kind: EndpointKind) -> dict[str, Address]:
        """Returns the servers that can accept a new connection of `kind`, with their addresses.

        Connections for reading go to the primary if no replica is suitable.
        """
        reports = [report for report, _ in self._reports.values() if not report.needs_bootstrap]
        candidates = [server_report for server_report in reports if not self.is_deposed(server_report.server)]
        if kind != "primary":
            replicas = [
                server_report
                for server_report in reports
                if server_report.role == election.REPLICA
                and server_report.lag_ms <= LAG_MS_MAX
                and not server_report.disk_problem
            ]
            candidates = (
                replicas
                or candidates
                or [server_report for server_report in reports if server_report.role == election.PROMOTING]
            )
        return {
            server_report.server: (
                server_report.host,
                server_report.binlog_port if kind == "binlog" else server_report.port,
            )
            for server_report in candidates
        }


class _ProxySocket(asyncio.Protocol):
    """One of the two sockets of a forwarded connection. It writes what it receives to the other one."""

    def __init__(self, on_connected: Callable[[_ProxySocket], None] = lambda _: None) -> None:
        self.other: asyncio.Transport | None = None
        self.closed = asyncio.get_running_loop().create_future()
        self.login_filter: proxy_protocol.LoginFilter | None = None
        self._on_connected = on_connected
        self._read_time_s = asyncio.get_running_loop().time
        self.received_s = self._read_time_s()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        with contextlib.suppress(OSError):  # the peer has already gone
            connection = transport.get_extra_info("socket")
            platform.set_keepalive(connection, idle_s=KEEPALIVE_IDLE_S, timeout_s=UNREACHABLE_S)
            # With TLS, MariaDB's C library reports a failed write as error 2006, after which pools connect again. For
            # a failed read it reports 2026.
            platform.reset_after_close(connection)
        self._on_connected(self)

    def join(self, other: _ProxySocket) -> None:
        self.other = other.transport
        other.other = self.transport

    def data_received(self, data: bytes) -> None:
        if self.other is None:
            self.transport.abort()  # in MySQL's protocol the server speaks first
            return
        self.received_s = self._read_time_s()
        if self.login_filter is not None and not self.login_filter.is_finished:
            try:
                data = self.login_filter.add(data)
            except ValueError:
                self.transport.abort()
                return
        if not self.other.is_closing():
            self.other.write(data)

    def pause_writing(self) -> None:
        if self.other is not None:
            self.other.pause_reading()

    def resume_writing(self) -> None:
        if self.other is not None and not self.other.is_closing():
            self.other.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        if self.other is not None:
            self.other.close()
        if not self.closed.done():
            self.closed.set_result(None)


class _ServerSocket(_ProxySocket):
    """The socket to a server. It keeps the server's greeting until a client is joined, and can hold a slow response."""

    def __init__(self) -> None:
        super().__init__()
        self.greeting = b""
        self.greeted = asyncio.get_running_loop().create_future()
        self.should_hold: Callable[[_ServerSocket], bool] = lambda _: False
        """Is called for a slow response. If it returns True, `release` must follow."""
        self._client: _ProxySocket | None = None
        self._held = b""

    def data_received(self, data: bytes) -> None:
        if self._client is not None:
            now_s = self._read_time_s()
            silence_s = now_s - max(self.received_s, self._client.received_s)
            if self._held or (silence_s >= cancelled_commits.SLOW_S and self.should_hold(self)):
                self._held += data
                self.received_s = now_s
                self.transport.pause_reading()
            else:
                super().data_received(data)
            return
        self.greeting += data
        is_complete = len(self.greeting) >= 4 + int.from_bytes(self.greeting[:3], "little")
        if is_complete and not self.greeted.done():
            self.greeted.set_result(None)

    def join(self, other: _ProxySocket) -> None:
        super().join(other)
        self._client = other
        super().data_received(self.greeting)
        if self.closed.done():  # it has sent an error instead of a greeting
            other.transport.close()

    def release(self, *, is_durable: bool) -> None:
        """Passes the held response on, or closes the connection, so that the client knows no outcome."""
        held, self._held = self._held, b""
        if not is_durable:
            self.transport.abort()
        elif not self.transport.is_closing():
            received_s = self.received_s
            self.transport.resume_reading()
            super().data_received(held)
            self.received_s = received_s  # the next response may have come during the confirmation


class Endpoint:
    """A TCP proxy that listens on the three ports of `database` at `host`, and forwards connections to its servers."""

    def __init__(self, process: Process, database: DatabaseDefined, host: str) -> None:
        self._process = process
        self._database = database
        self._host = host
        self._routes = Routes(2 * database.failover_ms / 1000)
        self._listeners: dict[EndpointKind, asyncio.Server] = {}
        self._tasks: dict[asyncio.Task[None], EndpointKind] = {}
        self._clients: dict[tuple[EndpointKind, str], set[_ProxySocket]] = collections.defaultdict(set)
        """Connected clients by their address and their server."""
        self._counts: collections.Counter[str] = collections.Counter()
        self._ids = connection_ids.Reservations()
        self._held: dict[str, list[_ServerSocket]] = {}
        """For each server that is being asked about its cancelled commits, the sockets that wait for the next question."""
        self._confirmations: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Serves until cancelled. Raises EngineError if a port is in use."""
        try:
            for kind in KINDS:
                await self._listen(kind)
            self._process.ready()
            await race(self._follow_reports(), self._watch_isolation())
        finally:
            for listener in self._listeners.values():
                listener.close()
            await cancel_and_wait(*self._tasks, *self._confirmations)

    async def _listen(self, kind: EndpointKind) -> None:
        accept = functools.partial(_ProxySocket, functools.partial(self._accept, kind))
        listener = engine.listen(self._host, self._database.port + KINDS.index(kind))
        self._listeners[kind] = await asyncio.get_running_loop().create_server(accept, sock=listener, backlog=1024)

    async def _follow_reports(self) -> None:
        async for event in topics.follow_servers(self._process, self._database.name):
            if isinstance(event, DatabaseServerReported):
                self._routes.on_status(event, self._process.clock.monotonic())
                self._close_misrouted()

    async def _watch_isolation(self) -> None:
        """Closes the primary's port during an isolation. After an error packet, a client would try no other address."""
        clock = self._process.clock
        logger = structlog.get_logger().bind(database=self._database.name)
        while True:
            await clock.sleep(ISOLATION_CHECK_S)
            is_isolated = self._routes.is_isolated(clock.monotonic())
            if is_isolated and "primary" in self._listeners:
                logger.warning("no server reports; closing the primary's port", action="mysql.endpoint.isolated")
                self._listeners.pop("primary").close()
                await cancel_and_wait(*(task for task, kind in self._tasks.items() if kind == "primary"))
            elif not is_isolated and "primary" not in self._listeners:
                logger.info("servers report again; opening the primary's port", action="mysql.endpoint.rejoined")
                await self._listen("primary")

    def _close_misrouted(self) -> None:
        for (kind, server), clients in self._clients.items():
            if clients and self._routes.should_close(kind, server):
                structlog.get_logger().info(
                    "closing connections, because their server no longer suits them",
                    action="mysql.endpoint.rerouted",
                    database=self._database.name,
                    server=server,
                    state=self._routes.describe(server),
                    kind=kind,
                    connections=len(clients),
                )
                for client in clients:
                    client.transport.abort()

    def _accept(self, kind: EndpointKind, client: _ProxySocket) -> None:
        if len(self._tasks) >= CONNECTIONS_MAX:
            _reject(client, f"expected at most {CONNECTIONS_MAX} connections; close some")
            return
        task = asyncio.create_task(self._forward(client, kind))
        self._tasks[task] = kind
        task.add_done_callback(self._tasks.pop)

    async def _forward(self, client: _ProxySocket, kind: EndpointKind) -> None:
        clock = self._process.clock
        name = self._database.name
        deadline_s = clock.monotonic() + WAIT_S
        try:
            while clock.monotonic() < deadline_s and not client.closed.done():
                targets = self._routes.targets(kind)
                for server in sorted(targets, key=self._counts.__getitem__):
                    if await self._forward_to(client, kind, server, targets[server]):
                        return
                await clock.sleep(RETRY_S)
            _reject(
                client, f"no server of database {name} is ready after {WAIT_S:g} s; see: sixfold mysql status {name}"
            )
        except asyncio.CancelledError:
            client.transport.abort()
            raise

    async def _forward_to(self, client: _ProxySocket, kind: EndpointKind, server: str, address: Address) -> bool:
        """Forwards data between `client` and `server` until one closes. Returns False if `server` is unreachable."""
        clock = self._process.clock
        self._counts[server] += 1
        try:
            while not client.closed.done():
                short_ids = self._ids.list_short_ids(server)
                async with asyncio.timeout(CONNECT_S):
                    upstream = await _connect(address)
                with contextlib.closing(upstream.transport):
                    await self._wait_for_greeting(client, upstream, kind, server)
                    if not upstream.greeted.done():
                        return client.closed.done()
                    connection_id = None if kind == "binlog" else connection_ids.parse_greeting(upstream.greeting)
                    self._ids.release(short_ids, connection_id)
                    if self._ids.is_reserved(connection_id, clock.monotonic()):
                        continue  # the server's next connection has a higher id
                    with self._ids.reserve(server, connection_id, clock.monotonic):
                        self._join(client, upstream, kind, server)
                        await shield(client.closed)
        except OSError:
            return False
        finally:
            self._counts[server] -= 1
            self._clients[kind, server].discard(client)
        return True

    async def _wait_for_greeting(
        self, client: _ProxySocket, upstream: _ServerSocket, kind: EndpointKind, server: str
    ) -> None:
        """Also returns if a side closes, or if `server` is replaced. The kernel accepts connections for a hung MariaDB."""
        outcomes = (upstream.greeted, upstream.closed, client.closed)
        while True:
            done, _ = await asyncio.wait(outcomes, timeout=RETRY_S, return_when=asyncio.FIRST_COMPLETED)
            if done or self._routes.should_close(kind, server):
                return

    def _join(self, client: _ProxySocket, upstream: _ServerSocket, kind: EndpointKind, server: str) -> None:
        peer, own_address = map(client.transport.get_extra_info, ("peername", "sockname"))
        source = upstream.transport.get_extra_info("sockname")
        if peer is None or own_address is None:
            client.transport.abort()  # the client has gone
            return
        networks = self._routes.get_proxy_networks(server)
        is_open = not upstream.transport.is_closing()
        if kind != "binlog" and is_open and proxy_protocol.is_trusted(source[0], networks):
            upstream.transport.write(proxy_protocol.build_header(peer, own_address))
            client.login_filter = proxy_protocol.LoginFilter()
        if kind != "binlog":
            upstream.should_hold = functools.partial(self._hold, server)
        upstream.join(client)
        self._clients[kind, server].add(client)

    def _hold(self, server: str, upstream: _ServerSocket) -> bool:
        """Holds a slow response if `server` is the primary. See `cancelled_commits`."""
        if self._routes.is_deposed(server):
            return False
        if server not in self._held:
            self._held[server] = []
            task = asyncio.create_task(self._confirm_held(server, self._routes.get_binlog_address(server)))
            self._confirmations.add(task)
            task.add_done_callback(self._confirmations.discard)
        self._held[server].append(upstream)
        return True

    async def _confirm_held(self, server: str, address: Address) -> None:
        while sockets := self._held[server]:
            self._held[server] = []
            is_durable = await _confirm_durability(address)
            for upstream in sockets:
                upstream.release(is_durable=is_durable)
        del self._held[server]


async def _confirm_durability(address: Address) -> bool:
    """Returns True as soon as the binlog server at `address` confirms that all cancelled commits are durable."""
    with contextlib.suppress(OSError):
        async with asyncio.timeout(WAIT_S):
            upstream = await _connect(address)
            with contextlib.closing(upstream.transport):
                await asyncio.wait((upstream.greeted, upstream.closed), return_when=asyncio.FIRST_COMPLETED)
                return connection_ids.parse_greeting(upstream.greeting) == cancelled_commits.CONFIRMED
    return False


async def _connect(address: Address) -> _ServerSocket:
    """Connects to a server; to one on this machine from the address that it trusts. Raises OSError."""
    loop = asyncio.get_running_loop()
    (host, port) = address
    try:
        ipaddress.ip_address(host)
    except ValueError:
        host = str((await loop.getaddrinfo(host, port, family=socket.AF_INET))[0][4][0])  # as in `engine.listen`
    source = proxy_protocol.choose_source(host)
    _, upstream = await loop.create_connection(_ServerSocket, host, port, local_addr=source)
    return upstream


def _reject(client: _ProxySocket, message: str) -> None:
    if not client.transport.is_closing():
        # Before the greeting, an error packet has no SQL state.
        client.transport.write(
            protocol.build_packet(struct.pack("<BH", protocol.ERR, ER_CON_COUNT) + message.encode(), 0)
        )
        client.transport.close()
