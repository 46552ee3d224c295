"""Only a function that delays nothing else gets long time slices."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from typing import Any
from unittest import mock

import pytest
from tests.framework.sample_events import ONE, Order, orders
from tests.support.waiting import eventually

from sixfold import Context, function
from sixfold.testing import LIMITS, Harness
from sixfold.worker.control.settings import LONG_SLICE_S, WorkerSettings
from sixfold.worker.ordering.queues import Run
from sixfold.worker.processing.read_ahead import ReadAhead
from sixfold.worker.processing.record_processor import RecordProcessor
from sixfold.worker.worker import Worker


@pytest.mark.parametrize("options", [{}, {"concurrency": 2}, {"ordering": "key"}, {"replies": Order}])
@pytest.mark.parametrize("place", ["own process", "shared process", "web server"])
async def test_long_slices_need_a_sequential_function_in_its_own_process(options: dict[str, Any], place: str) -> None:
    @function(on=Order, **options)
    async def mail(order: Order, ctx: Context) -> None: ...

    async with Harness(events=[Order]) as harness:
        process = dataclasses.replace(harness.process, replace=None if place == "web server" else print)
        worker = Worker(mail, process, settings=WorkerSettings(shares_process=place == "shared process"))
        assert (worker._settings.time_slice_s == LONG_SLICE_S) == (place == "own process" and not options)


async def test_one_short_run_does_not_split_the_runs_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slice that continued with a part of the next run would leave a rest, and so would each later slice."""
    released = asyncio.Event()
    read_counts: list[int] = []
    read = ReadAhead.read

    def read_and_count(self: ReadAhead, run: Run, count_max: int) -> None:
        read(self, run, count_max)
        read_counts.append(len(run.decoded))

    @function(on=Order)
    async def mail(order: Order, ctx: Context) -> None:
        await released.wait()

    process_queue = mock.create_autospec(RecordProcessor._process_queue, side_effect=RecordProcessor._process_queue)
    monkeypatch.setattr(RecordProcessor, "_process_queue", process_queue)
    monkeypatch.setattr(ReadAhead, "read", read_and_count)
    limits = dataclasses.replace(LIMITS, time_slice_s=math.inf)
    size = limits.time_slice_records
    async with Harness(mail, topics=ONE, limits=limits) as harness:
        await harness.publish(*orders(7))
        await eventually(lambda: read_counts, "the first run is read")
        _, _, queue = process_queue.call_args.args
        waiting_count = queue.count
        await harness.publish(*orders(3 * size))
        await eventually(lambda: queue.count == waiting_count + 3 * size, "all records are queued")
        released.set()
        await harness.until_idle()
    assert read_counts == [7, size, size, size]
