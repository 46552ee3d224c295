"""Starts runs of `app.fulfil` in batches, and sends `kill -9` while each batch is in flight."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tests.support.buses import BusLocation
from tests.support.waiting import eventually

from bench.broker import Broker
from bench.workflows import app, checker, load, ours

WORKERS = 2
KILLS = ("step", "any", "step", "any", "all") * 3
"""What is killed: the worker that has started the latest step, a random worker or router, or every process."""
CLUSTER_KILLS = ("broker", "step", "any") * 5
"""The workers outlive the kill of a broker. It stays down until after the next kill, so other brokers must take over."""
PROGRESS_S = 120.0
NO_CACHE = {"SIXFOLD_CACHED_RUNS": "0"}


class Report(NamedTuple):
    """What happened to the runs."""

    violations: dict[str, list[str]]
    """The runs that have each of `checker.VIOLATIONS`."""
    in_flight: list[int]
    """For each kill, the runs that had called their first step and not their last."""
    repeated_calls: int
    """Calls of steps beyond the first, which kills cause."""
    shipped: int
    """Runs whose signal came before their timeout."""


class _Scenario:
    def __init__(self, place: BusLocation, rng: random.Random) -> None:
        self.calls_path = place.data_dir / "calls"
        self.calls_path.touch()
        self.signalled_s: dict[str, float] = {}
        self._place = place
        self._rng = rng

    async def start_batch(self, run_ids: Sequence[str]) -> None:
        """Returns when the runs have called a random part of the steps before their approval."""
        await ours.publish(self._place, [app.Started(run_id=run_id) for run_id in run_ids])
        calls_min = self._rng.randint(1, 4 * len(run_ids))
        batch = set(run_ids)
        await eventually(
            lambda: sum(call.run_id in batch for call in checker.read_calls(self.calls_path)) >= calls_min,
            f"{calls_min} steps of the runs {run_ids[0]} to {run_ids[-1]} are called",
            PROGRESS_S,
        )

    async def approve(self, run_ids: Sequence[str]) -> None:
        await ours.publish(self._place, [app.Approved(run_id=run_id) for run_id in run_ids])
        self.signalled_s.update(dict.fromkeys(run_ids, time.time()))

    def kill_worker(self, target: str, supervisor: int) -> None:
        workers = [pid for pid in load.list_descendants(supervisor)[1:] if load.list_descendants(pid) == [pid]]
        latest = checker.read_calls(self.calls_path)[-1].pid
        os.kill(latest if target == "step" and latest in workers else self._rng.choice(workers), signal.SIGKILL)

    def count_in_flight(self) -> int:
        calls = checker.read_calls(self.calls_path)
        return len({call.run_id for call in calls} - {call.run_id for call in calls if call.action in checker.LAST})


async def measure(
    place: BusLocation,
    runs: int,
    rng: random.Random,
    *,
    kills: Sequence[str] = KILLS,
    environment: Mapping[str, str] | None = None,
    broker: Broker | None = None,
) -> Report:
    """Checks `runs` runs. `broker` is the Kafka of `place`, if it may be killed; the embedded log dies with the workers.

    A third of the runs get their signal right after the kill, a third after the next kill, and a third never.
    """
    run_ids = [str(number) for number in range(runs)]
    scenario = _Scenario(place, rng)
    in_flight = []
    variables = {app.CALLS_VARIABLE: str(scenario.calls_path), **(environment or {})}
    async with ours.run_workers("fulfil", place, WORKERS, variables) as workers:
        for index, target in enumerate(kills):
            batch = run_ids[index :: len(kills)]
            await scenario.start_batch(batch)
            if target == "all":
                await workers.kill()
            elif target == "broker":
                assert broker is not None
                await broker.kill()
            else:
                scenario.kill_worker(target, workers.pid)
            in_flight.append(scenario.count_in_flight())
            if target == "all" and broker is not None:
                await broker.crash()
            await scenario.approve(batch[0::3])
            if target == "all":
                await workers.start()
            if index:
                await scenario.approve(run_ids[index - 1 :: len(kills)][1::3])
            if broker is not None and index and kills[index - 1] == "broker":
                await broker.start()
        results = await ours.read_results(place, runs)
    calls = checker.read_calls(scenario.calls_path)
    return Report(
        violations=checker.find_violations(run_ids, calls, results, scenario.signalled_s),
        in_flight=in_flight,
        repeated_calls=len(calls) - len({(call.run_id, call.action) for call in calls}),
        shipped=len({call.run_id for call in calls if call.action == "ship"}),
    )
