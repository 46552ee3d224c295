"""The faults that `aiokafka_internals.py` patches, shown on plain aiokafka.

If a test fails after an upgrade, aiokafka has probably fixed its fault: delete the test and the patch that it names.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable
from unittest import mock

import pytest
from aiokafka import AIOKafkaClient, AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka import errors as kafka
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.conn import AIOKafkaConnection, OAuthAuthenticator
from aiokafka.producer.message_accumulator import MessageBatch
from aiokafka.producer.sender import SendProduceReqHandler
from aiokafka.protocol.admin import SaslAuthenticateRequest
from aiokafka.protocol.commit import OffsetFetchResponse_v2
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.group import HeartbeatResponse_v1
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.structs import BrokerMetadata
from tests.support import brokers, naming

from sixfold.bus.kafka.client import aiokafka_internals

ORDERS = TopicPartition("orders", 0)
ALL_VERSIONS = dict.fromkeys(range(100), (0, 99))
EXTENSIONS = set(
    """Batch FetchInterrupter _FetchResults _take_undecoded
    check_assignments check_produce_requests copy_fetch create_batch
    create_smallest_fetch defer_decoding fetch_high_watermarks mark_closed set_brokers set_fetch_bytes_max
    set_fetch_limits set_leader_timeout set_session_timeout take_over_request_timeout watch_coordinator_errors
    limit_fetch_wait retry_concurrent_transactions wrap_fetches wrap_heartbeats""".split()  # noqa: SIM905 (a list would take a line for each name)
)
"""The patches that add a hook, a setting or speed, and fix no fault."""
SHOWN: set[str] = set()


def patched_by[T](*names: str) -> Callable[[T], T]:
    """Names the members of `aiokafka_internals` that exist because of a test's fault."""
    SHOWN.update(names)
    return lambda test: test


def is_patch(definition: ast.AST) -> bool:
    """Whether a function or a class sets an attribute of another object, or adds to a list of patches."""
    for node in ast.walk(definition):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) != "self":
            return True
        if isinstance(node, ast.Name) and (node.id == "setattr" or node.id.endswith("_PATCHES")):
            return True
    return False


def test_each_patch_of_a_fault_has_a_test() -> None:
    module = ast.parse(inspect.getsource(aiokafka_internals))
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    definitions = {node.name: node for node in module.body if isinstance(node, kinds)}
    patches = {name for name, node in definitions.items() if is_patch(node)}
    assert patches - EXTENSIONS - SHOWN == set(), "show its fault in this module, or add it to EXTENSIONS"
    assert SHOWN - definitions.keys() == set(), "delete the test with its patch"


@pytest.fixture
async def consumer() -> AsyncIterator[AIOKafkaConsumer]:
    """A started static member that has no broker."""
    client = AIOKafkaConsumer(group_id="ship", group_instance_id="first", enable_auto_commit=False)
    with mock.patch.object(client._client, "bootstrap"):
        await client.start()
    await asyncio.sleep(0)  # its tasks begin
    yield client
    await client.stop()


@pytest.fixture
async def producer() -> AsyncIterator[AIOKafkaProducer]:
    """A transactional producer that has an id, but no broker."""
    client = AIOKafkaProducer(transactional_id="ship")
    client._txn_manager.set_pid_and_epoch(1, 0)
    yield client
    await client.stop()


@pytest.fixture
async def connection() -> AsyncIterator[AIOKafkaConnection]:
    """An open connection with TLS, whose streams are mocks."""
    opened = AIOKafkaConnection("one", 9092, security_protocol="SSL")
    opened._versions = ALL_VERSIONS
    opened._reader = asyncio.StreamReader()
    opened._writer = mock.Mock()
    opened._read_task = mock.Mock()
    yield opened
    opened.close()


@pytest.fixture
async def topic(kafka_bootstrap: str, names: naming.Names) -> AsyncIterator[str]:
    """A compacted topic with one record. It rejects records without a key."""
    name = names("orders")
    async with brokers.administrator(f"kafka://{kafka_bootstrap}") as admin:
        await admin.create_topics([NewTopic(name, 1, 1, topic_configs={"cleanup.policy": "compact"})])
        async with AIOKafkaProducer(bootstrap_servers=kafka_bootstrap) as client:
            await client.send_and_wait(name, b"1", key=b"a")
        yield name
        await admin.delete_topics([name])


@patched_by("disable_controller_retries")
async def test_the_admin_client_keeps_trying_a_controller_that_is_down() -> None:
    admin = AIOKafkaAdminClient(retry_backoff_ms=0)
    admin._client.ready = mock.AsyncMock(side_effect=[False, False, False, True])
    admin._client.send = mock.AsyncMock()
    await admin._send_request_to_node(1, MetadataRequest([]))
    assert admin._client.ready.call_args_list == [mock.call(1)] * 4


@patched_by("route_connections", "_Router")
async def test_a_connection_is_used_after_its_broker_has_moved(connection: AIOKafkaConnection) -> None:
    network = AIOKafkaClient()
    network._conns[1, 0] = connection
    network.cluster._brokers = {1: BrokerMetadata(1, "two", 9092, None)}
    assert (await network._get_conn(1)).host == "one"


@patched_by("limit_metadata_to_own_topics", "track_topic")
@pytest.mark.kafka
async def test_a_client_without_topics_reads_all_and_does_not_track_one_that_it_then_uses(
    kafka_bootstrap: str, topic: str
) -> None:
    async with AIOKafkaProducer(bootstrap_servers=kafka_bootstrap) as client:
        await client.client.force_metadata_update()
        assert topic in client.client.cluster.topics()
        await client.send_and_wait(topic, b"2", key=b"a")
        assert topic not in client.client._topics


@patched_by("_Connection")
async def test_closing_leaves_a_socket_with_tls_open_until_the_broker_responds(connection: AIOKafkaConnection) -> None:
    writer = connection._writer
    connection.close()
    assert writer.method_calls == [mock.call.close()], "asyncio then waits for close_notify"


@patched_by("guard_requests")
async def test_describing_a_topic_allows_the_broker_to_create_it() -> None:
    admin = AIOKafkaAdminClient()
    admin._send_request = mock.AsyncMock(return_value=mock.MagicMock())
    await admin.describe_topics(["orders"])
    request = admin._send_request.call_args.args[0]
    assert request.prepare(ALL_VERSIONS).allow_auto_topic_creation


@patched_by("guard_requests")
async def test_the_error_of_uvloop_for_a_closed_socket_is_no_connection_error(connection: AIOKafkaConnection) -> None:
    connection._writer.write.side_effect = RuntimeError("the handler is closed")
    with pytest.raises(RuntimeError) as raised:
        connection.send(MetadataRequest([]))
    assert not isinstance(raised.value, kafka.KafkaError)


@patched_by("_OAuthAuthenticator")
async def test_the_client_does_not_report_that_its_token_was_rejected() -> None:
    provider = mock.Mock(token=mock.AsyncMock(return_value="expired"), extensions=dict)
    authenticator = OAuthAuthenticator(sasl_oauth_token_provider=provider)
    await authenticator.step(None)
    assert await authenticator.step(b'{"status": "invalid_token"}') is None


@patched_by("_hide_fields")
async def test_the_debug_log_has_the_password(connection: AIOKafkaConnection, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "aiokafka")
    connection.send(SaslAuthenticateRequest(b"\0ada\0sample-password"), expect_response=False)
    assert "sample-password" in caplog.text


@patched_by("name_newer_errors", "name_newer_consumer_errors", "_name_errors", "_name_produce_errors")
@pytest.mark.kafka
async def test_invalid_record_is_reported_as_an_unknown_error(kafka_bootstrap: str, topic: str) -> None:
    async with AIOKafkaProducer(bootstrap_servers=kafka_bootstrap) as client:
        with pytest.raises(kafka.UnknownError):
            await client.send_and_wait(topic, b"without a key")


@patched_by("restart_sequences")
@pytest.mark.kafka
async def test_a_valid_record_fails_after_a_rejected_one(kafka_bootstrap: str, topic: str) -> None:
    async with AIOKafkaProducer(bootstrap_servers=kafka_bootstrap, enable_idempotence=True) as client:
        await client.send_and_wait(topic, b"2", key=b"a")
        with pytest.raises(kafka.BrokerResponseError):
            await client.send_and_wait(topic, b"without a key")
        with pytest.raises(kafka.OutOfOrderSequenceNumber):
            await client.send_and_wait(topic, b"3", key=b"a")


def create_expired_batch(producer: AIOKafkaProducer) -> MessageBatch:
    return MessageBatch(ORDERS, producer.create_batch(), -1, 0, mock.Mock())


@patched_by("fail_queued_batch", "abort_producer")
async def test_an_idempotent_producer_retries_an_expired_batch(producer: AIOKafkaProducer) -> None:
    batch = create_expired_batch(producer)
    assert batch.expired()
    assert SendProduceReqHandler(producer._sender, {})._can_retry(kafka.UnknownTopicOrPartitionError(), batch)


@patched_by("_retrieve_drain_error")
async def test_a_batch_that_fails_unsent_leaves_an_unretrieved_exception(producer: AIOKafkaProducer) -> None:
    batch = create_expired_batch(producer)
    batch.failure(kafka.ProducerClosed())
    error = batch.future.exception()
    assert batch._drain_waiter._log_traceback
    assert batch._drain_waiter.exception() is error


@patched_by("watch_sender", "get_sender_error")
async def test_the_sender_requests_a_missing_leader_without_a_pause_and_hides_its_error(
    producer: AIOKafkaProducer,
) -> None:
    updated = asyncio.get_running_loop().create_future()
    updated.set_result(True)
    producer._message_accumulator.drain_by_nodes = mock.Mock(return_value=({}, True))
    producer.client.force_metadata_update = mock.Mock(side_effect=[updated, updated, kafka.InvalidTxnState()])
    with mock.patch.object(asyncio, "sleep") as sleep, pytest.raises(kafka.KafkaError) as raised:
        await producer._sender._sender_routine()
    sleep.assert_not_called()
    assert (type(raised.value), type(raised.value.__cause__)) == (kafka.KafkaError, kafka.InvalidTxnState)


@patched_by("drop_pending_offsets")
async def test_an_aborted_transaction_still_sends_its_offsets(producer: AIOKafkaProducer) -> None:
    manager = producer._txn_manager
    manager.begin_transaction()
    manager.add_offsets_to_txn({ORDERS: 1}, "ship")
    manager.consumer_group_added("ship")
    manager.aborting_transaction()
    producer._sender._do_txn_offset_commit = mock.AsyncMock(return_value="offsets")
    producer._sender._do_txn_commit = mock.AsyncMock(return_value="abort")
    assert await producer._sender._maybe_do_transactional_request() == "offsets"


@patched_by("rejoin_with_member_id")
async def test_a_replaced_static_member_joins_as_a_new_one(consumer: AIOKafkaConsumer) -> None:
    coordinator = consumer._coordinator
    coordinator.member_id = "replaced"
    coordinator._send_req = mock.AsyncMock(return_value=HeartbeatResponse_v1(0, kafka.UnknownMemberIdError.errno))
    await coordinator._do_heartbeat()
    heartbeat = coordinator._send_req.call_args.args[0]
    assert b"first" not in heartbeat.prepare(ALL_VERSIONS).encode(), "with its name, it would be fenced"
    assert coordinator.member_id == ""


@patched_by("check_offset_responses")
async def test_a_loading_coordinator_is_taken_for_a_group_without_offsets(consumer: AIOKafkaConsumer) -> None:
    response = OffsetFetchResponse_v2([], kafka.GroupLoadInProgressError.errno)
    consumer._coordinator._send_req = mock.AsyncMock(return_value=response)
    assert await consumer._coordinator._do_fetch_commit_offsets([ORDERS]) == {}


@patched_by("abort_consumer", "abort_network_client")
async def test_a_consumer_keeps_fetching_after_a_failed_stop(consumer: AIOKafkaConsumer) -> None:
    with (
        mock.patch.object(consumer._coordinator, "close", side_effect=kafka.KafkaError),
        pytest.raises(kafka.KafkaError),
    ):
        await consumer.stop()
    await consumer.stop()
    assert not consumer._fetcher._fetch_task.done()
    consumer._closed = False  # lets the fixture stop it


@patched_by("fetch_with_leader_epochs")
def test_a_fetch_names_no_leader_epoch() -> None:
    request = FetchRequest(0, 1, 1, 0, [("orders", [(0, 5, 1)])])
    [(_, [(_, epoch, *_)])] = request.prepare(ALL_VERSIONS).topics
    assert epoch == -1


@patched_by("look_up_unknown_replicas")
async def test_a_referral_to_an_unknown_replica_updates_no_metadata(consumer: AIOKafkaConsumer) -> None:
    with mock.patch.object(consumer._client, "force_metadata_update") as update:
        consumer._fetcher._update_preferred_read_replica(ORDERS, 7)
        assert consumer._fetcher._select_read_replica(ORDERS) != 7
    update.assert_not_called()


@patched_by("_tolerate_late_errors")
async def test_a_second_fetch_error_for_a_partition_raises(consumer: AIOKafkaConsumer) -> None:
    consumer._fetcher._set_error(ORDERS, kafka.OffsetOutOfRangeError())
    with pytest.raises(AssertionError):
        consumer._fetcher._set_error(ORDERS, kafka.OffsetOutOfRangeError())
