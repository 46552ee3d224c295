"""`python -m bench.mysql`: each result beside its bar; the last line is one JSON object. The exit code is 1 if a
promise broke."""

from __future__ import annotations

import asyncio
import json
import sys

from bench.deploy.system import running
from bench.mysql import crashes, databases, history, peers, rates, restore, suites
from bench.runtime import scale
from bench.volume.bars import Bar, print_beside_bars

FAULTS = (*history.FAULTS, *suites.FAULTS)
"""Results that must be 0 on every machine."""
BARS = {
    **dict.fromkeys(FAULTS, Bar("<=", 0)),
    "failover_p99_s": Bar("<=", 3),
    "commits_1_vs_mariadb": Bar(">=", 0.7),
    "commits_16_vs_mariadb": Bar(">=", 0.8),
    "commits_64_vs_mariadb": Bar(">=", 1.0),
    "commits_128_vs_mariadb": Bar(">=", 1.0),
    "reads_vs_mariadb": Bar(">=", 0.98),
    "replica_lag_p50_ms": Bar("<=", 10),
    "replica_lag_p99_ms": Bar("<=", 50),
    "restore_s": Bar("<=", 60),
    "clone_s": Bar("<=", 5),
}


async def main() -> int:
    """Measures and prints. Returns the exit code."""
    size, all_results = scale.from_environment(), dict[str, float]()

    def scaled(usual: int) -> int:
        return size.records(usual, multiple=1)

    def note(results: dict[str, float]) -> None:
        all_results.update(results)
        print_beside_bars(results, BARS)

    counts = [count for count in rates.CLIENTS if size.wants(f"commits_{count}_vs_mariadb")]
    reads, lag = size.wants("reads_vs_mariadb"), size.wants("replica_lag_p50_ms", "replica_lag_p99_ms")
    if counts or reads or lag:
        async with (
            running() as system,
            databases.running(system, "rates") as database,
            peers.semi_synchronous(system.data_dir) as peer,
        ):
            ours, theirs = await rates.sides(database, peer)
            if reads:
                note(await rates.reads(ours, theirs, size.rounds, scaled(2)))
            for count in counts:
                note(await rates.commits(ours, theirs, count, size.rounds, scaled(2)))
            if lag:
                note(await rates.lag(ours, scaled(15)))
    if size.wants(*history.FAULTS, "failover_p99_s"):
        async with running() as system, databases.running(system, "bank") as database:
            note(await crashes.measure(database, scaled(100), seed=1))
    if size.wants("restore_s", "clone_s"):
        note(await restore.measure(scaled(restore.MEGABYTES), size.rounds))
    if size.wants(*suites.FAULTS):
        async with (
            running() as system,
            databases.running(system, "test") as database,
            peers.plain(system.data_dir / "plain") as plain,
        ):
            note(await suites.measure(database, plain.login))
    print(json.dumps({name: round(value, 3) for name, value in all_results.items()}))
    return int(any(all_results.get(name) for name in FAULTS))


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
