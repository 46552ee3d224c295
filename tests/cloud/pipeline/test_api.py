"""CodePipeline's API where AWS's recorded responses are silent: permissions, declarations, real actions, jobs, webhooks."""

from __future__ import annotations

import contextlib
import hmac
import io
import json
import os
import random
import zipfile
from pathlib import Path
from typing import Any

import boto3
import httpx
import pytest
from botocore import xform_name
from tests.cloud.clients import aws_cli
from tests.cloud.clients.cases import REGION
from tests.cloud.deploy.cloud import Json, policy, rejection, unique
from tests.cloud.deploy.local_system import hooks
from tests.cloud.pipeline.cloud import Cloud, action, condition, parse_type_id, stage
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold.bus import EARLIEST, TopicPartition, reader
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.pipeline.api import lost_secrets, secret_files, service
from sixfold_functions.shared.aws import models

pytestmark = pytest.mark.slow

ARN = "arn:aws:codepipeline:local:000000000000:"
UUID = "11111111-2222-4333-8444-555555555555"
PAGE = Page(ROOT / "docs" / "services" / "codepipeline-api.md")
GATE = stage(action("Gate"))
FETCH = action("Fetch", "Source/CodeCommit", outputs="Code", RepositoryName="none", BranchName="main")
CHECK = action("Check", "Rule/VariableCheck", Variable="a", Operator="EQ", Value="b")
NEVER = {
    "providerType": "CodeStarSourceConnection",
    "gitConfiguration": {"sourceActionName": "Fetch", "push": [{"branches": {"excludes": ["**"]}}]},
}


@pytest.fixture
def environment(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients without any settings call the system as its operator."""
    for name in [variable for variable in os.environ if variable.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in aws_cli.operator_environment(cloud.system.url, cloud.system.data_dir).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(boto3, "DEFAULT_SESSION", None)


def fetch(repository: str, **more: Any) -> Json:
    return stage({**FETCH, "configuration": {"RepositoryName": repository, "BranchName": "main"}, **more})


def is_in_a_topic(cloud: Cloud, text: str) -> bool:
    async def search_topics() -> bool:
        bus = cloud.system.process.require_bus()
        for name, spec in (await bus.topics()).items():
            partitions = [TopicPartition(name, partition) for partition in range(spec.partitions)]
            async with bus.assign(partitions, start=EARLIEST) as consumer:
                batches = reader.read_to_end(consumer, await reader.end_offsets(bus, partitions))
                if [record async for batch in batches for record in batch if text.encode() in (record.value or b"")]:
                    return True
        return False

    return cloud.loop.call(search_topics)


def build_sample(shape: Any, name: str = "") -> Any:
    """A value with the required members of a shape."""
    if shape.type_name == "structure":
        return {member: build_sample(shape.members[member], member) for member in shape.required_members}
    special = {"roleArn": "arn:aws:iam::000000000000:role/a", "resourceArn": f"{ARN}a"}
    defaults = {"list": [], "integer": 1, "timestamp": 0, "string": UUID if name.endswith(("Id", "token")) else "a"}
    if name == "owner":
        return "AWS"
    return special.get(name) or next(iter(shape.metadata.get("enum", ())), defaults[shape.type_name])


def test_every_operation_exists_and_is_denied_to_a_caller_without_permissions(cloud: Cloud) -> None:
    """The operator gets a response, or one of AWS's errors for that operation. The page names those that never succeed."""
    model = models.load_model("codepipeline")
    unprivileged = cloud.caller(service="codepipeline")
    assert set(service.CODEPIPELINE.operations) == set(model.operation_names)
    for name in model.operation_names:
        operation = model.operation_model(name)
        parameters = build_sample(operation.input_shape)
        code, message = rejection(getattr(unprivileged, xform_name(name)), **parameters)
        assert (code, f"perform: codepipeline:{name} on" in message) == ("AccessDeniedException", True), name
        declared_errors = [getattr(cloud.pipelines.exceptions, shape.name) for shape in operation.error_shapes]
        if name != "PollForThirdPartyJobs":
            with contextlib.suppress(*declared_errors, cloud.pipelines.exceptions.PipelineNotFoundException):
                getattr(cloud.pipelines, xform_name(name))(**parameters)
        assert f"`{name}`" in PAGE.text or not ("ThirdParty" in name or name in ("GetActionType", "UpdateActionType"))


def test_the_documented_policy_starts_and_approves_and_no_more(cloud: Cloud) -> None:
    """The audit trail has the changes and the denied calls."""
    kind = cloud.create_action_type()
    name = cloud.create_pipeline(stage(action("Fetch", kind)), stage(action("Approve"), action("Other"), name="Gate"))
    cloud.pipelines.put_job_success_result(jobId=cloud.take_job(kind)["id"])
    [text] = [block.text for block in PAGE.blocks if block.kind == "json"]
    api = cloud.caller(*json.loads(text.replace(":release", f":{name}"))["Statement"], service="codepipeline")
    own, other = (
        action_state["latestExecution"]["token"]
        for action_state in api.get_pipeline_state(name=name)["stageStates"][1]["actionStates"]
    )
    approval = {"pipelineName": name, "stageName": "Gate", "result": {"status": "Approved", "summary": ""}}
    assert rejection(api.put_approval_result, **approval, actionName="Other", token=other)[0] == "AccessDeniedException"
    assert (
        "InvalidApprovalToken" in rejection(api.put_approval_result, **approval, actionName="Approve", token=other)[0]
    )
    api.put_approval_result(**approval, actionName="Approve", token=own)
    assert cloud.runs(name)["Approve"]["updatedBy"].startswith("arn:aws:sts::000000000000:assumed-role/")
    api.start_pipeline_execution(name=name)
    assert rejection(api.delete_pipeline, name=name)[0] == "AccessDeniedException"
    calls = cloud.loop.call(cloud.system.events, IamCallRecorded)
    assert sorted((call.action, call.error_code) for call in calls if name in call.parameters.values()) == [
        ("CreatePipeline", ""),
        ("DeletePipeline", "AccessDeniedException"),
        ("PutApprovalResult", ""),
        ("PutApprovalResult", "AccessDeniedException"),
        ("PutApprovalResult", "InvalidApprovalTokenException"),
        ("StartPipelineExecution", ""),
    ]


def test_each_role_needs_permission_to_be_passed_and_tags_need_their_own(cloud: Cloud) -> None:
    """Tags of a pipeline decide conditions, and go with it."""
    tagged = {"Action": "*", "Resource": f"{ARN}*", "Condition": {"StringEquals": {"aws:ResourceTag/a": "b"}}}
    create = {"Action": "codepipeline:CreatePipeline", "Resource": "*"}
    api = cloud.caller(create, tagged, {"Action": "iam:PassRole", "Resource": cloud.powerless}, service="codepipeline")
    declaration = cloud.build_declaration(stage(FETCH), GATE, roleArn=cloud.powerless)
    strong = {"roleArn": cloud.allowed}
    name = declaration["name"]
    tags = [{"key": "a", "value": "b"}]
    for more in (
        strong,
        {"stages": [stage({**FETCH, **strong}), GATE]},
        {"stages": [stage(FETCH), {**GATE, "onSuccess": condition("FAIL", {**CHECK, **strong})}]},
    ):
        assert "iam:PassRole" in rejection(api.create_pipeline, pipeline={**declaration, **more})[1]
    assert "codepipeline:TagResource" in rejection(api.create_pipeline, pipeline=declaration, tags=tags)[1]
    api.create_pipeline(pipeline=declaration)
    assert "do not allow codecommit:" in cloud.wait_for_end(name)["statusSummary"]
    assert rejection(api.get_pipeline, name=name)[0] == "AccessDeniedException"
    cloud.pipelines.tag_resource(resourceArn=ARN + name, tags=[*tags, {"key": "c", "value": ""}])
    api.untag_resource(resourceArn=ARN + name, tagKeys=["c"])
    assert api.list_tags_for_resource(resourceArn=ARN + name)["tags"] == tags
    assert "iam:PassRole" in rejection(api.update_pipeline, pipeline={**declaration, **strong})[1]
    api.update_pipeline(pipeline={**declaration, "executionMode": "QUEUED"})
    assert api.get_pipeline(name=name, version=1)["pipeline"]["executionMode"] == "SUPERSEDED"
    assert rejection(api.get_pipeline, name=name, version=3)[0] == "PipelineVersionNotFoundException"
    api.delete_pipeline(name=name)
    api.create_pipeline(pipeline=declaration)
    assert rejection(api.get_pipeline, name=name)[0] == "AccessDeniedException"


def lambdas(**more: Any) -> list[Json]:
    return [action(name, "Invoke/Lambda", FunctionName="f", **more) for name in "AB"]


@pytest.mark.parametrize(
    ("second", "more", "code", "text"),
    [
        (stage(action("A", "Deploy/S3", "Code")), {}, "ActionDeclaration", "for Deploy it has CodeDeploy"),
        (stage(action("A", "Deploy/CodeDeploy", "Code")), {}, "ActionDeclaration", "missing required configuration"),
        (stage(action("A", NotificationArn="a")), {}, "ActionDeclaration", "unknown configuration"),
        (stage(action("A", "Build/CodeBuild")), {}, "ActionDeclaration", "less than the minimum"),
        (stage(action("A", "Build/CodeBuild", "None")), {}, "ActionDeclaration", "no earlier action"),
        (stage(action("A", "Build/CodeBuild", "Code", "Code")), {}, "ActionDeclaration", "'Code' is used more"),
        (stage(action("A", "Build/CodeBuild", "Code", PrimarySource="B")), {}, "ActionDeclaration", "PrimarySource"),
        (stage(action("A", "Compute/Commands", "Code")), {}, "ActionDeclaration", "must have commands"),
        (stage(lambdas(outputs="Out")[0], lambdas(inputs="Out")[1]), {}, "ActionDeclaration", "no earlier action"),
        (stage(*lambdas(namespace="N")), {}, "ActionDeclaration", "Namespace 'N'"),
        (stage(action("A", CustomData="#{N.a}", namespace="N")), {}, "ActionDeclaration", "namespace 'N'"),
        (stage(action("A", CustomData="#{variables.a}")), {}, "ActionDeclaration", "variable 'a'"),
        (stage(action("A", outputVariables=["A"])), {}, "ActionDeclaration", "only a build"),
        (stage({**FETCH, "name": "A"}), {}, "Structure", "first stage"),
        ({**GATE, "actions": []}, {}, "StageDeclaration", "0 actions"),
        ({**GATE, "blockers": [{"name": "a", "type": "Schedule"}]}, {}, "BlockerDeclaration", "DeploymentWindow"),
        ({**GATE, "beforeEntry": condition("FAIL", CHECK, CHECK)}, {}, "StageDeclaration", "Rule name"),
        ({**GATE, "beforeEntry": condition("RETRY", CHECK)}, {}, "StageDeclaration", "FAIL or SKIP"),
        ({**GATE, "beforeEntry": condition("FAIL", CHECK)}, {"pipelineType": "V1"}, "Structure", "V2"),
        ({**GATE, "onFailure": {"result": "ROLLBACK"}}, {"executionMode": "PARALLEL"}, "StageDeclaration", "PARALLEL"),
        (
            GATE,
            {"triggers": [{**NEVER, "gitConfiguration": {"sourceActionName": "A"}}]},
            "Structure",
            "a source action",
        ),
        (
            stage(*(action(action_name, CustomData="a" * 45_000) for action_name in "ABCDE")),
            {},
            "LimitExceeded",
            "200000",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_faulty_declaration_is_rejected_with_its_code(
    second: Json, more: Json, code: str, text: str, cloud: Cloud
) -> None:
    """Nothing is accepted and then ignored."""
    actual_code, message = rejection(
        cloud.pipelines.create_pipeline, pipeline=cloud.build_declaration(stage(FETCH), second, **more)
    )
    assert (actual_code.removeprefix("Invalid"), text in message) == (f"{code}Exception", True), message


@pytest.mark.usefixtures("environment")
def test_a_commit_that_passes_the_filters_is_built_checked_by_a_function_and_deployed(cloud: Cloud) -> None:
    """Variables and artifacts go from action to action. Other commits start nothing."""
    repository = unique("shop")
    group = cloud.group(agents=1)
    filters = {"branches": {"includes": ["main"]}, "filePaths": {"includes": ["src/**"], "excludes": ["**/*.md"]}}
    trigger = {"sourceActionName": "Fetch", "push": [filters]}
    commands = ['printf %s "#{Source.CommitId}" > built.txt']
    names = {"ApplicationName": group["applicationName"], "DeploymentGroupName": group["deploymentGroupName"]}
    rule = action("Ask", "Rule/LambdaInvoke", FunctionName="reader:$LATEST", UserParameters="-")
    name = cloud.create_pipeline(
        fetch(repository, namespace="Source"),
        stage(action("Build", "Compute/Commands", "Code", "Built", commands=commands)),
        stage(action("Read", "Invoke/Lambda", "Built", FunctionName="reader", UserParameters="built.txt")),
        stage(action("Ship", "Deploy/CodeDeploy", "Code", **names), beforeEntry=condition("FAIL", rule)),
        triggers=[{"providerType": "CodeStarSourceConnection", "gitConfiguration": trigger}],
    )
    assert repository in cloud.wait_for_end(name)["statusSummary"]  # it does not exist yet
    cloud.commit(repository, hooks(AfterInstall="true"))
    assert cloud.wait_for_end(name, 2).get("statusSummary") is None
    cloud.commit(repository, {"src/README.md": "a"})
    commit = cloud.commit(repository, {"src/app.py": "a"})
    ended = cloud.wait_for_end(name, 3)
    assert (ended["status"], ended["sourceRevisions"][0]["revisionId"]) == ("Succeeded", commit)
    assert [summary["trigger"]["triggerType"] for summary in cloud.executions(name)] == [
        *["WebhookV2"] * 2,
        "CreatePipeline",
    ]
    runs = cloud.runs(name)
    assert runs["Read"]["output"]["outputVariables"] == {"Text": commit}
    deployed = {"actionExecutionId": runs["Ship"]["actionExecutionId"]}
    [target] = cloud.pipelines.list_deploy_action_execution_targets(**deployed)["targets"]
    assert {"name": "AfterInstall", "status": "Succeeded"}.items() <= target["events"][4].items()
    failed = [{"name": "TARGET_STATUS", "values": ["Failed"]}]
    assert cloud.pipelines.list_deploy_action_execution_targets(**deployed, filters=failed)["targets"] == []


@pytest.mark.usefixtures("environment")
def test_a_function_that_fails_is_missing_or_is_not_allowed_fails_its_action_at_once(cloud: Cloud) -> None:
    """The error says which of these it is."""
    kind = cloud.create_action_type()
    configurations = {
        "ValueError: as requested": {"FunctionName": "reader"},
        "Function not found": {"FunctionName": "none"},
        "function:reader:live": {"FunctionName": "reader:live"},
        "expected the name of a function": {"FunctionName": "../reader"},
        "belongs to a service": {"FunctionName": "pipeline.advance"},
        "do not allow lambda:InvokeFunction": {"FunctionName": "reader", "roleArn": cloud.powerless},
    }
    calls = [
        action(f"A{index}", "Invoke/Lambda", UserParameters="crash", **configuration)
        for index, configuration in enumerate(configurations.values())
    ]
    name = cloud.create_pipeline(stage(action("Fetch", kind)), stage(*calls))
    cloud.pipelines.put_job_success_result(jobId=cloud.take_job(kind)["id"])
    assert cloud.wait_for_end(name)["status"] == "Failed"
    states = cloud.pipelines.get_pipeline_state(name=name)["stageStates"][1]["actionStates"]
    for text, state in zip(configurations, states, strict=True):
        assert text in state["latestExecution"]["errorDetails"]["message"]


def test_a_pipeline_in_a_file_is_read_started_and_steered_but_not_updated(cloud: Cloud) -> None:
    """A failed condition is overridden, and then the execution is abandoned."""
    name = unique("filed")
    api = cloud.pipelines
    rule = {"provider": "VariableCheck", "configuration": CHECK["configuration"]}
    gate = {"name": "gate", "before_entry": {"rules": [rule]}, "actions": [{"name": "ok", "category": "Approval"}]}
    cloud.commit(name, {"pipeline.yaml": json.dumps({"version": 1, "stages": [gate]})})
    eventually_sync(lambda: name in [summary["name"] for summary in api.list_pipelines()["pipelines"]], "it is listed")
    assert api.get_pipeline(name=name)["pipeline"]["stages"][1]["actions"][0]["name"] == "ok"
    assert (
        "pipeline.yaml"
        in rejection(api.update_pipeline, pipeline=cloud.build_declaration(stage(FETCH), GATE, name=name))[1]
    )
    absent = [{"actionName": "source", "revisionType": "COMMIT_ID", "revisionValue": "1" * 40}]
    assert rejection(api.start_pipeline_execution, name=name, sourceRevisions=absent)[0] == "ValidationException"
    target = {
        "pipelineName": name,
        "pipelineExecutionId": api.start_pipeline_execution(name=name)["pipelineExecutionId"],
    }
    assert cloud.wait_for_end(name, 2)["status"] == "Failed"
    api.override_stage_condition(**target, stageName="gate", conditionType="BEFORE_ENTRY")
    state = api.get_pipeline_state(name=name)["stageStates"][1]["beforeEntryConditionState"]
    assert state["latestExecution"]["status"] == "Overridden"
    assert state["conditionStates"][0]["ruleStates"][0]["latestExecution"]["status"] == "Failed"
    api.stop_pipeline_execution(**target, abandon=True, reason="enough")
    pages = api.get_paginator("list_pipeline_executions").paginate(pipelineName=name, PaginationConfig={"PageSize": 1})
    assert [page["pipelineExecutionSummaries"][0].get("stopTrigger") for page in pages] == [{"reason": "enough"}, None]


@pytest.mark.parametrize("role", ["", "powerless", "allowed"])
def test_a_pipeline_in_a_file_reaches_a_job_worker_only_as_its_role_allows(cloud: Cloud, role: str) -> None:
    """Without a role, an operator's commit does."""
    name = unique("filed")
    kind = cloud.create_action_type("Test")
    job = {"name": "job", "category": "Test", "provider": parse_type_id(kind)["provider"]}
    actions = "sixfold:UseActionType" if role == "allowed" else "s3:*"
    role_field = {"role": create_role(cloud, "aws:SourceArn", f"{ARN}{name}", actions)} if role else {}
    text = json.dumps({"version": 1, **role_field, "stages": [{"name": "job", "actions": [job]}]})
    cloud.commit(name, {"pipeline.yaml": text})
    eventually_sync(lambda: name in str(cloud.pipelines.list_pipelines()["pipelines"]), "it is listed")
    eventually_sync(lambda: cloud.executions(name), "it runs")
    assert len(cloud.pipelines.poll_for_jobs(actionTypeId=parse_type_id(kind))["jobs"]) == (role != "powerless")
    if role == "powerless":
        assert "do not allow sixfold:UseActionType" in cloud.wait_for_end(name)["statusSummary"]


def test_a_role_that_trusts_one_branch_serves_a_start_by_hand_but_no_chosen_revision(cloud: Cloud) -> None:
    commit = cloud.commit(repository := unique("shop"), {"a": "a"})
    role = f"arn:aws:iam::000000000000:role/{create_role(cloud, 'codecommit:References', 'refs/heads/main')}"
    gate = stage(action("Gate"), beforeEntry=condition("SKIP", CHECK))
    name = cloud.create_pipeline(fetch(repository), gate, roleArn=role, triggers=[NEVER])
    assert cloud.wait_for_end(name)["status"] == "Succeeded"
    revisions = [{"actionName": "Fetch", "revisionType": "COMMIT_ID", "revisionValue": commit}]
    cloud.pipelines.start_pipeline_execution(name=name, sourceRevisions=revisions)
    assert "there is no role" in cloud.wait_for_end(name, 2)["statusSummary"]


def create_role(cloud: Cloud, key: str, value: str, actions: str = "*") -> str:
    """The name of a new role that trusts pipelines under one condition."""
    name = unique("role")
    trusted = {"Service": "codepipeline.amazonaws.com"}
    trust = {"Principal": trusted, "Action": "sts:AssumeRole", "Condition": {"StringLike": {key: value}}}
    cloud.iam.create_role(RoleName=name, AssumeRolePolicyDocument=policy(trust))
    allowed = policy({"Action": actions, "Resource": "*"})
    cloud.iam.put_role_policy(RoleName=name, PolicyName="p", PolicyDocument=allowed)
    return name


def create_s3_client(cloud: Cloud, job: Json) -> Any:
    keys = job["data"]["artifactCredentials"]
    session = boto3.Session(keys["accessKeyId"], keys["secretAccessKey"], keys["sessionToken"], REGION)
    return session.client("s3", endpoint_url=cloud.system.url)


def locate(job: Json, side: str, index: int = 0) -> Json:
    location = job["data"][f"{side}Artifacts"][index]["location"]["s3Location"]
    return {"Bucket": location["bucketName"], "Key": location["objectKey"]}


@pytest.mark.usefixtures("environment")
def test_the_documented_worker_passes_on_a_large_artifact_and_a_job_reaches_only_its_own(
    cloud: Cloud, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """boto3 uploads it in parts and downloads it in ranges."""
    source = cloud.create_action_type()
    copier = cloud.create_action_type("Build")
    last = cloud.create_action_type("Test")
    cloud.create_pipeline(
        stage(action("Fetch", source, outputs="Code Forgotten")),
        stage(action("Copy", copier, "Code", "Copied")),
        stage(action("Check", last, "Copied Forgotten")),
    )
    packed = io.BytesIO()
    first = cloud.take_job(source)
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("large", random.Random(1).randbytes(9 << 20))
    s3 = create_s3_client(cloud, first)
    s3.upload_fileobj(io.BytesIO(packed.getvalue()), **locate(first, "output"))
    assert rejection(s3.get_object, **locate(first, "output"))[0] == "AccessDenied"
    cloud.pipelines.put_job_success_result(jobId=first["id"])
    assert rejection(s3.put_object, **locate(first, "output"))[0] == "ExpiredToken"
    monkeypatch.chdir(tmp_path)
    [worker] = [block.text for block in PAGE.blocks if block.kind == "python"]
    exec(worker.replace("Copier", parse_type_id(copier)["provider"]), {"__name__": "__main__"})
    job = cloud.take_job(last)
    s3 = create_s3_client(cloud, job)
    is_same = s3.get_object(**locate(job, "input"))["Body"].read() == packed.getvalue()
    assert is_same
    assert rejection(s3.get_object, **locate(job, "input", 1))[0] == "NoSuchKey"
    assert rejection(s3.put_object, **locate(job, "input"))[0] == "AccessDenied"
    assert rejection(s3.get_object, **locate(first, "output"))[0] == "AccessDenied"
    keys = job["data"]["artifactCredentials"]
    other = boto3.Session(keys["accessKeyId"], keys["secretAccessKey"], keys["sessionToken"])
    for call in (other.client("codepipeline").list_pipelines, other.client("sts").get_caller_identity):
        assert rejection(call)[0] == "AccessDenied"
    keys["secretAccessKey"] = first["data"]["artifactCredentials"]["secretAccessKey"]
    assert rejection(create_s3_client(cloud, job).head_object, **locate(job, "input"))[0] == "403"
    assert not list((cloud.system.data_dir / "pipeline" / "uploads").iterdir())


def test_a_worker_gets_the_jobs_of_its_query_with_their_secrets_and_continues_them(cloud: Cloud) -> None:
    """A secret survives an update with the masked declaration. Neither it nor GitHub's token is in a topic."""
    flags = {"required": True, "key": False}
    properties = [
        {"name": "Project", **flags, "secret": False, "queryable": True},
        {"name": "Key", **flags, "secret": True},
    ]
    kind = cloud.create_action_type(configurationProperties=properties)
    secret = unique("secret")
    api = cloud.pipelines
    github = action(
        "Hub", "Source/GitHub/ThirdParty", outputs="Hub", Owner="a", Repo="b", Branch="c", OAuthToken=secret
    )
    cloud.create_pipeline(stage(action("Fetch", kind, Project="other", Key="-"), github), GATE)
    name = cloud.create_pipeline(stage(action("Fetch", kind, outputs="Code", Project="own", Key=secret)), GATE)
    api.update_pipeline(pipeline=api.get_pipeline(name=name)["pipeline"])
    assert rejection(api.poll_for_jobs, actionTypeId=parse_type_id(kind))[0] == "ValidationException"
    [job] = api.poll_for_jobs(actionTypeId=parse_type_id(kind), queryParam={"Project": "own"}, maxBatchSize=9)["jobs"]
    assert job["data"]["actionConfiguration"]["configuration"] == {"Project": "own", "Key": secret}
    assert rejection(api.acknowledge_job, jobId=job["id"], nonce="1")[0] == "InvalidNonceException"
    api.acknowledge_job(jobId=job["id"], nonce=job["nonce"])
    create_s3_client(cloud, job).put_object(**locate(job, "output"), Body=b"a")
    api.put_job_success_result(jobId=job["id"], continuationToken="build 7", executionDetails={"percentComplete": 50})
    job = cloud.take_job(kind, queryParam={"Project": "own"})
    assert job["data"]["continuationToken"] == "build 7"
    api.put_job_success_result(jobId=job["id"], currentRevision={"revision": "r7", "changeIdentifier": "1"})
    assert cloud.executions(name)[0]["sourceRevisions"] == [{"actionName": "Fetch", "revisionId": "r7"}]
    revision = {"revisionId": "r8", "revisionChangeId": "1", "created": 0}
    put = {"pipelineName": name, "stageName": "Fetch", "actionName": "Fetch", "actionRevision": revision}
    assert [api.put_action_revision(**put)["newRevision"] for _ in range(2)] == [True, False]
    assert (is_in_a_topic(cloud, name), is_in_a_topic(cloud, secret)) == (True, False)


def test_a_webhook_starts_its_pipeline_once_for_a_request_that_is_authentic_and_matches(cloud: Cloud) -> None:
    """Its secret is in no response and no topic."""
    name = cloud.create_pipeline(stage(FETCH), GATE)
    secret = unique("secret")
    api = cloud.pipelines
    filters = [{"jsonPath": "$.ref", "matchEquals": "refs/heads/{BranchName}"}, {"jsonPath": "$['commits'][*].id"}]

    def hook(kind: str, **settings: str) -> Json:
        target = {"name": name, "targetPipeline": name, "targetAction": "Fetch", "filters": filters}
        return {**target, "authentication": kind, "authenticationConfiguration": settings}

    def post(ref: str, key: str = "", algorithm: str = "sha256", commits: tuple[Json, ...] = ({"id": 1},)) -> Any:
        body = json.dumps({"ref": f"refs/heads/{ref}", "commits": commits}).encode()
        header = "X-Hub-Signature-256" if algorithm == "sha256" else "X-Hub-Signature"
        signed = {header: f"{algorithm}={hmac.digest(key.encode(), body, algorithm).hex()}"}
        response = httpx.post(url, content=body, headers=signed, trust_env=False, timeout=2 * HANG_TIMEOUT_S)
        return next(iter(response.json())) if response.status_code == 200 else response.status_code

    own = cloud.caller({"Action": "codepipeline:PutWebhook", "Resource": f"{ARN}webhook:*"}, service="codepipeline")
    assert rejection(own.put_webhook, webhook=hook("UNAUTHENTICATED"))[0] == "AccessDeniedException"
    for faulty in (hook("GITHUB_HMAC"), hook("IP", AllowedIPRange="a"), hook("GITHUB_HMAC", SecretToken="****")):
        assert rejection(api.put_webhook, webhook=faulty)[0] == "InvalidWebhookAuthenticationParametersException"
    assert secret not in rejection(api.put_webhook, webhook=hook("GITHUB_HMAC", SecretToken=secret * 9))[1]
    webhook = api.put_webhook(webhook=hook("GITHUB_HMAC", SecretToken=secret))["webhook"]
    url = api.put_webhook(webhook=webhook["definition"])["webhook"]["url"]
    assert [post("main"), post("other", secret), post("main", secret, commits=())] == [403, "ignored", "ignored"]
    assert [post("main", secret), post("main", secret, "sha1")] == ["pipelineExecutionId"] * 2
    assert [summary["trigger"]["triggerType"] for summary in cloud.executions(name)] == ["Webhook", "CreatePipeline"]
    [listed_webhook] = [candidate for candidate in api.list_webhooks()["webhooks"] if candidate["url"] == url]
    assert ("lastTriggered" in listed_webhook, secret in str(listed_webhook), is_in_a_topic(cloud, secret)) == (
        True,
        False,
        False,
    )
    assert "enter its URL" in rejection(api.register_webhook_with_third_party, webhookName=name)[1]
    for addresses, expected in (("10.0.0.0/8", 403), ("127.0.0.0/8", "pipelineExecutionId")):
        api.put_webhook(webhook=hook("IP", AllowedIPRange=addresses))
        assert post("main") == expected
    api.delete_webhook(name=name)
    assert post("main") == 404


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("environment")
def test_the_documented_session_works_with_the_aws_command_line(cloud: Cloud, tmp_path: Path) -> None:
    """Line by line, in a shell."""
    cloud.commit("shop", {"a": "a"})
    stdout = aws_cli.run(aws_cli.extract_session(PAGE), cloud.system.url, cloud.system.data_dir, tmp_path)
    assert stdout.split()[-1] == "Succeeded"


def test_a_job_whose_secret_is_lost_fails_and_doctor_names_the_secrets_until_they_are_set_again(cloud: Cloud) -> None:
    kind = cloud.create_action_type(
        configurationProperties=[{"name": "Key", "required": True, "key": False, "secret": True}]
    )
    fetch = stage(action("Fetch", kind, Key="secret"))
    name = cloud.create_pipeline(fetch, GATE)
    webhook: Json = {"name": name, "targetPipeline": name, "targetAction": "Fetch", "filters": []}
    webhook |= {"authentication": "GITHUB_HMAC", "authenticationConfiguration": {"SecretToken": "secret"}}
    cloud.pipelines.put_webhook(webhook=webhook)
    process = cloud.system.process

    async def find_problems() -> list[str]:
        return [problem.description async for problem in lost_secrets.check_secrets(process)]

    for owner in (name, f"webhook:{name}"):
        cloud.loop.call(secret_files.write, process, owner, {})
    lost = f"the secret Key of action Fetch of pipeline {name} is lost"
    assert cloud.loop.call(find_problems) == [lost, f"the secret of webhook {name} is lost"]
    assert cloud.pipelines.poll_for_jobs(actionTypeId=parse_type_id(kind))["jobs"] == []
    assert cloud.wait_for_end(name)["status"] == "Failed"
    assert lost in str(cloud.runs(name)["Fetch"]["output"])
    cloud.pipelines.update_pipeline(pipeline=cloud.build_declaration(fetch, GATE, name=name))
    cloud.pipelines.put_webhook(webhook=webhook)
    assert cloud.loop.call(find_problems) == []
