"""Converts between the keys of records and their text, by which rows and tombstones are found (`event.get_key`).

=================================================  ==========================================================
key of a record                                    when it is read so
=================================================  ==========================================================
JSON, with or without Connect's schema             It is an object or a string in JSON.
Avro in Confluent's format                         It begins with a schema id, and is not one of the next.
Java's short, int, long or double                  The field is a number, and the key is not that as text.
text                                               Otherwise.
=================================================  ==========================================================

A key with fields must have exactly the declared ones. Eight bytes can be Avro or a long; the registry decides that.
"""

from __future__ import annotations

import contextlib
import functools
import struct
import typing
from collections.abc import Iterable
from typing import Any, Protocol

import msgspec

from sixfold_events.classes import models
from sixfold_events.classes.event import (
    NULL_KEY_NAME,
    Event,
    EventDefinitionError,
    Key,
    Tombstone,
    get_key,
    join_key,
    list_paths,
    read_path,
    split_key,
)
from sixfold_events.errors import DecodeError, EventDataError
from sixfold_events.formats import avro, connect_json, conversion

_JAVA_FORMATS = {(int, 2): ">h", (int, 4): ">i", (int, 8): ">q", (float, 8): ">d"}
_SHOWN_BYTES_MAX = 100


class Schemas(Protocol):
    """The part of `TypeRegistry` that keys need. Its methods raise UnknownSchemaError."""

    def find_schema(self, identifier: avro.Identifier, subject: str) -> avro.Schema | None: ...

    def get_record_names(self, subject: str, identifier: avro.Identifier) -> frozenset[str]: ...

    def get_converter(self, cls: type[Event], identifier: avro.Identifier, subject: str) -> conversion.Converter: ...


def resolve_fields(cls: type[Any], key: Key | None) -> list[models.FieldInfo]:
    """Returns the fields that `key` names. Raises EventDefinitionError for one that is missing, or has no text."""
    fields = []
    for path in list_paths(key):
        members = [cls]
        for name in path.split("."):
            siblings = models.list_fields(members[0]) if len(members) == 1 and models.has_fields(members[0]) else ()
            field = next((sibling for sibling in siblings if sibling.name == name), None)
            if field is None:
                names = ", ".join(sibling.name for sibling in siblings) or "none"
                raise EventDefinitionError(
                    f"{cls.__name__}: the key {path!r} has no field {name!r}; there are: {names}"
                )
            members = conversion.list_members(field.type)
        if any(map(_is_container, members)):
            raise EventDefinitionError(
                f"{cls.__name__}: expected text, a number, a time or an id as the key {path!r}, found a value with "
                f'parts; name them, as in ("{path}.first", "{path}.second")'
            )
        assert field is not None
        fields.append(field)
    return fields


def _is_container(hint: Any) -> bool:
    return models.has_fields(hint) or (typing.get_origin(hint) or hint) in (list, tuple, dict, set, frozenset)


class KeyCodec:
    """The keys of one event class that declares `key=`. Get it with `codec`, which creates it once per class."""

    def __init__(self, cls: type[Event]) -> None:
        self._cls = cls
        self._fields = resolve_fields(cls, cls.__event__.key)
        names = [field.encode_name for field in self._fields]
        if len(set(names)) < len(names):
            names = [path.replace(".", "_") for path in list_paths(cls.__event__.key)]
        self._names = names
        members = [
            (f"field_{index}", field.type, msgspec.field(name=name))
            for index, (field, name) in enumerate(zip(self._fields, names, strict=True))
        ]
        self.struct = msgspec.defstruct("Key", members)
        """The key as a record."""

    @functools.cached_property
    def schema(self) -> avro.Schema:
        """The Avro schema of the key. Its id is in the key's bytes, so it must not change with the class's other fields."""
        return avro.build_key_schema(self.struct, self._cls.__event__.topic)

    @functools.cached_property
    def _default_prefix(self) -> avro.SchemaIdPrefix:
        prefix = avro.build_id_prefix(avro.fingerprint(self.schema))
        return prefix._replace(converter=conversion.Converter(self.schema))

    @functools.cached_property
    def _connect_encoder(self) -> connect_json.Encoder:
        return connect_json.Encoder(self.schema)

    def encode(self, event: Event | Tombstone, prefix: avro.SchemaIdPrefix | None) -> bytes:
        """Returns the key as a record, in the format of the class. Raises EventDataError."""
        declaration = self._cls.__event__
        if isinstance(event, Tombstone):
            values = self._parse_text(event.key.encode(errors="surrogateescape"))
        else:
            values = [read_path(event, path) for path in list_paths(declaration.key)]
        key = self.struct(*values)
        if declaration.format == "connect-json":
            return self._connect_encoder.encode(key)
        if declaration.format != "avro":
            return msgspec.json.encode(key)
        prefix = prefix or self._default_prefix
        assert prefix.converter is not None
        is_record = bool(prefix.converter.named_types) or len(values) > 1
        return prefix.prefix + prefix.converter.encode_avro(key if is_record else values[0])

    def decode(self, key: bytes, schemas: Schemas, headers: Iterable[tuple[str, bytes | None]], subject: str) -> bytes:
        """Returns the text of a record's key. Raises DecodeError."""
        try:
            text = join_key(self._read_values(key, schemas, dict(headers).get(avro.KEY_HEADER), subject))
            if text is None:
                raise EventDataError("it is null")
        except EventDataError as error:
            raise DecodeError(
                f"expected {', '.join(self._names)} as the key of {self._cls.__name__}, found "
                f"{key[-_SHOWN_BYTES_MAX:]!r}: {error}; declare the fields of the record's key with key="
            ) from None
        return text

    def _read_values(self, key: bytes, schemas: Schemas, schema_id: bytes | None, subject: str) -> list[Any]:
        only_type, *other_types = (member for field in self._fields for member in conversion.list_members(field.type))
        java_format = None if other_types else _JAVA_FORMATS.get((only_type, len(key)))
        if schema_id or self._is_avro(key, schemas, subject, is_ambiguous=bool(java_format) or only_type is bytes):
            data = (schema_id or b"") + key
            identifier, start = avro.read_schema_id(data, ())
            converter = schemas.get_converter(self._cls, identifier, subject)
            return self._read_datum(converter.parse_avro(data[start:]), converter)
        if key[:1] in (b"{", b'"') and (parsed := _try_parse_json(key)):
            return self._read_datum(*parsed)
        try:
            return self._parse_text(key)
        except EventDataError:
            if java_format is None:
                raise
        return list(struct.unpack(java_format, key))

    def _is_avro(self, key: bytes, schemas: Schemas, subject: str, *, is_ambiguous: bool) -> bool:
        if len(key) <= avro.PREFIX_BYTES or key[0] != avro.ID_MAGIC:
            return False
        if not is_ambiguous:
            return True
        identifier, _ = avro.read_schema_id(key, ())
        schema = schemas.find_schema(identifier, subject)
        if isinstance(schema, dict) and schema.get("name") == "Key" and self._is_of_topic(schema):
            return True
        return identifier != 0 and bool(schemas.get_record_names(subject, identifier))

    def _is_of_topic(self, schema: avro.Schema) -> bool:
        return schema.get("namespace") == avro.to_namespace(self._cls.__event__.topic)

    def _read_datum(self, datum: Any, converter: conversion.Converter) -> list[Any]:
        if not isinstance(datum, dict) and len(self._fields) == 1:
            return [converter.read(datum, self._fields[0].type)]
        if isinstance(datum, dict) and len(datum) != len(self._fields):
            raise EventDataError(f"it has the fields {', '.join(datum)}")
        return list(msgspec.structs.astuple(converter.read(datum, self.struct)))

    def _parse_text(self, text: bytes) -> list[Any]:
        parts = split_key(text) if len(self._fields) > 1 else [text]
        if len(parts) != len(self._fields):
            raise EventDataError(
                f"expected the key {'/'.join(self._names)}, found {len(parts)} parts; write each part as "
                'urllib.parse.quote(part, safe="")'
            )
        return list(map(_parse_part, parts, self._fields))


def _try_parse_json(key: bytes) -> tuple[Any, conversion.Converter] | None:
    with contextlib.suppress(EventDataError):
        return connect_json.parse(key)
    return None


def _parse_part(part: bytes | None, field: models.FieldInfo) -> Any:
    member, *_ = conversion.list_members(field.type)
    if part is None or member is bytes:
        return part
    try:
        return msgspec.convert(part.decode(), member, strict=False)
    except msgspec.ValidationError, UnicodeDecodeError:
        name = getattr(member, "__name__", member)
        is_null = part == NULL_KEY_NAME.encode()
        advice = f", found NULL; emit nothing if ctx.key is {NULL_KEY_NAME!r}" if is_null else ""
        raise EventDataError(f"expected a key of type {name}{advice}", field=field.name) from None


@functools.cache
def codec(cls: type[Event]) -> KeyCodec:
    """The codec for the keys of an event class, created at first use."""
    return KeyCodec(cls)


def encode_key(event: Event | Tombstone, schema_prefix: avro.SchemaIdPrefix | None = None) -> bytes | None:
    """Returns the key of the record of `event`. `schema_prefix` is that of its class. Raises EventDataError."""
    key_prefix = None if schema_prefix is None else schema_prefix.key
    if key_prefix is None and not event.__event__.has_record_key:
        return get_key(event)
    cls: type[Event] = event.type if isinstance(event, Tombstone) else type(event)
    return codec(cls).encode(event, key_prefix)


def decode_key(
    cls: type[Event], key: bytes, schemas: Schemas, headers: Iterable[tuple[str, bytes | None]] = (), topic: str = ""
) -> bytes:
    """Returns the text of a key of `cls`, as `get_key` gives it for the event. Without `key=`, the key is unchanged.

    Raises DecodeError, and UnknownSchemaError.
    """
    subject = f"{topic or cls.__event__.topic}-key"
    return key if cls.__event__.key is None else codec(cls).decode(key, schemas, headers, subject)
