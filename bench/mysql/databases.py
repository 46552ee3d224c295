"""A database as `sixfold mysql create` makes it."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import os
import random
import sys
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pymysql
from tests.support import brokers

from bench.deploy import system as systems
from bench.deploy.system import System
from bench.runtime.sides import SideError
from sixfold import errors
from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.mysql import DatabaseServerReported
from sixfold_functions.mysql import election, topics
from sixfold_functions.mysql.cli import creation

WAIT_S = 180.0
"""Time limit of a statement, and of each wait for a server."""
POLL_S = 0.1


@dataclass(frozen=True)
class Login:
    """Where and as whom a client connects."""

    port: int
    user: str
    password: str = field(repr=False)
    schema: str

    def at(self, port: int) -> Login:
        """Returns the same login at another port."""
        return replace(self, port=port)

    def connect(self) -> pymysql.Connection[Any]:
        """Returns a new connection with autocommit and without TLS."""
        return pymysql.connect(
            host="127.0.0.1",
            port=self.port,
            user=self.user,
            password=self.password,
            database=self.schema,
            autocommit=True,
            ssl_disabled=True,
            read_timeout=WAIT_S,
        )

    async def run(self, *statements: str) -> list[tuple[Any, ...]]:
        """Runs statements on a new connection. Returns the rows of the last one. Raises MySQLError."""

        def run() -> list[tuple[Any, ...]]:
            with self.connect() as connection, connection.cursor() as cursor:
                for statement in statements:
                    cursor.execute(statement)
                return list(cursor.fetchall())

        return await asyncio.to_thread(run)


@functools.cache
def _load_registry() -> TypeRegistry:
    return load_catalog().registry


@dataclass(frozen=True)
class Database:
    """A running database. `login` is the user `admin` at the primary's address."""

    system: System
    name: str
    login: Login
    broker_pid: int | None = None

    @contextlib.asynccontextmanager
    async def _open_process(self) -> AsyncIterator[Process]:
        """The bus is open only briefly. Otherwise this process would become its owner when the owner is killed."""
        data_dir = self.system.data_dir
        async with open_bus(self.system.bus_url, data_dir=data_dir) as bus:
            yield Process(name="bench", data_dir=data_dir, registry=_load_registry(), bus=bus)

    async def is_pending(self, server: str) -> bool:
        """Whether `server` has applied DDL that is not compared or differs, so that it waits for the primary."""
        async with self._open_process() as process:
            return (await topics.load_last_reports(process, self.name))[server].verdict in (
                election.PENDING,
                election.DIFFERENT,
            )

    async def ready(self) -> tuple[DatabaseServerReported, DatabaseServerReported]:
        """Waits until one server is the primary and the other one a verified replica with little lag.

        Returns their reports. A replica that is not verified may be about to be re-created.
        """
        started_at_ms = time.time() * 1000
        reports = dict[str, DatabaseServerReported]()
        async with self._open_process() as process:
            while time.time() * 1000 - started_at_ms < WAIT_S * 1000:
                reports = await topics.load_last_reports(process, self.name)
                roles = {report.role: report for report in reports.values() if report.at_ms >= started_at_ms}
                primary = roles.get(election.PRIMARY)
                replica = roles.get(election.REPLICA)
                if (
                    primary
                    and replica
                    and replica.verdict == election.VERIFIED
                    and replica.lag_ms < election.LAG_MS_MAX
                ):
                    return primary, replica
                await asyncio.sleep(POLL_S)
        raise SideError(f"expected a primary and a replica within {WAIT_S:g} s, found {reports}")


def percentile(values: Sequence[float], percent: int) -> float:
    """Returns the lowest of `values` that `percent` of them do not exceed."""
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


def free_port() -> int:
    """Returns the first of three free ports, below those that the kernel gives out."""
    while True:
        with contextlib.suppress(errors.UsageError):
            return creation.find_free_port("127.0.0.1", [], random.randrange(10_000, 30_000))


def parse_login(access: dict[str, Any]) -> Login:
    """Returns the login in the JSON that a command which makes a database has printed."""
    return Login(access["port"], access["user"], Path(access["password_file"]).read_text(), access["schema"])


@contextlib.contextmanager
def start_bus(bus: str) -> Iterator[tuple[str, int | None]]:
    """Yields the URL of a new bus of the kind `embedded` or `kafka`, and the pid of its broker."""
    if bus == "embedded":
        yield "embedded:", None
        return
    with brokers.local_directory() as (bootstrap, directory):
        yield f"kafka://{bootstrap}", int((directory / "broker-1" / "pid").read_text())


@contextlib.asynccontextmanager
async def running(
    bus: str, name: str, *args: str, python: str = sys.executable, environment: Mapping[str, str] | None = None
) -> AsyncIterator[Database]:
    """Runs a system with one database, which has default settings except for the options `args`.

    `bus` is `embedded` or `kafka`. A system needs its own topics, so each gets a new broker.
    """
    if failover_ms := os.environ.get("SIXFOLD_BENCH_FAILOVER_MS"):
        args = ("--failover-ms", failover_ms, *args)
    with start_bus(bus) as (bus_url, broker_pid):
        async with systems.running(bus_url, python=python, environment=environment) as system:
            access = await system.run("mysql", "create", name, "--port", str(free_port()), *args)
            yield Database(system, name, parse_login(access), broker_pid)
