"""`python -m bench.connect [--only=FORMAT,…] [--seed N]`: the last line is one JSON object.

The exit code is 1 after a wrong row, a dead letter, a stop without a cause, or a missing stop.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from pathlib import Path
from typing import Any

from tests.support.waiting import CLOCK

from bench.broker import create_directory
from bench.connect import checks
from bench.connect.pipeline import EXAMPLE, FORMATS, SOURCE_TOPICS, create, print_logs

STATEMENTS = 5_000
WORKERS = 2
TARGETS: tuple[checks.Target, ...] = ("workers", "connect", "both")


async def measure(directory: Path, record_format: str, seed: int) -> dict[str, Any]:
    started_s = CLOCK.monotonic()
    async with create(directory, record_format, WORKERS) as pipeline:
        await checks.start(pipeline)
        violations = await checks.check_crashes(pipeline, STATEMENTS, TARGETS, seed)
        report: dict[str, Any] = violations._asdict()
        report["rows"] = len(pipeline.read_rows("expected_totals"))
        report["source_records"] = await pipeline.count_records(*SOURCE_TOPICS)
        if any(violations):
            print_logs(directory)
        else:
            report["placeholder"] = await checks.check_placeholder(pipeline)
            report["truncate"] = await checks.check_truncate(pipeline)
    return report | {"duration_s": round(CLOCK.monotonic() - started_s)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help=f"some of {','.join(FORMATS)}")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    formats = arguments.only.split(",") if arguments.only else FORMATS
    if unknown := [name for name in formats if name not in FORMATS]:
        parser.error(f"expected some of {', '.join(FORMATS)}, found {', '.join(unknown)}")

    reports = {}
    for record_format in formats:
        print(record_format, flush=True)
        with create_directory() as directory:
            reports[record_format] = asyncio.run(measure(directory, record_format, arguments.seed))

    violations = {name: sum(report[name] for report in reports.values()) for name in checks.Violations._fields}
    code = (EXAMPLE / "totals.py").read_text()
    size = {"functions": code.count("@function("), "lines": code.count("\n"), "statements": STATEMENTS}
    print(json.dumps({**violations, **size, "details": reports}))
    return int(any(violations.values()))


if __name__ == "__main__":
    sys.exit(main())
