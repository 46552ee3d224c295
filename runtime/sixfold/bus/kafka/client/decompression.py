"""Decompresses the records of a Kafka batch in parts, because 25 kB of zstd can hold a gigabyte.

Sources: https://kafka.apache.org/documentation/#recordbatch, LZ4's frame format, and snappy-java's `SnappyOutputStream`.
"""

from __future__ import annotations

import io
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import cramjam

PART_BYTES = 1024 * 1024
BLOCK_BYTES_MAX = 64 * 1024 * 1024
"""Limits what can only be decompressed as a whole: a record, a block of snappy, and a batch from before Kafka 0.11."""

_XERIAL_MAGIC = b"\x82SNAPPY\0"
_XERIAL_HEADER_BYTES = 16
_LZ4_RATIO_MAX = 255
_LZ4_INDEPENDENT_BLOCKS, _LZ4_BLOCK_CHECKSUMS, _LZ4_CONTENT_SIZE = 0x20, 0x10, 0x08
_LZ4_PLAIN_HEADER = b"\x04\x22\x4d\x18\x60\x70\x73"
"""Starts a frame with blocks of up to 4 MiB and no checksums."""
_LZ4_END = bytes(4)


def iter_parts(codec: int, data: memoryview) -> Iterator[Any]:
    """Yields the content of `data` as buffers. For damaged data, each library raises errors of its own."""
    if codec not in _CODECS:
        raise ValueError(f"expected gzip, snappy, lz4 or zstd, found the compression codec {codec}")
    return _CODECS[codec](data)


def _iter_gzip(data: bytes | memoryview) -> Iterator[bytes]:
    while data:
        decompressor = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16)
        while not decompressor.eof:
            part = decompressor.decompress(data, PART_BYTES)
            data = decompressor.unconsumed_tail
            if not (part or data or decompressor.eof):
                raise EOFError("the gzip data is truncated")
            yield part
        data = decompressor.unused_data


def _iter_zstd(data: bytes | memoryview) -> Iterator[bytes]:
    from compression import zstd

    while data:
        decompressor = zstd.ZstdDecompressor()
        yield decompressor.decompress(data, PART_BYTES)
        while not decompressor.eof:
            if decompressor.needs_input:
                raise EOFError("the zstd data is truncated")
            yield decompressor.decompress(b"", PART_BYTES)
        data = decompressor.unused_data


def _iter_snappy(data: memoryview) -> Iterator[Any]:
    """Java writes a series of blocks, and librdkafka a single one."""
    if data[: len(_XERIAL_MAGIC)] != _XERIAL_MAGIC:
        yield _decompress_snappy(data)
        return
    position = _XERIAL_HEADER_BYTES
    while position < len(data):
        start = position + 4
        position = start + int.from_bytes(data[position:start])
        yield _decompress_snappy(data[start:position])


def _decompress_snappy(block: memoryview) -> Any:
    size_bytes = cramjam.snappy.decompress_raw_len(block)
    if size_bytes > BLOCK_BYTES_MAX:
        raise ValueError(f"expected at most {BLOCK_BYTES_MAX:,} bytes in a block of snappy, found {size_bytes:,}")
    return cramjam.snappy.decompress_raw(block)


def _iter_lz4(data: memoryview) -> Iterator[Any]:
    """cramjam reads only whole frames, so each block of a large frame gets a frame of its own."""
    flags = data[4]
    is_small = len(data) * _LZ4_RATIO_MAX <= BLOCK_BYTES_MAX
    if is_small or not flags & _LZ4_INDEPENDENT_BLOCKS:  # Kafka's brokers reject blocks that refer to earlier ones
        yield cramjam.lz4.decompress(data)
        return
    position = len(_LZ4_PLAIN_HEADER) + (8 if flags & _LZ4_CONTENT_SIZE else 0)
    while size_bytes := int.from_bytes(data[position : position + 4], "little") & 0x7FFF_FFFF:
        end = position + 4 + size_bytes
        yield cramjam.lz4.decompress(b"".join((_LZ4_PLAIN_HEADER, data[position:end], _LZ4_END)))
        position = end + (4 if flags & _LZ4_BLOCK_CHECKSUMS else 0)


_CODECS: dict[int, Callable[[memoryview], Iterator[Any]]] = {
    0: lambda data: iter([data]),
    1: _iter_gzip,
    2: _iter_snappy,
    3: _iter_lz4,
    4: _iter_zstd,
}


class Stream(io.RawIOBase):
    """The content of compressed data as a file. It holds one part at a time."""

    def __init__(self, codec: int, data: memoryview) -> None:
        self._parts = filter(len, iter_parts(codec, data))
        self._part = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        part = self._part or memoryview(next(self._parts, b""))
        count = min(len(buffer), len(part))
        buffer[:count] = part[:count]
        self._part = part[count:]
        return count
