"""The REST API: what each path answers and which error code each rejection has."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from tests.cloud.schema_registry.local_server import (
    ID,
    NEEDED,
    V1,
    V2,
    RunningRegistry,
    build_body,
    record,
    serve_registry,
)
from tests.support import buses

from sixfold_events.formats import avro, canonical


@pytest.fixture
async def registry(tmp_path: Path) -> AsyncIterator[RunningRegistry]:
    async with serve_registry(buses.BusLocation("embedded:", tmp_path)) as running:
        yield running


async def test_confluents_client_registers_finds_checks_and_deletes(registry: RunningRegistry) -> None:
    one, two, needed = (Schema(json.dumps(schema), "AVRO") for schema in (V1, V2, NEEDED))

    def use(client: Any) -> None:
        assert client.test_compatibility("a", one) is True  # the subject is new
        first = client.register_schema_full_response("a", one)
        second = client.register_schema("a", two, normalize_schemas=True)
        assert (client.get_schema_types(), client.get_contexts()) == (["AVRO", "JSON", "PROTOBUF"], ["."])
        client.clear_caches()
        assert json.loads(client.get_schema_by_guid(first.guid).schema_str) == V1
        assert client.lookup_schema("a", two).version == 2
        assert client.get_latest_version("a").schema_id == second
        assert client.test_compatibility("a", one) is True
        assert client.test_compatibility_all_versions("a", needed) is False
        client.set_compatibility("a", "FULL")
        assert client.get_compatibility("a") == "FULL"
        client.update_mode("a", "READONLY")
        assert client.get_mode("a") == "READONLY"
        client.delete_mode("a")
        assert client.delete_subject("a", permanent=False) == [1, 2]
        assert client.test_compatibility("a", needed) is True

    with SchemaRegistryClient({"url": registry.url, "basic.auth.user.info": f"anyone:{registry.token}"}) as client:
        await asyncio.to_thread(use, client)  # it blocks, and the registry runs in this loop


async def test_a_schema_is_registered_once_and_found_by_everything(registry: RunningRegistry) -> None:
    first = await registry.register("order-value", V1)
    assert first == await registry.register("order-value", V1)
    assert (first["version"], first["id"]) == (1, avro.fingerprint(V1))
    text = canonical.to_text(V1)
    expected = {**first, "subject": "order-value", "schemaType": "AVRO", "schema": text}
    for version in ("1", "latest", "-1"):
        assert await registry.request("GET", f"/subjects/order-value/versions/{version}") == expected
    assert await registry.request("POST", "/subjects/order-value", build_body(V1)) == expected
    plain = {"schema": text, "schemaType": "AVRO", "id": first["id"], "guid": first["guid"]}
    assert await registry.request("GET", f"/schemas/ids/{first['id']}") == plain
    assert await registry.request("GET", f"/schemas/guids/{first['guid']}") == plain
    assert await registry.request("GET", f"/schemas/guids/{first['guid']}/ids") == [{"context": ".", "id": first["id"]}]
    assert await registry.request("GET", f"/schemas/ids/{first['id']}/schema") == V1
    assert await registry.request("GET", "/subjects/order-value/versions/1/schema") == V1
    assert await registry.request("GET", "/subjects/order-value/versions/1/referencedby") == []


async def test_one_schema_in_two_subjects_has_one_id_and_outlives_one_of_them(registry: RunningRegistry) -> None:
    one = await registry.register("a", V2)
    await registry.register("b", V1)
    two = await registry.register("b", {**V2, "fields": [dict(reversed(field.items())) for field in V2["fields"]]})
    assert (one["id"], one["guid"], one["version"], two["version"]) == (two["id"], two["guid"], 1, 2)
    assert await registry.request("GET", f"/schemas/ids/{one['id']}/versions") == [
        {"subject": "a", "version": 1},
        {"subject": "b", "version": 2},
    ]
    assert await registry.request("GET", f"/schemas/ids/{one['id']}/subjects") == ["a", "b"]
    for permanent in ("", "?permanent=true"):
        await registry.request("DELETE", f"/subjects/a{permanent}")
    assert await registry.request("GET", f"/schemas/ids/{one['id']}/subjects") == ["b"]


async def test_lists_can_be_narrowed(registry: RunningRegistry) -> None:
    for subject in ("a-value", "b-value", "b-key", "shop/Order"):
        await registry.register(subject, V1)
    await registry.register("b-value", V2)
    await registry.request("DELETE", "/subjects/b-key")
    await registry.request("DELETE", "/subjects/b-value/versions/1")
    for path, expected in {
        "/subjects": ["a-value", "b-value", "shop/Order"],
        "/subjects?subjectPrefix=b": ["b-value"],
        "/subjects?deleted=True&limit=-1": ["a-value", "b-key", "b-value", "shop/Order"],
        "/subjects?deletedOnly=true": ["b-key"],
        "/subjects?deleted_only=True": ["b-key"],
        "/subjects?offset=1&limit=1": ["b-value"],
        "/subjects/shop%2FOrder/versions": [1],
        "/subjects/b-value/versions": [2],
        "/subjects/b-value/versions?deleted=true": [1, 2],
        "/subjects/b-value/versions?deletedOnly=true": [1],
    }.items():
        assert await registry.request("GET", path) == expected, path
    for path, versions in {
        "/schemas?subjectPrefix=b&deleted=true": [("b-key", 1), ("b-value", 1), ("b-value", 2)],
        "/schemas?latestOnly=true": [("a-value", 1), ("b-value", 2), ("shop/Order", 1)],
    }.items():
        assert [(version["subject"], version["version"]) for version in await registry.request("GET", path)] == versions


ODD = (
    '["null", {"type": ["int"]}, {"type": ["int"]}]',
    '{"type": "string", "items": 5}',
    '{"type": "string", "doc": "\\ud800"}',
    '{"type": "double", "default": 1e999}',
    json.dumps(V1 | {"aliases": 5}),
    json.dumps(record(ID | {"aliases": [5]})),
)
REJECTIONS: list[tuple[str, str, Any, int, int]] = [
    ("GET", "/subjects/none/versions", None, 404, 40401),
    ("GET", "/subjects/none/versions/1", None, 404, 40401),
    ("GET", "/subjects/none/versions/latest", None, 404, 40401),
    ("POST", "/subjects/none", build_body(V1), 404, 40401),
    ("DELETE", "/subjects/none", None, 404, 40401),
    ("DELETE", "/subjects/none/versions/1", None, 404, 40401),
    ("POST", "/compatibility/subjects/none/versions/1", build_body(V1), 404, 40401),
    ("GET", "/subjects/there/versions/9", None, 404, 40402),
    ("DELETE", "/subjects/there/versions/9", None, 404, 40402),
    ("POST", "/compatibility/subjects/there/versions/9", build_body(V1), 404, 40402),
    ("POST", "/subjects/there", build_body(NEEDED), 404, 40403),
    ("GET", "/schemas/ids/12", None, 404, 40403),
    ("GET", "/schemas/ids/many", None, 404, 40403),
    ("GET", "/schemas/guids/6b1b1f3c-0000-0000-0000-000000000000", None, 404, 40403),
    ("DELETE", "/subjects/there?permanent=true", None, 404, 40405),
    ("DELETE", "/subjects/there/versions/1?permanent=true", None, 404, 40407),
    ("GET", "/config/there", None, 404, 40408),
    ("DELETE", "/config/there", None, 404, 40408),
    ("GET", "/mode/there", None, 404, 40409),
    ("DELETE", "/mode/there", None, 404, 40409),
    ("POST", "/subjects/there/versions", {"schema": "{"}, 422, 42201),
    ("POST", "/subjects/there/versions", {"schema": '{"type":"nonsense"}'}, 422, 42201),
    ("POST", "/subjects/there/versions", {}, 422, 42201),
    ("POST", "/subjects/there/versions", build_body(V1, schemaType="XML"), 422, 42201),
    ("POST", "/subjects/json/versions", {"schema": "{", "schemaType": "JSON"}, 422, 42201),
    ("POST", "/subjects/there/versions", build_body(V1, schemaType="JSON"), 409, 409),
    ("POST", "/subjects/there/versions", build_body(V1, references=[{"name": "x"}]), 422, 42201),
    ("POST", "/subjects/there/versions", build_body(V1, ruleSet={"domainRules": []}), 422, 42201),
    ("POST", "/subjects/there/versions", build_body(V1, id="seven"), 422, 42201),
    ("POST", "/subjects/there/versions", build_body(V1, id=2**31), 422, 42201),
    *(("POST", "/subjects/odd/versions", {"schema": text}, 422, 42201) for text in ODD),
    ("POST", "/subjects/huge/versions", build_body(V1 | {"doc": "x" * 1_200_000}), 422, 42201),
    ("GET", "/subjects/there/versions/newest", None, 422, 42202),
    ("GET", "/subjects/there/versions/0", None, 422, 42202),
    ("GET", f"/subjects/there/versions/{'1' * 5000}", None, 422, 42202),
    ("PUT", "/config", {"compatibility": "SIDEWARD"}, 422, 42203),
    ("PUT", "/config/there", {}, 422, 42203),
    ("PUT", "/mode", {"mode": "SOMETIMES"}, 422, 42204),
    ("POST", "/subjects/there/versions", build_body(V2, id=7), 422, 42205),
    ("POST", "/subjects/there/versions", build_body(V2, version=9), 422, 42205),
    ("PUT", "/mode/there", {"mode": "IMPORT"}, 422, 42205),
    ("PUT", "/config/there", {"compatibility": "FULL", "compatibilityGroup": "app"}, 422, 42205),
    ("POST", f"/subjects/{'s' * 1001}/versions", build_body(V1), 422, 42208),
    ("POST", "/subjects/a%00b/versions", build_body(V1), 422, 42208),
    ("POST", "/subjects/there/versions", build_body(NEEDED), 409, 409),
]


async def test_a_rejection_has_the_code_that_clients_know(registry: RunningRegistry) -> None:
    await registry.register("there", V1)
    for method, path, body, status, code in REJECTIONS:
        assert await registry.request_error(method, path, body) == (status, code), (method, path)
    assert await registry.request("GET", "/subjects?deleted=true") == ["there"]
    assert await registry.request("GET", "/subjects/there/versions?deleted=true") == [1]
    assert await registry.request("GET", "/config") == {"compatibilityLevel": "BACKWARD"}


async def test_a_body_that_is_no_json_is_rejected(registry: RunningRegistry) -> None:
    for content in (b"{", b"[1]", b"\xff"):
        response = await registry.http.post(f"{registry.url}/subjects/a/versions", content=content)
        assert (response.status_code, response.json()["error_code"]) == (400, 400)
    assert await registry.request_error("GET", "/subjects?limit=ten") == (400, 400)


async def test_requests_without_a_credential_are_rejected(registry: RunningRegistry) -> None:
    async with httpx.AsyncClient(trust_env=False) as client:
        for path in ("/", "/subjects", "/schemas/ids/1", "/config"):
            assert (await client.get(registry.url + path)).status_code == 401
        assert (await client.get(f"{registry.url}/subjects", auth=("anyone", registry.token))).status_code == 200
        assert (await client.get(f"{registry.url}/subjects", auth=("anyone", "wrong"))).status_code == 401
        assert (await client.head(f"{registry.url}/subjects", auth=("anyone", registry.token))).status_code == 200


@pytest.mark.parametrize(
    ("level", "third", "allowed"),
    [
        ("NONE", NEEDED, True),
        ("BACKWARD", record(ID, {"name": "note", "type": "string"}), True),
        ("BACKWARD_TRANSITIVE", record(ID, {"name": "note", "type": "string"}), False),
        ("FORWARD", record(), False),
    ],
)
async def test_a_level_decides_on_the_next_version(
    registry: RunningRegistry, level: str, third: Any, allowed: bool
) -> None:
    for subject, config in (("own", "/config/own"), ("global", "/config")):
        await registry.register(subject, V1)
        await registry.register(subject, V2)
        assert await registry.request("PUT", config, {"compatibility": level.lower()}) == {"compatibility": level}
        response = await registry.http.post(f"{registry.url}/subjects/{subject}/versions", json=build_body(third))
        assert response.status_code == (200 if allowed else 409), response.text


async def test_settings_are_read_set_and_removed(registry: RunningRegistry) -> None:
    assert await registry.request("GET", "/config") == {"compatibilityLevel": "BACKWARD"}
    await registry.request("PUT", "/config/a", {"compatibility": "FULL"})
    assert await registry.request("GET", "/config/a") == {"compatibilityLevel": "FULL"}
    assert await registry.request("DELETE", "/config/a") == {"compatibility": "FULL"}
    await registry.request("PUT", "/config", {"compatibility": "NONE"})
    assert await registry.request("GET", "/config/a?defaultToGlobal=true") == {"compatibilityLevel": "NONE"}
    assert await registry.request("DELETE", "/config") == {"compatibility": "NONE"}
    assert await registry.request("GET", "/config") == {"compatibilityLevel": "BACKWARD"}
    assert await registry.request("GET", "/mode") == {"mode": "READWRITE"}
    assert await registry.request("GET", "/mode/a?defaultToGlobal=true") == {"mode": "READWRITE"}
    assert await registry.request("GET", "/subjects?deleted=true") == []


async def test_a_read_only_subject_rejects_changes(registry: RunningRegistry) -> None:
    await registry.register("a", V1)
    await registry.request("PUT", "/mode/a", {"mode": "READONLY"})
    assert (await registry.register("a", V1))["version"] == 1
    assert await registry.request_error("POST", "/subjects/a/versions", build_body(V2)) == (422, 42205)
    assert await registry.request_error("DELETE", "/subjects/a") == (422, 42205)
    await registry.request("PUT", "/mode/a", {"mode": "READWRITE"})
    await registry.request("PUT", "/mode", {"mode": "READONLY_OVERRIDE"})
    assert await registry.request_error("POST", "/subjects/a/versions", build_body(V2)) == (422, 42205)
    await registry.request("PUT", "/mode", {"mode": "READONLY"})
    assert (await registry.register("a", V2))["version"] == 2


async def test_an_import_keeps_ids_and_versions(registry: RunningRegistry) -> None:
    await registry.request("PUT", "/mode", {"mode": "IMPORT"})
    first = await registry.request("POST", "/subjects/a/versions", build_body(V2, id=7, version=3))
    assert (first["id"], first["version"]) == (7, 3)
    assert await registry.request("POST", "/subjects/a/versions", build_body(V2, id=7, version=3)) == first
    assert (await registry.request("POST", "/subjects/a/versions", build_body(NEEDED, id=9, version=1)))["version"] == 1
    assert await registry.request_error("POST", "/subjects/b/versions", build_body(V1, id=7)) == (422, 42205)
    assert await registry.request_error("POST", "/subjects/a/versions", build_body(V1, id=8, version=3)) == (422, 42205)
    assert await registry.request_error("POST", "/subjects/b/versions", build_body(V1)) == (422, 42205)
    await registry.request("PUT", "/mode", {"mode": "READWRITE"})
    assert await registry.request("GET", "/subjects/a/versions") == [1, 3]
    assert (await registry.register("b", V2))["id"] == 7


async def test_a_soft_deletion_hides_and_a_hard_one_removes(registry: RunningRegistry) -> None:
    first = await registry.register("a", V1)
    second = await registry.register("a", V2)
    assert await registry.request("DELETE", "/subjects/a/versions/1") == 1
    assert await registry.request_error("DELETE", "/subjects/a/versions/1") == (404, 40406)
    assert await registry.request_error("GET", "/subjects/a/versions/1") == (404, 40402)
    assert (await registry.request("GET", "/subjects/a/versions/1?deleted=true"))["deleted"] is True
    assert (await registry.request("GET", f"/schemas/ids/{first['id']}"))["schema"] == canonical.to_text(V1)
    assert await registry.request("DELETE", "/subjects/a/versions/1?permanent=true") == 1
    assert await registry.request_error("GET", f"/schemas/ids/{first['id']}") == (404, 40403)
    assert await registry.request("DELETE", "/subjects/a") == [2]
    assert await registry.request_error("DELETE", "/subjects/a") == (404, 40404)
    assert await registry.request_error("GET", "/subjects/a/versions") == (404, 40401)
    assert await registry.request("DELETE", "/subjects/a?permanent=true") == [2]
    assert await registry.request_error("DELETE", "/subjects/a?permanent=true") == (404, 40401)
    assert await registry.request_error("GET", f"/schemas/ids/{second['id']}") == (404, 40403)


async def test_a_deleted_schema_comes_back_under_its_id(registry: RunningRegistry) -> None:
    first = await registry.register("a", V1)
    await registry.request("DELETE", "/subjects/a")
    again = await registry.register("a", V1)
    assert (again["id"], again["version"]) == (first["id"], 2)
    for permanent in ("", "?permanent=true"):
        await registry.request("DELETE", f"/subjects/a{permanent}")
    other = await registry.register("a", {**V1, "doc": "Other words, same fingerprint."})
    assert (other["id"], other["version"]) == (first["id"] + 1, 1)
    assert (await registry.register("b", V1))["id"] == first["id"]


async def test_clients_find_what_they_look_for_first(registry: RunningRegistry) -> None:
    assert await registry.request("GET", "/") == {}
    assert (await registry.request("GET", "/v1/metadata/version"))["version"]
    assert (await registry.request("GET", "/v1/metadata/id"))["id"] == "sixfold"
