"""How long the partitions of a function with a table pause when one of its three pods is lost."""

from __future__ import annotations

import asyncio
import random
import time
from typing import NamedTuple

from tests.cloud.kubernetes.clusters import Cluster
from tests.support.waiting import eventually

from bench.kubernetes import checker, installation, replicas, traffic
from bench.kubernetes.installation import TIMEOUT_S, Installation
from bench.kubernetes.traffic import Traffic
from bench.runtime.outcome import Outcome
from bench.serverless import ledger_checker
from bench.serverless.ledger_checker import PARTITIONS, Pause

ROUNDS = 5
STEADY_S = 3.0
"""A round starts when each partition has had the same pod for this long."""


class Round(NamedTuple):
    """The longest pauses from a deletion until the next pod has its share of the partitions."""

    lost_s: float
    """Of the lost pod's partitions."""
    healthy_s: float


async def measure(cluster: Cluster, share: float, seed: int) -> Outcome:
    """Returns the longest pauses of all rounds, and the number of results that were lost or wrong."""
    rng = random.Random(seed)
    async with installation.install(cluster) as system:
        await system.release_first(replicas)
        async with traffic.publish(system, seed) as load:
            await _wait_until_steady(load, "")
            rounds = [await _lose_pod(system, load, rng) for _ in range(max(1, round(ROUNDS * share)))]
    violations = ledger_checker.count_violations(load.entries, load.list_results(), ())
    values: dict[str, float | None] = {
        "lost_pod_pause_s": max(max(pauses) for pauses in rounds),
        "healthy_pod_pause_s": max(pauses.healthy_s for pauses in rounds),
        "lost_pod_violations": violations.total(),
    }
    details = {
        "lost_s": [round(pauses.lost_s, 2) for pauses in rounds],
        "healthy_s": [round(pauses.healthy_s, 2) for pauses in rounds],
        "events": len(load.entries),
    }
    return Outcome(values, details={"lost-pod": details})


async def _lose_pod(system: Installation, load: Traffic, rng: random.Random) -> Round:
    owners = {checker.find_partition(event): event.function for event, _ in load.received}
    pod = rng.choice(sorted(set(owners.values())))
    await asyncio.sleep(rng.random())  # at any moment between two reports of the pod
    deleted_s = await system.kill_pod(pod)
    await _wait_until_steady(load, pod)
    period = Pause(deleted_s, time.time())
    await load.catch_up()
    pauses_s = checker.find_longest_pauses_s(load.entries, load.list_results(), period)
    lost_s = max(pause_s for number, pause_s in pauses_s.items() if owners[number] == pod)
    healthy_s = max(pause_s for number, pause_s in pauses_s.items() if owners[number] != pod)
    print(f"lost {pod}: its partitions paused for {lost_s:.2f} s, the others for {healthy_s:.2f} s", flush=True)
    return Round(lost_s, healthy_s)


async def _wait_until_steady(load: Traffic, lost_pod: str) -> None:
    def is_steady() -> bool:
        since_s = time.time() - STEADY_S
        owners = {(checker.find_partition(event), event.function) for event, at_s in load.received if at_s > since_s}
        numbers = sorted(number for number, _ in owners)
        pods = {pod for _, pod in owners}
        return numbers == list(range(PARTITIONS)) and len(pods - {lost_pod}) == replicas.PODS

    await eventually(is_steady, "all pods have partitions", TIMEOUT_S, every_s=0.5)
