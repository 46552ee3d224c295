"""Makes idle consumers cheap. Each empty fetch waits longer than the one before, and finally one fetch waits for all.

That shared fetch only wakes consumers. Each then fetches its own records, with all its checks. New records end any
fetch immediately, and so do a seek, a resumed partition and a new leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from aiokafka import errors as kafka

from sixfold.bus.base import TopicPartition
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.bus.kafka.client.fetch_scheduler import SendFetch
from sixfold.bus.kafka.client.raw_protocol import NO_BROKER, FetchPosition, FetchRequest, FetchResponse
from sixfold.bus.kafka.client.settings import KafkaSettings

WAIT_MS_MAX = 5_000
"""Also the longest time until an idle consumer sees an open transaction, or suspects that its broker is silent."""
WAIT_MULTIPLIER = 4
"""An interrupted fetch occupies its connection to the end, so its wait is in proportion to the idle time before it."""


class _LogEnd(NamedTuple):
    high_watermark: int
    last_stable_offset: int


def _parse_empty_partitions(response: FetchResponse) -> dict[TopicPartition, _LogEnd]:
    """Returns the ends of the partitions for which a response has no records, no error and no other replica."""
    return {
        partition: _LogEnd(result.high_watermark, result.last_stable_offset)
        for partition, result in response.partitions.items()
        if not result.error_code and not result.records and result.preferred_replica == NO_BROKER
    }


@dataclass(eq=False)
class _Waiter:
    """A consumer that waits for a change of its partitions at one broker."""

    positions: Mapping[TopicPartition, FetchPosition]
    ends: Mapping[TopicPartition, _LogEnd]
    is_included: bool = False
    """Whether the shared fetch has its partitions. A running fetch cannot be extended."""
    has_timed_out: bool = False
    changed: asyncio.Event = field(default_factory=asyncio.Event)


class SharedFetcher:
    """Waits for all idle consumers of a bus, with one fetch at each broker. Any error wakes those that it concerns."""

    def __init__(self, admin: TopicAdmin, settings: KafkaSettings) -> None:
        self.wait_ms = min(WAIT_MS_MAX, int(settings.request_timeout_s * 1000 / 3))
        self._admin = admin
        self._rack = settings.rack or ""
        self._waiters: dict[int, list[_Waiter]] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def add(self, broker: int, waiter: _Waiter) -> None:
        """Includes `waiter` in the next fetch from `broker`."""
        waiters = self._waiters.setdefault(broker, [])
        waiters.append(waiter)
        if broker not in self._tasks:
            waiter.is_included = True
            self._tasks[broker] = asyncio.create_task(self._run(broker, waiters), name="shared fetch")

    def wake(self, broker: int, waiter: _Waiter) -> None:
        """Wakes and removes `waiter`. Idempotent."""
        if waiter.changed.is_set():
            return
        waiter.changed.set()
        self._waiters[broker].remove(waiter)
        if not self._waiters[broker]:
            del self._waiters[broker]
            self._tasks.pop(broker).cancel()

    async def _run(self, broker: int, waiters: list[_Waiter]) -> None:
        try:
            while waiters and self._admin.network is not None:
                await self._fetch(broker, list(waiters))
        except (kafka.KafkaError, OSError) as error:  # each consumer gets it with its own fetch, unless that takes long
            for waiter in waiters:
                waiter.has_timed_out = isinstance(error, kafka.RequestTimedOutError)
        finally:
            for waiter in list(waiters):
                self.wake(broker, waiter)

    async def _fetch(self, broker: int, waiters: list[_Waiter]) -> None:
        positions: dict[TopicPartition, FetchPosition] = {}
        for waiter in waiters:
            if all(positions.get(partition, own) == own for partition, own in waiter.positions.items()):
                positions.update(waiter.positions)
                waiter.is_included = True
            else:  # a request has only one position for each partition
                self.wake(broker, waiter)
        # It asks for one byte, so its response has at most one batch.
        request = FetchRequest(positions, self.wait_ms, bytes_max=1, partition_bytes_max=1, rack=self._rack)
        ends = _parse_empty_partitions(await self._admin.network.send(broker, request))
        for waiter in waiters:
            if not waiter.ends.items() <= ends.items():
                self.wake(broker, waiter)


class _EmptyFetch(NamedTuple):
    positions: Mapping[TopicPartition, FetchPosition]
    ends: Mapping[TopicPartition, _LogEnd]
    wait_ms: int


class LongPoller:
    """Extends the fetches of one consumer while they find nothing."""

    def __init__(self, shared: SharedFetcher, send: SendFetch) -> None:
        self.extended: dict[int, Mapping[TopicPartition, FetchPosition]] = {}
        """By broker: the positions of the running fetch, if it is extended. Cancel it to fetch from others."""
        self.idle_brokers: set[int] = set()
        """Those that have had no records for about `WAIT_MS_MAX`."""
        self._shared = shared
        self._send = send
        self._empty_fetches: dict[int, _EmptyFetch] = {}
        """By broker: the last fetch, if it was empty."""

    async def fetch(self, broker: int, request: FetchRequest) -> FetchResponse:
        previous = self._empty_fetches.pop(broker, None)
        wait_ms = request.wait_ms
        if previous is None or previous.positions != request.positions:
            response = await self._send(broker, request)
        else:
            self.extended[broker] = request.positions
            try:
                if previous.wait_ms < self._shared.wait_ms / 2:
                    wait_ms = min(WAIT_MULTIPLIER * previous.wait_ms, self._shared.wait_ms)
                    response = await self._send(broker, msgspec.structs.replace(request, wait_ms=wait_ms))
                else:
                    response = await self._wait_for_change(broker, request, previous)
            finally:
                del self.extended[broker]
        if any(result.records for result in response.partitions.values()):
            return response
        ends = _parse_empty_partitions(response)
        if ends.keys() == request.positions.keys():
            self._empty_fetches[broker] = _EmptyFetch(request.positions, ends, wait_ms)
        return response

    async def _wait_for_change(self, broker: int, request: FetchRequest, previous: _EmptyFetch) -> FetchResponse:
        waiter = _Waiter(previous.positions, previous.ends)
        self._shared.add(broker, waiter)
        self.idle_brokers.add(broker)
        try:
            while not waiter.is_included and not waiter.changed.is_set():
                response = await self._send(broker, msgspec.structs.replace(request, wait_ms=self._shared.wait_ms))
                if _parse_empty_partitions(response) != previous.ends:
                    return response
            await waiter.changed.wait()
        finally:
            self.idle_brokers.discard(broker)
            self._shared.wake(broker, waiter)
        if waiter.has_timed_out:
            raise kafka.RequestTimedOutError
        return await self._send(broker, msgspec.structs.replace(request, wait_ms=0))
