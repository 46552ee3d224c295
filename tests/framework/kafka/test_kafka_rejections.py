"""Records that only the broker can reject, because the topic has changed since the producer looked at it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiokafka.admin import NewTopic
from tests.support import brokers, buses, naming, waiting
from tests.support.records import create_topic, read_values

from sixfold.bus.base import Bus, BusError, BusRejectedError, NewRecord, RecordTooLargeError
from sixfold.bus.kafka import topic_config
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import transaction_manager
from sixfold.bus.kafka.client.settings import KafkaSettings

pytestmark = pytest.mark.kafka


@contextlib.asynccontextmanager
async def open_outdated_bus(cluster: buses.BusLocation, topic: str) -> AsyncIterator[KafkaBus]:
    """A bus that has published to `topic`, and does not read its settings again by itself."""
    settings = KafkaSettings(topic_age_s_max=3600)
    bootstrap = cluster.url.removeprefix("kafka://")
    async with KafkaBus(bootstrap, data_dir=cluster.data_dir, clock=waiting.CLOCK, settings=settings) as bus:
        await bus.publish([NewRecord(topic, b"first", b"first")])
        yield bus


@pytest.mark.parametrize(
    ("setting", "value", "key", "expected"),
    [
        ({"max.message.bytes": "3000"}, bytes(5000), b"k", RecordTooLargeError),
        ({"cleanup.policy": "compact"}, b"rejected", None, BusRejectedError),
    ],
    ids=["too large", "no key"],
)
async def test_only_the_call_with_the_rejected_record_fails(
    cluster: buses.BusLocation,
    kafka: Bus,
    names: naming.Names,
    setting: dict[str, str],
    value: bytes,
    key: bytes | None,
    expected: type[BusError],
) -> None:
    """The last call's records fit into the lowered limit, but not together."""
    topic = await create_topic(kafka, names("t"))
    rejected = NewRecord(topic, value, key)
    async with open_outdated_bus(cluster, topic) as bus, open_outdated_bus(cluster, topic) as probe:
        await brokers.configure(cluster.url, topic, setting)

        async def is_applied() -> bool:
            (result,) = await asyncio.gather(probe.publish([rejected]), return_exceptions=True)
            return isinstance(result, BusError)

        await waiting.eventually(is_applied, "the broker applies the setting")
        records = [NewRecord(topic, b"%1000d" % number, b"%d" % number) for number in range(10)]
        calls = [records[:1], [rejected], records[1:2], records[2:]]
        results = await asyncio.gather(*map(bus.publish, calls), return_exceptions=True)
        assert [type(result) for result in results] == [list, expected, list, list]
    assert (await read_values(kafka, topic))[-10:] == [record.value for record in records]


@pytest.mark.parametrize("limit", [1_000, 32_768, 100_000])
async def test_a_topic_with_a_small_limit_takes_records_of_nearly_that_size(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, limit: int
) -> None:
    topic = names("t")
    async with brokers.administrator(cluster.url) as admin:
        await brokers.create_topics(admin, [NewTopic(topic, 1, 1, topic_configs={"max.message.bytes": str(limit)})])
    size = (await kafka.topics([topic]))[topic].record_bytes_max
    assert size > 0.95 * limit - 300
    assert topic_config.compute_batch_bytes_max(size) <= limit < topic_config.compute_batch_bytes_max(size + 1)
    records = [NewRecord(topic, bytes(size - 40), headers=[("h", b"v")] * 20)] * 3
    await kafka.publish(records)
    assert await read_values(kafka, topic) == [record.value for record in records]


async def test_a_producer_continues_after_its_last_epoch(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each rejection costs one of 32,767 epochs."""
    monkeypatch.setattr(transaction_manager, "EPOCH_MAX", 1)
    topic = await create_topic(kafka, names("t"))
    expected: list[Any] = [b"first"]
    async with open_outdated_bus(cluster, topic) as bus:
        for number in range(4):
            with pytest.raises(BusRejectedError):
                await bus.publish([NewRecord(topic, b"rejected", timestamp_ms=2**50)])
            expected.append(b"%d" % number)
            await bus.publish([NewRecord(topic, expected[-1])])
    assert await read_values(kafka, topic) == expected
