"""Prints the CPU time to read another program's Avro record of seven fields, with each of two names for its class."""

from __future__ import annotations

import datetime
import decimal
import io
import json
import time
import timeit
from typing import Annotated, Any

import fastavro

from sixfold_events import Event, Field
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry

READS = 2_000
ROUNDS = 20
MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
FIELDS: dict[str, tuple[Any, Any, Any]] = {
    "order_id": ("string", str, "o-123456"),
    "customer": ("string", str, "c-42"),
    "quantity": ("int", int, 3),
    "price": (MONEY, Annotated[decimal.Decimal, Field(precision=9, scale=2)], decimal.Decimal("12.50")),
    "placed_at": (MILLIS, datetime.datetime, datetime.datetime(2026, 3, 1, tzinfo=datetime.UTC)),
    "is_paid": ("boolean", bool, True),
    "note": (["null", "string"], str | None, "at the door"),
}
"""The Avro type, the Python type and the value."""


def create_timer(class_name: str) -> timeit.Timer:
    fields = [{"name": name, "type": avro_type} for name, (avro_type, _, _) in FIELDS.items()]
    schema = {"type": "record", "name": "Order", "fields": fields}
    values = {name: value for name, (_, _, value) in FIELDS.items()}
    body = io.BytesIO()
    fastavro.schemaless_writer(body, schema, values)
    record = avro.build_id_prefix(7).prefix + body.getvalue()

    cls: Any = type(class_name, (Event,), {"__annotations__": {name: hint for name, (_, hint, _) in FIELDS.items()}})
    registry = TypeRegistry([cls])
    registry.add_schema(7, schema)
    assert registry.decode_as(cls, record) == cls(**values)
    return timeit.Timer(lambda: registry.decode_as(cls, record), timer=time.process_time)


def main() -> None:
    timers = [create_timer("Order"), create_timer("Purchase")]
    rounds = [[timer.timeit(READS) * 1e6 / READS for timer in timers] for _ in range(ROUNDS)]
    times_us = [min(samples) for samples in zip(*rounds, strict=True)]
    print(json.dumps({"cpu_us": min(times_us), "slower_cpu_us": max(times_us)}))


if __name__ == "__main__":
    main()
