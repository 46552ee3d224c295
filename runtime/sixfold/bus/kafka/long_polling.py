"""Makes idle consumers cheap. Each empty fetch waits longer than the one before, and finally one fetch waits for all.

That shared fetch only wakes consumers. Each then fetches its own records, with all its checks. New records end any
fetch immediately, and so do a seek, a resumed partition and a new leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from aiokafka import errors as kafka

from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.bus.kafka.client import aiokafka_internals
from sixfold.bus.kafka.client.settings import KafkaSettings

WAIT_MS_MAX = 5_000
"""Also the longest time until an idle consumer sees an open transaction, or suspects that its broker is silent."""
WAIT_MULTIPLIER = 4
"""An interrupted fetch occupies its connection to the end, so its wait is in proportion to the idle time before it."""
_PREFERRED_REPLICA_VERSION = 11

_Partition = tuple[str, int]


class _LogEnd(NamedTuple):
    high_watermark: int
    last_stable_offset: int


def _parse_empty_partitions(response: Any) -> dict[_Partition, _LogEnd]:
    """Returns the ends of the partitions for which a response has no records, no error and no other replica."""
    ends = {}
    for topic, entries in response.topics:
        for index, error_code, high_watermark, last_stable_offset, *details, records in entries:
            preferred_replica = details[-1] if response.API_VERSION >= _PREFERRED_REPLICA_VERSION else -1
            if not error_code and not records and preferred_replica < 0:
                ends[topic, index] = _LogEnd(high_watermark, last_stable_offset)
    return ends


@dataclass(eq=False)
class _Waiter:
    """A consumer that waits for a change of its partitions at one broker."""

    positions: Mapping[_Partition, aiokafka_internals.FetchPosition]
    ends: Mapping[_Partition, _LogEnd]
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
        positions: dict[_Partition, aiokafka_internals.FetchPosition] = {}
        for waiter in waiters:
            if all(positions.get(partition, own) == own for partition, own in waiter.positions.items()):
                positions.update(waiter.positions)
                waiter.is_included = True
            else:  # a request has only one position for each partition
                self.wake(broker, waiter)
        request = aiokafka_internals.create_smallest_fetch(positions, self.wait_ms, self._rack)
        ends = _parse_empty_partitions(await self._admin.network.send(broker, request))
        for waiter in waiters:
            if not waiter.ends.items() <= ends.items():
                self.wake(broker, waiter)


class _EmptyFetch(NamedTuple):
    offsets: Mapping[_Partition, int]
    ends: Mapping[_Partition, _LogEnd]
    wait_ms: int


class LongPoller:
    """Extends the fetches of one started aiokafka consumer while they find nothing."""

    def __init__(self, client: Any, shared: SharedFetcher, get_epoch: Callable[[Any], int]) -> None:
        self._network = aiokafka_internals.get_network_client(client)
        self._shared = shared
        self._get_epoch = get_epoch
        self._empty_fetches: dict[int, _EmptyFetch] = {}
        """By broker: the last fetch, if it was empty."""
        self._idle_brokers: set[int] = set()
        self._interrupter = aiokafka_internals.FetchInterrupter(client)
        aiokafka_internals.wrap_fetches(client, "long_polling", self._fetch)

    @property
    def is_idle(self) -> bool:
        """Whether the consumer waits for records, and has had none for about `WAIT_MS_MAX`."""
        return bool(self._idle_brokers) and self._interrupter.busy_brokers <= self._idle_brokers

    async def _fetch(self, broker: int, request: Any, send: aiokafka_internals.SendFetch) -> Any:
        offsets = {(topic, index): offset for topic, entries in request.topics for index, offset, _ in entries}
        previous = self._empty_fetches.pop(broker, None)
        wait_ms = aiokafka_internals.get_fetch_wait_ms(request)
        if previous is None or previous.offsets != offsets:
            response = await send(request)
        else:
            with self._interrupter.watch(broker, offsets):
                if previous.wait_ms < self._shared.wait_ms / 2:
                    wait_ms = min(WAIT_MULTIPLIER * previous.wait_ms, self._shared.wait_ms)
                    response = await send(aiokafka_internals.copy_fetch(request, wait_ms))
                else:
                    response = await self._wait_for_change(broker, request, send, previous)
        ends = _parse_empty_partitions(response)
        if ends.keys() == offsets.keys():
            self._empty_fetches[broker] = _EmptyFetch(offsets, ends, wait_ms)
        return response

    async def _wait_for_change(
        self, broker: int, request: Any, send: aiokafka_internals.SendFetch, previous: _EmptyFetch
    ) -> Any:
        positions = {
            partition: aiokafka_internals.FetchPosition(offset, self._get_epoch(partition))
            for partition, offset in previous.offsets.items()
        }
        waiter = _Waiter(positions, previous.ends)
        self._shared.add(broker, waiter)
        self._idle_brokers.add(broker)
        try:
            while not waiter.is_included and not waiter.changed.is_set():
                response = await send(aiokafka_internals.copy_fetch(request, self._shared.wait_ms))
                if _parse_empty_partitions(response) != previous.ends:
                    return response
            await waiter.changed.wait()
        finally:
            self._idle_brokers.discard(broker)
            self._shared.wake(broker, waiter)
        if waiter.has_timed_out:
            self._network.force_metadata_update()
            raise kafka.RequestTimedOutError
        return await send(aiokafka_internals.copy_fetch(request, 0))
