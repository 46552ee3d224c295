"""Encodes a batch of records in Kafka's format 2. Source: https://kafka.apache.org/documentation/#recordbatch.

aiokafka's builder cannot take the bytes of an `EncodedRecord`.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable
from typing import NamedTuple

from aiokafka import codec
from aiokafka.record.util import calc_crc32c

from sixfold.bus.base import EncodedRecord, Output
from sixfold.bus.record_format import VARINTS, encode

_START = struct.Struct(">qiibI")  # first offset, size of the rest, leader epoch, format, checksum of the rest
_UNSIZED_BYTES = 12  # the first offset and the size itself
_SUMMARY = struct.Struct(">hiqqqhii")  # flags, last offset, first and latest time, producer, epoch, sequence, count
_TRANSACTIONAL = 0x10
_CODECS = {
    "gzip": (1, codec.gzip_encode),
    "snappy": (2, codec.snappy_encode),
    "lz4": (3, codec.lz4_encode),
    "zstd": (4, codec.zstd_encode),
}
"""By name: the flags of a batch, and the function that compresses its records."""


class BatchId(NamedTuple):
    """What lets a broker recognize a batch that it has already stored (KIP-98)."""

    producer_id: int
    epoch: int
    sequence: int
    """The number of the first record."""


NO_ID = BatchId(-1, -1, -1)


class RecordBatch:
    """Takes records up to `bytes_max` before compression, but at least one."""

    def __init__(self, bytes_max: int) -> None:
        self.count = 0
        self.size_bytes = _START.size + _SUMMARY.size
        self._bytes_max = bytes_max
        self._parts: list[bytes] = []
        self._times_ms = array("q")  # rejects a timestamp that `build` could not encode

    def add(self, records: Iterable[Output], now_ms: int) -> int:
        """Adds records until one does not fit, and returns their number. `now_ms` replaces a missing timestamp.

        If a field has the wrong type, it raises an error, and the batch cannot be used.
        """
        count = self.count
        room_bytes = self._bytes_max - self.size_bytes
        parts = self._parts
        last_ms = None
        for record in records:
            time_ms = now_ms if record.timestamp_ms is None else record.timestamp_ms
            if time_ms != last_ms:
                attributes_and_time = b"\0" + VARINTS[time_ms - self._times_ms[0] if count else 0]
            data = record.data if type(record) is EncodedRecord else encode(record.key, record.value, record.headers)
            start = attributes_and_time + VARINTS[count]
            body_bytes = len(start) + len(data)
            length = VARINTS[body_bytes]
            record_bytes = len(length) + body_bytes
            if record_bytes > room_bytes and count:
                break
            if time_ms != last_ms:
                last_ms = time_ms
                self._times_ms.append(time_ms)
            parts += length, start, data
            room_bytes -= record_bytes
            count += 1
        added_count = count - self.count
        self.count = count
        self.size_bytes = self._bytes_max - room_bytes
        return added_count

    def build(
        self, batch_id: BatchId = NO_ID, *, is_transactional: bool = False, compression: str | None = None
    ) -> bytes:
        """Returns the encoded batch. It is compressed only if that makes it smaller."""
        flags = _TRANSACTIONAL if is_transactional else 0
        parts = self._parts
        if compression is not None:
            codec_flags, compress = _CODECS[compression]
            content = b"".join(parts)
            if len(compressed := bytes(compress(content))) < len(content):
                flags |= codec_flags
                parts = [compressed]
        times_ms = self._times_ms[0], max(self._times_ms)
        rest = b"".join([_SUMMARY.pack(flags, self.count - 1, *times_ms, *batch_id, self.count), *parts])
        return _START.pack(0, _START.size + len(rest) - _UNSIZED_BYTES, -1, 2, calc_crc32c(rest)) + rest
