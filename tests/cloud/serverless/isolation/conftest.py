"""A system with IAM and KMS, but without a host."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.cloud.kms.local_system import System
from tests.cloud.serverless.isolation import launches


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    async with launches.open_system(tmp_path / "data") as running:
        yield running
