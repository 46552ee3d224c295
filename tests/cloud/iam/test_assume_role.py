"""AssumeRole and GetSessionToken with boto3: trust, external ids, tags, chains, and how a call came."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from botocore.awsrequest import AWSPreparedRequest
from tests.cloud.iam import principals
from tests.cloud.iam.principals import ALLOW_ALL, call, rejected
from tests.cloud.kms.local_system import ISSUER, System

from sixfold_functions.iam.tokens import development_issuer

DENIED = ("AccessDenied", 403)
pytestmark = pytest.mark.asyncio(loop_scope="module")
ASSUME = {"Effect": "Allow", "Action": ["sts:AssumeRole", "sts:TagSession"], "Resource": "*"}


async def assume(sts: Any, arn: str, **more: Any) -> Mapping[str, Any]:
    response = await call(sts.assume_role, RoleArn=arn, RoleSessionName="session", **more)
    return dict(response["Credentials"])


async def test_external_id_is_required_if_the_trust_policy_has_one(system: System) -> None:
    """Against the confused deputy. Who asked is in the trail."""
    key = await principals.create_user(system, "alice")
    condition = {"StringEquals": {"sts:ExternalId": "7f3a"}}
    arn = await principals.create_role(system, "r", principals.trust(f"{principals.ACCOUNT}:user/alice", condition))
    sts = principals.client(system, "sts", key)
    assert await assume(sts, arn, ExternalId="7f3a")
    for wrong in ({"ExternalId": "other"}, {}):
        assert await rejected(sts.assume_role, RoleArn=arn, RoleSessionName="session", **wrong) == DENIED
    for code in ("", "AccessDenied"):
        record = await system.wait_for_audit_record("AssumeRole", code)
        assert record["userIdentity"]["principalId"] == f"{principals.ACCOUNT}:user/alice"


async def test_a_deny_of_the_account_wins_over_an_allow_of_the_caller(system: System) -> None:
    sts = principals.client(system, "sts", await principals.create_user(system, "alice"))
    allow = {"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"AWS": f"{principals.ACCOUNT}:user/alice"}}
    deny = {**allow, "Effect": "Deny", "Principal": {"AWS": "000000000000"}}
    arn = await principals.create_role(system, "r", principals.document(allow, deny))
    assert await rejected(sts.assume_role, RoleArn=arn, RoleSessionName="session") == DENIED


async def test_a_session_along_a_chain_has_only_the_transitive_tags_and_an_hour_at_most(system: System) -> None:
    alice = principals.client(system, "sts", await principals.create_user(system, "alice"))
    actions = "sts:AssumeRole", "sts:TagSession"
    trusted = principals.trust(f"{principals.ACCOUNT}:user/alice", None, *actions)
    first = await principals.create_role(system, "first", trusted, ASSUME)
    condition = {"StringEquals": {"aws:PrincipalTag/team": "risk"}, "Null": {"aws:PrincipalTag/job": "true"}}
    trusted = principals.trust(first, None, *actions)
    tagged = {**ALLOW_ALL, "Condition": condition}
    second = await principals.create_role(system, "second", trusted, tagged, MaxSessionDuration=7200)
    tags = [{"Key": "team", "Value": "risk"}, {"Key": "job", "Value": "j1"}]
    chained_sts = principals.client(system, "sts", await assume(alice, first, Tags=tags, TransitiveTagKeys=["team"]))
    assert await call(
        principals.client(system, "kms", await assume(chained_sts, second, DurationSeconds=3600)).list_keys
    )
    longer = {"RoleArn": second, "RoleSessionName": "session", "DurationSeconds": 3601}
    assert await rejected(chained_sts.assume_role, **longer) == ("ValidationError", 400)


async def test_a_users_session_token_is_the_user_but_makes_no_users(system: System) -> None:
    alice = principals.client(system, "sts", await principals.create_user(system, "alice", ALLOW_ALL))
    credentials = (await call(alice.get_session_token, DurationSeconds=900))["Credentials"]
    sts = principals.client(system, "sts", credentials)
    assert (await call(sts.get_caller_identity))["Arn"] == f"{principals.ACCOUNT}:user/alice"
    assert await call(principals.client(system, "kms", credentials).create_key)
    assert await rejected(principals.client(system, "iam", credentials).list_users) == ("InvalidClientTokenId", 403)
    assert await rejected(sts.get_session_token) == DENIED


async def test_where_a_call_comes_from_and_who_calls_are_conditions(system: System) -> None:
    condition = {
        "IpAddress": {"aws:SourceIp": "127.0.0.0/8"},
        "StringEquals": {"aws:username": "alice", "aws:ResourceAccount": "000000000000"},
        "Bool": {"aws:ViaAWSService": "false", "aws:PrincipalIsAWSService": "false"},
        "StringLike": {"aws:userid": "AIDA*"},
        "ArnLike": {"aws:PrincipalArn": f"{principals.ACCOUNT}:user/*"},
        "DateGreaterThan": {"aws:CurrentTime": "2014-11-13T00:00:00Z"},
    }
    alice = await principals.create_user(system, "alice", {**ALLOW_ALL, "Condition": condition})
    bob = await principals.create_user(system, "bob", {**ALLOW_ALL, "Condition": condition})
    assert await call(principals.client(system, "kms", alice).create_key)
    assert await call(principals.client(system, "kms", alice).list_keys)
    assert (await rejected(principals.client(system, "kms", bob).list_keys))[0] == "AccessDeniedException"


async def test_a_roles_own_tags_count_in_key_policies(system: System) -> None:
    alice = principals.client(system, "sts", await principals.create_user(system, "alice"))
    trusted = principals.trust(f"{principals.ACCOUNT}:user/alice")
    arn = await principals.create_role(system, "r", trusted, Tags=[{"Key": "team", "Value": "risk"}])
    condition = {"StringEquals": {"aws:PrincipalTag/team": "risk"}}
    key_id = await principals.create_key(system, {**ALLOW_ALL, "Principal": {"AWS": arn}, "Condition": condition})
    kms = principals.client(system, "kms", await assume(alice, arn))
    assert await call(kms.disable_key, KeyId=key_id)
    await call((await principals.operator(system)).untag_role, RoleName="r", TagKeys=["team"])
    system.clock.ahead_s += 1
    assert (await rejected(kms.enable_key, KeyId=key_id))[0] == "AccessDeniedException"


TLS_ONLY = {"Bool": {"aws:SecureTransport": "true"}}
HERE_ONLY = {"StringEquals": {"aws:RequestedRegion": principals.REGION}}


def proxied(client: Any, scheme: str = "https") -> Any:
    """A client whose calls come through a proxy, which says how they came there."""

    def set_forwarded_proto(request: AWSPreparedRequest, **_: Any) -> None:
        request.headers["X-Forwarded-Proto"] = scheme

    client.meta.events.register("before-send", set_forwarded_proto)
    return client


async def test_a_key_that_is_for_tls_only_is_used_by_tls_only(system: System) -> None:
    key = await principals.create_user(system, "alice", ALLOW_ALL)
    without_tls = {"Bool": {"aws:SecureTransport": "false"}}
    deny = {"Effect": "Deny", "Principal": "*", "Action": "kms:*Key", "Resource": "*", "Condition": without_tls}
    key_parameter = {"KeyId": await principals.create_key(system, deny)}
    session = (await call(principals.client(system, "sts", key).get_session_token))["Credentials"]
    for credentials in (key, session):
        by_tls = proxied(principals.client(system, "kms", credentials))
        by_http = principals.client(system, "kms", credentials)
        for _ in range(2):
            assert await call(by_tls.generate_data_key, **key_parameter, KeySpec="AES_256")
            assert (await rejected(by_http.generate_data_key, **key_parameter, KeySpec="AES_256"))[
                0
            ] == "AccessDeniedException"
            assert (await rejected(proxied(by_http, "http").describe_key, **key_parameter))[
                0
            ] == "AccessDeniedException"
            assert await call(by_tls.enable_key, **key_parameter)
            assert (await rejected(principals.client(system, "kms", credentials).enable_key, **key_parameter))[
                0
            ] == "AccessDeniedException"
    assert (await rejected((await principals.operator(system, "kms")).describe_key, **key_parameter))[
        0
    ] == "AccessDeniedException"


async def test_a_role_is_for_one_region_and_assumed_by_tls(system: System) -> None:
    alice = principals.client(system, "sts", await principals.create_user(system, "alice"))
    trusted = principals.trust(f"{principals.ACCOUNT}:user/alice", TLS_ONLY)
    arn = await principals.create_role(system, "r", trusted, {**ALLOW_ALL, "Condition": HERE_ONLY})
    parameters = {"RoleArn": arn, "RoleSessionName": "session"}
    assert (await rejected(alice.assume_role, **parameters))[0] == "AccessDenied"
    credentials: Mapping[str, Any] = (await call(proxied(alice).assume_role, **parameters))["Credentials"]
    same_region = principals.client(system, "kms", credentials)
    other_region = principals.client(system, "kms", credentials, "us-east-1")
    for _ in range(2):
        assert await call(same_region.list_keys)
        assert (await rejected(other_region.list_keys))[0] == "AccessDeniedException"
    assert await call(same_region.create_key)
    assert (await rejected(other_region.create_key))[0] == "AccessDeniedException"


async def test_a_trust_policy_for_web_identities_can_use_the_roles_tags(system: System) -> None:
    issuer = development_issuer.format_issuer_url(ISSUER)
    values = {f"{issuer.removeprefix('https://')}:sub": "alice@example.com"}
    values |= {"aws:ResourceTag/open": "yes", "iam:ResourceTag/open": "yes"}
    arn = await principals.create_role(system, "r", principals.web_trust(issuer, {"StringEquals": values}))
    assume_role = principals.anonymous_sts(system).assume_role_with_web_identity
    parameters = {"RoleArn": arn, "RoleSessionName": "session", "WebIdentityToken": system.token()}
    assert (await rejected(assume_role, **parameters))[0] == "AccessDenied"
    await call((await principals.operator(system)).tag_role, RoleName="r", Tags=[{"Key": "open", "Value": "yes"}])
    assert await call(assume_role, **parameters)


async def test_a_web_identity_may_have_to_come_by_tls(system: System) -> None:
    issuer = development_issuer.format_issuer_url(ISSUER)
    claims = {f"{issuer.removeprefix('https://')}:sub": "alice@example.com", "aws:RequestedRegion": "local"}
    arn = await principals.create_role(system, "r", principals.web_trust(issuer, {"StringEquals": claims, **TLS_ONLY}))
    sts = principals.anonymous_sts(system)
    parameters = {"RoleArn": arn, "RoleSessionName": "session", "WebIdentityToken": system.token()}
    assert (await rejected(sts.assume_role_with_web_identity, **parameters))[0] == "AccessDenied"
    assert await call(proxied(sts).assume_role_with_web_identity, **parameters)
