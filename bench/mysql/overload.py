"""Full load beside busy loops: a slow primary must not be taken for one that hangs."""

from __future__ import annotations

import asyncio
import contextlib
import random
import subprocess
import sys

from bench.mysql import crashes, history
from bench.mysql.databases import Database

BUSY_LOOPS = 4
DURATION_S = 600


async def measure(database: Database, duration_s: int) -> dict[str, float]:
    """Runs the load of the crash rounds without a fault. Each takeover of the volume counts as a failover."""
    await database.login.run(*crashes.TABLES)
    first, _ = await database.ready()
    clients = crashes.Clients(database.login, random.Random(1))
    clients.hurrying.set()
    with contextlib.ExitStack() as stack:
        for _ in range(BUSY_LOOPS):
            loop = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))  # noqa: ASYNC220
            stack.callback(loop.kill)
        stack.enter_context(clients.running())
        for elapsed_s in range(0, duration_s, 60):
            await asyncio.sleep(min(60, duration_s - elapsed_s))
            print(f"  overload: {len(clients.history.acknowledged):,} commits so far", flush=True)
    last, _ = await database.ready()
    faults = history.judge(clients.history, await crashes.read_tables(database))
    return {
        "overload_commits": len(clients.history.acknowledged),
        "overload_failovers": last.epoch - first.epoch,
        "overload_faults": sum(faults[name] for name in history.FAULTS),
    }
