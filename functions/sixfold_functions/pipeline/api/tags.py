"""Tags of pipelines, custom action types and webhooks."""

from __future__ import annotations

from collections.abc import Mapping

from sixfold.gateway.aws import account
from sixfold.gateway.aws.service import AwsError
from sixfold_functions.catalog import Change
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.api.request import NO_PIPELINE, Operation, Request, Result

TAGS_MAX = 50


def listed(tags: Mapping[str, str]) -> list[dict[str, str]]:
    """Converts tags to the list of `{"key": …, "value": …}` objects that API responses contain."""
    return [{"key": key, "value": value} for key, value in tags.items()]


async def of_creation(request: Request, resource: str, what: str, kept: Mapping[str, str] | None = None) -> Change:
    """Returns the catalog change that stores the request's tags for a new resource.

    Tags can grant access, so setting them needs the permission `TagResource`.
    """
    if request.given.get("tags"):
        await request.allow_resource(resource, action="codepipeline:TagResource")
    return _with_given(request, resource, what, kept or {})


def _with_given(request: Request, resource: str, what: str, kept: Mapping[str, str]) -> Change:
    added: dict[str, str] = {}
    for each in request.given.get("tags", ()):
        if each["key"].lower().startswith("aws:"):
            raise AwsError("InvalidTagsException", f"The tag key {each['key']} has the reserved prefix aws:")
        if each["key"] in added:
            raise AwsError("InvalidTagsException", f"The tag key {each['key']} is used more than once")
        added[each["key"]] = each["value"]
    tags = {**kept, **added}
    if len(tags) > TAGS_MAX:
        raise AwsError("TooManyTagsException", f"Tag limit exceeded for {what}.")
    return "tags", resource, {"tags": tags} if tags else None


async def _resource(request: Request) -> str:
    """Checks the caller's permission for the ARN in the request's parameter `resourceArn`.

    Returns the part of the ARN after the account id. Raises AwsError if the resource does not exist.
    """
    arn = request.given["resourceArn"]
    owner, resource = arn.split(":", 5)[4:]
    kind, _, key = resource.rpartition(":")
    if owner != account.ACCOUNT or kind not in ("", "actiontype", "webhook"):
        example = catalog.arn_of("NAME")
        raise AwsError("InvalidArnException", f"Expected a pipeline, action type or webhook, such as {example}")
    await request.allow_resource(resource)
    if key not in request.known.all(kind or "pipeline"):
        text = "There is no {kind} {name} in account {account}." if kind else NO_PIPELINE
        raise AwsError("ResourceNotFoundException", text.format(kind=kind, name=key[:200], account=account.ACCOUNT))
    return str(resource)


async def _change(request: Request) -> Result:
    resource, removed = await _resource(request), set(request.given.get("tagKeys", ()))
    kept = {key: value for key, value in request.tags_of(resource).items() if key not in removed}
    await request.commit(_with_given(request, resource, resource, kept))
    return {}


async def _list(request: Request) -> Result:
    tags = listed(request.tags_of(await _resource(request)))
    return request.page("tags", ((each["key"], each) for each in tags), size=request.given.get("maxResults", TAGS_MAX))


OPERATIONS: Mapping[str, Operation] = {"TagResource": _change, "UntagResource": _change, "ListTagsForResource": _list}
