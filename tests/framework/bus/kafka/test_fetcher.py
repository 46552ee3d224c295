"""The fetcher on virtual time, with brokers whose responses the test chooses."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest
from aiokafka import errors as kafka

from sixfold.bus.base import NewRecord, TopicPartition
from sixfold.bus.kafka.client.client_lifecycle import FetchTuner
from sixfold.bus.kafka.client.raw_protocol import FetchRequest, FetchResponse, FetchResult
from sixfold.bus.kafka.client.record_batch import RecordBatch
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.fetcher import Fetcher
from sixfold.bus.kafka.leader_epochs import EpochTracker
from sixfold.testing import simulation

ORDERS = TopicPartition("orders", 0)
SETTINGS = KafkaSettings()
OUT_OF_RANGE = 1
NOT_LEADER = 6
TURN_S = 0.001


class Cluster:
    """Has the brokers 1 and 2, and one consumer of `ORDERS`."""

    def __init__(self) -> None:
        self.fetches: dict[int, tuple[FetchRequest, asyncio.Future[FetchResponse]]] = {}
        self.network: Any = mock.Mock(send=self.send)
        self.network.cluster.broker_metadata = {1: "one", 2: "two"}.get
        self.network.cluster.leader_for_partition.return_value = 1
        epochs = EpochTracker(mock.Mock(), mock.Mock())
        self.fetcher = Fetcher(SETTINGS, FetchTuner(SETTINGS), mock.Mock(wait_ms=5_000), epochs)
        self.fetcher.start(self.network)
        self.fetcher.assign([ORDERS])
        self.fetcher.resume([ORDERS])

    async def send(self, broker: int, request: FetchRequest) -> FetchResponse:
        self.fetches[broker] = request, asyncio.get_running_loop().create_future()
        return await self.fetches[broker][1]

    async def elect(self, broker: int) -> None:
        await asyncio.sleep(TURN_S)
        self.network.cluster.leader_for_partition.return_value = broker
        (listener,) = self.network.cluster.add_listener.call_args.args
        listener(None)

    async def respond(self, broker: int, *, code: int = 0, count: int = 0, replica: int = -1) -> None:
        """The records start at offset 0."""
        await asyncio.sleep(TURN_S)
        batch = RecordBatch(2**20)
        records = batch.build() if batch.add([NewRecord(ORDERS.topic, b"")] * count, 1) else b""
        _, response = self.fetches.pop(broker)
        response.set_result(FetchResponse({ORDERS: FetchResult(code, count, count, (), replica, records)}))
        await asyncio.sleep(TURN_S)


def test_errors_of_two_leaders_for_one_partition_do_not_end_the_fetching() -> None:
    async def scenario() -> None:
        cluster = Cluster()
        await cluster.elect(2)
        for broker in (1, 2):
            await cluster.respond(broker, code=OUT_OF_RANGE)
        with pytest.raises(kafka.OffsetOutOfRangeError):
            cluster.fetcher.take()
        await cluster.respond(2, count=1)
        assert list(cluster.fetcher.take()) == [ORDERS]
        await cluster.fetcher.close()

    simulation.run(scenario())


def test_records_that_two_leaders_return_are_taken_once() -> None:
    async def scenario() -> None:
        cluster = Cluster()
        await cluster.elect(2)
        await cluster.respond(2, count=2)
        assert cluster.fetcher.get_position(ORDERS) == 0
        assert cluster.fetcher.take()[ORDERS].end_offset == 2
        await cluster.respond(1, count=3)
        assert (cluster.fetcher.take(), cluster.fetcher.get_position(ORDERS)) == ({}, 2)
        await cluster.fetcher.close()

    simulation.run(scenario())


def test_a_response_for_an_earlier_assignment_is_dropped() -> None:
    async def scenario() -> None:
        cluster = Cluster()
        await asyncio.sleep(TURN_S)
        cluster.fetcher.assign([ORDERS])
        cluster.fetcher.resume([ORDERS])
        await cluster.respond(1, count=1)
        assert cluster.fetcher.take() == {}
        assert list(cluster.fetches) == [1]
        await cluster.fetcher.close()

    simulation.run(scenario())


@pytest.mark.parametrize("response", [{"code": NOT_LEADER}, {"replica": 7}], ids=["moved", "unknown replica"])
def test_a_broker_that_names_another_is_asked_again_after_a_pause_and_new_metadata(response: dict[str, int]) -> None:
    async def scenario() -> None:
        cluster = Cluster()
        await cluster.respond(1, **response)
        assert (cluster.fetches, cluster.network.force_metadata_update.call_count) == ({}, 1)
        await asyncio.sleep(SETTINGS.retry_backoff_ms / 1000)
        assert list(cluster.fetches) == [1]
        await cluster.fetcher.close()

    simulation.run(scenario())
