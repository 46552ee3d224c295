"""Deletes a volume. A node that does not reply may still run, so nothing is deleted until its end is known."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.bus.base import UnknownTopicError
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.process import Process
from sixfold_events.types.volume import VolumeNodeLocated
from sixfold_functions.volume import topics
from sixfold_functions.volume.nodes import discovery, disk, locations
from sixfold_functions.volume.protocol import placement


class NodeRunningError(errors.UsageError):
    """A storage node runs, or it is not known whether it does."""


async def delete_volume(process: Process, volume: str) -> list[str]:
    """Deletes the nodes of the stopped `volume` in this data directory, and its topics. Its backup stays.

    Returns the other zones that still supervise copies. The topics stay until these are deleted too, because the copies
    would otherwise bring the volume back. Raises BusError and NodeRunningError.
    """
    bus = process.require_bus()
    remote_nodes = await _load_remote_nodes(process, volume)
    for location, _ in remote_nodes:
        if not locations.has_ended(location):
            raise NodeRunningError(
                f"node {location.node} of volume {volume} may still run on {location.machine}, so nothing of the volume "
                "was deleted; stop it there. If that machine is lost, start and stop the node here: sixfold run "
                f"volume.storage --volume {volume} --node {location.node}"
            )
    await delete_local_nodes(process, volume)
    if remaining_zones := {location.zone for location, is_supervised in remote_nodes if is_supervised}:
        return sorted(remaining_zones)
    for topic in await bus.topics([spec.name for spec in topics.build_specs(volume)]):
        with contextlib.suppress(UnknownTopicError):  # another zone was faster
            await bus.delete_topic(topic)
    return []


async def delete_local_nodes(process: Process, volume: str) -> None:
    """Deletes the nodes of `volume` in this data directory. Raises BusError and NodeRunningError."""
    with lock_nodes(process.data_dir, volume):
        for location in (await _load_locations(process, volume)).nodes.values():
            if location.state != locations.DELETED and _is_local(process, location):
                await locations.publish(process, volume, msgspec.structs.replace(location, state=locations.DELETED))
        directory = disk.get_node_directory(process.data_dir, volume, "")
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


def _is_local(process: Process, location: VolumeNodeLocated) -> bool:
    """The embedded log has only local nodes, also after its data directory was moved or copied."""
    return process.bus_url.startswith("embedded") or locations.is_here(location, process.data_dir)


async def _load_locations(process: Process, volume: str) -> locations.Locations:
    bus = process.require_bus()
    if not await bus.topics([placement.topics(volume).locations]):
        return locations.Locations()
    return await locations.load(bus, process.registry, volume)


async def _load_remote_nodes(process: Process, volume: str) -> list[tuple[VolumeNodeLocated, bool]]:
    """Returns the members whose logs are in other data directories, and whether a zone supervises each."""
    bus = process.require_bus()
    volume_locations = await _load_locations(process, volume)
    if not volume_locations.nodes or not await bus.topics([placement.topics(volume).membership]):
        return []
    view, _ = await discovery.load(bus, process.registry, volume)
    return [
        (location, volume_locations.is_assigned(node))
        for node in view.membership.member_placements
        if (location := volume_locations.nodes.get(node.node))
        and location.state != locations.DELETED
        and not _is_local(process, location)
    ]


@contextlib.contextmanager
def lock_nodes(data_dir: Path, volume: str) -> Iterator[None]:
    """Keeps the nodes of `volume` in `data_dir` from starting. Raises NodeRunningError if one runs."""
    with contextlib.ExitStack() as locks:
        for path in disk.get_node_directory(data_dir, volume, "").glob(f"*/{disk.LOCK_FILE}"):
            lock = FileLock(path)
            try:
                lock.acquire()
            except LockHeldError as error:
                raise NodeRunningError(
                    f"node {path.parent.name} of volume {volume} is running as process {error.holder}, but does not "
                    "respond; stop the command that runs it first, such as `sixfold volume serve`"
                ) from None
            locks.callback(lock.release)
        yield
