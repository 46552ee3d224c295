"""`Driver`: gives entries to an `Execution` by hand, in place of the function that owns the run."""

from __future__ import annotations

from typing import Any

import msgspec

from sixfold import Event
from sixfold.workflows import failures, stored_values
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.execution import Execution
from sixfold.workflows.history import Command, Entry, EntryKind

START_MS = 1_700_000_000_000


class Order(Event, type="driver.order", key="order_id"):
    order_id: str = "o-1"
    cents: int = 5


class Approved(Event, type="driver.approved", key="order_id"):
    order_id: str = "o-1"
    note: str = ""


class Driver:
    """Each method applies one entry, and returns its commands as text, such as `["step charge", "timer"]`.

    It then replays the stored history in a new execution, which must reach the same state.
    """

    def __init__(self, flow: AnyWorkflow, seed: str = "seed") -> None:
        self.flow = flow
        self.seed = seed
        self.execution = Execution(flow, "o-1", seed)
        self.entries: list[Entry] = []
        self.now_ms = START_MS
        self.replays = True

    @property
    def result(self) -> Any:
        outcome = self.execution.outcome
        assert outcome is not None
        assert outcome.status == "completed", outcome
        return self.flow.result_codec.decode(outcome.data)

    def start(self, event: Event | None = None) -> list[str]:
        return self.apply("start", data=self.flow.encode_event(event or Order()), version=self.flow.version)

    def signal(self, event: Event) -> list[str]:
        return self.apply("signal", name=event.__event__.type, data=self.flow.encode_event(event))

    def complete(self, name: str, result: object = None) -> list[str]:
        step = self.flow.steps.get(name)
        data = (step.result_codec if step else stored_values.get_codec(Any)).encode(result)
        return self.apply("result", number=self.find(name).number, name=name, data=data)

    def fail(self, name: str, error: Exception) -> list[str]:
        failure = failures.to_failure(error, self.flow.raises)
        return self.apply("error", number=self.find(name).number, name=name, failure=failure)

    def fire_timer(self) -> list[str]:
        timers = [command for command in self.execution.waiting.commands if command.kind == "timer"]
        timer = min(timers, key=lambda command: command.due_ms)
        self.now_ms = timer.due_ms
        return self.apply("timer", number=timer.number)

    def find(self, name: str) -> Command:
        """Returns the oldest open step or child with this name."""
        return next(command for command in self.execution.waiting.commands if command.name == name)

    def apply(self, kind: EntryKind, **fields: Any) -> list[str]:
        entry = Entry(kind, self.now_ms, **fields)
        self.execution.apply(entry)
        self.entries.append(msgspec.msgpack.decode(msgspec.msgpack.encode(entry), type=Entry))
        if self.replays:
            replayed = self.replay(self.flow)
            assert (replayed.outcome, replayed.waiting) == (self.execution.outcome, self.execution.waiting)
            replayed.close()
        return [f"{command.kind} {command.name}".strip() for command in entry.commands]

    def replay(self, flow: AnyWorkflow) -> Execution:
        execution = Execution(flow, "o-1", self.seed)
        execution.replay(self.entries)
        return execution
