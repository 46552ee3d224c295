"""A consumer holds only a small part of a backlog, and still reads every record."""

from __future__ import annotations

import contextlib
import gc
import random
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer
from tests.support import naming, waiting
from tests.support.records import create_topic, read_records

from sixfold.bus import open_bus
from sixfold.bus.base import Bus, NewRecord, TopicPartition

pytestmark = pytest.mark.slow
MB = 1_000_000


@contextlib.contextmanager
def limit_memory(bytes_max: int) -> Iterator[None]:
    """Fails if the block needs more memory. The garbage collector is off, because it seldom runs in a worker."""
    gc.disable()
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert peak_bytes < bytes_max


async def test_paused_partitions_hold_a_small_part_of_their_backlog(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 48)
    partitions = [TopicPartition(topic, number) for number in range(48)]
    value = random.Random(0).randbytes(MB // 10)
    for _ in range(10):
        await bus.publish([NewRecord(topic, value, partition=number) for _, number in partitions])
    unread = set(partitions)
    with limit_memory(24 * MB):
        async with bus.assign(partitions) as consumer:
            while unread:
                fetched = await consumer.fetch(records_max=1)
                consumer.pause(list(fetched))
                unread.difference_update(fetched)


async def test_repeated_pauses_leave_no_batches_to_the_garbage_collector(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    partitions = [TopicPartition(topic, number) for number in range(2)]
    value = random.Random(0).randbytes(900_000)
    for _ in range(20):
        await bus.publish([NewRecord(topic, value, partition=number) for _, number in partitions])
    with limit_memory(16 * MB):
        async with bus.assign(partitions) as consumer:
            for paused in partitions * 19:
                consumer.pause([paused])
                while not await consumer.fetch(records_max=1):
                    pass
                consumer.resume([paused])
                await bus.offsets(paused)  # meanwhile, the consumer fetches ahead


async def test_records_that_exceed_a_fetch_are_read_between_others(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 3, record_bytes_max=4 * MB)
    values = [random.Random(0).randbytes(size) for size in (10, 3 * MB, 900_000, 900_000, 10)]
    for value in values:
        await bus.publish([NewRecord(topic, value, partition=number) for number in range(3)])
    records = await read_records(bus, topic, 3 * len(values), partitions=3)
    for number in range(3):
        assert [record.value for record in records if record.partition == number] == values


@pytest.mark.kafka
async def test_compressed_batches_are_decoded_in_small_parts(
    kafka_bootstrap: str, names: naming.Names, tmp_path: Path
) -> None:
    async with open_bus(f"kafka://{kafka_bootstrap}", data_dir=tmp_path) as kafka:
        topic = await create_topic(kafka, names("t"))
        async with AIOKafkaProducer(bootstrap_servers=kafka_bootstrap, compression_type="gzip") as producer:
            for _ in range(20):
                await producer.send_and_wait(topic, bytes(MB // 2))
        async with kafka.assign([TopicPartition(topic, 0)]) as consumer:
            first = await waiting.collect(consumer, 1)
            assert len(first) <= 3
            rest = await waiting.collect(consumer, 20 - len(first))
    assert [record.offset for record in first + rest] == list(range(20))
