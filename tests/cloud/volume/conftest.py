"""A running volume, and a key service for it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.cloud.kms.local_system import System, run_kms
from tests.cloud.volume import in_process_cluster
from tests.support import buses


@pytest.fixture
async def volume(tmp_path: Path) -> AsyncIterator[in_process_cluster.InProcessVolume]:
    async with in_process_cluster.running(tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def kms(tmp_path: Path) -> AsyncIterator[System]:
    """The key service with the key `alias/volume`, and a gateway that issues sessions."""
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as running:
        await running.create_key("alias/volume")
        yield running
