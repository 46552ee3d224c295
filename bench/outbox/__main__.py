"""`python -m bench.outbox [--only=PART,…]`: each measurement as it comes; the last line is one JSON object.

The exit code is 1 if a guarantee is broken, if an event has waited too long, or if a run has stopped before its last fault.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import platform
import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

from tests.support.buses import BusLocation

from bench.broker import create_directory
from bench.mysql.databases import start_bus
from bench.outbox import burst, checker, crashes, databases, failed_rows, speed
from bench.runtime import rounds, scale
from bench.runtime.outcome import Outcome
from bench.workflows.sides import PINNED

ROUNDS = 3
TRANSFERS = 5_000


class CrashPart(NamedTuple):
    """A run of `crashes.measure`."""

    run_server: Callable[[Path], AbstractContextManager[databases.Server]]
    bus: str = "embedded"
    targets: Sequence[str] = crashes.FAULTS
    transfers: int = TRANSFERS


CRASH_PARTS = {
    "postgresql-embedded": CrashPart(databases.run_postgresql),
    "postgresql-kafka": CrashPart(databases.run_postgresql, "kafka"),
    "mysql-embedded": CrashPart(databases.run_mysql),
    "mysql-kafka": CrashPart(databases.run_mysql, "kafka"),
    "pgbouncer": CrashPart(databases.run_pgbouncer),
    "upgrade": CrashPart(databases.run_postgresql, targets=crashes.UPGRADE, transfers=TRANSFERS // 2),
}
FAILED_ROWS = {"failed-20k": 20_000, "failed-200k": 200_000}
PARTS = (*CRASH_PARTS, *FAILED_ROWS, "burst", "speed")


def check_crashes(parts: Collection[str], size: scale.Scale) -> Outcome:
    """Adds up the violations of all `parts`. Each has a new server and a new bus."""
    outcome = Outcome()
    reports = []
    faults_missed = []
    for part in parts:
        print(part, flush=True)
        run_server, bus, targets, transfers = CRASH_PARTS[part]
        with create_directory() as directory, run_server(directory) as server, start_bus(bus) as (url, _):
            place = BusLocation(url, directory / "bank")
            report = asyncio.run(crashes.measure(server, place, size.records(transfers, 10), targets))
        print(f"  {report.transfers} transfers in {report.duration_s} s: {report.violations}", flush=True)
        outcome.details[part] = report._asdict()
        reports.append(report)
        faults_missed.append(len(targets) - len(report.faults))

    counts = {name: [report.violations[name] for report in reports] for name in checker.VIOLATIONS}
    counts["faults_missed"] = faults_missed
    for name, values in counts.items():
        outcome.add(name, rounds.Figure(sum(values), min(values), max(values)))
    return outcome


def check_failed_rows(part: str, size: scale.Scale, outcome: Outcome) -> bool:
    """Adds the results to `outcome`. Returns whether each wait during the retries was within its limit."""
    print(part, flush=True)
    rows = size.records(FAILED_ROWS[part], 10)
    with create_directory() as directory, databases.run_postgresql(directory) as server:
        place = BusLocation("embedded:", directory / "bank")
        report = asyncio.run(failed_rows.measure(server, place, rows, failed_rows.RETRIES_S * min(size.share, 1)))
    name = part.replace("-", "_")
    for prefix, phase in ((f"{name}_first", report.first_failures), (name, report.retries)):
        outcome.add(f"{prefix}_wait_s", rounds.figure([phase.wait_max_s]))
        outcome.add(f"{prefix}_log_lines", rounds.figure([phase.log_lines]))
        outcome.details[prefix] = phase._asdict()
    return report.retries.wait_max_s <= failed_rows.WAIT_S_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help=f"some of {','.join(PARTS)}")
    only = parser.parse_args().only
    size = scale.from_environment(rounds=ROUNDS)
    parts = only.split(",") if only else size.only or PARTS
    if unknown := [part for part in parts if part not in PARTS]:
        parser.error(f"expected some of {', '.join(PARTS)}, found {', '.join(unknown)}")

    crash_parts = [part for part in CRASH_PARTS if part in parts]
    outcome = check_crashes(crash_parts, size) if crash_parts else Outcome()
    has_failed = any(outcome.values.values())
    if "burst" in parts:
        has_failed |= not burst.check(outcome, size)
    for part in parts:
        if part in FAILED_ROWS:
            has_failed |= not check_failed_rows(part, size, outcome)
    if "speed" in parts:
        print("speed", flush=True)
        with create_directory() as directory, databases.run_postgresql(directory) as server:
            outcome.merge(asyncio.run(speed.measure(server, size)))
    outcome.details["versions"] = {"python": platform.python_version(), "dbos": PINNED["dbos"]}
    outcome.details |= {"rounds": size.rounds, "share": size.share, "cores": os.cpu_count()}
    print(json.dumps(outcome.report()))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
