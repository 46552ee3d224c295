"""Finds why a volume in a system with zones would not survive the loss of one."""

from __future__ import annotations

from collections.abc import Iterator

from sixfold.bus.base import Bus
from sixfold.capability import Problem
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.tracker.status import VolumeState


async def find_placement_problems(bus: Bus, state: VolumeState) -> list[Problem]:
    """Returns nothing for a system without zones. Raises BusError."""
    if not await zone_client.load_reports(bus):
        return []
    return [*find_misplaced_nodes(state), *await _find_shared_brokers(bus, state.volume)]


def find_misplaced_nodes(state: VolumeState) -> Iterator[Problem]:
    """Finds copies outside their zones, and zones on one machine."""
    located = [node for node in state.nodes if node.machine]
    if any(node.machine_zone != node.zone for node in located):
        groups = state.group_by_location().items()
        layout = "; ".join(f"{location} has {', '.join(node.node for node in nodes)}" for location, nodes in groups)
        yield Problem(
            f"expected two copies of volume {state.volume} in each of the zones a, b and c, but {layout}",
            'see "Move existing data into the zones" in docs/operations/zones.md',
        )
        return
    for machine in sorted({node.machine for node in located}):
        zones = sorted({node.zone for node in located if node.machine == machine})
        if len(zones) > 1:
            description = f"the copies of volume {state.volume} in the zones {', '.join(zones)} are all on {machine}"
            yield Problem(description, "give each zone a machine with its own host name", is_warning=True)


async def _find_shared_brokers(bus: Bus, volume: str) -> list[Problem]:
    """A node's partition has one replica. On a broker of another zone, the node stops with either zone."""
    names = placement.topics(volume)
    partitions = (await bus.describe_topics([names.redo]))[names.redo].partitions
    pairs = {(partitions[node.partition].replicas, node.zone) for node in placement.INITIAL_PLACEMENTS}
    if len(pairs) == len({replicas for replicas, _ in pairs}):
        return []
    description = f"nodes of volume {volume} in several zones depend on one broker, so its loss can stop all writes"
    fix = (
        f"set broker.rack to a, b and c, and reassign the partitions of {names.redo} and {names.node_requests}: "
        "0 and 1 to zone a, 2 and 3 to b, 4 and 5 to c"
    )
    return [Problem(description, fix, is_warning=True)]
