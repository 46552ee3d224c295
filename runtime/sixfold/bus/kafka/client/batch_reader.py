"""Decodes the record batches of a fetch response. Each reader of Kafka uses it.

aiokafka's compiled parser reads an ordinary batch. It needs the whole batch in memory, and fails at a record that
brokers accept. Such batches are read record by record here. A bad record is then returned with its `defect`.

Source: https://kafka.apache.org/documentation/#recordbatch, and Java's `CompletedFetch`.
"""

from __future__ import annotations

import io
import itertools
import operator
import struct
from collections.abc import Iterable, Iterator
from typing import Any

from aiokafka.errors import CorruptRecordException
from aiokafka.record.default_records import DefaultRecordBatch
from aiokafka.record.legacy_records import LegacyRecordBatch

from sixfold.bus.base import UNREAD_HEADER, BusError, FatalBusError, Header, Record, TopicPartition
from sixfold.bus.kafka.client import decompression
from sixfold.bus.kafka.client.decompression import BLOCK_BYTES_MAX, PART_BYTES

INFLATED_BYTES_MAX = 16 * 1024 * 1024
"""A batch that is larger after decompression is read in parts."""
RUN_RECORDS = 300
RUN_BYTES = 256 * 1024
"""The records of a batch are decoded in runs of at most these sizes."""

_START = struct.Struct(">qi")  # an offset, and the size of the rest
_COUNT = struct.Struct(">I")
_MAGIC_AT, _CODEC_AT, _LAST_OFFSET_AT, _COUNT_AT, _RECORDS_AT = 16, 22, 23, 57, 61
_LEGACY_CODEC_AT, _LEGACY_BYTES_MIN = 17, 26
_CODEC_MASK = 0x07
_LOG_APPEND_TIME = 1
_ABORT = b"\0\0"
"""The type of a transaction's marker. It follows a version of two bytes in the key."""
_get_first_offset = operator.itemgetter(1)


class DamagedBatchError(BusError):
    """The checksum of a batch is wrong. Another fetch or another replica may return it intact."""


class UnreadableBatchError(FatalBusError):
    """A batch is as its producer wrote it, but its records cannot be found in it."""


class _TooLargeToInflateError(Exception):
    """A batch must be read in parts."""


class FetchedRecords:
    """The committed records of one partition in a response, decoded on demand. A new loop continues the last one.

    A loop raises DamagedBatchError and UnreadableBatchError.
    """

    def __init__(
        self, partition: TopicPartition, data: bytes, offset: int, aborted: Iterable[tuple[int, int]] = ()
    ) -> None:
        """Reads from `offset` on. `aborted` has the producer and the first offset of each aborted transaction."""
        self._partition = partition
        self._aborted = sorted(aborted, key=_get_first_offset, reverse=True)
        self._aborted_producers: set[int] = set()
        self._next_offset = offset
        """The offset after the last record that was decoded or skipped."""
        self._decoded: list[Record] = []
        """Those that were not returned yet."""
        self.inflated_bytes = 0
        """How much was decompressed so far."""
        batches = _split(memoryview(data))
        self.end_offset = max(offset, _read_next_offset(batches[-1])) if batches else offset
        self._runs = self._decode(batches)

    @property
    def next_fetch_offset(self) -> int:
        """The offset after the last record that was returned or skipped."""
        return self._decoded[0].offset if self._decoded else self._next_offset

    def __iter__(self) -> Iterator[Record]:
        while self._decoded or self._decode_next():
            yield self._decoded.pop(0)

    def take(self, count_max: int) -> list[Record]:
        """Returns the next records of one batch, of about `RUN_BYTES` at most. The result is empty only at the end."""
        if not self._decoded:
            self._decode_next()
        records = self._decoded[:count_max]
        del self._decoded[:count_max]
        return records

    def take_all(self) -> list[Record]:
        """Returns the remaining records. Their size after decompression has no limit."""
        records, self._decoded = self._decoded, []
        for run in self._runs:
            records += run
        return records

    def _decode_next(self) -> bool:
        self._decoded = next(filter(None, self._runs), [])
        return bool(self._decoded)

    def _decode(self, batches: list[memoryview]) -> Iterator[list[Record]]:
        for data in batches:
            batch = self._open(data)
            try:
                is_skipped = self._is_skipped(batch)
                try:
                    for raws in () if is_skipped else self._split_into_runs(batch, data):
                        yield self._build_records(raws)
                except UnicodeDecodeError, CorruptRecordException, _TooLargeToInflateError:
                    if data[_MAGIC_AT] < 2:
                        raise
                    yield from self._read_in_parts(batch, data)
            except Exception as error:  # each codec has errors of its own
                raise UnreadableBatchError(self._describe(str(error) or repr(error), data)) from error
            # Compaction may have removed its last records.
            self._next_offset = max(self._next_offset, batch.next_offset)

    def _split_into_runs(self, batch: Any, data: memoryview) -> Iterable[Iterable[Any]]:
        """Returns the records of `batch` as aiokafka's parser reads them."""
        size_bytes = len(data)
        count = 1
        if data[_MAGIC_AT] < 2:
            inflated_bytes = _measure_legacy(data)
            self.inflated_bytes += inflated_bytes
            size_bytes += inflated_bytes
        else:
            (count,) = _COUNT.unpack_from(data, _COUNT_AT)
            if batch.compression_type:
                content = _inflate(batch, data)
                self.inflated_bytes += len(content)
                size_bytes += len(content)
                batch = DefaultRecordBatch(content)
            if count <= RUN_RECORDS and size_bytes <= RUN_BYTES:
                return (batch,)
        run_records = max(1, min(RUN_RECORDS, count * RUN_BYTES // size_bytes))
        unread = itertools.chain(batch)  # aiokafka's iterator fails if it is asked again after its end
        return itertools.batched(unread, run_records, strict=False)

    def _build_records(self, raws: Iterable[Any]) -> list[Record]:
        topic, number = self._partition
        first = self._next_offset
        records = [
            Record(
                topic,
                number,
                raw.offset,
                -1 if raw.timestamp is None else raw.timestamp,
                raw.key,
                raw.value,
                tuple(raw.headers),
                raw.timestamp_type == _LOG_APPEND_TIME,
            )
            for raw in raws
            if raw.offset >= first
        ]
        if records:
            self._next_offset = records[-1].offset + 1
        return records

    def _open(self, data: memoryview) -> Any:
        magic = data[_MAGIC_AT]
        if len(data) >= (_RECORDS_AT if magic >= 2 else _LEGACY_BYTES_MIN):
            try:
                batch = DefaultRecordBatch(data) if magic >= 2 else LegacyRecordBatch(data, magic)
                if batch.validate_crc():
                    return batch
            except CorruptRecordException:
                pass
        raise DamagedBatchError(self._describe("its checksum is wrong; check the broker's disks and the network", data))

    def _describe(self, reason: str, data: memoryview) -> str:
        topic, number = self._partition
        next_offset = max(_read_next_offset(data), self.next_fetch_offset + 1)
        return (
            f"cannot read the batch at {topic}:{number}:{self.next_fetch_offset}: {reason}. To let a function skip its "
            f"records: sixfold rewind FUNCTION --topic {topic} --partition {number} --to {next_offset}"
        )

    def _is_skipped(self, batch: Any) -> bool:
        """Whether `batch` is a marker or was aborted. Call it for each batch, in their order."""
        if batch.producer_id is None:  # a format from before transactions
            return False
        while self._aborted and _get_first_offset(self._aborted[-1]) <= batch.base_offset:
            producer, _ = self._aborted.pop()
            self._aborted_producers.add(producer)
        if not batch.is_control_batch:
            return bool(batch.is_transactional and batch.producer_id in self._aborted_producers)
        marker = next(iter(batch), None)  # compaction can leave the batch without it
        if marker is not None and marker.key[2:4] == _ABORT:
            self._aborted_producers.discard(batch.producer_id)
        return True

    def _read_in_parts(self, batch: Any, data: memoryview) -> Iterator[list[Record]]:
        stream = io.BufferedReader(decompression.Stream(batch.compression_type, data[_RECORDS_AT:]))
        for _ in range(int.from_bytes(data[_COUNT_AT:_RECORDS_AT])):
            size_bytes = _read_varint(stream)
            self.inflated_bytes += size_bytes
            record = _read_record(stream, size_bytes, self._partition, batch)
            if record.offset >= self._next_offset:
                self._next_offset = record.offset + 1
                yield [record]
        if stream.read(1):
            raise ValueError("it continues after its last record")


def _split(data: memoryview) -> list[memoryview]:
    """Returns the complete batches. A broker cuts the last one at the size limit of the fetch."""
    batches = []
    while len(data) >= _LEGACY_BYTES_MIN:
        end = max(_START.size + _START.unpack_from(data)[1], _LEGACY_BYTES_MIN)  # less fails the checksum
        if end > len(data):
            break
        batches.append(data[:end])
        data = data[end:]
    return batches


def _inflate(batch: Any, data: memoryview) -> bytearray:
    """Returns the bytes of `batch` without compression. Raises _TooLargeToInflateError."""
    content = bytearray(data[:_RECORDS_AT])
    for part in decompression.iter_parts(batch.compression_type, data[_RECORDS_AT:]):
        if len(content) + len(part) > INFLATED_BYTES_MAX:
            raise _TooLargeToInflateError
        content += part
    content[_CODEC_AT] &= ~_CODEC_MASK
    return content


def _read_next_offset(data: memoryview) -> int:
    """A batch starts with its first offset, and one from before Kafka 0.11 with its last."""
    offset: int = _START.unpack_from(data)[0]
    return offset + 1 + (int.from_bytes(data[_LAST_OFFSET_AT : _LAST_OFFSET_AT + 4]) if data[_MAGIC_AT] >= 2 else 0)


def _measure_legacy(data: memoryview) -> int:
    """Returns the size that aiokafka will decompress for a batch from before Kafka 0.11. It is one message's value."""
    codec = data[_LEGACY_CODEC_AT] & _CODEC_MASK
    key_at = _LEGACY_CODEC_AT + 1 + 8 * data[_MAGIC_AT]  # format 1 has a timestamp
    key_bytes = max(0, int.from_bytes(data[key_at : key_at + 4], signed=True))
    size_bytes = 0
    for part in decompression.iter_parts(codec, data[key_at + key_bytes + 8 :]) if codec else ():
        size_bytes += len(part)
        if size_bytes > BLOCK_BYTES_MAX:
            raise ValueError(f"it has a format from before Kafka 0.11, and inflates to over {BLOCK_BYTES_MAX:,} bytes")
    return size_bytes


def _read_record(stream: io.BufferedIOBase, size_bytes: int, partition: TopicPartition, batch: Any) -> Record:
    is_too_large = size_bytes > BLOCK_BYTES_MAX and bool(batch.compression_type)
    body = io.BytesIO(_read_exactly(stream, min(size_bytes, PART_BYTES) if is_too_large else size_bytes))
    body.read(1)  # unused attributes
    time_ms = batch.first_timestamp + _read_varint(body)
    offset = batch.base_offset + _read_varint(body)
    headers: list[Header] = []
    defect = ""
    if is_too_large:
        for position in range(PART_BYTES, size_bytes, PART_BYTES):
            _read_exactly(stream, min(PART_BYTES, size_bytes - position))
        key_bytes = _read_varint(body)
        key = body.read(key_bytes) if 0 <= key_bytes <= PART_BYTES - body.tell() else None
        value: bytes | None = b""  # None would delete the key
        defect = (
            f"expected a record of at most {BLOCK_BYTES_MAX:,} bytes after decompression, found {size_bytes:,}. Its "
            f"value and its headers were not read, and are only at {partition.topic}:{partition.partition}:{offset}. "
            "Let its producer store the content elsewhere, and publish a reference"
        )
        headers.append((UNREAD_HEADER, defect.encode()))
    else:
        key, value = _read_field(body), _read_field(body)
        for _ in range(_read_varint(body)):
            name = _read_field(body)
            text = (name or b"").decode(errors="backslashreplace")
            headers.append((text, _read_field(body)))
            if text.encode() != name:
                defect = (
                    f"expected header names in UTF-8, found {name and name[:100]!r}; fix the producer. A redrive "
                    f"handles the record with the name {text[:100]!r}"
                )
    has_append_time = batch.timestamp_type == _LOG_APPEND_TIME
    time_ms = batch.max_timestamp if has_append_time else time_ms
    return Record(*partition, offset, time_ms, key, value, tuple(headers), has_append_time, defect=defect)


def _read_field(stream: io.BufferedIOBase) -> bytes | None:
    size_bytes = _read_varint(stream)
    return None if size_bytes < 0 else _read_exactly(stream, size_bytes)


def _read_exactly(stream: io.BufferedIOBase, size_bytes: int) -> bytes:
    data = stream.read(max(0, size_bytes))
    if len(data) != size_bytes:
        raise ValueError(f"expected {size_bytes:,} more bytes of a record, found {len(data):,}")
    return data


def _read_varint(stream: io.BufferedIOBase) -> int:
    """A number has seven bits in each byte, and its sign in the lowest bit."""
    number = 0
    for shift in range(0, 64, 7):
        (byte,) = _read_exactly(stream, 1)
        number |= (byte & 127) << shift
        if byte < 128:
            return ~(number >> 1) if number & 1 else number >> 1
    raise ValueError("a number has more than 64 bits")
