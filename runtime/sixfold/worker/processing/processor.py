"""What all processors do around a handler call: store its results, or retry the record, or store a dead letter.

`record_processor.py` and `batch_processor.py` have the loops that call the handler.
`handled_run.py` marks records as finished. `retry.py` decides what happens after each attempt. `dispatcher.py` keeps
records that wait for a retry.
"""

from __future__ import annotations

import abc
import asyncio
import datetime
import functools
import random
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from typing import Any

import structlog

from sixfold import encryption, errors, outcomes, tracebacks
from sixfold.bus import binding, own_events, validation
from sixfold.bus.base import ROW_BYTES_MAX, BusUnavailableError, Record
from sixfold.concurrency.context_variables import isolate
from sixfold.concurrency.repeat_filter import RepeatFilter
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.key_by import KeyByFunction, get_copied_type
from sixfold.invocation import request_reply
from sixfold.invocation.effects import Effects, has_rules
from sixfold.machine import clock as clocks
from sixfold.outcomes import Skip
from sixfold.process import Process
from sixfold.schema_registry import OtherFormatError, UnusableSchemaError, resolver
from sixfold.state import deduplication, timers
from sixfold.state.journal import Journal
from sixfold.telemetry.metrics import Counters
from sixfold.worker.calls.executor import HandlerExecutor, WorkerSlot
from sixfold.worker.calls.rate_limiter import RateLimiter
from sixfold.worker.committer import Committer
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.failures import dead_letters, retry
from sixfold.worker.failures.failure_tracker import FailureTracker, RetryState
from sixfold.worker.failures.outage import OutageDetector
from sixfold.worker.failures.retry import BreakerState, CircuitBreaker
from sixfold.worker.ordering import queues
from sixfold.worker.partition import OutputValidator, Partition, compute_record_bytes
from sixfold.worker.processing import decoder, output_topics
from sixfold.worker.processing.deletions import DeletionForwarder
from sixfold.worker.processing.handled_run import HandledRun, Results
from sixfold.worker.processing.redrive_order import OutOfOrderError, RedriveOrder
from sixfold_events import DecodeError
from sixfold_events.classes import models, round_trip

HALF_OPEN_WAIT_S = 0.1
"""Interval between checks whether the trial call of a half-open circuit breaker has ended."""

TOPIC_RETRY_S = 5.0
LOG_INTERVAL_S = 300.0
"""Interval between log messages with the same reason why records cannot be decoded yet."""
LONG_WAIT_S = 10.0
"""A repeated error is logged if the next one is this far away, but only one in this time for all records."""


class ExpiredError(errors.PermanentError):
    """A record is older than the function's `Retry.age_max_s`."""


def to_attempt_error(slot: WorkerSlot, error: BaseException) -> BaseException:
    """Returns the error with which an attempt failed. Raises `error` if it ends the slot's task, not only the call.

    Other errors than `Exception` count too, such as the panic of a library in Rust. Otherwise they would end each worker
    that gets the record.
    """
    if isinstance(error, KeyboardInterrupt | GeneratorExit):
        raise error
    if isinstance(error, asyncio.CancelledError) and slot.is_closed:
        raise error
    return retry.to_handler_exited_error(error) if isinstance(error, SystemExit) else error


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
        on_wait: Callable[[queues.RecordQueue], None],
        journal: Journal | None = None,
        limiter: RateLimiter | None = None,
    ) -> None:
        """Creates the object that passes records to the handler of `function`.

        `reads_retry_topic` tells whether the worker also reads the function's retry topic. `on_partition_idle` is
        called when the last running handler of a partition may have ended, while that partition is being released.
        `postpone` delays items of a queue until a given time, and returns the queue in which they wait. `on_wait` is
        called with a queue whenever its task waits.
        """
        self._function = function
        self._process = process
        self._monotonic = process.clock.monotonic
        self._outputs = outputs
        self._committer = committer
        self._counters = counters
        self._deletions = DeletionForwarder(function, process, outputs)
        self._bad_keys = outcomes.BadKeyStreak()
        self._run = HandledRun(function.name, committer, counters, process.clock, on_wait, self._deletions)
        self._settings = settings
        self._rng = rng
        self._executor = handler_executor
        self.stopped: Callable[[], bool] = lambda: False
        """Whether no new record may be started."""
        self.encode_positions: Callable[[Partition], str] = lambda partition: ""
        """See `PositionTracker.encode`."""
        self._on_partition_idle = on_partition_idle
        self._queues = queue_set
        self._postpone = postpone
        self._journal = journal
        self._limiter = limiter
        self._retry_topic = function.retry_topic if reads_retry_topic else None
        self._redrive_order = (
            RedriveOrder(function, process) if reads_retry_topic and function.checks_redrives else None
        )
        record_decoder = decoder.create_decoder(function, process.registry)
        self._decoder: Callable[[Record], Any] = record_decoder.decode
        self._encode_nowait: Callable[[Effects], Results] = self._encode_effects
        hints = [hint for cls in function.plain_inputs for hint in cls.hints]
        if any(map(round_trip.may_run_user_code, function.event_classes)) or any(map(models.may_change_values, hints)):
            self._decoder = isolate(self._decoder)
            self._encode_nowait = isolate(self._encode_effects)
        self._decode_all: Callable[[Sequence[Record]], Iterable[Any]] = functools.partial(map, self._decoder)
        if isinstance(record_decoder, decoder.PlainDecoder) and self._decoder == record_decoder.decode:
            self._decode_all = record_decoder.decode_all
        self._decode = outputs.copartitioning.wrap_decoder(self._decoder)
        """Also checks the record's partition."""
        self._decrypts_input = not function.raw_topics and encryption.has_encrypted_fields(function.on)
        """Whether its input events may have encrypted fields."""
        self._encrypts_output = encryption.emits_encrypted_fields(function)
        self._waits_for_services = self._encrypts_output or bool(function.output_patterns)
        """Whether its outputs can need KMS or a new topic."""
        self._has_concurrent_duplicates = function.ordering in ("none", "key") and not function.tables
        """Whether two deliveries of an event can be handled at the same time. Only the first to finish counts."""
        self._topics_lock = asyncio.Lock()
        self._outage = OutageDetector(function.retry, counters.handled)
        self._circuit = None if function.breaker is None else CircuitBreaker(function.breaker)
        self._log = structlog.get_logger().bind(function=function.name)
        self._read_errors = RepeatFilter(LOG_INTERVAL_S)
        self._quiet_until_s = float("-inf")
        """Until then, only new errors are logged."""
        has_plaintext = self._decrypts_input or self._encrypts_output
        self.failures = FailureTracker(
            function, process.clock, has_plaintext=has_plaintext, is_released=bool(settings.version)
        )

    @property
    def breaker(self) -> str:
        """State of the circuit breaker; empty if there is none."""
        return "" if self._circuit is None else self._circuit.state.value

    @property
    def _makes_drafts(self) -> bool:
        """Whether small effects are certain to be valid (`handled_run.py`)."""
        has_checks = self._waits_for_services or has_rules(self._function, self._process.topology)
        return not has_checks and self._process.tracing is None

    def process_queue(self, slot: WorkerSlot, queue: queues.RecordQueue, *, exclusive: bool = False) -> Awaitable[None]:
        """Handles records of `queue` until it is empty, a record must wait, or it is another queue's turn.

        If an earlier process died while handling a record, that record is handled only when `exclusive` is True. A
        caller that sets `exclusive` keeps other handlers of the function from running, at least at first.
        """
        return self._run.complete_before_waits(self._process_queue(slot, queue, exclusive=exclusive), queue)

    @abc.abstractmethod
    async def _process_queue(self, slot: WorkerSlot, queue: queues.RecordQueue, *, exclusive: bool) -> None:
        """Does the work of `process_queue`, and adds each record that it has finished with to `_run`."""

    def _release(self, slot: WorkerSlot) -> None:
        """Notes that `slot` no longer handles records of its partitions, so that the worker may give them up."""
        for partition in slot.partitions:
            if not partition.accepting:
                self._on_partition_idle()
        slot.partitions = ()
        slot.forget_cancellations()

    async def _decode_with_lookup(self, record: Record) -> Any:
        """Returns the event of `record`, or a `Skip`. Fetches an unknown schema."""
        decode_known = functools.partial(self._decode, record)
        decode = functools.partial(resolver.decode_with_lookup, self._process, decode_known, record.timestamp_ms)
        try:
            return await self._outputs.copartitioning.decode_and_admit(record, decode)
        except OtherFormatError as error:
            raise DecodeError(str(error)) from error
        except UnusableSchemaError as error:
            raise UnusableSchemaError(
                f"{error}. {self._function.name} stops at {record.topic}:{record.partition}:{record.offset}; fix the "
                "cause and start it again, or skip the record with `sixfold rewind`"
            ) from error
        except DecodeError as error:  # also if the schema was not found in time
            if record.topic in own_events.list_topics(self._function.on):
                own_events.check_skippable(self._process.registry, record, error)
            raise

    async def encode_results(self, effects: Effects) -> Results:
        """Encrypts and encodes the effects of a handler call. Raises an error if the bus could not store them."""
        if self._encrypts_output:
            await effects.encrypt()
        if self._function.output_patterns:
            await self._ensure_topics({output.event.__event__.topic for output in effects.list_outputs()})
        if effects.timers:
            effects.check_timers_declared()
            if effects.list_timer_names():
                await self._outputs.copartitioning.admit_named_timers(effects.record)
        return self._encode_nowait(effects)

    async def _ensure_topics(self, names: set[str]) -> None:
        """Creates the output topics `names` if necessary. An outage of the bus costs no attempt, as in a commit."""
        while unknown := [name for name in names if not self._outputs.get_partition_count(name)]:
            try:
                async with self._topics_lock:
                    self._outputs.add_topics(await output_topics.ensure(self._process, self._function, unknown))
            except BusUnavailableError as error:
                self._log.warning("an output topic cannot be created yet", action="topic.waiting", reason=str(error))
                await self._process.clock.sleep(TOPIC_RETRY_S)
        self._counters.emits += sorted(names.difference(self._counters.emits))

    def _encode_effects(self, effects: Effects) -> Results:
        """Does the same as `encode_results`, for effects without timers, encrypted fields and computed topics."""
        if self._outputs.compacted_outputs:
            effects.check_compacted(self._outputs.compacted_outputs)
            self._deletions.observe(effects)
        outputs = effects.encode_outputs()
        rows = effects.encode_writes()
        size_bytes = self._outputs.measure(self._function, outputs, rows, effects.windows)
        return Results(outputs, rows, size_bytes, None, effects.windows)

    def _get_breaker_open_until(self, now_s: float) -> float | None:
        """When the circuit breaker allows the next call; None if it allows one now."""
        if self._circuit is None or self._circuit.may_call(now_s):
            return None
        return max(self._circuit.until_s, now_s + HALF_OPEN_WAIT_S)

    async def _wait_for_permit(self, limiter: RateLimiter, slot: WorkerSlot, records: Sequence[Record]) -> None:
        """Waits until the function's `rate` allows a call.

        Raises PermitCancelledError if meanwhile a partition is released, the breaker opens or a record gets too old.
        """
        openings = self._counters.breaker_openings

        def may_start() -> bool:
            return self._counters.breaker_openings == openings and not any(map(self._is_expired, records))

        await limiter.acquire(slot.partitions, may_start)

    def _check_age(self, record: Record) -> None:
        """Raises ExpiredError if the record is older than the function's retry setting `age_max_s` allows."""
        if self._is_expired(record):
            age_s = self._compute_age_s(record)
            age_max_s = self._function.retry.age_max_s
            raise ExpiredError(f"the record is {age_s:.1f} s old, more than age_max_s={age_max_s:g}")

    def _is_expired(self, record: Record) -> bool:
        age_max_s = self._function.retry.age_max_s
        return age_max_s is not None and self._compute_age_s(record) > age_max_s

    def _compute_age_s(self, record: Record) -> float:
        retried = self._unwrap_retry(record)
        # The age of a redriven record starts at its redrive, which was requested in spite of its age.
        since_ms = record.timestamp_ms if retried.redrives else retried.record.timestamp_ms
        if since_ms < 0:  # a record without a timestamp has no known age
            return 0.0
        return (clocks.now_ms(self._process.clock) - since_ms) / 1000

    def _cancel_breaker_call(self) -> None:
        """Tells the circuit breaker that a handler call which the breaker had allowed did not take place."""
        if self._circuit is not None:
            self._circuit.cancel_call()

    def _wait_to_read_s(self, item: queues.QueuedRecord, error: errors.TemporaryError) -> float:
        """Reports why a record cannot be decoded yet, and logs it from time to time. Returns how long to wait."""
        reason = retry.describe(error)
        if self._read_errors.is_new(reason, self._monotonic()):
            original = self._get_original(item.record)
            self._log.warning(
                "a record cannot be decoded yet; will be retried",
                action="read.waiting",
                topic=original.topic,
                partition=original.partition,
                offset=original.offset,
                reason=reason,
            )
        wait_s = retry.compute_backoff_s(self._function.retry, 1, self._rng) if error.delay_s is None else error.delay_s
        self._note_failures([item], error, wait_s, is_counted=False)
        return wait_s

    def _note_failures(
        self,
        items: Sequence[queues.QueuedRecord],
        error: BaseException,
        wait_s: float,
        *,
        is_counted: bool = True,
        is_deferred: bool = False,
    ) -> bool:
        """Keeps `error` as the newest one of `items`, after `Partition.fail`. Returns whether it is new for one of them.

        With `is_deferred`, their partitions have not counted the attempt, because they leave for the retry topic.
        """
        cause = self.failures.describe(error)
        is_new = False
        for item in items:
            state = RetryState(
                attempts=self._compute_attempt_number(item) - 1 + (is_deferred and is_counted),
                excused=self._count_excused(item) + (is_deferred and not is_counted),
                wait_s=wait_s,
                age_s=self._compute_age_s(item.record),
                is_counted=is_counted,
                stops_function=self._settings.stops_at_dead_letter or self._is_row(item.record),
            )
            is_new |= self.failures.add(item, self._get_original(item.record), cause, state)
        return is_new

    def _compute_digests(self, original: Record, *, has_attributes: bool = True) -> deduplication.Digests:
        """Returns the digests of the event in a record that is not from the retry topic."""
        record = binding.verify(original) if self._function.raw_topics else original
        return deduplication.compute_digests(record, has_ciphertext=self._decrypts_input, has_attributes=has_attributes)

    def _find_duplicate(self, item: queues.QueuedRecord, pending: Container[int] = ()) -> Skip | None:
        """Returns the outcome of an event whose id was handled before; None if it is new. Raises ConflictError.

        The deduplicator must be loaded. `pending` has the digests of the earlier records of the same batch.
        """
        if not item.digests:
            return None
        identity, content = item.digests
        if not self._has_digest(item, identity, pending):
            return None
        original, _, redrives = self._unwrap_retry(item.record)
        contents = (content, *self._compute_digests(original, has_attributes=False)[1:])
        has_same_content = any(self._has_digest(item, digest, pending) for digest in contents)
        try:
            return outcomes.judge_repeat(original, has_same_content=has_same_content)
        except outcomes.ConflictError:
            if redrives:  # an operator has decided that it is another event
                return None
            raise

    def _has_digest(self, item: queues.QueuedRecord, digest: int, pending: Container[int]) -> bool:
        return digest in pending or self._run.has_digest(item, digest)

    def _skip_if_overtaken(self, item: queues.QueuedRecord) -> bool:
        """Completes a handled record without its results if a duplicate has finished meanwhile. Returns whether it did."""
        try:
            skip = self._find_duplicate(item)
        except outcomes.ConflictError as error:
            self._handle_failure(item, self._compute_attempt_number(item), error, self._monotonic())
            return True
        if skip is not None:
            self._leave_out(item, skip)
        return skip is not None

    def _compute_attempt_number(self, item: queues.QueuedRecord) -> int:
        """Returns the number of the record's next attempt.

        It includes the attempts that the record had before it came back through the retry topic.
        """
        return item.partition.attempts.get(item.record.offset, 0) + self._unwrap_retry(item.record).attempt

    def _count_excused(self, item: queues.QueuedRecord) -> int:
        """Returns the record's failed attempts that do not count, because an outage has caused them."""
        earlier = retry.parse_excused(item.record) if item.record.topic == self._retry_topic else 0
        return earlier + item.partition.excused.get(item.record.offset, 0)

    def _is_excused(self, item: queues.QueuedRecord, attempt: int, error: BaseException, now_s: float) -> bool:
        """Reports a failed attempt to the detector of outages. Returns whether it does not count."""
        self._run.complete()  # so that the counters have its handled records
        original = self._get_original(item.record)
        return self._outage.excuses(
            (original.topic, original.partition, original.offset),
            error,
            attempt=attempt,
            excused=self._count_excused(item),
            successes=self._counters.handled,
            now_s=now_s,
        )

    def _record_breaker_result(self, error: BaseException | None, now_s: float) -> None:
        """Reports the result of a call to the circuit breaker."""
        if self._circuit is not None and self._circuit.record_result(error, now_s):
            state = self._circuit.state
            until_s = self._circuit.until_s
            self._counters.breaker_openings += state is BreakerState.OPEN
            self._log.warning(
                "circuit breaker changed its state",
                action="breaker",
                state=state.value,
                pause_s=round(max(0.0, until_s - now_s), 3),
                reason=retry.describe(error) if error else "a call succeeded",
            )

    async def _finish_interrupt(
        self, slot: WorkerSlot, error: BaseException | None, effects: Effects
    ) -> BaseException | None:
        """Returns an error that says why the worker cancelled a handler call.

        Returns None if the handler finished normally despite the cancellation.
        """
        reason = slot.take_interrupt()
        if error is not None and isinstance(reason, retry.AttemptTimeoutError):
            await self._executor.wait_for_timed_out_thread(slot, effects)
        elif error is not None:
            self._executor.abandon(slot)
        return None if error is None else reason

    def _leave_out(self, item: queues.QueuedRecord, skip: Skip) -> None:
        """Completes a record without results."""
        self._counters.skips.add(skip, self._get_original(item.record))
        self._run.add(item.partition, [item.record])

    async def _forward_deletion(self, effects: Effects) -> Results | None:
        """Returns the tombstones for a deletion that the handler cannot take; None if it has none, and is left out."""
        self._run.encode_drafts()  # they get the earlier times
        return await self.encode_results(effects) if await self._deletions.forward(effects) else None

    def _add_unhandled(self, item: queues.QueuedRecord, results: Results) -> None:
        """Completes a record whose `results` keep it as a dead letter or for a retry."""
        self._counters.unhandled += 1
        self._run.add(item.partition, [item.record], results)

    def _handle_failure(
        self, item: queues.QueuedRecord, attempt: int, error: BaseException, now_s: float
    ) -> retry.RetryAt | None:
        """Decides what to do after a failed attempt, and does it.

        Returns the time of the next attempt if the record's queue must wait for it. Raises `error` if the function must
        stop.
        """
        if isinstance(error, OutOfOrderError):
            self._skip_redrive(item, error)
            return None
        decision = retry.decide_after_attempt(
            self._function.retry,
            attempt,
            error,
            now_s,
            self._rng,
            age_s=self._compute_age_s(item.record),
            excused=self._count_excused(item),
            is_excused=self._is_excused(item, attempt, error, now_s),
        )
        return self._apply_decision(decision, item, attempt, error, now_s)

    def _skip_redrive(self, item: queues.QueuedRecord, error: OutOfOrderError) -> None:
        letter = dead_letters.to_skipped_letter(self._function, item.record, error)
        original = self._get_original(item.record)
        log = self._log.bind(topic=original.topic, partition=original.partition, offset=original.offset)
        advice = dead_letters.advise_skipped(self._function.name, str(error), "NUMBER")
        message = f"a dead letter stays, under a new number that `dlq list` shows; {advice}"
        on_stored = functools.partial(log.warning, message, action="redrive.skipped")
        self._add_unhandled(item, Results([letter], {}, compute_record_bytes(letter), on_stored))

    def _apply_decision(
        self, decision: retry.Decision, item: queues.QueuedRecord, attempt: int, error: BaseException, now_s: float
    ) -> retry.RetryAt | None:
        record = item.record
        partition = item.partition
        if isinstance(decision, retry.Drop):
            partition.leave_out(record)  # the partition is being released or was revoked
            return None
        self._counters.failures += 1
        if isinstance(decision, retry.StopFunction):
            self._counters.halted = decision.reason
            raise error
        if isinstance(decision, retry.RetryAt):
            number = attempt + self._count_excused(item)
            log = self._log.bind(topic=record.topic, partition=record.partition, offset=record.offset, attempt=number)
            is_deferred = self._function.uses_retry_topic
            if not is_deferred:
                partition.fail(record, attempt, is_excused=decision.is_excused)
                self._committer.add(partition, 0, records=0)
            wait_s = round(decision.at_s - now_s, 3)
            is_counted = not decision.is_excused
            is_new = self._note_failures([item], error, wait_s, is_counted=is_counted, is_deferred=is_deferred)
            log_at_level = log.warning if is_new or self._is_reminder_due(decision.at_s, now_s) else log.debug
            if is_deferred:
                self._defer(item, decision, wait_s, error)
            log_at_level(
                "an attempt failed; it will be repeated"
                + (", and does not count in an outage" if decision.is_excused else ""),
                action="retry",
                attempts_max=int(self._function.retry.attempts_max),
                wait_s=wait_s,
                next_at=datetime.datetime.fromtimestamp(self._process.clock.now() + wait_s, datetime.UTC).isoformat(
                    timespec="seconds"
                ),
                reason=retry.describe(error),
                where=tracebacks.locate_user_code(error),
            )
            return None if is_deferred else decision
        assert isinstance(decision, retry.SendToDeadLetters)
        self._send_to_dead_letters(item, attempt, error, decision.reason)
        return None

    def _is_reminder_due(self, next_s: float, now_s: float) -> bool:
        """Returns whether to log an error that a record has had before. That is done only if a long wait follows."""
        if next_s - now_s < LONG_WAIT_S or now_s < self._quiet_until_s:
            return False
        self._quiet_until_s = now_s + LONG_WAIT_S
        return True

    def _defer(self, item: queues.QueuedRecord, decision: retry.RetryAt, wait_s: float, error: BaseException) -> None:
        """Stores a failed record in a timer, which publishes it to the retry topic after `wait_s`.

        A record that is too large for a timer goes to the dead-letter topic instead.
        """
        record = item.record
        original = self._get_original(record)
        now_ms = clocks.now_ms(self._process.clock)
        retried = self._unwrap_retry(record)._replace(attempt=decision.attempt)
        partitions = self._outputs.get_partition_count(self._function.retry_topic)
        excused = self._count_excused(item) + decision.is_excused
        timer = retry.create_retry_timer(
            self._function, retried, now_ms=now_ms, wait_s=wait_s, partitions=partitions, excused=excused
        )
        rows = timers.to_writes(record.partition, {retry.format_timer_name(original): timer})
        row_bytes = validation.find_oversized_row_bytes(rows[timers.TABLE, record.partition], ROW_BYTES_MAX)
        if row_bytes is not None:
            reason = f"too large to store for a retry ({row_bytes} bytes, limit {ROW_BYTES_MAX})"
            self._send_to_dead_letters(item, decision.attempt - 1, error, f"{reason}: {retry.describe(error)}")
            return
        self.failures.defer(item, original)
        self._add_unhandled(item, Results((), rows, compute_record_bytes(timer.record())))

    def _get_original(self, record: Record) -> Record:
        """Returns the original record that a record of the retry topic contains. Returns other records unchanged."""
        return retry.parse_retry_record(record).record if record.topic == self._retry_topic else record

    def _unwrap_retry(self, record: Record) -> retry.RetriedRecord:
        """Returns the original record, the attempt number and the redrive count of a record from the retry topic.

        A record from any other topic is returned unchanged, with attempt number 1.
        """
        return retry.parse_retry_record(record) if record.topic == self._retry_topic else retry.RetriedRecord(record, 1)

    def _is_row(self, record: Record) -> bool:
        """Whether `record` is the change of a row, of which none may be missing."""
        function = self._function
        original = self._get_original(record)
        declarations = [cls.__event__ for cls in function.row_classes]
        if original.topic == function.by_key_topic:
            return any(declared.type.encode() == get_copied_type(original) for declared in declarations)
        return any(function.topic_patterns or declared.topic == original.topic for declared in declarations)

    def _dead_letter_exhausted(self, item: queues.QueuedRecord, attempt: int) -> None:
        """Sends a record to the dead-letter topic without calling the handler, because it has no attempts left."""
        record = item.record
        partition = item.partition
        attempts_max = self._function.retry.attempts_max
        ends = self._journal.container_ends[partition.tp].get(record.offset, ()) if self._journal else ()
        error: Exception
        if len(ends) >= retry.count_container_ends_max(self._function):
            attempt = max(ends)
            reason = f"{len(ends)} attempts ended the container"
            error = retry.ProcessDiedError(f"the container ended during {len(ends)} attempts; check its memory limit")
        elif record.offset in partition.suspects:
            reason = f"attempt {attempt} of {attempts_max} ended the process"
            error = retry.ProcessDiedError(f"the process ended during attempt {attempt}")
        else:
            reason = f"attempt {attempt} failed earlier, and attempts_max={attempts_max}"
            error = errors.TemporaryError(reason)
        self._counters.failures += 1
        self._send_to_dead_letters(item, attempt, error, reason)

    def _check_may_continue(self, record: Record, error: BaseException, reason: str) -> None:
        """Raises DeclarationError if the function must stop at a failed record, instead of storing a dead letter."""
        function = self._function
        self._run.complete()  # so that the counters have its handled records
        if self._is_row(record):
            cause = (
                "The record is the change of a row, and a table of rows must miss no change. Fix the cause and start the "
                f"function again. To lose this change instead: sixfold --app APP rewind {function.name} --topic "
                f"{record.topic} --partition {record.partition} --to {record.offset + 1}"
                + (" --tables keep" if function.tables else "")
            )
        elif isinstance(error, outcomes.RecordKeyError) and self._bad_keys.add(self._counters.handled):
            cause = (
                f"{outcomes.BAD_KEYS_MAX} records in a row had a missing or wrong key, and the earlier ones are dead "
                "letters. If the code is right and only these records are wrong, start the function again"
            )
        else:
            return
        original = self._get_original(record)
        stop_error = errors.DeclarationError(
            f"{function.name} stops at {original.topic}:{original.partition}:{original.offset}: {reason}. {cause}"
        )
        self._counters.halted = retry.describe(stop_error)
        raise stop_error from error

    def _send_to_dead_letters(self, item: queues.QueuedRecord, attempt: int, error: BaseException, reason: str) -> None:
        original, _, redrives = self._unwrap_retry(item.record)
        self._check_may_continue(item.record, error, reason)
        positions = dead_letters.get_positions(item.record) if redrives else self.encode_positions(item.partition)
        outputs = [
            dead_letters.to_dead_letter(
                self._function, original, attempt, error, redrives, settings=self._settings, positions=positions
            )
        ]
        responder = self._function.target if isinstance(self._function, KeyByFunction) else self._function
        if responder.replies:
            reply = request_reply.build_failure_reply(original, self._function.name, error, self._process.clock)
            outputs += [reply] if reply is not None else []
        location = tracebacks.locate_user_code(error)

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

        size_bytes = sum(map(compute_record_bytes, outputs))
        self._add_unhandled(item, Results(outputs, {}, size_bytes, on_stored))
