"""Permissions boundaries: managed policies that limit what the policies of a user or role can allow.

With the condition key `iam:PermissionsBoundary`, a policy can require that someone creates users and roles only with
a certain boundary.

Source: AWS IAM User Guide, "Permissions boundaries for IAM entities".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult, check_attachable
from sixfold_functions.iam.directory import Role, User
from sixfold_functions.shared.policy import condition_keys

BOUNDARY_CONDITION_KEY = "iam:PermissionsBoundary"


def get_requested_boundary(request: OperationRequest) -> str:
    """Returns the policy ARN in the request's parameter `PermissionsBoundary`, or an empty string.

    Raises AwsError if there is no such policy, or if it cannot be attached.
    """
    arn = str(request.get("PermissionsBoundary") or "")
    if arn and request.directory.find_managed_policy(arn) is None:
        raise AwsError("NoSuchEntity", f"Scope ARN: {arn} does not exist or is not attachable.")
    check_attachable(arn)
    return arn


def build_requested_boundary_keys(request: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    """Returns the request's permissions boundary as the condition key `iam:PermissionsBoundary`, for policy checks.

    The result is empty if the request sets no boundary.
    """
    return (
        {BOUNDARY_CONDITION_KEY: (request.parameters["PermissionsBoundary"],)}
        if request.get("PermissionsBoundary")
        else {}
    )


def build_entity_keys(request: OperationRequest, entity: Role | User | None) -> Mapping[str, tuple[str, ...]]:
    """Returns the condition keys for the tags and the permissions boundary of a user or role, if it exists.

    A boundary that the request sets replaces the current one.
    """
    keys = {} if entity is None else condition_keys.from_identity_tags(entity.event.tags)
    if entity is not None and entity.event.boundary:
        keys[BOUNDARY_CONDITION_KEY] = (entity.event.boundary,)
    return {**keys, **build_requested_boundary_keys(request)}


def format_boundary(arn: str) -> dict[str, dict[str, str]]:
    """Formats a permissions boundary for the API, as a part of a user or role."""
    kind = {"PermissionsBoundaryType": "Policy", "PermissionsBoundaryArn": arn}  # AWS's model names another type
    return {"PermissionsBoundary": kind} if arn else {}


def build_operations(
    kind: str,
    find: Callable[[OperationRequest], Role | User],
    resource: Callable[[OperationRequest], str],
    context: Callable[[OperationRequest], Mapping[str, tuple[str, ...]]],
) -> dict[str, Operation]:
    """Returns the operations that set and remove the permissions boundary of a `User` or a `Role`.

    `find` looks up the user or role. For `resource` and `context`, see `Operation`.
    """

    def put(request: OperationRequest) -> OperationResult:
        return OperationResult(changes=[replace(find(request).event, boundary=get_requested_boundary(request))])

    def delete(request: OperationRequest) -> OperationResult:
        entity = find(request)
        if not entity.event.boundary:
            raise AwsError("NoSuchEntity", f"{entity.name} has no permissions boundary")
        return OperationResult(changes=[replace(entity.event, boundary="")])

    return {
        f"Put{kind}PermissionsBoundary": Operation(put, resource, changes=True, context=context),
        f"Delete{kind}PermissionsBoundary": Operation(delete, resource, changes=True, context=context),
    }
