"""Calls in CBOR, and calls of the services next to CodePipeline that Sixfold does not have."""

from __future__ import annotations

from typing import Any

import pytest
from botocore.model import ServiceModel
from botocore.utils import CachedProperty
from tests.cloud.clients.cases import REGION, Account
from tests.cloud.deploy.cloud import rejection, unique
from tests.cloud.pipeline.cloud import Cloud, action, stage

from sixfold.network import credentials

pytestmark = pytest.mark.slow


def create_client(cloud: Cloud, service: str, secret: str = "") -> Any:
    account = Account(cloud.system.url, secret or credentials.read_token(credentials.bootstrap(cloud.system.data_dir)))
    return account.client(service, "", REGION)


@pytest.fixture(params=["json", "smithy-rpc-v2-cbor"])
def protocol(request: pytest.FixtureRequest, cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    """New clients use this protocol. Those of `cloud` have theirs already."""

    def resolved_protocol(_: ServiceModel) -> str:
        return str(request.param)

    monkeypatch.setattr(ServiceModel, "resolved_protocol", CachedProperty(resolved_protocol))


@pytest.mark.usefixtures("protocol")
def test_results_and_errors_are_the_same_in_each_protocol(cloud: Cloud) -> None:
    deploy, pipelines, cloudwatch = (
        create_client(cloud, service) for service in ("codedeploy", "codepipeline", "cloudwatch")
    )
    name = unique("name")
    deploy.create_application(applicationName=name)
    expected = cloud.api.get_application(applicationName=name)["application"]
    assert deploy.get_application(applicationName=name)["application"] == expected
    source = stage(action("Fetch", "Source/CodeCommit", outputs="Code", RepositoryName="none", BranchName="main"))
    pipelines.create_pipeline(pipeline=cloud.build_declaration(source, stage(action("Gate")), name=name))
    assert pipelines.get_pipeline(name=name)["metadata"] == cloud.pipelines.get_pipeline(name=name)["metadata"]
    assert rejection(pipelines.get_pipeline, name="missing")[0] == "PipelineNotFoundException"
    assert rejection(create_client(cloud, "codedeploy", "wrong").list_applications)[0] == "InvalidSignatureException"

    cloudwatch.put_metric_alarm(AlarmName=name, Threshold=2.5, Tags=[{"Key": "a", "Value": "1"}])
    [alarm] = cloudwatch.describe_alarms(AlarmNames=[name])["MetricAlarms"]
    cloudwatch.tag_resource(ResourceARN=alarm["AlarmArn"], Tags=[{"Key": key, "Value": "2"} for key in "bc"])
    cloudwatch.untag_resource(ResourceARN=alarm["AlarmArn"], TagKeys=["b"])
    tags = cloudwatch.list_tags_for_resource(ResourceARN=alarm["AlarmArn"])["Tags"]
    assert (alarm["Threshold"], tags) == (2.5, [{"Key": "a", "Value": "1"}, {"Key": "c", "Value": "2"}])
    with pytest.raises(cloudwatch.exceptions.InvalidNextToken):
        cloudwatch.describe_alarms(NextToken="wrong")


@pytest.mark.usefixtures("protocol")
def test_calls_of_codebuild_and_connections_say_what_to_do(cloud: Cloud) -> None:
    assert "it runs the buildspec.yml of its input" in rejection(create_client(cloud, "codebuild").list_projects)[1]
    assert (
        "sixfold pipeline connections create" in rejection(create_client(cloud, "codeconnections").list_connections)[1]
    )
