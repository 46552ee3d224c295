"""Serves AWS APIs that have REST paths and JSON bodies, such as Lambda's, with one HTTP route per operation.

botocore's model of the API says where each field of a request or a response is: in the path, the query, a header, the
status, the JSON body, or as the whole body. Fields outside of the body can be text, numbers or booleans, and in
the query also lists of them. That is sufficient for Lambda.

Source: Smithy's restJson1 protocol.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import structlog
from starlette.requests import Request
from starlette.responses import Response

from sixfold import errors
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call, Handler
from sixfold.gateway.permissions import Declaration, NoPermission
from sixfold.gateway.routes import BODY_BYTES_MAX, POLICY_KINDS, Endpoint, Route, is_tls
from sixfold_functions.shared.aws import models, parser, serializer

if TYPE_CHECKING:
    from botocore.model import OperationModel, ServiceModel

JSON = "application/json"
INVALID = "ValidationException"
_ANY_OPERATION = "/{year:int}-{month:int}-{day:int}/{path:path}"
"""All paths start with the date of the API's version."""


class Binding(NamedTuple):
    """How an operation is called by HTTP."""

    method: str
    path: str


def routes(
    name: str,
    bindings: Mapping[str, Binding],
    handlers: Mapping[str, Handler],
    declarations: Mapping[str, Declaration] | None = None,
    body_bytes_max: Mapping[str, int] | None = None,
) -> list[Route]:
    """Creates the HTTP routes for the operations of the AWS REST service `name`. Handlers validate their parameters.

    Without `declarations`, the permissions by operation, only the operator may call them. `body_bytes_max` has the
    operations whose limit is not the default. The service's model is loaded at the first call.
    """
    allow = ("operator",) if declarations is None else ("operator", *POLICY_KINDS)
    operation_routes = []
    for operation_name, handler in handlers.items():
        binding = bindings[operation_name]
        # Older clients end some paths with a slash, which AWS also accepts.
        for path in (binding.path, f"{binding.path}/"):
            route = Route(
                path=path,
                endpoint=_build_endpoint(name, operation_name, handler),
                methods=(binding.method,),
                allow=allow,
                permission=None if declarations is None else declarations[operation_name],
                body_bytes_max=(body_bytes_max or {}).get(operation_name, BODY_BYTES_MAX),
            )
            operation_routes.append(route)

    async def reject(_request: Request) -> Response:
        message = f"Sixfold does not support this operation; it supports {', '.join(sorted(handlers))}"
        error = AwsError("UnknownOperationException", message)
        return _build_error_response(error, models.load_model(name), str(uuid.uuid4()))

    methods = ("GET", "POST", "PUT", "DELETE")
    permission = NoPermission("the response is always an error")
    return [
        *operation_routes,
        Route(path=_ANY_OPERATION, endpoint=reject, methods=methods, allow=allow, permission=permission),
    ]


def _build_endpoint(service_name: str, operation_name: str, handler: Handler) -> Endpoint:
    async def handle(request: Request) -> Response:
        model = models.load_model(service_name)
        operation = model.operation_model(operation_name)
        request_id = str(uuid.uuid4())
        try:
            models.check_scope(model, request.scope.get("aws_service", ""))
            parameters = _parse_parameters(operation, request, await request.body())
            result = await handler(_build_call(operation, request, request_id, parameters))
        except AwsError as aws_error:
            return _build_error_response(aws_error, model, request_id)
        except errors.SixfoldError as error:
            structlog.get_logger().error(
                "AWS call failed with a server error",
                action="aws.unavailable",
                operation=operation.name,
                reason=str(error),
            )
            return _build_error_response(AwsError("ServiceException", str(error), status=503), model, request_id)
        return _build_response(operation, result, request_id)

    return handle


def _build_call(operation: OperationModel, request: Request, request_id: str, parameters: Mapping[str, Any]) -> Call:
    return Call(
        request_id,
        operation.service_model.service_name,
        operation.name,
        parameters,
        request.scope.get("principal"),
        "" if request.client is None else request.client.host,
        request.headers.get("user-agent", "")[:256],
        request.scope.get("aws_region", ""),
        is_tls(request.scope),
        request.headers.get("amz-sdk-invocation-id", ""),
    )


def _parse_parameters(operation: OperationModel, request: Request, body: bytes) -> dict[str, Any]:
    """Collects the parameters of `operation` from the request's path, query, headers and body. Raises AwsError."""
    shape = operation.input_shape
    if shape is None:
        return {}
    locations: dict[str, Mapping[str, str]] = {
        "uri": request.path_params,
        "querystring": request.query_params,
        "header": request.headers,
    }
    payload = shape.serialization.get("payload")
    parameters = {} if payload else parser.parse_json(shape, body)
    for name, member in shape.members.items():
        location = member.serialization.get("location")
        if location is not None:
            parameters.pop(name, None)
            key = member.serialization["name"]
            if member.type_name == "list":
                texts = request.query_params.getlist(key)
                parameters[name] = [parser.parse_text(member.member, text, code=INVALID) for text in texts]
            elif (text := locations[location].get(key)) is not None:
                parameters[name] = parser.parse_text(member, text, code=INVALID)
    if payload and body:
        member = shape.members[payload]
        parameters[payload] = parser.parse_json(member, body) if member.type_name == "structure" else body
    return parameters


def _build_response(operation: OperationModel, result: Mapping[str, Any], request_id: str) -> Response:
    shape = operation.output_shape
    status = operation.http.get("responseCode", 200)
    headers = {"x-amzn-RequestId": request_id}
    if shape is None:
        return Response(status_code=status, headers=headers)
    body_members = {}
    for name, value in result.items():
        serialization = shape.members[name].serialization
        location = serialization.get("location")
        if location == "statusCode":
            status = value
        elif location == "header":
            headers[serialization["name"]] = value
        else:
            body_members[name] = value
    payload = shape.serialization.get("payload")
    if status == 204:
        return Response(status_code=status, headers=headers)
    body = body_members.get(payload, b"") if payload else serializer.serialize_json(shape, body_members)
    return Response(body, status, headers, JSON if body else None)


def _build_error_response(error: AwsError, model: ServiceModel, request_id: str) -> Response:
    status = models.get_status(error, model)
    headers = {"x-amzn-ErrorType": error.code, "x-amzn-RequestId": request_id}
    return Response(serializer.serialize_rest_error(error, model, status), status, headers, JSON)
