"""Cancels a program at each of its waits in turn. It drives executions without workers, so that this is fast."""

from __future__ import annotations

import itertools
import random
from typing import Any

from tests.models.workflows import programs, values
from tests.models.workflows.application import Application, to_event
from tests.models.workflows.programs import Call, DeclinedError, Start

from sixfold.workflows import failures, stored_values
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.execution import Execution
from sixfold.workflows.history import Action, Entry, Failure


class DrivenRun:
    """A run that gets its entries in a drawn order, and its children."""

    def __init__(self, application: Application, workflow: AnyWorkflow, run_id: str, paths: set[str]) -> None:
        """The paths of the emitted events are added to `paths`."""
        self.execution = Execution(workflow, run_id, "seed")
        self._application = application
        self._workflow = workflow
        self._run_id = run_id
        self._paths = paths
        self._entries: list[Entry] = []
        self._children: dict[int, DrivenRun] = {}

    def apply(self, entry: Entry) -> None:
        if not self.execution.accepts(entry):
            return
        self._entries.append(entry)
        for action in self.execution.apply(entry):
            self._execute(action)
        if (outcome := self.execution.outcome) is None:
            return
        Execution(self._workflow, self._run_id, "seed").replay(self._entries)
        if outcome.status == "again":
            self.execution = Execution(self._workflow, self._run_id, "seed")
            self._entries = []
            self.apply(Entry("start", 0, data=outcome.data))

    def _execute(self, action: Action) -> None:
        command = action.command
        if command.kind == "emit":
            self._paths.add(action.event.path)  # type: ignore[union-attr]
        elif command.kind == "child":
            child = DrivenRun(self._application, self._application.child, command.run_id, self._paths)
            self._children[command.number] = child
            child.apply(Entry("start", 0, data=action.data))
        elif command.kind == "cancel_child":
            self._children[command.number].apply(Entry("cancel", 0))

    def advance(self, rng: random.Random) -> None:
        """Ends one of the waits of this run or of a child."""
        waiting = self.execution.waiting
        waits: list[str | Action] = [*waiting.signals, *self.execution.open_actions.values()]
        wait = rng.choice(waits)
        if isinstance(wait, str):
            signal = self._workflow.get_signal_class(wait)(run_id=self._run_id, value=1)
            self.apply(Entry("signal", 0, name=wait, data=self._workflow.encode_event(signal)))
        elif wait.command.kind == "timer":
            self.apply(Entry("timer", 0, wait.command.number))
        elif wait.command.kind == "step":
            self.apply(_end_step(wait))
        elif (outcome := (child := self._children[wait.command.number]).execution.outcome) is None:
            child.advance(rng)
        else:
            kind = {"completed": "result", "failed": "error", "cancelled": "cancelled"}[outcome.status]
            self.apply(Entry(kind, 0, wait.command.number, data=outcome.data, failure=outcome.failure))  # type: ignore[arg-type]


def _end_step(action: Action) -> Entry:
    call = Call(**stored_values.to_json_data(action.data)[0])
    outcome = programs.get_step_outcome(call)
    if isinstance(outcome, int):
        order = values.ORDERS["original"](call.path, values.compute_time(call.path))
        return Entry("result", 0, action.command.number, data=stored_values.get_codec(Any).encode((outcome, order)))
    failure = (
        failures.to_failure(outcome, [DeclinedError]) if isinstance(outcome, DeclinedError) else Failure("Error", "")
    )
    return Entry("error", 0, action.command.number, failure=failure)


def list_emitted_paths(application: Application, start: Start, seed: int) -> list[set[str]]:
    """Runs `start` once for each of its waits, and cancels it there. Returns the paths of the events of each run."""
    results: list[set[str]] = []
    workflow = application.parent
    for cancel_position in itertools.count():
        results.append(set())
        rng = random.Random(seed)
        run = DrivenRun(application, workflow, start.run_id, results[-1])
        run.apply(Entry("start", 0, data=workflow.encode_event(to_event(workflow.on, start))))
        position = 0
        while run.execution.outcome is None:
            if position == cancel_position:
                run.apply(Entry("cancel", 0))
            else:
                run.advance(rng)
            position += 1
        if position <= cancel_position:
            break
    return results
