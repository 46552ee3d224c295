"""Types and helpers for the operations of the IAM API. Does no I/O.

An operation gets a request, which includes the current users, roles and policies. It returns a response, and the events
that store its changes.
"""

from __future__ import annotations

import base64
import binascii
import datetime
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote

from msgspec.structs import replace

from sixfold_events import Event
from sixfold_events.types.iam import InstanceProfileChanged, IssuerRegistered, RoleDefined, UserChanged
from sixfold_functions.iam.directory import Directory, Group, InvalidEntryError, Role, User
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.iam.sts import sessions
from sixfold_functions.policy import condition_keys

PAGE = 100
"""Default number of entries per page; the same as AWS's."""
TAGS_MAX = 50
T = TypeVar("T")
Tagged = InstanceProfileChanged | IssuerRegistered | RoleDefined | UserChanged


class OperationRequest(NamedTuple):
    """One IAM API request: its parameters, the caller's session, and the current users, roles and policies."""

    parameters: Mapping[str, Any]
    """Parameters as in AWS's API, already validated against botocore's model."""
    directory: Directory
    session: sessions.Session
    now_ms: int
    entropy: sessions.Entropy
    secret_of: Callable[[str], str]
    """Returns the secret key for an access key id."""

    def get(self, name: str, default: Any = None) -> Any:
        """Returns a parameter."""
        return self.parameters.get(name, default)


class OperationResult(NamedTuple):
    """The response to an IAM API request, and the events that store its changes."""

    result: Mapping[str, Any] = {}
    changes: Sequence[Event] = ()


class Operation(NamedTuple):
    """The handler of an IAM API operation, with the functions that provide the data for its permission check."""

    run: Callable[[OperationRequest], OperationResult]
    resource: Callable[[OperationRequest], str]
    """Returns the ARN that the call is about, for policies and the audit trail."""
    changes: bool = False
    context: Callable[[OperationRequest], Mapping[str, tuple[str, ...]]] = lambda _: {}
    """Returns additional condition keys."""
    further: Callable[[OperationRequest], Sequence[str]] = lambda _: ()
    """Returns further ARNs for which the caller needs permission."""


def no_such(what: str) -> IamApiError:
    """Creates AWS's error for a missing entity. `what` is, for example, `The user with name x`."""
    return IamApiError("NoSuchEntity", f"{what} cannot be found.")


def exists(what: str) -> IamApiError:
    """Creates AWS's error for a name that is already in use. `what` is, for example, `User with name x`."""
    return IamApiError("EntityAlreadyExists", f"{what} already exists.")


def conflict(why: str) -> IamApiError:
    """Creates AWS's error DeleteConflict. `why` says what the caller must do first, such as "delete policies"."""
    return IamApiError("DeleteConflict", f"Cannot delete entity, must {why} first.")


def check_quota(count: int, most: int, name: str) -> None:
    """Raises IamApiError (LimitExceeded) if `count` is larger than `most`."""
    if count > most:
        raise IamApiError("LimitExceeded", f"Cannot exceed quota for {name}: {most}")


def user_of(ask: OperationRequest) -> User:
    """Returns the user in the parameter `UserName`; without it, the calling user. Raises IamApiError."""
    name = ask.get("UserName")
    if name is None:
        if ask.session.kind != sessions.USER:
            raise IamApiError("ValidationError", "Must specify userName when calling with non-User credentials")
        name = ask.session.name
    found = ask.directory.users.get(name)
    if found is None:
        raise no_such(f"The user with name {name}")
    return found


def role_of(ask: OperationRequest) -> Role:
    """Returns the role in the parameter `RoleName`. Raises IamApiError if it does not exist."""
    found = ask.directory.roles.get(ask.get("RoleName", ""))
    if found is None:
        raise no_such(f"The role with name {ask.get('RoleName')}")
    return found


def group_of(ask: OperationRequest) -> Group:
    """Returns the group in the parameter `GroupName`. Raises IamApiError if it does not exist."""
    found = ask.directory.groups.get(ask.get("GroupName", ""))
    if found is None:
        raise no_such(f"The group with name {ask.get('GroupName')}")
    return found


def unique_id(prefix: str, entropy: sessions.Entropy) -> str:
    """Creates a unique id as AWS does: a prefix of four letters and 17 random characters."""
    return prefix + base64.b32encode(entropy(15)).decode()[:17]


def taken(names: Iterable[str], name: str) -> bool:
    """Returns whether a name is in use. Names are case-insensitive, as in AWS."""
    return condition_keys.fold(name) in {condition_keys.fold(each) for each in names}


def tags_in(ask: OperationRequest) -> dict[str, str]:
    """Returns the parameter `Tags` as a dict. Raises IamApiError for duplicate or reserved names."""
    pairs = ask.get("Tags", ())
    if len({condition_keys.fold(each["Key"]) for each in pairs}) < len(pairs):
        raise IamApiError("InvalidInput", "Duplicate tag keys found. Please note that Tag keys are case insensitive.")
    if any(each["Key"].lower().startswith("aws:") for each in pairs):
        raise IamApiError("InvalidInput", "Tag keys that begin with aws: are reserved for AWS.")
    return {each["Key"]: each["Value"] for each in pairs}


def merged(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Adds or replaces tags. Names are case-insensitive. Raises IamApiError if there are too many."""
    names = {condition_keys.fold(name) for name in new}
    tags = {name: value for name, value in old.items() if condition_keys.fold(name) not in names} | dict(new)
    check_quota(len(tags), TAGS_MAX, "TagsPerResource")
    return tags


def without(tags: Mapping[str, str], names: Iterable[str]) -> dict[str, str]:
    """Removes tags by name."""
    gone = {condition_keys.fold(name) for name in names}
    return {name: value for name, value in tags.items() if condition_keys.fold(name) not in gone}


def tag(ask: OperationRequest, event: Tagged) -> OperationResult:
    """Adds the request's `Tags` to the user, role or other entity that `event` describes."""
    return OperationResult(changes=[replace(event, tags=merged(event.tags, tags_in(ask)))])


def untag(ask: OperationRequest, event: Tagged) -> OperationResult:
    """Removes the request's `TagKeys` from the user, role or other entity that `event` describes."""
    return OperationResult(changes=[replace(event, tags=without(event.tags, ask.parameters["TagKeys"]))])


def list_tags(ask: OperationRequest, event: Tagged) -> OperationResult:
    """Returns one page of an entity's tags."""
    return OperationResult(page(ask, "Tags", {each["Key"]: each for each in tags_told(event.tags)}, lambda each: each))


def tags_told(tags: Mapping[str, str]) -> list[dict[str, str]]:
    """Formats tags for the API."""
    return [{"Key": name, "Value": value} for name, value in sorted(tags.items())]


def at(time_ms: int) -> datetime.datetime:
    """Converts Unix milliseconds to a datetime without fractions of a second, as in AWS."""
    return datetime.datetime.fromtimestamp(time_ms // 1000, datetime.UTC)


def document(text: str) -> str:
    """Percent-encodes a policy document, as AWS does in responses."""
    return quote(text, safe="")


def valid(read: Callable[[T], object], event: T) -> T:
    """Checks that the function `read` can parse `event`, and returns `event`.

    Raises IamApiError (MalformedPolicyDocument) if the parsing fails.
    """
    try:
        read(event)
    except InvalidEntryError as error:
        raise IamApiError("MalformedPolicyDocument", str(error)) from error
    return event


def page(ask: OperationRequest, member: str, items: Mapping[str, T], tell: Callable[[T], Any]) -> dict[str, Any]:
    """Returns the page of `items` that the request's `Marker` and `MaxItems` select, sorted by name.

    `member` is the name of the list in the response, and `tell` formats one item. Raises IamApiError (ValidationError).
    """
    after = _marked(ask.get("Marker"))
    names = sorted(name for name in items if after is None or name > after)
    count = ask.get("MaxItems", PAGE)
    answer: dict[str, Any] = {
        member: [tell(items[name]) for name in names[:count]],
        "IsTruncated": len(names) > count,
    }
    if len(names) > count:
        answer["Marker"] = base64.urlsafe_b64encode(names[count - 1].encode()).decode()
    return answer


def _marked(marker: str | None) -> str | None:
    if marker is None:
        return None
    try:
        return base64.urlsafe_b64decode(marker.encode("ascii")).decode()
    except (binascii.Error, ValueError) as error:
        raise IamApiError("ValidationError", "Marker is invalid; expected the Marker of an earlier page") from error


def under_prefix(ask: OperationRequest, items: Mapping[str, T], path: Callable[[T], str]) -> dict[str, T]:
    """Returns the items whose path starts with the request's parameter `PathPrefix`."""
    prefix = ask.get("PathPrefix", "/")
    return {name: each for name, each in items.items() if path(each).startswith(prefix)}


# Permissions boundaries: managed policies that limit what the policies of a user or role can allow.
#
# With the condition key `iam:PermissionsBoundary`, a policy can require that someone creates users and roles only with
# a certain boundary. Source: AWS IAM User Guide, "Permissions boundaries for IAM entities".

KEY = "iam:PermissionsBoundary"


def wanted(ask: OperationRequest) -> str:
    """Returns the policy ARN in the request's parameter `PermissionsBoundary`, or an empty string.

    Raises IamApiError if there is no such policy.
    """
    arn = str(ask.get("PermissionsBoundary") or "")
    if arn and ask.directory.managed_policy(arn) is None:
        raise IamApiError("NoSuchEntity", f"Scope ARN: {arn} does not exist or is not attachable.")
    return arn


def asked(ask: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    """Returns the request's permissions boundary as the condition key `iam:PermissionsBoundary`, for policy checks.

    The result is empty if the request sets no boundary.
    """
    return {KEY: (ask.parameters["PermissionsBoundary"],)} if ask.get("PermissionsBoundary") else {}


def present(entity: Role | User | None) -> Mapping[str, tuple[str, ...]]:
    """Returns the condition key `iam:PermissionsBoundary` with the current boundary of a user or role, if any."""
    return {KEY: (entity.event.boundary,)} if entity is not None and entity.event.boundary else {}


def told(arn: str) -> dict[str, dict[str, str]]:
    """Formats a permissions boundary for the API, as a part of a user or role."""
    kind = {"PermissionsBoundaryType": "Policy", "PermissionsBoundaryArn": arn}  # AWS's model names another type
    return {"PermissionsBoundary": kind} if arn else {}


def put(find: Callable[[OperationRequest], Role | User]) -> Callable[[OperationRequest], OperationResult]:
    """Creates the handler of PutUserPermissionsBoundary or PutRolePermissionsBoundary.

    `find` looks up the user or role.
    """
    return lambda ask: OperationResult(changes=[replace(find(ask).event, boundary=wanted(ask))])


def delete(find: Callable[[OperationRequest], Role | User]) -> Callable[[OperationRequest], OperationResult]:
    """Creates the handler that removes the permissions boundary of the user or role that `find` looks up."""
    return lambda ask: OperationResult(changes=[replace(find(ask).event, boundary="")])
