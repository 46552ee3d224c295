"""Operations that start, stop, retry, approve and roll back executions.

The function `pipeline.advance` rejects a call that the pipeline's state does not allow.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping

from sixfold.errors import UsageError
from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.pipeline import ActionReported, PipelineSignalled, PipelineTriggered
from sixfold_functions.git import client as git
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import client, model
from sixfold_functions.pipeline.api.request import CodePipelineRequest
from sixfold_functions.pipeline.model import Action, Declaration, Stage
from sixfold_functions.pipeline.source import triggers
from sixfold_functions.shared.aws.operation import Access, Operation, Result, local_operation

_COMMIT = re.compile(r"[0-9a-f]{7,64}")
_TRY_AGAIN = "Make sure you are using the correct name for the {}, and then try again."


def _derive_execution_id(request: CodePipelineRequest, pipeline: str, *parts: str) -> str:
    """Returns the id for a pipeline execution. The same `parts`, such as a client's request token, give the same id.

    A pipeline that is deleted and created again gets different ids.
    """
    return model.derive_id(request.catalog.get_id(pipeline), request.catalog.pipelines[pipeline].created_s, *parts)


def _check_revisions(pipeline: Declaration, revisions: Mapping[str, str]) -> None:
    sources = {action.name: action for stage in pipeline.stages[:1] for action in stage.actions}
    for name, revision in revisions.items():
        if name not in sources:
            raise AwsError("ValidationException", f"{name} is not a source action; expected {', '.join(sources)}")
        if sources[name].provider and not _COMMIT.fullmatch(revision):
            raise AwsError("ValidationException", f"Expected a commit id for {name}, found {revision[:100]!r}")


async def _build_trigger(
    request: CodePipelineRequest, pipeline: str, execution: str, revisions: Mapping[str, str]
) -> PipelineTriggered:
    variables = request.parameters.get("variables", ())
    try:
        return await triggers.start(
            request.process,
            pipeline,
            execution=execution,
            actor=request.actor,
            trigger=request.call.operation,
            detail=iam.format_session_arn(request.session),
            variables={variable["name"]: variable["value"] for variable in variables},
            revisions=revisions,
            ref=request.parameters.get("ref", ""),
            heads=request.parameters.get("heads"),
        )
    except (UsageError, git.GitError) as error:
        raise AwsError("ValidationException", str(error)) from error


async def _start(request: CodePipelineRequest) -> Result:
    parameters = request.parameters
    name = request.parameters["name"]
    names = [variable["name"] for variable in parameters.get("variables", ())]
    if len(set(names)) < len(names):
        raise AwsError("ValidationException", "A variable has several values; give one for each")
    revisions = {
        revision["actionName"]: revision["revisionValue"] for revision in parameters.get("sourceRevisions", ())
    }
    if "ref" in parameters and name not in request.catalog.declarations:
        # The `pipeline.yaml` at this ref defines the pipeline, for example after a push with the option `ci.skip`.
        await request.authorize_resource(name)
        execution = str(uuid.uuid4())
    else:
        _check_revisions(await request.require_pipeline(name), revisions)
        token = parameters.get("clientRequestToken") or request.call.derive_idempotency_key()
        execution = _derive_execution_id(request, name, token)
    request.audit_details["pipelineExecutionId"] = execution
    await request.send(await _build_trigger(request, name, execution, revisions))
    return {"pipelineExecutionId": execution}


def _require_action(request: CodePipelineRequest, stages: list[Stage]) -> Action:
    """Finds the pipeline action in `stages` that the API request names. Raises AwsError if there is none."""
    pipeline, stage, name = (request.parameters[member] for member in ("pipelineName", "stageName", "actionName"))
    actions = next((candidate.actions for candidate in stages if candidate.name == stage), None)
    if actions is None:
        problem = f"{pipeline} does not include a stage named {stage}. {_TRY_AGAIN.format('stage')}"
        raise AwsError("StageNotFoundException", problem)
    action = next((action for action in actions if action.name == name), None)
    if action is None:
        problem = f"{stage} does not include an action named {name}. {_TRY_AGAIN.format('action')}"
        raise AwsError("ActionNotFoundException", problem)
    return action


async def _put_revision(request: CodePipelineRequest) -> Result:
    parameters = request.parameters
    revision = request.parameters["actionRevision"]
    pipeline = await request.require_pipeline(
        parameters["pipelineName"], parameters["stageName"], parameters["actionName"]
    )
    name = _require_action(request, pipeline.stages).name
    execution = _derive_execution_id(request, pipeline.name, name, revision["revisionId"], revision["revisionChangeId"])
    is_new = (await client.read_history(request.process)).find_execution(
        request.catalog.get_id(pipeline.name), execution
    ) is None
    if parameters["stageName"] != pipeline.stages[0].name:  # the permission is for this stage
        raise AwsError("ValidationException", f"{name} is not a source action; name one of the first stage")
    revisions = {name: revision["revisionId"]}
    _check_revisions(pipeline, revisions)
    try:
        await request.send(await _build_trigger(request, pipeline.name, execution, revisions))
    except client.RejectedError as rejection:
        advice = "Wait for concurrent executions to complete, and then try again."
        raise AwsError(rejection.code, str(rejection).replace("Please try again later.", advice)) from rejection
    return {"newRevision": is_new, "pipelineExecutionId": execution}


async def _put_approval(request: CodePipelineRequest) -> Result:
    parameters = request.parameters
    result = request.parameters["result"]
    stage = parameters["stageName"]
    name = parameters["actionName"]
    token = parameters["token"]
    pipeline = await request.require_pipeline(parameters["pipelineName"], stage, name)
    pipeline_id = request.catalog.get_id(pipeline.name)
    matches = (await client.read_history(request.process)).search(token)
    execution = next(
        (execution for execution in matches if execution.pipeline_id == pipeline_id and execution.run(token)), None
    )
    # An execution keeps the declaration that it started with.
    if _require_action(request, (execution.declaration if execution else pipeline).stages).provider != "Manual":
        problem = f"{pipeline.name} does not include an approval action named {name}."
        raise AwsError("InvalidApprovalTokenException", problem)
    run = execution.run(token) if execution else None
    if execution is None or run is None or (run.stage, run.name, run.kind) != (stage, name, model.ACTION):
        raise AwsError(
            "InvalidApprovalTokenException",
            f"Approval token \u2018{token}\u2019 either does not exist or is not the correct token for action {name} "
            f"and stage {stage}.",
        )
    is_approved = result["status"] == "Approved"
    report = ActionReported(
        pipeline=pipeline_id,
        execution=execution.id,
        run=token,
        status=model.SUCCEEDED if is_approved else model.FAILED,
        summary=result["summary"],
        error_code="" if is_approved else "JobFailed",
        actor=request.actor,
    )
    await request.send(report)
    return {"approvedAt": request.now_s}


async def _send_signal(request: CodePipelineRequest, signal: str, execution: str = "", option: str = "") -> None:
    parameters = request.parameters
    stage = parameters.get("stageName", "")
    pipeline = await request.require_pipeline(parameters["pipelineName"], *([stage] if stage else []))
    await request.send(
        PipelineSignalled(
            pipeline=request.catalog.get_id(pipeline.name),
            signal=signal,
            actor=request.actor,
            execution=execution,
            stage=stage,
            option=option,
            reason=parameters.get("message", parameters.get("reason", "")),
        )
    )


async def _stop(request: CodePipelineRequest) -> Result:
    await _send_signal(
        request, "abandon" if request.parameters.get("abandon") else "stop", request.parameters["pipelineExecutionId"]
    )
    return {"pipelineExecutionId": request.parameters["pipelineExecutionId"]}


async def _retry(request: CodePipelineRequest) -> Result:
    await _send_signal(request, "retry", request.parameters["pipelineExecutionId"], request.parameters["retryMode"])
    return {"pipelineExecutionId": request.parameters["pipelineExecutionId"]}


async def _roll_back(request: CodePipelineRequest) -> Result:
    execution = request.audit_details["pipelineExecutionId"] = model.derive_id(request.call.derive_idempotency_key())
    await _send_signal(request, "rollback", request.parameters["targetPipelineExecutionId"], execution)
    return {"pipelineExecutionId": execution}


async def _override(request: CodePipelineRequest) -> Result:
    await _send_signal(
        request, "override", request.parameters["pipelineExecutionId"], request.parameters["conditionType"]
    )
    return {}


async def _set_transition(request: CodePipelineRequest) -> Result:
    signal = "enable" if request.call.operation == "EnableStageTransition" else "disable"
    await _send_signal(request, signal, option=request.parameters["transitionType"])
    return {}


@local_operation("PutPipelineRetention", Access.WRITE)
async def put_retention(request: CodePipelineRequest, *, name: str, executions: int) -> None:
    """Sets how many executions a pipeline keeps. It is not in `pipeline.yaml`, or a push to any branch could delete them."""
    pipeline_id = request.catalog.get_id(name)
    if not pipeline_id:
        raise AwsError("PipelineNotFoundException", f"there is no pipeline {name!r}; see `sixfold pipeline list`")
    await request.send(
        PipelineSignalled(pipeline=pipeline_id, signal="retain", actor=request.actor, option=str(executions))
    )


OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    "DisableStageTransition": Operation(_set_transition, Access.WRITE, local_parameters=("message",)),
    "EnableStageTransition": Operation(_set_transition, Access.WRITE),
    "OverrideStageCondition": Operation(_override, Access.WRITE),
    "PutActionRevision": Operation(_put_revision, Access.WRITE),
    "PutApprovalResult": Operation(_put_approval, Access.WRITE),
    "RetryStageExecution": Operation(_retry, Access.WRITE),
    "RollbackStage": Operation(_roll_back, Access.WRITE),
    "StartPipelineExecution": Operation(_start, Access.WRITE, local_parameters=("ref", "heads")),
    "StopPipelineExecution": Operation(_stop, Access.WRITE),
}
