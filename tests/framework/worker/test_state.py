"""State of a worker: cached rows, handled ids, gaps and the journal."""

from __future__ import annotations

import asyncio
import collections
import random
import struct
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from tests.framework.sample_events import StoredRows
from tests.support.examples import seeds

from sixfold.bus import Record, offset_metadata
from sixfold.bus.base import TopicPartition
from sixfold.state import deduplication, digest_set
from sixfold.state.deduplication import Deduplicator, compute_identity_digests
from sixfold.state.digest_set import BUCKET_DIGESTS, DigestSet
from sixfold.state.journal import RUN, SLOT_BYTES, Journal, record_container_end
from sixfold.state.row_cache import Tables

TABLE_PARTITION = ("t", 0)


@pytest.mark.parametrize("now", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
async def test_cached_rows_equal_the_last_written_ones(seed: int, *, now: bool) -> None:
    rng = random.Random(seed)
    stored = StoredRows(now=now)
    model = dict[bytes, bytes | None]()
    tables = Tables(stored, rows_max=20)
    pending_commits = list[dict[bytes, bytes | None]]()
    committed_max = 0
    for step in range(2_000):
        key = b"%d" % rng.randrange(60)
        match rng.randrange(4):
            case 0 | 1:
                assert await tables.get_row(*TABLE_PARTITION, key) == model.get(key)
                if now:
                    assert tables.get_row_nowait is not None
                    assert tables.get_row_nowait(*TABLE_PARTITION, key) == model.get(key)
            case 2:
                model[key] = None if rng.random() < 0.2 else b"%d" % step
                tables.stage_writes({TABLE_PARTITION: {key: model[key]}})
            case 3 if rng.random() < 0.3:
                pending_commits.append(dict(tables.pop_writes().get(TABLE_PARTITION, {})))
                assert not tables.has_staged_writes
            case 3 if pending_commits and rng.random() < 0.5:
                committed = pending_commits.pop(0)
                stored.rows.update(committed)
                tables.mark_committed()
                committed_max = max(committed_max, len(committed))
        for cache in tables._caches.values():
            assert len(cache.rows) < 10
            assert len(cache.earlier) < 10 + max(1, committed_max)
        if step % 100 == 0:
            live_rows = {key: value for key, value in model.items() if value is not None}
            assert dict(await tables.scan_rows(*TABLE_PARTITION)) == live_rows
    assert stored.reads < 1_000, "what is known is not read again"
    assert not (now and tables._caches), "a bus that reads without waiting needs no cache"


async def test_the_row_cache_has_a_limit_in_bytes() -> None:
    stored = StoredRows()
    tables = Tables(stored, bytes_max=100_000)
    for number in range(500):
        key = b"%d" % number
        stored.rows[key] = bytes(1_000)
        assert await tables.get_row(*TABLE_PARTITION, key) == bytes(1_000)
        if number % 2:
            tables.stage_writes({TABLE_PARTITION: {key: bytes(1_500)}})
            stored.rows.update(tables.pop_writes()[TABLE_PARTITION])
            tables.mark_committed()
        [cache] = tables._caches.values()
        cached_values = {**cache.earlier, **cache.rows}.values()
        assert sum(len(value) for value in cached_values if value is not None) < 105_000
    stored.reads = 0
    assert await tables.get_row(*TABLE_PARTITION, b"499") == bytes(1_500)
    assert stored.reads == 0


async def test_an_outdated_read_is_repeated() -> None:
    """The row was written, committed and dropped from the cache during the read."""
    stored = StoredRows()
    tables = Tables(stored, rows_max=5)

    def replace() -> None:
        if stored.reads == 1:
            for number in (0, *range(100, 120)):
                tables.stage_writes({TABLE_PARTITION: {b"%d" % number: b"new"}})
                stored.rows.update(tables.pop_writes()[TABLE_PARTITION])
                tables.mark_committed()

    stored.on_read = replace
    assert await tables.get_row("t", 0, b"0") == b"new"
    assert await tables.get_row("t", 0, b"0") == b"new"
    assert stored.reads == 2


@pytest.mark.parametrize("starts_commit", [False, True])
async def test_a_write_during_a_read_has_priority(*, starts_commit: bool) -> None:
    stored = StoredRows()
    tables = Tables(stored)

    def write() -> None:
        tables.stage_writes({TABLE_PARTITION: {b"0": b"new"}})
        if starts_commit:
            tables.pop_writes()

    stored.on_read = write
    assert await tables.get_row("t", 0, b"0") == b"new"
    assert stored.reads == 1


async def test_a_scan_contains_rows_that_are_committed_during_it() -> None:
    stored = StoredRows()
    tables = Tables(stored)
    for value in (b"old", b"new"):
        tables.stage_writes({TABLE_PARTITION: {b"k": value}})
        tables.pop_writes()

    def commit() -> None:
        tables.mark_committed()
        tables.mark_committed()

    stored.on_read = commit
    assert await tables.scan_rows("t", 0) == [(b"k", b"new")]


@pytest.mark.parametrize("seed", seeds(10))
async def test_handled_events_are_recognized_for_keep_s_by_every_owner(seed: int) -> None:
    rng = random.Random(seed)
    rows = StoredRows()
    keep_ms = 10_000
    deduplicator = Deduplicator(0, rows, keep_ms / 1000)
    handled_ms = dict[int, int]()
    now_ms = 1_000_000
    await deduplicator.load()
    for _ in range(400):
        step_ms = rng.choice((0, 1, 50, 400, 400, 3_000, 30_000 if rng.random() < 0.05 else 7))
        if step_ms >= 3_000:  # commits are a moment behind
            rows.rows.update(deduplicator.pop_writes())
        now_ms += step_ms
        digest = rng.choice(sorted(handled_ms)) if handled_ms and rng.random() < 0.4 else rng.getrandbits(64)
        age_ms = now_ms - handled_ms.get(digest, -(10**12))
        if deduplicator.get_search(now_ms, now_ms)(digest):
            assert age_ms <= keep_ms * 1.5, "what is forgotten must make room"
        else:
            assert age_ms > keep_ms, "it was handled a moment ago"
            deduplicator.add([digest], now_ms)
            handled_ms[digest] = now_ms
        if rng.random() < 0.3:
            rows.rows.update(deduplicator.pop_writes())
            if rng.random() < 0.2:
                deduplicator = Deduplicator(0, rows, keep_ms / 1000)
                await deduplicator.load()
    assert sum(map(len, filter(None, rows.rows.values()))) // 8 < len(handled_ms), "old rows go"


async def test_the_number_of_remembered_events_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deduplication, "ROW_IDS_MAX", 50)
    rows = StoredRows()
    deduplicator = Deduplicator(0, rows, 1e6, ids_max=1_000)
    await deduplicator.load()
    for digest in range(5_000):
        assert not deduplicator.get_search(digest, digest)(digest)
        deduplicator.add([digest], digest)
        if digest % 70 == 69:
            rows.rows.update(deduplicator.pop_writes())
    rows.rows.update(deduplicator.pop_writes())
    reloaded = Deduplicator(0, rows, 1e6, ids_max=1_000)
    await reloaded.load()
    for instance in (deduplicator, reloaded):
        assert all(instance.get_search(5_000, 5_000)(digest) for digest in range(4_000, 5_000))
        assert not any(instance.get_search(5_000, 5_000)(digest) for digest in range(3_000))
    assert 1_000 <= sum(map(len, filter(None, rows.rows.values()))) // 8 <= 1_200


@pytest.mark.parametrize(("seconds", "is_remembered"), [(150, True), (1_000, False)])
async def test_ids_outlast_a_backlog_and_a_crash_in_it_but_not_without_limit(seconds: int, is_remembered: bool) -> None:
    rows = StoredRows()
    deduplicator = Deduplicator(0, rows, 100)
    await deduplicator.load()
    for second in (1, *range(3_600, 3_600 + seconds)):
        assert not deduplicator.get_search(second * 1000, published_ms=1000)(second)
        deduplicator.add([second], second * 1000)
        rows.rows.update(deduplicator.pop_writes())
    reloaded = Deduplicator(0, rows, 100)
    await reloaded.load()
    assert deduplicator.get_search(5_000_000, 1000)(1) == reloaded.get_search(5_000_000, 1000)(1) == is_remembered
    assert len(list(filter(None, rows.rows.values()))) <= 300


@pytest.mark.parametrize("seed", seeds(3))
def test_a_digest_set_equals_a_set_and_its_buckets_stay_small(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest_set, "BUCKETS_MIN", 2)
    rng = random.Random(seed)
    digests = DigestSet()
    model = list[int]()
    while len(model) < 20_000:
        batch = [rng.getrandbits(64) for _ in range(rng.choice((1, 2, 30, 700)))]
        assert not any(map(digests.has, batch))
        digests.add(batch)
        model += batch
        assert all(map(digests.has, rng.choices(model, k=100)))
        assert max(map(len, digests._buckets)) // 8 < 4 * BUCKET_DIGESTS
    assert digests.count == len(model)
    assert all(map(digests.has, model))


@pytest.mark.parametrize("offset", range(1, 8))
def test_parts_of_two_digests_are_no_duplicate_and_hide_none(offset: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest_set, "BUCKETS_MIN", 1)
    packed = bytes(range(16))
    [unaligned] = struct.unpack_from("Q", packed, offset)
    digests = DigestSet()
    digests.add(struct.unpack("QQ", packed))
    assert not digests.has(unaligned)
    digests.add([unaligned])
    assert digests.has(unaligned)


@pytest.mark.parametrize("seed", seeds(5))
async def test_each_lagging_topic_keeps_its_last_ids_with_every_owner(seed: int) -> None:
    rng = random.Random(seed)
    rows = StoredRows()
    model = {topic: collections.deque[int](maxlen=deduplication.GENERATIONS_MAX) for topic in ("busy", "rare")}
    deduplicator = Deduplicator(0, rows, 4, lagging_topics=model)
    await deduplicator.load()
    now_ms = 0
    for _ in range(1_000):
        now_ms += rng.choice((1, 300, 1_000, 60_000))
        topic = "rare" if rng.random() < 0.03 else "busy"
        digest = rng.getrandbits(64)
        assert not deduplicator.get_search(now_ms, now_ms)(digest)
        deduplicator.add([digest], now_ms, topic)
        model[topic].append(digest)
        if rng.random() < 0.6:
            rows.rows.update(deduplicator.pop_writes())
            if rng.random() < 0.1:
                deduplicator = Deduplicator(0, rows, 4, lagging_topics=model)
                await deduplicator.load()
                assert all(
                    deduplicator.get_search(now_ms, now_ms)(digest) for last in model.values() for digest in last
                )
    assert len(list(filter(None, rows.rows.values()))) < 100


async def test_loading_ids_lets_other_tasks_run_and_can_be_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deduplication, "ROW_IDS_MAX", 20)
    rows = StoredRows()
    topic_digest = 2**64 - 1
    for digest in range(100):
        rows.rows[struct.pack(">QQ", 1_000, digest)] = struct.pack("QQ", digest, topic_digest)
    deduplicator = Deduplicator(0, rows, 100)
    attempts = 0
    while not deduplicator.loaded and attempts < 100:
        loading = asyncio.create_task(deduplicator.load())
        asyncio.get_running_loop().call_soon(loading.cancel)
        await asyncio.wait([loading])
        attempts += 1
    assert attempts == 10
    assert all(deduplicator.get_search(1_000, 1_000)(digest) for digest in range(100))
    assert deduplicator._current.digests.count == 101


def test_an_event_without_an_id_is_never_a_repetition() -> None:
    assert not compute_identity_digests(Record("t", 0, 1, 0, None, b"", [("ce_source", b"/a")]))


PARTITIONS = [TopicPartition("orders", 0), TopicPartition("orders", 1)]


def record(partition: TopicPartition, offset: int) -> Record:
    return Record(*partition, offset, 0, None, b"", [])


def test_the_next_process_finds_the_records_that_were_running(tmp_path: Path) -> None:
    first = Journal(tmp_path, "host.ship.0", "ship", slots=3)
    numbers = first.assign_numbers(PARTITIONS)
    RUN.pack_into(first.memory, 0, 7, 1, numbers[PARTITIONS[1]], 2)
    batch = [record(PARTITIONS[0], offset) for offset in (1, 2, 3, 9)] + [record(PARTITIONS[1], 4)]
    first.begin(
        1,
        [(batch_record, numbers[TopicPartition(batch_record.topic, batch_record.partition)]) for batch_record in batch],
        attempt=1,
    )
    RUN.pack_into(first.memory, 2 * SLOT_BYTES, 8, 1, numbers[PARTITIONS[1]], 1)
    first.end(2)
    with Journal(tmp_path, "host.ship.0", "ship", slots=3) as second:
        assert second.interrupted_attempts == {PARTITIONS[1]: {7: 2, 4: 1}, PARTITIONS[0]: {1: 1, 2: 1, 3: 1, 9: 1}}
        assert Journal(tmp_path, "host.ship.1", "ship", slots=3).interrupted_attempts == {}
    assert Journal(tmp_path, "host.ship.0", "ship", slots=3).interrupted_attempts == {}, "it ended in order"


def test_each_end_of_a_container_counts_once_also_for_a_worker_with_another_name(tmp_path: Path) -> None:
    for attempt, process in enumerate(("pod.1", "pod.0", "pod.0"), 1):
        journal = Journal(tmp_path, process, "ship", 1, "v1")
        journal.begin_one(0, record(PARTITIONS[0], 7), journal.assign_numbers(PARTITIONS)[PARTITIONS[0]], attempt)
        if attempt != 2:  # only its process ends
            record_container_end(tmp_path)
    record_container_end(tmp_path)  # before any call
    assert Journal(tmp_path, "pod.0", "ship", 1, "v1").container_ends == {PARTITIONS[0]: {7: [1, 3]}}
    assert Journal(tmp_path, "pod.0", "bill", 1, "v1").container_ends == {}


def test_a_journal_has_a_fixed_size_and_records_a_scattered_batch_partly(tmp_path: Path) -> None:
    journal = Journal(tmp_path, "host.ship.0", "ship", slots=2)
    [file] = tmp_path.glob("*.journal")
    assert file.stat().st_blocks * 512 >= 2 * SLOT_BYTES, "its space is reserved, so a full disk cannot crash it"
    journal.assign_numbers(PARTITIONS)
    journal.begin(0, [(record(PARTITIONS[0], 2 * number), 0) for number in range(1_000)], attempt=1)
    assert 50 < len(journal.read_in_flight(0)) < 1_000
    assert journal.read_in_flight(1) == []
    journal.begin(0, [(record(PARTITIONS[0], 5), 0)], attempt=3)
    assert [(in_flight.offset, in_flight.attempt) for in_flight in journal.read_in_flight(0)] == [(5, 3)]


@given(position=st.integers(0, 2**60), bounds=st.sets(st.integers(1, 2**40), max_size=40))
def test_ranges_can_be_encoded_and_decoded(position: int, bounds: set[int]) -> None:
    offsets = [position + bound for bound in sorted(bounds)]
    ranges = list(zip(offsets[::2], offsets[1::2], strict=False))
    text = offset_metadata.encode(position, ranges)
    assert offset_metadata.decode(position, text).ranges == ranges
    assert offset_metadata.decode(position, text[:-1]).ranges in (ranges[:-1], []), "a truncated number is ignored"


def test_ranges_and_attempts_that_do_not_fit_are_omitted_from_the_end() -> None:
    ranges = [(start, start + 1000) for start in range(1000, 20_000_000, 2000)]
    text = offset_metadata.encode(0, ranges)
    assert len(text) <= offset_metadata.TEXT_CHARS_MAX < 4096
    decoded = offset_metadata.decode(0, text).ranges
    assert len(decoded) > 500
    assert decoded == ranges[: len(decoded)]
    attempts = offset_metadata.decode_attempts(
        0, offset_metadata.encode_attempts(0, dict.fromkeys(range(0, 20_000, 2), 1))
    )
    assert attempts == dict.fromkeys(range(0, 2 * len(attempts), 2), 1)
    assert 50 < len(attempts) < 1_000


TEXT = st.text(alphabet="ABCabc-_=09")


@given(text=st.text() | TEXT.map(offset_metadata.PREFIX.__add__) | TEXT.map(offset_metadata.ATTEMPTS_PREFIX.__add__))
@example(text="gaps:ä")
def test_any_text_decodes_to_valid_ranges_and_attempts(text: str) -> None:
    last = 7
    for start, end in offset_metadata.decode(7, text).ranges:
        assert last <= start < end
        last = end
    attempts = offset_metadata.decode_attempts(7, text)
    assert all(offset >= 7 for offset in attempts)
    assert len(attempts) < 1_000_000


@given(position=st.integers(0, 2**60), attempts=st.dictionaries(st.integers(0, 200), st.integers(1, 5), max_size=30))
def test_failed_attempts_can_be_encoded_and_decoded(position: int, attempts: dict[int, int]) -> None:
    failed = {position + offset: count for offset, count in attempts.items()}
    ranges = offset_metadata.encode(position, [(position + 3, position + 5)])
    text = f"{ranges};{offset_metadata.encode_attempts(position, failed)}"
    assert offset_metadata.decode_attempts(position, text) == failed
