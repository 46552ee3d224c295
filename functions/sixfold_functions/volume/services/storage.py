"""The process of the service `volume.storage`.

The oldest records of a restored or cloned volume are in a backup. The
first record in each partition of the redo topic names that backup. This module opens the backup for the storage node,
because the modules in `storage/` do not import `backup/`.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import msgspec
import structlog

from sixfold import errors
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeRestored
from sixfold_functions.volume import topics
from sixfold_functions.volume.backup import archive, restore, system
from sixfold_functions.volume.backup.ancestor import AncestorBackup
from sixfold_functions.volume.backup.stores import VolumeStore
from sixfold_functions.volume.nodes import discovery, locations
from sixfold_functions.volume.nodes.disk import FreeSpace, LogDamagedError, LogError, OsDisk, get_node_directory
from sixfold_functions.volume.nodes.node_client import NodeClient, poll
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.membership import Membership
from sixfold_functions.volume.services.quarantine import quarantine
from sixfold_functions.volume.storage import scrub
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.storage.service import StorageService

RIVAL_TIMEOUT_S = 3.0
"""How long a node that has moved waits for a reply from its former place."""


async def run_storage(process: Process) -> None:
    """Runs one storage node: `sixfold run volume.storage --node a1`.

    Returns when the process is asked to stop, or when the node was replaced.
    """
    name = process.options.get("node", "")
    volume = process.options.get("volume", placement.DEFAULT_VOLUME)
    pace = scrub.parse_rate(process.options.get("scrub-mb-per-s") or os.environ.get(scrub.RATE_VARIABLE))
    bus = process.require_bus()
    disk = OsDisk()
    directory = get_node_directory(process.data_dir, volume, name)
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
    await _check_runs_nowhere_else(process, volume, name, announced)
    await process.unless_stopped(system.complete_restore(process, volume))
    # Nodes that were added later get the first records of a restored volume from the others.
    origin = await restore.read_origin(bus, volume, name, process.registry) if name in placement.NODES else None
    if process.stopping.is_set():
        return
    now_ms = clocks.now_ms(process.clock)
    has_run = bool(view.registered)
    if origin is not None:
        await _restore_first_records(process, origin, name, directory, now_ms=now_ms, has_run=has_run)
    free_space = FreeSpace(directory, name, process.clock)

    def create_node() -> StorageNode:
        node = StorageNode(disk, directory, volume=volume, name=name, registry=process.registry)
        node.event_filter = free_space.has_space_for
        return node

    node = create_node()
    try:
        node.open(now_ms)
    except LogDamagedError as damage:
        try:
            await quarantine(process, disk, directory, damage, volume=volume, node=name)
        finally:
            node.close()
        if origin is not None:
            await _restore_first_records(process, origin, name, directory, now_ms=now_ms, has_run=has_run)
        node = create_node()
        node.open(clocks.now_ms(process.clock))
        node.join()  # wherever its partition starts, because it may have acknowledged records that are in neither
    try:
        if origin is not None and node.acceptor.epoch:
            node.shared.check(origin)
        service = StorageService(
            bus,
            node,
            node_placement,
            registered=name in view.registered,
            free_space=free_space,
            registry=process.registry,
            clock=process.clock,
            pace=pace,
        )
        if shared_origin := node.shared.origin:  # a clone reads its first records from its source's backup
            node.shared.reader = AncestorBackup(_open_origin_archive(process, shared_origin), shared_origin)
        async with locations.announce(process, volume, name):
            await service.run(process.stopping, process.ready)
        process.finished = node.acceptor.is_removed
    finally:
        node.close()


async def _check_runs_nowhere_else(process: Process, volume: str, name: str, membership: Membership) -> None:
    """Raises UsageError if the node `name` replies from another place. Two logs would count as one copy."""
    bus = process.require_bus()
    last = (await locations.load(bus, process.registry, volume)).nodes.get(name)
    if last is None or locations.has_ended(last) or locations.is_here(last, process.data_dir):
        return
    async with NodeClient(
        bus, registry=process.registry, clock=process.clock, volume=volume, membership=membership
    ) as client:
        if name in await poll(client.request_all, lambda replies: name in replies, timeout_s=RIVAL_TIMEOUT_S):
            raise errors.UsageError(
                f"node {name} of volume {volume} already runs in {last.data_dir} on {last.machine}; stop one of the two, "
                "or leave it out of `sixfold up` with --without"
            )


async def _restore_first_records(
    process: Process,
    origin: VolumeRestored,
    name: str,
    directory: Path,
    *,
    now_ms: int,
    has_run: bool,
) -> None:
    """Fills the log of a new storage node from a backup, when the node's volume is a restored volume or a clone.

    Does nothing if the node already has a log. `has_run` says whether the volume has had a writer; only then may the
    node start without records that the backup has deleted. Raises the errors of the function
    `restore.build_logs`.
    """
    volume = origin.volume
    registry = process.registry
    if not _is_empty(directory, volume, name, registry, now_ms):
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
    source = _open_origin_archive(process, origin)

    def build_log() -> None:
        source.refresh()
        start_event = origin
        if has_run and source.start_lsn >= origin.first_lsn and not origin.shared:
            # The backup has deleted these records since. The partition has all later ones.
            start_event = msgspec.structs.replace(
                origin, first_lsn=origin.last_lsn + 1, first_backlink_epoch=origin.last_epoch
            )
        restore.build_logs({name: directory}, start_event, source, registry=registry, now_ms=now_ms)

    await asyncio.to_thread(build_log)


def _is_empty(directory: Path, volume: str, name: str, registry: TypeRegistry, now_ms: int) -> bool:
    if not directory.exists():
        return True
    node = StorageNode(OsDisk(), directory, volume=volume, name=name, registry=registry)
    try:
        node.open(now_ms)
        return not node.acceptor.epoch and not node.position and not node.acceptor.joining
    except LogError:
        return False  # there is a log; the normal start handles it
    finally:
        node.close()


def _open_origin_archive(process: Process, origin: VolumeRestored) -> archive.Archive:
    """Opens the backup from which the volume was restored or cloned."""
    return archive.Archive(VolumeStore(origin.url, process.data_dir), origin.source, origin.timeline)
