"""A bus continues without a broker whose machine drops all packets, and uses it again when it returns."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.conftest import missing
from tests.models.faults import cell
from tests.support.records import create_topic, read_records
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.zones import NAMES, Zones, run_zones

from sixfold.bus.base import Bus, NewRecord, TopicPartition
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import client_lifecycle
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.machine.clock import SystemClock

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.needs("ip")]

NEVER_S = 3600
PARTITIONS = range(len(NAMES))


@pytest.fixture
def zones(java: None, tmp_path: Path) -> Iterator[Zones]:
    if reason := cell.unavailable_reason():
        missing(reason)
    with run_zones(tmp_path) as started:
        yield started


async def use_each_partition(bus: Bus, topic: str, value: bytes) -> None:
    positions = await bus.publish([NewRecord(topic, value, partition=index) for index in PARTITIONS])
    for position in positions:
        assert (await bus.offsets(TopicPartition(topic, position.partition))).end > position.offset
    records = await read_records(bus, topic, sum(position.offset + 1 for position in positions), len(PARTITIONS))
    assert sorted(record.partition for record in records if record.value == value) == list(PARTITIONS)


@pytest.mark.timeout(300)
async def test_no_client_waits_for_a_timeout_at_a_silent_broker(
    zones: Zones, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_lifecycle, "set_tcp_timeouts", lambda _: None)
    settings = KafkaSettings(request_timeout_s=NEVER_S, publish_timeout_s=NEVER_S, leader_timeout_s=NEVER_S, rack="b")
    bus = KafkaBus(zones.bus_url.removeprefix("kafka://"), data_dir=tmp_path, clock=SystemClock(), settings=settings)
    with zones["b"].network():
        async with asyncio.timeout(120 * TIMEOUT_FACTOR), bus:
            for topic in ("orders", "acks"):
                await create_topic(bus, topic, len(PARTITIONS))  # each broker leads one partition
            await create_topic(bus, "redo", len(PARTITIONS), replication=1, replica_zones=NAMES)
            async with bus.channel(TopicPartition("acks", 0)) as channel:
                await use_each_partition(bus, "orders", b"before")
                await channel.store([NewRecord("acks", b"before")], PARTITIONS)

                zones.cut("a")
                waiting = asyncio.create_task(use_each_partition(bus, "redo", b"needs zone a"))
                await use_each_partition(bus, "orders", b"without zone a")
                await channel.store([NewRecord("acks", b"without zone a")], PARTITIONS)
                await create_topic(bus, "payments", replication=2)

                zones.heal("a")
                await waiting
