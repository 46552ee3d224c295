"""AssumeRole and GetSessionToken with boto3: trust, external ids, tags, chains, session policies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from tests.functions.iam import principals
from tests.functions.iam.principals import ALLOW_ALL, call, refused
from tests.functions.kms.local_system import System

DENIED = ("AccessDenied", 403)
pytestmark = pytest.mark.asyncio(loop_scope="module")
ASSUME = {"Effect": "Allow", "Action": ["sts:AssumeRole", "sts:TagSession"], "Resource": "*"}


async def assume(sts: Any, arn: str, **more: Any) -> Mapping[str, Any]:
    found = await call(sts.assume_role, RoleArn=arn, RoleSessionName="session", **more)
    return dict(found["Credentials"])


async def test_who_assumes_a_role_is_in_the_trail(system: System) -> None:
    bob = principals.client(system, "sts", await principals.user(system, "bob", ASSUME))
    await assume(bob, await principals.role(system, "account", principals.trust("000000000000")))
    nobody = {"RoleArn": f"{principals.ACCOUNT}:role/nobody", "RoleSessionName": "batch"}
    assert await refused(bob.assume_role, **nobody) == DENIED
    for code in ("", "AccessDenied"):
        record = await system.audited("AssumeRole", code)
        assert record["userIdentity"]["principalId"] == f"{principals.ACCOUNT}:user/bob"


async def test_an_external_id_is_asked_for_where_the_trust_policy_says_so(system: System) -> None:
    """Against the confused deputy."""
    key = await principals.user(system, "alice")
    condition = {"StringEquals": {"sts:ExternalId": "7f3a"}}
    arn = await principals.role(system, "r", principals.trust(f"{principals.ACCOUNT}:user/alice", condition))
    sts = principals.client(system, "sts", key)
    assert await assume(sts, arn, ExternalId="7f3a")
    for wrong in ({"ExternalId": "other"}, {}):
        assert await refused(sts.assume_role, RoleArn=arn, RoleSessionName="session", **wrong) == DENIED


async def test_transitive_tags_alone_travel_along_a_chain(system: System) -> None:
    alice = principals.client(system, "sts", await principals.user(system, "alice"))
    actions = "sts:AssumeRole", "sts:TagSession"
    first = await principals.role(
        system, "first", principals.trust(f"{principals.ACCOUNT}:user/alice", None, *actions), ASSUME
    )
    wanted = {"StringEquals": {"aws:PrincipalTag/team": "risk"}, "Null": {"aws:PrincipalTag/job": "true"}}
    second = await principals.role(
        system, "second", principals.trust(first, None, *actions), {**ALLOW_ALL, "Condition": wanted}
    )
    tags = [{"Key": "team", "Value": "risk"}, {"Key": "job", "Value": "j1"}]
    opened = principals.client(system, "sts", await assume(alice, first, Tags=tags, TransitiveTagKeys=["team"]))
    assert await call(principals.client(system, "kms", await assume(opened, second)).list_keys)


async def test_a_session_along_a_chain_lasts_an_hour_at_most(system: System) -> None:
    alice = principals.client(system, "sts", await principals.user(system, "alice"))
    first = await principals.role(system, "first", principals.trust(f"{principals.ACCOUNT}:user/alice"), ASSUME)
    second = await principals.role(system, "second", principals.trust(first), MaxSessionDuration=7200)
    chained = principals.client(system, "sts", await assume(alice, first))
    ask = {"RoleArn": second, "RoleSessionName": "session"}
    assert await call(chained.assume_role, **ask, DurationSeconds=3600)
    assert await refused(chained.assume_role, **ask, DurationSeconds=3601) == ("ValidationError", 400)


async def test_a_users_session_token_is_the_user_but_makes_no_users(system: System) -> None:
    alice = principals.client(system, "sts", await principals.user(system, "alice", ALLOW_ALL))
    found = (await call(alice.get_session_token, DurationSeconds=900))["Credentials"]
    sts = principals.client(system, "sts", found)
    assert (await call(sts.get_caller_identity))["Arn"] == f"{principals.ACCOUNT}:user/alice"
    assert await call(principals.client(system, "kms", found).create_key)
    assert await refused(principals.client(system, "iam", found).list_users) == ("InvalidClientTokenId", 403)
    assert await refused(sts.get_session_token) == DENIED


async def test_where_a_call_comes_from_and_who_calls_are_conditions(system: System) -> None:
    condition = {
        "IpAddress": {"aws:SourceIp": "127.0.0.0/8"},
        "StringEquals": {"aws:username": "alice"},
        "StringLike": {"aws:userid": "AIDA*"},
        "ArnLike": {"aws:PrincipalArn": f"{principals.ACCOUNT}:user/*"},
        "DateGreaterThan": {"aws:CurrentTime": "2014-11-13T00:00:00Z"},
    }
    alice = await principals.user(system, "alice", {**ALLOW_ALL, "Condition": condition})
    bob = await principals.user(system, "bob", {**ALLOW_ALL, "Condition": condition})
    assert await call(principals.client(system, "kms", alice).create_key)
    assert await call(principals.client(system, "kms", alice).list_keys)
    assert (await refused(principals.client(system, "kms", bob).list_keys))[0] == "AccessDeniedException"


async def test_a_roles_own_tags_count_in_key_policies(system: System) -> None:
    alice = principals.client(system, "sts", await principals.user(system, "alice"))
    trusted = principals.trust(f"{principals.ACCOUNT}:user/alice")
    arn = await principals.role(system, "r", trusted, Tags=[{"Key": "team", "Value": "risk"}])
    condition = {"StringEquals": {"aws:PrincipalTag/team": "risk"}}
    policy = principals.document(
        {**ALLOW_ALL, "Principal": {"AWS": f"{principals.ACCOUNT}:root"}},
        {**ALLOW_ALL, "Principal": {"AWS": arn}, "Condition": condition},
    )
    made = (await call((await principals.operator(system, "kms")).create_key, Policy=policy))["KeyMetadata"]["KeyId"]
    kms = principals.client(system, "kms", await assume(alice, arn))
    assert await call(kms.disable_key, KeyId=made)
    await call((await principals.operator(system)).untag_role, RoleName="r", TagKeys=["team"])
    system.clock.ahead_s += 1
    assert (await refused(kms.enable_key, KeyId=made))[0] == "AccessDeniedException"
