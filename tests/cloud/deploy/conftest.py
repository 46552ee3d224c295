"""Fixtures of the tests of deployments."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio
from tests.cloud.deploy.cloud import Cloud, running_cloud
from tests.cloud.deploy.local_system import System, run_deploy
from tests.conftest import missing

from sixfold.errors import UsageError
from sixfold_functions.deploy.traffic import service


@pytest.fixture(scope="session")
def needs_haproxy() -> None:
    """Fetches HAProxy if the machine lacks it, or skips the test if that is not possible."""
    try:
        service.find_programs()
    except UsageError as error:
        missing(str(error))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    """A system without agents. A module's tests share it: each has instances and deployments of its own."""
    async with run_deploy(tmp_path_factory.mktemp("system") / "data") as running:
        yield running


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with running_cloud(tmp_path_factory.mktemp("cloud") / "data") as running:
        yield running
