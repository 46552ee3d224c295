"""Reads and writes Python values with a schema that was not derived from their class.

A *datum* is a value as it is stored: numbers, text, bytes, lists and dicts. The schema says what a datum means, and the
class says which Python type it gets. Fields are matched by name; the names of records count only in a union. A union
of several types has the datum `{INDEX: value}`. Plain JSON has no schema, so there only text has a meaning.

This is the only reader of another program's Avro, and of other versions of a class. It makes one `_Plan` for each pair
of an Avro type and a Python type. `scalars.py` has the conversions of single values.
"""

from __future__ import annotations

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
from typing import Any, NamedTuple

import msgspec

from sixfold_events.classes import models
from sixfold_events.errors import DecodeError, EventDataError, describe_read_error, to_data_error
from sixfold_events.formats import canonical, connect, scalars, spelling

NO_SCHEMA: dict[str, Any] = {"type": "unknown"}
_PRIMITIVES = {name: {"type": name} for name in canonical.PRIMITIVES}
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


def _join(path: str, name: str) -> str:
    return path + name if name.startswith("[") else ".".join(filter(None, (path, name)))


def _field_error(error: Exception, path: str) -> EventDataError:
    if isinstance(error, msgspec.ValidationError):
        data_error = to_data_error(error)
        return EventDataError(data_error.reason, field=_join(path, data_error.field))
    return error if isinstance(error, EventDataError) else EventDataError(str(error), field=path)


def _outer_error(error: Exception, name: str) -> EventDataError:
    """Returns the error of a value whose part `name` has raised `error`."""
    inner = _field_error(error, "")
    return EventDataError(inner.reason, field=_join(name, inner.field))


class Converter:
    """Converts the values of one Avro schema. Its methods raise DecodeError, mostly an EventDataError with the field."""

    def __init__(self, schema: Any = NO_SCHEMA, *, is_json: bool = False) -> None:
        self.schema = canonical.expand_names(schema)
        self._is_json = is_json
        self._plans: dict[tuple[int, int, bool], _Plan] = {}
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
            try:
                return fastavro.schemaless_reader(io.BytesIO(data), self._datum_schema, None)
            except UnicodeDecodeError:  # a string of Go can have any bytes, and the class may not need it
                datum = fastavro.schemaless_reader(
                    io.BytesIO(data), self._datum_schema, None, handle_unicode_errors="surrogateescape"
                )
                return models.replace_leaves(datum, _restore_bytes)
        except Exception as error:  # fastavro raises many types for invalid data
            raise DecodeError(f"{len(data)} bytes do not fit their schema: {describe_read_error(error)}") from error

    def encode_avro(self, value: Any) -> bytes:
        """Encodes a Struct or a model, without a schema id."""
        import fastavro

        buffer = io.BytesIO()
        fastavro.schemaless_writer(buffer, self._datum_schema, self.to_datum(value))
        return buffer.getvalue()

    def resolve(self, datum: Any, schema: Any) -> tuple[Any, dict[str, Any]]:
        """Returns a datum with its own type, in place of a union or a name."""
        if datum is None:
            schema = "null"
        elif is_union(schema):
            [(index, datum)] = datum.items()
            schema = schema[int(index)]
        elif isinstance(schema, list):
            schema = next(branch for branch in schema if branch != "null")
        return datum, self.get_definition(schema)

    def get_definition(self, avro_type: Any) -> Any:
        """Returns the definition of a primitive or named type, and other types unchanged."""
        if not isinstance(avro_type, str):
            return avro_type
        return self.named_types.get(avro_type) or _PRIMITIVES.get(avro_type, NO_SCHEMA)

    def read(self, datum: Any, hint: Any, schema: Any = None) -> Any:
        """Returns `datum` as a validated value of `hint`. `schema` is its type, if it is only a part of the whole."""
        try:
            return self.get_plan(self.schema if schema is None else schema, hint, is_outermost=True).read(datum)
        except Exception as error:  # JSON need not fit its schema, and the class can have a __post_init__
            raise _field_error(error, "") from None

    def get_plan(self, schema: Any, hint: Any, *, is_outermost: bool = False) -> _Plan:
        """Returns the plan for a part of the schema, which is created at first use."""
        key = (id(schema), id(hint), is_outermost)  # neither need be hashable; the plan keeps both alive
        if key not in self._plans:
            self._plans[key] = _Plan(self, schema, hint, is_outermost=is_outermost)
        return self._plans[key]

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
            if has_records and models.has_fields(type(value)) and not has_name(branches[index], type(value)):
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
            elif canonical.is_valid_default(stored["default"], stored["type"], self.named_types, any_branch=True):
                datum[name] = self._read_default(stored["default"], stored["type"])
            else:
                raise ValueError(
                    f"the schema has an invalid default for {name}; add the field to {type(value).__name__}"
                )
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


class _FieldPlan(NamedTuple):
    stored_name: str
    name: str
    """The name under which the class takes the value."""
    convert: scalars.Conversion
    skips_null: bool


class _Plan:
    """Reads the datums of one Avro type as one Python type.

    It selects a conversion when it first sees a class of datum. So it also serves recursive types, and JSON, whose
    values need not fit a schema.
    """

    def __init__(self, converter: Converter, schema: Any, hint: Any, *, is_outermost: bool) -> None:
        self._converter = converter
        self._schema = schema
        self._hint = hint
        self._is_outermost = is_outermost
        self._members = list_members(hint) or [Any]
        self._has_union = _has_union(hint)
        self._conversions: dict[type, scalars.Conversion] = {types.NoneType: scalars.keep}

    def read(self, datum: Any) -> Any:
        """Returns the validated value."""
        value = self.adapt(datum)
        if not self._has_union:
            return models.from_typed_data(value, self._hint, ())
        if value is None and not models.allows_none(self._hint):
            raise ValueError("expected a value, found null")
        return value

    def adapt(self, datum: Any) -> Any:
        """Returns `datum` in a form that the validation accepts. Only parts with unions are complete."""
        convert = self._conversions.get(type(datum))
        if convert is None:
            convert = self._conversions[type(datum)] = self._select_conversion(datum)
        return convert(datum)

    def _select_conversion(self, datum: Any) -> scalars.Conversion:
        if is_union(self._schema):
            return self._plan_branches()
        _, schema = self._converter.resolve(datum, self._schema)
        if len(self._members) > 1:
            return functools.partial(self._read_member, schema)
        (target,) = self._members
        convert = scalars.find_conversion(type(datum), schema, target)
        if convert is scalars.parse_json:
            return self._adapt_json
        if convert is not scalars.keep or not isinstance(datum, dict | list):
            return convert
        if isinstance(datum, list):
            return self._plan_list(schema, target)
        if models.has_fields(target) and not models.is_root_model(target):
            return self._plan_record(schema, target)
        return self._plan_dict(schema, target)

    def _adapt_json(self, text: str) -> Any:
        datum = scalars.parse_json(text)
        return datum if isinstance(datum, str) else self._converter.get_plan(NO_SCHEMA, self._hint).adapt(datum)

    def _plan_branches(self) -> scalars.Conversion:
        """If a branch has the name of the only class, that class reads no other record."""
        branches = [self._converter.get_definition(branch) for branch in self._schema]
        plans = [self._converter.get_plan(branch, self._hint) for branch in branches]
        target, *others = self._members
        other_records = {}
        if not others and any(has_name(branch, target) for branch in branches):
            other_records = {
                str(index): branch["name"]
                for index, branch in enumerate(branches)
                if "fields" in branch and not has_name(branch, target)
            }

        def adapt_branch(datum: dict[str, Any]) -> Any:
            [(index, value)] = datum.items()
            if index in other_records:
                raise ValueError(
                    f"expected {target.__name__}, found {other_records[index]}; add a class with that name"
                )
            return plans[int(index)].adapt(value)

        return adapt_branch

    def _read_member(self, schema: Any, datum: Any) -> Any:
        """Takes the member that has the name of the record or the type of the value, or else the only one that fits."""
        get_plan = functools.partial(self._converter.get_plan, schema)
        stored_type = type(scalars.find_conversion(type(datum), schema, Any)(datum))
        if isinstance(datum, decimal.Decimal) and decimal.Decimal in self._members and not scalars.is_float(datum):
            stored_type = decimal.Decimal  # a number in JSON
        if schema["type"] == "record" and stored_type is dict:
            exact = [member for member in self._members if has_name(schema, member)]
        else:
            exact = [member for member in self._members if (typing.get_origin(member) or member) is stored_type]
        if len(exact) == 1:
            return get_plan(exact[0]).read(datum)
        values = []
        for member in self._members:
            with contextlib.suppress(Exception):
                values.append(get_plan(member).read(datum))
        has_classes = sum(map(models.has_fields, self._members)) > 1
        if len(values) != 1 or (has_classes and schema["type"] == "record"):
            raise ValueError(
                f"expected one member of the union for {schema.get('name', schema['type'])}; add that type, and name "
                "each class after its record"
            )
        return values[0]

    def _plan_list(self, schema: Any, target: Any) -> scalars.Conversion:
        get_plan = functools.partial(self._converter.get_plan, schema.get("items", NO_SCHEMA))
        adapt_item = get_plan(_get_item_hint(target)).adapt
        collect = tuple if typing.get_origin(target) is tuple else list
        has_positions = collect is tuple and Ellipsis not in typing.get_args(target)
        positions = [get_plan(hint) for hint in typing.get_args(target)] if has_positions else []

        def adapt_list(datum: list[Any]) -> Any:
            try:
                if positions and len(positions) == len(datum):
                    return tuple(plan.adapt(item) for plan, item in zip(positions, datum, strict=True))
                return collect(map(adapt_item, datum))
            except Exception as error:
                raise _outer_error(error, "[]") from None

        return adapt_list

    def _plan_dict(self, schema: Any, target: Any) -> scalars.Conversion:
        hint = _get_item_hint(target)
        plans = {field["name"]: self._converter.get_plan(field["type"], hint) for field in schema.get("fields", ())}
        other_plan = self._converter.get_plan(schema.get("values", NO_SCHEMA), hint)
        return lambda datum: {name: plans.get(name, other_plan).adapt(item) for name, item in datum.items()}

    def _plan_record(self, schema: Any, cls: Any) -> scalars.Conversion:
        is_built_here = self._has_union and not models.is_pydantic(cls)
        fields = self._plan_fields(schema, cls, is_built_here=is_built_here)
        adapt_extra = self._plan_dict(schema, Any) if models.get_config(cls).get("extra") == "allow" else None
        checks_shape = (self._is_outermost or "fields" in schema) and adapt_extra is None
        find_misspelling = functools.lru_cache(maxsize=16)(functools.partial(spelling.find_misspelling, cls))

        def adapt_record(datum: dict[str, Any]) -> Any:
            values = {}
            for stored_name, name, convert, skips_null in fields:
                if stored_name in datum and name not in values and not (skips_null and datum[stored_name] is None):
                    try:
                        values[name] = convert(datum[stored_name])
                    except Exception as error:
                        raise _outer_error(error, stored_name) from None
            if len(values) < len(datum) and (problem := find_misspelling(tuple(datum))):
                raise ValueError(problem)
            if not values and checks_shape:
                _check_shape(datum, cls)
            if adapt_extra is not None:
                values = adapt_extra(datum) | values
            if is_built_here:
                return cls(**values)
            return models.from_typed_data(values, cls, ()) if self._has_union else values

        return adapt_record

    def _plan_fields(self, schema: Any, cls: Any, *, is_built_here: bool) -> list[_FieldPlan]:
        """Returns a plan for each name of each field, the current name first."""
        field_types = {field["name"]: field["type"] for field in schema.get("fields", ())}
        fields = []
        for field in models.list_fields(cls):
            name = field.name if is_built_here else field.encode_name
            for stored_name in models.list_names(field):
                plan = self._converter.get_plan(
                    field_types.get(stored_name, schema.get("values", NO_SCHEMA)), field.type
                )
                convert = plan.read if is_built_here else plan.adapt
                fields.append(_FieldPlan(stored_name, name, convert, _takes_default_for_null(field)))
        return fields


def _takes_default_for_null(field: models.FieldInfo) -> bool:
    """Go writes an empty slice or map as null."""
    members = [typing.get_origin(member) or member for member in list_members(field.type)]
    is_collection = len(members) == 1 and members[0] in (dict, bytes, *_SEQUENCES)
    return is_collection and field.get_default is not None and not is_nullable(field.type)


def is_nullable(hint: Any) -> bool:
    """Whether None is a member of the type `hint` itself, and not only of its items."""
    if typing.get_origin(hint) in (typing.Annotated, typing.Union, types.UnionType):
        return any(map(is_nullable, typing.get_args(hint)))
    return is_nullable(hint.__value__) if hasattr(hint, "__value__") else hint is types.NoneType


def _check_shape(datum: dict[str, Any], cls: Any) -> None:
    """Raises ValueError if `datum` has fields, but would give only the defaults of `cls`."""
    fields = models.list_fields(cls)
    has_only_defaults = fields and all(field.get_default or field.factory for field in fields)
    if datum and has_only_defaults and not any(name in datum for field in fields for name in models.list_names(field)):
        raise ValueError(
            f"expected a field of {cls.__name__}, found only unknown fields: {', '.join(list(datum)[:10])}; give the "
            "class the names that the producer uses"
        )


def _restore_bytes(value: Any) -> Any:
    """Returns the bytes of a string that is not UTF-8, and other values unchanged."""
    if isinstance(value, str) and any("\udc80" <= character <= "\udcff" for character in value):
        return value.encode(errors="surrogateescape")
    return value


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


def has_name(record: Any, cls: Any) -> bool:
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
        except struct.error, OverflowError:
            raise ValueError(f"the number is too large for the schema's type {kind}") from None
    if kind == "enum" and value not in schema["symbols"]:
        raise ValueError(f"expected one of {', '.join(schema['symbols'])}")
    if kind == "fixed" and len(value) != schema["size"]:
        raise ValueError(f"expected {schema['size']} bytes, found {len(value)}")
    return value
