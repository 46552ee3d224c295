"""Decodes records and calls the handler. After a failed attempt, retries the record or stores a dead letter.

`retry.py` decides what happens after each attempt. `dispatcher.py` keeps records that wait for a retry.
"""

from __future__ import annotations

import abc
import asyncio
import datetime
import functools
import random
from collections.abc import Callable, Sequence
from typing import Any

import structlog

from sixfold import clock as clocks
from sixfold import context, encryption, errors, request_reply
from sixfold.bus import base, validation
from sixfold.bus.base import ROW_BYTES_MAX, NewRecord, Record
from sixfold.context import Context
from sixfold.function import AnyFunction
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import timers
from sixfold.state.deduplication import compute_digest
from sixfold.state.journal import RUN, SLOT_BYTES, Journal
from sixfold.telemetry import tracing
from sixfold.telemetry.metrics import Counters
from sixfold.telemetry.skipped_records import SkipReason
from sixfold.worker import dead_letters, decoder, executor, queues, retry
from sixfold.worker.committer import Committer
from sixfold.worker.executor import HandlerExecutor, WorkerSlot
from sixfold.worker.partition import OutputValidator, Partition, counted_bytes
from sixfold.worker.retry import BreakerState, CircuitBreaker
from sixfold.worker.settings import WorkerSettings
from sixfold_events import Event
from sixfold_events.type_registry import UnknownSchemaError

HALF_OPEN_WAIT_S = 0.1
"""Interval between checks whether the trial call of a half-open circuit breaker has ended."""

LOG_INTERVAL_S = 300.0
"""Interval between log messages with the same reason why records cannot be decoded yet."""
LOGGED_REASONS_MAX = 100
LONG_WAIT_S = 10.0
"""A failed attempt is logged if the next one is this far away, but only one in this time for all records."""


class ExpiredError(errors.PermanentError):
    """A record is older than the function's `Retry.age_max_s`."""


class Processor(abc.ABC):
    """Calls the handler of one function with its records. `RecordProcessor` and `BatchProcessor` implement it."""

    def __init__(
        self,
        function: AnyFunction,
        process: Process,
        *,
        outputs: OutputValidator,
        committer: Committer,
        counters: Counters,
        settings: WorkerSettings,
        rng: random.Random,
        handler_executor: HandlerExecutor,
        reads_retry_topic: bool,
        on_partition_idle: Callable[[], None],
        queue_set: queues.QueueSet,
        postpone: Callable[[queues.RecordQueue, Sequence[queues.QueuedRecord], float], queues.RecordQueue],
        journal: Journal | None = None,
    ) -> None:
        """Creates the object that passes records to the handler of `function`.

        `reads_retry_topic` tells whether the worker also reads the function's retry topic. `on_partition_idle` is called when the last
        running handler of a partition may have ended, while that partition is being released. `postpone` delays items
        of a queue until a given time, and returns the queue in which they wait.
        """
        self._function = function
        self._process = process
        self._outputs = outputs
        self._committer = committer
        self._counters = counters
        self._settings = settings
        self._rng = rng
        self._executor = handler_executor
        self.stopped: Callable[[], bool] = lambda: False
        """Whether no new record may be started."""
        self._on_partition_idle = on_partition_idle
        self._queues = queue_set
        self._postpone = postpone
        self._journal = journal
        self._retry_topic = function.retry_topic if reads_retry_topic else None
        record_decoder = (
            decoder.RawDecoder(function) if function.raw_topics else decoder.EventDecoder(function, process.registry)
        )
        self._decode = outputs.copartitioning.wrap_decoder(record_decoder.decode)
        self._decrypts_input = not function.raw_topics and encryption.has_encrypted_fields(function.on)
        """Whether its input events may have encrypted fields."""
        self._encrypts_output = encryption.emits_encrypted_fields(function)
        self._circuit = None if function.breaker is None else CircuitBreaker(function.breaker)
        self._log = structlog.get_logger().bind(function=function.name)
        self._next_log_s: dict[str, float] = {}
        """By reason why records cannot be decoded yet: when it is logged next."""
        self._quiet_until_s = float("-inf")
        """Until then, only first attempts that failed are logged."""

    @property
    def breaker(self) -> str:
        """State of the circuit breaker; empty if there is none."""
        return "" if self._circuit is None else self._circuit.state.value

    @abc.abstractmethod
    async def process_queue(self, slot: WorkerSlot, queue: queues.RecordQueue, *, exclusive: bool = False) -> None:
        """Handles records of `queue` until it is empty, a record must wait, or it is another queue's turn.

        If an earlier process died while handling a record, that record is handled only when `exclusive` is True. A caller
        that sets `exclusive` must make sure that no other handler of the function runs.
        """

    def _breaker_open_until(self, now_s: float) -> float | None:
        """When the circuit breaker allows the next call; None if it allows one now."""
        if self._circuit is None or self._circuit.may_call(now_s):
            return None
        return max(self._circuit.until_s, now_s + HALF_OPEN_WAIT_S)

    def _check_age(self, record: Record) -> None:
        """Raises ExpiredError if the record is older than the function's retry setting `age_max_s` allows."""
        if self._is_expired(record):
            age_s, age_max_s = self._age_s(record), self._function.retry.age_max_s
            raise ExpiredError(f"the record is {age_s:.1f} s old, more than age_max_s={age_max_s:g}")

    def _is_expired(self, record: Record) -> bool:
        age_max_s = self._function.retry.age_max_s
        return age_max_s is not None and self._age_s(record) > age_max_s

    def _age_s(self, record: Record) -> float:
        retried = self._unwrap_retry(record)
        # The age of a redriven record starts at its redrive, which was requested in spite of its age.
        since_ms = record.timestamp_ms if retried.redrives else retried.record.timestamp_ms
        return (clocks.now_ms(self._process.clock) - since_ms) / 1000

    def _cancel_breaker_call(self) -> None:
        """Tells the circuit breaker that a handler call which the breaker had allowed did not take place."""
        if self._circuit is not None:
            self._circuit.cancel_call()

    def _wait_to_read_s(self, record: Record, error: errors.TemporaryError) -> float:
        """Logs, from time to time, why `record` cannot be decoded yet. Returns how long to wait."""
        now_s, reason = self._process.clock.monotonic(), retry.describe(error)
        if now_s >= self._next_log_s.get(reason, now_s):
            if len(self._next_log_s) >= LOGGED_REASONS_MAX:
                self._next_log_s.clear()
            self._next_log_s[reason] = now_s + LOG_INTERVAL_S
            original = self._get_original(record)
            self._log.warning(
                "a record cannot be decoded yet; will be retried",
                action="read.waiting",
                topic=original.topic,
                partition=original.partition,
                offset=original.offset,
                reason=reason,
            )
        return retry.backoff_s(self._function.retry, 1, self._rng) if error.delay_s is None else error.delay_s

    async def _is_duplicate(self, partition: Partition, digest: int | None) -> bool:
        """Whether an event with this digest was handled before. Only for delivery "effectively-once"."""
        deduplicator = partition.deduplicator
        if deduplicator is None or digest is None:
            return False
        if not deduplicator.loaded:
            await deduplicator.load()
        return deduplicator.has(digest, clocks.now_ms(self._process.clock))

    def _record_breaker_result(self, error: BaseException | None, now_s: float) -> None:
        """Reports the result of a call to the circuit breaker."""
        if self._circuit is not None and self._circuit.record_result(error, now_s):
            state, until_s = self._circuit.state, self._circuit.until_s
            self._counters.breaker_openings += state is BreakerState.OPEN
            self._log.warning(
                "circuit breaker changed its state",
                action="breaker",
                state=state.value,
                pause_s=round(max(0.0, until_s - now_s), 3),
                reason=retry.describe(error) if error else "a call succeeded",
            )

    async def _finish_interrupt(
        self, slot: WorkerSlot, error: BaseException | None, first_context: Context | None
    ) -> BaseException | None:
        """Returns an error that says why the worker cancelled a handler call.

        Returns None if the handler finished normally despite the cancellation.
        """
        reason = slot.take_interrupt()
        if error is not None and first_context is not None and isinstance(reason, retry.AttemptTimeoutError):
            await self._executor.wait_for_timed_out_thread(slot, first_context)
        elif error is not None:
            self._executor.abandon(slot)
        return None if error is None else reason

    def _count_skipped(self, reason: SkipReason, record: Record) -> None:
        self._counters.skips.add(reason, record.topic, record.partition, record.offset)

    def _remember_digest(self, partition: Partition, digest: int | None) -> None:
        """Stores the `digest` of a handled event, so that the delivery mode "effectively-once" skips duplicates.

        Call this method after adding the event's results to the next commit.
        """
        if digest is not None and partition.deduplicator is not None:
            partition.deduplicator.add(digest, clocks.now_ms(self._process.clock))

    def _complete(self, partition: Partition, record: Record, size_bytes: int) -> None:
        self._counters.records += 1
        partition.complete(record)
        self._committer.add(partition, size_bytes)

    def _complete_all(self, items: Sequence[queues.QueuedRecord]) -> None:
        """Marks `items` as finished without results."""
        self._counters.records += len(items)
        for record, partition in items:
            partition.complete(record)
        for partition in dict.fromkeys(partition for _, partition in items):
            self._committer.add(partition, 0, records=0)
        self._committer.count(len(items))

    def _handle_failure(
        self, item: queues.QueuedRecord, attempt: int, error: BaseException, now_s: float
    ) -> retry.RetryAt | None:
        """Decides what to do after a failed attempt, and does it.

        Returns the time of the next attempt if the record's queue must wait for it. Raises `error` if the function must
        stop.
        """
        age_s = self._age_s(item[0])
        decision = retry.decide_after_attempt(self._function.retry, attempt, error, now_s, self._rng, age_s=age_s)
        return self._apply_decision(decision, item, attempt, error, now_s)

    def _apply_decision(
        self, decision: retry.Decision, item: queues.QueuedRecord, attempt: int, error: BaseException, now_s: float
    ) -> retry.RetryAt | None:
        record, partition = item
        if isinstance(decision, retry.Drop):
            return None  # the partition is being released or was revoked
        self._counters.failures += 1
        if isinstance(decision, retry.StopFunction):
            self._counters.halted = decision.reason
            raise error
        if isinstance(decision, retry.RetryAt):
            log = self._log.bind(topic=record.topic, partition=record.partition, offset=record.offset, attempt=attempt)
            log_at_level = log.warning if self._is_logged(attempt, decision.at_s, now_s) else log.debug
            if not self._function.uses_retry_topic:
                partition.fail(record, attempt)
                self._committer.add(partition, 0, records=0)
            wait_s = round(decision.at_s - now_s, 3)
            if self._function.uses_retry_topic:
                self._defer(item, decision.attempt, wait_s, error)
            log_at_level(
                "an attempt failed; it will be repeated",
                action="retry",
                attempts_max=self._function.retry.attempts_max,
                wait_s=wait_s,
                next_at=datetime.datetime.fromtimestamp(self._process.clock.now() + wait_s, datetime.UTC).isoformat(
                    timespec="seconds"
                ),
                reason=retry.describe(error),
                where=errors.user_code_location(error),
            )
            return None if self._function.uses_retry_topic else decision
        assert isinstance(decision, retry.SendToDeadLetters)
        self._send_to_dead_letters(item, attempt, error, decision.reason)
        return None

    def _is_logged(self, attempt: int, next_s: float, now_s: float) -> bool:
        """Returns whether to log a failed attempt.

        A record's first attempt is always logged. A later one is logged only if a long wait follows.
        """
        if attempt == 1:
            return True
        if next_s - now_s < LONG_WAIT_S or now_s < self._quiet_until_s:
            return False
        self._quiet_until_s = now_s + LONG_WAIT_S
        return True

    def _defer(self, item: queues.QueuedRecord, attempt: int, wait_s: float, error: BaseException) -> None:
        """Stores a failed record in a timer, which publishes it to the retry topic after `wait_s`.

        A record that is too large for a timer goes to the dead-letter topic instead.
        """
        record, partition = item
        original = self._get_original(record)
        due_ms = clocks.now_ms(self._process.clock) + round(wait_s * 1000)
        retried = self._unwrap_retry(record)._replace(attempt=attempt)
        partitions = self._outputs.partition_count(self._function.retry_topic)
        timer = retry.create_retry_timer(self._function, retried, due_ms=due_ms, partitions=partitions)
        rows = timers.to_writes(record.partition, {retry.timer_name(original): timer})
        row_bytes = validation.oversized_row_bytes(rows[timers.TABLE, record.partition], ROW_BYTES_MAX)
        if row_bytes is not None:
            reason = f"too large to store for a retry ({row_bytes} bytes, limit {ROW_BYTES_MAX})"
            self._send_to_dead_letters(item, attempt - 1, error, f"{reason}: {retry.describe(error)}")
            return
        size = counted_bytes(timer.record())
        partition.add_output((), rows, size)
        self._complete(partition, record, size)

    def _get_original(self, record: Record) -> Record:
        """Returns the original record that a record of the retry topic contains. Returns other records unchanged."""
        return retry.parse_retry_record(record).record if record.topic == self._retry_topic else record

    def _unwrap_retry(self, record: Record) -> retry.RetriedRecord:
        """Returns the original record, the attempt number and the redrive count of a record from the retry topic.

        A record from any other topic is returned unchanged, with attempt number 1.
        """
        return retry.parse_retry_record(record) if record.topic == self._retry_topic else retry.RetriedRecord(record, 1)

    def _dead_letter_exhausted(self, item: queues.QueuedRecord, attempt: int) -> None:
        """Sends a record to the dead-letter topic without calling the handler, because it has no attempts left."""
        record, partition = item
        attempts_max = self._function.retry.attempts_max
        if record.offset in partition.suspects:
            reason = f"attempt {attempt} of {attempts_max} ended the process"
            error: Exception = retry.ProcessDiedError(f"the process ended during attempt {attempt}")
        else:
            reason = f"attempt {attempt} failed earlier, and attempts_max={attempts_max}"
            error = errors.TemporaryError(reason)
        self._counters.failures += 1
        self._send_to_dead_letters(item, attempt, error, reason)

    def _send_to_dead_letters(self, item: queues.QueuedRecord, attempt: int, error: BaseException, reason: str) -> None:
        record, partition = item
        original, _, redrives = self._unwrap_retry(record)
        outputs = [dead_letters.to_dead_letter(self._function, original, attempt, error, redrives)]
        if self._function.replies:
            reply = request_reply.build_failure_reply(original, self._function.name, error, self._process.clock)
            outputs += [reply] if reply is not None else []
        location = errors.user_code_location(error)

        def on_stored() -> None:
            self._counters.dead_letters += 1
            self._log.error(
                "record sent to dead-letter topic",
                action="dead_letter.stored",
                topic=original.topic,
                partition=original.partition,
                offset=original.offset,
                attempt=attempt,
                dead_letters=self._function.dead_letter_topic,
                reason=reason,
                where=location,
            )

        size = sum(map(counted_bytes, outputs))
        partition.add_output(outputs, {}, size, on_stored)
        self._complete(partition, record, size)


async def encrypt_outputs(ctx: Context) -> None:
    """Encrypts fields of the events that a handler emitted."""
    await ctx.encrypt_outputs((await ctx.process.resources.get(encryption.open_encryptor)).encrypt)


# Handlers that take one event at a time.


class RecordProcessor(Processor):
    """Calls a handler with one record at a time."""

    async def process_queue(
        self, slot: executor.WorkerSlot, queue: queues.RecordQueue, *, exclusive: bool = False
    ) -> None:
        # The hot path: attributes are looked up once, not per record.
        function, process, decode, inline = self._function, self._process, self._decode, self._executor.inline
        monotonic, observe, items = process.clock.monotonic, self._counters.observe, queue.items
        decrypts_input, encrypts_output = self._decrypts_input, self._encrypts_output
        retry_topic, has_replies, cpu_bound = self._retry_topic, function.replies, function.cpu_bound
        if process.tracing is not None:
            inline = self._with_tracing(process.tracing, inline or functools.partial(self._executor.call_sync, slot))
        circuit, has_age_limit, attempts_max = (
            self._circuit,
            function.retry.age_max_s is not None,
            function.retry.attempts_max,
        )
        counters, committer, new_context = self._counters, self._committer, context.Context
        now = monotonic()
        deadline_s, records_left, stopped = (
            now + self._settings.time_slice_s,
            1 if exclusive else self._settings.time_slice_records,
            self.stopped,
        )
        memory, slot_offset = b"" if self._journal is None else self._journal.memory, slot.number * SLOT_BYTES
        while items and records_left and now < deadline_s:
            item = record, partition = items.popleft()
            attempt = 1
            if partition.attempts and (failed_attempts := partition.attempts.get(record.offset)):
                if record.offset in partition.suspects and not exclusive:
                    items.appendleft(item)
                    return
                attempt = failed_attempts + 1
            if (not partition.accepting or stopped()) and not partition.fills_gap(record, attempt):
                self._on_partition_idle()
                continue
            if circuit is not None and (open_until_s := self._breaker_open_until(now)) is not None:
                if self._postpone(queue, [item], open_until_s) is queue:
                    return
                continue
            records_left -= 1
            if attempt > attempts_max:
                self._cancel_breaker_call()
                self._dead_letter_exhausted(item, attempt - 1)
                continue
            if record.offset > partition.highest:
                partition.highest = record.offset
            original = record
            if retry_topic is not None and record.topic == retry_topic:
                original, due_attempt, _ = retry.parse_retry_record(record)
                attempt = max(attempt, due_attempt)
            ctx = new_context(function, original, process, partition.tables, attempt)
            if original is not record:
                ctx.timer_partition = partition.tp.partition
            outputs: Sequence[NewRecord] = ()
            rows: base.State = {}
            size = 0
            error: BaseException | None = None
            skip: SkipReason | None = None
            digest = None if partition.deduplicator is None else compute_digest(original)
            slot.partitions = partition.as_tuple
            partition.running += 1
            try:
                if has_age_limit:
                    self._check_age(record)
                try:
                    event = decode(original)
                except UnknownSchemaError:
                    event = await resolver.decode_with_lookup(process, functools.partial(decode, original))
                if type(event) is SkipReason:  # isinstance is slow for an Enum
                    skip = event
                elif digest is not None and await self._is_duplicate(partition, digest):
                    skip = SkipReason.DUPLICATE
                else:
                    if decrypts_input and isinstance(event, Event):
                        event = await encryption.decrypt(process, function, event)
                    if cpu_bound:
                        await self._executor.prepare(slot)
                        now = monotonic()
                    slot.started_s = now
                    if memory:
                        RUN.pack_into(memory, slot_offset, record.offset, 1, partition.journal_number, attempt)
                    result = await (inline(event, ctx) if inline else self._executor.call_sync(slot, event, ctx))
                    if has_replies and isinstance(result, Event):
                        ctx.reply(result)
                    if ctx.has_effects:
                        if encrypts_output:
                            await encrypt_outputs(ctx)
                        outputs, rows = ctx.outputs(), ctx.writes()
                    if rows:
                        await self._outputs.copartitioning.admit(original, rows)
                    if outputs or rows:
                        size = self._outputs.measure(function, outputs, rows)
            except asyncio.CancelledError as cancelled:
                if slot.cancelled:
                    raise
                error = cancelled
            except Exception as raised:
                error = raised
            except SystemExit as system_exit:
                error = retry.error_from_exit(system_exit)
            was_called, slot.started_s = slot.started_s is not None, None
            last, now = now, monotonic()
            if was_called:
                observe(now - last)
            elif skip is not None:
                self._count_skipped(skip, original)
            if slot.interrupt is not None:
                error = await self._finish_interrupt(slot, error, ctx)
            slot.partitions = ()
            partition.running -= 1
            if not partition.accepting:
                self._on_partition_idle()
            if circuit is not None:
                if was_called:
                    self._record_breaker_result(error, now)
                else:
                    circuit.cancel_call()
            if error is None:
                if size:
                    partition.add_output(outputs, rows, size)
                    counters.emitted += len(outputs)
                    if ctx.is_late:
                        self._count_skipped(SkipReason.LATE, original)
                if was_called and digest is not None:
                    self._remember_digest(partition, digest)
                counters.records += 1  # inlines `_complete`
                partition.complete(record)
                committer.add(partition, size)
                if size and committer.is_full:
                    return
            elif not was_called and isinstance(error, errors.TemporaryError):
                key_queue = self._queues.isolate(queue, record.key)
                if self._postpone(key_queue, [item], now + self._wait_to_read_s(record, error)) is queue:
                    return
            elif (retry_decision := self._handle_failure(item, attempt, error, now)) is not None and (
                self._postpone(queue, [item], retry_decision.at_s) is queue
            ):
                return

    def _with_tracing(self, spans: tracing.Tracing, call: tracing.Handler) -> tracing.Handler:
        """Returns a handler that runs `call` in a new tracing span for each record. Emitted events join that trace."""
        group, system = self._function.name, tracing.messaging_system(self._process.bus_url)

        async def traced(event: Any, ctx: context.Context) -> Any:
            span = spans.process_span(ctx.record, ctx.attributes, attempt=ctx.attempt, group=group, system=system)
            with span as traceparent:
                ctx.continue_trace(traceparent)
                return await call(event, ctx)

        return traced
