"""A MySQL database in a run: its creation, its clients, and the check of what they saw.

The clients are threads of the runner, which no fault strikes. They connect through the endpoint.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path

from bench.deploy.system import System
from bench.mysql import crashes, databases, history
from bench.mysql.databases import Database
from tests.cloud.mysql.databases import writing
from tests.models.mysql import contents

from sixfold.machine import clock as clocks

NAME = "shop"
VOLUME = f"mysql-{NAME}"
SERVERS = ("a", "b")
FAULTS = (*history.FAULTS, "repeated_rows")
"""Results that must be 0."""
COMMITS_MIN = 20
"""Transfers that must be acknowledged before the first round, and after each one."""
TRANSFER_CLIENTS = 8
INSERT_PAUSE_S = 0.01
_INSERTS = "CREATE TABLE inserts (position INT AUTO_INCREMENT PRIMARY KEY, id INT NOT NULL)"
"""Without a unique `id`, so that a row can be there twice."""


async def create(data_dir: Path, bus_url: str) -> Database:
    """Creates the database and its tables in a system that then stops. Raises SideError."""
    system = System(data_dir, 0, bus_url)
    without = [arg for name in ("storage", "writer", "backup") for arg in ("--without", f"volume.{name}")]
    await system.run("up", "--detach", "--port", "0", "--only", "mysql", *without)
    try:
        access = await system.run(
            "mysql", "create", NAME, "--port", str(databases.free_port()), "--buffer-pool-mb", "32"
        )
        database = Database(system, NAME, databases.parse_login(access))
        await database.login.run(*crashes.TABLES, _INSERTS)
    finally:
        await system.run("down")
    return database


class Workload:
    """Transfers with a constant sum, some of them rolled back; single inserts; DDL; and sums at the replica."""

    def __init__(self, database: Database, seed: int, clock: clocks.Clock) -> None:
        self.database = database
        self._clock = clock
        self._clients = crashes.Clients(database.login, random.Random(seed), TRANSFER_CLIENTS)
        self._inserted: list[int] = []

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs the clients while the block does. Threads wait for them, because the crew needs the event loop."""
        clients = contextlib.ExitStack()
        try:
            await self.database.ready()
            clients.enter_context(self._clients.running())
            inserts = writing(self.database.login.connect, "inserts", self._inserted, INSERT_PAUSE_S)
            await asyncio.to_thread(clients.enter_context, inserts)
            yield
        finally:
            await asyncio.to_thread(clients.close)

    @property
    def commits(self) -> int:
        """The number of acknowledged commits."""
        return len(self._clients.history.acknowledged) + len(self._inserted)

    async def wait_for_commits(self) -> None:
        """Waits for `COMMITS_MIN` transfers that start from now on. Raises SideError."""
        now_s = self._clock.monotonic()
        for _ in range(COMMITS_MIN):
            await asyncio.to_thread(self._clients.next_commit, now_s)

    async def judge(self) -> dict[str, int]:
        """Returns the number of each of `FAULTS`, and what the clients did. Call it after they have stopped."""
        client_history = self._clients.history
        login = self.database.login
        tables = await crashes.read_tables(self.database)
        results = {name: int(count) for name, count in history.judge(client_history, tables).items()}
        lost = set[int]()
        repeated = set[int]()
        copies = []
        for server in await self.database.ready():
            with login.at(server.port).connect() as connection:
                self._clients.migrations.check(connection.cursor())
                counts = collections.Counter(
                    row_id for (row_id,) in contents.query(connection, "SELECT id FROM inserts")
                )
                copies.append(contents.read(connection, login.schema))
            lost |= set(self._inserted) - counts.keys()
            repeated |= {row_id for row_id, count in counts.items() if count > 1}
        return {
            **results,
            "lost": results["lost"] + len(lost) + len(self._clients.migrations.lost),
            "repeated_rows": len(repeated),
            "servers_differ": int(copies[0] != copies[1]),
            "commits": self.commits,
            "rolled_back": client_history.rolled_back,
            "in_doubt": len(client_history.sent - client_history.acknowledged),
            "migrations": self._clients.migrations.acknowledged,
        }
