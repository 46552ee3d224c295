"""`start="latest"` is the moment of the user's command, however late the first worker joins."""

from __future__ import annotations

import asyncio
import dataclasses

import pytest
from structlog.testing import capture_logs
from tests.framework.sample_events import ONE, Order
from tests.support.waiting import eventually

from sixfold import Context, function
from sixfold.bus.base import NewRecord, TopicSpec
from sixfold.machine import clock as clocks
from sixfold.testing import LIMITS, Harness
from sixfold.worker import lifecycle
from sixfold.worker.control import start_offsets


@pytest.mark.parametrize("is_supervised", [False, True])
async def test_events_between_the_command_and_the_first_worker_are_handled(*, is_supervised: bool) -> None:
    handled: list[int] = []

    @function(on=Order, start="latest")
    async def mail(order: Order, ctx: Context) -> None:
        handled.append(order.number)

    async with Harness(events=[Order], topics=ONE) as harness:
        await lifecycle.create_topics(harness.bus, [mail])
        await harness.publish(Order(number=0))
        process = dataclasses.replace(harness.process, replace=print if is_supervised else None)
        run = lifecycle.FunctionRunner(mail, process, settings=LIMITS)
        stopping = asyncio.Event()
        await (start_offsets.save(harness.bus, process.data_dir, [mail]) if is_supervised else run.fix_start())
        await harness.publish(Order(number=1))
        running = asyncio.create_task(run.run(stopping))
        await eventually(lambda: handled, "the event is handled")
        stopping.set()
        await running
    assert handled == [1]


@pytest.mark.parametrize(
    ("ages_s", "start"), [([60, 5, 1], 1), ([60, 30], 2), ([60, -3600, 30, 5], 4), ([60, 5, 30, -3600], 4)]
)
async def test_timestamps_show_the_events_since_the_command_unless_they_are_in_the_future(
    ages_s: list[int], start: int
) -> None:
    @function(on=Order, start="latest")
    async def mail(order: Order, ctx: Context) -> None: ...

    topic = Order.__event__.topic
    async with Harness(events=[Order], topics=ONE) as harness:
        now_ms = clocks.now_ms(harness.process.clock)
        await harness.bus.publish([NewRecord(topic, b"", timestamp_ms=now_ms - 1000 * age_s) for age_s in ages_s])
        await start_offsets.save(harness.bus, harness.process.data_dir, [mail], range(now_ms - 10_000, now_ms))
        assert start_offsets.load(harness.process.data_dir, mail) == (((topic, 0), start),)


async def test_no_warning_names_added_partitions_because_they_are_read_from_their_beginning() -> None:
    @function(on=Order, start="latest")
    async def mail(order: Order, ctx: Context) -> None: ...

    async with Harness(mail, topics=ONE) as harness:
        await harness.publish(Order(number=0))
        await harness.until_idle()
        await harness.stop()
        topic = Order.__event__.topic
        now_ms = clocks.now_ms(harness.process.clock)
        await harness.bus.alter_topic(TopicSpec(name=topic, partitions=2))
        await harness.bus.publish([NewRecord(topic, b"", partition=1, timestamp_ms=now_ms - 60_000)])
        with capture_logs() as logs:
            await start_offsets.save(harness.bus, harness.process.data_dir, [mail], range(now_ms - 10_000, now_ms))
        assert not logs
