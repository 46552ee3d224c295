"""A bus, the real git and a served repository for the tests of Git."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from tests.cloud.git import local_server
from tests.cloud.git.cloud import HANDLERS, Cloud, running_cloud
from tests.cloud.git.git_client import Git

from sixfold.bus import open_bus
from sixfold.bus.base import Bus
from sixfold_functions.git.client import GitRepositories


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


@pytest.fixture
async def bus(data_dir: Path) -> AsyncIterator[Bus]:
    async with open_bus(data_dir=data_dir) as event_bus:
        await event_bus.create_topics([local_server.TOPIC])
        yield event_bus


@pytest.fixture
def repositories(data_dir: Path) -> GitRepositories:
    return GitRepositories(data_dir)


@pytest.fixture
def git(tmp_path: Path, data_dir: Path) -> Git:
    home = tmp_path / "home"
    home.mkdir()
    return Git(home, data_dir)


@pytest.fixture
async def web(repositories: GitRepositories) -> Path:
    return await repositories.create("web")


@pytest.fixture
async def directory(git: Git, url: str, web: Path) -> Path:
    """A working copy of `web` with one commit, which is not pushed yet."""
    return await git.create_working_copy("work", f"{url}/web")


@pytest.fixture
async def url(data_dir: Path, bus: Bus) -> AsyncIterator[str]:
    async with local_server.serve_git(data_dir, bus) as gateway_url:
        yield f"{gateway_url}/git"


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with running_cloud(Cloud, tmp_path_factory.mktemp("cloud") / "data", HANDLERS) as running:
        yield running
