"""The endpoint for AWS clients: finds and executes the operation, encodes the response.

The checks have AWS's order: signature (in the gateway), operation, syntax of the parameters, limits of the
model. Then the operation itself decides.
"""

from __future__ import annotations

import asyncio
import re
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import structlog
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Scope

from sixfold import errors
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address, Call, Handler, RejectionCallback, Service, UnknownOperation
from sixfold.gateway.aws_protocols import FORM
from sixfold.gateway.problems import HomeOnlyError, Problem
from sixfold.gateway.routes import BODY_BYTES_MAX as ROUTE_BODY_BYTES_MAX
from sixfold.gateway.routes import BODY_TIMEOUT_S, is_tls
from sixfold.network.credentials import Principal
from sixfold_functions.shared.aws import cbor, models, parser, s3, serializer, validation

if TYPE_CHECKING:
    from botocore.model import OperationModel, ServiceModel

# Codecs of AWS's wire formats. Another format needs another codec.
# The JSON protocol has the operation in `X-Amz-Target`, the query protocol in the form (`Action`, `Version`). Sources:
# Smithy's awsJson1_1 and awsQuery protocols.

CBOR_PATH = "/service/{service}/operation/{operation}"
_CBOR_PATH = re.compile(CBOR_PATH.format(service="([^/]+)", operation="([^/]+)"))
_PROTOCOL_HEADER = "smithy-protocol"
_CBOR_PROTOCOL = "rpc-v2-cbor"


class RequestTarget(NamedTuple):
    """Which AWS service and operation a request names, with its parameters still unparsed."""

    address: Address
    operation: str
    content: Any
    """Input for `Codec.parse_parameters`."""


class Codec(Protocol):
    """Parses requests and encodes responses in one of AWS's protocols, such as JSON 1.1 or query. Free of I/O."""

    media_type: str
    """Media type of responses."""
    invalid: str
    """Error code for parameters that violate the model."""
    unsigned: str
    """Error code for calls without a credential."""
    unscoped: str
    """Error code for calls that were signed for another service."""
    unknown: str
    """Error code for unknown operations."""

    def target(self, path: str, headers: Mapping[str, str], body: bytes) -> RequestTarget:
        """Reads which service and operation a request names. Raises AwsError if the request is invalid."""
        ...

    def parse_parameters(self, operation: OperationModel, content: Any) -> dict[str, Any]:
        """Parses the parameters of `operation` from a request's `content`. Raises AwsError if they are invalid."""
        ...

    def serialize_response(self, operation: OperationModel, result: Mapping[str, Any], request_id: str) -> bytes:
        """Encodes the body of a response."""
        ...

    def encode_error(self, error: AwsError, model: ServiceModel | None, status: int, request_id: str) -> bytes:
        """Encodes the body of an error; `model` is None if the service is unknown."""
        ...


class Json11:
    """Parses requests and encodes responses in AWS's JSON 1.1 protocol."""

    media_type = "application/x-amz-json-1.1"
    invalid = "ValidationException"
    unsigned = "MissingAuthenticationTokenException"
    unscoped = "InvalidSignatureException"
    unknown = "UnknownOperationException"

    def target(self, path: str, headers: Mapping[str, str], body: bytes) -> RequestTarget:
        """Reads the service and the operation from the header X-Amz-Target."""
        prefix, _, operation = headers["x-amz-target"].rpartition(".")
        return RequestTarget(Address("json", prefix), operation, body)

    def parse_parameters(self, operation: OperationModel, content: Any) -> dict[str, Any]:
        """Parses the JSON body `content` as the parameters of `operation`. Raises AwsError."""
        return parser.parse_json(operation.input_shape, content)

    def serialize_response(self, operation: OperationModel, result: Mapping[str, Any], request_id: str) -> bytes:
        """Encodes `result` as a JSON body. The body is empty for an operation without output, as at AWS."""
        return b"" if operation.output_shape is None else serializer.serialize_json(operation.output_shape, result)

    def encode_error(self, error: AwsError, model: ServiceModel | None, status: int, request_id: str) -> bytes:
        """Encodes `error` as a JSON body."""
        return serializer.serialize_json_error(error, model)


class RpcV2Cbor(Json11):
    """Parses requests and encodes responses in Smithy's RPC v2 CBOR protocol. It has the error codes of JSON."""

    media_type = "application/cbor"

    def target(self, path: str, headers: Mapping[str, str], body: bytes) -> RequestTarget:
        """Reads the service and the operation from the path."""
        match = _CBOR_PATH.fullmatch(path)
        if match is None:
            raise AwsError(self.unknown, f"Expected the path {CBOR_PATH}", status=404)
        return RequestTarget(Address("cbor", match[1].rpartition(".")[2]), match[2], body)

    def parse_parameters(self, operation: OperationModel, content: Any) -> dict[str, Any]:
        """Parses the CBOR body `content` as the parameters of `operation`. Raises AwsError."""
        return parser.parse_document(operation.input_shape, cbor.decode(content))

    def serialize_response(self, operation: OperationModel, result: Mapping[str, Any], request_id: str) -> bytes:
        """Encodes `result` as a CBOR body."""
        return cbor.encode(result)

    def encode_error(self, error: AwsError, model: ServiceModel | None, status: int, request_id: str) -> bytes:
        """Encodes `error` as a CBOR body."""
        shape = None if model is None else model.shape_for_error_code(error.code)
        return cbor.encode(serializer.describe_error(error, shape) | error.members)


class Query:
    """Parses requests and encodes responses in AWS's query protocol: a URL-encoded form in, XML out.

    Also accepts every request that no other codec recognizes.
    """

    media_type = "text/xml"
    invalid = "ValidationError"
    unsigned = "MissingAuthenticationToken"
    unscoped = "SignatureDoesNotMatch"
    unknown = "InvalidAction"

    def target(self, path: str, headers: Mapping[str, str], body: bytes) -> RequestTarget:
        """Reads the API version and the operation from the form fields `Version` and `Action`."""
        kind = headers.get("content-type", "").partition(";")[0].strip().lower()
        fields = parser.parse_form(body) if kind == FORM else {}
        return RequestTarget(Address("query", fields.get("Version", "")), fields.get("Action", ""), fields)

    def parse_parameters(self, operation: OperationModel, content: Any) -> dict[str, Any]:
        """Converts the form fields `content` to the parameters of `operation`. Raises AwsError."""
        return parser.parse_query(operation.input_shape, content)

    def serialize_response(self, operation: OperationModel, result: Mapping[str, Any], request_id: str) -> bytes:
        """Encodes `result` as an XML body."""
        return serializer.serialize_query(operation, result, request_id)

    def encode_error(self, error: AwsError, model: ServiceModel | None, status: int, request_id: str) -> bytes:
        """Encodes `error` as an XML body."""
        return serializer.serialize_query_error(error, model, status, request_id)


QUERY_CODES: Mapping[str, str] = {
    "ExpiredTokenException": "ExpiredToken",
    "IncompleteSignatureException": "IncompleteSignature",
    "InvalidSignatureException": "SignatureDoesNotMatch",
    "MissingAuthenticationTokenException": "MissingAuthenticationToken",
    "UnrecognizedClientException": "InvalidClientTokenId",
}
"""Error codes of the query protocol for invalid signatures. AWS, "Common Errors" of the STS and KMS API references."""

_CBOR_CODEC = RpcV2Cbor()
_JSON_CODEC = Json11()
_QUERY_CODEC = Query()


def select_codec(headers: Mapping[str, str]) -> Codec:
    """Chooses the protocol of a request by its headers alone."""
    if headers.get(_PROTOCOL_HEADER) == _CBOR_PROTOCOL:
        return _CBOR_CODEC
    return _JSON_CODEC if "x-amz-target" in headers else _QUERY_CODEC


BODY_BYTES_MAX = 256 * 1024
"""Maximum size of a request body. A key policy has up to 32 KiB, a web identity token 20,000 characters, IAM's
policies less; escaping may triple the size."""
NAME_CHARS_MAX = 64
"""Maximum length of an unknown operation's name. AWS's longest names are shorter."""

_CODES = {408: "RequestTimeout", 413: "RequestEntityTooLarge", 431: "RequestEntityTooLarge", 503: "ServiceUnavailable"}
"""Error codes by HTTP status, for requests that were rejected before authentication."""


class AwsRequest(NamedTuple):
    """What is known about an AWS API request before its body is parsed: headers, caller, and signature scope."""

    headers: Mapping[str, str]
    """Headers by lower-case name."""
    principal: Principal | None
    """The signer, if the request is signed."""
    source_ip: str
    region: str
    service: str
    """Service and region in the signature; empty for unsigned requests."""
    is_tls: bool = False
    """Whether the client used TLS, to the gateway or to a trusted proxy."""
    is_presigned: bool = False
    """Whether the signature came in a presigned URL."""
    path: str = "/"


class AwsEndpoint:
    """The endpoint for AWS clients. It passes each call to the handler of its service and operation.

    `alternatives` says what to do instead of calling a service that is not served, by the service's signing name.
    With `forwards`, a call of such a service raises HomeOnlyError.
    """

    def __init__(
        self,
        services: Sequence[Service],
        recorders: Sequence[RejectionCallback],
        alternatives: Mapping[str, str] | None = None,
        *,
        forwards: bool = False,
    ) -> None:
        for aws_service in services:
            if undeclared := sorted(aws_service.handlers.keys() - aws_service.declarations.keys()):
                raise ValueError(
                    f"expected a permission for each operation of {aws_service.name}, found none for "
                    f"{', '.join(undeclared)}; add it to the service's `declarations`"
                )
        self._services = {aws_service.name: aws_service for aws_service in services}
        self._models = models.ServiceModels(
            {address: aws_service.name for aws_service in services for address in aws_service.addresses}
        )
        self._recorders = recorders
        self._alternatives = alternatives or {}
        self._forwards = forwards

    async def handle(self, request: Request) -> Response:
        """Executes the AWS API call in a Starlette request, and returns the HTTP response."""
        client = request.client
        aws_request = AwsRequest(
            request.headers,
            request.scope.get("principal"),
            "" if client is None else client.host,
            request.scope.get("aws_region", ""),
            request.scope.get("aws_service", ""),
            is_tls(request.scope),
            "aws_presigned" in request.scope,
            request.scope["path"],
        )
        allows_large_bodies = (
            aws_request.service in self._services and self._services[aws_request.service].allows_large_bodies
        )
        bytes_max = ROUTE_BODY_BYTES_MAX if allows_large_bodies else BODY_BYTES_MAX
        return await self.dispatch(aws_request, lambda: _read_body(request, bytes_max))

    async def reject_get(self, _request: Request) -> Response:
        """Answers `GET /` with an error in S3's format, because S3 clients send this request to list buckets."""
        names = ", ".join(sorted(name.upper() for name in self._services))
        error_xml = f"<Code>NotImplemented</Code><Message>this endpoint serves {names}, by POST</Message>"
        return Response(f"<Error>{error_xml}</Error>", 501, media_type="text/xml")

    async def dispatch(self, request: AwsRequest, read: Callable[[], Awaitable[bytes]]) -> Response:
        """Executes an AWS API call and returns its encoded result or error.

        `read` returns the body of the request, or raises AwsError.
        """
        request_id = str(uuid.uuid4())
        codec = select_codec(request.headers)
        model: ServiceModel | None = None
        operation = ""
        try:
            try:
                body = await read()
                target = codec.target(request.path, request.headers, body)
                operation = target.operation[:NAME_CHARS_MAX]
                model = self._models.find(target.address)
                if model is not None:
                    models.check_scope(model, request.service, codec.unscoped)
                operation_model, handler, call = self._prepare_call(codec, target, request, request_id)
            except AwsError as aws_error:
                for record in self._recorders:
                    await record(UnknownOperation(request_id, operation, request.principal), aws_error)
                raise
            result = await handler(call)
        except AwsError as aws_error:
            return _encode_error(codec, aws_error, model, request_id)
        except HomeOnlyError:
            raise
        except errors.SixfoldError as error:
            structlog.get_logger().error(
                "AWS call failed with a server error", action="aws.unavailable", operation=operation, reason=str(error)
            )
            return _encode_error(codec, AwsError("ServiceUnavailable", str(error)), model, request_id)
        except Exception as error:
            structlog.get_logger().error(
                "unexpected error in an AWS call", action="aws.failed", operation=operation, exc_info=error
            )
            return _encode_error(
                codec, AwsError("InternalFailure", "The call failed; see the gateway's log"), model, request_id
            )
        return _build_response(200, codec, codec.serialize_response(operation_model, result, request_id), request_id)

    def _prepare_call(
        self, codec: Codec, target: RequestTarget, request: AwsRequest, request_id: str
    ) -> tuple[OperationModel, Handler, Call]:
        """Finds the operation and its handler, and validates the call. Raises AwsError."""
        model = self._models.find(target.address)
        service = None if model is None else self._services[model.service_name]
        operation = self._models.find_operation(target.address, target.operation)
        if request.principal is None and (service is None or target.operation not in service.unsigned_operations):
            raise AwsError(codec.unsigned, "Request is missing Authentication Token")
        if request.is_presigned and (service is None or target.operation not in service.presigned):
            name = target.operation[:NAME_CHARS_MAX]
            raise AwsError("AccessDenied", f"{name} cannot be called by a presigned URL; sign the request's headers")
        if service is None and self._forwards:
            raise HomeOnlyError
        if service is None and request.service in self._alternatives:
            raise AwsError(codec.unknown, self._alternatives[request.service])
        if operation is not None and service is not None and operation.name not in service.handlers:
            raise AwsError(codec.unknown, f"Sixfold does not support {service.name}:{operation.name}")
        if operation is None or service is None:
            name = target.operation[:NAME_CHARS_MAX]
            version = target.address.version[:NAME_CHARS_MAX]
            raise AwsError(codec.unknown, f"Could not find operation {name} for version {version}")
        parameters = codec.parse_parameters(operation, target.content)
        if not service.validates:
            validation.check(operation.input_shape, parameters, code=codec.invalid)
        return (
            operation,
            service.invoke,
            Call(
                request_id,
                service.name,
                operation.name,
                parameters,
                request.principal,
                request.source_ip,
                request.headers.get("user-agent", "")[:256],
                request.region,
                request.is_tls,
                request.headers.get("amz-sdk-invocation-id", ""),
            ),
        )


def to_rejection_response(scope: Scope, problem: Problem) -> Response | None:
    """Returns `problem` as an error response in AWS's format if the request is an AWS call; otherwise None."""
    if scope["method"] != "POST" or not (scope["path"] == "/" or _CBOR_PATH.fullmatch(scope["path"])):
        return s3.to_error_response(scope, problem)
    return _encode_problem(Headers(scope=scope), problem)


def _encode_problem(headers: Mapping[str, str], problem: Problem) -> Response:
    """Encodes `problem` as an AWS error response, in the protocol that the request's `headers` indicate."""
    codec = select_codec(headers)
    code = problem.headers.get("x-amzn-ErrorType") or _CODES.get(problem.status, "InternalFailure")
    if isinstance(codec, Query):
        code = QUERY_CODES.get(code, code)
    return _encode_error(codec, AwsError(code, str(problem), status=problem.status), None, str(uuid.uuid4()))


async def _read_body(request: Request, bytes_max: int) -> bytes:
    signed_body: bytes | None = request.scope.get("read_body")  # the signature's check has read it
    if signed_body is not None and len(signed_body) <= bytes_max:
        return signed_body
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            async for chunk in request.stream():
                body += chunk
                if len(body) > bytes_max:
                    raise AwsError("RequestEntityTooLarge", f"The request is larger than {bytes_max} bytes")
    except (TimeoutError, ClientDisconnect) as error:
        raise AwsError(
            "RequestTimeout", f"The request's body did not come within {BODY_TIMEOUT_S:g} s", status=408
        ) from error
    content = request.scope["read_body"] = bytes(body)  # the call may be forwarded
    return content


def _encode_error(codec: Codec, error: AwsError, model: ServiceModel | None, request_id: str) -> Response:
    status = models.get_status(error, model)
    response = _build_response(status, codec, codec.encode_error(error, model, status, request_id), request_id)
    if model is not None and "awsQueryCompatible" in model.metadata:  # its clients expect the query protocol's codes
        response.headers["x-amzn-query-error"] = f"{error.code};{'Receiver' if status >= 500 else 'Sender'}"
    return response


def _build_response(status: int, codec: Codec, body: bytes, request_id: str) -> Response:
    headers = {"x-amzn-RequestId": request_id, "Cache-Control": "no-store"}
    if isinstance(codec, RpcV2Cbor):
        headers[_PROTOCOL_HEADER] = _CBOR_PROTOCOL
    return Response(body, status_code=status, headers=headers, media_type=codec.media_type)
