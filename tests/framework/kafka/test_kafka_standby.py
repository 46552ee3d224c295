"""Standby copies: a member that takes a partition over already has most of its rows, and no wrong ones."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Iterable, MutableMapping, Sequence
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.support import buses, members, naming, waiting
from tests.support.records import build_changelog_records, create_topic, publish_numbers

from sixfold.bus import changelog_topics, open_bus
from sixfold.bus.base import Bus, Cleanup, Consumer, FencedError, TopicPartition, TopicSpec
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.state import restore
from sixfold.bus.kafka.state.store import StateStore
from sixfold.machine import clock as clocks

pytestmark = pytest.mark.kafka
NEVER_S = 3600.0
OFTEN_S = 0.05
Logs = Iterable[MutableMapping[str, Any]]


class Clock(clocks.SystemClock):
    """The machine's clock, whose wall clock can be set ahead; it counts a standby's looks."""

    def __init__(self) -> None:
        self.ahead_s = 0.0
        self.polls = 0

    async def sleep(self, seconds: float) -> None:
        self.polls += seconds == OFTEN_S
        await super().sleep(seconds)

    def now(self) -> float:
        return super().now() + self.ahead_s


class TwoMembers:
    """A group of two on two machines: `first_member` goes, the survivor takes over."""

    def __init__(self, cluster: buses.BusLocation, group: str, topic: str) -> None:
        self.cluster = cluster
        self.group = group
        self.topic = topic
        self.clock = Clock()

    @contextlib.asynccontextmanager
    async def first_member(self, name: str = "one") -> AsyncIterator[Consumer]:
        async with (
            open_bus(self.cluster.url, data_dir=self.cluster.data_dir / name) as bus,  # keeps tombstones for a day
            bus.subscribe(self.group, [self.topic]) as consumer,
        ):
            yield consumer

    async def put(self, first_member: Consumer, number: int, keys: Sequence[int], value: bytes = b"old") -> None:
        await first_member.commit(
            offsets={TopicPartition(self.topic, number): 1},
            state={("table", number): {b"%04d" % key: value for key in keys}},
        )

    @contextlib.asynccontextmanager
    async def survivor(self, *, standby_s: float = NEVER_S) -> AsyncIterator[Consumer]:
        """The other member, which holds one partition at first."""
        settings = KafkaSettings(session_timeout_s=6.0, standby_s=standby_s)
        bootstrap = self.cluster.url.removeprefix("kafka://")
        directory = self.cluster.data_dir / "survivor"
        bus = KafkaBus(bootstrap, data_dir=directory, clock=self.clock, settings=settings)
        async with bus, bus.subscribe(self.group, [self.topic], standby=True) as consumer:
            await waiting.wait_for_assignment(consumer, 1)
            yield consumer

    async def wait_for_next_poll(self) -> None:
        """Return once a standby has started and ended a look."""
        polls = self.clock.polls
        await waiting.eventually(lambda: self.clock.polls >= polls + 2, "it has looked again")

    async def wait_for_first_partition(self, first_member: Consumer, consumer: Consumer) -> int:
        """The number that `first_member` has, once it has it."""

        def stable_assignment() -> frozenset[TopicPartition]:
            own_partitions = consumer.assignment()
            others = first_member.assignment()
            return others if len(own_partitions) == len(others) == 1 and own_partitions != others else frozenset()

        (partition,) = await waiting.eventually(stable_assignment, "each has a partition")
        return partition.partition


@pytest.fixture
async def two(cluster: buses.BusLocation, kafka: Bus, names: naming.Names) -> TwoMembers:
    return TwoMembers(cluster, names("g"), await create_topic(kafka, names("t"), partitions=2))


def count_restored_rows(logs: Logs, kind: str = "tables") -> int:
    """Rows that were read, at takeovers or by standbys."""
    return sum(log["rows"] for log in logs if log.get("action") == f"{kind}.restored")


async def test_a_takeover_reads_only_what_the_standby_lacks(two: TwoMembers) -> None:
    async with contextlib.AsyncExitStack() as staying:
        first_member = await staying.enter_async_context(two.first_member())
        for number in (0, 1):
            await two.put(first_member, number, range(40))
        with capture_logs() as logs:
            async with two.survivor() as survivor:
                number = await two.wait_for_first_partition(first_member, survivor)
                await waiting.eventually(lambda: count_restored_rows(logs, "standby") == 40, "the standby has all")
                assert survivor.standby_lag == 0
                await two.put(first_member, number, [0, 1, 40], b"new")
                logs.clear()
                await staying.aclose()
                await waiting.wait_for_assignment(survivor, 2)
                rows_by_key = dict(await survivor.scan_rows("table", number))
    assert count_restored_rows(logs) == 3
    assert rows_by_key == {b"%04d" % key: b"new" if key in (0, 1, 40) else b"old" for key in range(41)}


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_standby_is_never_behind_what_its_partition_reflects(
    two: TwoMembers, kafka: Bus, names: naming.Names
) -> None:
    output = await create_topic(kafka, names("out"))
    place = buses.BusLocation(two.cluster.url, two.cluster.data_dir / "one")
    async with (
        members.join_group(place, two.group, [two.topic]) as first_member,
        two.survivor(standby_s=OFTEN_S) as survivor,
    ):
        ((_, own),) = await waiting.wait_for_assignment(survivor, 1)
        number = 1 - own
        await publish_numbers(kafka, two.topic, 0, 2000, partition=number)
        copying = asyncio.create_task(first_member.call("copy", output=output))
        end = TopicPartition(output, 0)

        async def amid() -> bool:
            return (await kafka.offsets(end)).end > 200 and survivor.standby_lag is not None

        await waiting.eventually(amid, "some is counted")
        os.kill(first_member.pid, signal.SIGKILL)
        with pytest.raises(AssertionError, match="the member is gone"):
            await copying
        await waiting.wait_for_assignment(survivor, 2)
        count = int(await survivor.get_row("count", number, b"records") or b"0")
        assert survivor.position(TopicPartition(two.topic, number)) == count
        async with kafka.assign([end]) as reader:
            assert len(await waiting.collect(reader, count)) == count < 2000
            assert not await reader.fetch(wait_s=0.5)


@pytest.mark.parametrize("hours", [0, 13])
async def test_a_takeover_finishes_a_standby_copy(
    two: TwoMembers, monkeypatch: pytest.MonkeyPatch, *, hours: int
) -> None:
    """Unless it started so long ago that compaction may have taken a tombstone of what it read first."""
    monkeypatch.setattr(restore, "STANDBY_PAUSE_FACTOR", 1e9)  # it rests forever after its first batch
    read = restore.Restorer.read

    async def late(restorer: restore.Restorer, spans: restore.Spans, watch: restore.RestoreProgress) -> None:
        if watch.pause_factor:
            two.clock.ahead_s = hours * 3600
        await read(restorer, spans, watch)

    monkeypatch.setattr(restore.Restorer, "read", late)
    async with contextlib.AsyncExitStack() as staying:
        first_member = await staying.enter_async_context(two.first_member())
        for number in (0, 1):
            for first in range(0, 4000, 1000):
                await two.put(first_member, number, range(first, first + 1000))
        async with two.survivor() as survivor:
            number = await two.wait_for_first_partition(first_member, survivor)
            await waiting.eventually(lambda: 0 < (survivor.standby_lag or 0) <= 3100, "a part is copied")
            with capture_logs() as logs:
                await staying.aclose()
                await waiting.wait_for_assignment(survivor, 2)
            assert len(await survivor.scan_rows("table", number)) == 4000
    assert (3000 <= count_restored_rows(logs) < 4000) if hours == 0 else (count_restored_rows(logs) == 4000)


async def test_a_standby_follows_a_changelog_that_is_made_again(two: TwoMembers, kafka: Bus) -> None:
    spec = TopicSpec(
        name=changelog_topics.format_topic_name(two.group, "table"),
        partitions=2,
        cleanup=Cleanup.COMPACT,
        retention_ms=None,
    )

    async def fill(number: int, prefix: str, count: int) -> None:
        rows = {("table", number): {b"%s%02d" % (prefix.encode(), key): b"x" for key in range(count)}}
        await kafka.publish(
            await build_changelog_records(kafka, two.group, rows, {TopicPartition(two.topic, number): 1})
        )

    await kafka.create_topics([spec])
    async with contextlib.AsyncExitStack() as staying:
        first_member = await staying.enter_async_context(two.first_member())
        with capture_logs() as logs:
            async with two.survivor(standby_s=OFTEN_S) as survivor:
                number = await two.wait_for_first_partition(first_member, survivor)
                await fill(number, "old", 40)
                await waiting.eventually(lambda: count_restored_rows(logs, "standby") == 40, "it has the old ones")
                await kafka.delete_topic(spec.name)
                await kafka.create_topics([spec])
                await fill(number, "new", 60)
                # More than 100 where one look met the old topic first and then the new one's end: the next makes it good.
                await waiting.eventually(lambda: count_restored_rows(logs, "standby") >= 100, "it has the new ones")
                await two.wait_for_next_poll()
                await staying.aclose()
                await waiting.wait_for_assignment(survivor, 2)
                rows_by_key = dict(await survivor.scan_rows("table", number))
    assert rows_by_key == {b"new%02d" % key: b"x" for key in range(60)}
    assert count_restored_rows(logs) == 0


async def test_a_standby_writes_to_no_copy_of_what_its_member_owns(
    two: TwoMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[tuple[int, set[int]]] = []
    store = StateStore.store

    async with two.first_member() as first_member, two.survivor(standby_s=OFTEN_S) as survivor:

        def record_store(state_store: StateStore, topic: str, partition: int, *args: Any) -> None:
            task = asyncio.current_task()
            if task is not None and task.get_name().endswith(" standby"):
                written.append((partition, {assigned.partition for assigned in survivor.assignment()}))
            store(state_store, topic, partition, *args)

        monkeypatch.setattr(StateStore, "store", record_store)

        async def is_copied() -> bool:
            """Both commit, unless the group is about to rebalance; whether the one's rows were copied."""
            number = await two.wait_for_first_partition(first_member, survivor)
            before = len(written)
            row = {("table", 1 - number): {b"mine": b"%d" % before}}
            with contextlib.suppress(FencedError):
                await two.put(first_member, number, [before])
                await survivor.commit(state=row, offsets={TopicPartition(two.topic, 1 - number): 1})
                await two.wait_for_next_poll()
            return len(written) > before

        for _ in range(2):
            await waiting.eventually(is_copied, "the one's rows are copied")
            async with two.first_member("third"):  # without a partition or in place of another
                pass
    assert not [write for write in written if write[0] in write[1]]


@pytest.mark.parametrize(("delay_s", "restored_rows"), [(NEVER_S, 0), (0.0, 40)])
async def test_the_copy_of_a_partition_that_has_left_is_deleted_after_a_delay(
    two: TwoMembers, delay_s: float, restored_rows: int
) -> None:
    settings = KafkaSettings(unowned_replica_s=delay_s)
    bootstrap = two.cluster.url.removeprefix("kafka://")
    bus = KafkaBus(bootstrap, data_dir=two.cluster.data_dir / "staying", clock=two.clock, settings=settings)
    async with bus, bus.subscribe(two.group, [two.topic]) as staying:
        for number in (0, 1):
            await two.put(staying, number, range(40))
        with capture_logs() as logs:
            async with two.first_member() as other:
                await two.wait_for_first_partition(other, staying)
                logs.clear()
            await waiting.wait_for_assignment(staying, 2)
        assert [len(await staying.scan_rows("table", number)) for number in (0, 1)] == [40, 40]
    assert count_restored_rows(logs) == restored_rows
