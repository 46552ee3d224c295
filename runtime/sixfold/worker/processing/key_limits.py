"""`per_key=`: limits the calls of each key, and lets keys take free slots in turns.

The records of a key that must stay in order share a `Lane`. A key offers one lane at a time, for one call. It offers the
next when that call starts, behind the lanes of the other keys. So a key at its limit holds no slot.

Nothing is stored. The new owner of a partition assumes that each key has just had a call, and waits for one interval.
"""

from __future__ import annotations

import heapq
import itertools
import math
import zlib
from collections.abc import Callable, Container, Hashable, Sequence

from sixfold import errors
from sixfold.bus.base import Record
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.worker.calls.executor import WorkerSlot
from sixfold.worker.calls.rate_limiter import PermitCancelledError
from sixfold.worker.calls.rate_schedule import ROUNDING_S
from sixfold.worker.failures import retry
from sixfold.worker.ordering.queues import (
    DelayedQueues,
    QueuedRecord,
    QueueSet,
    QueueState,
    RecordQueue,
    Run,
    WaitingKey,
)
from sixfold.worker.partition import Partition, PartitionState
from sixfold.worker.processing.handled_run import Attempt
from sixfold.worker.processing.record_processor import Preparation, RecordProcessor

LATENESS_MAX_S = 0.1
"""A call that starts at most this late does not delay the next. Otherwise a busy worker would stay below the rate."""


class KeyQueue(RecordQueue):
    """The lanes of a key with unfinished records. It has no records itself, and is a queue only to be delayed."""

    def __init__(self, name: Hashable) -> None:
        super().__init__()
        self.name = name
        self.lanes: dict[Hashable, Lane] = {}
        self.waiting: list[tuple[int, int, Lane]] = []
        """A heap of the lanes that wait for the key's turn, by the timestamp of their first record."""
        self.offered: Lane | None = None
        self.calling: set[Lane] = set()
        self.overtaken_below: dict[Partition, int] = {}
        """See `QueueSet.get_overtaken_below`."""
        self.is_delayed = False


class Lane(RecordQueue):
    """The records of one original key, or one record that has none. Without `concurrency=`, all records of a key."""

    def __init__(self, key: KeyQueue, name: Hashable) -> None:
        super().__init__()
        self.key = key
        self.name = name


def _name_key(record: Record) -> Hashable:
    """Returns the hash by which the key is parked. A record without a key shares its limits with no other."""
    return (record.topic, record.partition, record.offset) if record.key is None else zlib.crc32(record.key)


class LimitedQueueSet(QueueSet):
    """The queues of a function with `per_key=`. Its time slices must have one record."""

    def __init__(
        self, function: AnyFunction, clock: clocks.Clock, delayed: DelayedQueues, on_ready: Callable[[], None]
    ) -> None:
        super().__init__("key", function.concurrency)
        assert function.per_key is not None
        self._function = function
        self._limits = function.per_key
        self._clock = clock
        self._delayed = delayed
        self._on_ready = on_ready
        self._keys: dict[Hashable, KeyQueue] = {}
        self._sequence = itertools.count()
        self._next_call_s: dict[Hashable, float] = {}
        """By key: the end of its interval or its pause. It outlasts the key's records."""
        self._sweep_size = 0
        self._first_call_s: dict[int, float] = {}
        """By partition number: the end of the interval after its takeover."""

    def add(self, runs: Sequence[Run]) -> None:
        for run in runs:
            for index, record in enumerate(run.records):
                lane = self._get_or_create_lane(record)
                lane.append(run, index)
                self._wake(lane)
                self._offer(lane.key)

    def _get_or_create_lane(self, record: Record) -> Lane:
        if (key_name := _name_key(record)) not in self._keys:
            self._keys[key_name] = KeyQueue(key_name)
        key = self._keys[key_name]
        name = key_name
        if self._function.overlaps_calls:
            original = retry.parse_retry_record(record).record if record.topic == self._function.retry_topic else record
            name = key_by.get_order_key(self._function, original) or (record.topic, record.partition, record.offset)
        if name not in key.lanes:
            key.lanes[name] = Lane(key, name)
        return key.lanes[name]

    def _mark_ready(self, queue: RecordQueue) -> None:
        assert isinstance(queue, Lane)
        queue.state = QueueState.READY
        heapq.heappush(queue.key.waiting, (queue.first.record.timestamp_ms, next(self._sequence), queue))

    def _offer(self, key: KeyQueue) -> None:
        """Makes the oldest lane of `key` ready if the limits allow a call. Forgets a key without records."""
        while key.waiting and not key.waiting[0][-1].count:  # its records were parked or revoked
            del key.lanes[heapq.heappop(key.waiting)[-1].name]
        if key.is_delayed or key.offered or len(key.calling) >= self._limits.concurrency:
            return
        if not key.lanes:
            del self._keys[key.name]
        if not key.waiting:
            return
        due_s = self._find_due_s(key.waiting[0][-1].first.record)
        if due_s > self._clock.monotonic() + ROUNDING_S:
            key.is_delayed = True
            self._delayed.add(key, due_s)
        else:
            *_, key.offered = heapq.heappop(key.waiting)
            self.ready.append(key.offered)
            self._on_ready()

    def next(self) -> RecordQueue:
        lane = super().next()
        if isinstance(lane, Lane) and lane.count and self._function.overlaps_calls:
            offsets = lane.key.overtaken_below
            first = lane.first
            offsets[first.partition] = max(offsets.get(first.partition, 0), first.record.offset + 1)
        return lane

    def start_call(self, record: Record) -> None:
        """Counts a call with the offered `record`. Raises PermitCancelledError if its key was paused since the offer."""
        now_s = self._clock.monotonic()
        due_s = self._find_due_s(record)
        if due_s > now_s + ROUNDING_S:
            raise PermitCancelledError("the key is paused")
        if self._limits.interval_s:
            self.pause(record, (due_s if now_s - due_s <= LATENESS_MAX_S else now_s) + self._limits.interval_s)
        key = self._keys[_name_key(record)]
        assert key.offered is not None
        key.calling.add(key.offered)
        key.offered = None
        self._offer(key)

    def pause(self, record: Record, until_s: float) -> None:
        """Starts no call for the key of `record` before the monotonic time `until_s`."""
        if len(self._next_call_s) >= self._sweep_size:
            oldest_s = self._clock.monotonic() - LATENESS_MAX_S
            self._next_call_s = {name: due_s for name, due_s in self._next_call_s.items() if due_s > oldest_s}
            self._sweep_size = 2 * len(self._next_call_s)
        name = _name_key(record)
        self._next_call_s[name] = max(until_s, self._next_call_s.get(name, until_s))

    def _find_due_s(self, record: Record) -> float:
        first_s = self._first_call_s.get(record.partition, -math.inf)
        return max(first_s, self._next_call_s.get(_name_key(record), -math.inf))

    def resume(self, queue: RecordQueue) -> None:
        assert isinstance(queue, Lane | KeyQueue)
        if isinstance(queue, KeyQueue):
            queue.is_delayed = False
            self._offer(queue)
            return
        super().resume(queue)
        if not queue.count:
            del queue.key.lanes[queue.name]
        self._end_turn(queue)

    def delay(self, queue: RecordQueue, items: Sequence[QueuedRecord]) -> RecordQueue:
        assert isinstance(queue, Lane)
        self._end_turn(queue)
        return super().delay(queue, items)

    def _end_turn(self, lane: Lane) -> None:
        lane.key.calling.discard(lane)
        if lane.key.offered is lane:
            lane.key.offered = None
        self._offer(lane.key)

    def take_over(self, partition: Partition) -> None:
        """Notes that an earlier owner of `partition` may have called the handler until now."""
        self._first_call_s[partition.tp.partition] = self._clock.monotonic() + self._limits.interval_s

    def remove(self, partition: Partition) -> None:
        for key in list(self._keys.values()):
            key.overtaken_below.pop(partition, None)
            for lane in key.lanes.values():
                lane.extend([run for run in lane.pop_all() if run.partition is not partition])
            self._offer(key)

    def group_by_key(self, state: PartitionState, *, excluded: Container[int]) -> dict[int, Sequence[RecordQueue]]:
        return {
            name: list(key.lanes.values())
            for name, key in self._keys.items()
            if isinstance(name, int) and name not in excluded
            if any(item.partition.state is state for lane in key.lanes.values() for item in lane)
        }

    def get_overtaken_below(self, key_hash: int, partition: Partition) -> int:
        return self._keys[key_hash].overtaken_below.get(partition, 0)

    def list_waiting_keys(self) -> list[WaitingKey]:
        held = [key for key in self._keys.values() if key.offered is None]
        backlogs = [[item for lane in key.lanes.values() for item in lane] for key in held]
        return [
            WaitingKey.from_first(min(items, key=lambda item: item.record.offset), len(items) - 1)
            for items in backlogs
            if len(items) > self._limits.concurrency
        ]


class LimitedProcessor(RecordProcessor):
    """Tells the queues when a call starts, and when it pauses its key. A record without a call uses no permit."""

    _queues: LimitedQueueSet

    def _select_preparations(self) -> list[Preparation]:
        return [*super()._select_preparations(), self._start_call]

    async def _start_call(self, slot: WorkerSlot, attempt: Attempt) -> None:
        if not self._committer.committed_partitions:  # without an offset, the next owner would not wait
            await self._committer.commit_now()
        self._queues.start_call(attempt.item.record)

    def _handle_failure(
        self, item: QueuedRecord, attempt: int, error: BaseException, now_s: float
    ) -> retry.RetryAt | None:
        if isinstance(error, errors.TemporaryError) and error.delay_s:
            self._queues.pause(item.record, now_s + error.delay_s)
        return super()._handle_failure(item, attempt, error, now_s)
