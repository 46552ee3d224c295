"""Handlers that take batches: decides which records complete, are retried or are dead-lettered.

Before the call, records that cannot be decoded or are too old go to the dead-letter topic one by one, and filtered
records complete. If the whole batch fails, it is retried with the same records. If only some records fail, the others
complete. The failed ones are retried, together with those that must stay in order behind them.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections.abc import Sequence
from typing import cast

from sixfold import encryption, errors
from sixfold.bus.base import BusError, NewRecord, Record, State
from sixfold.context import BatchContext
from sixfold.schema_registry import resolver
from sixfold.state.deduplication import digest_of
from sixfold.telemetry import tracing
from sixfold.telemetry.skipped_records import SkipReason
from sixfold.worker import executor, queues, retry
from sixfold.worker.partition import Partition
from sixfold.worker.processor import Processor, encrypt_outputs
from sixfold_events import DecodeError, Event
from sixfold_events.type_registry import UnknownSchemaError


class BatchProcessor(Processor):
    """Calls a handler with batches of records."""

    async def slice(self, runner: executor.WorkerSlot, lane: queues.RecordQueue, *, alone: bool = False) -> None:
        """Takes one batch of records from the queue `lane`, calls the handler, and completes or retries the records."""
        count, attempt = self._next_chunk(lane, alone=alone)
        items = self._begun(self._lanes.take(lane, count), attempt)
        now = self._process.clock.monotonic()
        if not items:
            return
        if attempt > self._function.retry.attempts_max:
            for item in items:
                self._park_untried(item, attempt - 1)
            return
        if (held := self._held_until(now)) is not None:
            self._again(lane, items, [(len(items), attempt)], held)
            return
        items, found = self._readable(lane, items, await self._found(items), attempt, now)
        taken, events = await self._decoded(items, found, attempt, now) if items else ((), ())
        if not taken:
            self._uncalled()
            return
        shown, attempts = taken, [attempt] * len(taken)
        if self._retry_topic is not None and any(record.topic == self._retry_topic for record, _ in taken):
            shown = [(self._original(record), partition) for record, partition in taken]
            attempts = [self._number(record, attempt) for record, _ in taken]
        ctx = BatchContext(self._function, shown, self._process, attempts)
        error = await self._call(runner, events, taken, ctx, attempt, now)
        now, began = self._process.clock.monotonic(), now
        self._counters.observe(now - began)
        self._counters.observe_batch(len(events))
        self._told(error or next(iter(ctx.failures.values()), None), now)
        if error is None:
            await self._complete_batch(lane, taken, ctx, attempt, now)
        else:
            self._fail_batch(lane, taken, attempt, error, now)

    def _next_chunk(self, lane: queues.RecordQueue, *, alone: bool) -> tuple[int, int]:
        """Returns the number of records in the next batch from the queue `lane`, and the batch's attempt number.

        Records that failed together before a restart are retried together. `alone` is true if one of these records may
        have crashed the process. In that case, if the function has the batch option `bisect`, each batch has one
        record.
        """
        assert self._function.batch is not None
        count, attempt = lane.chunks.popleft() if lane.chunks else (self._function.batch.size, 1)
        record, partition = lane.items[0]
        if attempt > 1 or not partition.attempts:
            return count, attempt
        failed = partition.attempts.get(record.offset, 0)
        if alone and self._function.batch.bisect:
            return 1, failed + 1
        first = itertools.islice(lane.items, count)
        alike = itertools.takewhile(lambda item: item[1].attempts.get(item[0].offset, 0) == failed, first)
        return sum(1 for _ in alike), failed + 1

    def _begun(self, items: list[queues.Item], attempt: int) -> list[queues.Item]:
        """Returns the `items` that this worker may still handle, and marks them as started.

        While the worker stops or gives up a partition, it may handle a record only if it has already started a later
        record of that partition.
        """
        stopped, begun = self.stopped(), []
        for item in items:
            record, partition = item
            if (stopped or not partition.accepting) and not partition.fills_gap(record, attempt):
                self._quiet()
                continue
            if record.offset > partition.highest:
                partition.highest = record.offset
            begun.append(item)
        return begun

    async def _found(self, items: Sequence[queues.Item]) -> list[Event | Exception | SkipReason]:
        """Decodes the records in `items`. Returns for each one its event, the reason to skip it, or the error.

        A TemporaryError means that the record may be decodable later.
        """
        found: list[Event | Exception | SkipReason] = []
        decode, returning = self._decode, self._retry_topic is not None
        for record, partition in items:
            original = self._original(record) if returning else record
            try:
                if partition.seen is not None and not partition.seen.loaded:
                    await partition.seen.load()
                found.append(decode(original))
            except UnknownSchemaError:
                try:
                    found.append(await resolver.decoded(self._process, functools.partial(decode, original)))
                except Exception as error:
                    found.append(_classified(error))
            except Exception as error:
                found.append(_classified(error))
        return [await self._opened(event) for event in found] if self._opens else found

    async def _opened(self, event: Event | Exception | SkipReason) -> Event | Exception | SkipReason:
        """`event` with decrypted fields, or the error if they cannot be decrypted."""
        if not isinstance(event, Event):
            return event
        try:
            return await encryption.decrypt(self._process, self._function, event)
        except (encryption.FieldUnreadableError, encryption.KeyServiceUnavailableError) as error:
            return error

    def _readable(
        self,
        lane: queues.RecordQueue,
        items: list[queues.Item],
        found: list[Event | Exception | SkipReason],
        attempt: int,
        now_s: float,
    ) -> tuple[list[queues.Item], list[Event | Exception | SkipReason]]:
        """Returns those records of the batch `items` that can be handled now, and their decoded events.

        Records that cannot be decoded yet go back to the queue `lane`, together with the later records that must stay
        behind them. The queue pauses before the next attempt only if nothing else is left to handle.
        """
        if not any(isinstance(event, errors.TemporaryError) for event in found):
            return items, found
        blocked: set[object] = set()
        left: list[queues.Item] = []
        readable: list[int] = []
        wait_s = 0.0
        for index, (record, partition) in enumerate(items):
            event, scope = found[index], self._scope(index, record, partition)
            if isinstance(event, errors.TemporaryError) and scope not in blocked and not self._is_expired(record):
                wait_s = max(wait_s, self._wait_to_read_s(record, event))
                blocked.add(scope)
            if scope in blocked:
                left.append(items[index])
            else:
                readable.append(index)
        if not left:
            return items, found
        if readable and self._function.ordering != "none":
            self._lanes.put_back(lane, left)
        else:
            lane = self._postpone(lane, left, now_s + wait_s)
        if attempt > 1 or lane.chunks:  # otherwise they join the next batch, so that later records are not blocked
            lane.chunks.appendleft((len(left), attempt))
        return [items[index] for index in readable], [found[index] for index in readable]

    async def _decoded(
        self, items: Sequence[queues.Item], found: Sequence[Event | Exception | SkipReason], attempt: int, now_s: float
    ) -> tuple[Sequence[queues.Item], Sequence[Event]]:
        """Returns the records in `items` that must be passed to the handler, and their events.

        `found` has the result of decoding each record. Skipped records are marked as done at once. Records that cannot
        be decoded or are too old count as failed.
        """
        ageing = self._function.retry.age_max_s is not None
        if (
            not ageing
            and items[0][1].seen is None
            and not any(isinstance(event, (SkipReason, Exception)) for event in found)
        ):
            return items, cast("Sequence[Event]", found)
        taken: list[queues.Item] = []
        events: list[Event] = []
        digests: set[int] = set()
        for item, event in zip(items, found, strict=True):
            record, partition = item
            try:
                self._fresh(record)
                if isinstance(event, Exception):
                    raise event
                if not isinstance(event, SkipReason) and partition.seen is not None:
                    digest = digest_of(self._original(record))
                    if digest in digests or await self._known(partition, digest):
                        event = SkipReason.DUPLICATE
                    elif digest is not None:
                        digests.add(digest)
            except Exception as error:
                self._failed(item, self._number(record, attempt), error, now_s)
                continue
            if isinstance(event, SkipReason):
                self._skipped(event, self._original(record))
                self._done(partition, record, 0)
                continue
            taken.append(item)
            events.append(event)
        return taken, events

    async def _call(
        self,
        runner: executor.WorkerSlot,
        events: Sequence[Event],
        items: Sequence[queues.Item],
        ctx: BatchContext,
        attempt: int,
        now_s: float,
    ) -> BaseException | None:
        """Calls the handler with a batch of events. Returns the exception that the handler raised, or None."""
        partitions: list[Partition] = list(dict.fromkeys(partition for _, partition in items))
        for partition in partitions:
            partition.running += 1
        runner.partitions = partitions
        error: BaseException | None = None
        try:
            if self._function.cpu_bound:
                await self._caller.prepare(runner)
                now_s = self._process.clock.monotonic()
            if self._function.prepare is not None:
                await self._function.prepare(ctx)
                now_s = self._process.clock.monotonic()
            runner.started_s = now_s
            if self._journal is not None:
                held = [(record, partition.journal_number) for record, partition in items]
                self._journal.begin(runner.number, held, attempt)
            call = self._caller.inline or self._caller.bound(runner)
            if self._process.tracing is not None:
                system = tracing.system_of(self._process.bus_url)
                call = self._process.tracing.batch(call, self._function.name, system, ctx.records)
            await call(events, ctx)
        except asyncio.CancelledError as cancelled:
            if runner.cancelled:
                raise
            error = cancelled
        except Exception as raised:
            error = raised
        except SystemExit as ended:
            error = retry.exited(ended)
        runner.started_s = None
        if runner.interrupt is not None:
            error = await self._interrupted(runner, error, ctx[0])
        runner.partitions = ()
        for partition in partitions:
            partition.running -= 1
            if not partition.accepting:
                self._quiet()
        return error

    async def _complete_batch(
        self, lane: queues.RecordQueue, items: Sequence[queues.Item], ctx: BatchContext, attempt: int, now_s: float
    ) -> None:
        """Completes the records of a batch after the handler has returned.

        A record is retried or dead-lettered if the handler marked it with `ctx.fail`, or if its results are too large.
        """
        if not ctx.used and items[0][1].seen is None:
            self._done_all(items)
            return
        blocked: set[object] = set()
        again: list[queues.Item] = []
        due_s, has_dropped_rows = now_s, False
        for index, item in enumerate(items):
            record, partition = item
            scope = self._scope(index, record, partition)
            if scope in blocked:
                again.append(item)
                continue
            error = ctx.failures.get(index)
            if error is None and has_dropped_rows:
                # This record saw the rows of a dead letter: with tables, a batch has one partition number.
                self._again(lane, items[index:], [(len(items) - index, attempt)], now_s)
                return
            size = 0
            outputs: Sequence[NewRecord] = ()
            rows: State = {}
            if error is None:
                try:
                    if self._seals:
                        await encrypt_outputs(ctx[index])
                    outputs, rows = ctx.made(index)
                    if rows:
                        await self._outputs.places.admit(self._original(record), rows)
                    if outputs or rows:
                        size = self._outputs.measure(self._function, outputs, rows)
                except Exception as raised:
                    error = raised
            if error is None:
                if size:
                    partition.add_output(outputs, rows, size)
                    self._counters.emitted += len(outputs)
                    if ctx[index].late:
                        self._skipped(SkipReason.LATE, self._original(record))
                if partition.seen is not None:
                    self._handled(partition, digest_of(self._original(record)))
                self._done(partition, record, size)
            elif (waiting := self._failed(item, ctx.attempts[index], error, now_s)) is not None:
                blocked.add(scope)
                again.append(item)
                due_s = max(due_s, waiting.at_s)
            else:
                has_dropped_rows = has_dropped_rows or ctx[index].wrote_rows
        if again:
            self._again(lane, again, [(len(again), attempt + 1)], due_s)

    def _number(self, record: Record, attempt: int) -> int:
        """Returns the attempt number of `record` in the `attempt`-th try of its batch.

        It includes the attempts that the record had before it came back through the retry topic.
        """
        return attempt + self._returned(record).attempt - 1

    def _scope(self, index: int, record: Record, partition: Partition) -> object:
        """Returns a value that is equal for all records of a batch that must be handled in order with `record`.

        Depending on the function's ordering, this is the partition, the partition and key, or only the record's
        `index`. With tables, it is the state that all partitions with the same number share.
        """
        if self._function.ordering == "partition":
            return partition.state if self._function.tables else partition
        if self._function.ordering == "key" and record.key is not None:
            return partition, record.key
        return index

    def _fail_batch(
        self, lane: queues.RecordQueue, items: Sequence[queues.Item], attempt: int, error: BaseException, now_s: float
    ) -> None:
        """Handles an exception of the handler: retries the batch or its halves, or dead-letters all its records."""
        assert self._function.batch is not None
        bisect = self._function.batch.bisect and len(items) > 1
        verdict = retry.decide_after_attempt(self._function.retry, attempt, error, now_s, self._rng, bisect=bisect)
        if isinstance(verdict, retry.SplitBatch):
            self._counters.failures += 1
            self._log.warning(
                "a batch failed; its halves will be retried separately",
                action="bisect",
                records=len(items),
                attempt=attempt,
                why=retry.describe(error),
            )
            half = len(items) // 2
            self._again(lane, items, [(half, attempt), (len(items) - half, attempt)], verdict.at_s)
            return
        if self._function.uses_retry_topic and not isinstance(verdict, retry.Drop | retry.StopFunction):
            for item in items:  # each record has its own attempt count
                self._failed(item, self._number(item[0], attempt), error, now_s)
            return
        if isinstance(verdict, retry.SendToDeadLetters):
            self._counters.failures += 1
            for item in items:
                self._park(item, attempt, error, verdict.reason)
            return
        if (waiting := self._carry_out(verdict, items[0], attempt, error, now_s)) is not None:
            for record, partition in items:
                partition.fail(record, attempt)
            self._again(lane, items, [(len(items), waiting.attempt)], waiting.at_s)

    def _again(
        self, lane: queues.RecordQueue, items: Sequence[queues.Item], chunks: Sequence[tuple[int, int]], at_s: float
    ) -> None:
        waiting = self._postpone(lane, items, at_s)
        waiting.chunks.extendleft(reversed(chunks))


def _classified(error: Exception) -> Exception:
    """Returns an error of decoding as one of the classes that tell whether its record waits or fails for good.

    An error of the bus becomes a TemporaryError, and any other unexpected error a DecodeError.
    """
    if isinstance(error, errors.TemporaryError) or retry.rule_of(error) is not retry.Rule.RETRY:
        return error
    classified = (errors.TemporaryError if isinstance(error, BusError) else DecodeError)(retry.describe(error))
    classified.__cause__ = error
    return classified
