"""Maps schema ids to Avro schemas, and event types to classes, for one process.

It is filled from event classes. If a record has an unknown schema id, frozen schemas are read
(`schemas/<type>/v<version>.avsc` beside the module of a class or an enclosing package). So a reader knows all frozen
versions without a server. `add_schema` adds schemas from a registry server or the bus, and `set_schema_prefix` sets how
a registry server's ids are written. A newer version of Sixfold's own events brings its schema (`embedded_schema.py`).

A registry's id is unique only within a context, which the subject selects. So such schemas are kept by subject. For a
value, that is `TOPIC-value`; a method with an optional `topic` uses the topic of the class without it.

A record is decoded by its own form, whatever format its event class writes:

=====================================================  ===============================================================
record                                                 its event
=====================================================  ===============================================================
a whole CloudEvent in JSON (structured mode)           its `data` or `data_base64`, by the following rules
`content-type` of JSON, or a value that starts with    JSON with the event's fields
`{` and has no schema id
for a class with a JSON format: a schema id and `{`    JSON with the event's fields (Confluent's JSON Schema format)
for a class with a Protobuf message: without a         Protobuf, with or without a schema id
`content-type` of JSON or Avro
all others                                             Avro with a schema id
=====================================================  ===============================================================
"""

from __future__ import annotations

import contextlib
import json
import sys
import uuid
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, cast

from sixfold_events.classes import unset_fields
from sixfold_events.classes.event import Event, derive_type_name
from sixfold_events.errors import GLUE_PREFIXES, GLUE_REASON, DecodeError, EventDataError
from sixfold_events.formats import (
    avro,
    canonical,
    connect,
    connect_json,
    conversion,
    debezium,
    embedded_schema,
    json_format,
    protobuf_format,
)
from sixfold_events.formats.avro import Schema
from sixfold_events.records import cloudevents, keys


class SchemaConflictError(ValueError):
    """A schema cannot be added: it is invalid, or a different schema has the same id.

    The message names the classes or files.
    """


class UnknownSchemaError(DecodeError):
    """A record was written with a schema that this process does not know.

    A registry server or the bus may know it.
    """

    def __init__(
        self,
        message: str,
        identifier: avro.Identifier,
        subject: str,
        *,
        is_protobuf: bool = False,
        expects_json: bool = False,
    ) -> None:
        """With `expects_json`, the reader has no Avro class, so the id may be the start of any binary value."""
        super().__init__(message)
        self.identifier = identifier
        self.subject = subject
        self.is_protobuf = is_protobuf
        self.expects_json = expects_json


class UnknownSubjectError(UnknownSchemaError):
    """The meaning of a record depends on a subject of the schema registry, which this process has not read yet."""

    def __init__(self, subject: str, identifier: avro.Identifier, *, is_protobuf: bool = False) -> None:
        super().__init__(f"the subject {subject} is unknown", identifier, subject, is_protobuf=is_protobuf)


class UnknownRulesError(UnknownSchemaError):
    """JSON or Protobuf can be read without its schema, but a rule of that schema may have encrypted its fields."""


SchemaKey = tuple[str | None, avro.Identifier]
"""A subject and an id. The subject is None for a fingerprint, which means the same everywhere."""


class TypeRegistry:
    """The event classes and Avro schemas that one process knows. Decodes records into events with them."""

    def __init__(self, classes: Iterable[type[Event]] = ()) -> None:
        self._schemas: dict[SchemaKey, Schema] = {}
        self._origins: dict[SchemaKey, str] = {}
        """Where each schema comes from, for error messages: a class, a file or an id."""
        self._guids: dict[uuid.UUID, Schema] | None = None
        self._writers: dict[tuple[type[Event], str, avro.Identifier], conversion.Converter | None] = {}
        self._schema_prefixes: dict[type[Event], avro.SchemaIdPrefix] = {}
        self._classes: dict[str, type[Event]] = {}
        self._classes_by_topic: dict[str, dict[str, type[Event]]] = {}
        self._converters: dict[SchemaKey, conversion.Converter] = {}
        self._record_names: dict[str, frozenset[str]] = {}
        self.protobuf_names: dict[SchemaKey, dict[bytes, str]] = {}
        """The messages of each Protobuf schema by their position. Empty for an id that no registry has."""
        self.schema_errors: dict[SchemaKey, str] = {}
        """Why a schema that a registry has cannot be read as Avro."""
        self.checked_rules: set[SchemaKey] | None = None
        """The schemas of JSON and Protobuf that have no rule that changes values. None without a registry server."""
        self._frozen: set[Path] = set()
        """Frozen files that were already read."""
        for cls in classes:
            self.add(cls)

    @property
    def classes(self) -> dict[str, type[Event]]:
        """Event classes by CloudEvents type, with the newest version of each."""
        return dict(self._classes)

    def add(self, cls: type[Event]) -> None:
        """Adds an event class and its schema."""
        if cls.__event__.format == "avro":
            codec = avro.codec(cls)
            self._store((None, codec.id), codec.schema, cls.__qualname__)
        elif cls.__event__.format == "protobuf":
            protobuf_format.codec(cls)  # checks the fields
        else:
            json_format.codec(cls)
        declaration = cls.__event__
        keys.resolve_fields(cls, declaration.key)
        if declaration.has_record_key and declaration.format == "avro":
            key_schema = keys.codec(cls).schema
            self._store((None, avro.fingerprint(key_schema)), key_schema, f"the key of {cls.__qualname__}")
        for classes in (self._classes, self._classes_by_topic.setdefault(declaration.topic, {})):
            existing = classes.get(declaration.type)
            if existing is None or existing.__event__.version <= declaration.version:
                classes[declaration.type] = cls

    def list_topic_classes(self, topic: str) -> list[type[Event]]:
        """Returns the newest class of each event type of `topic`."""
        return list(self._classes_by_topic.get(topic, {}).values())

    def list_classes(self, event_type: str) -> list[type[Event]]:
        """Returns the newest class of `event_type` in each topic that has one."""
        return [classes[event_type] for classes in self._classes_by_topic.values() if event_type in classes]

    def set_record_names(self, subject: str, names: Iterable[str]) -> None:
        """Stores the names of the schemas that a registry server has for `subject`; none if it lacks the subject."""
        self._record_names[subject] = frozenset(names)

    def get_record_names(self, subject: str, identifier: avro.Identifier) -> frozenset[str]:
        """Returns those names, for a record with the schema id `identifier`. Raises UnknownSubjectError."""
        if subject not in self._record_names:
            raise UnknownSubjectError(subject, identifier)
        return self._record_names[subject]

    def _add(self, key: SchemaKey, schema: Schema, origin: str) -> None:
        if key not in self._schemas:
            try:
                conversion.check_writer_schema(schema)
            except canonical.InvalidSchemaError as error:
                raise SchemaConflictError(f"{origin}: {error}") from error
        self._store(key, schema, origin)

    def _store(self, key: SchemaKey, schema: Schema, origin: str) -> None:
        _, identifier = key
        if (None, identifier) in self._schemas:
            key = (None, identifier)
        if key in self._schemas:
            texts = [canonical.to_text(avro.to_wire_form(version)) for version in (schema, self._schemas[key])]
            if texts[0] != texts[1]:
                # Ids have 31 bits. With a thousand schemas, the probability of a collision is 1 in 4,000.
                raise SchemaConflictError(
                    f"{origin} and {self._origins[key]} are different schemas with the same id "
                    f"{identifier}, so a reader could confuse them; rename a field of the newer one"
                )
        else:
            self._schemas[key] = schema
            self._origins[key] = origin
            self._guids = None

    def add_schema(self, identifier: avro.Identifier, schema: Schema, subject: str | None = None) -> None:
        """Adds the schema with the id `identifier`, which was found in a registry server for `subject`, or on the bus.

        Raises SchemaConflictError if the schema is invalid, or the id already has another schema.
        """
        self._add((subject, identifier), schema, f"schema {identifier}")

    def has_union(self, value: bytes, topic: str) -> bool:
        """Whether `value` starts with the id of a union of event types, so that the id does not tell its type."""
        return value[:1] == b"\0" and _is_union_of_events(self.get_record_schema(value, (), f"{topic}-value"))

    def find_schema(self, identifier: avro.Identifier, subject: str | None = None) -> Schema | None:
        """The schema for `identifier` in the records of `subject`; None if this process does not know it.

        `identifier` can also be the GUID of a schema that was added under another id.
        """
        schema = self._schemas.get((subject, identifier), self._schemas.get((None, identifier)))
        if schema is None and isinstance(identifier, uuid.UUID):
            return self._index_by_guid().get(identifier)
        return schema

    def check_rules(self, value: bytes, headers: Iterable[cloudevents.Header], topic: str) -> None:
        """Raises UnknownRulesError if JSON or Protobuf has a schema id that was not looked up."""
        if self.checked_rules is None:
            return
        prefixed = dict(headers).get(avro.HEADER) or value
        if 0 < avro.count_schema_id_bytes(prefixed) <= len(prefixed):
            identifier, _ = avro.read_schema_id(prefixed, ())
            if (f"{topic}-value", identifier) not in self.checked_rules:
                raise UnknownRulesError(f"unknown schema id {identifier}", identifier, f"{topic}-value")

    def set_schema_prefix(self, cls: type[Event], schema_prefix: avro.SchemaIdPrefix) -> None:
        """Sets the schema id that is written with events of `cls`. `schema_prefix` holds the id that a schema registry gave."""
        self._schema_prefixes[cls] = schema_prefix

    def get_schema_prefix(self, cls: type[Any]) -> avro.SchemaIdPrefix | None:
        """Returns the schema id, assigned by a schema registry, that is written with events of the class `cls`.

        Returns None if no id was set with the method `set_schema_prefix`. Avro events then carry the schema's
        fingerprint.
        """
        return self._schema_prefixes.get(cls)

    def get_class(self, event_type: str, topic: str = "") -> type[Event] | None:
        """The class for `event_type`, preferably that of `topic`; None if it is unknown."""
        return self._classes_by_topic.get(topic, {}).get(event_type) or self._classes.get(event_type)

    def decode(self, value: bytes | None, headers: Iterable[cloudevents.Header], topic: str = "") -> Event:
        """Decodes the event in a record of `topic`. Raises DecodeError for an unknown type or schema, or invalid data."""
        headers = tuple(headers)
        event_type = cloudevents.parse_attributes(headers, value=value).type
        cls = self.get_class(event_type, topic)
        if cls is None:
            raise DecodeError(
                f"unknown event type {event_type!r}; expected one of {', '.join(sorted(self._classes)) or 'none'}"
            )
        return self.decode_as(cls, value, headers, topic)

    def decode_as(
        self, cls: type[Event], value: bytes | None, headers: Iterable[tuple[str, bytes | None]] = (), topic: str = ""
    ) -> Event:
        """Decodes a record as an event of the class `cls`. Raises DecodeError for invalid data.

        Raises UnknownSchemaError if this process does not know the schema with which the record was written.
        """
        headers = tuple(headers)
        event = self._decode_value(cls, value, headers, topic)
        if headers and unset_fields.can_be_unset(cls):
            unset_fields.restore(event, headers)
        return event

    def _decode_value(
        self, cls: type[Event], value: bytes | None, headers: Iterable[cloudevents.Header], topic: str
    ) -> Event:
        if value is None:
            raise DecodeError(f"{cls.__event__.type}: the record has no value (a tombstone); expected an event")
        topic = topic or cls.__event__.topic
        if cls.__event__.rows:
            if (row := self.decode_row(cls, value, headers, topic)) is None:
                raise DecodeError(f"{cls.__event__.type}: expected a row, found its deletion")
            return row
        if cls.__event__.format != "avro" or value[:1] > b"\x01":  # Avro starts with 0 or 1, if its id is in the value
            value, headers = cloudevents.unwrap(cls, value, headers)
            text = _extract_json(cls, value, headers)
            if text is not None:
                self.check_rules(value, headers, topic)
                return json_format.codec(cls).decode_current(text)
            if cls.__event__.format == "protobuf" and not cloudevents.get_content_type(headers).endswith(b"avro"):
                self.check_rules(value, headers, topic)
                return self._decode_protobuf(cls, value, headers, topic)
        codec = avro.find_codec(cls)
        if codec is None:
            datum, converter = self.parse(cls, value, headers, topic)
            return cast("Event", converter.read(datum, cls))
        # The hot path ignores headers. The probability that a value with a GUID header starts with this prefix is 1 in
        # 2^40.
        if value.startswith(codec.prefix):
            return codec.decode_current(value)
        identifier, start = avro.read_schema_id(value, headers)
        key = (cls, topic, identifier)
        if key not in self._writers:
            try:
                schema = self._require_schema(cls, identifier, f"{topic}-value")
            except UnknownSchemaError:
                if (event := embedded_schema.decode(cls, value, headers)) is None:
                    raise
                return event
            is_current = canonical.to_text(schema) == canonical.to_text(codec.schema)
            self._writers[key] = None if is_current else self.get_converter(cls, identifier, f"{topic}-value")
        return codec.decode(value, self._writers[key], start)

    def _decode_protobuf(
        self, cls: type[Event], value: bytes, headers: Iterable[cloudevents.Header], topic: str
    ) -> Event:
        try:
            return protobuf_format.codec(cls).decode(value, headers)
        except EventDataError as error:
            name, body = ("", value) if error.field else self._find_message(value, headers, topic, str(error))
            if name != protobuf_format.codec(cls).name:
                raise
            return protobuf_format.codec(cls).decode(body)  # the writer's file may have another order

    def _find_message(
        self, value: bytes, headers: Iterable[cloudevents.Header], topic: str, reason: str = ""
    ) -> tuple[str, bytes]:
        """Returns the name of a record's message, empty if no registry has it, and its body. Raises UnknownSchemaError."""
        header = dict(headers).get(avro.HEADER)
        prefixed = header or value
        start = avro.count_schema_id_bytes(prefixed)
        if not 0 < start <= len(prefixed) or cloudevents.get_content_type(headers).endswith((b"json", b"avro")):
            return "", value
        identifier, _ = avro.read_schema_id(prefixed, ())
        subject = f"{topic}-value"
        if (names := self.protobuf_names.get((subject, identifier))) is None:
            raise UnknownSchemaError(reason or f"unknown schema id {identifier}", identifier, subject, is_protobuf=True)
        position = next((position for position in names if prefixed.startswith(position, start)), b"")
        is_unindexed = not position and not b"" < prefixed[start:] < b"\x08"  # kafkajs means the first message
        return names.get(b"\0" if is_unindexed else position, ""), value if header else value[start + len(position) :]

    def match_message(
        self, classes: Sequence[type[Event]], value: bytes, headers: Iterable[cloudevents.Header], topic: str
    ) -> list[type[Event]] | None:
        """Returns those of `classes` that read a Protobuf record, by the name of its message; None if that is unknown.

        The message can be in another package if the subject of `topic` has no other with its name. For a single class
        it can have any name, if the subject has no other at all. Raises UnknownSchemaError.
        """
        names = {cls: protobuf_format.codec(cls).name for cls in classes if cls.__event__.format == "protobuf"}
        name, _ = self._find_message(value, headers, topic) if names else ("", value)
        if not name:
            return None
        if name in names.values():
            return [cls for cls in names if names[cls] == name]
        if (registered := self._record_names.get(f"{topic}-value")) is None:
            raise UnknownSubjectError(
                f"{topic}-value", avro.read_schema_id(value, headers).identifier, is_protobuf=True
            )
        if len(classes) == 1 and registered == {name}:
            return list(classes)
        suffix = "." + name.rpartition(".")[2]
        is_unique = {other for other in registered if f".{other}".endswith(suffix)} == {name}
        return [cls for cls in names if is_unique and f".{names[cls]}".endswith(suffix)]

    def decode_row(
        self, cls: type[Event], value: bytes, headers: Iterable[cloudevents.Header] = (), topic: str = ""
    ) -> Event | None:
        """Decodes a change of a row, with or without Debezium's envelope. Returns None for a deletion.

        Raises DecodeError, and UnknownSchemaError.
        """
        return debezium.read_row(cls, *self.parse(cls, value, headers, topic))

    def parse(
        self, cls: type[Event], value: bytes, headers: Iterable[cloudevents.Header], topic: str = ""
    ) -> tuple[Any, conversion.Converter]:
        """Returns the datum in a value of JSON or Avro, and the converter of its schema. Raises as `decode_row` does."""
        value, headers = cloudevents.unwrap(cls, value, headers)
        text = value if value == b"null" else _extract_json(cls, value, headers)
        if text is not None:
            self.check_rules(value, headers, topic or cls.__event__.topic)
            return connect_json.parse(text)
        return self.parse_avro(cls, value, headers, topic)

    def parse_avro(
        self, cls: type[Event], value: bytes, headers: Iterable[cloudevents.Header], topic: str = ""
    ) -> tuple[Any, conversion.Converter]:
        """Like `parse`, for a value that is known to be Avro."""
        identifier, start = avro.read_schema_id(value, headers)
        converter = self.get_converter(cls, identifier, f"{topic or cls.__event__.topic}-value")
        return converter.parse_avro(value[start:]), converter

    def get_converter(self, cls: type[Event], identifier: avro.Identifier, subject: str) -> conversion.Converter:
        """Returns the converter for a schema of the values or keys of `cls`. Raises UnknownSchemaError."""
        key = (subject, identifier)
        return self._converters.get(key) or self._get_converter(key, self._require_schema(cls, identifier, subject))

    def _get_converter(self, key: SchemaKey, schema: Schema) -> conversion.Converter:
        if key not in self._converters:
            self._converters[key] = conversion.Converter(schema)
        return self._converters[key]

    def is_other_record(
        self, cls: type[Event], value: bytes, headers: Iterable[cloudevents.Header], topic: str
    ) -> bool:
        """Whether `value` is an Avro record or a Protobuf message of another type than `cls`, the only known class of `topic`.

        A record with another name is that, unless Connect has written it, or it is the one schema of its topic. Raises
        DecodeError, and UnknownSchemaError.
        """
        value, headers = cloudevents.unwrap(cls, value, headers)
        if cls.__event__.format == "protobuf":
            return self.match_message([cls], value, headers, topic) == []
        if _extract_json(cls, value, headers) is not None:
            return False
        identifier, _ = avro.read_schema_id(value, headers)
        schema = self._require_schema(cls, identifier, f"{topic}-value")
        if _is_union_of_events(schema):
            return not has_record_name(cls, self.record_name(value, headers, f"{topic}-value"))
        name = avro.get_record_name(schema)
        if not name or has_record_name(cls, name) or connect.NAME in schema:
            return False
        return self.get_record_names(f"{topic}-value", identifier) != {name}

    def name_type(self, cls: type[Event], value: bytes, headers: Iterable[cloudevents.Header], topic: str) -> str:
        """Returns the name of the Avro record or Protobuf message in `value`, which is not of the class `cls`."""
        value, headers = cloudevents.unwrap(cls, value, headers)
        if cls.__event__.format == "protobuf":
            return self._find_message(value, headers, topic)[0] or "(another Protobuf message)"
        return self.record_name(value, headers, f"{topic}-value") or "(no Avro record)"

    def decode_any(
        self,
        value: bytes,
        headers: Iterable[cloudevents.Header],
        topic: str = "",
        *,
        is_exact: bool = False,
        subject: str = "",
    ) -> Any:
        """Decodes a record of any type. Returns an event if its class is known, otherwise Avro or JSON data, or text.

        `topic` is used to find the class of a Protobuf record that does not name its type. Raises DecodeError for other
        bytes, and UnknownSchemaError if this process does not know the schema. `is_exact` is for `json_format.parse`.
        `subject` is that of the schema, by default that of the values of `topic`.
        """
        headers = tuple(headers)
        event_type = cloudevents.parse_attributes(headers, value=value).type
        cls = self.get_class(event_type, topic)
        if cls is None and not event_type:
            classes = self.list_topic_classes(topic)
            matches = self.match_message(classes, value, headers, topic)
            cls = protobuf_format.find_class(classes, value, headers) if matches is None else next(iter(matches), None)
        if cls is not None and not cls.__event__.rows:
            return self.decode_as(cls, value, headers, topic)
        if (event := cloudevents.parse_structured(value, headers)) is not None:
            if event.data_base64 is None:
                return json_format.parse(bytes(event.data), is_exact=is_exact) if event.data else None
            value = event.data_base64
        if value[:1] in (b"\0", b"\1") or any(name == avro.HEADER for name, _ in headers):
            identifier, start = avro.read_schema_id(value, headers)
            subject = subject or (topic and f"{topic}-value")
            schema = self.find_schema(identifier, subject)
            if schema is None:
                if value.startswith(b"{", start):  # Confluent's JSON Schema format
                    with contextlib.suppress(json_format.JsonError):
                        return json_format.parse(value[start:], is_exact=is_exact)
                reason = self.schema_errors.get((subject, identifier), f"unknown schema id {identifier}")
                raise UnknownSchemaError(reason, identifier, subject)
            converter = self._get_converter((subject, identifier), schema)
            return converter.read(converter.parse_avro(value[start:]), Any)
        try:
            return json_format.parse(value, is_exact=is_exact)
        except json_format.JsonError:
            text = value.decode(errors="replace")
            if not text or "\ufffd" in text:
                raise DecodeError(
                    GLUE_REASON if value.startswith(GLUE_PREFIXES) else "neither Avro, JSON nor text"
                ) from None
            return text

    def get_record_schema(
        self, value: bytes, headers: Iterable[cloudevents.Header], subject: str | None = None
    ) -> Schema | None:
        """Returns the schema that a record names by its id. Returns None if there is no id or the schema is unknown."""
        try:
            return self.find_schema(avro.read_schema_id(value, headers).identifier, subject)
        except DecodeError:
            return None

    def record_name(self, value: bytes, headers: Iterable[cloudevents.Header], subject: str) -> str:
        """The name of the Avro record in `value`, without its namespace.

        Raises DecodeError if it is not Avro, and UnknownSchemaError if this process does not know its schema.
        """
        identifier, start = avro.read_schema_id(value, headers)
        schema = self.find_schema(identifier, subject)
        if schema is None:
            raise UnknownSchemaError(f"unknown schema id {identifier}", identifier, subject)
        if _is_union_of_events(schema):
            converter = self._get_converter((subject, identifier), schema)
            datum = converter.parse_avro(value[start:])
            return "" if datum is None else avro.get_record_name(converter.resolve(datum, converter.schema)[1])
        return avro.get_record_name(schema)

    def _require_schema(self, cls: type[Event], identifier: avro.Identifier, subject: str) -> Schema:
        schema = self.find_schema(identifier, subject)
        unreadable = ""
        if schema is None and not cls.__event__.is_plain:
            unreadable = self._add_frozen(cls)
            schema = self.find_schema(identifier)
        if schema is None:
            advice = (
                f"copy the writer's frozen .avsc file to a directory schemas beside the code of {cls.__name__} "
                f"(`sixfold schemas freeze` writes it){unreadable}"
            )
            if cls.__event__.is_plain:
                advice = "the value is not Avro; annotate the handler's parameter as bytes"
            raise UnknownSchemaError(
                f"{cls.__event__.type}: unknown schema id {identifier}. If a producer registered it, "
                f"configure its schema registry (SIXFOLD_REGISTRY_URL). Otherwise {advice}",
                identifier,
                subject,
                expects_json=cls.__event__.format == "json",
            )
        return schema

    def _add_frozen(self, cls: type[Event]) -> str:
        """Adds the schema versions of `cls` that `sixfold schemas freeze` has stored in files.

        Returns a text with the errors of unreadable files; empty if there are none.
        """
        unreadable = ""
        paths = {
            path
            for directory in list_frozen_directories(cls)
            for path in (directory / cls.__event__.type).glob("v*.avsc")
        }
        for path in sorted(paths - self._frozen):
            try:
                schema = json.loads(path.read_text())
                self._add((None, avro.fingerprint(schema)), schema, str(path))
                self._frozen.add(path)
            except (OSError, ValueError) as error:
                unreadable += f"; cannot use {path}: {error}"
        return unreadable

    def _index_by_guid(self) -> dict[uuid.UUID, Schema]:
        """Returns all known schemas by GUID. The map is built when the first record with a GUID arrives."""
        if self._guids is None:
            self._guids = {
                canonical.compute_guid(canonical.to_text(schema)): schema for schema in self._schemas.values()
            }
        return self._guids


def _is_union_of_events(schema: Any) -> bool:
    """Confluent's way to have several types in one topic. Connect's optional record is no such union."""
    return isinstance(schema, list) and ("null" not in schema or conversion.is_union(schema))


def has_record_name(cls: type[Event], name: str) -> bool:
    """Whether the name or the type of `cls` is that of an Avro record."""
    return cls.__name__ == name or cls.__event__.type == derive_type_name(name)


def _extract_json(cls: type[Event], value: bytes, headers: Iterable[cloudevents.Header]) -> bytes | None:
    """Returns the JSON object with the event's fields from a record value; None if the value is Avro or Protobuf."""
    content_type = cloudevents.get_content_type(headers)
    if content_type.endswith(b"json"):
        return value[avro.count_schema_id_bytes(value) :]
    if content_type.endswith(b"avro"):
        return None
    if cls.__event__.format == "protobuf":
        return None
    if cls.__event__.format != "avro":
        start = avro.count_schema_id_bytes(value)
        return value[start:] if start == 0 or value[start : start + 1] == b"{" else None
    return value if value[:1] == b"{" and all(name != avro.HEADER for name, _ in headers) else None


def list_frozen_directories(cls: type[Event]) -> list[Path]:
    """Returns the directories in which `sixfold schemas freeze` may have stored schema files of `cls`.

    These are the directories named `schemas` beside its module and beside each enclosing package.
    """
    module = sys.modules.get(cls.__module__)
    file = getattr(module, "__file__", None)
    if file is None:
        return []
    depth = cls.__module__.count(".") + 1 + hasattr(module, "__path__")
    return [directory / "schemas" for directory in list(Path(file).absolute().parents)[:depth]]
