"""The service `volume.backup`: copies a volume's records to its backup and merges the backup's objects.

All state is in the object store. After a crash, the service lists the objects and continues after the last record. Two
services for one backup do no harm.

A thread does the slow work: re-encryption under the current data key, and deletion of old records. That thread keeps
its own list of the objects, as a second process would.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Collection, Iterator

import structlog

from sixfold import clock as clocks
from sixfold import errors, publisher
from sixfold.bus.base import Bus, BusError
from sixfold.files import object_store
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeBackupAdvanced, VolumeNodeAcknowledged, VolumeRedoBatch
from sixfold_functions.volume import discovery, node_client, settings, topics
from sixfold_functions.volume.backup import archive, chain, object_format, retention, snapshots
from sixfold_functions.volume.backup.chain import Piece
from sixfold_functions.volume.encryption.file_cipher import DataKey
from sixfold_functions.volume.encryption.keyring import KeyMissingError
from sixfold_functions.volume.node_client import CompactedError, NodeClient
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.writer.retention import trim

TELL_S = 30.0
"""Interval at which the backup's progress is reported on the bus. New progress is reported at once."""
ONCE_S = 5.0
"""How long a single backup waits for the nodes to learn what is durable. With a running writer this takes a tenth of a
second."""


# Re-encryption does not change an object's name, because the name does not contain the key. The new bytes are checked
# before they replace the old ones. A crash leaves either the old or the new object.


def stale_pieces(kept: archive.Archive, *, but: Collection[Piece] = ()) -> Iterator[Piece]:
    """Yields the objects of a backup that are not encrypted with the backup's current data key.

    `kept` is the backup. `but` lists objects to skip. Raises StoreError.
    """
    current = kept.keyring.current
    for piece in sorted(kept.stored | {each.stored for each in kept.pieces}):
        if current is None or piece in but:
            continue
        try:
            envelope = kept.head(piece).envelope
        except object_store.ObjectMissingError:
            continue  # merged or deleted in the meantime
        except object_format.ObjectDamagedError:
            yield piece
            continue
        if envelope is None or envelope.data_key != current.blob:
            yield piece


def rewrite(kept: archive.Archive, piece: Piece) -> None:
    """Re-encrypts the backup object `piece` under the backup's current data key. Does nothing if the object is gone.

    Raises StoreError, ObjectDamagedError or KeyMissingError. After the last two errors, the object is unchanged.
    """
    where = f"{kept.url}: object {kept.volume}/{piece.name}"
    try:
        data = kept.store.read(piece.name)
    except object_store.ObjectMissingError:
        return
    writing = object_format.Writing(kept.volume, kept.keyring)
    for batch in object_format.batches_of(data, where, piece=piece, volume=kept.volume, keyring=kept.keyring):
        writing.add(batch)
    _, written = writing.done()
    for _ in object_format.batches_of(written, where, piece=piece, volume=kept.volume, keyring=kept.keyring):
        pass
    kept.store.replace(piece.name, written)


class BackupMaintenance:
    """Re-encrypts the objects of one backup and deletes its expired records, in a background thread."""

    def __init__(self, kept: archive.Archive, retention_ms: int = settings.BackupSettings().retention_ms) -> None:
        self._source = kept
        self._kept = archive.Archive(kept.whole_store, kept.volume)
        self._renewed: set[Piece] = set()
        """Objects known to be encrypted under the current data key."""
        self._renewed_snapshots: set[snapshots.Snapshot] = set()
        self._key: DataKey | None = None
        self._stopped = threading.Event()
        self._pruner = retention.Pruner(self._kept, retention_ms, self._stopped.is_set)
        self.trimmable = 0, 0
        """A timeline, and the LSN up to which storage nodes may delete its log: a verified snapshot covers it."""
        self._working: asyncio.Task[None] | None = None
        self._log = structlog.get_logger().bind(volume=kept.volume, store=kept.url)

    def begin(self, now_ms: int) -> None:
        """Starts a thread that deletes expired records from the backup and re-encrypts it, unless one is running."""
        if self._working is None or self._working.done():
            self._working = asyncio.create_task(asyncio.to_thread(self._work, now_ms))

    async def stop(self) -> None:
        """Stops the background thread after the backup object that it is working on.

        The next run re-encrypts the remaining objects.
        """
        self._stopped.set()
        if self._working is not None:
            await self._working

    def _work(self, now_ms: int) -> None:
        self._kept.keyring = self._source.keyring
        try:
            if any(name.startswith((snapshots.MANIFESTS, snapshots.PARTS)) for name in self._source.others):
                lsn = self._pruner.prune(now_ms)
                self.trimmable = self._kept.timeline, lsn
        except errors.SixfoldError as error:
            self._log.warning("cannot delete old log; retrying later", action="volume.pruning.failed", error=str(error))
        try:
            self.work()
        except errors.SixfoldError as error:
            self._log.warning(
                "re-encryption failed; retrying later", action="volume.reencryption.failed", error=str(error)
            )

    def work(self) -> None:
        """Re-encrypts the backup objects that still use an old data key, if that was requested. Raises StoreError."""
        kept = self._kept
        if kept.keyring.current is None or not kept.keyring.reencrypt:
            return
        if self._key is not kept.keyring.current:
            self._key, self._renewed, self._renewed_snapshots = kept.keyring.current, set(), set()
            return  # wait until the next run: by then all readers have loaded the new key
        kept.refresh()
        stale = list(stale_pieces(kept, but=self._renewed))
        self._renewed = set(kept.stored) - set(stale)
        for piece in stale:
            if self._stopped.is_set():
                return
            try:
                rewrite(kept, piece)
            except (object_format.ObjectDamagedError, KeyMissingError) as error:
                self._log.warning("cannot re-encrypt an object", action="volume.reencryption.failed", error=str(error))
        for snapshot in snapshots.catalog(kept).snapshots:
            if snapshot not in self._renewed_snapshots:
                if any(self._stopped.is_set() for _ in snapshots.reencrypt(kept, snapshot)):
                    return
                self._renewed_snapshots.add(snapshot)


class OtherVolumeError(archive.BackupError):
    """The backup has records of another volume with the same name."""


class FencedError(OtherVolumeError):
    """This process backs up an old volume, which a restore has since replaced with a volume of the same name."""

    def __init__(self, kept: archive.Archive) -> None:
        super().__init__(
            f"{kept.url}: volume {kept.volume} was restored under its own name at "
            f"{clocks.text(kept.timelines[kept.timeline].made_ms)}, and its backup continues from there. This is the "
            "volume from before, or another volume with that name; stop it, or use another place for it (--to URL)"
        )


class OvertakenError(archive.BackupError):
    """The volume has deleted records that the backup lacks, so the backup cannot continue.

    This happens if the volume was trimmed before its first backup, and the backup has no snapshot.
    """


class BackupService:
    """Copies the durable records of one volume to its backup."""

    def __init__(
        self,
        bus: Bus,
        kept: archive.Archive,
        *,
        registry: TypeRegistry,
        clock: clocks.Clock,
        chosen: settings.BackupSettings,
    ) -> None:
        self._bus = bus
        self._clock = clock
        self._archive = kept
        self._settings = chosen
        self._reader = NodeClient(bus, registry=registry, clock=clock, volume=kept.volume)
        self._members = discovery.Listener(
            bus, registry=registry, clock=clock, volume=kept.volume, use=self._reader.use
        )
        self._source = node_client.Source(self._reader, registry)
        self._tail: chain.Tail | None = None
        self._is_same_volume = False
        """Whether a comparison has shown that the backup belongs to this volume."""
        self._empty = False
        """Whether neither the volume nor the backup had a record at the last step."""
        self._compacted_at = -chosen.compact_every_s
        self._keeper = BackupMaintenance(kept, chosen.retention_ms)
        self._epoch = self._timeline = self._trimmed_lsn = 0
        """The volume's epoch and the backup's timeline at the last step, and the last LSN that was trimmed."""
        self._told = 0, -TELL_S
        """Last reported LSN, and when it was reported."""
        self._is_continuous = False
        """Whether this service runs continuously and reports its progress. Nodes keep records for each backup that has
        reported its progress."""
        self._moved: Callable[[], bool] = lambda: False
        self._former: Collection[str] = ()
        self._log = structlog.get_logger().bind(volume=kept.volume, store=kept.url)

    async def run(
        self,
        stopping: asyncio.Event,
        ready: Callable[[], None] | None = None,
        moved: Callable[[], bool] = lambda: False,
        former: Collection[str] = (),
    ) -> None:
        """Backs up the volume continuously. Raises OtherVolumeError.

        Ends when `stopping` is set, or when `moved` reports that the backup's location has changed. `former` has the
        URLs of earlier locations. The nodes keep records for them until this backup has reported its progress.
        """
        self._is_continuous, self._moved, self._former = True, moved, former
        async with self._reader, self._members:
            if ready is not None:
                ready()
            try:
                while not stopping.is_set() and not moved():
                    await self._try()
                    await self._pause(stopping)
            finally:
                await self._keeper.stop()

    async def _try(self) -> None:
        try:
            if await self.step():
                self._keeper.begin(clocks.now_ms(self._clock))
        except (
            object_store.StoreError,
            archive.BackupError,
            object_format.ObjectDamagedError,
            KeyMissingError,
            BusError,
        ) as error:
            if isinstance(error, OtherVolumeError):
                raise
            self._tail = None  # the next listing shows what was stored in spite of the error
            self._log.warning("backup failed; retrying", action="volume.backup.failed", error=str(error))

    async def _pause(self, stopping: asyncio.Event) -> None:
        waiting = [
            asyncio.create_task(stopping.wait()),
            asyncio.create_task(
                self._clock.sleep(self._settings.empty_every_s if self._empty else self._settings.every_s)
            ),
        ]
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)

    async def once(self) -> None:
        """Backs up all records that are durable now, and then stops.

        The storage nodes are not asked to keep later records for this backup. A node returns a record only after the
        writer has told it that the record is durable. So the last records can be left out if no writer runs.
        """
        async with self._reader, self._members:
            durable_lsn = self._durable_lsn(await self._source.words())
            deadline = self._clock.monotonic() + ONCE_S
            while True:
                await self.step()
                if self._archive.chain.last_lsn >= durable_lsn or self._clock.monotonic() >= deadline:
                    return
                await self._clock.sleep(topics.BUS_RETRY_S)

    def _durable_lsn(self, words: list[VolumeNodeAcknowledged]) -> int:
        """Returns the LSN up to which a write quorum has all records. `words` holds the nodes' acknowledgements."""
        epoch = max((word.epoch for word in words), default=0)
        counted = QuorumTracker(epoch=epoch, membership=self._members.membership)
        for word in words:
            counted.on_ack(word)
        return counted.durable_lsn

    async def step(self) -> bool:
        """Backs up all durable records.

        Returns True if it also merged objects, which it does from time to time.

        Raises StoreError, BackupError, ObjectDamagedError, KeyMissingError or BusError.
        """
        membership, asked_ms = self._members.membership, clocks.now_ms(self._clock)
        words = await self._of_this_timeline(await self._source.words())
        assert self._tail is not None
        self._empty = bool(words) and not any((self._tail.last_lsn, *(word.complete_lsn for word in words)))
        gone: CompactedError | None = None
        for word in words:
            if not self._is_same_volume:
                self._is_same_volume = await self._compare(word, min(self._tail.last_lsn, word.commit_lsn))
            if not self._is_same_volume:
                continue
            try:
                await self._take(word.copy, word.commit_lsn)
                break
            except CompactedError as error:
                gone = error
            except node_client.Unreadable:
                continue  # try another node
        else:
            if gone is not None and await self._begin_at_snapshot(gone.compacted_lsn):
                return await self.step()
            if gone is not None:
                await self._release_former()  # keeping records cannot close this gap
                raise OvertakenError(
                    f"{self._archive.url}: the backup of volume {self._archive.volume} ends at LSN "
                    f"{self._tail.last_lsn}, but no available copy has the next records any more ({gone}). "
                    "The backup can still be restored, but it cannot continue, because it must have every "
                    "record. Start a new backup at another place (--to URL), and store a snapshot there"
                )
        quiet = chain.promise(words, membership=membership)
        if self._empty and sum(not word.joining for word in words) >= quorum.FOUR_OF_SIX.write:
            quiet = chain.Quiet(asked_ms - 1, 0)  # an empty volume's writer sends timestamps rarely
        if self._is_same_volume and quiet is not None:
            await asyncio.to_thread(self._archive.note, quiet)
        # After a move, the new place may lack these records, so the nodes must keep them.
        if self._is_same_volume and self._is_continuous and not self._moved():
            await self._tell(self._tail.last_lsn)
            await self._trim()
        now = self._clock.monotonic()
        if now - self._compacted_at < self._settings.compact_every_s:
            return False
        self._compacted_at = now
        return await self._compact(words)

    async def _compact(self, words: list[VolumeNodeAcknowledged]) -> bool:
        """Lists the backup's objects again and merges them. Returns False if they cannot be merged now.

        Damaged objects are replaced if one of the nodes that sent `words` still has their records.
        """
        assert self._tail is not None
        kept = self._archive
        await asyncio.to_thread(kept.refresh)
        if kept.timeline != self._timeline:
            return False  # the next step checks whether this volume is fenced off
        if (last_lsn := max(kept.chain.last_lsn, kept.start_lsn)) < self._tail.last_lsn:
            self._log.error(
                "an object is missing; backing up its records again", action="volume.backup.damaged", after_lsn=last_lsn
            )
            self._tail = None
            return False
        await asyncio.to_thread(kept.compact, retention_ms=self._settings.retention_ms)
        for piece in list(kept.unmergeable):
            for word in words:
                with contextlib.suppress(*node_client.Unreadable):
                    found = self._source.batches(word.copy, piece.first_lsn, min(piece.last_lsn, word.commit_lsn))
                    batches = [chain.of_redo(batch) async for reply in found for batch in reply]
                    if await asyncio.to_thread(kept.repair, piece, batches):
                        break
        return True

    async def _of_this_timeline(self, words: list[VolumeNodeAcknowledged]) -> list[VolumeNodeAcknowledged]:
        """Returns the acknowledgements of storage nodes in `words`, except those from before the volume's last restore.

        Also reads again where the backup ends, if that may have changed. Raises FencedError if all nodes still belong
        to the old volume that the restore replaced.
        """
        kept, epoch = self._archive, max((word.epoch for word in words), default=self._epoch)
        if self._tail is None or epoch != self._epoch or kept.timeline != self._timeline:
            await asyncio.to_thread(kept.refresh)
            self._tail = await asyncio.to_thread(kept.tail)
            self._is_same_volume = self._is_same_volume and kept.timeline == self._timeline
            self._epoch, self._timeline = epoch, kept.timeline
        if 0 < epoch < kept.first_epoch:
            raise FencedError(kept)
        return [word for word in words if word.epoch >= kept.first_epoch]

    async def _begin_at_snapshot(self, compacted_lsn: int) -> bool:
        """Lets an empty backup start at a snapshot, because the storage nodes have deleted the first records.

        `compacted_lsn` is the last deleted LSN. The oldest snapshot after that LSN is used. Returns False if there is
        no such snapshot, or if the backup already has records.
        """
        kept = self._archive
        if self._tail != chain.Tail():
            return False
        await asyncio.to_thread(kept.refresh)
        fitting = [each for each in await asyncio.to_thread(snapshots.listed, kept) if each.first_lsn > compacted_lsn]
        if not fitting or kept.stored:
            return False
        await asyncio.to_thread(kept.begin_after, fitting[0].first_lsn - 1, self._settings.retention_ms)
        self._tail = chain.Tail(fitting[0].first_lsn - 1, fitting[0].backlink_epoch)
        return True

    async def _trim(self) -> None:
        """Allows the storage nodes to delete the records that are older than the backup's oldest snapshot."""
        number, lsn = self._keeper.trimmable
        if number == self._timeline and lsn > self._trimmed_lsn:
            await trim(self._bus, self._archive.volume, lsn, clock=self._clock)
            self._trimmed_lsn = lsn

    async def _tell(self, last_lsn: int) -> None:
        """Reports up to which LSN the backup has all records, so that the nodes can delete older ones."""
        now = self._clock.monotonic()
        if last_lsn == self._told[0] and now - self._told[1] < TELL_S:
            return
        await report(self._bus, self._archive.volume, self._archive.url, last_lsn, clock=self._clock)
        await self._release_former()
        self._told = last_lsn, now

    async def _release_former(self) -> None:
        """Tells the nodes to keep no more records for the backup's earlier locations."""
        for url in self._former:
            await report(self._bus, self._archive.volume, url, topics.ABANDONED_LSN, clock=self._clock)
        self._former = ()

    async def _compare(self, word: VolumeNodeAcknowledged, lsn: int) -> bool:
        """Returns whether the backup and a storage node have the same record at `lsn`.

        `word` is an acknowledgement from that node. Raises OtherVolumeError if the records differ. Returns False if
        they cannot be compared now.
        """
        assert self._tail is not None
        if not lsn:
            return not self._tail.last_lsn
        same: bool | None = None
        try:
            async for found in self._source.batches(word.copy, lsn, lsn):
                same = await self._is_the_same(found[0], lsn)
                break
        except CompactedError:
            # The node may have deleted what the backup has. The next record, if there is one, shows whether it
            # continues the backup.
            if lsn == self._tail.last_lsn:
                same = word.consistent_lsn != lsn or word.consistent_epoch == self._tail.origin_epoch
        except node_client.Unreadable:
            return False
        if same is False:
            raise OtherVolumeError(
                f"{self._archive.url} has a backup of another volume named {self._archive.volume}: the "
                f"records at LSN {lsn} differ. Use another place for this volume (--to URL), or move the old "
                "backup"
            )
        return bool(same)

    async def _is_the_same(self, found: VolumeRedoBatch, lsn: int) -> bool:
        """Returns whether a storage node and the backup have the same batch at `lsn`. `found` is the node's batch."""
        kept = await asyncio.to_thread(self._archive.batch, lsn)
        its = (kept.first_lsn, kept.origin_epoch, kept.committed_at_ms, kept.payloads)
        return its == (found.first_lsn, found.origin_epoch, found.committed_at_ms, found.payloads)

    async def _take(self, copy: str, commit_lsn: int) -> None:
        assert self._tail is not None
        gathered: list[chain.Batch] = []
        size = 0
        first_lsn = self._tail.last_lsn + 1
        async for found in self._source.batches(copy, first_lsn, commit_lsn):
            for batch in self._taken(found, gathered, commit_lsn):
                gathered.append(batch)
                size += sum(map(len, batch.payloads))
            if size >= archive.TAKEN_BYTES_MAX:
                await self._keep(gathered)
                gathered, size = [], 0
        await self._keep(gathered)

    def _taken(self, found: list[VolumeRedoBatch], gathered: list[chain.Batch], commit_lsn: int) -> list[chain.Batch]:
        tail = self._tail
        assert tail is not None
        if gathered:
            last = gathered[-1]
            tail = chain.Tail(last.last_lsn, last.origin_epoch, last.committed_at_ms)
        try:
            return list(tail.taken(found, commit_lsn))
        except chain.HistoryError as error:
            raise OtherVolumeError(
                f"{self._archive.url}: cannot continue the backup of volume {self._archive.volume}: {error}. "
                "Move the old backup, or use another place for this volume (--to URL)"
            ) from error

    async def _keep(self, batches: list[chain.Batch]) -> None:
        if batches:
            await asyncio.to_thread(self._archive.add, batches)
            last = batches[-1]
            self._tail = chain.Tail(last.last_lsn, last.origin_epoch, last.committed_at_ms)
            self._log.debug("backed up", action="volume.backup.taken", last_lsn=last.last_lsn)


async def report(bus: Bus, volume: str, url: str, last_lsn: int, *, clock: clocks.Clock) -> None:
    """Tells the volume's writers that the backup at `url` does not need the records up to `last_lsn` any more."""
    event = VolumeBackupAdvanced(volume=volume, backup=url, last_lsn=last_lsn)
    topic = placement.topics(volume).retention
    record = publisher.record_of(event, source=f"/volumes/{volume}/backup", clock=clock, partition=0, topic=topic)
    await bus.publish([record])


def service_of(process: Process, kept: archive.Archive, chosen: settings.BackupSettings) -> BackupService:
    """Creates the service that keeps the backup `kept` up to date."""
    return BackupService(process.require_bus(), kept, registry=process.registry, clock=process.clock, chosen=chosen)
