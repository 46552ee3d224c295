"""The format of values in a history. It keeps each value exactly, and reading runs no validator.

So a replay gets the values that the first execution got. Values are MessagePack. Types that it lacks are an extension
that holds a tag and its content. Classes are stored by name, and are looked up in the annotation.
"""

from __future__ import annotations

import datetime
import decimal
import enum
import functools
import re
import uuid
import zlib
import zoneinfo
from collections.abc import Callable
from typing import Any, NamedTuple, cast

import msgspec
from msgspec import msgpack

from sixfold import row_codec
from sixfold.row_codec import RowTypeError, RowValueError
from sixfold.workflows import value_types
from sixfold.workflows.value_types import Types
from sixfold_events.classes import instances, models

_EXTENSION_CODE = 6
_SCALARS = frozenset({type(None), bool, float, str, bytes})
_INT_RANGE = range(-(2**63), 2**64)
_COLLECTIONS: dict[str, type] = {"tuple": tuple, "set": set, "frozenset": frozenset}
_ANY = Types([Any])
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")
_MALFORMED = (msgspec.MsgspecError, TypeError, ValueError, LookupError, ArithmeticError, RecursionError)


def _format_datetime(value: datetime.datetime) -> str:
    """The format is that of RFC 9557, such as `2026-01-01T10:00:00+01:00[Europe/Berlin]`."""
    zone = value.tzinfo.key if isinstance(value.tzinfo, zoneinfo.ZoneInfo) else None
    return f"{value.isoformat()}[{zone}]" if zone else value.isoformat()


def _parse_datetime(text: str) -> datetime.datetime:
    """Keeps the stored offset without the zone if the zone is unknown here, or its rules have changed."""
    time_text, _, zone = text.removesuffix("]").partition("[")
    value = datetime.datetime.fromisoformat(time_text)
    try:
        local = value.replace(tzinfo=zoneinfo.ZoneInfo(zone)) if zone else value
    except zoneinfo.ZoneInfoNotFoundError:
        return value
    return next((other for other in (local, local.replace(fold=1)) if other.utcoffset() == value.utcoffset()), value)


class _Leaf(NamedTuple):
    tag: str
    dump: Callable[[Any], Any]
    load: Callable[[Any], Any]


_LEAVES: dict[type, _Leaf] = {
    int: _Leaf("int", hex, lambda text: int(text, 16)),
    decimal.Decimal: _Leaf("decimal", str, decimal.Decimal),
    uuid.UUID: _Leaf("uuid", str, uuid.UUID),
    datetime.datetime: _Leaf("datetime", _format_datetime, _parse_datetime),
    datetime.date: _Leaf("date", datetime.date.isoformat, datetime.date.fromisoformat),
    datetime.time: _Leaf("time", datetime.time.isoformat, datetime.time.fromisoformat),
    datetime.timedelta: _Leaf(
        "timedelta",
        lambda delta: [delta.days, delta.seconds, delta.microseconds],
        lambda parts: datetime.timedelta(*parts),
    ),
    bytearray: _Leaf("bytearray", bytes, lambda data: bytearray(memoryview(data))),
    msgspec.Raw: _Leaf("raw", bytes, msgspec.Raw),
    msgspec.UnsetType: _Leaf("unset", lambda _: None, lambda _: msgspec.UNSET),
}
_LEAVES_BY_TAG = {leaf.tag: leaf for leaf in _LEAVES.values()}


class _Record(msgspec.Struct, array_like=True, omit_defaults=True):
    """A Struct, a model or a named tuple."""

    name: str
    may_be_renamed: bool
    """Whether the annotation had only this class. Otherwise another name could be another member of a union."""
    fields: dict[str, Any]
    unset: list[str] = []
    """See `instances.list_unset`."""
    untyped: list[str] = []
    """Fields whose values did not have the annotated type, such as the default of `note: str = None`."""
    serialized: list[str] = []
    """Fields with types that only pydantic knows, such as URLs. They hold what its serializer returns."""
    attributes: dict[str, Any] | None = None
    """The other attributes, with the fields that pydantic excludes; None if it had none."""
    derived: dict[str, int] = {}
    """CRC-32 values of the attributes that cannot be stored, and that the class computes from its fields."""


class _UnknownClassError(RowValueError):
    pass


class Codec[T]:
    """Converts between the values of one annotation and bytes."""

    def __init__(self, value_type: Any) -> None:
        self.value_type = value_type
        self._types = Types([value_type])

    def decode(self, data: bytes, description: str = "the stored value") -> T:
        """Returns the value of `data`. Raises RowTypeError, whose message starts with `description`."""
        try:
            return cast("T", _load(msgpack.decode(data), self._types))
        except (RowTypeError, *_MALFORMED) as error:
            type_name = row_codec.format_type(self.value_type)
            raise RowTypeError(f"{description} does not have the type {type_name}: {error}") from error

    def encode(self, value: object) -> bytes:
        """Returns the bytes of `value`, even if it has another type; `decode` rejects them then. Raises RowValueError."""
        try:
            return msgpack.encode(_dump(value, self._types))
        except _MALFORMED as error:
            raise RowValueError(f"cannot store the {type(value).__name__}: {error}; convert the value") from error


@functools.lru_cache(1024)
def get_codec(value_type: Any) -> Codec[Any]:
    """Returns the codec of `value_type`. It is created at first use."""
    return Codec(value_type)


def _tag(tag: str, content: object) -> msgpack.Ext:
    return msgpack.Ext(_EXTENSION_CODE, msgpack.encode([tag, content]))


def _dump(value: Any, types: Types = _ANY) -> Any:
    """Returns `value` in the types of MessagePack."""
    cls: Any = type(value)
    if cls in _SCALARS or (cls is int and value in _INT_RANGE):
        return value
    if cls is list:
        return [_dump(element, types.elements) for element in value]
    if cls is dict:
        pairs = [(_dump(key, types.keys), _dump(element, types.elements)) for key, element in value.items()]
        return dict(pairs) if all(type(key) is str for key in value) else _tag("dict", pairs)
    if cls in _LEAVES:
        return _tag(_LEAVES[cls].tag, _LEAVES[cls].dump(value))
    if cls in _COLLECTIONS.values():
        elements = [_dump(element, types.elements) for element in value]
        return _tag(cls.__name__, elements if cls is tuple else sorted(elements, key=msgpack.encode))
    if isinstance(value, enum.Enum):
        return _tag("enum", [cls.__name__, types.enums == [cls], value.name, _dump(value.value)])
    if instances.is_record(cls):
        return _tag("record", _dump_record(value, types))
    raise _UnknownClassError(
        f"cannot store an instance of {cls.__name__}; convert it to plain data, a dataclass, a Struct or a pydantic model"
    )


def _dump_record(value: Any, types: Types) -> _Record:
    cls: Any = type(value)
    _check_secrets(value)
    record = _Record(cls.__name__, types.records == [cls], {}, instances.list_unset(value))
    fields = value_types.index_fields(cls)
    values = {name: getattr(value, name) for name in fields}
    for name, field in fields.items():
        try:
            record.fields[name] = _dump(values[name], types.get_field(cls, name))
        except _UnknownClassError:
            if not models.is_pydantic(cls):
                raise
            record.fields[name] = _serialize_field(value, name)
            record.serialized.append(name)
            continue
        if not field.types.accepts_value(values[name]):
            record.untyped.append(name)
    for name, element in (getattr(value, "__pydantic_extra__", None) or {}).items():
        if name in fields:
            raise RowValueError(f"{cls.__name__} has a field and an extra field named {name}; rename the field")
        record.fields[name] = _dump(element)
    if attributes := instances.get_attributes(value):
        _dump_attributes(cls, values, attributes, record)
    return record


def _dump_attributes(cls: type, values: dict[str, Any], attributes: dict[str, Any], record: _Record) -> None:
    record.attributes = {}
    for name, attribute in attributes.items():
        types = value_types.get_attribute_types(cls, name)
        try:
            node = _dump(attribute, types)
            _load(node, types)
        except _UnknownClassError, RowTypeError:
            if instances.derive_attributes(cls, values).get(name, ...) != attribute:
                raise RowValueError(
                    f"cannot store the {type(attribute).__name__} in {cls.__name__}.{name}, which is not among the "
                    "stored fields; keep its default, or convert it to plain data"
                ) from None
            record.derived[name] = _compute_checksum(attribute)
        else:
            record.attributes[name] = node


def _compute_checksum(attribute: Any) -> int:
    try:
        return zlib.crc32(msgpack.encode(_dump(attribute)))
    except _UnknownClassError:
        return zlib.crc32(_ADDRESS.sub("", repr(attribute)).encode(errors="replace"))


def _check_secrets(value: Any) -> None:
    if name := models.find_encrypted_class_field(type(value)):
        raise RowValueError(
            f"a history would hold the encrypted field {name} as plaintext; use a type "
            "without it, and read the value in a step"
        )


def _serialize_field(value: Any, name: str) -> Any:
    try:
        data = instances.dump_field(value, name)
        is_unchanged = instances.load_field(type(value), name, data) == getattr(value, name)
    except Exception:  # of the user's validators and serializers
        is_unchanged = False
    if not is_unchanged:
        raise RowValueError(
            f"{type(value).__name__}.{name} would be read back with another value; check that the field's validators "
            "accept what its serializer returns, and do not change it"
        )
    return _dump(data)


def _load(node: Any, types: Types) -> Any:
    """The reverse of `_dump`. Raises RowTypeError."""
    if type(node) is msgpack.Ext:
        tag, content = msgpack.decode(node.data)
        return _load_tagged(tag, content, types)
    _check_class(type(node), types)
    if type(node) is list:
        return [_load(element, types.elements) for element in node]
    return _load_tagged("dict", node.items(), types) if type(node) is dict else node


def _check_class(cls: type, types: Types) -> None:
    if not types.accepts(cls):
        raise RowTypeError(f"found a value of the type {cls.__name__}; declare a type that also fits it")


def _load_tagged(tag: str, content: Any, types: Types) -> Any:
    if tag == "record":
        return _load_record(msgspec.convert(content, _Record), types)
    if tag == "enum":
        return _load_member(content, types)
    if tag == "dict":
        _check_class(dict, types)
        return {_load(key, types.keys): _load(element, types.elements) for key, element in content}
    if tag in _COLLECTIONS:
        _check_class(_COLLECTIONS[tag], types)
        return _COLLECTIONS[tag](_load(element, types.elements) for element in content)
    value = _LEAVES_BY_TAG[tag].load(content)
    _check_class(type(value), types)
    return value


def _select_class(name: str, candidates: list[Any], *, may_be_renamed: bool) -> Any:
    matches = [cls for cls in candidates if cls.__name__ == name]
    if not matches and may_be_renamed:
        matches = candidates
    if len(matches) != 1:
        names = ", ".join(sorted(cls.__name__ for cls in candidates)) or "no such class"
        raise RowTypeError(f"found a {name}, and the annotation has {names}; annotate its type, under this name")
    return matches[0]


def _load_member(content: list[Any], types: Types) -> enum.Enum:
    class_name, may_be_renamed, name, node = content
    cls: type[enum.Enum] = _select_class(class_name, types.enums, may_be_renamed=may_be_renamed)
    value = _load(node, _ANY)
    member = cls(value)
    if member.value != value or cls.__members__.get(name or "", member) is not member:
        raise RowTypeError(f"{class_name}.{name} was stored with the value {value!r}; keep this member and its value")
    return member


def _load_record(record: _Record, types: Types) -> Any:
    cls = _select_class(record.name, types.records, may_be_renamed=record.may_be_renamed)
    fields = value_types.index_fields(cls)
    unknown = [name for name in record.fields if name not in fields]
    missing = [name for name in fields if name not in record.fields]
    if unknown and missing:
        raise RowTypeError(
            f"it has the field {', '.join(unknown)}, which {cls.__name__} lacks, and lacks its field "
            f"{', '.join(missing)}; a renamed field would lose its value, so keep the old field while runs have it"
        )
    values = {name: _get_stable_default(cls, fields[name].info) for name in missing}
    values |= {name: _load_field(cls, record, name, types) for name in record.fields if name in fields}
    if models.get_config(cls).get("extra") == "allow":
        values |= {name: _load(record.fields[name], _ANY) for name in unknown}
    value = instances.construct(cls, values, [*record.unset, *missing])
    for name in record.serialized:
        if name in fields and _sort(instances.dump_field(value, name)) != _sort(_load(record.fields[name], _ANY)):
            raise RowTypeError(f"the validators of {cls.__name__}.{name} now change its value; undo that")
    if record.attributes is not None or instances.has_private_attributes(cls):
        instances.set_attributes(value, _load_attributes(cls, values, record))
    return value


def _load_attributes(cls: type, values: dict[str, Any], record: _Record) -> dict[str, Any]:
    attributes = instances.derive_attributes(cls, values)
    for name, checksum in record.derived.items():
        if name in attributes and _compute_checksum(attributes[name]) != checksum:
            raise RowTypeError(
                f"{cls.__name__}.{name} now gets another value; compute it from the fields alone, as it was computed"
            )
    if new_names := attributes.keys() - {*(record.attributes or ()), *record.derived}:
        again = instances.derive_attributes(cls, values)
        for name in sorted(new_names):
            if _compute_checksum(attributes[name]) != _compute_checksum(again.get(name)):
                raise RowTypeError(
                    f"it lacks the attribute {cls.__name__}.{name}, which would have another value in each replay; "
                    "give it a constant default while older runs are open"
                )
    for name, node in (record.attributes or {}).items():
        attributes[name] = _load(node, value_types.get_attribute_types(cls, name))
    return attributes


def _load_field(cls: type, record: _Record, name: str, outer: Types) -> Any:
    try:
        if name in record.serialized:
            return instances.load_field(cls, name, _load(record.fields[name], _ANY))
        types = outer.get_field(cls, name)
        return _load(record.fields[name], types.lenient if name in record.untyped else types)
    except Exception as error:  # also of the user's validators
        raise RowTypeError(f"in {cls.__name__}.{name}, {error}") from error


def _sort(data: Any) -> Any:
    """Returns JSON data with sorted lists, because pydantic writes a set in an order that differs between processes."""
    if isinstance(data, dict):
        return {name: _sort(element) for name, element in data.items()}
    return sorted(map(_sort, data), key=repr) if isinstance(data, list) else data


def _get_stable_default(cls: type, field: models.FieldInfo) -> Any:
    if field.get_default is None:
        raise RowTypeError(f"it lacks the field {cls.__name__}.{field.name}; give new fields a constant default")
    if field.has_computed_default:
        raise RowTypeError(
            f"it lacks the field {cls.__name__}.{field.name}, whose default factory would give each replay another "
            "value; give this field a constant default, such as None, while older runs are open"
        )
    return field.get_default()


def to_json_data(data: bytes) -> Any:
    """Returns a stored value as JSON types, without its classes. Malformed data is returned as text."""
    try:
        return msgspec.to_builtins(_strip(msgpack.decode(data)), str_keys=True, enc_hook=repr)
    except _MALFORMED:
        return repr(data)


def _strip(node: Any) -> Any:
    if type(node) is list:
        return list(map(_strip, node))
    if type(node) is dict:
        return {key: _strip(element) for key, element in node.items()}
    if type(node) is not msgpack.Ext:
        return node
    tag, content = msgpack.decode(node.data)
    if tag == "record":
        return _strip(msgspec.convert(content, _Record).fields)
    if tag == "enum":
        return _strip(content[-1])
    if tag == "dict":
        return {str(_strip(key)): _strip(element) for key, element in content}
    return _strip(content) if tag in (*_COLLECTIONS, "raw", "unset") else _LEAVES_BY_TAG[tag].load(content)
