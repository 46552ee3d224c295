"""Lambda's API in the gateway: Invoke, GetFunction, GetFunctionConfiguration and ListFunctions.

An Invoke call of type `RequestResponse` calls the function immediately. `Event` stores the call in a topic, and the
process that runs all functions executes it later (`invoke.py`). `DryRun` only checks the parameters. Source: AWS Lambda
API Reference, Invoke.
"""

from __future__ import annotations

import base64
import binascii
import json
import math
import sys
from collections.abc import Mapping
from typing import Any

from sixfold import clock as clocks
from sixfold.aws_lambda import invoke
from sixfold.aws_lambda.execution_environment import ARN_PREFIX, VERSION, format_arn
from sixfold.aws_lambda.handler import MEMORY_MB, LambdaFunction
from sixfold.bus.base import Cleanup, TopicSpec
from sixfold.functions import AnyFunction
from sixfold.gateway.aws import rest
from sixfold.gateway.aws.account import ACCOUNT
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.gateway.routes import BODY_BYTES_MAX as ROUTE_BODY_BYTES_MAX
from sixfold.gateway.routes import Gateway, Route
from sixfold.publisher import Publisher
from sixfold_events.types.aws_lambda import FunctionInvocationRequested

# Errors of Lambda's API in AWS's wording. Their status and structure are in the service's model.

INVALID = "InvalidParameterValueException"


def function_not_found_error(name: str) -> AwsError:
    """The error for an unknown function."""
    return AwsError("ResourceNotFoundException", f"Function not found: {format_arn(name)}")


def invalid_parameter_error(message: str) -> AwsError:
    """The error for an invalid parameter."""
    return AwsError(INVALID, message)


# Topics of Lambda's API.

ASYNC_BYTES_MAX = 1024 * 1024
"""Maximum payload of an asynchronous invocation, which is also AWS's limit."""

INVOCATIONS = TopicSpec(name="lambda.invocations", record_bytes_max=ASYNC_BYTES_MAX + 64 * 1024)
"""Allows the largest payload with a client context (up to 3,583 bytes) and our headers."""

MAPPINGS = TopicSpec(name="lambda.mappings", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
"""One partition, so that all readers see the changes in the same order."""

topics = (INVOCATIONS, MAPPINGS)


SYNC_BYTES_MAX = 6 * 1024 * 1024
"""Lambda's limit for a synchronous call."""
CLIENT_CONTEXT_CHARS_MAX = 3583
RUNNING_MAX = 64
"""Maximum number of concurrent calls. Further ones are rejected, as by Lambda when its concurrency is exhausted."""


def invoke_routes(gateway: Gateway, functions: Mapping[str, AnyFunction]) -> list[Route]:
    """Creates the HTTP route for AWS Lambda's Invoke operation. `functions` maps names to the functions to invoke."""
    handlers = {"Invoke": _Invoker(gateway, functions).handle}
    return rest.routes(
        "lambda", handlers, body_bytes_max=ROUTE_BODY_BYTES_MAX, invalid_code=INVALID, arn_prefix=ARN_PREFIX
    )


def get_function(name: str, functions: Mapping[str, AnyFunction], qualifier: str = "") -> AnyFunction:
    """Returns the function for a name or a partial ARN. Raises AwsError (ResourceNotFoundException)."""
    function_name, _, version = name.removeprefix(f"{ACCOUNT}:").removeprefix("function:").partition(":")
    if function_name not in functions or (qualifier or version or VERSION) != VERSION:
        raise function_not_found_error(name)
    return functions[function_name]


class _Invoker:
    def __init__(self, gateway: Gateway, functions: Mapping[str, AnyFunction]) -> None:
        self._process = gateway.process
        self._functions = functions
        self._running = 0
        self._publisher = Publisher(self._process.require_bus(), source="/lambda", clock=self._process.clock)

    async def handle(self, call: Call) -> Mapping[str, Any]:
        """Executes one Invoke call. Raises AwsError."""
        parameters = call.parameters
        function = get_function(parameters["FunctionName"], self._functions, parameters.get("Qualifier", ""))
        kind, payload = parameters.get("InvocationType", "RequestResponse"), parameters.get("Payload", b"")
        limit = ASYNC_BYTES_MAX if kind == "Event" else SYNC_BYTES_MAX
        if len(payload) > limit:
            raise AwsError("RequestTooLargeException", f"The payload has {len(payload)} bytes, the limit is {limit}")
        client_context = _decode_client_context(parameters.get("ClientContext", ""))
        try:
            invoke.check(function, payload, self._process, call.request_id)
        except invoke.PayloadError as error:
            raise AwsError("InvalidRequestContentException", str(error)) from error
        except invoke.NotInvocableError as error:
            raise invalid_parameter_error(str(error)) from error
        response: dict[str, Any] = {"ExecutedVersion": VERSION}
        if kind == "DryRun":
            return response | {"StatusCode": 204}
        if kind == "Event":
            await self._publisher.publish(
                FunctionInvocationRequested(
                    request_id=call.request_id,
                    function=function.name,
                    payload=payload.decode() or "{}",
                    client_context="" if client_context is None else json.dumps(client_context),
                    invoked_at_ms=clocks.now_ms(self._process.clock),
                )
            )
            return response | {"StatusCode": 202}
        outcome = await self._call(function, payload, call.request_id, client_context)
        if outcome.error:
            response["FunctionError"] = outcome.error
        if parameters.get("LogType") == "Tail":
            response["LogResult"] = base64.b64encode(outcome.log).decode()
        return response | {"Payload": outcome.body}

    async def _call(self, function: AnyFunction, payload: bytes, request_id: str, context: Any) -> invoke.Outcome:
        if self._running >= RUNNING_MAX:
            raise AwsError("TooManyRequestsException", f"Rate Exceeded: {RUNNING_MAX} calls are already running")
        self._running += 1
        try:
            return await invoke.call(
                function, payload, process=self._process, request_id=request_id, client_context=context
            )
        finally:
            self._running -= 1


def _decode_client_context(encoded: str) -> Any:
    if not encoded:
        return None
    try:
        if len(encoded) > CLIENT_CONTEXT_CHARS_MAX:
            raise ValueError("longer than 3,583 characters")
        return json.loads(base64.b64decode(encoded, validate=True))
    except (ValueError, binascii.Error, RecursionError) as error:
        raise AwsError(
            "InvalidRequestContentException", f"X-Amz-Client-Context: expected base64 of a JSON object: {error}"
        ) from error


# Read access to functions: GetFunction, GetFunctionConfiguration, ListFunctions.
# Members without a meaning here, such as the role and the code size, are omitted. Source: AWS Lambda API Reference.

BODY_BYTES_MAX = 1024
"""Maximum size of a request body. These calls have none."""
LIST_MAX = 50
"""Lambda returns at most this number of functions per page."""


def build_configuration_routes(functions: Mapping[str, AnyFunction]) -> list[Route]:
    """Creates the routes of GetFunction, GetFunctionConfiguration and ListFunctions, for `functions` by name."""

    async def get_configuration(call: Call) -> Mapping[str, Any]:
        return to_configuration(
            get_function(call.parameters["FunctionName"], functions, call.parameters.get("Qualifier", ""))
        )

    async def get(call: Call) -> Mapping[str, Any]:
        return {"Configuration": await get_configuration(call)}

    async def list_functions(call: Call) -> Mapping[str, Any]:
        remaining = sorted(name for name in functions if name > call.parameters.get("Marker", ""))
        page = remaining[: min(call.parameters.get("MaxItems", LIST_MAX), LIST_MAX)]
        response: dict[str, Any] = {"Functions": [to_configuration(functions[name]) for name in page]}
        return response | ({"NextMarker": page[-1]} if len(remaining) > len(page) else {})

    handlers = {"GetFunction": get, "GetFunctionConfiguration": get_configuration, "ListFunctions": list_functions}
    return rest.routes("lambda", handlers, body_bytes_max=BODY_BYTES_MAX, invalid_code=INVALID, arn_prefix=ARN_PREFIX)


def to_configuration(function: AnyFunction) -> dict[str, Any]:
    """Converts a function to Lambda's `FunctionConfiguration`."""
    code = function.code if isinstance(function, LambdaFunction) else function.handler
    return {
        "FunctionName": function.name,
        "FunctionArn": format_arn(function.name),
        "Version": VERSION,
        "Description": function.summary,
        "Runtime": f"python{sys.version_info.major}.{sys.version_info.minor}",
        "Handler": f"{function.module}.{getattr(code, '__name__', type(code).__name__)}",
        "Timeout": math.ceil(function.timeout_s),
        "MemorySize": function.memory_mb if isinstance(function, LambdaFunction) else MEMORY_MB,
        "State": "Active",
        "LastUpdateStatus": "Successful",
    }
