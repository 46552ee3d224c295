"""Functions on a real Kafka: topics that change, lag, handlers that block, records of others, and the harness for tests."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
import uuid
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import NewTopic
from structlog.testing import capture_logs
from tests.framework.cli.commands import Sixfold
from tests.framework.kafka.conftest import working
from tests.support import brokers, buses, lambda_handlers, naming
from tests.support.handler_messages import FILE, read_messages
from tests.support.waiting import CLOCK, eventually

from sixfold import Batch, Context, Event, Publisher, TableSpec, function
from sixfold.aws_lambda import lambda_function
from sixfold.bus import LATEST, Bus, NewRecord, TopicPartition, TopicSpec, reader, record_format
from sixfold.bus.base import EncodedRecord
from sixfold.declaration.functions import AnyFunction, Delivery
from sixfold.errors import UsageError
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.testing import Harness
from sixfold.worker import lifecycle
from sixfold.worker.failures.dead_letters import DeadLetters, parse_dead_letter
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]
RUN = uuid.uuid4().hex[:8]
"""Topics and groups of this run: a cluster is shared."""
SOON_S = 20.0
"""Far below the five minutes after which a Kafka client looks at its topics by itself."""


class Order(Event, topic=f"lag-{RUN}.orders", key="customer"):
    number: int
    customer: str = "c"


ORDERS = Order.__event__.topic


class Bill(Event, topic=f"lag-{RUN}.bills", key="customer"):
    number: int
    customer: str = "c"


@pytest.fixture(autouse=True)
async def topics(kafka: Bus) -> AsyncIterator[None]:
    for cls in (Order, Bill):
        await kafka.create_topics([TopicSpec(name=cls.__event__.topic, partitions=2)])
    yield
    for cls in (Order, Bill):
        await kafka.delete_topic(cls.__event__.topic)


@contextlib.asynccontextmanager
async def running(
    bus: Bus, tmp_path: Path, *functions: AnyFunction
) -> AsyncIterator[Sequence[lifecycle.FunctionRunner]]:
    process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry([Order, Bill]), bus=bus)
    await lifecycle.create_topics(bus, functions)
    runs = [lifecycle.FunctionRunner(declared, process) for declared in functions]
    tasks = [asyncio.create_task(run.run(process.stopping)) for run in runs]
    try:
        yield runs
    finally:
        process.stopping.set()
        await asyncio.gather(*tasks)


def recording_function(name: str, handled: list[int], **options: Any) -> AnyFunction:
    """A function that notes the orders that it gets."""

    @function(on=Order, name=f"lag-{RUN}.{name}", **options)
    async def take(order: Order, ctx: Context) -> None:
        handled.append(order.number)

    return take


def order(number: int, *, partition: int) -> NewRecord:
    customer = "d" if partition else "c"  # as the partitioner places them in two partitions
    return create_record(Order(number=number, customer=customer), source="/test", clock=CLOCK, partition=partition)


async def has_no_lag(bus: Bus, declared: AnyFunction) -> bool:
    return not any((await bus.lag(declared.name, declared.topics)).values())


async def _publish(bus: Bus, numbers: Sequence[int], *, partitions: int) -> None:
    await bus.publish([order(number, partition=number % partitions) for number in numbers])


@contextlib.asynccontextmanager
async def transaction(place: buses.BusLocation) -> AsyncIterator[AIOKafkaProducer]:
    bootstrap = place.url.removeprefix("kafka://")
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, transactional_id=f"lag-{uuid.uuid4().hex}") as producer:
        await producer.begin_transaction()
        yield producer


@pytest.mark.slow
@pytest.mark.integrity
async def test_an_open_transaction_in_one_topic_holds_later_events_of_the_other(
    kafka: Bus, cluster: buses.BusLocation, tmp_path: Path
) -> None:
    """The order was committed, but lies behind the transaction. Waiting for it does not count as being stuck."""
    handled: list[Event] = []

    @function(on=[Bill, Order], name=f"lag-{RUN}.merge")
    async def note(event: Bill | Order, ctx: Context) -> None:
        handled.append(event)

    events = [Order(number=1), Bill(number=1)]
    async with running(kafka, tmp_path, note) as (run,):

        def is_waiting() -> bool:
            snapshot = None if run.worker is None else run.worker.take_snapshot()
            return snapshot is not None and snapshot.backlog == 1 and snapshot.is_waiting

        async with transaction(cluster) as producer:
            await producer.send_and_wait(ORDERS, b"never committed", partition=0)
            await kafka.publish([create_record(event, source="/test", clock=CLOCK, partition=0) for event in events])
            await eventually(is_waiting, "the bill waits", SOON_S)
            assert not handled
            await producer.abort_transaction()
        await eventually(lambda: len(handled) == 2, "both are handled", SOON_S)
    assert handled == events


@pytest.mark.slow
async def test_transaction_markers_are_no_lag(kafka: Bus, cluster: buses.BusLocation, tmp_path: Path) -> None:
    handled: list[int] = []

    @function(on=Order, emits=[Bill], name=f"lag-{RUN}.bill", delivery="exactly-once")
    async def bill(order: Order, ctx: Context) -> None:
        ctx.emit(Bill(number=order.number, customer=order.customer))

    @function(on=Bill, name=f"lag-{RUN}.post")
    async def post(posted_bill: Bill, ctx: Context) -> None:
        handled.append(posted_bill.number)

    async with running(kafka, tmp_path, bill, post) as (_, posting):
        await Publisher(kafka, source="/test").publish(*(Order(number=n, customer=f"c{n}") for n in range(8)))
        await eventually(lambda: sorted(handled) == list(range(8)), "all are handled", 60)
        await eventually(lambda: has_no_lag(kafka, post), "nothing is left behind the exactly-once function", SOON_S)
        async with transaction(cluster) as producer:
            await producer.send_and_wait(Bill.__event__.topic, b"never committed", partition=0)
            await producer.abort_transaction()
        await eventually(lambda: has_no_lag(kafka, post), "nothing is left behind an aborted transaction", SOON_S)
        worker = posting.worker
        assert worker is not None
        before = worker.take_snapshot()
        await eventually(lambda: worker.take_snapshot().fetches >= before.fetches + 5, "it looked for more")
        assert worker.take_snapshot().progress_counters == before.progress_counters, "an idle function commits"
    assert sorted(handled) == list(range(8))


@pytest.mark.slow
async def test_records_in_an_open_transaction_are_lag(kafka: Bus, cluster: buses.BusLocation, tmp_path: Path) -> None:
    handled: list[int] = []
    take = recording_function("take", handled)
    with capture_logs() as logs:
        async with running(kafka, tmp_path, take), transaction(cluster) as producer:
            for number in range(3):
                record = order(number, partition=1)
                await producer.send_and_wait(ORDERS, record.value, partition=1, headers=list(record.headers))
            assert await kafka.lag(take.name, [ORDERS]) == {TopicPartition(ORDERS, 0): 0, TopicPartition(ORDERS, 1): 3}
            assert await kafka.in_transaction([ORDERS]) == {TopicPartition(ORDERS, 1): 3}
            output = await asyncio.to_thread(Sixfold(tmp_path / "data").run_ok, "--bus", cluster.url, "topics", "list")
            message = "3 records wait for an open transaction"
            assert message in " ".join(output.split())
            await eventually(lambda: [log for log in logs if log["event"] == message], "the log says so", SOON_S)
            assert handled == []
            await producer.commit_transaction()
            await eventually(lambda: handled == [0, 1, 2], "they are handled", SOON_S)
            await eventually(lambda: has_no_lag(kafka, take), "nothing is left", SOON_S)


async def test_a_function_with_standby_gets_standby_copies(kafka: Bus, tmp_path: Path) -> None:
    async with running(kafka, tmp_path, recording_function("warm", [], tables=TableSpec("sums", standby=True))) as (
        run,
    ):

        def lag() -> int | None:
            if run.worker is not None:
                run.worker.update_gauges()
            return run.counters.standby_lag

        await eventually(lambda: lag() == 0, "it counts what its copies lack", 60)


@pytest.mark.slow
@pytest.mark.integrity
async def test_new_partitions_are_read_soon_and_from_their_beginning(kafka: Bus, tmp_path: Path) -> None:
    handled: list[int] = []
    take = recording_function("grow", handled, start=LATEST)
    async with running(kafka, tmp_path, take) as (run,):
        await eventually(lambda: run.worker is not None and len(run.worker.count_backlog()) == 2, "it reads both", 60)
        await kafka.alter_topic(TopicSpec(name=ORDERS, partitions=5))
        await _publish(kafka, range(5), partitions=5)
        await eventually(lambda: sorted(handled) == list(range(5)), "all partitions are read", SOON_S)
        await eventually(lambda: has_no_lag(kafka, take), "nothing is left", SOON_S)


@pytest.mark.parametrize("is_running", [True, False], ids=["while the function runs", "while it is stopped"])
async def test_a_recreated_topic_is_read_from_its_beginning(kafka: Bus, tmp_path: Path, *, is_running: bool) -> None:
    """Although the old offsets would fit it, both the committed ones and those that the table reflects."""
    handled: list[int] = []

    @function(on=Order, name=f"lag-{RUN}.again-{is_running}", tables=TableSpec("last", shared=True))
    async def take(order: Order, ctx: Context) -> None:
        ctx.table("last").put("number", order.number)
        handled.append(order.number)

    async def recreate() -> None:
        await kafka.delete_topic(ORDERS)
        await kafka.create_topics([TopicSpec(name=ORDERS, partitions=2)])
        await Publisher(kafka, source="/test").publish(*(Order(number=number) for number in range(6, 20)))

    async with running(kafka, tmp_path, take):
        await Publisher(kafka, source="/test").publish(*(Order(number=number) for number in range(6)))
        await eventually(lambda: has_no_lag(kafka, take), "the old ones are committed", 60)
        if is_running:
            await recreate()
            await eventually(lambda: len(handled) >= 20, "the new ones are handled", SOON_S)
    if not is_running:
        await recreate()
    async with running(kafka, tmp_path, take):
        await Publisher(kafka, source="/test").publish(Order(number=20))
        await eventually(lambda: 20 in handled, "it goes on", 60)
    assert handled == list(range(21))


@pytest.mark.slow
@pytest.mark.parametrize("delivery", ["at-least-once", "exactly-once"])
@pytest.mark.integrity
async def test_a_busy_function_reads_a_recreated_topic(kafka: Bus, tmp_path: Path, delivery: Delivery) -> None:
    handled: list[int] = []
    deleted = asyncio.Event()

    @function(on=Order, name=f"lag-{RUN}.busy.{delivery}", delivery=delivery)
    async def take(order: Order, ctx: Context) -> None:
        handled.append(order.number)
        await deleted.wait()

    async with running(kafka, tmp_path, take) as (run,):
        await _publish(kafka, range(4), partitions=2)
        await eventually(lambda: handled, "it is at work", 60)
        await kafka.delete_topic(ORDERS)
        deleted.set()
        await eventually(
            lambda: run.worker is None or not run.worker.count_backlog(), "its partitions are gone", SOON_S
        )
        await kafka.create_topics([TopicSpec(name=ORDERS, partitions=2)])
        await _publish(kafka, range(100, 120), partitions=2)
        await eventually(lambda: set(handled) >= set(range(100, 120)), "the new ones are handled", SOON_S)


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_handler_that_blocks_longer_than_the_session_keeps_its_partition(kafka: Bus, tmp_path: Path) -> None:
    calls: list[tuple[int, int]] = []

    @function(on=Order, name=f"lag-{RUN}.blocks")
    async def blocks(order: Order, ctx: Context) -> None:
        calls.append((order.number, sum((await kafka.committed(blocks.name)).values())))
        time.sleep(buses.SESSION_S + 1)  # noqa: ASYNC251 (what a handler must not do)

    async with running(kafka, tmp_path, blocks):
        await _publish(kafka, range(3), partitions=1)
        await eventually(lambda: has_no_lag(kafka, blocks), "all are committed", 60)
    assert calls == [(0, 0), (1, 1), (2, 2)]


async def test_a_lambda_handler_learns_the_brokers_and_that_they_stamp_a_topic(
    kafka: Bus, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FILE, str(tmp_path / "told"))
    topic = names("stamped")
    async with brokers.administrator(kafka.url) as admin:
        config = {"message.timestamp.type": "LogAppendTime"}
        await brokers.create_topics(admin, [NewTopic(topic, 1, 1, topic_configs=config)])
    await kafka.publish([NewRecord(topic=topic, value=b"", timestamp_ms=7)])
    handler = lambda_function(lambda_handlers.report_arguments, topics=[topic], name=names("group"))
    async with working(kafka, tmp_path, handler, events=[]):
        [invocation] = await eventually(read_messages, "the handler is called", 60)
    assert invocation["event"]["bootstrapServers"] == kafka.url.removeprefix("kafka://")
    [record] = invocation["event"]["records"][f"{topic}-0"]
    assert record["timestampType"] == "LOG_APPEND_TIME"
    assert record["timestamp"] > 7


@pytest.mark.parametrize("kind", ["plain", "batch", "typed"])
async def test_a_record_that_cannot_be_read_is_a_dead_letter_and_a_huge_batch_is_handled(
    kafka: Bus, tmp_path: Path, names: naming.Names, kind: str
) -> None:
    handled: list[int] = []
    options: dict[str, Any] = {"name": names("unpack"), "start": "earliest"}

    async def take_plain(value: dict[str, Any]) -> None:
        handled.append(value["number"])

    async def take_batch(values: list[Order]) -> None:
        handled.extend(value.number for value in values)

    async def take_typed(value: Order) -> None:
        handled.append(value.number)

    unpack = {
        "plain": function(on=ORDERS, **options)(take_plain),
        "batch": function(on=Order, batch=Batch(), **options)(take_batch),
        "typed": function(on=Order, **options)(take_typed),
    }[kind]
    data = record_format.encode(b"c", b'{"number": 0}', [("gr__e", b"1")])
    with_latin_header = data.replace(b"__", b"\xf6\xdf")  # no client's interface takes it
    await kafka.publish([EncodedRecord(ORDERS, b"c", with_latin_header, 0, clocks.now_ms(clocks.SystemClock()))])
    sizes = [0, *[900_000] * 20, 70_000_000, 0]
    settings = {"compression.type": "zstd", "batch.size": 10**8, "message.max.bytes": 10**8, "linger.ms": 60_000}
    producer = confluent_kafka.Producer({"bootstrap.servers": kafka.url.removeprefix("kafka://"), **settings})
    for number, size in enumerate(sizes, 1):
        value = b'{"number": %d%b}' % (number, b" " * size)
        producer.produce(ORDERS, value, b"c", 0)
    assert await asyncio.to_thread(producer.flush, 60) == 0

    async def read_letters(count: int) -> list[tuple[int, str]]:
        records = reader.read_range(kafka, TopicPartition(unpack.dead_letter_topic, 0), 0, count)
        return [(letter.offset, letter.error_message) async for r in records if (letter := parse_dead_letter(r))]

    async with running(kafka, tmp_path, unpack) as (run,):
        await eventually(lambda: 23 in handled, "the last record is handled", 60)
        assert handled == [*range(1, 22), 23]
        (first, name_error), (second, size_error) = await read_letters(2)
        assert (first, second) == (0, 22)
        assert "expected header names in UTF-8" in name_error
        assert f"only at {ORDERS}:0:22" in size_error
        async with DeadLetters(kafka, unpack) as letters:
            await letters.redrive(None, out_of_order=True)
        await eventually(lambda: 0 in handled, "the record is handled with a valid header name", 60)
        assert (await read_letters(3))[-1] == (22, size_error)
        assert run.counters.restarts == 0
    command = ("--bus", kafka.url, "tail", ORDERS, "--json", "--key", "c")
    output = await asyncio.to_thread(Sixfold(tmp_path / "data").run_ok, *command)
    assert [json.loads(line)["offset"] for line in output.splitlines()] == list(range(24))


class SeatBooked(Event, key="flight"):
    flight: str


class FlightFull(Event, key="flight"):
    flight: str


@function(on=SeatBooked, emits=FlightFull, tables="seats")
async def count_seats(event: SeatBooked, ctx: Context) -> None:
    seats = ctx.table("seats")
    booked = await seats.get(event.flight, 0) + 1
    seats.put(event.flight, booked)
    if booked == 2:
        ctx.emit(FlightFull(flight=event.flight))


async def test_a_harness_on_kafka_sees_only_what_its_own_test_did(kafka: Bus) -> None:
    """Each run starts with empty topics and tables, and leaves none behind."""
    for _ in range(2):
        async with Harness(count_seats, bus=kafka.url) as harness:
            await harness.publish(*(SeatBooked(flight=flight) for flight in "aba"))
            await harness.until_idle()
            assert await harness.emitted(FlightFull) == [FlightFull(flight="a")]
            assert await harness.table(count_seats, "seats") == {"a": 2, "b": 1}
            assert await harness.dead_letters(count_seats) == []
    assert not [name for name in await kafka.topics() if name.startswith(("seat.", "flight.", "count-seats."))]


async def test_a_harness_neither_uses_nor_deletes_a_topic_with_records(kafka: Bus) -> None:
    """It may belong to another application."""
    await _publish(kafka, [1], partitions=1)
    with pytest.raises(UsageError, match=f"have records: {ORDERS}"):
        await Harness(recording_function("theirs", []), bus=kafka.url).__aenter__()
    assert await kafka.offsets(TopicPartition(ORDERS, 0)) == (0, 1)
