"""A command that follows a release outlasts an outage of the bus."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from sixfold.bus import reader
from sixfold.bus.base import BusUnavailableError, Offsets, TopicPartition
from sixfold.process import Process
from sixfold.testing import simulation
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.serverless import ServerlessCatalogChanged
from sixfold_functions.serverless import client
from sixfold_functions.serverless.catalog import RELEASES, STORE
from sixfold_functions.serverless.model import Release, ReleaseState

RELEASE = Release(id="first", application="shop", state=ReleaseState.RELEASED, started_at_ms=0, finished_at_ms=1)


async def wait_through_outage(data_dir: Path, outage_s: float) -> Release:
    clock = simulation.VirtualClock()
    async with simulation.open_bus(data_dir, clock) as bus:
        registry = TypeRegistry([ServerlessCatalogChanged])
        process = Process(name="test", data_dir=data_dir, registry=registry, bus=bus, clock=clock)
        await STORE.read(process)
        await STORE.write(process, RELEASES.put(RELEASE.id, RELEASE))
        read_offsets = bus.offsets

        async def fail_during_outage(partition: TopicPartition) -> Offsets:
            if clock.monotonic() < outage_s:
                raise BusUnavailableError("no leader")
            return await read_offsets(partition)

        try:
            with mock.patch.object(bus, "offsets", fail_during_outage):
                return await client.wait(process, RELEASE.id)
        finally:
            await process.resources.close()


def test_the_result_is_reported_after_an_outage(tmp_path: Path) -> None:
    assert simulation.run(wait_through_outage(tmp_path, 60)) == RELEASE


def test_a_lasting_outage_ends_the_wait(tmp_path: Path) -> None:
    with pytest.raises(BusUnavailableError, match="no leader"):
        simulation.run(wait_through_outage(tmp_path, 2 * reader.OUTAGE_TIMEOUT_S))
