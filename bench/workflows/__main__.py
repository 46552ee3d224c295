"""`python -m bench.workflows`: each measurement as it comes; the last line is one JSON object.

The exit code is 1 if a run was lost or broke a guarantee.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import functools
import itertools
import json
import logging
import os
import platform
import random
import statistics
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import structlog
from tests.support import brokers, naming
from tests.support.buses import BusLocation

from bench.broker import Broker, create_directory
from bench.deploy.system import memory_mb
from bench.runtime import rounds, scale
from bench.runtime.outcome import Outcome
from bench.runtime.scale import Scale
from bench.runtime.sides import ROOT, SideError, start_process
from bench.workflows import app, checker, crashes, load, ours, probes, request_log, sides

ROUNDS = 3
CRASH_RUNS = 1_000
CALLS = 200
"""Single runs, or requests, of a side in each round."""
COUNTED_RUNS = 10
OVERRUN_RUNS = 50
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
    "step_cpu_vs_checkout": ("cpu_ms", "embedded", ("embedded_checkout",)),
    "kafka_step_cpu_vs_checkout": ("cpu_ms", "kafka", ("kafka_checkout",)),
}
"""For each result: the field of `Cost`, our side, and the peers. In each round, the cheapest peer counts."""
LATENCIES = {name: (f"kafka_{name}_ms", f"kafka_{name}_vs_checkout") for name in ("run", "request")}
"""For each probe, the keys of our time and of the ratio."""
OVERRUNS = {name: (f"kafka_{name}_overrun", f"kafka_{name}_overrun_ms") for name in ("cancel", "timeout")}
"""For each probe, the keys of the steps and of the time."""
CRASH_CASES = {"crashes_embedded": 0, "crashes_kafka": 1, "crashes_cluster": 3}
"""The number of brokers in each case."""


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


async def measure_ours(broker: Broker | None, size: Scale, checkout: Path = ROOT) -> sides.Cost:
    """Sixfold as `sixfold run` starts it, and a client in another process."""
    environment = ours.build_environment(checkout)
    async with create_log(broker) as place, ours.run_workers("count", place, environment=environment) as workers:
        pids = {"workers": workers.pid} | ({} if broker is None else {"broker": broker.pid})
        command = [sys.executable, "-m", "bench.workflows.client", str(place.data_dir)]
        return await sides.run_client(command, place.url, pids, size, environment)


async def compare_steps(broker: Broker, size: Scale, checkout: Path | None) -> Outcome:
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
    if checkout is None:
        ratios = {name: ratio for name, ratio in ratios.items() if not name.endswith("_checkout")}
    else:
        measurements["embedded_checkout"] = functools.partial(measure_ours, None, size, checkout)
        measurements["kafka_checkout"] = functools.partial(measure_ours, broker, size, checkout)
    costs: dict[str, list[sides.Cost]] = {side: [] for _, our, peers in ratios.values() for side in (our, *peers)}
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


async def run_probe(name: str, broker: Broker, count: int, checkout: Path = ROOT) -> probes.Samples:
    """Returns what the client `name` of `probes` reports. It and its workers run the Sixfold of `checkout`."""
    async with create_log(broker) as place:
        environment = ours.build_environment(checkout) | {app.CALLS_VARIABLE: str(place.data_dir / "calls")}
        command = [sys.executable, "-m", probes.__name__, name, place.url, str(place.data_dir), str(count)]
        async with (
            ours.run_workers(probes.PROBES[name].workflow, place, environment=environment),
            start_process(command, environment) as client,
        ):
            return await client.read_report()


async def compare_latencies(name: str, broker: Broker, size: Scale, checkout: Path | None) -> Outcome:
    """Runs the probe `name` with our code and that of `checkout`, in turns. The details are over all rounds."""
    time_key, ratio_key = LATENCIES[name]
    checkouts = {"ours": ROOT} | ({} if checkout is None else {"checkout": checkout})
    durations_ms: dict[str, list[float]] = {side: [] for side in checkouts}

    async def measure_median(side: str) -> float:
        samples = await run_probe(name, broker, size.records(CALLS, 10), checkouts[side])
        durations_ms[side] += samples["ms"]
        return statistics.median(samples["ms"])

    measurements = {side: functools.partial(measure_median, side) for side in checkouts}
    medians_ms = await rounds.interleaved(measurements, size.rounds)
    outcome = Outcome(details={time_key: {side: summarize(values) for side, values in durations_ms.items()}})
    outcome.add(time_key, rounds.figure(medians_ms["ours"]))
    if checkout is not None:
        outcome.add(ratio_key, rounds.ratio(medians_ms["ours"], medians_ms["checkout"]))
    return outcome


def summarize(values: list[float]) -> dict[str, float]:
    """Returns the median, the 99th percentile and the highest value."""
    p99 = statistics.quantiles(values, n=100, method="inclusive")[-1]
    return {"median": round(statistics.median(values), 2), "p99": round(p99, 2), "worst": round(max(values), 2)}


async def measure_overrun(name: str, broker: Broker, size: Scale) -> Outcome:
    """Runs the probe `name`. The spread of a result is that of the runs, so it ends with the worst."""
    steps_key, time_key = OVERRUNS[name]
    samples = await run_probe(name, broker, size.records(OVERRUN_RUNS, 5))
    outcome = Outcome()
    outcome.add(steps_key, rounds.figure(samples["steps"]))
    outcome.add(time_key, rounds.figure(samples["ms"]))
    return outcome


async def count_step_requests(broker: Broker, size: Scale) -> Outcome:
    """Divides the further requests of long runs by their further steps."""
    runs = size.records(COUNTED_RUNS, 2)
    await broker.start()
    async with request_log.enable(broker):
        periods = await run_probe("lengths", broker, runs)
    log = broker.log.read_text()
    counts = request_log.count_requests(log, *periods["long"])
    if not counts:
        raise SideError("expected requests in the broker's log, found none")
    counts.subtract(request_log.count_requests(log, *periods["short"]))
    steps = runs * (probes.LONG_STEPS - probes.SHORT_STEPS)
    by_type = {name: round(count / steps, 3) for name, count in counts.most_common()}
    total = sum(count for name, count in counts.items() if name not in request_log.UNCOUNTED)
    outcome = Outcome(details={"kafka_step_requests": by_type})
    outcome.add("kafka_step_requests", rounds.figure([total / steps]))
    return outcome


@contextlib.contextmanager
def create_brokers(count: int) -> Iterator[Broker | None]:
    """Yields a Kafka with so many brokers, which has not started yet; None for 0."""
    with create_directory() as directory:
        try:
            yield Broker(directory, count) if count else None
        finally:
            brokers.destroy(directory)


async def check_crashes(size: Scale) -> Outcome:
    """Adds up the violations of the wanted `CRASH_CASES`, with and without the cache of coroutines."""
    outcome = Outcome()
    reports = []
    runs = max(round(CRASH_RUNS * size.share), 3 * len(crashes.KILLS))
    cases = [case for case in CRASH_CASES if size.wants(case, *checker.VIOLATIONS)]
    for case, has_cache in itertools.product(cases, (True, False)):
        with create_brokers(CRASH_CASES[case]) as broker:
            async with create_log(broker) as place:
                report = await crashes.measure(
                    place,
                    runs,
                    random.Random(),
                    kills=crashes.CLUSTER_KILLS if CRASH_CASES[case] > 1 else crashes.KILLS,
                    environment={} if has_cache else crashes.NO_CACHE,
                    broker=broker,
                )
        name = case if has_cache else f"{case}_no_cache"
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


async def measure_speed(broker: Broker, size: Scale, checkout: Path | None) -> Outcome:
    """Returns the wanted results that depend on the broker's speed, after it has warmed up."""
    latencies = [name for name, keys in LATENCIES.items() if size.wants(*keys)]
    overruns = [name for name, keys in OVERRUNS.items() if size.wants(*keys)]
    if latencies or overruns or size.wants(*(name for name in RATIOS if name.startswith("kafka_"))):
        await measure_ours(broker, Scale(share=size.share * BROKER_WARM_UP_SHARE))
    outcome = await compare_steps(broker, size, checkout)
    for name in latencies:
        outcome.merge(await compare_latencies(name, broker, size, checkout))
    for name in overruns:
        outcome.merge(await measure_overrun(name, broker, size))
    return outcome


async def measure(size: Scale, checkout: Path | None) -> Outcome:
    """Returns every result that `size` asks for."""
    outcome = Outcome()
    with create_directory() as directory:
        broker = Broker(directory)
        try:
            outcome.merge(await measure_speed(broker, size, checkout))
            if size.wants("kafka_step_requests"):
                outcome.merge(await count_step_requests(broker, size))
            if size.wants(*CRASH_CASES, *checker.VIOLATIONS):
                outcome.merge(await check_crashes(size))
            if size.wants("sleeping_100k_mb"):
                outcome.merge(await measure_sleeping(None, size))
            if size.wants("kafka_sleeping_100k_mb"):
                outcome.merge(await measure_sleeping(broker, size))
        finally:
            brokers.destroy(directory)
    return outcome


def parse_checkout(text: str) -> Path:
    """Rejects a directory without Sixfold, because Python would then import ours."""
    checkout = Path(text).resolve()
    if not (checkout / "runtime" / "sixfold").is_dir():
        raise argparse.ArgumentTypeError(f"expected a checkout of Sixfold, found no runtime/sixfold in {checkout}")
    return checkout


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="keys with commas between, instead of SIXFOLD_BENCH_ONLY")
    parser.add_argument("--checkout", type=parse_checkout, help="another version, for the keys …_vs_checkout")
    arguments = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    logging.getLogger("aiokafka").setLevel(logging.ERROR)  # it warns at each attempt to reach a killed broker
    size = scale.from_environment(rounds=ROUNDS)
    if arguments.only:
        size = dataclasses.replace(size, only=tuple(arguments.only.split(",")))
    outcome = asyncio.run(measure(size, arguments.checkout))
    peers = {**sides.PINNED, "postgresql": sides.POSTGRESQL, "restate-server": sides.RESTATE_SERVER}
    outcome.details["versions"] = {"python": platform.python_version(), "peers": peers}
    outcome.details |= {"rounds": size.rounds, "share": size.share, "cores": os.cpu_count()}
    print(json.dumps(outcome.report()))
    return int(any(outcome.values.get(name) for name in checker.VIOLATIONS))


if __name__ == "__main__":
    sys.exit(main())
