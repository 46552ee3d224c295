"""CodeDeploy's API where AWS's recorded responses do not cover it: permissions, limits, queues, blue/green, and other clients."""

from __future__ import annotations

import concurrent.futures
import json
import re
from collections.abc import Iterator
from pathlib import Path

import httpx
import msgspec
import pytest
from botocore import xform_name
from botocore.exceptions import ClientError
from msgspec.structs import replace
from tests.cloud.clients import aws_cli
from tests.cloud.deploy.cloud import SAMPLE, Cloud, Json, rejection, unique
from tests.cloud.deploy.local_system import hooks
from tests.cloud.deploy.test_balancer import ADDRESSES, running_site
from tests.framework.cli.commands import Sixfold
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync, wait_for_next_ms

from sixfold.network import credentials
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.deploy import catalog, checks, owners
from sixfold_functions.deploy.api import revisions, service
from sixfold_functions.deploy.instances import registration
from sixfold_functions.shared.aws import models
from sixfold_functions.shared.stores import content_store

pytestmark = pytest.mark.slow

ARN = "arn:aws:codedeploy:local:000000000000:"
PAGE = Page(ROOT / "docs" / "services" / "codedeploy-api.md")
TRAFFIC = {"deploymentType": "IN_PLACE", "deploymentOption": "WITH_TRAFFIC_CONTROL"}
TWO_BALANCERS = {"elbInfoList": [{"name": "a"}, {"name": "b"}]}
TOO_LONG_A_WAIT = {"deploymentReadyOption": {"waitTimeInMinutes": 2881}}


@pytest.fixture(scope="module")
def group(cloud: Cloud) -> dict[str, str]:
    """A group without instances, for tests that change nothing."""
    return cloud.group()


def read_stored_group(cloud: Cloud, names: dict[str, str]) -> Json:
    group = cloud.loop.call(catalog.read, cloud.system.process).find_group(*names.values())
    assert group is not None
    return dict(json.loads(msgspec.json.encode(group)))


def test_the_warnings_about_an_appspec_are_in_the_messages_and_in_the_commands(cloud: Cloud) -> None:
    names = cloud.group(agents=1)
    files = hooks(AfterInstall="true", AfterAllowTraffic="true")
    files["appspec.yml"] += "fils: []\n"
    del files["AfterAllowTraffic.sh"]
    for _ in range(2):  # the second time, the revision is not checked again
        info = cloud.deploy(names, files)
        unknown, missing = info["deploymentStatusMessages"]
        assert (info["status"], "needed only with a load balancer" in missing) == ("Succeeded", True)
        assert unknown.startswith("appspec.yml:10: unknown key 'fils' has no effect")
    for options in ((), ("--follow",)):
        stdout = Sixfold(cloud.system.data_dir).run_ok("deploy", "show", *options, info["deploymentId"])
        assert "warning: appspec.yml:10: unknown key 'fils'" in " ".join(stdout.split())


def test_every_operation_exists_and_is_denied_to_a_caller_without_permissions(
    cloud: Cloud, group: dict[str, str]
) -> None:
    """The calls are valid and name things that exist."""
    model = models.load_model("codedeploy")
    unprivileged = cloud.caller()
    assert set(service.CODEDEPLOY.operations) == set(model.operation_names)
    deployment = cloud.create(group)
    (application, name) = group.values()
    values = {
        **group,
        "applicationNames": [application],
        "deploymentGroupNames": [name],
        "currentDeploymentGroupName": name,
        "deploymentId": deployment,
        "deploymentIds": [deployment],
        "revision": SAMPLE,
        "revisions": [SAMPLE],
        **dict.fromkeys(("deploymentConfigName", "instanceName", "instanceId", "targetId", "tokenName"), "a"),
        **{member: ["a"] for member in ("instanceNames", "instanceIds", "targetIds", "TagKeys")},
        "tags": [{"Key": "a"}],
        "Tags": [{"Key": "a"}],
        "serviceRoleArn": cloud.role,
        "ResourceArn": f"{ARN}application:{application}",
    }
    for operation in model.operation_names:
        parameters = {
            member: values[member]
            for member in model.operation_model(operation).input_shape.members
            if member in values
        }
        code, message = rejection(getattr(unprivileged, xform_name(operation)), **parameters)
        assert (code, f"perform: codedeploy:{operation} on" in message) == ("AccessDeniedException", True), operation
    cloud.wait_for_status(deployment, "Failed")


def test_the_documented_policy_deploys_to_its_group_and_no_more(cloud: Cloud) -> None:
    """A Deny holds in whatever region the caller signs. A renamed group takes its deployments with it."""
    own = cloud.group()
    other = cloud.group()
    [text] = [block.text for block in PAGE.blocks if block.kind == "json"]
    text = text.replace("web/production", "/".join(own.values())).replace(":web", f":{own['applicationName']}")
    api = cloud.caller(*json.loads(text)["Statement"])
    created = api.create_deployment(**own, revision=SAMPLE)["deploymentId"]
    cloud.wait_for_status(created, "Failed")
    assert api.get_deployment(deploymentId=created)["deploymentInfo"]["creator"] == "user"
    for options in (
        {"overrideAlarmConfiguration": {"enabled": False}},
        {"targetInstances": {"autoScalingGroups": ["a"]}},
    ):
        assert (
            "codedeploy:UpdateDeploymentGroup" in rejection(api.create_deployment, **own, revision=SAMPLE, **options)[1]
        )
    assert rejection(api.create_deployment, **other, revision=SAMPLE)[0] == "AccessDeniedException"
    assert rejection(api.get_deployment, deploymentId=cloud.create(other))[0] == "AccessDeniedException"
    application, name = own.values()
    cloud.api.update_deployment_group(
        applicationName=application, currentDeploymentGroupName=name, newDeploymentGroupName="new"
    )
    assert rejection(api.get_deployment, deploymentId=created)[0] == "AccessDeniedException"
    deny = {"Effect": "Deny", "Action": "*", "Resource": f"{ARN}application:{application}"}
    elsewhere = cloud.caller({"Action": "codedeploy:*", "Resource": "*"}, deny, region="eu-north-1")
    assert "explicit deny" in rejection(elsewhere.delete_application, applicationName=application)[1]


def test_a_role_needs_permission_to_be_passed_and_tags_need_their_own(cloud: Cloud, group: dict[str, str]) -> None:
    """Tags of a resource decide conditions, so creating one is not enough to choose them."""
    parameters = {**group, "deploymentGroupName": unique("passed"), "serviceRoleArn": cloud.role}
    create = {"Action": "codedeploy:Create*", "Resource": "*"}
    assert "iam:PassRole" in rejection(cloud.caller(create).create_deployment_group, **parameters)[1]
    only = {"StringEquals": {"iam:PassedToService": "codedeploy.amazonaws.com"}}
    tagged = {"Action": "codedeploy:Get*", "Resource": "*", "Condition": {"StringEquals": {"aws:ResourceTag/a": "b"}}}
    api = cloud.caller(create, tagged, {"Action": "iam:PassRole", "Resource": "*", "Condition": only})
    tags = [{"Key": "a", "Value": "b"}]
    assert "codedeploy:TagResource" in rejection(api.create_deployment_group, **parameters, tags=tags)[1]
    untrusting = {**parameters, "serviceRoleArn": cloud.new_role({"Service": "ec2.amazonaws.com"})}
    assert rejection(api.create_deployment_group, **untrusting)[0] == "InvalidRoleException"
    api.create_deployment_group(**parameters)
    del parameters["serviceRoleArn"]
    assert rejection(api.get_deployment_group, **parameters)[0] == "AccessDeniedException"
    arn = f"{ARN}deploymentgroup:{'/'.join(parameters.values())}"
    cloud.api.tag_resource(ResourceArn=arn, Tags=[*tags, {"Key": "c"}])
    cloud.api.untag_resource(ResourceArn=arn, TagKeys=["c"])
    assert cloud.api.list_tags_for_resource(ResourceArn=arn)["Tags"] == tags
    assert api.get_deployment_group(**parameters)["deploymentGroupInfo"]["serviceRoleArn"] == cloud.role


@pytest.mark.integrity
def test_changes_and_denied_calls_are_recorded_for_the_audit_trail(cloud: Cloud) -> None:
    """Reads that are allowed are not."""
    name = unique("audited")
    cloud.api.create_application(applicationName=name)
    cloud.api.get_application(applicationName=name)
    rejection(cloud.api.create_application, applicationName=name)
    rejection(cloud.caller().get_application, applicationName=name)
    calls = cloud.loop.call(cloud.system.events, IamCallRecorded)
    actions = [(call.service, call.action, call.error_code) for call in calls if name in call.parameters.values()]
    assert sorted(actions) == [
        ("codedeploy", "CreateApplication", ""),
        ("codedeploy", "CreateApplication", "ApplicationAlreadyExistsException"),
        ("codedeploy", "GetApplication", "AccessDeniedException"),
    ]


@pytest.mark.parametrize(
    ("parameters", "code"),
    [
        ({"triggerConfigurations": [{"triggerName": "a"}]}, "InvalidTriggerConfig"),
        ({"terminationHookEnabled": True}, "InvalidInput"),
        ({"outdatedInstancesStrategy": "IGNORE"}, "InvalidInput"),
        ({"ecsServices": [{"serviceName": "a"}]}, "InvalidECSService"),
        ({"deploymentStyle": TRAFFIC}, "InvalidLoadBalancerInfo"),
        ({"deploymentStyle": TRAFFIC, "loadBalancerInfo": TWO_BALANCERS}, "InvalidLoadBalancerInfo"),
        ({"deploymentStyle": {"deploymentType": "RED"}}, "InvalidDeploymentStyle"),
        ({"blueGreenDeploymentConfiguration": TOO_LONG_A_WAIT}, "InvalidBlueGreenDeploymentConfiguration"),
        ({"deploymentConfigName": "CodeDeployDefault.ECSAllAtOnce"}, "InvalidComputePlatform"),
        ({"newDeploymentGroupName": "a/b"}, "InvalidDeploymentGroupName"),
        ({"autoScalingGroups": ["a b"]}, "InvalidAutoScalingGroup"),
        ({"ec2TagFilters": [{"Value": "a"}]}, "InvalidEC2Tag"),
        ({"ec2TagSet": {"ec2TagSetList": [[]] * 4}}, "TagSetListLimitExceeded"),
        ({"ec2TagFilters": [{"Key": "a" * 40_000}]}, "InvalidInput"),
        ({"alarmConfiguration": {"enabled": True}}, "InvalidAlarmConfig"),
    ],
)
def test_a_wrong_update_of_a_group_is_rejected_with_its_code_and_changes_nothing(
    parameters: Json, code: str, cloud: Cloud, group: dict[str, str]
) -> None:
    before = read_stored_group(cloud, group)
    (application, name) = group.values()
    names = {"applicationName": application, "currentDeploymentGroupName": name}
    assert rejection(cloud.api.update_deployment_group, **names, **parameters)[0] == f"{code}Exception"
    assert read_stored_group(cloud, group) == before


@pytest.mark.parametrize(
    ("member", "removal"),
    [
        ("loadBalancerInfo", {}),
        ("loadBalancerInfo", {"elbInfoList": []}),
        ("alarmConfiguration", {}),
        ("ec2TagSet", {"ec2TagSetList": []}),
    ],
)
def test_a_removed_setting_is_absent_as_in_a_new_group(member: str, removal: Json, cloud: Cloud) -> None:
    """Terraform takes an empty structure for a block that it must remove again."""
    names = cloud.group()
    (application, name) = names.values()
    cloud.api.update_deployment_group(applicationName=application, currentDeploymentGroupName=name, **{member: removal})
    assert member not in cloud.api.get_deployment_group(**names)["deploymentGroupInfo"]
    assert member not in cloud.wait_for_status(cloud.create(names), "Failed")


def test_a_wrong_call_about_deployments_is_rejected_with_its_code(cloud: Cloud, group: dict[str, str]) -> None:
    """Nothing is accepted and then ignored."""
    create = cloud.api.create_deployment
    listing = cloud.api.list_deployments
    for call, parameters, code in (
        (create, {"updateOutdatedInstancesOnly": True}, "InvalidUpdateOutdatedInstancesOnlyValue"),
        (create, {"deploymentMode": "RESTART"}, "InvalidInput"),
        (create, {"fileExistsBehavior": "ASK"}, "InvalidFileExistsBehavior"),
        (create, {"targetInstances": {"autoScalingGroups": ["a"]}}, "InvalidTargetInstances"),
        (create, {"deploymentConfigName": "none"}, "DeploymentConfigDoesNotExist"),
        (create, {"revision": {"revisionType": "S3"}}, "InvalidRevision"),
        (create, {"revision": {"revisionType": "String", "string": {"content": "a"}}}, "InvalidRevision"),
        (create, {}, "RevisionRequired"),
        (listing, {"nextToken": "é"}, "InvalidNextToken"),
        (listing, {"createTimeRange": {"start": 2, "end": 1}}, "InvalidTimeRange"),
    ):
        assert rejection(call, **group, **parameters)[0] == f"{code}Exception", parameters


def test_a_deployment_of_a_pipeline_and_its_group_read_back_and_keep_their_own_settings(cloud: Cloud) -> None:
    """Its id is not in AWS's form, its group has no role, and its revision can be deployed again."""
    name = unique("piped")
    names = {"applicationName": "web", "deploymentGroupName": name}
    cloud.loop.call(cloud.system.start_agent, name, name)
    cloud.loop.call(lambda: cloud.system.deploy(f"{name}:1", hooks(AfterInstall="true"), group=name))
    first = cloud.wait_for_status(f"{name}:1", "Succeeded")
    assert first["revision"]["s3Location"]["bucket"] == owners.BUCKET
    info = cloud.api.batch_get_deployment_groups(applicationName="web", deploymentGroupNames=[name, "none"])
    assert [group["autoScalingGroups"] for group in info["deploymentGroupsInfo"]] == [[{"name": name}]]
    cloud.api.update_deployment_group(applicationName="web", currentDeploymentGroupName=name, serviceRoleArn=cloud.role)
    assert read_stored_group(cloud, names)["sixfold"] == {"stopOnFailure": True}
    again = cloud.wait_for_status(cloud.api.create_deployment(**names)["deploymentId"], "Succeeded")
    assert again["revision"] == again["previousRevision"] == first["revision"]
    used = cloud.api.get_application_revision(applicationName="web", revision=first["revision"])["revisionInfo"]
    assert (used["deploymentGroups"], used["lastUsedTime"]) == ([name], again["createTime"])
    for filters, expected in (
        ({}, [again, first]),
        ({"includeOnlyStatuses": ["Failed"]}, []),
        ({"createTimeRange": {"start": again["createTime"]}}, [again]),
    ):
        listed = cloud.api.list_deployments(**names, **filters)["deployments"]
        assert listed == [deployment["deploymentId"] for deployment in expected]
    stored = first["revision"]["s3Location"]
    for members, code in (
        ({"eTag": "made-up"}, "INVALID_REVISION"),
        ({"version": "made-up"}, "INVALID_REVISION"),
        ({"eTag": f'"{stored["key"]}-1"'}, None),
    ):
        revision = {"revisionType": "S3", "s3Location": {**stored, **members}}
        deployment_id = cloud.api.create_deployment(**names, revision=revision)["deploymentId"]
        ended = cloud.wait_for_status(deployment_id, "Succeeded", "Failed")
        assert ended.get("errorInformation", {}).get("code") == code, members


def test_of_concurrent_calls_one_creates_the_application_and_one_the_deployment(cloud: Cloud) -> None:
    """The others get the error of a call that comes later."""
    names = cloud.group(silent=True)
    name = unique("raced")

    def get_error_code(operation: str, parameters: Json) -> str:
        try:
            getattr(cloud.api, operation)(**parameters)
        except ClientError as error:
            return str(error.response["Error"]["Code"])
        return ""

    for operation, parameters, code in (
        ("create_application", {"applicationName": name}, "ApplicationAlreadyExistsException"),
        ("create_deployment", {**names, "revision": SAMPLE}, "DeploymentLimitExceededException"),
    ):
        with concurrent.futures.ThreadPoolExecutor(6) as pool:
            assert sorted(pool.map(get_error_code, [operation] * 6, [parameters] * 6)) == ["", *[code] * 5]


def test_a_queue_has_one_place_and_the_deletion_of_the_application_ends_its_deployments(cloud: Cloud) -> None:
    """An expedited deployment takes the place. The metrics count them."""
    names = cloud.group(silent=True, deploymentQueue={"status": "ENABLED"})
    running = cloud.create(names)
    waiting = cloud.create(names)
    cloud.wait_for_status(running, "InProgress")
    assert cloud.wait_for_status(waiting, "Queued")["waitInfo"]["waitingBehindDeploymentId"] == running
    assert rejection(cloud.api.create_deployment, **names, revision=SAMPLE)[0] == "DeploymentLimitExceededException"
    assert rejection(cloud.api.list_deployment_targets, deploymentId=waiting)[0] == "DeploymentNotStartedException"
    urgent = cloud.create(names, priority="EXPEDITED")
    assert cloud.wait_for_status(waiting, "Stopped")["errorInformation"]["code"] == "DEPLOYMENT_PREEMPTED"
    token = credentials.read_token(credentials.bootstrap(cloud.system.data_dir))
    expected = (
        r'^sixfold_deployments\{status="Queued"\} 1\.0$',
        r'^sixfold_deployment_instances\{status="InProgress"\} [1-9]',
        rf'^sixfold_deployment_duration_seconds\{{.*"{names["deploymentGroupName"]}".*\}} [0-9]',
    )
    with httpx.Client(headers={"Authorization": f"Bearer {token}"}, trust_env=False, timeout=HANG_TIMEOUT_S) as http:
        for line in expected:
            eventually_sync(lambda: re.search(line, http.get(f"{cloud.system.url}/metrics").text, re.MULTILINE), line)  # noqa: B023
    cloud.api.delete_application(applicationName=names["applicationName"])
    for deployment_id in (running, urgent):
        assert "group was deleted" in cloud.wait_for_status(deployment_id, "Stopped")["deploymentStatusMessages"][0]
    assert cloud.loop.call(catalog.read, cloud.system.process).find_application(names["applicationName"]) is None


@pytest.mark.integrity
def test_pages_have_each_item_once_and_the_oldest_revision_makes_room(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch
) -> None:
    """boto3's paginator follows the tokens."""
    tag = unique("many")
    name = unique("app")
    instances = [replace(catalog.new_instance(f"{tag}-{index}", "", 0), tags={tag: ""}) for index in range(201)]
    cloud.loop.call(
        catalog.write,
        cloud.system.process,
        *(catalog.INSTANCES.put(instance.name, instance) for instance in instances),
    )
    pages = cloud.api.get_paginator("list_on_premises_instances").paginate(
        tagFilters=[{"Key": tag, "Type": "KEY_ONLY"}]
    )
    names = sorted(instance.name for instance in instances)
    assert [page["instanceNames"] for page in pages] == [names[:100], names[100:200], names[200:]]
    monkeypatch.setattr(revisions, "REVISIONS_MAX", 2)
    cloud.api.create_application(applicationName=name)
    for commit in "abc":
        location = {"revisionType": "GitHub", "gitHubLocation": {"repository": "a/b", "commitId": commit}}
        cloud.api.register_application_revision(applicationName=name, revision=location)
        for _ in range(2):  # times are rounded to milliseconds
            cloud.loop.call(wait_for_next_ms)
    response = cloud.api.list_application_revisions(applicationName=name, sortBy="registerTime", sortOrder="descending")
    assert [revision["gitHubLocation"]["commitId"] for revision in response["revisions"]] == ["c", "b"]


def test_an_instances_address_is_checked_and_its_deregistration_revokes_its_credential(cloud: Cloud) -> None:
    """Tags leave its fleet as it is."""
    name = unique("host")
    process = cloud.system.process
    cloud.loop.call(lambda: registration.register(process, name, fleet="own"))
    add = cloud.api.add_tags_to_on_premises_instances
    assert rejection(add, instanceNames=[name], tags=[{"Key": "Address", "Value": "a b"}])[0] == "InvalidTagException"
    eleven = [{"Key": str(index)} for index in range(11)]
    assert rejection(add, instanceNames=[name], tags=eleven)[0] == "TagLimitExceededException"
    add(instanceNames=[name], tags=[{"Key": "Address", "Value": "10.0.0.7"}, {"Key": "fleet", "Value": "other"}])
    stored = cloud.loop.call(catalog.read, process).instances[name]
    assert stored.fleet == "own"
    cloud.loop.call(lambda: catalog.write(process, catalog.INSTANCES.put(name, replace(stored, launched_for="d-1"))))
    remove = cloud.api.remove_tags_from_on_premises_instances
    assert rejection(remove, instanceNames=[name], tags=[{"Key": "Address"}])[0] == "InvalidTagException"
    cloud.loop.call(lambda: catalog.write(process, catalog.INSTANCES.put(name, stored)))
    cloud.api.deregister_on_premises_instance(instanceName=name)
    assert credentials.find(cloud.system.data_dir, kind=registration.KIND, name=name) is None


@pytest.fixture
def balancer(needs_haproxy: None, cloud: Cloud, tmp_path: Path) -> Iterator[str]:
    """The name of a load balancer with a real HAProxy, and healthy servers at `ADDRESSES`."""
    with cloud.loop.wrap_async_context_manager(running_site(cloud.system, tmp_path)) as site:
        yield site.balancer.name


def test_a_blue_green_deployment_waits_twice_and_is_continued(cloud: Cloud, balancer: str) -> None:
    """Each call ends only its own wait. The group then has the new instances."""
    names = cloud.group(
        agents=1,
        deploymentStyle={**TRAFFIC, "deploymentType": "BLUE_GREEN"},
        loadBalancerInfo={"targetGroupInfoList": [{"name": balancer}]},
        blueGreenDeploymentConfiguration={
            "deploymentReadyOption": {"actionOnTimeout": "STOP_DEPLOYMENT", "waitTimeInMinutes": 60},
            "terminateBlueInstancesOnDeploymentSuccess": {"action": "TERMINATE", "terminationWaitTimeInMinutes": 60},
        },
    )
    api = cloud.api
    blue = f"{names['deploymentGroupName']}-0"
    green = unique("green")
    cloud.loop.call(cloud.system.start_agent, green, green)
    for name, address in ((blue, ADDRESSES["b"]), (green, ADDRESSES["c"])):
        api.add_tags_to_on_premises_instances(instanceNames=[name], tags=[{"Key": "Address", "Value": address}])
    deployment = {"deploymentId": cloud.create(names, targetInstances={"autoScalingGroups": [green]})}
    assert (
        cloud.wait_for_status(deployment["deploymentId"], "Ready")["deploymentStyle"]["deploymentType"] == "BLUE_GREEN"
    )
    assert api.list_deployment_targets(**deployment, targetFilters={"ServerInstanceLabel": ["Green"]})["targetIds"] == [
        green
    ]
    assert api.list_deployment_instances(**deployment, instanceTypeFilter=["Blue"])["instancesList"] == [blue]
    assert rejection(api.skip_wait_time_for_instance_termination, **deployment)[0] == "DeploymentNotStartedException"
    api.continue_deployment(**deployment)
    assert cloud.wait_for_status(deployment["deploymentId"], "Baking")["instanceTerminationWaitTimeStarted"]
    assert rejection(api.continue_deployment, **deployment)[0] == "DeploymentIsNotInReadyStateException"
    api.continue_deployment(**deployment, deploymentWaitType="TERMINATION_WAIT")
    api.get_waiter("deployment_successful").wait(**deployment, WaiterConfig={"Delay": 0.1, "MaxAttempts": 1000})
    fleets = [{"name": green}]
    eventually_sync(
        lambda: api.get_deployment_group(**names)["deploymentGroupInfo"]["autoScalingGroups"] == fleets, green
    )


@pytest.mark.timeout(600)
def test_the_documented_session_works_with_the_aws_command_line(cloud: Cloud, tmp_path: Path) -> None:
    """Line by line, in a shell. Its waiter looks every 15 seconds."""
    cloud.loop.call(cloud.system.start_agent, "i-1", "production")
    output = aws_cli.run(aws_cli.extract_session(PAGE), cloud.system.url, cloud.system.data_dir, tmp_path)
    assert re.search(r"^AfterInstall\s+Succeeded$", output, re.MULTILINE)
    assert cloud.cloudwatch.describe_alarms(AlarmNames=["freeze"])["MetricAlarms"][0]["StateValue"] == "ALARM"


def test_a_deployment_whose_revision_is_lost_fails_and_doctor_names_that_of_a_group(cloud: Cloud) -> None:
    system = cloud.system
    names = cloud.group(agents=1)
    group = names["deploymentGroupName"]
    files = hooks(AfterInstall=f"echo {group}")

    async def find_problems() -> list[str]:
        problems = [problem.description async for problem in checks.check_revisions(system.process)]
        return [problem for problem in problems if group in problem]

    good = cloud.deploy(names, files)
    assert (good["status"], cloud.loop.call(find_problems)) == ("Succeeded", [])
    cloud.loop.call(system.kill_agent, f"{group}-0")
    running = cloud.wait_for_status(cloud.create(names, files | {"new": group}), "InProgress")
    for deployment in (good, running):
        (
            content_store.get_store(system.process.data_dir).directory / deployment["revision"]["s3Location"]["key"]
        ).unlink()
    cloud.loop.call(system.start_agent, f"{group}-0", group)
    cloud.wait_for_status(running["deploymentId"], "Failed")
    [problem] = cloud.loop.call(find_problems)
    assert good["deploymentId"] in problem
    assert (cloud.deploy(names, files)["status"], cloud.loop.call(find_problems)) == ("Succeeded", [])
