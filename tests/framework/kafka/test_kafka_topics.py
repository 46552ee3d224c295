"""Topics on a cluster of another team: settings that lose state (K4), replicas, and the cost of foreign topics (K9)."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import functools
import itertools
import json
import os
import shutil
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaClient
from aiokafka import TopicPartition as KafkaPartition
from aiokafka.admin import NewTopic, RecordsToDelete
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.protocol.metadata import MetadataRequest
from tests.framework.cli import commands
from tests.support import brokers, buses, naming, waiting
from tests.support.records import create_topic, read_records
from tests.support.waiting import eventually_sync

from sixfold import Context, Event, TableSpec, function
from sixfold.bus import Bus, NewRecord, TopicPartition, open_bus, reader
from sixfold.bus.kafka.client.broker_connection import BrokerConnection
from sixfold.bus.kafka.client.raw_protocol import RawRequest
from sixfold.bus.kafka.client.topic_versions import TopicVersionsRequest
from sixfold.errors import DeclarationError
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.worker import lifecycle
from sixfold.worker.control.settings import DEFAULT
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.slow]

APP = """
from sixfold import Context, Event, function


class Pay(Event, topic="{pay}", key="k", format="json"):
    k: str


class Paid(Event, topic="{paid}", key="k", format="json"):
    k: str
    count: int


@function(name="{count}", on=Pay, emits=Paid, tables="totals")
async def count(event: Pay, ctx: Context) -> None:
    total = await ctx.table("totals").get(event.k, 0) + 1
    ctx.table("totals").put(event.k, total)
    ctx.emit(Paid(k=event.k, count=total))
"""
COMPACT_OFTEN = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.01"}


class Application:
    """The function of `APP`, with one partition, seen through the command line."""

    def __init__(self, cluster: buses.BusLocation, names: naming.Names, directory: Path) -> None:
        self.url = cluster.url
        self.name = names("count")
        self.pay = names("pay")
        self.paid = names("paid")
        self.changelog = f"{self.name}.totals.changelog"
        self.sixfold = commands.Sixfold(directory / "data")
        self.sixfold.rewrite(APP.format(pay=self.pay, paid=self.paid, count=self.name))
        self.options = ["--bus", self.url, "--app", str(self.sixfold.app)]
        self.run_command = ["--bus", self.url, "run", str(self.sixfold.app)]
        self.create(self.pay, {})

    def create(self, topic: str, settings: dict[str, str]) -> None:
        self.administer(lambda admin: brokers.create_topics(admin, [NewTopic(topic, 1, 1, topic_configs=settings)]))

    def administer(self, request: Any) -> Any:
        async def send() -> Any:
            async with brokers.administrator(self.url) as admin:
                return await request(admin)

        return asyncio.run(send())

    def read_policy(self) -> str:
        resource = ConfigResource(ConfigResourceType.TOPIC, self.changelog, {"cleanup.policy": None})
        (response,) = self.administer(lambda admin: admin.describe_configs([resource]))
        return str(response.to_object()["resources"][0]["config_entries"][0]["config_value"])

    def plan(self) -> dict[str, Any]:
        steps = self.sixfold.json(*self.options, "topics", "apply", "--dry-run")["steps"]
        return {step["topic"]: step for step in steps if not step["topic"].startswith("system.")}

    def apply(self) -> None:
        self.sixfold.run_ok(*self.options, "topics", "apply")
        eventually_sync(lambda: not self.plan(), "the broker has the new settings")

    def diagnose(self) -> str:
        """The faults that `doctor` finds in topics."""
        results = json.loads(self.sixfold.run(*self.options, "doctor", "--only", "git", "--json").stdout)
        (problems,) = [result["problems"] for result in results if result["check"] == "topics"]
        return "\n".join(problem["description"] for problem in problems if not problem["is_warning"])

    def count_next(self) -> int:
        """Publishes an event for the running function, and returns the count that it emits."""

        def read_counts() -> list[int]:
            lines = self.sixfold.run_ok(*self.options, "tail", self.paid, "--json").splitlines()
            return [json.loads(line)["data"]["count"] for line in lines]

        output_count = len(read_counts())
        self.sixfold.run_ok(*self.options, "publish", self.pay, "--data", '{"k": "a"}')
        counts: list[int] = eventually_sync(lambda: read_counts()[output_count:], "the function emits")
        return counts[-1]

    def read_rejection(self) -> str:
        """The output of a run that must end by itself, before it has taken a partition."""
        process = self.sixfold.start(*self.run_command)
        output = ""
        assert process.stdout is not None
        for line in process.stdout:
            output += line
            assert "partitions assigned" not in line, "the function accepts the topic"
        assert (process.wait(), "Traceback" in output) == (1, False), output
        return " ".join(output.split())


@pytest.fixture
def application(
    cluster: buses.BusLocation, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Application]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    created = Application(cluster, names, tmp_path)
    yield created
    created.sixfold.kill()
    sys.modules.pop("orders", None)
    asyncio.run(names.delete_all(cluster))


@pytest.mark.parametrize(
    ("table", "policy"), [("totals", "delete"), pytest.param("sixfold-seen", "compact,delete", marks=pytest.mark.long)]
)
def test_a_changelog_that_deletes_records_is_rejected_until_apply_repairs_it(
    application: Application, table: str, policy: str
) -> None:
    changelog = f"{application.name}.{table}.changelog"
    application.create(changelog, {"cleanup.policy": policy})
    rejection = application.read_rejection()
    assert f"{changelog} loses records that must stay: expected cleanup.policy=compact, found {policy}" in rejection
    assert "topics apply" in rejection
    assert f"{changelog}: cleanup is {policy}, expected compact" in application.diagnose()
    steps = application.plan()
    assert steps[changelog]["changes"]["cleanup"] == {"before": policy, "after": "compact"}
    tables = ("totals", "sixfold-seen")
    assert {name for name in steps if name.endswith(".changelog")} == {
        f"{application.name}.{name}.changelog" for name in tables
    }
    application.apply()
    with commands.running(application.sixfold, *application.run_command, ready="partitions assigned"):
        assert application.count_next() == 1


@pytest.mark.long
def test_a_changelog_may_be_compacted_but_not_truncated(
    application: Application, cluster: buses.BusLocation, monkeypatch: pytest.MonkeyPatch
) -> None:
    sixfold = application.sixfold
    log = TopicPartition(application.changelog, 0)
    application.create(log.topic, COMPACT_OFTEN)
    application.apply()

    async def is_compacted() -> bool:
        async with buses.open_bus(cluster) as bus:
            return await reader.record_at(bus, log, 0) is None

    with commands.running(sixfold, *application.run_command, ready="partitions assigned"):
        eventually_sync(lambda: application.count_next() and asyncio.run(is_compacted()), "the first row is gone")
        count = application.count_next()
    sixfold.data_dir = sixfold.data_dir.with_name("other")
    with commands.running(sixfold, *application.run_command, ready="partitions assigned"):
        assert application.count_next() == count + 1

    asyncio.run(brokers.configure(application.url, log.topic, {"cleanup.policy": "delete"}))
    eventually_sync(lambda: application.read_policy() == "delete", "the broker has the new settings")
    application.administer(lambda admin: admin.delete_records({KafkaPartition(*log): RecordsToDelete(1)}))
    asyncio.run(brokers.configure(application.url, log.topic, COMPACT_OFTEN))
    eventually_sync(lambda: application.read_policy() == "compact", "it is compacted again")
    assert f"sixfold topics delete {log.topic} --force --yes" in application.read_rejection()
    assert f"{log.topic} has lost records" in application.diagnose()
    assert "has lost rows" in sixfold.run_failing(
        *application.options, "tables", "get", application.name, "totals", "a", code=1
    )
    with monkeypatch.context() as patch:
        patch.setenv("SIXFOLD_ACCEPT_TRUNCATED", f"other,{application.name}.*")
        assert log.topic not in application.diagnose()
        assert "has lost" not in sixfold.run(*application.options, "tables", "scan", application.name, "totals").stderr
        patch.setattr(commands.Sixfold, "environment", dict(os.environ))
        with commands.running(sixfold, *application.run_command, ready="partitions assigned"):
            assert application.count_next() == count + 2, "its replica still has the row"
    sixfold.run_ok(*application.options, "topics", "delete", log.topic, "--force", "--yes")
    application.apply()
    sixfold.run_ok(*application.options, "rewind", application.name, "--to", "earliest", "--tables", "empty")
    with commands.running(sixfold, *application.run_command, ready="partitions assigned"):
        eventually_sync(lambda: application.count_next() > count + 2, "the table is rebuilt")


@pytest.mark.long
def test_doctor_counts_replicas(application: Application) -> None:
    application.create(application.changelog, {"cleanup.policy": "compact", "min.insync.replicas": "2"})
    with commands.running(application.sixfold, *application.run_command, ready="fewer replicas than"):
        assert application.count_next() == 1, "Kafka accepts the write"
    assert f"{application.changelog} (1 of 2)" in application.diagnose()
    details = application.sixfold.json(*application.options, "topics", "show", application.changelog)
    assert (details["settings"]["min.insync.replicas"], len(details["partitions"][0]["replicas"])) == ("2", 1)
    assert details["users"] == [{"name": application.name, "reasons": ["table totals"], "is_running": False}]


@pytest.mark.long
@pytest.mark.integrity
async def test_a_replica_misses_no_deletion_if_tombstones_expire_early(
    kafka: Bus, names: naming.Names, tmp_path: Path
) -> None:
    source = TopicPartition(await create_topic(kafka, names("in")), 0)
    group = names("f")
    log = TopicPartition(f"{group}.rows.changelog", 0)
    offsets = itertools.count(1)
    await kafka.publish([NewRecord(source.topic, b"") for _ in range(5_000)])
    async with brokers.administrator(kafka.url) as admin:
        settings = {**COMPACT_OFTEN, "delete.retention.ms": "100"}
        await brokers.create_topics(admin, [NewTopic(log.topic, 1, 1, topic_configs=settings)])
    # The tests' own bus expects that tombstones expire early.
    async with kafka.assign([source], group=group) as owner, open_bus(kafka.url, data_dir=tmp_path / "reader") as bus:

        async def put(key: bytes, value: bytes | None) -> None:
            await owner.commit(state={("rows", 0): {key: value}}, offsets={source: next(offsets)})

        async def is_tombstone_gone() -> bool:
            await put(b"other", b"closes the segment")
            async with kafka.assign([log]) as consumer:
                batches = reader.read_to_end(consumer, await reader.end_offsets(kafka, [log]))
                return b"deleted" not in [record.key async for records in batches for record in records]

        await put(b"deleted", b"old")
        assert await bus.read_row(group, "rows", 0, b"deleted") == b"old"
        await put(b"deleted", None)
        await waiting.eventually(is_tombstone_gone, "compaction has removed the tombstone", every_s=0.2)
        assert await bus.read_row(group, "rows", 0, b"deleted") is None


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.integrity
async def test_compaction_leaves_the_start_at_zero_in_rebuilt_and_restarted_replicas(
    java: None, tmp_path: Path
) -> None:
    """The check for deleted records relies on this behaviour of Kafka."""
    log = TopicPartition("compacted", 0)
    with brokers.local_directory(3) as (bootstrap, directory):
        async with brokers.administrator(bootstrap) as admin:
            settings = {**COMPACT_OFTEN, "min.insync.replicas": "1"}
            await brokers.create_topics(admin, [NewTopic(log.topic, -1, -1, {0: [1, 2]}, settings)])
        async with open_bus(f"kafka://{bootstrap}", data_dir=tmp_path) as bus:

            async def is_compacted() -> bool:
                await bus.publish([NewRecord(log.topic, b"value", b"key")])
                return (await read_records(bus, log.topic, 1))[0].offset > 3

            async def has_in_sync(*nodes: int) -> bool:
                description = (await bus.describe_topics([log.topic])).get(log.topic)
                return description is not None and set(description.partitions[0].in_sync_replicas) == set(nodes)

            await waiting.eventually(lambda: has_in_sync(1, 2), "the topic exists")
            await waiting.eventually(is_compacted, "the first records are gone", every_s=0.2)
            await asyncio.to_thread(brokers.stop_local, directory, 2)
            shutil.rmtree(directory / "broker-2" / "data" / "compacted-0")
            for stopped, leader in ((1, 2), (2, 1)):
                await asyncio.to_thread(brokers.start_local, directory, 3)
                await waiting.eventually(lambda: has_in_sync(1, 2), "the replica has caught up", every_s=0.2)
                await asyncio.to_thread(brokers.stop_local, directory, stopped)
                await waiting.eventually(functools.partial(has_in_sync, leader), "it leads", every_s=0.2)
                assert (await bus.offsets(log)).start == 0
                assert (await read_records(bus, log.topic, 1))[0].offset > 3


def define(topic: str) -> Any:
    def fill(namespace: dict[str, Any]) -> None:
        namespace.update(__annotations__={"key": str}, __module__=__name__)

    return types.new_class("Defined", (Event,), {"type": topic, "key": "key", "format": "json"}, fill)


async def count_later(event: Any, ctx: Context) -> None:
    ctx.table("totals").put(event.key, 1)
    output: Any = ctx.function.emits[0]
    ctx.schedule(datetime.timedelta(milliseconds=1), output(key=event.key))


async def start(bus: Bus, directory: Path, names: naming.Names, **options: Any) -> tuple[Process, asyncio.Task[None]]:
    """Starts a function with a table and timers, and waits until it has emitted an event."""
    source = define(await create_topic(bus, names("in")))
    output = define(await create_topic(bus, names("out")))
    options.setdefault("tables", "totals")
    on = [source, *options.pop("patterns", ())]
    declared = function(name=names("f"), on=on, emits=output, timers=True, **options)(count_later)
    process = Process(name=names("f"), data_dir=directory, registry=TypeRegistry([source, output]), bus=bus)
    settings = dataclasses.replace(DEFAULT, topics_s=0.05)
    task = asyncio.create_task(
        lifecycle.run_functions(process, [declared], stopping=process.stopping, settings=settings)
    )
    await bus.publish([create_record(source(key="a"), source="/test", clock=waiting.CLOCK)])
    await read_records(bus, names("out"), 1)
    return process, task


async def test_a_function_stops_when_its_changelog_loses_compaction(
    kafka: Bus, names: naming.Names, tmp_path: Path
) -> None:
    process, task = await start(kafka, tmp_path, names)
    try:
        await brokers.configure(kafka.url, f"{names('f')}.sixfold-timers.changelog", {"cleanup.policy": "delete"})
        await waiting.eventually(task.done, "the function stops", 10)
    finally:
        process.stopping.set()
        await asyncio.wait([task])
    with pytest.raises(DeclarationError, match=r"sixfold-timers\.changelog loses records"):
        await task


@pytest.mark.integrity
async def test_undeclared_timers_stop_a_function_and_create_no_changelog(
    kafka: Bus, names: naming.Names, tmp_path: Path
) -> None:
    source = define(await create_topic(kafka, names("in")))
    output = define(await create_topic(kafka, names("out")))
    undeclared = function(name=names("f"), on=source, emits=output, tables="totals")(count_later)
    await kafka.publish([create_record(source(key="a"), source="/test", clock=waiting.CLOCK)])

    process = Process(name=names("f"), data_dir=tmp_path, registry=TypeRegistry([source, output]), bus=kafka)
    with pytest.raises(DeclarationError, match="add timers=True"):
        await lifecycle.run_functions(process, [undeclared], stopping=asyncio.Event())
    assert await kafka.count_table_partitions(names("f"), "sixfold-timers") == 0


@pytest.mark.parametrize("has_pattern", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_a_function_requests_nothing_about_foreign_topics(
    cluster: buses.BusLocation,
    kafka: Bus,
    names: naming.Names,
    monkeypatch: pytest.MonkeyPatch,
    *,
    has_pattern: bool,
) -> None:
    """K9: in its start, takeover, standby, timers, dead letters and idle time. A pattern needs all names, but no more."""
    foreign = await create_topic(kafka, names("foreign"))
    requests: list[Any] = []
    send = BrokerConnection.send
    create_client = AIOKafkaClient.__init__

    def record_request(connection: Any, request: Any, *arguments: Any, **options: Any) -> Any:
        requests.append(request)
        return send(connection, request, *arguments, **options)

    def refresh_often(client: Any, **options: Any) -> None:
        create_client(client, **{**options, "metadata_max_age_ms": 100})

    monkeypatch.setattr(BrokerConnection, "send", record_request)
    monkeypatch.setattr(AIOKafkaClient, "__init__", refresh_often)
    async with buses.open_bus(cluster) as bus:
        patterns = [f"{names('in')}*"] if has_pattern else []
        process, task = await start(
            bus, cluster.data_dir, names, tables=TableSpec("totals", standby=True), patterns=patterns
        )
        try:
            await bus.delete_topic(f"{names('f')}.dlq")  # the function must then look at its topics
            await bus.publish([NewRecord(names("in"), b"invalid", b"a")])
            await waiting.eventually(lambda: bus.count_partitions([f"{names('f')}.dlq"]), "it creates the topic")
            await read_records(bus, f"{names('f')}.dlq", 1)
            await bus.delete_records(TopicPartition(names("in"), 0), 1)
            request_count = len(requests)
            await waiting.eventually(
                lambda: len(requests) > request_count + 100, "each client has refreshed its metadata"
            )
        finally:
            process.stopping.set()
            await task
    monkeypatch.undo()
    contents = [request if isinstance(request, RawRequest) else vars(request) for request in requests]
    assert not [content for content in contents if foreign in repr(content)]
    lists_all = any(isinstance(request, MetadataRequest) and request._topics is None for request in requests)
    lists_all |= any(isinstance(request, TopicVersionsRequest) and request._names is None for request in requests)
    assert lists_all == has_pattern
