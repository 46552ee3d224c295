"""Kafka requests that are encoded here and not by aiokafka.

Produce and Fetch are for the bus's fast `Channel` connections. aiokafka's generic encoding takes a hundred times as
long, which would be most of the cost of a small message. Their versions are the newest ones that have no tagged fields
and that Kafka 2.4 to 4 supports. Metadata is here in a version that aiokafka lacks.

Source: https://kafka.apache.org/protocol.html.
"""

from __future__ import annotations

import asyncio
import collections
import struct
from collections.abc import Callable, Iterable, Sequence
from io import BytesIO
from typing import Any, NamedTuple

from aiokafka import conn
from aiokafka.protocol.abstract import AbstractType
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import Boolean, CompactArray, CompactString, Int16, Int32, Schema, TaggedFields
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords

from sixfold.bus.base import NewRecord, Record, TopicPartition
from sixfold.bus.kafka import auth, connection
from sixfold.bus.kafka.settings import KafkaSettings

PRODUCE, PRODUCE_VERSION = 0, 7
FETCH, FETCH_VERSION = 1, 11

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
    partition: TopicPartition, offset: int, *, wait_ms: int, bytes_min: int, bytes_max: int
) -> list[bytes]:
    """Encodes a Fetch request for the partition `partition`. The broker responds as soon as it has `bytes_min` bytes."""
    return [
        _FETCH.pack(-1, wait_ms, bytes_min, bytes_max, 0, 0, -1, 1),
        _encode_string(partition.topic),
        _FETCH_PARTITION.pack(1, partition.partition, -1, offset, -1, bytes_max),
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


def decode_records(data: bytes, partition: TopicPartition, offset: int) -> tuple[list[Record], int]:
    """Decodes the Kafka record batches in `data`, which come from the partition `partition`.

    Returns the records from `offset` on, and the next offset to read. Raises ProtocolError if a batch is damaged.
    """
    topic, index = partition
    records: list[Record] = []
    batches = MemoryRecords(data)
    while batches.has_next():
        batch = batches.next_batch()
        assert batch is not None
        if not batch.validate_crc():
            raise ProtocolError(f"{topic}:{index}: wrong checksum of a batch after offset {offset}")
        if not batch.is_control_batch:
            records.extend(
                Record(
                    topic, index, record.offset, record.timestamp or 0, record.key, record.value, tuple(record.headers)
                )
                for record in batch
                if record.offset >= offset
            )
        offset = max(offset, batch.next_offset)
    return records, offset


# A connection to a broker that sends and receives bytes, with responses in order.
# aiokafka opens it, including TLS and authentication. Then this class replaces aiokafka's reader, which wakes a task
# twice per response.

CLIENT_ID = "sixfold"
_SIZE = struct.Struct(">i")
_RESPONSE_HEADER = struct.Struct(">ii")  # size, number
POLL_INTERVAL_S = 5.0
"""Interval between checks for overdue responses. A timer per request would cost as much as the request."""


class RawConnection(asyncio.Protocol):
    """A connection to one Kafka broker that sends encoded requests and returns the raw responses.

    Create it with `open_connection`.
    """

    def __init__(self, kafka_connection: Any, on_disconnect: Callable[[], None]) -> None:
        """Takes over aiokafka's open connection `kafka_connection`. `on_disconnect` is called once if the connection breaks."""
        self._kafka_connection = kafka_connection
        self._on_disconnect = on_disconnect
        self._transport: Any = kafka_connection._writer.transport
        self._waiting: collections.deque[tuple[int, float, asyncio.Future[bytes]]] = collections.deque()
        """Waiting requests: number, deadline, and future of the response."""
        self._buffer = bytearray()
        self._correlation_id = 0
        self.is_open = True
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(POLL_INTERVAL_S, self._check_timeout)
        kafka_connection._read_task.cancel()
        self._transport.set_protocol(self)

    def send(self, api: int, version: int, body: Sequence[bytes]) -> int:
        """Sends a request without waiting for a response, and returns its correlation id.

        Raises ConnectionError if the connection is broken.
        """
        if not self.is_open:
            raise ConnectionResetError("the connection to the broker is closed")
        self._correlation_id = (self._correlation_id + 1) & 0x7FFFFFFF
        header = encode_request_header(api, version, self._correlation_id, CLIENT_ID)
        self._transport.writelines([_SIZE.pack(len(header) + sum(map(len, body))) + header, *body])
        return self._correlation_id

    def request(self, api: int, version: int, body: Sequence[bytes], timeout_s: float) -> asyncio.Future[bytes]:
        """Sends a request, and returns a future for the response.

        The future gets a ConnectionError if the connection breaks, or a few seconds after `timeout_s` has passed.
        """
        future: asyncio.Future[bytes] = self._loop.create_future()
        self._waiting.append((self.send(api, version, body), self._loop.time() + timeout_s, future))
        return future

    def _check_timeout(self) -> None:
        if self._waiting and self._waiting[0][1] < self._loop.time():
            self._transport.abort()  # later requests would not be answered either
        else:
            self._timer = self._loop.call_later(POLL_INTERVAL_S, self._check_timeout)

    def data_received(self, data: bytes) -> None:
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < 4 or len(self._buffer) < 4 + _SIZE.unpack_from(self._buffer)[0]:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        position = 0
        while len(data) - position >= 8:
            size, correlation_id = _RESPONSE_HEADER.unpack_from(data, position)
            end = position + 4 + size
            if len(data) < end:
                break
            self._on_response(correlation_id, data[position + 8 : end])
            position = end
        self._buffer += data[position:]

    def _on_response(self, correlation_id: int, response: bytes) -> None:
        if not self._waiting or self._waiting[0][0] != correlation_id:
            self._transport.abort()  # the callers get the error of the connection
            return
        future = self._waiting.popleft()[2]
        if not future.done():
            future.set_result(response)

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        self._timer.cancel()
        waiting, self._waiting = self._waiting, collections.deque()
        for _, _, future in waiting:
            if not future.done():
                future.set_exception(
                    ConnectionResetError(f"the broker closed the connection: {error or 'no reason given'}")
                )
        self._kafka_connection._reader = self._kafka_connection._writer = (
            None  # prevents aiokafka's warning about unclosed connections
        )
        self._on_disconnect()

    def close(self) -> None:
        """Disconnects. Waiting requests fail."""
        self._transport.abort()


async def open_connection(
    host: str, port: int, settings: KafkaSettings, on_disconnect: Callable[[], None]
) -> RawConnection:
    """Connects to a broker. Raises OSError, TimeoutError and errors of aiokafka.

    The callback `on_disconnect` is called once if the connection breaks later.
    """
    kafka_connection = await conn.create_conn(
        host,
        port,
        client_id=CLIENT_ID,
        request_timeout_ms=int(settings.request_timeout_s * 1000),
        **auth.build_options(settings),
    )
    connection.set_tcp_timeouts(kafka_connection)
    return RawConnection(kafka_connection, on_disconnect)


# Topic ids: a topic that is deleted and created again gets a new id.
# aiokafka supports the Metadata request up to version 5, but ids need version 10 (KIP-516, Kafka 2.8). This is that
# version; only the fields in use have names.

NO_ID = bytes(16)


class _Uuid(AbstractType):  # type: ignore[misc]  # aiokafka has no types
    @classmethod
    def encode(cls, value: bytes) -> bytes:
        return value

    @classmethod
    def decode(cls, data: BytesIO) -> bytes:
        return data.read(16)


class _MetadataResponse(Response):  # type: ignore[misc]
    API_KEY = 3
    API_VERSION = 10
    SCHEMA = Schema(
        ("throttle_time_ms", Int32),
        (
            "brokers",
            CompactArray(
                ("node_id", Int32),
                ("host", CompactString("utf-8")),
                ("port", Int32),
                ("rack", CompactString("utf-8")),
                ("tags", TaggedFields),
            ),
        ),
        ("cluster_id", CompactString("utf-8")),
        ("controller_id", Int32),
        (
            "topics",
            CompactArray(
                ("error_code", Int16),
                ("topic", CompactString("utf-8")),
                ("topic_id", _Uuid),
                ("is_internal", Boolean),
                (
                    "partitions",
                    CompactArray(
                        ("error_code", Int16),
                        ("partition", Int32),
                        ("leader", Int32),
                        ("leader_epoch", Int32),
                        ("replicas", CompactArray(Int32)),
                        ("isr", CompactArray(Int32)),
                        ("offline_replicas", CompactArray(Int32)),
                        ("tags", TaggedFields),
                    ),
                ),
                ("topic_authorized_operations", Int32),
                ("tags", TaggedFields),
            ),
        ),
        ("cluster_authorized_operations", Int32),
        ("tags", TaggedFields),
    )


class _MetadataRequest_v10(RequestStruct):  # type: ignore[misc]  # noqa: N801 - as aiokafka names them
    FLEXIBLE_VERSION = True
    API_KEY = 3
    API_VERSION = 10
    RESPONSE_TYPE = _MetadataResponse
    SCHEMA = Schema(
        ("topics", CompactArray(("topic_id", _Uuid), ("topic", CompactString("utf-8")), ("tags", TaggedFields))),
        ("allow_auto_topic_creation", Boolean),
        ("include_cluster_authorized_operations", Boolean),
        ("include_topic_authorized_operations", Boolean),
        ("tags", TaggedFields),
    )


class TopicVersionsRequest(Request[_MetadataRequest_v10]):  # type: ignore[misc]
    """Kafka's Metadata request in version 10, which returns topic ids. If `names` is None, it asks for all topics."""

    API_KEY = 3

    def __init__(self, names: Sequence[str] | None) -> None:
        self._names = names

    def build(self, request_struct_class: Any) -> Any:
        """Builds the request. aiokafka calls this with the class of the request version that the broker supports."""
        topics = None if self._names is None else [(NO_ID, name, dict[int, bytes]()) for name in self._names]
        return request_struct_class(topics, False, False, False, {})


class TopicVersion(NamedTuple):
    """Id and partition count of a topic. A change means that it was created again or extended."""

    topic_id: bytes
    """`NO_ID` from brokers older than 2.8."""
    partitions: int


def parse_topic_versions(response: Any) -> dict[str, TopicVersion]:
    """Returns the id and partition count of each topic in a Metadata response. Missing topics are omitted."""
    return {
        topic["topic"]: TopicVersion(topic["topic_id"], len(topic["partitions"]))
        for topic in response.to_object()["topics"]
        if topic["error_code"] == 0
    }
