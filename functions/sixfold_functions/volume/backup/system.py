"""Backup and restore of all volumes of a system, and the restore of a lost volume under its own name.

A restore first writes a request to the data directory. Then the command itself executes the request, or the volume's
services do when they start. So a restore survives a crash, and an encrypted backup can wait until KMS runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from pathlib import Path

import msgspec

from sixfold import clock as clocks
from sixfold.bus.base import TopicPartition
from sixfold.files import object_store
from sixfold.process import Process
from sixfold_events.types.volume import VolumeRestored
from sixfold_functions.volume import discovery, disk, settings, topics
from sixfold_functions.volume.backup import archive, keys, relocation, restore, timeline, verify
from sixfold_functions.volume.encryption.settings import read
from sixfold_functions.volume.protocol import placement

LOCK_RETRY_S = 0.1
_REQUESTS = "volume/_restores"

RestoreProgress = Callable[[str, int, int], None]
"""Called from another thread with a volume's name, the last restored LSN and the last LSN to restore."""


class VolumeBackup(msgspec.Struct, frozen=True, kw_only=True):
    """The times to which the backup of one volume can be restored, in Unix milliseconds."""

    volume: str
    earliest_ms: int
    """0 if the backup has all records from the first one on. Before that record the volume is empty."""
    latest_ms: int
    last_lsn: int
    encrypted: bool


class RestoredVolume(msgspec.Struct, frozen=True, kw_only=True):
    """The result of restoring a lost volume under its original name: the time and the LSN that it has reached."""

    volume: str
    at_ms: int
    """The volume has all records committed up to this time."""
    last_lsn: int | None
    """None if the backup is encrypted. Then the volume's services complete the restore when they start."""


class _Request(msgspec.Struct, frozen=True):
    url: str
    timeline: int
    at_ms: int


def back_up_volumes(
    data_dir: Path, url: str, *, copies: bool = True, progress: relocation.Progress = lambda *_: None
) -> None:
    """Makes all volumes of the system in `data_dir` back up to `url` from now on, each one below `url/NAME/`.

    If `copies` is true, the existing backups and snapshots are copied there first. Otherwise volumes may still depend
    on the old location. The system does not have to run. A running service `volume.backup` switches within 15 s, unless
    it was started with `--to`. `url` should be a folder or prefix that only the volumes use.

    This call blocks. It raises SixfoldError and OSError; call it again after an error.
    """
    url = object_store.open_store(url).url
    if copies:
        relocation.move(data_dir, url, progress=progress)
    else:
        relocation.abandon(data_dir, url)


def volume_backups(url: str, at_ms: int | None = None) -> list[VolumeBackup]:
    """Returns, for each volume that is backed up at `url`, the range of times to which it can be restored.

    A volume is listed once its backup has started, even if it has no records. The end of the range (`latest_ms`) is
    less than 10 s old while the volume runs, and does not advance otherwise. If a volume was restored after the time
    `at_ms`, the result describes its history without that restore. This call blocks and needs only the object store.
    Raises StoreError.
    """
    store = object_store.open_store(url)
    found = []
    for volume in archive.volumes(store):
        kept = archive.Archive(store, volume)
        kept.refresh()
        if at_ms is not None and (number := timeline.at(kept.timelines, at_ms)) != kept.timeline:
            kept.select(number)
        found.append(
            VolumeBackup(
                volume=volume,
                earliest_ms=restore.earliest_ms(kept) if kept.start_lsn else 0,
                latest_ms=kept.latest_ms,
                last_lsn=kept.chain.last_lsn,
                encrypted=bool(keys.kms_key(kept)),
            )
        )
    return found


async def verify_volumes(url: str, process: Process | None = None) -> list[verify.Verified]:
    """Reads and checks the backups of all volumes at `url`, with their snapshots. Returns one result per volume.

    A result lists its problems in the field `findings`. If `process` is None, only the object store is needed: the
    checksums of encrypted objects are checked, but nothing is decrypted. If `process` is given, the objects are also
    decrypted, which waits until the system's KMS and gateway run. Raises StoreError.
    """
    store = object_store.open_store(url)
    found = []
    for volume in await asyncio.to_thread(archive.volumes, store):
        kept = archive.Archive(store, volume)
        if process is not None:
            await keys.unlock(process, kept, read({}, os.environ))
        found.append(await asyncio.to_thread(verify.verify, kept, decrypt=process is not None))
    return found


async def restore_volumes(
    process: Process,
    url: str,
    at_ms: int | None = None,
    *,
    without: Collection[str] = (),
    progress: RestoreProgress = lambda *_: None,
) -> list[RestoredVolume]:
    """Restores all volumes from the backups at `url` under their own names, as they were at `at_ms` (default: latest).

    Volumes named in `without` are skipped. `process` needs an open bus and a new data directory, in which no service of
    a volume has run. KMS is not needed. A backup that ends before `at_ms` is restored to its end; the result has the
    actual time.

    The restored volumes continue the backups at `url`; the original system can no longer write to them. After an
    interruption, call this again with the same `at_ms`. Raises RestoreError, StoreError and ObjectDamagedError.
    """
    store = object_store.open_store(url)
    requests = {}
    for volume in await asyncio.to_thread(archive.volumes, store):
        kept = archive.Archive(store, volume)
        await asyncio.to_thread(kept.refresh)
        if (kept.stored or kept.timelines) and volume not in without:
            requests[volume] = await _checked(process, kept, at_ms, or_earlier=True)
    await asyncio.to_thread(_request, process, store.url, requests)
    return [await _restore(process, volume, request, progress) for volume, request in requests.items()]


async def restore_volume(
    process: Process, kept: archive.Archive, at_ms: int | None, *, progress: RestoreProgress = lambda *_: None
) -> RestoredVolume:
    """Restores one lost volume under its original name from the backup `kept`, as the volume was at the time `at_ms`.

    If `at_ms` is None, restores to the end of the backup. Raises RestoreError if the backup does not cover `at_ms`.
    """
    request = await _checked(process, kept, at_ms, or_earlier=False)
    await asyncio.to_thread(_request, process, kept.url, {kept.volume: request})
    return await _restore(process, kept.volume, request, progress)


def _request(process: Process, url: str, requests: Mapping[str, _Request]) -> None:
    """Writes a restore request for each volume to the data directory, and makes `url` the location of all backups."""
    relocation.move(process.data_dir, url, without=requests)
    folder = object_store.FolderStore((process.data_dir / _REQUESTS).absolute())
    for volume, request in requests.items():
        relocation.note_epoch(process.data_dir, volume, relocation.ANY_EPOCH)
        folder.replace(volume, msgspec.json.encode(request))


def _folders(process: Process, volume: str) -> dict[str, Path]:
    return {copy: disk.folder_of(process.data_dir, volume, copy) for copy in placement.COPIES}


async def _checked(process: Process, kept: archive.Archive, at_ms: int | None, *, or_earlier: bool) -> _Request:
    """Checks that the volume can be restored from the backup `kept`, and returns the request for that restore.

    Raises RestoreError if the backup does not cover the time `at_ms`, or if this system still has files or events of
    the volume.
    """
    volume, bus = kept.volume, process.require_bus()
    wanted_ms = await asyncio.to_thread(restore.choose_time, kept, at_ms, or_earlier=or_earlier)
    await bus.create_topics(topics.specs(volume))
    redo = placement.topics(volume).redo
    end = max([(await bus.offsets(TopicPartition(redo, place.partition))).end for place in placement.PLACES])
    begun = await _announced(process, volume)
    if begun is not None and end == 1 and (begun.url, begun.source, begun.at_ms) == (kept.url, volume, wanted_ms):
        return _Request(kept.url, begun.timeline, wanted_ms)  # the same restore was interrupted
    there = [str(folder) for folder in _folders(process, volume).values() if folder.exists()]
    if there or end or (await bus.offsets(discovery.partition(volume))).end:
        found = there[0] if there else "records in its topics"
        raise restore.RestoreError(
            f"volume {volume} can come back under its own name only where nothing of it is left, found {found}; "
            f"restore it under another name, or delete what is left first: sixfold volume delete {volume}"
        )
    return _Request(kept.url, kept.timeline, wanted_ms)


async def _announced(process: Process, volume: str) -> VolumeRestored | None:
    for copy in placement.COPIES:
        if origin := await restore.origin_of(process.require_bus(), volume, copy, process.registry):
            return origin
    return None


async def _restore(process: Process, volume: str, request: _Request, progress: RestoreProgress) -> RestoredVolume:
    kept = archive.Archive(object_store.open_store(request.url), volume)
    if await asyncio.to_thread(keys.kms_key, kept):
        return RestoredVolume(volume=volume, at_ms=request.at_ms, last_lsn=None)
    await complete(process, volume)
    origin = await _announced(process, volume)
    assert origin is not None
    missing = {copy: folder for copy, folder in _folders(process, volume).items() if not folder.exists()}
    if missing and process.bus_url.startswith("embedded") and not read({}, os.environ).kms_key:
        await asyncio.to_thread(kept.select, origin.timeline)
        await asyncio.to_thread(
            restore.build,
            missing,
            origin,
            kept,
            registry=process.registry,
            now_ms=clocks.now_ms(process.clock),
            progress=lambda lsn: progress(volume, lsn, origin.last_lsn),
        )
    return RestoredVolume(volume=volume, at_ms=origin.at_ms, last_lsn=origin.last_lsn)


async def complete(process: Process, volume: str) -> None:
    """Restores `volume` from its backup if the data directory contains a restore request for this volume.

    Starts a new timeline (a branch of the backup's log), and tells the storage nodes where to get their records. Waits
    for KMS if the backup is encrypted. Raises RestoreError, StoreError, ObjectDamagedError and BusError.
    """
    path = process.data_dir / _REQUESTS / volume
    if not path.exists():
        return
    async with _locked(path.with_name(f"{volume}.lock"), process.clock):
        if not path.exists():
            return  # another service was faster
        request = msgspec.json.decode(path.read_bytes(), type=_Request)
        bus = process.require_bus()
        await bus.create_topics(topics.specs(volume))
        origin = await _announced(process, volume)
        if origin is None:
            kept = await asyncio.to_thread(_source, process, volume, request)
            await keys.unlock(process, kept, read(process.options, os.environ))
            origin = await asyncio.to_thread(restore.begin_timeline, kept, request.at_ms, clocks.now_ms(process.clock))
        await restore.announce(bus, origin, registry=process.registry, clock=process.clock)
        await asyncio.to_thread(relocation.note_epoch, process.data_dir, volume, origin.epoch)
        path.unlink()
        disk.OsDisk().sync_folder(path.parent)


def _source(process: Process, volume: str, request: _Request) -> archive.Archive:
    """Opens the backup from which `request` restores `volume`.

    If the backup was moved after the request was written, uses its new location.
    """
    store = object_store.open_store(settings.backup_urls(process.data_dir)[-1])
    has_moved = store.url != request.url and volume in archive.volumes(store)
    return archive.Archive(store if has_moved else object_store.open_store(request.url), volume, request.timeline)


@contextlib.asynccontextmanager
async def _locked(path: Path, clock: clocks.Clock) -> AsyncIterator[None]:
    while True:
        try:
            lock = disk.OsDisk().lock(path)
            break
        except BlockingIOError:
            await clock.sleep(LOCK_RETRY_S)
    try:
        yield
    finally:
        lock.close()
