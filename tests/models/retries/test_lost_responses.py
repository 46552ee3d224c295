"""A call that boto3 repeats takes effect once, and a second call with the same parameters takes effect again."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Iterator
from typing import Any

import pytest
from tests.cloud.deploy.cloud import policy, unique
from tests.cloud.git.cloud import running_cloud
from tests.cloud.pipeline.cloud import Cloud, action, stage
from tests.support.waiting import eventually_sync

from sixfold.gateway.aws.service import Call
from sixfold_functions.pipeline.capability import capability as pipeline_capability


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with running_cloud(Cloud, tmp_path_factory.mktemp("cloud") / "data", pipeline_capability) as running:
        yield running


@contextlib.contextmanager
def lose_first_responses(client: Any) -> Iterator[None]:
    """Makes `client` send each call twice."""

    def get_delay_s(attempts: int, **_: object) -> float | None:
        return 0.0 if attempts == 1 else None

    event = f"needs-retry.{client.meta.service_model.service_id.hyphenize()}"
    client.meta.events.register_first(event, get_delay_s)
    try:
        yield
    finally:
        client.meta.events.unregister(event, get_delay_s)


def test_the_idempotency_key_depends_on_the_call_and_not_on_the_attempt() -> None:
    def build_call(request_id: str, text: str = "\ud800") -> Call:
        parameters = {"A": [{"B": text}], "C": b"\xff", "D": datetime.datetime.fromtimestamp(1.5, datetime.UTC)}
        return Call(request_id, "kms", "CreateKey", parameters, None, request_id, "", "local", False, "invocation")

    first = build_call("1")
    retry = build_call("2")
    assert first.derive_idempotency_key() == retry.derive_idempotency_key()
    others = [build_call("1", "?"), first._replace(invocation_id="other"), first._replace(operation="CreateGrant")]
    others += [call._replace(invocation_id="") for call in (first, retry)]
    assert len({call.derive_idempotency_key() for call in (first, *others)}) == 6


def test_create_access_key(cloud: Cloud) -> None:
    name = cloud.iam.create_user(UserName=unique("user"))["User"]["UserName"]
    with lose_first_responses(cloud.iam):  # the second key reaches the quota
        created = {cloud.iam.create_access_key(UserName=name)["AccessKey"]["AccessKeyId"] for _ in range(2)}
    listed = {key["AccessKeyId"] for key in cloud.iam.list_access_keys(UserName=name)["AccessKeyMetadata"]}
    assert (len(created), listed) == (2, created)


def test_create_policy_version(cloud: Cloud) -> None:
    document = policy({"Action": "kms:ListKeys", "Resource": "*"})
    arn = cloud.iam.create_policy(PolicyName=unique("policy"), PolicyDocument=document)["Policy"]["Arn"]
    with lose_first_responses(cloud.iam):  # the last version reaches the quota
        responses = [cloud.iam.create_policy_version(PolicyArn=arn, PolicyDocument=document) for _ in range(4)]
    assert [response["PolicyVersion"]["VersionId"] for response in responses] == ["v2", "v3", "v4", "v5"]


def test_create_pull_request_and_post_comment(cloud: Cloud) -> None:
    repository = unique("repository")
    base = cloud.commit(repository, {"a": "1"})
    cloud.git.create_branch(repositoryName=repository, branchName="topic", commitId=base)
    cloud.commit(repository, {"a": "2"}, "topic")
    commit = {"repositoryName": repository, "afterCommitId": base}
    with lose_first_responses(cloud.git):
        cloud.git.create_pull_request(title="t", targets=[{"repositoryName": repository, "sourceReference": "topic"}])
        cloud.git.post_comment_for_compared_commit(**commit, content="text")
    assert len(cloud.git.list_pull_requests(repositoryName=repository)["pullRequestIds"]) == 1
    [thread] = cloud.git.get_comments_for_compared_commit(**commit)["commentsForComparedCommitData"]
    assert len(thread["comments"]) == 1


def test_start_pipeline_execution_and_rollback_stage(cloud: Cloud) -> None:
    repository = unique("repository")
    cloud.commit(repository, {"a": "1"})
    source = action("source", "Source/CodeCommit", outputs="code", RepositoryName=repository, BranchName="main")
    kind = cloud.create_action_type("Deploy")
    name = cloud.create_pipeline(stage(source), stage(action("ship", kind)), pipelineType="V2")
    eventually_sync(lambda: "ship" in cloud.runs(name), "the job exists")
    cloud.pipelines.put_job_success_result(jobId=cloud.take_job(kind)["id"])
    target = cloud.wait_for_end(name)["pipelineExecutionId"]
    with lose_first_responses(cloud.pipelines):
        responses = [
            cloud.pipelines.rollback_stage(pipelineName=name, stageName="ship", targetPipelineExecutionId=target),
            cloud.pipelines.start_pipeline_execution(name=name),
        ]
    started = {response["pipelineExecutionId"] for response in responses}
    assert {summary["pipelineExecutionId"] for summary in cloud.executions(name)} == {target, *started}
