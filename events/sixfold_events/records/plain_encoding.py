"""Writes the value of a plain record: bytes as they are, text as UTF-8, and all else as JSON.

The handler's value is a copy of its record if it is as it was read, and its class has no validators or serializers. It only
gets the defaults that may have been assigned (`models.list_untracked_fields`). Any other value is written from its objects,
by their aliases, and `originals.py` restores what these have lost.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from sixfold_events.classes import models, numpy_scalars
from sixfold_events.errors import DecodeError, EventDataError, to_data_error
from sixfold_events.formats import json_format
from sixfold_events.records import originals, plain

_SCALARS = frozenset({type(None), bool, int, str})
_encode = msgspec.json.Encoder(enc_hook=models.enc_hook).encode


def encode(
    value: Any, handled: plain.PlainEvent | None = None, read: originals.Originals | None = None
) -> bytes | None:
    """Encodes `value`. None is a tombstone. Raises EventDataError.

    `handled` is the input that caused it, and `read` has the originals of all that the handler got.
    """
    try:
        is_handled = handled is not None and value is handled.value
        if value is None or isinstance(value, bytes | bytearray | memoryview):
            return None if value is None else bytes(value)
        if isinstance(value, str):
            return value.encode()
        if is_handled and handled and handled.source and (copy := _copy_source(handled, handled.source, read or {})):
            return copy
        data = _to_data(value)
        return _encode(originals.restore(data, value, read) if read else data)
    except msgspec.ValidationError as error:
        raise to_data_error(error) from None
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise EventDataError(
            f"cannot write a {type(value).__name__} as JSON: {error}; convert it, or emit bytes"
        ) from None


def encode_dict(value: dict[Any, Any]) -> bytes | None:
    """Encodes a dict that has no part of an input. Returns None if it needs a conversion or is invalid; use `encode` then."""
    try:
        return (
            _encode(value)
            if _SCALARS.issuperset(map(type, value.values())) or _has_json_types(value.values())
            else None
        )
    except msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError:
        return None


def _has_json_types(values: Iterable[Any]) -> bool:
    """Whether `values` have only the types of JSON at any depth, and only finite numbers."""
    for value in values:
        cls = type(value)
        if cls in _SCALARS or (cls is float and math.isfinite(value)):
            continue
        if cls not in (dict, list) or not _has_json_types(value.values() if cls is dict else value):
            return False
    return True


def _is_data_of(value: Any, source: bytes) -> bool:
    """Whether `value` is the parsed JSON `source`. Equal values can have another JSON, such as 1 and True."""
    try:
        return bool(value == (read := msgspec.json.decode(source))) and _encode(value) == _encode(read)
    except msgspec.DecodeError, TypeError, ValueError:  # the last two for values of NumPy
        return False


def _is_unchanged(model: Any, handled: plain.PlainEvent, source: bytes) -> bool:
    """Equal values can have another JSON, such as a time in another zone, or a default that was assigned."""
    cls: Any = type(model)
    try:
        read = plain.build_decoder(cls)(source) if handled.snapshot is None else handled.snapshot
        models.check_unchanged(model, read)
    except msgspec.DecodeError, DecodeError:
        return False
    encode = _encode
    if models.is_pydantic(cls):
        encode = functools.partial(model.__pydantic_serializer__.to_json, exclude_unset=True, warnings=False)
    return encode(model) == encode(read)


def _copy_source(handled: plain.PlainEvent, source: bytes, read: originals.Originals) -> bytes | None:
    """Returns the record of the handled value; None if that would not give the value as it is now."""
    value = handled.value
    cls: Any = type(value)
    if not models.has_fields(cls):
        return source if _is_data_of(value, source) else None
    if models.may_change_values(cls) or not (
        _is_unchanged(value, handled, source) and originals.has_same_parts(value, read)
    ):
        return None
    is_incomplete = models.has_untracked_fields(cls) and _add_defaults(record := originals.parse(source), value)
    return _encode(record) if is_incomplete else source


def _add_defaults(data: Any, value: Any) -> bool:
    """Adds the untracked fields of `value` that its JSON `data` lacks, at any depth. Returns whether there were any."""
    if isinstance(data, list) and isinstance(value, list | tuple):
        return sum(map(_add_defaults, data, value)) > 0
    cls: Any = type(value)
    if not isinstance(data, dict) or not (models.has_fields(cls) or isinstance(value, Mapping)):
        return False
    values = value if isinstance(value, Mapping) else models.get_values(value)
    count = sum(_add_defaults(item, values.get(name)) for name, item in data.items() if type(item) not in _SCALARS)
    for field in models.list_untracked_fields(cls):
        if data.keys().isdisjoint(models.list_names(field)) and values[field.encode_name] is not msgspec.UNSET:
            data[field.encode_name] = _to_data(values[field.encode_name])
            count += 1
    return count > 0


def _to_data(value: Any) -> Any:
    """Returns `value` with dicts in place of models. Raises msgspec.ValidationError for a part that would be lost."""
    cls = type(value)
    if cls in _SCALARS or (cls is float and math.isfinite(value)):
        return value
    if isinstance(value, Mapping):
        return {name: item if type(item) in _SCALARS else _to_data(item) for name, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [item if type(item) in _SCALARS else _to_data(item) for item in value]
    value = numpy_scalars.convert(value)
    json_format.check_parts(value)
    if models.is_pydantic(cls):
        models.check_no_secrets(value)
        return value.__pydantic_serializer__.to_python(value, mode="json", by_alias=True, warnings=False)
    if models.is_model(cls):
        return {name: _to_data(getattr(value, name)) for name in models.list_field_names(cls)}
    return models.to_json_data(value, str_keys=True) if isinstance(value, msgspec.Struct) else value
