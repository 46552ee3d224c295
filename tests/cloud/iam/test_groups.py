"""Groups of users, and permissions boundaries, with boto3: AWS's API and what they mean for who may do what."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from tests.cloud.iam import principals
from tests.cloud.iam.principals import call, rejected
from tests.cloud.kms.local_system import System

from sixfold_functions.iam.api import groups, operation, users
from sixfold_functions.iam.authorization import Caller
from sixfold_functions.iam.directory import Directory, read_directory
from sixfold_functions.iam.explain import build_session

KEYS = {"Effect": "Allow", "Action": "kms:*", "Resource": "*"}
pytestmark = pytest.mark.asyncio(loop_scope="module")
READ_ONLY = {"Effect": "Allow", "Action": ["kms:List*", "kms:Describe*"], "Resource": "*"}


async def create_policy(system: System, name: str, *statements: Mapping[str, Any]) -> str:
    iam = await principals.operator(system)
    response = await call(iam.create_policy, PolicyName=name, PolicyDocument=principals.document(*statements))
    return str(response["Policy"]["Arn"])


async def test_a_user_may_what_its_groups_allow_as_long_as_it_is_in_them(system: System) -> None:
    iam = await principals.operator(system)
    kms = principals.client(system, "kms", await principals.create_user(system, "alice"))
    assert (await rejected(kms.list_keys))[0] == "AccessDeniedException"
    await call(iam.create_group, GroupName="developers", Path="/team/")
    reading = await create_policy(system, "reading", READ_ONLY)
    await call(iam.attach_group_policy, GroupName="developers", PolicyArn=reading)
    await call(iam.add_user_to_group, GroupName="developers", UserName="alice")
    system.clock.ahead_s += 1
    await call(kms.list_keys)
    assert (await rejected(kms.create_key))[0] == "AccessDeniedException"
    response = await call(iam.list_groups_for_user, UserName="alice")
    assert [listed_group["Arn"] for listed_group in response["Groups"]] == [
        f"{principals.ACCOUNT}:group/team/developers"
    ]
    await call(iam.remove_user_from_group, GroupName="developers", UserName="alice")
    system.clock.ahead_s += 1
    assert (await rejected(kms.list_keys))[0] == "AccessDeniedException"


async def test_a_group_is_deleted_after_all_that_it_has(system: System) -> None:
    iam = await principals.operator(system)
    group = {"GroupName": "developers"}
    user = {"UserName": "alice"}
    created_group = (await call(iam.create_group, **group))["Group"]
    assert created_group["GroupId"].startswith("AGPA")
    assert await rejected(iam.add_user_to_group, **group, **user) == ("NoSuchEntity", 404)
    await call(iam.create_user, **user)
    for _ in range(2):
        await call(iam.add_user_to_group, **group, **user)
    assert await rejected(iam.delete_user, **user) == ("DeleteConflict", 409)
    await call(iam.update_group, **group, NewGroupName="builders", NewPath="/team/")
    assert await rejected(iam.get_group, **group) == ("NoSuchEntity", 404)
    group = {"GroupName": "builders"}
    response = await call(iam.get_group, **group)
    assert (response["Group"]["GroupId"], response["Group"]["Path"]) == (created_group["GroupId"], "/team/")
    assert [listed_user["UserName"] for listed_user in response["Users"]] == ["alice"]
    await call(iam.remove_user_from_group, **group, **user)
    assert await rejected(iam.remove_user_from_group, **group, **user) == ("NoSuchEntity", 404)
    reading = await create_policy(system, "reading", READ_ONLY)
    await call(iam.attach_group_policy, **group, PolicyArn=reading)
    entities = await call(iam.list_entities_for_policy, PolicyArn=reading)
    assert [listed_group["GroupName"] for listed_group in entities["PolicyGroups"]] == ["builders"]
    assert await rejected(iam.delete_policy, PolicyArn=reading) == ("DeleteConflict", 409)
    assert await rejected(iam.delete_group, **group) == ("DeleteConflict", 409)
    await call(iam.detach_group_policy, **group, PolicyArn=reading)
    await call(iam.delete_group, **group)
    assert (await call(iam.list_groups))["Groups"] == []


async def test_no_policy_allows_more_than_the_boundary(system: System) -> None:
    iam = await principals.operator(system)
    limit = await create_policy(system, "limit", READ_ONLY)
    kms = principals.client(system, "kms", await principals.create_user(system, "alice", KEYS))
    await call(kms.create_key)
    await call(iam.put_user_permissions_boundary, UserName="alice", PermissionsBoundary=limit)
    system.clock.ahead_s += 1
    await call(kms.list_keys)
    assert (await rejected(kms.create_key))[0] == "AccessDeniedException"
    assert await rejected(iam.delete_policy, PolicyArn=limit) == ("DeleteConflict", 409)
    assert (await call(iam.get_policy, PolicyArn=limit))["Policy"]["PermissionsBoundaryUsageCount"] == 1
    bounded = await call(iam.list_entities_for_policy, PolicyArn=limit, PolicyUsageFilter="PermissionsBoundary")
    assert [listed_user["UserName"] for listed_user in bounded["PolicyUsers"]] == ["alice"]
    parameters = {
        "PolicySourceArn": f"{principals.ACCOUNT}:user/alice",
        "ActionNames": ["kms:CreateKey", "kms:ListKeys"],
    }
    assert [
        (evaluation["EvalDecision"], evaluation["PermissionsBoundaryDecisionDetail"]["AllowedByPermissionsBoundary"])
        for evaluation in (await call(iam.simulate_principal_policy, **parameters))["EvaluationResults"]
    ] == [("implicitDeny", False), ("allowed", True)]
    await call(iam.delete_user_policy, UserName="alice", PolicyName="own")
    system.clock.ahead_s += 1
    assert (await rejected(kms.list_keys))[0] == "AccessDeniedException"
    await call(iam.delete_user_permissions_boundary, UserName="alice")
    await call(iam.delete_policy, PolicyArn=limit)


async def test_a_simulation_finds_an_explicit_deny_in_the_context_that_it_is_given(system: System) -> None:
    deny = {**KEYS, "Effect": "Deny", "Condition": {"StringEquals": {"aws:RequestTag/team": "risk"}}}
    await principals.create_user(system, "alice", KEYS, deny)
    iam = await principals.operator(system)
    parameters = {"PolicySourceArn": f"{principals.ACCOUNT}:user/alice", "ActionNames": ["kms:Decrypt"]}
    entry = {"ContextKeyName": "aws:RequestTag/team", "ContextKeyValues": ["risk"], "ContextKeyType": "string"}
    for entries, decision in (([{"ContextKeyType": "string"}], "allowed"), ([entry], "explicitDeny")):
        [evaluation] = (await call(iam.simulate_principal_policy, **parameters, ContextEntries=entries))[
            "EvaluationResults"
        ]
        assert evaluation["EvalDecision"] == decision


async def test_a_simulation_needs_permission_for_the_real_path(system: System) -> None:
    only = {"Effect": "Allow", "Action": "iam:Simulate*", "Resource": f"{principals.ACCOUNT}:user/dev/*"}
    iam = principals.client(system, "iam", await principals.create_user(system, "alice", only))
    parameters = {"PolicySourceArn": f"{principals.ACCOUNT}:user/dev/alice", "ActionNames": ["kms:Decrypt"]}
    assert await rejected(iam.simulate_principal_policy, **parameters) == ("AccessDenied", 403)


async def test_interrupted_rename_keeps_keys_in_their_groups_and_can_be_repeated(system: System) -> None:
    iam = await principals.operator(system)
    key = (await principals.create_user(system, "alice"))["AccessKeyId"]
    await call(iam.create_group, GroupName="g")
    await call(iam.add_user_to_group, GroupName="g", UserName="alice")
    stored = await read_directory(system.process)
    directory = Directory(users=dict(stored.users), groups=dict(stored.groups), keys=dict(stored.keys))
    names = {"UserName": "alice", "NewUserName": "bob", "GroupName": "g", "NewGroupName": "h"}
    caller = Caller(session=build_session(directory, "user/alice", 0, tags={}), source_ip="", is_tls=False, region="")
    request = operation.OperationRequest(names, directory, caller, 0, bytes, str, "call")
    for update in (users.update, groups.update):
        for change in update(request).changes[:-1]:
            directory.apply(change)
            assert directory.get_groups(directory.keys[key].user)
        for change in update(request).changes:
            directory.apply(change)
    assert (list(directory.users), list(directory.groups), directory.groups["h"].event.members) == (
        ["bob"],
        ["h"],
        ["bob"],
    )


async def test_a_keys_policy_reaches_a_user_past_its_boundary_and_no_role(system: System) -> None:
    iam = await principals.operator(system)
    limit = await create_policy(system, "limit", READ_ONLY)
    alice = principals.client(system, "kms", await principals.create_user(system, "alice"))
    role = await principals.create_role(system, "app", principals.trust("000000000000"), PermissionsBoundary=limit)
    sts = await principals.operator(system, "sts")
    session = (await call(sts.assume_role, RoleArn=role, RoleSessionName="app"))["Credentials"]
    app = principals.client(system, "kms", session)
    await call(iam.put_user_permissions_boundary, UserName="alice", PermissionsBoundary=limit)
    key = await principals.create_key(
        system, {**KEYS, "Principal": {"AWS": [f"{principals.ACCOUNT}:user/alice", role]}}
    )
    system.clock.ahead_s += 1
    await call(alice.encrypt, KeyId=key, Plaintext=b"hello")
    assert (await rejected(app.encrypt, KeyId=key, Plaintext=b"hello"))[0] == "AccessDeniedException"
    denying = principals.document(READ_ONLY, {"Effect": "Deny", "Action": "kms:Encrypt", "Resource": "*"})
    await call(iam.create_policy_version, PolicyArn=limit, PolicyDocument=denying, SetAsDefault=True)
    system.clock.ahead_s += 1
    assert (await rejected(alice.encrypt, KeyId=key, Plaintext=b"hello"))[0] == "AccessDeniedException"


async def test_policy_can_require_a_boundary_for_new_users(system: System) -> None:
    limit = await create_policy(system, "limit", READ_ONLY)
    other = await create_policy(system, "other", KEYS)
    within = {"StringEquals": {"iam:PermissionsBoundary": limit}}
    actions = ["iam:CreateUser", "iam:PutUserPolicy", "iam:PutUserPermissionsBoundary"]
    making = {"Effect": "Allow", "Action": actions, "Resource": "*", "Condition": within}
    iam = principals.client(system, "iam", await principals.create_user(system, "lead", making))
    assert await rejected(iam.create_user, UserName="new") == ("AccessDenied", 403)
    assert await rejected(iam.create_user, UserName="new", PermissionsBoundary=other) == ("AccessDenied", 403)
    await call(iam.create_user, UserName="new", PermissionsBoundary=limit)
    policy = {"UserName": "new", "PolicyName": "p", "PolicyDocument": principals.document(KEYS)}
    await call(iam.put_user_policy, **policy)
    assert await rejected(iam.put_user_policy, **{**policy, "UserName": "lead"}) == ("AccessDenied", 403)
    boundary = {"UserName": "new", "PermissionsBoundary": other}
    assert await rejected(iam.put_user_permissions_boundary, **boundary) == ("AccessDenied", 403)
    assert await rejected(iam.delete_user_permissions_boundary, UserName="new") == ("AccessDenied", 403)
    operator = await principals.operator(system)
    unknown = f"{principals.ACCOUNT}:policy/unknown"
    assert await rejected(operator.create_user, UserName="x", PermissionsBoundary=unknown) == ("NoSuchEntity", 404)
