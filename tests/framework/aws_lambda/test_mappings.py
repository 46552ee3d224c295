"""Event source mappings, created with boto3."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import json
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest
import structlog
from tests.framework.aws_lambda.conftest import LambdaGateway
from tests.framework.aws_lambda.invoked_app import echo, worked
from tests.support import lambda_handlers
from tests.support.handler_messages import read_messages
from tests.support.waiting import eventually

from sixfold.aws_lambda import lambda_function
from sixfold.bus import NewRecord, TopicSpec
from sixfold.bus.base import EARLIEST, Start, TopicPartition
from sixfold.errors import DeclarationError
from sixfold.gateway.aws.errors import AwsError
from sixfold.testing import Harness
from sixfold.worker import lifecycle
from sixfold.worker.control.settings import DEFAULT
from sixfold.worker.failures import dead_letters
from sixfold_functions.aws_lambda import event_source_mappings, members
from sixfold_functions.aws_lambda.event_source_mappings import EventSourceMappingRunner, build_function
from sixfold_functions.shared.aws import models, parser

NOW_MS = 1_415_811_600_000
BODY: dict[str, Any] = {"Topics": ["orders"], "StartingPosition": "TRIM_HORIZON"}
FAILED = {"OnFailure": {"Destination": "kafka://failed"}}
FILTERED = {"Filters": [{"Pattern": '{"value": {"a": [1]}}'}]}
CREATE = "create_event_source_mapping"
MSK = "arn:aws:kafka:local:000000000000:cluster/sixfold/1"


def create_mapping(**fields: Any) -> Any:
    operation = models.load_model("lambda").operation_model("CreateEventSourceMapping")
    parameters = parser.parse_json(
        operation.input_shape, json.dumps({"FunctionName": "echo", **BODY, **fields}).encode()
    )
    members.validate(operation, parameters)
    servers = "a:9092,b:9092"
    return event_source_mappings.create_mapping(
        parameters, uuid="u-1", function="echo", topics=["orders"], servers=servers, now_ms=NOW_MS
    )


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"Topics": ["orders", "more"]}, "'topics'"),
        ({"Topics": ["nothing"]}, "topic 'nothing' does not exist"),
        ({"EventSourceArn": "arn:aws:sqs:eu-north-1:123456789012:x"}, "expected a cluster of MSK"),
        ({"EventSourceArn": MSK, "SelfManagedKafkaEventSourceConfig": {"ConsumerGroupId": "x"}}, "not allowed with "),
        ({"AmazonManagedKafkaEventSourceConfig": {"ConsumerGroupId": "x"}}, "not allowed without"),
        ({"SelfManagedEventSource": {"Endpoints": {"KAFKA_BOOTSTRAP_SERVERS": ["c:9092"]}}}, "a:9092,b:9092"),
        ({"SelfManagedKafkaEventSourceConfig": {"ConsumerGroupId": "x" * 201}}, "consumerGroupId"),
        ({"StartingPosition": "AT_TIMESTAMP"}, "StartingPositionTimestamp"),
        ({"StartingPositionTimestamp": 1}, "not allowed otherwise"),
        ({"StartingPosition": "AT_TIMESTAMP", "StartingPositionTimestamp": NOW_MS / 1000 + 1}, "between 1970 and now"),
        ({"BatchSize": 10_001}, "less than or equal to 10000"),
        ({"MaximumRecordAgeInSeconds": 59}, "-1 or 60 to 604800"),
        ({"FilterCriteria": {"Filters": [{"Pattern": "{"}]}}, "FilterCriteria"),
        ({"FilterCriteria": {"Filters": [{"Pattern": '{"data": {"a": [1]}}'}]}}, "not a field of a record"),
        ({"FilterCriteria": {"Filters": [{"Pattern": '{"value": {"a": [1]}}'}] * 11}}, "at most 10"),
        ({"FilterCriteria": {"Filters": [{"Pattern": "x" * 4097}]}}, "4096"),
        ({"DestinationConfig": {"OnFailure": {"Destination": "arn:aws:sqs:eu-north-1:123456789012:x"}}}, "expected a topic"),
        ({"DestinationConfig": {"OnFailure": {"Destination": "kafka://orders"}}}, "failed records would loop"),
        ({"DestinationConfig": {"OnSuccess": {"Destination": "kafka://done"}}}, "only OnFailure"),
        ({"ParallelizationFactor": 2}, "not supported"),
    ],
)  # fmt: skip
def test_an_invalid_mapping_is_rejected_as_by_aws(fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(AwsError) as caught:
        create_mapping(**fields)
    violates_model = "failed to satisfy constraint" in caught.value.message
    assert caught.value.code == ("ValidationException" if violates_model else "InvalidParameterValueException")
    assert reason in str(caught.value)


def test_a_mapping_has_the_defaults_and_settings_of_aws() -> None:
    default_function = build_function(create_mapping(), echo)
    assert (default_function.name, default_function.topics, default_function.start) == ("u-1", ("orders",), EARLIEST)
    assert default_function.batch is not None
    assert (default_function.batch.size, default_function.batch.window_s, default_function.batch.bisect) == (
        100,
        0.5,
        False,
    )
    assert default_function.retry.attempts_max > 2**30
    assert default_function.retry.age_max_s is None
    assert default_function.dead_letter_topic == "lambda.u-1.dlq"
    assert build_function(create_mapping(DestinationConfig=FAILED), echo).retry.attempts_max == 10
    assert build_function(create_mapping(StartingPosition="LATEST"), echo).start == Start("timestamp", NOW_MS)
    without_window = build_function(create_mapping(BatchSize=11, MaximumBatchingWindowInSeconds=0), echo)
    assert without_window.batch is not None
    assert without_window.batch.window_s == 0
    full = build_function(
        create_mapping(
            StartingPosition="AT_TIMESTAMP", StartingPositionTimestamp=1.5, BatchSize=7, MaximumBatchingWindowInSeconds=9,
            MaximumRetryAttempts=2, MaximumRecordAgeInSeconds=60, BisectBatchOnFunctionError=True,
            DestinationConfig=FAILED, SelfManagedKafkaEventSourceConfig={"ConsumerGroupId": "mine"},
            SelfManagedEventSource={"Endpoints": {"KAFKA_BOOTSTRAP_SERVERS": ["b:9092"]}},
            FilterCriteria=FILTERED,
        ),
        echo,
    )  # fmt: skip
    assert full.batch is not None
    assert (full.batch.size, full.batch.window_s, full.batch.bisect) == (7, 9.0, True)
    assert (full.retry.attempts_max, full.retry.age_max_s, full.dead_letter_topic) == (3, 60, "failed")
    assert (full.name, full.start, full.filter) == ("mine", Start("timestamp", 1500), ({"value": {"a": [1]}},))


def test_an_update_changes_only_the_given_settings() -> None:
    report = [event_source_mappings.REPORT]
    before = create_mapping(
        BatchSize=5, DestinationConfig=FAILED, FilterCriteria=FILTERED, FunctionResponseTypes=report
    )
    after = event_source_mappings.update_mapping(before, {"MaximumRetryAttempts": 1}, now_ms=NOW_MS)
    assert (after.batch_size, after.on_failure, after.retry_attempts) == (5, "failed", 1)
    cleared = {"DestinationConfig": {"OnFailure": {}}, "FilterCriteria": {}, "FunctionResponseTypes": []}
    after = event_source_mappings.update_mapping(after, cleared, now_ms=NOW_MS)
    assert (after.on_failure, after.filters, after.report_failures) == ("", [], False)


async def test_boto3_creates_lists_changes_and_deletes_mappings(served: LambdaGateway) -> None:
    await served.bus.create_topics([TopicSpec(name=name, partitions=1) for name in ("orders", "returns")])
    first = await served.call(CREATE, FunctionName="echo", **BODY)
    assert (first["State"], first["ResponseMetadata"]["HTTPStatusCode"]) == ("Creating", 202)
    group = {"ConsumerGroupId": "mine"}
    start_time = datetime.datetime(2014, 11, 13, 17, tzinfo=datetime.UTC)
    second = await served.call(
        CREATE, FunctionName=first["FunctionArn"], Topics=["returns"], Enabled=False,
        StartingPosition="AT_TIMESTAMP", StartingPositionTimestamp=start_time, SelfManagedKafkaEventSourceConfig=group,
        SelfManagedEventSource={"Endpoints": {"KAFKA_BOOTSTRAP_SERVERS": ["embedded:0"]}},
        DestinationConfig=FAILED,
    )  # fmt: skip
    mapping = await served.call("get_event_source_mapping", UUID=second["UUID"])
    assert (mapping["State"], mapping["Topics"], mapping["StartingPositionTimestamp"]) == (
        "Disabled",
        ["returns"],
        start_time,
    )
    assert mapping["SelfManagedKafkaEventSourceConfig"] == group
    assert mapping["DestinationConfig"] == FAILED
    assert isinstance(mapping["LastModified"], datetime.datetime)
    for clash in (
        {"Topics": ["orders"]},
        {"Topics": ["kms.keys"], "SelfManagedKafkaEventSourceConfig": group},
        {"Topics": ["kms.keys"], "SelfManagedKafkaEventSourceConfig": {"ConsumerGroupId": "pipeline.source"}},
    ):
        await served.get_rejection("ResourceConflictException", CREATE, FunctionName="echo", **{**BODY, **clash})
    await served.get_rejection("ResourceNotFoundException", CREATE, FunctionName="no", **BODY)
    message = await served.get_rejection("InvalidParameterValueException", CREATE, FunctionName="greet", **BODY)
    assert "expected a Lambda handler" in message
    page = await served.call("list_event_source_mappings", MaxItems=1)
    rest = await served.call("list_event_source_mappings", FunctionName="echo", Marker=page["NextMarker"])
    uuids = {listed["UUID"] for listed in (*page["EventSourceMappings"], *rest["EventSourceMappings"])}
    assert uuids == {first["UUID"], second["UUID"]}
    assert "NextMarker" not in rest
    changed = await served.call("update_event_source_mapping", UUID=second["UUID"], Enabled=True, BatchSize=7)
    assert (changed["State"], changed["BatchSize"]) == ("Updating", 7)
    assert (await served.call("get_event_source_mapping", UUID=second["UUID"]))["State"] == "Enabled"
    assert (await served.call("delete_event_source_mapping", UUID=second["UUID"]))["State"] == "Deleting"
    for operation in ("get_event_source_mapping", "update_event_source_mapping", "delete_event_source_mapping"):
        await served.get_rejection("ResourceNotFoundException", operation, UUID=second["UUID"])


@contextlib.asynccontextmanager
async def run_mappings(served: LambdaGateway) -> AsyncIterator[None]:
    stopping = asyncio.Event()
    work = asyncio.create_task(EventSourceMappingRunner(served.process, {"worked": worked}).run(stopping))
    try:
        yield
    finally:
        stopping.set()
        await work


def order(n: int) -> NewRecord:
    return NewRecord("orders", json.dumps({"n": n}).encode())


async def test_a_mapping_with_the_arn_of_a_cluster_delivers_the_event_of_msk(served: LambdaGateway) -> None:
    await served.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    source: dict[str, Any] = {"EventSourceArn": MSK, "AmazonManagedKafkaEventSourceConfig": {"ConsumerGroupId": "mine"}}
    await served.call(CREATE, FunctionName="echo", **BODY)
    await served.call(CREATE, FunctionName="worked", **BODY, **source)
    [listed] = (await served.call("list_event_source_mappings", EventSourceArn=MSK))["EventSourceMappings"]
    assert source.items() <= listed.items()
    assert "SelfManagedEventSource" not in listed

    function = build_function(create_mapping(**source), lambda_function(lambda_handlers.report_arguments))
    async with Harness(function, topics=[TopicSpec(name="orders", partitions=1)]) as harness:
        await harness.publish_records(order(1))
        await harness.until_idle()
    [call] = read_messages()
    assert (call["event"]["eventSource"], call["event"]["eventSourceArn"]) == ("aws:kafka", MSK)


async def test_a_mapping_runs_and_follows_its_changes(served: LambdaGateway) -> None:
    await served.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    await served.bus.publish([order(n) for n in range(4)])

    def numbers() -> list[int]:
        return [call["n"] for call in read_messages()]

    async with run_mappings(served):
        mapping = await served.call(
            CREATE, FunctionName="worked", **BODY, BatchSize=2, MaximumRetryAttempts=0,
            FilterCriteria={"Filters": [{"Pattern": '{"value": {"n": [{"numeric": [">", 1]}]}}'}]},
            FunctionResponseTypes=["ReportBatchItemFailures"],
            DestinationConfig=FAILED,
        )  # fmt: skip
        await eventually(lambda: numbers() == [2, 3], "both records that the filter lets through were handled")
        assert {call["name"] for call in read_messages()} == {"worked"}
        group = mapping["SelfManagedKafkaEventSourceConfig"]["ConsumerGroupId"]
        counters = (await served.process.resources.get(lifecycle.RunningFunctions)).counters
        await eventually(
            lambda: any(counter.function == group and counter.attempts for counter in counters), "it is reported"
        )
        await served.call("update_event_source_mapping", UUID=mapping["UUID"], Enabled=False)
        await served.bus.publish([order(-9), order(4)])
        changed = {"Enabled": True, "FilterCriteria": {}, "BatchSize": 1}
        await served.call("update_event_source_mapping", UUID=mapping["UUID"], **changed)
        await eventually(lambda: numbers() == [2, 3, -9, 4], "it went on where it was, without its filter")
        [letter] = await eventually(lambda: served.records("failed"), "what the handler named went to the destination")
        assert (dead_letters.parse_dead_letter(letter).offset, dead_letters.parse_dead_letter(letter).attempts) == (
            4,
            1,
        )
        await served.call("delete_event_source_mapping", UUID=mapping["UUID"])
        again = await served.call(CREATE, FunctionName="worked", **{**BODY, "StartingPosition": "LATEST"})
        assert again["UUID"] != mapping["UUID"]
    async with run_mappings(served):  # another process finds what is, and not what was deleted

        async def joined() -> bool:
            await served.bus.publish([order(7)])
            return 7 in numbers()

        await eventually(joined, "the mapping that is left runs after a restart")
    assert numbers()[:4] == [2, 3, -9, 4]
    assert set(numbers()[4:]) == {7}


@pytest.mark.slow
@pytest.mark.integrity
async def test_latest_is_the_end_at_the_creation_unless_the_group_has_an_offset(served: LambdaGateway) -> None:
    await served.bus.create_topics([TopicSpec(name="orders", partitions=2)])

    async def publish(*numbers: int) -> None:
        await served.bus.publish(
            [NewRecord("orders", order(n).value, partition=n % 2, timestamp_ms=1) for n in numbers]
        )

    await publish(0, 1, 2, 3)
    await served.bus.reset_offsets("mine", {TopicPartition("orders", 1): 1})
    source = BODY | {"StartingPosition": "LATEST", "SelfManagedKafkaEventSourceConfig": {"ConsumerGroupId": "mine"}}
    await served.call(CREATE, FunctionName="worked", **source)
    await publish(4, 5)
    async with run_mappings(served):
        await eventually(lambda: {4, 5} <= {call["n"] for call in read_messages()}, "the later records are handled")
    assert sorted(call["n"] for call in read_messages()) == [3, 4, 5]


@pytest.mark.parametrize("has_offsets", [True, False])
async def test_a_latest_mapping_warns_if_its_offsets_are_lost(served: LambdaGateway, has_offsets: bool) -> None:
    await served.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    mapping = await served.call(CREATE, FunctionName="worked", **BODY | {"StartingPosition": "LATEST"})
    if not has_offsets:
        await served.bus.delete_topic("orders")  # the embedded log expires no offsets, but this deletes them
        await served.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    with structlog.testing.capture_logs() as logs:
        async with run_mappings(served):
            await eventually(lambda: served.bus.list_members(mapping["UUID"]), "the mapping has started")
    assert ("lambda.mapping.offsets_lost" in [log.get("action") for log in logs]) != has_offsets


async def test_a_change_waits_for_the_batch_of_its_mapping_and_delays_no_other(served: LambdaGateway) -> None:
    gate = asyncio.Event()
    calls = list[str]()

    async def call(records: Any, ctx: Any) -> None:
        calls.append(records[0].topic)
        if records[0].topic == "orders":
            await gate.wait()

    await served.bus.create_topics([TopicSpec(name=name, partitions=1) for name in ("orders", "returns")])
    await served.bus.publish([order(1), NewRecord("returns", b"{}")])
    target = dataclasses.replace(worked, handler=call, prepare=None)
    stopping = asyncio.Event()
    impatient = dataclasses.replace(DEFAULT, drain_s=0.001)
    mappings = EventSourceMappingRunner(served.process, {"worked": target}, settings=impatient)
    work = asyncio.create_task(mappings.run(stopping))
    first = await served.call(CREATE, FunctionName="worked", **BODY)
    await eventually(lambda: calls, "the batch runs")
    await served.call("update_event_source_mapping", UUID=first["UUID"], BatchSize=50)
    await served.call(CREATE, FunctionName="worked", **BODY | {"Topics": ["returns"]})
    await eventually(lambda: "returns" in calls, "the other mapping runs")
    gate.set()

    async def is_committed() -> bool:
        return any((await served.bus.committed(first["UUID"])).values())

    await eventually(is_committed, "the batch is committed")
    stopping.set()
    await work
    assert calls == ["orders", "returns"]


async def test_a_mapping_keeps_no_journal_that_would_blame_records_for_a_crash(served: LambdaGateway) -> None:
    await served.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    await served.bus.publish([order(1)])
    await served.call(CREATE, FunctionName="worked", **BODY)
    served.process.replace = lambda _reason: None  # as under a supervisor
    async with run_mappings(served):
        await eventually(read_messages, "it handles the record")
        assert not list(served.process.data_dir.rglob("*.journal"))


@pytest.mark.slow
async def test_a_mapping_that_cannot_start_reports_the_reason_and_is_retried(
    served: LambdaGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    await served.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    await served.bus.publish([order(1)])
    monkeypatch.setattr(event_source_mappings, "RETRY_DELAY_S", 0.05)
    await served.call(CREATE, FunctionName="worked", **BODY)
    counters = (await served.process.resources.get(lifecycle.RunningFunctions)).counters
    async with run_mappings(served):
        with monkeypatch.context() as patch:
            patch.setattr(lifecycle.FunctionRunner, "run", mock.AsyncMock(side_effect=OSError("no space")))
            await eventually(lambda: counters and "OSError: no space" in counters[0].halted, "its state has the error")
        await eventually(read_messages, "it handles the record")
        assert not counters[0].halted


async def test_a_halted_mapping_stays_in_the_reports(served: LambdaGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    await served.bus.create_topics([TopicSpec(name="orders", partitions=1)])
    monkeypatch.setattr(lifecycle, "Worker", worker := mock.Mock(side_effect=DeclarationError("no module")))
    await served.call(CREATE, FunctionName="worked", **BODY)
    async with run_mappings(served):
        await eventually(lambda: worker.called, "it halts")
        counters = (await served.process.resources.get(lifecycle.RunningFunctions)).counters
        assert [counter.halted for counter in counters] == ["no module"]
