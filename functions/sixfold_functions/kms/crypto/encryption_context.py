"""Encodes encryption contexts and records as unique bytes, to sign and authenticate them.

Different values never have the same encoding. Encryption contexts have the format of the AWS Encryption SDK: a 16-bit
count, then keys and values with 16-bit lengths, sorted by the UTF-8 bytes of the keys. A record is a label and a fixed
list of fields, each with its length.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterable, Mapping

PAIRS_MAX = 50
CONTEXT_BYTES_MAX = 8192
"""The same limit as AWS's for an encryption context."""

CONTEXTS_MAX = 512
"""Number of encoded contexts in the cache, which uses at most 8 MiB. Calls often have the same context."""


class InvalidContextError(ValueError):
    """An encryption context is invalid. The message says what was expected and what was found."""


def encode(pairs: Mapping[str, str]) -> bytes:
    """Encodes an encryption context as bytes, in the format of the AWS Encryption SDK.

    Raises InvalidContextError if it is too large or has an empty key.
    """
    if len(pairs) > PAIRS_MAX:
        raise InvalidContextError(f"the encryption context has {len(pairs)} pairs, expected at most {PAIRS_MAX}")
    return _encode_pairs(tuple(pairs.items()))


@functools.lru_cache(maxsize=CONTEXTS_MAX)
def _encode_pairs(pairs: tuple[tuple[str, str], ...]) -> bytes:
    try:
        encoded = sorted([(key.encode(), value.encode()) for key, value in pairs])
    except UnicodeEncodeError as error:
        raise InvalidContextError("the encryption context is not Unicode text") from error
    if any(not key for key, _ in encoded):
        raise InvalidContextError("the encryption context has an empty key")
    if sum(len(key) + len(value) + 4 for key, value in encoded) > CONTEXT_BYTES_MAX:
        raise InvalidContextError(f"the encryption context is larger than {CONTEXT_BYTES_MAX} bytes")
    parts = [struct.pack(">H", len(encoded))]
    for pair in encoded:
        for text in pair:
            parts += (struct.pack(">H", len(text)), text)
    return b"".join(parts)


def encode_record(label: bytes, fields: Iterable[bytes | str | int]) -> bytes:
    """Encodes a label and fields as bytes for signing. Each is preceded by its length in 4 bytes."""
    parts = [struct.pack(">I", len(label)), label]
    for field in fields:
        data = _to_bytes(field)
        parts += (struct.pack(">I", len(data)), data)
    return b"".join(parts)


def _to_bytes(field: bytes | str | int) -> bytes:
    if isinstance(field, bytes):
        return field
    return field.encode() if isinstance(field, str) else b"%d" % field
