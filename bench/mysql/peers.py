"""Plain MariaDB servers, from the same programs as ours, and sysbench."""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import os
import re
import subprocess
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import NamedTuple

import pymysql

from bench.mysql.databases import POLL_S, WAIT_S, Login, free_port
from bench.runtime.sides import SideError, start_process
from sixfold_functions import debian
from sixfold_functions.mysql import engine

SCHEMA = "bench"
_COMMON = (
    "--innodb-buffer-pool-size=256M",
    "--max-connections=1000",
    "--character-set-server=utf8mb4",
    "--max-allowed-packet=64M",
)
"""As ours."""
_DURABLE = ("--log-bin=binlog", "--binlog-format=ROW", "--sync-binlog=1", "--innodb-flush-log-at-trx-commit=1")
_SEMI_SYNC = ("enabled", "wait-point=AFTER_SYNC", f"timeout={10**9}")


class Server(NamedTuple):
    """A running MariaDB."""

    login: Login
    pid: int


async def run(*command: str, environment: Mapping[str, str]) -> str:
    """Returns what a program prints. Raises SideError if it fails."""
    result = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, env={**os.environ, **environment}, check=False
    )
    if result.returncode:
        raise SideError(f"expected {command[0]} to succeed, found: {(result.stdout + result.stderr)[-2000:]}")
    return result.stdout


@contextlib.asynccontextmanager
async def plain(directory: Path, *options: str) -> AsyncIterator[Server]:
    """Runs a server with the empty schema `bench` in the new directory `directory`. Its login has all privileges."""
    programs, login = engine.find_programs(), Login(free_port(), "root", os.urandom(16).hex(), SCHEMA)
    mariadbd, init_file = Path(programs.path("mariadbd")), directory.with_suffix(".sql")
    base_args = (
        "--no-defaults",
        f"--basedir={mariadbd.parents[1]}",
        f"--datadir={directory}",
        f"--user={getpass.getuser()}",
    )
    await run(programs.path("mariadb-install-db"), *base_args, "--skip-test-db", environment=programs.environment)
    init_file.write_text(
        f"SET sql_log_bin=0;\nCREATE DATABASE {SCHEMA};\nALTER USER root@localhost IDENTIFIED BY '{login.password}';\n"
    )
    own = ("--bind-address=127.0.0.1", f"--port={login.port}", "--socket=socket", f"--init-file={init_file}")
    async with start_process([str(mariadbd), *base_args, *own, *_COMMON, *options], programs.environment) as running:
        async with asyncio.timeout(WAIT_S):
            while not await _is_responding(login):  # noqa: ASYNC110 (it gives no signal)
                await asyncio.sleep(POLL_S)
        yield Server(login, running.process.pid)


async def _is_responding(login: Login) -> bool:
    with contextlib.suppress(pymysql.MySQLError):
        return bool(await login.run("SELECT 1"))
    return False


@contextlib.asynccontextmanager
async def semi_synchronous(directory: Path) -> AsyncIterator[tuple[Server, Server]]:
    """Runs a primary whose commits wait for its replica, without a time limit. Both sync each commit."""
    waits = (f"--rpl-semi-sync-master-{option}" for option in _SEMI_SYNC)
    async with (
        plain(directory / "peer-primary", *_DURABLE, "--server-id=1", *waits) as primary,
        plain(directory / "peer-replica", *_DURABLE, "--server-id=2", "--rpl-semi-sync-slave-enabled") as replica,
    ):
        await replica.login.run(
            f"CHANGE MASTER TO MASTER_HOST='127.0.0.1', MASTER_PORT={primary.login.port}, MASTER_USER='root', "
            f"MASTER_PASSWORD='{primary.login.password}', MASTER_USE_GTID=slave_pos",
            "START SLAVE",
        )
        yield primary, replica
        status = "SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_no_tx'"
        if count := int((await primary.login.run(status))[0][1]):
            raise SideError(f"expected that each commit of the peer waits for its replica, found {count} that did not")


class SysbenchResult(NamedTuple):
    """What sysbench reports. Both are 0 for `prepare` and `cleanup`."""

    transactions: int
    per_s: float


async def sysbench(login: Login, workload: str, command: str, **options: object) -> SysbenchResult:
    """Runs Debian's sysbench over TCP. Raises SideError or PackageError."""
    programs = await asyncio.to_thread(debian.fetch, "sysbench", ("sysbench",))
    program = programs.path("sysbench")
    scripts = Path(program).parents[1] / "share" / "sysbench"
    connection = {
        "host": "127.0.0.1",
        "port": login.port,
        "user": login.user,
        "password": login.password,
        "db": login.schema,
    }
    args = [f"--mysql-{name}={value}" for name, value in connection.items()]
    args += [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    environment = {**programs.environment, "LUA_PATH": f"{scripts}/?.lua"}
    output = await run(program, f"{scripts}/{workload}.lua", *args, command, environment=environment)
    match = re.search(r"transactions: +(\d+) +\(([\d.]+) per sec", output)
    if command == "run" and not (match and int(match[1])):
        raise SideError(f"expected transactions of {workload}, found: {output[-2000:]}")
    return SysbenchResult(int(match[1]), float(match[2])) if match else SysbenchResult(0, 0.0)
