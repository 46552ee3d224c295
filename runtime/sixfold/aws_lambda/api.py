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
from sixfold.aws_lambda.execution_environment import ARN_PREFIX, VERSION, arn
from sixfold.aws_lambda.handler import MEMORY_MB, LambdaFunction
from sixfold.bus.base import Cleanup, TopicSpec
from sixfold.function import AnyFunction
from sixfold.gateway.aws import rest
from sixfold.gateway.aws.account import ACCOUNT
from sixfold.gateway.aws.service import AwsError, Call, Service
from sixfold.gateway.routes import BODY_BYTES_MAX as ROUTE_BODY_BYTES_MAX
from sixfold.gateway.routes import Gateway, Route
from sixfold.publisher import Publisher
from sixfold_events.types.aws_lambda import FunctionInvocationRequested

# Errors of Lambda's API in AWS's wording. Their status and structure are in the service's model.

INVALID = "InvalidParameterValueException"


def no_function(name: str) -> AwsError:
    """The error for an unknown function."""
    return AwsError("ResourceNotFoundException", f"Function not found: {arn(name)}")


def invalid(message: str) -> AwsError:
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
    service = Service("lambda", {"Invoke": _Invoker(gateway, functions).answer})
    return rest.routes(service, body_bytes_max=ROUTE_BODY_BYTES_MAX, invalid=INVALID, own=ARN_PREFIX)


def named(name: str, functions: Mapping[str, AnyFunction], qualifier: str = "") -> AnyFunction:
    """Returns the function for a name or a partial ARN. Raises AwsError (ResourceNotFoundException)."""
    plain, _, version = name.removeprefix(f"{ACCOUNT}:").removeprefix("function:").partition(":")
    if plain not in functions or (qualifier or version or VERSION) != VERSION:
        raise no_function(name)
    return functions[plain]


class _Invoker:
    def __init__(self, gateway: Gateway, functions: Mapping[str, AnyFunction]) -> None:
        self._process = gateway.process
        self._functions = functions
        self._running = 0
        self._publisher = Publisher(self._process.require_bus(), source="/lambda", clock=self._process.clock)

    async def answer(self, call: Call) -> Mapping[str, Any]:
        """Executes one Invoke call. Raises AwsError."""
        asked = call.parameters
        function = named(asked["FunctionName"], self._functions, asked.get("Qualifier", ""))
        kind, payload = asked.get("InvocationType", "RequestResponse"), asked.get("Payload", b"")
        limit = ASYNC_BYTES_MAX if kind == "Event" else SYNC_BYTES_MAX
        if len(payload) > limit:
            raise AwsError("RequestTooLargeException", f"The payload has {len(payload)} bytes, the limit is {limit}")
        client_context = _client_context(asked.get("ClientContext", ""))
        try:
            invoke.check(function, payload, self._process, call.request_id)
        except invoke.PayloadError as error:
            raise AwsError("InvalidRequestContentException", str(error)) from error
        except invoke.NotInvocableError as error:
            raise invalid(str(error)) from error
        answer: dict[str, Any] = {"ExecutedVersion": VERSION}
        if kind == "DryRun":
            return answer | {"StatusCode": 204}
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
            return answer | {"StatusCode": 202}
        outcome = await self._call(function, payload, call.request_id, client_context)
        if outcome.error:
            answer["FunctionError"] = outcome.error
        if asked.get("LogType") == "Tail":
            answer["LogResult"] = base64.b64encode(outcome.log).decode()
        return answer | {"Payload": outcome.body}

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


def _client_context(given: str) -> Any:
    if not given:
        return None
    try:
        if len(given) > CLIENT_CONTEXT_CHARS_MAX:
            raise ValueError("longer than 3,583 characters")
        return json.loads(base64.b64decode(given, validate=True))
    except (ValueError, binascii.Error, RecursionError) as error:
        raise AwsError(
            "InvalidRequestContentException", f"X-Amz-Client-Context: expected base64 of a JSON object: {error}"
        ) from error


# Read access to functions: GetFunction, GetFunctionConfiguration, ListFunctions.
#
# Members without a meaning here, such as the role and the code size, are omitted. Source: AWS Lambda API Reference.

BODY_BYTES_MAX = 1024
"""Maximum size of a request body. These calls have none."""
LIST_MAX = 50
"""Lambda returns at most this number of functions per page."""


def configuration_routes(functions: Mapping[str, AnyFunction]) -> list[Route]:
    """Creates the routes of GetFunction, GetFunctionConfiguration and ListFunctions, for `functions` by name."""

    async def configuration(call: Call) -> Mapping[str, Any]:
        return shown(named(call.parameters["FunctionName"], functions, call.parameters.get("Qualifier", "")))

    async def get(call: Call) -> Mapping[str, Any]:
        return {"Configuration": await configuration(call)}

    async def several(call: Call) -> Mapping[str, Any]:
        left = sorted(name for name in functions if name > call.parameters.get("Marker", ""))
        page = left[: min(call.parameters.get("MaxItems", LIST_MAX), LIST_MAX)]
        answer: dict[str, Any] = {"Functions": [shown(functions[name]) for name in page]}
        return answer | ({"NextMarker": page[-1]} if len(left) > len(page) else {})

    handlers = {"GetFunction": get, "GetFunctionConfiguration": configuration, "ListFunctions": several}
    service = Service("lambda", handlers)
    return rest.routes(service, body_bytes_max=BODY_BYTES_MAX, invalid=INVALID, own=ARN_PREFIX)


def shown(function: AnyFunction) -> dict[str, Any]:
    """Converts a function to Lambda's `FunctionConfiguration`."""
    code = function.code if isinstance(function, LambdaFunction) else function.handler
    return {
        "FunctionName": function.name,
        "FunctionArn": arn(function.name),
        "Version": VERSION,
        "Description": function.summary,
        "Runtime": f"python{sys.version_info.major}.{sys.version_info.minor}",
        "Handler": f"{function.module}.{getattr(code, '__name__', type(code).__name__)}",
        "Timeout": math.ceil(function.timeout_s),
        "MemorySize": function.memory_mb if isinstance(function, LambdaFunction) else MEMORY_MB,
        "State": "Active",
        "LastUpdateStatus": "Successful",
    }
