"""Retention in a backup: deletes the log before the oldest snapshot, and deletes snapshots on request.

The log stays while a clone reads it, and while a time within the restore window needs it. A store has no locks. So a
process first writes a marker for what it plans to do. Then it lists the markers of other processes, and backs off if
there is a conflict. Of two processes in conflict, at least one sees the other's marker.
"""

from __future__ import annotations

from collections.abc import Callable

from sixfold import clock
from sixfold_functions.volume.backup import archive, snapshots, timeline
from sixfold_functions.volume.backup.object_format import ObjectDamagedError
from sixfold_functions.volume.backup.snapshots import Snapshot, SnapshotError


class Pruner:
    """Deletes the records and snapshots that a volume's backup no longer needs.

    Verifying a snapshot can take long. It ends early when the constructor's callback `stopped` returns True.
    """

    def __init__(self, kept: archive.Archive, retention_ms: int, stopped: Callable[[], bool] = lambda: False) -> None:
        self._kept = kept
        self._retention_ms = retention_ms
        self._stopped = stopped
        self._sound: set[Snapshot] = set()

    def prune(self, now_ms: int) -> int:
        """Deletes expired records and unusable snapshots. Returns the last LSN that the storage nodes may delete.

        Records before a snapshot are deleted only after the whole snapshot was read and verified. Raises StoreError,
        ObjectDamagedError and KeyMissingError.
        """
        kept = self._kept
        kept.refresh()
        found = self._catalog()
        self._delete_unusable(found, now_ms)
        usable = snapshots.usable(kept, found)
        if not usable or not snapshots.is_in_log(kept, usable[0]) or not self._is_sound(usable[0]):
            return 0
        if (lsn := self._deletable_lsn(found)) > kept.start_lsn:
            kept.store.replace(f"{archive.PRUNING}{lsn:020d}", b"")
            kept.refresh()
            if self._deletable_lsn(self._catalog()) >= lsn:
                kept.begin_after(lsn, self._retention_ms)
        self._delete_log()
        return usable[0].first_lsn - 1

    def _catalog(self) -> list[Snapshot]:
        found = snapshots.catalog(self._kept)
        for name, problem in found.damaged.items():
            raise ObjectDamagedError(
                f"{self._kept.url}: object {self._kept.volume}/{name}: {problem}. No log is deleted until you "
                f"delete it: sixfold volume snapshot delete {snapshots.lsn_of(name)} --volume {self._kept.volume}"
            )
        return found.snapshots

    def _is_sound(self, snapshot: Snapshot) -> bool:
        if snapshot not in self._sound:
            if any(self._stopped() for _ in snapshots.check(self._kept, snapshot)):
                return False
            self._sound.add(snapshot)
        return True

    def _deletable_lsn(self, found: list[Snapshot]) -> int:
        kept = self._kept
        window_ms = kept.latest_ms - self._retention_ms
        bases = _bases(kept, found, window_ms)
        if bases is None or 0 in archive.clone_bases(kept) or not all(map(self._is_sound, bases)):
            return 0
        pinned = [each for each in found if each.lsn in archive.clone_bases(kept)]
        return min(each.first_lsn for each in (*bases, *pinned)) - 1

    def _delete_log(self) -> None:
        """Deletes the backup objects whose records have all expired, and the marker objects of earlier deletions.

        The marker that says where the log now starts is kept.
        """
        kept = self._kept
        for piece in kept.stored:
            if piece.last_lsn <= kept.start_lsn:
                kept.store.delete(piece.name)
        for name in kept.others:
            start_lsn = archive.marked_lsn(name, archive.START)
            if name.startswith(archive.PRUNING) or 0 < start_lsn < kept.start_lsn:
                kept.store.delete(name)

    def _delete_unusable(self, found: list[Snapshot], now_ms: int) -> None:
        """Deletes the snapshots that neither a clone nor a restore within the retention period can use.

        Also deletes the data of snapshot uploads that never finished.
        """
        kept = self._kept
        numbers = timeline.since(kept.timelines, kept.latest_ms - self._retention_ms)
        needed = {each for number in numbers for each in snapshots.usable(kept, found, number)}
        for each in found:
            if each not in needed and each.lsn not in archive.clone_bases(kept):
                kept.store.delete(each.name)
                snapshots.delete_parts(kept, each.upload)
        known = {each.upload for each in found}
        for upload, began_ms in set(filter(None, map(snapshots.upload_of, kept.others))):
            if upload not in known and now_ms - began_ms > 2 * snapshots.UPLOAD_MS_MAX:
                snapshots.delete_parts(kept, upload)


def _bases(kept: archive.Archive, found: list[Snapshot], window_ms: int) -> list[Snapshot] | None:
    """Returns the snapshots that are needed to restore the volume to the time `window_ms` or any later time.

    A backup's history can have several branches ("timelines"). The result has the oldest snapshot of each timeline that
    was in use since that time. Returns None if one of these timelines has no snapshot from that time or earlier.
    """
    bases = []
    for number in timeline.since(kept.timelines, window_ms):
        usable = snapshots.usable(kept, found, number)
        if not usable or usable[0].committed_ms > window_ms:
            return None
        bases.append(usable[0])
    return bases


def delete_snapshot(kept: archive.Archive, lsn: int) -> None:
    """Deletes the snapshot at `lsn`, even if it is damaged.

    Raises SnapshotError if there is none, or if a clone or a restore within the retention period needs it. Raises
    StoreError.
    """
    kept.refresh()
    found = snapshots.catalog(kept)
    damaged = [name for name in found.damaged if snapshots.lsn_of(name) == lsn]
    for name in damaged:
        kept.store.delete(name)  # its parts are deleted later, like those of a failed upload
    if damaged:
        return
    snapshot = at(kept, snapshots.usable(kept, found.snapshots), lsn)
    _check_unneeded(kept, snapshot)
    kept.store.delete(snapshot.name)
    try:
        kept.refresh()
        _check_unneeded(kept, snapshot)
    except BaseException:
        snapshots.commit(kept, snapshot)
        raise
    snapshots.delete_parts(kept, snapshot.upload)


def at(kept: archive.Archive, usable: list[Snapshot], lsn: int) -> Snapshot:
    """Returns the snapshot at `lsn` from the list `usable`. Raises SnapshotError if there is none."""
    for each in usable:
        if each.lsn == lsn:
            return each
    raise SnapshotError(
        f"{kept.url} has no snapshot of volume {kept.volume} at LSN {lsn}; list them with: sixfold volume snapshot "
        f"list --volume {kept.volume}"
    )


def _check_unneeded(kept: archive.Archive, snapshot: Snapshot) -> None:
    which = f"volume {kept.volume}: the snapshot at LSN {snapshot.lsn}"
    if snapshot.lsn in archive.clone_bases(kept):
        raise SnapshotError(
            f"{which} stays, because a clone begins with it. When a clone ({', '.join(archive.clones(kept))}) is "
            f"gone, delete its object in {kept.url}/{kept.volume}/{archive.CLONES}"
        )
    if not kept.pruning_lsn:
        return  # the backup has the whole log
    others = [each for each in snapshots.catalog(kept).snapshots if each != snapshot]
    window_ms = kept.latest_ms - kept.retention_ms()
    for number in timeline.since(kept.timelines, window_ms):
        earlier = [each for each in snapshots.usable(kept, others, number) if each.first_lsn > kept.pruning_lsn]
        needed_ms = max(window_ms, snapshot.committed_ms)
        if snapshots.usable(kept, [snapshot], number) and not any(
            each.committed_ms <= needed_ms and each.lsn <= kept.chain.last_lsn for each in earlier
        ):
            raise SnapshotError(
                f"{which} stays, because the log before it is deleted and the backup must be restorable from "
                f"{clock.text(needed_ms)} on; delete it when a later snapshot is older than the retention"
            )
