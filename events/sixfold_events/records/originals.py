"""Remembers the JSON that the objects of a handler's value were read from, so that an output can restore what they lack.

A model lacks the members that its class does not declare, and a float lacks the digits of a long number. Objects are
known by their identity. So they keep their own types, they can be moved, and an equal new object inherits nothing.
"""

from __future__ import annotations

import contextlib
import copy
import datetime
import decimal
import enum
import functools
import math
import re
import uuid
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

import msgspec

from sixfold_events.classes import models
from sixfold_events.errors import DecodeError
from sixfold_events.records import plain

_NUMBER_MASK = bytes.maketrans(b"123456789.E", b"0" * 10 + b"e")
_LONG_NUMBER = b"0" * 17
"""16 digits and a point, after the mask."""
_TINY_NUMBER = re.compile(rb"e-000+(?:[\s,\]}]|$)")
parse = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
"""Keeps all digits of a number."""
_EXACT_TYPES = frozenset({type(None), bool, int, str})
_CONVERTED_TYPES = (decimal.Decimal, datetime.date, datetime.time, datetime.timedelta, uuid.UUID)
"""Several JSON values are read as the same object of these types."""


class Original(NamedTuple):
    value: Any
    """Referring to it keeps its id from being used again."""
    data: Any
    """Its result of `parse`. For a dict, only the members that it lacks."""
    derived: Mapping[str, Any] = {}
    """The fields that a validator or a path has taken from members with other names, and their values."""


Originals = dict[int, Original]
"""By the `id` of the value."""


class _Place(enum.Enum):
    """Which models enclose a part of an output. A long number keeps its digits at any place."""

    OUTSIDE = enum.auto()
    READ_MODEL = enum.auto()
    """Only those that the handler got. They keep their undeclared members, and the JSON of their fields."""
    NEW_MODEL = enum.auto()
    """A new one. It is how a handler removes members, and a shallow copy must do that at any depth."""


def may_be_rounded(text: bytes) -> bool:
    """Whether the JSON `text` may have a number that is too long or too small for a float."""
    masked = text.translate(_NUMBER_MASK)
    return _LONG_NUMBER in masked or (b"e-000" in masked and _TINY_NUMBER.search(masked) is not None)


def collect(value: Any, source: bytes) -> Originals:
    """Returns the originals of `value` and its parts. Call it before the handler can change `value`."""
    originals: Originals = {}
    try:
        pending = [(value, parse(source), False)]
    except msgspec.DecodeError, RecursionError:  # only pydantic has accepted it
        return originals
    while pending:
        part, data, is_transformed = pending.pop()
        cls: Any = type(part)
        if cls is float:
            if _is_rounded(part, data):
                originals[id(part)] = Original(part, data)
        elif isinstance(part, _CONVERTED_TYPES):
            if not is_transformed:
                originals[id(part)] = Original(part, data)
        else:
            if cls not in (dict, list) and models.has_fields(cls):
                may_derive = is_transformed or models.has_own_parser(cls)
                originals[id(part)] = Original(part, data, _copy_derived_fields(part, data) if may_derive else {})
                is_transformed = is_transformed or models.may_change_values(cls)
            elif cls is dict and not is_transformed and (members := _find_dropped_members(part, data)):
                originals[id(part)] = Original(part, members)
            has_other_order = isinstance(data, list) and (is_transformed or cls in (set, frozenset))
            pairs = _match_items(part, data) if has_other_order else _pair_parts(part, data)
            pending += [(inner, data[step], is_transformed) for step, inner in pairs]
    return originals


def _copy_derived_fields(model: Any, data: Any) -> dict[str, Any]:
    cls: Any = type(model)
    if not isinstance(data, dict) or not models.is_pydantic(cls):
        return {}
    attributes = {field.attribute for name, field in _index_fields(cls).items() if name in data}
    derived = set(getattr(model, "__pydantic_fields_set__", model.__pydantic_fields__)) - attributes
    return {name: copy.deepcopy(getattr(model, name, None)) for name in derived}


def _find_dropped_members(items: dict[Any, Any], data: Any) -> dict[str, Any]:
    """A `TypedDict` within a model is read without its undeclared items."""
    if not isinstance(data, dict) or len(items) >= len(data) or not items.keys() <= data.keys():
        return {}
    return {name: member for name, member in data.items() if name not in items}


def has_same_parts(value: Any, originals: Originals) -> bool:
    """Whether each model within `value` is the object that was read at its place."""
    original = originals.get(id(value))
    pending = [] if original is None else [(value, original.data)]
    while pending:
        part, data = pending.pop()
        if models.has_fields(type(part)) and (id(part) not in originals or originals[id(part)].data is not data):
            return False
        pending += [(inner, data[step]) for step, inner in _pair_parts(part, data)]
    return True


def restore(data: Any, value: Any, originals: Originals, place: _Place = _Place.OUTSIDE) -> Any:
    """Returns `data`, the JSON of `value`, with what `originals` have for it. It changes the containers in `data`."""
    original = originals.get(id(value))
    is_model = models.has_fields(type(value))
    if is_model and place is not _Place.NEW_MODEL:
        place = _Place.NEW_MODEL if original is None else _Place.READ_MODEL
    parts = list(value) if isinstance(value, set | frozenset) else value  # in the order in which they were written
    for step, part in list(_pair_parts(parts, data)):
        if not (isinstance(data, list) and _is_other_item(part, data[step])):
            data[step] = restore(data[step], part, originals, place)

    if original is None:
        return data
    if type(value) is float:
        return original.data if data == value else data
    if place is not _Place.READ_MODEL:
        return data
    if type(value) is dict:
        return data | {name: member for name, member in original.data.items() if name not in data}
    if not is_model:
        return original.data
    # Any undeclared member may have the former value of a derived field, which the handler may have masked.
    has_stale_member = any(getattr(value, name, None) != read for name, read in original.derived.items())
    if isinstance(data, dict) and isinstance(original.data, dict) and not has_stale_member:
        _add_members(data, original.data, type(value))
    return data


def _is_rounded(value: float, data: Any) -> bool:
    if type(data) is not msgspec.Raw:
        return False
    text = bytes(data).decode()
    with contextlib.suppress(ArithmeticError):  # an exponent that even a Decimal cannot have
        return text != repr(value) and float(text) == value and decimal.Decimal(text) != decimal.Decimal(repr(value))
    return False


def _pair_parts(value: Any, data: Any) -> Iterator[tuple[Any, Any]]:
    """Yields the parts of `value` that can have an original, each after its index or name in the JSON `data`."""
    cls: Any = type(value)
    parts: Any = ()
    if models.is_root_model(value):
        parts = _pair_parts(value.root, data)
    elif isinstance(data, list) and isinstance(value, list | tuple) and len(data) == len(value):
        parts = enumerate(value)
    elif isinstance(data, dict) and isinstance(value, Mapping):
        parts = [(str(name), part) for name, part in value.items() if str(name) in data]
    elif isinstance(data, dict) and models.has_fields(cls):
        attributes = _index_attributes(cls)
        extra = getattr(value, "__pydantic_extra__", None) or {}
        parts = [
            (name, getattr(value, attributes[name], None) if name in attributes else extra.get(name)) for name in data
        ]
    return (pair for pair in parts if type(pair[1]) not in _EXACT_TYPES)


def _match_items(value: Any, data: Sequence[Any]) -> list[tuple[Any, Any]]:
    """Does the same as `_pair_parts` for a set, or a list that a validator may have sorted or filtered."""
    items = value.root if models.is_root_model(value) else value
    if isinstance(items, set | frozenset):
        return list(_match_set(items, data))
    if not isinstance(items, list | tuple) or not all(models.has_fields(type(item)) for item in items):
        return list(_pair_parts(value, data))
    read = functools.cache(lambda cls, index: _read_values(cls, data[index]))

    def count_differences(item: Any, index: int) -> float:
        values = read(item.__class__, index)
        return math.inf if values is None else sum(getattr(item, name, None) != value for name, value in values.items())

    unused = list(range(len(data)))
    pairs = []
    changed = []
    for item in items:
        index = next((index for index in unused if not count_differences(item, index)), None)
        if index is None:
            changed.append(item)
        else:
            unused.remove(index)
            pairs.append((index, item))
    for item in changed if len(changed) == len(unused) else ():
        index = min(unused, key=functools.partial(count_differences, item))
        unused.remove(index)
        pairs.append((index, item))
    return pairs


def _match_set(items: Set[Any], data: Sequence[Any]) -> Iterator[tuple[int, Any]]:
    unmatched = {item: item for item in items if models.has_fields(type(item))}
    for cls in set(map(type, unmatched)):
        for index, member in enumerate(data):
            if (model := _read_model(cls, member)) in unmatched:
                yield index, unmatched.pop(model)


def _read_model(cls: Any, data: Any) -> Any:
    """Returns None if `data` does not fit `cls`."""
    try:
        return plain.build_decoder(cls)(msgspec.json.encode(data))
    except msgspec.DecodeError, DecodeError:
        return None


def _read_values(cls: Any, data: Any) -> dict[str, Any] | None:
    """Returns the values that `cls` reads from `data`, without defaults. None if `data` does not fit."""
    if (model := _read_model(cls, data)) is None:
        return None
    names = [field.attribute for name, field in _index_fields(cls).items() if isinstance(data, dict) and name in data]
    return {name: getattr(model, name, None) for name in names}


def _is_other_item(item: Any, data: Any) -> bool:
    """Whether a serializer has put the JSON `data` of another model at the place of `item`."""
    cls: Any = type(item)
    if not (isinstance(data, dict) and models.has_fields(cls)) or models.may_change_values(cls):
        return False
    attributes = _index_attributes(cls)
    names = [name for name, part in data.items() if type(part) in _EXACT_TYPES and name in attributes]
    values = {name: getattr(item, attributes[name], None) for name in names}
    return any(type(value) is type(data[name]) and value != data[name] for name, value in values.items())


def _add_members(data: dict[str, Any], original: dict[str, Any], cls: Any) -> None:
    """Adds the members of `original` that `cls` ignores, and gives its fields the names by which they were read."""
    fields = _index_fields(cls)
    for name in original:
        if (field := fields.get(name)) and field.output_name in data and name not in data:
            data[name] = data[field.output_name] if field.has_alias else data.pop(field.output_name)
    if models.get_config(cls).get("extra") in (None, "ignore"):  # otherwise, a missing member was removed
        data |= {name: member for name, member in original.items() if name not in fields and name not in data}


class _Field(NamedTuple):
    attribute: str
    output_name: str
    has_alias: bool = False
    """Whether the class has chosen `output_name`."""


@functools.cache
def _index_fields(cls: Any) -> dict[str, _Field]:
    """Returns the fields of `cls`, also excluded ones, by each name under which they are read."""
    if not models.is_pydantic(cls):
        fields = models.list_fields(cls)
        return {name: _Field(field.name, field.encode_name) for field in fields for name in models.list_names(field)}
    return {
        accepted: _Field(name, field.serialization_alias or name, bool(field.serialization_alias))
        for name, field in cls.__pydantic_fields__.items()
        for accepted in models.list_accepted_names(name, field, models.get_config(cls))
    }


@functools.cache
def _index_attributes(cls: Any) -> dict[str, str]:
    """Returns the attributes of `cls` by each name under which they are read or written."""
    fields = _index_fields(cls)
    written = {field.output_name: field.attribute for field in fields.values()}
    return written | {name: field.attribute for name, field in fields.items()}
