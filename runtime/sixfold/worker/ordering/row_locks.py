"""Holds records back, so that a function with tables and `ordering="key"` gets the rows of a sequential loop.

Free of I/O and time. The queues (`queues.py`) keep the records of one key in order. Each commit stores rows together
with the list of records that have finished beyond the offset (`PartitionState`), and the next owner skips those. Two
more conditions must hold before a record enters its queue. Until they do, it waits here, and so do all later records of
its partition number.

- A record without a key runs alone, because it may use the rows of any key if the topic has one partition. Two keys
  never share a row (`state/ownership.py`).
- The list must fit into the metadata of an offset, whichever records finish. It has two numbers for each gap, and each
  gap has an unfinished record. So the unfinished records before a record, and its distance from them, are limited. The
  same limits then hold for the next owner, which inherits the gaps.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence

from sixfold.bus.base import Record
from sixfold.worker.ordering.queues import Run, Submit
from sixfold.worker.partition import Partition, PartitionState

DISTANCE_MAX = 1_000_000
"""Offsets between a record and the first unfinished one. Compaction can leave so many between few records. With this
limit, 500 gaps need at most 2,100 of the list's 2,619 bytes."""


class RowLocks:
    """Passes the records of one partition number to `submit`, in their order, as soon as they may be handled."""

    def __init__(self, state: PartitionState, submit: Submit, unfinished_max: int) -> None:
        self._state = state
        self._is_submitting = False
        self._submit = submit
        self.unfinished_max = unfinished_max
        self._waiting: deque[Run] = deque()
        self._unfinished: Counter[Partition] = Counter()
        """Number of submitted, unfinished records."""
        self._is_last_keyless = False
        """Whether the record that was submitted last has no key."""

    def add(self, runs: Sequence[Run]) -> None:
        """Takes the next records. See `Submit`."""
        self._waiting.extend(runs)
        self._submit_waiting()

    def release(self, partition: Partition, records: Sequence[Record]) -> None:
        """Notes that `records` are finished, and submits the records that have waited for them."""
        self._unfinished[partition] -= len(records)
        self._submit_waiting()

    def _submit_waiting(self) -> None:
        if self._is_submitting:  # a record of a parked key is released as soon as it is submitted
            return
        self._is_submitting = True
        while runs := self._pop_unlocked():
            self._submit(runs)
        self._is_submitting = False

    def _pop_unlocked(self) -> list[Run]:
        runs = []
        while self._waiting and (count := self._lock_first_records(self._waiting[0])):
            runs.append(self._waiting[0].cut(count))
            if not self._waiting[0].records:
                self._waiting.popleft()
        return runs

    def _lock_first_records(self, run: Run) -> int:
        """Counts those as unfinished that may be handled now, and returns their number."""
        for count, record in enumerate(run.records):
            if self._is_locked(record) or self._is_too_far_ahead(run.partition, record):
                return count
            self._is_last_keyless = record.key is None
            self._unfinished[run.partition] += 1
        return len(run.records)

    def _is_locked(self, record: Record) -> bool:
        if record.key is None and self._state.has_parked_keys:
            return True
        return (record.key is None or self._is_last_keyless) and self._unfinished.total() > 0

    def _is_too_far_ahead(self, partition: Partition, record: Record) -> bool:
        lowest = partition.offset_tracker.lowest
        assert lowest is not None
        return self._unfinished[partition] >= self.unfinished_max or record.offset - lowest > DISTANCE_MAX


class LockingPartition(Partition):
    """A partition whose records pass through `locks`. Call `attach` first."""

    __slots__ = ("_is_saturated", "locks")

    locks: RowLocks

    def attach(self, submit: Submit, unfinished_max: int) -> None:
        """Gives the partition the locks of its number. Call it for the partitions in the order of their creation."""
        first = self.state.partitions[0]
        assert isinstance(first, LockingPartition)
        self.locks = RowLocks(self.state, submit, unfinished_max) if first is self else first.locks
        self._is_saturated = False

    def track(self, records: Sequence[Record]) -> Sequence[Record]:
        unfinished = super().track(records)
        if self.backlog_records > self.locks.unfinished_max:
            self._is_saturated = True
        return unfinished

    @property
    def is_saturated(self) -> bool:
        """Whether further records would only wait, while those of other partitions could start.

        It stays true until half of the backlog has finished. Otherwise the fetcher would not pause the partition, but
        replace each finished record by another one with the same few keys.
        """
        return self._is_saturated

    def untrack(self, records: Sequence[Record]) -> None:
        super().untrack(records)
        if self.backlog_records <= self.locks.unfinished_max // 2:
            self._is_saturated = False
        self.locks.release(self, records)
