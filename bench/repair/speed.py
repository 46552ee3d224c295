"""Compares the CPU time of a preview and `--apply` with that of the worker, which has handled the events as a backlog.

Each time is that of a whole process, without the broker.
"""

from __future__ import annotations

import resource
from pathlib import Path
from typing import NamedTuple

from bench.repair import large_table
from sixfold.bus.base import Bus

ACCOUNTS = 10_000
FUNCTIONS = ("total", "announce")


class Report(NamedTuple):
    replay_cpu_vs_worker: float
    worker_cpu_s: float
    preview_cpu_s: float
    apply_cpu_s: float
    peak_mb: int
    wrong_rows: int


async def measure(bus: Bus, directory: Path, events: int) -> dict[str, Report]:
    """Returns a report for each function. The bug of `total` reaches all rows."""
    systems = {name: large_table.System(bus, directory, name) for name in FUNCTIONS}
    large_table.write_seed(directory / "seed.jsonl", ACCOUNTS)
    for name, system in systems.items():
        await system.call("topics", "apply")
        await system.call("tables", "import", name, directory / "seed.jsonl")
        await system.call("tables", "export", name, directory / f"{name}.jsonl")
    for start in range(0, events, ACCOUNTS):
        await systems["total"].publish(range(min(ACCOUNTS, events - start)))

    reports = {}
    for name, system in systems.items():
        started_s = _read_children_cpu_s()
        with system.run(has_bug=True):
            await system.wait_for_commits()
        worker_s = _read_children_cpu_s() - started_s
        command = ("tables", "repair", name, directory / f"{name}.jsonl", "--allow-side-effects")
        with system.run():
            preview = await system.call(*command)
            apply = await system.call(*command, "--apply")
        await system.call("tables", "export", name, directory / f"{name}.after.jsonl")
        reports[name] = Report(
            replay_cpu_vs_worker=round((preview.cpu_s + apply.cpu_s) / worker_s, 2),
            worker_cpu_s=round(worker_s, 1),
            preview_cpu_s=round(preview.cpu_s, 1),
            apply_cpu_s=round(apply.cpu_s, 1),
            peak_mb=max(preview.peak_mb, apply.peak_mb),
            wrong_rows=large_table.count_wrong_rows(
                directory / f"{name}.after.jsonl", ACCOUNTS, systems["total"].totals
            ),
        )
    return reports


def _read_children_cpu_s() -> float:
    """Only children count that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
