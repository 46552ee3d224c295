"""Reads the JSON of other languages and libraries in the same way for each kind of class.

`adapt` prevents what the libraries would change: msgspec rounds nanoseconds, also to the next day; pydantic reads a
number for a `Decimal` as a float; both round a large integer for a `float`. After a library has rejected a value, it
also accepts Go's null for a collection with a default, and Protobuf's `"250"` for an `int` and `"1.5s"` for a duration.
"""

from __future__ import annotations

import datetime
import decimal
import functools
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec import inspect

from sixfold_events import connect, conversion, models, scalars
from sixfold_events.errors import EventDataError

T = TypeVar("T")

TIME_KINDS = (inspect.DateTimeType, inspect.TimeType, inspect.TimeDeltaType)
_COLLECTION_KINDS = (inspect.CollectionType, inspect.DictType, inspect.BytesType)
_EXACT_KINDS = (inspect.StrType, inspect.IntType, inspect.BoolType)
_QUIET = decimal.Context(traps=[])
_ANY = inspect.AnyType()
_NAMES_LISTED_MAX = 20
_MASK = bytes.maketrans(b"123456789,[- \t\r\n", b"000000000:::::::")
"""Turns each digit into 0, and what can precede a number into a colon."""


class Number(decimal.Decimal):
    """A JSON number with a fraction or an exponent, before the type of its field is known."""


def _parse_number(text: str) -> Number:
    msgspec.json.decode(text)  # rejects a number that is out of range
    return Number(text, _QUIET)


parse_exactly = msgspec.json.Decoder(float_hook=_parse_number).decode
_parse_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode = msgspec.json.Encoder(decimal_format="number").encode


class Reader:
    """Reads the JSON of one type. Get it with `get_reader`, which creates it once per type."""

    def __init__(self, hint: Any) -> None:
        self.kind = _describe(hint)
        self._fields = {} if models.reads_any_field(hint) else _index_fields(self.kind)
        self._starts = tuple(b"{" + _encode(name) for name in self._fields)
        self._has_only_defaults = self._fields and not any(field.is_required for field in self._fields.values())
        self._inexact_names = {name for name, field in self._fields.items() if not isinstance(field.kind, _EXACT_KINDS)}
        self._has_aliases = models.has_aliases(hint)
        self._marks = _list_marks(hint)

    def decode(self, decode: Callable[[bytes], T], text: bytes) -> T:
        """Returns the result of the library's function `decode`. Raises its errors, and EventDataError."""
        if self._has_only_defaults and not text.startswith(self._starts) and text.lstrip().startswith(b"{"):
            self._check_names(_parse_members(text))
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
        for name in self._inexact_names.intersection(members):
            members[name] = adapt(parse_exactly(members[name]), self._fields[name].kind, path=name)
        return _encode(members)

    def _check_names(self, data: Any) -> None:
        """Raises EventDataError if `data` is an object that has members, but none that the class knows."""
        if self._fields and isinstance(data, dict) and data and data.keys().isdisjoint(self._fields):
            names = ", ".join(ascii(name[:100]) for name in list(data)[:_NAMES_LISTED_MAX])
            raise EventDataError(
                f"expected one of the fields {', '.join(self._fields)}, found only unknown fields: {names}; use these "
                "names in the class, or skip such records with filter="
            )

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
    if models.has_pydantic(hint) and models.contains(hint, decimal.Decimal):
        marks += [b".00000000", b"00000000."]
    return marks


class _Field(NamedTuple):
    name: str
    """Its current name in records."""
    kind: inspect.Type
    is_required: bool = True
    is_strict: bool = False


def _describe(hint: Any) -> inspect.Type:
    try:
        return inspect.type_info(hint)
    except TypeError:  # a union that only pydantic or Avro has
        return _ANY


def _index_fields(kind: Any) -> dict[str, _Field]:
    """Returns the fields of a class by each name under which they are read; nothing for another type."""
    cls = getattr(kind, "cls", None)
    return {} if cls is None else _index_class_fields(cls)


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
        fields |= dict.fromkeys(conversion.list_names(info), field)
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
    if isinstance(value, Number):
        return str(value) if isinstance(kind, inspect.DecimalType) else float(value)
    if type(value) is int and isinstance(kind, inspect.FloatType):
        rounded = float(decimal.Decimal(value))
        if value not in (rounded, decimal.Decimal(repr(rounded))):  # Go and JavaScript print 1e20 as an integer
            reason = "a float would round this integer; declare the field as int or Decimal"
            raise EventDataError(reason, field=path.removeprefix("."))
    return value


def _adapt_object(data: dict[str, Any], kind: Any, *, is_lenient: bool, path: str) -> dict[str, Any]:
    fields = _index_fields(kind)
    adapted = {}
    for name, value in data.items():
        field = fields.get(name) or _Field(
            adapt(name, getattr(kind, "key_type", _ANY)), getattr(kind, "value_type", _ANY)
        )
        accepts_dialects = is_lenient and not field.is_strict
        is_nil = (
            value is None and accepts_dialects and isinstance(field.kind, _COLLECTION_KINDS) and not field.is_required
        )
        is_replaced = bool(fields) and field.name != name and field.name in data
        if not is_nil and not is_replaced:
            adapted[field.name] = adapt(value, field.kind, is_lenient=accepts_dialects, path=f"{path}.{name}")
    return adapted


def _select(kind: Any, value: Any) -> Any:
    """Returns the member of a union that reads `value`."""
    if isinstance(kind, inspect.Metadata):
        return _select(kind.type, value)
    if isinstance(kind, inspect.CustomType):
        if models.is_root_model(kind.cls):
            return _select(_index_fields(kind)["root"].kind, value)
        return kind if models.has_fields(kind.cls) else _describe(models.get_plain_type(kind.cls))
    if not isinstance(kind, inspect.UnionType):
        return kind
    members = [_select(member, value) for member in kind.types if not isinstance(member, inspect.NoneType)]
    return next((member for member in members if len(members) == 1 or _is_member_for(member, value)), _ANY)


def _is_member_for(kind: Any, value: Any) -> bool:
    if isinstance(value, dict):
        tag_field = getattr(kind, "tag_field", None)
        return value.get(tag_field) == kind.tag if tag_field else bool(_index_fields(kind)) or hasattr(kind, "key_type")
    return hasattr(kind, "item_type") if isinstance(value, list) else isinstance(kind, TIME_KINDS)
