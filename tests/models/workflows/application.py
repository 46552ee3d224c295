"""The workflows that interpret the programs, and their steps, which record each call."""

import asyncio
import dataclasses
import datetime
import itertools
import json
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, NoReturn

from tests.models.workflows import programs, values
from tests.models.workflows.programs import Call, DeclinedError, Node, Note, Start

from sixfold import Event, PermanentError, Retry, Run, StepContext, SyncStepContext, TemporaryError, step, workflow
from sixfold.workflows import stored_values
from sixfold_events.classes.event import EventMeta

RETENTION = datetime.timedelta(days=1)
ATTEMPTS = {"succeeds": 1, "flaky": 3, "declined": 1, "broken": 1, "exhausted": 3, "hangs": 2, "plain": 1, "outage": 3}
"""For each kind of step, the number of its last attempt."""


class Started(Event):
    run_id: str
    blocks: str
    value: int


class Signal(Event):
    run_id: str
    value: int


class Reported(Event):
    path: str
    value: int
    notes: str


@dataclasses.dataclass
class Attempt:
    """A call of a step's handler. `started` and `ended` are positions in one sequence."""

    call: Call
    fields: dict[str, str] = dataclasses.field(repr=False)
    """The other values that it got; see `values.py`."""
    key: str
    number: int
    started: int
    ended: int = 0
    is_interrupted: bool = False


def _define_event(base: type[Event], name: str, key: str) -> Any:
    return EventMeta(name.rpartition(".")[2].title(), (base,), {"__module__": __name__}, type=name, key=key)


def _parse_node(fields: list[Any]) -> Node:
    kind, option, ticks, children = fields
    return Node(kind, option, ticks, tuple(map(_parse_node, children)))


class Application:
    """A workflow and its child, with topics that begin with `name`."""

    def __init__(self, name: str, tick_s: float, concurrency: int) -> None:
        self.tick_s = tick_s
        self.attempts: list[Attempt] = []
        self.changed_histories: set[tuple[str, int]] = set()
        """The id and the number of remaining blocks of the runs whose first command the code has changed."""
        self.has_bug = False
        """Whether the code calls a step that it has not declared."""
        self.changed_defaults: set[str] = set()
        """The paths of the histories for which the code has another default."""
        self.repaired: set[str] = set()
        """The paths of the steps whose outage is over."""
        self.signals = {signal: _define_event(Signal, f"{name}.{signal}", "run_id") for signal in programs.SIGNALS}
        self.reported = _define_event(Reported, f"{name}.reported", "path")
        self._sequence = itertools.count(1)
        self._end_times: dict[str, float] = {}
        self.steps = {
            kind: step(
                name=kind,
                retry=Retry(attempts_max=2 if kind == "hangs" else 3, backoff_s=0.01),
                timeout_s=tick_s if kind == "hangs" else 3600,
            )(self._handle_in_thread if kind == "plain" else self._handle)
            for kind in ATTEMPTS
        }
        self.deploy_order("original")

        async def body(event: Started, run: Run) -> Any:
            blocks = tuple(map(_parse_node, json.loads(event.blocks)))
            is_changed = (run.id, len(blocks)) in self.changed_histories
            value = await programs.execute(_Host(self, run), Start(run.id, blocks, event.value + is_changed))
            return self.reported(path=f"{run.id}/result", value=value, notes="{}")

        body.__annotations__["return"] = self.reported
        options: dict[str, Any] = {
            "steps": [*self.steps.values()],
            "emits": self.reported,
            "raises": DeclinedError,
            "retention": RETENTION,
            "concurrency": concurrency,
        }
        child_started = _define_event(Started, f"{name}.delegated", "run_id")
        self.child = workflow(name=f"{name}-child", on=child_started, **options)(body)
        started = _define_event(Started, f"{name}.started", "run_id")
        signals = [*self.signals.values()]
        self.parent = workflow(name=f"{name}-parent", on=started, signals=signals, children=[self.child], **options)(
            body
        )

    def deploy_order(self, version: str) -> None:
        """Changes the annotations of the steps. No worker may run."""
        self._order = order = values.ORDERS[version]
        terms = values.TERMS["EUR"]
        argument_type = tuple[Call, order | None, terms]  # type: ignore[valid-type]
        result_type = tuple[int, order]  # type: ignore[valid-type]
        for declared in self.steps.values():
            object.__setattr__(declared, "argument_codec", stored_values.get_codec(argument_type))
            object.__setattr__(declared, "result_codec", stored_values.get_codec(result_type))

    def _record(self, argument: Any, ctx: StepContext | SyncStepContext) -> Attempt:
        call, *others = argument
        attempt = Attempt(call, values.describe(*others), ctx.event_id, ctx.attempt, next(self._sequence))
        self.attempts.append(attempt)
        return attempt

    async def _handle(self, argument: Any, ctx: StepContext) -> Any:
        attempt = self._record(argument, ctx)
        try:
            value = await self._perform(attempt.call, ctx.attempt)
        except asyncio.CancelledError:
            attempt.is_interrupted = True
            raise
        finally:
            attempt.ended = next(self._sequence)
        return value, self._order(attempt.call.path, values.compute_time(attempt.call.path))

    def _handle_in_thread(self, argument: Any, ctx: SyncStepContext) -> Any:
        attempt = self._record(argument, ctx)
        attempt.ended = next(self._sequence)
        return programs.mix(attempt.call), self._order(attempt.call.path, values.compute_time(attempt.call.path))

    async def _perform(self, call: Call, attempt: int) -> int:
        # As a request to an idempotent service, the work goes on while no worker waits for it.
        now_s = asyncio.get_running_loop().time()
        if call.kind == "hangs":
            await asyncio.Event().wait()
        await asyncio.sleep(self._end_times.setdefault(call.path, now_s + call.ticks * self.tick_s) - now_s)
        match call.kind:
            case "declined":
                raise DeclinedError(call.path)
            case "broken":
                raise PermanentError("never")
            case "exhausted":
                raise ConnectionError("never")
            case "outage" if call.path not in self.repaired:
                raise ConnectionError("until an operator acts")
            case "flaky" if attempt < ATTEMPTS["flaky"]:
                raise TemporaryError("not yet")
        return programs.mix(call)


def get_history_path(path: str) -> str:
    """Returns the beginning that the paths of all statements of one history have."""
    run_id, _, statement = path.rpartition("/")
    return f"{run_id}/{statement.partition('.')[0]}"


def to_event(cls: Any, start: Start) -> Any:
    return cls(run_id=start.run_id, blocks=json.dumps(start.blocks), value=start.value)


class _Host:
    def __init__(self, application: Application, run: Run) -> None:
        self.tick_s = application.tick_s
        self._application = application
        self._run = run
        self._order: Any = None

    async def step(self, call: Call) -> int:
        handler: Any = programs.mix if self._application.has_bug else self._application.steps[call.kind]
        terms = values.TERMS["USD" if get_history_path(call.path) in self._application.changed_defaults else "EUR"]()
        result: tuple[int, Any] = await self._run.step(handler, (call, self._order, terms))
        value, order = result
        self._order = self._order or order
        return value

    async def compensate(self, undo: Callable[[], Awaitable[None]]) -> None:
        async with self._run.compensation():
            await undo()

    async def child(self, start: Start) -> int:
        child = self._application.child
        result: Reported = await self._run.child(child, to_event(child.on, start))
        return result.value

    async def receive(self, signals: Sequence[str]) -> int:
        signal: Signal = await self._run.receive(*(self._application.signals[name] for name in signals))
        return signal.value

    def emit(self, path: str, value: int, notes: dict[str, Note]) -> None:
        self._run.emit(self._application.reported(path=path, value=value, notes=json.dumps(notes)))

    def forget(self, work: Coroutine[None, None, None]) -> None:
        asyncio.create_task(work)  # noqa: RUF006 (the run's loop keeps it)

    def again(self, start: Start) -> NoReturn:
        self._run.again(to_event(self._application.parent.on, start))
