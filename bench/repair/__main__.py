"""`python -m bench.repair`: the last line is one JSON object. The exit code is 1 if a result is outside its limit."""

from __future__ import annotations

import argparse
import asyncio
import functools
import json
import os
import subprocess
import sys
from typing import Any, NamedTuple

from tests.support import brokers, programs

from bench.broker import create_directory
from bench.repair import application, exports, growth, histories, large_table, speed
from sixfold.bus import open_bus

EXPORTS = 20
PAUSE_S_MAX = 15
PEAK_MB_MAX = 300
REPLAY_CPU_VS_WORKER_MAX = 2.5
MOVE_TEST = "tests/system/test_order_service.py::test_move_to_kafka_loses_nothing_and_repeats_no_step"


class Result(NamedTuple):
    values: dict[str, Any]
    has_passed: bool


async def _measure_application(url: str) -> Result:
    if problem := programs.provide("jq"):
        sys.exit(problem)
    with create_directory() as directory:
        async with open_bus(url, data_dir=directory) as bus:
            report = await application.measure(bus, directory, customers=40, bug_days=10)
    return Result(report._asdict(), report.has_passed)


async def _measure_exports(url: str) -> Result:
    with create_directory() as directory:
        async with open_bus(url, data_dir=directory) as bus:
            report = await exports.measure(bus, "exports", directory, rows=300_000, exports=EXPORTS)
    return Result(report._asdict(), report.exact == EXPORTS)


async def _measure_large_table(url: str) -> Result:
    with create_directory() as directory:
        async with open_bus(url, data_dir=directory) as bus:
            report = await large_table.measure(bus, directory, rows=1_000_000, damaged_rows=1_000)
    return Result(
        report._asdict(), report.pause_s <= PAUSE_S_MAX and report.peak_mb <= PEAK_MB_MAX and not report.wrong_rows
    )


async def _measure_histories(url: str) -> Result:
    report = await asyncio.to_thread(histories.measure, url, range(20 if url.startswith("kafka:") else 500))
    has_mistakes = report.wrong_rows or report.sent_again or report.inexact_lists
    return Result(report._asdict(), report.repaired == report.histories and not has_mistakes)


async def _measure_growth(url: str) -> Result:
    report = await asyncio.to_thread(growth.measure, url, range(10 if url.startswith("kafka:") else 200))
    has_mistakes = report.wrong_rows or report.wrong_windows or report.wrong_timers
    return Result(report._asdict(), report.grown == report.histories and not has_mistakes)


async def _measure_speed(url: str, events: int) -> Result:
    with create_directory() as directory:
        async with open_bus(url, data_dir=directory) as bus:
            reports = await speed.measure(bus, directory, events)
    ratio = max(report.replay_cpu_vs_worker for report in reports.values())
    values = {"events": events, "replay_cpu_vs_worker": ratio} | {
        name: item._asdict() for name, item in reports.items()
    }
    return Result(values, ratio <= REPLAY_CPU_VS_WORKER_MAX and not any(item.wrong_rows for item in reports.values()))


def _check_move() -> Result:
    """Runs the test that moves example 11. With CI=true, a skip is a failure."""
    command = [sys.executable, "-m", "pytest", "--quiet", MOVE_TEST]
    has_passed = subprocess.run(command, env=os.environ | {"CI": "true"}, check=False).returncode == 0
    return Result({"nothing_lost_or_repeated": has_passed}, has_passed)


PARTS = {
    "application": _measure_application,
    "histories": _measure_histories,
    "exports": _measure_exports,
    "large-table": _measure_large_table,
    "growth": _measure_growth,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", choices=["", *PARTS, "speed", "move"])
    parser.add_argument("--events", type=int, default=1_000_000, help="for the part speed")
    arguments = parser.parse_args()
    only = arguments.only
    parts: dict[str, Any] = {**PARTS, "speed": functools.partial(_measure_speed, events=arguments.events)}
    results: dict[str, Result] = {}
    with create_directory() as directory:
        try:
            bootstrap = brokers.start_local(directory / "kafka", settings="log.cleaner.backoff.ms=100")
            for name in (name for name in parts if only in ("", name)):
                for bus, url in {"kafka": f"kafka://{bootstrap}", "embedded": "embedded:"}.items():
                    result = results[f"{name}.{bus}"] = asyncio.run(parts[name](url))
                    print(name, bus, result.values, flush=True)
        finally:
            brokers.destroy(directory / "kafka")
    if only in ("", "move"):
        results["move"] = _check_move()
    missed = [name for name, result in results.items() if not result.has_passed]
    print(json.dumps({**{name: result.values for name, result in results.items()}, "missed": missed}))
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
