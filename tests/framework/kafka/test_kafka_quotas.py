"""Work advances at any rate: under quotas and on slow connections. Time limits are a fraction of the work's duration."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import subprocess
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka import TopicPartition as KafkaPartition
from structlog.testing import capture_logs
from tests.support import brokers, naming, quotas, waiting
from tests.support.records import create_topic, read_values
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import Context, Event, function
from sixfold.bus.base import Bus, NewRecord, TopicPartition
from sixfold.bus.kafka import consumer as consumers
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.declaration.functions import AnyFunction, Delivery
from sixfold.process import Process
from sixfold.publisher import create_record
from sixfold.worker import lifecycle
from sixfold.worker.control.settings import WorkerSettings
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(240)]
RATE = 200 * 1024
LIMIT_S = 3.0
"""Replaces the time limits of 15 and 30 s."""
DEADLINE_S = 30.0
EXPIRATION_MS = 4000


class Order(Event, topic="orders", key="customer", format="json"):
    customer: str
    first: int
    count: int


class Parcel(Event, topic="parcels", key="customer", format="json"):
    customer: str
    number: int
    content: str


@pytest.fixture(scope="module")
def broker(java: None) -> Iterator[quotas.Broker]:
    with quotas.start_broker(
        "quota.window.num=3",  # a burst of two seconds instead of ten
        "transaction.abort.timed.out.transaction.cleanup.interval.ms=200",
        "transaction.max.timeout.ms=120000",
        f"transactional.id.expiration.ms={EXPIRATION_MS}",
        "transaction.remove.expired.transaction.cleanup.interval.ms=200",
    ) as started:
        yield started


_current: dict[str, float] = {}


async def set_quotas(broker: quotas.Broker, **limits: float) -> None:
    if limits != _current:
        await asyncio.to_thread(quotas.set_quotas, broker.bootstrap, **limits)
        _current.clear()
        _current.update(limits)


def open_bus(bootstrap: str, data_dir: Path, limit_s: float = LIMIT_S) -> KafkaBus:
    settings = KafkaSettings(
        request_timeout_s=limit_s, publish_timeout_s=limit_s, transaction_timeout_s=limit_s, session_timeout_s=6
    )
    return KafkaBus(bootstrap, data_dir=data_dir, clock=waiting.CLOCK, settings=settings)


@pytest.fixture
async def bus(broker: quotas.Broker, tmp_path: Path) -> AsyncIterator[Bus]:
    """A bus with the default time limits, and with empty topics for the events."""
    async with KafkaBus(broker.bootstrap, data_dir=tmp_path / "test", clock=waiting.CLOCK) as opened:
        for topic in ("orders", "parcels"):
            await create_topic(opened, topic, 3)
        yield opened
        for topic in ("orders", "parcels"):
            await opened.delete_topic(topic)


def shipping(name: str, delivery: Delivery, *, has_table: bool) -> AnyFunction:
    @function(on=Order, emits=Parcel, name=name, delivery=delivery, tables=["totals"] if has_table else [])
    async def ship(order: Order, ctx: Context) -> None:
        if has_table:
            totals = ctx.table("totals")
            totals.put(order.customer, await totals.get(order.customer, 0) + 1)
        for number in range(order.first, order.first + order.count):
            ctx.emit(
                Parcel(customer=order.customer, number=number, content=random.Random(number).randbytes(1000).hex())
            )

    return ship


@contextlib.asynccontextmanager
async def running(bootstrap: str, data_dir: Path, declared: AnyFunction) -> AsyncIterator[lifecycle.FunctionRunner]:
    async with open_bus(bootstrap, data_dir) as bus:
        process = Process(name="test", data_dir=data_dir, registry=TypeRegistry([Order, Parcel]), bus=bus)
        await lifecycle.create_topics(bus, [declared])
        function_runner = lifecycle.FunctionRunner(declared, process, settings=WorkerSettings(stuck_s=LIMIT_S))
        task = asyncio.create_task(function_runner.run(process.stopping))
        try:
            yield function_runner
            if function_runner.worker is not None:
                function_runner.worker.update_gauges()
        finally:
            process.stopping.set()
            await task


async def order(bus: Bus, numbers: range) -> None:
    """Publishes one order for each step of `numbers`."""
    orders = [Order(customer=f"c{first % 10}", first=first, count=numbers.step) for first in numbers]
    await bus.publish([create_record(event, source="/test", clock=waiting.CLOCK) for event in orders])


async def wait_until_handled(bus: Bus, group: str) -> None:
    async def is_handled() -> bool:
        return not any((await bus.lag(group, ["orders"])).values()) and not await bus.in_transaction(["parcels"])

    await waiting.eventually(is_handled, "the function commits all orders", DEADLINE_S, every_s=0.2)


async def count_parcels(bootstrap: str, isolation: str) -> Counter[int]:
    partitions = [KafkaPartition("parcels", index) for index in range(3)]
    counts: Counter[int] = Counter()
    async with AIOKafkaConsumer(
        bootstrap_servers=bootstrap, isolation_level=isolation, auto_offset_reset="earliest", fetch_max_wait_ms=50
    ) as consumer:
        consumer.assign(partitions)
        for partition, end in (await consumer.end_offsets(partitions)).items():
            while await consumer.position(partition) < end:
                for records in (await consumer.getmany(timeout_ms=50)).values():
                    counts.update(int(record.value.split(b'"number":')[1].split(b",")[0]) for record in records)
    return counts


@pytest.mark.parametrize(
    ("delivery", "has_table", "parcels_per_order"),
    [
        ("at-least-once", True, 1),
        ("exactly-once", True, 1),
        ("at-least-once", False, 900),
        ("exactly-once", False, 900),
    ],
)
@pytest.mark.integrity
async def test_under_a_produce_quota_each_event_is_written_once(
    broker: quotas.Broker, bus: Bus, tmp_path: Path, delivery: Delivery, has_table: bool, parcels_per_order: int
) -> None:
    """Also if the result of one event needs several times the limit of a transaction."""
    await set_quotas(broker, producer_byte_rate=RATE)
    declared = shipping(naming.Names()("ship"), delivery, has_table=has_table)
    await order(bus, range(0, 900, parcels_per_order))
    async with running(broker.bootstrap, tmp_path, declared) as function_runner:
        await wait_until_handled(bus, declared.name)
    for isolation in ("read_uncommitted", "read_committed"):
        assert await count_parcels(broker.bootstrap, isolation) == Counter(range(900))
    assert function_runner.counters.restarts == 0
    assert function_runner.counters.throttled_s > 0


@pytest.mark.parametrize("atomic", [False, True])
async def test_closing_under_a_quota_leaves_no_traceback_and_no_open_transaction(
    broker: quotas.Broker, bus: Bus, tmp_path: Path, caplog: pytest.LogCaptureFixture, atomic: bool
) -> None:
    await set_quotas(broker, producer_byte_rate=RATE)
    records = [NewRecord("parcels", bytes(900_000), partition=number % 3) for number in range(12)]

    async def is_throttled() -> bool:
        written = await bus.written_offsets([TopicPartition("parcels", index) for index in range(3)])
        return sum(offsets.end for offsets in written.values()) > 0

    async with (
        open_bus(broker.bootstrap, tmp_path, 30) as stopping,
        waiting.member(stopping, naming.Names()("g"), ["orders"], 3) as consumer,
    ):
        offsets = {TopicPartition("orders", 0): 0}
        commit = asyncio.create_task(consumer.commit(records=records, offsets=offsets, atomic=atomic))
        await waiting.eventually(is_throttled, "the first records are stored")
        commit.cancel()
        await asyncio.wait({commit})

    async def is_aborted() -> bool:
        return not await bus.in_transaction(["parcels"])

    await waiting.eventually(is_aborted, "the transaction is aborted", 3)
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.integrity
async def test_a_restore_under_a_fetch_quota_outlasts_the_limit_for_joining(
    broker: quotas.Broker, bus: Bus, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await set_quotas(broker, consumer_byte_rate=RATE)
    group = naming.Names()("g")
    rows = {b"%04d" % number: bytes(2000) for number in range(1200)}
    async with waiting.member(bus, group, ["orders"], 3) as consumer:
        await consumer.commit(state={("totals", 0): rows}, offsets={TopicPartition("orders", 0): 0})
    monkeypatch.setattr(consumers, "STOP_TIMEOUT_S", 1.0)  # part of the limit, which is now 8 s
    async with (
        open_bus(broker.bootstrap, tmp_path, 2) as other,
        other.subscribe(group, ["orders"], revoke_timeout_s=1) as consumer,
    ):
        assert dict(await consumer.scan_rows("totals", 0)) == rows
    assert "cannot take over" not in caplog.text


async def test_a_function_advances_under_a_request_quota(broker: quotas.Broker, bus: Bus, tmp_path: Path) -> None:
    """Each response asks for a delay of a second."""
    declared = shipping(naming.Names()("ship"), "at-least-once", has_table=False)
    await set_quotas(broker, request_percentage=0.001)
    try:
        async with (
            open_bus(broker.bootstrap, tmp_path, 30) as slow,
            waiting.member(slow, declared.name, ["orders"], 3) as consumer,
        ):
            for offset in range(2):
                await consumer.commit(
                    records=[NewRecord("parcels", b"x")], offsets={TopicPartition("orders", 0): offset}
                )
    finally:
        await set_quotas(broker)
    assert (await bus.committed(declared.name))[TopicPartition("orders", 0)] == 1


@pytest.mark.integrity
async def test_large_records_pass_a_slow_connection_in_both_directions(
    broker: quotas.Broker, bus: Bus, tmp_path: Path
) -> None:
    await set_quotas(broker)
    values = [bytes(900_000), b"small"]
    async with quotas.slow_link(broker, RATE) as bootstrap, open_bus(bootstrap, tmp_path, 2) as far:
        await far.publish([NewRecord("parcels", value, partition=0) for value in values])
        assert await asyncio.wait_for(read_values(far, "parcels"), HANG_TIMEOUT_S) == values


def list_transactional_ids(bootstrap: str) -> str:
    tool = ["tool", "org.apache.kafka.tools.TransactionsCommand", "--bootstrap-server", bootstrap, "list"]
    return subprocess.run(
        [brokers.LOCAL, *tool], check=True, capture_output=True, text=True, timeout=2 * HANG_TIMEOUT_S
    ).stdout


@pytest.mark.parametrize("delivery", ["at-least-once", "exactly-once"])
@pytest.mark.integrity
async def test_an_expired_transactional_id_is_named_and_nothing_is_stored_twice(
    broker: quotas.Broker, bus: Bus, tmp_path: Path, caplog: pytest.LogCaptureFixture, delivery: Delivery
) -> None:
    await set_quotas(broker)
    declared = shipping(naming.Names()("ship"), delivery, has_table=True)

    async def has_expired() -> bool:
        return declared.name not in await asyncio.to_thread(list_transactional_ids, broker.bootstrap)

    logs: list[Any]
    with capture_logs() as logs:
        async with running(broker.bootstrap, tmp_path, declared):
            await order(bus, range(20))
            await wait_until_handled(bus, declared.name)
            await waiting.eventually(has_expired, "the broker forgets the ids", every_s=EXPIRATION_MS / 1000)
            await order(bus, range(20, 40))
            await wait_until_handled(bus, declared.name)
    assert await count_parcels(broker.bootstrap, "read_uncommitted") == Counter(range(40))
    assert "INVALID_PRODUCER_ID_MAPPING" in str(logs)
    assert [record.getMessage() for record in caplog.records if record.exc_info] == []
