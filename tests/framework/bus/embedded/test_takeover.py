"""Several processes on one bus whose owner ends or does not respond."""

from __future__ import annotations

import asyncio
import functools
import os
import signal
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.framework.bus.embedded import program
from tests.framework.bus.embedded.processes import Processes, owner_pid
from tests.support import waiting
from tests.support.listener import Recorder
from tests.support.records import read_records
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import eventually

from sixfold.bus import embedded, reader
from sixfold.bus.base import BusUnavailableError, FencedError, NewRecord, TopicPartition
from sixfold.bus.embedded import connection, protocol, record_batch
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.bus.embedded.group_consumer import GroupConsumer
from sixfold.bus.embedded.topic_cache import TopicCache
from sixfold.machine import clock as clocks

CLOCK = clocks.SystemClock()
KILLS = 2
TOPIC = program.TOPIC
PARTITION = TopicPartition(TOPIC, 0)
SHORT_TIMEOUT = embedded.Settings(connect_timeout_s=0.5)
SOON_S = 10.0 * TIMEOUT_FACTOR
"""Much more than the timeout, for a busy machine."""


@pytest.mark.slow
@pytest.mark.integrity
async def test_killing_the_owner_repeatedly_loses_no_acknowledged_record(processes: Processes, directory: Path) -> None:
    for role in ("idle", "publish", "publish", "consume", "consume"):
        await processes.start(role)
    for _ in range(KILLS):
        before = len(processes.all_notes("acknowledged")), len(processes.all_notes("committed"))
        await eventually(
            lambda before=before: (
                len(processes.all_notes("acknowledged")) > before[0] + 20  # type: ignore[misc]
                and len(processes.all_notes("committed")) > before[1] + 5
            ),
            "publishers and consumers go on",
        )
        await processes.start(await processes.kill_owner())
    await processes.stop("publish")
    acknowledged = {value.encode() for note in processes.all_notes("acknowledged") for value in note["acknowledged"]}
    async with EmbeddedBus(directory, clock=CLOCK) as bus:
        partitions = [TopicPartition(program.TOPIC, number) for number in range(program.PARTITIONS)]
        ends = await reader.end_offsets(bus, partitions)
        values = [fetched.value for fetched in await read_records(bus, program.TOPIC, sum(ends.values()), len(ends))]
        assert not acknowledged - set(values), "acknowledged, but lost"
        assert len(values) == len(set(values)), "stored twice by a retry"
        await waiting.wait_until_equal(lambda: bus.committed(program.GROUP), ends)
    await processes.stop("consume", "idle")

    commits: dict[int, list[tuple[float, int]]] = defaultdict(list)
    for note in processes.all_notes("committed"):
        partition, offset = note["committed"]
        commits[partition].append((note["at"], offset))
    for partition, timed_offsets in commits.items():
        offsets = [offset for _, offset in sorted(timed_offsets)]
        assert offsets == sorted(offsets), f"the committed offset of partition {partition} went back"


async def test_after_all_processes_were_killed_a_new_member_starts_at_once(
    processes: Processes, directory: Path
) -> None:
    """While one lives, the new member waits for it."""
    settings = embedded.Settings(takeover_grace_s=60.0)
    await processes.start("idle")
    await processes.start("consume")
    await processes.start("publish")
    await eventually(lambda: len(processes.all_notes("committed")) > 3, "the consumer consumes")
    processes.close()
    async with (
        EmbeddedBus(directory, clock=CLOCK, settings=settings) as bus,
        bus.subscribe(program.GROUP, [TOPIC]) as new,
    ):
        await waiting.wait_for_assignment(new, program.PARTITIONS)


async def test_a_member_keeps_its_partitions_when_the_owner_changes(processes: Processes, directory: Path) -> None:
    await processes.start("idle")
    listener = Recorder()
    async with EmbeddedBus(directory, clock=CLOCK) as bus, bus.subscribe("g", [TOPIC], listener=listener) as consumer:
        assignment = await waiting.wait_for_assignment(consumer, program.PARTITIONS)
        await processes.kill_owner()
        await consumer.commit(offsets=dict.fromkeys(assignment, 0))
        assert consumer.assignment() == assignment
        assert listener.counts == [("assigned", program.PARTITIONS)]


def record(text: str = "v", size: int = 0) -> NewRecord:
    return NewRecord(TOPIC, text.encode() + bytes(size), partition=0)


@pytest.fixture
async def signal_owner(processes: Processes, directory: Path) -> AsyncIterator[Callable[[signal.Signals], None]]:
    """Another process owns the bus. The fixture sends signals to it."""
    await processes.start("idle")
    pid = owner_pid(directory)
    assert pid is not None

    def send(number: signal.Signals) -> None:
        os.kill(pid, number)
        if number == signal.SIGSTOP:
            os.waitpid(pid, os.WUNTRACED)

    yield send
    for _, process in processes.running.values():
        process.send_signal(signal.SIGCONT)


async def test_calls_to_a_stopped_owner_fail_in_time(
    signal_owner: Callable[[signal.Signals], None], directory: Path
) -> None:
    async with EmbeddedBus(directory, clock=CLOCK, settings=SHORT_TIMEOUT) as bus:
        await bus.topics()
        signal_owner(signal.SIGSTOP)
        async with asyncio.timeout(SOON_S):
            with pytest.raises(BusUnavailableError, match=f"process {owner_pid(directory)} .*not responded for 0.5 s"):
                await bus.subscribe("g", [TOPIC]).__aenter__()
            with pytest.raises(BusUnavailableError, match="may or may not be stored"):
                await bus.publish([record(size=900_000) for _ in range(5)])
            with pytest.raises(BusUnavailableError, match="Nothing was sent"):
                await bus.publish([record()])
        signal_owner(signal.SIGCONT)
        await waiting.eventually(lambda: gets_response(bus.topics()), "it answers again")
        async with EmbeddedBus(directory, clock=CLOCK) as other, other.subscribe("g", [TOPIC]) as consumer:
            await waiting.wait_for_assignment(
                consumer, program.PARTITIONS
            )  # the subscribe that timed out left no member


@pytest.mark.parametrize("then", [signal.SIGCONT, signal.SIGKILL], ids=["it goes on", "it is killed"])
async def test_a_commit_with_unknown_outcome_is_stored_once(
    signal_owner: Callable[[signal.Signals], None], directory: Path, then: signal.Signals
) -> None:
    async with EmbeddedBus(directory, clock=CLOCK, settings=SHORT_TIMEOUT) as bus:
        await bus.publish([record("input")])
        async with bus.assign([PARTITION], group="g") as consumer:
            await waiting.collect(consumer, 1)
            records = [record("output")]
            state = {("table", 0): {b"key": b"row"}}
            signal_owner(signal.SIGSTOP)
            async with asyncio.timeout(SOON_S):
                for _ in range(2):
                    with pytest.raises(BusUnavailableError, match="may or may not be stored"):
                        await consumer.commit(records=records, state=state, offsets={PARTITION: 1})
                assert await consumer.fetch(wait_s=0.1) == {}
            signal_owner(then)
            retry_commit = functools.partial(consumer.commit, records=records, state=state, offsets={PARTITION: 1})
            await waiting.eventually(lambda: gets_response(retry_commit()), "the commit is answered")
            next_commit = functools.partial(consumer.commit, records=[record("next")], offsets={PARTITION: 2})
            await waiting.eventually(lambda: gets_response(next_commit()), "the next one is, too")
            assert [fetched.value for fetched in await waiting.collect(consumer, 2)] == [b"output", b"next"]
            assert (await bus.offsets(PARTITION)).end == 3
            assert await consumer.get_row("table", 0, b"key") == b"row"


async def test_concurrent_commits_with_unknown_outcomes_are_stored_once(bus: EmbeddedBus) -> None:
    partitions = [TopicPartition("t", number) for number in (0, 1)]
    calls = bus._connection._calls
    async with bus.assign(partitions, group="g") as consumer:

        def commit(partition: TopicPartition) -> Awaitable[None]:
            return consumer.commit(
                records=[NewRecord("t", b"out", partition=partition.partition)], offsets={partition: 0}
            )

        with mock.patch.object(calls, "on_reply") as held_back:
            first = asyncio.gather(*(gets_response(commit(partition)) for partition in partitions))
            await eventually(lambda: held_back.call_count == 2, "the owner has stored both")
            calls.fail(BusUnavailableError("no reply"))
            assert await first == [False, False]
        for reply in held_back.call_args_list:
            calls.on_reply(*reply.args)
        await asyncio.gather(*map(commit, partitions))
    assert await reader.end_offsets(bus, partitions) == dict.fromkeys(partitions, 1)


async def test_a_member_does_not_keep_a_partition_that_another_had_meanwhile(bus: EmbeddedBus, directory: Path) -> None:
    partition = TopicPartition("t", 0)
    listener = Recorder()
    await bus.publish([NewRecord("t", b"x", partition=0)] * 5)
    async with EmbeddedBus(directory, clock=CLOCK) as other, other.subscribe("g", ["t"], listener=listener) as sleeper:
        assert isinstance(sleeper, GroupConsumer)
        await waiting.wait_for_assignment(sleeper, 2)
        await other._connection.call(
            protocol.Leave(consumer=sleeper._consumer_id), protocol.Done
        )  # as a new owner sees it
        async with waiting.member(bus, "g", ["t"], 2) as successor:
            await successor.commit(offsets={partition: 4})
        sleeper.on_reconnect()
        with pytest.raises(FencedError):
            await sleeper.commit(offsets={partition: 1})
        await eventually(lambda: listener.counts[1:] == [("lost", 1), ("assigned", 1)], "it gets the partition again")
        assert sleeper.position(partition) == 4
        await sleeper.commit(offsets={partition: 5})


async def gets_response(call: Awaitable[object]) -> bool:
    try:
        await call
    except BusUnavailableError:
        return False
    return True


async def test_calls_do_not_time_out_while_a_busy_owner_responds_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "time", time := mock.Mock(return_value=loop.time()))

    async def advance(seconds: float) -> None:
        time.return_value += seconds
        for _ in range(3):
            await asyncio.sleep(0)

    waiting_calls = connection.PendingCalls(10.0, lambda: "process 1")
    waiting_calls.on_owner_message()
    call = waiting_calls.add(protocol.ListTopics(id=1))
    reply = asyncio.create_task(waiting_calls.wait_for_reply(call))
    for _ in range(10):
        await advance(6.0)
        waiting_calls.on_owner_message()
    assert not reply.done()
    await advance(11.0)
    with pytest.raises(BusUnavailableError, match="process 1, has not responded for 10 s"):
        await reply
    assert not waiting_calls


async def test_a_call_fails_after_several_owners_ended() -> None:
    """It may be what ends them."""
    waiting_calls = connection.PendingCalls(10.0, lambda: "process 1")
    call = waiting_calls.add(protocol.ListTopics(id=1))
    reply = asyncio.create_task(waiting_calls.wait_for_reply(call))
    sent = 1 + sum(len(list(waiting_calls.resend())) for _ in range(10))
    assert sent == connection.SENDS_MAX
    with pytest.raises(BusUnavailableError, match="5 owners of the bus ended"):
        await reply
    waiting_calls.close()


@pytest.fixture
async def client(bus: EmbeddedBus, directory: Path) -> AsyncIterator[connection.BrokerConnection]:
    broker_connection = connection.BrokerConnection(directory, embedded.Settings(), CLOCK)
    await broker_connection.open()
    yield broker_connection
    await broker_connection.close()


async def get_partition_ids(client: connection.BrokerConnection) -> tuple[int, ...]:
    return (await TopicCache(client, embedded.Settings(), CLOCK).get_topic("t")).partitions


def batch(partition: int, *values: bytes) -> protocol.Batch:
    encoded = [record_batch.encode_record(NewRecord("t", value), 1) for value in values]
    return protocol.Batch(partition, len(encoded), 1, max(map(len, encoded)), record_batch.encode_payload(encoded))


def write(client: connection.BrokerConnection, *batches: protocol.Batch, **fields: Any) -> protocol.Write:
    return protocol.Write(producer=client.producer, sent_ms=clocks.now_ms(CLOCK), batches=list(batches), **fields)


async def resend(client: connection.BrokerConnection, request: protocol.Write) -> list[int]:
    sequence = request.sequence
    original_sequence = client._sequence
    client._sequence = iter([sequence])  # type: ignore[assignment]
    request.retry = True
    try:
        return (await client.call(request, protocol.Written)).bases
    finally:
        client._sequence = original_sequence


async def test_a_retry_returns_the_offsets_of_a_stored_write_and_stores_a_lost_one(
    bus: EmbeddedBus, client: connection.BrokerConnection
) -> None:
    one, two = await get_partition_ids(client)
    await client.call(write(client, batch(one, b"earlier")), protocol.Written)
    request = write(client, batch(one, b"a", b"b"), batch(two, b"c"), batch(one, b"d"))
    first = (await client.call(request, protocol.Written)).bases
    await bus.publish([NewRecord("t", b"other", partition=0), NewRecord("t", b"other", partition=1)])
    await client.call(write(client, batch(one, b"later")), protocol.Written)
    assert await resend(client, request) == first == [1, 0, 3]
    assert [(await bus.offsets(TopicPartition("t", number))).end for number in (0, 1)] == [6, 2]
    request.sequence = 1000  # the owner has never seen it
    assert await resend(client, request) == [6, 2, 8]


async def test_a_retry_does_not_undo_a_later_commit(bus: EmbeddedBus, client: connection.BrokerConnection) -> None:
    (partition, _) = await get_partition_ids(client)
    first = write(client, group="g", offsets=[(partition, 5)], state=[protocol.StateRow("s", 0, b"k", b"at 5")])
    second = write(client, group="g", offsets=[(partition, 9)], state=[protocol.StateRow("s", 0, b"k", b"at 9")])
    await client.call(first, protocol.Written)
    await client.call(second, protocol.Written)
    await resend(client, first)
    assert await bus.committed("g") == {TopicPartition("t", 0): 9}
    async with bus.assign([TopicPartition("t", 0)], group="g") as consumer:
        assert await consumer.get_row("s", 0, b"k") == b"at 9"


async def test_the_owner_fences_a_member_that_missed_a_rebalance(
    bus: EmbeddedBus, client: connection.BrokerConnection
) -> None:
    (partition, _) = await get_partition_ids(client)
    async with waiting.member(bus, "g", ["t"], 2):
        request = write(client, batch(partition, b"zombie"), consumer=1, group="g", offsets=[(partition, 7)])
        with pytest.raises(FencedError, match="nothing was committed"):
            await client.call(request, protocol.Written)
    assert (await bus.committed("g"), await bus.offsets(TopicPartition("t", 0))) == ({}, (0, 0))
