"""Records that libraries beside Sixfold have written (`neighbours.json`), through the decoder of a worker."""

from __future__ import annotations

import contextlib
import datetime
import json
import types
from collections.abc import AsyncIterator
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pytest
from google.protobuf import duration_pb2, timestamp_pb2
from starlette.responses import JSONResponse
from tests.framework.events.test_dialects import declare, define_message
from tests.support import servers

from sixfold import Event, Field
from sixfold.bus import Record
from sixfold.process import Process
from sixfold.schema_registry.resolver import SchemaResolver
from sixfold.schema_registry.settings import RegistrySettings
from sixfold.supervisor import listener
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import DecodeError
from sixfold_events.records.type_registry import TypeRegistry

CASES = json.loads(Path(__file__).with_name("neighbours.json").read_text())["cases"]
WAIT = define_message("Wait", wait=duration_pb2.Duration, at=timestamp_pb2.Timestamp)
ORDER = define_message("Order", order_id="string", amount_cents="int64", note="string", status=["NEW", "PAID"])


class Address(msgspec.Struct):
    city: str


def define(event_format: Any, defaults: Any = (), rename: Any = None, **hints: Any) -> Any:
    options = {"topic": "orders", "type": "order.placed", "format": event_format, "rename": rename}
    return types.new_class(
        "Order", (Event,), options, lambda namespace: namespace.update(defaults, __annotations__=hints)
    )


JSON_ORDER = define("json", {"order_id": "", "cents": 0}, order_id=str, cents=int)
PROTOBUF_ORDER = define(ORDER, order_id=str, amount_cents=int, note=str, status=str)
CLASSES = {
    "a schema with a reference": define("avro", order_id=str, addr=Address),
    "a date's default as text": define("avro", order_id=str, d=datetime.date),
    "the end of a month with nanoseconds": define("json", until=datetime.datetime),
    "the same as a Timestamp": define(WAIT, at=datetime.datetime),
    "more digits than the precision": define("avro", d=Annotated[Decimal, Field(precision=12, scale=2)]),
    "a CloudEvent without a content-type header": JSON_ORDER,
    "Protobuf without message indexes": PROTOBUF_ORDER,
    "JSON in data_base64, from SetData with []byte": JSON_ORDER,
    "a nil slice, and a float that was whole before": define("json", {"tags": []}, tags=list[str], price=float),
    "a 64-bit integer as text": define("json", rename="camel", order_id=str, amount_cents=int),
    "AWS Glue's format": define("avro", order_id=str),
    "-1.5 s with mixed signs": define(WAIT, wait=datetime.timedelta),
    "arrays in blocks with sizes": define("avro", x=list[int], n=list[int], order_id=str),
    "Go's zero time": define("avro", order_id=str, d=datetime.datetime),
    "Java's binary mode": JSON_ORDER,
    "Java's binary mode with Protobuf": PROTOBUF_ORDER,
    "Java's structured mode without datacontenttype": JSON_ORDER,
    "Java's structured mode with Protobuf": PROTOBUF_ORDER,
    "Java's structured mode without data": JSON_ORDER,
    "Rust's nanoseconds before 1970": define(WAIT, wait=datetime.timedelta, at=datetime.datetime),
    "Rust's -0.5 s": define(WAIT, wait=datetime.timedelta),
    "the lowest int64, and a newer enum value": PROTOBUF_ORDER,
}
REASONS = {
    "Java's structured mode without data": "expected a CloudEvent with data or data_base64",
    "AWS Glue's format": "AWS Glue Schema Registry, which is not supported",
    "-1.5 s with mixed signs": "field wait: is not a valid value of its type",
}
"""Of the cases that are dead letters."""


@contextlib.asynccontextmanager
async def serve_registry(case: dict[str, Any]) -> AsyncIterator[RegistrySettings]:
    """Serves the case's responses, or else its schema under each id. A `.proto` file is also the topic's subject."""
    is_protobuf = isinstance(case.get("schema"), str)
    paths = ("/schemas/ids/", "/subjects/orders-value/") if is_protobuf else ("/schemas/ids/",)

    async def respond(scope: Any, receive: Any, send: Any) -> None:
        body = case.get("registry", {}).get(scope["path"])
        if body is None and "schema" in case and scope["path"].startswith(paths):
            body = {"schema": case["schema"]}
        response = JSONResponse({"error_code": 40401, "message": "not found"}, 404)
        if body is not None and is_protobuf:
            version = {"id": 1, "version": 1, "schemaType": "PROTOBUF", **body}
            response = JSONResponse([1] if scope["path"].endswith("/versions") else version)
        elif body is not None:
            response = JSONResponse({"id": 1, "version": 1, **body, "schema": json.dumps(body["schema"])})
        await response(scope, receive, send)

    with servers.open_listener() as listen:
        async with servers.serve_app(respond, listen, lifespan="off"):
            yield RegistrySettings(urls=(listener.get_local_url(listen),))


async def decode(case: dict[str, Any], data_dir: Path) -> Any:
    cls = CLASSES[case["name"]]
    headers = [(name, value.encode()) for name, value in case.get("headers", {}).items()]
    record = Record("orders", 0, 0, 0, None, bytes.fromhex(case["hex"]), headers)
    process = Process(name="test", data_dir=data_dir, registry=TypeRegistry([cls]))
    decoder = create_decoder(declare(cls), process.registry)
    if cls.__event__.format == "json":
        return decoder.decode(record)
    async with serve_registry(case) as settings, contextlib.AsyncExitStack() as stack:
        resolver = SchemaResolver(process, settings)
        stack.push_async_callback(resolver.close)
        return await resolver.decode_with_lookup(lambda: decoder.decode(record))


@pytest.mark.parametrize("case", CASES, ids=[case["name"] for case in CASES])
async def test_a_record_of_another_library_is_read_or_rejected_with_its_reason(
    case: dict[str, Any], tmp_path: Path
) -> None:
    if reason := REASONS.get(case["name"]):
        with pytest.raises(DecodeError, match=reason):
            await decode(case, tmp_path)
        return
    event = await decode(case, tmp_path)
    for name, expected in case["right"].items():
        value = getattr(event, name)
        assert value == msgspec.convert(expected, type(value)), name
