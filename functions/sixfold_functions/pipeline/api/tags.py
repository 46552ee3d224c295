"""Tags of pipelines, custom action types and webhooks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.api.request import NO_PIPELINE, CodePipelineRequest
from sixfold_functions.shared.aws.operation import Access, Operation, Result
from sixfold_functions.shared.aws.tags import TAGS_MAX, ErrorTemplate, TagRules
from sixfold_functions.shared.catalog import Change, Kind

_RULES = TagRules(
    reserved_key=ErrorTemplate("InvalidTagsException", "The tag key {key} has the reserved prefix aws:"),
    duplicate_key=ErrorTemplate("InvalidTagsException", "The tag key {key} is used more than once"),
    too_many=ErrorTemplate("TooManyTagsException", "Tag limit exceeded for {resource}."),
)
_KINDS: Mapping[str, Kind[Any]] = {
    "": catalog.PIPELINES,
    "actiontype": catalog.ACTION_TYPES,
    "webhook": catalog.WEBHOOKS,
}
"""The kinds of entries that can have tags, by their prefix in an ARN."""


def format_tags(tags: Mapping[str, str]) -> list[dict[str, str]]:
    """Converts tags to the list of `{"key": …, "value": …}` objects that API responses contain."""
    return [{"key": key, "value": value} for key, value in tags.items()]


async def plan_for_creation(
    request: CodePipelineRequest, resource: str, label: str, existing_tags: Mapping[str, str] | None = None
) -> Change:
    """Returns the catalog change that stores the request's tags for a new resource.

    Tags can grant access, so setting them needs the permission `TagResource`.
    """
    if request.parameters.get("tags"):
        await request.authorize_resource(resource, action="codepipeline:TagResource")
    return _plan_change(request, resource, label, existing_tags or {})


def _plan_change(request: CodePipelineRequest, resource: str, label: str, existing_tags: Mapping[str, str]) -> Change:
    added = _RULES.parse((tag["key"], tag["value"]) for tag in request.parameters.get("tags", ()))
    tags = _RULES.merge(existing_tags, added, resource=label)
    key = request.catalog.get_tags_key(resource)
    return catalog.TAGS.put(key, catalog.ResourceTags(tags)) if tags else catalog.TAGS.delete(key)


async def _require_resource(request: CodePipelineRequest) -> str:
    """Checks the caller's permission for the ARN in the request's parameter `resourceArn`.

    Returns the part of the ARN after the account id. Raises AwsError if the resource does not exist.
    """
    arn = request.parameters["resourceArn"]
    owner, resource = arn.split(":", 5)[4:]
    kind, _, key = resource.rpartition(":")
    if owner != account.ACCOUNT or kind not in _KINDS:
        example = catalog.to_arn("NAME")
        raise AwsError("InvalidArnException", f"Expected a pipeline, action type or webhook, such as {example}")
    await request.authorize_resource(resource)
    stored_key = key if kind else request.catalog.get_id(key)
    if stored_key not in request.catalog[_KINDS[kind]]:
        text = "There is no {kind} {name} in account {account}." if kind else NO_PIPELINE
        raise AwsError("ResourceNotFoundException", text.format(kind=kind, name=key[:200], account=account.ACCOUNT))
    return str(resource)


async def _change_tags(request: CodePipelineRequest) -> Result:
    resource = await _require_resource(request)
    existing_tags = _RULES.remove(request.catalog.get_tags(resource), request.parameters.get("tagKeys", ()))
    await request.commit(_plan_change(request, resource, resource, existing_tags))
    return {}


async def _list(request: CodePipelineRequest) -> Result:
    tags = format_tags(request.catalog.get_tags(await _require_resource(request)))
    return request.build_page(
        "tags", ((tag["key"], tag) for tag in tags), size=request.parameters.get("maxResults", TAGS_MAX)
    )


OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    "TagResource": Operation(_change_tags, Access.LOCKED_WRITE),
    "UntagResource": Operation(_change_tags, Access.LOCKED_WRITE),
    "ListTagsForResource": Operation(_list, Access.READ),
}
