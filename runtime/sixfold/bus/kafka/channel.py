"""Implements `Channel` for Kafka. For speed, it has its own connections to the brokers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Self

import structlog
from aiokafka import errors as kafka

from sixfold.bus import validation
from sixfold.bus.base import BusUnavailableError, NewRecord, Record, RecordTooLargeError, TopicPartition
from sixfold.bus.kafka import admin, leader_epochs, positions, producer
from sixfold.bus.kafka.client import aiokafka_internals, api_versions, batch_reader, client_lifecycle, error_codes
from sixfold.bus.kafka.client.broker_connection import BrokerConnection
from sixfold.bus.kafka.client.connector import CONNECTION_ERRORS
from sixfold.bus.kafka.client.raw_protocol import FetchPosition, FetchRequest, ProduceRequest
from sixfold.bus.kafka.client.record_batch import RecordBatch
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.context import ClientContext
from sixfold.concurrency.backoff import Backoff
from sixfold.machine import clock as clocks

# Connections to the leaders of partitions.

CLIENT_ID = "sixfold-channel"
"""Not that of the other connections, so that they do not use up a quota for this client id."""


class LeaderConnections:
    """A set of connections to the Kafka brokers that lead partitions.

    The class `Channel` has one set for reading and one for writing, because a broker answers the requests of a
    connection in order. A fetch that waits for records would delay writes on the same connection.
    """

    def __init__(
        self,
        admin: admin.TopicAdmin,
        settings: KafkaSettings,
        on_disconnect: Callable[[], None] = lambda: None,
    ) -> None:
        """Creates an empty set of connections to Kafka brokers. `on_disconnect` is called when a connection breaks."""
        self._admin = admin
        self._settings = settings
        self._on_disconnect = on_disconnect
        self._connections: dict[int, BrokerConnection] = {}
        self._leaders: dict[TopicPartition, int] = {}
        self._closed = False

    def get_connection(self, partition: TopicPartition) -> BrokerConnection | None:
        """Returns the open connection to the partition's leader, or None. If None, call the method `open`."""
        leader = self._connections.get(self._leaders.get(partition, -1))
        return leader if leader is not None and leader.connected() else None

    def group_by_connection(self, partitions: Iterable[TopicPartition]) -> dict[BrokerConnection, list[TopicPartition]]:
        """Leaves out the partitions for which `get_connection` returns None."""
        groups: dict[BrokerConnection, list[TopicPartition]] = {}
        for partition in partitions:
            if leader := self.get_connection(partition):
                groups.setdefault(leader, []).append(partition)
        return groups

    async def open(self, partitions: Collection[TopicPartition]) -> str:
        """Finds the leaders of these partitions and connects to them, without retries.

        Returns an error message, or an empty string on success.
        """
        try:
            async with asyncio.timeout(self._settings.connect_timeout_s):
                cluster = await self._admin.call("looking for leaders", _refresh_cluster)
                names = sorted({partition.topic for partition in partitions})
                known_leaders = admin.get_leaders((await self._admin.describe(names, skip_denied=True)).values())
        except (*CONNECTION_ERRORS, BusUnavailableError) as error:
            return str(error) or type(error).__name__
        leaders = {partition: known_leaders.get(partition) for partition in partitions}
        brokers = {leader: cluster.broker_metadata(leader) for leader in leaders.values() if leader is not None}
        problems = await asyncio.gather(*(self._connect(leader, broker) for leader, broker in brokers.items()))
        self._leaders.update({partition: leader for partition, leader in leaders.items() if leader is not None})
        leaderless = [
            f"{partition.topic}:{partition.partition} has no leader"
            for partition, leader in leaders.items()
            if leader is None
        ]
        return "; ".join(filter(None, (*leaderless, *problems)))

    async def _connect(self, leader: int, broker: Any) -> str:
        if broker is None:
            return "a partition has no leader"
        existing = self._connections.get(leader)
        if existing is not None and existing.connected():
            if (existing.host, existing.port) == (broker.host, broker.port):
                return ""
            del self._connections[leader]
            existing.close()  # its address may belong to another broker now
        try:
            new_connection = await self._admin.connector.connect(broker.host, broker.port, self._on_closed, CLIENT_ID)
        except CONNECTION_ERRORS as error:
            return f"{broker.host}:{broker.port}: {str(error) or type(error).__name__}"
        existing = self._connections.get(leader)
        if self._closed or (existing is not None and existing.connected()):  # another task was faster
            new_connection.close()
        else:
            self._connections[leader] = new_connection
        return ""

    def forget(self, partition: TopicPartition) -> None:
        """Forgets which broker leads the partition, because the leader may have changed."""
        self._leaders.pop(partition, None)

    def _on_closed(self, *_: object) -> None:
        asyncio.get_running_loop().call_soon(self._report_disconnect)  # not in the middle of the write that has failed

    def _report_disconnect(self) -> None:
        if not self._closed:
            self._on_disconnect()

    def close(self) -> None:
        """Disconnects."""
        self._closed = True
        for leader in self._connections.values():
            leader.close()


async def _refresh_cluster(client: Any) -> Any:
    """The current brokers of the cluster."""
    network = aiokafka_internals.get_network_client(client)
    await network.force_metadata_update()
    return network.cluster


_UNKNOWN = kafka.UnknownTopicOrPartitionError.errno
_TOO_LARGE = (kafka.MessageSizeTooLargeError.errno, kafka.RecordListTooLargeError.errno)
RESEND_DELAY_MAX_S = 1.0
"""Longest wait before the last record is sent again, while no broker accepts it."""
REJECTION_WINDOW_S = 2.0
"""A broker closes the connection at once to reject a record. If the connection ends later than this after the record
was sent, there is another cause."""


class Outbox:
    """The writing half of a channel on Kafka. It sends Produce requests directly to the leaders of partitions."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._brokers = LeaderConnections(context.admin, context.settings, on_disconnect=self._schedule_resend)
        self._last_sent: NewRecord | None = None
        """The last record passed to `send`."""
        self._resend_task: asyncio.Task[None] | None = None
        self._resend_count = 0
        self._sent_at = 0.0

    async def close(self) -> None:
        """Disconnects."""
        self._brokers.close()
        if self._resend_task is not None:
            self._resend_task.cancel()
            await asyncio.wait({self._resend_task})

    # Implementation of `store`.

    async def store(self, records: Sequence[NewRecord], partitions: Collection[int]) -> None:
        """Stores all `records` in each of `partitions`. Waits only for the leaders (acks=1), not for their replicas."""
        topic = records[0].topic
        for record in records:
            await self._check(record)
        start = 0
        while start < len(records):
            batch = RecordBatch(self._context.settings.batch_bytes)
            start += batch.add(records[start:], clocks.now_ms(self._context.clock))
            await self._deliver(topic, partitions, batch.build())

    async def _check(self, record: NewRecord) -> None:
        topic = self._context.admin.get_cached(record.topic) or await self._context.admin.find(record.topic)
        size = validation.compute_size_bytes(record.key, record.value, record.headers)
        if size > topic.record_bytes_max:
            topic = await self._context.admin.refresh(record.topic)  # its limit may have been raised meanwhile
        producer.check_size(record.topic, size, topic.record_bytes_max)

    async def _deliver(self, topic: str, partitions: Collection[int], data: bytes) -> None:
        deadline_s = self._context.clock.monotonic() + self._context.settings.publish_timeout_s
        remaining = {TopicPartition(topic, index) for index in partitions}
        failures = 0
        while True:
            partitions_by_leader = self._brokers.group_by_connection(remaining)
            remaining -= await self._produce(partitions_by_leader, data)
            if not remaining:
                return
            problem = await self._brokers.open(remaining)
            if self._context.clock.monotonic() >= deadline_s:
                reason = problem or "the broker did not store them"
                raise client_lifecycle.unavailable_error(self._context.bootstrap, f"storing records in {topic}", reason)
            if problem or any(remaining.intersection(tried) for tried in partitions_by_leader.values()):
                failures += 1
                await self._context.clock.sleep(aiokafka_internals.BROKER_BACKOFF.compute_delay_s(failures))

    async def _produce(
        self, partitions_by_leader: Mapping[BrokerConnection, Sequence[TopicPartition]], data: bytes
    ) -> set[TopicPartition]:
        """Sends the record batch `data` to each partition. Returns those that have stored it."""
        timeout_ms = int(self._context.settings.request_timeout_s * 1000)
        responses = []
        for leader, own in partitions_by_leader.items():
            with contextlib.suppress(*CONNECTION_ERRORS):
                responses.append(leader.send(ProduceRequest(dict.fromkeys(own, data), acks=1, timeout_ms=timeout_ms)))
        codes: dict[TopicPartition, int] = {}
        for response in responses:
            with contextlib.suppress(*CONNECTION_ERRORS):
                codes |= {partition: result.error_code for partition, result in (await response).partitions.items()}
        for partition, code in codes.items():
            if code:
                self._brokers.forget(partition)
                await self._handle_error_code(partition, code)
        return {partition for partition, code in codes.items() if not code}

    async def _handle_error_code(self, partition: TopicPartition, code: int) -> None:
        """Handles the Kafka error `code` of a rejected write. Raises an error unless a retry may help."""
        error = error_codes.get_class(code)
        if code == _UNKNOWN:
            await self._context.admin.refresh(partition.topic)  # brokers learn of a new topic one after another
        elif code in _TOO_LARGE:
            raise RecordTooLargeError(f"the broker rejected a record for {partition.topic!r} as too large")
        elif not error.retriable:
            raise client_lifecycle.to_bus_error(
                self._context.bootstrap, f"storing a record in {partition.topic}", error()
            )

    # Implementation of `send`.

    def send(self, record: NewRecord) -> None:
        """Sends `record` to its partition without waiting for the result (acks=0).

        The broker sends no response; if it cannot store the record, it closes the connection.
        """
        self._last_sent = record
        assert record.partition is not None
        partition = TopicPartition(record.topic, record.partition)
        leader = self._brokers.get_connection(partition)
        if leader is None:
            self._schedule_resend()
            return
        batch = RecordBatch(self._context.settings.batch_bytes)
        batch.add([record], clocks.now_ms(self._context.clock))
        with contextlib.suppress(kafka.KafkaConnectionError):  # the end of the connection causes a resend
            leader.write(ProduceRequest({partition: batch.build()}, acks=0, timeout_ms=0))
        self._sent_at = self._context.clock.monotonic()

    def _schedule_resend(self) -> None:
        if self._last_sent is not None and (self._resend_task is None or self._resend_task.done()):
            self._resend_task = asyncio.create_task(self._reconnect_and_resend(), name="channel sends again")

    async def _reconnect_and_resend(self) -> None:
        """Reconnects to the partition's leader, and sends the most recent record again. Retries with backoff."""
        if self._context.clock.monotonic() - self._sent_at > REJECTION_WINDOW_S:
            self._resend_count = 0
        backoff = Backoff(self._context.settings.retry_backoff_ms / 1000, RESEND_DELAY_MAX_S)
        while self._last_sent is not None:
            record = self._last_sent
            assert record.partition is not None
            partition = TopicPartition(record.topic, record.partition)
            if self._resend_count:
                await self._context.clock.sleep(backoff.compute_delay_s(self._resend_count))
            self._resend_count += 1
            self._brokers.forget(partition)
            reason = await self._brokers.open([partition])
            if self._brokers.get_connection(partition) is not None:
                self.send(self._last_sent)
                return
            structlog.get_logger().warning(
                "the bus did not accept a record; it will be sent again",
                action="bus.channel.failed",
                topic=partition.topic,
                error=reason,
            )


class KafkaChannel:
    """The `Channel` on Kafka: reads `partition` from `offset` or from its end, and writes to any partition.

    It sends one fetch at a time directly to the partition's leader, which responds as soon as there is a record.
    """

    def __init__(self, context: ClientContext, partition: TopicPartition, offset: int | None) -> None:
        self._context = context
        self._partition = partition
        self._start_offset = offset
        self._offset = 0
        self._record_bytes = 0.0
        """Average stored size of the last records, including overhead."""
        self._brokers = LeaderConnections(context.admin, context.settings)
        self._epochs = leader_epochs.EpochTracker(context.admin, context.clock)
        self._outbox = Outbox(context)

    async def __aenter__(self) -> Self:
        self._context.admin.connector.check_apis(api_versions.CHANNEL)
        await self._context.admin.check(self._partition)
        versions = await self._context.admin.fetch_versions([self._partition.topic])
        if log := positions.get_log_version(versions, self._partition):
            self._epochs.logs[self._partition] = log
        self._epochs.unconfirmed.add(self._partition)
        self._offset = (
            (await self._context.reader.fetch_ranges([self._partition]))[self._partition].end
            if self._start_offset is None
            else self._start_offset
        )
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._brokers.close()
        await self._outbox.close()

    async def store(self, records: Sequence[NewRecord], partitions: Sequence[int]) -> None:
        await self._outbox.store(records, partitions)

    async def send(self, record: NewRecord) -> None:
        self._outbox.send(record)

    async def receive(self, *, wait_s: float, count: int = 1) -> list[Record]:
        deadline_s = self._context.clock.monotonic() + wait_s
        remaining_s = wait_s
        while True:
            records = await self._fetch(remaining_s, count)
            if records:
                return records
            remaining_s = deadline_s - self._context.clock.monotonic()
            if remaining_s <= 0:
                return []
            if records is None:
                await self._context.clock.sleep(min(remaining_s, self._context.settings.retry_backoff_ms / 1000))

    async def _fetch(self, wait_s: float, count: int) -> list[Record] | None:
        """Sends one fetch request to the partition's leader, and returns the records. None if no usable response came.

        The broker waits up to `wait_s` for about `count` records.
        """
        leader = self._brokers.get_connection(self._partition)
        if leader is None:
            await self._brokers.open([self._partition])
            leader = self._brokers.get_connection(self._partition)
            if leader is None:
                return None
        request = FetchRequest(
            {self._partition: FetchPosition(self._offset, self._epochs.get_epoch(self._partition))},
            wait_ms=int(min(wait_s, self._context.settings.request_timeout_s / 3) * 1000),
            bytes_max=self._context.settings.fetch_partition_bytes,
            partition_bytes_max=self._context.settings.fetch_partition_bytes,
            bytes_min=max(1, int((count - 0.5) * self._record_bytes)) if count > 1 else 1,
            is_read_committed=False,
        )
        try:
            response = await leader.send(request)
            result = response.partitions.get(self._partition)
            if code := response.error_code if result is None else result.error_code:
                await self._handle_error_code(code)
                return None
            self._epochs.unconfirmed.clear()
            data = b"" if result is None else result.records
            fetched = batch_reader.FetchedRecords(self._partition, data, self._offset)
            records = fetched.take_all()
        except (*CONNECTION_ERRORS, batch_reader.DamagedBatchError):
            leader.close()
            return None
        self._offset = fetched.end_offset
        if records:
            self._record_bytes = len(data) / len(records)
        return records

    async def _handle_error_code(self, code: int) -> None:
        error = error_codes.get_class(code)
        if code in leader_epochs.EPOCH_ERRORS:
            self._brokers.forget(self._partition)
            with contextlib.suppress(BusUnavailableError):  # the next fetch is rejected again
                await self._follow_change()
        elif code == kafka.OffsetOutOfRangeError.errno:
            if await self._follow_change():
                return
            self._offset = (await self._context.reader.fetch_ranges([self._partition]))[self._partition].start
        elif error.retriable:
            self._brokers.forget(self._partition)
        else:
            operation = f"reading {self._partition.topic}:{self._partition.partition}"
            raise client_lifecycle.to_bus_error(self._context.bootstrap, operation, error())

    async def _follow_change(self) -> bool:
        """Continues in the partition's current log, where it diverges. Returns whether the log has changed."""
        change = (await self._epochs.find_changes([self._partition])).get(self._partition)
        if change is None:
            return False
        if self._offset > change.common_end:
            leader_epochs.log_truncation(self._partition, self._offset, change.common_end, None)
            self._offset = change.common_end
        self._epochs.accept(self._partition, change)
        return True
