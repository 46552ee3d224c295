"""`python -m bench.zones`: each step as it comes; the last line is one JSON object.

The exit code is 1 if a result exceeds its limit. The logs of the zones are then kept.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

import msgspec
from tests.models.faults import cell
from tests.support import seaweedfs
from tests.support.zones import Zones, run_zones

from bench.zones import clients
from bench.zones.cloud import Cloud, Developer
from bench.zones.faults import Trial, log
from bench.zones.installation import Installation
from sixfold_functions.mysql.engine import engine

LIMITS = {
    "lost": 0,
    "servers_differ": 0,
    "pushes_lost": 0,
    "push_delay_max_s": 2,
    "data_key_pause_s": 25,
    "takeover_s": 90,
    "takeover_pause_s": 5,
    "zone_pause_s": 25,
    "failovers_without_fault": 0,
    "stale_primary_s": 35,
    "zone_return_s": 60,
    "commands": 12,
}
TIMED_PUSHES = 20
CUT_ORDER = ("a", "c", "b")
"""Server b usually follows server a, so two of these zones have the primary, and one does not."""


def measure(zones: Zones, days: float) -> dict[str, Any]:
    log("setting up the zones and the clients")
    installation = Installation(zones)
    installation.start_zones()
    with contextlib.ExitStack() as stack:
        cloud = Cloud(zones, stack)
        cloud.deploy()
        developer = Developer(cloud)
        unprotected_s = time_pushes(developer)
        installation.start_backup()
        log(f"storing the restore points of {days:g} days")
        installation.add_history(days)
        protected_s = time_pushes(developer)

        log("creating the database")
        login = installation.create_database()
        login.query(zones.outside, login.hosts[0], clients.CREATE_TABLE)
        command_count = installation.command_count + 1  # with the client
        trial = Trial(zones, login, cloud, developer)
        with contextlib.ExitStack() as load:
            load.enter_context(developer.keep_working())
            for writer in trial.writers.values():
                writer.start()
                load.callback(writer.stop)
            outages = [trial.cut_off(name) for name in CUT_ORDER]
            outages.append(trial.replace_home(installation))
            outages.append(trial.cut_off("b", successor="c"))
            trial.run_without_fault()
        pushes_lost = developer.count_lost()
    return {
        **trial.compare_rows(),
        "pushes": len(developer.acknowledged),
        "pushes_lost": pushes_lost,
        "push_s": statistics.median(unprotected_s),
        "push_delay_s": statistics.median(protected_s) - statistics.median(unprotected_s),
        "push_delay_max_s": max(protected_s) - statistics.median(unprotected_s),
        "data_key_pause_s": max(max(outage.data_key_pause_s, outage.first_data_key_s) for outage in outages),
        "takeover_s": max(outage.takeover_s for outage in outages),
        "takeover_pause_s": max(outage.takeover_pause_s for outage in outages),
        "zone_pause_s": max(outage.pause_s for outage in outages),
        "failovers_without_fault": trial.failovers_without_fault,
        "stale_primary_s": max(outage.stale_primary_s for outage in outages),
        "zone_return_s": max(outage.return_s for outage in outages),
        "commands": command_count,
        "history_days": days,
        "outages": [round_values(msgspec.structs.asdict(outage)) for outage in outages],
        "cores": os.cpu_count(),
        "load": os.getloadavg()[1],
    }


def time_pushes(developer: Developer) -> list[float]:
    for _ in range(TIMED_PUSHES):
        developer.push()
    return developer.push_durations_s[-TIMED_PUSHES:]


def round_values(values: dict[str, Any]) -> dict[str, Any]:
    return {name: round(value, 1) if isinstance(value, float) else value for name, value in values.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--days", type=float, default=7, help="days of restore points that the store already has")
    days = parser.parse_args().days
    if reason := seaweedfs.provide():
        sys.exit(reason)
    if reason := cell.unavailable_reason():
        sys.exit(f"this benchmark needs root and network namespaces: {reason}")
    engine.find_programs()
    directory = Path(tempfile.mkdtemp(prefix="sixfold-zones-"))
    log(f"starting three brokers in {directory}")
    with run_zones(directory) as zones, zones.run_s3():
        results = measure(zones, days)
    missed = [name for name, limit in LIMITS.items() if results[name] > limit]
    if not missed:
        shutil.rmtree(directory)
    print(json.dumps({**round_values(results), "missed": missed}))
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
