"""JSON, CloudEvents and Protobuf of other languages give the same values in each kind of class, and on each path."""

from __future__ import annotations

import base64
import dataclasses
import datetime
import json
import types
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict

import msgspec
import pydantic
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, duration_pb2, message_factory, timestamp_pb2, wrappers_pb2

from sixfold import Event, event_type, function
from sixfold.bus import Record
from sixfold.cli import output as cli_output
from sixfold.gateway import events_api
from sixfold.operations.replay import invoke
from sixfold.process import Process
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import DecodeError
from sixfold_events.formats import json_format, protobuf_format
from sixfold_events.records import cloudevents, originals, plain, plain_encoding
from sixfold_events.records.type_registry import TypeRegistry

END_OF_MARCH = datetime.datetime(2026, 3, 31, 23, 59, 59, 999999, datetime.UTC)
NANOSECONDS = '"2026-03-31T23:59:59.999999999Z"'
ATTRIBUTES = '"specversion":"1.0","id":"1","source":"/shop","type":"sample"'
STRUCTURED = [("content-type", b"application/cloudevents+json")]
PROCESS = Process(name="invoke", data_dir=Path(), registry=TypeRegistry())
GLUE = b"\3\0" + bytes(range(128, 144))


class Rejected(NamedTuple):
    reason: str


def define(kind: str, hint: Any, default: Callable[[], Any], **options: Any) -> Any:
    """Returns a class with the optional field `value`. With `options`, it is an event class."""
    if kind == "TypedDict":
        return types.new_class("Sample", (TypedDict,), {}, _fill({"value": NotRequired[hint]}))
    if kind == "Struct":
        field = msgspec.field(default_factory=default)
        return types.new_class(
            "Sample", (Event if options else msgspec.Struct,), options, _fill({"value": hint}, value=field)
        )
    if kind == "dataclass":
        cls = dataclasses.make_dataclass("Sample", [("value", hint, dataclasses.field(default_factory=default))])
    else:
        cls = pydantic.create_model("Sample", value=(hint, pydantic.Field(default_factory=default)))
    return event_type(**options)(cls) if options else cls


def _fill(hints: dict[str, Any], **defaults: Any) -> Callable[[dict[str, Any]], None]:
    return lambda namespace: namespace.update(defaults, __annotations__=hints, __module__=__name__)


def declare(cls: Any) -> Any:
    async def handle(event: Any) -> None: ...

    handle.__annotations__["event"] = cls
    return function(on=cls if hasattr(cls, "__event__") else "sample")(handle)


def decode(cls: Any, value: bytes, headers: Any = (), registry: TypeRegistry | None = None) -> Any:
    """Decodes a record as a worker does, after it has found no Protobuf schema with the id 7."""
    registry = registry or TypeRegistry()
    registry.protobuf_names["sample-value", 7] = {}
    decoder = create_decoder(declare(cls), registry)
    return plain.get_value(decoder.decode(Record("sample", 0, 0, 0, None, value, list(headers))))


def wrap(text: str) -> bytes:
    return f'{{{ATTRIBUTES},"data":{text}}}'.encode()


def wrap_base64(data: bytes) -> bytes:
    return f'{{{ATTRIBUTES},"data_base64":"{base64.b64encode(data).decode()}"}}'.encode()


RECORDS: dict[str, Callable[[Any, str], Any]] = {
    "json": lambda cls, text: decode(cls, text.encode()),
    "structured": lambda cls, text: decode(cls, wrap(text), STRUCTURED),
    "no header": lambda cls, text: decode(cls, wrap(text)),
    "base64": lambda cls, text: decode(cls, wrap_base64(text.encode()), STRUCTURED),
}
INPUTS: dict[str, Callable[[Any, str], Any]] = {
    "publish": json_format.decode,
    "invoke": lambda cls, text: invoke.read_event(declare(cls), text, process=PROCESS)[0],
    "gateway": lambda cls, text: events_api.decode_data(
        events_api._parse_structured_mode(wrap(text)), cls, TypeRegistry()
    ),
}
KINDS = ["Struct", "dataclass", "pydantic", "TypedDict"]


def read_everywhere(kind: str, hint: Any, text: str, *, has_inputs: bool = True) -> dict[str, Any]:
    """Returns the field `value`, or the error, by path."""
    untyped = define(kind, hint, list)
    paths = {f"plain, {name}": (read, untyped) for name, read in RECORDS.items()}
    if kind != "TypedDict":
        typed = define(kind, hint, list, format="json")
        paths |= {name: (read, typed) for name, read in (RECORDS | INPUTS if has_inputs else RECORDS).items()}
    results = {}
    for name, (read, cls) in paths.items():
        try:
            event = read(cls, text)
            results[name] = event.get("value", []) if isinstance(event, dict) else event.value
        except DecodeError as error:
            results[name] = error
    return results


VALUES: list[tuple[Any, str, Any]] = [
    (datetime.datetime, NANOSECONDS, END_OF_MARCH),
    (datetime.datetime | None, '"2026-04-01T01:59:59.9999999+02:00"', END_OF_MARCH),
    (datetime.datetime, '"9999-12-31T23:59:59.9999999Z"', datetime.datetime.max.replace(tzinfo=datetime.UTC)),
    (datetime.datetime, '"0001-01-01T00:00:00Z"', datetime.datetime.min.replace(tzinfo=datetime.UTC)),
    (dict[str, list[datetime.datetime]], f'{{"a":[{NANOSECONDS}]}}', {"a": [END_OF_MARCH]}),
    (tuple[str, datetime.datetime], f"[{NANOSECONDS},{NANOSECONDS}]", (NANOSECONDS.strip('"'), END_OF_MARCH)),
    (datetime.time, '"23:59:59.999999999"', datetime.time.max),
    (datetime.timedelta, '"PT0.999999999S"', datetime.timedelta(microseconds=999999)),
    (datetime.timedelta, '"-1.500000999s"', datetime.timedelta(seconds=-1.5)),
    (Decimal, "12345678901234567.891", Decimal("12345678901234567.891")),
    (Decimal, "0.1234567890123456789", Decimal("0.1234567890123456789")),
    (Decimal, '"12345.67"', Decimal("12345.67")),
    (Decimal | int, "1.123456789012345678", Decimal("1.123456789012345678")),
    (Decimal | float, "1.123456789012345679", Decimal("1.123456789012345679")),
    (Decimal | float, "9007199254740995", Decimal(9007199254740995)),
    (Decimal, "123456789012345678e-3", Decimal("123456789012345.678")),
    (float | str, "9007199254740997", Rejected("value: a float would round this integer")),
    (float, "5", 5.0),
    (float, "0.30000000000000004", 0.1 + 0.2),
    (float, "12345678901234567000", 1.2345678901234567e19),
    (float, "9007199254740993", Rejected("value: a float would round this integer; declare the field as int")),
    (int, "18446744073709551615", 2**64 - 1),
    (int, '"-9223372036854775808"', -(2**63)),
    (int, "5.5", Rejected("; if it can have a fraction, declare it as float")),
    (int | str, '"250"', "250"),
    (list[str], "null", []),
    (list[str] | None, "null", None),
    (
        list[list[str]],
        "[null]",
        Rejected('value[0]: expected array, got null; give the field a default, or add "| None"'),
    ),
    (dict[str, Any], '{"a":1.5,"b":null}', {"a": 1.5, "b": None}),
]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("hint", "text", "expected"), VALUES, ids=[text for _, text, _ in VALUES])
def test_a_value_is_unchanged_or_rejected(kind: str, hint: Any, text: str, expected: Any) -> None:
    for path, result in read_everywhere(kind, hint, f'{{"value":{text}}}').items():
        if isinstance(expected, Rejected):
            assert expected.reason in str(result), path
        else:
            assert (result, type(result)) == (expected, type(expected)), path


@pytest.mark.parametrize("kind", KINDS)
def test_an_object_without_a_known_field_is_rejected_with_its_names(kind: str) -> None:
    for path, result in read_everywhere(
        kind, list[int], '{"values":1,"after":{"value":[1]}}', has_inputs=False
    ).items():
        assert "found only unknown fields: 'values', 'after'" in str(result), path
    assert all(result == [] for result in read_everywhere(kind, list[int], "{}").values())
    newer = read_everywhere(kind, list[int], '{"new":1,"value":[1]}', has_inputs=False)
    assert all(result == [1] for result in newer.values())


class Started(msgspec.Struct, tag=True):
    at: datetime.datetime


class Noted(msgspec.Struct, tag=True):
    at: str


@dataclasses.dataclass
class Page[T]:
    items: list[T]


def test_times_are_truncated_in_unions_and_generic_classes() -> None:
    text = f'{{"items":[{{"type":"Noted","at":{NANOSECONDS}}},{{"type":"Started","at":{NANOSECONDS}}}]}}'
    assert decode(Page[Started | Noted], text.encode()).items == [Noted(NANOSECONDS.strip('"')), Started(END_OF_MARCH)]


class Card(pydantic.BaseModel):
    kind: Literal["card"]
    amount: Decimal


class Bank(pydantic.BaseModel):
    kind: Literal["bank"]
    amount: Decimal


class Estimate(pydantic.BaseModel):
    kind: Literal["estimate"]
    amount: pydantic.StrictFloat


class Cash(pydantic.BaseModel):
    amount: Decimal


@pytest.mark.parametrize(
    "hint",
    [Bank | Card, Annotated[Estimate | Card, pydantic.Field(discriminator="kind")], Cash | Card | None],
)
def test_a_decimal_keeps_its_digits_in_a_union_of_models(hint: Any) -> None:
    card = Card(kind="card", amount=Decimal("1.123456789012345678"))
    text = '{"kind":"card","amount":1.123456789012345678}'
    assert decode(define("pydantic", hint, list), f'{{"value":{text}}}'.encode()).value == card
    nested = decode(define("pydantic", dict[str, list[hint]], dict), f'{{"value":{{"a":[{text}]}}}}'.encode())
    assert nested.value == {"a": [card]}


def test_a_float_stays_a_number_in_a_union_of_models() -> None:
    cls = define("pydantic", Card | Estimate, list)
    assert decode(cls, b'{"value":{"kind":"estimate","amount":0.10000000000000001}}').value.amount == 0.1


@pytest.mark.parametrize("part", [float("nan"), [1.5, float("inf")], {"a": [{"b": float("nan")}]}])
def test_a_dict_with_a_number_that_json_lacks_is_not_written(part: Any) -> None:
    with pytest.raises(DecodeError, match="expected a finite number"):
        plain_encoding.encode({"id": 1, "others": [None], "part": part})


def test_a_float_beside_nanoseconds_is_not_rounded() -> None:
    cls = msgspec.defstruct("Sample", [("at", datetime.datetime | None), ("rate", float | None)])
    assert decode(cls, f'{{"at":{NANOSECONDS},"rate":1.5}}'.encode()) == cls(END_OF_MARCH, 1.5)
    with pytest.raises(DecodeError, match="rate: a float would round this integer"):
        decode(cls, f'{{"at":{NANOSECONDS},"rate":9007199254740993}}'.encode())


def test_a_text_beside_a_time_keeps_its_digits() -> None:
    cls = msgspec.defstruct("Sample", [("at", datetime.datetime), ("text", str), ("rate", Decimal)])
    event = decode(cls, f'{{"at":{NANOSECONDS},"text":{NANOSECONDS},"rate":1.10}}'.encode())
    assert (event.at, event.text, str(event.rate)) == (END_OF_MARCH, NANOSECONDS.strip('"'), "1.10")


def test_the_rules_of_a_pydantic_model_come_first() -> None:
    class Strict(pydantic.BaseModel):
        count: pydantic.StrictInt | None = None

    class Nested(pydantic.BaseModel):
        count: int = pydantic.Field(0, validation_alias=pydantic.AliasPath("totals", "count"))

    with pytest.raises(DecodeError, match="field count: input should be a valid integer"):
        decode(Strict, b'{"count":"1"}')
    assert decode(Nested, b'{"totals":{"count":1}}').count == 1


def test_a_class_with_specversion_gets_the_whole_cloudevent() -> None:
    class Whole(Event, topic="sample", format="json"):
        specversion: str
        data: dict[str, int]

    assert decode(Whole, wrap('{"a":1}')) == Whole(specversion="1.0", data={"a": 1})
    assert decode(dict, wrap("1"))["data"] == 1


def test_a_cloudevent_without_its_header_has_its_type_and_id() -> None:
    cls = define("Struct", int, int, format="json")
    assert cloudevents.get_identity([], wrap("{}")) == b"/shop\x001"
    with pytest.raises(DecodeError, match="found the unknown type 'other'"):
        decode(cls, wrap('{"value":1}').replace(b"sample", b"other"))
    with pytest.raises(DecodeError, match="expected a CloudEvent with data or data_base64, found neither"):
        decode(cls, f"{{{ATTRIBUTES}}}".encode())


def define_message(name: str, **fields: Any) -> Any:
    """Returns the class of a message, the first of its file. A field has a scalar's name, or a descriptor."""
    pool = descriptor_pool.DescriptorPool()
    file = descriptor_pb2.FileDescriptorProto(name="sample.proto", syntax="proto3")
    message = file.message_type.add(name=name)
    for module in (duration_pb2, timestamp_pb2, wrappers_pb2):
        file.dependency.append(pool.AddSerializedFile(module.DESCRIPTOR.serialized_pb).name)
    for number, (field, kind) in enumerate(fields.items(), 1):
        if isinstance(kind, str):
            message.field.add(name=field, number=number, type=f"TYPE_{kind.upper()}")
        elif isinstance(kind, list):
            file.enum_type.add(
                name="Status", value=[{"name": item, "number": index} for index, item in enumerate(kind)]
            )
            message.field.add(name=field, number=number, type_name=".Status")
        else:
            message.field.add(name=field, number=number, type_name=f".{kind.DESCRIPTOR.full_name}")
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(name))


@pytest.mark.parametrize(
    ("kind", "value", "hint", "expected"),
    [
        (timestamp_pb2.Timestamp, {"seconds": 1775001599, "nanos": 999999999}, datetime.datetime, END_OF_MARCH),
        (
            duration_pb2.Duration,
            {"seconds": -1, "nanos": -500000999},
            datetime.timedelta,
            datetime.timedelta(seconds=-1.5),
        ),
        (duration_pb2.Duration, {"nanos": 1}, str, "0.000000001s"),
        ("string", NANOSECONDS.strip('"'), datetime.datetime, END_OF_MARCH),
        ("float", 0.1, float, 0.10000000149011612),
        ("bytes", b"\xff", bytes, b"\xff"),
        ("bytes", b"\xff", str, Rejected("field value: is not a valid value")),
        ("uint64", 2**64 - 1, int, 2**64 - 1),
        ("int64", 2**53 + 1, float, Rejected("field value: a float would round this integer")),
    ],
)
def test_a_protobuf_value_is_unchanged_or_rejected(kind: Any, value: Any, hint: Any, expected: Any) -> None:
    message = define_message("Sample", value=kind)
    cls = define("Struct", hint, list, format=message)
    data = message(value=value).SerializeToString()
    if isinstance(expected, Rejected):
        with pytest.raises(DecodeError, match=expected.reason):
            decode(cls, data)
        return
    for record in (data, b"\0\0\0\0\7\0" + data, b"\0\0\0\0\7" + data, wrap_base64(data)):
        assert decode(cls, record).value == expected
    assert decode(cls, protobuf_format.codec(cls).encode(cls(value=expected))).value == expected


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [("string", "abcd", b"abcd"), ("bytes", "é".encode(), "é"), (wrappers_pb2.StringValue, {"value": "abcd"}, b"abcd")],
)
def test_text_and_bytes_of_protobuf_are_not_base64(kind: Any, value: Any, expected: Any) -> None:
    message = define_message("Sample", value=kind)
    cls = define("Struct", type(expected), list, format=message)
    event = decode(cls, message(value=value).SerializeToString())
    assert event.value == expected
    with pytest.raises(DecodeError, match="declare each string as str, and each bytes as bytes"):
        protobuf_format.codec(cls).encode(event)


@dataclasses.dataclass
class Span:
    seconds: int
    nanos: int = 7


def test_a_dataclass_in_a_protobuf_event_gets_the_values_of_its_message() -> None:
    message = define_message("Sample", value=duration_pb2.Duration)
    cls = define("Struct", Span, list, format=message)
    assert decode(cls, message(value={"seconds": 2}).SerializeToString()).value == Span(2, 0)


def test_a_message_of_another_file_is_rejected_also_with_a_schema_id() -> None:
    cls = define("Struct", str, str, format=define_message("Sample", value="string"))
    with pytest.raises(DecodeError, match="found only unknown fields"):
        decode(cls, b"\0\0\0\0\7\0\x10\1")


@pytest.mark.parametrize(
    "event_format", [None, "avro", "json", "connect-json", define_message("Sample", value="string")]
)
def test_the_format_of_glue_is_named(event_format: Any) -> None:
    cls = define("Struct", str, str, **({"format": event_format} if event_format else {}))
    with pytest.raises(DecodeError, match="AWS Glue Schema Registry, which is not supported"):
        decode(cls, GLUE + b'{"value":"a"}')


class Price(msgspec.Struct):
    cents: int
    currency: str = "EUR"


@dataclasses.dataclass(slots=True)
class SlotsPrice:
    cents: int
    currency: str = "EUR"


@dataclasses.dataclass
class Basket:
    prices: list[Price]
    tags: list[str] = dataclasses.field(default_factory=list)


class FrozenPrice(msgspec.Struct, frozen=True):
    cents: int
    currency: str = "EUR"


def forward(cls: Any, source: bytes, change: Callable[[Any], object]) -> bytes:
    model = decode(cls, source)
    read = originals.collect(model, source)
    change(model)
    return plain_encoding.encode(model, plain.PlainEvent(model, source), read) or b""


@pytest.mark.parametrize("cls", [Price, SlotsPrice])
def test_an_assigned_default_is_forwarded(cls: Any) -> None:
    output = forward(cls, b'{"cents":1,"rate":0.1234567890123456789}', lambda price: setattr(price, "currency", "EUR"))
    assert output == b'{"cents":1,"rate":0.1234567890123456789,"currency":"EUR"}'


def test_assigned_defaults_are_forwarded_at_any_depth() -> None:
    def change(basket: Basket) -> None:
        basket.tags = []
        basket.prices[0].currency = "EUR"

    output = forward(Basket, b'{"prices":[{"cents":1}]}', change)
    assert json.loads(output) == {"prices": [{"cents": 1, "currency": "EUR"}], "tags": []}


@pytest.mark.parametrize(
    ("cls", "source"), [(FrozenPrice, b'{"cents": 1}'), (Price, b'{"cents": 1, "currency": "EUR"}')]
)
def test_a_record_is_copied_if_no_default_can_have_been_assigned(cls: Any, source: bytes) -> None:
    assert forward(cls, source, lambda _: None) == source


@pytest.mark.parametrize(("cls", "source"), [(dict, b'{"amt": 12345678901234567.891}'), (list, b"[1.10, 1e2]")])
def test_an_unchanged_dict_or_list_is_forwarded_as_its_record(cls: Any, source: bytes) -> None:
    assert forward(cls, source, lambda _: None) == source


def test_a_change_to_an_equal_value_is_forwarded() -> None:
    assert forward(dict, b'{"paid": 1}', lambda data: data.update(paid=True)) == b'{"paid":true}'


def test_tail_shows_the_numbers_of_the_record() -> None:
    def show(value: bytes, *classes: Any) -> str:
        return cli_output.record_to_text(Record("sample", 0, 0, 0, None, value, []), TypeRegistry(classes)).plain

    text = '{"amt":[12345678901234567.891,0.5]}'
    assert show(text.encode()).endswith(text)
    assert show(wrap(text)).endswith(text)
    message = define_message("Sample", value="double")
    cls = define("Struct", float, float, format=message, topic="sample")
    for name in ("NaN", "Infinity", "-Infinity"):
        assert show(message(value=float(name)).SerializeToString(), cls).endswith(f'{{"value":"{name}"}}')
