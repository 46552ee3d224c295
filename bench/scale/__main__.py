"""`python -m bench.scale`: each ratio beside its bar; the last line is one JSON object."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
from pathlib import Path

from bench import checkouts
from bench.deploy.system import running
from bench.git import sides
from bench.runtime import scale
from bench.scale import audit, deployments, executions, refs, roles
from bench.scale.timing import Subject, measure_cpu_ms
from bench.volume.bars import Bar, print_beside_bars

BAR = Bar("<=", 1.5)
SUBJECTS = {
    "executions": Subject(executions.prepare, 1000),
    "deployments": Subject(deployments.prepare, 1000),
    "refs": Subject(refs.prepare, 1000),
    "roles": Subject(roles.prepare, 100),
    "audit": Subject(audit.prepare, 100_000),
}


async def measure(name: str, count: int, environment: dict[str, str]) -> dict[str, float]:
    """Times the operations of a subject in a new system: with `count` items, and then with ten times as many."""
    results = {}
    async with (
        running(environment=environment) as system,
        sides.ours(system) as side,
        SUBJECTS[name].prepare(side) as fill,
    ):
        for label, size in (("1x", count), ("10x", 10 * count)):
            print(f"creating {size:,} {name}", flush=True)
            operations = await fill(size)
            for key, operation in operations.items():
                cpu_ms = results[f"{name}_{key}_cpu_ms_{label}"] = await measure_cpu_ms(system, operation)
                print(f"{key}: {cpu_ms:.3g} ms", flush=True)
    for key in operations:
        results[f"{name}_{key}_10x_vs_1x"] = results[f"{name}_{key}_cpu_ms_10x"] / results[f"{name}_{key}_cpu_ms_1x"]
    return results


def main() -> None:
    """Measures and prints."""
    parser = argparse.ArgumentParser(prog="python -m bench.scale", description=__doc__)
    parser.add_argument("--only", default="", help=f"some of {','.join(SUBJECTS)}")
    parser.add_argument("--checkout", type=Path, help="measure the Sixfold in this directory instead")
    arguments = parser.parse_args()
    names = arguments.only.split(",") if arguments.only else list(SUBJECTS)
    if unknown := set(names) - SUBJECTS.keys():
        parser.error(f"--only: expected some of {', '.join(SUBJECTS)}, found {min(unknown)!r}")
    environment = {}
    if arguments.checkout:
        environment["PYTHONPATH"] = os.pathsep.join(checkouts.list_import_paths(arguments.checkout.resolve()))

    report: dict[str, float] = {}
    for name in names:
        count = scale.from_environment().records(SUBJECTS[name].size, multiple=10)
        report |= asyncio.run(measure(name, count, environment))
    ratios = {key: value for key, value in report.items() if key.endswith("_10x_vs_1x")}
    print_beside_bars(ratios, dict.fromkeys(ratios, BAR))
    print(json.dumps({key: round(value, 3) for key, value in report.items()}))


if __name__ == "__main__":
    main()
