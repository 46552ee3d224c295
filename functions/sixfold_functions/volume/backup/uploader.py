"""The service `volume.backup`: copies a volume's records to its backup and merges the backup's objects.

All state is in the object store. After a crash, the service lists the objects and continues after the last record. Two
services for one backup do no harm.

A thread does the slow work: the deletion of old records. That thread keeps its own list of the objects, as a second
process would.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Collection

import structlog

from sixfold import errors, publisher
from sixfold.bus.base import Bus, BusError, Offsets
from sixfold.clock_guard import ClockGuard
from sixfold.concurrency.tasks import race
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeBackupAdvanced,
    VolumeNodeAcknowledged,
    VolumeRedoBatch,
)
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.backup import chain, keys, object_format, retention, snapshots
from sixfold_functions.volume.backup.archive import OBJECT_BYTES_MAX, Archive, BackupError
from sixfold_functions.volume.encryption import key_topic
from sixfold_functions.volume.nodes import discovery, node_client
from sixfold_functions.volume.nodes.node_client import CompactedError, NodeClient
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.tracker import status
from sixfold_functions.volume.writer.retention import trim

REPORT_INTERVAL_S = 30.0
"""Interval at which the backup's progress is reported on the bus. New progress is reported at once."""
SINGLE_RUN_TIMEOUT_S = 5.0
"""How long a single backup waits for the nodes to learn what is durable. With a running writer this takes a tenth of a
second."""
STOP_TIMEOUT_S = 2.5
"""How long a stopping service tries to store the last records. The supervisor kills it after five seconds."""
STOP_STATUS_TIMEOUT_S = 0.5
"""How long it then waits for the status of a node, which may be down."""


class BackupMaintenance:
    """Deletes the expired records of one backup, in a background thread."""

    def __init__(self, archive: Archive, retention_ms: int = settings.BackupSettings().retention_ms) -> None:
        self._source = archive
        self._archive = Archive(archive.root_store, archive.volume)
        self._stopped = threading.Event()
        self._pruner = retention.Pruner(self._archive, retention_ms, self._stopped.is_set)
        self.trimmable = 0, 0
        """A timeline, and the LSN up to which storage nodes may delete its log: a verified snapshot covers it."""
        self._task: asyncio.Task[None] | None = None
        self._log = structlog.get_logger().bind(volume=archive.volume, store=archive.url)

    def start(self, cutoff_ms: int) -> None:
        """Starts a thread that deletes expired records from the backup, unless one is running.

        For `cutoff_ms`, see `Pruner.prune`.
        """
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(asyncio.to_thread(self._run, cutoff_ms))

    async def stop(self) -> None:
        """Stops the background thread after the backup object that it is working on."""
        self._stopped.set()
        if self._task is not None:
            await self._task

    def _run(self, cutoff_ms: int) -> None:
        try:
            if any(name.startswith((snapshots.MANIFESTS, snapshots.PARTS)) for name in self._source.other_names):
                lsn = self._pruner.prune(cutoff_ms)
                self.trimmable = self._archive.timeline, lsn
        except errors.SixfoldError as error:
            self._log.warning("cannot delete old log; retrying later", action="volume.pruning.failed", error=str(error))


class OtherVolumeError(BackupError):
    """The backup has records of another volume with the same name."""


class FencedError(OtherVolumeError):
    """This process backs up an old volume, which a restore has since replaced with a volume of the same name."""

    def __init__(self, archive: Archive) -> None:
        super().__init__(
            f"{archive.url}: volume {archive.volume} was restored under its own name at "
            f"{times.format_time(archive.timelines[archive.timeline].created_at_ms)}, and its backup continues from there. This is the "
            "volume from before, or another volume with that name; stop it, or use another place for it (--to URL). "
            "If the whole system has a backup, run `sixfold backup stop`, then `sixfold backup start` with another place"
        )


class RecordsDeletedError(BackupError):
    """The volume has deleted records that the backup lacks, so the backup cannot continue.

    This happens if the volume was trimmed before its first backup, and the backup has no snapshot.
    """


class BackupService:
    """Copies the durable records of one volume to its backup."""

    def __init__(
        self,
        bus: Bus,
        archive: Archive,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        clock_guard: ClockGuard,
        backup_settings: settings.BackupSettings,
    ) -> None:
        self._bus = bus
        self._registry = registry
        self._clock = clock
        self._clock_guard = clock_guard
        self._archive = archive
        self._settings = backup_settings
        self._node_client = NodeClient(bus, registry=registry, clock=clock, volume=archive.volume)
        self._tail: chain.Tail | None = None
        self._is_same_volume = False
        """Whether a comparison has shown that the backup belongs to this volume."""
        self._is_empty = False
        """Whether neither the volume nor the backup had a record at the last step."""
        self._key_offsets: Offsets | None = None
        """Offsets of the topic `volume.keys` when its keys were last compared with those of the backup."""
        self._compacted_at = -backup_settings.compact_every_s
        self._maintenance = BackupMaintenance(archive, backup_settings.retention_ms)
        self._epoch = self._timeline = self._trimmed_lsn = 0
        """The volume's epoch and the backup's timeline at the last step, and the last LSN that was trimmed."""
        self._last_report = 0, -REPORT_INTERVAL_S
        """Last reported LSN, and when it was reported."""
        self._is_continuous = False
        """Whether this service runs continuously and reports its progress. Nodes keep records for each backup that has
        reported its progress."""
        self._has_moved: Callable[[], bool] = lambda: False
        self._former_urls: Collection[str] = ()
        self._log = structlog.get_logger().bind(volume=archive.volume, store=archive.url)

    async def run(
        self,
        stopping: asyncio.Event,
        ready: Callable[[], None] | None = None,
        has_moved: Callable[[], bool] = lambda: False,
        former_urls: Collection[str] = (),
    ) -> None:
        """Backs up the volume continuously. Raises OtherVolumeError.

        When `stopping` is set, it stores the last records and ends. It also ends when `has_moved` reports that the
        backup's location has changed. `former_urls` has the URLs of earlier locations. The nodes keep records for them
        until this backup has reported its progress.
        """
        self._is_continuous = True
        self._has_moved = has_moved
        self._former_urls = former_urls
        async with self._node_client, self._follow_members():
            if ready is not None:
                ready()
            try:
                while not stopping.is_set() and not has_moved():
                    await self._try_step()
                    await self._pause(stopping)
                if not has_moved():
                    await self._store_last_records()
            finally:
                await self._maintenance.stop()

    def _follow_members(self) -> contextlib.AbstractAsyncContextManager[None]:
        client = self._node_client
        return discovery.follow(self._bus, self._registry, client.volume, self._clock, client.set_membership)

    async def _store_last_records(self) -> None:
        """Stores the records that the writer has announced as durable. Gives up after `STOP_TIMEOUT_S`."""
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                durable_lsn = await status.read_announced_lsn(self._bus, self._registry, self._archive.volume)
                while self._archive.chain.last_lsn < durable_lsn:
                    await self._try_step(STOP_STATUS_TIMEOUT_S)
                    if self._archive.chain.last_lsn < durable_lsn:
                        await self._clock.sleep(topics.BUS_RETRY_S)
        except TimeoutError, BusError:
            self._log.warning(
                "stopping, although the backup may lack the last records; it gets them after the next start",
                action="volume.backup.incomplete",
                last_lsn=self._archive.chain.last_lsn,
            )

    async def _try_step(self, status_timeout_s: float = node_client.STATUS_TIMEOUT_S) -> None:
        try:
            if await self.step(status_timeout_s):
                self._maintenance.start(self._clock_guard.compute_cutoff_ms(self._settings.retention_ms))
        except (
            object_store.StoreError,
            BackupError,
            object_format.ObjectDamagedError,
            BusError,
        ) as error:
            if isinstance(error, OtherVolumeError):
                raise
            self._tail = None  # the next listing shows what was stored in spite of the error
            self._log.warning("backup failed; retrying", action="volume.backup.failed", error=str(error))

    async def _pause(self, stopping: asyncio.Event) -> None:
        interval_s = self._settings.empty_every_s if self._is_empty else self._settings.every_s
        await race(stopping.wait(), self._clock.sleep(interval_s))

    async def run_once(self) -> None:
        """Backs up all records that are durable now, and then stops.

        The storage nodes are not asked to keep later records for this backup. A node returns a record only after the
        writer has told it that the record is durable. So the last records can be left out if no writer runs.
        """
        async with self._node_client, self._follow_members():
            durable_lsn = self._compute_durable_lsn(await self._node_client.fetch_statuses())
            deadline = self._clock.monotonic() + SINGLE_RUN_TIMEOUT_S
            while True:
                await self.step()
                if self._archive.chain.last_lsn >= durable_lsn or self._clock.monotonic() >= deadline:
                    return
                await self._clock.sleep(topics.BUS_RETRY_S)

    def _compute_durable_lsn(self, acks: list[VolumeNodeAcknowledged]) -> int:
        """Returns the LSN up to which a write quorum has all records. `acks` holds the nodes' acknowledgements."""
        epoch = max((ack.epoch for ack in acks), default=0)
        tracker = QuorumTracker(epoch=epoch, membership=self._node_client.membership)
        for ack in acks:
            tracker.on_ack(ack)
        return tracker.durable_lsn

    async def step(self, status_timeout_s: float = node_client.STATUS_TIMEOUT_S) -> bool:
        """Backs up all durable records.

        Returns True if it also merged objects, which it does from time to time.

        Raises StoreError, BackupError, ObjectDamagedError or BusError.
        """
        membership = self._node_client.membership
        requested_at_ms = clocks.now_ms(self._clock)
        acks = await self._filter_current_timeline(await self._node_client.fetch_statuses(status_timeout_s))
        assert self._tail is not None
        self._is_empty = bool(acks) and not any((self._tail.last_lsn, *(ack.complete_lsn for ack in acks)))
        compacted_error: CompactedError | None = None
        for ack in acks:
            if not self._is_same_volume:
                self._is_same_volume = await self._compare(ack, min(self._tail.last_lsn, ack.commit_lsn))
            if not self._is_same_volume:
                continue
            await self._sync_keys(ack.commit_lsn)
            try:
                await self._back_up_from_node(ack.node, ack.commit_lsn)
                break
            except CompactedError as error:
                compacted_error = error
            except node_client.READ_ERRORS:
                continue  # try another node
        else:
            if compacted_error is not None and await self._start_at_snapshot(compacted_error.compacted_lsn):
                return await self.step()
            if compacted_error is not None:
                await self._release_former()  # keeping records cannot close this gap
                raise RecordsDeletedError(
                    f"{self._archive.url}: the backup of volume {self._archive.volume} ends at LSN "
                    f"{self._tail.last_lsn}, but no available node has the next records any more ({compacted_error}). "
                    "The backup can still be restored, but it cannot continue, because it must have every "
                    "record. Start a new backup at another place (--to URL), and store a snapshot there"
                )
        idle_marker = chain.find_latest_idle_marker(acks, membership=membership)
        if self._is_empty and sum(not ack.joining for ack in acks) >= quorum.FOUR_OF_SIX.write:
            idle_marker = chain.IdleMarker(requested_at_ms - 1, 0)  # an empty volume's writer sends timestamps rarely
        if self._is_same_volume and idle_marker is not None:
            await asyncio.to_thread(self._archive.store_idle_marker, idle_marker)
        # After a move, the new place may lack these records, so the nodes must keep them.
        if self._is_same_volume and self._is_continuous and not self._has_moved():
            await self._report_progress(self._tail.last_lsn)
            await self._trim()
        now = self._clock.monotonic()
        if now - self._compacted_at < self._settings.compact_every_s:
            return False
        self._compacted_at = now
        self._key_offsets = None  # a key may have been deleted from the store
        return await self._compact(acks)

    async def _sync_keys(self, commit_lsn: int) -> None:
        """Stores the data keys that the records up to `commit_lsn` need. Publishes those that the topic has lost."""
        archive = self._archive
        partition = key_topic.get_partition(self._archive.volume)
        offsets = (await self._bus.written_offsets([partition]))[partition]
        if offsets == self._key_offsets:
            return
        published = await key_topic.read(self._bus, self._registry, archive.volume)
        is_backup_encrypted = await asyncio.to_thread(keys.is_encrypted, archive)
        if published and is_backup_encrypted not in (None, key_topic.is_encrypted(published)):
            raise OtherVolumeError(
                f"{archive.url} has a backup of another volume named {archive.volume}: only one of them is encrypted. "
                "Use another place for this volume (--to URL), or move the old backup"
            )
        if not commit_lsn and not key_topic.is_encrypted(published) and not is_backup_encrypted:
            return  # an unused volume may still be deleted, and created again with encryption
        await asyncio.to_thread(keys.store, archive, published)
        await keys.restore(archive, archive.volume, self._bus, registry=self._registry, clock=self._clock)
        self._key_offsets = offsets

    async def _compact(self, acks: list[VolumeNodeAcknowledged]) -> bool:
        """Lists the backup's objects again and merges them. Returns False if they cannot be merged now.

        Damaged objects are replaced if one of the nodes that sent `acks` still has their records.
        """
        assert self._tail is not None
        archive = self._archive
        await asyncio.to_thread(archive.refresh)
        if archive.timeline != self._timeline:
            return False  # the next step checks whether this volume is fenced off
        if (last_lsn := max(archive.chain.last_lsn, archive.start_lsn)) < self._tail.last_lsn:
            self._log.error(
                "an object is missing; backing up its records again", action="volume.backup.damaged", after_lsn=last_lsn
            )
            self._tail = None
            return False
        await asyncio.to_thread(archive.compact, retention_ms=self._settings.retention_ms)
        for backup_object in list(archive.unmergeable):
            for ack in acks:
                with contextlib.suppress(*node_client.READ_ERRORS):
                    replies = self._node_client.read_batches(
                        ack.node, backup_object.first_lsn, min(backup_object.last_lsn, ack.commit_lsn)
                    )
                    batches = [chain.from_redo_batch(batch) async for reply in replies for batch in reply]
                    if await asyncio.to_thread(archive.repair, backup_object, batches):
                        break
        return True

    async def _filter_current_timeline(self, acks: list[VolumeNodeAcknowledged]) -> list[VolumeNodeAcknowledged]:
        """Returns the acknowledgements of storage nodes in `acks`, except those from before the volume's last restore.

        Also reads again where the backup ends, if that may have changed. Raises FencedError if all nodes still belong
        to the old volume that the restore replaced.
        """
        archive = self._archive
        epoch = max((ack.epoch for ack in acks), default=self._epoch)
        if self._tail is None or epoch != self._epoch or archive.timeline != self._timeline:
            await asyncio.to_thread(archive.refresh)
            self._tail = await asyncio.to_thread(archive.read_tail)
            self._is_same_volume = self._is_same_volume and archive.timeline == self._timeline
            self._epoch = epoch
            self._timeline = archive.timeline
        if 0 < epoch < archive.first_epoch:
            raise FencedError(archive)
        return [ack for ack in acks if ack.epoch >= archive.first_epoch]

    async def _start_at_snapshot(self, compacted_lsn: int) -> bool:
        """Lets an empty backup start at a snapshot, because the storage nodes have deleted the first records.

        `compacted_lsn` is the last deleted LSN. The oldest snapshot after that LSN is used. Returns False if there is
        no such snapshot, or if the backup already has records.
        """
        archive = self._archive
        if self._tail != chain.Tail():
            return False
        await asyncio.to_thread(archive.refresh)
        candidates = [
            snapshot
            for snapshot in await asyncio.to_thread(snapshots.list_snapshots, archive)
            if snapshot.first_lsn > compacted_lsn
        ]
        if not candidates or archive.stored:
            return False
        await asyncio.to_thread(archive.mark_log_start, candidates[0].first_lsn - 1, self._settings.retention_ms)
        self._tail = chain.Tail(candidates[0].first_lsn - 1, candidates[0].backlink_epoch)
        return True

    async def _trim(self) -> None:
        """Allows the storage nodes to delete the records that are older than the backup's oldest snapshot."""
        number, lsn = self._maintenance.trimmable
        if number == self._timeline and lsn > self._trimmed_lsn:
            await trim(self._bus, self._archive.volume, lsn, clock=self._clock)
            self._trimmed_lsn = lsn

    async def _report_progress(self, last_lsn: int) -> None:
        """Reports up to which LSN the backup has all records, so that the nodes can delete older ones."""
        now = self._clock.monotonic()
        if last_lsn == self._last_report[0] and now - self._last_report[1] < REPORT_INTERVAL_S:
            return
        await report_progress(self._bus, self._archive.volume, self._archive.url, last_lsn, clock=self._clock)
        await self._release_former()
        self._last_report = last_lsn, now

    async def _release_former(self) -> None:
        """Tells the nodes to keep no more records for the backup's earlier locations."""
        for url in self._former_urls:
            await report_progress(self._bus, self._archive.volume, url, topics.ABANDONED_LSN, clock=self._clock)
        self._former_urls = ()

    async def _compare(self, ack: VolumeNodeAcknowledged, lsn: int) -> bool:
        """Returns whether the backup and a storage node have the same record at `lsn`.

        `ack` is an acknowledgement from that node. Raises OtherVolumeError if the records differ. Returns False if
        they cannot be compared now.
        """
        assert self._tail is not None
        if not lsn:
            return not self._tail.last_lsn
        is_same: bool | None = None
        try:
            async for node_batches in self._node_client.read_batches(ack.node, lsn, lsn):
                stored_batch = await asyncio.to_thread(self._archive.read_batch, lsn)
                is_same = stored_batch.matches(node_batches[0])
                break
        except CompactedError:
            # The node may have deleted what the backup has. The next record, if there is one, shows whether it
            # continues the backup.
            if lsn == self._tail.last_lsn:
                is_same = ack.consistent_lsn != lsn or ack.consistent_epoch == self._tail.origin_epoch
        except node_client.READ_ERRORS:
            return False
        if is_same is False:
            raise OtherVolumeError(
                f"{self._archive.url} has a backup of another volume named {self._archive.volume}: the "
                f"records at LSN {lsn} differ. Use another place for this volume (--to URL), or move the old "
                "backup"
            )
        return bool(is_same)

    async def _back_up_from_node(self, node: str, commit_lsn: int) -> None:
        assert self._tail is not None
        pending_batches: list[chain.BackupBatch] = []
        size = 0
        first_lsn = self._tail.last_lsn + 1
        async for node_batches in self._node_client.read_batches(node, first_lsn, commit_lsn):
            for batch in self._select_next_batches(node_batches, pending_batches, commit_lsn):
                pending_batches.append(batch)
                size += sum(map(len, batch.payloads))
            if size >= OBJECT_BYTES_MAX:
                await self._upload(pending_batches)
                pending_batches = []
                size = 0
        await self._upload(pending_batches)

    def _select_next_batches(
        self, node_batches: list[VolumeRedoBatch], pending_batches: list[chain.BackupBatch], commit_lsn: int
    ) -> list[chain.BackupBatch]:
        tail = self._tail
        assert tail is not None
        if pending_batches:
            last = pending_batches[-1]
            tail = chain.Tail(last.last_lsn, last.origin_epoch, last.committed_at_ms)
        try:
            return list(tail.select_next_batches(node_batches, commit_lsn))
        except chain.HistoryError as error:
            raise OtherVolumeError(
                f"{self._archive.url}: cannot continue the backup of volume {self._archive.volume}: {error}. "
                "Move the old backup, or use another place for this volume (--to URL)"
            ) from error

    async def _upload(self, batches: list[chain.BackupBatch]) -> None:
        if batches:
            await asyncio.to_thread(self._archive.add, batches)
            last = batches[-1]
            self._tail = chain.Tail(last.last_lsn, last.origin_epoch, last.committed_at_ms)
            self._log.debug("backed up", action="volume.backup.uploaded", last_lsn=last.last_lsn)


async def report_progress(bus: Bus, volume: str, url: str, last_lsn: int, *, clock: clocks.Clock) -> None:
    """Tells the volume's writers that the backup at `url` does not need the records up to `last_lsn` any more."""
    event = VolumeBackupAdvanced(volume=volume, backup=url, last_lsn=last_lsn)
    topic = placement.topics(volume).retention
    record = publisher.create_record(event, source=f"/volumes/{volume}/backup", clock=clock, partition=0, topic=topic)
    await bus.publish([record])


def create_service(process: Process, archive: Archive, backup_settings: settings.BackupSettings) -> BackupService:
    """Creates the service that keeps the backup `archive` up to date."""
    return BackupService(
        process.require_bus(),
        archive,
        registry=process.registry,
        clock=process.clock,
        clock_guard=process.clock_guard,
        backup_settings=backup_settings,
    )
