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
from bench.runtime.sides import SideError, SideProcess, start_process
from sixfold_functions.mysql.engine import engine
from sixfold_functions.shared.programs import debian

SCHEMA = "bench"
_PASSWORD = os.urandom(16).hex()
"""The same for all servers, because Galera's nodes copy the first one's files."""
_COMMON = (
    "--innodb-buffer-pool-size=256M",
    "--max-connections=1000",
    "--character-set-server=utf8mb4",
    "--max-allowed-packet=64M",
)
"""As ours."""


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
async def plain(directory: Path, *options: str, environment: Mapping[str, str] | None = None) -> AsyncIterator[Server]:
    """Runs a server with the empty schema `bench` in the new directory `directory`. Its login has all privileges."""
    programs = engine.find_programs()
    login = Login(free_port(), "root", _PASSWORD, SCHEMA)
    mariadbd = Path(programs.path("mariadbd"))
    init_file = directory.with_suffix(".sql")
    base_args = (
        "--no-defaults",
        f"--basedir={mariadbd.parents[1]}",
        f"--datadir={directory}",
        f"--tmpdir={directory}",  # a server that starts deletes the temporary tables of others there
        f"--user={getpass.getuser()}",
    )
    await asyncio.to_thread(directory.mkdir, parents=True)
    await run(programs.path("mariadb-install-db"), *base_args, "--skip-test-db", environment=programs.environment)
    init_file.write_text(
        f"SET sql_log_bin=0, wsrep_on=0;\nCREATE DATABASE IF NOT EXISTS {SCHEMA};\nALTER USER root@localhost IDENTIFIED BY '{login.password}';\n"
    )
    own = ("--bind-address=127.0.0.1", f"--port={login.port}", "--socket=socket", f"--init-file={init_file}")
    command = [str(mariadbd), *base_args, *own, *_COMMON, *options]
    async with start_process(command, {**programs.environment, **(environment or {})}) as running:
        await wait_until_responding(login, running)
        yield Server(login, running.process.pid)


async def wait_until_responding(login: Login, server: SideProcess) -> None:
    """Returns when `login` works. Raises SideError if `server` ends, and TimeoutError."""
    async with asyncio.timeout(WAIT_S):
        while server.process.returncode is None:
            with contextlib.suppress(pymysql.MySQLError):
                await login.run("SELECT 1")
                return
            await asyncio.sleep(POLL_S)
    raise SideError(f"expected a server at port {login.port}, found that it has ended:\n{server.read_errors()}")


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
