"""Invokes a pipeline's Lambda actions and LambdaInvoke rules, for the function `pipeline.invoke`.

It calls Lambda's API in the gateway synchronously. So the job's credentials are never written to a topic, and an error
of the Lambda function fails the action or rule at once. Source of the payload's format: AWS CodePipeline User Guide,
"AWS Lambda invoke action reference".
"""

from __future__ import annotations

import re

import msgspec

from sixfold import errors
from sixfold.auth import credentials, sigv4
from sixfold.files import system_file
from sixfold.gateway.aws import account
from sixfold.process import Process
from sixfold.tls import trust
from sixfold_functions.pipeline import client, model, permission
from sixfold_functions.pipeline.model import Work

INVOCATION_S_MAX = 930.0
"""A little more than Lambda's longest time limit."""
_NAME = re.compile(r"(?:arn:aws:lambda:[\w-]+:[0-9]{12}:function:)?(\w[\w.-]{0,139})", re.ASCII)
_MEMBERS = ("actionConfiguration", "inputArtifacts", "outputArtifacts", "artifactCredentials", "continuationToken")


class InvocationError(errors.SixfoldError):
    """The Lambda function that a pipeline invokes does not exist, or has failed."""


async def invoke(process: Process, work: Work, job: str) -> None:
    """Calls the Lambda function of `work`, unless its job has ended. Raises InvocationError or DeniedError."""
    from sixfold_functions.pipeline.api import jobs  # imported here to save memory in an idle system

    function_name = work.action.configuration.get("FunctionName", "")
    if (match := _NAME.fullmatch(function_name)) is None:
        raise InvocationError(
            f"FunctionName is {function_name[:200]!r}; expected a name from `sixfold functions list --all`"
        )
    name = match[1]
    arn = f"arn:aws:lambda:{account.REGION}:{account.ACCOUNT}:function:{name}"
    await permission.require(process, work, "lambda:InvokeFunction", arn)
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
    await _call(process, name, msgspec.json.encode({"CodePipeline.job": event}))


async def _call(process: Process, name: str, payload: bytes) -> None:
    """Invokes the Lambda function `name` with the operator's credential. Raises InvocationError or TemporaryError."""
    import httpx

    if (gateway := system_file.read_gateway_url(process.data_dir)) is None:
        raise errors.TemporaryError("the gateway has not been started; check `sixfold status`")
    url = httpx.URL(f"{gateway}/2015-03-31/functions/{name}/invocations")
    secret = credentials.read_token(process.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
    signable_request = sigv4.Request("POST", url.path, "", [("host", url.netloc.decode())])
    headers = sigv4.build_auth_headers(
        "bootstrap", secret, signable_request, payload, "lambda", account.REGION, process.clock.now()
    )
    context = trust.create_context(gateway, process.data_dir)
    try:
        async with httpx.AsyncClient(verify=context, timeout=INVOCATION_S_MAX, trust_env=False) as http:
            response = await http.post(url, content=payload, headers=headers)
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
