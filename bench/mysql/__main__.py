"""`python -m bench.mysql`: each result beside its bar; the last line is one JSON object. The exit code is 1 if a
promise broke."""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import fnmatch
import json
import sys
from collections.abc import Sequence

from bench.mysql import crashes, databases, history, overload, peers, rates, restore, suites, switchover
from bench.runtime import scale
from bench.volume.bars import Bar, print_beside_bars

FAULTS = (*history.FAULTS, *suites.FAULTS, "overload_faults")
"""Results that must be 0 on every machine."""
BARS = {
    **dict.fromkeys(FAULTS, Bar("<=", 0)),
    "failover_killed_p99_s": Bar("<=", 2.5),
    "failover_hung_p99_s": Bar("<=", 4),
    "failover_lost_p99_s": Bar("<=", 4),
    "overload_failovers": Bar("<=", 0),
    "switchover_pause_s": Bar("<=", 2),
    "commits_16_vs_two_copies": Bar(">=", 2),
    "commits_64_vs_two_copies": Bar(">=", 2.5),
    "slow_commits_16_vs_two_copies": Bar(">=", 6),
    "slow_commits_64_vs_two_copies": Bar(">=", 6),
    "slow_commits_16_vs_galera": Bar(">=", 0.9),
    "slow_commits_64_vs_galera": Bar(">=", 0.9),
    "reads_vs_mariadb": Bar(">=", 0.98),
    "replica_lag_p50_ms": Bar("<=", 10),
    "replica_lag_p99_ms": Bar("<=", 50),
    "restore_s": Bar("<=", 60),
    "clone_s": Bar("<=", 5),
}
PARTS = {
    "crashes": (*history.FAULTS, *(f"failover_{kind}_p99_s" for kind in crashes.FAILOVERS)),
    "overload": ("overload_failovers", "overload_faults"),
    "switchover": ("switchover_pause_s",),
    "commits": tuple(rates.RATIOS),
    "reads": (rates.READS,),
    "lag": (*rates.LAGS, *rates.SLOW_LAGS),
    "restore": ("restore_s", "clone_s"),
    "suites": suites.FAULTS,
}
"""The keys of each part. `--only` accepts both, and patterns of keys."""
KILLS = 120
SWITCHOVERS = 3


def select_keys(patterns: Sequence[str], bus: str) -> tuple[str, ...]:
    """Returns the keys that `patterns` name; all if there are none. Raises ValueError for a pattern without a key."""
    # Kafka does not run with the latencies, so the slow mode would favour Sixfold there.
    available = [key for keys in PARTS.values() for key in keys if bus == "embedded" or not key.startswith("slow_")]
    selected: list[str] = []
    for pattern in patterns or ["*"]:
        keys = [key for key in available if key in PARTS.get(pattern, ()) or fnmatch.fnmatch(key, pattern)]
        if not keys:
            raise ValueError(
                f"expected one of {', '.join(PARTS)}, or a key or pattern such as commits_*_vs_galera (with slow_ "
                f"only on the embedded bus); found {pattern}. bench/README.md explains the keys"
            )
        selected += keys
    return tuple(selected)


async def measure(size: scale.Scale, bus: str, rounds: int | None) -> dict[str, float]:
    """Runs the parts that `size` selects, and prints each result. `rounds` replaces each part's number of rounds."""
    all_results = dict[str, float]()
    turns = rounds or size.rounds

    def scaled(usual: int) -> int:
        return size.records(usual, multiple=1)

    def note(results: dict[str, float]) -> None:
        all_results.update(results)
        print_beside_bars(results, BARS)

    parts = {part for part, keys in PARTS.items() if size.wants(*keys)}
    if size.wants(*rates.KEYS):
        note(await rates.measure(list(filter(size.wants, rates.KEYS)), bus, turns, scaled(2), scaled(15)))
    if "crashes" in parts:
        async with databases.running(bus, "bank") as database:
            note(await crashes.measure(database, rounds or scaled(KILLS), seed=1))
    if "overload" in parts:
        async with databases.running(bus, "busy") as database:
            note(await overload.measure(database, scaled(overload.DURATION_S)))
    if "switchover" in parts:
        async with databases.running(bus, "lagging") as database:
            note(await switchover.measure(database, rounds or scaled(SWITCHOVERS)))
    if "restore" in parts:
        note(await restore.measure(scaled(restore.MEGABYTES), turns, bus))
    if "suites" in parts:
        async with databases.running(bus, "test") as database, peers.plain(database.system.data_dir / "plain") as plain:
            note(await suites.measure(database, plain.login))
    return all_results


def main() -> int:
    """Measures and prints. Returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--only", default="", help=f"keys, patterns of keys or parts, with commas between: {', '.join(PARTS)}"
    )
    parser.add_argument("--bus", choices=["embedded", "kafka"], default="embedded")
    parser.add_argument("--rounds", type=int, help="of each part")
    arguments = parser.parse_args()
    size = scale.from_environment()
    try:
        keys = select_keys(arguments.only.split(",") if arguments.only else size.only, arguments.bus)
    except ValueError as error:
        parser.error(str(error))
    size = dataclasses.replace(size, only=keys)
    if arguments.rounds is not None and arguments.rounds < 1:
        parser.error(f"expected at least one round, found {arguments.rounds}")
    results = asyncio.run(measure(size, arguments.bus, arguments.rounds))
    print(json.dumps({name: round(value, 3) for name, value in results.items()}))
    return int(any(results.get(name) for name in FAULTS))


if __name__ == "__main__":
    sys.exit(main())
