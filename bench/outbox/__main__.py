"""`python -m bench.outbox [--only=PART,…]`: each measurement as it comes; the last line is one JSON object.

The exit code is 1 if a guarantee is broken, or if a run has stopped before its last fault.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import platform
import sys
from collections.abc import Collection

from tests.support.buses import BusLocation

from bench.broker import create_directory
from bench.mysql.databases import start_bus
from bench.outbox import burst, checker, crashes, databases, speed
from bench.runtime import rounds, scale
from bench.runtime.outcome import Outcome
from bench.workflows.sides import PINNED

ROUNDS = 3
TRANSFERS = 5_000
CRASH_PARTS = tuple(f"{server}-{bus}" for server in databases.SERVERS for bus in ("embedded", "kafka"))
PARTS = (*CRASH_PARTS, "burst", "speed")


def check_crashes(parts: Collection[str], size: scale.Scale) -> Outcome:
    """Adds up the violations of all `parts`. Each has a new server and a new bus."""
    outcome = Outcome()
    reports = []
    for part in parts:
        print(part, flush=True)
        kind, bus = part.split("-")
        with create_directory() as directory, databases.SERVERS[kind](directory) as server, start_bus(bus) as (url, _):
            place = BusLocation(url, directory / "bank")
            report = asyncio.run(crashes.measure(server, place, size.records(TRANSFERS, 10)))
        print(f"  {report.transfers} transfers in {report.duration_s} s: {report.violations}", flush=True)
        outcome.details[part] = report._asdict()
        reports.append(report)

    counts = {name: [report.violations[name] for report in reports] for name in checker.VIOLATIONS}
    counts["faults_missed"] = [len(crashes.FAULTS) - len(report.faults) for report in reports]
    for name, values in counts.items():
        outcome.add(name, rounds.Figure(sum(values), min(values), max(values)))
    return outcome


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
