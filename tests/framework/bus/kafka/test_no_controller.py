"""A small broker whose metadata name no controller: the mock cluster of librdkafka."""

from __future__ import annotations

from pathlib import Path

import pytest
from confluent_kafka import Producer

from sixfold.bus import TopicSpec
from sixfold.bus.base import BusRejectedError, UnsupportedBrokerError
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.machine import clock as clocks


async def test_a_broker_without_a_controller_says_what_it_cannot_do(tmp_path: Path) -> None:
    owner = Producer({"test.mock.num.brokers": 1})
    [broker] = owner.list_topics("orders").brokers.values()
    address = f"{broker.host}:{broker.port}"
    async with KafkaBus(address, data_dir=tmp_path, clock=clocks.SystemClock(), settings=KafkaSettings()) as bus:
        with pytest.raises(BusRejectedError, match=r"^this broker cannot create topics"):
            await bus.create_topics([TopicSpec(name="new", partitions=1)])
        with pytest.raises(UnsupportedBrokerError, match="expected all offsets of a group"):
            await bus.committed("group")
