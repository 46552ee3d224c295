"""Producers keep their default partitioners. A mix stops a function with state, and `key_by=` lets it continue."""

from __future__ import annotations

import asyncio
import datetime
import functools
import json
import operator
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import confluent_kafka
import msgspec
import pytest
import structlog
from tests.framework.operations.test_grow import SHOPS, Shop
from tests.framework.operations.test_pause import BOTH_BUSES
from tests.framework.sample_events import Bill, Order, create_record, orders
from tests.framework.state.test_copartitioning import KEYED
from tests.support import buses, naming, wrapped
from tests.support.waiting import CLOCK, deliver, eventually, wait_for_next_ms

from sixfold import ALL, Context, Event, TimeOrder, Tumbling, errors, function
from sixfold.bus import binding
from sixfold.bus.base import Bus, BusRejectedError, BusUnavailableError, NewRecord, Record, TopicSpec
from sixfold.bus.kafka import topic_partitioners
from sixfold.bus.partitioner import PARTITIONERS
from sixfold.declaration.functions import AnyFunction
from sixfold.operations import grow, importing, rewind
from sixfold.operations.replay import invoke
from sixfold.operations.tables import exporting
from sixfold.publisher import Publisher
from sixfold.state import queries
from sixfold.state.partitioners import Partitioners
from sixfold.testing import Harness
from sixfold.topics import REPLIES
from sixfold.worker import lifecycle
from sixfold.worker.takeover import key_by_offsets
from sixfold.workflows import inbox

pytestmark = pytest.mark.integrity

each_partitioner = pytest.mark.parametrize("name", PARTITIONERS)
CUSTOMERS = [f"customer-{number}" for number in range(12)]
SARAMA = {
    "": (0, 3, 2, 35),
    "a": (0, 0, 6, 76),
    "4": (1, 1, 1, 587),
    "ada": (1, 1, 3, 163),
    "bob": (2, 2, 1, 52),
    "ünal": (1, 1, 1, 783),
    "plant/10": (0, 0, 1, 278),
    "customer-1234567": (2, 2, 6, 324),
}
"""What `sarama.NewConfig().Producer.Partitioner` of sarama 1.42.1 selects among 3, 6, 7 and 1000 partitions."""


def test_fnv1a_selects_the_partitions_of_sarama() -> None:
    select = PARTITIONERS["fnv1a"]
    assert {key: tuple(select(key.encode(), count) for count in (3, 6, 7, 1000)) for key in SARAMA} == SARAMA


def place(event: Any, name: str, partitions: int = 6) -> NewRecord:
    """Returns the record that a client with the partitioner `name` writes."""
    record = create_record(event)
    assert record.key is not None
    return msgspec.structs.replace(record, partition=PARTITIONERS[name](record.key, partitions))


@each_partitioner
@pytest.mark.parametrize("make", KEYED.values(), ids=KEYED)
async def test_a_function_with_state_accepts_each_default(make: Callable[..., AnyFunction], name: str) -> None:
    consumer = make(name="accepting", on=Order)
    async with Harness(consumer) as harness:
        await deliver(harness, *(place(Order(number=number), name) for number in range(20)))
        assert harness.worker(consumer).counters.records == 20


@BOTH_BUSES
async def test_only_one_of_several_workers_gets_its_partitioner(
    bus_location: buses.BusLocation, names: naming.Names
) -> None:
    consumer = KEYED["join"](name=names("racing"), on=Order)
    async with buses.open_bus(bus_location) as bus:
        await bus.create_topics([TopicSpec(name=f"{consumer.name}.sixfold-partitioners", partitions=1)])
        workers = {name: Partitioners(bus, consumer) for name in PARTITIONERS}
        results = await asyncio.gather(*(worker.claim([name], 6) for name, worker in workers.items()))
        [winner] = [name for name, is_accepted in zip(workers, results, strict=True) if is_accepted]
        restarted = Partitioners(bus, consumer)
        await restarted.load()
        assert (restarted.names, restarted.conflicts) == ([winner], {6})


async def sell(shop: Shop, number: int, select: Callable[[bytes, int], int], shops: Iterable[str] = SHOPS) -> None:
    """Publishes sales without ids to three partitions."""
    values = {name.encode(): msgspec.json.encode({"shop": name, "number": number}) for name in shops}
    await shop.bus.publish([NewRecord(shop.topic, value, key, (), select(key, 3)) for key, value in values.items()])
    await wait_for_next_ms()


async def run_until(shop: Shop, declared: AnyFunction, number: int) -> None:
    async with shop.run(declared) as runners:
        await eventually(
            lambda: any(part.bug for part in runners) or all(number in shop.numbers.get(name, ()) for name in SHOPS),
            f"each shop has the sale {number}",
        )
        assert not any(part.bug for part in runners)


async def read_numbers(shop: Shop, declared: AnyFunction) -> dict[str, list[int]]:
    table = queries.open_table(shop.bus, CLOCK, declared, "numbers")
    return {name: await table.get(name, []) for name in SHOPS}


def select_in_turns(key: bytes, partitions: int) -> int:
    return key[0] % partitions


@BOTH_BUSES
@pytest.mark.parametrize("start", ["earliest", "latest"])
async def test_key_by_continues_with_the_state_after_a_mix(
    bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path, start: str
) -> None:
    async with buses.open_bus(bus_location) as bus:
        shop = Shop(bus, names, tmp_path)
        before = shop.declare(start=start)
        after = shop.declare(start=start, key_by={shop.sale: "shop"}, ordering=TimeOrder(delay_s=0.1))
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=3)])
        async with shop.run(before) as [main]:
            await eventually(lambda: main.worker is not None and main.worker.has_started, "it has started")
            await sell(shop, 0, PARTITIONERS["crc32"])
            await eventually(lambda: len(shop.numbers) == len(SHOPS), "the first sales are handled")
        assert "was handled without it" in await shop.read_error(after)

        await sell(shop, 1, PARTITIONERS["murmur2"])  # the next worker sees only these
        await sell(shop, 2, select_in_turns)
        for _ in range(2):
            assert 'partitions. Declare key_by={Sale: "shop"}; the function' in await shop.read_error(before)
        assert "was handled without it" in await shop.read_error(shop.declare(key_by={shop.sale: "number"}))
        for number, name in enumerate(PARTITIONERS, start=3):
            await sell(shop, number, PARTITIONERS[name])
            await run_until(shop, after, number)
        numbers = await read_numbers(shop, after)
        assert {name: sorted(numbers[name]) for name in SHOPS} == {name: list(range(6)) for name in SHOPS}
        with pytest.raises(errors.UsageError, match="a rewind cannot build its tables again"):
            await grow.check_rewind(bus, after, rewind.Request("earliest", tables="empty"))


async def test_key_by_continues_with_open_windows_and_named_timers(tmp_path: Path) -> None:
    counts = Tumbling(name="counts", size_s=10**9, grace_s=0, initial=0, add=operator.add)

    async def count(order: Order, ctx: Context) -> None:
        await ctx.window(counts).add(str(order.number), 0, 1)
        ctx.schedule(datetime.timedelta(days=1), Bill(number=order.number), name=str(order.number))

    declare = functools.partial(function, on=Order, emits=Bill, windows=counts, timers=True)
    async with Harness(declare()(count), data_dir=tmp_path) as harness:
        await deliver(harness, *(place(order, "fnv1a") for order in orders(10)))
        await harness.publish(*orders(10))
        with pytest.raises(errors.DeclarationError, match=r'Declare key_by={Order: "number"};'):
            await harness.until_idle()
    after = declare(key_by={Order: "number"})(count)
    async with Harness(after, data_dir=tmp_path) as harness:
        await harness.until_idle()
        windows = await queries.open_windows(harness.bus, harness.clock, after, counts).list_windows()
        assert [entry.window.value for entry in windows] == [2] * 10
        await harness.advance(2 * 24 * 3600)
        assert len(await harness.emitted(Bill)) == 10


@pytest.mark.parametrize("key", ["id", lambda event, record: record.key], ids=["field", "record"])
async def test_key_by_continues_with_the_state_of_plain_records(key: Any, tmp_path: Path) -> None:
    async def count(payment: dict[str, str], ctx: Context) -> None:
        ctx.table("counts").put(payment["id"], await ctx.table("counts").get(payment["id"], 0) + 1)

    def build_payments(name: str) -> list[NewRecord]:
        keys = map(str.encode, CUSTOMERS)
        return [NewRecord("payments", b'{"id": "%b"}' % key, key, (), PARTITIONERS[name](key, 6)) for key in keys]

    declare = functools.partial(function, on="payments", tables="counts")
    async with Harness(declare()(count), data_dir=tmp_path) as harness:
        await deliver(harness, *build_payments("crc32"))
        await harness.publish_records(*build_payments("fnv1a"))
        with pytest.raises(errors.DeclarationError, match=r'key_by={"payments": lambda event, record: record.key};'):
            await harness.until_idle()
    after = declare(key_by={"payments": key})(count)
    async with Harness(after, data_dir=tmp_path) as harness:
        await harness.until_idle()
        assert await harness.table(after, "counts") == dict.fromkeys(CUSTOMERS, 2)


async def test_key_by_waits_until_the_version_without_it_has_stopped(names: naming.Names, tmp_path: Path) -> None:
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        shop = Shop(bus, names, tmp_path)
        after = shop.declare(key_by={shop.sale: "shop"})
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=3)])
        await sell(shop, 0, PARTITIONERS["crc32"])
        await run_until(shop, shop.declare(), 0)
        await sell(shop, 1, PARTITIONERS["murmur2"])
        await shop.read_error(shop.declare())
        await lifecycle.create_topics(bus, [after])
        async with bus.subscribe(shop.name, [shop.topic]):
            with pytest.raises(BusUnavailableError, match="when its previous version has stopped"):
                await key_by_offsets.check_and_move(shop.create_process(after), after)
        assert not await bus.committed(f"{shop.name}.key-by")


class Customer(Event, key="customer"):
    customer: str


class Purchase(Event, key="number"):
    number: int
    customer: str


class Rate(Event, key="currency"):
    currency: str


class Reminder(Event, key="customer"):
    customer: str


@each_partitioner
@pytest.mark.parametrize("is_live", [True, False])
async def test_copies_meet_the_events_that_are_read_directly(name: str, is_live: bool) -> None:
    @function(
        on=[Customer, Purchase, Rate],
        key_by={Purchase: "customer", Rate: ALL},
        tables="seen",
        ordering=TimeOrder(delay_s=0.01),
    )
    async def join(event: Customer | Purchase | Rate, ctx: Context) -> None:
        if not isinstance(event, Rate):
            ctx.table("seen").put(event.customer, await ctx.table("seen").get(event.customer, 0) + 1)

    purchases = [Purchase(number=number, customer=customer) for number, customer in enumerate(CUSTOMERS)]
    async with Harness(join) as harness:
        await deliver(harness, *(Rate(currency=currency) for currency in ("EUR", "USD")))
        if not is_live:
            await harness.stop()
        await harness.publish_records(*(place(Customer(customer=customer), name) for customer in CUSTOMERS))
        await harness.publish(*purchases)
        if not is_live:
            harness.start()
        await harness.until_idle()
        assert await harness.table(join, "seen") == dict.fromkeys(CUSTOMERS, 2)


@each_partitioner
@pytest.mark.parametrize("ordering", ["partition", "time"])
async def test_events_and_timers_for_the_own_input_find_their_state(name: str, ordering: Any) -> None:
    @function(on=[Customer, Reminder], emits=Reminder, tables="seen", timers=True, ordering=ordering)
    async def remind(event: Customer | Reminder, ctx: Context) -> None:
        ctx.table("seen").put(event.customer, await ctx.table("seen").get(event.customer, 0) + 1)
        if isinstance(event, Customer):
            ctx.emit(Reminder(customer=event.customer))
            ctx.schedule(datetime.timedelta(seconds=30), Reminder(customer=event.customer))

    async with Harness(remind) as harness:
        await deliver(harness, *(place(Customer(customer=customer), name) for customer in CUSTOMERS))
        await harness.advance(60)
        await harness.until_idle()
        assert await harness.table(remind, "seen") == dict.fromkeys(CUSTOMERS, 3)


@each_partitioner
async def test_imported_rows_are_where_their_events_arrive(name: str, names: naming.Names, tmp_path: Path) -> None:
    """The function has not run, so only the records of its topic show the partitioner. Then it gets another name."""
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        shop = Shop(bus, names, tmp_path)
        first = shop.declare()
        await bus.create_topics([TopicSpec(name=shop.topic, partitions=3)])
        await sell(shop, 1, PARTITIONERS[name])
        rows = [{"table": "numbers", "key": key, "value": [0]} for key in SHOPS]
        offsets = [{"topic": shop.topic, "partition": number, "offset": 0} for number in range(3)]
        (tmp_path / "rows").write_text("\n".join(map(json.dumps, [*rows, *offsets])))
        await importing.import_file(bus, first, tmp_path / "rows", CLOCK, on_plan=lambda plan: None)
        await run_until(shop, first, 1)
        assert await read_numbers(shop, first) == {key: [0, 1] for key in SHOPS}
        for key in SHOPS:
            assert await invoke._find_partition(bus, first, shop.topic, key.encode()) == PARTITIONERS[name](
                key.encode(), 3
            )

        await exporting.export(bus, first, tmp_path / "export", CLOCK)
        await sell(shop, 2, PARTITIONERS["crc32" if name == "murmur2" else "murmur2"])
        shop.name = names("renamed")
        await importing.import_file(bus, shop.declare(), tmp_path / "export", CLOCK, on_plan=lambda plan: None)
        assert "Declare key_by=" in await shop.read_error(shop.declare())
        after = shop.declare(key_by={shop.sale: "shop"}, ordering=TimeOrder(delay_s=0.01))
        await run_until(shop, after, 2)
        assert await read_numbers(shop, after) == {key: [0, 1, 2] for key in SHOPS}


def produce(bootstrap: str, topic: str, number: int) -> dict[str, int]:
    """Publishes a sale of each shop with the defaults of confluent-kafka. Returns the partition of each."""
    partitions = {}

    def on_delivery(error: object, message: Any) -> None:
        partitions[message.key().decode()] = message.partition()

    producer = confluent_kafka.Producer({"bootstrap.servers": bootstrap})
    for name in SHOPS:
        producer.produce(topic, json.dumps({"shop": name, "number": number}), name, on_delivery=on_delivery)
    producer.flush()
    return partitions


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)
async def test_confluent_kafka_and_sixfold_share_a_topic_with_their_defaults(
    bus: Bus, kafka_bootstrap: str, names: naming.Names, tmp_path: Path
) -> None:
    shop = Shop(bus, names, tmp_path)
    declared = shop.declare()
    await lifecycle.create_topics(bus, [declared])
    partitions = await asyncio.to_thread(produce, kafka_bootstrap, shop.topic, 0)
    with structlog.testing.capture_logs() as logs:
        positions = await Publisher(bus, source="/test").publish(*(shop.sale(shop=name, number=1) for name in SHOPS))
    assert [position.partition for position in positions] == [partitions[name] for name in SHOPS]
    assert not [entry for entry in logs if entry["log_level"] == "warning"]
    await run_until(shop, declared, 1)
    assert await read_numbers(shop, declared) == {name: [0, 1] for name in SHOPS}


def build_records(name: str, *, is_own: bool = False, partitions: int = 6, keys: int = 12) -> list[Record]:
    records = []
    for key in map(str.encode, CUSTOMERS[:keys]):
        headers = [binding.create_header("t", key, b"", b"")] if is_own else []
        records.append(Record("t", PARTITIONERS[name](key, partitions), 0, 0, key, b"", headers))
    return records


@pytest.mark.parametrize(
    ("records", "name", "warns"),
    [
        ([], "murmur2", False),
        *((build_records(name, is_own=is_own), name, False) for name in PARTITIONERS for is_own in (False, True)),
        *((build_records("murmur2", is_own=True, partitions=3, keys=keys), "murmur2", False) for keys in (1, 2, 12)),
        (build_records("crc32") + build_records("murmur2", is_own=True), "crc32", True),
        (build_records("crc32", partitions=5), "murmur2", True),
    ],
)
def test_a_publisher_follows_the_records_of_a_topic_or_warns(records: list[Record], name: str, warns: bool) -> None:
    chosen, doubt = topic_partitioners.choose(records, 6)
    assert (chosen, bool(doubt)) == (name, warns)


async def test_a_publisher_that_may_not_read_warns_once(tmp_path: Path) -> None:
    def reject(*arguments: object, **options: object) -> None:
        raise BusRejectedError("not authorized")

    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        await bus.create_topics([TopicSpec(name="t")])
        await bus.publish([NewRecord("t", b"", b"key")])
        restricted: Any = wrapped.WrappedBus(bus)
        restricted.assign = reject
        partitioners = topic_partitioners.TopicPartitioners(restricted)
        with structlog.testing.capture_logs() as logs:
            await asyncio.gather(*(partitioners.detect("t", 6) for _ in range(2)))
    assert partitioners.by_topic == {"t": PARTITIONERS["murmur2"]}
    assert [entry["action"] for entry in logs] == ["publish.partitioner_unknown"]


async def test_a_client_cannot_change_the_partitioner_of_sixfolds_own_topics(tmp_path: Path) -> None:
    topic = inbox.get_message_class("checkout").__event__.topic
    async with buses.open_bus(buses.BusLocation("embedded:", tmp_path)) as bus:
        partitioners = topic_partitioners.TopicPartitioners(bus)
        for name in (topic, REPLIES.name, "t"):
            await bus.create_topics([TopicSpec(name=name)])
            await bus.publish([NewRecord(name, b"", item.key, (), item.partition) for item in build_records("crc32")])
            await partitioners.detect(name, 6)
    own = dict.fromkeys((topic, REPLIES.name), PARTITIONERS["murmur2"])
    assert partitioners.by_topic == {**own, "t": PARTITIONERS["crc32"]}
