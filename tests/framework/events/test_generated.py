"""Generated event classes, and generated Avro schemas of other writers, give a round trip or a declared error."""

from __future__ import annotations

import datetime
import enum
import io
import json
import uuid
from decimal import Decimal
from types import GenericAlias
from typing import Annotated, Any, Literal, NamedTuple

import fastavro
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.examples import examples

from sixfold_events import Event, EventDefinitionError, Field
from sixfold_events.errors import EventDataError
from sixfold_events.formats import avro, canonical, compatibility, json_format
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

ATTRIBUTES = cloudevents.Attributes(id="1", type="odd", source="/tests", time_ms=0)
EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
FIELD_NAMES = ("a", "b_c", "bC", "type", "name", "doc", "aliases", "fields", "default", "self", "_d", "größe")
TYPE_NAMES = ("Part", "Other", "Odd", "Größe", "string")
ZONES = st.sampled_from([datetime.UTC, datetime.timezone(datetime.timedelta(hours=5, minutes=45))])
TEXTS = st.text(max_size=4) | st.sampled_from(["null", "doc", "{", "\0"])
LONGS = st.integers(-(2**63), 2**63 - 1)
DATETIMES = st.datetimes(datetime.datetime(1, 1, 2), datetime.datetime(9999, 12, 30), timezones=ZONES)  # noqa: DTZ001


class Kind(NamedTuple):
    """The type of a field, with its valid values and with values that a format may be unable to store."""

    hint: Any
    values: st.SearchStrategy[Any]
    extremes: st.SearchStrategy[Any] = st.nothing()


def build_decimal_kind(precision: int, scale: int) -> Kind:
    unscaled = st.integers(1 - 10**precision, 10**precision - 1) | st.just(10**precision - 1)
    extremes = st.sampled_from(
        ["NaN", "Infinity", f"1E{precision}", f"1E-{scale + 1}", "-0", "0E+50", "1.0" + "0" * 50]
    )
    hint = Annotated[Decimal, Field(precision=precision, scale=scale)]
    return Kind(hint, unscaled.map(lambda number: Decimal(f"{number}E-{scale}")), extremes.map(Decimal))


def build_enum_kind(symbols: list[str], name: str, is_literal: bool) -> Kind:
    members: Any = enum.Enum("Symbols", {f"S{index}": symbol for index, symbol in enumerate(symbols)})  # type: ignore[misc]
    hint: Any = Literal[tuple(symbols)] if is_literal else members
    return Kind(Annotated[hint, Field(name=name)], st.sampled_from(symbols if is_literal else list(members)))


def build_fixed_kind(name: str, size: int) -> Kind:
    return Kind(
        Annotated[bytes, Field(name=name, size=size)], st.binary(min_size=size, max_size=size), st.just(b"long")
    )


SCALARS = st.one_of(
    st.sampled_from(
        [
            Kind(str, TEXTS, st.just("\ud800")),
            Kind(int, LONGS, st.sampled_from([2**63, -(2**63) - 1, 10**30])),
            Kind(float, st.floats(allow_nan=False, allow_infinity=False), st.just(1)),
            Kind(bool, st.booleans()),
            Kind(bytes, st.binary(max_size=3)),
            Kind(datetime.datetime, DATETIMES),
            Kind(datetime.date, st.dates()),
            Kind(datetime.time, st.times()),
            Kind(uuid.UUID, st.uuids()),
        ]
    ),
    st.sampled_from([build_decimal_kind(*digits) for digits in ((1, 0), (4, 4), (12, 2), (38, 10))]),
    st.builds(
        build_enum_kind,
        st.lists(st.sampled_from(["A", "b", "null", "in-progress", ""]), min_size=1, max_size=3, unique=True),
        st.sampled_from(["", "", "Part", "Colour", "other.Colour"]),
        st.booleans(),
    ),
    st.builds(build_fixed_kind, st.sampled_from(["Digest", "other.Digest"]), st.integers(1, 2)),
)


def wrap_kind(container: str, inner: Kind) -> Kind:
    if container == "optional":
        return Kind(inner.hint | None, st.none() | inner.values, inner.extremes)
    if container == "dict":
        values = st.dictionaries(TEXTS, inner.values, max_size=2)
        return Kind(GenericAlias(dict, (str, inner.hint)), values, inner.extremes.map(lambda value: {"a": value}))
    origin, arguments = (list, (inner.hint,)) if container == "list" else (tuple, (inner.hint, ...))
    sequences: st.SearchStrategy[Any] = st.lists(inner.values, max_size=2).map(origin)
    return Kind(GenericAlias(origin, arguments), sequences, inner.extremes.map(lambda value: origin([value])))


@st.composite
def draw_fields(draw: st.DrawFn, kinds: st.SearchStrategy[Kind]) -> tuple[dict[str, Kind], dict[str, Any]]:
    """Returns the kinds of some fields by name, and a class body that declares them, some with defaults."""
    fields = draw(st.dictionaries(st.sampled_from(FIELD_NAMES), kinds, max_size=3))
    body: dict[str, Any] = {"__annotations__": {name: kind.hint for name, kind in fields.items()}}
    for name, kind in fields.items():
        if draw(st.booleans()):
            default = draw(kind.values)
            body[name] = msgspec.field(default_factory=lambda default=default: default)  # type: ignore[misc]
    return fields, body | {"__module__": __name__}


@st.composite
def draw_struct_kind(draw: st.DrawFn, kinds: st.SearchStrategy[Kind]) -> Kind:
    fields, body = draw(draw_fields(kinds))
    options: Any = draw(
        st.sampled_from(
            [
                {},
                {},
                {"rename": "upper"},
                {"omit_defaults": True},
                {"array_like": True},
                {"tag": "t", "tag_field": "kind"},
            ]
        )
    )
    cls = type(draw(st.sampled_from(TYPE_NAMES)), (msgspec.Struct,), body, kw_only=True, frozen=True, **options)
    values = st.fixed_dictionaries({name: kind.values for name, kind in fields.items()})
    return Kind(cls, values.map(lambda arguments: cls(**arguments)))


CONTAINERS = st.sampled_from(["optional", "list", "tuple", "dict"])
KINDS = st.recursive(
    SCALARS, lambda inner: st.builds(wrap_kind, CONTAINERS, inner) | draw_struct_kind(inner), max_leaves=4
)


@examples(80)
@given(draw_fields(KINDS), st.sampled_from(["avro", "avro", "avro", "json", "cloudevents"]), st.data())
def test_an_event_of_any_class_is_read_as_it_was_written_or_rejected_with_a_reason(
    declaration: tuple[dict[str, Kind], dict[str, Any]], event_format: str, data: st.DataObject
) -> None:
    fields, body = declaration
    options = {
        "type": data.draw(st.sampled_from([None, None, "shop.v1.odd", "my-shop.2.odd"])),
        "key": data.draw(st.sampled_from([None, *fields])),
        "rename": data.draw(st.sampled_from([None, None, None, "pascal", "kebab"])) if "bC" not in fields else None,
    }
    try:
        cls: Any = type("Odd", (Event,), body, format=event_format, **options)
        registry = TypeRegistry([cls])
    except EventDefinitionError:
        return
    arguments = {name: data.draw(kind.values) for name, kind in fields.items()}
    event = cls(**arguments)
    message = cloudevents.encode(event, ATTRIBUTES)
    assert registry.decode_as(cls, message.value, message.headers) == event
    assert json_format.decode(cls, msgspec.json.encode(event)) == event
    if event_format == "avro":
        text = json.dumps(avro.codec(cls).schema)
        schema = json.loads(text)
        try:
            canonical.parse(text)
        except canonical.InvalidSchemaError as error:  # a schema registry accepts only Avro's names
            if "expected letters, digits and _" not in str(error):
                raise
        assert compatibility.explain_incompatibilities(schema, schema) == []
        registry.add_schema(7, {**schema, "fields": []})
        if all(name in body for name in fields):
            assert registry.decode_as(cls, avro.build_id_prefix(7).prefix) == cls()
        registry.add_schema(8, {**schema, "fields": [*schema["fields"], {"name": "later", "type": "null"}]})
        assert registry.decode_as(cls, avro.codec(cls).encode(event, avro.build_id_prefix(8).prefix)) == event
    for name, kind in fields.items():
        if not kind.extremes.is_empty:
            event = cls(**arguments | {name: data.draw(kind.extremes)})
            try:
                message = cloudevents.encode(event, ATTRIBUTES)
            except EventDataError:
                continue
            decoded = registry.decode_as(cls, message.value, message.headers)
            # NaN does not equal itself. `fold` has no meaning in a zone with a fixed offset.
            assert decoded == event or repr(decoded) == repr(event).replace(", fold=1", "")


class Written(NamedTuple):
    """A type of another writer, a class's type for it (see scalars.py), and pairs of written and read values."""

    schema: Any
    hint: Any
    pairs: st.SearchStrategy[tuple[Any, Any]]


def build_pairs(values: st.SearchStrategy[Any], read: Any = lambda value: value) -> st.SearchStrategy[tuple[Any, Any]]:
    return values.map(lambda value: (value, read(value)))


def build_logical(kind: str, name: str, **attributes: Any) -> dict[str, Any]:
    return {"type": kind, "logicalType": name, **attributes}


INTS = st.integers(-(2**31), 2**31 - 1)
MILLIS = st.integers(-(10**13), 10**14)
CENTS = st.integers(-9999, 9999).map(lambda cents: Decimal(cents).scaleb(-2))
MONEY = Annotated[Decimal, Field(precision=4, scale=2)]
UNNAMED = [
    Written("string", str, build_pairs(TEXTS)),
    Written({"type": "string", "avro.java.string": "String"}, str, build_pairs(TEXTS)),
    Written({"type": "int", "connect.type": "int16", "name": "ignored"}, int, build_pairs(INTS)),
    Written("int", float, build_pairs(INTS, float)),
    Written("float", float, build_pairs(st.floats(width=32, allow_nan=False))),
    Written("string", bytes, build_pairs(TEXTS, str.encode)),
    Written(build_logical("long", "unknown"), int, build_pairs(LONGS)),
    Written(build_logical("long", "timestamp-millis"), int, build_pairs(LONGS)),
    Written(
        build_logical("long", "timestamp-millis"),
        datetime.datetime,
        build_pairs(MILLIS, lambda time_ms: EPOCH + datetime.timedelta(milliseconds=time_ms)),
    ),
    Written(build_logical("int", "date"), datetime.date, build_pairs(st.dates())),
    Written(build_logical("string", "uuid"), str, build_pairs(st.uuids(), str)),
    Written(build_logical("string", "uuid"), uuid.UUID, build_pairs(st.uuids())),
    Written(build_logical("bytes", "decimal", precision=4, scale=2), MONEY, build_pairs(CENTS)),
    Written(build_logical("bytes", "decimal", precision=4, scale=2), str, build_pairs(CENTS, str)),
]
NAMED = [
    Written({"type": "enum", "symbols": ["A", "B"]}, str, build_pairs(st.sampled_from("AB"))),
    Written({"type": "enum", "symbols": ["A", "C"]}, Literal["A", "C"], build_pairs(st.sampled_from("AC"))),
    Written({"type": "fixed", "size": 2}, bytes, build_pairs(st.binary(min_size=2, max_size=2))),
    Written(build_logical("fixed", "decimal", size=4, precision=4, scale=2), MONEY, build_pairs(CENTS)),
]


class Writer:
    """Draws a schema. It defines a named type at its first use, and may refer to it later."""

    def __init__(self, data: st.DataObject) -> None:
        self._draw = data.draw
        self._names = {"Odd"}
        self._defined: dict[str, Written] = {}

    def draw_type(self, namespace: str, depth: int) -> Written:
        choice = self._draw(
            st.sampled_from(["unnamed", "named", "again", *(["union", "array", "map", "record"] * (depth < 3))])
        )
        if choice == "again" and self._defined:
            name = self._draw(st.sampled_from(sorted(self._defined)))
            return self._defined[name]._replace(schema=name.removeprefix(f"{namespace}."))
        if choice in ("unnamed", "again"):
            return self._draw(st.sampled_from(UNNAMED))
        if choice in ("named", "record"):
            return self._draw_named(namespace, depth, is_record=choice == "record")
        inner = self.draw_type(namespace, depth + 1)
        if choice == "array":
            pairs = st.lists(inner.pairs, max_size=2).map(
                lambda pairs: ([datum for datum, _ in pairs], [value for _, value in pairs])
            )
            return Written({"type": "array", "items": inner.schema}, GenericAlias(list, (inner.hint,)), pairs)
        if choice == "map":
            map_pairs = inner.pairs.map(lambda pair: ({"k": pair[0]}, {"k": pair[1]}))
            return Written({"type": "map", "values": inner.schema}, GenericAlias(dict, (str, inner.hint)), map_pairs)
        if isinstance(inner.schema, list):
            return inner
        union = self._draw(st.sampled_from([["null", inner.schema], [inner.schema, "null"], [inner.schema]]))
        return Written(
            union, inner.hint | None, inner.pairs | st.just((None, None)) if "null" in union else inner.pairs
        )

    def _draw_named(self, enclosing: str, depth: int, *, is_record: bool) -> Written:
        namespace = self._draw(st.sampled_from([enclosing, "com.example", "org.other"]))
        name = (
            f"Record{len(self._names)}"
            if is_record
            else self._draw(st.sampled_from(["Status", f"Name{len(self._names)}"]))
        )
        full_name = f"{namespace}.{name}"
        if full_name in self._names:
            return self._defined[full_name]._replace(schema=full_name)
        self._names.add(full_name)
        forms = [
            {"name": full_name},
            {"name": name, "namespace": namespace},
            *([{"name": name}] * (namespace == enclosing)),
        ]
        written = (
            self.draw_record(name, namespace, msgspec.Struct, depth + 1)
            if is_record
            else self._draw(st.sampled_from(NAMED))
        )
        self._defined[full_name] = written._replace(schema=written.schema | self._draw(st.sampled_from(forms)))
        return self._defined[full_name]

    def draw_record(self, name: str, namespace: str, base: type, depth: int) -> Written:
        """The class has only some of the record's fields, in another order."""
        names = self._draw(st.lists(st.sampled_from(FIELD_NAMES[:-1]), min_size=1, max_size=4, unique=True))
        fields = {field_name: self.draw_type(namespace, depth) for field_name in names}
        read = self._draw(st.lists(st.sampled_from(names), unique=True, min_size=1))
        cls = type(
            name, (base,), {"__annotations__": {field: fields[field].hint for field in read}, "__module__": __name__}
        )
        schema = {"type": "record", "fields": [{"name": field, "type": fields[field].schema} for field in names]}

        def build_pair(pairs: dict[str, tuple[Any, Any]]) -> tuple[Any, Any]:
            return {field: pairs[field][0] for field in names}, cls(**{field: pairs[field][1] for field in read})

        return Written(
            schema, cls, st.fixed_dictionaries({field: fields[field].pairs for field in names}).map(build_pair)
        )


@examples(80)
@given(st.data())
def test_a_record_of_any_other_writer_is_read_by_a_class_with_fitting_fields(data: st.DataObject) -> None:
    written = Writer(data).draw_record("Odd", "com.example", Event, 0)
    schema = canonical.parse(json.dumps(written.schema | {"name": "Odd", "namespace": "com.example"}))
    assert compatibility.explain_incompatibilities(schema, canonical.parse(canonical.to_text(schema))) == []
    datum, event = data.draw(written.pairs)
    assert write_and_read(schema, datum, written.hint) == event


def write_and_read(schema: Any, datum: object, cls: type[Event]) -> Any:
    """Encodes `datum` as another producer does, and decodes it as `cls`."""
    value = io.BytesIO()
    value.write(avro.build_id_prefix(7).prefix)
    fastavro.schemaless_writer(value, schema, datum)
    registry = TypeRegistry([cls])
    registry.add_schema(7, schema)
    return registry.decode_as(cls, value.getvalue())


def build_record_schema(name: str, **field_types: object) -> dict[str, Any]:
    fields = [{"name": field_name, "type": field_type} for field_name, field_type in field_types.items()]
    return {"type": "record", "name": name, "fields": fields}


ROW_SCHEMA = build_record_schema(
    "Row",
    at_ms={"type": "long", "logicalType": "timestamp-millis"},
    price={"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
)
ROW = {"at_ms": 7, "price": Decimal("12.50")}


class Row(msgspec.Struct):
    at_ms: int
    price: str


class Envelope(Event):
    after: Row


@pytest.mark.parametrize(
    ("before_type", "before"),
    [
        (["null", ROW_SCHEMA], ROW),
        ({"type": "array", "items": ROW_SCHEMA}, [ROW]),
        ({"type": "map", "values": ROW_SCHEMA}, {"key": ROW}),
        (build_record_schema("Outer", row=ROW_SCHEMA), {"row": ROW}),
    ],
    ids=["union", "array", "map", "record"],
)
def test_a_record_type_may_be_defined_in_a_field_that_the_class_lacks(before_type: object, before: object) -> None:
    """As in the envelope of a changed row. The generated test rarely draws this."""
    schema = build_record_schema("Envelope", before=before_type, after="Row")
    event = write_and_read(schema, {"before": before, "after": ROW}, Envelope)
    assert event == Envelope(after=Row(at_ms=7, price="12.50"))


def test_a_skipped_record_with_the_name_of_a_class_does_not_change_other_fields() -> None:
    class Invoice(Event):
        row: Row
        total: Annotated[Decimal, Field(precision=9, scale=2)]

    money = {"type": "fixed", "name": "Money", "size": 4, "logicalType": "decimal", "precision": 9, "scale": 2}
    skipped = build_record_schema("other.Row", price=money)
    schema = build_record_schema("Invoice", skipped=skipped, row=ROW_SCHEMA, total="other.Money")
    event = write_and_read(schema, {"skipped": ROW, "row": ROW, "total": Decimal("1.25")}, Invoice)
    assert event.total == Decimal("1.25")


class State(msgspec.Struct):
    status: str


def test_a_symbol_is_not_replaced_by_the_default_of_another_enum_with_the_same_name() -> None:
    class Order(Event):
        payment: State
        shipment: State

    payment_status = {"type": "enum", "name": "Status", "symbols": ["OPEN", "PAID"], "default": "OPEN"}
    shipment_status = {"type": "enum", "name": "Status", "symbols": ["SENT"]}
    payment = build_record_schema("payments.State", status=payment_status)
    shipment = build_record_schema("shipments.State", status=shipment_status)
    schema = build_record_schema("Order", payment=payment, shipment=shipment)
    order = write_and_read(schema, {"payment": {"status": "PAID"}, "shipment": {"status": "SENT"}}, Order)
    assert order == Order(payment=State("PAID"), shipment=State("SENT"))
