"""The service `backup`: stores a restore point for every second in which something changed.

A generation is a full copy and the changes after it. Each day a new one is prepared in the background, while the old
one continues. Retention deletes whole generations. After any error, the service recovers its position from the store
and the journal, as it does after a crash.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import hashlib
import itertools
from collections.abc import Callable, Collection
from typing import NamedTuple

import msgspec
import structlog

from sixfold import errors, topics
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.process import Process
from sixfold_functions.backup import archive, journal, settings, volumes
from sixfold_functions.backup.archive import Archive, RestorePoint, StoredPoint
from sixfold_functions.backup.errors import BackupError, DamagedError, OtherWriterError
from sixfold_functions.backup.recorder import Cut, DivergedError, Recorder
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.shared.root_key.vault import Vault, open_vault
from sixfold_functions.shared.stores.object_store import Store
from sixfold_functions.shared.zones import home_files, zone_client
from sixfold_functions.volume import client as volume_client

DAY_MS = 24 * 3_600_000
GENERATION_MS = DAY_MS
SHORT_PAUSE_MS = 60_000
"""After a longer pause, the backup checks whether compaction may have removed tombstones meanwhile."""
HOUSEKEEPING_MS = 600_000
"""Interval at which the retention is applied, and a failed new generation is tried again."""
DELAY_S = 0.15
"""A point is made this long after each full second, so that volumes have time to announce their durable LSNs."""
RETRY_S = 3.0
RETRY_S_MAX = 300.0
"""The wait doubles up to this time while attempts fail after they have uploaded data."""
LAST_POINT_S = 3.0
"""Time limit for the last restore point when the service stops."""
_PENDING_POINTS_MAX = 3600
_LISTING_EVERY_POINTS = 100
_log = structlog.get_logger()


class _PendingPoint(NamedTuple):
    """A restore point that is stored but not usable yet, because the volumes' separate backups have not reached it."""

    at_ms: int
    cut_ms: int
    volume_lsns: dict[str, int]


class BackupWriter:
    """Adds restore points to a backup.

    Its methods raise SixfoldError and OSError. After an error, close the writer and create a new one.
    """

    def __init__(
        self, process: Process, vault: Vault, backup_archive: Archive, backup_settings: settings.SystemBackupSettings
    ) -> None:
        self.archive = backup_archive
        self.newest: StoredPoint | None = None
        self.earliest_ms = 0
        self.warning = ""
        self._process = process
        self._vault = vault
        self._settings = backup_settings
        self._recorder: Recorder | None = None
        self._next: Recorder | None = None
        """The next generation, while its full copy is made."""
        self._is_next_ready = False
        self._housekeeping: asyncio.Task[None] | None = None
        self._housekeeping_ms = 0
        self._first = 1
        self._damaged_sequence = 0
        """The newest point at the start, if it was damaged. It stays in the store."""
        self._deleted_before = 0
        self._root_file = b""

    async def open(self) -> None:
        """Finds the newest restore point in the backup, and checks that this system wrote it."""
        data_dir = self._process.data_dir
        sequence = await asyncio.to_thread(archive.find_newest_sequence, self.archive.store)
        await asyncio.to_thread(settings.check_store_exists, data_dir, self._settings, sequence)
        cursor = None
        if sequence:
            try:
                self.newest = await asyncio.to_thread(self.archive.read_point, sequence)
            except DamagedError as error:
                await asyncio.to_thread(self._skip_damaged, sequence, error)
                return
            self._first = self.newest.point.first
            cursor = await asyncio.to_thread(journal.resume, data_dir, self.newest.digest)
            if cursor is None and sequence > self._settings.takes_over_after:
                await asyncio.to_thread(journal.check, data_dir)
                raise OtherWriterError(self._settings.url)
        if self.newest is None or cursor is None:
            await asyncio.to_thread(journal.replace, data_dir, None)
        else:
            self._recorder = Recorder(self._process, self._vault, self.archive, self.newest.point.generation, cursor)

    def _skip_damaged(self, sequence: int, error: DamagedError) -> None:
        """Prepares a full copy after the damaged newest point `sequence`. Raises `error` if another system wrote it."""
        data_dir = self._process.data_dir
        readable = self.archive.find_readable_point(sequence - 1)
        if readable is None and not self.archive.has_root(root_key.get_file_path(data_dir).read_bytes()):
            raise error
        if sequence <= self._settings.takes_over_after:
            journal.replace(data_dir, None)
        elif not journal.truncate_after(data_dir, sequence):
            raise error
        _log.error(
            "the newest restore point is damaged; starting a full backup", action="backup.damaged", error=str(error)
        )
        self.newest = readable
        self._damaged_sequence = sequence
        self._first = sequence + 1 if readable is None else readable.point.first

    async def close(self) -> None:
        """Ends all work in the background."""
        for recorder in (self._recorder, self._next):
            if recorder is not None:
                recorder.abandoned = True
        if self._housekeeping is not None:
            await cancel_and_wait(self._housekeeping)

    async def discard(self) -> bool:
        """Deletes uploads that no restore point names. Call it after `close`. Returns whether there were any."""
        return any([await recorder.discard() for recorder in (self._recorder, self._next) if recorder is not None])

    async def step(self) -> RestorePoint | None:
        """Stores and returns a new restore point with all changes since the last one; None if none was needed."""
        now_ms = clocks.now_ms(self._process.clock)
        if self.newest is not None:  # packs must not go into the empty mount point of a file system
            await asyncio.to_thread(self.archive.require_point, self.newest.point.sequence)
        if self._recorder is None or self.newest is None or await self._may_miss_tombstones(self.newest.point, now_ms):
            await self._start_generation()
        elif self._is_next_ready:
            self._recorder, self._next, self._is_next_ready = self._next, None, False
        assert self._recorder is not None
        try:
            cut = await self._recorder.collect()
        except DivergedError as error:
            _log.warning(str(error), action="backup.diverged")
            await self._start_generation()
            cut = await self._recorder.collect()
        if not self._recorder.has_changes and self._is_recent(cut):
            home_files.confirm_backup(self._process.data_dir, self._process.clock, cut.scanned_s)
            return None
        before = self.newest
        self.newest = await asyncio.to_thread(self._store, self._recorder, cut)
        home_files.confirm_backup(self._process.data_dir, self._process.clock, cut.scanned_s)
        has_expired = before is not None and before.point.first != self.newest.point.first
        if has_expired or abs(now_ms - self._housekeeping_ms) >= HOUSEKEEPING_MS:
            self._start_housekeeping(self.newest.point, now_ms)
        return self.newest.point

    @property
    def foreign_topics(self) -> list[str]:
        """The topics of other programs that the backup skips."""
        return [] if self._recorder is None else self._recorder.foreign_topics

    async def _may_miss_tombstones(self, point: RestorePoint, now_ms: int) -> bool:
        """Whether `point` is older than half of the time for which Sixfold's topics keep tombstones.

        That time is a day, unless the cluster has its own value. One compacted topic stands for all.
        """
        pause_ms = abs(now_ms - point.cut_ms)
        if pause_ms <= SHORT_PAUSE_MS:
            return False
        descriptions = await self._process.require_bus().describe_topics([topics.REPORTS.name])
        lifetimes_ms = [int(topic.settings.get("delete.retention.ms", DAY_MS)) for topic in descriptions.values()]
        return pause_ms > min([DAY_MS, *lifetimes_ms]) // 2

    def _is_recent(self, cut: Cut) -> bool:
        if self.newest is None or cut.root_file != self._root_file:
            return False
        point = self.newest.point
        return point.volume_lsns == cut.volume_lsns and cut.at_ms - point.at_ms < archive.IDLE_MS

    def _new_recorder(self) -> Recorder:
        # The retention deletes packs by the order of these names, so they must ascend even if the clock goes back.
        last_ms = 0 if self.newest is None else _parse_generation_ms(self.newest.point.generation)
        started_at_ms = max(clocks.now_ms(self._process.clock), last_ms + 1)
        generation = f"{started_at_ms:015d}-{self.archive.entropy(4).hex()}"
        return Recorder(self._process, self._vault, self.archive, generation, journal.Cursor({}, {}))

    async def _start_generation(self) -> None:
        await self.close()
        self._recorder = self._new_recorder()
        self._next = None
        self._is_next_ready = False
        await self._recorder.collect()  # the full copy is slow; the point uses the next, short `collect`

    def _store(self, recorder: Recorder, cut: Cut) -> StoredPoint:
        data_dir = self._process.data_dir
        home_files.require_lease(data_dir, self._process.clock)
        collected = recorder.pop_changes()
        last = None if self.newest is None else self.newest.point
        sequence = max(0 if last is None else last.sequence, self._damaged_sequence) + 1
        point = RestorePoint(
            sequence=sequence,
            previous=b"" if self.newest is None else self.newest.digest,
            base=last.base if last is not None and last.generation == recorder.generation else sequence,
            first=self._first,
            retention_days=self._settings.retention_days,
            generation=recorder.generation,
            at_ms=max(cut.at_ms, 0 if last is None else last.at_ms),
            cut_ms=cut.cut_ms,
            bus=self._process.bus_url.partition(":")[0],
            root=archive.compute_root_name(cut.root_file),
            domain_keys=cut.domain_keys,
            volume_lsns=cut.volume_lsns,
            packs=collected.packs,
            changes=collected.changes,
        )
        data = self.archive.encode(point)
        entry = journal.JournalEntry(
            hashlib.sha256(data).digest(), point.base == sequence, collected.positions, collected.stamps, sequence
        )
        journal.append(data_dir, entry)
        if cut.root_file != self._root_file or entry.is_base:
            self.archive.add_root(cut.root_file)
        recorder.unused_packs.clear()  # the point may be stored in spite of an error
        if not self.archive.add_point(sequence, data):
            raise OtherWriterError(self._settings.url)
        if last is not None:
            self.archive.require_point(last.sequence)
        if self._settings.takes_over_after or not self._settings.has_points:
            self._settings = msgspec.structs.replace(self._settings, takes_over_after=0, has_points=True)
            settings.write(data_dir, self._settings)
        if cut.root_file != self._root_file:
            self.archive.delete_other_roots(cut.root_file)
            self._root_file = cut.root_file
        if entry.is_base:
            journal.replace(data_dir, entry)
        if sequence == self._first:
            self.earliest_ms = point.at_ms
        return StoredPoint(msgspec.structs.replace(point, changes=[]), entry.digest)

    def _start_housekeeping(self, newest: RestorePoint, now_ms: int) -> None:
        if self._housekeeping is None or self._housekeeping.done():
            self._housekeeping_ms = now_ms
            self._housekeeping = asyncio.create_task(self._run_housekeeping(newest, now_ms))

    def _apply_retention(self, newest: RestorePoint, cutoff_ms: int) -> None:
        self._first = self.archive.find_oldest_needed_base(newest, cutoff_ms)
        # Objects are deleted only after a stored point has said that they are not needed.
        if self._first == newest.first != self._deleted_before:
            first = self.archive.read_point(newest.first).point
            self.earliest_ms = first.at_ms
            self.archive.delete_before(first)
            self._deleted_before = first.sequence

    def _has_base(self, newest: RestorePoint) -> bool:
        try:
            self.archive.read_point(newest.base)
        except DamagedError:
            return False
        return True

    async def _run_housekeeping(self, newest: RestorePoint, now_ms: int) -> None:
        is_due = now_ms - _parse_generation_ms(newest.generation) >= GENERATION_MS
        cutoff_ms = self._process.clock_guard.compute_cutoff_ms(self._settings.retention_days * DAY_MS)
        try:
            is_due = is_due or not await asyncio.to_thread(self._has_base, newest)
            await asyncio.to_thread(self._apply_retention, newest, cutoff_ms)
            self.warning = ""
        except (errors.SixfoldError, OSError) as error:
            self.warning = f"cannot apply the retention: {error}"
            _log.warning("cannot apply the retention", action="backup.retention.failed", error=str(error))
        if is_due and self._next is None:
            self._next = self._new_recorder()
            try:
                await self._next.collect()
                self._is_next_ready = True
            except (errors.SixfoldError, OSError) as error:
                await self._next.discard()
                self._next = None
                self.warning = f"the daily full copy failed: {error}"
                _log.warning("the daily full copy failed", action="backup.generation.failed", error=str(error))


def _parse_generation_ms(generation: str) -> int:
    return int(generation.partition("-")[0])


class BackupService:
    """Keeps the continuous backup running, and writes its status file. After an error, it starts a new `BackupWriter`."""

    def __init__(
        self, process: Process, vault: Vault, open_store: Callable[[str], Store] = archive.open_system_store
    ) -> None:
        self.status = settings.read_status(process.data_dir)
        self._process = process
        self._vault = vault
        self._open_store = open_store
        self._writer: BackupWriter | None = None
        self._url = ""
        self._failed_uploads = 0
        self._pending_points: collections.deque[_PendingPoint] = collections.deque(maxlen=_PENDING_POINTS_MAX)
        self._volumes: dict[str, volume_client.VolumeBackup] = {}
        self._encryption: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Backs up the changes once per second, and one last time after the process was asked to stop."""
        clock = self._process.clock
        while True:
            is_last = self._process.stopping.is_set()
            is_done = await self.step()
            if is_last:
                return
            retry_s = 0 if is_done else Backoff(RETRY_S, RETRY_S_MAX).compute_delay_s(self._failed_uploads + 1)
            await clock.sleep(retry_s + 1 - (clock.now() - DELAY_S) % 1)

    async def step(self) -> bool:
        """Backs up what has changed. If that fails, writes the error to the service's status and returns False."""
        try:
            await self._run_step()
            self._failed_uploads = 0
        except (errors.SixfoldError, OSError) as error:
            if str(error) != self.status.problem:
                _log.error("the backup failed; retrying", action="backup.failed", error=str(error))
            self.status = msgspec.structs.replace(self.status, problem=str(error))
            writer = self._writer
            await self.close()
            has_uploaded = writer is not None and await writer.discard()
            self._failed_uploads = self._failed_uploads + 1 if has_uploaded else 0
        with contextlib.suppress(OSError):  # the status then shows an older second
            settings.write_status(self._process.data_dir, self.status)
        return not self.status.problem

    async def close(self) -> None:
        """Stops the running backup, and drops its encryption key from memory."""
        if self._writer is not None:
            await self._writer.close()
        if self._encryption is not None:
            await cancel_and_wait(self._encryption)
        self._writer = None

    async def _run_step(self) -> None:
        writer = self._writer or await self._open()
        point = await writer.step()
        if point is not None:
            self._pending_points.append(_PendingPoint(point.at_ms, point.cut_ms, point.volume_lsns))
        if not self._url and point is not None:
            await self._move_volumes()
        elif point is not None and point.sequence % _LISTING_EVERY_POINTS == 0:
            await self._list_volumes()  # the retention also changes the backups of idle volumes
        elif self._pending_points and (lagging := self._find_lagging_volumes(self._pending_points[-1])):
            await self._list_volumes(lagging)
        latest_ms = self.status.latest_ms
        # A point with the lost records of a deleted volume is never reached. It must not hold up the later ones.
        unreached = sum(1 for _ in itertools.takewhile(self._find_lagging_volumes, reversed(self._pending_points)))
        while len(self._pending_points) > unreached:
            latest_ms = self._pending_points.popleft().at_ms
        self.status = settings.SystemBackupStatus(
            earliest_ms=max(
                [
                    writer.earliest_ms or self.status.earliest_ms,
                    *(volume_backup.earliest_ms for volume_backup in self._volumes.values()),
                ]
            ),
            latest_ms=latest_ms,
            sequence=0 if writer.newest is None else writer.newest.point.sequence,
            warnings=[*filter(None, [writer.warning]), *self._collect_warnings()],
        )

    async def _move_volumes(self) -> None:
        """Makes the volumes back up to the store. Call it when a stored point has shown that the store is ours."""
        data_dir = self._process.data_dir
        store = await asyncio.to_thread(
            volumes.enable_encryption, data_dir, self._read_settings().url, self._vault.root
        )
        await asyncio.to_thread(volume_client.back_up_volumes, data_dir, store.url)
        self._encryption = asyncio.create_task(_encrypt_old_objects(store, self._process.clock))
        self._url = store.url
        self._volumes = {}
        await self._list_volumes()
        if zones.is_multi_zone():  # a zone needs the store's URL to take over
            await zone_client.notify(self._process)

    async def _list_volumes(self, names: Collection[str] = ()) -> None:
        key = volume_client.derive_store_key(self._vault.root)
        backups = await asyncio.to_thread(volume_client.list_volume_backups, self._url, key=key, volumes=names)
        self._volumes.update({volume_backup.volume: volume_backup for volume_backup in backups})

    def _read_settings(self) -> settings.SystemBackupSettings:
        backup_settings = settings.read(self._process.data_dir)
        if backup_settings is None:
            raise BackupError("the backup is off; turn it on with `sixfold backup start`")
        return backup_settings

    async def _open(self) -> BackupWriter:
        backup_settings = self._read_settings()
        root = await asyncio.to_thread(lambda: self._vault.root)
        self._url = ""
        self._writer = BackupWriter(
            self._process, self._vault, Archive(self._open_store(backup_settings.url), root), backup_settings
        )
        await self._writer.open()
        return self._writer

    def _find_lagging_volumes(self, point: _PendingPoint) -> dict[str, int]:
        return volumes.find_lagging(point.volume_lsns, point.cut_ms, self._volumes.values())

    def _collect_warnings(self) -> list[str]:
        warnings = [] if self._writer is None else volumes.format_left_out_warning(self._writer.foreign_topics)
        if self._pending_points and self._pending_points[-1].at_ms - self._pending_points[0].at_ms > 10_000:
            names = ", ".join(self._find_lagging_volumes(self._pending_points[0]))
            warnings.append(
                f"waiting for the backup of volume {names}; see `sixfold status` and `sixfold logs volume.backup`"
            )
        return warnings


async def _encrypt_old_objects(store: volume_client.VolumeStore, clock: clocks.Clock) -> None:
    while True:
        names = store.encrypt_old_objects()
        try:
            while await asyncio.to_thread(next, names, None):
                pass
            return
        except errors.SixfoldError as error:
            _log.warning("cannot encrypt older objects; retrying", action="backup.encryption.failed", error=str(error))
            await clock.sleep(RETRY_S_MAX)


async def run(process: Process) -> None:
    """Runs the backup that `sixfold backup start` has set up."""
    service = BackupService(process, await process.resources.get(open_vault))
    process.ready()
    service_task = asyncio.create_task(service.run())
    stop_task = asyncio.create_task(process.stopping.wait())
    try:
        await asyncio.wait([service_task, stop_task], return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([service_task], timeout=LAST_POINT_S)
        if service_task.done():
            service_task.result()
    finally:
        await cancel_and_wait(service_task, stop_task)
        await service.close()
