"""Snapshots: what is stored and refused, what begins at one, and which log goes behind it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from tests.functions.volume import in_process_cluster
from tests.functions.volume.backup.sample_backups import (
    BEGAN_MS,
    DAY_MS,
    archive_of,
    backing_up,
    batches,
    chunks,
    opened,
    read,
    records,
    snapshot_at,
)
from tests.functions.volume.in_process_cluster import InsideVolume
from tests.simulation.backups import Killed, LossyStore
from tests.support.object_store import MemoryStore
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold.files import object_store
from sixfold_functions.volume.backup import archive, restore, retention, snapshots, verify
from sixfold_functions.volume.backup.object_format import ObjectDamagedError
from sixfold_functions.volume.cli import nodes
from sixfold_functions.volume.client import Snapshot, SnapshotError, Snapshots
from sixfold_functions.volume.node_client import CompactedError
from sixfold_functions.volume.protocol import placement

CLOCK = clocks.SystemClock()


def of(volume: InsideVolume, url: str | None = None) -> Snapshots:
    return Snapshots(volume.process("owner"), volume.name, url)


async def test_a_snapshot_is_stored_as_a_whole_or_not_at_all(
    volume: InsideVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "PART_BYTES", 4)
    async with volume.writer("first", in_process_cluster.PATIENT) as writer:
        await writer.append([b"1", b"2"])
        stale = writer.epoch
    await volume.append_each([b"3"])
    made = await of(volume).save(2, chunks(b"012", b"", b"3456789ab"), label="0-1-7", epoch=stale)
    assert (made.parts, made.size_bytes, made.label) == (3, 12, "0-1-7")
    names = opened(volume.data_dir / "backups").others

    async def failing() -> AsyncIterator[bytes]:
        yield b"more than one part"
        raise SnapshotError("the source failed")

    refused: dict[str, Callable[[], Awaitable[Snapshot]]] = {
        "durable only up to LSN 3": lambda: of(volume).save(4, chunks(b"x")),
        "inside an append": lambda: of(volume).save(1, chunks(b"x")),
        "there is one already": lambda: of(volume).save(2, chunks(b"x")),
        "a later writer": lambda: of(volume).save(3, chunks(b"x"), epoch=stale),
        "expected a label": lambda: of(volume).save(3, chunks(b"x"), label="x" * 1025),
        "it is empty": lambda: of(volume).save(3, chunks()),
        "the source failed": lambda: of(volume).save(3, failing()),
    }
    for why, saving in refused.items():
        with pytest.raises(SnapshotError, match=why):
            await saving()
    assert opened(volume.data_dir / "backups").others == names
    assert await of(volume).all() == [made]
    assert await read(of(volume), 2) == b"0123456789ab"
    await of(volume).delete(2)
    assert opened(volume.data_dir / "backups").others == []


@pytest.mark.slow
async def test_the_nodes_delete_behind_a_snapshot_where_replicas_and_new_backups_begin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_process_cluster.collect_soon(monkeypatch, 20_000)
    async with (
        in_process_cluster.running(tmp_path) as volume,
        volume.writer(settings=in_process_cluster.PATIENT) as writer,
        volume.client() as client,
    ):
        for _ in range(30):
            await writer.append([bytes(2_000)])
        await of(volume).save(25, chunks(b"state"))

        async def have_deleted() -> bool:
            await writer.append([b"later"])
            deleted = [answer.compacted_lsn for answer in (await client.reader.ask_all()).values()]
            assert all(lsn < 25 for lsn in deleted)
            return len(deleted) == 6 and all(deleted)

        async with backing_up(volume, opened(tmp_path / "backups")):
            await eventually(have_deleted, "all copies have deleted records", 60.0)
        assert opened(tmp_path / "backups").start_lsn == 0, "the restore window needs the log"
        seen: list[bytes] = []

        async def load(snapshot: Snapshot, parts: AsyncIterator[bytes]) -> None:
            seen.extend([part async for part in parts])

        async with of(volume).replica(load=load, apply=lambda point: seen.extend(point.records)) as replica:
            await replica.reached(31, timeout_s=60.0)
        assert seen[:7] == [b"state", *[bytes(2_000)] * 5, b"later"]

        await of(volume, str(tmp_path / "other")).save(30, chunks(b"state"))
        async with backing_up(volume, opened(tmp_path / "other")):
            await eventually(lambda: opened(tmp_path / "other").chain.last_lsn > 30, "the new backup has begun")
    assert records(opened(tmp_path / "other"))[:2] == [bytes(2_000), b"later"]
    assert verify.verify(opened(tmp_path / "other")).findings == []


def past(store: object_store.Store, *lsns: int) -> archive.Archive:
    """A backup of 60 records, two for each second and ten for each object, with snapshots at `lsns`."""
    kept = archive_of(*(batches(5, first_lsn=first_lsn) for first_lsn in range(1, 61, 10)), kept=store)
    for lsn in lsns:
        snapshot_at(kept, lsn)
    return kept


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True], ids=["restored", "cloned"])
async def test_a_new_volume_begins_at_the_newest_snapshot_that_fits(tmp_path: Path, shared: bool) -> None:
    kept = past(object_store.open_store(str(tmp_path / "backups")), 14, 24, 44)
    for piece in kept.chain.pieces[:2]:
        kept.store.replace(piece.name, b"nobody reads this")
    expected = [b"record %d" % lsn for lsn in range(23, 41)]
    async with in_process_cluster.opened(tmp_path, name="again") as again:
        await restore.new_volume(
            again.bus, kept, None, lsn=40, volume="again", shared=shared, registry=again.registry, clock=CLOCK
        )
        await again.start(*placement.COPIES)
        async with again.writer(settings=in_process_cluster.PATIENT) as writer, again.client() as client:
            await writer.append([b"new"])
            begun = await nodes.begin(client, "a2", undo=False, timeout_s=60.0)
            await again.start(begun.replacement)
            await nodes.watch(client, begun, clock=CLOCK)
            async with backing_up(again, opened(tmp_path / "backups", volume="again")):
                await eventually(lambda: opened(tmp_path / "backups", volume="again").chain.last_lsn == 41, "backed up")
            for copy in ("a1", begun.replacement):
                assert (await again.read(copy, first_lsn=23))[:18] == expected
                with pytest.raises(CompactedError, match="has records from LSN 23 on"):
                    await again.read(copy)
        if shared:
            with pytest.raises(SnapshotError, match="a clone begins with it"):
                retention.delete_snapshot(kept, 24)
        else:
            retention.delete_snapshot(kept, 24)
        assert await read(of(again), 24) == b"state at 24"
    own = opened(tmp_path / "backups", volume="again")
    assert (records(own), verify.verify(own).findings) == ([*expected, b"new"], [])


async def test_a_new_volume_does_not_start_without_records_that_its_source_has_deleted(tmp_path: Path) -> None:
    kept = past(object_store.open_store(str(tmp_path / "backups")), 24, 44)
    async with in_process_cluster.opened(tmp_path, name="again") as again:
        await restore.new_volume(again.bus, kept, None, lsn=40, volume="again", registry=again.registry, clock=CLOCK)
        kept.begin_after(42, DAY_MS)
        with pytest.raises(archive.BackupError, match="has records from LSN 43 on, but LSN 23 is needed"):
            await again.start("a1")


def _damage(kept: archive.Archive, prefix: str) -> None:
    name = kept.store.names(prefix)[0].name
    kept.store.replace(name, kept.store.read(name)[:-1] + b"?")


@pytest.mark.parametrize(
    ("window_s", "change", "start_lsn"),
    [
        pytest.param(10, lambda kept: None, 22, id="behind the oldest snapshot"),
        pytest.param(20, lambda kept: None, 0, id="the window begins before it"),
        pytest.param(5, lambda kept: retention.delete_snapshot(kept, 24), 42, id="the oldest was deleted"),
        pytest.param(10, lambda kept: archive.refer(kept, "clone", 0), 0, id="a clone needs the whole log"),
        pytest.param(10, lambda kept: archive.refer(kept, "clone", 24), 22, id="a clone begins at the snapshot"),
        pytest.param(10, lambda kept: _damage(kept, "parts/"), 0, id="a part is damaged"),
        pytest.param(5, lambda kept: _damage(kept, "snapshots/"), 0, id="a manifest is damaged"),
        pytest.param(
            0, lambda kept: restore.begin_timeline(kept, BEGAN_MS + 5_000, 0), 0, id="the snapshots are abandoned"
        ),
    ],
)
def test_the_store_deletes_only_log_that_nobody_needs(
    window_s: int, change: Callable[[archive.Archive], object], start_lsn: int
) -> None:
    store = MemoryStore()
    change(past(store, 24, 44))
    is_damaged = bool(verify.verify(opened(store)).findings)
    with pytest.raises(ObjectDamagedError) if is_damaged else contextlib.nullcontext():
        retention.Pruner(opened(store), window_s * 1000).prune(BEGAN_MS)
    kept = opened(store)
    assert (kept.start_lsn, min(piece.first_lsn for piece in kept.stored)) == (start_lsn, start_lsn // 10 * 10 + 1)
    assert bool(verify.verify(kept).findings) == is_damaged
    assert restore.find(kept, kept.latest_ms - window_s * 1000, volume="again").first_lsn > start_lsn


def test_the_snapshot_that_stands_for_deleted_log_stays_while_the_window_needs_it() -> None:
    kept = past(MemoryStore(), 24, 44)
    retention.Pruner(kept, 10_000).prune(BEGAN_MS)
    with pytest.raises(restore.RestoreError, match="earliest restorable time is 2025-11-24T16:00:11Z"):
        restore.find(kept, BEGAN_MS + 10_999, volume="again")
    with pytest.raises(SnapshotError, match="the log before it is deleted"):
        retention.delete_snapshot(kept, 24)
    kept.add(batches(5, first_lsn=61))
    retention.delete_snapshot(kept, 24)
    kept.store.delete(snapshots.listed(kept)[0].name)
    assert "no snapshot stands for it" in verify.verify(kept).findings[0].problem


class _InterruptedStore(LossyStore):
    """Calls `interrupt` once, before or after one of its changes."""

    calls_left = 0
    interrupt: Callable[[], None]

    def fail(self) -> None:
        self.calls_left -= 1
        if self.calls_left == 0:
            self.interrupt()

    def replace(self, name: str, data: bytes) -> None:
        self.fail()
        super().replace(name, data)
        self.fail()


@pytest.mark.parametrize("calls", range(1, 14))
@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "a new clone"])
def test_a_deletion_may_be_interrupted_at_any_call(is_killed: bool, calls: int) -> None:
    store, clones = _InterruptedStore(), list[object]()

    def interrupt() -> None:
        if is_killed:
            raise Killed
        with contextlib.suppress(restore.RestoreError):
            restore._register(opened(store), origin, None)
            clones.append(origin)

    past(store, 24).store.create(f"parts/{BEGAN_MS}-0f/000001", b"of an upload that was killed")
    origin = restore.find(opened(store), BEGAN_MS + 3_000, volume="clone", shared=True)
    store.calls_left, store.interrupt = calls, interrupt
    for _ in range(2):
        with contextlib.suppress(Killed):
            retention.Pruner(opened(store), 10_000).prune(BEGAN_MS + 3 * DAY_MS)
        assert verify.verify(opened(store)).findings == []
    assert len(records(opened(store))) == (60 if clones else 38)
    assert not any("-0f/" in name or "pruning" in name for name in store.objects)
