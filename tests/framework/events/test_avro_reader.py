"""One reader serves the Avro of all other programs, and other languages accept the schemas that Sixfold writes."""

from __future__ import annotations

import dataclasses
import enum
import io
import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID

import fastavro
import msgspec
import pydantic
import pytest

from sixfold_events import DecodeError, Event, Field, event_type
from sixfold_events.classes.event import EventDefinitionError
from sixfold_events.formats import avro, conversion
from sixfold_events.records.type_registry import TypeRegistry

PREFIX = avro.build_id_prefix(7).prefix
MONEY: Any = Annotated[Decimal, Field(precision=12, scale=2)]
DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
DURATION = {"type": "fixed", "name": "Wait", "size": 12, "logicalType": "duration"}
CASES = {case["name"]: case for case in json.loads(Path(__file__).with_name("neighbours.json").read_text())["cases"]}


def declare(hint: Any, *default: Any, name: str = "Order", field: str = "price", **options: Any) -> Any:
    body = {"__annotations__": {field: hint}, "__module__": __name__, **({field: default[0]} if default else {})}
    return type(name, (Event,), body, **options)


def build_record(name: str = "Order", **field_types: Any) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": [{"name": key, "type": field_types[key]} for key in field_types]}


def encode(schema: Any, datum: Any) -> bytes:
    body = io.BytesIO()
    fastavro.schemaless_writer(body, schema, datum)
    return PREFIX + body.getvalue()


def decode(cls: Any, schema: Any, value: bytes) -> Any:
    registry = TypeRegistry([cls])
    registry.add_schema(int.from_bytes(value[1:5]), schema)
    return registry.decode_as(cls, value)


def read(cls: Any, schema: Any, datum: Any) -> Any:
    return decode(cls, schema, encode(schema, datum))


def test_a_renamed_class_reads_the_same_records() -> None:
    stored = [
        *[("string", "12"), ("bytes", b"12"), ("int", 1), ("long", 2**53 + 1), ("float", 0.5), ("double", 12.0)],
        *[("boolean", True), ("null", None), (DECIMAL, Decimal("12.50")), (MILLIS, 1_700_000_000_123)],
        ({"type": "long", "logicalType": "timestamp-nanos"}, 1999),
        ({"type": "long", "logicalType": "local-timestamp-micros"}, 1),
        ({"type": "int", "logicalType": "date"}, 1),
        ({"type": "int", "logicalType": "time-millis"}, 1),
        ({"type": "string", "logicalType": "uuid"}, str(UUID(int=7))),
        ({"type": "enum", "name": "Status", "symbols": ["A"]}, "A"),
        ({"type": "fixed", "name": "Digest", "size": 2}, b"ab"),
        (["null", "long"], 1),
    ]

    def describe(cls: Any, avro_type: Any, datum: Any) -> str:
        try:
            return repr(read(cls, build_record(price=avro_type), {"price": datum}).price)
        except DecodeError as error:
            return f"error: {error}"

    for hint in (str, bytes, int, float, bool, MONEY, datetime, date, time, UUID):
        order, purchase = (declare(hint, name=name) for name in ("Order", "Purchase"))
        for avro_type, datum in stored:
            result = describe(order, avro_type, datum)
            assert result == describe(purchase, avro_type, datum)
            assert result.startswith("error: field price: ") or not result.startswith("error")


@pytest.mark.parametrize(
    ("hint", "avro_type", "datum", "expected"),
    [
        (float, DECIMAL, Decimal("12.50"), 12.5),
        (float, MILLIS, 1_700_000_000_123, 1_700_000_000_123.0),
        (date, MILLIS, 86_400_000, date(1970, 1, 2)),
        (MONEY, "double", 12.5, Decimal("12.5")),
        (datetime, {"type": "int", "logicalType": "date"}, 1, datetime(1970, 1, 2, tzinfo=UTC)),
        (str, {"type": "fixed", "name": "Id", "size": 16, "logicalType": "uuid"}, bytes(16), str(UUID(int=0))),
        (dict[str, MONEY], "string", '{"net": 12345678901234567.89}', {"net": Decimal("12345678901234567.89")}),
    ],
)
def test_a_field_gets_each_value_that_it_can_hold(hint: Any, avro_type: Any, datum: Any, expected: Any) -> None:
    assert read(declare(hint), build_record(price=avro_type), {"price": datum}).price == expected


@pytest.mark.parametrize(
    ("hint", "avro_type", "datum", "message"),
    [
        (float, DECIMAL, Decimal("12345678901234567.89"), "more digits; declare the field as Decimal"),
        (float, "long", 2**53 + 1, "more digits; declare the field as int"),
        (int, DECIMAL, Decimal("12.50"), "a fraction; declare the field as Decimal"),
        (datetime, "long", 1, "unit is unknown; declare the field as int. Or add a logicalType"),
        (date, {"type": "int", "logicalType": "date"}, 2**31 - 1, "year from 1 to 9999.*declare it as int"),
        (timedelta, DURATION, b"\1" + bytes(11), "without months.*declare the field as bytes"),
        (date, MILLIS, 1, "a time of day; declare the field as datetime"),
        (str, "bytes", b"\xff", "UTF-8.*declare the field as bytes"),
    ],
)
def test_an_error_names_the_field_the_reason_and_the_cure(hint: Any, avro_type: Any, datum: Any, message: str) -> None:
    line = msgspec.defstruct("Line", [("price", hint)])
    cls = declare(list[line], field="lines", format="json")  # type: ignore[valid-type]
    schema = build_record(lines={"type": "array", "items": build_record("Line", price=avro_type)})
    with pytest.raises(DecodeError, match=rf"^field lines\[\]\.price: .*{message}"):
        read(cls, schema, {"lines": [{"price": datum}]})


def test_a_decimal_is_not_rounded_to_the_precision_of_the_writer_or_the_class() -> None:
    case = CASES["more digits than the precision"]
    value = bytes.fromhex(case["hex"])
    assert decode(declare(MONEY, field="d"), case["schema"], value).d == Decimal("12345.67")

    cls = declare(Annotated[Decimal, Field(precision=6, scale=2)], field="d")
    assert decode(cls, avro.build_schema(cls), value).d == Decimal("12345.67")
    assert avro.codec(cls).decode_current(avro.codec(cls).prefix + value[5:]) == cls(d=Decimal("12345.67"))

    registry = TypeRegistry()
    registry.add_schema(7, case["schema"])
    assert registry.decode_any(value, ()) == {"d": Decimal("12345.67")}


BIG_DECIMAL = {"type": "bytes", "logicalType": "big-decimal"}
ID = UUID("9f3c1f6e-6f0b-4c57-8a8e-0d2f7a1b2c3d")


@pytest.mark.parametrize(
    ("avro_type", "body", "expected"),
    [
        (BIG_DECIMAL, "1814fd62bd49b1898ebdbb3506", Decimal("-12345678901234567890.123")),
        (BIG_DECIMAL, "06020c05", Decimal(12_000)),
        (DECIMAL | {"type": "fixed", "name": "Money", "size": 8, "precision": 6}, "fffffffffffffb1e", Decimal("-12.5")),
        ({"type": "bytes", "logicalType": "uuid"}, "209f3c1f6e6f0b4c578a8e0d2f7a1b2c3d", ID),
        ({"type": "fixed", "name": "Id", "size": 16, "logicalType": "uuid"}, "9f3c1f6e6f0b4c578a8e0d2f7a1b2c3d", ID),
        (DURATION, "000000000200000005000000", timedelta(days=2, milliseconds=5)),
        (
            {"type": "long", "logicalType": "timestamp-nanos"},
            "feffffbba0a389a231",
            datetime(2026, 3, 31, 23, 59, 59, 999_999, UTC),
        ),
    ],
)
def test_the_logical_types_of_rust_are_read(avro_type: Any, body: str, expected: Any) -> None:
    """The bytes are from apache-avro 0.23.0."""
    cls = declare(type(expected), format="json")
    schema = build_record(price=avro_type)
    assert decode(cls, schema, PREFIX + bytes.fromhex(body)).price == expected
    if not isinstance(expected, timedelta):  # as for a topic that has this schema
        written = conversion.Converter(schema).encode_avro(cls(price=expected))
        assert decode(cls, schema, PREFIX + written).price == expected


def test_the_records_of_gogen_avro_are_read() -> None:
    """The bytes are from version 10.2.1. The first `note` ends within a character; the second record is Go's zero value."""

    class Purchase(Event):
        at: datetime
        price: MONEY
        previous: str | None
        counts: dict[str, int]
        choice: int | str | None

    schema = build_record(
        "shop.Order",
        order_id="string",
        at=MILLIS,
        price=DECIMAL | {"precision": 6},
        status={"type": "enum", "name": "Status", "symbols": ["NEW", "PAID"]},
        previous=["null", "shop.Status"],
        tags={"type": "array", "items": "string"},
        counts={"type": "map", "values": "long"},
        choice=["null", "long", "string"],
        ratio="float",
        note="string",
    )
    body = bytes.fromhex("066f2d31feffb7e5a8670612d6870202000002026102000402780000003f02c3")
    at = datetime(2026, 3, 31, 23, 59, 59, 999_000, UTC)
    expected = Purchase(at=at, price=Decimal("12345.67"), previous="NEW", counts={"a": 1}, choice="x")
    assert decode(Purchase, schema, PREFIX + body) == expected
    zero = Purchase(at=datetime(1970, 1, 1, tzinfo=UTC), price=Decimal(0), previous=None, counts={}, choice=None)
    assert decode(Purchase, schema, PREFIX + bytes(13)) == zero


def test_an_invalid_default_of_the_writer_does_not_matter() -> None:
    case = CASES["a date's default as text"]
    assert decode(declare(date, field="d"), case["schema"], bytes.fromhex(case["hex"])).d == date(1970, 1, 2)


def test_an_invalid_default_of_the_topic_is_not_written() -> None:
    converter = conversion.Converter(CASES["a date's default as text"]["schema"])
    with pytest.raises(DecodeError, match="invalid default for d; add the field to Order"):
        converter.encode_avro(declare(str, field="order_id")(order_id="o-1"))


def test_a_string_that_is_not_text_fails_only_in_a_field_for_text() -> None:
    schema = build_record(note="string", price="long")
    value = encode(build_record(note="bytes", price="long"), {"note": b"\xc3", "price": 5})
    assert decode(declare(int), schema, value).price == 5
    assert decode(declare(bytes, field="note"), schema, value).note == b"\xc3"
    with pytest.raises(DecodeError, match="field note: expected UTF-8"):
        decode(declare(str, field="note"), schema, value)


@dataclasses.dataclass
class Address:
    zip_code: str = ""


@pytest.mark.parametrize(
    "cls",
    [
        declare(int, 0),
        declare(int | str, 0),
        event_type()(dataclasses.make_dataclass("Order", [("price", int, 0)])),
        event_type()(pydantic.create_model("Order", price=(int, 0))),
    ],
)
def test_a_record_of_another_shape_is_no_event_of_defaults(cls: Any) -> None:
    with pytest.raises(DecodeError, match="only unknown fields: orderId, cents"):
        read(cls, build_record(orderId="string", cents="long"), {"orderId": "o-1", "cents": 5})
    assert read(cls, build_record(), {}).price == 0


def test_a_nested_record_of_another_shape_is_rejected() -> None:
    schema = build_record(address=build_record("Address", zipCode="string"))
    with pytest.raises(DecodeError, match=r"field address: .*zipCode"):
        read(declare(Address, field="address"), schema, {"address": {"zipCode": "1"}})


def test_a_class_reads_only_its_own_branch_of_a_union_of_records() -> None:
    schema = [build_record("shop.Refund", price="long"), build_record("shop.Order", price="long")]
    assert read(declare(int), schema, ("shop.Order", {"price": 5})).price == 5
    with pytest.raises(DecodeError, match=r"expected Order, found shop\.Refund"):
        read(declare(int), schema, ("shop.Refund", {"price": 5}))


def test_a_class_whose_types_avro_lacks_reads_avro() -> None:
    cls = declare(set[str], format="json")
    assert read(cls, build_record(price={"type": "array", "items": "string"}), {"price": ["a"]}).price == {"a"}


class Kebab(msgspec.Struct, rename="kebab"):
    zip_code: str


INVALID: dict[str, tuple[tuple[Any, ...], dict[str, Any]]] = {
    "kebab": ((str,), {"field": "order_id", "rename": "kebab"}),
    "nested": ((list[Kebab] | None,), {}),
    "field": ((str,), {"field": "größe"}),
    "class": ((str,), {"name": "Größe", "type": "size"}),
    "alias": ((Annotated[str, Field(aliases=("old-price",))],), {}),
    "named type": ((Annotated[bytes, Field(name="sha-1", size=20)],), {}),
    "primitive": ((Annotated[bytes, Field(name="long", size=8)],), {}),
    "symbol": ((Annotated[Literal["in-stock"], Field(name="Status")],), {}),
    "boolean default": ((int, True), {}),
    "large default": ((int, 2**63), {}),
    "short default": ((Annotated[bytes, Field(name="Digest", size=2)], b""), {}),
    "unknown default": ((Annotated[enum.Enum("Status", {"A": "A"}), Field(name="Status")], "B"), {}),
    "default item": ((tuple[str, ...], (1,)), {}),
}


@pytest.mark.parametrize("name", INVALID)
def test_a_class_with_a_schema_that_other_languages_cannot_read_is_rejected(name: str) -> None:
    arguments, options = INVALID[name]
    with pytest.raises(EventDefinitionError, match='format="json"'):
        TypeRegistry([declare(*arguments, **options)])
    TypeRegistry([declare(*arguments, **options, format="json")])


def test_a_namespace_has_only_valid_characters() -> None:
    assert avro.build_schema(declare(int, type="com.my-shop.2026.placed"))["namespace"] == "com.my_shop._2026"


class Limits(msgspec.Struct, frozen=True):
    cents: int | None = None


def test_a_default_with_a_value_in_an_optional_part_is_only_in_the_class() -> None:
    cls = declare(Limits, Limits(5))
    assert "default" not in avro.build_schema(cls)["fields"][0]
    assert read(cls, build_record(), {}).price == Limits(5)
