"""Functions read all that a registry serves: references, unions of types, odd defaults. An unusable schema stops them."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from starlette.responses import JSONResponse
from tests.framework.cli.commands import Sixfold
from tests.support import buses, orders_pb2, servers
from tests.support.waiting import deliver

from sixfold import Batch, Event, function
from sixfold.bus import NewRecord, TopicSpec
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import DeclarationError
from sixfold.machine import clock as clocks
from sixfold.schema_registry import RegistryError, resolver
from sixfold.schema_registry.client import RegistryClient
from sixfold.schema_registry.settings import RegistrySettings
from sixfold.supervisor import listener
from sixfold.testing import Harness
from sixfold_events.formats import avro, references


class Address(msgspec.Struct):
    city: str


class Order(Event, topic="shop"):
    order_id: str
    address: Address | None = None


class Refund(Event, topic="shop"):
    order_id: str
    address: Address | None = None


class JsonOrder(Event, topic="shop", format="json-schema"):
    order_id: str


class ProtobufOrder(Event, topic="shop", format=orders_pb2.OrderPlaced):
    order_id: str


def record(name: str, **types: Any) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in types.items()]}


def served(schema: Any, *subjects: str) -> dict[str, Any]:
    """A response with a schema that refers to version 1 of each subject."""
    listed = [{"name": subject, "subject": subject, "version": 1} for subject in subjects]
    return {"schema": json.dumps(schema), "references": listed, "id": 7, "version": 1}


SUBJECTS = {
    "country": served({"type": "enum", "name": "Country", "symbols": ["NO", "SE"]}),
    "address": served(record("geo.Address", city="string", country="Country"), "country"),
    "other-address": served(record("geo.Address", city="long")),
    "order": served(record("shop.Order", order_id="string", address="geo.Address"), "address"),
    "refund": served(record("shop.Refund", order_id="string", address="geo.Address"), "address"),
    "ping": served(record("Ping", pong=["null", "Pong"]), "pong"),
    "pong": served(record("Pong", ping=["null", "Ping"]), "ping"),
}
UNION = served(["shop.Order", "shop.Refund"], "order", "refund")
PROTOBUF = {"schema": "message A {}", "schemaType": "PROTOBUF", "id": 7, "version": 1}
JSON = {"schema": "{}", "schemaType": "JSON", "id": 7, "version": 1}
BODY = b"\x06o-1\x08Oslo\x02"
OSLO = Address("Oslo")


def frame(body: bytes, schema_id: int = 7) -> NewRecord:
    return NewRecord("shop", avro.build_id_prefix(schema_id).prefix + body, partition=0)


@contextlib.asynccontextmanager
async def serve(response: dict[str, Any], schema_id: int = 7) -> AsyncIterator[tuple[RegistrySettings, list[str]]]:
    """A registry that has `SUBJECTS`, and `response` as the schema of the topic. Also yields the requested paths."""
    bodies: dict[str, Any] = {f"/subjects/{name}/versions/1": body for name, body in SUBJECTS.items()}
    bodies |= {f"/schemas/ids/{schema_id}": response, "/subjects/shop-value/versions/latest": response}
    paths: list[str] = []

    async def respond(scope: Any, receive: Any, send: Any) -> None:
        paths.append(scope["path"])
        body = bodies.get(scope["path"])
        missing = JSONResponse({"error_code": 40403, "message": "not found"}, 404)
        await (missing if body is None else JSONResponse(body))(scope, receive, send)

    with servers.open_listener() as listen:
        async with servers.serve_app(respond, listen, lifespan="off"):
            yield RegistrySettings(urls=(listener.get_local_url(listen),)), paths


def collect(events: list[Any], on: Any, **options: Any) -> AnyFunction:
    @function(on=on, name="collect", **options)
    async def handle(event: Any, ctx: Any) -> None:
        events.extend(event if isinstance(event, list) else [event])

    return handle


async def read(response: dict[str, Any], on: Any, *bodies: bytes) -> list[Any]:
    events: list[Any] = []
    consumer = collect(events, on)
    async with (
        serve(response) as (settings, paths),
        Harness(consumer, clock=clocks.SystemClock(), schema_registry=settings) as harness,
    ):
        await deliver(harness, *map(frame, bodies))
        assert await harness.dead_letters(consumer) == []
    assert len(paths) == len(set(paths))
    return events


async def test_nested_references_are_fetched_once() -> None:
    assert await read(SUBJECTS["order"], Order, BODY, BODY) == [Order(order_id="o-1", address=OSLO)] * 2


async def test_references_may_form_a_cycle() -> None:
    schema = served(record("Order", order_id="string", ping="Ping"), "ping")
    assert await read(schema, Order, b"\x06o-1\x02\x00") == [Order(order_id="o-1")]


@pytest.mark.parametrize("on", [(Order, Refund), (Order,), (Refund,)])
async def test_the_branch_of_a_union_selects_the_class(on: tuple[type[Event], ...]) -> None:
    events = [Order(order_id="o-1", address=OSLO), Refund(order_id="o-1", address=OSLO)] * 2
    assert await read(UNION, on, *[b"\0" + BODY, b"\2" + BODY] * 2) == [event for event in events if type(event) in on]


@pytest.mark.parametrize(
    ("kind", "default", "body"),
    [({"type": "int", "logicalType": "date"}, "2026-03-01", b"\2"), ("string", None, b"\0"), ("int", False, b"\0")],
)
async def test_an_invalid_default_of_the_writer_is_ignored(kind: Any, default: Any, body: bytes) -> None:
    schema = record("Order", order_id="string")
    schema["fields"].append({"name": "unused", "type": kind, "default": default})
    assert await read(served(schema), Order, b"\x06o-1" + body) == [Order(order_id="o-1")]


@pytest.mark.parametrize(
    ("response", "cls", "body"), [(JSON, JsonOrder, b'{"order_id": "o-1"}'), (PROTOBUF, ProtobufOrder, b"\2\2\n\3o-1")]
)
async def test_a_class_of_its_format_reads_protobuf_and_json(response: Any, cls: Any, body: bytes) -> None:
    assert await read(response, cls, body) == [cls(order_id="o-1")]


@pytest.mark.parametrize("batch", [None, Batch(size=10, window_s=0)], ids=["single", "batch"])
@pytest.mark.parametrize(
    ("response", "cls", "cause"),
    [
        (PROTOBUF, Order, "schema 7 has the type PROTOBUF; expected AVRO. To use it, write its class by hand"),
        (JSON, Order, 'schema 7 has the type JSON; expected AVRO. To use it, declare its class with format="json-s'),
        (SUBJECTS["order"], ProtobufOrder, "schema 7 has the type AVRO; expected PROTOBUF"),
    ],
    ids=["protobuf", "json", "avro"],
)
async def test_a_record_with_a_schema_of_another_format_is_a_dead_letter(
    response: Any, cls: Any, cause: str, batch: Batch | None
) -> None:
    consumer = collect([], cls, batch=batch)
    async with (
        serve(response) as (settings, _),
        Harness(consumer, clock=clocks.SystemClock(), schema_registry=settings) as harness,
    ):
        await deliver(harness, frame(BODY), frame(BODY))
        assert [cause in letter.error_message for letter in await harness.dead_letters(consumer)] == [True, True]


@pytest.mark.parametrize("batch", [None, Batch(size=10, window_s=0)], ids=["single", "batch"])
@pytest.mark.parametrize(
    ("response", "cls", "cause"),
    [
        (served("Gone", "gone"), Order, ".* invalid schema 7: it refers to version 1 of gone, which is missing"),
        (served("Gone"), Order, ".* invalid schema 7: not a valid Avro schema: Gone"),
        (served("shop.Order", "order", "other-address"), Order, ".* 7: geo.Address has two different definitions"),
    ],
    ids=["missing reference", "undefined name", "two definitions"],
)
async def test_an_unusable_schema_stops_the_function_at_its_record(
    response: Any, cls: Any, cause: str, batch: Batch | None
) -> None:
    consumer = collect([], cls, batch=batch)
    async with (
        serve(response) as (settings, _),
        Harness(consumer, clock=clocks.SystemClock(), schema_registry=settings) as harness,
    ):
        counters = harness.worker(consumer).counters
        with pytest.raises(DeclarationError, match=f"^{cause}.*collect stops at shop:0:0;"):
            await deliver(harness, frame(BODY), frame(BODY))
        assert "schema 7" in counters.halted
        assert await harness.dead_letters(consumer) == []
        assert not any((await harness.bus.committed(consumer.name)).values())


@pytest.mark.parametrize(
    ("cls", "body", "reason"),
    [(Order, BODY, "unknown schema id 8"), (ProtobufOrder, b"\2\2\n\3o-1", "expected the message")],
)
async def test_an_id_that_the_registry_does_not_know_is_one_dead_letter(
    monkeypatch: pytest.MonkeyPatch, cls: Any, body: bytes, reason: str
) -> None:
    monkeypatch.setattr(resolver, "UNKNOWN_TIMEOUT_S", 0.0)
    events: list[Any] = []
    consumer = collect(events, cls)
    async with (
        serve(PROTOBUF if cls is ProtobufOrder else SUBJECTS["order"]) as (settings, _),
        Harness(consumer, clock=clocks.SystemClock(), schema_registry=settings) as harness,
    ):
        await deliver(harness, frame(BODY, 8), frame(body))
        [letter] = await harness.dead_letters(consumer)
    assert letter.error_message.startswith(reason)
    assert "SIXFOLD_REGISTRY_URL" not in letter.error_message
    assert len(events) == 1


@pytest.mark.parametrize(("limit", "value"), [("COUNT_MAX", 3), ("CHARS_MAX", 100)])
async def test_references_are_limited(monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(references, limit, value)
    async with serve(UNION) as (settings, _), RegistryClient(settings) as client:
        with pytest.raises(RegistryError, match="referenced schemas"):
            await client.get_schema(7)


def test_the_depth_of_references_is_limited() -> None:
    chain = [json.dumps(record(f"R{number}", next=f"R{number + 1}")) for number in range(references.COUNT_MAX)]
    with pytest.raises(ValueError, match="nested deeper than 64 levels"):
        references.inline('"R0"', chain)


@pytest.mark.parametrize(
    ("response", "schema_id", "body", "expected"),
    [
        (UNION, 70_001, b"\2" + BODY, "class Refund("),
        (JSON, 70_002, b'{"order_id": "o-1"}', "order_id: str"),
        (PROTOBUF, 70_003, b"\0\n\1a", ""),
    ],
    ids=["union", "json", "protobuf"],
)
async def test_a_function_is_generated_for_each_type_of_schema_but_protobuf(
    tmp_path: Path, response: Any, schema_id: int, body: bytes, expected: str
) -> None:
    """The ids differ, because the commands of a test process share their schemas."""
    sixfold = Sixfold(tmp_path)
    async with buses.open_bus(buses.BusLocation("embedded:", sixfold.data_dir)) as bus:
        await bus.create_topics([TopicSpec(name="shop", partitions=1)])
        await bus.publish([frame(body, schema_id)])
    async with serve(response, schema_id) as (settings, _):
        command = ("generate", "function", "shop", "--registry", *settings.urls)
        if expected:
            assert expected in await asyncio.to_thread(sixfold.run_ok, *command)
        else:
            assert "by hand" in await asyncio.to_thread(sixfold.run_failing, *command, code=2)
            assert "by hand" in await asyncio.to_thread(sixfold.run_failing, *command[:3], code=2)


async def test_a_view_stops_at_an_unusable_schema_and_skips_no_record() -> None:
    collector = collect([], Order)
    async with (
        serve(PROTOBUF) as (settings, _),
        Harness(collector, clock=clocks.SystemClock(), schema_registry=settings) as harness,
    ):
        await harness.process.resources.get(resolver.open_schemas)
        await harness.publish_records(NewRecord("shop", frame(BODY).value, b"o-1", headers=[("ce_type", b"order")]))
        view = harness.process.create_topic_view("shop", print)
        with pytest.raises(DeclarationError, match="has the type PROTOBUF"):
            await view.catch_up()
        await view.close()
        await harness.until_idle()
        assert len(await harness.dead_letters(collector)) == 1
