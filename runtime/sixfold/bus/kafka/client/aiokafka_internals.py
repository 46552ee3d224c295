"""All access to the private members of aiokafka.

Each function says why the public API is not enough. Issue numbers refer to https://github.com/aio-libs/aiokafka/issues.
Private members can change in any release, so `pyproject.toml` allows only one minor version of aiokafka. Before an
upgrade, compare the sources of both versions. A test checks that every member used here exists.

A patch changes one of Sixfold's clients, and never a class or a module: an application may have clients of its own.
A method with several patches has a `PatchList` below, which gives their order.
`test_aiokafka_faults.py` shows each patched fault on plain aiokafka, so an upgrade shows which patches can go.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import itertools
import logging
import socket
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol

from aiokafka import AIOKafkaClient, AIOKafkaConsumer, AIOKafkaProducer, TopicPartition, conn
from aiokafka import errors as kafka
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.client import ConnectionGroup
from aiokafka.conn import AIOKafkaConnection
from aiokafka.consumer.fetcher import READ_COMMITTED, READ_UNCOMMITTED, FetchError, FetchResult
from aiokafka.producer.message_accumulator import BatchBuilder, MessageBatch
from aiokafka.producer.transaction_manager import NO_PRODUCER_EPOCH, NO_PRODUCER_ID, PidAndEpoch
from aiokafka.protocol.admin import SaslAuthenticateRequest
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.group import JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.protocol.produce import ProduceRequest
from aiokafka.protocol.transaction import AddOffsetsToTxnRequest, AddPartitionsToTxnRequest
from aiokafka.structs import BrokerMetadata, OffsetAndMetadata

from sixfold.bus.base import BusRejectedError, EncodedRecord, Output
from sixfold.bus.kafka.client import error_codes
from sixfold.bus.kafka.client.batch_reader import FetchedRecords
from sixfold.bus.kafka.client.patches import PatchList
from sixfold.bus.kafka.client.record_batch import RecordBatch
from sixfold.concurrency.backoff import Backoff

_log = logging.getLogger("aiokafka.client")

GROUP_ID_NOT_FOUND = 69
BROKER_BACKOFF = Backoff(0.05, 0.5)
"""Delays the requests for one broker that is down, as `reconnect.backoff.ms` does (KIP-144). Each failure also asks
another broker for metadata. Without the delay, these requests slow down the election that the clients wait for."""

# The methods that have several patches. A request passes each list from its start, and the response from its end.

CLIENT_SEND_PATCHES = PatchList(
    "send",
    (
        "batch_data",  # sees the response that aiokafka gets
        "long_polling",  # may send a fetch several times, or not at all
        "fetch_scheduler",  # sees each fetch that is sent
        "leader_epochs",  # a fetch that has waited names the current epochs
        "produce_check",
        "concurrent_transactions",
        "newer_errors",  # sees each response as the broker has sent it
    ),
)
"""Of a network client. The first four belong to consumers, and the next two to producers."""
CONNECTION_SEND_PATCHES = PatchList("send", ("pacing", "guard"))
METADATA_UPDATE_PATCHES = PatchList("_metadata_update", ("own_topics", "reachability"))
COORDINATOR_SEND_PATCHES = PatchList("_send_req", ("assignment_check", "member_id", "offset_errors"))
"""Of a group's coordinator. Each is for another kind of request."""
HEARTBEAT_PATCHES = PatchList("_do_heartbeat", ("consumer", "newer_errors"))

Send = Callable[..., Awaitable[Any]]
"""The method that a patch wraps."""

# Network clients and their connections.


def get_network_client(client: AIOKafkaAdminClient | AIOKafkaConsumer | AIOKafkaProducer) -> AIOKafkaClient:
    """Returns the object that has the connections and the cluster metadata of `client`. Only a producer exposes it."""
    return client.client if isinstance(client, AIOKafkaProducer) else client._client


async def send_request(admin: AIOKafkaAdminClient, request: Request, node_id: int | None = None) -> Response:
    """Sends a request to the broker `node_id`, or to any broker. The admin client has methods for only a few requests."""
    return await admin._send_request(request, node_id)


def disable_controller_retries(admin: AIOKafkaAdminClient) -> None:
    """Makes a request for the controller fail if that broker is down, so that the caller's retry can choose another.

    aiokafka tries the same broker for the whole request timeout, and raises AttributeError if there is no controller.
    """

    async def send(request: Request) -> Response:
        if admin._client.cluster.controller is None:
            await admin._client.force_metadata_update()
        if (controller := admin._client.cluster.controller) is None:
            raise BusRejectedError("this broker cannot create topics or change them: its metadata name no controller")
        return await admin._client.send(controller.nodeId, request)

    admin._send_to_controller = send


def get_replica_count(network: AIOKafkaClient, topic: str, partition: int) -> int | None:
    """Returns a partition's number of replicas, or None if it is unknown. The public metadata has only the leader."""
    metadata = network.cluster._partitions.get(topic, {}).get(partition)
    return None if metadata is None else len(metadata.replicas)


class ConnectionSource(Protocol):
    """Opens the connections of network clients, and learns their results. See `connector.Connector`."""

    async def fetch_brokers(self, servers: str) -> Response: ...

    async def connect_shared(self, host: str, port: int, on_failure: Callable[[], object]) -> Any: ...

    def on_reachable(self) -> None: ...

    async def on_unreachable(self, network: AIOKafkaClient) -> None: ...


def route_connections(network: AIOKafkaClient, source: ConnectionSource, servers: str) -> None:
    """Makes a network client get all its connections from `source`. It then starts with the brokers in `servers`.

    aiokafka keeps its first credentials, never returns to the bootstrap servers, and has no socket options and no
    reconnect backoff (issue 496). It keeps a connection after its broker's address has changed, and opens only one at a
    time, so that a broker that hangs delays all others.
    """
    router = _Router(network, source)
    network.bootstrap = functools.partial(router.bootstrap, servers)
    network._get_conn = router.get_connection
    METADATA_UPDATE_PATCHES.add(network, "reachability", router.update_metadata)


class _Router:
    """Replacements for the methods of a network client that open connections."""

    def __init__(self, network: AIOKafkaClient, source: ConnectionSource) -> None:
        self.network = network
        self.source = source
        self.locks: defaultdict[tuple[int, int], asyncio.Lock] = defaultdict(asyncio.Lock)
        self.failures: Counter[int] = Counter()
        """By broker: the requests that have found no connection since one was last opened."""

    async def bootstrap(self, servers: str) -> None:
        network = self.network
        network.cluster.update_metadata(await self.source.fetch_brokers(servers))
        if network._sync_task is None:
            network._sync_task = asyncio.create_task(network._md_synchronizer())

    async def get_connection(self, node_id: int, *, group: int = ConnectionGroup.DEFAULT) -> AIOKafkaConnection | None:
        key = (node_id, group)
        connection = self.find_open(key)
        if connection is None:
            async with self.locks[key]:
                connection = self.find_open(key) or await self.connect(key)
        if connection is None:
            await self.on_failure(node_id)
        return connection

    async def on_failure(self, node_id: int) -> None:
        network = self.network
        if not any(other.connected() for other in network._conns.values()):
            network.force_metadata_update()
            await self.source.on_unreachable(network)
        elif asyncio.current_task() is not network._sync_task:  # which asks the next broker immediately
            self.failures[node_id] += 1
            await asyncio.sleep(BROKER_BACKOFF.compute_delay_s(self.failures[node_id]))
            network.force_metadata_update()

    def find_open(self, key: tuple[int, int]) -> AIOKafkaConnection | None:
        connection = self.network._conns.get(key)
        if connection is None:
            return None
        node_id, _ = key
        broker = self.network.cluster.broker_metadata(node_id)
        has_moved = broker is not None and (broker.port != connection.port or broker.host != connection.host)
        if has_moved or not connection.connected():
            connection.close()
            return None
        return connection

    async def connect(self, key: tuple[int, int]) -> AIOKafkaConnection | None:
        network = self.network
        node_id, _ = key
        broker = network.cluster.broker_metadata(node_id)
        if broker is None:
            return None
        try:
            network._conns[key] = await self.source.connect_shared(
                broker.host, broker.port, network.force_metadata_update
            )
        except (kafka.KafkaError, OSError, TimeoutError) as error:
            _log.warning("cannot connect to broker %s at %s:%s: %r", node_id, broker.host, broker.port, error)
            return None
        del self.failures[node_id]
        return network._conns[key]

    async def update_metadata(self, update: Callable[..., Awaitable[bool]], *arguments: Any) -> bool:
        is_updated = await update(*arguments)
        if is_updated:
            self.source.on_reachable()
        else:
            await self.source.on_unreachable(self.network)
        return is_updated


def set_brokers(network: AIOKafkaClient, metadata: Response) -> None:
    """Gives a network client the brokers of a Metadata response. The public `update_metadata` would drop its topics."""
    brokers = {broker.nodeId: broker for broker in itertools.starmap(BrokerMetadata, metadata.brokers)}
    if brokers != network.cluster._brokers:
        network.cluster._brokers = brokers
        network.force_metadata_update()


class _TopicNames(list[str]):
    """Names that aiokafka does not take for "all topics" if there are none."""

    def __bool__(self) -> bool:
        return True


def limit_metadata_to_own_topics(network: AIOKafkaClient) -> None:
    """Makes a client without topics refresh only its list of brokers.

    aiokafka would read all topics of the cluster, every five minutes and after each broken connection.
    """

    async def update_own_topics(update: Callable[..., Awaitable[bool]], cluster: Any, topics: Any) -> bool:
        return bool(await update(cluster, None if topics is None else _TopicNames(topics)))

    METADATA_UPDATE_PATCHES.add(network, "own_topics", update_own_topics)


def abort_network_client(network: AIOKafkaClient) -> None:
    """Ends the metadata updates and closes all connections without waiting, after `close` failed or did not return."""
    if network._sync_task is not None:
        network._sync_task.cancel()
    for connection in list(network._conns.values()):
        connection.close()


class _Connection(AIOKafkaConnection):  # type: ignore[misc]  # aiokafka has no types
    def authenticator_oauth(self) -> conn.OAuthAuthenticator:
        return _OAuthAuthenticator(sasl_oauth_token_provider=self._sasl_oauth_token_provider)

    def send(self, request: Request, **options: Any) -> Any:
        if type(request) is SaslAuthenticateRequest:
            build = request.build
            request.build = lambda struct_class: build(_hide_fields(struct_class))
        return super().send(request, **options)

    def close(self, reason: conn.CloseReason | None = None, exc: BaseException | None = None) -> asyncio.Future[None]:
        writer = self._writer
        was_open = writer is not None and not writer.is_closing()
        has_tls = was_open and writer.get_extra_info("sslcontext") is not None
        closed: asyncio.Future[None] = super().close(reason, exc)
        if has_tls:
            writer.transport.abort()
        return closed


async def create_connection(host: str, port: int, **options: Any) -> AIOKafkaConnection:
    """Like aiokafka's `create_conn`, but the connection closes without waiting for the broker.

    With TLS, asyncio keeps the socket open until the peer's `close_notify` arrives, which RFC 8446, 6.1 does not require.
    After a failed login, aiokafka offers no way to wait for that, so the socket could outlive its event loop.
    Closing discards unsent requests, which fail in any case.
    """
    connection = _Connection(host, port, **options)
    await connection.connect()
    return connection


def abort_connection(connection: AIOKafkaConnection) -> None:
    """Breaks an open connection, also after `take_over_transport`. `close` would wait until all data is sent."""
    connection._writer.transport.abort()


def guard_requests(connection: AIOKafkaConnection) -> None:
    """Patches a connection, so that no request creates a topic by accident or ends the task that sends it.

    aiokafka lets each Metadata request create the topics that it names, which brokers do by default, with their own
    settings. It also expects OSError from a write to a broken connection, but uvloop raises RuntimeError (issue 1038).
    A request that the broker lacks, or has only in other versions, raises IncompatibleBrokerVersion.
    """

    def send_guarded(send: Send, request: Request, **options: Any) -> Any:
        if type(request) is MetadataRequest:
            request._allow_auto_topic_creation = False
        try:
            return send(request, **options)
        except (kafka.IncompatibleBrokerVersion, NotImplementedError) as error:
            raise _missing_request_error(connection, request) from error
        except kafka.KafkaError:  # also a kind of RuntimeError
            raise
        except RuntimeError as error:
            connection.close(reason=conn.CloseReason.CONNECTION_BROKEN)
            raise kafka.KafkaConnectionError(f"the connection broke: {error}") from error

    CONNECTION_SEND_PATCHES.add(connection, "guard", send_guarded)


def _missing_request_error(connection: AIOKafkaConnection, request: Request) -> BaseException:
    name = type(request).__name__.strip("_").removesuffix("Request")
    versions = get_api_versions(connection).get(request.API_KEY)
    offer = "none" if versions is None else "only versions {} to {}".format(*versions)
    error: BaseException = kafka.IncompatibleBrokerVersion(
        f"expected the request {name} (API key {request.API_KEY}), found {offer}"
    )
    return error


def get_api_versions(connection: AIOKafkaConnection) -> Mapping[int, tuple[int, int]]:
    """Returns the lowest and the highest version of each request that the broker has, by API key."""
    versions: Mapping[int, tuple[int, int]] = connection._versions
    return versions


def get_socket(connection: AIOKafkaConnection) -> socket.socket | None:
    """Returns the socket of a connection, or None if it is closed. aiokafka has no socket options."""
    return None if connection._writer is None else connection._writer.get_extra_info("socket")


def list_connections(client: AIOKafkaAdminClient | AIOKafkaConsumer | AIOKafkaProducer) -> list[AIOKafkaConnection]:
    """Returns the connections that a client has leased (`pool.py`)."""
    virtual_connections = list(get_network_client(client)._conns.values())
    return [connection for virtual in virtual_connections for connection in virtual.list_leased()]


def get_data_connection(producer: AIOKafkaProducer, node_id: int) -> AIOKafkaConnection | None:
    """Returns the leased connection that carries records to a broker. Requests to a coordinator use another one."""
    virtual = producer.client._conns.get((node_id, ConnectionGroup.DEFAULT))
    return None if virtual is None else next(iter(virtual.list_leased()), None)


def take_over_request_timeout(connection: AIOKafkaConnection) -> float:
    """Turns off the fixed timeout of an open connection's requests, and returns it in seconds."""
    timeout_s: float = connection._request_timeout
    connection._request_timeout = None
    return timeout_s


def count_received_bytes(connection: AIOKafkaConnection) -> int:
    """Returns how much of an incomplete response has arrived. aiokafka reports only complete responses."""
    return 0 if connection._reader is None else len(connection._reader._buffer)


def count_produce_bytes(request: ProduceRequest) -> int:
    """Returns the size of the record batches in a request."""
    return sum(len(batch) for _, partitions in request._topics for _, batch in partitions)


def set_fetch_bytes_max(request: FetchRequest, bytes_max: int) -> None:
    """Limits the response to one fetch. A consumer has one limit for all brokers, but each broker has its own quota."""
    request._max_bytes = bytes_max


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
    """aiokafka ignores the rejection of a token, and then reports an empty cluster."""

    async def step(self, payload: bytes | None) -> tuple[bytes, bool] | None:
        # RFC 7628, 3.2.2: a server that rejects the token sends a reason, otherwise nothing
        if self._token_sent and payload:
            raise kafka.SaslAuthenticationFailed("the broker rejected the token")
        next_step: tuple[bytes, bool] | None = await super().step(payload)
        return next_step


@functools.cache
def _hide_fields(struct_class: type) -> type:
    """Returns a subclass that prints no fields. At debug level, aiokafka logs each request, also with a password."""
    return type(struct_class.__name__, (struct_class,), {"__repr__": lambda _: struct_class.__name__})


# Newer error codes. aiokafka knows about half of Kafka's codes, and reports the others as `UnknownError`.

_last_response: ContextVar[deque[Response] | None] = ContextVar("last_response", default=None)
"""Receives the last response in a method that `_call_and_name_errors` wraps."""


def name_newer_errors(client: AIOKafkaAdminClient | AIOKafkaConsumer | AIOKafkaProducer) -> None:
    """Makes a new client raise the classes of `error_codes`. A consumer also needs `name_newer_consumer_errors`."""
    network = get_network_client(client)

    async def send_and_note(send: Send, node_id: int, request: Request, **options: Any) -> Response:
        response = await send(node_id, request, **options)
        if type(request) is ProduceRequest:
            _name_produce_errors(client, response)
        elif type(request) is not FetchRequest and (last_response := _last_response.get()) is not None:
            last_response.append(response)  # new tasks inherit it, so it must not keep records in memory
        return response

    CLIENT_SEND_PATCHES.add(network, "newer_errors", send_and_note)
    _name_errors(network, "coordinator_lookup")
    if isinstance(client, AIOKafkaAdminClient):
        _name_errors(client, "create_partitions", "find_coordinator", "list_consumer_groups")
    elif isinstance(client, AIOKafkaProducer):
        _name_errors(client._sender, "_do_init_pid", "_do_add_partitions_to_txn", "_do_add_offsets_to_txn")
        _name_errors(client._sender, "_do_txn_offset_commit", "_do_txn_commit")


def name_newer_consumer_errors(consumer: AIOKafkaConsumer) -> None:
    """Continues `name_newer_errors` for the parts that a consumer creates at its start."""
    _name_errors(consumer._fetcher, "_proc_offset_request")
    if has_group(consumer):
        coordinator = consumer._coordinator
        _name_errors(coordinator, "_do_rejoin_group", "_do_commit_offsets", "_do_fetch_commit_offsets")
        HEARTBEAT_PATCHES.add(coordinator, "newer_errors", _call_and_name_errors)


def _name_errors(owner: object, *method_names: str) -> None:
    for name in method_names:
        setattr(owner, name, functools.partial(_call_and_name_errors, getattr(owner, name)))


async def _call_and_name_errors(method: Callable[..., Awaitable[Any]], *arguments: Any, **options: Any) -> Any:
    last_response: deque[Response] = deque(maxlen=1)
    outer = _last_response.get()
    _last_response.set(last_response)
    try:
        return await method(*arguments, **options)
    except kafka.KafkaError as error:
        cause = error_codes.unwrap(error)
        is_unknown = isinstance(cause, kafka.UnknownError) and last_response
        if is_unknown and (code := _find_newer_code(last_response[0].to_object())):
            raise error_codes.get_class(code)(*cause.args) from None
        raise
    finally:
        _last_response.set(outer)


def _find_newer_code(fields: Any) -> int | None:
    """Returns the first error code in the nested fields of a response that aiokafka does not know."""
    if isinstance(fields, dict):
        code: int = fields.get("error_code", 0)
        return code if code in error_codes.NEWER_CLASSES else _find_newer_code(list(fields.values()))
    return next(filter(None, map(_find_newer_code, fields)), None) if isinstance(fields, list) else None


def _name_produce_errors(producer: AIOKafkaProducer, response: Response) -> None:
    """Fails each batch with a newer code before aiokafka does, or gives it a code at which aiokafka retries."""
    for topic, entries in response.topics:
        for position, (index, code, *rest) in enumerate(entries):
            error_class = error_codes.NEWER_CLASSES.get(code)
            if error_class is None:
                continue
            if error_codes.look_up(code).is_retriable:
                entries[position] = (index, kafka.RequestTimedOutError.errno, *rest)
                continue
            for batch in producer._message_accumulator._pending_batches:
                if batch.tp == (topic, index):  # a partition has one batch in flight
                    batch.failure(error_class())


# Producers.


class Batch(BatchBuilder):  # type: ignore[misc]  # aiokafka has no types
    """A batch that takes many records in one call. The public `append` adds two Python calls per record."""

    def add(self, records: Iterable[Output], now_ms: int) -> int:
        """Does the same as `RecordBatch.add`, with either builder."""
        count: int = self.record_count()
        count_before = count
        if type(self._builder) is RecordBatch:
            count += self._builder.add(records, now_ms)
        else:
            append = self._builder.append
            for record in records:
                timestamp_ms = now_ms if record.timestamp_ms is None else record.timestamp_ms
                if append(count, timestamp_ms, record.key, record.value, list(record.headers)) is None:
                    break
                count += 1
        self._relative_offset = count
        return count - count_before

    def _set_producer_state(self, producer_id: int, epoch: int, sequence: int) -> None:
        self._builder.set_producer_state(producer_id, epoch, sequence)  # aiokafka asserts that the builder is its own


def create_batch(producer: AIOKafkaProducer, bytes_max: int, first: Output) -> Batch:
    """Returns an empty batch whose builder suits records like `first`. The public `create_batch` has only one size."""
    compression = producer._message_accumulator._compression_type
    batch = Batch(bytes_max, compression, is_transactional=is_transactional(producer))
    if type(first) is EncodedRecord and not compression:
        batch._builder = RecordBatch(bytes_max, is_transactional=is_transactional(producer))
    return batch


def track_topic(producer: AIOKafkaProducer, topic: str) -> None:
    """Makes the producer refresh the metadata of `topic`.

    aiokafka refreshes only the topics that it had to look up. Batches for another topic would never learn of a new
    leader. `add_topic` alone would create a future for every record.
    """
    if topic not in producer.client._topics:
        producer.client.add_topic(topic)


def set_leader_timeout(producer: AIOKafkaProducer, timeout_s: float) -> None:
    """Sets how long a batch waits for a partition without a leader. aiokafka uses the timeout of one request."""
    producer._message_accumulator._batch_ttl = timeout_s


def enqueue_batch(producer: AIOKafkaProducer, batch: BatchBuilder, partition: tuple[str, int]) -> asyncio.Future[Any]:
    """Queues a closed batch, and returns the future of its metadata. The public `send_batch` is a coroutine."""
    queued = producer._message_accumulator._append_batch(batch, partition)
    delivery: asyncio.Future[Any] = queued.future
    delivery.add_done_callback(lambda _: _retrieve_drain_error(queued))
    return delivery


def list_queued_partitions(producer: AIOKafkaProducer) -> list[TopicPartition]:
    """Returns the partitions that have a batch in the producer's queue, where a batch also waits for its retry."""
    return list(producer._message_accumulator._batches)


def fail_queued_batch(producer: AIOKafkaProducer, partition: TopicPartition, error: BaseException) -> None:
    """Fails the first queued batch of a partition. An idempotent producer of aiokafka never gives a batch up."""
    producer._message_accumulator._pop_batch(partition).failure(error)


class _RequestWithheldError(kafka.KafkaError):  # type: ignore[misc]  # aiokafka has no types
    """A produce request was not sent. aiokafka queues its batches again."""

    retriable = True


def check_produce_requests(producer: AIOKafkaProducer, may_send: Callable[[list[tuple[str, int]]], bool]) -> None:
    """Asks `may_send` with the partitions of each produce request, immediately before it is written to a socket.

    If that returns False, the batches return to the queue. A request may wait long for a connection or a quota after
    its batches have left the queue, and aiokafka has no hook there.
    """

    def build_checked(request: ProduceRequest, struct_class: Any) -> Any:
        del request.build  # this reference cycle would keep the batches in memory
        if not may_send([(topic, index) for topic, batches in request._topics for index, _ in batches]):
            raise _RequestWithheldError("not sent, because a consumer has lost its partitions")
        return request.build(struct_class)

    def send_checked(send: Send, node_id: int, request: Request, **options: Any) -> Any:
        if type(request) is ProduceRequest:
            request.build = functools.partial(build_checked, request)
        return send(node_id, request, **options)

    CLIENT_SEND_PATCHES.add(producer.client, "produce_check", send_checked)


_CONCURRENT_DELAYS_S = (0.001, 0.001, 0.002, 0.004, 0.008)


def retry_concurrent_transactions(producer: AIOKafkaProducer) -> None:
    """Repeats the first request of a transaction soon, while the brokers write the markers of the last one.

    That takes about a millisecond. aiokafka would wait for 20 ms, whatever its settings are.
    """

    async def send_with_retries(send: Send, node_id: int, request: Request, **options: Any) -> Any:
        for delay_s in _CONCURRENT_DELAYS_S:
            response = await send(node_id, request, **options)
            if type(request) is AddOffsetsToTxnRequest:
                codes = [response.error_code]
            else:
                codes = [code for _, partitions in response.errors for _, code in partitions]
            if kafka.ConcurrentTransactions.errno not in codes:
                return response
            await asyncio.sleep(delay_s)
        return await send(node_id, request, **options)

    def select_send(send: Send, node_id: int, request: Request, **options: Any) -> Any:
        may_begin = type(request) in (AddPartitionsToTxnRequest, AddOffsetsToTxnRequest)
        if may_begin:
            return send_with_retries(send, node_id, request, **options)
        return send(node_id, request, **options)

    CLIENT_SEND_PATCHES.add(producer.client, "concurrent_transactions", select_send)


def _retrieve_drain_error(batch: MessageBatch) -> None:
    """Prevents a warning of asyncio. A batch that fails before it is sent has its error in a second future."""
    if batch._drain_waiter.done() and not batch._drain_waiter.cancelled():
        batch._drain_waiter.exception()


def watch_sender(
    producer: AIOKafkaProducer,
    *,
    before_drain: Callable[[set[int], set[TopicPartition]], bool],
    on_stopped: Callable[[BaseException], None],
) -> None:
    """Calls `before_drain` whenever a started producer looks for batches to send, and `on_stopped` when it ends.

    `before_drain` gets the brokers that have a request and the partitions that must wait. If it returns False, nothing
    is sent until the metadata was refreshed. It must look for missing leaders, which aiokafka would do without any
    pause. aiokafka does not report the end of its sending task, and wraps most errors that end it in a plain KafkaError.
    """
    accumulator = producer._message_accumulator
    drain = accumulator.drain_by_nodes

    def fill_and_drain(ignore_nodes: set[int], muted_partitions: set[TopicPartition]) -> Any:
        if not before_drain(ignore_nodes, muted_partitions):
            return {}, True
        batches, _has_unknown_leaders = drain(ignore_nodes, muted_partitions)
        return batches, False

    accumulator.drain_by_nodes = fill_and_drain
    producer._sender.sender_task.add_done_callback(
        lambda _: on_stopped(get_sender_error(producer) or kafka.ProducerClosed())
    )


def get_sender_error(producer: AIOKafkaProducer) -> BaseException | None:
    """Returns the error that has ended the producer's sending task, if any."""
    task = producer._sender.sender_task
    error: BaseException | None = task.exception() if task.done() and not task.cancelled() else None
    cause = None if error is None else error.__cause__
    return cause if type(error) is kafka.KafkaError and isinstance(cause, kafka.KafkaError) else error


def wake_sender(producer: AIOKafkaProducer) -> None:
    """Makes the producer look for batches to send."""
    waiter = producer._message_accumulator.waiter()
    if not waiter.done():
        waiter.set_result(None)


EPOCH_MAX = 2**15 - 2


def restart_sequences(producer: AIOKafkaProducer) -> bool:
    """Gives a producer without transactions its next epoch, in which all sequence numbers start at 0 (KIP-360).

    aiokafka keeps counting after a failed batch, so the broker rejects all later ones of that partition. Batches that
    were sent before keep their epoch. After the last epoch, returns False: the producer must first get a new id.
    """
    manager = producer._txn_manager
    manager._sequence_numbers.clear()
    if manager.producer_epoch < EPOCH_MAX:
        manager._pid_and_epoch = PidAndEpoch(manager.producer_id, manager.producer_epoch + 1)
        return True
    manager._pid_and_epoch = PidAndEpoch(NO_PRODUCER_ID, NO_PRODUCER_EPOCH)
    manager._pid_waiter = asyncio.get_running_loop().create_future()
    return False


def is_transactional(producer: AIOKafkaProducer) -> bool:
    """Whether an idempotent producer has a transactional id."""
    return producer._txn_manager.transactional_id is not None


def get_transaction_error(producer: AIOKafkaProducer) -> BaseException | None:
    """Returns why the producer's transaction takes no more records; None if it does."""
    if producer._txn_manager.is_in_transaction():
        return None
    end = producer._txn_manager.wait_for_transaction_end()
    error: BaseException | None = end.exception() if end is not None and end.done() else None
    return error or kafka.ProducerClosed()


def has_open_transaction(producer: AIOKafkaProducer) -> bool:
    """Whether the producer has a transaction that it can abort. There is no public transaction state."""
    manager = producer._txn_manager
    return bool(manager.is_in_transaction() and not manager.is_fatal_error())


def drop_pending_offsets(producer: AIOKafkaProducer) -> None:
    """Stops sending offsets to the open transaction. aiokafka aborts it only after the brokers have accepted them."""
    producer._txn_manager._pending_txn_offsets.clear()


def add_partition_to_transaction(producer: AIOKafkaProducer, partition: tuple[str, int]) -> None:
    """Adds a partition to the open transaction. aiokafka does so only when it sends a record there."""
    producer._txn_manager.maybe_add_partition_to_txn(partition)


async def abort_producer(producer: AIOKafkaProducer) -> None:
    """Fails all unacknowledged batches and ends the producer's tasks, after `stop` failed or did not return.

    `stop` waits forever for batches that no broker accepts (issue 1101).
    """
    producer._closed = True
    # The tasks end first. Otherwise they would try to send or queue the failed batches again.
    tasks = [task for task in asyncio.all_tasks() if _get_owner(task) is producer._sender]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    accumulator = producer._message_accumulator
    batches = set(_iter_unacknowledged_batches(producer))
    accumulator._pending_batches.update(batches)
    accumulator.fail_all(kafka.ProducerClosed())
    for batch in batches:
        _retrieve_drain_error(batch)
    get_transaction_error(producer)  # the publishers know the error; prevents a warning of asyncio
    await producer.client.close()


def _get_owner(task: asyncio.Task[Any]) -> object:
    """Returns the object whose method a task runs. aiokafka keeps the tasks of its requests in a local variable."""
    frame = getattr(task.get_coro(), "cr_frame", None)
    return None if frame is None else frame.f_locals.get("self")


def _iter_unacknowledged_batches(producer: AIOKafkaProducer) -> Iterator[MessageBatch]:
    accumulator = producer._message_accumulator
    yield from accumulator._pending_batches
    for queue in accumulator._batches.values():
        yield from queue


# Consumer groups. A consumer does not expose its group coordinator.


def has_group(consumer: AIOKafkaConsumer) -> bool:
    """Whether the consumer was created with a group id."""
    return consumer._group_id is not None


def request_rejoin(consumer: AIOKafkaConsumer) -> None:
    """Makes the consumer join its group again, which starts a rebalance."""
    consumer._coordinator.request_rejoin()


def is_group_member(consumer: AIOKafkaConsumer) -> bool:
    """Whether the consumer has joined its group and was not removed. aiokafka reports lost partitions as revoked."""
    coordinator = consumer._coordinator
    return coordinator is not None and coordinator.generation > 0


def set_session_timeout(consumer: AIOKafkaConsumer, timeout_s: float) -> None:
    """Sets the session timeout of the consumer's next join. aiokafka accepts it only in the constructor."""
    consumer._coordinator._session_timeout_ms = int(timeout_s * 1000)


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


def rejoin_with_member_id(consumer: AIOKafkaConsumer) -> None:
    """Makes a static member join with its last member id, so that it learns if another process has replaced it.

    aiokafka's heartbeats and commits lack the static name, so a replaced member gets UNKNOWN_MEMBER_ID. It would then
    join as a new process and replace the other one, forever. With the old id, it gets FENCED_INSTANCE_ID (KIP-345).
    """
    last_member_id = JoinGroupRequest.UNKNOWN_MEMBER_ID

    async def send_with_member_id(send: Send, request: Request) -> Response:
        nonlocal last_member_id
        if not isinstance(request, JoinGroupRequest):
            return await send(request)
        request._member_id = request._member_id or last_member_id
        response = await send(request)
        if response.error_code == kafka.NoError.errno:
            last_member_id = response.member_id
        elif response.error_code == kafka.UnknownMemberIdError.errno:  # its session has expired
            last_member_id = JoinGroupRequest.UNKNOWN_MEMBER_ID
        return response

    COORDINATOR_SEND_PATCHES.add(consumer._coordinator, "member_id", send_with_member_id)


def check_assignments(consumer: AIOKafkaConsumer, is_accepted: Callable[[bytes], bool]) -> None:
    """Makes the consumer join again, instead of using an encoded assignment for which `is_accepted` returns False."""

    async def send_and_check(send: Send, request: Request) -> Response:
        response = await send(request)
        is_assignment = isinstance(request, SyncGroupRequest) and response.error_code == kafka.NoError.errno
        if is_assignment and not is_accepted(response.member_assignment):
            response.error_code = kafka.RebalanceInProgressError.errno
        return response

    COORDINATOR_SEND_PATCHES.add(consumer._coordinator, "assignment_check", send_and_check)


SendHeartbeat = Callable[[], Awaitable[bool]]
"""Sends one heartbeat and returns whether it succeeded."""


def wrap_heartbeats(consumer: AIOKafkaConsumer, wrapper: Callable[[SendHeartbeat], Awaitable[bool]]) -> None:
    """Makes the consumer send each heartbeat through `wrapper`.

    aiokafka does not report when a heartbeat succeeded, and its interval cannot change while the consumer runs.
    """
    HEARTBEAT_PATCHES.add(consumer._coordinator, "consumer", wrapper)


def disconnect_from_coordinator(consumer: AIOKafkaConsumer) -> None:
    """Closes the connection to the group's coordinator. The consumer then looks for it again, without a rebalance."""
    coordinator = consumer._coordinator
    connection = consumer._client._conns.get((coordinator.coordinator_id, ConnectionGroup.COORDINATION))
    if connection is not None:
        connection.close(reason=conn.CloseReason.CONNECTION_TIMEOUT)
    coordinator.coordinator_dead()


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


def check_offset_responses(consumer: AIOKafkaConsumer) -> None:
    """Makes a started consumer with a group read the error code of a whole OffsetFetch response.

    aiokafka reads only those of partitions, so it would take a coordinator that is loading or has moved for a group
    without offsets. GROUP_ID_NOT_FOUND does mean that; some brokers report it for a new group.
    """

    async def send_and_check(send: Send, request: Request) -> Response:
        response = await send(request)
        if not isinstance(request, OffsetFetchRequest):
            return response
        codes = {response.error_code, *(entry[-1] for _, entries in response.topics for entry in entries)}
        if GROUP_ID_NOT_FOUND in codes:
            response.topics = []
        elif response.error_code:
            response.topics = [("", [(-1, -1, "", response.error_code)])]  # partition, offset, metadata, error code
        return response

    COORDINATOR_SEND_PATCHES.add(consumer._coordinator, "offset_errors", send_and_check)


def abort_consumer(consumer: AIOKafkaConsumer) -> None:
    """Cancels the consumer's tasks after `stop` failed (issue 647) or did not return (issue 773).

    Otherwise its heartbeats would continue, and its group would keep waiting for it.
    """
    tasks = (
        getattr(consumer._coordinator, "_coordination_task", None),
        getattr(consumer._coordinator, "_heartbeat_task", None),
        getattr(consumer._fetcher, "_fetch_task", None),
        *getattr(consumer._fetcher, "_pending_tasks", ()),
    )
    for task in tasks:
        if task is not None:
            task.cancel()


# Fetching.


def get_position(consumer: AIOKafkaConsumer, partition: TopicPartition) -> int:
    """Returns the next offset to fetch from an assigned partition. The public `position` is a coroutine."""
    assignment = consumer._subscription.subscription.assignment
    return int(assignment.state_value(partition).position)


_PREFETCH_BACKOFF_S = 86_400.0


def set_fetch_limits(consumer: AIOKafkaConsumer, *, wait_ms: int, response_bytes: int, partition_bytes: int) -> None:
    """Changes the limits of a started consumer's fetches. aiokafka has no way to change them after the start.

    The consumer also keeps only one unread response of each broker. By default, it fetches one for each partition.
    """
    fetcher = consumer._fetcher
    fetcher._fetch_max_wait_ms = wait_ms
    fetcher._prefetch_backoff = _PREFETCH_BACKOFF_S
    fetcher._fetch_max_bytes = response_bytes
    fetcher._max_partition_fetch_bytes = partition_bytes


async def fetch_high_watermarks(
    consumer: AIOKafkaConsumer, partitions: Sequence[TopicPartition]
) -> Mapping[TopicPartition, int]:
    """Returns end offsets that include open transactions. The public `end_offsets` would need a second consumer."""
    fetcher = copy.copy(consumer._fetcher)
    fetcher._isolation_level = READ_UNCOMMITTED
    del fetcher._proc_offset_request  # this patch is bound to the original, and would use its isolation level
    _name_errors(fetcher, "_proc_offset_request")
    offsets: Mapping[TopicPartition, int] = await fetcher.end_offsets(partitions, consumer._request_timeout_ms)
    return offsets


_FETCH_WITH_EPOCH_VERSION = 9


def fetch_with_leader_epochs(
    consumer: AIOKafkaConsumer,
    get_epoch: Callable[[Any], int],
    check_response: Callable[[Any, int, int], int],
) -> None:
    """Makes each fetch of a started consumer name the leader epoch `get_epoch(partition)`. aiokafka sends none.

    `check_response(partition, epoch, error code)` returns the error code that aiokafka gets for the partition.
    Partitions are tuples of topic and number.
    """

    async def send_with_epochs(send: Send, node_id: int, request: Request, **options: Any) -> Any:
        if not isinstance(request, FetchRequest):
            return await send(node_id, request, **options)
        epochs = {
            (topic, index): get_epoch((topic, index)) for topic, entries in request.topics for index, *_ in entries
        }
        request.build = functools.partial(_build_fetch, request.build, epochs)
        response = await send(node_id, request, **options)
        for topic, entries in response.topics:
            entries[:] = [
                (index, check_response((topic, index), epochs[topic, index], code), *rest)
                for index, code, *rest in entries
            ]
        return response

    CLIENT_SEND_PATCHES.add(consumer._client, "leader_epochs", send_with_epochs)
    _tolerate_late_errors(consumer)


def look_up_unknown_replicas(consumer: AIOKafkaConsumer) -> None:
    """Makes a started consumer update its metadata if a leader refers it to a broker that it does not know (KIP-392).

    That happens when the broker of the consumer's zone returns. aiokafka 0.15 then fetches from the leader again, which
    immediately repeats its referral and returns no records. Only the next periodic update ends that, after up to five minutes.
    """
    network = consumer._client
    set_replica = consumer._fetcher._update_preferred_read_replica

    def set_and_look_up(partition: TopicPartition, node_id: int) -> None:
        set_replica(partition, node_id)
        if node_id >= 0 and network.cluster.broker_metadata(node_id) is None:
            network.force_metadata_update()

    consumer._fetcher._update_preferred_read_replica = set_and_look_up


SendFetch = Callable[[FetchRequest], Awaitable[Any]]
"""Sends one fetch request and returns its response."""


def wrap_fetches(
    consumer: AIOKafkaConsumer, name: str, wrapper: Callable[[int, FetchRequest, SendFetch], Awaitable[Any]]
) -> None:
    """Makes a started consumer send each fetch through `wrapper`, which also gets the broker's id.

    `name` is its place in `CLIENT_SEND_PATCHES`.
    aiokafka sends the next fetch as soon as the last response was read, and does not report the size of responses.
    """

    def send_wrapped(send: Send, node_id: int, request: Request, **options: Any) -> Any:
        if not isinstance(request, FetchRequest):
            return send(node_id, request, **options)
        return wrapper(node_id, request, functools.partial(send, node_id, **options))

    CLIENT_SEND_PATCHES.add(consumer._client, name, send_wrapped)


def get_fetch_wait_ms(request: Request) -> int:
    """Returns how long a broker may wait for records before it responds; 0 if the request is no fetch."""
    return int(request._max_wait_ms) if type(request) is FetchRequest else 0


def limit_fetch_wait(request: FetchRequest, wait_ms: int) -> None:
    """Shortens the wait of one fetch."""
    request._max_wait_ms = min(request._max_wait_ms, wait_ms)


def copy_fetch(request: FetchRequest, wait_ms: int) -> FetchRequest:
    """Returns a fetch that has not been sent with another wait. A consumer has one wait for all brokers."""
    duplicate = copy.copy(request)
    duplicate._max_wait_ms = wait_ms
    return duplicate


class FetchPosition(NamedTuple):
    """Where a consumer reads a partition."""

    offset: int
    leader_epoch: int


def create_smallest_fetch(positions: Mapping[tuple[str, int], FetchPosition], wait_ms: int, rack: str) -> FetchRequest:
    """Returns a fetch of committed records that asks for one byte, so that its response has at most one batch."""
    topics = defaultdict(list)
    for (topic, index), position in positions.items():
        topics[topic].append((index, position.offset, 1))
    request = FetchRequest(wait_ms, 1, 1, READ_COMMITTED, list(topics.items()), rack_id=rack)
    epochs = {partition: position.leader_epoch for partition, position in positions.items()}
    request.build = functools.partial(_build_fetch, request.build, epochs)
    return request


class FetchInterrupter:
    """Cancels a fetch of a started consumer as soon as it lacks a position that the consumer wants from its broker.

    aiokafka then sends another one. By itself it lets a seek, a resumed partition and a new leader wait for the response.
    """

    def __init__(self, consumer: AIOKafkaConsumer) -> None:
        self.fetcher = consumer._fetcher
        self.busy_brokers: set[int] = self.fetcher._in_flight
        """The brokers at which the consumer has a fetch."""
        self.tasks: dict[int, Any] = {}
        self.offsets: dict[int, Mapping[tuple[str, int], int]] = {}
        self.fetcher._get_actions_per_node = functools.partial(self.plan_fetches, self.fetcher._get_actions_per_node)
        consumer._client.cluster.add_listener(lambda _: self.request_plan())

    @contextlib.contextmanager
    def watch(self, node_id: int, offsets: Mapping[tuple[str, int], int]) -> Iterator[None]:
        """Allows the cancellation of the current task, which fetches from `offsets`."""
        self.tasks[node_id] = asyncio.current_task()
        self.offsets[node_id] = offsets
        self.request_plan()  # a seek may have come since the request was built
        try:
            yield
        finally:
            self.tasks.pop(node_id, None)
            del self.offsets[node_id]

    def request_plan(self) -> None:
        """Makes aiokafka call `plan_fetches` soon. A seek does that too."""
        self.fetcher._notify(self.fetcher._wait_consume_future)

    def plan_fetches(self, plan: Callable[[Any], Any], assignment: Any) -> Any:
        """Returns aiokafka's next requests, and the futures that it must wait for. Cancels outdated fetches."""
        *actions, resumptions = plan(assignment)
        for partition in assignment.tps if self.tasks else ():
            state = assignment.state_value(partition)
            if state.paused:
                resumptions.append(state.resume_fut)
            elif partition not in self.fetcher._records:
                node_id = self.fetcher._select_read_replica(partition)
                if node_id in self.tasks and self.offsets[node_id].get(partition, -1) != state._position:
                    self.tasks.pop(node_id).cancel()
        return *actions, resumptions


def _tolerate_late_errors(consumer: AIOKafkaConsumer) -> None:
    """Ignores a fetch error for a partition that has an unread result. If its cause remains, the next fetch gets it.

    After an election, the old and the new leader may both respond. The second error would end aiokafka's fetching.
    """
    fetcher = consumer._fetcher
    set_error = fetcher._set_error

    def set_first_error(partition: TopicPartition, error: BaseException) -> None:
        if partition not in fetcher._records:
            set_error(partition, error)

    fetcher._set_error = set_first_error


def _build_fetch(build: Callable[[Any], Any], epochs: Mapping[tuple[str, int], int], struct_class: Any) -> Any:
    struct = build(struct_class)
    if struct.API_VERSION >= _FETCH_WITH_EPOCH_VERSION:
        for topic, entries in struct.topics:
            entries[:] = [(index, epochs[topic, index], *rest) for index, _, *rest in entries]
    return struct


def defer_decoding(consumer: AIOKafkaConsumer) -> None:
    """Makes `getmany` return one `FetchedRecords` per partition. The consumer must be started and have no partitions yet.

    aiokafka would decode all records of a response at once, and pass each through three Python functions.
    """
    results = consumer._fetcher._records = _FetchResults()

    async def send_and_keep(send: Send, node_id: int, request: Request, **options: Any) -> Any:
        response = await send(node_id, request, **options)
        if isinstance(request, FetchRequest):
            results.data = {(topic, entry[0]): entry[-1] for topic, entries in response.topics for entry in entries}
        return response

    CLIENT_SEND_PATCHES.add(consumer._client, "batch_data", send_and_keep)


class _FetchResults(OrderedDict[TopicPartition, FetchResult | FetchError]):
    """Replaces the dictionary in which the fetcher keeps responses until they are read, and patches each response."""

    data: dict[tuple[str, int], bytes]
    """The batches of the last response, which aiokafka's objects do not reveal. It adds them without a wait."""

    def __setitem__(self, partition: TopicPartition, result: FetchResult | FetchError) -> None:
        if isinstance(result, FetchResult):
            result._partition_records._records = None  # it is in a reference cycle, which would keep the response
            result.getall = functools.partial(_take_undecoded, result, self.data.pop(partition))
        super().__setitem__(partition, result)


def _take_undecoded(result: FetchResult, data: bytes, records_max: int | None = None) -> list[FetchedRecords]:
    """Returns all records of a response as one list item, and advances the position. Replaces `FetchResult.getall`."""
    del result.getall  # this reference cycle would keep the batches in memory
    partition = result._topic_partition
    if not result.check_assignment(partition):
        return []
    source = result._partition_records
    records = FetchedRecords(partition, data, source.next_fetch_offset, source._aborted_transactions)
    result._partition_records = None
    result._assignment.state_value(partition).consumed_to(records.end_offset)
    return [records]
