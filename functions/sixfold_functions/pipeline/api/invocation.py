"""Invokes a pipeline's Lambda actions and LambdaInvoke rules, for the function `pipeline.invoke`.

It calls Lambda's API in the gateway synchronously. So the job's credentials are never written to a topic, and an error
of the Lambda function fails the action or rule at once. Source of the payload's format: AWS CodePipeline User Guide,
"AWS Lambda invoke action reference".
"""

from __future__ import annotations

import asyncio

import msgspec

from sixfold import errors
from sixfold.catalog import load_catalog
from sixfold.files import system_file
from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold_functions.aws_lambda.reference import Reference, parse_configured
from sixfold_functions.pipeline import client, model, permission
from sixfold_functions.pipeline.model import Work
from sixfold_functions.shared.policy import condition_keys

INVOCATION_S_MAX = 930.0
"""A little more than Lambda's longest time limit."""
_MEMBERS = ("actionConfiguration", "inputArtifacts", "outputArtifacts", "artifactCredentials", "continuationToken")


class InvocationError(errors.SixfoldError):
    """The Lambda function that a pipeline invokes does not exist, or has failed."""


async def invoke(process: Process, work: Work, job: str) -> None:
    """Calls the Lambda function of `work`, unless its job has ended. Raises InvocationError or DeniedError."""
    from sixfold_functions.pipeline.api import jobs  # imported here to save memory in an idle system

    function_name = work.action.configuration.get("FunctionName", "")
    reference = parse_configured(function_name)
    if reference is None:
        raise InvocationError(
            f"FunctionName is {function_name[:200]!r}; expected the name of a function, with or without `:ALIAS`, or "
            f"its ARN in the account {account.ACCOUNT}"
        )
    await _authorize(process, work, reference)
    execution = (await client.read_history(process)).find_execution(work.pipeline_id, work.execution)
    run = execution.run(work.run) if execution else None
    if execution is None or run is None:  # the state may be published after the request
        raise errors.TemporaryError(f"the state of execution {work.execution} does not have this run")
    if run.status != model.IN_PROGRESS or run.job is None or run.job.id != job:
        return
    data = await jobs.build_job_data(process, execution, run, account.REGION)
    event = {
        "id": job,
        "accountId": account.ACCOUNT,
        "data": {member: data[member] for member in _MEMBERS if member in data},
    }
    await _call(process, reference, msgspec.json.encode({"CodePipeline.job": event}))


async def _authorize(process: Process, work: Work, reference: Reference) -> None:
    """Applies the rules of Lambda's API to the pipeline's role, because `_call` signs as the operator."""
    from sixfold_functions.serverless import client as serverless

    if work.by_operator and not work.role_arn:
        return
    tag_keys = condition_keys.from_resource_tags(await serverless.read_tags(process, reference.name))
    await permission.require(process, work, "lambda:InvokeFunction", reference.format_arn(), tag_keys)
    services = await asyncio.to_thread(load_catalog)
    if reference.name in services.functions:
        raise permission.DeniedError(f"{reference.name} belongs to a service; only the operator may invoke it")


async def _call(process: Process, reference: Reference, payload: bytes) -> None:
    """Invokes a Lambda function with the operator's credential. Raises InvocationError or TemporaryError."""
    import httpx

    from sixfold.network.gateway_client import OperatorSignature, open_client

    if (url := system_file.read_gateway_url(process.data_dir)) is None:
        raise errors.TemporaryError("the gateway has not been started; check `sixfold status`")
    name = reference.name
    query = {"Qualifier": reference.qualifier} if reference.qualifier else None
    signature = OperatorSignature(process.data_dir, process.clock, service="lambda")
    try:
        async with open_client(process.data_dir, url, signature, timeout_s=INVOCATION_S_MAX) as http:
            response = await http.post(f"/2015-03-31/functions/{name}/invocations", params=query, content=payload)
    except httpx.ReadTimeout:
        raise InvocationError(f"the function {name} did not return within {INVOCATION_S_MAX:g} s") from None
    except httpx.HTTPError as error:
        raise errors.TemporaryError(f"the gateway does not respond ({error}); check `sixfold status`") from error
    if response.status_code == 429 or response.status_code >= 500:
        raise errors.TemporaryError(f"the gateway cannot call the function {name}: {response.text[:500]}")
    if response.status_code != 200:
        raise InvocationError(f"the function {name} cannot be called: {response.text[:500]}")
    if "x-amz-function-error" in response.headers:
        failure = response.json()
        raise InvocationError(f"the function {name} failed: {failure['errorType']}: {failure['errorMessage'][:1000]}")
