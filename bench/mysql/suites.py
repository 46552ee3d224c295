"""sysbench's workloads, and PyMySQL's and SQLAlchemy's own tests, on our database and on a plain MariaDB, compared one by one."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from xml.etree import ElementTree

from tests.support import archives

from bench.mysql import peers
from bench.mysql.databases import WAIT_S, Database, Login
from bench.runtime import environments
from bench.runtime.sides import SideError

FAULTS = ("sysbench_differences", "pymysql_differences", "sqlalchemy_differences", "replica_failures")
"""Results that must be 0 on every machine."""
WORKLOADS = (
    *("oltp_read_write", "oltp_read_only", "oltp_write_only", "oltp_point_select", "oltp_insert", "oltp_delete"),
    *("oltp_update_index", "oltp_update_non_index", "select_random_points", "select_random_ranges", "bulk_insert"),
)
SQLALCHEMY = "sqlalchemy==2.1.10"
SOURCES = {
    "sqlalchemy": f"{SQLALCHEMY} --hash=sha256:fea5643722303be9cd9a9bb18924fb451046522d3a83d9b1dea118411575b182",
    # Later source distributions lack the tests. These run with the driver of their own version.
    "pymysql": "pymysql==0.10.1 --hash=sha256:263040d2779a3b84930f7ac9da5132be0fefcd6f453a885756656103f8ee1fdd",
}
PINNED = {"sqlalchemy": (SQLALCHEMY, "PyMySQL==1.2.4", "greenlet", "pytest==9.2.0")}
TESTS = ("test/dialect/mysql", "test/dialect/test_suite.py", "test/engine/test_transaction.py")
"""The tests of the dialect, those that each dialect must pass, and transactions with savepoints and two phases."""
SCHEMAS = ("test", "test_schema", "test_schema_2")
"""The tests expect these. The user `admin` of a database `test` may make them."""
PREPARATION = "GRANT SELECT ON mysql.* TO admin; SET GLOBAL sql_mode=CONCAT(@@sql_mode, ',NO_ENGINE_SUBSTITUTION')"
"""The operator runs this. Some tests read the schema `mysql`, and the mode reveals those that need another engine."""
OTHER_ENGINE = "NO_ENGINE_SUBSTITUTION"
"""In the error for a table that is not InnoDB's. We reject those, because they show changes that are not durable."""

Outcomes = Mapping[str, str]
"""By the name of each test: `passed`, `skipped`, or how it failed."""


async def _sysbench(login: Login) -> Outcomes:
    outcomes = {}
    for workload in WORKLOADS:
        size = {"events": 200, "time": 0, "threads": 4, **({} if workload == "bulk_insert" else {"table_size": 1000})}
        try:
            for command in ("cleanup", "prepare", "run", "cleanup"):
                await peers.sysbench(login, workload, command, **size)
            outcomes[workload] = "passed"
        except SideError as error:
            outcomes[workload] = f"failed: {error}"
    return outcomes


def _source(name: str) -> Path:
    def fetch(directory: Path) -> None:
        (directory / "wanted.txt").write_text(SOURCES[name])
        options = ("--quiet", "--no-deps", "--no-binary", name, "--require-hashes", "-r", "wanted.txt")
        python = environments.ensure_python("sqlalchemy", PINNED)
        subprocess.run([python, "-m", "pip", "download", *options], cwd=directory, check=True)
        archives.unpack(next(directory.glob("*.tar.gz")))

    return archives.fetch_cached(environments.directory() / f"{name}-tests-{SOURCES[name][-12:]}", fetch)


def _sqlalchemy(login: Login, tests: Sequence[str], report: Path) -> Outcomes:
    url = f"mariadb+pymysql://{login.user}:{login.password}@127.0.0.1:{login.port}/test?charset=utf8mb4"
    return _pytest(_source("sqlalchemy"), report, f"--dburi={url}", "--backend-only", *tests)


def _pymysql(login: Login, directory: Path) -> Outcomes:
    shutil.copytree(_source("pymysql"), directory)
    connection = {"host": "127.0.0.1", "port": login.port, "user": login.user, "passwd": login.password}
    databases = [
        {**connection, "db": SCHEMAS[1], "use_unicode": True, "local_infile": True},
        {**connection, "db": SCHEMAS[2]},
    ]
    (directory / "pymysql/tests/databases.json").write_text(json.dumps(databases))
    (directory / "pytest.ini").touch()  # else our own settings would count
    return _pytest(directory, directory / "report.xml", "pymysql/tests")


def _pytest(source: Path, report: Path, *args: str) -> Outcomes:
    command = (environments.ensure_python("sqlalchemy", PINNED), "-m", "pytest", f"--junitxml={report}", "--maxfail=0")
    result = subprocess.run([*command, "--tb=line", "-q", *args], cwd=source, capture_output=True, check=False)
    if result.returncode not in (0, 1):
        raise SideError(f"expected the tests in {source} to run, found: {(result.stdout + result.stderr)[-2000:]!r}")
    outcomes = {}
    for case in ElementTree.parse(report).iter("testcase"):
        # The name of a class ends with the server's version, which has another suffix if it writes a binlog.
        name = f"{case.get('classname', '').partition('+')[0]}::{case.get('name')}"
        failures = [f"failed: {element.get('message')}" for element in case if element.tag in ("failure", "error")]
        if failures:
            outcomes[name] = failures[0]
        elif case.find("skipped") is None:
            outcomes[name] = "passed"
        else:
            outcomes[name] = "skipped"
    return outcomes


def _compare(name: str, ours: Outcomes, plain: Outcomes) -> dict[str, float]:
    differences = rejected = 0
    for test in sorted(ours.keys() | plain.keys()):
        own = ours.get(test, "absent")
        other = plain.get(test, "absent")
        if own.partition(":")[0] != other.partition(":")[0]:
            rejected += OTHER_ENGINE in own
            differences += OTHER_ENGINE not in own
            print(f"  {test}\n    ours:  {own[:300]}\n    plain: {other[:300]}", flush=True)
    return {
        f"{name}_passed": list(ours.values()).count("passed"),
        f"{name}_mariadb_passed": list(plain.values()).count("passed"),
        f"{name}_other_engines": rejected,
        f"{name}_differences": differences,
    }


async def measure(database: Database, plain: Login, tests: Sequence[str] = TESTS) -> dict[str, float]:
    """Runs all three on the database `test`, as its user `admin`, and on `plain`. Prints each difference."""
    servers = await database.ready()
    directory = database.system.data_dir
    logins = database.login, plain
    for login in logins:
        await login.run(*(f"CREATE DATABASE IF NOT EXISTS {schema}" for schema in SCHEMAS))
    shell = ("--data-dir", str(directory), "mysql", "shell", database.name, "--operator", "--execute")
    await peers.run(sys.executable, "-m", "sixfold", *shell, PREPARATION, environment={})
    results = _compare("sysbench", *await asyncio.gather(*map(_sysbench, logins)))
    runs = (
        asyncio.to_thread(_pymysql, suite_login, directory / f"pymysql-{suite_login.port}") for suite_login in logins
    )
    results |= _compare("pymysql", *await asyncio.gather(*runs))
    runs = (
        asyncio.to_thread(_sqlalchemy, suite_login, tests, directory / f"{suite_login.port}.xml")
        for suite_login in logins
    )
    results |= _compare("sqlalchemy", *await asyncio.gather(*runs))
    ((gtid,),) = await database.login.run("SELECT @@gtid_binlog_pos")
    replica = database.login.at((after := await database.ready())[1].port)
    is_level = await replica.run(f"SELECT MASTER_GTID_WAIT('{gtid}', {WAIT_S / 2})") == [(0,)]
    return {
        **results,
        "replica_failures": int(not is_level or [server.pid for server in after] != [server.pid for server in servers]),
    }
