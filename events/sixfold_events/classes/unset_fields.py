"""Carries pydantic's `model_fields_set` in a header. The value has all fields, because other consumers expect them.

The header is a JSON object with null for each unset field, by its name in records. A field, an index or a key that leads
to further ones has such an object itself: `{"note":null,"lines":{"0":{"count":null}}}`.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from sixfold_events.classes import instances, models
from sixfold_events.classes.event import EventDefinitionError
from sixfold_events.errors import DecodeError

HEADER = "sixfold-unset"


@functools.lru_cache(maxsize=4096)
def can_be_unset(cls: Any) -> bool:
    """Whether `cls` is a class with fields, and has a field of a pydantic model with a default at any depth."""
    with contextlib.suppress(EventDefinitionError):  # a model that only pydantic can read
        classes = filter(models.is_pydantic, models.list_types(cls) if models.has_fields(cls) else ())
        return any(field.get_default or field.factory for model in classes for field in models.list_fields(model))
    return False


def build_headers(value: Any) -> tuple[tuple[str, bytes], ...]:
    """Returns the header for `value`, if that has unset fields."""
    unset = _describe(value) if can_be_unset(value.__class__) else None
    return ((HEADER, msgspec.json.encode(unset)),) if unset else ()


def build_missing_headers(value: Any, data: Any) -> list[tuple[str, bytes]]:
    """Does the same as `build_headers` for a Struct that stands for a model, and was read from the JSON `data`."""
    unset = _describe_missing(value, data)
    return [(HEADER, msgspec.json.encode(unset))] if unset else []


def _describe_missing(value: Any, data: Any) -> dict[str, Any]:
    parts: dict[str, tuple[Any, Any]] = {}
    unset: dict[str, Any] = {}
    if isinstance(data, list) and isinstance(value, list | tuple):
        parts = {str(index): pair for index, pair in enumerate(zip(value, data, strict=False))}
    elif isinstance(data, dict) and isinstance(value, Mapping):
        parts = {name: (part, data.get(name)) for name, part in value.items()}
    elif isinstance(data, dict) and models.has_fields(type(value)):
        for field in models.list_fields(type(value)):
            if name := next(filter(data.__contains__, models.list_names(field)), None):
                parts[field.encode_name] = (getattr(value, field.name), data[name])
            else:
                unset[field.encode_name] = None
    return {name: inner for name, pair in parts.items() if (inner := _describe_missing(*pair))} | unset


def restore(value: Any, headers: Iterable[tuple[str, bytes | None]]) -> None:
    """Marks the fields of the decoded `value` as unset that the headers of its record name. Raises DecodeError."""
    if header := dict(headers).get(HEADER):
        try:
            _mark(value, msgspec.json.decode(header))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise DecodeError(f"expected JSON in the header {HEADER}: {error}; remove this header") from None


def _describe(value: Any) -> dict[str, Any]:
    unset_names = instances.list_unset(value)
    fields = models.list_fields(value.__class__) if unset_names else ()
    unset = {field.encode_name: None for field in fields if field.name in unset_names}
    parts = _index_parts(value).items()
    return {name: inner for name, part in parts if name not in unset and (inner := _describe(part))} | unset


def _mark(value: Any, unset: Any) -> None:
    if not isinstance(unset, dict):
        return
    for name, part in _index_parts(value).items():
        _mark(part, unset.get(name))
    if hasattr(value, "__pydantic_fields_set__"):
        fields = models.list_fields(value.__class__)
        value.__pydantic_fields_set__.difference_update(
            field.name for field in fields if unset.get(field.encode_name, {}) is None
        )


def _index_parts(value: Any) -> dict[str, Any]:
    """Returns the fields or elements of `value` that can contain a model."""
    parts: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, list | tuple):
        parts = enumerate(value)
    elif isinstance(value, Mapping):
        parts = value.items()
    elif can_be_unset(value.__class__):
        parts = models.get_values(value).items()
    return {str(name): part for name, part in parts if not isinstance(part, str | int | float | None)}
