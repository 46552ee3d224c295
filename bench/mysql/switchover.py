"""How long writes pause in a planned switch-over to a replica that lags."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import threading
import time

import pymysql

from bench.mysql.databases import POLL_S, WAIT_S, Database, Login
from bench.runtime.sides import SideError

LAG_S = 10.0
ROWS = 3000
_SLOW_UPDATE = "UPDATE without_key SET n = n + 1"
"""A replica scans the table once for each row, so it needs far longer than the primary."""
_PAUSE_S = 0.01


class _Writer:
    """Inserts a row every 10 ms, and connects again after an error."""

    def __init__(self, login: Login, first_id: int) -> None:
        self.commits_s: dict[int, float] = {}
        """When each row was acknowledged, by its id."""
        self.stopping = threading.Event()
        self._login = login
        self._ids = itertools.count(first_id)

    def run(self) -> None:
        while not self.stopping.wait(_PAUSE_S):
            with contextlib.suppress(pymysql.MySQLError), self._login.connect() as connection:
                while not self.stopping.wait(_PAUSE_S):
                    row_id = next(self._ids)
                    connection.cursor().execute(f"INSERT INTO writes VALUES ({row_id})")
                    self.commits_s[row_id] = time.monotonic()

    async def wait_for_commits(self) -> None:
        """Waits until an insert that starts after this call is acknowledged."""
        count = len(self.commits_s) + 2
        async with asyncio.timeout(WAIT_S):
            while len(self.commits_s) < count:  # noqa: ASYNC110 (another thread writes)
                await asyncio.sleep(_PAUSE_S)


async def _time_replica(database: Database) -> float:
    """Returns the seconds that the replica needs for one slow update."""
    replica = database.login.at((await database.ready())[1].port)
    ((gtid,),) = await database.login.run(_SLOW_UPDATE, "SELECT @@last_gtid")
    started_s = time.monotonic()
    await replica.run(f"DO MASTER_GTID_WAIT('{gtid}', {WAIT_S / 2})")
    return time.monotonic() - started_s


async def _create_lag(database: Database) -> float:
    """Gives the replica work for twice `LAG_S`. Returns its lag in seconds, as soon as that is at least `LAG_S`."""
    update_s = min([await _time_replica(database) for _ in range(2)])
    await database.login.run(*[_SLOW_UPDATE] * math.ceil(2 * LAG_S / update_s))
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        if (lag_s := (await database.ready())[1].lag_ms / 1000) >= LAG_S:
            return lag_s
        await asyncio.sleep(POLL_S)
    raise SideError(f"expected the replica to lag by {LAG_S:g} s, but it kept up")


async def _switch_over(database: Database, number: int) -> dict[str, float]:
    writer = _Writer(database.login, first_id=number * 1_000_000)
    writing = asyncio.create_task(asyncio.to_thread(writer.run))
    try:
        lag_s = await _create_lag(database)
        await writer.wait_for_commits()
        first = len(writer.commits_s) - 1
        started_s = time.monotonic()
        await database.system.run("mysql", "promote", database.name)
        command_s = time.monotonic() - started_s
        await writer.wait_for_commits()
    finally:
        writer.stopping.set()
        await writing
    if lost := writer.commits_s.keys() - {row_id for (row_id,) in await database.login.run("SELECT id FROM writes")}:
        raise SideError(f"expected each acknowledged row after the switch-over, but {len(lost)} are missing")
    commits_s = list(writer.commits_s.values())[first:]
    pause_s = max(later_s - earlier_s for earlier_s, later_s in itertools.pairwise(commits_s))
    print(
        f"  {number}: lag of {lag_s:.1f} s; promote took {command_s:.1f} s; writes paused {pause_s:.2f} s", flush=True
    )
    return {"switchover_lag_s": lag_s, "switchover_command_s": command_s, "switchover_pause_s": pause_s}


async def measure(database: Database, rounds: int) -> dict[str, float]:
    """Returns the results of the round with the longest time between two commits."""
    await database.login.run(
        "CREATE TABLE writes (id BIGINT PRIMARY KEY)",
        f"CREATE TABLE without_key SELECT seq * 1000 AS n FROM seq_1_to_{ROWS}",
    )
    results = [await _switch_over(database, number) for number in range(1, rounds + 1)]
    return max(results, key=lambda result: result["switchover_pause_s"])
