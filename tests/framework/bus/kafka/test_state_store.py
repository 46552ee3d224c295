"""The local file with the tables of a member."""

from __future__ import annotations

import contextlib
import operator
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import lmdb
import pytest
from hypothesis import given, strategies
from tests.support.examples import examples

from sixfold.bus.base import BusUnavailableError
from sixfold.bus.kafka.state import store as kafka_copies
from sixfold.bus.kafka.state.store import DIRECTORY, FLUSH_INTERVAL_S, Checkpoint, StateStore
from sixfold.testing import ManualClock

CHECKPOINT = Checkpoint(b"id", 7, 1)
CLOCK = ManualClock(0)


def read_rows(state_store: StateStore, partition: int = 0, page_size: int = 2) -> list[tuple[bytes, bytes]]:
    rows: list[tuple[bytes, bytes]] = []
    while page := state_store.read_page("topic", partition, rows[-1][0] + b"\0" if rows else b"", None, page_size):
        assert len(page) <= page_size
        rows += page
    return rows


def test_a_dropped_copy_has_neither_its_checkpoint_nor_its_rows(tmp_path: Path) -> None:
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as state_store:
        state_store.store("topic", 0, Checkpoint(b"id", 9, 2, leader_epoch=3), {b"k": b"v"})
        assert read_rows(state_store) == [(b"k", b"v")]
        assert state_store.find("topic", 0) == Checkpoint(b"id", 9, 2, leader_epoch=3)
        state_store.drop("topic", 0)
        assert state_store.find("topic", 0) is None
        state_store.store("topic", 0, CHECKPOINT, {b"new": b"v"})
        while state_store.sweep(1):
            pass
        assert read_rows(state_store) == [(b"new", b"v")]


def test_each_member_has_its_own_file_and_reuses_abandoned_ones(tmp_path: Path) -> None:
    one = StateStore(tmp_path, "group.", CLOCK)
    two = StateStore(tmp_path, "group.", CLOCK)
    for state_store, value in ((one, b"one"), (two, b"two")):
        state_store.store("topic", 0, CHECKPOINT, {b"k": value})
    assert (one.get_partition("topic", 0).get(b"k"), two.get_partition("topic", 0).get(b"k")) == (b"one", b"two")
    one.close()
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as three, contextlib.closing(two):
        assert three.get_partition("topic", 0).get(b"k") == b"one"


def test_the_map_starts_small_and_grows_while_another_thread_reads(tmp_path: Path) -> None:
    row = bytes(500_000)
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as state_store, ThreadPoolExecutor() as pool:
        state_store.store("topic", 0, CHECKPOINT, {b"k": b"v"})
        assert state_store.file.environment.info()["map_size"] == kafka_copies.MAP_BYTES_MIN
        replica = state_store.get_partition("topic", 0)
        done = threading.Event()
        seen = pool.submit(lambda: {replica.get(b"k") for _ in iter(done.is_set, True)})
        try:
            for number in range(1, 80):  # a replica that gets its number in a transaction that is repeated
                state_store.store("topic", number, CHECKPOINT, {b"%d" % number: row})
        finally:
            done.set()
        assert (seen.result(), state_store.losses) == ({b"v"}, 0)
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as reopened:
        reopened.drop("topic", 0)
        reopened.store("topic", 80, CHECKPOINT, {b"80": row})
        for number in range(1, 81):
            assert read_rows(reopened, number) == [(b"%d" % number, row)]


@pytest.mark.parametrize(("error", "cure"), [(lmdb.DiskError, "free space"), (lmdb.MemoryError, "ulimit -v")])
def test_a_full_file_reports_its_loss_and_keeps_rows_and_position_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[Exception], cure: str
) -> None:
    def open_small(path: str, *, map_size: int, **options: Any) -> Any:
        if map_size > 256 * 1024:
            raise error("no room")
        return lmdb.Environment(path, map_size=map_size, **options)

    monkeypatch.setattr(kafka_copies, "MAP_BYTES_MIN", 128 * 1024)
    monkeypatch.setattr(lmdb, "open", open_small)
    clock = ManualClock(0)
    with contextlib.closing(StateStore(tmp_path, "group.", clock)) as state_store:
        clock.advance(FLUSH_INTERVAL_S)
        state_store.store("topic", 0, CHECKPOINT, {b"k": b"written"})
        state_store.store("topic", 0, Checkpoint(b"id", 8, 1), {b"k": b"recent"})
        clock.advance(FLUSH_INTERVAL_S)
        with pytest.raises(BusUnavailableError, match=cure):
            state_store.store("topic", 1, CHECKPOINT, {b"%d" % number: bytes(1000) for number in range(1000)})
        assert (state_store.losses, read_rows(state_store), state_store.find("topic", 0)) == (
            1,
            [(b"k", b"written")],
            CHECKPOINT,
        )


@pytest.mark.parametrize(("limit", "most"), [("BUFFERED_ROWS_MAX", 10), ("BUFFERED_BYTES_MAX", 1_100_000)])
def test_buffered_rows_have_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, most: int) -> None:
    monkeypatch.setattr(kafka_copies, limit, most)
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as state_store:
        for number in range(50):
            state_store.store("topic", 0, Checkpoint(b"id", number, 1), {b"%d" % (number % 25): bytes(100_000)})
            assert state_store.get_partition("topic", 0).get(b"0") == bytes(100_000)
            assert state_store._buffered_rows == sum(len(part.rows) for part in state_store._partitions.values()) < 11
        with contextlib.closing(state_store.file):  # as one that is killed
            del state_store.file
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as reopened:
        checkpoint = reopened.find("topic", 0)
        assert checkpoint is not None
        assert 39 <= checkpoint.next_offset < 50


KEYS = strategies.builds(
    operator.add,
    strategies.sampled_from([b"", b"a", b"x" * 479, b"x" * 480, b"x" * 481, b"x" * 600]),
    strategies.binary(max_size=2),
)
ROWS = strategies.lists(strategies.tuples(KEYS, strategies.none() | strategies.binary(max_size=3)), max_size=8)


@given(stores=strategies.lists(ROWS, min_size=1, max_size=5))
@examples(30)
def test_keys_of_any_length_are_sorted(
    tmp_path_factory: pytest.TempPathFactory, stores: list[list[tuple[bytes, bytes | None]]]
) -> None:
    """LMDB itself accepts at most 511 bytes."""
    expected: dict[bytes, bytes] = {}
    with contextlib.closing(StateStore(tmp_path_factory.mktemp("d"), "group.", CLOCK)) as state_store:
        state_store.store("topic", 1, CHECKPOINT, {b"x" * 480: b"other"})
        for stored in stores:
            state_store.store("topic", 0, CHECKPOINT, dict(stored))
            expected = {key: value for key, value in {**expected, **dict(stored)}.items() if value is not None}
            for key, _ in stored:
                assert state_store.get_partition("topic", 0).get(key) == expected.get(key)
        assert read_rows(state_store) == sorted(expected.items())
        state_store.drop("topic", 0)
        while state_store.sweep(3):
            pass
        assert read_rows(state_store) == []
        assert read_rows(state_store, 1) == [(b"x" * 480, b"other")]
        state_store.store("topic", 0, CHECKPOINT, {})
        assert read_rows(state_store) == []


@pytest.mark.parametrize("harm", ["garbage", "cut off", "empty", "a changed key", "another boot's"])
def test_a_damaged_file_is_created_again(tmp_path: Path, harm: str) -> None:
    """Reading missing pages would kill the process."""
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as state_store:
        state_store.store("topic", 0, CHECKPOINT, {b"%d" % number: bytes(1000) for number in range(1000)})
    file = tmp_path / DIRECTORY / "group.0.lmdb"
    match harm:
        case "garbage":
            file.write_bytes(b"no database " * 1000)
        case "cut off":
            os.truncate(file, file.stat().st_size // 2)
        case "a changed key":
            file.write_bytes(file.read_bytes().replace(b"999", b"99x"))
        case "empty":
            file.write_bytes(b"")
        case _:
            file.with_suffix(".boot").write_text("another boot")
    for expected in (None, Checkpoint(b"id", 7, 1)):
        with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as state_store:
            assert state_store.find("topic", 0) == expected
            state_store.store("topic", 0, CHECKPOINT, {b"k": b"v"})
            assert read_rows(state_store) == [(b"k", b"v")]


def test_a_row_that_is_damaged_while_the_file_is_open_is_rejected(tmp_path: Path) -> None:
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as state_store:
        state_store.store("topic", 0, CHECKPOINT, {b"key": b"the value"})
        with (tmp_path / DIRECTORY / "group.0.lmdb").open("r+b") as file:
            os.pwrite(file.fileno(), b"T", file.read().index(b"the value"))
        with pytest.raises(BusUnavailableError, match=r"group\.0\.lmdb.*checksum"):
            state_store.get_partition("topic", 0).get(b"key")


def test_an_unusable_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / DIRECTORY).write_text("a file")
    with pytest.raises(BusUnavailableError, match=str(tmp_path / DIRECTORY)):
        StateStore(tmp_path, "group.", CLOCK).find("topic", 0)
