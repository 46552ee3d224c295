"""Fixtures of the tests that pack, install and check projects."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.support.shifted_clock import ShiftedClock

from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.process import Process


@pytest.fixture
async def process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Process]:
    """A process of a system on the embedded log, on a machine without a package index."""
    monkeypatch.setenv("UV_OFFLINE", "1")
    data_dir = tmp_path / "data"
    registry = load_catalog(only=["serverless"]).events_only.registry
    data_dir.mkdir(mode=0o700)
    async with open_bus("embedded:", data_dir=data_dir) as bus:
        process = Process(name="test", data_dir=data_dir, registry=registry, bus=bus, clock=ShiftedClock())
        yield process
        await process.resources.close()
