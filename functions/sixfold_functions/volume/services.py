"""Entry points of the services `volume.storage`, `volume.writer` and `volume.backup`.

They read the options and connect the parts. The oldest records of a restored or cloned volume are in a backup. The
first record in each partition of the redo topic names that backup. This module opens the backup for the storage node,
because the modules in `storage/` do not import `backup/`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import errors, publisher
from sixfold.bus.base import BusError
from sixfold.files import object_store, zones
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeRestored
from sixfold_functions.volume import discovery, settings, topics
from sixfold_functions.volume.backup import archive, restore, system, uploader
from sixfold_functions.volume.backup.keys import follow, kms_key, unlock
from sixfold_functions.volume.disk import Disk, FreeSpace, LogDamagedError, LogError, OsDisk, folder_of
from sixfold_functions.volume.encryption import key_provider
from sixfold_functions.volume.encryption.keyring import KeyAccessDeniedError, Keyring
from sixfold_functions.volume.encryption.settings import read
from sixfold_functions.volume.errors import StaleWriterError
from sixfold_functions.volume.node_client import NodeClient
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.storage import reencryption, scrub
from sixfold_functions.volume.storage.node import AcknowledgedRecordsLostError, StorageNode
from sixfold_functions.volume.storage.service import KeyService, StorageService
from sixfold_functions.volume.writer import standby
from sixfold_functions.volume.writer.append_requests import AppendRequests
from sixfold_functions.volume.writer.writer import VolumeWriter

# Quarantine of a damaged log, so that a storage node can start with an empty one.

ROUNDS = 5
"""How many times `quarantine` asks the other nodes for their status, because they may be starting, too."""
ANSWER_S = 2.0
_ASIDE = ".damaged-"


class NotSetAsideError(errors.SixfoldError):
    """A storage node's log cannot be opened, and the node cannot move it away and start with an empty log.

    The message says why.
    """


async def quarantine(
    process: Process, disk: Disk, folder: Path, damage: errors.SixfoldError, *, volume: str, copy: str
) -> Path:
    """Moves the folder of the node `copy` aside, because its log cannot be opened. Returns the new path.

    `damage` is the error that opening the log raised. The folder is never deleted. The node then starts with an empty
    log and gets all records from the other nodes. It may have acknowledged records that it no longer has, so it does
    not count for the quorum until it has caught up. A node that does not start would not count either, so the volume
    loses nothing.

    In two cases an operator must decide, because the volume may be close to losing data. If fewer than four of the
    other nodes count, this folder may be needed. If the node's folder was moved aside before, its disk should be
    checked. Then NotSetAsideError is raised and nothing is changed.
    """
    if earlier := [name for name in disk.names(folder.parent) if name.startswith(folder.name + _ASIDE)]:
        raise NotSetAsideError(
            f"{damage}. The copy does not start with an empty log automatically, because it did so before and "
            f"{folder.parent / earlier[-1]} still exists: check the disk, and delete that folder once the "
            "volume has caught up"
        ) from damage
    counting = await _counting(process, volume, copy)
    if len(counting) < quorum.FOUR_OF_SIX.write:
        raise NotSetAsideError(
            f"{damage}. The copy does not start with an empty log automatically, because this folder may be "
            f"needed: {len(counting)} of the other copies respond and count ({placement.describe(counting)}), "
            f"but {quorum.FOUR_OF_SIX.write} must. Start the others first: {placement.starting(volume)}"
        ) from damage
    aside = folder.with_name(f"{folder.name}{_ASIDE}{clocks.now_ms(process.clock)}")
    try:
        disk.rename(folder, aside)
        disk.sync_folder(folder.parent)
    except OSError as error:
        raise NotSetAsideError(f"{damage}. Cannot set the folder aside: {error.strerror}") from damage
    structlog.get_logger().error(
        "the copy's log is damaged; its folder was set aside, and the copy starts with an empty log",
        action="volume.copy.set_aside",
        volume=volume,
        copy=copy,
        error=str(damage),
        folder=str(aside),
    )
    return aside


async def _counting(process: Process, volume: str, copy: str) -> list[str]:
    """Returns the names of the storage nodes that reply and count for a quorum, without the node named `copy`.

    While a node is being replaced, the volume has an old and a new set of nodes. Only the set with fewer such nodes is
    used for the result.
    """
    counting: list[str] = []
    reader = NodeClient(process.require_bus(), registry=process.registry, clock=process.clock, volume=volume)
    try:
        members = (await discovery.load(process.require_bus(), process.registry, volume))[0].membership
        reader.use(members)
        others = [name for name in members.members if name != copy]
        async with reader:
            for _ in range(ROUNDS):
                answers = await reader.ask_all(others, timeout_s=ANSWER_S)
                heard = [name for name, answer in answers.items() if not answer.status.joining]
                counting = min(([name for name in heard if name in each] for each in members.counting), key=len)
                if len(counting) >= quorum.FOUR_OF_SIX.write or process.stopping.is_set():
                    break
                await asyncio.sleep(0)
    except BusError as error:
        structlog.get_logger().warning("the bus is unavailable; retrying", action="volume.bus.failed", error=str(error))
    return counting


async def run_storage(process: Process) -> None:
    """Runs one storage node: `sixfold run volume.storage --copy a1`.

    Returns when the process is asked to stop, or when the node was replaced.
    """
    name = process.options.get("copy", "")
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    pace = scrub.pace_of(process.options.get("scrub-mb-per-s") or os.environ.get(scrub.RATE))
    bus, disk, folder = process.require_bus(), OsDisk(), folder_of(process.data_dir, volume, name)
    await bus.create_topics(topics.specs(volume))
    view, _ = await discovery.load(bus, process.registry, volume)
    announced = view.membership
    place = announced.place(name)
    if place is None:
        raise errors.UsageError(f"--copy {name!r}: expected one of {', '.join(announced.members)}")
    if announced.is_removed(name):
        discovery.log_removed(structlog.get_logger().bind(volume=volume, copy=name), announced)
        process.finished = True
        return
    await discovery.grow(bus, volume, announced)
    await key_provider.unless_stopped(process, system.complete(process, volume))
    # Nodes that were added later get the first records of a restored volume from the others.
    origin = await restore.origin_of(bus, volume, name, process.registry) if name in placement.COPIES else None
    segments = reencryption.segments(disk, folder)
    named = read(process.options, os.environ)
    if view.kms_keys and not segments and not named.kms_key:
        named = dataclasses.replace(named, kms_key=view.kms_keys[-1])  # as the other nodes
    if origin is not None and origin.source == volume and not segments and not named.kms_key:
        backup = archive.Archive(object_store.open_store(origin.url), volume)
        named = dataclasses.replace(named, kms_key=await asyncio.to_thread(kms_key, backup))  # as before it was lost
    custodian = key_provider.of_copy(process, named, volume, name)
    asking = custodian.keyring(
        reencryption.envelopes(segments),
        current=segments[-1].envelope if segments else None,
        reencrypt=bool(segments) and segments[-1].reencrypt,
    )
    keyring = await key_provider.unless_stopped(process, asking)
    if keyring is None or process.stopping.is_set():
        return
    now_ms, has_run = clocks.now_ms(process.clock), bool(view.registered)
    if origin is not None:
        await _restore_first_records(process, origin, name, folder, keyring=keyring, now_ms=now_ms, has_run=has_run)
    left = FreeSpace(folder, name, process.clock)

    def made() -> StorageNode:
        copy = StorageNode(disk, folder, volume=volume, name=name, registry=process.registry, keyring=keyring)
        copy.takes = left.takes
        return copy

    copy = made()
    try:
        copy.open(now_ms)
    except (LogDamagedError, AcknowledgedRecordsLostError) as damage:
        try:
            await quarantine(process, disk, folder, damage, volume=volume, copy=name)
        finally:
            copy.close()
        if origin is not None:
            await _restore_first_records(process, origin, name, folder, keyring=keyring, now_ms=now_ms, has_run=has_run)
        copy = made()
        copy.open(clocks.now_ms(process.clock))
        copy.join()  # wherever its partition begins, because it may have acknowledged records that are in neither
    try:
        if origin is not None and copy.node.epoch:
            copy.shared.check(origin)
        keys = KeyService(copy, custodian, clock=process.clock)
        keys.begin()
        if keyring.current is not None and view.kms_keys[-1:] != [keyring.current.kms_key]:
            source, topic = f"/volumes/{volume}/copies/{name}", placement.topics(volume).membership
            record = publisher.record_of(keys.state(), source=source, clock=process.clock, partition=0, topic=topic)
            await bus.publish([record])
        service = StorageService(
            bus,
            copy,
            place,
            registered=name in view.registered,
            left=left,
            keys=keys,
            registry=process.registry,
            clock=process.clock,
            pace=pace,
        )
        async with _shared_records_connected(process, copy):
            await service.run(process.stopping, process.ready)
        process.finished = copy.node.removed
    finally:
        copy.close()


async def run_writer(process: Process) -> None:
    """Runs a volume's writer, for the command `sixfold run volume.writer`.

    Raises StaleWriterError if another writer takes over the volume. In a system with several zones, this error is not
    raised: the process waits as a standby until the volume has no other writer.
    """
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    await key_provider.unless_stopped(process, system.complete(process, volume))
    if not zones.several():
        await _write(process, volume)
        return
    bus, log = process.require_bus(), structlog.get_logger().bind(volume=volume)
    await bus.create_topics(topics.specs(volume))
    process.ready()
    while not process.stopping.is_set():
        log.info("this writer takes over when the volume has no other one", action="volume.writer.standby")
        waiting = standby.until_no_writer(bus, volume, clock=process.clock, rng=random.SystemRandom())
        await key_provider.unless_stopped(process, waiting)
        with contextlib.suppress(StaleWriterError):
            await _write(process, volume)


async def _write(process: Process, volume: str) -> None:
    if process.stopping.is_set():
        return
    writer = VolumeWriter(
        process.require_bus(), registry=process.registry, name=process.name, volume=volume, clock=process.clock
    )
    await writer.start()
    try:
        writer.start_task(asyncio.create_task(AppendRequests(writer).run(), name="volume-append-requests"))
        process.ready()
        stopping = asyncio.create_task(process.stopping.wait())
        stopping.add_done_callback(lambda _: writer.changed.set())
        while not stopping.done():
            if writer.failure is not None:
                raise writer.failure
            await writer.wait_change()
    finally:
        await writer.close()


async def run_backup(process: Process) -> None:
    """Keeps a volume's backup up to date: `sixfold run volume.backup --to s3://bucket/prefix`."""
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    chosen = settings.BackupSettings(retention_days=_days(process.options.get("retention-days")))
    await process.require_bus().create_topics(topics.specs(volume))
    await key_provider.unless_stopped(process, system.complete(process, volume))
    if "to" in process.options:
        await _back_up(process, volume, process.options["to"], chosen, lambda: False, set())
        return
    while not process.stopping.is_set():
        await _back_up_to_current_place(process, volume, chosen)


async def _back_up_to_current_place(process: Process, volume: str, chosen: settings.BackupSettings) -> None:
    """Backs up `volume` to the data directory's current backup URL.

    Returns when that URL changes or the process stops.
    """
    *former, url = urls = settings.backup_urls(process.data_dir)
    if former:  # part of a system's backup, which is only as recent as its oldest part
        chosen = dataclasses.replace(chosen, empty_every_s=chosen.every_s)
    await _back_up(
        process, volume, url, chosen, lambda: settings.backup_urls(process.data_dir) != urls, set(former) - {url}
    )


async def _back_up(
    process: Process,
    volume: str,
    url: str,
    chosen: settings.BackupSettings,
    moved: Callable[[], bool],
    former: set[str],
) -> None:
    named = read(process.options, os.environ)
    kept = archive.Archive(object_store.open_store(url), volume)
    await key_provider.unless_stopped(process, unlock(process, kept, named, making=True))
    if process.stopping.is_set():
        return
    following = asyncio.create_task(follow(process, kept, named))  # data keys that somebody makes meanwhile
    try:
        await uploader.service_of(process, kept, chosen).run(process.stopping, process.ready, moved, former)
    finally:
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)


def _days(text: str | None) -> int:
    if text is None:
        return settings.RETENTION_DAYS
    if not text.isdecimal() or not 1 <= int(text) <= settings.RETENTION_DAYS_MAX:
        raise errors.UsageError(f"--retention-days {text}: expected a number of 1 to {settings.RETENTION_DAYS_MAX}")
    return int(text)


async def _restore_first_records(
    process: Process, origin: VolumeRestored, name: str, folder: Path, *, keyring: Keyring, now_ms: int, has_run: bool
) -> None:
    """Fills the log of a new storage node from a backup, when the node's volume is a restored volume or a clone.

    Does nothing if the node already has a log. `has_run` says whether the volume has had a writer; only then may the
    node begin without records that the backup has deleted. Raises KeyAccessDeniedError and the errors of the function
    `restore.build`.
    """
    volume, registry = origin.volume, process.registry
    if not _is_empty(folder, volume, name, registry, keyring, now_ms):
        return
    structlog.get_logger().info(
        "restoring the copy's first records from a backup",
        action="volume.copy.restored",
        volume=volume,
        copy=name,
        source=origin.source,
        store=origin.url,
        last_lsn=origin.last_lsn,
    )
    source = await _archive(process, origin, keyring)

    def work() -> None:
        source.refresh()
        begun = origin
        if has_run and source.start_lsn >= origin.first_lsn and not origin.shared:
            # The backup has deleted these records since. The partition has all later ones.
            begun = msgspec.structs.replace(
                origin, first_lsn=origin.last_lsn + 1, first_backlink_epoch=origin.last_epoch
            )
        restore.build({name: folder}, begun, source, registry=registry, keyring=keyring, now_ms=now_ms)

    await asyncio.to_thread(work)


def _is_empty(folder: Path, volume: str, name: str, registry: TypeRegistry, keyring: Keyring, now_ms: int) -> bool:
    if not folder.exists():
        return True
    copy = StorageNode(OsDisk(), folder, volume=volume, name=name, registry=registry, keyring=keyring)
    try:
        copy.open(now_ms)
        return not copy.node.epoch and not copy.position and not copy.node.joining
    except (LogError, AcknowledgedRecordsLostError):
        return False  # there is a log; the normal start handles it
    finally:
        copy.close()


@contextlib.asynccontextmanager
async def _shared_records_connected(process: Process, copy: StorageNode) -> AsyncIterator[None]:
    """Lets the node of a cloned volume read the source volume's backup while the block runs.

    The clone shares its first records with that backup. The backup's data keys are loaded before the node serves reads,
    its records only when they are read. Does nothing if the volume is not a clone.
    """
    origin = copy.shared.origin
    if origin is None:
        yield
        return
    source = await _archive(process, origin, copy.keyring)
    copy.shared.past = restore.SharedPast(source, origin)
    following = asyncio.create_task(follow(process, source, read(process.options, os.environ)))
    try:
        yield
    finally:
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)


async def _archive(process: Process, origin: VolumeRestored, keyring: Keyring) -> archive.Archive:
    """Opens the backup from which the volume was restored or cloned, and loads the backup's data keys.

    Raises KeyAccessDeniedError if the backup is encrypted but this storage node's log is not.
    """
    found = archive.Archive(object_store.open_store(origin.url), origin.source, origin.timeline)
    await unlock(process, found, read(process.options, os.environ))
    if found.keyring.current is not None and keyring.current is None:
        raise KeyAccessDeniedError(
            f"volume {origin.volume} begins with the encrypted backup of volume {origin.source}, so its "
            "copies must be encrypted too; set a key: SIXFOLD_VOLUME_KMS_KEY=alias/volume sixfold volume "
            f"serve {origin.volume}"
        )
    return found
