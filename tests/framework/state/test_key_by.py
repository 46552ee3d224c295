"""`key_by=`: events reach the partition of another key, or all partitions."""

from __future__ import annotations

import collections
import enum
import random
import uuid
from pathlib import Path
from typing import Annotated, Any

import pytest
from tests.support.buses import BusLocation
from tests.support.examples import seeds
from tests.support.letters import expect_dead_letter
from tests.support.naming import Names
from tests.support.pages import ROOT, Page

from sixfold import (
    ALL,
    PER_PARTITION,
    Context,
    Event,
    Field,
    PermanentError,
    Publisher,
    TimeOrder,
    Tombstone,
    function,
    topics,
    user_code,
)
from sixfold.bus import binding, open_bus
from sixfold.bus.base import NewRecord, TopicSpec
from sixfold.bus.partitioner import select_partition
from sixfold.client.async_client import Client, RequestFailedError
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.declaration.topology import Topology
from sixfold.generate import asyncapi, kafka_acls
from sixfold.machine.clock import SystemClock
from sixfold.operations.replay import invoke
from sixfold.state import queries
from sixfold.testing import Faults, Harness
from sixfold.topics import plan as topic_plan
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold_events.classes.event import get_key
from sixfold_events.types.system import RequestFailed


class Customer(Event, topic="by.customers", key="customer"):
    customer: str


class Order(Event, topic="by.orders", key="order", format="json"):
    order: str
    customer: str | None = None


class Card(Event, topic="by.customers", key="card"):
    card: str
    customer: str
    number: Annotated[str, Field(encrypted=True)]


class Rate(Event, topic="by.rates", key="currency"):
    currency: str


class Note(Event, topic="by.note", key="text"):
    text: str


async def ignore(event: object, ctx: Context) -> None:
    pass


def create_recorder(**options: Any) -> tuple[AnyFunction, list[tuple[Any, Context]]]:
    """Returns a function with state by key, and the list of its calls."""
    calls: list[tuple[Any, Context]] = []

    @function(name="join", delivery="effectively-once", **options)
    async def record_call(event: Any, ctx: Context) -> None:
        calls.append((event, ctx))

    return record_call, calls


async def test_a_join_on_two_keys_finds_every_row() -> None:
    @function(on=[Customer, Order], key_by={Order: "customer"}, tables="customers", emits=Note)
    async def join(event: Customer | Order, ctx: Context) -> None:
        customers = ctx.table("customers", bool)
        if isinstance(event, Customer):
            customers.put(event.customer, True)
        elif await customers.get(str(event.customer), False):
            ctx.emit(Note(text=event.order))

    assert join.ordering == "time"
    specs = [TopicSpec(name="by.customers", partitions=4), TopicSpec(name="by.orders", partitions=7)]
    async with Harness(join, topics=specs) as harness:
        await harness.stop()
        for number in range(100):
            await harness.publish(Customer(customer=f"c-{number}"), Order(order=f"o-{number}", customer=f"c-{number}"))
        harness.start()
        await harness.until_idle()
        assert len({note.text for note in await harness.emitted(Note)}) == 100


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("seed", seeds(3))
async def test_the_documented_join_uses_the_rows_of_each_orders_moment(tmp_path: Path, seed: int) -> None:
    path = tmp_path / f"billing_{seed}.py"
    path.write_text(Page(ROOT / "docs" / "guides" / "co-partitioning.md").blocks[2].text)
    shop = user_code.resolve_reference(str(path))
    rng = random.Random(seed)
    currencies: dict[str, str] = {}
    rates: dict[str, int] = {}
    expected: dict[str, int] = {}
    faults = Faults(seed=seed, duplicate=0.05, crash_after_outputs=0.02, rebalance=0.01)
    async with Harness(shop.bill, faults=faults) as harness:
        for number in range(60):
            customer = rng.choice("abcde")
            currency = rng.choice(["EUR", "USD", "CHF"])
            if rng.random() < 0.5:
                currencies[customer] = currency
                await harness.publish(shop.Customer(customer=customer, currency=currency))
            else:
                rates[currency] = number
                await harness.publish(shop.Rate(currency=currency, percent=number))
            customer = rng.choice("abcde")
            expected[f"o-{number}"] = rates.get(currencies.get(customer, "EUR"), 100)
            await harness.publish(shop.Order(order=f"o-{number}", customer=customer, cents=100))
        await harness.until_idle()
        assert {(invoice.order, invoice.cents) for invoice in await harness.emitted(shop.Invoice)} == {
            *expected.items()
        }


async def test_start_applies_to_the_original_records(bus_location: BusLocation, names: Names) -> None:
    class Sale(Event, topic=names("sales"), key="sale"):
        sale: str
        region: str

    sales: list[str] = []

    @function(name=names("total"), on=Sale, key_by={Sale: "region"}, start="latest", ordering=TimeOrder(delay_s=0.1))
    async def total(sale: Sale, ctx: Context) -> None:
        sales.append(sale.sale)

    async with open_bus(bus_location.url, data_dir=bus_location.data_dir) as bus:
        await bus.create_topics([TopicSpec(name=names("sales"))])
        if bus_location.url.startswith("embedded:"):  # on Kafka, a harness accepts only empty topics
            await Publisher(bus, source="/test").publish(Sale(sale="old", region="north"))
    async with Harness(total, bus=bus_location.url, data_dir=bus_location.data_dir, clock=SystemClock()) as harness:
        await harness.until_idle()
        await harness.publish(Sale(sale="new", region="north"))
        await harness.until_idle()
    assert sales == ["new"]


class Color(enum.Enum):
    RED = "red"


class Mixed(Event, format="json"):
    number: int = 7
    identifier: uuid.UUID = uuid.UUID(int=7)
    color: Color = Color.RED
    data: bytes = b"\xff"
    nothing: str | None = None


@pytest.mark.parametrize(
    ("field", "key"),
    [
        ("number", b"7"),
        ("identifier", b"00000000-0000-0000-0000-000000000007"),
        ("color", b"red"),
        ("data", b"\xff"),
        ("nothing", None),
    ],
)
async def test_a_copy_is_the_same_event_under_the_new_key(field: str, key: bytes | None) -> None:
    join, calls = create_recorder(on=Mixed, key_by={Mixed: field})
    async with Harness(join) as harness:
        await harness.publish(Mixed(), headers={"tenant": "a"})
        await harness.until_idle()
        [original] = await harness.records("mixed")
        [copy] = await harness.records(join.by_key_topic)
    [(event, ctx)] = calls
    assert (event, copy.key, ctx.record.key) == (Mixed(), key, original.key)
    assert set(binding.remove(original.headers)) <= set(ctx.record.headers)


async def test_the_timestamp_of_a_record_is_that_of_the_outside_record_also_in_a_backlog() -> None:
    class Hit(Event, topic="hits", format="json"):
        user: str

    class Counted(Event, key="user"):
        user: str

    timestamps_ms = collections.defaultdict(list)

    async def note(event: Any, ctx: Context) -> None:
        timestamps_ms[ctx.function.name].append(ctx.record.timestamp_ms)
        if isinstance(event, Hit):
            assert ctx.attributes.time_ms == ctx.record.timestamp_ms

    @function()
    async def count(hit: Hit, ctx: Context) -> Counted:
        return Counted(user=hit.user)

    readers = [
        function(on=Hit, name="direct")(note),
        function(on=Hit, name="copied", key_by={Hit: "user"})(note),
        function(on=Hit, name="unsorted", key_by={Hit: "user"}, ordering="partition")(note),
        function(on=Counted, name="behind", ordering="time")(note),
        function(on=Counted, name="behind-copied", key_by={Counted: "user"})(note),
    ]
    async with Harness(count, *readers) as harness:
        await harness.stop()
        for _ in range(3):
            await harness.publish_records(NewRecord("hits", b'{"user": "ada"}', b"ada"))
            await harness.advance(30)
        harness.start()
        await harness.advance(60)
        expected_ms = [record.timestamp_ms for record in await harness.records("hits")]
    assert timestamps_ms == {reader.name: expected_ms for reader in readers}


async def test_a_computed_row_key_behind_key_by_gets_advice_that_helps() -> None:
    @function(on=Card, key_by={Card: "customer"}, tables="cards")
    async def store(card: Card, ctx: Context) -> None:
        ctx.table("cards").put(card.customer.lower(), card.card)

    async with Harness(store) as harness:
        await harness.publish(Card(card="c-1", customer="Ada", number="1"))
        await expect_dead_letter(harness, store, "For a computed key")


async def test_a_shared_topic_delivers_each_event_once_and_copies_stay_encrypted() -> None:
    join, calls = create_recorder(on=[Customer, Card], key_by={Card: "customer"})
    events = [Customer(customer="ada"), Card(card="c-1", customer="ada", number="4111 1111")]
    async with Harness(join) as harness:
        await harness.publish(*events)
        await harness.until_idle()
        [copy] = await harness.records("join.by-key")
    assert b"4111" not in (copy.value or b"")
    assert sorted((event for event, _ in calls), key=repr) == sorted(events, key=repr)


async def test_each_partition_gets_a_broadcast_and_emits_with_its_own_id() -> None:
    @function(on=Rate, key_by={Rate: PER_PARTITION}, emits=Note, delivery="effectively-once")
    async def announce(event: Rate | Tombstone, ctx: Context) -> None:
        ctx.emit(Note(text=f"{type(event).__name__} {get_key(event)!r} {ctx.record.partition}"))

    async with Harness(announce) as harness:
        await harness.publish(Rate(currency="EUR"), Tombstone(Rate, "USD"))
        await harness.until_idle()
        expected = {f"{text} {number}" for text in ("Rate b'EUR'", "Tombstone b'USD'") for number in range(6)}
        assert {note.text for note in await harness.emitted(Note)} == expected
        assert len({dict(record.headers)["ce_id"] for record in await harness.records("by.note")}) == 12


async def test_a_repeated_copy_of_a_record_without_headers_is_recognized() -> None:
    join, calls = create_recorder(on=[Order, Rate], key_by={Order: "customer", Rate: ALL})
    async with Harness(join) as harness:
        plain = NewRecord("by.orders", b'{"order": "o-1", "customer": "ada"}')
        await harness.publish_records(plain, plain)
        await harness.until_idle()
        for copy in await harness.records("join.by-key"):
            await harness.publish_records(NewRecord(copy.topic, copy.value, copy.key, copy.headers))
        await harness.until_idle()
    assert [event for event, _ in calls] == [Order(order="o-1", customer="ada")] * 2


async def test_the_filter_tests_the_original_record() -> None:
    join, calls = create_recorder(on=Order, key_by={Order: "customer"}, filter={"key": ["o-1"]})
    async with Harness(join) as harness:
        await harness.publish(Order(order="o-1", customer="ada"), Order(order="o-2", customer="o-1"))
        await harness.until_idle()
    assert [event.order for event, _ in calls] == ["o-1"]


async def test_a_record_without_a_new_key_becomes_a_dead_letter() -> None:
    join, calls = create_recorder(on=Order, key_by={Order: "customer"})
    async with Harness(join) as harness:
        await harness.publish_records(NewRecord("by.orders", b"{broken", b"o-1"), NewRecord("by.orders", None, b"o-1"))
        await harness.until_idle()
        [broken] = await harness.dead_letters(join)
    assert (broken.function, broken.topic, broken.value) == ("join.key-by", "by.orders", b"{broken")
    assert not calls


async def test_dead_letters_of_both_functions_can_be_redriven() -> None:
    failing = {"ada"}

    @function(on=Order, key_by={Order: "customer"}, emits=Note, delivery="effectively-once")
    async def join(order: Order, ctx: Context) -> None:
        if order.customer in failing:
            raise PermanentError("not yet")
        ctx.emit(Note(text=f"{ctx.key.encode()!r} {ctx.record.partition}"))

    small = TopicSpec(name="join.by-key", record_bytes_max=2_000)
    async with Harness(join, topics=[small], allow_dead_letters=True) as harness:
        await harness.publish(Order(order="o-1", customer="ada"), Order(order="o" * 3_000, customer="bob"))
        await harness.until_idle()
        assert [letter.function for letter in await harness.dead_letters(join)] == ["join", "join.key-by"]
        await harness.stop()
        failing.clear()
        await harness.bus.alter_topic(TopicSpec(name="join.by-key"))
        for part in key_by.expand([join]):
            async with DeadLetters(harness.bus, part) as letters:
                await letters.redrive(None)
        harness.start()
        await harness.until_idle()
        expected = {f"{key!r} {select_partition(key, 6)}" for key in (b"ada", b"bob")}
        assert {note.text for note in await harness.emitted(Note)} == expected


async def test_a_request_gets_a_reply_through_its_copy() -> None:
    @function(on=Order, key_by={Order: "customer"}, ordering="partition", replies=Note)
    async def serve(order: Order, ctx: Context) -> Note:
        return Note(text=repr(ctx.key.encode()))

    small = TopicSpec(name="serve.by-key", record_bytes_max=2_000)
    async with Harness(serve, events=[RequestFailed], topics=[small], allow_dead_letters=True) as harness:
        async with Client(harness.bus, harness.process.registry, clock=harness.clock) as client:
            assert await client.request(Order(order="o-1", customer="ada")) == Note(text="b'ada'")
            with pytest.raises(RequestFailedError):
                await client.request(Order(order="o" * 3_000))
        invocation = await invoke.invoke(serve, Order(order="o-1", customer="ada"), process=harness.process)
        assert invocation.result == {"text": "b'ada'"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"key_by": 7}, "expected sixfold.ALL, a function or one of its fields"),
        ({"key_by": {Rate: ALL}}, "contains Rate, expected a type of on=: Card"),
        ({"key_by": {Card: "owner.name"}}, "one of its fields: card, customer, number"),
        ({"key_by": {Card: "number"}}, "encrypted field Card.number"),
        ({"key_by": {Card: "customer"}, "on": [Card, "by.*"]}, "cannot be combined with a pattern"),
    ],
)
def test_an_invalid_key_by_is_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        function(**{"on": Card, **options})(ignore)


JOIN = function(name="join", on=[Customer, Order], key_by={Order: "customer"}, tables="customers")(ignore)


def test_the_topic_of_the_copies_fits_the_other_topics() -> None:
    existing = {
        "by.customers": TopicSpec(name="by.customers", partitions=3),
        "by.orders": TopicSpec(name="by.orders", partitions=9, retention_ms=None, record_bytes_max=5_000_000),
    }
    specs = topics.collect_required_topics([JOIN], {}, existing)
    copies = specs["join.by-key"]
    assert (copies.partitions, copies.retention_ms) == (3, None)
    assert specs["join.dlq"].record_bytes_max > copies.record_bytes_max > 5_000_000
    assert "join.key-by.dlq" in specs
    assert not topic_plan.plan(topics.collect_required_topics([JOIN], {}, specs).values(), specs).steps
    assert "join.by-key" not in function(on="*")(ignore).resolve_sources(specs)


def test_rows_are_looked_up_in_all_partitions_if_the_new_key_may_be_none() -> None:
    assert not queries.describe_declared(JOIN)["customers"].is_keyed


def test_asyncapi_shows_the_path_of_the_copies() -> None:
    assert set(asyncapi.build_document([JOIN], [], title="", version="")["operations"]) == {
        "join.receive.by.customers",
        "join.receive.join.by-key",
        "join.key-by.receive.by.orders",
        "join.key-by.send.join.by-key",
    }


def test_acls_allow_copying_and_reading_the_progress_upstream() -> None:
    source = function(name="source", on=Rate, emits=Order)(ignore)
    grants = kafka_acls.list_required_grants(JOIN, [], topology=Topology([source, JOIN]))
    assert {grant.principal for grant in grants} == {"User:join"}
    allowed = {(grant.name, operation) for grant in grants for operation in grant.operations}
    assert allowed >= {
        ("by.orders", "Read"),
        ("join.by-key", "Write"),
        ("join.by-key", "Read"),
        ("join.key-by", "Read"),
    }
    assert allowed >= {("source", "Describe"), ("by.rates", "Describe"), ("source.retry", "Describe")}
    assert ("join.sixfold-progress.changelog", "Write") in allowed
    assert allowed.isdisjoint({("source", "Read"), ("by.rates", "Read")})
