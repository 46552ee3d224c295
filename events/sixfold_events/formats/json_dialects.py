"""Reads the JSON of other languages and libraries in the same way for each kind of class.

`adapt` prevents what the libraries would change: msgspec rounds nanoseconds, also to the next day; pydantic reads a
number for a `Decimal` as a float; both round a large integer for a `float`. After a library has rejected a value, it
also accepts Go's null for a collection with a default, and Protobuf's `"250"` for an `int` and `"1.5s"` for a duration.
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import functools
import re
import typing
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from sixfold_events.classes import models
from sixfold_events.errors import EventDataError
from sixfold_events.formats import connect, conversion, scalars, spelling

TIME_KINDS = (inspect.DateTimeType, inspect.TimeType, inspect.TimeDeltaType)
_COLLECTION_KINDS = (inspect.CollectionType, inspect.DictType, inspect.BytesType)
_EXACT_KINDS = (inspect.StrType, inspect.IntType, inspect.BoolType)
_QUIET = decimal.Context(traps=[])
_ANY = inspect.AnyType()
_NAMES_LISTED_MAX = 20
_NAMES_CACHED_MAX = 10_000
_NAME_BYTES_MAX = 100
_FLOAT_DIGITS = 16
"""A float holds each integer with fewer digits."""
_MASK = bytes.maketrans(b"123456789,[- \t\r\n", b"000000000:::::::")
"""Turns each digit into 0, and what can precede a number into a colon."""


class Number(decimal.Decimal):
    """A JSON number with a fraction or an exponent, before the type of its field is known."""


def _parse_number(text: str) -> Number:
    msgspec.json.decode(text)  # rejects a number that is out of range
    return Number(text, _QUIET)


parse_exactly = msgspec.json.Decoder(float_hook=_parse_number).decode
_parse_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_find_names = re.compile(rb'("[^"]*")\s*:').findall
"""Returns the names of the members at any depth, in their quotes. It may also return parts of strings."""
_encode = msgspec.json.Encoder(decimal_format="number", enc_hook=decimal.Decimal).encode


class Reader:
    """Reads the JSON of one type. Get it with `get_reader`, which creates it once per type."""

    def __init__(self, hint: Any) -> None:
        self.kind = _describe(hint)
        self._fields = {} if models.reads_any_field(hint) else _index_fields(self.kind)
        self._starts = tuple(b"{" + _encode(name) for name in self._fields)
        self._has_only_defaults = self._fields and not any(field.is_required for field in self._fields.values())
        kinds = {name: _strip_none(field.kind) for name, field in self._fields.items()}
        self._inexact_kinds = {name: kind for name, kind in kinds.items() if not isinstance(kind, _EXACT_KINDS)}
        self._has_aliases = models.has_aliases(hint)
        self._marks = _list_marks(hint)
        classes = {part for part in models.list_types(hint) if models.has_fields(part)}
        self._classes_with_defaults = list(filter(spelling.index_optional_fields, classes))
        self._harmless_names: set[bytes] = set()
        """Names that are no misspelling at any place."""

    def decode[T](self, decode: Callable[[bytes], T], text: bytes) -> T:
        """Returns the result of the library's function `decode`. Raises its errors, and EventDataError."""
        if self._has_only_defaults and not text.startswith(self._starts) and text.lstrip().startswith(b"{"):
            self._check_names(_parse_members(text))
        if self._classes_with_defaults and not self._harmless_names.issuperset(names := _find_names(text)):
            self._check_spelling(text, set(names) - self._harmless_names)
        if self._has_aliases or (self._marks and self._may_be_rounded(text)):
            text = self._adapt_text(text)
        try:
            return decode(text)
        except msgspec.ValidationError:
            data = parse_exactly(text)
            self._check_names(data)
            return decode(_encode(adapt(data, self.kind, is_lenient=True)))

    def _adapt_text(self, text: bytes) -> bytes:
        """Go writes nanoseconds in most records, so this parses only the members that can need it."""
        if self._has_aliases or not self._fields or not text.startswith(b"{"):
            return _encode(adapt(parse_exactly(text), self.kind))
        members: dict[str, Any] = _parse_members(text)
        for name, kind in self._inexact_kinds.items():
            if name not in members or (type(kind) is inspect.FloatType and len(members[name]) < _FLOAT_DIGITS):
                continue
            value = parse_exactly(members[name])
            is_time = type(value) is str and type(kind) in TIME_KINDS
            members[name] = connect.cut_to_microseconds(value) if is_time else adapt(value, kind, path=name)
        return _encode(members)

    def _check_names(self, data: Any) -> None:
        """Raises EventDataError if `data` is an object that has members, but none that the class knows."""
        if self._fields and isinstance(data, dict) and data and data.keys().isdisjoint(self._fields):
            names = ", ".join(ascii(name[:100]) for name in list(data)[:_NAMES_LISTED_MAX])
            raise EventDataError(
                f"expected one of the fields {', '.join(self._fields)}, found only unknown fields: {names}; use these "
                "names in the class, or skip such records with filter="
            )

    def _check_spelling(self, text: bytes, names: set[bytes]) -> None:
        """Raises EventDataError for a misspelled member. It parses `text` only if one of `names` could be one."""
        suspects = set(filter(self._may_be_misspelled, names))
        if len(self._harmless_names) < _NAMES_CACHED_MAX:
            self._harmless_names.update(name for name in names - suspects if len(name) < _NAME_BYTES_MAX)
        if suspects:
            adapt(parse_exactly(text), self.kind)

    def _may_be_misspelled(self, quoted_name: bytes) -> bool:
        try:
            name = msgspec.json.decode(quoted_name)
        except msgspec.DecodeError, UnicodeDecodeError:
            return False
        return any(spelling.find_misspelling(cls, [name]) for cls in self._classes_with_defaults)

    def _may_be_rounded(self, text: bytes) -> bool:
        masked = text.translate(_MASK)
        return masked.find(b"0000000") >= 0 and any(map((b":" + masked).count, self._marks))


get_reader: Callable[[Any], Reader] = functools.cache(Reader)


def _list_marks(hint: Any) -> list[bytes]:
    """Masked text without these marks has no value that would be rounded. pydantic rounds only durations."""
    times = [datetime.timedelta] if models.is_pydantic(hint) else [datetime.timedelta, datetime.datetime, datetime.time]
    marks = [b".0000000"] if models.contains(hint, *times) else []
    if models.contains(hint, float):
        marks.append(b":0000000000000000")
        marks += [b'"0000000000000000'] if models.has_pydantic(hint) else []
    unions = map(conversion.list_members, models.list_types(hint))
    if any(decimal.Decimal in members and (float in members or models.has_pydantic(hint)) for members in unions):
        marks += [b".00000000", b"00000000.", b":0000000000000000"]
    return marks


class _Field(NamedTuple):
    name: str
    """Its current name in records."""
    kind: inspect.Type
    is_required: bool = True
    is_strict: bool = False


def _describe(hint: Any, enclosing: tuple[Any, ...] = ()) -> inspect.Type:
    with contextlib.suppress(TypeError):  # raised for a union that only pydantic or Avro has
        return inspect.type_info(hint)
    describe = functools.partial(_describe, enclosing=(*enclosing, hint))
    if hint not in enclosing and (members := conversion.list_members(hint)) != [hint]:
        return inspect.UnionType(tuple(map(describe, members)))
    origin = typing.get_origin(hint)
    if hint in enclosing or not isinstance(origin, type) or not issubclass(origin, Collection):
        return inspect.CustomType(hint)
    kinds = [describe(argument) for argument in typing.get_args(hint) if argument is not Ellipsis]
    if issubclass(origin, Mapping):
        return inspect.DictType(kinds[0], kinds[-1])
    return inspect.ListType(kinds[0]) if len(kinds) == 1 else inspect.TupleType(tuple(kinds))


def _strip_none(kind: inspect.Type) -> inspect.Type:
    """Returns the type of `X` for that of `X | None`, and other types unchanged."""
    members = [member for member in getattr(kind, "types", ()) if not isinstance(member, inspect.NoneType)]
    return members[0] if len(members) == 1 else kind


def _index_fields(kind: Any) -> dict[str, _Field]:
    """Returns the fields of a class by each name under which they are read; nothing for another type."""
    cls = getattr(kind, "cls", None)
    return _index_class_fields(cls) if isinstance(cls, type) or hasattr(kind, "fields") else {}


@functools.cache
def _index_class_fields(cls: Any) -> dict[str, _Field]:
    kind = _ANY if models.is_pydantic(cls) else _describe(cls)
    fields = {
        info.encode_name: _Field(info.encode_name, info.type, info.required) for info in getattr(kind, "fields", ())
    }
    for info in models.list_declared_fields(cls):
        is_strict = models.get_config(cls).get("strict") or "strict=True" in repr(info.type)
        is_required = not (info.get_default or info.factory)
        field = fields.get(info.encode_name) or _Field(info.encode_name, _describe(info.type), is_required, is_strict)
        fields |= dict.fromkeys(models.list_names(info), field)
        fields |= {name: field._replace(name=name) for name in info.other_names}
    if tag_field := getattr(kind, "tag_field", None):
        fields[tag_field] = _Field(tag_field, _ANY, is_required=False)
    return fields


def adapt(value: Any, kind: Any, *, is_lenient: bool = False, path: str = "") -> Any:
    """Returns the parsed JSON `value` in a form that is read correctly as the type `kind`. Raises EventDataError."""
    kind = _select(kind, value)
    if isinstance(value, dict):
        return _adapt_object(value, kind, is_lenient=is_lenient, path=path)
    if isinstance(value, list):
        kinds = getattr(kind, "item_types", None) or [field.type for field in getattr(kind, "fields", ())]
        kinds = [*kinds, *[getattr(kind, "item_type", _ANY)] * len(value)]
        return [
            adapt(item, kinds[index], is_lenient=is_lenient, path=f"{path}[{index}]")
            for index, item in enumerate(value)
        ]
    if isinstance(value, str) and isinstance(kind, TIME_KINDS):
        return connect.cut_to_microseconds(scalars.to_iso_duration(value) if is_lenient else value)
    if isinstance(value, str) and isinstance(kind, inspect.IntType) and is_lenient:
        return scalars.parse_integer(value)
    if isinstance(kind, inspect.DecimalType) and (isinstance(value, Number) or scalars.is_rounded_integer(value)):
        return str(value)
    if isinstance(kind, inspect.FloatType) and scalars.is_rounded_integer(value):
        reason = "a float would round this integer; declare the field as int or Decimal"
        raise EventDataError(reason, field=path.removeprefix("."))
    return float(value) if isinstance(value, Number) else value


def _adapt_object(data: dict[str, Any], kind: Any, *, is_lenient: bool, path: str) -> dict[str, Any]:
    fields = _index_fields(kind)
    problem = fields and spelling.find_misspelling(kind.cls, data)
    if problem and models.has_own_parser(kind.cls):
        problem = spelling.find_misspelling(kind.cls, [*data, *_list_parsed_fields(kind.cls, data)])
    if problem:
        raise EventDataError(problem, field=path.removeprefix("."))
    adapted = {}
    for name, value in data.items():
        field = fields.get(name) or _Field(adapt(name, getattr(kind, "key_type", _ANY)), _find_value_kind(kind, name))
        accepts_dialects = is_lenient and not field.is_strict
        is_nil = (
            value is None and accepts_dialects and isinstance(field.kind, _COLLECTION_KINDS) and not field.is_required
        )
        is_replaced = bool(fields) and field.name != name and field.name in data
        if not is_nil and not is_replaced:
            adapted[field.name] = adapt(value, field.kind, is_lenient=accepts_dialects, path=f"{path}.{name}")
    return adapted


def _list_parsed_fields(cls: Any, data: dict[str, Any]) -> list[str]:
    """Returns the names of the fields that a class of pydantic sets from `data`; all if that is unknown."""
    fields = models.list_fields(cls)
    with contextlib.suppress(ValueError, AttributeError):  # the latter for a dataclass
        parsed = cls.__pydantic_validator__.validate_json(_encode(data)).model_fields_set
        fields = tuple(field for field in fields if field.name in parsed)
    return [field.encode_name for field in fields]


def _find_value_kind(kind: Any, name: str) -> Any:
    """Returns the type of the member `name` of an object. For a union, it is the union of those types."""
    if isinstance(kind, inspect.UnionType):
        return inspect.UnionType(tuple(_find_value_kind(member, name) for member in kind.types))
    field = _index_fields(kind).get(name)
    return field.kind if field else getattr(kind, "value_type", _ANY)


def _select(kind: Any, value: Any) -> Any:
    """Returns the member of a union that reads `value`; for an object or an array, all those that may read it."""
    if isinstance(kind, inspect.Metadata):
        return _select(kind.type, value)
    if isinstance(kind, inspect.CustomType):
        if models.is_root_model(kind.cls):
            return _select(_index_fields(kind)["root"].kind, value)
        kind = kind if models.has_fields(kind.cls) else _describe(models.get_plain_type(kind.cls))
    if not isinstance(kind, inspect.UnionType):
        return kind
    members = [_select(member, value) for member in kind.types if not isinstance(member, inspect.NoneType)]
    if len(members) > 1 and isinstance(value, dict):
        members = [member for member in members if _is_member_for(member, value)]
    if len(members) == 1:
        return members[0]
    if isinstance(value, dict):
        return inspect.UnionType(tuple(members))
    if isinstance(value, list):
        items = [member.item_type for member in members if hasattr(member, "item_type")]
        return inspect.ListType(inspect.UnionType(tuple(items)))
    return next((member for cls in _rank_kinds(value) for member in members if isinstance(member, cls)), _ANY)


def _rank_kinds(value: Any) -> tuple[type, ...]:
    """Returns the members that a union may have for a single value, first those that keep it unchanged."""
    if isinstance(value, str):
        return (inspect.StrType, inspect.DecimalType, *TIME_KINDS)
    if not isinstance(value, Number):
        return (inspect.IntType, inspect.AnyType, inspect.DecimalType, inspect.FloatType)
    return (inspect.FloatType, inspect.DecimalType) if scalars.is_float(value) else (inspect.DecimalType,)


def _is_member_for(kind: Any, data: dict[str, Any]) -> bool:
    if tag_field := getattr(kind, "tag_field", None):
        return bool(data.get(tag_field) == kind.tag)
    fields = _index_fields(kind)
    tags = [(name, field.kind.values) for name, field in fields.items() if isinstance(field.kind, inspect.LiteralType)]
    has_other_tag = any(data[name] not in values for name, values in tags if name in data)
    return not has_other_tag and (bool(fields) or isinstance(kind, inspect.DictType | inspect.UnionType))
