"""Restore to a second, and clone: the time from the command's start to a database that commits.

Alone: `python -m bench.mysql.restore MEGABYTES`.
"""

from __future__ import annotations

import asyncio
import json
import math
import shutil
import statistics
import sys
import time

from bench.mysql import databases
from bench.runtime.sides import SideError
from sixfold.machine import times

ROUNDS = 5
MEGABYTES = 1000
ROWS_OF_A_MEGABYTE = 1000
LOG_SHARE = 0.02
"""So much of the data is written after the snapshot: that of an hour, if the database grew evenly for two days."""
STEP_MEGABYTES = 5
_STATE = "SELECT COUNT(*), SUM(CRC32(body)) FROM filler"


async def _fill(login: databases.Login, megabytes: int) -> None:
    """Adds rows of 1,000 random bytes, in transactions of `STEP_MEGABYTES`."""
    for at in range(0, megabytes, STEP_MEGABYTES):
        rows = min(STEP_MEGABYTES, megabytes - at) * ROWS_OF_A_MEGABYTE
        await login.run(f"INSERT INTO filler (body) SELECT RANDOM_BYTES(1000) FROM seq_1_to_{rows}")


async def _time_creation(source: databases.Database, verb: str, state: object, *args: str) -> float:
    """Returns the seconds of `sixfold mysql VERB`. Raises SideError unless the new database has `state`."""
    port = str(databases.free_port())
    started_at_s = time.monotonic()
    access = await source.system.run("mysql", verb, "made", "--from", source.name, "--port", port, *args)
    duration_s = time.monotonic() - started_at_s
    if (actual := await databases.parse_login(access).run(_STATE)) != state:
        raise SideError(f"expected {state} after {verb}, found {actual}")
    await source.system.run("mysql", "delete", "made", "--yes")
    for directory in source.system.data_dir.glob("backups/mysql*-made"):
        shutil.rmtree(directory)
    return duration_s


async def measure(megabytes: int = MEGABYTES, rounds: int = ROUNDS, bus: str = "embedded") -> dict[str, float]:
    """Returns the medians of `rounds` clones and restores of a database with `megabytes` of rows."""
    in_log = math.ceil(megabytes * LOG_SHARE)
    async with databases.running(bus, "source", "--replicas", "0") as source:
        system = source.system
        login = source.login
        await login.run("CREATE TABLE filler (id BIGINT AUTO_INCREMENT PRIMARY KEY, body VARBINARY(1000))")
        await _fill(login, megabytes - in_log)
        await system.run("mysql", "snapshot", source.name)
        await _fill(login, in_log)
        state = await login.run(_STATE)
        second = math.ceil(time.time())
        clones_s = [await _time_creation(source, "clone", state) for _ in range(rounds)]
        await asyncio.sleep(second + 0.01 - time.time())
        await login.run("DROP TABLE filler")
        for directory in system.data_dir.glob("mysql/*/snapshot-*"):  # a restore must do with the store
            shutil.rmtree(directory)
        to = ("--to", times.format_time(second * 1000))
        restores_s = [await _time_creation(source, "restore", state, *to) for _ in range(rounds)]
    return {"restore_mb": megabytes, "restore_s": statistics.median(restores_s), "clone_s": statistics.median(clones_s)}


if __name__ == "__main__":
    numbers = dict(zip(("megabytes", "rounds"), map(int, sys.argv[1:]), strict=False))
    print(json.dumps(asyncio.run(measure(numbers.get("megabytes", MEGABYTES), numbers.get("rounds", ROUNDS)))))
