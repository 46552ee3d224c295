"""What the Kafka back end promises beyond the contract, and what only a cluster can get wrong."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import signal
import socket
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.errors import GroupAuthorizationFailedError
from tests.framework.kafka.conftest import lose_produce_responses
from tests.support import brokers, buses, members, naming, waiting
from tests.support.records import (
    build_changelog_records,
    create_topic,
    publish_numbers,
    read_records,
    read_values,
    values,
)
from tests.support.timeouts import TIMEOUT_FACTOR

from sixfold.bus.base import (
    Bus,
    BusError,
    BusRejectedError,
    BusUnavailableError,
    FencedError,
    NewRecord,
    PartialWriteError,
    RecordTooLargeError,
    TopicPartition,
    UnknownTopicError,
)
from sixfold.bus.kafka import transactions
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.bus.kafka.bus import KafkaBus
from sixfold.bus.kafka.client import sender
from sixfold.bus.kafka.client.connector import Connector
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.bus.kafka.offsets import OffsetReader
from sixfold.machine import clock as clocks

pytestmark = pytest.mark.kafka


def _kafka(address: str, data_dir: Path, **settings: Any) -> KafkaBus:
    return KafkaBus(address, data_dir=data_dir, clock=clocks.SystemClock(), settings=KafkaSettings(**settings))


async def test_an_address_that_never_responds_times_out(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = "{}:{}".format(*silent.getsockname())
        with pytest.raises(BusUnavailableError, match=f"{address} accepts connections but does not respond in time"):
            await _kafka(address, tmp_path, connect_timeout_s=0.3, response_timeout_s=1.0).__aenter__()


@pytest.mark.slow
async def test_a_broker_that_accepts_connections_may_be_slow_to_respond(
    kafka_bootstrap: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    start = AIOKafkaAdminClient.start
    delays_s = [3600]

    async def late(client: AIOKafkaAdminClient) -> None:
        await asyncio.sleep(delays_s.pop() if delays_s else 0)
        await start(client)

    monkeypatch.setattr(AIOKafkaAdminClient, "start", late)
    async with _kafka(kafka_bootstrap, tmp_path, connect_timeout_s=0.3, response_timeout_s=60.0) as bus:
        await bus.topics()
    assert "does not respond yet; waiting" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.integrity
@pytest.mark.parametrize("atomic", [False, True])
async def test_records_whose_response_is_lost_are_stored_once(kafka: Bus, names: naming.Names, *, atomic: bool) -> None:
    source = TopicPartition(await create_topic(kafka, names("t")), 0)
    output = await create_topic(kafka, names("out"))
    async with waiting.member(kafka, names("g"), [source.topic], 1) as consumer:
        for number in range(3):
            with lose_produce_responses(2) as lost:
                records = [NewRecord(output, b"%d" % number)] * 2
                await consumer.commit(records=records, offsets={source: 0}, atomic=atomic)
            assert len(lost) == 2
    assert values(await read_records(kafka, output, 6)) == [0, 0, 1, 1, 2, 2]


async def test_a_deleted_topic_can_cause_a_partial_write(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names
) -> None:
    stays = await create_topic(kafka, names("stays"))
    goes = await create_topic(kafka, names("goes"))
    both = [NewRecord(stays, b"x"), NewRecord(goes, b"x")]
    bootstrap = cluster.url.removeprefix("kafka://")
    async with _kafka(bootstrap, cluster.data_dir, topic_age_s_max=3600) as bus:  # does not look before it sends
        await bus.publish(both)
        await kafka.delete_topic(goes)
        with pytest.raises(PartialWriteError, match=goes):
            await asyncio.wait_for(bus.publish(both), 30 * TIMEOUT_FACTOR)
        assert await bus.offsets(TopicPartition(stays, 0)) == (0, 2)
        with pytest.raises(UnknownTopicError, match=goes):
            await bus.publish(both)
        assert await bus.offsets(TopicPartition(stays, 0)) == (0, 2)


async def test_a_transaction_whose_input_was_deleted_is_aborted(kafka: Bus, names: naming.Names) -> None:
    """Kafka rejects its offsets with an error that aiokafka retries forever."""
    source = TopicPartition(await create_topic(kafka, names("source")), 0)
    output = await create_topic(kafka, names("output"))
    async with kafka.assign([source], group=names("g")) as consumer:
        await kafka.delete_topic(source.topic)
        with pytest.raises(FencedError, match=f"{source.topic}' was deleted"):
            await consumer.commit(records=[NewRecord(output, b"aborted")], offsets={source: 1}, atomic=True)
        await kafka.publish([NewRecord(output, b"later")])
        # The broker itself would end the transaction only after its timeout.
        deadline_s = KafkaSettings().transaction_timeout_s / 2
        await waiting.wait_until_equal(lambda: kafka.in_transaction([output]), {}, deadline_s)
    assert await read_values(kafka, output) == [b"later"]


async def test_a_search_by_time_finds_no_aborted_record(kafka: Bus, names: naming.Names) -> None:
    partition = TopicPartition(await create_topic(kafka, names("t"), retention_ms=None), 0)
    servers = kafka.url.removeprefix("kafka://")
    async with AIOKafkaProducer(bootstrap_servers=servers, transactional_id=names("producer")) as producer:
        await producer.begin_transaction()
        await producer.send_and_wait(partition.topic, b"aborted", timestamp_ms=9000)
        await producer.abort_transaction()
    await waiting.wait_until_equal(lambda: kafka.offsets(partition), (0, 2))
    await kafka.publish([NewRecord(partition.topic, b"x", timestamp_ms=time_ms) for time_ms in (1000, 9000)])
    assert await kafka.offset_at(partition, 5000) == 3


async def test_a_lowered_limit_can_cause_a_partial_write(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names
) -> None:
    topic = await create_topic(kafka, names("t"), 2)
    records = [NewRecord(topic, b"x", partition=0), NewRecord(topic, bytes(200_000), partition=1)]
    await kafka.publish(records)
    await brokers.configure(cluster.url, topic, {"max.message.bytes": "100000"})

    async def is_rejected() -> bool:
        return not await asyncio.wait_for(kafka.publish(records), 30 * TIMEOUT_FACTOR)

    with pytest.raises(PartialWriteError, match=topic):  # a broker applies a setting some time after it confirms it
        await waiting.eventually(is_rejected, "the broker applies the limit")
    with pytest.raises(RecordTooLargeError):
        await kafka.publish(records)


async def test_a_consumer_starts_after_what_its_state_reflects(kafka: Bus, names: naming.Names) -> None:
    """As after a crash between the changelog and the commit."""
    topic = await create_topic(kafka, names("t"))
    group = names("g")
    partition = TopicPartition(topic, 0)
    await publish_numbers(kafka, topic, 0, 10)
    async with kafka.subscribe(group, [topic]) as consumer:
        await waiting.collect(consumer, 10)
        await consumer.commit(state={("table", 0): {b"sum": b"1"}}, offsets={partition: 2})
    # A commit writes its rows first; then the process is gone.
    rows = await build_changelog_records(kafka, group, {("table", 0): {b"sum": b"15"}}, {partition: 6})
    # A real member first waits for the transaction marker after the rows of its predecessor.
    await waiting.wait_until_equal(lambda: kafka.offsets(TopicPartition(rows[0].topic, 0)), (0, 3))
    await kafka.publish(rows)
    async with kafka.subscribe(group, [topic]) as consumer:
        assert values(await waiting.collect(consumer, 4)) == [6, 7, 8, 9]
        assert await consumer.get_row("table", 0, b"sum") == b"15"


class TickingClock(clocks.SystemClock):
    """Never returns the same millisecond twice."""

    _last_s = 0.0

    def now(self) -> float:
        self._last_s = max(super().now(), self._last_s + 0.002)
        return self._last_s


async def test_the_rows_of_a_transaction_have_one_timestamp(cluster: buses.BusLocation, names: naming.Names) -> None:
    """A backup keeps them together by it."""
    bootstrap = cluster.url.removeprefix("kafka://")
    group = names("g")
    tables = ("a", "b")
    async with KafkaBus(bootstrap, data_dir=cluster.data_dir, clock=TickingClock()) as bus:
        partition = TopicPartition(await create_topic(bus, names("t")), 0)
        async with bus.assign([partition], group=group) as consumer:
            await consumer.commit(state={(table, 0): {b"k": b"v"} for table in tables}, offsets={partition: 0})
        async with bus.assign([TopicPartition(f"{group}.{table}.changelog", 0) for table in tables]) as reader:
            records = await waiting.collect(reader, 4)  # each table has its row and its progress
    assert len({record.timestamp_ms for record in records}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.integrity
async def test_a_late_member_is_fenced(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, *, atomic: bool
) -> None:
    topic = await create_topic(kafka, names("t"))
    output = await create_topic(kafka, names("out"))
    group = names("g")
    partition = TopicPartition(topic, 0)
    await publish_numbers(kafka, topic, 0, 5)
    async with members.join_group(cluster, group, [topic]) as sleeper:
        await sleeper.fetch(5)
        await sleeper.commit(
            {partition: 1}, records=[(output, "before")], state=[("table", 0, "k", "before")], atomic=atomic
        )
        await sleeper.call("never_rejoin")
        os.kill(sleeper.pid, signal.SIGSTOP)
        async with kafka.subscribe(group, [topic]) as successor:
            assert values(await waiting.collect(successor, 4)) == [1, 2, 3, 4]
            os.kill(sleeper.pid, signal.SIGCONT)
            with pytest.raises(AssertionError, match="FencedError"):
                await sleeper.commit(
                    {partition: 5}, records=[(output, "after")], state=[("table", 0, "k", "after")], atomic=atomic
                )
            await sleeper.kill()
            assert await successor.get_row("table", 0, b"k") == b"before"
        assert await kafka.committed(group) == {partition: 1}
        assert await read_values(kafka, output) == [b"before"]


@pytest.mark.slow
async def test_a_consumer_that_lost_its_group_must_be_opened_again(kafka: Bus, names: naming.Names) -> None:
    topic = await create_topic(kafka, names("t"))
    group = names("group")
    await publish_numbers(kafka, topic, 0, 1)
    closed = RuntimeError("unforeseen")

    async def lost() -> None:
        async with kafka.subscribe(group, [topic]) as consumer:
            await waiting.collect(consumer, 1)
            coordinator = consumer._client._coordinator  # type: ignore[attr-defined]
            coordinator.ensure_coordinator_known = mock.AsyncMock(side_effect=closed)
            coordinator.coordinator_dead()
            while True:
                await consumer.fetch(wait_s=0.2)

    with pytest.raises(BusError, match="open the consumer again") as caught:
        await asyncio.wait_for(lost(), 60 * TIMEOUT_FACTOR)
    assert not isinstance(caught.value, BusUnavailableError), "a caller that waits for the bus would wait forever"
    async with kafka.subscribe(group, [topic]) as successor:
        await waiting.collect(successor, 1)


async def test_an_error_of_a_later_join_is_raised(kafka: Bus, names: naming.Names) -> None:
    async with waiting.member(kafka, names("g"), [await create_topic(kafka, names("t"))], 1) as consumer:
        coordinator = consumer._client._coordinator  # type: ignore[attr-defined]
        with mock.patch.object(coordinator, "_do_rejoin_group", side_effect=GroupAuthorizationFailedError) as join:
            coordinator.request_rejoin()
            await waiting.eventually(lambda: join.called, "it joins again")
        with pytest.raises(BusRejectedError):
            await consumer.fetch(wait_s=0)
        await waiting.wait_for_assignment(consumer, 1)


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.integrity
async def test_clients_wait_for_a_killed_broker_and_lose_nothing(java: None, tmp_path: Path) -> None:
    """For longer than the timeout of a request, and also for a topic that the producer has not used yet."""
    with brokers.local_directory() as (bootstrap, directory):
        timeouts = {"publish_timeout_s": 120, "leader_timeout_s": 120}
        async with (
            _kafka(bootstrap, tmp_path, request_timeout_s=0.5, **timeouts) as hasty,
            _kafka(bootstrap, tmp_path, request_timeout_s=120, **timeouts) as bus,
        ):
            old = TopicPartition(await create_topic(bus, "old"), 0)
            for number, publishing_bus in enumerate((bus, hasty)):
                await publish_numbers(publishing_bus, "old", number, 1)
            assert await hasty.offsets(old) == (0, 2)
            await bus.offsets(
                TopicPartition(await create_topic(bus, "new"), 0)
            )  # so that publishing need not describe it
            async with waiting.member(bus, "g", ["old"], 1) as consumer:
                assert values(await waiting.collect(consumer, 2)) == [0, 1]
                await asyncio.to_thread(brokers.kill_local, directory)
                calls = asyncio.gather(
                    publish_numbers(hasty, "old", 2, 1), hasty.offsets(old), publish_numbers(bus, "new", 0, 1)
                )
                assert not (await asyncio.wait({calls}, timeout=sender.CHECK_INTERVAL_S + 2))[0]
                await asyncio.to_thread(brokers.start_local, directory)
                await calls
                while 2 not in values(await waiting.collect(consumer, 1, 60)):
                    pass  # after a rebalance, the uncommitted records come again
            assert [await read_values(bus, topic) for topic in ("old", "new")] == [[b"0", b"1", b"2"], [b"0"]]


TURNS_MAX = 1000
Opener = Callable[[], Coroutine[Any, Any, object]]


@contextlib.asynccontextmanager
async def client(kind: str, cluster: buses.BusLocation, partition: TopicPartition) -> AsyncIterator[Opener]:
    """Yields what opens it."""
    bootstrap = cluster.url.removeprefix("kafka://")
    settings = KafkaSettings()
    connector = Connector(bootstrap, clocks.SystemClock(), settings)
    match kind:
        case "administrator":
            admin = TopicAdmin(bootstrap, clocks.SystemClock(), settings)
            yield admin.open
            await admin.close()
        case "transaction":
            transaction_manager = transactions.Transactions("g", connector, settings)
            yield lambda: transaction_manager.open([partition])
            await transaction_manager.close()
        case "offsets":
            offset_reader = OffsetReader(connector, settings)
            yield lambda: offset_reader.fetch_ranges([partition])
            await offset_reader.close()
        case _:
            async with buses.open_bus(cluster) as bus:

                async def read() -> None:
                    async with bus.assign([partition]):
                        pass

                yield read


@pytest.mark.parametrize("kind", ["administrator", "transaction", "offsets", "reader"])
async def test_cancelling_leaks_no_connection(
    cluster: buses.BusLocation, kafka: Bus, names: naming.Names, kind: str
) -> None:
    partition = TopicPartition(await create_topic(kafka, names("t")), 0)
    steps = 0
    over = False
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        while not over:
            async with client(kind, cluster, partition) as open_client:
                task = asyncio.ensure_future(open_client())
                for _ in range(steps):
                    await asyncio.sleep(0)
                over = task.done() or steps > TURNS_MAX
                task.cancel()
                await asyncio.wait({task})
            del task, open_client
            gc.collect()
            steps += 1 + steps // 15
    assert not [str(warning.message) for warning in caught]


async def test_the_settings_of_a_topic_are_read_although_the_broker_learns_of_it_late(
    kafka_bootstrap: str, tmp_path: Path, names: naming.Names
) -> None:
    topic = names("late")
    async with _kafka(kafka_bootstrap, tmp_path) as bus, _kafka(kafka_bootstrap, tmp_path) as creator:
        call = bus._admin.call

        async def call_and_create(*arguments: Any) -> Any:
            response = await call(*arguments)
            await create_topic(creator, topic)
            return response

        with mock.patch.object(bus._admin, "call", call_and_create):
            assert await bus._admin.describe_configs([topic], ["cleanup.policy"]) == {
                topic: {"cleanup.policy": "delete"}
            }


async def test_a_transaction_does_not_replace_the_batch_of_another_member(kafka: Bus, names: naming.Names) -> None:
    """Its offset is the one that this member knows."""
    source = TopicPartition(await create_topic(kafka, names("source")), 0)
    group = names("g")
    await kafka.reset_offsets(group, {source: 0})
    async with kafka.assign([source], group=group) as late, kafka.assign([source], group=group) as early:
        await early.commit(offsets={source: 0}, metadata={source: f"batch:5.{'0' * 16}.a"}, atomic=True)
        with pytest.raises(FencedError, match="another member"):
            await late.commit(offsets={source: 0}, metadata={source: f"batch:9.{'0' * 16}.b"}, atomic=True)
