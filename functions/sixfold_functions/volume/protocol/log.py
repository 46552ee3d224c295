"""Log of a storage node: a prefix of batches without a gap, and batches after a gap (islands).

Only the prefix counts. Its last LSN is the SCL (segment complete LSN). Batches that do not connect to it yet wait as
islands. All islands come from one epoch, so they never contradict each other.

New batches that continue the prefix are first *staged*, until `connect` adds them. After a recovery, the log of the new
epoch may differ from the end of the prefix. Then the staged batches continue at an earlier LSN, the *branch point*, and
`connect` replaces the batches after it.

This module keeps only batches that may still change. Batches that no recovery can change any more are *released* to the
caller, which finds them on disk. Of those, only the end position stays here, so memory use does not grow with the
volume.
"""

from __future__ import annotations

import bisect
import operator
from collections.abc import Iterator

import msgspec

_get_last_lsn = operator.attrgetter("last_lsn")

ISLANDS_MAX = 4096
"""Maximum number of islands. Further ones are dropped and repaired later like any other gap."""


class LogEntry[P](msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes one batch in a storage node's log: its LSNs, its epochs and where it is stored. Has no records."""

    first_lsn: int
    last_lsn: int
    backlink_epoch: int
    origin_epoch: int
    consistent_lsn: int
    """Last consistency point in the batch; 0 if it has none."""
    append_offset: int
    """Offset in the topic `volume.append` after the last append request in the batch; 0 if the batch has none."""
    location: P
    """Where the caller stored the batch."""


class LogEnd(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """The end of a log after some batch: the last LSN, and the state that a node needs to append further batches."""

    last_lsn: int = 0
    origin_epoch: int = 0
    """Epoch in which the record at `last_lsn` was first written."""
    consistent_lsn: int = 0
    consistent_epoch: int = 0
    append_offset: int = 0

    def after[P](self, entry: LogEntry[P]) -> LogEnd:
        """Returns the end position of the log after the batch `entry` is appended to it."""
        return LogEnd(
            entry.last_lsn,
            entry.origin_epoch,
            entry.consistent_lsn or self.consistent_lsn,
            entry.origin_epoch if entry.consistent_lsn else self.consistent_epoch,
            max(self.append_offset, entry.append_offset),
        )


class PrefixState[P](msgspec.Struct, frozen=True):
    """The part of a node's log that is still in memory (`ContiguousLog`), in the form that a checkpoint stores."""

    floor: LogEnd
    entries: list[LogEntry[P]]
    staged: list[LogEntry[P]]
    out_of_order: list[LogEntry[P]]
    base: int | None
    seen_lsn: int


class ContiguousLog[P]:
    """Tracks which batches a storage node has.

    The prefix is the batches from LSN 1 up to the first gap. Batches after a gap wait until the gap is filled.
    """

    def __init__(self) -> None:
        self._floor = LogEnd()
        """Position after the last released batch."""
        self._entries: list[LogEntry[P]] = []
        self._ends: list[LogEnd] = []
        self._staged: list[LogEntry[P]] = []
        self._islands: dict[int, LogEntry[P]] = {}
        self._base: int | None = None
        self._released: list[LogEntry[P]] = []
        self.end = LogEnd()
        """Position at the SCL."""
        self.seen_lsn = 0
        """Highest LSN known to exist after the prefix."""

    def start_after(self, floor: LogEnd) -> None:
        """Makes an empty log start after the position `floor`. The records up to that position are in a backup."""
        assert not self._entries, self._entries
        self._floor = self.end = floor

    def reset_to(self, floor: LogEnd) -> None:
        """Replaces the whole log by an empty one that continues after the position `floor`.

        All records up to `floor` must be durable. Batches after a gap are dropped too, and are fetched again later.
        """
        self._entries = []
        self._ends = []
        self._staged = []
        self._islands = {}
        self._base = None
        self._floor = floor
        self.end = floor

    @property
    def complete_lsn(self) -> int:
        """The last LSN up to which the log has no gap."""
        return self.end.last_lsn

    @property
    def compacted_lsn(self) -> int:
        """Returns the last LSN of the batches that can no longer change and that were removed from memory."""
        return self._floor.last_lsn

    @property
    def floor_epoch(self) -> int:
        """The epoch in which a writer wrote the last record that this log has removed from memory."""
        return self._floor.origin_epoch

    @property
    def _branch_lsn(self) -> int:
        """The LSN after which new batches are added: the log's end, or an earlier LSN set by the method `branch`."""
        return self.end.last_lsn if self._base is None else self._base

    @property
    def chained_lsn(self) -> int:
        """The last LSN before the first gap, counting the log and the received batches that wait to be appended."""
        return self._staged[-1].last_lsn if self._staged else self._branch_lsn

    def _get_chained_epoch(self) -> int:
        """Returns the epoch in which the last record before the log's first gap was originally written."""
        if self._staged:
            return self._staged[-1].origin_epoch
        lsn = self._branch_lsn
        for end in (self.end, self._floor):
            if lsn == end.last_lsn:
                return end.origin_epoch
        return next((entry.origin_epoch for entry in self.between(lsn, lsn)), 0)

    def contains(self, entry: LogEntry[P]) -> bool:
        """Whether the log already has the batch `entry`. A batch that is stored after a gap in the log also counts."""
        return entry.first_lsn <= self.chained_lsn or entry.first_lsn in self._islands

    def buffer(self, entry: LogEntry[P]) -> bool:
        """Keeps a new batch until the method `connect` adds it to the log.

        Returns False, and does not keep the batch, if too many batches already wait for missing earlier records.
        """
        self.seen_lsn = max(self.seen_lsn, entry.last_lsn)
        if entry.first_lsn == self.chained_lsn + 1:
            self._follow(entry)
        elif len(self._islands) >= ISLANDS_MAX:
            return False
        else:
            self._islands[entry.first_lsn] = entry
        return True

    def _follow(self, entry: LogEntry[P] | None) -> None:
        """Queues the batch `entry` for the log, and also batches that arrived early and continue it without a gap."""
        while entry is not None and entry.backlink_epoch == self._get_chained_epoch():
            self._staged.append(entry)
            entry = self._islands.pop(entry.last_lsn + 1, None)
        # A batch with another backlink epoch continues a different history. It is dropped, and the gap is repaired
        # again.

    def _extend_chain(self) -> None:
        self._follow(self._islands.pop(self.chained_lsn + 1, None))

    def connect(self) -> None:
        """Appends the waiting batches to the log, up to the first gap.

        If the method `branch` has chosen an earlier LSN to continue from, the log's batches above that LSN are removed
        first.
        """
        if self._staged or self._base is not None:
            self._connect(len(self._staged))
        self._base = None

    def connect_durable(self, durable_lsn: int) -> bool:
        """Appends received batches up to `durable_lsn` that are not yet in the log. Returns True if it appended any.

        The new batches may replace old ones at the end of the log, and the old ones may be durable. So the log must not
        get shorter: nothing is appended until the new batches reach at least its current end.
        """
        count = bisect.bisect_right(self._staged, durable_lsn, key=_get_last_lsn)
        if not count or self._staged[count - 1].last_lsn < self.complete_lsn:
            return False
        branched = self._base is not None
        self._connect(count)
        self._base = self.complete_lsn if branched else None
        return True

    def _connect(self, count: int) -> None:
        if self._base is not None:
            self._drop_above(self._base)
        for entry in self._staged[:count]:
            self.end = self.end.after(entry)
            self._ends.append(self.end)
            self._entries.append(entry)
        del self._staged[:count]

    def release(self, commit_lsn: int) -> None:
        """Marks the batches up to `commit_lsn` as final: they can no longer change.

        The caller can get these batches from the method `pop_final`.
        """
        if self._entries and self._entries[0].last_lsn <= commit_lsn:
            count = bisect.bisect_right(self._entries, commit_lsn, key=_get_last_lsn)
            self._floor = self._ends[count - 1]
            self._released.extend(self._entries[:count])
            del self._entries[:count], self._ends[:count]

    def pop_final(self) -> list[LogEntry[P]]:
        """Returns the batches that can no longer change, in LSN order, and removes them from memory.

        The caller must add them to the storage node's index on disk.
        """
        released, self._released = self._released, []
        return released

    def drop_out_of_order(self) -> None:
        """Drops all batches that are not part of the gap-free log yet, such as those that arrived after a gap.

        Also cancels the effect of the method `branch`, which lets new batches continue the log from an earlier LSN.
        """
        self._staged.clear()
        self._islands.clear()
        self._base = None
        self.seen_lsn = 0

    def truncate(self, last_lsn: int) -> None:
        """Removes each batch with a record above `last_lsn` from the log. Batches that wait to be added are kept."""
        self._unstage()
        self._drop_above(last_lsn)
        self._extend_chain()

    def branch(self, last_lsn: int) -> None:
        """Moves the point at which new batches continue the log back to `last_lsn`.

        The old batches above that LSN stay until the method `connect` replaces them with the new ones.
        """
        self._unstage()
        self._base = last_lsn
        self._islands = {first: entry for first, entry in self._islands.items() if first > last_lsn}
        self._extend_chain()

    def _unstage(self) -> None:
        self._islands.update((entry.first_lsn, entry) for entry in self._staged)
        self._staged.clear()

    def _drop_above(self, last_lsn: int) -> None:
        assert last_lsn >= self.compacted_lsn, (last_lsn, self._floor)
        while self._entries and self._entries[-1].last_lsn > last_lsn:
            self._entries.pop()
            self._ends.pop()
        self.end = self._ends[-1] if self._ends else self._floor

    def has(self, lsn: int, origin_epoch: int) -> bool:
        """Returns whether a batch in memory ends at `lsn` and was first written in the epoch `origin_epoch`.

        If so, this log and any other log with the same batch have identical records up to that batch.
        """
        return any((entry.last_lsn, entry.origin_epoch) == (lsn, origin_epoch) for entry in self.between(lsn, lsn))

    def confirm_prefix(self, last_lsn: int) -> None:
        """Notes that this log matches the new writer's log up to `last_lsn`, so these records need not be replaced."""
        if self._base is not None and self._base < last_lsn:
            self.branch(last_lsn)

    def find_first_gap(self, known_lsn: int) -> tuple[int, int]:
        """Returns the first and last LSN of the first range of records that this node lacks; (0, 0) if it lacks none.

        `known_lsn` is the highest LSN that the caller knows to exist.
        """
        first = self.chained_lsn + 1
        last = max(known_lsn, self.seen_lsn)
        if self._islands:
            last = min(self._islands) - 1
        return (first, last) if last >= first else (0, 0)

    def between(self, first_lsn: int, last_lsn: int) -> Iterator[LogEntry[P]]:
        """Yields the batches in memory that have records from `first_lsn` to `last_lsn`, in order."""
        index = bisect.bisect_left(self._entries, first_lsn, key=lambda entry: entry.last_lsn)
        while index < len(self._entries) and self._entries[index].first_lsn <= last_lsn:
            yield self._entries[index]
            index += 1

    def state(self) -> PrefixState[P]:
        """Returns the batches in memory and the log's position, to be saved in a checkpoint.

        Call the method `pop_final` first: the result does not include the batches that it returns.
        """
        assert not self._released, self._released
        islands = list(self._islands.values())
        return PrefixState(self._floor, list(self._entries), list(self._staged), islands, self._base, self.seen_lsn)

    def restore(self, state: PrefixState[P]) -> None:
        """Restores the in-memory list of the batches that a storage node has. `state` comes from a checkpoint."""
        self._floor = state.floor
        self._base = state.base
        self.seen_lsn = state.seen_lsn
        self.end = self._floor
        self._entries = list(state.entries)
        self._staged = list(state.staged)
        self._islands = {entry.first_lsn: entry for entry in state.out_of_order}
        self._ends = []
        for entry in self._entries:
            self.end = self.end.after(entry)
            self._ends.append(self.end)
