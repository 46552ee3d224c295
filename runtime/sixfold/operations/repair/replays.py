"""Replays the records of one partition number on a copy of an export, with the record loop of a worker."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import math
import operator
import random
import sys
from collections.abc import Callable, Sequence
from typing import Any, cast

from sixfold import encryption, errors, tracebacks
from sixfold.bus import origin
from sixfold.bus.base import NewRecord, Record, State, TopicPartition, decode_outputs
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.effects import BatchEffects, Effects
from sixfold.invocation.resources import FunctionResources
from sixfold.operations.repair.unstable_calls import UnstableCalls
from sixfold.operations.replay import replayer
from sixfold.operations.tables.row_store import RowStore
from sixfold.outcomes import DUPLICATE, ConflictError, DeletionError
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import rows, timers, window_store, windows
from sixfold.state.copartitioning import Copartitioning
from sixfold.state.deduplication import Deduplicator
from sixfold.telemetry.metrics import Counters
from sixfold.worker.calls import handler_call
from sixfold.worker.calls.executor import HandlerExecutor, WorkerSlot
from sixfold.worker.committer import Committer
from sixfold.worker.control import settings
from sixfold.worker.failures import retry
from sixfold.worker.ordering.queues import QueuedRecord, QueueSet, RecordQueue, Run
from sixfold.worker.partition import OutputValidator, Partition, PartitionState
from sixfold.worker.processing.handled_run import Attempt
from sixfold.worker.processing.record_processor import Call, RecordProcessor

_SETTINGS = dataclasses.replace(settings.DEFAULT, time_slice_s=math.inf, time_slice_records=settings.LONG_SLICE_RECORDS)


class _State(PartitionState):
    """Stores timers by name. They do not fire, except one that is due when the handler uses its name again."""

    time_ms = 0
    """Of the record that is being handled."""

    def add_rows(
        self, rows: State, on_stored: Callable[[], None] | None, windows: Sequence[window_store.WindowChanges]
    ) -> None:
        assert self.tables.get_row_nowait is not None
        for name in rows.get((timers.TABLE, self.number), ()):
            replaced = self.tables.get_row_nowait(timers.TABLE, self.number, name)
            if replaced is not None and (timer := timers.decode(replaced)).due_ms <= self.time_ms:
                self.add_run_outputs([timer.record()], 0)
        self.tables.stage_writes(rows)
        super().add_rows({}, on_stored, windows)


class _Partition(Partition):
    """The records of all topics, in any order of their offsets."""

    def complete_all(self, records: Sequence[Record]) -> None:
        self.offset_advanced = True


class _Committer:
    is_full = False
    uncommitted_bytes = 0

    def add(self, partition: Partition, size_bytes: int, records: int = 1) -> None:
        self.uncommitted_bytes += size_bytes


class _Copartitioning(Copartitioning):
    """The worker has checked the partitions."""

    async def admit_named_timers(self, record: Record) -> None:
        pass


class PartitionReplay(RecordProcessor):
    """One of the two replays of a partition number. It sends nothing, and any failure ends it. Call `open` first."""

    def __init__(
        self, function: AnyFunction, process: Process, store: RowStore, number: int, calls: UnstableCalls | None = None
    ) -> None:
        """`calls` watches the handler."""
        self._clock = replayer.RecordClock()
        self._causes: list[tuple[bytes, bytes]] = []
        self._plain_executor = HandlerExecutor(function, threads_max=1)
        if calls is not None:
            function = dataclasses.replace(function, around=(calls.watch, *function.around))
        copartitioning = _Copartitioning(function, process.require_bus(), ())
        copartitioning.checks_records = False
        super().__init__(
            function,
            dataclasses.replace(process, clock=self._clock, tracing=None),
            outputs=OutputValidator(function, copartitioning),
            committer=cast("Committer", _Committer()),
            counters=Counters(function.name),
            settings=_SETTINGS,
            rng=random.Random(0),  # noqa: S311 (only retries use it)
            handler_executor=HandlerExecutor(function, threads_max=1),
            reads_retry_topic=True,
            on_partition_idle=lambda: None,
            queue_set=QueueSet("partition", 1),
            postpone=lambda queue, items, due_s: queue,
            on_wait=self._limit_time,
        )
        self._outputs.update_topics({})
        self._redrive_order = self._circuit = None
        self._monotonic = float  # always 0, because nothing reads the durations of calls
        self._has_ordinary_records = not self._preparations
        if function.batch is not None:
            self._call = self._call_with_batch
        elif calls is not None:
            self._call = self._call_handler
        self._calls = calls
        self._parent = process
        self._store = store
        budget = window_store.WindowBudget(_SETTINGS.window_bytes_max)
        self._state = _State(number, store, batch_bytes_max=sys.maxsize, window_budget=budget)
        if function.skips_duplicates:
            topics = process.topology.list_lagging_topics(function)
            self._state.deduplicator = Deduplicator(number, store, function.dedupe_s, lagging_topics=topics)
        self.partition = _Partition(TopicPartition("", number), store, state=self._state)
        self._window_stores = [self._state.tables.open_store(spec, number) for spec in function.windows]
        self._replayer = replayer.Replayer(function, self._process, self._state.tables)
        self._run_end_ms = 0
        self._timeout: asyncio.Timeout
        self._timed_item: QueuedRecord | None = None

    async def open(self, time_ms: int) -> None:
        """Starts the clock at `time_ms`. Takes the clients of the command's process, because they need the real one."""
        self._clock.advance_to(time_ms)
        openers: list[Any] = [resolver.open_schemas, FunctionResources]
        if encryption.has_encrypted_fields(self._function.event_classes):
            openers.append(encryption.open_encryptor)
        for opener in openers:
            self._process.resources.provide(opener, await self._parent.resources.get(opener))
        for table in self._function.tables:
            if row := self._store.get_row_nowait(table, self._state.number, rows.USAGE_KEY):
                self._state.ownership.load(table, row)
        for store in self._window_stores:
            await store.load_progress()

    async def handle(self, records: Sequence[Record]) -> list[NewRecord]:
        """Returns the outputs. Raises UsageError if the code fails."""
        queue = RecordQueue()
        by_topic = itertools.groupby(records, operator.attrgetter("topic", "partition"))
        queue.extend(Run(self.partition, list(group)) for _, group in by_topic)
        slot = WorkerSlot()
        slot.is_closed = True  # so a cancellation is no failure of the handler
        try:
            async with asyncio.timeout(None) as self._timeout:
                while queue.runs:
                    await self.process_queue(slot, queue)
        except TimeoutError as error:
            assert queue.running is not None
            reason = retry.AttemptTimeoutError(f"took longer than timeout_s={self._function.timeout_s:g}")
            raise _code_error(_format_position(queue.running.record), reason) from error
        outputs = decode_outputs(self._state.pop_outputs().outputs)
        if self._committer.uncommitted_bytes >= _SETTINGS.commit_bytes_max:
            self._commit()
        return outputs

    async def finish(self, frontier: bytes, live: RowStore, now_ms: int) -> list[NewRecord]:
        """Closes the windows before the function's `frontier`. Of those exactly at it, `live` may have kept some.

        No frontier is stored if only the clock has moved. So an idle window that `live` has closed may be due until now.
        Returns their results, and stores all rows.
        """
        number = self._state.number
        frontier_ms = origin.get_time_us(frontier) // 1000
        await self._follow_quiet_keys(live, now_ms)
        await self._close_windows(frontier_ms - 1)
        for store in self._window_stores:
            spec = store.spec
            progress = await window_store.open_store(spec, number, live).load_progress()
            while first := await store.list_index(1):
                end_ms, _ = window_store.parse_index_key(first[0])
                time_ms = now_ms if window_store.CLOSING_END_MS < end_ms <= progress.closed_ms else frontier_ms
                if live.has(spec.name, number, first[0]) or not await self._close_next(spec, time_ms):
                    break
        outputs = decode_outputs(self._state.pop_outputs().outputs)
        self._commit()
        self._state.tables.evict_windows()
        return outputs

    async def _follow_quiet_keys(self, live: RowStore, now_ms: int) -> None:
        """Only the worker knows when a key was quiet, because that depends on the clock and on the lag."""
        self._commit()
        number = self._state.number
        for store in self._window_stores:
            name = store.spec.name
            for row, _ in self._store.scan(name, number, *windows.ENDS_RANGE) if store.spec.closes_quiet_keys else ():
                changes = window_store.WindowChanges(store)
                await windows.follow_quiet_keys(changes, row, live.get_row_nowait(name, number, row), now_ms)
                store.apply(changes)

    def pop_causes(self) -> list[tuple[bytes, bytes]]:
        """Returns the id and the source key of each event and window since the last call; none with `calls`."""
        causes, self._causes = self._causes, []
        return causes

    def _commit(self) -> None:
        for batch in self._state.pop_batches():
            self._store.apply_writes(batch.state)
            self._state.tables.mark_committed()
        self._committer.uncommitted_bytes = 0

    def _limit_time(self, queue: RecordQueue) -> None:
        """A call can be cancelled only while it waits, so one that never waits needs no timer."""
        if queue.running is not self._timed_item and not self._timeout.expired():
            self._timed_item = queue.running
            self._timeout.reschedule(asyncio.get_running_loop().time() + self._function.timeout_s)

    def _count_ordinary(self, run: Run, count_max: int) -> int:
        self._advance_to(replayer.get_time_ms(run.records[0]))
        return super()._count_ordinary(run, count_max)

    def _advance_to(self, time_ms: int) -> None:
        """A run stores the ids of its events with one time, so it must be short beside their period."""
        if time_ms > self._run_end_ms:
            self._run.complete()
            self._run_end_ms = time_ms + round(self._function.dedupe_s * 1000) // 100
        self._state.time_ms = time_ms
        self._clock.advance_to(time_ms)

    def _handle(self, slot: WorkerSlot, attempt: Attempt) -> Call:
        record = attempt.retry_record or attempt.record
        time_ms = replayer.get_time_ms(record)
        self._advance_to(record.arrival_ms or time_ms)
        # The outputs of a duplicate's original may be older than the export.
        is_duplicate = attempt.event is DUPLICATE
        if self._calls is None and self._function.emits and not is_duplicate:
            self._causes.append((cause.id, cause.source_key) if (cause := attempt.cause) else _identify(attempt))
        for store in self._window_stores:
            if store.due_ms is not None and store.due_ms <= time_ms:
                return self._close_and_handle(slot, attempt, time_ms)
        return super()._handle(slot, attempt)

    async def _close_and_handle(self, slot: WorkerSlot, attempt: Attempt, time_ms: int) -> Any:
        await self._close_windows(time_ms)
        return await super()._handle(slot, attempt)

    def _call_handler(self, slot: WorkerSlot, event: Any, effects: Effects | BatchEffects) -> Any:
        """The plain executor calls an async handler without the watching hook, unless the function has own hooks."""
        is_watched = self._calls is not None and self._calls.is_due()
        return (self._executor if is_watched else self._plain_executor).start(slot, event, effects)

    async def _call_with_batch(self, slot: WorkerSlot, event: Any, effects: Effects) -> None:
        """Each record is a batch of its own, because it has its own time."""
        batch = BatchEffects(self._function, [effects.record], [self.partition], self._process, [effects.attempt])
        batch.by_index[0] = effects
        batch.unawaited_calls = effects.unawaited_calls
        handler_call.apply_worker_result(batch, await self._call_handler(slot, [event], batch))
        if batch.failures:
            raise batch.failures[0]

    def _is_expired(self, record: Record) -> bool:
        return False

    async def _ensure_topics(self, names: set[str]) -> None:
        pass

    async def _fail(self, slot: WorkerSlot, queue: RecordQueue, attempt: Attempt, error: BaseException) -> bool:
        if isinstance(error, ConflictError | DeletionError):  # no handler has seen it, also if it is no dead letter
            self._end_run(slot, queue, None)
            self._run.add(attempt.partition, [attempt.item.record])
            return True
        if isinstance(error, _CodeError) or not isinstance(error, Exception):
            raise error
        raise _code_error(_format_position(attempt.item.record), error) from error

    async def _close_windows(self, time_ms: int) -> None:
        self._run.complete()
        for spec in self._function.windows:
            while await self._close_next(spec, time_ms):
                pass

    async def _close_next(self, spec: windows.Spec, time_ms: int) -> bool:
        try:
            results = await self._replayer.close_due(spec, self._state.number, time_ms)
        except Exception as error:
            raise _code_error(f"a window of {spec.name!r}", error) from error
        self._causes += [(result.cause.encode(), b"") for result in results or () if self._calls is None]
        self._state.add_run_outputs([result.record for result in results or () if result.record], 0)
        return results is not None


def _identify(effects: Effects) -> tuple[bytes, bytes]:
    source_key = key_by.build_source_key(effects.function, effects.record, effects.attributes)
    return effects.event_id.encode(), source_key.encode()


def _format_position(record: Record) -> str:
    return f"{record.topic}:{record.partition}:{record.offset}"


class _CodeError(errors.UsageError):
    pass


def _code_error(subject: str, error: BaseException) -> errors.UsageError:
    location = tracebacks.locate_user_code(error)
    return _CodeError(
        f"this code fails for {subject}: {retry.describe(error)}{f' ({location})' if location else ''}. A repair writes no "
        "dead letter, so let the code handle or skip it. Nothing was changed"
    )
