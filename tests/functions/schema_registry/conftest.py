"""A registry for each test."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.functions.schema_registry import local_server
from tests.support import buses


@pytest.fixture
async def registry(tmp_path: Path) -> AsyncIterator[local_server.Served]:
    async with local_server.served(buses.Place("embedded:", tmp_path)) as running:
        yield running
