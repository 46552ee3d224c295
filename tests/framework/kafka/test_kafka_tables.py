"""Tables on Kafka: late writers, copies on disk, tables larger than memory."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import AsyncIterator, Collection, Mapping
from pathlib import Path
from unittest import mock

import pytest
from structlog.testing import capture_logs
from tests.framework.operations.test_table_files import import_lines
from tests.support import brokers, buses, disks, members, naming, waiting
from tests.support.payments import Payments
from tests.support.records import build_changelog_records, create_topic, publish_numbers, values

import sixfold.bus
from sixfold import TableSpec
from sixfold.bus import TopicSpec, changelog_topics, open_bus
from sixfold.bus.base import Bus, BusUnavailableError, Consumer, FencedError, Offsets, TopicPartition
from sixfold.bus.kafka import offsets
from sixfold.bus.kafka.state import restore, tables
from sixfold.bus.reader import end_offsets, read_last_records, read_to_end
from sixfold.operations.tables import erasure

pytestmark = pytest.mark.kafka
ROWS = 200_000
FORTY: dict[bytes, bytes | None] = {b"%02d" % number: b"old" for number in range(40)}


@pytest.mark.slow
@pytest.mark.parametrize("first", [True, False])
@pytest.mark.integrity
async def test_a_late_row_is_not_used(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, *, first: bool
) -> None:
    """The member sleeps between its last check and the broker."""
    topic = await create_topic(kafka, names("t"))
    group = names("g")
    partition = TopicPartition(topic, 0)
    await publish_numbers(kafka, topic, 0, 10)
    async with members.join_group(cluster, group, [topic]) as sleeper:
        await sleeper.fetch(10)
        if not first:
            await sleeper.commit({partition: 2}, state=[("table", 0, "k", "early")])
        await sleeper.call("never_rejoin")
        await sleeper.call("stop_at_next_row")
        commit_task = asyncio.create_task(sleeper.commit({partition: 4}, state=[("table", 0, "k", "late")]))
        await sleeper.wait_until_stopped()
        async with kafka.subscribe(group, [topic]) as successor:
            start = 0 if first else 2
            assert values(await waiting.collect(successor, 10 - start)) == list(range(start, 10))
            await successor.commit(state={("table", 0): {b"k": b"new"}}, offsets={partition: 8})
            os.kill(sleeper.pid, signal.SIGCONT)
            with pytest.raises(AssertionError, match="FencedError"):
                await commit_task
            await sleeper.kill()
            await successor.commit(state={("table", 0): {b"other": b"x"}}, offsets={partition: 9})
    async with kafka.subscribe(group, [topic]) as third:
        await waiting.wait_for_assignment(third, 1)
        assert await third.scan_rows("table", 0) == [(b"k", b"new"), (b"other", b"x")]
        assert values(await waiting.collect(third, 1)) == [9]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.integrity
async def test_a_table_can_be_larger_than_memory(cluster: buses.BusLocation, kafka: Bus, names: naming.Names) -> None:
    topic = await create_topic(kafka, names("t"))
    other = await create_topic(kafka, names("u"))
    group = names("g")
    await publish_numbers(kafka, topic, 0, 2)
    async with kafka.subscribe(group, [topic]) as consumer:
        await waiting.collect(consumer, 2)
        row = {("table", 0): {b"000000": b"first"}}
        await consumer.commit(state=row, offsets={TopicPartition(topic, 0): 1})
    for first in range(0, ROWS, 10_000):
        numbers = range(first, first + 10_000)
        rows = {b"%06d" % (number * 7919 % ROWS): b"%06d" % number + b"." * 594 for number in numbers}
        await kafka.publish(
            await build_changelog_records(kafka, group, {("table", 0): rows}, {TopicPartition(topic, 0): 1})
        )
    async with members.join_group(cluster, names("h"), [other]) as idle:
        plain_bytes = await idle.call("own_bytes")
    limit = plain_bytes + ROWS * 600 // 2
    async with members.join_group(cluster, group, [topic], own_bytes_max=limit) as member:
        keys = [*range(0, ROWS, 997), ROWS - 1]
        row_values = await member.call(
            "get", table="table", partition=0, keys=[f"{key * 7919 % ROWS:06}" for key in keys]
        )
        assert [int(value[:6]) for value in row_values] == keys


@pytest.mark.slow
@pytest.mark.parametrize("atomic", [False, True])
async def test_two_inputs_take_turns_at_one_table_without_a_rebalance(
    kafka: Bus, names: naming.Names, *, atomic: bool
) -> None:
    """Each input has its own producer, and a broker writes a transaction's marker after its response to the commit."""
    topics = [await create_topic(kafka, names(name)) for name in ("t", "u")]
    async with kafka.subscribe(names("g"), topics) as consumer:
        await waiting.wait_for_assignment(consumer, 2)
        for number in range(60):
            rows = {(table, 0): {b"k": b"%d" % number} for table in "abcdef"}
            await consumer.commit(state=rows, offsets={TopicPartition(topics[number % 2], 0): number}, atomic=atomic)
        assert await consumer.scan_rows("a", 0) == [(b"k", b"59")]


async def test_a_new_partition_is_independent(kafka: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy broker may not show the end of the others' changelog yet."""
    topic = await create_topic(kafka, names("t"), 2)
    group = names("g")
    zero, one = (TopicPartition(topic, number) for number in range(2))
    async with kafka.subscribe(group, [topic]) as consumer:
        await waiting.wait_for_assignment(consumer, 2)
        for offset in (1, 2):
            row = {("table", 0): {b"k": b"%d" % offset}}
            await consumer.commit(state=row, offsets={zero: offset})
        ranges = offsets.OffsetReader.fetch_ranges

        async def late(
            self: offsets.OffsetReader, partitions: Collection[TopicPartition]
        ) -> dict[TopicPartition, Offsets]:
            real_ranges = await ranges(self, partitions)
            return {
                partition: offsets._replace(end=max(0, offsets.end - 2)) for partition, offsets in real_ranges.items()
            }

        monkeypatch.setattr(offsets.OffsetReader, "fetch_ranges", late)
        rows = {("table", number): {b"k": b"3"} for number in range(2)}
        await consumer.commit(state=rows, offsets={zero: 3, one: 1})
        assert [await consumer.get_row("table", number, b"k") for number in range(2)] == [b"3", b"3"]


class Counting:
    """Members of one group on several machines, each with the data directory of its own, and a table that they fill."""

    def __init__(self, cluster: buses.BusLocation, group: str, topic: str) -> None:
        self._cluster = cluster
        self.group = group
        self._topic = topic
        self.changelog = TopicPartition(changelog_topics.format_topic_name(group, "table"), 0)

    def directory(self, machine: str) -> Path:
        return self._cluster.data_dir / machine

    @contextlib.asynccontextmanager
    async def member(self, machine: str, *, short: bool = False) -> AsyncIterator[Consumer]:
        """The group's member, as in production, or with `short` with the tests' short intervals."""
        directory = self.directory(machine)
        opening = (
            buses.open_bus(buses.BusLocation(self._cluster.url, directory))
            if short
            else sixfold.bus.open_bus(self._cluster.url, data_dir=directory)
        )
        async with opening as bus, bus.subscribe(self.group, [self._topic]) as consumer:
            await waiting.wait_for_assignment(consumer, 1)
            yield consumer

    async def put(self, consumer: Consumer, rows: Mapping[bytes, bytes | None], offset: int) -> None:
        await consumer.commit(state={("table", 0): rows}, offsets={TopicPartition(self._topic, 0): offset})

    async def restored(self, machine: str) -> tuple[int, dict[bytes, bytes]]:
        """How many rows a member there reads from the changelog, and the table as it then is."""
        with capture_logs() as logs:
            async with self.member(machine) as consumer:
                table = dict(await consumer.scan_rows("table", 0))
        return sum(log["rows"] for log in logs if log.get("action") == "tables.restored"), table


@pytest.fixture
async def counting(cluster: buses.BusLocation, kafka: Bus, names: naming.Names) -> Counting:
    """A group with forty rows, of which machine `one` has a copy."""
    group = Counting(cluster, names("g"), await create_topic(kafka, names("t")))
    await publish_numbers(kafka, names("t"), 0, 3)
    async with group.member("one") as consumer:
        await group.put(consumer, FORTY, 1)
    return group


async def test_a_restart_reads_only_what_was_added_since(counting: Counting) -> None:
    assert await counting.restored("one") == (0, FORTY)
    async with counting.member("two") as consumer:
        await counting.put(consumer, {b"00": b"new", b"01": None}, 2)
        await counting.put(consumer, {b"zz": b"new"}, 3)
    expected = {**FORTY, b"00": b"new", b"zz": b"new"}
    del expected[b"01"]
    assert await counting.restored("one") == (3, expected)
    assert await counting.restored("one") == (0, expected)
    assert await counting.restored("three") == (43, expected)


async def test_a_copy_that_missed_tombstones_is_not_used(counting: Counting, kafka: Bus) -> None:
    async with counting.member("two", short=True) as consumer:
        await counting.put(consumer, {b"00": None}, 2)

        async def is_tombstone_deleted() -> bool:
            await counting.put(consumer, {b"tick": b"x"}, 2)
            async with kafka.assign([counting.changelog]) as reader:
                batches = read_to_end(reader, await end_offsets(kafka, [counting.changelog]))
                return b"00" not in [record.key async for batch in batches for record in batch]

        # Made with a production's intervals, so compaction is told to hurry.
        hurried = {"segment.ms": "1000", "min.cleanable.dirty.ratio": "0.01", "delete.retention.ms": "500"}
        await brokers.configure(kafka.url, counting.changelog.topic, {"cleanup.policy": "compact", **hurried})
        await waiting.eventually(is_tombstone_deleted, "the tombstone is gone", 60)
    async with counting.member("one", short=True) as consumer:
        assert await consumer.get_row("table", 0, b"00") is None
        assert await consumer.get_row("table", 0, b"39") == b"old"


async def test_a_full_disk_under_the_copies_is_reported_and_nothing_is_lost(counting: Counting, kafka: Bus) -> None:
    with disks.small(counting.directory("small"), size="1m") as directory:
        async with counting.member("small") as consumer:
            await counting.put(consumer, {b"00": b"1"}, 2)
            disks.fill(directory / "ballast")
            last = 0

            async def until_full() -> None:
                nonlocal last
                for last in range(1, 1_000):  # what the disk did not take shows at the next commit
                    await counting.put(consumer, {b"00": b"%d" % last + bytes(10_000)}, 2)

            with pytest.raises(BusUnavailableError, match=str(directory)):
                await until_full()
            with pytest.raises((BusUnavailableError, FencedError)):
                await consumer.get_row("table", 0, b"00")
            (directory / "ballast").unlink()

            async def is_restored() -> bool:
                await consumer.fetch(wait_s=0.1)
                with contextlib.suppress(BusUnavailableError, FencedError):
                    return await consumer.get_row("table", 0, b"00") is not None
                return False

            await waiting.eventually(is_restored, "the tables are restored")
            row = await consumer.get_row("table", 0, b"00")
            assert row is not None
            assert int(row.rstrip(b"\0")) == last


async def test_a_reader_logs_nothing(kafka: Bus, names: naming.Names) -> None:
    """It runs in a user's script, where the log goes to standard output."""
    topic = await create_topic(kafka, names("t"))
    group = names("g")
    await publish_numbers(kafka, topic, 0, 1)
    async with kafka.subscribe(group, [topic]) as consumer:
        await waiting.collect(consumer, 1)
        await consumer.commit(state={("table", 0): {b"k": b"v"}}, offsets={TopicPartition(topic, 0): 1})
    with capture_logs() as logs:
        assert await kafka.read_rows(group, "table", 0) == [(b"k", b"v")]
    assert logs == []


@pytest.mark.slow
async def test_an_erased_row_leaves_a_changelog_that_gets_no_event(
    cluster: buses.BusLocation, kafka: Bus, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changelog_topics, "COMPACTION_LAG_MS_MAX", 10_000)
    monkeypatch.setattr(erasure, "MARGIN_MS", 5000)
    payments = Payments(cluster.url, cluster.data_dir, tables=TableSpec("totals", shared=True))
    await payments.handle([0])
    row = {"table": "totals", "partition": 0, "key": "total", "delete": True}
    await import_lines(kafka, payments.app.count, payments.directory, [row])

    async def is_erased() -> bool:
        log = TopicPartition(f"{payments.name}.totals.changelog", 0)
        records = await read_last_records(kafka, await end_offsets(kafka, [log]), 1000)
        return not any(record.key == b"total" and record.value for record in records)

    async with payments.running():
        await waiting.eventually(is_erased, "the value is gone", 60, every_s=0.5)


@pytest.mark.integrity
@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_partition_begins_while_the_tables_of_another_are_restored(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch, is_interrupted: bool
) -> None:
    group = names("g")
    topic = await create_topic(kafka, names("t"), 2)
    large = TopicPartition(topic, 0)
    small = TopicPartition(topic, 1)
    async with open_bus(cluster.url, data_dir=cluster.data_dir / "one") as bus, bus.subscribe(group, [topic]) as first:
        await first.commit(state={("table", 0): FORTY, ("table", 1): {b"k": b"old"}}, offsets={large: 0, small: 0})
    for number in range(2):
        await publish_numbers(kafka, topic, 10 * number, 3, partition=number)

    may_restore = threading.Event()
    read = restore.Restorer.read

    async def read_late(restorer: restore.Restorer, spans: restore.Spans, progress: restore.RestoreProgress) -> None:
        if any(log.partition == large.partition for log in spans):
            await waiting.eventually(may_restore.is_set, "the test lets it")
        await read(restorer, spans, progress)

    monkeypatch.setattr(restore.Restorer, "read", read_late)
    monkeypatch.setattr(tables, "STEP_OFFSETS_MAX", 20)
    listener = mock.AsyncMock()
    async with (
        open_bus(cluster.url, data_dir=cluster.data_dir / "two", threaded=True) as bus,
        bus.subscribe(group, [topic], listener=listener) as consumer,
    ):
        assert consumer.assignment() == {small}
        fetched = await waiting.eventually(lambda: consumer.fetch(records_max=1), "a record arrives")
        assert values(fetched[small]) == [10]
        assert await consumer.get_row("table", 1, b"k") == b"old"
        with pytest.raises(FencedError):
            await consumer.get_row("table", 0, b"00")
        await consumer.commit(state={("table", 1): {b"k": b"new"}}, offsets={small: 1})
        if is_interrupted:
            await kafka.alter_topic(TopicSpec(name=topic, partitions=3))
            await waiting.eventually(lambda: listener.on_revoked.await_count, "a rebalance begins")
            listener.on_revoked.assert_awaited_once_with([small])

        may_restore.set()
        await waiting.wait_for_assignment(consumer, 2 + is_interrupted)
        assert sorted(values(await waiting.collect(consumer, 5))) == [0, 1, 2, 11, 12]
        await consumer.commit(state={("table", 0): {b"zz": b"new"}}, offsets={large: 3, small: 3})
        assert dict(await consumer.scan_rows("table", 0)) == {**FORTY, b"zz": b"new"}
        assert await consumer.get_row("table", 1, b"k") == b"new"
