"""Each database in turn: SQLite, PostgreSQL, and Sixfold's MySQL."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa
from tests.cloud.mysql import databases
from tests.conftest import missing
from tests.framework.sql.bank import SERVERS, Bank
from tests.support import postgresql

from sixfold_functions.mysql.engine import engine
from sixfold_functions.shared.programs import debian


@pytest.fixture(scope="module")
def postgresql_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[sa.URL]:
    try:
        with postgresql.run(tmp_path_factory.mktemp("postgresql")) as server:
            yield sa.make_url(server.get_url())
    except debian.PackageError as error:
        missing(str(error))


@pytest.fixture(scope="module")
def mysql_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[sa.URL]:
    try:
        engine.find_programs()
    except debian.PackageError as error:
        missing(str(error))
    with databases.system(tmp_path_factory.mktemp("mysql")) as system:
        access = databases.up(system, "bank").access
        password = Path(access["password_file"]).read_text()
        yield sa.URL.create("mysql+pymysql", access["user"], password, access["host"], access["port"], access["schema"])


@pytest.fixture(params=["sqlite", *SERVERS])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> sa.URL:
    if request.param == "sqlite":
        return sa.make_url(f"sqlite:///{tmp_path}/bank.db")
    server_url: sa.URL = request.getfixturevalue(f"{request.param}_url")
    return server_url


@pytest.fixture(params=["engine", "session", "async_engine", "async_session", "async_session_class"])
def any_bank(request: pytest.FixtureRequest, url: sa.URL) -> Bank:
    """Each database with each kind of pool."""
    return Bank(url, request.param)


@pytest.fixture
def bank(url: sa.URL) -> Bank:
    return Bank(url, "engine")
