"""Encoding of events: classes, CloudEvents, schema ids and encrypted fields."""

from __future__ import annotations

import datetime
import enum
import json
import string
import sys
import uuid
from decimal import Decimal
from pathlib import Path
from types import GenericAlias
from typing import Annotated, Any, Literal
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sixfold_events import (
    DecodeError,
    EncryptedValue,
    Event,
    EventDefinitionError,
    Field,
    avro,
    canonical,
    cloudevents,
    compatibility,
    event,
)
from sixfold_events.event import key_of, type_name
from sixfold_events.type_registry import SchemaConflictError, TypeRegistry, UnknownSchemaError


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Line(msgspec.Struct, frozen=True):
    sku: str
    count: int = 1


class Everything(Event, key="name", topic="things", type="thing.seen"):
    name: str
    size: int
    weight: float
    good: bool
    raw: bytes
    at: datetime.datetime
    colour: Colour
    mode: Literal["fast", "slow"]
    lines: list[Line]
    counts: dict[str, int]
    note: str | None = None
    more: Line | None = None


class Flat(Event, key="id"):
    id: str
    size: int
    blob: bytes = b"\x00\xff"
    tags: list[str] = msgspec.field(default_factory=list)


MOMENT = datetime.datetime(2014, 11, 12, 17, 0, 0, 123456, tzinfo=datetime.UTC)

EVERYTHING = Everything(
    name="ü",
    size=-(2**63),
    weight=1.5,
    good=True,
    raw=b"\x00\xff",
    at=MOMENT,
    colour=Colour.BLUE,
    mode="slow",
    lines=[Line("a", 2), Line("b")],
    counts={"x": 1},
    more=Line("c"),
)


@pytest.mark.parametrize(
    ("class_name", "expected"),
    [("OrderPlaced", "order.placed"), ("KMSAudited", "kms.audited"), ("V2Thing", "v2.thing")],
)
def test_the_type_of_an_event_is_derived_from_its_class_name(class_name: str, expected: str) -> None:
    assert type_name(class_name) == expected


def test_an_event_declares_topic_key_and_version() -> None:
    assert Everything.__event__ == ("thing.seen", "things", "name", 1, "FULL", "avro", None)
    assert Flat.__event__ == ("flat", "flat", "id", 1, "FULL", "avro", None)
    assert key_of(EVERYTHING) == "ü".encode()


def odd(hint: Any, *default: Any, **options: Any) -> Any:
    """A class with one field."""
    body = {"__annotations__": {"odd": hint}, "__module__": __name__, **({"odd": default[0]} if default else {})}
    return type("Odd", (Event,), body, **options)


def test_a_key_must_be_a_field() -> None:
    with pytest.raises(EventDefinitionError, match="key='missing' is not one of its fields: odd"):
        odd(str, key="missing")


SECRET = Field(encrypted=True, labels={"purpose": "card"})


class Card(msgspec.Struct):
    number: Annotated[str, SECRET]


@pytest.mark.parametrize(
    ("cls", "message"),
    [
        (odd(complex), r"Odd\.odd"),
        (odd(tuple[int, str]), "is not supported"),
        (odd(Decimal), r"Annotated\[Decimal, Field\(precision=12, scale=2\)\]"),
        (odd(Annotated[bytes, Field(size=2)]), "name of the Avro type"),
        (odd(datetime.datetime, datetime.datetime(2014, 11, 12)), "has no time zone"),  # noqa: DTZ001
        (odd(float, float("nan")), "nan cannot be written in a schema"),  # Avro's Java library could not parse it
        (odd(GenericAlias(list, (Card,))), "only top-level fields of an event"),
        (odd(Annotated[str, SECRET], key="odd"), "key is never encrypted"),
        (odd(Annotated[str, Field(encrypted=True, labels={"sixfold:topic": "x"})]), "none starting"),
    ],
)
def test_a_field_that_avro_cannot_hold_is_refused_with_the_fix(cls: type[Event], message: str) -> None:
    """At the first use of the class. So is an encrypted field that would leak."""
    with pytest.raises(EventDefinitionError, match=message):
        avro.codec(cls)


Money = Annotated[Decimal, Field(precision=4, scale=2)]


class Price(msgspec.Struct, frozen=True, rename="upper"):
    net: Money | None


@pytest.mark.parametrize(
    ("hint", "default", "written"),
    [
        (list[Money], [Decimal("0.65")], ["A"]),
        (tuple[Money, ...], (Decimal("0.65"),), ["A"]),
        (dict[str, Money], {"a": Decimal("0.65")}, {"a": "A"}),
        (Price, Price(Decimal("0.65")), {"NET": "A"}),
    ],
)
def test_a_decimal_inside_a_default_is_written_with_its_scale(hint: Any, default: Any, written: Any) -> None:
    cls = odd(hint, msgspec.field(default_factory=lambda: default))
    assert json.loads(json.dumps(avro.codec(cls).schema))["fields"][0]["default"] == written


def test_an_error_without_a_text_is_shown_by_its_type(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fastavro.parse_schema", mock.Mock(side_effect=EOFError))
    with pytest.raises(canonical.InvalidSchemaError, match="not an Avro schema: EOFError"):
        canonical.check("string")


def test_every_kind_of_field_can_be_encoded_and_decoded() -> None:
    registry = TypeRegistry([Everything])
    message = cloudevents.encode(EVERYTHING, cloudevents.Attributes(id="1", type="thing.seen", source="/test"))
    assert registry.decode(message.value, message.headers) == EVERYTHING


@given(
    st.builds(
        Flat,
        id=st.text(),
        size=st.integers(-(2**63), 2**63 - 1),
        blob=st.binary(),
        tags=st.lists(st.text(alphabet=string.printable)),
    )
)
def test_any_value_can_be_encoded_and_decoded(event: Flat) -> None:
    assert avro.codec(Flat).decode(avro.codec(Flat).encode(event)) == event


@given(st.binary(max_size=60))
def test_invalid_bytes_raise_only_decode_errors(data: bytes) -> None:
    for value in (data, avro.codec(Flat).prefix + data):
        try:
            TypeRegistry([Flat]).decode_as(Flat, value)
        except DecodeError:
            continue


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (None, "tombstone"),
        (b"", "found nothing"),
        (b"text", "Confluent-framed"),
        (b"{json}", "not valid JSON"),
        (b"\x00\x00\x00\x00\x01x", "unknown schema id 1"),
    ],
)
def test_a_value_that_is_not_an_event_is_rejected_with_a_reason(value: bytes | None, message: str) -> None:
    with pytest.raises(DecodeError, match=message):
        TypeRegistry([Flat]).decode_as(Flat, value)
    with pytest.raises(DecodeError, match="unknown event type 'nope'; expected one of flat"):
        TypeRegistry([Flat]).decode(value, [("ce_type", b"nope")])


def test_two_schemas_with_the_same_id_are_a_conflict() -> None:
    """An id has 31 bits, so this can happen; these two names are an example."""
    collide: list[type[Event]] = [
        type(name, (Event,), {"__annotations__": {"id": str}, "__module__": __name__}, key="id")
        for name in ("Collide59046", "Collide61082")
    ]
    assert avro.codec(collide[0]).id == avro.codec(collide[1]).id
    with pytest.raises(SchemaConflictError, match=r"Collide61082 and Collide59046 .* same id 211481793"):
        TypeRegistry(collide)
    schemas = [avro.schema_of(cls) for cls in collide]
    registry = TypeRegistry([Flat])
    registry.add(Flat)  # the same again is no conflict
    registry.learn(7, schemas[0])
    with pytest.raises(SchemaConflictError, match="schema 7"):
        registry.learn(7, schemas[1])


def test_headers_follow_the_cloudevents_binding_for_kafka() -> None:
    attributes = cloudevents.Attributes(id="1", type="flat", source="/x", time_ms=1415811600123, causation_id="0")
    headers = dict(cloudevents.headers_of(attributes))
    assert headers == {
        "ce_specversion": b"1.0",
        "ce_id": b"1",
        "ce_type": b"flat",
        "ce_source": b"/x",
        "ce_time": b"2014-11-12T17:00:00.123Z",
        "content-type": b"application/avro",
        "ce_correlationid": b"1",
        "ce_causationid": b"0",
    }
    read = cloudevents.attributes_of(list(headers.items()), 1415811600123)
    assert read == msgspec.structs.replace(attributes, correlation_id="1")


def test_an_emitted_event_has_the_same_id_at_each_delivery() -> None:
    events = [cloudevents.Attributes(id=event_id, type="t", source=source) for event_id in "01" for source in "01"]
    places = [(topic, partition, offset) for topic in ("t", "u") for partition in range(2) for offset in range(3)]
    causes = {
        *(cloudevents.source_key(*place) for place in places),
        *(cloudevents.source_key(topic, 0, 1, each) for topic in ("t", "u") for each in events),
    }
    assert len(causes) == 20
    ids = {
        cloudevents.deterministic_id(function, cause, index)
        for function in "fg"
        for cause in causes
        for index in (0, 1)
    }
    assert len(ids) == 80
    assert cloudevents.source_key("t", 0, 1, events[0]) == cloudevents.source_key("t", 1, 7, events[0])
    nameless = msgspec.structs.replace(events[0], id="")
    assert cloudevents.source_key("t", 0, 1, nameless) == cloudevents.source_key("t", 0, 1)
    assert cloudevents.identity_of([("ce_id", b"1"), ("ce_source", b"/a")]) == b"/a\x001"
    assert cloudevents.identity_of([("ce_source", b"/a")]) is None


class Entry(Event, type="wire.line"):
    sku: str
    count: int = 1


class Order(Event, type="wire.order", key="order_id"):
    order_id: str
    total_cents: int


ORDER = Order(order_id="o-1", total_cents=1999)
ATTRIBUTES = cloudevents.Attributes(id="1", type="wire.order", source="/test")


def body(event: Event) -> bytes:
    return avro.codec(type(event)).encode(event, b"")


def test_the_prefix_of_an_id_is_confluents() -> None:
    message = cloudevents.encode(ORDER, ATTRIBUTES, avro.by_id(7))
    assert message.value == b"\x00\x00\x00\x00\x07" + body(ORDER)
    assert avro.HEADER not in dict(message.headers)


def test_the_prefix_of_a_guid_is_a_header() -> None:
    guid = uuid.uuid4()
    message = cloudevents.encode(ORDER, ATTRIBUTES, avro.by_guid(guid))
    assert message.value == body(ORDER)
    assert message.headers[-1] == (avro.HEADER, b"\x01" + guid.bytes)
    assert avro.read(message.value, message.headers) == (guid, 0)


def test_a_schema_header_has_priority_over_the_prefix() -> None:
    """The body may start with the same bytes as a prefix."""
    value = b"\x00\x00\x00\x00\x07rest"
    assert avro.read(value, [(avro.HEADER, b"\x00\x00\x00\x00\x09")]) == (9, 0)
    assert avro.read(value, [("other", b"x"), (avro.HEADER, None)]) == (7, 5)


def test_a_guid_may_be_a_prefix_of_the_body() -> None:
    """One byte 0x01 and the GUID, as Confluent's deserializers accept it."""
    guid = uuid.uuid4()
    assert avro.read(b"\x01" + guid.bytes + b"body", []) == (guid, 17)


@pytest.mark.parametrize("data", [b"", b"\x00\x00", b"\x01short", b"{json}"])
def test_a_value_without_a_schema_id_is_rejected(data: bytes) -> None:
    with pytest.raises(DecodeError, match="Confluent-framed"):
        avro.read(data, [])
    with pytest.raises(DecodeError, match="header __value_schema_id"):
        avro.read(b"\x00\x00\x00\x00\x07", [(avro.HEADER, data)])


def test_a_known_schema_is_found_by_its_guid() -> None:
    guid = canonical.guid(canonical.text(avro.schema_of(Order)))
    message = cloudevents.encode(ORDER, ATTRIBUTES, avro.by_guid(guid))
    assert TypeRegistry([Entry, Order]).decode(message.value, message.headers) == ORDER


def test_a_frozen_schema_is_found_by_its_guid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[__name__], "__file__", str(tmp_path / "lines.py"))
    frozen = {**avro.schema_of(Entry), "fields": avro.schema_of(Entry)["fields"][:1]}
    path = tmp_path / "schemas" / "wire.line" / "v1.avsc"
    path.parent.mkdir(parents=True)
    path.write_text(json.dumps(frozen))
    headers = [("ce_type", b"wire.line"), *avro.by_guid(canonical.guid(canonical.text(frozen))).headers]
    assert TypeRegistry([Entry]).decode(b"\x04ab", headers) == Entry(sku="ab")


def test_a_learned_schema_id_is_known() -> None:
    registry, schema, guid = TypeRegistry([Order]), avro.schema_of(Order), uuid.uuid4()
    narrow = {**schema, "fields": [schema["fields"][0], {"name": "total_cents", "type": "int"}]}
    for identifier, frame in ((7, avro.by_id(7)), (guid, avro.by_guid(guid))):
        with pytest.raises(UnknownSchemaError, match=f"schema id {identifier}") as caught:
            registry.decode_as(Order, frame.prefix + body(ORDER), frame.headers)
        assert caught.value.identifier == identifier
        registry.learn(identifier, narrow)
        assert registry.decode_as(Order, frame.prefix + body(ORDER), frame.headers) == ORDER


class Paid(Event, key="order_id", type="paid"):
    order_id: str
    card: Annotated[str, SECRET]
    notes: dict[str, list[str]] = msgspec.field(default_factory=dict)


class PlainPaid(Event, key="order_id", type="paid"):
    order_id: str
    card: str


class NewerPaid(Event, key="order_id", type="paid", version=2):
    order_id: str
    card: Annotated[str, SECRET]
    limit: Annotated[int, SECRET] = 5


class OtherPaid(Event, key="order_id", type="paid"):
    order_id: str
    card: Annotated[int, SECRET]


def test_an_encrypted_field_is_never_written_as_plaintext() -> None:
    with pytest.raises(event.PlaintextError, match="the encrypted field card") as caught:
        avro.codec(Paid).encode(Paid(order_id="1", card="4111"))
    assert "4111" not in str(caught.value)
    attributes = cloudevents.Attributes(id="1", type="paid", source="/test")
    message = cloudevents.encode(Paid(order_id="1", card=EncryptedValue(b"sealed"), notes={"a": ["b"]}), attributes)  # type: ignore[arg-type]
    read = TypeRegistry([Paid]).decode(message.value, message.headers)
    assert msgspec.to_builtins(read) == {"order_id": "1", "card": {"encrypted": "c2VhbGVk"}, "notes": {"a": ["b"]}}


def test_the_schema_marks_encrypted_fields_with_their_type() -> None:
    card = avro.schema_of(Paid)["fields"][1]
    assert card == {"name": "card", "type": {"type": "bytes", "sixfold.encrypted": "string"}}
    assert SECRET.context(Paid) == {"sixfold:event": "paid", "sixfold:topic": "paid", "purpose": "card"}


def test_a_field_cannot_change_between_encrypted_and_plaintext() -> None:
    plain, old, newer, other = (avro.schema_of(each) for each in (PlainPaid, Paid, NewerPaid, OtherPaid))
    for reader, writer in ((plain, old), (old, plain)):
        [reason] = compatibility.unreadable({**reader, "name": "Paid"}, {**writer, "name": "Paid"})
        assert reason.startswith("card is encrypted in only one of the versions")
    assert compatibility.unreadable({**newer, "name": "Paid"}, old) == []
    assert compatibility.unreadable({**other, "name": "Paid"}, old) != []


def test_a_missing_encrypted_field_has_its_default_after_decryption() -> None:
    """Its encoded value is empty, which no ciphertext is."""
    reader = TypeRegistry([NewerPaid])
    reader.learn(avro.codec(Paid).id, {**avro.schema_of(Paid), "name": "NewerPaid"})
    value = avro.codec(Paid).encode(Paid(order_id="1", card=EncryptedValue(b"x")))  # type: ignore[arg-type]
    found = reader.decode_as(NewerPaid, value)
    assert isinstance(found, NewerPaid)
    assert msgspec.to_builtins([found.card, found.limit]) == [{"encrypted": "eA=="}, {"encrypted": ""}]
