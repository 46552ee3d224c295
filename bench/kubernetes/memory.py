"""How long the other partitions of a function pause while one event exceeds the memory limit of its only pod."""

from __future__ import annotations

import json
import time

from tests.cloud.kubernetes.clusters import Cluster
from tests.support.records import read_all
from tests.support.waiting import eventually

from bench.kubernetes import checker, installation, oversized, traffic
from bench.kubernetes.installation import FUNCTIONS, TIMEOUT_S, Installation
from bench.kubernetes.traffic import Traffic
from bench.runtime.outcome import Outcome
from bench.serverless import ledger_checker
from bench.serverless.ledger import Entry
from bench.serverless.ledger_checker import PARTITIONS, Pause
from sixfold.bus.partitioner import select_partition

CASES = (oversized.GROWS, oversized.KILLED)
"""In the first, the pod can kill the worker in time. In the second, all processes of the container are killed."""


async def measure(cluster: Cluster, share: float, seed: int) -> Outcome:
    """Violations are lost or wrong results, other dead letters, and restarts of the container in the first case."""
    values: dict[str, float | None] = {}
    restarts = {}
    async with installation.install(cluster) as system:
        await _create_limit_range(system)
        await system.release_first(oversized)
        async with traffic.publish(system, seed) as load:
            await eventually(lambda: checker.has_all_partitions(load.list_results(), ["book"]), "results", TIMEOUT_S)
            for case in CASES:
                values |= await _publish_poison(system, load, case)
                restarts[case] = await _count_restarts(system)
        letters = await _list_dead_letters(system)
    violations = ledger_checker.count_violations(load.entries, load.list_results(), ())
    values["memory_violations"] = violations.total() + len(letters) - len(CASES) + restarts[oversized.GROWS]
    return Outcome(values, details={"memory": {"restarts": restarts, "events": len(load.entries)}})


async def _create_limit_range(system: Installation) -> None:
    """So only the admitted pod has the limit."""
    spec = {"limits": [{"type": "Container", "default": {"memory": f"{oversized.LIMIT_MB}Mi"}}]}
    text = json.dumps({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "memory"}, "spec": spec})
    await system.kubectl("create", "--filename=-", stdin=text)


async def _publish_poison(system: Installation, load: Traffic, case: str) -> dict[str, float]:
    async def is_dead_letter() -> bool:
        return case.encode() in await _list_dead_letters(system)

    started_s = time.time()
    await system.publisher.publish(Entry(account=case, sequence=-1, amount=0, is_poison=True, published_s=started_s))
    await eventually(is_dead_letter, "the event is a dead letter", TIMEOUT_S, every_s=2)
    period = Pause(started_s, time.time())
    await load.catch_up()

    pauses_s = checker.find_longest_pauses_s(load.entries, load.list_results(), period)
    del pauses_s[select_partition(case.encode(), PARTITIONS)]
    pause_s = max(pauses_s.values())
    print(f"{case}: a dead letter after {period.duration_s:.0f} s, the others paused for {pause_s:.1f} s", flush=True)
    return {f"memory_{case}_pause_s": pause_s, f"memory_{case}_letter_s": period.duration_s}


async def _list_dead_letters(system: Installation) -> list[bytes | None]:
    """Returns their keys."""
    return [record.key for record in await read_all(system.process.require_bus(), oversized.book.dead_letter_topic)]


async def _count_restarts(system: Installation) -> int:
    pods = json.loads(await system.kubectl("get", "pods", f"--selector={FUNCTIONS}", "--output=json"))
    return sum(status["restartCount"] for pod in pods["items"] for status in pod["status"]["containerStatuses"])
