"""IAM API operations for groups. Does no I/O."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from sixfold_events.types.iam import GroupChanged
from sixfold_functions.iam import directory, renames
from sixfold_functions.iam.api import operation, users
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import format_group_arn

GROUPS_MAX = 300
GROUPS_OF_USER_MAX = 10
"""AWS's quotas per account and per user."""


def resource(request: OperationRequest) -> str:
    """Returns the ARN of the group that the request names, for the permission check."""
    name = request.get("GroupName", "*")
    group = request.directory.groups.get(name)
    return group.arn if group is not None else format_group_arn(name, request.get("Path", "/"))


def create(request: OperationRequest) -> OperationResult:
    """Handles CreateGroup."""
    name = request.parameters["GroupName"]
    operation.check_name_is_free(request.directory.groups, name, "Group with name")
    operation.check_quota(len(request.directory.groups) + 1, GROUPS_MAX, "GroupsPerAccount")
    event = GroupChanged(
        entry=f"group/{name}",
        name=name,
        group_id=operation.generate_unique_id("AGPA", request.entropy),
        created_at_ms=request.now_ms,
        path=request.get("Path", "/"),
    )
    return OperationResult({"Group": _format_group(operation.validate_policy(directory.parse_group, event))}, [event])


def get(request: OperationRequest) -> OperationResult:
    """Handles GetGroup, with one page of its users."""
    group = operation.get_group(request)
    members = {name: request.directory.users[name] for name in group.event.members if name in request.directory.users}
    page = operation.paginate(request, "Users", members, lambda user: users.format_user(user, is_summary=True))
    return OperationResult({"Group": _format_group(group.event), **page})


def list_(request: OperationRequest) -> OperationResult:
    """Handles ListGroups."""
    groups = operation.filter_by_path_prefix(request, request.directory.groups, lambda group: group.event.path)
    return OperationResult(operation.paginate(request, "Groups", groups, lambda group: _format_group(group.event)))


def list_for_user(request: OperationRequest) -> OperationResult:
    """Handles ListGroupsForUser."""
    groups = {group.name: group for group in request.directory.get_groups(operation.get_user(request).name)}
    return OperationResult(operation.paginate(request, "Groups", groups, lambda group: _format_group(group.event)))


def update(request: OperationRequest) -> OperationResult:
    """Handles UpdateGroup: changes the name or path. The group keeps its unique id."""
    old = operation.get_group(request).event
    name = request.get("NewGroupName", old.name)
    # After an unfinished rename, the group has both names. The call can then be repeated.
    others = (group.name for group in request.directory.groups.values() if group.unique_id != old.group_id)
    if name != old.name:
        operation.check_name_is_free(others, name, "Group with name")
    new = replace(old, entry=f"group/{name}", name=name, path=request.get("NewPath", old.path))
    operation.validate_policy(directory.parse_group, new)
    rename = renames.Rename({format_group_arn(old.name, old.path): format_group_arn(new.name, new.path)})
    renames.check_rename(request.directory, request.session, rename, "AccessDenied")
    return OperationResult(changes=[new] if name == old.name else [new, _mark_deleted(old)])


def list_renamed_arns(request: OperationRequest) -> list[str]:
    """Returns the ARN that the group will have after UpdateGroup. The caller needs permission for this ARN as well."""
    old = request.directory.groups.get(request.parameters["GroupName"])
    if old is None:
        return []
    return [format_group_arn(request.get("NewGroupName", old.name), request.get("NewPath", old.event.path))]


def delete(request: OperationRequest) -> OperationResult:
    """Handles DeleteGroup. The call is rejected if the group has users or policies."""
    group = operation.get_group(request)
    if group.event.members:
        raise operation.delete_conflict_error("remove users from group")
    operation.check_no_policies(group)
    return OperationResult(changes=[_mark_deleted(group.event)])


def add_user(request: OperationRequest) -> OperationResult:
    """Handles AddUserToGroup. No effect if the user is already in the group."""
    event = operation.get_group(request).event
    user = operation.get_user(request)
    if user.name in event.members:
        return OperationResult()
    operation.check_quota(len(request.directory.get_groups(user.name)) + 1, GROUPS_OF_USER_MAX, "GroupsPerUser")
    return OperationResult(changes=[replace(event, members=[*event.members, user.name])])


def remove_user(request: OperationRequest) -> OperationResult:
    """Handles RemoveUserFromGroup."""
    event = operation.get_group(request).event
    user = operation.get_user(request)
    if user.name not in event.members:
        raise operation.not_found_error(f"The user with name {user.name} in group {event.name}")
    return OperationResult(
        changes=[replace(event, members=[member for member in event.members if member != user.name])]
    )


def _mark_deleted(event: GroupChanged) -> GroupChanged:
    return replace(event, members=[], policies={}, attached=[], deleted=True)


def _format_group(event: GroupChanged) -> dict[str, Any]:
    """Formats a group for the API."""
    return {
        "Path": event.path,
        "GroupName": event.name,
        "GroupId": event.group_id,
        "Arn": format_group_arn(event.name, event.path),
        "CreateDate": operation.to_datetime(event.created_at_ms),
    }


OPERATIONS = {
    "CreateGroup": Operation(create, resource, changes=True),
    "GetGroup": Operation(get, resource),
    "ListGroups": Operation(list_, lambda _: format_group_arn("*")),
    "ListGroupsForUser": Operation(list_for_user, users.resource, context=users.build_condition_keys),
    "UpdateGroup": Operation(update, resource, changes=True, extra_resources=list_renamed_arns),
    "DeleteGroup": Operation(delete, resource, changes=True),
    "AddUserToGroup": Operation(add_user, resource, changes=True),
    "RemoveUserFromGroup": Operation(remove_user, resource, changes=True),
}
