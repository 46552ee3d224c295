"""Users, access keys and policies with boto3: AWS's API, its error codes, its pages."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from typing import Any

import botocore.exceptions
import pytest
from msgspec.structs import replace
from tests.cloud.iam import principals
from tests.cloud.iam.principals import call, rejected
from tests.cloud.kms.local_system import System
from tests.support.waiting import eventually

from sixfold.publisher import Publisher
from sixfold_functions.iam import aws_policies
from sixfold_functions.iam.api import service
from sixfold_functions.iam.api_call import CallRecorder
from sixfold_functions.iam.directory import read_directory

DECRYPT = {"Effect": "Allow", "Action": "kms:*", "Resource": "*"}
pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_secret_is_in_no_topic_and_is_returned_once(system: System) -> None:
    key = await principals.create_user(system, "alice", DECRYPT)
    iam = await principals.operator(system)
    await call(principals.client(system, "sts", key).get_caller_identity)
    response = await call(iam.list_access_keys, UserName="alice")
    assert "SecretAccessKey" not in json.dumps(response, default=str)
    record = await system.wait_for_audit_record("CreateAccessKey")
    assert (record["eventSource"], record["readOnly"]) == ("iam.amazonaws.com", False)
    assert record["requestParameters"]["userName"] == "alice"
    await system.wait_for_audit_record("GetCallerIdentity")
    for topic in ("iam.directory", "iam.calls", "kms.audit", "kms.requests"):
        for stored_record in await system.records(topic):
            assert key["SecretAccessKey"].encode() not in (stored_record.value or b"")


async def test_a_key_that_is_wrong_inactive_or_gone_signs_nothing(system: System) -> None:
    key = await principals.create_user(system, "alice", DECRYPT)
    iam = await principals.operator(system)
    sts = principals.client(system, "sts", key)
    kms = principals.client(system, "kms", key)
    wrong = principals.client(system, "sts", {**key, "SecretAccessKey": key["SecretAccessKey"][::-1]})
    assert await rejected(wrong.get_caller_identity) == ("SignatureDoesNotMatch", 403)
    unknown = principals.client(system, "sts", {**key, "AccessKeyId": "AKIA" + "A" * 16})
    assert await rejected(unknown.get_caller_identity) == ("InvalidClientTokenId", 403)
    names = {"UserName": "alice", "AccessKeyId": key["AccessKeyId"]}
    await call(iam.update_access_key, **names, Status="Inactive")
    assert (await call(iam.list_access_keys, UserName="alice"))["AccessKeyMetadata"][0]["Status"] == "Inactive"
    assert await rejected(sts.get_caller_identity) == ("InvalidClientTokenId", 403)
    assert (await rejected(kms.list_keys))[0] == "UnrecognizedClientException"
    await call(iam.update_access_key, **names, Status="Active")
    assert (await call(sts.get_caller_identity))["Arn"].endswith("user/alice")
    await call(iam.delete_access_key, **names)
    assert await rejected(sts.get_caller_identity) == ("InvalidClientTokenId", 403)
    assert await rejected(iam.delete_access_key, **names) == ("NoSuchEntity", 404)


async def test_a_user_may_what_its_policies_allow_and_nothing_else(system: System) -> None:
    actions = ["iam:*AccessKey*", "iam:GetUser"]
    own_keys = {"Effect": "Allow", "Action": actions, "Resource": f"{principals.ACCOUNT}:user/alice"}
    key = await principals.create_user(system, "alice", own_keys)
    iam = principals.client(system, "iam", key)
    assert (await call(iam.get_user))["User"]["UserName"] == "alice"
    assert len((await call(iam.list_access_keys))["AccessKeyMetadata"]) == 1
    assert (await call(iam.create_access_key))["AccessKey"]["UserName"] == "alice"
    assert await rejected(iam.create_user, UserName="mallory") == ("AccessDenied", 403)
    assert await rejected(iam.create_access_key, UserName="bob") == ("AccessDenied", 403)
    assert await rejected(iam.update_user, UserName="nobody") == ("AccessDenied", 403)
    assert await rejected(iam.update_group, GroupName="nobody") == ("AccessDenied", 403)
    assert (await rejected(principals.client(system, "kms", key).list_keys))[0] == "AccessDeniedException"
    await system.wait_for_audit_record("CreateUser", "AccessDenied")
    identity = (await system.wait_for_audit_record("ListKeys", "AccessDeniedException"))["userIdentity"]
    assert (identity["type"], identity["accessKeyId"]) == ("IAMUser", key["AccessKeyId"])
    await call((await principals.operator(system)).delete_user_policy, UserName="alice", PolicyName="own")
    system.clock.ahead_s += 1
    assert await rejected(iam.get_user) == ("AccessDenied", 403)


async def test_a_user_has_quotas_and_is_deleted_after_all_that_it_has(system: System) -> None:
    iam = await principals.operator(system)
    alice = {"UserName": "alice"}
    policy = {"UserName": "alice", "PolicyName": "p"}
    user = (await call(iam.create_user, **alice, Path="/team/", Tags=[{"Key": "team", "Value": "risk"}]))["User"]
    assert user["Arn"] == f"{principals.ACCOUNT}:user/team/alice"
    assert (await call(iam.get_user, **alice))["User"]["Tags"] == [{"Key": "team", "Value": "risk"}]
    assert await rejected(iam.create_user, UserName="with space") == ("ValidationError", 400)
    assert await rejected(iam.create_open_id_connect_provider, Url="https://[::1") == ("InvalidInput", 400)
    keys = [(await call(iam.create_access_key, **alice))["AccessKey"]["AccessKeyId"] for _ in range(2)]
    assert await rejected(iam.create_access_key, **alice) == ("LimitExceeded", 409)
    assert await rejected(iam.create_access_key) == ("ValidationError", 400)
    long = principals.document({**DECRYPT, "Resource": ["arn:aws:kms:local:000000000000:key/" + "x" * 90] * 20})
    assert await rejected(iam.put_user_policy, **policy, PolicyDocument=long) == ("LimitExceeded", 409)
    await call(iam.put_user_policy, **policy, PolicyDocument=principals.document(DECRYPT))
    assert await rejected(iam.delete_user, **alice) == ("DeleteConflict", 409)
    for key in keys:
        await call(iam.delete_access_key, **alice, AccessKeyId=key)
    assert await rejected(iam.delete_user, **alice) == ("DeleteConflict", 409)
    await call(iam.delete_user_policy, **policy)
    assert await rejected(iam.delete_user_policy, **policy) == ("NoSuchEntity", 404)
    await call(iam.delete_user, **alice)
    assert await rejected(iam.get_user, **alice) == ("NoSuchEntity", 404)


async def test_a_denial_that_would_deny_nothing_is_stored_nowhere(system: System) -> None:
    """Nor is a managed policy without a version."""
    iam = await principals.operator(system)
    kms = await principals.operator(system, "kms")
    sts = principals.client(system, "sts", await principals.create_user(system, "alice", principals.ALLOW_ALL))
    role = await principals.create_role(system, "r", principals.trust(f"{principals.ACCOUNT}:user/alice"))
    await call(iam.create_group, GroupName="g")
    good = principals.document({"Effect": "Deny", "Action": "iam:ListUsers", "Resource": "arn:aws:iam::*:user/*"})
    managed = (await call(iam.create_policy, PolicyName="good", PolicyDocument=good))["Policy"]["Arn"]
    key = (await call(kms.create_key))["KeyMetadata"]["KeyId"]
    statement = {"Effect": "Deny", "Action": "iam:ListUsers", "Resource": "user/x"}
    text = principals.document(statement)
    for store, parameters in (
        (iam.put_user_policy, {"UserName": "alice", "PolicyName": "p", "PolicyDocument": text}),
        (iam.put_group_policy, {"GroupName": "g", "PolicyName": "p", "PolicyDocument": text}),
        (iam.put_role_policy, {"RoleName": "r", "PolicyName": "p", "PolicyDocument": text}),
        (iam.create_policy, {"PolicyName": "p", "PolicyDocument": text}),
        (iam.create_policy_version, {"PolicyArn": managed, "PolicyDocument": text}),
        (iam.create_policy_version, {"PolicyArn": managed, "PolicyDocument": json.dumps({"Statement": DECRYPT})}),
        (sts.assume_role, {"RoleArn": role, "RoleSessionName": "session", "Policy": text}),
    ):
        assert await rejected(store, **parameters) == ("MalformedPolicyDocument", 400)
    key_policy = principals.document({**statement, "Principal": "*"}, {**principals.ALLOW_ALL, "Principal": "*"})
    assert await rejected(kms.put_key_policy, KeyId=key, Policy=key_policy) == ("MalformedPolicyDocumentException", 400)


async def test_lists_come_in_pages(system: System) -> None:
    iam = await principals.operator(system)
    names = [f"user-{number}" for number in range(7)]
    for name in names:
        await call(iam.create_user, UserName=name, Path="/a/" if name != "user-3" else "/b/")
    paginated = iam.get_paginator("list_users").paginate(PaginationConfig={"PageSize": 3})
    pages = await asyncio.to_thread(list, paginated)
    assert [len(page["Users"]) for page in pages] == [3, 3, 1]
    assert [user["UserName"] for page in pages for user in page["Users"]] == names
    only = await call(iam.list_users, PathPrefix="/b/")
    assert [user["UserName"] for user in only["Users"]] == ["user-3"]
    assert await rejected(iam.list_users, Marker="not one of ours!") == ("ValidationError", 400)


async def test_a_list_of_awss_policies_loads_no_document(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(aws_policies, "find")
    page = await call((await principals.operator(system)).list_policies, PathPrefix="/job-function/")
    [billing] = [policy for policy in page["Policies"] if policy["PolicyName"] == "Billing"]
    assert (billing["Arn"], billing["DefaultVersionId"][0]) == ("arn:aws:iam::aws:policy/job-function/Billing", "v")


@pytest.mark.parametrize("family", ["aws:ResourceTag", "iam:ResourceTag"])
async def test_each_call_on_a_user_or_role_has_its_tags(system: System, family: str) -> None:
    iam = await principals.operator(system)
    tags = [{"Key": "kept", "Value": "yes"}]
    deny = {**principals.ALLOW_ALL, "Effect": "Deny", "Condition": {"StringEquals": {f"{family}/Kept": "yes"}}}
    key = await principals.create_user(system, "alice", principals.ALLOW_ALL, deny)
    await call(iam.tag_user, UserName="alice", Tags=tags)
    role = await principals.create_role(system, "r", principals.trust("000000000000"), Tags=tags)
    await call(iam.create_instance_profile, InstanceProfileName="web")
    alice = principals.client(system, "iam", key)
    values: dict[str, Any] = {
        "UserName": "alice",
        "RoleName": "r",
        "PolicySourceArn": role,
        "AccessKeyId": key["AccessKeyId"],
        "InstanceProfileName": "web",
        "PolicyArn": "arn:aws:iam::aws:policy/ReadOnlyAccess",
        "SSHPublicKeyId": "A" * 20,
        "PermissionsBoundary": "arn:aws:iam::aws:policy/ReadOnlyAccess",
        "Encoding": "SSH",
        "Tags": tags,
        **dict.fromkeys(("ActionNames", "TagKeys"), ("iam:GetRole",)),
    }
    allowed = set()
    for method, name in alice.meta.method_to_api_mapping.items():
        shape = alice.meta.service_model.operation_model(name).input_shape
        if (
            name in service.OPERATIONS
            and shape
            and shape.members.keys() & {"UserName", "RoleName", "PolicySourceArn", "AccessKeyId"}
        ):
            parameters = {member: values.get(member, "Active") for member in shape.required_members}
            try:
                await call(getattr(alice, method), **parameters)
            except botocore.exceptions.ClientError as error:
                if error.response["Error"]["Code"] == "AccessDenied":
                    continue
            allowed.add(name)
    of_other_resources = {"AddUserToGroup", "RemoveUserFromGroup", "RemoveRoleFromInstanceProfile"}
    assert allowed == {"CreateUser", "CreateRole", *of_other_resources}
    sts = principals.client(system, "sts", key)
    assert (await rejected(sts.assume_role, RoleArn=role, RoleSessionName="session"))[0] == "AccessDenied"


async def test_a_deny_by_tag_protects_policies_providers_and_access_keys(system: System) -> None:
    iam = await principals.operator(system)
    tags = [{"Key": "kept", "Value": "yes"}]
    deny = {**principals.ALLOW_ALL, "Effect": "Deny", "Condition": {"Null": {"aws:ResourceTag/kept": "false"}}}
    key = await principals.create_user(system, "alice", principals.ALLOW_ALL, deny)
    await call(iam.tag_user, UserName="alice", Tags=tags)
    policy = await call(iam.create_policy, PolicyName="p", PolicyDocument=principals.document(DECRYPT), Tags=tags)
    await call(iam.create_open_id_connect_provider, Url="https://kept.example.com", Tags=tags)
    alice = principals.client(system, "iam", key)
    arn = f"{principals.ACCOUNT}:oidc-provider/kept.example.com"
    await rejected(alice.delete_open_id_connect_provider, OpenIDConnectProviderArn="https://kept.example.com")
    await call(alice.delete_open_id_connect_provider, OpenIDConnectProviderArn=arn.replace("0", "1"))
    await call(iam.get_open_id_connect_provider, OpenIDConnectProviderArn=arn)
    assert (await rejected(alice.delete_open_id_connect_provider, OpenIDConnectProviderArn=arn))[1] == 403
    assert (await rejected(alice.delete_policy, PolicyArn=policy["Policy"]["Arn"]))[1] == 403
    assert (await rejected(alice.get_access_key_last_used, AccessKeyId=key["AccessKeyId"]))[1] == 403


async def test_policies_and_grants_are_bound_to_unique_ids(system: System) -> None:
    iam = await principals.operator(system)
    kms = await principals.operator(system, "kms")
    arn = f"{principals.ACCOUNT}:user/alice"
    first = await principals.create_user(system, "alice")
    unique_id = (await call(iam.get_user, UserName="alice"))["User"]["UserId"]
    role = await principals.create_role(system, "r", principals.trust(arn))
    policy_key = await principals.create_key(system, {**principals.ALLOW_ALL, "Principal": {"AWS": arn}})
    granted = await principals.create_key(system)
    await call(kms.create_grant, KeyId=granted, GranteePrincipal=arn, Operations=["DescribeKey"])

    async def check_access(key: Mapping[str, Any]) -> list[bool]:
        own_kms = principals.client(system, "kms", key)
        sts = principals.client(system, "sts", key)
        calls = [
            call(own_kms.describe_key, KeyId=policy_key),
            call(own_kms.describe_key, KeyId=granted),
            call(sts.assume_role, RoleArn=role, RoleSessionName="session"),
        ]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return [not isinstance(outcome, Exception) for outcome in outcomes]

    assert await check_access(first) == [True, True, True]
    await call(iam.delete_access_key, UserName="alice", AccessKeyId=first["AccessKeyId"])
    await call(iam.delete_user, UserName="alice")
    assert await check_access(await principals.create_user(system, "alice")) == [False, False, False]
    assert unique_id in (await call(kms.get_key_policy, KeyId=policy_key))["Policy"]
    assert (await call(kms.list_grants, KeyId=granted))["Grants"][0]["GranteePrincipal"] == unique_id
    trust = (await call(iam.get_role, RoleName="r"))["Role"]["AssumeRolePolicyDocument"]
    assert trust["Statement"][0]["Principal"] == {"AWS": unique_id}
    parameters = {"RoleName": "r", "PolicyDocument": principals.trust(f"{principals.ACCOUNT}:user/never")}
    assert (await rejected(iam.update_assume_role_policy, **parameters))[0] == "MalformedPolicyDocument"


async def test_an_instance_profile_holds_one_role_that_its_maker_may_pass_on(system: System) -> None:
    iam = await principals.operator(system)
    service = {"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"}
    for name in ("web", "admin"):
        await principals.create_role(system, name, principals.document(service))
    web = {"InstanceProfileName": "web"}
    response = await call(iam.create_instance_profile, **web, Path="/apps/", Tags=[{"Key": "a", "Value": "b"}])
    assert response["InstanceProfile"]["Arn"] == f"{principals.ACCOUNT}:instance-profile/apps/web"
    assert response["InstanceProfile"]["InstanceProfileId"].startswith("AIPA")
    assert await rejected(iam.create_instance_profile, **web) == ("EntityAlreadyExists", 409)
    to_instances = {"StringEquals": {"iam:PassedToService": "ec2.amazonaws.com"}}
    role = f"{principals.ACCOUNT}:role/web"
    passing = {"Effect": "Allow", "Action": "iam:PassRole", "Resource": role, "Condition": to_instances}
    adding = {"Effect": "Allow", "Action": "iam:AddRoleToInstanceProfile", "Resource": "*"}
    alice = principals.client(system, "iam", await principals.create_user(system, "alice", adding, passing))
    assert await rejected(alice.add_role_to_instance_profile, **web, RoleName="admin") == ("AccessDenied", 403)
    await call(alice.add_role_to_instance_profile, **web, RoleName="web")
    assert await rejected(iam.add_role_to_instance_profile, **web, RoleName="admin") == ("LimitExceeded", 409)
    profiles = (await call(iam.list_instance_profiles_for_role, RoleName="web"))["InstanceProfiles"]
    assert [profile["Roles"][0]["RoleName"] for profile in profiles] == ["web"]
    assert (await call(iam.list_instance_profiles, PathPrefix="/other/"))["InstanceProfiles"] == []
    assert await rejected(iam.delete_instance_profile, **web) == ("DeleteConflict", 409)
    assert await rejected(iam.delete_role, RoleName="web") == ("DeleteConflict", 409)
    await call(iam.remove_role_from_instance_profile, **web, RoleName="web")
    await call(iam.tag_instance_profile, **web, Tags=[{"Key": "A", "Value": "c"}])
    assert (await call(iam.list_instance_profile_tags, **web))["Tags"] == [{"Key": "A", "Value": "c"}]
    await call(iam.untag_instance_profile, **web, TagKeys=["a"])
    assert (await call(iam.get_instance_profile, **web))["InstanceProfile"].get("Tags", []) == []
    await call(iam.delete_instance_profile, **web)


async def test_recreated_user_does_not_inherit_old_sessions(system: System) -> None:
    key = await principals.create_user(system, "alice", DECRYPT)
    session = (await call(principals.client(system, "sts", key).get_session_token))["Credentials"]
    kms = principals.client(system, "kms", session)
    await call(kms.list_keys)
    iam = await principals.operator(system)
    await call(iam.delete_access_key, UserName="alice", AccessKeyId=key["AccessKeyId"])
    await call(iam.delete_user_policy, UserName="alice", PolicyName="own")
    await call(iam.delete_user, UserName="alice")
    await principals.create_user(system, "alice", DECRYPT)
    system.clock.ahead_s += 1
    assert (await rejected(kms.list_keys))[0] == "AccessDeniedException"


async def test_a_change_fails_if_another_machine_changes_the_same_user_meanwhile(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    iam = await principals.operator(system)
    for name in ("alice", "bob"):
        await call(iam.create_user, UserName=name)
    alice = (await read_directory(system.process)).users["alice"].event
    record_call = CallRecorder.record_call

    async def change_alice_and_record(*args: Any, **fields: Any) -> None:
        await Publisher(system.bus, source="/tests", clock=system.clock).publish(replace(alice, tags={"team": "risk"}))
        await record_call(*args, **fields)

    monkeypatch.setattr(CallRecorder, "record_call", change_alice_and_record)  # between the decision and its change
    tags = [{"Key": "level", "Value": "3"}]
    await call(iam.tag_user, UserName="bob", Tags=tags)
    assert await rejected(iam.tag_user, UserName="alice", Tags=tags) == ("ConcurrentModification", 409)


async def test_the_last_use_of_a_role_is_its_last_session_or_call(system: System) -> None:
    iam = await principals.operator(system)
    trusted = principals.trust(f"{principals.ACCOUNT}:user/alice")
    sts = principals.client(system, "sts", await principals.create_user(system, "alice"))
    used = await principals.create_role(system, "used", trusted, DECRYPT, Path="/team/")
    unused = await principals.create_role(system, "unused", principals.trust(used))

    async def get_last_use(name: str) -> Mapping[str, Any]:
        return dict((await call(iam.get_role, RoleName=name))["Role"]["RoleLastUsed"])

    assert await rejected(sts.assume_role, RoleArn=unused, RoleSessionName="session") == ("AccessDenied", 403)
    credentials = (await call(sts.assume_role, RoleArn=used, RoleSessionName="session"))["Credentials"]
    assumed = await eventually(lambda: get_last_use("used"), "the session is known")
    assert assumed["Region"] == "local"
    assert await get_last_use("unused") == {}

    kms = principals.client(system, "kms", credentials)

    async def has_later_use() -> bool:
        await call(kms.list_keys)
        return bool((await get_last_use("used"))["LastUsedDate"] > assumed["LastUsedDate"])

    await eventually(has_later_use, "a call of the session is known")


async def test_what_iam_does_not_have_is_rejected(system: System) -> None:
    iam = await principals.operator(system)
    trusted = principals.trust(f"{principals.ACCOUNT}:root")
    arn = await principals.create_role(system, "r", trusted)
    simulation = {"PolicySourceArn": arn, "ActionNames": ["kms:Decrypt"]}
    for method, required, ignored in (
        (iam.update_role, {"RoleName": "r"}, {"MaxSigninSessionDuration": 3600}),
        (iam.create_role, {"RoleName": "s", "AssumeRolePolicyDocument": trusted}, {"MaxSigninSessionDuration": 3600}),
        (iam.simulate_principal_policy, simulation, {"CallerArn": arn}),
        (iam.simulate_principal_policy, simulation, {"ResourceOwner": "arn:aws:iam::111111111111:root"}),
        (iam.simulate_principal_policy, simulation, {"ResourceHandlingOption": "EC2-VPC-EBS"}),
    ):
        with pytest.raises(botocore.exceptions.ClientError, match=f"{next(iter(ignored))} is not supported"):
            await call(method, **required, **ignored)


async def test_a_missing_operation_of_aws_is_called_unsupported(system: System) -> None:
    iam = await principals.operator(system)
    with pytest.raises(botocore.exceptions.ClientError, match="Sixfold does not support iam:CreateSAMLProvider"):
        await call(iam.create_saml_provider, Name="login", SAMLMetadataDocument="x" * 1000)
