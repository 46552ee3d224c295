"""Events as Protobuf, through the class that `protoc` generated for the user's message.

A value is the message alone, or Confluent's wire format: the schema id, the position of the message in its `.proto`
file, then the message. A message never starts with the bytes 0 and 1, because fields are numbered from 1, so both are
recognized. With the schema id in a header, the position is in the header, too. Sources: Confluent Schema Registry, Wire
Format; Protocol Buffers, Encoding.

The package `protobuf` is imported only when an event type needs it.
"""

from __future__ import annotations

import base64
import datetime
import decimal
import functools
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec
from msgspec import inspect

from sixfold_events.classes import models
from sixfold_events.classes.event import Event, EventDefinitionError, get_encrypted_fields
from sixfold_events.errors import GLUE_PREFIXES, GLUE_REASON, EventDataError, to_data_error
from sixfold_events.formats import avro, json_dialects

Converter = Callable[[Any], Any]
"""Converts a value of a message to what msgspec accepts for an event's field."""
_TEXT = "text"  # the key of a converter between text and bytes, which cannot be written
_INEXACT_KINDS = (*json_dialects.TIME_KINDS, inspect.FloatType)
_COMMENT_OR_STRING = re.compile(r"""//[^\n]*|/\*.*?\*/|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'""", re.DOTALL)
_DECLARATION = re.compile(r"\bpackage\s+(?P<package>[\w.]+)\s*;|\bmessage\s+(?P<message>\w+)\s*\{|[{}]")


class ProtobufCodec:
    """Encodes and decodes one event class as Protobuf. The function `codec` returns the instance for a class."""

    def __init__(self, cls: type[Event]) -> None:
        """Creates the codec for the event class `cls`.

        Raises EventDefinitionError if the class has a field that its Protobuf message does not have.
        """
        from google.protobuf.message import DecodeError
        from google.protobuf.unknown_fields import UnknownFieldSet

        get_encrypted_fields(cls)
        if models.has_pydantic(cls):
            raise EventDefinitionError(f"{cls.__name__}: Protobuf has no pydantic models; use Structs, Avro or JSON")
        assert cls.__event__.message is not None
        self.cls = cls
        self._message = cls.__event__.message
        self._error = DecodeError
        self._list_unknown_fields = UnknownFieldSet
        descriptor = self._message.DESCRIPTOR
        self.name: str = descriptor.full_name
        """Name of the message with its package."""
        self.position = _encode_position(descriptor)
        """Position of the message in its file, as records contain it after the schema id."""
        self._positions = (self.position, *_list_other_forms(self.position))
        self._needs_formatting = models.contains(cls, datetime.timedelta, bytes, bytearray)
        self._converters: dict[Any, Converter] = {}
        self._read = _build_struct_converter(inspect.type_info(cls), descriptor, self._converters)

    def body(self, value: bytes, headers: Iterable[tuple[str, bytes | None]] = ()) -> bytes | None:
        """Returns the Protobuf bytes of a record value, without Confluent's schema id and message index.

        Returns None if the index belongs to another message of the `.proto` file.
        """
        header = next((data for name, data in headers if name == avro.HEADER and data), None)
        prefixed = value if header is None else header
        start = avro.count_schema_id_bytes(prefixed)
        if start == 0:
            return value
        for position in self._positions:
            if prefixed.startswith(position, start):
                return value[start + len(position) :] if header is None else value
        return None

    def decode(self, value: bytes, headers: Iterable[tuple[str, bytes | None]] = ()) -> Event:
        """Decodes an event. Raises EventDataError."""
        body = self.body(value, headers)
        if body is None:
            body = self._get_unindexed_body(value)
        try:
            message = self._message.FromString(body)
        except self._error as error:
            reason = GLUE_REASON if value.startswith(GLUE_PREFIXES) else f"not a valid Protobuf message {self.name}"
            raise EventDataError(reason) from error
        if not message.ListFields() and len(self._list_unknown_fields(message)):
            raise EventDataError(
                f"expected the message {self.name}, found only unknown fields; it is another message, or a newer version"
            )
        try:
            return msgspec.convert(self._read(message), self.cls)
        except msgspec.ValidationError as error:
            raise to_data_error(error) from None

    def _get_unindexed_body(self, value: bytes) -> bytes:
        """kafkajs writes no message indexes. A message starts with a byte from 8, and indexes only at a depth of 4."""
        start = avro.count_schema_id_bytes(value)
        body = value[start:]
        if not 0 < start <= len(value) or b"" < body < b"\x08":
            raise EventDataError(f"expected the message {self.name}, found another message of its .proto file")
        if self.position != b"\0":
            raise EventDataError(
                f"expected the message {self.name}, found no message indexes, which means the first message of its "
                ".proto file; move it there, or write it with Confluent's serializer"
            )
        return body

    def encode(self, event: Event) -> bytes:
        """Encodes an event, without a schema id. Raises EventDataError, which names the field."""
        from google.protobuf import json_format

        if _TEXT in self._converters:
            raise EventDataError(f"to write {self.name}, declare each string as str, and each bytes as bytes")
        models.check_no_plaintext(event)
        fields = models.to_json_data(models.replace_leaves(event, _format_leaf) if self._needs_formatting else event)
        message = self._message()
        try:
            json_format.ParseDict(fields, message)
        except json_format.ParseError:
            # The library's error contains the value.
            for name, value in fields.items():
                try:
                    json_format.ParseDict({name: value}, self._message())
                except json_format.ParseError:
                    raise EventDataError(f"does not fit the message {self.name}", field=name) from None
            raise EventDataError(f"several fields of one oneof of {self.name} are set; expected one") from None
        return bytes(message.SerializeToString(deterministic=True))


@functools.cache
def codec(cls: type[Event]) -> ProtobufCodec:
    """The Protobuf codec of an event class, created at first use."""
    return ProtobufCodec(cls)


def find_class(classes: Iterable[type[Event]], value: bytes, headers: Iterable[tuple[str, bytes | None]]) -> Any:
    """Finds the event class of a Protobuf record by the message index that follows its schema id.

    This is for records that do not name their event type. Returns None unless exactly one of `classes` matches.
    """
    headers = tuple(headers)
    matches = [
        cls for cls in classes if cls.__event__.format == "protobuf" and codec(cls).body(value, headers) is not None
    ]
    return matches[0] if len(matches) == 1 else None


def add_message_index(schema_prefix: avro.SchemaIdPrefix, position: bytes) -> avro.SchemaIdPrefix:
    """Returns `schema_prefix`, extended by the position of a message in the schema that it names."""
    if schema_prefix.headers:
        return schema_prefix._replace(headers=tuple((name, data + position) for name, data in schema_prefix.headers))
    return schema_prefix._replace(prefix=schema_prefix.prefix + position)


def index_messages(schema: str) -> dict[bytes, str]:
    """Returns the full names of the messages by position. `schema` is a `.proto` file, or its descriptor in base64.

    A position can have several forms. The first is the one to write.
    """
    from google.protobuf.descriptor_pb2 import FileDescriptorProto
    from google.protobuf.message import DecodeError

    try:
        file = FileDescriptorProto.FromString(base64.b64decode(schema, validate=True))
    except ValueError, DecodeError:
        file = FileDescriptorProto()
        scopes = [file.message_type]
        for match in _DECLARATION.finditer(_COMMENT_OR_STRING.sub(" ", schema)):
            if match["package"]:
                file.package = match["package"]
            elif match[0] != "}":
                scopes.append(scopes[-1].add(name=match["message"]).nested_type if match["message"] else scopes[-1])
            elif len(scopes) > 1:
                scopes.pop()
    return dict(_iter_messages(file.message_type, [], file.package))


def _iter_messages(messages: Any, path: list[int], scope: str) -> Iterator[tuple[bytes, str]]:
    for index, message in enumerate(messages):
        name = f"{scope}.{message.name}".removeprefix(".")
        position = _encode_path([*path, index])
        for form in (position, *_list_other_forms(position)):
            yield form, name
        yield from _iter_messages(message.nested_type, [*path, index], name)


def _format_leaf(value: Any) -> Any:
    if isinstance(value, bytes | bytearray):  # protobuf decodes URL-safe base64; Python warns of the other kind
        return base64.urlsafe_b64encode(value).decode()
    if not isinstance(value, datetime.timedelta):
        return value
    return f"{decimal.Decimal(value // value.resolution).scaleb(-6):f}s"


def _encode_position(descriptor: Any) -> bytes:
    """Encodes the position of a message in its `.proto` file, as Confluent's "message indexes".

    The result has zigzag varints: the nesting depth, then the index at each level, outermost first. The first message
    of a file is a single zero byte.
    """
    path: list[int] = []
    while descriptor is not None:
        outer = descriptor.containing_type
        siblings = descriptor.file.message_types_by_name.values() if outer is None else outer.nested_types
        path.insert(0, [sibling.name for sibling in siblings].index(descriptor.name))
        descriptor = outer
    return _encode_path(path)


def _encode_path(path: list[int]) -> bytes:
    return b"\0" if path == [0] else b"".join(map(avro.encode_long, (len(path), *path)))


def _list_other_forms(position: bytes) -> list[bytes]:
    """Some producers have no short form for the first message. Old ones in Python write numbers without zigzag."""
    if position == b"\0":
        return [b"\2\0", b"\1\0"]
    is_top_level = len(position) == 2  # a depth of 2 without zigzag would look like a depth of 1
    return [bytes([1, position[1] // 2])] if is_top_level else []


def _build_struct_converter(kind: Any, descriptor: Any, converters: dict[Any, Converter]) -> Converter:
    """Returns a function that converts a Protobuf message to a dict with the fields of the msgspec struct `kind`.

    `converters` caches these functions, so that recursive types work.
    """
    pair = kind.cls, descriptor.full_name
    if pair in converters:
        return converters[pair]
    fields: list[tuple[str, bool, bool, Converter]] = []

    def read(message: Any) -> dict[str, Any]:
        values = {}
        for name, can_be_absent, nullable, convert in fields:
            if not can_be_absent or message.HasField(name):
                try:
                    values[name] = convert(getattr(message, name))
                except EventDataError as error:
                    raise EventDataError(error.reason, field=f"{name}.{error.field}".removesuffix(".")) from None
                except Exception:  # protobuf raises several unrelated types, and its message contains the value
                    raise EventDataError("is not a valid value of its type", field=name) from None
            elif nullable:
                values[name] = None
        return values

    converters[pair] = read
    for info in kind.fields:
        field = descriptor.fields_by_name.get(info.encode_name)
        if field is None:
            field_names = ", ".join(descriptor.fields_by_name) or "none"
            raise EventDefinitionError(
                f"{kind.cls.__name__}.{info.name}: the message {descriptor.full_name} has no field {info.encode_name}; "
                f"its fields are: {field_names}"
            )
        nullable = info.required and getattr(info.type, "includes_none", False)
        # In a oneof, a default would hide which of the fields is set.
        has_default = field.has_default_value and field.containing_oneof is None
        can_be_absent = field.has_presence and not has_default
        convert = _build_field_converter(info.type, field, converters)
        adapted_kinds = (*_INEXACT_KINDS, inspect.IntType) if field.type == field.TYPE_STRING else _INEXACT_KINDS
        is_adapted = field.cpp_type != field.CPPTYPE_DOUBLE and _find_kind(info.type, adapted_kinds) is not None
        fields.append((field.name, can_be_absent, nullable, _adapt(convert, info.type) if is_adapted else convert))
    return read


def _adapt(convert: Converter, kind: Any) -> Converter:
    return lambda value: json_dialects.adapt(convert(value), kind, is_lenient=True)


def _build_field_converter(kind: Any, field: Any, converters: dict[Any, Converter]) -> Converter:
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        convert = _build_value_converter(kind, field.message_type.fields_by_name["value"], converters)
        return lambda values: {key: convert(values[key]) for key in values}
    convert = _build_value_converter(kind, field, converters)
    return (lambda values: [convert(value) for value in values]) if field.is_repeated else convert


def _build_value_converter(kind: Any, field: Any, converters: dict[Any, Converter]) -> Converter:
    """Returns a function that converts one value of a Protobuf field so that it fits the Python type `kind`."""
    if field.enum_type is not None:
        names = {number: enum_value.name for number, enum_value in field.enum_type.values_by_number.items()}
        return lambda number: names.get(number, str(number))
    has_bytes = _find_kind(kind, (inspect.BytesType, inspect.ByteArrayType)) is not None
    has_text = _find_kind(kind, (inspect.StrType,)) is not None
    if has_bytes != has_text and field.type == (field.TYPE_STRING if has_bytes else field.TYPE_BYTES):
        converters[_TEXT] = str.encode if has_bytes else bytes.decode
        return converters[_TEXT]
    if field.message_type is None:
        return lambda value: value
    struct = _find_kind(kind, (inspect.StructType, inspect.DataclassType, inspect.TypedDictType))
    if struct is not None:
        return _build_struct_converter(struct, field.message_type, converters)
    if field.message_type.file.name == "google/protobuf/wrappers.proto":
        convert = _build_value_converter(kind, field.message_type.fields_by_name["value"], converters)
        return lambda wrapper: convert(wrapper.value)
    from google.protobuf import json_format

    # Times and durations as text, others as dicts.
    return functools.partial(json_format.MessageToDict, preserving_proto_field_name=True)


def _find_kind(kind: Any, classes: tuple[type, ...]) -> Any:
    """Returns the type of `classes` that `kind` is or contains, for example as list items; None if there is none."""
    if isinstance(kind, classes):
        return kind
    inner = (*getattr(kind, "types", ()), *(getattr(kind, name, None) for name in ("item_type", "value_type", "type")))
    return next(filter(None, (_find_kind(inner_type, classes) for inner_type in inner if inner_type is not None)), None)
