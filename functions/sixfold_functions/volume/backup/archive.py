"""Backup of one volume in an object store: lists, adds, merges and reads its objects.

The names of the objects say what the backup contains. There is no separate catalogue that could be lost or wrong. If
two processes add to one backup, they store some records twice at worst.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence

import msgspec
import structlog

from sixfold import errors
from sixfold.files.object_store import Below, ObjectMissingError, Store
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import chain, object_format, restore_plan, timeline
from sixfold_functions.volume.backup.chain import Batch, Chain, Piece, Quiet, Tail
from sixfold_functions.volume.encryption.keyring import Keyring

TAKEN_BYTES_MAX = 8 * 1024 * 1024
"""A new object is closed at this size. This limits the memory use, and the data to send again after a failure."""
AHEAD = 2
"""Number of objects that are read ahead."""
TRIES = 5
"""Maximum number of attempts to read an object. A read fails if the object was merged after the last listing."""
KEYS = "keys/"
"""Prefix of the objects with the backup's encrypted data keys; see `keys.py`."""
START = "start/"
"""`start/LSN` says that the log up to LSN is missing on purpose. It contains the retention in milliseconds."""
PRUNING = "pruning/"
"""`pruning/LSN` says that a process is about to delete the log up to LSN."""
_VOLUME = re.compile(r"([a-z0-9][a-z0-9-]*)/(?:redo/|quiet/|clones/|timelines/)")


class BackupError(errors.SixfoldError):
    """A backup does not contain the requested volume or records."""


def volumes(store: Store) -> list[str]:
    """Returns the names of the volumes that have a backup in the store."""
    found = (_VOLUME.match(item.name) for item in store.names())
    return sorted({match.group(1) for match in found if match})


def marked_lsn(name: str, prefix: str) -> int:
    """Parses an object name that consists of `prefix` and a 20-digit LSN. Returns the LSN; 0 for any other name."""
    found = re.fullmatch(rf"{prefix}(\d{{20}})", name)
    return int(found.group(1)) if found else 0


class Archive:
    """Reads and writes the backup of `volume` in the object store `store`. Call `refresh` first.

    Each restore of the volume under its own name starts a new timeline (branch of history) in the backup. `number`
    selects a timeline; by default the newest is used.
    """

    def __init__(self, store: Store, volume: str, number: int | None = None) -> None:
        self.volume = volume
        self.url = store.url
        self.whole_store = store
        self.store = Below(store, volume)
        self.keyring = Keyring()
        """The backup's data keys. `keys.unlock` loads them."""
        self._selected = number
        self.timeline = number or 0
        self.timelines: dict[int, timeline.Timeline] = {}
        """All timelines but the first, by number."""
        self.stored: set[Piece] = set()
        """The objects with records of all timelines, at the last listing."""
        self.others: list[str] = []
        """Names of all objects that are not part of a timeline, at the last listing."""
        self.start_lsn = 0
        """The log up to here is deleted, or was never in the backup."""
        self.pruning_lsn = 0
        """The log up to here is deleted, or a process is about to delete it. At least `start_lsn`."""
        self.pieces: set[Piece] = set()
        """The objects with records of this timeline's history."""
        self.quiets: set[Quiet] = set()
        self.chain = Chain([], [])
        self._sound: set[Piece] = set()
        """Objects that were read without errors, so smaller objects with the same records can be deleted."""
        self._broken: set[Piece] = set()
        self.unmergeable: set[Piece] = set()
        """Objects that a merge found damaged. Merges leave them out until `repair` has replaced them."""
        self._log = structlog.get_logger().bind(volume=volume, store=store.url)

    # -- contents -------------------------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Reads the list of the backup's objects from the store again, and updates this object from it.

        Raises StoreError, or ObjectDamagedError if a timeline (a branch of the volume's history) cannot be read.
        """
        stored: set[Piece] = set()
        quiets: list[tuple[int, Quiet]] = []
        others: list[str] = []
        timelines: dict[int, timeline.Timeline] = {}
        for item in self.store.names():
            number, name = timeline.split(item.name)
            if piece := chain.piece(name, item.size, number):
                stored.add(piece)
            elif quiet := chain.quiet(name):
                quiets.append((number, quiet))
            elif number and name == timeline.FORK:
                timelines[number] = self.timelines.get(number) or self._read_timeline(number)
            else:
                others.append(item.name)
        numbers = {*timelines, *(each.timeline for each in stored), *(each.parent for each in timelines.values())}
        if lost := numbers - {0, *timelines}:
            raise object_format.ObjectDamagedError(self._timeline_problem(min(lost), "is missing"))
        self.stored, self.others, self.timelines = stored, others, timelines
        self.timeline = max(timelines, default=0) if self._selected is None else self._selected
        self.start_lsn = max((marked_lsn(name, START) for name in others), default=0)
        self.pruning_lsn = max([self.start_lsn, *(marked_lsn(name, PRUNING) for name in others)])
        self.pieces = set(timeline.pieces_of(timeline.forks(timelines, self.timeline), stored))
        self.quiets = {quiet for number, quiet in quiets if number == self.timeline}
        if begun := timelines.get(self.timeline):
            self.quiets.add(Quiet(begun.at_ms, begun.fork_lsn))
        self._broken &= self.pieces
        self._sound &= self.pieces
        self.unmergeable &= self.pieces
        self._rechain()

    def _read_timeline(self, number: int) -> timeline.Timeline:
        with contextlib.suppress(msgspec.DecodeError):
            found = msgspec.json.decode(self.store.read(chain.folder(number) + timeline.FORK), type=timeline.Timeline)
            if 0 <= found.parent < found.number == number:
                return found
        raise object_format.ObjectDamagedError(self._timeline_problem(number, "does not describe its timeline"))

    def _timeline_problem(self, number: int, problem: str) -> str:
        return (
            f"{self.url}: object {self.volume}/{chain.folder(number)}{timeline.FORK} {problem}; restore an earlier "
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
        """The first writer epoch after the restore that began this branch of the backup's history; 0 without a restore.

        A volume with a lower epoch is from before the restore, and may no longer write to the backup.
        """
        return self.timelines[self.timeline].epoch if self.timeline else 0

    def begin_after(self, lsn: int, retention_ms: int) -> None:
        """Marks the log up to `lsn` as deleted, because a snapshot replaces it. Raises StoreError."""
        self.store.replace(f"{START}{lsn:020d}", b"%d" % retention_ms)
        self.refresh()

    def retention_ms(self) -> int:
        """Returns the retention period that was set when old records were last deleted; the maximum if unknown."""
        with contextlib.suppress(ObjectMissingError, ValueError):
            return int(self.store.read(f"{START}{self.pruning_lsn:020d}"))
        return settings.BackupSettings(retention_days=settings.RETENTION_DAYS_MAX).retention_ms

    def _rechain(self) -> None:
        self.chain = chain.chain(self.pieces - self._broken, self.start_lsn)

    @property
    def first_ms(self) -> int:
        """When the first record in the backup was committed; 0 if there is none."""
        return self.chain.first_ms

    @property
    def latest_ms(self) -> int:
        """The latest time to which the backup can be restored; 0 if there is none."""
        return chain.latest_ms(self.chain, self.quiets)

    def delete(self, piece: Piece) -> None:
        """Deletes an object that is no longer needed. Raises StoreError."""
        self.store.delete(piece.name)
        self.pieces.discard(piece)
        self._rechain()

    def distrust(self, pieces: Iterable[Piece]) -> None:
        """Marks objects as damaged. Their records are then read from other objects if possible."""
        self._broken.update(pieces)
        self._rechain()

    def head(self, piece: Piece) -> object_format.Head:
        """Reads the header of the backup object `piece`: its LSNs, times and blocks. Raises ObjectDamagedError."""
        data = self.store.read(piece.name, 0, object_format.HEAD_BYTES_GUESS)
        if (end := object_format.head_bytes(data, self._where(piece))) > len(data):
            data += self.store.read(piece.name, len(data), end - len(data))
        return object_format.head_of(data, self._where(piece), piece=piece, volume=self.volume)

    def _where(self, piece: Piece) -> str:
        return f"{self.url}: object {self.volume}/{piece.name}"

    def tail(self) -> Tail:
        """Returns the LSN, epoch and time of the last record in the backup. The next batch must follow that record.

        Damaged objects at the end are skipped, so their records are backed up again.
        """
        while self.chain.pieces:
            last = self.chain.pieces[-1]
            try:
                return self.end_of(last, self.head(last))
            except object_format.ObjectDamagedError as error:
                self._log.warning(
                    "the last object is damaged; backing up its records again",
                    action="volume.backup.damaged",
                    error=str(error),
                )
                self.distrust([last])
        return Tail()

    def end_of(self, piece: Piece, head: object_format.Head) -> Tail:
        """Returns the LSN, epoch and time of the last record in the backup object `piece`, whose header is `head`."""
        epoch = head.last_origin_epoch
        if piece.stored_lsn and (fork := timeline.forks(self.timelines, self.timeline)[piece.timeline]):
            epoch = fork.fork_epoch
        return Tail(piece.last_lsn, epoch, piece.last_ms)

    # -- writing ----------------------------------------------------------------------------------------------------

    def add(self, batches: Iterable[Batch], *, bytes_max: int = TAKEN_BYTES_MAX) -> None:
        """Appends `batches` to the backup.

        Raises StoreError. After that error, call the method `refresh` to find out which batches were stored.
        """
        writing: object_format.Writing | None = None
        for batch in batches:
            writing = writing or object_format.Writing(self.volume, self.keyring)
            writing.add(batch)
            if writing.size >= bytes_max:
                self.keep(writing)
                writing = None
        if writing is not None:
            self.keep(writing)

    def keep(self, writing: object_format.Writing, level: int = 0) -> None:
        """Finishes and stores the backup object that is being built in `writing`. Raises StoreError.

        `level` is 0 for an object of new records, and higher for an object that was merged from others.
        """
        head, data = writing.done()
        piece = head.piece(level, len(data))._replace(timeline=self.timeline)
        if not self.store.create(piece.name, data):
            self._replace_damaged(piece, data)
        # An earlier object with this name may be listed with another size. It must not be deleted as a duplicate.
        earlier = {each for each in self.pieces if each.first_lsn == piece.first_lsn and each.name == piece.name}
        self._broken -= earlier
        self.unmergeable -= earlier
        self.pieces = self.pieces - earlier | {piece}
        self._rechain()

    def repair(self, piece: Piece, batches: Sequence[Batch]) -> bool:
        """Replaces the damaged object `piece` with `batches` from a storage node. Raises StoreError.

        Returns False, and changes nothing, if the batches do not have the object's LSNs and times.
        """
        if not batches:
            return False
        first, last = batches[0], batches[-1]
        if (first.first_lsn, last.last_lsn, first.committed_at_ms, last.committed_at_ms) != piece[1:5]:
            return False
        writing = object_format.Writing(self.volume, self.keyring)
        for batch in batches:
            writing.add(batch)
        self.keep(writing, piece.level)
        return True

    def _replace_damaged(self, piece: Piece, data: bytes) -> None:
        """Overwrites the stored object `piece` with `data` if the stored object is damaged. Otherwise does nothing."""
        found = self.store.read(piece.name)
        try:
            for _ in object_format.batches_of(
                found, self._where(piece), piece=piece, volume=self.volume, keyring=self.keyring
            ):
                pass
        except object_format.ObjectDamagedError as error:
            self._log.warning("replacing a damaged object", action="volume.backup.replaced", error=str(error))
            self.store.replace(piece.name, data)

    def note(self, quiet: Quiet) -> None:
        """Stores a marker (`quiet`) that the volume got no new records up to a certain time. Deletes older markers."""
        if quiet.last_lsn > self.chain.last_lsn or quiet.until_ms <= self.latest_ms:
            return
        self.store.create(chain.folder(self.timeline) + quiet.name, b"")
        earlier = [each for each in self.quiets if each.until_ms < quiet.until_ms]
        self.quiets.add(quiet)
        for each in earlier:
            self.store.delete(chain.folder(self.timeline) + each.name)
            self.quiets.discard(each)

    # -- merging ---------------------------------------------------------------------------------------------------

    def compact(self, *, retention_ms: int) -> int:
        """Merges small backup objects into larger ones, and deletes the small ones. Returns how many were merged."""
        count = 0
        # Objects of earlier timelines stay as they are, because other histories use them too.
        own = list(itertools.takewhile(lambda piece: piece.timeline == self.timeline, reversed(self.chain.pieces)))
        # An object of the top level is never merged.
        own = [each._replace(level=chain.TOP.level) if each in self.unmergeable else each for each in reversed(own)]
        for merge in chain.merges(Chain(own, []), self.latest_ms, retention_ms=retention_ms):
            writing = object_format.Writing(self.volume, self.keyring)
            try:
                for batch in self.objects_of(merge.pieces):
                    writing.add(batch)
            except object_format.ObjectDamagedError as error:
                self._log.error("an object is damaged", action="volume.backup.damaged", error=str(error))
                continue
            self.keep(writing, merge.level)
            count += len(merge.pieces)
        self._drop_superseded()
        return count

    def objects_of(self, pieces: Sequence[Piece]) -> Iterator[Batch]:
        """Yields the record batches in the backup objects `pieces`, without duplicates.

        Raises StoreError or ObjectDamagedError. A damaged object is added to `unmergeable`.
        """
        lsn = pieces[0].first_lsn - 1
        for piece in pieces:
            try:
                for batch in self._checked(piece):
                    if batch.last_lsn > lsn:
                        yield batch
                        lsn = batch.last_lsn
            except object_format.ObjectDamagedError:
                self.unmergeable.add(piece)
                raise

    def _checked(self, piece: Piece) -> Iterator[Batch]:
        return self.decode(piece, self.store.read(piece.name))

    def decode(self, piece: Piece, data: bytes) -> Iterator[Batch]:
        """Decodes and checks `data`, the content of the backup object `piece`. Yields its batches.

        Raises ObjectDamagedError.
        """
        where = self._where(piece)
        batches = object_format.batches_of(data, where, piece=piece, volume=self.volume, keyring=self.keyring)
        return timeline.cut(batches, piece.last_lsn) if piece.stored_lsn else batches

    def _drop_superseded(self) -> None:
        for piece, holder in list(chain.superseded(self.pieces, self.chain)):
            if piece.timeline != self.timeline:
                continue
            if holder not in self._sound:
                try:
                    for _ in self._checked(holder):
                        pass
                except object_format.ObjectDamagedError as error:
                    self._log.error("an object is damaged", action="volume.backup.damaged", error=str(error))
                    self.distrust([holder])
                    return
                self._sound.add(holder)
            self.delete(piece)

    # -- reading ---------------------------------------------------------------------------------------------------

    def batch(self, lsn: int) -> Batch:
        """Reads the batch that contains `lsn`.

        Raises ObjectDamagedError, StoreError, or BackupError if it is missing.
        """
        [found] = self.batches(lsn, lsn)
        return found

    def batches(self, first_lsn: int | None = None, last_lsn: int | None = None) -> Iterator[Batch]:
        """Yields the batches with records from `first_lsn` to `last_lsn` (by default all) in order, and checks them.

        Raises ObjectDamagedError, StoreError, or BackupError if records are missing.
        """
        lsn, tries = self.start_lsn if first_lsn is None else first_lsn - 1, 0
        before: Batch | None = None
        while last_lsn is None or lsn < last_lsn:
            if lsn < self.start_lsn:
                raise BackupError(
                    f"{self.url}: the backup of volume {self.volume} has records from LSN {self.start_lsn + 1} on, "
                    f"but LSN {lsn + 1} is needed; begin at a snapshot: sixfold volume snapshot list"
                )
            wanted = [each for each in self.chain.pieces if each.last_lsn > lsn]
            wanted = [each for each in wanted if last_lsn is None or each.first_lsn <= last_lsn]
            if not wanted and last_lsn is None:
                return
            try:
                for batch in self._read(wanted):
                    if batch.last_lsn > lsn and (last_lsn is None or batch.first_lsn <= last_lsn):
                        if before is not None:
                            list(restore_plan.follow([batch], before))
                        yield batch
                        before, lsn, tries = batch, batch.last_lsn, 0
            except ObjectMissingError:
                tries += 1
                if tries == TRIES:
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

    def _read(self, pieces: Sequence[Piece]) -> Iterator[Batch]:
        with concurrent.futures.ThreadPoolExecutor(AHEAD + 1, thread_name_prefix="volume-backup-read") as pool:
            reading = [pool.submit(self.store.read, piece.name) for piece in pieces[:AHEAD]]
            for number, piece in enumerate(pieces):
                if number + AHEAD < len(pieces):
                    reading.append(pool.submit(self.store.read, pieces[number + AHEAD].name))
                yield from self.decode(piece, reading.pop(0).result())

    def block(self, piece: Piece, head: object_format.Head, block: object_format.Block) -> list[Batch]:
        """Reads the batches in one block of the backup object `piece`, whose header is `head`.

        Raises ObjectDamagedError or ObjectMissingError.
        """
        start = object_format.start_of(head) + block.position
        data, where = self.store.read(piece.name, start, block.size), self._where(piece)
        cipher = object_format.cipher_of(head, self.keyring, where)
        batches = object_format.block_of(data, block, where, cipher, head.blocks.index(block))
        return list(timeline.cut(batches, piece.last_lsn))

    def find(self, at_ms: int) -> restore_plan.Point:
        """Returns the position of the last record of the last append that was committed at or before `at_ms`.

        The position has the LSN 0 if the backup begins after that time. Raises ObjectDamagedError.
        """
        for piece in reversed([each for each in self.chain.pieces if each.first_ms <= at_ms]):
            point = restore_plan.point_at(self._checked(piece), at_ms)
            if point.last_lsn:
                return point
        return restore_plan.Point()


# Clones read shared records from this backup, so it must be kept as long as they exist. `clones/NAME` lists them,
# and contains the LSN of the snapshot with which the clone begins.

CLONES = "clones/"


def clones(kept: Archive) -> list[str]:
    """Returns the names of the clones that are registered in the backup `kept`, even if they were deleted since."""
    return [item.name.removeprefix(CLONES) for item in kept.store.names(CLONES)]


def clone_bases(kept: Archive) -> set[int]:
    """Returns the LSNs of the snapshots in the backup `kept` that cloned volumes start from; 0 means the whole log."""
    return {lsn for name in clones(kept) for lsn in _bases_of(kept, name)}


def _bases_of(kept: Archive, clone: str) -> set[int]:
    try:
        return {int(word) for word in kept.store.read(CLONES + clone).split()} or {0}
    except ObjectMissingError:
        return set()
    except ValueError:
        return {0}


def refer(kept: Archive, clone: str, snapshot_lsn: int) -> None:
    """Protects the snapshot at `snapshot_lsn` in the backup `kept` from deletion, because the volume `clone` needs it.

    An earlier clone with the same name may still exist, so its snapshot stays protected too. Raises StoreError.
    """
    bases = sorted({snapshot_lsn, *_bases_of(kept, clone)})
    kept.store.replace(CLONES + clone, " ".join(map(str, bases)).encode())
