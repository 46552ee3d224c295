"""The bytes of a snapshot, and which snapshots stay."""

from __future__ import annotations

import itertools
import random
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import pytest

from sixfold_functions.mysql.backup import retention, snapshots
from sixfold_functions.mysql.backup.retention import DAY_MS, HOUR_MS
from sixfold_functions.mysql.backup.snapshots import CHUNK_BYTES
from sixfold_functions.mysql.keys import Keys

KEYS = Keys(bytes(32))
GTID = "0-7-25"
STORED = {
    "ibdata1": b"confidential" * (CHUNK_BYTES // 5),
    "ib_logfile0": bytes(CHUNK_BYTES) + b"x" + bytes(2 * CHUNK_BYTES - 1),
    "binlog/relay.ibd": b"a schema and a table may have such names",
    "shop/empty.frm": b"",
}
LEFT_OUT = ("binlog.000001", "binlog.index", "relay.000002", "master.info", "mariadb.pid", "ibtmp1")


@pytest.fixture
def data(tmp_path: Path) -> Path:
    for name, content in {**STORED, **dict.fromkeys(LEFT_OUT, b"of one server")}.items():
        (path := tmp_path / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    (tmp_path / "new").mkdir()
    return tmp_path / "data"


def files(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def pack(data: Path, keys: Keys = KEYS, gtid: str = GTID) -> list[bytes]:
    return [frame async for frame in snapshots.pack(data, keys, gtid)]


async def unpack(frames: Sequence[bytes], directory: Path) -> None:
    async def parts() -> AsyncIterator[bytes]:
        stream = b"".join(frames)
        for offset in range(0, len(stream), 300_001):
            yield stream[offset : offset + 300_001]

    await snapshots.unpack(parts(), KEYS, GTID, directory)


async def test_a_snapshot_has_the_tables_encrypted_and_no_binlog_and_a_local_copy_has_the_same(data: Path) -> None:
    frames = await pack(data)
    assert b"confidential" not in b"".join(frames)
    assert sum(map(len, frames)) < sum(map(len, STORED.values())) - CHUNK_BYTES, "zeros take no room"
    await unpack(frames, data.with_name("new"))
    data.with_name("copy").mkdir()
    snapshots.copy_files(data, data.with_name("copy"))
    assert files(data.with_name("new")) == files(data.with_name("copy")) == STORED


CHANGES: dict[str, Callable[[list[bytes], list[bytes]], list[bytes]]] = {
    "the last frame is missing": lambda own, _: own[:-1],
    "the last byte is missing": lambda own, _: [*own[:-1], own[-1][:-1]],
    "a byte follows": lambda own, _: [*own, b"\0"],
    "a bit is changed": lambda own, _: [*own[:-1], own[-1][:-1] + bytes([own[-1][-1] ^ 1])],
    "two frames are swapped": lambda own, _: [*own[:-3], own[-2], own[-3], own[-1]],
    "a frame is of another upload": lambda own, other: [*own[:-1], other[-1]],
    "a frame is too long": lambda own, _: [own[0], b"\xff" * 4],
    "it is empty": lambda own, _: [],
}


@pytest.mark.parametrize("change", CHANGES)
async def test_a_changed_snapshot_is_rejected(data: Path, change: str) -> None:
    frames = CHANGES[change](await pack(data), await pack(data))
    with pytest.raises(snapshots.DamagedSnapshotError):
        await unpack(frames, data.with_name("new"))


@pytest.mark.parametrize(("keys", "gtid"), [(Keys(b"k" * 32), GTID), (KEYS, "0-7-24")])
async def test_a_snapshot_of_another_database_or_transaction_is_rejected(data: Path, keys: Keys, gtid: str) -> None:
    with pytest.raises(snapshots.DamagedSnapshotError):
        await unpack(await pack(data, keys, gtid), data.with_name("new"))


@pytest.mark.parametrize("name", ["../outside", "{}/outside", "shop/../../outside"])
async def test_a_snapshot_cannot_write_outside_its_directory(
    data: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries = [snapshots.FileEntry("shop", -1), snapshots.FileEntry(name.format(data.parent), 0)]
    monkeypatch.setattr(snapshots, "list_entries", lambda _: entries)
    with pytest.raises(snapshots.DamagedSnapshotError, match="inside the data directory"):
        await unpack(await pack(data), data.with_name("new"))
    assert not data.with_name("outside").exists()


@pytest.mark.parametrize(("days", "step_ms"), [(1, 120_000), (7, HOUR_MS), (35, HOUR_MS), (7, 5 * DAY_MS)])
def test_few_snapshots_stay_and_the_whole_retention_is_restorable(days: int, step_ms: int) -> None:
    rng = random.Random(days)
    now_ms = 0
    retention_ms = days * DAY_MS
    times = [0]
    for _ in range(2000):
        times.append(now_ms := now_ms + rng.randrange(1, 2 * step_ms))
        newest = times[-2:]
        obsolete = retention.find_obsolete(times, now_ms, retention_ms)
        times = [at_ms for index, at_ms in enumerate(times) if index not in obsolete]
        assert times[-2:] == newest
        assert times[0] <= max(now_ms - retention_ms, 0), "the oldest time has a snapshot before it"
        assert len(times) == 2 or times[1] > now_ms - retention_ms, "and no older log is kept"
        assert len(times) <= days + 11
        assert all(b - a <= DAY_MS + 2 * step_ms for a, b in itertools.pairwise(times))
