"""Three brokers in zones a, b and c: who reads where, and what their deaths, restarts and leader moves leave whole."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from aiokafka.conn import AIOKafkaConnection
from tests.functions.volume.in_process_cluster import InsideVolume
from tests.support import brokers, buses, naming, waiting
from tests.support.records import make, numbered

from sixfold import Context, function
from sixfold.bus import open_bus
from sixfold.bus.base import Bus, NewRecord, Offsets, TopicPartition
from sixfold.bus.kafka import offsets
from sixfold.function import AnyFunction
from sixfold.process import Process
from sixfold.publisher import record_of
from sixfold.worker import runner
from sixfold_events import Event
from sixfold_events.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.timeout(300)]
PARTITIONS = 4
MOVED_S = 60.0
"""How soon everything goes on after a broker went: its session (4 s), elections, and a busy machine."""


class Cluster(NamedTuple):
    """Three brokers, and where they keep their data."""

    bootstrap: str
    folder: Path


@pytest.fixture(scope="module")
def cluster3(java: None) -> Iterator[Cluster]:
    with brokers.local_folder(3) as (bootstrap, folder):
        yield Cluster(bootstrap, folder)


@pytest.mark.parametrize("zone", ["a", "b", "c"])
async def test_a_consumer_reads_from_the_replica_in_its_zone(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, zone: str
) -> None:
    monkeypatch.setenv("SIXFOLD_ZONE", zone)
    ports = [int(each.rpartition(":")[2]) for each in cluster3.bootstrap.split(",")]
    asked: list[int] = []
    send = AIOKafkaConnection.send

    def noting(self: Any, request: Any, *arguments: Any, **named: Any) -> Any:
        if type(request).__name__.startswith("FetchRequest"):
            asked.append(self.port)
        return send(self, request, *arguments, **named)

    monkeypatch.setattr(AIOKafkaConnection, "send", noting)
    async with open_bus(f"kafka://{cluster3.bootstrap}", data_dir=tmp_path) as bus:
        topic = await make(bus, naming.Names()("t"), 3)  # each broker leads one
        async with bus.assign([TopicPartition(topic, number) for number in range(3)]) as consumer:
            for number in range(3):
                await numbered(bus, topic, 0, 10, partition=number)
            await waiting.collect(consumer, 30)
            goal = len(asked) + 6
            await waiting.eventually(lambda: len(asked) >= goal and len({*asked[-3:]}) == 1, "fetches go to one broker")
            assert asked[-1] == ports["abc".index(zone)]


async def test_a_position_beyond_the_end_of_a_replicated_partition_is_kept_for_a_while(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker that was cut off reports that too, until it has caught up. Later the consumer begins again."""
    monkeypatch.setattr(offsets, "LOST_AFTER_S", math.inf)
    reported: list[int] = []
    is_lost = offsets.BeyondTheEnd.is_lost

    def noting(self: Any, client: Any, partition: TopicPartition, offset: int, now_s: float) -> bool:
        reported.append(offset)
        return is_lost(self, client, partition, offset, now_s)

    monkeypatch.setattr(offsets.BeyondTheEnd, "is_lost", noting)
    async with open_bus(f"kafka://{cluster3.bootstrap}", data_dir=tmp_path) as bus:
        partition = TopicPartition(await make(bus, naming.Names()("t")), 0)
        await numbered(bus, partition.topic, 0, 3, partition=0)
        async with bus.assign([partition]) as consumer:
            await consumer.seek(partition, 5)

            async def was_reported_twice() -> bool:
                assert not await consumer.fetch(wait_s=0.2)
                return len(reported) >= 2

            await waiting.eventually(was_reported_twice, "the position is beyond the end")
            await numbered(bus, partition.topic, 3, 7, partition=0)
            assert (await waiting.collect(consumer, 1))[0].offset == 5
            monkeypatch.setattr(offsets, "LOST_AFTER_S", 0.0)
            await consumer.seek(partition, 50)
            assert (await waiting.collect(consumer, 1))[0].offset == 0


async def test_a_table_is_restored_wholly_although_a_former_leader_reports_an_old_end(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker that was cut off does so for its first seconds back."""
    url, group, ranges = f"kafka://{cluster3.bootstrap}", naming.Names()("g"), offsets.OffsetReader.ranges
    async with open_bus(url, data_dir=tmp_path / "first") as bus:
        partition = TopicPartition(await make(bus, naming.Names()("t")), 0)
        await numbered(bus, partition.topic, 0, 3, partition=0)
        async with bus.subscribe(group, [partition.topic]) as consumer:
            await waiting.collect(consumer, 3)
            for offset in (1, 2):
                await consumer.commit(state={("table", 0): {b"count": b"%d" % offset}}, offsets={partition: offset})
    old_ends = [Offsets(0, 2)] * 3  # the first row and its marker

    async def at_first_old(self: Any, partitions: Any) -> Any:
        is_changelog = all(each.topic.startswith(group) for each in partitions)
        return (
            dict.fromkeys(partitions, old_ends.pop()) if is_changelog and old_ends else await ranges(self, partitions)
        )

    monkeypatch.setattr(offsets.OffsetReader, "ranges", at_first_old)
    async with open_bus(url, data_dir=tmp_path / "second") as bus, bus.subscribe(group, [partition.topic]) as heir:
        assert (await waiting.collect(heir, 1))[0].offset == 2
        assert await heir.scan_rows("table", 0) == [(b"count", b"2")]


@pytest.mark.parametrize("name", ["gzip", "snappy", "lz4", "zstd"])
async def test_what_is_published_is_compressed_as_set(
    cluster3: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv("SIXFOLD_KAFKA_COMPRESSION", name)
    names = naming.Names()
    async with open_bus(f"kafka://{cluster3.bootstrap}", data_dir=tmp_path) as bus:
        topic, output = await make(bus, names("in")), await make(bus, names("out"))
        values = [b"%04d" % number + b"x" * 2000 for number in range(100)]
        await bus.publish([NewRecord(topic, value) for value in values])
        async with bus.subscribe(names("g"), [topic]) as consumer:
            found = await waiting.collect(consumer, 100)
            assert [record.value for record in found] == values
            await consumer.commit(
                records=[NewRecord(output, value) for value in values],
                offsets={TopicPartition(topic, 0): 100},
                atomic=True,
            )
        async with bus.assign([TopicPartition(output, 0)]) as consumer:
            assert [record.value for record in await waiting.collect(consumer, 100)] == values
    for each in (topic, output):
        sizes = [path.stat().st_size for path in cluster3.folder.glob(f"broker-*/data/{each}-0/*.log")]
        assert sizes
        assert max(sizes) < 50_000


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


def summing(result: type[Summed], name: str, **options: Any) -> AnyFunction:
    @function(on=Counted, emits=[result], name=name, tables=["times"], **options)
    async def add(counted: Counted, ctx: Context) -> None:
        table = ctx.table("times")
        times = await table.get(counted.name, 0) + 1
        table.put(counted.name, times)
        ctx.emit(result(name=counted.name, number=counted.number, times=times))

    return add


class Load:
    """Publishes and appends until told to end, and knows what was acknowledged."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self.numbers: list[int] = []
        self.appended: list[bytes] = []
        self.outputs: dict[str, list[Any]] = collections.defaultdict(list)
        self._ending = asyncio.Event()
        self._next = 0

    async def publish(self) -> None:
        while not self._ending.is_set():
            number, self._next = self._next, self._next + 1
            event = Counted(name=f"n{number % 4}", number=number)
            await self._bus.publish([record_of(event, source="/test", clock=waiting.CLOCK)])
            self.numbers.append(number)

    async def append(self, append: Callable[[list[bytes]], Awaitable[Any]]) -> None:
        while not self._ending.is_set():
            payload = b"%06d" % len(self.appended)
            await append([payload])
            self.appended.append(payload)

    async def read(self, topic: str, registry: TypeRegistry) -> None:
        places = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        async with self._bus.assign(places) as consumer:
            while True:
                for records in (await consumer.fetch(wait_s=0.2)).values():
                    self.outputs[topic] += [registry.decode(each.value or b"", each.headers) for each in records]

    def end(self) -> None:
        self._ending.set()

    async def grown(self, by: int = 5) -> None:
        """Return once so much more went in and came out everywhere: nobody is stuck."""
        goals = {topic: len(found) + by for topic, found in self.outputs.items()}
        numbers, appended = len(self.numbers) + by, len(self.appended) + by

        def reached() -> bool:
            moved = all(len(self.outputs[topic]) >= goal for topic, goal in goals.items())
            return moved and len(self.numbers) >= numbers and len(self.appended) >= appended

        try:
            await waiting.eventually(reached, "publishing, both functions and the volume go on", MOVED_S)
        except AssertionError as error:
            now = {topic: len(found) for topic, found in self.outputs.items()}
            raise AssertionError(
                f"{error}: published {len(self.numbers)} of {numbers}, appended {len(self.appended)} of {appended}, "
                f"came out {now} of {goals}"
            ) from None


@contextlib.asynccontextmanager
async def tasks(*work: Any) -> AsyncIterator[None]:
    """Run `work` beside the block; an error of one is the block's."""
    async with asyncio.TaskGroup() as group:
        running_ = [group.create_task(each) for each in work]
        yield
        for each in running_:
            each.cancel()


async def test_restarted_brokers_lose_nothing_and_stop_no_client(cluster3: Cluster, tmp_path: Path) -> None:
    place = buses.Place(f"kafka://{cluster3.bootstrap}", tmp_path)
    registry = TypeRegistry([Counted, Summed, SummedOnce])
    async with buses.open_bus(place) as bus:
        for event in (Counted, Summed, SummedOnce):
            await make(bus, event.__event__.topic, PARTITIONS)
        process = Process(name="cluster", data_dir=tmp_path, registry=registry, bus=bus)
        volume = InsideVolume(bus, tmp_path)
        load = Load(bus)
        load.outputs = {Summed.__event__.topic: [], SummedOnce.__event__.topic: []}
        functions = [
            summing(Summed, "cluster-sum"),
            summing(SummedOnce, "cluster-sum-once", delivery="exactly-once"),
        ]
        working = runner.run_functions(process, functions, stopping=process.stopping)
        try:
            await volume.start("a1", "a2", "b1", "b2", "c1", "c2")
            async with volume.writer() as writer:
                await writer.established()
                readers = [load.read(topic, registry) for topic in load.outputs]
                async with tasks(working, *readers):
                    async with asyncio.TaskGroup() as loading:
                        loading.create_task(load.publish())
                        loading.create_task(load.append(lambda some: writer.append(some, timeout_s=MOVED_S)))
                        await load.grown()
                        await asyncio.to_thread(brokers.kill_local, cluster3.folder, 1)
                        await load.grown()
                        await asyncio.to_thread(brokers.start_local, cluster3.folder, 3)
                        await load.grown()
                        await asyncio.to_thread(brokers.stop_local, cluster3.folder, 2)
                        await load.grown()
                        await asyncio.to_thread(brokers.start_local, cluster3.folder, 3)
                        await load.grown()
                        load.end()

                    def handled() -> bool:
                        wanted = set(load.numbers)
                        return all(wanted <= {each.number for each in found} for found in load.outputs.values())

                    await waiting.eventually(handled, "every acknowledged event is handled", MOVED_S)
                    process.stopping.set()
                async with volume.client() as client:
                    read = await client.read(1, len(load.appended) + 10, timeout_s=MOVED_S)
        finally:
            await volume.close()
    once = load.outputs[SummedOnce.__event__.topic]
    assert sorted(each.number for each in once) == sorted(load.numbers)
    for name in ("n0", "n1", "n2", "n3"):
        times = [each.times for each in once if each.name == name]
        assert times == list(range(1, len(times) + 1)), "a table that lost or repeated an update"
    assert read.payloads[: len(load.appended)] == load.appended
