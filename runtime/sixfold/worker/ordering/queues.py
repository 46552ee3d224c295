"""Queues that keep records in order where required and let the others run concurrently.

Free of I/O and time.

A queue holds runs: consecutive records of one partition, as a fetch has returned them. A merge, the queue of a key, a retry
or parking cuts a run into shorter ones.

The records of a queue are handled one after another. With ordering "partition", each partition has a queue, and merged
partitions (`merge.py`) share one. With "key", all keys share one queue until a call waits or fails; each key
with records then gets its own. So no key waits for another, and a handler that never waits has long runs. Batches of
keys have one queue for each slot. With "none", all concurrent handler calls share one queue. Queues that have work and are not being
processed are `ready`, and are served in the order in which they became ready. If the handler takes batches, a queue
with too few records for a batch waits until the batch's time window ends.

Without state, the queues of partitions fill a batch together. They take part in no other call until its call has ended.
Its failed records then return to the queues of their partitions, so that further attempts delay no other partition.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import operator
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from sixfold.bus.base import Record
from sixfold.declaration.functions import Batch, Ordering
from sixfold.invocation.outputs import Cause
from sixfold.machine import clock as clocks
from sixfold.state.deduplication import Digests
from sixfold.worker.partition import Partition, PartitionState, estimate_backlog_bytes

Decoded = tuple[Any, Cause | None, Digests]
"""A record's event or a `Skip`, and what its outputs and the search for duplicates need of its headers."""
UNDECODED: Decoded = (None, None, ())


class Run(msgspec.Struct, eq=False, gc=False):
    """Records of one partition that wait for their handler, in their order. It has at least one, and owns its lists."""

    partition: Partition
    records: list[Record]
    decoded: list[Decoded] = []
    """For the first records, as far as `ReadAhead` has read them."""
    arrived_s: float = 0.0
    """The monotonic time at which it was queued; set for batches only."""

    def cut(self, count: int) -> Run:
        """Removes the first `count` records, and returns them as a run."""
        first = Run(self.partition, self.records[:count], self.decoded[:count], self.arrived_s)
        del self.records[:count], self.decoded[:count]
        return first


class QueuedRecord(msgspec.Struct, eq=False, gc=False):
    """One record of a run, for the decisions that concern only this record: in a batch, or after a failure."""

    record: Record
    partition: Partition
    arrived_s: float = 0.0
    digests: Digests = ()
    """Set when it is decoded, if the function deduplicates events."""


def iter_records(runs: Iterable[Run]) -> Iterator[QueuedRecord]:
    for run in runs:
        yield from map(QueuedRecord, run.records, itertools.repeat(run.partition), itertools.repeat(run.arrived_s))


def to_runs(items: Iterable[QueuedRecord]) -> list[Run]:
    """The inverse of `iter_records`."""
    groups = itertools.groupby(items, operator.attrgetter("partition", "arrived_s"))
    return [Run(partition, [item.record for item in group], [], arrived_s) for (partition, arrived_s), group in groups]


class WaitingKey(NamedTuple):
    """A key behind whose first unfinished record others wait."""

    record: Record
    records: int
    """How many wait behind it in memory. A parked key has more in the log."""
    attempts: int
    """The failed attempts of `record`."""
    is_parked: bool = False

    @classmethod
    def from_first(cls, item: QueuedRecord, records: int, *, is_parked: bool = False) -> WaitingKey:
        return cls(item.record, records, item.partition.attempts.get(item.record.offset, 0), is_parked)


Submit = Callable[[Sequence[Run]], None]
"""Takes the next runs to handle: one or more of one partition, or of merged partitions with one number."""


class QueueState(enum.Enum):
    """Whether a queue of records is empty, fills a batch, is ready, is being handled, or waits for a retry."""

    IDLE = "idle"
    BATCHING = "gathering"
    """Has fewer records than a batch, and its window has not ended."""
    POOLED = "pooled"
    """Has fewer records than a batch, and fills one together with other queues."""
    READY = "ready"
    RUNNING = "running"
    WAITING = "waiting"
    """Its first records wait for their next attempt."""


class RecordQueue:
    """Runs whose records are handled one after another."""

    __slots__ = (
        "bytes",
        "chunks",
        "count",
        "due_s",
        "is_closed",
        "key_hash",
        "running",
        "runs",
        "sources",
        "started_count",
        "state",
    )

    def __init__(self, key_hash: int | None = None, *, is_closed: bool = False) -> None:
        self.is_closed = is_closed
        """Whether it gets no further records, because it was created for one call."""
        self.key_hash = key_hash
        """The CRC-32 of its records' key, if a single key has its own queue. It is negative for a record without one."""
        self.running: QueuedRecord | None = None
        """The record that was taken from it, and whose attempt waits. Not set for batches."""
        self.runs: deque[Run] = deque()
        self.count = 0
        """The number of records in `runs`."""
        self.started_count = 0
        """How many records of the first run have had their call since `remove_started`. Other tasks see only 0."""
        self.bytes = 0
        """Size of its records; counted for batches only."""
        self.chunks: deque[int] = deque()
        """The sizes of the batches to retry, which are at the front of the queue."""
        self.state = QueueState.IDLE
        self.sources: dict[Partition, RecordQueue] = {}
        """For a batch of several partitions: the queue of each. See `QueueSet.split`."""
        self.due_s = 0.0
        """For a batch of several partitions: when its failed records are retried."""

    def __iter__(self) -> Iterator[QueuedRecord]:
        """Yields its unfinished records, the running one first."""
        return itertools.chain(filter(None, [self.running]), iter_records(self.runs))

    @property
    def first(self) -> QueuedRecord:
        """The first record that waits. There must be one."""
        run = self.runs[0]
        return QueuedRecord(run.records[0], run.partition, run.arrived_s)

    @property
    def starts_with_suspect(self) -> bool:
        """Whether an earlier process died while it was handling the record that is now first in this queue."""
        return bool(self.runs) and self.runs[0].records[0].offset in self.runs[0].partition.suspects

    def extend(self, runs: Iterable[Run]) -> None:
        for run in runs:
            self.runs.append(run)
            self.count += len(run.records)

    def append(self, source: Run, index: int) -> None:
        """Adds the record at `index` of `source`. It continues the last run if it can."""
        run = self.runs[-1] if self.runs else None
        if run is None or run.partition is not source.partition or run.arrived_s != source.arrived_s:
            run = Run(source.partition, [], [], source.arrived_s)
            self.runs.append(run)
        if len(run.decoded) == len(run.records):
            run.decoded += source.decoded[index : index + 1]
        run.records.append(source.records[index])
        self.count += 1

    def pop_run(self, count: int) -> Run:
        """Removes at most `count` records of the first run, and returns them."""
        run = self.runs[0].cut(count) if count < len(self.runs[0].records) else self.runs.popleft()
        self.count -= len(run.records)
        return run

    def pop_record(self) -> QueuedRecord:
        first = self.first
        self.pop_run(1)
        return first

    def pop_all(self) -> list[Run]:
        runs = list(self.runs)
        self.runs.clear()
        self.count = 0
        return runs

    def remove_started(self) -> None:
        """Removes the records of `started_count`. The last of them is now `running`."""
        if self.started_count:
            run = self.pop_run(self.started_count)
            self.running = QueuedRecord(run.records[-1], run.partition)
            self.started_count = 0


class QueueSet:
    """Distributes a worker's records over queues according to the function's ordering, and tracks which are ready.

    Records of one queue are handled in order; different queues are handled concurrently. With ordering "none", all
    tasks share one queue.
    """

    def __init__(
        self,
        ordering: Ordering,
        concurrency: int,
        batch: Batch | None = None,
        on_batch_started: Callable[[RecordQueue], None] = lambda queue: None,
        on_batch_full: Callable[[RecordQueue], None] = lambda queue: None,
        *,
        tables: bool = False,
        pools_partitions: bool = False,
    ) -> None:
        """Creates the empty record queues of a function.

        Set `tables` if the function has tables. With ordering "partition", partitions with the same number then share
        a queue, because they share table rows. The callback `on_batch_started` is called when a queue starts to fill a
        batch, and the callback `on_batch_full` when that wait ends early.

        With `pools_partitions` and ordering "partition", a batch can have the records of several queues.
        """
        self._pools_partitions = pools_partitions and batch is not None and ordering == "partition"
        self._pool: list[RecordQueue] = []
        """The queues that fill a batch together. `_shared` stands for them in `ready` and in the callbacks."""
        self._ordering = ordering
        self._batch = batch
        self._tables = tables
        self._on_batch_started = on_batch_started
        self._on_batch_full = on_batch_full
        self._batch_queues = [RecordQueue() for _ in range(concurrency)] if ordering == "key" and batch else []
        self._keyless = itertools.count(-1, -1)
        self._by_key: dict[int, RecordQueue] = {}
        """The queues of single keys, by their hash."""
        self._other_keys = RecordQueue()
        """The records of all keys without a queue of their own."""
        self._shared = RecordQueue()
        """The single queue for ordering "none". Any number of slots process it at once."""
        self._by_partition: dict[Partition | PartitionState, RecordQueue] = defaultdict(RecordQueue)
        self.ready: deque[RecordQueue] = deque()

    def add(self, runs: Sequence[Run]) -> None:
        """Adds `runs` to their queues. See `Submit`."""
        if self._batch_queues or self._by_key:
            for queue in self._spread_over_keys(runs):
                self._wake(queue)
            return
        queue = self._other_keys if self._ordering == "key" else self._shared
        if self._ordering == "partition":
            partition = runs[0].partition
            queue = self._by_partition[partition.state if self._tables or partition.is_merged else partition]
        queue.extend(runs)
        if self._batch is not None:
            queue.bytes += sum(estimate_backlog_bytes(record) for run in runs for record in run.records)
        self._wake(queue)

    def _spread_over_keys(self, runs: Sequence[Run]) -> Iterable[RecordQueue]:
        """Adds each record to the queue of its key. Returns these queues."""
        changed_queues: dict[RecordQueue, None] = {}
        for run in runs:
            for index, record in enumerate(run.records):
                if self._batch_queues:
                    queue = self._batch_queues[self._hash_key(record) % len(self._batch_queues)]
                    queue.bytes += estimate_backlog_bytes(record)
                else:
                    queue = self._by_key.get(self._hash_key(record), self._other_keys)
                queue.append(run, index)
                changed_queues[queue] = None
        return changed_queues

    def get_partition_records(self, state: PartitionState) -> Iterable[QueuedRecord]:
        """Returns the unfinished records of a partition number, for ordering "partition" with tables."""
        return self._by_partition.get(state, ())

    @property
    def runnable_count(self) -> int:
        """An upper limit for the number of handler calls that could start now with the waiting records."""
        if self._shared.state is QueueState.BATCHING:
            return len(self.ready)
        return len(self.ready) + self._shared.count + len(self._pool)

    def list_members(self, queue: RecordQueue) -> Sequence[RecordQueue]:
        """Returns the queues that have the records for which `queue` stands. Usually that is `queue` itself."""
        return self._pool if self._pools_partitions and queue is self._shared else (queue,)

    def next(self) -> RecordQueue:
        """Returns the queue that has been ready for the longest time, and marks it as running.

        Call it only if at least one queue is ready.
        """
        queue = self.ready.popleft()
        if queue is not self._shared:
            queue.state = QueueState.RUNNING
            return queue
        queue.state = QueueState.IDLE
        if self._batch is not None:
            # This batch gets its own queue; the shared queue keeps collecting for the other slots.
            batch_queue = RecordQueue(is_closed=True)
            if self._pools_partitions:
                self._fill_from_pool(batch_queue, self._batch)
            else:
                self.put_back(batch_queue, self.take(queue, self._batch.size))
            batch_queue.state = QueueState.RUNNING
            self._wake(queue)
            return batch_queue
        # The shared queue stays ready for other slots if it has more than one record, and for records added later.
        if queue.count > 1:
            self._wake(queue)
        return queue

    def _fill_from_pool(self, batch_queue: RecordQueue, batch: Batch) -> None:
        """Moves one batch to `batch_queue`, from the queues that have waited longest."""
        self._pool.sort(key=lambda queue: queue.runs[0].arrived_s)
        while self._pool and batch_queue.count < batch.size:
            source = self._pool[0]
            if batch_queue.count and batch_queue.bytes + estimate_backlog_bytes(source.first.record) > batch.bytes_max:
                break
            del self._pool[0]
            source.state = QueueState.RUNNING
            source_bytes = source.bytes
            items = self.take(source, batch.size - batch_queue.count, used_bytes=batch_queue.bytes)
            batch_queue.extend(to_runs(items))
            batch_queue.bytes += source_bytes - source.bytes
            batch_queue.sources.update({item.partition: source for item in items})

    def split(self, batch_queue: RecordQueue) -> dict[RecordQueue, list[QueuedRecord]]:
        """Ends a batch of several partitions. Returns each of its sources with the records that are still unfinished.

        Pass each source to `delay`, or to `put_back` and `resume`. Its share of each chunk becomes a chunk of its own.
        """
        sources = batch_queue.sources
        remaining = iter(batch_queue)
        for chunk in batch_queue.chunks:
            counts = Counter(sources[item.partition] for item in itertools.islice(remaining, chunk))
            for source, count in counts.items():
                source.chunks.append(count)
        unfinished: dict[RecordQueue, list[QueuedRecord]] = {source: [] for source in sources.values()}
        for item in batch_queue:
            unfinished[sources[item.partition]].append(item)
        return unfinished

    def take(self, queue: RecordQueue, count: int, *, used_bytes: int = 0) -> list[QueuedRecord]:
        """Removes the next batch of records from `queue`, and returns it.

        The batch has at least one record and at most `count`. With `used_bytes`, it has at most the `bytes_max` of a batch.
        """
        assert self._batch is not None
        batch: list[QueuedRecord] = []
        size = 0
        bytes_max = self._batch.bytes_max - used_bytes
        for item in itertools.islice(queue, count):
            record_bytes = estimate_backlog_bytes(item.record)
            if batch and size + record_bytes > bytes_max:
                break
            size += record_bytes
            batch.append(item)
        remaining_count = queue.count - len(batch)
        while queue.count > remaining_count:
            queue.pop_run(queue.count - remaining_count)
        queue.bytes -= size
        return batch

    def resume(self, queue: RecordQueue) -> None:
        """Puts `queue` back into use after a handler call or a delay.

        A queue with records becomes ready, or first waits for its batch to fill. An empty queue becomes idle.
        """
        if queue.state is QueueState.BATCHING:
            self._mark_ready(queue)
            return
        if queue is not self._shared:
            queue.state = QueueState.IDLE
        if queue.count:
            self._wake(queue)
        elif queue.key_hash is not None:
            self._by_key.pop(queue.key_hash, None)

    def separate_keys(self, queue: RecordQueue, first: QueuedRecord) -> None:
        """Gives each key in `queue` its own queue, because `first` waits. `queue` becomes that of the key of `first`."""
        if queue is not self._other_keys:
            return
        self._other_keys = RecordQueue()
        queue.key_hash = self._hash_key(first.record)
        self._by_key[queue.key_hash] = queue
        for run in queue.pop_all():
            for index, record in enumerate(run.records):
                key_hash = self._hash_key(record)
                if key_hash not in self._by_key:
                    self._by_key[key_hash] = RecordQueue(key_hash)
                    self._mark_ready(self._by_key[key_hash])
                self._by_key[key_hash].append(run, index)

    def _hash_key(self, record: Record) -> int:
        return next(self._keyless) if record.key is None else zlib.crc32(record.key)

    def group_by_key(self, state: PartitionState, *, excluded: Container[int]) -> dict[int, Sequence[RecordQueue]]:
        """Returns the queues of the keys whose first record belongs to `state`, by their hash unless it is `excluded`."""
        return {
            key_hash: [queue]
            for key_hash, queue in self._by_key.items()
            if key_hash >= 0 and key_hash not in excluded
            for first in itertools.islice(queue, 1)
            if first.partition.state is state
        }

    def get_overtaken_below(self, key_hash: int, partition: Partition) -> int:
        """Returns the offset from which no record of the key has overtaken another one."""
        return 0

    def list_waiting_keys(self) -> list[WaitingKey]:
        """Returns the first record of each queue that has others behind it, if that record runs or waits for a retry."""
        waiting_keys = []
        for queue in (*self._by_key.values(), *self._by_partition.values()):
            count = queue.count - (queue.running is None)
            if count > 0 and (queue.running is not None or queue.state is QueueState.WAITING):
                waiting_keys.append(WaitingKey.from_first(queue.running or queue.first, count))
        return waiting_keys

    def delay(self, queue: RecordQueue, items: Sequence[QueuedRecord]) -> RecordQueue:
        """Puts failed records (`items`) back into a queue, to wait for their next attempt. Returns that queue.

        If records must stay in order, the queue is `queue`, from which they came. Otherwise a new queue is created.
        """
        self.separate_keys(queue, items[0])
        delayed_queue = RecordQueue(is_closed=True) if self._ordering == "none" else queue
        self.put_back(delayed_queue, items)
        delayed_queue.state = QueueState.WAITING
        return delayed_queue

    def put_back(self, queue: RecordQueue, items: Sequence[QueuedRecord]) -> None:
        """Puts `items`, which were taken from a queue, back at the front of `queue`."""
        queue.runs.extendleft(reversed(to_runs(items)))
        queue.count += len(items)
        if self._batch is not None:
            queue.bytes += sum(estimate_backlog_bytes(item.record) for item in items)

    def remove(self, partition: Partition) -> None:
        """Removes the queue of a revoked partition. Its records in shared queues are skipped later."""
        self._by_partition.pop(partition, None)
        if not any(sibling.owned for sibling in partition.state.partitions):
            self._by_partition.pop(partition.state, None)

    def _wake(self, queue: RecordQueue) -> None:
        if self._pools_partitions and queue is not self._shared:
            self._wake_partition(queue)
        elif queue.state is QueueState.IDLE:
            if not (queue.count or self._pool):
                return
            if self._is_complete(queue) or self._has_leaving_record(queue):
                self._mark_ready(queue)
            else:
                queue.state = QueueState.BATCHING
                self._on_batch_started(queue)
        elif queue.state is QueueState.BATCHING and self._is_complete(queue):
            self._mark_ready(queue)
            self._on_batch_full(queue)

    def _wake_partition(self, queue: RecordQueue) -> None:
        """Makes `queue` ready if it has a batch of its own, and lets it fill the pool's batch otherwise."""
        if queue.state is QueueState.IDLE and queue.count:
            if self._starts_with_retry(queue) or self._is_full(queue):
                self._mark_ready(queue)
                return
            queue.state = QueueState.POOLED
            self._pool.append(queue)
            if self._shared.state is QueueState.BATCHING:  # the window may end earlier for these records
                self._shared.state = QueueState.IDLE
                self._on_batch_full(self._shared)
        if queue.state is QueueState.POOLED:
            self._wake(self._shared)

    def _is_complete(self, queue: RecordQueue) -> bool:
        """Whether the next call would gain nothing from a wait for more records."""
        if self._batch is None or self._batch.window_s == 0 or queue.is_closed:
            return True
        return self._starts_with_retry(queue) or self._is_full(queue)

    def _starts_with_retry(self, queue: RecordQueue) -> bool:
        """No new record joins those of a failed or interrupted call."""
        if queue.chunks or queue.starts_with_suspect:
            return True
        return bool(queue.count) and queue.first.record.offset in queue.first.partition.attempts

    def _is_full(self, queue: RecordQueue) -> bool:
        assert self._batch is not None
        members = self.list_members(queue)
        count = sum(member.count for member in members)
        return count >= self._batch.size or sum(member.bytes for member in members) >= self._batch.bytes_max

    def _has_leaving_record(self, queue: RecordQueue) -> bool:
        """Its partition gets no more records, and a rebalance may wait for it."""
        return any(not run.partition.accepting for run in queue.runs)

    def _mark_ready(self, queue: RecordQueue) -> None:
        queue.state = QueueState.READY
        self.ready.append(queue)


# Queues that wait for the time of a retry or for the end of a batch's window. They occupy no slot.


class DelayedQueues:
    """Holds queues of records that wait for a retry or for a batch to fill.

    When the wait of a queue is over, the queue is passed to the callback `release`.
    """

    def __init__(self, clock: clocks.Clock, release: Callable[[RecordQueue], None]) -> None:
        self._clock = clock
        self._release = release
        self._waits: dict[RecordQueue, tuple[float, asyncio.Task[None]]] = {}

    def __len__(self) -> int:
        return len(self._waits)

    def list_due_times_s(self) -> tuple[float, ...]:
        """The times at which the delays of the waiting queues end, in seconds of the monotonic clock."""
        return tuple(due_s for due_s, _ in self._waits.values())

    def add(self, queue: RecordQueue, due_s: float) -> None:
        """Delays `queue` until the monotonic time `due_s`, then passes the queue to this object's callback."""
        self._waits[queue] = (due_s, asyncio.create_task(self._wait(queue, due_s), name="delayed queue"))

    async def _wait(self, queue: RecordQueue, due_s: float) -> None:
        await self._clock.sleep(due_s - self._clock.monotonic())
        del self._waits[queue]
        self._release(queue)

    def cancel(self, queue: RecordQueue) -> None:
        """Cancels the timer of the delayed `queue`. The callback for the end of the delay is not called."""
        _, task = self._waits.pop(queue)
        task.cancel()

    def skip_rejected(self) -> None:
        """Ends all windows, and the delay of each queue that is empty, or whose first record's partition is leaving."""
        for queue, (_, task) in list(self._waits.items()):
            if queue.state is QueueState.BATCHING or not queue.runs or not queue.runs[0].partition.accepting:
                task.cancel()
                del self._waits[queue]
                self._release(queue)

    def list_queues(self) -> list[RecordQueue]:
        return list(self._waits)

    def list_tasks(self) -> list[asyncio.Task[None]]:
        """Returns the asyncio tasks that wait for the queues' delays to end, so that the caller can cancel them."""
        return [task for _, task in self._waits.values()]
