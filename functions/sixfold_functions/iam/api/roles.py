"""IAM API operations for roles. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from sixfold_events.types.iam import RoleDefined
from sixfold_functions.iam import directory
from sixfold_functions.iam.api import operation
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import SESSION_S_DEFAULT, Role, role_arn
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.policy import document
from sixfold_functions.policy.document import MalformedPolicyError

ROLES_MAX = 5000
"""AWS's maximum quota per account."""


def resource(ask: OperationRequest) -> str:
    """Returns the ARN of the role that the request names, for the permission check."""
    name = ask.get("RoleName", "*")
    found = ask.directory.roles.get(name)
    return found.arn if found is not None else role_arn(name, ask.get("Path", "/"))


def tags(ask: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    """Returns the IAM condition keys for the role that the request names: its tags and its permissions boundary."""
    found = ask.directory.roles.get(ask.get("RoleName", ""))
    own = {} if found is None else {f"aws:ResourceTag/{name}": (text,) for name, text in found.event.tags.items()}
    return {**own, **operation.present(found), **operation.asked(ask)}


def create(ask: OperationRequest) -> OperationResult:
    """Handles CreateRole."""
    name = ask.parameters["RoleName"]
    if operation.taken(ask.directory.roles, name):
        raise operation.exists(f"Role with name {name}")
    operation.check_quota(len(ask.directory.roles) + 1, ROLES_MAX, "RolesPerAccount")
    event = RoleDefined(
        entry=f"role/{name}",
        name=name,
        trust_policy=ask.parameters["AssumeRolePolicyDocument"],
        defined_at_ms=ask.now_ms,
        session_s_max=ask.get("MaxSessionDuration", SESSION_S_DEFAULT),
        role_id=operation.unique_id("AROA", ask.entropy),
        path=ask.get("Path", "/"),
        description=ask.get("Description", ""),
        tags=operation.merged({}, operation.tags_in(ask)),
        created_at_ms=ask.now_ms,
        boundary=operation.wanted(ask),
    )
    event = _with_trusted_ids(ask, event)
    return OperationResult({"Role": told(ask, directory.role_of(event))}, [event])


def _with_trusted_ids(ask: OperationRequest, event: RoleDefined) -> RoleDefined:
    """Returns a copy of `event` that stores the unique id of each user and role in its trust policy.

    Raises IamApiError (MalformedPolicyDocument).
    """
    trust = directory.role_of(operation.valid(directory.role_of, event)).trust
    try:
        return replace(event, trusted_ids=document.principal_ids_of(trust, ask.directory.principal_id))
    except MalformedPolicyError as error:
        raise IamApiError("MalformedPolicyDocument", str(error)) from error


def get(ask: OperationRequest) -> OperationResult:
    """Handles GetRole."""
    return OperationResult({"Role": {**told(ask, operation.role_of(ask)), "RoleLastUsed": {}}})


def list_(ask: OperationRequest) -> OperationResult:
    """Handles ListRoles."""
    roles = operation.under_prefix(ask, ask.directory.roles, lambda each: each.event.path)
    return OperationResult(operation.page(ask, "Roles", roles, lambda each: told(ask, each, listed=True)))


def update(ask: OperationRequest) -> OperationResult:
    """Handles UpdateRole."""
    event = operation.role_of(ask).event
    changed = replace(
        event,
        description=ask.get("Description", event.description),
        session_s_max=ask.get("MaxSessionDuration", event.session_s_max),
        defined_at_ms=ask.now_ms,
    )
    return OperationResult({}, [operation.valid(directory.role_of, changed)])


def describe(ask: OperationRequest) -> OperationResult:
    """Handles UpdateRoleDescription."""
    changed = replace(operation.role_of(ask).event, description=ask.parameters["Description"], defined_at_ms=ask.now_ms)
    return OperationResult({"Role": told(ask, directory.role_of(changed))}, [changed])


def update_trust(ask: OperationRequest) -> OperationResult:
    """Handles UpdateAssumeRolePolicy."""
    event = replace(
        operation.role_of(ask).event, trust_policy=ask.parameters["PolicyDocument"], defined_at_ms=ask.now_ms
    )
    return OperationResult({}, [_with_trusted_ids(ask, event)])


def delete(ask: OperationRequest) -> OperationResult:
    """Handles DeleteRole. The call is rejected if the role has policies or is in an instance profile."""
    role = operation.role_of(ask)
    if role.event.policies:
        raise operation.conflict("delete policies")
    if role.event.attached:
        raise operation.conflict("detach all policies")
    if any(each.role == role.name for each in ask.directory.profiles.values()):
        raise operation.conflict("remove roles from instance profile")
    return OperationResult(changes=[replace(role.event, tags={}, description="", deleted=True)])


def tag(ask: OperationRequest) -> OperationResult:
    """Handles TagRole."""
    return operation.tag(ask, operation.role_of(ask).event)


def untag(ask: OperationRequest) -> OperationResult:
    """Handles UntagRole."""
    return operation.untag(ask, operation.role_of(ask).event)


def list_tags(ask: OperationRequest) -> OperationResult:
    """Handles ListRoleTags."""
    return operation.list_tags(ask, operation.role_of(ask).event)


def told(ask: OperationRequest, role: Role, *, listed: bool = False) -> dict[str, Any]:
    """Formats a role for an API response. Omits the tags and the permissions boundary if `listed` is true."""
    event = role.event
    answer = {
        "Path": event.path,
        "RoleName": event.name,
        "RoleId": role.unique_id,
        "Arn": role.arn,
        "CreateDate": operation.at(event.created_at_ms),
        "AssumeRolePolicyDocument": operation.document(
            document.with_ids_of_gone(event.trust_policy, event.trusted_ids, ask.directory.principal_id)
        ),
        "Description": event.description or None,
        "MaxSessionDuration": event.session_s_max,
    }
    if listed:
        return answer
    return {
        **answer,
        **operation.told(event.boundary),
        **({"Tags": operation.tags_told(event.tags)} if event.tags else {}),
    }


OPERATIONS = {
    "CreateRole": Operation(create, resource, changes=True, context=operation.asked),
    "GetRole": Operation(get, resource, context=tags),
    "ListRoles": Operation(list_, lambda _: role_arn("")),
    "UpdateRole": Operation(update, resource, changes=True, context=tags),
    "UpdateRoleDescription": Operation(describe, resource, changes=True, context=tags),
    "UpdateAssumeRolePolicy": Operation(update_trust, resource, changes=True, context=tags),
    "PutRolePermissionsBoundary": Operation(operation.put(operation.role_of), resource, changes=True, context=tags),
    "DeleteRolePermissionsBoundary": Operation(
        operation.delete(operation.role_of), resource, changes=True, context=tags
    ),
    "DeleteRole": Operation(delete, resource, changes=True, context=tags),
    "TagRole": Operation(tag, resource, changes=True, context=tags),
    "UntagRole": Operation(untag, resource, changes=True, context=tags),
    "ListRoleTags": Operation(list_tags, resource, context=tags),
}
