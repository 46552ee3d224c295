"""Replays the open runs on a bus with new code, to find those that it would make stuck. It writes nothing."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from sixfold import row_codec
from sixfold.bus.base import Bus
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.workflows import history, store, stored_values
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.execution import Execution
from sixfold.workflows.failures import OperatorRequiredError, StuckError


class RunProblem(msgspec.Struct):
    """A run that would be stuck. `is_stuck` says whether it already is."""

    run_id: str
    reason: str
    is_stuck: bool


class WorkflowCheck(msgspec.Struct):
    """The result for one workflow. If the code lacks it, `is_missing` is set, and no run was replayed."""

    workflow: str
    is_missing: bool
    open_runs: int = 0
    problems: list[RunProblem] = []
    fixed_runs: int = 0
    """Runs that are stuck now, and that the code replays."""

    @property
    def has_passed(self) -> bool:
        return not self.problems and not (self.is_missing and self.open_runs)


async def check_runs(
    bus: Bus, clock: clocks.Clock, workflows: Iterable[AnyWorkflow], *, expected: Collection[str] = ()
) -> list[WorkflowCheck]:
    """Replays all open runs of `workflows`. No step runs, and no event is published. Raises BusError.

    `expected` names the workflows that the code must still have if they have open runs. The result is sorted by name.
    Workers go on meanwhile, so it does not cover what a run does after it was read.
    """
    declared = {workflow.name: workflow for workflow in workflows}
    return [await _check_workflow(bus, clock, name, declared.get(name)) for name in sorted({*declared, *expected})]


async def _check_workflow(bus: Bus, clock: clocks.Clock, name: str, workflow: AnyWorkflow | None) -> WorkflowCheck:
    # Under load, each current read would wait for the brokers, and find further runs that have started meanwhile.
    reader = store.RunReader(bus, clock, name, as_of_s=clock.monotonic())
    check = WorkflowCheck(name, is_missing=workflow is None)
    with Wait(f"checking {name}") as wait:
        async for head in reader.iter_heads():
            if head.info.has_ended:
                continue
            check.open_runs += head.has_started
            wait.count(check.open_runs, unit="open runs")
            if workflow is None:
                continue
            run = await reader.read_run(head.info.id) if head.has_started else None
            if run is not None and run.info.has_ended:
                continue
            is_stuck = run is not None and run.info.status == "stuck"
            try:
                if run is not None:
                    replay(workflow, run)
                    _check_signals(workflow, run.entries)
                _check_signals(workflow, await reader.read_waiting_entries(head))
            except OperatorRequiredError:
                continue  # it waits for `resume` with any code, which must not prevent the release of a fix
            except (StuckError, row_codec.RowTypeError) as error:
                check.problems.append(RunProblem(head.info.id, history.escape_surrogates(str(error)), is_stuck))
            else:
                check.fixed_runs += is_stuck
    return check


def _check_signals(workflow: AnyWorkflow, entries: Iterable[history.Entry]) -> None:
    """Raises StuckError or RowTypeError for a signal that the body could not receive."""
    for entry in entries:
        if entry.kind == "signal":
            codec = stored_values.get_codec(workflow.get_signal_class(entry.name))
            codec.decode(entry.data, f"the waiting signal {entry.name}")


def replay(workflow: AnyWorkflow, run: store.StoredRun) -> None:
    """Replays the history of `run`, and applies the entries that wait for a fix. Raises StuckError."""
    execution = Execution(workflow, run.info.id, run.seed)
    try:
        execution.replay(run.entries)
        for entry in run.pending:
            if execution.accepts(entry):
                execution.apply(entry)
    finally:
        execution.close()
