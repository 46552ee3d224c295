"""A worker that has not yet learned that it lost a partition stores no result of it."""

from __future__ import annotations

import asyncio

import pytest
from tests.support import naming, waiting
from tests.support.records import create_topic, read_values

from sixfold.bus.base import Bus, NewRecord
from sixfold.telemetry.metrics import Counters
from sixfold.worker.committer import Committer
from sixfold.worker.control.settings import DEFAULT
from sixfold.worker.failures import dead_letters
from sixfold.worker.partition import Partition


@pytest.mark.parametrize("kind", ["output without an offset", "rejected dead letter"])
async def test_records_that_are_stored_without_an_offset_are_fenced(bus: Bus, names: naming.Names, kind: str) -> None:
    """Steps of workflows report without an offset, and a rejected dead letter is stored alone."""
    topic = await create_topic(bus, names("t"), 2)
    group = names("g")
    output = await create_topic(bus, names("out"))
    function = dead_letters.create_placeholder(group, (topic,), output)
    async with waiting.member(bus, group, [topic], 2) as former, waiting.member(bus, group, [topic], 1) as successor:
        await waiting.wait_for_assignment(former, 1)
        (moved,) = successor.assignment()
        partition = Partition(moved, former)
        counters = Counters(group)
        failures = dead_letters.FailureTopics(bus, function, waiting.CLOCK, counters, DEFAULT)
        committer = Committer(group, former, failures, waiting.CLOCK, DEFAULT, counters, lambda: None)
        partition.add_output([NewRecord(output, b"late")], {}, 4)
        if kind == "rejected dead letter":
            committer._set_aside([partition.state._close_batch()])
        committer.add(partition, 4)
        task = asyncio.create_task(committer.run())
        assert await committer.flush([partition])
        task.cancel()
        await asyncio.wait({task})
    assert await read_values(bus, output) == []
    assert counters.fenced == 1
