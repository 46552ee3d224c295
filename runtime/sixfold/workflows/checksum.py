"""The checksums of a step's argument or an event, by which a replay notices that the code now passes another value.

They are the same in each process. They do not depend on the order of sets, dicts and fields, or on the names of classes.
Each field that may hold its default has a checksum of its own, so such a field can be added or removed, but its value
cannot change. Encrypted fields are left out.
"""

from __future__ import annotations

import datetime
import functools
import zlib
from typing import Any, NamedTuple

import msgspec

from sixfold.workflows import value_types
from sixfold_events import is_event_class
from sixfold_events.classes import instances, models
from sixfold_events.classes.event import get_encrypted_fields

_SCALARS = frozenset({type(None), bool, str, bytes})
_REQUIRED = object()
_VOLATILE = object()
_DISTINCTIVE_CHARS_MIN = 8
_encode = msgspec.msgpack.Encoder(enc_hook=str).encode

FieldChecksums = tuple[tuple[str, int], ...]
"""Pairs of a field's path, such as `lines.currency`, and a checksum of its values."""


class Checksums(NamedTuple):
    """CRC-32 values."""

    value: int
    """Without the fields of `defaults`."""
    defaults: FieldChecksums
    """For the fields that equal their defaults, or whose default factory returns a new id or the time."""


class _Field(NamedTuple):
    name: str
    default: object


def compute_checksums(value: object) -> Checksums:
    """Returns the checksums of `value`."""
    normalizer = _Normalizer()
    checksum = zlib.crc32(_encode(normalizer.normalize(value, "", ())))
    return Checksums(checksum, tuple(sorted(normalizer.checksums.items())))


def list_changed_fields(recorded: FieldChecksums, issued: FieldChecksums) -> list[str]:
    """Returns the paths that both have, with different checksums."""
    checksums = dict(recorded)
    return [path for path, checksum in issued if checksums.get(path, checksum) != checksum]


def list_encoded_values(value: object, path: str) -> list[bytes]:
    """Returns the bytes by which a history would show the values of a field of `Checksums.defaults`.

    These are their texts, and the MessagePack of numbers. Short ones are left out: any value could have them by chance.
    """
    normalizer = _Normalizer()
    normalizer.normalize(value, "", ())
    encoded = []
    for element in normalizer.values[path]:
        text = element.isoformat() if isinstance(element, datetime.date) else str(element)
        if len(text) >= _DISTINCTIVE_CHARS_MIN:
            encoded.append(text.encode(errors="replace"))
            if type(element) in (int, float):
                encoded.append(_encode(normalizer.normalize(element, "", ())))
    return encoded


class _Normalizer:
    def __init__(self) -> None:
        self.checksums: dict[str, int] = {}
        self.values: dict[str, list[object]] = {}

    def normalize(self, value: Any, path: str, position: tuple[object, ...]) -> Any:
        """`position` has the indexes and keys that lead to `value`, and `path` the fields."""
        kind: Any = type(value)
        if kind in _SCALARS:
            return value
        if kind is int:
            return value if abs(value) < 2**63 else hex(value)
        if kind is float:  # a field of the type float may hold 1 or 1.0
            return int(value) if value.is_integer() and abs(value) < 2**63 else value
        if isinstance(value, list | tuple):
            return [self.normalize(element, path, (*position, index)) for index, element in enumerate(value)]
        if isinstance(value, set | frozenset):
            return sorted(_encode(self.normalize(element, path, position)) for element in value)
        if isinstance(value, dict):
            keys = [self.normalize(key, path, position) for key in value]
            pairs = zip(keys, value.values(), strict=True)
            return sorted(_encode([key, self.normalize(element, path, (*position, key))]) for key, element in pairs)
        if kind is datetime.datetime:
            return value.isoformat()  # MessagePack would drop the offset
        return self._normalize_record(value, path, position) if models.has_fields(kind) else value

    def _normalize_record(self, value: Any, path: str, position: tuple[object, ...]) -> Any:
        cls: Any = type(value)
        fields = {}
        for name, default in _list_compared_fields(cls):
            element = getattr(value, name)
            field_path = f"{path}.{name}".removeprefix(".")
            normalized = self.normalize(element, field_path, position)
            if default is not _VOLATILE and element != default:
                fields[name] = normalized
                continue
            checksum = self.checksums.get(field_path, 0) + zlib.crc32(_encode([position, normalized]))
            self.checksums[field_path] = checksum % 2**32  # a sum does not depend on the order
            self.values.setdefault(field_path, []).append(element)
        extra = getattr(value, "__pydantic_extra__", None)
        return [fields, self.normalize(extra, path, position)] if extra else fields


@functools.lru_cache(1024)
def _list_compared_fields(cls: type) -> list[_Field]:
    encrypted = get_encrypted_fields(cls) if is_event_class(cls) else {}
    fields = []
    for info in sorted(models.list_fields(cls), key=lambda info: info.name):
        if info.name in encrypted:
            continue
        if info.get_default is None:
            fields.append(_Field(info.name, _REQUIRED))
        else:
            default = info.get_default()
            fields.append(_Field(info.name, _VOLATILE if _is_volatile(default, info.get_default()) else default))
    return fields


def _is_volatile(first: Any, second: Any) -> bool:
    """Whether two results of a default factory show that it returns a new id or the time.

    Stored checksums depend on this rule, so it cannot follow `FieldInfo.has_computed_default`.
    """
    if first is second:
        return False
    cls: Any = type(first)
    if type(first) is type(second) and instances.is_record(cls):
        names = value_types.index_fields(cls)
        return any(_is_volatile(getattr(first, name), getattr(second, name)) for name in names)
    return first != second or isinstance(first, datetime.date | float) or (type(first) in (int, str) and bool(first))
