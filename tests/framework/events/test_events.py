"""Encoding of events: classes, CloudEvents, schema ids and encrypted fields."""

from __future__ import annotations

import contextlib
import datetime
import enum
import itertools
import json
import sys
from decimal import Decimal
from pathlib import Path
from types import GenericAlias
from typing import Annotated, Any, Literal
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sixfold_events import DecodeError, EncryptedValue, Event, EventDefinitionError, Field
from sixfold_events.classes import event
from sixfold_events.formats import avro, canonical, compatibility
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import SchemaConflictError, TypeRegistry


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Line(msgspec.Struct, frozen=True):
    at: datetime.datetime
    mark: bytes = b"\x00\xff"


Money = Annotated[Decimal, Field(precision=4, scale=2)]


class Price(msgspec.Struct, frozen=True, rename="upper"):
    net: Annotated[Money | None, Field(aliases=("amount",))]


class Order(Event, type="wire.order", key="order_id"):
    order_id: str
    total_cents: int = 1


def make_event_class(hint: Any, *default: Any, **options: Any) -> Any:
    """A class with one field."""
    body = {"__annotations__": {"odd": hint}, "__module__": __name__, **({"odd": default[0]} if default else {})}
    return type("Odd", (Event,), body, **options)


def test_a_decimal_inside_a_default_is_written_with_its_scale() -> None:
    cls = make_event_class(
        dict[str, tuple[Price, ...]],
        msgspec.field(default_factory=lambda: {"a": (Price(Decimal("0.65")),)}),
        format="json",
    )
    assert json.loads(json.dumps(avro.codec(cls).schema))["fields"][0]["default"] == {"a": [{"NET": "A"}]}


@pytest.mark.parametrize("value", [(), ("a",), ("null", "b")])
def test_an_optional_tuple_is_read_as_it_was_written(value: tuple[str, ...]) -> None:
    cls = make_event_class(tuple[str, ...] | None)
    assert avro.codec(cls).decode(avro.codec(cls).encode(cls(odd=value))) == cls(odd=value)


def test_an_alias_can_stand_inside_an_optional_type() -> None:
    cls = make_event_class(Annotated[str, RENAMED] | None, None)
    assert avro.build_schema(cls)["fields"][0].get("aliases") == ["old"]
    assert TypeRegistry([cls]).decode_as(cls, b'{"old": "a"}') == cls(odd="a")


def test_the_key_of_an_enum_is_its_value_and_none_is_no_key() -> None:
    cls = make_event_class(Colour | None, key="odd")
    assert [event.get_key(cls(odd=colour)) for colour in (Colour.RED, None)] == [b"red", None]


def test_a_named_type_can_be_used_twice() -> None:
    named_type = Annotated[Colour, Field(name="Colour")]
    cls = make_event_class(msgspec.defstruct("Pair", [("before", named_type), ("after", named_type)]))
    event = msgspec.convert({"odd": {"before": "red", "after": "blue"}}, cls)
    assert avro.codec(cls).decode(avro.codec(cls).encode(event)) == event


def test_a_key_must_be_a_field() -> None:
    with pytest.raises(EventDefinitionError, match="key='missing' is not one of its fields: odd"):
        make_event_class(str, key="missing")


SECRET = Field(encrypted=True, labels={"purpose": "card"})
RENAMED = Field(aliases=("old",))


class Card(msgspec.Struct):
    number: Annotated[str, SECRET]


@pytest.mark.parametrize(
    ("cls", "message"),
    [
        (make_event_class(complex), r"Odd\.odd"),
        (make_event_class(tuple[int, str]), "is not supported"),
        (make_event_class(enum.Enum("Number", {"ONE": 1, "TWO": 2})), r"must be text, found \[1, 2\]"),
        (make_event_class(Literal["a", 1]), "must be text"),
        (make_event_class(Decimal), r"Annotated\[Decimal, Field\(precision=12, scale=2\)\]"),
        (make_event_class(Annotated[bytes, Field(size=2)]), "name of the Avro type"),
        (make_event_class(datetime.datetime, datetime.datetime(2014, 11, 12)), "has no time zone"),  # noqa: DTZ001
        (
            make_event_class(float, float("nan")),
            "nan cannot be written in a schema",
        ),  # Avro's Java library could not parse it
        (make_event_class(GenericAlias(list, (Card,))), "only top-level fields of an event"),
        (make_event_class(Annotated[str, SECRET], key="odd"), "key is never encrypted"),
        (make_event_class(Annotated[str, Field(encrypted=True, labels={"sixfold:topic": "x"})]), "none starting"),
        (make_event_class(Annotated[str, Field(encrypted=True, aliases=("old",))]), "cannot be renamed"),
        (make_event_class(Annotated[list[Annotated[str, RENAMED]], SECRET]), "cannot be renamed"),
    ],
)
def test_a_field_that_avro_cannot_hold_is_rejected_with_the_fix(cls: type[Event], message: str) -> None:
    """At the first use of the class. So is an encrypted field that would leak."""
    with pytest.raises(EventDefinitionError, match=message):
        avro.codec(cls)


@given(st.binary(max_size=60))
def test_invalid_bytes_raise_only_decode_errors(data: bytes) -> None:
    for value in (data, avro.codec(Order).prefix + data):
        with contextlib.suppress(DecodeError):
            TypeRegistry([Order]).decode_as(Order, value)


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
        TypeRegistry([Order]).decode_as(Order, value)
    with pytest.raises(DecodeError, match=r"unknown event type 'nope'; expected one of wire\.order"):
        TypeRegistry([Order]).decode(value, [("ce_type", b"nope")])


def test_invalid_json_of_an_unknown_type_raises_only_decode_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    headers = [("content-type", b"application/cloudevents+json")]
    template = b'{"specversion": "1.0", "id": "1", "type": "t", "source": "/", "data": %b}'
    for value, record_headers in (
        (template % b"1e999", headers),
        (template % b'"\xe9"', headers),
        (b'{"\xe9": "\xe9"}', []),
    ):
        with pytest.raises(DecodeError):
            TypeRegistry().decode_any(value, record_headers)
    monkeypatch.setattr(msgspec.json, "decode", mock.Mock(side_effect=RecursionError))
    with pytest.raises(DecodeError, match="not a CloudEvent"):
        cloudevents.parse_structured(b"{}", headers)


def test_two_schemas_with_the_same_id_are_a_conflict() -> None:
    """An id has 31 bits, so this can happen; these two names are an example."""
    collide: list[type[Event]] = [
        type(name, (Event,), {"__annotations__": {"id": str}, "__module__": __name__}, key="id")
        for name in ("Collide59046", "Collide61082")
    ]
    assert avro.codec(collide[0]).id == avro.codec(collide[1]).id
    with pytest.raises(SchemaConflictError, match=r"Collide61082 and Collide59046 .* same id 211481793"):
        TypeRegistry(collide)
    schemas = [avro.build_schema(cls) for cls in collide]
    registry = TypeRegistry([Order])
    registry.add(Order)  # the same again is no conflict
    registry.add_schema(7, schemas[0])
    with pytest.raises(SchemaConflictError, match="schema 7"):
        registry.add_schema(7, schemas[1])


def test_headers_follow_the_cloudevents_binding_for_kafka() -> None:
    attributes = cloudevents.Attributes(id="1", type="flat", source="/x", time_ms=1415811600123, causation_id="0")
    headers = dict(cloudevents.to_headers(attributes))
    assert headers == {
        "ce_specversion": b"1.0",
        "ce_id": b"1",
        "ce_type": b"flat",
        "ce_source": b"/x",
        "ce_time": b"2014-11-12T17:00:00.123000Z",
        "content-type": b"application/avro",
        "ce_correlationid": b"1",
        "ce_causationid": b"0",
    }
    read = cloudevents.parse_attributes(list(headers.items()), 1415811600123)
    assert read == msgspec.structs.replace(attributes, correlation_id="1")


def test_an_emitted_event_has_the_same_id_at_each_delivery() -> None:
    events = [cloudevents.Attributes(id=event_id, type="t", source=source) for event_id in "01" for source in "01"]
    positions = [(topic, partition, offset) for topic in ("t", "u") for partition in range(2) for offset in range(3)]
    causes = {
        *(cloudevents.build_source_key(*position) for position in positions),
        *(cloudevents.build_source_key(topic, 0, 1, attributes) for topic in ("t", "u") for attributes in events),
    }
    assert len(causes) == 20
    assert cloudevents.build_source_key("t", 0, 1, timestamp_ms=5) not in causes  # the offset was used again
    ids = {cloudevents.derive_event_id(*arguments) for arguments in itertools.product("fg", causes, (0, 1))}
    assert len(ids) == 80
    assert cloudevents.build_source_key("t", 0, 1, events[0]) == cloudevents.build_source_key("t", 1, 7, events[0])
    nameless = msgspec.structs.replace(events[0], id="")
    assert cloudevents.build_source_key("t", 0, 1, nameless) == cloudevents.build_source_key("t", 0, 1)
    assert cloudevents.get_identity([("ce_id", b"1"), ("ce_source", b"/a")]) == b"/a\x001"
    assert cloudevents.get_identity([("ce_source", b"/a")]) is None


ORDER = Order(order_id="o-1", total_cents=1999)
BODY = avro.codec(Order).encode(ORDER, b"")
GUID = canonical.compute_guid(canonical.to_text(avro.build_schema(Order)))
ATTRIBUTES = cloudevents.Attributes(id="1", type="wire.order", source="/test")


@pytest.mark.parametrize(
    ("frame", "prefix", "header"),
    [
        (avro.build_id_prefix(7), b"\x00\x00\x00\x00\x07", None),
        (avro.build_guid_prefix(GUID), b"", b"\x01" + GUID.bytes),
    ],
)
def test_a_schema_is_named_as_confluent_does(frame: Any, prefix: bytes, header: bytes | None) -> None:
    message = cloudevents.encode(ORDER, ATTRIBUTES, frame)
    assert (message.value, dict(message.headers).get(avro.HEADER)) == (prefix + BODY, header)


def test_a_schema_is_read_from_the_header_or_else_from_the_prefix() -> None:
    """The body may start with the same bytes as a prefix."""
    value = b"\x00\x00\x00\x00\x07rest"
    assert avro.read_schema_id(value, [(avro.HEADER, b"\x00\x00\x00\x00\x09")]) == (9, 0)
    assert avro.read_schema_id(value, [("other", b"x"), (avro.HEADER, None)]) == (7, 5)
    assert avro.read_schema_id(b"\x01" + GUID.bytes + b"body", []) == (GUID, 17)


@pytest.mark.parametrize("data", [b"", b"\x00\x00", b"\x01short", b"{json}"])
def test_a_value_without_a_schema_id_is_rejected(data: bytes) -> None:
    with pytest.raises(DecodeError, match="Confluent-framed"):
        avro.read_schema_id(data, [])
    with pytest.raises(DecodeError, match="header __value_schema_id"):
        avro.read_schema_id(b"\x00\x00\x00\x00\x07", [(avro.HEADER, data)])


def test_a_current_or_frozen_schema_is_found_by_its_guid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[__name__], "__file__", str(tmp_path / "orders.py"))
    frozen = {**avro.build_schema(Order), "fields": avro.build_schema(Order)["fields"][:1]}
    path = tmp_path / "schemas" / "wire.order" / "v1.avsc"
    path.parent.mkdir(parents=True)
    path.write_text(json.dumps(frozen))
    for guid, body, expected in (
        (GUID, BODY, ORDER),
        (canonical.compute_guid(canonical.to_text(frozen)), b"\x04ab", Order(order_id="ab")),
    ):
        headers = [("ce_type", b"wire.order"), *avro.build_guid_prefix(guid).headers]
        assert TypeRegistry([Order]).decode(body, headers) == expected


class Paid(Event, key="order_id", type="paid"):
    order_id: str
    card: Annotated[str, SECRET]
    notes: dict[str, list[str]] = msgspec.field(default_factory=dict)


class NewerPaid(Event, key="order_id", type="paid", version=2):
    order_id: str
    card: Annotated[str, SECRET]
    limit: Annotated[int, SECRET] = 5


def test_an_encrypted_field_is_never_written_as_plaintext() -> None:
    with pytest.raises(event.PlaintextError, match="the encrypted field card") as caught:
        avro.codec(Paid).encode(Paid(order_id="1", card="4111"))
    assert "4111" not in str(caught.value)
    attributes = cloudevents.Attributes(id="1", type="paid", source="/test")
    message = cloudevents.encode(Paid(order_id="1", card=EncryptedValue(b"sealed"), notes={"a": ["b"]}), attributes)  # type: ignore[arg-type]
    read = TypeRegistry([Paid]).decode(message.value, message.headers)
    assert msgspec.to_builtins(read) == {"order_id": "1", "card": {"encrypted": "c2VhbGVk"}, "notes": {"a": ["b"]}}


def test_the_schema_marks_encrypted_fields_with_their_type() -> None:
    card = avro.build_schema(Paid)["fields"][1]
    assert card == {"name": "card", "type": {"type": "bytes", "sixfold.encrypted": "string"}}
    assert SECRET.context(Paid) == {"sixfold:event": "paid", "sixfold:topic": "paid", "purpose": "card"}


def test_a_field_cannot_change_between_encrypted_and_plaintext() -> None:
    plain, secret, other = (
        avro.build_schema(make_event_class(hint)) for hint in (str, Annotated[str, SECRET], Annotated[int, SECRET])
    )
    for reader, writer in ((plain, secret), (secret, plain)):
        [reason] = compatibility.explain_incompatibilities(reader, writer)
        assert reason.startswith("odd is encrypted in only one of the versions")
    assert (
        compatibility.explain_incompatibilities(
            {**avro.build_schema(NewerPaid), "name": "Paid"}, avro.build_schema(Paid)
        )
        == []
    )
    assert compatibility.explain_incompatibilities(other, secret) != []


def test_a_missing_encrypted_field_has_its_default_after_decryption() -> None:
    """Its encoded value is empty, which no ciphertext is."""
    reader = TypeRegistry([NewerPaid])
    reader.add_schema(avro.codec(Paid).id, {**avro.build_schema(Paid), "name": "NewerPaid"})
    value = avro.codec(Paid).encode(Paid(order_id="1", card=EncryptedValue(b"x")))  # type: ignore[arg-type]
    decoded = reader.decode_as(NewerPaid, value)
    assert isinstance(decoded, NewerPaid)
    assert msgspec.to_builtins([decoded.card, decoded.limit]) == [{"encrypted": "eA=="}, {"encrypted": ""}]


@pytest.mark.parametrize(
    ("ce_time", "timestamp_ms", "microsecond"),
    [
        (b"2014-11-12T17:00:00.123456Z", 1415811600123, 456),
        (b"2014-11-12T17:00:00.123456789+00:00", 1415811600123, 456),
        (b"2014-11-12T17:00:00.1234Z", 1415811600123, 400),
        (b"2014-11-12T17:00:00.123Z", 1415811600123, 0),
        (b"2014-11-12T17:00:00.123456Z", 1415811600124, 0),
        (b"2014-11-12T17:00:00.123456+01:00", 1415811600123, 0),
        (b"2014-11-12T17:00:00.123-45Z", 1415811600123, 0),
        (b"\xff", -1, 0),
        (b"", 2**63 - 1, 0),
        (None, 0, 0),
    ],
)
def test_ce_time_only_refines_the_timestamp(ce_time: bytes | None, timestamp_ms: int, microsecond: int) -> None:
    assert cloudevents.get_time_us([("ce_time", ce_time)], timestamp_ms) == timestamp_ms * 1000 + microsecond


class Timed(Event, topic="test.timed"):
    at: datetime.datetime | None = None
    history: dict[str, list[datetime.datetime]] = {}  # noqa: RUF012 (msgspec copies it)
    opens: datetime.time | None = None


class Lined(Event, topic="test.lined"):
    lines: tuple[Line, ...]


NAIVE = datetime.datetime(2024, 1, 1)  # noqa: DTZ001


@pytest.mark.parametrize(
    ("timed", "message"),
    [
        (Timed(at=NAIVE), r"has no time zone.*`\$\.at`"),
        (Timed(history={"ada": [NAIVE]}), r"has no time zone.*`\$\.history\.ada\[0\]`"),
        (Lined(lines=(Line(at=NAIVE),)), r"has no time zone.*`\$\.lines\[0\]\.at`"),
        (Timed(opens=datetime.time(9, tzinfo=datetime.UTC)), r"has a time zone.*`\$\.opens`"),
    ],
)
def test_a_time_that_avro_would_change_is_rejected(timed: Event, message: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=message):
        avro.codec(type(timed)).encode(timed)
