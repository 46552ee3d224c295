"""Tags of applications and deployment groups, and the rules for all tags and tag filters."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence

from sixfold.gateway.aws import account
from sixfold.gateway.aws.service import AwsError
from sixfold_functions.deploy.api.request import SHOWN_CHARS_MAX, Operation, Request, Result, at_most
from sixfold_functions.deploy.catalog import Document

Tags = Sequence[Mapping[str, str]]

TAGS_MAX = 50
KEY_CHARS_MAX, VALUE_CHARS_MAX = 128, 256
FILTERS_MAX, FILTER_LISTS_MAX = 10, 3
_INVALID = "InvalidTagsToAddException"
_ARN = re.compile(r"arn:aws[a-z-]*:([^:]+):[^:]*:([^:]*):(.+)")
_TAGGABLE = re.compile(r"application:([^:/]+)|deploymentgroup:([^:/]+)/([^:/]+)")


def merged(before: Tags, added: Tags, code: str = _INVALID) -> list[dict[str, str]]:
    """Merges the tags `added` into `before`. Raises AwsError with `code` for an invalid or repeated tag."""
    new: dict[str, str] = {}
    for each in added:
        key, value = each.get("Key", ""), each.get("Value", "")
        if not (0 < len(key) <= KEY_CHARS_MAX and len(value) <= VALUE_CHARS_MAX and _is_plain(key + value)):
            raise AwsError(
                code,
                f"The tag {key[:KEY_CHARS_MAX]!r} is not valid; expected a key of 1 to {KEY_CHARS_MAX} and a value of "
                f"up to {VALUE_CHARS_MAX} letters, digits, spaces or _ . : / = + - @",
            )
        if key.lower().startswith("aws:"):
            raise AwsError(code, f"The tag key {key} has the reserved prefix aws:")
        if key in new:
            raise AwsError(code, f"Duplicate Tag key: {key}")
        new[key] = value
    found = {each["Key"]: each.get("Value", "") for each in before} | new
    return [{"Key": key, "Value": value} for key, value in found.items()]


def _is_plain(text: str) -> bool:
    return all(char in "_.:/=+-@ " or unicodedata.category(char)[0] in "LMN" for char in text)


def check_filters(lists: Sequence[Tags], code: str) -> None:
    """Raises AwsError unless the lists of tag filters are within CodeDeploy's limits and each filter is complete."""
    at_most(lists, FILTER_LISTS_MAX, "lists in a tag set", "TagSetListLimitExceededException")
    for filters in lists:
        at_most(filters, FILTERS_MAX, "tag filters in a list", code)
        for each in filters:
            needed = "Value" if each.get("Type") == "VALUE_ONLY" else "Key"
            if not each.get(needed):
                raise AwsError(code, f"A tag filter of the type {each.get('Type', 'KEY_AND_VALUE')} needs a {needed}")


async def of_new_resource(request: Request, arn: str) -> list[dict[str, str]]:
    """Returns the tags for a new resource. Tags can grant access, so the caller needs the permission TagResource."""
    if request.given.get("tags"):
        await request.allow(arn, action="codedeploy:TagResource")
    return _within_limit((), request.given.get("tags", ()))


def _within_limit(before: Tags, added: Tags) -> list[dict[str, str]]:
    found = merged(before, added)
    at_most(found, TAGS_MAX, "tags", _INVALID)
    return found


async def _allowed(request: Request, unsupported: str) -> tuple[str, str, Document | None]:
    """Checks that the caller may access the application or deployment group in the request's `ResourceArn`.

    Returns the application's name, the group's name (empty for an application), and the stored document.
    """
    arn = request.given["ResourceArn"]
    parts = _ARN.fullmatch(arn)
    if parts is None:
        raise AwsError("InvalidArnException", f"Invalid ARN: {arn[:SHOWN_CHARS_MAX]}")
    names = _TAGGABLE.fullmatch(parts[3])
    if names is None or (parts[1], parts[2]) != ("codedeploy", account.ACCOUNT):
        raise AwsError("ArnNotSupportedException", unsupported.format(arn))
    if names[1]:
        return names[1], "", await request.allow_application(names[1])
    return names[2], names[3], await request.allow_group(names[2], names[3])


async def _change(request: Request, added: Tags, removed: Iterable[str]) -> Result:
    application, group, _ = await _allowed(request, "The ARN: {} is not supported by CodeDeploy")
    document = request.group(application, group) if group else request.application(application)
    kind: str = "group" if group else "application"
    tags = _within_limit([each for each in document.get("tags", ()) if each["Key"] not in removed], added)
    await request.commit(
        (kind, document["deploymentGroupId" if group else "applicationId"], {**document, "tags": tags})
    )
    return {}


async def _tag(request: Request) -> Result:
    return await _change(request, request.given["Tags"], ())


async def _untag(request: Request) -> Result:
    return await _change(request, (), set(request.given["TagKeys"]))


async def _list(request: Request) -> Result:
    _, _, found = await _allowed(request, "Not a CodeDeploy ARN: {}")
    return {"Tags": (found or {}).get("tags", [])}


OPERATIONS: Mapping[str, Operation] = {"TagResource": _tag, "UntagResource": _untag, "ListTagsForResource": _list}
