"""`sixfold iam users`, `role`, `issuer` and `iam policies explain` as they are typed, at a running gateway."""

from __future__ import annotations

import asyncio
import configparser
import itertools
import json
import re
import stat
from pathlib import Path
from typing import Any

import botocore.session
import pytest
from botocore.exceptions import ClientError
from tests.cloud.iam import principals
from tests.cloud.iam.principals import ALLOW_ALL, call, rejected
from tests.cloud.kms.local_system import System
from typer.testing import CliRunner, Result

import sixfold_functions
from sixfold.cli.main import app
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.iam import client as iam
from sixfold_functions.iam import policy_check
from sixfold_functions.iam.directory import format_issuer_arn, read_directory
from sixfold_functions.iam.tokens import development_issuer
from sixfold_functions.shared.policy import condition_keys

pytestmark = pytest.mark.asyncio(loop_scope="module")
SESSION = botocore.session.Session()


@pytest.fixture(autouse=True)
def one_botocore_session(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new session reads the API's model again, which costs more than a command."""
    monkeypatch.setattr(botocore.session, "Session", lambda *_: SESSION)


async def run_command(system: System, *args: str) -> Result:
    arguments = ["--data-dir", str(system.data_dir), *args]
    return await asyncio.to_thread(lambda: CliRunner().invoke(app, arguments))


async def run_json(system: System, *args: str) -> Any:
    result = await run_command(system, *args, "--json")
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()  # the functions' log goes to the same place here
    first = next(number for number, line in enumerate(lines) if line[:1] in ("{", "["))
    return json.JSONDecoder().raw_decode("\n".join(lines[first:]))[0]


async def read_decision(system: System, *args: str) -> str:
    result = await run_command(system, *args, "--json")
    [decision] = re.findall(r'"decision": ?"(\w+)"', result.stdout)
    assert result.exit_code == (1 if decision == "undecided" else 0)
    return str(decision)


async def test_a_user_is_made_shown_and_deleted(system: System, tmp_path: Path) -> None:
    assert (await run_json(system, "iam", "users", "create", "alice"))["Arn"].endswith(":user/alice")
    path = tmp_path / "credentials"
    policy = tmp_path / "policy.json"
    policy.write_text(principals.document(ALLOW_ALL))
    assert (await run_command(system, "iam", "users", "create-key", "alice", "--output", str(tmp_path))).exit_code != 0
    access_key = await run_json(system, "iam", "users", "create-key", "alice", "--output", str(path))
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert "SecretAccessKey" not in access_key
    config = configparser.ConfigParser()
    config.read(path)
    key = {"AccessKeyId": access_key["AccessKeyId"], "SecretAccessKey": config["default"]["aws_secret_access_key"]}
    sts = principals.client(system, "sts", key)
    assert (await call(sts.get_caller_identity))["Arn"].endswith(":user/alice")
    await run_json(system, "iam", "users", "put-policy", "alice", "all", str(policy))
    iam = await principals.operator(system)
    shared = (await call(iam.create_policy, PolicyName="shared", PolicyDocument=policy.read_text()))["Policy"]
    await call(iam.attach_user_policy, UserName="alice", PolicyArn=shared["Arn"])
    user = await run_json(system, "iam", "users", "show", "alice")
    assert {name: document["Statement"] for name, document in user["Policies"].items()} == {"all": [ALLOW_ALL]}
    assert user["AttachedPolicies"] == [{"PolicyName": "shared", "PolicyArn": shared["Arn"]}]
    assert [shown_key["LastService"] for shown_key in user["AccessKeys"]] == ["sts"]
    await run_json(system, "iam", "users", "disable-key", "alice", key["AccessKeyId"])
    assert (await rejected(sts.get_caller_identity))[1] == 403
    await run_json(system, "iam", "users", "enable-key", "alice", key["AccessKeyId"])
    conflict = await run_command(system, "iam", "users", "delete", "alice")
    assert (conflict.exit_code, "DeleteConflict: " in conflict.output) == (1, True)
    await call(iam.create_group, GroupName="team")
    await call(iam.add_user_to_group, GroupName="team", UserName="alice")
    await run_json(system, "iam", "users", "delete", "alice", "--force")
    assert await run_json(system, "iam", "users", "list") == []


async def test_role_is_created_its_trust_replaced_and_its_sessions_revoked(system: System, tmp_path: Path) -> None:
    key = await principals.create_user(system, "alice")
    trust = tmp_path / "trust.json"
    policy = tmp_path / "policy.json"
    trust.write_text(principals.trust("*"))
    wildcard_result = await run_command(system, "iam", "roles", "create", "reader", "--trust", str(trust))
    assert (wildcard_result.exit_code, "trusts everyone" in " ".join(wildcard_result.output.split())) == (1, True)
    trust.write_text(principals.trust(f"{principals.ACCOUNT}:user/bob"))
    policy.write_text(principals.document(ALLOW_ALL))
    await run_json(system, "iam", "users", "create", "bob")
    role = await run_json(system, "iam", "roles", "create", "reader", "--trust", str(trust), "--policy", str(policy))
    [row] = await run_json(system, "iam", "roles", "list")
    assert (row["Arn"], row["Trusts"]) == (role["Arn"], [f"{principals.ACCOUNT}:user/bob"])
    await run_json(system, "iam", "users", "delete", "bob")
    assert (await run_json(system, "iam", "roles", "list"))[0]["Trusts"][0].startswith("AIDA")
    assert (await run_json(system, "iam", "roles", "show", "reader"))["Policies"]["own"]["Statement"] == [ALLOW_ALL]
    assume_role = principals.client(system, "sts", key).assume_role
    names = {"RoleArn": role["Arn"], "RoleSessionName": "batch"}
    assert (await rejected(assume_role, **names))[0] == "AccessDenied"
    trust.write_text(principals.trust(f"{principals.ACCOUNT}:user/alice"))
    await run_json(system, "iam", "roles", "trust", "reader", "--trust", str(trust))
    kms = principals.client(system, "kms", (await call(assume_role, **names))["Credentials"])
    assert await call(kms.list_keys)
    await run_json(system, "iam", "roles", "revoke-sessions", "reader")
    system.clock.ahead_s += 2
    assert (await rejected(kms.list_keys))[0] == "AccessDeniedException"
    assert await call(principals.client(system, "kms", (await call(assume_role, **names))["Credentials"]).list_keys)
    policies = (await run_json(system, "iam", "roles", "show", "reader"))["Policies"]
    assert list(policies) == ["AWSRevokeOlderSessions", "own"]
    await run_json(system, "iam", "roles", "delete", "reader", "--force")
    assert await run_json(system, "iam", "roles", "list") == []


async def test_a_role_for_instances_comes_and_goes_with_its_profile(system: System) -> None:
    assert (await run_command(system, "iam", "roles", "create", "web")).exit_code == 2
    await run_json(system, "iam", "roles", "create", "web", "--for-instances")
    iam = await principals.operator(system)
    profile = (await call(iam.get_instance_profile, InstanceProfileName="web"))["InstanceProfile"]
    assert [role["RoleName"] for role in profile["Roles"]] == ["web"]
    assert (await run_command(system, "iam", "roles", "delete", "web")).exit_code == 1
    await run_json(system, "iam", "roles", "delete", "web", "--force")
    assert (await call(iam.list_instance_profiles))["InstanceProfiles"] == []


async def test_a_role_for_a_pipeline_is_that_pipelines_alone(system: System, tmp_path: Path) -> None:
    assert (
        await run_command(system, "iam", "roles", "create", "ship", "--for-instances", "--for-pipeline", "web")
    ).exit_code == 2
    assert (await run_command(system, "iam", "roles", "create", "ship", "--for-pipeline", "web*")).exit_code == 2
    policy = tmp_path / "policy.json"
    policy.write_text(principals.document({"Effect": "Allow", "Action": "CreateDeployment", "Resource": "*"}))
    wrong = await run_command(
        system, "iam", "roles", "create", "ship", "--for-pipeline", "web", "--policy", str(policy)
    )
    assert "expected * or SERVICE:OPERATION" in wrong.stderr
    assert await run_json(system, "iam", "roles", "list") == []
    await run_json(system, "iam", "roles", "create", "ship", "--for-pipeline", "web")
    directory = await read_directory(system.process)
    assert iam.create_pipeline_session(directory, "ship", "web", system.clock.now()).role == "ship"
    with pytest.raises(AwsError):
        iam.create_pipeline_session(directory, "ship", "payroll", system.clock.now())


async def test_an_issuer_is_registered_by_its_url(system: System, tmp_path: Path) -> None:
    url = "https://login.example.com"

    async def list_issuers() -> list[Any]:
        return [issuer for issuer in await run_json(system, "iam", "issuers", "list") if issuer["Url"] == url]

    await run_json(system, "iam", "issuers", "create", url, "--audience", "sixfold")
    iam = await principals.operator(system)
    provider = {"OpenIDConnectProviderArn": format_issuer_arn(url)}
    await call(iam.add_client_id_to_open_id_connect_provider, **provider, ClientID="batch")
    await call(iam.remove_client_id_from_open_id_connect_provider, **provider, ClientID="sixfold")
    assert [row["ClientIDList"] for row in await list_issuers()] == [["batch"]]
    keys = tmp_path / "jwks.json"
    keys.write_text(development_issuer.create(tmp_path, "elsewhere"))
    await run_json(system, "iam", "issuers", "create", url, "--audience", "sixfold", "--jwks", str(keys), "--once")
    await run_json(system, "iam", "issuers", "create", url, "--audience", "sixfold", "--jwks", str(keys))
    directory = await read_directory(system.process)  # the list may lag behind --jwks
    [row] = await list_issuers()
    assert (row["ClientIDList"], len(directory.issuers[url].keys.keys)) == (["sixfold"], 1)
    assert row["Tags"] == [{"Key": "sixfold:once", "Value": "true"}]
    assert "sixfold:once=true" in (await run_command(system, "iam", "issuers", "list")).output
    await run_json(system, "iam", "issuers", "delete", url)
    assert await list_issuers() == []


async def test_a_decision_about_a_key_is_explained(system: System) -> None:
    kms = await principals.operator(system, "kms")
    key = (await call(kms.create_key))["KeyMetadata"]["KeyId"]
    await call(kms.create_alias, AliasName="alias/payments", TargetKeyId=key)
    condition = {"StringEquals": {"aws:PrincipalTag/team": "risk"}}
    decrypt = {"Sid": "Risk", "Effect": "Allow", "Action": "kms:Decrypt", "Resource": "*", "Condition": condition}
    arn = await principals.create_role(system, "reader", principals.trust("000000000000"), decrypt)
    args = ("iam", "policies", "explain", "role/reader", "kms:Decrypt", "alias/payments", "--region", principals.REGION)
    denied = await run_json(system, *args)
    assert denied["decision"] == "denied"
    assert denied["missing_context"] == ["aws:PrincipalTag/team"]
    [risk_statement] = [statement for statement in denied["statements"] if statement["statement"] == "Risk"]
    assert risk_statement["misses"] == [
        "its condition StringEquals aws:PrincipalTag/team expects risk, but the request has no such key"
    ]
    allowed = await run_json(system, *args, "--tag", "team=risk")
    assert allowed["decision"] == "allowed"
    assert allowed["because"].startswith("Risk of identity policy own allows it, and Enable IAM User Permissions")
    grant = await call(kms.create_grant, KeyId=key, GranteePrincipal=arn, Operations=["Decrypt"])
    by_grant = await run_json(system, *args)
    assert (by_grant["decision"], by_grant["because"]) == ("allowed", f"the grant {grant['GrantId']} allows it")
    text = (await run_command(system, *args, "--tag", "team=other")).stdout
    assert "expects risk, but the request has other" in " ".join(text.split())
    unknown = await run_command(system, "iam", "policies", "explain", "role/nobody", "kms:Decrypt")
    assert unknown.exit_code == 2


async def test_an_explanation_rests_on_what_the_call_would_be(system: System) -> None:
    kms = await principals.operator(system, "kms")
    key = (await call(kms.create_key))["KeyMetadata"]["KeyId"]
    await call(kms.create_alias, AliasName="alias/moved", TargetKeyId=key)
    algorithm = {"StringEquals": {"kms:EncryptionAlgorithm": "RSAES_OAEP_SHA_256"}}
    this_region = {"StringEquals": {"aws:RequestedRegion": principals.REGION}, "Bool": {"aws:SecureTransport": "false"}}
    decrypt = {"Effect": "Allow", "Action": "kms:Decrypt", "Resource": "*", "Condition": algorithm}
    move = {"Effect": "Allow", "Action": "kms:UpdateAlias", "Resource": "*", "Condition": this_region}
    keep = {"Sid": "Keep", "Effect": "Deny", "Action": "kms:*", "Resource": "arn:aws:kms:*:*:alias/moved"}
    await principals.create_role(system, "mover", principals.trust("000000000000"), decrypt, move, keep)

    async def get_decision(action: str, resource: str, *more: str) -> str:
        args = ("iam", "policies", "explain", "role/mover", action, resource, "--region", principals.REGION, *more)
        return await read_decision(system, *args)

    assert await get_decision("kms:Decrypt", key) == "denied"
    assert (
        await get_decision("kms:Decrypt", key, "--condition", "kms:EncryptionAlgorithm=RSAES_OAEP_SHA_256") == "allowed"
    )
    assert await get_decision("kms:UpdateAlias", key) == "undecided"
    assert await get_decision("kms:UpdateAlias", key, "--condition", "aws:SecureTransport=false") == "allowed"
    assert await get_decision("kms:UpdateAlias", key, "--condition", "aws:securetransport=true") == "denied"
    assert await get_decision("kms:UpdateAlias", "alias/moved") == "denied"


@pytest.mark.slow
async def test_an_explanation_has_the_decision_of_the_real_call(system: System) -> None:
    """For each combination of the caller's policy, its boundary, the key policy and a grant, in any spelling."""
    operator = await principals.operator(system)
    kms = await principals.operator(system, "kms")
    allow = {**ALLOW_ALL, "Action": "kms:Encrypt"}
    elsewhere = principals.document({**ALLOW_ALL, "Action": "iam:GetRole"})
    boundary = (await call(operator.create_policy, PolicyName="boundary", PolicyDocument=elsewhere))["Policy"]["Arn"]
    own_policies = {"none": [], "allowed": [allow], "denied": [allow | {"Effect": "Deny"}], "bounded": [allow]}
    clients = {}
    for name, statements in own_policies.items():
        clients[name] = principals.client(system, "kms", await principals.create_user(system, name, *statements))
    await call(operator.put_user_permissions_boundary, UserName="bounded", PermissionsBoundary=boundary)
    users = [f"{principals.ACCOUNT}:user/{name}" for name in clients]
    account = {"AWS": f"{principals.ACCOUNT}:root"}
    delegates = allow | {"Sid": "Account", "Principal": account}
    direct = allow | {"Sid": "Direct", "Principal": {"AWS": users}}
    key_policies = [[], [delegates], [delegates, direct], [delegates, direct | {"Effect": "Deny"}]]
    spellings = itertools.cycle(["kms:Encrypt", "KMS:Encrypt", "kms:encrypt"])
    for statements, has_grant in itertools.product(key_policies, (False, True)):
        managing = {**ALLOW_ALL, "Action": ["kms:Put*", "kms:Create*"], "Principal": account}
        key = (await call(kms.create_key, Policy=principals.document(managing, *statements)))["KeyMetadata"]["Arn"]
        for arn, (name, client) in zip(users, clients.items(), strict=True):
            if has_grant:
                await call(kms.create_grant, KeyId=key, GranteePrincipal=arn, Operations=["Encrypt"])
            code, _ = await rejected(client.encrypt, KeyId=key, Plaintext=b"x", DryRun=True)
            explained = await run_json(system, "iam", "policies", "explain", arn, next(spellings), key)
            case = (name, statements, has_grant, explained["because"])
            assert explained["decision"] == ("allowed" if code == "DryRunOperationException" else "denied"), case
            if direct in statements and name != "denied":
                assert explained["because"] == "Direct of the key policy allows it", case


async def test_an_explanation_is_about_the_resource_of_the_real_call(system: System) -> None:
    denies = {"iam:GetRole": f"{principals.ACCOUNT}:role/team/*", "kms:CreateKey": "arn:aws:kms:*:*:key/*"}
    statements = [{"Effect": "Deny", "Action": action, "Resource": resource} for action, resource in denies.items()]
    await principals.create_user(system, "al", ALLOW_ALL, *statements)
    role = await principals.create_role(system, "closed", principals.trust("000000000000"), Path="/team/")
    args = ("iam", "policies", "explain", "user/al")
    assert await read_decision(system, *args, "iam:GetRole", f"{principals.ACCOUNT}:role/closed") == "denied"
    assert await read_decision(system, *args, "kms:CreateKey") == "denied"
    assert await read_decision(system, *args, "STS:assumerole", role) == "allowed"
    assert await read_decision(system, *args, "sts:TagSession", role) == "denied"  # the trust policy lacks it
    assert await read_decision(system, *args, "kafka-cluster:ReadData") == "allowed"
    for call_args in (("kms:*",), ("iam:GetUser", role), ("iam:GetUser", "--tag", "a=b")):
        assert (await run_command(system, *args, *call_args)).exit_code == 2


async def test_an_explanation_of_assume_role_knows_the_roles_tags(system: System) -> None:
    tagged = {"StringEquals": {"aws:ResourceTag/team": "risk", "iam:ResourceTag/team": "risk"}}
    tagged["Null"] = {"iam:ResourceTag/other": "true"}
    await principals.create_user(system, "alice", {**ALLOW_ALL, "Condition": tagged})
    trusted = principals.trust("000000000000", tagged)
    arn = await principals.create_role(system, "r", trusted, Tags=[{"Key": "team", "Value": "risk"}])
    assert (await run_json(system, "iam", "policies", "explain", "user/alice", "sts:AssumeRole", arn))[
        "decision"
    ] == "allowed"


WEB = "arn:aws:codecommit:local:000000000000:web"
DENY_PULL = {"Effect": "Deny", "Action": "codecommit:GitPull", "Resource": WEB}


async def test_an_explanation_does_not_guess(system: System) -> None:
    values = {"aws:ResourceTag/Status": "secret", "aws:SecureTransport": "true", "aws:SourceIp": "10.0.0.1"}
    denies = [{**DENY_PULL, "Condition": {"StringEquals": {key: value}}} for key, value in values.items()]
    await principals.create_user(system, "al", ALLOW_ALL, *denies)
    args = ("iam", "policies", "explain", "user/al", "codecommit:GitPull")
    absent = [f"--condition={key}=" for key in values]
    for index, (key, value) in enumerate(values.items()):
        assert await read_decision(system, *args, WEB, *absent[:index], *absent[index + 1 :]) == "undecided"
        assert await read_decision(system, *args, WEB, f"--condition={key}={value}") == "denied"
    assert await read_decision(system, *args, WEB, *absent) == "allowed"
    assert await read_decision(system, *args, f"{WEB}2") == "allowed"
    for resource in ("web", "user/boss", "arn:aws:codecommit:::web"):
        assert (await run_command(system, *args, resource)).exit_code == 2


async def test_a_deny_that_never_applies_is_named(system: System, tmp_path: Path) -> None:
    parts: list[dict[str, Any]] = [
        *({"Action": action} for action in ("codecommit:GitPul", "kms:Decrpt", "codecomit:GitPull", "kms:ReEncrypt")),
        *({"Resource": resource} for resource in ("arn:aws:codecommit:::web", f"{WEB}.git", f"{WEB}/*")),
        {"Condition": {"StringLike": {"aws:UserAgent": "git/*"}}},
    ]
    effective = [DENY_PULL, {**DENY_PULL, "Action": "kms:Re*", "Resource": "arn:aws:kms:*"}]
    await principals.create_user(system, "al", *effective)
    assert await run_json(system, "iam", "policies", "check") == []
    path = tmp_path / "policy.json"
    path.write_text(json.dumps({"Version": "2012-10-17", "Statement": [DENY_PULL | part for part in parts]}))
    stored = await run_command(system, "iam", "users", "put-policy", "al", "typos", str(path))
    assert (stored.exit_code, stored.stderr.count("warning: the Deny")) == (0, len(parts))
    checked = await run_command(system, "iam", "policies", "check", "--json")
    assert (checked.exit_code, checked.stdout.count("never applies")) == (1, len(parts))


async def test_a_statement_on_an_alias_is_reported_and_the_denial_names_the_key(system: System, tmp_path: Path) -> None:
    kms = await principals.operator(system, "kms")
    key = (await call(kms.create_key))["KeyMetadata"]["Arn"]
    await call(kms.create_alias, AliasName="alias/stash", TargetKeyId=key)
    alias = key.partition("key/")[0] + "alias/stash"
    user = await principals.create_user(system, "al")
    path = tmp_path / "policy.json"
    for effect in ("Deny", "Allow"):
        path.write_text(json.dumps({"Statement": {"Effect": effect, "Action": "kms:Encrypt", "Resource": alias}}))
        stored = await run_command(system, "iam", "users", "put-policy", "al", "stash", str(path))
        checked = await run_command(system, "iam", "policies", "check", "--json")
        assert ("kms:ResourceAliases" in stored.stderr, "kms:ResourceAliases" in checked.stdout) == (True, True)
        with pytest.raises(ClientError) as denial:
            await call(principals.client(system, "kms", user).encrypt, KeyId="alias/stash", Plaintext=b"x")
        assert f"on resource: {key if effect == 'Allow' else f'the key of {alias}'} " in str(denial.value)


async def test_the_policy_check_knows_each_action_in_the_code() -> None:
    sources = (path.read_text() for path in Path(sixfold_functions.__file__).parent.rglob("*.py"))
    pattern = re.compile(r'"((?:sixfold|iam|sts|kms|sns|s3|kafka-cluster|code[a-z]+):[A-Z]\w+)"')
    actions = {name for source in sources for name in pattern.findall(source)} - set(condition_keys.NAMES)
    assert {action for action in actions if policy_check.find_action_problem(action)} == {"kms:ReEncrypt"}
