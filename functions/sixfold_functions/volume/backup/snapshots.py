"""Snapshots in a backup: the state of a volume's owner at an LSN, as bytes that the volume does not interpret.

The bytes are stored in parts, `parts/UPLOAD/NUMBER`. A part has the format of an object with one record, so it is
checked and encrypted like the log. The manifest `snapshots/LSN-TIMELINE` is created last, and commits the snapshot.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from sixfold.files.object_store import ObjectMissingError
from sixfold_functions.volume.backup import archive, object_format, timeline
from sixfold_functions.volume.backup.chain import Batch, Piece
from sixfold_functions.volume.backup.object_format import ObjectDamagedError

MANIFESTS = "snapshots/"
PARTS = "parts/"
PART_BYTES = 8 * 1024 * 1024
"""Size of a part. One part is in memory at a time."""
SNAPSHOT_BYTES_MAX = 1 << 40
SNAPSHOTS_MAX = 1_000
LABEL_BYTES_MAX = 1_024
UPLOAD_MS_MAX = 24 * 3_600_000
"""Maximum time to store a snapshot. Parts without a manifest are deleted after twice this time."""
_MANIFEST = re.compile(r"snapshots/(\d{20})-(\d{1,9})")
_PART = re.compile(r"parts/((\d{1,20})-[0-9a-f]+)/\d+")


class SnapshotError(archive.BackupError):
    """A snapshot does not exist, or cannot be stored or deleted. Nothing was changed."""


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a stored snapshot: its LSN, its size, and where its data is. The backup stores this as the manifest."""

    lsn: int
    """The state contains all records up to this one, and no later one."""
    label: str
    """A short text that the volume's owner chooses. It is not encrypted."""
    size_bytes: int = 0
    committed_ms: int
    """When the record at `lsn` was committed."""
    timeline: int
    first_lsn: int
    """First LSN of the batch with the record at `lsn`. The log is kept from here on."""
    origin_epoch: int
    backlink_epoch: int
    holder: str
    """The volume whose backup has the parts. For the first snapshot of a clone, that is its source."""
    upload: str
    """Folder of the parts: the time at which the upload began, and a random tag."""
    parts: int = 0

    @property
    def name(self) -> str:
        return f"{MANIFESTS}{self.lsn:020d}-{self.timeline}"

    def part_name(self, number: int) -> str:
        """Returns the name of the object that has the part `number` of this snapshot's data. The first part is 1."""
        return f"{PARTS}{self.upload}/{number:06d}"

    def follows(self, batch: Batch) -> bool:
        """Whether the snapshot was taken at `batch`.

        Compares epoch and time too, because a restore can reuse an LSN.
        """
        mine = self.first_lsn, self.origin_epoch, self.committed_ms
        return mine == (batch.first_lsn, batch.origin_epoch, batch.committed_at_ms)


class Catalog(NamedTuple):
    """All snapshots that were found in a backup, and the names of those whose description cannot be read."""

    snapshots: list[Snapshot]
    """In the order of their LSNs."""
    damaged: dict[str, str]
    """Names of manifests that cannot be read, with the reason."""


def lsn_of(name: str) -> int | None:
    """Parses the object name `snapshots/LSN-TIMELINE` and returns the LSN; None for any other name."""
    found = _MANIFEST.fullmatch(name)
    return int(found.group(1)) if found else None


def upload_of(name: str) -> tuple[str, int] | None:
    """Parses the name `parts/UPLOAD/NUMBER` of an object with snapshot data. Returns None for any other name.

    The result is the id of the upload, and its start time in Unix milliseconds.
    """
    found = _PART.fullmatch(name)
    return (found.group(1), int(found.group(2))) if found else None


def catalog(kept: archive.Archive) -> Catalog:
    """Reads the descriptions of all snapshots in the backup `kept`. Raises StoreError.

    Only snapshots that the last call of `kept.refresh` found are included.
    """
    found = Catalog([], {})
    for name in kept.others:
        if lsn_of(name) is None:
            continue
        try:
            digest, _, about = kept.store.read(name).partition(b"\n")
        except ObjectMissingError:
            continue  # deleted in the meantime
        snapshot = None
        if digest == hashlib.sha256(about).hexdigest().encode():
            with contextlib.suppress(msgspec.DecodeError):
                snapshot = msgspec.json.decode(about, type=Snapshot)
        if snapshot is not None and snapshot.name == name:
            found.snapshots.append(snapshot)
        else:
            found.damaged[name] = "the manifest was changed: its SHA-256 or its name does not match"
    return found


def usable(kept: archive.Archive, snapshots: list[Snapshot], number: int | None = None) -> list[Snapshot]:
    """Returns the snapshots from which a timeline (branch of history) of the backup `kept` can be restored.

    Such a snapshot was taken at a record of this timeline, and the backup still has the later records. `number`
    identifies the timeline; the default is the one that is currently selected in the backup.
    """
    history = timeline.forks(kept.timelines, kept.timeline if number is None else number)
    return [
        each for each in snapshots if timeline.has(history, each.timeline, each.lsn) and each.first_lsn > kept.start_lsn
    ]


def listed(kept: archive.Archive) -> list[Snapshot]:
    """Returns the snapshots from which a volume's backup can be restored, the oldest first. Raises StoreError."""
    return usable(kept, catalog(kept).snapshots)


def is_in_log(kept: archive.Archive, snapshot: Snapshot) -> bool:
    """Returns whether the backup `kept` has the log record at which `snapshot` was taken.

    Raises StoreError or ObjectDamagedError.
    """
    return snapshot.lsn <= kept.chain.last_lsn and snapshot.follows(kept.batch(snapshot.lsn))


def commit(kept: archive.Archive, snapshot: Snapshot) -> bool:
    """Makes an uploaded snapshot visible by storing its description. Raises StoreError.

    Returns False if a snapshot at this LSN already exists.
    """
    about = msgspec.json.encode(snapshot)
    return kept.store.create(snapshot.name, hashlib.sha256(about).hexdigest().encode() + b"\n" + about)


def _owner(snapshot: Snapshot) -> str:
    """Returns the text that identifies `snapshot` in the header of each of its data objects.

    Readers compare it, so an object of another snapshot is refused.
    """
    return f"{snapshot.holder} (snapshot {snapshot.upload} at LSN {snapshot.lsn})"


def write_part(kept: archive.Archive, snapshot: Snapshot, number: int, data: bytes, *, last: bool) -> None:
    """Stores `data` as one numbered part of a snapshot, in the backup archive `kept`.

    The part is encrypted if the archive has a key. Raises StoreError.
    """
    writing = object_format.Writing(_owner(snapshot), kept.keyring)
    writing.add(Batch(number, 0, 0, 0, [number] if last else [], [data]))
    kept.store.replace(snapshot.part_name(number), writing.done()[1])


def _where(snapshot: Snapshot, url: str, number: int) -> str:
    return f"{url}: object {snapshot.holder}/{snapshot.part_name(number)} of the snapshot at LSN {snapshot.lsn}"


def _stored(kept: archive.Archive, snapshot: Snapshot, number: int) -> bytes:
    try:
        return kept.whole_store.read(f"{snapshot.holder}/{snapshot.part_name(number)}")
    except ObjectMissingError:
        raise ObjectDamagedError(f"{_where(snapshot, kept.url, number)} is missing; use another snapshot") from None


def read_part(holder: archive.Archive, snapshot: Snapshot, number: int) -> bytes:
    """Returns the part `number` of a snapshot's data from the backup `holder`, checked and decrypted.

    Raises StoreError, ObjectDamagedError or KeyMissingError.
    """
    data, where = _stored(holder, snapshot, number), _where(snapshot, holder.url, number)
    piece = Piece(0, number, number, 0, 0)
    [batch] = object_format.batches_of(data, where, piece=piece, volume=_owner(snapshot), keyring=holder.keyring)
    if bool(batch.consistency_points) != (number == snapshot.parts):
        raise ObjectDamagedError(f"{where}: the manifest says that part {snapshot.parts} is the last, the parts do not")
    return batch.payloads[0]


def check(kept: archive.Archive, snapshot: Snapshot, *, decrypt: bool = True) -> Iterator[int]:
    """Reads and checks the data of `snapshot` in the backup `kept`, part by part. Yields the number of each part.

    If `decrypt` is false, or if the data is in another volume's backup, only the checksums are checked. Raises
    StoreError, ObjectDamagedError or KeyMissingError.
    """
    for number in range(1, snapshot.parts + 1):
        if decrypt and snapshot.holder == kept.volume:
            read_part(kept, snapshot, number)
        else:
            data, where = _stored(kept, snapshot, number), _where(snapshot, kept.url, number)
            object_format.check(data, where, piece=Piece(0, number, number, 0, 0), volume=_owner(snapshot))
        yield number


def delete_parts(kept: archive.Archive, upload: str) -> None:
    """Deletes the snapshot data that was stored under the id `upload` in the backup `kept`. Raises StoreError."""
    for item in kept.store.names(f"{PARTS}{upload}/"):
        kept.store.delete(item.name)


def copy(holder: archive.Archive, snapshot: Snapshot, target: archive.Archive, now_ms: int) -> None:
    """Copies `snapshot` from the backup `holder` to the backup `target`, encrypted with the data key of `target`.

    Raises StoreError, ObjectDamagedError or KeyMissingError.
    """
    upload = f"{now_ms}-{snapshot.upload.partition('-')[2]}"
    made = msgspec.structs.replace(snapshot, holder=target.volume, timeline=0, upload=upload)
    for number in range(1, snapshot.parts + 1):
        write_part(target, made, number, read_part(holder, snapshot, number), last=number == snapshot.parts)
    commit(target, made)


def reencrypt(kept: archive.Archive, snapshot: Snapshot) -> Iterator[bool]:
    """Re-encrypts the data of `snapshot` with the backup's current data key, part by part.

    Yields for each part whether it had to be rewritten. Raises StoreError, ObjectDamagedError or KeyMissingError.
    """
    current = kept.keyring.current
    if current is None or snapshot.holder != kept.volume:
        return
    for number in range(1, snapshot.parts + 1):
        start = kept.store.read(snapshot.part_name(number), 0, object_format.HEAD_BYTES_GUESS)
        envelope = object_format.head_of(start, _where(snapshot, kept.url, number)).envelope
        is_stale = envelope is None or envelope.data_key != current.blob
        if is_stale:
            write_part(kept, snapshot, number, read_part(kept, snapshot, number), last=number == snapshot.parts)
        yield is_stale
