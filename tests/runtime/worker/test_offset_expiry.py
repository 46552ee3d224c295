"""A function notices that Kafka has deleted its offsets."""

from __future__ import annotations

import asyncio
from pathlib import Path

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
async def test_only_a_function_that_has_lost_offsets_warns(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path
) -> None:
    class Pay(Event, topic=names("pay"), format="json"):
        cents: int

    @function(on=Pay, name=names("charge"))
    async def charge(event: Pay, ctx: Context) -> None:
        pass

    async def count_warnings_of_run() -> int:
        async def has_caught_up() -> bool:
            lags = await bus.lag(charge.name, [names("pay")])
            return function_runner.state == WorkerState.WORKING and not any(lags.values())

        process = Process(name="a", data_dir=tmp_path, registry=TypeRegistry([Pay]), bus=bus)
        function_runner = runner.FunctionRunner(charge, process, settings=LIMITS)
        with capture_logs() as logs:
            task = asyncio.create_task(function_runner.run(process.stopping))
            try:
                await eventually(has_caught_up, "the function has handled all events")
            finally:
                process.stopping.set()
                await task
        return [log.get("action") for log in logs].count("offsets.lost")

    await runner.create_topics(bus, [charge], [TopicSpec(name=names("pay"), partitions=1)])
    assert await count_warnings_of_run() == 0
    await bus.publish([create_record(Pay(cents=1), source="/test", clock=CLOCK)])
    assert [await count_warnings_of_run() for _ in range(2)] == [0, 0]
    await brokers.delete_group(bus_location.url, charge.name)
    assert [await count_warnings_of_run() for _ in range(2)] == [1, 0]
