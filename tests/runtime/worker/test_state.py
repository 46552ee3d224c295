"""State of a worker: cached rows, handled ids, gaps and the journal."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from tests.runtime.sample_events import StoredRows

from sixfold.bus import Record, offset_metadata
from sixfold.bus.base import TopicPartition
from sixfold.state import deduplication
from sixfold.state.deduplication import Deduplicator, digest_of
from sixfold.state.journal import RUN, SLOT_BYTES, Journal
from sixfold.state.row_cache import Tables

PLACE = ("t", 0)


@pytest.mark.parametrize("now", [False, True])
@pytest.mark.parametrize("seed", range(3))
async def test_cached_rows_equal_the_last_written_ones(seed: int, *, now: bool) -> None:
    rng, stored, model = random.Random(seed), StoredRows(now=now), dict[bytes, bytes | None]()
    tables, taken = Tables(stored, rows_max=20), list[dict[bytes, bytes | None]]()
    settled_max = 0
    for step in range(2_000):
        key = b"%d" % rng.randrange(60)
        match rng.randrange(4):
            case 0 | 1:
                assert await tables.get_row(*PLACE, key) == model.get(key)
                if now:
                    assert tables.get_row_nowait is not None
                    assert tables.get_row_nowait(*PLACE, key) == model.get(key)
            case 2:
                model[key] = None if rng.random() < 0.2 else b"%d" % step
                tables.wrote({PLACE: {key: model[key]}})
            case 3 if rng.random() < 0.3:
                taken.append(dict(tables.take().get(PLACE, {})))
                assert not tables.written
            case 3 if taken and rng.random() < 0.5:
                settled = taken.pop(0)
                stored.rows.update(settled)
                tables.settled()
                settled_max = max(settled_max, len(settled))
        for kept in tables._kept.values():
            assert len(kept.rows) < 10
            assert len(kept.earlier) < 10 + max(1, settled_max)
        if step % 100 == 0:
            there = {key: value for key, value in model.items() if value is not None}
            assert dict(await tables.scan_rows(*PLACE)) == there
    assert stored.reads < 1_000, "what is known is not read again"
    assert not (now and tables._kept), "a bus that answers at once needs no cache"


async def test_the_row_cache_has_a_limit_in_bytes() -> None:
    stored = StoredRows()
    tables = Tables(stored, bytes_max=100_000)
    for number in range(500):
        key = b"%d" % number
        stored.rows[key] = bytes(1_000)
        assert await tables.get_row(*PLACE, key) == bytes(1_000)
        if number % 2:
            tables.wrote({PLACE: {key: bytes(1_500)}})
            stored.rows.update(tables.take()[PLACE])
            tables.settled()
        [kept] = tables._kept.values()
        held = {**kept.earlier, **kept.rows}.values()
        assert sum(len(value) for value in held if value is not None) < 105_000
    stored.reads = 0
    assert await tables.get_row(*PLACE, b"499") == bytes(1_500)
    assert stored.reads == 0


async def test_an_outdated_read_is_repeated() -> None:
    """The row was written, committed and dropped from the cache during the read."""
    stored = StoredRows()
    tables = Tables(stored, rows_max=5)

    def replace() -> None:
        if stored.reads == 1:
            for number in (0, *range(100, 120)):
                tables.wrote({PLACE: {b"%d" % number: b"new"}})
                stored.rows.update(tables.take()[PLACE])
                tables.settled()

    stored.meanwhile = replace
    assert await tables.get_row("t", 0, b"0") == b"new"
    assert await tables.get_row("t", 0, b"0") == b"new"
    assert stored.reads == 2


@pytest.mark.parametrize("settles", [False, True])
async def test_a_write_during_a_read_has_priority(*, settles: bool) -> None:
    stored = StoredRows()
    tables = Tables(stored)

    def write() -> None:
        tables.wrote({PLACE: {b"0": b"new"}})
        if settles:
            tables.take()

    stored.meanwhile = write
    assert await tables.get_row("t", 0, b"0") == b"new"
    assert stored.reads == 1


async def test_a_scan_contains_rows_that_are_committed_during_it() -> None:
    stored = StoredRows()
    tables = Tables(stored)
    for value in (b"old", b"new"):
        tables.wrote({PLACE: {b"k": value}})
        tables.take()

    def commit() -> None:
        tables.settled()
        tables.settled()
        tables.wrote({PLACE: {b"later": b"row"}})

    stored.meanwhile = commit
    assert await tables.scan_rows("t", 0) == [(b"k", b"new"), (b"later", b"row")]


@pytest.mark.parametrize("seed", range(10))
async def test_handled_events_are_recognized_for_keep_s_by_every_owner(seed: int) -> None:
    rng, rows, keep_ms = random.Random(seed), StoredRows(), 10_000
    known, handled_ms, now_ms = Deduplicator(0, rows, keep_ms / 1000), dict[int, int](), 1_000_000
    await known.load()
    for _ in range(400):
        step_ms = rng.choice((0, 1, 50, 400, 400, 3_000, 30_000 if rng.random() < 0.05 else 7))
        if step_ms >= 3_000:  # settles are a moment behind
            rows.rows.update(known.take())
        now_ms += step_ms
        digest = rng.choice(sorted(handled_ms)) if handled_ms and rng.random() < 0.4 else rng.getrandbits(64)
        age_ms = now_ms - handled_ms.get(digest, -(10**12))
        if known.has(digest, now_ms):
            assert age_ms <= keep_ms * 1.5, "what is forgotten must make room"
        else:
            assert age_ms > keep_ms, "it was handled a moment ago"
            known.add(digest, now_ms)
            handled_ms[digest] = now_ms
        if rng.random() < 0.3:
            rows.rows.update(known.take())
            if rng.random() < 0.2:
                known = Deduplicator(0, rows, keep_ms / 1000)
                await known.load()
    assert sum(map(len, filter(None, rows.rows.values()))) // 8 < len(handled_ms), "old rows go"


async def test_the_number_of_remembered_events_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deduplication, "RECENT_MAX", 16)
    monkeypatch.setattr(deduplication, "ROW_IDS_MAX", 50)
    rows = StoredRows()
    known = Deduplicator(0, rows, 1e6, ids_max=1_000)
    await known.load()
    for digest in range(5_000):
        assert not known.has(digest, digest)
        known.add(digest, digest)
        if digest % 70 == 69:
            rows.rows.update(known.take())
    rows.rows.update(known.take())
    again = Deduplicator(0, rows, 1e6, ids_max=1_000)
    await again.load()
    for each in (known, again):
        assert all(each.has(digest, 5_000) for digest in range(4_000, 5_000))
        assert not any(each.has(digest, 5_000) for digest in range(3_000))
    assert 1_000 <= sum(map(len, filter(None, rows.rows.values()))) // 8 <= 1_200


def test_an_event_without_an_id_is_never_a_repetition() -> None:
    assert digest_of(Record("t", 0, 1, 0, None, b"", [("ce_source", b"/a")])) is None


PLACES = [TopicPartition("orders", 0), TopicPartition("orders", 1)]


def record(place: TopicPartition, offset: int) -> Record:
    return Record(*place, offset, 0, None, b"", [])


def test_the_next_process_finds_the_records_that_were_running(tmp_path: Path) -> None:
    first = Journal(tmp_path, "host.ship.0", "ship", slots=3)
    numbers = first.numbers(PLACES)
    RUN.pack_into(first.memory, 0, 7, 1, numbers[PLACES[1]], 2)
    batch = [record(PLACES[0], offset) for offset in (1, 2, 3, 9)] + [record(PLACES[1], 4)]
    first.begin(1, [(each, numbers[TopicPartition(each.topic, each.partition)]) for each in batch], attempt=1)
    RUN.pack_into(first.memory, 2 * SLOT_BYTES, 8, 1, numbers[PLACES[1]], 1)
    first.end(2)
    with Journal(tmp_path, "host.ship.0", "ship", slots=3) as second:
        assert second.died == {PLACES[1]: {7: 2, 4: 1}, PLACES[0]: {1: 1, 2: 1, 3: 1, 9: 1}}
        assert Journal(tmp_path, "host.ship.1", "ship", slots=3).died == {}
    assert Journal(tmp_path, "host.ship.0", "ship", slots=3).died == {}, "it ended in order"


def test_a_journal_has_a_fixed_size_and_records_a_scattered_batch_partly(tmp_path: Path) -> None:
    journal = Journal(tmp_path, "host.ship.0", "ship", slots=2)
    [file] = tmp_path.glob("*.journal")
    assert file.stat().st_blocks * 512 >= 2 * SLOT_BYTES, "its space is reserved, so a full disk cannot crash it"
    journal.numbers(PLACES)
    journal.begin(0, [(record(PLACES[0], 2 * number), 0) for number in range(1_000)], attempt=1)
    assert 50 < len(journal.in_hand(0)) < 1_000
    assert journal.in_hand(1) == []
    journal.begin(0, [(record(PLACES[0], 5), 0)], attempt=3)
    assert [(each.offset, each.attempt) for each in journal.in_hand(0)] == [(5, 3)]


@given(position=st.integers(0, 2**60), bounds=st.sets(st.integers(1, 2**40), max_size=40))
def test_ranges_can_be_encoded_and_decoded(position: int, bounds: set[int]) -> None:
    offsets = [position + bound for bound in sorted(bounds)]
    ranges = list(zip(offsets[::2], offsets[1::2], strict=False))
    text = offset_metadata.encode(position, ranges)
    assert offset_metadata.decode(position, text) == ranges
    assert offset_metadata.decode(position, text[:-1]) in (ranges[:-1], []), "a truncated number is ignored"


def test_ranges_and_attempts_that_do_not_fit_are_omitted_from_the_end() -> None:
    ranges = [(start, start + 1000) for start in range(1000, 20_000_000, 2000)]
    text = offset_metadata.encode(0, ranges)
    assert len(text) <= offset_metadata.TEXT_CHARS_MAX < 4096
    found = offset_metadata.decode(0, text)
    assert len(found) > 500
    assert found == ranges[: len(found)]
    kept = offset_metadata.decode_attempts(0, offset_metadata.encode_attempts(0, dict.fromkeys(range(0, 20_000, 2), 1)))
    assert kept == dict.fromkeys(range(0, 2 * len(kept), 2), 1)
    assert 50 < len(kept) < 1_000


TEXT = st.text(alphabet="ABCabc-_=09")


@given(text=st.text() | TEXT.map(offset_metadata.PREFIX.__add__) | TEXT.map(offset_metadata.ATTEMPTS_PREFIX.__add__))
@example(text="gaps:ä")
def test_any_text_decodes_to_valid_ranges_and_attempts(text: str) -> None:
    last = 7
    for start, end in offset_metadata.decode(7, text):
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
