"""The loop that calls a handler with one record at a time.

It works on a run: consecutive records of one partition. Each stage is a short loop over the whole run, which a CPU runs
up to twice as fast as the same code in one long loop. `_process_queue` has the stages in their order:

1. `ReadAhead` decodes the records, checks their partition, and reads their headers.
2. `_count_ordinary` ends the run before a duplicate, a retry, or a record that needs a preparation.
3. `_attempt_each` calls the handler, and checks its effects. So a record fails before the next one starts. Of a call,
   only its rows and its encoded outputs stay (`handled_run.py`).
4. `HandledRun.complete` builds the outputs, and marks the records as finished.

A record that is not ordinary is a run of one, and its attempt begins with the preparations. A run also ends when its
task waits, because only then can anything else change the worker.
"""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from sixfold import encryption, errors
from sixfold.bus.base import UNKNOWN_BYTES
from sixfold.concurrency.context_variables import select_copy
from sixfold.concurrency.coroutines import resume_in_steps
from sixfold.invocation import handled_values, unawaited
from sixfold.invocation.context import emit_value
from sixfold.invocation.effects import Effects
from sixfold.outcomes import DELETION, Skip
from sixfold.state.table import TableReader
from sixfold.telemetry import tracing
from sixfold.worker.calls import handler_call
from sixfold.worker.calls.executor import WorkerSlot, suspend_time_limit
from sixfold.worker.calls.rate_limiter import PermitCancelledError
from sixfold.worker.failures import retry
from sixfold.worker.ordering.queues import UNDECODED, QueuedRecord, RecordQueue, Run
from sixfold.worker.processing.handled_run import NO_RESULTS, Attempt, Results
from sixfold.worker.processing.processor import Processor, to_attempt_error
from sixfold.worker.processing.read_ahead import ReadAhead
from sixfold.worker.processing.redrive_order import OutOfOrderError
from sixfold_events import Event
from sixfold_events.records.originals import Originals

Preparation = Callable[[WorkerSlot, Attempt], Awaitable[None]]
"""A step before a call, which may wait or fail."""
Call = Coroutine[Any, Any, Any]
"""Returns the result of the handler, or else the finished `Results` of the record."""
Handle = Callable[[WorkerSlot, Attempt], Call]


@dataclass(slots=True)
class TimeSlice:
    """How long a slot may still handle the records of one queue."""

    deadline_s: float
    records_left: int


def _end_failed_call(slot: WorkerSlot, effects: Effects, error: BaseException) -> BaseException:
    """Closes `effects`, and returns the error of the attempt. Raises as `to_attempt_error` does."""
    effects.close()
    try:
        if isinstance(error, Exception):
            unawaited.check_failure(effects.function.name, effects.unawaited_calls, error)
    except errors.DeclarationError as explained:
        return explained
    return to_attempt_error(slot, error)


class RecordProcessor(Processor):
    """Calls a handler with one record at a time. A subclass can replace that call, `_handle`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.read_ahead = ReadAhead(self._function, self._decode_all, self._outputs.copartitioning, self._retry_topic)
        self._preparations = self._select_preparations()
        self._has_ordinary_records = not self._preparations and self._circuit is None
        self._output_types = handler_call.list_output_types(self._function)
        self._run_records_max = 1
        """It doubles with each run that has not waited. Otherwise the rest of a run would be selected again and again."""
        self._call: Callable[[WorkerSlot, Any, Effects], Call] = self._executor.start
        if self._process.tracing is not None:
            self._call = functools.partial(self._call_in_span, self._process.tracing)

    def _select_preparations(self) -> list[Preparation]:
        """Returns what the function's options need between the decoding of each event and its call."""
        preparations: list[Preparation] = []
        if self._decrypts_input:
            preparations.append(self._decrypt)
        if self._function.cpu_bound:
            preparations.append(lambda slot, _: self._executor.prepare(slot))
        if (limiter := self._limiter) is not None:
            preparations.append(lambda slot, attempt: self._wait_for_permit(limiter, slot, [attempt.item.record]))
        return preparations

    async def _process_queue(self, slot: WorkerSlot, queue: RecordQueue, *, exclusive: bool) -> None:
        """Handles the records of `queue` in order, until it is empty, must wait, or has used up its time slice."""
        deadline_s = self._monotonic() + self._settings.time_slice_s
        time_slice = TimeSlice(deadline_s, 1 if exclusive else self._settings.time_slice_records)
        first_run = queue.runs[0] if queue.runs else None
        while queue.runs and time_slice.records_left:
            if queue.starts_with_suspect and not exclusive:
                return  # it may have crashed the previous process, so it must run alone
            run = queue.runs[0]
            if run is not first_run and len(run.records) > time_slice.records_left:
                return  # the next slice takes it whole; otherwise each later slice would also begin with a rest
            if not run.decoded and not exclusive:
                self.read_ahead.read(run, time_slice.records_left)
            if count := self._count_ordinary(run, time_slice.records_left):
                await self._attempt_ordinary(slot, queue, count, time_slice)
            elif self._admit(queue, time_slice):
                attempts = self._create_attempts(slot, run, 1, run.partition.tables)
                await self._attempt_each(slot, queue, attempts, self._prepare_and_handle, time_slice)

    def _count_ordinary(self, run: Run, count_max: int) -> int:
        """Returns how many of the first records need only their call: they are decoded, recent and new."""
        if not self._has_ordinary_records or not run.partition.accepting or self.stopped():
            return 0
        count = min(len(run.decoded), count_max, self._run_records_max)
        if self._function.retry.age_max_s is not None:
            count = next((index for index in range(count) if self._is_expired(run.records[index])), count)
        return self._run.count_new(run, count) if count and self._function.skips_duplicates else count

    def _admit(self, queue: RecordQueue, time_slice: TimeSlice) -> bool:
        """Returns whether the first record may have an attempt now. If not, it is left out, postponed or given up."""
        item = queue.first
        attempt = item.partition.attempts.get(item.record.offset, 0) + 1
        is_leaving = not item.partition.accepting or self.stopped()
        if is_leaving and not item.partition.fills_gap(item.record, attempt):
            queue.pop_record()
            self._on_partition_idle()
        elif (open_until_s := self._get_breaker_open_until(self._monotonic())) is not None:
            if not self._postpone_record(queue, queue.pop_record(), open_until_s):
                time_slice.records_left = 0
        elif attempt > self._function.retry.attempts_max and not self._is_row(item.record):
            time_slice.records_left -= 1
            self._cancel_breaker_call()
            self._dead_letter_exhausted(queue.pop_record(), attempt - 1)
        else:
            return True
        return False

    def _create_attempts(self, slot: WorkerSlot, run: Run, count: int, tables: TableReader) -> Iterator[Attempt]:
        """Returns the first attempt of `count` records. Each is made just before its call, to reuse the last one's memory."""
        function = self._function
        process = self._process
        partition = run.partition
        ownership = partition.state.ownership
        unawaited_calls = self._executor.watch_unawaited_calls(slot)
        outer_context = contextvars.copy_context()
        size_bytes = 0 if self._makes_drafts else UNKNOWN_BYTES
        records = run.records[:count]
        decoded = run.decoded[:count] or [UNDECODED]
        originals: Originals | None = (
            None if not run.decoded or handled_values.needs_originals(function, records) else {}
        )
        return (
            Attempt(
                function, record, process, tables, 1, cause, event, ownership, unawaited_calls, outer_context, size_bytes,
                originals, partition=partition, digests=digests,
            )
            for record, (event, cause, digests) in zip(records, decoded, strict=True)
        )  # fmt: skip

    def _attempt_ordinary(
        self, slot: WorkerSlot, queue: RecordQueue, count: int, time_slice: TimeSlice
    ) -> Awaitable[None]:
        run = queue.runs[0]
        attempts = self._create_attempts(slot, run, count, run.partition.tables)
        return self._attempt_each(slot, queue, attempts, self._handle, time_slice)

    async def _attempt_each(
        self, slot: WorkerSlot, queue: RecordQueue, attempts: Iterable[Attempt], handle: Handle, time_slice: TimeSlice
    ) -> None:
        """Makes the `attempts` for the first records of the first run of `queue`, until one fails or waits."""
        handled = self._run
        wait_count = handled.wait_count
        partition = queue.runs[0].partition
        slot.partitions = (partition,)
        monotonic = self._monotonic
        now_s = monotonic()
        records_left = time_slice.records_left
        copy_context = select_copy()
        for attempt in attempts:
            record = attempt.record
            queue.started_count += 1
            time_slice.records_left -= 1
            if record.offset > partition.highest:
                partition.highest = record.offset
            slot.started_s = now_s
            try:
                call = handle(slot, attempt)
                run_step = copy_context().run  # so that no later call sees the context variables of this one
                try:
                    awaited = run_step(call.send, None)
                except StopIteration as stop:
                    result = stop.value
                else:
                    result = await resume_in_steps(call, run_step, awaited)
                if type(result) is not Results and not self._end_call(attempt, result):
                    result = await self._encode_now(slot, attempt)
            except BaseException as error:
                if not await self._fail(slot, queue, attempt, _end_failed_call(slot, attempt, error)):
                    time_slice.records_left = 0
                return
            now_s = monotonic()
            if slot.started_s is not None:
                handled.durations_s.append(now_s - slot.started_s)
            has_waited = handled.wait_count != wait_count
            if has_waited and self._is_overtaken(slot, attempt):
                break
            if type(result) is Results:
                self._counters.emitted += len(result.outputs)
                has_room = handled.add(partition, [record], result, attempt.digests)
            else:
                has_room = handled.add_draft(partition, record, attempt, attempt.digests)
            if not has_room or now_s >= time_slice.deadline_s:
                time_slice.records_left = 0
                break
            if has_waited:
                break
        count = records_left - time_slice.records_left
        self._run_records_max = 1 if has_waited else max(self._run_records_max, 2 * count)
        self._end_run(slot, queue, None)

    async def _prepare_and_handle(self, slot: WorkerSlot, attempt: Attempt) -> Any:
        """Does the same as `_handle` for a record that is not ordinary. The time limit starts after the preparations."""
        slot.started_s = None
        attempt.attempt = attempt.partition.attempts.get(attempt.record.offset, 0) + 1
        if attempt.record.topic == self._retry_topic:
            self._restore_original(attempt)
        if attempt.attempt > 1:
            attempt.excused = self._count_excused(attempt.item)
        await self._read_event(attempt)
        is_called = type(attempt.event) is not Skip
        is_applied = is_called or (attempt.event is DELETION and self._deletions.is_needed)
        if self._redrive_order and attempt.retry_record is not None and is_applied:
            await self._redrive_order.check(attempt.item)
        for prepare in self._preparations if is_called else ():
            await prepare(slot, attempt)
        slot.started_s = self._monotonic()
        return await self._handle(slot, attempt)

    def _restore_original(self, attempt: Attempt) -> None:
        """Makes the attempt for a record of the retry topic refer to the original record and its attempt number."""
        retried = retry.parse_retry_record(attempt.record)
        attempt.retry_record = attempt.record
        attempt.timer_partition = attempt.record.partition
        attempt.record = retried.record
        attempt.attempt = max(attempt.attempt, retried.attempt)

    async def _read_event(self, attempt: Attempt) -> None:
        """Sets the record's event, or the reason to skip it, also if it was not decoded ahead. Fetches an unknown schema."""
        self._check_age(attempt.item.record)
        deduplicator = attempt.partition.deduplicator
        if attempt.event is None:
            attempt.digests = () if deduplicator is None else self._compute_digests(attempt.record)
            attempt.event = await self._decode_with_lookup(attempt.record)
        if deduplicator is not None and attempt.digests and type(attempt.event) is not Skip:
            if not deduplicator.loaded:
                await deduplicator.load()
            attempt.event = self._find_duplicate(attempt.item) or attempt.event

    async def _decrypt(self, slot: WorkerSlot, attempt: Attempt) -> None:
        if isinstance(attempt.event, Event):
            attempt.event = await encryption.decrypt(self._process, self._function, attempt.event)

    def _handle(self, slot: WorkerSlot, attempt: Attempt) -> Call:
        """Returns the call of the handler with a record's event."""
        if type(attempt.event) is Skip:
            return self._skip_or_forward(slot, attempt)
        if self._journal is not None:
            record = attempt.retry_record or attempt.record
            self._journal.begin_one(slot.number, record, attempt.partition.journal_number, attempt.attempt)
        return self._call(slot, attempt.event, attempt)

    def _end_call(self, effects: Effects, result: Any) -> bool:
        """Applies the handler's `result`, and closes `effects`. Returns whether they can stay a draft."""
        if type(result) in self._output_types and not effects.unawaited_calls:
            emit_value(effects, result)  # the usual result, without the checks of `apply_result`
        elif result is not None or effects.unawaited_calls:
            handler_call.apply_worker_result(effects, result)
        effects.close()
        return effects.size_bytes <= self._outputs.safe_bytes

    async def _skip_or_forward(self, slot: WorkerSlot, attempt: Attempt) -> Results:
        if attempt.event is DELETION and self._deletions.is_needed:
            slot.started_s = None  # a wait for the log costs no attempt
            if tombstones := await self._forward_deletion(attempt):
                attempt.digests = ()
                return tombstones
        return self._skip(slot, attempt, attempt.event)

    def _skip(self, slot: WorkerSlot, attempt: Attempt, skip: Skip) -> Results:
        """Ends an attempt without a call."""
        self._counters.skips.add(skip, attempt.record)
        slot.started_s = None
        attempt.digests = ()
        return NO_RESULTS

    async def _call_in_span(self, spans: tracing.Tracing, slot: WorkerSlot, event: Any, effects: Effects) -> Any:
        """Calls the handler in a new tracing span. The events that it emits join that trace."""
        system = tracing.get_messaging_system(self._process.bus_url)
        with spans.process_span(
            effects.record, effects.attributes, attempt=effects.attempt, group=self._function.name, system=system
        ) as traceparent:
            effects.continue_trace(traceparent)
            return await self._executor.start(slot, event, effects)

    async def _encode_now(self, slot: WorkerSlot, effects: Effects) -> Results:
        """Encodes effects that could be rejected.

        The time that KMS or a new topic needs is not the handler's. Otherwise an outage would use up the attempts.
        """
        if effects.is_empty():
            return NO_RESULTS
        self._run.encode_drafts()  # their outputs get the earlier times
        if not self._waits_for_services:
            return await self.encode_results(effects)
        assert slot.started_s is not None
        handler_s = self._monotonic() - slot.started_s
        try:
            with suspend_time_limit(self._process.clock):
                return await self.encode_results(effects)
        finally:
            slot.started_s = self._monotonic() - handler_s

    def _end_run(self, slot: WorkerSlot, queue: RecordQueue, error: BaseException | None) -> None:
        """Frees `slot`, and reports its last attempt to the circuit breaker, with which each run has one record."""
        if slot.started_s is None:
            self._cancel_breaker_call()
        elif self._circuit is not None:
            self._record_breaker_result(error, self._monotonic())
        queue.remove_started()
        slot.started_s = queue.running = None
        self._release(slot)

    def _is_overtaken(self, slot: WorkerSlot, attempt: Attempt) -> bool:
        """Ends a successful attempt that has waited. Returns True if a duplicate has finished meanwhile."""
        if slot.interrupt is not None:
            slot.take_interrupt()  # the handler has finished despite its cancellation
        return self._has_concurrent_duplicates and self._skip_if_overtaken(attempt.item)

    async def _fail(self, slot: WorkerSlot, queue: RecordQueue, attempt: Attempt, error: BaseException) -> bool:
        """Retries a failed record or stores a dead letter. Returns whether `queue` may continue."""
        item = attempt.item
        was_called = slot.started_s is not None
        if slot.started_s is not None:
            self._counters.observe(self._monotonic() - slot.started_s)
        started_s, slot.started_s = slot.started_s, None  # the wait for a thread must not be cancelled
        if slot.interrupt is not None:
            error = await self._finish_interrupt(slot, error, attempt) or error
        slot.started_s = started_s
        self._end_run(slot, queue, error)
        self._run_records_max = 1
        now_s = self._monotonic()
        if isinstance(error, PermitCancelledError):
            return self._postpone_record(queue, item, now_s)
        if not was_called and isinstance(error, errors.TemporaryError):
            # The record cannot be read yet. That costs no attempt.
            return self._postpone_record(queue, item, now_s + self._wait_to_read_s(item, error))
        self._counters.first_failures += attempt.attempt == 1 and not isinstance(error, OutOfOrderError)
        next_attempt = self._handle_failure(item, attempt.attempt, error, now_s)
        return next_attempt is None or self._postpone_record(queue, item, next_attempt.at_s)

    def _postpone_record(self, queue: RecordQueue, item: QueuedRecord, due_s: float) -> bool:
        """Postpones a record. Returns whether `queue` may continue, because its other records need not wait."""
        return self._postpone(queue, [item], due_s) is not queue
