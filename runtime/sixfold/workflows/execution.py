"""`Execution`: the coroutine of one run. It turns entries into commands, and does no I/O."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from sixfold import errors, row_codec
from sixfold.invocation import unawaited
from sixfold.workflows import checksum, failures, history
from sixfold.workflows.declaration import AnyWorkflow, encode_value
from sixfold.workflows.determinism import DeterminismWarning
from sixfold.workflows.failures import (
    Again,
    ChangedCodeError,
    OperatorRequiredError,
    StuckError,
    UnfinishedCompensationError,
)
from sixfold.workflows.history import Action, Command, Entry, Outcome, Waiting
from sixfold.workflows.loop import Task, bug_error
from sixfold.workflows.operations import Operations
from sixfold.workflows.run import Run, call_body

_CANCEL_ROUNDS_MAX = 100
_UNFINISHED_STEPS_MAX = 100
_SUCCESSES = ("completed", "again")
_DEFAULT_ADVICE = (
    "if its default has changed, pass the old one. If it has a default factory, pass a value from run.uuid(), run.now() "
    "or a step"
)


class Execution:
    """One history of a run, in memory. It is closed when it is dropped, at the latest.

    `seed` determines `run.random()`. It must be the same in each replay, and differ between the histories of one id.
    After StuckError, the execution is closed; create a new one and replay.
    """

    def __init__(self, workflow: AnyWorkflow, run_id: str, seed: str) -> None:
        self.outcome: Outcome | None = None
        """Set when the run has ended. The last command is then `end`, and nothing is open."""
        self._workflow = workflow
        self._operations = Operations(run_id, workflow.raises)
        self._loop = self._operations.loop
        self._run = Run(workflow, run_id, seed, self._operations)
        self._main: Task | None = None
        self._body_outcome: Outcome | None = None
        self._is_cancel_requested = False
        self._unawaited_calls: list[str] = []
        self._closing_tasks: list[asyncio.Task[Any]] = []
        """The tasks that close async generators."""
        self._detached_steps: set[Task] = set()
        """The tasks that are only a step, and that the body has not waited for. Its successful end cancels none."""
        self._changed_values: dict[bytes, str] = {}
        """Default values that an emitted event has in this replay and did not have before, each with its field."""
        self._new_defaults: dict[int, checksum.FieldChecksums] = {}
        """By the number of a command: the fields that its argument has in this replay, and did not have before."""
        self._finalizer = weakref.finalize(self, self._loop.close)

    @property
    def has_started(self) -> bool:
        return self._main is not None

    @property
    def waiting(self) -> Waiting:
        return self._operations.describe_waiting()

    def describe_waiting(self, commands_max: int) -> Waiting:
        """As `waiting`, with only the first commands. Its time does not grow with their number."""
        return self._operations.describe_waiting(commands_max)

    @property
    def open_actions(self) -> Mapping[int, Action]:
        """The steps, children and timers that have not ended, by number and with their arguments."""
        return self._operations.open

    @property
    def buffered_signals(self) -> int:
        """Number of the signals in the history that the code has not received."""
        return len(self._operations.signals)

    @property
    def replies(self) -> Mapping[str, bytes]:
        """The encoded values of `run.reply` after the last entry."""
        return self._operations.replies

    @property
    def state(self) -> dict[str, Any]:
        """The values of `run.set_state`, as JSON types. It is a copy."""
        return {name: msgspec.msgpack.decode(data) for name, data in self._operations.state.items()}

    def accepts(self, entry: Entry) -> bool:
        """False for a repeated or outdated message, which must not enter the history."""
        if self.outcome is not None:
            return False
        if entry.kind == "signal":
            return True
        if entry.kind == "start":
            return not self.has_started
        if entry.kind == "cancel":  # a second one would interrupt the compensations
            return self.has_started and not self._is_cancel_requested
        action = self._operations.open.get(entry.number)
        return action is not None and (action.command.kind == "timer") == (entry.kind == "timer")

    def apply(self, entry: Entry) -> list[Action]:
        """Continues the run with a new entry that it `accepts`. Sets `entry.commands`, and returns what to execute.

        Raises StuckError if the code has a bug or exceeds a limit; keep the entry and apply it again after a fix.
        """
        if not self.accepts(entry):
            raise ValueError(f"the run does not wait for {_describe_entry(entry)}; call accepts() first")
        random_checksum = self._operations.compute_random_checksum()
        try:
            actions = self._advance_compensation(entry) if self._fails_compensation(entry) else self._advance(entry)
            commands = tuple(action.command for action in actions)
            self._check_limits(commands)
            self._check_changed_values(actions)
        except BaseException:
            self.close()
            raise
        entry.commands = commands
        entry.received = tuple(self._operations.received)
        entry.new_defaults = self._new_defaults.get(entry.number, ())
        entry.has_replied = bool(self._operations.replies)
        if (new_checksum := self._operations.compute_random_checksum()) != random_checksum:
            entry.random_checksum = new_checksum
        entry.unfinished_steps = tuple(self._operations.unfinished_steps.values())[:_UNFINISHED_STEPS_MAX]
        return actions

    def replay(self, entries: Iterable[Entry]) -> None:
        """Continues the run with entries of its history. Raises ChangedCodeError, or another StuckError."""
        self._operations.is_replaying = True
        try:
            for entry in entries:
                position = self._run.history_length
                if not self.accepts(entry):
                    raise ChangedCodeError(f"the code does not wait for entry {position} ({_describe_entry(entry)})")
                if entry.new_defaults:
                    self._check_new_defaults(position, entry)
                actions = self._advance(entry)
                if tuple(action.command for action in actions) != entry.commands:
                    self._reconcile(position, entry, actions)
                if entry.random_checksum and entry.random_checksum != self._operations.compute_random_checksum():
                    raise ChangedCodeError(
                        f"up to entry {position} ({_describe_entry(entry)}), the code has drawn other values from "
                        "run.random() or run.uuid() than before; put new calls under `if run.version >= …`"
                    )
        except BaseException:
            self.close()
            raise
        finally:
            self._operations.is_replaying = False

    def find_timeouts(self, number: int) -> Mapping[int, int]:
        """Returns the durations in milliseconds of the timeouts around an open step or child, by timer number."""
        return self._operations.find_timeouts(number)

    def postpone_timers(self, due_times_ms: Mapping[int, int]) -> None:
        """Gives the open timers with these numbers another due time."""
        for number in due_times_ms.keys() & self._operations.open.keys():
            self._operations.keep_due_time(Command("timer", number, due_ms=due_times_ms[number]))

    def close(self) -> None:
        """Ends the coroutines. Their `finally` blocks run, but have no effect on the run."""
        self._finalizer()

    def _advance(self, entry: Entry) -> list[Action]:
        if self._loop.is_closing:
            raise ValueError("the execution is closed; create a new one and replay the history")
        if not self._loop.is_idle:
            raise StuckError(
                "code outside the run has woken its body; do not share events, locks or queues between runs"
            )
        self._run.history_length += 1
        self._operations.received = []
        self._operations.replies = {}
        self._operations.unfinished_steps = {}
        self._loop.now_ms = max(self._loop.now_ms, entry.time_ms)
        self._deliver(entry)
        try:
            with self._workflow.checker.watch(entry.kind, entry.name):
                self._run_until_idle()
                if self._main is not None and self._main.done():
                    self._finish(self._main, entry)
        except DeterminismWarning as warning:  # the user has made it an error
            raise StuckError(str(warning)) from warning
        self._check_awaited()
        if self.has_started and self.outcome is None and not self._operations.is_waiting:
            self._raise_unretrieved_bug()
            for task, error in self._loop.list_unretrieved_errors():
                raise StuckError(
                    f"deadlock: the body waits, but for no step, child, timer or signal. It has not retrieved the error "
                    f"of {task}; await this task, or use a TaskGroup. The error is {failures.to_failure(error)}"
                )
            raise StuckError(
                "deadlock: the body waits, but for no step, child, timer or signal; check its locks, events and queues. "
                "To wait for a cancellation, use asyncio.sleep(math.inf)"
            )
        return self._operations.take_actions()

    def _check_awaited(self) -> None:
        """Raises StuckError for a call without `await`, unless an error or a cancellation may have prevented that."""
        if not self._unawaited_calls:
            return
        call = self._unawaited_calls.pop()
        if not (self._operations.is_replaying or self._loop.has_interrupted_task):
            raise StuckError(unawaited.describe("the body", call))

    def _deliver(self, entry: Entry) -> None:
        match entry.kind:
            case "start":
                self._check_start(entry)
                self._run.version = entry.version
                body = call_body(self._workflow, entry.data, self._run, self._loop)
                # The context variables of the worker differ in a replay.
                context = contextvars.Context()
                context.run(unawaited.CALLS.set, self._unawaited_calls)
                self._main = self._loop.create_task(body, context=context)
            case "signal":
                self._workflow.get_signal_class(entry.name)  # no `receive` would ever return an unknown one
                self._operations.add_signal(self._run.history_length - 1, entry)
            case "timer":
                self._operations.fire_timer(entry.number)
            case "result" | "error" | "cancelled":
                self._operations.complete(entry)
            case "cancel" if self._main is not None:
                self._is_cancel_requested = True
                self._main.cancel()
                is_unfinished = not self._detached_steps.isdisjoint(self._loop.tasks)
                if self._body_outcome is not None and (self._body_outcome.status == "again" or is_unfinished):
                    self._body_outcome = Outcome("cancelled")
                    self._detached_steps = set()

    def _check_start(self, start: Entry) -> None:
        workflow = self._workflow
        if start.name not in ("", workflow.on.__event__.type):
            raise StuckError(
                f"the run was started by {start.name}, but this code has on={workflow.on.__event__.type}. If it belongs "
                f'to another application, give one workflow another name=. Give a renamed class type="{start.name}"'
            )
        if start.version > workflow.version:
            raise StuckError(
                f"the run needs version {start.version}, but this code has version={workflow.version}; deploy the newer "
                f"code, or let this code continue it with `sixfold workflows resume --version {workflow.version}`"
            )

    def _fails_compensation(self, entry: Entry) -> bool:
        """Whether `entry` ends a step or a child of a compensation with an error that its code would get."""
        is_awaited = entry.number in self._operations.compensating and entry.number not in self._operations.cancelling
        return is_awaited and entry.kind in ("error", "cancelled")

    def _advance_compensation(self, entry: Entry) -> list[Action]:
        """Raises OperatorRequiredError unless the error of `entry` is in `raises=`, and the block catches it."""
        if entry.failure is not None and entry.failure.type == failures.RunNotResumableError.__name__:
            return self._advance(entry)  # an operator has tried, and the child cannot continue
        operation = _describe_command(self._operations.open[entry.number].command)
        problem = OperatorRequiredError(
            f"a compensation has not finished, because its {operation} has failed "
            f"({entry.failure or 'it was cancelled'}); fix the cause, and repeat it with `sixfold workflows resume`"
        )
        if entry.failure is None or entry.failure.declared not in (cls.__name__ for cls in self._workflow.raises):
            raise problem
        try:
            return self._advance(entry)
        except UnfinishedCompensationError as error:
            raise problem from error

    def _check_changed_values(self, actions: Sequence[Action]) -> None:
        for action, (text, field) in itertools.product(actions, self._changed_values.items()):
            if text in action.data:
                raise ChangedCodeError(
                    f"the {_describe_command(action.command)} would get another value of {field} than the event that "
                    f"was emitted; {_DEFAULT_ADVICE}"
                )

    def _run_until_idle(self) -> None:
        self._loop.run_until_idle()
        if self._loop.problem is not None:
            raise self._loop.problem

    def _finish(self, main: Task, entry: Entry) -> None:
        """As `asyncio.run` does, cancels the remaining tasks and closes async generators. Ends the run after them."""
        if self._body_outcome is None:
            self._body_outcome = self._read_outcome(main)
            if self._body_outcome.status in _SUCCESSES and (entry.awaits_steps or not self._operations.is_replaying):
                self._detached_steps = set(filter(_is_detached_step, self._loop.tasks))
                entry.awaits_steps = bool(self._detached_steps)
        rounds = itertools.count()
        while self._loop.tasks or self._loop.generators:
            if next(rounds) == _CANCEL_ROUNDS_MAX:
                raise StuckError("the body has ended, but its tasks restart when they are cancelled; let them end")
            is_undoing = any(task.is_being_cancelled or task in self._closing_tasks for task in self._loop.tasks)
            leftovers = [task for task in self._loop.tasks if task not in self._detached_steps]
            if is_undoing or self._operations.compensations or (self._loop.tasks and not leftovers):
                return
            self._operations.is_ending = True
            for task in leftovers:
                task.cancel()
            if not self._loop.tasks:
                self._loop.close_generators()
                self._closing_tasks = list(self._loop.tasks)
            self._run_until_idle()
        self._raise_unretrieved_bug()
        for number in list(self._operations.open):  # timers of `loop.call_later`
            self._operations.cancel_timer(number)
        signals = tuple(map(history.reset, self._operations.signals.values()))
        self.outcome = self._add_unretrieved_error(self._body_outcome)._replace(signals=signals)
        if self.outcome.status == "completed":
            self._emit_result(main.result())
        self._operations.issue("end", self.outcome.status)

    def _add_unretrieved_error(self, outcome: Outcome) -> Outcome:
        """Turns a success into a failure. Until the end, the body could still have retrieved the error."""
        unretrieved = self._loop.list_unretrieved_errors()
        if not unretrieved or outcome.status not in _SUCCESSES:
            return outcome
        task, error = unretrieved[0]
        note = f"the body has not retrieved this error of {task}; await it, or use a TaskGroup"
        return self._to_failed_outcome(failures.list_leaves(error)[0], note)

    def _emit_result(self, result: object) -> None:
        """Publishes the returned events of `emits=`, as a function does, unless the body has emitted equal ones."""
        values = result if isinstance(result, list | tuple) else [result]
        events: list[Any] = [value for value in values if type(value) in self._workflow.emits]
        for event in [event for event in events if not self._operations.has_emitted(event)]:
            self._operations.emit(event)

    def _read_outcome(self, main: Task) -> Outcome:
        if main.cancelled():
            if not self._is_cancel_requested:
                raise _unexpected_cancellation_error()
            return Outcome("cancelled")
        error = main.exception()
        if error is None:
            try:
                return Outcome("completed", encode_value(self._workflow.result_codec, main.result(), "the result"))
            except row_codec.RowValueError as value_error:
                raise StuckError(str(value_error)) from value_error
        leaves = failures.list_leaves(error)
        for leaf in leaves:
            if not isinstance(leaf, Again) and not self._is_expected(leaf):
                raise bug_error(leaf)
        first = min(leaves, key=lambda leaf: isinstance(leaf, Again))  # a failure has priority
        if isinstance(first, Again):
            is_cancelled = self._is_cancel_requested and main.has_pending_cancellation
            return Outcome("cancelled") if is_cancelled else Outcome("again", first.data)
        note = "it left the body inside an ExceptionGroup, where only `except*` catches it"
        return self._to_failed_outcome(first, "" if first is error else note)

    def _to_failed_outcome(self, error: BaseException, note: str) -> Outcome:
        failure = failures.to_failure(error, self._workflow.raises)
        if note:
            failure = msgspec.structs.replace(failure, message=f"{failure.message} ({note})".lstrip())
        return Outcome("failed", failure=failure)

    def _is_expected(self, error: BaseException) -> bool:
        """Whether `error` means that the run has failed, and not that its code has a bug."""
        return isinstance(error, (errors.PermanentError, TimeoutError, *self._workflow.raises))

    def _raise_unretrieved_bug(self) -> None:
        for _, error in self._loop.list_unretrieved_errors():
            for leaf in failures.list_leaves(error):
                if isinstance(leaf, Again):
                    raise StuckError("run.again was called in a task that the body does not await; call it in the body")
                if not self._is_expected(leaf):
                    raise bug_error(leaf)

    def _check_limits(self, commands: Sequence[Command]) -> None:
        if self._run.history_length >= history.ENTRIES_MAX and self._body_outcome is None:
            raise StuckError(
                f"the history has reached its limit of {history.ENTRIES_MAX:,} entries; call run.again(event) when "
                f"run.history_length is {self._run.history_length:,}, and much earlier in new runs"
            )
        if len(commands) > 100 and len(msgspec.msgpack.encode(commands)) > history.COMMANDS_BYTES_MAX:
            raise StuckError(
                f"the body issued {len(commands):,} commands at once, which exceed {history.COMMANDS_BYTES_MAX:,} bytes; "
                "limit them with an asyncio.Semaphore, or pass several items to one step"
            )

    def _reconcile(self, position: int, entry: Entry, actions: Sequence[Action]) -> None:
        """Raises ChangedCodeError unless `actions` differ from the recorded commands only in harmless ways."""
        for recorded, action in itertools.zip_longest(entry.commands, actions):
            issued = action and action.command
            if recorded and issued and recorded.kind == issued.kind == "timer" and recorded.number == issued.number:
                self._operations.keep_due_time(recorded)
            elif recorded and issued and recorded == msgspec.structs.replace(issued, defaults=recorded.defaults):
                self._reconcile_defaults(recorded, action)
            else:
                raise self._changed_code_error(position, entry, recorded, issued)

    def _reconcile_defaults(self, recorded: Command, action: Action) -> None:
        """An emitted event may have a new id or the time as a default, as long as no step gets that value."""
        old_fields = dict(recorded.defaults)
        if new_defaults := tuple(pair for pair in action.command.defaults if pair[0] not in old_fields):
            self._new_defaults[recorded.number] = new_defaults
        for field in checksum.list_changed_fields(recorded.defaults, action.command.defaults):
            if action.event is None:
                raise ChangedCodeError(
                    f"the {_describe_command(recorded)} has got another value in the field {field} than the code now "
                    f"passes; {_DEFAULT_ADVICE}"
                )
            for data in checksum.list_encoded_values(action.event, field):
                self._changed_values[data] = f"{type(action.event).__name__}.{field}"

    def _check_new_defaults(self, position: int, entry: Entry) -> None:
        for field in checksum.list_changed_fields(entry.new_defaults, self._new_defaults.get(entry.number, ())):
            raise ChangedCodeError(
                f"the call of entry {position} ({_describe_entry(entry)}) has got another value in the field {field} "
                f"than the code now passes; {_DEFAULT_ADVICE}"
            )

    def _changed_code_error(
        self, position: int, entry: Entry, recorded: Command | None, issued: Command | None
    ) -> ChangedCodeError:
        before = _describe_command(recorded)
        now = _describe_command(issued)
        if recorded and issued and before == now:
            now += " with another value" if recorded.number == issued.number else " at another position"
        return ChangedCodeError(
            f"after entry {position} ({_describe_entry(entry)}), the history has: {before}; the code now does: "
            f"{now}. Restore the old behavior for this run, which has version {self._run.version}: raise version=, "
            "and put the change under `if run.version >= …`. If the run has the new behavior under the old version, "
            "use `sixfold workflows resume --version N`. If the code is unchanged, it depends on the time, randomness or the "
            "order of a set"
        )


def _is_detached_step(task: Task) -> bool:
    is_step = getattr(task.get_coro(), "cr_code", None) is Run.step.__code__
    return is_step and not task.is_watched and not task.cancelling()


def _describe_entry(entry: Entry) -> str:
    return f"{entry.kind} {entry.name or entry.number or ''}".strip()


def _describe_command(command: Command | None) -> str:
    if command is None:
        return "nothing more"
    return " ".join(filter(None, (command.kind.replace("_", " "), command.name, command.run_id)))


def _unexpected_cancellation_error() -> StuckError:
    cure = "catch it where the body awaits a task that it has cancelled"
    return StuckError(f"CancelledError left the body, but the run was not cancelled; {cure}")
