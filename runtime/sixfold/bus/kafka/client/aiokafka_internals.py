"""All access to the private members of aiokafka.

Each function says why the public API is not enough. Issue numbers refer to https://github.com/aio-libs/aiokafka/issues.
Private members can change in any release, so `pyproject.toml` allows only one minor version of aiokafka. Before an
upgrade, compare the sources of both versions. A test checks that every member used here exists.

A patch changes one of Sixfold's clients, and never a class or a module: an application may have clients of its own.
`test_aiokafka_faults.py` shows each patched fault on plain aiokafka, so an upgrade shows which patches can go.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import itertools
import logging
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Protocol

from aiokafka import AIOKafkaClient, AIOKafkaConsumer, TopicPartition, conn
from aiokafka import errors as kafka
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.client import ConnectionGroup
from aiokafka.conn import AIOKafkaConnection
from aiokafka.consumer.fetcher import READ_UNCOMMITTED
from aiokafka.protocol.admin import SaslAuthenticateRequest
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.group import JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest
from aiokafka.structs import BrokerMetadata, OffsetAndMetadata

from sixfold.bus.base import BusRejectedError
from sixfold.bus.kafka.client import error_codes
from sixfold.concurrency.backoff import Backoff

_log = logging.getLogger("aiokafka.client")

GROUP_ID_NOT_FOUND = 69
BROKER_BACKOFF = Backoff(0.05, 0.5)
"""Delays the requests for one broker that is down, as `reconnect.backoff.ms` does (KIP-144). Each failure also asks
another broker for metadata. Without the delay, these requests slow down the election that the clients wait for."""

Send = Callable[..., Awaitable[Any]]
"""The method that a patch wraps."""
type Client = AIOKafkaAdminClient | AIOKafkaConsumer | AIOKafkaClient


def _wrap(owner: object, method_name: str, patch: Callable[..., Any]) -> None:
    """Replaces a method of `owner` by `patch`, which gets that method and then the arguments of each call."""
    setattr(owner, method_name, functools.partial(patch, getattr(owner, method_name)))


# Network clients and their connections.


def get_network_client(client: Client) -> AIOKafkaClient:
    """Returns the object that has the connections and the cluster metadata of `client`."""
    return client if isinstance(client, AIOKafkaClient) else client._client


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
    _wrap(network, "_metadata_update", router.update_metadata)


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

    _wrap(network, "_metadata_update", update_own_topics)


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


def get_api_versions(connection: AIOKafkaConnection) -> Mapping[int, tuple[int, int]]:
    """Returns the lowest and the highest version of each request that the broker has, by API key."""
    versions: Mapping[int, tuple[int, int]] = connection._versions
    return versions


def list_connections(client: Client) -> list[Any]:
    """Returns the connections that a client has leased (`pool.py`)."""
    virtual_connections = list(get_network_client(client)._conns.values())
    return [connection for virtual in virtual_connections for connection in virtual.list_leased()]


def get_data_connection(network: AIOKafkaClient, node_id: int) -> Any:
    """Returns the leased connection that carries records to a broker. Requests to a coordinator use another one."""
    virtual = network._conns.get((node_id, ConnectionGroup.DEFAULT))
    return None if virtual is None else next(iter(virtual.list_leased()), None)


def take_over_stream(connection: AIOKafkaConnection, protocol: asyncio.Protocol) -> asyncio.StreamWriter:
    """Makes `protocol` receive the data of a connection that aiokafka has opened. Raises KafkaConnectionError."""
    writer: asyncio.StreamWriter = connection._writer
    if not connection.connected() or writer.is_closing():
        connection.close()
        raise kafka.KafkaConnectionError("the broker closed the new connection")
    connection._read_task.cancel()
    connection._reader = connection._writer = None  # otherwise aiokafka warns that it was not closed
    writer.transport.set_protocol(protocol)
    return writer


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


def name_newer_errors(client: Client) -> None:
    """Makes a new client raise the classes of `error_codes`. A consumer also needs `name_newer_consumer_errors`."""
    network = get_network_client(client)

    async def send_and_note(send: Send, node_id: int, request: Any, **options: Any) -> Any:
        response = await send(node_id, request, **options)
        if (last_response := _last_response.get()) is not None and isinstance(response, Response):
            last_response.append(response)  # new tasks inherit it, so it must not keep records in memory
        return response

    _wrap(network, "send", send_and_note)
    _name_errors(network, "coordinator_lookup")
    if isinstance(client, AIOKafkaAdminClient):
        _name_errors(client, "create_partitions", "find_coordinator", "list_consumer_groups")


def name_newer_consumer_errors(consumer: AIOKafkaConsumer) -> None:
    """Continues `name_newer_errors` for the parts that a consumer creates at its start."""
    _name_errors(consumer._fetcher, "_proc_offset_request")
    if has_group(consumer):
        _name_errors(consumer._coordinator, "_do_rejoin_group", "_do_heartbeat")
        _name_errors(consumer._coordinator, "_do_commit_offsets", "_do_fetch_commit_offsets")


def _name_errors(owner: object, *method_names: str) -> None:
    for name in method_names:
        _wrap(owner, name, _call_and_name_errors)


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
    """Raises the error of a failed join, if any. aiokafka does not join again until this call raises it."""
    consumer._coordinator.check_errors()


def watch_coordinator_errors(consumer: AIOKafkaConsumer, on_error: Callable[[BaseException], None]) -> None:
    """Calls `on_error` when the brokers reject the consumer.

    aiokafka raises the error only in its own methods for fetching. `raise_coordinator_error` does that instead.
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

    _wrap(consumer._coordinator, "_send_req", send_with_member_id)


def check_assignments(consumer: AIOKafkaConsumer, is_accepted: Callable[[bytes], bool]) -> None:
    """Makes the consumer join again, instead of using an encoded assignment for which `is_accepted` returns False."""

    async def send_and_check(send: Send, request: Request) -> Response:
        response = await send(request)
        is_assignment = isinstance(request, SyncGroupRequest) and response.error_code == kafka.NoError.errno
        if is_assignment and not is_accepted(response.member_assignment):
            response.error_code = kafka.RebalanceInProgressError.errno
        return response

    _wrap(consumer._coordinator, "_send_req", send_and_check)


SendHeartbeat = Callable[[], Awaitable[bool]]
"""Sends one heartbeat and returns whether it succeeded."""


def wrap_heartbeats(consumer: AIOKafkaConsumer, wrapper: Callable[[SendHeartbeat], Awaitable[bool]]) -> None:
    """Makes the consumer send each heartbeat through `wrapper`.

    aiokafka does not report when a heartbeat succeeded, and its interval cannot change while the consumer runs.
    """
    _wrap(consumer._coordinator, "_do_heartbeat", wrapper)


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

    _wrap(consumer._coordinator, "_send_req", send_and_check)


def abort_consumer(consumer: AIOKafkaConsumer) -> None:
    """Cancels the consumer's tasks after `stop` failed (issue 647) or did not return (issue 773).

    Otherwise its heartbeats would continue, and its group would keep waiting for it.
    """
    for name in ("_coordination_task", "_heartbeat_task"):
        if (task := getattr(consumer._coordinator, name, None)) is not None:
            task.cancel()


# Offsets of partitions. Of aiokafka's fetcher, only their lookup is used.


async def stop_fetcher(consumer: AIOKafkaConsumer) -> None:
    """Keeps a started consumer from looking for the positions and the records of its partitions."""
    await consumer._fetcher.close()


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
