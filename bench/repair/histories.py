"""Counts the mistakes of `tables repair` in the generated histories of `tests/models/repair.py`."""

from __future__ import annotations

import asyncio
import collections
import sys
import traceback
from typing import NamedTuple

from tests.models import runner
from tests.models.repair import Incident, Mistakes
from tests.models.repair_kills import Phase

from sixfold.testing import simulation


class Report(NamedTuple):
    histories: int
    repaired: int
    """The histories that ended without a refusal or another error. The other figures count only these."""
    wrong_rows: int
    sent_again: int
    inexact_lists: int
    kills: int
    """Of commands, in all histories. Cancellations and crashes of workers do not count."""
    kills_by_phase: dict[str, int]


def measure(url: str, seeds: range) -> Report:
    """Runs a history for each seed, and describes those that fail on stderr. The embedded log runs on virtual time."""
    kills: collections.Counter[Phase] = collections.Counter()
    if url.startswith("kafka:"):
        outcomes = asyncio.run(_run_concurrently(url, seeds, kills))
    else:
        outcomes = [simulation.run(_run(runner.EMBEDDED, seed, kills), seed=seed) for seed in seeds]
    finished = [mistakes for mistakes in outcomes if mistakes is not None]
    return Report(
        histories=len(seeds),
        repaired=len(finished),
        wrong_rows=sum(len(mistakes.wrong_rows) for mistakes in finished),
        sent_again=sum(mistakes.sent_again for mistakes in finished),
        inexact_lists=sum(bool(mistakes.wrongly_listed) for mistakes in finished),
        kills=kills.total(),
        kills_by_phase={phase.value: kills[phase] for phase in Phase},
    )


async def _run_concurrently(url: str, seeds: range, kills: collections.Counter[Phase]) -> list[Mistakes | None]:
    semaphore = asyncio.Semaphore(runner.CONCURRENCY)

    async def run(seed: int) -> Mistakes | None:
        async with semaphore:
            return await _run(url, seed, kills)

    return await asyncio.gather(*map(run, seeds))


async def _run(url: str, seed: int, kills: collections.Counter[Phase]) -> Mistakes | None:
    incident = Incident(seed, url)
    try:
        mistakes = await incident.run()
    except Exception:
        print(f"seed {seed}: {traceback.format_exc()}", file=sys.stderr)
        return None
    finally:
        kills.update(incident.kills)
    if any(mistakes):
        print(f"seed {seed}: {mistakes}", file=sys.stderr)
    return mistakes
