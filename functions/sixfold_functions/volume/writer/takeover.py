"""Takeover of a volume: carries out the steps of `protocol/recovery.py` until the writer may append."""

from __future__ import annotations

import structlog

from sixfold_events.types.volume import VolumeDurableAdvanced, VolumeEpochStarted, VolumeRedoBatch
from sixfold_functions.volume import node_client, topics
from sixfold_functions.volume.protocol.epoch import text
from sixfold_functions.volume.protocol.recovery import State
from sixfold_functions.volume.writer import announcer
from sixfold_functions.volume.writer.membership import MembershipManager
from sixfold_functions.volume.writer.state import WriterState

# Append results that became durable under an earlier writer but were not announced.

RESCAN_LSNS = 10_000
"""If no earlier announcement exists any more, the results of append requests are announced again for this number of
latest records."""


async def announce_recovered_results(writer: WriterState) -> int:
    """Publishes the results of append requests that an earlier writer stored but did not answer.

    Returns the offset at which to continue reading requests from the topic `volume.append`.
    """
    assert writer.recovery.beginning is not None
    source, last_lsn = writer.recovery.beginning.source, writer.recovery.beginning.durable_lsn
    announced_lsn, announced_offset = max(0, last_lsn - RESCAN_LSNS), 0
    for record in await topics.last_records(writer.bus, writer.topics.durable, 1):
        event = topics.decoded(writer.registry, record)
        if isinstance(event, VolumeDurableAdvanced):
            announced_lsn, announced_offset = event.durable_lsn, event.append_offset
    results: list[announcer.Result] = []
    lsn = announced_lsn + 1
    while lsn <= last_lsn:
        try:
            batches = await read(writer, lsn, last_lsn)
        except node_client.CompactedError as gone:
            lsn = gone.compacted_lsn + 1  # these records were deleted, so their results are not announced
            continue
        if not batches:
            await writer.changed.next()
        for batch in batches:
            lsn = batch.first_lsn + len(batch.payloads)
            results.extend(_results(batch, announced_offset))
    if results:
        structlog.get_logger().info(
            "announcing append results of an earlier writer",
            action="volume.results.recovered",
            volume=writer.volume,
            count=len(results),
        )
        writer.announcer.add(results)
    return max(announced_offset, source.append_offset)


async def read(writer: WriterState, first_lsn: int, last_lsn: int) -> list[VolumeRedoBatch]:
    """Reads batches from `first_lsn` to `last_lsn` from a storage node that is in the writer's epoch.

    Returns as many as fit into one reply, or an empty list if no node replies. If all available nodes have deleted the
    records, raises the CompactedError of the node that has deleted the fewest.
    """
    gone: node_client.CompactedError | None = None
    for source in writer.repairer.sources(first_lsn, but=""):
        try:
            return await writer.repairer.read(source, first_lsn, last_lsn)
        except node_client.CompactedError as error:
            gone = error if gone is None or error.compacted_lsn < gone.compacted_lsn else gone
        except (node_client.NodeUnavailableError, node_client.CorruptLogError):
            continue
    if gone is not None:
        raise gone
    return []


def _results(batch: VolumeRedoBatch, announced_offset: int) -> list[announcer.Result]:
    ends = zip(batch.request_ids, batch.request_last_lsns, batch.request_sizes, batch.request_offsets, strict=True)
    return [
        announcer.Result(request_id, last_lsn - size + 1, last_lsn)
        for request_id, last_lsn, size, offset in ends
        if offset >= announced_offset
    ]


BACKOFF_S = 0.2
"""Maximum random delay before a retry. It lets one of two writers that started together succeed."""
BUMP_AGAIN_S = 10.0
"""Interval at which the start of the new epoch is sent again, because a broker may lose its last records. Reading it
twice changes nothing."""
STUCK_S = 10.0
"""Time without progress after which the recovery starts again with the available nodes. The node from which the missing
records come may be lost."""
STUCK_MAX_S = 60.0


async def recover(writer: WriterState, members: MembershipManager) -> None:
    """Makes this process the writer of the volume. After the call, the writer can assign LSNs to new records."""
    stuck_s = STUCK_S
    while True:
        if await gather(writer, members):
            truncate(writer, members)
            if await filled(writer, stuck_s):
                break
            stuck_s = min(2 * stuck_s, STUCK_MAX_S)
        if writer.recovery.state is State.IDLE:
            await writer.clock.sleep(writer.rng.uniform(0.0, BACKOFF_S))
    establish(writer)


async def gather(writer: WriterState, members: MembershipManager, newest_known: int = 0) -> bool:
    """Starts a new epoch, which stops older writers, and waits for the storage nodes to report their state.

    Returns False if a node reports a newer epoch. The caller can then try again.
    """
    recovery, log = writer.recovery, structlog.get_logger().bind(volume=writer.volume)
    epoch = recovery.begin(newest_known)
    writer.tracker.begin(epoch)
    bump = VolumeEpochStarted(volume=writer.volume, epoch=epoch, writer=writer.name)
    writer.outlet.send(bump)
    bumped_at = writer.clock.monotonic()
    log.info("taking the volume over", action="volume.takeover.begun", epoch=text(epoch))
    while recovery.state in (State.BUMPING, State.GATHERING):
        await writer.changed.next()
        if await members.learn() or writer.clock.monotonic() - bumped_at > BUMP_AGAIN_S:
            bumped_at = writer.clock.monotonic()
            writer.outlet.send(bump)
    return recovery.state is State.TRUNCATING


def truncate(writer: WriterState, members: MembershipManager) -> None:
    """Tells all nodes where the new epoch begins, so that they drop later records. Also sends them the membership."""
    writer.outlet.send(writer.outlet.truncation(writer.settings.limits.ahead_records_max))
    writer.recovery.truncation_sent()
    members.adopt()


def establish(writer: WriterState) -> None:
    """Completes a new writer's takeover of the volume. From then on, appends get LSNs.

    Call it once a write quorum has all the records that the writer took over.
    """
    recovery = writer.recovery
    beginning = recovery.beginning
    assert beginning is not None
    writer.sequencer.begin(recovery.epoch, beginning.durable_lsn, beginning.last_epoch, recovery.clock_ms())
    recovery.write_quorum()
    structlog.get_logger().bind(volume=writer.volume).info(
        "the writer has taken over the volume",
        action="volume.takeover.done",
        epoch=text(recovery.epoch),
        durable_lsn=beginning.durable_lsn,
        source=beginning.source.copy,
    )


async def filled(writer: WriterState, stuck_s: float) -> bool:
    """Waits until a write quorum has all records that this writer takes over from earlier writers.

    Returns False after `stuck_s` without progress, or if a newer writer takes over.
    """
    held, since = -1, writer.clock.monotonic()
    while writer.recovery.state is State.FILLING:
        if writer.tracker.established():
            return True
        now = sum(ack.complete_lsn + ack.missing_first_lsn for ack in writer.tracker.copies.values())
        if now != held:
            held, since = now, writer.clock.monotonic()
        elif writer.clock.monotonic() - since > stuck_s:
            return False
        await writer.changed.next()
    return False
