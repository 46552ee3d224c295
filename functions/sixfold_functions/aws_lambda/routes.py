"""The operations of Lambda's API without the capability `serverless`: invocations, functions and event source mappings."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.service import Call
from sixfold_functions.aws_lambda import api, members
from sixfold_functions.aws_lambda import event_source_mappings as mappings
from sixfold_functions.aws_lambda.bindings import BINDINGS
from sixfold_functions.aws_lambda.reference import invalid_parameter_error
from sixfold_functions.aws_lambda.request import FunctionResource, Request, Result
from sixfold_functions.shared.aws import models, rest, validation

SERVICE = "lambda"
READS: Mapping[str, Callable[[Request], Awaitable[Result]]] = {
    "Invoke": api.invoke_function,
    "GetFunction": api.get_function,
    "GetFunctionConfiguration": api.get_function_configuration,
    "ListFunctions": api.list_functions,
    "GetEventSourceMapping": mappings.get_event_source_mapping,
    "ListEventSourceMappings": mappings.list_event_source_mappings,
}
"""The operations that change no resource."""
WRITES: Mapping[str, Callable[[Request], Awaitable[Result]]] = {
    "CreateEventSourceMapping": mappings.create_event_source_mapping,
    "UpdateEventSourceMapping": mappings.update_event_source_mapping,
    "DeleteEventSourceMapping": mappings.delete_event_source_mapping,
}
_OPERATIONS = {**READS, **WRITES}


def routes(gateway: Gateway) -> list[Route]:
    """Serves Lambda's API to the operator, unless another capability serves it."""
    handlers = dict.fromkeys(_OPERATIONS, functools.partial(_handle, gateway))
    gateway.rest_apis.setdefault(SERVICE, rest.routes(SERVICE, BINDINGS, handlers))
    return []


async def _handle(gateway: Gateway, call: Call) -> Result:
    operation = models.load_model(SERVICE).operation_model(call.operation)
    members.validate(operation, call.parameters)
    result = await _OPERATIONS[call.operation](_OperatorRequest(gateway, call))
    return validation.filter_output(operation.output_shape, result)


class _OperatorRequest:
    """A `Request` in a system without the capability `serverless`. Its routes admit only the operator."""

    def __init__(self, gateway: Gateway, call: Call) -> None:
        self.process = gateway.process
        self.call = call
        self.parameters = call.parameters
        self._functions = gateway.functions

    async def authorize(self, resource: str, **_: object) -> None:
        """The operator may do everything."""

    async def authorize_tags(self, resource: str) -> dict[str, str]:
        if self.parameters.get("Tags"):
            raise invalid_parameter_error("Tags: not supported without the capability serverless; omit them")
        return {}

    async def record(self, *, resource: str = "") -> None:
        """The audit trail belongs to the services."""

    def find_function(self, name: str) -> FunctionResource | None:
        return api.GatewayFunction(self, self._functions[name]) if name in self._functions else None

    def list_functions(self) -> Iterable[FunctionResource]:
        return [api.GatewayFunction(self, function) for function in self._functions.values()]
