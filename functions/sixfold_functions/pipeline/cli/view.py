"""Shows executions: as data for `--json`, as a table, and as a tree of stages and actions."""

from __future__ import annotations

import datetime
from collections.abc import Sequence

import msgspec
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text
from rich.tree import Tree

from sixfold.cli import output
from sixfold.process import Process
from sixfold_events.types.pipeline import Artifact, Origin
from sixfold_functions.pipeline import model
from sixfold_functions.pipeline.build import logs
from sixfold_functions.pipeline.build.reports import Tests
from sixfold_functions.pipeline.model import Action, Execution, Phase, Pipeline, Run

LOG_LINES = 20
FAILED_TESTS_SHOWN = 10
_MARKS = {"Succeeded": ("✔", "green"), "Failed": ("✘", "red"), "InProgress": ("●", "yellow")}
_KINDS = (model.BEFORE_ENTRY, model.ACTION, model.ON_SUCCESS, model.ON_FAILURE)


class ActionView(msgspec.Struct, kw_only=True):
    """What the command line shows for a pipeline's action or rule, including the newest run.

    The field `status` is empty if the action or rule never ran.
    """

    name: str
    provider: str
    kind: str
    run: str = ""
    status: str = ""
    summary: str = ""
    attempts: int = 0
    """Number of runs in this execution, including retries."""
    starts: int = 0
    """How often the newest run has begun; more than 1 after a crash."""
    seconds: float | None = None
    variables: dict[str, str] = {}
    artifacts: dict[str, Artifact] = {}
    log_tail: str = ""
    tests: Tests | None = None


class StageView(msgspec.Struct, kw_only=True):
    """A pipeline stage as the CLI shows it. The field `status` is empty if the execution has not entered the stage."""

    name: str
    status: str
    actions: list[ActionView]


class ExecutionView(msgspec.Struct, kw_only=True):
    """An execution as the commands print it."""

    execution: str
    name: str
    """`<pipeline>/<number>`."""
    pipeline: str
    status: str
    """CodePipeline's execution status, or `Waiting` while it waits to enter a stage."""
    reason: str
    repository: str
    ref: str
    commit: str
    pull_request: str
    actor: str
    rollback_to: str
    variables: dict[str, str]
    started_at_ms: int
    stages: list[StageView]


def of(process: Process, pipeline: Pipeline, execution: Execution, *, tests: bool = True) -> ExecutionView:
    """Returns the data that the command line shows for a pipeline execution. With `tests`, adds its test results."""
    origin, reason = execution.origin or Origin(repository="", commit=""), execution.reason
    if execution.phase is Phase.WAITING:
        stages = execution.declaration.stages[: execution.position + 1]
        gates = (f"Inbound/{stages[-1].name}", *(f"Outbound/{each.name}" for each in stages[-2:-1]))
        paused = next((pipeline.disabled[each] for each in gates if each in pipeline.disabled), None)
        why = f"which {paused.actor} has paused: {paused.reason}" if paused else "which another execution holds"
        reason = f"waits for the stage {execution.stage.name}, {why}"

    def action(stage: str, kind: str, declared: Action) -> ActionView:
        runs = [each for each in execution.runs if (each.stage, each.kind, each.name) == (stage, kind, declared.name)]
        found = ActionView(name=declared.name, provider=declared.action_type_id.provider, kind=kind, attempts=len(runs))
        if runs and not runs[-1].replaced:
            _fill(found, runs[-1])
            if tests and declared.provider in model.BUILD_PROVIDERS:
                found.tests = logs.tests_of(process, found.run)
        return found

    return ExecutionView(
        execution=execution.id,
        name=name_of(execution),
        pipeline=execution.pipeline,
        status=Phase.WAITING.value if execution.phase is Phase.WAITING else execution.status,
        reason=reason,
        repository=origin.repository,
        ref=origin.ref,
        commit=origin.commit,
        pull_request=origin.pull_request,
        actor=execution.actor,
        rollback_to=execution.rollback_to,
        variables=execution.variables,
        started_at_ms=execution.started_at_ms,
        stages=[
            StageView(
                name=stage.name,
                status=execution.stages[stage.name].status if stage.name in execution.stages else "",
                actions=[action(stage.name, kind, each) for kind in _KINDS for each in stage.steps(kind)],
            )
            for stage in ([execution.stage] if execution.rollback_to else execution.declaration.stages)
        ],
    )


def _fill(view: ActionView, run: Run) -> None:
    view.run, view.status, view.starts, view.log_tail = run.id, run.status, run.starts, run.log_tail
    view.summary, view.variables, view.artifacts = run.summary, run.variables, run.artifacts
    if run.status != model.IN_PROGRESS:
        view.seconds = (run.changed_at_ms - run.started_at_ms) / 1000
    elif view.provider == "Manual":
        view.summary = f"waits for `sixfold pipeline approve`. {run.configuration.get('CustomData', '')}".strip()
    elif run.job and not run.job.nonce and view.provider not in model.LAMBDA_PROVIDERS:
        view.summary = run.summary or "waits for a job worker"


def name_of(execution: Execution) -> str:
    """Returns the name of a pipeline execution on the command line: `PIPELINE/NUMBER`."""
    return f"{execution.pipeline}/{execution.number}"


def table(executions: Sequence[ExecutionView]) -> Table:
    """Returns a table with one row for each execution."""
    drawn = Table()
    for name in ("execution", "for", "commit", "status", "when"):
        drawn.add_column(name, no_wrap=True)
    drawn.add_column("why", overflow="fold", min_width=12)
    for each in executions:
        when = datetime.datetime.fromtimestamp(each.started_at_ms / 1000, datetime.UTC)
        why = output.literal(each.reason.partition("\n")[0][:80])
        drawn.add_row(each.name, _subject(each), each.commit[:8], _coloured(each.status), f"{when:%m-%d %H:%M:%S}", why)
    return output.fit(drawn, "commit", "for")


def tree(each: ExecutionView) -> RenderableType:
    """Returns an execution with its stages, its failed tests, and the end of the log of each failed build."""
    drawn = Tree(f"[bold]{each.name}[/bold]  {each.commit[:12]} {_subject(each)}  {_coloured(each.status)}")
    parts: list[RenderableType] = [drawn]
    if each.reason:
        parts.append(Text(output.plain(each.reason), style="red" if each.status == model.FAILED else "dim"))
    for stage in each.stages:
        note = f" [dim]{stage.status}[/dim]" if stage.status and stage.status not in _MARKS else ""
        branch = drawn.add(f"{_mark(stage.status)} {stage.name}{note}")
        for action in stage.actions:
            kind = "" if action.kind == model.ACTION else f"{action.kind.lower()}: "
            leaf = branch.add(
                f"{_mark(action.status)} {action.name} [dim]{kind}{action.provider}[/dim] {_said(action)}"
            )
            for failure in action.tests.failures[:FAILED_TESTS_SHOWN] if action.tests else ():
                leaf.add(f"[red]{output.literal(failure.name)}[/red] {output.literal(_first(failure.message))}")
            if action.log_tail:
                command = f"sixfold pipeline logs {each.name} --action {action.name}"
                parts.append(Text(f"end of the log (for all of it: {command}):", style="dim"))
                parts += [Text("  " + output.plain(line)) for line in action.log_tail.rstrip().split("\n")[-LOG_LINES:]]
    return Group(*parts)


def _subject(each: ExecutionView) -> str:
    ref = each.ref.removeprefix("refs/heads/").removeprefix("refs/tags/")
    text = f"pull request {each.pull_request}" if each.pull_request else ref
    return output.literal(f"rollback to {text}" if each.rollback_to else text)


def _said(action: ActionView) -> str:
    notes = [
        *([] if action.seconds is None else [f"{action.seconds:.1f} s"]),
        *([f"attempt {action.attempts}"] if action.attempts > 1 else []),
        *([f"ran {action.starts} times, because its builder was interrupted"] if action.starts > 1 else []),
    ]
    return f"{output.literal(_first(action.summary))} [dim]{', '.join(notes)}[/dim]"


def _first(text: str) -> str:
    return text.partition("\n")[0][:120]


def _mark(status: str) -> str:
    mark, colour = _MARKS.get(status, ("·", "dim"))
    return f"[{colour}]{mark}[/{colour}]"


def _coloured(status: str) -> str:
    return f"[{_MARKS.get(status, ('', 'dim'))[1]}]{status}[/]"
