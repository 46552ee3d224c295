"""A worker that is cut off from Kafka for longer than its session writes nothing when the network returns."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from structlog.testing import capture_logs
from tests.framework.kafka.conftest import working
from tests.support import buses, naming, quotas, waiting
from tests.support.forwarder import Link, forward
from tests.support.jumping_clock import JumpingClock
from tests.support.records import create_topic, read_values

from sixfold import Context, Event, Publisher, function
from sixfold.bus.base import Bus, FencedError, NewRecord, TopicPartition
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.declaration.functions import AnyFunction, Delivery

pytestmark = [pytest.mark.kafka, pytest.mark.integrity]


@pytest.fixture(scope="module")
def broker(java: None) -> Iterator[quotas.Broker]:
    with quotas.start_broker() as started:
        yield started


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("delivery", ["at-least-once", "effectively-once", "exactly-once"])
async def test_a_worker_that_was_cut_off_publishes_no_old_result(
    broker: quotas.Broker, tmp_path: Path, names: naming.Names, delivery: Delivery
) -> None:
    """The network fails during the call for the fourth event. Another worker takes over before it returns."""

    class Pay(Event, topic=names("pay"), key="account", format="json"):
        account: str
        number: int

    class Paid(Event, topic=names("paid"), key="account", format="json"):
        account: str
        number: int

    link = Link()
    name = names("book")

    def declare(*, cuts_link: bool) -> AnyFunction:
        @function(on=Pay, emits=Paid, name=name, delivery=delivery)
        async def book(pay: Pay, ctx: Context) -> None:
            if cuts_link and pay.number == 4:
                link.cut()
            ctx.emit(Paid(account=pay.account, number=pay.number))

        return book

    async with (
        forward(lambda: f"127.0.0.1:{broker.listener_port}", port=broker.proxy_port, link=link) as proxy,
        buses.open_bus(buses.BusLocation(f"kafka://{proxy}", tmp_path / "far")) as far_bus,
        buses.open_bus(buses.BusLocation(f"kafka://{broker.bootstrap}", tmp_path / "near")) as bus,
    ):
        pays = await create_topic(bus, Pay.__event__.topic)
        paid = await create_topic(bus, Paid.__event__.topic)

        async def publish(numbers: range) -> None:
            await Publisher(bus, source="/test").publish(*(Pay(account="a", number=number) for number in numbers))

        async def wait_for_commit(offset: int) -> None:
            await waiting.wait_until_equal(lambda: bus.committed(name), {TopicPartition(pays, 0): offset}, 60)

        async with working(far_bus, tmp_path / "far", declare(cuts_link=True), events=[Pay, Paid]):
            await publish(range(1, 4))
            await wait_for_commit(3)
            await publish(range(4, 5))
            await waiting.eventually(lambda: not link.is_up.is_set(), "the first worker handles the fourth event")
            async with working(bus, tmp_path / "near", declare(cuts_link=False), events=[Pay, Paid]):
                await publish(range(5, 11))
                await wait_for_commit(10)
                with capture_logs() as logs:
                    link.restore()
                    await far_bus.publish([NewRecord(paid, b"last")])  # it follows all that waits in the producer
                    await waiting.eventually(lambda: any(log.get("action") == "gone" for log in logs), "it rejoins", 60)
        expected = [b'{"account":"a","number":%d}' % number for number in range(1, 11)]
        assert await read_values(bus, paid) == [*expected, b"last"]


@contextlib.asynccontextmanager
async def _block_producer(bus: KafkaBus, stage: str) -> AsyncIterator[asyncio.Event]:
    """Keeps the producer of `bus` from sending during the block. The event is set when it has tried."""
    network = cast("Any", bus)._publisher._sender.network
    has_tried = asyncio.Event()
    is_over = asyncio.Event()
    ready = network.ready

    async def connect(*arguments: Any, **options: Any) -> bool:
        has_tried.set()
        if stage == "connecting":
            await is_over.wait()
        return is_over.is_set() and await ready(*arguments, **options)

    def find_no_leader(_: object) -> None:
        has_tried.set()

    patch: contextlib.AbstractContextManager[object]
    if stage == "queued":
        patch = mock.patch.object(network.cluster, "leader_for_partition", find_no_leader)
    else:
        patch = mock.patch.object(network, "ready", connect)
    with patch:
        yield has_tried
    is_over.set()


@pytest.mark.parametrize("stage", ["queued", "retrying", "connecting"])
async def test_outputs_are_dropped_when_the_session_ends_and_other_records_are_stored_once(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, stage: str
) -> None:
    topic = await create_topic(kafka, names("t"))
    output = await create_topic(kafka, names("out"), 2)
    clock = JumpingClock()
    settings = KafkaSettings(heartbeat_s=3600, session_timeout_s=600)
    bus = KafkaBus(cluster.url.removeprefix("kafka://"), data_dir=cluster.data_dir, clock=clock, settings=settings)
    async with bus, waiting.member(bus, names("g"), [topic], 1) as consumer:
        await bus.publish([NewRecord(output, b"first", partition=0)])
        async with _block_producer(bus, stage) as has_tried:
            records = [NewRecord(output, b"late", partition=0)]
            commit = asyncio.create_task(consumer.commit(records=records, offsets={TopicPartition(topic, 0): 1}))
            publish = asyncio.create_task(bus.publish([NewRecord(output, b"other", partition=n) for n in (0, 1)]))
            await has_tried.wait()
            clock.added_s = settings.session_timeout_s + 1
        with pytest.raises(FencedError, match="no heartbeat"):
            await commit
        assert [position.offset for position in await publish] == [1, 0]
        await bus.publish([NewRecord(output, b"last", partition=0)])
    assert await read_values(kafka, output) == [b"first", b"other", b"last"]
