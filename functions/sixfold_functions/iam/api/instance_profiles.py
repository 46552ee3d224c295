"""IAM API operations for instance profiles. A profile gives its role to instances. Does no I/O.

To add a role to a profile, the caller also needs `iam:PassRole` for the role, as in AWS. Source: AWS IAM User Guide,
"Using instance profiles", "Grant a user permissions to pass a role to an AWS service".
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.iam import InstanceProfileChanged
from sixfold_functions.iam import authorization
from sixfold_functions.iam.api import operation, roles
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import Role, format_profile_arn
from sixfold_functions.shared.policy import condition_keys

PROFILES_MAX = 1000
ROLES_MAX = 1
"""AWS's quotas per account and per profile."""
PASSED_TO = "ec2.amazonaws.com"
"""Service name that must be trusted by roles for instances."""


def resource(request: OperationRequest) -> str:
    """Returns the ARN of the instance profile that the request names, for the permission check."""
    name = request.get("InstanceProfileName", "*")
    profile = request.directory.profiles.get(name)
    return format_profile_arn(name, request.get("Path", "/") if profile is None else profile.path)


def create(request: OperationRequest) -> OperationResult:
    """Handles CreateInstanceProfile."""
    name = request.parameters["InstanceProfileName"]
    operation.check_name_is_free(request.directory.profiles, name, "Instance Profile")
    operation.check_quota(len(request.directory.profiles) + 1, PROFILES_MAX, "InstanceProfilesPerAccount")
    event = InstanceProfileChanged(
        entry=f"instance-profile/{name}",
        name=name,
        profile_id=operation.generate_unique_id("AIPA", request.entropy),
        created_at_ms=request.now_ms,
        path=request.get("Path", "/"),
        tags=operation.add_request_tags(request, {}),
    )
    return OperationResult({"InstanceProfile": _format_profile(request, event)}, [event])


def get(request: OperationRequest) -> OperationResult:
    """Handles GetInstanceProfile."""
    return OperationResult({"InstanceProfile": _format_profile(request, _find(request))})


def list_(request: OperationRequest) -> OperationResult:
    """Handles ListInstanceProfiles."""
    profiles = operation.filter_by_path_prefix(request, request.directory.profiles, lambda profile: profile.path)
    return _paginate(request, profiles)


def list_for_role(request: OperationRequest) -> OperationResult:
    """Handles ListInstanceProfilesForRole."""
    role = operation.get_role(request)
    profiles = {name: profile for name, profile in request.directory.profiles.items() if profile.role == role.name}
    return _paginate(request, profiles)


def _paginate(request: OperationRequest, profiles: Mapping[str, InstanceProfileChanged]) -> OperationResult:
    format_summary = functools.partial(_format_profile, request, tags=False)
    return OperationResult(operation.paginate(request, "InstanceProfiles", profiles, format_summary))


def add_role(request: OperationRequest) -> OperationResult:
    """Handles AddRoleToInstanceProfile."""
    event = _find(request)
    role = operation.get_role(request)
    _check_pass_role(request, role)
    if event.role:
        operation.check_quota(2, ROLES_MAX, "InstanceSessionsPerInstanceProfile")
    return OperationResult(changes=[replace(event, role=role.name)])


def remove_role(request: OperationRequest) -> OperationResult:
    """Handles RemoveRoleFromInstanceProfile."""
    event = _find(request)
    name = request.parameters["RoleName"]
    if event.role != name:
        raise operation.not_found_error(f"Role {name} in Instance Profile {event.name}")
    return OperationResult(changes=[replace(event, role="")])


def delete(request: OperationRequest) -> OperationResult:
    """Handles DeleteInstanceProfile. The call is rejected if the profile has a role."""
    event = _find(request)
    if event.role:
        raise operation.delete_conflict_error("remove roles from instance profile")
    return OperationResult(changes=[replace(event, tags={}, deleted=True)])


def _find(request: OperationRequest) -> InstanceProfileChanged:
    name = request.parameters["InstanceProfileName"]
    profile = request.directory.profiles.get(name)
    if profile is None:
        raise operation.not_found_error(f"Instance Profile {name}")
    return profile


def _check_pass_role(request: OperationRequest, role: Role) -> None:
    """Raises AwsError (AccessDenied) if the caller may not pass the role to instances."""
    context = {"iam:PassedToService": (PASSED_TO,), **roles.build_condition_keys(request)}
    now_s = request.now_ms / 1000
    verdict = authorization.authorize(
        request.caller, "iam:PassRole", role.arn, context, directory=request.directory, now_s=now_s
    )
    if not verdict.allowed:
        arn = authorization.format_session_arn(request.session)
        raise AwsError(
            "AccessDenied", f"User: {arn} is not authorized to perform: iam:PassRole on resource: {role.arn}"
        )


def _format_profile(request: OperationRequest, event: InstanceProfileChanged, *, tags: bool = True) -> dict[str, Any]:
    """Formats a profile for the API."""
    role = request.directory.roles.get(event.role)
    description = {
        "Path": event.path,
        "InstanceProfileName": event.name,
        "InstanceProfileId": event.profile_id,
        "Arn": format_profile_arn(event.name, event.path),
        "CreateDate": operation.to_datetime(event.created_at_ms),
        "Roles": [] if role is None else [roles.format_role(request, role, is_summary=True)],
    }
    return {**description, "Tags": operation.format_tags(event.tags)} if tags and event.tags else description


def _build_tag_keys(request: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    profile = request.directory.profiles.get(request.get("InstanceProfileName", ""))
    return {} if profile is None else condition_keys.from_resource_tags(profile.tags)


OPERATIONS = {
    "CreateInstanceProfile": Operation(create, resource, changes=True),
    "GetInstanceProfile": Operation(get, resource, context=_build_tag_keys),
    "ListInstanceProfiles": Operation(list_, lambda _: format_profile_arn("*")),
    "ListInstanceProfilesForRole": Operation(list_for_role, roles.resource, context=roles.build_condition_keys),
    "AddRoleToInstanceProfile": Operation(add_role, resource, changes=True, context=_build_tag_keys),
    "RemoveRoleFromInstanceProfile": Operation(remove_role, resource, changes=True, context=_build_tag_keys),
    "DeleteInstanceProfile": Operation(delete, resource, changes=True, context=_build_tag_keys),
    **operation.build_tag_operations("InstanceProfile", _find, resource, _build_tag_keys),
}
