"""The time from a commit to its handler, and the transfers per second, for Sixfold and DBOS on one PostgreSQL."""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import sys
import time
from collections.abc import AsyncIterator, Mapping
from typing import NamedTuple

from tests.support.buses import BusLocation
from tests.support.waiting import eventually

from bench.broker import create_directory
from bench.mysql.databases import percentile
from bench.outbox import app, checker, processes
from bench.outbox.databases import Databases, Server
from bench.runtime import environments, rounds
from bench.runtime.outcome import Outcome
from bench.runtime.scale import Scale
from bench.runtime.sides import RUN_TIMEOUT_S, SideError, start_process
from bench.workflows.sides import PINNED

WARM_UP_REQUESTS = 100
STEADY_REQUESTS = 250
STEADY_PER_S = 40
BURST_REQUESTS = 1_500
POLL_S = 0.05
_DBOS_MODULE = "bench.outbox.dbos_app"


class Speed(NamedTuple):
    """One round of one side."""

    per_s: float
    p50_ms: float
    p99_ms: float


@contextlib.asynccontextmanager
async def _run_sixfold(environment: Mapping[str, str]) -> AsyncIterator[processes.Site]:
    with (
        create_directory() as directory,
        processes.run_workers("journal_only", BusLocation("embedded:", directory), 1, environment),
    ):
        async with processes.run_site(sys.executable, app.__name__, 1, environment) as site:
            yield site


@contextlib.asynccontextmanager
async def _run_dbos(environment: Mapping[str, str]) -> AsyncIterator[processes.Site]:
    python = environments.ensure_python("dbos", PINNED)
    async with start_process([python, "-m", _DBOS_MODULE], environment) as worker:
        await worker.read_report()
        async with processes.run_site(python, _DBOS_MODULE, 1, environment) as site:
            yield site


_SIDES = {"sixfold": _run_sixfold, "dbos": _run_dbos}


async def _send(site: processes.Site, databases: Databases, requests: int, per_s: float | None = None) -> list[int]:
    """Returns the new transfers when all are handled. With `per_s`, requests arrive at random times at that rate."""
    earlier = set(site.committed_us)
    clients = asyncio.Semaphore(processes.CLIENTS)

    async def request() -> None:
        if per_s is not None:
            await asyncio.sleep(random.uniform(0, requests / per_s))
        async with clients:
            await site.request()

    def is_handled() -> bool:
        progress = databases.read_progress()
        return progress is not None and progress.journal >= progress.transfers

    await asyncio.gather(*(request() for _ in range(requests)))
    await eventually(is_handled, "all transfers are handled", RUN_TIMEOUT_S, every_s=POLL_S)
    return list(site.committed_us.keys() - earlier)


async def _measure_side(side: str, databases: Databases, size: Scale) -> Speed:
    async with _SIDES[side](databases.environment) as site:
        await _send(site, databases, size.records(WARM_UP_REQUESTS, 10))
        steady = await _send(site, databases, size.records(STEADY_REQUESTS, 10), STEADY_PER_S)
        started_s = time.monotonic()
        burst = await _send(site, databases, size.records(BURST_REQUESTS, 10))
        per_s = len(burst) / (time.monotonic() - started_s)

    history = databases.read_history(site.committed_us)
    violations = checker.count_violations(history._replace(credits=history.journal))  # no workflow runs here
    if site.responses["failed"] or any(violations[name] for name in ("lost", "twice", "from_rollback")):
        raise SideError(f"{side}: expected one row for each transfer, found {violations} after {site.responses}")
    handled_us = databases.read_handled_us()
    delays_ms = [(handled_us[transfer_id] - site.committed_us[transfer_id]) / 1000 for transfer_id in steady]
    return Speed(per_s, statistics.median(delays_ms), percentile(delays_ms, 99))


async def measure(server: Server, size: Scale) -> Outcome:
    """The sides take turns, each with new databases."""
    speeds: dict[str, list[Speed]] = {side: [] for side in _SIDES}
    for index in range(size.rounds):
        for side in _SIDES:
            with contextlib.closing(Databases(server, f"{side}_{index}")) as databases:
                speed = await _measure_side(side, databases, size)
            speeds[side].append(speed)
            print(f"  round {index + 1} {side:8} {speed.per_s:.0f} a second, {speed.p50_ms:.0f} ms", flush=True)

    outcome = Outcome()
    for side, prefix in (("sixfold", ""), ("dbos", "dbos_")):
        outcome.add(f"{prefix}to_handler_p50_ms", rounds.figure([speed.p50_ms for speed in speeds[side]]))
        outcome.add(f"{prefix}to_handler_p99_ms", rounds.figure([speed.p99_ms for speed in speeds[side]]))
    rates = {side: [speed.per_s for speed in speeds[side]] for side in _SIDES}
    outcome.add_ratio("transfers_vs_dbos", rates["sixfold"], rates["dbos"])
    return outcome
