"""Operations of Lambda's API: Invoke, GetFunction, GetFunctionConfiguration and ListFunctions.

An Invoke call of type `RequestResponse` calls the function immediately. `Event` stores the call in a topic, and the
process that runs all functions executes it later (`asynchronous.py`). `DryRun` only checks the parameters. Source: AWS Lambda
API Reference, Invoke.
"""

from __future__ import annotations

import base64
import binascii
import json
import math
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from sixfold.aws_lambda import invoke
from sixfold.aws_lambda.execution_environment import VERSION
from sixfold.aws_lambda.handler import MEMORY_MB, LambdaFunction
from sixfold.declaration.functions import AnyFunction
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.routes import Gateway, InvocationTarget
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_functions.aws_lambda.reference import Reference, invalid_parameter_error
from sixfold_functions.aws_lambda.request import (
    FunctionResource,
    Request,
    Result,
    authorize_function,
    get_reference,
    select_page,
)
from sixfold_functions.aws_lambda.topics import ASYNC_BYTES_MAX

SYNC_BYTES_MAX = 6 * 1024 * 1024
"""Lambda's limit for a synchronous call."""
CLIENT_CONTEXT_CHARS_MAX = 3583
RUNNING_MAX = 64
"""Maximum number of concurrent calls. Further ones are rejected, as by Lambda when its concurrency is exhausted."""
RUNTIME = f"python{sys.version_info.major}.{sys.version_info.minor}"
"""Lambda's name for the interpreter that runs all functions."""
INVOKE_ACTION = "lambda:InvokeFunction"
_QUALIFIERS = ("", VERSION)
"""Those of a function that the gateway has imported."""


async def invoke_function(request: Request) -> Result:
    """Implements Invoke."""
    reference = get_reference(request)
    function = await authorize_function(request, reference, action=INVOKE_ACTION)
    kind = request.parameters.get("InvocationType", "RequestResponse")
    process = request.process
    try:
        invocation = FunctionInvocationRequested(
            request_id=request.call.request_id,
            function=function.name,
            qualifier=reference.qualifier,
            is_hosted=function.is_hosted,
            payload=_decode_payload(request.parameters.get("Payload", b""), kind),
            client_context=_decode_client_context(request.parameters.get("ClientContext", "")),
            invoked_at_ms=clocks.now_ms(process.clock),
        )
        if kind == "RequestResponse":
            return await _call(request, function, invocation)
        await function.check(invocation)
    except invoke.PayloadError as error:
        raise AwsError("InvalidRequestContentException", str(error)) from error
    except invoke.NotInvocableError as error:
        raise invalid_parameter_error(str(error)) from error
    if kind == "DryRun":
        return {"StatusCode": 204}
    await Publisher(process.require_bus(), source="/lambda", clock=process.clock).publish(invocation)
    return {"StatusCode": 202}


class _RunningCalls:
    """Counts the synchronous calls of one gateway."""

    def __init__(self, _process: Process) -> None:
        self.count = 0


async def _call(request: Request, function: FunctionResource, invocation: FunctionInvocationRequested) -> Result:
    running = await request.process.resources.get(_RunningCalls)
    if running.count >= RUNNING_MAX:
        raise AwsError("TooManyRequestsException", f"Rate Exceeded: {RUNNING_MAX} calls are already running")
    running.count += 1
    try:
        outcome = await function.invoke(invocation)
    finally:
        running.count -= 1
    has_log = request.parameters.get("LogType") == "Tail"
    return {
        "ExecutedVersion": outcome.version,
        "FunctionError": outcome.error or None,
        "LogResult": base64.b64encode(outcome.log).decode() if has_log else None,
        "Payload": outcome.body,
    }


def _decode_payload(payload: bytes, kind: str) -> str:
    limit = ASYNC_BYTES_MAX if kind == "Event" else SYNC_BYTES_MAX
    if len(payload) > limit:
        raise AwsError("RequestTooLargeException", f"The payload has {len(payload)} bytes, the limit is {limit}")
    invoke.parse_json(payload)
    return payload.decode() if payload.strip() else "{}"


def _decode_client_context(encoded: str) -> str:
    if not encoded:
        return ""
    try:
        if len(encoded) > CLIENT_CONTEXT_CHARS_MAX:
            raise ValueError("longer than 3,583 characters")
        return json.dumps(json.loads(base64.b64decode(encoded, validate=True)))
    except (ValueError, binascii.Error, RecursionError) as error:
        raise AwsError(
            "InvalidRequestContentException", f"X-Amz-Client-Context: expected base64 of a JSON object: {error}"
        ) from error


async def get_function(request: Request) -> Result:
    """Implements GetFunction."""
    reference = get_reference(request)
    function = await authorize_function(request, reference)
    configuration = await function.describe(reference.qualifier)
    return {"Configuration": configuration, **await function.describe_details(reference.qualifier)}


async def get_function_configuration(request: Request) -> Result:
    """Implements GetFunctionConfiguration."""
    reference = get_reference(request)
    function = await authorize_function(request, reference)
    return await function.describe(reference.qualifier)


async def list_functions(request: Request) -> Result:
    """Implements ListFunctions."""
    await request.authorize("*")
    has_versions = "FunctionVersion" in request.parameters
    versions = {
        format_version_key(function.name, qualifier): (function, qualifier)
        for function in request.list_functions()
        for qualifier in (function.list_versions() if has_versions else ("",))
    }
    page, marker = select_page(request, versions)
    return {"Functions": [await function.describe(qualifier) for function, qualifier in page], "NextMarker": marker}


def format_version_key(name: str, qualifier: str) -> str:
    """Returns a key that sorts by name, and then has `$LATEST` before the numbered versions."""
    return f"{name}!{qualifier.replace(VERSION, ''):0>10}"


async def find_target(gateway: Gateway, reference: Reference) -> InvocationTarget | None:
    """Returns the function that Invoke would call, for another service's API; None if the name is unknown."""
    for look_up in gateway.target_lookups:
        if target := await look_up(reference.name, reference.qualifier):
            return target
    function = gateway.functions.get(reference.name)
    if function is None:
        return None
    return InvocationTarget(
        is_hosted=False,
        is_handler=isinstance(function, LambdaFunction),
        has_qualifier=reference.qualifier in _QUALIFIERS,
        tags={},
    )


class GatewayFunction:
    """The `FunctionResource` of a function that the gateway has imported. Its only version is `$LATEST`."""

    is_hosted = False

    def __init__(self, request: Request, function: AnyFunction) -> None:
        self._request = request
        self._function = function
        self.name = function.name
        self.tags: Mapping[str, str] = {}
        self.is_handler = isinstance(function, LambdaFunction)

    def list_versions(self) -> Sequence[str]:
        return (VERSION,)

    def has_qualifier(self, qualifier: str) -> bool:
        return qualifier in _QUALIFIERS

    async def describe(self, qualifier: str) -> dict[str, Any]:
        """Omits the members without a meaning here, such as the role and the size of the code."""
        function = self._function
        code = function.code if isinstance(function, LambdaFunction) else function.handler
        return {
            "FunctionName": function.name,
            "FunctionArn": Reference(function.name, qualifier).format_arn(self._request.call.region),
            "Version": VERSION,
            "Description": function.summary,
            "Runtime": RUNTIME,
            "Handler": f"{function.module}.{getattr(code, '__name__', type(code).__name__)}",
            "Timeout": math.ceil(function.timeout_s),
            "MemorySize": function.memory_mb if isinstance(function, LambdaFunction) else MEMORY_MB,
            "State": "Active",
            "LastUpdateStatus": "Successful",
        }

    async def describe_details(self, qualifier: str) -> Result:
        return {}

    async def check(self, invocation: FunctionInvocationRequested) -> None:
        invoke.check(self._function, invocation.payload.encode(), self._request.process, invocation.request_id)

    async def invoke(self, invocation: FunctionInvocationRequested) -> invoke.Outcome:
        return await invoke.call(
            self._function,
            invocation.payload.encode(),
            process=self._request.process,
            request_id=invocation.request_id,
            client_context=json.loads(invocation.client_context or "null"),
        )
