"""Takes over newly assigned partitions of a Kafka consumer and releases revoked ones.

A new partition is paused until its previous owner was fenced, its tables are restored and its start offset is known.
Partitions with large tables are taken over one after another, and the listener is told of each step.
This runs outside aiokafka's own task, which must continue to send heartbeats. A revoked partition is released after the
listener returned or its deadline passed. Only then does aiokafka join the group again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

from aiokafka import ConsumerRebalanceListener

from sixfold import errors
from sixfold.bus.base import BusError, BusUnavailableError, FencedError, Listener, TopicPartition
from sixfold.bus.kafka.client import aiokafka_internals, client_lifecycle, topic_versions
from sixfold.bus.kafka.fetcher import Fetcher
from sixfold.bus.kafka.topic_listing import TopicLister
from sixfold.machine import clock as clocks

_log = logging.getLogger(__name__)
_TopicCallback = Callable[[Mapping[str, topic_versions.TopicVersion]], None]

POLL_INTERVAL_S = 2.5
"""Interval between checks for new partitions. Every second one coincides with the workers' checks of their topics and
pauses (`WorkerSettings.topics_s`), and one request serves all."""
POLL_LINGER_S = 0.04
"""How long the request waits for those checks, which may come from another thread. A quarter of it is before they are due."""
RETRY_DELAY_S = 0.2
LEAVE_TIMEOUT_S = 10.0
"""How long a consumer's takeover of partitions may continue after the consumer was closed. It must first close the
clients that it opened."""


class TopicWatcher:
    """Notifies the consumers of a bus when one of their topics gets partitions or is created again.

    It checks all topics with one request. aiokafka would send a request per consumer, and only every five minutes.
    """

    def __init__(self, lister: TopicLister, clock: clocks.Clock) -> None:
        self._lister = lister
        self._clock = clock
        self._callbacks: dict[_TopicCallback, Sequence[str]] = {}
        self._watch_task: asyncio.Task[None] | None = None

    def add(self, names: Sequence[str], callback: _TopicCallback) -> None:
        """Watches the topics `names`: calls `callback` with their ids and partition counts every `POLL_INTERVAL_S` seconds."""
        self._callbacks[callback] = names
        if self._watch_task is None:
            self._watch_task = asyncio.create_task(self._watch(), name="watch topics")

    def remove(self, callback: _TopicCallback) -> None:
        """Unregisters `callback`. Does nothing if it is not registered."""
        self._callbacks.pop(callback, None)
        if not self._callbacks and self._watch_task is not None:
            self._watch_task.cancel()
            self._watch_task = None

    async def _watch(self) -> None:
        while True:
            delay_s = clocks.compute_tick_delay_s(self._clock.monotonic(), POLL_INTERVAL_S)
            await self._clock.sleep(delay_s - POLL_LINGER_S / 4)
            with contextlib.suppress(errors.SixfoldError):  # the bus is unavailable, which others log
                topics = {name for names in self._callbacks.values() for name in names}
                versions = topic_versions.parse_topic_versions(await self._lister.fetch_metadata(topics, POLL_LINGER_S))
                for callback in list(self._callbacks):
                    callback(versions)


class Membership(ConsumerRebalanceListener):  # type: ignore[misc]  # aiokafka has no types
    """Follows the rebalances of one Kafka consumer: takes over assigned partitions and releases revoked ones."""

    def __init__(
        self,
        clock: clocks.Clock,
        listener: Listener | None,
        fetcher: Fetcher,
        *,
        prepare: Callable[[Sequence[TopicPartition]], Awaitable[Sequence[TopicPartition]]],
        release: Callable[[], Awaitable[None]],
        revoke_timeout_s: float,
    ) -> None:
        """`prepare` gets the partitions that are not prepared yet, and returns those that it has prepared."""
        self._clock = clock
        self._listener = listener
        self._fetcher = fetcher
        self._prepare = prepare
        self._release = release
        self._revoke_timeout_s = revoke_timeout_s
        self._client: Any = None
        self._takeover_task: asyncio.Task[None] | None = None
        self._listener_task: asyncio.Task[None] | None = None
        self._leaving = False
        self._is_revoking = False
        self.prepared_numbers: frozenset[int] = frozenset()
        """The partition numbers whose takeover is complete, so that their tables can be read."""
        self.owned: frozenset[TopicPartition] = frozenset()
        self.active = self.owned
        """The prepared partitions that the listener has accepted. Only these are fetched."""
        self._numbers_assignment = self.owned
        self._numbers: frozenset[int] = frozenset()
        self.ready = asyncio.Event()
        """Set while the partitions can be fetched."""
        self.changed = asyncio.Event()
        """Set after the first assignment or an error."""
        self.paused: set[TopicPartition] = set()
        self.is_prefetching = True
        """Whether partitions are fetched as soon as they are ready."""
        self.failure: BaseException | None = None
        """The error that the next fetch raises, from a listener or a failed takeover."""

    @property
    def numbers(self) -> frozenset[int]:
        """Numbers of the owned partitions."""
        if self._numbers_assignment is not self.owned:
            self._numbers_assignment = self.owned
            self._numbers = frozenset(partition.partition for partition in self.owned)
        return self._numbers

    def watch(self, client: Any, to_bus_error: Callable[[BaseException], BusError]) -> None:
        """Sets the aiokafka consumer whose rebalances this object follows. `to_bus_error` converts its errors."""
        self._client = client
        aiokafka_internals.watch_coordinator_errors(client, lambda error: self._on_rejected(to_bus_error(error)))

    def _on_rejected(self, error: BusError) -> None:
        """Handles an error with which the brokers reject this member. After the first join, a fetch raises it."""
        self._fetcher.wake()
        if not self.changed.is_set():
            self._fail(error)
        elif isinstance(error, BusUnavailableError):
            aiokafka_internals.request_rejoin(self._client)  # the error may have ended aiokafka's heartbeats

    def start_prepare(self, partitions: Iterable[TopicPartition]) -> None:
        """Starts a task that prepares newly assigned partitions for reading."""
        self.prepared_numbers = frozenset()
        owned = frozenset(partitions)
        self._fetcher.assign(owned)  # first, because another thread may ask for the position of an owned partition
        self.owned = owned
        self._is_revoking = False
        self._takeover_task = asyncio.create_task(self._take_over(sorted(self.owned)))

    async def _take_over(self, partitions: Sequence[TopicPartition]) -> None:
        while not self._is_revoking:
            try:
                prepared = await self._prepare(partitions)
            except FencedError:
                # A rebalance calls this again. None has started if a late request of another producer was the cause.
                aiokafka_internals.request_rejoin(self._client)
                return
            except Exception as error:
                if not isinstance(error, BusUnavailableError):
                    self._fail(error)
                    return
                _log.warning("cannot take over %s yet: %s", partitions, error)
                await self._clock.sleep(RETRY_DELAY_S)
                continue
            try:
                await self._activate(prepared)
            except Exception as error:
                self._fail(error)
                return
            partitions = [partition for partition in partitions if partition not in self.active]
            if not partitions:
                return

    async def _activate(self, partitions: Sequence[TopicPartition]) -> None:
        self.prepared_numbers |= {partition.partition for partition in partitions}
        if self._listener is not None and partitions:
            await self._listener.on_assigned(partitions)
        self.active = self.active.union(partitions)
        self.ready.set()
        self.changed.set()
        if self.is_prefetching:
            self.start_fetching()

    def is_prepared(self, number: int) -> bool:
        """Whether this consumer owns the partition `number`, and has taken it over."""
        return number in self.prepared_numbers and number in self.numbers

    def start_fetching(self) -> None:
        """Resumes the partitions, except for those that the consumer has paused."""
        self.is_prefetching = True
        self._fetcher.resume(self.active - self.paused)

    def _fail(self, error: BaseException) -> None:
        self.failure = error
        self.ready.set()
        self.changed.set()

    async def revoke(self, *, lost: bool) -> None:
        """Releases this consumer's partitions.

        The rebalance listener may finish its work on them first, unless the partitions are already `lost`.
        """
        takeover_task = self._takeover_task
        self._is_revoking = True
        try:
            if takeover_task is not None:
                is_in_listener = bool(self.prepared_numbers - {partition.partition for partition in self.active})
                if not is_in_listener:
                    takeover_task.cancel()
                # A listener whose event loop is blocked by a handler must not block the whole group.
                await asyncio.wait({takeover_task}, timeout=self._revoke_timeout_s)
        finally:
            if takeover_task is not None and not takeover_task.done():
                takeover_task.cancel()
                lost = True
            self._takeover_task = None
            await self._notify_and_release(lost=lost)

    async def _notify_and_release(self, *, lost: bool) -> None:
        partitions = sorted(partition for partition in self.owned if partition.partition in self.prepared_numbers)
        self.ready.clear()
        self._fetcher.pause(self.owned)
        self.active = frozenset()
        try:
            if partitions and self._listener is not None and not self._leaving:
                await self._notify_listener(self._listener, partitions, lost=lost)
        finally:
            self.owned = frozenset()
            self.paused.clear()
            await self._release()

    async def _notify_listener(self, listener: Listener, partitions: Sequence[TopicPartition], *, lost: bool) -> None:
        if lost:
            self.owned = frozenset()
        call = listener.on_lost if lost else listener.on_revoked
        self._listener_task = asyncio.ensure_future(call(partitions))
        finished_tasks, _ = await asyncio.wait({self._listener_task}, timeout=self._revoke_timeout_s)
        if not finished_tasks:
            _log.warning("released %s after %g s, before its work was finished", partitions, self._revoke_timeout_s)
            self._listener_task.cancel()
            self.owned = frozenset()
            await listener.on_lost(partitions)
        elif not self._listener_task.cancelled() and (error := self._listener_task.exception()):
            self.failure = error
        self._listener_task = None

    async def leave(self) -> None:
        """Cancels the work of a rebalance that is still running. Called when the consumer closes.

        This cancels the setup of assigned partitions and any running call of the rebalance listener. The listener is
        not told that the consumer leaves.
        """
        self._leaving = True
        if self._listener_task is not None:
            self._listener_task.cancel()
        if self._takeover_task is not None:
            await client_lifecycle.cancel_and_wait(self._takeover_task, LEAVE_TIMEOUT_S)
            self._takeover_task = None
        self.ready.clear()

    async def on_partitions_revoked(self, revoked: Any) -> None:
        """Releases all partitions. aiokafka calls this before it joins the group again."""
        await self.revoke(lost=not aiokafka_internals.is_group_member(self._client))

    async def on_partitions_assigned(self, assigned: Any) -> None:
        """Starts the takeover of the `assigned` partitions. aiokafka calls this after a rebalance."""
        self.start_prepare(TopicPartition(partition.topic, partition.partition) for partition in assigned)
