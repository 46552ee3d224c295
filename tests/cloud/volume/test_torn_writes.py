"""Zeros ahead in segments: a torn write is cut off, and damage is reported. Random crashes against a list of records."""

from __future__ import annotations

import contextlib
import copy
import errno
import random
from pathlib import Path

import pytest
from tests.cloud.volume import simulated_nodes
from tests.cloud.volume.simulated_nodes import A1, Crash, boundaries
from tests.models.volume.lossy import LossyDisk

from sixfold_functions.volume import checks
from sixfold_functions.volume.nodes.disk import Disk, LogDamagedError, LogFailedError, OsDisk
from sixfold_functions.volume.storage import frames, segment_log
from sixfold_functions.volume.storage.control_files import ACKNOWLEDGED_FILE


def open_log(disk: Disk, directory: Path = A1, size: int = 4000) -> tuple[segment_log.SegmentLog, list[bytes]]:
    """Opens a log as a node does. Returns it and its records."""
    log = simulated_nodes.log(disk, directory=directory, size=size)
    entries = [entry for _, frame in log.replay() for entry in frame.entries]
    log.rewrite_tail()
    return log, [entry.data for entry in entries if entry.kind is frames.EntryKind.BATCH]


def append(log: segment_log.SegmentLog, record: bytes) -> None:
    log.prepare_next_location()
    log.append([frames.FrameEntry(frames.EntryKind.BATCH, 0, record)])


def run_process(disk: LossyDisk, rng: random.Random, records: list[bytes], in_doubt: list[bytes]) -> bool:
    """Opens the log and appends until a fault or a clean stop. Returns whether it was a clean stop.

    `records` are the acknowledged ones. `in_doubt` has the one whose append did not return.
    """
    simulated_nodes.crash_at(disk, rng.choice([rng.randint(1, 8), rng.randint(1, 60)]))
    disk.room_bytes = rng.choice([None, None, None, rng.randrange(3000)])
    disk.sync_errors = [*[None] * rng.randrange(40), OSError(errno.EIO, "Input/output error")]
    try:
        log, stored = open_log(disk)
        assert stored in (records, records + in_doubt)
        records[:] = stored
        in_doubt[:] = []
        for _ in range(rng.randrange(12)):
            size = rng.choice([1, 40, 300, 1200, 9000])
            in_doubt.append(rng.randbytes(8) + rng.choice([bytes(size), rng.randbytes(size)]))
            append(log, in_doubt[0])
            records.append(in_doubt.pop())
        disk.sync_errors = []
        log.close()
    except Crash, LogFailedError:
        return False
    finally:
        disk.before = lambda: None
        disk.end_process()
    return True


def damage(disk: LossyDisk, rng: random.Random, path: Path, start: int, end: int, kind: str) -> None:
    """Changes the frame from `start` to `end`: flips a bit, or zeroes or cuts off a part of it."""
    data = disk.open(path).read_at(0, disk.size(path))
    position = rng.choice([start, rng.choice([number for number in range(start, end) if data[number]])])
    if kind == "flip":
        disk.damage(path, position)
    elif kind == "cut":
        disk.cut(path, position)
    else:
        size = min(rng.choice([1, 512, len(data)]), end - position)
        disk.write(path, data[:position] + bytes(size) + data[position + size :])


def check_damage_is_reported(disk: LossyDisk, rng: random.Random, record: bytes, kinds: list[str]) -> None:
    """Damages the last frame with `record` or an earlier one, on a copy of the disk."""
    disk = copy.deepcopy(disk)
    for path in reversed(disk.segments()):
        data = disk.open(path).read_at(0, disk.size(path))
        starts = boundaries(data)
        stored = [frame.entries[0].data for start in starts if (frame := frames.decode(data, start))]
        if record in stored:
            number = rng.choice([stored.index(record), rng.randint(0, stored.index(record))])
            damage(disk, rng, path, starts[number], starts[number + 1], rng.choice(kinds))
            break
    before = simulated_nodes.content(disk)
    with pytest.raises(LogDamagedError, match="move /volume/a1 away"):
        open_log(disk)
    assert simulated_nodes.content(disk) == before


@pytest.mark.parametrize("seeds", [range(first, first + 100) for first in (0, 100)], ids=str)
def test_a_torn_write_is_cut_off_and_a_damaged_frame_is_reported(seeds: range) -> None:
    for seed in seeds:
        rng = random.Random(seed)
        disk = LossyDisk()
        records: list[bytes] = []
        in_doubt: list[bytes] = []
        for _ in range(10):
            count = len(records) + len(in_doubt)
            is_clean = run_process(disk, rng, records, in_doubt)
            if has_lost_power := rng.random() < 0.6:
                disk.lose_power(rng)
            if len(records) > count and (is_clean or not has_lost_power):
                check_damage_is_reported(disk, rng, records[-1], ["flip", "zero", "cut"])
            elif len(records) > count + 1:  # the file `acknowledged` may be old, but a valid frame follows
                check_damage_is_reported(disk, rng, records[-2], ["flip", "zero"])
        log, stored = open_log(disk)
        assert stored in (records, records + in_doubt), f"seed {seed}"
        for path in disk.segments():
            assert boundaries(disk.open(path).read_at(0, disk.size(path)))[-1] == disk.size(path)
        assert log.size == sum(map(disk.size, disk.segments()))


def test_bytes_that_a_start_cut_off_never_come_back() -> None:
    for seed in range(30):
        rng = random.Random(seed)
        disk = LossyDisk()
        log, _ = open_log(disk)
        path = log.path(1)
        start = log.size
        disk.write(path, disk.open(path).read_at(0, start) + b"torn" * 100)
        log = simulated_nodes.log(disk)
        list(log.replay())
        disk.lose_power(rng)
        assert disk.size(path) == start


@pytest.mark.parametrize(("record_bytes", "growths_max"), [(100, 15), (4000, 15), (40_000, 15), (70_000, 1000)])
def test_small_appends_rarely_grow_the_file_and_zeros_take_little_space(record_bytes: int, growths_max: int) -> None:
    disk = LossyDisk()
    log, _ = open_log(disk, size=segment_log.SEGMENT_BYTES_MAX)
    file_sizes = set()
    for _ in range(min(1000, 4_000_000 // record_bytes)):
        append(log, b"x" * record_bytes)
        file_sizes.add(file_size := disk.size(log.path(1)))
        is_small = record_bytes < segment_log.SMALL_FRAME_BYTES_MAX
        assert file_size - log.size <= (min(log.size, 400 * record_bytes, 1 << 20) if is_small else 0)
    assert len(file_sizes) <= growths_max
    log.close()
    assert disk.size(log.path(1)) == log.size


def test_the_doctor_tells_zeros_and_a_write_in_progress_from_damage(tmp_path: Path) -> None:
    directory = tmp_path / "volume" / "default" / "a1"
    log, _ = open_log(OsDisk(), directory)
    with contextlib.closing(log):
        for _ in range(4):
            append(log, b"x" * 100)
        data = log.path(1).read_bytes()
    *_, second_last, last, end = boundaries(data)
    assert len(data) > end

    def is_damaged(content: bytes) -> bool:
        log.path(1).write_bytes(content)
        return any(checks.check_nodes(tmp_path))

    assert not is_damaged(data)
    assert not is_damaged(data[:end] + bytes(50) + b"x" * 50 + bytes(50))
    assert is_damaged(data[:last].ljust(len(data), b"\0"))
    assert is_damaged(data[:last])
    (directory / ACKNOWLEDGED_FILE).unlink()
    assert is_damaged(data[:second_last].ljust(last, b"\0") + data[last:])
