"""Sessions for federated users, and for tokens of other issuers."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest
from tests.cloud.iam import principals
from tests.cloud.iam.principals import ALLOW_ALL, call, rejected
from tests.cloud.kms.local_system import ISSUER, System

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.iam.client import Credentials, StsError, assume_role
from sixfold_functions.iam.directory import SINGLE_USE_TAG, format_issuer_arn
from sixfold_functions.iam.sts.service import TokenReplayCache
from sixfold_functions.iam.tokens import development_issuer

DENIED = ("AccessDenied", 403)
pytestmark = pytest.mark.asyncio(loop_scope="module")
KEYS = {"Effect": "Allow", "Action": "kms:*", "Resource": "*"}
LISTING = principals.document(
    {"Effect": "Allow", "Action": ["kms:ListKeys", "kms:DescribeKey", "iam:*"], "Resource": "*"}
)
FEDERATE = {
    "Effect": "Allow",
    "Action": "sts:GetFederationToken",
    "Resource": "arn:aws:sts::000000000000:federated-user/guest-*",
}


async def federate(sts: Any, name: str = "guest-1", **more: Any) -> Mapping[str, Any]:
    """The credentials of whom `sts` lets in."""
    credentials: Mapping[str, Any] = (await call(sts.get_federation_token, Name=name, **more))["Credentials"]
    return credentials


async def test_a_guest_may_do_what_both_the_session_policy_and_the_user_allow(system: System) -> None:
    alice = principals.client(system, "sts", await principals.create_user(system, "alice", KEYS, FEDERATE))
    response = await call(alice.get_federation_token, Name="guest-1", Policy=LISTING, DurationSeconds=900)
    arn = "arn:aws:sts::000000000000:federated-user/guest-1"
    caller = await call(principals.client(system, "sts", response["Credentials"]).get_caller_identity)
    assert (caller["Arn"], caller["UserId"]) == (arn, "000000000000:guest-1")
    kms = principals.client(system, "kms", response["Credentials"])
    assert await call(kms.list_keys)
    assert (await rejected(kms.create_key))[0] == "AccessDeniedException"
    wide = principals.client(system, "kms", await federate(alice, Policy=principals.document(ALLOW_ALL)))
    assert await call(wide.create_key)
    none = principals.client(system, "kms", await federate(alice))
    assert (await rejected(none.list_keys))[0] == "AccessDeniedException"
    record = await system.wait_for_audit_record("GetFederationToken")
    assert record["userIdentity"]["principalId"] == f"{principals.ACCOUNT}:user/alice"
    assert (await system.wait_for_audit_record("CreateKey"))["userIdentity"]["type"] == "FederatedUser"


async def test_a_guest_opens_no_session_and_makes_no_users(system: System) -> None:
    alice = principals.client(system, "sts", await principals.create_user(system, "alice", ALLOW_ALL))
    role = await principals.create_role(system, "r", principals.trust("000000000000"), ALLOW_ALL)
    guest = await federate(alice, Policy=principals.document(ALLOW_ALL))
    sts = principals.client(system, "sts", guest)
    assert await rejected(sts.get_federation_token, Name="guest-2") == DENIED
    assert await rejected(sts.get_session_token) == DENIED
    assert await rejected(sts.assume_role, RoleArn=role, RoleSessionName="session") == DENIED
    assert await rejected(principals.client(system, "iam", guest).list_users) == ("InvalidClientTokenId", 403)


async def test_federation_needs_a_policy_for_the_name_and_an_access_key(system: System) -> None:
    key = await principals.create_user(system, "alice", KEYS, FEDERATE)
    alice = principals.client(system, "sts", key)
    assert await rejected(alice.get_federation_token, Name="other") == DENIED
    tags = [{"Key": "team", "Value": "risk"}]
    assert await rejected(alice.get_federation_token, Name="guest-1", Tags=tags) == DENIED
    session = principals.client(system, "sts", (await call(alice.get_session_token))["Credentials"])
    assert await rejected(session.get_federation_token, Name="guest-1") == DENIED
    unknown = [{"arn": f"{principals.ACCOUNT}:policy/none-such"}]
    assert await rejected(alice.get_federation_token, Name="guest-1", PolicyArns=unknown) == ("ValidationError", 400)
    operator = await principals.operator(system, "sts")
    kms = principals.client(system, "kms", await federate(operator, "anybody", Policy=LISTING))
    assert await call(kms.list_keys)
    assert (await rejected(kms.create_key))[0] == "AccessDeniedException"
    assert await rejected(operator.get_federation_token, Name="any", DurationSeconds=3601) == ("ValidationError", 400)


async def test_a_guests_tags_are_seen_by_policies(system: System) -> None:
    condition = {"StringEquals": {"aws:PrincipalTag/team": "risk"}}
    tagging = {**FEDERATE, "Action": ["sts:GetFederationToken", "sts:TagSession"]}
    alice = principals.client(system, "sts", await principals.create_user(system, "alice", KEYS, tagging))
    await call((await principals.operator(system)).tag_user, UserName="alice", Tags=[{"Key": "Team", "Value": "sales"}])
    narrowed = principals.document({**KEYS, "Condition": condition})
    risk = await federate(alice, Policy=narrowed, Tags=[{"Key": "team", "Value": "risk"}])
    assert await call(principals.client(system, "kms", risk).list_keys)
    sales = await federate(alice, Policy=narrowed)
    assert (await rejected(principals.client(system, "kms", sales).list_keys))[0] == "AccessDeniedException"


async def test_user_cannot_bypass_a_deny_with_a_federated_session(system: System) -> None:
    alice = principals.client(system, "sts", await principals.create_user(system, "alice", ALLOW_ALL))
    deny = {**KEYS, "Effect": "Deny", "Principal": {"AWS": f"{principals.ACCOUNT}:user/alice"}}
    denied_key = await principals.create_key(system, deny)
    allowed_key = await principals.create_key(system)
    kms = principals.client(system, "kms", await federate(alice, Policy=principals.document(ALLOW_ALL)))
    assert await call(kms.describe_key, KeyId=allowed_key)
    assert (await rejected(kms.describe_key, KeyId=denied_key))[0] == "AccessDeniedException"
    iam = await principals.operator(system)
    [key] = (await call(iam.list_access_keys, UserName="alice"))["AccessKeyMetadata"]
    await call(iam.delete_access_key, UserName="alice", AccessKeyId=key["AccessKeyId"])
    await call(iam.delete_user_policy, UserName="alice", PolicyName="own")
    await call(iam.delete_user, UserName="alice")
    system.clock.ahead_s += 1
    assert (await rejected(kms.describe_key, KeyId=allowed_key))[0] == "AccessDeniedException"


async def test_a_token_opens_one_session_where_its_issuer_is_registered_so(system: System) -> None:
    """Whichever of several gateways takes it, and all of them at the same time."""
    await system.put_role("reader", [principals.ALLOW_ALL])
    token = system.token()

    async def assume() -> Credentials:
        async with system.http() as http:
            return await assume_role(http, role="reader", token=token)

    await assume()
    await assume()
    iam = principals.client(system, "iam", await system.operator())
    arn = format_issuer_arn(development_issuer.format_issuer_url(ISSUER))
    tags = [{"Key": SINGLE_USE_TAG, "Value": "true"}]
    await principals.call(iam.tag_open_id_connect_provider, OpenIDConnectProviderArn=arn, Tags=tags)
    await assume()
    with pytest.raises(StsError, match="InvalidIdentityToken: The token was already used"):
        await assume()
    gateways = [TokenReplayCache(system.process) for _ in range(3)]
    uses = [gateway.use("issuer", "id", f"call {index}") for index, gateway in enumerate(gateways * 4)]
    outcomes = await asyncio.gather(*uses, return_exceptions=True)
    assert [error is None for error in outcomes].count(True) == 1
    assert {type(error) for error in outcomes} == {type(None), AwsError}
    with pytest.raises(AwsError, match="has no jti"):
        await gateways[0].use("issuer", "", "call")
    for gateway in gateways:
        await gateway.close()
