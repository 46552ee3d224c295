"""Where the storage nodes of a volume really run, and which zone must supervise each of them.

The zone in a node's name only groups it for the quorum. On one machine, all six nodes share a data directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from sixfold import errors, publisher
from sixfold.bus import reader
from sixfold.bus.base import Bus, BusError
from sixfold.machine import platform
from sixfold.network import zones
from sixfold.process import Process
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeLocated, VolumeStoreLocated, VolumeZonesAssigned
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import topics
from sixfold_functions.volume.nodes import discovery
from sixfold_functions.volume.nodes.disk import get_node_directory
from sixfold_functions.volume.protocol import placement

RUNNING = "running"
STOPPED = "stopped"
DELETED = "deleted"
STOP_REPORT_TIMEOUT_S = 3.0


@dataclass
class Locations:
    """The content of a volume's topic `locations`."""

    nodes: dict[str, VolumeNodeLocated] = field(default_factory=dict)
    assignment: VolumeZonesAssigned | None = None
    store: VolumeStoreLocated | None = None

    def apply(self, event: Event) -> None:
        """Adds the next event of the topic."""
        if isinstance(event, VolumeNodeLocated):
            self.nodes[event.node] = event
        elif isinstance(event, VolumeZonesAssigned):
            self.assignment = event
        elif isinstance(event, VolumeStoreLocated):
            self.store = event

    def is_assigned(self, node: placement.NodePlacement) -> bool:
        """Whether the zone in the name of `node` supervises it."""
        return self.assignment is not None and node.partition >= self.assignment.first_partition


def has_ended(location: VolumeNodeLocated) -> bool:
    """Whether the node's process has certainly ended. A node that only does not reply may still run."""
    return location.state != RUNNING or platform.has_process_ended(location.pid, location.pid_namespace)


def is_here(location: VolumeNodeLocated, data_dir: Path) -> bool:
    """Whether the node has its log in `data_dir` on this machine."""
    is_same_zone = zones.is_multi_zone() and location.zone == zones.get_name()  # a new container has another host name
    return location.data_dir == str(data_dir) and (is_same_zone or location.machine == socket.gethostname())


async def load(bus: Bus, registry: TypeRegistry, volume: str) -> Locations:
    """Reads the locations of `volume`. Raises BusError."""
    locations = Locations()
    await reader.read_once(bus, registry, placement.topics(volume).locations, locations.apply)
    return locations


async def publish(process: Process, volume: str, event: Event) -> None:
    """Adds `event` to the locations of `volume`. Raises BusError."""
    topic = placement.topics(volume).locations
    record = publisher.create_record(event, source=f"/volumes/{volume}", clock=process.clock, topic=topic, partition=0)
    await process.require_bus().publish([record])


@contextlib.asynccontextmanager
async def announce(process: Process, volume: str, node: str) -> AsyncIterator[None]:
    """Reports that `node` runs in this process during the block. Raises BusError."""
    location = VolumeNodeLocated(
        node=node,
        zone=os.environ.get("SIXFOLD_ZONE", ""),
        machine=socket.gethostname(),
        data_dir=str(process.data_dir),
        pid=os.getpid(),
        pid_namespace=platform.read_pid_namespace(),
        state=RUNNING,
    )
    await publish(process, volume, location)
    try:
        yield
    finally:
        with contextlib.suppress(BusError, TimeoutError):
            async with asyncio.timeout(STOP_REPORT_TIMEOUT_S):
                # A machine that was replaced while it was cut off must not report for its successor.
                if (await load(process.require_bus(), process.registry, volume)).nodes.get(node) == location:
                    await publish(process, volume, msgspec.structs.replace(location, state=STOPPED))


async def assign_zones(process: Process, volume: str) -> None:
    """In the first home zone, decides once which nodes of `volume` run in their own zones. Raises BusError.

    These are all nodes of a new volume. Existing nodes stay where they are, and only their replacements move.
    """
    if zones.get_first_home_url() or zones.get_name() not in placement.ZONES:
        return
    bus = process.require_bus()
    await bus.create_topics(topics.build_specs(volume))
    if (await load(bus, process.registry, volume)).assignment:
        return
    view, _ = await discovery.load(bus, process.registry, volume)
    other_nodes = [node.node for node in view.placements if node.zone != zones.get_name()]
    has_logs = any(get_node_directory(process.data_dir, volume, node).exists() for node in other_nodes)
    next_partition = max(node.partition for node in view.placements) + 1
    first_partition = next_partition if view.registered or has_logs else 0
    await publish(process, volume, VolumeZonesAssigned(first_partition=first_partition))
    await zone_client.notify(process)


async def list_supervised_nodes(bus: Bus, registry: TypeRegistry, volume: str) -> list[str]:
    """Returns the nodes of `volume` that `sixfold up` runs on this machine. Creates its topics if they are missing.

    Raises BusError, and UsageError if the volume is in zones and this machine is in none.
    """
    await bus.create_topics(topics.build_specs(volume))
    view, _ = await discovery.load(bus, registry, volume)
    locations = await load(bus, registry, volume)
    members = view.membership.member_placements
    zone = zones.get_name()
    if not zone and any(map(locations.is_assigned, members)):
        raise errors.UsageError(
            f"volume {volume} on this bus is in three zones, but this machine is in none; set SIXFOLD_ZONE and "
            f"{zones.SECRET_FILE} as in docs/operations/zones.md, or use another bus"
        )
    if zone in placement.ZONES and locations.assignment is None:
        return []  # until `assign_zones`
    is_home = not zones.get_first_home_url()
    return [node.node for node in members if (node.zone == zone if locations.is_assigned(node) else is_home)]


async def list_processes(bus: Bus, registry: TypeRegistry) -> list[dict[str, str]]:
    """Returns the options of each `volume.storage` process that `sixfold up` starts for the default volume.

    Raises UsageError if the bus has zones and this machine is in none, because commands would not reach it.
    """
    nodes = await list_supervised_nodes(bus, registry, placement.DEFAULT_VOLUME)
    if not zones.is_multi_zone() and (reports := await zone_client.load_reports(bus)):
        raise errors.UsageError(
            f"this bus has the zones {', '.join(reports)}, but this machine is in none; set SIXFOLD_ZONE and "
            f"{zones.SECRET_FILE}. To run on one machine again, stop all zones and delete the topic {zone_client.TOPIC.name}"
        )
    return [{"node": node} for node in nodes]


async def is_spread(bus: Bus, registry: TypeRegistry, volume: str, home_zone: str) -> bool:
    """Whether each node of `volume` is supervised by the zone in its name. Raises BusError."""
    view, _ = await discovery.load(bus, registry, volume)
    locations = await load(bus, registry, volume)
    return all(node.zone == home_zone or locations.is_assigned(node) for node in view.membership.member_placements)
