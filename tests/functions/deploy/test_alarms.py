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
from tests.clients.cases import REGION
from tests.functions.deploy.cloud import Cloud, refusal, unique
from tests.runtime.cli.commands import Sixfold

from sixfold_events.types.deploy import AlarmCheckRequested
from sixfold_functions.deploy import alarms, handlers

ON, OFF = "vector(1)", "vector(1) < 0"
NOBODY = "http://127.0.0.1:1"


@pytest.fixture(autouse=True)
def patient_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alarms, "QUERY_S", 60.0)


@pytest.fixture(scope="module")
def prometheus(cloud: Cloud, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a Prometheus without targets."""
    conftest.require("prometheus")
    folder = tmp_path_factory.mktemp("prometheus")
    (folder / "empty.yml").touch()
    words = ["prometheus", "--config.file=empty.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0"]
    with (folder / "log").open("wb") as log, subprocess.Popen(words, cwd=folder, stderr=log) as process:
        try:
            listening = re.compile(r'"Listening on".* address=(127\.0\.0\.1:[1-9]\d*)')
            url = "http://" + cloud.until(lambda: listening.findall((folder / "log").read_text()), "it listens")[0]
            cloud.until(lambda: httpx.get(f"{url}/-/ready", trust_env=False, timeout=60).is_success, "it is ready")
            yield url
        finally:
            process.kill()


def alarm(cloud: Cloud, *words: str) -> Any:
    return Sixfold(cloud.system.data_dir).json("deploy", "alarm", *words)


def reason(cloud: Cloud, *names: str, ignore_errors: bool = False) -> str:
    found: str = cloud.loop.call(
        lambda: alarms.reason_to_stop(cloud.system.process, names, ignore_errors=ignore_errors)
    )
    return found


@pytest.mark.parametrize(
    ("url", "query", "state", "said"),
    [
        ("URL", OFF, "off", ""),
        ("URL/", ON, "on", "is on: the query vector(1) has a result"),
        ("URL", "vector(1)[6h:1s]", "on", "is on"),  # an answer that is larger than the limit
        ("URL", "vector(", "unreadable", "refused the query: invalid parameter"),
        ("URL", "0", "unreadable", "answered with a scalar"),
        ("URL/wrong", ON, "unreadable", "HTTP 404"),
        (NOBODY, ON, "unreadable", "cannot be reached"),
    ],
)
def test_a_query_with_a_result_is_a_reason_to_stop_and_so_is_one_without_an_answer(
    url: str, query: str, state: str, said: str, cloud: Cloud, prometheus: str
) -> None:
    """A group can ignore the second kind. An alarm that does not exist is off."""
    name = unique("alarm")
    created = alarm(cloud, "create", name, "--prometheus", url.replace("URL", prometheus), "--query", query)
    assert created["state"] == state
    found = reason(cloud, "unknown", name)
    assert (name in found, said in found) == (state != "off", True)
    assert bool(reason(cloud, name, ignore_errors=True)) == (state == "on")


def test_a_server_that_never_answers_is_given_up(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    """It accepts the connection."""
    monkeypatch.setattr(alarms, "QUERY_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as server:
        silent = alarms.with_query(alarms.new_alarm("a", 0), f"http://127.0.0.1:{server.getsockname()[1]}", ON)
        assert "did not answer within" in cloud.loop.call(alarms.state_of, cloud.system.process, silent).reason


@pytest.mark.parametrize(("age_s", "checks"), [(10, 1), (60, 0)])
async def test_checks_that_have_piled_up_are_skipped(age_s: int, checks: int) -> None:
    ctx = mock.Mock(clock=mock.Mock(now=lambda: age_s), record=mock.Mock(timestamp_ms=0))
    with mock.patch.object(alarms, "reason_to_stop", return_value="") as check:
        await handlers.task(AlarmCheckRequested(group_id="g", deployment_id="d", alarms=[], ignore_errors=True), ctx)
    assert check.call_count == checks


def test_a_running_deployment_stops_when_its_alarms_query_gets_a_result(cloud: Cloud, prometheus: str) -> None:
    """CloudWatch's calls show the state, and neither remove nor reveal the server."""
    name = unique("alarm")
    alarm(cloud, "create", name, "--prometheus", prometheus, "--query", OFF)
    created = cloud.create(cloud.group(silent=True, alarmConfiguration={"enabled": True, "alarms": [{"name": name}]}))
    cloud.reached(created, "InProgress")
    alarm(cloud, "create", name, "--prometheus", prometheus, "--query", ON)
    error = cloud.reached(created, "Stopped")["errorInformation"]
    assert (error["code"], f"alarm {name} is on" in error["message"]) == ("ALARM_ACTIVE", True)
    cloud.cloudwatch.put_metric_alarm(AlarmName=name)
    cloud.cloudwatch.set_alarm_state(AlarmName=name, StateValue="OK", StateReason="all is well")
    [shown] = cloud.cloudwatch.describe_alarms(AlarmNames=[name])["MetricAlarms"]
    assert (shown["StateValue"], prometheus in str(shown)) == ("ALARM", False)


def test_commands_set_list_and_delete_an_alarm(cloud: Cloud) -> None:
    """Bad input gets a sentence, and a password is not repeated."""
    name, sixfold = unique("freeze"), Sixfold(cloud.system.data_dir)
    assert alarm(cloud, "create", name)["state"] == "off"
    alarm(cloud, "set", name, "on", "--reason", "the [sale]")
    assert reason(cloud, name) == f"alarm {name} is on: the [sale]"
    assert re.search(rf"{name} .* on .* the \[sale\]", sixfold.good("deploy", "alarm", "list"))
    alarm(cloud, "delete", name)
    assert reason(cloud, name) == ""
    for words, said in (
        (("set", name, "on"), "there is no alarm"),
        (("set", name, "red"), "expected on or off"),
        (("create", name, "--query", ON), "give both"),
        (("create", name, "--query", ON, "--prometheus", "http://me:secret@host"), "without password"),
        (("create", name, "--query", ON, "--prometheus", "http://host:port"), "expected Prometheus's URL"),
    ):
        printed = sixfold.bad("deploy", "alarm", *words, code=2)
        assert (said in printed, "secret" in printed) == (True, False)


@pytest.mark.parametrize("protocol", ["json", "query"])
def test_cloudwatchs_calls_work_in_the_protocols_of_new_and_old_clients(protocol: str, cloud: Cloud) -> None:
    """PutMetricAlarm keeps the state of an alarm that exists."""
    with mock.patch("botocore.model.PRIORITY_ORDERED_SUPPORTED_PROTOCOLS", [protocol, "query"]):
        client = cloud.caller({"Action": "cloudwatch:*", "Resource": "*"}, service="cloudwatch", region=REGION)
    assert client.meta.service_model.resolved_protocol == protocol
    prefix = unique("errors")
    first, second = f"{prefix} 1", f"{prefix} 2"
    for name in (first, second):
        client.put_metric_alarm(AlarmName=name, MetricName="Errors", Threshold=1.5)
    client.set_alarm_state(AlarmName=second, StateValue="ALARM", StateReason="too many")
    client.put_metric_alarm(AlarmName=second, MetricName="Errors", Threshold=2)
    pages = client.get_paginator("describe_alarms").paginate(AlarmNamePrefix=prefix, PaginationConfig={"PageSize": 1})
    found = [[(each["StateValue"], each["Threshold"]) for each in page["MetricAlarms"]] for page in pages]
    assert found == [[("INSUFFICIENT_DATA", 1.5)], [("ALARM", 2)]]
    assert refusal(client.put_metric_alarm, AlarmName=first, AlarmActions=["arn:a"])[0].startswith("Validation")
    client.delete_alarms(AlarmNames=[first, second])
    assert refusal(client.set_alarm_state, AlarmName=first, StateValue="OK", StateReason="")[0] == "ResourceNotFound"


def test_cloudwatchs_calls_need_permissions(cloud: Cloud) -> None:
    """Who may turn an alarm off may let a bad revision through."""
    nobody, named = cloud.caller(service="cloudwatch"), {"AlarmNames": ["a"]}
    for operation, given in (
        (nobody.put_metric_alarm, {"AlarmName": "a"}),
        (nobody.set_alarm_state, {"AlarmName": "a", "StateValue": "OK", "StateReason": ""}),
        (nobody.describe_alarms, {}),
        (nobody.delete_alarms, named),
    ):
        assert refusal(operation, **given)[0] == "AccessDeniedException"
