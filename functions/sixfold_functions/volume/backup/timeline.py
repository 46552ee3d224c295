"""Timelines: the branches in the history of a volume's backup, as in PostgreSQL. Does no I/O.

A backup starts on timeline 0. Restoring the volume under its own name starts a new timeline, which shares its parent's
records up to the branch point. Each timeline has its own directory, so a process that still runs on an older timeline
cannot change a newer one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from sixfold_functions.volume.backup.chain import BackupBatch, BackupObject
from sixfold_functions.volume.protocol import epoch as epochs

EPOCH_GAP = 100_000
"""A timeline's epoch counter is this far above that of its last shared record and of all other timelines. So it also
fences off the later writers of the lost volume, of which the backup may know nothing."""
_NAME = re.compile(r"timelines/([1-9]\d{0,8})/(.+)")
FORK = "fork"
"""Name of the object in a timeline's directory that describes it."""


class Timeline(msgspec.Struct, frozen=True, kw_only=True):
    """A branch in the history of a backup, started by a restore of the volume under its own name.

    It shares the records of the timeline `parent` up to `fork_lsn`, and has its own records after that.
    """

    number: int
    parent: int
    epoch: int
    """First epoch of the timeline. A volume with a lower one is fenced off."""
    fork_lsn: int
    """Last LSN that it shares with its parent."""
    fork_epoch: int
    fork_ms: int
    """Origin epoch and commit time of the record at `fork_lsn`."""
    at_ms: int
    """The time to which the volume was restored."""
    created_at_ms: int


Forks = Mapping[int, Timeline | None]
"""One history: maps each of its timelines to the fork at which the history leaves it; None for the newest one."""


def split_name(name: str) -> tuple[int, str]:
    """Splits the name of a backup object into its timeline number and the rest of the name.

    A timeline is one history of a volume; a restore under the same name starts a new one.
    """
    match = _NAME.fullmatch(name)
    return (int(match.group(1)), match.group(2)) if match else (0, name)


def build_history(timelines: Mapping[int, Timeline], number: int) -> Forks:
    """Returns the timeline `number` and its ancestors. A timeline is a branch of the log.

    The keys of the result are timeline numbers. For an ancestor, the value is a later timeline: its field `fork_lsn` is
    the last LSN that timeline `number` inherits from this ancestor. For `number` itself, the value is None.
    """
    history: dict[int, Timeline | None] = {number: None}
    lowest: Timeline | None = None
    while (timeline := timelines.get(number)) is not None:
        lowest = timeline if lowest is None or timeline.fork_lsn < lowest.fork_lsn else lowest
        number = timeline.parent
        history[number] = lowest
    return history


def has_record(history: Forks, number: int, lsn: int) -> bool:
    """Whether the record at `lsn` in the timeline with the id `number` is part of `history`.

    A timeline is a branch of the backup's log. `history` consists of one timeline and its ancestors. Each ancestor
    counts only up to the LSN at which the next timeline branched off.
    """
    return number in history and ((fork := history[number]) is None or lsn <= fork.fork_lsn)


def select_objects_in(history: Forks, stored: Iterable[BackupObject]) -> Iterator[BackupObject]:
    """Yields the backup objects in `stored` that have records of the timelines in `history`.

    A timeline is a branch of the log. `history` is one timeline with its ancestors. If only the beginning of an object
    belongs to `history`, the result describes only that part.
    """
    for backup_object in stored:
        if has_record(history, backup_object.timeline, backup_object.last_lsn):
            yield backup_object
        elif has_record(history, backup_object.timeline, backup_object.first_lsn) and (
            fork := history[backup_object.timeline]
        ):
            yield backup_object._replace(
                last_lsn=fork.fork_lsn,
                last_ms=fork.fork_ms,
                stored_lsn=backup_object.last_lsn,
                stored_ms=backup_object.last_ms,
            )


def truncate_batches(batches: Iterable[BackupBatch], last_lsn: int) -> Iterator[BackupBatch]:
    """Yields `batches` without the records after `last_lsn`."""
    for batch in batches:
        if batch.last_lsn <= last_lsn:
            yield batch
        elif batch.first_lsn <= last_lsn:
            yield msgspec.structs.replace(
                batch,
                payloads=batch.payloads[: last_lsn - batch.first_lsn + 1],
                consistency_points=[lsn for lsn in batch.consistency_points if lsn <= last_lsn],
            )


def find_timeline_at(timelines: Mapping[int, Timeline], at_ms: int) -> int:
    """Returns the number of the timeline (branch of the backup's history) that was in use at the time `at_ms`."""
    return max((timeline.number for timeline in timelines.values() if timeline.created_at_ms <= at_ms), default=0)


def list_timelines_since(timelines: Mapping[int, Timeline], at_ms: int) -> list[int]:
    """Returns the numbers of all timelines (branches of the backup's history) that were in use at or after `at_ms`."""
    first = find_timeline_at(timelines, at_ms)
    return [first, *(number for number in timelines if number > first)]


def compute_next_epoch(timelines: Mapping[int, Timeline], fork_epoch: int) -> int:
    """Returns the first epoch for a restored volume's new history (timeline).

    It is far above all epochs that the volume can have used before. `fork_epoch` is the epoch in which the last
    restored record was first written.
    """
    highest = max([fork_epoch, *(timeline.epoch for timeline in timelines.values())])
    return epochs.make_epoch(epochs.get_counter(highest) + EPOCH_GAP, len(timelines) + 1)
