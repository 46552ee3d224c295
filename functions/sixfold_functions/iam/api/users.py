"""IAM API operations for users and their access keys. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from sixfold_events.types.iam import AccessKeyChanged, UserChanged
from sixfold_functions.iam import directory
from sixfold_functions.iam.api import operation
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import ACCOUNT, ROOT_ARN, User, user_arn
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.iam.sts import sessions
from sixfold_functions.policy import condition_keys

USERS_MAX, KEYS_MAX = 5000, 2
"""AWS's quotas: users per account, and access keys per user."""


def resource(ask: OperationRequest) -> str:
    """Returns the ARN of the user that the request names, for the permission check. The default is the caller."""
    own = ask.session.kind == sessions.USER and "UserName" not in ask.parameters
    name = ask.session.name if own else ask.get("UserName", "*")
    found = ask.directory.users.get(name)
    return found.arn if found is not None else user_arn(name, ask.get("Path", "/"))


def tags(ask: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    """Returns the values of the policy condition keys that describe the user's tags and permissions boundary."""
    found = ask.directory.users.get(ask.get("UserName", ask.session.name))
    own = {} if found is None else condition_keys.of_resource_tags(found.event.tags)
    return {**own, **operation.present(found), **operation.asked(ask)}


def create(ask: OperationRequest) -> OperationResult:
    """Handles CreateUser."""
    name, path = ask.parameters["UserName"], ask.get("Path", "/")
    if operation.taken(ask.directory.users, name):
        raise operation.exists(f"User with name {name}")
    operation.check_quota(len(ask.directory.users) + 1, USERS_MAX, "UsersPerAccount")
    event = UserChanged(
        entry=f"user/{name}",
        name=name,
        user_id=operation.unique_id("AIDA", ask.entropy),
        created_at_ms=ask.now_ms,
        path=path,
        tags=operation.merged({}, operation.tags_in(ask)),
        boundary=operation.wanted(ask),
    )
    operation.valid(directory.user_of, event)
    return OperationResult({"User": told(User(event, ()))}, [event])


def get(ask: OperationRequest) -> OperationResult:
    """Handles GetUser. Returns the caller if no user is named."""
    if "UserName" not in ask.parameters and ask.session.kind == sessions.ROOT:
        return OperationResult(
            {
                "User": {
                    "Path": "/",
                    "UserName": "root",
                    "UserId": ACCOUNT,
                    "Arn": ROOT_ARN,
                    "CreateDate": operation.at(0),
                }
            }
        )
    return OperationResult({"User": told(operation.user_of(ask))})


def list_(ask: OperationRequest) -> OperationResult:
    """Handles ListUsers."""
    users = operation.under_prefix(ask, ask.directory.users, lambda each: each.event.path)
    return OperationResult(operation.page(ask, "Users", users, lambda each: told(each, tags=False)))


def update(ask: OperationRequest) -> OperationResult:
    """Handles UpdateUser: changes the name or path. The user keeps its unique id, access keys and groups.

    A rename is stored in several steps. After each one, the access keys belong to a user who is in all the groups, and
    the call can be repeated.
    """
    old = operation.user_of(ask).event
    name = ask.get("NewUserName", old.name)
    others = (each.name for each in ask.directory.users.values() if each.unique_id != old.user_id)
    if name != old.name and operation.taken(others, name):
        raise operation.exists(f"User with name {name}")
    new = replace(old, entry=f"user/{name}", name=name, path=ask.get("NewPath", old.path))
    operation.valid(directory.user_of, new)
    if name == old.name:
        return OperationResult(changes=[new])
    keys = [replace(each, user=name) for each in ask.directory.keys_of(old.name)]
    groups = [each.event for each in ask.directory.groups_of(old.name)]
    joined = [replace(each, members=list(dict.fromkeys([*each.members, name]))) for each in groups]
    left = [replace(each, members=[member for member in each.members if member != old.name]) for each in joined]
    return OperationResult(changes=[new, *joined, *keys, *left, replace(old, tags={}, ssh_keys=[], deleted=True)])


def renamed(ask: OperationRequest) -> list[str]:
    """Returns the ARN that the user will have after the UpdateUser request `ask`; nothing if there is no such user.

    The caller needs permission for this new ARN as well as for the old one.
    """
    old = ask.directory.users.get(ask.parameters["UserName"])
    return [] if old is None else [user_arn(ask.get("NewUserName", old.name), ask.get("NewPath", old.event.path))]


def delete(ask: OperationRequest) -> OperationResult:
    """Handles DeleteUser. The call is rejected if the user has access keys, groups or policies."""
    user = operation.user_of(ask)
    if ask.directory.keys_of(user.name):
        raise operation.conflict("delete access keys")
    if ask.directory.groups_of(user.name):
        raise operation.conflict("remove users from group")
    if user.event.policies:
        raise operation.conflict("delete policies")
    if user.event.attached:
        raise operation.conflict("detach all policies")
    return OperationResult(changes=[replace(user.event, tags={}, ssh_keys=[], deleted=True)])


def tag(ask: OperationRequest) -> OperationResult:
    """Handles TagUser."""
    return operation.tag(ask, operation.user_of(ask).event)


def untag(ask: OperationRequest) -> OperationResult:
    """Handles UntagUser."""
    return operation.untag(ask, operation.user_of(ask).event)


def list_tags(ask: OperationRequest) -> OperationResult:
    """Handles ListUserTags."""
    return operation.list_tags(ask, operation.user_of(ask).event)


def told(user: User, *, tags: bool = True) -> dict[str, Any]:
    """Formats a user for the API."""
    answer = {
        "Path": user.event.path,
        "UserName": user.name,
        "UserId": user.unique_id,
        "Arn": user.arn,
        "CreateDate": operation.at(user.event.created_at_ms),
        **operation.told(user.event.boundary),
    }
    return {**answer, "Tags": operation.tags_told(user.event.tags)} if tags and user.event.tags else answer


def create_key(ask: OperationRequest) -> OperationResult:
    """Handles CreateAccessKey. Only this response contains the secret key."""
    user = operation.user_of(ask)
    operation.check_quota(len(ask.directory.keys_of(user.name)) + 1, KEYS_MAX, "AccessKeysPerUser")
    key_id = sessions.access_key_id(ask.entropy, sessions.LASTING)
    event = AccessKeyChanged(
        entry=f"access-key/{key_id}", access_key_id=key_id, user=user.name, created_at_ms=ask.now_ms
    )
    return OperationResult({"AccessKey": {**_key_told(event), "SecretAccessKey": ask.secret_of(key_id)}}, [event])


def list_keys(ask: OperationRequest) -> OperationResult:
    """Handles ListAccessKeys."""
    user = operation.user_of(ask)
    keys = {each.access_key_id: each for each in ask.directory.keys_of(user.name)}
    return OperationResult(operation.page(ask, "AccessKeyMetadata", keys, _key_told))


def update_key(ask: OperationRequest) -> OperationResult:
    """Handles UpdateAccessKey, which activates or deactivates an access key."""
    return OperationResult(changes=[replace(_key_of(ask), active=ask.parameters["Status"] == "Active")])


def delete_key(ask: OperationRequest) -> OperationResult:
    """Handles DeleteAccessKey."""
    return OperationResult(changes=[replace(_key_of(ask), active=False, deleted=True)])


def key_last_used(ask: OperationRequest) -> OperationResult:
    """Handles GetAccessKeyLastUsed, with a precision of one minute."""
    key = ask.directory.keys.get(ask.parameters["AccessKeyId"])
    if key is None:
        raise operation.no_such(f"The Access Key with id {ask.parameters['AccessKeyId']}")
    used = ask.directory.used.get(key.access_key_id)
    last: dict[str, Any] = {"ServiceName": "N/A", "Region": "N/A"}
    if used is not None:
        last = {"LastUsedDate": operation.at(used.used_at_ms), "ServiceName": used.service, "Region": used.region}
    return OperationResult({"UserName": key.user, "AccessKeyLastUsed": last})


def key_owner(ask: OperationRequest) -> str:
    """Returns the ARN of the user who owns the access key that the request names."""
    user = _owner(ask)
    return user.arn if user is not None else user_arn("*")


def _owner_tags(ask: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    user = _owner(ask)
    return {} if user is None else condition_keys.of_resource_tags(user.event.tags)


def _owner(ask: OperationRequest) -> User | None:
    key = ask.directory.keys.get(ask.parameters["AccessKeyId"])
    return ask.directory.users.get(key.user) if key is not None else None


def _key_of(ask: OperationRequest) -> AccessKeyChanged:
    user, key_id = operation.user_of(ask), ask.parameters["AccessKeyId"]
    key = ask.directory.keys.get(key_id)
    if key is None or key.user != user.name:
        raise operation.no_such(f"The Access Key with id {key_id}")
    return key


def _key_told(key: AccessKeyChanged) -> dict[str, Any]:
    return {
        "UserName": key.user,
        "AccessKeyId": key.access_key_id,
        "Status": "Active" if key.active else "Inactive",
        "CreateDate": operation.at(key.created_at_ms),
    }


OPERATIONS = {
    "CreateUser": Operation(create, resource, changes=True, context=operation.asked),
    "GetUser": Operation(get, resource, context=tags),
    "ListUsers": Operation(list_, lambda _: user_arn("")),
    "UpdateUser": Operation(update, resource, changes=True, context=tags, further=renamed),
    "DeleteUser": Operation(delete, resource, changes=True, context=tags),
    "TagUser": Operation(tag, resource, changes=True, context=tags),
    "UntagUser": Operation(untag, resource, changes=True, context=tags),
    "ListUserTags": Operation(list_tags, resource, context=tags),
    "PutUserPermissionsBoundary": Operation(operation.put(operation.user_of), resource, changes=True, context=tags),
    "DeleteUserPermissionsBoundary": Operation(
        operation.delete(operation.user_of), resource, changes=True, context=tags
    ),
    "CreateAccessKey": Operation(create_key, resource, changes=True, context=tags),
    "ListAccessKeys": Operation(list_keys, resource, context=tags),
    "UpdateAccessKey": Operation(update_key, resource, changes=True, context=tags),
    "DeleteAccessKey": Operation(delete_key, resource, changes=True, context=tags),
    "GetAccessKeyLastUsed": Operation(key_last_used, key_owner, context=_owner_tags),
}


# Read-only responses for user features that are not supported (MFA devices, login profiles). Tools query them
# before they delete a user.

_OF_USER = {
    "ListMFADevices": "MFADevices",
    "ListServiceSpecificCredentials": "ServiceSpecificCredentials",
    "ListSigningCertificates": "Certificates",
}


def _none(member: str) -> Callable[[OperationRequest], OperationResult]:
    def run(ask: OperationRequest) -> OperationResult:
        operation.user_of(ask)
        return OperationResult(operation.page(ask, member, {}, str))

    return run


def _no_devices(ask: OperationRequest) -> OperationResult:
    return OperationResult(operation.page(ask, "VirtualMFADevices", {}, str))


def _no_password(ask: OperationRequest) -> OperationResult:
    raise operation.no_such(f"Login Profile for User {operation.user_of(ask).name}")


def _no_password_to_delete(ask: OperationRequest) -> OperationResult:
    raise IamApiError("NoSuchEntity", f"Cannot find Login Profile for User {operation.user_of(ask).name}")


UNSUPPORTED_OPERATIONS = {
    **{name: Operation(_none(member), resource, context=tags) for name, member in _OF_USER.items()},
    "ListVirtualMFADevices": Operation(_no_devices, lambda _: user_arn("*")),
    "GetLoginProfile": Operation(_no_password, resource, context=tags),
    "DeleteLoginProfile": Operation(_no_password_to_delete, resource, context=tags),
}
