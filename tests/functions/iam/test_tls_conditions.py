"""aws:SecureTransport and aws:RequestedRegion: how a call came, in each kind of policy, through the log too."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import pytest
from botocore.awsrequest import AWSPreparedRequest
from tests.functions.iam import principals
from tests.functions.iam.principals import ALLOW_ALL, call, refused
from tests.functions.iam.test_cli import told
from tests.functions.kms.local_system import ISSUER, System

from sixfold_functions.iam import development_issuer

TLS_ONLY = {"Bool": {"aws:SecureTransport": "true"}}
HERE_ONLY = {"StringEquals": {"aws:RequestedRegion": principals.REGION}}
DENIED = "AccessDeniedException"
pytestmark = pytest.mark.asyncio(loop_scope="module")


def proxied(client: Any, scheme: str = "https") -> Any:
    """A client whose calls come through a proxy, which says how they came there."""

    def say(request: AWSPreparedRequest, **_: Any) -> None:
        request.headers["X-Forwarded-Proto"] = scheme

    client.meta.events.register("before-send", say)
    return client


async def test_a_key_that_is_for_tls_only_is_used_by_tls_only(system: System) -> None:
    key = await principals.user(system, "alice", ALLOW_ALL)
    root = {"Principal": {"AWS": f"{principals.ACCOUNT}:root"}, "Action": "kms:*", "Resource": "*"}
    plain = {"Bool": {"aws:SecureTransport": "false"}}
    policy = principals.document(
        {"Effect": "Allow", **root}, {**root, "Effect": "Deny", "Principal": "*", "Condition": plain}
    )
    operator = proxied(await principals.operator(system, "kms"))
    made = {"KeyId": (await call(operator.create_key, Policy=policy))["KeyMetadata"]["KeyId"]}
    session = (await call(principals.client(system, "sts", key).get_session_token))["Credentials"]
    for found in (key, session):
        by_tls, by_http = proxied(principals.client(system, "kms", found)), principals.client(system, "kms", found)
        for _ in range(2):
            assert await call(by_tls.generate_data_key, **made, KeySpec="AES_256")
            assert (await refused(by_http.generate_data_key, **made, KeySpec="AES_256"))[0] == DENIED
            assert (await refused(proxied(by_http, "http").describe_key, **made))[0] == DENIED
            assert await call(by_tls.enable_key, **made)
            assert (await refused(principals.client(system, "kms", found).enable_key, **made))[0] == DENIED
    assert (await refused((await principals.operator(system, "kms")).describe_key, **made))[0] == DENIED


async def test_a_role_is_for_one_region_and_assumed_by_tls(system: System) -> None:
    alice = principals.client(system, "sts", await principals.user(system, "alice"))
    arn = await principals.role(
        system,
        "r",
        principals.trust(f"{principals.ACCOUNT}:user/alice", TLS_ONLY),
        {**ALLOW_ALL, "Condition": HERE_ONLY},
    )
    wanted = {"RoleArn": arn, "RoleSessionName": "session"}
    assert (await refused(alice.assume_role, **wanted))[0] == "AccessDenied"
    found: Mapping[str, Any] = (await call(proxied(alice).assume_role, **wanted))["Credentials"]
    here, there = principals.client(system, "kms", found), principals.client(system, "kms", found, "us-east-1")
    for _ in range(2):
        assert await call(here.list_keys)
        assert (await refused(there.list_keys))[0] == DENIED
    assert await call(here.create_key)
    assert (await refused(there.create_key))[0] == DENIED


async def test_a_web_identity_may_have_to_come_by_tls(system: System) -> None:
    await system.issuer()
    issuer = development_issuer.url_of(ISSUER)
    claims = {f"{issuer.removeprefix('https://')}:sub": "alice@example.com", "aws:RequestedRegion": "local"}
    trusted = {
        "Effect": "Allow",
        "Principal": {"Federated": issuer},
        "Action": "sts:AssumeRoleWithWebIdentity",
        "Condition": {"StringEquals": claims, **TLS_ONLY},
    }
    arn = await principals.role(system, "r", principals.document(trusted))
    sts = principals.anybody(system)
    wanted = {"RoleArn": arn, "RoleSessionName": "session", "WebIdentityToken": system.token()}
    assert (await refused(sts.assume_role_with_web_identity, **wanted))[0] == "AccessDenied"
    assert await call(proxied(sts).assume_role_with_web_identity, **wanted)


async def test_what_explains_and_simulates_knows_how_a_call_came(system: System) -> None:
    await principals.role(
        system, "r", principals.trust("000000000000"), {**ALLOW_ALL, "Condition": {**TLS_ONLY, **HERE_ONLY}}
    )

    async def explained(*more: str) -> dict[str, Any]:
        found: dict[str, Any] = await told(system, "policy", "explain", "role/r", "kms:ListKeys", *more)
        return found

    by_tls = ("--condition", "aws:securetransport=true")
    denied = await explained("--region", principals.REGION)
    assert (denied["decision"], denied["missing_context"]) == ("denied", [])
    assert "aws:SecureTransport expects true, but the request has false" in json.dumps(denied)
    assert (await explained("--region", principals.REGION, *by_tls))["decision"] == "allowed"
    assert (await explained("--region", "us-east-1", *by_tls))["decision"] == "denied"

    iam = await principals.operator(system)
    names = {"PolicySourceArn": f"{principals.ACCOUNT}:role/r", "ActionNames": ["kms:ListKeys"]}
    entries = [
        {"ContextKeyName": "aws:secureTransport", "ContextKeyValues": ["true"], "ContextKeyType": "boolean"},
        {"ContextKeyName": "aws:RequestedRegion", "ContextKeyValues": [principals.REGION], "ContextKeyType": "string"},
    ]
    for given, decision in (([], "implicitDeny"), (entries, "allowed")):
        [found] = (await call(iam.simulate_principal_policy, **names, ContextEntries=given))["EvaluationResults"]
        assert found["EvalDecision"] == decision
