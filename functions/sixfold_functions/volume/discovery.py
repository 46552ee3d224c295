"""Discovery of a volume's storage nodes: the memberships that its writers announced.

The membership topic keeps all announcements. The last one is not always the newest membership, because a writer that
was replaced may have published after the next writer. Use `Listener` to follow changes, and `load` to read once.

The topic also keeps each node's first acknowledgement to a writer. From it, a node with an empty log learns that it is
not new, but has lost its log. And it names the KMS keys that nodes use, so that a node with an empty log encrypts too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Self

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import LATEST, Bus, Consumer, Record, TopicPartition
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeKeysReplied,
    VolumeMembersAnnounced,
    VolumeNodeAcknowledged,
    VolumeReplaceRequested,
)
from sixfold_functions.volume import topics
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.membership import FIRST, Membership, of_event


class MembershipView:
    """Tracks which storage nodes belong to a volume, and which requests to replace a node have no answer yet."""

    def __init__(self, registry: TypeRegistry, volume: str) -> None:
        self._registry = registry
        self._volume = volume
        self.membership = FIRST
        self.places: dict[placement.Place, None] = dict.fromkeys(FIRST.places)
        """All places that writers ever assigned to nodes."""
        self.requests: dict[str, VolumeReplaceRequested] = {}
        """Replacement requests without an answer by their ids, oldest first."""
        self.registered: set[str] = set()
        """Nodes that have acknowledged anything to a writer."""
        self.kms_keys: list[str] = []
        """KMS keys that nodes have announced, oldest first."""

    def hear(self, record: Record) -> VolumeMembersAnnounced | VolumeReplaceRequested | None:
        """Updates the known storage nodes of the volume from one record of the membership topic.

        Returns the event if it announces this volume's members or asks to replace one of them; otherwise None.
        """
        event = topics.decoded(self._registry, record)
        if isinstance(event, VolumeMembersAnnounced) and event.volume == self._volume:
            self.requests.pop(event.request_id, None)
            told = of_event(event.membership)
            self.places.update(dict.fromkeys(told.places))
            if told.key > self.membership.key:
                self.membership = told
            return event
        if isinstance(event, VolumeReplaceRequested) and event.volume == self._volume:
            self.requests[event.request_id] = event
            return event
        if isinstance(event, VolumeNodeAcknowledged) and event.volume == self._volume:
            self.registered.add(event.copy)
        if isinstance(event, VolumeKeysReplied) and event.volume == self._volume:
            self.kms_keys += [use.kms_key for use in event.keys if use.current]
        return None


def partition(volume: str) -> TopicPartition:
    """Returns the partition that carries a volume's membership changes and the requests to replace a node."""
    return TopicPartition(placement.topics(volume).membership, 0)


async def load(bus: Bus, registry: TypeRegistry, volume: str) -> tuple[MembershipView, int]:
    """Reads a volume's membership topic to its end. Returns the membership found there and the next offset."""
    roster, place = MembershipView(registry, volume), partition(volume)
    start, end = await bus.offsets(place)
    if start < end:
        async with bus.assign([place]) as consumer:
            async for batch in reader.read_to_end(consumer, {place: end}):
                for record in batch:
                    if record.offset < end:
                        roster.hear(record)
    return roster, end


class Listener:
    """Watches a volume's membership (the list of its nodes), and passes it to a callback at first and on each change.

    Use the listener as an async context manager.
    """

    def __init__(
        self,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        volume: str,
        use: Callable[[Membership], None],
    ) -> None:
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self._use = use
        self._roster = MembershipView(registry, volume)
        self._volume = volume
        self._task: asyncio.Task[None] | None = None

    @property
    def membership(self) -> Membership:
        """The newest membership that was announced."""
        return self._roster.membership

    async def __aenter__(self) -> Self:
        self._roster, told = await load(self._bus, self._registry, self._volume)
        self._use(self.membership)
        place = partition(self._volume)
        consumer = self._bus.assign([place], start=LATEST)
        await consumer.__aenter__()
        await consumer.seek(place, told)
        self._task = asyncio.create_task(self._listen(consumer), name=f"volume-{self._volume}-members")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _listen(self, consumer: Consumer) -> None:
        try:
            async for records in topics.follow(consumer, self._clock):
                before = self.membership
                for record in records:
                    self._roster.hear(record)
                if self.membership is not before:
                    self._use(self.membership)
        finally:
            await consumer.__aexit__(None, None, None)


def named(names: Iterable[str], places: placement.Places) -> list[str]:
    """Returns the names of the storage nodes in `places` that `names` selects, without duplicates.

    Each item of `names` is a node, a zone or `all`. Raises UsageError for anything else.
    """
    copies: dict[str, None] = {}
    for name in names:
        if not (meant := placement.expand(name, places)):
            expected = ", ".join((*placement.ZONES, *(place.copy for place in places), "all"))
            raise errors.UsageError(f"{name!r} is neither a zone nor a copy; expected some of: {expected}")
        copies.update(dict.fromkeys(meant))
    return list(copies)


async def grow(bus: Bus, volume: str, membership: Membership) -> None:
    """Adds the partitions of new nodes to the volume's topics, with their leaders in the nodes' zones.

    Does nothing if all nodes in `membership` have their partitions.
    """
    zone_of = {place.partition: place.zone for place in membership.places}
    count = max(zone_of) + 1
    if count == len(placement.PLACES):
        return
    zones = tuple(zone_of[number] for number in range(count))
    existing = await bus.topics()
    for spec in topics.specs(volume):
        if spec.expandable and existing[spec.name].partitions < count:
            grown = msgspec.structs.replace(
                existing[spec.name],
                partitions=count,
                replication=spec.replication,
                replica_zones=zones,
                expandable=True,
            )
            await bus.alter_topic(grown)


async def current(bus: Bus, registry: TypeRegistry) -> list[dict[str, str]]:
    """Returns the options of each `volume.storage` process that `sixfold up` starts: one per current storage node.

    Only the nodes of the default volume are started this way.
    """
    roster, _ = await load(bus, registry, placement.DEFAULT_VOLUME)
    return [{"copy": copy} for copy in roster.membership.members]


def log_removed(log: structlog.stdlib.BoundLogger, membership: Membership) -> None:
    """Logs that this process exits permanently, because its storage node was replaced."""
    log.warning(
        "this copy was replaced; the process exits, and its folder can be deleted",
        action="volume.copy.removed",
        version=membership.version,
        members=membership.members,
    )
