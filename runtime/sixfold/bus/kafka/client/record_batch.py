"""Encodes a batch of records in Kafka's format 2. Source: https://kafka.apache.org/documentation/#recordbatch.

aiokafka's compiled builder is faster for lists of headers, but it cannot take the bytes of an `EncodedRecord`.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable

from aiokafka.record.util import calc_crc32c

from sixfold.bus.base import EncodedRecord, Output
from sixfold.bus.record_format import VARINTS, encode

_START = struct.Struct(">qiibI")  # first offset, size of the rest, leader epoch, format, checksum of the rest
_UNSIZED_BYTES = 12  # the first offset and the size itself
_SUMMARY = struct.Struct(">hiqqqhii")  # flags, last offset, first and latest time, producer, epoch, sequence, count
_TRANSACTIONAL = 0x10


class RecordBatch:
    """Takes records up to `bytes_max`, but at least one, without compression. aiokafka calls all methods but `add`."""

    def __init__(self, bytes_max: int, *, is_transactional: bool) -> None:
        self._bytes_max = bytes_max
        self._flags = _TRANSACTIONAL if is_transactional else 0
        self._size_bytes = _START.size + _SUMMARY.size
        self._records: list[bytes] = []
        self._times_ms = array("q")  # rejects a timestamp that `build` could not encode

    def add(self, records: Iterable[Output], now_ms: int) -> int:
        """Adds records until one does not fit, and returns their number. `now_ms` replaces a missing timestamp.

        If a field has the wrong type, it raises an error, and the batch cannot be used.
        """
        count = count_before = len(self._records)
        last_ms = None
        for record in records:
            time_ms = now_ms if record.timestamp_ms is None else record.timestamp_ms
            if time_ms != last_ms:
                last_ms = time_ms
                attributes_and_time = b"\0" + VARINTS[time_ms - self._times_ms[0] if count else 0]
            data = (
                record.data if isinstance(record, EncodedRecord) else encode(record.key, record.value, record.headers)
            )
            body = b"".join((attributes_and_time, VARINTS[count], data))
            encoded = VARINTS[len(body)] + body
            size_bytes = self._size_bytes + len(encoded)
            if size_bytes > self._bytes_max and count:
                break
            self._times_ms.append(time_ms)
            self._records.append(encoded)
            self._size_bytes = size_bytes
            count += 1
        return count - count_before

    def size(self) -> int:
        """Returns the size of the batch in bytes."""
        return self._size_bytes

    def set_producer_state(self, producer_id: int, epoch: int, sequence: int) -> None:
        """Must be called before `build`. `sequence` is the number of the first record."""
        self._producer_state = producer_id, epoch, sequence

    def build(self) -> bytes:
        """Returns the encoded batch."""
        count = len(self._records)
        times_ms = self._times_ms[0], max(self._times_ms)
        summary = _SUMMARY.pack(self._flags, count - 1, *times_ms, *self._producer_state, count)
        rest = b"".join([summary, *self._records])
        return _START.pack(0, self._size_bytes - _UNSIZED_BYTES, -1, 2, calc_crc32c(rest)) + rest
