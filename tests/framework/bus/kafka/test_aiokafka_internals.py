"""The installed aiokafka has the private members that Sixfold uses."""

from __future__ import annotations

import ast
import asyncio
import inspect
import re
from collections.abc import AsyncIterator
from unittest import mock

import pytest
from aiokafka import AIOKafkaClient, AIOKafkaConsumer
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.conn import AIOKafkaConnection, OAuthAuthenticator
from aiokafka.protocol.group import JoinGroupRequest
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


async def test_every_private_member_that_the_adapter_uses_exists(consumer: AIOKafkaConsumer) -> None:
    """Setting a member that aiokafka has renamed would raise no error and have no effect."""
    members_by_owner = [
        (AIOKafkaAdminClient(), "_client _send_request _send_to_controller"),
        (consumer._client, "_conns _get_conn _md_synchronizer _metadata_update _sync_task"),
        (consumer._client.cluster, "_brokers _partitions"),
        (AIOKafkaConnection("localhost", 9092), "_read_task _reader _sasl_oauth_token_provider _versions _writer"),
        (OAuthAuthenticator(sasl_oauth_token_provider=None), "_token_sent"),
        (JoinGroupRequest("ship", 1, 1, "", "", "consumer", []), "_member_id"),
        (consumer, "_client _coordinator _fetcher _group_id _request_timeout_ms _subscription"),
        (consumer._coordinator, "_do_commit_offsets _do_fetch_commit_offsets _do_rejoin_group"),
        (consumer._coordinator, "_coordination_task _do_heartbeat _session_timeout_ms _heartbeat_task _send_req"),
        (consumer._fetcher, "_isolation_level _proc_offset_request"),
    ]
    members = [(owner, name) for owner, names in members_by_owner for name in names.split()]
    assert [f"{type(owner).__name__}.{name}" for owner, name in members if not hasattr(owner, name)] == []
    assert {name for _, name in members} == list_private_members(), "list each member with its owner above"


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
