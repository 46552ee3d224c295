"""`Protocols`: the wire formats of AWS's APIs. They need botocore, so a capability provides them.

A gateway without them still accepts requests that are signed in their headers, and answers with problem details.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, Protocol

from starlette.responses import Response
from starlette.types import Receive, Scope

from sixfold import capability
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import Gateway, Route
from sixfold.machine import extras

FORM = "application/x-www-form-urlencoded"
"""The media type of a request in the query protocol."""
S3 = "s3"
"""The service in the signature of a request for S3."""


class Protocols(Protocol):
    """What the gateway and the dashboard need to serve AWS's clients."""

    def add_endpoint(self, routes: list[Route], gateway: Gateway, *, forwards: bool) -> None:
        """Adds the routes that serve `gateway.aws`. With `forwards`, calls of other services go to the home zone."""

    def check_parameters(self, service: str, operation: str, parameters: Mapping[str, Any]) -> None:
        """Raises AwsError if `parameters` violate the model of the operation."""

    def parse_form(self, body: bytes) -> dict[str, str]:
        """Parses the fields of a form, or of a presigned URL. Raises AwsError."""

    def to_rejection_response(self, scope: Scope, problem: Problem) -> Response | None:
        """Returns `problem` in AWS's format if the request is an AWS call; otherwise None."""

    def to_s3_error_response(self, scope: Scope, problem: Problem) -> Response | None:
        """Returns `problem` in S3's format if the request is signed for S3; otherwise None."""

    def get_s3_payload_hash(self, scope: Scope) -> str:
        """Returns what an S3 client has signed in place of the body. Raises Problem."""

    def open_s3_body(self, scope: Scope, receive: Receive) -> Receive:
        """Returns an ASGI `receive` that delivers the body of an S3 request, and verifies its checksums."""


@functools.cache
def find() -> Protocols | None:
    """Returns the protocols of the installed capability that has them; None if there is none."""
    for provider in capability.discover():
        if provider.aws_protocols and extras.is_installed(provider.extra):
            protocols: Protocols = capability.resolve(provider.aws_protocols)()
            return protocols
    return None


def require() -> Protocols:
    """As `find`. Raises MissingExtraError or CapabilityError if there are none."""
    protocols = find()
    if protocols is None:
        extras.require("services", "an API of AWS")
        raise capability.CapabilityError("expected a capability with AWS's protocols, found none; reinstall Sixfold")
    return protocols


def to_rejection_response(scope: Scope, problem: Problem) -> Response | None:
    """Returns `problem` in AWS's format if this gateway has the protocols and the request is an AWS call."""
    protocols = find()
    return protocols.to_rejection_response(scope, problem) if protocols else None
