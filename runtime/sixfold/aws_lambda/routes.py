"""Routes of AWS Lambda's API: invocations, functions and event source mappings."""

from __future__ import annotations

from sixfold.aws_lambda import api, event_source_mappings
from sixfold.gateway import Gateway, Route


def routes(gateway: Gateway) -> list[Route]:
    """Creates the HTTP routes of AWS Lambda's API for the functions that the gateway knows."""
    functions = gateway.functions
    return [
        *api.invoke_routes(gateway, functions),
        *event_source_mappings.routes(gateway, functions),
        *api.build_configuration_routes(functions),
    ]
