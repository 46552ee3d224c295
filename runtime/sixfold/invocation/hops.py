"""Ends a cycle that only patterns close, also one through several applications.

A function that has read a record through a pattern adds a hop to a header of its outputs. Other functions pass the
header on. A hop has a hash of the function's name, and one of the record's content. Source: AWS Lambda's detection of
recursive loops, which also allows 16 calls.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Sequence

from sixfold import errors
from sixfold.bus.base import Header, Record
from sixfold.declaration import topic_patterns
from sixfold.declaration.functions import AnyFunction

HEADER = "sixfold-hops"
HOPS_MAX = 16
REPEATS_MAX = 2
"""How often one function may handle the same content. Several functions multiply a record in each round."""
_HOP_BYTES = 8
HEADER_BYTES_MAX = len(HEADER) + HOPS_MAX * _HOP_BYTES


def add_header(function: AnyFunction, record: Record, headers: Sequence[Header]) -> Sequence[Header]:
    """Returns the `headers` of an output for `record`, with its hops."""
    is_matched, is_named = _match(function, record.topic)
    if is_matched and is_named:  # the user has declared that this cycle is meant
        return headers
    hops = _read_hops(record)
    if is_matched:
        hops = [*hops, _create_hop(function, record)][-HOPS_MAX:]
    return [*headers, (HEADER, b"".join(hops))] if hops else headers


def check(function: AnyFunction, record: Record) -> None:
    """Raises PermanentError if an output for `record` would continue a cycle."""
    is_matched, is_named = _match(function, record.topic)
    if not is_matched or is_named or not (hops := _read_hops(record)):
        return
    hop = _create_hop(function, record)
    passes = sum(other.startswith(hop[: _HOP_BYTES // 2]) for other in hops)
    if hops.count(hop) >= REPEATS_MAX or (passes and len(hops) >= HOPS_MAX):
        raise errors.PermanentError(
            f"the outputs of {function.name} return to it in a cycle, because a pattern of its on= matches "
            f"{record.topic}. Name only its inputs in on=, or give that topic another prefix. If the cycle is meant and "
            f'ends, add "{record.topic}" to on=, beside the pattern'
        )


@functools.lru_cache(maxsize=4096)
def _match(function: AnyFunction, topic: str) -> tuple[bool, bool]:
    """Returns whether a pattern with a wildcard matches `topic`, and whether `on=` names it."""
    wildcards = filter(topic_patterns.has_wildcard, function.topic_patterns)
    return topic_patterns.is_match(topic, *wildcards), topic in function.topic_patterns


def _read_hops(record: Record) -> list[bytes]:
    text = (dict(record.headers).get(HEADER) or b"")[-HOPS_MAX * _HOP_BYTES :]
    return [text[start : start + _HOP_BYTES] for start in range(0, len(text), _HOP_BYTES)]


def _create_hop(function: AnyFunction, record: Record) -> bytes:
    """The user's headers count as content, because a loop can count its rounds there."""
    headers = [value or b"" for name, value in record.headers if not name.startswith(("ce_", "sixfold", "trace"))]
    checksum = zlib.crc32(b"".join((record.key or b"", *headers)), zlib.crc32(record.value or b""))
    return b"%04x%04x" % (zlib.crc32(function.name.encode()) & 0xFFFF, checksum & 0xFFFF)
