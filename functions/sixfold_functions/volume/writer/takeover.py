"""Takeover of a volume: carries out the steps of `protocol/recovery.py` until the writer may append."""

from __future__ import annotations

import random
from dataclasses import dataclass

import structlog

from sixfold.bus import own_events
from sixfold.bus.base import Bus
from sixfold.concurrency.backoff import FULL_JITTER, Backoff
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeDurableAdvanced, VolumeEpochStarted, VolumeRedoBatch
from sixfold_functions.volume import topics
from sixfold_functions.volume.nodes import node_client
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.epoch import format_epoch
from sixfold_functions.volume.protocol.recovery import Recovery, RecoveryState, StartPoint
from sixfold_functions.volume.protocol.sequencer import Sequencer
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.writer import announcer
from sixfold_functions.volume.writer.append_queue import Waiter
from sixfold_functions.volume.writer.change_signal import ChangeSignal
from sixfold_functions.volume.writer.membership import MembershipManager
from sixfold_functions.volume.writer.redo_sender import RedoSender
from sixfold_functions.volume.writer.repair import GapRepair

BACKOFF_S = 0.2
"""Maximum random delay after another writer has interrupted the takeover. It doubles with each interruption: only a
delay that is longer than the other writer's takeover lets that writer finish."""
BACKOFF_MAX_S = 30.0
BUMP_RETRY_S = 10.0
"""Interval at which the start of the new epoch is sent again, because a broker may lose its last records. Reading it
twice changes nothing."""
STUCK_S = 10.0
"""Time without progress after which the recovery starts again with the available nodes. The node from which the missing
records come may be lost."""
STUCK_MAX_S = 60.0


@dataclass(frozen=True, kw_only=True)
class Takeover:
    """Fences the earlier writers of a volume, and waits until a write quorum has the records that they left."""

    volume: str
    writer_name: str
    clock: clocks.Clock
    rng: random.Random
    recovery: Recovery
    tracker: QuorumTracker
    sequencer: Sequencer[Waiter]
    redo: RedoSender
    members: MembershipManager
    changed: ChangeSignal
    ahead_records_max: int

    async def run(self) -> None:
        """Makes this process the writer of the volume. After the call, the writer can assign LSNs to new records."""
        stuck_timeouts = Backoff(STUCK_S, STUCK_MAX_S)
        backoff = Backoff(BACKOFF_S, BACKOFF_MAX_S, rng=self.rng, jitter=FULL_JITTER)
        while True:
            if await self._start_epoch():
                self._truncate()
                if await self._wait_for_catch_up(stuck_timeouts.next_delay_s()):
                    break
            if self.recovery.state is RecoveryState.IDLE:
                await self.clock.sleep(backoff.next_delay_s())
        self._establish()

    async def _start_epoch(self) -> bool:
        """Starts a new epoch, which stops older writers, and waits for the storage nodes to report their state.

        Returns False if a node reports a newer epoch. The caller can then try again.
        """
        recovery = self.recovery
        log = structlog.get_logger().bind(volume=self.volume)
        epoch = recovery.start()
        self.tracker.start_epoch(epoch)
        bump = VolumeEpochStarted(volume=self.volume, epoch=epoch, writer=self.writer_name)
        self.redo.send(bump)
        bumped_at = self.clock.monotonic()
        log.info("taking the volume over", action="volume.takeover.started", epoch=format_epoch(epoch))
        while recovery.state in (RecoveryState.BUMPING, RecoveryState.COLLECTING_STATUS):
            await self.changed.next()
            if await self.members.fetch_newer() or self.clock.monotonic() - bumped_at > BUMP_RETRY_S:
                bumped_at = self.clock.monotonic()
                self.redo.send(bump)
        return recovery.state is RecoveryState.TRUNCATING

    def _truncate(self) -> None:
        """Tells all nodes where the new epoch starts, so that they drop later records. Also sends them the membership."""
        self.redo.send(self.redo.build_truncation(self.ahead_records_max))
        self.recovery.on_truncation_sent()
        self.members.adopt()

    def _establish(self) -> None:
        """Completes a new writer's takeover of the volume. From then on, appends get LSNs.

        Call it once a write quorum has all the records that the writer took over.
        """
        recovery = self.recovery
        epoch_start = recovery.epoch_start
        assert epoch_start is not None
        self.sequencer.start(recovery.epoch, epoch_start.durable_lsn, epoch_start.last_epoch, recovery.get_clock_ms())
        recovery.on_write_quorum()
        structlog.get_logger().bind(volume=self.volume).info(
            "the writer has taken over the volume",
            action="volume.takeover.done",
            epoch=format_epoch(recovery.epoch),
            durable_lsn=epoch_start.durable_lsn,
            source=epoch_start.source.node,
        )

    async def _wait_for_catch_up(self, stuck_s: float) -> bool:
        """Waits until a write quorum has all records that this writer takes over from earlier writers.

        Returns False after `stuck_s` without progress, or if a newer writer takes over.
        """
        last_progress = -1
        since = self.clock.monotonic()
        while self.recovery.state is RecoveryState.CATCHING_UP:
            if self.tracker.is_established():
                return True
            progress = sum(ack.complete_lsn + ack.missing_first_lsn for ack in self.tracker.acks.values())
            if progress != last_progress:
                last_progress = progress
                since = self.clock.monotonic()
            elif self.clock.monotonic() - since > stuck_s:
                return False
            await self.changed.next()
        return False


RESCAN_LSNS = 10_000
"""If no earlier announcement exists any more, the results of append requests are announced again for this number of
latest records."""


async def recover_results(
    bus: Bus,
    epoch_start: StartPoint,
    *,
    registry: TypeRegistry,
    volume: str,
    repairer: GapRepair,
    changed: ChangeSignal,
) -> tuple[list[announcer.RequestResult], int]:
    """Returns the results of append requests that an earlier writer stored but did not announce.

    Also returns the offset at which to continue reading requests from the topic `volume.append`.
    """
    source = epoch_start.source
    last_lsn = epoch_start.durable_lsn
    announced_lsn = max(0, last_lsn - RESCAN_LSNS)
    announced_offset = 0
    for record in await topics.read_last_records(bus, placement.topics(volume).durable, 1):
        event = own_events.try_decode(registry, record)
        if isinstance(event, VolumeDurableAdvanced):
            announced_lsn = event.durable_lsn
            announced_offset = event.append_offset
    results: list[announcer.RequestResult] = []
    lsn = announced_lsn + 1
    while lsn <= last_lsn:
        try:
            batches = await _read_batches(repairer, lsn, last_lsn)
        except node_client.CompactedError as error:
            lsn = error.compacted_lsn + 1  # these records were deleted, so their results are not announced
            continue
        if not batches:
            await changed.next()
        for batch in batches:
            lsn = batch.first_lsn + len(batch.payloads)
            results.extend(_extract_results(batch, announced_offset))
    if results:
        structlog.get_logger().info(
            "announcing append results of an earlier writer",
            action="volume.results.recovered",
            volume=volume,
            count=len(results),
        )
    return results, max(announced_offset, source.append_offset)


async def _read_batches(repairer: GapRepair, first_lsn: int, last_lsn: int) -> list[VolumeRedoBatch]:
    """Reads batches from `first_lsn` to `last_lsn` from a storage node that is in the writer's epoch.

    Returns as many as fit into one reply, or an empty list if no node replies. If all available nodes have deleted the
    records, raises the CompactedError of the node that has deleted the fewest.
    """
    compacted: node_client.CompactedError | None = None
    for source in repairer.iter_sources(first_lsn, exclude=""):
        try:
            return await repairer.read(source, first_lsn, last_lsn)
        except node_client.CompactedError as error:
            compacted = error if compacted is None or error.compacted_lsn < compacted.compacted_lsn else compacted
        except node_client.NodeUnavailableError, node_client.CorruptLogError:
            continue
    if compacted is not None:
        raise compacted
    return []


def _extract_results(batch: VolumeRedoBatch, announced_offset: int) -> list[announcer.RequestResult]:
    ends = zip(batch.request_ids, batch.request_last_lsns, batch.request_sizes, batch.request_offsets, strict=True)
    return [
        announcer.RequestResult(request_id, last_lsn - size + 1, last_lsn)
        for request_id, last_lsn, size, offset in ends
        if offset >= announced_offset
    ]
