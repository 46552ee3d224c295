"""Queues that keep records in order where required and let the others run concurrently.

Free of I/O and time.

The records of a queue (a "lane" in the code) are handled one after another. With ordering "partition", each partition
has a queue. With "key", the hash of the key selects one of many queues, so the records of a key stay in order. With
"none", all concurrent handler calls share one queue. Queues that have work and are not being processed are `ready`, and
are served in the order in which they became ready. If the handler takes batches, a queue with too few records for a
batch waits until the batch's time window ends.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import zlib
from collections import deque
from collections.abc import Callable, Sequence

from sixfold import clock as clocks
from sixfold.bus.base import Record
from sixfold.function import Batch, Ordering
from sixfold.worker.partition import Partition, PartitionState, size_of

LANES_PER_RUNNER = 16
"""Queues per slot. With many queues, a key that waits for a retry blocks only a sixteenth of a slot's keys."""

Item = tuple[Record, Partition]


class State(enum.Enum):
    """Whether a queue of records is empty, fills a batch, is ready, is being handled, or waits for a retry."""

    IDLE = "idle"
    GATHERING = "gathering"
    """Has fewer records than a batch, and its window has not ended."""
    READY = "ready"
    RUNNING = "running"
    WAITING = "waiting"
    """Its first records wait for their next attempt."""


class RecordQueue:
    """Records to be handled one after another."""

    __slots__ = ("bytes", "chunks", "items", "key", "state")

    def __init__(self, key: bytes | None = None) -> None:
        self.key = key
        """The key of all its records, if a single key has its own queue."""
        self.items: deque[Item] = deque()
        self.bytes = 0
        """Size of its records; counted for batches only."""
        self.chunks: deque[tuple[int, int]] = deque()
        """Batches to retry: number of records at the front of the queue, and number of the attempt."""
        self.state = State.IDLE

    @property
    def begins_with_suspect(self) -> bool:
        """Whether an earlier process died while it was handling the record that is now first in this queue."""
        if not self.items:
            return False
        record, partition = self.items[0]
        return record.offset in partition.suspects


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
        gather: Callable[[RecordQueue], None] = lambda lane: None,
        full: Callable[[RecordQueue], None] = lambda lane: None,
        *,
        tables: bool = False,
    ) -> None:
        """Creates the empty record queues of a function.

        Set `tables` if the function has tables. With ordering "partition", partitions with the same number then share
        a queue, because they share table rows. The callback `gather` is called when a queue starts to fill a batch,
        and the callback `full` when a batch is complete before its time window ends.
        """
        self._ordering = ordering
        self._batch = batch
        self._tables = tables
        self._gather = gather
        self._full = full
        # With fewer queues, batches fill sooner.
        per_runner = LANES_PER_RUNNER if batch is None else 1
        self._keyed = [RecordQueue() for _ in range(concurrency * per_runner)] if ordering == "key" else []
        self._keyless = itertools.cycle(self._keyed)
        self._apart: dict[bytes, RecordQueue] = {}
        """Queues of single keys."""
        self._open = RecordQueue()
        """The single queue for ordering "none". Any number of slots process it at once."""
        self._by_partition: dict[Partition | PartitionState, RecordQueue] = {}
        self.ready: deque[RecordQueue] = deque()

    def add(self, partition: Partition, records: Sequence[Record]) -> None:
        """Adds `records` of `partition` to their queues."""
        if self._ordering == "key":
            for record in records:
                key = record.key
                lane = next(self._keyless) if key is None else self._keyed[zlib.crc32(key) % len(self._keyed)]
                if self._apart and key in self._apart:
                    lane = self._apart[key]
                lane.items.append((record, partition))
                if self._batch is not None:
                    lane.bytes += size_of(record)
                self._wake(lane)
            return
        lane = self._open
        if self._ordering == "partition":
            lane = self._by_partition.setdefault(partition.state if self._tables else partition, RecordQueue())
        lane.items.extend(zip(records, itertools.repeat(partition)))
        if self._batch is not None:
            lane.bytes += sum(map(size_of, records))
        self._wake(lane)

    @property
    def room(self) -> int:
        """An upper limit for the number of handler calls that could start now with the waiting records."""
        return len(self.ready) + (0 if self._open.state is State.GATHERING else len(self._open.items))

    def next(self) -> RecordQueue:
        """Returns the queue that has been ready for the longest time, and marks it as running.

        Call it only if at least one queue is ready.
        """
        lane = self.ready.popleft()
        if lane is not self._open:
            lane.state = State.RUNNING
            return lane
        lane.state = State.IDLE
        if self._batch is not None:
            # This batch gets its own queue; the shared queue keeps collecting for the other slots.
            taken = RecordQueue()
            taken.items.extend(self.take(lane, self._batch.size))
            taken.chunks.append((len(taken.items), 1))
            taken.state = State.RUNNING
            self._wake(lane)
            return taken
        # The shared queue stays ready for other slots if it has more than one record, and for records added later.
        if len(lane.items) > 1:
            self._wake(lane)
        return lane

    def take(self, lane: RecordQueue, count: int) -> list[Item]:
        """Removes the next batch of records from the queue `lane`, and returns it.

        The batch has at least one record and at most `count`. Its size is limited by the batch setting `bytes_max`.
        """
        assert self._batch is not None
        taken: list[Item] = []
        size = 0
        items = lane.items
        bytes_max = self._batch.bytes_max
        while items and len(taken) < count:
            more = size_of(items[0][0])
            if taken and size + more > bytes_max:
                break
            size += more
            taken.append(items.popleft())
        lane.bytes -= size
        return taken

    def resume(self, lane: RecordQueue) -> None:
        """Puts the queue `lane` back into use after a handler call or a delay.

        A queue with records becomes ready, or first waits for its batch to fill. An empty queue becomes idle.
        """
        if lane.state is State.GATHERING:
            self._ready(lane)
            return
        if lane is not self._open:
            lane.state = State.IDLE
        if lane.items:
            self._wake(lane)
        elif lane.key is not None:
            self._apart.pop(lane.key, None)

    def isolate(self, lane: RecordQueue, key: bytes | None) -> RecordQueue:
        """Moves the records with `key` from the queue `lane` to a new queue, so that they do not delay other keys.

        Returns the new queue, which exists until it is empty. Returns `lane` itself if the ordering is not "key", if
        the handler takes batches, if `key` is None, or if `lane` already belongs to a single key.
        """
        if self._ordering != "key" or self._batch is not None or key is None or lane.key is not None:
            return lane
        own = self._apart[key] = RecordQueue(key)
        items = list(lane.items)
        lane.items.clear()
        for item in items:
            (own if item[0].key == key else lane).items.append(item)
        return own

    def delay(self, lane: RecordQueue, items: Sequence[Item]) -> RecordQueue:
        """Puts failed records (`items`) back into a queue, to wait for their next attempt. Returns that queue.

        If records must stay in order, the queue is `lane`, from which they came. Otherwise a new queue is created.
        """
        waiting = RecordQueue() if self._ordering == "none" else lane
        self.put_back(waiting, items)
        waiting.state = State.WAITING
        return waiting

    def put_back(self, lane: RecordQueue, items: Sequence[Item]) -> None:
        """Puts `items`, which were taken from a queue, back at the front of the queue `lane`."""
        lane.items.extendleft(reversed(items))
        if self._batch is not None:
            lane.bytes += sum(size_of(record) for record, _ in items)

    def remove(self, partition: Partition) -> None:
        """Removes the queue of a revoked partition. Its records in shared queues are skipped later."""
        self._by_partition.pop(partition, None)
        if not any(each.owned for each in partition.state.partitions):
            self._by_partition.pop(partition.state, None)

    def _wake(self, lane: RecordQueue) -> None:
        if lane.state is State.IDLE:
            if lane.items and not self._has_batch(lane):
                lane.state = State.GATHERING
                self._gather(lane)
            elif lane.items:
                self._ready(lane)
        elif lane.state is State.GATHERING and self._has_batch(lane):
            self._ready(lane)
            self._full(lane)

    def _has_batch(self, lane: RecordQueue) -> bool:
        batch = self._batch
        if batch is None or lane.chunks or batch.window_s == 0:
            return True
        return len(lane.items) >= batch.size or lane.bytes >= batch.bytes_max

    def _ready(self, lane: RecordQueue) -> None:
        lane.state = State.READY
        self.ready.append(lane)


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

    def due_s(self) -> tuple[float, ...]:
        """The times at which the delays of the waiting queues end, in seconds of the monotonic clock."""
        return tuple(due_s for due_s, _ in self._waits.values())

    def add(self, lane: RecordQueue, due_s: float) -> None:
        """Delays the queue `lane` until the monotonic time `due_s`, then passes the queue to this object's callback."""
        self._waits[lane] = (due_s, asyncio.create_task(self._wait(lane, due_s), name="delayed queue"))

    async def _wait(self, lane: RecordQueue, due_s: float) -> None:
        await self._clock.sleep(due_s - self._clock.monotonic())
        del self._waits[lane]
        self._release(lane)

    def cancel(self, lane: RecordQueue) -> None:
        """Cancels the timer of the delayed queue `lane`. The callback for the end of the delay is not called."""
        _, task = self._waits.pop(lane)
        task.cancel()

    def skip_refused(self) -> None:
        """Ends the delay of each queue that is empty, or whose first record's partition is leaving this worker."""
        for lane, (_, task) in list(self._waits.items()):
            if not lane.items or not lane.items[0][1].accepting:
                task.cancel()
                del self._waits[lane]
                self._release(lane)

    def lanes(self) -> list[RecordQueue]:
        return list(self._waits)

    def tasks(self) -> list[asyncio.Task[None]]:
        """Returns the asyncio tasks that wait for the queues' delays to end, so that the caller can cancel them."""
        return [task for _, task in self._waits.values()]
