"""A system with IAM and KMS, but without a host."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.functions.kms.local_system import System
from tests.serverless.isolation import launches


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    async with launches.open_system(tmp_path / "data") as running:
        yield running
