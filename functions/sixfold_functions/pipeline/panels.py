"""The dashboard's panel for pipelines: stages as they run, approvals, executions and logs."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Sequence
from typing import Any

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import Action, Block, Cell, Code, Facts, Link, Page, Stage, Status, Step, Table, link
from sixfold.dashboard.panel import Panel, View
from sixfold_functions.deploy import client as deploy
from sixfold_functions.pipeline import catalog, client, model, routes
from sixfold_functions.pipeline.build import logs

PIPELINES_MAX = 100
LOGS_MAX = 6
"""Maximum number of logs on the page of an execution. Those of failed builds come first."""
_DETAIL_CHARS_MAX = 300


async def _may(view: View, action: str, pipeline: str, *parts: str) -> bool:
    if view.is_operator:
        return True
    tags = (await catalog.read(view.process)).all("tags").get(pipeline, {}).get("tags", {})
    action = action if ":" in action else f"codepipeline:{action}"
    return await view.may(action, catalog.arn_of("/".join((pipeline, *parts))), tags)


def _pipeline(name: str, text: str = "", execution: str = "") -> Link:
    return link(text or name, "pipelines", name=name, execution=execution)


async def _stages(view: View, name: str) -> list[Any]:
    return list((await view.call("codepipeline", "GetPipelineState", name=name))["stageStates"])


def _status(state: Any) -> Status:
    """Returns the status of a stage or an action in the answer of GetPipelineState."""
    if any("token" in each.get("latestExecution", {}) for each in state.get("actionStates", [state])):
        return Status("Waits for approval", "warning")
    return blocks.status(state.get("latestExecution", {}).get("status", "Not run"))


async def _approval(view: View, name: str, stage: str, action: Any) -> list[Action]:
    """Returns the buttons of an action that waits for an approval."""
    token = action.get("latestExecution", {}).get("token")
    if token is None or not await _may(view, "PutApprovalResult", name, stage, action["actionName"]):
        return []

    async def answer(status: str, summary: str) -> None:
        names = {"pipelineName": name, "stageName": stage, "actionName": action["actionName"]}
        result = {"status": status, "summary": summary}
        await view.call("codepipeline", "PutApprovalResult", **names, token=token, result=result)

    message = ""
    if await _may(view, "ListActionExecutions", name):
        runs = (each.run(token) for each in (await client.history(view.process)).mentioning(token))
        message = next((str(each.configuration.get("CustomData", "")) for each in runs if each), "")[:_DETAIL_CHARS_MAX]
    offer, what = functools.partial(view.action, about=token, ask="Comment"), f"{action['actionName']} of {name}"
    return [
        offer("Approve", functools.partial(answer, "Approved"), confirm=f"Approve {what}? {message}", tone="good"),
        offer("Reject", functools.partial(answer, "Rejected"), confirm=f"Reject {what}?", tone="bad"),
    ]


async def _start(view: View, name: str) -> list[Action]:
    if not await _may(view, "StartPipelineExecution", name):
        return []
    start = functools.partial(view.call, "codepipeline", "StartPipelineExecution", name=name)
    return [view.action("Run", lambda _: start(), about=name, confirm=f"Run {name} with its newest sources?")]


async def _stop(view: View, name: str, execution: Any) -> list[Action]:
    if execution["status"] != model.IN_PROGRESS or not await _may(view, "StopPipelineExecution", name):
        return []
    given = {"pipelineName": name, "pipelineExecutionId": execution["pipelineExecutionId"], "abandon": True}

    async def stop(reason: str) -> None:
        await view.call("codepipeline", "StopPipelineExecution", **given, reason=reason)

    question = f"Stop this execution of {name} now?"
    return [
        view.action("Stop", stop, about=execution["pipelineExecutionId"], confirm=question, ask="Reason", tone="bad")
    ]


async def _stage_actions(view: View, name: str, state: Any, *, is_source: bool) -> list[Action]:
    stage, latest, actions = state["stageName"], state.get("latestExecution"), []
    if latest is None or latest["status"] == model.IN_PROGRESS:
        return []
    call = functools.partial(view.call, "codepipeline", pipelineName=name, stageName=stage)
    execution = latest["pipelineExecutionId"]
    if latest["status"] in (model.FAILED, "Stopped") and await _may(view, "RetryStageExecution", name, stage):
        retry = functools.partial(
            call, "RetryStageExecution", pipelineExecutionId=execution, retryMode="FAILED_ACTIONS"
        )
        actions.append(view.action("Retry", lambda _: retry(), about=f"{execution} {stage}"))
    if is_source or not (
        await _may(view, "RollbackStage", name, stage) and await _may(view, "ListPipelineExecutions", name)
    ):
        return actions
    known = await client.history(view.process)
    if target := next(filter(known.rollback_filter(name, stage), known.executions(name)), None):
        back = functools.partial(call, "RollbackStage", targetPipelineExecutionId=target.id)
        subject = target.runs[0].summary.partition("\n")[0][:100] or target.id[:8]
        question = f"Run {stage} of {name} again with the artifacts of “{subject}”?"
        about = f"{stage} {execution} {target.id}"
        actions.append(view.action("Roll back", lambda _: back(), about=about, confirm=question))
    return actions


def _subject(execution: Any) -> str:
    sources = execution.get("sourceRevisions") or execution.get("artifactRevisions") or [{}]
    return str(sources[0].get("revisionSummary") or execution["pipelineExecutionId"][:8]).partition("\n")[0][:100]


def _revision(execution: Any) -> Code:
    sources = execution.get("sourceRevisions") or execution.get("artifactRevisions") or [{}]
    return Code(sources[0].get("revisionId", "")[:10])


async def _detail(view: View, run: str, summary: str) -> list[Cell]:
    """Returns the summary of an action, and a link to its deployment if it has one."""
    found: list[Cell] = [summary[:_DETAIL_CHARS_MAX]] if summary else []
    if run in (await deploy.history(view.process)).deployments:
        found.append(link("Deployment", "deployments", id=run))
    return found


async def _show(view: View) -> Page:
    if name := view.query.get("name"):
        execution = view.query.get("execution")
        return await (_execution(view, name, execution) if execution else _one(view, name))
    rows: list[Sequence[Cell]] = []
    for each in (await view.call("codepipeline", "ListPipelines", maxResults=PIPELINES_MAX))["pipelines"]:
        if await _may(view, "GetPipelineState", name := each["name"]):
            stages = await _stages(view, name)
            shown: list[Cell] = [
                Status(f"{state['stageName']}: {_status(state).text}", _status(state).tone) for state in stages
            ]
            rows.append((_pipeline(name), shown, [*await _start(view, name)]))
    empty = "No pipelines. Push a commit with a file pipeline.yaml."
    return Page("Pipelines", [Table("", ("Pipeline", "Stages", "Actions"), rows, empty)])


async def _one(view: View, name: str) -> Page:
    stages = []
    for at, state in enumerate(await _stages(view, name)):
        steps, execution = [], state.get("latestExecution", {}).get("pipelineExecutionId", "")
        for action in state["actionStates"]:
            latest, title = action.get("latestExecution", {}), action["actionName"]
            detail = await _detail(view, latest.get("actionExecutionId", ""), latest.get("summary", ""))
            detail += await _approval(view, name, state["stageName"], action)
            steps.append(Step(_pipeline(name, title, execution) if execution else title, _status(action), detail))
        is_paused = not state["inboundTransitionState"]["enabled"]
        actions = await _stage_actions(view, name, state, is_source=at == 0)
        stages.append(Stage(state["stageName"] + " (paused)" * is_paused, _status(state), steps, actions))
    shown: list[Block] = [blocks.Stages("", stages)]
    if await _may(view, "ListPipelineExecutions", name):
        listed = await view.call("codepipeline", "ListPipelineExecutions", pipelineName=name, maxResults=25)
        rows: list[Sequence[Cell]] = [
            (
                _pipeline(name, _subject(each), each["pipelineExecutionId"]),
                blocks.status(each["status"]),
                _revision(each),
                blocks.time(each["startTime"]),
                ""
                if each["status"] == model.IN_PROGRESS
                else blocks.duration((each["lastUpdateTime"] - each["startTime"]).total_seconds()),
                [*await _stop(view, name, each)],
            )
            for each in listed["pipelineExecutionSummaries"]
        ]
        shown.append(Table("Executions", ("Execution", "Status", "Commit", "Started", "Duration", "Actions"), rows))
    return Page(name, shown, trail=[link("Pipelines", "pipelines")], actions=await _start(view, name), refresh_s=1.0)


async def _execution(view: View, name: str, execution: str) -> Page:
    call = functools.partial(view.call, "codepipeline", pipelineName=name)
    found = (await call("GetPipelineExecution", pipelineExecutionId=execution))["pipelineExecution"]
    listed = await call("ListActionExecutions", filter={"pipelineExecutionId": execution})
    runs = listed["actionExecutionDetails"][::-1]
    steps: dict[str, dict[str, Step]] = {}
    for run in runs:
        result = run["output"]["executionResult"]
        detail = await _detail(view, run["actionExecutionId"], result.get("externalExecutionSummary", ""))
        step = Step(run["actionName"], blocks.status(run["status"]), detail)
        steps.setdefault(run["stageName"], {})[run["actionName"]] = step  # a retry replaces the earlier run
    stages = [
        Stage(stage, max((x.status for x in each.values()), key=_severity), [*each.values()])
        for stage, each in steps.items()
    ]
    facts: dict[str, Cell] = {
        "Commit": _revision(found),
        "Started by": " ".join(found["trigger"].values()),
        "Reason": found.get("statusSummary"),
    }
    shown: list[Block] = [Facts("", facts), blocks.Stages("", stages)]
    builds = [each for each in reversed(runs) if each["input"]["actionTypeId"]["provider"] in model.BUILD_PROVIDERS]
    if await _may(view, routes.READ_LOG, name):
        for run in sorted(builds, key=lambda each: each["status"] != model.FAILED)[:LOGS_MAX]:
            bytes_max = blocks.TEXT_CHARS_MAX + 1  # with one more, the title says that the log was cut
            log = await asyncio.to_thread(logs.end_of, view.process.data_dir, run["actionExecutionId"], bytes_max)
            shown.append(blocks.text(f"Log of {run['actionName']}", log, "log"))
    trail, actions = [link("Pipelines", "pipelines"), _pipeline(name)], await _stop(view, name, found)
    refresh_s = 1.0 if found["status"] == model.IN_PROGRESS else 5.0
    return Page(_subject(found), shown, blocks.status(found["status"]), trail, actions=actions, refresh_s=refresh_s)


def _severity(status: Status) -> int:
    return ("good", "", "warning", "busy", "bad").index(status.tone)


async def _notices(view: View) -> list[Sequence[Cell]]:
    rows: list[Sequence[Cell]] = []
    for pipeline in (await client.history(view.process)).pipelines()[:PIPELINES_MAX]:
        name = pipeline.name
        if not (pipeline.latest and await _may(view, "GetPipelineState", name)):
            continue
        for state in await _stages(view, name):
            for action in state["actionStates"]:
                if (status := _status(action)).tone in ("warning", "bad", "busy"):
                    execution = state["latestExecution"]["pipelineExecutionId"]
                    where = _pipeline(name, f"{state['stageName']} / {action['actionName']}", execution)
                    buttons = await _approval(view, name, state["stageName"], action)
                    rows.append((status, _pipeline(name, f"Pipeline {name}"), where, [*buttons]))
    return rows


panel = Panel(
    name="pipelines",
    title="Pipelines",
    group="Delivery",
    order=1,
    show=_show,
    permission="codepipeline:ListPipelines",
    notices=_notices,
)
