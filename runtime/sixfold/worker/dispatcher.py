"""Runs a function's handler in a fixed number of tasks, each of which processes one queue of records at a time.

This module knows nothing about the consumer group. `worker.py` gives it the records, and tells it which partitions the
worker gives up.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import math
import random
from collections.abc import Callable, Collection, Sequence
from typing import Any

from sixfold.concurrency.tasks import cancel_and_wait, race
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.key_by import KeyByFunction
from sixfold.process import Process
from sixfold.state.journal import Journal
from sixfold.telemetry.metrics import Counters
from sixfold.worker.calls import executor
from sixfold.worker.calls.rate_limiter import RateLimiter
from sixfold.worker.committer import Committer
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.event_time.triggers import Triggers
from sixfold.worker.failures import retry
from sixfold.worker.ordering import queues
from sixfold.worker.ordering.queues import DelayedQueues
from sixfold.worker.partition import OutputValidator, Partition
from sixfold.worker.processing.batch_processor import BatchProcessor
from sixfold.worker.processing.event_time_processor import TimeOrderedProcessor, TimeOrderedThreadProcessor
from sixfold.worker.processing.extension import Extension, ExtensionProcessor
from sixfold.worker.processing.key_by_processor import KeyByProcessor
from sixfold.worker.processing.key_limits import LimitedProcessor, LimitedQueueSet
from sixfold.worker.processing.processor import Processor
from sixfold.worker.processing.record_processor import RecordProcessor
from sixfold.worker.processing.repeatable_processor import RepeatableProcessor
from sixfold.worker.processing.thread_processor import ThreadProcessor, takes_runs

PROBATION_S = 10.0
"""After a crash, how long an interrupted record waits for other calls to end, and then how long it runs alone."""
_DECISIVE_ATTEMPT = 4
"""From this attempt on, and in the last one, an interrupted record runs alone to its end."""
_ISOLATED_ATTEMPT = 3
"""See `_find_isolated_attempt`. It is at most `CRASHES_MAX` of a workflow, so that no neighbor makes a run stuck."""
_CATCH_UP_S = 3.0
"""After a slow restart, how long the other records are handled before an interrupted one may cause the next."""
_SLOW_RESTART_CRASHES = 6
"""From this many crashes on, a supervisor waits for over five seconds. The restart of a container is always slow."""


def _find_isolated_attempt(function: AnyFunction, settings: WorkerSettings) -> float:
    """Returns the attempt from which a crash counts only if no other function ran. Infinite if there is none."""
    attempts_max = function.retry.attempts_max
    if not settings.shares_process:
        return math.inf
    if not settings.isolates_early and function.extension is None:
        return attempts_max
    return _ISOLATED_ATTEMPT if attempts_max > _ISOLATED_ATTEMPT else 1


class Dispatcher:
    """Queues a function's fetched records, and runs the tasks that call its handler with them."""

    def __init__(
        self,
        function: AnyFunction,
        process: Process,
        *,
        reads_retry_topic: bool,
        outputs: OutputValidator,
        committer: Committer,
        counters: Counters,
        settings: WorkerSettings,
        rng: random.Random,
        on_progress: Callable[[], None],
        on_change: Callable[[], None],
        journal: Journal | None = None,
        triggers: Triggers | None = None,
        limiter: RateLimiter | None = None,
        extension: Extension | None = None,
    ) -> None:
        self._function = function
        self._process = process
        self._committer = committer
        self._on_progress = on_progress
        self._on_change = on_change
        self._executor = executor.HandlerExecutor(function, threads_max=function.concurrency)
        is_repeatable = function.has_repeatable_batches  # each partition then has a queue of its own
        self.queue_set = queues.QueueSet(
            "partition"
            if function.ordering == "time" or is_repeatable
            else function.ordering,  # time sorts them before
            function.concurrency,
            function.batch,
            on_batch_started=self._start_batch_window,
            on_batch_full=self._on_batch_full,
            # A redriven record must not run beside a new event of its key.
            tables=bool(function.tables)
            or function.ordering == "time"
            or (reads_retry_topic and function.orders_redrives and not is_repeatable),
            # Rows, ids and exactly-once results are committed for each partition, so a sum must not span several.
            pools_partitions=not (function.has_keyed_state or is_repeatable),
        )
        self._slots = [executor.WorkerSlot(number) for number in range(function.concurrency)]
        self._slow_s = settings.slow_s
        self._journal = journal
        self._call_lock = process.call_lock
        self._isolated_attempt = _find_isolated_attempt(function, settings)
        if journal is not None:
            journal.uncounted_from = self._isolated_attempt
        self._limiter = limiter
        self._exclusive = asyncio.Lock()
        """Held while a record is handled alone, because a process died while it handled this and other records."""
        self._caught_up_at_s: float | None = None
        self._slice_ended = asyncio.Event()
        self._idle: list[asyncio.Future[None]] = []
        self._delayed = DelayedQueues(process.clock, self._release)
        self._handler_ended = asyncio.Event()
        create_processor: Callable[..., Processor] = RecordProcessor if function.batch is None else BatchProcessor
        if triggers is not None:
            time_ordered = TimeOrderedThreadProcessor if takes_runs(function, process) else TimeOrderedProcessor
            create_processor = functools.partial(time_ordered, triggers=triggers)
        elif is_repeatable:
            create_processor = RepeatableProcessor
        elif isinstance(function, KeyByFunction):
            create_processor = KeyByProcessor
        elif extension is not None:
            create_processor = functools.partial(ExtensionProcessor, extension=extension)
        elif function.batch is None and takes_runs(function, process):
            create_processor = ThreadProcessor
        elif function.per_key is not None:
            self.queue_set = LimitedQueueSet(function, process.clock, self._delayed, self._wake)
            create_processor = LimitedProcessor
        self.processor = create_processor(
            function,
            process,
            outputs=outputs,
            committer=committer,
            counters=counters,
            settings=settings,
            rng=rng,
            handler_executor=self._executor,
            reads_retry_topic=reads_retry_topic,
            on_partition_idle=self._handler_ended.set,
            queue_set=self.queue_set,
            postpone=self._postpone,
            on_wait=self._separate_keys,
            journal=journal,
            limiter=limiter,
        )

    def start(self, stopping: asyncio.Event) -> list[asyncio.Task[Any]]:
        """Starts and returns the tasks that call handlers, and one task that enforces time limits.

        The tasks start no new record once `stopping` is set. A task that ends before `stopping` is set has failed.
        """
        self.processor.stopped = stopping.is_set
        for number, slot in enumerate(self._slots):
            slot.task = asyncio.create_task(self._run(slot), name=f"{self._function.name} runner {number}")
        watch = asyncio.create_task(self._enforce_timeouts(), name=f"{self._function.name} watch")
        return [watch, *(slot.task for slot in self._slots if slot.task)]

    def close(self) -> list[asyncio.Task[None]]:
        """Stops calling the handler. Returns the tasks that the caller must cancel.

        Each of these tasks waits until the delay of a record queue ends.
        """
        for slot in self._slots:
            slot.is_closed = True
        self._executor.close()
        return self._delayed.list_tasks()

    async def wait_closed(self) -> None:
        """Waits until the child processes that run the handler have ended.

        Call it after the method `close`, when all tasks have ended. It does not wait for threads.
        """
        await self._executor.wait_closed()

    def submit(self, runs: Sequence[queues.Run]) -> None:
        """Adds fetched records to the queues, and wakes idle tasks to handle them. See `queues.Submit`."""
        if self.processor.failures.deferred:
            self.processor.failures.follow(runs)
        if self._function.batch is not None:
            now_s = self._process.clock.monotonic()
            for run in runs:
                run.arrived_s = now_s
        elif self._function.ordering == "key":
            for run in runs:
                self.read_ahead(run)
        self.queue_set.add(runs)
        self._wake()

    def read_ahead(self, run: queues.Run) -> None:
        """Decodes a run that is about to be cut."""
        if isinstance(self.processor, RecordProcessor):
            self.processor.read_ahead.read_fetched(run)

    @property
    def is_starved(self) -> bool:
        """Whether a record of another key would be handled soon: keys take turns, or none waits for a slot."""
        is_held = self.processor.stopped() or self.breaker not in ("", retry.BreakerState.CLOSED.value)
        return not is_held and (self._function.per_key is not None or not self.queue_set.ready)

    @property
    def running(self) -> int:
        """Number of running handlers."""
        return sum(1 for slot in self._slots if slot.partitions) - self.rate_limited

    @property
    def rate_limited(self) -> int:
        """Number of calls that wait for a permit of the function's `rate`."""
        return 0 if self._limiter is None else self._limiter.waiting

    @property
    def is_busy(self) -> bool:
        """Whether a handler runs or a record waits for one. Waits for a retry or for a permit do not count."""
        return bool(self.running or (self.queue_set.ready and self.rate_limited < len(self._slots)))

    @property
    def busy_share(self) -> float:
        """The share of the slots that are in use. A fast handler has no running call while another task asks."""
        return 1.0 if self._has_ready_records else self.running / len(self._slots)

    @property
    def _has_ready_records(self) -> bool:
        """Whether records wait for a slot, and not for a permit, the circuit breaker or the bus."""
        is_held = (
            self.rate_limited or self.breaker not in ("", retry.BreakerState.CLOSED.value) or self._committer.is_full
        )
        return bool(self.queue_set.ready) and not is_held

    def list_ready_records(self) -> list[queues.QueuedRecord]:
        """Returns the records that wait only for a slot; of a queue with one partition number, only the first."""
        ready = self.queue_set.ready if self._has_ready_records else ()
        count = None if self._function.ordering in ("key", "none") else 1
        members = [member for queue in ready for member in self.queue_set.list_members(queue)]
        return [item for member in members for item in itertools.islice(queues.iter_records(member.runs), count)]

    def list_running_partitions(self) -> set[int]:
        """Returns the partition numbers whose records are being handled."""
        return {partition.tp.partition for slot in self._slots for partition in slot.partitions}

    @property
    def retrying(self) -> int:
        """Number of record queues that are waiting to retry the failed records at their front."""
        return sum(1 for queue in self._delayed.list_queues() if queue.state is queues.QueueState.WAITING)

    @property
    def breaker(self) -> str:
        """State of the circuit breaker; empty if there is none."""
        return self.processor.breaker

    def list_calls(self) -> Sequence[tuple[float, executor.WorkerSlot]]:
        """Returns each running call of the handler: its start time, and the `WorkerSlot` whose task runs it."""
        return [(slot.started_s, slot) for slot in self._slots if slot.started_s is not None]

    def is_waiting(self, now_s: float) -> bool:
        """Returns whether the worker has a valid reason to make no progress at `now_s`.

        Valid reasons are a running handler within its time limit, and a retry, batch or permit that is not due yet.
        So is a record of any function that must run alone in the process.
        """
        timeout_s = self._function.timeout_s
        is_within_timeout = any(
            slot.started_s is not None and now_s - slot.started_s <= timeout_s for slot in self._slots
        )
        is_delayed = any(due_s > now_s for due_s in self._delayed.list_due_times_s())
        return is_within_timeout or is_delayed or self.rate_limited > 0 or self._call_lock.is_requested

    def list_due_times_s(self) -> tuple[float, ...]:
        """Returns the monotonic times at which the current waits end: for a retry, a permit, or a batch to fill."""
        due_s = self._delayed.list_due_times_s()
        return (*due_s, self._limiter.due_s) if self._limiter is not None and self._limiter.waiting else due_s

    def begin_revoke(self, partition: Partition) -> None:
        """Stops starting handlers for the records of `partition`, because the worker is releasing it.

        There is one exception: a record is still started if a later one was already handled. Otherwise the later
        record's offset could not be committed, and the next owner of the partition would handle it again.
        """
        partition.accepting = False
        if self._function.per_key is not None:  # a key at its limit could need minutes
            partition.abandon_gap()
        if self._limiter is not None:
            self._limiter.cancel_revoked()
        for queue in self._delayed.list_queues():
            if queue.state is queues.QueueState.WAITING:
                self._release_waiting(queue)
        self._delayed.skip_rejected()

    def _release_waiting(self, queue: queues.RecordQueue) -> None:
        """Lets a rebalance take partitions from this worker, although some of their records still wait for a retry.

        `queue` is the queue of the waiting records. The next owner of each partition handles these records.
        """
        for run in queue.runs:
            if not run.partition.accepting:
                run.partition.abandon_gap()
                self._handler_ended.set()

    def remove_partition(self, partition: Partition) -> None:
        """Drops all state of the revoked `partition`."""
        self.begin_revoke(partition)
        partition.owned = False
        partition.abandon_gap()
        self.queue_set.remove(partition)

    def cancel_handlers(self, partitions: Collection[Partition]) -> int:
        """Cancels the handlers that run for `partitions`. Returns their number."""
        slots = self._find_slots(partitions)
        for slot in slots:
            slot.cancel_call(retry.AbandonedError("the worker releases the partition"))
        return len(slots)

    def _find_slots(self, partitions: Collection[Partition]) -> list[executor.WorkerSlot]:
        """Returns the slots that are handling records of `partitions`."""
        return [slot for slot in self._slots if any(partition in partitions for partition in slot.partitions)]

    async def drain(self, partitions: Collection[Partition], timeout_s: float) -> bool:
        """Waits until no record of `partitions` is being processed any more.

        Returns False if that takes longer than `timeout_s` seconds.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self._find_slots(partitions) or any(partition.has_gap for partition in partitions):
            self._handler_ended.clear()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._handler_ended.wait()
            except TimeoutError:
                return False
        return True

    def _wake(self) -> None:
        for _ in range(min(self.queue_set.runnable_count, len(self._idle))):
            waiter = self._idle.pop()
            if not waiter.done():
                waiter.set_result(None)

    def _separate_keys(self, queue: queues.RecordQueue) -> None:
        if queue.running is not None and queue.key_hash is None and self._function.ordering == "key":
            self.queue_set.separate_keys(queue, queue.running)
            self._wake()

    def _postpone(
        self, queue: queues.RecordQueue, items: Sequence[queues.QueuedRecord], at_s: float
    ) -> queues.RecordQueue:
        """Delays `items`, which were taken from `queue`, until the time `at_s`.

        Returns the queue in which they wait: `queue`, or a new one.
        """
        postponed = self.queue_set.delay(queue, items)
        if postponed.sources:
            postponed.due_s = at_s  # for `_split`
        else:
            self._delayed.add(postponed, at_s)
        self._release_waiting(postponed)
        self._wake()  # for other keys of the queue
        return postponed

    def _split(self, batch_queue: queues.RecordQueue) -> None:
        """Ends a batch of several partitions. Only those with failed records wait for a retry."""
        for source, items in self.queue_set.split(batch_queue).items():
            if items and batch_queue.state is queues.QueueState.WAITING:
                self._postpone(source, items, batch_queue.due_s)
            else:
                self.queue_set.put_back(source, items)
                self.queue_set.resume(source)
        self._wake()

    def _start_batch_window(self, queue: queues.RecordQueue) -> None:
        """Starts a timer that limits how long `queue` waits for more records to fill a batch."""
        assert self._function.batch is not None
        arrived_s = min(member.runs[0].arrived_s for member in self.queue_set.list_members(queue))
        self._delayed.add(queue, arrived_s + self._function.batch.window_s)

    def _on_batch_full(self, queue: queues.RecordQueue) -> None:
        self._delayed.cancel(queue)

    def _release(self, queue: queues.RecordQueue) -> None:
        self.queue_set.resume(queue)
        self._wake()

    async def _enforce_timeouts(self) -> None:
        """Cancels handler calls that exceed the function's `timeout_s`. Runs until it is cancelled.

        It sleeps at most `timeout_s` between checks, so a call that starts meanwhile is not noticed too late.
        """
        clock = self._process.clock
        timeout_s = self._function.timeout_s
        while True:
            now = clock.monotonic()
            wait_s = timeout_s
            for slot in self._slots:
                if slot.started_s is not None:
                    remaining_s = slot.started_s + timeout_s - now
                    if remaining_s <= 0:
                        slot.cancel_call(retry.AttemptTimeoutError(f"took longer than timeout_s={timeout_s:g}"))
                    else:
                        wait_s = min(wait_s, remaining_s)
            await clock.sleep(wait_s)

    async def _run(self, slot: executor.WorkerSlot) -> None:
        clock = self._process.clock
        executor.CURRENT_SLOT.set(slot)
        while True:
            if not self.queue_set.ready:
                waiter = asyncio.get_running_loop().create_future()
                self._idle.append(waiter)
                await waiter
                continue
            if self._exclusive.locked():
                async with self._exclusive:
                    continue
            if self._call_lock.is_locked:
                await self._call_lock.wait_until_unlocked()
                continue
            queue = self.queue_set.next()
            started_s = clock.monotonic()
            try:
                if queue.starts_with_suspect:
                    await self._handle_suspect(slot, queue)
                else:
                    self._call_lock.add(slot)
                    await self.processor.process_queue(slot, queue)
            finally:
                self._call_lock.discard(slot)
                if self._journal is not None:
                    self._journal.end(slot.number)
            if queue.sources:
                self._split(queue)
            elif queue.state is not queues.QueueState.WAITING:
                self.queue_set.resume(queue)
            self._on_progress()
            self._on_change()
            self._slice_ended.set()
            self._handler_ended.set()  # a batch may finish some time after its handler
            if self._committer.is_full:
                await self._committer.wait_for_capacity()
            elif clock.monotonic() - started_s > self._slow_s:
                await self._committer.commit_now()
            else:
                await asyncio.sleep(0)

    async def _handle_suspect(self, slot: executor.WorkerSlot, queue: queues.RecordQueue) -> None:
        """Handles or postpones the first record of `queue`, which the end of a process or a container has interrupted."""
        journal = self._journal
        async with contextlib.AsyncExitStack() as exclusion:
            await exclusion.enter_async_context(self._exclusive)
            if not queue.starts_with_suspect:
                return  # another slot has taken it from their shared queue
            partition = queue.first.partition
            offset = queue.first.record.offset
            attempts_max = self._function.retry.attempts_max
            container_ends = len(journal.container_ends[partition.tp].get(offset, ())) if journal else 0
            ends_left = retry.count_container_ends_max(self._function) - container_ends
            if ends_left <= 0:
                partition.mark_suspects({offset: attempts_max})
            attempts = partition.attempts.get(offset, 0)

            was_slow = container_ends > 0 or attempts >= _SLOW_RESTART_CRASHES
            if was_slow and attempts < attempts_max and self._is_catching_up():
                self._postpone_suspect(queue)
            elif journal is None or ends_left != 1:
                await self._handle_exclusively(slot, queue, exclusion)
            elif journal.container_lock.try_acquire():
                exclusion.callback(journal.container_lock.release)
                await self._handle_exclusively(slot, queue, exclusion, is_decisive=True)
                journal.end(slot.number)
                await self._committer.commit_now()
            else:  # the record of another function may be the cause
                self._postpone_suspect(queue)

    def _is_catching_up(self) -> bool:
        """That time starts with the first call."""
        now_s = self._process.clock.monotonic()
        if self._caught_up_at_s is None:
            self._caught_up_at_s = now_s + _CATCH_UP_S
        return now_s < self._caught_up_at_s

    def _postpone_suspect(self, queue: queues.RecordQueue) -> None:
        batch = self._function.batch
        items = [queue.pop_record()] if batch is None else self.queue_set.take(queue, batch.size)
        self._postpone(queue, items, self._process.clock.monotonic() + _CATCH_UP_S)

    async def _handle_exclusively(
        self,
        slot: executor.WorkerSlot,
        queue: queues.RecordQueue,
        exclusion: contextlib.AsyncExitStack,
        *,
        is_decisive: bool = False,
    ) -> None:
        """Handles the first record of `queue` while no other record is being handled.

        This record may have crashed the previous process. Its attempt count is committed first. If the process dies
        again, this record must be the cause. Early attempts are alone only for `PROBATION_S`, so that a long call
        does not hold up all others after an unrelated crash. Closing `exclusion` lets them continue.
        """
        clock = self._process.clock
        first = queue.first
        attempt = first.partition.attempts.get(first.record.offset, 0) + 1
        if self._journal is not None and attempt >= self._isolated_attempt:
            await self._handle_in_isolation(slot, queue, self._journal)
            return
        is_on_probation = not is_decisive and attempt < min(_DECISIVE_ATTEMPT, self._function.retry.attempts_max)

        async def end_probation() -> None:
            await clock.sleep(PROBATION_S)
            await exclusion.aclose()

        if is_on_probation:
            await race(self._wait_until_alone(slot), clock.sleep(PROBATION_S))
        else:
            await self._wait_until_alone(slot)
        await self._committer.commit_now()
        await self._call_lock.wait_until_unlocked()
        self._call_lock.add(slot)

        timers = [asyncio.create_task(end_probation())] if is_on_probation else []
        try:
            await self.processor.process_queue(slot, queue, exclusive=True)
        finally:
            await cancel_and_wait(*timers)

    async def _handle_in_isolation(
        self, slot: executor.WorkerSlot, queue: queues.RecordQueue, journal: Journal
    ) -> None:
        """Handles the first record of `queue` while no handler or step of any function runs, so that a crash counts."""
        clock = self._process.clock
        await self._committer.commit_now()
        async with self._call_lock.hold(clock):
            journal.uncounted_from = math.inf
            try:
                await self.processor.process_queue(slot, queue, exclusive=True)
            finally:
                journal.uncounted_from = self._isolated_attempt
                journal.end(slot.number)
            # The next record may end the process. But a blocked commit must not stop the other functions.
            await race(self._committer.commit_now(), clock.sleep(PROBATION_S))

    async def _wait_until_alone(self, slot: executor.WorkerSlot) -> None:
        while any(other_slot.partitions for other_slot in self._slots if other_slot is not slot):
            self._slice_ended.clear()
            await self._slice_ended.wait()
