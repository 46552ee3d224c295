"""Gossip of a storage node: fetches the records that it lacks from other nodes.

`protocol/gossip.py` decides what to request. The other nodes send their replies to this node's own partition of the
request topic. The usual reply topic is not used, because these replies are long and all clients read that topic.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable

import structlog

from sixfold.bus.base import Bus, BusError
from sixfold.machine import clock as clocks
from sixfold_events.errors import DecodeError
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeReadReplied
from sixfold_functions.volume.nodes import node_client
from sixfold_functions.volume.nodes.node_client import CorruptLogError, NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import gossip
from sixfold_functions.volume.protocol.gossip import GossipPlan, LogSummary, PeerRequest
from sixfold_functions.volume.storage.node import StorageNode

POLL_INTERVAL_S = 0.5
"""How often a node checks whether it still lacks records."""
IDLE_POLL_INTERVAL_S = 3.0
"""How often a node that lacks nothing checks it."""
TIMEOUT_S = 2.0
PARALLEL_TIMEOUT_S = 10.0
"""Timeout per reply while several long ones are requested at once."""


class Gossip:
    """Fetches the records that a storage node lacks from its peers."""

    def __init__(
        self,
        node: StorageNode,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        partition: int,
        acknowledge: Callable[[VolumeNodeAcknowledged], None],
        rng: random.Random | None = None,
    ) -> None:
        """Creates the object that fetches missing records for the storage node `node` from other nodes.

        The other nodes send their replies to `partition`, this node's own partition of the request topic. After records
        were fetched, the callback `acknowledge` gets the acknowledgement that this node must send.
        """
        self._node = node
        self._clock = clock
        self._client = NodeClient(
            bus, registry=registry, clock=clock, volume=node.acceptor.volume, reply_partition=partition
        )
        self._acknowledge = acknowledge
        self._membership = node.acceptor.membership
        self.plan = GossipPlan(self._list_peers(), rng=rng or random.SystemRandom())
        self._log = structlog.get_logger().bind(volume=node.acceptor.volume, node=node.acceptor.node)

    async def run(self) -> None:
        """Fetches missing records from other nodes until it is cancelled.

        Errors of this storage node are raised, and stop the node.
        """
        while True:
            idle_s = clocks.compute_tick_delay_s(self._clock.monotonic(), IDLE_POLL_INTERVAL_S)
            await self._clock.sleep(idle_s if self.plan.is_done(self._summarize_log()) else POLL_INTERVAL_S)
            request = self._poll_request()
            if request is None:
                continue
            try:
                await self._run_requests(request)
            except BusError as error:
                self.plan.on_reply(request, None, self._summarize_log())
                self._log.warning("the bus is unavailable; retrying", action="volume.bus.failed", error=str(error))

    def _list_peers(self) -> list[str]:
        return [name for name in self._membership.members if name != self._node.acceptor.node]

    def _summarize_log(self) -> LogSummary:
        return gossip.summarize(self._node.acceptor, self._node.position)

    def _poll_request(self) -> PeerRequest | None:
        if self._membership is not self._node.acceptor.membership:
            self._membership = self._node.acceptor.membership
            self.plan.set_peers(self._list_peers())
        return self.plan.poll_request(self._summarize_log(), self._clock.monotonic())

    def on_reply(self, reply: VolumeReadReplied) -> None:
        """Passes a peer's reply to the request that waits for it."""
        self._client.on_reply(reply)

    async def _run_requests(self, first: PeerRequest) -> None:
        """Sends the request `first` to another node, and then further requests until none is due."""
        before = self._node.acceptor.prefix.complete_lsn
        request = first
        while True:
            self._client.set_membership(self._membership)
            if self.plan.exceeds_writer_repair(request.records):
                request, status = await self._fetch_parallel(request)
            else:
                status = await self._fetch(request)
            self.plan.on_reply(request, status, self._summarize_log())
            next_request = self._poll_request()
            if next_request is None:
                break
            request = next_request
        if (after := self._node.acceptor.prefix.complete_lsn) > before:
            self._log.info(
                "fetched missing records from other nodes",
                action="volume.node.gossiped",
                first_lsn=before + 1,
                last_lsn=after,
            )

    async def _fetch(self, request: PeerRequest) -> VolumeNodeAcknowledged | None:
        batch_reply = await self._read(request.peer, request.first_lsn, request.records)
        if batch_reply is None:
            return None
        self._apply_reply(batch_reply)
        return batch_reply.reply.status

    async def _fetch_parallel(self, request: PeerRequest) -> tuple[PeerRequest, VolumeNodeAcknowledged | None]:
        """Fetches a large range of records from several other nodes in parallel. `request` gives the range.

        Returns a new request whose field `peer` names the node whose reply was used last, and its status.
        The status is None if no node sent usable records.
        """
        last_lsn = request.first_lsn + request.records - 1
        status = None
        read_ahead = node_client.ReadAhead(
            functools.partial(
                self._read_any, [request.peer, *(peer for peer in self._list_peers() if peer != request.peer)]
            ),
            last_lsn,
        )
        try:
            while (lsn := self._summarize_log().reached_lsn + 1) <= last_lsn:
                batch_reply = await read_ahead.next(lsn)
                if batch_reply is not None:
                    self._apply_reply(batch_reply)
                    status = batch_reply.reply.status
                    request = request._replace(peer=status.node)
                if self._summarize_log().reached_lsn < lsn:
                    break
        finally:
            await read_ahead.close()
        return request, status

    async def _read_any(
        self, peers: list[str], first_lsn: int, last_lsn: int, *, turn: int
    ) -> node_client.BatchReply | None:
        """Asks the storage nodes `peers`, one after another, for the records from `first_lsn` to `last_lsn`.

        Returns the first usable reply, or None. A node that fails is removed from `peers`, unless it is the only one
        left.
        """
        for attempt in range(len(peers)):
            peer = peers[(turn + attempt) % len(peers)]
            batch_reply = await self._read(peer, first_lsn, last_lsn - first_lsn + 1, timeout_s=PARALLEL_TIMEOUT_S)
            if (
                batch_reply is not None
                and batch_reply.batches
                and self.plan.can_serve(batch_reply.reply.status, self._summarize_log())
            ):
                return batch_reply
            if peer in peers and len(peers) > 1:
                peers.remove(peer)
        return None

    async def _read(
        self, peer: str, first_lsn: int, records: int, *, timeout_s: float = TIMEOUT_S
    ) -> node_client.BatchReply | None:
        try:
            reply = await self._client.request(
                peer, from_lsn=first_lsn, count=records, raw_batches=True, timeout_s=timeout_s
            )
            return node_client.BatchReply(reply, self._node.decode_batches(reply))
        except (NodeUnavailableError, CorruptLogError, BusError, DecodeError) as error:
            self._log.debug("cannot read from a peer", action="volume.gossip.failed", peer=peer, error=str(error))
            return None

    def _apply_reply(self, batch_reply: node_client.BatchReply) -> None:
        """Stores the batches from another node's reply in this node's log, and acknowledges them.

        The batches are checked against this node's current state, which may have changed since it sent the request.
        """
        ack = self._node.apply_from_peer(
            gossip.convert_reply_to_events(batch_reply.reply, batch_reply.batches, self._summarize_log())
        )
        if ack is not None:
            self._acknowledge(ack)
