"""The operations on the tags of functions and event source mappings. Source: AWS Lambda API Reference."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from sixfold.gateway.aws.account import ACCOUNT
from sixfold_functions.aws_lambda import event_source_mappings as mappings
from sixfold_functions.aws_lambda.reference import invalid_parameter_error, parse_reference
from sixfold_functions.aws_lambda.request import FunctionResource, Result, authorize_function
from sixfold_functions.serverless.api.request import TAG_RULES, LambdaRequest, require_changeable
from sixfold_functions.serverless.catalog import APPLICATIONS

_MAPPING_ARN = re.compile(rf"arn:aws:lambda:[^:]+:{ACCOUNT}:event-source-mapping:(?P<uuid>.+)")


async def tag_resource(request: LambdaRequest) -> Result:
    """Implements TagResource."""
    added = request.parameters["Tags"]
    if not added:
        raise invalid_parameter_error("Tags: expected at least one tag")
    return await _change_tags(request, lambda tags: TAG_RULES.merge(tags, TAG_RULES.parse(added.items())))


async def untag_resource(request: LambdaRequest) -> Result:
    """Implements UntagResource."""
    return await _change_tags(request, lambda tags: TAG_RULES.remove(tags, request.parameters["TagKeys"]))


async def list_tags(request: LambdaRequest) -> Result:
    """Implements ListTags."""
    if match := _MAPPING_ARN.fullmatch(request.parameters["Resource"]):
        return {"Tags": (await mappings.authorize_mapping(request, match["uuid"])).tags}
    return {"Tags": (await _authorize_function(request)).tags}


async def _change_tags(request: LambdaRequest, change: Callable[[Mapping[str, str]], dict[str, str]]) -> Result:
    if match := _MAPPING_ARN.fullmatch(request.parameters["Resource"]):
        async with mappings.lock_mappings(request.process):
            mapping = await mappings.authorize_mapping(request, match["uuid"])
            await mappings.commit_mapping(request, replace(mapping, tags=change(mapping.tags)))
    else:
        application = require_changeable(await _authorize_function(request)).application
        await request.commit(APPLICATIONS.put(application.name, replace(application, tags=change(application.tags))))
    return {}


async def _authorize_function(request: LambdaRequest) -> FunctionResource:
    arn = request.parameters["Resource"]
    if ":function:" not in arn:
        raise invalid_parameter_error(f"Resource: expected a function or an event source mapping, found {arn[:256]}")
    reference = parse_reference(arn)
    if reference.qualifier:
        raise invalid_parameter_error(
            "Tags on function aliases and versions are not supported. Please specify a function ARN."
        )
    return await authorize_function(request, reference)
