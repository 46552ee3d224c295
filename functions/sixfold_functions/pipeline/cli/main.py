"""`sixfold pipeline …`: checks, starts, shows and controls pipelines, and prints their logs."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer
from rich.live import Live

from sixfold import errors
from sixfold.bus import reader
from sixfold.cli import base, output
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.process import Process
from sixfold_events.types.git import GitPushed
from sixfold_events.types.pipeline import PipelineTriggered
from sixfold_functions.pipeline import client, model
from sixfold_functions.pipeline.build import logs as build_logs
from sixfold_functions.pipeline.cli import connections as connections
from sixfold_functions.pipeline.cli import view
from sixfold_functions.pipeline.cli.api import call_api
from sixfold_functions.pipeline.client import History
from sixfold_functions.pipeline.model import Execution, Phase, Run

POLL_INTERVAL_S = 0.1
FILE_BYTES_MAX = 1 << 20
LINE_BYTES_MAX = 1 << 16
REASON_CHARS_MAX = 300
SHORT_ID_CHARS = 8
"""The dashboard shows this much of an execution's id."""

app = typer.Typer(
    no_args_is_help=True,
    help="Pipelines that build and deploy pushed commits.",
    epilog="Example:  sixfold pipeline show web --follow",
)
app.add_typer(connections.app, name="connections")
Name = Annotated[str, typer.Argument(help="Name of a pipeline. That of a pipeline.yaml is its repository's.")]
ExecutionArgument = Annotated[
    str, typer.Argument(help="A pipeline for its newest execution that fits, PIPELINE/NUMBER, or an execution's id.")
]
StageName = Annotated[str, typer.Argument(help="Name of a stage.")]
Follow = Annotated[
    bool, typer.Option("--follow", "-f", help="Wait until it has ended. The exit code is 1 unless it succeeded.")
]
Commit = Annotated[str, typer.Option(help="Take the execution of this commit. With --follow, wait until it exists.")]


def _find(
    history: History, selector: str, predicate: Callable[[Execution], object] = lambda _: True
) -> Execution | None:
    name, _, number = selector.partition("/")
    is_pipeline = history.pipeline(name).defined
    ids = [
        full_id for full_id in history.iter_ids() if len(selector) >= SHORT_ID_CHARS and full_id.startswith(selector)
    ]
    meanings = [*ids, f"{name}/NUMBER"] if is_pipeline else ids
    if len(meanings) > 1 and selector not in ids:
        raise errors.UsageError(f"{selector!r} is ambiguous; write one of: {', '.join(meanings)}")
    if ids:
        return history.find_execution(history.find_pipeline_id(ids[0]), ids[0])
    executions = history.iter_executions(name)
    return next(
        (
            candidate
            for candidate in executions
            if (str(candidate.number) == number if number else predicate(candidate))
        ),
        None,
    )


def _require_execution(
    history: History, selector: str, predicate: Callable[[Execution], object] = lambda _: True, condition: str = ""
) -> Execution:
    """Returns the execution that the command-line argument `selector` names, if it meets the condition `predicate`.

    Otherwise raises UsageError. `condition` describes the condition in that message.
    """
    execution = _find(history, selector, predicate)
    pipeline = history.pipeline(selector.partition("/")[0])
    if execution is not None and predicate(execution):
        return execution
    if execution is not None:
        raise errors.UsageError(
            f"{view.format_name(execution)} is {execution.status}; expected an execution {condition}"
        )
    if not pipeline.defined:
        names = ", ".join(summary.name for summary in history.list_pipelines()[:10]) or "none"
        raise errors.UsageError(
            f"there is no pipeline {selector!r}; the pipelines are: {names}. Push a commit with a pipeline.yaml to get one"
        )
    advice = pipeline.ignored or f"see `sixfold pipeline list {pipeline.name}`"
    raise errors.UsageError(f"there is no execution of {selector}{condition and ' '}{condition}: {advice}")


async def _poll_history(process: Process, *, age_s_max: float = 0.0) -> History:
    return await reader.retry_during_outage(process.clock, lambda: client.read_history(process, age_s_max=age_s_max))


async def _reload(process: Process, execution: Execution) -> Execution:
    latest = (await _poll_history(process)).find_execution(execution.pipeline_id, execution.id)
    if latest is None:
        raise errors.UsageError(f"the pipeline {execution.pipeline} was deleted")
    return latest


def _build_execution_wait(execution: Execution) -> Wait:
    return Wait(
        f"waiting for {view.format_name(execution)}", needs="functions", outcome="The execution continues afterwards"
    )


def _describe_progress(execution: Execution) -> str:
    running = [run for run in execution.runs if run.status == model.IN_PROGRESS]
    names = [f"{run.name} ({view.get_first_line(run.summary)})" if run.summary else run.name for run in running]
    return output.escape_control(f"in progress: {', '.join(names)}") if names else f"it is {execution.phase.value}"


async def _report_execution(process: Process, execution: Execution, *, follow: bool, as_json: bool) -> Result:
    """Returns the state of `execution` as a result. With `follow`, first shows its progress until it ends."""
    execution = await _reload(process, execution)
    history = await _poll_history(process)
    live = Live(console=output.errors if as_json else output.console, auto_refresh=False, transient=True)
    with live, _build_execution_wait(execution) as wait:
        while follow and execution.phase in model.ACTIVE:
            wait.update(_describe_progress(execution))
            live.update(view.render_tree(view.build_view(process, history, execution)), refresh=True)
            await process.clock.sleep(POLL_INTERVAL_S)
            execution = await _reload(process, execution)
    execution_view = view.build_view(process, history, execution)
    has_failed = follow and execution_view.status != model.SUCCEEDED
    return Result(execution_view, view.render_tree(execution_view), exit_code=int(has_failed))


async def _has_pending_pushes(process: Process) -> bool:
    bus = process.require_bus()
    for function, event_class in (("pipeline.source", GitPushed), ("pipeline.advance", PipelineTriggered)):
        topics = await bus.count_partitions([event_class.__event__.topic])
        if topics and any((await bus.lag(function, list(topics))).values()):
            return True
    return False


async def _select_execution(process: Process, selector: str, commit: str, *, wait: bool) -> Execution:
    def matches_commit(execution: Execution) -> bool:
        return not commit or (execution.origin is not None and execution.origin.commit.startswith(commit))

    history = await client.read_history(process)
    if commit and wait and _find(history, selector, matches_commit) is None:
        with Wait(f"waiting for an execution of {commit[:12]}", needs="functions") as commit_wait:
            while _find(await _poll_history(process), selector, matches_commit) is None:
                commit_wait.update(history.pipeline(selector.partition("/")[0]).ignored or "no push of it has arrived")
                await process.clock.sleep(POLL_INTERVAL_S)
    elif wait and _find(history, selector) is None:  # the first push may have arrived a moment ago
        with Wait("waiting for the latest pushes to start their pipelines", needs="functions"):
            while await reader.retry_during_outage(process.clock, lambda: _has_pending_pushes(process)):
                if _find(await _poll_history(process), selector) is not None:
                    break
                await process.clock.sleep(POLL_INTERVAL_S)
        history = await _poll_history(process)
    execution = _require_execution(history, selector, matches_commit, commit and f"for commit {commit}")
    if commit and selector == execution.pipeline:
        origins = (other.origin for other in history.executions(selector) if matches_commit(other))
        commits = sorted({origin.commit for origin in origins if origin})
        if len(commits) > 1:
            raise errors.UsageError(f"--commit {commit!r} is ambiguous; write one of: {', '.join(commits[:10])}")
    if not commit and selector == execution.pipeline and (ignored := history.pipeline(selector).ignored):
        output.errors.print(f"[dim]Since then, {output.escape_markup(ignored)}.[/dim]")
    return execution


@command(app)
def lint(file: Annotated[Path, typer.Argument(help="The file to check.")] = Path("pipeline.yaml")) -> Result:
    """Check a pipeline.yaml with its buildspecs and AppSpecs, and show what it would do.

    Example:  sixfold pipeline lint
    """
    from sixfold_functions.deploy import client as deploy
    from sixfold_functions.pipeline.build import buildspec
    from sixfold_functions.pipeline.source import pipeline_yaml, triggers

    def read_file(path: Path) -> bytes:
        try:
            with path.open("rb") as stream:
                return stream.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            raise errors.UsageError(f"cannot read {path}: {error.strerror}; name an existing file") from None

    warnings: list[str] = []
    problems: list[str] = []
    declaration = pipeline_yaml.parse(
        read_file(file),
        file.resolve().parent.name,
        "the default branch",
        str(file),
        read_file=lambda path: read_file(file.parent / path),
    )
    for action in declaration.iter_actions():
        try:
            source = action.configuration.get("BuildspecOverride", "") if action.provider == "CodeBuild" else ""
            if model.is_inline_buildspec(source):
                warnings += buildspec.parse(source.encode(), f"the buildspec of {action.name}", strict=True).warnings
            elif source and action.input_artifacts[0].name == pipeline_yaml.SOURCE:
                path = file.parent / source
                warnings += buildspec.parse(read_file(path), str(path), strict=True).warnings
            elif action.provider == "CodeDeploy":
                path = file.parent / action.configuration.get("AppSpecPath", "appspec.yml")
                if path.is_file():  # otherwise a build may create it
                    warnings += deploy.lint_appspec(read_file(path), str(path), file.parent)
        except errors.SixfoldError as error:
            problems.append(str(error))
    if problems:
        raise errors.SixfoldError("\n".join(dict.fromkeys(problems)))
    lines = [f"{file} is valid. It starts with {triggers.describe(declaration.triggers[0].git_configuration)}."]
    for stage in declaration.stages[1:]:
        orders = sorted({step.run_order for step in stage.actions})
        groups = (" + ".join(step.name for step in stage.actions if step.run_order == order) for order in orders)
        lines.append(f"  {stage.name}: {', then '.join(groups)}")
    return Result(declaration, "\n".join(map(output.escape_control, [*lines, *dict.fromkeys(warnings)])))


@command(app, "list")
async def list_(
    process: Process,
    pipeline: Annotated[str | None, typer.Argument(help="List only the executions of this pipeline.")] = None,
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, max=100_000, help="Number of executions.")] = 50,
    as_json: output.JsonOption = False,
) -> Result:
    """List executions, newest first.

    Example:  sixfold pipeline list web
    """
    history = await client.read_history(process)
    pipelines = [state for state in history.list_pipelines() if pipeline in (None, state.name)]
    by_pipeline = (history.iter_executions(state.name) for state in pipelines)
    executions = heapq.merge(*by_pipeline, key=lambda execution: execution.started_at_ms, reverse=True)
    views = [
        view.build_view(process, history, execution, tests=as_json) for execution in itertools.islice(executions, limit)
    ]
    return Result(views, view.render_table(views))


@command(app)
async def show(
    process: Process,
    execution: ExecutionArgument,
    follow: Follow = False,
    commit: Commit = "",
    as_json: output.JsonOption = False,
) -> Result:
    """Show an execution with its stages, actions and failed tests.

    Example:  sixfold pipeline show web --follow
    """
    target = await _select_execution(process, execution, commit, wait=follow)
    return await _report_execution(process, target, follow=follow, as_json=as_json)


@app.command()
def logs(
    ctx: typer.Context,
    execution: ExecutionArgument,
    action: Annotated[str | None, typer.Option(help="Print only the log of this action.")] = None,
    follow: Follow = False,
    commit: Commit = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print each line as an object with its action.")] = False,
) -> None:
    """Print the output of an execution's builds. Lines of parallel builds start with the action's name.

    Example:  sixfold pipeline logs web --follow
    """

    async def read() -> Execution:
        async with (
            base.process(ctx) as process,
            contextlib.AsyncExitStack() as exit_stack,
            asyncio.TaskGroup() as printers,
        ):
            current = await _select_execution(process, execution, commit, wait=follow)
            printed_run_ids = set[str]()
            names = [step.name for stage in current.declaration.stages for step in stage.actions]
            if action is not None and action not in {*names, *(action_run.name for action_run in current.runs)}:
                raise errors.UsageError(
                    f"{view.format_name(current)} has no action {action!r}; expected {', '.join(names)}"
                )
            wait = exit_stack.enter_context(_build_execution_wait(current))
            while True:
                wait.update(_describe_progress(current))
                for run in current.runs:
                    is_build = current.get_action(run).provider in model.BUILD_PROVIDERS
                    if is_build and run.id not in printed_run_ids and action in (None, run.name):
                        printed_run_ids.add(run.id)
                        live = follow and run.status == model.IN_PROGRESS
                        printing = _print_log(process, current, run, live=live, as_json=as_json, alone=bool(action))
                        if live:
                            printers.create_task(printing)
                        else:
                            await printing
                if not follow or current.phase not in model.ACTIVE:
                    return current
                await process.clock.sleep(POLL_INTERVAL_S)
                current = await _reload(process, current)

    last_execution = base.run(read())
    if follow and last_execution.phase is not Phase.SUCCEEDED:
        output.fail(
            errors.SixfoldError(
                f"{view.format_name(last_execution)} is {last_execution.status}: {last_execution.reason}"
            )
        )


async def _print_log(
    process: Process, execution: Execution, run: Run, *, live: bool, as_json: bool, alone: bool
) -> None:
    async def has_ended() -> bool:
        latest = (await _poll_history(process, age_s_max=POLL_INTERVAL_S)).find_execution(
            execution.pipeline_id, execution.id
        )
        return ((latest and latest.run(run.id)) or run).status != model.IN_PROGRESS or latest is None

    order = execution.get_action(run).run_order
    stage = execution.declaration.stage(run.stage)
    is_parallel = stage is not None and sum(step.run_order == order for step in stage.list_steps(run.kind)) > 1
    prefix = f"{run.name} | ".encode() if is_parallel and not alone else b""

    def write(lines: list[bytes]) -> None:
        for line in lines:
            if as_json:
                output.print_json({"stage": run.stage, "action": run.name, "text": line.decode(errors="replace")})
            else:
                sys.stdout.buffer.write(prefix + line + b"\n")
        sys.stdout.flush()

    rest = b""
    async for chunk in build_logs.follow(process, run.id, until=has_ended if live else None):
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) > LINE_BYTES_MAX:
            lines, rest = [*lines, rest], b""
        write(lines)
    write([rest] if rest else [])
    if run.starts and not build_logs.read_tail(process.data_dir, run.id, 1):
        sys.stderr.write(f"the log of {run.name} is not stored: it has expired, or a restore has lost it\n")


@command(app)
async def run(
    process: Process,
    pipeline: Name,
    ref: Annotated[str, typer.Option(help="A branch, a tag or a commit. Default: the default branch.")] = "",
    variable: Annotated[list[str] | None, typer.Option(help="NAME=VALUE of a variable. Can be repeated.")] = None,
    no_wait: base.NoWaitOption = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Start an execution, and wait for its end. Exits with 1 unless it succeeds.

    A pipeline.yaml without a role then has your permissions.

    Example:  sixfold pipeline run web --ref v1.2 --variable LEVEL=debug
    """
    if invalid_assignments := [assignment for assignment in variable or () if "=" not in assignment]:
        raise errors.UsageError(f"--variable is {invalid_assignments[0]!r}; expected NAME=VALUE")
    values = {name: value for name, _, value in (assignment.partition("=") for assignment in variable or ())}
    variables = [{"name": name, "value": value} for name, value in values.items()]
    response = await call_api(process, "StartPipelineExecution", name=pipeline, ref=ref, variables=variables or None)
    started = _require_execution(await client.read_history(process), response["pipelineExecutionId"])
    return await _report_execution(process, started, follow=not no_wait, as_json=as_json)


def _identify(execution: Execution) -> dict[str, str]:
    """Returns the parameters that name an execution in a call of the API."""
    return {"pipelineName": execution.pipeline, "pipelineExecutionId": execution.id}


def _format_with_commit(execution: Execution) -> str:
    origin = execution.origin
    return view.format_name(execution) + (f" ({origin.commit[:12]} {origin.message[:100]!r})" if origin else "")


def _check_newest(history: History, selector: str, target: Execution, condition: str) -> None:
    """Raises UsageError if `selector` is only a pipeline, and `target` is not the newest execution of its branch.

    `pipeline show` has shown the newest, so the user expects that one to be changed.
    """
    newest = next((other for other in history.iter_executions(selector) if other.series == target.series), target)
    if newest.id != target.id:
        raise errors.UsageError(
            f"{_format_with_commit(target)} {condition}, but {_format_with_commit(newest)} is newer. "
            f"To decide on the older one, write {view.format_name(target)} in place of {selector}"
        )


@command(app)
async def approve(
    process: Process,
    execution: ExecutionArgument,
    reject: Annotated[bool, typer.Option("--reject", help="Fail the execution instead.")] = False,
    message: Annotated[str, typer.Option("--message", "-m", help="Your reason.")] = "",
    action: Annotated[str | None, typer.Option(help="The approval, if the execution waits for several.")] = None,
    no_wait: base.NoWaitOption = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Approve or reject the approval that an execution waits for.

    Example:  sixfold pipeline approve web -m "Tried on staging"
    """

    def list_open_approvals(candidate: Execution) -> list[Run]:
        runs = (
            action_run
            for action_run in candidate.runs
            if action_run.status == model.IN_PROGRESS and action in (None, action_run.name)
        )
        return [action_run for action_run in runs if candidate.get_action(action_run).provider == "Manual"]

    history = await client.read_history(process)
    target = _require_execution(history, execution, list_open_approvals, "that waits for an approval")
    candidates = history.executions(execution) or [target]
    choices = [
        f"{view.format_name(candidate)} --action {run.name}"
        for candidate in candidates
        for run in list_open_approvals(candidate)
    ]
    if len(choices) > 1:
        raise errors.UsageError(f"several approvals are open; name one of: {', '.join(choices)}")
    _check_newest(history, execution, target, "waits for the approval")
    approval = list_open_approvals(target)[0]
    status = "Rejected" if reject else "Approved"
    await call_api(
        process,
        "PutApprovalResult",
        pipelineName=target.pipeline,
        stageName=approval.stage,
        actionName=approval.name,
        token=approval.id,
        result={"status": status, "summary": message or f"{status.lower()} by the operator"},
    )
    return await _report_execution(process, target, follow=not no_wait, as_json=as_json)


@command(app)
async def retry(
    process: Process,
    execution: ExecutionArgument,
    all_actions: Annotated[bool, typer.Option("--all", help="Also run the stage's successful actions again.")] = False,
    no_wait: base.NoWaitOption = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Run the failed actions of a failed or stopped execution again, and continue from there.

    Example:  sixfold pipeline retry web
    """
    history = await client.read_history(process)
    retryable_phases = (Phase.FAILED, Phase.STOPPED)
    target = _require_execution(
        history, execution, lambda candidate: candidate.phase in retryable_phases, "that has failed or was stopped"
    )
    _check_newest(history, execution, target, "can be retried")
    if not target.stages:
        raise errors.UsageError(f"{view.format_name(target)} did not start: {target.reason}; fix that and push again")
    mode = "ALL_ACTIONS" if all_actions else "FAILED_ACTIONS"
    await call_api(process, "RetryStageExecution", **_identify(target), stageName=target.stage.name, retryMode=mode)
    return await _report_execution(process, target, follow=not no_wait, as_json=as_json)


@command(app)
async def rollback(
    process: Process,
    execution: Annotated[str, typer.Argument(help="A pipeline, or the execution to go back to as PIPELINE/NUMBER.")],
    stage: StageName,
    no_wait: base.NoWaitOption = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Run a stage again with the artifacts of an earlier execution.

    Without a number, that is the last one that succeeded in the stage before the one that last ran it,
    for the same branch.

    Example:  sixfold pipeline rollback web deploy
    """
    history = await client.read_history(process)
    predicate = history.rollback_filter(execution, stage)
    target = _require_execution(history, execution, predicate, f"that succeeded in the stage {stage} earlier")
    response = await call_api(
        process, "RollbackStage", pipelineName=target.pipeline, stageName=stage, targetPipelineExecutionId=target.id
    )
    started = _require_execution(await client.read_history(process), response["pipelineExecutionId"])
    return await _report_execution(process, started, follow=not no_wait, as_json=as_json)


@command(app)
async def override(
    process: Process,
    execution: ExecutionArgument,
    no_wait: base.NoWaitOption = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Let an execution pass a condition that has failed or is still being checked.

    Example:  sixfold pipeline override web
    """

    def list_unmet_conditions(candidate: Execution) -> list[str]:
        states = candidate.stages.get(candidate.stage.name, model.StageRun()).conditions if candidate.stages else {}
        kinds = (model.BEFORE_ENTRY, model.ON_SUCCESS) if candidate.status in (model.IN_PROGRESS, model.FAILED) else ()
        return [kind for kind in kinds if states.get(kind) in (model.IN_PROGRESS, model.FAILED)]

    history = await client.read_history(process)
    target = _require_execution(history, execution, list_unmet_conditions, "that a condition holds back")
    _check_newest(history, execution, target, "is held back by a condition")
    condition = list_unmet_conditions(target)[0]
    await call_api(
        process, "OverrideStageCondition", **_identify(target), stageName=target.stage.name, conditionType=condition
    )
    return await _report_execution(process, target, follow=not no_wait, as_json=as_json)


@command(app)
async def stop(
    process: Process,
    execution: ExecutionArgument,
    drain: Annotated[bool, typer.Option("--drain", help="Let the running actions finish first.")] = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Stop an execution. A running build is killed. A running deployment is stopped and rolled back.

    Example:  sixfold pipeline stop web
    """
    history = await client.read_history(process)
    target = _require_execution(
        history, execution, lambda candidate: candidate.phase in model.ACTIVE, "that has not ended"
    )
    _check_newest(history, execution, target, "is running")
    await call_api(process, "StopPipelineExecution", **_identify(target), abandon=not drain)
    return await _report_execution(process, target, follow=False, as_json=as_json)


@command(app)
async def pause(
    process: Process,
    pipeline: Name,
    stage: StageName,
    message: Annotated[
        str, typer.Option("--message", "-m", help=f"Your reason, in up to {REASON_CHARS_MAX} characters.")
    ] = "no reason was given",
) -> Result:
    """Hold executions in front of a stage until `resume`.

    Example:  sixfold pipeline pause web deploy -m "No releases over the holidays"
    """
    if not (0 < len(message) <= REASON_CHARS_MAX and message.isprintable()):
        raise errors.UsageError(f"--message is {message[:80]!r}; expected 1 to {REASON_CHARS_MAX} printable characters")
    await call_api(
        process,
        "DisableStageTransition",
        pipelineName=pipeline,
        stageName=stage,
        transitionType="Inbound",
        reason="See the message",  # AWS's pattern allows no commas, so the local parameter `message` replaces it
        message=message,
    )
    text = f"Executions of {pipeline} wait in front of the stage {stage}."
    return Result({"pipeline": pipeline, "stage": stage, "paused": True}, text)


@command(app)
async def resume(process: Process, pipeline: Name, stage: StageName) -> Result:
    """Let executions enter a paused stage again.

    Example:  sixfold pipeline resume web deploy
    """
    await call_api(process, "EnableStageTransition", pipelineName=pipeline, stageName=stage, transitionType="Inbound")
    text = f"Executions of {pipeline} can enter the stage {stage}."
    return Result({"pipeline": pipeline, "stage": stage, "paused": False}, text)


@command(app)
async def retention(
    process: Process,
    pipeline: Name,
    executions: Annotated[
        int | None, typer.Argument(min=1, max=model.RETENTION_MAX, help="How many executions to keep from now on.")
    ] = None,
) -> Result:
    """Show or set how many executions a pipeline keeps. Older ones are deleted with their artifacts.

    Example:  sixfold pipeline retention web 10
    """
    from sixfold_functions.pipeline.api.executions import put_retention
    from sixfold_functions.pipeline.api.service import CODEPIPELINE
    from sixfold_functions.shared.aws import frame  # slow, and the commands that only read do not need it

    if executions is not None:
        await frame.call_local(process, CODEPIPELINE, put_retention, name=pipeline, executions=executions)
    state = (await client.read_history(process)).pipeline(pipeline)
    if not state.defined:
        raise errors.UsageError(f"there is no pipeline {pipeline!r}; list them with `sixfold pipeline list`")
    text = f"{pipeline} keeps its last {state.retention} executions, and older ones that are still in use."
    return Result({"pipeline": pipeline, "executions": state.retention}, text)
