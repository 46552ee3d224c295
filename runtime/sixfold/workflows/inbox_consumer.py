"""`Owner`: the extension of the worker that owns runs. It applies the inbox to them, and runs their steps."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from sixfold import errors, outcomes
from sixfold.bus.base import BusError, Record
from sixfold.invocation.effects import Effects
from sixfold.machine import clock as clocks
from sixfold.worker.calls.executor import WorkerSlot
from sixfold.worker.partition import Partition, PartitionState
from sixfold.worker.processing.extension import WorkerParts
from sixfold.worker.processing.handled_run import Results
from sixfold.workflows import failures, history, inbox, store
from sixfold.workflows.attempts import Attempt
from sixfold.workflows.cache import ExecutionCache
from sixfold.workflows.declaration import RUN_ID_BYTES_MAX, AnyWorkflow
from sixfold.workflows.history import Failure
from sixfold.workflows.inbox import Message
from sixfold.workflows.scheduler import Scheduler
from sixfold.workflows.transition import Transition
from sixfold_events.records import cloudevents

CRASHES_MAX = 3
"""A run becomes stuck if the process died this often while the run's body handled one message."""
_BODY_KILLS_PROCESS = Failure(
    "StuckError",
    f"the process ended {CRASHES_MAX} times while the body was running; look for an endless loop, deploy the fix, and "
    "then use `sixfold workflows resume`",
)
_MESSAGE_IS_DEAD_LETTER = Failure(
    "StuckError",
    "a message for the run could not be stored, and is a dead letter of the workflow; fix the cause that it names, "
    "redrive it, and then use `sixfold workflows resume`",
)
_FAILURE_BYTES_MAX = 400_000
_RESULT_FAILURE_BYTES_MAX = 20_000
_WORKER_ERRORS = (BusError, errors.TemporaryError, errors.DeclarationError)
"""The worker handles these as it does for any function."""
_REJECTIONS = (outcomes.ConflictError, failures.UndeliverableError)
"""They make a message a dead letter, and leave its run as it is."""


class Owner:
    """Implements `worker.processing.extension.Extension` for one workflow."""

    def __init__(self, workflow: AnyWorkflow, parts: WorkerParts) -> None:
        self._workflow = workflow
        self._parts = parts
        self._cache = ExecutionCache(parts.settings.cached_runs_max)
        self._scheduler = Scheduler(workflow, parts, self._apply_result)
        self._result_slot = WorkerSlot(timeout_s=parts.function.timeout_s)
        """Shows the watchdog a body that never returns from `_apply_result`."""

    async def handle(self, event: Message, effects: Effects, partition: Partition) -> Results | outcomes.Skip:
        _check_message(event, effects.record.key)
        async with self._scheduler.lock:
            if event.kind == "continue" and event.failure:
                return await self._make_stuck(event, effects, partition, _MESSAGE_IS_DEAD_LETTER)
            if effects.attempt > CRASHES_MAX and effects.record.offset in partition.suspects:
                return await self._make_stuck(event, effects, partition, _BODY_KILLS_PROCESS)
            try:
                return await self._apply(event, effects, partition)
            except (*_WORKER_ERRORS, *_REJECTIONS):
                raise
            except Exception as error:  # for example an event that is too large; a retry would block the partition
                problem = Failure("StuckError", f"the run's commands cannot be stored: {failures.to_failure(error)}")
            effects = Effects(effects.function, effects.record, effects.process, effects.table_reader, effects.attempt)
            return await self._make_stuck(event, effects, partition, problem)

    async def _apply_result(self, attempt: Attempt, message: Message) -> bool:
        """Applies the end of an attempt without the inbox, so that one commit stores it and records the next steps.

        Returns False if it needs the inbox: it must not overtake a backlog, and only the inbox retries errors and
        counts the crashes of a body. The caller holds the scheduler's lock.
        """
        state = attempt.state
        has_backlog = any(partition.backlog_records or partition.paused for partition in state.partitions)
        if has_backlog or self._parts.committer.is_full or attempt.task.interruptions:
            return False
        (partition,) = (other for other in state.partitions if other.tp.topic == message.__event__.topic)
        self._result_slot.task = asyncio.current_task()
        self._result_slot.started_s = self._parts.process.clock.monotonic()
        try:
            effects = self._create_effects(attempt.task, partition)
            _check_message(message, effects.record.key)
            results = await self._apply(message, effects, partition, ending_attempts=1)
            assert isinstance(results, Results)
        except Exception:
            return False
        finally:
            self._result_slot.started_s = None

        start_steps = results.on_stored
        if start_steps is not None:
            self._scheduler.free(attempt)  # a next step has its slot, and starts only after the same commit

        def on_stored() -> None:
            if start_steps is None:
                self._scheduler.free(attempt)
            else:
                start_steps()
            if not results.outputs:  # Kafka has left the offset out. It follows, unless another step ends first.
                partition.is_note_outdated = True
                self._parts.committer.add(partition, 0, records=0)

        if state in self._scheduler.queues:
            size_bytes = max(1, results.size_bytes)  # even without rows, a commit must free the slot
            state.add_outputs(results.outputs, results.rows, size_bytes, on_stored)
            self._parts.committer.add(partition, size_bytes, records=0)
            self._parts.counters.emitted += len(results.outputs)
        return True

    def _create_effects(self, task: store.Task, partition: Partition) -> Effects:
        """Emitted events name the last message of the inbox as their cause. The source makes their ids unique."""
        process = self._parts.process
        offset = max(0, partition.position - 1)
        record = Record(*partition.tp, offset, clocks.now_ms(process.clock), task.run_id.encode(), b"", ())
        cause = cloudevents.Attributes(id=task.causation_id, type=record.topic, source=f"{task.path}/{task.starts}")
        return Effects(self._parts.function, record, process, partition.state.tables, _attributes=cause)

    async def _make_stuck(
        self, message: Message, effects: Effects, partition: Partition, problem: Failure
    ) -> Results | outcomes.Skip:
        """If even that fails, `message` becomes a dead letter, and a message without its content makes the run stuck."""
        try:
            return await self._apply(message, effects, partition, problem)
        except (*_WORKER_ERRORS, *_REJECTIONS):
            raise
        except Exception as error:
            if errors.find_transient_cause(error) is not None:
                raise
            if problem is not _MESSAGE_IS_DEAD_LETTER:
                failure = inbox.encode_failure(_MESSAGE_IS_DEAD_LETTER)
                notice = type(message)(run_id=message.run_id, kind="continue", failure=failure)
                self._scheduler.send(partition.state, notice)
            raise errors.PermanentError(
                f"the run {message.run_id!r} cannot store this message: {failures.to_failure(error)}"
            ) from error

    async def _apply(
        self,
        message: Message,
        effects: Effects,
        partition: Partition,
        problem: Failure | None = None,
        *,
        ending_attempts: int = 0,
    ) -> Results | outcomes.Skip:
        scheduler = self._scheduler
        state = partition.state
        transition = Transition(
            self._workflow,
            message,
            effects,
            self._cache,
            free_slots=scheduler.count_free_slots(state, ending_attempts),
            process=scheduler.process_id,
            rng=self._parts.rng,
            is_redriven=partition.tp.topic == self._parts.function.retry_topic,
        )
        is_stored = False
        try:
            await transition.apply(problem, resumes_manually=problem in (_BODY_KILLS_PROCESS, _MESSAGE_IS_DEAD_LETTER))
            if transition.skip is not None:
                await self._publish_reports(effects, partition)
                return transition.skip
            results = await self._parts.encode(effects)
            is_stored = state in scheduler.queues
        except outcomes.ConflictError:
            await self._publish_reports(effects, partition)
            raise
        finally:
            transition.close(is_stored=is_stored)
        if not is_stored:
            return results  # the partition was lost meanwhile, so the worker drops them
        scheduler.queues[state].stuck_runs += transition.stuck_change
        self._parts.counters.newly_stuck_runs += transition.stuck_change > 0
        self._parts.counters.failed_runs += transition.has_failed
        if transition.cancelled_paths:
            scheduler.cancel(transition.cancelled_paths)
        if transition.queued_ms is not None:
            scheduler.note_queued(state, transition.queued_ms)
        if not transition.started_tasks:
            return results
        return msgspec.structs.replace(results, on_stored=scheduler.reserve(state, transition.started_tasks))

    async def _publish_reports(self, effects: Effects, partition: Partition) -> None:
        """Wakes the client whose start is left out or a dead letter. The worker drops the effects of such a record."""
        results = await self._parts.encode(effects)
        if results.outputs and partition.state in self._scheduler.queues:
            partition.state.add_outputs(results.outputs, {}, results.size_bytes, None)
            self._parts.committer.add(partition, results.size_bytes, records=0)

    async def run(self, stopping: asyncio.Event) -> None:
        try:
            await self._scheduler.run(stopping)
        finally:
            self._cache.clear()

    def on_assigned(self, state: PartitionState) -> None:
        self._scheduler.add(state)

    async def wait(self, states: Sequence[PartitionState], within_s: float) -> None:
        await self._scheduler.wait(states, within_s)

    async def drain(self, states: Sequence[PartitionState], within_s: float) -> None:
        await self._scheduler.drain(states, within_s)

    def on_lost(self, state: PartitionState) -> None:
        self._scheduler.remove(state)
        self._cache.clear(state.number)

    @property
    def is_busy(self) -> bool:
        return self._scheduler.is_busy

    @property
    def busy_share(self) -> float:
        return self._scheduler.busy_share

    def list_due_times_s(self) -> Sequence[float]:
        clock = self._parts.process.clock
        offset_s = clock.monotonic() - clocks.now_ms(clock) / 1000
        return [due_ms / 1000 + offset_s for due_ms in self._scheduler.list_retry_times_ms()]

    def list_calls(self) -> Sequence[tuple[float, WorkerSlot]]:
        calls = self._scheduler.list_async_calls()
        started_s = self._result_slot.started_s
        return calls if started_s is None else [*calls, (started_s, self._result_slot)]

    def update_gauges(self) -> None:
        counters = self._parts.counters
        counters.running += self._scheduler.running
        counters.stuck_runs = sum(queue.stuck_runs for queue in self._scheduler.queues.values())
        counters.step_age_s = self._scheduler.measure_step_age_s()
        counters.blockers += self._scheduler.list_blockers()
        for name in self._workflow.steps:
            counters.completed_steps.setdefault(name, 0)


def _check_message(message: Message, key: bytes | None) -> None:
    """Raises PermanentError for a message that no part of Sixfold has written."""
    run_id = message.run_id.encode()
    if run_id != key or not 0 < len(run_id) <= RUN_ID_BYTES_MAX:
        raise errors.PermanentError(
            f"expected a run id of 1 to {RUN_ID_BYTES_MAX} bytes that is also the record's key, found "
            f"{message.run_id[:100]!r}; use the client to write into the inbox"
        )
    texts = (message.name, message.history_id, "" if message.parent is None else repr(message.parent))
    if (
        len(message.data) > history.VALUE_BYTES_MAX
        or len(message.failure) > (_RESULT_FAILURE_BYTES_MAX if message.data else _FAILURE_BYTES_MAX)
        or sum(map(len, texts)) > store.REASON_CHARS_MAX
    ):
        raise errors.PermanentError(
            f"the message for the run {message.run_id!r} is too large; its value may have {history.VALUE_BYTES_MAX:,} "
            "bytes"
        )
