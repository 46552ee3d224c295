"""Views of a topic: `Process.view` and `read_once`."""

from __future__ import annotations

import math
from pathlib import Path

import msgspec
import structlog
from tests.support import naming

from sixfold import App, Context, Event, function
from sixfold.bus import Bus, NewRecord, TopicPartition, TopicSpec, reader
from sixfold.bus.base import Cleanup
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.schema_registry import announcements
from sixfold.testing import Harness
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.deploy import DeployCatalogChanged

TOPIC = TopicSpec(name="views.prices", partitions=1)


class PriceSet(Event, topic="views.prices"):
    cents: int


OLD_PRICE_SET = PriceSet


class KeyedPriceSet(Event, topic="views.keyed", key="item"):
    item: str
    cents: int


class Prices:
    def __init__(self) -> None:
        self.cents: list[int] = []

    def apply(self, event: Event) -> None:
        assert isinstance(event, PriceSet | KeyedPriceSet)
        self.cents.append(event.cents)


async def test_a_process_keeps_one_state_and_applies_each_event_once() -> None:
    async with Harness(events=[PriceSet], topics=[TOPIC]) as harness:
        await harness.publish(PriceSet(cents=1))
        prices = await harness.process.view(TOPIC.name, Prices)
        await harness.publish(PriceSet(cents=2))
        assert (await harness.process.view(TOPIC.name, Prices, age_s_max=math.inf)).cents == [1]
        assert await harness.process.view(TOPIC.name, Prices) is prices
        assert prices.cents == [1, 2]


async def test_read_once_reads_from_the_start_to_the_current_end() -> None:
    async with Harness(events=[PriceSet], topics=[TOPIC]) as harness:
        events: list[Event] = []
        await reader.read_once(harness.bus, harness.process.registry, TOPIC.name, events.append)
        assert not events
        await harness.publish(PriceSet(cents=1), PriceSet(cents=2))
        await reader.read_once(harness.bus, harness.process.registry, TOPIC.name, events.append)
        assert events == [PriceSet(cents=1), PriceSet(cents=2)]
        for start, count in ((1, 1), (2, 0), (3, 2)):  # an offset after the end is that of another log
            events.clear()
            await reader.read_once(harness.bus, harness.process.registry, TOPIC.name, events.append, starts=[start])
            assert len(events) == count


async def test_all_partitions_are_read() -> None:
    async with Harness(events=[KeyedPriceSet], topics=[TopicSpec(name="views.keyed", partitions=6)]) as harness:
        await harness.publish(*(KeyedPriceSet(item=f"item-{cents}", cents=cents) for cents in range(30)))
        events: list[Event] = []
        await reader.read_once(harness.bus, harness.process.registry, "views.keyed", events.append)
        prices = await harness.process.view("views.keyed", Prices)
        assert len(events) == 30
        assert sorted(prices.cents) == list(range(30))


async def test_a_handler_can_view_the_types_in_reads() -> None:
    cents: list[int] = []

    @function(on=KeyedPriceSet, reads=PriceSet)
    async def compare(event: KeyedPriceSet, ctx: Context) -> None:
        cents.extend((await ctx.process.view(TOPIC.name, Prices)).cents)

    assert PriceSet in App("shop", functions=[compare]).event_classes
    assert PriceSet in load_catalog([compare]).user_events
    async with Harness(compare, topics=[TOPIC]) as harness:
        await harness.publish(PriceSet(cents=1))
        await harness.publish(KeyedPriceSet(item="a", cents=2))
        await harness.until_idle()
    assert cents == [1]


async def test_a_view_looks_up_the_schema_of_a_newer_publisher() -> None:
    class PriceSet(Event, topic=TOPIC.name):
        cents: int
        currency: str = "EUR"

    async with Harness(events=[OLD_PRICE_SET], topics=[TOPIC]) as harness:
        await announcements.announce(harness.bus, [PriceSet], harness.clock)
        await harness.publish_records(create_record(PriceSet(cents=1), source="/test", clock=harness.clock))
        assert (await harness.process.view(TOPIC.name, Prices)).cents == [1]


async def test_views_read_added_partitions_and_apply_a_moved_key_in_order(
    bus: Bus, names: naming.Names, tmp_path: Path
) -> None:
    """The records are those of another producer, without headers."""
    spec = TopicSpec(name=names("stock"), partitions=2, cleanup=Cleanup.COMPACT)
    start_ms = clocks.now_ms(clocks.SystemClock())
    records_by_partition = [0] * 4

    class Counted(Event, topic=spec.name, format="json"):
        count: int

    class Counts(list[int]):
        def apply(self, event: Event) -> None:
            assert isinstance(event, Counted)
            self.append(event.count)

    async def publish(count: int, partition: int) -> None:
        value = b'{"count": %d}' % count
        key = b"key-%d" % records_by_partition[partition]  # it moves, but compaction finds no second record of it
        records_by_partition[partition] += 1
        await bus.publish([NewRecord(spec.name, value, key, partition=partition, timestamp_ms=start_ms + count)])

    await bus.create_topics([spec])
    process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry([Counted]), bus=bus)
    try:
        await publish(0, partition=1)
        assert await process.read_complete_view(spec.name, Counts) == [0]
        await bus.alter_topic(msgspec.structs.replace(spec, partitions=4))
        for count, partition in enumerate((1, 3, 0, 2, 1, 3), start=1):
            await publish(count, partition)
        assert await process.view(spec.name, Counts) == list(range(7))
        counts = Counts()
        await reader.read_once(bus, process.registry, spec.name, counts.apply)
        assert counts == list(range(7))
    finally:
        await process.resources.close()


async def test_a_deletion_that_compaction_would_undo_is_reported() -> None:
    class DeletablePrices(Prices):
        def delete(self, key: str) -> None:
            self.cents.clear()

    spec = TopicSpec(name="views.keyed", partitions=2, cleanup=Cleanup.COMPACT)
    async with Harness(events=[KeyedPriceSet], topics=[spec]) as harness:
        for key, deleted_in in {"moved": [1], "both": [1, 0], "same": [0]}.items():
            record = create_record(KeyedPriceSet(item=key, cents=1), source="/test", clock=harness.clock)
            await harness.bus.publish([msgspec.structs.replace(record, partition=0)])
            await harness.advance(1)
            await harness.bus.publish([NewRecord(spec.name, None, key.encode(), partition=n) for n in deleted_in])
        with structlog.testing.capture_logs() as lines:
            await harness.process.view(spec.name, DeletablePrices)
            await harness.process.view(spec.name, DeletablePrices)
    reports = [(line["key"], line["partitions"]) for line in lines if line.get("action") == "view.partial_deletion"]
    assert reports == [("moved", [0])]


async def test_a_deletion_in_an_own_topic_reaches_each_partition_and_spares_a_newer_value() -> None:
    class Documents(dict[str, str]):
        def apply(self, event: Event) -> None:
            assert isinstance(event, DeployCatalogChanged)
            self[event.entry] = event.document

        def delete(self, key: str) -> None:
            self.pop(key, None)

    spec = TopicSpec(name="deploy.catalog", partitions=2, cleanup=Cleanup.COMPACT)
    async with Harness(events=[DeployCatalogChanged], topics=[spec]) as harness:

        async def put(document: str, partition: int) -> None:
            event = DeployCatalogChanged(entry="key", document=document, previous="")
            record = create_record(event, source="/test", clock=harness.clock, partition=partition)
            await harness.bus.publish([record])
            await harness.advance(1)

        await put("old", 0)
        await harness.bus.publish([NewRecord(spec.name, None, b"key", partition=1)])
        assert await harness.process.view(spec.name, Documents) == {}
        repair = await reader.record_at(harness.bus, TopicPartition(spec.name, 0), 1)
        assert repair is not None
        assert (repair.key, repair.value) == (b"key", None)

        await put("new", 1)
        late_repair = NewRecord(spec.name, None, b"key", repair.headers, partition=0)  # of another process
        await harness.bus.publish([late_repair])
        assert await harness.process.view(spec.name, Documents) == {"key": "new"}
