"""Exports for Kafka ACLs and AsyncAPI."""

from __future__ import annotations

import datetime
import json
import shlex
from typing import Annotated, Any

import jsonschema
import pytest
import yaml
from tests.conftest import missing
from tests.framework.cli.commands import Sixfold
from tests.support import npm

from sixfold import Context, Field, Retry, encryption, function
from sixfold.aws_lambda import lambda_function
from sixfold.bus import changelog_topics
from sixfold.bus.base import TopicPartition, TopicSpec
from sixfold.bus.kafka import transactions
from sixfold.declaration.functions import AnyFunction
from sixfold.generate import asyncapi, kafka_acls
from sixfold.schema_registry.settings import Identifier, RegistrySettings, SubjectStrategy
from sixfold_events import Event
from sixfold_events.types.git import GitPushed
from sixfold_functions.kms.handlers import serve
from sixfold_functions.pipeline.handlers import build


class In(Event, type="acl.in", topic="in"):
    name: str


class Out(Event, type="acl.out", topic="out"):
    name: str


class Secret(Event, type="acl.secret", topic="secret"):
    name: Annotated[str, Field(encrypted=True)]


async def handler(event: Event, ctx: Context) -> None: ...


def get_specific_grants(*declared: Any, **options: Any) -> dict[str, set[str]]:
    """Operations by resource, without those that every function has."""
    grants = kafka_acls.list_required_grants(function(name="f", on=declared, **options)(handler), [])
    topics_of_all = (
        "system.processes",
        "system.schedule",
        "system.replies",
        "system.schemas",
        "f.dlq",
        "f.dlq-handled",
        "f.sixfold-pause",
    )
    common = {("group", "f"), *(("topic", name) for name in topics_of_all)}
    return {
        f"{grant.resource} {grant.name}{'…' if grant.pattern == 'prefixed' else ''}": set(grant.operations)
        for grant in grants
        if (grant.resource, grant.name) not in common and grant.reason != "redriven dead letters"
    }


READ = {"Read", "Describe", "DescribeConfigs"}
WRITE = {"Write", "Describe", "DescribeConfigs"}
OWN = READ | WRITE
TIMERS = {"topic f.sixfold-timers.changelog": OWN, "transactional-id sixfold:f:…": {"Write", "Describe"}}
NAMED_TIMERS = {"topic f.sixfold-named-timers.changelog": OWN, **TIMERS}
"""Also without `timers=True`: new ACLs must not hide the timers that an earlier version has stored."""


def test_a_function_can_pause_nothing_and_mark_no_dead_letter() -> None:
    grants = kafka_acls.list_required_grants(function(name="f", on=In)(handler), [])
    operator_topics = {
        grant.name: set(grant.operations) for grant in grants if grant.name.endswith(("pause", "handled"))
    }
    assert operator_topics == {"f.sixfold-pause": READ, "f.dlq-handled": READ}


def test_a_function_gets_what_it_declares_and_no_more() -> None:
    assert get_specific_grants(In) == {"topic in": READ}
    assert get_specific_grants(In, emits=[Out]) == {"topic in": READ, "topic out": WRITE, **NAMED_TIMERS}
    assert get_specific_grants(In, reads=[Out]) == {"topic in": READ, "topic out": READ}
    assert get_specific_grants(In, emits=[In]) == {"topic in": READ | WRITE, **NAMED_TIMERS}
    tables = get_specific_grants(In, tables=["rows"])
    assert tables[f"topic {changelog_topics.format_topic_name('f', 'rows')}"] == OWN
    assert "topic f.sixfold-timers.changelog" not in tables
    assert "topic f.sixfold-seen.changelog" in get_specific_grants(In, delivery="effectively-once")
    exactly = get_specific_grants(In, delivery="exactly-once")
    assert exactly == {
        "topic in": READ,
        "topic f.sixfold-seen.changelog": OWN,
        "topic f.sixfold-partitioners": OWN,
        "transactional-id sixfold:f:…": {"Write", "Describe"},
    }
    assert transactions.format_transactional_id("f", TopicPartition("in", 3)).startswith("sixfold:f:")
    retries = get_specific_grants(In, retry=Retry(mode="topic"))
    assert retries == {"topic in": READ, "topic f.retry": READ | {"Write"}, **TIMERS}


def get_grants(*, key_topics: tuple[str, str] | None = None, **declared: Any) -> dict[str, set[str]]:
    """Operations by name of the resource."""
    grants = kafka_acls.list_required_grants(function(name="f", **declared)(handler), [], key_topics=key_topics)
    return {grant.name: set(grant.operations) for grant in grants}


def test_every_function_may_write_dead_letters_and_reports() -> None:
    operations = get_grants(on=In, retry=Retry(on_failure="failed"))
    assert operations["failed"] == READ | WRITE, "a redrive must know which later events have failed"
    assert operations["system.processes"] == WRITE
    assert get_grants(on=In, ordering="none")["f.dlq"] == WRITE
    assert operations["f"] == {"Read", "Describe"}
    assert "system.schedule" not in operations
    assert operations["f.retry"] == READ, "what `sixfold dlq redrive` sends back to it"
    assert get_grants(every=datetime.timedelta(seconds=5))["system.schedule"] == READ | {"Write"}


def test_readers_may_read_schemas_and_writers_may_announce_them() -> None:
    schemas = "system.schemas"
    assert get_grants(on=In)[schemas] == READ
    assert get_grants(on=In, emits=[Out])[schemas] == get_grants(on=In, replies=[Out])[schemas] == READ | WRITE
    assert get_grants(on=GitPushed, emits=[Out])[schemas] == WRITE
    assert schemas not in get_grants(on=GitPushed)


def test_users_of_encrypted_fields_may_request_keys() -> None:
    keys = encryption.get_key_topics()
    assert keys == ("kms.requests", "kms.replies")
    for more in ({"on": Secret}, {"emits": [Secret]}, {"replies": Secret}, {"reads": Secret}):
        operations = get_grants(key_topics=keys, **{"on": In, **more})
        assert (operations["kms.requests"], operations["kms.replies"]) == (WRITE, READ)
    assert not get_grants(key_topics=keys, on=In, emits=[Out]).keys() & set(keys)


@pytest.mark.parametrize(
    ("declared", "read"),
    [(build, {"pipeline.events", "iam.directory", "git.catalog"}), (serve, {"kms.keys", "iam.directory"})],
    ids=["build", "serve"],
)
def test_system_functions_may_read_the_topics_that_they_follow(declared: AnyFunction, read: set[str]) -> None:
    assert read <= {
        grant.name for grant in kafka_acls.list_required_grants(declared, []) if set(grant.operations) >= READ
    }


def test_the_archiver_may_delete_the_records_that_were_signed(sixfold: Sixfold) -> None:
    grants = sixfold.json("generate", "acls", "kms.archive")
    operations = {(grant["resource"], grant["name"]): grant["operations"] for grant in grants}
    deletable = {name for (_, name), allowed in operations.items() if "Delete" in allowed}
    assert deletable == {"kms.audit", "kms.audit.checkpoints"}
    assert operations["group", "kms.checkpoint"] == ["Describe"]


def test_topic_patterns_become_prefixes_or_known_topics() -> None:
    topics = ("eu.orders", "us.orders", "orders")
    declared = function(name="f", on=["eu.*", "*.orders", "plain"])(handler)
    resources = {
        (grant.name, grant.pattern)
        for grant in kafka_acls.list_required_grants(declared, topics)
        if grant.reason == "consumes"
    }
    assert resources == {("eu.", "prefixed"), ("eu.orders", "literal"), ("us.orders", "literal"), ("plain", "literal")}
    everything = function(name="f", on="*")(handler)
    assert ("*", "literal") in {
        (grant.name, grant.pattern) for grant in kafka_acls.list_required_grants(everything, topics)
    }


def test_the_output_is_commands_of_kafka_acls(sixfold: Sixfold, app: list[str]) -> None:
    lines = sixfold.run_ok(*app, "generate", "acls", "accept").splitlines()
    commands = [shlex.split(line) for line in lines]
    assert all(args[:3] == ["kafka-acls.sh", "--bootstrap-server", "$KAFKA"] for args in commands)
    [placed] = [args for args in commands if "order.placed" in args]
    assert placed[3:] == shlex.split(
        "--add --allow-principal User:accept --operation Read --operation Describe --operation DescribeConfigs "
        "--topic order.placed --resource-pattern-type literal"
    )
    [line, *_] = sixfold.run_ok(
        *app,
        *("--bus", "kafka://a:9092,b:9092", "generate", "acls"),
        *("--principal-template", "User:CN={function},O=My Shop", "--command-config", "admin.properties"),
    ).splitlines()
    assert line.startswith("kafka-acls.sh --bootstrap-server a:9092,b:9092 --command-config admin.properties --add")
    assert "User:CN=accept,O=My Shop" in shlex.split(line)


def test_json_and_strimzi_formats_agree(sixfold: Sixfold, app: list[str]) -> None:
    grants = json.loads(sixfold.run_ok(*app, "generate", "acls", "--format", "json"))
    assert sixfold.json(*app, "generate", "acls") == grants
    assert {grant["function"] for grant in grants} == {"accept"}
    assert {"kms.serve", "volume.tracker"} <= {grant["function"] for grant in sixfold.json("generate", "acls")}
    [user] = yaml.safe_load_all(sixfold.run_ok(*app, "generate", "acls", "--format", "strimzi", "--cluster", "mine"))
    assert user["kind"] == "KafkaUser"
    assert user["metadata"] == {"name": "accept", "labels": {"strimzi.io/cluster": "mine"}}
    kinds = {"topic": "topic", "group": "group", "transactional-id": "transactionalId"}
    patterns = {"literal": "literal", "prefixed": "prefix"}
    assert [
        (acl["resource"]["type"], acl["resource"]["name"], acl["resource"]["patternType"], acl["operations"])
        for acl in user["spec"]["authorization"]["acls"]
    ] == [
        (kinds[grant["resource"]], grant["name"], patterns[grant["pattern"]], grant["operations"]) for grant in grants
    ]


def resolve(document: Any, reference: dict[str, str]) -> Any:
    node = document
    for part in reference["$ref"].removeprefix("#/").split("/"):
        node = node[part.replace("~1", "/").replace("~0", "~")]
    return node


def references(node: Any) -> list[dict[str, str]]:
    if isinstance(node, dict):
        own = [node] if isinstance(node.get("$ref"), str) else []
        return own + [reference for value in node.values() for reference in references(value)]
    return [reference for value in node for reference in references(value)] if isinstance(node, list) else []


class Odd(Event, type="odd/type ~1", topic="odd"):
    name: str


def validate(document: Any) -> None:
    """Against the official schema. Each reference must lead somewhere."""
    try:
        directory = npm.package("@asyncapi/specs", "6.11.1")
    except npm.NoPackageError as error:
        missing(str(error))
    jsonschema.Draft7Validator(json.loads((directory / "schemas/3.0.0-without-$id.json").read_text())).validate(
        document
    )
    assert all(resolve(document, reference) for reference in references(document))


@pytest.mark.slow
def test_the_asyncapi_document_of_all_installed_functions_is_valid(sixfold: Sixfold) -> None:
    document = sixfold.json("generate", "asyncapi")
    assert len(references(document)) > 50
    validate(document)


def test_an_asyncapi_document_with_brokers_registry_patterns_and_lambda_functions_is_valid() -> None:
    declared = [
        function(on=Odd, name="odd.one", emits=[GitPushed])(handler),
        function(on=[Odd, "eu.*"], name="wide")(handler),
        lambda_function(lambda event, context: None, name="raw", topics=["odd", "plain"]),
    ]
    topics = [TopicSpec(name=name, retention_ms=None, replication=3) for name in ("odd", "eu.a", "us.a", "eu.a.dlq")]
    registry = RegistrySettings(
        urls=("https://registry",), identifier=Identifier.HEADER, subjects=SubjectStrategy.RECORD
    )
    document = asyncapi.build_document(
        declared, topics, title="t", version="1", brokers=["a:1", "b:2"], registry=registry
    )
    validate(document)
    messages = {name: len(channel["messages"]) for name, channel in document["channels"].items()}
    assert messages == {"odd": 1, "git.pushed": 1, "eu.a": 1, "plain": 0}
    assert "messages" not in document["operations"]["raw.receive.odd"], "then it is all messages of the channel"
    server = document["servers"]["broker-2"]
    binding = document["channels"]["odd"]["bindings"]["kafka"]
    assert (server["host"], server["bindings"]["kafka"]["schemaRegistryUrl"]) == ("b:2", "https://registry")
    assert (binding["replicas"], binding["topicConfiguration"]["retention.ms"]) == (3, -1)
    binding = document["components"]["messages"]["odd_type__1"]["bindings"]["kafka"]
    assert (binding["schemaIdLocation"], binding["schemaLookupStrategy"]) == ("header", "RecordNameStrategy")


def test_the_asyncapi_document_contains_the_declarations(sixfold: Sixfold, app: list[str]) -> None:
    document = sixfold.json(*app, "generate", "asyncapi", "--title", "Orders", "--version", "2.1")
    assert document["info"] == {"title": "Orders", "version": "2.1"}
    assert list(document["channels"]) == ["order.accepted", "order.placed"]
    binding = document["channels"]["order.placed"]["bindings"]["kafka"]
    assert (binding["topic"], binding["partitions"]) == ("order.placed", 6)
    assert binding["topicConfiguration"]["cleanup.policy"] == ["delete"]
    receive = document["operations"]["accept.receive.order.placed"]
    send = document["operations"]["accept.send.order.accepted"]
    assert (receive["action"], send["action"]) == ("receive", "send")
    assert receive["bindings"]["kafka"]["groupId"]["enum"] == ["accept"]
    assert receive["summary"] == "Take an order."
    [reference] = receive["messages"]
    message = resolve(document, resolve(document, reference))
    assert message["name"] == "order.placed"
    assert message["payload"]["schema"]["fields"][1] == {"name": "amount_cents", "type": "long"}
    headers, own = message["headers"]["allOf"]
    assert own["properties"]["ce_type"]["const"] == "order.placed"
    assert {"ce_id", "ce_type", "ce_source"} <= set(resolve(document, headers)["required"])
    assert "servers" not in document


def test_asyncapi_check_compares_a_file(sixfold: Sixfold, app: list[str]) -> None:
    path = sixfold.app.parent / "asyncapi.yaml"
    path.write_text(sixfold.run_ok(*app, "generate", "asyncapi"))
    assert sixfold.run_ok(*app, "generate", "asyncapi", "--check", str(path)) == ""
    path.write_text(
        sixfold.run_ok(*app, "generate", "asyncapi", "--json").replace('"partitions": 6', '"partitions": 12', 1)
    )
    result = sixfold.run(*app, "generate", "asyncapi", "--check", str(path))
    assert result.returncode == 1
    assert "-        partitions: 12" in result.stdout.splitlines()
    assert "+        partitions: 6" in result.stdout.splitlines()
