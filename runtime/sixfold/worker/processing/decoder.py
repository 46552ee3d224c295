"""Decides which records of a topic are events of a function, and decodes them.

It has three steps: select the class, decode the key (`keys.py`), and decode the value (`type_registry.py`). The topic
selects the candidate classes, and the CloudEvents attribute `type` one of them:

=======================================================  ==============================================
event type of the record                                 result
=======================================================  ==============================================
that of a candidate in the function's `on`               the event; `DecodeError` if its value is invalid
the same, but no pattern of `filter` matches             a `Skip`
another one, on a topic with several known types         a `Skip` with the name of that type
unknown, on a topic with one known type                  `DecodeError`
=======================================================  ==============================================

Records of producers that do not use CloudEvents have no type, and a type that was copied from another topic does not
count (`bus/binding.py`). Such a record is of the only candidate, unless its schema names another type. Among several, the
name of the Avro record or Protobuf message decides (without a registry, the message's position in its `.proto` file), or a
field of the JSON that is a different `Literal` in each class. The records of a topic without a class are read by `plain.Reader`.

A tombstone (a record without a value) marks a key as deleted. A function gets a `Tombstone` for a class with
`rows=True`, or if its handler is annotated with it. Otherwise `outcomes.judge_deletion` decides.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import msgspec
import structlog

from sixfold import errors, outcomes
from sixfold.bus import binding, own_events
from sixfold.bus.base import Record
from sixfold.declaration import filters, topic_patterns
from sixfold.declaration.functions import BY_KEY_SUFFIX, AnyFunction
from sixfold.declaration.key_by import DELETED_KEY_HEADER, TOPIC_HEADER, KeyByFunction
from sixfold.outcomes import Skip
from sixfold.topics import filter_user_types
from sixfold_events import DecodeError, Event, Tombstone
from sixfold_events.classes import models, unset_fields
from sixfold_events.classes.event import get_key
from sixfold_events.errors import EventDataError, OtherTypeError
from sixfold_events.formats import avro, debezium, discriminator, json_format, protobuf_format
from sixfold_events.records import cloudevents, keys, plain
from sixfold_events.records.type_registry import TypeRegistry, UnknownSchemaError, has_record_name
from sixfold_events.types.system import ScheduleFired

_TYPE_INDEX = 2
"""Position of `ce_type` in headers written by Sixfold (cloudevents.to_headers). Others' headers are searched."""
_JSON_NULL = b"null"
"""A deletion behind Debezium's `ExtractNewRecordState`."""


class Decoder(Protocol):
    def decode(self, record: Record) -> Any:
        """Returns the event of `record`, or a `Skip`. Raises DecodeError."""


class EventDecoder:
    """Decodes records into the events that a function handles, or tells why a record is skipped."""

    def __init__(self, function: AnyFunction, registry: TypeRegistry) -> None:
        self._function = function
        self._registry = registry
        self._classes = {cls.__event__.type.encode(): cls for cls in function.on}
        self._known_types = {name.encode() for name in registry.classes} | self._classes.keys()
        self._own_topics = own_events.list_topics(function.on)
        self._candidates: dict[str, dict[bytes, type[Event]]] = {}
        """The known classes of each declared topic, by type."""
        self._consumed: dict[str, dict[bytes, type[Event]]] = {}
        """Those that the function consumes."""
        self._untyped_candidates: dict[str, Sequence[type[Event]]] = {}
        """Those that a record without a type can have."""
        for topic in dict.fromkeys(
            cls.__event__.topic for cls in function.on if cls.__event__.topic in function.topics
        ):
            self._consumed[topic] = _index_by_type(cls for cls in function.on if cls.__event__.topic == topic)
            self._candidates[topic] = _index_by_type(registry.list_topic_classes(topic)) | self._consumed[topic]
            # A class of rows and one of their envelopes are two views of the same records.
            has_rows = any(cls.__event__.rows for cls in self._consumed[topic].values())
            self._untyped_candidates[topic] = [
                cls
                for cls in self._candidates[topic].values()
                if cls in function.on or not (has_rows or cls.__event__.rows)
            ]
        self._filter = filters.Filter(function.filter) if function.filter else None
        self._classes_by_prefix: dict[tuple[str, bytes], type[Event]] = {}
        self._filtered_classes = function.filtered_classes
        self._deletable_classes = set(function.filtered_classes if function.tombstones else function.row_classes)
        self._envelopes = {cls for cls in function.on if debezium.is_envelope(models.list_field_names(cls))}
        self._reads_whole_cloudevents = any(map(cloudevents.is_envelope, function.on))
        special_classes = {
            ScheduleFired,
            *self._deletable_classes,
            *self._envelopes,
            *filter(unset_fields.can_be_unset, function.on),
        }
        self._codecs: dict[type[Event], avro.Codec | json_format.JsonCodec] = {
            cls: avro.codec(cls) if cls.__event__.format == "avro" else json_format.codec(cls)
            for cls in function.on
            if self._filter is None and cls not in special_classes and cls.__event__.format in ("avro", "json")
        }
        """The codecs of the classes whose values only need to be decoded."""
        self._avro_readers: dict[tuple[str, cloudevents.Header, bytes], Callable[[bytes], Event]] = {
            (topic, ("ce_type", name), codec.prefix): codec.decode_current
            for topic, classes in {function.by_key_topic: self._classes, **self._consumed}.items()
            for name, cls in classes.items()
            if isinstance(codec := self._codecs.get(cls), avro.Codec)
        }
        """The same for Avro as Sixfold writes it: by the topic, the header with the type, and the schema id."""

    def decode(self, record: Record) -> Event | Tombstone | Skip:
        """Decodes `record` and returns its event, or the reason why the worker skips the record. Raises DecodeError."""
        if record.defect:
            raise DecodeError(record.defect)
        value = record.value
        if value is not None and len(record.headers) > _TYPE_INDEX:
            read = self._avro_readers.get((record.topic, record.headers[_TYPE_INDEX], value[: avro.PREFIX_BYTES]))
            if read is not None:
                return read(value)
        may_be_structured = value is not None and value.find(cloudevents.STRUCTURED_MARK) >= 0
        if record.headers or value is None or may_be_structured:
            name = get_event_type(record)
            cls = self._consumed.get(record.topic, self._classes).get(name) or self._select_class(record, name)
        else:
            prefix = b"{" if value.startswith(b"{") else value[: avro.PREFIX_BYTES]
            cls = self._classes_by_prefix.get((record.topic, prefix)) or self._select_by_prefix(record, prefix)
        if not isinstance(cls, type):
            return cls
        if cls in self._deletable_classes:
            return self._decode_change(cls, record)
        if value is None:
            return _judge_deletion(self._function, self._filter, cls, record)
        codec = self._codecs.get(cls)
        try:
            if codec is not None and value.startswith(codec.prefix) and not may_be_structured:
                return codec.decode_current(value)  # same result as `decode_as`, but faster
            return self._decode_or_skip(cls, record, value)
        except EventDataError:
            if self._is_filtered_json(record, value):
                return outcomes.FILTERED
            raise

    def _is_filtered_json(self, record: Record, value: bytes) -> bool:
        """Whether the filter rejects JSON that does not fit the only class of its topic, and does not say that it is one."""
        if self._filter is None or not value.startswith(b"{") or get_event_type(record):
            return False
        return not self._filter.admits(record, lambda: json_format.parse(value))

    def _select_by_prefix(self, record: Record, prefix: bytes) -> type[Event] | Skip:
        """Selects the class of a record without headers. Remembers it if `prefix`, a brace or a schema id, decides."""
        indexed_prefix = (record.value or b"")[: avro.PREFIX_BYTES + 1]
        if cached_class := self._classes_by_prefix.get((record.topic, indexed_prefix)):
            return cached_class
        cls = self._select_class(record, b"")
        is_first_message = prefix[:1] == b"\0" and indexed_prefix == prefix + b"\0"
        if isinstance(cls, type) and cls.__event__.format == "protobuf" and is_first_message:
            self._classes_by_prefix[record.topic, indexed_prefix] = cls
        is_only_class = len(self._untyped_candidates.get(record.topic, self._filtered_classes)) == 1
        is_single_type = prefix[:1] == b"\0" and not self._registry.has_union(prefix, record.topic)
        if isinstance(cls, type) and (
            (prefix == b"{" and is_only_class) or (is_single_type and cls.__event__.format == "avro")
        ):
            self._classes_by_prefix[record.topic, prefix] = cls
        return cls

    def _select_class(self, record: Record, name: bytes) -> type[Event] | Skip:
        """Selects the class of a record whose header `ce_type`, `name`, names no consumed class of its topic."""
        if record.value and not name and not self._reads_whole_cloudevents:
            event = cloudevents.parse_structured(record.value, record.headers)
            name = b"" if event is None else event.type.encode()
        candidates = self._candidates.get(record.topic, {})
        if not name or self._is_type_of_other_topic(record, name, candidates):
            return self._infer_class(record, candidates)

        cls = candidates.get(name) or self._classes.get(name)
        if cls is not None and cls in self._function.on:
            return cls
        self._reject_copy(record, name)
        if self._is_known_type(record.topic, name) or len(candidates) != 1:
            return outcomes.skip_other_type(name)
        if record.value is None:
            return self._infer_class(record, candidates)
        raise self._type_error(record, f"the unknown type {name.decode(errors='replace')!r}")

    def _is_type_of_other_topic(self, record: Record, name: bytes, candidates: Mapping[bytes, type[Event]]) -> bool:
        """Whether another program has copied the type `name` to this topic."""
        is_misplaced = bool(candidates) and name not in candidates and name in self._known_types
        return is_misplaced and record.topic not in self._own_topics and not binding.is_bound(record)

    def _infer_class(self, record: Record, candidates: Mapping[bytes, type[Event]]) -> type[Event] | Skip:
        """Selects the class of a record without a type. A topic that only matches a pattern has no `candidates`."""
        classes = self._untyped_candidates.get(record.topic, self._filtered_classes)
        value = record.value
        hint = binding.get_type_hint(record).encode() if record.headers else b""
        if hint in (candidates or self._known_types):
            cls = candidates.get(hint) or self._classes.get(hint)
        elif value is None or value == _JSON_NULL:
            cls = next((cls for cls in self._function.on if cls in classes), None)
        elif len(classes) == 1:
            (cls,) = classes
            may_be_avro = value[:1] != b"{" or record.headers
            if may_be_avro and self._registry.is_other_record(cls, value, record.headers, record.topic):
                cls = None
        else:
            try:
                cls = self._find_by_schema(record, value, classes)
            except OtherTypeError as error:
                return outcomes.skip_other_type(error.name)
        if cls is not None:
            return cls if cls in self._function.on else outcomes.skip_other_type(cls.__event__.type)
        if hint in (candidates or self._known_types):
            return outcomes.skip_other_type(hint)
        if value is None or value == _JSON_NULL:  # of the schedule's topic
            return outcomes.DELETION
        return outcomes.skip_other_type(self._registry.name_type(classes[0], value, record.headers, record.topic))

    def _find_by_schema(self, record: Record, value: bytes, classes: Sequence[type[Event]]) -> type[Event] | None:
        if value[:1] != b"{" and record.topic in self._candidates:
            if not any(cls.__event__.format == "protobuf" for cls in classes):
                name = self._registry.record_name(value, record.headers, f"{record.topic}-value")
                return next((cls for cls in classes if has_record_name(cls, name)), None)
            matches = self._registry.match_message(classes, value, record.headers, record.topic)
            if matches is not None and len(matches) <= 1:
                return next(iter(matches), None)
            cls: type[Event] | None = protobuf_format.find_class(matches or classes, value, record.headers)
            if cls is not None:
                return cls
        if value[:1] == b"{" and (field := _find_discriminator(tuple(classes))):
            selected: type[Event] = field.select(json_format.parse(value))
            return selected
        raise self._type_error(
            record,
            "a record without the header ce_type. The topic has several event types, so give each class a field that is "
            "a different Literal, or let producers set the header; one that was copied from another record does not count",
        )

    def _type_error(self, record: Record, actual: str) -> DecodeError:
        expected = b", ".join(self._consumed.get(record.topic, self._classes)).decode()
        return DecodeError(f"{self._function.name}: expected an event of {expected} on {record.topic}, found {actual}")

    def _is_known_type(self, topic: str, event_type: bytes) -> bool:
        """Without the services, the registry lacks the other types of their topics."""
        if event_type in self._known_types:
            return True
        return topic in self._own_topics and event_type.decode(errors="replace") in own_events.list_installed_types()

    def _reject_copy(self, record: Record, event_type: bytes) -> None:
        """Raises DecodeError if another version has copied `record`. If that version returns, it cannot copy it again."""
        if record.topic == self._function.by_key_topic:
            raise DecodeError(
                f"{self._function.name}: expected a type of key_by=, found a copy of "
                f"{event_type.decode(errors='replace')}, which another version consumes; redrive it if that version returns"
            )

    def _decode_change(self, cls: type[Event], record: Record) -> Event | Tombstone | Skip:
        """Decodes a record of a class whose deletions the function gets."""
        event = self._decode_unless_deleted(cls, record)
        if isinstance(event, Skip):
            return event
        if record.topic.endswith(BY_KEY_SUFFIX):
            key = dict(record.headers).get(DELETED_KEY_HEADER, record.key)
        else:
            key = self._decode_key(cls, record, event)
        if event is not None:
            return event
        if key is None:
            return _judge_deletion(self._function, self._filter, cls, record)
        if self._filter is not None and not self._filter.admits_deletion(record):
            return outcomes.FILTERED
        return Tombstone(cls, key.decode(errors="surrogateescape"))

    def _decode_unless_deleted(self, cls: type[Event], record: Record) -> Event | Skip | None:
        if record.value is None or record.value == _JSON_NULL:
            return None
        if not cls.__event__.rows:
            return self._decode_or_skip(cls, record, record.value)
        datum, converter = self._registry.parse(cls, record.value, record.headers, _get_source_topic(record))
        if record.offset == 0 and debezium.is_empty_snapshot(datum):
            return outcomes.skip_other_type("(end of an empty snapshot)")
        if record.offset > 0 and debezium.is_snapshot_start(datum) and not record.topic.endswith(BY_KEY_SUFFIX):
            raise DecodeError(
                "expected a change, found the start of another snapshot. Rows that were deleted before it have no record, "
                "so they would stay. Publish a snapshot to a new topic, and read that under a new name="
            )
        return debezium.read_row(cls, datum, converter)

    def _decode_key(self, cls: type[Event], record: Record, event: Event | None) -> bytes | None:
        """Returns the text of the record's key. It must be that of `event`, or its tombstone would delete another key."""
        declaration = cls.__event__
        if record.key is None and declaration.rows:
            raise DecodeError(f"expected a row with a key, found none; give the table of {record.topic} a primary key")
        if record.key is None or declaration.key is None:
            return record.key
        if not declaration.has_record_key and binding.is_bound(record) and not record.key.startswith(b"\0"):
            return record.key
        key = keys.decode_key(cls, record.key, self._registry, record.headers, record.topic)
        if event is not None and get_key(event) not in (key, None):
            raise DecodeError(
                f"expected the value of {declaration.key!r} as the record's key, found {key[:100]!r}, so a tombstone would "
                f"delete another key; give {cls.__name__} the fields of the record's key as key="
            )
        return key

    def _decode_or_skip(self, cls: type[Event], record: Record, value: bytes) -> Event | Skip:
        """Decodes a record's event. Returns a `Skip` instead if the function must skip the event.

        An event is skipped if the function's filter rejects it, or if it is a schedule event for another function.
        """
        decoded: list[Event] = []

        def decode() -> Event:
            if not decoded:
                decoded.append(self._registry.decode_as(cls, value, record.headers, _get_source_topic(record)))
            return decoded[0]

        if cls is ScheduleFired:
            tick = decode()
            is_own_schedule = isinstance(tick, ScheduleFired) and tick.function == self._function.name
            return tick if is_own_schedule else outcomes.skip_other_type(cls.__event__.type)
        if self._filter is not None and cls in self._filtered_classes and not self._filter.admits(record, decode):
            return outcomes.FILTERED
        if cls in self._envelopes:
            self._check_envelope(decode(), record)
        return decode()

    def _check_envelope(self, change: Any, record: Record) -> None:
        """Stops the function at an update without the old row, which its handler would take for an insert."""
        if getattr(change.op, "value", change.op) == "u" and change.before is None:
            raise errors.DeclarationError(
                f"{self._function.name}: expected `before` in the update {record.topic}:{record.partition}:{record.offset}, "
                "found null. PostgreSQL sends it only after ALTER TABLE … REPLICA IDENTITY FULL. Or describe the row "
                f"with rows=True (docs/coming-from/debezium.md), or remove `before` from {type(change).__name__}"
            )


_find_discriminator = functools.cache(discriminator.find)


def _judge_deletion(
    function: AnyFunction, record_filter: filters.Filter | None, cls: type[Event], record: Record
) -> Skip:
    """Returns the outcome of a deletion of `cls` that the handler cannot take. Raises DeletionError."""
    if record_filter is not None and not record_filter.admits_deletion(record):
        return outcomes.FILTERED
    target = function.target if isinstance(function, KeyByFunction) else function
    # A workflow's table has its runs. Sixfold deletes its own events only to free their space.
    is_without_rows = target.extension is not None or own_events.list_topics([cls])
    tables = set() if is_without_rows else set(target.tables) - {spec.name for spec in target.windows}
    cure = "Annotate the event as `… | None`, delete the rows for None, and redrive this record"
    if record.key is None:
        cure = "Let its producer set the key; a handler whose event is `… | None` then gets it"
    elif target.is_regrouped(cls):
        cure += ". For key_by= to find them, give the class rows=True, or take the key from `lambda event, record:`"
    elif target.row_classes:
        cure += f". Beside a class of rows, also give {cls.__name__} compact=True"
    return outcomes.judge_deletion(record, tables, cure)


def _get_source_topic(record: Record) -> str:
    """Returns the topic whose subject has the record's schema. For a copy, that is the topic of its class."""
    return "" if record.topic.endswith(BY_KEY_SUFFIX) else record.topic


def _index_by_type(classes: Iterable[type[Event]]) -> dict[bytes, type[Event]]:
    return {cls.__event__.type.encode(): cls for cls in classes}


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

    def decode(self, record: Record) -> Event | Tombstone | Skip:
        """Decodes `record` as `EventDecoder.decode` does."""
        # Not by the function's name: a replay may read the copies for a function with another name.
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

    def decode(self, record: Record) -> Event | Tombstone | Skip:
        """Decodes `record` as `EventDecoder.decode` does. Also raises UnknownFormatError."""
        try:
            event = self._decoder.decode(record)
        except DecodeError as error:
            needs_lookup = isinstance(error, UnknownSchemaError) and record.topic in self._announced_topics
            if record.topic in self._topics and not needs_lookup:
                own_events.check_skippable(self._registry, record, error)
            raise
        if isinstance(event, Skip) and event.type_name and record.topic in self._topics:
            is_known = event.type_name in self._registry.classes or event.type_name in own_events.list_installed_types()
            if not is_known:
                own_events.check_skippable(self._registry, record)
        return event


class PlainDecoder:
    """The decoder for functions that read plain records. It passes the records of event classes to `typed_decoder`."""

    def __init__(self, function: AnyFunction, registry: TypeRegistry, typed_decoder: Decoder) -> None:
        self._function = function
        self._registry = registry
        self._typed_decoder = typed_decoder
        self._filter = filters.Filter(function.filter) if function.filter else None
        is_forwarded = bool(function.plain_outputs)
        self._readers = {
            cls.__event__.topic: plain.Reader(cls, is_forwarded=is_forwarded) for cls in function.plain_inputs
        }
        self._readers_by_topic: dict[str, plain.Reader | None] = {
            cls.__event__.topic: None for cls in function.on if not plain.is_plain(cls)
        }

    def decode(self, record: Record) -> Any:
        """Returns a `PlainEvent`, or else what `EventDecoder.decode` returns."""
        if record.defect:
            raise DecodeError(record.defect)
        is_copy = bool(self._function.key_by) and record.topic.endswith(BY_KEY_SUFFIX)
        reader = self._find_reader(self._get_copied_topic(record) if is_copy else record.topic)
        if reader is None:
            return self._typed_decoder.decode(record)
        value = record.value
        if value is None or (value == _JSON_NULL and plain.has_schemas(reader.cls)):
            return self._decode_deletion(reader.cls, record, is_copy=is_copy)
        if self._filter is not None and not is_copy and not self._is_admitted(self._filter, reader, record):
            return outcomes.FILTERED
        if reader.cls.hints == (str,) and value.startswith(b'"') and plain.is_json(value):
            _log_json_string(self._function.name)
        try:
            return reader.read(value, record.headers, self._registry)
        except OtherTypeError as error:
            return outcomes.skip_other_type(error.name)

    def decode_all(self, records: Sequence[Record]) -> Iterable[Any]:
        """Does the same as `decode` for records of one topic. It can fail for a record that `decode` accepts."""
        reader = self._readers_by_topic.get(records[0].topic)
        if reader is not None and self._filter is None:
            values = [b"" if record.defect else record.value or b"" for record in records]
            if events := reader.read_objects(values, [record.headers for record in records], self._registry):
                return events
        return map(self.decode, records)

    def _is_admitted(self, record_filter: filters.Filter, reader: plain.Reader, record: Record) -> bool:
        """Whether the record matches as it is, or with the conversions and defaults of its model. Raises DecodeError."""
        arguments = (record.value or _JSON_NULL, record.headers, self._registry)
        if record_filter.admits(record, lambda: reader.read_untyped(*arguments)):
            return True
        with contextlib.suppress(Exception):  # a record that the filter is meant to leave out need not fit the model
            return reader.has_models and record_filter.admits_model(record, lambda: reader.read(*arguments).value)
        return False

    def _decode_deletion(self, cls: type[Event], record: Record, *, is_copy: bool) -> Tombstone | Skip:
        key = dict(record.headers).get(DELETED_KEY_HEADER) if is_copy else record.key
        record_filter = None if is_copy else self._filter
        if key is None or not self._function.tombstones:
            return _judge_deletion(self._function, record_filter, cls, record)
        if record_filter is not None and not record_filter.admits_deletion(record):
            return outcomes.FILTERED
        return Tombstone(cls, key.decode(errors="surrogateescape"))

    def _get_copied_topic(self, record: Record) -> str:
        """An earlier version may have read the topic with an event class, whose copies name only their type."""
        if topic := dict(record.headers).get(TOPIC_HEADER):
            return topic.decode()
        only, *others = self._function.key_by
        return "" if others else only.__event__.topic

    def _find_reader(self, topic: str) -> plain.Reader | None:
        if topic not in self._readers_by_topic:
            matches = (reader for pattern, reader in self._readers.items() if topic_patterns.is_match(topic, pattern))
            reader = self._readers_by_topic[topic] = copy.copy(self._readers.get(topic) or next(matches, None))
            if reader is not None:
                reader.topic = topic
        return self._readers_by_topic[topic]


@functools.lru_cache(maxsize=1024)
def _log_json_string(function: str) -> None:
    structlog.get_logger().warning(
        "a record is a JSON string, and a parameter of the type str gets its quotes and escapes; to decode JSON, "
        "annotate the parameter as Any",
        action="decode.json_string",
        function=function,
    )


class RawDecoder:
    """The decoder for functions that take raw records: it only applies the function's filter.

    Tombstones are passed on, too. The filter sees a value as JSON if it is valid JSON, otherwise as text.
    """

    def __init__(self, function: AnyFunction) -> None:
        self._filter = filters.Filter(function.filter) if function.filter else None

    def decode(self, record: Record) -> Any:
        """Returns `record` unchanged, or a `Skip` if the function's filter rejects it."""
        if record.defect:
            raise DecodeError(record.defect)
        if self._filter is None or self._filter.admits(record, lambda: _parse_json_or_text(record.value)):
            return record
        return outcomes.FILTERED


def create_decoder(function: AnyFunction, registry: TypeRegistry) -> Decoder:
    """Returns the decoder for the records of `function`."""
    if function.raw_topics:
        return RawDecoder(function)
    if function.plain_inputs:
        classes = tuple(cls for cls in function.on if not plain.is_plain(cls))
        new_keys = {cls: key for cls, key in function.key_by.items() if cls in classes}
        typed = dataclasses.replace(function, on=classes, key_by=new_keys, topic_patterns=())
        return PlainDecoder(function, registry, create_decoder(typed, registry) if classes else _NoClasses(function))
    decoder = KeyByDecoder(function, registry) if function.key_by else EventDecoder(function, registry)
    return OwnEventDecoder(function, registry, decoder) if own_events.list_topics(function.on) else decoder


class _NoClasses(NamedTuple):
    function: AnyFunction

    def decode(self, record: Record) -> Any:
        raise DecodeError(
            f"{self.function.name}: expected a record of a topic in on=, found one of {record.topic}, which another version "
            "consumes; redrive it if that version returns"
        )


def _parse_json_or_text(value: bytes | None) -> Any:
    if value is None:
        return None
    try:
        return msgspec.json.decode(value)
    except msgspec.DecodeError, RecursionError:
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
