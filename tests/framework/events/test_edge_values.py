"""One table of edge values, read from each format into each kind of class. No value changes on the way in.

The records are written without Sixfold. An error is expected only where the type of the field cannot hold the value.
"""

from __future__ import annotations

import dataclasses
import io
import json
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import fastavro
import msgspec
import pydantic
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, duration_pb2, message_factory, timestamp_pb2

from sixfold_events import DecodeError, Event, Field, event_type
from sixfold_events.classes.event import EventDefinitionError
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry

REJECTED = "<rejected>"
MONEY: Any = Annotated[Decimal, Field(precision=38, scale=2)]
END_OF_MARCH = datetime(2026, 3, 31, 23, 59, 59, 999_999, UTC)
END_OF_MARCH_S = 1_775_001_599
ID = UUID("9f3c1f6e-6f0b-4c57-8a8e-0d2f7a1b2c3d")
STRINGS = {"type": "array", "items": "string"}


class Stored(NamedTuple):
    """The type and the value of a field in Avro or Protobuf."""

    type: Any
    value: Any


class Edge(NamedTuple):
    hint: Any
    expected: Any
    json: str
    avro: Stored
    protobuf: Stored | None
    """None if Protobuf has no such value."""
    default: Callable[[], Any] | None = None


def logical(kind: str, name: str, value: Any) -> Stored:
    return Stored({"type": kind, "logicalType": name}, value)


def debezium(kind: str, name: str, value: Any) -> Stored:
    return Stored({"type": kind, "connect.name": f"io.debezium.time.{name}"}, value)


def decimal(unscaled: int, precision: int, scale: int) -> Stored:
    avro_type = {"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale}
    return Stored(avro_type, unscaled.to_bytes(16, signed=True))


def timestamp(seconds: int, nanos: int = 0) -> Stored:
    return Stored("Timestamp", {"seconds": seconds, "nanos": nanos})


def duration(seconds: int, nanos: int = 0) -> Stored:
    return Stored("Duration", {"seconds": seconds, "nanos": nanos})


def text(hint: Any, expected: Any, value: str) -> Edge:
    return Edge(hint, expected, json.dumps(value), Stored("string", value), Stored("string", value))


def integer(hint: Any, expected: Any, value: int) -> Edge:
    return Edge(hint, expected, str(value), Stored("long", value), Stored("int64", value))


def double(hint: Any, expected: Any, value: float) -> Edge:
    return Edge(hint, expected, repr(value), Stored("double", value), Stored("double", value))


EDGES = {
    "the last nanosecond of March": Edge(
        datetime,
        END_OF_MARCH,
        '"2026-03-31T23:59:59.999999999Z"',
        logical("long", "timestamp-nanos", END_OF_MARCH_S * 10**9 + 999_999_999),
        timestamp(END_OF_MARCH_S, 999_999_999),
    ),
    "the same as text": text(datetime, END_OF_MARCH, "2026-03-31T23:59:59.999999999Z"),
    "the same in another zone": Edge(
        datetime,
        END_OF_MARCH,
        '"2026-04-01T01:59:59.9999999+02:00"',
        debezium("string", "ZonedTimestamp", "2026-04-01T01:59:59.9999999+02:00"),
        Stored("string", "2026-04-01T01:59:59.9999999+02:00"),
    ),
    "the same without a zone": Edge(
        datetime,
        END_OF_MARCH.replace(tzinfo=None),
        '"2026-03-31T23:59:59.999999999"',
        logical("long", "local-timestamp-nanos", END_OF_MARCH_S * 10**9 + 999_999_999),
        Stored("string", "2026-03-31T23:59:59.999999999"),
    ),
    "the last nanosecond of 1969": Edge(
        datetime,
        datetime(1969, 12, 31, 23, 59, 59, 999_999, UTC),
        '"1969-12-31T23:59:59.999999999Z"',
        logical("long", "timestamp-nanos", -1),
        timestamp(-1, 999_999_999),
    ),
    "the zero time of Go": Edge(
        datetime,
        datetime.min.replace(tzinfo=UTC),
        '"0001-01-01T00:00:00Z"',
        logical("long", "timestamp-millis", -62_135_596_800_000),
        timestamp(-62_135_596_800),
    ),
    "the end of 9999": Edge(
        datetime,
        datetime.max.replace(tzinfo=UTC),
        '"9999-12-31T23:59:59.999999999Z"',
        logical("long", "timestamp-micros", 253_402_300_799_999_999),
        timestamp(253_402_300_799, 999_999_999),
    ),
    "the year 10000": Edge(
        datetime,
        REJECTED,
        '"10000-01-01T00:00:00Z"',
        logical("long", "timestamp-millis", 253_402_300_800_000),
        timestamp(253_402_300_800),
    ),
    "the last nanosecond of a day": Edge(
        time,
        time.max,
        '"23:59:59.999999999"',
        debezium("long", "NanoTime", 86_400 * 10**9 - 1),
        Stored("string", "23:59:59.999999999"),
    ),
    "a day before 1970": Edge(
        date, date(1969, 12, 31), '"1969-12-31"', logical("int", "date", -1), Stored("string", "1969-12-31")
    ),
    "a duration with nanoseconds": Edge(
        timedelta,
        timedelta(microseconds=1_999_999),
        '"PT1.999999999S"',
        Stored("string", "PT1.999999999S"),
        duration(1, 999_999_999),
    ),
    "a negative duration": Edge(
        timedelta,
        timedelta(seconds=-1.5),
        '"-PT1.5S"',
        debezium("long", "MicroDuration", -1_500_000),
        duration(-1, -500_000_000),
    ),
    "a duration of days": Edge(
        timedelta,
        timedelta(days=2, milliseconds=5),
        '"P2DT0.005S"',
        Stored(
            {"type": "fixed", "name": "Wait", "size": 12, "logicalType": "duration"},
            bytes.fromhex("00000000 02000000 05000000"),
        ),
        duration(2 * 86_400, 5_000_000),
    ),
    "more digits than the writer's precision": Edge(
        MONEY, Decimal("12345.67"), "12345.67", decimal(1234567, 6, 2), Stored("string", "12345.67")
    ),
    "a decimal of 32 digits": Edge(
        MONEY,
        Decimal("-123456789012345678901234567890.12"),
        "-123456789012345678901234567890.12",
        decimal(-12345678901234567890123456789012, 38, 2),
        Stored("string", "-123456789012345678901234567890.12"),
    ),
    "a decimal as text": text(MONEY, Decimal("12345678901234567.89"), "12345678901234567.89"),
    "a decimal in a union": Edge(
        MONEY | int, Decimal("12345678901234567.89"), "12345678901234567.89", decimal(1234567890123456789, 38, 2), None
    ),
    "a decimal that the float of a union would round": Edge(
        MONEY | float,
        Decimal("12345678901234567.89"),
        "12345678901234567.89",
        decimal(1234567890123456789, 38, 2),
        None,
    ),
    "a double in such a union": double(MONEY | float, 0.1 + 0.2, 0.1 + 0.2),
    "a double for a decimal": double(MONEY, Decimal("0.1"), 0.1),
    "a decimal for a float": Edge(float, 12.1, "12.10", decimal(1210, 9, 2), None),
    "a whole decimal for an int": Edge(int, 10**20, str(10**20), decimal(10**20, 38, 0), None),
    "a fraction for an int": Edge(int, REJECTED, "12.5", decimal(125, 9, 1), Stored("double", 12.5)),
    "the largest long": integer(int, 2**63 - 1, 2**63 - 1),
    "the smallest long": integer(int, -(2**63), -(2**63)),
    "a long for a decimal": integer(MONEY, Decimal(2**63 - 1), 2**63 - 1),
    "a long that a float holds": integer(float, float(2**53), 2**53),
    "a long that no float holds": integer(float, REJECTED, 2**53 + 1),
    "the same in a union": integer(float | str, REJECTED, 2**53 + 1),
    "the same in a union with int": integer(float | int, 2**53 + 1, 2**53 + 1),
    "the same in quotes": text(float, REJECTED, str(2**53 + 1)),
    "the largest double": double(float, 1.7976931348623157e308, 1.7976931348623157e308),
    "the smallest double": double(float, 5e-324, 5e-324),
    "a float of 32 bits": Edge(
        float, 0.10000000149011612, "0.10000000149011612", Stored("float", 0.1), Stored("float", 0.1)
    ),
    "a UUID": Edge(
        UUID,
        ID,
        f'"{ID}"',
        Stored({"type": "fixed", "name": "Id", "size": 16, "logicalType": "uuid"}, ID.bytes),
        Stored("string", str(ID)),
    ),
    "bytes for text": Edge(str, "abcd", '"abcd"', Stored("bytes", b"abcd"), Stored("bytes", b"abcd")),
    "empty text": text(str, "", ""),
    "zero": integer(int, 0, 0),
    "a 64-bit integer as text": text(int, 2**63 - 1, str(2**63 - 1)),
    "seconds as Protobuf's JSON writes them": text(timedelta, timedelta(seconds=1.5), "1.5000009s"),
    "the last nanosecond of March in a pair": Edge(
        tuple[str, datetime],
        ("end", END_OF_MARCH),
        '["end", "2026-03-31T23:59:59.999999999Z"]',
        Stored(STRINGS, ["end", "2026-03-31T23:59:59.999999999Z"]),
        None,
    ),
    "an empty list": Edge(list[str], [], "[]", Stored(STRINGS, []), Stored("repeated string", [])),
    "null for an optional field": Edge(
        datetime | None, None, "null", Stored(["null", "string"], None), Stored("Timestamp", None)
    ),
    "null for a list with a default": Edge(list[str], [], "null", Stored(["null", STRINGS], None), None, default=list),
    "null for an optional list": Edge(list[str] | None, None, "null", Stored(["null", STRINGS], None), None, list),
    "null for a number with a default": Edge(int, REJECTED, "null", Stored(["null", "long"], None), None, default=int),
}
KINDS = ["Event", "Struct", "dataclass", "pydantic"]
FORMATS = ["Avro", "JSON", "CloudEvents", "Protobuf", "rows in Avro", "rows in JSON"]


def declare(kind: str, edge: Edge, **options: Any) -> Any:
    """Returns an event class with the fields `id` and `edge`. A Struct is no event, so it is in the field `inner`."""
    body: dict[str, Any] = {"__annotations__": {"id": int, "edge": edge.hint}, "__module__": __name__}
    if edge.default is not None:
        field: Any = {"dataclass": dataclasses.field, "pydantic": pydantic.Field}.get(kind, msgspec.field)
        body["edge"] = field(default_factory=edge.default)
    if kind == "dataclass":
        return event_type(**options)(dataclasses.dataclass(type("Reading", (), body)))
    if kind == "pydantic":
        return event_type(**options)(type("Reading", (pydantic.BaseModel,), body))
    if kind == "Struct":
        body = {"__annotations__": {"id": int, "inner": type("Inner", (msgspec.Struct,), body)}, "__module__": __name__}
    return type("Reading", (Event,), body, **options)


def build_record(name: str, **fields: Stored) -> Stored:
    schema = {"type": "record", "name": name, "fields": [{"name": key, "type": fields[key].type} for key in fields]}
    return Stored(schema, {key: field.value for key, field in fields.items()})


def read_avro(kind: str, edge: Edge, *, rows: bool) -> Any:
    is_writable = edge.hint not in (timedelta, tuple[str, datetime]) and edge.default is None  # any class can read Avro
    cls = declare(kind, edge, format="avro" if is_writable else "json", key="id", rows=rows)
    record = build_record("Value", id=Stored("long", 1), edge=edge.avro)
    if kind == "Struct":
        record = build_record("Outer", id=Stored("long", 1), inner=record)
    if rows:
        null = Stored("null", None)
        record = build_record("Envelope", before=null, after=record, source=null, op=Stored("string", "c"))
    body = io.BytesIO()
    fastavro.schemaless_writer(body, record.type, record.value)
    registry = TypeRegistry([cls])
    registry.add_schema(7, record.type)
    return registry.decode_as(cls, avro.build_id_prefix(7).prefix + body.getvalue())


def read_json(kind: str, edge: Edge, record_format: str) -> Any:
    cls = declare(kind, edge, format="json", key="id", rows=record_format == "rows in JSON")
    value = f'{{"id": 1, "edge": {edge.json}}}'
    if kind == "Struct":
        value = f'{{"id": 1, "inner": {value}}}'
    headers = []
    if record_format == "rows in JSON":
        value = f'{{"before": null, "after": {value}, "source": {{}}, "op": "c"}}'
    elif record_format == "CloudEvents":
        value = f'{{"specversion": "1.0", "id": "1", "source": "/shop", "type": "reading", "data": {value}}}'
        headers.append(("content-type", b"application/cloudevents+json"))
    return TypeRegistry([cls]).decode_as(cls, value.encode(), headers)


def define_message(name: str, field_type: str) -> Any:
    """Returns the message `Value` with a field `edge` of this type, or the message `Outer` around it."""
    file = descriptor_pb2.FileDescriptorProto(name="edge.proto", syntax="proto3")
    pool = descriptor_pool.DescriptorPool()
    for module in (timestamp_pb2, duration_pb2):
        pool.AddSerializedFile(module.DESCRIPTOR.serialized_pb)
        file.dependency.append(module.DESCRIPTOR.name)
    value = file.message_type.add(name="Value")
    outer = file.message_type.add(name="Outer")
    for message in (value, outer):
        message.field.add(name="id", number=1, type="TYPE_INT64")
    outer.field.add(name="inner", number=2, type_name=".Value")
    field: Any = value.field.add(name="edge", number=2)
    label, _, type_name = field_type.rpartition(" ")
    if label:
        field.label = field.LABEL_REPEATED
    if type_name.islower():
        field.type = getattr(field, f"TYPE_{type_name.upper()}")
    else:
        field.type_name = f".google.protobuf.{type_name}"
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(name))


def read_protobuf(kind: str, edge: Edge) -> Any:
    assert edge.protobuf is not None
    fields = {"id": 1, "edge": edge.protobuf.value}
    if kind == "Struct":
        fields = {"id": 1, "inner": fields}
    message = define_message("Outer" if kind == "Struct" else "Value", edge.protobuf.type)
    cls = declare(kind, edge, format=message)
    return TypeRegistry([cls]).decode_as(cls, message(**fields).SerializeToString())


def read(record_format: str, kind: str, edge: Edge) -> Any:
    """Returns the value that a handler gets, or `REJECTED` after an error that names the field."""
    try:
        if record_format == "Protobuf":
            event = read_protobuf(kind, edge)
        elif record_format.endswith("Avro"):
            event = read_avro(kind, edge, rows=record_format != "Avro")
        else:
            event = read_json(kind, edge, record_format)
    except DecodeError as error:
        return REJECTED if "edge" in str(error) and edge.expected is REJECTED else error
    return event.inner.edge if kind == "Struct" else event.edge


@pytest.mark.parametrize("record_format", FORMATS)
@pytest.mark.parametrize("kind", KINDS)
def test_no_value_changes_on_the_way_in(kind: str, record_format: str) -> None:
    if record_format == "Protobuf" and kind in ("dataclass", "pydantic"):
        with pytest.raises(EventDefinitionError, match="only an Event can be Protobuf"):
            read_protobuf(kind, EDGES["zero"])
        return
    edges = {name: edge for name, edge in EDGES.items() if edge.protobuf or record_format != "Protobuf"}
    values = {name: read(record_format, kind, edge) for name, edge in edges.items()}
    wrong = {
        name: value
        for name, value in values.items()
        if value != edges[name].expected or type(value) is not type(edges[name].expected)
    }
    assert not wrong, str(wrong)


@pytest.mark.parametrize("record_format", ["Avro", "rows in Avro", "rows in JSON"])
@pytest.mark.parametrize("kind", KINDS)
def test_digits_in_a_text_are_no_time(kind: str, record_format: str) -> None:
    for edge in (text(datetime, REJECTED, "20260331"), text(datetime, REJECTED, "-1.5"), text(date, REJECTED, "0")):
        assert read(record_format, kind, edge) == REJECTED
