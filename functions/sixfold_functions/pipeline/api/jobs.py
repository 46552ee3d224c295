"""API operations with which job workers and Lambda actions get a job, acknowledge it, and report its result.

The function `pipeline.advance` stores a job's state. The gateway remembers only when it last handed out each job, in
memory, so after a restart it may hand out a job again early. The nonce with which a worker acknowledges a job contains
an HMAC, so it stays valid after a restart.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Mapping
from typing import Any

import msgspec

from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_events.types.pipeline import ActionReported, Artifact
from sixfold_functions.pipeline import catalog, client, model, permission
from sixfold_functions.pipeline.advance import work
from sixfold_functions.pipeline.api import action_types, artifact_store, declaration, lost_secrets, secret_files
from sixfold_functions.pipeline.api.request import CodePipelineRequest
from sixfold_functions.pipeline.catalog import Document
from sixfold_functions.pipeline.model import Execution, Run
from sixfold_functions.shared.aws.members import check_exclusive
from sixfold_functions.shared.aws.operation import Access, Operation, Result

REDELIVERY_S = 30.0
"""Time after which a job that no worker has acknowledged is handed out again."""
BATCH_MAX = 100
VARIABLES_BYTES_MAX = 122_880
"""CodePipeline's limit for the output variables of an action, with their names."""
USE_ACTION_TYPE = "sixfold:UseActionType"
"""The IAM action that the role of a `pipeline.yaml` needs to use a custom action.

Without this check, anyone who can push could use every job worker.
"""
_SALT_CHARS = 8


async def build_job_data(process: Process, execution: Execution, run: Run, region: str) -> Document:
    """Returns what a job worker needs to perform a pipeline action, as CodePipeline's `JobData`.

    `run` is the action's run in `execution`. The result includes the job's credentials and the values of secret
    configuration properties.
    """
    assert run.job is not None, f"run {run.id} has no job"
    action = execution.get_action(run)
    type_id = msgspec.to_builtins(action.action_type_id)
    stored = secret_files.read(process, execution.pipeline_id)
    configuration = dict(run.configuration)
    for key in [key for key, value in configuration.items() if value == secret_files.MASK]:
        configuration[key] = stored.get(
            declaration.format_secret_name(run.stage, run.name, type_id, key), secret_files.MASK
        )

    def describe_artifact(name: str, revision: str = "") -> Document:
        location = {"bucketName": artifact_store.BUCKET, "objectKey": artifact_store.build_artifact_key(run, name)}
        return {"name": name, "revision": revision or None, "location": {"type": "S3", "s3Location": location}}

    requested_revision = execution.revisions.get(run.name, "") if action.action_type_id.category == "Source" else ""
    return {
        "actionTypeId": type_id,
        "actionConfiguration": {"configuration": configuration},
        "pipelineContext": {
            "pipelineName": execution.pipeline,
            "pipelineArn": f"arn:aws:codepipeline:{region}:{account.ACCOUNT}:{execution.pipeline}",
            "pipelineExecutionId": execution.id,
            "stage": {"name": run.stage},
            "action": {"name": run.name, "actionExecutionId": run.id},
        },
        "inputArtifacts": [describe_artifact(name, artifact.revision) for name, artifact in run.inputs.items()],
        "outputArtifacts": [
            describe_artifact(artifact.name, requested_revision) for artifact in action.output_artifacts
        ],
        "artifactCredentials": await artifact_store.derive_credentials(process, run.job.id),
        **({"continuationToken": run.job.continuation_token} if run.job.continuation_token else {}),
    }


async def _create_nonce(process: Process, job: str, salt: str) -> str:
    return salt + (await secret_files.derive(process, "nonce", job, salt))[:24]


def _open_deliveries(_process: Process) -> dict[str, float]:
    """Creates an empty dictionary: for each job id, the monotonic time when the job was last given to a worker."""
    return {}


async def _poll(request: CodePipelineRequest) -> Result:
    process = request.process
    type_id = request.parameters["actionTypeId"]
    query = request.parameters.get("queryParam", {})
    key = action_types.to_key(type_id)
    await request.authorize_resource(f"actiontype:{key}")
    kind = request.catalog[catalog.ACTION_TYPES].get(key)
    if kind is None:
        problem = (
            f"{action_types.format_type_id(type_id)} is not a custom action type; create it with CreateCustomActionType"
        )
        raise AwsError("ActionTypeNotFoundException", problem)
    queryable = [setting.name for setting in kind.properties if setting.queryable]
    if list(query) != queryable:
        raise AwsError("ValidationException", f"Expected a queryParam with the keys {queryable}, found {list(query)}")
    history = await client.read_history(process)
    delivered = await process.resources.get(_open_deliveries)
    now_s = process.clock.monotonic()
    for job in [job for job, at_s in delivered.items() if now_s - at_s >= REDELIVERY_S]:
        del delivered[job]
    due_jobs = [
        (execution, run, run.job.id)
        for execution in history.iter_active()
        for run in execution.runs
        if run.job and run.status == model.IN_PROGRESS and not run.job.nonce and run.job.id not in delivered
        if msgspec.to_builtins(execution.get_action(run).action_type_id) == type_id
        and query.items() <= run.configuration.items()
    ]
    due_jobs = sorted(due_jobs, key=lambda due_job: due_job[1].changed_at_ms)[
        : min(request.parameters.get("maxBatchSize", 1), BATCH_MAX)
    ]
    delivered.update({job: now_s for _, _, job in due_jobs})  # before the next `await`, so that no other call gets them
    jobs = [
        {
            "id": job,
            "data": await build_job_data(process, execution, run, request.region),
            "nonce": await _create_nonce(process, job, secrets.token_hex(_SALT_CHARS // 2)),
            "accountId": account.ACCOUNT,
        }
        for execution, run, job in due_jobs
        if await _admit(process, execution, run, key)
    ]
    return {"jobs": jobs}


async def _admit(process: Process, execution: Execution, run: Run, type_key: str) -> bool:
    """Returns whether the pipeline may use the custom action type `type_key`. Only then may a worker get the job.

    If the pipeline may not, reports `run` as failed. Only pipelines from a `pipeline.yaml` are checked. Other pipelines
    must have their secrets.
    """
    try:
        if execution.in_file:
            arn = catalog.to_arn(f"actiontype:{type_key}")
            await permission.require(process, work.build_work(execution, run), USE_ACTION_TYPE, arn)
        else:
            await lost_secrets.require(process, execution.pipeline_id, run.stage, execution.get_action(run))
    except (permission.DeniedError, work.UnresolvedError, lost_secrets.LostSecretError) as error:
        names: dict[str, Any] = {"pipeline": execution.pipeline_id, "execution": execution.id, "run": run.id}
        report = ActionReported(status=model.FAILED, summary=str(error), error_code="PermissionError", **names)
        await client.send(process, report)
        return False
    return True


async def _require_job(request: CodePipelineRequest, quote: str = "") -> tuple[Execution, Run]:
    """Checks the caller's permission, and finds the job in the request parameter `jobId`. Raises AwsError.

    Returns the pipeline execution and the run of the action that the job belongs to.
    """
    await request.authorize("*")
    job = request.parameters["jobId"]
    job_run = artifact_store.find_job(await client.read_history(request.process), job)
    if job_run is None:
        raise AwsError("JobNotFoundException", f"Job with id {quote}{job}{quote} does not exist")
    return job_run


async def _report(request: CodePipelineRequest, execution: Execution, run: Run, status: str, **fields: Any) -> None:
    names = {
        "pipeline": execution.pipeline_id,
        "execution": execution.id,
        "run": run.id,
        "job": request.parameters["jobId"],
    }
    await request.send(ActionReported(status=status, **names, **fields))
    if status != model.IN_PROGRESS:
        await artifact_store.clean_up(request.process)


async def _acknowledge(request: CodePipelineRequest) -> Result:
    execution, run = await _require_job(request)
    job = request.parameters["jobId"]
    nonce = request.parameters["nonce"]
    if not hmac.compare_digest(
        nonce.encode(), (await _create_nonce(request.process, job, nonce[:_SALT_CHARS])).encode()
    ):
        raise AwsError("InvalidNonceException", f"Invalid nonce for job id {job}")
    await _report(request, execution, run, model.IN_PROGRESS, nonce=nonce)
    return {"status": model.IN_PROGRESS}


async def _get_details(request: CodePipelineRequest) -> Result:
    data = await build_job_data(request.process, *await _require_job(request), request.region)
    await request.record()  # the response has credentials
    return {"jobDetails": {"id": request.parameters["jobId"], "data": data, "accountId": account.ACCOUNT}}


async def _succeed(request: CodePipelineRequest) -> Result:
    check_exclusive(request.parameters, "outputVariables", "continuationToken")
    (execution, run) = await _require_job(request, "'")
    parameters = request.parameters
    variables = parameters.get("outputVariables", {})
    details = parameters.get("executionDetails", {})
    sizes = {name: len(f"{name}{value}".encode()) for name, value in variables.items()}
    if sum(sizes.values()) > VARIABLES_BYTES_MAX:
        listing = ", ".join(f"{name}: {size}" for name, size in sizes.items())[:2000]
        raise AwsError(
            "OutputVariablesSizeExceededException",
            f"The total size of all output variables for this action exceeds the limit of {VARIABLES_BYTES_MAX} bytes. "
            f"Output variables (in bytes): [{listing}]",
        )
    revision = parameters.get("currentRevision", {})
    # As at AWS, a missing output fails only the action that reads it.
    outputs = {
        artifact.name: Artifact(
            format="zip",
            digest=artifact_store.read_uploaded_digest(request.process, run, artifact.name),
            execution=execution.id,
            revision=revision.get("revision", ""),
            summary=revision.get("revisionSummary", ""),
        )
        for artifact in execution.get_action(run).output_artifacts
    }
    await _report(
        request,
        execution,
        run,
        model.SUCCEEDED,
        summary=details.get("summary", ""),
        external_id=details.get("externalExecutionId", ""),
        percent=details.get("percentComplete", 0),
        variables=variables,
        artifacts=outputs,
        continuation_token=parameters.get("continuationToken", ""),
    )
    return {}


async def _fail(request: CodePipelineRequest) -> Result:
    (execution, run) = await _require_job(request, "'")
    details = request.parameters["failureDetails"]
    fields = {"summary": details["message"], "external_id": details.get("externalExecutionId", "")}
    await _report(request, execution, run, model.FAILED, error_code=details["type"], **fields)
    return {}


async def _poll_third_party(request: CodePipelineRequest) -> Result:
    await request.authorize("*")
    type_id = request.parameters["actionTypeId"]
    parts = (
        f"ActionType.{member.title()}='{type_id[member]}'" for member in ("category", "owner", "provider", "version")
    )
    raise AwsError("AccessDeniedException", f"Not whitelisted for accessing {' '.join(parts)}")


async def _reject_third_party_job(request: CodePipelineRequest) -> Result:
    await request.authorize("*")
    raise AwsError("JobNotFoundException", f"Job with id '{request.parameters['jobId']}' does not exist.")


OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    "AcknowledgeJob": Operation(_acknowledge, Access.WRITE),
    "AcknowledgeThirdPartyJob": Operation(_reject_third_party_job, Access.WRITE),
    "GetJobDetails": Operation(_get_details, Access.READ),
    "GetThirdPartyJobDetails": Operation(_reject_third_party_job, Access.READ),
    "PollForJobs": Operation(_poll, Access.READ),
    "PollForThirdPartyJobs": Operation(_poll_third_party, Access.READ),
    "PutJobFailureResult": Operation(_fail, Access.WRITE),
    "PutJobSuccessResult": Operation(_succeed, Access.WRITE),
    "PutThirdPartyJobFailureResult": Operation(_reject_third_party_job, Access.WRITE),
    "PutThirdPartyJobSuccessResult": Operation(_reject_third_party_job, Access.WRITE),
}
