"""Repository triggers and pipelines name a function as Lambda's API does."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.cloud.kms.local_system import document
from tests.cloud.serverless.lambda_cloud import PREFIX, Cloud, open_cloud, pack
from tests.support.waiting import eventually

from sixfold_functions.deploy.capability import capability as deploy
from sixfold_functions.git.capability import capability as git
from sixfold_functions.pipeline.capability import capability as pipeline

pytestmark = pytest.mark.slow
ARN = f"{PREFIX}function:orders"


@pytest.fixture
async def cloud(tmp_path: Path) -> AsyncIterator[Cloud]:
    """The alias `live` of the function `orders` prints `label one`, and `$LATEST` prints `label two`."""
    async with open_cloud(tmp_path, capabilities=[git, deploy, pipeline]) as cloud:
        await cloud.create(Publish=True, Timeout=60)
        await cloud.call("update_function_code", FunctionName="orders", ZipFile=pack("two"))
        await cloud.call("create_alias", FunctionName="orders", Name="live", FunctionVersion="1")
        await cloud.connect("codecommit")("create_repository", repositoryName="shop")
        yield cloud


async def commit(cloud: Cloud) -> None:
    await cloud.connect("codecommit")(
        "put_file", repositoryName="shop", branchName="main", filePath="a", fileContent=b"a"
    )


async def test_a_trigger_calls_a_function_that_the_api_has_created(cloud: Cloud) -> None:
    codecommit = cloud.connect("codecommit")
    triggers = [
        {"name": name, "destinationArn": arn, "events": ["all"]}
        for name, arn in {"latest": ARN, "alias": f"{ARN}:live", "unknown": f"{ARN}:none"}.items()
    ]
    code = "InvalidRepositoryTriggerDestinationArnException"
    message = await codecommit.get_rejection(code, "put_repository_triggers", repositoryName="shop", triggers=triggers)
    assert "no version or alias none" in message
    await codecommit("put_repository_triggers", repositoryName="shop", triggers=triggers[:2])
    await commit(cloud)
    await eventually(lambda: "label one" in cloud.read_log() and "label two" in cloud.read_log(), "both versions run")


async def test_a_pipeline_calls_the_version_of_an_alias(cloud: Cloud) -> None:
    await commit(cloud)
    source = {
        "name": "Fetch",
        "actionTypeId": {"category": "Source", "owner": "AWS", "provider": "CodeCommit", "version": "1"},
        "configuration": {"RepositoryName": "shop", "BranchName": "main"},
        "outputArtifacts": [{"name": "Code"}],
    }
    call = {
        "name": "Call",
        "actionTypeId": {"category": "Invoke", "owner": "AWS", "provider": "Lambda", "version": "1"},
        "configuration": {"FunctionName": "orders:live"},
    }
    trust = document(
        {"Effect": "Allow", "Principal": {"Service": "codepipeline.amazonaws.com"}, "Action": "sts:AssumeRole"}
    )
    role = (await cloud.iam("create_role", RoleName="pipeline", AssumeRolePolicyDocument=trust))["Role"]["Arn"]
    policy = document(
        {"Effect": "Allow", "Action": "codecommit:*", "Resource": "*"},
        {"Effect": "Allow", "Action": "lambda:InvokeFunction", "Resource": "arn:aws:lambda:*:*:function:orders:live"},
    )
    await cloud.iam("put_role_policy", RoleName="pipeline", PolicyName="policy", PolicyDocument=policy)
    declaration = {
        "name": "shop",
        "roleArn": role,
        "artifactStore": {"type": "S3", "location": "artifacts"},
        "stages": [{"name": action["name"], "actions": [action]} for action in (source, call)],
    }
    await cloud.connect("codepipeline")("create_pipeline", pipeline=declaration)
    await eventually(lambda: "label" in cloud.read_log(), "the function runs")
    assert "label one" in cloud.read_log()
