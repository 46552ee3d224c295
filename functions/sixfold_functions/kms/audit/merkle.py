"""Merkle trees of RFC 6962. Does no I/O.

A `Frontier` is the part of a tree that is needed to add leaves: the roots of its perfect subtrees, at most one per bit
of its size.

Source: RFC 6962, section 2.1.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

HASH_BYTES = 32
EMPTY_ROOT = hashlib.sha256(b"").digest()


def hash_leaf(data: bytes) -> bytes:
    """Returns the hash of a leaf."""
    return hashlib.sha256(b"\0" + data).digest()


def hash_node(left: bytes, right: bytes) -> bytes:
    """Returns the hash of a node with two children."""
    return hashlib.sha256(b"\1" + left + right).digest()


class Frontier(NamedTuple):
    """The hashes of a Merkle tree that are needed to compute its root and to add leaves."""

    size: int = 0
    hashes: tuple[bytes, ...] = ()
    """Roots of the perfect subtrees, from left (the largest) to right."""

    def add(self, leaf: bytes) -> Frontier:
        """Returns a copy of this Merkle tree with one more leaf. `leaf` is the hash of the new leaf."""
        hashes = [*self.hashes, leaf]
        size = self.size
        while size & 1:
            right = hashes.pop()
            hashes.append(hash_node(hashes.pop(), right))
            size >>= 1
        return Frontier(self.size + 1, tuple(hashes))

    @property
    def root(self) -> bytes:
        """Root of the tree."""
        if not self.hashes:
            return EMPTY_ROOT
        root = self.hashes[-1]
        for left in reversed(self.hashes[:-1]):
            root = hash_node(left, root)
        return root


EMPTY = Frontier()
