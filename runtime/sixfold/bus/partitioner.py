"""Kafka's default partitioner: maps a key to a partition with murmur2."""

from __future__ import annotations

import struct

_M = 0x5BD1E995
_MASK = 0xFFFFFFFF

NULL_KEY_PARTITION = 0
"""The partition of all events whose key field is None, so that their state is not split."""
KEYS_CACHED = 40_000
"""Number of cached hashes in a process, about 5 MB. In Python, murmur2 takes as long as the rest of a small publish."""
_hashes: dict[bytes, int] = {}
"""Emptied when it is full. `functools.lru_cache` would need twice the memory."""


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
    key_hash = _hashes.get(key)
    if key_hash is None:
        if len(_hashes) >= KEYS_CACHED:
            _hashes.clear()
        key_hash = _hashes[key] = murmur2(key) & 0x7FFFFFFF
    return key_hash % partitions
