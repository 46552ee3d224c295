"""Sixfold's own encodings of headers and batches give the bytes of aiokafka's builder."""

from __future__ import annotations

import random
from typing import Any

import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder

from sixfold.bus import record_format
from sixfold.bus.base import EncodedRecord, Header, NewRecord, Output, decode_outputs
from sixfold.bus.kafka.client.record_batch import BatchId, RecordBatch

NOW_MS = 1_767_225_600_000


def draw_record(rng: random.Random) -> Output:
    def draw_bytes() -> bytes | None:
        return rng.choice([None, b"", b"a" * 63, b"b" * 64, b"c" * 8_192])

    headers = [(rng.choice(["", "größe", "n" * 70]), draw_bytes()) for _ in range(rng.randrange(4))]
    timestamp_ms = rng.choice([None, None, 0, NOW_MS - 5, NOW_MS + 70])
    key, value = draw_bytes(), draw_bytes()
    if timestamp_ms is not None and rng.random() < 0.7:
        return EncodedRecord("t", key, record_format.encode(key, value, headers), None, timestamp_ms)
    return NewRecord("t", value, key, headers, None, timestamp_ms)


def test_a_batch_equals_that_of_aiokafka() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        records = [draw_record(rng) for _ in range(rng.choice([1, 5, 80]))]
        bytes_max = rng.choice([1, 20_000, 2**24])
        batch = RecordBatch(bytes_max)
        count = batch.add(records[:2], NOW_MS)
        if count == 2:
            count += batch.add(records[2:], NOW_MS)
        builder = DefaultRecordBatchBuilder(2, 0, seed % 2, 7, 8, 9, 2**24)
        for index, record in enumerate(records[:count]):
            time_ms = NOW_MS if record.timestamp_ms is None else record.timestamp_ms
            builder.append(index, time_ms, record.key, record.value, list(record.headers))
        assert batch.size_bytes == builder.size()
        assert batch.size_bytes <= bytes_max or count == 1
        assert count == len(records) or bytes_max < 2**24
        assert batch.build(BatchId(7, 8, 9), is_transactional=seed % 2 == 1) == builder.build()


@pytest.mark.parametrize(
    "field", [{"key": ""}, {"value": "text"}, {"headers": [("a", "b")]}, {"timestamp_ms": 1.0}, {"timestamp_ms": 2**63}]
)
def test_a_wrong_type_fails_when_its_record_is_added(field: dict[str, Any]) -> None:
    """An error in `build` would stop the producer for all callers."""
    batch = RecordBatch(2**20)
    with pytest.raises((TypeError, OverflowError)):
        batch.add([NewRecord("t", **{"value": b"", **field})], NOW_MS)


def test_an_encoded_record_is_decoded_to_its_fields_also_after_others_of_the_same_size() -> None:
    rng = random.Random(0)
    for _ in range(3_000):
        names = rng.choices(["", "a", "b", "ä"], k=rng.randrange(4))
        headers: list[Header] = [(name, rng.choice([None, b"", b"\0", b"\2a", b"x" * 64])) for name in names]
        key, value = rng.choices([None, b"", b"k" * 64], k=2)
        encoded = EncodedRecord("t", key, record_format.encode(key, value, headers), 3, 1)
        assert decode_outputs([encoded]) == [NewRecord("t", value, key, headers, 3, 1)]
