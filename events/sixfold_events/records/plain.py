"""Plain records: bytes, text or JSON on a topic that has no event class.

A function names such a topic, and the annotation of its handler says how a value is read. `get_type` turns both into a
class with a declaration, so all code for event classes also serves plain records. Only the handler sees the difference:
it gets `PlainEvent.value`. `plain_encoding.py` writes the values.
"""

from __future__ import annotations

import copyreg
import functools
import itertools
import operator
import typing
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, ClassVar

import msgspec

from sixfold_events.classes import models, unset_fields
from sixfold_events.classes.event import Declaration, EventDefinitionError
from sixfold_events.errors import DecodeError, EventDataError, OtherTypeError
from sixfold_events.formats import avro, connect_json, discriminator, json_dialects, json_format
from sixfold_events.formats.conversion import Converter, has_name, is_union
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

TYPES_CACHED = 4096
"""A handler can compute the name of an output's topic, so there can be any number of them."""
_FORMAT_ADVICE = "for another format, annotate the handler's parameter as bytes or str"


class PlainType(type):
    """The class of the records of one topic, or of all topics that match a pattern."""

    __event__: Declaration
    hints: tuple[Any, ...]
    """The types that a value can have. Empty for an output."""


class PlainEvent(metaclass=PlainType):
    """A decoded plain record. Its class has the topic."""

    __slots__ = ("snapshot", "source", "value")
    __event__: ClassVar[Declaration]
    __struct_fields__ = ()

    def __init__(self, value: Any, source: bytes | None = None) -> None:
        self.value = value
        self.source = source
        """For a model: all fields of the record, as JSON."""
        self.snapshot: Any = None
        """A copy of a model that `source` would not give again."""


@functools.lru_cache(maxsize=TYPES_CACHED)
def get_type(topic: str, hints: tuple[Any, ...] = ()) -> Any:
    """Returns the `PlainType` of `topic`. Its name is the one by which `key_by=` knows it."""
    declaration = Declaration(topic, topic, None, 1, "FULL", "json", is_plain=True)
    return PlainType(f'"{topic}"', (PlainEvent,), {"__slots__": (), "__event__": declaration, "hints": hints})


copyreg.pickle(PlainType, lambda cls: (get_type, (cls.__event__.topic, cls.hints)))  # for CPU-bound handlers


def is_plain(cls: object) -> typing.TypeGuard[PlainType]:
    return isinstance(cls, PlainType)


def get_value(event: Any) -> Any:
    """Returns the value of a `PlainEvent`, and any other event itself."""
    return event.value if isinstance(event, PlainEvent) else event


def to_json_data(value: bytes | None) -> Any:
    """Returns the value of a plain record for display: as parsed JSON, as text, or else with escapes."""
    try:
        return None if value is None else json_format.parse(value)
    except DecodeError:
        return (value or b"").decode(errors="backslashreplace")


def is_json(value: bytes) -> bool:
    try:
        json_format.parse(value)
    except DecodeError:
        return False
    return True


def has_schemas(cls: PlainType) -> bool:
    """Whether the values of `cls` may be Avro, whose schemas the reader must look up."""
    return cls.hints not in ((bytes,), (str,))


_UNTYPED_HINTS = (dict, dict[str, Any], Any)
_decode_json = msgspec.json.Decoder().decode


class Reader:
    """Decodes the values of one `PlainType`."""

    def __init__(self, cls: PlainType, *, is_forwarded: bool = False) -> None:
        """With `is_forwarded`, a model can be compared with its record later. Raises EventDefinitionError."""
        self.cls: Any = cls
        self.topic = cls.__event__.topic
        """It selects the schemas of a registry. A reader of a pattern is copied for each topic."""
        self._is_forwarded = is_forwarded
        self.discriminator = discriminator.find(cls.hints)
        self._is_union = self.discriminator is not None
        self._ambiguity = ""
        """Why only the name of an Avro record tells the classes apart."""
        try:
            self._hint = None if self._is_union else _join_hints(cls.hints)
        except EventDefinitionError as error:
            if not all(map(models.has_fields, cls.hints)):
                raise
            self._hint = None
            self._is_union = True
            self._ambiguity = str(error)
        self.has_models = any(map(models.has_fields, cls.hints))
        self._decoders = {hint: build_decoder(hint) for hint in (cls.hints if self._is_union else [self._hint])}
        self._reads_data = self.has_models or any(hasattr(hint, "__total__") for hint in cls.hints)
        """A class describes the `data` of a CloudEvent. A dict has all of it."""
        self._unwraps_envelopes = self.has_models and not any(map(_has_payload_field, cls.hints))

    def read_objects(
        self, values: Sequence[bytes], all_headers: Iterable[Iterable[cloudevents.Header]], registry: TypeRegistry
    ) -> Iterator[PlainEvent] | None:
        """Does the same as `read` for each value, if all are JSON objects that stay dicts; otherwise returns None.

        The result raises the errors of msgspec. `read` explains them, or can cope with them.
        """
        if self._hint not in _UNTYPED_HINTS or not all(map(bytes.startswith, values, itertools.repeat(b"{"))):
            return None
        names = {name for headers in all_headers for name, _ in headers}
        if names and (avro.HEADER in names or registry.checked_rules is not None):
            return None
        cls = self.cls
        return (cls(_decode_json(value), value) for value in values)

    def read(self, value: bytes, headers: Sequence[cloudevents.Header], registry: TypeRegistry) -> PlainEvent:
        """Raises DecodeError; OtherTypeError if the discriminator or the Avro record names another class."""
        if self._hint is bytes:
            return self.cls(value)  # type: ignore[no-any-return]
        if self._hint is str:
            return self.cls(_decode_text(value))  # type: ignore[no-any-return]
        if self._reads_data and (headers or value.find(cloudevents.STRUCTURED_MARK) >= 0):
            value, headers = cloudevents.unwrap(self.cls.hints[0], value, headers)
        if headers or not value.startswith(b"{"):
            if _is_avro(value, headers):
                return self._convert(*registry.parse_avro(self.cls, value, headers, self.topic))
            if registry.checked_rules is not None:
                registry.check_rules(value, headers, self.topic)
            value = value[avro.count_schema_id_bytes(value) :]
        if self._unwraps_envelopes and value.startswith(json_format.ENVELOPE_PREFIX):
            datum, converter = connect_json.parse(value)
            if converter is not connect_json.PLAIN:
                return self._convert(datum, converter)
        event = self._read_json(value)
        if headers and self.has_models:
            unset_fields.restore(event.value, headers)
        return event

    def read_untyped(self, value: bytes, headers: Sequence[cloudevents.Header], registry: TypeRegistry) -> Any:
        """Returns the value as a filter sees it: as data, or else as text. Raises DecodeError if neither is expected."""
        if has_schemas(self.cls) and _is_avro(value, headers):
            datum, converter = registry.parse_avro(self.cls, value, headers, self.topic)
            return converter.read(datum, Any)
        if registry.checked_rules is not None and has_schemas(self.cls):
            registry.check_rules(value, headers, self.topic)
        try:
            text = cloudevents.unwrap(self.cls.hints[0], value, headers)[0] if self._reads_data else value
            text = text[avro.count_schema_id_bytes(text) :]
            if not (self._unwraps_envelopes and text.startswith(json_format.ENVELOPE_PREFIX)):
                return json_format.parse(text)
            datum, converter = connect_json.parse(text)
            return converter.read(datum, Any)
        except DecodeError:
            if has_schemas(self.cls):
                raise
            return value.decode(errors="replace")

    def _read_json(self, text: bytes) -> PlainEvent:
        hint = self._select(json_format.parse(text)) if self._is_union else self._hint
        try:
            value = self._decoders[hint](text)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise _explain(json_format.to_decode_error(error, text), hint, text) from None
        event: PlainEvent = self.cls(value, text)
        if self._is_forwarded and self.has_models and models.may_change_values(type(value)):
            event.snapshot = models.snapshot(value)
        return event

    def _convert(self, datum: Any, converter: Converter) -> PlainEvent:
        """Reads a value that has a schema."""
        hint = self._hint
        branches = map(converter.get_definition, converter.schema) if is_union(converter.schema) else ()
        if self._ambiguity or (branches and any(has_name(branch, hint) for branch in branches)):
            _, schema = converter.resolve(datum, converter.schema)
            if self._ambiguity and "name" not in schema:
                raise DecodeError(self._ambiguity)
            hint = next((member for member in self.cls.hints if has_name(schema, member)), None)
            if hint is None:
                raise OtherTypeError(schema.get("name") or str(schema["type"]))
        elif self._is_union:
            hint = self._select(converter.read(datum, Any))
        event: PlainEvent = self.cls(converter.read(datum, hint))
        if self._is_forwarded and self.has_models:
            event.source = msgspec.json.encode(converter.read(datum, Any))
            event.snapshot = models.snapshot(event.value)
        return event

    def _select(self, data: Any) -> Any:
        if self.discriminator is None:
            raise DecodeError(self._ambiguity)
        return self.discriminator.select(data)


def _join_hints(hints: tuple[Any, ...]) -> Any:
    """Returns the union of `hints`. Raises EventDefinitionError if a value could have several of them."""
    classes = [hint for hint in hints if models.has_fields(hint)]
    has_tags = all(getattr(getattr(cls, "__struct_config__", None), "tag", None) for cls in classes)
    if len(classes) > 1 and not has_tags:
        raise EventDefinitionError(
            f"a record does not say whether it is {' or '.join(cls.__name__ for cls in classes)}. If each has its own "
            'topic, declare it with @event_type(topic="…", format="json"), and remove on=. If they share one, give '
            'them a field that is a different Literal in each, as in type: Literal["created"]'
        )
    if len(hints) > 1 and (bytes in hints or str in hints):
        raise EventDefinitionError("each record can be read as bytes or as str, so expected one of them alone")
    return functools.reduce(operator.or_, hints)


@functools.cache
def build_decoder(hint: Any) -> Callable[[bytes], Any]:
    """Returns a function that decodes JSON of the type `hint`. Raises EventDefinitionError."""
    decode = _build_strict_decoder(hint)
    try:
        return functools.partial(json_dialects.get_reader(hint).decode, decode)
    except EventDefinitionError:  # a model that only pydantic can read
        return decode


def _build_strict_decoder(hint: Any) -> Callable[[bytes], Any]:
    try:
        if models.is_pydantic(hint):
            return models.build_json_decoder(hint)
        if isinstance(msgspec.inspect.type_info(hint), msgspec.inspect.CustomType):
            models.check(hint)  # names pydantic 1
            raise TypeError(
                "expected bytes, str, dict, list, a dataclass or a pydantic model. For Protobuf, declare an Event with "
                "this class as its format="
            )
        decode = models.build_json_decoder(hint)
    except (TypeError, NameError) as error:
        raise EventDefinitionError(f"cannot read a record as {getattr(hint, '__name__', hint)}: {error}") from None
    if models.has_typed_dicts(hint):
        return lambda text: _restore_items(decode(text), msgspec.json.decode(text))
    return decode


def _restore_items(value: Any, data: Any) -> Any:
    """A `TypedDict` may have further items, which msgspec drops. Adds those of the parsed JSON `data` to `value`."""
    if isinstance(value, dict) and isinstance(data, dict) and all(isinstance(name, str) for name in value):
        return {name: _restore_items(value[name], item) if name in value else item for name, item in data.items()}
    if isinstance(value, list) and isinstance(data, list):
        return list(map(_restore_items, value, data))
    return value


def _has_payload_field(hint: Any) -> bool:
    return models.has_fields(hint) and "payload" in models.list_field_names(hint)


def _decode_text(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError as error:
        cure = "Any if the value is Avro, else as bytes" if avro.count_schema_id_bytes(value) else "bytes"
        raise DecodeError(
            f"expected UTF-8 text, found another byte at position {error.start}; annotate the handler's parameter as {cure}"
        ) from None


def _is_avro(value: bytes, headers: Iterable[cloudevents.Header]) -> bool:
    """JSON of Confluent's serializer also has a schema id. Avro whose first byte is a brace needs its content type."""
    start = avro.count_schema_id_bytes(value)
    if not start and all(name != avro.HEADER for name, _ in headers):
        return False
    if cloudevents.get_content_type(headers).endswith(b"avro") or not value.startswith((b"{", b"["), start):
        return True
    return not is_json(value[start:])


def _explain(error: EventDataError, hint: Any, text: bytes) -> EventDataError:
    """Adds the cure, if the whole value has another form than `hint`."""
    if isinstance(error, json_format.JsonError):
        return json_format.JsonError(f"{error}; {_FORMAT_ADVICE}")
    if (typing.get_origin(hint) or hint) is list and text.startswith(b"{"):
        return EventDataError(f"{error}; to get several records in one call, add batch=Batch()")
    return error
