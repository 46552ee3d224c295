"""`python -m bench.git`: each result beside its bar; the last line is one JSON object. The exit code is 1 if a promise
broke."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable

from bench.deploy.system import running
from bench.git import crashes, delivery, gitea, ratios, refs, sides
from bench.runtime import scale
from bench.volume.bars import Bar, print_beside_bars

BARS = {
    "push_vs_gitea": Bar("<=", 0.15),
    "push_with_helper_vs_gitea": Bar("<=", 0.15),
    "clone_vs_gitea": Bar("<=", 1.0),
    "merge_vs_gitea": Bar("<=", 0.15),
    "build_start_vs_gitea": Bar("<=", 0.03),
    "builds_30_vs_gitea": Bar("<=", 0.1),
    "end_to_end_per_min": Bar(">=", 95),
    "push_to_first_command_p99_ms": Bar("<=", 200),
    "ref_cpu_10x_vs_1x": Bar("<=", 1.5),
    **dict.fromkeys(crashes.FAULTS, Bar("<=", 0)),
}
JOBS = 8
"""Builds at a time for Gitea's runner, as many as ours. Its default is one."""


async def main() -> int:
    """Measures and prints. Returns the exit code."""
    size = scale.from_environment()
    report = dict[str, float]()
    signals = sides.Signals()

    def scaled(default: int) -> int:
        return size.records(default, multiple=1)

    def add_results(results: dict[str, float]) -> None:
        report.update(results)
        print_beside_bars(results, BARS)

    comparisons: dict[str, tuple[Callable[[sides.Side], ratios.Turns], int]] = {
        "push": (ratios.push, 3 * size.rounds),
        "push_with_helper": (lambda side: ratios.push(side, helper=True), 3 * size.rounds),
        "merge": (ratios.merge, size.rounds),
        "clone": (lambda side: ratios.clone(side, scaled(5000)), size.rounds),
        "build_start": (lambda side: ratios.build_start(side, signals), size.rounds),
        "builds_30": (lambda side: ratios.many_builds(side, scaled(10)), max(1, size.rounds // 2)),
    }
    if selected := [name for name in comparisons if size.wants(f"{name}_vs_gitea")]:
        jobs = JOBS if any(name.startswith("build") for name in selected) else 0
        async with (
            running() as system,
            sides.ours(system) as own,
            gitea.running(system.data_dir / "gitea", jobs=jobs) as peer,
            signals.listening(),
        ):
            for name in selected:
                add_results(await ratios.compare(name, (own, peer), *comparisons[name]))
    if size.wants("end_to_end_per_min", "push_to_first_command_p99_ms"):
        async with running() as system, sides.ours(system) as own:
            add_results(await delivery.measure(own, scaled(30), scaled(100)))
    if size.wants("new_refs_cpu_s", "moved_refs_cpu_s", "ref_cpu_10x_vs_1x"):
        async with running() as system, sides.ours(system) as own:
            add_results(await refs.measure(own, scaled(1000), is_tenfold=size.wants("ref_cpu_10x_vs_1x")))
    if size.wants("kills", *crashes.FAULTS):
        async with running() as system, sides.ours(system) as own:
            add_results(await crashes.measure(own, scaled(50), seed=1))
    print(json.dumps({name: round(value, 3) for name, value in report.items()}))
    return int(any(report.get(name) for name in crashes.FAULTS))


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))  # uvloop takes longer to start git, which would count for both sides
