"""Every surface gives the same verdict and the same audit record, for every global condition key and ARN form."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import hashlib
import json
import os
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest import mock

import asyncssh
import boto3
import httpx
import pytest
import structlog
from botocore import xform_name
from botocore.config import Config
from botocore.exceptions import ClientError
from tests.cloud.clients.cases import REGION
from tests.cloud.deploy.cloud import SAMPLE, Json, policy
from tests.cloud.git.cloud import running_cloud
from tests.cloud.pipeline.cloud import Cloud, action, stage
from tests.framework.cli.commands import Sixfold
from tests.support.timeouts import HANG_TIMEOUT_S
from typer.testing import CliRunner

from sixfold.cli.main import app
from sixfold.dashboard import tokens
from sixfold.network.gateway_client import Signature
from sixfold_events.types.iam import IamCallRecorded
from sixfold_events.types.kms import KmsCallsRecorded
from sixfold_functions.git import credential_helper, settings
from sixfold_functions.iam.directory import read_directory
from sixfold_functions.kms.capability import capability as kms
from sixfold_functions.pipeline.capability import capability as pipelines
from sixfold_functions.shared.policy import condition_keys

ACCOUNT = "000000000000"
ADDRESS = "127.0.0.1"
SERVICES = ("cloudwatch", "codecommit", "codedeploy", "codepipeline", "iam", "kms", "sts")
TAGS = [{"Key": "tier", "Value": "gold"}]
EVERYTHING = {"Action": "*", "Resource": "*"}
CONTENT = b"a large file"
OID = hashlib.sha256(CONTENT).hexdigest()


class Surface(NamedTuple):
    name: str
    attempt: Callable[[], bool]
    """Makes the call, and returns whether it was allowed."""
    arn: str
    """The resource, as its API returned it."""
    audited_as: str
    """The operation in the audit record of a denial; empty if this test does not read that record."""
    is_tls: bool = False
    has_tags: bool = True


class Case(NamedTuple):
    name: str
    statements: list[Json]
    is_allowed: Callable[[Surface], bool]


@dataclasses.dataclass
class User:
    """A user with a client for each surface."""

    cloud: Cloud
    name: str

    def __post_init__(self) -> None:
        iam = self.cloud.iam
        self.url = self.cloud.system.url
        self.entity = iam.create_user(UserName=self.name, Path="/staff/", Tags=[{"Key": "team", "Value": "a"}])["User"]
        key = iam.create_access_key(UserName=self.name)["AccessKey"]
        self.key = (key["AccessKeyId"], key["SecretAccessKey"])
        session = boto3.Session(*self.key, region_name=REGION)
        config = Config(retries={"total_max_attempts": 1}, parameter_validation=False)
        self.clients = {name: session.client(name, endpoint_url=self.url, config=config) for name in SERVICES}

    def call(self, service: str, operation: str, parameters: Json) -> tuple[str, str]:
        """Returns the code and the message of the error; empty after a success."""
        try:
            getattr(self.clients[service], xform_name(operation))(**parameters)
        except ClientError as error:
            return error.response["Error"]["Code"], error.response["Error"].get("Message", "")
        return "", ""


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with (
        mock.patch.dict(os.environ, {settings.SSH_VARIABLE: f"{ADDRESS}:0"}),
        running_cloud(Cloud, tmp_path_factory.mktemp("cloud") / "data", pipelines, kms) as running,
    ):
        yield running


@pytest.fixture(scope="module")
def arns(cloud: Cloud) -> dict[str, str]:
    """Creates a resource of each kind with the name `web`. Returns their ARNs as the APIs do."""
    repository = cloud.git.create_repository(repositoryName="web", tags={"tier": "gold"})["repositoryMetadata"]
    cloud.git.put_file(repositoryName="web", branchName="main", filePath="a", fileContent=b"a")
    cloud.api.create_application(applicationName="web", tags=TAGS)
    cloud.api.register_on_premises_instance(instanceName="web", iamUserArn=f"arn:aws:iam::{ACCOUNT}:user/web")
    cloud.api.add_tags_to_on_premises_instances(instanceNames=["web"], tags=TAGS)
    cloud.cloudwatch.put_metric_alarm(
        AlarmName="web", EvaluationPeriods=1, ComparisonOperator="GreaterThanThreshold", MetricName="m", Namespace="n"
    )
    fetch = action("Fetch", "Source/CodeCommit", outputs="Code", RepositoryName="none", BranchName="main")
    declaration = cloud.build_declaration(stage(fetch), stage(action("Gate")), name="site")
    cloud.pipelines.create_pipeline(pipeline=declaration, tags=[{"key": "tier", "value": "gold"}])
    trust = policy({"Principal": {"AWS": ACCOUNT}, "Action": "sts:AssumeRole"})
    key = cloud.account.client("kms", "", REGION).create_key(Tags=[{"TagKey": "tier", "TagValue": "gold"}])
    return {
        "repository": repository["Arn"],
        "application": f"arn:aws:codedeploy:{REGION}:{ACCOUNT}:application:web",  # clients build it themselves
        "instance": cloud.api.get_on_premises_instance(instanceName="web")["instanceInfo"]["instanceArn"],
        "alarm": cloud.cloudwatch.describe_alarms()["MetricAlarms"][0]["AlarmArn"],
        "pipeline": cloud.pipelines.get_pipeline(name="site")["metadata"]["pipelineArn"],
        "role": cloud.iam.create_role(RoleName="web", Path="/a/", AssumeRolePolicyDocument=trust, Tags=TAGS)["Role"][
            "Arn"
        ],
        "key": key["KeyMetadata"]["Arn"],
    }


def list_api_surfaces(user: User, arns: dict[str, str]) -> Iterator[Surface]:
    def attempt(service: str, operation: str, parameters: Json) -> bool:
        code, message = user.call(service, operation, parameters)
        assert code in ("", "AccessDenied", "AccessDeniedException"), message
        return not code

    for service, operation, kind, parameters in (
        ("codecommit", "GetFile", "repository", {"repositoryName": "web", "filePath": "a"}),
        ("codedeploy", "GetApplication", "application", {"applicationName": "web"}),
        ("codedeploy", "GetOnPremisesInstance", "instance", {"instanceName": "web"}),
        ("cloudwatch", "DescribeAlarms", "alarm", {"AlarmNames": ["web"]}),
        ("codepipeline", "GetPipeline", "pipeline", {"name": "site"}),
        ("iam", "GetRole", "role", {"RoleName": "web"}),
        ("sts", "AssumeRole", "role", {"RoleArn": arns["role"], "RoleSessionName": "web"}),
        ("kms", "DescribeKey", "key", {"KeyId": arns["key"]}),
        ("kms", "EnableKey", "key", {"KeyId": arns["key"]}),  # a change goes over the bus
    ):
        audited_as = "" if operation == "EnableKey" else operation
        call = functools.partial(attempt, service, operation, parameters)
        yield Surface(operation, call, arns[kind], audited_as, has_tags=kind != "alarm")


def list_http_surfaces(user: User, arn: str, http: httpx.Client) -> Iterator[Surface]:
    def attempt(method: str, path: str, **options: Any) -> bool:
        with http.stream(method, path, **options) as response:
            assert response.status_code in (200, 403, 404), response.read()
            if "event-stream" not in response.headers.get("content-type", ""):  # a live page never ends
                response.read()
            return response.status_code != 403

    def attempt_git(method: str, path: str, **options: Any) -> bool:
        secret = user.key[1]
        password = credential_helper.create_password(
            secret, host=ADDRESS, path="/git/web", at_s=user.cloud.system.process.clock.now(), region=REGION
        )
        return attempt(method, f"/git/web/{path}", auth=(user.key[0], password), **options)

    for program, operation, batch in (("upload-pack", "GitPull", "download"), ("receive-pack", "GitPush", "upload")):
        request = {"content": b"0000", "headers": {"Content-Type": f"application/x-git-{program}-request"}}
        objects = {"json": {"operation": batch, "objects": [{"oid": OID, "size": len(CONTENT)}]}}
        transfer = ("GET", {}) if batch == "download" else ("PUT", {"content": CONTENT})
        requests: list[tuple[str, str, str, Json]] = [
            (f"refs for {program}", "GET", f"info/refs?service=git-{program}", {}),
            (f"HTTP {program}", "POST", f"git-{program}", request),
            (f"LFS batch {batch}", "POST", "info/lfs/objects/batch", objects),
            (f"LFS {batch}", transfer[0], f"info/lfs/objects/{OID}", transfer[1]),
        ]
        for name, method, path, options in requests:
            yield Surface(name, functools.partial(attempt_git, method, path, **options), arn, operation)
    route = functools.partial(attempt, "GET", "/git/web/commits/main/status", auth=Signature(*user.key))
    yield Surface("commit status", route, arn, "GetCommitStatus")
    claims = tokens.Claims(
        purpose="session", id="0" * 32, signed_s=int(user.cloud.system.process.clock.now()), access_key=user.key[0]
    )
    headers = {"Authorization": f"Bearer {tokens.sign(claims, user.key[1])}"}
    page = functools.partial(attempt, "GET", "/dashboard/api/pages/repositories?name=web&tab=branches", headers=headers)
    yield Surface("dashboard", page, arn, "GetRepository")


@contextlib.contextmanager
def open_ssh_surfaces(user: User, arn: str, http: httpx.Client) -> Iterator[list[Surface]]:
    loop = user.cloud.loop
    key = asyncssh.generate_private_key("ssh-ed25519")
    user.cloud.iam.upload_ssh_public_key(UserName=user.name, SSHPublicKeyBody=key.export_public_key().decode())
    port = int(http.get("/git-ssh", auth=Signature(*user.key)).json()["url"].rpartition(":")[2])
    options: Json = {"config": None, "username": "git", "known_hosts": None, "client_keys": [key], "agent_path": None}

    async def connect() -> asyncssh.SSHClientConnection:
        return await asyncssh.connect(ADDRESS, port, **options)

    async def attempt(command: str) -> bool:
        completed = await connection.run(command, input=b"0000", encoding=None)
        assert completed.exit_status == 0 or "is not allowed" in str(completed.stderr), completed
        return completed.exit_status == 0

    with loop.wrap_async_context_manager(loop.call(connect)) as connection:
        yield [
            Surface(f"SSH {command}", functools.partial(loop.call, attempt, command), arn, operation, is_tls=True)
            for command, operation in (
                ("git-upload-pack /git/web", "GitPull"),
                ("git-receive-pack /git/web", "GitPush"),
                ("git-lfs-authenticate /git/web download", "GitPull"),
            )
        ]


def list_command_surfaces(user: User, arn: str) -> Iterator[Surface]:
    context = {"aws:SourceIp": ADDRESS, "aws:ResourceTag/tier": "gold", "aws:SecureTransport": "false"}

    def list_protections() -> bool:
        names = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "SIXFOLD_GATEWAY_URL")
        environment = dict(zip(names, (*user.key, user.url), strict=True))
        with structlog.testing.capture_logs():  # or the log of the gateway would be in the output
            completed = CliRunner().invoke(app, ["git", "protections", "list", "web"], env=environment)
        assert completed.exit_code == 0 or "not authorized" in " ".join(completed.output.split()), completed.output
        return completed.exit_code == 0

    def explain() -> bool:
        options = [f"--condition={name}={value}" for name, value in context.items()]
        options += ["--condition=aws:TagKeys=", "--condition=aws:RequestTag/tier=", "--condition=iam:ResourceTag/tier="]
        with structlog.testing.capture_logs():
            explanation = Sixfold(user.cloud.system.data_dir).json(
                "iam", "policies", "explain", f"user/{user.name}", "codecommit:GitPull", arn, *options
            )
        return bool(explanation["decision"] == "allowed")

    def simulate() -> bool:
        entries = [{"ContextKeyName": name, "ContextKeyValues": [value]} for name, value in context.items()]
        response = user.cloud.iam.simulate_principal_policy(
            PolicySourceArn=user.entity["Arn"],
            ActionNames=["codecommit:GitPull"],
            ResourceArns=[arn],
            ContextEntries=entries,
        )
        return bool(response["EvaluationResults"][0]["EvalDecision"] == "allowed")

    yield Surface("command", list_protections, arn, "ListProtections")
    yield Surface("policy explain", explain, arn, "")
    yield Surface("simulation", simulate, arn, "")


def list_condition_cases(user: User) -> Iterator[Case]:
    values: list[tuple[str, str, str]] = [
        ("IpAddress", "aws:SourceIp", "127.0.0.0/8"),
        ("Bool", "aws:SecureTransport", "true"),
        ("StringEquals", "aws:RequestedRegion", REGION),
        ("StringEquals", "aws:ResourceTag/tier", "gold"),
        ("StringEquals", "iam:ResourceTag/tier", "gold"),
        ("DateGreaterThan", "aws:CurrentTime", "2020-01-01T00:00:00Z"),
        ("NumericGreaterThan", "aws:EpochTime", "1"),
        ("ArnEquals", "aws:PrincipalArn", user.entity["Arn"]),
        ("StringEquals", "aws:PrincipalAccount", ACCOUNT),
        ("StringEquals", "aws:ResourceAccount", ACCOUNT),
        ("StringEquals", "aws:PrincipalType", "User"),
        ("StringEquals", "aws:PrincipalTag/team", "a"),
        ("StringEquals", "aws:userid", user.entity["UserId"]),
        ("StringEquals", "aws:username", user.name),
        ("Bool", "aws:PrincipalIsAWSService", "false"),
        ("Bool", "aws:ViaAWSService", "false"),
    ]
    predicates: dict[str, Callable[[Surface], bool]] = {
        "aws:SecureTransport": lambda surface: surface.is_tls,
        "aws:RequestedRegion": lambda surface: ":kms:" in surface.arn,  # the others are in `local`
        "aws:ResourceTag/tier": lambda surface: surface.has_tags,
        "iam:ResourceTag/tier": lambda surface: ":role/" in surface.arn,
    }
    for operator, key, value in values:
        statement = {**EVERYTHING, "Condition": {operator: {key: value}}}
        yield from list_effects(key, statement, predicates.get(key, lambda _: True))
    global_keys = {name for name in condition_keys.NAMES if name.startswith("aws:")} | {"aws:RequestTag/tier"}
    absent = dict.fromkeys(sorted(global_keys - {key for _, key, _ in values}), "true")
    yield from list_effects("keys without a value", {**EVERYTHING, "Condition": {"Null": absent}}, lambda _: True)


def list_arn_cases(arns: dict[str, str]) -> Iterator[Case]:
    def rewrite(arn: str, region: str | None) -> str:
        parts = arn.split(":")
        parts[3] = region if region and parts[3] else parts[3]
        return ":".join(parts)

    for region in (None, "local", "ap-south-1", "ap-*", "*"):
        patterns = [rewrite(arn, region) for arn in arns.values()]

        def is_named(surface: Surface, region: str | None = region) -> bool:
            return ":kms:" not in surface.arn or region in (None, "*")  # only KMS has regions

        name = f"ARNs with region {region or 'as returned'}"
        yield from list_effects(name, {"Action": "*", "Resource": patterns}, is_named)
        yield Case(
            f"NotResource {name}", [EVERYTHING, {"Effect": "Deny", "Action": "*", "NotResource": patterns}], is_named
        )
    others = [f"{rewrite(arn, 'ap-south-1')}-other" for arn in arns.values()]
    yield from list_effects("other resources", {"Action": "*", "Resource": others}, lambda _: False)


def list_effects(name: str, statement: Json, applies: Callable[[Surface], bool]) -> Iterator[Case]:
    yield Case(f"Allow {name}", [statement], applies)
    yield Case(f"Deny {name}", [EVERYTHING, {**statement, "Effect": "Deny"}], lambda surface: not applies(surface))


def read_records(user: User) -> collections.Counter[tuple[str, str, bool]]:
    """Counts the user's audit records by operation, address, and whether the call was denied."""
    read = functools.partial(user.cloud.loop.call, user.cloud.system.events)
    arn = user.entity["Arn"]
    calls: list[Any] = read(IamCallRecorded)
    batches: list[Any] = read(KmsCallsRecorded)
    records = [(call.action, call.source_ip, bool(call.error_code)) for call in calls if call.principal == arn]
    uses = [json.loads(text) for batch in batches for text in batch.records if arn in text]
    records += [(use["eventName"], use["sourceIPAddress"], "errorCode" in use) for use in uses]
    return collections.Counter(records)


@pytest.mark.parametrize("scope", ["sample", pytest.param("all", marks=pytest.mark.slow)])
def test_all_surfaces_give_the_same_verdicts_and_audit_records(cloud: Cloud, arns: dict[str, str], scope: str) -> None:
    user = User(cloud, scope)
    repository = arns["repository"]
    conditions = list(list_condition_cases(user))
    forms = list(list_arn_cases(arns))
    cases = [*conditions, *forms] if scope == "all" else [*conditions[:2], *forms[:2]]
    faults = []
    denials = collections.Counter[tuple[str, str, bool]]()
    with (
        httpx.Client(base_url=user.url, trust_env=False, timeout=2 * HANG_TIMEOUT_S) as http,
        open_ssh_surfaces(user, repository, http) as ssh_surfaces,
    ):
        surfaces = [*list_api_surfaces(user, arns), *list_http_surfaces(user, repository, http), *ssh_surfaces]
        surfaces += list_command_surfaces(user, repository)
        for case in cases:
            cloud.iam.put_user_policy(UserName=user.name, PolicyName="p", PolicyDocument=policy(*case.statements))
            cloud.loop.call(read_directory, cloud.system.process)  # `kms.serve` may use a slightly older policy
            for surface in surfaces:
                is_allowed = surface.attempt()
                if is_allowed != case.is_allowed(surface):
                    faults.append(f"{case.name}: {surface.name} is {'allowed' if is_allowed else 'denied'}")
                if not is_allowed and surface.audited_as:
                    denials[surface.audited_as, ADDRESS, True] += 1
    records = read_records(user)
    faults += [
        f"{count} denials of {record} have {records[record]} records"
        for record, count in denials.items()
        if records[record] != count
    ]
    faults += [f"no {name} is audited" for name in ("GitPull", "GitPush") if not records[name, ADDRESS, False]]
    assert not faults, "\n".join(faults)


def build_value(shape: Any, name: str, ids: dict[str, str]) -> Any:
    """Returns a value for a parameter. It has one of `ids` wherever the model has a member of that name."""
    if shape.type_name == "structure":
        names = [member for member in shape.members if member in shape.required_members or member.rstrip("s") in ids]
        return {member: build_value(shape.members[member], member, ids) for member in names}
    if shape.type_name == "list":
        return [build_value(shape.member, name.rstrip("s"), ids)]
    if shape.type_name == "string":
        return ids.get(name) or next(iter(shape.enum), "x" * shape.metadata.get("min", 1))
    return {"map": {}, "blob": b"x", "boolean": False}.get(shape.type_name, shape.metadata.get("min", 1))


@pytest.mark.slow
def test_known_and_unknown_ids_get_the_same_denial(cloud: Cloud, arns: dict[str, str]) -> None:
    user = User(cloud, "nobody")
    other = User(cloud, "other")
    group = cloud.group()
    keys = cloud.account.client("kms", "", REGION)
    tip = cloud.git.get_branch(repositoryName="web", branchName="main")
    branch = {"repositoryName": "web", "branchName": "topic"}
    commit = tip["branch"]["commitId"]
    cloud.git.create_branch(**branch, commitId=commit)
    cloud.git.put_file(**branch, parentCommitId=commit, filePath="b", fileContent=b"b")
    target = {"repositoryName": "web", "sourceReference": "topic"}
    pull = cloud.git.create_pull_request(title="t", targets=[target])["pullRequest"]
    comment = cloud.git.post_comment_for_compared_commit(repositoryName="web", afterCommitId=commit, content="c")
    keys.create_alias(AliasName="alias/web", TargetKeyId=arns["key"])
    own_policy = policy({"Principal": {"AWS": other.entity["Arn"]}, "Action": "kms:*", "Resource": "*"})
    own_key = keys.create_key(Policy=own_policy, BypassPolicyLockoutSafetyCheck=True)["KeyMetadata"]["KeyId"]
    cloud.pipelines.start_pipeline_execution(name="site")
    run = cloud.pipelines.list_action_executions(pipelineName="site")["actionExecutionDetails"][0]
    existing = [
        ("codecommit", "repositoryName", "web"),
        ("codecommit", "pullRequestId", pull["pullRequestId"]),
        ("codecommit", "commentId", comment["comment"]["commentId"]),
        ("codedeploy", "applicationName", "web"),
        ("codedeploy", "instanceName", "web"),
        ("codedeploy", "deploymentId", cloud.api.create_deployment(**group, revision=SAMPLE)["deploymentId"]),
        ("cloudwatch", "AlarmName", "web"),
        ("codepipeline", "name", "site"),
        ("codepipeline", "pipelineName", "site"),
        ("codepipeline", "actionExecutionId", run["actionExecutionId"]),
        ("iam", "UserName", "other"),
        ("iam", "RoleName", "web"),
        ("iam", "AccessKeyId", other.key[0]),
        ("kms", "KeyId", "alias/web"),
        ("kms", "KeyId", own_key),
    ]
    faults = []
    for service, member, existing_id in existing:
        unknown_id = existing_id[:-1] + ("8" if existing_id.endswith("9") else "9")
        model = user.clients[service].meta.service_model
        for operation in model.operation_names:
            shape = model.operation_model(operation).input_shape
            if shape is None or not shape.members.keys() & {member, f"{member}s"}:
                continue
            first, second = (
                user.call(service, operation, build_value(shape, "", {member: value}))
                for value in (existing_id, unknown_id)
            )
            if not first[0] or str(first).replace(existing_id, unknown_id) != str(second).replace(
                existing_id, unknown_id
            ):
                faults.append(f"{service}:{operation} by {member}: {first} and {second}")
    assert not faults, "\n".join(faults)
