"""Gossip of a storage node: fetches the records that it lacks from other nodes.

`protocol/repair.py` decides what to request. The other nodes send their replies to this node's own partition of the
request topic. The usual reply topic is not used, because these replies are long and all clients read that topic.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable

import structlog

from sixfold import clock as clocks
from sixfold.bus.base import Bus, BusError
from sixfold_events import avro
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeReadReplied
from sixfold_functions.volume import node_client
from sixfold_functions.volume.node_client import CorruptLogError, NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import repair
from sixfold_functions.volume.storage.node import StorageNode

LOOK_S = 0.5
"""How often a node checks whether it still lacks records."""
IDLE_LOOK_S = 3.0
"""How often a node that lacks nothing checks it."""
TIMEOUT_S = 2.0
SEVERAL_TIMEOUT_S = 10.0
"""Timeout per reply while several long ones are requested at once."""


class Gossip:
    """Fetches the records that a storage node lacks from its peers."""

    def __init__(
        self,
        copy: StorageNode,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        partition: int,
        acknowledge: Callable[[VolumeNodeAcknowledged], None],
        rng: random.Random | None = None,
        timing: repair.Timing | None = None,
    ) -> None:
        """Creates the object that fetches missing records for the storage node `copy` from other nodes.

        The other nodes send their replies to `partition`, this node's own partition of the request topic. After records
        were fetched, the callback `acknowledge` gets the acknowledgement that this node must send.
        """
        self._copy = copy
        self._clock = clock
        self._reader = NodeClient(
            bus, registry=registry, clock=clock, volume=copy.node.volume, answer_partition=partition
        )
        self._acknowledge = acknowledge
        self._membership = copy.node.membership
        self.plan = repair.GossipPlan(self._peers(), rng=rng or random.SystemRandom(), timing=timing)
        self._log = structlog.get_logger().bind(volume=copy.node.volume, copy=copy.node.copy)

    async def run(self) -> None:
        """Fetches missing records from other nodes until it is cancelled.

        Errors of this storage node are raised, and stop the node.
        """
        while True:
            idle_s = clocks.until_tick_s(self._clock.monotonic(), IDLE_LOOK_S)
            await self._clock.sleep(idle_s if self.plan.is_done(self._own()) else LOOK_S)
            ask = self._due()
            if ask is None:
                continue
            try:
                await self._ask_on(ask)
            except BusError as error:
                self.plan.answered(ask, None, self._own())
                self._log.warning("the bus is unavailable; retrying", action="volume.bus.failed", error=str(error))

    def _peers(self) -> list[str]:
        return [name for name in self._membership.members if name != self._copy.node.copy]

    def _own(self) -> repair.Own:
        return repair.own(self._copy.node, self._copy.position)

    def _due(self) -> repair.Ask | None:
        if self._membership is not self._copy.node.membership:
            self._membership = self._copy.node.membership
            self.plan.use(self._peers())
        return self.plan.due(self._own(), self._clock.monotonic())

    def hear(self, answer: VolumeReadReplied) -> None:
        """Passes a peer's reply to the request that waits for it."""
        self._reader.hear(answer)

    async def _ask_on(self, first: repair.Ask) -> None:
        """Sends the request `first` to another node, and then further requests until none is due."""
        before, ask = self._copy.node.prefix.complete_lsn, first
        while True:
            self._reader.use(self._membership)
            if self.plan.exceeds_writer_repair(ask.records):
                ask, status = await self._ask_several(ask)
            else:
                status = await self._ask(ask)
            self.plan.answered(ask, status, self._own())
            following = self._due()
            if following is None:
                break
            ask = following
        if (after := self._copy.node.prefix.complete_lsn) > before:
            self._log.info(
                "fetched missing records from other copies",
                action="volume.copy.gossiped",
                first_lsn=before + 1,
                last_lsn=after,
            )

    async def _ask(self, ask: repair.Ask) -> VolumeNodeAcknowledged | None:
        part = await self._read(ask.peer, ask.first_lsn, ask.records)
        if part is None:
            return None
        self._take(part)
        return part.answer.status

    async def _ask_several(self, ask: repair.Ask) -> tuple[repair.Ask, VolumeNodeAcknowledged | None]:
        """Fetches a large range of records from several other nodes in parallel. The request `ask` gives the range.

        Returns a copy of the request whose field `peer` names the node whose reply was used last, and its status.
        The status is None if no node sent usable records.
        """
        last_lsn, status = ask.first_lsn + ask.records - 1, None
        ahead = node_client.ReadAhead(
            functools.partial(self._read_any, [ask.peer, *(each for each in self._peers() if each != ask.peer)]),
            last_lsn,
        )
        try:
            while (lsn := self._own().reached_lsn + 1) <= last_lsn:
                part = await ahead.next(lsn)
                if part is not None:
                    self._take(part)
                    status = part.answer.status
                    ask = ask._replace(peer=status.copy)
                if self._own().reached_lsn < lsn:
                    break
        finally:
            await ahead.close()
        return ask, status

    async def _read_any(self, peers: list[str], first_lsn: int, last_lsn: int, *, turn: int) -> node_client.Part | None:
        """Asks the storage nodes `peers`, one after another, for the records from `first_lsn` to `last_lsn`.

        Returns the first usable reply, or None. A node that fails is removed from `peers`, unless it is the only one
        left.
        """
        for number in range(len(peers)):
            peer = peers[(turn + number) % len(peers)]
            part = await self._read(peer, first_lsn, last_lsn - first_lsn + 1, timeout_s=SEVERAL_TIMEOUT_S)
            if part is not None and part.batches and self.plan.serves(part.answer.status, self._own()):
                return part
            if peer in peers and len(peers) > 1:
                peers.remove(peer)
        return None

    async def _read(
        self, peer: str, first_lsn: int, records: int, *, timeout_s: float = TIMEOUT_S
    ) -> node_client.Part | None:
        try:
            answer = await self._reader.ask(
                peer, from_lsn=first_lsn, count=records, whole_batches=True, timeout_s=timeout_s
            )
            return node_client.Part(answer, self._copy.batches(answer))
        except (NodeUnavailableError, CorruptLogError, BusError, avro.DecodeError) as error:
            self._log.debug("cannot read from a peer", action="volume.gossip.failed", peer=peer, error=str(error))
            return None

    def _take(self, part: node_client.Part) -> None:
        """Stores the batches from another node's reply in this node's log, and acknowledges them.

        The batches are checked against this node's current state, which may have changed since it sent the request.
        """
        ack = self._copy.apply_from_peer(repair.taken(part.answer, part.batches, self._own()))
        if ack is not None:
            self._acknowledge(ack)
