"""Interface for capabilities that implement AWS services: `Service`, its operations and `Call`."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from sixfold.auth.credentials import Principal
from sixfold.gateway import permissions
from sixfold.gateway.aws.errors import AwsError

if TYPE_CHECKING:
    from botocore.model import OperationModel, ServiceModel

# Errors for AWS clients: code and message, with the HTTP status from the service's model.

STATUS: Mapping[str, int] = {
    "AccessDenied": 403,
    "IncompleteSignature": 403,
    "InternalFailure": 500,
    "InvalidClientTokenId": 403,
    "MissingAuthenticationToken": 403,
    "RequestEntityTooLarge": 413,
    "ServiceUnavailable": 503,
    "SignatureDoesNotMatch": 403,
}
"""Status of error codes that no service model contains; others are 400. AWS, "Common Errors" of the STS and KMS API
references."""
_UNMARKED_FAULTS = frozenset({"KMSInternalException"})
"""Errors that AWS sends with the status 500, so that clients retry, although their models do not say so. Source: AWS KMS
API Reference."""


def get_status(error: AwsError, model: ServiceModel | None) -> int:
    """The HTTP status of an error."""
    if error.status is not None:
        return error.status
    shape = None if model is None else model.shape_for_error_code(error.code)
    if shape is None:
        return STATUS.get(error.code, 400)
    if error.code in _UNMARKED_FAULTS:
        return 500
    status_code = shape.metadata.get("error", {}).get("httpStatusCode")
    if status_code:
        return int(status_code)
    return 500 if shape.metadata.get("fault") else 400


# Service models of botocore: operations, shapes, limits, errors.
# They are files in the botocore package (Apache-2.0, by AWS), each loaded at first use. No connection is opened.


@functools.cache
def load_model(name: str) -> ServiceModel:
    """Loads botocore's description of the API of the AWS service `name`, such as `kms` or `sts`."""
    from sixfold.gateway.aws import model_files

    return model_files.read_model(name)


def check_scope(model: ServiceModel, signed_for: str, code: str = "InvalidSignatureException") -> None:
    """Raises AwsError if a call was signed for another service.

    `signed_for` is empty for an unsigned call.
    """
    if signed_for not in ("", model.signing_name):
        raise AwsError(
            code,
            f"Credential should be scoped to correct service: '{model.signing_name}'.",
            status=403,
        )


class Address(NamedTuple):
    """The value by which a request names an AWS service, together with the protocol.

    In the JSON protocol, it is the prefix of the header X-Amz-Target. The CBOR protocol has that prefix in the path.
    In the query protocol, it is the API version.
    """

    protocol: str
    version: str


def get_address(model: ServiceModel) -> Address:
    """Returns the protocol and the target prefix or API version that identify an AWS service in requests."""
    protocol = str(model.metadata["protocol"])
    return Address(protocol, str(model.metadata["targetPrefix" if protocol == "json" else "apiVersion"]))


class ServiceModels:
    """Finds the AWS service and the operation that a request to the gateway names."""

    def __init__(self, names: Iterable[str], addresses: Mapping[Address, str] | None = None) -> None:
        """Loads botocore's models of the AWS services listed in `names`.

        `addresses` names further services, whose models are loaded at first use.
        """
        self._names = {**{get_address(load_model(name)): name for name in names}, **(addresses or {})}
        self._operations: dict[tuple[Address, str], OperationModel] = {}
        """Cached operations."""

    def find(self, address: Address) -> ServiceModel | None:
        """Returns the AWS service that a request names by `address` (protocol, and API version or prefix), or None."""
        name = self._names.get(address)
        return None if name is None else load_model(name)

    def find_operation(self, address: Address, name: str) -> OperationModel | None:
        """Returns botocore's model of the operation `name` of the AWS service at `address`; None if it is unknown."""
        operation = self._operations.get((address, name))
        if operation is None:
            model = self.find(address)
            if model is not None and name in model.operation_names:
                operation = self._operations[address, name] = model.operation_model(name)
        return operation


class Call(NamedTuple):
    """One call of an AWS API operation, as its handler gets it: the parsed parameters, and who sent it."""

    request_id: str
    service: str
    """The service's botocore name, for example `kms`."""
    operation: str
    parameters: Mapping[str, Any]
    """Parameters with the names and types of botocore's documentation. They were checked against the model, unless
    the service sets `validates`."""
    principal: Principal | None
    source_ip: str
    user_agent: str
    region: str
    """Region in the signature; empty for unsigned calls."""
    is_tls: bool
    """Whether the client used TLS, to the gateway or to a trusted proxy."""
    invocation_id: str = ""
    """The header `amz-sdk-invocation-id`. AWS's SDKs send the same random value in all attempts of one call."""

    def derive_idempotency_key(self) -> str:
        """Returns a key that all attempts of this call share, and no other call has.

        An operation that would otherwise take effect twice uses it to recognize a retry. If the client sends no
        invocation id, each attempt has its own key.
        """
        caller = self.principal and (self.principal.kind, self.principal.name)
        # A retry has the same body, so its members have the same order. JSON cannot encode bytes and dates.
        parts = (self.invocation_id or self.request_id, caller, self.region, self.operation, self.parameters)
        return hashlib.sha256(ascii(parts).encode()).hexdigest()


Handler = Callable[[Call], Awaitable[Mapping[str, Any]]]
"""Executes an operation and returns the members of its result. Raises AwsError."""


class Service(NamedTuple):
    """An AWS service that a capability implements."""

    name: str
    handlers: Mapping[str, Handler]
    """Handlers by operation. A handler whose calls must be audited records them itself. Operations without a handler
    are answered as unknown."""
    declarations: Mapping[str, permissions.Declaration]
    """The permission that each operation needs."""
    unsigned_operations: frozenset[str] = frozenset()
    """Operations that need no signature, because their calls contain their own proof of identity."""
    presigned: frozenset[str] = frozenset()
    """Operations that can be called by a presigned URL. Others cannot, because proxies and logs may see the URL."""
    addresses: tuple[Address, ...] = ()
    """How requests name the service. If given, its model takes no memory until the first call."""
    validates: bool = False
    """Whether the handlers check the parameters against the model themselves, because AWS has special error codes."""
    allows_large_bodies: bool = False
    """Whether calls contain files. A request that is signed for the service may then be as large as any other."""

    async def invoke(self, call: Call) -> Mapping[str, Any]:
        """Runs the handler of `call`. Raises AwsError, or MissingDecisionError if it did not check its permission."""
        with permissions.DecisionCheck(call.operation, self.declarations[call.operation]) as check:
            result = await self.handlers[call.operation](call)
        check.verify()
        return result


class UnknownOperation(NamedTuple):
    """Describes an AWS API call that was rejected before it reached a handler: its request id, operation and caller."""

    request_id: str
    operation: str
    """Name of the operation in the request, truncated; empty if it is missing."""
    principal: Principal | None


RejectionCallback = Callable[[UnknownOperation, AwsError], Awaitable[None]]
"""Callback for a call that reaches no handler, before the response. Raises AwsError if it cannot be recorded."""
