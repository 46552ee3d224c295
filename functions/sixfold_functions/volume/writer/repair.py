"""Sends storage nodes the records that they lack, from the writer's memory or from another node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import structlog

from sixfold.bus.base import BusError
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold_events.errors import DecodeError
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeNodeAcknowledged, VolumeRedoBatch
from sixfold_functions.volume.nodes.node_client import CorruptLogError, NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import reconfiguration, repair, sequencer
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.writer import redo_sender

FILL_BYTES_MAX = 8 * 1024 * 1024
"""Maximum number of payload bytes that a repair has in flight to a node. More is sent once the node has received them.
A node's queue holds four times as much."""


class GapRepair:
    """Sends missing records to storage nodes, with at most one repair per node at a time."""

    def __init__(
        self,
        client: NodeClient,
        tracker: QuorumTracker,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        redo: redo_sender.RedoSender,
        limits: sequencer.WriterLimits,
    ) -> None:
        self.plan = repair.RepairPlan()
        self._client = client
        self._tracker = tracker
        self._registry = registry
        self._clock = clock
        self._redo = redo
        self._limits = limits
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._log = structlog.get_logger()

    def check(self) -> None:
        """Starts the repairs that are due. Call it regularly."""
        for action in self.plan.poll_actions(self._tracker.acks, self._clock.monotonic(), self._tasks.keys()):
            task = asyncio.create_task(self._repair(action), name=f"volume-repair-{action.node}")
            self._tasks[action.node] = task
            task.add_done_callback(lambda _, node=action.node: self._tasks.pop(node, None))  # type: ignore[misc]

    async def _repair(self, action: repair.RepairAction) -> None:
        if action.truncation:
            self._redo.send(self._redo.build_truncation(self._limits.ahead_records_max), action.node)
        if action.admission and not reconfiguration.needs_membership(
            self._tracker.acks[action.node], self._tracker.membership
        ):
            # A node must know the current membership before it counts again.
            self._redo.send(self._redo.build_admission(self._tracker.acks[action.node]), action.node)
        if not action.last_lsn:
            return
        self._log.info(
            "repairing a gap of a node",
            action="volume.node.repaired",
            node=action.node,
            first_lsn=action.first_lsn,
            last_lsn=action.last_lsn,
        )
        epoch = self._tracker.epoch
        lsn = action.first_lsn
        size = 0
        try:
            while lsn <= action.last_lsn and size < FILL_BYTES_MAX:
                batches = self._redo.from_memory(lsn, action.last_lsn) or await self._read_from_any_node(action, lsn)
                if not batches or self._tracker.epoch != epoch:
                    # no current node has the records, or the epoch changed: records read in one epoch must not be sent
                    # in another
                    return
                for batch in batches:
                    self._redo.resend(batch, action.node)
                    lsn = max(lsn, batch.first_lsn + len(batch.payloads))
                    size += sum(map(len, batch.payloads))
                    self.plan.on_sent(action.node, lsn - 1, self._clock.monotonic())
        except (NodeUnavailableError, CorruptLogError, BusError, DecodeError) as error:
            self._log.warning(
                "repair failed; retrying later", action="volume.repair.failed", node=action.node, error=str(error)
            )

    def on_ack(self, ack: VolumeNodeAcknowledged) -> None:
        """Notes which records the storage node that sent `ack` still lacks, so that they can be sent to it later."""
        self.plan.on_ack(ack, self._tracker.epoch, self._clock.monotonic())

    def iter_sources(self, lsn: int, exclude: str) -> Iterator[str]:
        """Yields the storage nodes that have the record at `lsn` in the current epoch, except the node named `exclude`.

        The node with the most records comes first.
        """
        acks = sorted(self._tracker.acks.values(), key=lambda ack: -ack.complete_lsn)
        for ack in acks:
            if ack.node != exclude and ack.epoch == ack.log_epoch == self._tracker.epoch and ack.complete_lsn >= lsn:
                yield ack.node

    async def _read_from_any_node(self, action: repair.RepairAction, lsn: int) -> list[VolumeRedoBatch]:
        for source in self.iter_sources(lsn, action.node):
            try:
                if batches := await self.read(source, lsn, action.last_lsn):
                    return batches
            except NodeUnavailableError, CorruptLogError:
                continue
        return []

    async def read(self, source: str, first_lsn: int, last_lsn: int) -> list[VolumeRedoBatch]:
        """Reads stored batches from the node `source`, starting at `first_lsn`, as many as fit into one reply.

        Returns an empty list if the node is not in this writer's epoch.
        """
        reply = await self._client.request(source, from_lsn=first_lsn, count=last_lsn - first_lsn + 1, raw_batches=True)
        if not reply.status.epoch == reply.status.log_epoch == self._tracker.epoch:
            return []  # it follows another writer now, so its records may not belong to this epoch's log
        batches = []
        for value in reply.batches:
            batch = self._registry.decode_as(VolumeRedoBatch, value)
            assert isinstance(batch, VolumeRedoBatch)
            batches.append(batch)
        return batches

    async def close(self) -> None:
        """Stops all running repairs."""
        await cancel_and_wait(*self._tasks.values())
