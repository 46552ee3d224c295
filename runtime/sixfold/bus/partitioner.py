"""Kafka's default partitioner: maps a key to a partition with murmur2."""

from __future__ import annotations

import struct

_M = 0x5BD1E995
_MASK = 0xFFFFFFFF


def murmur2(data: bytes) -> int:
    """32-bit murmur2 of `data` with Kafka's seed, unsigned."""
    length = len(data)
    h = 0x9747B28C ^ length
    for word in struct.unpack_from(f"<{length >> 2}I", data):
        k = word * _M & _MASK
        h = (h * _M ^ (k ^ (k >> 24)) * _M) & _MASK
    if length & 3:
        h = (h ^ int.from_bytes(data[length & ~3 :], "little")) * _M & _MASK
    h = (h ^ (h >> 13)) * _M & _MASK
    return h ^ (h >> 15)


def select_partition(key: bytes, partitions: int) -> int:
    """The partition, from 0 to `partitions` - 1, that Kafka's default partitioner selects for `key`."""
    return (murmur2(key) & 0x7FFFFFFF) % partitions
