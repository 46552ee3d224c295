"""A system with pipelines, their functions alone with a repository to push to, and a machine that runs builds."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from tests.cloud.git.cloud import running_cloud
from tests.cloud.pipeline.build.machine import Machine, start_machine
from tests.cloud.pipeline.cloud import Cloud
from tests.cloud.pipeline.local_system import FUNCTIONS, World

from sixfold.capability import Capability
from sixfold.testing import Harness
from sixfold_functions.kms.capability import capability as kms
from sixfold_functions.pipeline.capability import capability as pipelines


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    own = Capability(name="own", summary="A user's function", handlers="tests.cloud.pipeline.lambda_app")
    with running_cloud(Cloud, tmp_path_factory.mktemp("cloud") / "data", pipelines, kms, own) as running:
        yield running


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with World.open(tmp_path, *FUNCTIONS) as running:
        yield running


@pytest.fixture
def harness(world: World) -> Harness:
    return world.harness


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with start_machine(tmp_path) as running:
        yield running
