"""The dashboard's panel for pipelines: stages as they run, approvals, executions and logs."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Sequence
from typing import Any

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import (
    Action,
    Block,
    Cell,
    Code,
    DescriptionList,
    Link,
    Page,
    Stage,
    Status,
    Step,
    Table,
    link,
)
from sixfold.dashboard.panel import Panel, View
from sixfold_events.types.deploy import derive_deployment_id
from sixfold_functions.deploy import client as deploy
from sixfold_functions.pipeline import catalog, client, model, routes
from sixfold_functions.pipeline.build import logs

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


async def _build_approval_actions(view: View, name: str, stage: str, action: Any) -> list[Action]:
    """Returns the buttons of an action that waits for an approval."""
    token = action.get("latestExecution", {}).get("token")
    if token is None or not await _is_allowed(view, "PutApprovalResult", name, stage, action["actionName"]):
        return []

    async def submit(status: str, summary: str) -> None:
        names = {"pipelineName": name, "stageName": stage, "actionName": action["actionName"]}
        result = {"status": status, "summary": summary}
        await view.call("codepipeline", "PutApprovalResult", **names, token=token, result=result)

    message = ""
    if await _is_allowed(view, "ListActionExecutions", name):
        runs = (execution.run(token) for execution in (await client.read_history(view.process)).search(token))
        message = next((str(run.configuration.get("CustomData", "")) for run in runs if run), "")
        message = blocks.shorten(message, _DETAIL_CHARS_MAX)
    offer = functools.partial(view.action, about=token, prompt="Comment")
    subject = f"{action['actionName']} of {name}"
    return [
        offer("Approve", functools.partial(submit, "Approved"), confirm=f"Approve {subject}? {message}", tone="good"),
        offer("Reject", functools.partial(submit, "Rejected"), confirm=f"Reject {subject}?", tone="bad"),
    ]


async def _build_start_actions(view: View, name: str) -> list[Action]:
    if not await _is_allowed(view, "StartPipelineExecution", name):
        return []
    start = functools.partial(view.call, "codepipeline", "StartPipelineExecution", name=name)
    return [view.action("Run", lambda _: start(), about=name, confirm=f"Run {name} with its newest sources?")]


async def _build_stop_actions(view: View, name: str, execution: Any) -> list[Action]:
    if execution["status"] != model.IN_PROGRESS or not await _is_allowed(view, "StopPipelineExecution", name):
        return []
    parameters = {"pipelineName": name, "pipelineExecutionId": execution["pipelineExecutionId"], "abandon": True}

    async def stop(reason: str) -> None:
        await view.call("codepipeline", "StopPipelineExecution", **parameters, reason=reason)

    question = f"Stop this execution of {name} now?"
    return [
        view.action("Stop", stop, about=execution["pipelineExecutionId"], confirm=question, prompt="Reason", tone="bad")
    ]


async def _build_stage_actions(view: View, name: str, state: Any, *, is_source: bool) -> list[Action]:
    stage = state["stageName"]
    latest = state.get("latestExecution")
    actions = []
    if latest is None or latest["status"] == model.IN_PROGRESS:
        return []
    call = functools.partial(view.call, "codepipeline", pipelineName=name, stageName=stage)
    execution = latest["pipelineExecutionId"]
    if latest["status"] in (model.FAILED, "Stopped") and await _is_allowed(view, "RetryStageExecution", name, stage):
        retry = functools.partial(
            call, "RetryStageExecution", pipelineExecutionId=execution, retryMode="FAILED_ACTIONS"
        )
        actions.append(view.action("Retry", lambda _: retry(), about=f"{execution} {stage}"))
    if is_source or not (
        await _is_allowed(view, "RollbackStage", name, stage)
        and await _is_allowed(view, "ListPipelineExecutions", name)
    ):
        return actions
    history = await client.read_history(view.process)
    if target := next(filter(history.rollback_filter(name, stage), history.iter_executions(name)), None):
        roll_back = functools.partial(call, "RollbackStage", targetPipelineExecutionId=target.id)
        subject = target.runs[0].summary.partition("\n")[0][:100] or target.id[:8]
        question = f"Run {stage} of {name} again with the artifacts of “{subject}”?"
        about = f"{stage} {execution} {target.id}"
        actions.append(view.action("Roll back", lambda _: roll_back(), about=about, confirm=question))
    return actions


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
    for index, state in enumerate(await _fetch_stages(view, name)):
        steps = []
        execution = state.get("latestExecution", {}).get("pipelineExecutionId", "")
        for action in state["actionStates"]:
            latest = action.get("latestExecution", {})
            title = action["actionName"]
            detail = await _render_detail(view, latest.get("actionExecutionId", ""), latest.get("summary", ""))
            detail += await _build_approval_actions(view, name, state["stageName"], action)
            steps.append(
                Step(_link_pipeline(name, title, execution) if execution else title, _to_status(action), detail)
            )
        is_paused = not state["inboundTransitionState"]["enabled"]
        actions = await _build_stage_actions(view, name, state, is_source=index == 0)
        stages.append(Stage(state["stageName"] + " (paused)" * is_paused, _to_status(state), steps, actions))
    page_blocks: list[Block] = [blocks.Stages("", stages)]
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
    steps: dict[str, dict[str, Step]] = {}
    for run in runs:
        result = run["output"]["executionResult"]
        detail = await _render_detail(view, run["actionExecutionId"], result.get("externalExecutionSummary", ""))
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
                if (status := _to_status(action)).tone in ("warning", "bad", "busy"):
                    execution = state["latestExecution"]["pipelineExecutionId"]
                    action_link = _link_pipeline(name, f"{state['stageName']} / {action['actionName']}", execution)
                    buttons = await _build_approval_actions(view, name, state["stageName"], action)
                    rows.append((status, _link_pipeline(name, f"Pipeline {name}"), action_link, [*buttons]))
    return rows


panel = Panel(
    name="pipelines",
    title="Pipelines",
    group="Delivery",
    order=1,
    show=_render,
    permission="codepipeline:ListPipelines",
    notices=_list_notices,
)
