"""A function stops, and says why, if its group is another program's or its member name is taken."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from aiokafka.protocol.group import JoinGroupRequest
from tests.support import brokers, buses, naming, waiting
from tests.support.counting_process import create_topics, pay, read_totals, run_counting
from tests.support.listener import Recorder
from tests.support.records import create_topic

from sixfold.bus.base import Bus, BusError, TopicPartition
from sixfold.bus.kafka.client import aiokafka_internals

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]


@contextlib.asynccontextmanager
async def consume_elsewhere(bootstrap: str, group: str, topic: str, protocol: str) -> AsyncIterator[Any]:
    """A consumer of another program."""
    consumer = confluent_kafka.Consumer({"bootstrap.servers": bootstrap, "group.id": group, "group.protocol": protocol})
    consumer.subscribe([topic])
    try:
        yield consumer
    finally:
        await asyncio.to_thread(consumer.close)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "reason"),
    [("classic", "INCONSISTENT_GROUP_PROTOCOL"), pytest.param("consumer", "KIP-848", marks=pytest.mark.long)],
)
async def test_a_function_stops_if_another_program_has_its_group(
    kafka: Bus, kafka_bootstrap: str, names: naming.Names, tmp_path: Path, protocol: str, reason: str
) -> None:
    group = names("count")
    topic = names("pay")
    await create_topics({"bootstrap_servers": kafka_bootstrap}, topic)
    async with consume_elsewhere(kafka_bootstrap, group, topic, protocol) as other:
        await waiting.eventually(lambda: other.poll(0) or other.assignment(), "the other program has the partition")
        async with run_counting(tmp_path, kafka_bootstrap, group, topic) as function:
            assert await function.wait_for_exit() == 1
            assert reason in function.log
            assert "Give the function another name" in function.log
            assert "Traceback" not in function.log


@pytest.mark.slow
@pytest.mark.long
async def test_the_older_of_two_processes_with_one_member_name_stops(
    kafka: Bus, kafka_bootstrap: str, names: naming.Names, tmp_path: Path
) -> None:
    group = names("count")
    topic = names("pay")
    client = {"bootstrap_servers": kafka_bootstrap}
    await create_topics(client, topic)
    arguments = (kafka_bootstrap, group, topic, "--workers", "1", "--member-prefix", "shop")
    async with run_counting(tmp_path / "older", *arguments) as older:
        await pay(client, topic)
        assert await read_totals(client, topic, 1) == [1]
        async with run_counting(tmp_path / "newer", *arguments) as newer:
            assert await older.wait_for_exit() == 1
            assert "FENCED_INSTANCE_ID" in older.log
            assert "--member-prefix" in older.log
            await pay(client, topic)
            assert await read_totals(client, topic, 2) == [1, 2]
            assert newer.log.count("action=assigned") == 1


async def test_a_static_member_whose_session_has_ended_joins_again(kafka: Bus, names: naming.Names) -> None:
    topic = await create_topic(kafka, names("t"))
    listener = Recorder()
    async with waiting.member(kafka, names("g"), [topic], 1, listener=listener, member="shop") as consumer:
        target: Any = consumer._target  # type: ignore[attr-defined]
        await consumer._thread.call(aiokafka_internals.leave_group(target._client))  # type: ignore[attr-defined]
        await waiting.eventually(lambda: len(listener.calls) == 3, "it has its partition again")
        assert listener.counts == [("assigned", 1), ("lost", 1), ("assigned", 1)]
        assert await consumer.fetch(wait_s=0) == {}


async def test_a_group_of_kafka_connect_is_not_joined(
    kafka: Bus, cluster: buses.BusLocation, names: naming.Names
) -> None:
    group = names("g")
    topic = await create_topic(kafka, names("t"))
    await kafka.committed(group)  # waits for the coordinator
    async with brokers.administrator(cluster.url) as admin:
        join = JoinGroupRequest(group, 60_000, 60_000, "", "worker", "connect", [("sessioned", b"")])
        await aiokafka_internals.send_request(admin, join, await admin.find_coordinator(group))
    with pytest.raises(BusError, match="protocol connect/"):
        await kafka.subscribe(group, [topic]).__aenter__()


@pytest.mark.slow
async def test_a_function_of_the_same_name_needs_a_topic_in_common(kafka: Bus, names: naming.Names) -> None:
    group = names("g")
    old, added, foreign = [await create_topic(kafka, names(name)) for name in ("old", "added", "foreign")]
    retry = await create_topic(kafka, f"{group}.retry")

    async def join(*topics: str) -> None:
        async with kafka.subscribe(group, [*topics, retry]):
            pass

    async with waiting.member(kafka, group, [old, retry], 2) as running:
        await running.commit(offsets={TopicPartition(old, 0): 0, TopicPartition(retry, 0): 0})
        with pytest.raises(BusError, match=f"that reads {old}. Give the function another name"):
            await join(foreign)
        await join(old, added)
    with pytest.raises(BusError, match=f"found only offsets of {old},.*--delete-offsets"):
        await join(foreign)
    await join(old, added)


@pytest.mark.slow
async def test_a_consumer_of_the_new_protocol_cannot_take_partitions_of_a_function(
    kafka: Bus, kafka_bootstrap: str, names: naming.Names
) -> None:
    """The brokers would convert the group, and share its partitions."""
    group = names("g")
    topic = await create_topic(kafka, names("t"), 2)
    async with (
        waiting.member(kafka, group, [topic], 2) as consumer,
        consume_elsewhere(kafka_bootstrap, group, topic, "consumer") as other,
    ):

        def has_outcome() -> bool:
            try:
                message = other.poll(0)
            except confluent_kafka.KafkaException:
                return True
            return bool(message is not None and message.error()) or bool(other.assignment())

        await waiting.eventually(has_outcome, "the other consumer has an error or partitions")
        assert len(consumer.assignment()) == 2
