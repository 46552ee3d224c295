"""The writer's schema inside a record, so that an older process can read a newer version of Sixfold's own events.

From its second version on, such an event has its compressed schema in the CloudEvents attribute `dataschema`, as a data
URL (RFC 2397). A reader needs no lookup, and so no further topic, permission or connection. It opens the header only if
it does not know the record's schema id.
"""

from __future__ import annotations

import base64
import functools
import json
import zlib
from collections.abc import Iterable
from typing import Any

from sixfold_events.classes.event import Event
from sixfold_events.errors import DecodeError
from sixfold_events.formats import avro
from sixfold_events.formats.conversion import Converter

HEADER = "ce_dataschema"
SCHEMA_BYTES_MAX = 64 * 1024
"""Limit for a schema after decompression."""
_PREFIX = b"data:application/zlib;base64,"
_SCALARS = ("string", "bytes", "int", "long", "float", "double", "boolean", "enum")


@functools.cache
def build_headers(cls: type[Event]) -> tuple[tuple[str, bytes], ...]:
    """Returns the header with the schema of `cls`; nothing for a first version, and for the events of users."""
    declaration = cls.__event__
    if declaration.version == 1 or declaration.format != "avro" or not cls.__module__.startswith("sixfold_events."):
        return ()
    text = json.dumps(avro.to_wire_form(avro.codec(cls).schema), separators=(",", ":"))
    return ((HEADER, _PREFIX + base64.b64encode(zlib.compress(text.encode(), 9))),)


def decode(cls: type[Event], value: bytes, headers: Iterable[tuple[str, bytes | None]]) -> Event | None:
    """Decodes a record as `cls` with the schema in its header. Returns None if it has none. Raises DecodeError.

    The schema is used for this record only, because anyone who can write to the topic can choose it.
    """
    header = dict(headers).get(HEADER)
    if header is None or not header.startswith(_PREFIX):
        return None
    identifier, start = avro.read_schema_id(value, headers)
    try:
        writer = _parse_header(identifier, bytes(header))
    except Exception as error:  # an invalid header raises many types
        raise DecodeError(f"{cls.__event__.type}: cannot read the record with its {HEADER}: {error}") from error
    return avro.codec(cls).decode(value, writer, start)


@functools.lru_cache(maxsize=64)
def _parse_header(identifier: avro.Identifier, header: bytes) -> Converter:
    schema = json.loads(zlib.decompressobj().decompress(base64.b64decode(header[len(_PREFIX) :]), SCHEMA_BYTES_MAX))
    if (fingerprint := avro.fingerprint(schema)) != identifier:
        raise ValueError(f"expected the schema {identifier}, found {fingerprint}")
    _check_type(schema, set())
    return Converter(schema)


def _check_type(node: Any, complete_records: set[str]) -> None:
    """Raises ValueError for an empty or recursive type. With other types, the size of a value limits the work."""
    match node:
        case ["null", inner] | {"type": "array", "items": inner} | {"type": "map", "values": inner}:
            _check_type(inner, complete_records)
        case {"type": "record", "name": name, "namespace": namespace, "fields": [_, *_] as fields}:
            for field in fields:
                _check_type(field["type"], complete_records)
            complete_records.add(f"{namespace}.{name}")
        case {"type": str(name)} | str(name) if name in _SCALARS or name in complete_records:
            pass
        case _:
            raise ValueError("expected only the types that Sixfold's events have")
