"""Three brokers in zones a, b and c: who reads where, and what their deaths, restarts and leader moves leave whole."""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
from tests.cloud.volume.in_process_cluster import InProcessVolume
from tests.framework.kafka import pair_publisher
from tests.framework.kafka.conftest import lose_produce_responses, working
from tests.support import brokers, buses, naming, waiting
from tests.support.records import create_topic, publish_numbers, read_records, read_values, values

from sixfold import Context, function
from sixfold.bus import changelog_topics, open_bus
from sixfold.bus.base import Bus, BusError, NewRecord, Offsets, TopicPartition
from sixfold.bus.kafka import offsets
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client.broker_connection import BrokerConnection
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.state.tables import Tables
from sixfold.declaration.functions import AnyFunction
from sixfold.publisher import create_record
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.timeout(300)]
PARTITIONS = 4
MOVED_S = 60.0
"""How soon everything continues after a broker went: its session (4 s), elections, and a busy machine."""


class Cluster(NamedTuple):
    """Three brokers, and where they keep their data."""

    bootstrap: str
    directory: Path


@pytest.fixture(scope="module")
def cluster3(java: None) -> Iterator[Cluster]:
    with brokers.local_directory(3) as (bootstrap, directory):
        yield Cluster(bootstrap, directory)


async def test_a_consumer_reads_from_the_replica_in_its_zone(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SIXFOLD_ZONE", "b")
    ports = [int(address.rpartition(":")[2]) for address in cluster3.bootstrap.split(",")]
    fetch_ports: list[int] = []
    send = BrokerConnection.send

    def record_send(self: Any, request: Any, *arguments: Any, **kwargs: Any) -> Any:
        if type(request).__name__.startswith("FetchRequest"):
            fetch_ports.append(self.port)
        return send(self, request, *arguments, **kwargs)

    monkeypatch.setattr(BrokerConnection, "send", record_send)
    async with open_bus(f"kafka://{cluster3.bootstrap}", data_dir=tmp_path) as bus:
        topic = await create_topic(bus, naming.Names()("t"), 3)  # each broker leads one
        async with bus.assign([TopicPartition(topic, number) for number in range(3)]) as consumer:
            for number in range(3):
                await publish_numbers(bus, topic, 0, 10, partition=number)
            await waiting.collect(consumer, 30)
            goal = len(fetch_ports) + 6
            await waiting.eventually(
                lambda: len(fetch_ports) >= goal and len({*fetch_ports[-3:]}) == 1, "fetches go to one broker"
            )
            assert fetch_ports[-1] == ports[1]


@pytest.mark.integrity
async def test_live_events_of_concurrent_publishers_stay_in_order_across_topics(
    cluster3: Cluster, tmp_path: Path
) -> None:
    """The responses of different brokers have different ages, so a pair's second event is often fetched first."""
    url = f"kafka://{cluster3.bootstrap}"
    types = (pair_publisher.Second, pair_publisher.First)
    handled: dict[int, list[str]] = {number: [] for number in range(pair_publisher.PAIRS)}

    @function(on=types, name="pairs")
    async def note(event: pair_publisher.First | pair_publisher.Second, ctx: Context) -> None:
        handled[event.number].append(type(event).__name__)

    async with open_bus(url, data_dir=tmp_path, threaded=True) as bus:
        for cls in types:
            await create_topic(bus, cls.__event__.topic, PARTITIONS)
        await bus.publish([create_record(pair_publisher.First(number=0), source="/test", clock=waiting.CLOCK)])
        async with working(bus, tmp_path, note, events=types):
            await waiting.eventually(lambda: handled[0], "the function runs", MOVED_S)
            handled[0].clear()
            arguments = ["-m", pair_publisher.__name__, url, str(tmp_path)]
            process = await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=Path(__file__).parents[3])
            assert await process.wait() == 0
            await waiting.eventually(lambda: min(map(len, handled.values())) >= 2, "all pairs are handled", MOVED_S)
    assert [number for number, pair in handled.items() if pair != ["First", "Second"]] == []


@pytest.mark.integrity
async def test_a_position_beyond_the_end_of_a_replicated_partition_is_kept_for_a_while(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker that was cut off reports that too, until it has caught up. Later the consumer starts again."""
    monkeypatch.setattr(offsets, "LOST_AFTER_S", math.inf)
    is_lost = mock.create_autospec(
        offsets.LogTruncationDetector.is_lost, side_effect=offsets.LogTruncationDetector.is_lost
    )
    monkeypatch.setattr(offsets.LogTruncationDetector, "is_lost", is_lost)
    async with open_bus(f"kafka://{cluster3.bootstrap}", data_dir=tmp_path) as bus:
        partition = TopicPartition(await create_topic(bus, naming.Names()("t")), 0)
        await publish_numbers(bus, partition.topic, 0, 3, partition=0)
        async with bus.assign([partition]) as consumer:
            await consumer.seek(partition, 5)

            async def was_reported_twice() -> bool:
                assert not await consumer.fetch(wait_s=0.2)
                return bool(is_lost.call_count >= 2)

            await waiting.eventually(was_reported_twice, "the position is beyond the end")
            await publish_numbers(bus, partition.topic, 3, 7, partition=0)
            assert (await waiting.collect(consumer, 1))[0].offset == 5
            monkeypatch.setattr(offsets, "LOST_AFTER_S", 0.0)
            await consumer.seek(partition, 50)
            assert (await waiting.collect(consumer, 1))[0].offset == 0


@pytest.mark.integrity
async def test_a_table_is_restored_wholly_although_a_former_leader_reports_an_old_end(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker that was cut off does so for its first seconds back."""
    url = f"kafka://{cluster3.bootstrap}"
    group = naming.Names()("g")
    ranges = offsets.OffsetReader.fetch_ranges
    async with open_bus(url, data_dir=tmp_path / "first") as bus:
        partition = TopicPartition(await create_topic(bus, naming.Names()("t")), 0)
        await publish_numbers(bus, partition.topic, 0, 3, partition=0)
        async with bus.subscribe(group, [partition.topic]) as consumer:
            await waiting.collect(consumer, 3)
            for offset in (1, 2):
                await consumer.commit(state={("table", 0): {b"count": b"%d" % offset}}, offsets={partition: offset})
    old_ends = [Offsets(0, 2)] * 3  # the first row and its marker

    async def at_first_old(self: Any, partitions: Any) -> Any:
        is_changelog = all(topic_partition.topic.startswith(group) for topic_partition in partitions)
        return (
            dict.fromkeys(partitions, old_ends.pop()) if is_changelog and old_ends else await ranges(self, partitions)
        )

    monkeypatch.setattr(offsets.OffsetReader, "fetch_ranges", at_first_old)
    async with open_bus(url, data_dir=tmp_path / "second") as bus, bus.subscribe(group, [partition.topic]) as successor:
        assert (await waiting.collect(successor, 1))[0].offset == 2
        assert await successor.scan_rows("table", 0) == [(b"count", b"2")]


async def test_a_commit_after_an_unnoticed_election_is_not_reported_as_lost(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The local replica then has the former leader's epoch, and rows beyond its end, as after an unclean election."""
    url = f"kafka://{cluster3.bootstrap}"
    group = naming.Names()("g")
    monkeypatch.setattr(Tables, "_on_topic_versions", lambda *_: None)

    async def describe_changelog() -> Any:
        async with brokers.administrator(url) as admin:
            [description] = await admin.describe_topics([changelog_topics.format_topic_name(group, "table")])
        return description["partitions"][0]

    async def count_replicas_in_sync() -> int:
        return len((await describe_changelog())["isr"])

    async with open_bus(url, data_dir=tmp_path) as bus:
        partition = TopicPartition(await create_topic(bus, naming.Names()("t")), 0)
        await publish_numbers(bus, partition.topic, 0, 2, partition=0)
        async with bus.assign([partition], group=group) as consumer:
            await consumer.commit(state={("table", 0): {b"count": b"1"}}, offsets={partition: 1})
            await asyncio.to_thread(brokers.stop_local, cluster3.directory, (await describe_changelog())["leader"])
            await asyncio.to_thread(brokers.start_local, cluster3.directory, 3)
            await waiting.wait_until_equal(count_replicas_in_sync, 3, MOVED_S)
            await consumer.commit(state={("table", 0): {b"count": b"2"}}, offsets={partition: 2})

    async with open_bus(url, data_dir=tmp_path) as bus, bus.assign([partition], group=group) as successor:
        assert await successor.scan_rows("table", 0) == [(b"count", b"2")]
    assert not (tmp_path / "tables" / "lost").exists()


@pytest.mark.parametrize("name", ["gzip", "snappy", "lz4", "zstd"])
async def test_published_and_committed_records_are_compressed_as_set(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv("SIXFOLD_KAFKA_COMPRESSION", name)
    names = naming.Names()
    async with open_bus(f"kafka://{cluster3.bootstrap}", data_dir=tmp_path) as bus:
        topic = await create_topic(bus, names("in"))
        output = await create_topic(bus, names("out"))
        values = [b"%04d" % number + b"x" * 2000 for number in range(100)]
        await bus.publish([NewRecord(topic, value) for value in values])
        async with bus.subscribe(names("g"), [topic]) as consumer:
            outputs = [NewRecord(output, record.value) for record in await waiting.collect(consumer, 100)]
            await consumer.commit(records=outputs, offsets={TopicPartition(topic, 0): 100}, atomic=True)
        assert [record.value for record in await read_records(bus, output, 100)] == values
    for topic_name in (topic, output):
        sizes = [path.stat().st_size for path in cluster3.directory.glob(f"broker-*/data/{topic_name}-0/*.log")]
        assert sizes
        assert max(sizes) < 50_000


@pytest.mark.integrity
async def test_a_partition_without_replicas_is_away_with_its_zone_and_comes_back(
    cluster3: Cluster, tmp_path: Path
) -> None:
    """Publishes that were given up meanwhile do not block later ones."""
    settings = KafkaSettings(publish_timeout_s=2)
    async with KafkaBus(cluster3.bootstrap, data_dir=tmp_path, clock=waiting.CLOCK, settings=settings) as bus:
        await create_topic(bus, "zoned", 3, replication=1, replica_zones=("b", "a", "c"))
        await create_topic(bus, "spread")
        assert [(await bus.topics())[topic].replication for topic in ("zoned", "spread")] == [1, 3]

        async def is_stored(value: bytes, partition: int = 0) -> bool:
            with contextlib.suppress(BusError):
                return bool(await bus.publish([NewRecord("zoned", value, partition=partition)]))
            return False

        await waiting.eventually(lambda: is_stored(b"before"), "zone b stores records")
        await asyncio.to_thread(brokers.kill_local, cluster3.directory, 2)
        for _ in range(4):  # until the brokers have noticed (4 s), and aiokafka gives a batch up
            assert not await is_stored(b"meanwhile")
        await waiting.eventually(lambda: is_stored(b"x", 1), "zone a stores records")
        await waiting.eventually(lambda: is_stored(b"x", 2), "zone c stores records")
        await asyncio.to_thread(brokers.start_local, cluster3.directory, 3)
        await waiting.eventually(lambda: is_stored(b"after"), "zone b stores records again", MOVED_S)
        values = await read_values(bus, "zoned")
    assert (values[0], values[-1]) == (b"before", b"after")


@pytest.mark.integrity
async def test_a_batch_whose_response_is_lost_is_stored_once_by_the_next_leader(
    cluster3: Cluster, tmp_path: Path
) -> None:
    async with open_bus(f"kafka://{cluster3.bootstrap}", data_dir=tmp_path) as bus:
        topic = await create_topic(bus, naming.Names()("t"))
        await publish_numbers(bus, topic, 0, 1)
        leader = (await bus.describe_topics([topic]))[topic].partitions[0].leader
        assert leader is not None
        async with bus.assign([TopicPartition(topic, 0)]) as consumer:
            try:
                with lose_produce_responses(math.inf):
                    publishing = asyncio.create_task(bus.publish([NewRecord(topic, b"1"), NewRecord(topic, b"2")]))
                    assert values(await waiting.collect(consumer, 3)) == [0, 1, 2]
                    await asyncio.to_thread(brokers.stop_local, cluster3.directory, leader)
                assert [position.offset for position in await publishing] == [1, 2]
                await publish_numbers(bus, topic, 3, 1)
                assert values(await waiting.collect(consumer, 1, MOVED_S)) == [3]
            finally:
                await asyncio.to_thread(brokers.start_local, cluster3.directory, 3)


async def test_a_consumer_continues_when_the_broker_of_its_zone_returns(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader then refers it to a replica that its metadata lacks, and returns no records itself."""
    url = f"kafka://{cluster3.bootstrap.partition(',')[0]}"

    async def count_replicas_in_sync() -> int:
        async with brokers.administrator(url) as admin:
            [description] = await admin.describe_topics([topic])
        return len(description["partitions"][0]["isr"])

    monkeypatch.setenv("SIXFOLD_ZONE", "b")
    async with open_bus(url, data_dir=tmp_path) as bus:
        topic = await create_topic(bus, naming.Names()("t"), replication=3, replica_zones=("a",))
    await asyncio.to_thread(brokers.stop_local, cluster3.directory, 2)

    async with open_bus(url, data_dir=tmp_path) as bus, bus.assign([TopicPartition(topic, 0)]) as consumer:
        await publish_numbers(bus, topic, 0, 1)
        await waiting.collect(consumer, 1)
        await asyncio.to_thread(brokers.start_local, cluster3.directory, 3)
        await waiting.wait_until_equal(count_replicas_in_sync, 3, MOVED_S)
        for offset in range(1, 4):  # the leader may still respond to a fetch that was waiting
            await publish_numbers(bus, topic, offset, 1)
            assert [record.offset for record in await waiting.collect(consumer, 1)] == [offset]


class Counted(Event, type="cluster.counted", key="name"):
    """What goes in."""

    name: str
    number: int


class Summed(Event, type="cluster.summed", key="name"):
    """What comes out: how many of the name came so far."""

    name: str
    number: int
    times: int


class SummedOnce(Summed, type="cluster.summed-once", key="name"):
    """The same, exactly once."""


EVENTS = (Counted, Summed, SummedOnce)
REGISTRY = TypeRegistry(EVENTS)


def summing(result: type[Summed], name: str, **options: Any) -> AnyFunction:
    @function(on=Counted, emits=[result], name=name, tables=["times"], **options)
    async def add(counted: Counted, ctx: Context) -> None:
        table = ctx.table("times")
        times = await table.get(counted.name, 0) + 1
        table.put(counted.name, times)
        ctx.emit(result(name=counted.name, number=counted.number, times=times))

    return add


class Load:
    """Publishes and appends until `ending` is set, and knows what was acknowledged."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self.numbers: list[int] = []
        self.appended: list[bytes] = []
        self.outputs: dict[str, list[Any]] = {event_type.__event__.topic: [] for event_type in (Summed, SummedOnce)}
        self.ending = asyncio.Event()

    async def publish(self) -> None:
        while not self.ending.is_set():
            event = Counted(name=f"n{len(self.numbers) % 4}", number=len(self.numbers))
            await self._bus.publish([create_record(event, source="/test", clock=waiting.CLOCK)])
            self.numbers.append(event.number)

    async def append(self, writer: Any) -> None:
        while not self.ending.is_set():
            payload = b"%06d" % len(self.appended)
            await writer.append([payload], timeout_s=MOVED_S)
            self.appended.append(payload)

    async def read(self, topic: str) -> None:
        async with self._bus.assign([TopicPartition(topic, number) for number in range(PARTITIONS)]) as consumer:
            while True:
                for records in (await consumer.fetch(wait_s=0.2)).values():
                    self.outputs[topic] += [REGISTRY.decode(record.value or b"", record.headers) for record in records]

    async def wait_for_progress(self) -> None:
        """Return once more went in and came out everywhere: nobody is stuck."""
        lists: dict[str, list[Any]] = {"publishing": self.numbers, "the volume": self.appended, **self.outputs}
        for name, entries in lists.items():
            goal = len(entries) + 20
            await waiting.eventually(lambda: len(entries) >= goal, f"{name} goes on", MOVED_S)  # noqa: B023 - awaited here


@pytest.mark.long
@pytest.mark.integrity
async def test_restarted_brokers_lose_nothing_and_stop_no_client(cluster3: Cluster, tmp_path: Path) -> None:
    functions = [summing(Summed, "cluster-sum"), summing(SummedOnce, "cluster-sum-once", delivery="exactly-once")]
    faults: list[tuple[Callable[[Path, int], object], int]]
    faults = [(brokers.kill_local, 1), (brokers.start_local, 3), (brokers.stop_local, 2), (brokers.start_local, 3)]
    async with buses.open_bus(buses.BusLocation(f"kafka://{cluster3.bootstrap}", tmp_path)) as bus:
        for event in EVENTS:
            await create_topic(bus, event.__event__.topic, PARTITIONS)
        volume = InProcessVolume(bus, tmp_path)
        load = Load(bus)

        def all_handled() -> bool:
            return all(set(load.numbers) <= {output.number for output in outputs} for outputs in load.outputs.values())

        try:
            await volume.start("a1", "a2", "b1", "b2", "c1", "c2")
            async with (
                volume.writer() as writer,
                working(bus, tmp_path, *functions, events=EVENTS),
                asyncio.TaskGroup() as tasks,
            ):
                await writer.wait_until_ready()
                readers = [tasks.create_task(load.read(topic)) for topic in load.outputs]
                writers = [tasks.create_task(coroutine) for coroutine in (load.publish(), load.append(writer))]
                await load.wait_for_progress()
                for fault, argument in faults:
                    await asyncio.to_thread(fault, cluster3.directory, argument)
                    await load.wait_for_progress()
                load.ending.set()
                await asyncio.wait(writers)
                await waiting.eventually(all_handled, "every acknowledged event is handled", MOVED_S)
                for reader in readers:
                    reader.cancel()
                async with volume.client() as client:
                    read = await client.read(1, len(load.appended) + 10, timeout_s=MOVED_S)
        finally:
            await volume.close()
    once = load.outputs[SummedOnce.__event__.topic]
    assert sorted(output.number for output in once) == sorted(load.numbers)
    for name in ("n0", "n1", "n2", "n3"):
        times = [output.times for output in once if output.name == name]
        assert times == list(range(1, len(times) + 1)), "a table that lost or repeated an update"
    assert read.payloads[: len(load.appended)] == load.appended
