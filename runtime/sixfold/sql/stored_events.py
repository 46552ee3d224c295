"""The form of an event in the user's database: JSON that an operator can read and correct."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from typing import Any

import msgspec

from sixfold import errors, publisher
from sixfold_events import Event, Tombstone, avro, cloudevents, json_format, models
from sixfold_events.errors import EventDataError
from sixfold_events.event import get_encrypted_fields, require_event


class StoredEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event, or the deletion of a key."""

    type: str
    version: int
    data: Any = None
    deleted_key: str | None = None
    avro: bytes | None = None
    """In place of `data`, for values that JSON cannot hold, such as NaN."""
    schema: Any = None
    """Of `avro`."""
    topic: str = ""
    """Empty if an earlier version of Sixfold has stored the event."""


def store(event: Any) -> StoredEvent:
    """Raises EventDefinitionError, and EventDataError if the event could not be published unchanged later.

    Raises DeclarationError for an event with an encrypted field: a transaction cannot wait for keys.
    """
    if isinstance(event, Tombstone):
        return StoredEvent(
            event.__event__.type, event.__event__.version, deleted_key=event.key, topic=event.__event__.topic
        )
    cls: type[Event] = type(require_event(event))
    declaration = cls.__event__
    if encrypted := get_encrypted_fields(cls):
        raise errors.DeclarationError(
            f"an outbox or an inbox would hold the encrypted field {cls.__name__}.{next(iter(encrypted))} as plaintext; "
            f"use an event without this field, and let a function without an inbox emit {cls.__name__} for it"
        )
    expected = _encode(event)
    with contextlib.suppress(ValueError, TypeError):
        encoded = msgspec.json.encode(models.to_json_data(event))
        stored = StoredEvent(
            declaration.type, declaration.version, msgspec.json.decode(encoded), topic=declaration.topic
        )
        loaded = load(stored, [cls])
        if loaded == event or _encode(loaded) == expected:  # a time in a repeated hour equals no other
            return stored
    if declaration.format != "avro":
        raise EventDataError(
            f"expected a {declaration.type} that JSON keeps unchanged, found a value of the wrong type, or one like NaN"
        )
    codec = avro.codec(cls)
    return StoredEvent(
        declaration.type, declaration.version, avro=codec.encode(event), schema=codec.schema, topic=declaration.topic
    )


def load(stored: StoredEvent, classes: Iterable[type[Event]]) -> Event | Tombstone:
    """Raises DecodeError unless one of `classes` has the event's type, its topic, its version and all its fields."""
    name = f"version {stored.version} of {stored.type}"
    by_topic: dict[str, type[Event]] = {}
    for cls in classes:
        if (cls.__event__.type, cls.__event__.version) == (stored.type, stored.version):
            by_topic.setdefault(cls.__event__.topic, cls)
    if not by_topic:
        raise EventDataError(f"{name} is not declared here; add its class")
    topics = ", ".join(sorted(by_topic))
    if not stored.topic and len(by_topic) > 1:
        raise EventDataError(f'{name} has classes for the topics {topics}; add one as "topic" to the stored JSON')
    topic = stored.topic or next(iter(by_topic))
    if topic not in by_topic:
        raise EventDataError(
            f"expected a class of {name} for the topic {topic}, found one for {topics}; add that class, or change "
            '"topic" in the stored JSON'
        )
    return _convert(stored, by_topic[topic])


def _encode(event: Any) -> object:
    """Returns what the topic would get. Raises EventDataError."""
    return publisher.to_record(event, cloudevents.Attributes(id="0", type=event.__event__.type, source="/")).value


def _convert(stored: StoredEvent, cls: type[Event]) -> Event | Tombstone:
    if stored.deleted_key is not None:
        return Tombstone(cls, stored.deleted_key)
    if stored.avro is None:
        return json_format.convert(cls, stored.data)
    codec = avro.codec(cls)
    foreign = codec.resolve_schemas(None if stored.schema == codec.schema else stored.schema)
    return codec.decode(stored.avro, foreign)


def to_text(value: msgspec.Struct) -> str:
    """Returns JSON with only printable ASCII, which each database and character set stores unchanged."""
    return json.dumps(msgspec.to_builtins(value), separators=(",", ":"))
