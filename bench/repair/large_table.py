"""Repairs a few rows of a large table with the commands of a user, while the function gets events."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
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
_MEASURE = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(usage.ru_maxrss, usage.ru_utime + usage.ru_stime)
"""
"""A child inherits the peak memory of its parent, so a small process starts the command."""


class Usage(NamedTuple):
    peak_mb: int
    cpu_s: float


class Report(NamedTuple):
    pause_s: float
    """The longest time from an event to its commit, during the repair and after it."""
    peak_mb: int
    """The resident memory of the command."""
    repair_s: float
    wrong_rows: int


class System:
    def __init__(self, bus: Bus, directory: Path, name: str = "total") -> None:
        """`name` is a function of `app.py`."""
        self.totals: collections.Counter[str] = collections.Counter()
        self._bus = bus
        self._name = name
        self._faulty_path = directory / "faulty_app.py"
        self._faulty_path.write_text(Path(app.__file__).read_text().replace("STEP = 1", "STEP = 2"))
        self._command = [
            sys.executable,
            "-m",
            "sixfold",
            f"--bus={bus.url}",
            f"--data-dir={directory}",
        ]

    async def call(self, *arguments: str | Path) -> Usage:
        """Runs a command."""
        command = [sys.executable, "-c", _MEASURE, *self._command, f"--app={app.__file__}", *map(str, arguments)]
        peak_kib, cpu_s = (await asyncio.to_thread(subprocess.check_output, command)).split()
        return Usage(int(peak_kib) * 1024 // 10**6, float(cpu_s))

    @contextlib.contextmanager
    def run(self, *, has_bug: bool = False) -> Iterator[None]:
        path = self._faulty_path if has_bug else app.__file__
        with subprocess.Popen([*self._command, f"--app={path}", "run", self._name], stdout=sys.stderr) as worker:
            try:
                yield
            finally:
                worker.terminate()

    async def wait_for_commits(self) -> None:
        async def has_caught_up() -> bool:
            return not any((await self._bus.lag(self._name, app.total.topics)).values())

        await eventually(has_caught_up, "the payments are committed", TIMEOUT_S, every_s=0.1)

    async def pay(self, numbers: Iterable[int]) -> float:
        """Returns the time until the payments are committed."""
        started_s = time.monotonic()
        await self.publish(numbers)
        await self.wait_for_commits()
        return time.monotonic() - started_s

    async def publish(self, numbers: Iterable[int]) -> None:
        accounts = [f"account-{number}" for number in numbers]
        self.totals.update(accounts)
        await Publisher(self._bus, source="/bench", clock=CLOCK).publish(*(app.Paid(account=name) for name in accounts))


def write_seed(path: Path, rows: int) -> None:
    with path.open("w") as file:
        file.writelines(f'{{"table": "totals", "key": "account-{number}", "value": 100}}\n' for number in range(rows))


def count_wrong_rows(path: Path, rows: int, totals: collections.Counter[str]) -> int:
    with path.open() as file:
        lines = (line for line in map(json.loads, file) if "table" in line)
        results = collections.Counter(line["value"] == 100 + totals[line["key"]] for line in lines)
    return max(results[False], rows - results[True])


async def measure(bus: Bus, directory: Path, rows: int, damaged_rows: int) -> Report:
    system = System(bus, directory)
    write_seed(directory / "seed.jsonl", rows)
    await system.call("topics", "apply")
    await system.call("tables", "import", "total", directory / "seed.jsonl")
    await system.call("tables", "export", "total", directory / "before.jsonl")
    with system.run(has_bug=True):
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
    wrong_rows = count_wrong_rows(directory / "after.jsonl", rows, system.totals)
    return Report(round(max(waits_s), 1), (await repair).peak_mb, round(repair_s, 1), wrong_rows)
