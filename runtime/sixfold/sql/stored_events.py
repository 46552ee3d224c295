"""The form of an event in the user's database: JSON that an operator can read and correct."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

import msgspec

from sixfold import publisher
from sixfold_events import Event, Tombstone, cloudevents, json_format, models
from sixfold_events.errors import EventDataError
from sixfold_events.event import get_encrypted_fields, require_event


class StoredEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event, or the deletion of a key."""

    type: str
    version: int
    data: Any = None
    deleted_key: str | None = None


def store(event: Any) -> StoredEvent:
    """Raises EventDefinitionError, and EventDataError if the event could not be published unchanged later."""
    if isinstance(event, Tombstone):
        return StoredEvent(event.__event__.type, event.__event__.version, deleted_key=event.key)
    declaration = require_event(event).__event__
    if not get_encrypted_fields(type(event)):  # those are encoded after their encryption
        publisher.to_record(event, cloudevents.Attributes(id="0", type=declaration.type, source="/"))
    encoded = msgspec.json.encode(models.to_json_data(event))
    stored = StoredEvent(declaration.type, declaration.version, msgspec.json.decode(encoded))
    if load(stored, [type(event)]) != event:
        raise EventDataError(f"expected a {declaration.type} that JSON keeps unchanged, found a value such as NaN")
    return stored


def load(stored: StoredEvent, classes: Iterable[type[Event]]) -> Event | Tombstone:
    """Raises EventDataError unless one of `classes` has the event's type, its version and all its fields."""
    for cls in classes:
        if (cls.__event__.type, cls.__event__.version) == (stored.type, stored.version):
            is_deletion = stored.deleted_key is not None
            return Tombstone(cls, stored.deleted_key or "") if is_deletion else json_format.convert(cls, stored.data)
    raise EventDataError(f"version {stored.version} of {stored.type} is not declared here; add its class")


def to_text(value: msgspec.Struct) -> str:
    """Returns JSON with only printable ASCII, which each database and character set stores unchanged."""
    return json.dumps(msgspec.to_builtins(value), separators=(",", ":"))
