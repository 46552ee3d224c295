"""Backup of one volume in an object store: lists, adds, merges and reads its objects.

The names of the objects say what the backup contains. There is no separate catalog that could be lost or wrong. If
two processes add to one backup, they store some records twice at worst.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
import structlog

from sixfold import errors
from sixfold_functions.shared.stores.object_store import ObjectMissingError, PrefixedStore, Store
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import chain, object_format, restore_plan, timeline
from sixfold_functions.volume.backup.chain import BackupBatch, BackupObject, Chain, IdleMarker, Tail

OBJECT_BYTES_MAX = 8 * 1024 * 1024
"""A new object is closed at this size. This limits the memory use, and the data to send again after a failure."""
READ_AHEAD_OBJECTS = 2
"""Number of objects that are read ahead."""
READ_ATTEMPTS_MAX = 5
"""Maximum number of attempts to read an object. A read fails if the object was merged after the last listing."""
KEYS = "keys/"
"""Prefix of the objects with the volume's wrapped data keys; see `keys.py`."""
START = "start/"
"""`start/LSN` says that the log up to LSN is missing on purpose. It contains the retention in milliseconds."""
PRUNING = "pruning/"
"""`pruning/LSN` says that a process is about to delete the log up to LSN."""
_VOLUME = re.compile(r"([a-z0-9][a-z0-9-]*)/(?:redo/|quiet/|clones/|timelines/)")


class BackupError(errors.SixfoldError):
    """A backup does not contain the requested volume or records."""


def list_volumes(store: Store) -> list[str]:
    """Returns the names of the volumes that have a backup in the store."""
    matches = (_VOLUME.match(item.name) for item in store.names())
    return sorted({match.group(1) for match in matches if match})


def describe_missing_backup(store: Store, volume: str) -> str:
    """Returns why `store` has no records of `volume`."""
    volumes = list_volumes(store)
    if volume in volumes:
        return (
            f"the backup of volume {volume} in {store.url} has no records yet; try again when "
            "`sixfold volume list-backups` shows their LSN"
        )
    return f"{store.url} has no backup of volume {volume}; existing backups: {', '.join(volumes) or 'none'}"


def parse_marker_lsn(name: str, prefix: str) -> int:
    """Parses an object name that consists of `prefix` and a 20-digit LSN. Returns the LSN; 0 for any other name."""
    match = re.fullmatch(rf"{prefix}(\d{{20}})", name)
    return int(match.group(1)) if match else 0


class Archive:
    """Reads and writes the backup of `volume` in the object store `store`. Call `refresh` first.

    Each restore of the volume under its own name starts a new timeline (branch of history) in the backup. `number`
    selects a timeline; by default the newest is used.
    """

    def __init__(self, store: Store, volume: str, number: int | None = None) -> None:
        self.volume = volume
        self.url = store.url
        self.root_store = store
        self.store = PrefixedStore(store, volume)
        self._selected = number
        self.timeline = number or 0
        self.timelines: dict[int, timeline.Timeline] = {}
        """All timelines but the first, by number."""
        self.stored: set[BackupObject] = set()
        """The objects with records of all timelines, at the last listing."""
        self.other_names: list[str] = []
        """Names of all objects that are not part of a timeline, at the last listing."""
        self.start_lsn = 0
        """The log up to here is deleted, or was never in the backup."""
        self.pruning_lsn = 0
        """The log up to here is deleted, or a process is about to delete it. At least `start_lsn`."""
        self.backup_objects: set[BackupObject] = set()
        """The objects with records of this timeline's history."""
        self.idle_markers: set[IdleMarker] = set()
        self.chain = Chain([], [])
        self._verified: set[BackupObject] = set()
        """Objects that were read without errors, so smaller objects with the same records can be deleted."""
        self._damaged: set[BackupObject] = set()
        self.unmergeable: set[BackupObject] = set()
        """Objects that a merge found damaged. Merges leave them out until `repair` has replaced them."""
        self._log = structlog.get_logger().bind(volume=volume, store=store.url)

    # -- contents -------------------------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Reads the list of the backup's objects from the store again, and updates this object from it.

        Raises StoreError, or ObjectDamagedError if a timeline (a branch of the volume's history) cannot be read.
        """
        stored: set[BackupObject] = set()
        idle_markers: list[tuple[int, IdleMarker]] = []
        others: list[str] = []
        timelines: dict[int, timeline.Timeline] = {}
        for item in self.store.names():
            number, name = timeline.split_name(item.name)
            if backup_object := chain.parse_object_name(name, item.size, number):
                stored.add(backup_object)
            elif idle_marker := chain.parse_idle_marker(name):
                idle_markers.append((number, idle_marker))
            elif number and name == timeline.FORK:
                timelines[number] = self.timelines.get(number) or self._read_timeline(number)
            else:
                others.append(item.name)
        numbers = {
            *timelines,
            *(stored_part.timeline for stored_part in stored),
            *(stored_part.parent for stored_part in timelines.values()),
        }
        if missing_numbers := numbers - {0, *timelines}:
            raise object_format.ObjectDamagedError(self._format_timeline_problem(min(missing_numbers), "is missing"))
        self.stored = stored
        self.other_names = others
        self.timelines = timelines
        self.timeline = max(timelines, default=0) if self._selected is None else self._selected
        self.start_lsn = max((parse_marker_lsn(name, START) for name in others), default=0)
        self.pruning_lsn = max([self.start_lsn, *(parse_marker_lsn(name, PRUNING) for name in others)])
        self.backup_objects = set(timeline.select_objects_in(timeline.build_history(timelines, self.timeline), stored))
        self.idle_markers = {idle_marker for number, idle_marker in idle_markers if number == self.timeline}
        if current_timeline := timelines.get(self.timeline):
            self.idle_markers.add(IdleMarker(current_timeline.at_ms, current_timeline.fork_lsn))
        self._damaged &= self.backup_objects
        self._verified &= self.backup_objects
        self.unmergeable &= self.backup_objects
        self._rebuild_chain()

    def _retry_after_merge[T](self, operation: Callable[[], T]) -> T:
        """Runs `operation`. Repeats it with a new listing if another process has merged an object that it reads.

        Raises ObjectMissingError if the new listing has fewer records, or those of another timeline.
        """
        listed_timeline = self.timeline
        listed_lsn = self.chain.last_lsn
        for _ in range(READ_ATTEMPTS_MAX - 1):
            try:
                return operation()
            except ObjectMissingError:
                self.refresh()
                if self.timeline != listed_timeline or self.chain.last_lsn < listed_lsn:
                    raise
        return operation()

    def _read_timeline(self, number: int) -> timeline.Timeline:
        with contextlib.suppress(msgspec.DecodeError):
            stored_timeline = msgspec.json.decode(
                self.store.read(chain.format_timeline_prefix(number) + timeline.FORK), type=timeline.Timeline
            )
            if 0 <= stored_timeline.parent < stored_timeline.number == number:
                return stored_timeline
        raise object_format.ObjectDamagedError(self._format_timeline_problem(number, "does not describe its timeline"))

    def _format_timeline_problem(self, number: int, problem: str) -> str:
        return (
            f"{self.url}: object {self.volume}/{chain.format_timeline_prefix(number)}{timeline.FORK} {problem}; restore an earlier "
            "version of the object, if the store keeps versions"
        )

    def select(self, number: int | None) -> None:
        """Switches to the timeline `number`, a branch of the backup's history, and lists the backup's objects again.

        None selects the newest timeline. Raises StoreError or ObjectDamagedError.
        """
        self._selected = number
        self.refresh()

    @property
    def first_epoch(self) -> int:
        """The first writer epoch after the restore that started this branch of the backup's history; 0 without a restore.

        A volume with a lower epoch is from before the restore, and may no longer write to the backup.
        """
        return self.timelines[self.timeline].epoch if self.timeline else 0

    def mark_log_start(self, lsn: int, retention_ms: int) -> None:
        """Marks the log up to `lsn` as deleted, because a snapshot replaces it. Raises StoreError."""
        self.store.replace(f"{START}{lsn:020d}", b"%d" % retention_ms)
        self.refresh()

    def read_retention_ms(self) -> int:
        """Returns the retention period that was set when old records were last deleted; the maximum if unknown."""
        with contextlib.suppress(ObjectMissingError, ValueError):
            return int(self.store.read(f"{START}{self.pruning_lsn:020d}"))
        return settings.BackupSettings(retention_days=settings.RETENTION_DAYS_MAX).retention_ms

    def _rebuild_chain(self) -> None:
        self.chain = chain.build_chain(self.backup_objects - self._damaged, self.start_lsn)

    @property
    def first_ms(self) -> int:
        """When the first record in the backup was committed; 0 if there is none."""
        return self.chain.first_ms

    @property
    def latest_ms(self) -> int:
        """The latest time to which the backup can be restored; 0 if there is none."""
        return chain.find_latest_ms(self.chain, self.idle_markers)

    def delete(self, backup_object: BackupObject) -> None:
        """Deletes an object that is no longer needed. Raises StoreError."""
        self.store.delete(backup_object.name)
        self.backup_objects.discard(backup_object)
        self._rebuild_chain()

    def mark_damaged(self, backup_objects: Iterable[BackupObject]) -> None:
        """Marks objects as damaged. Their records are then read from other objects if possible."""
        self._damaged.update(backup_objects)
        self._rebuild_chain()

    def read_head(self, backup_object: BackupObject) -> object_format.ObjectHead:
        """Reads the header of the backup object `backup_object`: its LSNs, times and blocks. Raises ObjectDamagedError."""
        data = self.store.read(backup_object.name, 0, object_format.HEAD_BYTES_GUESS)
        if (end := object_format.parse_head_end(data, self._describe_object(backup_object))) > len(data):
            data += self.store.read(backup_object.name, len(data), end - len(data))
        return object_format.parse_head(
            data, self._describe_object(backup_object), backup_object=backup_object, volume=self.volume
        )

    def _describe_object(self, backup_object: BackupObject) -> str:
        return f"{self.url}: object {self.volume}/{backup_object.name}"

    def read_tail(self) -> Tail:
        """Returns the LSN, epoch and time of the last record in the backup. The next batch must follow that record.

        Damaged objects at the end are skipped, so their records are backed up again.
        """
        return self._retry_after_merge(self._read_tail)

    def _read_tail(self) -> Tail:
        while self.chain.objects:
            last = self.chain.objects[-1]
            try:
                return self.get_object_tail(last, self.read_head(last))
            except object_format.ObjectDamagedError as error:
                self._log.warning(
                    "the last object is damaged; backing up its records again",
                    action="volume.backup.damaged",
                    error=str(error),
                )
                self.mark_damaged([last])
        return Tail()

    def get_object_tail(self, backup_object: BackupObject, head: object_format.ObjectHead) -> Tail:
        """Returns the LSN, epoch and time of the last record in the backup object `backup_object`, whose header is `head`."""
        epoch = head.last_origin_epoch
        if backup_object.stored_lsn and (
            fork := timeline.build_history(self.timelines, self.timeline)[backup_object.timeline]
        ):
            epoch = fork.fork_epoch
        return Tail(backup_object.last_lsn, epoch, backup_object.last_ms)

    # -- writing ----------------------------------------------------------------------------------------------------

    def add(self, batches: Iterable[BackupBatch], *, bytes_max: int = OBJECT_BYTES_MAX) -> None:
        """Appends `batches` to the backup.

        Raises StoreError. After that error, call the method `refresh` to find out which batches were stored.
        """
        builder: object_format.ObjectBuilder | None = None
        for batch in batches:
            builder = builder or object_format.ObjectBuilder(self.volume)
            builder.add(batch)
            if builder.size >= bytes_max:
                self.store_object(builder)
                builder = None
        if builder is not None:
            self.store_object(builder)

    def store_object(self, builder: object_format.ObjectBuilder, level: int = 0) -> None:
        """Finishes and stores the backup object that is being built in `builder`. Raises StoreError.

        `level` is 0 for an object of new records, and higher for an object that was merged from others.
        """
        head, data = builder.finish()
        backup_object = head.to_backup_object(level, len(data))._replace(timeline=self.timeline)
        if not self.store.create(backup_object.name, data):
            self._replace_damaged(backup_object, data)
        # An earlier object with this name may be listed with another size. It must not be deleted as a duplicate.
        earlier = {
            candidate
            for candidate in self.backup_objects
            if candidate.first_lsn == backup_object.first_lsn and candidate.name == backup_object.name
        }
        self._damaged -= earlier
        self.unmergeable -= earlier
        self.backup_objects = self.backup_objects - earlier | {backup_object}
        self._rebuild_chain()

    def repair(self, backup_object: BackupObject, batches: Sequence[BackupBatch]) -> bool:
        """Replaces the damaged object `backup_object` with `batches` from a storage node. Raises StoreError.

        Returns False, and changes nothing, if the batches do not have the object's LSNs and times.
        """
        if not batches:
            return False
        first = batches[0]
        last = batches[-1]
        if (first.first_lsn, last.last_lsn, first.committed_at_ms, last.committed_at_ms) != backup_object[1:5]:
            return False
        builder = object_format.ObjectBuilder(self.volume)
        for batch in batches:
            builder.add(batch)
        self.store_object(builder, backup_object.level)
        return True

    def _replace_damaged(self, backup_object: BackupObject, data: bytes) -> None:
        """Overwrites the stored object `backup_object` with `data` if the stored object is damaged. Otherwise does nothing."""
        stored_data = self.store.read(backup_object.name)
        try:
            for _ in self.decode(backup_object, stored_data):
                pass
        except object_format.ObjectDamagedError as error:
            self._log.warning("replacing a damaged object", action="volume.backup.replaced", error=str(error))
            self.store.replace(backup_object.name, data)

    def store_idle_marker(self, idle_marker: IdleMarker) -> None:
        """Stores a marker (`idle_marker`) that the volume got no new records up to a certain time. Deletes older markers."""
        if idle_marker.last_lsn > self.chain.last_lsn or idle_marker.until_ms <= self.latest_ms:
            return
        self.store.create(chain.format_timeline_prefix(self.timeline) + idle_marker.name, b"")
        earlier = [marker for marker in self.idle_markers if marker.until_ms < idle_marker.until_ms]
        self.idle_markers.add(idle_marker)
        for marker in earlier:
            self.store.delete(chain.format_timeline_prefix(self.timeline) + marker.name)
            self.idle_markers.discard(marker)

    # -- merging ---------------------------------------------------------------------------------------------------

    def compact(self, *, retention_ms: int) -> int:
        """Merges small backup objects into larger ones, and deletes the small ones. Returns how many were merged."""
        return self._retry_after_merge(lambda: self._compact(retention_ms))

    def _compact(self, retention_ms: int) -> int:
        count = 0
        # Objects of earlier timelines stay as they are, because other histories use them too.
        own_objects = list(
            itertools.takewhile(
                lambda backup_object: backup_object.timeline == self.timeline, reversed(self.chain.objects)
            )
        )
        # An object of the top level is never merged.
        own_objects = [
            backup_object._replace(level=chain.TOP_RULE.level) if backup_object in self.unmergeable else backup_object
            for backup_object in reversed(own_objects)
        ]
        for merge in chain.plan_merges(Chain(own_objects, []), self.latest_ms, retention_ms=retention_ms):
            builder = object_format.ObjectBuilder(self.volume)
            try:
                for batch in self.read_objects(merge.objects):
                    builder.add(batch)
            except object_format.ObjectDamagedError as error:
                self._log.error("an object is damaged", action="volume.backup.damaged", error=str(error))
                continue
            self.store_object(builder, merge.level)
            count += len(merge.objects)
        self._drop_superseded()
        return count

    def read_objects(self, backup_objects: Sequence[BackupObject]) -> Iterator[BackupBatch]:
        """Yields the record batches in the backup objects `backup_objects`, without duplicates.

        Raises StoreError or ObjectDamagedError. A damaged object is added to `unmergeable`.
        """
        lsn = backup_objects[0].first_lsn - 1
        for backup_object in backup_objects:
            try:
                for batch in self._read_object(backup_object):
                    if batch.last_lsn > lsn:
                        yield batch
                        lsn = batch.last_lsn
            except object_format.ObjectDamagedError:
                self.unmergeable.add(backup_object)
                raise

    def _read_object(self, backup_object: BackupObject) -> Iterator[BackupBatch]:
        return self.decode(backup_object, self.store.read(backup_object.name))

    def decode(self, backup_object: BackupObject, data: bytes) -> Iterator[BackupBatch]:
        """Decodes and checks `data`, the content of the backup object `backup_object`. Yields its batches.

        Raises ObjectDamagedError.
        """
        description = self._describe_object(backup_object)
        batches = object_format.decode_batches(data, description, backup_object=backup_object, volume=self.volume)
        return timeline.truncate_batches(batches, backup_object.last_lsn) if backup_object.stored_lsn else batches

    def _drop_superseded(self) -> None:
        for backup_object, holder in list(chain.find_redundant(self.backup_objects, self.chain)):
            if backup_object.timeline != self.timeline:
                continue
            if holder not in self._verified:
                try:
                    for _ in self._read_object(holder):
                        pass
                except object_format.ObjectDamagedError as error:
                    self._log.error("an object is damaged", action="volume.backup.damaged", error=str(error))
                    self.mark_damaged([holder])
                    return
                self._verified.add(holder)
            self.delete(backup_object)

    # -- reading ---------------------------------------------------------------------------------------------------

    def read_batch(self, lsn: int) -> BackupBatch:
        """Reads the batch that contains `lsn`.

        Raises ObjectDamagedError, StoreError, or BackupError if it is missing.
        """
        [batch] = self.read_batches(lsn, lsn)
        return batch

    def read_batches(self, first_lsn: int | None = None, last_lsn: int | None = None) -> Iterator[BackupBatch]:
        """Yields the batches with records from `first_lsn` to `last_lsn` (by default all) in order, and checks them.

        Raises ObjectDamagedError, StoreError, or BackupError if records are missing.
        """
        lsn = self.start_lsn if first_lsn is None else first_lsn - 1
        tries = 0
        previous_batch: BackupBatch | None = None
        while last_lsn is None or lsn < last_lsn:
            if lsn < self.start_lsn:
                raise BackupError(
                    f"{self.url}: the backup of volume {self.volume} has records from LSN {self.start_lsn + 1} on, "
                    f"but LSN {lsn + 1} is needed; start at a snapshot (`Snapshots.all` lists them)"
                )
            needed_objects = [backup_object for backup_object in self.chain.objects if backup_object.last_lsn > lsn]
            needed_objects = [
                backup_object
                for backup_object in needed_objects
                if last_lsn is None or backup_object.first_lsn <= last_lsn
            ]
            if not needed_objects and last_lsn is None:
                return
            try:
                for batch in self._read(needed_objects):
                    if batch.last_lsn > lsn and (last_lsn is None or batch.first_lsn <= last_lsn):
                        if previous_batch is not None:
                            list(restore_plan.check_continuity([batch], previous_batch))
                        yield batch
                        previous_batch = batch
                        lsn = batch.last_lsn
                        tries = 0
            except ObjectMissingError:
                tries += 1
                if tries == READ_ATTEMPTS_MAX:
                    raise
                self.refresh()  # merged in the meantime
                continue
            except restore_plan.DamagedHistoryError as error:
                raise object_format.ObjectDamagedError(
                    f"{self.url}: cannot read the backup of {self.volume}: {error}"
                ) from error
            if last_lsn is None:
                return
            if lsn < last_lsn:
                raise BackupError(
                    f"{self.url}: the backup of volume {self.volume} lacks the record at LSN {lsn + 1}, but "
                    f"should have all up to LSN {last_lsn}; find the damage with: sixfold volume verify "
                    f"--from {self.url}"
                )

    def _read(self, backup_objects: Sequence[BackupObject]) -> Iterator[BackupBatch]:
        with concurrent.futures.ThreadPoolExecutor(
            READ_AHEAD_OBJECTS + 1, thread_name_prefix="volume-backup-read"
        ) as pool:
            futures = [
                pool.submit(self.store.read, backup_object.name)
                for backup_object in backup_objects[:READ_AHEAD_OBJECTS]
            ]
            for index, backup_object in enumerate(backup_objects):
                if index + READ_AHEAD_OBJECTS < len(backup_objects):
                    futures.append(pool.submit(self.store.read, backup_objects[index + READ_AHEAD_OBJECTS].name))
                yield from self.decode(backup_object, futures.pop(0).result())

    def read_block(
        self, backup_object: BackupObject, head: object_format.ObjectHead, block: object_format.Block
    ) -> list[BackupBatch]:
        """Reads the batches in one block of the backup object `backup_object`, whose header is `head`.

        Raises ObjectDamagedError or ObjectMissingError.
        """
        start = object_format.compute_blocks_offset(head) + block.position
        data = self.store.read(backup_object.name, start, block.size)
        description = self._describe_object(backup_object)
        batches = object_format.decode_block(data, block, description)
        return list(timeline.truncate_batches(batches, backup_object.last_lsn))

    def find_point(self, at_ms: int) -> restore_plan.RestorePoint:
        """Returns the position of the last record of the last append that was committed at or before `at_ms`.

        The position has the LSN 0 if the backup starts after that time. Raises ObjectDamagedError.
        """
        return self._retry_after_merge(lambda: self._find_point(at_ms))

    def _find_point(self, at_ms: int) -> restore_plan.RestorePoint:
        for backup_object in reversed(
            [backup_object for backup_object in self.chain.objects if backup_object.first_ms <= at_ms]
        ):
            point = restore_plan.find_point_at(self._read_object(backup_object), at_ms)
            if point.last_lsn:
                return point
        return restore_plan.RestorePoint()


# Clones read shared records from this backup, so it must be kept as long as they exist. `clones/NAME` lists them,
# and contains the LSN of the snapshot with which the clone starts.

CLONES = "clones/"


def list_clones(archive: Archive) -> list[str]:
    """Returns the names of the clones that are registered in the backup `archive`, even if they were deleted since."""
    return [item.name.removeprefix(CLONES) for item in archive.store.names(CLONES)]


def read_clone_bases(archive: Archive) -> set[int]:
    """Returns the LSNs of the snapshots in the backup `archive` that cloned volumes start from; 0 means the whole log."""
    return {lsn for name in list_clones(archive) for lsn in _read_bases(archive, name)}


def _read_bases(archive: Archive, clone: str) -> set[int]:
    try:
        return {int(word) for word in archive.store.read(CLONES + clone).split()} or {0}
    except ObjectMissingError:
        return set()
    except ValueError:
        return {0}


def register_clone(archive: Archive, clone: str, snapshot_lsn: int) -> None:
    """Protects the snapshot at `snapshot_lsn` in the backup `archive` from deletion, because the volume `clone` needs it.

    An earlier clone with the same name may still exist, so its snapshot stays protected too. Raises StoreError.
    """
    bases = sorted({snapshot_lsn, *_read_bases(archive, clone)})
    archive.store.replace(CLONES + clone, " ".join(map(str, bases)).encode())
