"""The oracle: runs a program once, without interruption, on asyncio's own event loop. It uses none of the engine.

`predict` lets each step and timer take its nominal time. `follow` takes the order and the times of arrivals from a real
run, so it is also exact if faults have decided a race. Outcomes always come from the program.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import random
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, NoReturn

from tests.models.workflows import programs
from tests.models.workflows.programs import Call, DeclinedError, Note, Start

from sixfold import StepError


class Arrival(NamedTuple):
    """An input of a run."""

    time_ms: int
    kind: Literal["start", "signal", "cancel", "timer", "end"]
    name: str = ""
    """The signal, or the path of the step or child that has ended."""
    value: int = 0
    """The value of a signal, or the due time of a timer."""


@dataclass
class Results:
    """What runs and their children did."""

    outcomes: dict[str, str] = field(default_factory=dict)
    """By run id."""
    events: dict[str, int] = field(default_factory=dict)
    notes: dict[str, Note] = field(default_factory=dict)
    calls: dict[str, Call] = field(default_factory=dict)
    cancelled: set[str] = field(default_factory=set)
    """Steps that were cancelled after their start."""
    predecessors: dict[str, list[str]] = field(default_factory=dict)
    """For each step, the steps that had ended before it was called."""


class _Again(BaseException):
    def __init__(self, start: Start) -> None:
        self.start = start


class _Task(asyncio.Task[Any]):
    """asyncio cancels a group in the order of a set. A drawn hash makes that order repeatable."""

    def __init__(self, rng: random.Random, loop: Any, coroutine: Any, **options: Any) -> None:
        self._hash = rng.getrandbits(30)
        self.cancellations_by_others = 0
        """Not by a timeout or a task group inside the task."""
        options.pop("eager_start", None)
        super().__init__(coroutine, loop=loop, **options)

    def cancel(self, msg: Any = None) -> bool:
        self.cancellations_by_others += sys._getframe(1).f_code.co_name not in ("_on_timeout", "_on_task_done")
        return super().cancel(msg)

    def __hash__(self) -> int:
        return self._hash


class _Loop(asyncio.SelectorEventLoop):
    """Its owner sets the time and fires the timers."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self.now_ms = 0
        self.timers: list[tuple[asyncio.TimerHandle, Callable[[], object]]] = []
        self.tasks: list[_Task] = []
        self._is_idle = True
        self._rng = rng

    def time(self) -> float:
        return self.now_ms / 1000

    def create_task(self, coro: Any, **options: Any) -> Any:
        self.tasks.append(_Task(self._rng, self, coro, **options))
        return self.tasks[-1]

    def call_soon(self, *arguments: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        self._is_idle = False
        return super().call_soon(*arguments, **options)

    def call_at(self, when: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:  # type: ignore[override]
        handle = asyncio.TimerHandle(when, callback, arguments, self, context)
        self.timers.append((handle, functools.partial(self.call_soon, callback, *arguments, context=context)))
        return handle

    def run_until_idle(self) -> None:
        while not self._is_idle:
            self._is_idle = True
            self.stop()
            self.run_forever()


@dataclass
class _Operation:
    """A step or a child that has not ended."""

    argument: Call | Start
    task: asyncio.Task[Any]
    cancellations: int
    """Of the task, before the operation."""
    is_started: bool = False
    outcome: int | Exception = 0
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_cancelled(self) -> bool:
        return self.task.cancelling() > self.cancellations


class PlainRun:
    """The `Host` of one run, as the documentation of `Run` describes it."""

    def __init__(self, start: Start, tick_s: float, results: Results, rng: random.Random) -> None:
        self.tick_s = tick_s
        self.loop = _Loop(rng)
        self.operations: dict[str, _Operation] = {}
        self.outcome: int | BaseException | None = None
        self.starts = 0
        self._start = start
        self._results = results
        self._main: asyncio.Task[int] | None = None
        self._signals: list[Arrival] = []
        self._receivers: list[tuple[Sequence[str], asyncio.Event]] = []
        self._ended_steps: list[str] = []
        self._forgotten: list[asyncio.Task[None]] = []
        self._compensations = 0
        self._was_cancelled = self._is_cancelled_at_end = self._is_closed = False

    async def step(self, call: Call) -> int:
        return await self._perform(call.path, call)

    async def child(self, start: Start) -> int:
        return await self._perform(start.run_id, start)

    async def receive(self, signals: Sequence[str]) -> int:
        while not (matches := [signal for signal in self._signals if signal.name in signals]):
            await self._wait(signals)
        self._signals.remove(matches[0])
        return matches[0].value

    async def compensate(self, undo: Callable[[], Awaitable[None]]) -> None:
        ended = asyncio.Event()
        is_cancelled = False

        async def undo_and_notify() -> None:
            try:
                await undo()
            finally:
                self._compensations -= 1
                ended.set()

        self._compensations += 1
        task = asyncio.create_task(undo_and_notify())
        while not ended.is_set() and not self._is_closed:
            try:
                await ended.wait()
            except asyncio.CancelledError:
                is_cancelled = True
        if is_cancelled or self._is_closed:
            raise asyncio.CancelledError
        task.result()

    def emit(self, path: str, value: int, notes: dict[str, Note]) -> None:
        self._results.events[path] = value
        self._results.notes.update(notes)

    def forget(self, work: Coroutine[None, None, None]) -> None:
        self._forgotten.append(asyncio.create_task(work))
        self._forgotten[-1].add_done_callback(programs.describe_task)

    def again(self, start: Start) -> NoReturn:
        raise _Again(start)

    async def _wait(self, topics: Sequence[str]) -> None:
        event = asyncio.Event()
        self._receivers.append((topics, event))
        await event.wait()

    def _notify(self, topic: str) -> None:
        for topics, event in self._receivers:
            if topic in topics:
                event.set()

    def _is_cancelling_step(self) -> bool:
        steps = [operation for operation in self.operations.values() if isinstance(operation.argument, Call)]
        return any(step.is_started and step.is_cancelled for step in steps)

    async def _perform(self, path: str, argument: Call | Start) -> int:
        while self._is_cancelling_step():
            await self._wait(["end"])
        task = asyncio.current_task()
        assert task is not None
        operation = self.operations[path] = _Operation(argument, task, task.cancelling())
        try:
            await operation.ended.wait()
        except asyncio.CancelledError:
            while operation.is_started and not operation.ended.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await operation.ended.wait()
            self.operations.pop(path, None)
            raise
        if isinstance(operation.outcome, Exception):
            raise operation.outcome
        return operation.outcome

    def deliver(self, arrival: Arrival, child: PlainRun | None = None) -> None:
        """Continues the program. `child` is the run whose end arrives."""
        self.loop.now_ms = max(self.loop.now_ms, arrival.time_ms)
        if arrival.kind == "start":
            self.starts += 1
            self._was_cancelled = False
            self._main = self.loop.create_task(programs.execute(self, self._start))
        elif arrival.kind == "signal":
            self._signals.append(arrival)
            self._notify(arrival.name)
        elif arrival.kind == "cancel" and self._main is None:
            self._set_outcome(asyncio.CancelledError())  # before its start
        elif arrival.kind == "cancel" and self._main is not None and not self._was_cancelled:
            self._was_cancelled = True
            self._is_cancelled_at_end = not self._main.cancel()
        elif arrival.kind == "timer":
            self._fire(arrival)
        elif arrival.kind == "end":
            self._end(arrival.name, child)
        self.loop.run_until_idle()
        self._finish()
        for path, operation in self.operations.items():
            if isinstance(operation.argument, Call) and not operation.is_started:
                self._results.calls[path] = operation.argument
                self._results.predecessors[path] = list(self._ended_steps)
            operation.is_started = True

    def list_due_times(self) -> list[int]:
        return [round(handle.when() * 1000) for handle, _ in self.loop.timers if not handle.cancelled()]

    def _fire(self, arrival: Arrival) -> None:
        self.loop.timers = [(handle, fire) for handle, fire in self.loop.timers if not handle.cancelled()]
        assert arrival.value in self.list_due_times(), f"timers differ: asyncio does not wait for {arrival}"
        _, fire = self.loop.timers.pop(self.list_due_times().index(arrival.value))
        fire()

    def _end(self, path: str, child: PlainRun | None) -> None:
        assert path in self.operations, f"steps differ: asyncio waits for {[*self.operations]}, not for {path}"
        operation = self.operations.pop(path)
        if isinstance(operation.argument, Call):
            operation.outcome = programs.get_step_outcome(operation.argument)
            self._ended_steps.append(path)
            if operation.is_cancelled:
                self._results.cancelled.add(path)
        else:
            assert child is not None
            is_passed_on = isinstance(child.outcome, int | DeclinedError)
            operation.outcome = child.outcome if is_passed_on else StepError(path, "", "")  # type: ignore[assignment]
            self._ended_steps += child._ended_steps
        operation.ended.set()
        if operation.is_cancelled:
            self._notify("end")

    def _finish(self) -> None:
        """After the body, waits for the tasks that were cancelled. Then cancels the others, and waits for them."""
        if self._main is None or not self._main.done():
            return
        while tasks := [task for task in self.loop.tasks if not task.done()]:
            if self._compensations or any(task.cancellations_by_others and task.cancelling() for task in tasks):
                return
            for task in tasks:
                task.cancel()
            self.loop.run_until_idle()
        main, self._main = self._main, None
        outcome = asyncio.CancelledError() if main.cancelled() else main.exception() or main.result()
        is_cancelled = self._is_cancelled_at_end or (self._was_cancelled and main._must_cancel)  # type: ignore[attr-defined]
        unretrieved = [error for task in self._forgotten if not task.cancelled() and (error := task.exception())]
        if isinstance(outcome, _Again) and is_cancelled:
            self._set_outcome(asyncio.CancelledError())
        elif isinstance(outcome, int | _Again) and unretrieved:
            self._set_outcome(unretrieved[0])
        elif isinstance(outcome, _Again):
            self._start = outcome.start
        else:
            self._set_outcome(outcome)

    def _set_outcome(self, outcome: int | BaseException) -> None:
        self.outcome = outcome
        self._results.outcomes[self._start.run_id] = programs.describe(outcome)
        if isinstance(outcome, int):
            self._results.events[f"{self._start.run_id}/result"] = outcome

    @property
    def needs_start(self) -> bool:
        return self._main is None and self.outcome is None

    def close(self) -> None:
        self._results = Results()
        self._is_closed = True
        while tasks := [task for task in self.loop.tasks if not task.done()]:
            for operation in self.operations.values():
                operation.ended.set()
            for task in tasks:
                task.cancel()
            self.loop.run_until_idle()
        if self._main is not None:
            programs.describe_task(self._main)
        self.loop.close()


def follow(start: Start, arrivals: Mapping[str, Sequence[Arrival]], tick_s: float, rng: random.Random) -> Results:
    """Runs a program with the arrivals that it and its children had, by run id."""
    results = Results()

    def follow_run(start: Start) -> PlainRun:
        with contextlib.closing(PlainRun(start, tick_s, results, rng)) as run:
            for arrival in arrivals.get(start.run_id, ()):
                assert run.outcome is None, f"ends differ: asyncio has ended {start.run_id} before {arrival}"
                assert arrival.kind != "start" or run.needs_start, f"starts differ: {start.run_id} still runs"
                operation = run.operations.get(arrival.name)
                argument = operation.argument if operation else None
                run.deliver(arrival, follow_run(argument) if isinstance(argument, Start) else None)
        return run

    follow_run(start)
    return results


class RaceError(Exception):
    """Two arrivals have the same nominal time, so a short delay could change the results."""


def predict(start: Start, schedule: Sequence[Arrival], tick_s: float, rng: random.Random) -> Results:
    """Runs a program with nominal times, until nothing more arrives. Raises RaceError."""
    results = Results()
    runs: dict[str, PlainRun] = {}
    pending = [(start.run_id, arrival) for arrival in schedule]
    scheduled: set[tuple[str, str]] = set()

    def schedule_once(run_id: str, arrival: Arrival) -> None:
        if (arrival.kind, arrival.name) not in scheduled:
            scheduled.add((arrival.kind, arrival.name))
            pending.append((run_id, arrival))

    def schedule_operations(run_id: str, now_ms: int) -> None:
        for path, operation in runs[run_id].operations.items():
            if isinstance(operation.argument, Call):
                schedule_once(run_id, Arrival(now_ms + round(operation.argument.ticks * tick_s * 1000), "end", path))
            elif path not in runs:
                runs[path] = PlainRun(operation.argument, tick_s, results, rng)
                pending.append((path, Arrival(now_ms, "start")))
            elif runs[path].outcome is not None:
                schedule_once(run_id, Arrival(now_ms, "end", path))
            elif operation.is_cancelled:
                schedule_once(path, Arrival(now_ms, "cancel", path))

    runs[start.run_id] = PlainRun(start, tick_s, results, rng)
    try:
        while next_arrival := _select_next(runs, pending):
            run_id, arrival = next_arrival
            runs[run_id].deliver(arrival, runs.get(arrival.name))
            while runs[run_id].needs_start and runs[run_id].starts:
                runs[run_id].deliver(Arrival(arrival.time_ms, "start"))
            for other_id in list(runs):
                schedule_operations(other_id, arrival.time_ms)
    finally:
        for run in runs.values():
            run.close()
    return results


def _select_next(runs: Mapping[str, PlainRun], pending: list[tuple[str, Arrival]]) -> tuple[str, Arrival] | None:
    """Returns the earliest timer or pending arrival, and removes it from `pending`. Raises RaceError."""
    candidates = [(run_id, arrival) for run_id, arrival in pending if runs[run_id].outcome is None]
    for run_id, run in runs.items():
        candidates += [(run_id, Arrival(due_ms, "timer", "", due_ms)) for due_ms in run.list_due_times()]
    candidates.sort(key=lambda candidate: candidate[1].time_ms)
    if len(candidates) > 1 and candidates[0][1].time_ms == candidates[1][1].time_ms:
        raise RaceError
    if candidates and candidates[0] in pending:
        pending.remove(candidates[0])
    return candidates[0] if candidates else None


def call_in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    """Calls a function that uses the oracle, whose loop cannot run in a thread that has a running loop."""
    with concurrent.futures.ThreadPoolExecutor(1) as executor:
        return executor.submit(function, *arguments).result()
