"""The records of emitted events."""

from __future__ import annotations

import dataclasses
import random
import uuid
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.framework.sample_events import Order

from sixfold import Context, Event, event_type, function
from sixfold.bus.base import UNKNOWN_BYTES, NewRecord, Record, decode_outputs
from sixfold.invocation import outputs
from sixfold.invocation.effects import Effects
from sixfold.process import Process
from sixfold.testing import ManualClock
from sixfold.worker.partition import compute_record_bytes
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry


class Flat(Event, topic="out", key="text"):
    text: str


class Keyless(Event, topic="out", format="json"):
    text: str


@event_type(topic="out", key="text")
@dataclasses.dataclass
class Model:
    text: str


CLASSES: list[Any] = [Flat, Keyless, Model]


@function(on=Order, emits=CLASSES)
async def emit(order: Order, ctx: Context) -> None: ...


def encode_outputs(
    seed: int, directory: Path, *, reads_cause: bool, uses_publisher: bool = False
) -> tuple[list[NewRecord], int]:
    rng = random.Random(seed)
    names = ["ce_id", "ce_id", "ce_source", "ce_correlationid", "traceparent", "tracestate"]
    values = [None, b"", b"a", b"bb", b"ccc", b"dddd", "é".encode(), b"\xff"]
    share = rng.choice([0, 0.8, 0.8, 0.8])
    headers = [(name, rng.choice(values)) for name in names if rng.random() < share]
    value = rng.choice([b"value", b'{"specversion": "1.0", "id": "7", "type": "order", "source": "/shop"}'])
    record = Record("shop.orders", 1, 2, 3, b"key", value, headers)
    registry = TypeRegistry(CLASSES)
    for cls in CLASSES:
        if prefix := rng.choice([None, avro.build_id_prefix(7), avro.build_guid_prefix(uuid.UUID(int=7))]):
            registry.set_schema_prefix(cls, prefix)
    process = Process(name="test", data_dir=directory, registry=registry, clock=ManualClock(rng.uniform(0, 2e9)))
    cause = outputs.read_cause(record, outputs.estimate_fixed_bytes(emit)) if reads_cause else None
    effects = Effects(emit, record, process, mock.Mock(), cause=cause)
    if rng.random() < 0.2:
        effects.set_correlation_id("other")
    for cls in rng.choices(CLASSES, k=3):
        Context(effects).emit(
            cls(text=rng.choice(["", "ü", "ü" * 300])), headers=rng.choice([None, None, {"größe": "1"}])
        )
    effects.close()
    if uses_publisher:
        effects.emitted[0].size_bytes = UNKNOWN_BYTES
    return decode_outputs(effects.encode_outputs()), effects.size_bytes


@pytest.mark.parametrize("reads_cause", [False, True])
def test_outputs_are_the_records_of_a_publisher_and_within_their_estimated_size(
    reads_cause: bool, tmp_path: Path
) -> None:
    for seed in range(300):
        records, estimated_bytes = encode_outputs(seed, tmp_path, reads_cause=reads_cause)
        expected, _ = encode_outputs(seed, tmp_path, reads_cause=False, uses_publisher=True)
        assert records == expected
        sizes = list(map(compute_record_bytes, expected))
        assert list(map(compute_record_bytes, records)) == sizes
        assert estimated_bytes >= sum(sizes)
