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
from dataclasses import dataclass
from typing import Any, NamedTuple

from sixfold_functions.volume.protocol.log import PrefixState


class Needs(NamedTuple):
    """Four LSNs that each limit the deletion of old records. A node may delete its records up to the lowest one."""

    commit_lsn: int
    low_water_lsn: int
    backup_lsn: int
    """Every backup has all records up to here."""
    trimmed_lsn: int
    """The user allowed to delete all records up to here."""


def collectable_lsn(needs: Needs) -> int:
    """Returns the LSN up to which a storage node may delete its records.

    A record may be deleted when it is durable (so no recovery needs it), the user has allowed its deletion, no reader
    needs it, and every backup has it. A backup cannot leave out records. Source: Verbitski et al., "Amazon Aurora",
    SIGMOD 2017, section 4.2.3.
    """
    return min(needs)


def highest_lsn(state: PrefixState[Any]) -> int:
    """Returns the highest LSN that a node had stored when it wrote the checkpoint `state`.

    Records after a gap in the node's log are included.
    """
    waiting = (entry.last_lsn for entry in (*state.entries, *state.staged, *state.islands))
    return max([state.floor.last_lsn, *waiting])


def first_kept(first: int, newest: int, lsn: int, highest: Callable[[int], int | None]) -> int:
    """Returns the oldest log segment that must be kept if the records up to `lsn` may be deleted.

    The segments are numbered from `first` to `newest`. `highest(n)` returns the highest LSN in all segments before `n`,
    or None if that is unknown. Only the oldest segments are deleted, so the log never gets a gap.
    """
    kept = first
    for segment in range(first + 1, newest + 1):
        known = highest(segment)
        if known is not None:
            if known > lsn:
                break
            kept = segment
    return kept


class _Holder(NamedTuple):
    lsn: int
    heard_at: float


class BackupPositions:
    """Tracks how far a volume's records may be deleted: the LSN that each backup has, and that the user allows.

    Records that a backup still lacks are kept, by default without a time limit, because a backup cannot have gaps. In
    contrast, the class `ReadPoints` keeps records for a reader only while the reader reports every few seconds. Times
    are seconds of one monotonic clock.
    """

    def __init__(self, patience_s: float = math.inf) -> None:
        """Starts with no known backups. A backup that does not report its position for `patience_s` is forgotten."""
        self._patience_s = patience_s
        self._holders: dict[str, _Holder] = {}
        self.trimmed_lsn = 0
        """Last LSN that the user allowed to delete."""
        self.known = False
        """Whether all earlier reports of backups have been read. Until then all records are kept."""

    def hold(self, backup: str, lsn: int, heard_at: float) -> None:
        """Notes that the backup named `backup` has all records up to `lsn`. `heard_at` is the time of its report."""
        self._holders[backup] = _Holder(lsn, heard_at)

    def trim(self, lsn: int) -> None:
        """Notes that the user allowed to delete all records up to `lsn`. This cannot be taken back."""
        self.trimmed_lsn = max(self.trimmed_lsn, lsn)

    def backup_lsn(self, low_water_lsn: int, now: float) -> tuple[int, list[str]]:
        """Returns the highest LSN that all backups have stored, and the names of the backups that this call dropped.

        A backup is dropped if it has not reported its position for too long. The LSN is at most `low_water_lsn`, the
        LSN below which no reader reads. It is 0 until the attribute `known` is true.
        """
        lost = [name for name, holder in self._holders.items() if now - holder.heard_at > self._patience_s]
        for name in lost:
            del self._holders[name]
        if not self.known:
            return 0, lost
        return min([low_water_lsn, *(holder.lsn for holder in self._holders.values())]), lost


PATIENCE_S = 10.0
"""Time without a report after which a reader is dropped. Readers report once a second, so ten reports were lost or the
reader has stopped."""
SAMPLES = 20
"""How many times the durable LSN is sampled within `patience_s`."""


@dataclass
class _Reader:
    lsn: int
    heard_at: float | None
    """None for a reader in the writer's process, which never times out."""


class ReadPoints:
    """Tracks the LSN at which each reader of a volume reads, so that older data can be deleted safely.

    Times are seconds of one monotonic clock.
    """

    def __init__(self, patience_s: float = PATIENCE_S) -> None:
        self._patience_s = patience_s
        self._readers: dict[str, _Reader] = {}
        self._durable: collections.deque[tuple[float, int]] = collections.deque()
        self.mark = 0
        """The low-water mark that was last returned."""

    def hold(self, reader: str, lsn: int, now: float) -> bool:
        """Notes that `reader` reads at `lsn`. Returns False if that LSN is too old: its data may already be deleted."""
        return self._hold(reader, _Reader(lsn, now))

    def hold_here(self, reader: str, lsn: int) -> bool:
        """Notes that `reader`, which runs in the writer's own process, reads at `lsn`.

        The position is kept, with no timeout, until the method `release` is called. Returns False if the LSN is so old
        that its data may already be deleted.
        """
        return self._hold(reader, _Reader(lsn, None))

    def _hold(self, reader: str, held: _Reader) -> bool:
        if held.lsn < self.mark:
            self._readers.pop(reader, None)
            return False
        self._readers[reader] = held
        return True

    def release(self, reader: str) -> None:
        """Forgets the position of `reader`, so that data is no longer kept for it."""
        self._readers.pop(reader, None)

    def low_water(self, durable_lsn: int, now: float) -> tuple[int, list[str]]:
        """Returns (the LSN below which no reader needs records, the names of the readers that this call dropped).

        A reader is dropped if it has not reported its position for too long.
        """
        lost = [
            name
            for name, reader in self._readers.items()
            if reader.heard_at is not None and now - reader.heard_at > self._patience_s
        ]
        for name in lost:
            del self._readers[name]
        if not self._durable or now - self._durable[-1][0] >= self._patience_s / SAMPLES:
            self._durable.append((now, durable_lsn))
        while len(self._durable) > 1 and now - self._durable[1][0] >= self._patience_s:
            self._durable.popleft()
        noted_at, noted_lsn = self._durable[0]
        settled = noted_lsn if now - noted_at >= self._patience_s else 0
        lowest = min([settled, *(reader.lsn for reader in self._readers.values())])
        self.mark = max(self.mark, lowest)
        return self.mark, lost

    def readers(self) -> dict[str, int]:
        """The LSN at which each reader reads."""
        return {name: reader.lsn for name, reader in self._readers.items()}
