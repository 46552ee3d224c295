"""Fixtures of the deploy room."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from tests.functions.deploy.local_system import System, running_system


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    """A system without agents. A module's tests share it: each has instances and deployments of its own."""
    async with running_system(tmp_path_factory.mktemp("system") / "data") as running:
        yield running
