"""Types and helpers for the operations of the IAM API. Does no I/O.

An operation gets a request, which includes the current users, roles and policies. It returns a response, and the events
that store its changes.
"""

from __future__ import annotations

import base64
import datetime
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events import Event
from sixfold_events.types.iam import InstanceProfileChanged, IssuerRegistered, PolicyChanged, RoleDefined, UserChanged
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.iam import aws_policies
from sixfold_functions.iam.authorization import Caller
from sixfold_functions.iam.directory import Directory, Group, InvalidEntryError, Role, User
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.shared.aws import paging
from sixfold_functions.shared.aws.tags import ErrorTemplate, TagRules
from sixfold_functions.shared.policy import condition_keys

PAGE_SIZE = 100
"""Default number of entries per page; the same as AWS's."""
_TAG_RULES = TagRules(
    reserved_key=ErrorTemplate("InvalidInput", "Tag keys that begin with aws: are reserved for AWS."),
    duplicate_key=ErrorTemplate(
        "InvalidInput", "Duplicate tag keys found. Please note that Tag keys are case insensitive."
    ),
    too_many=ErrorTemplate("LimitExceeded", "Cannot exceed quota for TagsPerResource: {limit}"),
    ignores_case=True,
)
_ARN = re.compile(r"arn:[^:]+:[^:]+:[^:]*:[^:]*:.+", re.DOTALL)
_ARN_MEMBERS = ("PolicyArn", "PermissionsBoundary", "OpenIDConnectProviderArn")
Tagged = InstanceProfileChanged | IssuerRegistered | PolicyChanged | RoleDefined | UserChanged


class OperationRequest(NamedTuple):
    """One IAM API request: its parameters, the caller, and the current users, roles and policies."""

    parameters: Mapping[str, Any]
    """Parameters as in AWS's API, already validated against botocore's model."""
    directory: Directory
    caller: Caller
    now_ms: int
    entropy: sessions.Entropy
    secret_of: Callable[[str], str]
    """Returns the secret key for an access key id."""
    idempotency_key: str
    """The same in all attempts of one call. Store it with anything that a retry would create again."""
    kms_keys: Sequence[KeyChanged] = ()
    """The KMS keys that have their own policy, if the operation sets `needs_kms_keys`."""

    @property
    def session(self) -> sessions.Session:
        """The caller's session."""
        return self.caller.session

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
    extra_resources: Callable[[OperationRequest], Sequence[str]] = lambda _: ()
    """Returns further ARNs for which the caller needs permission."""
    needs_kms_keys: bool = False


def not_found_error(entity: str) -> AwsError:
    """Creates AWS's error for a missing entity. `entity` is, for example, `The user with name x`."""
    return AwsError("NoSuchEntity", f"{entity} cannot be found.")


def delete_conflict_error(reason: str) -> AwsError:
    """Creates AWS's error DeleteConflict. `reason` says what the caller must do first, such as "delete policies"."""
    return AwsError("DeleteConflict", f"Cannot delete entity, must {reason} first.")


def reject_unsupported(request: OperationRequest, *members: str) -> None:
    """Raises AwsError if the request has one of `members`, which would have no effect."""
    for member in members:
        if request.get(member):
            raise AwsError("InvalidInput", f"{member} is not supported; remove it")


def check_quota(count: int, limit: int, name: str) -> None:
    """Raises AwsError (LimitExceeded) if `count` is larger than `limit`."""
    if count > limit:
        raise AwsError("LimitExceeded", f"Cannot exceed quota for {name}: {limit}")


def check_arns(request: OperationRequest) -> None:
    """Raises AwsError if a parameter that names a policy or a provider does not have the form of an ARN."""
    if any(not _ARN.fullmatch(request.parameters[member]) for member in _ARN_MEMBERS if member in request.parameters):
        raise AwsError("ValidationError", "Invalid ARN:  Could not be parsed!")


def check_attachable(arn: str) -> None:
    """Raises AwsError for a policy that AWS reserves for service-linked roles."""
    if arn.startswith(f"{aws_policies.PREFIX}/aws-service-role/"):
        raise AwsError("PolicyNotAttachable", f"{arn} is reserved for a service-linked role; use another policy")


def get_user(request: OperationRequest) -> User:
    """Returns the user in the parameter `UserName`; without it, the calling user. Raises AwsError."""
    name = request.get("UserName")
    if name is None:
        if request.session.kind != sessions.USER:
            raise AwsError("ValidationError", "Must specify userName when calling with non-User credentials")
        name = request.session.name
    return _get_entity(request.directory.users, "user", name)


def get_role(request: OperationRequest) -> Role:
    """Returns the role in the parameter `RoleName`. Raises AwsError if it does not exist."""
    return _get_entity(request.directory.roles, "role", request.get("RoleName", ""))


def get_group(request: OperationRequest) -> Group:
    """Returns the group in the parameter `GroupName`. Raises AwsError if it does not exist."""
    return _get_entity(request.directory.groups, "group", request.get("GroupName", ""))


def _get_entity[T](entities: Mapping[str, T], noun: str, name: str) -> T:
    if name not in entities:
        raise not_found_error(f"The {noun} with name {name}")
    return entities[name]


def generate_unique_id(prefix: str, entropy: sessions.Entropy) -> str:
    """Creates a unique id as AWS does: a prefix of four letters and 17 random characters."""
    return prefix + base64.b32encode(entropy(15)).decode()[:17]


def is_name_in_use(names: Iterable[str], name: str) -> bool:
    """Returns whether a name is in use. Names are case-insensitive, as in AWS."""
    return condition_keys.fold(name) in {condition_keys.fold(existing) for existing in names}


def check_name_is_free(names: Iterable[str], name: str, label: str) -> None:
    """Raises AwsError if `name` is in use. `label` precedes it in the message, for example `User with name`."""
    if is_name_in_use(names, name):
        raise AwsError("EntityAlreadyExists", f"{label} {name} already exists.")


def check_no_policies(entity: User | Group | Role) -> None:
    """Raises AwsError (DeleteConflict) if an entity that is to be deleted has inline or attached policies."""
    if entity.event.policies:
        raise delete_conflict_error("delete policies")
    if entity.event.attached:
        raise delete_conflict_error("detach all policies")


def add_request_tags(request: OperationRequest, existing: Mapping[str, str]) -> dict[str, str]:
    """Returns `existing` with the tags in the parameter `Tags`. Raises AwsError if they are invalid or too many."""
    added = _TAG_RULES.parse((pair["Key"], pair["Value"]) for pair in request.get("Tags", ()))
    return _TAG_RULES.merge(existing, added)


def build_tag_operations(
    kind: str,
    find: Callable[[OperationRequest], Tagged],
    resource: Callable[[OperationRequest], str],
    context: Callable[[OperationRequest], Mapping[str, tuple[str, ...]]],
    *,
    find_mutable: Callable[[OperationRequest], Tagged] | None = None,
) -> dict[str, Operation]:
    """Returns the operations that add, remove and list the tags of one kind of entity, such as `User`.

    `find` returns the event of the entity that a request names. If only some of them can be changed, `find_mutable`
    does that for changes. For `resource` and `context`, see `Operation`.
    """
    find_changed = find_mutable or find

    def tag(request: OperationRequest) -> OperationResult:
        event = find_changed(request)
        return OperationResult(changes=[replace(event, tags=add_request_tags(request, event.tags))])

    def untag(request: OperationRequest) -> OperationResult:
        event = find_changed(request)
        return OperationResult(
            changes=[replace(event, tags=_TAG_RULES.remove(event.tags, request.parameters["TagKeys"]))]
        )

    def list_tags(request: OperationRequest) -> OperationResult:
        tags = {pair["Key"]: pair for pair in format_tags(find(request).tags)}
        return OperationResult(paginate(request, "Tags", tags, lambda pair: pair))

    return {
        f"Tag{kind}": Operation(tag, resource, changes=True, context=context),
        f"Untag{kind}": Operation(untag, resource, changes=True, context=context),
        f"List{kind}Tags": Operation(list_tags, resource, context=context),
    }


def format_tags(tags: Mapping[str, str]) -> list[dict[str, str]]:
    """Formats tags for the API."""
    return [{"Key": name, "Value": value} for name, value in sorted(tags.items())]


def to_datetime(time_ms: int) -> datetime.datetime:
    """Converts Unix milliseconds to a datetime without fractions of a second, as in AWS."""
    return datetime.datetime.fromtimestamp(time_ms // 1000, datetime.UTC)


def encode_document(text: str) -> str:
    """Percent-encodes a policy document, as AWS does in responses."""
    return quote(text, safe="")


def validate_policy[T](read: Callable[[T], object], event: T) -> T:
    """Checks that the function `read` can parse `event`, and returns `event`.

    Raises AwsError (MalformedPolicyDocument) if the parsing fails.
    """
    try:
        read(event)
    except InvalidEntryError as error:
        raise AwsError("MalformedPolicyDocument", str(error)) from error
    return event


def paginate[T](
    request: OperationRequest, member: str, items: Mapping[str, T], format_item: Callable[[T], Any]
) -> dict[str, Any]:
    """Returns the page of `items` that the request's `Marker` and `MaxItems` select, sorted by name.

    `member` is the name of the list in the response, and `format_item` formats one item. Raises AwsError
    (ValidationError).
    """
    page = paging.select_page(
        items.items(),
        token=request.get("Marker"),
        size=request.get("MaxItems", PAGE_SIZE),
        scope=member,
        invalid_token=AwsError("ValidationError", "Marker is invalid; expected the Marker of an earlier page"),
    )
    response: dict[str, Any] = {
        member: [format_item(item) for item in page.items],
        "IsTruncated": page.next_token is not None,
    }
    if page.next_token is not None:
        response["Marker"] = page.next_token
    return response


def filter_by_path_prefix[T](
    request: OperationRequest, items: Mapping[str, T], path: Callable[[T], str]
) -> dict[str, T]:
    """Returns the items whose path starts with the request's parameter `PathPrefix`."""
    prefix = request.get("PathPrefix", "/")
    return {name: entity for name, entity in items.items() if path(entity).startswith(prefix)}
