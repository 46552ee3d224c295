"""`python -m bench.serverless`: each measurement as it comes; the last line is one JSON object.

The exit code is 1 if a release broke a guarantee.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import platform
import sys
from collections.abc import Awaitable, Callable

import structlog
from tests.support import brokers

from bench.broker import Broker, create_directory
from bench.runtime import scale
from bench.runtime.outcome import Outcome
from bench.runtime.scale import Scale
from bench.serverless import canaries, packages, releases, sleeping

ROUNDS = 7
PARTS: tuple[Callable[[Broker, Scale], Awaitable[Outcome]], ...] = (
    sleeping.measure,
    releases.measure,
    canaries.measure,
    packages.measure,
)
"""Each measures those of its results that the scale wants, and starts the broker if it needs it."""


async def measure(size: Scale) -> Outcome:
    """Returns every result that `size` asks for."""
    outcome = Outcome()
    with create_directory() as directory:
        broker = Broker(directory)
        try:
            for measure_part in PARTS:
                outcome.merge(await measure_part(broker, size))
        finally:
            brokers.destroy(directory)
    return outcome


def main() -> int:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    size = scale.from_environment(rounds=ROUNDS)
    outcome = asyncio.run(measure(size))
    outcome.details |= {"python": platform.python_version(), "rounds": size.rounds, "share": size.share}
    outcome.details["cores"] = os.cpu_count()
    print(json.dumps(outcome.report()))
    return int(any(outcome.values.get(name) for name in (*releases.VIOLATIONS, *canaries.VIOLATIONS)))


if __name__ == "__main__":
    sys.exit(main())
