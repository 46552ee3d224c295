"""Invocations with boto3 and from the command line."""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import os
import re
import shutil
from pathlib import Path
from typing import Any

import httpx
import pytest
from tests.framework.aws_lambda import test_mappings as mappings
from tests.framework.aws_lambda.conftest import FUNCTIONS, LambdaGateway
from tests.framework.aws_lambda.invoked_app import Greeted, __file__
from tests.framework.cli.commands import ORDER, Sixfold, read_until, terminate
from tests.support import waiting
from tests.support.handler_messages import read_messages, send_message
from tests.support.waiting import eventually_sync

from sixfold.bus import NewRecord, TopicSpec
from sixfold.worker.failures import dead_letters
from sixfold_functions.aws_lambda import api


async def test_boto3_invokes_a_lambda_handler(served: LambdaGateway) -> None:
    arn = "arn:aws:lambda:local:000000000000:function:echo"
    payloads: list[Any] = [{"a": [1, None]}, [], "text", 7, None]
    for name, payload in zip(("echo", "echo", "function:echo", arn, f"{arn}:$LATEST"), payloads, strict=True):
        result, response = await served.invoke(name, payload)
        assert (result["got"], result["id"]) == (payload, response["ResponseMetadata"]["RequestId"])
        assert (response["StatusCode"], response["ExecutedVersion"], response.get("FunctionError")) == (
            200,
            "$LATEST",
            None,
        )
    client_context = base64.b64encode(b'{"custom": {"k": "v"}}').decode()
    result, _ = await served.invoke("echo", {}, ClientContext=client_context)
    assert result["custom"] == {"k": "v"}
    assert json.loads((await served.call("invoke", FunctionName="echo"))["Payload"])["got"] == {}


async def test_boto3_invokes_a_function_with_its_event(served: LambdaGateway) -> None:
    result, _ = await served.invoke("greet", {"name": "ada"})
    assert result == {"greeting": "hello ada"}
    assert "uses timers" in (await served.invoke("greet", {"name": "tomorrow"}))[0].get("errorMessage", "")
    [record] = await served.records("greeted")
    assert record.value is not None
    assert served.process.registry.decode(record.value, record.headers) == Greeted(name="ada", greeting="hello ada")
    assert "name" in await served.get_rejection("InvalidRequestContentException", FunctionName="greet", Payload=b"{}")
    assert "publish its event" in await served.get_rejection(
        "InvalidParameterValueException", FunctionName="counting", Payload=b'{"name": "a"}'
    )


@pytest.mark.slow
async def test_errors_have_the_format_of_lambda_and_do_not_end_the_gateway(served: LambdaGateway) -> None:
    for name, payload, kind, message in (
        ("unruly", {"name": "exit"}, "HandlerExitedError", "sys.exit(3)"),
        ("unruly", {"name": "stop"}, "RuntimeError", "StopIteration"),
        ("unruly", {"name": "mute"}, "SilentError", "no message"),
        ("greet", {"name": "nobody"}, "PermanentError", "nobody is there"),
        ("greet", {"name": "cut"}, "PermanentError", "cut \ud83d"),
        ("greet", {"name": "later"}, "TemporaryError", "not now"),
        ("hasty", "sleep", "Sandbox.Timedout", ""),
        ("echo", "fail", "ValueError", "a bad event"),
    ):
        body, response = await served.invoke(name, payload)
        handled = "Handled" if kind == "PermanentError" else "Unhandled"
        assert (response["StatusCode"], response["FunctionError"], body["errorType"]) == (200, handled, kind)
        assert message in body["errorMessage"]
    assert body["requestId"] == response["ResponseMetadata"]["RequestId"]
    [frame] = body["stackTrace"]
    assert re.fullmatch(r'  File ".*/invoked_app\.py", line \d+, in handler\n    raise ValueError\(.*\)\n', frame)


async def test_the_log_tail_contains_the_output_of_the_call(served: LambdaGateway) -> None:
    results = await asyncio.gather(
        served.invoke("echo", 1, LogType="Tail"), served.invoke("greet", {"name": "bob"}, LogType="Tail")
    )
    logs = [base64.b64decode(response["LogResult"]).decode() for _, response in results]
    for log, (_, response) in zip(logs, results, strict=True):
        request_id = response["ResponseMetadata"]["RequestId"]
        assert log.startswith(f"START RequestId: {request_id} Version: $LATEST\n")
        assert f"REPORT RequestId: {request_id}\tDuration: " in log
    assert "printed by the handler" in logs[0]
    assert "logged by the handler" in logs[0]
    assert "greeting bob" not in logs[0]
    assert "greeting bob" in logs[1]
    assert "handler" not in logs[1]
    _, response = await served.invoke("echo", "chatty", LogType="Tail")
    tail = base64.b64decode(response["LogResult"])
    assert len(tail) == 4096
    assert b"xend\n" in tail
    _, response = await served.invoke("echo", "fail", LogType="Tail")
    assert b"[ERROR] ValueError: a bad event" in base64.b64decode(response["LogResult"])
    assert "LogResult" not in (await served.invoke("echo", 1))[1]


async def test_a_dry_run_calls_no_function(served: LambdaGateway, capsys: pytest.CaptureFixture[str]) -> None:
    _, response = await served.invoke("greet", {"name": "ada"}, InvocationType="DryRun")
    assert response["StatusCode"] == 204
    assert "greeting ada" not in capsys.readouterr().out
    assert await served.records("greeted") == []
    await served.get_rejection(
        "InvalidRequestContentException", FunctionName="greet", InvocationType="DryRun", Payload=b"{}"
    )


@pytest.mark.slow
async def test_invalid_invocations_have_the_errors_of_lambda(served: LambdaGateway) -> None:
    assert "Function not found" in await served.get_rejection("ResourceNotFoundException", FunctionName="nothing")
    await served.get_rejection("ResourceNotFoundException", FunctionName="echo", Qualifier="prod")
    for payload in (b"{", b'"\xff"', b"[" * 200_000):
        await served.get_rejection("InvalidRequestContentException", FunctionName="echo", Payload=payload)
    await served.get_rejection("InvalidRequestContentException", FunctionName="echo", ClientContext="no base64")
    above_a_record = json.dumps({"name": "x" * 1_100_000}).encode()
    await served.get_rejection("InvalidRequestContentException", FunctionName="greet", Payload=above_a_record)
    large = b'"' + b"x" * (6 * 1024 * 1024) + b'"'
    await served.get_rejection("RequestTooLargeException", FunctionName="echo", Payload=large)
    largest_payload = b'"' + b"x" * (1024 * 1024 - 2) + b'"'
    accepted = await served.call("invoke", FunctionName="echo", Payload=largest_payload, InvocationType="Event")
    assert accepted["StatusCode"] == 202
    await served.get_rejection(
        "RequestTooLargeException", FunctionName="echo", Payload=largest_payload + b" ", InvocationType="Event"
    )
    url = f"{served.url}/2015-03-31/functions/echo/invocations"
    async with httpx.AsyncClient(trust_env=False) as http:
        assert (await http.post(url)).status_code == 401
        bearer = {"Authorization": f"Bearer {served.token}"}
        assert (await http.post(url, content=b"1", headers=bearer)).json()["got"] == 1
        wrong = await http.post(url, headers={**bearer, "X-Amz-Invocation-Type": "Later"})
        assert wrong.headers["x-amzn-errortype"] == "ValidationException"


@pytest.mark.slow
async def test_calls_run_side_by_side_up_to_a_limit_and_reuse_processes(
    served: LambdaGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = asyncio.create_task(served.invoke("held"))
    await waiting.eventually(lambda: "began" in read_messages(), "the handler is called")
    pids = {pid for pid, _ in await asyncio.gather(*(served.invoke("echo", "process") for _ in range(3)))}
    monkeypatch.setattr(api, "RUNNING_MAX", 1)
    await served.get_rejection("TooManyRequestsException", FunctionName="echo", Payload=b"1")
    send_message("release")
    await slow
    assert (await served.invoke("echo", "process"))[0] in pids - {os.getpid()}


async def test_boto3_lists_and_describes_functions(served: LambdaGateway) -> None:
    response = await served.call("get_function", FunctionName="hasty")
    configuration = response["Configuration"]
    fields = ("FunctionName", "Version", "Description", "Timeout", "MemorySize")
    assert [configuration[name] for name in fields] == ["hasty", "$LATEST", "Whatever the event says.", 1, 128]
    assert configuration["Handler"] == "tests.framework.aws_lambda.invoked_app.handler"
    same = await served.call("get_function_configuration", FunctionName=configuration["FunctionArn"])
    assert {name: same[name] for name in configuration} == configuration
    first = await served.call("list_functions", MaxItems=3)
    rest = await served.call("list_functions", Marker=first["NextMarker"])
    names = [listed["FunctionName"] for page in (first, rest) for listed in page["Functions"]]
    assert names == sorted(set(names))
    assert {function.name for function in FUNCTIONS} < set(names)
    assert "NextMarker" not in rest
    for operation in ("get_function", "get_function_configuration"):
        await served.get_rejection("ResourceNotFoundException", operation, FunctionName="nothing")
    await served.get_rejection("ResourceNotFoundException", "get_function", FunctionName="echo", Qualifier="2")


APP = Path(__file__).parents[3] / "examples" / "06-lambda" / "app.py"


@pytest.mark.slow
def test_a_handler_file_can_run_for_a_topic(sixfold: Sixfold) -> None:
    process = sixfold.start("run", "--lambda", f"{APP}:handler", "--topic", "orders")
    read_until(process, "ready")
    sixfold.run_ok("publish", "--topic", "orders", "--data", ORDER)
    read_until(process, "app.handler took o-1")
    terminate(process)


WITH_OPTIONS = """
from sixfold import Batch, Retry
from sixfold.aws_lambda import lambda_function
from app import handler

orders = lambda_function(handler, topics="orders", batch=Batch(size=10, window_s=0), retry=Retry(attempts_max=1))
"""


@pytest.mark.slow
def test_a_handler_file_runs_with_the_options_of_lambda_function(sixfold: Sixfold) -> None:
    shutil.copy(APP, sixfold.app.with_name("app.py"))
    sixfold.app.write_text(WITH_OPTIONS)
    process = sixfold.start("run", str(sixfold.app))
    read_until(process, "ready")
    sixfold.create_topics(records=[NewRecord("orders", b"\xff")])
    eventually_sync(lambda: sixfold.json("dlq", "list"), "the record that it cannot read is a dead letter")
    terminate(process)


def test_a_handler_file_can_be_invoked(sixfold: Sixfold) -> None:
    args = ["invoke", f"{APP}:handler", "--event", "-", "--json"]
    outcome = json.loads(sixfold.run_ok(*args, text='{"records": {}}'))
    assert (outcome["function"], outcome["result"]) == ("app.handler", {"batchItemFailures": []})
    failed = sixfold.run(*args, text="{}")
    assert failed.returncode == 1
    assert json.loads(failed.stdout.splitlines()[-1])["error"]["errorType"] == "KeyError"


def test_what_is_no_handler_is_reported(sixfold: Sixfold) -> None:
    for name, message in (("missing", "'missing' missing on module"), ("json", "handler(event, context)")):
        assert message in sixfold.run_failing("run", "--lambda", f"{APP}:{name}", "--topic", "orders", code=1)


PACKAGED = """
import functools, logging
from . import prices

logging.getLogger().handlers[0].setFormatter(logging.Formatter("%(aws_request_id)s"))

def priced(price, event, context):
    return {"price": price, "nan": float("nan")}

handler = functools.partial(priced, prices.PRICE)
"""


@pytest.mark.parametrize("package", [True, False])
def test_any_callable_in_a_package_is_found_as_on_aws(
    sixfold: Sixfold, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, package: bool
) -> None:
    # The module is also imported in this process. With its formatter, pytest's handler would raise for each later line.
    monkeypatch.setattr(logging.root, "handlers", [logging.NullHandler()])
    directory = tmp_path / "bakery"
    directory.mkdir()
    (directory / "prices.py").write_text("PRICE = 7\n")
    (directory / "orders.py").write_text(PACKAGED)
    if package:
        (directory / "__init__.py").write_text("from . import orders")
    output = sixfold.run_ok("invoke", f"{directory / 'orders.py'}:handler", "--event", "-", "--json", text="{}")
    assert '"result":{"price": 7, "nan": NaN}' in output


@pytest.mark.slow
async def test_run_all_handles_invocations_and_event_source_mappings(
    served: LambdaGateway, sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An asynchronous invocation is stored, and set aside if it fails for good."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))  # for what the handlers' file imports
    await served.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    await served.bus.publish([mappings.order(1), mappings.order(-2)])
    for name in ("ada", "nobody"):
        body, response = await served.invoke("greet", {"name": name}, InvocationType="Event")
        assert (response["StatusCode"], body) == (202, None)
    assert (len(await served.records("lambda.invocations")), await served.records("greeted")) == (2, [])
    options = {
        "FunctionResponseTypes": ["ReportBatchItemFailures"],
        "MaximumRetryAttempts": 1,
        "DestinationConfig": mappings.FAILED,
    }
    await served.call(mappings.CREATE, FunctionName="worked", **mappings.BODY, **options)
    sixfold.data_dir = served.process.data_dir
    process = sixfold.start("--app", str(Path(__file__)), "run", "--all")
    [letter] = await waiting.eventually(lambda: served.records("failed"), "what the mapping's handler named", 60)
    dead_letter = dead_letters.parse_dead_letter(letter)
    assert (dead_letter.topic, dead_letter.offset, dead_letter.attempts) == ("orders", 1, 2)
    [letter] = await waiting.eventually(lambda: served.records("lambda.invoke.dlq"), "the failed invocation", 60)
    assert "nobody is there" in dead_letters.parse_dead_letter(letter).error_message
    assert len(await waiting.eventually(lambda: served.records("greeted"), "the other one", 60)) == 1
    await asyncio.to_thread(terminate, process)
