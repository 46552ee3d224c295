"""The logical types of Kafka Connect, Debezium and Avro, and Connect's schemas as Avro schemas.

Sources: Apache Avro 1.12 specification, "Logical Types"; Debezium 3.7, "Data type mappings"; Kafka 4.3, `JsonConverter`.
"""

from __future__ import annotations

import base64
import datetime
import decimal
import io
import json
import re
import uuid
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from sixfold_events.classes import models

NAME = "connect.name"
"""The attribute of an Avro type that has its name in Connect."""
DECIMAL = "org.apache.kafka.connect.data.Decimal"
DATE = "org.apache.kafka.connect.data.Date"
VARIABLE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
JSON = "io.debezium.data.Json"
DECIMAL_MAX = 1_000
"""Maximum bytes and scale of a decimal, because the cost of its conversion grows with the square of its length."""
_UTC_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_LOCAL_EPOCH = _UTC_EPOCH.replace(tzinfo=None)
_MICROSECOND = datetime.timedelta(microseconds=1)
_MILLISECOND_NS = 1_000_000
_MICROSECOND_NS = 1_000
_BELOW_MICROSECONDS = re.compile(r"(?<=\.\d{6})\d+")
_YEAR_ERROR = "expected a year from 1 to 9999, found another or infinity; declare it as int"
_BIG_DECIMAL = {
    "type": "record",
    "name": "BigDecimal",
    "fields": [{"name": "value", "type": "bytes"}, {"name": "scale", "type": "int"}],
}
"""The content of the bytes of a `big-decimal`."""


class LogicalType(NamedTuple):
    """Converts between a Python value and its stored form. Both functions also get the Avro type, and raise ValueError."""

    python_type: type
    decode: Callable[[Any, Any], Any]
    encode: Callable[[Any, Any], Any]


def cut_to_microseconds(text: str) -> str:
    """Removes further digits from the text of a time. msgspec would round, which can give the next day."""
    return _BELOW_MICROSECONDS.sub("", text)


def _count_units(duration: datetime.timedelta, unit_ns: int) -> int:
    count, remainder = divmod(duration // _MICROSECOND * _MICROSECOND_NS, unit_ns)
    if remainder:
        raise ValueError("expected whole milliseconds, found microseconds; round the value")
    return count


def _define_timestamp(epoch: datetime.datetime, unit_ns: int) -> LogicalType:
    def encode(value: datetime.datetime, _schema: Any) -> int:
        if (value.utcoffset() is None) != (epoch.tzinfo is None):
            raise ValueError(
                models.NO_TIME_ZONE if epoch.tzinfo else "has a time zone, which the schema lacks; remove it"
            )
        return _count_units(value - epoch, unit_ns)

    def decode(count: int, _schema: Any) -> datetime.datetime:
        try:
            return epoch + _MICROSECOND * (count * unit_ns // _MICROSECOND_NS)
        except OverflowError:
            raise ValueError(_YEAR_ERROR) from None

    return LogicalType(datetime.datetime, decode, encode)


def _define_time(unit_ns: int) -> LogicalType:
    timestamp = _define_timestamp(_LOCAL_EPOCH, unit_ns)

    def decode(count: int, schema: Any) -> datetime.time:
        moment: datetime.datetime = timestamp.decode(count, schema)
        if moment.date() != _LOCAL_EPOCH.date():
            raise ValueError("expected a time from 0:00 to before 24:00; declare the field as int")
        return moment.time()

    def encode(value: datetime.time, schema: Any) -> Any:
        return timestamp.encode(datetime.datetime.combine(_LOCAL_EPOCH, value), schema)

    return LogicalType(datetime.time, decode, encode)


def _define_text(python_type: type, suffix: str = "") -> LogicalType:
    def encode(value: Any, _schema: Any) -> str:
        if isinstance(value, datetime.datetime | datetime.time) and not suffix and value.utcoffset() is None:
            raise ValueError(
                "has no time zone; add one. For a column without one, declare Annotated[datetime, msgspec.Meta(tz=False)], "
                "or pydantic's NaiveDatetime"
            )
        return f"{msgspec.to_builtins(value)}{suffix}"

    def decode(text: str, _schema: Any) -> Any:
        return msgspec.convert(cut_to_microseconds(text.removesuffix(suffix)), python_type)

    return LogicalType(python_type, decode, encode)


def _decode_uuid(stored: str | bytes, _schema: Any) -> uuid.UUID:
    try:
        return msgspec.convert(stored, uuid.UUID)
    except msgspec.ValidationError:
        kind = "text; declare the field as str" if isinstance(stored, str) else "bytes; declare the field as bytes"
        raise ValueError(f"expected a UUID, found {'other' if stored else 'empty'} {kind}") from None


def _encode_uuid(value: uuid.UUID, schema: Mapping[str, Any]) -> str | bytes:
    return str(value) if schema["type"] == "string" else value.bytes


def _decode_decimal(stored: Any, schema: Mapping[str, Any]) -> decimal.Decimal:
    if not isinstance(stored, str | bytes):  # decimal.format=NUMERIC
        return decimal.Decimal(stored)
    data = base64.b64decode(stored, validate=True) if isinstance(stored, str) else stored
    scale = schema.get("scale", 0)
    if max(len(data), abs(scale)) > DECIMAL_MAX:
        raise ValueError(
            f"expected a size and scale of at most {DECIMAL_MAX:,}, found a decimal with {len(data):,} bytes and scale "
            f"{scale:,}; declare it as bytes"
        )
    return decimal.Decimal(f"{int.from_bytes(data, signed=True)}E{-scale}")


def _encode_decimal(value: decimal.Decimal, schema: Mapping[str, Any]) -> bytes:
    scale = schema.get("scale", 0)
    precision = schema.get("precision", DECIMAL_MAX)
    context = decimal.Context(prec=precision, traps=[])
    fitted = value.quantize(decimal.Decimal((0, (1,), -scale)), context=context)
    if fitted.is_nan() or fitted != value:
        raise ValueError(
            f"expected a number with at most {precision - scale} digits before the point and {scale} after it; round it"
        )
    unscaled = int(fitted.scaleb(scale, context))
    size = (~unscaled if unscaled < 0 else unscaled).bit_length() // 8 + 1
    return unscaled.to_bytes(schema.get("size", size), signed=True)


def _encode_variable_decimal(value: decimal.Decimal, _schema: Any) -> dict[str, Any]:
    scale = max(0, -int(value.as_tuple().exponent)) if value.is_finite() else 0
    return {"scale": scale, "value": _encode_decimal(value, {"scale": scale})}


def _decode_big_decimal(data: bytes, _schema: Any) -> decimal.Decimal:
    import fastavro

    stored: Any = fastavro.schemaless_reader(io.BytesIO(data), _BIG_DECIMAL, None)
    return _decode_decimal(stored["value"], stored)


def _encode_big_decimal(value: decimal.Decimal, schema: Any) -> bytes:
    import fastavro

    buffer = io.BytesIO()
    fastavro.schemaless_writer(buffer, _BIG_DECIMAL, _encode_variable_decimal(value, schema))
    return buffer.getvalue()


def _decode_date(days: int, _schema: Any) -> datetime.date:
    try:
        return _LOCAL_EPOCH.date() + datetime.timedelta(days)
    except OverflowError:
        raise ValueError(_YEAR_ERROR) from None


_DATE = LogicalType(datetime.date, _decode_date, lambda value, _: (value - _LOCAL_EPOCH.date()).days)
_NAMES_BY_TYPE = {
    LogicalType(decimal.Decimal, _decode_decimal, _encode_decimal): ("decimal", DECIMAL),
    LogicalType(
        decimal.Decimal, lambda stored, _: _decode_decimal(stored["value"], stored), _encode_variable_decimal
    ): (VARIABLE_DECIMAL,),
    LogicalType(decimal.Decimal, _decode_big_decimal, _encode_big_decimal): ("big-decimal",),
    _DATE: ("date", DATE, "io.debezium.time.Date"),
    _define_timestamp(_UTC_EPOCH, _MILLISECOND_NS): ("timestamp-millis", "org.apache.kafka.connect.data.Timestamp"),
    _define_timestamp(_UTC_EPOCH, _MICROSECOND_NS): ("timestamp-micros",),
    _define_timestamp(_UTC_EPOCH, 1): ("timestamp-nanos",),
    _define_timestamp(_LOCAL_EPOCH, _MILLISECOND_NS): ("local-timestamp-millis", "io.debezium.time.Timestamp"),
    _define_timestamp(_LOCAL_EPOCH, _MICROSECOND_NS): ("local-timestamp-micros", "io.debezium.time.MicroTimestamp"),
    _define_timestamp(_LOCAL_EPOCH, 1): ("local-timestamp-nanos", "io.debezium.time.NanoTimestamp"),
    _define_time(_MILLISECOND_NS): ("time-millis", "org.apache.kafka.connect.data.Time", "io.debezium.time.Time"),
    _define_time(_MICROSECOND_NS): ("time-micros", "io.debezium.time.MicroTime"),
    _define_time(1): ("io.debezium.time.NanoTime",),
    _define_text(datetime.datetime): ("io.debezium.time.ZonedTimestamp", "io.debezium.time.IsoTimestamp"),
    _define_text(datetime.time): ("io.debezium.time.ZonedTime", "io.debezium.time.IsoTime"),
    _define_text(datetime.date, "Z"): ("io.debezium.time.IsoDate",),
    LogicalType(uuid.UUID, _decode_uuid, _encode_uuid): ("uuid", "io.debezium.data.Uuid"),
    LogicalType(
        dict,
        lambda text, _: msgspec.json.decode(text),
        lambda value, _: json.dumps(models.to_json_data(value), allow_nan=False, ensure_ascii=False),
    ): (JSON,),
}
LOGICAL_TYPES = {name: logical_type for logical_type, names in _NAMES_BY_TYPE.items() for name in names}

WRITTEN_TYPES: dict[Any, dict[str, Any]] = {
    datetime.datetime: {"type": "string", NAME: "io.debezium.time.ZonedTimestamp"},
    datetime.time: {"type": "long", NAME: "io.debezium.time.MicroTime"},
    uuid.UUID: {"type": "string", NAME: "io.debezium.data.Uuid"},
    dict: {"type": "string", NAME: JSON},
    Any: {"type": "string", NAME: JSON},
    decimal.Decimal: {
        "type": "record",
        "name": VARIABLE_DECIMAL,
        "fields": [{"name": "scale", "type": "int"}, {"name": "value", "type": "bytes"}],
        NAME: VARIABLE_DECIMAL,
    },
}
"""The Avro types of which Debezium's JDBC sink 3.6 makes the right columns. It takes Avro's own for plain numbers and
text, except for a date and for a decimal with a precision."""
NAIVE_DATETIME = {"type": "long", NAME: "io.debezium.time.MicroTimestamp"}

_AVRO_KINDS = {"int8": "int", "int16": "int", "int32": "int", "int64": "long"}
_CONNECT_KINDS = {"int": "int32", "long": "int64", "enum": "string", "fixed": "bytes", "record": "struct"}


def find_logical_type(avro_type: Mapping[str, Any]) -> LogicalType | None:
    """Returns the logical type that `avro_type` names; None if it names none that is known."""
    return LOGICAL_TYPES.get(avro_type.get("logicalType", "")) or LOGICAL_TYPES.get(avro_type.get(NAME, ""))


def get_python_type(avro_type: Mapping[str, Any]) -> type | None:
    """Returns the class of the values of a logical type; `dict` stands for any JSON."""
    logical_type = find_logical_type(avro_type)
    return None if logical_type is None else logical_type.python_type


def to_avro_schema(schema: Mapping[str, Any]) -> Any:
    """Converts the part `schema` of Connect's JSON. A record is defined again wherever it is used."""
    kind = schema["type"]
    avro_type: dict[str, Any] = {"type": _AVRO_KINDS.get(kind, kind)}
    if name := schema.get("name"):
        avro_type[NAME] = name
    if kind == "struct":
        fields = [{"name": field["field"], "type": to_avro_schema(field)} for field in schema["fields"]]
        avro_type |= {"type": "record", "name": name or schema.get("field", "Value"), "fields": fields}
    elif name == DECIMAL:
        parameters = schema["parameters"]
        precision = int(parameters.get("connect.decimal.precision", DECIMAL_MAX))
        avro_type |= {"logicalType": "decimal", "scale": int(parameters["scale"]), "precision": precision}
    avro_type |= {part: to_avro_schema(schema[part]) for part in ("items", "values") if part in schema}
    return ["null", avro_type] if schema.get("optional") else avro_type


def from_avro_schema(avro_type: Any, named_types: Mapping[str, Any], enclosing: tuple[str, ...] = ()) -> dict[str, Any]:
    """The reverse of `to_avro_schema`. Raises ValueError for a union or a recursive type, which Connect lacks."""
    if isinstance(avro_type, list):
        branch, *others = (branch for branch in avro_type if branch != "null")
        if others:
            raise ValueError("Connect has no unions")
        return from_avro_schema(branch, named_types, enclosing) | {"optional": True}
    if isinstance(avro_type, str):
        if avro_type in enclosing:
            raise ValueError("Connect has no recursive types")
        avro_type = named_types.get(avro_type, {"type": avro_type})

    kind = avro_type["type"]
    schema: dict[str, Any] = {"type": _CONNECT_KINDS.get(kind, kind), "optional": False}
    if name := avro_type.get(NAME) or {"date": DATE, "decimal": DECIMAL}.get(avro_type.get("logicalType")):
        schema["name"] = name
    if name == DECIMAL:
        precision = str(avro_type["precision"])
        schema["parameters"] = {"scale": str(avro_type["scale"]), "connect.decimal.precision": precision}
    if kind == "array":
        schema["items"] = from_avro_schema(avro_type["items"], named_types, enclosing)
    if kind == "record":
        schema["fields"] = [
            {"field": field["name"], **from_avro_schema(field["type"], named_types, (*enclosing, avro_type["name"]))}
            for field in avro_type["fields"]
        ]
    return schema
