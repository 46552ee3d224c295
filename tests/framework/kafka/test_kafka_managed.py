"""Clusters that restrict the settings of topics: a preference gives way, and a requirement stops the start."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import structlog.testing
from msgspec.structs import replace
from tests.cloud.backup.test_backup import REGISTRY, System, records, set_up
from tests.framework.cli import commands
from tests.framework.kafka.test_kafka_topics import APP, Application
from tests.support import buses, managed_kafka, naming, tree
from tests.support.managed_kafka import CONFLUENT_CLOUD, MSK_SERVERLESS, REDPANDA_SERVERLESS, ManagedKafka
from tests.support.shifted_clock import ShiftedClock
from tests.support.waiting import eventually, eventually_sync

from sixfold import topics
from sixfold.bus import Bus, Cleanup, NewRecord, TopicPartition, TopicSpec, open_bus
from sixfold.bus.base import FAILURE_BYTES, TopicRejectedError
from sixfold.bus.kafka import admin, topic_config
from sixfold.process import Process
from sixfold.topics import plan
from sixfold_functions.backup import volumes
from sixfold_functions.volume import topics as volume_topics

pytestmark = [pytest.mark.kafka, pytest.mark.slow]

HOUR_MS = 3600 * 1000
DAY_MS = 24 * HOUR_MS
SPEC = TopicSpec(name="", partitions=1)
LARGEST = replace(SPEC, record_bytes_max=topic_config.record_bytes_max({"max.message.bytes": "8388608"}))
COMPACTED = replace(SPEC, cleanup=Cleanup.COMPACT, retention_ms=None)


@pytest.fixture(scope="module")
def broker(java: None) -> Iterator[ManagedKafka]:
    with managed_kafka.run_cluster(settings=f"log.cleaner.delete.retention.ms={HOUR_MS}") as cluster:
        yield cluster


@pytest.fixture
def managed(broker: ManagedKafka) -> ManagedKafka:
    broker.set_rules(*MSK_SERVERLESS, *REDPANDA_SERVERLESS)
    return broker


@pytest.fixture
async def bus(managed: ManagedKafka, tmp_path: Path) -> AsyncIterator[Bus]:
    async with open_bus(managed.url, data_dir=tmp_path / "bus") as bus:
        yield bus


@pytest.fixture
def application(
    managed: ManagedKafka, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Application]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    application = Application(buses.BusLocation(managed.url, tmp_path), names, tmp_path)
    yield application
    application.sixfold.kill()
    sys.modules.pop("orders", None)


@pytest.fixture
async def system(
    bus: Bus, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[System]:
    monkeypatch.setattr(volumes, "EXCLUDED_PATTERNS", (f"(?!.*{names('')}).*",))
    clock = ShiftedClock()
    process = Process(name="test", data_dir=set_up(tmp_path, monkeypatch), registry=REGISTRY, bus=bus, clock=clock)
    system = System(process, clock, tmp_path / "store")
    yield system
    await system.backup.close()


def list_topic_problems(sixfold: commands.Sixfold, *options: str) -> list[str]:
    results = json.loads(sixfold.spawn(*options, "doctor", "--only", "volume", "--json").stdout)
    [problems] = [result["problems"] for result in results if result["check"] == "topics"]
    return [problem["description"] for problem in problems]


def test_a_function_runs_with_the_clusters_settings_and_a_second_plan_is_empty(application: Application) -> None:
    sixfold = application.sixfold
    with commands.running(sixfold, *application.run_command, ready="partitions assigned"):
        assert application.count_next() == 1
    application.apply()
    assert sixfold.json(*application.options, "topics", "apply", "--dry-run")["steps"] == []
    assert list_topic_problems(sixfold, *application.options) == []


def test_a_declared_retention_that_the_cluster_rejects_stops_the_start(application: Application) -> None:
    source = APP.format(pay=application.pay, paid=application.paid, count=application.name)
    declared = source.replace("Paid(Event,", "Paid(Event, retention=datetime.timedelta(hours=1),")
    application.sixfold.rewrite(f"import datetime\n{declared}")
    assert f"rejects topic '{application.paid}': violates the rule: min retention.ms" in application.read_rejection()
    application.create(application.paid, {})
    assert application.plan()[application.paid]["changes"]["retention_ms"]["after"] == HOUR_MS
    for command in (["apply"], ["create", f"{application.paid}-2", "--retention-h", "1"]):
        assert "rejects topic" in application.sixfold.run_failing(*application.options, "topics", *command, code=2)


def test_a_changelog_that_is_created_at_its_first_use_is_checked_at_the_start(
    application: Application, managed: ManagedKafka
) -> None:
    changelog = f"{application.name}.sixfold-seen.changelog"
    application.apply()
    application.sixfold.run_ok(*application.options, "topics", "delete", changelog, "--force", "--yes")
    managed.set_rules("values cleanup.policy delete")
    assert f"rejects topic '{changelog}'" in application.read_rejection()


@pytest.mark.parametrize("exists", [False, True], ids=["create", "change"])
@pytest.mark.parametrize(
    ("rule", "preferred", "expected"),
    [
        (f"min retention.ms {DAY_MS}", replace(SPEC, retention_ms=HOUR_MS), replace(SPEC, retention_ms=DAY_MS)),
        (f"min retention.ms {2 * DAY_MS}", replace(SPEC, retention_ms=HOUR_MS), SPEC),
        (f"max retention.ms {7 * DAY_MS}", COMPACTED, replace(SPEC, cleanup=Cleanup.COMPACT)),
        ("min retention.bytes 1000000000", replace(SPEC, retention_bytes=10**7), SPEC),
        ("min segment.bytes 52428800", replace(SPEC, retention_bytes=10**7), replace(SPEC, retention_bytes=10**7)),
        ("max max.message.bytes 2000000", LARGEST, SPEC),
        (
            "max max.message.bytes 8388608",
            replace(SPEC, record_bytes_max=LARGEST.record_bytes_max + FAILURE_BYTES),
            LARGEST,
        ),
        ("values delete.retention.ms", COMPACTED, COMPACTED),
    ],
)
async def test_only_the_rejected_preference_gives_way_and_is_logged_once(
    managed: ManagedKafka,
    bus: Bus,
    names: naming.Names,
    rule: str,
    preferred: TopicSpec,
    expected: TopicSpec,
    exists: bool,
) -> None:
    async def list_steps(name: str) -> tuple[plan.TopicStep, ...]:
        existing = await bus.topics([name])
        return plan.plan(await plan.adapt_to_cluster(bus, [replace(preferred, name=name)], existing), existing).steps

    async def has_expected_settings() -> bool:
        return await bus.topics(both) == {name: replace(expected, name=name, replication=1) for name in both}

    managed.set_rules(rule)
    both = [names("a"), names("b")]
    with structlog.testing.capture_logs() as logs:
        for name in both:
            await bus.create_topics([replace(SPEC if exists else preferred, name=name)])
            if exists:
                await bus.alter_topic(replace(preferred, name=name))
    assert [line["settings"] for line in logs if line["action"] == "topics.restricted"] == [rule.split()[1]]
    await eventually(has_expected_settings, "the broker has the settings")
    assert await list_steps(both[0]) == ()


@pytest.mark.parametrize(
    "rule", [f"max retention.ms {7 * DAY_MS}", "values retention.bytes", "values message.timestamp.type LogAppendTime"]
)
async def test_no_topic_is_created_if_one_would_lose_records_or_their_times(
    managed: ManagedKafka, bus: Bus, names: naming.Names, rule: str
) -> None:
    managed.set_rules(*MSK_SERVERLESS, rule)
    specs = [replace(COMPACTED, name=names("rows")), replace(SPEC, name=names("dlq"), retention_ms=None)]
    with pytest.raises(TopicRejectedError, match=rule):
        await bus.create_topics(specs)
    assert await bus.topics([spec.name for spec in specs]) == {}


async def test_a_creation_waits_while_further_topics_get_leaders(
    managed: ManagedKafka, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fetch_one_more(topic_admin: admin.TopicAdmin, created: Sequence[str]) -> list[dict[str, Any]]:
        visible.append(created[len(visible)])
        await eventually(lambda: topic_admin.describe(visible[-1:]), "the broker knows the topic")
        clock.ahead_s += admin.TOPIC_CHANGE_TIMEOUT_S * 0.6
        return await fetch_views(topic_admin, visible)

    clock = ShiftedClock()
    visible: list[str] = []
    fetch_views = admin.TopicAdmin._fetch_broker_views
    monkeypatch.setattr(admin.TopicAdmin, "_fetch_broker_views", fetch_one_more)
    async with open_bus(managed.url, data_dir=tmp_path, clock=clock) as bus:
        await bus.create_topics([replace(SPEC, name=names(letter)) for letter in "abcd"])
    assert len(visible) == 4


@pytest.mark.integrity
@pytest.mark.parametrize("is_prepared", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_a_backup_is_restored_where_compaction_is_set_only_at_creation(
    system: System, managed: ManagedKafka, names: naming.Names, is_prepared: bool
) -> None:
    async def has_all_markers() -> bool:
        return not await bus.in_transaction([spec.name])

    bus = system.bus
    spec = replace(COMPACTED, name=names("latest"), replication=1)
    partition = TopicPartition(spec.name, 0)
    await bus.create_topics([spec])
    async with bus.assign([partition], group=names("writer")) as consumer:
        for key in (b"", b"a", b"b"):  # each transaction leaves a gap in the offsets
            await consumer.commit(records=[NewRecord(spec.name, b"value", key)], offsets={partition: 0}, atomic=True)
    await eventually(has_all_markers, "the transactions have ended")
    expected = await records(bus, spec.name)
    await system.step()
    await bus.delete_topic(spec.name)
    if is_prepared:
        await bus.create_topics([spec])
    await system.run_restore(bus_url=managed.url)
    assert await records(bus, spec.name) == expected
    assert (await bus.topics([spec.name]))[spec.name].cleanup is Cleanup.COMPACT


async def test_a_backup_starts_again_before_the_clusters_tombstones_expire(system: System) -> None:
    await system.bus.create_topics([topics.REPORTS])
    generations = []
    for pause_s in (0, 20 * 60, 40 * 60):
        system.clock.ahead_s += pause_s
        await system.step()
        generations.append(system.open_backup().newest.generation)
    assert generations[0] == generations[1] != generations[2]


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("rules", "broker_count"),
    [(MSK_SERVERLESS, 1), (CONFLUENT_CLOUD, 3), (REDPANDA_SERVERLESS, 1)],
    ids=["msk", "confluent", "redpanda"],
)
def test_run_up_and_apply_work_under_a_providers_rules(
    java: None, tmp_path: Path, rules: tuple[str, ...], broker_count: int
) -> None:
    def run(*args: str) -> str:
        result = sixfold.spawn(*options, *args, timeout_s=tree.COMMAND_TIMEOUT_S)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    async def add_storage_node() -> None:
        redo = replace(volume_topics.build_specs()[0], partitions=7)
        async with open_bus(cluster.url, data_dir=tmp_path / "bus") as bus:
            await bus.alter_topic(redo)
            description = (await bus.describe_topics([redo.name]))[redo.name]
        assert [len(partition.replicas) for partition in description.partitions] == [broker_count] * 7
        assert int(description.settings["min.insync.replicas"]) == min(broker_count, 2)

    sixfold = commands.Sixfold(tmp_path / "data")
    sixfold.rewrite(APP.format(pay="pay", paid="paid", count="count"))
    # By default, the tests' brokers look at each of these 500 partitions five times a second.
    settings = "log.retention.check.interval.ms=300000\nlog.cleaner.backoff.ms=15000\nbroker.session.timeout.ms=18000"
    with managed_kafka.run_cluster(broker_count, settings=settings) as cluster:
        cluster.set_rules(*rules)
        options = ["--bus", cluster.url, "--app", str(sixfold.app)]
        with commands.running(sixfold, "--bus", cluster.url, "run", str(sixfold.app), ready="partitions assigned"):
            run("publish", "pay", "--data", '{"k": "a"}')
            eventually_sync(lambda: run("tail", "paid", "--json"), "the function emits")
        with tree.run_detached(sixfold, "--bus", cluster.url):
            run("volume", "append", "--data", "hello", "--timeout", str(tree.COMMAND_TIMEOUT_S))
        asyncio.run(add_storage_node())
        problems = list_topic_problems(sixfold, *options)
        assert any("volume.redo (3)" in problem for problem in problems) == (broker_count == 3), problems
        run("topics", "apply", "--all")
        assert json.loads(run("topics", "apply", "--dry-run", "--all", "--json"))["steps"] == []
