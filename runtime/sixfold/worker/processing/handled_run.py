"""`HandledRun`: handled records that are finished together, which costs much less than one by one.

The rows of a record join the commit at once, so that the next handler sees them. Its outputs, its digests and its
offset follow when the run is completed. In between, the commit is inconsistent, so nothing else may see it: the run is
completed before its task waits for anything, and before a batch of results is closed.

Effects that nothing can reject stay a draft until then. All others are encoded and checked first, as `Results`.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

import msgspec

from sixfold.bus.base import Output, Record, State
from sixfold.concurrency.coroutines import await_in_steps
from sixfold.invocation import outputs
from sixfold.invocation.effects import Effects
from sixfold.machine import clock as clocks
from sixfold.state.deduplication import Digests, find_published_ms
from sixfold.state.window_store import WindowChanges
from sixfold.telemetry.metrics import Counters
from sixfold.worker.committer import Committer
from sixfold.worker.ordering.queues import QueuedRecord, RecordQueue, Run
from sixfold.worker.partition import Partition
from sixfold.worker.processing.deletions import DeletionForwarder

RUN_BYTES_MAX = 256 * 1024
"""A run is completed when its results have this size, so that they count toward the limits of the committer."""


class Attempt(Effects, kw_only=True):
    """The one object that the worker makes for a call with a record. It dies with the call."""

    partition: Partition
    digests: Digests = ()
    retry_record: Record | None = None
    """The fetched record, if `record` has come back in it through the retry topic."""

    @property
    def item(self) -> QueuedRecord:
        return QueuedRecord(self.retry_record or self.record, self.partition, digests=self.digests)


class Results(msgspec.Struct, frozen=True):
    """The effects of a handler call for one record, encoded for the commit."""

    outputs: Sequence[Output]
    rows: State
    size_bytes: int
    on_stored: Callable[[], None] | None = None
    """Called after their commit."""
    windows: Sequence[WindowChanges] = ()


NO_RESULTS = Results((), {}, 0)


class HandledRun:
    """Consecutive handled records of one partition. All tasks of a worker share it, because it never outlasts a wait."""

    def __init__(
        self,
        function: str,
        committer: Committer,
        counters: Counters,
        clock: clocks.Clock,
        on_wait: Callable[[RecordQueue], None],
        deletions: DeletionForwarder,
    ) -> None:
        self._function = function
        self._on_wait = on_wait
        self._deletions = deletions
        self._committer = committer
        self._counters = counters
        self._clock = clock
        self.wait_count = 0
        """How often a task has waited. While this stays the same, no other task has changed the worker."""
        self._partition: Partition | None = None
        self.durations_s: list[float] = []
        """The times of the calls that the counters do not have yet."""
        self._records: list[Record] = []
        self._outputs: list[Output] = []
        self._digests: set[int] = set()
        self._drafts: list[outputs.Draft] = []
        """Their outputs follow `_outputs`. The rest of their effects is freed, so that the next call reuses its memory."""
        self._is_observed = False
        """Whether the expiry of rows or the forwarding of deletions must see each call of this run."""
        self._search: Callable[[int], bool] | None = None
        self._size_bytes = 0
        self._room_bytes = 0
        """How large the run may get before its batch of results is full."""

    def add(
        self,
        partition: Partition,
        records: Sequence[Record],
        results: Results = NO_RESULTS,
        digests: Sequence[int] = (),
        drafts: Sequence[outputs.Draft] = (),
    ) -> bool:
        """Adds handled records, and their results to the next commit. Returns False if that commit is now full.

        `digests` are stored with them, so that the delivery mode "effectively-once" skips duplicates of the events. The
        size of `results` includes that of `drafts`.
        """
        if partition is not self._partition or self._size_bytes + results.size_bytes > self._room_bytes:
            self._start(partition, results.size_bytes)
        if results.outputs:
            self.encode_drafts()
            self._outputs += results.outputs
        if results.rows or results.windows or results.on_stored:
            partition.state.add_rows(results.rows, results.on_stored, results.windows)
        self._records += records
        self._drafts += drafts
        self._digests.update(digests)
        self._size_bytes += results.size_bytes
        return self._size_bytes < RUN_BYTES_MAX or self._complete_full_run()

    def add_draft(self, partition: Partition, record: Record, effects: Effects, digests: Digests) -> bool:
        """Does the same as `add` for one record with closed effects that nothing can reject."""
        if partition is not self._partition or self._size_bytes + effects.size_bytes > self._room_bytes:
            self._start(partition, effects.size_bytes)
        if effects.tables:
            effects.stage_rows(partition.tables)
        for changes in effects.windows:
            changes.store.apply(changes)
        self._records.append(record)
        if digests:
            self._digests.update(digests)
        if effects.emitted:
            self._drafts.append(effects.draft())
        if self._is_observed:
            partition.state.expiry.note_writes(effects.encode_writes())
            self._deletions.observe(effects)
        self._size_bytes += effects.size_bytes
        return self._size_bytes < RUN_BYTES_MAX or self._complete_full_run()

    def encode_drafts(self) -> None:
        """Builds the outputs of the drafts, which get their times now."""
        if not self._drafts:
            return
        count = sum([len(emitted) for _, emitted in self._drafts])
        times_us = clocks.reserve_times_us(self._clock, count)
        self._outputs += outputs.build_records(self._function, self._drafts, times_us.start)
        self._drafts.clear()
        self._counters.emitted += count

    def has_digest(self, item: QueuedRecord, digest: int) -> bool:
        """Whether a recently handled event of the partition of `item` has `digest`, in this run or before it."""
        return self._get_search(item.partition, item.record)(digest) or digest in self._digests

    def count_new(self, run: Run, count_max: int) -> int:
        """Returns how many of the first decoded records are certain to be no duplicates, also of each other."""
        deduplicator = run.partition.deduplicator
        is_stored = self._get_search(run.partition, run.records[0]) if deduplicator and deduplicator.loaded else None
        identities = set()
        for count, (_, _, digests) in enumerate(run.decoded[:count_max]):
            if digests:
                identity = digests[0]
                if is_stored is None or identity in identities or identity in self._digests or is_stored(identity):
                    return count
                identities.add(identity)
        return count_max

    def _get_search(self, partition: Partition, record: Record) -> Callable[[int], bool]:
        """Returns the search in the digests of earlier runs, for the next `record`."""
        if partition is not self._partition:
            self._start(partition, 0)
        if self._search is None:
            assert partition.deduplicator is not None
            now_ms = clocks.now_ms(self._clock)
            finished_before_ms = partition.find_finished_before_ms(record)
            partition.deduplicator.note_finished_before(min(finished_before_ms, now_ms))
            published_ms = find_published_ms(record)
            self._search = partition.deduplicator.get_search(now_ms, published_ms)
        return self._search

    def complete(self) -> None:
        """Builds the outputs, and marks the handled records as finished."""
        if self.durations_s:
            self._counters.observe_all(self.durations_s)
            self.durations_s.clear()
        self.encode_drafts()
        partition, self._partition = self._partition, None
        if partition is None or not self._records:
            return
        records, self._records = self._records, []
        size_bytes, self._size_bytes = self._size_bytes, 0
        partition.state.add_run_outputs(self._outputs, size_bytes)
        self._outputs.clear()
        if self._digests:
            assert partition.deduplicator is not None
            partition.deduplicator.add(self._digests, clocks.now_ms(self._clock), records[0].topic)
            self._digests.clear()
        partition.complete_all(records)
        self._counters.records += len(records)
        self._committer.add(partition, size_bytes, records=len(records))

    def _complete_full_run(self) -> bool:
        """Returns whether the next commit has room for more."""
        self.complete()
        return not self._committer.is_full

    def complete_before_waits(self, coroutine: Coroutine[Any, Any, None], queue: RecordQueue) -> Awaitable[None]:
        """Does the same as `await coroutine`, but completes the run whenever it waits or ends. It handles `queue`."""
        return await_in_steps(coroutine, functools.partial(self._run_and_complete, queue))

    def _run_and_complete(self, queue: RecordQueue, resume: Callable[[Any], Any], argument: Any) -> Any:
        try:
            return resume(argument)
        finally:
            self.wait_count += 1
            queue.remove_started()
            self.complete()
            if queue.running is not None:
                self._on_wait(queue)

    def _start(self, partition: Partition, size_bytes: int) -> None:
        """Begins a run whose first record has results of `size_bytes`."""
        self.complete()
        self._room_bytes = partition.state.make_room(size_bytes)
        self._partition = partition
        self._search = None
        self._is_observed = partition.state.expiry.is_stepping or self._deletions.is_needed
        partition.state.complete_run = self.complete
