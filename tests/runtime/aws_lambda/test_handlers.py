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
from tests.support.told import FILE, told
from tests.support.waiting import eventually

from sixfold import Batch, Retry
from sixfold.aws_lambda import LambdaFunction, bootstrap, handler, invoke, lambda_function
from sixfold.bus import NewRecord, Record, TopicSpec
from sixfold.cli import base
from sixfold.errors import DeclarationError
from sixfold.function import FunctionDefinitionError
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold.worker.dead_letters import DeadLetter
from sixfold_events.type_registry import TypeRegistry

ONE = [TopicSpec(name="orders", partitions=1)]
QUICK = Retry(attempts_max=3, backoff_s=0.1, jitter=0)
BATCH = Batch(size=4, window_s=1)


async def parked(made: LambdaFunction, *records: NewRecord) -> list[DeadLetter]:
    """Dead letters of a function that has handled `records`."""
    async with Harness(made, topics=ONE) as harness:
        await harness.publish_records(*records)
        await harness.until_idle(60)
        return await harness.dead_letters(made)


def order(n: int, out: Path | str = "") -> NewRecord:
    return NewRecord("orders", json.dumps({"n": n, "out": str(out)}).encode(), f"k{n}".encode())


@pytest.fixture(autouse=True)
def telling(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FILE, str(tmp_path / "told"))


async def test_a_handler_gets_the_kafka_event_and_the_context_of_lambda() -> None:
    await parked(
        lambda_function(lambda_handlers.given, topics="orders", name="orders", batch=BATCH, timeout_s=3, memory_mb=256),
        NewRecord("orders", b"\xff\x00", b"k", [("h", "Zoë".encode()), ("h", b"")], timestamp_ms=7),
        NewRecord("orders", None, b"gone", timestamp_ms=8),
        NewRecord("orders", b"", timestamp_ms=9),
    )
    [found] = told()
    common = {"topic": "orders", "partition": 0, "timestampType": "CREATE_TIME"}
    assert found["event"] == {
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
    assert 2000 < found["left_ms"] <= 3000
    context = found["context"]
    assert context["invoked_function_arn"].endswith(":function:orders")
    assert context["memory_limit_in_mb"] == "256"
    assert len(context["aws_request_id"]) == 36
    assert context["log_group_name"] == "/aws/lambda/orders"
    assert "[$LATEST]" in context["log_stream_name"]
    assert found["pid"] != os.getpid()
    environment = found["environment"]
    assert environment["AWS_LAMBDA_FUNCTION_MEMORY_SIZE"] == "256"
    assert environment["AWS_LAMBDA_LOG_STREAM_NAME"] == context["log_stream_name"]
    assert environment["_HANDLER"].endswith("lambda_handlers.given")


async def test_a_call_that_ends_or_blocks_its_process_is_one_failed_attempt() -> None:
    retry = Retry(attempts_max=2, backoff_s=0.01)
    made = lambda_function(lambda_handlers.ending, topics="orders", batch=Batch(size=1), retry=retry, timeout_s=1)
    values = ["good", "exit", "unprintable", "stop", "crash", "hang", "well"]
    letters = await parked(made, *(NewRecord("orders", value.encode()) for value in values))
    assert [(each.value, each.attempts) for each in letters] == [(value.encode(), 2) for value in values[1:-1]]
    reasons = ("exit code 3", "exit code 1", "StopIteration", "signal 11", "timeout_s=1")
    for letter, reason in zip(letters, reasons, strict=True):
        assert reason in (letter.error_message or letter.error_type)
    calls = Counter(each["value"] for each in told())
    assert calls == {"good": 1, "exit": 2, "unprintable": 2, "stop": 2, "crash": 2, "hang": 2, "well": 1}
    ended = [each["pid"] for each in told() if each["value"] not in ("good", "stop", "well")]
    assert len(set(ended)) == len(ended)


async def test_batches_run_in_parallel_processes() -> None:
    made = lambda_function(lambda_handlers.together, topics="orders", batch=Batch(size=1), concurrency=2)
    async with Harness(made, topics=[TopicSpec(name="orders", partitions=2)]) as harness:
        await harness.publish_records(*(NewRecord("orders", b"", partition=number) for number in range(2)))
        await harness.until_idle(30)
    assert len(told()) == len(set(told())) == 2


PARENT = """
import asyncio, pathlib
from sixfold.aws_lambda import invoke, lambda_function
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry
from tests.support.lambda_handlers import endless

process = Process(name="parent", data_dir=pathlib.Path("."), registry=TypeRegistry([]))
asyncio.run(invoke.call(lambda_function(endless), b"{}", process=process, request_id="r"))
"""


async def test_the_process_of_a_handler_ends_with_its_parent() -> None:
    parent = await asyncio.create_subprocess_exec(sys.executable, "-c", PARENT)
    [pid] = await eventually(told, "the handler is called")
    parent.kill()
    await parent.wait()
    await eventually(lambda: not leftovers.lives(pid), "the handler's process has ended", 10)


async def test_a_handler_must_be_importable() -> None:
    def hidden(event: Any, context: Any) -> None: ...

    with pytest.raises(DeclarationError, match="at the top level of a module"):
        await parked(lambda_function(hidden, topics="orders"), order(1))


@pytest.mark.parametrize("bisect", [True, False])
async def test_bisect_isolates_the_failed_record(tmp_path: Path, bisect: bool) -> None:
    batch = Batch(size=8, window_s=1, bisect=bisect)
    made = lambda_function(lambda_app.handler, topics=["orders"], batch=batch, retry=QUICK)
    letters = await parked(made, *(order(-n if n == 3 else n, tmp_path / "out") for n in range(8)))
    behind = [] if bisect else [(n, "BehindFailureError") for n in range(4, 8)]
    found = [(each.offset, each.error_type.rpartition(".")[2]) for each in letters]
    assert found == [(3, "ReportedFailureError"), *behind]
    assert {json.loads(line)["n"] for line in (tmp_path / "out").read_text().splitlines()} == {0, 1, 2, -3, 4, 5, 6, 7}


async def test_the_batch_processor_of_powertools_works(tmp_path: Path) -> None:
    made = lambda_function(lambda_app.powertools, topics=["orders"], batch=BATCH, retry=QUICK)
    good = [order(n, tmp_path / "out") for n in range(3)]
    with_header = NewRecord(topic="orders", value=good[0].value, key=b"k", headers=[("kind", b"retail")])
    [letter] = await parked(made, with_header, good[1], good[2], order(-1, tmp_path / "out"))
    assert letter.offset == 3
    assert (tmp_path / "out").read_text().split("\n") == ["0 retail", "1 ", "2 ", ""]


async def test_an_invalid_answer_is_logged_and_retried(capsys: pytest.CaptureFixture[str]) -> None:
    made = lambda_function(lambda_handlers.misspelled, topics="orders", name="typo", batch=BATCH, retry=QUICK)
    letters = await parked(made, order(1), order(2))
    assert told() == [2, 2, 2]
    assert [each.offset for each in letters] == [0, 1]
    assert "found 'batchItemfailures'; names are case-sensitive" in letters[0].error_message
    assert "lambda.malformed_answer" in capsys.readouterr().out


async def test_without_report_failures_only_an_exception_is_a_failure() -> None:
    made = lambda_function(lambda_handlers.once, topics="orders", batch=BATCH, retry=QUICK, report_failures=False)
    assert await parked(made, order(1), order(2)) == []
    assert told() == [2, 2]


async def test_a_filter_reads_the_value_as_json_or_text() -> None:
    wanted: list[dict[str, Any]] = [{"value": {"n": [{"numeric": [">", 5]}]}}, {"value": [{"prefix": "plain"}]}]
    made = lambda_function(lambda_handlers.values, topics="orders", name="some", batch=BATCH, filter=wanted)
    others = [NewRecord("orders", value) for value in (b"plain text", b"\xff", None)]
    assert await parked(made, order(1), order(9), *others) == []
    assert told() == [json.dumps({"n": 9, "out": ""}), "plain text"]


def test_a_declared_handler_can_still_be_called() -> None:
    made = lambda_function(lambda_app.handler, topics=["orders", "returns"])
    assert isinstance(made, LambdaFunction)
    assert (made.name, made.topics, made.on) == ("lambda-app.handler", ("orders", "returns"), ())
    assert made({"records": {}}, None) == {"batchItemFailures": []}
    for wrong in (42, lambda event: None):
        with pytest.raises(FunctionDefinitionError, match=r"handler\(event, context\)"):
            lambda_function(wrong, topics="orders")  # type: ignore[arg-type]
    with pytest.raises(FunctionDefinitionError, match="failed records would loop"):
        lambda_function(lambda_app.handler, topics="orders", on_failure="orders")


RECORDS = [Record("orders", *place, 0, None, b"{}", []) for place in ((0, 10), (1, 5), (0, 11), (0, 13), (1, 6))]


def named(*places: tuple[Any, Any]) -> dict[str, Any]:
    return {"batchItemFailures": [{"itemIdentifier": {"partition": p, "offset": o}} for p, o in places]}


@pytest.mark.parametrize(
    "answer", [None, {}, {"batchItemFailures": []}, {"batchItemFailures": None}, {"statusCode": 200, "body": "ok"}]
)
def test_an_answer_without_failures_is_success(answer: Any) -> None:
    assert handler.failures(answer, RECORDS) == {}


@pytest.mark.parametrize(
    "answer",
    [
        "done", True, 0, [], b"",
        {"batchitemfailures": []}, {"BatchItemFailures": []}, {"batchItemFailures": "none"}, {"batchItemFailures": {}},
        {"batchItemFailures": [None]}, {"batchItemFailures": ["orders-0"]}, {"batchItemFailures": [{}]},
        {"batchItemFailures": [{"ItemIdentifier": {"partition": "orders-0", "offset": 10}}]},
        {"batchItemFailures": [{"itemIdentifier": None}]}, {"batchItemFailures": [{"itemIdentifier": ""}]},
        {"batchItemFailures": [{"itemIdentifier": "orders-0-10"}]},
        {"batchItemFailures": [{"itemIdentifier": {"Partition": "orders-0", "Offset": 10}}]},
        {"batchItemFailures": [{"itemIdentifier": {"partition": "orders-0"}}]},
        named(("orders-0", "10")), named(("orders-0", 10.0)), named(("orders-0", True)), named((0, 10)),
        named(("orders-0", 12)), named(("orders-2", 10)), named(("orders-0", 10), ("orders-0", 99)),
    ],
    ids=repr,
)  # fmt: skip
def test_an_invalid_answer_fails_the_whole_batch(answer: Any) -> None:
    with pytest.raises(handler.MalformedAnswerError):
        handler.failures(answer, RECORDS)


@given(st.sets(st.integers(0, 4)))
def test_no_record_after_a_failed_one_is_done(failed: set[int]) -> None:
    found = handler.failures(named(*((f"orders-{RECORDS[n].partition}", RECORDS[n].offset) for n in failed)), RECORDS)
    assert failed <= found.keys()
    for partition in (0, 1):
        done = [n not in found for n, each in enumerate(RECORDS) if each.partition == partition]
        assert done == sorted(done, reverse=True)


CASES = json.loads(Path(__file__).with_name("aws_answers.json").read_text())
NO_JSON = [case for case in CASES if case.get("event") == "{"]
"""The API rejects these before they reach the process of the handler, as on AWS."""


def expected(case: dict[str, Any]) -> dict[str, Any]:
    if sys.version_info >= (3, 14) and "get_event_loop()" in case["code"]:  # it no longer creates a loop
        return {"error": ("RuntimeError", "There is no current event loop in thread 'MainThread'.")}
    found: dict[str, Any] = {name: case[name] for name in ("answer", "log") if name in case}
    if "error" in case:
        found["error"] = (case["error"]["errorType"], case["error"]["errorMessage"])
    if "exit" in case:
        why = f"RequestId: req-1 Error: Runtime exited with error: exit status {case['exit']}"
        found["error"] = ("Runtime.ExitError", why)
    return found


@pytest.mark.parametrize("case", [case for case in CASES if case not in NO_JSON], ids=lambda case: case["code"][-40:])
async def test_every_handler_answers_as_on_aws(case: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "f.py").write_text(case["code"])
    [function] = base.functions_in(f"{tmp_path / 'f.py'}:handler")
    process = Process(name="cases", data_dir=tmp_path, registry=TypeRegistry([]))
    outcome = await invoke.call(function, case.get("event", "{}").encode(), process=process, request_id="req-1")
    await process.resources.close()
    found: dict[str, Any] = {"answer": outcome.body.decode().replace(function.name, "f")}
    if outcome.error:
        body = json.loads(outcome.body)
        found = {"error": (body["errorType"], body["errorMessage"])}
    elif "log" in case:
        log = re.sub(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", "TIME", outcome.log.decode())
        found["log"] = log.partition("$LATEST\n")[2].partition("END RequestId")[0]
    assert found == expected(case)


@pytest.mark.parametrize("case", NO_JSON)
def test_an_event_that_is_not_json_is_rejected(case: dict[str, Any]) -> None:
    with pytest.raises(bootstrap.ReportedError) as refused:
        bootstrap.unmarshal(case["event"].encode())
    assert expected(case) == {"error": (refused.value.kind, str(refused.value))}
