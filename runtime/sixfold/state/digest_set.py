"""A compact set of 64-bit hashes, whose operations take the same time at every size.

Python's `set` takes about seven times the memory, and stalls while it resizes. This table grows by one bucket at a time.
Source: W. Litwin, "Linear Hashing: A New Tool for File and Table Addressing", VLDB 1980.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Collection

BUCKET_DIGESTS = 48
"""The average size of a bucket. Smaller ones are faster to search, but each takes about 50 bytes more."""
BUCKETS_MIN = 512
"""A power of two. They take 4 kB while they are empty, and a small set never has to split one."""
_pack = struct.Struct("Q").pack


class DigestSet:
    """Keeps digests in buckets of bytes. The lowest bits of a digest select its bucket."""

    def __init__(self) -> None:
        self.count = 0
        self._buckets = [b""] * BUCKETS_MIN
        self._mask = BUCKETS_MIN - 1
        """Selects the bucket. If that does not exist yet, the highest bit is left out."""

    def has(self, digest: int) -> bool:
        index = digest & self._mask
        if index >= len(self._buckets):
            index &= self._mask >> 1
        bucket = self._buckets[index]
        # `find` is fast, but also matches the end of one digest with the start of the next.
        return bucket.find(_pack(digest)) >= 0 and digest in array("Q", bucket)

    def add(self, digests: Collection[int]) -> None:
        """Adds new digests. One that is already in the set is stored and counted again."""
        buckets = self._buckets
        self.count += len(digests)
        while self.count > BUCKET_DIGESTS * len(buckets):
            self._split_bucket()
        bucket_count = len(buckets)
        for digest in digests:
            index = digest & self._mask
            if index >= bucket_count:
                index &= self._mask >> 1
            buckets[index] += _pack(digest)

    def _split_bucket(self) -> None:
        """Appends a bucket, and moves its digests out of the one that had them so far."""
        new_index = len(self._buckets)
        highest_bit = 1 << (new_index.bit_length() - 1)
        old_index = new_index - highest_bit
        staying = array("Q")
        moving = array("Q")
        for digest in array("Q", self._buckets[old_index]):
            if digest & highest_bit:
                moving.append(digest)
            else:
                staying.append(digest)
        self._buckets[old_index] = staying.tobytes()
        self._buckets.append(moving.tobytes())
        self._mask |= highest_bit
