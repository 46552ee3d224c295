"""Handlers that take batches: decides which records complete, are retried or are dead-lettered.

Before the call, records that cannot be decoded or are too old go to the dead-letter topic one by one, and filtered
records complete. If the whole batch fails, it is retried with the same records, for each partition separately if `queues.py`
has pooled several. If only some records fail, the others complete.
The failed ones are retried, together with those that must stay in order behind them. Each record
has its own count of attempts, which only its failures increase. If a result could be a sum over records that complete
and records that do not, nothing completes: the failed records and the others are retried in separate calls.
"""

from __future__ import annotations

import functools
import itertools
import operator
from collections.abc import Mapping, Sequence
from typing import cast

from sixfold import encryption, errors
from sixfold.bus.base import BusError, Record
from sixfold.bus.header_columns import HeaderColumns
from sixfold.invocation import outputs, unawaited
from sixfold.invocation.context import BatchContext
from sixfold.invocation.effects import BatchEffects, Effects
from sixfold.outcomes import DELETION, RecordKeyError, Skip
from sixfold.state.copartitioning import UnconfirmedPartitionError
from sixfold.telemetry import tracing
from sixfold.worker.calls import executor, handler_call
from sixfold.worker.calls.rate_limiter import PermitCancelledError
from sixfold.worker.failures import retry
from sixfold.worker.ordering import queues
from sixfold.worker.partition import Partition
from sixfold.worker.processing import deletions
from sixfold.worker.processing.handled_run import NO_RESULTS, Results
from sixfold.worker.processing.processor import Processor, to_attempt_error
from sixfold_events import DecodeError, Event
from sixfold_events.records.type_registry import UnknownSchemaError

Decoded = Event | Exception | Skip | Results
"""A record's event, or else its outcome. A forwarded deletion has `Results`."""
_get_source = operator.attrgetter("record.topic", "record.partition")
NO_EVENTS = (Exception, Skip, Results)


class BatchProcessor(Processor):
    """Calls a handler with batches of records."""

    async def _process_queue(self, slot: executor.WorkerSlot, queue: queues.RecordQueue, *, exclusive: bool) -> None:
        """Takes one batch of records from `queue`, calls the handler, and completes or retries the records."""
        count = self._plan_next_chunk(queue, exclusive=exclusive)
        items, has_failed = self._mark_started(self._take(queue, count))
        now = self._monotonic()
        if not items:
            return
        if (open_until_s := self._get_breaker_open_until(now)) is not None:
            self._retry_later(queue, items, [len(items)], open_until_s)
            return
        items, decoded = self._postpone_undecodable(queue, items, await self._decode_batch(items), now)
        deliverable, events = self._select_deliverable(items, decoded, now) if items else ((), ())
        if not deliverable:
            self._cancel_breaker_call()
            return
        effects = self._create_effects(deliverable, tuple(events), has_failed=has_failed)
        error = await self._run_attempt(slot, events, deliverable, effects, now)
        now = self._monotonic()
        if isinstance(error, PermitCancelledError):
            self._cancel_breaker_call()
            self._retry_later(queue, deliverable, [len(deliverable)], now)
            return
        self._counters.observe_batch(len(events))
        self._record_breaker_result(error or next(iter(effects.failures.values()), None), now)
        if error is not None:
            self._fail_batch(queue, deliverable, effects.attempts, error, now)
        elif effects.is_empty() and deliverable[0].partition.deduplicator is None:
            for partition, own_items in itertools.groupby(deliverable, operator.attrgetter("partition")):
                self._run.add(partition, [item.record for item in own_items])
        else:
            await self._complete_batch(queue, deliverable, effects, now)

    def _take(self, queue: queues.RecordQueue, count: int) -> list[queues.QueuedRecord]:
        """Takes at most `count` records. A deletion is forwarded before the call, so it must not follow its key."""
        items = self._queues.take(queue, count)
        if self._deletions.is_needed and self._function.ordering != "none":
            keys = set()
            for index, item in enumerate(items):
                if not deletions.is_deletion(item.record):
                    keys.add(item.record.key)
                elif item.record.key in keys:
                    self._queues.put_back(queue, items[index:])
                    return items[:index]
        return items

    def _create_effects(
        self, items: Sequence[queues.QueuedRecord], events: Sequence[Event], *, has_failed: bool
    ) -> BatchEffects:
        """Returns empty effects for a batch. For records of the retry topic, they refer to the original records.

        `has_failed` tells whether one of the records has failed in its partition before.
        """
        records = [item.record for item in items]
        partitions = [item.partition for item in items]
        attempts = [1] * len(items)
        excused = []
        if has_failed or self._retry_topic is not None:
            attempts = [self._compute_attempt_number(item) for item in items]
        if max(attempts, default=1) > 1:
            excused = [self._count_excused(item) for item in items]
        if self._retry_topic is not None:
            records = [self._get_original(record) for record in records]

        ownerships = [partition.state.ownership for partition in partitions]
        return BatchEffects(
            self._function, records, partitions, self._process, attempts, events, ownerships, excused=excused
        )

    def _plan_next_chunk(self, queue: queues.RecordQueue, *, exclusive: bool) -> int:
        """Returns the number of records in the next batch from `queue`.

        Records that failed together before a restart are retried together. `exclusive` is true if one of these records
        may have crashed the process. In that case, if the function has the batch option `bisect`, each batch has one
        record.
        """
        assert self._function.batch is not None
        if queue.chunks:
            return queue.chunks.popleft()
        head = list(itertools.islice(queue, self._function.batch.size))
        if not any(item.partition.attempts or item.partition.suspects for item in head):
            return self._function.batch.size
        if exclusive and self._function.batch.bisect:
            return 1
        groups = itertools.groupby(
            head, lambda item: (_count_failed_attempts(item), item.record.offset in item.partition.suspects)
        )
        _, same_attempt = next(groups)
        return sum(1 for _ in same_attempt)

    def _mark_started(self, items: list[queues.QueuedRecord]) -> tuple[list[queues.QueuedRecord], bool]:
        """Marks the `items` that this worker may still handle as started. Dead-letters those without attempts left.

        Returns the others, and whether one of them has failed before.
        """
        started = []
        has_failed = False
        is_stopped = self.stopped()
        for item in items:
            record = item.record
            partition = item.partition
            failed_attempts = _count_failed_attempts(item) if partition.attempts else 0
            is_leaving = is_stopped or not partition.accepting
            if is_leaving and not partition.fills_gap(record, failed_attempts + 1):
                if self._function.ordering == "partition":  # records of other topics must not overtake it
                    for sibling in partition.state.partitions:
                        sibling.abandon_gap()
                self._on_partition_idle()
                continue
            if record.offset > partition.highest:
                partition.highest = record.offset
            if failed_attempts:
                if failed_attempts >= self._function.retry.attempts_max and not self._is_row(record):
                    self._dead_letter_exhausted(item, failed_attempts)
                    continue
                has_failed = True
            started.append(item)
        return started, has_failed

    async def _decode_batch(
        self, items: Sequence[queues.QueuedRecord], *, checks_redrives: bool = True
    ) -> list[Decoded]:
        """Decodes the records in `items`. Returns for each one its event, the reason to skip it, or the error.

        A TemporaryError means that the record may be decodable later.
        """
        decoded: list[Decoded] = []
        decode = self._decode
        reads_retry_topic = self._retry_topic is not None
        for item in items:
            record = item.record
            partition = item.partition
            original = self._get_original(record) if reads_retry_topic else record
            try:
                if partition.deduplicator is not None and not partition.deduplicator.loaded:
                    await partition.deduplicator.load()
                decoded.append(decode(original))
            except UnknownSchemaError, UnconfirmedPartitionError:
                try:
                    decoded.append(await self._decode_with_lookup(original))
                except Exception as error:
                    decoded.append(_classify_decode_error(error))
            except Exception as error:
                decoded.append(_classify_decode_error(error))
            is_forwarded = decoded[-1] is DELETION and self._deletions.is_needed
            is_applied = is_forwarded or original is record or not isinstance(decoded[-1], NO_EVENTS)
            try:
                if self._redrive_order and checks_redrives and original is not record and is_applied:
                    await self._redrive_order.check(item)
                if is_forwarded:
                    effects = Effects(self._function, original, self._process, partition.tables)
                    decoded[-1] = await self._forward_deletion(effects) or DELETION
            except (errors.PermanentError, errors.TemporaryError, DecodeError) as error:
                decoded[-1] = error
        return [await self._decrypt(event) for event in decoded] if self._decrypts_input else decoded

    async def _decrypt(self, event: Decoded) -> Decoded:
        """`event` with decrypted fields, or the error if they cannot be decrypted."""
        if not isinstance(event, Event):
            return event
        try:
            return await encryption.decrypt(self._process, self._function, event)
        except (encryption.FieldUnreadableError, encryption.KeyServiceUnavailableError) as error:
            return error

    def _postpone_undecodable(
        self,
        queue: queues.RecordQueue,
        items: list[queues.QueuedRecord],
        decoded: list[Decoded],
        now_s: float,
    ) -> tuple[list[queues.QueuedRecord], list[Decoded]]:
        """Returns those records of the batch `items` that can be handled now, and their decoded events.

        Records that cannot be decoded yet go back to `queue`, together with the later records that must stay
        behind them. The queue pauses before the next attempt only if nothing else is left to handle.
        """
        if not any(isinstance(event, errors.TemporaryError) for event in decoded):
            return items, decoded
        blocked: set[object] = set()
        postponed: list[queues.QueuedRecord] = []
        readable: list[int] = []
        wait_s = 0.0
        for index, item in enumerate(items):
            record = item.record
            event = decoded[index]
            scope = self._get_ordering_scope(index, record, item.partition)
            if isinstance(event, errors.TemporaryError) and scope not in blocked and not self._is_expired(record):
                wait_s = max(wait_s, self._wait_to_read_s(item, event))
                blocked.add(scope)
            if scope in blocked:
                postponed.append(item)
            else:
                readable.append(index)
        if not postponed:
            return items, decoded
        if readable and self._function.ordering != "none":
            self._queues.put_back(queue, postponed)
        else:
            queue = self._postpone(queue, postponed, now_s + wait_s)
        if queue.chunks or any(map(_count_failed_attempts, postponed)):
            # Otherwise they join the next batch, so that later records are not blocked.
            queue.chunks.appendleft(len(postponed))
        return [items[index] for index in readable], [decoded[index] for index in readable]

    def _select_deliverable(
        self,
        items: Sequence[queues.QueuedRecord],
        decoded: Sequence[Decoded],
        now_s: float,
    ) -> tuple[Sequence[queues.QueuedRecord], Sequence[Event]]:
        """Returns the records in `items` that must be passed to the handler, and their events.

        `decoded` has the result of decoding each record. Skipped records are marked as done at once. Records that
        cannot be decoded or are too old count as failed.
        """
        has_age_limit = self._function.retry.age_max_s is not None
        if (
            not has_age_limit
            and items[0].partition.deduplicator is None
            and not any(isinstance(event, NO_EVENTS) for event in decoded)
        ):
            return items, cast("Sequence[Event]", decoded)
        deliverable: list[queues.QueuedRecord] = []
        events: list[Event] = []
        pending: set[int] = set()
        for item, event in zip(items, decoded, strict=True):
            record = item.record
            partition = item.partition
            try:
                self._check_age(record)
                if isinstance(event, Exception):
                    raise event
                if not isinstance(event, NO_EVENTS) and partition.deduplicator is not None:
                    item.digests = self._compute_digests(self._get_original(record))
                    if duplicate := self._find_duplicate(item, pending):
                        event = duplicate
                    else:
                        pending.update(item.digests)
            except Exception as error:
                self._handle_failure(item, self._compute_attempt_number(item), error, now_s)
                continue
            if isinstance(event, Skip):
                self._leave_out(item, event)
            elif isinstance(event, Results):
                self._complete_record(item, event)
            else:
                deliverable.append(item)
                events.append(event)
        return deliverable, events

    async def _run_attempt(
        self,
        slot: executor.WorkerSlot,
        events: Sequence[Event],
        items: Sequence[queues.QueuedRecord],
        effects: BatchEffects,
        now_s: float,
    ) -> BaseException | None:
        """Calls the handler with a batch of events. Returns the exception that the handler raised, or None."""
        error: BaseException | None = None
        slot.partitions = list(dict.fromkeys(item.partition for item in items))
        effects.unawaited_calls = self._executor.watch_unawaited_calls(slot)
        try:
            if self._function.cpu_bound:
                await self._executor.prepare(slot)
                now_s = self._monotonic()
            if self._function.prepare is not None:
                await self._function.prepare(BatchContext(effects))
                now_s = self._monotonic()
            if self._limiter is not None:
                await self._wait_for_permit(self._limiter, slot, [item.record for item in items])
                now_s = self._monotonic()
            slot.started_s = now_s
            if self._journal is not None:
                counted = items[:1] if effects.batch_id else items
                in_flight = [(item.record, item.partition.journal_number) for item in counted]
                self._journal.begin(slot.number, in_flight, min(effects.attempts))
            call: tracing.Handler = functools.partial(self._executor.call, slot)
            if self._process.tracing is not None:
                system = tracing.get_messaging_system(self._process.bus_url)
                call = self._process.tracing.wrap_batch_handler(call, self._function.name, system, effects.records)
            try:
                handler_call.apply_worker_result(effects, await call(events, effects))
                self._read_causes(effects)
            except Exception as failure:
                unawaited.check_failure(self._function.name, effects.unawaited_calls, failure)
                raise
        except BaseException as raised:
            error = to_attempt_error(slot, raised)
        finally:
            effects.close()
        if not isinstance(error, PermitCancelledError):
            self._counters.observe(self._monotonic() - now_s)
        slot.started_s = None
        if slot.interrupt is not None:
            error = await self._finish_interrupt(slot, error, effects[0])
        self._release(slot)
        return error

    def _read_causes(self, effects: BatchEffects) -> None:
        """Without its cause, the size of a record's outputs is not known before they are encoded."""
        if effects.by_index and self._makes_drafts and not self._function.raw_topics:
            fixed_bytes = outputs.estimate_fixed_bytes(self._function)
            for _, group in itertools.groupby(effects.by_index.values(), _get_source):
                own_effects = list(group)
                records = [own.record for own in own_effects]
                causes = outputs.read_causes(HeaderColumns(records, outputs.CAUSE_HEADERS), fixed_bytes)
                for own, cause in zip(own_effects, causes, strict=True):
                    own.cause = cause

    async def _complete_batch(
        self,
        queue: queues.RecordQueue,
        items: Sequence[queues.QueuedRecord],
        effects: BatchEffects,
        now_s: float,
    ) -> None:
        """Completes the records of a batch after the handler has returned.

        A record is retried or dead-lettered if the handler marked it with `ctx.fail`, or if its results are too large.
        """
        results = await self._encode_batch(effects)
        is_undone = effects.is_rolled_back and len(effects.failures) < len(items)
        if is_undone or (effects.failures and effects.may_have_combined_results(self._find_repeated(items, effects))):
            runs = itertools.groupby(range(len(items)), effects.failures.__contains__)
            self._retry_later(queue, items, [len(list(run)) for _, run in runs], now_s)
            return

        blocked: set[object] = set()
        retries: list[queues.QueuedRecord] = []
        with_dropped_rows: set[object] = set()
        due_s = now_s
        self._counters.first_failures += any(effects.attempts[index] == 1 for index in effects.failures)
        for index, item in enumerate(items):
            scope = self._get_ordering_scope(index, item.record, item.partition)
            error = effects.failures.get(index)
            if error is None and scope in with_dropped_rows:
                blocked.add(scope)  # this record saw the rows of a dead letter
            if scope in blocked:
                retries.append(item)
                continue
            if error is None:
                self._complete_record(item, results.get(index, NO_RESULTS))
                continue
            next_attempt = self._handle_failure(item, effects.attempts[index], error, now_s)
            if next_attempt is not None:
                blocked.add(scope)
                retries.append(item)
                due_s = max(due_s, next_attempt.at_s)
            elif effects[index].has_written_rows:
                with_dropped_rows.add(scope)
        if retries:
            self._retry_later(queue, retries, [len(retries)], due_s)

    def _find_repeated(self, items: Sequence[queues.QueuedRecord], effects: BatchEffects) -> set[int]:
        """Returns the indexes of the records that have not failed, but may be retried behind a failed one."""
        blocked: set[object] = set()
        repeated = set()
        for index, item in enumerate(items):
            scope = self._get_ordering_scope(index, item.record, item.partition)
            error = effects.failures.get(index)
            if error is None:
                if scope in blocked:
                    repeated.add(index)
            elif effects[index].has_written_rows or self._may_retry_in_place(error):
                blocked.add(scope)
        return repeated

    def _may_retry_in_place(self, error: BaseException) -> bool:
        return not self._function.uses_retry_topic and retry.get_rule(error) is retry.Rule.RETRY

    async def _encode_batch(self, effects: BatchEffects) -> Mapping[int, Results | Effects]:
        """Returns the results of the records that have some, by index. Adds those that cannot be stored to the failures.

        If none can be rejected, all stay drafts. A draft would bring the rows of the whole batch.
        """
        safe_bytes = self._outputs.safe_bytes
        if self._makes_drafts and all(
            own.size_bytes <= safe_bytes and not own.tables for own in effects.by_index.values()
        ):
            return effects.by_index
        results = {}
        for index, record_effects in sorted(effects.by_index.items()):
            if index not in effects.failures and not record_effects.is_empty():
                try:
                    results[index] = await self.encode_results(record_effects)
                except Exception as error:
                    effects.failures[index] = error
        return results

    def _complete_record(self, item: queues.QueuedRecord, results: Results | Effects) -> None:
        """Adds one record of a batch and its results to the next commit."""
        if self._has_concurrent_duplicates and self._skip_if_overtaken(item):
            return
        if isinstance(results, Effects):
            self._run.add_draft(item.partition, item.record, results, item.digests)
        else:
            self._counters.emitted += len(results.outputs)
            self._run.add(item.partition, [item.record], results, item.digests)

    def _get_ordering_scope(self, index: int, record: Record, partition: Partition) -> object:
        """Returns a value that is equal for all records of a batch that must be handled in order with `record`.

        Depending on the function's ordering, this is the partition, the partition and key, or only the record's
        `index`. With tables or merged topics, all partitions with the same number count as one.
        """
        source = partition.state if self._function.tables or partition.is_merged else partition
        if self._function.ordering == "partition":
            return source
        if self._function.ordering == "key" and record.key is not None:
            return source, record.key
        return index

    def _fail_batch(
        self,
        queue: queues.RecordQueue,
        items: Sequence[queues.QueuedRecord],
        attempts: Sequence[int],
        error: BaseException,
        now_s: float,
    ) -> None:
        """Handles an exception of the handler: retries the batch or its halves, or dead-letters its records.

        `attempts` has the attempt number of each record. The batch is retried if one of them has an attempt left.
        """
        attempt = min(attempts)
        assert self._function.batch is not None
        # The key of one record says nothing about the others.
        bisect = (self._function.batch.bisect or isinstance(error, RecordKeyError)) and len(items) > 1
        first = items[attempts.index(attempt)]
        is_excused = False
        if not bisect:  # otherwise its halves will show which records fail
            for item in (items[0], items[-1], first):
                is_excused = self._is_excused(item, attempt, error, now_s)
        decision = retry.decide_after_attempt(
            self._function.retry,
            attempt,
            error,
            now_s,
            self._rng,
            bisect=bisect,
            excused=self._count_excused(first),
            is_excused=is_excused,
        )
        if isinstance(decision, retry.SplitBatch):
            self._counters.failures += 1
            self._log.warning(
                "a batch failed; its halves will be retried separately",
                action="bisect",
                records=len(items),
                attempt=attempt,
                reason=retry.describe(error),
            )
            self._note_failures(items, error, decision.at_s - now_s)
            half = len(items) // 2
            self._retry_later(queue, items, [half, len(items) - half], decision.at_s)
            return
        if isinstance(decision, retry.Drop):
            # The batch may have records of partitions that stay with this worker. The others are skipped then.
            self._retry_later(queue, items, [len(items)], now_s)
            return
        self._counters.first_failures += attempt == 1
        if self._function.uses_retry_topic and not isinstance(decision, retry.StopFunction):
            for item, own_attempt in zip(items, attempts, strict=True):
                self._handle_failure(item, own_attempt, error, now_s)
            return
        if isinstance(decision, retry.SendToDeadLetters):
            self._counters.failures += 1
            for item, own_attempt in zip(items, attempts, strict=True):
                self._send_to_dead_letters(item, own_attempt, error, decision.reason)
            return
        retry_decision = self._apply_decision(decision, first, attempt, error, now_s)
        assert retry_decision is not None
        retries = []
        for item, own_attempt in zip(items, attempts, strict=True):
            if own_attempt >= self._function.retry.attempts_max:
                self._handle_failure(item, own_attempt, error, now_s)  # a dead letter
                continue
            if item is not first:
                item.partition.fail(item.record, own_attempt, is_excused=is_excused)
            retries.append(item)
        self._note_failures(retries, error, retry_decision.at_s - now_s, is_counted=not is_excused)
        self._retry_later(queue, retries, [len(retries)], retry_decision.at_s)

    def _retry_later(
        self,
        queue: queues.RecordQueue,
        items: Sequence[queues.QueuedRecord],
        chunks: Sequence[int],
        at_s: float,
    ) -> None:
        delayed_queue = self._postpone(queue, items, at_s)
        delayed_queue.chunks.extendleft(reversed(chunks))


def _count_failed_attempts(item: queues.QueuedRecord) -> int:
    """Returns how often the record has failed and was retried in place."""
    return item.partition.attempts.get(item.record.offset, 0)


def _classify_decode_error(error: Exception) -> Exception:
    """Returns an error of decoding as one of the classes that tell whether its record waits or fails for good.

    An error of the bus becomes a TemporaryError, and any other unexpected error a DecodeError.
    """
    if isinstance(error, errors.TemporaryError) or retry.get_rule(error) is not retry.Rule.RETRY:
        return error
    classified = (errors.TemporaryError if isinstance(error, BusError) else DecodeError)(retry.describe(error))
    classified.__cause__ = error
    return classified
