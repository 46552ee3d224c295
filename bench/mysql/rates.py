"""Transactions and reads a second of several sides in turns, their CPU time, and the lag of our replica."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from bench.mysql import databases, latency, peers, sides
from bench.mysql.databases import Login, percentile
from bench.mysql.sides import Side
from bench.runtime import rounds
from bench.runtime.sides import SideError

CLIENTS = (1, 16, 64)
WORKLOADS = {"commits": "oltp_insert", "read_write": "oltp_read_write"}
PEERS: dict[str, Callable[[Path, Mapping[str, str]], contextlib.AbstractAsyncContextManager[Side]]] = {
    "encrypted_pair": functools.partial(sides.pair, syncs_relay_log=False),
    "two_copies": functools.partial(sides.pair, syncs_relay_log=True),
    "galera": sides.galera,
}
READERS = LAG_WRITERS = WARM_UP_CLIENTS = 16
ROWS = 10_000
PROBE_S = 0.02
"""Between two measurements of the lag."""
READS = "reads_vs_mariadb"
LAGS = ("replica_lag_p50_ms", "replica_lag_p99_ms")
SLOW_LAGS = tuple(f"slow_{key}" for key in LAGS)


class Load(NamedTuple):
    """What sysbench does in a turn, and under which conditions."""

    is_slow: bool = False
    """With the latencies of network disks and zones."""
    is_direct: bool = False
    """At the primary's own port, without a proxy."""
    workload: str = "commits"
    clients: int = 1

    @property
    def name(self) -> str:
        """The start of its keys, such as `slow_commits_16`."""
        return f"{'slow_' * self.is_slow}{'direct_' * self.is_direct}{self.workload}_{self.clients}"

    async def run(self, side: Side, seconds: int) -> peers.SysbenchResult:
        """Runs sysbench against `side`."""
        login = side.primary if self.is_direct else side.proxy
        options = {"threads": self.clients, "time": seconds, "table_size": ROWS, "rand_type": "uniform"}
        return await peers.sysbench(login, WORKLOADS[self.workload], "run", **options)


LOADS = [Load(*fields) for fields in itertools.product((False, True), (False, True), WORKLOADS, CLIENTS)]
RATIOS = {f"{load.name}_vs_{peer}": (load, peer) for load in LOADS for peer in PEERS}
KEYS = (READS, *RATIOS, *LAGS, *SLOW_LAGS)


async def measure(keys: Collection[str], bus: str, count: int, seconds: int, lag_seconds: int) -> dict[str, float]:
    """Measures `keys` in `count` rounds with turns of `seconds`. Only the peers that they need are started.

    Raises SideError, also if a side is not what it is called.
    """
    peers_by_load = defaultdict[Load, list[str]](list)
    for key, (load, peer) in RATIOS.items():
        if key in keys:
            peers_by_load[load].append(peer)
    peer_names = set[str]().union(*peers_by_load.values(), ["encrypted_pair"] if READS in keys else [])
    has_slow_keys = any(key.startswith("slow_") for key in keys)
    results: dict[str, float] = {}
    async with contextlib.AsyncExitStack() as stack:
        library = stack.enter_context(latency.compiled()) if has_slow_keys else None
        environment = library.environment if library else {}
        database = await stack.enter_async_context(databases.running(bus, "rates", environment=environment))
        ours = await sides.describe(database)
        async with asyncio.TaskGroup() as group:
            starts = {
                name: group.create_task(stack.enter_async_context(start(database.system.data_dir / name, environment)))
                for name, start in PEERS.items()
                if name in peer_names
            }
        theirs = {name: task.result() for name, task in starts.items()}
        await asyncio.gather(*map(prepare, (ours, *theirs.values())))

        async def measure_mode(*, is_slow: bool) -> None:
            for load, names in peers_by_load.items():
                if load.is_slow == is_slow:
                    results.update(await _compare(load, ours, {name: theirs[name] for name in names}, count, seconds))
            lag_keys = SLOW_LAGS if is_slow else LAGS
            if any(key in keys for key in lag_keys):
                results.update(zip(lag_keys, await _measure_lag(ours, lag_seconds), strict=True))

        if READS in keys:
            results.update(await _compare_reads(ours, theirs["encrypted_pair"], count, seconds))
        await measure_mode(is_slow=False)
        if library:
            for side in theirs.values():
                await _tune_for_slow_mode(side)
            for name, side in {"Sixfold": ours, **theirs}.items():
                await _slow_down(name, side, library)
            await measure_mode(is_slow=True)
        for side in (ours, *theirs.values()):
            await side.check()
    return results


async def prepare(side: Side, seconds: int = 1) -> None:
    """Creates sysbench's table, and warms the side up for `seconds`."""
    await peers.sysbench(side.proxy, "oltp_point_select", "prepare", table_size=ROWS)
    await Load(clients=WARM_UP_CLIENTS).run(side, seconds)
    await side.wait_until_synced()
    await side.check()


async def _tune_for_slow_mode(peer: Side) -> None:
    for login in (peer.primary, *peer.replicas):
        # With O_DIRECT, it would wait for the real disk and then for the simulated one.
        await login.run("SET GLOBAL innodb_log_file_buffering=ON")
        if peer.is_galera:  # a little faster than one thread in this mode, and a fifth slower in the other
            await login.run("SET GLOBAL wsrep_slave_threads=4")


async def _slow_down(name: str, side: Side, library: latency.Latency) -> None:
    """Puts the side into its zones. Raises SideError unless each commit of one client then waits as it should."""
    for member in side.members:
        library.place(member.pid, member.zone)
    await Load().run(side, 1)  # the library learns the zones of TCP connections
    groups = {part: side.pids(part) for part in side.synced_copies}
    groups["outward"] = [member.pid for member in side.members if member.zone == "a"]
    groups["inward"] = [member.pid for member in side.members if member.zone != "a"]
    before = {group: library.count(pids) for group, pids in groups.items()}
    result = await Load().run(side, 1)
    await side.wait_until_synced()
    after = {group: library.count(pids) for group, pids in groups.items()}

    limits = {"ms": (1000 / result.per_s, 1000 * (latency.SYNC_S + latency.ROUND_TRIP_S))}
    for part, copies in side.synced_copies.items():
        limits[f"slow syncs of {part}"] = (after[part].syncs - before[part].syncs) / result.transactions, copies
    for way in ("outward", "inward"):
        limits[f"slow sends {way}"] = (after[way].sends - before[way].sends) / result.transactions, 1
    print(f"  a commit of {name}:", ", ".join(f"{actual:.1f} {unit}" for unit, (actual, _) in limits.items()))
    for unit, (actual, lowest) in limits.items():
        if actual < lowest:
            raise SideError(f"expected at least {lowest:g} {unit} for a commit of {name}, found {actual:.2f}")


async def take_turn(side: Side, load: Load, seconds: int) -> dict[str, float]:
    """Runs `load`. Returns the rate, the time that the replicas then needed, and the CPU time of a transaction."""
    before_s = side.cpu_s()
    result = await load.run(side, seconds)
    ended_s = time.monotonic()
    await side.wait_until_synced()
    catch_up_ms = 1000 * (time.monotonic() - ended_s)
    parts_us = {
        f"{part}_cpu_us": 1e6 * (used_s - before_s[part]) / result.transactions for part, used_s in side.cpu_s().items()
    }
    return {"per_s": result.per_s, "catch_up_ms": catch_up_ms, "cpu_us": sum(parts_us.values()), **parts_us}


async def _compare(load: Load, ours: Side, theirs: Mapping[str, Side], count: int, seconds: int) -> dict[str, float]:
    labelled = [(load.name, ours), *((f"{load.name}_{name}", side) for name, side in theirs.items())]
    values = defaultdict[str, list[float]](list)
    for index in range(count):
        for label, side in reversed(labelled) if index % 2 else labelled:
            turn = await take_turn(side, load, seconds)
            print(f"  round {index + 1} {label:42} {turn['per_s']:>8,.0f}", flush=True)
            for figure, value in turn.items():
                values[f"{label}_{figure}"].append(value)
    results: dict[str, float] = {key: round(statistics.median(samples)) for key, samples in values.items()}
    for name in theirs:
        ratio = rounds.ratio(values[f"{load.name}_per_s"], values[f"{load.name}_{name}_per_s"])
        results[f"{load.name}_vs_{name}"] = ratio.value
    return results


async def _compare_reads(ours: Side, theirs: Side, count: int, seconds: int) -> dict[str, float]:
    """Measures reads by primary key at our replica's own port and at the peer's primary, while nobody writes."""

    async def turn(login: Login) -> float:
        return (
            await peers.sysbench(login, "oltp_point_select", "run", threads=READERS, time=seconds, table_size=ROWS)
        ).per_s

    turns = {"reads": lambda: turn(ours.replicas[0]), "reads of MariaDB": lambda: turn(theirs.primary)}
    own, peer = (await rounds.interleaved(turns, count)).values()
    return {
        "reads_per_s": statistics.median(own),
        "reads_mariadb_per_s": statistics.median(peer),
        READS: rounds.ratio(own, peer).value,
    }


async def _measure_lag(side: Side, seconds: int) -> tuple[float, float]:
    """Returns p50 and p99 of the time from the response to a commit until the replica shows it, in milliseconds."""

    def probe() -> list[float]:
        lags_ms = []
        with side.proxy.connect() as primary, side.replicas[0].connect() as replica:
            write = primary.cursor()
            read = replica.cursor()
            write.execute("CREATE OR REPLACE TABLE probes (id SERIAL)")
            while not load.done():
                write.execute("INSERT INTO probes VALUES ()")
                committed_s = time.monotonic()
                write.execute("SELECT @@last_gtid")
                read.execute("DO MASTER_GTID_WAIT(%s)", write.fetchone())
                lags_ms.append(1000 * (time.monotonic() - committed_s))
                time.sleep(PROBE_S)
        return lags_ms

    load = asyncio.create_task(Load(clients=LAG_WRITERS).run(side, seconds))
    lags_ms, _ = await asyncio.gather(asyncio.to_thread(probe), load)
    return statistics.median(lags_ms), percentile(lags_ms, 99)
