"""The contract of the bus: topics with their settings, retention and compaction, publishing, and channels."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable
from typing import Any
from unittest import mock

import msgspec
import pytest
from tests.support import buses, naming, waiting
from tests.support.jumping_clock import JumpingClock
from tests.support.records import create_topic, publish_numbers, read_records, read_values, values
from tests.support.timeouts import HANG_TIMEOUT_S, TIMEOUT_FACTOR

from sixfold import errors
from sixfold.bus import partitioner, record_format
from sixfold.bus.base import (
    Bus,
    Channel,
    Cleanup,
    EncodedRecord,
    Header,
    NewRecord,
    Position,
    Record,
    RecordTooLargeError,
    TopicConflictError,
    TopicPartition,
    TopicSpec,
    UnknownTopicError,
)
from sixfold.machine import clock as clocks

DEADLINE_S = 45.0
SOON_S = 20.0 * TIMEOUT_FACTOR


async def test_deleting_a_topic_deletes_its_records_and_committed_offsets(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("deleted"))
    group = names("group")
    partition = TopicPartition(topic, 0)
    await bus.publish([NewRecord(topic, b"old") for _ in range(3)])
    async with bus.assign([partition], group=group) as consumer:
        await consumer.commit(offsets={partition: 3})
    assert await bus.committed(group) == {partition: 3}
    await bus.delete_topic(topic)
    assert topic not in await bus.topics()
    await waiting.wait_until_equal(lambda: bus.committed(group), {})
    await create_topic(bus, topic)
    await bus.publish([NewRecord(topic, b"new")])
    (record,) = await read_records(bus, topic, 1)
    assert (record.offset, record.value) == (0, b"new")


async def test_topics_are_listed_and_described_by_name(bus: Bus, names: naming.Names) -> None:
    first = await create_topic(bus, names("first"), cleanup=Cleanup.COMPACT_DELETE, retention_ms=60_000)
    second = await create_topic(bus, names("second"), partitions=2)
    one, other, none = await asyncio.gather(bus.topics([first, names("missing")]), bus.topics([second]), bus.topics([]))
    assert (list(one), list(other), none) == ([first], [second], {})
    assert (one[first].cleanup, one[first].retention_ms) == (Cleanup.COMPACT_DELETE, 60_000)
    assert (await bus.count_partitions())[second] == 2
    (description,) = (await bus.describe_topics([second, names("missing")])).values()
    assert description.spec == other[second]
    assert [partition.leader in partition.in_sync_replicas for partition in description.partitions] == [True, True]
    async with bus.assign([TopicPartition(second, 0)], group=names("group")) as consumer:
        await consumer.commit(offsets={TopicPartition(second, 0): 0})
    assert names("group") in await bus.groups()


async def test_a_bus_keeps_its_id(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    bus_id = await bus.read_id(topic)
    await publish_numbers(bus, topic, 0, 1)
    assert await bus.read_id(topic) == bus_id
    assert int(bus_id[-16:], 16), "it has a random part"


async def test_deleting_records_keeps_the_later_ones_at_their_offsets(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    partition = TopicPartition(topic, 0)
    await publish_numbers(bus, topic, 0, 3)
    await publish_numbers(bus, topic, 3, 3)
    for before in (3, 3, 1):
        await bus.delete_records(partition, before)
        assert await bus.offsets(partition) == (3, 6)
    await bus.delete_records(partition, 5)
    start, _ = await bus.offsets(partition)
    assert start in (3, 5)
    assert values(await read_records(bus, topic, 6 - start)) == list(range(start, 6))
    with pytest.raises(errors.UsageError, match="expected 0 to 6"):
        await bus.delete_records(partition, 7)
    await bus.delete_records(partition, 6)
    assert await bus.offsets(partition) == (6, 6)
    compacted = await create_topic(bus, names("compacted"), cleanup=Cleanup.COMPACT)
    with pytest.raises(errors.UsageError, match="is compacted"):
        await bus.delete_records(TopicPartition(compacted, 0), 0)


async def test_publishing_to_a_topic_that_another_bus_deleted_stores_nothing(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    surviving = await create_topic(bus, names("stays"))
    deleted = await create_topic(bus, names("goes"))
    both = [NewRecord(surviving, b"x"), NewRecord(deleted, b"x")]
    await bus.publish(both)
    async with buses.open_bus(bus_location) as elsewhere:
        await elsewhere.delete_topic(deleted)
    with pytest.raises(UnknownTopicError, match=deleted):
        await bus.publish(both)
    assert await bus.offsets(TopicPartition(surviving, 0)) == (0, 1)
    await bus.publish(both[:1])
    assert await bus.offsets(TopicPartition(surviving, 0)) == (0, 2)


async def test_an_unknown_topic_is_an_error(bus: Bus, names: naming.Names) -> None:
    existing = await create_topic(bus, names("known"))
    unknown = names("never")
    calls: list[Awaitable[object]] = [
        bus.publish([NewRecord(existing, b"x"), NewRecord(unknown, b"x")]),
        bus.delete_topic(unknown),
        bus.subscribe(names("group"), [unknown]).__aenter__(),
        bus.assign([TopicPartition(unknown, 0)]).__aenter__(),
        bus.offsets(TopicPartition(unknown, 0)),
        bus.lag(names("group"), [unknown]),
    ]
    for call in calls:
        with pytest.raises(UnknownTopicError, match=unknown):
            await call
    assert await bus.offsets(TopicPartition(existing, 0)) == (0, 0)


async def get_stored_spec(bus: Bus, topic: str) -> TopicSpec:
    return msgspec.structs.replace((await bus.topics())[topic], replication=None)


async def test_altering_a_topic_keeps_its_records(bus: Bus, names: naming.Names) -> None:
    spec = TopicSpec(name=names("settings"), partitions=2, retention_ms=60_000_000, retention_bytes=50_000_000)
    await bus.create_topics([spec])
    await bus.publish([NewRecord(spec.name, b"x", partition=1)])
    for changes in (
        {"retention_ms": 90_000_000, "record_bytes_max": 200_000},
        {"retention_ms": None, "retention_bytes": None},
        {"cleanup": Cleanup.COMPACT, "record_bytes_max": 2_000_000},
        {"cleanup": Cleanup.DELETE, "retention_ms": 80_000_000},
    ):
        spec = msgspec.structs.replace(spec, **changes)
        for _ in range(2):  # a plan may be applied again
            await bus.alter_topic(spec)
        await waiting.wait_until_equal(lambda: get_stored_spec(bus, names("settings")), spec)
    assert await bus.offsets(TopicPartition(spec.name, 1)) == (0, 1)


@pytest.mark.parametrize("by_channel", [False, True])
async def test_a_new_record_bytes_max_applies_soon(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names, *, by_channel: bool
) -> None:
    topic = await create_topic(bus, names("limit"))
    spec = (await bus.topics())[topic]
    large = [NewRecord(topic, bytes(1_200_000))]

    async def is_accepted() -> bool:
        with contextlib.suppress(RecordTooLargeError):
            await (channel.store(large, [0]) if by_channel else other.publish(large))
            return True
        return False

    async with buses.open_bus(bus_location) as other, other.channel(TopicPartition(topic, 0)) as channel:
        assert not await is_accepted()
        await bus.alter_topic(msgspec.structs.replace(spec, record_bytes_max=1_500_000))
        await waiting.eventually(is_accepted, "the larger record is taken")
        await other.alter_topic(spec)
        assert not await is_accepted()


async def test_new_partitions_are_found_by_every_bus(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("grow"))
    group = names("group")
    await publish_numbers(bus, topic, 0, 1)
    assert await bus.lag(group, [topic]) == {TopicPartition(topic, 0): 1}
    async with buses.open_bus(bus_location) as other:
        await other.alter_topic(msgspec.structs.replace((await bus.topics())[topic], partitions=3))
        await publish_numbers(other, topic, 1, 1, partition=2)
        lag = {partition.partition: count for partition, count in (await bus.lag(group, [topic])).items()}
        assert lag == {0: 1, 1: 0, 2: 1}
        assert sorted(values(await read_records(bus, topic, 2, 3))) == [0, 1]
        keyed = await other.publish([NewRecord(topic, b"", key=b"%d" % number) for number in range(60)])
        assert {position.partition for position in keyed} == {0, 1, 2}


async def test_a_publisher_uses_the_partitions_that_another_process_has_added(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("grow"))
    clock = JumpingClock()
    records = [NewRecord(topic, b"", key=b"%d" % number) for number in range(20)]
    async with buses.open_bus(bus_location, clock) as publisher:
        await publisher.publish(records)
        await bus.alter_topic(msgspec.structs.replace((await bus.topics([topic]))[topic], partitions=3))
        clock.added_s = 5.0 if bus_location.is_kafka else 0.0
        with mock.patch("sixfold.bus.kafka.producer.CONFIRM_WAIT_S", HANG_TIMEOUT_S):
            results = await asyncio.gather(*(publisher.publish([record]) for record in records))
    expected = [partitioner.select_partition(record.key or b"", 3) for record in records]
    assert [position.partition for (position,) in results] == expected


async def test_an_invalid_change_of_a_topic_changes_nothing(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("less"), 3)
    spec = (await bus.topics())[topic]
    with pytest.raises(TopicConflictError, match="3 partitions"):
        await bus.alter_topic(msgspec.structs.replace(spec, partitions=2, record_bytes_max=5))
    assert (await bus.topics())[topic] == spec
    with pytest.raises(UnknownTopicError, match=names("never")):
        await bus.alter_topic(TopicSpec(name=names("never")))


@pytest.mark.parametrize(
    "fields", [*({"name": name} for name in ("", ".", "two words", "größe", "a/b", "x" * 250)), {"partitions": 0}]
)
async def test_a_topic_with_an_invalid_name_is_rejected(bus: Bus, names: naming.Names, fields: dict[str, Any]) -> None:
    bad = TopicSpec(**{"name": names("bad"), **fields})
    with pytest.raises(errors.UsageError):
        await bus.create_topics([TopicSpec(name=names("good"), partitions=1), bad])
    assert not [name for name in await bus.topics() if names("") in name]


async def test_creating_an_existing_topic_changes_nothing(bus: Bus, names: naming.Names) -> None:
    spec = TopicSpec(name=names("t"), partitions=2, retention_ms=60_000_000)
    await bus.create_topics([spec, spec])
    await bus.publish([NewRecord(spec.name, b"x", partition=1)])
    other = msgspec.structs.replace(spec, retention_ms=None, record_bytes_max=5_000)
    await bus.create_topics([other, TopicSpec(name=names("new"), partitions=1)])
    assert names("new") in await bus.topics()
    with pytest.raises(TopicConflictError, match=spec.name):
        await bus.create_topics([TopicSpec(name=names("never")), TopicSpec(name=spec.name, partitions=4)])
    assert names("never") not in await bus.topics()
    assert await get_stored_spec(bus, spec.name) == spec
    assert await bus.offsets(TopicPartition(spec.name, 1)) == (0, 1)


async def test_a_group_continues_after_the_records_that_retention_deleted(bus: Bus, names: naming.Names) -> None:
    """The consumer reports them once."""
    topic = await create_topic(bus, names("t"), retention_ms=60_000)
    partition = TopicPartition(topic, 0)
    async with bus.assign([partition], group=names("g")) as consumer:
        await publish_numbers(bus, topic, 0, 5, stamp_ms=1)
        await consumer.commit(offsets={partition: 2})
    await waiting.wait_until_equal(lambda: bus.offsets(partition), (5, 5), DEADLINE_S)
    await publish_numbers(bus, topic, 5, 2)
    assert await bus.lag(names("g"), [topic]) == {partition: 2}
    async with bus.subscribe(names("g"), [topic]) as consumer:
        assert values(await waiting.collect(consumer, 2)) == [5, 6]
        assert consumer.pop_deleted_ranges() == {partition: (2, 5)}
        assert consumer.pop_deleted_ranges() == {}
        await consumer.seek(partition, 1)
        assert values(await waiting.collect(consumer, 2)) == [5, 6]
    assert await bus.offsets(partition) == (5, 7)


async def test_retention_bytes_deletes_the_oldest_records(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), retention_bytes=2_000_000)
    partition = TopicPartition(topic, 0)
    for _ in range(10):
        await bus.publish([NewRecord(topic, bytes(50_000)) for _ in range(20)])

    async def get_start_offset() -> int:
        start, end = await bus.offsets(partition)
        assert end == 200
        return start

    start = await waiting.eventually(get_start_offset, "old records are gone", DEADLINE_S)
    assert (200 - start) * 50_000 >= 1_500_000
    async with bus.assign([partition]) as consumer:
        fetched = await waiting.eventually(lambda: consumer.fetch(wait_s=1), "records are fetched", DEADLINE_S)
        assert fetched[partition][0].offset >= start


async def read_compacted(bus: Bus, topic: str) -> list[tuple[bytes | None, bytes | None]]:
    """Keys and values of partition 0, without the records that only keep the log moving."""
    (tick,) = await bus.publish([NewRecord(topic, b"tick", key=b"tick")])
    received_records: list[Record] = []
    async with bus.assign([TopicPartition(topic, 0)]) as consumer:
        while not received_records or received_records[-1].offset < tick.offset:
            received_records += await waiting.collect(consumer, 1)
    assert [record.offset for record in received_records] == sorted({record.offset for record in received_records})
    return [(record.key, record.value) for record in received_records if record.key != b"tick"]


async def test_compaction_keeps_the_newest_record_of_each_key(bus: Bus, names: naming.Names) -> None:
    """A tombstone deletes its key, and is then deleted."""
    topic = await create_topic(bus, names("t"), cleanup=Cleanup.COMPACT, retention_ms=None)
    await bus.publish([NewRecord(topic, b"%d" % i, key=b"k%d" % (i % 3)) for i in range(300)])
    await bus.publish([NewRecord(topic, None, key=b"k1")])
    assert (b"k1", None) in await read_compacted(bus, topic)
    await waiting.wait_until_equal(lambda: read_compacted(bus, topic), [(b"k0", b"297"), (b"k2", b"299")], DEADLINE_S)


async def test_a_compacted_topic_rejects_a_record_without_a_key(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), cleanup=Cleanup.COMPACT, retention_ms=None)
    with pytest.raises(errors.UsageError, match="key"):
        await bus.publish([NewRecord(topic, b"good", key=b"k"), NewRecord(topic, b"bad")])
    await bus.publish([NewRecord(topic, b"next", key=b"k")])
    assert await read_values(bus, topic) == [b"next"]


async def test_a_timestamp_defaults_to_now(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("stamps"))
    before_ms = clocks.now_ms(waiting.CLOCK)
    await publish_numbers(bus, topic, 0, 1)
    (record,) = await read_records(bus, topic, 1)
    assert before_ms <= record.timestamp_ms <= clocks.now_ms(waiting.CLOCK)


async def test_a_large_batch_is_stored_completely_and_in_order(bus: Bus, names: naming.Names) -> None:
    """And `publish` returns the position of each record."""
    topics = [await create_topic(bus, names("one"), 3), await create_topic(bus, names("two"), 2)]
    records = [NewRecord(topics[i % 2], b"%06d" % i + bytes(100), key=b"%d" % (i % 17)) for i in range(20_000)]
    positions = await bus.publish(records)
    received_records = await read_records(bus, topics[0], 10_000, 3) + await read_records(bus, topics[1], 10_000, 2)
    values = {Position(record.topic, record.partition, record.offset): record.value for record in received_records}
    assert len(received_records) == len(records)
    assert [values[position] for position in positions] == [record.value for record in records]
    by_key: dict[tuple[str, bytes | None], list[int]] = {}
    for record, position in zip(records, positions, strict=True):
        by_key.setdefault((record.topic, record.key), []).append(position.offset)
    assert all(offsets == sorted(offsets) for offsets in by_key.values())


async def test_concurrent_publishers_keep_their_own_order(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("concurrent"), 2)

    async def publish(connection: Bus, publisher: int) -> None:
        for i in range(30):
            await connection.publish([NewRecord(topic, b"%d:%04d" % (publisher, i), partition=publisher % 2)])

    async with buses.open_bus(bus_location) as other:
        await asyncio.gather(*(publish((bus, other)[publisher // 2 % 2], publisher) for publisher in range(16)))
    received_records = await read_records(bus, topic, 16 * 30, 2)
    for publisher in range(16):
        payloads = [
            record.value or b"" for record in received_records if (record.value or b"").startswith(b"%d:" % publisher)
        ]
        assert payloads == [b"%d:%04d" % (publisher, i) for i in range(30)]


VECTORS = {
    b"21": -973932308,
    b"foobar": -790332482,
    b"a-little-bit-long-string": -985981536,
    b"a-little-bit-longer-string": -1486304829,
    b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8": -58897971,
    b"abc": 479470107,
}
"""Keys and their signed hashes, from UtilsTest of Apache Kafka."""


@pytest.mark.parametrize("partitions", [7, 12])
async def test_the_partition_of_a_key_is_that_of_kafkas_murmur2(bus: Bus, names: naming.Names, partitions: int) -> None:
    topic = await create_topic(bus, names("murmur"), partitions)
    positions = await bus.publish([NewRecord(topic, b"x", key=key) for key in VECTORS])
    pinned = await bus.publish([NewRecord(topic, b"x", key=key, partition=0) for key in VECTORS])
    assert {position.partition for position in pinned} == {0}
    expected = [(signed & 0x7FFFFFFF) % partitions for signed in VECTORS.values()]
    assert [position.partition for position in positions] == expected
    assert [partitioner.murmur2(key) for key in VECTORS] == [signed & 0xFFFFFFFF for signed in VECTORS.values()]


async def test_records_without_a_key_are_distributed_evenly(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("turn"), 3)
    other = await create_topic(bus, names("other"))
    positions = await bus.publish([NewRecord(topic, b"x") for _ in range(9)])
    for _ in range(9):
        positions += (await bus.publish([NewRecord(name, b"x") for name in (topic, other, other)]))[:1]
    assert Counter(position.partition for position in positions) == {0: 6, 1: 6, 2: 6}


RECORDS: list[tuple[bytes | None, bytes | None, list[Header]]] = [
    (b"\xfe\x00", b"\x00\xff", [("b", b"2"), ("a", b"1"), ("b", b""), ("b", bytes(range(256)))]),
    ("ключ".encode(), "größe 😀".encode(), [("заголовок-имя", "värde".encode())]),
    (b"a", b"", [("trace", None), ("empty", b""), ("trace", b"1")]),
    (b"a", None, [("trace", None)]),
    (b"", b"x", []),
    (None, None, [("h", b"2")]),
    (None, b"v", [("", b"nameless"), *((f"h{number}", b"%d" % number) for number in range(300))]),
    *((bytes([7]) * size, b"v", []) for size in (1, 300, 60_000)),
    *((b"k", (bytes(range(256)) * 4_000)[:size], []) for size in (1, 255, 65_535, 999_000)),
]


@pytest.mark.parametrize(
    ("atomic", "is_encoded"),
    [(None, False), (False, False), (True, False), (False, True), (True, True)],
    ids=["published", "committed", "committed atomically", "encoded", "encoded and atomic"],
)
async def test_keys_values_and_headers_are_stored_unchanged(
    bus: Bus, names: naming.Names, *, is_encoded: bool, atomic: bool | None
) -> None:
    """None and empty bytes are different values. A commit may have records alone."""
    topic = await create_topic(bus, names("t"))
    records = [NewRecord(topic, value, key, headers) for key, value, headers in RECORDS]
    if is_encoded:
        now_ms = clocks.now_ms(clocks.SystemClock())
        records = [EncodedRecord(topic, fields[0], record_format.encode(*fields), None, now_ms) for fields in RECORDS]
    if atomic is not None:
        async with waiting.member(bus, names("g"), [topic], 1) as consumer:
            await consumer.commit(records=records, atomic=atomic)
    else:
        assert await bus.publish(records) == [Position(topic, 0, offset) for offset in range(len(records))]
    received_records = await read_records(bus, topic, len(records))
    assert [
        (record.key, record.value, [tuple(header) for header in record.headers]) for record in received_records
    ] == RECORDS


async def test_record_bytes_max_limits_each_record_exactly(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), record_bytes_max=1_000)
    largest, larger = (
        NewRecord(topic, bytes(size), key=b"k" * 100, headers=[("h" * 10, b"v" * 90)]) for size in (800, 801)
    )
    with pytest.raises(RecordTooLargeError, match=r"1,?000"):
        await bus.publish([largest, larger])
    await bus.publish([largest] * 500)
    assert [len(value or b"") for value in await read_values(bus, topic)] == [800] * 500


def build_records(topic: str, *names: bytes, partition: int | None = None) -> list[NewRecord]:
    return [NewRecord(topic, name, key=b"k", headers=(("h", name),), partition=partition) for name in names]


async def receive_records(channel: Channel, count: int) -> list[Record]:
    received_records: list[Record] = []
    while len(received_records) < count:
        records = await channel.receive(wait_s=SOON_S)
        assert records, f"{len(received_records)} of {count} records came"
        received_records += records
    return received_records


async def test_a_channel_stores_to_each_partition_and_reads_from_an_offset(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), partitions=3)
    first, last = (TopicPartition(topic, number) for number in (0, 2))
    await publish_numbers(bus, topic, 0, 2)
    async with bus.channel(first, 1) as writer, bus.channel(last, 0) as reader:
        await writer.store(build_records(topic, b"2", b"3"), [0, 2])
        await writer.store(build_records(topic, b"4"), [2])
        assert values(await receive_records(writer, 3)) == [1, 2, 3]
        received_records = await receive_records(reader, 3)
    assert [(record.offset, record.key, record.value, tuple(record.headers)) for record in received_records] == [
        (offset, b"k", name, (("h", name),)) for offset, name in enumerate((b"2", b"3", b"4"))
    ]
    assert await read_values(bus, topic) == [b"0", b"1", b"2", b"3"]


@pytest.mark.parametrize(
    ("offset", "first"), [(None, 3), (1, 1), (1_000, 0)], ids=["none", "of a record", "of a deleted record"]
)
async def test_a_channel_starts_at_its_offset(bus: Bus, names: naming.Names, offset: int | None, first: int) -> None:
    """Without one, it receives new records only."""
    topic = await create_topic(bus, names("t"))
    await publish_numbers(bus, topic, 0, 3)
    async with bus.channel(TopicPartition(topic, 0), offset) as channel:
        await publish_numbers(bus, topic, 3, 1)
        assert values(await receive_records(channel, 4 - first)) == list(range(first, 4))


async def test_a_channel_returns_the_first_record_or_waits_for_several(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    async with bus.channel(TopicPartition(topic, 0)) as channel:
        for value in (b"1" * 100_000, b"2"):
            await channel.store(build_records(topic, value), [0])
            async with asyncio.timeout(SOON_S):
                assert [record.value for record in await channel.receive(wait_s=2 * SOON_S)] == [value]
        waits = asyncio.create_task(channel.receive(wait_s=2 * SOON_S, count=3))
        for value in (b"3", b"4", b"5"):
            await channel.store(build_records(topic, value), [0])
        async with asyncio.timeout(SOON_S):
            assert values(await waits) == [3, 4, 5]
        await channel.store(build_records(topic, b"6"), [0])
        assert values(await channel.receive(wait_s=0.2, count=3)) == [6]
        assert await channel.receive(wait_s=0.05, count=3) == []
        await channel.store(build_records(topic, b"7"), [0])
        async with asyncio.timeout(SOON_S):
            assert values(await channel.receive(wait_s=2 * SOON_S)) == [7]


async def test_the_last_sent_record_always_arrives(bus: Bus, names: naming.Names) -> None:
    """Earlier ones may be omitted."""
    topic = await create_topic(bus, names("t"))
    target = await create_topic(bus, names("u"), partitions=2)
    async with bus.channel(TopicPartition(topic, 0)) as sender, bus.channel(TopicPartition(target, 1)) as receiver:
        for name in (b"1", b"2", b"3"):
            await sender.send(build_records(target, name, partition=1)[0])
        numbers: list[int] = []
        while numbers[-1:] != [3]:
            numbers += values(await receive_records(receiver, 1))
    assert numbers == sorted(numbers)


async def test_a_channel_raises_the_errors_of_the_bus(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), record_bytes_max=2000)
    async with bus.channel(TopicPartition(topic, 0)) as channel:
        with pytest.raises(RecordTooLargeError, match="2000"):
            await channel.store(build_records(topic, b"x" * 3000), [0])
        with pytest.raises(UnknownTopicError):
            await channel.store(build_records(names("nowhere"), b"x"), [0])
        await bus.delete_topic(topic)
        with pytest.raises(UnknownTopicError):
            await channel.store(build_records(topic, b"x"), [0])


async def test_a_bus_that_responds_has_no_outage(bus: Bus, names: naming.Names) -> None:
    outage = asyncio.create_task(bus.wait_for_outage())
    await create_topic(bus, names("t"))
    await bus.wait_for_recovery()
    assert outage.cancel()
