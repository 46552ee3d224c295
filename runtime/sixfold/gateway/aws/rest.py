"""Serves AWS APIs that have REST paths and JSON bodies, such as Lambda's, with one HTTP route per operation.

botocore's model of the API says where each field of a request or a response is: in the path, the query, a header, the
status, the JSON body, or as the whole body. Fields outside of the body can be text, numbers or booleans, which is
sufficient for Lambda.

Source: Smithy's restJson1 protocol.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from typing import Any

import structlog
from botocore.model import OperationModel, ServiceModel, StructureShape
from starlette.requests import Request
from starlette.responses import Response

from sixfold import errors
from sixfold.gateway.aws import endpoint, parser, serializer, service, validation
from sixfold.gateway.aws import service as models
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call, Handler
from sixfold.gateway.routes import Endpoint, Route

JSON = "application/json"


def routes(
    name: str, handlers: Mapping[str, Handler], *, body_bytes_max: int, invalid_code: str, arn_prefix: str = ""
) -> list[Route]:
    """Creates one HTTP route for each operation of the AWS REST service `name`. Only operators may call them.

    The argument `invalid_code` is the error code for request parameters that violate botocore's model of the service.
    The argument `arn_prefix` is the prefix of this system's ARNs. This prefix is removed from text parameters before
    they are checked and handled, because the model accepts only ARNs with AWS's regions.
    """
    model = models.load_model(name)
    return [
        Route(path=path, endpoint=endpoint, methods=(operation.http["method"],), body_bytes_max=body_bytes_max)
        for operation, handler in (
            (model.operation_model(operation_name), handlers[operation_name]) for operation_name in handlers
        )
        for endpoint in (_build_endpoint(operation, handler, invalid_code, arn_prefix),)
        # Older clients end some paths with a slash, which AWS also accepts.
        for path in (operation.http["requestUri"], f"{operation.http['requestUri']}/")
    ]


def _build_endpoint(operation: OperationModel, handler: Handler, invalid_code: str, arn_prefix: str) -> Endpoint:
    model = operation.service_model

    async def handle(request: Request) -> Response:
        request_id = str(uuid.uuid4())
        try:
            models.check_scope(model, request.scope.get("aws_service", ""))
            parameters = _parse_parameters(operation, request, await request.body(), invalid_code)
            parameters |= {
                name: text.removeprefix(arn_prefix) for name, text in parameters.items() if isinstance(text, str)
            }
            validation.check(operation.input_shape, parameters, code=invalid_code)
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
        endpoint.is_tls(request.scope),
    )


def _parse_parameters(operation: OperationModel, request: Request, body: bytes, invalid_code: str) -> dict[str, Any]:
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
            text = locations[location].get(member.serialization["name"])
            if text is not None:
                parameters[name] = parser.parse_text(member, text, code=invalid_code)
    if payload and body:
        member = shape.members[payload]
        parameters[payload] = parser.parse_json(member, body) if isinstance(member, StructureShape) else body
    return parameters


def _build_response(operation: OperationModel, result: Mapping[str, Any], request_id: str) -> Response:
    shape = operation.output_shape
    status, headers = operation.http.get("responseCode", 200), {"x-amzn-RequestId": request_id}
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
    body = body_members.get(payload, b"") if payload else serializer.serialize_json(shape, body_members)
    return Response(body, status, headers, JSON if body else None)


def _build_error_response(error: AwsError, model: ServiceModel, request_id: str) -> Response:
    status = service.get_status(error, model)
    headers = {"x-amzn-ErrorType": error.code, "x-amzn-RequestId": request_id}
    return Response(serializer.serialize_rest_error(error, model, status), status, headers, JSON)
