"""Encrypts the objects of a backup so that any range of them can be read alone. Does no I/O.

    magic "S6CIPHER" | salt | segments

Each object has a key of its own, derived from the store's key and the salt. A segment has up to 64 KiB, encrypted with
AES-256-GCM; its number is the nonce, and the object's name is authenticated. The formats inside notice a missing end.
"""

from __future__ import annotations

import contextlib
import hmac
import math
import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

MAGIC = b"S6CIPHER"
_SALT_BYTES = 32
HEADER_BYTES = len(MAGIC) + _SALT_BYTES
SEGMENT_BYTES = 64 * 1024
_TAG_BYTES = 16
_NONCE_BYTES = 12
STORED_SEGMENT_BYTES = SEGMENT_BYTES + _TAG_BYTES


def compute_stored_size(size: int) -> int:
    """Returns the size that an object of `size` bytes has when it is encrypted."""
    return HEADER_BYTES + size + math.ceil(size / SEGMENT_BYTES) * _TAG_BYTES


def encrypt(key: bytes, name: str, data: bytes) -> bytes:
    """Returns the stored form of the object `name`."""
    header = MAGIC + os.urandom(_SALT_BYTES)
    cipher = AESGCM(hmac.digest(key, header, "sha256"))
    parts = [header]
    for number, start in enumerate(range(0, len(data), SEGMENT_BYTES)):
        parts.append(cipher.encrypt(number.to_bytes(_NONCE_BYTES), data[start : start + SEGMENT_BYTES], name.encode()))
    return b"".join(parts)


def decrypt(key: bytes, name: str, header: bytes, segments: bytes, first_number: int = 0) -> bytes:
    """Returns the content of consecutive segments. It ends before a damaged one, as if the object were truncated."""
    cipher = AESGCM(hmac.digest(key, header, "sha256"))
    parts = []
    with contextlib.suppress(InvalidTag):
        for number, start in enumerate(range(0, len(segments), STORED_SEGMENT_BYTES), first_number):
            segment = segments[start : start + STORED_SEGMENT_BYTES]
            parts.append(cipher.decrypt(number.to_bytes(_NONCE_BYTES), segment, name.encode()))
    return b"".join(parts)
