"""Opens every connection of a bus to Kafka, so that all its clients recover in the same way.

Each connection uses the current credentials, and must lead to the cluster of the first one. A client that reaches no
broker gets their new addresses from the bootstrap servers (KIP-899). aiokafka alone reads both only once, and never
compares cluster ids.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import structlog
from aiokafka import conn
from aiokafka import errors as kafka
from aiokafka.protocol.metadata import MetadataRequest

from sixfold.bus.base import BusUnavailableError, ClusterChangedError
from sixfold.bus.kafka.client import aiokafka_internals, api_versions, auth, client_lifecycle
from sixfold.bus.kafka.client.broker_connection import BrokerConnection, OnClose
from sixfold.bus.kafka.client.pool import ConnectionPool, VirtualConnection
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.client.silent_brokers import SilentBrokerDetector
from sixfold.concurrency.repeat_filter import RepeatFilter
from sixfold.machine import clock as clocks

RECONNECT_BACKOFF_S = 0.25
"""Wait after a failed connection while a client has none to any broker, and after a rejected login. `retry_backoff_ms`
is short to keep latency low. With that alone, a few processes would use up the CPU time that a broker needs to start."""
REBOOTSTRAP_INTERVAL_S = 1.0
"""Minimum time between two requests to the bootstrap servers for new addresses, for all clients of a bus together."""
OUTAGE_AFTER_S = 5.0
"""Kafka counts as unreachable after connections have failed for this long. A change of leaders takes less."""
SHARED_BOOTSTRAP_TIMEOUT_S = 2.0
"""A new client asks the bootstrap servers for the brokers, if an open connection has not named them within this time."""
CLIENT_ID = "sixfold"
CONNECTION_ERRORS = (kafka.KafkaError, OSError, TimeoutError)


class _OtherClusterError(kafka.KafkaConnectionError):  # type: ignore[misc]  # aiokafka has no types
    """An address leads to a broker of another cluster. aiokafka treats this as a failed connection."""


class _Opened(NamedTuple):
    """A new connection, and the broker's Metadata response without topics."""

    connection: BrokerConnection
    metadata: Any


class Connector:
    """Connects the clients of one bus to the cluster at `bootstrap`, and knows whether it can be reached."""

    def __init__(self, bootstrap: str, clock: clocks.Clock, settings: KafkaSettings) -> None:
        self.bootstrap = bootstrap
        self.cluster_id: str | None = None
        """Id of the cluster; None before the first connection."""
        self.outage: BusUnavailableError | None = None
        """Why no broker can be reached, after `OUTAGE_AFTER_S`."""
        self._clock = clock
        self._settings = settings
        self._credentials = auth.Credentials(settings)
        self._detector = SilentBrokerDetector(bootstrap)
        self._api_versions: Mapping[int, tuple[int, int]] | None = None
        """Those of the broker that was connected last."""
        self._cluster_change = ""
        self._failing_since_s: float | None = None
        self._failure = ""
        """Why the last connection failed."""
        self._rejection = ""
        """Why a broker rejected this client, if no login has succeeded since."""
        self._logged: set[str] = set()
        """The rejections since the last successful login."""
        self._outage_errors = RepeatFilter()
        self._status_changed = asyncio.Event()
        self._disconnected: set[Any] = set()
        """aiokafka's network clients that wait for new addresses."""
        self._rebootstrap_task: asyncio.Task[None] | None = None
        self._pools: dict[tuple[str, int], ConnectionPool] = {}
        self._brokers: set[Any] = set()
        """Those that the newest connection has named."""

    @property
    def broker_count(self) -> int:
        """The number of available brokers when the newest connection was opened."""
        return len(self._brokers)

    async def start(self, client: Any, timeout_s: float, servers: str = "") -> None:
        """Starts an aiokafka client within `timeout_s`. It needs no addresses or credentials of its own.

        `servers` is the result of `find_reachable_brokers`, if the caller has one. Raises TimeoutError,
        ClusterChangedError, UnsupportedBrokerError and the errors of `client.start`. The caller must stop the client even
        after an error.
        """
        self.check_apis(api_versions.list_required(client))
        if not servers and not any(pool.size for pool in self._pools.values()):
            servers = await self._find_servers()
        aiokafka_internals.route_connections(aiokafka_internals.get_network_client(client), self, servers)
        await client_lifecycle.start(client, timeout_s)

    def check_apis(self, required: Iterable[api_versions.Api]) -> None:
        """Raises UnsupportedBrokerError if the brokers are known to lack one of these requests."""
        if self._api_versions is not None:
            api_versions.check(self.bootstrap, required, self._api_versions)

    async def _find_servers(self) -> str:
        return await client_lifecycle.find_reachable_brokers(self.bootstrap, self._settings.connect_timeout_s)

    async def close(self) -> None:
        """Stops probing brokers and looking for new addresses. Close the clients first."""
        self._disconnected.clear()
        if self._rebootstrap_task is not None:
            await client_lifecycle.cancel_and_wait(self._rebootstrap_task, client_lifecycle.CANCEL_WAIT_S)
        await self._detector.close()
        await asyncio.gather(*(virtual.close() for virtual in self._list_virtual_connections()))

    def _list_virtual_connections(self) -> list[VirtualConnection]:
        return [virtual for pool in self._pools.values() for virtual in pool.clients]

    async def connect_shared(self, host: str, port: int, on_failure: Callable[[], object]) -> VirtualConnection:
        """Returns a client's share of the connections to a broker. Raises KafkaConnectionError."""
        self._pools = {address: pool for address, pool in self._pools.items() if pool.clients}
        if (host, port) not in self._pools:
            connect = functools.partial(self.connect, host, port)
            self._pools[host, port] = ConnectionPool(connect, self._settings.request_timeout_s)
        virtual = VirtualConnection(self._pools[host, port], host, port, on_failure)
        await virtual.connect()
        return virtual

    async def fetch_brokers(self, servers: str) -> Any:
        """Does the same as `fetch_metadata`, but first asks the broker that has responded last, on an open connection."""
        self.check_cluster()
        addresses = [address for address, pool in self._pools.items() if pool.size]
        if addresses:
            host, port = max(addresses, key=lambda address: self._pools[address].received_s)
            virtual = await self.connect_shared(host, port, lambda: None)
            with contextlib.closing(virtual), contextlib.suppress(*CONNECTION_ERRORS):
                async with asyncio.timeout(SHARED_BOOTSTRAP_TIMEOUT_S):
                    metadata = await virtual.send(MetadataRequest([]))
                if metadata.brokers:
                    return metadata
        return await self.fetch_metadata(servers or await self._find_servers())

    async def connect(
        self, host: str, port: int, on_close: OnClose | None = None, client_id: str = CLIENT_ID
    ) -> BrokerConnection:
        """Returns a new connection to a broker. Raises `CONNECTION_ERRORS`."""
        try:
            opened = await self._open(host, port, client_id)
        except CONNECTION_ERRORS:
            if self._rejection:
                await asyncio.sleep(RECONNECT_BACKOFF_S)
            raise
        self.on_reachable()
        opened.connection.on_close = on_close
        return opened.connection

    async def fetch_metadata(self, servers: str) -> Any:
        """Asks the bootstrap servers `servers` for the cluster's brokers, and returns the Metadata response.

        Raises KafkaConnectionError if none responds, and ClusterChangedError if those that do are of another cluster.
        """
        self.check_cluster()
        other_cluster = ""
        for host, port, _ in conn.collect_hosts(servers):
            try:
                opened = await self._open(host, port, CLIENT_ID)
            except _OtherClusterError as error:
                other_cluster = error.args[0]
            except CONNECTION_ERRORS:
                continue
            else:
                opened.connection.close()
                if opened.metadata.brokers:  # a starting broker may know none
                    return opened.metadata
        if other_cluster:
            self._cluster_change = (
                f"{other_cluster}. Offsets and tables of one cluster are not valid in another, so this process must "
                f"start again. If the change is not intended, correct where {self.bootstrap} leads"
            )
            self._notify()
            self.check_cluster()
        raise kafka.KafkaConnectionError(self._rejection or self._failure or "no broker is known there yet")

    async def _open(self, host: str, port: int, client_id: str) -> _Opened:
        timeout_s = self._settings.request_timeout_s
        options = {"client_id": client_id, "request_timeout_ms": int(timeout_s * 1000)}
        address = f"{host}:{port}"
        try:
            async with self._detector.watch_attempt(host, port), contextlib.AsyncExitStack() as on_failure:
                auth_options = self._credentials.read_options()
                kafka_connection = await aiokafka_internals.create_connection(host, port, **options, **auth_options)
                opened = BrokerConnection(kafka_connection, client_id, timeout_s)
                on_failure.callback(opened.close)
                client_lifecycle.set_tcp_timeouts(opened.transport)
                metadata = await opened.send(MetadataRequest([]))
                self._check_cluster_id(address, metadata.cluster_id)
                on_failure.pop_all()
        except CONNECTION_ERRORS as error:
            self._on_failure(address, error)
            raise
        self._detector.watch(opened)
        self._api_versions = opened.api_versions
        self._rejection = ""
        self._logged.clear()
        self._check_brokers(set(metadata.brokers))
        return _Opened(opened, metadata)

    def _check_brokers(self, brokers: set[Any]) -> None:
        """A client that shares connections may have seen none break, although an address now leads to another broker."""
        if brokers != self._brokers:
            self._brokers = brokers
            for virtual in self._list_virtual_connections():
                virtual.on_failure()

    def _check_cluster_id(self, address: str, cluster_id: str | None) -> None:
        self.cluster_id = self.cluster_id or cluster_id
        if cluster_id and cluster_id != self.cluster_id:
            raise _OtherClusterError(
                f"expected the Kafka cluster {self.cluster_id} at {address}, found another cluster, {cluster_id}"
            )

    def _on_failure(self, address: str, error: BaseException) -> None:
        self._failure = f"{address}: {str(error) or type(error).__name__}"
        rejection = self._credentials.explain_error(error, address)
        if rejection is None or not rejection.is_final:
            return
        if rejection.text not in self._logged and self.cluster_id is not None:  # at the start, the caller reports it
            self._logged.add(rejection.text)
            structlog.get_logger().error(
                "Kafka rejects new connections; the credentials are read again for each attempt",
                action="bus.rejected",
                reason=rejection.text,
            )
        self._rejection = rejection.text

    def on_reachable(self) -> None:
        """Notes that a broker has responded at the address that it advertises."""
        self._failing_since_s = None
        if self.outage is not None:
            self.outage = None
            self._outage_errors.reset()
            structlog.get_logger().info("Kafka is reachable again", action="bus.reachable", servers=self.bootstrap)
            self._notify()

    async def on_unreachable(self, network: Any) -> None:
        """Looks for new addresses for `network`, an aiokafka network client that reaches no broker. Delays its retry."""
        now_s = self._clock.monotonic()
        if self._failing_since_s is None:
            self._failing_since_s = now_s
        elif now_s - self._failing_since_s >= OUTAGE_AFTER_S:
            self.outage = BusUnavailableError(
                self._rejection
                or f"no broker of Kafka at {self.bootstrap} can be reached ({self._failure or 'no response'}); check "
                "the brokers, and the addresses that they advertise"
            )
            if self._outage_errors.is_new(self.outage):
                structlog.get_logger().warning(
                    "Kafka is unreachable; retrying", action="bus.unreachable", reason=str(self.outage)
                )
                self._notify()
        # In a task: a bootstrap server that hangs must not keep the client from trying its other brokers.
        self._disconnected.add(network)
        if self._rebootstrap_task is None or self._rebootstrap_task.done():
            self._rebootstrap_task = asyncio.create_task(self._rebootstrap(), name="rebootstrap")
        await asyncio.sleep(RECONNECT_BACKOFF_S)

    async def _rebootstrap(self) -> None:
        while self._disconnected:
            try:
                metadata = await self.fetch_metadata(await self._find_servers())
            except kafka.KafkaConnectionError, ClusterChangedError:
                self._disconnected.clear()  # the clients that need a broker ask again
            else:
                networks, self._disconnected = self._disconnected, set()
                for network in networks:
                    aiokafka_internals.set_brokers(network, metadata)
            await asyncio.sleep(REBOOTSTRAP_INTERVAL_S)

    def check_cluster(self) -> None:
        """Raises ClusterChangedError if the bootstrap servers have ever led to another cluster."""
        if self._cluster_change:
            raise ClusterChangedError(self._cluster_change)

    def find_rejection(self) -> BusUnavailableError | None:
        """Returns why the brokers reject new connections, if they do. Renewed credentials may end this."""
        return BusUnavailableError(self._rejection) if self._rejection else None

    async def wait_for_outage(self) -> BusUnavailableError:
        """Implements `Bus.wait_for_outage`."""
        self.check_cluster()
        while self.outage is None:
            await self._status_changed.wait()
            self.check_cluster()
        return self.outage

    async def wait_for_recovery(self) -> None:
        """Implements `Bus.wait_for_recovery`."""
        self.check_cluster()
        while self.outage is not None:
            await self._status_changed.wait()
            self.check_cluster()

    def _notify(self) -> None:
        self._status_changed.set()
        self._status_changed.clear()
