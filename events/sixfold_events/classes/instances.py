"""Takes Structs, dataclasses, pydantic models and named tuples apart, and builds them again without their validation.

A value that was accepted once must come back unchanged, even if a validator depends on the time or changes its input.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import typing
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from sixfold_events.classes import models
from sixfold_events.classes.models import FieldInfo


def is_record(cls: Any) -> bool:
    """Whether `cls` is a Struct, a model or a named tuple."""
    return models.has_fields(cls) or _is_named_tuple(cls)


def _is_named_tuple(cls: Any) -> bool:
    return isinstance(cls, type) and issubclass(cls, tuple) and hasattr(cls, "_fields")


def _is_base_model(cls: Any) -> bool:
    return models.is_pydantic(cls) and not dataclasses.is_dataclass(cls)


def list_fields(cls: Any) -> tuple[FieldInfo, ...]:
    """As `models.list_fields`, also for a named tuple."""
    if not _is_named_tuple(cls):
        return models.list_fields(cls)
    hints = typing.get_type_hints(cls, include_extras=True)
    defaults = {name: functools.partial(cls._field_defaults.get, name) for name in cls._field_defaults}
    return tuple(FieldInfo(name, name, hints.get(name, Any), defaults.get(name)) for name in cls._fields)


def index_excluded_fields(cls: Any) -> dict[str, Any]:
    """Returns pydantic's descriptions of the fields that it excludes from records, by name."""
    fields = cls.__pydantic_fields__ if models.is_pydantic(cls) else {}
    return {name: field for name, field in fields.items() if field.exclude}


def list_unset(value: Any) -> list[str]:
    """Returns the fields that pydantic's `exclude_unset` omits."""
    cls = type(value)
    return [name for name in cls.model_fields if name not in value.model_fields_set] if _is_base_model(cls) else []


def construct(cls: Any, values: Mapping[str, Any], unset: Collection[str] = ()) -> Any:
    """Returns an instance with `values`, which must have all fields. No code of the class runs.

    Other names become extra fields if the class allows them, and are ignored otherwise.
    """
    fields = {name: values[name] for name in (cls._fields if _is_named_tuple(cls) else models.list_field_names(cls))}
    if _is_named_tuple(cls):
        return cls._make(fields.values())
    if isinstance(cls, msgspec.StructMeta):
        return _construct_struct(cls, fields)
    instance = object.__new__(cls)
    fields |= {name: field.get_default(call_default_factory=True) for name, field in index_excluded_fields(cls).items()}
    if not _is_base_model(cls):
        set_attributes(instance, fields)
        return instance
    has_extra = models.get_config(cls).get("extra") == "allow"
    extra = {name: value for name, value in values.items() if name not in fields} if has_extra else None
    state = {
        "__dict__": {name: fields[name] for name in cls.model_fields},
        "__pydantic_fields_set__": {*fields, *(extra or ())} - set(unset),
        "__pydantic_extra__": extra,
        "__pydantic_private__": None,
    }
    instance.__setstate__(state)
    return instance


def _construct_struct(cls: Any, fields: Mapping[str, Any]) -> Any:
    if not hasattr(cls, "__post_init__"):
        return cls(**fields)
    instance = _derive_without_post_init(cls)(**fields)
    msgspec.structs.force_setattr(instance, "__class__", cls)
    return instance


@functools.lru_cache(1024)
def _derive_without_post_init(cls: Any) -> Any:
    """A Struct can only be created by its constructor. The metaclass of events must not take this one for a new type."""
    return msgspec.StructMeta.__new__(type(cls), cls.__name__, (cls,), {"__post_init__": lambda _: None})


def get_attributes(value: Any) -> dict[str, Any]:
    """Returns the attributes that are not in `list_fields`, with the fields that pydantic excludes."""
    if isinstance(value, tuple):
        return {}
    excluded = {name: getattr(value, name) for name in index_excluded_fields(type(value))}
    return models.get_other_attributes(value) | excluded


def has_private_attributes(cls: Any) -> bool:
    """Whether `cls` is a pydantic model that declares private attributes."""
    return _is_base_model(cls) and bool(cls.__private_attributes__)


def derive_attributes(cls: Any, values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the attributes that the class's code for after its initialization sets, as far as it gets."""
    with contextlib.suppress(Exception):  # a copy of a Struct runs its checks, which these values have passed before
        values = copy.deepcopy(values)
    instance = construct(cls, values)
    with contextlib.suppress(Exception):
        if _is_base_model(cls):
            instance.model_post_init(None)
        else:
            instance.__post_init__()
    return get_attributes(instance)


def set_attributes(instance: Any, attributes: Mapping[str, Any]) -> None:
    """Sets attributes, also of a frozen instance."""
    if has_private_attributes(type(instance)):
        private = {name: value for name, value in attributes.items() if name in instance.__private_attributes__}
        object.__setattr__(instance, "__pydantic_private__", private)
        attributes = {name: value for name, value in attributes.items() if name not in private}
    set_attribute = msgspec.structs.force_setattr if isinstance(instance, msgspec.Struct) else object.__setattr__
    for name, value in attributes.items():
        set_attribute(instance, name, value)


def dump_field(instance: Any, name: str) -> Any:
    """Returns a field of a pydantic class as JSON types."""
    options = {"mode": "json", "by_alias": False, "round_trip": True, "warnings": False}
    if models.is_root_model(instance):
        return instance.__pydantic_serializer__.to_python(instance, **options)
    return instance.__pydantic_serializer__.to_python(instance, include={name}, **options)[name]


def load_field(cls: Any, name: str, data: Any) -> Any:
    """The reverse of `dump_field`. It runs the validators of this field alone, and raises their errors."""
    import pydantic_core

    return _build_field_validator(cls, name).validate_json(pydantic_core.to_json(data), by_alias=False, by_name=True)


@functools.lru_cache(1024)
def _build_field_validator(cls: Any, name: str) -> Any:
    from pydantic_core import SchemaValidator, core_schema

    schema = cls.__pydantic_core_schema__
    definitions = {definition["ref"]: definition for definition in schema.get("definitions", ())}
    while schema["type"] not in ("model-fields", "dataclass-args") and not schema.get("root_model"):
        schema = definitions[schema["schema_ref"]] if schema["type"] == "definition-ref" else schema["schema"]
    if "fields" in schema:
        fields = schema["fields"]
        schema = fields[name] if isinstance(fields, dict) else next(field for field in fields if field["name"] == name)
    return SchemaValidator(core_schema.definitions_schema(schema["schema"], list(definitions.values())))
