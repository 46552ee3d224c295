"""IAM API operations for groups. Does no I/O."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from sixfold_events.types.iam import GroupChanged
from sixfold_functions.iam import directory
from sixfold_functions.iam.api import operation, users
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import group_arn

GROUPS_MAX, GROUPS_OF_USER_MAX = 300, 10
"""AWS's quotas per account and per user."""


def resource(ask: OperationRequest) -> str:
    """Returns the ARN of the group that the request names, for the permission check."""
    name = ask.get("GroupName", "*")
    found = ask.directory.groups.get(name)
    return found.arn if found is not None else group_arn(name, ask.get("Path", "/"))


def create(ask: OperationRequest) -> OperationResult:
    """Handles CreateGroup."""
    name = ask.parameters["GroupName"]
    if operation.taken(ask.directory.groups, name):
        raise operation.exists(f"Group with name {name}")
    operation.check_quota(len(ask.directory.groups) + 1, GROUPS_MAX, "GroupsPerAccount")
    event = GroupChanged(
        entry=f"group/{name}",
        name=name,
        group_id=operation.unique_id("AGPA", ask.entropy),
        created_at_ms=ask.now_ms,
        path=ask.get("Path", "/"),
    )
    return OperationResult({"Group": _formatted(operation.valid(directory.group_of, event))}, [event])


def get(ask: OperationRequest) -> OperationResult:
    """Handles GetGroup, with one page of its users."""
    group = operation.group_of(ask)
    members = {name: ask.directory.users[name] for name in group.event.members if name in ask.directory.users}
    page = operation.page(ask, "Users", members, lambda each: users.told(each, tags=False))
    return OperationResult({"Group": _formatted(group.event), **page})


def list_(ask: OperationRequest) -> OperationResult:
    """Handles ListGroups."""
    found = operation.under_prefix(ask, ask.directory.groups, lambda each: each.event.path)
    return OperationResult(operation.page(ask, "Groups", found, lambda each: _formatted(each.event)))


def list_of_user(ask: OperationRequest) -> OperationResult:
    """Handles ListGroupsForUser."""
    found = {each.name: each for each in ask.directory.groups_of(operation.user_of(ask).name)}
    return OperationResult(operation.page(ask, "Groups", found, lambda each: _formatted(each.event)))


def update(ask: OperationRequest) -> OperationResult:
    """Handles UpdateGroup: changes the name or path. The group keeps its unique id."""
    old = operation.group_of(ask).event
    name = ask.get("NewGroupName", old.name)
    # After an unfinished rename, the group has both names. The call can then be repeated.
    others = (each.name for each in ask.directory.groups.values() if each.unique_id != old.group_id)
    if name != old.name and operation.taken(others, name):
        raise operation.exists(f"Group with name {name}")
    new = replace(old, entry=f"group/{name}", name=name, path=ask.get("NewPath", old.path))
    operation.valid(directory.group_of, new)
    return OperationResult(changes=[new] if name == old.name else [new, _gone(old)])


def renamed(ask: OperationRequest) -> list[str]:
    """Returns the ARN that the group will have after UpdateGroup. The caller needs permission for this ARN as well."""
    old = ask.directory.groups.get(ask.parameters["GroupName"])
    return [] if old is None else [group_arn(ask.get("NewGroupName", old.name), ask.get("NewPath", old.event.path))]


def delete(ask: OperationRequest) -> OperationResult:
    """Handles DeleteGroup. The call is rejected if the group has users or policies."""
    event = operation.group_of(ask).event
    if event.members:
        raise operation.conflict("remove users from group")
    if event.policies:
        raise operation.conflict("delete policies")
    if event.attached:
        raise operation.conflict("detach all policies")
    return OperationResult(changes=[_gone(event)])


def add_user(ask: OperationRequest) -> OperationResult:
    """Handles AddUserToGroup. No effect if the user is already in the group."""
    event, user = operation.group_of(ask).event, operation.user_of(ask)
    if user.name in event.members:
        return OperationResult()
    operation.check_quota(len(ask.directory.groups_of(user.name)) + 1, GROUPS_OF_USER_MAX, "GroupsPerUser")
    return OperationResult(changes=[replace(event, members=[*event.members, user.name])])


def remove_user(ask: OperationRequest) -> OperationResult:
    """Handles RemoveUserFromGroup."""
    event, user = operation.group_of(ask).event, operation.user_of(ask)
    if user.name not in event.members:
        raise operation.no_such(f"The user with name {user.name} in group {event.name}")
    return OperationResult(changes=[replace(event, members=[each for each in event.members if each != user.name])])


def _gone(event: GroupChanged) -> GroupChanged:
    return replace(event, members=[], policies={}, attached=[], deleted=True)


def _formatted(event: GroupChanged) -> dict[str, Any]:
    """Formats a group for the API."""
    return {
        "Path": event.path,
        "GroupName": event.name,
        "GroupId": event.group_id,
        "Arn": group_arn(event.name, event.path),
        "CreateDate": operation.at(event.created_at_ms),
    }


OPERATIONS = {
    "CreateGroup": Operation(create, resource, changes=True),
    "GetGroup": Operation(get, resource),
    "ListGroups": Operation(list_, lambda _: group_arn("*")),
    "ListGroupsForUser": Operation(list_of_user, users.resource, context=users.tags),
    "UpdateGroup": Operation(update, resource, changes=True, further=renamed),
    "DeleteGroup": Operation(delete, resource, changes=True),
    "AddUserToGroup": Operation(add_user, resource, changes=True),
    "RemoveUserFromGroup": Operation(remove_user, resource, changes=True),
}
