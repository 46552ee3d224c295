"""A record that the bus rejects affects no other call, and a repeated commit stores no record twice."""

from __future__ import annotations

import asyncio

import pytest
from tests.support import naming, waiting
from tests.support.records import create_topic, read_values

from sixfold.bus.base import Bus, BusRejectedError, NewRecord, TopicPartition
from sixfold.machine import clock as clocks


def from_tomorrow(topic: str) -> NewRecord:
    return NewRecord(topic, b"rejected", timestamp_ms=clocks.now_ms(waiting.CLOCK) + 24 * 3600 * 1000)


async def test_a_rejected_record_affects_neither_its_neighbours_nor_later_records(
    bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("t"))
    await bus.publish([NewRecord(topic, b"first")])
    calls = [[NewRecord(topic, b"%d" % (2 * call + index)) for index in range(2)] for call in range(6)]
    calls.insert(3, [from_tomorrow(topic)])
    results = await asyncio.gather(*map(bus.publish, calls), return_exceptions=True)
    assert isinstance(results.pop(3), BusRejectedError)
    assert [result for result in results if isinstance(result, BaseException)] == []
    await bus.publish([NewRecord(topic, b"later"), NewRecord(topic, b"last")])
    assert await read_values(bus, topic) == [b"first", *(b"%d" % number for number in range(12)), b"later", b"last"]


async def test_a_repeated_commit_does_not_store_its_records_again(bus: Bus, names: naming.Names) -> None:
    source, stored, rejecting = [await create_topic(bus, names(name)) for name in ("in", "stored", "rejecting")]
    output = NewRecord(stored, b"x")
    offsets = {TopicPartition(source, 0): 0}
    async with waiting.member(bus, names("g"), [source], 1) as consumer:
        assert (consumer.is_transferring, consumer.throttled_s >= 0) == (False, True)
        for _ in range(2):
            with pytest.raises(BusRejectedError):
                await consumer.commit(records=[output, output, from_tomorrow(rejecting)], offsets=offsets)
        await consumer.commit(records=[output, output, NewRecord(stored, b"x")], offsets=offsets)
        assert await read_values(bus, stored) == [b"x"] * 3
        await consumer.commit(records=[output], offsets=offsets)
    assert await read_values(bus, stored) == [b"x"] * 4
