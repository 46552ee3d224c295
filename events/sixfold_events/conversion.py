"""Reads and writes Python values with a schema that was not derived from their class.

A *datum* is a value as it is stored: numbers, text, bytes, lists and dicts. The schema says what a datum means, and the
class says which Python type it gets. Fields are matched by name; the names of records count only in a union. A union
of several types has the datum `{INDEX: value}`. Plain JSON has no schema, so there only text has a meaning.
"""

from __future__ import annotations

import base64
import contextlib
import datetime
import decimal
import enum
import functools
import io
import math
import struct
import types
import typing
from collections.abc import Iterator
from typing import Any

import msgspec

from sixfold_events import canonical, connect, models
from sixfold_events.errors import DecodeError, EventDataError, to_data_error
from sixfold_events.event import Field

NO_SCHEMA: dict[str, Any] = {"type": "unknown"}
_TIMES = (datetime.datetime, datetime.date, datetime.time)
_STORED_TYPES: dict[str, tuple[type, ...]] = {
    **dict.fromkeys(("string", "enum"), (str,)),
    **dict.fromkeys(("bytes", "fixed"), (bytes,)),
    **dict.fromkeys(("int", "long"), (int,)),
    **dict.fromkeys(("float", "double"), (float, int)),
    "boolean": (bool,),
    "null": (types.NoneType,),
}
_NUMBER_FORMATS = {"int": ">i", "long": ">q", "float": ">f"}
_SEQUENCES = (list, tuple, set, frozenset)


def list_members(hint: Any) -> list[Any]:
    """Returns the types that a value of `hint` can have, without None and without annotations."""
    if type(hint) is type:
        return [] if hint is types.NoneType else [models.get_plain_type(hint)]
    origin = typing.get_origin(hint)
    if origin is typing.Annotated:
        return list_members(typing.get_args(hint)[0])
    if origin in (typing.Union, types.UnionType):
        return [member for argument in typing.get_args(hint) for member in list_members(argument)]
    if isinstance(hint, typing.NewType):
        return list_members(hint.__supertype__)
    return list_members(hint.__value__) if hasattr(hint, "__value__") else [models.get_plain_type(hint)]


def list_names(field: models.FieldInfo) -> list[str]:
    """Returns the names that `field` can have in records, the current one first."""
    hints = (field.type, *typing.get_args(field.type))
    options = [item for hint in hints for item in getattr(hint, "__metadata__", ()) if isinstance(item, Field)]
    return [field.encode_name, *field.other_names, *(alias for option in options for alias in option.aliases)]


def iter_types(schema: Any) -> Iterator[Any]:
    """Yields an Avro schema and all types within it."""
    yield schema
    parts = schema if isinstance(schema, list) else []
    if isinstance(schema, dict):
        parts = [field["type"] for field in schema.get("fields", ())]
        parts += [schema[part] for part in ("items", "values") if part in schema]
    for part in parts:
        yield from iter_types(part)


def is_union(avro_type: Any) -> bool:
    """Whether `avro_type` has several types besides null."""
    return isinstance(avro_type, list) and len(avro_type) - avro_type.count("null") > 1


def _get_item_hint(hint: Any) -> Any:
    arguments = [argument for argument in typing.get_args(hint) if argument is not Ellipsis]
    is_uniform = len(arguments) == (2 if typing.get_origin(hint) is dict else 1)
    return arguments[-1] if is_uniform else Any


def _has_union(hint: Any, enclosing: tuple[Any, ...] = ()) -> bool:
    """Whether values of `hint` must be built part by part. msgspec cannot tell the members of most unions apart."""
    members = list_members(hint)
    if len(members) != 1 or members[0] in enclosing:
        return len(members) > 1
    (member,) = members
    if models.has_fields(member):
        return any(_has_union(field.type, (*enclosing, member)) for field in models.list_fields(member))
    return typing.get_origin(member) in (dict, *_SEQUENCES) and _has_union(_get_item_hint(member), enclosing)


_class_has_union = functools.cache(_has_union)


def _join(path: str, name: str) -> str:
    return ".".join(filter(None, (path, name)))


def _field_error(error: Exception, path: str) -> EventDataError:
    if isinstance(error, msgspec.ValidationError):
        data_error = to_data_error(error)
        return EventDataError(data_error.reason, field=_join(path, data_error.field))
    return error if isinstance(error, EventDataError) else EventDataError(str(error), field=path)


class Converter:
    """Converts the values of one Avro schema. Its methods raise DecodeError, mostly an EventDataError with the field."""

    def __init__(self, schema: Any = NO_SCHEMA, *, is_json: bool = False) -> None:
        self.schema = canonical.expand_names(schema)
        self._is_json = is_json
        self.named_types = {
            part["name"]: part
            for part in iter_types(self.schema)
            if isinstance(part, dict) and part["type"] in canonical.NAMED_TYPES
        }

    @functools.cached_property
    def _datum_schema(self) -> Any:
        """A schema with the same binary encoding, for which fastavro converts nothing."""
        import fastavro

        return fastavro.parse_schema(_to_datum_schema(self.schema, "branch"))

    def parse_avro(self, data: bytes) -> Any:
        """Returns the datum in `data`, which has no schema id."""
        import fastavro

        try:
            return fastavro.schemaless_reader(io.BytesIO(data), self._datum_schema, None)
        except Exception as error:  # fastavro raises many types for invalid data
            raise DecodeError(f"{len(data)} bytes do not fit their Avro schema ({type(error).__name__})") from error

    def encode_avro(self, value: Any) -> bytes:
        """Encodes a Struct or a model, without a schema id."""
        import fastavro

        buffer = io.BytesIO()
        fastavro.schemaless_writer(buffer, self._datum_schema, self.to_datum(value))
        return buffer.getvalue()

    def resolve(self, datum: Any, schema: Any) -> tuple[Any, dict[str, Any]]:
        """Returns a datum that is not None with its own type, in place of a union or a name."""
        if is_union(schema):
            [(index, datum)] = datum.items()
            schema = schema[int(index)]
        elif isinstance(schema, list):
            schema = next(branch for branch in schema if branch != "null")
        return datum, self.get_definition(schema)

    def get_definition(self, avro_type: Any) -> Any:
        """Returns the definition of a primitive or named type, and other types unchanged."""
        return self.named_types.get(avro_type, {"type": avro_type}) if isinstance(avro_type, str) else avro_type

    def read(self, datum: Any, hint: Any, schema: Any = None, path: str = "") -> Any:
        """Returns `datum` as a validated value of `hint`. `schema` is its type, if it is only a part of the whole."""
        value = self._adapt(datum, hint, self.schema if schema is None else schema, path)
        has_union = _class_has_union(hint) if isinstance(hint, type) else _has_union(hint)
        if has_union and value is None and not models.allows_none(hint):
            raise EventDataError("expected a value, found null", field=path)
        try:
            return value if has_union else models.from_typed_data(value, hint, ())
        except msgspec.DecodeError as error:
            raise _field_error(error, path) from None

    def _adapt(self, datum: Any, hint: Any, schema: Any, path: str) -> Any:
        """Returns `datum` in a form that the validation of `hint` accepts. Only parts with unions are complete."""
        if datum is None:
            return None
        members = list_members(hint) or [Any]
        try:
            datum, schema = self.resolve(datum, schema)
            if len(members) > 1:
                return self._read_union(datum, members, schema, path)
            (target,) = members
            value, schema = _decode(datum, target, schema)
            if isinstance(value, dict):
                return self._adapt_dict(value, target, schema, path)
            if not isinstance(value, list):
                return value
            item_hint = _get_item_hint(target)
            items = [self._adapt(item, item_hint, schema.get("items", NO_SCHEMA), f"{path}[]") for item in value]
            return tuple(items) if typing.get_origin(target) is tuple else items
        except Exception as error:  # JSON need not fit its schema, and the class can have a __post_init__
            raise _field_error(error, path) from None

    def _adapt_dict(self, datum: dict[str, Any], target: Any, schema: Any, path: str) -> Any:
        field_types = {field["name"]: field["type"] for field in schema.get("fields", ())}
        other_type = schema.get("values", NO_SCHEMA)
        if not models.has_fields(target) or models.is_root_model(target):
            hint = _get_item_hint(target)
            return {
                name: self._adapt(item, hint, field_types.get(name, other_type), path) for name, item in datum.items()
            }

        is_built_here = _class_has_union(target) and not models.is_pydantic(target)
        convert = self.read if is_built_here else self._adapt
        values = {}
        for field in models.list_fields(target):
            names = [field.encode_name] if field.encode_name in datum else list_names(field)
            if name := next((name for name in names if name in datum), None):
                value = convert(datum[name], field.type, field_types.get(name, other_type), _join(path, name))
                values[field.name if is_built_here else field.encode_name] = value
        if models.get_config(target).get("extra") == "allow":
            values = self._adapt_dict(datum, Any, schema, path) | values
        if is_built_here:
            return target(**values)
        return models.from_typed_data(values, target, ()) if _class_has_union(target) else values

    def _read_union(self, datum: Any, members: list[Any], schema: Any, path: str) -> Any:
        """Takes the member that has the name of the record or the type of the value, or else the only one that fits."""
        stored_type = type(_decode(datum, Any, schema)[0])
        if schema["type"] == "record" and stored_type is dict:
            exact = [member for member in members if _has_name(schema, member)]
        else:
            exact = [member for member in members if (typing.get_origin(member) or member) is stored_type]
        if len(exact) == 1:
            return self.read(datum, exact[0], schema, path)
        values = []
        for member in members:
            with contextlib.suppress(EventDataError):
                values.append(self.read(datum, member, schema, path))
        has_classes = sum(map(models.has_fields, members)) > 1
        if len(values) != 1 or (has_classes and schema["type"] == "record"):
            raise ValueError(
                f"expected one member of the union for {schema.get('name', schema['type'])}; add that type, and name "
                "each class after its record"
            )
        return values[0]

    def to_datum(self, value: Any) -> Any:
        """Converts a Struct or a model. Only a 32-bit float is rounded; any other loss is an error."""
        datum = self._write(value, type(value), self.schema, "")
        read = self.read(datum, type(value))  # checks the constraints of the class
        if models.has_models(type(value)):
            try:
                models.check_unchanged(value, read)
            except msgspec.ValidationError as error:
                raise _field_error(error, "") from None
        return datum

    def _write(self, value: Any, hint: Any, schema: Any, path: str) -> Any:
        if isinstance(schema, list):
            return self._write_union(value, hint, schema, path)
        schema = self.get_definition(schema)
        members = list_members(hint)
        target = members[0] if len(members) == 1 else Any
        kind = schema["type"]
        try:
            logical_type = connect.find_logical_type(schema)
            if logical_type is not None and target not in _STORED_TYPES.get(kind, ()):
                return _encode_logical(value, logical_type, schema)
            if kind == "record" and models.has_fields(type(value)):
                return self._write_record(value, schema, path)
            item_hint = _get_item_hint(target)
            if kind == "array" and isinstance(value, list | tuple):
                return [self._write(item, item_hint, schema["items"], f"{path}[]") for item in value]
            if kind == "map" and isinstance(value, dict):
                return {name: self._write(item, item_hint, schema["values"], path) for name, item in value.items()}
            if self._is_json and isinstance(value, float) and not math.isfinite(value):
                raise ValueError(f"expected a finite number, found {value}, which JSON does not have")
            return _encode_plain(value, target, schema)
        except (ValueError, TypeError, ArithmeticError, struct.error) as error:
            raise _field_error(error, path) from None

    def _write_union(self, value: Any, hint: Any, schema: list[Any], path: str) -> Any:
        if value is None and "null" in schema:
            return None
        branches = {str(index): self.get_definition(branch) for index, branch in enumerate(schema) if branch != "null"}
        if len(branches) == 1:
            return self._write(value, hint, next(iter(branches.values())), path)
        has_records = sum(branch["type"] == "record" for branch in branches.values()) > 1
        for index in sorted(
            branches, key=lambda index: (branches[index]["type"] == "float", branches[index]["type"] == "double")
        ):
            if has_records and models.has_fields(type(value)) and not _has_name(branches[index], type(value)):
                continue
            with contextlib.suppress(EventDataError):
                return {index: self._write(value, Any, branches[index], path)}
        names = ", ".join(branch.get("name", branch["type"]) for branch in branches.values())
        raise EventDataError(f"expected one of {names}, found a {type(value).__name__} that fits none", field=path)

    def _write_record(self, value: Any, schema: Any, path: str) -> dict[str, Any]:
        if problem := find_missing_fields(type(value), schema):
            raise ValueError(problem)
        fields = {field.encode_name: field for field in models.list_fields(type(value))}
        datum = {}
        for stored in schema["fields"]:
            name = stored["name"]
            if field := fields.get(name):
                datum[name] = self._write(getattr(value, field.name), field.type, stored["type"], _join(path, name))
            else:
                datum[name] = self._read_default(stored["default"], stored["type"])
        return datum

    def _read_default(self, default: Any, schema: Any) -> Any:
        """Returns the datum for a default in a schema. It has the first type of a union, and bytes as Latin-1 text."""
        if default is None:
            return None
        if isinstance(schema, list):
            index = int(schema[0] == "null")
            datum = self._read_default(default, schema[index])
            return {str(index): datum} if is_union(schema) else datum
        schema = self.get_definition(schema)
        if schema["type"] == "record":
            return {
                field["name"]: self._read_default(default.get(field["name"], field.get("default")), field["type"])
                for field in schema["fields"]
            }
        if schema["type"] == "array":
            return [self._read_default(item, schema["items"]) for item in default]
        if schema["type"] == "map":
            return {name: self._read_default(item, schema["values"]) for name, item in default.items()}
        return default.encode("latin-1") if schema["type"] in ("bytes", "fixed") else default


def check_writer_schema(schema: Any) -> None:
    """Raises InvalidSchemaError unless the records of a writer with this schema can be read.

    Only the encoding counts. So an invalid default, which no reader uses, is no error.
    """
    import fastavro

    try:
        fastavro.parse_schema(_to_datum_schema(canonical.expand_names(schema), "branch"))
        canonical.to_text(schema).encode()
    except Exception as error:  # fastavro raises several unrelated types for invalid schemas
        raise canonical.InvalidSchemaError(f"not a valid Avro schema: {str(error) or type(error).__name__}") from error


def find_missing_fields(cls: type, record: Any) -> str:
    """Describes the fields that only `cls` has, or that the Avro `record` requires and `cls` lacks; else empty."""
    names = {field.encode_name for field in models.list_fields(cls)}
    if unknown := names - {field["name"] for field in record["fields"]}:
        return f"the schema has no field {', '.join(sorted(unknown))}; remove it from {cls.__name__}, or add it there"
    required = [field["name"] for field in record["fields"] if field["name"] not in names and "default" not in field]
    return f"the schema requires the field {', '.join(required)}; add it to {cls.__name__}" if required else ""


def _has_name(record: Any, cls: Any) -> bool:
    name: str = record.get("name", "").rpartition(".")[2]
    return models.has_fields(cls) and name.replace("_", "").lower() == models.get_name(cls).replace("_", "").lower()


def _to_datum_schema(schema: Any, path: str) -> Any:
    if isinstance(schema, str):
        return schema
    if isinstance(schema, list):
        branches = []
        for index, branch in enumerate(schema):
            name = f"{path}_{index}"
            field = {"name": str(index), "type": _to_datum_schema(branch, name)}
            is_wrapped = is_union(schema) and branch != "null"
            branches.append({"type": "record", "name": name, "fields": [field]} if is_wrapped else field["type"])
        return branches
    plain = {part: schema[part] for part in ("type", "name", "symbols", "size") if part in schema}
    plain |= {part: _to_datum_schema(schema[part], path) for part in ("items", "values") if part in schema}
    if "fields" in schema:
        plain["fields"] = [
            {"name": field["name"], "type": _to_datum_schema(field["type"], f"{path}_{index}")}
            for index, field in enumerate(schema["fields"])
        ]
    return plain


def _decode(datum: Any, target: Any, schema: Any) -> tuple[Any, Any]:
    """Returns the meaning of `datum` for a field of the type `target`, and the schema of its parts."""
    if isinstance(datum, str) and (schema["type"] == "bytes" or (target is bytes and schema["type"] == "unknown")):
        datum = base64.b64decode(datum, validate=True)
    if target is type(datum) or (isinstance(datum, dict) and models.has_fields(target)):
        return datum, schema
    logical_type = connect.find_logical_type(schema)
    if logical_type is None:
        return _decode_plain(datum, target), schema
    value = logical_type.decode(datum, schema)
    if target is str and isinstance(value, decimal.Decimal):
        value = f"{value:f}"
    elif target is datetime.datetime and type(value) is datetime.date:
        value = datetime.datetime.combine(value, datetime.time(), datetime.UTC)
    return value, NO_SCHEMA


def _decode_plain(datum: Any, target: Any) -> Any:
    """Does the work of `_decode` if no logical type is known."""
    if target in _TIMES and not isinstance(datum, str):
        raise ValueError(
            f"expected a {target.__name__}, found a number whose unit is unknown; declare the field as int. Or set "
            "value.converter.schemas.enable=true or time.precision.mode=isostring in the connector"
        )
    if target is decimal.Decimal:
        return _parse_decimal(datum)
    if isinstance(datum, decimal.Decimal):  # a number in JSON
        return float(datum)
    if not isinstance(datum, str):
        return datum.decode() if target is str and isinstance(datum, bytes) else datum
    if models.has_fields(target) or (typing.get_origin(target) or target) in (dict, list):
        with contextlib.suppress(msgspec.DecodeError):
            return msgspec.json.decode(datum)
    if target is bytes:
        return datum.encode()
    return datum.removesuffix("Z") if target is datetime.date else datum


def _parse_decimal(datum: Any) -> Any:
    if isinstance(datum, dict) and datum.keys() == {"scale", "value"}:
        return connect.LOGICAL_TYPES[connect.VARIABLE_DECIMAL].decode(datum, None)
    try:
        return decimal.Decimal(datum) if isinstance(datum, str) else datum
    except decimal.InvalidOperation:
        raise ValueError(
            "expected a decimal number, found other text. Connect writes base64, whose scale is only in the schema; set "
            "value.converter.schemas.enable=true or decimal.handling.mode=string in the connector"
        ) from None


def _encode_logical(value: Any, logical_type: connect.LogicalType, schema: Any) -> Any:
    expected = logical_type.python_type
    if expected is decimal.Decimal and type(value) is int:
        value = decimal.Decimal(value)
    loses_time = expected is datetime.date and isinstance(value, datetime.datetime)
    if expected is not dict and (loses_time or not isinstance(value, expected)):
        raise ValueError(f"expected {expected.__name__}, found {type(value).__name__}")
    models.check_no_plaintext(value)
    return logical_type.encode(value, schema)


def _encode_plain(value: Any, target: Any, schema: Any) -> Any:
    kind = schema["type"]
    if isinstance(value, enum.Enum):
        value = value.value
    elif kind == "string" and target is not Any and not isinstance(value, bytes):
        value = models.to_typed_data(value, ())  # a UUID, a time or a decimal as text
    if type(value) not in _STORED_TYPES.get(kind, ()):
        raise ValueError(f"expected the schema's type {kind}, found {type(value).__name__}")
    if kind in _NUMBER_FORMATS:
        try:
            struct.pack(_NUMBER_FORMATS[kind], value)
        except (struct.error, OverflowError):
            raise ValueError(f"the number is too large for the schema's type {kind}") from None
    if kind == "enum" and value not in schema["symbols"]:
        raise ValueError(f"expected one of {', '.join(schema['symbols'])}")
    if kind == "fixed" and len(value) != schema["size"]:
        raise ValueError(f"expected {schema['size']} bytes, found {len(value)}")
    return value
