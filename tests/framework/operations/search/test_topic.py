"""A search of a topic or a table finds every match, or says what it did not read."""

from __future__ import annotations

import itertools
import json
import random
from pathlib import Path
from typing import Annotated
from unittest import mock

from tests.support import naming

from sixfold import Context, Event, function
from sixfold.bus.base import Bus, NewRecord, Record, TopicPartition, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.machine import clock as clocks
from sixfold.operations.search import rows, scan
from sixfold.operations.search.topic import Query, TopicSearch, parse_filter
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold_events import Field
from sixfold_events.records.type_registry import TypeRegistry


def create_budget(checks: int) -> scan.Budget:
    """A budget that is spent after it was checked this often."""
    return scan.Budget(mock.Mock(monotonic=itertools.count().__next__), checks + 1)


async def open_search(bus: Bus, spec: TopicSpec, query: Query, checks: int = 10**9) -> TopicSearch:
    process = Process(name="search", data_dir=Path(), registry=TypeRegistry(), bus=bus)
    search = TopicSearch(process, spec, query, create_budget(checks))
    await search.plan()
    return search


async def test_continued_searches_find_each_match_once(bus: Bus, names: naming.Names) -> None:
    """The producer ignores keys when it selects partitions, and its timestamps do not ascend."""
    rng = random.Random(44)
    spec = TopicSpec(name=names("t"), partitions=3)
    now_ms = clocks.now_ms(clocks.SystemClock())
    await bus.create_topics([spec])
    records = [
        NewRecord(
            spec.name,
            json.dumps({"number": number, "colour": rng.choice(["Red", "green"])}).encode(),
            b"k%d" % rng.randrange(4),
            partition=rng.randrange(3),
            timestamp_ms=now_ms - 1000 + number + rng.randrange(20),
        )
        for number in range(60)
    ]
    positions = await bus.publish(records)
    for case in range(16):
        key = b"k1" if case & 1 else None
        text = "rED" if case & 2 else ""
        start_ms, end_ms = (now_ms - 985, now_ms - 950) if case & 4 else (None, None)
        pattern = parse_filter('{"value": {"number": [{"numeric": [">=", 20]}]}}') if case & 8 else None
        expected = [
            position[1:]
            for number, (position, record) in enumerate(zip(positions, records, strict=True))
            if key in (None, record.key)
            and (not text or b"Red" in (record.value or b""))
            and (start_ms or 0) <= (record.timestamp_ms or 0) < (end_ms or now_ms)
            and (not pattern or number >= 20)
        ]
        matches: list[Record] = []
        offsets = None
        count = len(expected) // 2 + 1
        while offsets != {}:
            query = Query(key=key, text=text, start_ms=start_ms, end_ms=end_ms, filter=pattern, offsets=offsets)
            search = await open_search(bus, spec, query, rng.choice([1, 2, 100]))
            page = await search.read_page(count) if rng.random() < 0.5 else [r async for r in search.stream(count)]
            assert len(page) <= count
            matches += page
            remaining = search.scan.format_remaining()
            assert [gap.reason for gap in search.list_gaps()] == (["limit"] if remaining else [])
            offsets = scan.parse_offsets(remaining) if remaining else {}
        assert sorted((record.partition, record.offset) for record in matches) == sorted(expected), case


async def test_deleted_undecodable_and_skipped_records_are_reported(bus: Bus, names: naming.Names) -> None:
    spec = TopicSpec(name=names("t"), partitions=2)
    home = select_partition(b"k", 2)
    await bus.create_topics([spec])
    for value, partition in ((b"old", home), (b"\xff\xfe", home), (b"new", home), (b"new", 1 - home)):
        await bus.publish([NewRecord(spec.name, value, b"k", partition=partition)])
    await bus.delete_records(TopicPartition(spec.name, home), 1)
    search = await open_search(bus, spec, Query(key=b"k", is_key_partitioned=True, text="new"))
    assert [(record.partition, record.offset) for record in await search.read_page(9)] == [(home, 2)]
    assert [gap.reason for gap in search.list_gaps()] == ["retention", "undecodable", "partitions"]


class Paid(Event, topic="search.paid"):
    card: Annotated[str, Field(encrypted=True, key="alias/cards")]


async def test_encrypted_fields_are_not_searched() -> None:
    async with Harness(events=[Paid]) as harness:
        await harness.publish(Paid(card="secret-card"))
        spec = (await harness.bus.topics())["search.paid"]
        search = TopicSearch(harness.process, spec, Query(text="secret-card"), create_budget(100))
        await search.plan()
        assert await search.read_page(9) == []
        assert [gap.message for gap in search.list_gaps()] == ["the encrypted fields of Paid"]


class Counted(Event, topic="search.counted", key="shop"):
    shop: str


@function(on=Counted, tables=["counts"])
async def fill(counted: Counted, ctx: Context) -> None:
    for number in range(2500):
        ctx.table("counts").put(f"{counted.shop}/{number:04d}", "Rare" if number % 500 == 499 else "usual")


async def test_continued_searches_of_a_table_find_each_row_once() -> None:
    async with Harness(fill) as harness:
        await harness.publish(Counted(shop="a"), Counted(shop="b"))
        await harness.until_idle()
        table = harness.client.table(fill, "counts")
        for limit, checks in ((3, 100), (100, 0)):
            pages = [
                await rows.search_rows(table, create_budget(checks), prefix="", text="rare", after=None, limit=limit)
            ]
            while (after := pages[-1].next_after) is not None:
                budget = create_budget(checks)
                pages.append(await rows.search_rows(table, budget, prefix="", text="rare", after=after, limit=limit))
            assert len(pages) >= 3
            expected = [f"{shop}/{number:04d}" for shop in "ab" for number in range(499, 2500, 500)]
            assert [row.key for page in pages for row in page.rows] == expected
