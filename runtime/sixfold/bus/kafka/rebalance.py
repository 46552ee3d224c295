"""Takes over newly assigned partitions of a Kafka consumer and releases revoked ones.

A new partition is paused until its previous owner was fenced, its tables are restored and its start offset is known.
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
from aiokafka import errors as kafka

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus.base import BusRefusedError, BusUnavailableError, FencedError, Listener, TopicPartition
from sixfold.bus.kafka import admin, connection, raw_protocol

_log = logging.getLogger(__name__)
_Look = Callable[[Mapping[str, raw_protocol.TopicVersion]], None]

LOOK_S = 2.0
"""Interval between checks for new partitions. Each is one request per process, as cheap as a fetch or a heartbeat."""
RETRY_S = 0.2
LEAVE_S = 10.0
"""How long a consumer's takeover of partitions may continue after the consumer was closed. It must first close the
clients that it opened."""


class TopicWatcher:
    """Notifies the consumers of a bus when one of their topics gets partitions or is created again.

    It checks all topics with one request. aiokafka would send a request per consumer, and only every five minutes.
    """

    def __init__(self, admin: admin.TopicAdmin, clock: clocks.Clock) -> None:
        self._admin = admin
        self._clock = clock
        self._readers: dict[_Look, Sequence[str]] = {}
        self._watching: asyncio.Task[None] | None = None

    def add(self, names: Sequence[str], look: _Look) -> None:
        """Watches the topics `names`: calls `look` with their ids and partition counts every `LOOK_S` seconds."""
        self._readers[look] = names
        if self._watching is None:
            self._watching = asyncio.create_task(self._watch(), name="watch topics")

    def remove(self, look: _Look) -> None:
        """Unregisters the callback `look`. Does nothing if it is not registered."""
        self._readers.pop(look, None)
        if not self._readers and self._watching is not None:
            self._watching.cancel()
            self._watching = None

    async def _watch(self) -> None:
        while True:
            await self._clock.sleep(LOOK_S)
            with contextlib.suppress(errors.SixfoldError):  # the bus is unavailable, which others log
                now = await self._admin.versions({name for names in self._readers.values() for name in names})
                for look in list(self._readers):
                    look(now)


class Membership(ConsumerRebalanceListener):  # type: ignore[misc]  # aiokafka has no types
    """Follows the rebalances of one Kafka consumer: takes over assigned partitions and releases revoked ones."""

    def __init__(
        self,
        clock: clocks.Clock,
        listener: Listener | None,
        *,
        prepare: Callable[[Sequence[TopicPartition]], Awaitable[None]],
        release: Callable[[], Awaitable[None]],
        revoke_timeout_s: float,
    ) -> None:
        self._clock = clock
        self._listener = listener
        self._prepare = prepare
        self._release = release
        self._revoke_timeout_s = revoke_timeout_s
        self._client: Any = None
        self._taking: asyncio.Task[None] | None = None
        self._telling: asyncio.Task[None] | None = None
        self._leaving = False
        self.taken_over = False
        """Whether the takeover of the assigned partitions is complete, so that their tables can be read."""
        self.owned: frozenset[TopicPartition] = frozenset()
        self._numbers_of = self.owned
        self._numbers: frozenset[int] = frozenset()
        self.ready = asyncio.Event()
        """Set while the partitions can be fetched."""
        self.changed = asyncio.Event()
        """Set after the first assignment or an error."""
        self.paused: set[TopicPartition] = set()
        self.failure: BaseException | None = None
        """The error that the next fetch raises, from a listener or a failed takeover."""

    @property
    def numbers(self) -> frozenset[int]:
        """Numbers of the owned partitions."""
        if self._numbers_of is not self.owned:
            self._numbers_of = self.owned
            self._numbers = frozenset(partition.partition for partition in self.owned)
        return self._numbers

    def watch(self, client: Any) -> None:
        """Sets the aiokafka consumer whose rebalances this object follows."""
        self._client = client
        abort = client._subscription.abort_waiters

        def aborted(error: BaseException) -> None:
            abort(error)
            self._refused(error)

        client._subscription.abort_waiters = aborted

    def _refused(self, error: BaseException) -> None:
        """Handles the error with which the Kafka brokers reject this member of the consumer group.

        aiokafka itself would raise the error only during a fetch, and a member without partitions does not fetch.
        """
        if isinstance(error, kafka.GroupAuthorizationFailedError) and not self.changed.is_set():
            group = error.args[0] if error.args else "this one"
            self._fail(
                BusRefusedError(
                    f"Kafka denies this user access to group {group}; it needs Read on the group (see "
                    "`sixfold kafka-acls`)"
                )
            )

    def hold(self) -> None:
        """Pauses newly assigned partitions, so that nothing is fetched until they are prepared for reading.

        Call it right after the assignment, with no `await` in between.
        """
        for partition in self._client._subscription.assigned_partitions():
            self._client.pause(partition)
            self._client._subscription.seek(partition, 0)  # any position, so that aiokafka does not search for one

    def take(self, partitions: Iterable[TopicPartition]) -> None:
        """Starts a task that prepares newly assigned partitions for reading."""
        self.owned = frozenset(partitions)
        self.taken_over = False
        self._taking = asyncio.create_task(self._take(sorted(self.owned)))

    async def _take(self, partitions: Sequence[TopicPartition]) -> None:
        while True:
            try:
                await self._prepare(partitions)
                break
            except FencedError:
                # A rebalance calls this again. None has begun if a late request of another producer was the cause.
                self._client._coordinator.request_rejoin()
                return
            except Exception as error:
                if not isinstance(error, BusUnavailableError):
                    self._fail(error)
                    return
                _log.warning("cannot take over %s yet: %s", partitions, error)
                await self._clock.sleep(RETRY_S)
        self.taken_over = True
        if self._listener is not None and partitions:
            try:
                await self._listener.on_assigned(partitions)
            except Exception as error:
                self._fail(error)
                return
        self.ready.set()
        self.changed.set()
        self._client.resume(*(admin.kafka_partition(p) for p in partitions if p not in self.paused))

    def _fail(self, error: BaseException) -> None:
        self.failure = error
        self.ready.set()
        self.changed.set()

    async def give_up(self, *, lost: bool) -> None:
        """Releases this consumer's partitions.

        The rebalance listener may finish its work on them first, unless the partitions are already `lost`.
        """
        if self._taking is not None:
            if not self.taken_over:
                self._taking.cancel()
            # A listener whose event loop is blocked by a handler must not block the whole group.
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait({self._taking}, timeout=self._revoke_timeout_s)
            if not self._taking.done():
                self._taking.cancel()
                lost = True
            self._taking = None
        partitions = sorted(self.owned)
        self.ready.clear()
        try:
            if partitions and self.taken_over and self._listener is not None and not self._leaving:
                await self._tell(self._listener, partitions, lost=lost)
        finally:
            self.owned = frozenset()
            self.paused.clear()
            await self._release()

    async def _tell(self, listener: Listener, partitions: Sequence[TopicPartition], *, lost: bool) -> None:
        if lost:
            self.owned = frozenset()
        call = listener.on_lost if lost else listener.on_revoked
        self._telling = asyncio.ensure_future(call(partitions))
        done, _ = await asyncio.wait({self._telling}, timeout=self._revoke_timeout_s)
        if not done:
            _log.warning("released %s after %g s, before its work was finished", partitions, self._revoke_timeout_s)
            self._telling.cancel()
            self.owned = frozenset()
            await listener.on_lost(partitions)
        elif not self._telling.cancelled() and (error := self._telling.exception()):
            self.failure = error
        self._telling = None

    async def leave(self) -> None:
        """Cancels the work of a rebalance that is still running. Called when the consumer closes.

        This cancels the setup of assigned partitions and any running call of the rebalance listener. The listener is
        not told that the consumer leaves.
        """
        self._leaving = True
        if self._telling is not None:
            self._telling.cancel()
        if self._taking is not None:
            await connection.end(self._taking, LEAVE_S)
            self._taking = None
        self.ready.clear()

    async def on_partitions_revoked(self, revoked: Any) -> None:
        """Releases all partitions. aiokafka calls this before it joins the group again."""
        await self.give_up(lost=self._client._coordinator.generation <= 0)

    async def on_partitions_assigned(self, assigned: Any) -> None:
        """Starts the takeover of the `assigned` partitions. aiokafka calls this after a rebalance."""
        self.take(TopicPartition(partition.topic, partition.partition) for partition in assigned)
