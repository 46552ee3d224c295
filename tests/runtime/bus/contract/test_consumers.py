"""The contract of the bus: positions, fetches and invalid arguments."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Awaitable

import msgspec
import pytest
from tests.support import buses, naming, waiting
from tests.support.records import contents, everything, make, numbered, values

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import EARLIEST, LATEST, Bus, Consumer, FencedError, NewRecord, Record, Start, TopicPartition
from sixfold.clock import SystemClock, now_ms
from sixfold.gateway.function_status import PARTITIONS_MAX, OldestRecordTimes


async def test_fetch_skips_a_paused_partition_until_it_is_resumed(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 2)
    zero, one = TopicPartition(topic, 0), TopicPartition(topic, 1)
    await bus.publish([NewRecord(topic, b"%d" % i, partition=i % 2) for i in range(10)])
    async with waiting.member(bus, names("g"), [topic], 2) as consumer:
        consumer.pause([zero])
        assert {record.partition for record in await waiting.collect(consumer, 5)} == {1}
        assert await consumer.fetch(wait_s=0.5) == {}
        assert consumer.assignment() == {zero, one}
        consumer.resume([zero])
        assert values(await waiting.collect(consumer, 5)) == [0, 2, 4, 6, 8]


async def test_assigned_partitions_are_read_without_a_group(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 3)
    await bus.publish([NewRecord(topic, b"%d" % i, partition=i % 3) for i in range(9)])
    two = TopicPartition(topic, 2)
    async with bus.assign([two]) as consumer, bus.assign([two]) as beside:
        assert consumer.assignment() == {two}
        assert values(await waiting.collect(consumer, 3)) == [2, 5, 8]
        assert values(await waiting.collect(beside, 3)) == [2, 5, 8]
        with pytest.raises(errors.UsageError):
            await consumer.commit(offsets={two: 3})


async def test_lag_is_the_number_of_uncommitted_records(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 2)
    zero, one = TopicPartition(topic, 0), TopicPartition(topic, 1)
    await bus.publish([NewRecord(topic, b"x", partition=i % 2) for i in range(10)])
    assert await bus.lag(names("g"), [topic]) == {zero: 5, one: 5}
    async with waiting.member(bus, names("g"), [topic], 2) as consumer:
        await consumer.commit(offsets={zero: 2})
        assert await bus.lag(names("g"), [topic]) == {zero: 3, one: 5}
        await consumer.commit(offsets={zero: 5, one: 5})
    assert await bus.lag(names("g"), [topic]) == {zero: 0, one: 0}
    assert await bus.lag(names("other"), [topic]) == {zero: 5, one: 5}


STAMP_MS = 1_700_000_000_000


@pytest.mark.parametrize("pinned", [False, True])
async def test_start_latest_still_reads_the_topics_in_whole_from_the_first_record(
    bus: Bus, names: naming.Names, *, pinned: bool
) -> None:
    latest, whole = await make(bus, names("t")), await make(bus, names("u"))
    await numbered(bus, latest, 0, 2)
    await numbered(bus, whole, 5, 2)
    start, partitions = LATEST._replace(whole=(whole,)), [TopicPartition(latest, 0), TopicPartition(whole, 0)]
    async with (
        bus.assign(partitions, start=start)
        if pinned
        else waiting.member(bus, names("g"), [latest, whole], 2, start=start)
    ) as consumer:
        await numbered(bus, latest, 2, 1)
        assert sorted(values(await waiting.collect(consumer, 3))) == [2, 5, 6]


@pytest.mark.parametrize("pinned", [False, True])
async def test_a_committed_offset_beyond_the_end_starts_at_the_first_record(
    bus: Bus, names: naming.Names, *, pinned: bool
) -> None:
    """The log may have lost its tail or been created again."""
    topic = await make(bus, names("t"))
    partition = TopicPartition(topic, 0)
    await numbered(bus, topic, 0, 3)
    async with bus.assign([partition], group=names("g")) as consumer:
        await consumer.commit(offsets={partition: 100})
    async with bus.assign([partition], group=names("g")) if pinned else bus.subscribe(names("g"), [topic]) as consumer:
        assert values(await waiting.collect(consumer, 3)) == [0, 1, 2]


async def test_offset_at_finds_the_first_record_by_offset_if_times_do_not_rise(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 2, retention_ms=None)
    partition = TopicPartition(topic, 0)
    stamps = [5_000, 1_000, 9_000, 0, 7_000]
    for part in (stamps[:2], stamps[2:]):
        await bus.publish([NewRecord(topic, b"x", partition=0, timestamp_ms=stamp) for stamp in part])
    assert [record.timestamp_ms for record in await everything(bus, topic, 5)] == stamps
    asked = [0, 1_000, 5_000, 5_001, 7_000, 9_000, 9_001]
    assert [await bus.offset_at(partition, stamp) for stamp in asked] == [0, 0, 0, 2, 2, 2, 5]
    assert await bus.offset_at(TopicPartition(topic, 1), 0) == 0


async def test_no_partitions_topics_or_records_are_valid_arguments(bus: Bus) -> None:
    async with bus.assign([]) as consumer:
        assert consumer.assignment() == frozenset()
        assert await consumer.fetch(wait_s=0.05) == {}
    assert await bus.lag("nobody", []) == {}
    await bus.create_topics([])
    assert await bus.publish([]) == []


async def test_partitions_that_another_bus_added_are_found(place: buses.Place, bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 1)
    await numbered(bus, topic, 0, 1)
    assert set(await bus.lag(names("g"), [topic])) == {TopicPartition(topic, 0)}
    async with buses.open_bus(place) as other:
        await other.alter_topic(msgspec.structs.replace((await bus.topics())[topic], partitions=3))
        await other.publish([NewRecord(topic, b"7", partition=2)])
    lag = {partition.partition: count for partition, count in (await bus.lag(names("g"), [topic])).items()}
    assert lag == {0: 1, 1: 0, 2: 1}
    added = TopicPartition(topic, 2)
    assert await bus.offsets(added) == (0, 1)
    async with bus.assign([added]) as consumer:
        assert values(await waiting.collect(consumer, 1)) == [7]


@pytest.mark.parametrize("atomic", [False, True])
async def test_concurrent_commits_do_not_affect_each_other(bus: Bus, names: naming.Names, *, atomic: bool) -> None:
    topic, output = await make(bus, names("t"), 4), await make(bus, names("out"))
    partitions = [TopicPartition(topic, number) for number in range(4)]

    async def settle(consumer: Consumer, partition: TopicPartition) -> None:
        for step in range(1, 4):
            await consumer.commit(
                records=[NewRecord(output, b"%d%d" % (partition.partition, step))],
                state={("table", partition.partition): {b"step": b"%d" % step}},
                offsets={partition: step},
                atomic=atomic,
            )

    async with waiting.member(bus, names("g"), [topic], 4) as consumer:
        await asyncio.gather(*(settle(consumer, partition) for partition in partitions))
        assert [await consumer.get_row("table", number, b"step") for number in range(4)] == [b"3"] * 4

    async def steps() -> list[bytes]:
        """In the order of each partition."""
        return sorted([value or b"" for value in await contents(bus, output)], key=lambda value: value[:1])

    await waiting.becomes(steps, [b"%d%d" % (number, step) for number in range(4) for step in (1, 2, 3)], 5)
    await waiting.becomes(lambda: bus.committed(names("g")), dict.fromkeys(partitions, 3), 5)


SOON_S = 5.0
"""Much less than `reader.STALLED_S`, so that the end was reached and not given up."""


async def rest(bus: Bus, consumer: Consumer) -> list[Record]:
    """Records up to the end offsets of all partitions of `consumer`."""
    until = await reader.end_offsets(bus, consumer.assignment())
    async with asyncio.timeout(SOON_S):
        return [record async for batch in reader.read_to_end(consumer, until) for record in batch]


async def test_a_position_is_the_offset_after_the_last_returned_record(bus: Bus, names: naming.Names) -> None:
    """Records that were fetched ahead do not count."""
    topic = await make(bus, names("t"))
    partition = TopicPartition(topic, 0)
    await numbered(bus, topic, 0, 10)
    async with bus.assign([partition]) as consumer:
        assert consumer.position(partition) == 0
        for expected in (3, 6, 9):
            assert len((await consumer.fetch(records_max=3, wait_s=10))[partition]) == 3
            assert consumer.position(partition) == expected
        await consumer.seek(partition, 4)
        assert consumer.position(partition) == 4
        with pytest.raises(errors.UsageError):
            consumer.position(TopicPartition(topic, 1))


async def test_a_reader_reaches_the_end_after_retention_deleted_all_records(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), retention_ms=60_000)
    partition = TopicPartition(topic, 0)
    async with bus.assign([partition]) as consumer:
        consumer.pause([partition])
        await numbered(bus, topic, 0, 5, stamp_ms=PAST_MS)
        await waiting.becomes(lambda: bus.offsets(partition), (5, 5), 45)
        consumer.resume([partition])
        assert values(await rest(bus, consumer)) in ([], [0, 1, 2, 3, 4])  # what was fetched ahead is still given
        assert consumer.position(partition) == 5
        await numbered(bus, topic, 5, 1)
        assert values(await rest(bus, consumer)) == [5]


PAST_MS = now_ms(SystemClock()) - 3_600_000


async def test_the_oldest_record_at_each_position_is_found_and_read_once(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("ages"), 2)
    await bus.publish([NewRecord(topic, b"x", partition=0, timestamp_ms=PAST_MS + n) for n in range(5)])
    zero, one = TopicPartition(topic, 0), TopicPartition(topic, 1)
    ages = OldestRecordTimes(bus, SystemClock())
    found = await ages.first([(zero, -1), (zero, 3), (zero, 5), (one, 0)])
    assert found == {(zero, -1): PAST_MS, (zero, 3): PAST_MS + 3, (zero, 5): None, (one, 0): None}
    await bus.publish([NewRecord(topic, b"x", partition=0, timestamp_ms=PAST_MS + 5)])
    assert await ages.first([(zero, 5), (zero, 3)]) == {(zero, 5): PAST_MS + 5, (zero, 3): PAST_MS + 3}
    await bus.delete_topic(topic)
    assert await ages.first([(zero, 5), (zero, 3)]) == {(zero, 5): PAST_MS + 5, (zero, 3): PAST_MS + 3}, "asked the bus"


async def test_one_call_reads_a_limited_number_of_partitions(bus: Bus, names: naming.Names) -> None:
    count = PARTITIONS_MAX + 5
    topic = await make(bus, names("many"), count)
    await bus.publish([NewRecord(topic, b"x", partition=n, timestamp_ms=PAST_MS + n) for n in range(count)])
    wanted = [(TopicPartition(topic, n), 0) for n in range(count)]
    ages = OldestRecordTimes(bus, SystemClock())
    found = await waiting.eventually(lambda: ages.first(wanted), "the first partitions are read")
    assert len(found) <= PARTITIONS_MAX
    expected = {at: PAST_MS + at[0].partition for at in wanted}

    async def is_complete() -> bool:
        return await ages.first(wanted) == expected

    await waiting.eventually(is_complete, "all partitions are read")


@pytest.mark.parametrize(
    ("start", "first"),
    [
        (EARLIEST, 0),
        (LATEST, 4),
        (Start("timestamp", 0), 0),
        (Start("timestamp", STAMP_MS + 1_500), 2),
        (Start("timestamp", STAMP_MS + 9_000), 4),
    ],
    ids=["earliest", "latest", "any time", "a time", "a time to come"],
)
@pytest.mark.parametrize("pinned", [False, True])
async def test_reading_starts_at_the_given_position(
    bus: Bus, names: naming.Names, start: Start, first: int, *, pinned: bool
) -> None:
    topic = await make(bus, names("t"), retention_ms=None)
    await numbered(bus, topic, 0, 4, stamp_ms=STAMP_MS)
    partition = TopicPartition(topic, 0)
    consumer = bus.assign([partition], start=start) if pinned else bus.subscribe(names("g"), [topic], start=start)
    async with consumer:
        await waiting.assigned(consumer, 1)
        assert consumer.position(partition) == first
        await numbered(bus, topic, 4, 1)
        assert values(await waiting.collect(consumer, 5 - first)) == list(range(first, 5))


@pytest.mark.parametrize("offset", [0, 3])
async def test_a_committed_offset_has_priority_over_start(bus: Bus, names: naming.Names, offset: int) -> None:
    topic = await make(bus, names("t"))
    partition = TopicPartition(topic, 0)
    await numbered(bus, topic, 0, 5)
    async with bus.assign([partition], group=names("g")) as consumer:
        await consumer.commit(offsets={partition: 5})
        await consumer.commit(offsets={partition: offset})
    assert await bus.committed(names("g")) == {partition: offset}, "it may decrease"
    for consumer in (
        bus.subscribe(names("g"), [topic], start=LATEST),
        bus.assign([partition], group=names("g"), start=LATEST),
    ):
        async with consumer:
            assert values(await waiting.collect(consumer, 5 - offset)) == list(range(offset, 5))


async def test_seek_continues_at_the_given_offset(bus: Bus, names: naming.Names) -> None:
    """Back, forward, to the end, and while the partition is paused."""
    topic = await make(bus, names("t"))
    partition = TopicPartition(topic, 0)
    await numbered(bus, topic, 0, 20)
    async with bus.assign([partition]) as consumer:
        assert values((await consumer.fetch(records_max=3, wait_s=10))[partition]) == [0, 1, 2]
        await consumer.seek(partition, 15)
        assert values(await waiting.collect(consumer, 5)) == [15, 16, 17, 18, 19]
        await consumer.seek(partition, 1)
        assert values((await consumer.fetch(records_max=2, wait_s=10))[partition]) == [1, 2]
        consumer.pause([partition])
        consumer.pause([partition])
        await consumer.seek(partition, 17)
        assert await consumer.fetch(wait_s=0.2) == {}
        assert consumer.position(partition) == 17
        consumer.resume([partition])
        assert values(await waiting.collect(consumer, 3)) == [17, 18, 19]
        await consumer.seek(partition, 0)
        await consumer.seek(partition, (await bus.offsets(partition)).end)
        await numbered(bus, topic, 20, 2)
        assert values(await waiting.collect(consumer, 2)) == [20, 21]


async def test_fetch_returns_at_its_deadline_or_with_the_first_record(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"))
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        loop = asyncio.get_running_loop()
        begun = loop.time()
        assert await consumer.fetch(wait_s=0.4) == {}
        assert 0.35 <= loop.time() - begun < 3
        begun = loop.time()
        fetching = asyncio.create_task(consumer.fetch(wait_s=20))
        await numbered(bus, topic, 0, 1)
        assert values((await fetching)[TopicPartition(topic, 0)]) == [0]
        assert loop.time() - begun < 5


@pytest.mark.parametrize("most", [1, 7, 100])
async def test_records_max_limits_a_fetch_and_loses_no_record(bus: Bus, names: naming.Names, most: int) -> None:
    topic = await make(bus, names("t"), 2)
    for number in range(2):
        await numbered(bus, topic, 0, 20, partition=number)
    found: dict[int, list[int]] = {0: [], 1: []}
    async with bus.assign([TopicPartition(topic, number) for number in range(2)]) as consumer:

        async def all_read() -> bool:
            batches = await consumer.fetch(records_max=most, wait_s=0.5)
            assert sum(map(len, batches.values())) <= most
            for partition, records in batches.items():
                found[partition.partition] += values(records)
            return sum(map(len, found.values())) >= 40

        await waiting.eventually(all_read, "all records")
    assert found == {0: list(range(20)), 1: list(range(20))}


async def test_a_cancelled_fetch_loses_no_record(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"))
    async with bus.assign([TopicPartition(topic, 0)]) as consumer:
        found: list[int] = []
        for number in range(10):
            fetching = asyncio.create_task(consumer.fetch(wait_s=5))
            await asyncio.sleep(0)
            await numbered(bus, topic, number, 1)
            fetching.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                for records in (await fetching).values():
                    found += values(records)
        while len(found) < 10:
            found += values(await waiting.collect(consumer, 10 - len(found)))
        assert found == list(range(10))


async def test_partitions_with_the_same_number_are_assigned_together(bus: Bus, names: naming.Names) -> None:
    topics = [await make(bus, names(name), 4) for name in ("a", "b")]
    async with waiting.member(bus, names("g"), topics, 8) as one, bus.subscribe(names("g"), topics) as two:
        await waiting.assigned(one, 4)
        await waiting.assigned(two, 4)
        for member in (one, two):
            held = [{each.partition for each in member.assignment() if each.topic == topic} for topic in topics]
            assert held[0] == held[1]


@pytest.mark.parametrize("atomic", [False, True])
async def test_a_commit_may_have_records_alone(bus: Bus, names: naming.Names, *, atomic: bool) -> None:
    topic, output = await make(bus, names("t")), await make(bus, names("out"))
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        await consumer.commit(records=[NewRecord(output, b"made")], atomic=atomic)
        await waiting.becomes(lambda: contents(bus, output), [b"made"], 5)
    assert await bus.committed(names("g")) == {}


async def test_an_unknown_partition_is_an_error(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 2)
    for number in (2, -1):
        strange = TopicPartition(topic, number)
        calls: list[Awaitable[object]] = [
            bus.publish([NewRecord(topic, b"good"), NewRecord(topic, b"bad", partition=number)]),
            bus.assign([strange]).__aenter__(),
            bus.offsets(strange),
            bus.offset_at(strange, 0),
        ]
        for call in calls:
            with pytest.raises(errors.UsageError, match="0 to 1"):
                await call
    assert await bus.lag(names("g"), [topic]) == {TopicPartition(topic, number): 0 for number in range(2)}


async def test_an_unassigned_partition_has_no_position_and_no_rows(bus: Bus, names: naming.Names) -> None:
    """Pause and resume ignore it, as it may just have been revoked."""
    topic = await make(bus, names("t"), 2)
    mine, other = TopicPartition(topic, 0), TopicPartition(topic, 1)
    await numbered(bus, topic, 0, 2)
    async with bus.assign([mine], group=names("g")) as consumer:
        with pytest.raises(errors.UsageError):
            consumer.position(other)
        for call in (consumer.seek(other, 0), consumer.get_row("table", 1, b"k"), consumer.scan_rows("table", 1)):
            with pytest.raises(FencedError):
                await call
        assert await consumer.metadata(other) == ""
        consumer.pause([other, mine])
        consumer.resume([mine, other])
        assert values(await waiting.collect(consumer, 2)) == [0, 1]


async def test_an_idle_consumer_does_not_grow_memory(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 3)

    def alive() -> int:
        gc.collect()
        return sum(isinstance(each, asyncio.Future) for each in gc.get_objects())

    async with bus.subscribe(names("g"), [topic]) as consumer:
        await waiting.assigned(consumer, 3)
        for _ in range(20):
            await consumer.fetch(wait_s=0.002)
        before = alive()
        for _ in range(200):
            assert await consumer.fetch(wait_s=0.002) == {}
        assert alive() < before + 20
