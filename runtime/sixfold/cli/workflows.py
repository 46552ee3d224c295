"""`sixfold workflows`: lists, shows, cancels and resumes the runs of workflows, and checks new code against them."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.table import Table

from sixfold import errors, user_code
from sixfold.cli import base, output, topics
from sixfold.cli.command import Result, View, command, styled, table
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold.workflows import client, store, timeline
from sixfold.workflows.failures import OperatorRequiredError
from sixfold.workflows.store import RunInfo, Status
from sixfold.workflows.timeline import Span

if TYPE_CHECKING:
    from sixfold.workflows.check import WorkflowCheck

app = typer.Typer(help="Inspect and control the runs of workflows. Only `check` needs your code.", no_args_is_help=True)

WorkflowArgument = Annotated[str, typer.Argument(help="Name of the workflow.")]
RunArgument = Annotated[str, typer.Argument(metavar="RUN", help="Id of the run.")]

WORKER_WAIT_S = 5.0
"""How long `cancel` and `resume` wait for the effect of their request."""
_ATTEMPTS_MAX = 5
_COLORS = {
    "stuck": "red",
    "failed": "red",
    "queued": "yellow",
    "retrying": "yellow",
    "pending": "yellow",
    "unreceived": "yellow",
    "completed": "green",
}


@command(app, "list", events=())
async def list_runs(
    process: Process,
    workflow: Annotated[str, typer.Argument(help="Only runs of this workflow.")] = "",
    status: Annotated[Status | None, typer.Option("--status", help="Only runs with this status.")] = None,
    prefix: Annotated[str, typer.Option("--prefix", help="Only ids that begin with this text.")] = "",
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, help="Maximum number of runs.")] = 100,
    after: Annotated[str, typer.Option("--after", metavar="WORKFLOW/RUN", help="Continue after this run.")] = "",
) -> Result:
    """List runs, sorted by workflow and id.

    With --json, the field `next` is the value of --after for the next page, or null.

    Example:  sixfold workflows list fulfil --status stuck
    """
    bus = process.require_bus()
    after_workflow, slash, after_id = after.partition("/")
    if after and not slash:
        raise errors.UsageError(f"--after: expected WORKFLOW/RUN, found {after!r}; copy it from the previous page")
    if workflow:
        await client.open_workflow(process, workflow)
    names = [workflow] if workflow else await store.list_workflows(bus)
    runs: list[tuple[str, RunInfo]] = []
    for name in names:
        if name >= after_workflow and len(runs) <= limit:
            reader = store.RunReader(bus, process.clock, name)
            start = after_id if name == after_workflow else None
            with Wait(f"reading the runs of {name}"):
                page = await client.list_runs(
                    reader, status=status, prefix=prefix, after=start, limit=limit + 1 - len(runs)
                )
            runs += [(name, info) for info in page]
    entries = [_describe_run(name, info) for name, info in runs[:limit]]
    columns: dict[str, Any] = {
        "Workflow": "workflow",
        "Run": "id",
        "Status": lambda entry: _style_status(entry["status"]),
        "Started": lambda entry: times.format_time(entry["started_ms"], "seconds"),
        "Detail": lambda entry: output.shorten(entry["summary"]),
    }
    empty_text = "no runs" if names else "no workflow has run here"
    views: list[View] = [table(entries, columns) if entries else empty_text]
    next_page = "{workflow}/{id}".format(**entries[-1]) if len(runs) > limit else None
    if next_page:
        views.append(f"there are more; for the next page, add --after {shlex.quote(next_page)}")
    return Result({"runs": entries, "next": next_page}, views)


@command(app, events=())
async def show(
    process: Process,
    workflow: WorkflowArgument,
    run_id: RunArgument,
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, help="Show only the last rows of the timeline.")] = 100,
) -> Result:
    """Show what a run waits for, and its timeline of steps, attempts, timers, signals, children and events.

    With --json, the timeline is complete, and no value is shortened.

    Example:  sixfold workflows show fulfil o-1
    """
    with Wait("reading the run"):
        run = await client.RunControl(await client.open_workflow(process, workflow), run_id).read()
    spans = timeline.build_spans(run)
    description = _describe_run(workflow, run.info)
    views: list[View] = [_render_facts(workflow, run.info), "", _render_timeline(spans[-limit:], process.clock)]
    if len(spans) > limit:
        views.append(f"these are the last {limit:,} of {len(spans):,} rows; raise --limit for more")
    if run.info.failure and run.info.status == "stuck" and run.info.failure.type != OperatorRequiredError.__name__:
        views.append("fix the code, test it with `sixfold workflows check`, and start its workers again")
    rows = [{**msgspec.structs.asdict(span), "data": timeline.decode_value(span.data)} for span in spans]
    return Result({**description, "timeline": rows}, views)


@command(app, events=())
async def cancel(
    process: Process,
    workflow: WorkflowArgument,
    run_id: RunArgument,
    force: Annotated[bool, typer.Option("--force", help="End the run without its code, so nothing is undone.")] = False,
) -> Result:
    """Cancel a run. Its code gets CancelledError, and can undo its steps. Exits with 1 if it has ended or stays stuck.

    Example:  sixfold workflows cancel fulfil o-1
    """
    run = client.RunControl(await client.open_workflow(process, workflow), run_id)
    if not await (run.terminate() if force else run.cancel()):
        raise errors.SixfoldError(
            f"the run {run_id!r} has already ended: its status is {(await run.describe()).status}"
        )
    (outcome,) = await _wait_for_worker([run])
    advice = "the cancellation waits until the run continues; --force ends the run now, and undoes nothing"
    error = errors.SixfoldError(advice) if outcome["status"] == "stuck" else None
    return Result(outcome, _format_outcome(outcome), error=error)


@command(app, events=())
async def resume(
    process: Process,
    workflow: WorkflowArgument,
    run_id: Annotated[str, typer.Argument(metavar="[RUN]", help="Id of the run.")] = "",
    all_runs: Annotated[bool, typer.Option("--all", help="All stuck runs of the workflow.")] = False,
    failed_since: Annotated[
        str,
        typer.Option("--failed-since", metavar="TIME", help="All runs that have failed since this time, or 2h ago."),
    ] = "",
    failed_until: Annotated[
        str, typer.Option("--failed-until", metavar="TIME", help="With --failed-since: only those before this time.")
    ] = "",
    version: Annotated[
        int | None, typer.Option("--version", min=1, help="Give stuck runs this version, if they replay with it.")
    ] = None,
) -> Result:
    """Make stuck runs try again, or continue failed runs from their failed steps.

    Exits with 1 if a run cannot continue, or is stuck again.

    Example:  sixfold workflows resume fulfil o-1
    """
    if bool(run_id) + all_runs + bool(failed_since) != 1:
        raise errors.UsageError("expected either the id of a run, --all or --failed-since")
    if (failed_until and not failed_since) or (failed_since and version):
        raise errors.UsageError("--failed-until needs --failed-since, and --version is only for stuck runs")
    workflow_client = await client.open_workflow(process, workflow)
    if failed_since:
        since_ms = topics.parse_time_ms(failed_since, "--failed-since")
        until_ms = topics.parse_time_ms(failed_until, "--failed-until") if failed_until else None
        return await _resume_failed(workflow_client, since_ms, until_ms)
    run_ids = await workflow_client.reader.list_stuck_ids() if all_runs else [run_id]
    runs = []
    with Wait("resuming") as wait:
        for run in (client.RunControl(workflow_client, stuck_id) for stuck_id in run_ids):
            if await run.resume(version=version):
                runs.append(run)
            elif not all_runs:
                status = (await run.describe()).status
                raise errors.SixfoldError(f"the run {run_id!r} is not stuck and has not failed: its status is {status}")
            wait.count(len(runs), len(run_ids), "runs")
    return _describe_resumed(await _wait_for_worker(runs), f"no run of {workflow} is stuck")


async def _resume_failed(workflow: client.WorkflowClient, since_ms: int, until_ms: int | None) -> Result:
    runs = []
    rejections = []
    with Wait("resuming") as wait:
        async for run, problem in client.resume_failed_runs(workflow, since_ms, until_ms):
            if problem:
                rejections.append({"id": run.id, "status": "failed", "summary": problem})
            else:
                runs.append(run)
            wait.count(len(runs) + len(rejections), unit="failed runs")
    outcomes = [*await _wait_for_worker(runs), *rejections]
    return _describe_resumed(outcomes, f"no run of {workflow.name} has failed in this period")


def _describe_resumed(outcomes: list[dict[str, Any]], empty_text: str) -> Result:
    has_problem = any(outcome["status"] in ("stuck", "failed") for outcome in outcomes)
    return Result(outcomes, "\n".join(map(_format_outcome, outcomes)) or empty_text, exit_code=int(has_problem))


@command(app)
async def check(
    ctx: typer.Context,
    code: Annotated[
        list[str] | None, typer.Argument(help="Files or modules, as for `sixfold run`. The default is --app.")
    ] = None,
    ignore: Annotated[
        list[str] | None, typer.Option("--ignore", metavar="WORKFLOW", help="A workflow of another application.")
    ] = None,
) -> Result:
    """Replay all open runs with new code. No step runs, and nothing is changed.

    Exits with 1 if a run would be stuck, or if the code lacks a workflow that has open runs.

    Example:  sixfold workflows check app.py
    """
    from sixfold.workflows import check as checks
    from sixfold.workflows.functions import WorkflowFunction

    settings = base.get_settings(ctx)
    if not (references := code or settings.apps):
        raise errors.UsageError("expected the code to check, as in `sixfold workflows check app.py`")
    user_code.check_module_names(references)
    functions = [function for reference in references for function in user_code.load_functions(reference)]
    workflows = [function.workflow for function in functions if isinstance(function, WorkflowFunction)]
    async with base.process(ctx, ()) as process:
        stored = await store.list_workflows(process.require_bus())
        expected = set(stored) - set(ignore or ())
        results = await checks.check_runs(process.require_bus(), process.clock, workflows, expected=expected)
    lines = [line for result in results for line in _format_check(result)]
    if not stored:
        place = settings.data_dir if settings.bus_url.startswith("embedded:") else "this cluster"
        lines.append(f"no workflow has run on {place}; if you expected runs, check --bus and --data-dir")
    has_passed = all(result.has_passed for result in results)
    return Result({"has_passed": has_passed, "workflows": results}, "\n".join(lines), exit_code=int(not has_passed))


def _format_check(result: WorkflowCheck) -> list[str]:
    name = result.workflow
    total = f"{result.open_runs:,} open run{'s' * (result.open_runs != 1)}"
    if result.is_missing:
        advice = f'If you renamed it, set name="{name}". If it belongs to another application, add --ignore {name}'
        return [f"{name}: the code lacks this workflow, which has {total}. {advice}"] if result.open_runs else []
    lines = [
        f"{name}/{problem.run_id} would {'stay' if problem.is_stuck else 'be'} stuck: {problem.reason}"
        for problem in result.problems
    ]
    fixed = f"; {result.fixed_runs:,} would no longer be stuck" if result.fixed_runs else ""
    return [*lines, f"{name}: {total} replayed, {len(result.problems):,} would be stuck{fixed}"]


async def _wait_for_worker(runs: Sequence[client.RunControl]) -> list[dict[str, Any]]:
    """Returns the status of each run after its request. It is None if no worker has handled the request in time."""
    outcomes: list[dict[str, Any]] = [{"id": run.id, "status": None, "summary": ""} for run in runs]
    with Wait("waiting for a worker"):
        for run, outcome in zip(runs, outcomes, strict=True):
            try:
                info = await asyncio.wait_for(run.describe(), WORKER_WAIT_S)
            except TimeoutError:
                break
            outcome.update(status=info.status, summary=timeline.format_summary(info))
    return outcomes


def _format_outcome(outcome: dict[str, Any]) -> str:
    if outcome["status"] is None:
        return f"{outcome['id']}: the request is stored, but no worker has handled it yet; see `sixfold status`"
    return ": ".join(filter(None, outcome.values()))


def _describe_run(workflow: str, info: RunInfo) -> dict[str, Any]:
    return {
        "workflow": workflow,
        "id": info.id,
        "status": info.status,
        "summary": timeline.format_summary(info),
        "version": info.version,
        "started_ms": info.started_ms,
        "ended_ms": info.ended_ms if info.has_ended else None,
        "entries": info.entries,
        "restarts": info.restarts,
        "correlation_id": info.correlation_id,
        "parent": info.parent and {"workflow": info.parent.workflow, "id": info.parent.run_id},
        "result": timeline.decode_value(info.result),
        "state": info.state,
        "unreceived_signals": info.unreceived_signals,
    }


def _render_facts(workflow: str, info: RunInfo) -> Table:
    facts = {
        "Run": f"{workflow}/{info.id}, version {info.version}",
        "Status": styled("{}  {}", _style_status(info.status), timeline.format_summary(info)),
        "Started": times.format_optional_time(info.started_ms),
        "Restarts": info.restarts and f"{info.restarts:,} by run.again; the timeline begins at the last one",
        "Parent": info.parent and f"{info.parent.workflow}/{info.parent.run_id}",
        "Trace": info.correlation_id and f"sixfold trace {shlex.quote(info.correlation_id)}",
        **{f"State {name}": _format_json(value) for name, value in info.state.items()},
    }
    grid = Table.grid(padding=(0, 2))
    for name, value in facts.items():
        if value:
            grid.add_row(styled("[bold]{}[/bold]", name), styled("{}", value))
    return grid


def _render_timeline(spans: Sequence[Span], clock: clocks.Clock) -> Table:
    rows = []
    previous_day = ""
    for span in spans:
        day, _, time = output.format_timestamp(span.start_ms).partition("T")
        if day != previous_day:
            rows.append((styled("[bold]{}[/bold]", day), "", "", "", ""))
            previous_day = day
        duration_ms = (clocks.now_ms(clock) if span.end_ms is None else span.end_ms) - span.start_ms
        duration = times.format_duration(duration_ms / 1000) if duration_ms or span.attempts else ""
        name = f"{span.kind} {timeline.format_name(span)}"
        detail = output.shorten(span.error) or _format_value(span.data)
        rows.append((styled("{}", time), name, _style_status(span.status), duration, detail))
        failed = [attempt for attempt in span.attempts if attempt.error]
        for attempt in failed[-_ATTEMPTS_MAX:] if len(span.attempts) > 1 or span.end_ms is None else ():
            time = output.format_timestamp(attempt.start_ms).removeprefix(f"{day}T")
            duration = times.format_duration((attempt.end_ms - attempt.start_ms) / 1000)
            name = f"  attempt {attempt.number}"
            rows.append((styled("{}", time), name, _style_status("failed"), duration, output.shorten(attempt.error)))
    columns = ("Time", "What", "Status", "Duration", "Value or error")
    return table([dict(zip(columns, row, strict=True)) for row in rows], columns)


def _style_status(status: str) -> str:
    return styled(f"[{_COLORS.get(status, 'default')}]{{}}[/]", status)


def _format_value(data: bytes) -> str:
    return _format_json(timeline.decode_value(data))


def _format_json(value: object) -> str:
    return "" if value is None else output.shorten(output.format_json(value))
