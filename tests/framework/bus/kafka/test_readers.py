"""Reading tables from outside their group, while a transaction is open."""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer
from tests.support import buses, naming, waiting
from tests.support.records import create_topic

from sixfold.bus import changelog_topics, open_bus
from sixfold.bus.base import NewRecord, TopicPartition
from sixfold.bus.kafka.producer import KafkaProducer
from sixfold.bus.kafka.queries import readers
from sixfold.machine.clock import SystemClock


async def test_a_reader_sees_no_row_of_an_open_or_aborted_transaction(
    kafka_bootstrap: str, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = names("g")
    topic = changelog_topics.format_topic_name(group, "table")
    async with (
        open_bus(f"kafka://{kafka_bootstrap}", data_dir=tmp_path) as bus,
        AIOKafkaProducer(bootstrap_servers=kafka_bootstrap, transactional_id=names("producer")) as producer,
    ):
        await bus.create_tables(group, ["table"], 1)
        async with producer.transaction():
            await producer.send_and_wait(topic, b"committed", key=b"key")
        assert await bus.read_row(group, "table", 0, b"key") == b"committed"
        monkeypatch.setattr(readers, "TRANSACTION_WAIT_S", 0.0)
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"aborted", key=b"key")
        assert await bus.read_row(group, "table", 0, b"key") == b"committed"
        await producer.abort_transaction()
        assert await bus.read_rows(group, "table", 0) == [(b"key", b"committed")]
        await bus.delete_topic(topic)


@pytest.mark.kafka
async def test_a_reply_never_precedes_its_rows(
    kafka_bootstrap: str, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the reply is published, its rows are in open transactions, for which a read waits."""
    group = names("g")
    location = buses.BusLocation(f"kafka://{kafka_bootstrap}", tmp_path)
    store = KafkaProducer.store
    loop = asyncio.get_running_loop()
    reads: list[concurrent.futures.Future[bytes | None]] = []

    async def store_and_read(producer: KafkaProducer, *arguments: Any) -> list[int]:
        logs = [TopicPartition(changelog_topics.format_topic_name(group, "table"), number) for number in (0, 1)]
        written = await bus.written_offsets(logs)
        for log in logs:
            assert (await bus.offsets(log)).end < written[log].end, "expected rows in an open transaction"
        numbers = await store(producer, *arguments)
        for number in (0, 1):  # this runs in the thread of the Kafka client
            reads.append(asyncio.run_coroutine_threadsafe(bus.read_row(group, "table", number, b"key"), loop))
        return numbers

    monkeypatch.setattr(readers, "TRANSACTION_WAIT_S", math.inf)
    async with buses.open_bus(location) as bus:
        topic = await create_topic(bus, names("t"), 2)
        replies = await create_topic(bus, names("replies"))
        monkeypatch.setattr(KafkaProducer, "store", store_and_read)
        async with waiting.member(bus, group, [topic], 2) as consumer:
            await consumer.commit(
                records=[NewRecord(replies, b"reply")],
                state={("table", number): {b"key": b"new"} for number in (0, 1)},
                offsets={TopicPartition(topic, number): 1 for number in (0, 1)},
                state_first=True,
            )
        assert await asyncio.gather(*map(asyncio.wrap_future, reads)) == [b"new", b"new"]
        await names.delete_all(location)


async def test_reads_as_of_one_time_update_the_replica_once(
    kafka_bootstrap: str, names: naming.Names, tmp_path: Path
) -> None:
    group = names("g")
    topic = changelog_topics.format_topic_name(group, "table")
    async with open_bus(f"kafka://{kafka_bootstrap}", data_dir=tmp_path) as bus:
        await bus.create_tables(group, ["table"], 1)
        assert await bus.read_row(group, "table", 0, b"key") is None
        await bus.publish([NewRecord(topic, b"before", key=b"key")])
        as_of_s = SystemClock().monotonic()
        assert await bus.read_row(group, "table", 0, b"key", as_of_s=as_of_s) == b"before"
        await bus.publish([NewRecord(topic, b"after", key=b"key")])
        assert await bus.read_rows(group, "table", 0, as_of_s=as_of_s) == [(b"key", b"before")]
        assert await bus.read_row(group, "table", 0, b"key") == b"after"
        await bus.delete_topic(topic)
