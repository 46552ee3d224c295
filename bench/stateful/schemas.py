"""The Avro schemas of Sixfold's events, for programs that do not use Sixfold."""

from __future__ import annotations

import io
from typing import Any

import fastavro

PREFIX_BYTES = 5
"""A value starts with a zero byte and the id of its schema."""


def _build_record(name: str, /, **fields: Any) -> dict[str, Any]:
    listed = [{"name": field, "type": kind} for field, kind in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


def _parse(name: str, **fields: Any) -> Any:
    return fastavro.parse_schema(_build_record(name, **fields))


BID = _parse("Bid", auction="string", bidder="string", price="long", at_ms="long", extra="string")
RESULT = _parse("Result", key="string", at_ms="long", value="long", note="string")

_ADDRESS = _build_record("Address", name="string", street="string", city="string", postcode="string", country="string")
_TAGS = {"type": "array", "items": "string"}
_ITEM = _build_record("Item", sku="string", title="string", quantity="long", price_cents="long", tags=_TAGS)
_ORDER = _build_record(
    "Order",
    order_id="string",
    customer="string",
    placed_at={"type": "long", "logicalType": "timestamp-micros"},
    channel="string",
    coupon=["null", "string"],
    shipping=_ADDRESS,
    items={"type": "array", "items": _ITEM},
    metadata={"type": "map", "values": "string"},
)
ORDER = fastavro.parse_schema(_ORDER)
SCORED_ORDER = _parse("ScoredOrder", customer="string", order_count="long", total_cents="long", order=_ORDER)


def encode(schema: Any, fields: Any, prefix: bytes = bytes(PREFIX_BYTES)) -> bytes:
    value = io.BytesIO()
    value.write(prefix)
    fastavro.schemaless_writer(value, schema, fields)
    return value.getvalue()


def decode(schema: Any, value: bytes) -> Any:
    return fastavro.schemaless_reader(io.BytesIO(value[PREFIX_BYTES:]), schema, None)
