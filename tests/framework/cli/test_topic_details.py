"""`sixfold topics show` and `delete` on both buses, and the topic settings that an application declares."""

from __future__ import annotations

import asyncio
import datetime
import json
from collections.abc import Iterator
from typing import Any

import pytest
from tests.framework.cli.commands import ORDERS, Sixfold
from tests.support import buses, naming

from sixfold import Event, function, topics
from sixfold.bus import Cleanup, NewRecord, TopicPartition, TopicSpec, open_bus
from sixfold.errors import DeclarationError
from sixfold_events.classes.event import EventDefinitionError


@pytest.fixture(params=["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow])])
def url(request: pytest.FixtureRequest, sixfold: Sixfold, names: naming.Names) -> Iterator[str]:
    if request.param == "embedded":
        yield "embedded:"
        return
    bus_url = f"kafka://{request.getfixturevalue('kafka_bootstrap')}"
    yield bus_url
    asyncio.run(names.delete_all(buses.BusLocation(bus_url, sixfold.data_dir)))


def test_a_topic_is_described_and_deleted_only_on_purpose(sixfold: Sixfold, url: str, names: naming.Names) -> None:
    topic = names("orders")
    unused = names("unused")
    group = names("reporting")
    sixfold.rewrite(ORDERS.replace("OrderPlaced(Event,", f'OrderPlaced(Event, topic="{topic}",'))
    command = ["--bus", url, "--app", str(sixfold.app), "topics"]

    async def prepare() -> None:
        async with open_bus(url, data_dir=sixfold.data_dir) as bus:
            await bus.create_topics([TopicSpec(name=topic, partitions=2), TopicSpec(name=unused, partitions=1)])
            await bus.publish([NewRecord(topic, b"x", partition=1) for _ in range(5)])
            async with bus.assign([TopicPartition(topic, 1)], group=group) as consumer:
                await consumer.commit(offsets={TopicPartition(topic, 1): 2})

    asyncio.run(prepare())
    details = sixfold.json(*command, "show", topic)
    assert [(entry["start_offset"], entry["end_offset"]) for entry in details["partitions"]] == [(0, 0), (0, 5)]
    assert all(entry["leader"] in entry["in_sync_replicas"] for entry in details["partitions"])
    assert details["users"] == [{"name": "accept", "reasons": ["consumes"], "is_running": False}]
    assert details["groups"] == [{"group": group, "lag": 3, "offsets": {"1": 2}}]
    assert "keeps: 7 days" in sixfold.run_ok(*command, "show", topic)

    rejection = " ".join(sixfold.run_failing(*command, "delete", topic, "--yes", code=2).split())
    assert f"is used by accept, the group {group}. Deleting it loses up to 5 records" in rejection
    assert "add --yes" in sixfold.run_failing(*command, "delete", unused, code=2)
    sixfold.run_ok(*command, "delete", unused, "--yes")
    assert sixfold.json(*command, "delete", topic, "--force", "--yes") == details
    assert "there is no topic" in sixfold.run_failing(*command, "show", topic, code=2)


def test_the_topics_of_services_are_guarded(sixfold: Sixfold) -> None:
    sixfold.create_topics(TopicSpec(name="kms.keys"))
    assert "belongs to Sixfold's services" in sixfold.run_failing("topics", "delete", "kms.keys", "--yes", code=2)
    assert "belongs to Kafka" in sixfold.run_failing("topics", "delete", "__consumer_offsets", "--yes", code=2)


def test_declared_settings_are_planned_applied_and_diagnosed(sixfold: Sixfold, app: list[str]) -> None:
    declared = ORDERS.replace("OrderPlaced(Event,", "OrderPlaced(Event, retention=datetime.timedelta(days=30),")
    declared = declared.replace("OrderAccepted(Event,", "OrderAccepted(Event, partitions=2, compact=True,")
    sixfold.rewrite(f"import datetime\n{declared}")
    sixfold.create_topics(TopicSpec(name="order.placed", partitions=3))
    assert "order.placed: retention_ms is 604800000, expected 2592000000" in json.dumps(
        json.loads(sixfold.run(*app, "doctor", "--only", "git", "--json").stdout)
    )
    steps = {step["topic"]: step for step in sixfold.json(*app, "topics", "apply")["steps"]}
    assert steps["order.placed"]["changes"].keys() == {"retention_ms"}, "its partitions are not declared"
    created = steps["order.accepted"]["spec"]
    assert (created["partitions"], created["cleanup"], created["retention_ms"]) == (2, "compact", None)
    assert sixfold.json(*app, "topics", "apply", "--dry-run")["steps"] == []


def define(**options: Any) -> Any:
    class Defined(Event, topic="t", **options):
        key: str

    return Defined


@pytest.mark.parametrize(
    ("options", "cleanup", "retention_ms"),
    [
        ([{"retention": "forever"}], Cleanup.DELETE, None),
        ([{"compact": True, "retention": datetime.timedelta(hours=1)}], Cleanup.COMPACT_DELETE, 3_600_000),
        ([{"retention": datetime.timedelta(hours=1)}, {"compact": True}], Cleanup.COMPACT_DELETE, 3_600_000),
    ],
)
def test_the_options_of_all_classes_of_a_topic_are_combined(
    options: list[dict[str, Any]], cleanup: Cleanup, retention_ms: int | None
) -> None:
    classes = [define(key="key", **class_options) for class_options in options]
    spec = topics.collect_required_topics([], {}, {}, classes)["t"]
    assert (spec.cleanup, spec.retention_ms) == (cleanup, retention_ms)


def test_invalid_and_contradicting_options_are_rejected() -> None:
    for options in ({"partitions": 0}, {"retention": 7}, {"compact": True}):
        with pytest.raises(EventDefinitionError, match=next(iter(options))):
            define(**options)
    declared = function(name="f", on=define(partitions=2), emits=define(partitions=3))(lambda event, ctx: None)
    with pytest.raises(DeclarationError, match="partitions=2 and partitions=3"):
        topics.collect_required_topics([declared], {}, {})
