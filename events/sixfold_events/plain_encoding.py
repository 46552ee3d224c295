"""Writes the value of a plain record: bytes as they are, text as UTF-8, and all else as JSON.

A model has only some fields of the record from which it was read. So the handled record decides how it is written:

======================================================  =================================================
the model                                               its JSON
======================================================  =================================================
is as it was read                                       that of the record, with defaults that may have
                                                        been assigned (`models.list_untracked_fields`)
the same, but its class has validators or serializers   its own, with the other fields of the record
was changed, or is another                              its own, by its aliases
======================================================  =================================================
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import msgspec

from sixfold_events import conversion, json_format, models, numpy_scalars, plain
from sixfold_events.errors import DecodeError, EventDataError, to_data_error

_SCALARS = frozenset({type(None), bool, int, str})
_encode = msgspec.json.Encoder(enc_hook=models.enc_hook).encode
_parse = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
"""Keeps all digits of a number."""


class Encoded(msgspec.Struct, frozen=True, gc=False):
    value: bytes | None
    dropped_fields: tuple[str, ...] = ()
    """The paths of the fields that the handled record has, and the changed model has not."""


def encode(value: Any, handled: plain.PlainEvent | None = None) -> Encoded:
    """Encodes `value`. None is a tombstone. `handled` is the input that caused it. Raises EventDataError."""
    try:
        if type(value) is dict and (handled is None or value is not handled.value) and _has_json_types(value.values()):
            return Encoded(_encode(value))  # the usual case, which needs no conversion
        if value is None or isinstance(value, bytes | bytearray | memoryview):
            return Encoded(None if value is None else bytes(value))
        if isinstance(value, str):
            return Encoded(value.encode())
        is_read_model = handled is not None and type(value) is type(handled.value) and models.has_fields(type(value))
        if is_read_model and handled is not None and handled.source is not None:
            return _encode_forwarded(value, handled, handled.source)
        if handled is not None and value is handled.value and handled.source and _is_data_of(value, handled.source):
            return Encoded(handled.source)
        return Encoded(_encode(_to_data(value)))
    except msgspec.ValidationError as error:
        raise to_data_error(error) from None
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise EventDataError(
            f"cannot write a {type(value).__name__} as JSON: {error}; convert it, or emit bytes"
        ) from None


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
    except (msgspec.DecodeError, TypeError, ValueError):  # the last two for values of NumPy
        return False


def _is_unchanged(model: Any, handled: plain.PlainEvent, source: bytes) -> bool:
    """Equal values can have another JSON, such as a time in another zone, or a default that was assigned."""
    if model is not handled.value:
        return False
    cls: Any = type(model)
    try:
        read = plain.build_decoder(cls)(source) if handled.snapshot is None else handled.snapshot
        models.check_unchanged(model, read)
    except (msgspec.DecodeError, DecodeError):
        return False
    encode = _encode
    if models.is_pydantic(cls):
        encode = functools.partial(model.__pydantic_serializer__.to_json, exclude_unset=True, warnings=False)
    return encode(model) == encode(read)


def _encode_forwarded(model: Any, handled: plain.PlainEvent, source: bytes) -> Encoded:
    cls: Any = type(model)
    is_unchanged = _is_unchanged(model, handled, source)
    if is_unchanged and not models.may_change_values(cls):
        is_incomplete = models.has_untracked_fields(cls) and _add_defaults(record := _parse(source), model)
        return Encoded(_encode(record) if is_incomplete else source)
    data = _to_data(model)
    dropped = _merge_unknown_fields(data, _parse(source), model, "", adds=is_unchanged)
    return Encoded(_encode(data), tuple(dict.fromkeys(dropped)))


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
        if data.keys().isdisjoint(conversion.list_names(field)) and values[field.encode_name] is not msgspec.UNSET:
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
    if isinstance(value, list | tuple):
        return [item if type(item) in _SCALARS else _to_data(item) for item in value]
    value = numpy_scalars.convert(value)
    json_format.check_parts(value)
    if models.is_pydantic(cls):
        models.check_no_secrets(value)
        return value.__pydantic_serializer__.to_python(value, mode="json", by_alias=True, warnings=False)
    if models.is_model(cls):
        return {name: _to_data(getattr(value, name)) for name in models.list_field_names(cls)}
    return models.to_json_data(value, str_keys=True) if isinstance(value, msgspec.Struct) else value


def _merge_unknown_fields(data: Any, original: Any, value: Any, path: str, *, adds: bool) -> list[str]:
    """With `adds`, gives the JSON `data` of `value` the fields of the JSON `original` that `value` has ignored.

    Returns the paths of those that it has not added.
    """
    paths = []
    if models.is_root_model(value):
        value = value.root
    if isinstance(original, list) and isinstance(data, list) and isinstance(value, list | tuple):
        for item_data, item_original, item in zip(data, original, value, strict=False):
            is_same = adds and _is_read_from(item, item_data, item_original)  # a validator can sort or filter a list
            paths += _merge_unknown_fields(item_data, item_original, item, f"{path}[]", adds=is_same)
    elif not (isinstance(original, dict) and isinstance(data, dict)):
        pass
    elif isinstance(value, Mapping):
        for name in original.keys() & data.keys() & value.keys():
            paths += _merge_unknown_fields(data[name], original[name], value[name], f"{path}.*", adds=adds)
    elif models.has_fields(type(value)):
        cls: Any = type(value)
        fields = _index_fields(cls)
        # Otherwise only a validator can have removed a field.
        ignores_fields = not models.is_pydantic(cls) or models.get_config(cls).get("extra") in (None, "ignore")
        for name, item in original.items():
            if field := fields.get(name):
                inner = getattr(value, field.attribute, None)
                paths += _merge_unknown_fields(data.get(field.output_name), item, inner, f"{path}.{name}", adds=adds)
                if adds and field.output_name in data and field.output_name not in original:  # read by another name
                    data[name] = data[field.output_name] if field.has_alias else data.pop(field.output_name)
            elif name not in data and ignores_fields:
                if adds:
                    data[name] = item
                else:
                    paths.append(f"{path}.{name}".removeprefix("."))
    return paths


def _is_read_from(value: Any, data: Any, original: Any) -> bool:
    """Whether `value`, whose JSON is `data`, has the values that the JSON `original` gives it."""
    cls: Any = type(value)
    if not (models.has_fields(cls) and isinstance(original, dict) and isinstance(data, dict)):
        return True
    try:
        read = _to_data(plain.build_decoder(cls)(_encode(original)))
    except (msgspec.DecodeError, DecodeError):
        return False
    names = (field.output_name for name, field in _index_fields(cls).items() if name in original)
    return all(data.get(name) == read.get(name) for name in names)


class _Field(NamedTuple):
    attribute: str
    output_name: str
    has_alias: bool = False
    """Whether the class has chosen `output_name`."""


@functools.cache
def _index_fields(cls: Any) -> dict[str, _Field]:
    """Returns the fields of `cls`, also excluded ones, by each name under which they are read."""
    if not models.is_pydantic(cls):
        return {field.encode_name: _Field(field.name, field.encode_name) for field in models.list_fields(cls)}
    return {
        accepted: _Field(name, field.serialization_alias or name, bool(field.serialization_alias))
        for name, field in cls.__pydantic_fields__.items()
        for accepted in models.list_accepted_names(name, field, models.get_config(cls))
    }
