"""Describes the type of a table's rows, and finds stored values that another type would read wrongly. Free of I/O."""

from __future__ import annotations

import contextlib
import enum
import hashlib
import re
import typing
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from sixfold_events import models

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")
"""It differs in each process, for example in the text of a validator."""


class RowType(msgspec.Struct, frozen=True, kw_only=True):
    """What a later version needs to know about the type with which rows were written."""

    digest: str
    """It changes with the name, the type or the default of any field."""
    numbers: dict[str, int] = {}
    """The parts that are stored as a number and not by name, by their path: fields of tuples, and members of enums."""


class _Part(NamedTuple):
    path: str
    description: str
    number: int | None = None


def describe(value_type: Any) -> RowType:
    """Returns the description of a type that `row_codec.get_codec` accepts."""
    parts = list(_walk(value_type, "row", ()))
    digest = hashlib.blake2s(repr(parts).encode(), digest_size=8).hexdigest()
    return RowType(digest=digest, numbers={part.path: part.number for part in parts if part.number is not None})


def find_moved_part(stored: RowType, declared: RowType) -> str:
    """Describes a part that `declared` reads under another number than `stored` has written; empty if there is none."""
    for path, number in declared.numbers.items():
        if stored.numbers.get(path, number) != number:
            return (
                f"{path} is stored as number {stored.numbers[path]}, but is now number {number}, so it would get another "
                "value. Keep the old order, and add new fields and members at the end"
            )
    return ""


def _walk(hint: Any, path: str, ancestors: tuple[Any, ...]) -> Iterator[_Part]:
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    yield _Part(path, _ADDRESS.sub("", repr(hint)))
    if hint in ancestors or origin is typing.Literal:
        return
    ancestors = (*ancestors, hint)
    if origin is typing.Annotated:
        arguments = arguments[:1]
    elif isinstance(origin, enum.EnumMeta):
        yield from _walk_members(origin, path)
    elif isinstance(origin, type):
        yield from _walk_fields(origin, path, ancestors)
    for argument in arguments:
        yield from _walk(argument, path, ancestors)


def _walk_members(cls: Any, path: str) -> Iterator[_Part]:
    for member in cls:
        number = member.value if isinstance(member.value, int) else None
        yield _Part(f"{path}.{cls.__name__}.{member.name}", repr(member.value), number)


def _walk_fields(cls: Any, path: str, ancestors: tuple[Any, ...]) -> Iterator[_Part]:
    config = getattr(cls, "__struct_config__", None)
    is_tuple = issubclass(cls, tuple) or bool(config and config.array_like)
    if config and config.tag is not None:
        path = f"{path}.{config.tag}"
    for index, field in enumerate(_list_fields(cls)):
        field_path = f"{path}.{field.name}"
        yield _Part(field_path, f"{field.encode_name} {field.get_default is None}", index if is_tuple else None)
        yield from _walk(field.type, field_path, ancestors)


def _list_fields(cls: Any) -> tuple[models.FieldInfo, ...]:
    if models.has_fields(cls):
        return models.list_fields(cls)
    hints = {}
    if typing.is_typeddict(cls) or hasattr(cls, "_fields") or hasattr(cls, "__attrs_attrs__"):
        with contextlib.suppress(NameError):
            hints = typing.get_type_hints(cls, include_extras=True)
    names = getattr(cls, "_fields", hints)
    return tuple(models.FieldInfo(name, name, hints.get(name, Any), None) for name in names)
