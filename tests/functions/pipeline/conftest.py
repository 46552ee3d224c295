"""The pipeline's functions on an embedded bus, with a repository to push to."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.functions.pipeline import local_system as worlds
from tests.functions.pipeline.local_system import World

from sixfold.testing import Harness


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    data_dir = tmp_path / "data"
    data_dir.mkdir()
    async with worlds.harness(data_dir) as started:
        yield started


@pytest.fixture
async def world(tmp_path: Path, harness: Harness) -> World:
    return await worlds.world(tmp_path, harness)
