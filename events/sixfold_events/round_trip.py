"""Proves that a pydantic model would be read back unchanged, which is faster than reading it back.

The proof has two parts. The class has no validator, serializer, alias or setting that could change a value. And each
value has exactly its declared type, and meets its constraints. The first part reads pydantic's core schema
(`pydantic_core.core_schema`), and accepts only what this module lists. Without a proof, a codec reads the model back.
"""

from __future__ import annotations

import datetime
import decimal
import math
import uuid
from collections.abc import Callable, Mapping
from types import NoneType
from typing import Any, NamedTuple

from sixfold_events import models

Predicate = Callable[[Any], bool]
Schema = Mapping[str, Any]

_CONSTRAINTS = {"gt", "ge", "lt", "le", "min_length", "max_length", "pattern", "tz_constraint", "version"}
_KNOWN_KEYS = _CONSTRAINTS | {
    *("type", "metadata", "ref", "schema_ref", "definitions", "schema", "items_schema", "keys_schema", "values_schema"),
    *("cls", "config", "fields", "model_name", "generic_origin", "frozen", "strict", "expected", "members", "sub_type"),
    *("default", "default_factory", "default_factory_takes_data", "microseconds_precision"),
}
_UNUSED_FEATURES: list[tuple[str, object]] = [("custom_init", False), ("root_model", False), ("computed_fields", [])]
_KNOWN_SETTINGS = {"title", "strict", "from_attributes", "extra_fields_behavior", "hide_input_in_errors"}
_MINUTE = datetime.timedelta(minutes=1)


class _UnprovableError(Exception):
    """A class uses a feature that could change a value."""


class _Rule(NamedTuple):
    """Which values are read back unchanged."""

    types: set[type]
    """Without their subclasses."""
    predicate: Predicate | None = None
    """A further condition for a value of these types."""

    def restrict(self, predicate: Predicate) -> _Rule:
        first = self.predicate
        return _Rule(self.types, predicate if first is None else lambda value: first(value) and predicate(value))


def build_predicate(hint: Any) -> Predicate:
    """Returns a function that is True only for values of the type `hint` that JSON and table rows store unchanged."""
    rule = _find_rule(hint)
    if rule is None or (predicate := rule.predicate) is None:
        return lambda value: False
    return lambda value: type(value) is hint and predicate(value)


def may_run_user_code(hint: Any) -> bool:
    """Whether decoding a value of the type `hint` can call a validator or a default factory of a model."""
    return models.has_validators(hint) and (_find_rule(hint) is None or models.has_factories(hint))


def _find_rule(hint: Any) -> _Rule | None:
    try:
        return _build_rule(hint.__pydantic_core_schema__, {}) if models.is_pydantic(hint) else None
    except _UnprovableError:
        return None


def _build_rule(schema: Schema, definitions: Mapping[str, Schema]) -> _Rule:
    _check_keys(schema)
    match schema["type"]:
        case "definitions":
            return _build_rule(schema["schema"], {inner["ref"]: inner for inner in schema["definitions"]})
        case "definition-ref" if schema["schema_ref"] in definitions:
            others = dict(definitions)  # so a recursive model has no proof: it can be too deep for a reader
            return _build_rule(others.pop(schema["schema_ref"]), others)
        case "default" | "model-field":
            return _build_rule(schema["schema"], definitions)
        case "model":
            return _build_model_rule(schema, definitions)
        case "nullable":
            types, predicate = _build_rule(schema["schema"], definitions)
            return _Rule(types | {NoneType}, predicate and (lambda value: value is None or predicate(value)))
        case "list" if "items_schema" in schema:
            rule = _Rule({list}, _for_all(_build_rule(schema["items_schema"], definitions)))
        case "dict" if schema.get("keys_schema") == {"type": "str"} and "values_schema" in schema:
            has_exact_keys = _for_all(_Rule({str}))
            has_exact_values = _for_all(_build_rule(schema["values_schema"], definitions))
            rule = _Rule({dict}, lambda value: has_exact_keys(value) and has_exact_values(value.values()))
        case _:
            rule = _build_scalar_rule(schema)
    return _add_constraints(rule, schema)


def _check_keys(schema: Schema) -> None:
    if any(key not in _KNOWN_KEYS and (key, value) not in _UNUSED_FEATURES for key, value in schema.items()):
        raise _UnprovableError


def _build_model_rule(schema: Schema, definitions: Mapping[str, Schema]) -> _Rule:
    _check_keys(schema["schema"])
    has_known_settings = _KNOWN_SETTINGS.issuperset(schema.get("config", ()))
    if schema["schema"]["type"] != "model-fields" or not has_known_settings or models.list_slots(schema["cls"]):
        raise _UnprovableError
    fields = [(name, *_build_rule(field, definitions)) for name, field in schema["schema"]["fields"].items()]

    def has_exact_fields(model: Any) -> bool:
        values = model.__dict__
        try:
            for name, types, predicate in fields:
                value = values[name]
                if type(value) not in types or (predicate is not None and not predicate(value)):
                    return False
        except KeyError:
            return False
        return len(values) == len(fields) and model.__pydantic_extra__ is None

    return _Rule({schema["cls"]}, has_exact_fields)


def _for_all(rule: _Rule) -> Predicate:
    types, predicate = rule

    def has_exact_elements(values: Any) -> bool:
        for value in values:  # noqa: SIM110 (a generator takes twice the time)
            if type(value) not in types or (predicate is not None and not predicate(value)):
                return False
        return True

    return has_exact_elements


def _has_plain_zone(value: datetime.datetime) -> bool:
    """Whether the text of `value` says all about its zone: that has no name, and an offset of whole minutes."""
    zone = value.tzinfo
    if zone is None or zone is datetime.UTC:
        return not value.fold
    is_parsed = type(zone).__module__.startswith("pydantic_core")
    return is_parsed and not value.fold and not (value.utcoffset() or _MINUTE) % _MINUTE


_SCALAR_RULES = {
    "bool": _Rule({bool}),
    "int": _Rule({int}),
    "str": _Rule({str}),
    "float": _Rule({float}, math.isfinite),
    "decimal": _Rule({decimal.Decimal}, decimal.Decimal.is_finite),
    "uuid": _Rule({uuid.UUID}),
    "date": _Rule({datetime.date}),
    "datetime": _Rule({datetime.datetime}, _has_plain_zone),
}


def _build_scalar_rule(schema: Schema) -> _Rule:
    kind = schema["type"]
    if kind == "literal" and all(type(value) is str for value in schema["expected"]):
        return _Rule({str}, frozenset(schema["expected"]).__contains__)
    if kind == "enum" and all(
        type(member.value) is str and member.value is member._value_ for member in schema["members"]
    ):
        return _Rule({schema["cls"]}, schema["members"].__contains__)
    if kind not in _SCALAR_RULES:
        raise _UnprovableError
    return _SCALAR_RULES[kind]


def _add_constraints(rule: _Rule, schema: Schema) -> _Rule:
    import pydantic_core

    constraints: Any = {key: schema[key] for key in _CONSTRAINTS & schema.keys()}
    if not constraints:
        return rule
    validator = pydantic_core.SchemaValidator(constraints | {"type": schema["type"]})
    return rule.restrict(validator.isinstance_python)
