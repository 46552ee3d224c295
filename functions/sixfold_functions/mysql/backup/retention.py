"""Decides which snapshots of a database are kept, and which of its clones still need its backup."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence

from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.backup import gaps
from sixfold_functions.volume import client as volumes

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
HOURLY_MS = 6 * HOUR_MS
"""One snapshot per hour is kept up to this age. Of older snapshots, one per day is kept."""
NEWEST_RETAINED = 2
"""This number of newest snapshots is always kept, because the last one may be damaged."""
CLOSING_RETAINED = 24
"""This number of snapshots after gaps is kept within the retention period. Without them, the gaps would be longer."""


def find_obsolete(times_ms: Sequence[int], now_ms: int, retention_ms: int) -> list[int]:
    """Returns the indexes of the snapshots to delete. `times_ms` has the time of each, the oldest first.

    The last snapshot before the retention period is kept, because a restore to the oldest time starts with it.
    """
    base = max((index for index, at_ms in enumerate(times_ms) if at_ms <= now_ms - retention_ms), default=0)
    indexes = []
    for index, at_ms in enumerate(times_ms[:-NEWEST_RETAINED]):
        period_ms = HOUR_MS if at_ms > now_ms - HOURLY_MS else DAY_MS
        if index < base or (index > base and at_ms // period_ms == times_ms[index - 1] // period_ms):
            indexes.append(index)
    return indexes


async def _is_needed(process: Process, volume: str, live: Collection[str], since_ms: int) -> bool:
    """Returns whether a user may still read or restore `volume` (a cloned volume), or any volume cloned from it."""
    backup = volumes.Backup(process, volume)
    if (
        volume in live
        or not volumes.belongs_to_database(volume)
        or not 0 < (await backup.window()).latest_ms < since_ms
    ):
        return True
    return any([await _is_needed(process, clone, live, since_ms) for clone in await backup.list_clones()])


async def prune(process: Process, database: DatabaseDefined) -> None:
    """Deletes a database's snapshots that are no longer needed.

    The database's volume then deletes the log records that come before the oldest remaining snapshot.
    """
    backup = volumes.Backup(process, database.volume)
    retention_ms = database.retention_days * DAY_MS
    now_ms = (await backup.window()).latest_ms
    since_ms = min(now_ms - retention_ms, process.clock_guard.compute_cutoff_ms(retention_ms))
    live = {
        definition.volume
        for definition in (await topics.load_definitions(process.require_bus(), process.registry)).values()
    }
    for clone in await backup.list_clones():
        if not await _is_needed(process, clone, live, since_ms):
            await backup.release(clone)
    stored = await backup.all()
    known_gaps = await gaps.load(process, database.volume)
    right = gaps.filter_right(known_gaps, stored)
    closing = [snapshot for snapshot in gaps.find_closing(known_gaps, right) if snapshot.committed_ms > since_ms]
    indexes = find_obsolete([snapshot.committed_ms for snapshot in right], now_ms, now_ms - since_ms)
    obsolete = {right[index] for index in indexes} - set(closing[-CLOSING_RETAINED:])
    for snapshot in stored:
        if snapshot in obsolete or snapshot not in right:
            with contextlib.suppress(volumes.SnapshotError):  # a clone starts with it
                await backup.delete(snapshot.lsn)
