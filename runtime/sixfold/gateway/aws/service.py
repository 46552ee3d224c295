"""Interface for capabilities that implement AWS services: `Service`, its operations and `Call`."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from sixfold.gateway import permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold.network.credentials import Principal


class Address(NamedTuple):
    """The value by which a request names an AWS service, together with the protocol.

    In the JSON protocol, it is the prefix of the header X-Amz-Target. The CBOR protocol has that prefix in the path.
    In the query protocol, it is the API version.
    """

    protocol: str
    version: str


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
    addresses: tuple[Address, ...]
    """How requests name the service. With them, its model takes no memory until the first call."""
    unsigned_operations: frozenset[str] = frozenset()
    """Operations that need no signature, because their calls contain their own proof of identity."""
    presigned: frozenset[str] = frozenset()
    """Operations that can be called by a presigned URL. Others cannot, because proxies and logs may see the URL."""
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
