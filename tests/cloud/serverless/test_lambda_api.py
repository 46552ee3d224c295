"""Lambda's management API, called with boto3. The messages that are compared exactly are AWS's."""

from __future__ import annotations

import base64
import dataclasses
import hashlib
import io
import json
import os
import zipfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.serverless.lambda_cloud import PREFIX, Cloud, open_cloud, pack
from tests.framework.aws_lambda.invoked_app import echo

from sixfold.bus import TopicSpec
from sixfold.bus.base import Record
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.serverless.api import downloads, functions
from sixfold_functions.serverless.catalog import STORE, VERSIONS

pytestmark = pytest.mark.slow

INVALID = "InvalidParameterValueException"
MISSING = "ResourceNotFoundException"
CONFLICT = "ResourceConflictException"
DENIED = "AccessDeniedException"
ARN = f"{PREFIX}function:orders"
ORDERS = {"FunctionName": "orders"}
SOURCE: dict[str, Any] = {"Topics": ["orders"], "StartingPosition": "LATEST"}


@pytest.fixture
async def cloud(tmp_path: Path) -> AsyncIterator[Cloud]:
    async with open_cloud(tmp_path, [echo]) as cloud:
        await cloud.system.bus.create_topics([TopicSpec(name="orders", partitions=1)])
        yield cloud


def allow(actions: str, resource: str = "*", **others: Any) -> dict[str, Any]:
    return {"Effect": "Allow", "Action": actions.split(), "Resource": resource, **others}


async def test_versions_are_immutable_and_published_only_after_a_change(cloud: Cloud) -> None:
    call = cloud.call
    environment = {"Variables": {"COLOR": "crimson"}}
    first = await cloud.create(Publish=True, Environment=environment)
    digest = base64.b64encode(hashlib.sha256(pack()).digest()).decode()
    assert (first["Version"], first["FunctionArn"], first["CodeSha256"]) == ("1", ARN, digest)
    assert (
        await call.get_rejection(CONFLICT, "create_function", **cloud.build_request())
        == "Function already exist: orders"
    )
    await call("update_function_configuration", **ORDERS, Environment=environment)
    assert (await call("update_function_code", **ORDERS, ZipFile=pack(), Publish=True))["Version"] == "1"
    stale = (await call("get_function_configuration", **ORDERS))["RevisionId"]
    latest = await call("update_function_code", **ORDERS, ZipFile=pack("two"), RevisionId=stale)
    await call.get_rejection("PreconditionFailedException", "publish_version", **ORDERS, RevisionId=stale)
    assert "is different from current" in await call.get_rejection(
        INVALID, "publish_version", **ORDERS, CodeSha256=digest
    )
    second = await call("publish_version", **ORDERS, RevisionId=latest["RevisionId"], Description="second")
    assert (second["FunctionArn"], second["Description"]) == (f"{ARN}:2", "second")
    assert (await call("publish_version", **ORDERS))["RevisionId"] == second["RevisionId"]
    await call("update_function_configuration", **ORDERS, Environment={})
    assert "Environment" not in await call("get_function_configuration", **ORDERS)

    described = await call("get_function", FunctionName=f"{ARN}:1")
    assert described["Configuration"]["Environment"] == environment
    url = described["Code"]["Location"]
    async with cloud.system.http() as http:
        assert (await http.get(url)).content == pack()
        assert (
            await http.get(url.replace(hashlib.sha256(pack()).hexdigest(), hashlib.sha256(pack("two")).hexdigest()))
        ).status_code == 403
        other_gateway = dataclasses.replace(cloud.system.process)
        version = (await STORE.read(cloud.system.process)).get_version("orders", 1)
        assert version is not None
        assert (await http.get(await downloads.create_url(other_gateway, cloud.system.url, version))).content == pack()
        cloud.system.clock.ahead_s += 601
        assert (await http.get(url)).status_code == 403
        cloud.system.clock.ahead_s -= 601

    await call("delete_function", **ORDERS, Qualifier="2")
    assert (await call("publish_version", **ORDERS))["Version"] == "3"
    for qualifier in ("0", "01", "2"):
        message = await call.get_rejection(MISSING, "get_function", **ORDERS, Qualifier=qualifier)
        assert message == f"Function not found: {ARN}:{qualifier}"
    await call.get_rejection(INVALID, "get_function", FunctionName="orders:1", Qualifier="3")
    await call.get_rejection(MISSING, "get_function", FunctionName=ARN.replace("000:", "001:"))

    records: list[Record] = [
        record for topic in await cloud.system.bus.topics() for record in await cloud.system.records(topic)
    ]
    assert not [record.topic for record in records if b"crimson" in (record.value or b"")]
    audited = [record for record in await cloud.system.events(IamCallRecorded) if record.action == "CreateFunction"]
    assert [(record.error_code, record.parameters.get("CodeSha256")) for record in audited] == [
        ("", digest),
        (CONFLICT, None),
    ]


async def test_an_alias_protects_its_versions_and_pages_omit_nothing(cloud: Cloud) -> None:
    call = cloud.call
    await cloud.create(Publish=True)
    for number in range(2, 12):
        await call("update_function_code", **ORDERS, ZipFile=pack(str(number)), Publish=True)
    live = {**ORDERS, "Name": "live"}
    alias = await call(
        "create_alias", **live, FunctionVersion="1", RoutingConfig={"AdditionalVersionWeights": {"2": 0.25}}
    )
    await call.get_rejection(CONFLICT, "create_alias", **live, FunctionVersion="1")
    message = await call.get_rejection(CONFLICT, "delete_function", **ORDERS, Qualifier="2")
    assert message == "Unable to delete version because the following aliases reference it: [live]"
    for qualifier in ("$LATEST", "live"):
        await call.get_rejection(INVALID, "delete_function", **ORDERS, Qualifier=qualifier)
    for code, members in (
        (INVALID, {"FunctionVersion": "2"}),
        (INVALID, {"FunctionVersion": "$LATEST"}),
        (INVALID, {"RoutingConfig": {"AdditionalVersionWeights": {"2": 0.1, "3": 0.1}}}),
        (MISSING, {"RoutingConfig": {"AdditionalVersionWeights": {"99": 0.1}}}),
        (MISSING, {"FunctionVersion": "99"}),
    ):
        await call.get_rejection(code, "update_alias", **live, **members)
    moved = await call("update_alias", **live, FunctionVersion="3", RevisionId=alias["RevisionId"])
    assert moved["RoutingConfig"] == alias["RoutingConfig"]
    await call.get_rejection("PreconditionFailedException", "update_alias", **live, RevisionId=alias["RevisionId"])
    assert "RoutingConfig" not in await call("update_alias", **live, RoutingConfig={})
    described = await call("get_function_configuration", FunctionName="orders:live")
    assert (described["FunctionArn"], described["Version"]) == (f"{ARN}:live", "3")

    versions: list[str] = []
    marker: dict[str, str] = {}
    while not versions or marker:
        page = await call("list_versions_by_function", **ORDERS, MaxItems=5, **marker)
        versions += [version["Version"] for version in page["Versions"]]
        marker = {"Marker": page["NextMarker"]} if "NextMarker" in page else {}
    assert versions == ["$LATEST", *map(str, range(1, 12))]

    # A crash has stored only the first change of a deletion.
    await STORE.write(cloud.system.process, VERSIONS.delete("orders/0"))
    await call.get_rejection(MISSING, "get_function", **ORDERS)
    assert (await cloud.create(Publish=True, Code={"ZipFile": pack("11")}))["Version"] == "1"
    assert await call.get_rejection(MISSING, "get_alias", **live) == f"Cannot find alias arn: {ARN}:live"
    assert (await call("delete_function", **ORDERS))["StatusCode"] == 204
    assert not (await STORE.read(cloud.system.process))[VERSIONS]


async def test_a_rejected_function_is_not_created(cloud: Cloud) -> None:
    await cloud.iam("create_role", RoleName="other", AssumeRolePolicyDocument=json.dumps(
        {"Statement": [{"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"}]}
    ))  # fmt: skip
    for members, reason in (
        ({"Code": {"ZipFile": b"text"}}, "Could not unzip"),
        ({"Code": {}}, "expected a ZIP archive"),
        ({"Runtime": "python3.9"}, "the Python of this system"),
        ({"Handler": "orders"}, "MODULE.FUNCTION"),
        ({"Timeout": 901}, "at most 900"),
        ({"Role": cloud.role.replace("runner", "other")}, "cannot be assumed by Lambda"),
        ({"Environment": {"Variables": {"AWS_REGION": "x"}}}, "reserved"),
        ({"Tags": {"aws:x": "y"}}, "reserved"),
    ):
        assert reason in await cloud.call.get_rejection(INVALID, "create_function", **cloud.build_request() | members)
    await cloud.call.get_rejection(MISSING, "get_function", **ORDERS)
    await cloud.call.get_rejection(CONFLICT, "create_function", **cloud.build_request("echo"))
    assert "restart" in await cloud.call.get_rejection(INVALID, "delete_function", FunctionName="echo")
    assert "CreateAlias" in await cloud.call.get_rejection("UnknownOperationException", "get_policy", **ORDERS)
    large = pack(padding=os.urandom(4 << 20).hex())
    assert (await cloud.create(Code={"ZipFile": large}))["CodeSize"] == len(large)


async def test_the_name_of_an_older_python_is_accepted_unless_the_archive_is_compiled_for_it(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(functions, "_OLDEST_RUNTIME", "python3.13")
    compiled = io.BytesIO(pack())
    with zipfile.ZipFile(compiled, "a") as archive:
        archive.writestr("fast.cpython-313-x86_64-linux-gnu.so", "")
    assert (await cloud.create(Runtime="python3.13"))["Runtime"] == "python3.13"
    assert "FunctionError" not in await cloud.call("invoke", **ORDERS)
    reason = await cloud.call.get_rejection(INVALID, "update_function_code", **ORDERS, ZipFile=compiled.getvalue())
    assert "fast.cpython-313-x86_64-linux-gnu.so is compiled for another Python" in reason


async def test_policies_decide_and_a_user_gains_no_further_permission(cloud: Cloud) -> None:
    await cloud.create(Publish=True, Tags={"team": "shop"})
    await cloud.create("other")
    condition = {"StringEquals": {"aws:ResourceTag/team": "shop"}}
    deny = {"Effect": "Deny", "Action": "lambda:*", "Resource": f"{ARN}:1"}
    member = await cloud.create_user("member", allow("lambda:*", Condition=condition), deny)
    await member("update_function_configuration", **ORDERS, Timeout=5)
    for name in ("other", "nothing", "orders:1", "echo"):
        await member.get_rejection(DENIED, "invoke", FunctionName=name, InvocationType="DryRun")
    assert "iam:PassRole" in await member.get_rejection(
        DENIED, "update_function_configuration", **ORDERS, Role=cloud.role
    )

    topic = "arn:aws:kafka:*:*:topic/orders"
    wide = await cloud.create_user("wide", allow("lambda:*"), allow("kafka-cluster:ReadData", topic))
    assert (await wide("invoke", FunctionName="echo", Payload=b"7"))["Payload"]["got"] == 7
    service = next(
        name for entry in (await wide("list_functions"))["Functions"] if "." in (name := entry["FunctionName"])
    )
    assert "only the operator" in await wide.get_rejection(DENIED, "invoke", FunctionName=service)
    for members, action in (
        ({"Topics": ["iam.calls"]}, "ReadData"),
        ({"DestinationConfig": {"OnFailure": {"Destination": "kafka://iam.calls"}}}, "WriteData"),
        ({"SelfManagedKafkaEventSourceConfig": {"ConsumerGroupId": "theirs"}}, "AlterGroup"),
    ):
        assert action in await wide.get_rejection(DENIED, "create_event_source_mapping", **ORDERS, **SOURCE | members)
    await wide("create_event_source_mapping", **ORDERS, **SOURCE)
    foreign = await cloud.call(
        "create_event_source_mapping", FunctionName="other", **SOURCE | {"Topics": ["iam.calls"]}, Enabled=False
    )
    assert "ReadData" in await wide.get_rejection(DENIED, "update_event_source_mapping", UUID=foreign["UUID"], **ORDERS)


async def test_variables_under_a_key_of_the_user_need_that_key(cloud: Cloud) -> None:
    key = (await cloud.connect("kms")("create_key"))["KeyMetadata"]["Arn"]
    environment = {"Variables": {"COLOR": "red"}}
    await cloud.create(Environment=environment)
    assert (await cloud.call("update_function_configuration", **ORDERS, KMSKeyArn=key))["Environment"] == environment
    user = await cloud.create_user("user", allow("lambda:*"))
    described = await user("get_function_configuration", **ORDERS)
    assert list(described["Environment"]) == ["Error"]
    await user.get_rejection(INVALID, "update_function_configuration", **ORDERS, KMSKeyArn="")
