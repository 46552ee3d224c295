"""What functions read from topics that other programs write: JSON, CloudEvents, Protobuf, and Avro without CloudEvents."""

from __future__ import annotations

import datetime
import enum
import json
import subprocess
import sys
import types
import uuid
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
import pytest
from confluent_kafka import schema_registry
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from tests.framework.sample_events import Bill, Order
from tests.support import orders_pb2
from tests.support.waiting import deliver

from sixfold import Context, Event, Field, Publisher, Tombstone, function, publisher
from sixfold.bus import NewRecord
from sixfold.errors import UsageError
from sixfold.testing import Harness
from sixfold_events import DecodeError, EventDefinitionError
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry


class Paid(Event, topic="payments", key="order"):
    order: str
    cents: int
    at: datetime.datetime | None = None


class Refunded(Event, topic="payments", key="order"):
    order: str


class Parcel(msgspec.Struct):
    """A part of an event, with a renamed field."""

    number: Annotated[int, Field(aliases=("no",))]


class Delivered(Event, topic="deliveries", format="json", rename="camel"):
    """A type with names that differ in records, some of which changed."""

    order_id: Annotated[str, Field(aliases=("order",))]
    parcels: tuple[Parcel, ...] = ()
    by_day: dict[str, Parcel | None] = msgspec.field(default_factory=dict)
    proof: bytes = b""
    weight_kg: float = 0.0


PAID = {"order": "o-1", "cents": 250, "at": "2014-11-12T17:00:00Z"}
GOOD = Paid(order="o-1", cents=250, at=datetime.datetime(2014, 11, 12, 17, tzinfo=datetime.UTC))
ATTRIBUTES = {"specversion": "1.0", "id": "e-1", "type": "paid", "source": "/shop"}
HEADERS = [(f"ce_{name}", value.encode()) for name, value in ATTRIBUTES.items()]
JSON = ("content-type", b"application/json; charset=utf-8")
STRUCTURED = ("content-type", b"application/cloudevents+json")
TEXT = json.dumps(PAID).encode()
SCHEMA_ID = b"\0\0\0\0\7"
AVRO = avro.codec(Paid).encode(GOOD)


async def handle_records(
    *records: tuple[Sequence[tuple[str, bytes | None]], bytes], on: Sequence[type[Event]]
) -> tuple[list[Any], ...]:
    """Events of these types, ids of their records, and errors of dead letters, for records on their topic."""
    events = []
    ids = []

    @function(on=on)
    async def read(event: Event, ctx: Context) -> None:
        events.append(event)
        ids.append(ctx.event_id)

    async with Harness(read) as harness:
        topic = on[0].__event__.topic
        await deliver(harness, *(NewRecord(topic, value, headers=headers, partition=0) for headers, value in records))
        return events, ids, [letter.error_message for letter in await harness.dead_letters(read)]


@pytest.mark.parametrize(
    ("headers", "value"),
    [
        ([], TEXT),
        ([JSON], TEXT),
        ([JSON], b"\n " + TEXT),
        ([*HEADERS, JSON], TEXT),
        ([*HEADERS], TEXT),
        ([STRUCTURED], json.dumps({**ATTRIBUTES, "data": PAID}).encode()),
        ([STRUCTURED], json.dumps({**ATTRIBUTES, "time": None, "traceparent": None, "data": PAID}).encode()),
        ([], AVRO),
    ],
    ids=["plain", "content type", "spaces", "binary mode", "no content type", "structured", "nulls", "avro"],
)
async def test_a_function_reads_what_other_programs_write(
    headers: list[tuple[str, bytes | None]], value: bytes
) -> None:
    """The type of the event is that of the topic if the record does not name it."""
    events, ids, errors = await handle_records((headers, value), on=[Paid])
    assert (events, errors) == ([GOOD], [])
    has_id = len(headers) > 1 or headers == [STRUCTURED]
    (event_id,) = ids
    assert event_id.startswith("e-1-" if has_id else "payments-0-0-")


async def test_a_field_of_a_newer_producer_is_ignored_and_a_wrong_one_is_named() -> None:
    """One bad record becomes a dead letter with the reason; the next one is handled."""
    good = {**PAID, "currency": "EUR"}
    bad = {**PAID, "cents": "2.50"}
    short = {"cents": 1}
    values = [json.dumps(fields).encode() for fields in (bad, short, good)]
    events, _, errors = await handle_records(*(([], value) for value in (*values, b"{")), on=[Paid])
    assert events == [GOOD]
    assert "field cents: expected int, got str" in errors[0]
    assert "field order: is required but missing" in errors[1]
    assert "not valid JSON" in errors[2]


async def test_a_cloudevent_without_headers_is_read_after_key_by() -> None:
    events = []

    @function(key_by={Paid: "cents"})
    async def read(event: Paid) -> None:
        events.append(event)

    async with Harness(read) as harness:
        await harness.publish_records(NewRecord("payments", json.dumps({**ATTRIBUTES, "data": PAID}).encode()))
        await harness.until_idle()
    assert events == [GOOD]


async def test_json_is_written_and_read_with_the_names_of_its_fields() -> None:
    """`rename=` and `aliases=` decide about names, and JSON with a schema id is read, too."""
    value = b'{"orderId":"o-1","parcels":[{"number":1}],"byDay":{"mon":{"number":2}},"proof":"AQI=","weightKg":1.5}'
    former = value.replace(b"orderId", b"order").replace(b"number", b"no")
    events, _, errors = await handle_records(([], value), ([], former), ([], SCHEMA_ID + value), on=[Delivered])
    expected = Delivered(order_id="o-1", parcels=(Parcel(1),), by_day={"mon": Parcel(2)}, proof=b"\1\2", weight_kg=1.5)
    assert (events, errors) == ([expected] * 3, [])
    async with Harness(events=[Delivered]) as harness:
        await harness.publish(expected)
        (record,) = await harness.records("deliveries")
        assert (record.value, dict(record.headers)["content-type"]) == (value, b"application/json")
        assert await harness.emitted(Delivered) == [expected]


async def test_a_structured_event_is_written_with_its_attributes() -> None:
    """Other programs need no headers to read it."""

    class Noted(Event, format="cloudevents"):
        text: str

    async with Harness(events=[Noted]) as harness:
        await harness.publish(Noted(text="hello"))
        (record,) = await harness.records("noted")
        assert record.value is not None
        envelope = json.loads(record.value)
        assert envelope["data"] == {"text": "hello"}
        assert (envelope["specversion"], envelope["type"], envelope["source"]) == ("1.0", "noted", "/test")
        assert envelope["id"].encode() == dict(record.headers)["ce_id"]
        assert await harness.emitted(Noted) == [Noted(text="hello")]


async def test_a_tombstone_is_never_in_structured_mode() -> None:
    """Java's deserializer raises an exception for that content type without a value."""

    class Noted(Event, format="cloudevents", key="text"):
        text: str

    @function(emits=Noted)
    async def delete(event: Paid, ctx: Context) -> None:
        ctx.emit(Tombstone(Noted, event.order))

    async with Harness(delete) as harness:
        await harness.publish(GOOD)
        await harness.until_idle()
        (record,) = await harness.records("noted")
    assert (record.value, dict(record.headers)["content-type"]) == (None, b"application/json")


async def test_several_types_share_a_topic_without_cloudevents() -> None:
    """Avro records name their type. JSON does not, so it needs the header."""
    refund = avro.codec(Refunded).encode(Refunded(order="o-2"))
    events, _, (error,) = await handle_records(([], AVRO), ([], refund), ([], TEXT), on=[Paid, Refunded])
    assert events == [GOOD, Refunded(order="o-2")]
    assert "ce_type" in error


async def test_a_deleted_key_reaches_the_handler_and_can_be_passed_on() -> None:
    @function(on=Order, emits=Bill, tables="texts")
    async def keep(event: Order | Tombstone, ctx: Context) -> None:
        if isinstance(event, Tombstone):
            assert event.type is Order
            ctx.table("texts").delete(event.key)
            ctx.emit(Tombstone(Bill, event.key))
        else:
            ctx.table("texts").put(str(event.number), event.text)

    async with Harness(keep) as harness:
        await harness.publish(Order(number=1), Order(number=2, text="tea"), Tombstone(Order, "1"))
        await deliver(harness, NewRecord(topic="shop.orders", key=b"3", value=None))
        assert await harness.table(keep, "texts") == {"2": "tea"}
        assert {record.key: record.value for record in await harness.records("shop.bills")} == {b"1": None, b"3": None}


FORKING = """
import os
from sixfold import Event; from sixfold.machine import clock; from sixfold import publisher
class Ticked(Event, topic="ticks"): ...
def ids(count):
    records = [publisher.create_record(Ticked(), source="/test", clock=clock.SystemClock()) for _ in range(count)]
    print(*(dict(record.headers)["ce_id"].decode() for record in records), flush=True)
ids(1)
if os.fork():
    os.wait()
ids(100)
"""


def test_a_process_and_its_fork_never_give_an_event_the_same_id() -> None:
    ids = subprocess.run([sys.executable, "-c", FORKING], capture_output=True, text=True, check=True).stdout.split()
    assert (len(set(ids)), {len(event_id) for event_id in ids}) == (201, {32})


async def test_an_event_can_have_headers_of_the_users_own() -> None:
    """They reach the next function. Names that CloudEvents uses are rejected."""

    @function(on=Order, emits=Bill)
    async def greet(event: Order, ctx: Context) -> None:
        ctx.emit(Bill(number=1))
        ctx.emit(Bill(number=2), headers={"tenant": "acme", "raw": b"\xff"})

    async with Harness(greet) as harness:
        await deliver(harness, Order(number=1))
        headers_by_key = {record.key: dict(record.headers) for record in await harness.records("shop.bills")}
        assert "tenant" not in headers_by_key[b"1"]
        assert (headers_by_key[b"2"]["tenant"], headers_by_key[b"2"]["raw"]) == (b"acme", b"\xff")
        with pytest.raises(UsageError, match="ce_type"):
            await Publisher(harness.bus, source="/test").publish(Bill(number=3), headers={"ce_type": "other"})


def test_header_names_count_with_their_bytes() -> None:
    sizes = [publisher.estimate_size_bytes(NewRecord("t", b"", headers=[(name, None)])) for name in ("ü", "ue")]
    assert sizes[0] == sizes[1]


class Status(enum.Enum):
    NEW = "NEW"
    PAID = "PAID"


MOMENT = datetime.datetime(2014, 11, 12, 17, 0, 0, 123456, tzinfo=datetime.UTC)


class Java(Event, topic="java"):
    """Fields of a Java producer, whose types have no equal in a class."""

    status: str
    digest: bytes
    day: datetime.date
    ident: uuid.UUID
    price: str


def test_an_enum_and_a_fixed_of_another_producer_are_read() -> None:
    """Avro itself would reject them. The types are used twice, as schema registries return them."""
    status = {"type": "enum", "name": "com.acme.Status", "symbols": ["NEW", "PAID"]}
    writer = {
        "type": "record",
        "name": "com.acme.Java",
        "fields": [
            {"name": "before", "type": status},
            {"name": "status", "type": ["null", "com.acme.Status"]},
            {"name": "digest", "type": {"type": "fixed", "name": "Digest", "size": 2}},
            {"name": "day", "type": {"type": "int", "logicalType": "date"}},
            {"name": "ident", "type": {"type": "string", "logicalType": "uuid"}},
            {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2}},
        ],
    }
    ident = uuid.UUID(int=1)
    body = b"\0\2\2\1\2" + b"\2" + b"\x48" + str(ident).encode() + b"\2\x7d"
    registry = TypeRegistry([Java])
    registry.add_schema(7, writer)
    event = registry.decode_as(Java, SCHEMA_ID + body)
    assert event == Java(status="PAID", digest=b"\1\2", day=datetime.date(1970, 1, 2), ident=ident, price="1.25")


class Line(msgspec.Struct, frozen=True):
    item: str
    count: int
    note: str | None


class OrderPlaced(Event, topic="shop", key="order_id", format=orders_pb2.OrderPlaced):
    """Each kind of field of a message."""

    order_id: str
    amount_cents: int
    status: Status
    lines: list[Line]
    gifts: dict[str, Line]
    labels: dict[str, str]
    coupon: str | None
    placed_at: datetime.datetime
    grace_period: str | None
    weight_g: int | None
    proof: bytes
    prices: list[float]
    paid_at: datetime.datetime | None
    history: list[Literal["NEW", "PAID"]]
    best: Line | None
    country: str = "NO"
    card: str | None = None
    iban: str | None = None


class OrderCancelled(Event, topic="shop", format=orders_pb2.OrderCancelled):
    order_id: str


COMMON_FIELDS: Any = {  # in the message and in the event
    "order_id": "o-1",
    "amount_cents": 2**40,
    "labels": {"shop": "oslo"},
    "coupon": "ten",
    "country": "SE",
    "placed_at": MOMENT,
    "proof": b"\0\xff",
    "prices": [0.1, 2],
    "history": ["NEW", "PAID"],
    "iban": "NO93",
}
FULL = orders_pb2.OrderPlaced(
    status="PAID",
    lines=[orders_pb2.Line(item="tea", count=2, note="")],
    gifts={"Ada": orders_pb2.Line(item="cup", count=1)},
    grace_period=datetime.timedelta(seconds=1.5),
    weight_g={"value": 250},
    **COMMON_FIELDS,
)
FULL_EVENT = OrderPlaced(
    status=Status.PAID,
    lines=[Line("tea", 2, "")],
    gifts={"Ada": Line("cup", 1, None)},
    grace_period="1.500s",
    weight_g=250,
    paid_at=None,
    best=None,
    **COMMON_FIELDS,
)
SHORT = orders_pb2.OrderPlaced(order_id="o-2", placed_at=MOMENT)
EMPTY: Any = {"lines": [], "gifts": {}, "labels": {}, "proof": b"", "prices": [], "history": []}
ABSENT: Any = dict.fromkeys(("coupon", "grace_period", "weight_g", "paid_at", "best"))
SHORT_EVENT = OrderPlaced(order_id="o-2", amount_cents=0, status=Status.NEW, placed_at=MOMENT, **EMPTY, **ABSENT)


def confluent(message: Any, schema_id: Any = schema_registry.prefix_schema_id_serializer) -> tuple[list[Any], bytes]:
    """Headers and value of a record that Confluent's own serializer writes."""
    context = SerializationContext("shop", MessageField.VALUE, headers=[])
    with schema_registry.SchemaRegistryClient.new_client({"url": "mock://"}) as client:
        write = ProtobufSerializer(type(message), client, {"schema.id.serializer": schema_id})
        value = write(message, context)
    assert isinstance(context.headers, list)
    return context.headers, value


@pytest.mark.parametrize(("message", "event"), [(FULL, FULL_EVENT), (SHORT, SHORT_EVENT)], ids=["full", "short"])
async def test_a_protobuf_message_is_read_with_and_without_a_schema_id(message: Any, event: Event) -> None:
    """With Confluent's serializer, which writes the id to the value or a header, or without one."""
    serialized = message.SerializeToString()
    records = [confluent(message), confluent(message, schema_registry.header_schema_id_serializer), ([], serialized)]
    assert [value == serialized for _, value in records] == [False, True, True]
    events, _, errors = await handle_records(*records, on=[OrderPlaced])
    assert (events, errors) == ([event] * 3, [])


async def test_the_position_of_a_message_names_its_type() -> None:
    """If several types share a topic. Both forms of the first position are read."""
    cancelled = orders_pb2.OrderCancelled(order_id="o-3")
    body = cancelled.SerializeToString()
    records = [confluent(SHORT), confluent(cancelled), ([], SCHEMA_ID + b"\2\0" + body), ([], body)]
    events, _, (error,) = await handle_records(*records, on=[OrderPlaced, OrderCancelled])
    assert events == [SHORT_EVENT, *[OrderCancelled(order_id="o-3")] * 2]
    assert "ce_type" in error


async def test_a_bad_protobuf_record_becomes_a_dead_letter_that_names_the_field() -> None:
    """Its reason does not contain the value."""

    class Odd(Event, topic="odd", format=orders_pb2.OrderPlaced):
        order_id: Literal["o-1"]
        coupon: str
        placed_at: datetime.datetime | None = None

    good, secret, late = (orders_pb2.OrderPlaced(order_id="o-1", coupon="ten") for _ in range(3))
    secret.order_id = "top\nsecret' - at"
    late.placed_at.seconds = 2**60
    cases = {
        orders_pb2.OrderPlaced(order_id="o-1").SerializeToString(): "field coupon: is required but missing",
        secret.SerializeToString(): "field order_id: invalid enum value",
        late.SerializeToString(): "field placed_at: is not a valid value of its type",
        b"\x0a\x7f": "not a valid Protobuf message shop.OrderPlaced",
        SCHEMA_ID + b"\0": "expected the message shop.OrderPlaced, found another message",
        b"\0": "expected the message shop.OrderPlaced, found another message",
        b"\1" + bytes(16) + b"\2\2\xff": "not a valid Protobuf message shop.OrderPlaced",
    }
    events, _, errors = await handle_records(*(([], value) for value in (*cases, good.SerializeToString())), on=[Odd])
    assert events == [Odd(order_id="o-1", coupon="ten")]
    for error, expected in zip(errors, cases.values(), strict=True):
        assert expected in error
        assert "secret" not in error
        assert str(2**60) not in error


async def test_protobuf_is_written_as_the_message_alone_without_a_registry() -> None:
    async with Harness(events=[OrderPlaced]) as harness:
        await harness.publish(FULL_EVENT)
        [record] = await harness.records("shop")
    assert (record.key, dict(record.headers)["content-type"]) == (b"o-1", b"application/protobuf")
    assert orders_pb2.OrderPlaced.FromString(record.value) == FULL


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        (Paid(order="o-1", cents=1.9), "field cents: expected int, got float"),  # type: ignore[arg-type]
        (Delivered(order_id=1), "field orderId: expected str, got int"),  # type: ignore[arg-type]
        (msgspec.structs.replace(FULL_EVENT, amount_cents=2**64), "field amount_cents: does not fit the message"),
        (msgspec.structs.replace(FULL_EVENT, card="4111"), "several fields of one oneof"),
    ],
    ids=["fastavro would write 1.9 as 1", "json", "protobuf", "oneof"],
)
async def test_a_value_that_its_format_cannot_hold_is_rejected_before_it_is_written(
    event: Event, expected: str
) -> None:
    async with Harness(events=[type(event)]) as harness:
        with pytest.raises(DecodeError, match=expected):
            await harness.publish(event)
        assert await harness.records(event.__event__.topic) == []


def test_a_class_that_its_message_does_not_fit_is_rejected_with_the_fix() -> None:
    """A message without the field, an encrypted field, and the generated module instead of its class."""

    class Misspelt(Event, format=orders_pb2.OrderCancelled):
        order: str

    class Sealed(Event, format=orders_pb2.OrderCancelled):
        order_id: Annotated[str, Field(encrypted=True)]

    with pytest.raises(EventDefinitionError, match=r"Misspelt\.order: .* its fields are: order_id"):
        TypeRegistry([Misspelt])
    with pytest.raises(EventDefinitionError, match="exist only in Avro"):
        TypeRegistry([Sealed])
    with pytest.raises(EventDefinitionError, match="the class that protoc generated"):
        types.new_class("Odd", (Event,), {"format": orders_pb2})


class Remark(Event, topic="notes", format="json"):
    text: str = ""


class Enveloped(Event, topic="enveloped", format="json"):
    payload: dict[str, str]


def test_the_envelope_of_kafka_connect_is_not_read_as_an_empty_event() -> None:
    value = b'{"schema":{"type":"struct","fields":[{"type":"string","field":"text"}]},"payload":{"text":"a"}}'
    registry = TypeRegistry([Remark, Enveloped])
    assert registry.decode_as(Remark, value) == Remark(text="a")
    assert registry.decode_as(Enveloped, value) == Enveloped(payload={"text": "a"})
    assert registry.decode_as(Remark, b'{"schema":"v1","text":"a"}') == Remark(text="a")


async def test_a_class_in_json_reads_the_data_of_a_structured_event() -> None:
    class Noted(Event, type="notes", topic="notes", format="json"):
        text: str = ""

    texts: list[str] = []

    @function(on=Noted)
    async def read(note: Noted, ctx: Context) -> None:
        texts.append(note.text)

    envelope = {"specversion": "1.0", "id": "1", "source": "/other", "type": "notes", "data": {"text": "a"}}
    async with Harness(read) as harness:
        headers = [("content-type", b"application/cloudevents+json")]
        await harness.publish_records(NewRecord("notes", json.dumps(envelope).encode(), headers=headers))
        await harness.until_idle()
    assert texts == ["a"]
