"""Snapshots: what is stored and rejected, what starts at one, and which log goes behind it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.backup.sample_backups import (
    DAY_MS,
    START_MS,
    backing_up,
    batches,
    build_archive,
    chunks,
    open_archive,
    read,
    read_records,
    store_snapshot_at,
)
from tests.cloud.volume.in_process_cluster import InProcessVolume
from tests.models.volume.backups import Killed, LossyStore
from tests.support.object_store import MemoryStore
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.machine import clock as clocks
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume.backup import archive, restore, retention, snapshots, verify
from sixfold_functions.volume.backup.object_format import ObjectDamagedError
from sixfold_functions.volume.cli import nodes
from sixfold_functions.volume.client import Snapshot, SnapshotError, Snapshots
from sixfold_functions.volume.nodes.node_client import CompactedError
from sixfold_functions.volume.protocol import placement

CLOCK = clocks.SystemClock()


def open_snapshots(volume: InProcessVolume, url: str | None = None) -> Snapshots:
    return Snapshots(volume.process("owner"), volume.name, url)


async def test_a_snapshot_is_stored_atomically(volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "PART_BYTES", 4)
    async with volume.writer("first", in_process_cluster.LONG_TIMEOUTS) as writer:
        await writer.append([b"1", b"2"])
        stale = writer.epoch
    await volume.append_each([b"3"])
    snapshot = await open_snapshots(volume).save(2, chunks(b"012", b"", b"3456789ab"), label="0-1-7", epoch=stale)
    assert (snapshot.parts, snapshot.size_bytes, snapshot.label) == (3, 12, "0-1-7")
    names = open_archive(volume.data_dir / "backups").other_names

    async def failing() -> AsyncIterator[bytes]:
        yield b"more than one part"
        raise SnapshotError("the source failed")

    rejected: dict[str, Callable[[], Awaitable[Snapshot]]] = {
        "durable only up to LSN 3": lambda: open_snapshots(volume).save(4, chunks(b"x")),
        "inside an append": lambda: open_snapshots(volume).save(1, chunks(b"x")),
        "there is one already": lambda: open_snapshots(volume).save(2, chunks(b"x")),
        "a later writer": lambda: open_snapshots(volume).save(3, chunks(b"x"), epoch=stale),
        "expected a label": lambda: open_snapshots(volume).save(3, chunks(b"x"), label="x" * 1025),
        "it is empty": lambda: open_snapshots(volume).save(3, chunks()),
        "the source failed": lambda: open_snapshots(volume).save(3, failing()),
    }
    for reason, saving in rejected.items():
        with pytest.raises(SnapshotError, match=reason):
            await saving()
    assert open_archive(volume.data_dir / "backups").other_names == names
    assert await open_snapshots(volume).all() == [snapshot]
    assert await read(open_snapshots(volume), 2) == b"0123456789ab"
    await open_snapshots(volume).delete(2)
    assert open_archive(volume.data_dir / "backups").other_names == []


@pytest.mark.slow
@pytest.mark.integrity
async def test_nodes_delete_the_log_before_a_snapshot_and_replicas_and_new_backups_start_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_process_cluster.collect_soon(monkeypatch, 20_000)
    async with (
        in_process_cluster.running(tmp_path) as volume,
        volume.writer(settings=in_process_cluster.LONG_TIMEOUTS) as writer,
        volume.client() as client,
    ):
        for _ in range(30):
            await in_process_cluster.append_everywhere(writer, [bytes(2_000)])
        await open_snapshots(volume).save(25, chunks(b"state"))

        async def have_deleted() -> bool:
            await writer.append([b"later"])
            deleted = [reply.compacted_lsn for reply in (await client.node_client.request_all()).values()]
            assert all(lsn < 25 for lsn in deleted)
            return len(deleted) == 6 and all(deleted)

        async with backing_up(volume, open_archive(tmp_path / "backups")):
            await eventually(have_deleted, "all nodes have deleted records", 60.0)
        assert open_archive(tmp_path / "backups").start_lsn == 0, "the restore window needs the log"
        applied: list[bytes] = []

        async def load(snapshot: Snapshot, parts: AsyncIterator[bytes]) -> None:
            applied.extend([part async for part in parts])

        async with open_snapshots(volume).replica(
            load=load, apply=lambda point: applied.extend(point.records)
        ) as replica:
            await replica.wait_for_lsn(31, timeout_s=HANG_TIMEOUT_S)
        assert applied[:7] == [b"state", *[bytes(2_000)] * 5, b"later"]

        await open_snapshots(volume, str(tmp_path / "other")).save(30, chunks(b"state"))
        async with backing_up(volume, open_archive(tmp_path / "other")):
            await eventually(lambda: open_archive(tmp_path / "other").chain.last_lsn > 30, "the new backup has begun")
    assert read_records(open_archive(tmp_path / "other"))[:2] == [bytes(2_000), b"later"]
    assert verify.verify(open_archive(tmp_path / "other")).findings == []


def build_backup(store: object_store.Store, *lsns: int) -> archive.Archive:
    """A backup of 60 records, two for each second and ten for each object, with snapshots at `lsns`."""
    backup = build_archive(*(batches(5, first_lsn=first_lsn) for first_lsn in range(1, 61, 10)), store=store)
    for lsn in lsns:
        store_snapshot_at(backup, lsn)
    return backup


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True], ids=["restored", "cloned"])
@pytest.mark.integrity
async def test_a_new_volume_starts_at_the_newest_usable_snapshot(tmp_path: Path, shared: bool) -> None:
    backup = build_backup(object_store.open_store(str(tmp_path / "backups")), 14, 24, 44)
    for backup_object in backup.chain.objects[:2]:
        backup.store.replace(backup_object.name, b"nobody reads this")
    expected = [b"record %d" % lsn for lsn in range(23, 41)]
    async with in_process_cluster.open_volume(tmp_path, name="again") as again:
        await restore.create_volume(
            again.bus, backup, None, lsn=40, volume="again", shared=shared, registry=again.registry, clock=CLOCK
        )
        await again.start(*placement.NODES)
        async with again.writer(settings=in_process_cluster.LONG_TIMEOUTS) as writer, again.client() as client:
            await writer.append([b"new"])
            replacement = await nodes.start_replacement(client, "a2", undo=False, timeout_s=HANG_TIMEOUT_S)
            await again.start(replacement.replacement)
            await nodes.watch(client, replacement, clock=CLOCK)
            async with backing_up(again, open_archive(tmp_path / "backups", volume="again")):
                await eventually(
                    lambda: open_archive(tmp_path / "backups", volume="again").chain.last_lsn == 41, "backed up"
                )
            for node in ("a1", replacement.replacement):
                assert (await again.read(node, first_lsn=23))[:18] == expected
                with pytest.raises(CompactedError, match="has records from LSN 23 on"):
                    await again.read(node)
        if shared:
            with pytest.raises(SnapshotError, match="a clone begins with it"):
                retention.delete_snapshot(backup, 24)
        else:
            retention.delete_snapshot(backup, 24)
        assert await read(open_snapshots(again), 24) == b"state at 24"
    own_backup = open_archive(tmp_path / "backups", volume="again")
    assert (read_records(own_backup), verify.verify(own_backup).findings) == ([*expected, b"new"], [])


async def test_a_new_volume_does_not_start_without_records_that_its_source_has_deleted(tmp_path: Path) -> None:
    backup = build_backup(object_store.open_store(str(tmp_path / "backups")), 24, 44)
    async with in_process_cluster.open_volume(tmp_path, name="again") as again:
        await restore.create_volume(
            again.bus, backup, None, lsn=40, volume="again", registry=again.registry, clock=CLOCK
        )
        backup.mark_log_start(42, DAY_MS)
        with pytest.raises(archive.BackupError, match="has records from LSN 43 on, but LSN 23 is needed"):
            await again.start("a1")


def _damage(backup: archive.Archive, prefix: str) -> None:
    name = backup.store.names(prefix)[0].name
    backup.store.replace(name, backup.store.read(name)[:-1] + b"?")


@pytest.mark.parametrize(
    ("window_s", "change", "start_lsn"),
    [
        pytest.param(10, lambda backup: None, 22, id="behind the oldest snapshot"),
        pytest.param(20, lambda backup: None, 0, id="the window begins before it"),
        pytest.param(5, lambda backup: retention.delete_snapshot(backup, 24), 42, id="the oldest was deleted"),
        pytest.param(
            10, lambda backup: archive.register_clone(backup, "clone", 0), 0, id="a clone needs the whole log"
        ),
        pytest.param(
            10, lambda backup: archive.register_clone(backup, "clone", 24), 22, id="a clone begins at the snapshot"
        ),
        pytest.param(10, lambda backup: _damage(backup, "parts/"), 0, id="a part is damaged"),
        pytest.param(5, lambda backup: _damage(backup, "snapshots/"), 0, id="a manifest is damaged"),
        pytest.param(
            0, lambda backup: restore.start_timeline(backup, START_MS + 5_000, 0), 0, id="the snapshots are abandoned"
        ),
    ],
)
def test_the_store_deletes_only_unneeded_log(
    window_s: int, change: Callable[[archive.Archive], object], start_lsn: int
) -> None:
    store = MemoryStore()
    change(build_backup(store, 24, 44))
    is_damaged = bool(verify.verify(open_archive(store)).findings)
    with pytest.raises(ObjectDamagedError) if is_damaged else contextlib.nullcontext():
        retention.Pruner(open_archive(store), window_s * 1000).prune(START_MS + DAY_MS)
    backup = open_archive(store)
    assert (backup.start_lsn, min(backup_object.first_lsn for backup_object in backup.stored)) == (
        start_lsn,
        start_lsn // 10 * 10 + 1,
    )
    assert bool(verify.verify(backup).findings) == is_damaged
    assert restore.find_origin(backup, backup.latest_ms - window_s * 1000, volume="again").first_lsn > start_lsn


def test_the_snapshot_that_stands_for_deleted_log_stays_while_the_window_needs_it() -> None:
    backup = build_backup(MemoryStore(), 24, 44)
    retention.Pruner(backup, 10_000).prune(START_MS + DAY_MS)
    with pytest.raises(restore.RestoreError, match="earliest restorable time is 2025-11-24T16:00:11Z"):
        restore.find_origin(backup, START_MS + 10_999, volume="again")
    with pytest.raises(SnapshotError, match="the log before it is deleted"):
        retention.delete_snapshot(backup, 24)
    backup.add(batches(5, first_lsn=61))
    retention.delete_snapshot(backup, 24)
    backup.store.delete(snapshots.list_snapshots(backup)[0].name)
    assert "no snapshot stands for it" in verify.verify(backup).findings[0].problem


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
    store = _InterruptedStore()
    clones = list[object]()

    def interrupt() -> None:
        if is_killed:
            raise Killed
        with contextlib.suppress(restore.RestoreError):
            restore._register(open_archive(store), origin, None)
            clones.append(origin)

    build_backup(store, 24).store.create(f"parts/{START_MS}-0f/000001", b"of an upload that was killed")
    origin = restore.find_origin(open_archive(store), START_MS + 3_000, volume="clone", shared=True)
    store.calls_left = calls
    store.interrupt = interrupt
    for _ in range(2):
        with contextlib.suppress(Killed):
            retention.Pruner(open_archive(store), 10_000).prune(START_MS + 3 * DAY_MS)
        assert verify.verify(open_archive(store)).findings == []
    assert len(read_records(open_archive(store))) == (60 if clones else 38)
    assert not any("-0f/" in name or "pruning" in name for name in store.objects)
