"""The client side of the embedded bus: caches topics and partition ids, looks up offsets, and appends records."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from sixfold import errors
from sixfold.bus import partitioner, validation
from sixfold.bus.base import (
    NewRecord,
    Offsets,
    Position,
    RecordTooLargeError,
    TopicPartition,
    TopicSpec,
    UnknownTopicError,
)
from sixfold.bus.embedded import Settings, protocol, record_batch
from sixfold.bus.embedded.connection import BrokerConnection
from sixfold.concurrency.tasks import discard_error, shield
from sixfold.machine import clock as clocks


class TopicCache:
    """The client's copy of the broker's topics with their partition ids.

    It is updated when a topic is unknown, and when the broker rejects a write that used an outdated entry.
    """

    def __init__(self, connection: BrokerConnection, settings: Settings, clock: clocks.Clock) -> None:
        self.connection = connection
        self.settings = settings
        self._clock = clock
        self._topics: dict[str, protocol.Topic] = {}
        self._partitions_by_id: dict[int, TopicPartition] = {}
        self._refresh_task: asyncio.Task[None] | None = None
        """The next refresh, until it starts."""
        self._round_robin: dict[str, int] = {}

    async def topics(self) -> dict[str, TopicSpec]:
        """All existing topics."""
        await self.refresh()
        return {name: topic.spec for name, topic in self._topics.items()}

    def evict(self, name: str) -> None:
        """Removes a deleted topic from the cache."""
        self._topics.pop(name, None)

    async def get_topic(self, name: str) -> protocol.Topic:
        """A topic with its partition ids. Raises UnknownTopicError."""
        if name not in self._topics:
            await self.refresh()
        if name not in self._topics:
            if self.settings.owner_socket:  # the topic may exist, but be hidden from this client
                await self.connection.call(protocol.ListTopics(required=[name]), protocol.Topics)
            raise validation.unknown_topic_error(name)
        return self._topics[name]

    async def get_partition_id(self, partition: TopicPartition) -> int:
        """The id of a partition. Raises UnknownTopicError, and UsageError if the topic has no such partition."""
        topic = await self.get_topic(partition.topic)
        if partition.partition >= len(topic.partitions):  # it may have more partitions meanwhile
            await self.refresh()
            topic = await self.get_topic(partition.topic)
        if not 0 <= partition.partition < len(topic.partitions):
            raise validation.unknown_partition_error(partition.topic, partition.partition, len(topic.partitions))
        return topic.partitions[partition.partition]

    async def retry_if_stale[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Calls `operation` and returns its result. After an UnknownTopicError, refreshes the cache and tries once more.

        The topic may have been deleted and created again, with new partition ids.
        """
        try:
            return await operation()
        except UnknownTopicError:
            await self.refresh()
            return await operation()

    async def refresh(self) -> None:
        """Reads all topics again, because other processes change them, too.

        Concurrent callers share one request, because all functions of a process look for new topics at the same time.
        """
        if self._refresh_task is None:
            self._refresh_task = asyncio.create_task(self._refresh(), name="refresh topics")
            self._refresh_task.add_done_callback(discard_error)
        await shield(self._refresh_task)

    async def _refresh(self) -> None:
        self._refresh_task = None  # later callers need a newer response
        reply = await self.connection.call(protocol.ListTopics(), protocol.Topics)
        self._topics = {topic.spec.name: topic for topic in reply.topics}
        for name, topic in self._topics.items():
            for index, partition_id in enumerate(topic.partitions):
                if partition_id not in self._partitions_by_id:
                    self._partitions_by_id[partition_id] = TopicPartition(name, index)

    async def fetch_ranges(self, partitions: list[int]) -> list[Offsets]:
        """Returns the start and end offset of each partition. `partitions` is a list of numeric partition ids."""
        reply = await self.connection.call(protocol.GetOffsets(partitions=partitions), protocol.Ranges)
        return [Offsets(start, end) for start, end in reply.ranges]

    async def offsets(self, partition: TopicPartition) -> Offsets:
        """The readable offsets of a partition."""

        async def fetch_offsets() -> Offsets:
            return (await self.fetch_ranges([await self.get_partition_id(partition)]))[0]

        return await self.retry_if_stale(fetch_offsets)

    async def offset_at(self, partition: TopicPartition, timestamp_ms: int) -> int:
        """Returns the offset of the first record in `partition` whose timestamp is `timestamp_ms` or later."""

        async def fetch_offset() -> int:
            request = protocol.OffsetAt(partition=await self.get_partition_id(partition), timestamp_ms=timestamp_ms)
            return (await self.connection.call(request, protocol.OffsetReply)).offset

        return await self.retry_if_stale(fetch_offset)

    async def committed(self, group: str) -> dict[TopicPartition, int]:
        """The committed offsets of a group."""
        reply = await self.connection.call(protocol.GetCommitted(group=group), protocol.Committed)
        if any(partition not in self._partitions_by_id for partition, _ in reply.offsets):
            await self.refresh()
        return {
            self._partitions_by_id[partition]: offset
            for partition, offset in reply.offsets
            if partition in self._partitions_by_id
        }

    async def write(
        self,
        records: Sequence[NewRecord],
        *,
        consumer: int = 0,
        group: str = "",
        state: list[protocol.StateRow] | None = None,
        offsets: Mapping[int, int] | None = None,
        sources: Sequence[int] = (),
        keep_after_timeout: bool = False,
        durable: bool = True,
    ) -> list[Position]:
        """Appends records, stores `state` and commits `offsets` (by partition id) in one transaction.

        If `keep_after_timeout` is true, a timeout raises InDoubtError: the write may still succeed, and the caller can
        use the error to wait for it again. Unless `durable` is true, the write is not synced to disk.
        """
        names = {record.topic for record in records}
        while True:
            for name in names:
                await self.get_topic(name)
            used_topics = {name: self._topics.get(name) for name in names}
            try:
                builder = record_batch.BatchBuilder(
                    records,
                    self._topics,
                    now_ms=clocks.now_ms(self._clock),
                    batch_bytes_max=self.settings.batch_bytes_max,
                    select_partition=self._select_partition,
                )
                request = protocol.Write(
                    producer=self.connection.producer,
                    sent_ms=clocks.now_ms(self._clock),
                    batches=builder.to_batches(),
                    consumer=consumer,
                    group=group,
                    state=state or [],
                    offsets=list(offsets.items()) if offsets else [],
                    sources=list(sources),
                    durable=durable,
                )
                written = await self.connection.call(request, protocol.Written, keep_after_timeout=keep_after_timeout)
                return builder.compute_positions(written.bases)
            except UnknownTopicError, RecordTooLargeError, errors.UsageError:
                # Nothing was stored. Since it was read, a topic may have been created again, or got more partitions or
                # a higher limit.
                await self.refresh()
                if all(self._topics.get(name) == topic for name, topic in used_topics.items()):
                    raise

    def _select_partition(self, record: NewRecord, count: int) -> int:
        """Selects the partition of a record. Its topic has `count` partitions."""
        if record.partition is not None:
            if not 0 <= record.partition < count:
                raise validation.unknown_partition_error(record.topic, record.partition, count)
            return record.partition
        if record.key is not None:
            return partitioner.select_partition(record.key, count)
        counter = self._round_robin.get(
            record.topic, self.connection.producer
        )  # processes start with different partitions
        self._round_robin[record.topic] = counter + 1
        return counter % count
