"""Fixtures of the tests of released functions."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from tests.cloud.serverless import hosts
from tests.support import buses, leftovers, naming

from sixfold.bus.base import Bus
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold.supervisor import formats
from sixfold_functions.serverless.catalog import STATUS, STORE


@pytest.fixture
async def host(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[hosts.Host]:
    """A running host on each bus, without the other services. No process may be left after it has stopped."""
    hosts.rename_topics(names(""), monkeypatch.setattr)
    registry = load_catalog(only=["serverless"]).events_only.registry
    formats.claim(bus_location.data_dir, bus_location.url)
    process = Process(name="test", data_dir=bus_location.data_dir, registry=registry, bus=bus)
    await bus.create_topics([STORE.topic, STATUS.topic])  # the host would create the renamed ones with defaults
    host = hosts.Host(process, names(""))
    await host.start()
    try:
        yield host
    finally:
        await host.stop()
        await process.resources.close()
    await leftovers.wait_until_none_left(bus_location.data_dir, 10)
