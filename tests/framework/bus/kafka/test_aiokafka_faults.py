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
from aiokafka.protocol.admin import SaslAuthenticateRequest
from aiokafka.protocol.commit import OffsetFetchResponse_v2
from aiokafka.protocol.group import HeartbeatResponse_v1
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.structs import BrokerMetadata
from tests.support import brokers, naming

from sixfold.bus.kafka.client import aiokafka_internals

ORDERS = TopicPartition("orders", 0)
ALL_VERSIONS = dict.fromkeys(range(100), (0, 99))
EXTENSIONS = set(
    """_wrap check_assignments fetch_high_watermarks set_brokers set_session_timeout take_over_stream
    watch_coordinator_errors wrap_heartbeats""".split()  # noqa: SIM905 (a list would take a line for each name)
)
"""The patches that add a hook, a setting or speed, and fix no fault."""
SHOWN: set[str] = set()


def patched_by[T](*names: str) -> Callable[[T], T]:
    """Names the members of `aiokafka_internals` that exist because of a test's fault."""
    SHOWN.update(names)
    return lambda test: test


def is_patch(definition: ast.AST) -> bool:
    """Whether a function or a class sets an attribute of another object, or wraps its method."""
    for node in ast.walk(definition):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) != "self":
            return True
        if isinstance(node, ast.Name) and node.id in ("setattr", "_wrap"):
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
        await brokers.create_topics(admin, [NewTopic(name, 1, 1, topic_configs={"cleanup.policy": "compact"})])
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


@patched_by("limit_metadata_to_own_topics")
@pytest.mark.kafka
async def test_a_client_without_topics_reads_all(kafka_bootstrap: str, topic: str) -> None:
    async with AIOKafkaProducer(bootstrap_servers=kafka_bootstrap) as client:
        await client.client.force_metadata_update()
        assert topic in client.client.cluster.topics()


@patched_by("_Connection")
async def test_closing_leaves_a_socket_with_tls_open_until_the_broker_responds(connection: AIOKafkaConnection) -> None:
    writer = connection._writer
    connection.close()
    assert writer.method_calls == [mock.call.close()], "asyncio then waits for close_notify"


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


@patched_by("name_newer_errors", "name_newer_consumer_errors", "_name_errors")
@pytest.mark.kafka
async def test_invalid_record_is_reported_as_an_unknown_error(kafka_bootstrap: str, topic: str) -> None:
    async with AIOKafkaProducer(bootstrap_servers=kafka_bootstrap) as client:
        with pytest.raises(kafka.UnknownError):
            await client.send_and_wait(topic, b"without a key")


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
