"""Retention in a backup: deletes the log before the oldest snapshot, and deletes snapshots on request.

The log stays while a clone reads it, and while a time within the restore window needs it. A store has no locks. So a
process first writes a marker for what it plans to do. Then it lists the markers of other processes, and backs off if
there is a conflict. Of two processes in conflict, at least one sees the other's marker.
"""

from __future__ import annotations

from collections.abc import Callable

from sixfold.machine import times
from sixfold_functions.volume.backup import snapshots, timeline
from sixfold_functions.volume.backup.archive import (
    CLONES,
    PRUNING,
    START,
    Archive,
    list_clones,
    parse_marker_lsn,
    read_clone_bases,
)
from sixfold_functions.volume.backup.object_format import ObjectDamagedError
from sixfold_functions.volume.backup.snapshots import Snapshot, SnapshotError


class Pruner:
    """Deletes the records and snapshots that a volume's backup no longer needs.

    Verifying a snapshot can take long. It ends early when the constructor's callback `is_stopped` returns True.
    """

    def __init__(self, archive: Archive, retention_ms: int, is_stopped: Callable[[], bool] = lambda: False) -> None:
        self._archive = archive
        self._retention_ms = retention_ms
        self._is_stopped = is_stopped
        self._verified: set[Snapshot] = set()

    def prune(self, cutoff_ms: int) -> int:
        """Deletes expired records and unusable snapshots. Returns the last LSN that the storage nodes may delete.

        `cutoff_ms` is the time before which the retention has certainly passed, according to the clock guard.
        Records before a snapshot are deleted only after the whole snapshot was read and verified. Raises StoreError,
        ObjectDamagedError.
        """
        archive = self._archive
        archive.refresh()
        all_snapshots = self._read_snapshots()
        window_ms = min(archive.latest_ms - self._retention_ms, cutoff_ms)
        self._delete_unusable(all_snapshots, window_ms, cutoff_ms + self._retention_ms)
        usable = snapshots.filter_usable(archive, all_snapshots)
        if not usable or not snapshots.is_in_log(archive, usable[0]) or not self._is_intact(usable[0]):
            return 0
        if (lsn := self._compute_deletable_lsn(all_snapshots, window_ms)) > archive.start_lsn:
            archive.store.replace(f"{PRUNING}{lsn:020d}", b"")
            archive.refresh()
            if self._compute_deletable_lsn(self._read_snapshots(), window_ms) >= lsn:
                archive.mark_log_start(lsn, self._retention_ms)
        self._delete_log()
        return usable[0].first_lsn - 1

    def _read_snapshots(self) -> list[Snapshot]:
        catalog = snapshots.read_catalog(self._archive)
        for name, problem in catalog.damaged.items():
            raise ObjectDamagedError(
                f"{self._archive.url}: object {self._archive.volume}/{name}: {problem}. No log is deleted until you "
                f"delete it with `Snapshots.delete({snapshots.parse_manifest_lsn(name)})`"
            )
        return catalog.snapshots

    def _is_intact(self, snapshot: Snapshot) -> bool:
        if snapshot not in self._verified:
            if any(self._is_stopped() for _ in snapshots.check(self._archive, snapshot)):
                return False
            self._verified.add(snapshot)
        return True

    def _compute_deletable_lsn(self, all_snapshots: list[Snapshot], window_ms: int) -> int:
        archive = self._archive
        bases = _find_base_snapshots(archive, all_snapshots, window_ms)
        if bases is None or 0 in read_clone_bases(archive) or not all(map(self._is_intact, bases)):
            return 0
        pinned = [snapshot for snapshot in all_snapshots if snapshot.lsn in read_clone_bases(archive)]
        return min(snapshot.first_lsn for snapshot in (*bases, *pinned)) - 1

    def _delete_log(self) -> None:
        """Deletes the backup objects whose records have all expired, and the marker objects of earlier deletions.

        The marker that says where the log now starts is kept.
        """
        archive = self._archive
        for backup_object in archive.stored:
            if backup_object.last_lsn <= archive.start_lsn:
                archive.store.delete(backup_object.name)
        for name in archive.other_names:
            start_lsn = parse_marker_lsn(name, START)
            if name.startswith(PRUNING) or 0 < start_lsn < archive.start_lsn:
                archive.store.delete(name)

    def _delete_unusable(self, all_snapshots: list[Snapshot], window_ms: int, now_ms: int) -> None:
        """Deletes the snapshots that neither a clone nor a restore within the retention period can use.

        Also deletes the data of snapshot uploads that never finished.
        """
        archive = self._archive
        numbers = timeline.list_timelines_since(archive.timelines, window_ms)
        needed = {
            snapshot for number in numbers for snapshot in snapshots.filter_usable(archive, all_snapshots, number)
        }
        for snapshot in all_snapshots:
            if snapshot not in needed and snapshot.lsn not in read_clone_bases(archive):
                archive.store.delete(snapshot.name)
                snapshots.delete_parts(archive, snapshot.upload)
        known_uploads = {snapshot.upload for snapshot in all_snapshots}
        for upload, started_at_ms in set(filter(None, map(snapshots.parse_upload, archive.other_names))):
            if upload not in known_uploads and now_ms - started_at_ms > 2 * snapshots.UPLOAD_MS_MAX:
                snapshots.delete_parts(archive, upload)


def _find_base_snapshots(archive: Archive, all_snapshots: list[Snapshot], window_ms: int) -> list[Snapshot] | None:
    """Returns the snapshots that are needed to restore the volume to the time `window_ms` or any later time.

    A backup's history can have several branches ("timelines"). The result has the oldest snapshot of each timeline that
    was in use since that time. Returns None if one of these timelines has no snapshot from that time or earlier.
    """
    bases = []
    for number in timeline.list_timelines_since(archive.timelines, window_ms):
        usable = snapshots.filter_usable(archive, all_snapshots, number)
        if not usable or usable[0].committed_ms > window_ms:
            return None
        bases.append(usable[0])
    return bases


def delete_snapshot(archive: Archive, lsn: int) -> None:
    """Deletes the snapshot at `lsn`, even if it is damaged.

    Raises SnapshotError if there is none, or if a clone or a restore within the retention period needs it. Raises
    StoreError.
    """
    archive.refresh()
    catalog = snapshots.read_catalog(archive)
    damaged = [name for name in catalog.damaged if snapshots.parse_manifest_lsn(name) == lsn]
    for name in damaged:
        archive.store.delete(name)  # its parts are deleted later, like those of a failed upload
    if damaged:
        return
    snapshot = find_snapshot(archive, snapshots.filter_usable(archive, catalog.snapshots), lsn)
    _check_unneeded(archive, snapshot)
    archive.store.delete(snapshot.name)
    try:
        archive.refresh()
        _check_unneeded(archive, snapshot)
    except BaseException:
        snapshots.commit(archive, snapshot)
        raise
    snapshots.delete_parts(archive, snapshot.upload)


def find_snapshot(archive: Archive, usable: list[Snapshot], lsn: int) -> Snapshot:
    """Returns the snapshot at `lsn` from the list `usable`. Raises SnapshotError if there is none."""
    for snapshot in usable:
        if snapshot.lsn == lsn:
            return snapshot
    raise SnapshotError(
        f"{archive.url} has no snapshot of volume {archive.volume} at LSN {lsn}; `Snapshots.all` lists them"
    )


def _check_unneeded(archive: Archive, snapshot: Snapshot) -> None:
    subject = f"volume {archive.volume}: the snapshot at LSN {snapshot.lsn}"
    if snapshot.lsn in read_clone_bases(archive):
        raise SnapshotError(
            f"{subject} stays, because a clone begins with it. When a clone ({', '.join(list_clones(archive))}) is "
            f"gone, delete its object in {archive.url}/{archive.volume}/{CLONES}"
        )
    if not archive.pruning_lsn:
        return  # the backup has the whole log
    others = [other for other in snapshots.read_catalog(archive).snapshots if other != snapshot]
    window_ms = archive.latest_ms - archive.read_retention_ms()
    for number in timeline.list_timelines_since(archive.timelines, window_ms):
        earlier = [
            other for other in snapshots.filter_usable(archive, others, number) if other.first_lsn > archive.pruning_lsn
        ]
        needed_ms = max(window_ms, snapshot.committed_ms)
        if snapshots.filter_usable(archive, [snapshot], number) and not any(
            other.committed_ms <= needed_ms and other.lsn <= archive.chain.last_lsn for other in earlier
        ):
            raise SnapshotError(
                f"{subject} stays, because the log before it is deleted and the backup must be restorable from "
                f"{times.format_time(needed_ms)} on; delete it when a later snapshot is older than the retention"
            )
