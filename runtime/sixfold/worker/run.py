"""`Run`: handled records that are marked as finished together, which costs much less than one by one.

The rows of a record join the commit at once, so that the next handler sees them. Its outputs, its digests and its
offset follow when the run is completed. In between, the commit is inconsistent, so nothing else may see it: the run is
completed before its task waits for anything, and before a batch of results is closed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

import msgspec

from sixfold import clock as clocks
from sixfold.bus.base import Record, State
from sixfold.concurrency.coroutines import await_in_steps
from sixfold.invocation.outputs import Output, build_records
from sixfold.state.deduplication import find_published_ms
from sixfold.state.window_store import WindowChanges
from sixfold.telemetry.metrics import Counters
from sixfold.worker.committer import Committer
from sixfold.worker.partition import Partition

RUN_BYTES_MAX = 64 * 1024
"""A run is completed when its results have this size, so that they count toward the limits of the committer."""


class Results(msgspec.Struct, frozen=True):
    """The effects of a handler call for one record, encoded for the commit."""

    outputs: Sequence[Output]
    rows: State
    size_bytes: int
    on_stored: Callable[[], None] | None = None
    """Called after their commit."""
    windows: Sequence[WindowChanges] = ()


NO_RESULTS = Results((), {}, 0)


class Run:
    """Consecutive handled records of one partition. All tasks of a worker share it, because it never outlasts a wait."""

    def __init__(self, committer: Committer, counters: Counters, clock: clocks.Clock) -> None:
        self._committer = committer
        self._counters = counters
        self._clock = clock
        self._partition: Partition | None = None
        self._started_ms = 0
        self._published_ms = 0
        """The result of `find_published_ms` for the first record."""
        self._records: list[Record] = []
        self._outputs: list[Output] = []
        self._size_bytes = 0
        self._digests: set[int] = set()

    def add(self, partition: Partition, record: Record, results: Results, digests: Sequence[int] = ()) -> bool:
        """Adds a handled record, and its results to the next commit. Returns False if that commit is now full.

        `digests` are stored with them, so that the delivery mode "effectively-once" skips duplicates of the event.
        """
        if partition is not self._partition:
            self._start(partition, record)
        if results.size_bytes:
            partition.state.add_rows(results.rows, results.size_bytes, results.on_stored, results.windows)
            self._partition = partition  # `add_rows` completes the run if it closes a batch
            self._outputs += results.outputs
            self._size_bytes += results.size_bytes
        self._records.append(record)
        if digests:
            self._digests.update(digests)
        if self._size_bytes < RUN_BYTES_MAX:
            return True
        self.complete()
        return not self._committer.is_full

    def add_without_results(self, partition: Partition, records: Sequence[Record]) -> None:
        """Adds handled records that have neither results nor digests."""
        if partition is not self._partition:
            self._start(partition, records[0])
        self._records += records

    def has_digest(self, partition: Partition, record: Record, digest: int) -> bool:
        """Whether a recently handled event of `partition` has the `digest` of `record`, in this run or before it."""
        assert partition.deduplicator is not None
        if partition is not self._partition:
            self._start(partition, record)
        return digest in self._digests or partition.deduplicator.has(digest, self._started_ms, self._published_ms)

    def complete(self) -> None:
        """Builds the records of the outputs, and marks the handled ones as finished."""
        partition, self._partition = self._partition, None
        if partition is None or not self._records:
            return
        records, self._records = self._records, []
        size_bytes, self._size_bytes = self._size_bytes, 0
        if self._outputs:
            partition.state.add_run_outputs(build_records(self._outputs))
            self._outputs.clear()
        if self._digests:
            assert partition.deduplicator is not None
            partition.deduplicator.add(self._digests, clocks.now_ms(self._clock), records[0].topic)
            self._digests.clear()
        partition.complete_all(records)
        self._counters.records += len(records)
        self._committer.add(partition, size_bytes, records=len(records))

    def complete_before_waits(self, coroutine: Coroutine[Any, Any, None]) -> Awaitable[None]:
        """Does the same as `await coroutine`, but completes the run whenever `coroutine` waits or ends."""
        return await_in_steps(coroutine, self._run_and_complete)

    def _run_and_complete(self, resume: Callable[[Any], Any], argument: Any) -> Any:
        try:
            return resume(argument)
        finally:
            self.complete()

    def _start(self, partition: Partition, record: Record) -> None:
        self.complete()
        self._partition = partition
        self._started_ms = clocks.now_ms(self._clock)
        if partition.deduplicator is not None:
            self._published_ms = find_published_ms(record)
        partition.state.complete_run = self.complete
