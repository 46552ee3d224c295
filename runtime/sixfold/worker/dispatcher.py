"""Runs a function's handler in a fixed number of tasks, each of which processes one queue of records at a time.

This module knows nothing about the consumer group. `worker.py` gives it the records, and tells it which partitions the
worker gives up.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Collection, Sequence
from typing import Any

from sixfold.bus.base import Record
from sixfold.function import AnyFunction
from sixfold.process import Process
from sixfold.state.journal import Journal
from sixfold.telemetry.metrics import Counters
from sixfold.worker import executor, queues, retry
from sixfold.worker.batch_processor import BatchProcessor
from sixfold.worker.committer import Committer
from sixfold.worker.partition import OutputValidator, Partition
from sixfold.worker.processor import RecordProcessor
from sixfold.worker.queues import DelayedQueues
from sixfold.worker.settings import WorkerSettings


class Dispatcher:
    """Queues a function's fetched records, and runs the tasks that call its handler with them."""

    def __init__(
        self,
        function: AnyFunction,
        process: Process,
        *,
        returning: bool,
        outputs: OutputValidator,
        settler: Committer,
        counters: Counters,
        limits: WorkerSettings,
        rng: random.Random,
        progressed: Callable[[], None],
        on_change: Callable[[], None],
        journal: Journal | None = None,
    ) -> None:
        self._function = function
        self._process = process
        self._settler = settler
        self._progressed = progressed
        self._on_change = on_change
        self._caller = executor.HandlerExecutor(function, threads_max=function.concurrency)
        self._lanes = queues.QueueSet(
            function.ordering,
            function.concurrency,
            function.batch,
            gather=self._gather,
            full=self._full,
            tables=bool(function.tables),
        )
        self._runners = [executor.WorkerSlot(number) for number in range(function.concurrency)]
        self._slow_s = limits.slow_s
        self._journal = journal
        self._alone = asyncio.Lock()
        """Held while a record is handled alone, because a process died while it handled this and other records."""
        self._sliced = asyncio.Event()
        self._idle: list[asyncio.Future[None]] = []
        self._waits = DelayedQueues(process.clock, self._release)
        self._quiet = asyncio.Event()
        attempts = RecordProcessor if function.batch is None else BatchProcessor
        self._attempts = attempts(
            function,
            process,
            outputs=outputs,
            settler=settler,
            counters=counters,
            limits=limits,
            rng=rng,
            caller=self._caller,
            returning=returning,
            quiet=self._quiet.set,
            all_lanes=self._lanes,
            postpone=self._postpone,
            journal=journal,
        )

    def start(self, stopping: asyncio.Event) -> list[asyncio.Task[Any]]:
        """Starts and returns the tasks that call handlers, and one task that enforces time limits.

        The tasks begin no new record once `stopping` is set. A task that ends before `stopping` is set has failed.
        """
        self._attempts.stopped = stopping.is_set
        for number, runner in enumerate(self._runners):
            runner.task = asyncio.create_task(self._run(runner), name=f"{self._function.name} runner {number}")
        watch = asyncio.create_task(self._watch(), name=f"{self._function.name} watch")
        return [watch, *(runner.task for runner in self._runners if runner.task)]

    def close(self) -> list[asyncio.Task[None]]:
        """Stops calling the handler. Returns the tasks that the caller must cancel.

        Each of these tasks waits until the delay of a record queue ends.
        """
        self._caller.close()
        return self._waits.tasks()

    async def gone(self) -> None:
        """Waits until the child processes that run the handler have ended.

        Call it after the method `close`, when all tasks have ended. It does not wait for threads.
        """
        await self._caller.gone()

    def take_in(self, partition: Partition, records: Sequence[Record]) -> None:
        """Adds fetched `records` of `partition` to the queues, and wakes idle tasks to handle them."""
        self._lanes.add(partition, records)
        self._wake()

    @property
    def running(self) -> int:
        """Number of running handlers."""
        return sum(1 for runner in self._runners if runner.partitions)

    @property
    def busy(self) -> bool:
        """Whether a handler runs or a record waits for one. Records that wait for a retry do not count."""
        return bool(self.running or self._lanes.ready)

    @property
    def retrying(self) -> int:
        """Number of record queues that are waiting to retry the failed records at their front."""
        return sum(1 for lane in self._waits.lanes() if lane.state is queues.State.WAITING)

    @property
    def breaker(self) -> str:
        """State of the circuit breaker; empty if there is none."""
        return self._attempts.breaker

    def calls(self) -> Sequence[tuple[float, executor.WorkerSlot]]:
        """Returns each running call of the handler: its start time, and the `WorkerSlot` whose task runs it."""
        return [(each.started_s, each) for each in self._runners if each.started_s is not None]

    def waits(self, now_s: float) -> bool:
        """Returns whether the worker has a valid reason to make no progress at `now_s`.

        Valid reasons are a running handler within its time limit, and a retry or batch that is not due yet.
        """
        timeout_s = self._function.timeout_s
        within = any(each.started_s is not None and now_s - each.started_s <= timeout_s for each in self._runners)
        return within or any(due_s > now_s for due_s in self._waits.due_s())

    def due_s(self) -> tuple[float, ...]:
        """Returns the monotonic times at which the current waits end: waits for a retry, or for a batch to fill."""
        return self._waits.due_s()

    def give_up(self, partition: Partition) -> None:
        """Stops starting handlers for the records of `partition`, because the worker is releasing it.

        There is one exception: a record is still started if a later one was already handled. Otherwise the later
        record's offset could not be committed, and the next owner of the partition would handle it again.
        """
        partition.accepting = False
        for lane in self._waits.lanes():
            if lane.state is queues.State.WAITING:
                self._strand(lane)
        self._waits.skip_refused()

    def _strand(self, lane: queues.RecordQueue) -> None:
        """Lets a rebalance take partitions from this worker, although some of their records still wait for a retry.

        `lane` is the queue of the waiting records. The next owner of each partition handles these records.
        """
        for _, partition in lane.items:
            if not partition.accepting:
                partition.abandon_gap()
                self._quiet.set()

    def forget(self, partition: Partition) -> None:
        """Drops all state of the revoked `partition`."""
        self.give_up(partition)
        partition.owned = False
        partition.abandon_gap()
        self._lanes.remove(partition)

    def end(self, partitions: Collection[Partition]) -> int:
        """Cancels the handlers that run for `partitions`. Returns their number."""
        late = [runner for runner in self._runners if any(each in partitions for each in runner.partitions)]
        for runner in late:
            runner.end(retry.AbandonedError("the worker releases the partition"))
        return len(late)

    async def until_quiet(self, partitions: Collection[Partition], within_s: float) -> bool:
        """Waits until no record of `partitions` is being processed any more.

        Returns False if that takes longer than `within_s` seconds.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + within_s
        while any(partition.running or partition.gap for partition in partitions):
            self._quiet.clear()
            try:
                await asyncio.wait_for(self._quiet.wait(), deadline - loop.time())
            except TimeoutError:
                return False
        return True

    def _wake(self) -> None:
        for _ in range(min(self._lanes.room, len(self._idle))):
            waiting = self._idle.pop()
            if not waiting.done():
                waiting.set_result(None)

    def _postpone(self, lane: queues.RecordQueue, items: Sequence[queues.Item], at_s: float) -> queues.RecordQueue:
        """Delays `items`, which were taken from the queue `lane`, until the time `at_s`.

        Returns the queue in which they wait: `lane`, or a new one.
        """
        postponed = self._lanes.delay(lane, items)
        self._waits.add(postponed, at_s)
        self._strand(postponed)
        return postponed

    def _gather(self, lane: queues.RecordQueue) -> None:
        """Starts a timer that limits how long the queue `lane` waits for more records to fill a batch."""
        assert self._function.batch is not None
        self._waits.add(lane, self._process.clock.monotonic() + self._function.batch.window_s)

    def _full(self, lane: queues.RecordQueue) -> None:
        self._waits.cancel(lane)

    def _release(self, lane: queues.RecordQueue) -> None:
        self._lanes.resume(lane)
        self._wake()

    async def _watch(self) -> None:
        """Cancels handler calls that exceed the function's `timeout_s`. Runs until it is cancelled.

        It sleeps at most `timeout_s` between checks, so a call that begins meanwhile is not noticed too late.
        """
        clock, timeout_s = self._process.clock, self._function.timeout_s
        while True:
            now = clock.monotonic()
            wait_s = timeout_s
            for runner in self._runners:
                if runner.started_s is not None:
                    left_s = runner.started_s + timeout_s - now
                    if left_s <= 0:
                        runner.end(retry.AttemptTimeoutError(f"took longer than timeout_s={timeout_s:g}"))
                    else:
                        wait_s = min(wait_s, left_s)
            await clock.sleep(wait_s)

    async def _run(self, runner: executor.WorkerSlot) -> None:
        clock = self._process.clock
        while True:
            if not self._lanes.ready:
                waiting = asyncio.get_running_loop().create_future()
                self._idle.append(waiting)
                await waiting
                continue
            if self._alone.locked():
                async with self._alone:
                    continue
            lane = self._lanes.next()
            begun_s = clock.monotonic()
            try:
                if lane.begins_with_suspect:
                    await self._handle_alone(runner, lane)
                else:
                    await self._attempts.slice(runner, lane)
            finally:
                if self._journal is not None:
                    self._journal.end(runner.number)
            if lane.state is not queues.State.WAITING:
                self._lanes.resume(lane)
            self._progressed()
            self._on_change()
            self._sliced.set()
            self._quiet.set()  # a batch may finish some time after its handler
            if self._settler.full:
                await self._settler.room()
            elif clock.monotonic() - begun_s > self._slow_s:
                await self._settler.settle_now()
            else:
                await asyncio.sleep(0)

    async def _handle_alone(self, runner: executor.WorkerSlot, lane: queues.RecordQueue) -> None:
        """Handles the first record of the queue `lane` while no other record is being handled.

        This record may have crashed the previous process. Its attempt count is committed first. If the process dies
        again, this record must be the cause.
        """
        async with self._alone:
            while any(each.partitions for each in self._runners if each is not runner):
                self._sliced.clear()
                await self._sliced.wait()
            await self._settler.settle_now()
            await self._attempts.slice(runner, lane, alone=True)
