"""Converts the MessagePack of a row to JSON and back, without its type and without a loss. Free of I/O.

What JSON lacks is an object with one member, as in MongoDB's Extended JSON: `{"$date": "2026-03-01T12:00:00Z"}`,
`{"$binary": BASE64}`, `{"$float": "nan"}`, and `{"$map": [[KEY, VALUE]]}` for keys that are no text or begin with `$`.
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import math
import zlib
from typing import Any

import msgspec

_TAG_START = b'"$'
ERRORS = (msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError)


def _parse_float(text: str) -> float:
    value = float(text)
    if decimal.Decimal(repr(value)) != decimal.Decimal(text):
        raise ValueError(f"{text[:100]} would be read as {value}; write that, or put a Decimal in quotes")
    return value


_DECODER = msgspec.json.Decoder(float_hook=_parse_float)


def to_json(data: bytes) -> bytes | None:
    """Returns None if `to_msgpack` would not return exactly `data`."""
    with contextlib.suppress(*ERRORS):
        text = msgspec.json.encode(_add_tags(msgspec.msgpack.decode(data)))
        if to_msgpack(text) == data:
            return text
    return None


def to_msgpack(text: bytes) -> bytes:
    """Raises one of `ERRORS`."""
    value = _DECODER.decode(text)
    return msgspec.msgpack.encode(_resolve_tags(value) if _TAG_START in text else value)


def compute_checksum(value: Any) -> str:
    """Returns a checksum of parsed JSON, by which a reader notices that it was edited."""
    return f"{zlib.crc32(msgspec.json.encode(value, order='sorted')):08x}"


def _add_tags(value: Any) -> Any:
    match value:
        case dict() if all(isinstance(key, str) and not key.startswith("$") for key in value):
            return {key: _add_tags(member) for key, member in value.items()}
        case dict():
            return {"$map": _add_tags(list(value.items()))}
        case list() | tuple():
            return [_add_tags(element) for element in value]
        case bytes():
            return {"$binary": value}
        case datetime.datetime():
            return {"$date": value}
        case float() if not math.isfinite(value):
            return {"$float": str(value)}
    return value


def _resolve_tags(value: Any) -> Any:
    match value:
        case {"$map": pairs} if len(value) == 1:
            return dict(_resolve_tags(pairs))
        case {"$binary": text} if len(value) == 1:
            return msgspec.convert(text, bytes)
        case {"$date": text} if len(value) == 1:
            return msgspec.convert(text, datetime.datetime)
        case {"$float": text} if len(value) == 1:
            return float(text)
        case dict():
            return {key: _resolve_tags(member) for key, member in value.items()}
        case list():
            return tuple(map(_resolve_tags, value))  # it can be a key
    return value
