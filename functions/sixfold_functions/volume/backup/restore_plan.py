"""Plans a volume's restore: finds its last complete append at a given time, and creates the new volume's events."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from sixfold_events.types.volume import VolumeRedoBatch, VolumeRestored
from sixfold_functions.volume.backup.chain import BackupBatch
from sixfold_functions.volume.protocol import epoch as epochs


class RestorePoint(NamedTuple):
    """A point to which a volume can be restored: the last record of an append."""

    last_lsn: int = 0
    origin_epoch: int = 0
    """Epoch in which the record at `last_lsn` was first written. No earlier record has a higher one."""


class DamagedHistoryError(ValueError):
    """A backup is damaged: a batch of records does not continue the previous batch in LSN, epoch or time."""


def find_point_at(batches: Iterable[BackupBatch], at_ms: int) -> RestorePoint:
    """Returns the position of the last record of the last append in `batches` committed at or before `at_ms`.

    If there is no such append, the position has LSN 0.
    """
    point = RestorePoint()
    for batch in batches:
        if batch.committed_at_ms > at_ms:
            break
        if batch.consistency_points:
            point = RestorePoint(batch.consistency_points[-1], batch.origin_epoch)
    return point


def build_restored_event(
    point: RestorePoint,
    at_ms: int,
    *,
    volume: str,
    url: str,
    source: str,
    shared: bool = False,
    timeline: int = 0,
    first_lsn: int = 1,
    first_backlink_epoch: int = 0,
) -> VolumeRestored:
    """Creates the first event of a restored volume. The volume starts with the records of `source` up to `point`.

    The event's epoch is higher than all epochs of these records. The epoch also differs for each source and LSN, so
    nodes that were created from different backups never form a quorum.
    """
    identity = f"{volume}\0{url}\0{source}\0{point.last_lsn}\0{point.origin_epoch}\0{shared}\0{first_lsn}".encode()
    return VolumeRestored(
        volume=volume,
        epoch=epochs.compute_next_epoch(point.origin_epoch, zlib.crc32(identity)),
        url=url,
        source=source,
        last_lsn=point.last_lsn,
        last_epoch=point.origin_epoch,
        at_ms=at_ms,
        shared=shared,
        timeline=timeline,
        first_lsn=first_lsn,
        first_backlink_epoch=first_backlink_epoch,
    )


def to_redo_batch(batch: BackupBatch, origin: VolumeRestored) -> VolumeRedoBatch | None:
    """Converts a batch from a backup to the event that a storage node of the restored volume stores.

    The event marks all restored records as durable. Returns None if the batch is after the last restored record.
    """
    record_count = origin.last_lsn - batch.first_lsn + 1
    if record_count <= 0:
        return None
    return VolumeRedoBatch(
        volume=origin.volume,
        epoch=origin.epoch,
        origin_epoch=batch.origin_epoch,
        first_lsn=batch.first_lsn,
        backlink_lsn=batch.first_lsn - 1,
        backlink_epoch=batch.backlink_epoch,
        payloads=batch.payloads[:record_count],
        consistency_points=[lsn for lsn in batch.consistency_points if lsn <= origin.last_lsn],
        durable_lsn=origin.last_lsn,
        committed_at_ms=batch.committed_at_ms,
    )


def check_continuity(batches: Iterable[BackupBatch], after: BackupBatch | None = None) -> Iterator[BackupBatch]:
    """Yields `batches`, and checks that each batch continues the previous one in LSN, epoch and time.

    `after` is the batch that precedes `batches`. Raises DamagedHistoryError if a check fails.
    """
    for batch in batches:
        lsn, epoch, stamp = (after.last_lsn, after.origin_epoch, after.committed_at_ms) if after else (0, 0, 0)
        if batch.first_lsn != lsn + 1 or not batch.payloads:
            raise DamagedHistoryError(f"expected LSN {lsn + 1} after LSN {lsn}, found LSN {batch.first_lsn}")
        if batch.backlink_epoch != epoch:
            raise DamagedHistoryError(
                f"the record at LSN {batch.first_lsn} must follow one of epoch "
                f"{epochs.format_epoch(batch.backlink_epoch)}, but the one before it is of epoch {epochs.format_epoch(epoch)}"
            )
        if batch.committed_at_ms < stamp:
            raise DamagedHistoryError(
                f"LSN {batch.first_lsn} was committed at {batch.committed_at_ms} ms, but an earlier record at "
                f"{stamp} ms"
            )
        yield batch
        after = batch
