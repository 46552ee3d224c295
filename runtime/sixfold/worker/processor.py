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
from sixfold.state.deduplication import digest_of
from sixfold.state.journal import RUN, SLOT_BYTES, Journal
from sixfold.telemetry import tracing
from sixfold.telemetry.metrics import Counters
from sixfold.telemetry.skipped_records import SkipReason
from sixfold.worker import dead_letters, decoder, executor, queues, retry
from sixfold.worker.committer import Committer
from sixfold.worker.executor import HandlerExecutor, WorkerSlot
from sixfold.worker.partition import OutputValidator, Partition, counted_bytes
from sixfold.worker.retry import Circuit, State
from sixfold.worker.settings import WorkerSettings
from sixfold_events import Event
from sixfold_events.type_registry import UnknownSchemaError

HALF_OPEN_WAIT_S = 0.1
"""Interval between checks whether the trial call of a half-open circuit breaker has ended."""

TELL_AGAIN_S = 300.0
"""Interval between log messages with the same reason why records cannot be decoded yet."""
TOLD_MAX = 100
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
        settler: Committer,
        counters: Counters,
        limits: WorkerSettings,
        rng: random.Random,
        caller: HandlerExecutor,
        returning: bool,
        quiet: Callable[[], None],
        all_lanes: queues.QueueSet,
        postpone: Callable[[queues.RecordQueue, Sequence[queues.Item], float], queues.RecordQueue],
        journal: Journal | None = None,
    ) -> None:
        """Creates the object that passes records to the handler of `function`.

        `returning` tells whether the worker also reads the function's retry topic. `quiet` is called when the last
        running handler of a partition may have ended, while that partition is being released. `postpone` delays items
        of a queue until a given time, and returns the queue in which they wait.
        """
        self._function = function
        self._process = process
        self._outputs = outputs
        self._settler = settler
        self._counters = counters
        self._limits = limits
        self._rng = rng
        self._caller = caller
        self.stopped: Callable[[], bool] = lambda: False
        """Whether no new record may be begun."""
        self._quiet = quiet
        self._lanes = all_lanes
        self._postpone = postpone
        self._journal = journal
        self._retry_topic = function.retry_topic if returning else None
        intake = (
            decoder.RawDecoder(function) if function.raw_topics else decoder.EventDecoder(function, process.registry)
        )
        self._decode = outputs.places.checked(intake.event)
        self._opens = not function.raw_topics and encryption.sealed_types(function.on)
        """Whether its input events may have encrypted fields."""
        self._seals = encryption.is_sealing(function)
        self._circuit = None if function.breaker is None else Circuit(function.breaker)
        self._log = structlog.get_logger().bind(function=function.name)
        self._told_s: dict[str, float] = {}
        """By reason why records cannot be decoded yet: when it is logged next."""
        self._quiet_until_s = float("-inf")
        """Until then, only first attempts that failed are logged."""

    @property
    def breaker(self) -> str:
        """State of the circuit breaker; empty if there is none."""
        return "" if self._circuit is None else self._circuit.state.value

    @abc.abstractmethod
    async def slice(self, runner: WorkerSlot, lane: queues.RecordQueue, *, alone: bool = False) -> None:
        """Handles records of the queue `lane` until it is empty, a record must wait, or it is another queue's turn.

        If an earlier process died while handling a record, that record is handled only when `alone` is True. A caller
        that sets `alone` must make sure that no other handler of the function runs.
        """

    def _held_until(self, now_s: float) -> float | None:
        """When the circuit breaker allows the next call; None if it allows one now."""
        if self._circuit is None or self._circuit.may_call(now_s):
            return None
        return max(self._circuit.until_s, now_s + HALF_OPEN_WAIT_S)

    def _fresh(self, record: Record) -> None:
        """Raises ExpiredError if the record is older than the function's retry setting `age_max_s` allows."""
        if self._is_expired(record):
            age_s, age_max_s = self._age_s(record), self._function.retry.age_max_s
            raise ExpiredError(f"the record is {age_s:.1f} s old, more than age_max_s={age_max_s:g}")

    def _is_expired(self, record: Record) -> bool:
        age_max_s = self._function.retry.age_max_s
        return age_max_s is not None and self._age_s(record) > age_max_s

    def _age_s(self, record: Record) -> float:
        returned = self._returned(record)
        # The age of a redriven record starts at its redrive, which was requested in spite of its age.
        since_ms = record.timestamp_ms if returned.redrives else returned.record.timestamp_ms
        return (clocks.now_ms(self._process.clock) - since_ms) / 1000

    def _uncalled(self) -> None:
        """Tells the circuit breaker that a handler call which the breaker had allowed did not take place."""
        if self._circuit is not None:
            self._circuit.unused()

    def _wait_to_read_s(self, record: Record, error: errors.TemporaryError) -> float:
        """Logs, from time to time, why `record` cannot be decoded yet. Returns how long to wait."""
        now_s, why = self._process.clock.monotonic(), retry.describe(error)
        if now_s >= self._told_s.get(why, now_s):
            if len(self._told_s) >= TOLD_MAX:
                self._told_s.clear()
            self._told_s[why] = now_s + TELL_AGAIN_S
            original = self._original(record)
            self._log.warning(
                "a record cannot be decoded yet; will be retried",
                action="read.waiting",
                topic=original.topic,
                partition=original.partition,
                offset=original.offset,
                why=why,
            )
        return retry.backoff_s(self._function.retry, 1, self._rng) if error.delay_s is None else error.delay_s

    async def _known(self, partition: Partition, digest: int | None) -> bool:
        """Whether an event with this digest was handled before. Only for delivery "effectively-once"."""
        seen = partition.seen
        if seen is None or digest is None:
            return False
        if not seen.loaded:
            await seen.load()
        return seen.has(digest, clocks.now_ms(self._process.clock))

    def _told(self, error: BaseException | None, now_s: float) -> None:
        """Reports the result of a call to the circuit breaker."""
        if self._circuit is not None and self._circuit.ended(error, now_s):
            state, until_s = self._circuit.state, self._circuit.until_s
            self._counters.breaker_openings += state is State.OPEN
            self._log.warning(
                "circuit breaker changed its state",
                action="breaker",
                state=state.value,
                pause_s=round(max(0.0, until_s - now_s), 3),
                why=retry.describe(error) if error else "a call succeeded",
            )

    async def _interrupted(
        self, runner: WorkerSlot, error: BaseException | None, first: Context | None
    ) -> BaseException | None:
        """Returns an error that says why the worker cancelled a handler call.

        Returns None if the handler finished normally despite the cancellation.
        """
        reason = runner.take_interrupt()
        if error is not None and first is not None and isinstance(reason, retry.AttemptTimeoutError):
            await self._caller.outlast(runner, first)
        elif error is not None:
            self._caller.abandon(runner)
        return None if error is None else reason

    def _skipped(self, reason: SkipReason, record: Record) -> None:
        self._counters.skips.add(reason, record.topic, record.partition, record.offset)

    def _handled(self, partition: Partition, digest: int | None) -> None:
        """Stores the `digest` of a handled event, so that the delivery mode "effectively-once" skips duplicates.

        Call this method after adding the event's results to the next commit.
        """
        if digest is not None and partition.seen is not None:
            partition.seen.add(digest, clocks.now_ms(self._process.clock))

    def _done(self, partition: Partition, record: Record, size_bytes: int) -> None:
        self._counters.records += 1
        partition.complete(record)
        self._settler.add(partition, size_bytes)

    def _done_all(self, items: Sequence[queues.Item]) -> None:
        """Marks `items` as finished without results."""
        self._counters.records += len(items)
        for record, partition in items:
            partition.complete(record)
        for partition in dict.fromkeys(partition for _, partition in items):
            self._settler.add(partition, 0, records=0)
        self._settler.count(len(items))

    def _failed(self, item: queues.Item, attempt: int, error: BaseException, now_s: float) -> retry.RetryAt | None:
        """Decides what to do after a failed attempt, and does it.

        Returns the time of the next attempt if the record's queue must wait for it. Raises `error` if the function must
        stop.
        """
        age_s = self._age_s(item[0])
        verdict = retry.decide_after_attempt(self._function.retry, attempt, error, now_s, self._rng, age_s=age_s)
        return self._carry_out(verdict, item, attempt, error, now_s)

    def _carry_out(
        self, verdict: retry.Decision, item: queues.Item, attempt: int, error: BaseException, now_s: float
    ) -> retry.RetryAt | None:
        record, partition = item
        if isinstance(verdict, retry.Drop):
            return None  # the partition is being released or was revoked
        self._counters.failures += 1
        if isinstance(verdict, retry.StopFunction):
            self._counters.halted = verdict.reason
            raise error
        if isinstance(verdict, retry.RetryAt):
            log = self._log.bind(topic=record.topic, partition=record.partition, offset=record.offset, attempt=attempt)
            say = log.warning if self._is_logged(attempt, verdict.at_s, now_s) else log.debug
            if not self._function.uses_retry_topic:
                partition.fail(record, attempt)
                self._settler.add(partition, 0, records=0)
            wait_s = round(verdict.at_s - now_s, 3)
            if self._function.uses_retry_topic:
                self._defer(item, verdict.attempt, wait_s, error)
            say(
                "an attempt failed; it will be repeated",
                action="retry",
                attempts_max=self._function.retry.attempts_max,
                wait_s=wait_s,
                next_at=datetime.datetime.fromtimestamp(self._process.clock.now() + wait_s, datetime.UTC).isoformat(
                    timespec="seconds"
                ),
                why=retry.describe(error),
                where=errors.user_code_location(error),
            )
            return None if self._function.uses_retry_topic else verdict
        assert isinstance(verdict, retry.SendToDeadLetters)
        self._park(item, attempt, error, verdict.reason)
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

    def _defer(self, item: queues.Item, attempt: int, wait_s: float, error: BaseException) -> None:
        """Stores a failed record in a timer, which publishes it to the retry topic after `wait_s`.

        A record that is too large for a timer goes to the dead-letter topic instead.
        """
        record, partition = item
        original = self._original(record)
        due_ms = clocks.now_ms(self._process.clock) + round(wait_s * 1000)
        returned = self._returned(record)._replace(attempt=attempt)
        partitions = self._outputs.partitions_of(self._function.retry_topic)
        timer = retry.timer_of(self._function, returned, due_ms=due_ms, partitions=partitions)
        rows = timers.state(record.partition, {retry.name_of(original): timer})
        row_bytes = validation.above(rows[timers.TABLE, record.partition], ROW_BYTES_MAX)
        if row_bytes is not None:
            why = f"too large to store for a retry ({row_bytes} bytes, limit {ROW_BYTES_MAX})"
            self._park(item, attempt - 1, error, f"{why}: {retry.describe(error)}")
            return
        size = counted_bytes(timer.record())
        partition.add_output((), rows, size)
        self._done(partition, record, size)

    def _original(self, record: Record) -> Record:
        """Returns the original record that a record of the retry topic contains. Returns other records unchanged."""
        return retry.read(record).record if record.topic == self._retry_topic else record

    def _returned(self, record: Record) -> retry.RetriedRecord:
        """Returns the original record, the attempt number and the redrive count of a record from the retry topic.

        A record from any other topic is returned unchanged, with attempt number 1.
        """
        return retry.read(record) if record.topic == self._retry_topic else retry.RetriedRecord(record, 1)

    def _park_untried(self, item: queues.Item, attempt: int) -> None:
        """Sends a record to the dead-letter topic without calling the handler, because it has no attempts left."""
        record, partition = item
        allowed = self._function.retry.attempts_max
        if record.offset in partition.suspects:
            reason = f"attempt {attempt} of {allowed} ended the process"
            error: Exception = retry.ProcessDiedError(f"the process ended during attempt {attempt}")
        else:
            reason = f"attempt {attempt} failed earlier, and attempts_max={allowed}"
            error = errors.TemporaryError(reason)
        self._counters.failures += 1
        self._park(item, attempt, error, reason)

    def _park(self, item: queues.Item, attempt: int, error: BaseException, reason: str) -> None:
        record, partition = item
        original, _, redrives = self._returned(record)
        made = [dead_letters.to_dead_letter(self._function, original, attempt, error, redrives)]
        if self._function.replies:
            reply = request_reply.failure(original, self._function.name, error, self._process.clock)
            made += [reply] if reply is not None else []
        where = errors.user_code_location(error)

        def stored() -> None:
            self._counters.dead_letters += 1
            self._log.error(
                "record sent to dead-letter topic",
                action="park",
                topic=original.topic,
                partition=original.partition,
                offset=original.offset,
                attempt=attempt,
                dead_letters=self._function.dead_letter_topic,
                why=reason,
                where=where,
            )

        size = sum(map(counted_bytes, made))
        partition.add_output(made, {}, size, stored)
        self._done(partition, record, size)


async def encrypt_outputs(ctx: Context) -> None:
    """Encrypts fields of the events that a handler emitted."""
    await ctx.encrypt_outputs((await ctx.process.resources.get(encryption.open_encryptor)).encrypt)


# Handlers that take one event at a time.


class RecordProcessor(Processor):
    """Calls a handler with one record at a time."""

    async def slice(self, runner: executor.WorkerSlot, lane: queues.RecordQueue, *, alone: bool = False) -> None:
        # The hot path: attributes are looked up once, not per record.
        function, process, decode, inline = self._function, self._process, self._decode, self._caller.inline
        monotonic, observe, items = process.clock.monotonic, self._counters.observe, lane.items
        opens, seals = self._opens, self._seals
        retry_topic, answers, cpu_bound = self._retry_topic, function.replies, function.cpu_bound
        if process.tracing is not None:
            inline = self._traced(process.tracing, inline or functools.partial(self._caller.plain, runner))
        circuit, ageing, attempts_max = self._circuit, function.retry.age_max_s is not None, function.retry.attempts_max
        counters, settler, new_context = self._counters, self._settler, context.Context
        now = monotonic()
        until, left, stopped = now + self._limits.slice_s, 1 if alone else self._limits.slice_records, self.stopped
        memory, at = b"" if self._journal is None else self._journal.memory, runner.number * SLOT_BYTES
        while items and left and now < until:
            item = record, partition = items.popleft()
            attempt = 1
            if partition.attempts and (failed := partition.attempts.get(record.offset)):
                if record.offset in partition.suspects and not alone:
                    items.appendleft(item)
                    return
                attempt = failed + 1
            if (not partition.accepting or stopped()) and not partition.fills_gap(record, attempt):
                self._quiet()
                continue
            if circuit is not None and (held := self._held_until(now)) is not None:
                if self._postpone(lane, [item], held) is lane:
                    return
                continue
            left -= 1
            if attempt > attempts_max:
                self._uncalled()
                self._park_untried(item, attempt - 1)
                continue
            if record.offset > partition.highest:
                partition.highest = record.offset
            original = record
            if retry_topic is not None and record.topic == retry_topic:
                original, due, _ = retry.read(record)
                attempt = max(attempt, due)
            ctx = new_context(function, original, process, partition.tables, attempt)
            if original is not record:
                ctx.number = partition.tp.partition
            outputs: Sequence[NewRecord] = ()
            rows: base.State = {}
            size = 0
            error: BaseException | None = None
            skip: SkipReason | None = None
            digest = None if partition.seen is None else digest_of(original)
            runner.partitions = partition.alone
            partition.running += 1
            try:
                if ageing:
                    self._fresh(record)
                try:
                    event = decode(original)
                except UnknownSchemaError:
                    event = await resolver.decoded(process, functools.partial(decode, original))
                if type(event) is SkipReason:  # isinstance is slow for an Enum
                    skip = event
                elif digest is not None and await self._known(partition, digest):
                    skip = SkipReason.DUPLICATE
                else:
                    if opens and isinstance(event, Event):
                        event = await encryption.decrypt(process, function, event)
                    if cpu_bound:
                        await self._caller.prepare(runner)
                        now = monotonic()
                    runner.started_s = now
                    if memory:
                        RUN.pack_into(memory, at, record.offset, 1, partition.journal_number, attempt)
                    result = await (inline(event, ctx) if inline else self._caller.plain(runner, event, ctx))
                    if answers and isinstance(result, Event):
                        ctx.reply(result)
                    if ctx.used:
                        if seals:
                            await encrypt_outputs(ctx)
                        outputs, rows = ctx.outputs(), ctx.writes()
                    if rows:
                        await self._outputs.places.admit(original, rows)
                    if outputs or rows:
                        size = self._outputs.measure(function, outputs, rows)
            except asyncio.CancelledError as cancelled:
                if runner.cancelled:
                    raise
                error = cancelled
            except Exception as raised:
                error = raised
            except SystemExit as ended:
                error = retry.exited(ended)
            called, runner.started_s = runner.started_s is not None, None
            last, now = now, monotonic()
            if called:
                observe(now - last)
            elif skip is not None:
                self._skipped(skip, original)
            if runner.interrupt is not None:
                error = await self._interrupted(runner, error, ctx)
            runner.partitions = ()
            partition.running -= 1
            if not partition.accepting:
                self._quiet()
            if circuit is not None:
                if called:
                    self._told(error, now)
                else:
                    circuit.unused()
            if error is None:
                if size:
                    partition.add_output(outputs, rows, size)
                    counters.emitted += len(outputs)
                    if ctx.late:
                        self._skipped(SkipReason.LATE, original)
                if called and digest is not None:
                    self._handled(partition, digest)
                counters.records += 1  # inlines `_done`
                partition.complete(record)
                settler.add(partition, size)
                if size and settler.full:
                    return
            elif not called and isinstance(error, errors.TemporaryError):
                apart = self._lanes.isolate(lane, record.key)
                if self._postpone(apart, [item], now + self._wait_to_read_s(record, error)) is lane:
                    return
            elif (waiting := self._failed(item, attempt, error, now)) is not None and (
                self._postpone(lane, [item], waiting.at_s) is lane
            ):
                return

    def _traced(self, spans: tracing.Tracing, call: tracing.Handler) -> tracing.Handler:
        """Returns a handler that runs `call` in a new tracing span for each record. Emitted events join that trace."""
        group, system = self._function.name, tracing.system_of(self._process.bus_url)

        async def traced(event: Any, ctx: context.Context) -> Any:
            named = spans.processing(ctx.record, ctx.attributes, attempt=ctx.attempt, group=group, system=system)
            with named as traceparent:
                ctx.continue_trace(traceparent)
                return await call(event, ctx)

        return traced
