"""CloudEvents over HTTP."""

from __future__ import annotations

import base64
from typing import Any
from unittest import mock

import msgspec
import pytest
import structlog
from tests.framework.gateway.conftest import RunningGateway
from tests.support.records import read_all

from sixfold import bus, errors
from sixfold.catalog import SAMPLES
from sixfold_events import Event
from sixfold_events.formats import avro, json_format
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.git import GitPushed

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture
def gateway(shared: RunningGateway) -> RunningGateway:
    return shared


SAMPLE: dict[str, Any] = msgspec.json.decode((SAMPLES / "git.pushed.json").read_bytes())
BINARY = {
    "ce-id": "e-1",
    "ce-source": "/tests",
    "ce-type": "git.pushed",
    "ce-specversion": "1.0",
    "ce-time": "2014-11-12T17:00:00.250Z",
}
STRUCTURED = "application/cloudevents+json"
BATCH = "application/cloudevents-batch+json"
PUSHED = msgspec.convert(SAMPLE, GitPushed)


def event(**changes: Any) -> dict[str, Any]:
    plain = {"specversion": "1.0", "id": "e-1", "source": "/tests", "type": "git.pushed", "data": SAMPLE}
    return {name: value for name, value in {**plain, **changes}.items() if value is not None}


async def post(gateway: RunningGateway, body: Any, media: str, **headers: str) -> Any:
    content = body if isinstance(body, bytes) else msgspec.json.encode(body)
    return await gateway.operator.post("/events", content=content, headers={"Content-Type": media, **headers})


READ: set[tuple[int, int]] = set()


async def read_new_records(gateway: RunningGateway, count: int) -> list[bus.Record]:
    """Records stored since the last call, which must be `count`."""
    records = [
        record for record in await read_all(gateway.bus, "git.pushed") if (record.partition, record.offset) not in READ
    ]
    READ.update((record.partition, record.offset) for record in records)
    assert len(records) == count
    return records


async def test_binary_mode_stores_the_event_and_its_attributes(gateway: RunningGateway) -> None:
    headers = {
        **BINARY,
        "ce-correlationid": "c-1",
        "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "tracestate": "vendor=1",
    }
    response = await post(gateway, SAMPLE, "application/json", **headers)
    assert response.status_code == 200
    [record] = await read_new_records(gateway, 1)
    position = {"topic": record.topic, "partition": record.partition, "offset": record.offset}
    assert response.json() == {"positions": [{"id": "e-1", **position}]}
    assert gateway.process.registry.decode(record.value, record.headers) == PUSHED
    names = dict(record.headers)
    assert (names["ce_id"], names["ce_source"], names["ce_type"]) == (b"e-1", b"/tests", b"git.pushed")
    assert names["ce_time"] == b"2014-11-12T17:00:00.250000Z"
    assert names["ce_correlationid"] == b"c-1"
    assert (names["traceparent"] or b"").startswith(b"00-0af7")
    assert names["tracestate"] == b"vendor=1"
    assert record.key == SAMPLE["repository"].encode()
    assert record.timestamp_ms == 1415811600250


async def test_both_modes_accept_json_and_avro(gateway: RunningGateway) -> None:
    body = avro.codec(GitPushed).encode(PUSHED)
    await post(gateway, event(), STRUCTURED)
    await post(gateway, event(data=None, data_base64=base64.b64encode(body).decode()), STRUCTURED)
    await post(gateway, body, "application/avro", **BINARY)
    records = await read_new_records(gateway, 3)
    assert [record.value for record in records] == [body] * 3
    assert abs(records[0].timestamp_ms - gateway.process.clock.now() * 1000) < 60_000


async def test_a_batch_is_stored_completely_and_in_order(gateway: RunningGateway) -> None:
    events = [event(id=f"e-{number}") for number in range(50)]
    response = await post(gateway, events, BATCH)
    positions = response.json()["positions"]
    assert [position["id"] for position in positions] == [f"e-{number}" for number in range(50)]
    assert [position["offset"] for position in positions] == [
        position.offset for position in await read_new_records(gateway, 50)
    ]
    assert (await post(gateway, [], BATCH)).json() == {"positions": []}


async def test_a_batch_with_an_invalid_event_is_not_stored(gateway: RunningGateway) -> None:
    bad = event(id="e-2", data={**SAMPLE, "pushed_at_ms": "soon"})
    response = await post(gateway, [event(), event(), bad], BATCH)
    assert response.status_code == 422
    assert (response.json()["index"], response.json()["field"]) == (2, "data.pushed_at_ms")
    await read_new_records(gateway, 0)


BAD: list[tuple[str, dict[str, Any], int, str]] = [
    ("an unknown type", {"type": "git.pushd"}, 422, "type"),
    ("no type", {"type": None}, 422, "type"),
    ("no id", {"id": None}, 422, "id"),
    ("an empty id", {"id": ""}, 422, "id"),
    ("an id that is a number", {"id": 7}, 422, "id"),
    ("an endless id", {"id": "x" * 2000}, 422, "id"),
    ("no source", {"source": None}, 422, "source"),
    ("another version", {"specversion": "0.3"}, 422, "specversion"),
    ("a time that is none", {"time": "yesterday"}, 422, "time"),
    ("a time without an offset", {"time": "2014-11-12T17:00:00"}, 422, "time"),
    ("no data", {"data": None}, 422, "data"),
    ("data that is no object", {"data": [1]}, 422, "data"),
    ("a missing field", {"data": {}}, 422, "data.repository"),
    ("an unknown field", {"data": {**SAMPLE, "pushr": 1}}, 422, "data.pushr"),
    ("a number beyond 64 bits", {"data": {**SAMPLE, "pushed_at_ms": 2**70}}, 422, ""),
    ("both data and data_base64", {"data_base64": "AA=="}, 422, "data"),
    ("base64 that is none", {"data": None, "data_base64": "!"}, 422, "data_base64"),
    ("Avro that is none", {"data": None, "data_base64": "AAAA"}, 422, "data_base64"),
    ("too large for its topic", {"data": {**SAMPLE, "ref": "x" * 1_000_001}}, 413, ""),
]


@pytest.mark.parametrize(("name", "changes", "status", "field"), BAD, ids=[case[0] for case in BAD])
async def test_an_invalid_event_is_named_and_not_stored(
    gateway: RunningGateway, name: str, changes: dict[str, Any], status: int, field: str
) -> None:
    response = await post(gateway, event(**changes), STRUCTURED)
    assert response.status_code == status, (name, response.text)
    assert response.json().get("field", "") == field
    assert changes.get("type") is None or "git.pushed" in response.json()["detail"], "the nearest type is named"
    assert response.headers["Content-Type"] == "application/problem+json"
    await read_new_records(gateway, 0)


@pytest.mark.parametrize(
    ("body", "media", "status"),
    [
        (b"{", STRUCTURED, 400),
        (b"\xff", STRUCTURED, 400),
        (b"[]", STRUCTURED, 400),
        (b"{}", BATCH, 400),
        (b"[1]", BATCH, 400),
        (b"{}", "application/json", 400),
        (b"x", "text/plain", 415),
    ],
)
async def test_a_request_that_is_not_a_cloudevent_is_rejected(
    gateway: RunningGateway, body: bytes, media: str, status: int
) -> None:
    response = await post(gateway, body, media)
    assert response.status_code == status
    assert response.json()["detail"]


async def test_limits_are_checked_before_the_data_is_parsed(gateway: RunningGateway) -> None:
    numbers = [1.5] * 1_100_000
    requests = [
        (event(data={**SAMPLE, "x": numbers}), STRUCTURED, 413),
        ([event(data={**SAMPLE, "x": numbers})], BATCH, 413),
        ({**SAMPLE, "x": numbers}, "application/json", 413),
        (event(x=numbers), STRUCTURED, 422),
        (event(data=None, data_base64=numbers), STRUCTURED, 422),
        ([{"x": [1.5]}] * 10_001, BATCH, 413),
    ]
    with mock.patch.object(json_format, "parse", wraps=json_format.parse) as parse:
        for body, media, status in requests:
            assert (await post(gateway, body, media, **BINARY)).status_code == status
    assert max(len(call.args[0]) for call in parse.call_args_list) < 100
    assert (await post(gateway, event(data={**SAMPLE, "ref": "," * 900_000}), STRUCTURED)).status_code == 200
    await read_new_records(gateway, 1)


@pytest.mark.parametrize("media", [STRUCTURED, BATCH, "application/json"])
@pytest.mark.parametrize("depth", [500, 5_000, 100_000])
async def test_json_that_is_nested_too_deeply_is_a_client_error(
    gateway: RunningGateway, media: str, depth: int
) -> None:
    deep = b"[" * depth + b"]" * depth
    encoded = msgspec.json.encode(event(data=None))
    body = {STRUCTURED: encoded[:-1] + b',"data":' + deep + b"}", BATCH: deep, "application/json": deep}[media]
    response = await post(gateway, body, media, **(BINARY if media == "application/json" else {}))
    assert response.status_code in ((400,) if depth == 100_000 else (400, 422)), response.text
    assert response.json()["detail"]
    await read_new_records(gateway, 0)


async def test_an_error_that_the_response_hides_is_logged(gateway: RunningGateway) -> None:
    failing = mock.patch.object(type(gateway.bus), "publish", side_effect=errors.SixfoldError("the reason"))
    with failing, structlog.testing.capture_logs() as logged:
        assert (await gateway.operator.post("/events", json=SAMPLE, headers=BINARY)).status_code == 500
    assert "the reason" in str(logged)


async def test_a_type_with_several_topics_is_rejected(gateway: RunningGateway) -> None:
    class Other(Event, type="git.pushed", topic="other"):
        pass

    with mock.patch.object(TypeRegistry, "list_classes", TypeRegistry([GitPushed, Other]).list_classes):
        response = await post(gateway, event(), STRUCTURED)
    assert response.status_code == 422
    assert "type=" in response.json()["detail"]
