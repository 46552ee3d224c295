"""Moves the backups of all volumes of a data directory to another location, while they run. All functions block.

Snapshots, and the log that the storage nodes have deleted, exist only in the backup. So a move has three steps: copy
everything, switch to the new location, and copy again what was written in the meantime. A writer checks the location
after each write. So either the second copy includes its object, or the writer sees the switch. Nothing is deleted,
because clones still read the old location.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

import msgspec

from sixfold.files.lock import FileLock
from sixfold.files.state_file import StateFile
from sixfold_functions.shared.stores import object_store
from sixfold_functions.shared.stores.object_store import ObjectInfo, ObjectMissingError, Store
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.backup import archive, chain, object_cipher, snapshots, timeline
from sixfold_functions.volume.backup.stores import VolumeStore

ANY_EPOCH = 1 << 63
PASSES_MAX = 20
_PENDING = "_backup-move"
_EPOCHS = "_epochs/"
_COMPARED_BYTES = 4096
"""Objects are compared by their first bytes only. These include the head's SHA-256, and the head has all checksums."""

Progress = Callable[[str, int, int], None]
"""Called with a volume's name, the copied bytes and all bytes."""


class _PendingMove(msgspec.Struct, frozen=True):
    """Marks a move of the backups as unfinished: objects written to `old_url` during the move must still be copied."""

    old_url: str
    without: list[str]


PENDING_MOVE = StateFile(
    f"volume/{_PENDING}",
    _PendingMove,
    on_damage="refuse",
    fix="delete it, and check the backups with `sixfold backup verify`",
)
EPOCH = StateFile(f"volume/{_EPOCHS}*", int, on_damage="refuse", fix="restore the system again from its backup")


def _open_local_store(data_dir: Path) -> Store:
    return object_store.DirectoryStore((data_dir / "volume").absolute())


def store_epoch(data_dir: Path, volume: str, epoch: int) -> None:
    """Stores the epoch with which `volume` was restored in this data directory.

    Each restore starts a new history (a timeline) in the backup. When the backup is moved, timelines with a higher
    epoch are skipped, because other systems created them.
    """
    _open_local_store(data_dir).replace(_EPOCHS + volume, EPOCH.encode(epoch))


def _read_epoch(data_dir: Path, volume: str) -> int:
    return EPOCH.read(data_dir / "volume" / _EPOCHS / volume) or 0


def move(
    data_dir: Path, url: str, *, excluded_volumes: Collection[str] = (), progress: Progress = lambda *_: None
) -> None:
    """Copies the volumes' backups to `url`, and makes it the backup location. Skips the volumes named in `excluded_volumes`.

    After an interruption, call it again. Raises StoreError, BackupError, ObjectDamagedError and OSError.
    """
    local = _open_local_store(data_dir)
    with _lock_move(data_dir):
        _finish(data_dir, progress)
        old_url = settings.list_backup_urls(data_dir)[-1]
        if old_url != url:
            VolumeStore(url, data_dir).prepare()
            for volume in _list_volumes(old_url, excluded_volumes):
                _copy(data_dir, volume, old_url, url, progress, overwrite=True)
            local.replace(_PENDING, PENDING_MOVE.encode(_PendingMove(old_url, list(excluded_volumes))))
            settings.set_backup_url(data_dir, url)
            _finish(data_dir, progress)


def abandon(data_dir: Path, url: str) -> None:
    """Makes `url` the backup location, without copying the existing backups there. Raises StoreError and OSError."""
    with _lock_move(data_dir):
        _open_local_store(data_dir).delete(_PENDING)
        settings.set_backup_url(data_dir, url)


def catch_up(data_dir: Path, volume: str, old_url: str, progress: Progress = lambda *_: None) -> None:
    """If the backup of `volume` has moved away from `old_url`, copies the objects that the new location lacks.

    Raises StoreError, BackupError, ObjectDamagedError and OSError.
    """
    url = settings.list_backup_urls(data_dir)[-1]
    if url != old_url:
        _copy(data_dir, volume, old_url, url, progress, overwrite=False)


@contextlib.contextmanager
def _lock_move(data_dir: Path) -> Iterator[None]:
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = FileLock(data_dir / "volume" / f"{_PENDING}.lock")
    lock.acquire(wait=True)
    try:
        yield
    finally:
        lock.release()


def _finish(data_dir: Path, progress: Progress) -> None:
    pending = PENDING_MOVE.read(data_dir / "volume" / _PENDING)
    if pending is None:
        return
    for volume in _list_volumes(pending.old_url, pending.without):
        catch_up(data_dir, volume, pending.old_url, progress)
    _open_local_store(data_dir).delete(_PENDING)


def _list_volumes(url: str, excluded_volumes: Collection[str]) -> list[str]:
    """Returns the names of the volumes that have a backup at `url`, except those in `excluded_volumes`.

    A backup counts even if it has only a snapshot and no record yet.
    """
    paths = (item.name.partition("/") for item in object_store.open_store(url).names())
    return sorted(
        {name for name, _, rest in paths if topics.is_name(name) and _copy_rank(rest) and name not in excluded_volumes}
    )


def _copy_rank(name: str) -> int:
    """Returns the position of an object in the order of copying; 0 for an unknown object.

    Records are copied after keys and snapshots, so that an unfinished copy does not look complete.
    """
    order = (
        archive.KEYS,
        timeline.FORK,
        snapshots.PARTS,
        snapshots.MANIFESTS,
        archive.CLONES,
        archive.START,
        "redo/",
        "quiet/",
    )
    return next((rank for rank, prefix in enumerate(order, 1) if timeline.split_name(name)[1].startswith(prefix)), 0)


def _copy(data_dir: Path, volume: str, old_url: str, url: str, progress: Progress, *, overwrite: bool) -> None:
    """Copies the backup of `volume` from `old_url` to `url`. Skips objects that are already there.

    With `overwrite`, it also copies objects that are there but differ.
    """
    source, target = (archive.Archive(VolumeStore(store_url, data_dir), volume) for store_url in (old_url, url))
    source.refresh()
    target.refresh()
    epoch = _read_epoch(data_dir, volume)
    own_timelines = {
        0,
        *(number for number, source_timeline in source.timelines.items() if source_timeline.epoch <= epoch),
    }
    _check_same_history(source, target, own_timelines)
    target_items = {item.name: item for item in target.store.names()}
    copied_names = set() if overwrite else set(target_items)
    for _ in range(PASSES_MAX):
        listed = [
            source_item
            for source_item in source.store.names()
            if _copy_rank(source_item.name) and _parse_timeline_number(source_item.name) in own_timelines
        ]
        items = sorted(
            (source_item for source_item in listed if source_item.name not in copied_names),
            key=lambda source_item: _copy_rank(source_item.name),
        )
        is_complete = True
        total_bytes = sum(source_item.size for source_item in items)
        for item, copied_bytes in zip(
            items, itertools.accumulate(source_item.size for source_item in items), strict=True
        ):
            try:
                if item.name not in target_items or not _is_same(source, target, item, target_items[item.name]):
                    target.store.replace(item.name, source.store.read(item.name))
                copied_names.add(item.name)
            except ObjectMissingError:  # merged into an object that the next listing has
                is_complete = is_complete and item.name.rpartition("/")[0].endswith("quiet")
            progress(volume, copied_bytes, total_bytes)
        # A listing may have a new manifest without its parts.
        if is_complete and not any(snapshots.parse_manifest_lsn(source_item.name) for source_item in items):
            return
    raise archive.BackupError(f"{old_url}: the backup of volume {volume} keeps changing while it is copied; try again")


def _parse_timeline_number(name: str) -> int:
    return int(name.rpartition("-")[2]) if snapshots.parse_manifest_lsn(name) else timeline.split_name(name)[0]


def _is_same(source: archive.Archive, target: archive.Archive, item: ObjectInfo, target_item: ObjectInfo) -> bool:
    smaller, larger = sorted((item.size, target_item.size))
    if larger not in (smaller, object_cipher.compute_stored_size(smaller)):  # only one of them may be encrypted
        return False
    size = min(item.size, _COMPARED_BYTES)
    return not size or source.store.read(item.name, 0, size) == target.store.read(item.name, 0, size)


def _check_same_history(source: archive.Archive, target: archive.Archive, own_timelines: Collection[int]) -> None:
    """Raises BackupError if `source` and `target` are backups of different volumes that have the same name.

    Two backups of the same volume have the same timelines (branches of history), and commit times that rise with the
    LSNs across both.
    """
    backup_objects: Iterator[chain.BackupObject] = (
        backup_object for backup_object in source.stored | target.stored if not backup_object.timeline
    )
    stamps = sorted(
        {
            end
            for backup_object in backup_objects
            for end in (
                (backup_object.first_lsn, backup_object.first_ms),
                (backup_object.last_lsn, backup_object.last_ms),
            )
        }
    )
    is_ascending = all(
        earlier[0] < later[0] and earlier[1] <= later[1] for earlier, later in itertools.pairwise(stamps)
    )
    if not is_ascending or any(
        number not in own_timelines or source.timelines[number] != target_timeline
        for number, target_timeline in target.timelines.items()
    ):
        raise archive.BackupError(
            f"{target.url}/{target.volume} has the backup of another volume with this name than {source.url}; move that "
            "directory away, then try again"
        )
