"""Records, stores that fail, and running backups, for the tests of backups."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path

from tests.functions.volume.in_process_cluster import InsideVolume
from tests.functions.volume.sample_events import E1
from tests.support.object_store import MemoryStore

from sixfold import clock as clocks
from sixfold.files import object_store
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import archive, snapshots, uploader
from sixfold_functions.volume.backup.chain import Batch
from sixfold_functions.volume.client import Snapshots
from sixfold_functions.volume.encryption.keyring import Keyring

BEGAN_MS = 1_764_000_000_000
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


def batches(count: int, *, first_lsn: int = 1, every_ms: int = 1_000, began_ms: int = BEGAN_MS) -> Iterator[Batch]:
    """`count` batches of two records each, one for each `every_ms`."""
    for number in range(count):
        lsn = first_lsn + 2 * number
        payloads = [f"record {lsn}".encode(), f"record {lsn + 1}".encode()]
        stamp = began_ms + every_ms * (lsn // 2)
        yield Batch(lsn, E1, E1 if lsn > 1 else 0, stamp, [lsn + 1], payloads)


def opened(kept: object_store.Store | Path, keyring: Keyring | None = None, volume: str = "default") -> archive.Archive:
    """A backup, as a process finds it that starts now."""
    made = archive.Archive(object_store.open_store(str(kept)) if isinstance(kept, Path) else kept, volume)
    made.keyring = keyring or Keyring()
    made.refresh()
    return made


def archive_of(*groups: Iterable[Batch], kept: object_store.Store | None = None) -> archive.Archive:
    """A backup with an object for each group."""
    made = opened(kept if kept is not None else MemoryStore())
    for group in groups:
        made.add(group)
    return made


def records(kept: archive.Archive) -> list[bytes]:
    """All that can be restored."""
    return [payload for batch in kept.batches() for payload in batch.payloads]


def snapshot_at(kept: archive.Archive, lsn: int) -> None:
    """Stores a snapshot without a running volume."""
    batch = kept.batch(lsn)
    made = snapshots.Snapshot(
        lsn=lsn,
        label="",
        committed_ms=batch.committed_at_ms,
        timeline=kept.timeline,
        first_lsn=batch.first_lsn,
        origin_epoch=batch.origin_epoch,
        backlink_epoch=batch.backlink_epoch,
        holder=kept.volume,
        upload=f"{BEGAN_MS}-{lsn}",
        parts=1,
    )
    snapshots.write_part(kept, made, 1, b"state at %d" % lsn, last=True)
    snapshots.commit(kept, made)


async def chunks(*given: bytes) -> AsyncIterator[bytes]:
    for each in given:
        yield each


async def read(owner: Snapshots, lsn: int) -> bytes:
    """The whole snapshot at `lsn`."""
    return b"".join([part async for part in owner.read(await owner.get(lsn))])


def service(volume: InsideVolume, kept: archive.Archive) -> uploader.BackupService:
    """One that hardly waits."""
    chosen = settings.BackupSettings(every_s=0.05, empty_every_s=0.05, compact_every_s=0.3, retention_days=1)
    return uploader.BackupService(volume.bus, kept, registry=volume.registry, clock=clocks.SystemClock(), chosen=chosen)


@contextlib.asynccontextmanager
async def backing_up(volume: InsideVolume, kept: archive.Archive) -> AsyncIterator[asyncio.Task[None]]:
    """The service's heart, until the block ends."""
    stopping = asyncio.Event()
    task = asyncio.create_task(service(volume, kept).run(stopping))
    try:
        yield task
    finally:
        stopping.set()
        if not task.done():
            await task
