"""Redriven and discarded dead letters stay handled, whatever happens to groups and offsets."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import pytest
from tests.support import brokers, buses, naming
from tests.support.records import create_topic
from tests.support.waiting import CLOCK, wait_until_equal

from sixfold.bus import reader
from sixfold.bus.base import Bus, FencedError, NewRecord, Record, TopicPartition
from sixfold.machine import clock as clocks
from sixfold.worker.failures import dead_letters


class Queue:
    """The dead letters of one function. Each has a number as its value, and always the same timestamp."""

    def __init__(self, bus: Bus, names: naming.Names) -> None:
        self.bus = bus
        self.names = names
        self.function = dead_letters.create_placeholder(names("f"), (names("in"),), None)
        self.topic = self.function.dead_letter_topic
        self._start_ms = clocks.now_ms(CLOCK)

    async def fill(self, numbers: Iterable[int]) -> None:
        """Creates the topic again, with these letters."""
        if await self.bus.count_partitions([self.topic]):
            await self.bus.delete_topic(self.topic)
        await create_topic(self.bus, self.topic)
        for number in numbers:
            record = Record(self.names("in"), 0, number, 0, None, b"%d" % number, [])
            letter = dead_letters.to_dead_letter(self.function, record, 1, ValueError())
            timestamp_ms = self._start_ms + number
            await self.bus.publish([NewRecord(self.topic, letter.value, None, letter.headers, 0, timestamp_ms)])

    def open(self) -> dead_letters.DeadLetters:
        return dead_letters.DeadLetters(self.bus, self.function)

    async def list_waiting(self) -> list[int]:
        async with self.open() as letters:
            return [listed.letter.offset async for listed in letters.iter_letters()]

    async def drop(self, offsets: set[int] | None) -> list[int]:
        async with self.open() as letters:
            return await letters.drop(offsets)

    async def count_marks(self) -> int:
        partition = TopicPartition(f"{self.function.name}.dlq-handled", 0)
        ends = {partition: (await self.bus.written_offsets([partition]))[partition].end}
        async with self.bus.assign([partition]) as consumer:
            values = {
                record.key: record.value async for batch in reader.read_to_end(consumer, ends) for record in batch
            }
        return sum(value is not None for key, value in values.items() if key != b"checkpoint")


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)
@pytest.mark.integrity
async def test_dead_letters_stay_handled_when_kafka_deletes_all_offsets(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names
) -> None:
    queue = Queue(bus, names)
    await queue.fill(range(4))
    await queue.drop({0})
    async with queue.open() as letters:
        assert (await letters.redrive({2})).sent == [2]
    await wait_until_equal(queue.list_waiting, [1, 3])
    async with brokers.administrator(bus_location.url) as client:
        [group] = [name for name, *_ in await client.list_consumer_groups() if name.startswith(names("f"))]
    await brokers.delete_group(bus_location.url, group)
    assert await queue.list_waiting() == [1, 3]
    async with queue.open() as letters:
        assert (await letters.redrive(None)).sent == [1, 3]


@pytest.mark.parametrize(
    "bus_location",
    ["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow, pytest.mark.long])],
    indirect=True,
)
@pytest.mark.integrity
async def test_a_mark_belongs_to_its_letter_and_is_deleted_after_it(bus: Bus, names: naming.Names) -> None:
    queue = Queue(bus, names)
    await queue.fill(range(6))
    await queue.drop({0, 1, 2, 5})
    await queue.fill([2, 3, 3, 4])  # a mirror: other offsets, one copy too many, and it lags behind
    assert await queue.list_waiting() == [3, 3, 4]
    assert await queue.drop({1, 2}) == [1]
    assert await queue.count_marks() == 3
    await queue.fill([2, 3, 4, 5])
    assert await queue.list_waiting() == [4]
    await queue.fill([10, 11, 12])  # created again
    assert await queue.list_waiting() == [10, 11, 12]
    await queue.drop(None)
    assert await queue.count_marks() == 3
    assert await queue.list_waiting() == []


@pytest.mark.parametrize("bus_location", ["embedded"], indirect=True)
@pytest.mark.integrity
async def test_concurrent_redrives_and_deletions_handle_each_letter_once(bus: Bus, names: naming.Names) -> None:
    queue = Queue(bus, names)
    await queue.fill(range(20))

    async def redrive() -> list[int]:
        async with queue.open() as letters:
            return (await letters.redrive(None, rate_per_s=100)).sent

    results = await asyncio.gather(redrive(), redrive(), queue.drop(set(range(10, 20))))

    assert sorted(number for numbers in results for number in numbers) == list(range(20))


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)
@pytest.mark.integrity
async def test_of_two_concurrent_redrives_on_kafka_the_first_one_fails(bus: Bus, names: naming.Names) -> None:
    queue = Queue(bus, names)
    await queue.fill(range(3))

    class InterruptingClock(clocks.SystemClock):
        async def sleep(self, seconds: float) -> None:
            async with queue.open() as second:
                assert (await second.redrive(None)).sent == [1, 2]

    async with dead_letters.DeadLetters(bus, queue.function, clock=InterruptingClock()) as first:
        with pytest.raises(FencedError, match="another command has started to redrive"):
            await first.redrive(None, rate_per_s=1)
