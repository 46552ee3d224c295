"""Records, stores that fail, and running backups, for the tests of backups."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path

from tests.cloud.volume.in_process_cluster import InProcessVolume
from tests.cloud.volume.sample_events import E1
from tests.support.object_store import MemoryStore

from sixfold.clock_guard import ClockGuard
from sixfold.machine import clock as clocks
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import archive, snapshots, uploader
from sixfold_functions.volume.backup.chain import BackupBatch
from sixfold_functions.volume.client import Snapshots

START_MS = 1_764_000_000_000
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


def batches(
    count: int, *, first_lsn: int = 1, every_ms: int = 1_000, start_ms: int = START_MS
) -> Iterator[BackupBatch]:
    """`count` batches of two records each, one for each `every_ms`."""
    for number in range(count):
        lsn = first_lsn + 2 * number
        payloads = [f"record {lsn}".encode(), f"record {lsn + 1}".encode()]
        stamp = start_ms + every_ms * (lsn // 2)
        yield BackupBatch(lsn, E1, E1 if lsn > 1 else 0, stamp, [lsn + 1], payloads)


def open_archive(store: object_store.Store | Path, volume: str = "default") -> archive.Archive:
    """A backup, as a process finds it that starts now."""
    backup = archive.Archive(object_store.open_store(str(store)) if isinstance(store, Path) else store, volume)
    backup.refresh()
    return backup


def build_archive(*groups: Iterable[BackupBatch], store: object_store.Store | None = None) -> archive.Archive:
    """A backup with an object for each group."""
    backup = open_archive(store if store is not None else MemoryStore())
    for group in groups:
        backup.add(group)
    return backup


def read_records(backup: archive.Archive) -> list[bytes]:
    """All that can be restored."""
    return [payload for batch in backup.read_batches() for payload in batch.payloads]


def store_snapshot_at(backup: archive.Archive, lsn: int) -> None:
    """Stores a snapshot without a running volume."""
    batch = backup.read_batch(lsn)
    snapshot = snapshots.Snapshot(
        lsn=lsn,
        label="",
        committed_ms=batch.committed_at_ms,
        timeline=backup.timeline,
        first_lsn=batch.first_lsn,
        origin_epoch=batch.origin_epoch,
        backlink_epoch=batch.backlink_epoch,
        holder=backup.volume,
        upload=f"{START_MS}-{lsn}",
        parts=1,
    )
    snapshots.write_part(backup, snapshot, 1, b"state at %d" % lsn, is_last=True)
    snapshots.commit(backup, snapshot)


async def chunks(*parts: bytes) -> AsyncIterator[bytes]:
    for part in parts:
        yield part


async def read(owner: Snapshots, lsn: int) -> bytes:
    """The whole snapshot at `lsn`."""
    return b"".join([part async for part in owner.read(await owner.get(lsn))])


def create_service(volume: InProcessVolume, backup: archive.Archive) -> uploader.BackupService:
    """One that hardly waits."""
    backup_settings = settings.BackupSettings(every_s=0.05, empty_every_s=0.05, compact_every_s=0.3, retention_days=1)
    guard = ClockGuard(None, clocks.SystemClock())
    guard.confirm()
    return uploader.BackupService(
        volume.bus,
        backup,
        registry=volume.registry,
        clock=clocks.SystemClock(),
        clock_guard=guard,
        backup_settings=backup_settings,
    )


@contextlib.asynccontextmanager
async def backing_up(volume: InProcessVolume, backup: archive.Archive) -> AsyncIterator[asyncio.Task[None]]:
    """The service's heart, until the block ends."""
    stopping = asyncio.Event()
    task = asyncio.create_task(create_service(volume, backup).run(stopping))
    try:
        yield task
    finally:
        stopping.set()
        if not task.done():
            await task
