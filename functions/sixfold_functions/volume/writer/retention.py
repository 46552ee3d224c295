"""Decides in the writer which old records of a volume must stay: for readers, backups and the retention rule.

Replicas report the LSN at which they read on `volume.read.points`. Readers in the writer's process register here.
Backups and retention rules use the topic `volume.retention`. It is compacted, so the writer
finds the last state at its start.

With its batches, the writer sends two LSNs: the lowest that a reader needs (the low-water mark), and the last that all
backups have. Nodes store both (`Acceptor.low_water_lsn`), and readers receive them.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import structlog

from sixfold import publisher
from sixfold.bus import own_events
from sixfold.bus.base import Bus, BusError, Record, TopicPartition
from sixfold.bus.reader import read_to_end
from sixfold.clock_guard import ClockGuard
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeBackupAdvanced,
    VolumeReadPointReported,
    VolumeReadReplied,
    VolumeRedoBatch,
    VolumeRetentionSet,
    VolumeTrimRequested,
)
from sixfold_functions.volume import topics
from sixfold_functions.volume.nodes.node_client import CompactedError, CorruptLogError, NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import placement, retention
from sixfold_functions.volume.protocol.retention import READER_TIMEOUT_S, ReadPoints

# Search for the oldest record to keep, by time or by size, and requests to delete older ones.


async def find_first_lsn_since(
    client: NodeClient, registry: TypeRegistry, source: VolumeReadReplied, at_ms: int
) -> int:
    """Returns the first durable LSN that was committed at `at_ms` or later.

    It does a binary search on the storage node that sent the reply `source`. If there is no such LSN, returns the LSN
    after the last durable one. Raises NodeUnavailableError or CorruptLogError.
    """
    return await _search_first_lsn(client, registry, source, lambda batch, behind_bytes: batch.committed_at_ms >= at_ms)


async def find_first_lsn_within(
    client: NodeClient, registry: TypeRegistry, source: VolumeReadReplied, bytes_max: int
) -> int:
    """Finds the oldest LSN to keep so that the log of the node `source` has at most `bytes_max` bytes.

    Raises NodeUnavailableError or CorruptLogError.
    """
    return await _search_first_lsn(client, registry, source, lambda batch, behind_bytes: behind_bytes <= bytes_max)


async def _search_first_lsn(
    client: NodeClient,
    registry: TypeRegistry,
    source: VolumeReadReplied,
    is_retained: Callable[[VolumeRedoBatch, int], bool],
) -> int:
    low = source.compacted_lsn + 1
    high = source.status.commit_lsn + 1
    while low < high:
        middle = (low + high) // 2
        try:
            reply = await client.request(source.node, from_lsn=middle, count=1, raw_batches=True)
        except CompactedError as error:
            low = max(low, error.compacted_lsn + 1)  # deleted during the search
            continue
        if not reply.batches:
            raise NodeUnavailableError(
                f"node {source.node} of volume {source.volume} no longer has LSN {middle}; try again later"
            )
        batch = registry.decode_as(VolumeRedoBatch, reply.batches[0])
        assert isinstance(batch, VolumeRedoBatch)
        if is_retained(batch, reply.behind_bytes):
            high = min(batch.first_lsn, middle)
        else:
            low = batch.first_lsn + len(batch.payloads)
    return low


async def trim(bus: Bus, volume: str, lsn: int, *, clock: clocks.Clock) -> None:
    """Tells the volume's writers that records up to `lsn` may be deleted."""
    event = VolumeTrimRequested(volume=volume, lsn=lsn)
    record = publisher.create_record(
        event, source="/volumes/trim", clock=clock, partition=0, topic=placement.topics(volume).retention
    )
    await bus.publish([record])


RetentionEvent = VolumeReadPointReported | VolumeBackupAdvanced | VolumeTrimRequested | VolumeRetentionSet


class ReadPointRegistry:
    """Tells the writer which old records are still needed by readers and backups.

    The method `run` reads their reports and must run as a task. For each batch that it sends, the writer calls the
    method `compute_low_water` to get the lowest LSN that a reader needs.
    """

    def __init__(
        self,
        bus: Bus,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        volume: str,
        backup_wait_s: float = math.inf,
    ) -> None:
        self.points = ReadPoints(READER_TIMEOUT_S)
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self._volume = volume
        self._backup_wait_s = backup_wait_s
        self.backups = retention.BackupPositions(backup_wait_s)
        self.rule: VolumeRetentionSet | None = None
        """The rule by which the user limits the age or size of the records; None if there is none."""
        self._partition = TopicPartition(placement.topics(volume).read_points, 0)
        self._retention = TopicPartition(placement.topics(volume).retention, 0)

    async def run(self) -> None:
        """Reads the reports of readers and backups until cancelled."""
        since = clocks.now_ms(self._clock) - int(READER_TIMEOUT_S * 1000)
        start = await self._bus.offset_at(self._partition, since)
        first_offset, end = await self._bus.offsets(self._retention)
        if first_offset < end:
            async with self._bus.assign([self._retention]) as consumer:
                async for batch in read_to_end(consumer, {self._retention: end}):
                    for record in batch:
                        self._on_record(record)
        self.backups.is_loaded = True
        async with self._bus.assign([self._partition, self._retention]) as consumer:
            await consumer.seek(self._partition, start)
            await consumer.seek(self._retention, end)
            async for records in topics.follow(consumer, self._clock):
                for record in records:
                    self._on_record(record)

    def _on_record(self, record: Record) -> None:
        event = own_events.try_decode(self._registry, record)
        if not isinstance(event, RetentionEvent) or event.volume != self._volume:
            return
        match event:
            case VolumeRetentionSet():
                self.rule = event if event.age_ms or event.bytes else None
            case VolumeTrimRequested():
                self.backups.trim(event.lsn)
            case VolumeBackupAdvanced():
                age_s = max(clocks.now_ms(self._clock) - record.timestamp_ms, 0) / 1000
                reported_at = self._clock.monotonic() - age_s
                self.backups.update(event.backup, event.last_lsn, reported_at)
            case VolumeReadPointReported() if event.released:
                self.points.release(event.reader)
            case VolumeReadPointReported():
                self.points.update(event.reader, event.lsn, self._clock.monotonic())

    def compute_low_water(self, durable_lsn: int) -> int:
        """Returns the LSN below which no reader reads. Drops and logs readers that have stopped reporting."""
        mark, expired = self.points.update_low_water(durable_lsn, self._clock.monotonic())
        for name in expired:
            structlog.get_logger().warning(
                "reader stopped reporting; its read point is no longer kept",
                action="volume.reader.lost",
                volume=self._volume,
                reader=name,
                timeout_s=READER_TIMEOUT_S,
            )
        return mark

    def compute_retention_limits(self, low_water_lsn: int) -> tuple[int, int]:
        """Returns two limits for deleting records: the last LSN that all backups have, and the last the user allows.

        The first limit is at most `low_water_lsn`, the LSN below which no reader reads.
        """
        backup_lsn, expired = self.backups.update_backup_lsn(low_water_lsn, self._clock.monotonic())
        for backup in expired:
            structlog.get_logger().warning(
                "backup stopped reporting; records are no longer kept for it",
                action="volume.backup.lost",
                volume=self._volume,
                backup=backup,
                wait_s=self._backup_wait_s,
            )
        return backup_lsn, self.backups.trimmed_lsn


# Retention rules: delete the oldest records of a log by age, by total size, or by whichever is reached first.
# The rule is stored on `volume.retention`, which is compacted, so each new writer knows it. The writer applies it
# regularly. Records that a reader, a replica or a backup needs are kept.

POLL_INTERVAL_S = 30.0
"""Interval at which the retention rule is applied. Records may stay longer than the rule says: by this interval, and by
up to one segment of 64 MiB."""


async def read_rule(bus: Bus, registry: TypeRegistry, volume: str) -> VolumeRetentionSet | None:
    """Reads the volume's retention rule from the bus; None if there is none."""
    partition = TopicPartition(placement.topics(volume).retention, 0)
    start, end = await bus.offsets(partition)
    rule: VolumeRetentionSet | None = None
    for record in await topics.read_range(bus, partition, start, end):
        event = own_events.try_decode(registry, record)
        if isinstance(event, VolumeRetentionSet) and event.volume == volume:
            rule = event
    return rule if rule is not None and (rule.age_ms or rule.bytes) else None


async def run(
    apply: Callable[[VolumeRetentionSet], Awaitable[int]],
    rule: Callable[[], VolumeRetentionSet | None],
    *,
    volume: str,
    clock: clocks.Clock,
) -> None:
    """Applies a volume's retention rule at regular intervals, until cancelled.

    The callback `rule` returns the current rule. The callback `apply` applies that rule once, and returns the first LSN
    that is kept, or 0 if nothing was deleted.
    """
    log = structlog.get_logger().bind(volume=volume)
    while True:
        await clock.sleep(POLL_INTERVAL_S)
        try:
            current_rule = rule()
            if current_rule is not None and (first_lsn := await apply(current_rule)):
                log.info(
                    "retention rule applied; older records may be deleted",
                    action="volume.retention.applied",
                    first_lsn=first_lsn,
                )
        except (NodeUnavailableError, CorruptLogError, BusError) as error:
            log.warning(
                "cannot apply the retention rule; retrying later", action="volume.retention.waiting", error=str(error)
            )


async def apply_rule(
    bus: Bus,
    client: NodeClient,
    rule: VolumeRetentionSet,
    *,
    registry: TypeRegistry,
    clock: clocks.Clock,
    guard: ClockGuard,
) -> int:
    """Requests the deletion of the records that exceed the age or size limit of `rule`.

    Returns the first LSN that is kept, or 0 if there is nothing to delete. Raises NodeUnavailableError.
    """
    replies = (await client.poll_all()).values()
    if not replies:
        raise NodeUnavailableError(
            f"volume {rule.volume}: no node responds; see: sixfold volume status --volume {rule.volume}"
        )
    source = max(replies, key=lambda reply: (reply.status.commit_lsn, -reply.compacted_lsn))
    first_lsn = 0
    if rule.age_ms:
        first_lsn = await find_first_lsn_since(client, registry, source, guard.compute_cutoff_ms(rule.age_ms))
    if rule.bytes and source.log_bytes > rule.bytes:
        first_lsn = max(first_lsn, await find_first_lsn_within(client, registry, source, rule.bytes))
    if first_lsn <= source.compacted_lsn + 1:
        return 0
    await trim(bus, rule.volume, first_lsn - 1, clock=clock)
    return first_lsn
