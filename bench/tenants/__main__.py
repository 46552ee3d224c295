"""`python -m bench.tenants`: 200 tenants, of which 20 flood and one is down, on Kafka. The last line is one JSON object.

The exit code is 1 if a result with `per_key=` misses its limit.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

from bench import broker
from bench.hot_keys.__main__ import compute_p99
from bench.hot_keys.traffic import Interval
from bench.stateful.__main__ import provide_broker
from bench.stateful.lab import Lab, Trial, open_lab
from bench.stateful.workers import SIXFOLD
from bench.tenants import work
from bench.tenants.receiver import Receiver
from bench.tenants.traffic import FLOODING, Traffic

SIDE = SIXFOLD._replace(app=Path(__file__).with_name("app.py"))
LIMITS = {"others_p99_s": 1.0, "over_limit": 0, "missing": 0, "out_of_order": 0}
FLOOD_SHARE_MIN = 0.8
SPARE_S = 60.0
"""A hook is missing if it has not arrived this long after the rate would have allowed a whole flood."""


async def measure(lab: Lab, workload: str, arguments: argparse.Namespace) -> dict[str, float]:
    receiver = Receiver()
    job = lab.create_job(workload)
    server = await asyncio.start_server(receiver.serve, "127.0.0.1", 0, backlog=4 * work.CONCURRENCY)
    os.environ[work.PORT_VARIABLE] = str(server.sockets[0].getsockname()[1])
    async with server:
        with contextlib.ExitStack() as stack:
            trial = Trial(lab, SIDE, job, stack)
            lab.create_topics(job.input_prefix, partitions=work.PARTITIONS)
            traffic = Traffic(trial, receiver)
            await traffic.wait_until_ready()

            phase = await run_phase(traffic, arguments)
            delays_s = traffic.list_delays_s(phase)
            shares = [traffic.measure_share(tenant, phase) for tenant in FLOODING]

            receiver.is_recovered = True
            await traffic.run_until(lambda: not traffic.missing, arguments.events / work.KEY_RATE_PER_S + SPARE_S)
    figures = {
        "others_p99_s": compute_p99(delays_s),
        "others_max_s": max(delays_s),
        "others_events": len(delays_s),
        "left_out_s": phase.end_s - phase.start_s - traffic.measure_uptime_s(phase),
        "flood_share_min": min(shares),
        "over_limit": receiver.over_limit,
        "missing": traffic.missing,
        "out_of_order": receiver.out_of_order,
        "repeated": receiver.repeated,
    }
    return {name: round(value, 3) for name, value in figures.items()}


async def run_phase(traffic: Traffic, arguments: argparse.Namespace) -> Interval:
    """The other tenants send from the first hook of the floods until some time after the last kill."""
    start_s = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        others = tasks.create_task(traffic.send_others())
        await traffic.send_floods(arguments.events, arguments.flood_per_s)
        await traffic.run_for(arguments.uptime_s)
        for _ in range(arguments.kills):
            await traffic.restart()
            await traffic.run_for(arguments.uptime_s)
        others.cancel()
    return Interval(start_s, time.monotonic())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.tenants", description=__doc__)
    parser.add_argument("--events", type=int, default=10_000, help="hooks of each flooding tenant")
    parser.add_argument("--flood-per-s", type=float, default=5_000, help="how fast all floods together are published")
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--uptime-s", type=float, default=10.0, help="how long both workers run between two kills")
    parser.add_argument("--only", default="", choices=["", work.LIMITED, work.UNLIMITED], help="one of the two runs")
    arguments = parser.parse_args()

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # which kills the workers
    results: dict[str, float] = {}
    with (
        broker.create_directory() as directory,
        provide_broker(directory / "kafka") as bootstrap,
        open_lab(bootstrap, directory) as lab,
    ):
        for workload, suffix in ((work.LIMITED, ""), (work.UNLIMITED, "_by_id")):
            if arguments.only in ("", workload):
                figures = asyncio.run(measure(lab, workload, arguments))
                results |= {name + suffix: value for name, value in figures.items()}
                print(json.dumps(results), flush=True)
    is_exceeded = any(results.get(name, 0) > limit for name, limit in LIMITS.items())
    return int(is_exceeded or results.get("flood_share_min", 1) < FLOOD_SHARE_MIN)


if __name__ == "__main__":
    sys.exit(main())
