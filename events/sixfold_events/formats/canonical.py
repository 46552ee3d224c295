"""Canonical text of Avro schemas. Equal schemas have equal texts.

The format is that of Avro's Java library, which registries store: attributes in a fixed order, a namespace only where
it changes, `{"type": "string"}` as `"string"`. Source: Apache Avro 1.12 specification, Names.
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
import uuid
from collections.abc import Mapping
from typing import Any

PRIMITIVES = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
NAMED_TYPES = frozenset({"record", "error", "enum", "fixed"})
LOGICAL_ATTRIBUTES = ("logicalType", "precision", "scale")
SYMBOLS = "sixfold.symbols"
"""Attribute of a string type with the allowed values of an Enum or a Literal."""
UNKNOWN = "sixfold.unknown"
"""Attribute of a string type with symbols: the symbol that a reader uses in place of one that it does not know."""
ENCRYPTED = "sixfold.encrypted"
"""Attribute of the bytes type of an encrypted field (`event.py`): the schema of its plaintext."""
DEPTH_MAX = 64
"""Maximum nesting depth of a schema, so that the recursive functions here cannot overflow the stack. Avro's own tools
allow more."""


_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
_TYPE_ATTRIBUTES = (
    "type",
    "name",
    "namespace",
    "doc",
    "fields",
    "symbols",
    "items",
    "values",
    "size",
    "default",
    "aliases",
)
_DEFAULT_TYPES: dict[str, tuple[type, ...]] = {
    **dict.fromkeys(("string", "bytes", "enum", "fixed"), (str,)),
    **dict.fromkeys(("record", "error", "map"), (dict,)),
    **dict.fromkeys(("int", "long"), (int,)),
    **dict.fromkeys(("float", "double"), (float, int)),
    "array": (list,),
    "boolean": (bool,),
    "null": (type(None),),
}
_FIELD_ATTRIBUTES = ("name", "type", "doc", "default", "order", "aliases")


class InvalidSchemaError(ValueError):
    """The text is not an Avro schema. The message has the reason."""


def parse(text: str) -> Any:
    """Parses and checks a schema. Raises InvalidSchemaError."""
    schema = load(text)
    check(schema)
    return schema


def load(text: str) -> Any:
    """As `parse`, but checks neither defaults nor that each named type is defined."""
    try:
        schema = json.loads(text, parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        # Avro's tools accept a bare type name as a schema, although it is not JSON.
        if text in PRIMITIVES:
            return text
        raise InvalidSchemaError(f"the schema is not JSON: {error}") from error
    _check_shape(schema, 0)
    return schema


def _reject_constant(text: str) -> Any:
    raise ValueError(f"{text} is not a JSON number")


def check(schema: Any) -> None:
    """Raises InvalidSchemaError if `schema` (JSON values) is not a valid Avro schema."""
    import fastavro

    _check_shape(schema, 0)
    try:
        fastavro.parse_schema(json.loads(json.dumps(schema, allow_nan=False), object_hook=_check_bool_default))
        to_text(schema).encode()  # fails for half a surrogate pair, and for misplaced attributes that fastavro ignores
    except Exception as error:  # fastavro raises several unrelated types for invalid schemas
        raise InvalidSchemaError(f"not an Avro schema: {str(error) or type(error).__name__}") from error


def _check_shape(schema: Any, depth: int) -> None:
    """Raises InvalidSchemaError for errors that fastavro does not report.

    Examples are a number in place of a type, a record without a name, and types that are nested too deeply. Avro's Java
    library rejects all of them, so a consumer in Java could not read the topic.
    """
    if depth > DEPTH_MAX:
        raise InvalidSchemaError(f"types are nested deeper than {DEPTH_MAX} levels")
    if isinstance(schema, str):
        return
    if isinstance(schema, list):
        _check_union(schema, depth)
        return
    if not isinstance(schema, dict) or "type" not in schema:
        raise InvalidSchemaError(f"expected a type name, a union or an object with a type, found {json.dumps(schema)}")
    kind = schema["type"]
    if not isinstance(kind, str):
        _check_shape(kind, depth + 1)
        return
    if kind in NAMED_TYPES and not isinstance(schema.get("name"), str):
        raise InvalidSchemaError(f"a type {kind} needs a name")
    _check_aliases(schema)
    if kind in ("record", "error"):
        _check_fields(schema, depth)
    elif kind == "fixed" and (not isinstance(schema.get("size"), int) or schema["size"] < 0):
        raise InvalidSchemaError(f"fixed {schema['name']}: expected a size of at least 0 bytes")
    elif kind in ("array", "map"):
        part = "items" if kind == "array" else "values"
        if part not in schema:
            raise InvalidSchemaError(f"a type {kind} needs {part}")
        _check_shape(schema[part], depth + 1)


def _check_union(branches: list[Any], depth: int) -> None:
    for branch in branches:
        if isinstance(branch, list):
            raise InvalidSchemaError("a union must not contain a union")
        _check_shape(branch, depth + 1)
    names = [_get_branch_name(branch) for branch in branches]
    if len(set(names)) < len(names):
        raise InvalidSchemaError(f"a union must not contain a type twice, found {json.dumps(names)}")


def _check_fields(record: Mapping[str, Any], depth: int) -> None:
    fields = record.get("fields")
    if not isinstance(fields, list) or not all(isinstance(field, dict) and "type" in field for field in fields):
        raise InvalidSchemaError(f"record {record['name']}: expected fields, each an object with a name and a type")
    names = [field.get("name") for field in fields]
    if len(set(map(str, names))) < len(names) or not all(isinstance(name, str) for name in names):
        raise InvalidSchemaError(f"record {record['name']}: field names must exist and be unique")
    for field in fields:
        if not _NAME.fullmatch(field["name"]):
            raise InvalidSchemaError(f"field {field['name']!r}: expected letters, digits and _, not a digit first")
        _check_aliases(field)
        _check_shape(field["type"], depth + 1)


def _check_bool_default(field: dict[str, Any]) -> dict[str, Any]:
    if isinstance(field.get("default"), bool) and "type" in field and not _allows_bool(field["type"]):
        raise InvalidSchemaError(f"field {field.get('name')}: the default {json.dumps(field['default'])} is no number")
    return field


def _check_aliases(definition: Mapping[str, Any]) -> None:
    aliases = definition.get("aliases", [])
    if not isinstance(aliases, list) or not all(isinstance(alias, str) for alias in aliases):
        raise InvalidSchemaError(f"expected a list of names as aliases, found {json.dumps(aliases)}")


def _get_branch_name(branch: Any) -> str:
    """Returns the name that must be unique among the branches of an Avro union.

    For a record, enum or fixed, this is its declared name. For other types it is the kind, such as `array`.
    """
    if not isinstance(branch, Mapping):
        return str(branch)
    kind = branch["type"]
    return str(branch["name"]) if isinstance(kind, str) and kind in NAMED_TYPES else _get_branch_name(kind)


def _allows_bool(schema: Any) -> bool:
    """Returns false if an Avro type allows only numbers or null, so that a boolean is not a valid default.

    fastavro does not check this, because a Python bool is an int.
    """
    kinds = schema if isinstance(schema, list) else [schema]
    return not all(_get_branch_name(kind) in ("int", "long", "float", "double", "null") for kind in kinds)


def is_valid_name(name: str) -> bool:
    """Whether all libraries accept `name` for a field or a symbol, or as a part of a type's name."""
    return _NAME.fullmatch(name) is not None


def is_valid_default(default: Any, schema: Any, named_types: Mapping[str, Any], *, any_branch: bool = False) -> bool:
    """Whether `default` is a value of `schema`, which has full names. Before Avro 1.12, only a union's first type counts."""
    is_valid = functools.partial(is_valid_default, named_types=named_types, any_branch=any_branch)
    if isinstance(schema, list):
        return any(is_valid(default, branch) for branch in (schema if any_branch else schema[:1]))
    if isinstance(schema, str):
        schema = named_types.get(schema, {"type": schema})
    kind = schema["type"]
    if type(default) not in _DEFAULT_TYPES[kind]:
        return False
    if "fields" in schema:
        return all(
            is_valid(default.get(field["name"], field.get("default")), field["type"]) for field in schema["fields"]
        )
    if kind == "array":
        return all(is_valid(item, schema["items"]) for item in default)
    if kind == "map":
        return all(is_valid(item, schema["values"]) for item in default.values())
    if kind == "enum":
        return default in schema["symbols"]
    if kind == "fixed":
        return bool(len(default) == schema["size"])
    return bool(kind != "long" or -(2**63) <= default < 2**63)


def to_text(schema: Any) -> str:
    """Returns `schema` as canonical JSON: without spaces, and with attributes in a fixed order."""
    return json.dumps(_normalize(schema, ""), separators=(",", ":"), ensure_ascii=False)


def compute_guid(canonical: str) -> uuid.UUID:
    """The schema's GUID: a digest of its canonical text, so it is the same in every registry."""
    return uuid.UUID(bytes=hashlib.md5(canonical.encode(), usedforsecurity=False).digest())


def get_full_name(schema: Any) -> str:
    """The name of a named type with its namespace; for other types their kind, such as `array`."""
    if isinstance(schema, Mapping) and schema.get("type") in NAMED_TYPES:
        return qualify(str(schema["name"]), schema.get("namespace"), "")
    return str(schema.get("type")) if isinstance(schema, Mapping) else json.dumps(schema)


def qualify(name: str, namespace: Any, enclosing: str) -> str:
    """Returns the full name of an Avro type. A `name` that contains a dot is already a full name.

    Other names get the prefix `namespace`. If that is None, they get `enclosing`, the namespace of the surrounding
    type.
    """
    if "." in name:
        return name.removeprefix(".")
    space = enclosing if namespace is None else str(namespace)
    return f"{space}.{name}" if space else name


def expand_names(schema: Any, enclosing: str = "") -> Any:
    """Returns a copy of an Avro schema in which every type name includes its namespace."""
    if isinstance(schema, str):
        return schema if schema in PRIMITIVES else qualify(schema, None, enclosing)
    if isinstance(schema, list):
        return [expand_names(branch, enclosing) for branch in schema]
    kind = schema["type"]
    if not isinstance(kind, str):
        inner = expand_names(kind, enclosing)
        logical = {name: schema[name] for name in LOGICAL_ATTRIBUTES if name in schema}
        attributes = inner if isinstance(inner, dict) else {"type": inner}
        return {**attributes, **logical} if logical else inner
    expanded = dict(schema)
    inside = enclosing
    if kind in NAMED_TYPES:
        name = qualify(schema["name"], schema.get("namespace"), enclosing)
        inside = name.rpartition(".")[0]
        expanded |= {"name": name, "aliases": [qualify(alias, None, inside) for alias in schema.get("aliases", ())]}
        expanded.pop("namespace", None)
    if "fields" in schema:
        expanded["fields"] = [{**field, "type": expand_names(field["type"], inside)} for field in schema["fields"]]
    for part in ("items", "values"):
        if part in schema:
            expanded[part] = expand_names(schema[part], inside)
    return expanded


def _normalize(schema: Any, enclosing: str) -> Any:
    if isinstance(schema, str):
        space, _, short = schema.rpartition(".")
        return short if space and space == enclosing else schema
    if isinstance(schema, list):
        return [_normalize(branch, enclosing) for branch in schema]
    if not isinstance(schema["type"], str):
        # {"type": {"type": …}}: merge the outer attributes into the inner type.
        inner = _normalize(schema["type"], enclosing)
        extra = {name: schema[name] for name in sorted(schema) if name != "type"}
        attributes = inner if isinstance(inner, dict) else {"type": inner}
        return {**attributes, **extra} if extra else inner
    if len(schema) == 1:
        return _normalize(schema["type"], enclosing)
    normalized: dict[str, Any] = {}
    inside = enclosing
    if schema["type"] in NAMED_TYPES:
        inside, _, short = qualify(schema["name"], schema.get("namespace"), enclosing).rpartition(".")
        schema = {**schema, "name": short, "namespace": inside}
        if inside == enclosing:
            del schema["namespace"]
    for name in (*_TYPE_ATTRIBUTES, *sorted(set(schema) - set(_TYPE_ATTRIBUTES))):
        if name not in schema:
            continue
        value = schema[name]
        if name == "fields":
            value = [_normalize_field(field, inside) for field in value]
        elif name in ("items", "values"):
            value = _normalize(value, inside)
        elif name == "type" and value not in NAMED_TYPES and value not in ("array", "map"):
            value = _normalize(value, enclosing)
        normalized[name] = value
    return normalized


def _normalize_field(field: Mapping[str, Any], enclosing: str) -> dict[str, Any]:
    normalized: dict[str, Any] = {}
    for name in (*_FIELD_ATTRIBUTES, *sorted(set(field) - set(_FIELD_ATTRIBUTES))):
        if name in field and not (name == "order" and field[name] == "ascending"):
            normalized[name] = _normalize(field[name], enclosing) if name == "type" else field[name]
    return normalized
