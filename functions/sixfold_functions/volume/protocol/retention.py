"""Decides which records of a volume may be deleted, based on what its readers, its backups and its user still need.

The low-water mark is the LSN below which no reader reads (Aurora's PGMRPL). It never decreases and never passes a live
reader. A reader that stops reporting is dropped after a timeout. A new reader starts at the durable LSN, but its first
report arrives later. So the mark lags behind the durable LSN by that timeout. A reader knows that it was dropped when
it sees a mark above its own LSN.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from sixfold_functions.volume.protocol.log import PrefixState


class RetentionLimits(NamedTuple):
    """Four LSNs that each limit the deletion of old records. A node may delete its records up to the lowest one."""

    commit_lsn: int
    low_water_lsn: int
    backup_lsn: int
    """Every backup has all records up to here."""
    trimmed_lsn: int
    """The user allowed to delete all records up to here."""


def compute_collectable_lsn(limits: RetentionLimits) -> int:
    """Returns the LSN up to which a storage node may delete its records.

    A record may be deleted when it is durable (so no recovery needs it), the user has allowed its deletion, no reader
    needs it, and every backup has it. A backup cannot leave out records. Source: Verbitski et al., "Amazon Aurora",
    SIGMOD 2017, section 4.2.3.
    """
    return min(limits)


def get_highest_lsn(state: PrefixState[Any]) -> int:
    """Returns the highest LSN that a node had stored when it wrote the checkpoint `state`.

    Records after a gap in the node's log are included.
    """
    waiting = (entry.last_lsn for entry in (*state.entries, *state.staged, *state.out_of_order))
    return max([state.floor.last_lsn, *waiting])


def find_oldest_needed_segment(first: int, newest: int, lsn: int, highest: Callable[[int], int | None]) -> int:
    """Returns the oldest log segment that must be kept if the records up to `lsn` may be deleted.

    The segments are numbered from `first` to `newest`. `highest(n)` returns the highest LSN in all segments before `n`,
    or None if that is unknown. Only the oldest segments are deleted, so the log never gets a gap.
    """
    oldest_needed = first
    for segment in range(first + 1, newest + 1):
        highest_before = highest(segment)
        if highest_before is not None:
            if highest_before > lsn:
                break
            oldest_needed = segment
    return oldest_needed


class _Position(NamedTuple):
    lsn: int
    reported_at: float


class BackupPositions:
    """Tracks how far a volume's records may be deleted: the LSN that each backup has, and that the user allows.

    Records that a backup still lacks are kept, by default without a time limit, because a backup cannot have gaps. In
    contrast, the class `ReadPoints` keeps records for a reader only while the reader reports every few seconds. Times
    are seconds of one monotonic clock.
    """

    def __init__(self, timeout_s: float = math.inf) -> None:
        """Starts with no known backups. A backup that does not report its position for `timeout_s` is forgotten."""
        self._timeout_s = timeout_s
        self._positions: dict[str, _Position] = {}
        self.trimmed_lsn = 0
        """Last LSN that the user allowed to delete."""
        self.is_loaded = False
        """Whether all earlier reports of backups have been read. Until then all records are kept."""

    def update(self, backup: str, lsn: int, reported_at: float) -> None:
        """Notes that the backup named `backup` has all records up to `lsn`. `reported_at` is the time of its report."""
        self._positions[backup] = _Position(lsn, reported_at)

    def trim(self, lsn: int) -> None:
        """Notes that the user allowed to delete all records up to `lsn`. This cannot be taken back."""
        self.trimmed_lsn = max(self.trimmed_lsn, lsn)

    def update_backup_lsn(self, low_water_lsn: int, now: float) -> tuple[int, list[str]]:
        """Returns the highest LSN that all backups have stored, and the names of the backups that this call dropped.

        A backup is dropped if it has not reported its position for too long. The LSN is at most `low_water_lsn`, the
        LSN below which no reader reads. It is 0 until the attribute `is_loaded` is true.
        """
        expired = [name for name, position in self._positions.items() if now - position.reported_at > self._timeout_s]
        for name in expired:
            del self._positions[name]
        if not self.is_loaded:
            return 0, expired
        return min([low_water_lsn, *(position.lsn for position in self._positions.values())]), expired


READER_TIMEOUT_S = 10.0
"""Time without a report after which a reader is dropped. Readers report once a second, so ten reports were lost or the
reader has stopped."""
SAMPLES = 20
"""How many times the durable LSN is sampled within `delay_s`."""


class ReadPoints:
    """Tracks the LSN at which each reader of a volume reads, so that older data can be deleted safely.

    Times are seconds of one monotonic clock.
    """

    def __init__(self, timeout_s: float = READER_TIMEOUT_S) -> None:
        self._timeout_s = timeout_s
        self._readers: dict[str, _Position] = {}
        self._durable: collections.deque[tuple[float, int]] = collections.deque()
        self.mark = 0
        """The low-water mark that was last returned."""

    def update(self, reader: str, lsn: int, now: float) -> bool:
        """Notes that `reader` reads at `lsn`. Returns False if that LSN is too old: its data may already be deleted."""
        if lsn < self.mark:
            self._readers.pop(reader, None)
            return False
        self._readers[reader] = _Position(lsn, now)
        return True

    def release(self, reader: str) -> None:
        """Forgets the position of `reader`, so that data is no longer kept for it."""
        self._readers.pop(reader, None)

    def update_low_water(self, durable_lsn: int, now: float) -> tuple[int, list[str]]:
        """Returns (the LSN below which no reader needs records, the names of the readers that this call dropped).

        A reader is dropped if it has not reported its position for too long.
        """
        expired = [name for name, reader in self._readers.items() if now - reader.reported_at > self._timeout_s]
        for name in expired:
            del self._readers[name]
        if not self._durable or now - self._durable[-1][0] >= self._timeout_s / SAMPLES:
            self._durable.append((now, durable_lsn))
        while len(self._durable) > 1 and now - self._durable[1][0] >= self._timeout_s:
            self._durable.popleft()
        sampled_at, sampled_lsn = self._durable[0]
        aged_lsn = sampled_lsn if now - sampled_at >= self._timeout_s else 0
        lowest = min([aged_lsn, *(reader.lsn for reader in self._readers.values())])
        self.mark = max(self.mark, lowest)
        return self.mark, expired
