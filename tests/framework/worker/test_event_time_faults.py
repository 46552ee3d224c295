"""`ordering="time"` with start positions and deleted topics, which the generated test does not have."""

from __future__ import annotations

import asyncio
import datetime
from collections.abc import Iterable

import pytest

from sixfold import PER_PARTITION, Context, function
from sixfold.bus.base import State, TopicPartition, TopicSpec
from sixfold.state.expiry import Expiry
from sixfold.testing import Harness, simulation
from sixfold.worker.control.settings import DEFAULT
from sixfold.worker.event_time import partition
from sixfold.worker.timers import upstream_monitor
from sixfold.worker.worker import Worker
from sixfold_events import Event


class Reading(Event, topic="faults.reading", key="sensor"):
    sensor: str


class Checked(Event, topic="faults.checked", key="sensor"):
    sensor: str


class Alarm(Event, topic="faults.alarm", key="sensor"):
    sensor: str


class Logged(Event, topic="faults.logged", key="sensor"):
    sensor: str


@function(on=[Checked, Alarm], emits=Logged, ordering="time", delivery="at-least-once")
async def log(event: Checked | Alarm, ctx: Context) -> None:
    ctx.emit(Logged(sensor=event.sensor))


async def _check(reading: Reading, ctx: Context) -> None:
    ctx.emit(Checked(sensor=reading.sensor))


def test_time_advances_if_an_upstream_function_starts_after_the_last_record_of_a_partition() -> None:
    start = datetime.datetime.fromtimestamp(simulation.START_S + 10, datetime.UTC)
    check = function(on=Reading, emits=Checked, name="check", start=start)(_check)

    async def run() -> None:
        async with Harness(check, log, limits=DEFAULT) as harness:
            await harness.stop()
            await harness.publish(Reading(sensor="old"))
            await asyncio.sleep(20)
            await harness.publish(Alarm(sensor="new"))
            harness.start()
            await asyncio.sleep(5)
            assert await harness.emitted(Logged) == [Logged(sensor="new")]

    simulation.run(run())


def test_time_advances_if_the_awaited_records_are_deleted_with_their_topic() -> None:
    @function(on=Reading, emits=Checked)
    async def blocked(reading: Reading, ctx: Context) -> None:
        await asyncio.sleep(10)
        raise TimeoutError

    async def run() -> None:
        async with Harness(blocked, log, limits=DEFAULT, allow_dead_letters=True) as harness:
            await harness.publish(Reading(sensor="a"), Alarm(sensor="b"))
            await asyncio.sleep(3)
            await harness.bus.delete_topic("faults.reading")
            await harness.bus.create_topics([TopicSpec(name="faults.reading")])
            await asyncio.sleep(20)
            assert await harness.emitted(Logged) == [Logged(sensor="b")]

    simulation.run(run())


def test_waiting_records_survive_the_deletion_of_another_input_topic() -> None:
    async def run() -> None:
        async with Harness(log, limits=DEFAULT) as harness:
            await harness.publish(Alarm(sensor="a"))
            await asyncio.sleep(0.5)
            await harness.bus.delete_topic("faults.checked")
            await asyncio.sleep(5)
            await harness.bus.create_topics([TopicSpec(name="faults.checked")])
            await asyncio.sleep(5)
            await harness.publish(Checked(sensor="b"))
            await asyncio.sleep(20)
            assert sorted(event.sensor for event in await harness.emitted(Logged)) == ["a", "b"]

    simulation.run(run())


def test_many_records_from_the_future_do_not_hold_those_of_other_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partition, "WAITING_RECORDS_MAX", 3)
    future = datetime.datetime.fromtimestamp(simulation.START_S + 600, datetime.UTC)
    check = function(on=Reading, emits=Checked, name="check")(_check)

    async def run() -> None:
        specs = [TopicSpec(name=name, partitions=1) for name in ("faults.checked", "faults.alarm")]
        async with Harness(check, log, topics=specs, limits=DEFAULT) as harness:
            positions = await harness.publish(*[Reading(sensor="a")] * 3, origin=future)
            await asyncio.sleep(5)
            positions += await harness.publish(Reading(sensor="d"))
            assert positions[0].partition != positions[-1].partition
            await asyncio.sleep(5)
            assert await harness.emitted(Logged) == [Logged(sensor="d")]

    simulation.run(run())


def test_key_by_waits_while_its_topic_is_missing() -> None:
    @function(on=Alarm, key_by={Alarm: PER_PARTITION}, emits=Logged)
    async def spread(alarm: Alarm, ctx: Context) -> None:
        ctx.emit(Logged(sensor=alarm.sensor))

    async def run() -> None:
        async with Harness(spread, limits=DEFAULT) as harness:
            await harness.stop()
            await harness.bus.delete_topic(spread.by_key_topic)
            await harness.publish(Alarm(sensor="a"))
            harness.start()
            await asyncio.sleep(5)
            await harness.bus.create_topics([TopicSpec(name=spread.by_key_topic, partitions=2)])
            await asyncio.sleep(30)
            assert await harness.emitted(Logged) == [Logged(sensor="a")] * 2

    simulation.run(run())


def test_a_worker_survives_the_loss_of_a_partition_while_it_reads_expired_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    @function(on=Reading, tables="latest", ordering="partition")
    async def remember(reading: Reading, ctx: Context) -> None:
        ctx.table("latest").put(reading.sensor, 1, ttl_s=1)

    collect_deletions = Expiry.collect_deletions
    lost: list[Worker] = []

    async def run() -> None:
        async with Harness(remember, topics=[TopicSpec(name="faults.reading", partitions=1)]) as harness:

            async def collect_and_lose(expiry: Expiry, time_ms: int) -> State:
                deletions = await collect_deletions(expiry, time_ms)
                if deletions and not lost:
                    lost.append(worker := harness.worker(remember))
                    await worker.on_lost([TopicPartition("faults.reading", 0)])
                return deletions

            monkeypatch.setattr(Expiry, "collect_deletions", collect_and_lose)
            await harness.publish(Reading(sensor="a"))
            await asyncio.sleep(70)
            assert [worker.counters.restarts for worker in lost] == [0]

    simulation.run(run())


SINGLE_PARTITIONS = [TopicSpec(name=name, partitions=1) for name in ("faults.checked", "faults.alarm", "faults.logged")]


async def move_offset(harness: Harness, topic: str, offset: int) -> None:
    """Restarts `log` at another offset of `topic`, as an operator does."""
    await harness.stop()
    position = TopicPartition(topic, 0)
    async with harness.bus.assign([position], group=log.name) as consumer:
        await consumer.commit(offsets={position: offset})
    harness.start()
    await asyncio.sleep(5)


def test_a_waiting_record_is_handled_if_the_record_that_raised_its_floor_is_gone() -> None:
    future = datetime.datetime.fromtimestamp(simulation.START_S + 600, datetime.UTC)

    async def run() -> None:
        async with Harness(log, topics=SINGLE_PARTITIONS, limits=DEFAULT) as harness:
            await harness.publish(Checked(sensor="gone"), origin=future)
            await harness.publish(Checked(sensor="waiting"), Alarm(sensor="later"))
            await asyncio.sleep(5)
            await move_offset(harness, "faults.checked", 1)
            assert [event.sensor for event in await harness.emitted(Logged)] == ["later", "waiting"]

    simulation.run(run())


def test_moving_back_one_topic_repeats_only_its_records() -> None:
    future = datetime.datetime.fromtimestamp(simulation.START_S + 600, datetime.UTC)

    async def run() -> None:
        async with Harness(log, topics=SINGLE_PARTITIONS, limits=DEFAULT) as harness:
            await harness.stop()
            await harness.publish(Checked(sensor="checked"), Alarm(sensor="alarm"))
            await harness.publish(Alarm(sensor="future"), origin=future)  # keeps the offset before "alarm"
            harness.start()
            await asyncio.sleep(5)
            await move_offset(harness, "faults.checked", 0)
            assert [event.sensor for event in await harness.emitted(Logged)] == ["checked", "alarm", "checked"]

    simulation.run(run())


def test_a_function_that_cannot_read_its_input_to_the_end_names_the_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch_hidden_ends(bus: object, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        return dict.fromkeys(partitions, 3)  # as with an open transaction on Kafka

    monkeypatch.setattr(upstream_monitor, "fetch_ends", fetch_hidden_ends)

    async def run() -> None:
        async with Harness(log, topics=SINGLE_PARTITIONS, limits=DEFAULT) as harness:
            await harness.publish(Alarm(sensor="b"), *[Checked(sensor="a")] * 3)
            await asyncio.sleep(10)
            worker = harness.worker(log)
            worker.update_gauges()
            assert worker.counters.waiting_for == "its input faults.alarm:0, which it has read up to offset 1 of 3"

    simulation.run(run())
