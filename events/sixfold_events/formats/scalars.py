"""The table of conversions from a single stored value to the type of a field, for Avro and for Connect's JSON.

A conversion changes no value, except that it cuts times to microseconds. A pair that is not listed is left to the
validation of the class.

========================================  ===================  ====================================================
stored                                    field                result
========================================  ===================  ====================================================
any type                                  its own Python type  the text, number or bytes, whatever the logical type
a logical type of `connect.py`            its Python type      the decimal, time, UUID or JSON
int, long, decimal                        `float`              the number; an error if a float lacks some digits
decimal                                   `int`                the number; an error if it has a fraction
decimal, uuid                             `str`                its text, such as `12.50`
date                                      `datetime`           midnight UTC
timestamp                                 `date`               the day; an error unless it is midnight
duration, Debezium's MicroDuration        `timedelta`          the duration; an error if it has months
a number without a logical type           a time               an error, because its unit is unknown; also as text
string                                    a time, `Decimal`    the value that the text describes
string                                    `int`                the number, as Protobuf's JSON writes one of 64 bits
string                                    a class, dict, list  the JSON in the text
string, bytes                             `bytes`, `str`       the same text in UTF-8
========================================  ===================  ====================================================
"""

from __future__ import annotations

import base64
import datetime
import decimal
import re
import struct
import typing
import uuid
from collections.abc import Callable
from typing import Any

import msgspec

from sixfold_events.classes import models
from sixfold_events.formats import connect

Conversion = Callable[[Any], Any]

_TIMES = (datetime.datetime, datetime.date, datetime.time, datetime.timedelta)
_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,19}")
_NUMBER = re.compile(r"[-+]?[0-9.]+(?:[eE][-+]?[0-9]+)?")
_SECONDS = re.compile(r"^(-?)([0-9.]+)s$")
_DURATION = struct.Struct("<III")
decode_json = msgspec.json.Decoder(float_hook=decimal.Decimal).decode
"""Keeps all digits of each number."""


def keep(datum: Any) -> Any:
    return datum


def parse_json(text: str) -> Any:
    """Returns other text unchanged, for the validation to reject."""
    try:
        return decode_json(text)
    except msgspec.DecodeError:
        return text


def parse_integer(text: str) -> Any:
    """Returns other text unchanged, for the validation to reject."""
    return int(text) if _INTEGER.fullmatch(text) else text


def to_iso_duration(text: str) -> str:
    """Converts the text of a duration in Protobuf's JSON, such as `1.5s`. Returns other text unchanged."""
    return _SECONDS.sub(r"\1PT\2S", text)


def is_float(number: decimal.Decimal) -> bool:
    """Whether `number` is a float, or the text of one. Go and JavaScript print 1e20 as an integer."""
    rounded = float(number)
    return number in (rounded, decimal.Decimal(repr(rounded)))


def is_rounded_integer(value: Any) -> bool:
    """Whether `value` is an integer that no float holds. pydantic also reads a float from text."""
    number = parse_integer(value) if isinstance(value, str) else value
    return type(number) is int and abs(number) > 2**53 and not is_float(decimal.Decimal(number))


def _check_time_text(text: str) -> str:
    """pydantic would read a number as seconds since 1970."""
    if ":" not in text and _NUMBER.fullmatch(text):
        raise ValueError("expected a time in ISO 8601, found a number as text; declare the field as str")
    return text


def _to_float(number: int | decimal.Decimal) -> float:
    result = float(number)
    is_decimal = isinstance(number, decimal.Decimal)
    if result != number and not (is_decimal and decimal.Decimal(repr(result)) == number):
        raise ValueError(
            "expected a number that a float can hold, found one with more digits; declare the field as "
            + ("Decimal" if is_decimal else "int")
        )
    return result


def _to_int(number: decimal.Decimal) -> int:
    if number != number.to_integral_value():
        raise ValueError("expected a whole number, found a fraction; declare the field as Decimal")
    return int(number)


def _to_date(moment: datetime.datetime) -> datetime.date:
    if moment.time() != datetime.time():
        raise ValueError("expected a date, found one with a time of day; declare the field as datetime")
    return moment.date()


def _decode_text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise ValueError("expected UTF-8 text, found other bytes; declare the field as bytes") from None


def _parse_decimal(text: str) -> decimal.Decimal:
    try:
        return decimal.Decimal(text)
    except decimal.InvalidOperation:
        raise ValueError(
            "expected a decimal number, found other text. Connect writes base64, whose scale is only in the schema; set "
            "value.converter.schemas.enable=true or decimal.handling.mode=string in the connector"
        ) from None


def _parse_variable_decimal(datum: dict[str, Any]) -> Any:
    is_decimal = datum.keys() == {"scale", "value"}
    return connect.LOGICAL_TYPES[connect.VARIABLE_DECIMAL].decode(datum, None) if is_decimal else datum


def _decode_duration(data: bytes) -> datetime.timedelta:
    months, days, milliseconds = _DURATION.unpack(data)
    if months:
        raise ValueError("expected a duration without months, whose length varies; declare the field as bytes")
    return datetime.timedelta(days=days, milliseconds=milliseconds)


_PLAIN: dict[tuple[type, Any], Conversion] = {
    (int, float): lambda number: _to_float(decimal.Decimal(number)),  # JSON, as Go prints a large float
    (bytes, str): _decode_text,
    (str, bytes): str.encode,
    (str, decimal.Decimal): _parse_decimal,
    (dict, decimal.Decimal): _parse_variable_decimal,
    (str, datetime.date): lambda text: _check_time_text(text.removesuffix("Z")),
    (str, int): parse_integer,
    (str, float): lambda text: _to_float(int(text)) if is_rounded_integer(text) else text,
    (str, datetime.datetime): lambda text: connect.cut_to_microseconds(_check_time_text(text)),
    (str, datetime.time): connect.cut_to_microseconds,
    (str, datetime.timedelta): lambda text: connect.cut_to_microseconds(to_iso_duration(text)),
}
"""By the type of a datum without a logical type, and that of the field."""
_LOGICAL: dict[tuple[type, Any], Conversion] = {
    (decimal.Decimal, float): _to_float,
    (decimal.Decimal, int): _to_int,
    (decimal.Decimal, str): "{:f}".format,
    (uuid.UUID, str): str,
    (datetime.datetime, datetime.date): _to_date,
    (datetime.date, datetime.datetime): lambda day: datetime.datetime.combine(day, datetime.time(), datetime.UTC),
}
"""By the Python type of a logical type, and that of the field."""
_DURATIONS: dict[str, Conversion] = {
    "duration": _decode_duration,
    "io.debezium.time.MicroDuration": lambda count: datetime.timedelta(microseconds=count),
}


def find_conversion(stored: type, schema: Any, target: Any) -> Conversion:
    """Returns the conversion of a datum of the class `stored` and the Avro type `schema`, for a field of `target`.

    Both this function and its result raise ValueError.
    """
    kind = schema["type"]
    if stored is str and (kind == "bytes" or (target is bytes and kind == "unknown")):
        convert_bytes = find_conversion(bytes, schema, target)
        return lambda text: convert_bytes(base64.b64decode(text, validate=True))
    if target is stored or (stored is dict and models.has_fields(target)):
        return keep
    if target is datetime.timedelta and (name := schema.get("logicalType", schema.get(connect.NAME))) in _DURATIONS:
        return _DURATIONS[name]
    if target is float and kind in ("int", "long"):
        return _to_float

    logical_type = connect.find_logical_type(schema)
    if logical_type is None:
        return _find_plain_conversion(stored, kind, target)
    if logical_type.python_type is dict:
        return parse_json
    decode = logical_type.decode
    python_type = logical_type.python_type
    convert = _LOGICAL.get((python_type, target), keep)
    if convert is keep and target in _TIMES and target is not python_type:
        raise ValueError(
            f"expected a {target.__name__}, found {schema.get('logicalType') or schema[connect.NAME]}; declare the "
            f"field as {stored.__name__} or {python_type.__name__}"
        )
    return lambda datum: convert(decode(datum, schema))


def _find_plain_conversion(stored: type, kind: str, target: Any) -> Conversion:
    if target in _TIMES and stored in (int, float, decimal.Decimal):
        cure = "add a logicalType to the producer's schema"
        if kind == "unknown":
            cure = "set value.converter.schemas.enable=true or time.precision.mode=isostring in the connector"
        raise ValueError(
            f"expected a {target.__name__}, found a number whose unit is unknown; declare the field as int. Or {cure}"
        )
    if stored is decimal.Decimal:  # a number in JSON
        return float
    origin = typing.get_origin(target) or target
    if stored is str and (models.has_fields(target) or origin in (dict, list)):
        return parse_json
    return _PLAIN.get((stored, origin), keep)
