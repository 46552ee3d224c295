"""Gives the thread of a plain `def` handler a whole run. A hand-over for each record would cost ten times its call.

The thread goes on to the next record while the effects of a call cannot be rejected, and the time slice lasts. So all
its calls but the last have succeeded. They join the run when the thread returns, or at the end of the time slice. The
last call is an attempt like any other: it can fail, time out or block, while the earlier ones are committed.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import operator
import threading
from collections.abc import Iterator
from typing import Any

from sixfold.concurrency.context_variables import select_copy
from sixfold.concurrency.tasks import discard_error
from sixfold.declaration.functions import AnyFunction, is_async
from sixfold.invocation import handled_values
from sixfold.invocation.outputs import Draft
from sixfold.invocation.resources import FunctionResources
from sixfold.invocation.sync_context import Portal, SyncContext
from sixfold.outcomes import DELETION, Skip
from sixfold.process import Process
from sixfold.state.window_store import ThreadTables
from sixfold.worker.calls import call_limits, django_connections, handler_call
from sixfold.worker.calls.executor import WorkerSlot
from sixfold.worker.failures import retry
from sixfold.worker.ordering.queues import RecordQueue
from sixfold.worker.partition import Partition
from sixfold.worker.processing.handled_run import RUN_BYTES_MAX, Attempt, Results
from sixfold.worker.processing.record_processor import RecordProcessor, TimeSlice


def takes_runs(function: AnyFunction, process: Process) -> bool:
    """Whether nothing must happen in the event loop between two calls. With other orderings, a call would delay other keys."""
    needs_loop = any(map(is_async, function.around)) or call_limits.has_limit(function.handler)
    is_sequential = function.ordering in ("partition", "time")
    return function.has_plain_code and is_sequential and not needs_loop and process.tracing is None


class _Calls:
    """What the thread and the event loop share during one run. Of a finished call, only its results stay."""

    def __init__(self, slot: WorkerSlot, portal: Portal, rows: ThreadTables) -> None:
        self.slot = slot
        self.portal = portal
        self.lock = threading.Lock()
        """Protects all that follows."""
        self.is_stopped = False
        """Whether `last` stays the last attempt."""
        self.last: Attempt
        self.starts_s: list[float] = []
        self.rows = rows
        """Has the writes of the finished calls, on top of the partition's rows."""
        self.drafts: list[Draft] = []
        self.size_bytes = 0


class ThreadProcessor(RecordProcessor):
    """Calls a plain handler with the records of a run, in one visit of its thread."""

    async def _attempt_ordinary(self, slot: WorkerSlot, queue: RecordQueue, count: int, time_slice: TimeSlice) -> None:
        events = [event for event, _, _ in queue.runs[0].decoded[:count]]
        before_deletion = list(itertools.takewhile(functools.partial(operator.is_not, DELETION), events))
        count_max = self._run_records_max
        started_count = 0
        if len([event for event in before_deletion if type(event) is not Skip]) > 1:
            started_count = await self._attempt_in_thread(slot, queue, len(before_deletion), time_slice)
        if not started_count:
            await super()._attempt_ordinary(slot, queue, count, time_slice)
        # Each run waits for the thread, so only one that the thread has not finished shows that runs are too long.
        is_cut = 0 < started_count < count
        self._run_records_max = 2 * started_count if is_cut else max(count_max, 2 * count)

    def _select_calls(self, partition: Partition, attempts: Iterator[Attempt]) -> Iterator[Attempt]:
        """Returns those that the thread may call in a row. It asks for the next one after each call."""
        return (attempt for attempt in attempts if type(attempt.event) is not Skip)

    async def _attempt_in_thread(self, slot: WorkerSlot, queue: RecordQueue, count: int, time_slice: TimeSlice) -> int:
        """Handles as many of the first `count` records as the thread gets to. Returns their number, which can be 0."""
        run = queue.runs[0]
        slot.partitions = (run.partition,)
        portal = Portal(await self._process.resources.get(FunctionResources))
        rows = ThreadTables(run.partition.tables, self._function.windows, run.partition.tp.partition)
        calls = _Calls(slot, portal, rows)
        waiting = self._select_calls(run.partition, self._create_attempts(slot, run, count, rows))
        if (first := next(waiting, None)) is None:
            return 0
        self._begin(calls, first)
        # A call that has timed out is always the last.
        deadline_s = min(time_slice.deadline_s, calls.starts_s[0] + self._function.timeout_s)
        submit = functools.partial(self._executor.submit, slot)
        thread = asyncio.create_task(handler_call.run_in_thread(submit, self._call_each, calls, waiting, deadline_s))
        thread.add_done_callback(discard_error)
        cancellation: asyncio.CancelledError | None = None

        async def wait_for_last(*_: object) -> Any:
            slot.started_s = calls.starts_s[-1]
            try:
                if cancellation is not None:
                    if slot.is_closed or slot.interrupt is None or not thread.done():
                        raise cancellation
                    slot.take_interrupt()  # the handler has finished despite its cancellation
                return await thread
            finally:
                portal.close()
                thread.cancel()

        self._committer.threaded_runs += 1
        try:
            await asyncio.wait([thread], timeout=self._settings.time_slice_s)
        except asyncio.CancelledError as error:
            cancellation = error
        self._committer.threaded_runs -= 1
        finished_count = self._add_finished(queue, calls)
        time_slice.records_left -= finished_count
        await self._attempt_each(slot, queue, [calls.last], wait_for_last, time_slice)
        return finished_count + 1

    def _begin(self, calls: _Calls, attempt: Attempt) -> None:
        """Makes `attempt` the last of the run."""
        calls.slot.started_s = started_s = self._monotonic()
        calls.last = attempt
        calls.starts_s.append(started_s)
        if self._journal is not None:
            self._journal.begin_one(calls.slot.number, attempt.record, attempt.partition.journal_number, 1)

    def _call_each(self, calls: _Calls, waiting: Iterator[Attempt], deadline_s: float) -> Any:
        """Runs in the thread. Returns the result of the last call, or raises its error."""
        function = self._function
        attempt = calls.last
        copy_context = select_copy()
        observes_keys = self._deletions.is_needed
        while True:
            if attempt.originals is None:
                handled_values.remember(attempt, attempt.event)
            argument = self._executor.to_argument(attempt.event) if self._executor.to_argument else attempt.event
            run = copy_context().run
            try:
                if function.around:
                    result = run(handler_call.call_plain, function.around, argument, attempt, calls.portal)
                else:
                    result = run(function.call, argument, SyncContext(attempt, calls.portal))
            except SystemExit as error:  # it would leave the task that awaits this thread, and end the event loop
                raise retry.to_handler_exited_error(error) from None
            following = next(waiting, None)
            if following is None or not (result is None or type(result) in self._output_types):
                return result
            django_connections.close_old_connections()
            with calls.lock:
                is_leaving = calls.is_stopped or self.stopped() or not attempt.partition.accepting
                if is_leaving or calls.size_bytes >= RUN_BYTES_MAX or self._monotonic() >= deadline_s:
                    return result
                if not self._end_call(attempt, result):
                    return None
                calls.size_bytes += attempt.size_bytes
                attempt.stage_rows(calls.rows)
                for changes in attempt.windows:
                    calls.rows.stage_windows(changes)
                if attempt.emitted:
                    calls.drafts.append(attempt.draft())
                if observes_keys:
                    self._deletions.observe(attempt)
                self._begin(calls, following)
            attempt = following

    def _add_finished(self, queue: RecordQueue, calls: _Calls) -> int:
        """Lets no further call start, and adds the records before the last one to the run. Returns their number."""
        with calls.lock:
            calls.is_stopped = True
        count = next(index for index, record in enumerate(queue.runs[0].records) if record is calls.last.record)
        if count:
            run = queue.pop_run(count)
            digests: list[int] = []
            for record, (event, _, own_digests) in zip(run.records, run.decoded, strict=True):
                if type(event) is Skip:
                    self._counters.skips.add(event, record)
                else:
                    digests += own_digests
            results = Results((), calls.rows.pop_writes(), calls.size_bytes, None, calls.rows.list_window_changes())
            self._run.add(run.partition, run.records, results, digests, calls.drafts)
        self._run.durations_s += [end_s - start_s for start_s, end_s in itertools.pairwise(calls.starts_s)]
        return count
