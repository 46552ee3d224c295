"""CodeDeploy's API gives the answers that AWS gives. The tests after the first are the cases that need real agents."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tests.clients import cases
from tests.functions.deploy.cloud import Cloud, Json, unique
from tests.functions.deploy.local_system import hooks

from sixfold_functions.deploy import model


def revision(text: str, *more: str, **scripts: str) -> dict[str, str]:
    """Installs app.txt and `more`, all with `text`, in /app."""
    files = hooks(**{"ApplicationStart": "true", **scripts})
    files["appspec.yml"] += "files:\n  - source: app\n    destination: /app\n"
    return {**files, **{f"app/{name}": text for name in ("app.txt", *more)}}


def app_of(cloud: Cloud, group: dict[str, str]) -> Path:
    return cloud.system.folder(f"{group['deploymentGroupName']}-0") / "root" / "app"


def installed(cloud: Cloud, group: dict[str, str]) -> dict[str, str]:
    return {each.name: each.read_text() for each in app_of(cloud, group).glob("*")}


def events_of(cloud: Cloud, deployment: Json) -> tuple[str, dict[str, Json]]:
    """The status of a deployment's only target, and its lifecycle events by name."""
    wanted = {"deploymentId": deployment["deploymentId"], "targetId": f"{deployment['deploymentGroupName']}-0"}
    target = cloud.api.get_deployment_target(**wanted)["deploymentTarget"]["instanceTarget"]
    return target["status"], {each["lifecycleEventName"]: each for each in target["lifecycleEvents"]}


@pytest.mark.parametrize("case", [*cases.cases("codedeploy"), *cases.cases("codedeploy-calls")])
def test_the_answers_are_those_of_aws(case: dict[str, Any], cloud: Cloud) -> None:
    """Step by step. Members of recorded answers that botocore's model lacks are left out: no client shows them."""
    cases.run(case, cloud.account)


def test_a_hooks_environment_names_the_deployment_and_its_group_as_the_api_does(cloud: Cloud) -> None:
    """The script prints it."""
    group = cloud.group(agents=1)
    names = "$APPLICATION_NAME $DEPLOYMENT_GROUP_NAME $DEPLOYMENT_ID $DEPLOYMENT_GROUP_ID $LIFECYCLE_EVENT"
    done = cloud.deploy(group, hooks(AfterInstall=f"echo {names}; false"))
    group_id = cloud.api.get_deployment_group(**group)["deploymentGroupInfo"]["deploymentGroupId"]
    said = events_of(cloud, done)[1]["AfterInstall"]["diagnostics"]["logTail"]
    assert " ".join([*group.values(), done["deploymentId"], group_id, "AfterInstall"]) in said


def test_application_stop_is_the_installed_revisions_and_its_failure_stops_the_next(cloud: Cloud) -> None:
    """Until the deployment ignores such failures."""
    group = cloud.group(agents=1)
    assert cloud.deploy(group, revision("A", ApplicationStop="echo stuck >&2; exit 1"))["status"] == "Succeeded"
    failed = cloud.deploy(group, revision("B"))
    events = events_of(cloud, failed)[1]
    assert (failed["status"], [each["status"] for each in events.values()]) == ("Failed", ["Failed", *["Skipped"] * 6])
    said = events["ApplicationStop"]["diagnostics"]
    assert (said["errorCode"], said["scriptName"]) == ("ScriptFailed", "ApplicationStop.sh")
    assert "stuck" in said["logTail"]
    assert installed(cloud, group) == {"app.txt": "A"}
    forced = cloud.deploy(group, revision("B"), ignoreApplicationStopFailures=True)
    status, events = events_of(cloud, forced)
    assert (status, [each["status"] for each in events.values()]) == ("Succeeded", ["Failed", *["Succeeded"] * 6])
    assert installed(cloud, group) == {"app.txt": "B"}


def test_a_hook_that_fails_skips_all_later_events_and_nothing_is_installed(cloud: Cloud) -> None:
    """The earlier revision's files stay."""
    group = cloud.group(agents=1)
    cloud.deploy(group, revision("A"))
    failed = cloud.deploy(group, revision("B", BeforeInstall="echo no room >&2; exit 1"))
    status, events = events_of(cloud, failed)
    assert (failed["status"], status) == ("Failed", "Failed")
    assert [events[name]["status"] for name in model.INSTALL[2:]] == ["Failed", *["Skipped"] * 4]
    said = events["BeforeInstall"]["diagnostics"]
    assert (said["errorCode"], said["scriptName"]) == ("ScriptFailed", "BeforeInstall.sh")
    assert "no room" in said["logTail"]
    assert installed(cloud, group) == {"app.txt": "A"}


def test_a_file_that_no_deployment_installed_stops_the_next_and_takes_the_installed_files(cloud: Cloud) -> None:
    """Install removes the earlier revision's files before it copies."""
    group = cloud.group(agents=1)
    cloud.deploy(group, revision("A"))
    (app_of(cloud, group) / "extra.txt").write_text("theirs")
    failed = cloud.deploy(group, revision("B", "extra.txt"))
    install = events_of(cloud, failed)[1]["Install"]
    assert (failed["status"], install["status"]) == ("Failed", "Failed")
    assert "extra.txt" in install["diagnostics"]["message"]
    assert installed(cloud, group) == {"extra.txt": "theirs"}
    (app_of(cloud, group) / "extra.txt").unlink()
    assert cloud.deploy(group, revision("B", "extra.txt"))["status"] == "Succeeded"
    assert installed(cloud, group) == {"app.txt": "B", "extra.txt": "B"}


def test_a_failed_deployment_is_rolled_back_by_a_new_one_which_names_what_it_undoes(cloud: Cloud) -> None:
    """Both know each other, and the group counts the rollback as its last success."""
    group = cloud.group(agents=1, autoRollbackConfiguration={"enabled": True, "events": ["DEPLOYMENT_FAILURE"]})
    good, bad = cloud.deploy(group, revision("A")), cloud.deploy(group, revision("B", ValidateService="exit 1"))
    bad_id, undo_id = bad["deploymentId"], bad["rollbackInfo"]["rollbackDeploymentId"]
    message = f"Deployment {bad_id} terminated. Automatic rollback is triggered with a DeploymentId {undo_id}."
    assert (bad["status"], bad["rollbackInfo"]["rollbackMessage"]) == ("Failed", message)
    assert bad["previousRevision"] == good["revision"]
    cloud.loop.call(cloud.system.state, undo_id)
    undo = cloud.reached(undo_id, "Succeeded")
    assert (undo["creator"], undo["revision"]) == ("codeDeployRollback", good["revision"])
    assert undo["rollbackInfo"]["rollbackTriggeringDeploymentId"] == bad_id
    info = cloud.api.get_deployment_group(**group)["deploymentGroupInfo"]
    assert (info["lastSuccessfulDeployment"]["deploymentId"], info["targetRevision"]) == (undo_id, good["revision"])


def test_minimum_healthy_hosts_bounds_how_many_hosts_are_in_progress(cloud: Cloud) -> None:
    """The hook waits for a file, so the counts stand still while they are read."""
    group, one = cloud.group(agents=2), unique("config")
    cloud.api.create_deployment_config(deploymentConfigName=one, minimumHealthyHosts={"type": "HOST_COUNT", "value": 1})
    for config, at_once in ((one, 1), ("CodeDeployDefault.AllAtOnce", 2)):
        files = hooks(AfterInstall=f'until [ -e "$INSTANCE_ROOT/{config}" ]; do sleep 0.05; done')
        created = cloud.create(group, files, deploymentConfigName=config)
        overview = cloud.reached(created, "InProgress")["deploymentOverview"]
        assert (overview["InProgress"], sum(overview.values())) == (at_once, 2)
        for number in range(2):
            root = cloud.system.folder(f"{group['deploymentGroupName']}-{number}") / "root"
            root.mkdir(exist_ok=True)
            (root / config).touch()
        done = cloud.reached(created, "Succeeded")
        assert ("startTime" in done, "completeTime" in done) == (False, True)
        assert done["deploymentOverview"]["Succeeded"] == 2


def test_an_alarm_that_is_on_stops_a_new_deployment_before_any_hook_runs(cloud: Cloud) -> None:
    """A deployment can turn the group's alarms off for itself."""
    alarm = unique("alarm")
    group = cloud.group(agents=1, alarmConfiguration={"enabled": True, "alarms": [{"name": alarm}]})
    cloud.cloudwatch.put_metric_alarm(AlarmName=alarm)
    cloud.cloudwatch.set_alarm_state(AlarmName=alarm, StateValue="ALARM", StateReason="too many errors")
    stopped = cloud.deploy(group, revision("A"))
    assert (stopped["status"], stopped["errorInformation"]["code"]) == ("Stopped", "ALARM_ACTIVE")
    assert alarm in stopped["errorInformation"]["message"]
    assert installed(cloud, group) == {}
    assert cloud.deploy(group, revision("A"), overrideAlarmConfiguration={"enabled": False})["status"] == "Succeeded"
