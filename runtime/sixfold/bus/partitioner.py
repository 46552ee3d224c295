"""The default partitioners of Kafka's clients. Each maps a key to a partition. Sixfold's own default is that of Java."""

from __future__ import annotations

import functools
import struct
import zlib
from collections.abc import Callable, Iterable, Sequence

from sixfold.bus.base import Record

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


def _select_by_crc32(key: bytes, partitions: int) -> int:
    return zlib.crc32(key) % partitions


def _select_by_fnv1a(key: bytes, partitions: int) -> int:
    return _hash_fnv1a(key) % partitions


@functools.lru_cache(maxsize=KEYS_CACHED // 2)
def _hash_fnv1a(key: bytes) -> int:
    """Returns the FNV-1a hash as sarama uses it: as a signed 32-bit number, without its sign."""
    digest = 0x811C9DC5
    for byte in key:
        digest = (digest ^ byte) * 0x01000193 & _MASK
    return min(digest, 2**32 - digest)


MURMUR2 = "murmur2"
PARTITIONERS: dict[str, Callable[[bytes, int], int]] = {
    MURMUR2: select_partition,
    "crc32": _select_by_crc32,
    "fnv1a": _select_by_fnv1a,
}
"""By name. If several fit, the first is preferred."""
_DESCRIPTIONS = {MURMUR2: "murmur2 (Java)", "crc32": "CRC32 (librdkafka)", "fnv1a": "FNV-1a (sarama)"}


def list_fitting(records: Sequence[Record], partitions: int) -> list[str]:
    """Returns the partitioners that put each of `records` with a key where it is. An empty key shows nothing."""
    return [
        name
        for name, select in PARTITIONERS.items()
        if all(not record.key or select(record.key, partitions) == record.partition for record in records)
    ]


def describe(names: Iterable[str]) -> str:
    """Returns the names of partitioners for a message."""
    return " or ".join(_DESCRIPTIONS[name] for name in names)
