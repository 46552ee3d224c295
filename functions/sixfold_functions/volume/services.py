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
from sixfold import errors, publisher, zones
from sixfold.bus.base import BusError
from sixfold.files import object_store
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeRestored
from sixfold_functions.volume import discovery, settings, topics
from sixfold_functions.volume.backup import archive, restore, system, uploader
from sixfold_functions.volume.backup.keys import follow, read_kms_key, unlock
from sixfold_functions.volume.disk import Disk, FreeSpace, LogDamagedError, LogError, OsDisk, node_directory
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
REPLY_TIMEOUT_S = 2.0
_QUARANTINE_INFIX = ".damaged-"


class QuarantineError(errors.SixfoldError):
    """A storage node's log cannot be opened, and the node cannot move it away and start with an empty log.

    The message says why.
    """


async def quarantine(
    process: Process, disk: Disk, directory: Path, damage: errors.SixfoldError, *, volume: str, node: str
) -> Path:
    """Moves the directory of the node `node` aside, because its log cannot be opened. Returns the new path.

    `damage` is the error that opening the log raised. The directory is never deleted. The node then starts with an empty
    log and gets all records from the other nodes. It may have acknowledged records that it no longer has, so it does
    not count for the quorum until it has caught up. A node that does not start would not count either, so the volume
    loses nothing.

    In two cases an operator must decide, because the volume may be close to losing data. If fewer than four of the
    other nodes count, this directory may be needed. If the node's directory was moved aside before, its disk should be
    checked. Then QuarantineError is raised and nothing is changed.
    """
    if earlier := [
        name for name in disk.names(directory.parent) if name.startswith(directory.name + _QUARANTINE_INFIX)
    ]:
        raise QuarantineError(
            f"{damage}. The node does not start with an empty log automatically, because it did so before and "
            f"{directory.parent / earlier[-1]} still exists: check the disk, and delete that directory once the "
            "volume has caught up"
        ) from damage
    voting = await _find_voting_nodes(process, volume, node)
    if len(voting) < quorum.FOUR_OF_SIX.write:
        raise QuarantineError(
            f"{damage}. The node does not start with an empty log automatically, because this directory may be "
            f"needed: {len(voting)} of the other nodes respond and count ({placement.describe(voting)}), "
            f"but {quorum.FOUR_OF_SIX.write} must. Start the others first: {placement.start_command(volume)}"
        ) from damage
    quarantine_path = directory.with_name(f"{directory.name}{_QUARANTINE_INFIX}{clocks.now_ms(process.clock)}")
    try:
        disk.rename(directory, quarantine_path)
        disk.sync_directory(directory.parent)
    except OSError as error:
        raise QuarantineError(f"{damage}. Cannot set the directory aside: {error.strerror}") from damage
    structlog.get_logger().error(
        "the node's log is damaged; its directory was set aside, and the node starts with an empty log",
        action="volume.node.set_aside",
        volume=volume,
        node=node,
        error=str(damage),
        directory=str(quarantine_path),
    )
    return quarantine_path


async def _find_voting_nodes(process: Process, volume: str, node: str) -> list[str]:
    """Returns the names of the storage nodes that reply and count for a quorum, without the node named `node`.

    While a node is being replaced, the volume has an old and a new set of nodes. Only the set with fewer such nodes is
    used for the result.
    """
    voting: list[str] = []
    client = NodeClient(process.require_bus(), registry=process.registry, clock=process.clock, volume=volume)
    try:
        members = (await discovery.load(process.require_bus(), process.registry, volume))[0].membership
        client.set_membership(members)
        others = [name for name in members.members if name != node]
        async with client:
            for _ in range(ROUNDS):
                replies = await client.request_all(others, timeout_s=REPLY_TIMEOUT_S)
                responding = [name for name, reply in replies.items() if not reply.status.joining]
                voting = min(
                    ([name for name in responding if name in node_set] for node_set in members.quorum_sets), key=len
                )
                if len(voting) >= quorum.FOUR_OF_SIX.write or process.stopping.is_set():
                    break
                await asyncio.sleep(0)
    except BusError as error:
        structlog.get_logger().warning("the bus is unavailable; retrying", action="volume.bus.failed", error=str(error))
    return voting


async def run_storage(process: Process) -> None:
    """Runs one storage node: `sixfold run volume.storage --node a1`.

    Returns when the process is asked to stop, or when the node was replaced.
    """
    name = process.options.get("node", "")
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    pace = scrub.parse_rate(process.options.get("scrub-mb-per-s") or os.environ.get(scrub.RATE_VARIABLE))
    bus, disk, directory = process.require_bus(), OsDisk(), node_directory(process.data_dir, volume, name)
    await bus.create_topics(topics.specs(volume))
    view, _ = await discovery.load(bus, process.registry, volume)
    announced = view.membership
    node_placement = announced.get_placement(name)
    if node_placement is None:
        raise errors.UsageError(f"--node {name!r}: expected one of {', '.join(announced.members)}")
    if announced.is_removed(name):
        discovery.log_removed(structlog.get_logger().bind(volume=volume, node=name), announced)
        process.finished = True
        return
    await discovery.add_partitions(bus, volume, announced)
    await key_provider.unless_stopped(process, system.complete_restore(process, volume))
    # Nodes that were added later get the first records of a restored volume from the others.
    origin = await restore.read_origin(bus, volume, name, process.registry) if name in placement.NODES else None
    segments = reencryption.segments(disk, directory)
    key_settings = read(process.options, os.environ)
    if view.kms_keys and not segments and not key_settings.kms_key:
        key_settings = dataclasses.replace(key_settings, kms_key=view.kms_keys[-1])  # as the other nodes
    if origin is not None and origin.source == volume and not segments and not key_settings.kms_key:
        backup = archive.Archive(object_store.open_store(origin.url), volume)
        key_settings = dataclasses.replace(
            key_settings, kms_key=await asyncio.to_thread(read_kms_key, backup)
        )  # as before it was lost
    provider = key_provider.create_for_node(process, key_settings, volume, name)
    keyring_request = provider.load_keyring(
        reencryption.envelopes(segments),
        current=segments[-1].envelope if segments else None,
        reencrypt=bool(segments) and segments[-1].reencrypt,
    )
    keyring = await key_provider.unless_stopped(process, keyring_request)
    if keyring is None or process.stopping.is_set():
        return
    now_ms, has_run = clocks.now_ms(process.clock), bool(view.registered)
    if origin is not None:
        await _restore_first_records(process, origin, name, directory, keyring=keyring, now_ms=now_ms, has_run=has_run)
    free_space = FreeSpace(directory, name, process.clock)

    def create_node() -> StorageNode:
        node = StorageNode(disk, directory, volume=volume, name=name, registry=process.registry, keyring=keyring)
        node.event_filter = free_space.has_space_for
        return node

    node = create_node()
    try:
        node.open(now_ms)
    except (LogDamagedError, AcknowledgedRecordsLostError) as damage:
        try:
            await quarantine(process, disk, directory, damage, volume=volume, node=name)
        finally:
            node.close()
        if origin is not None:
            await _restore_first_records(
                process, origin, name, directory, keyring=keyring, now_ms=now_ms, has_run=has_run
            )
        node = create_node()
        node.open(clocks.now_ms(process.clock))
        node.join()  # wherever its partition begins, because it may have acknowledged records that are in neither
    try:
        if origin is not None and node.acceptor.epoch:
            node.shared.check(origin)
        keys = KeyService(node, provider, clock=process.clock)
        keys.start()
        if keyring.current is not None and view.kms_keys[-1:] != [keyring.current.kms_key]:
            source, topic = f"/volumes/{volume}/nodes/{name}", placement.topics(volume).membership
            record = publisher.create_record(keys.state(), source=source, clock=process.clock, partition=0, topic=topic)
            await bus.publish([record])
        service = StorageService(
            bus,
            node,
            node_placement,
            registered=name in view.registered,
            free_space=free_space,
            keys=keys,
            registry=process.registry,
            clock=process.clock,
            pace=pace,
        )
        async with _shared_records_connected(process, node):
            await service.run(process.stopping, process.ready)
        process.finished = node.acceptor.is_removed
    finally:
        node.close()


async def run_writer(process: Process) -> None:
    """Runs a volume's writer, for the command `sixfold run volume.writer`.

    Raises StaleWriterError if another writer takes over the volume. In a system with several zones, this error is not
    raised: the process waits as a standby until the volume has no other writer.
    """
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    await key_provider.unless_stopped(process, system.complete_restore(process, volume))
    if not zones.is_multi_zone():
        await _serve_as_writer(process, volume)
        return
    bus, log = process.require_bus(), structlog.get_logger().bind(volume=volume)
    await bus.create_topics(topics.specs(volume))
    process.ready()
    while not process.stopping.is_set():
        log.info("this writer takes over when the volume has no other one", action="volume.writer.standby")
        waiting = standby.until_no_writer(bus, volume, clock=process.clock, rng=random.SystemRandom())
        await key_provider.unless_stopped(process, waiting)
        with contextlib.suppress(StaleWriterError):
            await _serve_as_writer(process, volume)


async def _serve_as_writer(process: Process, volume: str) -> None:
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
    backup_settings = settings.BackupSettings(
        retention_days=_parse_retention_days(process.options.get("retention-days"))
    )
    await process.require_bus().create_topics(topics.specs(volume))
    await key_provider.unless_stopped(process, system.complete_restore(process, volume))
    if "to" in process.options:
        await _back_up(process, volume, process.options["to"], backup_settings, lambda: False, set())
        return
    while not process.stopping.is_set():
        await _back_up_to_current_url(process, volume, backup_settings)


async def _back_up_to_current_url(process: Process, volume: str, backup_settings: settings.BackupSettings) -> None:
    """Backs up `volume` to the data directory's current backup URL.

    Returns when that URL changes or the process stops.
    """
    *former, url = urls = settings.backup_urls(process.data_dir)
    if former:  # part of a system's backup, which is only as recent as its oldest part
        backup_settings = dataclasses.replace(backup_settings, empty_every_s=backup_settings.every_s)
    await _back_up(
        process,
        volume,
        url,
        backup_settings,
        lambda: settings.backup_urls(process.data_dir) != urls,
        set(former) - {url},
    )


async def _back_up(
    process: Process,
    volume: str,
    url: str,
    backup_settings: settings.BackupSettings,
    has_moved: Callable[[], bool],
    former: set[str],
) -> None:
    key_settings = read(process.options, os.environ)
    backup = archive.Archive(object_store.open_store(url), volume)
    await key_provider.unless_stopped(process, unlock(process, backup, key_settings, create_if_missing=True))
    if process.stopping.is_set():
        return
    follow_task = asyncio.create_task(follow(process, backup, key_settings))  # data keys that are created meanwhile
    try:
        await uploader.create_service(process, backup, backup_settings).run(
            process.stopping, process.ready, has_moved, former
        )
    finally:
        follow_task.cancel()
        await asyncio.gather(follow_task, return_exceptions=True)


def _parse_retention_days(text: str | None) -> int:
    if text is None:
        return settings.RETENTION_DAYS
    if not text.isdecimal() or not 1 <= int(text) <= settings.RETENTION_DAYS_MAX:
        raise errors.UsageError(f"--retention-days {text}: expected a number of 1 to {settings.RETENTION_DAYS_MAX}")
    return int(text)


async def _restore_first_records(
    process: Process,
    origin: VolumeRestored,
    name: str,
    directory: Path,
    *,
    keyring: Keyring,
    now_ms: int,
    has_run: bool,
) -> None:
    """Fills the log of a new storage node from a backup, when the node's volume is a restored volume or a clone.

    Does nothing if the node already has a log. `has_run` says whether the volume has had a writer; only then may the
    node begin without records that the backup has deleted. Raises KeyAccessDeniedError and the errors of the function
    `restore.build_logs`.
    """
    volume, registry = origin.volume, process.registry
    if not _is_empty(directory, volume, name, registry, keyring, now_ms):
        return
    structlog.get_logger().info(
        "restoring the node's first records from a backup",
        action="volume.node.restored",
        volume=volume,
        node=name,
        source=origin.source,
        store=origin.url,
        last_lsn=origin.last_lsn,
    )
    source = await _open_origin_archive(process, origin, keyring)

    def build_log() -> None:
        source.refresh()
        start_event = origin
        if has_run and source.start_lsn >= origin.first_lsn and not origin.shared:
            # The backup has deleted these records since. The partition has all later ones.
            start_event = msgspec.structs.replace(
                origin, first_lsn=origin.last_lsn + 1, first_backlink_epoch=origin.last_epoch
            )
        restore.build_logs({name: directory}, start_event, source, registry=registry, keyring=keyring, now_ms=now_ms)

    await asyncio.to_thread(build_log)


def _is_empty(directory: Path, volume: str, name: str, registry: TypeRegistry, keyring: Keyring, now_ms: int) -> bool:
    if not directory.exists():
        return True
    node = StorageNode(OsDisk(), directory, volume=volume, name=name, registry=registry, keyring=keyring)
    try:
        node.open(now_ms)
        return not node.acceptor.epoch and not node.position and not node.acceptor.joining
    except (LogError, AcknowledgedRecordsLostError):
        return False  # there is a log; the normal start handles it
    finally:
        node.close()


@contextlib.asynccontextmanager
async def _shared_records_connected(process: Process, node: StorageNode) -> AsyncIterator[None]:
    """Lets the node of a cloned volume read the source volume's backup while the block runs.

    The clone shares its first records with that backup. The backup's data keys are loaded before the node serves reads,
    its records only when they are read. Does nothing if the volume is not a clone.
    """
    origin = node.shared.origin
    if origin is None:
        yield
        return
    source = await _open_origin_archive(process, origin, node.keyring)
    node.shared.reader = restore.AncestorBackup(source, origin)
    follow_task = asyncio.create_task(follow(process, source, read(process.options, os.environ)))
    try:
        yield
    finally:
        follow_task.cancel()
        await asyncio.gather(follow_task, return_exceptions=True)


async def _open_origin_archive(process: Process, origin: VolumeRestored, keyring: Keyring) -> archive.Archive:
    """Opens the backup from which the volume was restored or cloned, and loads the backup's data keys.

    Raises KeyAccessDeniedError if the backup is encrypted but this storage node's log is not.
    """
    backup = archive.Archive(object_store.open_store(origin.url), origin.source, origin.timeline)
    await unlock(process, backup, read(process.options, os.environ))
    if backup.keyring.current is not None and keyring.current is None:
        raise KeyAccessDeniedError(
            f"volume {origin.volume} begins with the encrypted backup of volume {origin.source}, so its "
            "nodes must be encrypted too; set a key: SIXFOLD_VOLUME_KMS_KEY=alias/volume sixfold volume "
            f"serve {origin.volume}"
        )
    return backup
