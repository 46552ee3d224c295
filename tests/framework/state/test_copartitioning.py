"""The topic plan, and partitions of functions with keyed state."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.framework.sample_events import Bill, Order, Payment, batched, create_record, orders
from tests.support.pages import ROOT, Page
from tests.support.waiting import deliver, eventually

from sixfold import Context, Event, Retry, event_type, function, topics, user_code
from sixfold.bus import TopicSpec
from sixfold.bus.base import Cleanup, NewRecord
from sixfold.bus.partitioner import PARTITIONERS, murmur2, select_partition
from sixfold.catalog import Catalog
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.window_specs import Tumbling
from sixfold.errors import DeclarationError
from sixfold.testing import Harness
from sixfold.topics import plan as topic_plan


def topic_pair(orders: int, payments: int) -> list[TopicSpec]:
    return [TopicSpec(name="shop.orders", partitions=orders), TopicSpec(name="shop.payments", partitions=payments)]


def find_unused_partition(key: bytes, partitions: int) -> int:
    return min(set(range(partitions)) - {select(key, partitions) for select in PARTITIONERS.values()})


WINDOW = Tumbling(name="windows", size_s=60, grace_s=0, initial=0, add=lambda count, _: count + 1)


async def join(event: Any, ctx: Context) -> None:
    ctx.table("rows").put(str(event.number), type(event).__name__)


async def count(event: Any, ctx: Context) -> None:
    await ctx.window(WINDOW).add(str(event.number), 0, 1)


async def remind(event: Any, ctx: Context) -> None:
    ctx.schedule(datetime.timedelta(days=1), Bill(number=event.number), name=str(event.number))


async def note(event: Any, ctx: Context) -> None: ...


KEYED: dict[str, Callable[..., AnyFunction]] = {
    "join": lambda **more: function(tables="rows", **more)(join),
    "window": lambda **more: function(windows=WINDOW, **more)(count),
    "named timer": lambda **more: function(
        emits=Bill, timers=True, ordering="partition", delivery="at-least-once", **more
    )(remind),
    "deduplication": lambda **more: function(delivery="effectively-once", **more)(note),
    "batch": lambda **more: batched(function(tables="rows", **more)(join)),
    "batch of named timers": lambda **more: batched(
        function(emits=Bill, timers=True, ordering="partition", delivery="at-least-once", **more)(remind)
    ),
}
keyed = pytest.mark.parametrize("make", KEYED.values(), ids=KEYED)


@keyed
@pytest.mark.parametrize("patterns", [[], ["*pay*"]])
async def test_keyed_state_needs_topics_of_equal_size(make: Callable[..., AnyFunction], patterns: list[str]) -> None:
    async with Harness(make(name="both", on=[Order, Payment, *patterns]), topics=topic_pair(3, 4)) as harness:
        await harness.publish(Order(number=1), Payment(number=1))
        expected_message = r"both: shop.orders has 3 partitions, shop.payments 4: .*Give them the same number"
        with pytest.raises(DeclarationError, match=expected_message):
            await harness.until_idle()


@keyed
async def test_added_partitions_stop_a_running_function_with_keyed_state(make: Callable[..., AnyFunction]) -> None:
    moved = Order(number=next(number for number in range(99) if select_partition(b"%d" % number, 4) == 3))
    other = function(on=Order)(note)
    async with Harness(make(name="grown", on=Order), other, topics=topic_pair(3, 3)) as harness:
        await deliver(harness, moved)
        await harness.bus.alter_topic(TopicSpec(name="shop.orders", partitions=4))
        await harness.publish_records(create_record(moved, partition=3))
        with pytest.raises(DeclarationError, match=r"grown: shop.orders has 4 partitions, but had 3 .*orders:3:0"):
            await harness.until_idle()
        await eventually(lambda: harness.worker(other).counters.records == 2, "the other function goes on")


@event_type(topic="shop.orders", key="number")
@dataclasses.dataclass
class OrderModel:
    number: int


async def test_a_model_in_the_partition_of_another_key_stops_a_function_with_keyed_state() -> None:
    model: Any = OrderModel(number=1)
    async with Harness(KEYED["join"](name="misplaced", on=OrderModel), topics=topic_pair(7, 7)) as harness:
        await harness.publish_records(create_record(model, partition=find_unused_partition(b"1", 7)))
        with pytest.raises(DeclarationError, match="has the key '1', whose partition fits no known partitioner"):
            await harness.until_idle()


@pytest.mark.parametrize("is_first", [False, True])
async def test_an_empty_key_that_its_producer_places_at_random_is_a_dead_letter(*, is_first: bool) -> None:
    @function(on="views", tables="counts")
    async def count_views(view: dict, ctx: Context) -> None:
        counts = ctx.table("counts")
        counts.put(ctx.key, await counts.get(ctx.key, 0) + 1)

    keys = [b"user-%d" % number for number in range(20)]
    good = [NewRecord("views", b"{}", key, partition=zlib.crc32(key) % 7) for key in keys]
    empty = [NewRecord("views", b"{}", b"", partition=number) for number in range(7)]
    async with Harness(count_views, topics=[TopicSpec(name="views", partitions=7)]) as harness:
        for records in (empty, good) if is_first else (good, empty):
            await deliver(harness, *records)
        letters = await harness.dead_letters(count_views)
        assert ["found an empty one" in letter.error_message for letter in letters] == [True] * 6
        assert sum((await harness.table(count_views, "counts")).values()) == len(keys) + 1


@pytest.mark.parametrize("name", ["join", "window", "named timer", "deduplication"])
async def test_partitions_added_while_a_function_was_down_are_noticed(name: str) -> None:
    """Ids of handled events are an exception: they are forgotten after `dedupe_s` anyway."""
    rejected = pytest.raises(
        DeclarationError, match=r"shop.orders has 6 partitions, but had 3 .*grow down --partitions N"
    )
    async with Harness(KEYED[name](name="down", on=Order), topics=topic_pair(3, 3)) as harness:
        await deliver(harness, Order(number=1))
        await harness.stop()
        await harness.bus.alter_topic(TopicSpec(name="shop.orders", partitions=6))
        await harness.publish(Order(number=1))
        harness.start()
        with rejected if name != "deduplication" else contextlib.nullcontext():
            await harness.until_idle()


async def test_the_error_for_a_record_from_before_added_partitions_names_them() -> None:
    key = next(key for number in range(99) if is_moved(key := b"%d" % number))
    async with Harness(KEYED["join"](name="seeded", on=Order), topics=topic_pair(6, 6)) as harness:
        await harness.publish_records(create_record(Order(number=int(key)), partition=2))
        with pytest.raises(DeclarationError, match="It fits 3 partitions, and the further ones of the 6 have no older"):
            await harness.until_idle()


def is_moved(key: bytes) -> bool:
    """Whether `key` is in partition 2 of three, and no partitioner leaves it there with six."""
    return select_partition(key, 3) == 2 and all(select(key, 6) != 2 for select in PARTITIONERS.values())


async def test_without_keyed_state_topics_may_differ_in_size_and_grow() -> None:
    @function(on=[Order, Payment], emits=Bill, timers=True)
    async def free(event: Order | Payment, ctx: Context) -> None:
        ctx.schedule(datetime.timedelta(days=1), Bill(number=event.number))  # no name, so no key finds it

    async with Harness(free, topics=topic_pair(3, 4)) as harness:
        await deliver(harness, Order(number=1), Payment(number=2))
        await harness.bus.alter_topic(TopicSpec(name="shop.orders", partitions=5))
        await deliver(harness, create_record(Order(number=3), partition=4))
        assert (harness.worker(free).counters.records, await harness.dead_letters(free)) == (3, [])


@pytest.mark.parametrize(
    ("partitioner", "advice"),
    [
        (lambda key: zlib.crc32(key) % 7, "CRC32 (librdkafka) or FNV-1a (sarama), but other keys fit murmur2 (Java)"),
        (lambda key: find_unused_partition(key, 7), "fits no known partitioner"),
    ],
)
@keyed
async def test_a_record_in_the_wrong_partition_for_its_key_stops_the_function(
    make: Callable[..., AnyFunction], partitioner: Callable[[bytes], int], advice: str
) -> None:
    stray = create_record(Order(number=4), partition=partitioner(b"4"))  # each partitioner has another one
    consumer = make(name="stray", on=Order)
    async with Harness(consumer, topics=topic_pair(7, 7)) as harness:
        await deliver(harness, *orders(20))
        [position] = await harness.publish_records(stray)
        with pytest.raises(DeclarationError) as caught:
            await harness.until_idle()
        assert f"stray: shop.orders:{position.partition}:{position.offset} has the key '4'" in str(caught.value)
        assert advice in str(caught.value)
        assert '. Declare key_by={Order: "number"}' in str(caught.value)
        assert not await harness.dead_letters(consumer)


async def test_the_stop_for_the_partitioner_of_platformatic_names_key_by_and_then_its_setting() -> None:
    def select_by_unsigned_hash(key: bytes) -> int:
        return murmur2(key) % 6

    assert select_by_unsigned_hash(b"c12") == 0  # recorded from @platformatic/kafka 2.15.0
    records = [create_record(order, partition=select_by_unsigned_hash(b"%d" % order.number)) for order in orders(20)]
    async with Harness(KEYED["join"](name="stray", on=Order), topics=topic_pair(6, 6)) as harness:
        with pytest.raises(DeclarationError, match=r"Declare key_by=.*partitioner: compatibilityPartitioner"):
            await deliver(harness, *records)


async def test_the_documented_solution_for_co_partitioning_works(tmp_path: Path) -> None:
    path = tmp_path / "placed_by_customer.py"
    path.write_text(Page(ROOT / "docs" / "guides" / "co-partitioning.md").blocks[1].text)
    module = user_code.resolve_reference(str(path))
    placed = [module.OrderPlaced(customer="ada", cents=10**number) for number in range(6)]
    async with Harness(module.place_by_customer, module.balance) as harness:
        await deliver(harness, *(create_record(order, partition=number) for number, order in enumerate(placed)))
        assert await harness.table(module.balance, "balances") == {"ada": 111_111}


async def test_skipped_records_may_be_in_any_partition() -> None:
    class Cancelled(Event, topic="shop.orders", key="number"):
        number: int

    consumer = KEYED["join"](name="taking", on=Order)
    async with Harness(consumer, events=[Cancelled], topics=topic_pair(6, 6)) as harness:
        keyless = msgspec.structs.replace(create_record(Cancelled(number=1), partition=5), key=None)
        await deliver(
            harness,
            create_record(Order(number=1)),
            keyless,
            *(create_record(Cancelled(number=1), partition=number) for number in range(6)),
        )
        assert await harness.table(consumer, "rows") == {"1": "Order"}


def spec(name: str = "t", **settings: Any) -> TopicSpec:
    return TopicSpec(name=name, **settings)


@pytest.mark.parametrize(
    ("declared", "current", "allowed", "expected"),
    [
        (spec(), None, False, [("create", {})]),
        (spec(), spec(), False, []),
        (spec(), spec(replication=3), False, []),
        (spec(replication=3), spec(), False, []),
        (spec(cleanup=Cleanup.COMPACT), spec(), False, [("change", {"cleanup": ("delete", "compact")})]),
        (spec(record_bytes_max=7), spec(), False, [("change", {"record_bytes_max": (1_000_000, 7)})]),
        (spec(retention_bytes=5), spec(), False, [("change", {"retention_bytes": (None, 5)})]),
        (spec(partitions=12), spec(), True, [("grow", {"partitions": (6, 12)})]),
        (spec(partitions=3), spec(), True, [("conflict", {"partitions": (6, 3)})]),
        (spec(replication=3), spec(replication=1), True, [("conflict", {"replication": (1, 3)})]),
        (
            spec(partitions=12, retention_ms=None),
            spec(),
            False,
            [("change", {"retention_ms": (604_800_000, None)}), ("conflict", {"partitions": (6, 12)})],
        ),
    ],
)
def test_the_plan_contains_the_necessary_steps(
    declared: TopicSpec, current: TopicSpec | None, allowed: bool, expected: list[Any]
) -> None:
    plan = topic_plan.plan([declared], {"t": current} if current else {}, allow_partitions=allowed)
    assert [(step.action, step.changes) for step in plan.steps] == expected
    assert plan.unchanged == (not expected)
    assert all(step.reason for step in plan.conflicts)
    for step in plan.todo:
        if step.action == "change" and current is not None:
            assert step.spec.partitions == current.partitions, "a change of settings moves no keys"


def test_a_function_requires_topics_for_retries_and_dead_letters() -> None:
    declared = function(name="f", on=Order, emits=Bill, retry=Retry(mode="topic"))(note)
    source = spec("shop.orders", partitions=12, record_bytes_max=5_000_000)
    required = topics.collect_required_topics([declared], {"shop.orders": source, "of.others": spec("of.others")}, {})
    assert required["shop.orders"] == source
    assert required["shop.bills"] == spec("shop.bills")
    assert required["f.retry"].partitions == 12
    assert required["f.retry"].record_bytes_max > 5_000_000
    assert (required["f.dlq"].partitions, required["f.dlq"].retention_ms) == (1, None)
    assert required["f.dlq"].record_bytes_max > 5_000_000
    assert "of.others" not in required
    catalog = Catalog((), [declared])
    existing = {"shop.orders": source}
    assert {
        topic_spec.name: topic_spec for topic_spec in catalog.resolve_topics(existing)
    } == topics.collect_required_topics([declared], {}, existing)
    assert required["f.retry"] in catalog.list_topics_to_create(existing)
    assert required["f.retry"] not in catalog.list_topics_to_create({**existing, "f.retry": spec("f.retry")})


def test_a_dead_letter_topic_keeps_its_settings_if_functions_share_and_read_it() -> None:
    small, large = (
        function(name=cls.__name__.lower(), on=cls, retry=Retry(on_failure="shop.bills"))(note)
        for cls in (Payment, Order)
    )
    source = {"shop.orders": spec("shop.orders", record_bytes_max=5_000_000)}
    required = topics.collect_required_topics([function(name="alert", on=Bill)(note), small, large], source, {})
    assert required["shop.bills"] == topics.build_dead_letter_spec(large, source)
