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

from sixfold.files import object_store
from sixfold.files.lock import FileLock
from sixfold.files.object_store import Item, ObjectMissingError, Store
from sixfold_functions.volume import settings, topics
from sixfold_functions.volume.backup import archive, chain, snapshots, timeline

ANY_EPOCH = 1 << 63
PASSES_MAX = 20
_PENDING = "_backup-move"
_EPOCHS = "_epochs/"
_COMPARED_BYTES = 4096
"""Objects are compared by their first bytes only. These include the head's SHA-256, and the head has all checksums."""

Progress = Callable[[str, int, int], None]
"""Called with a volume's name, the copied bytes and all bytes."""


class _Pending(msgspec.Struct, frozen=True):
    """Marks a move of the backups as unfinished: objects written to `old_url` during the move must still be copied."""

    old_url: str
    without: list[str]


def _local(data_dir: Path) -> Store:
    return object_store.FolderStore((data_dir / "volume").absolute())


def note_epoch(data_dir: Path, volume: str, epoch: int) -> None:
    """Stores the epoch with which `volume` was restored in this data directory.

    Each restore starts a new history (a timeline) in the backup. When the backup is moved, timelines with a higher
    epoch are skipped, because other systems created them.
    """
    _local(data_dir).replace(_EPOCHS + volume, b"%d" % epoch)


def _noted_epoch(data_dir: Path, volume: str) -> int:
    try:
        return int(_local(data_dir).read(_EPOCHS + volume))
    except ObjectMissingError:
        return 0


def move(data_dir: Path, url: str, *, without: Collection[str] = (), progress: Progress = lambda *_: None) -> None:
    """Copies the volumes' backups to `url`, and makes it the backup location. Skips the volumes named in `without`.

    After an interruption, call it again. Raises StoreError, BackupError, ObjectDamagedError and OSError.
    """
    local = _local(data_dir)
    with _locked(data_dir):
        _finish(data_dir, progress)
        old_url = settings.backup_urls(data_dir)[-1]
        if old_url != url:
            for volume in _volumes(old_url, without):
                _copy(data_dir, volume, old_url, url, progress, replaces=True)
            local.replace(_PENDING, msgspec.json.encode(_Pending(old_url, list(without))))
            settings.set_backup_url(data_dir, url)
            _finish(data_dir, progress)


def abandon(data_dir: Path, url: str) -> None:
    """Makes `url` the backup location, without copying the existing backups there. Raises StoreError and OSError."""
    with _locked(data_dir):
        _local(data_dir).delete(_PENDING)
        settings.set_backup_url(data_dir, url)


def catch_up(data_dir: Path, volume: str, old_url: str, progress: Progress = lambda *_: None) -> None:
    """If the backup of `volume` has moved away from `old_url`, copies the objects that the new location lacks.

    Raises StoreError, BackupError, ObjectDamagedError and OSError.
    """
    url = settings.backup_urls(data_dir)[-1]
    if url != old_url:
        _copy(data_dir, volume, old_url, url, progress, replaces=False)


@contextlib.contextmanager
def _locked(data_dir: Path) -> Iterator[None]:
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = FileLock(data_dir / "volume" / f"{_PENDING}.lock")
    lock.acquire(wait=True)
    try:
        yield
    finally:
        lock.release()


def _finish(data_dir: Path, progress: Progress) -> None:
    try:
        pending = msgspec.json.decode(_local(data_dir).read(_PENDING), type=_Pending)
    except ObjectMissingError:
        return
    for volume in _volumes(pending.old_url, pending.without):
        catch_up(data_dir, volume, pending.old_url, progress)
    _local(data_dir).delete(_PENDING)


def _volumes(url: str, without: Collection[str]) -> list[str]:
    """Returns the names of the volumes that have a backup at `url`, except those in `without`.

    A backup counts even if it has only a snapshot and no record yet.
    """
    paths = (item.name.partition("/") for item in object_store.open_store(url).names())
    return sorted({name for name, _, rest in paths if topics.is_name(name) and _rank(rest) and name not in without})


def _rank(name: str) -> int:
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
    return next((rank for rank, prefix in enumerate(order, 1) if timeline.split(name)[1].startswith(prefix)), 0)


def _copy(data_dir: Path, volume: str, old_url: str, url: str, progress: Progress, *, replaces: bool) -> None:
    """Copies the backup of `volume` from `old_url` to `url`. Skips objects that are already there.

    With `replaces`, it also copies objects that are there but differ, for example after a re-encryption.
    """
    source, target = (archive.Archive(object_store.open_store(each), volume) for each in (old_url, url))
    source.refresh()
    target.refresh()
    epoch = _noted_epoch(data_dir, volume)
    own = {0, *(number for number, each in source.timelines.items() if each.epoch <= epoch)}
    _check_same_history(source, target, own)
    there = {item.name: item for item in target.store.names()}
    done = set() if replaces else set(there)
    for _ in range(PASSES_MAX):
        listed = [each for each in source.store.names() if _rank(each.name) and _timeline(each.name) in own]
        items = sorted((each for each in listed if each.name not in done), key=lambda each: _rank(each.name))
        is_whole, total_bytes = True, sum(each.size for each in items)
        for item, copied_bytes in zip(items, itertools.accumulate(each.size for each in items), strict=True):
            try:
                if there.get(item.name) != item or not _is_same(source.store, target.store, item):
                    target.store.replace(item.name, source.store.read(item.name))
                done.add(item.name)
            except ObjectMissingError:  # merged into an object that the next listing has
                is_whole = is_whole and item.name.rpartition("/")[0].endswith("quiet")
            progress(volume, copied_bytes, total_bytes)
        # A listing may have a new manifest without its parts.
        if is_whole and not any(snapshots.lsn_of(each.name) for each in items):
            return
    raise archive.BackupError(f"{old_url}: the backup of volume {volume} keeps changing while it is copied; try again")


def _timeline(name: str) -> int:
    return int(name.rpartition("-")[2]) if snapshots.lsn_of(name) else timeline.split(name)[0]


def _is_same(source: Store, target: Store, item: Item) -> bool:
    size = min(item.size, _COMPARED_BYTES)
    return not size or source.read(item.name, 0, size) == target.read(item.name, 0, size)


def _check_same_history(source: archive.Archive, target: archive.Archive, own: Collection[int]) -> None:
    """Raises BackupError if `source` and `target` are backups of different volumes that have the same name.

    Two backups of the same volume have the same timelines (branches of history), and commit times that rise with the
    LSNs across both.
    """
    pieces: Iterator[chain.Piece] = (each for each in source.stored | target.stored if not each.timeline)
    stamps = sorted(
        {end for each in pieces for end in ((each.first_lsn, each.first_ms), (each.last_lsn, each.last_ms))}
    )
    ascends = all(one[0] < other[0] and one[1] <= other[1] for one, other in itertools.pairwise(stamps))
    if not ascends or any(
        number not in own or source.timelines[number] != each for number, each in target.timelines.items()
    ):
        raise archive.BackupError(
            f"{target.url}/{target.volume} has the backup of another volume with this name than {source.url}; move that "
            "folder away, then try again"
        )
