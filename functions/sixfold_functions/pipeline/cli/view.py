"""Shows executions: as data for `--json`, as a table, and as a tree of stages and actions."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text
from rich.tree import Tree

from sixfold.cli import output
from sixfold.files import system_file
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.pipeline import Artifact, Origin
from sixfold_functions.pipeline import model
from sixfold_functions.pipeline.advance import locks
from sixfold_functions.pipeline.build import logs
from sixfold_functions.pipeline.build.reports import Tests
from sixfold_functions.pipeline.client import History
from sixfold_functions.pipeline.model import Action, Execution, Phase, Run

LOG_LINES = 20
FAILED_TESTS_MAX = 10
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
    """How often the newest run has started; more than 1 after a crash."""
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


def build_view(process: Process, history: History, execution: Execution, *, tests: bool = True) -> ExecutionView:
    """Returns the data that the command line shows for a pipeline execution. With `tests`, adds its test results."""
    origin = execution.origin or Origin(repository="", commit="")
    reason = execution.reason
    if execution.status == model.IN_PROGRESS:
        reason = _explain_missing_deploy(process, execution) or _explain_progress(history, execution) or reason

    def build_action_view(stage: str, kind: str, declared: Action) -> ActionView:
        runs = [run for run in execution.runs if (run.stage, run.kind, run.name) == (stage, kind, declared.name)]
        action_view = ActionView(
            name=declared.name, provider=declared.action_type_id.provider, kind=kind, attempts=len(runs)
        )
        if runs and not runs[-1].replaced:
            _fill(action_view, runs[-1])
            if tests and declared.provider in model.BUILD_PROVIDERS:
                action_view.tests = logs.read_tests(process, action_view.run)
        return action_view

    return ExecutionView(
        execution=execution.id,
        name=format_name(execution),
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
                actions=[
                    build_action_view(stage.name, kind, step) for kind in _KINDS for step in stage.list_steps(kind)
                ],
            )
            for stage in ([execution.stage] if execution.rollback_to else execution.declaration.stages)
        ],
    )


def _explain_missing_deploy(process: Process, execution: Execution) -> str:
    """Returns a reason if the execution waits for a deployment, and this machine's system runs none."""
    active_runs = (run for run in execution.runs if run.status == model.IN_PROGRESS)
    if not any(execution.get_action(run).provider == "CodeDeploy" for run in active_runs):
        return ""
    system = system_file.read_if_running(process.data_dir)
    if system is None or any(function.name == "deploy.step" for function in system.functions):
        return ""
    return "deployments do not run on this machine; add deploy to `sixfold up --only`"


def _explain_progress(history: History, execution: Execution) -> str:
    """Returns what an active execution waits for, or that it is going to stop; empty if neither applies."""
    pipeline = history.get_by_id(execution.pipeline_id)
    if execution.cancellation:
        return f"stops after its deployment: {execution.cancellation}"
    stages = execution.declaration.stages[: execution.position + 1]
    gates = (f"Inbound/{stages[-1].name}", *(f"Outbound/{stage.name}" for stage in stages[-2:-1]))
    paused = next((pipeline.disabled[gate] for gate in gates if gate in pipeline.disabled), None)
    if paused and execution.phase is Phase.WAITING:
        return f"waits for the stage {execution.stage.name}, which {paused.actor} has paused: {paused.reason}"
    active = (history.find_execution(pipeline.id, execution_id) for execution_id in pipeline.active)
    return locks.explain_wait(execution, list(filter(None, active)))


def _fill(view: ActionView, run: Run) -> None:
    view.run = run.id
    view.status = run.status
    view.starts = run.starts
    view.log_tail = run.log_tail
    view.summary = run.summary
    view.variables = run.variables
    view.artifacts = run.artifacts
    if run.status != model.IN_PROGRESS:
        view.seconds = (run.changed_at_ms - run.started_at_ms) / 1000
    elif view.provider == "Manual":
        view.summary = f"waits for `sixfold pipeline approve`. {run.configuration.get('CustomData', '')}".strip()
    elif run.job and not run.job.nonce and view.provider not in model.LAMBDA_PROVIDERS:
        view.summary = run.summary or "waits for a job worker"


def format_name(execution: Execution) -> str:
    """Returns the name of a pipeline execution on the command line: `PIPELINE/NUMBER`."""
    return f"{execution.pipeline}/{execution.number}"


def render_table(executions: Sequence[ExecutionView]) -> Table:
    """Returns a table with one row for each execution."""
    table = Table()
    for name in ("execution", "for", "commit", "status", "when"):
        table.add_column(name, no_wrap=True)
    table.add_column("reason", overflow="fold", min_width=12)
    for execution in executions:
        reason = output.escape_markup(execution.reason.partition("\n")[0][:80])
        table.add_row(
            execution.name,
            _format_subject(execution),
            execution.commit[:12],
            _format_status(execution.status),
            times.format_time(execution.started_at_ms, "seconds"),
            reason,
        )
    return output.fit(table, "commit", "for")


def render_tree(execution: ExecutionView) -> RenderableType:
    """Returns an execution with its stages, its failed tests, and the end of the log of each failed build."""
    tree = Tree(
        f"[bold]{execution.name}[/bold]  {execution.commit[:12]} {_format_subject(execution)}  {_format_status(execution.status)}"
    )
    parts: list[RenderableType] = [tree]
    if execution.reason:
        parts.append(
            Text(output.escape_control(execution.reason), style="red" if execution.status == model.FAILED else "dim")
        )
    for stage in execution.stages:
        note = f" [dim]{stage.status}[/dim]" if stage.status and stage.status not in _MARKS else ""
        branch = tree.add(f"{_format_mark(stage.status)} {stage.name}{note}")
        for action in stage.actions:
            kind = "" if action.kind == model.ACTION else f"{action.kind.lower()}: "
            leaf = branch.add(
                f"{_format_mark(action.status)} {action.name} [dim]{kind}{action.provider}[/dim] {_format_summary(action)}"
            )
            for failure in action.tests.failures[:FAILED_TESTS_MAX] if action.tests else ():
                leaf.add(
                    f"[red]{output.escape_markup(failure.name)}[/red] {output.escape_markup(get_first_line(failure.message))}"
                )
            if action.log_tail:
                command = f"sixfold pipeline logs {execution.name} --action {action.name}"
                parts.append(Text(f"end of the log (for all of it: {command}):", style="dim"))
                parts += [
                    Text("  " + output.escape_control(line))
                    for line in action.log_tail.rstrip().split("\n")[-LOG_LINES:]
                ]
    return Group(*parts)


def _format_subject(execution: ExecutionView) -> str:
    ref = execution.ref.removeprefix("refs/heads/").removeprefix("refs/tags/")
    text = f"pull request {execution.pull_request}" if execution.pull_request else ref
    return output.escape_markup(f"rollback to {text}" if execution.rollback_to else text)


def _format_summary(action: ActionView) -> str:
    notes = [
        *([] if action.seconds is None else [f"{action.seconds:.1f} s"]),
        *([f"attempt {action.attempts}"] if action.attempts > 1 else []),
        *([f"ran {action.starts} times, because its builder was interrupted"] if action.starts > 1 else []),
    ]
    return f"{output.escape_markup(get_first_line(action.summary))} [dim]{', '.join(notes)}[/dim]"


def get_first_line(text: str) -> str:
    """Returns as much of a summary or a message as fits into one line."""
    line = text.partition("\n")[0]
    return line if len(line) <= 120 else f"{line[:119]}…"


def _format_mark(status: str) -> str:
    mark, color = _MARKS.get(status, ("·", "dim"))
    return f"[{color}]{mark}[/{color}]"


def _format_status(status: str) -> str:
    return f"[{_MARKS.get(status, ('', 'dim'))[1]}]{status}[/]"
