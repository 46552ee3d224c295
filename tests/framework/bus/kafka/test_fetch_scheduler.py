"""Only frequent small fetches wait, and partitions take turns. On virtual time."""

from __future__ import annotations

import asyncio
import statistics
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from tests.support import naming, waiting
from tests.support.records import create_topic

from sixfold.bus import open_bus
from sixfold.bus.base import LATEST, NewRecord, TopicPartition
from sixfold.bus.kafka.client import fetch_scheduler
from sixfold.bus.kafka.client.fetch_scheduler import FetchScheduler
from sixfold.bus.kafka.client.raw_protocol import FetchPosition, FetchRequest, FetchResponse, FetchResult
from sixfold.testing import simulation
from sixfold.worker.control.settings import WorkerSettings

INTERVAL_S = WorkerSettings.fetch_interval_s
ROUND_TRIP_S = 0.002
FETCH_WAIT_S = 0.25
BATCH = bytes(12)
"""Only an offset and a length."""


def create_response(partition: TopicPartition, records: bytes) -> FetchResponse:
    return FetchResponse({partition: FetchResult(0, 0, 0, (), -1, records)})


class Broker:
    """Has one partition, which gets a batch at each of the times `arrivals_s`."""

    def __init__(self, arrivals_s: Iterable[float], batch: bytes = BATCH, *, follow_ups: int = 0) -> None:
        """Each of the first `follow_ups` responses makes the producer send another batch."""
        self.arrivals_s = deque(arrivals_s)
        self.batch = batch
        self.follow_ups = follow_ups
        self.delays_s: list[float] = []
        self.fetch_count = 0

    async def read_all(self) -> None:
        self.start_s = asyncio.get_running_loop().time()
        scheduler = fetch_scheduler.FetchScheduler()
        scheduler.interval_s = INTERVAL_S
        while self.arrivals_s:
            await scheduler.fetch(self.respond, 1, FetchRequest({}, 0, 1, 1))

    async def respond(self, broker: int, request: FetchRequest) -> FetchResponse:
        loop = asyncio.get_running_loop()
        self.fetch_count += 1
        wait_s = max(0.0, self.start_s + self.arrivals_s[0] - loop.time())
        await asyncio.sleep(min(wait_s, FETCH_WAIT_S) + ROUND_TRIP_S)
        now_s = loop.time() - self.start_s
        records = b""
        while self.arrivals_s and self.arrivals_s[0] <= now_s:
            self.delays_s.append(now_s - self.arrivals_s.popleft())
            records += self.batch
        if self.fetch_count <= self.follow_ups:
            self.arrivals_s.append(now_s)
        return create_response(TopicPartition("in", 0), records)


def test_a_hundred_events_a_second_take_twenty_fetches_and_wait_at_most_one_interval() -> None:
    broker = Broker(number / 100 for number in range(1_000))
    simulation.run(broker.read_all())
    assert broker.fetch_count <= 200 + fetch_scheduler.QUICK_FETCHES_MAX
    assert max(broker.delays_s) <= INTERVAL_S + ROUND_TRIP_S


@pytest.mark.parametrize("pause_s", [0.12, 60.0])
def test_the_first_events_after_a_pause_do_not_wait(pause_s: float) -> None:
    broker = Broker(number / 100 + pause_s * (number >= 100) for number in range(105))
    simulation.run(broker.read_all())
    assert max(broker.delays_s[100:]) < 2 * ROUND_TRIP_S < max(broker.delays_s)


@pytest.mark.parametrize(
    ("rate", "batch"), [(10, BATCH), (100, bytes(fetch_scheduler.SMALL_FETCH_BYTES))], ids=["rare", "large"]
)
def test_rare_events_and_large_responses_do_not_wait(rate: int, batch: bytes) -> None:
    broker = Broker((number / rate for number in range(100)), batch)
    simulation.run(broker.read_all())
    assert max(broker.delays_s) < 2 * ROUND_TRIP_S


def test_a_producer_that_waits_for_each_result_is_seldom_delayed() -> None:
    broker = Broker([0.0], follow_ups=1_000)
    simulation.run(broker.read_all())
    assert statistics.mean(broker.delays_s) < 1.25 * ROUND_TRIP_S


async def test_each_partition_with_a_backlog_gets_a_turn_before_any_gets_a_second() -> None:
    """A response has room for one partition. Partition 0 of each topic is empty."""
    served = []

    async def respond(broker: int, request: FetchRequest) -> FetchResponse:
        served.append(next(partition for partition in request.positions if partition.partition))
        return create_response(served[-1], BATCH)

    scheduler = fetch_scheduler.FetchScheduler()
    for _ in range(12):
        positions = {TopicPartition(topic, index): FetchPosition(0) for topic in "ab" for index in range(4)}
        await scheduler.fetch(respond, 1, FetchRequest(positions, 0, 1, 1))
    assert len(set(served[:6])) == len(set(served[6:])) == 6


async def test_a_consumer_of_fixed_partitions_fetches_nothing_before_its_seek(
    kafka_bootstrap: str, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A fetch at the end of a partition would delay the next one for as long as the broker holds it."""
    offsets: list[int] = []
    fetch = FetchScheduler.fetch

    async def record_offsets(scheduler: FetchScheduler, send: Any, broker: int, request: FetchRequest) -> Any:
        offsets.extend(position.offset for position in request.positions.values())
        return await fetch(scheduler, send, broker, request)

    monkeypatch.setattr(FetchScheduler, "fetch", record_offsets)
    async with open_bus(f"kafka://{kafka_bootstrap}", data_dir=tmp_path) as bus:
        partition = TopicPartition(await create_topic(bus, names("t")), 0)
        await bus.publish([NewRecord(partition.topic, b"value") for _ in range(3)])
        async with bus.assign([partition], start=LATEST) as consumer:
            await consumer.seek(partition, (await bus.offsets(partition)).start + 1)
            await waiting.eventually(consumer.fetch, "a record")
    assert offsets[0] == 1
