"""Restore and clone: creates a volume with the records of a backup, from a snapshot up to a given time.

A restored volume stores these records itself. A clone shares them with the backup. First the time is located in the
backup. Then the partitions of the new volume get a first record that names the backup and the LSN. From this record
each storage node creates its log at its start, on any machine. If all six nodes run on this machine, their logs are
created here together, so the records are read and encoded only once.
"""

from __future__ import annotations

import asyncio
import bisect
import collections
import concurrent.futures
import contextlib
import os
import shutil
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold import clock, errors, publisher
from sixfold import clock as clocks
from sixfold.bus.base import Bus, TopicPartition
from sixfold.files import object_store
from sixfold_events import avro
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeRedoBatch, VolumeRestored
from sixfold_functions.volume import disk, settings, topics
from sixfold_functions.volume.backup import archive, chain, object_format, restore_plan, snapshots, timeline
from sixfold_functions.volume.backup.chain import Batch, Piece
from sixfold_functions.volume.disk import OsDisk
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.acceptor import Redo
from sixfold_functions.volume.protocol.log import End
from sixfold_functions.volume.storage.node import StorageNode

# Creates the logs of a new volume's nodes from a backup: all on one machine together, or only a node's own.
#
# A log is created in a temporary folder next to its final one and renamed when it is complete. So a node has either all
# records that its volume begins with, or no log.

GROUP_BYTES = 8 * 1024 * 1024
"""Size of the groups of records that share one frame and one fsync, as in a running node."""


class RestoreError(errors.SixfoldError):
    """The new volume cannot be created."""


class _Making:
    """Builds one storage node's log from a backup, in a temporary folder. The method `finish` renames that folder."""

    def __init__(self, folder: Path, volume: str, name: str, registry: TypeRegistry, keyring: Keyring | None) -> None:
        self._folder = folder
        self._beside = folder.with_name(f".restoring-{name}")
        folder.parent.mkdir(parents=True, exist_ok=True)
        try:
            self._lock = OsDisk().lock(folder.with_name(f".restoring-{name}.lock"))
        except BlockingIOError:
            raise RestoreError(f"another process is creating {folder}; wait until it is done") from None
        shutil.rmtree(self._beside, ignore_errors=True)
        self.copy = StorageNode(OsDisk(), self._beside, volume=volume, name=name, registry=registry, keyring=keyring)

    def finish(self) -> None:
        """Renames the temporary folder with the complete log to the node's real folder, and syncs the change."""
        with contextlib.closing(self._lock):
            self.copy.close()
            disk = OsDisk()
            disk.sync_folder(self._beside)
            shutil.rmtree(self._folder, ignore_errors=True)
            os.rename(self._beside, self._folder)
            disk.sync_folder(self._folder.parent)

    def give_up(self) -> None:
        self.copy.close()
        shutil.rmtree(self._beside, ignore_errors=True)
        self._lock.close()


def build(
    folders: dict[str, Path],
    origin: VolumeRestored,
    source: archive.Archive,
    *,
    registry: TypeRegistry,
    keyring: Keyring | None = None,
    now_ms: int,
    progress: Callable[[int], None] = lambda last_lsn: None,
) -> None:
    """Creates the logs of a new volume's nodes from a backup. Existing files in the folders are lost.

    `folders` has the folders by node name. With a `keyring`, the log is encrypted; then there must be only one folder.
    `progress` is called with the last restored LSN. Raises RestoreError, StoreError, ObjectDamagedError and the segment
    log's errors. After an error, none of the folders exists, except those that were already complete.
    """
    making: list[_Making] = []
    try:
        for name, folder in folders.items():
            making.append(_Making(folder, origin.volume, name, registry, keyring))
            making[-1].copy.open(now_ms)
        with concurrent.futures.ThreadPoolExecutor(len(making), thread_name_prefix="volume-restore") as pool:
            for group in groups(origin, source):
                for each in [pool.submit(one.copy.apply_from_peer, *group) for one in making]:
                    each.result()
                last = group[0][-1]
                if isinstance(last, VolumeRedoBatch):
                    progress(last.first_lsn + len(last.payloads) - 1)
                elif origin.first_lsn > 1 and not origin.shared:
                    lsn, epoch = origin.first_lsn - 1, origin.first_backlink_epoch
                    for one in making:
                        one.copy.begin_afresh([], End(lsn, epoch, lsn, epoch), clock_ms=origin.at_ms)
        for one in making:
            if one.copy.node.commit_lsn != origin.last_lsn:
                raise RestoreError(
                    f"{origin.url}: expected records of volume {origin.source} up to LSN {origin.last_lsn}, "
                    f"found them only up to LSN {one.copy.node.commit_lsn}; find the damage with: sixfold "
                    f"volume verify --from {origin.url}"
                )
        while making:
            making.pop(0).finish()
    finally:
        for one in making:
            one.give_up()


def groups(origin: VolumeRestored, source: archive.Archive) -> Iterator[tuple[list[Redo], list[bytes]]]:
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
    for event in events(source.batches(origin.first_lsn, origin.last_lsn), origin):
        group.append(event)
        values.append(encode(event))
        size += len(values[-1])
        if size >= GROUP_BYTES:
            yield group, values
            group, values, size = [], [], 0
    if group:
        yield group, values


def events(batches: Iterable[Batch], origin: VolumeRestored) -> Iterator[VolumeRedoBatch]:
    """Converts a backup's batches to the form in which nodes of the new volume store them."""
    for batch in batches:
        event = restore_plan.redo(batch, origin)
        if event is not None:
            yield event


class Restored(NamedTuple):
    """A volume that was created from a backup."""

    origin: VolumeRestored
    folders: list[Path]
    """Folders of the nodes' logs that were created here; empty if each node creates its own."""


def find(
    kept: archive.Archive, at_ms: int | None, *, volume: str, shared: bool = False, lsn: int | None = None
) -> VolumeRestored:
    """Finds the point in the backup `kept` to restore to. Returns the event that starts a new volume at that point.

    `volume` is the new volume's name. The point is `lsn` if given, else the time `at_ms`, else the end of the backup.
    Raises RestoreError if the backup does not cover that point. May also raise StoreError or ObjectDamagedError.
    """
    if lsn is not None:
        return _origin(kept, *_point_of(kept, lsn), volume=volume, shared=shared)
    wanted_ms = choose_time(kept, at_ms)
    point = kept.find(wanted_ms)
    if not point.last_lsn and not kept.start_lsn:
        raise RestoreError(
            f"volume {kept.volume} had no records at {clock.text(wanted_ms)}; its first record was committed "
            f"at {clock.text(kept.first_ms)}"
        )
    return _origin(kept, point, wanted_ms, volume=volume, shared=shared)


def _point_of(kept: archive.Archive, lsn: int) -> tuple[restore_plan.Point, int]:
    """Returns the restore point at `lsn`, with its commit time.

    Raises RestoreError unless `lsn` is the last LSN of an append.
    """
    kept.select(None)
    if not kept.start_lsn < lsn <= kept.chain.last_lsn:
        raise RestoreError(
            f"volume {kept.volume}: expected an LSN above {kept.start_lsn} and up to {kept.chain.last_lsn}, the "
            f"end of its backup, found {lsn}"
        )
    batch = kept.batch(lsn)
    if lsn not in batch.consistency_points:
        raise RestoreError(f"volume {kept.volume}: LSN {lsn} is inside an append; use the last LSN of an append")
    return restore_plan.Point(lsn, batch.origin_epoch), batch.committed_at_ms


def base_of(kept: archive.Archive, last_lsn: int) -> snapshots.Snapshot | None:
    """Returns the newest snapshot at or before `last_lsn` that matches the backup's log; None if there is none."""
    fitting = (each for each in reversed(snapshots.listed(kept)) if each.lsn <= last_lsn)
    return next((each for each in fitting if snapshots.is_in_log(kept, each)), None)


def _origin(
    kept: archive.Archive, point: restore_plan.Point, at_ms: int, *, volume: str, shared: bool
) -> VolumeRestored:
    base = base_of(kept, point.last_lsn)
    if (base.first_lsn if base else 1) <= kept.pruning_lsn:
        raise _too_early(kept, at_ms)
    return restore_plan.restored(
        point,
        at_ms,
        volume=volume,
        url=kept.url,
        source=kept.volume,
        shared=shared,
        timeline=kept.timeline,
        first_lsn=base.first_lsn if base else 1,
        first_backlink_epoch=base.backlink_epoch if base else 0,
    )


def earliest_ms(kept: archive.Archive) -> int:
    """Returns the earliest time to which the backup can be restored; 0 if there is none."""
    if not kept.start_lsn:
        return kept.first_ms
    return min((each.committed_ms for each in snapshots.listed(kept)), default=0)


def _too_early(kept: archive.Archive, at_ms: int) -> RestoreError:
    first_ms = earliest_ms(kept)
    return RestoreError(
        f"volume {kept.volume}: the log up to LSN {kept.pruning_lsn} is deleted, and no snapshot is as old as "
        f"{clock.text(at_ms)}; "
        + (f"the earliest restorable time is {clock.text(first_ms)}" if first_ms else "see: sixfold volume verify")
    )


def choose_time(kept: archive.Archive, at_ms: int | None, *, or_earlier: bool = False) -> int:
    """Returns the time to restore to, and selects the branch (timeline) of the backup `kept` that contains this time.

    The time is `at_ms`, or the end of the backup if `at_ms` is None. A time after the end raises RestoreError; if
    `or_earlier` is True, the end is used instead. If objects are missing from the backup, the end is never chosen
    automatically, so that records are not left out unnoticed. Needs no decryption key.
    """
    kept.select(None)
    newest = kept.timeline
    if at_ms is not None and (number := timeline.at(kept.timelines, at_ms)) != newest:
        kept.select(number)
        if at_ms > kept.latest_ms and not _has_gap(kept) and not or_earlier:
            # The volume did not exist at that time: it was lost. So use the state to which it was restored later.
            kept.select(number + 1)
            at_ms = min(at_ms, kept.latest_ms)
    latest_ms = kept.latest_ms
    if not kept.stored and not kept.timelines:
        there = ", ".join(archive.volumes(kept.whole_store)) or "none"
        raise RestoreError(f"{kept.url} has no backup of volume {kept.volume}; existing backups: {there}")
    if at_ms is None or (or_earlier and at_ms > latest_ms):
        if _has_gap(kept):
            raise RestoreError(
                f"volume {kept.volume}: objects of its backup are missing, so records after LSN "
                f"{kept.chain.last_lsn} cannot be restored; find the missing ones with: sixfold volume verify. To "
                f"restore the state before them, use --to {clock.text(latest_ms)}"
            )
        at_ms = max(latest_ms, kept.chain.last_ms)
    elif at_ms > latest_ms:
        gap = " Objects after it are missing; find them with: sixfold volume verify" if kept.chain.beyond else ""
        raise RestoreError(
            f"volume {kept.volume}: {clock.text(at_ms)} is later than the latest restorable time, "
            f"{clock.text(latest_ms)}.{gap}"
        )
    if kept.start_lsn and not 0 < earliest_ms(kept) <= at_ms:
        raise _too_early(kept, at_ms)
    return at_ms


def _has_gap(kept: archive.Archive) -> bool:
    return bool(kept.chain.beyond) or any(each.last_lsn > kept.chain.last_lsn for each in kept.quiets)


def begin_timeline(kept: archive.Archive, at_ms: int, now_ms: int) -> VolumeRestored:
    """Starts a new timeline (branch of history) in the backup `kept`, from the volume's state at `at_ms`.

    Once the timeline exists, the old volume can no longer add to the backup. Returns the first event of the restored
    volume. Raises RestoreError, StoreError and ObjectDamagedError.
    """
    kept.refresh()
    point = kept.find(at_ms)
    origin = _origin(kept, point, at_ms, volume=kept.volume, shared=False)
    begun = timeline.Timeline(
        number=max(kept.timelines, default=0) + 1,
        parent=kept.timeline,
        epoch=timeline.next_epoch(kept.timelines, point.origin_epoch),
        fork_lsn=point.last_lsn,
        fork_epoch=point.origin_epoch,
        fork_ms=kept.batch(point.last_lsn).committed_at_ms if point.last_lsn else 0,
        at_ms=at_ms,
        made_ms=max([now_ms, at_ms + 1, *(each.made_ms for each in kept.timelines.values())]),
    )
    if not kept.store.create(chain.folder(begun.number) + timeline.FORK, msgspec.json.encode(begun)):
        raise RestoreError(f"{kept.url}: another process is restoring volume {kept.volume} under its own name")
    return msgspec.structs.replace(origin, epoch=begun.epoch)


async def origin_of(bus: Bus, volume: str, name: str, registry: TypeRegistry) -> VolumeRestored | None:
    """Reads the event that says from which backup `volume` was restored, from the partition of the node `name`.

    Returns None if the volume was not restored, or if the event was deleted.
    """
    partition = TopicPartition(placement.topics(volume).redo, placement.PARTITION[name])
    kept = await bus.offsets(partition)
    if kept.start > 0 or kept.end == 0:
        return None
    async with bus.assign([partition]) as consumer:
        await consumer.seek(partition, 0)
        while True:
            for records in (await consumer.fetch(records_max=1, wait_s=1.0)).values():
                for record in records[:1]:
                    try:
                        event = registry.decode(record.value, record.headers)
                    except ValueError:
                        return None
                    return event if isinstance(event, VolumeRestored) and event.volume == volume else None


async def announce(bus: Bus, origin: VolumeRestored, *, registry: TypeRegistry, clock: clocks.Clock) -> None:
    """Publishes the event `origin`, which tells the storage nodes of a new volume from which backup to start.

    This must be the volume's first event. Raises RestoreError if the volume already has other events.
    """
    await bus.create_topics(topics.specs(origin.volume))
    names = placement.topics(origin.volume)
    record = publisher.record_of(origin, source="/volumes/restore", clock=clock, topic=names.redo)
    ends = [(await bus.offsets(TopicPartition(names.redo, place.partition))).end for place in placement.PLACES]
    empty = [place.partition for place, end in zip(placement.PLACES, ends, strict=True) if end == 0]
    await bus.publish([msgspec.structs.replace(record, partition=partition) for partition in empty])
    for copy in placement.COPIES:
        found = await origin_of(bus, origin.volume, copy, registry)
        if found is None or found.epoch != origin.epoch:
            what = (
                f"begins with {found.source} at LSN {found.last_lsn} from {found.url}"
                if found
                else "already has records"
            )
            raise RestoreError(f"volume {origin.volume} {what}; choose a name that no volume has had")


Unlock = Callable[[archive.Archive, str], Awaitable[None]]
"""Loads the data keys of a backup. If it has none and a KMS key is named, creates the first one under that key."""


async def _give_snapshot(
    bus: Bus,
    kept: archive.Archive,
    origin: VolumeRestored,
    unlock: Unlock | None,
    *,
    registry: TypeRegistry,
    now_ms: int,
) -> None:
    """Puts the snapshot from which a restored volume starts into that volume's own backup.

    The argument `kept` is the backup of the source volume. If the restored volume is a clone, it gets only a reference
    to the snapshot, and is registered in the source's backup. Raises RestoreError if a volume has had the new name.
    """
    base = await asyncio.to_thread(base_of, kept, origin.last_lsn)
    if (base.first_lsn if base else 1) != origin.first_lsn:
        raise RestoreError(f"the snapshots of volume {kept.volume} changed during the restore; try again")
    own = archive.Archive(kept.whole_store, origin.volume)
    await asyncio.to_thread(own.refresh)
    await bus.create_topics(topics.specs(origin.volume))
    found = [(each.lsn, each.committed_ms) for each in await asyncio.to_thread(snapshots.listed, own)]
    is_there = found == ([(base.lsn, base.committed_ms)] if base else [])
    begun = await origin_of(bus, origin.volume, placement.COPIES[0], registry)
    if is_there and begun is not None and (begun == origin if base else begun.epoch == origin.epoch):
        return  # the same restore was interrupted
    redo = TopicPartition(placement.topics(origin.volume).redo, 0)
    if own.stored or own.timelines or (found and not is_there) or (await bus.offsets(redo)).end:
        raise RestoreError(
            f"volume {origin.volume} already has records, on its copies or in a backup; choose a name that no volume "
            "has had"
        )
    if origin.shared:
        await asyncio.to_thread(_register, kept, origin, base)
        if base is not None:
            await asyncio.to_thread(snapshots.commit, own, msgspec.structs.replace(base, timeline=0))
    elif base is not None:
        holder = kept if base.holder == kept.volume else archive.Archive(kept.whole_store, base.holder)
        if unlock is not None:
            await unlock(holder, "")
            await unlock(own, holder.keyring.current.kms_key if holder.keyring.current else "")
        assert own.keyring.current is not None or holder.keyring.current is None, "an encrypted backup needs `unlock`"
        await asyncio.to_thread(snapshots.copy, holder, base, own, now_ms)
    if origin.first_lsn > 1:
        await asyncio.to_thread(own.begin_after, origin.first_lsn - 1, settings.BackupSettings().retention_ms)


def _register(kept: archive.Archive, origin: VolumeRestored, base: snapshots.Snapshot | None) -> None:
    """Registers a clone in `kept`, the source volume's backup. This protects the snapshot and records the clone needs.

    Raises RestoreError if another process has already begun to delete that data.
    """
    is_new = origin.volume not in archive.clones(kept)
    archive.refer(kept, origin.volume, base.lsn if base else 0)
    kept.refresh()
    if origin.first_lsn <= kept.pruning_lsn or (base is not None and base.name not in kept.others):
        if is_new:
            kept.store.delete(archive.CLONES + origin.volume)
        raise RestoreError(f"volume {kept.volume}: the log or snapshot for the clone was just deleted; try again")


async def new_volume(
    bus: Bus,
    kept: archive.Archive,
    at_ms: int | None,
    *,
    volume: str,
    shared: bool = False,
    lsn: int | None = None,
    unlock: Unlock | None = None,
    data_dir: Path | None = None,
    registry: TypeRegistry,
    clock: clocks.Clock,
    progress: Callable[[int, int], None] = lambda lsn, last_lsn: None,
) -> Restored:
    """Creates `volume` from the backup `kept`. If `data_dir` is given, also creates the logs of its six nodes there.

    The new volume is restored to `lsn` if that is given, else to the time `at_ms`, else to the end of the backup. It
    begins with the newest snapshot up to that point. If `shared` is true, the volume is a clone, which reads the
    snapshot and the records from the backup. Otherwise they are copied; for an encrypted backup, the callback `unlock`
    must load the keys.

    After an interruption, call this function again with the same `at_ms`. If some folders already exist, start the
    volume instead: the other nodes create their logs. Raises RestoreError, StoreError, ObjectDamagedError and LogError.
    """
    topics.specs(volume)  # checks the name
    folders = (
        {copy: disk.folder_of(data_dir, volume, copy) for copy in placement.COPIES} if data_dir is not None else {}
    )
    there = [str(folder) for folder in folders.values() if folder.exists()]
    if there:
        raise RestoreError(f"volume {volume} already exists: {there[0]}; choose another name")
    origin = await asyncio.to_thread(find, kept, at_ms, volume=volume, shared=shared, lsn=lsn)
    await _give_snapshot(bus, kept, origin, unlock, registry=registry, now_ms=clocks.now_ms(clock))
    await announce(bus, origin, registry=registry, clock=clock)
    if folders:
        await asyncio.to_thread(
            build,
            folders,
            origin,
            kept,
            registry=registry,
            now_ms=clocks.now_ms(clock),
            progress=lambda lsn: progress(lsn, origin.last_lsn),
        )
    return Restored(origin, list(folders.values()))


# Shared records of a clone: its storage nodes read them from the source volume's backup.

BLOCKS_MAX = 16
"""Maximum number of the backup's blocks in memory, about 4 MiB."""
HEADS_MAX = 64
ANSWER_BLOCKS = 4
"""Maximum number of blocks that are loaded for one reply to a reader."""


class SharedPast:
    """Reads the records that a cloned volume inherited, from the backup of its source volume, and caches them."""

    def __init__(self, source: archive.Archive, origin: VolumeRestored) -> None:
        self._archive = source
        self._origin = origin
        self._heads: collections.OrderedDict[Piece, object_format.Head] = collections.OrderedDict()
        self._blocks: collections.OrderedDict[tuple[Piece, int], list[Batch]] = collections.OrderedDict()

    def prepare(self, first_lsn: int) -> None:
        """Loads the records from `first_lsn` on from the backup into the cache, enough for one reply to a reader.

        Call it in a thread, because object stores may be slow.
        """
        lsn = max(first_lsn, self._origin.first_lsn)
        try:
            for _ in range(ANSWER_BLOCKS):
                if lsn > self._origin.last_lsn:
                    return
                lsn = self._block(lsn)[-1].last_lsn + 1
        except errors.SixfoldError:
            return  # `between` will report it

    def between(self, first_lsn: int, last_lsn: int) -> Iterator[VolumeRedoBatch]:
        lsn, last_lsn = first_lsn, min(last_lsn, self._origin.last_lsn)
        while lsn <= last_lsn:
            try:
                block = self._block(lsn)
            except errors.SixfoldError as error:
                raise disk.LogDamagedError(
                    f"cannot read records that volume {self._origin.volume} shares with another one: {error}"
                ) from error
            for event in events(block, self._origin):
                end = event.first_lsn + len(event.payloads) - 1
                if end >= lsn and event.first_lsn <= last_lsn:
                    yield event
                    lsn = end + 1

    def _block(self, lsn: int) -> list[Batch]:
        """Reads the block of the backup that contains the record at `lsn`, and returns its batches."""
        for tries in range(archive.TRIES):
            piece = self._piece(lsn)
            try:
                return self._read(piece, lsn)
            except object_store.ObjectMissingError:
                if tries == archive.TRIES - 1:
                    raise
                self._archive.refresh()  # merged in the meantime
            except object_format.ObjectDamagedError:
                if self._heads.pop(piece, None) is None or tries == archive.TRIES - 1:
                    raise  # the object is damaged, unless it was re-encrypted under another key in the meantime
        raise AssertionError("unreachable")

    def _piece(self, lsn: int) -> Piece:
        if self._archive.chain.last_lsn < lsn:
            self._archive.refresh()
        pieces = self._archive.chain.pieces
        place = bisect.bisect_left(pieces, lsn, key=lambda piece: piece.last_lsn)
        if place == len(pieces) or lsn < pieces[place].first_lsn:
            raise archive.BackupError(
                f"{self._archive.url}: the backup of volume {self._archive.volume} has no record at LSN "
                f"{lsn}; a backup must be kept as long as a clone of it exists"
            )
        return pieces[place]

    def _read(self, piece: Piece, lsn: int) -> list[Batch]:
        head = self._heads.get(piece)
        if head is None:
            head = self._heads[piece] = self._archive.head(piece)
            while len(self._heads) > HEADS_MAX:
                self._heads.popitem(last=False)
        place = bisect.bisect_left(head.blocks, lsn, key=lambda block: block.last_lsn)
        found = self._blocks.get((piece, place))
        if found is None:
            found = self._blocks[piece, place] = self._archive.block(piece, head, head.blocks[place])
            while len(self._blocks) > BLOCKS_MAX:
                self._blocks.popitem(last=False)
        return found
