"""Idle consumers share one fetch and few connections, and continue after each change or fault that begins meanwhile.

The shared fetch has no timeout for its consumers, so one that is not woken would wait forever.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.framework.kafka.conftest import working
from tests.support import brokers, buses, naming, quotas, waiting
from tests.support.forwarder import Link, forward
from tests.support.records import create_topic, publish_numbers, read_records, values

from sixfold import Context, Event, Publisher, function
from sixfold.bus.base import Bus, TopicPartition
from sixfold.bus.kafka import long_polling
from sixfold.bus.kafka.client import pool

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.integrity, pytest.mark.timeout(300)]
PARTITIONS = 6
KEYS = [f"key-{number}" for number in range(24)]


@pytest.fixture
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_polling, "WAIT_MS_MAX", 400)
    monkeypatch.setattr(pool, "IDLE_TIMEOUT_S", 1.0)


def count_connections(bus: Any) -> int:
    return sum(connections.size for connections in bus._admin.connector._pools.values())


async def wait_until_idle(bus: Any, topic: str, partition_count: int) -> None:
    """Waits until the shared fetches have this many partitions of `topic`, counted for each consumer."""

    async def count() -> int:
        waiters = [waiter for waiters in bus.context.shared_fetcher._waiters.values() for waiter in waiters]
        return sum(name == topic for waiter in waiters if waiter.is_included for name, _ in waiter.positions)

    await waiting.wait_until_equal(count, partition_count, 60)


@pytest.mark.usefixtures("short_waits")
async def test_a_record_a_seek_and_a_resumed_partition_end_the_wait(kafka: Bus, names: naming.Names) -> None:
    topic = await create_topic(kafka, names("t"), 2)
    first, second = partitions = [TopicPartition(topic, number) for number in range(2)]
    async with kafka.assign(partitions) as consumer, kafka.assign([first]) as other:
        assert await consumer.fetch(wait_s=0) == await other.fetch(wait_s=0) == {}  # the first read starts the fetches
        await wait_until_idle(kafka, topic, 3)
        await publish_numbers(kafka, topic, 0, 1)
        assert values(await waiting.collect(consumer, 1)) == values(await waiting.collect(other, 1)) == [0]

        await wait_until_idle(kafka, topic, 3)
        await consumer.seek(first, 0)
        assert values(await waiting.collect(consumer, 1)) == [0]

        consumer.pause([second])
        await wait_until_idle(kafka, topic, 2)
        await publish_numbers(kafka, topic, 1, 1, partition=1)
        consumer.resume([second])
        assert values(await waiting.collect(consumer, 1)) == [1]


async def test_concurrent_checks_of_topics_and_pauses_share_a_request(kafka: Any, names: naming.Names) -> None:
    topics = [await create_topic(kafka, names(name), 2) for name in "ab"]
    with mock.patch.object(kafka._admin, "fetch_metadata", wraps=kafka._admin.fetch_metadata) as fetch_metadata:
        cancelled = asyncio.create_task(kafka._lister.fetch_metadata(topics, linger_s=3600))
        checks = asyncio.gather(kafka.topics(topics[:1]), kafka.count_partitions([topics[1], names("missing")]))
        await waiting.eventually(lambda: kafka._lister._batch, "the request waits for further callers")
        cancelled.cancel()
        specs, counts = await checks
    assert (list(specs), counts, fetch_metadata.call_count) == (topics[:1], {topics[1]: 2}, 1)


class Counters:
    """Two functions that count the same events in a table, exactly once."""

    def __init__(self, bus: Bus, names: naming.Names) -> None:
        class Pay(Event, topic=names("pay"), key="account", format="json"):
            account: str

        class Paid(Event, topic=names("paid"), key="account", format="json"):
            account: str
            total: int

        async def count(pay: Pay, ctx: Context) -> None:
            totals = ctx.table("totals")
            total = await totals.get(pay.account, 0) + 1
            totals.put(pay.account, total)
            ctx.emit(Paid(account=pay.account, total=total))

        self.bus = bus
        self.events: list[Any] = [Pay, Paid]
        self.input, self.output = (cls.__event__.topic for cls in self.events)
        self.functions = [
            function(on=Pay, emits=Paid, name=names(name), tables="totals", delivery="exactly-once")(count)
            for name in "ab"
        ]
        self.rounds = 0

    @contextlib.asynccontextmanager
    async def run(self, servers: str, directory: Path) -> AsyncIterator[Bus]:
        """Runs both on a bus of their own, and yields that."""
        await create_topic(self.bus, self.input, PARTITIONS)
        await create_topic(self.bus, self.output)
        location = buses.BusLocation(f"kafka://{servers}", directory)
        async with buses.open_bus(location) as bus, working(bus, directory, *self.functions, events=self.events):
            yield bus

    async def publish(self) -> None:
        self.rounds += 1
        await Publisher(self.bus, source="/test").publish(*(self.events[0](account=key) for key in KEYS))

    async def check(self) -> None:
        expected = [(key, total + 1) for key in KEYS for total in range(self.rounds)] * len(self.functions)
        records = await read_records(self.bus, self.output, len(expected))
        assert sorted(tuple(json.loads(record.value or b"").values()) for record in records) == sorted(expected)

    async def pass_events(self) -> None:
        await self.publish()
        await self.check()


@pytest.mark.usefixtures("short_waits")
async def test_idle_functions_have_two_connections_and_follow_rebalances(
    kafka: Bus, kafka_bootstrap: str, names: naming.Names, tmp_path: Path
) -> None:
    counters = Counters(kafka, names)
    async with counters.run(kafka_bootstrap, tmp_path / "first") as first:
        await counters.pass_events()
        await wait_until_idle(first, counters.input, 2 * PARTITIONS)
        await waiting.eventually(lambda: count_connections(first) <= 2, "the other connections are closed")
        async with counters.run(kafka_bootstrap, tmp_path / "second") as second:
            for bus in (first, second):
                await wait_until_idle(bus, counters.input, PARTITIONS)
            await counters.pass_events()
            await wait_until_idle(first, counters.input, PARTITIONS)
        await counters.pass_events()


@pytest.mark.long
async def test_idle_functions_continue_after_the_loss_of_a_broker(
    java: None, names: naming.Names, tmp_path: Path
) -> None:
    with brokers.local_directory(3) as (servers, directory):
        async with buses.open_bus(buses.BusLocation(f"kafka://{servers}", tmp_path)) as kafka:
            counters = Counters(kafka, names)
            async with counters.run(servers, tmp_path / "worker") as bus:
                await counters.pass_events()
                await wait_until_idle(bus, counters.input, 2 * PARTITIONS)
                await asyncio.to_thread(brokers.kill_local, directory, 2)
                await counters.pass_events()


@pytest.mark.long
async def test_idle_functions_that_were_cut_off_continue_with_the_rows_of_their_successor(
    java: None, names: naming.Names, tmp_path: Path
) -> None:
    link = Link()
    with quotas.start_broker() as broker:
        async with (
            forward(lambda: f"127.0.0.1:{broker.listener_port}", port=broker.proxy_port, link=link) as proxy,
            buses.open_bus(buses.BusLocation(f"kafka://{broker.bootstrap}", tmp_path)) as kafka,
        ):
            counters = Counters(kafka, names)
            async with counters.run(proxy, tmp_path / "far") as far_bus:
                await counters.pass_events()
                await wait_until_idle(far_bus, counters.input, 2 * PARTITIONS)
                link.cut()
                async with counters.run(broker.bootstrap, tmp_path / "near"):
                    await counters.pass_events()
                await counters.publish()
                link.restore()
                await counters.check()
