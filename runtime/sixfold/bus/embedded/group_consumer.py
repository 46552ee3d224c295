"""A consumer that is a member of a group. The owner of the log assigns and revokes its partitions.

One task executes the owner's instructions in order, so each call of a listener ends before the next one begins.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from types import TracebackType
from typing import Self

from sixfold import errors
from sixfold.bus.base import BusUnavailableError, FencedError, Listener, Start, TopicPartition
from sixfold.bus.embedded import Settings, connection, consumer, protocol
from sixfold.bus.embedded.client import TopicCache
from sixfold.bus.embedded.connection import BrokerConnection


class GroupConsumer(consumer.BaseConsumer):
    """A member of a consumer group on the embedded bus. It reads the partitions that the broker assigns to it."""

    def __init__(
        self,
        log: TopicCache,
        link: BrokerConnection,
        settings: Settings,
        *,
        group: str,
        topics: Sequence[str],
        start: Start,
        listener: Listener | None,
        member: str | None,
        revoke_timeout_s: float,
    ) -> None:
        super().__init__(log, link, settings, group=group)
        self._name = group
        self._topics = topics
        self._start = start
        self._listener = listener
        self._member = member
        self._revoke_timeout_s = revoke_timeout_s
        self._held: dict[TopicPartition, consumer.Buffer] = {}
        """Partitions that this member owns, as far as it knows, including those being assigned or revoked."""
        self._last_commits: dict[int, tuple[int, int, int] | None] = {}
        """By partition id: the group's last commit before this member got the partition."""
        self._orders: deque[tuple[Callable[[list[consumer.Buffer]], Awaitable[None]], list[consumer.Buffer]]] = deque()
        self._carrying: asyncio.Task[None] | None = None
        self._joined: asyncio.Future[None] | None = None

    async def __aenter__(self) -> Self:
        for topic in self._topics:
            await self._log.topic(topic)
        self._number = self._link.attach(self)
        self._joined = asyncio.get_running_loop().create_future()
        self._join()
        try:
            async with asyncio.timeout(self._settings.connect_timeout_s):
                await self._joined
        except BaseException as error:
            self._link.post(protocol.Leave(consumer=self._number))  # the owner may still process the Join message
            self._link.detach(self._number)
            self._number = 0
            if isinstance(error, TimeoutError):
                raise BusUnavailableError(
                    connection.silent(self._link.owner_name(), self._settings.connect_timeout_s)
                ) from error
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._carrying is not None:
            self._carrying.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._carrying
        self._held.clear()
        await super().__aexit__(kind, error, trace)

    def _join(self) -> None:
        self._link.post(
            protocol.Join(
                consumer=self._number,
                group=self._name,
                topics=list(self._topics),
                start=self._start.at,
                start_timestamp_ms=self._start.timestamp_ms,
                whole=list(self._start.whole),
                member=self._member,
                revoke_timeout_s=self._revoke_timeout_s,
                claims={one.id: self._last_commits[one.id] for one in self._held.values()},
                producer=self._link.producer,
            )
        )

    def pushed(self, message: protocol.Push) -> None:
        if isinstance(message, (protocol.Fetched, protocol.FetchFailed)):
            super().pushed(message)
        elif isinstance(message, protocol.Joined):
            self._take_joined(message)
        elif isinstance(message, protocol.Assigned):
            self._take_grants(message.grants)
        elif isinstance(message, protocol.Revoke):
            self._order(self._revoke, self._stop(message.partitions))
        else:
            self._lose(message.partitions)

    def _take_joined(self, message: protocol.Joined) -> None:
        if message.kind:
            self.failed(protocol.error(message.kind, message.message))
            return
        if self._joined is not None and not self._joined.done():
            self._joined.set_result(None)
        if refused := [one.id for one in self._held.values() if one.id not in message.held]:
            self._lose(refused)
            self._link.post(protocol.Revoked(consumer=self._number, partitions=refused))

    def reconnected(self) -> None:
        # Claim the current partitions from the new owner. Instructions of the last owner are still carried out.
        self._join()
        super().reconnected()

    def failed(self, error: errors.SixfoldError) -> None:
        if self._joined is not None and not self._joined.done():
            self._joined.set_exception(error)
        else:
            super().failed(error)

    def _take_grants(self, grants: Sequence[protocol.Grant]) -> None:
        given = []
        for grant in grants:
            one = consumer.Buffer(TopicPartition(grant.topic, grant.number), grant.partition, grant.offset)
            one.active = False
            self._held[one.partition] = one
            self._last_commits[one.id] = grant.last_commit
            given.append(one)
        self._order(self._give, given)

    def _stop(self, identities: Sequence[int]) -> list[consumer.Buffer]:
        """Stops returning records of these partitions."""
        stopped = [one for one in self._held.values() if one.id in identities]
        for one in stopped:
            one.revoking = True
            self._drop(one)
        return stopped

    def _lose(self, identities: Sequence[int]) -> None:
        gone = self._stop(identities)
        for one in gone:
            del self._held[one.partition]
        if gone:
            self._order(self._tell_lost, gone)

    def _order(
        self, step: Callable[[list[consumer.Buffer]], Awaitable[None]], partitions: list[consumer.Buffer]
    ) -> None:
        self._orders.append((step, partitions))
        if self._carrying is None or self._carrying.done():
            self._carrying = asyncio.get_running_loop().create_task(self._carry_out(), name=f"rebalance {self._name}")

    async def _carry_out(self) -> None:
        while self._orders:
            step, partitions = self._orders.popleft()
            try:
                await step(partitions)
            except Exception as error:  # raised by the listener; the next fetch raises it
                self._error = error
                self._wake()

    def _still_held(self, partitions: Sequence[consumer.Buffer]) -> list[consumer.Buffer]:
        return [one for one in partitions if self._held.get(one.partition) is one]

    async def _give(self, partitions: list[consumer.Buffer]) -> None:
        given = [one for one in self._still_held(partitions) if not one.revoking]
        for one in given:
            self._hold(one)
            one.is_announced = True
        try:
            if given and self._listener is not None:
                await self._listener.on_assigned([one.partition for one in given])
        finally:
            for one in self._still_held(given):
                one.active = not one.revoking
            self._pump()

    async def _revoke(self, partitions: list[consumer.Buffer]) -> None:
        announced = [one for one in self._still_held(partitions) if one.is_announced]
        try:
            if announced and self._listener is not None:
                await self._listener.on_revoked([one.partition for one in announced])
        finally:
            released = self._still_held(partitions)
            for one in released:
                del self._held[one.partition]
            if released:
                self._link.post(protocol.Revoked(consumer=self._number, partitions=[one.id for one in released]))

    async def _tell_lost(self, partitions: list[consumer.Buffer]) -> None:
        announced = [one.partition for one in partitions if one.is_announced]
        if announced and self._listener is not None:
            await self._listener.on_lost(announced)

    def _mine(self) -> Collection[TopicPartition]:
        return self._held.keys()

    def _fence(self) -> int:
        return self._number

    async def _settled_id(self, partition: TopicPartition) -> int:
        held = self._held.get(partition)
        if held is None or not held.is_announced:  # then the commit belongs to an earlier assignment
            raise FencedError(
                f"{partition.topic}:{partition.partition} is not assigned to this member of group "
                f"{self._name!r}; nothing was committed, the partition's owner repeats the work"
            )
        return held.id
