"""`sixfold pipeline …`: checks, starts, shows and controls pipelines, and prints their logs."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated

import typer
from rich.live import Live

from sixfold import errors
from sixfold.cli import base, output
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_events.types.pipeline import ActionReported, PipelineSignalled
from sixfold_functions.pipeline import client, model
from sixfold_functions.pipeline.build import logs as build_logs
from sixfold_functions.pipeline.cli import view
from sixfold_functions.pipeline.client import History
from sixfold_functions.pipeline.connections import cli as connections
from sixfold_functions.pipeline.model import Execution, Phase, Run

ACTOR = "operator:cli"
LOOK_S = 0.1
FILE_BYTES_MAX = 1 << 20
LINE_BYTES_MAX = 1 << 16

app = typer.Typer(
    no_args_is_help=True,
    help="Pipelines that build and deploy pushed commits.",
    epilog="Example:  sixfold pipeline show web --follow",
)
app.add_typer(connections.app)
Name = Annotated[str, typer.Argument(help="Name of a pipeline. That of a pipeline.yaml is its repository's.")]
Which = Annotated[
    str, typer.Argument(help="A pipeline for its newest execution that fits, PIPELINE/NUMBER, or an execution's id.")
]
StageName = Annotated[str, typer.Argument(help="Name of a stage.")]
Follow = Annotated[
    bool, typer.Option("--follow", "-f", help="Wait until it has ended. The exit code is 1 unless it succeeded.")
]
Commit = Annotated[str, typer.Option(help="Take the execution of this commit. With --follow, wait until it exists.")]


def _find(known: History, which: str, fits: Callable[[Execution], object] = lambda _: True) -> Execution | None:
    name, _, number = which.partition("/")
    if not known.pipeline(name).defined:
        return next((each for each in known.mentioning(which) if each.id == which), None)
    found = known.executions(name)
    return next((each for each in found if (str(each.number) == number if number else fits(each))), None)


def _found(
    known: History, which: str, fits: Callable[[Execution], object] = lambda _: True, what: str = ""
) -> Execution:
    """Returns the execution that the command-line argument `which` names, if it meets the condition `fits`.

    Otherwise raises UsageError. `what` describes the condition in that message.
    """
    found, pipeline = _find(known, which, fits), known.pipeline(which.partition("/")[0])
    if found is not None and fits(found):
        return found
    if found is not None:
        raise errors.UsageError(f"{view.name_of(found)} is {found.status}; expected an execution {what}")
    if not pipeline.defined:
        names = ", ".join(each.name for each in known.pipelines()[:10]) or "none"
        raise errors.UsageError(
            f"there is no pipeline {which!r}; the pipelines are: {names}. Push a commit with a pipeline.yaml to get one"
        )
    advice = pipeline.ignored or f"see `sixfold pipeline list {pipeline.name}`"
    raise errors.UsageError(f"there is no execution of {which}{what and ' '}{what}: {advice}")


def _view(process: Process, known: History, execution: Execution) -> view.ExecutionView:
    return view.of(process, known.pipeline(execution.pipeline), execution)


async def _current(process: Process, execution: Execution) -> Execution:
    found = (await client.history(process)).execution(execution.pipeline, execution.id)
    if found is None:
        raise errors.UsageError(f"the pipeline {execution.pipeline} was deleted")
    return found


def _execution_wait(execution: Execution) -> Wait:
    return Wait(
        f"waiting for {view.name_of(execution)}", needs="functions", outcome="The execution continues afterwards"
    )


def _running_actions(execution: Execution) -> str:
    names = [run.name for run in execution.runs if run.status == model.IN_PROGRESS]
    return f"in progress: {', '.join(names)}" if names else f"it is {execution.phase.value}"


def _show(ctx: typer.Context, get: Callable[[Process], Awaitable[Execution]], *, follow: bool, as_json: bool) -> None:
    """Prints the execution that `get` returns; with `follow`, updates it until it ends."""

    async def read() -> view.ExecutionView:
        async with base.process(ctx) as process:
            execution = await _current(process, await get(process))
            known = await client.history(process)
            live = Live(console=output.errors if as_json else output.console, auto_refresh=False, transient=True)
            with live, _execution_wait(execution) as wait:
                while follow and execution.phase in model.ACTIVE:
                    wait.update(_running_actions(execution))
                    live.update(view.tree(_view(process, known, execution)), refresh=True)
                    await process.clock.sleep(LOOK_S)
                    execution = await _current(process, execution)
            return _view(process, known, execution)

    found = base.run(read())
    output.show(found, as_json=as_json, render=lambda: view.tree(found))
    if follow and found.status != model.SUCCEEDED:
        raise typer.Exit(1)


async def _chosen(process: Process, which: str, commit: str, *, wait: bool) -> Execution:
    def fits(execution: Execution) -> bool:
        return not commit or (execution.origin is not None and execution.origin.commit.startswith(commit))

    known = await client.history(process)
    if commit and wait and _find(known, which, fits) is None:
        with Wait(f"waiting for an execution of {commit[:12]}", needs="functions") as waiting:
            while _find(await client.history(process), which, fits) is None:
                waiting.update(known.pipeline(which.partition("/")[0]).ignored or "no push of it has arrived")
                await process.clock.sleep(LOOK_S)
    found = _found(known, which, fits, commit and f"for commit {commit}")
    if not commit and which == found.pipeline and (ignored := known.pipeline(which).ignored):
        output.errors.print(f"[dim]Since then, {output.literal(ignored)}.[/dim]")
    return found


@app.command()
def lint(
    file: Annotated[Path, typer.Argument(help="The file to check.")] = Path("pipeline.yaml"),
    as_json: output.JsonOption = False,
) -> None:
    """Check a pipeline.yaml and the buildspecs that it names, and show what it would do.

    Example:  sixfold pipeline lint
    """
    from sixfold_functions.pipeline import definition, triggers
    from sixfold_functions.pipeline.build import buildspec

    def content(path: Path) -> bytes:
        try:
            with path.open("rb") as opened:
                return opened.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            raise errors.UsageError(f"cannot read {path}: {error.strerror}; name an existing file") from None

    notes: list[str] = []
    try:
        found = definition.parse(content(file), file.resolve().parent.name, "the default branch", str(file))
        for action in found.actions():
            if action.provider == "CodeBuild" and action.input_artifacts[0].name == definition.SOURCE:
                path = file.parent / action.configuration["BuildspecOverride"]
                notes += buildspec.parse(content(path), str(path)).notes
    except errors.SixfoldError as error:
        output.fail(error)
    lines = [f"{file} is valid. It starts with {triggers.describe(found.triggers[0].git_configuration)}."]
    for stage in found.stages[1:]:
        orders = sorted({each.run_order for each in stage.actions})
        groups = (" + ".join(each.name for each in stage.actions if each.run_order == order) for order in orders)
        lines.append(f"  {stage.name}: {', then '.join(groups)}")
    output.show(found, as_json=as_json, render=lambda: "\n".join(map(output.literal, [*lines, *notes])))


@app.command("list")
def list_(
    ctx: typer.Context,
    pipeline: Annotated[str | None, typer.Argument(help="List only the executions of this pipeline.")] = None,
    limit: Annotated[int, typer.Option("-n", "--limit", min=1, max=100_000)] = 50,
    as_json: output.JsonOption = False,
) -> None:
    """List executions, newest first.

    Example:  sixfold pipeline list web
    """

    async def read() -> list[view.ExecutionView]:
        async with base.process(ctx) as process:
            known = await client.history(process)
            wanted = [each for each in known.pipelines() if pipeline in (None, each.name)]
            found = [(each, execution) for each in wanted for execution in known.executions(each.name)[:limit]]
            found.sort(key=lambda each: -each[1].started_at_ms)
            return [view.of(process, *each, tests=as_json) for each in found[:limit]]

    found = base.run(read())
    output.show(found, as_json=as_json, render=lambda: view.table(found))


@app.command()
def show(
    ctx: typer.Context,
    execution: Which,
    follow: Follow = False,
    commit: Commit = "",
    as_json: output.JsonOption = False,
) -> None:
    """Show an execution with its stages, actions and failed tests.

    Example:  sixfold pipeline show web --follow
    """
    _show(ctx, lambda process: _chosen(process, execution, commit, wait=follow), follow=follow, as_json=as_json)


@app.command()
def logs(
    ctx: typer.Context,
    execution: Which,
    action: Annotated[str | None, typer.Option(help="Print only the log of this action.")] = None,
    follow: Follow = False,
    commit: Commit = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print each line as an object with its action.")] = False,
) -> None:
    """Print the output of an execution's builds. Lines of parallel builds begin with the action's name.

    Example:  sixfold pipeline logs web --follow
    """

    async def read() -> Execution:
        async with (
            base.process(ctx) as process,
            contextlib.AsyncExitStack() as waiting,
            asyncio.TaskGroup() as printers,
        ):
            found, begun = await _chosen(process, execution, commit, wait=follow), set[str]()
            names = [each.name for stage in found.declaration.stages for each in stage.actions]
            if action is not None and action not in {*names, *(each.name for each in found.runs)}:
                raise errors.UsageError(f"{view.name_of(found)} has no action {action!r}; expected {', '.join(names)}")
            wait = waiting.enter_context(_execution_wait(found))
            while True:
                wait.update(_running_actions(found))
                for run in found.runs:
                    is_build = found.action_of(run).provider in model.BUILD_PROVIDERS
                    if is_build and run.id not in begun and action in (None, run.name):
                        begun.add(run.id)
                        live = follow and run.status == model.IN_PROGRESS
                        printing = _print_log(process, found, run, live=live, as_json=as_json, alone=bool(action))
                        if live:
                            printers.create_task(printing)
                        else:
                            await printing
                if not follow or found.phase not in model.ACTIVE:
                    return found
                await process.clock.sleep(LOOK_S)
                found = await _current(process, found)

    found = base.run(read())
    if follow and found.phase is not Phase.SUCCEEDED:
        output.fail(errors.SixfoldError(f"{view.name_of(found)} is {found.status}: {found.reason}"))


async def _print_log(
    process: Process, execution: Execution, run: Run, *, live: bool, as_json: bool, alone: bool
) -> None:
    async def has_ended() -> bool:
        found = (await client.history(process, age_s_max=LOOK_S)).execution(execution.pipeline, execution.id)
        return ((found and found.run(run.id)) or run).status != model.IN_PROGRESS or found is None

    order, stage = execution.action_of(run).run_order, execution.declaration.stage(run.stage)
    is_parallel = stage is not None and sum(each.run_order == order for each in stage.steps(run.kind)) > 1
    prefix = f"{run.name} | ".encode() if is_parallel and not alone else b""

    def write(lines: list[bytes]) -> None:
        for line in lines:
            if as_json:
                output.line({"stage": run.stage, "action": run.name, "text": line.decode(errors="replace")})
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


@app.command()
def run(
    ctx: typer.Context,
    pipeline: Name,
    ref: Annotated[str, typer.Option(help="A branch, a tag or a commit. Default: the default branch.")] = "",
    variable: Annotated[list[str] | None, typer.Option(help="NAME=VALUE of a variable. Can be repeated.")] = None,
    follow: Follow = False,
    as_json: output.JsonOption = False,
) -> None:
    """Start an execution. A pipeline.yaml without a role then has your permissions.

    Example:  sixfold pipeline run web --ref v1.2 --variable LEVEL=debug --follow
    """
    from sixfold_functions.pipeline import triggers

    async def start(process: Process) -> Execution:
        if wrong := [each for each in variable or () if "=" not in each]:
            raise errors.UsageError(f"--variable is {wrong[0]!r}; expected NAME=VALUE")
        values = {name: value for name, _, value in (each.partition("=") for each in variable or ())}
        new = str(uuid.uuid4())
        request = await triggers.start(process, pipeline, execution=new, actor=ACTOR, variables=values, ref=ref)
        return _found(await client.send(process, request), new)

    _show(ctx, start, follow=follow, as_json=as_json)


async def _signal(process: Process, execution: Execution, signal: str, option: str = "", reason: str = "") -> Execution:
    named = {"pipeline": execution.pipeline, "execution": execution.id, "stage": execution.stage.name}
    await client.send(process, PipelineSignalled(**named, signal=signal, actor=ACTOR, option=option, reason=reason))
    return execution


@app.command()
def approve(
    ctx: typer.Context,
    execution: Which,
    reject: Annotated[bool, typer.Option("--reject", help="Fail the execution instead.")] = False,
    message: Annotated[str, typer.Option("--message", "-m", help="Your reason.")] = "",
    action: Annotated[str | None, typer.Option(help="The approval, if the execution waits for several.")] = None,
    follow: Follow = False,
    as_json: output.JsonOption = False,
) -> None:
    """Answer the approval that an execution waits for.

    Example:  sixfold pipeline approve web -m "Tried on staging"
    """

    def waiting(found: Execution) -> list[Run]:
        runs = (each for each in found.runs if each.status == model.IN_PROGRESS and action in (None, each.name))
        return [each for each in runs if found.action_of(each).provider == "Manual"]

    async def answer(process: Process) -> Execution:
        known = await client.history(process)
        found = _found(known, execution, waiting, "that waits for an approval")
        among = known.executions(execution) or [found]
        if len(choices := [f"{view.name_of(each)} --action {run.name}" for each in among for run in waiting(each)]) > 1:
            raise errors.UsageError(f"several approvals are open; name one of: {', '.join(choices)}")
        await client.send(
            process,
            ActionReported(
                pipeline=found.pipeline,
                execution=found.id,
                run=waiting(found)[0].id,
                status=model.FAILED if reject else model.SUCCEEDED,
                summary=message or f"{'rejected' if reject else 'approved'} by {ACTOR}",
                actor=ACTOR,
            ),
        )
        return found

    _show(ctx, answer, follow=follow, as_json=as_json)


@app.command()
def retry(
    ctx: typer.Context,
    execution: Which,
    everything: Annotated[bool, typer.Option("--all", help="Also run the stage's successful actions again.")] = False,
    follow: Follow = False,
    as_json: output.JsonOption = False,
) -> None:
    """Run the failed actions of a failed or stopped execution again, and go on from there.

    Example:  sixfold pipeline retry web
    """

    async def ask(process: Process) -> Execution:
        known, ended = await client.history(process), (Phase.FAILED, Phase.STOPPED)
        found = _found(known, execution, lambda each: each.phase in ended, "that has failed or was stopped")
        if not found.stages:
            raise errors.UsageError(f"{view.name_of(found)} did not start: {found.reason}; fix that and push again")
        return await _signal(process, found, "retry", "ALL_ACTIONS" if everything else "FAILED_ACTIONS")

    _show(ctx, ask, follow=follow, as_json=as_json)


@app.command()
def rollback(
    ctx: typer.Context,
    execution: Annotated[str, typer.Argument(help="A pipeline, or the execution to go back to as PIPELINE/NUMBER.")],
    stage: StageName,
    follow: Follow = False,
    as_json: output.JsonOption = False,
) -> None:
    """Run a stage again with the artifacts of an earlier execution.

    Without a number, that is the last one that succeeded in the stage before the one that last ran it,
    for the same branch.

    Example:  sixfold pipeline rollback web deploy
    """

    async def ask(process: Process) -> Execution:
        known, new = await client.history(process), str(uuid.uuid4())
        fits = known.rollback_filter(execution, stage)
        target = _found(known, execution, fits, f"that succeeded in the stage {stage} earlier")
        named = {"pipeline": target.pipeline, "execution": target.id, "stage": stage}
        request = PipelineSignalled(**named, signal="rollback", actor=ACTOR, option=new)
        return _found(await client.send(process, request), new)

    _show(ctx, ask, follow=follow, as_json=as_json)


@app.command()
def override(ctx: typer.Context, execution: Which, follow: Follow = False, as_json: output.JsonOption = False) -> None:
    """Let an execution pass a condition that has failed or is still being checked.

    Example:  sixfold pipeline override web
    """

    def unmet(found: Execution) -> list[str]:
        states = found.stages.get(found.stage.name, model.StageRun()).conditions if found.stages else {}
        kinds = (model.BEFORE_ENTRY, model.ON_SUCCESS) if found.status in (model.IN_PROGRESS, model.FAILED) else ()
        return [kind for kind in kinds if states.get(kind) in (model.IN_PROGRESS, model.FAILED)]

    async def ask(process: Process) -> Execution:
        found = _found(await client.history(process), execution, unmet, "that a condition holds back")
        return await _signal(process, found, "override", unmet(found)[0])

    _show(ctx, ask, follow=follow, as_json=as_json)


@app.command()
def stop(
    ctx: typer.Context,
    execution: Which,
    wait: Annotated[bool, typer.Option("--wait", help="Let the running actions finish first.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Stop an execution. A running build is killed. A running deployment is stopped and rolled back.

    Example:  sixfold pipeline stop web
    """

    async def ask(process: Process) -> Execution:
        known = await client.history(process)
        found = _found(known, execution, lambda each: each.phase in model.ACTIVE, "that has not ended")
        return await _signal(process, found, "stop" if wait else "abandon")

    _show(ctx, ask, follow=False, as_json=as_json)


def _switch(ctx: typer.Context, pipeline: str, stage: str, signal: str, reason: str, *, as_json: bool) -> None:
    async def ask() -> None:
        async with base.process(ctx) as process:
            named = {"pipeline": pipeline, "stage": stage, "reason": reason}
            await client.send(process, PipelineSignalled(**named, signal=signal, actor=ACTOR, option="Inbound"))

    base.run(ask())
    paused = signal == "disable"
    said = f"Executions of {pipeline} {'wait in front of' if paused else 'can enter'} the stage {stage}."
    output.show({"pipeline": pipeline, "stage": stage, "paused": paused}, as_json=as_json, render=lambda: said)


@app.command()
def pause(
    ctx: typer.Context,
    pipeline: Name,
    stage: StageName,
    message: Annotated[str, typer.Option("--message", "-m", help="Your reason.")] = "no reason was given",
    as_json: output.JsonOption = False,
) -> None:
    """Hold executions in front of a stage until `resume`.

    Example:  sixfold pipeline pause web deploy -m "No releases over the holidays"
    """
    _switch(ctx, pipeline, stage, "disable", message, as_json=as_json)


@app.command()
def resume(ctx: typer.Context, pipeline: Name, stage: StageName, as_json: output.JsonOption = False) -> None:
    """Let executions enter a paused stage again.

    Example:  sixfold pipeline resume web deploy
    """
    _switch(ctx, pipeline, stage, "enable", "", as_json=as_json)
