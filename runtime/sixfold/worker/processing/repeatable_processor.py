"""Handlers with `Batch(repeatable=True)`: each call with one `ctx.batch_id` gets the same records.

1. A batch is taken from one partition. Records that the handler does not get, such as filtered ones, are finished first.
2. The batch is committed with the partition's offset, as a `PendingBatch`. Its members are all unfinished records before
   its end. A former owner cannot commit, so it can only repeat a call that the new owner makes too.
3. The handler is called. The attempts of the first member count for the batch.
4. One commit finishes all members, and removes the batch from the offset.

A batch that has failed keeps its id in its dead letters. A redrive writes them to the retry topic together, so there the
log has the batch, and step 2 is not needed.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import cast

import msgspec

from sixfold import errors
from sixfold.bus import offset_metadata
from sixfold.bus.base import NewRecord
from sixfold.bus.offset_metadata import PendingBatch
from sixfold.invocation.effects import BatchEffects
from sixfold.worker.calls import executor
from sixfold.worker.calls.rate_limiter import PermitCancelledError
from sixfold.worker.failures import dead_letters, retry
from sixfold.worker.ordering.queues import QueuedRecord, RecordQueue
from sixfold.worker.partition import OutputTooLargeError, Partition
from sixfold.worker.processing.batch_processor import NO_EVENTS, BatchProcessor, Decoded
from sixfold.worker.processing.handled_run import NO_RESULTS, Results
from sixfold.worker.processing.redrive_order import OutOfOrderError
from sixfold_events import Event

POLL_S = 0.02
"""Interval between checks whether the rest of a batch is fetched, or whether a blocked commit has stored it."""
STACKS_MAX = 100
"""Only this many dead letters of a batch have the stack of their error, because all must fit into one commit."""

Members = tuple[Sequence[QueuedRecord], Sequence[Event]]
"""The records of a batch and their events. Both are empty if there is nothing to call the handler with."""


class RepeatableProcessor(BatchProcessor):
    """Calls a handler with batches that repeat exactly. Each queue must have the records of one partition."""

    _letters: dict[QueuedRecord, Results] | None = None
    """Set during `_collect_letters`."""

    async def _process_queue(self, slot: executor.WorkerSlot, queue: RecordQueue, *, exclusive: bool) -> None:
        queue.chunks.clear()
        partition = queue.first.partition
        if self.stopped() or not partition.accepting:
            queue.pop_all()
            partition.abandon_gap()
            self._on_partition_idle()
            return
        if partition.batch is None and (redriven := dead_letters.get_batch(queue.first.record)):
            partition.batch = redriven._replace(end=queue.first.record.offset + redriven.end)
        if partition.batch is None:
            items, events = await self._open_batch(queue, partition)
        else:
            items, events = await self._take_pending(queue, partition, partition.batch)
        if not items:
            return
        now_s = self._monotonic()
        if not (partition.is_batch_stored and partition.owned):
            self._retry_later(queue, items, [len(items)], now_s + POLL_S)
        elif (open_until_s := self._get_breaker_open_until(now_s)) is not None:
            self._retry_later(queue, items, [len(items)], open_until_s)
        else:
            await self._call_batch(slot, queue, items, events)

    async def _open_batch(self, queue: RecordQueue, partition: Partition) -> Members:
        """Selects the members of a new batch, and commits it."""
        assert self._function.batch is not None
        count = self._function.batch.size
        if partition.tp.topic == self._retry_topic:  # a batch that is redriven whole stays apart
            singles = itertools.takewhile(lambda item: not dead_letters.get_batch(item.record), queue)
            count = len(list(itertools.islice(singles, count)))
        taken = self._take(queue, count)
        decoded = await self._decode_batch(taken)
        if self._postpone_if_unreadable(queue, taken, decoded):
            return (), ()
        items, events = self._select_deliverable(taken, decoded, self._monotonic())
        if not items:
            return (), ()

        self._run.complete()
        if offset_metadata.is_full(text := partition.encode_metadata()):  # it must list all that are not members
            listed_end = offset_metadata.decode(partition.position, text).ranges[-2][1]
            count = sum(item.record.offset < listed_end for item in items)
            self._queues.put_back(queue, items[count:])
            items = items[:count]
            events = events[:count]
        digest = self._compute_digest(items)
        partition.batch = PendingBatch(items[-1].record.offset + 1, digest, self._create_id(items[0], digest))
        partition.highest = items[-1].record.offset  # a handover waits for the batch
        partition.is_batch_stored = False
        partition.is_note_outdated = True
        partition.add_output((), {}, 0, functools.partial(setattr, partition, "is_batch_stored", True))
        self._committer.add(partition, 0, records=0)
        await self._committer.commit_now()
        return items, events

    def _compute_digest(self, items: Sequence[QueuedRecord]) -> str:
        records = [item.record for item in items]
        is_redriven = bool(records) and records[0].topic == self._retry_topic
        return offset_metadata.digest_records(map(self._get_original, records) if is_redriven else records)

    def _create_id(self, first: QueuedRecord, digest: str) -> str:
        """An id is new each time, because a topic that was created again can have equal records at equal offsets."""
        record = self._get_original(first.record)
        seed = (self._function.name, record.topic, digest, self._process.clock.now(), self._rng.random())
        suffix = hashlib.blake2b(msgspec.msgpack.encode(seed), digest_size=8).hexdigest()
        return f"{record.partition}-{record.offset:012d}-{suffix}"

    async def _take_pending(self, queue: RecordQueue, partition: Partition, batch: PendingBatch) -> Members:
        """Takes the members of `batch`, whatever the limits of a batch are now. Raises DeclarationError if they differ."""
        if partition.lacks_batch_records:
            self._retry_later(queue, self._queues.take(queue, 1), [1], self._monotonic() + POLL_S)
            return (), ()
        is_redriven = dead_letters.get_batch(queue.first.record) is not None
        count = len(list(itertools.takewhile(lambda item: item.record.offset < batch.end, queue)))
        items: list[QueuedRecord] = []
        while len(items) < count:
            items += self._queues.take(queue, count - len(items))
        decoded = await self._decode_batch(items, checks_redrives=is_redriven)
        if self._postpone_if_unreadable(queue, items, decoded):
            return (), ()

        error = self._find_change(items, decoded, batch)
        if error is not None and is_redriven and items:
            self._reject_redrive(items, error)
            return (), ()
        if error is not None:
            stop_error = errors.DeclarationError(
                f"{self._function.name} cannot repeat the batch {batch.id} of {partition.tp.topic}:"
                f"{partition.tp.partition}: {error}. Otherwise, delete what it has written under this id, and run "
                f"{offset_metadata.format_batch_rewind(self._function.name, partition.tp)}"
            )
            self._counters.halted = retry.describe(stop_error)
            raise stop_error from error
        if partition.deduplicator is not None:
            for item in items:
                item.digests = self._compute_digests(self._get_original(item.record))
        partition.highest = items[-1].record.offset
        return items, cast("Sequence[Event]", decoded)

    def _find_change(
        self, items: Sequence[QueuedRecord], decoded: Sequence[Decoded], batch: PendingBatch
    ) -> Exception | None:
        """Returns why the handler cannot get the records that `batch` had; None if it can."""
        if self._compute_digest(items) != batch.digest:
            return errors.PermanentError(
                "the log no longer has the same records, because of compaction, retention or the loss of its end. If "
                f"the batch was written completely, skip it with a rewind to the offset {batch.end}"
            )
        for item, event in zip(items, decoded, strict=True):
            if isinstance(event, OutOfOrderError):
                return event
            if isinstance(event, NO_EVENTS):
                outcome = f"cannot read ({retry.describe(event)})" if isinstance(event, Exception) else "leaves out"
                return errors.PermanentError(
                    f"this version {outcome} its record {self._get_original(item.record).offset}. Run the version "
                    "that began the batch until it is finished"
                )
        return None

    def _postpone_if_unreadable(
        self, queue: RecordQueue, items: Sequence[QueuedRecord], decoded: Sequence[Decoded]
    ) -> bool:
        """Lets all `items` wait if one cannot be decoded yet. Returns whether they wait."""
        for item, event in zip(items, decoded, strict=True):
            if isinstance(event, errors.TemporaryError):
                due_s = self._monotonic() + self._wait_to_read_s(item, event)
                self._retry_later(queue, items, [len(items)], due_s)
                return True
        return False

    async def _call_batch(
        self, slot: executor.WorkerSlot, queue: RecordQueue, items: Sequence[QueuedRecord], events: Sequence[Event]
    ) -> None:
        """Makes one attempt with the pending batch, unless the end of a process has used up the last one."""
        first = items[0]
        assert first.partition.batch is not None
        attempt = self._compute_attempt_number(first)
        if attempt > self._function.retry.attempts_max and not self._is_row(first.record):
            self._cancel_breaker_call()
            if first.record.offset in first.partition.suspects:
                first.partition.suspects.update(item.record.offset for item in items)
            self._finish_as_letters(items, functools.partial(self._dead_letter_exhausted, attempt=attempt - 1))
            return

        effects = self._create_effects(items, tuple(events), has_failed=False)
        effects.batch_id = first.partition.batch.id
        effects.attempts = [attempt] * len(items)
        effects.excused = [self._count_excused(first)] * len(items)
        error = await self._run_attempt(slot, events, items, effects, self._monotonic())
        if isinstance(error, PermitCancelledError):
            self._cancel_breaker_call()
            self._retry_later(queue, items, [len(items)], self._monotonic())
            return
        self._counters.observe_batch(len(events))
        self._record_breaker_result(error or next(iter(effects.failures.values()), None), self._monotonic())
        self._counters.first_failures += attempt == 1 and bool(error or effects.failures)
        if error := error or await self._finish_handled(items, effects):
            self._fail_whole(queue, items, attempt, error)

    async def _finish_handled(self, items: Sequence[QueuedRecord], effects: BatchEffects) -> BaseException | None:
        """Finishes a batch whose handler has returned. Returns the error instead if its results cannot be stored."""
        reported = dict(effects.failures)
        results = await self._encode_batch(effects)
        for index, error in effects.failures.items():
            if index not in reported or retry.get_rule(error) is retry.Rule.HALT:
                return error
        size_bytes = sum(own.size_bytes for own in results.values())
        if size_bytes > self._settings.result_bytes_max:
            return OutputTooLargeError(
                f"the outputs of the batch have {size_bytes} bytes; they are stored together, so the limit is "
                f"{self._settings.result_bytes_max}: store large data elsewhere, and use smaller batches"
            )

        with self._collect_letters() as letters:
            for index, error in sorted(reported.items()):
                self._send_to_dead_letters(items[index], effects.attempts[index], error, retry.describe(error))
        self._counters.failures += len(letters)
        partition = items[0].partition
        with self._finish_together(partition):
            if effects.is_empty() and partition.deduplicator is None:
                self._run.add(partition, [item.record for item in items])
                return None
            for index, item in enumerate(items):
                if item in letters:
                    self._add_unhandled(item, letters[item])
                else:
                    self._complete_record(item, results.get(index, NO_RESULTS))
        return None

    def _skip_if_overtaken(self, item: QueuedRecord) -> bool:
        return False  # a partition has one call at a time, whatever the ordering

    def _fail_whole(
        self, queue: RecordQueue, items: Sequence[QueuedRecord], attempt: int, error: BaseException
    ) -> None:
        """Retries a batch after a failed attempt, or makes all its records dead letters."""
        now_s = self._monotonic()
        first = items[0]
        for item in (items[-1], first):  # an outage needs two records
            is_excused = self._is_excused(item, attempt, error, now_s)
        excused = self._count_excused(first)
        decision = retry.decide_after_attempt(
            self._function.retry, attempt, error, now_s, self._rng, excused=excused, is_excused=is_excused
        )
        if isinstance(decision, retry.SendToDeadLetters):
            self._counters.failures += 1
            self._finish_as_letters(
                items, lambda item: self._send_to_dead_letters(item, attempt, error, decision.reason)
            )
            return
        next_attempt = self._apply_decision(decision, first, attempt, error, now_s)
        self._retry_later(queue, items, [len(items)], now_s if next_attempt is None else next_attempt.at_s)

    def _reject_redrive(self, items: Sequence[QueuedRecord], error: Exception) -> None:
        """Makes all records of a redriven batch dead letters again, without a call."""
        if isinstance(error, OutOfOrderError):
            self._finish_as_letters(items, functools.partial(self._skip_redrive, error=error))
        else:
            self._finish_as_letters(items, lambda item: self._send_to_dead_letters(item, 1, error, str(error)))

    def _finish_as_letters(self, items: Sequence[QueuedRecord], add_letter: Callable[[QueuedRecord], None]) -> None:
        """Finishes a batch with the dead letters of `add_letter`, which get the header of the batch."""
        partition = items[0].partition
        batch = partition.batch
        assert batch is not None
        with self._collect_letters() as letters:
            for item in items:
                add_letter(item)
        with self._finish_together(partition):
            for index, (item, results) in enumerate(letters.items()):
                header = batch._replace(end=len(items) - index).encode()
                self._add_unhandled(item, _with_detail(results, "batch", header))

    @contextlib.contextmanager
    def _collect_letters(self) -> Iterator[dict[QueuedRecord, Results]]:
        """Holds back the dead letters of the block. Each could stop the function, and then no member may be finished."""
        self._letters = {}
        try:
            yield self._letters
        finally:
            self._letters = None

    def _add_unhandled(self, item: QueuedRecord, results: Results) -> None:
        if self._letters is None:
            super()._add_unhandled(item, results)
        else:
            has_stack = len(self._letters) < STACKS_MAX
            self._letters[item] = results if has_stack else _with_detail(results, "error-stack", "")

    @contextlib.contextmanager
    def _finish_together(self, partition: Partition) -> Iterator[None]:
        """Ends the pending batch in the same commit as the records that the block finishes."""
        self._run.complete()
        with partition.state.keep_together():
            yield
            self._run.complete()
            partition.batch = None


def _with_detail(results: Results, name: str, text: str) -> Results:
    """Changes the dead letter in `results`."""
    letter, *replies = results.outputs
    letter = dead_letters.with_detail(cast("NewRecord", letter), name, text)
    return msgspec.structs.replace(results, outputs=[letter, *replies])
