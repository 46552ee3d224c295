"""Codecs for the two events of each append: the redo batch and its acknowledgement.

A node stores a batch as received. It only needs to know how many records the batch has and where the batch's last
consistency point is. An Avro array can state its size in bytes, so that readers can skip it (Avro 1.12, "Arrays": a
negative count is followed by the block's size). Any Avro reader can read such a batch. The function `decode_header`
skips the records, so its time does not grow with their number.

Acknowledgements are encoded to the same bytes as by the general Avro codec. Most of their fields rarely change, so
encoding and decoding reuse cached results.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence

import msgspec

from sixfold_events.formats import avro
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeRedoBatch

_PREFIX = avro.codec(VolumeRedoBatch).prefix
_ACK_CODEC = avro.codec(VolumeNodeAcknowledged)
_EMPTY = b"\0"
_FLAGS = b"\0", b"\1"


_LOWER = [bytes((number << 1 | 0x80,)) for number in range(64)]
"""First byte of an encoded number that has more bytes, by the lowest six bits of the number."""


_encode_long_cached = functools.lru_cache(maxsize=64)(avro.encode_long)


@functools.lru_cache(maxsize=16)
def _encode_text_cached(text: str) -> bytes:
    data = text.encode()
    return avro.encode_long(len(data)) + data


def _encode_array(count: int, block: bytes) -> bytes:
    """Builds an Avro array from `count` encoded items in `block`. It states its size, so that readers can skip it."""
    return b"".join((avro.encode_long(-count), avro.encode_long(len(block)), block, _EMPTY)) if count else _EMPTY


def _encode_bytes_array(items: Sequence[bytes]) -> bytes:
    """Encodes `items` as an Avro array of `bytes` or `string`."""
    prefixes = {size: avro.encode_long(size) for size in set(map(len, items))}
    prefixed = zip(map(prefixes.__getitem__, map(len, items)), items, strict=True)
    return _encode_array(len(items), b"".join(itertools.chain.from_iterable(prefixed)))


def _encode_long_array(numbers: Sequence[int]) -> bytes:
    """Encodes `numbers` as an Avro array of `read_long` (zigzag varints).

    A range such as 128, 129, 130, … takes a fast path. The varints of 64 numbers in a row, from a multiple of 64 on,
    differ only in their first byte. So the other bytes are computed once for all 64.
    """
    if not numbers:
        return _EMPTY
    number = numbers[0]
    last = numbers[-1]
    if number < 64 or last - number != len(numbers) - 1 or numbers != list(range(number, last + 1)):
        return _encode_array(len(numbers), b"".join(map(avro.encode_long, numbers)))
    parts: list[bytes] = []
    while number <= last:
        upper = avro.encode_varint(number >> 6)
        end = min(last, number | 63)
        parts += upper.join(_LOWER[number & 63 : (end & 63) + 1]), upper
        number = end + 1
    return _encode_array(len(numbers), b"".join(parts))


def encode(batch: VolumeRedoBatch) -> bytes:
    """Encodes `batch` in Avro, after the 5 bytes that identify its schema.

    Unlike the general Avro encoder, it writes the size in bytes of each array, so that readers can skip the array.
    """
    long = _encode_long_cached
    requests: tuple[bytes, ...] = (_EMPTY,) * 4
    if batch.request_ids:
        texts = [request.encode() for request in batch.request_ids]
        numbers = batch.request_last_lsns, batch.request_sizes, batch.request_offsets
        requests = (_encode_bytes_array(texts), *map(_encode_long_array, numbers))
    return b"".join(
        (
            _PREFIX,
            _encode_text_cached(batch.volume),
            long(batch.epoch),
            long(batch.origin_epoch),
            long(batch.first_lsn),
            long(batch.backlink_lsn),
            long(batch.backlink_epoch),
            _encode_bytes_array(batch.payloads),
            _encode_long_array(batch.consistency_points),
            long(batch.durable_lsn),
            *requests,
            long(batch.committed_at_ms),
            long(batch.durable_at_ms),
            long(batch.low_water_lsn),
            long(batch.backup_lsn),
            long(batch.trimmed_lsn),
        )
    )


def encode_ack(ack: VolumeNodeAcknowledged) -> bytes:
    """Encodes a storage node's acknowledgement in Avro.

    The result is the same as from Sixfold's general Avro encoder, but the bytes of repeated field values are cached.
    """
    long = _encode_long_cached
    text = _encode_text_cached
    return b"".join(
        (
            _ACK_CODEC.prefix,
            text(ack.volume),
            text(ack.node),
            long(ack.incarnation),
            long(ack.sequence),
            long(ack.epoch),
            text(ack.writer),
            long(ack.log_epoch),
            long(ack.complete_lsn),
            long(ack.consistent_lsn),
            long(ack.consistent_epoch),
            long(ack.commit_lsn),
            long(ack.missing_first_lsn),
            long(ack.missing_last_lsn),
            long(ack.append_offset),
            _FLAGS[ack.joining],
            long(ack.clock_ms),
            long(ack.last_batch_ms),
            long(ack.membership_version),
            long(ack.membership_epoch),
            _FLAGS[ack.membership_committed],
        )
    )


class _AvroCursor:
    """Reads Avro values one after the other from `data`. Raises IndexError at the end of the data."""

    __slots__ = ("data", "position")

    def __init__(self, data: bytes, position: int) -> None:
        self.data = data
        self.position = position

    def read_long(self) -> int:
        data = self.data
        position = self.position
        byte = data[position]
        position += 1
        number = byte & 0x7F
        shift = 7
        while byte & 0x80:
            byte = data[position]
            position += 1
            number |= (byte & 0x7F) << shift
            shift += 7
        self.position = position
        return number >> 1 ^ -(number & 1)

    def read_text(self) -> str:
        size = self.read_long()
        self.position += size
        return self.data[self.position - size : self.position].decode()

    def skip_array(self) -> tuple[int, int]:
        """Skips an Avro array. Returns its number of items and the position at which the items end.

        Raises ValueError unless the array is empty or is a single block that states its size in bytes.
        """
        count = self.read_long()
        if not count:
            return 0, self.position
        if count > 0:
            raise ValueError("the array does not state its size")
        size = self.read_long()
        end = self.position + size
        self.position = end + 1
        if self.data[end] or -count > size:  # an item has at least one byte
            raise ValueError("the array has more than one block, or it is damaged")
        return -count, end

    def read_last_long(self, end: int) -> int:
        """Decodes the last number of an Avro array of integers. `end` is the byte position at which its items end."""
        start = end - 1
        while self.data[start - 1] & 0x80:
            start -= 1
        return _AvroCursor(self.data, start).read_long()


def decode_header(data: bytes) -> VolumeRedoBatch | None:
    """Decodes the header fields of a batch, and skips the content of its records.

    In the result, each record is empty. Of the batch's consistency points (the LSNs at which an append ends), only the
    last is listed. Returns None if the batch must be decoded in full: because it has another format version, has an
    array that does not state its size, contains append requests, or is damaged.
    """
    if not data.startswith(_PREFIX):
        return None
    cursor = _AvroCursor(data, len(_PREFIX))
    long = cursor.read_long
    try:
        volume = cursor.read_text()
        epoch = long()
        origin_epoch = long()
        first_lsn = long()
        backlink_lsn = long()
        backlink_epoch = long()
        count, _ = cursor.skip_array()
        points, end = cursor.skip_array()
        last = [cursor.read_last_long(end)] if points else []
        durable_lsn = long()
        if data[cursor.position : cursor.position + 4] != _EMPTY * 4:
            return None
        cursor.position += 4
        batch = VolumeRedoBatch(
            volume=volume,
            epoch=epoch,
            origin_epoch=origin_epoch,
            first_lsn=first_lsn,
            backlink_lsn=backlink_lsn,
            backlink_epoch=backlink_epoch,
            payloads=[b""] * count,
            consistency_points=last,
            durable_lsn=durable_lsn,
            committed_at_ms=long(),
            durable_at_ms=long(),
            low_water_lsn=long(),
            backup_lsn=long(),
            trimmed_lsn=long(),
        )
    except IndexError, ValueError:
        return None
    return batch if cursor.position == len(data) else None


class AckDecoder:
    """A fast Avro decoder for the acknowledgements of storage nodes.

    The acknowledgements of one batch differ only in their first fields, which identify the sender. So the decoder
    reuses its previous result if the remaining bytes are the same.
    """

    def __init__(self) -> None:
        self._rest = b""
        self._last: VolumeNodeAcknowledged | None = None

    def decode(self, data: bytes) -> VolumeNodeAcknowledged | None:
        """Decodes an acknowledgement. Returns None if `data` has another event type or version, or is damaged."""
        if not data.startswith(_ACK_CODEC.prefix):
            return None
        cursor = _AvroCursor(data, len(_ACK_CODEC.prefix))
        try:
            volume = cursor.read_text()
            node = cursor.read_text()
            incarnation = cursor.read_long()
            sequence = cursor.read_long()
            rest = data[cursor.position :]
            if self._last is not None and rest == self._rest:
                return msgspec.structs.replace(
                    self._last, volume=volume, node=node, incarnation=incarnation, sequence=sequence
                )
            ack = _ACK_CODEC.decode_current(data)
        except IndexError, ValueError:
            return None
        assert isinstance(ack, VolumeNodeAcknowledged)
        self._rest = rest
        self._last = ack
        return ack
