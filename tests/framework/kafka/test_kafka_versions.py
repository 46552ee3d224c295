"""Functions run on the oldest supported Kafka, and a broker that lacks a request gets an error that names it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.protocol.admin import DescribeGroupsRequest
from aiokafka.protocol.commit import OffsetFetchRequest
from tests.framework.kafka.conftest import working
from tests.support import brokers, buses, naming, waiting
from tests.support.counting_process import create_topics, pay, read_totals, run_counting
from tests.support.payments import Payments
from tests.support.records import create_topic, publish_numbers, read_values, values

from sixfold import Context, Event, TableSpec, function
from sixfold.bus.base import Bus, NewRecord, TopicPartition, UnsupportedBrokerError
from sixfold.bus.kafka.client.broker_connection import BrokerConnection

pytestmark = pytest.mark.kafka
WORKFLOW = """
from sixfold import Event, Run, workflow

class Order(Event, topic="orders", key="id", format="json", partitions=1):
    id: str

class Approval(Event, topic="approvals", key="id", format="json", partitions=1):
    id: str

class Stage(Event, topic="stages", key="id", format="json", partitions=1):
    id: str
    name: str

async def reserve(order: Order) -> str:
    print("step reserve", flush=True)
    return "reserved"

@workflow(on=Order, steps=[reserve], signals=[Approval], emits=[Stage], start="earliest")
async def fulfil(order: Order, run: Run) -> None:
    reservation = await run.step(reserve, order)
    run.emit(Stage(id=order.id, name=reservation))
    await run.receive(Approval)
    run.emit(Stage(id=order.id, name=f"{reservation} and approved"))
"""


@pytest.fixture(scope="module", params=["2.8.2", "3.6.2"])
def old_broker(java: None, request: pytest.FixtureRequest) -> Iterator[str]:
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, KAFKA_VERSION=request.param):
            bootstrap = stack.enter_context(brokers.local())
        yield bootstrap


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
@pytest.mark.timeout(600)
async def test_a_table_exactly_once_delivery_and_a_workflow_survive_a_kill_on_an_old_broker(
    old_broker: str, tmp_path: Path
) -> None:
    """The first process is killed while events arrive, and while its run waits for a signal."""
    client = {"bootstrap_servers": old_broker}
    await create_topics(client, "pay")
    (tmp_path / "flow.py").write_text(WORKFLOW)
    async with buses.open_bus(buses.BusLocation(f"kafka://{old_broker}", tmp_path / "test")) as bus:
        for topic in ("orders", "approvals", "stages"):
            await create_topic(bus, topic)

        async def read_stages() -> list[str]:
            return [json.loads(value or b"")["name"] for value in await read_values(bus, "stages")]

        async with run_counting(tmp_path, old_broker, "count", "pay", "flow.py") as first:
            await bus.publish([NewRecord("orders", b'{"id": "o"}', b"o")])
            await waiting.wait_until_equal(read_stages, ["reserved"], 90)
            paying = asyncio.create_task(pay(client, "pay", 300))
            await read_totals(client, "pay", 20)
            assert "step reserve" in first.log
        await paying
        async with run_counting(tmp_path, old_broker, "count", "pay", "flow.py") as second:
            await bus.publish([NewRecord("approvals", b'{"id": "o"}', b"o")])
            await waiting.wait_until_equal(read_stages, ["reserved", "reserved and approved"], 90)
            await pay(client, "pay")
            await waiting.wait_until_equal(lambda: bus.committed("count"), {TopicPartition("pay", 0): 301}, 90)
            assert await read_totals(client, "pay", 301) == list(range(1, 302))
            assert len(await read_values(bus, "pay.paid")) == 301
            assert "step reserve" not in second.log
            assert "crashed" not in second.log


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
@pytest.mark.timeout(600)
async def test_an_upgrade_that_gives_topics_their_ids_stops_nothing_and_repeats_no_event(
    java: None, tmp_path: Path
) -> None:
    directory = tmp_path / "kafka"
    directory.mkdir()
    old_protocol = "inter.broker.protocol.version=2.7"
    with mock.patch.dict(os.environ, KAFKA_VERSION="2.8.2"), contextlib.ExitStack() as stack:
        stack.callback(brokers.destroy, directory)
        url = f"kafka://{await asyncio.to_thread(brokers.start_local, directory, settings=old_protocol)}"
        applications = [Payments(url, tmp_path), Payments(url, tmp_path, tables=TableSpec("totals", shared=True))]

        async def read_id() -> str:
            async with applications[0].open_bus() as bus:
                return await bus.read_id(applications[0].partition.topic)

        for payments in applications:
            await payments.handle([0, 1])
        old_id = await read_id()
        await asyncio.to_thread(subprocess.run, [brokers.LOCAL, "stop", directory], check=True)
        properties = directory / "broker-1" / "server.properties"
        properties.write_text(properties.read_text().replace(old_protocol, ""))
        await asyncio.to_thread(brokers.start_local, directory)
        for payments in applications:
            await payments.handle([2])
            assert payments.app.HANDLED == [0, 1, 2]
        assert applications[1].total == 3
        assert await read_id() != old_id


@pytest.mark.slow
@pytest.mark.long
async def test_a_deleted_topic_can_be_created_again_at_once_on_an_old_broker(old_broker: str, tmp_path: Path) -> None:
    async with buses.open_bus(buses.BusLocation(f"kafka://{old_broker}", tmp_path)) as bus:
        for partitions in range(1, 9):
            await create_topic(bus, "again", partitions)
            assert await bus.count_partitions(["again"]) == {"again": partitions}
            await bus.delete_topic("again")


@contextlib.contextmanager
def _offering(changes: Mapping[int, tuple[int, int] | None]) -> Iterator[None]:
    """Changes the versions that brokers offer to new connections, by API key. None removes a request."""
    connect = AIOKafkaConnection.connect

    async def connect_and_change(connection: Any) -> Any:
        result = await connect(connection)
        connection._versions = {key: offer for key, offer in {**connection._versions, **changes}.items() if offer}
        return result

    with mock.patch.object(AIOKafkaConnection, "connect", connect_and_change):
        yield


async def test_a_member_joins_if_the_broker_lacks_the_new_group_protocol(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names
) -> None:
    topic = await create_topic(kafka, names("t"))
    await publish_numbers(kafka, topic, 0, 1)
    with _offering({69: None}):
        async with buses.open_bus(cluster) as bus, bus.subscribe(names("g"), [topic]) as consumer:
            assert values(await waiting.collect(consumer, 1)) == [0]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({1: (0, 3)}, "Fetch in version 11, found versions 0 to 3"),
        ({11: None}, "JoinGroup in versions 0 to 5, found none"),
        ({22: None}, "InitProducerId in version 0, found none"),
        ({26: (4, 5)}, "EndTxn in version 0, found versions 4 to 5"),
        ({15: None}, r"DescribeGroups \(API key 15\), found none"),
        ({15: (7, 9)}, r"DescribeGroups \(API key 15\), found only versions 7 to 9"),
    ],
)
async def test_a_function_stops_with_the_name_of_the_request_that_the_broker_lacks(
    cluster: buses.BusLocation,
    kafka: Bus,
    names: naming.Names,
    changes: Mapping[int, tuple[int, int] | None],
    message: str,
) -> None:
    class Pay(Event, topic=names("pay"), format="json", partitions=1):
        pass

    @function(on=Pay, name=names("book"), delivery="exactly-once")
    async def book(pay: Pay, ctx: Context) -> None:
        pass

    await kafka.publish([NewRecord(await create_topic(kafka, Pay.__event__.topic), b"{}")])

    async def run() -> None:
        async with buses.open_bus(cluster) as bus, working(bus, cluster.data_dir, book, events=[Pay]) as task:
            await waiting.eventually(task.done, "the function stops")

    with _offering(changes), pytest.raises(UnsupportedBrokerError, match=f"{message}.*Kafka 2.8 or later"):
        await run()


@contextlib.asynccontextmanager
async def _open_with_group_errors(cluster: buses.BusLocation, codes: Iterator[int]) -> AsyncIterator[Bus]:
    """Opens a bus whose requests for a group's offsets or members fail with the next of `codes`, while there is one."""
    send = BrokerConnection.send

    async def replace(request: Any, responding: Any) -> Any:
        response = await responding
        if isinstance(request, OffsetFetchRequest) and (code := next(codes, 0)):
            response.topics = []
            response.error_code = code
        elif isinstance(request, DescribeGroupsRequest) and (code := next(codes, 0)):
            response.groups = [(code, *group[1:]) for group in response.groups]
        return response

    def send_and_replace(connection: Any, request: Any, *arguments: Any) -> Any:
        return replace(request, send(connection, request, *arguments))

    with mock.patch.object(BrokerConnection, "send", send_and_replace):
        async with buses.open_bus(cluster) as bus:
            yield bus


async def test_a_group_that_is_not_found_has_no_offsets_and_no_members(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names
) -> None:
    topic = await create_topic(kafka, names("t"))
    group = names("g")
    await publish_numbers(kafka, topic, 0, 1)
    async with _open_with_group_errors(cluster, itertools.repeat(69)) as bus:
        assert (await bus.committed(group), await bus.list_members(group)) == ({}, [])
        async with bus.subscribe(group, [topic]) as consumer:
            assert values(await waiting.collect(consumer, 1)) == [0]


@pytest.mark.parametrize("code", [14, 16], ids=["loading", "moved"])
async def test_an_error_of_the_coordinator_is_not_taken_for_a_group_without_offsets(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, code: int
) -> None:
    partition = TopicPartition(await create_topic(kafka, names("t")), 0)
    group = names("g")
    await publish_numbers(kafka, partition.topic, 0, 2)
    await kafka.reset_offsets(group, {partition: 1})
    async with _open_with_group_errors(cluster, iter([code])) as bus, bus.assign([partition], group=group) as consumer:
        assert values(await waiting.collect(consumer, 1)) == [1]
