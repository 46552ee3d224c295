"""The process of the service `volume.storage`.

The oldest records of a restored or cloned volume are in a backup. The
first record in each partition of the redo topic names that backup. This module opens the backup for the storage node,
because the modules in `storage/` do not import `backup/`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import errors, publisher
from sixfold.files import object_store
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeRestored
from sixfold_functions.volume import discovery, topics
from sixfold_functions.volume.backup import archive, restore, system
from sixfold_functions.volume.backup.ancestor import AncestorBackup
from sixfold_functions.volume.backup.keys import follow, read_kms_key, unlock
from sixfold_functions.volume.disk import FreeSpace, LogDamagedError, LogError, OsDisk, get_node_directory
from sixfold_functions.volume.encryption import key_provider
from sixfold_functions.volume.encryption.keyring import KeyAccessDeniedError, Keyring
from sixfold_functions.volume.encryption.settings import read
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.services.quarantine import quarantine
from sixfold_functions.volume.storage import reencryption, scrub
from sixfold_functions.volume.storage.node import AcknowledgedRecordsLostError, StorageNode
from sixfold_functions.volume.storage.service import KeyService, StorageService


async def run_storage(process: Process) -> None:
    """Runs one storage node: `sixfold run volume.storage --node a1`.

    Returns when the process is asked to stop, or when the node was replaced.
    """
    name = process.options.get("node", "")
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    pace = scrub.parse_rate(process.options.get("scrub-mb-per-s") or os.environ.get(scrub.RATE_VARIABLE))
    bus, disk, directory = process.require_bus(), OsDisk(), get_node_directory(process.data_dir, volume, name)
    await bus.create_topics(topics.build_specs(volume))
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
    await process.unless_stopped(system.complete_restore(process, volume))
    # Nodes that were added later get the first records of a restored volume from the others.
    origin = await restore.read_origin(bus, volume, name, process.registry) if name in placement.NODES else None
    segments = reencryption.list_segment_keys(disk, directory)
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
        reencryption.collect_envelopes(segments),
        current=segments[-1].envelope if segments else None,
        reencrypt=bool(segments) and segments[-1].reencrypt,
    )
    keyring = await process.unless_stopped(keyring_request)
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
        node.join()  # wherever its partition starts, because it may have acknowledged records that are in neither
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
        async with _connect_shared_records(process, node):
            await service.run(process.stopping, process.ready)
        process.finished = node.acceptor.is_removed
    finally:
        node.close()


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
    node start without records that the backup has deleted. Raises KeyAccessDeniedError and the errors of the function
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
async def _connect_shared_records(process: Process, node: StorageNode) -> AsyncIterator[None]:
    """Lets the node of a cloned volume read the source volume's backup while the block runs.

    The clone shares its first records with that backup. The backup's data keys are loaded before the node serves reads,
    its records only when they are read. Does nothing if the volume is not a clone.
    """
    origin = node.shared.origin
    if origin is None:
        yield
        return
    source = await _open_origin_archive(process, origin, node.keyring)
    node.shared.reader = AncestorBackup(source, origin)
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
