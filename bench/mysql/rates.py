"""Commits and reads a second on both sides in turns, the CPU time of a commit, and the lag of our replica."""

from __future__ import annotations

import asyncio
import functools
import statistics
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from bench.mysql import peers
from bench.mysql.databases import WAIT_S, Database, Login, percentile
from bench.runtime import rounds
from bench.runtime.sides import SideError
from bench.volume import meter
from sixfold.supervisor import control

CLIENTS = (1, 16, 64, 128)
READERS = LAG_WRITERS = 16
ROWS = 10_000
PROBE_S = 0.02
"""Between two measurements of the lag."""


@dataclass(frozen=True)
class Side:
    """A primary and a replica with sysbench's table."""

    primary: Login
    replica: Login
    pids: Mapping[str, list[int]]
    """The processes of each part."""

    def cpu_s(self) -> Counter[str]:
        """Returns the CPU time of each part since its start."""
        used = {
            part: sum(meter.cpu_s(Path(f"/proc/{pid}/stat").read_text()) for pid in pids)
            for part, pids in self.pids.items()
        }
        return Counter(used)

    async def wait_until_synced(self) -> None:
        """Waits until the replica has applied all commits, so that it does not work in the other side's turn."""
        ((gtid,),) = await self.primary.run("SELECT @@gtid_binlog_pos")
        if await self.replica.run(f"SELECT MASTER_GTID_WAIT('{gtid}', {WAIT_S / 2})") != [(0,)]:
            raise SideError(f"expected the replica to apply {gtid} within {WAIT_S / 2:g} s")


async def sides(database: Database, peer: tuple[peers.Server, peers.Server]) -> tuple[Side, Side]:
    """Returns our side and the peer's. Ours commits through the endpoint, as clients do."""
    system, name, (primary, replica) = database.system, database.name, await database.ready()
    running = await system.pids()
    pids = {
        "primary": [primary.pid],
        "replica": [replica.pid],
        "recorder": [running[f"mysql.server.{name}.{primary.server}"]],
        "feed": [running[f"mysql.server.{name}.{replica.server}"]],
        "endpoint": [running[f"mysql.endpoint.{name}"]],
        "storage": [pid for process_name, pid in running.items() if process_name.startswith(f"mysql.storage.{name}.")],
        "bus": [(await control.send_request(system.data_dir, "status")).pid],
    }
    pids["others"] = list(set(running.values()).difference(*pids.values()))
    both = (
        Side(database.login, database.login.at(replica.port), pids),
        Side(peer[0].login, peer[1].login, {"primary": [peer[0].pid], "replica": [peer[1].pid]}),
    )
    for side in both:
        await peers.sysbench(side.primary, "oltp_point_select", "prepare", table_size=ROWS)
        await side.wait_until_synced()
    return both


async def _compare(name: str, ours: rounds.Measure, theirs: rounds.Measure, count: int) -> dict[str, float]:
    own, peer = (await rounds.interleaved({name: ours, f"{name} of MariaDB": theirs}, count)).values()
    return {
        f"{name}_per_s": statistics.median(own),
        f"{name}_mariadb_per_s": statistics.median(peer),
        f"{name}_vs_mariadb": rounds.ratio(own, peer).value,
    }


async def commits(ours: Side, theirs: Side, clients: int, count: int, seconds: int) -> dict[str, float]:
    """Measures single inserts of `clients` connections, in `count` rounds."""
    name, transaction_counts = f"commits_{clients}", Counter[str]()
    both = {name: ours, f"{name}_mariadb": theirs}
    used = {label: Counter[str]() for label in both}

    async def turn(label: str) -> float:
        side = both[label]
        used[label].subtract(side.cpu_s())
        result = await peers.sysbench(side.primary, "oltp_insert", "run", threads=clients, time=seconds)
        await side.wait_until_synced()
        used[label].update(side.cpu_s())
        transaction_counts[label] += result.transactions
        return result.per_s

    own, peer = (functools.partial(turn, label) for label in both)
    results = await _compare(name, own, peer, count)
    for label, parts in used.items():
        used_us = {
            f"{label}_{part}_cpu_us": round(1e6 * used_s / transaction_counts[label]) for part, used_s in parts.items()
        }
        results |= {f"{label}_cpu_us": sum(used_us.values()), **used_us}
    return results


async def reads(ours: Side, theirs: Side, count: int, seconds: int) -> dict[str, float]:
    """Measures reads by primary key at our replica's own port and at the peer's primary, while nobody writes."""

    async def turn(login: Login) -> float:
        return (
            await peers.sysbench(login, "oltp_point_select", "run", threads=READERS, time=seconds, table_size=ROWS)
        ).per_s

    return await _compare("reads", lambda: turn(ours.replica), lambda: turn(theirs.primary), count)


async def lag(side: Side, seconds: int) -> dict[str, float]:
    """Measures the time from the response to a commit until the replica shows it, while sysbench inserts."""

    def probe() -> list[float]:
        lags_ms = []
        with side.primary.connect() as primary, side.replica.connect() as replica:
            write, read = primary.cursor(), replica.cursor()
            write.execute("CREATE OR REPLACE TABLE probes (id SERIAL)")
            while not load.done():
                write.execute("INSERT INTO probes VALUES ()")
                committed_s = time.monotonic()
                write.execute("SELECT @@last_gtid")
                read.execute("DO MASTER_GTID_WAIT(%s)", write.fetchone())
                lags_ms.append(1000 * (time.monotonic() - committed_s))
                time.sleep(PROBE_S)
        return lags_ms

    load = asyncio.create_task(peers.sysbench(side.primary, "oltp_insert", "run", threads=LAG_WRITERS, time=seconds))
    lags_ms, _ = await asyncio.gather(asyncio.to_thread(probe), load)
    return {"replica_lag_p50_ms": statistics.median(lags_ms), "replica_lag_p99_ms": percentile(lags_ms, 99)}
