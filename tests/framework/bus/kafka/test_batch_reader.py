"""Batches that brokers store, but that are unusual, far larger than they seem, or damaged."""

from __future__ import annotations

import gzip
import struct
import tracemalloc
import zlib
from collections.abc import Callable
from typing import Any
from unittest import mock

import cramjam
import pytest
from aiokafka import codec
from aiokafka.record.util import calc_crc32c
from hypothesis import given, strategies
from tests.support.examples import examples

from sixfold.bus.base import UNREAD_HEADER, Record, TopicPartition
from sixfold.bus.kafka.client import batch_reader, decompression
from sixfold.bus.kafka.client.batch_reader import DamagedBatchError, FetchedRecords, UnreadableBatchError
from sixfold.bus.kafka.client.record_buffer import FetchedBatches, RecordBuffer
from sixfold.bus.record_format import VARINTS
from sixfold.machine import clock as clocks

ORDERS = TopicPartition("orders", 0)
TRANSACTIONAL, CONTROL = 0x10, 0x20
MIB = 1024 * 1024


def compress_lz4_with_checksums(data: bytes) -> Any:
    compressor = cramjam.lz4.Compressor(level=1, content_checksum=True, block_linked=False)
    compressor.compress(data)
    return compressor.finish()


CODECS: dict[str, tuple[int, Callable[[bytes], Any]]] = {
    "none": (0, bytes),
    "gzip": (1, lambda data: gzip.compress(data[:3], 1) + gzip.compress(data[3:], 1)),
    "snappy of Java": (2, codec.snappy_encode),
    "snappy of librdkafka": (2, cramjam.snappy.compress_raw),
    "lz4": (3, compress_lz4_with_checksums),
    "zstd": (4, lambda data: bytes(cramjam.zstd.compress(data[:3])) + bytes(cramjam.zstd.compress(data[3:]))),
}
STREAMED = ["gzip", "snappy of Java", "lz4", "zstd"]


def encode_field(data: bytes | None) -> bytes:
    return VARINTS[-1] if data is None else VARINTS[len(data)] + data


def encode_record(index: int, key: bytes | None, value: bytes | None, headers: Any = ()) -> bytes:
    fields = [encode_field(key), encode_field(value), VARINTS[len(headers)]]
    fields += [encode_field(name) + encode_field(data) for name, data in headers]
    return encode_field(b"".join([b"\0", VARINTS[-index], VARINTS[index], *fields]))


def frame(offset: int, count: int, content: bytes, flags: int = 0, time_ms: int = 1000) -> bytes:
    rest = struct.pack(">hiqqqhii", flags, max(count - 1, 0), time_ms, time_ms + 5, 7, 0, 0, count) + content
    return struct.pack(">qiibI", offset, len(rest) + 9, 0, 2, calc_crc32c(rest)) + rest


def build_batch(offset: int, records: Any, compression: str = "none", flags: int = 0) -> bytes:
    number, compress = CODECS[compression]
    content = b"".join(encode_record(index, *record) for index, record in enumerate(records))
    return frame(offset, len(records), bytes(compress(content)), flags | number)


def build_message(offset: int, magic: int, value: bytes, number: int = 0) -> bytes:
    """Returns a message of the formats before Kafka 0.11."""
    rest = struct.pack(f">bb{'q' * magic}ii", magic, number, *[1000] * magic, -1, len(value)) + value
    return struct.pack(">qiI", offset, len(rest) + 4, zlib.crc32(rest)) + rest


def read(data: bytes, offset: int = 0, aborted: Any = ()) -> list[Record]:
    return FetchedRecords(ORDERS, data, offset, aborted).take_all()


FIELDS = strategies.none() | strategies.binary(max_size=200)
NAMES = strategies.sampled_from([b"id", "größe".encode(), b"", b"gr\xf6\xdfe", None])
RECORDS = strategies.tuples(FIELDS, FIELDS, strategies.lists(strategies.tuples(NAMES, FIELDS), max_size=2))


@given(
    batches=strategies.lists(strategies.lists(RECORDS, min_size=1, max_size=4), min_size=1, max_size=3),
    compression=strategies.sampled_from(list(CODECS)),
    inflated_bytes_max=strategies.sampled_from([0, MIB]),
    flags=strategies.sampled_from([0, 0x08]),
    start=strategies.integers(0, 3),
)
@examples(200)
def test_each_record_is_read_once_and_only_a_bad_header_name_is_a_defect(
    batches: Any, compression: str, inflated_bytes_max: int, flags: int, start: int
) -> None:
    data = b""
    expected: list[Any] = []
    for records in batches:
        data += build_batch(len(expected), records, compression, flags)
        for index, (key, value, headers) in enumerate(records):
            named = tuple(((name or b"").decode(errors="backslashreplace"), field) for name, field in headers)
            is_bad = any(name in (b"gr\xf6\xdfe", None) for name, _ in headers)
            expected.append((len(expected), 1005 if flags else 1000 - index, bool(flags), key, value, named, is_bad))
    with mock.patch.object(batch_reader, "INFLATED_BYTES_MAX", inflated_bytes_max):
        found = read(data + data[:30], start)  # a broker cuts the last batch
    assert [
        (r.offset, r.timestamp_ms, r.log_append_time, r.key, r.value, r.headers, bool(r.defect)) for r in found
    ] == expected[start:]


@pytest.mark.parametrize("count", [1, batch_reader.RUN_RECORDS, 2 * batch_reader.RUN_RECORDS + 7])
def test_an_ordinary_batch_is_read_in_runs_by_the_compiled_parser_alone(count: int) -> None:
    data = build_batch(0, [(b"k", b"%d" % number, ()) for number in range(count)])
    fetched = FetchedRecords(ORDERS, data, 0)
    values = []
    with mock.patch.object(batch_reader, "_read_record", side_effect=AssertionError):
        while run := fetched.take(250):
            values += [int(record.value) for record in run]
            assert fetched.next_fetch_offset == len(values)
    assert values == list(range(count))


def test_an_empty_marker_is_skipped_and_ends_no_aborted_transaction() -> None:
    batches = [
        frame(0, 0, b"", TRANSACTIONAL | CONTROL),
        build_batch(1, [(None, b"aborted")], flags=TRANSACTIONAL),
        frame(2, 0, b"", TRANSACTIONAL | CONTROL),
        build_batch(3, [(None, b"aborted")], flags=TRANSACTIONAL),
        build_batch(4, [(b"\0\0\0\0", bytes(6))], flags=TRANSACTIONAL | CONTROL),
        build_batch(5, [(None, b"committed")], flags=TRANSACTIONAL),
        build_batch(6, [(b"\0\0\0\1", bytes(6))], flags=TRANSACTIONAL | CONTROL),
        frame(7, 0, b"", TRANSACTIONAL | CONTROL),
    ]
    records = FetchedRecords(ORDERS, b"".join(batches), 0, [(7, 1)])
    assert [record.value for record in records] == [b"committed"]
    assert records.next_fetch_offset == records.end_offset == 8


@pytest.mark.parametrize("compression", STREAMED)
def test_a_batch_is_read_in_parts_and_a_record_above_the_limit_is_a_defect(
    compression: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_reader, "INFLATED_BYTES_MAX", MIB)
    monkeypatch.setattr(batch_reader, "BLOCK_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(decompression, "BLOCK_BYTES_MAX", 2 * MIB)
    records = [*[(b"k", b"a" * 500_000)] * 40, (b"large", b"a" * 20_000_000), (b"last", b"small")]
    fetched = FetchedRecords(ORDERS, build_batch(0, records, compression), 0)
    sizes: list[int] = []
    with mock.patch.object(cramjam, "lz4", mock.Mock(wraps=cramjam.lz4)) as lz4:  # its memory is not traced
        tracemalloc.start()
        try:
            for record in fetched:
                sizes.append(len(record.value))
                if record.defect:
                    assert (record.key, record.headers) == (b"large", ((UNREAD_HEADER, record.defect.encode()),))
                    assert "orders:0:40" in record.defect
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert sizes == [*[500_000] * 40, 0, 5]
    assert peak_bytes < 10 * MIB
    assert compression != "lz4" or lz4.decompress.call_count >= 10


async def test_one_fetch_inflates_only_some_of_many_batches_with_large_keys() -> None:
    batches = [build_batch(offset, [(bytes(4 * MIB), b"")], "zstd") for offset in range(20)]
    buffer = RecordBuffer(clocks.SystemClock(), is_ready=lambda: True, fetch=mock.AsyncMock(), seek=mock.AsyncMock())
    buffer.add([FetchedBatches(ORDERS, FetchedRecords(ORDERS, b"".join(batches), 0), buffer.assignment)])
    assert [len((await buffer.fetch(500, 0))[ORDERS]) for _ in range(5)] == [4] * 5


def test_records_of_the_old_formats_and_those_without_a_time_have_a_number_as_their_time() -> None:
    inner = build_message(0, 1, b"c") + build_message(1, 1, b"d")
    data = build_message(0, 0, b"a") + build_message(1, 1, b"b") + build_message(3, 1, gzip.compress(inner), 1)
    data += frame(4, 1, encode_record(0, None, b"e"), time_ms=-1)
    found = [(record.offset, record.timestamp_ms, record.value) for record in read(data)]
    assert found == [(0, -1, b"a"), (1, 1000, b"b"), (2, 1000, b"c"), (3, 1000, b"d"), (4, -1, b"e")]


CONTENT = encode_record(0, None, bytes(range(256))) + encode_record(1, None, b"b")
UNREADABLE = {
    "unknown codec": frame(1, 2, CONTENT, 5),
    "too few records": frame(1, 2, encode_record(0, None, b"a")[:-2]),
    "huge block": frame(1, 2, b"\xff\xff\xff\xff\x0fa", 2),
    "old format": build_message(2, 1, gzip.compress(bytes(2 * MIB)), 1),
    **{f"no {name}": frame(1, 2, b"something else", CODECS[name][0]) for name in STREAMED},
    **{f"cut {name}": frame(1, 2, bytes(CODECS[name][1](CONTENT))[:-40], CODECS[name][0]) for name in STREAMED},
}
INTACT = frame(1, 2, CONTENT)


@pytest.mark.parametrize(
    ("batch", "error"),
    [
        *(pytest.param(batch, UnreadableBatchError, id=name) for name, batch in UNREADABLE.items()),
        pytest.param(INTACT[:-2] + b"??", DamagedBatchError, id="checksum"),
        pytest.param(INTACT[:8] + bytes([0, 0, 0, 20]) + INTACT[12:], DamagedBatchError, id="size"),
    ],
)
def test_a_batch_that_cannot_be_read_is_named_with_its_position_and_the_cure(
    batch: bytes, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_reader, "BLOCK_BYTES_MAX", MIB)
    records = iter(FetchedRecords(ORDERS, build_batch(0, [(None, b"a")]) + batch, 0))
    assert next(records).value == b"a"
    with pytest.raises(error, match=r"orders:0:1: .* sixfold rewind FUNCTION --topic orders --partition 0 --to 3$"):
        next(records)
