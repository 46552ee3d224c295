"""`python -m bench.repair`: the last line is one JSON object. The exit code is 1 if an export is not exact."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

from tests.support import brokers

from bench.broker import create_directory
from bench.repair import exports
from sixfold.bus import open_bus

ROWS = 300_000
EXPORTS = 20


async def _measure(url: str, directory: Path) -> exports.Report:
    async with open_bus(url, data_dir=directory) as bus:
        return await exports.measure(bus, "exports", directory, ROWS, EXPORTS)


def main() -> int:
    with create_directory() as directory:
        try:
            bootstrap = brokers.start_local(directory / "kafka", settings="log.cleaner.backoff.ms=100")
            urls = {"kafka": f"kafka://{bootstrap}", "embedded": "embedded:"}
            reports = {name: asyncio.run(_measure(url, directory)) for name, url in urls.items()}
        finally:
            brokers.destroy(directory / "kafka")
    print(json.dumps({"exports": {name: report._asdict() for name, report in reports.items()}}))
    return int(any(report.exact < EXPORTS for report in reports.values()))


if __name__ == "__main__":
    sys.exit(main())
