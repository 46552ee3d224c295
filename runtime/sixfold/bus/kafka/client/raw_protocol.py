"""Encodes Produce and Fetch requests and decodes their responses, for the bus's fast `Channel` connections.

aiokafka's generic encoding takes a hundred times as long, which would be most of the cost of a small message. The
versions are the newest ones that have no tagged fields and that Kafka 2.4 to 4 supports.

Source: https://kafka.apache.org/protocol.html.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from sixfold.bus.base import NewRecord, TopicPartition

PRODUCE = 0
PRODUCE_VERSION = 7
FETCH = 1
FETCH_VERSION = 11

_INT16 = struct.Struct(">h")
_INT32 = struct.Struct(">i")
_PRODUCE = struct.Struct(">hhii")  # transactional id (none), acks, timeout, topics
_PRODUCE_PARTITION = struct.Struct(">ii")
_PRODUCE_RESULT = struct.Struct(">ihqqq")  # partition, error, base offset, append time, log start
# replica, max wait, min bytes, max bytes, isolation, session, session epoch, topics
_FETCH = struct.Struct(">iiiibiii")
_FETCH_PARTITION = struct.Struct(">iiiqqi")  # partitions, partition, leader epoch, offset, log start, max bytes
_FETCH_RESULT = struct.Struct(
    ">ihqqqi"
)  # partition, error, high watermark, last stable, log start, aborted transactions
NO_ERROR = 0


class ProtocolError(ValueError):
    """A broker's response does not fit the request."""


def _encode_string(text: str) -> bytes:
    data = text.encode()
    return _INT16.pack(len(data)) + data


def encode_request_header(api: int, version: int, correlation_id: int, client: str) -> bytes:
    """Encodes the header of a Kafka request. `correlation_id` is the correlation id, which the response repeats."""
    return struct.pack(">hhi", api, version, correlation_id) + _encode_string(client)


def encode_batch(records: Sequence[NewRecord], now_ms: int, bytes_max: int) -> tuple[bytes, int]:
    """Encodes as many of `records` as `bytes_max` allows, but at least one, as a batch.

    Returns the batch and the number of its records.
    """
    builder = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, bytes_max)
    count = 0
    for record in records:
        timestamp_ms = now_ms if record.timestamp_ms is None else record.timestamp_ms
        if builder.append(count, timestamp_ms, record.key, record.value, list(record.headers)) is None:
            break
        count += 1
    return builder.build(), count


def encode_produce_request(
    topic: str, batches: Iterable[tuple[int, bytes]], *, acks: int, timeout_ms: int
) -> list[bytes]:
    """Encodes a Kafka Produce request that stores one record batch in each of several partitions.

    Returns pieces of bytes, to be sent one after another.
    """
    parts = [b""]
    for partition, data in batches:
        parts.append(_PRODUCE_PARTITION.pack(partition, len(data)))
        parts.append(data)
    parts[0] = _PRODUCE.pack(-1, acks, timeout_ms, 1) + _encode_string(topic) + _INT32.pack(len(parts) // 2)
    return parts


def decode_produce_response(response: bytes) -> dict[int, int]:
    """Decodes a Produce response: the error code of each partition."""
    try:
        topics, name_bytes = struct.unpack_from(">ih", response)
        position = 6 + name_bytes
        (count,) = _INT32.unpack_from(response, position)
        if topics != 1:
            raise ProtocolError(f"expected one topic, found {topics}")
        results = [
            _PRODUCE_RESULT.unpack_from(response, position + 4 + index * _PRODUCE_RESULT.size) for index in range(count)
        ]
    except struct.error as error:
        raise ProtocolError(f"invalid Produce response of {len(response)} bytes: {error}") from error
    return {partition: code for partition, code, *_ in results}


def encode_fetch_request(
    partition: TopicPartition, offset: int, *, wait_ms: int, bytes_min: int, bytes_max: int, leader_epoch: int = -1
) -> list[bytes]:
    """Encodes a Fetch request for `partition`. The broker responds as soon as it has `bytes_min` bytes."""
    return [
        _FETCH.pack(-1, wait_ms, bytes_min, bytes_max, 0, 0, -1, 1),
        _encode_string(partition.topic),
        _FETCH_PARTITION.pack(1, partition.partition, leader_epoch, offset, -1, bytes_max),
        b"\0\0\0\0\0\0",  # no topics to forget, no rack
    ]


class FetchResponse(NamedTuple):
    """The content of a Fetch response."""

    error: int
    records: bytes


def decode_fetch_response(response: bytes) -> FetchResponse:
    """Decodes a Fetch response."""
    try:
        _, error, _, topics = struct.unpack_from(">ihii", response)  # throttle time, error, session, topics
        if error or not topics:
            return FetchResponse(error, b"")
        (name_bytes,) = _INT16.unpack_from(response, 14)
        position = 20 + name_bytes
        _, error, _, _, _, aborted = _FETCH_RESULT.unpack_from(response, position)
        position += _FETCH_RESULT.size + 16 * max(aborted, 0) + 4  # skips the preferred replica
        (size,) = _INT32.unpack_from(response, position)
    except struct.error as problem:
        raise ProtocolError(f"invalid Fetch response of {len(response)} bytes: {problem}") from problem
    return FetchResponse(error, response[position + 4 : position + 4 + size] if size > 0 else b"")
