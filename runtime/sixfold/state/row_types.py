"""Describes the type of a table's rows, and finds stored values that another type would read wrongly. Free of I/O."""

from __future__ import annotations

import contextlib
import datetime
import enum
import hashlib
import re
import reprlib
import types
import typing
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from sixfold import row_codec
from sixfold_events.classes import models

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")
"""It differs in each process, for example in the text of a validator."""
_ENCODER = msgspec.json.Encoder(order="sorted", decimal_format="number")
_ANY_FIELD = "*"
_ADVICE = "Keep the old field beside the new one, or convert the rows with `sixfold tables export` and `import`"


class RowType(msgspec.Struct, frozen=True, kw_only=True):
    """What a later version needs to know about the type with which rows were written."""

    digest: str
    """It changes with the name or the type of any field."""
    fields: tuple[str, ...] = ()
    """The paths of the fields that are stored by name. That of a dict ends with `*`."""
    conventions: dict[str, str] = {}
    """What a row does not say about a part, by its path: for example, which field of a tuple is the first."""
    defaults: dict[str, str] = {}
    """How it reads the fields that an earlier type has omitted. The keys are those of its `conventions`."""
    default_values: dict[str, str] = {}
    """A checksum of each constant default, by the field's path. Rows from before the field was added have this value."""


class _Part(NamedTuple):
    path: str
    description: str = ""
    is_field: bool = False
    convention: str = ""
    default: str = ""


class _Default(NamedTuple):
    path: str
    checksum: str


def describe(value_type: Any) -> RowType:
    """Returns the description of a type that `row_codec.get_codec` accepts."""
    items = list(_walk(value_type, "row", ()))
    parts = [item for item in items if isinstance(item, _Part)]
    return RowType(
        digest=hashlib.blake2s(repr(parts).encode(), digest_size=8).hexdigest(),
        fields=tuple(sorted({part.path for part in parts if part.is_field})),
        conventions={part.path: part.convention for part in parts if part.convention},
        defaults={part.path: part.default for part in parts if part.default},
        default_values={item.path: item.checksum for item in items if isinstance(item, _Default)},
    )


def find_changed_convention(stored: RowType, declared: RowType) -> str:
    """Describes a part to which `declared` gives another meaning than `stored`; empty if there is none."""
    for path, convention in (declared.defaults | declared.conventions).items():
        if stored.conventions.get(path, convention) != convention:
            return (
                f"{path} is stored as {stored.conventions[path]}, but is now {convention}, so rows would get other values. "
                "Undo that, and add new fields and members at the end; or "
                "convert the rows with `sixfold tables export` and `import`"
            )
    return ""


class RowCheck:
    """Finds the rows that were written with the type `stored`, and that `value_type` would read as something else."""

    def __init__(self, stored: RowType | None, value_type: Any) -> None:
        self._codec = row_codec.get_codec(value_type)
        self._stored = stored
        old_paths = () if stored is None else stored.fields
        self._old_names = {path.rpartition(".")[2] for path in old_paths}
        declared = describe(value_type)
        self._added = sorted(set(declared.fields).difference(old_paths))
        old_defaults = {} if stored is None else stored.default_values
        self._changed_defaults = {
            path.rpartition(".")[2]
            for path, checksum in declared.default_values.items()
            if old_defaults.get(path, checksum) != checksum
        }

    def check(self, data: bytes) -> None:
        """Raises RowTypeError if the row `data` cannot be decoded, would change, or seems to have a renamed field."""
        if self._stored is None:
            self._codec.decode_checked(data)
            return
        value = self._codec.decode(data)
        with contextlib.suppress(msgspec.MsgspecError, TypeError, ValueError):  # such as a dict whose keys have fields
            if (encoded := self._codec.encode_unchecked(value)) != data:
                stored = msgspec.msgpack.decode(data)
                self._compare(stored, msgspec.msgpack.decode(encoded))
                row_codec.check_defaults(value, stored, self._changed_defaults)

    def _compare(self, stored: Any, read: Any) -> None:
        if isinstance(stored, dict) and isinstance(read, dict):
            fields = {str(name): value for name, value in read.items()}
            for name, value in stored.items():
                if str(name) in fields:
                    self._compare(value, fields[str(name)])
                else:
                    self._check_dropped(str(name))
        elif isinstance(stored, list) and isinstance(read, list) and len(stored) <= len(read):
            if sorted(map(repr, stored)) != sorted(map(repr, read)):  # a set has no order
                for pair in zip(stored, read, strict=False):
                    self._compare(*pair)
        elif not _is_same_scalar(stored, read):
            raise row_codec.RowTypeError(
                f"the stored value {reprlib.repr(stored)} would be read as {reprlib.repr(read)}. {_ADVICE}"
            )

    def _check_dropped(self, name: str) -> None:
        """A field may be removed, unless another is added. One that an earlier version has removed does not count."""
        if _ANY_FIELD in self._old_names and name not in self._old_names and not name.isidentifier():
            raise row_codec.RowTypeError(f"the stored key {reprlib.repr(name)} would be lost. {_ADVICE}")
        if self._added and not self._old_names.isdisjoint((name, _ANY_FIELD)):
            raise row_codec.RowTypeError(
                f"the stored value has the field {name}, which the type lacks, and the type has the new field "
                f"{self._added[0].removeprefix('row.')}; a renamed field would lose its value. {_ADVICE}"
            )


def _is_same_scalar(stored: Any, read: Any) -> bool:
    """A `Decimal` is stored as text, and pydantic also stores times and bytes as text, in its own spelling."""
    if stored == read or str(stored) == str(read):
        return True
    text, other = (stored, read) if isinstance(stored, str) else (read, stored)
    for kind in (datetime.datetime, datetime.timedelta):
        with contextlib.suppress(msgspec.ValidationError):
            return msgspec.convert(text, kind) == msgspec.convert(other, kind)
    return isinstance(text, str) and other == text.encode()


def _walk(hint: Any, path: str, ancestors: tuple[Any, ...]) -> Iterator[_Part | _Default]:
    origin = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    yield _Part(path, _ADDRESS.sub("", repr(hint)))
    if hint in ancestors or origin is typing.Literal:
        return
    ancestors = (*ancestors, hint)
    if origin is typing.Annotated:
        yield from _walk(arguments[0], path, ancestors)
    elif origin in (typing.Union, types.UnionType):
        yield from _walk_union(arguments, path, ancestors)
    elif isinstance(origin, enum.EnumMeta):
        yield from _walk_members(origin, path)
    else:
        if isinstance(origin, type):
            yield from _walk_fields(origin, path, ancestors)
        for index, argument in enumerate(arguments):
            yield from _walk(argument, f"{path}[{index}]", ancestors)


def _walk_union(members: tuple[Any, ...], path: str, ancestors: tuple[Any, ...]) -> Iterator[_Part | _Default]:
    for member in members:
        yield from _walk(member, path, ancestors)
    if sum(_get_tag(member) is not None for member in members) > 1:
        yield _Part(f"the class of {path}", convention="a tag")
    for index, member in enumerate(filter(_is_chosen_by_order, members)):
        yield _Part(f"{member.__name__} in {path}", convention=f"choice {index}")


def _walk_members(cls: Any, path: str) -> Iterator[_Part]:
    for member in cls:
        convention = f"number {member.value}" if isinstance(member.value, int) else repr(member.value)
        yield _Part(f"{member.name} in {path}", convention=convention)


def _walk_fields(cls: Any, path: str, ancestors: tuple[Any, ...]) -> Iterator[_Part | _Default]:
    config = getattr(cls, "__struct_config__", None)
    fields = models.list_declared_fields(cls)
    is_tuple = issubclass(cls, tuple) or bool(config and config.array_like)
    if cls in (Any, object) or (issubclass(cls, Mapping) and not fields):
        yield _Part(f"{path}.{_ANY_FIELD}", is_field=True)
    elif _is_chosen_by_order(cls):
        yield _Part(f"{cls.__name__} in {path}", convention="choice 0")
    if _get_tag(cls) is not None:
        yield _Part(f"the tag of {cls.__name__} in {path}", convention=repr(_get_tag(cls)))
        path = f"{path}.{_get_tag(cls)}"
    elif fields:
        yield _Part(f"the class of {path}", convention="the only one")
    for index, field in enumerate(fields):
        name = field.name if is_tuple or models.is_pydantic(cls) else field.encode_name
        field_path = f"{path}.{name}"
        convention = f"number {index}" if is_tuple else ""
        yield _Part(field_path, str(field.get_default is None), is_field=not is_tuple, convention=convention)
        if field.get_default is not None and not field.has_computed_default:
            yield from _walk_default(field.get_default(), field_path)
        yield from _walk(field.type, field_path, ancestors)
    if config is not None:
        yield from _walk_struct(cls, path, omits_defaults=config.omit_defaults)


def _walk_default(default: Any, path: str) -> Iterator[_Default]:
    """A default with objects has a checksum for each part, so that their classes can get new fields."""
    checksum = _compute_checksum(default)
    yield _Default(path, checksum)
    if checksum:
        return
    if models.has_fields(type(default)):
        for field in models.list_fields(type(default)):
            yield from _walk_default(getattr(default, field.name), f"{field.name} of {path}")
    elif isinstance(default, list | tuple | dict):
        elements = default if isinstance(default, dict) else dict(enumerate(default))
        yield _Default(f"the keys of {path}", _compute_checksum(sorted(map(str, elements))))
        for key, element in elements.items():
            yield from _walk_default(element, f"[{key}] of {path}")


def _compute_checksum(default: Any) -> str:
    """Returns the same text in each process; empty for a default that contains objects, whose classes can change."""
    if any(models.has_fields(type(part)) for _, part in models.walk_value(default)):
        return ""
    try:
        data = _ENCODER.encode(default)
    except TypeError, ValueError:
        return ""
    return hashlib.blake2s(data.removesuffix(b".0"), digest_size=8).hexdigest()  # an int can become a float


def _walk_struct(cls: Any, path: str, *, omits_defaults: bool) -> Iterator[_Part]:
    for field in msgspec.structs.fields(cls):
        if not cls.__struct_config__.array_like:
            yield _Part(f"the name of {path}.{field.name}", convention=repr(field.encode_name))
        if not field.required:
            default = "the result of a factory" if field.default is msgspec.NODEFAULT else repr(field.default)
            default = _ADDRESS.sub("", default)
            yield _Part(
                f"a missing {path}.{field.encode_name}", convention=default if omits_defaults else "", default=default
            )


def _is_chosen_by_order(cls: Any) -> bool:
    """pydantic takes the first model of a union that fits. A field with a `Literal` tells the models apart."""
    if not models.is_pydantic(cls):
        return False
    return all(typing.get_origin(field.type) is not typing.Literal for field in models.list_fields(cls))


def _get_tag(cls: Any) -> Any:
    return cls.__struct_config__.tag if isinstance(cls, msgspec.StructMeta) else None
