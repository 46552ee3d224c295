"""`make bench NAME=day MINUTES=60`: example 11 with all services on three brokers, through releases, repairs and kills.

Prints what grew, and then all figures as JSON. Exits with 1 if a check fails. The data and the logs stay in build/.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from pathlib import Path

import httpx
import msgspec

from bench.day import journal, monitor, report
from bench.day.operations import Operator
from bench.day.orders import Customers
from bench.day.system import report_progress, run_system
from bench.runtime.sides import ROOT

MINUTES_MIN = 4
DIFFERENCES = ("lost", "twice", "wrong_at_carrier", "wrong_revenues", "wrong_invoices")


async def run_day(directory: Path, duration_s: float, seed: int) -> dict[str, int]:
    """Returns the counts of the orders. All else is in the journal."""
    async with (
        run_system(directory) as system,
        httpx.AsyncClient(timeout=30, trust_env=False) as http,
        asyncio.TaskGroup() as group,
    ):
        following = group.create_task(monitor.follow_logs(directory))
        customers = Customers(system, http, random.Random(seed))
        await customers.register()

        report_progress(f"placing orders for {duration_s / 60:g} minutes")
        sampling = group.create_task(monitor.sample_resources(system))
        counting = group.create_task(customers.sample_backlog())
        operating = group.create_task(Operator(system, random.Random(seed)).run(duration_s))
        await customers.place_orders(duration_s, operating)
        sampling.cancel()
        counting.cancel()

        report_progress("checking the orders")
        counts = await customers.check()
        following.cancel()
        return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    if arguments.minutes < MINUTES_MIN:
        parser.error(f"expected at least {MINUTES_MIN} minutes, found {arguments.minutes:g}")

    (ROOT / "build").mkdir(exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="day-", dir=ROOT / "build"))
    report_progress(f"the data and the logs are in {directory}")
    counts = asyncio.run(run_day(directory, arguments.minutes * 60, arguments.seed))
    result = report.build(journal.read(directory))

    print(f"{'what grew':60}{'median in each quarter':>40}")
    for name, medians in result.growth.items():
        print(f"{name:60}" + "".join(f"{median:10.1f}" for median in medians))
    print(msgspec.json.encode(counts | msgspec.structs.asdict(result)).decode())
    return int(not result.has_passed or any(counts[name] for name in DIFFERENCES))


if __name__ == "__main__":
    sys.exit(main())
