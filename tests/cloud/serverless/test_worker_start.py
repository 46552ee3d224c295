"""A worker that cannot start while the bus or KMS is unavailable does not count against its version."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from tests.cloud.serverless.test_release_plan import DRAFT

from sixfold.bus.base import BusUnavailableError
from sixfold.process import Process
from sixfold.testing import simulation
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless.host.fork_server import ForkServerPool
from sixfold_functions.serverless.host.worker import CRASH_LOOP, OUTAGE_STARTS_MAX, Worker
from sixfold_functions.serverless.isolation.launches import VariablesError


@pytest.mark.parametrize(
    ("error", "starts", "crashes"),
    [
        (BusUnavailableError("no leader"), OUTAGE_STARTS_MAX, 0),
        (VariablesError("ServiceException", "no reply"), OUTAGE_STARTS_MAX, 0),
        (VariablesError("KMSDisabledException", "enable the key"), CRASH_LOOP, CRASH_LOOP),
    ],
)
def test_an_outage_is_no_crash_and_is_reported_if_it_lasts(
    tmp_path: Path, error: Exception, starts: int, crashes: int
) -> None:
    async def simulate() -> None:
        process = Process(name="host", data_dir=tmp_path, registry=TypeRegistry([]), clock=simulation.VirtualClock())
        open_launch = mock.Mock(side_effect=error)
        pool = ForkServerPool(process, open_launch, None)
        changed = asyncio.Event()
        worker = Worker(process, pool, mock.Mock(), mock.Mock(version=DRAFT), "count", 0, 30, changed.set, mock.Mock())
        while not worker.get_status().problem:
            await changed.wait()
            changed.clear()

        assert worker.get_status().problem.endswith(f"does not start: {error}")
        assert (open_launch.call_count, worker.get_status().crashes) == (starts, crashes)
        worker.retire()
        await worker.close()

    simulation.run(simulate())
