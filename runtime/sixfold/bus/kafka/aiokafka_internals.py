"""All access to the private members of aiokafka.

Each function says why the public API is not enough. Issue numbers refer to https://github.com/aio-libs/aiokafka/issues.
Private members can change in any release, so `pyproject.toml` allows only one minor version of aiokafka. Before an
upgrade, compare the sources of both versions. A test checks that every member used here exists.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import socket
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

from aiokafka import AIOKafkaClient, AIOKafkaConsumer, AIOKafkaProducer, TopicPartition, conn
from aiokafka import errors as kafka
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.conn import AIOKafkaConnection
from aiokafka.consumer.fetcher import READ_UNCOMMITTED, FetchError, FetchResult, PartitionRecords
from aiokafka.producer.message_accumulator import BatchBuilder, MessageBatch
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.group import LeaveGroupRequest
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.structs import OffsetAndMetadata

from sixfold.bus.base import Header

# Network clients and their connections.


def get_network_client(client: AIOKafkaAdminClient | AIOKafkaConsumer | AIOKafkaProducer) -> AIOKafkaClient:
    """Returns the object that has the connections and the cluster metadata of `client`. Only a producer exposes it."""
    return client.client if isinstance(client, AIOKafkaProducer) else client._client


async def send_request(admin: AIOKafkaAdminClient, request: Request, node_id: int | None = None) -> Response:
    """Sends a request to the broker `node_id`, or to any broker. The admin client has methods for only a few requests."""
    return await admin._send_request(request, node_id)


def get_replica_count(network: AIOKafkaClient, topic: str, partition: int) -> int | None:
    """Returns a partition's number of replicas, or None if it is unknown. The public metadata has only the leader."""
    metadata = network.cluster._partitions.get(topic, {}).get(partition)
    return None if metadata is None else len(metadata.replicas)


def watch_connections(
    network: AIOKafkaClient,
    *,
    on_connection: Callable[[AIOKafkaConnection], None],
    on_all_down: Callable[[], Awaitable[None]],
) -> None:
    """Calls `on_connection` before each use of a connection. Awaits `on_all_down` if connecting fails and none is open.

    aiokafka has no socket options, and no reconnect backoff (issue 496).
    """
    get_connection = network._get_conn

    async def get_watched_connection(*arguments: Any, **options: Any) -> AIOKafkaConnection | None:
        connection = await get_connection(*arguments, **options)
        if connection is not None:
            on_connection(connection)
        elif not any(other.connected() for other in network._conns.values()):
            await on_all_down()
        return connection

    network._get_conn = get_watched_connection


def abort_network_client(network: AIOKafkaClient) -> None:
    """Ends the metadata updates and closes all connections without waiting, after `close` failed or did not return."""
    if network._sync_task is not None:
        network._sync_task.cancel()
    for connection in list(network._conns.values()):
        connection.close()


def guard_requests(connection: AIOKafkaConnection) -> None:
    """Patches a connection, so that no request creates a topic by accident or ends the task that sends it.

    aiokafka lets each Metadata request create the topics that it names, which brokers do by default, with their own
    settings. It also expects OSError from a write to a broken connection, but uvloop raises RuntimeError (issue 1038).
    """
    if getattr(connection, "is_guarded", False):
        return
    send = connection.send

    def send_guarded(request: Request, **options: Any) -> Any:
        if type(request) is MetadataRequest:
            request._allow_auto_topic_creation = False
        try:
            return send(request, **options)
        except NotImplementedError:  # a kind of RuntimeError: the broker is too old for the request
            raise
        except RuntimeError as error:
            connection.close(reason=conn.CloseReason.CONNECTION_BROKEN)
            raise kafka.KafkaConnectionError(f"the connection broke: {error}") from error

    connection.send = send_guarded
    connection.is_guarded = True


def get_socket(connection: AIOKafkaConnection) -> socket.socket | None:
    """Returns the socket of a connection, or None if it is closed. aiokafka has no socket options."""
    return None if connection._writer is None else connection._writer.get_extra_info("socket")


def take_over_transport(connection: AIOKafkaConnection, protocol: asyncio.Protocol) -> asyncio.Transport:
    """Makes `protocol` receive the data of an open connection, and returns the transport.

    aiokafka's own reader wakes a task twice per response. Call `mark_closed` when the connection is lost.
    """
    transport: asyncio.Transport = connection._writer.transport
    connection._read_task.cancel()
    transport.set_protocol(protocol)
    return transport


def mark_closed(connection: AIOKafkaConnection) -> None:
    """Prevents aiokafka's warning about an unclosed connection after `take_over_transport`."""
    connection._reader = None
    connection._writer = None


class _OAuthAuthenticator(conn.OAuthAuthenticator):  # type: ignore[misc]  # aiokafka has no types
    async def step(self, payload: bytes | None) -> tuple[bytes, bool] | None:
        # RFC 7628, 3.2.2: a server that rejects the token sends a reason, otherwise nothing
        if self._token_sent and payload:
            raise kafka.SaslAuthenticationFailed("the broker rejected the token")
        next_step: tuple[bytes, bool] | None = await super().step(payload)
        return next_step


def raise_on_rejected_tokens() -> None:
    """Makes all connections of this process raise SaslAuthenticationFailed if a broker rejects their OAuth token.

    aiokafka ignores the rejection and then reports an empty cluster. It has no option for another authenticator.
    """
    conn.OAuthAuthenticator = _OAuthAuthenticator


# Producers.

RecordAppender = Callable[[int, int, bytes | None, bytes | None, list[Header]], object | None]
"""Appends a record to a batch: (index in the batch, timestamp in ms, key, value, headers). Returns None if it is full."""


def get_record_appender(batch: BatchBuilder) -> RecordAppender:
    """Returns the compiled function that appends a record to an empty batch. Call `close_batch` afterwards.

    The public `append` adds two Python calls per record, which is too slow for large publishes and table writes.
    """
    append: RecordAppender = batch._builder.append
    return append


def close_batch(batch: BatchBuilder, record_count: int) -> None:
    """Closes a batch that was filled through `get_record_appender`, which does not count the records."""
    batch._relative_offset = record_count
    batch.close()


def track_topic(producer: AIOKafkaProducer, topic: str) -> None:
    """Makes the producer refresh the metadata of `topic`.

    aiokafka reads all topics at the start, but refreshes only those that it had to look up. Batches for another topic
    would never learn of a new leader. `add_topic` alone would create a future for every record.
    """
    if topic not in producer.client._topics:
        producer.client.add_topic(topic)


def set_leader_timeout(producer: AIOKafkaProducer, timeout_s: float) -> None:
    """Sets how long a batch waits for a partition without a leader. aiokafka uses the timeout of one request."""
    producer._message_accumulator._batch_ttl = timeout_s


def has_sender_stopped(producer: AIOKafkaProducer) -> bool:
    """Whether an error has ended the task that sends the batches. aiokafka neither reports this nor recovers."""
    return bool(producer._sender.sender_task.done())


def has_open_transaction(producer: AIOKafkaProducer) -> bool:
    """Whether the producer has a transaction that it can abort. There is no public transaction state."""
    manager = producer._txn_manager
    return bool(manager.is_in_transaction() and not manager.is_fatal_error())


def add_partition_to_transaction(producer: AIOKafkaProducer, partition: TopicPartition) -> None:
    """Adds a partition to the open transaction. aiokafka does so only when it sends a record there."""
    producer._txn_manager.maybe_add_partition_to_txn(partition)


async def abort_producer(producer: AIOKafkaProducer) -> None:
    """Fails all unacknowledged batches and ends the producer's tasks, after `stop` failed or did not return.

    `stop` waits forever for batches that no broker accepts (issue 1101).
    """
    accumulator = producer._message_accumulator
    batches = set(_iter_unacknowledged_batches(producer))
    accumulator._pending_batches.update(batches)
    accumulator.fail_all(kafka.ProducerClosed())
    try:
        await producer.client.close()
        try:
            await producer._sender.close()
        finally:
            await producer.client.close()  # connections that the sender opened meanwhile
    finally:
        for batch in batches.union(_iter_unacknowledged_batches(producer)):
            drained = batch._drain_waiter
            if drained.done() and not drained.cancelled():
                drained.exception()  # the publishers know the error; prevents a warning of asyncio


def _iter_unacknowledged_batches(producer: AIOKafkaProducer) -> Iterator[MessageBatch]:
    accumulator = producer._message_accumulator
    yield from accumulator._pending_batches
    for queue in accumulator._batches.values():
        yield from queue


# Consumer groups. A consumer does not expose its group coordinator.


def request_rejoin(consumer: AIOKafkaConsumer) -> None:
    """Makes the consumer join its group again, which starts a rebalance."""
    consumer._coordinator.request_rejoin()


def is_group_member(consumer: AIOKafkaConsumer) -> bool:
    """Whether the consumer has joined its group and was not removed. aiokafka reports lost partitions as revoked."""
    coordinator = consumer._coordinator
    return coordinator is not None and coordinator.generation > 0


def has_coordinator_stopped(consumer: AIOKafkaConsumer) -> bool:
    """Whether the consumer has stopped taking part in its group. It never recovers.

    aiokafka's task for group coordination ends at any error that is not a Kafka error.
    """
    task = getattr(consumer._coordinator, "_coordination_task", None)  # a consumer without a group has none
    return task is not None and task.done()


def raise_coordinator_error(consumer: AIOKafkaConsumer) -> None:
    """Raises the error of a failed join, if any. aiokafka does not join again until a fetch or this call raises it."""
    consumer._coordinator.check_errors()


def watch_coordinator_errors(consumer: AIOKafkaConsumer, on_error: Callable[[BaseException], None]) -> None:
    """Calls `on_error` when the brokers reject the consumer.

    aiokafka raises the error only during a fetch, and a member without partitions does not fetch.
    """
    abort_waiters = consumer._subscription.abort_waiters

    def abort_and_report(error: BaseException) -> None:
        abort_waiters(error)
        on_error(error)

    consumer._subscription.abort_waiters = abort_and_report


SendHeartbeat = Callable[[], Awaitable[bool]]
"""Sends one heartbeat and returns whether it succeeded."""


def wrap_heartbeats(consumer: AIOKafkaConsumer, wrapper: Callable[[SendHeartbeat], Awaitable[bool]]) -> None:
    """Makes the consumer send each heartbeat through `wrapper`.

    aiokafka does not report when a heartbeat succeeded, and its interval cannot change while the consumer runs.
    """
    coordinator = consumer._coordinator
    coordinator._do_heartbeat = functools.partial(wrapper, coordinator._do_heartbeat)


async def leave_group(consumer: AIOKafkaConsumer) -> None:
    """Leaves the group. `stop` does not do so for a static member, so the group would keep its partitions reserved."""
    coordinator = consumer._coordinator
    await coordinator._send_req(LeaveGroupRequest(coordinator.group_id, coordinator.member_id))


async def fetch_committed_offsets(
    consumer: AIOKafkaConsumer, partitions: Sequence[TopicPartition]
) -> Mapping[TopicPartition, OffsetAndMetadata]:
    """Returns the group's committed offsets. The public `committed` takes one partition and drops the metadata."""
    offsets: Mapping[TopicPartition, OffsetAndMetadata]
    offsets = await consumer._coordinator.fetch_committed_offsets(partitions)
    return offsets


def abort_consumer(consumer: AIOKafkaConsumer) -> None:
    """Cancels the consumer's tasks after `stop` failed (issue 647) or did not return (issue 773).

    Otherwise its heartbeats would continue, and its group would keep waiting for it.
    """
    tasks = (
        getattr(consumer._coordinator, "_coordination_task", None),
        getattr(consumer._coordinator, "_heartbeat_task", None),
        getattr(consumer._fetcher, "_fetch_task", None),
    )
    for task in tasks:
        if task is not None:
            task.cancel()


# Fetching.


def get_position(consumer: AIOKafkaConsumer, partition: TopicPartition) -> int:
    """Returns the next offset to fetch from an assigned partition. The public `position` is a coroutine."""
    assignment = consumer._subscription.subscription.assignment
    return int(assignment.state_value(partition).position)


def set_fetch_limits(
    consumer: AIOKafkaConsumer, *, wait_ms: int, prefetch_backoff_s: float, partition_bytes: int
) -> None:
    """Changes the limits of a started consumer's fetches. aiokafka has no way to change them after the start."""
    fetcher = consumer._fetcher
    fetcher._fetch_max_wait_ms = wait_ms
    fetcher._prefetch_backoff = prefetch_backoff_s
    fetcher._max_partition_fetch_bytes = partition_bytes


async def fetch_high_watermarks(
    consumer: AIOKafkaConsumer, partitions: Sequence[TopicPartition]
) -> Mapping[TopicPartition, int]:
    """Returns end offsets that include open transactions. The public `end_offsets` would need a second consumer."""
    fetcher = copy.copy(consumer._fetcher)
    fetcher._isolation_level = READ_UNCOMMITTED
    offsets: Mapping[TopicPartition, int] = await fetcher.end_offsets(partitions, consumer._request_timeout_ms)
    return offsets


RecordBuilder = Callable[[TopicPartition, Any], object]
"""Creates the caller's record from a partition and a record of a decoded batch."""


def defer_decoding(consumer: AIOKafkaConsumer, build_record: RecordBuilder) -> None:
    """Makes `getmany` return one `PartitionRecords` per partition: an iterator that decodes records on demand.

    The iterator creates each record with `build_record`. aiokafka would first create a `ConsumerRecord` with eleven
    fields, and creating two objects per record costs more than a small handler. The consumer must be started and have
    no partitions yet.
    """
    consumer._fetcher._records = _FetchResults(build_record)


class _FetchResults(OrderedDict[TopicPartition, FetchResult | FetchError]):
    """Replaces the dictionary in which the fetcher keeps responses until they are read, and patches each response."""

    def __init__(self, build_record: RecordBuilder) -> None:
        super().__init__()
        self.build_record = build_record

    def __setitem__(self, partition: TopicPartition, result: FetchResult | FetchError) -> None:
        if isinstance(result, FetchResult):
            records = result._partition_records
            batches = _BatchQueue()
            try:
                while records._records.has_next():
                    batches.append(records._records.next_batch())
            except kafka.CorruptRecordException as error:
                result = FetchError(error=error, backoff=result._backoff)
            else:
                records._consumer_record = self.build_record
                records._records = batches
                result.getall = functools.partial(_take_undecoded, result, batches[-1].next_offset)
        super().__setitem__(partition, result)


class _BatchQueue(deque[Any]):
    """Record batches, with the methods through which `PartitionRecords` reads them."""

    def has_next(self) -> bool:
        return bool(self)

    def next_batch(self) -> Any:
        return self.popleft()


def _take_undecoded(result: FetchResult, next_offset: int, records_max: int | None = None) -> list[PartitionRecords]:
    """Returns all records of a response as one list item, and advances the position. Replaces `FetchResult.getall`."""
    partition = result._topic_partition
    if not result.check_assignment(partition) or not result.has_more():
        return []
    records = result._partition_records
    result._partition_records = None
    result._assignment.state_value(partition).consumed_to(next_offset)
    return [records]
