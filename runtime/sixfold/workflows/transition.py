"""`Transition`: what one message of the inbox does to its run. All of it is committed together with the message's offset.

A message becomes an entry, which joins the end of the run's pending entries. The run then applies these in order,
unless it is stuck. Signals that it cannot take wait in its backlog.
"""

from __future__ import annotations

import contextlib
import datetime
import random
from collections import Counter

import msgspec
import structlog

from sixfold import errors, outcomes, row_codec
from sixfold.declaration.functions import Retry
from sixfold.invocation.context import Context
from sixfold.invocation.effects import Effects
from sixfold.state.table import Table
from sixfold.state.timer_store import NEAR_MS
from sixfold.worker.failures import retry
from sixfold.workflows import failures, history, inbox, redrive, repeats, signal_order, store, unreceived_signals
from sixfold.workflows.cache import ExecutionCache
from sixfold.workflows.declaration import AnyWorkflow, get_event_codec
from sixfold.workflows.execution import Execution
from sixfold.workflows.failures import OperatorRequiredError, RunNotResumableError, StuckError, UndeliverableError
from sixfold.workflows.history import Action, Command, Entry, EntryKind, Failure, Outcome, Waiting
from sixfold.workflows.inbox import Message, Parent
from sixfold.workflows.pending_entries import PendingEntries
from sixfold.workflows.store import Head, Pending, RunInfo, Task
from sixfold.workflows.unreceived_signals import UnreceivedSignals
from sixfold_events.records import cloudevents

DUPLICATE_SIGNAL_S = 86400
"""How long a run recognizes a signal that arrives twice."""
TAIL_BYTES_MAX = 2_000
"""Size of the entries in a run's main row, above which they move to a page."""
ROWS_MAX = 500
BYTES_MAX = 4_000_000
"""The entries or rows of one transition. A message of the kind `continue` takes care of the rest."""

_ENTRY_KINDS: dict[str, EntryKind] = {"completed": "result", "cancelled": "cancelled"}
_PROCESS_DIED = Failure("ProcessDiedError", "the process ended or lost its partition during the attempt")


def _is_repeatable(pending: Pending) -> bool:
    """Whether the entry ends a step or a child without a result that the code can use."""
    entry = pending.entry
    is_unusable = entry.kind in ("error", "cancelled") or (entry.kind == "result" and entry.failure is not None)
    return is_unusable and not pending.is_repeated


class Transition:
    """Handles one message. Its rows, timers and events go to `effects`. Call `apply` once, and then `close`."""

    def __init__(
        self,
        workflow: AnyWorkflow,
        message: Message,
        effects: Effects,
        cache: ExecutionCache,
        *,
        free_slots: int,
        process: int,
        rng: random.Random,
        is_redriven: bool = False,
    ) -> None:
        """Up to `free_slots` steps are recorded as running in `process`. Others join the queue."""
        self.started_tasks: list[Task] = []
        """The steps to start after the commit."""
        self.cancelled_paths: set[str] = set()
        """The recorded steps that the run no longer needs."""
        self.queued_ms: int | None = None
        """When the first step that has joined the queue is due; 0 if one has left it."""
        self.stuck_change = 0
        """1 if the run has become stuck, -1 if it is no longer stuck."""
        self.has_failed = False
        """Whether the run has just ended as failed."""
        self.skip: outcomes.Skip | None = None
        """Set if the message is left out."""
        self._is_redriven = is_redriven
        self._workflow = workflow
        self._message = message
        self._effects = effects
        self._cache = cache
        self._free_slots = free_slots
        self._process = process
        self._rng = rng
        self._ctx = Context(effects)
        self._rows: Table[bytes] = effects.open_table(store.TABLE, bytes)
        self._now_ms = effects.time_ms
        self._head: Head
        self._execution: Execution | None = None
        self._pending: PendingEntries
        self._signals: UnreceivedSignals
        self._size_bytes = 0
        self._rejected_signals = 0
        self._is_full = False
        self._start_version = 0
        """The version that an operator has chosen for a run that is stuck at its start."""
        self._may_repeat = False
        """Whether an operator has resumed a run that needed one."""
        self._unreceived: Counter[str] = Counter()
        """The signals that the run will not receive, as far as this transition has found them."""

    async def apply(self, problem: Failure | None = None, *, resumes_manually: bool = False) -> None:
        """With `problem`, the run becomes stuck and its code is not called. Raises the error of a dead letter."""
        data = await self._rows.get(store.RUN + self._message.run_id)
        self._open(self._create_head() if data is None else store.decode_head(data))
        old_status = self._head.info.status
        old_failure = self._head.info.failure
        if not await self._accept():
            return
        if not self._head.has_started:
            await self._save_early_signals()
            return
        info = self._head.info
        self._effects.set_correlation_id(info.correlation_id)
        if problem is not None and not info.has_ended:
            self._become_stuck(problem)
        try:
            await self._advance()
        except StuckError as error:
            self._become_stuck(Failure(type(error).__name__, str(error)))
        if info.status == "stuck" and (old_status != "stuck" or info.failure != old_failure):
            self._rows.put(store.STUCK + info.id, store.RESUME_MANUALLY if resumes_manually else b"")
            self._report("stuck", info.parent, failure=info.failure)
        elif info.status != "stuck" and old_status == "stuck":
            self._rows.delete(store.STUCK + info.id)
        self.stuck_change = (info.status == "stuck") - (old_status == "stuck")
        self.has_failed = info.status == "failed" and old_status != "failed"
        info.updated_ms = self._now_ms
        info.offset = self._effects.record.offset
        has_waiting_signals = info.has_ended and await self._collect_signals()
        await (self._save_ended(has_waiting_signals=has_waiting_signals) if info.has_ended else self._save_open())

    def _open(self, head: Head) -> None:
        self._head = head
        self._pending = PendingEntries(head, self._rows, self._now_ms)
        self._signals = UnreceivedSignals(self._workflow, head, self._rows, self._ctx, self._now_ms)

    def close(self, *, is_stored: bool) -> None:
        """Caches the run's coroutine if the effects will be committed and it may continue soon. Ends it otherwise."""
        execution, self._execution = self._execution, None
        if execution is not None and is_stored and not self._is_asleep():
            self._cache.put(self._head, self._effects.record.partition, execution)
        elif execution is not None:
            execution.close()

    def _is_asleep(self) -> bool:
        """Whether the run waits only for far timers."""
        waiting = self._head.info.waiting
        near_until_ms = self._now_ms + NEAR_MS
        return not waiting.signals and all(
            command.kind == "timer" and command.due_ms > near_until_ms for command in waiting.commands
        )

    # From a message to an entry.

    async def _accept(self) -> bool:
        """Returns False if the message does not change the run."""
        message = self._message
        info = self._head.info
        match message.kind:
            case "start" | "signal" if self._is_redriven and self._forward_to_new_id():
                return False
            case "start":
                return await self._accept_start()
            case "cancel" | "terminate" | "resume" if not (
                self._head.has_started or message.parent or message.is_automatic
            ):
                raise UndeliverableError(
                    f"expected a run {message.run_id!r} to {message.kind}, found none; redrive this after its start"
                )
            case "signal":
                return await self._accept_signal()
            case "attempt":
                return await self._accept_attempt()
            case "resume" if not message.is_automatic:
                return await self._accept_resume()
            case "timer" if not message.history_id:
                return info.has_ended or not self._head.has_started
        if info.has_ended:
            return self._accept_after_end()
        if not self._head.has_started or message.parent not in (None, info.parent):
            return False
        await self._accept_in_open_run()
        return True

    async def _accept_in_open_run(self) -> None:
        message = self._message
        is_stuck = self._head.info.status == "stuck"
        match message.kind:
            case "timer":
                self._add(Entry("timer", self._now_ms, message.number), message.history_id)
            case "child":
                kind = _ENTRY_KINDS.get(message.ending, "error")
                failure = inbox.decode_failure(message.failure)
                entry = Entry(kind, self._now_ms, message.number, message.name, message.data, failure)
                self._add_published(entry, message.history_id)
            case "cancel":
                # In a stuck run, it comes first. So the code may never reach its bug, and can undo its steps.
                (self._pending.first if is_stuck else self._pending.last).append(Pending(Entry("cancel", self._now_ms)))
                await self._resume()
            case "resume":
                await self._resume()
            case "terminate":
                await self._terminate()

    def _accept_after_end(self) -> bool:
        info = self._head.info
        if self._message.kind == "terminate" and info.status == "failed":
            info.status = "cancelled"
            info.ended_ms = self._now_ms  # so nobody resumes it, and `signal_with_start` can use its id
            return True
        return self._message.kind == "continue"

    def _create_head(self) -> Head:
        record = self._effects.record
        position = cloudevents.build_source_key(
            record.topic, record.partition, record.offset, timestamp_ms=record.timestamp_ms
        )
        token = cloudevents.derive_event_id(self._message.run_id, position, 0)[:24]
        return Head(token, RunInfo(id=self._message.run_id, status="running"))

    def _forward_to_new_id(self) -> bool:
        """Returns whether `by=` has changed since the message became a dead letter, and then sends it to that run."""
        message = self._message
        run_id = message.run_id
        for cls in self._workflow.by:
            if cls.__event__.type == message.name and message.parent is None:
                with contextlib.suppress(errors.PermanentError, row_codec.RowTypeError):  # the event lacks the field
                    run_id = self._workflow.get_run_id(get_event_codec(cls).decode(message.data))
        if run_id != message.run_id:
            self._ctx.emit(msgspec.structs.replace(message, run_id=run_id, failure=b""))
        return run_id != message.run_id

    async def _accept_start(self) -> bool:
        message = self._message
        if self._head.has_started and not await self._replace_run():
            return False
        self._begin(self._create_event_entry("start"))
        self._head.start = repeats.identify_start(message, self._effects)
        self._head.info.parent = message.parent
        return True

    async def _replace_run(self) -> bool:
        """Decides on a start whose id is in use. Returns whether its run replaces the old one. Raises ConflictError.

        Only a redrive does that: a producer that repeats an order with a new time must not have it charged twice.
        """
        message = self._message
        head = self._head
        if message.parent not in (None, head.info.parent):
            problem = f"{self._workflow.name} already has a run {message.run_id!r}; give the child another id"
            self._report("rejected", message.parent, failure=Failure("RunExistsError", problem))
            return False
        try:
            self.skip = repeats.judge_start(await self._identify_start(), message, self._effects, self._advise_start())
        except outcomes.ConflictError:
            if self._is_redriven and await self._is_replaceable():
                self._open(self._create_head())
                return True
            self._report_duplicate()
            raise
        self._report_duplicate()
        return False

    async def _identify_start(self) -> store.StartIdentity:
        if self._head.start is not None:
            return self._head.start
        entries = await store.read_history(self._rows, self._head) or []
        data = next((entry.data for entry in entries if entry.kind == "start"), b"")
        return store.StartIdentity(repeats.compute_digest(self._message.name, data))

    def _advise_start(self) -> str:
        status = self._head.info.status
        condition = "after `sixfold workflows cancel --force`" if status == "failed" else "when that run has ended"
        return (
            f"That run is {status}. If each event needs a run, set by= to a field that differs for each, and redrive. "
            f"Without that, a redrive {condition} replaces it by a run of this event"
        )

    async def _is_replaceable(self) -> bool:
        """Whether the run is over for good, and its other rows expire by themselves."""
        head = self._head
        if head.info.status not in ("completed", "cancelled") or head.has_leftovers:
            return False
        has_waiting_signals = await self._signals.reject_after_end(lambda _: False)
        return not has_waiting_signals and head.add_expiring_key() is None

    def _report_duplicate(self) -> None:
        if self._message.parent is None and not self._message.source_ms:
            self._report("rejected", None)  # the client may be waiting for news of its start

    def _begin(self, start: Entry) -> None:
        info = self._head.info
        effects = self._effects
        info.started_ms = self._now_ms
        info.start_offset = effects.record.offset
        info.correlation_id = effects.attributes.correlation_id or effects.event_id
        if not self._head.backlog.is_empty:
            self._signals.cancel_timer()
        self._add(start)

    def _create_start_for_signal(self) -> Entry:
        self._head.awaits_first_signal = True
        event = self._workflow.create_start_event(self._message.run_id)
        return Entry("start", self._now_ms, name=event.__event__.type, data=self._workflow.encode_event(event))

    async def _accept_signal(self) -> bool:
        message = self._message
        info = self._head.info
        key = store.format_signal_key(message.run_id, self._effects.event_id)
        digest = repeats.compute_digest(message.name, message.data)
        if (failure := inbox.decode_failure(message.failure)) is not None and not self._is_redriven:
            raise UndeliverableError(failure.message)
        seen = await self._rows.get(key)
        has_same_content = seen in (digest, b"")  # version 0.1.0 has stored no digest
        if seen is not None and (has_same_content or not self._is_redriven):
            cure = "Give each event its own id. A redrive passes this one to its run"
            self.skip = repeats.judge_event(self._effects, has_same_content=has_same_content, cure=cure)
            return False
        can_start = self._workflow.starts_on_signal(message.name)
        if self._is_redriven and info.status != "failed" and not info.accepts_signal(can_start=can_start):
            raise UndeliverableError(unreceived_signals.describe_end(info, message.name))
        if message.is_request and not (
            info.accepts_signal(can_start=can_start) if self._head.has_started else can_start
        ):
            self._reply(self._effects.event_id, store.NO_OPEN_RUN)
            return False
        self._rows.put(key, seen or digest, ttl_s=DUPLICATE_SIGNAL_S)
        if can_start:
            info.may_restart = info.status in ("completed", "cancelled")
            if not self._head.has_started:
                self._begin(self._create_start_for_signal())
        signal = self._create_event_entry("signal")
        signal.is_request = message.is_request
        self._add_published(signal)
        return True

    async def _accept_resume(self) -> bool:
        """A parent that sends it waits for the run's end again. So it gets a report if the run cannot continue."""
        message = self._message
        info = self._head.info
        if message.parent not in (None, info.parent):
            self._reject_resume("it has expired, or its id belongs to another run")
            return False
        if info.status == "stuck":
            self._may_repeat = info.failure is not None and info.failure.type == OperatorRequiredError.__name__
            await self._resume()
            return True
        if info.status == "failed" and message.parent == info.parent:
            return await self._redrive()
        if info.status == "cancelled":
            self._reject_resume("it was cancelled")
        elif info.status == "completed" and message.parent is not None:
            self._report("completed", info.parent, info.result)
        return False

    def _reject_resume(self, reason: str) -> None:
        if self._message.parent is None:
            raise UndeliverableError(f"the run {self._message.run_id!r} cannot be resumed: {reason}")
        self._report("rejected", self._message.parent, failure=Failure(RunNotResumableError.__name__, reason))

    async def _redrive(self) -> bool:
        """Continues a failed run from its failed step. Returns False if that is impossible."""
        head = self._head
        try:
            plan = redrive.plan(await store.read_history(self._rows, head) or [])
        except RunNotResumableError as error:
            self._reject_resume(str(error))
            return False
        await store.truncate_history(self._rows, head, plan.length)
        for pending in plan.pending:
            pending.entry.time_ms = self._now_ms
        self._pending.first.extend(plan.pending)
        for timer in plan.timers:
            self._set_timer(
                msgspec.structs.replace(timer, due_ms=head.postponed_timers.get(timer.number, timer.due_ms))
            )
        self._reopen()
        self._log.info("a failed run continues from its failed step", action="run.resumed")
        return True

    def _create_event_entry(self, kind: EntryKind) -> Entry:
        message = self._message
        effects = self._effects
        original_id = effects.attributes.causation_id if message.source_ms else ""
        event_id = (original_id or effects.event_id)[: store.EVENT_ID_CHARS_MAX]
        return Entry(kind, self._now_ms, name=message.name, data=message.data, event_id=event_id)

    async def _accept_attempt(self) -> bool:
        message = self._message
        key = store.RUNNING + store.format_step_path(message.history_id, message.number)
        data = await self._rows.get(key)
        task = None if data is None else store.decode_task(data)
        if task is None or (task.starts, task.run_id) != (message.starts, message.run_id):
            return False  # a later start is running, and nothing may overtake it
        self._rows.delete(key)
        if self._head.info.has_ended or task.history_id != self._head.history_id:
            return False
        failure = _PROCESS_DIED if message.ending == "interrupted" else inbox.decode_failure(message.failure)
        is_interrupted = message.ending == "interrupted"
        is_excused = message.ending == "released" and message.delay_ms > 0
        task.excused += is_excused
        is_counted = (is_interrupted or is_excused or message.ending == "retryable") and task.note_end(
            is_interrupted=is_interrupted
        )
        step = self._workflow.steps.get(task.name)
        policy = Retry() if step is None else step.retry
        if message.ending == "completed":
            self._add_step_entry("result", task, failure, message.data)
        elif message.ending == "failed" or (is_counted and task.attempt - task.excused >= policy.attempts_max):
            self._add_step_entry("error", task, failure)
        elif task.is_cancelled:
            self._add_step_entry("cancelled", task, failure)
        elif message.ending == "unrunnable":
            if step is not None:
                self._add_step_entry("retry", task, failure)
            task.time_ms = 0
            self._rows.put(store.WAITING + task.path, store.encode(task))
            self._become_stuck(Failure("StuckError", f"the step {task.name} runs again after a fix: {failure}"))
        elif message.ending == "released" and not is_excused:
            if failure is not None:  # otherwise the handler was not called
                self._add_step_entry("retry", task, failure)
            self._schedule(task)
        else:
            self._add_step_entry("retry", task, failure)
            backoff_ms = round(retry.compute_backoff_s(policy, task.attempt, self._rng) * 1000) if is_counted else 0
            task.attempt += is_counted
            self._schedule(task, max(backoff_ms, message.delay_ms))
        return True

    def _add_step_entry(self, kind: EntryKind, task: Task, failure: Failure | None = None, data: bytes = b"") -> None:
        entry = Entry(kind, self._now_ms, task.number, task.name, data, failure, attempt=task.attempt)
        entry.started_ms = task.time_ms
        entry.ended_ms = self._now_ms
        self._add(entry, task.history_id)

    def _add(self, entry: Entry, history_id: str = "") -> None:
        self._pending.last.append(Pending(entry, history_id))

    def _add_published(self, entry: Entry, history_id: str = "") -> None:
        published_ms = signal_order.compute_published_ms(self._message, self._effects.record, self._now_ms)
        self._pending.last.append(Pending(entry, history_id, published_ms))

    async def _resume(self) -> None:
        info = self._head.info
        if info.status != "stuck":
            return
        info.status = "running"
        info.failure = None
        async for page in store.scan_pages(self._rows, f"{store.WAITING}{self._head.history_id}/"):
            for task in (store.decode_task(data) for _, data in page):
                if not task.time_ms:
                    self._enqueue(task, self._now_ms)

    async def _terminate(self) -> None:
        self._execution = self._cache.take(self._head)
        async for page in store.scan_pages(self._rows, f"{store.WAITING}{self._head.history_id}/"):
            for _, data in page:
                self._dequeue(store.decode_task(data))
        child_names = {child.name for child in self._workflow.children}
        entries = await store.read_history(self._rows, self._head) or []
        steps = []
        for command in history.list_open_commands(entries):
            if command.kind == "timer":
                self._cancel_timer(command)
            elif command.kind == "step":
                steps.append(command.name)
                self.cancelled_paths.add(store.format_step_path(self._head.history_id, command.number))
            elif command.name in child_names:
                self._send_to_child(command, "cancel")
            else:
                self._log.warning(
                    "a child continues, because children= lacks its workflow; cancel it yourself",
                    action="child.orphaned",
                    child=f"{command.name}/{command.run_id}",
                )
        self._append(Entry("terminate", self._now_ms, unfinished_steps=tuple(steps[: store.WAITING_COMMANDS_MAX])))
        failure = Failure("Terminated", "the run was ended without running its code")
        self._end(Outcome("cancelled", failure=failure, signals=tuple(history.find_unreceived(entries).values())))

    # From entries to commands.

    async def _advance(self) -> None:
        """Applies pending entries. Raises StuckError."""
        head = self._head
        info = self._head.info
        if info.status == "running" and self._message.kind == "resume":
            await self._replay_with_version(self._message.number or info.version)
        for _ in range(ROWS_MAX):
            if info.status != "running" or self._size_bytes > BYTES_MAX:
                return
            pending = await self._pending.pop(self._load_execution)
            if pending is None:
                return
            if pending.history_id not in ("", head.history_id):
                continue
            try:
                await self._apply_pending(pending)
            except StuckError as error:
                self._pending.first.appendleft(pending)
                if not (self._may_repeat and isinstance(error, OperatorRequiredError) and _is_repeatable(pending)):
                    raise
                pending.is_repeated = True
                self.close(is_stored=False)

    async def _replay_with_version(self, version: int) -> None:
        """The run keeps its version if the code cannot replay it with the new one. Raises StuckError."""
        info = self._head.info
        old_version, info.version = info.version, version
        try:
            execution = await self._load_execution()
        except StuckError as error:
            info.version = old_version
            if version != old_version:
                raise type(error)(f"version {version} is rejected, so it keeps {old_version}: {error}") from error
            raise
        if not execution.has_started:
            self._start_version = self._message.number

    async def _apply_pending(self, pending: Pending) -> None:
        execution = await self._load_execution()
        entry = pending.entry
        is_published = pending.published_ms > 0 and not pending.is_repeated
        if is_published and self._pending.held_signals.hold_if_late(pending, execution):
            return
        if is_published and entry.kind == "signal" and self._pending.backlog.is_needed(execution):
            self._pending.backlog.append(entry)
            self._size_bytes += len(entry.data)
        elif pending.is_repeated and entry.number not in execution.waiting.cancelling:
            await self._repeat(entry, execution)
        else:
            await self._apply_entry(entry, execution)

    async def _repeat(self, ending: Entry, execution: Execution) -> None:
        """Starts the step or the child again that `ending` would end.

        A step has the same key, and all its attempts. The timeouts around it begin again.
        """
        action = execution.open_actions.get(ending.number)
        if action is None:
            return
        if ending.started_ms or ending.failure:
            await self._apply_entry(msgspec.structs.replace(ending, kind="retry", data=b""), execution)
        for number, duration_ms in execution.find_timeouts(ending.number).items():
            self._head.postponed_timers[number] = due_ms = self._now_ms + duration_ms
            self._set_timer(Command("timer", number, due_ms=due_ms))
        execution.postpone_timers(self._head.postponed_timers)
        if action.command.kind == "step":
            await self._execute(action)
        else:
            self._send_to_child(action.command, "resume")

    async def _load_execution(self) -> Execution:
        head = self._head
        if self._execution is None:
            self._execution = self._cache.take(head)
        if self._execution is None:
            entries = await store.read_history(self._rows, head)
            if entries is None:
                raise StuckError("a part of the history is missing in the table; end the run by force")
            self._execution = Execution(self._workflow, head.info.id, head.history_id)
            self._execution.replay(entries)
            self._execution.postpone_timers(head.postponed_timers)
        return self._execution

    async def _apply_entry(self, entry: Entry, execution: Execution) -> None:
        if entry.kind == "cancel" and not execution.has_started:
            signals = history.find_unreceived(await store.read_history(self._rows, self._head) or [])
            self._append(entry)
            self._end(Outcome("cancelled", signals=tuple(signals.values())))
            return
        if not execution.accepts(entry):
            return
        if entry.kind == "timer" and entry.time_ms < self._head.postponed_timers.get(entry.number, 0):
            self._set_timer(execution.open_actions[entry.number].command)  # this entry is for its former time
            return
        if entry.kind == "start":
            entry.version = self._head.info.version = self._start_version or self._workflow.version
            self._start_version = 0
        actions = execution.apply(entry)
        self._append(entry)
        for action in actions:
            await self._execute(action)
        for event_id, reply in execution.replies.items():
            self._reply(event_id, reply)
        if entry.received:
            self._head.awaits_first_signal = False
        if execution.outcome is not None:
            self._head.info.state = execution.state
            (self._start_again if execution.outcome.status == "again" else self._end)(execution.outcome)

    def _append(self, entry: Entry) -> None:
        head = self._head
        data = store.encode(entry)
        if entry.unfinished_steps:
            self._log.warning(
                "a run ends while steps are in progress, so they may or may not take effect; await them, and undo work "
                "inside run.compensation()",
                action="run.unfinished_steps",
                steps=list(entry.unfinished_steps),
            )
        head.tail.append(msgspec.Raw(data))
        head.info.entries += 1
        head.history_bytes += len(data)
        self._size_bytes += len(data)
        if sum(map(len, head.tail)) > TAIL_BYTES_MAX:
            self._rows.put(store.format_page_key(head.history_id, head.pages), store.encode(head.tail))
            head.pages = head.pages + 1
            head.tail = []

    async def _execute(self, action: Action) -> None:
        command = action.command
        head = self._head
        self._size_bytes += len(action.data)
        match command.kind:
            case "step":
                info = head.info
                cause = self._effects.event_id
                self._schedule(
                    Task(
                        info.id, head.history_id, command.number, command.name, action.data, info.correlation_id, cause
                    )
                )
            case "cancel_step":
                await self._cancel_step(command)
            case "timer":
                self._set_timer(command)
            case "cancel_timer":
                self._cancel_timer(command)
            case "emit" if action.event is not None:
                self._ctx.emit(action.event)
            case "child":
                (child,) = (child for child in self._workflow.children if child.name == command.name)
                self._send_to_child(command, "start", name=child.on.__event__.type, data=action.data)
            case "cancel_child":
                self._send_to_child(command, "cancel")

    def _schedule(self, task: Task, delay_ms: int = 0) -> None:
        if delay_ms or task.is_suspect or len(self.started_tasks) >= self._free_slots:
            self._enqueue(task, self._now_ms + delay_ms)
        else:
            store.put_running(self._rows, task, now_ms=self._now_ms, process=self._process)
            self.started_tasks.append(task)

    def _enqueue(self, task: Task, due_ms: int) -> None:
        store.put_waiting(self._rows, task, due_ms)
        self.queued_ms = due_ms if self.queued_ms is None else min(self.queued_ms, due_ms)

    def _dequeue(self, task: Task) -> None:
        store.delete_waiting(self._rows, task)
        self.queued_ms = 0

    async def _cancel_step(self, command: Command) -> None:
        """If the step has neither row, its end is already among the pending entries."""
        path = store.format_step_path(self._head.history_id, command.number)
        if (data := await self._rows.get(store.RUNNING + path)) is not None:
            task = store.decode_task(data)
            task.is_cancelled = True
            self.cancelled_paths.add(path)
            self._rows.put(store.RUNNING + path, store.encode(task))
        elif (data := await self._rows.get(store.WAITING + path)) is not None:
            self._dequeue(store.decode_task(data))
            self._add(Entry("cancelled", self._now_ms, command.number, command.name), self._head.history_id)

    def _set_timer(self, command: Command) -> None:
        message = type(self._message)(
            run_id=self._message.run_id, kind="timer", history_id=self._head.history_id, number=command.number
        )
        delay = datetime.timedelta(milliseconds=command.due_ms - self._now_ms)
        self._ctx.schedule(delay, message, name=self._format_timer_name(command))

    def _cancel_timer(self, command: Command) -> None:
        self._ctx.unschedule(self._format_timer_name(command))

    def _format_timer_name(self, command: Command) -> str:
        return f"{self._message.run_id}/{self._head.history_id}/{command.number:09d}"  # orders equal times

    def _send_to_child(self, command: Command, kind: inbox.MessageKind, name: str = "", data: bytes = b"") -> None:
        head = self._head
        parent = Parent(
            workflow=self._workflow.name, run_id=head.info.id, history_id=head.history_id, number=command.number
        )
        cls = inbox.get_message_class(command.name)
        self._ctx.emit(cls(run_id=command.run_id, kind=kind, name=name, data=data, parent=parent))

    def _continue_later(self) -> None:
        self._ctx.emit(type(self._message)(run_id=self._message.run_id, kind="continue"))

    # Changes of the status.

    def _become_stuck(self, failure: Failure) -> None:
        self._execution = self._execution or self._cache.take(self._head)
        self.close(is_stored=False)
        info = self._head.info
        info.status = "stuck"
        info.failure = Failure(failure.type, failure.message[: store.REASON_CHARS_MAX])
        self._log.error(
            "a run is stuck; it keeps its messages, and continues after a fix of the cause",
            action="run.stuck",
            reason=str(info.failure),
        )

    def _start_again(self, outcome: Outcome) -> None:
        self.close(is_stored=False)
        head = self._head
        info = self._head.info
        for page in range(head.pages):
            self._rows.delete(store.format_page_key(head.history_id, page))
        head.pages = 0
        head.expiring_pages = 0
        head.tail = []
        head.history_bytes = 0
        head.postponed_timers = {}
        head.checked_entries = 0
        info.restarts = info.restarts + 1
        info.entries = 0
        info.waiting = Waiting()
        start = Entry("start", self._now_ms, name=self._workflow.on.__event__.type, data=outcome.data)
        self._pending.first.extendleft(Pending(entry) for entry in reversed((*outcome.signals, start)))

    def _reopen(self) -> None:
        info = self._head.info
        info.status = "running"
        info.result = b""
        info.failure = None
        info.ended_ms = 0
        info.unreceived_signals = {}
        self._head.checked_entries = 0
        self._unreceived.clear()

    async def _restart(self) -> None:
        """Starts the next run of an id. It gets the unreceived signals that are no dead letters."""
        head = self._head
        info = self._head.info
        buffered = history.find_unreceived(await store.read_history(self._rows, head) or [])
        signals = [signal for position, signal in buffered.items() if position >= head.checked_entries]
        while head.backlog.start < head.checked_backlog:
            await self._pending.backlog.pop_first(end=head.checked_backlog)
        self._reopen()
        head.start = None
        info.parent = None
        info.state = {}
        info.started_ms = self._now_ms
        info.start_offset = self._effects.record.offset
        start = self._create_start_for_signal()
        self._start_again(Outcome("again", start.data, signals=tuple(map(history.reset, signals))))

    def _end(self, outcome: Outcome) -> None:
        assert outcome.status != "again"
        self.close(is_stored=False)
        info = self._head.info
        info.status = outcome.status
        info.result = outcome.data
        info.failure = outcome.failure
        info.ended_ms = self._now_ms
        info.waiting = Waiting()
        is_entity = bool(self._workflow.signal_with_start) and not self._head.awaits_first_signal
        info.may_restart = is_entity and outcome.status == "completed"
        self._unreceived.update(signal.name for signal in outcome.signals)
        self._unreceived.update(self._head.backlog.counts)
        self._report(outcome.status, info.parent, outcome.data, outcome.failure)
        if outcome.status == "failed":
            self._log.warning("a run has failed", action="run.failed", reason=str(outcome.failure))
            failures.log_dropped_attributes(self._log, outcome.failure)

    def _report(
        self, status: inbox.ReportedStatus, parent: Parent | None, data: bytes = b"", failure: Failure | None = None
    ) -> None:
        cls = inbox.get_status_class(self._workflow.name)
        run_id = self._message.run_id
        encoded = inbox.encode_failure(failure)
        offset = self._head.info.start_offset
        self._ctx.emit(
            cls(run_id=run_id, status=status, parent=parent, data=data, failure=encoded, start_offset=offset)
        )

    def _reply(self, request_id: str, data: bytes) -> None:
        """The row serves a client that has missed the event."""
        run_id = self._message.run_id
        store.put_reply(self._rows, run_id, request_id, data)
        cls = inbox.get_status_class(self._workflow.name)
        self._ctx.emit(cls(run_id=run_id, status="replied", data=data, request_id=request_id))
        self._size_bytes += 2 * len(data)

    # The rows after the transition.

    async def _save_early_signals(self) -> None:
        head = self._head
        for pending in self._pending.last:
            self._pending.backlog.append(pending.entry)
        await self._signals.expire_early(self._take_room)
        if head.backlog.is_empty:
            self._rows.delete(store.RUN + head.info.id)
        else:
            self._rows.put(store.RUN + head.info.id, store.encode(head))

    def _take_room(self, signal: Entry) -> bool:
        """Returns whether this transition can make one more signal a dead letter, and counts it."""
        self._is_full = self._rejected_signals >= ROWS_MAX or self._size_bytes > BYTES_MAX
        self._rejected_signals += 1
        self._size_bytes += len(signal.data)
        return not self._is_full

    async def _collect_signals(self) -> bool:
        """After the end, moves the signals that wait elsewhere to the backlog, and drops the other waiting entries.

        Returns whether signals remain that are no dead letters yet.
        """
        head = self._head
        info = self._head.info
        for _ in range(ROWS_MAX):
            if self._size_bytes > BYTES_MAX or (pending := await self._pending.pop_leftover()) is None:
                break
            if pending.entry.kind == "signal":
                self._pending.backlog.append(pending.entry)
                self._size_bytes += len(pending.entry.data)
                self._unreceived[pending.entry.name] += 1
        self._pending.save()
        if self._unreceived:
            info.unreceived_signals = dict(Counter(info.unreceived_signals) + self._unreceived)
        has_waiting_signals = await self._signals.reject_after_end(self._take_room)
        if info.may_restart and not head.has_leftovers and not self._is_full:
            info.may_restart = False
            if has_waiting_signals:
                self._signals.cancel_timer()
                await self._restart()
        return has_waiting_signals

    async def _save_open(self) -> None:
        head = self._head
        info = self._head.info
        execution = self._execution
        self._pending.save()
        has_work = info.status == "running" and self._pending.has_next(execution)
        if execution is not None:
            info.waiting = execution.describe_waiting(store.WAITING_COMMANDS_MAX)
            info.state = execution.state
        if not await self._set_expiry(None) or has_work:
            self._continue_later()
        self._rows.put(store.RUN + info.id, store.encode(head))

    async def _save_ended(self, *, has_waiting_signals: bool) -> None:
        """Gives the run's rows their time of expiry. The main row is the last."""
        head = self._head
        ttl_s = None
        if self._is_kept or has_waiting_signals:
            is_complete = await self._set_expiry(None) and not head.has_leftovers and not self._is_full
        else:
            ttl_s = max(1.0, self._workflow.retention.total_seconds() - (self._now_ms - head.info.ended_ms) / 1000)
            is_complete = await self._set_expiry(ttl_s) and not head.has_leftovers
        self._rows.put(store.RUN + head.info.id, store.encode(head), ttl_s=ttl_s if is_complete else None)
        if not is_complete:
            self._continue_later()

    async def _set_expiry(self, ttl_s: float | None) -> bool:
        """Lets the pages and the backlog expire, or with None keeps them. Returns False if some rows remain to do."""
        for _ in range(ROWS_MAX):
            if self._size_bytes > BYTES_MAX:
                break
            key = self._head.pop_expiring_key() if ttl_s is None else self._head.add_expiring_key()
            if key is None:
                return True
            if (value := await self._rows.get(key)) is not None:
                self._rows.put(key, value, ttl_s=ttl_s)
                self._size_bytes += len(value)
        return False

    @property
    def _is_kept(self) -> bool:
        """Whether the run is a failed entity. It does not expire, because the next run would lack its state."""
        return self._head.info.status == "failed" and bool(self._workflow.signal_with_start)

    @property
    def _log(self) -> structlog.stdlib.BoundLogger:
        logger: structlog.stdlib.BoundLogger = structlog.get_logger().bind(
            workflow=self._workflow.name, run_id=self._message.run_id
        )
        return logger
