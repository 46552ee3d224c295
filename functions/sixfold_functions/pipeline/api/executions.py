"""Operations that start, stop, retry, approve and roll back executions.

The function `pipeline.advance` refuses a call that the pipeline's state does not allow.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping

from sixfold.errors import UsageError
from sixfold.gateway.aws.service import AwsError
from sixfold_events.types.pipeline import ActionReported, PipelineSignalled, PipelineTriggered
from sixfold_functions.git import client as git
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import client, model, triggers
from sixfold_functions.pipeline.api.request import Operation, Request, Result
from sixfold_functions.pipeline.model import Action, Declaration, Stage

_COMMIT = re.compile(r"[0-9a-f]{7,64}")
_TRY_AGAIN = "Make sure you are using the correct name for the {}, and then try again."


def _execution_id(request: Request, pipeline: str, *parts: str) -> str:
    """Returns the id for a pipeline execution. The same `parts`, such as a client's request token, give the same id.

    A pipeline that is deleted and created again gets different ids.
    """
    return model.derived_id(pipeline, request.known.all("pipeline")[pipeline]["created"], *parts)


async def _trigger(
    request: Request, pipeline: Declaration, execution: str, revisions: Mapping[str, str]
) -> PipelineTriggered:
    sources = {each.name: each for stage in pipeline.stages[:1] for each in stage.actions}
    for name, revision in revisions.items():
        if name not in sources:
            raise AwsError("ValidationException", f"{name} is not a source action; expected {', '.join(sources)}")
        if sources[name].provider and not _COMMIT.fullmatch(revision):
            raise AwsError("ValidationException", f"Expected a commit id for {name}, found {revision[:100]!r}")
    variables = request.given.get("variables", ())
    try:
        return await triggers.start(
            request.process,
            pipeline.name,
            execution=execution,
            actor=request.actor,
            trigger=request.call.operation,
            detail=iam.session_arn(request.session),
            variables={each["name"]: each["value"] for each in variables},
            revisions=revisions,
        )
    except (UsageError, git.GitError) as error:
        raise AwsError("ValidationException", str(error)) from error


async def _start(request: Request) -> Result:
    given = request.given
    pipeline = await request.pipeline(given["name"])
    execution = _execution_id(request, pipeline.name, given.get("clientRequestToken") or str(uuid.uuid4()))
    revisions = {each["actionName"]: each["revisionValue"] for each in given.get("sourceRevisions", ())}
    request.noted["pipelineExecutionId"] = execution
    await request.send(await _trigger(request, pipeline, execution, revisions))
    return {"pipelineExecutionId": execution}


def _action(request: Request, stages: list[Stage]) -> Action:
    """Finds the pipeline action in `stages` that the API request names. Raises AwsError if there is none."""
    pipeline, stage, name = (request.given[each] for each in ("pipelineName", "stageName", "actionName"))
    actions = next((each.actions for each in stages if each.name == stage), None)
    if actions is None:
        problem = f"{pipeline} does not include a stage named {stage}. {_TRY_AGAIN.format('stage')}"
        raise AwsError("StageNotFoundException", problem)
    found = next((each for each in actions if each.name == name), None)
    if found is None:
        problem = f"{stage} does not include an action named {name}. {_TRY_AGAIN.format('action')}"
        raise AwsError("ActionNotFoundException", problem)
    return found


async def _put_revision(request: Request) -> Result:
    given, revision = request.given, request.given["actionRevision"]
    pipeline = await request.pipeline(given["pipelineName"], given["stageName"], given["actionName"])
    name = _action(request, pipeline.stages).name
    execution = _execution_id(request, pipeline.name, name, revision["revisionId"], revision["revisionChangeId"])
    is_new = (await client.history(request.process)).execution(pipeline.name, execution) is None
    if given["stageName"] != pipeline.stages[0].name:  # the permission is for this stage
        raise AwsError("ValidationException", f"{name} is not a source action; name one of the first stage")
    try:
        await request.send(await _trigger(request, pipeline, execution, {name: revision["revisionId"]}))
    except client.RefusedError as refusal:
        advice = "Wait for concurrent executions to complete, and then try again."
        raise AwsError(refusal.code, str(refusal).replace("Please try again later.", advice)) from refusal
    return {"newRevision": is_new, "pipelineExecutionId": execution}


async def _put_approval(request: Request) -> Result:
    given, result = request.given, request.given["result"]
    stage, name, token = given["stageName"], given["actionName"], given["token"]
    pipeline = await request.pipeline(given["pipelineName"], stage, name)
    found = (await client.history(request.process)).mentioning(token)
    execution = next((each for each in found if each.pipeline == pipeline.name and each.run(token)), None)
    # An execution keeps the declaration that it began with.
    if _action(request, (execution.declaration if execution else pipeline).stages).provider != "Manual":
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
        pipeline=pipeline.name,
        execution=execution.id,
        run=token,
        status=model.SUCCEEDED if is_approved else model.FAILED,
        summary=result["summary"],
        error_code="" if is_approved else "JobFailed",
        actor=request.actor,
    )
    await request.send(report)
    return {"approvedAt": request.now_s}


async def _signal(request: Request, signal: str, execution: str = "", option: str = "") -> None:
    given = request.given
    stage = given.get("stageName", "")
    pipeline = await request.pipeline(given["pipelineName"], *([stage] if stage else []))
    await request.send(
        PipelineSignalled(
            pipeline=pipeline.name,
            signal=signal,
            actor=request.actor,
            execution=execution,
            stage=stage,
            option=option,
            reason=given.get("reason", ""),
        )
    )


async def _stop(request: Request) -> Result:
    await _signal(request, "abandon" if request.given.get("abandon") else "stop", request.given["pipelineExecutionId"])
    return {"pipelineExecutionId": request.given["pipelineExecutionId"]}


async def _retry(request: Request) -> Result:
    await _signal(request, "retry", request.given["pipelineExecutionId"], request.given["retryMode"])
    return {"pipelineExecutionId": request.given["pipelineExecutionId"]}


async def _roll_back(request: Request) -> Result:
    execution = request.noted["pipelineExecutionId"] = str(uuid.uuid4())
    await _signal(request, "rollback", request.given["targetPipelineExecutionId"], execution)
    return {"pipelineExecutionId": execution}


async def _override(request: Request) -> Result:
    await _signal(request, "override", request.given["pipelineExecutionId"], request.given["conditionType"])
    return {}


async def _switch(request: Request) -> Result:
    signal = "enable" if request.call.operation == "EnableStageTransition" else "disable"
    await _signal(request, signal, option=request.given["transitionType"])
    return {}


OPERATIONS: Mapping[str, Operation] = {
    "DisableStageTransition": _switch,
    "EnableStageTransition": _switch,
    "OverrideStageCondition": _override,
    "PutActionRevision": _put_revision,
    "PutApprovalResult": _put_approval,
    "RetryStageExecution": _retry,
    "RollbackStage": _roll_back,
    "StartPipelineExecution": _start,
    "StopPipelineExecution": _stop,
}
