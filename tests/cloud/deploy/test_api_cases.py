"""CodeDeploy's API gives the responses that AWS gives. The tests after the first are the cases that need real agents."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tests.cloud.clients import cases
from tests.cloud.deploy.cloud import Cloud, Json, unique
from tests.cloud.deploy.local_system import hooks

from sixfold_functions.deploy import model


def revision(text: str, *extra_names: str, **scripts: str) -> dict[str, str]:
    """Installs app.txt and `extra_names`, all with `text`, in /app."""
    files = hooks(**{"ApplicationStart": "true", **scripts})
    files["appspec.yml"] += "files:\n  - source: app\n    destination: /app\n"
    return {**files, **{f"app/{name}": text for name in ("app.txt", *extra_names)}}


def app_directory(cloud: Cloud, group: dict[str, str]) -> Path:
    return cloud.system.directory(f"{group['deploymentGroupName']}-0") / "root" / "app"


def read_installed(cloud: Cloud, group: dict[str, str]) -> dict[str, str]:
    return {path.name: path.read_text() for path in app_directory(cloud, group).glob("*")}


def get_events(cloud: Cloud, deployment: Json) -> tuple[str, dict[str, Json]]:
    """The status of a deployment's only target, and its lifecycle events by name."""
    parameters = {"deploymentId": deployment["deploymentId"], "targetId": f"{deployment['deploymentGroupName']}-0"}
    target = cloud.api.get_deployment_target(**parameters)["deploymentTarget"]["instanceTarget"]
    return target["status"], {event["lifecycleEventName"]: event for event in target["lifecycleEvents"]}


@pytest.mark.parametrize(
    "case", [*cases.cases("codedeploy"), *cases.cases("codedeploy-calls"), *cases.cases("codedeploy-rules")]
)
def test_responses_match_those_of_aws(case: dict[str, Any], cloud: Cloud) -> None:
    """Step by step. Members of recorded responses that botocore's model lacks are left out: no client shows them."""
    cases.run(case, cloud.account)


@pytest.mark.slow
def test_a_hooks_environment_names_the_deployment_and_its_group_as_the_api_does(cloud: Cloud) -> None:
    """The script prints it."""
    group = cloud.group(agents=1)
    names = "$APPLICATION_NAME $DEPLOYMENT_GROUP_NAME $DEPLOYMENT_ID $DEPLOYMENT_GROUP_ID $LIFECYCLE_EVENT"
    deployment = cloud.deploy(group, hooks(AfterInstall=f"echo {names}; false"))
    group_id = cloud.api.get_deployment_group(**group)["deploymentGroupInfo"]["deploymentGroupId"]
    log_tail = get_events(cloud, deployment)[1]["AfterInstall"]["diagnostics"]["logTail"]
    assert " ".join([*group.values(), deployment["deploymentId"], group_id, "AfterInstall"]) in log_tail


@pytest.mark.slow
def test_application_stop_is_the_installed_revisions_and_its_failure_stops_the_next(cloud: Cloud) -> None:
    """Until the deployment ignores such failures."""
    group = cloud.group(agents=1)
    assert cloud.deploy(group, revision("A", ApplicationStop="echo stuck >&2; exit 1"))["status"] == "Succeeded"
    failed = cloud.deploy(group, revision("B"))
    events = get_events(cloud, failed)[1]
    assert (failed["status"], [event["status"] for event in events.values()]) == (
        "Failed",
        ["Failed", *["Skipped"] * 6],
    )
    diagnostics = events["ApplicationStop"]["diagnostics"]
    assert (diagnostics["errorCode"], diagnostics["scriptName"]) == ("ScriptFailed", "ApplicationStop.sh")
    assert "stuck" in diagnostics["logTail"]
    assert read_installed(cloud, group) == {"app.txt": "A"}
    forced = cloud.deploy(group, revision("B"), ignoreApplicationStopFailures=True)
    status, events = get_events(cloud, forced)
    assert (status, [event["status"] for event in events.values()]) == ("Succeeded", ["Failed", *["Succeeded"] * 6])
    assert read_installed(cloud, group) == {"app.txt": "B"}


@pytest.mark.slow
def test_a_hook_that_fails_skips_all_later_events_and_nothing_is_installed(cloud: Cloud) -> None:
    """The earlier revision's files stay."""
    group = cloud.group(agents=1)
    cloud.deploy(group, revision("A"))
    failed = cloud.deploy(group, revision("B", BeforeInstall="echo no room >&2; exit 1"))
    status, events = get_events(cloud, failed)
    assert (failed["status"], status) == ("Failed", "Failed")
    assert [events[name]["status"] for name in model.INSTALL[2:]] == ["Failed", *["Skipped"] * 4]
    diagnostics = events["BeforeInstall"]["diagnostics"]
    assert (diagnostics["errorCode"], diagnostics["scriptName"]) == ("ScriptFailed", "BeforeInstall.sh")
    assert "no room" in diagnostics["logTail"]
    assert read_installed(cloud, group) == {"app.txt": "A"}


@pytest.mark.slow
def test_a_file_that_no_deployment_installed_stops_the_next_and_the_installed_files_stay(cloud: Cloud) -> None:
    """AWS's agent removes the earlier revision's files before it finds the conflict."""
    group = cloud.group(agents=1)
    cloud.deploy(group, revision("A"))
    (app_directory(cloud, group) / "extra.txt").write_text("theirs")
    failed = cloud.deploy(group, revision("B", "extra.txt"))
    install = get_events(cloud, failed)[1]["Install"]
    assert (failed["status"], install["status"]) == ("Failed", "Failed")
    assert "extra.txt" in install["diagnostics"]["message"]
    assert read_installed(cloud, group) == {"app.txt": "A", "extra.txt": "theirs"}
    (app_directory(cloud, group) / "extra.txt").unlink()
    assert cloud.deploy(group, revision("B", "extra.txt"))["status"] == "Succeeded"
    assert read_installed(cloud, group) == {"app.txt": "B", "extra.txt": "B"}


@pytest.mark.slow
def test_a_failed_deployment_is_rolled_back_by_a_new_one_which_names_what_it_undoes(cloud: Cloud) -> None:
    """Both know each other, and the group counts the rollback as its last success."""
    group = cloud.group(agents=1, autoRollbackConfiguration={"enabled": True, "events": ["DEPLOYMENT_FAILURE"]})
    good = cloud.deploy(group, revision("A"))
    bad = cloud.deploy(group, revision("B", ValidateService="exit 1"))
    bad_id = bad["deploymentId"]
    rollback_id = bad["rollbackInfo"]["rollbackDeploymentId"]
    message = f"Deployment {bad_id} terminated. Automatic rollback is triggered with a DeploymentId {rollback_id}."
    assert (bad["status"], bad["rollbackInfo"]["rollbackMessage"]) == ("Failed", message)
    assert bad["previousRevision"] == good["revision"]
    cloud.loop.call(cloud.system.wait_for_state, rollback_id)
    rollback = cloud.wait_for_status(rollback_id, "Succeeded")
    assert (rollback["creator"], rollback["revision"]) == ("codeDeployRollback", good["revision"])
    assert rollback["rollbackInfo"]["rollbackTriggeringDeploymentId"] == bad_id
    info = cloud.api.get_deployment_group(**group)["deploymentGroupInfo"]
    assert (info["lastSuccessfulDeployment"]["deploymentId"], info["targetRevision"]) == (rollback_id, good["revision"])


@pytest.mark.slow
def test_minimum_healthy_hosts_bounds_how_many_hosts_are_in_progress(cloud: Cloud) -> None:
    """The hook waits for a file, so the counts stand still while they are read."""
    group = cloud.group(agents=2)
    one_at_a_time = unique("config")
    cloud.api.create_deployment_config(
        deploymentConfigName=one_at_a_time, minimumHealthyHosts={"type": "HOST_COUNT", "value": 1}
    )
    for config, concurrency in ((one_at_a_time, 1), ("CodeDeployDefault.AllAtOnce", 2)):
        files = hooks(AfterInstall=f'until [ -e "$INSTANCE_ROOT/{config}" ]; do sleep 0.05; done')
        created = cloud.create(group, files, deploymentConfigName=config)
        overview = cloud.wait_for_status(created, "InProgress")["deploymentOverview"]
        assert (overview["InProgress"], sum(overview.values())) == (concurrency, 2)
        for index in range(2):
            root = cloud.system.directory(f"{group['deploymentGroupName']}-{index}") / "root"
            root.mkdir(exist_ok=True)
            (root / config).touch()
        deployment = cloud.wait_for_status(created, "Succeeded")
        assert ("startTime" in deployment, "completeTime" in deployment) == (False, True)
        assert deployment["deploymentOverview"]["Succeeded"] == 2


@pytest.mark.slow
def test_an_alarm_that_is_on_stops_a_new_deployment_before_any_hook_runs(cloud: Cloud) -> None:
    """A deployment can turn the group's alarms off for itself."""
    alarm = unique("alarm")
    group = cloud.group(agents=1, alarmConfiguration={"enabled": True, "alarms": [{"name": alarm}]})
    cloud.cloudwatch.put_metric_alarm(AlarmName=alarm)
    cloud.cloudwatch.set_alarm_state(AlarmName=alarm, StateValue="ALARM", StateReason="too many errors")
    stopped = cloud.deploy(group, revision("A"))
    assert (stopped["status"], stopped["errorInformation"]["code"]) == ("Stopped", "ALARM_ACTIVE")
    assert alarm in stopped["errorInformation"]["message"]
    assert read_installed(cloud, group) == {}
    assert cloud.deploy(group, revision("A"), overrideAlarmConfiguration={"enabled": False})["status"] == "Succeeded"
