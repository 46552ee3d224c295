"""Requests and responses on one connection, whose socket is a mock. aiokafka's schemas check the encodings."""

from __future__ import annotations

import asyncio
import random
from typing import Any
from unittest import mock

import pytest
from aiokafka import errors as kafka
from aiokafka.protocol import fetch, produce
from aiokafka.protocol.group import HeartbeatRequest
from aiokafka.protocol.metadata import MetadataRequest

from sixfold.bus.base import TopicPartition
from sixfold.bus.kafka.client.broker_connection import BrokerConnection
from sixfold.bus.kafka.client.raw_protocol import (
    FetchPosition,
    FetchRequest,
    FetchResult,
    ProduceRequest,
    ProduceResult,
)
from sixfold.testing import simulation

TIMEOUT_S = 15.0
A0, A1, B0 = TopicPartition("a", 0), TopicPartition("a", 1), TopicPartition("b", 0)
NO_RECORDS = fetch.FetchResponse_v11(0, 0, 0, []).encode()


def open_connection() -> BrokerConnection:
    opened = mock.Mock(host="one", port=9092, _versions={MetadataRequest.API_KEY: (4, 5)})
    opened._writer.is_closing.return_value = False
    connection = BrokerConnection(opened, "test", TIMEOUT_S)
    connection.on_close = mock.Mock()
    return connection


def frame(correlation_id: int, body: bytes) -> bytes:
    return (4 + len(body)).to_bytes(4) + correlation_id.to_bytes(4) + body


def test_requests_equal_those_of_aiokafka() -> None:
    request = ProduceRequest({A1: b"x", B0: b"yy", A0: b"z"}, -1, 7, "größe")
    topics: Any = [("a", [(0, b"z"), (1, b"x")]), ("b", [(0, b"yy")])]
    assert b"".join(request.encode()) == produce.ProduceRequest_v7("größe", -1, 7, topics).encode()

    positions = {A1: FetchPosition(2**40, 3), B0: FetchPosition(5), A0: FetchPosition(0, 0)}
    topics = [("a", [(1, 3, 2**40, -1, 9)]), ("b", [(0, -1, 5, -1, 9)]), ("a", [(0, 0, 0, -1, 9)])]
    expected = fetch.FetchRequest_v11(-1, 7, 1, 8, 1, 0, -1, topics, [], "zone")
    assert b"".join(FetchRequest(positions, 7, 8, 9, rack="zone").encode()) == expected.encode()


@pytest.mark.parametrize("seed", range(20))
async def test_responses_are_read_wherever_the_network_splits_them(seed: int) -> None:
    rng = random.Random(seed)
    records = rng.randbytes(rng.choice([1, 300]))
    fetched = [
        ("a", [(0, 0, 9, 8, 0, [(4, 5), (6, 7)], -1, records), (1, 6, -1, -1, -1, None, -1, None)]),
        ("b", [(0, 0, 3, 3, 0, [], 2, b"")]),
    ]
    stored = [("a", [(0, 0, 11, -1, 0), (1, 19, -1, -1, -1)]), ("b", [(0, 0, 2**40, -1, 0)])]
    data = frame(1, fetch.FetchResponse_v11(0, 0, 0, fetched).encode())
    data += frame(2, produce.ProduceResponse_v7(stored, 0).encode())
    connection = open_connection()
    fetching = connection.send(FetchRequest({}, 0, 1, 1))
    producing = connection.send(ProduceRequest({}, -1, 0))
    while data:
        size = rng.choice([1, 2, 3, 50, 1_000])
        connection.data_received(data[:size])
        data = data[size:]
    assert (await fetching).partitions == {
        A0: FetchResult(0, 9, 8, [(4, 5), (6, 7)], -1, records),
        A1: FetchResult(6, -1, -1, [], -1, b""),
        B0: FetchResult(0, 3, 3, [], 2, b""),
    }
    assert (await producing).partitions == {
        A0: ProduceResult(0, 11),
        A1: ProduceResult(19, -1),
        B0: ProduceResult(0, 2**40),
    }
    connection.close()


@pytest.mark.parametrize(
    ("request_", "data"),
    [
        *((ProduceRequest({}, -1, 0), frame(1, body)) for body in (b"", b"\0" * 7, b"\0\0\0\1\0\5topic\0\0\0\2")),
        *((FetchRequest({}, 0, 1, 1), frame(1, body)) for body in (b"", b"\0" * 13, b"\0" * 13 + b"\1\0\5topic")),
        (FetchRequest({}, 0, 1, 1), frame(2, NO_RECORDS)),
    ],
)
async def test_an_invalid_response_breaks_the_connection(request_: Any, data: bytes) -> None:
    connection = open_connection()
    responding = connection.send(request_)
    connection.data_received(data)
    with pytest.raises(kafka.KafkaConnectionError):
        await responding
    assert not connection.connected()


def test_a_broker_that_does_not_respond_in_time_is_disconnected() -> None:
    async def scenario() -> None:
        connection: Any = open_connection()
        first = connection.send(FetchRequest({}, 0, 1, 1))
        await asyncio.sleep(TIMEOUT_S - 1)
        connection.data_received(frame(1, NO_RECORDS))
        await first
        await asyncio.sleep(0.5)
        sent_s = asyncio.get_running_loop().time()
        with pytest.raises(TimeoutError):
            await connection.send(FetchRequest({}, 0, 1, 1))
        assert asyncio.get_running_loop().time() - sent_s == pytest.approx(TIMEOUT_S, abs=0.01)
        assert (connection.connected(), connection.on_close.call_count) == (False, 1)

    simulation.run(scenario())


async def test_a_request_for_metadata_creates_no_topic() -> None:
    """By default, brokers would create it with one partition and a retention of seven days."""
    connection = open_connection()
    connection.write(MetadataRequest(["orders"]))
    assert connection.transport.write.call_args.args[0].endswith(b"orders\0")


async def test_a_write_to_a_broken_connection_is_a_kafka_error() -> None:
    """Any other error ends the task of aiokafka that sent the request."""
    connection = open_connection()
    connection.transport.write.side_effect = RuntimeError("the handler is closed")
    with pytest.raises(kafka.IncompatibleBrokerVersion):
        connection.send(HeartbeatRequest("group", 1, "member"))
    assert connection.connected()
    with pytest.raises(kafka.KafkaConnectionError):
        connection.send(MetadataRequest([]))
    assert not connection.connected()
