"""Discovery of a volume's storage nodes: the memberships that its writers announced.

The membership topic keeps all announcements. The last one is not always the newest membership, because a writer that
was replaced may have published after the next writer. Use `follow` to get each change, and `load` to read once.

The topic also keeps each node's first acknowledgement to a writer. From it, a node with an empty log learns that it is
not new, but has lost its log.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Iterable

import msgspec
import structlog

from sixfold import errors
from sixfold.bus import own_events
from sixfold.bus.base import Bus, Record, TopicPartition
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeMembersAnnounced,
    VolumeNodeAcknowledged,
    VolumeReplaceRequested,
)
from sixfold_functions.volume import topics
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.membership import INITIAL, Membership, from_event


class MembershipView:
    """Tracks which storage nodes belong to a volume, and which requests to replace a node have no reply yet."""

    def __init__(self, registry: TypeRegistry, volume: str) -> None:
        self._registry = registry
        self._volume = volume
        self.membership = INITIAL
        self.placements: dict[placement.NodePlacement, None] = dict.fromkeys(INITIAL.placements)
        """All placements that writers ever assigned to nodes."""
        self.requests: dict[str, VolumeReplaceRequested] = {}
        """Replacement requests without a reply by their ids, oldest first."""
        self.registered: set[str] = set()
        """Nodes that have acknowledged anything to a writer."""

    def on_record(self, record: Record) -> VolumeMembersAnnounced | VolumeReplaceRequested | None:
        """Updates the known storage nodes of the volume from one record of the membership topic.

        Returns the event if it announces this volume's members or asks to replace one of them; otherwise None.
        """
        event = own_events.try_decode(self._registry, record)
        if isinstance(event, VolumeMembersAnnounced) and event.volume == self._volume:
            self.requests.pop(event.request_id, None)
            membership = from_event(event.membership)
            self.placements.update(dict.fromkeys(membership.placements))
            if membership.key > self.membership.key:
                self.membership = membership
            return event
        if isinstance(event, VolumeReplaceRequested) and event.volume == self._volume:
            self.requests[event.request_id] = event
            return event
        if isinstance(event, VolumeNodeAcknowledged) and event.volume == self._volume:
            self.registered.add(event.node)
        return None


def get_partition(volume: str) -> TopicPartition:
    """Returns the partition that carries a volume's membership changes and the requests to replace a node."""
    return TopicPartition(placement.topics(volume).membership, 0)


async def load(bus: Bus, registry: TypeRegistry, volume: str) -> tuple[MembershipView, int]:
    """Reads a volume's membership topic to its end. Returns the membership found there and the next offset."""
    view = MembershipView(registry, volume)
    topic_partition = get_partition(volume)
    start, end = await bus.offsets(topic_partition)
    for record in await topics.read_range(bus, topic_partition, start, end):
        view.on_record(record)
    return view, end


@contextlib.asynccontextmanager
async def follow(
    bus: Bus, registry: TypeRegistry, volume: str, clock: clocks.Clock, on_change: Callable[[Membership], None]
) -> AsyncIterator[None]:
    """Passes a volume's membership to `on_change` now, and after each change during the block."""
    view, offset = await load(bus, registry, volume)
    on_change(view.membership)

    def on_record(record: Record) -> None:
        before = view.membership
        view.on_record(record)
        if view.membership is not before:
            on_change(view.membership)

    async with topics.listen(bus, {get_partition(volume): offset}, clock, on_record):
        yield


def select_nodes(names: Iterable[str], placements: placement.Placements) -> list[str]:
    """Returns the names of the storage nodes in `placements` that `names` selects, without duplicates.

    Each item of `names` is a node, a zone or `all`. Raises UsageError for anything else.
    """
    nodes: dict[str, None] = {}
    for name in names:
        if not (matches := placement.expand(name, placements)):
            expected = ", ".join((*placement.ZONES, *(node_placement.node for node_placement in placements), "all"))
            raise errors.UsageError(f"{name!r} is neither a zone nor a node; expected some of: {expected}")
        nodes.update(dict.fromkeys(matches))
    return list(nodes)


async def add_partitions(bus: Bus, volume: str, membership: Membership) -> None:
    """Adds the partitions of new nodes to the volume's topics, with their leaders in the nodes' zones.

    Does nothing if all nodes in `membership` have their partitions.
    """
    zone_of = {node_placement.partition: node_placement.zone for node_placement in membership.placements}
    count = max(zone_of) + 1
    if count == len(placement.INITIAL_PLACEMENTS):
        return
    zones = tuple(zone_of[index] for index in range(count))
    existing = await bus.topics([spec.name for spec in topics.build_specs(volume)])
    for spec in topics.build_specs(volume):
        if spec.expandable and existing[spec.name].partitions < count:
            expanded_spec = msgspec.structs.replace(
                existing[spec.name],
                partitions=count,
                replication=spec.replication,
                replica_zones=zones,
                expandable=True,
            )
            await bus.alter_topic(expanded_spec)


def log_removed(log: structlog.stdlib.BoundLogger, membership: Membership) -> None:
    """Logs that this process exits permanently, because its storage node was replaced."""
    log.warning(
        "this node was replaced; the process exits, and its directory can be deleted",
        action="volume.node.removed",
        version=membership.version,
        members=membership.members,
    )
