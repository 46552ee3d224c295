"""Tags of applications and deployment groups, and the rules for all tags and tag filters."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.api.request import ECHO_CHARS_MAX, Request, check_limit
from sixfold_functions.deploy.entries import Application, Group
from sixfold_functions.shared.aws.operation import Access, Operation, Result
from sixfold_functions.shared.aws.tags import ErrorTemplate, TagRules

Tags = Sequence[Mapping[str, str]]

KEY_CHARS_MAX = 128
VALUE_CHARS_MAX = 256
FILTERS_MAX = 10
FILTER_LISTS_MAX = 3
_INVALID = "InvalidTagsToAddException"
_ARN = re.compile(r"arn:aws[a-z-]*:([^:]+):[^:]*:([^:]*):(.+)")
_TAGGABLE = re.compile(r"application:([^:/]+)|deploymentgroup:([^:/]+)/([^:/]+)")


def _build_rules(code: str) -> TagRules:
    return TagRules(
        reserved_key=ErrorTemplate(code, "The tag key {key} has the reserved prefix aws:"),
        duplicate_key=ErrorTemplate(code, "Duplicate Tag key: {key}"),
        too_many=ErrorTemplate(_INVALID, "There would be {count} tags; the limit is {limit}"),
    )


def merge_tags(before: Mapping[str, str], added: Tags, code: str = _INVALID) -> dict[str, str]:
    """Merges the tags `added` into `before`. Raises AwsError with `code` for an invalid or repeated tag."""
    return {**before, **_parse_tags(added, code)}


def to_list(tags: Mapping[str, str]) -> list[dict[str, str]]:
    """Returns tags in the form of CodeDeploy's API."""
    return [{"Key": key, "Value": value} for key, value in tags.items()]


def _parse_tags(tags: Tags, code: str) -> dict[str, str]:
    """Returns a request's tags as a dict. CodeDeploy's model has no constraints for tags, so they are checked here."""
    pairs = [(tag.get("Key", ""), tag.get("Value", "")) for tag in tags]
    for key, value in pairs:
        if not (0 < len(key) <= KEY_CHARS_MAX and len(value) <= VALUE_CHARS_MAX and _has_valid_chars(key + value)):
            raise AwsError(
                code,
                f"The tag {key[:KEY_CHARS_MAX]!r} is not valid; expected a key of 1 to {KEY_CHARS_MAX} and a value of "
                f"up to {VALUE_CHARS_MAX} letters, digits, spaces or _ . : / = + - @",
            )
    return _build_rules(code).parse(pairs)


def _has_valid_chars(text: str) -> bool:
    return all(char in "_.:/=+-@ " or unicodedata.category(char)[0] in "LMN" for char in text)


def check_filters(lists: Sequence[Tags], code: str) -> None:
    """Raises AwsError unless the lists of tag filters are within CodeDeploy's limits and each filter is complete."""
    check_limit(lists, FILTER_LISTS_MAX, "lists in a tag set", "TagSetListLimitExceededException")
    for filters in lists:
        check_limit(filters, FILTERS_MAX, "tag filters in a list", code)
        for tag_filter in filters:
            needed = "Value" if tag_filter.get("Type") == "VALUE_ONLY" else "Key"
            if not tag_filter.get(needed):
                raise AwsError(
                    code, f"A tag filter of the type {tag_filter.get('Type', 'KEY_AND_VALUE')} needs a {needed}"
                )


async def authorize_new_tags(request: Request, arn: str) -> dict[str, str]:
    """Returns the tags for a new resource. Tags can grant access, so the caller needs the permission TagResource."""
    if request.parameters.get("tags"):
        await request.authorize(arn, action="codedeploy:TagResource")
    return _merge_within_limit({}, request.parameters.get("tags", ()))


def _merge_within_limit(before: Mapping[str, str], added: Tags) -> dict[str, str]:
    return _build_rules(_INVALID).merge(before, _parse_tags(added, _INVALID))


async def _authorize_resource(request: Request, unsupported: str) -> tuple[str, str, Application | Group | None]:
    """Checks that the caller may access the application or deployment group in the request's `ResourceArn`.

    Returns the application's name, the group's name (empty for an application), and the stored document.
    """
    arn = request.parameters["ResourceArn"]
    parts = _ARN.fullmatch(arn)
    if parts is None:
        raise AwsError("InvalidArnException", f"Invalid ARN: {arn[:ECHO_CHARS_MAX]}")
    names = _TAGGABLE.fullmatch(parts[3])
    if names is None or (parts[1], parts[2]) != ("codedeploy", account.ACCOUNT):
        raise AwsError("ArnNotSupportedException", unsupported.format(arn))
    if names[1]:
        return names[1], "", await request.authorize_application(names[1])
    return names[2], names[3], await request.authorize_group(names[2], names[3])


async def _change_tags(request: Request, added: Tags, removed: Iterable[str]) -> Result:
    application, group, _ = await _authorize_resource(request, "The ARN: {} is not supported by CodeDeploy")
    resource = request.require_group(application, group) if group else request.require_application(application)
    remaining = {key: value for key, value in resource.tags.items() if key not in removed}
    tags = _merge_within_limit(remaining, added)
    if isinstance(resource, Group):
        await request.commit(catalog.GROUPS.put(resource.id, replace(resource, tags=tags)))
    else:
        await request.commit(catalog.APPLICATIONS.put(resource.id, replace(resource, tags=tags)))
    return {}


async def _tag(request: Request) -> Result:
    return await _change_tags(request, request.parameters["Tags"], ())


async def _untag(request: Request) -> Result:
    return await _change_tags(request, (), set(request.parameters["TagKeys"]))


async def _list(request: Request) -> Result:
    _, _, resource = await _authorize_resource(request, "Not a CodeDeploy ARN: {}")
    return {"Tags": to_list(resource.tags) if resource else []}


OPERATIONS: Mapping[str, Operation[Request]] = {
    "TagResource": Operation(_tag, Access.LOCKED_WRITE),
    "UntagResource": Operation(_untag, Access.LOCKED_WRITE),
    "ListTagsForResource": Operation(_list, Access.READ),
}
