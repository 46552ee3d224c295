"""Every member of every request in botocore's model of Lambda has an effect, or is rejected."""

from __future__ import annotations

import base64
import copy
import datetime
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from botocore import xform_name
from botocore.exceptions import ClientError
from botocore.model import Shape, StructureShape
from tests.cloud.serverless.lambda_cloud import PREFIX, Cloud, open_cloud, pack
from tests.framework.aws_lambda.invoked_app import echo

from sixfold.bus import TopicSpec
from sixfold.gateway.aws.errors import AwsError
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_functions.aws_lambda import members
from sixfold_functions.serverless.api.hosted_function import ARCHITECTURE
from sixfold_functions.serverless.api.service import OPERATIONS
from sixfold_functions.shared.aws import models, validation

MODEL = models.load_model("lambda")
OTHER_VALUES: dict[str, Any] = {
    "FunctionName": "other",
    "Qualifier": "1",
    "Name": "spare",
    "FunctionVersion": "2",
    "ListFunctions.FunctionVersion": "ALL",
    "Resource": f"{PREFIX}function:other",
    "UUID": "00000000-0000-0000-0000-000000000000",
    "Marker": "~",
    "MaxItems": 1,
    "Role": "arn:aws:iam::000000000000:role/second",
    "Runtime": "python3.9",
    "Handler": "orders.other",
    "Description": "text",
    "Timeout": 9,
    "MemorySize": 256,
    "Variables": {"COLOR": "red"},
    "KMSKeyArn": "arn:aws:kms:local:000000000000:key/1",
    "ZipFile": pack("other"),
    "Architectures": ["arm64" if ARCHITECTURE == "x86_64" else "x86_64"],
    "Publish": True,
    "DryRun": True,
    "Tags": {"other": "tag"},
    "TagKeys": ["other"],
    "RevisionId": "stale",
    "CodeSha256": "stale",
    "AdditionalVersionWeights": {"2": 0.5},
    "ReservedConcurrentExecutions": 7,
    "InvocationType": "Event",
    "LogType": "Tail",
    "ClientContext": base64.b64encode(b'{"custom": {"k": "v"}}').decode(),
    "Payload": b"7",
    "Enabled": False,
    "BatchSize": 7,
    "MaximumBatchingWindowInSeconds": 7,
    "Filters": [{"Pattern": '{"value": {"a": [1]}}'}],
    "MaximumRetryAttempts": 7,
    "MaximumRecordAgeInSeconds": 70,
    "BisectBatchOnFunctionError": True,
    "FunctionResponseTypes": ["ReportBatchItemFailures"],
    "Destination": "kafka://failed",
    "Topics": ["refunds"],
    "Endpoints": {"KAFKA_BOOTSTRAP_SERVERS": ["elsewhere:9092"]},
    "ConsumerGroupId": "mine",
    "StartingPosition": "TRIM_HORIZON",
    "StartingPositionTimestamp": datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC),
    "EventSourceArn": "arn:aws:kafka:eu-north-1:000000000000:cluster/orders/1",
}
"""For each supported member, a value other than that of the plain request."""
CHANGING = re.compile(
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\d{10,13}|signature=\w+|datetime\(.*?\)\)|\d{4}-\d\d-\d\dT[\d:.]+"
)


def iter_members(shape: StructureShape, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Shape]]:
    for name, member in shape.members.items():
        if isinstance(member, StructureShape):
            yield from iter_members(member, (*path, name))
        else:
            yield (*path, name), member


def set_member(request: dict[str, Any], path: tuple[str, ...], value: Any) -> dict[str, Any]:
    parent = request = copy.deepcopy(request)
    for name in path[:-1]:
        parent = parent.setdefault(name, {})
    parent[path[-1]] = value
    return request


def is_rejected(operation: str, path: tuple[str, ...], value: Any) -> bool:
    """Whether the member is rejected by its name, if its value meets the model's constraints."""
    with mock.patch.object(validation, "check"):
        try:
            members.validate(MODEL.operation_model(operation), set_member({}, path, value))
        except AwsError as error:
            return error.message.startswith(f"{'.'.join(path)}: not supported")
    return False


async def create_resources(cloud: Cloud) -> dict[str, dict[str, Any]]:
    """Returns a plain request for each operation."""
    call = cloud.call
    orders = {"FunctionName": "orders"}
    source = {"StartingPosition": "LATEST"}
    await cloud.system.bus.create_topics(
        [TopicSpec(name=name, partitions=1) for name in ("orders", "returns", "refunds")]
    )
    await cloud.create_role("second")
    await cloud.create("other")
    await cloud.create(Publish=True, Tags={"team": "shop"})
    await call("update_function_code", **orders, ZipFile=pack("two"), Publish=True)
    await call("update_function_code", **orders, ZipFile=pack("three"), Publish=True)
    await call("update_function_code", **orders, ZipFile=pack("four"))
    await call("put_function_concurrency", **orders, ReservedConcurrentExecutions=1)
    for name in ("live", "next"):
        await call("create_alias", **orders, Name=name, FunctionVersion="3")
    for name in ("echo", "orders"):
        mapping = await call(
            "create_event_source_mapping", FunctionName=name, Topics=["orders"], Enabled=False, **source
        )
    resource = {"Resource": f"{PREFIX}function:orders"}
    requests: dict[str, dict[str, Any]] = dict.fromkeys(OPERATIONS, orders)
    return requests | {
        **{f"{verb}Alias": {**orders, "Name": "live"} for verb in ("Get", "Update", "Delete")},
        **{f"{verb}EventSourceMapping": {"UUID": mapping["UUID"]} for verb in ("Get", "Delete")},
        "ListFunctions": {},
        "ListEventSourceMappings": {},
        "CreateFunction": cloud.build_request("new"),
        "UpdateFunctionCode": {**orders, "ZipFile": pack("new")},
        "CreateAlias": {**orders, "Name": "new", "FunctionVersion": "1"},
        "PutFunctionConcurrency": {**orders, "ReservedConcurrentExecutions": 2},
        "TagResource": {**resource, "Tags": {"new": "tag"}},
        "UntagResource": {**resource, "TagKeys": ["team"]},
        "ListTags": resource,
        "Invoke": {"FunctionName": "echo"},
        "CreateEventSourceMapping": {**orders, "Topics": ["returns"], **source},
        "UpdateEventSourceMapping": {"UUID": mapping["UUID"], "Enabled": True},
    }


@pytest.mark.slow
async def test_no_member_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A supported member changes what a call would store, or else its response. Nothing is really stored."""
    stored: list[Event] = []
    publish = Publisher.publish

    async def withhold(publisher: Publisher, *events: Event, **options: Any) -> Any:
        if not events[0].__event__.topic.startswith(("lambda.", "serverless.")):
            return await publish(publisher, *events, **options)
        stored.extend(events)
        return None

    async def observe(operation: str, request: dict[str, Any]) -> str:
        stored.clear()
        try:
            response = await cloud.call(xform_name(operation), **request)
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] < 500, error  # noqa: PT017
            assert error.response["Error"]["Code"] != "ValidationException", error  # noqa: PT017
            return "rejected"
        del response["ResponseMetadata"]
        return CHANGING.sub("", repr(stored or response))

    async with open_cloud(tmp_path, [echo]) as cloud:
        requests = await create_resources(cloud)
        monkeypatch.setattr(Publisher, "publish", withhold)
        ignored = []
        for operation, request in requests.items():
            plain = await observe(operation, request)
            assert await observe(operation, request) == plain != "rejected", operation
            for path, _ in iter_members(MODEL.operation_model(operation).input_shape):
                if not is_rejected(operation, path, "not the default"):
                    value = OTHER_VALUES.get(f"{operation}.{path[-1]}", OTHER_VALUES[path[-1]])
                    if await observe(operation, set_member(request, path, value)) == plain:
                        ignored.append((operation, *path))
        assert not ignored


def test_an_unsupported_member_may_only_state_the_default() -> None:
    accepted = set()
    for operation in OPERATIONS:
        for path, shape in iter_members(MODEL.operation_model(operation).input_shape):
            if is_rejected(operation, path, "not the default"):
                values = {"boolean": [True], "string": shape.metadata.get("enum", [])}.get(shape.type_name, [])
                if shape.type_name == "integer":
                    values = [bound for name in ("min", "max") if (bound := shape.metadata.get(name))]
                accepted |= {(path[-1], value) for value in values if not is_rejected(operation, path, value)}
    assert accepted == {
        ("PackageType", "Zip"),
        ("Mode", "PassThrough"),
        ("Size", 512),
        ("ApplyOn", "None"),
        ("LogFormat", "Text"),
        ("ParallelizationFactor", 1),
        ("ConsumptionMode", "Stream"),
    }
