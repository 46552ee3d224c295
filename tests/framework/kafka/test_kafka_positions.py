"""Functions after another program has moved their offsets, and after a partition has lost its last records."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka import TopicPartition as KafkaPartition
from aiokafka.admin import NewTopic
from aiokafka.errors import NodeNotReadyError
from aiokafka.structs import OffsetAndMetadata
from structlog.testing import capture_logs
from tests.support import brokers, buses, naming, waiting
from tests.support.payments import DEADLINE_S, Payments
from tests.support.records import build_changelog_records, create_topic, publish_numbers, values

from sixfold import Publisher, TableSpec
from sixfold.bus import Bus, Consumer, Record, TopicPartition, open_bus, reader
from sixfold.bus.base import BusUnavailableError, NewRecord, PositionError
from sixfold.machine import times
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.state import queries
from sixfold.supervisor import entrypoint
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.aws_lambda import EventSourceMappingChanged
from sixfold_functions.aws_lambda import event_source_mappings
from sixfold_functions.aws_lambda.topics import MAPPINGS

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(400)]
Logs = Sequence[Mapping[str, Any]]


@pytest.fixture
def logs() -> Iterator[Logs]:
    with capture_logs() as captured:
        yield captured


async def move_offset(payments: Payments, offset: int, *, keeps_metadata: bool) -> None:
    """Commits as `kafka-consumer-groups.sh --reset-offsets` does, or as a tool that copies the metadata."""
    partition = KafkaPartition(*payments.partition)
    async with brokers.administrator(payments.url) as admin:
        metadata = (await admin.list_consumer_group_offsets(payments.name))[partition].metadata
    servers = payments.url.removeprefix("kafka://")
    async with AIOKafkaConsumer(bootstrap_servers=servers, group_id=payments.name, enable_auto_commit=False) as tool:
        tool.assign([partition])
        await tool.commit({partition: OffsetAndMetadata(offset, metadata if keeps_metadata else "")})


async def delete_topics(payments: Payments) -> None:
    async with brokers.administrator(payments.url) as admin:
        names = [name for name in await admin.list_topics() if name.startswith(payments.name)]
        await brokers.delete_topics(admin, names)


@pytest.mark.slow
@pytest.mark.integrity
async def test_after_a_reset_the_function_says_that_its_tables_are_ahead(
    cluster: buses.BusLocation, logs: Logs
) -> None:
    payments = Payments(cluster.url, cluster.data_dir, tables=TableSpec("totals", shared=True))
    await payments.handle(range(40))
    await move_offset(payments, 0, keeps_metadata=False)
    async with payments.running():
        await payments.wait_for_commit(40)
    (log,) = payments.select_logs(logs, "tables.ahead")
    assert (log["offset"], log["continues_at"], payments.app.HANDLED) == (0, 40, list(range(40)))
    await payments.repair(f"`{log['to_handle_again']}`", "empty")
    await payments.handle([40])
    assert (payments.app.HANDLED[40:], payments.total) == (list(range(41)), 41)
    await delete_topics(payments)


@pytest.mark.slow
@pytest.mark.integrity
async def test_metadata_that_was_moved_to_another_offset_is_not_used(cluster: buses.BusLocation, logs: Logs) -> None:
    payments = Payments(cluster.url, cluster.data_dir, ordering="key")
    payments.app.FAILING.add(10)
    await payments.handle(range(20))
    await move_offset(payments, 5, keeps_metadata=True)
    payments.declare(ordering="key")
    await payments.handle([20])
    assert dict.fromkeys(range(5, 21), 1) == payments.app.ATTEMPTS
    assert [log["offset"] for log in payments.select_logs(logs, "offset.moved")] == [5]
    await delete_topics(payments)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
async def test_a_table_can_be_removed_from_a_function_but_not_from_the_cluster(
    kafka: Bus, cluster: buses.BusLocation
) -> None:
    payments = Payments(
        cluster.url, cluster.data_dir, tables=[TableSpec("a", shared=True), TableSpec("b", shared=True)]
    )
    await payments.handle([0])
    await kafka.delete_topic(f"{payments.name}.a.changelog")
    await payments.publish([1])
    async with payments.running() as task:
        assert f"{payments.name}.a.changelog" in await payments.wait_for_error(task, 1)
    payments.declare(tables=TableSpec("b", shared=True))
    await payments.handle([2])
    assert payments.total == 3
    await delete_topics(payments)


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("deleted", ["a", "b", "ab"])
async def test_a_read_of_a_deleted_table_gets_the_error_of_its_function(
    kafka: Bus, cluster: buses.BusLocation, deleted: str
) -> None:
    """The committed offset names only the table `a`."""
    payments = Payments(cluster.url, cluster.data_dir, tables=[TableSpec(name, shared=True) for name in "ab"])
    await payments.handle([0])
    payments.declare(tables=[TableSpec(name, shared=True) for name in ("a", "b", "new")])
    tables = {
        name: queries.open_table(kafka, waiting.CLOCK, payments.app.count, name, partition=0)
        for name in payments.app.count.tables
    }
    assert [await table.scan() for table in tables.values()] == [[("total", 1)], [("total", 1)], []]
    for name in deleted:
        await kafka.delete_topic(f"{payments.name}.{name}.changelog")
    await waiting.wait_until_equal(lambda: kafka.count_table_partitions(payments.name, deleted[-1]), 0)

    table = tables[deleted[-1]]
    with pytest.raises(PositionError, match="or was deleted"):
        await table.scan()
    await payments.publish([1])
    async with payments.running() as task:  # it creates the changelog again
        message = await payments.wait_for_error(task, 1)
    with pytest.raises(PositionError) as raised:
        await table.get("total")
    assert str(raised.value).partition(". ")[0] == message.partition(". ")[0]
    await payments.repair(message, "keep")
    assert await table.get("total") is None
    await delete_topics(payments)


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("is_running", [False, True])
async def test_a_function_stops_if_its_copies_and_changelogs_were_deleted(
    kafka: Bus, cluster: buses.BusLocation, logs: Logs, *, is_running: bool
) -> None:
    payments = Payments(cluster.url, cluster.data_dir, tables=TableSpec("totals", shared=True), key_by="k")
    by_key = TopicPartition(f"{payments.name}.by-key", 0)
    await payments.publish(range(5))
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(payments.running())
        await payments.wait_for(4)
        await waiting.wait_until_equal(lambda: kafka.committed(f"{payments.name}.key-by"), {payments.partition: 5})
        await waiting.wait_until_equal(lambda: kafka.lag(payments.name, [by_key.topic]), {by_key: 0})
        if not is_running:
            await stack.aclose()
        spec = (await kafka.topics([by_key.topic]))[by_key.topic]
        async with brokers.administrator(payments.url) as admin:
            changelogs = [name for name in await admin.list_topics() if fnmatch(name, f"{payments.name}.*.changelog")]
            await admin.delete_topics([by_key.topic, *changelogs])
        await kafka.create_topics([spec])
        if is_running:
            await waiting.eventually(lambda: any(log.get("action") == "halt" for log in logs), "it stops", DEADLINE_S)

    await payments.publish([5])
    async with payments.running() as task:
        message = await payments.wait_for_error(task, 5)
    assert f"{by_key.topic} was created again" in message
    await payments.repair(message, "keep")
    await payments.handle([6])
    assert payments.total == 2
    await delete_topics(payments)


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_reader_without_a_group_notices_that_its_topic_was_created_again(
    kafka: Bus, names: naming.Names
) -> None:
    partition = TopicPartition(await create_topic(kafka, names("t")), 0)
    await publish_numbers(kafka, partition.topic, 0, 3)
    async with kafka.assign([partition]) as consumer:
        await waiting.collect(consumer, 3)
        consumer.pause([partition])
        await kafka.delete_topic(partition.topic)
        await create_topic(kafka, partition.topic)
        await publish_numbers(kafka, partition.topic, 3, 5)
        await waiting.wait_until_equal(lambda: read_position(consumer, partition), 0)
        consumer.resume([partition])
        assert values(await waiting.collect(consumer, 5)) == [3, 4, 5, 6, 7]
        assert await consumer.pop_truncations() == {partition: 0}


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_process_ends_and_serves_nothing_from_entries_that_the_log_has_lost(
    kafka: Bus, names: naming.Names, tmp_path: Path
) -> None:
    topic = await create_topic(kafka, names("t"))
    await kafka.publish([NewRecord(topic, None, b"key")])
    process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry(()), bus=kafka)
    view = process.create_topic_view(topic, lambda _: None)

    async def has_failed(age_s_max: float = 0.0) -> bool:
        try:
            await view.catch_up(age_s_max=age_s_max)
        except BusUnavailableError as error:
            return "has lost records" in str(error)
        assert not view.has_lost_records
        return False

    try:
        await view.catch_up()
        await kafka.delete_topic(topic)
        await create_topic(kafka, topic)
        with pytest.raises(BusUnavailableError, match="has lost records"):
            async with entrypoint.watch_bus(process):
                await waiting.eventually(has_failed, "the view has noticed the loss")
        assert process.stopping.is_set()
        assert await has_failed(math.inf)
    finally:
        await view.close()


@pytest.mark.slow
async def test_a_loss_of_records_is_a_change_of_the_topic(kafka: Bus, names: naming.Names) -> None:
    topic = await create_topic(kafka, names("t"))
    await publish_numbers(kafka, topic, 0, 3)
    async with contextlib.aclosing(reader.follow_changes(kafka, topic)) as changes:
        await anext(changes)
        await kafka.delete_topic(topic)
        await create_topic(kafka, topic)
        await asyncio.wait_for(anext(changes), DEADLINE_S)


@pytest.mark.slow
async def test_an_event_source_mapping_that_the_log_has_lost_is_removed(
    kafka: Bus, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = msgspec.structs.replace(MAPPINGS, name=names("mappings"))
    monkeypatch.setattr(event_source_mappings, "MAPPINGS", spec)
    process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry([EventSourceMappingChanged]), bus=kafka)
    mapping = EventSourceMappingChanged(
        uuid="lost",
        function="f",
        topic="t",
        consumer_group="g",
        starting_position="LATEST",
        modified_at_ms=0,
        enabled=False,
    )
    await kafka.create_topics([spec])
    await kafka.publish([create_record(mapping, source="/test", clock=process.clock, topic=spec.name)])
    mapping_runner = event_source_mappings.EventSourceMappingRunner(process, {})
    work = asyncio.create_task(mapping_runner.run(process.stopping))
    try:
        await waiting.eventually(lambda: mapping_runner._mappings, "it has read the mapping")
        await kafka.delete_topic(spec.name)
        await kafka.create_topics([spec])
        await waiting.eventually(lambda: not mapping_runner._mappings, "it has removed the mapping")
    finally:
        process.stopping.set()
        await work


async def test_a_reset_of_one_input_keeps_what_the_tables_reflect_of_another(kafka: Bus, names: naming.Names) -> None:
    """The group has no offsets, as after they have expired."""
    moved, other = [TopicPartition(await create_topic(kafka, names(name)), 0) for name in "ab"]
    await publish_numbers(kafka, other.topic, 0, 3)
    await kafka.create_tables(names("g"), ["table"], 1)
    await kafka.publish(await build_changelog_records(kafka, names("g"), {("table", 0): {b"k": b"v"}}, {other: 3}))
    await kafka.reset_offsets(names("g"), {moved: 0})
    async with kafka.assign([moved, other], group=names("g")) as consumer:
        assert consumer.position(other) == 3


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("repair", ["keep", "force"])
@pytest.mark.integrity
async def test_tables_do_not_count_a_partition_again_because_an_offset_is_beyond_its_end(
    cluster: buses.BusLocation, repair: str
) -> None:
    payments = Payments(cluster.url, cluster.data_dir, tables=TableSpec("totals", shared=True))
    await payments.handle(range(5))
    stopped_ms = await waiting.wait_for_next_ms() + 1
    await move_offset(payments, 50, keeps_metadata=False)
    await payments.publish([5])
    async with payments.running() as task:
        message = await payments.wait_for_error(task, 5)
    await payments.repair(message, repair, times.format_time(stopped_ms))
    await payments.handle([6])
    assert payments.total == 7
    await delete_topics(payments)


async def read_position(consumer: Consumer, partition: TopicPartition) -> int:
    await consumer.fetch(wait_s=0.1)
    return consumer.position(partition)


# A restored copy of partitions' directories. All cases share one restart of the broker.


class Disk:
    """The disk of a single broker, from which each of `cases` tasks takes a copy of one partition."""

    def __init__(self, bootstrap: str, directory: Path, scratch: Path, cases: int, logs: Logs) -> None:
        self.logs = logs
        self._url = f"kafka://{bootstrap}"
        self._directory = directory
        self._scratch = scratch
        self._barrier = asyncio.Barrier(cases)
        self._copies: dict[Path, Path] = {}

    def create(self, **options: Any) -> Payments:
        return Payments(self._url, self._scratch, **options)

    def copy(self, topic: str) -> None:
        source = self._directory / "broker-1" / "data" / f"{topic}-0"
        self._copies[source] = self._scratch / source.name
        shutil.copytree(source, self._copies[source], ignore=shutil.ignore_patterns("*index"))

    async def copy_changelog(self, payments: Payments) -> None:
        """Kafka writes a commit's marker after its response. A copy without it has a transaction that never ends."""
        log = TopicPartition(f"{payments.name}.totals.changelog", 0)
        async with payments.open_bus() as bus:
            end = (await bus.written_offsets([log]))[log].end

            async def has_marker() -> bool:
                return (await bus.offsets(log)).end >= end

            await waiting.eventually(has_marker, "the last transaction has its marker")
        self.copy(log.topic)

    async def restore(self) -> None:
        """Waits for all cases. Then stops the broker, puts the copies back, and starts it."""
        if await self._barrier.wait() == 0:
            await asyncio.to_thread(brokers.stop_local, self._directory, 1)
            for source, copy in self._copies.items():
                shutil.rmtree(source)
                shutil.move(copy, source)
            await asyncio.to_thread(brokers.start_local, self._directory)
        await self._barrier.wait()


def lose_input(new_count: int, *, is_running: bool, **options: Any) -> Callable[[Disk], Coroutine[Any, Any, None]]:
    async def case(disk: Disk) -> None:
        payments = disk.create(tables=TableSpec("totals", shared=True), **options)
        await payments.publish(range(100))
        disk.copy(payments.partition.topic)
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(payments.running())
            await payments.publish(range(100, 150))
            await payments.wait_for(149)
            await payments.wait_for_commit(150)
            if not is_running:
                await stack.aclose()
            await disk.restore()
            await payments.publish(range(150, 150 + new_count))
            if not is_running:
                await stack.enter_async_context(payments.running())
            await payments.wait_for(149 + new_count)
        end = 220 + new_count
        await payments.handle(range(end - 70, end))
        assert (payments.app.HANDLED, payments.total) == (list(range(end)), end)
        truncations = payments.select_logs(disk.logs, "log.truncated")
        assert {(log["position"], log["continues_at"]) for log in truncations} == {(150, 100)}

    case.__name__ = f"lose_input({new_count}, {is_running=}, {options})"
    return case


async def lose_input_behind_a_failing_event(disk: Disk) -> None:
    """The committed offset is still valid, but its metadata also describes lost records."""
    payments = disk.create(ordering="key")
    payments.app.FAILING.update({5, 12})
    await payments.publish(range(10))
    disk.copy(payments.partition.topic)
    await payments.handle(range(10, 20))
    await disk.restore()
    payments.declare(ordering="key")
    await payments.handle(range(20, 40))
    assert {5: 2, **dict.fromkeys(range(20, 40), 1)} == payments.app.ATTEMPTS


async def lose_input_behind_a_waiting_event(disk: Disk) -> None:
    """The checkpoint of time order also describes lost records, and the new ones are earlier than its frontier."""
    payments = disk.create(tables=TableSpec("totals", shared=True), ordering="time")
    now_ms = await waiting.wait_for_next_ms()
    await payments.publish(range(10), now_ms - 3000)
    disk.copy(payments.partition.topic)
    await payments.publish(range(10, 20), now_ms - 1000)
    await payments.publish([-1], now_ms + 1_800_000)
    async with payments.running():
        await payments.wait_for(19)
    await disk.restore()
    await payments.publish(range(20, 25), now_ms - 2000)
    await payments.handle([25])
    assert (payments.app.HANDLED, payments.total) == (list(range(26)), 26)


async def keep_everything(disk: Disk) -> None:
    """An election alone is no truncation."""
    payments = disk.create(tables=TableSpec("totals", shared=True))
    await payments.publish(range(10))
    async with payments.running():
        await payments.wait_for_commit(10)
        await disk.restore()
        await payments.publish([10])
        await payments.wait_for_commit(11)
    await payments.handle([11])
    assert (payments.app.HANDLED, payments.total) == (list(range(12)), 12)
    assert not payments.select_logs(disk.logs, "log.truncated")


def lose_changelog(repair: str, total: int, *, is_running: bool) -> Callable[[Disk], Coroutine[Any, Any, None]]:
    async def case(disk: Disk) -> None:
        payments = disk.create(tables=TableSpec("totals", shared=True))
        await payments.handle(range(10))
        await disk.copy_changelog(payments)
        async with contextlib.AsyncExitStack() as stack:
            task = await stack.enter_async_context(payments.running())
            await payments.publish(range(10, 15))
            await payments.wait_for_commit(15)
            if not is_running:
                await stack.aclose()
            await disk.restore()
            await payments.publish([15])
            if not is_running:
                task = await stack.enter_async_context(payments.running())
            message = await payments.wait_for_error(task, -1 if is_running else 15)
        async with payments.running() as task:
            assert await payments.wait_for_error(task, -1) == message
        await payments.repair(message, repair)
        await payments.handle([16])
        assert payments.total == total

    case.__name__ = f"lose_changelog({repair}, {is_running=})"
    return case


async def lose_rows_of_a_local_copy(disk: Disk) -> None:
    """Another machine makes the changelog longer again than this machine's copy."""
    payments = disk.create(tables=TableSpec("totals", shared=True))
    await payments.handle(range(10))
    await disk.copy_changelog(payments)
    async with payments.open_bus() as bus, bus.assign([payments.partition], group=payments.name) as consumer:
        await consumer.commit(state={("totals", 0): {b"lost": b""}}, offsets={payments.partition: 10})
    await disk.restore()
    async with open_bus(payments.url, data_dir=payments.directory / "other") as bus:
        await bus.reset_offsets(payments.name, {payments.partition: 10})
        async with bus.assign([payments.partition], group=payments.name) as consumer:
            await consumer.commit(state={("totals", 0): {b"new": b""}}, offsets={payments.partition: 10})
    async with payments.open_bus() as bus, bus.subscribe(payments.name, [payments.partition.topic]) as consumer:
        assert [await consumer.get_row("totals", 0, key) for key in (b"lost", b"new")] == [None, b""]
    assert list(payments.directory.glob("**/tables/lost/*.totals.changelog/0-*.jsonl")), "the local copy was saved"


async def lose_records_of_a_channel(disk: Disk) -> None:
    payments = disk.create()
    await payments.publish(range(10))
    disk.copy(payments.partition.topic)
    await payments.publish(range(10, 15))
    records: list[Record] = []
    async with payments.open_bus() as bus, bus.channel(payments.partition, 0) as channel:

        async def has_received(key: bytes) -> bool:
            records.extend(await channel.receive(wait_s=0.2))
            return any(record.key == key for record in records)

        await waiting.eventually(lambda: has_received(b"14"), "the old records arrive", DEADLINE_S)
        await disk.restore()
        await payments.publish(range(15, 25))
        await waiting.eventually(lambda: has_received(b"24"), "the new records arrive", DEADLINE_S)
    assert [record.key for record in records] == [b"%d" % number for number in range(25)]


class Numbers(list[int]):
    def apply(self, event: Any) -> None:
        self.append(event.n)


async def lose_records_of_a_view(disk: Disk) -> None:
    """As many new records arrive as were lost, so the end offset is the view's position again."""
    payments = disk.create()

    async def publish(bus: Bus, numbers: range) -> None:
        await Publisher(bus, source="/test").publish(*(payments.app.Pay(k="k", n=number) for number in numbers))

    await payments.publish([])
    async with payments.open_bus() as bus:
        process = Process(name="test", data_dir=payments.directory, registry=TypeRegistry([payments.app.Pay]), bus=bus)
        try:
            await publish(bus, range(3))
            disk.copy(payments.partition.topic)
            await publish(bus, range(3, 5))
            assert await process.view(payments.partition.topic, Numbers) == [0, 1, 2, 3, 4]
            await disk.restore()
            async with payments.open_bus() as other:
                await publish(other, range(5, 7))
            assert await process.view(payments.partition.topic, Numbers) == [0, 1, 2, 5, 6]
        finally:
            await process.resources.close()


CASES = [
    lose_input(80, is_running=True),
    lose_input(10, is_running=True, delivery="exactly-once"),
    lose_input(80, is_running=False, delivery="exactly-once"),
    lose_input(10, is_running=False),
    lose_input_behind_a_waiting_event,
    lose_input_behind_a_failing_event,
    keep_everything,
    lose_changelog("empty", 17, is_running=True),
    lose_changelog("keep", 12, is_running=False),
    lose_rows_of_a_local_copy,
    lose_records_of_a_channel,
    lose_records_of_a_view,
]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
async def test_readers_continue_where_a_restored_partition_diverges(java: None, tmp_path: Path, logs: Logs) -> None:
    with brokers.local_directory(1) as (bootstrap, directory):
        disk = Disk(bootstrap, directory, tmp_path, len(CASES), logs)
        results = await asyncio.gather(*(case(disk) for case in CASES), return_exceptions=True)
    failures = [error for error in results if isinstance(error, Exception)]
    for case, error in zip(CASES, results, strict=True):
        if error is not None:
            error.add_note(case.__name__)
    if failures:
        raise ExceptionGroup("cases failed", failures)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
async def test_no_event_is_skipped_after_an_unclean_election(java: None, tmp_path: Path, logs: Logs) -> None:
    with brokers.local_directory(3) as (bootstrap, directory):
        payments = Payments(f"kafka://{bootstrap}", tmp_path, tables=TableSpec("totals", shared=True))
        settings = {"min.insync.replicas": "1", "unclean.leader.election.enable": "true"}
        async with brokers.administrator(payments.url) as admin:
            await brokers.create_topics(admin, [NewTopic(payments.partition.topic, -1, -1, {0: [1, 2]}, settings)])
        await payments.publish(range(1000))
        async with payments.running():
            await payments.wait_for_commit(1000)
            await asyncio.to_thread(brokers.stop_local, directory, 2)
            await payments.publish(range(1000, 1050))
            await payments.wait_for_commit(1050)
            await asyncio.to_thread(brokers.kill_local, directory, 1)
            (directory / "broker-1").rename(directory / "lost")
            await asyncio.to_thread(brokers.start_local, directory, 3)

            async def is_leader_elected() -> bool:
                async with payments.open_bus() as bus, brokers.administrator(payments.url) as admin:
                    try:
                        (topic,) = await admin.describe_topics([payments.partition.topic])
                    except NodeNotReadyError:  # the client has chosen the killed broker, which is not fenced yet
                        return False
                    return topic["partitions"][0]["leader"] == 2 and (await bus.offsets(payments.partition)).end == 1000

            await waiting.eventually(is_leader_elected, "broker 2 leads", 60, every_s=1)
            await payments.publish(range(1050, 1130))
            await payments.wait_for(1129)
    assert (payments.app.HANDLED, payments.total) == (list(range(1130)), 1130)
    assert {log["continues_at"] for log in payments.select_logs(logs, "log.truncated")} == {1000}
