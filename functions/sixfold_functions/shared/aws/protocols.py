"""Provides AWS's protocols to the gateway. `sixfold.gateway.aws_protocols.Protocols` describes the methods."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sixfold.gateway.aws_protocols import Protocols
from sixfold.gateway.permissions import NoPermission
from sixfold.gateway.routes import Gateway, Route
from sixfold_functions.shared.aws import endpoint, models, parser, s3, validation


class AwsProtocols(Protocols):
    """The JSON, query and CBOR protocols on one endpoint, and S3's bodies and errors."""

    parse_form = staticmethod(parser.parse_form)
    to_rejection_response = staticmethod(endpoint.to_rejection_response)
    to_s3_error_response = staticmethod(s3.to_error_response)
    get_s3_payload_hash = staticmethod(s3.get_payload_hash)
    open_s3_body = staticmethod(s3.open_body)

    def add_endpoint(self, routes: list[Route], gateway: Gateway, *, forwards: bool) -> None:
        aws = endpoint.AwsEndpoint(gateway.aws, gateway.on_rejected, gateway.aws_alternatives, forwards=forwards)
        # Public, because the endpoint authorizes each operation itself. First, because routes are tried in order.
        routes.insert(0, Route(path="/", endpoint=aws.handle, methods=("POST",), public=True))
        routes.append(Route(path=endpoint.CBOR_PATH, endpoint=aws.handle, methods=("POST",), public=True))
        no_permission = NoPermission("the response is always an error")
        routes.append(
            Route(path="/", endpoint=aws.reject_get, allow=("operator", "role", "user"), permission=no_permission)
        )

    def check_parameters(self, service: str, operation: str, parameters: Mapping[str, Any]) -> None:
        validation.check(models.load_model(service).operation_model(operation).input_shape, parameters)
