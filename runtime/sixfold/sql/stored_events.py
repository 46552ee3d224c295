"""The form of an event in the user's database: JSON that an operator can read and correct.

It also has the event as its class encoded it. That is what gets published, so no later version of the class judges the
event again. Only an event that an operator has changed is built from its JSON.
"""

from __future__ import annotations

import contextlib
import functools
import json
import zlib
from collections.abc import Iterable
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from sixfold import errors
from sixfold_events import Event, Tombstone
from sixfold_events.classes import models, unset_fields
from sixfold_events.classes.event import get_encrypted_fields, require_event
from sixfold_events.errors import DecodeError, EventDataError
from sixfold_events.formats import avro, embedded_schema, json_format
from sixfold_events.formats.conversion import Converter
from sixfold_events.records import cloudevents, keys


class StoredRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parts of `cloudevents.Payload`, without ids of a schema registry."""

    checksum: int
    """Of the parts of `StoredEvent` that an operator may change."""
    format: str
    key: bytes | None
    key_text: bytes | None
    value: bytes
    schema: bytes = b""
    """The Avro schema, compressed. An inbox needs none: its function has published it."""
    unset: bytes | None = None
    """The header of `unset_fields.py`."""


class StoredEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event, or the deletion of a key."""

    type: str
    version: int
    topic: str
    data: Any = None
    deleted_key: str | None = None
    avro: bytes | None = None
    """In place of `data`, for values that JSON cannot hold, such as NaN."""
    schema: Any = None
    """Of `avro`."""
    record: StoredRecord | None = None
    traceparent: str = ""
    tracestate: str = ""


def store(event: Any) -> StoredEvent:
    """Raises EventDefinitionError, and EventDataError if the event could not be published unchanged later.

    Raises DeclarationError for an event with an encrypted field: a transaction cannot wait for keys.
    """
    if isinstance(event, Tombstone):
        if event.key != event.key.encode(errors="replace").decode():
            raise EventDataError("expected a tombstone whose key is UTF-8 text, found other bytes; publish it directly")
        return StoredEvent(event.__event__.type, event.__event__.version, event.__event__.topic, deleted_key=event.key)
    payload = event if isinstance(event, cloudevents.Payload) else None  # JSON with undeclared fields
    if payload is not None:
        event = json_format.codec(event.type).decode_current(payload.value or b"")
    cls: type[Event] = type(require_event(event))
    if encrypted := get_encrypted_fields(cls):
        raise errors.DeclarationError(
            f"an outbox or an inbox would hold the encrypted field {cls.__name__}.{next(iter(encrypted))} as plaintext; "
            f"use an event without this field, and let a function without an inbox emit {cls.__name__} for it"
        )
    payload = payload or cloudevents.get_encoder(cls).encode(event, None)
    assert payload.value is not None
    stored = _to_readable(event, payload.value)
    record = StoredRecord(_compute_checksum(stored), cls.__event__.format, payload.key, payload.key_text, payload.value)
    return replace(stored, record=replace(record, unset=dict(payload.schema_headers).get(unset_fields.HEADER)))


def store_for_relay(event: Any, traceparent: str, tracestate: str) -> StoredEvent:
    """As `store`, with the schema: the process that adds an event may never connect to the bus."""
    stored = store(event)
    record = stored.record
    if record is not None and record.format == "avro":
        record = replace(record, schema=_compress_schema(event.__class__))
    return replace(stored, record=record, traceparent=traceparent, tracestate=tracestate)


def find_class(stored: StoredEvent, classes: Iterable[type[Event]]) -> type[Event]:
    """Returns the newest of `classes` with the event's type and topic. Raises DecodeError if there is none."""
    name = stored.type
    versions = sorted((cls for cls in classes if cls.__event__.type == name), key=lambda cls: cls.__event__.version)
    by_topic = {cls.__event__.topic: cls for cls in versions}
    if not by_topic:
        raise EventDataError(f"{name} is not declared here; add its class")
    topic = stored.topic
    if topic not in by_topic:
        topics = ", ".join(sorted(by_topic))
        raise EventDataError(
            f"expected a class of {name} for the topic {topic}, found one for {topics}; add that class, or change "
            '"topic" in the stored JSON'
        )
    return by_topic[topic]


def to_payload(
    stored: StoredEvent, cls: type[Event], prefix: avro.SchemaIdPrefix | None, *, is_own_prefix: bool = False
) -> cloudevents.Payload | None:
    """Returns the event as it was encoded, with the schema id `prefix` of `cls`. Raises DecodeError.

    Returns None if it needs `load`, or has another Avro schema. With `is_own_prefix`, `prefix` is for that schema.
    """
    record = _get_usable_record(stored, cls, prefix)
    if record is None:
        return None
    is_avro = record.format == "avro"
    if is_avro and not (is_own_prefix or record.value.startswith(avro.codec(cls).prefix)):
        return None
    unset = ((unset_fields.HEADER, record.unset),) if record.unset else ()
    if prefix is None:
        headers = embedded_schema.build_headers(cls) + unset
        return cloudevents.Payload(cls, record.key, record.key_text, record.value, headers)

    key = record.key
    if prefix.key is not None:
        if record.key_text is None:
            return None
        key = keys.encode_key(Tombstone(cls, record.key_text.decode(errors="surrogateescape")), prefix)
    body = record.value[avro.PREFIX_BYTES :] if is_avro else record.value
    return cloudevents.Payload(cls, key, record.key_text, prefix.prefix + body, prefix.headers + unset)


def get_schema_text(stored: StoredEvent, cls: type[Event], prefix: avro.SchemaIdPrefix | None) -> str:
    """Returns the Avro schema whose id `to_payload` needs; empty if no id would help. Raises DecodeError."""
    record = _get_usable_record(stored, cls, prefix)
    try:
        return zlib.decompress(record.schema).decode() if record and record.schema else ""
    except zlib.error:
        raise EventDataError('its schema is damaged; remove "record" from the stored JSON') from None


def load(stored: StoredEvent, classes: Iterable[type[Event]]) -> Event | Tombstone:
    """Builds the event from its JSON. An older version is read as a consumer would read it.

    Raises DecodeError if its class is missing, rejects it, or would lose a value of a newer version.
    """
    cls = find_class(stored, classes)
    if stored.deleted_key is not None:
        return Tombstone(cls, stored.deleted_key)
    if stored.version <= cls.__event__.version:
        return _convert(stored, cls)
    with contextlib.suppress(DecodeError):
        event = _convert(stored, cls)
        if stored.avro is None and stored.data.items() <= _to_json_data(event).items():
            return event
    raise EventDataError(
        f"version {stored.version} of {stored.type} does not fit the class, which has version {cls.__event__.version}; "
        "it waits for a process with the newer class"
    )


def _to_readable(event: Event, value: bytes) -> StoredEvent:
    cls = type(event)
    declaration = cls.__event__
    stored = StoredEvent(declaration.type, declaration.version, declaration.topic)
    with contextlib.suppress(ValueError, TypeError):
        readable = replace(stored, data=_to_json_data(event))
        loaded = _convert(readable, cls)
        # A time in a repeated hour equals no other.
        if loaded == event or cloudevents.get_encoder(cls).encode(loaded, None).value == value:
            return readable
    if declaration.format != "avro":
        raise EventDataError(
            f"expected a {declaration.type} that JSON keeps unchanged, found a value of the wrong type, or one like NaN"
        )
    return replace(stored, avro=value, schema=avro.codec(cls).schema)


def _to_json_data(event: Event) -> Any:
    return msgspec.json.decode(msgspec.json.encode(models.to_json_data(event)))


def _compute_checksum(stored: StoredEvent) -> int:
    return zlib.crc32(json.dumps([stored.type, stored.topic, stored.data]).encode() + (stored.avro or b""))


@functools.cache
def _compress_schema(cls: type[Event]) -> bytes:
    return zlib.compress(json.dumps(avro.codec(cls).schema, separators=(",", ":")).encode())


def _get_usable_record(
    stored: StoredEvent, cls: type[Event], prefix: avro.SchemaIdPrefix | None
) -> StoredRecord | None:
    """The topic may now need another format, encryption, or the schema of another program."""
    record = stored.record
    if record is None or record.format != cls.__event__.format or record.checksum != _compute_checksum(stored):
        return None
    return None if get_encrypted_fields(cls) or (prefix and prefix.converter) else record


def _convert(stored: StoredEvent, cls: type[Event]) -> Event:
    if stored.avro is not None:
        codec = avro.codec(cls)
        return codec.decode(stored.avro, None if stored.schema == codec.schema else Converter(stored.schema))
    if stored.version < cls.__event__.version:
        try:
            return json_format.convert(cls, stored.data)
        except EventDataError as error:
            event = json_format.convert_older(cls, stored.data)
            _warn_of_former_field(cls, error.field)
            return event
    return json_format.convert(cls, stored.data)


@functools.lru_cache(maxsize=1024)
def _warn_of_former_field(cls: type[Event], field: str) -> None:
    structlog.get_logger().warning(
        "stored events of an older version are built with the current class; they lose the fields that it has removed",
        action="outbox.upgraded",
        type=cls.__event__.type,
        field=field,
    )


def to_text(value: msgspec.Struct) -> str:
    """Returns JSON with only printable ASCII, which each database and character set stores unchanged."""
    return json.dumps(msgspec.to_builtins(value), separators=(",", ":"))
