"""Schemas that refer to others, and schemas of the types PROTOBUF and JSON."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from tests.cloud.schema_registry.local_server import ID, RunningRegistry, build_body, record, serve_registry
from tests.support import buses, orders_pb2

CITY = {"name": "city", "type": "string"}
ADDRESS = {"type": "record", "name": "geo.Address", "fields": [CITY]}
ORDER = record(ID, {"name": "address", "type": "geo.Address"})


@pytest.fixture
async def registry(tmp_path: Path) -> AsyncIterator[RunningRegistry]:
    async with serve_registry(buses.BusLocation("embedded:", tmp_path)) as running:
        yield running


def build_order(version: int) -> dict[str, Any]:
    return build_body(ORDER, references=[{"name": "geo.Address", "subject": "address", "version": version}])


async def test_a_schema_is_served_with_its_references_whose_versions_are_fixed(registry: RunningRegistry) -> None:
    assert await registry.request_error("POST", "/subjects/order/versions", build_order(1)) == (422, 42201)
    await registry.register("address", ADDRESS)
    assert await registry.request_error("POST", "/subjects/order/versions", build_body(ORDER)) == (422, 42201)
    order = await registry.request("POST", "/subjects/order/versions", build_order(-1))
    assert await registry.request("POST", "/subjects/order/versions", build_order(1)) == order
    for response in (
        await registry.request("POST", "/subjects/order", build_order(1)),
        await registry.request("GET", f"/schemas/ids/{order['id']}"),
        await registry.request("GET", "/subjects/order/versions/1"),
    ):
        assert (json.loads(response["schema"]), response["references"]) == (ORDER, build_order(1)["references"])
    assert await registry.request("GET", "/subjects/address/versions/1/referencedby") == [order["id"]]


async def test_compatibility_includes_the_referenced_types(registry: RunningRegistry) -> None:
    await registry.request("PUT", "/config/address", {"compatibility": "NONE"})
    street = {"name": "street", "type": "string"}
    for fields in ([CITY], [CITY, street], [CITY, street | {"default": ""}]):
        await registry.register("address", ADDRESS | {"fields": fields})
    first = await registry.request("POST", "/subjects/order/versions", build_order(1))
    check = await registry.request("POST", "/compatibility/subjects/order/versions/1?verbose=true", build_order(2))
    assert "street has no default" in check["messages"][0]
    assert await registry.request_error("POST", "/subjects/order/versions", build_order(2)) == (409, 409)
    assert (await registry.request("POST", "/subjects/order/versions", build_order(3)))["id"] != first["id"]


async def test_a_referenced_version_stays_and_an_id_keeps_its_meaning(registry: RunningRegistry) -> None:
    await registry.register("address", ADDRESS)
    first = await registry.request("POST", "/subjects/order/versions", build_order(1))
    for path in ("/subjects/address", "/subjects/address/versions/1"):
        assert await registry.request_error("DELETE", path) == (422, 42206)
    await registry.request("DELETE", "/subjects/order")
    await registry.request("DELETE", "/subjects/address")
    for path in ("/subjects/address", "/subjects/address/versions/1"):
        assert await registry.request_error("DELETE", f"{path}?permanent=true") == (422, 42206)
    await registry.request("DELETE", "/subjects/order?permanent=true")
    await registry.request("DELETE", "/subjects/address?permanent=true")
    await registry.register("address", ADDRESS | {"fields": [CITY | {"type": "long"}]})
    assert (await registry.request("POST", "/subjects/order/versions", build_order(1)))["id"] != first["id"]


@pytest.mark.parametrize(
    ("kind", "first", "second"), [("PROTOBUF", "message A {}", "message B {}"), ("JSON", "{}", '{"type": "object"}')]
)
async def test_a_level_that_cannot_be_checked_rejects_a_second_version(
    registry: RunningRegistry, kind: str, first: str, second: str
) -> None:
    old, new = ({"schema": text, "schemaType": kind} for text in (first, second))
    registered = await registry.request("POST", "/subjects/a/versions", old)
    assert await registry.request("POST", "/subjects/a/versions", old) == registered
    assert (await registry.request("GET", f"/schemas/ids/{registered['id']}")).items() >= old.items()
    assert await registry.request("POST", "/compatibility/subjects/a/versions", new) == {"is_compatible": False}
    rejection = await registry.request("POST", "/subjects/a/versions", new, status=409)
    assert "BACKWARD cannot be checked" in rejection["message"]
    await registry.request("PUT", "/config/a", {"compatibility": "NONE"})
    assert (await registry.request("POST", "/subjects/a/versions", new))["version"] == 2


async def test_confluents_serializers_work_with_each_type(registry: RunningRegistry) -> None:
    await registry.register("address", ADDRESS)
    order = {"id": "o-1", "address": {"city": "Oslo"}}
    message = orders_pb2.OrderPlaced(order_id="o-1")

    def use(client: Any) -> None:
        schema = Schema(json.dumps(ORDER), "AVRO", [SchemaReference("geo.Address", "address", 1)])
        for topic, value, write, read in (
            ("a", order, AvroSerializer(client, schema), AvroDeserializer(client)),
            ("b", order, JSONSerializer('{"title": "Order"}', client), JSONDeserializer(None, None, client)),
            ("c", message, ProtobufSerializer(type(message), client), ProtobufDeserializer(type(message), {}, client)),
        ):
            context = SerializationContext(topic, MessageField.VALUE)
            encoded = write(value, context)
            client.clear_caches()
            assert read(encoded, context) == value

    with SchemaRegistryClient({"url": registry.url, "basic.auth.user.info": f"anyone:{registry.token}"}) as client:
        await asyncio.to_thread(use, client)
