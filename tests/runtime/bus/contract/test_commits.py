"""The contract of the bus: commits and tables."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from tests.support import buses, naming, waiting
from tests.support.records import contents, everything, make, values

from sixfold import errors
from sixfold.bus.base import (
    NOTE_CHARS_MAX,
    ROW_BYTES_MAX,
    Bus,
    Consumer,
    NewRecord,
    RecordTooLargeError,
    TopicPartition,
    UnknownTopicError,
)


@pytest.mark.parametrize("atomic", [False, True])
async def test_a_commit_stores_records_rows_and_offsets(
    place: buses.Place, bus: Bus, names: naming.Names, *, atomic: bool
) -> None:
    """Of several partitions and tables, while the same consumer commits other partitions."""
    topic, output = await make(bus, names("t"), 4), await make(bus, names("out"), 2)
    partitions = [TopicPartition(topic, number) for number in range(4)]

    async def commit(consumer: Consumer, own: list[TopicPartition], to: int) -> None:
        for step in (1, 2, 3):
            await consumer.commit(
                records=[NewRecord(output, b"%d" % step, partition=to)],
                state={(table, each.partition): {b"step": b"%d" % step} for table in "ab" for each in own},
                offsets=dict.fromkeys(own, step),
                atomic=atomic,
            )
            assert await consumer.get_row("a", own[1].partition, b"step") == b"%d" % step

    async with waiting.member(bus, names("g"), [topic], 4) as consumer:
        await asyncio.gather(commit(consumer, partitions[:2], 0), commit(consumer, partitions[2:], 1))
    await waiting.becomes(lambda: bus.committed(names("g")), dict.fromkeys(partitions, 3))
    found = sorted(await everything(bus, output, 6, 2), key=lambda record: record.partition)
    assert values(found) == [1, 2, 3, 1, 2, 3]
    async with buses.open_bus(place) as elsewhere, elsewhere.assign(partitions, group=names("g")) as reader:
        rows = [await reader.scan_rows(table, number) for table in "ab" for number in range(4)]
    assert rows == [[(b"step", b"3")]] * 8


@pytest.mark.parametrize("flaw", ["too large", "unknown topic"])
async def test_a_failed_atomic_commit_stores_nothing(bus: Bus, names: naming.Names, *, flaw: str) -> None:
    topic, output = await make(bus, names("t")), await make(bus, names("out"), record_bytes_max=1000)
    partition = TopicPartition(topic, 0)
    bad = NewRecord(output, bytes(5000)) if flaw == "too large" else NewRecord(names("never"), b"x")
    expected = RecordTooLargeError if flaw == "too large" else UnknownTopicError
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
        assert await contents(bus, output) == []
        await consumer.commit(records=[NewRecord(output, b"good")], offsets={partition: 3}, atomic=True)
    await waiting.becomes(lambda: contents(bus, output), [b"good"])
    await waiting.becomes(lambda: bus.committed(names("g")), {partition: 3})


@pytest.mark.parametrize("atomic", [False, True])
async def test_the_next_owner_reads_the_metadata_of_the_last_commit(
    bus: Bus, names: naming.Names, *, atomic: bool
) -> None:
    topic = await make(bus, names("t"), 2)
    first, second = TopicPartition(topic, 0), TopicPartition(topic, 1)
    long = "gaps:" + "A" * (NOTE_CHARS_MAX - len("gaps:"))
    steps: list[tuple[dict[TopicPartition, str], dict[TopicPartition, str]]] = [
        ({first: "gaps:one", second: long}, {first: "gaps:one", second: long}),
        ({second: "gaps:two"}, {first: "", second: "gaps:two"}),
        ({}, {first: "", second: ""}),
    ]
    for step, (notes, expected) in enumerate(steps, 1):
        async with waiting.member(bus, names("g"), [topic], 2) as consumer:
            await consumer.commit(offsets={first: step, second: step}, metadata=notes, atomic=atomic)
            await waiting.becomes(lambda: bus.committed(names("g")), {first: step, second: step})
        async with waiting.member(bus, names("g"), [topic], 2) as consumer:
            assert {each: await consumer.metadata(each) for each in (first, second)} == expected
        async with bus.assign([second], group=names("g")) as consumer:
            assert await consumer.metadata(second) == expected[second]


async def test_an_atomic_commit_may_be_larger_than_the_record_limit_of_a_topic(bus: Bus, names: naming.Names) -> None:
    source = TopicPartition(await make(bus, names("t")), 0)
    output, sent = await make(bus, names("out"), record_bytes_max=10_000), [bytes([n]) * 9_000 for n in range(15)]
    async with bus.assign([source], group=names("g")) as consumer:
        await consumer.commit(records=[NewRecord(output, each) for each in sent], offsets={source: 0}, atomic=True)
    assert [record.value for record in await everything(bus, output, len(sent))] == sent


async def put(
    consumer: Consumer, topic: str, number: int, rows: dict[bytes, bytes | None], table: str = "table"
) -> None:
    await consumer.commit(state={(table, number): rows}, offsets={TopicPartition(topic, number): 1})


async def test_a_row_can_be_replaced_and_deleted(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"))
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        await put(consumer, topic, 0, {b"a": b"1", b"b": b"1", b"c": b"1"})
        await put(consumer, topic, 0, {b"a": b"2", b"b": None, b"c": b""})
        assert await consumer.scan_rows("table", 0) == [(b"a", b"2"), (b"c", b"")]
        assert await consumer.get_row("table", 0, b"b") is None
        assert await consumer.get_row("table", 0, b"c") == b""
        if (now := consumer.get_row_nowait) is not None:
            assert [now("table", 0, key) for key in (b"a", b"b", b"c")] == [b"2", None, b""]
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        assert await consumer.scan_rows("table", 0) == [(b"a", b"2"), (b"c", b"")]


async def test_others_can_look_at_rows_without_disturbing_their_owner(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"))
    assert await bus.sample_rows(names("g"), "table", 0, 10) == []
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        await put(consumer, topic, 0, {b"a": b"1", b"b": b"1", b"c": b"1"})
        await waiting.becomes(lambda: bus.sample_rows(names("g"), "table", 0, 2), [(b"a", b"1"), (b"b", b"1")])
        await put(consumer, topic, 0, {b"a": b"2", b"b": None})
        await waiting.becomes(lambda: bus.sample_rows(names("g"), "table", 0, 10), [(b"a", b"2"), (b"c", b"1")])


async def test_rows_are_separate_by_group_partition_and_table(bus: Bus, names: naming.Names) -> None:
    """The name of a group may be any text."""
    topic, odd = await make(bus, names("t"), 2), names("größe: ключ/группа 😀")
    async with waiting.member(bus, names("g"), [topic], 2) as one, waiting.member(bus, odd, [topic], 2) as two:
        await put(one, topic, 0, {b"k": b"g0"})
        await put(one, topic, 1, {b"k": b"g1"})
        await put(one, topic, 1, {b"k": b"other"}, table="other")
        await put(two, topic, 0, {b"k": b"h0"})
        assert [await one.get_row("table", number, b"k") for number in range(2)] == [b"g0", b"g1"]
        assert [await one.get_row("other", number, b"k") for number in range(2)] == [None, b"other"]
        assert [await two.get_row("table", number, b"k") for number in range(2)] == [b"h0", None]
    await waiting.becomes(lambda: bus.committed(odd), {TopicPartition(topic, 0): 1})


@pytest.mark.parametrize(("atomic", "standby"), [(False, True), (True, False)])
async def test_rows_move_with_their_partition(bus: Bus, names: naming.Names, *, atomic: bool, standby: bool) -> None:
    topic = await make(bus, names("t"), 2)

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

    async with waiting.member(bus, names("g"), [topic], 2, standby=standby) as one:
        assert await add(one) == {0: 1, 1: 1}
        async with bus.subscribe(names("g"), [topic], standby=standby) as two:
            await waiting.assigned(one, 1)
            await waiting.assigned(two, 1)
            assert {**await add(one), **await add(two)} == {0: 2, 1: 2}
        await waiting.assigned(one, 2)
        assert await add(one) == {0: 3, 1: 3}


async def test_row_bytes_max_is_the_size_of_the_largest_row(bus: Bus, names: naming.Names) -> None:
    """It limits each row, not their sum."""
    topic = await make(bus, names("t"))
    rows = {b"k": bytes(ROW_BYTES_MAX - 1), b"l" * 600_000: b"row"}
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        await put(consumer, topic, 0, {**rows})
        with pytest.raises(RecordTooLargeError):
            await put(consumer, topic, 0, {b"k": b"small", b"l": bytes(ROW_BYTES_MAX + 2_000)})
    async with bus.assign([TopicPartition(topic, 0)], group=names("g")) as reader:
        assert dict(await reader.scan_rows("table", 0)) == rows


async def test_a_new_partition_has_tables(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"))
    async with waiting.member(bus, names("g"), [topic], 1) as consumer:
        await put(consumer, topic, 0, {b"k": b"old"})
    await bus.alter_topic(msgspec.structs.replace((await bus.topics())[topic], partitions=3))
    async with waiting.member(bus, names("g"), [topic], 3) as consumer:
        await put(consumer, topic, 2, {b"k": b"new"})
    async with waiting.member(bus, names("g"), [topic], 3) as consumer:
        found = [await consumer.scan_rows("table", number) for number in range(3)]
        assert found == [[(b"k", b"old")], [], [(b"k", b"new")]]


async def test_a_table_keeps_the_partition_count_of_its_creation(bus: Bus, names: naming.Names) -> None:
    assert await bus.create_tables(names("g"), ["one"], 3) == {"one": 3}
    assert await bus.create_tables(names("g"), ["one", "two"], 5) == {"one": 3, "two": 5}
    assert await bus.create_tables(names("h"), ["one"], 5) == {"one": 5}
    assert not [name for name in await bus.topics() if names("") in name]


INVALID: dict[str, Any] = {
    "a note too long": lambda one, two: {"offsets": {one: 1}, "metadata": {one: "x" * (NOTE_CHARS_MAX + 1)}},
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


@pytest.mark.parametrize("given", INVALID.values(), ids=INVALID)
async def test_an_invalid_commit_stores_nothing(
    bus: Bus, names: naming.Names, given: Callable[[TopicPartition, TopicPartition], dict[str, Any]]
) -> None:
    topic = await make(bus, names("t"), 2)
    one, two = TopicPartition(topic, 0), TopicPartition(topic, 1)
    async with bus.assign([one, two], group=names("g")) as consumer:
        with pytest.raises(errors.UsageError):
            await consumer.commit(records=[NewRecord(topic, b"never", partition=0)], **given(one, two))
        with pytest.raises(errors.UsageError):
            await consumer.seek(one, -1)
        with pytest.raises(errors.UsageError):
            await consumer.get_row("a.b", 0, b"key")
        assert await consumer.scan_rows("table", 1) == []
    assert await bus.committed(names("g")) == {}
    assert await contents(bus, topic) == []


async def test_all_rows_of_a_table_are_sorted_by_their_keys(bus: Bus, names: naming.Names) -> None:
    """Thousands of them, with any bytes as keys."""
    topic = await make(bus, names("t"))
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
