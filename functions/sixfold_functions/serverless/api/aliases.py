"""The operations on aliases. Source: AWS Lambda API Reference."""

from __future__ import annotations

import uuid
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.aws_lambda.reference import Reference, invalid_parameter_error
from sixfold_functions.aws_lambda.request import FunctionResource, Result, select_page
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.api.hosted_function import HostedFunction
from sixfold_functions.serverless.api.request import LambdaRequest
from sixfold_functions.serverless.catalog import ALIASES, format_key
from sixfold_functions.serverless.invocation import routing
from sixfold_functions.serverless.model import LATEST, Alias, Canary

ALIASES_MAX = 100
"""Of one function."""


async def create_alias(request: LambdaRequest) -> Result:
    """Implements CreateAlias."""
    function = await request.authorize_change()
    aliases = _map_aliases(request, function)
    if request.parameters["Name"] in aliases:
        raise AwsError("ResourceConflictException", f"Alias already exists: {_format_arn(request, function)}")
    if len(aliases) >= ALIASES_MAX:
        raise invalid_parameter_error(f"The limit is {ALIASES_MAX} aliases for a function; delete one")
    return await _commit(request, function, None)


async def update_alias(request: LambdaRequest) -> Result:
    """Implements UpdateAlias."""
    function = await request.authorize_change()
    alias = _map_aliases(request, function).get(request.parameters["Name"])
    if alias is None:
        raise AwsError("ResourceNotFoundException", f"Alias not found: {_format_arn(request, function)}")
    request.check_revision(_compute_revision_id(alias))
    return await _commit(request, function, alias)


async def get_alias(request: LambdaRequest) -> Result:
    """Implements GetAlias."""
    function = await request.authorize_read()
    alias = _map_aliases(request, function).get(request.parameters["Name"])
    if alias is None:
        raise AwsError("ResourceNotFoundException", f"Cannot find alias arn: {_format_arn(request, function)}")
    return _describe(request, function, alias)


async def list_aliases(request: LambdaRequest) -> Result:
    """Implements ListAliases."""
    function = await request.authorize_read()
    version = request.parameters.get("FunctionVersion")
    aliases = {
        name: alias
        for name, alias in _map_aliases(request, function).items()
        if version is None or routing.parse_number(version) in alias.numbers
    }
    page, marker = select_page(request, aliases)
    return {"Aliases": [_describe(request, function, alias) for alias in page], "NextMarker": marker}


async def delete_alias(request: LambdaRequest) -> Result:
    """Implements DeleteAlias. As on Lambda, an alias that does not exist is no error."""
    function = await request.authorize_change()
    name = request.parameters["Name"]
    exists = name in _map_aliases(request, function)
    await request.commit(*([ALIASES.delete(format_key(function.name, name))] if exists else []))
    return {}


async def _commit(request: LambdaRequest, function: HostedFunction, before: Alias | None) -> Result:
    """Stores the alias with the members of the request. The others stay as they were `before`."""
    parameters = request.parameters
    number, canary, description = (before.number, before.canary, before.description) if before else (LATEST, None, "")
    if "FunctionVersion" in parameters:
        number = function.get_version(parameters["FunctionVersion"]).number
    if "RoutingConfig" in parameters:
        canary = _parse_canary(function, parameters["RoutingConfig"].get("AdditionalVersionWeights", {}))
    if canary is not None:
        _check_canary(function, number, canary)
    alias = changes.move_alias(request.catalog, function.name, parameters["Name"], number, canary)
    alias = replace(alias, description=parameters.get("Description", description))
    await request.commit(changes.put_alias(alias))
    return _describe(request, function, alias)


def _parse_canary(function: HostedFunction, weights: Mapping[str, float]) -> Canary | None:
    if len(weights) > 1:
        raise invalid_parameter_error("Number of items in AdditionalVersionWeights cannot be greater than 1")
    canaries = (Canary(number=function.get_version(number).number, weight=weight) for number, weight in weights.items())
    return next(canaries, None)


def _check_canary(function: HostedFunction, number: int, canary: Canary) -> None:
    if number == LATEST:
        raise invalid_parameter_error("$LATEST is not supported for an alias pointing to more than 1 version")
    if number == canary.number:
        raise invalid_parameter_error(
            f"Invalid function version {number}. Function version {number} is already included in routing configuration."
        )
    if len({function.get_version(str(other)).configuration.role_arn for other in (number, canary.number)}) > 1:
        raise invalid_parameter_error(
            f"RoutingConfig: the versions {number} and {canary.number} have different roles; expected the same role"
        )


def _map_aliases(request: LambdaRequest, function: FunctionResource) -> dict[str, Alias]:
    if not isinstance(function, HostedFunction):
        return {}
    return {alias.name: alias for alias in changes.list_aliases(request.catalog, function.application.name)}


def _describe(request: LambdaRequest, function: FunctionResource, alias: Alias) -> Result:
    canary = alias.canary
    return {
        "AliasArn": Reference(function.name, alias.name).format_arn(request.call.region),
        "Name": alias.name,
        "FunctionVersion": routing.format_number(alias.number),
        "Description": alias.description,
        "RoutingConfig": canary and {"AdditionalVersionWeights": {str(canary.number): canary.weight}},
        "RevisionId": _compute_revision_id(alias),
    }


def _compute_revision_id(alias: Alias) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_OID, msgspec.json.encode(alias).decode()))


def _format_arn(request: LambdaRequest, function: FunctionResource) -> str:
    return Reference(function.name, request.parameters["Name"]).format_arn(request.call.region)
