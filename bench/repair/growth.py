"""Counts the mistakes of `sixfold grow` in the generated histories of `tests/models/grow.py`."""

from __future__ import annotations

import asyncio
import collections
import sys
import traceback
from typing import NamedTuple

from tests.models import runner
from tests.models.grow import Growth, Mistakes

from sixfold.testing import simulation

KAFKA_CONCURRENCY = 3
"""A history has about 100 partitions, and each crash of a worker opens their transactions again."""


class Report(NamedTuple):
    histories: int
    grown: int
    """The histories that ended without a refusal or another error. The mistakes count only these."""
    wrong_rows: int
    wrong_windows: int
    """Results that are missing, wrong or repeated."""
    wrong_timers: int
    worker_crashes: int
    kills: int
    """Of the command."""
    kills_by_step: dict[str, int]


def measure(url: str, seeds: range) -> Report:
    """Runs a history for each seed, and describes those that fail on stderr. The embedded log runs on virtual time."""
    growths: list[Growth] = []
    if url.startswith("kafka:"):
        outcomes = asyncio.run(_run_concurrently(url, seeds, growths))
    else:
        outcomes = [simulation.run(_run(runner.EMBEDDED, seed, growths), seed=seed) for seed in seeds]
    finished = [mistakes for mistakes in outcomes if mistakes is not None]
    kills = sum((growth.kills for growth in growths), collections.Counter[str]())
    return Report(
        histories=len(seeds),
        grown=len(finished),
        wrong_rows=sum(len(mistakes.wrong_rows) for mistakes in finished),
        wrong_windows=sum(len(mistakes.wrong_windows) for mistakes in finished),
        wrong_timers=sum(len(mistakes.wrong_timers) for mistakes in finished),
        worker_crashes=sum(growth.crashes for growth in growths),
        kills=kills.total(),
        kills_by_step=dict(sorted(kills.items())),
    )


async def _run_concurrently(url: str, seeds: range, growths: list[Growth]) -> list[Mistakes | None]:
    semaphore = asyncio.Semaphore(KAFKA_CONCURRENCY)

    async def run(seed: int) -> Mistakes | None:
        async with semaphore:
            return await _run(url, seed, growths)

    return await asyncio.gather(*map(run, seeds))


async def _run(url: str, seed: int, growths: list[Growth]) -> Mistakes | None:
    growth = Growth(seed, url)
    growths.append(growth)
    try:
        mistakes = await growth.run()
    except Exception:
        print(f"seed {seed}: {traceback.format_exc()}", file=sys.stderr)
        return None
    if any(mistakes):
        print(f"seed {seed}: {mistakes}", file=sys.stderr)
    return mistakes
