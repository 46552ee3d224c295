"""Restore and clone: creates a volume with the records of a backup, from a snapshot up to a given time.

A restored volume stores these records itself. A clone shares them with the backup. First the time is located in the
backup. Then the partitions of the new volume get a first record that names the backup and the LSN. From this record
each storage node creates its log at its start, on any machine. If all six nodes run on this machine, their logs are
created here together, so the records are read and encoded only once.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold import errors, publisher
from sixfold.bus import own_events, reader
from sixfold.bus.base import Bus, TopicPartition
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold_events.formats import avro
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeRedoBatch, VolumeRestored
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.backup import chain, keys, restore_plan, snapshots, timeline
from sixfold_functions.volume.backup.archive import (
    CLONES,
    Archive,
    describe_missing_backup,
    list_clones,
    register_clone,
)
from sixfold_functions.volume.backup.chain import BackupBatch
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.nodes.disk import OsDisk
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.acceptor import Redo
from sixfold_functions.volume.protocol.log import LogEnd
from sixfold_functions.volume.storage.node import StorageNode

# Creates the logs of a new volume's nodes from a backup: all on one machine together, or only a node's own.
# A log is created in a temporary directory next to its final one and renamed when it is complete. So a node has either all
# records that its volume starts with, or no log.

GROUP_BYTES = 8 * 1024 * 1024
"""Size of the groups of records that share one frame and one fsync, as in a running node."""


class RestoreError(errors.SixfoldError):
    """The new volume cannot be created."""


class _LogBuilder:
    """Builds one storage node's log from a backup, in a temporary directory. The method `finish` renames that directory."""

    def __init__(self, directory: Path, volume: str, name: str, registry: TypeRegistry) -> None:
        self._directory = directory
        self._temporary_directory = directory.with_name(f".restoring-{name}")
        directory.parent.mkdir(parents=True, exist_ok=True)
        try:
            self._lock = OsDisk().lock(directory.with_name(f".restoring-{name}.lock"))
        except BlockingIOError:
            raise RestoreError(f"another process is creating {directory}; wait until it is done") from None
        shutil.rmtree(self._temporary_directory, ignore_errors=True)
        self.node = StorageNode(OsDisk(), self._temporary_directory, volume=volume, name=name, registry=registry)

    def finish(self) -> None:
        """Renames the temporary directory with the complete log to the node's real directory, and syncs the change."""
        with contextlib.closing(self._lock):
            self.node.close()
            disk = OsDisk()
            disk.sync_directory(self._temporary_directory)
            shutil.rmtree(self._directory, ignore_errors=True)
            os.rename(self._temporary_directory, self._directory)
            disk.sync_directory(self._directory.parent)

    def abort(self) -> None:
        self.node.close()
        shutil.rmtree(self._temporary_directory, ignore_errors=True)
        self._lock.close()


def build_logs(
    directories: dict[str, Path],
    origin: VolumeRestored,
    source: Archive,
    *,
    registry: TypeRegistry,
    now_ms: int,
    progress: Callable[[int], None] = lambda last_lsn: None,
) -> None:
    """Creates the logs of a new volume's nodes from a backup. Existing files in the directories are lost.

    `directories` has the directories by node name. `progress` is called with the last restored LSN. Raises
    RestoreError, StoreError, ObjectDamagedError and the segment log's errors. After an error, none of the directories
    exists, except those that were already complete.
    """
    builders: list[_LogBuilder] = []
    try:
        for name, directory in directories.items():
            builders.append(_LogBuilder(directory, origin.volume, name, registry))
            builders[-1].node.open(now_ms)
        with concurrent.futures.ThreadPoolExecutor(len(builders), thread_name_prefix="volume-restore") as pool:
            for group in read_event_groups(origin, source):
                for future in [pool.submit(builder.node.apply_from_peer, *group) for builder in builders]:
                    future.result()
                last = group[0][-1]
                if isinstance(last, VolumeRedoBatch):
                    progress(last.first_lsn + len(last.payloads) - 1)
                elif origin.first_lsn > 1 and not origin.shared:
                    lsn = origin.first_lsn - 1
                    epoch = origin.first_backlink_epoch
                    for builder in builders:
                        builder.node.reset_log([], LogEnd(lsn, epoch, lsn, epoch), clock_ms=origin.at_ms)
        for builder in builders:
            if builder.node.acceptor.commit_lsn != origin.last_lsn:
                raise RestoreError(
                    f"{origin.url}: expected records of volume {origin.source} up to LSN {origin.last_lsn}, "
                    f"found them only up to LSN {builder.node.acceptor.commit_lsn}; find the damage with: sixfold "
                    f"volume verify --from {origin.url}"
                )
        while builders:
            builders.pop(0).finish()
    finally:
        for builder in builders:
            builder.abort()


def read_event_groups(origin: VolumeRestored, source: Archive) -> Iterator[tuple[list[Redo], list[bytes]]]:
    """Yields the events that fill the log of a restored volume, in groups for one fsync each.

    A group is a list of events and a list of the same events in Avro. Raises StoreError, ObjectDamagedError or
    BackupError.
    """
    yield [origin], [avro.codec(VolumeRestored).encode(origin)]
    if origin.shared:
        return
    encode = avro.codec(VolumeRedoBatch).encode
    group: list[Redo] = []
    values: list[bytes] = []
    size = 0
    for event in to_redo_events(source.read_batches(origin.first_lsn, origin.last_lsn), origin):
        group.append(event)
        values.append(encode(event))
        size += len(values[-1])
        if size >= GROUP_BYTES:
            yield group, values
            group = []
            values = []
            size = 0
    if group:
        yield group, values


def to_redo_events(batches: Iterable[BackupBatch], origin: VolumeRestored) -> Iterator[VolumeRedoBatch]:
    """Converts a backup's batches to the form in which nodes of the new volume store them."""
    for batch in batches:
        event = restore_plan.to_redo_batch(batch, origin)
        if event is not None:
            yield event


class RestoreResult(NamedTuple):
    """A volume that was created from a backup."""

    origin: VolumeRestored
    directories: list[Path]
    """Directories of the nodes' logs that were created here; empty if each node creates its own."""


def find_origin(
    archive: Archive, at_ms: int | None, *, volume: str, shared: bool = False, lsn: int | None = None
) -> VolumeRestored:
    """Finds the point in the backup `archive` to restore to. Returns the event that starts a new volume at that point.

    `volume` is the new volume's name. The point is `lsn` if given, else the time `at_ms`, else the end of the backup.
    Raises RestoreError if the backup does not cover that point. May also raise StoreError or ObjectDamagedError.
    """
    if lsn is not None:
        return _build_origin(archive, *_find_point_at_lsn(archive, lsn), volume=volume, shared=shared)
    target_ms = choose_time(archive, at_ms)
    point = archive.find_point(target_ms)
    if not point.last_lsn and not archive.start_lsn:
        raise RestoreError(
            f"volume {archive.volume} had no records at {times.format_time(target_ms)}; its first record was committed "
            f"at {times.format_optional_time(archive.first_ms)}"
        )
    return _build_origin(archive, point, target_ms, volume=volume, shared=shared)


def _find_point_at_lsn(archive: Archive, lsn: int) -> tuple[restore_plan.RestorePoint, int]:
    """Returns the restore point at `lsn`, with its commit time.

    Raises RestoreError unless `lsn` is the last LSN of an append.
    """
    archive.select(None)
    if not archive.start_lsn < lsn <= archive.chain.last_lsn:
        raise RestoreError(
            f"volume {archive.volume}: expected an LSN above {archive.start_lsn} and up to {archive.chain.last_lsn}, the "
            f"end of its backup, found {lsn}"
        )
    batch = archive.read_batch(lsn)
    if lsn not in batch.consistency_points:
        raise RestoreError(f"volume {archive.volume}: LSN {lsn} is inside an append; use the last LSN of an append")
    return restore_plan.RestorePoint(lsn, batch.origin_epoch), batch.committed_at_ms


def find_base_snapshot(archive: Archive, last_lsn: int) -> snapshots.Snapshot | None:
    """Returns the newest snapshot at or before `last_lsn` that matches the backup's log; None if there is none."""
    candidates = (snapshot for snapshot in reversed(snapshots.list_snapshots(archive)) if snapshot.lsn <= last_lsn)
    return next((snapshot for snapshot in candidates if snapshots.is_in_log(archive, snapshot)), None)


def _build_origin(
    archive: Archive, point: restore_plan.RestorePoint, at_ms: int, *, volume: str, shared: bool
) -> VolumeRestored:
    base = find_base_snapshot(archive, point.last_lsn)
    if (base.first_lsn if base else 1) <= archive.pruning_lsn:
        raise _too_early_error(archive, at_ms)
    return restore_plan.build_restored_event(
        point,
        at_ms,
        volume=volume,
        url=archive.url,
        source=archive.volume,
        shared=shared,
        timeline=archive.timeline,
        first_lsn=base.first_lsn if base else 1,
        first_backlink_epoch=base.backlink_epoch if base else 0,
    )


def find_earliest_ms(archive: Archive) -> int:
    """Returns the earliest time to which the backup can be restored; 0 if there is none."""
    if not archive.start_lsn:
        return archive.first_ms
    return min((snapshot.committed_ms for snapshot in snapshots.list_snapshots(archive)), default=0)


def _too_early_error(archive: Archive, at_ms: int) -> RestoreError:
    first_ms = find_earliest_ms(archive)
    return RestoreError(
        f"volume {archive.volume}: the log up to LSN {archive.pruning_lsn} is deleted, and no snapshot is as old as "
        f"{times.format_time(at_ms)}; "
        + (
            f"the earliest restorable time is {times.format_optional_time(first_ms)}"
            if first_ms
            else "see: sixfold volume verify"
        )
    )


def choose_time(archive: Archive, at_ms: int | None, *, or_earlier: bool = False) -> int:
    """Returns the time to restore to, and selects the branch (timeline) of the backup `archive` that contains this time.

    The time is `at_ms`, or the end of the backup if `at_ms` is None. A time after the end raises RestoreError; if
    `or_earlier` is True, the end is used instead. If objects are missing from the backup, the end is never chosen
    automatically, so that records are not left out unnoticed.
    """
    archive.select(None)
    newest = archive.timeline
    if at_ms is not None and (number := timeline.find_timeline_at(archive.timelines, at_ms)) != newest:
        archive.select(number)
        if at_ms > archive.latest_ms and not _has_gap(archive) and not or_earlier:
            # The volume did not exist at that time: it was lost. So use the state to which it was restored later.
            archive.select(number + 1)
            at_ms = min(at_ms, archive.latest_ms)
    latest_ms = archive.latest_ms
    if not archive.stored and not archive.timelines:
        raise RestoreError(describe_missing_backup(archive.root_store, archive.volume))
    if at_ms is None or (or_earlier and at_ms > latest_ms):
        if _has_gap(archive):
            raise RestoreError(
                f"volume {archive.volume}: objects of its backup are missing, so records after LSN "
                f"{archive.chain.last_lsn} cannot be restored; find the missing ones with: sixfold volume verify. To "
                f"restore the state before them, use --to {times.format_optional_time(latest_ms)}"
            )
        at_ms = max(latest_ms, archive.chain.last_ms)
    elif at_ms > latest_ms:
        gap = " Objects after it are missing; find them with: sixfold volume verify" if archive.chain.after_gap else ""
        raise RestoreError(
            f"volume {archive.volume}: {times.format_time(at_ms)} is later than the latest restorable time, "
            f"{times.format_optional_time(latest_ms)}.{gap}"
        )
    if archive.start_lsn and not 0 < find_earliest_ms(archive) <= at_ms:
        raise _too_early_error(archive, at_ms)
    return at_ms


def _has_gap(archive: Archive) -> bool:
    return bool(archive.chain.after_gap) or any(
        marker.last_lsn > archive.chain.last_lsn for marker in archive.idle_markers
    )


def start_timeline(archive: Archive, at_ms: int, now_ms: int) -> VolumeRestored:
    """Starts a new timeline (branch of history) in the backup `archive`, from the volume's state at `at_ms`.

    Once the timeline exists, the old volume can no longer add to the backup. Returns the first event of the restored
    volume. Raises RestoreError, StoreError and ObjectDamagedError.
    """
    archive.refresh()
    point = archive.find_point(at_ms)
    origin = _build_origin(archive, point, at_ms, volume=archive.volume, shared=False)
    new_timeline = timeline.Timeline(
        number=max(archive.timelines, default=0) + 1,
        parent=archive.timeline,
        epoch=timeline.compute_next_epoch(archive.timelines, point.origin_epoch),
        fork_lsn=point.last_lsn,
        fork_epoch=point.origin_epoch,
        fork_ms=archive.read_batch(point.last_lsn).committed_at_ms if point.last_lsn else 0,
        at_ms=at_ms,
        created_at_ms=max(
            [now_ms, at_ms + 1, *(older_timeline.created_at_ms for older_timeline in archive.timelines.values())]
        ),
    )
    if not archive.store.create(
        chain.format_timeline_prefix(new_timeline.number) + timeline.FORK, msgspec.json.encode(new_timeline)
    ):
        raise RestoreError(f"{archive.url}: another process is restoring volume {archive.volume} under its own name")
    return msgspec.structs.replace(origin, epoch=new_timeline.epoch)


async def read_origin(bus: Bus, volume: str, name: str, registry: TypeRegistry) -> VolumeRestored | None:
    """Reads the event that says from which backup `volume` was restored, from the partition of the node `name`.

    Returns None if the volume was not restored, or if the event was deleted.
    """
    partition = TopicPartition(placement.topics(volume).redo, placement.PARTITION[name])
    record = await reader.record_at(bus, partition, 0)
    event = None if record is None else own_events.try_decode(registry, record)
    return event if isinstance(event, VolumeRestored) and event.volume == volume else None


async def read_redo_ends(bus: Bus, volume: str) -> dict[int, int]:
    """Returns the end offset of the partition of each of the first six nodes."""
    redo = placement.topics(volume).redo
    return {number: (await bus.offsets(TopicPartition(redo, number))).end for number in placement.PARTITION.values()}


async def announce(bus: Bus, origin: VolumeRestored, *, registry: TypeRegistry, clock: clocks.Clock) -> None:
    """Publishes the event `origin`, which tells the storage nodes of a new volume from which backup to start.

    This must be the volume's first event. Raises RestoreError if the volume already has other events.
    """
    await bus.create_topics(topics.build_specs(origin.volume))
    names = placement.topics(origin.volume)
    record = publisher.create_record(origin, source="/volumes/restore", clock=clock, topic=names.redo)
    empty = [partition for partition, end in (await read_redo_ends(bus, origin.volume)).items() if not end]
    await bus.publish([msgspec.structs.replace(record, partition=partition) for partition in empty])
    for node in placement.NODES:
        existing_origin = await read_origin(bus, origin.volume, node, registry)
        if existing_origin is None or existing_origin.epoch != origin.epoch:
            problem = (
                f"begins with {existing_origin.source} at LSN {existing_origin.last_lsn} from {existing_origin.url}"
                if existing_origin
                else "already has records"
            )
            raise RestoreError(f"volume {origin.volume} {problem}; choose a name that no volume has had")


async def _transfer_snapshot(
    bus: Bus,
    archive: Archive,
    origin: VolumeRestored,
    *,
    registry: TypeRegistry,
    now_ms: int,
) -> None:
    """Puts the snapshot from which a restored volume starts into that volume's own backup.

    The argument `archive` is the backup of the source volume. If the restored volume is a clone, it gets only a
    reference to the snapshot, and is registered in the source's backup. Raises RestoreError if a volume has had the new
    name.
    """
    base = await asyncio.to_thread(find_base_snapshot, archive, origin.last_lsn)
    if (base.first_lsn if base else 1) != origin.first_lsn:
        raise RestoreError(f"the snapshots of volume {archive.volume} changed during the restore; try again")
    target_archive = Archive(archive.root_store, origin.volume)
    await asyncio.to_thread(target_archive.refresh)
    await bus.create_topics(topics.build_specs(origin.volume))
    target_snapshots = [
        (snapshot.lsn, snapshot.committed_ms)
        for snapshot in await asyncio.to_thread(snapshots.list_snapshots, target_archive)
    ]
    has_base = target_snapshots == ([(base.lsn, base.committed_ms)] if base else [])
    existing_origin = await read_origin(bus, origin.volume, placement.NODES[0], registry)
    if (
        has_base
        and existing_origin is not None
        and (existing_origin == origin if base else existing_origin.epoch == origin.epoch)
    ):
        return  # the same restore was interrupted
    redo = TopicPartition(placement.topics(origin.volume).redo, 0)
    if (
        target_archive.stored
        or target_archive.timelines
        or (target_snapshots and not has_base)
        or (await bus.offsets(redo)).end
    ):
        raise RestoreError(
            f"volume {origin.volume} already has records, on its nodes or in a backup; choose a name that no volume "
            "has had"
        )
    if base is not None:
        await asyncio.to_thread(keys.store, target_archive, await asyncio.to_thread(keys.read, archive))
    if origin.shared:
        await asyncio.to_thread(_register, archive, origin, base)
        if base is not None:
            await asyncio.to_thread(snapshots.commit, target_archive, msgspec.structs.replace(base, timeline=0))
    elif base is not None:
        await asyncio.to_thread(snapshots.copy, base, target_archive, now_ms)
    if origin.first_lsn > 1:
        await asyncio.to_thread(
            target_archive.mark_log_start, origin.first_lsn - 1, settings.BackupSettings().retention_ms
        )


def _register(archive: Archive, origin: VolumeRestored, base: snapshots.Snapshot | None) -> None:
    """Registers a clone in `archive`, the source volume's backup. This protects the snapshot and records the clone needs.

    Raises RestoreError if another process has already started to delete that data.
    """
    is_new = origin.volume not in list_clones(archive)
    register_clone(archive, origin.volume, base.lsn if base else 0)
    archive.refresh()
    if origin.first_lsn <= archive.pruning_lsn or (base is not None and base.name not in archive.other_names):
        if is_new:
            archive.store.delete(CLONES + origin.volume)
        raise RestoreError(f"volume {archive.volume}: the log or snapshot for the clone was just deleted; try again")


def get_node_directories(data_dir: Path, volume: str) -> dict[str, Path]:
    """Returns the directories of the first six nodes of `volume`, by their names."""
    return {node: disk.get_node_directory(data_dir, volume, node) for node in placement.NODES}


async def create_volume(
    bus: Bus,
    archive: Archive,
    at_ms: int | None,
    *,
    volume: str,
    shared: bool = False,
    lsn: int | None = None,
    data_dir: Path | None = None,
    registry: TypeRegistry,
    clock: clocks.Clock,
    progress: Callable[[int, int], None] = lambda lsn, last_lsn: None,
) -> RestoreResult:
    """Creates `volume` from the backup `archive`. If `data_dir` is given, also creates the logs of its six nodes there.

    The new volume is restored to `lsn` if that is given, else to the time `at_ms`, else to the end of the backup. It
    starts with the newest snapshot up to that point. If `shared` is true, the volume is a clone, which reads the
    snapshot and the records from the backup. Otherwise they are copied.

    After an interruption, call this function again with the same `at_ms`. If some directories already exist, start the
    volume instead: the other nodes create their logs. Raises RestoreError, StoreError, ObjectDamagedError and LogError.
    """
    topics.check_name(volume)
    directories = {} if data_dir is None else get_node_directories(data_dir, volume)
    existing_directories = [str(directory) for directory in directories.values() if directory.exists()]
    if existing_directories:
        raise RestoreError(f"volume {volume} already exists: {existing_directories[0]}; choose another name")
    origin = await asyncio.to_thread(find_origin, archive, at_ms, volume=volume, shared=shared, lsn=lsn)
    await _transfer_snapshot(bus, archive, origin, registry=registry, now_ms=clocks.now_ms(clock))
    await keys.restore(archive, volume, bus, registry=registry, clock=clock)
    await announce(bus, origin, registry=registry, clock=clock)
    if directories:
        await asyncio.to_thread(
            build_logs,
            directories,
            origin,
            archive,
            registry=registry,
            now_ms=clocks.now_ms(clock),
            progress=lambda lsn: progress(lsn, origin.last_lsn),
        )
    return RestoreResult(origin, list(directories.values()))
