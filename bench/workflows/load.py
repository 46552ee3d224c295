"""The load that the client of every side makes, and its CPU time. Needs only the standard library."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import statistics
import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import NamedTuple

STEPS = 10
"""Steps of a run. Each adds 1 to the result of the one before."""
CONCURRENCY = 200

Execute = Callable[[int], Awaitable[int]]
"""Starts the run with this number, which is also its argument, and returns its result."""


class Job(NamedTuple):
    """What a client does."""

    address: str
    warm_up_runs: int
    runs: int
    single_runs: int
    """Runs that have the system to themselves."""
    pids: list[int]
    """The other processes of the side. Their descendants count too."""

    @classmethod
    def parse(cls, text: str) -> Job:
        """Returns the job of a command line argument."""
        return cls(*json.loads(text))


def list_descendants(pid: int) -> list[int]:
    """Returns the process `pid`, its children, their children, and so on."""
    children = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            children += [int(child) for child in path.read_text().split()]
    return [pid, *(descendant for child in children for descendant in list_descendants(child))]


def read_cpu_s(pid: int) -> float:
    """Returns the CPU time of a process and its descendants, including those that have ended (proc(5))."""
    ticks = 0
    for descendant in list_descendants(pid):
        with contextlib.suppress(OSError):
            fields = Path(f"/proc/{descendant}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


async def execute_all(execute: Execute, numbers: Iterable[int], concurrency: int) -> list[float]:
    """Returns the seconds that each run took. Raises ValueError if a result is wrong."""
    remaining = iter(numbers)
    durations_s = []

    async def work() -> None:
        for number in remaining:
            started_s = time.perf_counter()
            result = await execute(number)
            durations_s.append(time.perf_counter() - started_s)
            if result != number + STEPS:
                raise ValueError(f"run {number}: expected the result {number + STEPS}, found {result!r}")

    await asyncio.gather(*(work() for _ in range(concurrency)))
    return durations_s


async def measure(job: Job, execute: Execute) -> None:
    """Prints the costs of a step as one JSON object. `cpu_ms` has the client first, then each of `job.pids`."""
    pids = [os.getpid(), *job.pids]
    end = job.warm_up_runs + job.runs
    await execute_all(execute, range(job.warm_up_runs), CONCURRENCY)
    before_s = [read_cpu_s(pid) for pid in pids]
    started_s = time.perf_counter()
    await execute_all(execute, range(job.warm_up_runs, end), CONCURRENCY)
    elapsed_s = time.perf_counter() - started_s
    used_s = [read_cpu_s(pid) - earlier_s for pid, earlier_s in zip(pids, before_s, strict=True)]
    durations_s = await execute_all(execute, range(end, end + job.single_runs), 1)
    steps = job.runs * STEPS
    report = {
        "cpu_ms": [1000 * seconds / steps for seconds in used_s],
        "per_s": steps / elapsed_s,
        "latency_ms": 1000 * statistics.median(durations_s) / STEPS,
    }
    print(json.dumps(report), flush=True)
