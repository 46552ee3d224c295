"""Lambda handlers in a worker."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support import lambda_app, lambda_handlers, leftovers
from tests.support.handler_messages import FILE, read_messages
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import Batch, Retry, user_code
from sixfold.aws_lambda import LambdaFunction, bootstrap, handler, invoke, lambda_function
from sixfold.bus import NewRecord, Record, TopicSpec
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.errors import DeclarationError
from sixfold.machine import platform
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold.worker.failures.dead_letters import DeadLetter
from sixfold_events.records.type_registry import TypeRegistry

ONE = [TopicSpec(name="orders", partitions=1)]
QUICK = Retry(attempts_max=3, backoff_s=0.1, jitter=0)
BATCH = Batch(size=4, window_s=1, bisect=False)


async def run_to_dead_letters(function: LambdaFunction, *records: NewRecord) -> list[DeadLetter]:
    """Dead letters of a function that has handled `records`."""
    async with Harness(function, topics=ONE) as harness:
        await harness.publish_records(*records)
        await harness.until_idle(HANG_TIMEOUT_S)
        return await harness.dead_letters(function)


def order(n: int, out: Path | str = "") -> NewRecord:
    return NewRecord("orders", json.dumps({"n": n, "out": str(out)}).encode(), f"k{n}".encode())


@pytest.fixture(autouse=True)
def message_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FILE, str(tmp_path / "told"))


async def test_a_handler_gets_the_kafka_event_and_the_context_of_lambda() -> None:
    await run_to_dead_letters(
        lambda_function(
            lambda_handlers.report_arguments, topics="orders", name="orders", batch=BATCH, timeout_s=3, memory_mb=256
        ),
        NewRecord("orders", b"\xff\x00", b"k", [("h", "Zoë".encode()), ("h", b"")], timestamp_ms=7),
        NewRecord("orders", None, b"gone", timestamp_ms=8),
        NewRecord("orders", b"", timestamp_ms=9),
    )
    [call] = read_messages()
    common = {"topic": "orders", "partition": 0, "timestampType": "CREATE_TIME"}
    assert call["event"] == {
        "eventSource": "SelfManagedKafka",
        "bootstrapServers": "embedded:0",
        "records": {
            "orders-0": [
                {**common, "offset": 0, "timestamp": 7, "key": "aw==", "value": "/wA=", "headers": [{"h": [90, 111, -61, -85]}, {"h": []}]},
                {**common, "offset": 1, "timestamp": 8, "key": "Z29uZQ==", "headers": []},
                {**common, "offset": 2, "timestamp": 9, "value": "", "headers": []},
            ]
        },
    }  # fmt: skip
    assert 2000 < call["left_ms"] <= 3000
    context = call["context"]
    assert context["invoked_function_arn"].endswith(":function:orders")
    assert context["memory_limit_in_mb"] == "256"
    assert len(context["aws_request_id"]) == 36
    assert context["log_group_name"] == "/aws/lambda/orders"
    assert "[$LATEST]" in context["log_stream_name"]
    assert call["pid"] != os.getpid()
    environment = call["environment"]
    assert environment["AWS_LAMBDA_FUNCTION_MEMORY_SIZE"] == "256"
    assert environment["AWS_LAMBDA_LOG_STREAM_NAME"] == context["log_stream_name"]
    assert environment["_HANDLER"].endswith("lambda_handlers.report_arguments")
    assert f"{environment['LAMBDA_TASK_ROOT']}/tests/support/lambda_handlers.py" == lambda_handlers.__file__
    assert environment["HOME"] == environment["TMPDIR"]


@pytest.mark.slow
async def test_a_call_that_ends_or_blocks_its_process_is_one_failed_attempt() -> None:
    retry = Retry(attempts_max=2, backoff_s=0.01)
    function = lambda_function(lambda_handlers.ending, topics="orders", batch=Batch(size=1), retry=retry, timeout_s=1)
    values = ["good", "exit", "unprintable", "stop", "crash", "hang", "well"]
    letters = await run_to_dead_letters(function, *(NewRecord("orders", value.encode()) for value in values))
    assert [(letter.value, letter.attempts) for letter in letters] == [(value.encode(), 2) for value in values[1:-1]]
    reasons = ("exit code 3", "exit code 1", "StopIteration", "killed by SIGSEGV", "timeout_s=1")
    for letter, reason in zip(letters, reasons, strict=True):
        assert reason in (letter.error_message or letter.error_type)
    calls = Counter(call["value"] for call in read_messages())
    assert calls == {"good": 1, "exit": 2, "unprintable": 2, "stop": 2, "crash": 2, "hang": 2, "well": 1}
    ended = [call["pid"] for call in read_messages() if call["value"] not in ("good", "stop", "well")]
    assert len(set(ended)) == len(ended)


async def test_batches_run_in_parallel_processes() -> None:
    function = lambda_function(lambda_handlers.together, topics="orders", batch=Batch(size=1), concurrency=2)
    async with Harness(function, topics=[TopicSpec(name="orders", partitions=2)]) as harness:
        await harness.publish_records(*(NewRecord("orders", b"", partition=number) for number in range(2)))
        await harness.until_idle(HANG_TIMEOUT_S)
    assert len(read_messages()) == len(set(read_messages())) == 2


PARENT = """
import asyncio, pathlib
from sixfold.aws_lambda import invoke, lambda_function
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from tests.support.lambda_handlers import endless

process = Process(name="parent", data_dir=pathlib.Path("."), registry=TypeRegistry([]))
asyncio.run(invoke.call(lambda_function(endless), b"{}", process=process, request_id="r"))
"""


async def test_the_process_of_a_handler_ends_with_its_parent() -> None:
    parent = await asyncio.create_subprocess_exec(sys.executable, "-c", PARENT)
    [pid] = await eventually(read_messages, "the handler is called")
    variables = platform.read_process_file(pid, "environ").split(b"\0")
    [home] = [variable.removeprefix(b"HOME=") for variable in variables if variable.startswith(b"HOME=")]
    assert os.access(home, os.F_OK)
    parent.kill()
    await parent.wait()
    await eventually(lambda: not leftovers.is_alive(pid), "the handler's process has ended", 10)
    await run_to_dead_letters(lambda_function(lambda_handlers.values, topics="orders"), order(1))
    await eventually(lambda: not os.access(home, os.F_OK), "the next process deletes its files")


async def test_a_handler_must_be_importable() -> None:
    def hidden(event: Any, context: Any) -> None: ...

    with pytest.raises(DeclarationError, match="at the top level of a module"):
        await run_to_dead_letters(lambda_function(hidden, topics="orders"), order(1))


@pytest.mark.parametrize("bisect", [True, False])
async def test_only_the_reported_record_becomes_a_dead_letter(tmp_path: Path, bisect: bool) -> None:
    batch = Batch(size=8, window_s=1, bisect=bisect)
    function = lambda_function(lambda_app.handler, topics=["orders"], batch=batch, retry=QUICK)
    letters = await run_to_dead_letters(function, *(order(-n if n == 3 else n, tmp_path / "out") for n in range(8)))
    failures = [(letter.offset, letter.error_type.rpartition(".")[2]) for letter in letters]
    assert failures == [(3, "ReportedFailureError")]
    assert {json.loads(line)["n"] for line in (tmp_path / "out").read_text().splitlines()} == {0, 1, 2, -3, 4, 5, 6, 7}


async def test_the_batch_processor_of_powertools_works(tmp_path: Path) -> None:
    function = lambda_function(lambda_app.powertools, topics=["orders"], batch=BATCH, retry=QUICK)
    good = [order(n, tmp_path / "out") for n in range(3)]
    with_header = NewRecord(topic="orders", value=good[0].value, key=b"k", headers=[("kind", b"retail")])
    [letter] = await run_to_dead_letters(function, with_header, good[1], good[2], order(-1, tmp_path / "out"))
    assert letter.offset == 3
    assert (tmp_path / "out").read_text().split("\n") == ["0 retail", "1 ", "2 ", ""]


async def test_an_invalid_response_is_logged_and_retried(capsys: pytest.CaptureFixture[str]) -> None:
    function = lambda_function(lambda_handlers.misspelled, topics="orders", name="typo", batch=BATCH, retry=QUICK)
    letters = await run_to_dead_letters(function, order(1), order(2))
    assert read_messages() == [2, 2, 2]
    assert [letter.offset for letter in letters] == [0, 1]
    assert "found 'batchItemfailures'; names are case-sensitive" in letters[0].error_message
    assert "lambda.malformed_response" in capsys.readouterr().out


async def test_without_report_failures_only_an_exception_is_a_failure() -> None:
    function = lambda_function(lambda_handlers.once, topics="orders", batch=BATCH, retry=QUICK, report_failures=False)
    assert await run_to_dead_letters(function, order(1), order(2)) == []
    assert read_messages() == [2, 2]


async def test_a_filter_reads_the_value_as_json_or_text() -> None:
    patterns: list[dict[str, Any]] = [{"value": {"n": [{"numeric": [">", 5]}]}}, {"value": [{"prefix": "plain"}]}]
    function = lambda_function(lambda_handlers.values, topics="orders", name="some", batch=BATCH, filter=patterns)
    others = [NewRecord("orders", value) for value in (b"plain text", b"\xff", None)]
    assert await run_to_dead_letters(function, order(1), order(9), *others) == []
    assert read_messages() == [json.dumps({"n": 9, "out": ""}), "plain text"]


def test_a_declared_handler_can_still_be_called() -> None:
    function = lambda_function(lambda_app.handler, topics=["orders", "returns"])
    assert isinstance(function, LambdaFunction)
    assert (function.name, function.topics, function.on) == ("lambda-app.handler", ("orders", "returns"), ())
    assert function({"records": {}}, None) == {"batchItemFailures": []}
    for wrong in (42, lambda event: None):
        with pytest.raises(FunctionDefinitionError, match=r"handler\(event, context\)"):
            lambda_function(wrong, topics="orders")  # type: ignore[arg-type]
    with pytest.raises(FunctionDefinitionError, match="failed records would loop"):
        lambda_function(lambda_app.handler, topics="orders", retry=Retry(on_failure="orders"))


RECORDS = [Record("orders", *position, 0, None, b"{}", []) for position in ((0, 10), (1, 5), (0, 11), (0, 13), (1, 6))]


def failure_response(*positions: tuple[Any, Any]) -> dict[str, Any]:
    return {"batchItemFailures": [{"itemIdentifier": {"partition": p, "offset": o}} for p, o in positions]}


@pytest.mark.parametrize(
    "response", [None, {}, {"batchItemFailures": []}, {"batchItemFailures": None}, {"statusCode": 200, "body": "ok"}]
)
def test_a_response_without_failures_is_success(response: Any) -> None:
    assert handler.parse_failures(response, RECORDS) == {}


@pytest.mark.parametrize(
    "response",
    [
        "done", True, 0, [], b"",
        {"batchitemfailures": []}, {"BatchItemFailures": []}, {"batchItemFailures": "none"}, {"batchItemFailures": {}},
        {"batchItemFailures": [None]}, {"batchItemFailures": ["orders-0"]}, {"batchItemFailures": [{}]},
        {"batchItemFailures": [{"ItemIdentifier": {"partition": "orders-0", "offset": 10}}]},
        {"batchItemFailures": [{"itemIdentifier": None}]}, {"batchItemFailures": [{"itemIdentifier": ""}]},
        {"batchItemFailures": [{"itemIdentifier": "orders-0-10"}]},
        {"batchItemFailures": [{"itemIdentifier": {"Partition": "orders-0", "Offset": 10}}]},
        {"batchItemFailures": [{"itemIdentifier": {"partition": "orders-0"}}]},
        failure_response(("orders-0", "10")), failure_response(("orders-0", 10.0)), failure_response(("orders-0", True)), failure_response((0, 10)),
        failure_response(("orders-0", 12)), failure_response(("orders-2", 10)), failure_response(("orders-0", 10), ("orders-0", 99)),
    ],
    ids=repr,
)  # fmt: skip
def test_an_invalid_response_fails_the_whole_batch(response: Any) -> None:
    with pytest.raises(handler.MalformedResponseError):
        handler.parse_failures(response, RECORDS)


@given(st.sets(st.integers(0, 4)))
def test_no_record_after_a_failed_one_is_done(failed: set[int]) -> None:
    failures = handler.parse_failures(
        failure_response(*((f"orders-{RECORDS[n].partition}", RECORDS[n].offset) for n in failed)), RECORDS
    )
    assert failed <= failures.keys()
    for partition in (0, 1):
        succeeded = [n not in failures for n, record in enumerate(RECORDS) if record.partition == partition]
        assert succeeded == sorted(succeeded, reverse=True)


CASES = json.loads(Path(__file__).with_name("aws_responses.json").read_text())
NO_JSON = [case for case in CASES if case.get("event") == "{"]
"""The API rejects these before they reach the process of the handler, as on AWS."""


def expected(case: dict[str, Any]) -> dict[str, Any]:
    if "get_event_loop()" in case["code"]:  # it created a loop in the Python of the recording
        return {"error": ("RuntimeError", "There is no current event loop in thread 'MainThread'.")}
    expectation: dict[str, Any] = {name: case[name] for name in ("answer", "log") if name in case}
    if "error" in case:
        expectation["error"] = (case["error"]["errorType"], case["error"]["errorMessage"])
    if "exit" in case:
        reason = f"RequestId: req-1 Error: Runtime exited with error: exit status {case['exit']}"
        expectation["error"] = ("Runtime.ExitError", reason)
    return expectation


@pytest.mark.slow
@pytest.mark.parametrize("case", [case for case in CASES if case not in NO_JSON], ids=lambda case: case["code"][-40:])
async def test_every_handler_responds_as_on_aws(case: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "f.py").write_text(case["code"])
    [function] = user_code.load_functions(f"{tmp_path / 'f.py'}:handler")
    process = Process(name="cases", data_dir=tmp_path, registry=TypeRegistry([]))
    outcome = await invoke.call(function, case.get("event", "{}").encode(), process=process, request_id="req-1")
    await process.resources.close()
    actual: dict[str, Any] = {"answer": outcome.body.decode().replace(function.name, "f")}
    if outcome.error:
        body = json.loads(outcome.body)
        actual = {"error": (body["errorType"], body["errorMessage"])}
    elif "log" in case:
        log = re.sub(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", "TIME", outcome.log.decode())
        actual["log"] = log.partition("$LATEST\n")[2].partition("END RequestId")[0]
    assert actual == expected(case)


@pytest.mark.parametrize("case", NO_JSON)
def test_an_event_that_is_not_json_is_rejected(case: dict[str, Any]) -> None:
    with pytest.raises(bootstrap.ReportedError) as rejected:
        bootstrap.unmarshal(case["event"].encode())
    assert expected(case) == {"error": (rejected.value.kind, str(rejected.value))}
