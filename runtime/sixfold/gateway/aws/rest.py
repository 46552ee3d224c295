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
from sixfold.gateway.aws.service import AwsError, Call, Handler, Service
from sixfold.gateway.routes import Endpoint, Route

JSON = "application/json"


def routes(service: Service, *, body_bytes_max: int, invalid: str, own: str = "") -> list[Route]:
    """Creates one HTTP route for each operation of an AWS REST service. Only operators may call them.

    The argument `invalid` is the error code for request parameters that violate botocore's model of the service. The
    argument `own` is the prefix of this system's ARNs. This prefix is removed from text parameters before they are
    checked and handled, because the model accepts only ARNs with AWS's regions.
    """
    model = models.service(service.name)
    return [
        Route(path=path, endpoint=endpoint, methods=(operation.http["method"],), body_bytes_max=body_bytes_max)
        for operation, handler in ((model.operation_model(name), each) for name, each in service.handlers.items())
        for endpoint in (_endpoint(operation, handler, invalid, own),)
        # Older clients end some paths with a slash, which AWS also accepts.
        for path in (operation.http["requestUri"], f"{operation.http['requestUri']}/")
    ]


def _endpoint(operation: OperationModel, handler: Handler, invalid: str, own: str) -> Endpoint:
    model = operation.service_model

    async def answer(request: Request) -> Response:
        request_id = str(uuid.uuid4())
        try:
            models.check_scope(model, request.scope.get("aws_service", ""))
            parameters = _parameters(operation, request, await request.body(), invalid)
            parameters |= {name: text.removeprefix(own) for name, text in parameters.items() if isinstance(text, str)}
            validation.check(operation.input_shape, parameters, code=invalid)
            result = await handler(_call(operation, request, request_id, parameters))
        except AwsError as fault:
            return _refused(fault, model, request_id)
        except errors.SixfoldError as error:
            structlog.get_logger().error(
                "AWS call failed with a server error",
                action="aws.unavailable",
                operation=operation.name,
                reason=str(error),
            )
            return _refused(AwsError("ServiceException", str(error), status=503), model, request_id)
        return _answered(operation, result, request_id)

    return answer


def _call(operation: OperationModel, request: Request, request_id: str, parameters: Mapping[str, Any]) -> Call:
    return Call(
        request_id,
        operation.service_model.service_name,
        operation.name,
        parameters,
        request.scope.get("principal"),
        "" if request.client is None else request.client.host,
        request.headers.get("user-agent", "")[:256],
        request.scope.get("aws_region", ""),
        endpoint.is_by_tls(request.scope),
    )


def _parameters(operation: OperationModel, request: Request, body: bytes, invalid: str) -> dict[str, Any]:
    """Collects the parameters of `operation` from the request's path, query, headers and body. Raises AwsError."""
    shape = operation.input_shape
    if shape is None:
        return {}
    places: dict[str, Mapping[str, str]] = {
        "uri": request.path_params,
        "querystring": request.query_params,
        "header": request.headers,
    }
    payload = shape.serialization.get("payload")
    found = {} if payload else parser.json(shape, body)
    for name, member in shape.members.items():
        place = member.serialization.get("location")
        if place is not None:
            found.pop(name, None)
            text = places[place].get(member.serialization["name"])
            if text is not None:
                found[name] = parser.text(member, text, code=invalid)
    if payload and body:
        member = shape.members[payload]
        found[payload] = parser.json(member, body) if isinstance(member, StructureShape) else body
    return found


def _answered(operation: OperationModel, result: Mapping[str, Any], request_id: str) -> Response:
    shape = operation.output_shape
    status, headers = operation.http.get("responseCode", 200), {"x-amzn-RequestId": request_id}
    if shape is None:
        return Response(status_code=status, headers=headers)
    inside = {}
    for name, value in result.items():
        serialization = shape.members[name].serialization
        place = serialization.get("location")
        if place == "statusCode":
            status = value
        elif place == "header":
            headers[serialization["name"]] = value
        else:
            inside[name] = value
    payload = shape.serialization.get("payload")
    body = inside.get(payload, b"") if payload else serializer.json(shape, inside)
    return Response(body, status, headers, JSON if body else None)


def _refused(fault: AwsError, model: ServiceModel, request_id: str) -> Response:
    status = service.status_of(fault, model)
    headers = {"x-amzn-ErrorType": fault.code, "x-amzn-RequestId": request_id}
    return Response(serializer.rest_fault(fault, model, status), status, headers, JSON)
