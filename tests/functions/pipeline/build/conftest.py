"""A machine that runs builds."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.functions.pipeline.build.machine import Machine, started


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with started(tmp_path) as running:
        yield running
