"""Compares the patterns of a filter with the declared types, and rejects a test whose result they already decide.

A type is reduced to its shapes: the kinds of JSON values that a filter can see for it. A type that this module does
not know has any shape, so a pattern that can match is never rejected.

A filter sees a plain record before its validation, which can convert values. So only the names of its fields are checked.
"""

from __future__ import annotations

import collections.abc
import contextlib
import datetime
import difflib
import enum
import types
import typing
import uuid
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec

from sixfold.declaration import filters
from sixfold.declaration.filters import Pattern, PatternError
from sixfold_events.classes import models
from sixfold_events.records import plain

_TEXT = "text"
_NUMBER = "a number"
_KINDS: dict[Any, tuple[str, ...]] = {
    str: (_TEXT,),
    int: (_NUMBER,),
    float: (_NUMBER,),
    Decimal: (_TEXT, _NUMBER),
    bool: ("a bool",),
    type(None): ("None",),
}
_FORMATS = {
    bytes: "bytes in Base64",
    uuid.UUID: "a UUID in lower case",
    datetime.datetime: "a time such as 2020-01-31T12:00:00Z",
    datetime.date: "a date such as 2020-01-31",
    datetime.time: "a time such as 12:00:00",
}
"""The types whose values a filter sees as text in one form."""
_WRAPPERS = (typing.Union, types.UnionType, list, tuple, set, frozenset, collections.abc.Sequence)
"""A pattern applies to each of their members or elements."""
_METADATA: dict[str, Any] = {
    "topic": str,
    "partition": int,
    "offset": int,
    "timestamp": int,
    "key": str | None,
    "headers": dict[str, str | None],
    "attributes": dict[str, Any],
}


class _Shapes(NamedTuple):
    """What a filter can see for the types of one field."""

    kinds: set[str]
    constants: list[Any]
    """The values of its enums and literals."""
    classes: list[Any]
    mapping_values: list[Any]
    """The types of the values of its mappings, which have any field."""

    def describe(self) -> str:
        objects = ["an object"] if self.classes or self.mapping_values else []
        return " or ".join([*sorted(self.kinds), *map(repr, self.constants), *objects])


def check(patterns: Sequence[Pattern], classes: Sequence[Any], *, has_topic_patterns: bool) -> None:
    """Raises PatternError if a valid pattern has a field or a value that no record of the event `classes` can have."""
    metadata = dict(_METADATA)
    if classes and not has_topic_patterns:
        metadata["topic"] = typing.Literal[tuple(cls.__event__.topic for cls in classes)]
    is_plain = any(map(plain.is_plain, classes))
    value_hints = [hint for cls in classes for hint in (cls.hints if plain.is_plain(cls) else [cls])]
    if not value_hints or bytes in value_hints or str in value_hints:  # the filter parses such a record itself
        value_hints = [Any]
    for pattern in patterns:
        for name, inner in filters.list_items(pattern):
            hints = value_hints if name == "value" else [metadata[name]]
            with contextlib.suppress(models.UnresolvedTypeError):  # a class that is defined later
                _check_field(name, inner, hints, is_plain=is_plain and name == "value")
            if name == "attributes" and classes and not is_plain and isinstance(inner, Mapping) and "type" in inner:
                event_types = tuple(cls.__event__.type for cls in classes)
                _check_field("attributes.type", inner["type"], [typing.Literal[event_types]])


def _check_field(path: str, pattern: Any, hints: Sequence[Any], *, is_plain: bool = False) -> None:
    shapes = _collect_shapes(hints)
    if shapes is None or (is_plain and not _has_known_names(shapes)):
        return
    if isinstance(pattern, Mapping):
        for name, inner in filters.list_items(pattern):
            _check_member(f"{path}.{name}", name, inner, shapes, is_plain=is_plain)
        return
    for alternative in () if path == "value" or is_plain else pattern:  # the value of a tombstone is None
        if alternative == {"exists": True} and shapes.kinds <= {"None"} and not shapes.constants:
            raise PatternError(f"{path}: `exists` never matches an object; apply it to one of the object's fields")
        if not _can_match(alternative, shapes):
            raise PatternError(
                f"{path}: the field is {shapes.describe()}, so the result of {alternative!r} is the same for all "
                "events; correct the pattern, or the field's type"
            )


def _has_known_names(shapes: _Shapes) -> bool:
    """Whether the names in a plain record must be those that `shapes` has. A validator can read an object as text."""
    return bool(shapes.classes or shapes.mapping_values) and not any(map(models.reads_any_field, shapes.classes))


def _check_member(path: str, name: str, pattern: Any, shapes: _Shapes, *, is_plain: bool) -> None:
    fields = [field for cls in shapes.classes for field in models.list_declared_fields(cls)]
    tag_fields = [cls.__struct_config__.tag_field for cls in shapes.classes if issubclass(cls, msgspec.Struct)]
    if name in tag_fields or (is_plain and any(name in models.list_excluded_names(cls) for cls in shapes.classes)):
        return
    named = [field for field in fields if name in (models.list_names(field) if is_plain else [field.encode_name])]
    if hints := [*(field.type for field in named), *shapes.mapping_values]:
        _check_field(path, pattern, hints, is_plain=is_plain)
        return
    for field in fields:
        if name in (field.name, *field.other_names):
            raise PatternError(f"{path}: a filter uses the names in records; write {field.encode_name!r}")
    if filters.compile_pattern({name: pattern})({}):  # `exists: false` needs no field
        return
    if not shapes.classes:
        raise PatternError(f"{path}: {shapes.describe()} has no fields; write a list of alternatives, as in [{{…}}]")
    names = sorted({field.encode_name for field in fields}.union(filter(None, tag_fields)))
    similar = difflib.get_close_matches(str(name), names, n=1)
    guess = f"did you mean {similar[0]!r}? " if similar else ""
    advice = "; if records have it, add it to the class" if is_plain else ""
    raise PatternError(f"{path}: no consumed event has this field; {guess}expected one of {names}{advice}")


def _can_match(alternative: Any, shapes: _Shapes) -> bool:
    """Whether some value of `shapes` matches `alternative`. For `anything-but`: whether it excludes some value."""
    if not isinstance(alternative, Mapping):
        kinds = next(kinds for cls in type(alternative).__mro__ if (kinds := _KINDS.get(cls)))
        kinds += tuple(kind for cls, kind in _FORMATS.items() if _has_format(alternative, cls))
    else:
        [(operator, operand)] = alternative.items()
        if operator == "exists":
            return True
        if operator == "anything-but":
            return all(_can_match(excluded, shapes) for excluded in _list_excluded(operand))
        kinds = (_NUMBER,) if operator == "numeric" else (_TEXT, *_FORMATS.values())
    if shapes.kinds.intersection(kinds):
        return True
    return filters.compile_pattern({"field": [alternative]})({"field": shapes.constants})


def _has_format(value: Any, cls: type) -> bool:
    try:
        return bool(msgspec.to_builtins(msgspec.convert(value, cls)) == value)
    except msgspec.ValidationError:
        return False


def _list_excluded(operand: Any) -> list[Any]:
    """Returns the operand of `anything-but` as alternatives."""
    if isinstance(operand, Mapping):
        return [{operator: text} for operator, texts in operand.items() for text in _list_excluded(texts)]
    return list(operand) if isinstance(operand, list | tuple) else [operand]


def _collect_shapes(hints: Sequence[Any]) -> _Shapes | None:
    """Returns None if one of the types `hints` may have any shape."""
    shapes = _Shapes(set(), [], [], [])
    pending = list(hints)
    while pending:
        hint = models.get_plain_type(pending.pop())
        origin = typing.get_origin(hint)
        arguments = [argument for argument in typing.get_args(hint) if argument is not ...]
        if origin in (typing.Annotated, typing.Required, typing.NotRequired):
            pending.append(arguments[0])
        elif isinstance(hint, typing.NewType):
            pending.append(hint.__supertype__)
        elif origin in _WRAPPERS and arguments:
            pending += arguments
        elif origin in (dict, Mapping) and arguments:
            shapes.mapping_values.append(arguments[1])
        elif origin is typing.Literal:
            shapes.constants.extend(msgspec.to_builtins(arguments))
        elif isinstance(hint, enum.EnumType) and not issubclass(hint, enum.Flag):
            shapes.constants.extend(member.value for member in typing.cast("type[enum.Enum]", hint))
        elif isinstance(hint, type) and hint in _KINDS:
            shapes.kinds.update(_KINDS[hint])
        elif isinstance(hint, type) and hint in _FORMATS:
            shapes.kinds.add(_FORMATS[hint])
        elif _has_fixed_fields(hint):
            shapes.classes.append(hint)
        else:
            return None
    return shapes


def _has_fixed_fields(hint: Any) -> bool:
    if isinstance(hint, msgspec.StructMeta):
        return not hint.__struct_config__.array_like
    if isinstance(hint, type) and hasattr(hint, "__total__"):  # a TypedDict
        return True
    return models.is_model(hint) and not models.is_root_model(hint) and models.get_config(hint).get("extra") != "allow"
