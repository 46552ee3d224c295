"""Event types as data, so that a process can publish events without importing their classes.

`describe` runs beside the real class. `rebuild` creates a class that encodes each input that it accepts to the same key
and value. A type for which that is not certain has an `obstacle`. `rebuild` does not trust its input.
"""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import functools
import json
import re
import types
import typing
import uuid
from typing import Annotated, Any, Literal

import msgspec

from sixfold.released import STORED_MODULE, StoredType
from sixfold_events.classes import models
from sixfold_events.classes.event import Event, EventDefinitionError, Field, get_encrypted_fields
from sixfold_events.formats import avro
from sixfold_events.formats.canonical import SYMBOLS, UNKNOWN, qualify

BYTES_MAX = 128 * 1024
"""The limit of one type as JSON."""
PARTS_MAX = 2000
"""The limit of the types within one type. A record counts each time that it is used."""
DEPTH_MAX = 24
_DIGITS_MAX = 1000
_NAME = re.compile(r"\w[\w.:-]{0,248}", re.ASCII)
_SCALARS: dict[str, Any] = {
    "string": str,
    "long": int,
    "double": float,
    "boolean": bool,
    "bytes": bytes,
    "timestamp-micros": datetime.datetime,
    "date": datetime.date,
    "time-micros": datetime.time,
    "uuid": uuid.UUID,
}
_NEUTRAL_CONFIG = {"frozen", "extra", "title", "populate_by_name", "validate_by_name", "validate_by_alias"}
"""The settings of a pydantic model that neither reject nor change the value of a field."""


def describe(cls: type[Event]) -> StoredType:
    """Returns the event class `cls` as data."""
    declared = cls.__event__
    stored = StoredType(type=declared.type, topic=declared.topic, version=declared.version, format=declared.format)
    try:
        if declared.format == "protobuf":
            raise EventDefinitionError("it is a Protobuf message")
        if get_encrypted_fields(cls):
            raise EventDefinitionError("it has encrypted fields")
        if declared.has_connect_types or "." in (declared.key or ""):
            raise EventDefinitionError("it has Connect's types, or a key with parts")
        inspector = _Inspector(cls)
        inspector.visit(cls, cls.__name__)
        key = next((info.encode_name for info in models.list_fields(cls) if info.name == declared.key), None)
        complete = msgspec.structs.replace(stored, key=key, schema=avro.build_schema(cls), defaults=inspector.defaults)
        rebuild(complete)
    except Exception as error:  # also from a default factory; a release must not fail because of it
        return msgspec.structs.replace(stored, obstacle=str(error))
    return complete


class _Inspector:
    """Collects the defaults of a class. Raises EventDefinitionError for behavior that its schema does not have."""

    def __init__(self, cls: type[Event]) -> None:
        self.defaults: dict[str, Any] = {}
        self._visited: set[type] = set()
        self._scalars = {*_SCALARS.values(), decimal.Decimal, types.NoneType, ...}
        if models.has_pydantic(cls):  # which reads or writes these types differently
            self._scalars -= {bytes, decimal.Decimal, datetime.time, datetime.datetime}

    def visit(self, hint: Any, path: str) -> None:
        origin = typing.get_origin(hint)
        arguments = typing.get_args(hint)
        if origin is Annotated:
            if not all(isinstance(metadata, Field | str) for metadata in arguments[1:]):
                raise EventDefinitionError(f"{path} has a constraint or a validator")
            self.visit(arguments[0], path)
        elif origin in (typing.Union, types.UnionType, list, tuple, dict):
            for argument in arguments:
                self.visit(argument, path)
        elif isinstance(hint, typing.NewType):
            self.visit(hint.__supertype__, path)
        elif models.has_fields(hint):
            self._visit_record(hint)
        elif origin is not Literal and not isinstance(hint, enum.EnumType) and hint not in self._scalars:
            raise EventDefinitionError(f"only its class can read the {getattr(hint, '__name__', hint)} in {path}")

    def _visit_record(self, cls: Any) -> None:
        if cls in self._visited:
            return
        self._visited.add(cls)
        if _has_own_behavior(cls):
            raise EventDefinitionError(f"{cls.__name__} has validators or settings that can change or reject a value")
        for info in models.list_fields(cls):
            self.visit(info.type, f"{cls.__name__}.{info.name}")
            if info.get_default is not None and info.factory is None:
                self.defaults[f"{models.get_name(cls)}.{info.encode_name}"] = models.to_json_data(info.get_default())


def _has_own_behavior(cls: Any) -> bool:
    if hasattr(cls, "__post_init__"):
        return True
    if isinstance(cls, msgspec.StructMeta):
        config = cls.__struct_config__
        return config.omit_defaults or config.tag is not None
    if not models.is_pydantic(cls):
        return not all(field.init for field in dataclasses.fields(cls))
    decorators = cls.__pydantic_decorators__
    return (
        any(getattr(decorators, field.name) for field in dataclasses.fields(decorators))
        or any(getattr(cls, name, None) for name in ("__pydantic_post_init__", "__pydantic_custom_init__"))
        or any("__get_pydantic_core_schema__" in vars(base) for base in cls.__mro__ if base.__name__ != "BaseModel")
        or any(field.exclude or getattr(field, "exclude_if", None) for field in cls.__pydantic_fields__.values())
        or not _NEUTRAL_CONFIG.issuperset(models.get_config(cls))
    )


def rebuild(stored: StoredType) -> type[Event]:
    """Returns a class for `stored`; the same one for equal arguments. Raises EventDefinitionError with the obstacle."""
    if stored.obstacle:
        raise EventDefinitionError(stored.obstacle[:300])
    try:
        return _rebuild(msgspec.json.encode(stored))
    except EventDefinitionError:
        raise
    except Exception as error:  # any JSON can be in the place of a schema
        raise EventDefinitionError(f"its schema cannot be used: {str(error)[:200]}") from error


@functools.cache
def _rebuild(data: bytes) -> type[Event]:
    if len(data) > BYTES_MAX:
        raise EventDefinitionError(f"its schema has more than {BYTES_MAX:,} bytes")
    stored = msgspec.json.decode(data, type=StoredType)
    if not (_NAME.fullmatch(stored.type) and _NAME.fullmatch(stored.topic)) or stored.format == "protobuf":
        raise EventDefinitionError("its name, topic or format is not supported")
    cls = _Builder(stored).build_event()
    if json.dumps(avro.codec(cls).schema) != json.dumps(stored.schema):
        raise EventDefinitionError("its code computes a default, or its schema does not describe it completely")
    return cls


class _Builder:
    """Creates Python types from an Avro schema. No text becomes a type hint, because Python would evaluate it."""

    def __init__(self, stored: StoredType) -> None:
        self._stored = stored
        self._named: dict[str, Any] = {}
        """The schemas of the complete named types."""
        self._records: dict[str, Any] = {}
        self._parts = 0

    def build_event(self) -> type[Event]:
        stored = self._stored
        namespace, names = self._build_namespace(stored.schema, 0)
        key = None if stored.key is None else {wire: name for name, wire in names.items()}[stored.key]
        options = {"type": stored.type, "topic": stored.topic, "version": stored.version, "format": stored.format}
        cls = _create_class(stored.schema["name"], Event, namespace, {**options, "key": key, "rename": names})
        if key is not None and _is_composite(namespace["__annotations__"][key]):
            raise EventDefinitionError("its key is no single value")
        return cls  # type: ignore[no-any-return]

    def _build_namespace(self, record: Any, depth: int) -> tuple[dict[str, Any], dict[str, str]]:
        """Returns the body of a class for `record`, and the name in records of each attribute."""
        hints: dict[str, Any] = {}
        namespace = {"__annotations__": hints, "__doc__": record.get("doc"), "__module__": STORED_MODULE}
        names = {}
        for index, field in enumerate(record["fields"]):
            wire_name = field["name"]
            name = wire_name if wire_name.isidentifier() and not wire_name.startswith("_") else f"field_{index}_"
            names[name] = wire_name
            hints[name] = self._build_type(field["type"], depth + 1)
            if (path := f"{record['name']}.{wire_name}") in self._stored.defaults:
                namespace[name] = _build_default(self._stored.defaults[path], hints[name])
            if "aliases" in field:
                options = dataclasses.replace(avro.get_options(hints[name]), aliases=tuple(field["aliases"]))
                hints[name] = Annotated[_remove_options(hints[name]), options]
        return namespace, names

    def _build_type(self, node: Any, depth: int) -> Any:
        self._parts += 1
        if self._parts > PARTS_MAX or depth > DEPTH_MAX:
            raise EventDefinitionError(f"its schema has more than {PARTS_MAX:,} parts or {DEPTH_MAX} levels")
        match node:
            case ["null", inner]:
                return self._build_type(inner, depth + 1) | None
            case {"type": "array", "items": inner}:
                return types.GenericAlias(list, self._build_type(inner, depth + 1))
            case {"type": "map", "values": inner}:
                return types.GenericAlias(dict, (str, self._build_type(inner, depth + 1)))
            case {"type": "record" | "enum" | "fixed", "name": str(name)}:
                hint = self._build_named_type(node, depth)
                self._named[qualify(name, None, self._stored.schema["namespace"])] = node
                return hint
            case str() if node in self._named:
                return self._build_named_type(self._named[node], depth)
            case {"logicalType": "decimal", "precision": int(precision), "scale": int(scale)} if (
                precision <= _DIGITS_MAX
            ):
                return Annotated[decimal.Decimal, Field(precision=precision, scale=scale)]
            case {"type": "string"} if SYMBOLS in node:
                return _build_enum(node[SYMBOLS], node.get(UNKNOWN))
            case {"logicalType": str(name)} | str(name) if name in _SCALARS:
                return _SCALARS[name]
        raise EventDefinitionError("its schema has a recursive or unknown type")

    def _build_named_type(self, node: Any, depth: int) -> Any:
        name = node["name"]
        if node["type"] == "enum":
            return Annotated[_build_enum(node["symbols"], node.get("default")), Field(name=name)]
        if node["type"] == "fixed":
            if not 0 < node["size"] <= BYTES_MAX:
                raise EventDefinitionError(f"{name[:100]} has more than {BYTES_MAX:,} bytes")
            return Annotated[bytes, Field(name=name, size=node["size"])]
        if not node["fields"]:  # a few bytes could stand for billions of them
            raise EventDefinitionError(f"{name[:100]} has no fields")
        namespace, names = self._build_namespace(node, depth)  # each time, so that its parts count
        if name not in self._records:
            self._records[name] = _create_class(name, msgspec.Struct, namespace, {"kw_only": True, "rename": names})
        return self._records[name]


def _create_class(name: str, base: type, namespace: dict[str, Any], options: dict[str, Any]) -> Any:
    return types.new_class(name, (base,), options, lambda body: body.update(namespace))


def _remove_options(hint: Any) -> Any:
    return typing.get_args(hint)[0] if typing.get_origin(hint) is Annotated else hint


def _is_composite(hint: Any) -> bool:
    is_container = typing.get_origin(hint) in (list, dict) or models.has_fields(hint)
    return is_container or any(map(_is_composite, typing.get_args(hint)))


def _build_default(data: Any, hint: Any) -> Any:
    if hint is float and isinstance(data, int):  # as in `price: float = 0`, which JSON and the schema keep
        return data
    value = msgspec.convert(data, hint)
    return msgspec.field(default_factory=lambda: value)


def _build_enum(symbols: list[str], unknown: str | None) -> Any:
    """Returns an Enum that declares `unknown` in its schema. It rejects other input, because a real one may map it."""

    class Symbols(enum.Enum):
        @classmethod
        def _missing_(cls, value: object) -> Any:
            return cls(unknown) if unknown in symbols and value == avro.UNKNOWN_PROBE else None

    return typing.cast("Any", Symbols)("Symbols", {f"SYMBOL_{index}": symbol for index, symbol in enumerate(symbols)})
