"""What a registry knows besides the text of a schema: its context, its rules, and the order of its messages."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import urllib.parse
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from starlette.responses import JSONResponse
from tests.framework.schema_registry.stub_server import StubResponse, serve_responses
from tests.support import orders_pb2, servers
from tests.support.waiting import deliver

from sixfold import Batch, Event, Retry, Tombstone, function
from sixfold.bus import NewRecord, Record
from sixfold.machine import clock as clocks
from sixfold.operations.replay import recording
from sixfold.process import Process
from sixfold.schema_registry import IncompatibleError, UnusableSchemaError, resolver
from sixfold.schema_registry.resolver import SchemaResolver
from sixfold.schema_registry.settings import RegistrySettings, from_environment
from sixfold.supervisor import listener
from sixfold.testing import Harness
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events.formats import avro
from sixfold_events.records import plain
from sixfold_events.records.type_registry import TypeRegistry

PREFIX = avro.build_id_prefix(4).prefix


@contextlib.asynccontextmanager
async def open_registry(bodies: dict[str, Any], *classes: Any, **settings: str) -> AsyncIterator[Any]:
    """Yields a resolver and its types. `bodies` has the responses by path, with or without the query."""

    async def respond(scope: Any, receive: Any, send: Any) -> None:
        query = urllib.parse.unquote(scope["query_string"].decode())
        body = bodies.get(f"{scope['path']}?{query}") or bodies.get(scope["path"])
        await (JSONResponse(body) if body else JSONResponse({"error_code": 40403}, 404))(scope, receive, send)

    with servers.open_listener() as listen:
        async with servers.serve_app(respond, listen, lifespan="off"):
            variables = {f"SIXFOLD_REGISTRY_{name}": value for name, value in settings.items()}
            registry = TypeRegistry(classes)
            process = Process(name="test", data_dir=Path(), registry=registry)
            environment = {"SIXFOLD_REGISTRY_URL": listener.get_local_url(listen), **variables}
            schemas = SchemaResolver(process, from_environment(environment))
            try:
                yield schemas, registry
            finally:
                await schemas.close()


def declare(on: Any, hint: Any, **options: Any) -> Any:
    async def handle(event: Any) -> None: ...

    handle.__annotations__["event"] = hint
    return function(on=on, name="handle", **options)(handle)


async def read(bodies: dict[str, Any], consumer: Any, *records: Record) -> list[Any]:
    async with open_registry(bodies, *consumer.event_classes) as (schemas, registry):
        decode = create_decoder(consumer, registry).decode
        return [plain.get_value(await schemas.decode_with_lookup(lambda r=r: decode(r))) for r in records]


def describe(name: str, *fields: str, **members: Any) -> dict[str, Any]:
    schema = {"type": "record", "name": name, "fields": [{"name": field, "type": "string"} for field in fields]}
    return {"id": 4, "version": 1, "schema": json.dumps(schema), **members}


class Payment(Event, topic="us.pay", key="payer"):
    payer: str
    payee: str


class Transfer(Event, topic="eu.pay", key="payer"):
    payer: str
    payee: str


@dataclasses.dataclass
class Parties:
    payer: str
    payee: str


CONTEXTS = {
    "/schemas/ids/4": describe("Payment", "payer", "payee"),
    "/schemas/ids/4?subject=eu.pay-value": describe("Payment", "payee", "payer"),
    "/schemas/ids/4?subject=eu.pay-key": describe("Key", "payer"),
    "/subjects/eu.pay-value/versions": [1],
    "/subjects/eu.pay-value/versions/1": describe("Payment", "payee", "payer"),
}


@pytest.mark.parametrize(
    ("on", "hint"),
    [
        ([Payment, Transfer], Payment | Transfer),
        (["us.pay", "eu.pay"], Parties),
        ("*.pay", Parties),
        ("*.pay", Payment),
    ],
    ids=["classes", "plain", "plain pattern", "class and pattern"],
)
async def test_one_id_is_another_schema_in_each_context(on: Any, hint: Any) -> None:
    values = {"us.pay": PREFIX + b"\6ada\x08shop", "eu.pay": PREFIX + b"\x08shop\6ada"}
    records = [Record(topic, 0, 0, 0, None, value, ()) for topic, value in values.items()]
    payments = await read(CONTEXTS, declare(on, hint), *records * 2)
    assert [(payment.payer, payment.payee) for payment in payments] == [("ada", "shop")] * 4


async def test_a_recording_keeps_both_schemas_of_one_id(tmp_path: Path) -> None:
    records = [Record(topic, 0, 0, 0, None, PREFIX + b"\2a\2b", ()) for topic in ("us.pay", "eu.pay")]
    async with open_registry(CONTEXTS) as (schemas, registry):
        process = Process(name="test", data_dir=tmp_path, registry=registry)
        process.resources.provide(resolver.open_schemas, schemas)
        lines = await recording._collect_schemas(process, records)
    replayed = TypeRegistry()
    for line in lines:
        replayed.add_schema(line.identifier, line.schema, line.subject)
    assert [replayed.decode_any(PREFIX + b"\2a\2b", (), record.topic)["payer"] for record in records] == ["a", "b"]


async def test_the_id_of_a_key_is_looked_up_with_the_subject_of_keys() -> None:
    deletion = Record("eu.pay", 0, 0, 0, PREFIX + b"\6ada", None, ())
    assert await read(CONTEXTS, declare(Transfer, Transfer | Tombstone), deletion) == [Tombstone(Transfer, "ada")]


class AvroOrder(Event, topic="shop"):
    order_id: str


class JsonOrder(Event, topic="shop", format="json-schema"):
    order_id: str


class ProtobufOrder(Event, topic="shop", format=orders_pb2.OrderPlaced):
    order_id: str


AVRO = describe("AvroOrder", "order_id"), PREFIX + b"\6o-1"
JSON = {"id": 4, "version": 1, "schemaType": "JSON", "schema": "{}"}, PREFIX + b'{"order_id": "o-1"}'
PROTO_FILE = "package shop; message OrderCancelled {} message OrderPlaced {}"
PROTOBUF = {"id": 4, "version": 1, "schemaType": "PROTOBUF", "schema": PROTO_FILE}, PREFIX + b"\2\2\n\3o-1"
ENCRYPT = {"name": "pii", "kind": "TRANSFORM", "type": "ENCRYPT", "mode": "WRITEREAD"}
RULE_SETS = [
    pytest.param({"domainRules": [ENCRYPT]}, False, False, id="fields"),
    pytest.param({"encodingRules": [ENCRYPT | {"type": "ENCRYPT_PAYLOAD"}]}, False, False, id="payload"),
    pytest.param({"domainRules": [ENCRYPT | {"type": "CEL_FIELD", "mode": "WRITE"}]}, True, False, id="mask"),
    pytest.param({"domainRules": [ENCRYPT | {"disabled": True}]}, True, True, id="disabled"),
    pytest.param({"domainRules": [ENCRYPT | {"kind": "CONDITION", "type": "CEL"}]}, True, True, id="condition"),
    pytest.param({"migrationRules": [ENCRYPT | {"type": "JSONATA", "mode": "UPGRADE"}]}, True, True, id="migration"),
]


def expect(is_allowed: bool, error: type[Exception]) -> Any:
    return contextlib.nullcontext() if is_allowed else pytest.raises(error, match="has the rule 'pii'")


@pytest.mark.parametrize(("rules", "is_readable", "is_writable"), RULE_SETS)
async def test_a_schema_whose_rules_change_values_is_refused(rules: Any, is_readable: bool, is_writable: bool) -> None:
    for cls, (schema, value) in ((AvroOrder, AVRO), (JsonOrder, JSON), (ProtobufOrder, PROTOBUF)):
        body = schema | {"ruleSet": rules}
        bodies = {"/schemas/ids/4": body, "/subjects/shop-value/versions/latest": body}
        consumers = [declare(cls, cls)]
        if cls is not ProtobufOrder:
            consumers += [declare("shop", dict), declare("shop", dict, filter={"value": {"order_id": ["other"]}})]
        for consumer in consumers:
            for headers in ((), [("ce_type", cls.__event__.type.encode())]):
                with expect(is_readable, UnusableSchemaError):
                    await read(bodies, consumer, Record("shop", 0, 0, 0, None, value, headers))
        assert await read(bodies, declare("shop", bytes), Record("shop", 0, 0, 0, None, value, ())) == [value]
        async with open_registry(bodies, cls, SUBJECTS="topic") as (schemas, _):
            with expect(is_writable, IncompatibleError):
                await schemas.register([cls])


async def test_a_version_that_inherits_a_rule_at_its_registration_is_refused() -> None:
    inherited = AVRO[0] | {"ruleSet": {"domainRules": [ENCRYPT]}}
    bodies = {"/subjects/shop-value/versions": {"id": 4}, "/schemas/ids/4": inherited}
    async with open_registry(bodies, AvroOrder, SUBJECTS="topic") as (schemas, _):
        with expect(False, IncompatibleError):
            await schemas.register([AvroOrder])


@pytest.mark.parametrize(
    ("messages", "indexes"),
    [
        ("message OrderPlaced {} message OrderCancelled {}", b"\0"),
        ("message A { message OrderPlaced {} } message B {} message OrderPlaced {}", b"\2\4"),
        ("message OrderCancelled {} message OrderRefunded {}", None),
    ],
)
async def test_a_message_is_written_with_its_position_in_the_registered_file(messages: str, indexes: Any) -> None:
    bodies = {"/subjects/shop-value/versions/latest": PROTOBUF[0] | {"schema": f"package shop; {messages}"}}
    async with open_registry(bodies, ProtobufOrder, SUBJECTS="topic") as (schemas, _):
        if indexes is None:
            with pytest.raises(
                IncompatibleError, match=r"expected the message shop\.OrderPlaced .* shop\.OrderRefunded"
            ):
                await schemas.get_schema_prefix(ProtobufOrder)
        else:
            assert (await schemas.get_schema_prefix(ProtobufOrder)).prefix == PREFIX + indexes


@pytest.mark.parametrize("options", [{}, {"batch": Batch(size=10, window_s=0)}], ids=str)
@pytest.mark.parametrize("status", [200, 400, 401, 404, 503])
async def test_an_outage_of_the_registry_makes_no_dead_letter_of_an_old_record(
    status: int, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A proxy responds in its place."""
    monkeypatch.setattr(resolver, "RETRY_DELAY_S", 0.01)
    handled: list[Any] = []

    @function(on="shop", name="handle", retry=Retry(backoff_s=0.01, backoff_max_s=0.01), **options)
    async def handle(order: Any) -> None:
        handled.append(order)

    async with serve_responses(*[StubResponse(status, "<html>")] * 6, StubResponse(200, AVRO[0])) as app:
        settings = RegistrySettings(urls=(app.url,), backoff_s=0.001)
        async with Harness(handle, clock=clocks.SystemClock(), schema_registry=settings) as harness:
            await deliver(harness, NewRecord("shop", AVRO[1], timestamp_ms=1))
            assert (len(handled), await harness.dead_letters(handle)) == (1, [])


@pytest.mark.parametrize("value", [b"\0\xff\xff\xff\xffabc", b"\1" + bytes(20)], ids=["too large", "GUID"])
async def test_an_id_for_which_the_registry_has_no_route_is_no_outage(value: bytes) -> None:
    handle = declare("shop", dict)
    async with serve_responses(StubResponse(404, {"error_code": 404, "message": "HTTP 404 Not Found"})) as app:
        settings = RegistrySettings(urls=(app.url,))
        async with Harness(handle, clock=clocks.SystemClock(), schema_registry=settings) as harness:
            await deliver(harness, NewRecord("shop", value, timestamp_ms=1))
            [letter] = await harness.dead_letters(handle)
    assert letter.error_message.startswith("unknown schema id")
