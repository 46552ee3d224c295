"""Encodes Produce and Fetch requests and decodes their responses. Each reader and writer of records uses it.

aiokafka's generic encoding takes a hundred times as long, which would be most of the cost of a small message. The
versions are the newest ones that have no tagged fields and that Kafka 2.4 to 4 supports.

Source: https://kafka.apache.org/protocol.html.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import ClassVar

import msgspec

from sixfold.bus.base import TopicPartition

NO_BROKER = -1
_NULL_STRING = b"\xff\xff"
_INT16 = struct.Struct(">h")
_INT32 = struct.Struct(">i")
_HEADER = struct.Struct(">hhi")  # API, version, correlation id
_PRODUCE = struct.Struct(">hii")  # acks, timeout, topics
_PRODUCE_PARTITION = struct.Struct(">ii")  # partition, size of the batch
_PRODUCE_RESULT = struct.Struct(">ihq16x")  # partition, error, base offset
_FETCH = struct.Struct(">iiiibiii")  # replica, wait, min bytes, max bytes, isolation, session, session epoch, topics
_FETCH_PARTITION = struct.Struct(">iiqqi")  # partition, leader epoch, offset, log start, max bytes
_FETCH_RESPONSE = struct.Struct(">ih4xi")  # throttle time, error, topics
_FETCH_RESULT = struct.Struct(">ihqq8xi")  # partition, error, high watermark, last stable offset, aborted transactions
_ABORTED = struct.Struct(">qq")  # producer, first offset
_FETCH_RECORDS = struct.Struct(">ii")  # preferred replica, size of the batches


class ProduceResult(msgspec.Struct, frozen=True, gc=False):
    error_code: int
    base_offset: int


class ProduceResponse(msgspec.Struct, frozen=True, gc=False):
    partitions: dict[TopicPartition, ProduceResult]
    throttle_time_ms: int


class ProduceRequest(msgspec.Struct):
    """Stores one encoded batch in each of several partitions."""

    API_KEY: ClassVar[int] = 0
    API_VERSION: ClassVar[int] = 7

    batches: Mapping[TopicPartition, bytes]
    acks: int
    timeout_ms: int
    transactional_id: str | None = None
    before_write: Callable[[], None] | None = None
    """May raise an error to withhold the request, which can have waited long for a connection or a quota."""

    def encode(self) -> list[bytes]:
        """Returns the body in parts. Call it immediately before the write."""
        if self.before_write is not None:
            self.before_write()
        topics = group_by_topic(sorted(self.batches))
        parts = [_encode_string(self.transactional_id), _PRODUCE.pack(self.acks, self.timeout_ms, len(topics))]
        for topic, partitions in topics:
            parts.append(_encode_string(topic) + _INT32.pack(len(partitions)))
            for partition in partitions:
                batch = self.batches[partition]
                parts += _PRODUCE_PARTITION.pack(partition.partition, len(batch)), batch
        return parts

    @staticmethod
    def decode_response(data: memoryview) -> ProduceResponse:
        """Raises struct.error and ValueError."""
        results = {}
        (topic_count,) = _INT32.unpack_from(data)
        position = _INT32.size
        for _ in range(topic_count):
            topic, partition_count, position = _read_topic(data, position)
            for _ in range(partition_count):
                number, error_code, base_offset = _PRODUCE_RESULT.unpack_from(data, position)
                results[TopicPartition(topic, number)] = ProduceResult(error_code, base_offset)
                position += _PRODUCE_RESULT.size
        return ProduceResponse(results, *_INT32.unpack_from(data, position))


class FetchPosition(msgspec.Struct, frozen=True, gc=False):
    """Where a reader continues in a partition."""

    offset: int
    leader_epoch: int = -1


class FetchResult(msgspec.Struct, frozen=True, gc=False):
    """What a Fetch response says about one partition."""

    error_code: int
    high_watermark: int
    last_stable_offset: int
    aborted: Sequence[tuple[int, int]]
    """The producer and the first offset of each aborted transaction."""
    preferred_replica: int
    """The broker to fetch from instead (KIP-392), or `NO_BROKER`."""
    records: bytes


class FetchResponse(msgspec.Struct, frozen=True, gc=False):
    partitions: dict[TopicPartition, FetchResult]
    """Empty after an error of the whole request, and if the response would have exceeded a quota."""
    error_code: int = 0
    throttle_time_ms: int = 0


class FetchRequest(msgspec.Struct, gc=False):
    """Reads partitions. The broker responds as soon as it has `bytes_min`, and fills the response in their order."""

    API_KEY: ClassVar[int] = 1
    API_VERSION: ClassVar[int] = 11

    positions: Mapping[TopicPartition, FetchPosition]
    wait_ms: int
    bytes_max: int
    partition_bytes_max: int
    bytes_min: int = 1
    is_read_committed: bool = True
    rack: str = ""

    def encode(self) -> list[bytes]:
        topics = group_by_topic(self.positions)
        limits = self.wait_ms, self.bytes_min, self.bytes_max
        parts = [_FETCH.pack(NO_BROKER, *limits, self.is_read_committed, 0, -1, len(topics))]
        for topic, partitions in topics:
            parts.append(_encode_string(topic) + _INT32.pack(len(partitions)))
            for partition in partitions:
                position = self.positions[partition]
                fields = partition.partition, position.leader_epoch, position.offset, -1, self.partition_bytes_max
                parts.append(_FETCH_PARTITION.pack(*fields))
        parts += _INT32.pack(0), _encode_string(self.rack)  # no topics to forget
        return parts

    @staticmethod
    def decode_response(data: memoryview) -> FetchResponse:
        """Raises struct.error and ValueError."""
        results = {}
        throttle_time_ms, request_error_code, topic_count = _FETCH_RESPONSE.unpack_from(data)
        position = _FETCH_RESPONSE.size
        for _ in range(topic_count):
            topic, partition_count, position = _read_topic(data, position)
            for _ in range(partition_count):
                number, code, high_watermark, stable_offset, aborted_count = _FETCH_RESULT.unpack_from(data, position)
                position += _FETCH_RESULT.size
                aborted = []
                for _ in range(aborted_count):
                    aborted.append(_ABORTED.unpack_from(data, position))
                    position += _ABORTED.size
                replica, size_bytes = _FETCH_RECORDS.unpack_from(data, position)
                position += _FETCH_RECORDS.size
                records = b""
                if size_bytes > 0:
                    records = bytes(data[position : position + size_bytes])
                    position += size_bytes
                result = FetchResult(code, high_watermark, stable_offset, aborted, replica, records)
                results[TopicPartition(topic, number)] = result
        return FetchResponse(results, request_error_code, throttle_time_ms)


RawRequest = ProduceRequest | FetchRequest


def get_wait_ms(request: object) -> int:
    """Returns how long a broker may wait for records before it responds; 0 if the request is no fetch."""
    return request.wait_ms if isinstance(request, FetchRequest) else 0


def encode_header(request: RawRequest, correlation_id: int, client_id: str) -> bytes:
    return _HEADER.pack(request.API_KEY, request.API_VERSION, correlation_id) + _encode_string(client_id)


def group_by_topic(partitions: Iterable[TopicPartition]) -> list[tuple[str, list[TopicPartition]]]:
    """Keeps the order, so a topic recurs unless the partitions are sorted."""
    groups: list[tuple[str, list[TopicPartition]]] = []
    last_topic = None
    for partition in partitions:
        if partition.topic != last_topic:
            last_topic = partition.topic
            groups.append((last_topic, []))
        groups[-1][1].append(partition)
    return groups


@functools.lru_cache(maxsize=1024)
def _encode_string(text: str | None) -> bytes:
    if text is None:
        return _NULL_STRING
    data = text.encode()
    return _INT16.pack(len(data)) + data


def _read_topic(data: memoryview, position: int) -> tuple[str, int, int]:
    """Returns the name of a topic, the number of its entries, and the position of the first."""
    start = position + _INT16.size
    end = start + _INT16.unpack_from(data, position)[0]
    return str(data[start:end], "utf-8"), _INT32.unpack_from(data, end)[0], end + _INT32.size
