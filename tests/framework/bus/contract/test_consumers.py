"""The contract of the bus: positions, fetches and invalid arguments."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Awaitable

import pytest
from tests.support import naming, waiting
from tests.support.records import create_topic, publish_numbers, read_records, values

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import (
    EARLIEST,
    LATEST,
    Bus,
    BusRejectedError,
    Consumer,
    FencedError,
    NewRecord,
    Record,
    Start,
    TopicPartition,
)
from sixfold.gateway.oldest_records import OldestRecordTimes
from sixfold.machine import clock
from sixfold.machine.clock import SystemClock

STAMP_MS = 1_700_000_000_000


async def test_fetch_skips_a_paused_partition_until_it_is_resumed(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    zero = TopicPartition(topic, 0)
    one = TopicPartition(topic, 1)
    await bus.publish([NewRecord(topic, b"%d" % i, partition=i % 2) for i in range(10)])
    async with waiting.member(bus, names("g"), [topic], 2) as consumer:
        consumer.pause([zero])
        assert {record.partition for record in await waiting.collect(consumer, 5)} == {1}
        assert await consumer.fetch(wait_s=0.5) == {}
        assert consumer.assignment() == {zero, one}
        consumer.resume([zero])
        assert values(await waiting.collect(consumer, 5)) == [0, 2, 4, 6, 8]


async def test_assigned_partitions_are_read_without_a_group(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 3)
    await bus.publish([NewRecord(topic, b"%d" % i, partition=i % 3) for i in range(9)])
    two = TopicPartition(topic, 2)
    async with bus.assign([two]) as consumer, bus.assign([two]) as second_consumer:
        assert consumer.assignment() == {two}
        assert values(await waiting.collect(consumer, 3)) == [2, 5, 8]
        assert values(await waiting.collect(second_consumer, 3)) == [2, 5, 8]
        with pytest.raises(errors.UsageError):
            await consumer.commit(offsets={two: 3})


async def test_lag_is_the_number_of_uncommitted_records(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    zero = TopicPartition(topic, 0)
    one = TopicPartition(topic, 1)
    await bus.publish([NewRecord(topic, b"x", partition=i % 2) for i in range(10)])
    assert await bus.lag(names("g"), [topic]) == {zero: 5, one: 5}
    async with waiting.member(bus, names("g"), [topic], 2) as consumer:
        await consumer.commit(offsets={zero: 2})
        assert await bus.lag(names("g"), [topic]) == {zero: 3, one: 5}
        await consumer.commit(offsets={zero: 5, one: 5})
    assert await bus.lag(names("g"), [topic]) == {zero: 0, one: 0}
    assert await bus.lag(names("other"), [topic]) == {zero: 5, one: 5}


async def test_start_latest_reads_from_beginning_topics_from_the_first_record(bus: Bus, names: naming.Names) -> None:
    latest = await create_topic(bus, names("t"))
    from_start = await create_topic(bus, names("u"))
    await publish_numbers(bus, latest, 0, 2)
    await publish_numbers(bus, from_start, 5, 2)
    start = LATEST._replace(from_beginning=(from_start,))
    partitions = [TopicPartition(latest, 0), TopicPartition(from_start, 0)]
    member = waiting.member(bus, names("g"), [latest, from_start], 2, start=start)
    async with bus.assign(partitions, start=start) as one, member as two:
        await publish_numbers(bus, latest, 2, 1)
        assert [sorted(values(await waiting.collect(consumer, 3))) for consumer in (one, two)] == [[2, 5, 6]] * 2


async def test_offset_at_finds_the_first_record_by_offset_if_times_do_not_rise(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2, retention_ms=None)
    partition = TopicPartition(topic, 0)
    stamps = [5_000, 1_000, 9_000, 0, 7_000]
    for part in (stamps[:2], stamps[2:]):
        await bus.publish([NewRecord(topic, b"x", partition=0, timestamp_ms=stamp) for stamp in part])
    assert [record.timestamp_ms for record in await read_records(bus, topic, 5)] == stamps
    timestamps = [0, 1_000, 5_000, 5_001, 7_000, 9_000, 9_001]
    assert [await bus.offset_at(partition, stamp) for stamp in timestamps] == [0, 0, 0, 2, 2, 2, 5]
    assert await bus.offset_at(TopicPartition(topic, 1), 0) == 0


async def test_a_search_by_time_finds_a_record_and_not_the_time_of_a_commit(bus: Bus, names: naming.Names) -> None:
    """Old records in recent transactions, as a stream processor writes them after a backlog."""
    source = TopicPartition(await create_topic(bus, names("source")), 0)
    topic = await create_topic(bus, names("t"), 2, retention_ms=None)
    partitions = [TopicPartition(topic, number) for number in range(2)]
    async with bus.assign([source], group=names("writer")) as writer:
        for first in range(0, 12, 4):
            records = [
                NewRecord(topic, b"%d" % n, partition=n % 2, timestamp_ms=STAMP_MS + n) for n in range(first, first + 4)
            ]
            await writer.commit(records=records, offsets={source: 0}, atomic=True)
    await waiting.wait_until_equal(lambda: bus.in_transaction([topic]), {})
    stored = await read_records(bus, topic, 12, partitions=2)
    ends = await reader.end_offsets(bus, partitions)

    for time_ms in (STAMP_MS + delay_ms for delay_ms in (0, 4, 9, 11, 12)):
        later = [record for record in stored if record.timestamp_ms >= time_ms]
        expected = [min((r.offset for r in later if r.partition == p.partition), default=ends[p]) for p in partitions]
        assert [await bus.offset_at(partition, time_ms) for partition in partitions] == expected
        start = Start("timestamp", time_ms)
        for consumer in (
            bus.assign(partitions, start=start),
            bus.subscribe(names(f"g{time_ms}"), [topic], start=start),
        ):
            async with consumer:
                await waiting.wait_for_assignment(consumer, 2)
                assert list(map(consumer.position, partitions)) == expected


async def test_a_reader_reaches_the_end_after_retention_deleted_all_records(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), retention_ms=60_000)
    partition = TopicPartition(topic, 0)
    async with bus.assign([partition]) as consumer:
        consumer.pause([partition])
        await publish_numbers(bus, topic, 0, 5, stamp_ms=STAMP_MS)
        await waiting.wait_until_equal(lambda: bus.offsets(partition), (5, 5), 45)
        consumer.resume([partition])
        async with asyncio.timeout(reader.STALL_TIMEOUT_S / 3):  # the end is reached, not given up
            records = [record async for batch in reader.read_to_end(consumer, {partition: 5}) for record in batch]
        assert values(records) in ([], [0, 1, 2, 3, 4])  # what was fetched ahead is still given
        assert consumer.position(partition) == 5


async def test_the_oldest_record_at_each_position_is_found_and_read_once(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("ages"), 2, retention_ms=None)
    await publish_numbers(bus, topic, 0, 5, stamp_ms=0)
    zero = TopicPartition(topic, 0)
    one = TopicPartition(topic, 1)
    ages = OldestRecordTimes(bus, SystemClock())
    times = await ages.get_timestamps([(zero, -1), (zero, 3), (zero, 5), (one, 0)])
    assert times == {(zero, -1): 0, (zero, 3): 3000, (zero, 5): None, (one, 0): None}
    await publish_numbers(bus, topic, 5, 1, stamp_ms=0)
    assert await ages.get_timestamps([(zero, 5), (zero, 3)]) == {(zero, 5): 5000, (zero, 3): 3000}
    await bus.delete_topic(topic)
    assert await ages.get_timestamps([(zero, 5), (zero, 3)]) == {(zero, 5): 5000, (zero, 3): 3000}, "asked the bus"


async def test_an_unreadable_position_does_not_hide_the_ages_of_others(
    bus: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sixfold.gateway.oldest_records.WAIT_S", 60)
    topic = await create_topic(bus, names("readable"), 2, retention_ms=None)
    await publish_numbers(bus, topic, 0, 2, stamp_ms=0)
    readable = (TopicPartition(topic, 0), 1)
    denied = TopicPartition(topic, 1)
    assign = bus.assign

    def assign_if_allowed(partitions: list[TopicPartition]) -> Consumer:
        if denied in partitions:
            raise BusRejectedError("no permission")
        return assign(partitions)

    monkeypatch.setattr(bus, "assign", assign_if_allowed)
    unreadable = [(TopicPartition(names("missing"), 0), 0), (denied, 0)]
    times = await OldestRecordTimes(bus, SystemClock()).get_timestamps([*unreadable, readable])
    assert times == {readable: 1000}


async def test_each_position_gets_its_turn_to_be_read_and_keeps_its_time_until_then(
    bus: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sixfold.gateway.oldest_records.PARTITIONS_MAX", 1)
    monkeypatch.setattr("sixfold.gateway.oldest_records.CACHE_TTL_S", 0)
    monkeypatch.setattr("sixfold.gateway.oldest_records.WAIT_S", 60)
    topic = await create_topic(bus, names("turns"), retention_ms=None)
    await publish_numbers(bus, topic, 0, 2, stamp_ms=0)
    ages = OldestRecordTimes(bus, SystemClock())
    positions = [(TopicPartition(topic, 0), offset) for offset in (0, 1)]
    assert [sorted(await ages.get_timestamps(positions)) for _ in range(3)] == [positions[:1], positions, positions]


@pytest.mark.parametrize(
    ("start", "first"),
    [(EARLIEST, 0), (LATEST, 4), (Start("timestamp", STAMP_MS + 1_500), 2), (Start("timestamp", STAMP_MS + 9_000), 4)],
    ids=["earliest", "latest", "a time", "a time to come"],
)
@pytest.mark.parametrize("pinned", [False, True])
async def test_reading_starts_at_the_given_position(
    bus: Bus, names: naming.Names, start: Start, first: int, *, pinned: bool
) -> None:
    topic = await create_topic(bus, names("t"), retention_ms=None)
    await publish_numbers(bus, topic, 0, 4, stamp_ms=STAMP_MS)
    partition = TopicPartition(topic, 0)
    consumer = bus.assign([partition], start=start) if pinned else bus.subscribe(names("g"), [topic], start=start)
    async with consumer:
        await waiting.wait_for_assignment(consumer, 1)
        assert consumer.position(partition) == first
        await publish_numbers(bus, topic, 4, 1)
        assert values(await waiting.collect(consumer, 5 - first)) == list(range(first, 5))


@pytest.mark.parametrize(("offset", "first"), [(0, 0), (3, 3), (100, 0)])
async def test_a_committed_offset_overrides_start(bus: Bus, names: naming.Names, offset: int, first: int) -> None:
    """One beyond the end starts at the first record: the log may have lost its tail or been created again."""
    topic = await create_topic(bus, names("t"))
    group = names("g")
    partition = TopicPartition(topic, 0)
    await publish_numbers(bus, topic, 0, 5)
    async with bus.assign([partition], group=group) as consumer:
        await consumer.commit(offsets={partition: 5})
        await consumer.commit(offsets={partition: offset})
    assert await bus.committed(group) == {partition: offset}, "it may decrease"
    for consumer in (bus.assign([partition], group=group, start=LATEST), bus.subscribe(group, [topic], start=LATEST)):
        async with consumer:
            assert values(await waiting.collect(consumer, 5 - first)) == list(range(first, 5))


async def test_seek_continues_at_the_given_offset(bus: Bus, names: naming.Names) -> None:
    """Back, forward, to the end, and while the partition is paused."""
    topic = await create_topic(bus, names("t"))
    partition = TopicPartition(topic, 0)
    await publish_numbers(bus, topic, 0, 20)
    async with bus.assign([partition]) as consumer:
        assert values((await consumer.fetch(records_max=3, wait_s=10))[partition]) == [0, 1, 2]
        assert consumer.position(partition) == 3, "records that were fetched ahead do not count"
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
        await publish_numbers(bus, topic, 20, 2)
        assert values(await waiting.collect(consumer, 2)) == [20, 21]


async def test_fetch_returns_at_its_deadline_or_with_the_first_record(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        fetching = asyncio.create_task(consumer.fetch(wait_s=0.4))
        await waiting.eventually(fetching.done, "the fetch ends at its deadline", 3)
        assert fetching.result() == {}
        assert loop.time() - started_s >= 0.35
        fetching = asyncio.create_task(consumer.fetch(wait_s=3600))
        await publish_numbers(bus, topic, 0, 1)
        await waiting.eventually(fetching.done, "the record ends the fetch", 5)
        assert values(fetching.result()[TopicPartition(topic, 0)]) == [0]


async def test_records_max_limits_a_fetch_and_loses_no_record(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    for number in range(2):
        await publish_numbers(bus, topic, 20 * number, 20, partition=number)
    records: list[Record] = []
    async with bus.assign([TopicPartition(topic, number) for number in range(2)]) as consumer:
        while len(records) < 40:
            batches = await consumer.fetch(records_max=7, wait_s=waiting.DEADLINE_S)
            assert 0 < sum(map(len, batches.values())) <= 7
            records += [record for batch in batches.values() for record in batch]
    assert values(sorted(records, key=lambda record: record.partition)) == list(range(40))


async def test_a_cancelled_fetch_loses_no_record(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    async with bus.assign([TopicPartition(topic, 0)]) as consumer:
        received: list[int] = []
        for number in range(10):
            fetching = asyncio.create_task(consumer.fetch(wait_s=5))
            await asyncio.sleep(0)
            await publish_numbers(bus, topic, number, 1)
            fetching.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                for records in (await fetching).values():
                    received += values(records)
        while len(received) < 10:
            received += values(await waiting.collect(consumer, 10 - len(received)))
        assert received == list(range(10))


async def test_an_unknown_partition_is_an_error(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    for number in (2, -1):
        unknown = TopicPartition(topic, number)
        calls: list[Awaitable[object]] = [
            bus.publish([NewRecord(topic, b"good"), NewRecord(topic, b"bad", partition=number)]),
            bus.assign([unknown]).__aenter__(),
            bus.offsets(unknown),
            bus.offset_at(unknown, 0),
        ]
        for call in calls:
            with pytest.raises(errors.UsageError, match="0 to 1"):
                await call
    assert await bus.lag(names("g"), [topic]) == {TopicPartition(topic, number): 0 for number in range(2)}


async def test_an_unassigned_partition_has_no_position_and_no_rows(bus: Bus, names: naming.Names) -> None:
    """Pause and resume ignore it, as it may just have been revoked."""
    topic = await create_topic(bus, names("t"), 2)
    assigned = TopicPartition(topic, 0)
    other = TopicPartition(topic, 1)
    await publish_numbers(bus, topic, 0, 2)
    async with bus.assign([assigned], group=names("g")) as consumer:
        with pytest.raises(errors.UsageError):
            consumer.position(other)
        for call in (consumer.seek(other, 0), consumer.get_row("table", 1, b"k"), consumer.scan_rows("table", 1)):
            with pytest.raises(FencedError):
                await call
        assert await consumer.metadata(other) == ""
        consumer.pause([other, assigned])
        consumer.resume([assigned, other])
        assert values(await waiting.collect(consumer, 2)) == [0, 1]


async def test_an_idle_consumer_does_not_grow_memory(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 3)

    def count_futures() -> int:
        gc.collect()
        return sum(isinstance(tracked, asyncio.Future) for tracked in gc.get_objects())

    async with waiting.member(bus, names("g"), [topic], 3) as consumer:
        for _ in range(20):
            await consumer.fetch(wait_s=0.002)
        before = count_futures()
        for _ in range(60):
            assert await consumer.fetch(wait_s=0.002) == {}
        assert count_futures() < before + 20


async def test_a_timestamp_more_than_an_hour_ahead_is_rejected(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 1)
    now_ms = clock.now_ms(SystemClock())
    await bus.publish([NewRecord(topic, b"soon", partition=0, timestamp_ms=now_ms + 3_000_000)])
    with pytest.raises(BusRejectedError, match=r"(?i)timestamp"):
        await bus.publish([NewRecord(topic, b"too late", partition=0, timestamp_ms=now_ms + 4_000_000)])
