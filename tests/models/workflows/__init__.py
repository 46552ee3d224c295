"""Workflows against plain asyncio. A seed draws programs, their signals, second starts and cancellations, and faults.

Each run is compared with one uninterrupted run of its program on asyncio's own loop, with the same order of arrivals.
Even seeds have no races and only brief faults. There, the oracle also predicts the order and the times by itself.
The first program is also cancelled at each of its waits (`sweep.py`).
"""

from __future__ import annotations

import dataclasses
import uuid

from tests.models.runner import EMBEDDED
from tests.models.workflows import checks, plain, sweep
from tests.models.workflows.mutations import MUTATIONS as MUTATIONS
from tests.models.workflows.scenario import Scenario, draw_scenario
from tests.models.workflows.system import System, allow_threads

from sixfold.testing.faults import KINDS
from sixfold.worker.control.settings import WorkerSettings

TICK_S = 3.0
"""The unit of all durations in programs."""
KAFKA_TICK_S = 0.2


def fit_to_kafka(scenario: Scenario) -> Scenario:
    """Allows for real time: a crash, a rebalance or the commit of a stop can take seconds."""
    settings = dataclasses.replace(scenario.settings, revoke_s=WorkerSettings.revoke_s, drain_s=WorkerSettings.drain_s)
    faults = dataclasses.replace(scenario.faults, **{kind: getattr(scenario.faults, kind) / 3 for kind in KINDS})
    return dataclasses.replace(scenario, settings=settings, faults=faults)


async def check(seed: int, bus: str) -> object:
    if bus == EMBEDDED:
        scenario = plain.call_in_thread(draw_scenario, seed, TICK_S, seed % 2 == 0)
    else:
        scenario = fit_to_kafka(draw_scenario(seed, KAFKA_TICK_S, is_punctual=False))
    try:
        with allow_threads(bus):
            system = System(scenario, bus, "model" if bus == EMBEDDED else f"model-{uuid.uuid4().hex[:12]}")
            await system.execute()
        checks.check_identifiers(system)
        checks.check_compensations({report.path for report in system.reports})
        checks.check_arguments(system.application.attempts)
        for script in scenario.scripts:
            checks.check_run(scenario, system, script)
        for paths in sweep.list_emitted_paths(system.application, scenario.scripts[0].start, seed):
            checks.check_compensations(paths)
    except Exception as error:
        error.add_note(repr(scenario))
        raise
    return system.application.attempts, system.reports
