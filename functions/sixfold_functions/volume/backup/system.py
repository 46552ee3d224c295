"""Backup and restore of all volumes of a system, and the restore of a lost volume under its own name.

A restore first writes a request to the data directory. Then the command itself executes the request, or the volume's
services do when they start. So a restore survives a crash.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import msgspec

from sixfold.files.lock import FileLock
from sixfold.files.state_file import StateFile
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.volume import VolumeRestored
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.backup import keys, relocation, restore, timeline, verify
from sixfold_functions.volume.backup.archive import Archive, list_volumes
from sixfold_functions.volume.backup.stores import VolumeStore
from sixfold_functions.volume.nodes import discovery, disk
from sixfold_functions.volume.protocol import placement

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


class RestoredVolume(msgspec.Struct, frozen=True, kw_only=True):
    """The result of restoring a lost volume under its original name: the time and the LSN that it has reached."""

    volume: str
    at_ms: int
    """The volume has all records committed up to this time."""
    last_lsn: int


class _RestoreRequest(msgspec.Struct, frozen=True):
    url: str
    timeline: int
    at_ms: int


RESTORE_REQUEST = StateFile(f"{_REQUESTS}/*", _RestoreRequest, on_damage="refuse", fix="run the restore again")


def back_up_volumes(
    data_dir: Path, url: str, *, copy_existing: bool = True, progress: relocation.Progress = lambda *_: None
) -> None:
    """Makes all volumes of the system in `data_dir` back up to `url` from now on, each one below `url/NAME/`.

    If `copy_existing` is true, the existing backups and snapshots are copied there first. Otherwise volumes may still
    depend on the old location. The system does not have to run. A running service `volume.backup` switches within 15 s,
    unless it was started with `--to`. `url` should be a directory or prefix that only the volumes use.

    This call blocks. It raises SixfoldError and OSError; call it again after an error.
    """
    url = object_store.open_store(url).url
    if copy_existing:
        relocation.move(data_dir, url, progress=progress)
    else:
        relocation.abandon(data_dir, url)


def list_volume_backups(
    url: str, at_ms: int | None = None, *, key: bytes = b"", volumes: Collection[str] = ()
) -> list[VolumeBackup]:
    """Returns, for each volume that is backed up at `url`, the range of times to which it can be restored.

    A volume is listed once its backup has started, even if it has no records. The end of the range (`latest_ms`) is
    less than 10 s old while the volume runs, and does not advance otherwise. If a volume was restored after the time
    `at_ms`, the result describes its history without that restore. `volumes` limits the result to these volumes.

    This call blocks, and needs only the object store, and its `key` if it is encrypted. Raises StoreError.
    """
    store = VolumeStore(url, key=key)
    backups = []
    for volume in volumes or list_volumes(store):
        archive = Archive(store, volume)
        archive.refresh()
        if at_ms is not None and (number := timeline.find_timeline_at(archive.timelines, at_ms)) != archive.timeline:
            archive.select(number)
        backups.append(
            VolumeBackup(
                volume=volume,
                earliest_ms=restore.find_earliest_ms(archive) if archive.start_lsn else 0,
                latest_ms=archive.latest_ms,
                last_lsn=archive.chain.last_lsn,
            )
        )
    return backups


async def verify_volumes(url: str, *, key: bytes = b"") -> list[verify.VerificationReport]:
    """Reads and checks the backups of all volumes at `url`, with their snapshots. Returns one result per volume.

    A result lists its problems in the field `findings`. `key` is that of an encrypted store. Raises StoreError.
    """
    store = VolumeStore(url, key=key)
    volumes = await asyncio.to_thread(list_volumes, store)
    return [await asyncio.to_thread(verify.verify, Archive(store, volume)) for volume in volumes]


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
    store = VolumeStore(url, process.data_dir)
    requests = {}
    for volume in await asyncio.to_thread(list_volumes, store):
        archive = Archive(store, volume)
        await asyncio.to_thread(archive.refresh)
        if (archive.stored or archive.timelines) and volume not in without:
            requests[volume] = await _build_request(process, archive, at_ms, or_earlier=True)
    await asyncio.to_thread(_store_requests, process, store.url, requests)
    return [await _restore(process, volume, request, progress) for volume, request in requests.items()]


async def restore_volume(
    process: Process, archive: Archive, at_ms: int | None, *, progress: RestoreProgress = lambda *_: None
) -> RestoredVolume:
    """Restores one lost volume under its original name from the backup `archive`, as the volume was at the time `at_ms`.

    If `at_ms` is None, restores to the end of the backup. Raises RestoreError if the backup does not cover `at_ms`.
    """
    request = await _build_request(process, archive, at_ms, or_earlier=False)
    await asyncio.to_thread(_store_requests, process, archive.url, {archive.volume: request})
    return await _restore(process, archive.volume, request, progress)


def _store_requests(process: Process, url: str, requests: Mapping[str, _RestoreRequest]) -> None:
    """Writes a restore request for each volume to the data directory, and makes `url` the location of all backups."""
    relocation.move(process.data_dir, url, excluded_volumes=requests)
    directory = object_store.DirectoryStore((process.data_dir / _REQUESTS).absolute())
    for volume, request in requests.items():
        relocation.store_epoch(process.data_dir, volume, relocation.ANY_EPOCH)
        directory.replace(volume, RESTORE_REQUEST.encode(request))


async def _build_request(process: Process, archive: Archive, at_ms: int | None, *, or_earlier: bool) -> _RestoreRequest:
    """Checks that the volume can be restored from the backup `archive`, and returns the request for that restore.

    Raises RestoreError if the backup does not cover the time `at_ms`, or if this system still has files or events of
    the volume.
    """
    volume = archive.volume
    bus = process.require_bus()
    target_ms = await asyncio.to_thread(restore.choose_time, archive, at_ms, or_earlier=or_earlier)
    await bus.create_topics(topics.build_specs(volume))
    end = max((await restore.read_redo_ends(bus, volume)).values())
    existing_origin = await _read_origin(process, volume)
    if (
        existing_origin is not None
        and end == 1
        and (existing_origin.url, existing_origin.source, existing_origin.at_ms) == (archive.url, volume, target_ms)
    ):
        return _RestoreRequest(archive.url, existing_origin.timeline, target_ms)  # the same restore was interrupted
    directories = restore.get_node_directories(process.data_dir, volume)
    existing_directories = [str(directory) for directory in directories.values() if directory.exists()]
    if existing_directories or end or (await bus.offsets(discovery.get_partition(volume))).end:
        leftover = existing_directories[0] if existing_directories else "records in its topics"
        raise restore.RestoreError(
            f"volume {volume} can come back under its own name only where nothing of it is left, found {leftover}; "
            f"restore it under another name, or delete what is left first: sixfold volume delete {volume}"
        )
    return _RestoreRequest(archive.url, archive.timeline, target_ms)


async def _read_origin(process: Process, volume: str) -> VolumeRestored | None:
    for node in placement.NODES:
        if origin := await restore.read_origin(process.require_bus(), volume, node, process.registry):
            return origin
    return None


async def _restore(
    process: Process, volume: str, request: _RestoreRequest, progress: RestoreProgress
) -> RestoredVolume:
    archive = Archive(VolumeStore(request.url, process.data_dir), volume)
    await complete_restore(process, volume)
    origin = await _read_origin(process, volume)
    assert origin is not None
    directories = restore.get_node_directories(process.data_dir, volume)
    missing = {node: directory for node, directory in directories.items() if not directory.exists()}
    if missing and process.bus_url.startswith("embedded"):
        await asyncio.to_thread(archive.select, origin.timeline)
        await asyncio.to_thread(
            restore.build_logs,
            missing,
            origin,
            archive,
            registry=process.registry,
            now_ms=clocks.now_ms(process.clock),
            progress=lambda lsn: progress(volume, lsn, origin.last_lsn),
        )
    return RestoredVolume(volume=volume, at_ms=origin.at_ms, last_lsn=origin.last_lsn)


async def complete_restore(process: Process, volume: str) -> None:
    """Restores `volume` from its backup if the data directory contains a restore request for this volume.

    Starts a new timeline (a branch of the backup's log), and tells the storage nodes where to get their records.
    Raises RestoreError, StoreError, ObjectDamagedError and BusError.
    """
    path = process.data_dir / _REQUESTS / volume
    if not path.exists():
        return
    async with FileLock(path.with_name(f"{volume}.lock")).hold(process.clock):
        if not path.exists():
            return  # another service was faster
        request = RESTORE_REQUEST.verify(path)
        bus = process.require_bus()
        await bus.create_topics(topics.build_specs(volume))
        origin = await _read_origin(process, volume)
        if origin is None:
            archive = await asyncio.to_thread(_open_source_archive, process, volume, request)
            await keys.restore(archive, volume, bus, registry=process.registry, clock=process.clock)
            origin = await asyncio.to_thread(
                restore.start_timeline, archive, request.at_ms, clocks.now_ms(process.clock)
            )
        await restore.announce(bus, origin, registry=process.registry, clock=process.clock)
        await asyncio.to_thread(relocation.store_epoch, process.data_dir, volume, origin.epoch)
        path.unlink()
        disk.OsDisk().sync_directory(path.parent)


def _open_source_archive(process: Process, volume: str, request: _RestoreRequest) -> Archive:
    """Opens the backup from which `request` restores `volume`.

    If the backup was moved after the request was written, uses its new location.
    """
    store = VolumeStore(settings.list_backup_urls(process.data_dir)[-1], process.data_dir)
    has_moved = store.url != request.url and volume in list_volumes(store)
    return Archive(store if has_moved else VolumeStore(request.url, process.data_dir), volume, request.timeline)
