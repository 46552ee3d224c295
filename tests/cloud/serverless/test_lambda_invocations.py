"""Calls of the functions of the catalog, in their sandboxes: by Invoke and by event source mappings."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.serverless import hosts
from tests.cloud.serverless.lambda_cloud import PREFIX, REGION, Cloud, open_cloud, pack
from tests.framework.dashboard.pages import fetch_page, sign_token
from tests.support.waiting import eventually

from sixfold.bus import NewRecord, TopicSpec
from sixfold.cli.functions import read_latest_reports
from sixfold.gateway.function_status import summarize_reports
from sixfold.worker import lifecycle
from sixfold.worker.failures import dead_letters
from sixfold_functions.aws_lambda.topics import ASYNC_BYTES_MAX
from sixfold_functions.serverless import handlers
from sixfold_functions.serverless.catalog import APPLICATIONS, STORE
from sixfold_functions.serverless.launch import DATA, LAUNCHES
from sixfold_functions.serverless.model import Declaration
from sixfold_functions.shared.programs import sandbox

pytestmark = pytest.mark.slow
ORDERS = {"FunctionName": "orders"}
ARN = f"{PREFIX}function:orders"
INVALID = "InvalidParameterValueException"
THROTTLED = "TooManyRequestsException"


@pytest.fixture
async def cloud(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cloud]:
    monkeypatch.setattr(lifecycle, "INTERVAL_S", 0.2)
    async with open_cloud(tmp_path) as cloud:
        yield cloud


async def route(cloud: Cloud, weight: float) -> None:
    await cloud.call("update_alias", **ORDERS, Name="live", RoutingConfig={"AdditionalVersionWeights": {"2": weight}})


async def create_two_versions(cloud: Cloud, **members: Any) -> None:
    await cloud.create(Publish=True, Timeout=60, **members)
    # A package of the archive wins over the one that Sixfold uses.
    code = pack("two", msgspec="raise RuntimeError('not that of Sixfold')")
    await cloud.call("update_function_code", **ORDERS, ZipFile=code, Publish=True)
    await cloud.call("create_alias", **ORDERS, Name="live", FunctionVersion="1")


async def test_a_call_runs_the_version_of_its_qualifier_within_its_limits(cloud: Cloud) -> None:
    await create_two_versions(cloud, Environment={"Variables": {"COLOR": "red"}})
    first = await cloud.call("invoke", **ORDERS, Qualifier="live", LogType="Tail")
    result = first["Payload"]
    assert (result["label"], result["version"], result["arn"], result["color"]) == ("one", "1", f"{ARN}:live", "red")
    assert result["regions"] == [REGION, REGION]
    assert "Version: 1\nlabel one\nEND" in base64.b64decode(first["LogResult"]).decode()
    assert (await cloud.invoke("orders:1"))["Payload"]["stream"] == result["stream"]
    assert (await cloud.invoke("orders:1", do="identify"))["Payload"].endswith(":assumed-role/runner/orders")
    for weight, expected in ((0.0, {"1"}), (1.0, {"2"}), (0.5, {"1", "2"})):
        await route(cloud, weight)
        responses = [await cloud.invoke("orders:live") for _ in range(30 if weight == 0.5 else 5)]
        assert {response["ExecutedVersion"] for response in responses} == expected
        assert all(response["ExecutedVersion"] == response["Payload"]["version"] for response in responses)

    failed = await cloud.invoke("orders:1", do="allocate")
    assert (failed["FunctionError"], failed["Payload"]["errorType"]) == ("Unhandled", "Runtime.OutOfMemory")
    await cloud.call("update_function_configuration", **ORDERS, Timeout=1)
    assert (await cloud.invoke(do="hold"))["Payload"]["errorType"] == "Sandbox.Timedout"
    await cloud.call("update_function_configuration", **ORDERS, Handler="msgspec.handler")
    assert (await cloud.invoke())["Payload"]["errorMessage"] == "not that of Sixfold"
    command = [sys.executable, "-m", "sixfold", "--data-dir", str(cloud.system.data_dir), "logs", "orders"]
    log = await asyncio.to_thread(subprocess.check_output, command, text=True)
    for text in ("Runtime.OutOfMemory", "Task timed out", "RuntimeError: not that", 'msgspec.py", line 1'):
        assert text in log


SCRIPT = """
import os, pathlib, tempfile, time

def handler(event, context):
    names = dict(globals())
    exec(event["source"], names)
    return names.get("result")
"""
WRITE_AND_MEET = """
report, gate = pathlib.Path(tempfile.gettempdir(), "report.csv"), pathlib.Path(os.environ["SIXFOLD_DATA_DIR"])
report.write_text("NAME")
(gate / "NAME").touch()
while len(os.listdir(gate)) < 2:
    time.sleep(0.01)
result = [report.read_text(), (pathlib.Path.home() / "report.csv").read_text()]
"""
AWS_VARIABLES = """
    _HANDLER _X_AMZN_TRACE_ID AWS_DEFAULT_REGION AWS_REGION AWS_EXECUTION_ENV AWS_LAMBDA_FUNCTION_NAME
    AWS_LAMBDA_FUNCTION_MEMORY_SIZE AWS_LAMBDA_FUNCTION_VERSION AWS_LAMBDA_INITIALIZATION_TYPE AWS_LAMBDA_LOG_GROUP_NAME
    AWS_LAMBDA_LOG_STREAM_NAME AWS_ACCESS_KEY AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN
    AWS_LAMBDA_RUNTIME_API LAMBDA_TASK_ROOT LAMBDA_RUNTIME_DIR LANG PATH LD_LIBRARY_PATH PYTHONPATH
    AWS_XRAY_CONTEXT_MISSING AWS_XRAY_DAEMON_ADDRESS TZ
"""
"""AWS Lambda Developer Guide, "Defined runtime environment variables", without those of other runtimes."""


async def create_script(cloud: Cloud, **members: Any) -> None:
    """Creates a function that runs the `source` of its event, and checks that concurrent calls do not share files."""
    await cloud.create(Code={"ZipFile": pack(script=SCRIPT)}, Handler="script.handler", Timeout=60, **members)
    if sandbox.unavailable_reason():  # calls would take turns
        await cloud.call("put_function_concurrency", **ORDERS, ReservedConcurrentExecutions=2)
    responses = await asyncio.gather(*(cloud.invoke(source=WRITE_AND_MEET.replace("NAME", name)) for name in "ab"))
    assert [response["Payload"] for response in responses] == [["a", "a"], ["b", "b"]]


@pytest.mark.needs("bwrap")
async def test_each_execution_environment_has_its_own_limited_tmp(cloud: Cloud) -> None:
    variables = {"POWERTOOLS_TRACE_DISABLED": "false", "AWS_LAMBDA_LOG_LEVEL": "TRACE"}
    await create_script(cloud, Environment={"Variables": variables})
    assert (await cloud.invoke(source="import logging; result = logging.root.level == logging.DEBUG"))[
        "Payload"
    ] is True
    response = await cloud.invoke(source="result = dict(os.environ), os.getcwd(), __file__")
    environment, directory, file = response["Payload"]
    assert (environment["LAMBDA_TASK_ROOT"], directory, file) == ("/var/task", "/var/task", "/var/task/script.py")
    assert (environment["HOME"], environment["TMPDIR"], environment["TZ"]) == ("/tmp", "/tmp", ":UTC")
    assert (environment["AWS_XRAY_SDK_ENABLED"], environment["POWERTOOLS_TRACE_DISABLED"]) == ("false", "false")
    keys = {"AWS_ACCESS_KEY", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"}
    assert set(AWS_VARIABLES.split()) - set(environment) == {*keys, "AWS_LAMBDA_RUNTIME_API", "PYTHONPATH"}

    for size_bytes, error in ((6_291_556, None), (6_291_557, "Unhandled")):
        assert (await cloud.invoke(source=f"result = 'x' * {size_bytes - 2}")).get("FunctionError") == error

    fill = "file = open('/tmp/large', 'wb'); os.posix_fallocate(file.fileno(), 0, 513 << 20); time.sleep(60)"
    message = (await cloud.invoke(source=fill))["Payload"]["errorMessage"]
    assert ("No space left" if sandbox.can_limit_tmpfs() else "limit of 512 MB") in message


@pytest.mark.usefixtures("bubblewrap_fails")
async def test_without_bubblewrap_each_execution_environment_has_its_own_home(
    cloud: Cloud, request: pytest.FixtureRequest
) -> None:
    sandbox.unavailable_reason.cache_clear()
    request.addfinalizer(sandbox.unavailable_reason.cache_clear)
    await create_script(cloud)
    for _ in range(2):
        await cloud.invoke(source="os.kill(os.getpid(), 9)")
    launches = cloud.system.data_dir / LAUNCHES
    await eventually(
        lambda: not any("report.csv" in names for _, _, names in os.walk(launches)), "its files are deleted"
    )


async def test_reserved_concurrency_holds_for_calls_events_and_mappings(cloud: Cloud) -> None:
    call = cloud.call
    system = cloud.system
    await create_two_versions(cloud)
    await system.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    await call("put_function_concurrency", **ORDERS, ReservedConcurrentExecutions=1)
    holder = asyncio.create_task(cloud.invoke("orders:1", do="hold"))
    await eventually(lambda: "holding" in cloud.read_log(), "the only slot is taken")

    await system.bus.publish([NewRecord("orders", b"{}")])
    source = {"Topics": ["orders"], "StartingPosition": "TRIM_HORIZON", "MaximumRetryAttempts": 0, "BatchSize": 1}
    mapping = await call("create_event_source_mapping", FunctionName="orders:live", **source)
    await call("invoke", FunctionName="orders:2", InvocationType="Event")
    assert await call.get_rejection(THROTTLED, "invoke", FunctionName="orders:2") == "Rate Exceeded."
    await eventually(lambda: system.bus.list_members(mapping["UUID"]), "the mapping consumes")
    assert cloud.read_log() == "label one\nholding\n"
    application = (await STORE.read(system.process))[APPLICATIONS]["orders"]
    (system.data_dir / DATA / application.id / "open").touch()
    await holder
    await eventually(lambda: f"batch one [0] {ARN}:live" in cloud.read_log(), "the batch is handled")
    await eventually(lambda: "label two" in cloud.read_log(), "the event is handled")

    await call("put_function_concurrency", **ORDERS, ReservedConcurrentExecutions=0)
    await system.bus.publish([NewRecord("orders", b"{}")])
    await call.get_rejection(THROTTLED, "invoke", **ORDERS)
    await call("invoke", **ORDERS, InvocationType="Event")
    [letter] = await eventually(lambda: system.records("serverless.invoke.dlq"), "the event is a dead letter")
    assert "is 0" in dead_letters.parse_dead_letter(letter).error_message
    await wait_for_result(cloud, mapping, "PROBLEM: orders cannot be called", "stalled")
    await route(cloud, 1.0)
    await call("delete_function_concurrency", **ORDERS)
    await eventually(lambda: "batch two [1]" in cloud.read_log(), "the batch that has waited goes to the new version")
    assert not await system.records(f"lambda.{mapping['UUID']}.dlq")
    await wait_for_result(cloud, mapping, "OK", "ok")


async def wait_for_result(cloud: Cloud, mapping: dict[str, Any], result: str, status: str) -> None:
    async def is_shown() -> bool:
        described = await cloud.call("get_event_source_mapping", UUID=mapping["UUID"])
        reports = (await read_latest_reports(cloud.system.process)).get(mapping["UUID"], [])
        return described["LastProcessingResult"].startswith(result) and summarize_reports(reports)[0] == status

    await eventually(is_shown, f"the mapping is {status}, with the result {result}")


async def test_a_mapping_that_keeps_failing_shows_it(cloud: Cloud) -> None:
    await cloud.create(Handler="missing.handler")
    await cloud.system.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    mapping = await cloud.call("create_event_source_mapping", **ORDERS, Topics=["orders"], StartingPosition="LATEST")
    await wait_for_result(cloud, mapping, "No records processed", "ok")
    await cloud.system.bus.publish([NewRecord("orders", b"{}")])
    await wait_for_result(cloud, mapping, "PROBLEM: Function call failed", "stalled")
    assert "Runtime.ImportModuleError" in cloud.read_log()

    async def is_listed() -> bool:
        return ": stalled" in str(await fetch_page(cloud.system, "releases", sign_token(cloud.system)))

    await eventually(is_listed, "the dashboard shows the mapping")
    await cloud.call("update_function_configuration", **ORDERS, Handler="orders.handler")
    await wait_for_result(cloud, mapping, "OK", "ok")


@pytest.mark.integrity
async def test_throttled_events_delay_no_other_function_and_all_run_later(cloud: Cloud) -> None:
    await cloud.create(Timeout=120)
    await cloud.create("other")
    await cloud.call("put_function_concurrency", **ORDERS, ReservedConcurrentExecutions=1)
    await cloud.call("invoke", **ORDERS, InvocationType="Event", Payload='{"do": "hold"}')
    await eventually(lambda: "holding" in cloud.read_log(), "the only slot is taken")
    largest = json.dumps({"text": "x" * (ASYNC_BYTES_MAX - 12)})
    for payload in [largest, *["{}"] * handlers.invoke.concurrency]:
        await cloud.call("invoke", **ORDERS, InvocationType="Event", Payload=payload)
    await cloud.call("invoke", FunctionName="other", InvocationType="Event")
    await eventually(lambda: cloud.read_log("other"), "the other function runs")
    await cloud.call("put_function_concurrency", **ORDERS, ReservedConcurrentExecutions=8)
    await eventually(lambda: cloud.read_log().count("label one") == handlers.invoke.concurrency + 2, "all events run")
    application = (await STORE.read(cloud.system.process))[APPLICATIONS]["orders"]
    (cloud.system.data_dir / DATA / application.id / "open").touch()
    assert not await cloud.system.records("serverless.invoke.dlq")


MODULE = """
from sixfold import Context, Event, function

class Asked(Event, topic="asked"):
    name: str

class Greeted(Event, topic="greeted"):
    name: str

@function(on=Asked, emits=[Greeted])
async def greet(asked: Asked, ctx: Context) -> str:
    print("greeting", asked.name)
    ctx.emit(Greeted(name=asked.name))
    return f"hello {asked.name}"

@function(on=Asked, tables={"counts": int})
async def count(asked: Asked, ctx: Context) -> None: ...
"""


async def test_a_released_application_can_be_read_and_invoked_but_not_changed(cloud: Cloud) -> None:
    call = cloud.call
    catalog = hosts.Host(cloud.system.process, "")
    await cloud.system.bus.create_topics([TopicSpec(name="greeted", partitions=1)])
    declarations = [Declaration(name=name, topics=("asked",)) for name in ("greet", "count")]
    await catalog.move_alias(await catalog.publish_version(MODULE, declarations))
    assert "shop" in [function["FunctionName"] for function in (await call("list_functions"))["Functions"]]
    assert (await call("get_alias", FunctionName="shop", Name="live"))["FunctionVersion"] == "1"
    response = await call("invoke", FunctionName="greet", Payload=json.dumps({"name": "ada"}), LogType="Tail")
    assert (response["Payload"], response["ExecutedVersion"]) == ("hello ada", "1")
    assert "Version: 1\ngreeting ada" in base64.b64decode(response["LogResult"]).decode()
    assert len(await cloud.system.records("greeted")) == 1
    await call.get_rejection("InvalidRequestContentException", "invoke", FunctionName="greet", InvocationType="Event")
    assert "has tables" in await call.get_rejection(INVALID, "invoke", FunctionName="count")
    assert "greet, count" in await call.get_rejection(INVALID, "invoke", FunctionName="shop")
    assert "Code" not in await call("get_function", FunctionName="greet")
    for operation, members in (("delete_function", {}), ("delete_alias", {"Name": "live"}), ("publish_version", {})):
        assert "sixfold release" in await call.get_rejection(INVALID, operation, FunctionName="shop", **members)
    await call.get_rejection("ResourceConflictException", "create_function", **cloud.build_request("greet"))
