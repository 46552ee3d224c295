"""The format of state files: a JSON object whose first member is the CRC-32 of everything after that member.

Use `state_file`. This module is separate for the deployment agent, which imports only the standard library.
"""

from __future__ import annotations

import zlib

PREFIX = b'{"crc32":"'
_HEADER = PREFIX + b'%08x"'
_HEADER_BYTES = len(_HEADER % 0)


def add(document: bytes) -> bytes:
    """Returns the encoded JSON object `document` with a checksum and a newline."""
    members = b"}\n" if document == b"{}" else b"," + document.removeprefix(b"{") + b"\n"
    return _HEADER % zlib.crc32(members) + members


def remove(content: bytes) -> bytes:
    """Returns the encoded JSON object without its checksum. Raises ValueError if it is damaged."""
    members = content[_HEADER_BYTES:]
    if not members:
        raise ValueError(f"it has {len(content)} bytes, expected a checksum and a value")
    if content[:_HEADER_BYTES] != _HEADER % zlib.crc32(members):
        raise ValueError("its checksum does not match its content")
    return b"{" + members.removeprefix(b",")
