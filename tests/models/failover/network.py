"""Models of what a server reaches over the network: the topic of the reports, and the volume with its fence.

`make simulate MODEL=volume` tests the real volume against the guarantees that this model has.
"""

from __future__ import annotations

import asyncio
import random
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Self

from tests.models.failover.scheduler import Signal, Switch

from sixfold.bus.base import BusUnavailableError
from sixfold.concurrency.backoff import Backoff
from sixfold_events import Event
from sixfold_functions.volume import client as volumes
from sixfold_functions.volume.writer import takeover

TIMEOUT_S = 1.0
"""After this time, a request to an unreachable bus or volume fails."""
HEARTBEAT_S = 1.0
"""An idle writer learns within this time that it was replaced."""


class Network:
    """The topics, the volume and the backup of one database."""

    def __init__(self, rng: random.Random, latency_s: float) -> None:
        self.rng = rng
        self.latency_s = latency_s
        self.events: list[Event] = []
        self.published = Signal()
        self.no_quorum = Switch()
        self.epoch = 0
        self.records: list[bytes] = []
        """The durable records."""
        self.pending: list[bytes] = []
        """Records that fewer than four copies have. A takeover keeps or drops them."""
        self.known_lsn = 0
        """Readers know that the records up to here are durable. It stays too low if the writer dies."""
        self.announced = Signal()
        self.backup_events: list[Event] = []
        self.snapshots: list[Any] = []

    def publish(self, event: Event) -> None:
        self.events.append(event)
        self.published.notify()

    def announce(self) -> None:
        self.known_lsn = len(self.records)
        self.announced.notify()

    def is_fenced(self, epoch: int) -> bool:
        return epoch < self.epoch


class Link:
    """The connection of one machine to the bus. It takes the place of the process's `Bus`."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.partition = Switch()
        self.late_sending = Switch()
        self.late_receiving = Switch()
        """The last two delay only reports. The volume has other partitions."""

    async def travel(self) -> None:
        await asyncio.sleep(self.network.rng.expovariate(1 / self.network.latency_s))
        await self.partition.wait_until_off()

    async def reach_quorum(self) -> None:
        await self.travel()
        await self.network.no_quorum.wait_until_off()

    async def publish(self, event: Event) -> None:
        await self.late_sending.wait_until_off()
        if self.partition:
            await asyncio.sleep(TIMEOUT_S)
            if self.partition:
                raise BusUnavailableError("the bus does not respond")
        self.network.publish(event)

    async def follow(self) -> AsyncIterator[Event]:
        await self.travel()
        events = self.network.events
        offset = len(events)
        while True:
            await self.network.published.wait_until(lambda: len(events) > offset)  # noqa: B023 (it is awaited here)
            await self.travel()
            await self.late_receiving.wait_until_off()
            start, offset = offset, len(events)
            for event in events[start:offset]:
                yield event


class VolumeClient:
    """Takes the place of `volumes.VolumeClient` and of its `NodeClient`."""

    def __init__(self, link: Link, **_: object) -> None:
        self._link = link
        self.node_client = self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def _request(self) -> None:
        if self._link.partition:
            await asyncio.sleep(TIMEOUT_S)
            raise volumes.NodeUnavailableError("no node responds")
        await self._link.travel()

    async def fetch_durable_point(self) -> tuple[int, int]:
        await self._request()
        return self._link.network.epoch, self._link.network.known_lsn

    async def read_one(self, lsn: int, **_: int) -> bytes:
        await self._request()
        return self._link.network.records[lsn - 1]


class VolumeReplica(VolumeClient):
    """Takes the place of `volumes.VolumeReplica`."""

    def __init__(
        self, link: Link, *, apply: Callable[[volumes.ConsistencyPoint], Awaitable[None]], start_lsn: int, **_: object
    ) -> None:
        super().__init__(link)
        self._apply = apply
        self._lsn = start_lsn

    async def wait_closed(self) -> None:
        network = self._link.network
        while True:
            await network.announced.wait_until(lambda: network.known_lsn > self._lsn)
            await self._link.travel()
            start, self._lsn = self._lsn, network.known_lsn
            await self._apply(volumes.ConsistencyPoint(start + 1, network.records[start : self._lsn]))


class VolumeWriter:
    """Takes the place of `volumes.VolumeWriter`."""

    def __init__(self, link: Link, *, name: str, clock: object, **_: object) -> None:
        self._link = link
        self._network = link.network
        self._name = name
        self._heartbeat: asyncio.Task[None] | None = None
        self.clock = clock
        self.client = VolumeClient(link)
        self.epoch = 0
        self.durable_lsn = 0
        self.failure: Exception | None = None

    async def start(self) -> None:
        await self._link.travel()

    async def wait_until_ready(self) -> None:
        network = self._network
        backoff = Backoff(takeover.BACKOFF_S, takeover.BACKOFF_MAX_S, rng=network.rng)
        while True:
            await self._link.reach_quorum()
            self.epoch = network.epoch = network.epoch + 1
            for _ in range(4):
                await self._link.reach_quorum()
            if not network.is_fenced(self.epoch):
                break
            await asyncio.sleep(backoff.next_delay_s())  # an interrupted takeover starts again
        if network.rng.random() < 0.5:
            network.records += network.pending
        network.pending = []
        self.durable_lsn = len(network.records)
        self._heartbeat = asyncio.create_task(self._send_heartbeats())
        await self._link.travel()

    async def _send_heartbeats(self) -> None:
        while True:
            await self._link.travel()
            if self._network.is_fenced(self.epoch):
                self.failure = self._stale_error()
                return
            self._network.announce()
            await asyncio.sleep(HEARTBEAT_S)

    async def append(self, records: Sequence[bytes], timeout_s: float) -> None:
        network = self._network
        await self._link.partition.wait_until_off()
        self._check_fence()
        network.pending = list(records)
        await self._link.reach_quorum()
        self._check_fence()
        network.records += records
        network.pending = []
        self.durable_lsn = len(network.records)
        await self._link.travel()
        if not network.is_fenced(self.epoch):
            network.announce()

    async def close(self) -> None:
        if self._heartbeat is not None:
            self._heartbeat.cancel()
        await asyncio.sleep(2.0 if self._link.partition else self._network.latency_s)

    def _check_fence(self) -> None:
        if self._network.is_fenced(self.epoch):
            self.failure = self._stale_error()
            raise self.failure

    def _stale_error(self) -> Exception:
        ack: Any = types.SimpleNamespace(writer="", node="a1", epoch=self._network.epoch)
        return volumes.StaleWriterError("mysql-shop", self._name, self.epoch, ack)
