"""`python -m bench.workflows`: each measurement as it comes; the last line is one JSON object.

The exit code is 1 if a run was lost or broke a guarantee.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import json
import logging
import os
import platform
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import structlog
from tests.support import brokers, naming
from tests.support.buses import BusLocation

from bench.broker import Broker, create_directory
from bench.deploy.system import memory_mb
from bench.runtime import rounds, scale
from bench.runtime.outcome import Outcome
from bench.runtime.scale import Scale
from bench.runtime.sides import SideError
from bench.workflows import app, checker, crashes, load, ours, sides

ROUNDS = 3
CRASH_RUNS = 1_000
SLEEPING_RUNS = 100_000
PUBLISH_BATCH = 5_000
BROKER_WARM_UP_SHARE = 6
"""A new broker first gets this many times the usual load, because Java compiles while it runs."""
DBOS = ("dbos_plain", "dbos_async")
RATIOS = {
    "step_cpu_vs_dbos": ("cpu_ms", "embedded", DBOS),
    "step_cpu_vs_restate": ("cpu_ms", "embedded", ("restate",)),
    "kafka_step_cpu_vs_dbos": ("cpu_ms", "kafka", DBOS),
    "step_latency_vs_dbos": ("latency_ms", "embedded", DBOS),
    "kafka_step_latency_vs_dbos": ("latency_ms", "kafka", DBOS),
    "step_cpu_vs_tuned_dbos": ("cpu_ms", "embedded", ("dbos_4_threads",)),
    "step_cpu_vs_tuned_restate": ("cpu_ms", "embedded", ("restate_1_partition",)),
}
"""For each result: the field of `Cost`, our side, and the peers. In each round, the cheapest peer counts."""


@contextlib.asynccontextmanager
async def create_log(broker: Broker | None) -> AsyncIterator[BusLocation]:
    """Yields an empty log: on `broker`, or else an embedded one."""
    with create_directory() as directory:
        if broker is None:
            yield BusLocation("embedded:", directory)
            return
        await broker.start()
        place = BusLocation(broker.url, directory)
        yield place
        await naming.delete_topics(place, lambda topic: app.PREFIX in topic)


async def measure_ours(broker: Broker | None, size: Scale) -> sides.Cost:
    """Sixfold as `sixfold run` starts it, and a client in another process."""
    async with create_log(broker) as place, ours.run_workers("count", place) as workers:
        pids = {"workers": workers.pid} | ({} if broker is None else {"broker": broker.pid})
        return await sides.run_client([sys.executable, "-m", ours.__name__, str(place.data_dir)], place.url, pids, size)


async def compare_steps(broker: Broker, size: Scale) -> Outcome:
    """Measures the sides of the wanted `RATIOS` in turns."""

    async def measure_peer(measure: Callable[[Path, Scale], Awaitable[sides.Cost]]) -> sides.Cost:
        with create_directory() as directory:
            return await measure(directory, size)

    measurements: dict[str, Callable[[], Awaitable[sides.Cost]]] = {
        "embedded": lambda: measure_ours(None, size),
        "kafka": lambda: measure_ours(broker, size),
        "dbos_plain": lambda: measure_peer(functools.partial(sides.measure_dbos, str(load.CONCURRENCY))),
        "dbos_async": lambda: measure_peer(functools.partial(sides.measure_dbos, "async")),
        "dbos_4_threads": lambda: measure_peer(functools.partial(sides.measure_dbos, "4")),
        "restate": lambda: measure_peer(functools.partial(sides.measure_restate, {})),
        "restate_1_partition": lambda: measure_peer(
            functools.partial(sides.measure_restate, {"RESTATE_DEFAULT_NUM_PARTITIONS": "1"})
        ),
    }
    ratios = {name: ratio for name, ratio in RATIOS.items() if size.wants(name)}
    costs: dict[str, list[sides.Cost]] = {side: [] for _, our, peers in ratios.values() for side in (our, *peers)}
    if "kafka" in costs:
        await measure_ours(broker, Scale(share=size.share * BROKER_WARM_UP_SHARE))
    for index, side in itertools.product(range(size.rounds), costs):
        cost = await measurements[side]()
        costs[side].append(cost)
        print(f"  round {index + 1} {side:20} CPU {cost.cpu_ms:.3f} ms, alone {cost.latency_ms:.2f} ms", flush=True)
    outcome = Outcome()
    for name, (field, our, peers) in ratios.items():
        theirs = [min(getattr(costs[peer][index], field) for peer in peers) for index in range(size.rounds)]
        outcome.add(name, rounds.ratio([getattr(cost, field) for cost in costs[our]], theirs))
    for side, side_costs in costs.items():
        outcome.details[side] = sorted(side_costs)[len(side_costs) // 2]._asdict()
    return outcome


async def check_crashes(broker: Broker, size: Scale) -> Outcome:
    """Adds up the violations on both buses, with and without the cache of coroutines."""
    outcome = Outcome()
    reports = []
    runs = max(round(CRASH_RUNS * size.share), 3 * len(crashes.KILLS))
    for bus, has_cache in itertools.product(("embedded", "kafka"), (True, False)):
        async with create_log(broker if bus == "kafka" else None) as place:
            report = await crashes.measure(
                place,
                runs,
                random.Random(),
                environment={} if has_cache else crashes.NO_CACHE,
                crash_broker=broker.crash if bus == "kafka" else None,
            )
        name = f"crashes_{bus}{'' if has_cache else '_no_cache'}"
        print(f"  {name} {report}", flush=True)
        if not all(report.in_flight):
            raise SideError(f"{name}: expected runs in flight at each kill, found {report.in_flight}")
        outcome.details[name] = {"runs": runs, **report._asdict()}
        reports.append(report)
    for violation in checker.VIOLATIONS:
        counts = [len(report.violations[violation]) for report in reports]
        outcome.add(violation, rounds.Figure(sum(counts), min(counts), max(counts)))
    return outcome


async def measure_sleeping(broker: Broker | None, size: Scale) -> Outcome:
    """Measures by how much all processes of `sixfold run` grow from one sleeping run to `SLEEPING_RUNS`.

    The details have each process's growth in anonymous memory, and in pages of files, which the kernel can reclaim.
    """
    name = "sleeping_100k_mb" if broker is None else "kafka_sleeping_100k_mb"
    runs = size.records(SLEEPING_RUNS, 100)
    fields = {"total_mb": "Pss", "anonymous_mb": "Pss_Anon", "file_mb": "Pss_File"}
    samples = []
    async with create_log(broker) as place, ours.run_workers("remind", place) as workers:
        for first, end in ((0, 1), (1, runs)):
            for batch in range(first, end, PUBLISH_BATCH):
                numbers = range(batch, min(batch + PUBLISH_BATCH, end))
                await ours.publish(place, [app.Started(run_id=str(number)) for number in numbers])
            asleep = len(await ours.read_results(place, end))
            if asleep != end:
                raise SideError(f"expected {end} sleeping runs, found {asleep}")
            pids = load.list_descendants(workers.pid)
            samples.append({key: [memory_mb(pid, field) for pid in pids] for key, field in fields.items()})
    before, after = samples
    growth = {}
    for key in fields:
        sizes_mb = zip(before[key], after[key], strict=True)
        growth[key] = [round(after_mb - before_mb, 1) for before_mb, after_mb in sizes_mb]
    idle_mb = [round(size_mb, 1) for size_mb in before["total_mb"]]
    outcome = Outcome(details={name: {"runs": runs, "idle_mb": idle_mb, "growth": growth}})
    outcome.add(name, rounds.figure([sum(growth["total_mb"])]))
    return outcome


async def measure(size: Scale) -> Outcome:
    """Returns every result that `size` asks for."""
    outcome = Outcome()
    with create_directory() as directory:
        broker = Broker(directory)
        try:
            outcome.merge(await compare_steps(broker, size))
            if size.wants(*checker.VIOLATIONS):
                outcome.merge(await check_crashes(broker, size))
            if size.wants("sleeping_100k_mb"):
                outcome.merge(await measure_sleeping(None, size))
            if size.wants("kafka_sleeping_100k_mb"):
                outcome.merge(await measure_sleeping(broker, size))
        finally:
            brokers.destroy(directory)
    return outcome


def main() -> int:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    size = scale.from_environment(rounds=ROUNDS)
    outcome = asyncio.run(measure(size))
    peers = {**sides.PINNED, "postgresql": sides.POSTGRESQL, "restate-server": sides.RESTATE_SERVER}
    outcome.details["versions"] = {"python": platform.python_version(), "peers": peers}
    outcome.details |= {"rounds": size.rounds, "share": size.share, "cores": os.cpu_count()}
    print(json.dumps(outcome.report()))
    return int(any(outcome.values.get(name) for name in checker.VIOLATIONS))


if __name__ == "__main__":
    sys.exit(main())
