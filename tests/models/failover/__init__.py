"""Failovers of a MySQL database. A seed draws the number of servers, the writes and the faults.

The election, the member, the server, the recorder and the log are real. MariaDB, the bus and the volume are models.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import tempfile
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any
from unittest import mock

from tests.models.failover import files, network
from tests.models.failover.cluster import POLL_S, Cluster, Machine
from tests.models.failover.faults import FAULTS, LASTING, LOG_FAULTS
from tests.models.runner import EMBEDDED
from tests.support.waiting import eventually

from sixfold_functions.mysql import election

RECOVERY_S = 300.0
"""Time from the end of the faults until all servers must work. A server may wait 30 s before each start."""
WRITE_EVERY_S = 0.4

MUTATIONS: dict[str, Callable[[], contextlib.AbstractContextManager[object]]] = {
    "no-fence": lambda: mock.patch.object(network.Network, "is_fenced", return_value=False),
}


async def check(seed: int, bus: str) -> list[str]:
    assert bus == EMBEDDED, "this model has a bus of its own"
    rng = random.Random(seed)
    names = rng.choice(("a", "ab", "ab", "ab", "abc", "abc"))
    latency_s = rng.choice((0.002, 0.01, 0.05))
    return await run(_run_random_faults, rng, names, latency_s)


async def run(
    scenario: Callable[[Cluster], Coroutine[Any, Any, None]], rng: random.Random, names: str, latency_s: float
) -> list[str]:
    """Runs `scenario` with a new database, checks that the database then recovers, and returns the history."""

    async def run_and_recover(cluster: Cluster) -> None:
        writer = cluster.spawn(_write_forever(cluster))
        await scenario(cluster)
        cluster.note("the faults have ended")
        cluster.is_idle = False
        await wait_until_healthy(cluster)
        writer.cancel()
        await _check_copies(cluster)

    return await Cluster(rng, names, latency_s, Path(tempfile.gettempdir())).run(run_and_recover)


async def _write_forever(cluster: Cluster) -> None:
    while True:
        await asyncio.sleep(cluster.rng.uniform(0, 2 * WRITE_EVERY_S))
        if not cluster.is_idle:
            _write(cluster)


def _write(cluster: Cluster) -> None:
    cluster.write(files.DDL if cluster.rng.random() < cluster.ddl_share else files.ROWS)


async def _run_random_faults(cluster: Cluster) -> None:
    rng = cluster.rng
    await asyncio.sleep(0.01)
    if rng.random() < 0.9:
        await cluster.changed.wait_until(lambda: cluster.commits)
    kinds = rng.sample(sorted(FAULTS), rng.randint(1, 5))  # with few kinds, each one meets the others more often
    log_fault = rng.choice(LOG_FAULTS) if rng.random() < 0.3 else None
    injections: list[asyncio.Task[None]] = []
    for _ in range(rng.randint(1, 5)):
        await _wait_for_opportunity(cluster)
        if log_fault and rng.random() < 0.5:
            await inject(_choose_machines(cluster)[0], log_fault, cluster.network.latency_s * rng.expovariate(0.2))
        kind = rng.choice(kinds)
        duration_s = rng.choices((0.1, 1.0, 3.0, 25.0), (10, 10, 15, 1))[0]
        for machine in _choose_machines(cluster):
            injections.append(cluster.spawn(inject(machine, kind, duration_s * rng.uniform(0.7, 1.3))))
    has_log_faults = log_fault or set(kinds) & set(LOG_FAULTS)  # then only one machine may have the data
    if len(cluster.machines) > 1 and not has_log_faults and rng.random() < 0.3:
        await _wait_for_opportunity(cluster)
        machine = _choose_machines(cluster)[0]
        kind = rng.choice(LASTING)
        machine.note(f"FAULT {kind} until the database commits again")
        cluster.faults.append((cluster.now_s, math.inf))
        async with FAULTS[kind](machine):
            await asyncio.wait(injections)
            await wait_for_commit(cluster, RECOVERY_S)
    await asyncio.wait(injections)


async def wait_for_commit(cluster: Cluster, timeout_s: float) -> None:
    """Waits until a transaction that starts after this call is acknowledged."""
    since_s = cluster.now_s
    await eventually(
        lambda: cluster.commits and cluster.commits[-1].started_s > since_s, "a commit", timeout_s, every_s=POLL_S
    )


async def _wait_for_opportunity(cluster: Cluster) -> None:
    """Waits for a moment in which a promotion or a commit is likely to be under way."""
    rng = cluster.rng
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(rng.uniform(0, 2.5)):
            role = rng.choice((election.PROMOTING, election.PROMOTING, election.UNVERIFIED, ""))
            await cluster.changed.wait_until(lambda: cluster.find(role))
    for _ in range(rng.randrange(3)):
        _write(cluster)
    await asyncio.sleep(cluster.network.latency_s * rng.expovariate(rng.choice((1.0, 0.1))))


def _choose_machines(cluster: Cluster) -> list[Machine]:
    machines = list(cluster.machines.values())
    leaders = cluster.find(election.PROMOTING) or cluster.find(election.PRIMARY)
    one = [cluster.rng.choice(machines)]
    return cluster.rng.choices((leaders or one, one, machines), (5, 4, 1))[0]


async def inject(machine: Machine, kind: str, duration_s: float) -> None:
    """Lets `machine` have a fault of `FAULTS` for `duration_s`."""
    machine.note(f"FAULT {kind} for {duration_s:.1f} s")
    machine.cluster.faults.append((machine.cluster.now_s, machine.cluster.now_s + duration_s))
    async with FAULTS[kind](machine):
        await asyncio.sleep(duration_s)


async def wait_until_healthy(cluster: Cluster) -> None:
    """Waits until one primary has committed for a second, while all other servers were replicas."""
    since_s = cluster.now_s

    def is_healthy() -> bool:
        nonlocal since_s
        if not _has_all_roles(cluster):
            since_s = cluster.now_s
        return bool(cluster.commits) and cluster.commits[-1].started_s > since_s + 1.0

    await eventually(is_healthy, "a primary that commits, and its replicas", RECOVERY_S, every_s=POLL_S)


def _has_all_roles(cluster: Cluster) -> bool:
    return len(cluster.find(election.PRIMARY)) == 1 and len(cluster.find(election.REPLICA)) == len(cluster.machines) - 1


async def _check_copies(cluster: Cluster) -> None:
    def are_equal() -> bool:
        copies = [
            machine.files and (machine.files.gtid, machine.files.checksum) for machine in cluster.machines.values()
        ]
        return _has_all_roles(cluster) and all(copy == copies[0] for copy in copies)

    await eventually(are_equal, "the same data on all servers", RECOVERY_S, every_s=POLL_S)
    for machine in cluster.machines.values():
        assert machine.files is not None
        cluster.check_commits(machine.name, machine.files.transactions, len(cluster.commits))
