"""The contract of the bus: commits and tables."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from tests.support import buses, naming, waiting
from tests.support.records import create_topic, read_records, read_values, values

from sixfold import errors
from sixfold.bus.base import (
    OFFSET_METADATA_CHARS_MAX,
    ROW_BYTES_MAX,
    Bus,
    Consumer,
    NewRecord,
    Offsets,
    RecordTooLargeError,
    TopicPartition,
    UnknownTopicError,
)


@pytest.mark.parametrize("atomic", [False, True])
async def test_a_commit_stores_records_rows_and_offsets(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names, *, atomic: bool
) -> None:
    """Of several partitions and tables, while the same consumer commits other partitions."""
    topic = await create_topic(bus, names("t"), 4)
    output = await create_topic(bus, names("out"), 2)
    partitions = [TopicPartition(topic, number) for number in range(4)]

    async def commit(consumer: Consumer, own: list[TopicPartition], to: int) -> None:
        for step in (1, 2, 3):
            await consumer.commit(
                records=[NewRecord(output, b"%d" % step, partition=to)],
                state={(table, partition.partition): {b"step": b"%d" % step} for table in "ab" for partition in own},
                offsets=dict.fromkeys(own, step),
                atomic=atomic,
            )
            assert await consumer.get_row("a", own[1].partition, b"step") == b"%d" % step

    async with waiting.member(bus, names("g"), [topic], 4) as consumer:
        await asyncio.gather(commit(consumer, partitions[:2], 0), commit(consumer, partitions[2:], 1))
    await waiting.wait_until_equal(lambda: bus.committed(names("g")), dict.fromkeys(partitions, 3))
    records = sorted(await read_records(bus, output, 6, 2), key=lambda record: record.partition)
    assert values(records) == [1, 2, 3, 1, 2, 3]
    async with buses.open_bus(bus_location) as elsewhere, elsewhere.assign(partitions, group=names("g")) as reader:
        rows = [await reader.scan_rows(table, number) for table in "ab" for number in range(4)]
    assert rows == [[(b"step", b"3")]] * 8


async def test_rows_that_are_written_first_are_not_stored_without_their_records(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 3)
    output = await create_topic(bus, names("out"), record_bytes_max=1000)
    state = {("table", number): {b"key": b"value"} for number in range(3)}
    offsets = {TopicPartition(topic, number): 1 for number in range(3)}
    async with waiting.member(bus, names("g"), [topic], 3) as consumer:
        with pytest.raises(RecordTooLargeError):
            await consumer.commit(
                records=[NewRecord(output, bytes(5000))], state=state, offsets=offsets, state_first=True
            )
        assert [await bus.read_row(names("g"), "table", number, b"key") for number in range(3)] == [None] * 3
        assert await bus.committed(names("g")) == {}
        await consumer.commit(records=[NewRecord(output, b"1")], state=state, offsets=offsets, state_first=True)
        assert [await bus.read_row(names("g"), "table", number, b"key") for number in range(3)] == [b"value"] * 3
    assert values(await read_records(bus, output, 1)) == [1]


@pytest.mark.parametrize("defect", ["too large", "unknown topic"])
async def test_a_failed_atomic_commit_stores_nothing(bus: Bus, names: naming.Names, *, defect: str) -> None:
    topic = await create_topic(bus, names("t"))
    output = await create_topic(bus, names("out"), record_bytes_max=1000)
    partition = TopicPartition(topic, 0)
    bad = NewRecord(output, bytes(5000)) if defect == "too large" else NewRecord(names("never"), b"x")
    expected = RecordTooLargeError if defect == "too large" else UnknownTopicError
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        with pytest.raises(expected):
            await consumer.commit(
                records=[NewRecord(output, b"good"), bad],
                state={("table", 0): {b"key": b"value"}},
                offsets={partition: 3},
                atomic=True,
            )
        assert await consumer.scan_rows("table", 0) == []
        assert await bus.committed(names("g")) == {}
        assert await read_values(bus, output) == []
        await consumer.commit(records=[NewRecord(output, b"good")], offsets={partition: 3}, atomic=True)
    await waiting.wait_until_equal(lambda: read_values(bus, output), [b"good"])
    await waiting.wait_until_equal(lambda: bus.committed(names("g")), {partition: 3})


@pytest.mark.parametrize("atomic", [False, True])
async def test_the_next_owner_reads_the_metadata_of_the_last_commit(
    bus: Bus, names: naming.Names, *, atomic: bool
) -> None:
    topic = await create_topic(bus, names("t"), 2)
    first = TopicPartition(topic, 0)
    second = TopicPartition(topic, 1)
    long = "gaps:" + "A" * (OFFSET_METADATA_CHARS_MAX - len("gaps:"))
    steps: list[tuple[dict[TopicPartition, str], dict[TopicPartition, str]]] = [
        ({first: "gaps:one", second: long}, {first: "gaps:one", second: long}),
        ({second: "gaps:two"}, {first: "", second: "gaps:two"}),
        ({}, {first: "", second: ""}),
    ]
    for step, (metadata, expected) in enumerate(steps, 1):
        async with waiting.member(bus, names("g"), [topic], 2) as consumer:
            await consumer.commit(offsets={first: step, second: step}, metadata=metadata, atomic=atomic)
            await waiting.wait_until_equal(lambda: bus.committed(names("g")), {first: step, second: step})
        async with waiting.member(bus, names("g"), [topic], 2) as consumer:
            assert {partition: await consumer.metadata(partition) for partition in (first, second)} == expected
        async with bus.assign([second], group=names("g")) as consumer:
            assert await consumer.metadata(second) == expected[second]
        assert await bus.committed_metadata(names("g")) == expected
    assert await bus.committed_metadata(names("other")) == {}


async def test_counting_partitions_omits_a_missing_topic_and_does_not_create_it(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("a"), 2)
    assert await bus.count_partitions([topic, names("missing")]) == {topic: 2}
    assert names("missing") not in await bus.topics()
    assert await bus.count_partitions([]) == {}


async def test_written_offsets_include_every_record_that_was_stored_before(bus: Bus, names: naming.Names) -> None:
    topics = [await create_topic(bus, names(name), 2) for name in ("a", "b")]
    expected = {TopicPartition(topic, number): Offsets(0, 0) for topic in topics for number in range(2)}
    for partition in expected:
        await bus.publish([NewRecord(partition.topic, b"", partition=partition.partition)])
        expected[partition] = Offsets(0, 1)
        assert await bus.written_offsets(list(expected)) == expected
    assert await bus.written_offsets([]) == {}
    with pytest.raises(errors.UsageError):
        await bus.written_offsets([TopicPartition(topics[0], 2)])


async def test_an_atomic_commit_may_be_larger_than_the_record_limit_of_a_topic(bus: Bus, names: naming.Names) -> None:
    source = TopicPartition(await create_topic(bus, names("t")), 0)
    output = await create_topic(bus, names("out"), record_bytes_max=10_000)
    sent = [bytes([n]) * 9_000 for n in range(15)]
    async with bus.assign([source], group=names("g")) as consumer:
        await consumer.commit(
            records=[NewRecord(output, payload) for payload in sent], offsets={source: 0}, atomic=True
        )
    assert [record.value for record in await read_records(bus, output, len(sent))] == sent


async def put(
    consumer: Consumer, topic: str, number: int, rows: dict[bytes, bytes | None], table: str = "table"
) -> None:
    await consumer.commit(state={(table, number): rows}, offsets={TopicPartition(topic, number): 1})


async def test_a_row_can_be_replaced_and_deleted(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        await put(consumer, topic, 0, {b"a": b"1", b"b": b"1", b"c": b"1"})
        await put(consumer, topic, 0, {b"a": b"2", b"b": None, b"c": b""})
        assert await consumer.scan_rows("table", 0) == [(b"a", b"2"), (b"c", b"")]
        assert await consumer.get_row("table", 0, b"b") is None
        assert await consumer.get_row("table", 0, b"c") == b""
        if (get_row_nowait := consumer.get_row_nowait) is not None:
            assert [get_row_nowait("table", 0, key) for key in (b"a", b"b", b"c")] == [b"2", None, b""]
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        assert await consumer.scan_rows("table", 0) == [(b"a", b"2"), (b"c", b"")]


@pytest.mark.parametrize("atomic", [False, True])
async def test_an_outside_reader_sees_each_commit_and_does_not_affect_the_owner(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names, *, atomic: bool
) -> None:
    """The reader has the owner's data directory, and also reads after the owner has left."""
    topic = await create_topic(bus, names("t"), 2)
    group = names("g")
    rng = random.Random(atomic)
    keys = [b"a", b"a/1", b"ab", b"b", b"k" * 600, b"k" * 600 + b"2"]
    model: dict[bytes, bytes | None] = {}

    async def check(reader: Bus) -> None:
        values = await asyncio.gather(*(reader.read_row(group, "table", 1, key) for key in keys))
        assert values == [model.get(key) for key in keys]
        start = rng.choice([b"", *keys])
        end = rng.choice([None, *keys])
        limit = rng.choice([None, 0, 1, 3])
        rows = sorted((key, value) for key, value in model.items() if value is not None)
        expected = [(key, value) for key, value in rows if start <= key and (end is None or key < end)]
        assert await reader.read_rows(group, "table", 1, start=start, end=end, limit=limit) == expected[:limit]

    async with buses.open_bus(bus_location) as reader:
        assert await reader.count_table_partitions(group, "table") == 0
        await check(reader)
        await bus.create_tables(group, ["table"], 2)
        async with waiting.member(bus, group, [topic], 2) as consumer:
            for offset in range(1, 7):
                rows = {key: rng.choice([None, b"", b"%d" % offset]) for key in rng.sample(keys, 4)}
                await consumer.commit(
                    state={("table", 1): rows}, offsets={TopicPartition(topic, 1): offset}, atomic=atomic
                )
                model.update(rows)
                await check(reader)
        assert await reader.count_table_partitions(group, "table") == 2
        assert [await reader.read_rows(group, "table", partition) for partition in (0, 2)] == [[], []]
    async with buses.open_bus(bus_location) as reader:
        await check(reader)


async def test_rows_are_separate_by_group_partition_and_table(bus: Bus, names: naming.Names) -> None:
    """The name of a group may be any text."""
    topic = await create_topic(bus, names("t"), 2)
    odd = names("größe: ключ/группа 😀")
    async with waiting.member(bus, names("g"), [topic], 2) as first, waiting.member(bus, odd, [topic], 2) as second:
        await put(first, topic, 0, {b"k": b"g0"})
        await put(first, topic, 1, {b"k": b"g1"})
        await put(first, topic, 1, {b"k": b"other"}, table="other")
        await put(second, topic, 0, {b"k": b"h0"})
        assert [await first.get_row("table", number, b"k") for number in range(2)] == [b"g0", b"g1"]
        assert [await first.get_row("other", number, b"k") for number in range(2)] == [None, b"other"]
        assert [await second.get_row("table", number, b"k") for number in range(2)] == [b"h0", None]
    await waiting.wait_until_equal(lambda: bus.committed(odd), {TopicPartition(topic, 0): 1})


@pytest.mark.parametrize(("atomic", "standby"), [(False, True), (True, False)])
async def test_rows_move_with_their_partition(bus: Bus, names: naming.Names, *, atomic: bool, standby: bool) -> None:
    topic = await create_topic(bus, names("t"), 2)

    async def add(consumer: Consumer) -> dict[int, int]:
        counts = {}
        for partition in sorted(consumer.assignment()):
            number = partition.partition
            count = int(await consumer.get_row("count", number, b"n") or b"0") + 1
            await consumer.commit(
                state={("count", number): {b"n": b"%d" % count}}, offsets={partition: count}, atomic=atomic
            )
            counts[number] = count
        return counts

    async with waiting.member(bus, names("g"), [topic], 2, standby=standby) as first:
        assert await add(first) == {0: 1, 1: 1}
        async with bus.subscribe(names("g"), [topic], standby=standby) as second:
            await waiting.wait_for_assignment(first, 1)
            await waiting.wait_for_assignment(second, 1)
            assert {**await add(first), **await add(second)} == {0: 2, 1: 2}
        await waiting.wait_for_assignment(first, 2)
        assert await add(first) == {0: 3, 1: 3}


async def test_row_bytes_max_is_the_size_of_the_largest_row(bus: Bus, names: naming.Names) -> None:
    """It limits each row, not their sum."""
    topic = await create_topic(bus, names("t"))
    rows = {b"k": bytes(ROW_BYTES_MAX - 1), b"l" * 600_000: b"row"}
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        await put(consumer, topic, 0, {**rows})
        with pytest.raises(RecordTooLargeError):
            await put(consumer, topic, 0, {b"k": b"small", b"l": bytes(ROW_BYTES_MAX + 2_000)})
    async with bus.assign([TopicPartition(topic, 0)], group=names("g")) as reader:
        assert dict(await reader.scan_rows("table", 0)) == rows


async def test_a_new_partition_has_tables(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        await put(consumer, topic, 0, {b"k": b"old"})
    await bus.alter_topic(msgspec.structs.replace((await bus.topics())[topic], partitions=3))
    async with waiting.member(bus, names("g"), [topic], 3) as consumer:
        await put(consumer, topic, 2, {b"k": b"new"})
    async with waiting.member(bus, names("g"), [topic], 3) as consumer:
        rows = [await consumer.scan_rows("table", number) for number in range(3)]
        assert rows == [[(b"k", b"old")], [], [(b"k", b"new")]]


async def test_partitions_are_added_only_to_smaller_tables_that_exist(bus: Bus, names: naming.Names) -> None:
    await bus.create_tables(names("g"), ["small"], 2)
    await bus.create_tables(names("g"), ["large"], 5)
    tables = ["small", "large", "missing"]
    await bus.add_table_partitions(names("g"), tables, 4)
    assert [await bus.count_table_partitions(names("g"), table) for table in tables] == [4, 5, 0]


async def test_a_table_keeps_the_partition_count_of_its_creation(bus: Bus, names: naming.Names) -> None:
    assert await bus.create_tables(names("g"), ["one"], 3) == {"one": 3}
    assert await bus.create_tables(names("g"), ["one", "two"], 5) == {"one": 3, "two": 5}
    assert await bus.create_tables(names("h"), ["one"], 5) == {"one": 5}
    assert not [name for name in await bus.topics() if names("") in name]


INVALID: dict[str, Any] = {
    "a note too long": lambda one, two: {"offsets": {one: 1}, "metadata": {one: "x" * (OFFSET_METADATA_CHARS_MAX + 1)}},
    "a note not of ASCII": lambda one, two: {"offsets": {one: 1}, "metadata": {one: "größe"}},
    "a note with spaces": lambda one, two: {"offsets": {one: 1}, "metadata": {one: "two words"}},
    "a note without its offset": lambda one, two: {"offsets": {one: 1}, "metadata": {two: "note"}},
    "an offset below zero": lambda one, two: {"offsets": {one: -1}},
    "atomically": lambda one, two: {"offsets": {one: -1}, "atomic": True},
    "rows without their offset": lambda one, two: {"offsets": {one: 1}, "state": {("table", 1): {b"key": b"value"}}},
    **{
        f"the table {table!r}": lambda one, two, table=table: {"offsets": {one: 1}, "state": {(table, 0): {b"k": b"v"}}}
        for table in ("", "größe", "a.b", "x" * 51)
    },
}


@pytest.mark.parametrize("build_args", INVALID.values(), ids=INVALID)
async def test_an_invalid_commit_stores_nothing(
    bus: Bus, names: naming.Names, build_args: Callable[[TopicPartition, TopicPartition], dict[str, Any]]
) -> None:
    topic = await create_topic(bus, names("t"), 2)
    first = TopicPartition(topic, 0)
    second = TopicPartition(topic, 1)
    async with bus.assign([first, second], group=names("g")) as consumer:
        with pytest.raises(errors.UsageError):
            await consumer.commit(records=[NewRecord(topic, b"never", partition=0)], **build_args(first, second))
        with pytest.raises(errors.UsageError):
            await consumer.seek(first, -1)
        with pytest.raises(errors.UsageError):
            await consumer.get_row("a.b", 0, b"key")
        assert await consumer.scan_rows("table", 1) == []
    assert await bus.committed(names("g")) == {}
    assert await read_values(bus, topic) == []


async def test_a_scan_returns_the_first_rows_of_a_range(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    long = b"k" * 480
    keys = [b"", b"a", b"a\0", b"b", long, long + b"a", long + b"b", b"\xff", b"\xff\0"]
    async with bus.assign([TopicPartition(topic, 0)], group=names("g")) as consumer:
        await put(consumer, topic, 0, dict.fromkeys(keys, b""))
        for start in keys:
            for end in (*keys, None):
                expected = [(key, b"") for key in keys if start <= key and (end is None or key < end)]
                for limit in (0, 1, 2, None):
                    assert await consumer.scan_rows("table", 0, start=start, end=end, limit=limit) == expected[:limit]


async def test_all_rows_of_a_table_are_sorted_by_their_keys(bus: Bus, names: naming.Names) -> None:
    """Thousands of them, with any bytes as keys."""
    topic = await create_topic(bus, names("t"))
    odd = [b"b", b"", b"\xff" * 300, b"a", "größe/ключ".encode(), b"ab", b"\x00", b"B"]
    keys = [*odd, *(b"%05d" % (number * 7919 % 2_500) for number in range(2_500))]
    rows = {key: b"v" + key + bytes(1_000) for key in keys}
    for count in range(2):
        async with waiting.member(bus, names("g"), [topic], 1) as consumer:
            if not count:
                await put(consumer, topic, 0, {**rows, b"never": None})
            assert await consumer.scan_rows("table", 0) == sorted(rows.items())
            assert [await consumer.get_row("table", 0, key) for key in odd] == [rows[key] for key in odd]
            assert await consumer.scan_rows("nothing", 0) == []


async def test_reset_offsets_keep_the_rows_and_other_partitions(bus: Bus, names: naming.Names) -> None:
    first = await create_topic(bus, names("a"))
    second = await create_topic(bus, names("b"))
    group = names("g")
    moved = TopicPartition(first, 0)
    other = TopicPartition(second, 0)
    await bus.publish([NewRecord(topic, b"%d" % number) for topic in (first, second) for number in range(5)])
    async with waiting.member(bus, group, [first, second], 2) as consumer:
        await consumer.commit(
            state={("table", 0): {b"k": b"v"}}, offsets={moved: 4, other: 3}, metadata={moved: "old", other: "kept"}
        )
    await bus.reset_offsets(group, {moved: 1})
    assert await bus.committed_metadata(group) == {moved: "", other: "kept"}
    async with waiting.member(bus, group, [first, second], 2) as consumer:
        assert (consumer.position(moved), consumer.position(other)) == (1, 3)
        assert (await consumer.metadata(moved), await consumer.metadata(other)) == ("", "kept")
        assert await consumer.scan_rows("table", 0) == [(b"k", b"v")]
        await waiting.collect(consumer, 6)
        assert await consumer.pop_truncations() == {}


async def test_a_group_lists_only_its_own_tables(bus: Bus, names: naming.Names) -> None:
    assert await bus.list_tables(names("g")) == []
    await bus.create_tables(names("g"), ["b", "a"], 1)
    await bus.create_tables(names("g") + ".key-by", ["c"], 1)
    assert await bus.list_tables(names("g")) == ["a", "b"]
