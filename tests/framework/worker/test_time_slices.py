"""Only a function that delays nothing else gets long time slices."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from tests.framework.sample_events import Order

from sixfold import Context, function
from sixfold.testing import Harness
from sixfold.worker.control.settings import LONG_SLICE_S, WorkerSettings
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
