"""Lets a storage node skip missing records that all other nodes have deleted ("state sync").

The node continues at the oldest record of another node. `protocol/gossip.py` decides when this is necessary. While the
node fetches the records from there on, it reports its read position. The writer honours that position only once it has
reached the low-water mark. Until then the other nodes may delete what this node needs, and it skips ahead again.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable

import structlog

from sixfold import publisher
from sixfold.bus.base import Bus, BusError, NewRecord
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.tasks import race
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeReadPointReported, VolumeReadReplied
from sixfold_functions.volume.nodes.node_client import CompactedError, CorruptLogError, NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import gossip, placement
from sixfold_functions.volume.protocol.gossip import LogSummary
from sixfold_functions.volume.storage.node import StorageNode

POLL_INTERVAL_S = 0.5
IDLE_POLL_INTERVAL_S = 3.0
"""The same while the node lacks nothing."""
SYNC_DELAY_S = 1.0
"""How long a node lacks records before it asks its peers. The writer repairs small gaps sooner."""
RETRY_S = 2.0
RETRY_S_MAX = 60.0
"""Delay before the peers are asked again after none could help; doubled each time, up to the maximum."""
REPORT_INTERVAL_S = 1.0


def skip_to_peer_start(node: StorageNode, reply: VolumeReadReplied) -> VolumeNodeAcknowledged | None:
    """Makes a storage node that is behind skip the records that a peer has already deleted.

    `node` is the node, and `reply` is the peer's reply to a read request. The node continues at the peer's oldest
    record. It keeps its own log if it already has the record just before the peer's oldest. Returns the acknowledgement
    to send, or None if nothing changed.
    """
    events = gossip.build_epoch_change_events(reply, gossip.summarize(node.acceptor, node.position))
    end = gossip.get_log_floor(reply)
    if events is None or end is None:
        return None
    if node.acceptor.prefix.has(end.last_lsn, end.origin_epoch):
        epoch = max(node.acceptor.epoch, reply.status.epoch)
        return node.apply_from_peer([*events, gossip.build_durable_marker(reply.volume, end, epoch)])
    return node.reset_log(events, end, clock_ms=reply.status.clock_ms)


class StateSync:
    """Lets a storage node skip missing records that all other nodes have deleted.

    The node's log then restarts at the oldest record of another node. Start `run` as a task.
    """

    def __init__(
        self,
        node: StorageNode,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        acknowledge: Callable[[VolumeNodeAcknowledged], None],
        rng: random.Random | None = None,
    ) -> None:
        self._node = node
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self._acknowledge = acknowledge
        self._rng = rng or random.SystemRandom()
        self._log = structlog.get_logger().bind(volume=node.acceptor.volume, node=node.acceptor.node)
        self._needed_lsn = 0
        """First LSN that the other nodes must keep for this one; 0 if there is none."""
        self._report_due = asyncio.Event()

    async def run(self) -> None:
        """Regularly checks whether this node lacks records that all available nodes have deleted, and skips them.

        Runs until cancelled. An error in the node's log is raised, and stops the node.
        """
        await race(self._run(), self._report_read_point())

    async def _run(self) -> None:
        before = self._summarize_log()
        has_checked = False
        backoff = Backoff(RETRY_S, RETRY_S_MAX, rng=self._rng, jitter=(1.0, 2.0))
        due_at = self._clock.monotonic() + (0.0 if self._node.acceptor.joining else SYNC_DELAY_S)
        while True:
            idle_s = clocks.compute_tick_delay_s(self._clock.monotonic(), IDLE_POLL_INTERVAL_S)
            await self._clock.sleep(
                POLL_INTERVAL_S if self._is_missing_records() or self._needed_lsn or not has_checked else idle_s
            )
            summary = self._summarize_log()
            now = self._clock.monotonic()
            if summary.get_progress() != before.get_progress():
                backoff.reset()
                due_at = now + SYNC_DELAY_S
            is_missing = self._is_missing_records()
            if self._needed_lsn:
                self._needed_lsn = max(self._needed_lsn, summary.reached_lsn) if is_missing else 0
            before = summary
            if now >= due_at and (
                is_missing or not has_checked
            ):  # after a start, the node may lack records without knowing it
                has_checked = True
                with contextlib.suppress(BusError):
                    await self._check_peers()
                due_at = self._clock.monotonic() + backoff.next_delay_s()

    def _is_missing_records(self) -> bool:
        return self._summarize_log().has_gap or self._node.acceptor.joining

    def _summarize_log(self) -> LogSummary:
        return gossip.summarize(self._node.acceptor, self._node.position)

    async def _check_peers(self) -> None:
        """Asks the other storage nodes which records they still have.

        If all of them have deleted the records that this node lacks, this node skips ahead to their oldest record.
        """
        acceptor = self._node.acceptor
        async with NodeClient(
            self._bus,
            registry=self._registry,
            clock=self._clock,
            volume=acceptor.volume,
            membership=acceptor.membership,
        ) as client:
            peers = [name for name in acceptor.membership.members if name != acceptor.node]
            replies = await client.poll_all(peers, self._can_keep_log)
            for peer in gossip.find_reset_sources(self._summarize_log(), replies.values()):
                if await self._sync_from(client, peer):
                    return

    def _can_keep_log(self, replies: dict[str, VolumeReadReplied]) -> bool:
        return bool(replies) and not gossip.find_reset_sources(self._summarize_log(), replies.values())

    async def _sync_from(self, client: NodeClient, peer: str) -> bool:
        try:
            await client.request(peer, from_lsn=self._summarize_log().reached_lsn + 1, count=1, raw_batches=True)
        except CompactedError as error:
            ack = skip_to_peer_start(self._node, error.reply)
        except NodeUnavailableError, CorruptLogError:
            return False
        else:
            return True  # the peer has the record after all, so gossip fetches it
        if ack is None:
            return False
        self._needed_lsn = self._node.compacted_lsn
        self._report_due.set()
        self._log.info(
            "reset the log to the log start of another node",
            action="volume.node.log_reset",
            peer=peer,
            first_lsn=self._node.compacted_lsn + 1,
        )
        self._acknowledge(ack)
        return True

    async def _report_read_point(self) -> None:
        """Publishes this node's LSN every second while it catches up, as a reader of the volume does."""
        reported_lsn = 0
        while True:
            await self._report_due.wait()
            await self._clock.sleep(REPORT_INTERVAL_S)
            if self._needed_lsn or reported_lsn:
                with contextlib.suppress(BusError):
                    await self._bus.publish(
                        [self._read_point(self._needed_lsn or reported_lsn, released=not self._needed_lsn)]
                    )
                reported_lsn = self._needed_lsn
            else:
                self._report_due.clear()

    def _read_point(self, lsn: int, *, released: bool) -> NewRecord:
        acceptor = self._node.acceptor
        event = VolumeReadPointReported(
            volume=acceptor.volume,
            reader=f"node {acceptor.node}",
            zone="",
            node=acceptor.node,
            lsn=lsn,
            applied_lsn=acceptor.prefix.complete_lsn,
            durable_lsn=acceptor.commit_lsn,
            lag_ms=-1.0,
            released=released,
        )
        source = f"/volumes/{acceptor.volume}/nodes/{acceptor.node}"
        return publisher.create_record(
            event, source=source, clock=self._clock, partition=0, topic=placement.topics(acceptor.volume).read_points
        )
