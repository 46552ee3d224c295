"""The installed aiokafka has the private members that Sixfold uses."""

from __future__ import annotations

import ast
import asyncio
import inspect
import re
from collections.abc import AsyncIterator
from unittest import mock

import pytest
from aiokafka import AIOKafkaClient, AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.conn import AIOKafkaConnection, OAuthAuthenticator
from aiokafka.consumer.fetcher import READ_COMMITTED, FetchResult, PartitionRecords
from aiokafka.consumer.subscription_state import TopicPartitionState
from aiokafka.producer.transaction_manager import TransactionManager
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.group import JoinGroupRequest
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.protocol.produce import ProduceRequest
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.structs import BrokerMetadata

from sixfold.bus.kafka.client import aiokafka_internals
from sixfold.testing import simulation

PRIVATE_NAME = re.compile(r"_[a-z]\w*")


def list_private_members() -> set[str]:
    """Returns the private attributes that the adapter reads or sets, directly or by their name in a string."""
    nodes = list(ast.walk(ast.parse(inspect.getsource(aiokafka_internals))))
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    strings = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    return set(filter(PRIVATE_NAME.fullmatch, attributes | strings))


@pytest.fixture
async def consumer() -> AsyncIterator[AIOKafkaConsumer]:
    """A started consumer that has no broker."""
    client = AIOKafkaConsumer(group_id="ship", enable_auto_commit=False)
    with mock.patch.object(AIOKafkaClient, "bootstrap"):
        await client.start()
    yield client
    await client.stop()


@pytest.fixture
async def producer() -> AsyncIterator[AIOKafkaProducer]:
    """A producer that was not started."""
    client = AIOKafkaProducer()
    yield client
    await client.stop()


async def test_every_private_member_that_the_adapter_uses_exists(
    consumer: AIOKafkaConsumer, producer: AIOKafkaProducer
) -> None:
    """Setting a member that aiokafka has renamed would raise no error and have no effect."""
    partition = TopicPartition("orders", 0)
    accumulator = producer._message_accumulator
    builder = producer.create_batch()
    batch = accumulator._append_batch(builder, partition)
    accumulator._batches.clear()  # otherwise `stop` would wait for its delivery
    records = PartitionRecords(partition, MemoryRecords(b""), [], 0, None, None, True, READ_COMMITTED)
    result = FetchResult(partition, assignment=None, partition_records=records, backoff=0)
    members_by_owner = [
        (AIOKafkaAdminClient(), "_client _send_request _send_to_controller"),
        (producer.client, "_conns _get_conn _metadata_update _sync_task _topics"),
        (producer.client, "_md_synchronizer"),
        (producer.client.cluster, "_brokers _partitions"),
        (AIOKafkaConnection("localhost", 9092), "_read_task _reader _request_timeout _versions _writer"),
        (asyncio.StreamReader(), "_buffer"),
        (FetchRequest(0, 0, 0, 0, []), "_max_bytes _max_wait_ms"),
        (ProduceRequest(None, -1, 0, []), "_topics"),
        (OAuthAuthenticator(sasl_oauth_token_provider=None), "_token_sent"),
        (AIOKafkaConnection("localhost", 9092), "_sasl_oauth_token_provider"),
        (producer._sender, "_do_add_offsets_to_txn _do_add_partitions_to_txn _do_init_pid"),
        (producer._sender, "_do_txn_commit _do_txn_offset_commit"),
        (consumer._coordinator, "_do_commit_offsets _do_fetch_commit_offsets _do_rejoin_group"),
        (consumer._fetcher, "_proc_offset_request"),
        (JoinGroupRequest("ship", 1, 1, "", "", "consumer", []), "_member_id"),
        (MetadataRequest([]), "_allow_auto_topic_creation"),
        (producer, "_closed _message_accumulator _sender _txn_manager"),
        (TransactionManager(None, 0), "_pending_txn_offsets _pid_and_epoch _pid_waiter _sequence_numbers"),
        (accumulator, "_append_batch _batch_ttl _batches _compression_type _pending_batches _pop_batch"),
        (builder, "_builder _relative_offset"),
        (batch, "_drain_waiter"),
        (consumer, "_client _coordinator _fetcher _group_id _request_timeout_ms _subscription"),
        (consumer._coordinator, "_coordination_task _do_heartbeat _session_timeout_ms _heartbeat_task _send_req"),
        (consumer._fetcher, "_fetch_max_bytes"),
        (consumer._fetcher, "_fetch_max_wait_ms _max_partition_fetch_bytes _pending_tasks _prefetch_backoff"),
        (consumer._fetcher, "_fetch_task _isolation_level _records _set_error _update_preferred_read_replica"),
        (consumer._fetcher, "_get_actions_per_node _in_flight _notify _select_read_replica _wait_consume_future"),
        (TopicPartitionState(None), "_position"),
        (result, "_assignment _partition_records _topic_partition"),
        (records, "_aborted_transactions _records"),
    ]
    members = [(owner, name) for owner, names in members_by_owner for name in names.split()]
    assert [f"{type(owner).__name__}.{name}" for owner, name in members if not hasattr(owner, name)] == []
    assert {name for _, name in members} == list_private_members(), "list each member with its owner above"


async def test_errors_of_two_leaders_for_one_partition_do_not_end_the_fetching(consumer: AIOKafkaConsumer) -> None:
    aiokafka_internals.fetch_with_leader_epochs(consumer, lambda _: 0, lambda *_: 0)
    partition = TopicPartition("orders", 0)
    first = ValueError("first")
    for error in (first, ValueError("second")):
        consumer._fetcher._set_error(partition, error)
    assert consumer._fetcher._records.pop(partition)._error is first


def test_only_the_requests_for_a_broker_that_is_down_are_delayed() -> None:
    down = {"two"}

    async def connect(host: str, port: int, _: object) -> mock.Mock:
        if host in down:
            raise ConnectionRefusedError
        return mock.Mock(host=host, port=port)

    async def simulate() -> None:
        clock = simulation.VirtualClock()
        network = AIOKafkaClient()
        network.cluster._brokers = {1: BrokerMetadata(1, "one", 9092, None), 2: BrokerMetadata(2, "two", 9092, None)}
        aiokafka_internals.route_connections(network, mock.Mock(connect_shared=connect), "one:9092")

        async def measure_delays_ms(*node_ids: int) -> list[int]:
            delays_ms = []
            for node_id in node_ids:
                started_s = clock.monotonic()
                await network.ready(node_id)
                delays_ms.append(round((clock.monotonic() - started_s) * 1000))
            return delays_ms

        assert await measure_delays_ms(1, 2, 2, 2, 2, 2, 2, 1) == [0, 50, 100, 200, 400, 500, 500, 0]
        with mock.patch.object(network, "_sync_task", asyncio.current_task()):
            assert await measure_delays_ms(2) == [0], "an update of the metadata continues with the next broker"

        down.clear()
        connection = await network._get_conn(2)
        down.add("two")
        connection.connected.return_value = False
        assert await measure_delays_ms(2) == [50], "the next outage starts with the shortest delay"

    simulation.run(simulate())
