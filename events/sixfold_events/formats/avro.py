"""Avro schemas and encoding of event types, in the Confluent wire format: 0, 4-byte schema id, body.

The schema is derived from the type. Its id is a fingerprint of its content, so every process computes the same id
without a server. Sources: Apache Avro 1.12 specification; Confluent wire format ("magic byte 0, id, payload").

An Enum or a Literal is encoded as a string, not as an Avro enum. So adding a symbol changes neither the encoding of
others nor the schema id. The symbols are stored as an additional attribute of the type, which Avro allows, so that
`compatibility.py` can compare them. `Field(name=…)` writes an Avro enum, for topics of other systems.
"""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import functools
import hashlib
import io
import itertools
import json
import math
import re
import struct
import types
import typing
import uuid
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, NoReturn, cast

import msgspec

from sixfold_events.classes import models
from sixfold_events.classes.event import (
    EncryptedValue,
    Event,
    EventDefinitionError,
    Field,
    PlaintextError,
    get_encrypted_fields,
)
from sixfold_events.errors import GLUE_PREFIXES, GLUE_REASON, DecodeError, describe_read_error, to_data_error
from sixfold_events.formats import canonical, connect, conversion, flat_avro
from sixfold_events.formats.canonical import ENCRYPTED, SYMBOLS, UNKNOWN, qualify

Schema = dict[str, Any]

MAGIC = 0
UNKNOWN_PROBE = "\0 unknown"
"""A symbol that no Enum has. It shows which member stands for unknown symbols."""
_PREFIX = struct.Struct(">bI")
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_PRIMITIVES: dict[Any, Any] = {
    types.NoneType: "null",
    str: "string",
    int: "long",
    float: "double",
    bool: "boolean",
    bytes: "bytes",
    datetime.datetime: {"type": "long", "logicalType": "timestamp-micros"},
    datetime.date: {"type": "int", "logicalType": "date"},
    datetime.time: {"type": "long", "logicalType": "time-micros"},
    uuid.UUID: {"type": "string", "logicalType": "uuid"},
}
_BUILTIN = (bytes, datetime.datetime, datetime.date, datetime.time, uuid.UUID, decimal.Decimal)
"""Types whose values fastavro encodes and returns without a conversion."""
_FITTED = (datetime.datetime, datetime.time, decimal.Decimal)
"""Types of which Avro can store only some values."""
_WRITE_ERRORS = (ValueError, TypeError, OverflowError)
_FLAT = (str, int, float, bool, *_BUILTIN)


class _NamedTypes(dict[Any, str]):
    """The full names of the types that a schema has defined so far."""

    has_connect_types = False


def build_schema(cls: type[Event]) -> Schema:
    """The Avro record schema of an event class. The class docstring becomes its `doc`."""
    return _build_event_record(cls, _NamedTypes())


def build_key_schema(key: type[msgspec.Struct], topic: str) -> Schema:
    """The Avro schema of the keys in `topic`."""
    named_types = _NamedTypes()
    named_types.has_connect_types = True
    return _build_record(key, to_namespace(topic), named_types)


def get_namespace(cls: type[Event]) -> str:
    """The Avro namespace of an event class: its type without the last word."""
    return to_namespace(cls.__event__.type.rpartition(".")[0] or "events")


def to_namespace(name: str) -> str:
    """Returns `name` with only the characters that Java's library accepts."""
    return ".".join(re.sub(r"\W|^(?=\d)", "_", part, flags=re.ASCII) or "_" for part in name.split("."))


def fingerprint(schema: Schema) -> int:
    """Returns the id of a schema: 31 bits of the SHA-256 hash of the parts that determine the encoding; never 0."""
    canonical = json.dumps(to_wire_form(schema), sort_keys=True, separators=(",", ":"))
    return (int.from_bytes(hashlib.sha256(canonical.encode()).digest()[:4], "big") & 0x7FFFFFFF) or 1


def to_wire_form(schema: Schema) -> Any:
    """The parts of a schema that determine the encoding: everything except documentation, symbols and aliases."""
    return _without(schema, {"doc", "aliases", SYMBOLS, UNKNOWN})


def to_declared_form(schema: Schema) -> Any:
    """Returns a copy of `schema` without its `doc` attributes."""
    return _without(schema, {"doc"})


def _without(node: Any, names: set[str]) -> Any:
    if isinstance(node, dict):
        stripped = {name: _without(value, names) for name, value in node.items() if name not in names}
        return "string" if stripped == {"type": "string"} else stripped
    return [_without(item, names) for item in node] if isinstance(node, list) else node


def _build_event_record(cls: type[Event], named_types: _NamedTypes) -> Schema:
    if models.has_models(cls):
        models.check(cls)
    named_types.has_connect_types = cls.__event__.has_connect_types
    try:
        schema = _build_record(cls, get_namespace(cls), named_types)
    except EventDefinitionError as error:
        models.check(cls)  # names pydantic 1, whose classes are no models
        if cls.__event__.format != "avro" or not models.has_models(cls):
            raise
        raise EventDefinitionError(f'{error}; or declare {cls.__name__} with format="json"') from None
    if cls.__event__.format == "avro":
        _make_portable(schema, cls.__name__)
    return schema


def _make_portable(schema: Schema, class_name: str) -> None:
    """Raises EventDefinitionError for names and defaults that fastavro accepts, but other languages do not.

    Removes a default with a value in an optional part, which is valid only since Avro 1.12. The class still applies it.
    """

    def reject(problem: str) -> NoReturn:
        raise EventDefinitionError(
            f'{class_name}: its Avro schema is invalid: {problem}, or declare {class_name} with format="json"'
        )

    converter = conversion.Converter(schema)
    for part, expanded in zip(conversion.iter_types(schema), conversion.iter_types(converter.schema), strict=True):
        if not get_record_name(part):
            continue
        fields = expanded.get("fields", ())
        names = [*expanded["name"].split("."), *part.get("symbols", ())]
        names += [name for field in fields for name in (field["name"], *field.get("aliases", ()))]
        for name in itertools.filterfalse(canonical.is_valid_name, names):
            reject(
                f"expected a name of ASCII letters, digits and _ that starts with no digit, found {name!r}; rename it"
            )
        if get_record_name(part) in canonical.PRIMITIVES:
            reject(f"{part['name']} is the name of a primitive type; rename it")

        is_valid = functools.partial(canonical.is_valid_default, named_types=converter.named_types)
        for index, field in enumerate(fields):
            if "default" not in field or is_valid(field["default"], field["type"]):
                continue
            if not is_valid(field["default"], field["type"], any_branch=True):
                reject(f"{field['name']} cannot be {field['default']!r}; give each default the type of its field")
            del part["fields"][index]["default"]


def _build_record(cls: type[Any], namespace: str, named_types: _NamedTypes) -> Schema:
    if issubclass(cls, msgspec.Struct) and cls.__struct_config__.array_like:
        raise EventDefinitionError(f"{cls.__name__}: Avro has no records without field names; remove array_like=True")
    if models.is_root_model(cls) or models.get_config(cls).get("extra") == "allow":
        raise EventDefinitionError(f'{cls.__name__}: Avro has fixed field names; use no RootModel or extra="allow"')
    named_types[cls] = f"{namespace}.{models.get_name(cls)}"
    fields: list[Schema] = []
    encrypted = get_encrypted_fields(cls) if issubclass(cls, Event) else {}
    for info in models.list_fields(cls):
        if info.name in encrypted:
            inner = _build_type(info.type, f"{cls.__name__}.{info.name}", namespace, _NamedTypes())
            encrypted_field: Schema = {"name": info.encode_name, "type": {"type": "bytes", ENCRYPTED: inner}}
            if info.get_default is not None:
                encrypted_field["default"] = ""  # decoded as the type's own default
            fields.append(encrypted_field)
            continue
        field: Schema = {
            "name": info.encode_name,
            "type": _build_type(info.type, f"{cls.__name__}.{info.name}", namespace, named_types),
        }
        if aliases := (*get_aliases(info.type), *info.other_names):
            field["aliases"] = list(aliases)
        if info.get_default is not None and not info.has_computed_default:  # else each process had another schema
            path = f"{cls.__name__}.{info.name}"
            if named_types.has_connect_types or conversion.is_union(field["type"]):
                field |= _build_simple_default(info.get_default(), field["type"])
            else:
                field["default"] = _encode_default(info.get_default(), field["type"], info.type, path)
        fields.append(field)
    schema: Schema = {"type": "record", "name": models.get_name(cls), "namespace": namespace, "fields": fields}
    if doc := get_summary(cls):
        schema["doc"] = doc
    return schema


def _build_simple_default(value: Any, avro_type: Any) -> Schema:
    """Connect replaces null by a field's default. So only the class has other defaults of optional fields."""
    if isinstance(avro_type, list) and "null" in avro_type:
        return {"default": None}
    is_simple = type(value) in (str, int, bool) or (type(value) is float and math.isfinite(value))
    return {"default": value} if is_simple and isinstance(avro_type, str) else {}


def get_summary(cls: type[Any]) -> str:
    """The first paragraph of the class's docstring, on one line."""
    if models.is_model(cls) and (cls.__doc__ or "").startswith(f"{cls.__name__}("):
        return ""  # the signature, which a dataclass has in place of a docstring
    return " ".join((cls.__doc__ or "").strip().split("\n\n")[0].split())


def get_options(hint: Any) -> Field:
    """Returns the `Field` options in the type hint `Annotated[…, Field(…)]`; the default options if it has none."""
    options = _NO_OPTIONS
    for metadata in getattr(hint, "__metadata__", ()):
        if isinstance(metadata, Field):  # there can be several, as in `Annotated[Money, Field(aliases=…)]`
            unset = [name for name, value in vars(options).items() if value == getattr(_NO_OPTIONS, name)]
            options = dataclasses.replace(options, **{name: getattr(metadata, name) for name in unset})
    precision = models.find_constraint(hint, "max_digits")
    scale = models.find_constraint(hint, "decimal_places")
    if options.precision or precision is None or scale is None:
        return options
    return dataclasses.replace(options, precision=precision, scale=scale)


def get_aliases(hint: Any) -> tuple[str, ...]:
    """Returns the former names of a field with the type `hint`, which may be `Annotated[…] | None`."""
    return get_options(hint).aliases or get_options(_without_none(hint)).aliases


_NO_OPTIONS = Field()


def _build_type(hint: Any, path: str, namespace: str, named_types: _NamedTypes) -> Any:
    options = get_options(hint)
    is_naive = models.find_constraint(hint, "tz") is False or getattr(hint, "__name__", "") == "NaiveDatetime"
    hint = _unwrap(hint)
    if named_types.has_connect_types and is_naive and hint is not datetime.time:
        return connect.NAIVE_DATETIME
    cls = typing.get_origin(hint) or hint
    if cls in (typing.Union, types.UnionType):
        return _build_union(hint, options, path, namespace, named_types)
    if not named_types.has_connect_types or cls not in connect.WRITTEN_TYPES or options.precision:
        return _build_avro_type(hint, options, path, namespace, named_types)
    avro_type = connect.WRITTEN_TYPES[cls]
    if name := avro_type.get("name"):
        if name in named_types:
            return name
        named_types[name] = name
    return ["null", avro_type] if cls is Any else avro_type  # None is NULL, not the text `null`


def _build_union(hint: Any, options: Field, path: str, namespace: str, named_types: _NamedTypes) -> list[Any]:
    members = typing.get_args(hint)
    if Any in members:
        return list(_build_type(Any, path, namespace, named_types))
    branches: list[Any] = ["null"] if types.NoneType in members else []
    for member in members:
        if member is not types.NoneType:
            inner: Any = typing.Annotated[member, options] if options.precision else member
            branches.append(_build_type(inner, path, namespace, named_types))
    kinds = [str(branch.get("name", branch["type"]) if isinstance(branch, dict) else branch) for branch in branches]
    if len(set(kinds)) < len(kinds):
        raise EventDefinitionError(
            f"{path}: the members of a union need different Avro types, found {', '.join(kinds)}"
        )
    return branches


def _build_avro_type(hint: Any, options: Field, path: str, namespace: str, named_types: _NamedTypes) -> Any:
    if options.name and _is_defined(options, hint, path, named_types):
        return named_types[options.name]
    if options.size:
        if hint is not bytes or not options.name:
            raise EventDefinitionError(
                f"{path}: size= needs a field of type bytes and name=, the name of the Avro type"
            )
        named_types[options.name] = qualify(options.name, None, namespace)
        return {"type": "fixed", "name": options.name, "size": options.size}
    if hint is decimal.Decimal:
        if not 0 <= options.scale <= options.precision or not options.precision:
            raise EventDefinitionError(
                f"{path}: a Decimal has a fixed number of digits in Avro; declare it as "
                "Annotated[Decimal, Field(precision=12, scale=2)], or with pydantic's max_digits and decimal_places"
            )
        return {"type": "bytes", "logicalType": "decimal", "precision": options.precision, "scale": options.scale}
    if hint in _PRIMITIVES:
        return _PRIMITIVES[hint]
    origin = typing.get_origin(hint)
    args = typing.get_args(hint)
    if origin is list or (origin is tuple and args[1:] == (...,)):
        return {"type": "array", "items": _build_type(args[0], path, namespace, named_types)}
    if origin is dict and args[0] is str:
        return {"type": "map", "values": _build_type(args[1], path, namespace, named_types)}
    if origin is typing.Literal or (isinstance(hint, type) and issubclass(hint, enum.Enum)):
        values = args if origin is typing.Literal else [member.value for member in hint]
        symbols = _build_symbols_schema(values, path, None if origin is typing.Literal else _find_unknown_symbol(hint))
        if not options.name:
            return symbols
        named_types[options.name] = qualify(options.name, None, namespace)
        default = {"default": symbols[UNKNOWN]} if UNKNOWN in symbols else {}
        return {"type": "enum", "name": options.name, "symbols": symbols[SYMBOLS], **default}
    if models.has_fields(hint):
        return named_types[hint] if hint in named_types else _build_record(hint, namespace, named_types)
    raise EventDefinitionError(
        f"{path}: {hint} is not supported; use str, int, float, bool, bytes, datetime, date, time, UUID, Decimal, "
        "Enum, Literal, Optional, list, tuple[…, ...], dict[str, …], or a Struct or model of these"
    )


def _unwrap(hint: Any) -> Any:
    """Returns the type inside `Annotated[…]`, and the primitive type for which a NewType stands."""
    if typing.get_origin(hint) is typing.Annotated:
        hint = typing.get_args(hint)[0]
    if isinstance(hint, typing.NewType) and hint.__supertype__ in _PRIMITIVES:
        return hint.__supertype__
    return models.get_plain_type(hint)


def _is_defined(options: Field, hint: Any, path: str, named_types: _NamedTypes) -> bool:
    """Whether an earlier field has defined the type `options.name`. Raises EventDefinitionError if it differs."""
    symbols = [member.value for member in hint] if isinstance(hint, enum.EnumType) else typing.get_args(hint)  # type: ignore[var-annotated]
    definition = repr((options.size, sorted(map(str, symbols))))
    if named_types.setdefault((options.name, "definition"), definition) != definition:
        raise EventDefinitionError(f"{path}: another field has a different type named {options.name!r}; rename one")
    return options.name in named_types


def _build_symbols_schema(values: Sequence[Any], path: str, unknown: str | None = None) -> Schema:
    if not all(isinstance(value, str) for value in values):
        raise EventDefinitionError(f"{path}: the values of an Enum or Literal must be text, found {list(values)}")
    return {"type": "string", SYMBOLS: list(values), **({} if unknown is None else {UNKNOWN: unknown})}


def _find_unknown_symbol(cls: type[enum.Enum]) -> str | None:
    """Returns the value that the Enum `cls` uses for unknown symbols, through its hook `_missing_`; else None."""
    try:
        return str(cls(UNKNOWN_PROBE).value)
    except ValueError:
        return None


def _encode_default(value: Any, avro_type: Any, hint: Any, path: str) -> Any:
    if isinstance(avro_type, list) and value is not None:
        raise EventDefinitionError(
            f"{path}: an Optional field's default must be None (Avro takes the union's first type), found {value!r}"
        )
    try:
        return _convert_default_to_json(_to_datum(value), hint)
    except msgspec.ValidationError as error:
        raise EventDefinitionError(f"{path}: its default does not fit: {to_data_error(error)}") from None


def _to_datum(value: Any) -> Any:
    """Converts a field's value to the types of fastavro."""
    return models.to_typed_data(value, _BUILTIN)


def _convert_default_to_json(datum: Any, hint: Any) -> Any:
    """Converts a field's default value to the JSON form that an Avro schema needs.

    Bytes become Latin-1 text. Dates become a number of days, and times a number of microseconds.
    """
    if isinstance(datum, bytes):
        return datum.decode("latin-1")
    if isinstance(datum, uuid.UUID):
        return str(datum)
    if isinstance(datum, float) and not math.isfinite(datum):
        raise EventDefinitionError(f"the default {datum} cannot be written in a schema; make the field optional")
    if isinstance(datum, datetime.datetime):
        if datum.tzinfo is None:
            raise EventDefinitionError(
                f"the default {datum.isoformat()} has no time zone; add one, for example datetime.UTC"
            )
        return (datum - _EPOCH) // _MICROSECOND
    if isinstance(datum, datetime.date):
        return (datum - _EPOCH.date()).days
    if isinstance(datum, datetime.time):
        return (datetime.datetime.combine(_EPOCH, datum) - _EPOCH.replace(tzinfo=None)) // _MICROSECOND
    if isinstance(datum, decimal.Decimal):
        options = get_options(_without_none(_unwrap(hint)))
        if not options.precision:
            options = get_options(hint)
        if not options.precision:
            raise EventDefinitionError(f"expected a default of type {hint}, found {datum!r}; change one of them")
        numerator, denominator = _fit_decimal(datum, options.precision, options.scale, "$").as_integer_ratio()
        unscaled = numerator * 10**options.scale // denominator
        return unscaled.to_bytes(unscaled.bit_length() // 8 + 1, "big", signed=True).decode("latin-1")
    if isinstance(datum, dict):
        return {name: _convert_default_to_json(value, _get_part_hint(hint, name)) for name, value in datum.items()}
    return (
        [_convert_default_to_json(value, _get_part_hint(hint)) for value in datum]
        if isinstance(datum, list | tuple)
        else datum
    )


def _without_none(hint: Any) -> Any:
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        return next(arg for arg in typing.get_args(hint) if arg is not types.NoneType)
    return hint


def _get_part_hint(hint: Any, name: str = "") -> Any:
    """Returns the type hint of a part of the type `hint`, or None if it has no parts.

    For a list or tuple, the part is an item. For a dict, it is a value. For a Struct, it is the field `name`.
    """
    hint = _without_none(hint)
    origin = typing.get_origin(hint)
    args = typing.get_args(hint)
    if origin is typing.Annotated:
        return _get_part_hint(args[0], name)
    if origin in (list, tuple, dict):
        return args[1] if origin is dict else args[0]
    fields = models.list_fields(hint) if models.has_fields(hint) else ()
    return next((info.type for info in fields if info.encode_name == name), None)


_MICROSECOND = datetime.timedelta(microseconds=1)


class Codec:
    """Encodes and decodes the events of one class. Get it with `codec`, which creates it once per class."""

    def __init__(self, cls: type[Event]) -> None:
        import fastavro  # here, because many commands read no event

        self.cls = cls
        named_types = _NamedTypes()
        self.schema = _build_event_record(cls, named_types)
        self.id = fingerprint(self.schema)
        self.prefix = _PREFIX.pack(MAGIC, self.id)
        self._classes = {named_type: name for named_type, name in named_types.items() if isinstance(named_type, type)}
        self._named_schemas: dict[str, Any] = {}
        try:
            self._parsed: Any = fastavro.parse_schema(self.schema, self._named_schemas)
        except (fastavro.schema.SchemaParseException, fastavro.schema.UnknownType) as error:
            raise EventDefinitionError(
                f"{cls.__name__}: its Avro schema is invalid: {error}; give each default the type of its field, "
                "give each Struct and each named type its own name, and use only letters, digits and _ in the symbols of a named Enum"
            ) from error
        self._read: Any = fastavro.schemaless_reader
        self._parsed_for_reading = fastavro.parse_schema(
            json.loads(json.dumps(self.schema), object_hook=_widen_decimal)
        )
        self._write: Any = fastavro.schemaless_writer
        infos = models.list_fields(cls)
        self._has_models = models.has_models(cls)
        self._encrypted = {info.name: info.encode_name for info in infos if info.name in get_encrypted_fields(cls)}
        """Encrypted fields: their names in records, by their names in the class."""
        unencrypted = [info for info in infos if info.name not in self._encrypted]
        self._flat = not self._has_models and all(
            _is_flat(info.type) and info.name == info.encode_name for info in unencrypted
        )
        self._unencrypted_struct: Any = _define_struct(cls.__name__, unencrypted) if self._encrypted else cls
        """A struct with only the fields that are not encrypted."""
        self._stored_struct: Any = cls
        """A struct in which the encrypted fields are bytes."""
        if self._encrypted:
            ciphertexts = [_to_ciphertext_field(info) for info in infos if info.name in self._encrypted]
            self._stored_struct = _define_struct(cls.__name__, unencrypted + ciphertexts)
        self._fitted_fields = {name: self._find_fitted_fields(record) for record, name in self._classes.items()}
        """By the name of a record: the Avro types of its fields that need `_fit`."""
        self._omits_defaults = models.omits_defaults(cls)
        self._converter = None
        """For a schema whose values fastavro does not convert itself."""
        if named_types.has_connect_types or any(map(conversion.is_union, conversion.iter_types(self.schema))):
            if self._encrypted:
                raise EventDefinitionError(
                    f"{cls.__name__}: a class with encrypted fields cannot have a union, rows=True or a tuple as key="
                )
            self._converter = conversion.Converter(self.schema)
            self._flat = False
        is_plain = not (self._has_models or self._encrypted or self._converter)
        self.flat_codec = flat_avro.create_codec(cls) if is_plain else None

    def _find_fitted_fields(self, record: type) -> dict[str, Any]:
        fields = self._named_schemas[self._classes[record]]["fields"]
        encrypted = self._encrypted if record is self.cls else {}
        return {
            info.encode_name: field["type"]
            for info, field in zip(models.list_fields(record), fields, strict=True)
            if info.name not in encrypted and models.contains(info.type, *_FITTED)
        }

    def encode(self, event: Event, prefix: bytes | None = None) -> bytes:
        """Encodes an event as `prefix` followed by the Avro data.

        The default prefix is the 5 bytes that contain the class's own schema id. Raises msgspec.ValidationError if a
        field's value has the wrong type. Without this check, fastavro would write 1.9 as 1, and "no" as true.
        """
        if prefix is None:
            prefix = self.prefix
        if self.flat_codec is not None and (data := self.flat_codec.encode(event, prefix)) is not None:
            return data
        if self._converter is not None:
            return prefix + self._converter.encode_avro(event)
        buffer = io.BytesIO()
        buffer.write(prefix)
        datum: Any
        if self._has_models or self._omits_defaults:
            datum = _to_datum(event)
            models.from_typed_data(datum, self._unencrypted_struct, _BUILTIN)
        else:
            datum = msgspec.structs.asdict(event) if self._flat else msgspec.to_builtins(event, builtin_types=_BUILTIN)
            msgspec.convert(datum, self._unencrypted_struct, builtin_types=_BUILTIN)
        for name, avro_type in self._fitted_fields[self._parsed["name"]].items():
            datum[name] = self._fit(datum.get(name), avro_type, f"$.{name}")
        for name, encoded in self._encrypted.items():
            value = getattr(event, name)
            if not isinstance(value, EncryptedValue):
                raise PlaintextError(
                    f"{self.cls.__event__.type}: the encrypted field {name} has a plaintext value; publish "
                    "the event by a function, or by a Publisher with keys (sixfold.encryption)"
                )
            datum[encoded] = value.encrypted
        try:
            self._write(buffer, self._parsed, datum, disable_tuple_notation=True)  # else a tuple names a union's branch
        except _WRITE_ERRORS:
            self._check_each_field(datum)
            raise
        if self._has_models:
            models.check_unchanged(event, self.decode(buffer.getvalue(), start=len(prefix)))
        return buffer.getvalue()

    def _fit(self, datum: Any, avro_type: Any, path: str) -> Any:
        """Returns `datum` with decimals in their declared scale. Raises msgspec.ValidationError if a value would change."""
        if isinstance(datum, datetime.datetime | datetime.time):
            _check_time_zone(datum, path)
            return datum
        if isinstance(avro_type, list):
            _, avro_type = avro_type  # null, and the type
        if not isinstance(avro_type, dict):
            avro_type = self._named_schemas.get(avro_type, {})

        if isinstance(datum, decimal.Decimal) and "scale" in avro_type:
            return _fit_decimal(datum, avro_type["precision"], avro_type["scale"], path)
        if isinstance(datum, dict):
            is_record = "fields" in avro_type
            part_types = (
                self._fitted_fields[avro_type["name"]] if is_record else dict.fromkeys(datum, avro_type.get("values"))
            )
            return datum | {
                key: self._fit(datum[key], part_type, f"{path}.{key}")
                for key, part_type in part_types.items()
                if key in datum
            }
        if isinstance(datum, list | tuple):
            return [self._fit(item, avro_type.get("items"), f"{path}[{index}]") for index, item in enumerate(datum)]
        return datum

    def _check_each_field(self, datum: Any) -> None:
        """Raises msgspec.ValidationError for the field that fastavro cannot write. Its own errors name none."""
        for field in self._parsed["fields"]:
            try:
                self._write(io.BytesIO(), {**self._parsed, "fields": [field]}, datum, disable_tuple_notation=True)
            except _WRITE_ERRORS as error:
                raise msgspec.ValidationError(f"cannot be written as avro: {error} - at `$.{field['name']}`") from None

    def decode_current(self, data: bytes) -> Event:
        """Decodes a record value that was written with the current schema of this event class.

        For a class with only simple, unencrypted fields, this is faster than the method `decode`. Raises DecodeError.
        """
        if self.flat_codec is not None and (event := self.flat_codec.decode(data, PREFIX_BYTES)) is not None:
            return event  # type: ignore[no-any-return]
        if not self._flat or self._encrypted:
            return self.decode(data)
        buffer = io.BytesIO(data)
        buffer.seek(5)
        try:
            # The value was written with the class's own schema, so all fields exist and have the right types.
            return self.cls(**self._read(buffer, self._parsed_for_reading, None))
        except Exception as error:
            raise self._decode_error(data, error) from error

    def decode(self, data: bytes, writer: conversion.Converter | None = None, start: int = 5) -> Event:
        """Decodes the event whose Avro body starts at position `start` of `data`. Raises DecodeError.

        If the event was written with another schema than that of its class, `writer` must have that schema.
        """
        writer = writer or self._converter
        if writer is None:
            decoded = self._decode_own(data, start)
        else:
            decoded = writer.read(writer.parse_avro(data[start:]), self._stored_struct)
        if not self._encrypted:
            return decoded
        values = msgspec.structs.asdict(decoded)
        try:
            return self.cls(**values | {name: EncryptedValue(values[name]) for name in self._encrypted})
        except Exception as error:  # the class can have a __post_init__
            raise self._decode_error(data, error) from error

    def _decode_own(self, data: bytes, start: int) -> Event:
        """The class's own schema needs no conversions except those of fastavro."""
        buffer = io.BytesIO(data)
        buffer.seek(start)
        try:
            datum = self._read(buffer, self._parsed_for_reading, None)
            if self._has_models:
                return cast("Event", models.from_typed_data(datum, self._stored_struct, _BUILTIN))
            return cast("Event", msgspec.convert(datum, self._stored_struct, builtin_types=_BUILTIN))
        except Exception as error:  # fastavro raises many types for invalid data, from EOFError to IndexError
            raise self._decode_error(data, error) from error

    def _decode_error(self, data: bytes, error: Exception) -> DecodeError:
        if self._has_models and isinstance(error, msgspec.ValidationError):
            return to_data_error(error)
        return DecodeError(
            f"{self.cls.__event__.type}: {len(data)} bytes do not fit its schema: {describe_read_error(error)}"
        )


def _widen_decimal(node: Schema) -> Schema:
    """fastavro rounds a decimal to its precision, which other writers may exceed."""
    return node | {"precision": decimal.MAX_PREC} if node.get("logicalType") == "decimal" else node


def get_record_name(schema: Any) -> str:
    """The name of an Avro type without its namespace; empty if it has none."""
    return str(schema.get("name", "")).rpartition(".")[2] if isinstance(schema, dict) else ""


def _check_time_zone(value: datetime.datetime | datetime.time, path: str) -> None:
    """Raises msgspec.ValidationError if `value` would be read back as another time.

    fastavro takes a datetime without a time zone for the machine's local time, and drops the time zone of a time.
    """
    if isinstance(value, datetime.datetime):
        if value.utcoffset() is None:
            raise msgspec.ValidationError(f"{models.NO_TIME_ZONE} - at `{path}`")
    elif value.tzinfo is not None:
        raise msgspec.ValidationError(f"has a time zone, which Avro does not store; remove it - at `{path}`")


def _fit_decimal(value: decimal.Decimal, precision: int, scale: int, path: str) -> decimal.Decimal:
    """Returns the same number with `scale` digits after the point. Raises msgspec.ValidationError if it has none."""
    fitted = value.quantize(decimal.Decimal(f"1E-{scale}"), context=_get_decimal_context(precision))
    if fitted.is_nan() or fitted != value:
        raise msgspec.ValidationError(
            f"expected at most {precision - scale} digits before the decimal point and {scale} after it, found "
            f"{'more' if value.is_finite() else value}; round the value, or declare more digits - at `{path}`"
        )
    return fitted


@functools.cache
def _get_decimal_context(precision: int) -> decimal.Context:
    """In this context, a result with too many digits is NaN."""
    return decimal.Context(prec=precision, traps=[])


def _define_struct(name: str, infos: Sequence[models.FieldInfo]) -> type[msgspec.Struct]:
    fields = []
    for info in infos:
        factory: Any = info.get_default or msgspec.NODEFAULT
        fields.append((info.name, info.type, msgspec.field(default_factory=factory, name=info.encode_name)))
    return msgspec.defstruct(name, fields, kw_only=True)


def _to_ciphertext_field(info: models.FieldInfo) -> models.FieldInfo:
    """Empty bytes are decrypted as the default of the field."""
    hint = typing.Annotated[bytes, Field(aliases=get_aliases(info.type))]
    return models.FieldInfo(info.name, info.encode_name, hint, None if info.get_default is None else bytes)


def _is_flat(hint: Any) -> bool:
    args = typing.get_args(hint)
    if typing.get_origin(hint) is typing.Annotated:
        return _is_flat(args[0]) and not any(isinstance(metadata, msgspec.Meta) for metadata in args[1:])
    if typing.get_origin(hint) in (typing.Union, types.UnionType, list, dict):
        return all(arg is types.NoneType or _is_flat(arg) for arg in args)
    return hint in _FLAT


@functools.cache
def codec(cls: type[Event]) -> Codec:
    """The codec of an event class, created at first use."""
    return Codec(cls)


@functools.cache
def find_codec(cls: type[Event]) -> Codec | None:
    """As `codec`. Returns None for a class of another format whose types Avro lacks."""
    try:
        return codec(cls)
    except EventDefinitionError:
        if cls.__event__.format == "avro":
            raise
        return None


# Schema ids in records: an id before the Avro body, or a GUID in a header.
# Readers accept both and check the header first. To change the form, update readers before writers. Source: Confluent
# wire format (`0x00`, 4-byte id, body; or `__value_schema_id: 0x01`, 16-byte GUID in a header, and only the body in the
# value).

HEADER = "__value_schema_id"
"""Record header that identifies the schema of the value."""
KEY_HEADER = "__key_schema_id"
_APICURIO_HEADERS = ("apicurio.value.globalId", "apicurio.value.contentId", "apicurio.key.globalId")
ID_MAGIC = 0
GUID_MAGIC = 1
PREFIX_BYTES = 5
GUID_BYTES = 17

Identifier = int | uuid.UUID
"""Identifies a schema: a registry's id or a GUID."""


class SchemaIdPrefix(NamedTuple):
    """A schema id in the form in which it is written to a record: as a prefix of the Avro body, or as a header."""

    prefix: bytes
    headers: tuple[tuple[str, bytes], ...] = ()
    converter: conversion.Converter | None = None
    """Encodes with the schema that has this id, if that is not the schema of the class."""
    key: SchemaIdPrefix | None = None
    """The same for the record's key, if that is Avro."""


class ParsedPrefix(NamedTuple):
    """The schema id that was read from a record."""

    identifier: Identifier
    start: int
    """Position of the Avro body in the value."""


def build_id_prefix(identifier: int) -> SchemaIdPrefix:
    """Returns the prefix that identifies a schema by its id in a registry."""
    return SchemaIdPrefix(_PREFIX.pack(ID_MAGIC, identifier))


def build_guid_prefix(guid: uuid.UUID) -> SchemaIdPrefix:
    """Returns the record header that names a schema by its GUID.

    With this header, the record's value does not start with a schema id.
    """
    return SchemaIdPrefix(b"", ((HEADER, bytes([GUID_MAGIC]) + guid.bytes),))


def read_schema_id(value: bytes, headers: Iterable[tuple[str, bytes | None]]) -> ParsedPrefix:
    """Reads the schema id of a record. Raises DecodeError if neither a header nor `value` contains one."""
    for name, data in headers:
        if name == HEADER and data is not None:
            return ParsedPrefix(_parse_identifier(data, f"its header {HEADER}")[0], 0)
        if name in _APICURIO_HEADERS:
            raise DecodeError(
                "expected a schema id in Confluent's format, found Apicurio's header; give both converters the settings "
                "apicurio.registry.as-confluent=true, apicurio.registry.headers.enabled=false and "
                "apicurio.registry.use-id=contentId, and publish the records again"
            )
    return ParsedPrefix(*_parse_identifier(value, "its bytes"))


def count_schema_id_bytes(value: bytes) -> int:
    """Returns the size in bytes of the schema id at the start of `value`; 0 if there is none.

    Use it for JSON and Protobuf values. Their data never starts with the bytes 0 or 1, which mark a schema id.
    """
    return {ID_MAGIC: PREFIX_BYTES, GUID_MAGIC: GUID_BYTES}.get(value[0], 0) if value else 0


def _parse_identifier(data: bytes, location: str) -> tuple[Identifier, int]:
    if len(data) >= PREFIX_BYTES and data[0] == ID_MAGIC:
        return int(_PREFIX.unpack_from(data)[1]), PREFIX_BYTES
    if len(data) >= GUID_BYTES and data[0] == GUID_MAGIC:
        return uuid.UUID(bytes=bytes(data[1:GUID_BYTES])), GUID_BYTES
    if data.startswith(GLUE_PREFIXES):
        raise DecodeError(GLUE_REASON)
    start = data[:5].hex() or "nothing"
    raise DecodeError(
        f"expected a Confluent-framed Avro value (0x00 and a 4-byte schema id, or 0x01 and a 16-byte GUID) in {location}, "
        f"found {start}"
    )


def encode_varint(number: int) -> bytes:
    """Encodes a non-negative number with seven bits in each byte, the lowest bits first (LEB128)."""
    data = bytearray()
    while number > 0x7F:
        data.append(number & 0x7F | 0x80)
        number >>= 7
    data.append(number)
    return bytes(data)


def encode_long(number: int) -> bytes:
    """Encodes a varint with the sign in its lowest bit (zigzag), as Avro, Protobuf and Kafka's records have it."""
    return encode_varint(2 * number if number >= 0 else ~(2 * number))
