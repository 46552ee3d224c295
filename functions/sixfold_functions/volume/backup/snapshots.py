"""Snapshots in a backup: the state of a volume's owner at an LSN, as bytes that the volume does not interpret.

The bytes are stored in parts, `parts/UPLOAD/NUMBER`. A part has the format of an object with one record, so it is
checked like the log. The manifest `snapshots/LSN-TIMELINE` is created last, and commits the snapshot.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from sixfold_functions.shared.stores.object_store import ObjectMissingError
from sixfold_functions.volume.backup import object_format, timeline
from sixfold_functions.volume.backup.archive import Archive, BackupError
from sixfold_functions.volume.backup.chain import BackupBatch, BackupObject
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


class SnapshotError(BackupError):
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
    """Directory of the parts: the time at which the upload started, and a random tag."""
    parts: int = 0

    @property
    def name(self) -> str:
        return f"{MANIFESTS}{self.lsn:020d}-{self.timeline}"

    def format_part_name(self, number: int) -> str:
        """Returns the name of the object that has the part `number` of this snapshot's data. The first part is 1."""
        return f"{PARTS}{self.upload}/{number:06d}"

    def is_taken_at(self, batch: BackupBatch) -> bool:
        """Whether the snapshot was taken at `batch`.

        Compares epoch and time too, because a restore can reuse an LSN.
        """
        position = self.first_lsn, self.origin_epoch, self.committed_ms
        return position == (batch.first_lsn, batch.origin_epoch, batch.committed_at_ms)


class SnapshotCatalog(NamedTuple):
    """All snapshots that were found in a backup, and the names of those whose description cannot be read."""

    snapshots: list[Snapshot]
    """In the order of their LSNs."""
    damaged: dict[str, str]
    """Names of manifests that cannot be read, with the reason."""


def parse_manifest_lsn(name: str) -> int | None:
    """Parses the object name `snapshots/LSN-TIMELINE` and returns the LSN; None for any other name."""
    match = _MANIFEST.fullmatch(name)
    return int(match.group(1)) if match else None


def parse_upload(name: str) -> tuple[str, int] | None:
    """Parses the name `parts/UPLOAD/NUMBER` of an object with snapshot data. Returns None for any other name.

    The result is the id of the upload, and its start time in Unix milliseconds.
    """
    match = _PART.fullmatch(name)
    return (match.group(1), int(match.group(2))) if match else None


def read_catalog(archive: Archive) -> SnapshotCatalog:
    """Reads the descriptions of all snapshots in the backup `archive`. Raises StoreError.

    Only snapshots that the last call of `archive.refresh` found are included.
    """
    catalog = SnapshotCatalog([], {})
    for name in archive.other_names:
        if parse_manifest_lsn(name) is None:
            continue
        try:
            digest, _, manifest_json = archive.store.read(name).partition(b"\n")
        except ObjectMissingError:
            continue  # deleted in the meantime
        snapshot = None
        if digest == hashlib.sha256(manifest_json).hexdigest().encode():
            with contextlib.suppress(msgspec.DecodeError):
                snapshot = msgspec.json.decode(manifest_json, type=Snapshot)
        if snapshot is not None and snapshot.name == name:
            catalog.snapshots.append(snapshot)
        else:
            catalog.damaged[name] = "the manifest was changed: its SHA-256 or its name does not match"
    return catalog


def filter_usable(archive: Archive, snapshots: list[Snapshot], number: int | None = None) -> list[Snapshot]:
    """Returns the snapshots from which a timeline (branch of history) of the backup `archive` can be restored.

    Such a snapshot was taken at a record of this timeline, and the backup still has the later records. `number`
    identifies the timeline; the default is the one that is currently selected in the backup.
    """
    history = timeline.build_history(archive.timelines, archive.timeline if number is None else number)
    return [
        snapshot
        for snapshot in snapshots
        if timeline.has_record(history, snapshot.timeline, snapshot.lsn) and snapshot.first_lsn > archive.start_lsn
    ]


def list_snapshots(archive: Archive) -> list[Snapshot]:
    """Returns the snapshots from which a volume's backup can be restored, the oldest first. Raises StoreError."""
    return filter_usable(archive, read_catalog(archive).snapshots)


def is_in_log(archive: Archive, snapshot: Snapshot) -> bool:
    """Returns whether the backup `archive` has the log record at which `snapshot` was taken.

    Raises StoreError or ObjectDamagedError.
    """
    return snapshot.lsn <= archive.chain.last_lsn and snapshot.is_taken_at(archive.read_batch(snapshot.lsn))


def commit(archive: Archive, snapshot: Snapshot) -> bool:
    """Makes an uploaded snapshot visible by storing its description. Raises StoreError.

    Returns False if a snapshot at this LSN already exists.
    """
    manifest_json = msgspec.json.encode(snapshot)
    return archive.store.create(
        snapshot.name, hashlib.sha256(manifest_json).hexdigest().encode() + b"\n" + manifest_json
    )


def _format_owner(snapshot: Snapshot) -> str:
    """Returns the text that identifies `snapshot` in the header of each of its data objects.

    Readers compare it, so an object of another snapshot is rejected.
    """
    return f"{snapshot.holder} (snapshot {snapshot.upload} at LSN {snapshot.lsn})"


def write_part(archive: Archive, snapshot: Snapshot, number: int, data: bytes, *, is_last: bool) -> None:
    """Stores `data` as one numbered part of a snapshot, in the backup archive `archive`.

    Raises StoreError.
    """
    writing = object_format.ObjectBuilder(_format_owner(snapshot))
    writing.add(BackupBatch(number, 0, 0, 0, [number] if is_last else [], [data]))
    archive.store.replace(snapshot.format_part_name(number), writing.finish()[1])


def _describe_part(snapshot: Snapshot, url: str, number: int) -> str:
    return f"{url}: object {snapshot.holder}/{snapshot.format_part_name(number)} of the snapshot at LSN {snapshot.lsn}"


def _read_raw_part(archive: Archive, snapshot: Snapshot, number: int) -> bytes:
    try:
        return archive.root_store.read(f"{snapshot.holder}/{snapshot.format_part_name(number)}")
    except ObjectMissingError:
        raise ObjectDamagedError(
            f"{_describe_part(snapshot, archive.url, number)} is missing; use another snapshot"
        ) from None


def read_part(archive: Archive, snapshot: Snapshot, number: int) -> bytes:
    """Returns the part `number` of a snapshot's data from the store of `archive`, checked.

    Raises StoreError or ObjectDamagedError.
    """
    data = _read_raw_part(archive, snapshot, number)
    location = _describe_part(snapshot, archive.url, number)
    backup_object = BackupObject(0, number, number, 0, 0)
    [batch] = object_format.decode_batches(data, location, backup_object=backup_object, volume=_format_owner(snapshot))
    if bool(batch.consistency_points) != (number == snapshot.parts):
        raise ObjectDamagedError(
            f"{location}: the manifest says that part {snapshot.parts} is the last, the parts do not"
        )
    return batch.payloads[0]


def check(archive: Archive, snapshot: Snapshot) -> Iterator[int]:
    """Reads and checks the data of `snapshot` in the backup `archive`, part by part. Yields the number of each part.

    Raises StoreError or ObjectDamagedError.
    """
    for number in range(1, snapshot.parts + 1):
        read_part(archive, snapshot, number)
        yield number


def delete_parts(archive: Archive, upload: str) -> None:
    """Deletes the snapshot data that was stored under the id `upload` in the backup `archive`. Raises StoreError."""
    for item in archive.store.names(f"{PARTS}{upload}/"):
        archive.store.delete(item.name)


def copy(snapshot: Snapshot, target: Archive, now_ms: int) -> None:
    """Copies `snapshot` to the backup `target`, which is in the same store.

    Raises StoreError or ObjectDamagedError.
    """
    upload = f"{now_ms}-{snapshot.upload.partition('-')[2]}"
    target_snapshot = msgspec.structs.replace(snapshot, holder=target.volume, timeline=0, upload=upload)
    for number in range(1, snapshot.parts + 1):
        write_part(
            target, target_snapshot, number, read_part(target, snapshot, number), is_last=number == snapshot.parts
        )
    commit(target, target_snapshot)
