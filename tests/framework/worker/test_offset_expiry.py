"""A function notices that Kafka has deleted its offsets."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.support import brokers, buses, naming
from tests.support.waiting import CLOCK, eventually

from sixfold import Context, Event, function
from sixfold.bus.base import Bus, TopicSpec
from sixfold.process import Process, WorkerState
from sixfold.publisher import create_record
from sixfold.testing import LIMITS
from sixfold.worker import runner
from sixfold_events.type_registry import TypeRegistry


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)
@pytest.mark.parametrize("start", ["earliest", "latest"])
async def test_only_a_function_that_has_lost_offsets_warns(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path, start: Any
) -> None:
    class Pay(Event, topic=names("pay"), format="json"):
        cents: int

    class Refund(Event, topic=names("refund"), format="json"):
        cents: int

    @function(on=[Pay, Refund], name=names("charge"), start=start)
    async def charge(event: Pay | Refund, ctx: Context) -> None:
        pass

    async def list_warnings_of_run(*events: Event) -> list[str]:
        """Returns the partitions that each warning names."""

        async def has_caught_up() -> bool:
            return not any((await bus.lag(charge.name, charge.topics)).values())

        process = Process(name="a", data_dir=tmp_path, registry=TypeRegistry([Pay, Refund]), bus=bus)
        function_runner = runner.FunctionRunner(charge, process, settings=LIMITS)
        with capture_logs() as logs:
            task = asyncio.create_task(function_runner.run(process.stopping))
            try:
                await eventually(lambda: function_runner.state == WorkerState.WORKING, "the function runs")
                await bus.publish([create_record(event, source="/test", clock=CLOCK) for event in events])
                await eventually(has_caught_up, "the function has handled all events")
            finally:
                process.stopping.set()
                await task
        return [log["partitions"] for log in logs if log.get("action") == "offsets.lost"]

    await runner.create_topics(bus, [charge], [TopicSpec(name=topic, partitions=1) for topic in charge.topics])
    pay, refund = (f"{topic}:0" for topic in charge.topics)
    events = (Pay(cents=1), Refund(cents=1))
    assert await list_warnings_of_run() == []
    assert [await list_warnings_of_run(*events) for _ in range(2)] == [[], []]

    await brokers.delete_group(bus_location.url, charge.name)
    assert [await list_warnings_of_run(*events) for _ in range(2)] == [[f"{pay}, {refund}"], []]

    remaining = {tp: offset for tp, offset in (await bus.committed(charge.name)).items() if tp.topic == names("pay")}
    await brokers.delete_group(bus_location.url, charge.name)
    await bus.reset_offsets(charge.name, remaining)
    assert [await list_warnings_of_run(*events) for _ in range(2)] == [[refund], []]
