"""Merkle trees of RFC 6962: roots, inclusion proofs and consistency proofs. Does no I/O.

A `Frontier` is the part of a tree that is needed to add leaves: the roots of its perfect subtrees, at most one per bit
of its size.

Sources: RFC 6962, section 2.1; RFC 9162, sections 2.1.3.2 and 2.1.4.2 (verification of proofs).
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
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


def compute_root(leaves: Sequence[bytes], start: Frontier = EMPTY) -> bytes:
    """Returns the root of the tree with the leaves of `start`, then these leaf hashes."""
    frontier = start
    for leaf in leaves:
        frontier = frontier.add(leaf)
    return frontier.root


def _compute_subtree_root(leaves: Sequence[bytes], start: Frontier, low: int, high: int) -> bytes:
    """Returns the root of the subtree with the leaves from `low` to before `high`. `leaves` follow those of `start`."""
    if low >= start.size:
        return compute_root(leaves[low - start.size : high - start.size])
    if high <= start.size and (high - low).bit_count() == 1:
        return start.hashes[low.bit_count()]  # each earlier subtree of the frontier adds one bit to `low`
    middle = low + _split(high - low)
    return hash_node(
        _compute_subtree_root(leaves, start, low, middle), _compute_subtree_root(leaves, start, middle, high)
    )


def prove_inclusion(leaves: Sequence[bytes], index: int, start: Frontier = EMPTY) -> list[bytes]:
    """Returns the proof that leaf `index` is in the tree, starting with its sibling. Raises IndexError.

    The tree has the leaves of `start`, then `leaves`. Only the latter can be proved.
    """
    low = 0
    high = start.size + len(leaves)
    if not start.size <= index < high:
        raise IndexError(f"leaf {index} does not exist; the tree has leaves {start.size} to {high - 1}")
    proof: list[bytes] = []
    while high - low > 1:
        middle = low + _split(high - low)
        if index < middle:
            proof.append(_compute_subtree_root(leaves, start, middle, high))
            high = middle
        else:
            proof.append(_compute_subtree_root(leaves, start, low, middle))
            low = middle
    return proof[::-1]


def verify_inclusion(leaf: bytes, index: int, size: int, proof: Sequence[bytes], expected: bytes) -> bool:
    """Returns whether `proof` shows that `leaf` is at `index` in the tree with `size` leaves and root `expected`."""
    if not 0 <= index < size:
        return False
    position = index
    last = size - 1
    computed = leaf
    for sibling in proof:
        if last == 0:
            return False
        if position & 1 or position == last:
            computed = hash_node(sibling, computed)
            while not position & 1 and position:
                position = position >> 1
                last = last >> 1
        else:
            computed = hash_node(computed, sibling)
        position = position >> 1
        last = last >> 1
    return last == 0 and computed == expected


def prove_consistency(leaves: Sequence[bytes], first: int, start: Frontier = EMPTY) -> list[bytes]:
    """Returns the consistency proof (RFC 6962) that this tree only added leaves to an older tree.

    The tree has the leaves of `start`, then `leaves`. `first` is the number of leaves of the older tree, which must
    include those of `start`. Raises IndexError.
    """
    low = 0
    high = start.size + len(leaves)
    if not max(1, start.size) <= first <= high:
        raise IndexError(f"expected a smaller tree with {max(1, start.size)} to {high} leaves, found {first}")
    proof: list[bytes] = []
    while first < high:
        middle = low + _split(high - low)
        if first <= middle:
            proof.append(_compute_subtree_root(leaves, start, middle, high))
            high = middle
        else:
            proof.append(_compute_subtree_root(leaves, start, low, middle))
            low = middle
    if low:  # otherwise the remaining subtree is the whole smaller tree, whose root the verifier knows
        proof.append(_compute_subtree_root(leaves, start, low, high))
    return proof[::-1]


def verify_consistency(first: int, first_root: bytes, second: int, second_root: bytes, proof: Sequence[bytes]) -> bool:
    """Verifies that the tree with `first` leaves is a prefix of the tree with `second` leaves."""
    if not 0 < first <= second:
        return False
    if first == second:
        return not proof and first_root == second_root
    path = list(proof)
    if first & (first - 1) == 0:
        path.insert(0, first_root)
    if not path:
        return False
    position = first - 1
    last = second - 1
    while position & 1:
        position = position >> 1
        last = last >> 1
    old = new = path[0]
    for sibling in path[1:]:
        if last == 0:
            return False
        if position & 1 or position == last:
            old = hash_node(sibling, old)
            new = hash_node(sibling, new)
            while not position & 1 and position:
                position = position >> 1
                last = last >> 1
        else:
            new = hash_node(new, sibling)
        position = position >> 1
        last = last >> 1
    return last == 0 and old == first_root and new == second_root


def _split(size: int) -> int:
    """Returns the largest power of two below `size`."""
    return 1 << ((size - 1).bit_length() - 1)
