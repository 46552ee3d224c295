"""Detects brokers whose machine drops all packets, for all clients of a bus together.

A stopped broker refuses connections, so clients move to another one immediately. A lost machine sends nothing. Each
connection to it, and each new attempt, would wait for its own timeout, one after another. So a broker that is found to
be silent is treated like a stopped one: its connections close, and new ones fail until its machine responds again.

The probe is a TCP handshake, which the kernel also completes for a busy broker.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator
from typing import Any

import structlog
from aiokafka import conn

from sixfold.bus.kafka.client import client_lifecycle
from sixfold.concurrency.tasks import cancel_and_wait

SLOW_CONNECT_S = 1.0
"""A connection that takes longer to open starts a check."""
PROBE_TIMEOUT_S = 1.5
"""Enough for one retransmission (RFC 6298). A silent broker misses two probes in a row."""
OTHER_BROKER_TIMEOUT_S = 0.5
"""Another broker must respond within this time. Otherwise the cause may be this process or its own link."""
PROBE_INTERVAL_S = 0.2
PROBES_MAX = 200
"""A silent broker is forgotten after this number of probes, because its address may never be used again."""


class SilentBrokerDetector:
    """Watches the connections of one bus. It sends nothing until `check` is called, or a connection opens slowly."""

    def __init__(self, bootstrap: str) -> None:
        self._bootstrap = {
            client_lifecycle.format_address(host, port) for host, port, _ in conn.collect_hosts(bootstrap)
        }
        self._connections = weakref.WeakSet[Any]()
        self._attempts: dict[asyncio.Timeout, str] = {}
        """The addresses of the connections that are being opened."""
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._silent: set[str] = set()
        self._is_closed = False

    async def close(self) -> None:
        """Stops all probes."""
        self._is_closed = True
        await cancel_and_wait(*self._checks.values())

    @contextlib.asynccontextmanager
    async def watch_attempt(self, host: str, port: int) -> AsyncIterator[None]:
        """Guards a block that opens a connection. Raises TimeoutError as soon as the broker is known to be silent."""
        address = client_lifecycle.format_address(host, port)
        if address in self._silent:
            raise TimeoutError("its machine does not respond")
        async with asyncio.timeout(None) as attempt:
            timer = asyncio.get_running_loop().call_later(SLOW_CONNECT_S, self.check)
            self._attempts[attempt] = address
            try:
                yield
            finally:
                timer.cancel()
                del self._attempts[attempt]

    def watch(self, kafka_connection: Any) -> None:
        """Watches an open `BrokerConnection`."""
        self._connections.add(kafka_connection)
        kafka_connection.pacer.on_stall = self.check

    def check(self) -> None:
        """Starts to probe all brokers in use. A late response may also mean that a leader waits for a silent follower."""
        in_use = {*self._group_connections(), *self._attempts.values()}
        for address in in_use - self._checks.keys():
            others = (in_use | self._bootstrap) - {address}
            if others and not self._is_closed:
                self._checks[address] = asyncio.create_task(self._check(address, others), name=f"probe {address}")

    def _group_connections(self) -> dict[str, list[Any]]:
        by_address: dict[str, list[Any]] = {}
        for kafka_connection in self._connections:
            if kafka_connection.connected():
                address = client_lifecycle.format_address(kafka_connection.host, kafka_connection.port)
                by_address.setdefault(address, []).append(kafka_connection)
        return by_address

    async def _check(self, address: str, others: set[str]) -> None:
        try:
            if await self._is_silent(address, others):
                self._silent.add(address)
                self._disconnect(address)
                await _wait_for_response(address)
            else:
                await asyncio.sleep(SLOW_CONNECT_S)  # limits the rate of probes
        finally:
            self._silent.discard(address)
            del self._checks[address]

    async def _is_silent(self, address: str, others: set[str]) -> bool:
        started_s = asyncio.get_running_loop().time()
        for _ in range(2):
            if not await _is_probe_lost(address, PROBE_TIMEOUT_S):
                return False
        if all(await asyncio.gather(*(_is_probe_lost(other, OTHER_BROKER_TIMEOUT_S) for other in others))):
            return False
        # A firewall or a full backlog may drop only new connections.
        connections = self._group_connections().get(address, [])
        return all(kafka_connection.pacer.received_s < started_s for kafka_connection in connections)

    def _disconnect(self, address: str) -> None:
        structlog.get_logger().warning(
            "the machine of a broker does not respond; using the others", action="bus.broker.silent", broker=address
        )
        for attempt, attempt_address in self._attempts.items():
            if attempt_address == address and not attempt.expired():
                attempt.reschedule(0)
        for kafka_connection in self._group_connections().get(address, []):
            kafka_connection.close(conn.CloseReason.CONNECTION_BROKEN)


async def _wait_for_response(address: str) -> None:
    for _ in range(PROBES_MAX):
        await asyncio.sleep(PROBE_INTERVAL_S)
        if not await _is_probe_lost(address, PROBE_TIMEOUT_S):
            structlog.get_logger().info("trying a broker again", action="bus.broker.retried", broker=address)
            return


async def _is_probe_lost(address: str, timeout_s: float) -> bool:
    try:
        await client_lifecycle.probe_broker(address, timeout_s, client_lifecycle.DNS_TIMEOUT_S)
    except OSError as error:
        return client_lifecycle.is_unreachable(error)
    return False
