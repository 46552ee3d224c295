"""Proves that a pydantic model or a table's row would be read back unchanged, which is faster than reading it back.

The proof has two parts. The class has no validator, serializer, alias or setting that could change a value. And each
value has exactly its declared type, and meets its constraints. The first part reads pydantic's core schema
(`pydantic_core.core_schema`), and accepts only what this module lists. Without a proof, a codec reads the value back.
As in `flat_avro.py`, the checks of the second part are generated. A loop over the fields takes twice as long.
"""

from __future__ import annotations

import builtins
import datetime
import decimal
import enum
import inspect
import math
import operator
import textwrap
import uuid
from collections.abc import Callable, Mapping
from types import NoneType, UnionType
from typing import Any, Literal, NamedTuple, Union, cast, get_args, get_origin

import msgspec

from sixfold_events.classes import models

Predicate = Callable[[Any], bool]
Schema = Mapping[str, Any]

SCALARS = frozenset({NoneType, bool, int, float, str, bytes})
"""Types that MessagePack has itself."""
_CONSTRAINTS = {"gt", "ge", "lt", "le", "min_length", "max_length", "pattern", "tz_constraint", "version"}
_KNOWN_KEYS = _CONSTRAINTS | {
    *("type", "metadata", "ref", "schema_ref", "definitions", "schema", "items_schema", "keys_schema", "values_schema"),
    *("cls", "config", "fields", "model_name", "generic_origin", "frozen", "strict", "expected", "members", "sub_type"),
    *("default", "default_factory", "default_factory_takes_data", "microseconds_precision"),
}
_UNUSED_FEATURES: list[tuple[str, object]] = [("custom_init", False), ("root_model", False), ("computed_fields", [])]
_KNOWN_SETTINGS = {"title", "strict", "from_attributes", "extra_fields_behavior", "hide_input_in_errors"}
_MINUTE = datetime.timedelta(minutes=1)
_PREDICATE = """
def is_proven(value):
    try:{checks}
    except KeyError:
        return False
    return True
"""

get_fields = operator.attrgetter("__dict__")
"""The `enc_hook` with which msgspec converts a proven model as pydantic's serializer does, in half the time."""


class _UnprovableError(Exception):
    """A class uses a feature that could change a value."""


class _Rule(NamedTuple):
    """Which values are read back unchanged."""

    kind: type
    """Without its subclasses. But `object` stands for any type."""
    predicates: tuple[Predicate, ...] = ()
    is_optional: bool = False
    fields: Mapping[Any, _Rule] | None = None
    """By name; for a tuple, by index."""
    elements: _Rule | None = None
    """The rule for the elements of a collection, or for the values of a dict whose keys are text."""


def build_predicate(hint: Any) -> Predicate:
    """Returns a function that is True only for values that rows store unchanged. For a pydantic `hint`, JSON does too."""
    namespace: dict[str, Any] = {"asdict": msgspec.structs.asdict}
    try:
        checks = _generate_checks(_build_hint_rule(hint, ()), "value", 0, namespace)
        source = _PREDICATE.format(checks=textwrap.indent(checks, " " * 8))
        exec(compile(source, f"<proof for {hint}>", "exec"), namespace)  # noqa: S102 (it has no user's text)
    except _UnprovableError, SyntaxError:  # Python allows only 20 nested loops
        return lambda value: False
    return cast("Predicate", namespace["is_proven"])


def _generate_checks(rule: _Rule, expression: str, depth: int, namespace: dict[str, Any]) -> str:
    """Returns statements that return False unless `expression` meets `rule`. Adds their constants to `namespace`."""

    def define(constant: object) -> str:
        name = f"constant{len(namespace)}"
        namespace[name] = constant
        return name

    value = f"value{depth}"
    source = f"\nif type({value}) is not {define(rule.kind)}: return False" if rule.kind is not object else ""
    for predicate in rule.predicates:
        source += f"\nif not {define(predicate)}({value}): return False"
    if models.is_pydantic(rule.kind):
        source += f"\nif {value}.__pydantic_extra__ is not None: return False"
    if rule.fields is not None:
        if issubclass(rule.kind, msgspec.Struct):
            source += f"\n{value} = asdict({value})"
        elif rule.kind is not tuple:
            source += f"\n{value} = {value}.__dict__"
        source += f"\nif len({value}) != {len(rule.fields)}: return False"
        for name, field in rule.fields.items():
            source += _generate_checks(field, f"{value}[{define(name)}]", depth + 1, namespace)
    if rule.elements is not None:
        if rule.kind in (set, frozenset) and (rule.elements.fields is not None or rule.elements.elements):
            raise _UnprovableError  # objects can have become equal since they were added
        source += f"\nfor element in {value}:"
        if rule.kind is dict:
            source += "\n    if type(element) is not str: return False"
        element = f"{value}[element]" if rule.kind is dict else "element"
        source += textwrap.indent(_generate_checks(rule.elements, element, depth + 1, namespace), "    ")
    if rule.is_optional:
        source = f"\nif {value} is not None:" + textwrap.indent(source, "    ")
    return f"\n{value} = {expression}{source}"


def may_run_user_code(hint: Any) -> bool:
    """Whether decoding a value of the type `hint` can call a validator or a default factory of a model."""
    return models.has_validators(hint) and (_find_rule(hint) is None or models.has_factories(hint))


def _find_rule(hint: Any) -> _Rule | None:
    try:
        return _build_rule(hint.__pydantic_core_schema__, {}) if models.is_pydantic(hint) else None
    except _UnprovableError:
        return None


def _build_hint_rule(hint: Any, outer_classes: tuple[type, ...]) -> _Rule:
    origin = get_origin(hint)
    arguments = get_args(hint)
    if hint in (Any, list, dict):
        return _Rule(object if hint is Any else hint, (_is_plain,))
    if hint in (*SCALARS, decimal.Decimal, uuid.UUID, datetime.date):
        return _Rule(hint)
    if hint is datetime.datetime:
        return _Rule(hint, (lambda value: value.tzinfo is datetime.UTC and not value.fold,))
    if origin is Literal:
        return _build_scalar_rule({"type": "literal", "expected": arguments})
    if isinstance(hint, enum.EnumType):
        return _build_scalar_rule({"type": "enum", "cls": hint, "members": list(hint)})
    if (origin in (list, set, frozenset) and arguments) or (origin is dict and arguments[:1] == (str,)):
        return _Rule(origin, elements=_build_hint_rule(arguments[-1], outer_classes))
    if origin is tuple and arguments[1:] == (...,):
        return _Rule(tuple, elements=_build_hint_rule(arguments[0], outer_classes))
    if origin is tuple and not models.has_pydantic(hint):  # pydantic would read the other elements as JSON
        rules = [_build_hint_rule(argument, outer_classes) for argument in arguments]
        return _Rule(tuple, fields=dict(enumerate(rules)))
    if origin in (Union, UnionType) and arguments[1:] == (NoneType,):
        return _build_hint_rule(arguments[0], outer_classes)._replace(is_optional=True)
    if (rule := _find_rule(hint)) is not None and rule.kind is hint:
        return rule
    if hint in outer_classes or not _has_only_fields(hint):  # a recursive class can be too deep for a reader
        raise _UnprovableError
    fields = {field.name: _build_hint_rule(field.type, (*outer_classes, hint)) for field in models.list_fields(hint)}
    return _Rule(hint, fields=fields)


def _has_only_fields(cls: Any) -> bool:
    """Whether `cls` is a Struct or a dataclass without slots, and decoding runs no code of its author."""
    if not models.has_fields(cls) or models.is_pydantic(cls) or hasattr(cls, "__post_init__"):
        return False
    if issubclass(cls, msgspec.Struct):
        return not cls.__struct_config__.dict
    members = [inspect.getattr_static(cls, field.name, None) for field in models.list_fields(cls)]
    has_descriptors = any(map(inspect.isdatadescriptor, members))
    return cls.__new__ is object.__new__ and not has_descriptors and not models.list_slots(cls)


def _is_plain(value: Any) -> bool:
    """Whether `value` consists only of lists, dicts and `SCALARS`."""
    if type(value) not in (list, dict):
        return type(value) in SCALARS
    parts = [*value, *value.values()] if type(value) is dict else value
    return SCALARS.issuperset(map(type, parts)) or all(map(_is_plain, parts))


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
            return _build_rule(schema["schema"], definitions)._replace(is_optional=True)
        case "list" | "set" | "frozenset" as name if "items_schema" in schema:
            rule = _Rule(getattr(builtins, name), elements=_build_rule(schema["items_schema"], definitions))
        case "dict" if schema.get("keys_schema") == {"type": "str"} and "values_schema" in schema:
            rule = _Rule(dict, elements=_build_rule(schema["values_schema"], definitions))
        case _:
            rule = _build_scalar_rule(schema)
    return _add_constraints(rule, schema)


def _check_keys(schema: Schema) -> None:
    if any(key not in _KNOWN_KEYS and (key, value) not in _UNUSED_FEATURES for key, value in schema.items()):
        raise _UnprovableError


def _build_model_rule(schema: Schema, definitions: Mapping[str, Schema]) -> _Rule:
    _check_keys(schema["schema"])
    cls = schema["cls"]
    has_known_settings = _KNOWN_SETTINGS.issuperset(schema.get("config", ()))
    skips_hook = hasattr(cls, "__dataclass_fields__") or hasattr(cls, "__attrs_attrs__")  # msgspec knows these classes
    if schema["schema"]["type"] != "model-fields" or not has_known_settings or models.list_slots(cls) or skips_hook:
        raise _UnprovableError
    fields = {name: _build_rule(field, definitions) for name, field in schema["schema"]["fields"].items()}
    return _Rule(cls, fields=fields)


def _has_plain_zone(value: datetime.datetime) -> bool:
    """Whether the text of `value` says all about its zone: that has no name, and an offset of whole minutes."""
    zone = value.tzinfo
    if zone is None or zone is datetime.UTC:
        return not value.fold
    is_parsed = type(zone).__module__.startswith("pydantic_core")
    return is_parsed and not value.fold and not (value.utcoffset() or _MINUTE).seconds % 60


_SCALAR_RULES = {
    "bool": _Rule(bool),
    "int": _Rule(int),
    "str": _Rule(str),
    "float": _Rule(float, (math.isfinite,)),
    "decimal": _Rule(decimal.Decimal, (decimal.Decimal.is_finite,)),
    "uuid": _Rule(uuid.UUID),
    "date": _Rule(datetime.date),
    "datetime": _Rule(datetime.datetime, (_has_plain_zone,)),
}


def _build_scalar_rule(schema: Schema) -> _Rule:
    kind = schema["type"]
    if kind == "literal" and all(type(value) is str for value in schema["expected"]):
        return _Rule(str, (frozenset(schema["expected"]).__contains__,))
    if kind == "enum" and any(all(_is_written_as(base, member) for member in schema["members"]) for base in (str, int)):
        return _Rule(schema["cls"], (schema["members"].__contains__,))
    if kind not in _SCALAR_RULES:
        raise _UnprovableError
    return _SCALAR_RULES[kind]


def _is_written_as(base: Any, member: Any) -> bool:
    """Whether each codec writes this member of an Enum as its value. msgspec prefers a base such as `str` or `int`."""
    value = member.value
    is_value = base.__eq__(member, value) if isinstance(member, base) else member._member_type_ is object
    return type(value) is base and value is member._value_ and is_value


def _add_constraints(rule: _Rule, schema: Schema) -> _Rule:
    import pydantic_core

    constraints: Any = {key: schema[key] for key in _CONSTRAINTS & schema.keys()}
    if not constraints:
        return rule
    validator = pydantic_core.SchemaValidator(constraints | {"type": schema["type"]})
    return rule._replace(predicates=(*rule.predicates, validator.isinstance_python))
