"""A consumer that is a member of a group. The owner of the log assigns and revokes its partitions.

One task executes the owner's instructions in order, so each call of a listener ends before the next one starts.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from types import TracebackType
from typing import Self

import msgspec

from sixfold import errors
from sixfold.bus.base import BusUnavailableError, FencedError, Listener, TopicPartition
from sixfold.bus.embedded import connection, consumer, protocol
from sixfold.bus.embedded.topic_cache import TopicCache
from sixfold.concurrency.tasks import cancel_and_wait


class GroupConsumer(consumer.BaseConsumer):
    """A member of a consumer group on the embedded bus. It reads the partitions that the broker assigns to it."""

    def __init__(self, topic_cache: TopicCache, request: protocol.Join, listener: Listener | None) -> None:
        """`request` is sent to each owner of the log, with this consumer's number and its claims."""
        super().__init__(topic_cache, request.group)
        self._request = request
        self._listener = listener
        self._owned: dict[TopicPartition, consumer.PartitionBuffer] = {}
        """Partitions that this member owns, as far as it knows, including those being assigned or revoked."""
        self._last_commits: dict[int, tuple[int, int, int] | None] = {}
        """By partition id: the group's last commit before this member got the partition."""
        self._rebalance_steps: deque[
            tuple[Callable[[list[consumer.PartitionBuffer]], Awaitable[None]], list[consumer.PartitionBuffer]]
        ] = deque()
        self._rebalance_task: asyncio.Task[None] | None = None
        self._joined: asyncio.Future[None] | None = None

    async def __aenter__(self) -> Self:
        for topic in self._request.topics:
            await self._topic_cache.get_topic(topic)
        self._consumer_id = self._connection.attach(self)
        self._joined = asyncio.get_running_loop().create_future()
        self._join()
        try:
            async with asyncio.timeout(self._settings.connect_timeout_s):
                await self._joined
        except BaseException as error:
            self._connection.post(
                protocol.Leave(consumer=self._consumer_id)
            )  # the owner may still process the Join message
            self._connection.detach(self._consumer_id)
            self._consumer_id = 0
            if isinstance(error, TimeoutError):
                raise BusUnavailableError(
                    connection.format_unresponsive_message(
                        self._connection.describe_owner(), self._settings.connect_timeout_s
                    )
                ) from error
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._rebalance_task is not None:
                await cancel_and_wait(self._rebalance_task, reraise=True)
        finally:
            self._owned.clear()
            await super().__aexit__(kind, error, trace)

    def _join(self) -> None:
        claims = {buffer.id: self._last_commits[buffer.id] for buffer in self._owned.values()}
        self._connection.post(msgspec.structs.replace(self._request, consumer=self._consumer_id, claims=claims))

    def on_message(self, message: protocol.Push) -> None:
        if isinstance(message, (protocol.Fetched, protocol.FetchFailed)):
            super().on_message(message)
        elif isinstance(message, protocol.Joined):
            self._on_joined(message)
        elif isinstance(message, protocol.Assigned):
            self._on_grants(message.grants)
        elif isinstance(message, protocol.Revoke):
            self._enqueue_step(self._revoke, self._stop_reading(message.partitions))
        else:
            self._lose(message.partitions)

    def _on_joined(self, message: protocol.Joined) -> None:
        if message.kind:
            self.on_error(protocol.decode_error(message.kind, message.message))
            return
        if self._joined is not None and not self._joined.done():
            self._joined.set_result(None)
        if rejected := [buffer.id for buffer in self._owned.values() if buffer.id not in message.assigned]:
            self._lose(rejected)
            self._connection.post(protocol.Revoked(consumer=self._consumer_id, partitions=rejected))

    def on_reconnect(self) -> None:
        # Claim the current partitions from the new owner. Instructions of the last owner are still carried out.
        self._join()
        super().on_reconnect()

    def on_error(self, error: errors.SixfoldError) -> None:
        if self._joined is not None and not self._joined.done():
            self._joined.set_exception(error)
        else:
            super().on_error(error)

    def _on_grants(self, grants: Sequence[protocol.Grant]) -> None:
        buffers = []
        for grant in grants:
            buffer = consumer.PartitionBuffer(TopicPartition(grant.topic, grant.number), grant.partition, grant.offset)
            buffer.active = False
            self._owned[buffer.partition] = buffer
            self._last_commits[buffer.id] = grant.last_commit
            buffers.append(buffer)
        self._enqueue_step(self._assign, buffers)

    def _stop_reading(self, partition_ids: Sequence[int]) -> list[consumer.PartitionBuffer]:
        """Stops returning records of these partitions."""
        buffers = [buffer for buffer in self._owned.values() if buffer.id in partition_ids]
        for buffer in buffers:
            buffer.revoking = True
            self._remove_buffer(buffer)
        return buffers

    def _lose(self, partition_ids: Sequence[int]) -> None:
        lost_buffers = self._stop_reading(partition_ids)
        for buffer in lost_buffers:
            del self._owned[buffer.partition]
        if lost_buffers:
            self._enqueue_step(self._notify_lost, lost_buffers)

    def _enqueue_step(
        self,
        step: Callable[[list[consumer.PartitionBuffer]], Awaitable[None]],
        partitions: list[consumer.PartitionBuffer],
    ) -> None:
        self._rebalance_steps.append((step, partitions))
        if self._rebalance_task is None or self._rebalance_task.done():
            self._rebalance_task = asyncio.get_running_loop().create_task(
                self._run_steps(), name=f"rebalance {self._group}"
            )

    async def _run_steps(self) -> None:
        while self._rebalance_steps:
            step, partitions = self._rebalance_steps.popleft()
            try:
                await step(partitions)
            except Exception as error:  # raised by the listener; the next fetch raises it
                self._error = error
                self._wake()

    def _filter_owned(self, partitions: Sequence[consumer.PartitionBuffer]) -> list[consumer.PartitionBuffer]:
        return [buffer for buffer in partitions if self._owned.get(buffer.partition) is buffer]

    async def _assign(self, partitions: list[consumer.PartitionBuffer]) -> None:
        buffers = [buffer for buffer in self._filter_owned(partitions) if not buffer.revoking]
        for buffer in buffers:
            self._add_buffer(buffer)
            buffer.is_announced = True
        try:
            if buffers and self._listener is not None:
                await self._listener.on_assigned([buffer.partition for buffer in buffers])
        finally:
            for buffer in self._filter_owned(buffers):
                buffer.active = not buffer.revoking
            self._request_more()

    async def _revoke(self, partitions: list[consumer.PartitionBuffer]) -> None:
        announced = [buffer for buffer in self._filter_owned(partitions) if buffer.is_announced]
        try:
            if announced and self._listener is not None:
                await self._listener.on_revoked([buffer.partition for buffer in announced])
        finally:
            released = self._filter_owned(partitions)
            for buffer in released:
                del self._owned[buffer.partition]
            if released:
                self._connection.post(
                    protocol.Revoked(consumer=self._consumer_id, partitions=[buffer.id for buffer in released])
                )

    async def _notify_lost(self, partitions: list[consumer.PartitionBuffer]) -> None:
        announced = [buffer.partition for buffer in partitions if buffer.is_announced]
        if announced and self._listener is not None:
            await self._listener.on_lost(announced)

    def _get_state_partitions(self) -> Collection[TopicPartition]:
        return self._owned.keys()

    def _get_fencing_id(self) -> int:
        return self._consumer_id

    async def _get_commit_partition_id(self, partition: TopicPartition) -> int:
        buffer = self._owned.get(partition)
        if buffer is None or not buffer.is_announced:  # then the commit belongs to an earlier assignment
            raise FencedError(
                f"{partition.topic}:{partition.partition} is not assigned to this member of group "
                f"{self._group!r}; nothing was committed, the partition's owner repeats the work"
            )
        return buffer.id
