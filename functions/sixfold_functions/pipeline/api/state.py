"""Operations that read the state of a pipeline, its executions, and the runs of their actions and rules."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from sixfold.gateway.aws.service import AwsError
from sixfold_events.types.pipeline import Artifact
from sixfold_functions.catalog import Document
from sixfold_functions.deploy import client as deploy
from sixfold_functions.pipeline import client, model, work
from sixfold_functions.pipeline.api import artifact_store
from sixfold_functions.pipeline.api.request import Operation, Request, Result
from sixfold_functions.pipeline.model import Execution, Phase, Run, Stage

PAGE = 100
_CONDITIONS = {model.BEFORE_ENTRY: "beforeEntry", model.ON_SUCCESS: "onSuccess", model.ON_FAILURE: "onFailure"}


def _seconds(at_ms: int) -> float | None:
    return at_ms / 1000 if at_ms else None


def _descending(*numbers: int) -> str:
    """Returns a pagination key that sorts the highest numbers first."""
    return "/".join(f"{10**14 - each:015d}" for each in numbers)


def _page(request: Request, member: str, items: Iterable[tuple[str, object]]) -> Result:
    return request.page(member, items, size=request.given.get("maxResults", PAGE))


def _execution(history: client.History, pipeline: str, execution: str) -> Execution:
    found = history.execution(pipeline, execution)
    if found is None:
        raise AwsError(
            "PipelineExecutionNotFoundException",
            f"Pipeline Execution with id '{execution}' does not exist in pipeline with name '{pipeline}'",
        )
    return found


# The state of a pipeline.


async def _get_state(request: Request) -> Result:
    declaration = await request.pipeline(request.given["name"])
    name, entry = declaration.name, request.known.all("pipeline")[declaration.name]
    history = await client.history(request.process)
    pipeline = history.pipeline(name)
    executions = {each: history.execution(name, each) for each in (*pipeline.active, *pipeline.latest.values())}
    waiting = [each for each in executions.values() if each and each.phase is Phase.WAITING]
    stages = []
    for stage in declaration.stages:
        disabled = pipeline.disabled.get(f"Inbound/{stage.name}")
        transition: Document = {"enabled": disabled is None}
        if disabled:
            transition |= {"disabledReason": disabled.reason, "lastChangedBy": disabled.actor}
            transition["lastChangedAt"] = _seconds(disabled.at_ms)
        inbound = [_in_stage(each, model.IN_PROGRESS) for each in waiting if each.stage.name == stage.name]
        stages.append(
            {
                "stageName": stage.name,
                "inboundTransitionState": transition,
                "inboundExecution": inbound[0] if inbound else None,
                "inboundExecutions": inbound,
                **_stage_state(stage, executions.get(pipeline.latest.get(stage.name, ""))),
            }
        )
    return {**entry, "pipelineName": name, "pipelineVersion": declaration.version, "stageStates": stages}


def _type_of(execution: Execution) -> str:
    return "ROLLBACK" if execution.rollback_to else "STANDARD"


def _in_stage(execution: Execution, status: str) -> Document:
    return {"pipelineExecutionId": execution.id, "status": status, "type": _type_of(execution)}


def _stage_state(stage: Stage, execution: Execution | None) -> Document:
    """Returns a stage's status as fields of CodePipeline's `StageState`.

    `execution` is the last pipeline execution that entered the stage.
    """
    if execution is None or stage.name not in execution.stages:
        return {"actionStates": [{"actionName": each.name} for each in stage.actions]}
    state, runs = execution.stages[stage.name], execution.current(stage.name)
    found: Document = {
        "latestExecution": _in_stage(execution, state.status),
        "actionStates": [
            {"actionName": each.name, **_run_state(execution, runs.get(each.name))} for each in stage.actions
        ],
    }
    for kind, status in state.conditions.items():
        rules = [
            {"ruleName": name, **_run_state(execution, run)}
            for name, run in execution.current(stage.name, kind).items()
        ]
        latest = {"latestExecution": {"status": status}}
        found[f"{_CONDITIONS[kind]}ConditionState"] = {**latest, "conditionStates": [{**latest, "ruleStates": rules}]}
    if state.manual_retries or state.automatic_retries:
        found["retryStageMetadata"] = {
            "manualStageRetryAttempt": state.manual_retries or None,
            "autoStageRetryAttempt": state.automatic_retries or None,
            "latestRetryTrigger": "ManualStageRetry" if state.manual_retries else "AutomatedStageRetry",
        }
    return found


def _run_state(execution: Execution, run: Run | None) -> Document:
    if run is None:
        return {}
    is_approval = execution.action_of(run).provider == "Manual"
    latest = {
        **_result(execution, run),
        "actionExecutionId": run.id,
        "ruleExecutionId": run.id,
        "status": run.status,
        "summary": run.summary or None,
        "lastStatusChange": _seconds(run.changed_at_ms),
        "token": run.id if is_approval and run.status == model.IN_PROGRESS else None,
        "lastUpdatedBy": run.actor or None,
        "percentComplete": run.percent or None,
    }
    is_source = run.kind == model.ACTION and run.stage == execution.declaration.stages[0].name
    revision = next((each.revision for each in run.artifacts.values() if is_source and each.revision), "")
    current = {"revisionId": revision, "revisionChangeId": revision, "created": _seconds(run.changed_at_ms)}
    return {"latestExecution": latest, "currentRevision": current if revision else None}


def _result(execution: Execution, run: Run) -> Document:
    """Returns the API fields for the result of an action's run: external id, summary and error.

    For a manual approval, the external id is the approval token. So a caller can find the token even when several
    executions run.
    """
    error = {"code": run.error_code or "JobFailed", "message": run.summary or None}
    return {
        "externalExecutionId": run.id if execution.action_of(run).provider == "Manual" else run.external_id or None,
        "externalExecutionSummary": run.summary or None,
        "errorDetails": error if run.status == model.FAILED else None,
    }


# Executions.


def _summary(execution: Execution) -> Document:
    """Describes an execution with the fields of AWS's types `PipelineExecution` and `PipelineExecutionSummary`."""
    first = [each.name for each in execution.declaration.stages[:1]]
    sources = [
        {
            "name": name,
            "actionName": run.name,
            "revisionId": artifact.revision or None,
            "revisionSummary": artifact.summary or None,
            "created": _seconds(run.changed_at_ms),
        }
        for run in work.succeeded_runs(execution)
        for name, artifact in run.artifacts.items()
        if run.stage in first
    ]
    is_stopped = execution.phase in (Phase.STOPPING, Phase.STOPPED)
    target = execution.rollback_to
    return {
        "pipelineName": execution.pipeline,
        "pipelineVersion": execution.declaration.version,
        "pipelineExecutionId": execution.id,
        "status": execution.status,
        "statusSummary": execution.reason or None,
        "startTime": _seconds(execution.started_at_ms),
        "lastUpdateTime": _seconds(execution.changed_at_ms),
        "artifactRevisions": sources,
        "sourceRevisions": sources,
        "variables": [{"name": name, "resolvedValue": value} for name, value in execution.variables.items()] or None,
        "trigger": {"triggerType": execution.trigger, "triggerDetail": execution.detail},
        "stopTrigger": {"reason": execution.reason} if is_stopped else None,
        "executionMode": execution.declaration.execution_mode,
        "executionType": _type_of(execution),
        "rollbackMetadata": {"rollbackTargetPipelineExecutionId": target} if target else None,
    }


async def _get_execution(request: Request) -> Result:
    name = (await request.pipeline(request.given["pipelineName"])).name
    found = _execution(await client.history(request.process), name, request.given["pipelineExecutionId"])
    return {"pipelineExecution": _summary(found)}


async def _list_executions(request: Request) -> Result:
    name = (await request.pipeline(request.given["pipelineName"])).name
    found = (await client.history(request.process)).executions(name)
    if stage := request.given.get("filter", {}).get("succeededInStage", {}).get("stageName"):
        found = [each for each in found if stage in each.stages and each.stages[stage].status == model.SUCCEEDED]
    page = _page(request, "executions", ((_descending(each.number), each) for each in found))
    return {**page, "pipelineExecutionSummaries": [_summary(each) for each in page["executions"]]}


# Runs.


async def _list_runs(request: Request) -> Result:
    name = (await request.pipeline(request.given["pipelineName"])).name
    history, wanted = await client.history(request.process), request.given.get("filter", {})
    latest = wanted.get("latestInPipelineExecution", {})
    only = latest.get("pipelineExecutionId") or wanted.get("pipelineExecutionId")
    of_actions = request.call.operation == "ListActionExecutions"
    runs = (
        (_descending(run.started_at_ms, each.number, index), (each, run))
        for each in ([_execution(history, name, only)] if only else history.executions(name))
        for index, run in enumerate(each.runs)
        if (run.kind == model.ACTION) == of_actions and not (run.replaced and latest.get("startTimeRange") == "Latest")
    )
    page = _page(request, "runs", runs)
    member = "actionExecutionDetails" if of_actions else "ruleExecutionDetails"
    return {**page, member: [_detail(execution, run, request.region) for execution, run in page["runs"]]}


def _detail(execution: Execution, run: Run, region: str) -> Document:
    """Describes one run of a pipeline action or rule for AWS's API.

    The result has the fields of both AWS structures, `ActionExecutionDetail` and `RuleExecutionDetail`.
    """
    action = execution.action_of(run)
    type_id = msgspec.to_builtins(action.action_type_id)

    def located(artifacts: Mapping[str, Artifact]) -> list[Document]:
        places = {
            name: {"bucket": artifact_store.BUCKET, "key": artifact_store.key_of(run, name)} for name in artifacts
        }
        return [{"name": name, "s3location": place} for name, place in places.items()]

    return {
        **dict.fromkeys(("actionExecutionId", "ruleExecutionId"), run.id),
        **dict.fromkeys(("actionName", "ruleName"), run.name),
        "pipelineExecutionId": execution.id,
        "pipelineVersion": execution.declaration.version,
        "stageName": run.stage,
        "startTime": _seconds(run.started_at_ms),
        "lastUpdateTime": _seconds(run.changed_at_ms),
        "updatedBy": run.actor or None,
        "status": run.status,
        "input": {
            **dict.fromkeys(("actionTypeId", "ruleTypeId"), type_id),
            "configuration": action.configuration,
            "resolvedConfiguration": run.configuration,
            "roleArn": action.role_arn or None,
            "region": region,
            "inputArtifacts": located(run.inputs),
            "namespace": action.namespace or None,
        },
        "output": {
            "outputArtifacts": located(run.artifacts),
            "executionResult": _result(execution, run),
            "outputVariables": run.variables,
        },
    }


async def _list_targets(request: Request) -> Result:
    run, name = request.given["actionExecutionId"], request.given.get("pipelineName")
    found = (each for each in (await client.history(request.process)).mentioning(run) if each.run(run))
    owner = next((each.pipeline for each in found), None)
    if name or owner:
        await request.pipeline(name or owner or "")
    else:
        await request.allow("*")
    if owner is None or name not in (None, owner):
        raise AwsError("ActionExecutionNotFoundException", f"There is no action execution with the id {run[:100]}")
    deployment = (await deploy.history(request.process)).deployments.get(run)
    targets = await deploy.targets(request.process, deployment) if deployment else {}
    filters = [each["values"] for each in request.given.get("filters", ()) if each.get("values")]
    wanted = (each for each in targets.values() if all(each.status in values for values in filters))
    return _page(request, "targets", ((each.instance, _target(each)) for each in wanted))


def _target(target: deploy.Target) -> Document:
    steps = target.steps.values()
    events = [
        {
            "name": each.lifecycle_event,
            "status": each.status,
            "startTime": _seconds(each.started_at_ms),
            "endTime": _seconds(each.ended_at_ms),
            "context": {"message": each.message} if each.message else None,
        }
        for each in steps
    ]
    return {
        "targetId": target.instance,
        "targetType": "InstanceTarget",
        "status": target.status,
        "startTime": _seconds(min((each.started_at_ms for each in steps if each.started_at_ms), default=0)),
        "endTime": None if target.status in ("Pending", model.IN_PROGRESS) else _seconds(target.changed_at_ms),
        "events": events,
    }


OPERATIONS: Mapping[str, Operation] = {
    "GetPipelineExecution": _get_execution,
    "GetPipelineState": _get_state,
    "ListActionExecutions": _list_runs,
    "ListDeployActionExecutionTargets": _list_targets,
    "ListPipelineExecutions": _list_executions,
    "ListRuleExecutions": _list_runs,
}
