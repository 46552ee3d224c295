"""Alarms stop deployments: those that a real Prometheus decides, and those that CloudWatch's calls set."""

from __future__ import annotations

import re
import socket
import subprocess
from collections.abc import Iterator
from typing import Any
from unittest import mock

import httpx
import pytest
from tests import conftest
from tests.cloud.clients.cases import REGION
from tests.cloud.deploy.cloud import Cloud, rejection, unique
from tests.framework.cli.commands import Sixfold
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold_events.types.deploy import AlarmCheckRequested
from sixfold_functions.deploy import handlers
from sixfold_functions.deploy.task import alarms

ON = "vector(1)"
OFF = "vector(1) < 0"
UNREACHABLE_URL = "http://127.0.0.1:1"


@pytest.fixture(autouse=True)
def long_query_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alarms, "QUERY_TIMEOUT_S", 60.0)


@pytest.fixture(scope="module")
def prometheus(cloud: Cloud, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a Prometheus without targets."""
    conftest.require("prometheus")
    directory = tmp_path_factory.mktemp("prometheus")
    (directory / "empty.yml").touch()
    args = ["prometheus", "--config.file=empty.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0"]
    with (directory / "log").open("wb") as log, subprocess.Popen(args, cwd=directory, stderr=log) as process:
        try:
            listening = re.compile(r'"Listening on".* address=(127\.0\.0\.1:[1-9]\d*)')
            url = (
                "http://" + eventually_sync(lambda: listening.findall((directory / "log").read_text()), "it listens")[0]
            )
            eventually_sync(
                lambda: httpx.get(f"{url}/-/ready", trust_env=False, timeout=HANG_TIMEOUT_S).is_success, "it is ready"
            )
            yield url
        finally:
            process.kill()


def run_alarm_command(cloud: Cloud, *args: str) -> Any:
    return Sixfold(cloud.system.data_dir).json("deploy", "alarms", *args)


def get_stop_reason(cloud: Cloud, *names: str, ignore_errors: bool = False) -> str:
    reason: str = cloud.loop.call(
        lambda: alarms.find_reason_to_stop(cloud.system.process, names, ignore_errors=ignore_errors)
    )
    return reason


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "query", "state", "message"),
    [
        ("URL", OFF, "off", ""),
        ("URL/", ON, "on", "is on: the query vector(1) has a result"),
        ("URL", "vector(1)[6h:1s]", "on", "is on"),  # a response that is larger than the limit
        ("URL", "vector(", "unreadable", "rejected the query: invalid parameter"),
        ("URL", "0", "unreadable", "responded with a scalar"),
        ("URL/wrong", ON, "unreadable", "HTTP 404"),
        (UNREACHABLE_URL, ON, "unreadable", "cannot be reached"),
    ],
)
def test_a_query_with_a_result_is_a_reason_to_stop_and_so_is_one_without_a_response(
    url: str, query: str, state: str, message: str, cloud: Cloud, prometheus: str
) -> None:
    """A group can ignore the second kind. An alarm that does not exist is off."""
    name = unique("alarm")
    created = run_alarm_command(cloud, "create", name, "--prometheus", url.replace("URL", prometheus), "--query", query)
    assert created["state"] == state
    reason = get_stop_reason(cloud, "unknown", name)
    assert (name in reason, message in reason) == (state != "off", True)
    assert bool(get_stop_reason(cloud, name, ignore_errors=True)) == (state == "on")


@pytest.mark.slow
def test_a_query_to_an_unresponsive_server_times_out(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    """It accepts the connection."""
    monkeypatch.setattr(alarms, "QUERY_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as server:
        silent = alarms.with_query(alarms.new_alarm("a", 0), f"http://127.0.0.1:{server.getsockname()[1]}", ON)
        assert "did not respond within" in cloud.loop.call(alarms.evaluate, cloud.system.process, silent).reason


@pytest.mark.parametrize(("age_s", "checks"), [(10, 1), (60, 0)])
async def test_checks_that_have_piled_up_are_skipped(age_s: int, checks: int) -> None:
    ctx = mock.Mock(clock=mock.Mock(now=lambda: age_s), record=mock.Mock(timestamp_ms=0))
    with mock.patch.object(alarms, "find_reason_to_stop", return_value="") as check:
        await handlers.task(AlarmCheckRequested(group_id="g", deployment_id="d", alarms=[], ignore_errors=True), ctx)
    assert check.call_count == checks


@pytest.mark.slow
def test_a_running_deployment_stops_when_its_alarms_query_gets_a_result(cloud: Cloud, prometheus: str) -> None:
    """CloudWatch's calls show the state, and neither remove nor reveal the server."""
    name = unique("alarm")
    run_alarm_command(cloud, "create", name, "--prometheus", prometheus, "--query", OFF)
    created = cloud.create(cloud.group(silent=True, alarmConfiguration={"enabled": True, "alarms": [{"name": name}]}))
    cloud.wait_for_status(created, "InProgress")
    run_alarm_command(cloud, "create", name, "--prometheus", prometheus, "--query", ON)
    error = cloud.wait_for_status(created, "Stopped")["errorInformation"]
    assert (error["code"], f"alarm {name} is on" in error["message"]) == ("ALARM_ACTIVE", True)
    cloud.cloudwatch.put_metric_alarm(AlarmName=name)
    cloud.cloudwatch.set_alarm_state(AlarmName=name, StateValue="OK", StateReason="all is well")
    [description] = cloud.cloudwatch.describe_alarms(AlarmNames=[name])["MetricAlarms"]
    assert (description["StateValue"], prometheus in str(description)) == ("ALARM", False)


@pytest.mark.slow
def test_a_deployment_warns_of_each_alarm_that_cannot_stop_it(cloud: Cloud) -> None:
    missing, threshold, monitored, manual = names = [unique("alarm") for _ in range(4)]
    cloud.cloudwatch.put_metric_alarm(AlarmName=manual)
    for name in (threshold, monitored):
        cloud.cloudwatch.put_metric_alarm(AlarmName=name, Threshold=0)
    cloud.cloudwatch.set_alarm_state(AlarmName=monitored, StateValue="OK", StateReason="all is well")
    configuration = {"enabled": True, "alarms": [{"name": name} for name in names]}
    created = cloud.create(cloud.group(silent=True, alarmConfiguration=configuration))

    def list_reported() -> list[str]:
        messages = cloud.wait_for_status(created, "InProgress")["deploymentStatusMessages"]
        return [message.split()[1] for message in messages if message.startswith("alarm ")]

    assert list_reported() == [missing, threshold]
    cloud.cloudwatch.delete_alarms(AlarmNames=[manual])
    eventually_sync(lambda: list_reported() == [missing, threshold, manual], "it reports the deletion")
    cloud.api.stop_deployment(deploymentId=created)
    [row] = [row for row in run_alarm_command(cloud, "list") if row["alarm"] == threshold]
    assert "does not evaluate" in row["reason"]


@pytest.mark.slow
def test_commands_set_list_and_delete_an_alarm(cloud: Cloud) -> None:
    """Bad input gets a sentence, and a password is not repeated."""
    name = unique("freeze")
    sixfold = Sixfold(cloud.system.data_dir)
    assert run_alarm_command(cloud, "create", name)["state"] == "off"
    run_alarm_command(cloud, "set", name, "on", "--reason", "the [sale]")
    assert get_stop_reason(cloud, name) == f"alarm {name} is on: the [sale]"
    assert re.search(rf"{name} .* on .* the \[sale\]", sixfold.run_ok("deploy", "alarms", "list"))
    run_alarm_command(cloud, "delete", name)
    assert get_stop_reason(cloud, name) == ""
    for args, message in (
        (("set", name, "on"), "there is no alarm"),
        (("set", name, "red"), "expected on or off"),
        (("create", name, "--query", ON), "give both"),
        (("create", name, "--query", ON, "--prometheus", "http://me:secret@host"), "without password"),
        (("create", name, "--query", ON, "--prometheus", "http://host:port"), "expected Prometheus's URL"),
    ):
        printed = sixfold.run_failing("deploy", "alarms", *args, code=2)
        assert (message in printed, "secret" in printed) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["json", "query"])
def test_cloudwatchs_calls_work_in_the_protocols_of_new_and_old_clients(protocol: str, cloud: Cloud) -> None:
    """PutMetricAlarm keeps the state of an alarm that exists."""
    with mock.patch("botocore.model.PRIORITY_ORDERED_SUPPORTED_PROTOCOLS", [protocol, "query"]):
        client = cloud.caller({"Action": "cloudwatch:*", "Resource": "*"}, service="cloudwatch", region=REGION)
    assert client.meta.service_model.resolved_protocol == protocol
    prefix = unique("errors")
    first = f"{prefix} 1"
    second = f"{prefix} 2"
    for name in (first, second):
        client.put_metric_alarm(AlarmName=name, MetricName="Errors", Threshold=1.5)
    client.set_alarm_state(AlarmName=second, StateValue="ALARM", StateReason="too many")
    client.put_metric_alarm(AlarmName=second, MetricName="Errors", Threshold=2)
    pages = client.get_paginator("describe_alarms").paginate(AlarmNamePrefix=prefix, PaginationConfig={"PageSize": 1})
    states = [[(alarm["StateValue"], alarm["Threshold"]) for alarm in page["MetricAlarms"]] for page in pages]
    assert states == [[("INSUFFICIENT_DATA", 1.5)], [("ALARM", 2)]]
    assert rejection(client.put_metric_alarm, AlarmName=first, AlarmActions=["arn:a"])[0].startswith("Validation")
    client.delete_alarms(AlarmNames=[first, second])
    assert rejection(client.set_alarm_state, AlarmName=first, StateValue="OK", StateReason="")[0] == "ResourceNotFound"


@pytest.mark.slow
def test_cloudwatchs_calls_need_permissions(cloud: Cloud) -> None:
    """Who may turn an alarm off may let a bad revision through."""
    unprivileged = cloud.caller(service="cloudwatch")
    names = {"AlarmNames": ["a"]}
    for operation, parameters in (
        (unprivileged.put_metric_alarm, {"AlarmName": "a"}),
        (unprivileged.set_alarm_state, {"AlarmName": "a", "StateValue": "OK", "StateReason": ""}),
        (unprivileged.describe_alarms, {}),
        (unprivileged.delete_alarms, names),
    ):
        assert rejection(operation, **parameters)[0] == "AccessDeniedException"
