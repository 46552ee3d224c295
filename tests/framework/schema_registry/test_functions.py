"""Schemas of a registry in functions, and logical types."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import decimal
import io
import json
import os
import types
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import fastavro
import msgspec
import pytest
from confluent_kafka.schema_registry import (
    SchemaRegistryClient,
    dual_schema_id_deserializer,
    header_schema_id_serializer,
)
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext
from tests.cloud.schema_registry import local_server
from tests.framework.cli.commands import Sixfold
from tests.framework.schema_registry.stub_server import StubResponse, serve_responses
from tests.support import brokers, buses, orders_pb2
from tests.support.waiting import deliver

from sixfold import Batch, BatchContext, Context, Event, Publisher, Retry, Tombstone, function
from sixfold.bus import NewRecord, Record
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.schema_registry import IncompatibleError, NotRegisteredError, RegistryError, resolver
from sixfold.schema_registry.resolver import SchemaResolver, open_schemas
from sixfold.schema_registry.settings import from_environment
from sixfold.testing import Harness
from sixfold_events import DecodeError
from sixfold_events.formats import avro, canonical
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import ScheduleFired

RETRY = Retry(attempts_max=100, backoff_s=0.01, backoff_max_s=0.05)


class Placed(Event, type="registry.placed", key="order_id"):
    order_id: str
    note: str = ""


class Accepted(Event, type="registry.accepted", key="order_id"):
    order_id: str


def build_emitting_function(result: Any, name: str, **options: Any) -> AnyFunction:
    @function(on=Placed, emits=result, name=name, **options)
    async def handle(order: Placed, ctx: Context) -> None:
        ctx.emit(result(order_id=order.order_id))

    return handle


one = build_emitting_function(Accepted, "registry-one", retry=RETRY)
some = build_emitting_function(Accepted, "registry-some", filter={"value": {"order_id": ["o-1"]}})


@function(
    on=Placed,
    emits=[Accepted],
    name="registry-many",
    retry=RETRY,
    batch=Batch(size=10, window_s=0),
    delivery="at-least-once",
)
async def many(orders: list[Placed], ctx: BatchContext) -> None:
    for event_ctx, order in zip(ctx, orders, strict=True):
        event_ctx.emit(Accepted(order_id=order.order_id))


FOREIGN: dict[str, Any] = {
    "type": "record",
    "name": "Placed",
    "fields": [{"name": "order_id", "type": "string"}, {"name": "colour", "type": "string"}],
}


RECORD = NewRecord(
    "registry.placed", avro.build_id_prefix(7).prefix + b"\x06o-1\x06red", headers=[("ce_type", b"registry.placed")]
)
"""Written with `FOREIGN`."""


@pytest.fixture
async def registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[local_server.RunningRegistry]:
    async with local_server.serve_registry(buses.BusLocation("embedded:", tmp_path)) as served:
        monkeypatch.setenv("SIXFOLD_REGISTRY_URL", served.url)
        monkeypatch.setenv("SIXFOLD_REGISTRY_TOKEN", served.token)
        yield served


@pytest.fixture
def confluent(registry: local_server.RunningRegistry) -> Iterator[Any]:
    """Confluent's client of that registry."""
    with SchemaRegistryClient({"url": registry.url, "basic.auth.user.info": f"anyone:{registry.token}"}) as client:
        yield client


def harness(function: AnyFunction) -> Harness:
    """A harness with the system clock, because a registry does not wait for a manual one."""
    return Harness(function, clock=clocks.SystemClock(), schema_registry=from_environment(os.environ))


@pytest.mark.parametrize("function", [one, many, some], ids=lambda candidate: str(candidate.name))
async def test_a_function_reads_what_confluents_serializer_writes(confluent: Any, function: AnyFunction) -> None:
    """The schema is named by a prefix, or by a header."""
    async with harness(function) as running:
        for settings in ({}, {"schema.id.serializer": header_schema_id_serializer}):
            headers: list[Any] = [("ce_type", b"registry.placed")]
            context = SerializationContext("registry.placed", MessageField.VALUE, headers)
            write = AvroSerializer(confluent, json.dumps(FOREIGN), conf=settings)
            value = await asyncio.to_thread(write, {"order_id": "o-1", "colour": "red"}, context)
            await deliver(running, NewRecord("registry.placed", value, headers=headers))
        assert await running.emitted(Accepted) == [Accepted(order_id="o-1")] * 2
        assert await running.dead_letters(function) == []
        assert running.worker(function).counters.failures == 0


BUSY = StubResponse(503, {"error_code": 50301, "message": "no leader"})
REJECTED = StubResponse(401, {"error_code": 401, "message": "expired"})
UNKNOWN = StubResponse(404, {"error_code": 40403, "message": "Schema 7 not found"})


@pytest.mark.parametrize(
    ("function", "responses"), [(one, [BUSY] * 8 + [REJECTED]), (many, [UNKNOWN] * 2)], ids=["away", "registered late"]
)
async def test_records_wait_while_a_registry_cannot_give_their_schema(
    monkeypatch: pytest.MonkeyPatch, function: AnyFunction, responses: list[StubResponse]
) -> None:
    """One request is made for all records of a schema."""
    monkeypatch.setattr(resolver, "RETRY_DELAY_S", 0.05)
    async with serve_responses(*responses, StubResponse(200, {"schema": json.dumps(FOREIGN)})) as app:
        monkeypatch.setenv("SIXFOLD_REGISTRY_URL", app.url)
        async with harness(function) as running:
            await deliver(running, *[RECORD] * 20)
            assert await running.emitted(Accepted) == [Accepted(order_id="o-1")] * 20
            assert len(app.requests) == len(responses) + 1
            assert await running.dead_letters(function) == []
            assert running.worker(function).counters.failures == 0


async def emit_record(event: Any) -> Record:
    """The record of `event` that a function emits, after it has registered the type."""
    async with harness(build_emitting_function(event, "registry-writer")) as running:
        await (await running.process.resources.get(open_schemas)).register([event])
        await deliver(running, Placed(order_id="order-1"))  # Confluent's deserializer needs at least 6 bytes
        assert await running.emitted(event) == [event(order_id="order-1")]
        [record] = await running.records(event.__event__.topic)
        return record


@pytest.mark.parametrize("identifier", ["prefix", "header"])
async def test_emitted_events_have_the_id_of_the_registry_and_confluents_deserializer_reads_them(
    registry: local_server.RunningRegistry, confluent: Any, monkeypatch: pytest.MonkeyPatch, identifier: str
) -> None:
    monkeypatch.setenv("SIXFOLD_REGISTRY_IDENTIFIER", identifier)
    await registry.request("PUT", "/mode", {"mode": "IMPORT"})
    text = canonical.to_text(avro.build_schema(Accepted))
    import_body = {"schema": text, "id": 7, "version": 1}
    await registry.request("POST", "/subjects/registry.accepted-registry.Accepted/versions", import_body)
    await registry.request("PUT", "/mode", {"mode": "READWRITE"})
    record = await emit_record(Accepted)
    schema_ref = avro.read_schema_id(record.value or b"", record.headers)
    assert schema_ref == ((7, 5) if identifier == "prefix" else (canonical.compute_guid(text), 0))
    context = SerializationContext(record.topic, MessageField.VALUE, list(record.headers))
    assert await asyncio.to_thread(AvroDeserializer(confluent), record.value, context) == {"order_id": "order-1"}


@contextlib.asynccontextmanager
async def open_writer_process(data_dir: Path) -> AsyncIterator[tuple[Process, SchemaResolver]]:
    """A process and its schemas."""
    process = Process(name="writer", data_dir=data_dir, registry=TypeRegistry([Accepted, ScheduleFired]))
    yield process, await process.resources.get(open_schemas)
    await process.resources.close()


async def test_an_incompatible_type_is_rejected_before_any_write(
    registry: local_server.RunningRegistry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    subject = "registry.accepted-registry.Accepted"
    other = {**avro.build_schema(Accepted), "fields": [{"name": "order_id", "type": "long"}]}
    await registry.register(subject, other)
    async with open_writer_process(tmp_path) as (process, schemas):
        with pytest.raises(IncompatibleError, match=f"sixfold schemas diff registry:{subject} registry.accepted"):
            await schemas.register([Accepted])
        assert process.registry.get_schema_prefix(Accepted) is None
    monkeypatch.setenv("SIXFOLD_REGISTRY_AUTO_REGISTER", "false")
    async with open_writer_process(tmp_path) as (process, schemas):
        with pytest.raises(NotRegisteredError, match="schemas register --apply"):
            await schemas.register([Accepted])
        await registry.request("PUT", "/config", {"compatibility": "NONE"})
        registered = await registry.register(subject, avro.build_schema(Accepted))
        await schemas.register([Accepted])
        assert process.registry.get_schema_prefix(Accepted) == avro.build_id_prefix(registered["id"])


async def test_events_of_the_system_need_no_registry(registry: local_server.RunningRegistry, tmp_path: Path) -> None:
    async with open_writer_process(tmp_path) as (_, schemas):
        await schemas.register([ScheduleFired])
        assert await schemas.get_schema_prefix(ScheduleFired) is None
    assert await registry.request("GET", "/subjects") == []


async def test_a_starting_process_waits_for_its_registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SIXFOLD_REGISTRY_URL", f"http://127.0.0.1:{brokers.free_port()}")
    async with open_writer_process(tmp_path) as (process, schemas):
        announcing = asyncio.create_task(schemas.register([Accepted]))
        finished_tasks, _ = await asyncio.wait([announcing], timeout=0.5)
        assert not finished_tasks
        process.stopping.set()
        await announcing
        assert process.registry.get_schema_prefix(Accepted) is None


async def test_guids_need_no_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SIXFOLD_REGISTRY_IDENTIFIER", "header")
    assert avro.HEADER in dict((await emit_record(Accepted)).headers)


class Cancelled(Event, topic="shop", format=orders_pb2.OrderPlaced):
    order_id: str


class Shipped(Event, topic="shop", format="json-schema"):
    order_id: Any  # Avro has no type for it


@pytest.mark.parametrize("identifier", ["prefix", "header"])
@pytest.mark.parametrize(("event", "kind"), [(Cancelled, "PROTOBUF"), (Shipped, "JSON")], ids=["protobuf", "json"])
async def test_protobuf_and_json_are_written_with_the_id_of_their_newest_schema(
    event: Any, kind: str, identifier: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Confluent's deserializers read it."""
    guid = uuid.UUID(int=7)
    version = {"subject": "shop-value", "version": 2, "id": 7, "guid": str(guid), "schemaType": kind}
    version["schema"] = "package shop; message OrderCancelled {} message OrderPlaced {}" if kind == "PROTOBUF" else "{}"
    monkeypatch.setenv("SIXFOLD_REGISTRY_SUBJECTS", "topic")
    monkeypatch.setenv("SIXFOLD_REGISTRY_IDENTIFIER", identifier)
    async with serve_responses(StubResponse(200, version)) as app:
        monkeypatch.setenv("SIXFOLD_REGISTRY_URL", app.url)
        record = await emit_record(event)
        assert app.requests[0].url.path == "/subjects/shop-value/versions/latest"
    context = SerializationContext("shop", MessageField.VALUE, headers=list(record.headers))
    settings = {"schema.id.deserializer": dual_schema_id_deserializer}
    if kind == "JSON":
        schema = json.dumps({"type": "object", "required": ["order_id"]})
        assert JSONDeserializer(schema, conf=settings)(record.value, context) == {"order_id": "order-1"}
    else:
        assert ProtobufDeserializer(orders_pb2.OrderPlaced, settings)(record.value, context).order_id == "order-1"
    schema_id = avro.read_schema_id(record.value or b"", record.headers).identifier
    assert schema_id == (7 if identifier == "prefix" else guid)


async def test_protobuf_without_a_schema_in_the_registry_is_rejected(
    registry: local_server.RunningRegistry, tmp_path: Path
) -> None:
    """The message names the subject. A subject with Avro schemas does not fit either."""
    async with open_writer_process(tmp_path) as (_, schemas):
        with pytest.raises(NotRegisteredError, match=r"no subject shop-shop\.OrderPlaced; register the \.proto file"):
            await schemas.register([Cancelled])
        await registry.register("shop-shop.OrderPlaced", FOREIGN)
        with pytest.raises(RegistryError, match="type AVRO; expected PROTOBUF"):
            await schemas.get_schema_prefix(Cancelled)


async def test_the_command_line_uses_the_registry(
    registry: local_server.RunningRegistry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sixfold = Sixfold(tmp_path / "data")
    app = ("--app", str(sixfold.app))
    order = '{"order_id": "o-1", "amount_cents": 5}'
    publish = (*app, "publish", "order.placed", "--data", order)
    await asyncio.to_thread(sixfold.run_ok, *publish)
    [subject] = await registry.request("GET", "/subjects")
    assert subject == "order.placed-order.OrderPlaced"
    output = await asyncio.to_thread(sixfold.run_ok, *app, "tail", "order.placed", "--json")
    assert json.loads(output)["data"]["amount_cents"] == 5
    await registry.request("DELETE", f"/subjects/{subject}")
    await registry.register(subject, {**FOREIGN, "name": "OrderPlaced", "namespace": "order"})
    rejected = await asyncio.to_thread(sixfold.run_failing, *publish, code=1)
    assert "cannot write order.placed" in rejected
    monkeypatch.setenv("SIXFOLD_REGISTRY_URL", f"http://127.0.0.1:{brokers.free_port()}")
    assert "did not respond" in await asyncio.to_thread(sixfold.run_failing, *publish, code=1)
    assert "amount_cents" in await asyncio.to_thread(sixfold.run_ok, *app, "tail", "order.placed")


MOMENT = datetime.datetime(2014, 11, 12, 17, 0, 0, 123000, tzinfo=datetime.UTC)
MILLIS = 1415811600123
DAY = datetime.date(2014, 11, 12)
MIDNIGHT = datetime.datetime(2014, 11, 12, tzinfo=datetime.UTC)
DAYS = 16386
TIME = datetime.time(0, 0, 1)
NUMBER = decimal.Decimal("-12.50")
UNSCALED = (-1250).to_bytes(2, "big", signed=True)
IDENTITY = uuid.UUID(int=7)


def logical(kind: str, name: str, **more: Any) -> dict[str, Any]:
    return {"type": kind, "logicalType": name, **more}


UUID = logical("string", "uuid")
DECIMAL = logical("bytes", "decimal", precision=9, scale=2)
MILLIS_TYPE = logical("long", "timestamp-millis")


async def deliver_value(hint: Any, kind: Any, value: Any) -> tuple[list[Any], list[str]]:
    """Values that a handler gets in a field of type `hint`, and the errors of dead letters."""
    cls: Any = types.new_class("Reading", (Event,), exec_body=lambda body: body.update(__annotations__={"value": hint}))
    values = []

    @function(on=cls, name="take")
    async def take(event: Any, ctx: Context) -> None:
        values.append(event.value)

    fields = [{"name": "unread", "type": UUID}, {"name": "value", "type": kind}]
    schema: Any = fastavro.parse_schema({"type": "record", "name": "events.Reading", "fields": fields})
    body = io.BytesIO()
    fastavro.schemaless_writer(body, schema, {"unread": IDENTITY, "value": value})
    async with Harness(take) as harness:
        harness.process.registry.add_schema(77, schema)
        frame = avro.build_id_prefix(77).prefix
        await deliver(harness, NewRecord("reading", frame + body.getvalue(), headers=[("ce_type", b"reading")]))
        return values, [letter.error_message for letter in await harness.dead_letters(take)]


class Line(msgspec.Struct):
    sku: str
    at: datetime.datetime
    more: dict[str, int] = {}


@pytest.mark.parametrize(
    ("kind", "value", "hint", "expected"),
    [
        (UUID, IDENTITY, str, str(IDENTITY)),
        (["null", UUID], IDENTITY, str | None, str(IDENTITY)),
        (["null", UUID], None, str | None, None),
        (MILLIS_TYPE, MOMENT, int, MILLIS),
        (logical("long", "timestamp-micros"), MOMENT, int, MILLIS * 1000),
        (logical("long", "timestamp-micros"), MOMENT, int | None, MILLIS * 1000),
        (logical("long", "timestamp-nanos"), MILLIS * 1_000_000 + 999, datetime.datetime, MOMENT),
        (logical("long", "timestamp-nanos"), 5, int, 5),
        (logical("int", "date"), DAY, int, DAYS),
        (logical("int", "date"), DAY, datetime.datetime, MIDNIGHT),
        (logical("int", "time-millis"), TIME, int, 1000),
        (logical("long", "time-micros"), TIME, int, 1_000_000),
        (DECIMAL, NUMBER, bytes, UNSCALED),
        (DECIMAL, NUMBER, str, "-12.50"),
        (MILLIS_TYPE, MOMENT, datetime.datetime, MOMENT),
        (MILLIS_TYPE, MOMENT, float, float(MILLIS)),
        ({"type": "array", "items": UUID}, [IDENTITY], list[str], [str(IDENTITY)]),
        ({"type": "map", "values": ["null", MILLIS_TYPE]}, {"a": MOMENT}, dict[str, int | None], {"a": MILLIS}),
        (
            {
                "type": "array",
                "items": {
                    "type": "record",
                    "name": "Line",
                    "fields": [
                        {"name": "at", "type": logical("long", "timestamp-nanos")},
                        {"name": "more", "type": {"type": "map", "values": logical("int", "date")}},
                        {"name": "sku", "type": UUID},
                    ],
                },
            },
            [{"at": MILLIS * 1_000_000, "more": {"day": DAY}, "sku": IDENTITY}],
            list[Line],
            [Line(str(IDENTITY), MOMENT, {"day": DAYS})],
        ),
    ],
)
async def test_a_value_with_a_logical_type_fits_a_plain_field(kind: Any, value: Any, hint: Any, expected: Any) -> None:
    assert await deliver_value(hint, kind, value) == ([expected], [])


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [("long", 5, "whose unit is unknown"), (logical("long", "time-micros"), TIME, "found time-micros")],
)
async def test_a_number_without_a_unit_is_rejected_for_a_datetime(kind: Any, value: Any, message: str) -> None:
    values, errors = await deliver_value(datetime.datetime, kind, value)
    assert not values
    assert len(errors) == 1
    assert "field value: expected a datetime" in errors[0]
    assert message in errors[0]
    assert "declare the field as int" in errors[0]


async def test_a_huge_decimal_is_rejected_as_text() -> None:
    """The conversion would block all other events; as bytes it is accepted."""
    kind = logical("bytes", "decimal", precision=3_000, scale=0)
    long = decimal.Decimal(2**8_000)
    with decimal.localcontext(prec=3_000):
        values, errors = await deliver_value(str, kind, long)
        assert await deliver_value(bytes, kind, long) == ([(2**8_000).to_bytes(1_001, "big")], [])
    assert not values
    assert "a decimal with 1,001 bytes" in errors[0]


def build_record_schema(name: str, *optional_fields: Any, **field_types: Any) -> str:
    fields = [{"name": field, "type": avro_type} for field, avro_type in field_types.items()]
    return json.dumps({"type": "record", "name": name, "fields": [*fields, *optional_fields]})


async def publish_with_registry(running: Harness, *events: Any) -> None:
    schemas = await running.process.resources.get(open_schemas)
    await Publisher(running.bus, source="/test", schemas=schemas).publish(*events)


class Reading(Event, topic="readings", key="sensor"):
    sensor: int
    value: float
    at: datetime.datetime


async def test_a_topic_is_read_and_written_with_the_schemas_that_another_program_has_registered(confluent: Any) -> None:
    millis = {"type": "long", "logicalType": "timestamp-millis"}
    unit = {"name": "unit", "type": ["string", "null"], "default": "K"}
    schema = build_record_schema("lab.Sample", unit, at=millis, sensor="int", value="float")
    key_context, value_context = (
        SerializationContext("readings", part) for part in (MessageField.KEY, MessageField.VALUE)
    )
    reading = Reading(sensor=10_000, value=0.5, at=datetime.datetime(2026, 3, 1, tzinfo=datetime.UTC))
    datum = msgspec.structs.asdict(reading) | {"unit": "K"}
    key_serializer = AvroSerializer(confluent, build_record_schema("lab.Id", sensor="int"))
    key = await asyncio.to_thread(key_serializer, datum, key_context)  # eight bytes, as Java's long
    value = await asyncio.to_thread(AvroSerializer(confluent, schema), datum, value_context)
    events: list[Any] = []

    @function
    def collect(event: Reading | Tombstone, ctx: object) -> None:
        events.append(event)

    async with harness(collect) as running:
        await running.publish_records(NewRecord("readings", value, key))
        await publish_with_registry(running, reading, Tombstone(Reading, "10000"))
        with pytest.raises(DecodeError, match="field sensor: the number is too large"):
            await publish_with_registry(running, msgspec.structs.replace(reading, sensor=2**31))
        await running.until_idle()
        records = await running.records("readings")
    assert [(record.key, record.value) for record in records] == [(key, value), (key, value), (key, None)]
    assert events == [reading, reading, Tombstone(Reading, "10000")]


@pytest.mark.parametrize(("event_format", "problem"), [("avro", "has no field note"), ("json", "it is Avro")])
async def test_a_class_that_does_not_fit_the_schema_of_its_topic_is_rejected(
    confluent: Any, event_format: Any, problem: str
) -> None:
    class Noted(Event, topic="readings", format=event_format):
        note: str

    serializer = AvroSerializer(confluent, build_record_schema("lab.Sample", sensor="int"))
    await asyncio.to_thread(serializer, {"sensor": 1}, SerializationContext("readings", MessageField.VALUE))
    async with harness(function(on=Noted, name="ignore")(lambda event, ctx: None)) as running:
        with pytest.raises(IncompatibleError, match=problem):
            await publish_with_registry(running, Noted(note="a"))
