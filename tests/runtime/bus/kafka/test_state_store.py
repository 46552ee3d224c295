"""The local file with the tables of a member."""

from __future__ import annotations

import contextlib
import operator
import os
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies

from sixfold.bus.base import BusUnavailableError
from sixfold.bus.kafka.state import store as kafka_copies
from sixfold.bus.kafka.state.store import FOLDER, WRITE_S, Copy, StateStore
from sixfold.testing import ManualClock

COPY = Copy(b"id", 7, 1)
CLOCK = ManualClock(0)


def rows(copies: StateStore, partition: int = 0, at_once: int = 2) -> list[tuple[bytes, bytes]]:
    found: list[tuple[bytes, bytes]] = []
    while page := copies.page("topic", partition, found[-1][0] if found else None, at_once):
        assert len(page) <= at_once
        found += page
    return found


def test_reflected_offsets_only_increase_until_a_copy_is_dropped(tmp_path: Path) -> None:
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as copies:
        copies.store("topic", 0, COPY, {b"k": b"v"}, {"one": 5, "two": 1})
        copies.store("topic", 0, Copy(b"id", 9, 2), {}, {"one": 3, "two": 2})
        assert copies.reflected("topic", 0) == {"one": 5, "two": 2}
        assert copies.find("topic", 0) == Copy(b"id", 9, 2)
        copies.drop("topic", 0)
        assert copies.find("topic", 0) is None
        copies.store("topic", 0, COPY, {b"new": b"v"}, {})
        while copies.sweep(1):
            pass
        assert rows(copies) == [(b"new", b"v")]
        assert copies.reflected("topic", 0) == {}


def test_each_member_has_its_own_file_and_reuses_abandoned_ones(tmp_path: Path) -> None:
    one, two = StateStore(tmp_path, "group.", CLOCK), StateStore(tmp_path, "group.", CLOCK)
    for copies, value in ((one, b"one"), (two, b"two")):
        copies.store("topic", 0, COPY, {b"k": value}, {})
    assert (one.part("topic", 0).get(b"k"), two.part("topic", 0).get(b"k")) == (b"one", b"two")
    one.close()
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as three, contextlib.closing(two):
        assert three.part("topic", 0).get(b"k") == b"one"


def test_a_full_file_reports_its_loss_and_keeps_rows_and_position_together(tmp_path: Path) -> None:
    clock = ManualClock(0)
    with contextlib.closing(StateStore(tmp_path, "group.", clock, bytes_max=256 * 1024)) as copies:
        clock.advance(WRITE_S)
        copies.store("topic", 0, COPY, {b"k": b"written"}, {})
        copies.store("topic", 0, Copy(b"id", 8, 1), {b"k": b"recent"}, {})
        clock.advance(WRITE_S)
        with pytest.raises(BusUnavailableError, match="If the disk is full, free space"):
            copies.store("topic", 1, COPY, {b"%d" % number: bytes(1000) for number in range(1000)}, {})
        assert (copies.losses, rows(copies), copies.find("topic", 0)) == (1, [(b"k", b"written")], COPY)


@pytest.mark.parametrize(("limit", "most"), [("WAITING_ROWS", 10), ("WAITING_BYTES", 1_100_000)])
def test_buffered_rows_have_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, most: int) -> None:
    monkeypatch.setattr(kafka_copies, limit, most)
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as copies:
        for number in range(50):
            copies.store("topic", 0, Copy(b"id", number, 1), {b"%d" % (number % 25): bytes(100_000)}, {})
            assert copies.part("topic", 0).get(b"0") == bytes(100_000)
            assert copies._waiting_rows == sum(len(part.rows) for part in copies._parts.values()) < 11
        with contextlib.closing(copies.file):  # as one that is killed
            del copies.file
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as again:
        found = again.find("topic", 0)
        assert found is not None
        assert 39 <= found.next_offset < 50


KEYS = strategies.builds(
    operator.add,
    strategies.sampled_from([b"", b"a", b"x" * 479, b"x" * 480, b"x" * 481, b"x" * 600]),
    strategies.binary(max_size=2),
)
ROWS = strategies.lists(strategies.tuples(KEYS, strategies.none() | strategies.binary(max_size=3)), max_size=8)


@given(stores=strategies.lists(ROWS, min_size=1, max_size=5))
@settings(max_examples=30, deadline=None)
def test_keys_of_any_length_are_sorted(
    tmp_path_factory: pytest.TempPathFactory, stores: list[list[tuple[bytes, bytes | None]]]
) -> None:
    """LMDB itself accepts at most 511 bytes."""
    expected: dict[bytes, bytes] = {}
    with contextlib.closing(StateStore(tmp_path_factory.mktemp("d"), "group.", CLOCK)) as copies:
        copies.store("topic", 1, COPY, {b"x" * 480: b"other"}, {})
        for stored in stores:
            copies.store("topic", 0, COPY, dict(stored), {})
            expected = {key: value for key, value in {**expected, **dict(stored)}.items() if value is not None}
            for key, _ in stored:
                assert copies.part("topic", 0).get(key) == expected.get(key)
        assert rows(copies) == sorted(expected.items())
        copies.drop("topic", 0)
        while copies.sweep(3):
            pass
        assert rows(copies) == []
        assert rows(copies, 1) == [(b"x" * 480, b"other")]
        copies.store("topic", 0, COPY, {}, {})
        assert rows(copies) == []


@pytest.mark.parametrize("harm", ["garbage", "cut off", "empty", "another boot's"])
def test_a_damaged_file_is_created_again(tmp_path: Path, harm: str) -> None:
    """Reading missing pages would kill the process."""
    with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as copies:
        copies.store("topic", 0, COPY, {b"%d" % number: bytes(1000) for number in range(1000)}, {})
    file = tmp_path / FOLDER / "group.0.lmdb"
    match harm:
        case "garbage":
            file.write_bytes(b"no database " * 1000)
        case "cut off":
            os.truncate(file, file.stat().st_size // 2)
        case "empty":
            file.write_bytes(b"")
        case _:
            file.with_suffix(".boot").write_text("another boot")
    for expected in (None, Copy(b"id", 7, 1)):
        with contextlib.closing(StateStore(tmp_path, "group.", CLOCK)) as copies:
            assert copies.find("topic", 0) == expected
            copies.store("topic", 0, COPY, {b"k": b"v"}, {})
            assert rows(copies) == [(b"k", b"v")]


def test_an_unusable_folder_is_reported(tmp_path: Path) -> None:
    (tmp_path / FOLDER).write_text("a file")
    with pytest.raises(BusUnavailableError, match=str(tmp_path / FOLDER)):
        StateStore(tmp_path, "group.", CLOCK).find("topic", 0)
