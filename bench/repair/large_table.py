"""Repairs a few rows of a large table with the commands of a user, while the function gets events."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support.waiting import CLOCK, eventually

from bench.repair import app
from sixfold.bus.base import Bus
from sixfold.publisher import Publisher

TIMEOUT_S = 300.0
_MEASURE_MEMORY = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""
"""A child inherits the peak of its parent, so a small process starts the command."""


class Report(NamedTuple):
    pause_s: float
    """The longest time from an event to its commit, during the repair and after it."""
    peak_mb: int
    """The resident memory of the command."""
    repair_s: float
    wrong_rows: int


class _System:
    def __init__(self, bus: Bus, directory: Path) -> None:
        self.totals: collections.Counter[str] = collections.Counter()
        self._bus = bus
        self._command = [
            sys.executable,
            "-m",
            "sixfold",
            f"--bus={bus.url}",
            f"--data-dir={directory}",
            f"--app={app.__file__}",
        ]

    async def call(self, *arguments: str | Path) -> int:
        """Runs a command, and returns its peak memory in MB."""
        command = [sys.executable, "-c", _MEASURE_MEMORY, *self._command, *map(str, arguments)]
        return int(await asyncio.to_thread(subprocess.check_output, command)) * 1024 // 10**6

    @contextlib.contextmanager
    def run(self, **variables: str) -> Iterator[None]:
        with subprocess.Popen([*self._command, "run"], env={**os.environ, **variables}, stdout=sys.stderr) as worker:
            try:
                yield
            finally:
                worker.terminate()

    async def pay(self, numbers: Iterable[int]) -> float:
        """Returns the time until the payments are committed."""

        async def has_caught_up() -> bool:
            return not any((await self._bus.lag(app.total.name, app.total.topics)).values())

        started_s = time.monotonic()
        accounts = [f"account-{number}" for number in numbers]
        self.totals.update(accounts)
        await Publisher(self._bus, source="/bench", clock=CLOCK).publish(*(app.Paid(account=name) for name in accounts))
        await eventually(has_caught_up, "the payments are committed", TIMEOUT_S, every_s=0.1)
        return time.monotonic() - started_s


def _write_seed(path: Path, rows: int) -> None:
    with path.open("w") as file:
        file.writelines(f'{{"table": "totals", "key": "account-{number}", "value": 100}}\n' for number in range(rows))


def _count_wrong_rows(path: Path, rows: int, totals: collections.Counter[str]) -> int:
    with path.open() as file:
        lines = (line for line in map(json.loads, file) if "table" in line)
        results = collections.Counter(line["value"] == 100 + totals[line["key"]] for line in lines)
    return max(results[False], rows - results[True])


async def measure(bus: Bus, directory: Path, rows: int, damaged_rows: int) -> Report:
    system = _System(bus, directory)
    _write_seed(directory / "seed.jsonl", rows)
    await system.call("topics", "apply")
    await system.call("tables", "import", "total", directory / "seed.jsonl")
    await system.call("tables", "export", "total", directory / "before.jsonl")
    with system.run(BUG="1"):
        await system.pay(range(0, rows, rows // damaged_rows))
    with system.run():
        await system.pay(range(20))
        started_s = time.monotonic()
        repair = asyncio.create_task(
            system.call("tables", "repair", "total", directory / "before.jsonl", "--allow-side-effects", "--apply")
        )
        waits_s = []
        while not repair.done():
            waits_s.append(await system.pay(range(20)))
        repair_s = time.monotonic() - started_s
        await system.pay(range(0, rows, rows // damaged_rows))
        await system.call("tables", "export", "total", directory / "after.jsonl")
    wrong_rows = _count_wrong_rows(directory / "after.jsonl", rows, system.totals)
    return Report(round(max(waits_s), 1), await repair, round(repair_s, 1), wrong_rows)
