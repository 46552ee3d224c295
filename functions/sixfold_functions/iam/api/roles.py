"""IAM API operations for roles. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.iam import RoleDefined
from sixfold_functions.iam import directory
from sixfold_functions.iam.api import boundaries, operation
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import SESSION_S_DEFAULT, Role, format_role_arn
from sixfold_functions.shared.aws.members import check_exclusive
from sixfold_functions.shared.policy import document, trust_policy
from sixfold_functions.shared.policy.document import MalformedPolicyError

ROLES_MAX = 5000
"""AWS's maximum quota per account."""


def resource(request: OperationRequest) -> str:
    """Returns the ARN of the role that the request names, for the permission check."""
    name = request.get("RoleName", "*")
    role = request.directory.roles.get(name)
    return role.arn if role is not None else format_role_arn(name, request.get("Path", "/"))


def build_condition_keys(request: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    """Returns the IAM condition keys for the role that the request names: its tags and its permissions boundary."""
    role = request.directory.roles.get(request.get("RoleName", ""))
    return boundaries.build_entity_keys(request, role)


def create(request: OperationRequest) -> OperationResult:
    """Handles CreateRole."""
    operation.reject_unsupported(request, "MaxSigninSessionDuration")
    name = request.parameters["RoleName"]
    operation.check_name_is_free(request.directory.roles, name, "Role with name")
    operation.check_quota(len(request.directory.roles) + 1, ROLES_MAX, "RolesPerAccount")
    event = RoleDefined(
        entry=f"role/{name}",
        name=name,
        trust_policy=request.parameters["AssumeRolePolicyDocument"],
        defined_at_ms=request.now_ms,
        session_s_max=request.get("MaxSessionDuration", SESSION_S_DEFAULT),
        role_id=operation.generate_unique_id("AROA", request.entropy),
        path=request.get("Path", "/"),
        description=request.get("Description", ""),
        tags=operation.add_request_tags(request, {}),
        created_at_ms=request.now_ms,
        boundary=boundaries.get_requested_boundary(request),
    )
    event = _with_trusted_ids(request, event)
    return OperationResult({"Role": format_role(request, directory.parse_role(event))}, [event])


def _with_trusted_ids(request: OperationRequest, event: RoleDefined) -> RoleDefined:
    """Returns a copy of `event` that stores the unique id of each user and role in its trust policy.

    A pipeline's name stays bound to its id while the policy has that name. Raises AwsError (MalformedPolicyDocument).
    """
    trust = directory.parse_role(operation.validate_policy(directory.parse_role, event)).trust
    names = trust_policy.list_pipeline_names(trust)
    event = replace(event, pipeline_ids={name: owner for name, owner in event.pipeline_ids.items() if name in names})
    try:
        return replace(event, trusted_ids=document.resolve_principal_ids(trust, request.directory.find_principal_id))
    except MalformedPolicyError as error:
        raise AwsError("MalformedPolicyDocument", str(error)) from error


def get(request: OperationRequest) -> OperationResult:
    """Handles GetRole. A use appears in the result after about a minute."""
    role = operation.get_role(request)
    use = request.directory.role_uses.get(role.name)
    last_used = {}
    # An earlier role can have had the name. The audit trail has whole seconds.
    if use is not None and use.used_at_ms // 1000 >= role.event.created_at_ms // 1000:
        last_used = {"LastUsedDate": operation.to_datetime(use.used_at_ms), "Region": use.region}
    return OperationResult({"Role": {**format_role(request, role), "RoleLastUsed": last_used}})


def list_(request: OperationRequest) -> OperationResult:
    """Handles ListRoles."""
    roles = operation.filter_by_path_prefix(request, request.directory.roles, lambda role: role.event.path)
    return OperationResult(
        operation.paginate(request, "Roles", roles, lambda role: format_role(request, role, is_summary=True))
    )


def update(request: OperationRequest) -> OperationResult:
    """Handles UpdateRole."""
    check_exclusive(request.parameters, "MaxSigninSessionDuration", "ResetMaxSigninSessionDuration", "ValidationError")
    operation.reject_unsupported(request, "MaxSigninSessionDuration")
    event = operation.get_role(request).event
    changed = replace(
        event,
        description=request.get("Description", event.description),
        session_s_max=request.get("MaxSessionDuration", event.session_s_max),
        defined_at_ms=request.now_ms,
    )
    return OperationResult({}, [operation.validate_policy(directory.parse_role, changed)])


def update_description(request: OperationRequest) -> OperationResult:
    """Handles UpdateRoleDescription."""
    changed = replace(
        operation.get_role(request).event, description=request.parameters["Description"], defined_at_ms=request.now_ms
    )
    return OperationResult({"Role": format_role(request, directory.parse_role(changed))}, [changed])


def update_trust(request: OperationRequest) -> OperationResult:
    """Handles UpdateAssumeRolePolicy."""
    event = replace(
        operation.get_role(request).event,
        trust_policy=request.parameters["PolicyDocument"],
        defined_at_ms=request.now_ms,
    )
    return OperationResult({}, [_with_trusted_ids(request, event)])


def delete(request: OperationRequest) -> OperationResult:
    """Handles DeleteRole. The call is rejected if the role has policies or is in an instance profile."""
    role = operation.get_role(request)
    operation.check_no_policies(role)
    if any(profile.role == role.name for profile in request.directory.profiles.values()):
        raise operation.delete_conflict_error("remove roles from instance profile")
    return OperationResult(changes=[replace(role.event, tags={}, description="", deleted=True)])


def format_role(request: OperationRequest, role: Role, *, is_summary: bool = False) -> dict[str, Any]:
    """Formats a role for an API response. Omits the tags and the permissions boundary if `is_summary` is true."""
    event = role.event
    description = {
        "Path": event.path,
        "RoleName": event.name,
        "RoleId": role.unique_id,
        "Arn": role.arn,
        "CreateDate": operation.to_datetime(event.created_at_ms),
        "AssumeRolePolicyDocument": operation.encode_document(
            document.replace_deleted_principals(
                event.trust_policy, event.trusted_ids, request.directory.find_principal_id
            )
        ),
        "Description": event.description or None,
        "MaxSessionDuration": event.session_s_max,
    }
    if is_summary:
        return description
    return {
        **description,
        **boundaries.format_boundary(event.boundary),
        **({"Tags": operation.format_tags(event.tags)} if event.tags else {}),
    }


OPERATIONS = {
    "CreateRole": Operation(create, resource, changes=True, context=boundaries.build_requested_boundary_keys),
    "GetRole": Operation(get, resource, context=build_condition_keys),
    "ListRoles": Operation(list_, lambda _: format_role_arn("")),
    "UpdateRole": Operation(update, resource, changes=True, context=build_condition_keys),
    "UpdateRoleDescription": Operation(update_description, resource, changes=True, context=build_condition_keys),
    "UpdateAssumeRolePolicy": Operation(update_trust, resource, changes=True, context=build_condition_keys),
    **boundaries.build_operations("Role", operation.get_role, resource, build_condition_keys),
    "DeleteRole": Operation(delete, resource, changes=True, context=build_condition_keys),
    **operation.build_tag_operations(
        "Role", lambda request: operation.get_role(request).event, resource, build_condition_keys
    ),
}
