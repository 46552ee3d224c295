"""Operations that read the state of a pipeline, its executions, and the runs of their actions and rules."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.deploy import derive_deployment_id
from sixfold_events.types.pipeline import Artifact
from sixfold_functions.deploy import client as deploy
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import client, model
from sixfold_functions.pipeline.advance import work
from sixfold_functions.pipeline.api import artifact_store
from sixfold_functions.pipeline.api.request import CodePipelineRequest
from sixfold_functions.pipeline.catalog import Document
from sixfold_functions.pipeline.model import Execution, Phase, Run, Stage
from sixfold_functions.shared.aws import paging
from sixfold_functions.shared.aws.operation import Access, Operation, Result

PAGE_SIZE = 100
_CONDITIONS = {model.BEFORE_ENTRY: "beforeEntry", model.ON_SUCCESS: "onSuccess", model.ON_FAILURE: "onFailure"}


def _to_seconds(at_ms: int) -> float | None:
    return at_ms / 1000 if at_ms else None


def _to_descending_key(*numbers: int) -> str:
    """Returns a pagination key that sorts the highest numbers first."""
    return "/".join(f"{10**14 - number:015d}" for number in numbers)


def _paginate(request: CodePipelineRequest, member: str, items: paging.Items[object]) -> Result:
    return request.build_page(member, items, size=request.parameters.get("maxResults", PAGE_SIZE))


def _require_execution(history: client.History, pipeline: str, execution_id: str) -> Execution:
    execution = history.find_execution(history.pipeline(pipeline).id, execution_id)
    if execution is None:
        raise AwsError(
            "PipelineExecutionNotFoundException",
            f"Pipeline Execution with id '{execution_id}' does not exist in pipeline with name '{pipeline}'",
        )
    return execution


# The state of a pipeline.


async def _get_state(request: CodePipelineRequest) -> Result:
    declaration = await request.require_pipeline(request.parameters["name"])
    name = declaration.name
    entry = request.catalog.pipelines[declaration.name]
    history = await client.read_history(request.process)
    pipeline = history.pipeline(name)
    executions = {
        execution_id: history.find_execution(pipeline.id, execution_id)
        for execution_id in (*pipeline.active, *pipeline.latest.values())
    }
    waiting = [execution for execution in executions.values() if execution and execution.phase is Phase.WAITING]
    stages = []
    for stage in declaration.stages:
        disabled = pipeline.disabled.get(f"Inbound/{stage.name}")
        transition: Document = {"enabled": disabled is None}
        if disabled:
            transition |= {"disabledReason": disabled.reason, "lastChangedBy": _format_actor(disabled.actor)}
            transition["lastChangedAt"] = _to_seconds(disabled.at_ms)
        inbound = [
            _format_stage_execution(execution, model.IN_PROGRESS)
            for execution in waiting
            if execution.stage.name == stage.name
        ]
        stages.append(
            {
                "stageName": stage.name,
                "inboundTransitionState": transition,
                "inboundExecution": inbound[0] if inbound else None,
                "inboundExecutions": inbound,
                **_format_stage_state(stage, executions.get(pipeline.latest.get(stage.name, ""))),
            }
        )
    return {
        "created": entry.created_s,
        "updated": entry.updated_s,
        "pipelineName": name,
        "pipelineVersion": declaration.version,
        "stageStates": stages,
    }


def _get_execution_type(execution: Execution) -> str:
    return "ROLLBACK" if execution.rollback_to else "STANDARD"


def _format_stage_execution(execution: Execution, status: str) -> Document:
    return {"pipelineExecutionId": execution.id, "status": status, "type": _get_execution_type(execution)}


def _format_stage_state(stage: Stage, execution: Execution | None) -> Document:
    """Returns a stage's status as fields of CodePipeline's `StageState`.

    `execution` is the last pipeline execution that entered the stage.
    """
    if execution is None or stage.name not in execution.stages:
        return {"actionStates": [{"actionName": action.name} for action in stage.actions]}
    state = execution.stages[stage.name]
    runs = execution.get_current_runs(stage.name)
    stage_state: Document = {
        "latestExecution": _format_stage_execution(execution, state.status),
        "actionStates": [
            {"actionName": action.name, **_format_run_state(execution, runs.get(action.name))}
            for action in stage.actions
        ],
    }
    for kind, status in state.conditions.items():
        rules = [
            {"ruleName": name, **_format_run_state(execution, run)}
            for name, run in execution.get_current_runs(stage.name, kind).items()
        ]
        latest = {"latestExecution": {"status": status}}
        stage_state[f"{_CONDITIONS[kind]}ConditionState"] = {
            **latest,
            "conditionStates": [{**latest, "ruleStates": rules}],
        }
    if state.manual_retries or state.automatic_retries:
        stage_state["retryStageMetadata"] = {
            "manualStageRetryAttempt": state.manual_retries or None,
            "autoStageRetryAttempt": state.automatic_retries or None,
            "latestRetryTrigger": "ManualStageRetry" if state.manual_retries else "AutomatedStageRetry",
        }
    return stage_state


def _format_run_state(execution: Execution, run: Run | None) -> Document:
    if run is None:
        return {}
    is_approval = execution.get_action(run).provider == "Manual"
    latest = {
        **_format_result(execution, run),
        "actionExecutionId": run.id,
        "ruleExecutionId": run.id,
        "status": run.status,
        "summary": run.summary or None,
        "lastStatusChange": _to_seconds(run.changed_at_ms),
        "token": run.id if is_approval and run.status == model.IN_PROGRESS else None,
        "lastUpdatedBy": _format_actor(run.actor),
        "percentComplete": run.percent or None,
    }
    is_source = run.kind == model.ACTION and run.stage == execution.declaration.stages[0].name
    revision = next((artifact.revision for artifact in run.artifacts.values() if is_source and artifact.revision), "")
    current = {"revisionId": revision, "revisionChangeId": revision, "created": _to_seconds(run.changed_at_ms)}
    return {"latestExecution": latest, "currentRevision": current if revision else None}


def _format_result(execution: Execution, run: Run) -> Document:
    """Returns the API fields for the result of an action's run: external id, summary and error.

    For a manual approval, the external id is the approval token. So a caller can find the token even when several
    executions run.
    """
    error = {"code": run.error_code or "JobFailed", "message": run.summary or None}
    return {
        "externalExecutionId": run.id if execution.get_action(run).provider == "Manual" else run.external_id or None,
        "externalExecutionSummary": run.summary or None,
        "errorDetails": error if run.status == model.FAILED else None,
    }


# Executions.


def _format_summary(execution: Execution) -> Document:
    """Describes an execution with the fields of AWS's types `PipelineExecution` and `PipelineExecutionSummary`."""
    source_stages = [stage.name for stage in execution.declaration.stages[:1]]
    sources = [
        {
            "name": name,
            "actionName": run.name,
            "revisionId": artifact.revision or None,
            "revisionSummary": artifact.summary or None,
            "created": _to_seconds(run.changed_at_ms),
        }
        for run in work.list_succeeded_runs(execution)
        for name, artifact in run.artifacts.items()
        if run.stage in source_stages
    ]
    is_stopped = execution.phase in (Phase.STOPPING, Phase.STOPPED)
    target = execution.rollback_to
    return {
        "pipelineName": execution.pipeline,
        "pipelineVersion": execution.declaration.version,
        "pipelineExecutionId": execution.id,
        "status": execution.status,
        "statusSummary": execution.reason or None,
        "startTime": _to_seconds(execution.started_at_ms),
        "lastUpdateTime": _to_seconds(execution.changed_at_ms),
        "artifactRevisions": sources,
        "sourceRevisions": sources,
        "variables": [{"name": name, "resolvedValue": value} for name, value in execution.variables.items()] or None,
        "trigger": {"triggerType": execution.trigger, "triggerDetail": execution.detail},
        "stopTrigger": {"reason": execution.reason} if is_stopped else None,
        "executionMode": execution.declaration.execution_mode,
        "executionType": _get_execution_type(execution),
        "rollbackMetadata": {"rollbackTargetPipelineExecutionId": target} if target else None,
    }


async def _get_execution(request: CodePipelineRequest) -> Result:
    name = (await request.require_pipeline(request.parameters["pipelineName"])).name
    execution = _require_execution(
        await client.read_history(request.process), name, request.parameters["pipelineExecutionId"]
    )
    return {"pipelineExecution": _format_summary(execution)}


async def _list_executions(request: CodePipelineRequest) -> Result:
    name = (await request.require_pipeline(request.parameters["pipelineName"])).name
    history = await client.read_history(request.process)
    stage = request.parameters.get("filter", {}).get("succeededInStage", {}).get("stageName")

    def iter_after(key: str) -> Iterator[tuple[str, Execution]]:
        for execution in history.iter_executions(name, is_skipped=lambda number: _to_descending_key(number) <= key):
            if not stage or (stage in execution.stages and execution.stages[stage].status == model.SUCCEEDED):
                yield _to_descending_key(execution.number), execution

    page = _paginate(request, "executions", iter_after)
    return {**page, "pipelineExecutionSummaries": [_format_summary(execution) for execution in page["executions"]]}


# Runs.


async def _list_runs(request: CodePipelineRequest) -> Result:
    name = (await request.require_pipeline(request.parameters["pipelineName"])).name
    history = await client.read_history(request.process)
    filters = request.parameters.get("filter", {})
    latest = filters.get("latestInPipelineExecution", {})
    execution_id = latest.get("pipelineExecutionId") or filters.get("pipelineExecutionId")
    lists_actions = request.call.operation == "ListActionExecutions"
    runs = (
        (_to_descending_key(run.started_at_ms, execution.number, index), (execution, run))
        for execution in (
            [_require_execution(history, name, execution_id)] if execution_id else history.executions(name)
        )
        for index, run in enumerate(execution.runs)
        if (run.kind == model.ACTION) == lists_actions
        and not (run.replaced and latest.get("startTimeRange") == "Latest")
    )
    page = _paginate(request, "runs", runs)
    member = "actionExecutionDetails" if lists_actions else "ruleExecutionDetails"
    return {**page, member: [_format_run_detail(execution, run, request.region) for execution, run in page["runs"]]}


def _format_run_detail(execution: Execution, run: Run, region: str) -> Document:
    """Describes one run of a pipeline action or rule for AWS's API.

    The result has the fields of both AWS structures, `ActionExecutionDetail` and `RuleExecutionDetail`.
    """
    action = execution.get_action(run)
    type_id = msgspec.to_builtins(action.action_type_id)

    def describe_artifacts(artifacts: Mapping[str, Artifact]) -> list[Document]:
        locations = {
            name: {"bucket": artifact_store.BUCKET, "key": artifact_store.build_artifact_key(run, name)}
            for name in artifacts
        }
        return [{"name": name, "s3location": location} for name, location in locations.items()]

    return {
        **dict.fromkeys(("actionExecutionId", "ruleExecutionId"), run.id),
        **dict.fromkeys(("actionName", "ruleName"), run.name),
        "pipelineExecutionId": execution.id,
        "pipelineVersion": execution.declaration.version,
        "stageName": run.stage,
        "startTime": _to_seconds(run.started_at_ms),
        "lastUpdateTime": _to_seconds(run.changed_at_ms),
        "updatedBy": _format_actor(run.actor),
        "status": run.status,
        "input": {
            **dict.fromkeys(("actionTypeId", "ruleTypeId"), type_id),
            "configuration": action.configuration,
            "resolvedConfiguration": run.configuration,
            "roleArn": action.role_arn or None,
            "region": region,
            "inputArtifacts": describe_artifacts(run.inputs),
            "namespace": action.namespace or None,
        },
        "output": {
            "outputArtifacts": describe_artifacts(run.artifacts),
            "executionResult": _format_result(execution, run),
            "outputVariables": run.variables,
        },
    }


async def _list_targets(request: CodePipelineRequest) -> Result:
    run = request.parameters["actionExecutionId"]
    name = request.parameters.get("pipelineName")
    executions = (
        execution for execution in (await client.read_history(request.process)).search(run) if execution.run(run)
    )
    owner = next((execution.pipeline for execution in executions), None)
    if not name:
        label = f"the pipeline of action execution {run[:100]}, if there is one"
        await request.authorize_resource(owner or "*", shown_as=label)
    if name or owner:
        await request.require_pipeline(name or owner or "")
    if owner is None or name not in (None, owner):
        raise AwsError("ActionExecutionNotFoundException", f"There is no action execution with the id {run[:100]}")
    deployment = (await deploy.read_history(request.process)).deployments.get(derive_deployment_id(run))
    targets = await deploy.read_targets(request.process, deployment) if deployment else {}
    filters = [
        target_filter["values"]
        for target_filter in request.parameters.get("filters", ())
        if target_filter.get("values")
    ]
    matching_targets = (target for target in targets.values() if all(target.status in values for values in filters))
    return _paginate(request, "targets", ((target.instance, _format_target(target)) for target in matching_targets))


def _format_target(target: deploy.Target) -> Document:
    steps = target.steps.values()
    events = [
        {
            "name": step.lifecycle_event,
            "status": step.status,
            "startTime": _to_seconds(step.started_at_ms),
            "endTime": _to_seconds(step.ended_at_ms),
            "context": {"message": step.message} if step.message else None,
        }
        for step in steps
    ]
    return {
        "targetId": target.instance,
        "targetType": "InstanceTarget",
        "status": target.status,
        "startTime": _to_seconds(min((step.started_at_ms for step in steps if step.started_at_ms), default=0)),
        "endTime": None if target.status in ("Pending", model.IN_PROGRESS) else _to_seconds(target.changed_at_ms),
        "events": events,
    }


OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    "GetPipelineExecution": Operation(_get_execution, Access.READ),
    "GetPipelineState": Operation(_get_state, Access.READ),
    "ListActionExecutions": Operation(_list_runs, Access.READ),
    "ListDeployActionExecutionTargets": Operation(_list_targets, Access.READ),
    "ListPipelineExecutions": Operation(_list_executions, Access.READ),
    "ListRuleExecutions": Operation(_list_runs, Access.READ),
}


def _format_actor(actor: str) -> str | None:
    """Returns the ARN of a caller, or the name of an actor that has none."""
    return iam.to_actor_arn(actor) or actor or None
