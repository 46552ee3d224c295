"""Event types of Sixfold with their Avro schemas and samples. Imports no other Sixfold package."""

from sixfold_events.classes.event import (
    AnyEvent,
    Declaration,
    EncryptedValue,
    Event,
    EventDefinitionError,
    Field,
    Tombstone,
    is_event,
    is_event_class,
)
from sixfold_events.errors import DecodeError
from sixfold_events.model_events import event_type

__all__ = [
    "AnyEvent",
    "Declaration",
    "DecodeError",
    "EncryptedValue",
    "Event",
    "EventDefinitionError",
    "Field",
    "Tombstone",
    "event_type",
    "is_event",
    "is_event_class",
]
