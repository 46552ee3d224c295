"""IAM API operations for users and their access keys. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.iam import AccessKeyChanged, UserChanged
from sixfold_functions.iam import directory, renames
from sixfold_functions.iam.api import boundaries, operation
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import ACCOUNT, ROOT_ARN, User, format_user_arn
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.shared.policy import condition_keys

USERS_MAX = 5000
KEYS_MAX = 2
"""AWS's quotas: users per account, and access keys per user."""


def resource(request: OperationRequest) -> str:
    """Returns the ARN of the user that the request names, for the permission check. The default is the caller."""
    is_caller = request.session.kind == sessions.USER and "UserName" not in request.parameters
    name = request.session.name if is_caller else request.get("UserName", "*")
    user = request.directory.users.get(name)
    return user.arn if user is not None else format_user_arn(name, request.get("Path", "/"))


def build_condition_keys(request: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    """Returns the values of the policy condition keys that describe the user's tags and permissions boundary."""
    user = request.directory.users.get(request.get("UserName", request.session.name))
    return boundaries.build_entity_keys(request, user)


def create(request: OperationRequest) -> OperationResult:
    """Handles CreateUser."""
    name = request.parameters["UserName"]
    path = request.get("Path", "/")
    operation.check_name_is_free(request.directory.users, name, "User with name")
    operation.check_quota(len(request.directory.users) + 1, USERS_MAX, "UsersPerAccount")
    event = UserChanged(
        entry=f"user/{name}",
        name=name,
        user_id=operation.generate_unique_id("AIDA", request.entropy),
        created_at_ms=request.now_ms,
        path=path,
        tags=operation.add_request_tags(request, {}),
        boundary=boundaries.get_requested_boundary(request),
    )
    operation.validate_policy(directory.parse_user, event)
    return OperationResult({"User": format_user(User(event, ()))}, [event])


def get(request: OperationRequest) -> OperationResult:
    """Handles GetUser. Returns the caller if no user is named."""
    if "UserName" not in request.parameters and request.session.kind == sessions.ROOT:
        return OperationResult(
            {
                "User": {
                    "Path": "/",
                    "UserName": "root",
                    "UserId": ACCOUNT,
                    "Arn": ROOT_ARN,
                    "CreateDate": operation.to_datetime(0),
                }
            }
        )
    return OperationResult({"User": format_user(operation.get_user(request))})


def list_(request: OperationRequest) -> OperationResult:
    """Handles ListUsers."""
    users = operation.filter_by_path_prefix(request, request.directory.users, lambda user: user.event.path)
    return OperationResult(operation.paginate(request, "Users", users, lambda user: format_user(user, is_summary=True)))


def update(request: OperationRequest) -> OperationResult:
    """Handles UpdateUser: changes the name or path. The user keeps its unique id, access keys and groups.

    A rename is stored in several steps. After each one, the access keys belong to a user who is in all the groups, and
    the call can be repeated.
    """
    old = operation.get_user(request).event
    name = request.get("NewUserName", old.name)
    others = (user.name for user in request.directory.users.values() if user.unique_id != old.user_id)
    if name != old.name:
        operation.check_name_is_free(others, name, "User with name")
    new = replace(old, entry=f"user/{name}", name=name, path=request.get("NewPath", old.path))
    operation.validate_policy(directory.parse_user, new)
    renamed = User(new, ())
    rename = renames.Rename({format_user_arn(old.name, old.path): renamed.arn}, renamed, request.kms_keys)
    renames.check_rename(request.directory, request.session, rename, "AccessDenied")
    if name == old.name:
        return OperationResult(changes=[new])
    keys = [replace(key, user=name) for key in request.directory.get_access_keys(old.name)]
    groups = [group.event for group in request.directory.get_groups(old.name)]
    with_new_name = [replace(group, members=list(dict.fromkeys([*group.members, name]))) for group in groups]
    without_old_name = [
        replace(group, members=[member for member in group.members if member != old.name]) for group in with_new_name
    ]
    return OperationResult(
        changes=[new, *with_new_name, *keys, *without_old_name, replace(old, tags={}, ssh_keys=[], deleted=True)]
    )


def list_renamed_arns(request: OperationRequest) -> list[str]:
    """Returns the ARN that the user will have after the UpdateUser request `request`; nothing if there is no such user.

    The caller needs permission for this new ARN as well as for the old one.
    """
    old = request.directory.users.get(request.parameters["UserName"])
    if old is None:
        return []
    return [format_user_arn(request.get("NewUserName", old.name), request.get("NewPath", old.event.path))]


def delete(request: OperationRequest) -> OperationResult:
    """Handles DeleteUser. The call is rejected if the user has access keys, groups or policies."""
    user = operation.get_user(request)
    if request.directory.get_access_keys(user.name):
        raise operation.delete_conflict_error("delete access keys")
    if request.directory.get_groups(user.name):
        raise operation.delete_conflict_error("remove users from group")
    operation.check_no_policies(user)
    return OperationResult(changes=[replace(user.event, tags={}, ssh_keys=[], deleted=True)])


def format_user(user: User, *, is_summary: bool = False) -> dict[str, Any]:
    """Formats a user for the API. Omits the tags and the permissions boundary if `is_summary` is true."""
    description = {
        "Path": user.event.path,
        "UserName": user.name,
        "UserId": user.unique_id,
        "Arn": user.arn,
        "CreateDate": operation.to_datetime(user.event.created_at_ms),
    }
    if is_summary:
        return description
    tags = operation.format_tags(user.event.tags)
    return {**description, **boundaries.format_boundary(user.event.boundary), "Tags": tags or None}


def create_key(request: OperationRequest) -> OperationResult:
    """Handles CreateAccessKey. Only this response contains the secret key."""
    user = operation.get_user(request)
    keys = request.directory.get_access_keys(user.name)
    if created := next((key for key in keys if key.idempotency_key == request.idempotency_key), None):
        return OperationResult(_format_new_key(request, created))
    operation.check_quota(len(keys) + 1, KEYS_MAX, "AccessKeysPerUser")
    key_id = sessions.generate_access_key_id(request.entropy, sessions.USER_KEY_PREFIX)
    event = AccessKeyChanged(
        entry=f"access-key/{key_id}",
        access_key_id=key_id,
        user=user.name,
        created_at_ms=request.now_ms,
        idempotency_key=request.idempotency_key,
    )
    return OperationResult(_format_new_key(request, event), [event])


def _format_new_key(request: OperationRequest, key: AccessKeyChanged) -> dict[str, Any]:
    return {"AccessKey": {**_format_key(key), "SecretAccessKey": request.secret_of(key.access_key_id)}}


def list_keys(request: OperationRequest) -> OperationResult:
    """Handles ListAccessKeys."""
    user = operation.get_user(request)
    keys = {key.access_key_id: key for key in request.directory.get_access_keys(user.name)}
    return OperationResult(operation.paginate(request, "AccessKeyMetadata", keys, _format_key))


def update_key(request: OperationRequest) -> OperationResult:
    """Handles UpdateAccessKey, which activates or deactivates an access key."""
    return OperationResult(changes=[replace(_find_key(request), active=request.parameters["Status"] == "Active")])


def delete_key(request: OperationRequest) -> OperationResult:
    """Handles DeleteAccessKey."""
    return OperationResult(changes=[replace(_find_key(request), active=False, deleted=True)])


def get_key_last_used(request: OperationRequest) -> OperationResult:
    """Handles GetAccessKeyLastUsed, with a precision of one minute."""
    key = request.directory.keys.get(request.parameters["AccessKeyId"])
    if key is None:
        raise operation.not_found_error(f"The Access Key with id {request.parameters['AccessKeyId']}")
    used = request.directory.used.get(key.access_key_id)
    last: dict[str, Any] = {"ServiceName": "N/A", "Region": "N/A"}
    if used is not None:
        last = {
            "LastUsedDate": operation.to_datetime(used.used_at_ms),
            "ServiceName": used.service,
            "Region": used.region,
        }
    return OperationResult({"UserName": key.user, "AccessKeyLastUsed": last})


def get_key_owner_arn(request: OperationRequest) -> str:
    """Returns the ARN of the user who owns the access key that the request names."""
    user = _find_owner(request)
    return user.arn if user is not None else format_user_arn("*")


def _build_owner_tag_keys(request: OperationRequest) -> Mapping[str, tuple[str, ...]]:
    user = _find_owner(request)
    return {} if user is None else condition_keys.from_identity_tags(user.event.tags)


def _find_owner(request: OperationRequest) -> User | None:
    key = request.directory.keys.get(request.parameters["AccessKeyId"])
    return request.directory.users.get(key.user) if key is not None else None


def _find_key(request: OperationRequest) -> AccessKeyChanged:
    user = operation.get_user(request)
    key_id = request.parameters["AccessKeyId"]
    key = request.directory.keys.get(key_id)
    if key is None or key.user != user.name:
        raise operation.not_found_error(f"The Access Key with id {key_id}")
    return key


def _format_key(key: AccessKeyChanged) -> dict[str, Any]:
    return {
        "UserName": key.user,
        "AccessKeyId": key.access_key_id,
        "Status": "Active" if key.active else "Inactive",
        "CreateDate": operation.to_datetime(key.created_at_ms),
    }


OPERATIONS = {
    "CreateUser": Operation(create, resource, changes=True, context=boundaries.build_requested_boundary_keys),
    "GetUser": Operation(get, resource, context=build_condition_keys),
    "ListUsers": Operation(list_, lambda _: format_user_arn("")),
    "UpdateUser": Operation(
        update,
        resource,
        changes=True,
        context=build_condition_keys,
        extra_resources=list_renamed_arns,
        needs_kms_keys=True,
    ),
    "DeleteUser": Operation(delete, resource, changes=True, context=build_condition_keys),
    **operation.build_tag_operations(
        "User", lambda request: operation.get_user(request).event, resource, build_condition_keys
    ),
    **boundaries.build_operations("User", operation.get_user, resource, build_condition_keys),
    "CreateAccessKey": Operation(create_key, resource, changes=True, context=build_condition_keys),
    "ListAccessKeys": Operation(list_keys, resource, context=build_condition_keys),
    "UpdateAccessKey": Operation(update_key, resource, changes=True, context=build_condition_keys),
    "DeleteAccessKey": Operation(delete_key, resource, changes=True, context=build_condition_keys),
    "GetAccessKeyLastUsed": Operation(get_key_last_used, get_key_owner_arn, context=_build_owner_tag_keys),
}


# Read-only responses for user features that are not supported (MFA devices, login profiles). Tools query them
# before they delete a user.

_EMPTY_LIST_MEMBERS = {
    "ListMFADevices": "MFADevices",
    "ListServiceSpecificCredentials": "ServiceSpecificCredentials",
    "ListSigningCertificates": "Certificates",
}


def _build_empty_list_handler(member: str) -> Callable[[OperationRequest], OperationResult]:
    def run(request: OperationRequest) -> OperationResult:
        operation.get_user(request)
        return OperationResult(operation.paginate(request, member, {}, str))

    return run


def _list_virtual_mfa_devices(request: OperationRequest) -> OperationResult:
    return OperationResult(operation.paginate(request, "VirtualMFADevices", {}, str))


def _get_login_profile(request: OperationRequest) -> OperationResult:
    raise operation.not_found_error(f"Login Profile for User {operation.get_user(request).name}")


def _delete_login_profile(request: OperationRequest) -> OperationResult:
    raise AwsError("NoSuchEntity", f"Cannot find Login Profile for User {operation.get_user(request).name}")


UNSUPPORTED_OPERATIONS = {
    **{
        name: Operation(_build_empty_list_handler(member), resource, context=build_condition_keys)
        for name, member in _EMPTY_LIST_MEMBERS.items()
    },
    "ListVirtualMFADevices": Operation(_list_virtual_mfa_devices, lambda _: format_user_arn("*")),
    "GetLoginProfile": Operation(_get_login_profile, resource, context=build_condition_keys),
    "DeleteLoginProfile": Operation(_delete_login_profile, resource, context=build_condition_keys),
}
