"""One system and one database for the tests of a module."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from tests.cloud.mysql import databases
from tests.conftest import missing
from tests.framework.cli import commands

from sixfold_functions.mysql.engine import engine
from sixfold_functions.shared.programs import debian


@pytest.fixture(scope="session")
def mariadb() -> debian.Programs:
    try:
        return engine.find_programs()
    except debian.PackageError as error:
        missing(str(error))


@pytest.fixture(scope="module")
def sixfold(mariadb: debian.Programs, tmp_path_factory: pytest.TempPathFactory) -> Iterator[commands.Sixfold]:
    with databases.system(tmp_path_factory.mktemp("mysql")) as running:
        yield running


@pytest.fixture(scope="module")
def shared_shop(sixfold: commands.Sixfold) -> databases.Database:
    """A database with a primary and one replica."""
    return databases.up(sixfold, "shop")


@pytest.fixture
def shop(shared_shop: databases.Database) -> databases.Database:
    """The module's database, once it has recovered from the previous test."""
    shared_shop.wait_until_healthy()
    return shared_shop
