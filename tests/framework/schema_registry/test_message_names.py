"""The name of a Protobuf message or of an Avro record, as the registry has it, selects the class."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import functools
import json
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Any, Literal

import pytest
from starlette.responses import JSONResponse
from tests.framework.cli.commands import Sixfold
from tests.support import buses, orders_pb2, servers

from sixfold import Event, Field, function
from sixfold.bus import NewRecord, Record, TopicSpec
from sixfold.generate import event_class
from sixfold.machine import clock as clocks
from sixfold.operations.replay import invoke
from sixfold.outcomes import Skip, SkipReason
from sixfold.process import Process
from sixfold.schema_registry import RegistryUnavailableError, UnusableSchemaError, resolver
from sixfold.schema_registry.resolver import SchemaResolver
from sixfold.schema_registry.settings import RegistrySettings
from sixfold.supervisor import listener
from sixfold.testing import Harness
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import DecodeError
from sixfold_events.formats import avro, protobuf_format
from sixfold_events.records import plain
from sixfold_events.records.type_registry import TypeRegistry


class Cancelled(Event, topic="shop", format=orders_pb2.OrderCancelled):
    order_id: str


class Placed(Event, topic="shop", format=orders_pb2.OrderPlaced):
    order_id: str


@dataclasses.dataclass
class Created:
    id: str


@dataclasses.dataclass
class Deleted:
    id: str


def define_record(name: str, **types: Any) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in types.items()]}


STATUS = {"type": "enum", "name": "Status", "symbols": ["A", "B"], "default": "A"}
SCHEMAS: dict[int, Any] = {
    1: base64.b64encode(orders_pb2.OrderCancelled.DESCRIPTOR.file.serialized_pb).decode(),
    2: "package hr; message Employee { string name = 1; }",
    3: "package shop; message OrderPlaced { string order_id = 1; }",
    4: "package other; message OrderCancelled { string order_id = 1; } message Reason {}",
    5: [define_record(name, id="string") for name in ("Created", "Deleted", "Moved")],
    6: define_record("Deleted", id="string"),
    7: define_record("Order", status=STATUS | {"symbols": ["A", "B", "C"]}),
    8: define_record("Order", ref={"type": "string", "logicalType": "uuid"}),
    200: {"type": "string"},
}
SCHEMAS[70_010] = SCHEMAS[2]
FORBIDDEN_ID = 403
MESSAGE = b"\0\n\3o-1"
SKIPPED = SkipReason.OTHER_TYPE


@contextlib.asynccontextmanager
async def serve(*versions: int) -> AsyncIterator[RegistrySettings]:
    """Serves `SCHEMAS`. Those with the ids `versions` are in the subject of the topic."""
    bodies: dict[str, Any] = {"/subjects/shop-value/versions": versions} if versions else {}
    for number, schema in SCHEMAS.items():
        body = (
            {"schema": schema, "schemaType": "PROTOBUF"} if isinstance(schema, str) else {"schema": json.dumps(schema)}
        )
        for path in (f"/schemas/ids/{number}", f"/subjects/shop-value/versions/{number}"):
            bodies[path] = {"id": number, "version": number, **body}

    async def respond(scope: Any, receive: Any, send: Any) -> None:
        body = bodies.pop(scope["path"], None)  # a second lookup would fail
        status = 403 if scope["path"].endswith(f"/{FORBIDDEN_ID}") else 404
        await (JSONResponse(body) if body else JSONResponse({"error_code": 40403}, status))(scope, receive, send)

    with servers.open_listener() as listen:
        async with servers.serve_app(respond, listen, lifespan="off"):
            yield RegistrySettings(urls=(listener.get_local_url(listen),))


def declare(hint: Any) -> Any:
    async def handle(event: Any) -> None: ...

    handle.__annotations__["event"] = hint
    return function(on="shop", name="handle")(handle)


def frame(schema_id: int, body: bytes = MESSAGE, *, in_header: bool = False) -> Record:
    prefix = avro.build_id_prefix(schema_id).prefix
    if in_header:
        return Record("shop", 0, 0, 0, None, body[1:], [(avro.HEADER, prefix + body[:1])])
    return Record("shop", 0, 0, 0, None, prefix + body, ())


async def read(hint: Any, *records: Record, versions: tuple[int, ...] = ()) -> list[Any]:
    consumer = declare(hint)
    registry = TypeRegistry(consumer.event_classes)
    decoder = create_decoder(consumer, registry)
    async with serve(*versions) as settings:
        resolver = SchemaResolver(Process(name="test", data_dir=Path(), registry=registry), settings)
        try:
            calls = [functools.partial(decoder.decode, record) for record in records]
            events = [plain.get_value(await resolver.decode_with_lookup(call)) for call in calls]
            return [event.reason if isinstance(event, Skip) and event.type_name else event for event in events]
        finally:
            await resolver.close()


@pytest.mark.parametrize("in_header", [False, True])
@pytest.mark.parametrize("versions", [(), (1, 2)])
async def test_a_message_of_another_file_is_skipped(in_header: bool, versions: tuple[int, ...]) -> None:
    records = [frame(number, in_header=in_header) for number in (1, 2, 3) * 2]
    cancelled = Cancelled(order_id="o-1")
    assert await read(Cancelled, *records, versions=versions) == [cancelled, SKIPPED, SKIPPED] * 2
    assert (
        await read(Cancelled | Placed, *records, versions=versions) == [cancelled, SKIPPED, Placed(order_id="o-1")] * 2
    )


@pytest.mark.parametrize("schema_id", [2, 4, 99], ids=["another name", "another package", "not registered"])
async def test_the_message_of_the_topic_is_read_under_any_name(schema_id: int) -> None:
    assert await read(Cancelled, frame(schema_id), versions=(schema_id,)) == [Cancelled(order_id="o-1")]


async def test_a_message_without_indexes_is_the_first_of_its_file() -> None:
    assert await read(Placed, frame(3, MESSAGE[1:]), frame(2, MESSAGE[1:])) == [Placed(order_id="o-1"), SKIPPED]


@pytest.mark.parametrize(("schema_id", "error"), [(6, UnusableSchemaError), (FORBIDDEN_ID, RegistryUnavailableError)])
async def test_a_message_is_not_read_if_its_schema_is_avro_or_unavailable(schema_id: int, error: Any) -> None:
    with pytest.raises(error):
        await read(Cancelled, frame(schema_id))


def test_only_messages_count_in_the_text_of_a_file() -> None:
    text = """// message No {
        option note = "message No { //"; /* package no; } */
        enum Kind { A = 0; }
        message A { oneof message { string package = 1 [(x) = { y: '}' }]; } message B {} }
        package a.b;
        message C{}"""
    names = {b"\0": "a.b.A", b"\2\0": "a.b.A", b"\4\0\0": "a.b.A.B", b"\2\2": "a.b.C"}
    names |= {b"\1\0": "a.b.A", b"\1\1": "a.b.C"}
    assert protobuf_format.index_messages(text) == names


@pytest.mark.parametrize("schema_id", [1, 99], ids=["registered", "not registered"])
async def test_message_indexes_without_zigzag_are_read(schema_id: int) -> None:
    """confluent-kafka wrote them so before 1.8.2."""
    records = frame(schema_id, b"\1\1" + MESSAGE[1:]), frame(schema_id, b"\1\0" + MESSAGE[1:])
    assert await read(Cancelled | Placed, *records) == [Placed(order_id="o-1"), Cancelled(order_id="o-1")]


async def test_an_empty_text_in_a_uuid_names_the_type_that_reads_it() -> None:
    with pytest.raises(DecodeError, match=r"ref.*expected a UUID, found empty text; declare the field as str"):
        await read(dataclasses.make_dataclass("Order", [("ref", uuid.UUID)]), frame(8, b"\0"))
    [order] = await read(dataclasses.make_dataclass("Order", [("ref", str)]), frame(8, b"\0"))
    assert order.ref == ""


async def test_tail_says_how_to_read_protobuf(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sixfold = Sixfold(tmp_path)
    async with buses.open_bus(buses.BusLocation("embedded:", sixfold.data_dir)) as bus:
        await bus.create_topics([TopicSpec(name="shop", partitions=1)])
        await bus.publish([NewRecord("shop", frame(70_010).value)])
    async with serve() as settings:
        monkeypatch.setenv("SIXFOLD_REGISTRY_URL", settings.urls[0])
        output = await asyncio.to_thread(sixfold.run_ok, "tail", "shop", "--json")
    assert "has the type PROTOBUF" in output
    assert "--app" in output


async def test_the_name_of_an_avro_record_selects_a_plain_class() -> None:
    records = [frame(5, bytes([branch]) + b"\2a") for branch in (0, 2, 4)]
    assert await read(Deleted, *records) == [SKIPPED, Deleted("a"), SKIPPED]
    assert await read(Created | Deleted, *records, frame(6, b"\2b")) == [
        Created("a"),
        Deleted("a"),
        SKIPPED,
        Deleted("b"),
    ]
    with pytest.raises(DecodeError, match="does not say whether it is Created or Deleted"):
        await read(Created | Deleted, Record("shop", 0, 0, 0, None, b'{"id": "a"}', ()))


class Order(Event, topic="shop"):
    status: Annotated[Literal["A", "B"], Field(name="Status")]


async def test_a_new_symbol_names_its_cure() -> None:
    with pytest.raises(DecodeError, match="_missing_"):
        await read(Order, frame(7, b"\4"))


async def test_a_generated_class_has_null_fields_and_the_default_of_an_enum() -> None:
    schema = define_record("Order", status=STATUS, nothing="null")
    module: dict[str, Any] = {"__name__": __name__}
    source = event_class.write_module(schema, event_class.Options("shop"))
    exec(compile(source, "generated", "exec", dont_inherit=True), module)
    [order] = await read(module["Order"], frame(7, b"\4"))
    assert (order.status, order.nothing) == ("A", None)
    codec = avro.codec(module["Order"])
    assert codec.decode_current(codec.encode(order)) == order


async def test_an_avro_string_names_the_annotation_that_reads_it() -> None:
    with pytest.raises(DecodeError, match="as Any if the value is Avro"):
        await read(str, frame(200, b"\2a"))
    assert await read(Any, frame(200, b"\2a")) == ["a"]


async def test_a_record_that_does_not_fit_is_reported_without_a_stack() -> None:
    with pytest.raises(DecodeError) as raised:
        create_decoder(declare(Created), TypeRegistry()).decode(Record("shop", 0, 0, 0, None, b"{}", ()))
    error = raised.value.with_traceback(raised.tb.tb_next)
    assert invoke.to_failure(error).stackTrace == []


async def test_a_view_does_not_read_another_message_as_its_own() -> None:
    events: list[Event] = []
    async with (
        serve(2, 3) as settings,
        Harness(events=[Placed], clock=clocks.SystemClock(), schema_registry=settings) as harness,
    ):
        await harness.process.resources.get(resolver.open_schemas)
        await harness.publish_records(*(NewRecord("shop", frame(number).value, b"o-1") for number in (2, 3)))
        view = harness.process.create_topic_view("shop", events.append)
        await view.catch_up()
        await view.close()
    assert events == [Placed(order_id="o-1")]
