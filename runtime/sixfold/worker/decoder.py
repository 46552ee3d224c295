"""Decides which records of a topic are events of a function, and decodes them.

The event type is checked first, which is cheap, then the value is decoded (`type_registry.py`).

=======================================================  ==============================================
event type of the record                                 result
=======================================================  ==============================================
a type of the function's `on`                            the event; `DecodeError` if its value is invalid
the same, but no pattern of `filter` matches             `SkipReason.FILTER`
another type that this process knows                     `SkipReason.OTHER_TYPE`: several types share the topic
unknown, on a topic with several known types             `SkipReason.UNKNOWN_TYPE`: a newer producer added a type
unknown, on a topic with one known type                  `DecodeError`
=======================================================  ==============================================

Its type is the CloudEvents attribute `type`. Records of producers that do not use CloudEvents have none. They are of
the one known type of their topic. If there are several, the name of the Avro record decides: `OrderPlaced` for the
class `OrderPlaced`. In Protobuf, the position of the message in its `.proto` file decides. The same holds
if another program has copied the attribute from another record (`bus/binding.py`).

A tombstone (a record without a value) marks a key as deleted. Functions with `tombstones=True` get a `Tombstone`,
others skip it (`SkipReason.TOMBSTONE`).
"""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec

from sixfold.bus import binding, own_events
from sixfold.bus.base import Record
from sixfold.declaration import filters
from sixfold.declaration.functions import BY_KEY_SUFFIX, AnyFunction
from sixfold.telemetry.skipped_records import SkipReason
from sixfold.topics import filter_user_types
from sixfold_events import DecodeError, Event, Tombstone, avro, cloudevents, json_format, protobuf_format
from sixfold_events.type_registry import TypeRegistry, UnknownSchemaError
from sixfold_events.types.system import ScheduleFired

_TYPE_INDEX = 2
"""Position of `ce_type` in headers written by Sixfold (cloudevents.to_headers). Others' headers are searched."""
_STRUCTURED_MARK = b'"specversion"'
"""A value without it is no whole CloudEvent in JSON, so its content type need not be read."""


class EventDecoder:
    """Decodes records into the events that a function handles, or tells why a record is skipped."""

    def __init__(self, function: AnyFunction, registry: TypeRegistry) -> None:
        self._function = function
        self._registry = registry
        self._classes = {cls.__event__.type.encode(): cls for cls in function.on}
        self._known_types = {name.encode() for name in registry.classes}
        self._own_topics = own_events.list_topics(function.on)
        by_topic: dict[str, set[str]] = {topic: set() for topic in function.topics}
        for cls in (*registry.classes.values(), *function.on):
            if cls.__event__.topic in by_topic:
                by_topic[cls.__event__.topic].add(cls.__event__.type)
        self._filter = filters.Filter(function.filter) if function.filter else None
        self._filtered_classes = function.filtered_classes
        takes_all = self._filter is None and ScheduleFired not in function.on
        self._codecs: dict[bytes, avro.Codec | json_format.JsonCodec] = {
            name: avro.codec(cls) if cls.__event__.format == "avro" else json_format.codec(cls)
            for name, cls in self._classes.items()
            if takes_all and cls.__event__.format in ("avro", "json")
        }
        """Codecs by type, if the handler takes every event of these types."""
        self._single_type_by_topic = {
            topic: next(iter(types)).encode() for topic, types in by_topic.items() if len(types) == 1
        }
        """The type of topics with one known type."""
        own_types = [name for name, cls in self._classes.items() if cls is not ScheduleFired]
        self._only_type = own_types[0] if len(own_types) == 1 else b""
        """The type of records without one in topics that only match a pattern."""
        self._topics = by_topic

    def decode(self, record: Record) -> Event | Tombstone | SkipReason:
        """Decodes `record` and returns its event, or the reason why the worker skips the record. Raises DecodeError."""
        value = record.value
        if value is None:
            return self._decode_tombstone(record)
        name = get_event_type(record) if record.headers else self._single_type_by_topic.get(record.topic)
        name = name or self._infer_type(record, value)
        codec = self._codecs.get(name)
        if codec is not None and value.startswith(codec.prefix) and value.find(_STRUCTURED_MARK) < 0:
            return codec.decode_current(value)  # same result as `decode_as`, but faster
        cls = self._classes.get(name)
        if cls is not None:
            return self._decode_or_skip(cls, record, value)
        self._reject_copy(record, name)
        if name in self._known_types or self._is_service_type(record.topic, name):
            return SkipReason.OTHER_TYPE
        if name and record.topic not in self._single_type_by_topic:
            return SkipReason.UNKNOWN_TYPE
        of_topic = [event_class for event_class in self._function.on if event_class.__event__.topic == record.topic]
        expected = ", ".join(event_class.__event__.type for event_class in of_topic or self._function.on)
        actual = (
            f"the unknown type {name.decode(errors='replace')!r}"
            if name
            else (
                "a record without the header ce_type, which producers must set because the topic has several event types; "
                "a header that was copied from another record does not count"
            )
        )
        raise DecodeError(f"{self._function.name}: expected an event of {expected} on {record.topic}, found {actual}")

    def _is_service_type(self, topic: str, event_type: bytes) -> bool:
        """Without the services, the registry lacks the other types of their topics."""
        return topic in self._own_topics and event_type.decode(errors="replace") in own_events.list_installed_types()

    def _reject_copy(self, record: Record, event_type: bytes) -> None:
        """Raises DecodeError if another version has copied `record`. If that version returns, it cannot copy it again."""
        if record.topic == self._function.by_key_topic:
            raise DecodeError(
                f"{self._function.name}: expected a type of key_by=, found a copy of "
                f"{event_type.decode(errors='replace')}, which another version consumes; redrive it if that version returns"
            )

    def _decode_tombstone(self, record: Record) -> Tombstone | SkipReason:
        if not self._function.tombstones or record.key is None:
            return SkipReason.TOMBSTONE
        if name := get_event_type(record) or self._get_hinted_type(record):
            cls = self._classes.get(name)
            if cls is None:
                self._reject_copy(record, name)
                return SkipReason.OTHER_TYPE if name in self._known_types else SkipReason.UNKNOWN_TYPE
        else:
            types = self._topics.get(record.topic) or ()
            cls = next(
                (event_class for event_class in self._function.on if event_class.__event__.type in types),
                self._function.on[0],
            )
        if self._filter is not None and not self._filter.admits(record, lambda: None):
            return SkipReason.FILTER
        return Tombstone(cls, record.key.decode(errors="surrogateescape"))

    def _infer_type(self, record: Record, value: bytes) -> bytes:
        """The event type of a record without the header `ce_type`; empty if it is unknown. Raises DecodeError."""
        if record.headers and (event := cloudevents.parse_structured(value, record.headers)) is not None:
            return event.type.encode()
        if record.topic in self._single_type_by_topic:
            return self._single_type_by_topic[record.topic]
        if record.headers and (hinted := self._get_hinted_type(record)):
            return hinted
        types = self._topics.get(record.topic)
        if not types:
            return self._only_type
        if value[:1] == b"{":
            return b""
        classes = {**self._registry.classes, **{cls.__event__.type: cls for cls in self._function.on}}
        if any(classes[event_type].__event__.format == "protobuf" for event_type in types):
            cls = protobuf_format.find_class((classes[event_type] for event_type in types), value, record.headers)
            return b"" if cls is None else cls.__event__.type.encode()
        name = self._registry.record_name(value, record.headers)
        return next(
            (event_type.encode() for event_type in types if classes[event_type].__name__ == name), name.encode()
        )

    def _get_hinted_type(self, record: Record) -> bytes:
        """The type that a copied value had in its first topic, if this topic can have that type; otherwise empty."""
        hint = binding.get_type_hint(record)
        name = hint.encode()
        if types := self._topics.get(record.topic):
            return name if hint in types else b""
        return name if name in self._known_types or name in self._classes else b""

    def _decode_or_skip(self, cls: type[Event], record: Record, value: bytes) -> Event | SkipReason:
        """Decodes a record's event. Returns a `SkipReason` instead if the function must skip the event.

        An event is skipped if the function's filter rejects it, or if it is a schedule event for another function.
        """
        decoded: list[Event] = []

        def decode() -> Event:
            if not decoded:
                decoded.append(self._registry.decode_as(cls, value, record.headers))
            return decoded[0]

        if cls is ScheduleFired:
            tick = decode()
            is_own_schedule = isinstance(tick, ScheduleFired) and tick.function == self._function.name
            return tick if is_own_schedule else SkipReason.OTHER_TYPE
        if self._filter is not None and cls in self._filtered_classes and not self._filter.admits(record, decode):
            return SkipReason.FILTER
        return decode()


class KeyByDecoder:
    """The decoder for functions with `key_by=`: it takes those types only from the topic `NAME.by-key`.

    The function may also read their own topics, for other types. Its filter was applied to the originals of the copies.
    """

    def __init__(self, function: AnyFunction, registry: TypeRegistry) -> None:
        direct_types = tuple(cls for cls in function.on if cls not in function.key_by)
        self._direct_topics = {cls.__event__.topic for cls in direct_types}
        self._copied_topics = {cls.__event__.topic for cls in function.key_by}
        self._direct = EventDecoder(dataclasses.replace(function, on=direct_types), registry)
        copied = dataclasses.replace(function, on=tuple(function.key_by), key_by={}, filter=())
        self._copies = EventDecoder(copied, registry)

    def decode(self, record: Record) -> Event | Tombstone | SkipReason:
        """Decodes `record` as `EventDecoder.decode` does."""
        # Not by the function's name: a shadow run reads the copies for a function with another name.
        # A dead letter from before `sixfold grow` returns with its original topic.
        is_copied = record.topic.endswith(BY_KEY_SUFFIX) or record.topic in self._copied_topics
        is_copy = is_copied and record.topic not in self._direct_topics
        return (self._copies if is_copy else self._direct).decode(record)


class OwnEventDecoder:
    """The decoder for functions that consume Sixfold's own events. It stops at those that need another version."""

    def __init__(self, function: AnyFunction, registry: TypeRegistry, decoder: EventDecoder | KeyByDecoder) -> None:
        self._registry = registry
        self._decoder = decoder
        self._topics = own_events.list_topics(function.on)
        self._announced_topics = own_events.list_topics(filter_user_types(function.on))
        """Those of workflows. Their schemas are looked up as those of users are."""

    def decode(self, record: Record) -> Event | Tombstone | SkipReason:
        """Decodes `record` as `EventDecoder.decode` does. Also raises UnknownFormatError."""
        try:
            event = self._decoder.decode(record)
        except DecodeError as error:
            needs_lookup = isinstance(error, UnknownSchemaError) and record.topic in self._announced_topics
            if record.topic in self._topics and not needs_lookup:
                own_events.check_skippable(self._registry, record, error)
            raise
        if event is SkipReason.UNKNOWN_TYPE and record.topic in self._topics:
            own_events.check_skippable(self._registry, record)
        return event


class RawDecoder:
    """The decoder for functions that take raw records: it only applies the function's filter.

    Tombstones are passed on, too. The filter sees a value as JSON if it is valid JSON, otherwise as text.
    """

    def __init__(self, function: AnyFunction) -> None:
        self._filter = filters.Filter(function.filter) if function.filter else None

    def decode(self, record: Record) -> Any:
        """Returns `record` unchanged, or `SkipReason.FILTER` if the function's filter rejects it."""
        if self._filter is None or self._filter.admits(record, lambda: _parse_json_or_text(record.value)):
            return record
        return SkipReason.FILTER


def create_decoder(
    function: AnyFunction, registry: TypeRegistry
) -> EventDecoder | KeyByDecoder | OwnEventDecoder | RawDecoder:
    """Returns the decoder for the records of `function`."""
    if function.raw_topics:
        return RawDecoder(function)
    decoder = KeyByDecoder(function, registry) if function.key_by else EventDecoder(function, registry)
    return OwnEventDecoder(function, registry, decoder) if own_events.list_topics(function.on) else decoder


def _parse_json_or_text(value: bytes | None) -> Any:
    if value is None:
        return None
    try:
        return msgspec.json.decode(value)
    except (msgspec.DecodeError, RecursionError):
        return value.decode(errors="replace")


def get_event_type(record: Record) -> bytes:
    """Returns the event type in the record's CloudEvents header `ce_type`; empty if the header is missing."""
    headers = record.headers
    if len(headers) > _TYPE_INDEX and headers[_TYPE_INDEX][0] == "ce_type":
        return headers[_TYPE_INDEX][1] or b""
    for name, data in headers:
        if name == "ce_type":
            return data or b""
    return b""
