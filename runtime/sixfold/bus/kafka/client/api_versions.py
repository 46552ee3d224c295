"""Checks that a broker has the requests that a client needs, before the client starts.

aiokafka's background tasks would send a missing request again forever, and their callers would see only a timeout. Each
kind of client has its own list, so that a broker without transactions can still run functions that need none.

Source: https://kafka.apache.org/protocol.html#protocol_api_keys
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from aiokafka import AIOKafkaConsumer

from sixfold.bus.base import UnsupportedBrokerError
from sixfold.bus.kafka.client import aiokafka_internals, error_codes
from sixfold.bus.kafka.client.raw_protocol import FetchRequest, ProduceRequest


class Api(NamedTuple):
    """A request of Kafka's protocol, and the versions of it that Sixfold can use."""

    name: str
    key: int
    version_min: int
    version_max: int


_FIND_COORDINATOR = Api("FindCoordinator", 10, 1, 1)
_PRODUCE = Api("Produce", ProduceRequest.API_KEY, ProduceRequest.API_VERSION, ProduceRequest.API_VERSION)
_FETCH = Api("Fetch", FetchRequest.API_KEY, FetchRequest.API_VERSION, FetchRequest.API_VERSION)
PRODUCER = (_PRODUCE, Api("InitProducerId", 22, 0, 0))
TRANSACTIONS = (
    *PRODUCER,
    _FIND_COORDINATOR,
    Api("AddPartitionsToTxn", 24, 0, 0),
    Api("AddOffsetsToTxn", 25, 0, 0),
    Api("EndTxn", 26, 0, 0),
    Api("TxnOffsetCommit", 28, 0, 0),
)
CONSUMER = (_FETCH, Api("ListOffsets", 2, 2, 3))
GROUP = (
    _FIND_COORDINATOR,
    Api("OffsetCommit", 8, 2, 3),
    Api("OffsetFetch", 9, 2, 3),
    Api("JoinGroup", 11, 0, 5),
    Api("Heartbeat", 12, 0, 1),
    Api("SyncGroup", 14, 0, 3),
)
CHANNEL = (_PRODUCE, _FETCH)


def list_required(client: Any) -> tuple[Api, ...]:
    """Returns what an aiokafka client needs. An admin client needs nothing in advance: each call reports its error."""
    if isinstance(client, AIOKafkaConsumer):
        return CONSUMER + GROUP if aiokafka_internals.has_group(client) else CONSUMER
    return ()


def check(bootstrap: str, required: Iterable[Api], offered: Mapping[int, tuple[int, int]]) -> None:
    """Raises UnsupportedBrokerError unless `offered`, a broker's lowest and highest version by key, has `required`."""
    problems = []
    for api in required:
        expected = f"expected the request {api.name} in {_format_range(api.version_min, api.version_max)}"
        if api.key not in offered:
            problems.append(f"{expected}, found none")
            continue
        lowest, highest = offered[api.key]
        if highest < api.version_min or lowest > api.version_max:
            problems.append(f"{expected}, found {_format_range(lowest, highest)}")
    if problems:
        raise UnsupportedBrokerError(
            f"Kafka at {bootstrap} is not supported: {'; '.join(problems)}. {error_codes.SUPPORTED_BROKERS}"
        )


def _format_range(lowest: int, highest: int) -> str:
    return f"version {lowest}" if lowest == highest else f"versions {lowest} to {highest}"
