"""The dashboard's panel for pipelines: stages as they run, approvals, executions and logs."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

from sixfold.capability import Problem
from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import (
    Action,
    Block,
    Cell,
    Code,
    DescriptionList,
    Link,
    Note,
    Page,
    Stage,
    Status,
    Step,
    Table,
    Time,
    link,
)
from sixfold.dashboard.panel import Panel, View
from sixfold_events.types.deploy import derive_deployment_id
from sixfold_functions.deploy import client as deploy
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog, client, model, routes
from sixfold_functions.pipeline.advance import work
from sixfold_functions.pipeline.build import logs
from sixfold_functions.pipeline.model import Execution
from sixfold_functions.pipeline.source import pipeline_yaml, triggers

PIPELINES_MAX = 100
LOGS_MAX = 6
"""Maximum number of logs on the page of an execution. Those of failed builds come first."""
_DETAIL_CHARS_MAX = 300


async def _is_allowed(view: View, action: str, pipeline: str, *parts: str) -> bool:
    if view.is_operator:
        return True
    tags = (await catalog.read(view.process)).get_tags(pipeline)
    action = action if ":" in action else f"codepipeline:{action}"
    return await view.is_allowed(action, catalog.to_arn("/".join((pipeline, *parts))), tags)


def _link_pipeline(name: str, text: str = "", execution: str = "") -> Link:
    return link(text or name, "pipelines", name=name, execution=execution)


async def _fetch_stages(view: View, name: str) -> list[Any]:
    return list((await view.call("codepipeline", "GetPipelineState", name=name))["stageStates"])


def _to_status(state: Any) -> Status:
    """Returns the status of a stage or an action in the response of GetPipelineState."""
    if any("token" in action_state.get("latestExecution", {}) for action_state in state.get("actionStates", [state])):
        return Status("Waits for approval", "warning")
    return blocks.status(state.get("latestExecution", {}).get("status", "Not run"))


async def _find_execution(view: View, name: str, execution_id: str) -> Execution | None:
    history = await client.read_history(view.process)
    return history.find_execution(history.pipeline(name).id, execution_id)


def _format_commit(commit: str, message: str) -> list[Cell]:
    return [Code(commit[:12]), blocks.shorten(message.partition("\n")[0], 100)]


def _list_commits(execution: Execution) -> list[Cell]:
    """Returns the id and the subject of each commit that an execution works on."""
    return [_format_commit(commit, message) for commit, message in work.list_commits(execution).items()]


def _describe(execution: Execution) -> dict[str, Cell]:
    """Returns the facts by which a dialog names an execution."""
    return {
        "Execution": f"{execution.pipeline}/{execution.number}",
        "Commit": _list_commits(execution),
        "For": execution.ref.removeprefix("refs/heads/"),
        "Started": Time(execution.started_at_ms),
    }


async def _report_status(view: View, name: str, execution_id: str, event: str, tone: blocks.Tone = "busy") -> Note:
    """Returns what has happened to an execution, and its present status. It can run for days, so this does not wait."""
    execution = await _find_execution(view, name, execution_id)
    if execution is None:
        return Note(f"The pipeline {name} was deleted.", "bad")
    subject = _link_pipeline(name, f"{name}/{execution.number}", execution.id)
    return Note([subject, *_list_commits(execution), event, blocks.status(execution.status)], tone)


async def _build_approval_actions(view: View, execution: Execution | None, run_id: str) -> list[Action]:
    """Returns the buttons of the run of an action, if it waits for an approval."""
    run = execution.run(run_id) if execution else None
    if not (execution and run and run.status == model.IN_PROGRESS and execution.get_action(run).provider == "Manual"):
        return []
    name = execution.pipeline
    if not await _is_allowed(view, "PutApprovalResult", name, run.stage, run.name):
        return []

    async def submit(status: str, summary: str) -> Note:
        names = {"pipelineName": name, "stageName": run.stage, "actionName": run.name}
        result = {"status": status, "summary": summary}
        await view.call("codepipeline", "PutApprovalResult", **names, token=run.id, result=result)
        return await _report_status(view, name, execution.id, f"was {status.lower()}.", "good")

    message = ""
    if await _is_allowed(view, "ListActionExecutions", name):
        message = blocks.shorten(run.configuration.get("CustomData", ""), _DETAIL_CHARS_MAX)
    about = {**_describe(execution), "Stage": run.stage, "Action": run.name, "Asked": Time(run.started_at_ms)}
    offer = functools.partial(view.action, about=about, prompt="Comment")
    subject = f"{run.name} of {name}"
    return [
        offer("Approve", functools.partial(submit, "Approved"), confirm=f"Approve {subject}? {message}", tone="good"),
        offer("Reject", functools.partial(submit, "Rejected"), confirm=f"Reject {subject}?", tone="bad"),
    ]


async def _may_read_branch(view: View, repository: str) -> bool:
    """A declaration can name any repository, also one that its author may not read."""
    if view.is_operator:
        return True
    tags = await git.read_tag_keys(view.process, repository)
    return await view.is_allowed("codecommit:GetBranch", git.arn(repository), context=tags)


class _Head(NamedTuple):
    repository: str
    branch: str
    commit: str
    subject: str


async def _read_heads(view: View, name: str) -> dict[str, _Head]:
    """Returns the commit that a new execution would take from each branch, by the name of its source action."""
    pipeline_catalog = await catalog.read(view.process)
    repositories = await view.process.resources.get(git.open_repositories)
    sources = {pipeline_yaml.SOURCE: (name, "")}
    if is_from_api := pipeline_catalog.is_from_api(name):
        actions = pipeline_catalog.declarations[name].stages[0].actions
        sources = {action.name: triggers.resolve_source(pipeline_catalog, repositories, action) for action in actions}
    heads = {}
    for action_name, (repository, branch) in sources.items():
        with contextlib.suppress(git.GitError):  # the execution reports a source that does not exist
            if is_from_api and not await _may_read_branch(view, repository):
                continue
            ref = branch or repositories.read_default_branch(repository)
            [head] = await asyncio.to_thread(repositories.log, repository, f"refs/heads/{ref}", entries_max=1)
            heads[action_name] = _Head(repository, ref, head.commit, head.subject)
    return heads


async def _build_start_actions(view: View, name: str) -> list[Action]:
    if not await _is_allowed(view, "StartPipelineExecution", name):
        return []
    heads = await _read_heads(view, name)

    async def start(_text: str) -> Note:
        pins = {
            source: triggers.format_head(head.repository, head.branch, head.commit) for source, head in heads.items()
        }
        response = await view.call("codepipeline", "StartPipelineExecution", name=name, heads=pins)
        return await _report_status(view, name, response["pipelineExecutionId"], "has started.")

    commits = {
        f"{head.repository}, {head.branch}": _format_commit(head.commit, head.subject) for head in heads.values()
    }
    return [view.action("Run", start, about={"Pipeline": name, **commits}, confirm=f"Run {name} with these sources?")]


async def _build_stop_actions(view: View, name: str, summary: Any) -> list[Action]:
    if summary["status"] != model.IN_PROGRESS or not await _is_allowed(view, "StopPipelineExecution", name):
        return []
    if (execution := await _find_execution(view, name, summary["pipelineExecutionId"])) is None:
        return []

    async def stop(reason: str) -> Note:
        parameters = {"pipelineName": name, "pipelineExecutionId": execution.id}
        await view.call("codepipeline", "StopPipelineExecution", **parameters, abandon=True, reason=reason)
        return await _report_status(view, name, execution.id, "was stopped.", "good")

    question = "Stop this execution now? A running deployment is rolled back."
    return [view.action("Stop", stop, about=_describe(execution), confirm=question, prompt="Reason", tone="bad")]


async def _build_stage_actions(view: View, execution: Execution | None, stage: str, *, is_source: bool) -> list[Action]:
    """Returns the buttons of a stage. `execution` is the last one that has entered it."""
    if execution is None or (status := execution.stages.get(stage, model.StageRun()).status) == model.IN_PROGRESS:
        return []
    name = execution.pipeline
    call = functools.partial(view.call, "codepipeline", pipelineName=name, stageName=stage)

    async def retry(_text: str) -> Note:
        await call("RetryStageExecution", pipelineExecutionId=execution.id, retryMode="FAILED_ACTIONS")
        return await _report_status(view, name, execution.id, f"has started {stage} again.")

    async def roll_back(target_id: str, _text: str) -> Note:
        response = await call("RollbackStage", targetPipelineExecutionId=target_id)
        return await _report_status(view, name, response["pipelineExecutionId"], f"has started to roll back {stage}.")

    actions = []
    about = {"Stage": stage, **_describe(execution)}
    if status in (model.FAILED, "Stopped") and await _is_allowed(view, "RetryStageExecution", name, stage):
        actions.append(view.action("Retry", retry, about=about, confirm="Run the stage's failed actions again?"))
    if is_source or not (
        await _is_allowed(view, "RollbackStage", name, stage)
        and await _is_allowed(view, "ListPipelineExecutions", name)
    ):
        return actions
    history = await client.read_history(view.process)
    if target := next(filter(history.rollback_filter(name, stage), history.iter_executions(name)), None):
        about = {**about, "Returns to": [f"{name}/{target.number}", *_list_commits(target)]}
        question = "Run the stage again with the artifacts of an earlier execution?"
        actions.append(view.action("Roll back", functools.partial(roll_back, target.id), about=about, confirm=question))
    return actions


async def _read_stage(view: View, name: str, state: Any) -> tuple[Execution | None, list[Cell]]:
    """Returns the last execution that has entered a stage, and a text with its commits.

    The text only counts the executions that wait behind it, because a second commit beside a button would mislead.
    """
    execution = await _find_execution(view, name, state.get("latestExecution", {}).get("pipelineExecutionId", ""))
    cells = _list_commits(execution) if execution else []
    if count := len(state.get("inboundExecutions", ())):
        cells.append(Status(f"{count} more waiting behind it" if execution else f"{count} waiting", "warning"))
    return execution, cells


async def _describe_waiting(view: View, name: str, state: Any) -> list[Note]:
    """Returns a note for each execution that waits in front of a stage."""
    ids = [inbound["pipelineExecutionId"] for inbound in state.get("inboundExecutions", ())]
    executions = filter(None, [await _find_execution(view, name, execution_id) for execution_id in ids])
    return [
        Note([f"{name}/{waiting.number} waits to enter {state['stageName']}, with", *_list_commits(waiting)], "warning")
        for waiting in executions
    ]


def _format_subject(execution: Any) -> str:
    sources = execution.get("sourceRevisions") or execution.get("artifactRevisions") or [{}]
    return str(sources[0].get("revisionSummary") or execution["pipelineExecutionId"][:8]).partition("\n")[0][:100]


def _format_revision(execution: Any) -> Code:
    sources = execution.get("sourceRevisions") or execution.get("artifactRevisions") or [{}]
    return Code(sources[0].get("revisionId", "")[:12])


async def _render_detail(view: View, run: str, summary: str) -> list[Cell]:
    """Returns the summary of an action, and a link to its deployment if it has one."""
    cells: list[Cell] = [blocks.shorten(summary, _DETAIL_CHARS_MAX)] if summary else []
    deployment_id = derive_deployment_id(run)
    if deployment_id in (await deploy.read_history(view.process)).deployments:
        cells.append(link("Deployment", "deployments", id=deployment_id))
    return cells


async def _render(view: View) -> Page:
    if name := view.query.get("name"):
        execution = view.query.get("execution")
        return await (_render_execution(view, name, execution) if execution else _render_pipeline(view, name))
    rows: list[Sequence[Cell]] = []
    for pipeline in (await view.call("codepipeline", "ListPipelines", maxResults=PIPELINES_MAX))["pipelines"]:
        if await _is_allowed(view, "GetPipelineState", name := pipeline["name"]):
            stages = await _fetch_stages(view, name)
            cells: list[Cell] = [
                Status(f"{state['stageName']}: {_to_status(state).text}", _to_status(state).tone) for state in stages
            ]
            rows.append((_link_pipeline(name), cells, [*await _build_start_actions(view, name)]))
    empty = "No pipelines. Push a commit with a file pipeline.yaml."
    return Page("Pipelines", [Table("", ("Pipeline", "Stages", "Actions"), rows, empty)])


async def _render_pipeline(view: View, name: str) -> Page:
    stages = []
    notes = []
    for index, state in enumerate(await _fetch_stages(view, name)):
        steps = []
        execution, commits = await _read_stage(view, name, state)
        for action in state["actionStates"]:
            latest = action.get("latestExecution", {})
            title = action["actionName"]
            detail = await _render_detail(view, latest.get("actionExecutionId", ""), latest.get("summary", ""))
            detail += await _build_approval_actions(view, execution, latest.get("actionExecutionId", ""))
            steps.append(
                Step(_link_pipeline(name, title, execution.id) if execution else title, _to_status(action), detail)
            )
        notes += await _describe_waiting(view, name, state)
        is_paused = not state["inboundTransitionState"]["enabled"]
        actions = await _build_stage_actions(view, execution, state["stageName"], is_source=index == 0)
        stages.append(Stage(state["stageName"] + " (paused)" * is_paused, _to_status(state), steps, actions, commits))
    page_blocks: list[Block] = [blocks.Stages("", stages), *notes]
    if await _is_allowed(view, "ListPipelineExecutions", name):
        response = await view.call("codepipeline", "ListPipelineExecutions", pipelineName=name, maxResults=25)
        rows: list[Sequence[Cell]] = [
            (
                _link_pipeline(name, _format_subject(summary), summary["pipelineExecutionId"]),
                blocks.status(summary["status"]),
                _format_revision(summary),
                blocks.time(summary["startTime"]),
                ""
                if summary["status"] == model.IN_PROGRESS
                else blocks.duration((summary["lastUpdateTime"] - summary["startTime"]).total_seconds()),
                [*await _build_stop_actions(view, name, summary)],
            )
            for summary in response["pipelineExecutionSummaries"]
        ]
        page_blocks.append(
            Table("Executions", ("Execution", "Status", "Commit", "Started", "Duration", "Actions"), rows)
        )
    return Page(
        name,
        page_blocks,
        trail=[link("Pipelines", "pipelines")],
        actions=await _build_start_actions(view, name),
        refresh_s=1.0,
    )


async def _render_execution(view: View, name: str, execution: str) -> Page:
    call = functools.partial(view.call, "codepipeline", pipelineName=name)
    description = (await call("GetPipelineExecution", pipelineExecutionId=execution))["pipelineExecution"]
    response = await call("ListActionExecutions", filter={"pipelineExecutionId": execution})
    runs = response["actionExecutionDetails"][::-1]
    stored = await _find_execution(view, name, execution)
    steps: dict[str, dict[str, Step]] = {}
    for run in runs:
        result = run["output"]["executionResult"]
        detail = await _render_detail(view, run["actionExecutionId"], result.get("externalExecutionSummary", ""))
        detail += await _build_approval_actions(view, stored, run["actionExecutionId"])
        step = Step(run["actionName"], blocks.status(run["status"]), detail)
        steps.setdefault(run["stageName"], {})[run["actionName"]] = step  # a retry replaces the earlier run
    stages = [
        Stage(stage, max((step.status for step in stage_steps.values()), key=_rank_severity), [*stage_steps.values()])
        for stage, stage_steps in steps.items()
    ]
    details: dict[str, Cell] = {
        "Commit": _format_revision(description),
        "Started by": " ".join(description["trigger"].values()),
        "Reason": description.get("statusSummary"),
    }
    page_blocks: list[Block] = [DescriptionList("", details), blocks.Stages("", stages)]
    builds = [run for run in reversed(runs) if run["input"]["actionTypeId"]["provider"] in model.BUILD_PROVIDERS]
    if await _is_allowed(view, routes.READ_LOG, name):
        failed_first = sorted(builds, key=lambda run: run["status"] != model.FAILED)
        for run in view.limit(failed_first, LOGS_MAX, f"of {len(builds)} logs, those of failed builds first,"):
            bytes_max = blocks.TEXT_CHARS_MAX + 1  # with one more, the title says that the log was cut
            log = await asyncio.to_thread(logs.read_tail, view.process.data_dir, run["actionExecutionId"], bytes_max)
            page_blocks.append(blocks.text(f"Log of {run['actionName']}", log, "log"))
    trail = [link("Pipelines", "pipelines"), _link_pipeline(name)]
    actions = await _build_stop_actions(view, name, description)
    refresh_s = 1.0 if description["status"] == model.IN_PROGRESS else 5.0
    return Page(
        _format_subject(description),
        page_blocks,
        blocks.status(description["status"]),
        trail,
        actions=actions,
        refresh_s=refresh_s,
    )


def _rank_severity(status: Status) -> int:
    return ("good", "", "warning", "busy", "bad").index(status.tone)


async def _list_notices(view: View) -> list[Sequence[Cell]]:
    rows: list[Sequence[Cell]] = []
    pipelines = (await client.read_history(view.process)).list_pipelines()
    for pipeline in view.limit(pipelines, PIPELINES_MAX, "pipelines, with their notices,"):
        name = pipeline.name
        if not (pipeline.latest and await _is_allowed(view, "GetPipelineState", name)):
            continue
        for state in await _fetch_stages(view, name):
            for action in state["actionStates"]:
                if (status := _to_status(action)).tone == "busy":
                    _, commits = await _read_stage(view, name, state)
                    execution_id = state["latestExecution"]["pipelineExecutionId"]
                    action_link = _link_pipeline(name, f"{state['stageName']} / {action['actionName']}", execution_id)
                    rows.append((status, _link_pipeline(name, f"Pipeline {name}"), [action_link, *commits], ""))
    return rows


async def _build_problem_actions(view: View, problem: Problem) -> list[Action] | None:
    name = problem.query["name"]
    execution = await _find_execution(view, name, problem.query["execution"])
    if execution is None or not await _is_allowed(view, "GetPipelineState", name):
        return None
    return await _build_approval_actions(view, execution, problem.query.get("run", ""))


panel = Panel(
    name="pipelines",
    title="Pipelines",
    group="Delivery",
    order=1,
    show=_render,
    permission="codepipeline:ListPipelines",
    notices=_list_notices,
    problem_actions=_build_problem_actions,
)
