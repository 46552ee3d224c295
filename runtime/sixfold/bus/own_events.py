"""Stops a reader at one of Sixfold's own events that another version has written, and that it cannot decode.

To skip such an event could lose a revoked key or a step of a run. Other invalid records must not stop a service.
So a record stops its reader only if all of this is true:

- Its topic belongs to Sixfold, and is not one to which each application may write.
- It is Avro, and its binding shows that Sixfold has written exactly this value to this topic.
- It has a type, a schema or a symbol that this version lacks.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from pathlib import Path

import msgspec
import structlog

import sixfold_events
from sixfold import errors
from sixfold.bus import binding
from sixfold.bus.base import Record
from sixfold_events import DecodeError, Event
from sixfold_events.formats import avro
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

SCHEMAS = Path(sixfold_events.__file__).parent / "schemas"
SHARED_TOPICS = frozenset({"kms.requests", "system.processes", "system.replies", "system.schedule", "system.schemas"})
"""Released code writes to these without a permission, and can forge a binding."""
_MODULES = ("sixfold_events.", "sixfold.workflows.")
_SYMBOL_ERRORS = ("Invalid enum value ", "Invalid value ")
"""How msgspec reports an unknown member of an Enum or Literal, and an unknown tag of a union."""
_REASON_CHARS_MAX = 300


class UnknownFormatError(errors.DeclarationError):
    """Another version of Sixfold has written an event or a row that this one cannot read. The reader must stop."""

    @classmethod
    def at(cls, location: str, description: str) -> UnknownFormatError:
        """Creates the error for the data at `location`."""
        return cls(
            f"{location}: expected data that this version of Sixfold can read, found {description[:_REASON_CHARS_MAX]}. "
            "Nothing was skipped; run the version of Sixfold that wrote it, or a later one"
        )


class UnknownSymbolError(DecodeError):
    """A text field of an event names a kind of data that this version lacks."""


def list_topics(classes: Iterable[type[Event]]) -> set[str]:
    """Returns the topics of those `classes` that belong to Sixfold."""
    return {
        cls.__event__.topic for cls in classes if cls.__module__.startswith(_MODULES) and not cls.__event__.is_plain
    }


def is_own_topic(topic: str) -> bool:
    """Whether `topic` is that of one of Sixfold's event classes that this process has imported."""
    classes = Event.__subclasses__()
    for cls in classes:
        classes += cls.__subclasses__()
    return topic in list_topics(cls for cls in classes if hasattr(cls, "__event__"))


def try_decode(registry: TypeRegistry, record: Record) -> Event | None:
    """Decodes a record of one of Sixfold's topics; None if it is no valid event. Raises UnknownFormatError."""
    try:
        return registry.decode(record.value, record.headers)
    except ValueError as error:
        check_skippable(registry, record, error)
        return None


def check_skippable(registry: TypeRegistry, record: Record, error: Exception | None = None) -> None:
    """Raises UnknownFormatError if a reader must not skip this record of one of Sixfold's topics.

    `error` is why it cannot be used; None if the reader does not consume its type.
    """
    if unknown := describe_unknown(registry, record, error):
        failure = UnknownFormatError.at(f"{record.topic}:{record.partition}:{record.offset}", unknown)
        # Some readers are background tasks, whose users see only a timeout.
        structlog.get_logger().error(
            "an event needs another version", action="read.unknown_format", reason=str(failure)
        )
        raise failure from error


def describe_unknown(registry: TypeRegistry, record: Record, error: Exception | None) -> str:
    """Names the part of `record` that this version lacks; empty if a reader may skip the record."""
    is_avro = cloudevents.get_content_type(record.headers).endswith(b"avro")
    if record.topic in SHARED_TOPICS or not is_avro or not binding.is_original(record):
        return ""
    try:
        schema_id = avro.read_schema_id(record.value or b"", record.headers).identifier
    except DecodeError:
        return ""
    event_type = cloudevents.parse_attributes(record.headers).type
    cls = registry.get_class(event_type)
    if cls is None:  # a process may have loaded only the types that it uses
        return "" if event_type in list_installed_types() else f"the unknown event type {event_type!r}"
    if error is None or not list_topics([cls]):
        return ""
    for cause in filter(_is_unknown_symbol, (error, error.__cause__, error.__context__)):
        return f"an unknown value in {event_type} ({cause})"
    if isinstance(error, DecodeError) and schema_id != avro.codec(cls).id:
        return f"{event_type} with the schema {schema_id}"
    return ""


def _is_unknown_symbol(error: BaseException | None) -> bool:
    if isinstance(error, msgspec.ValidationError):
        return str(error).startswith(_SYMBOL_ERRORS)
    return isinstance(error, UnknownSymbolError)


@functools.cache
def list_installed_types() -> frozenset[str]:
    """Returns the event types of all services, also of those whose extra is not installed."""
    return frozenset(path.name for path in SCHEMAS.iterdir())
