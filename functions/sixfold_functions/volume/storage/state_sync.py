"""Lets a storage node skip missing records that all other nodes have deleted ("state sync").

The node continues at the oldest record of another node. `protocol/repair.py` decides when this is necessary. While the
node copies the records from there on, it reports its read position. The writer honours that position only once it has
reached the low-water mark. Until then the other nodes may delete what this node needs, and it skips ahead again.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable

import structlog

from sixfold import clock as clocks
from sixfold import publisher
from sixfold.bus.base import Bus, BusError, NewRecord
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeReadPointReported, VolumeReadReplied
from sixfold_functions.volume.node_client import CompactedError, CorruptLogError, NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import placement, repair
from sixfold_functions.volume.storage.node import StorageNode

LOOK_S = 0.5
IDLE_LOOK_S = 3.0
"""The same while the node lacks nothing."""
PATIENCE_S = 1.0
"""How long a node lacks records before it asks its peers. The writer repairs small gaps sooner."""
RETRY_S, RETRY_S_MAX = 2.0, 60.0
"""Delay before the peers are asked again after none could help; doubled each time, up to the maximum."""
HOLD_S = 1.0


def begin(copy: StorageNode, answer: VolumeReadReplied) -> VolumeNodeAcknowledged | None:
    """Makes a storage node that is behind skip the records that a peer has already deleted.

    `copy` is the node, and `answer` is the peer's reply to a read request. The node continues at the peer's oldest
    record. It keeps its own log if it already has the record just before the peer's oldest. Returns the acknowledgement
    to send, or None if nothing changed.
    """
    events, end = repair.leading(answer, repair.own(copy.node, copy.position)), repair.end_of(answer)
    if events is None or end is None:
        return None
    if copy.node.prefix.has(end.last_lsn, end.origin_epoch):
        epoch = max(copy.node.epoch, answer.status.epoch)
        return copy.apply_from_peer([*events, repair.durable(answer.volume, end, epoch)])
    return copy.begin_afresh(events, end, clock_ms=answer.status.clock_ms)


class StateSync:
    """Lets a storage node skip missing records that all other nodes have deleted.

    The node's log then restarts at the oldest record of another node. Start `run` as a task.
    """

    def __init__(
        self,
        copy: StorageNode,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        acknowledge: Callable[[VolumeNodeAcknowledged], None],
        rng: random.Random | None = None,
    ) -> None:
        self._copy = copy
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self._acknowledge = acknowledge
        self._rng = rng or random.SystemRandom()
        self._log = structlog.get_logger().bind(volume=copy.node.volume, copy=copy.node.copy)
        self._holding = 0
        """First LSN that the other nodes must keep for this one; 0 if there is none."""
        self._needs = asyncio.Event()

    async def run(self) -> None:
        """Regularly checks whether this node lacks records that all available nodes have deleted, and skips them.

        Runs until cancelled. An error in the node's log is raised, and stops the node.
        """
        holding = asyncio.create_task(self._hold(), name="volume-state-sync-read-point")
        try:
            await self._run()
        finally:
            holding.cancel()
            await asyncio.gather(holding, return_exceptions=True)

    async def _run(self) -> None:
        before, failed, looked = self._own(), 0, False
        due_at = self._clock.monotonic() + (0.0 if self._copy.node.joining else PATIENCE_S)
        while True:
            idle_s = clocks.until_tick_s(self._clock.monotonic(), IDLE_LOOK_S)
            await self._clock.sleep(LOOK_S if self._lacks() or self._holding or not looked else idle_s)
            mine, now = self._own(), self._clock.monotonic()
            if mine.progress() != before.progress():
                failed, due_at = 0, now + PATIENCE_S
            lacks = self._lacks()
            if self._holding:
                self._holding = max(self._holding, mine.reached_lsn) if lacks else 0
            before = mine
            if now >= due_at and (lacks or not looked):  # after a start, the node may lack records without knowing it
                looked = True
                with contextlib.suppress(BusError):
                    await self._look()
                wait_s = min(RETRY_S * 2**failed, RETRY_S_MAX) * (1 + self._rng.random())
                failed, due_at = min(failed + 1, 16), self._clock.monotonic() + wait_s

    def _lacks(self) -> bool:
        return self._own().lacks or self._copy.node.joining

    def _own(self) -> repair.Own:
        return repair.own(self._copy.node, self._copy.position)

    async def _look(self) -> None:
        """Asks the other storage nodes which records they still have.

        If all of them have deleted the records that this node lacks, this node skips ahead to their oldest record.
        """
        node = self._copy.node
        async with NodeClient(self._bus, registry=self._registry, clock=self._clock, volume=node.volume) as reader:
            reader.use(node.membership)
            answers = await reader.ask_all([name for name in node.membership.members if name != node.copy])
            for peer in repair.sources(self._own(), answers.values()):
                if await self._begin(reader, peer):
                    return

    async def _begin(self, reader: NodeClient, peer: str) -> bool:
        try:
            await reader.ask(peer, from_lsn=self._own().reached_lsn + 1, count=1, whole_batches=True)
        except CompactedError as gone:
            ack = begin(self._copy, gone.answer)
        except (NodeUnavailableError, CorruptLogError):
            return False
        else:
            return True  # the peer has the record after all, so gossip fetches it
        if ack is None:
            return False
        self._holding = self._copy.compacted_lsn
        self._needs.set()
        self._log.info(
            "started anew from the log start of another copy",
            action="volume.copy.began",
            peer=peer,
            first_lsn=self._copy.compacted_lsn + 1,
        )
        self._acknowledge(ack)
        return True

    async def _hold(self) -> None:
        """Publishes this node's LSN every second while it catches up, as a reader of the volume does."""
        told = 0
        while True:
            await self._needs.wait()
            await self._clock.sleep(HOLD_S)
            if self._holding or told:
                with contextlib.suppress(BusError):
                    await self._bus.publish([self._read_point(self._holding or told, released=not self._holding)])
                told = self._holding
            else:
                self._needs.clear()

    def _read_point(self, lsn: int, *, released: bool) -> NewRecord:
        node = self._copy.node
        event = VolumeReadPointReported(
            volume=node.volume,
            reader=f"copy {node.copy}",
            zone="",
            copy=node.copy,
            lsn=lsn,
            applied_lsn=node.prefix.complete_lsn,
            durable_lsn=node.commit_lsn,
            lag_ms=-1.0,
            released=released,
        )
        source = f"/volumes/{node.volume}/copies/{node.copy}"
        return publisher.record_of(
            event, source=source, clock=self._clock, partition=0, topic=placement.topics(node.volume).read_points
        )
