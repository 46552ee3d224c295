"""`Run`: what a workflow's body uses to call steps, receive signals, emit events and start child runs."""

from __future__ import annotations

import datetime
import random
import uuid
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, NoReturn, cast, overload

import msgspec
import structlog

from sixfold import errors, row_codec
from sixfold.declaration.functions import format_callable
from sixfold.workflows import compensation, failures, stored_values
from sixfold.workflows.checksum import compute_checksums
from sixfold.workflows.declaration import (
    AnyStep,
    AnyWorkflow,
    Workflow,
    encode_any_value,
    encode_value,
    get_event_codec,
)
from sixfold.workflows.failures import Again, OperatorRequiredError
from sixfold.workflows.history import STATE_BYTES_MAX, Entry, Failure, escape_surrogates
from sixfold.workflows.loop import WorkflowLoop, get_current_loop, list_handovers
from sixfold.workflows.operations import Operations
from sixfold_events import AnyEvent, Event
from sixfold_events.classes import models

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger


_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_NO_ARGUMENT = object()


class Run:
    """The second argument of a workflow's body.

    A call that contradicts the declaration, or passes a value that cannot be stored, makes the run stuck. The body
    cannot prevent that by catching the error.
    """

    def __init__(self, workflow: AnyWorkflow, run_id: str, seed: str, operations: Operations) -> None:
        self.id = run_id
        """The value of the field `by=` in the event that started the run."""
        self.version = 0
        """The workflow's `version=` when this history started. Guard changed code with `if run.version >= 2`."""
        self.history_length = 0
        """Entries so far: one for each signal, fired timer, attempt of a step and ended child. Call `again` well before
        50,000."""
        self._workflow = workflow
        self._seed = seed
        self._operations = operations
        self._loop = operations.loop
        self._signal_ids: set[int] = set()
        """Only to find a mistake, because Python reuses the id of a freed object."""
        self._requests: dict[int, tuple[object, str]] = {}
        """The received signals that wait for a reply and their event ids, by `id`."""

    @overload
    async def step[T](self, step: Callable[..., Coroutine[Any, Any, T]], argument: object = ..., /) -> T: ...

    @overload
    async def step[T](self, step: Callable[..., T], argument: object = ..., /) -> T: ...

    async def step(self, step: Callable[..., Any], argument: object = _NO_ARGUMENT, /) -> Any:
        """Runs a step of `steps=` with retries, and returns its stored result.

        Without `argument`, the step's parameter gets its default. Raises the step's last error if its class is in
        `raises=`, and StepError otherwise.

        A cancellation or timeout stops further attempts and waits for the running one. It then raises, even if that
        attempt succeeded, so a compensation must work in both cases. No other step or child starts during this wait.
        """
        self._check_caller()
        declared = self._workflow.find_step(step)
        if declared is None:
            name = getattr(step, "name", format_callable(step).replace("_", "-"))
            self._reject_undeclared("step", name, "steps", self._workflow.steps)
        if argument is _NO_ARGUMENT or (argument is None and not declared.takes_argument):
            if declared.needs_argument:
                self._loop.fail(f"the step {declared.name} takes an argument, but got none; pass it, or add a default")
            argument = None
            data = b""
        elif declared.takes_argument:
            description = f"the argument of the step {declared.name}"
            data = self._call_or_fail(encode_value, declared.argument_codec, argument, description)
        else:
            self._loop.fail(f"the step {declared.name} takes no argument, but got one; add a parameter for it")
        checksums = compute_checksums(argument)
        await self._operations.wait_for_cancelled_steps()
        entry = await self._wait_for_end(self._operations.issue("step", declared.name, checksums=checksums, data=data))
        if entry.kind != "result":
            raise self._to_error(entry, failures.StepError, declared.name)
        if entry.failure is not None and not self._operations.is_replaying:
            self._check_result(declared, entry.data, entry.failure)
        return _decode(self._loop, declared.result_codec, entry.data, f"the result of the step {declared.name}")

    def compensation(self) -> AbstractAsyncContextManager[None]:
        """Returns a block that always runs to its end. Undo the work of a saga in it::

            except (Declined, StepError, asyncio.CancelledError):
                async with run.compensation():
                    await run.step(refund, order)
                    await run.step(release, order)
                raise

        Each cancellation from outside the block is raised at its end: that of a user or a parent, of a task group, of a
        timeout, and of the end of the body. Timeouts and task groups inside the block work as usual.

        If a step or a child in the block fails with an error that is not in `raises=`, or if a new error leaves the
        block, the run becomes stuck. `sixfold workflows resume` then repeats the step.
        """
        self._check_caller()
        return compensation.Compensation(self._operations)

    async def child[E, T](self, workflow: Workflow[E, T], event: E, /) -> T:
        """Starts a run of a workflow in `children=`, and returns its result. The child's id comes from `event`.

        Raises the child's error if its class is in `raises=` of both workflows. Raises ChildError for other errors, if
        the child is cancelled from outside, and if its id is in use. A cancellation is passed to the child, and waits
        for its end.
        """
        self._check_caller()
        if workflow not in self._workflow.children:
            name = getattr(workflow, "name", format_callable(workflow))
            self._reject_undeclared("child", name, "children", (child.name for child in self._workflow.children))
        run_id, data = self._encode_start(workflow, event)
        checksums = compute_checksums(event)
        await self._operations.wait_for_cancelled_steps()
        number = self._operations.issue("child", workflow.name, checksums=checksums, run_id=run_id, data=data)
        entry = await self._wait_for_end(number)
        if entry.kind != "result":
            raise self._to_error(entry, failures.ChildError, f"{workflow.name}/{run_id}", workflow.raises)
        return cast(
            "T", _decode(self._loop, workflow.result_codec, entry.data, f"the result of the child {workflow.name}")
        )

    @overload
    async def receive[E](self, cls: type[E], /) -> E: ...

    @overload
    async def receive[E, E2](self, cls: type[E], other: type[E2], /) -> E | E2: ...

    @overload
    async def receive(self, *classes: type[AnyEvent]) -> Any: ...

    async def receive(self, *classes: type[Any]) -> Any:
        """Returns the oldest signal of these types that was not received yet, or waits for one.

        Any number of signals wait for this call, also from before the start. A cancelled call consumes none.
        """
        self._check_caller()
        if not classes:
            self._loop.fail("run.receive() got no event type; pass one or more types of signals=")
        for cls in classes:
            if cls not in self._workflow.signals:
                self._reject_undeclared("signal", format_callable(cls), "signals", _list_names(self._workflow.signals))
        by_type: dict[str, Any] = {cls.__event__.type: cls for cls in classes}
        entry = await self._operations.take_signal(tuple(by_type))
        codec = stored_values.get_codec(by_type[entry.name])
        signal = _decode(self._loop, codec, entry.data, f"the signal {entry.name}")
        self._signal_ids.add(id(signal))
        if entry.is_request:
            self._requests[id(signal)] = signal, entry.event_id
        return signal

    def reply(self, signal: AnyEvent, value: object = None, /) -> None:
        """Answers a signal that `receive` has returned. `handle.request` returns `value`, which may have 500 kB.

        It does nothing if no sender waits, or after the first reply. A replay does not compare these calls.
        """
        self._check_caller()
        if type(signal) not in self._workflow.signals:
            self._loop.fail(f"run.reply got a {type(signal).__name__}, expected a result of run.receive, and a value")
        if self._requests and id(signal) not in self._signal_ids and not self._operations.is_replaying:
            self._loop.fail("run.reply got a copy of a signal; pass the object that run.receive has returned")
        _, event_id = self._requests.pop(id(signal), (None, None))
        if not self._operations.is_replaying and not self._loop.is_closing:
            data = self._call_or_fail(encode_any_value, stored_values.get_codec(Any), value, "the reply")
            if event_id is not None:
                self._operations.replies[event_id] = data

    def emit(self, event: AnyEvent) -> None:
        """Publishes an event of a type in `emits=`, in the commit that stores the run's progress."""
        self._check_caller()
        if type(event) not in self._workflow.emits:
            self._reject_undeclared("event", type(event).__name__, "emits", _list_names(self._workflow.emits))
        self._operations.emit(cast("Event", event))

    def again(self, event: AnyEvent) -> NoReturn:
        """Ends the body, and starts it again with `event` and an empty history, like Temporal's continue-as-new.

        `finally` blocks run. The run keeps its id and the signals that it has not received, and gets the current version.
        """
        self._check_caller()
        run_id, data = self._encode_start(self._workflow, event)
        if run_id != self.id:
            self._loop.fail(f"run.again got an event for the run {run_id!r}, expected {self.id!r}; or use run.child")
        self._operations.is_ending = True
        raise Again(data)

    def now(self) -> datetime.datetime:
        """Returns the time of the newest entry of the history, in UTC. It does not advance between two waits."""
        return _EPOCH + datetime.timedelta(milliseconds=self._loop.now_ms)

    def random(self) -> random.Random:
        """Returns the run's random generator, which gives the same numbers in a replay. Do not use it for secrets."""
        if self._operations.random is None:
            self._operations.random = random.Random(f"{self._workflow.name}/{self.id}/{self._seed}")  # noqa: S311
        return self._operations.random

    def uuid(self) -> uuid.UUID:
        """Returns a new UUID of version 4 from `random()`."""
        return uuid.UUID(int=self.random().getrandbits(128), version=4)

    @property
    def log(self) -> FilteringBoundLogger:
        """A structlog logger with the workflow's name and the run's id. It is silent in a replay."""
        return cast(
            "FilteringBoundLogger", _Logger(self._operations, {"workflow": self._workflow.name, "run_id": self.id})
        )

    def set_state(self, name: str, value: object) -> None:
        """Stores a value that clients can query, as JSON types. All values together may have 100 kB.

        A replay does not compare these calls, so they can be added and changed freely.
        """
        self._check_caller()
        if self._loop.is_closing:
            return
        state = self._operations.state
        if field_name := models.find_encrypted_value(value):
            self._loop.fail(f"the state {name!r} cannot be stored: {models.describe_plaintext(field_name)}")
        try:
            state[escape_surrogates(str(name))] = msgspec.msgpack.encode(models.to_json_data(value, str_keys=True))
        except (TypeError, ValueError, OverflowError) as error:
            self._loop.fail(f"the state {name!r} cannot be stored: {error}; convert the value")
        size = sum(len(key) + len(data) for key, data in state.items())
        if size > STATE_BYTES_MAX:
            self._loop.fail(f"the state has {size:,} bytes with {name!r}, expected at most {STATE_BYTES_MAX:,}")

    async def _wait_for_end(self, number: int) -> Entry:
        if list_handovers():
            self._operations.compensating.add(number)
        entry: Entry = await self._operations.wait_for_end(number)
        return entry

    def _check_result(self, step: AnyStep, data: bytes, failure: Failure) -> None:
        """Makes the run stuck, unless the result has been stored and now has the step's annotated type."""
        problem = failure.message
        if data:
            try:
                step.result_codec.decode(data, f"the result of the step {step.name}")
            except row_codec.RowTypeError as error:
                problem = f"{error}. If you correct the annotation, the run continues with this result"
            else:
                return
        self._loop.fail(
            f"{problem}. The step has succeeded, so it runs again only after `sixfold workflows resume`",
            OperatorRequiredError,
        )

    def _check_caller(self) -> None:
        if get_current_loop() is not self._loop:
            raise errors.UsageError(f"the run {self.id!r} was used outside its body; do not pass it to other code")

    def _reject_undeclared(self, kind: str, name: str, option: str, declared_names: Iterable[str]) -> NoReturn:
        names = list(declared_names)
        if name in names:
            self._loop.fail(
                f"the body uses the {kind} {name}, but {option}= has another object with this name, for example from "
                "another instance or module; use the one that is listed"
            )
        self._loop.fail(
            f"the body uses the {kind} {name}, but {option}= has {', '.join(names) or 'none'}; add it there"
        )

    def _call_or_fail[T](self, convert: Callable[..., T], *arguments: object) -> T:
        try:
            return convert(*arguments)
        except (errors.PermanentError, row_codec.RowTypeError) as error:
            self._loop.fail(str(error))

    def _encode_start(self, workflow: AnyWorkflow, event: Any) -> tuple[str, bytes]:
        if problem := workflow.find_start_problem(event):
            self._loop.fail(problem)
        return self._call_or_fail(workflow.get_run_id, event), self._call_or_fail(workflow.encode_event, event)

    def _to_error(
        self, entry: Entry, default: type[failures.StepError], name: str, child_raises: failures.ErrorClasses = ()
    ) -> Exception:
        failure = entry.failure or Failure("CancelledError", "it was cancelled from outside")
        if failure.declared and failure.declared not in _list_names((*self._workflow.raises, *child_raises)):
            self._loop.fail(
                f"{name} has raised {failure.declared}, which raises= no longer has; keep a class with this name there "
                "while runs have it"
            )
        declared = self._call_or_fail(failures.to_declared_error, failure, self._workflow.raises)
        return default(name, failure.type, failure.message) if declared is None else declared


class _Logger:
    """Decides at each call whether to log, because the body may keep a logger from a replay."""

    def __init__(self, operations: Operations, fields: dict[str, Any]) -> None:
        self._operations = operations
        self._fields = fields

    def bind(self, **fields: Any) -> _Logger:
        return _Logger(self._operations, self._fields | fields)

    def __getattr__(self, method: str) -> Any:
        if self._operations.is_replaying or self._operations.loop.is_closing:
            return lambda *args, **fields: None
        return getattr(structlog.get_logger().bind(**self._fields), method)


async def call_body(workflow: AnyWorkflow, data: bytes, run: Run, loop: WorkflowLoop) -> Any:
    """Calls the body with the encoded start event `data`."""
    event = _decode(loop, get_event_codec(workflow.on), data, "the event that started the run")
    return await workflow.body(event, run)


def _decode(loop: WorkflowLoop, codec: stored_values.Codec[Any], data: bytes, description: str) -> Any:
    try:
        return codec.decode(data, f"{description} in the history")
    except row_codec.RowTypeError as error:
        loop.fail(str(error))


def _list_names(classes: Iterable[type]) -> list[str]:
    return [cls.__name__ for cls in classes]
