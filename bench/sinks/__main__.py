"""`python -m bench.sinks`: batches into Parquet files and PostgreSQL, on Kafka. The last line is one JSON object.

The exit code is 1 if a result exceeds its limit.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import statistics
import sys
import time

import sqlalchemy as sa
from tests.support import postgresql

from bench import broker
from bench.sinks import checks, work
from bench.sinks.runs import Run
from bench.stateful.__main__ import provide_broker
from bench.stateful.lab import Lab, open_lab
from bench.stateful.work import Job
from sixfold.sql.sqlalchemy import Inbox

LIMITS = {"missing": 0, "repeated": 0, "repeatable_cpu_vs_batch": 1.1}


def create_tables(engine: sa.Engine) -> None:
    metadata = sa.MetaData()
    Inbox(metadata, lambda: engine)
    columns = sa.Column("number", sa.Integer), sa.Column("tenant", sa.Text), sa.Column("units", sa.Integer)
    sa.Table("usage", metadata, *columns)  # without a key, so that it would show a repeated write
    metadata.create_all(engine)


def measure_faults(lab: Lab, job: Job, engine: sa.Engine, arguments: argparse.Namespace) -> dict[str, float]:
    """Each fault comes with its share of the events, so that it meets a worker that has batches to write."""
    rng = random.Random(arguments.seed)
    faults = [("kill after the write", "kill")[number % 2] for number in range(arguments.kills)]
    faults += ["two rebalances"] * (arguments.rebalances // 2)
    rng.shuffle(faults)
    started_s = time.monotonic()
    with contextlib.ExitStack() as stack:
        run = Run(lab, job, stack)
        for number, fault in enumerate(faults, 1):
            until = arguments.events * number // (len(faults) + 1)
            if fault == "two rebalances":
                run.rebalance_twice(until)
            else:
                run.kill(until, rng, after_write=fault == "kill after the write")
            print(f"{time.monotonic() - started_s:5.0f} s  {number} of {len(faults)}: {fault}", flush=True)
        run.publish_until(arguments.events)
        run.finish(arguments.events)

    files = checks.check_files(run.directory, arguments.events)
    table = checks.check_table(engine, arguments.events)
    figures: dict[str, float] = {
        "missing": files.missing + table.missing,
        "repeated": files.repeated + table.repeated,
        "events": arguments.events,
        "kills": arguments.kills,
        "kills_after_write": min(run.count_writes(only_held=True).values()),
        "rebalances": 2 * faults.count("two rebalances"),
        "faults_s": time.monotonic() - started_s,
    }
    for sink, violations in zip(work.SINKS, (files, table), strict=True):
        written = sum(write.events for write in work.read_writes(run.directory, sink))
        figures |= {f"{sink}_{name}": count for name, count in violations._asdict().items()}
        figures[f"{sink}_redelivered"] = written - arguments.events
    return figures


def measure_cpu_us(lab: Lab, job: Job, event_count: int) -> float:
    """Returns the CPU time for each event of a backlog, from the end of the first batch to that of the last."""
    with contextlib.ExitStack() as stack:
        run = Run(lab, job, stack)
        run.finish(event_count)
    first, *others = work.read_writes(run.directory, "parquet")
    return (others[-1].cpu_ns - first.cpu_ns) / 1000 / sum(write.events for write in others)


def compare_cpu(lab: Lab, loaded: Job, arguments: argparse.Namespace) -> dict[str, float]:
    """Both kinds of batches read the events of `loaded`. They take turns, and each goes first in every other round."""
    costs: dict[str, list[float]] = {"batch": [], "repeatable": []}
    for number in range(arguments.rounds):
        for workload in sorted(costs, reverse=bool(number % 2)):
            job = lab.create_job(workload)._replace(input_prefix=loaded.input_prefix)
            costs[workload].append(measure_cpu_us(lab, job, arguments.events))
            print(f"round {number + 1}: {workload} takes {costs[workload][-1]:.2f} µs for an event", flush=True)
    ratios = [repeatable / batch for batch, repeatable in zip(costs["batch"], costs["repeatable"], strict=True)]
    return {
        **{f"{workload}_cpu_us": statistics.median(values) for workload, values in costs.items()},
        "repeatable_cpu_vs_batch": statistics.median(ratios),
        "repeatable_cpu_vs_batch_lowest": min(ratios),
        "repeatable_cpu_vs_batch_highest": max(ratios),
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.sinks", description=__doc__)
    parser.add_argument("--events", type=int, default=500_000)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--rebalances", type=int, default=10, help="an even number")
    parser.add_argument("--rounds", type=int, default=5, help="of the comparison of CPU time; 0 leaves it out")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    if arguments.events < 2 * work.BATCH_SIZE:
        parser.error(f"--events={arguments.events}, expected at least {2 * work.BATCH_SIZE}")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # which kills the workers
    with (
        broker.create_directory() as directory,
        provide_broker(directory / "kafka") as bootstrap,
        open_lab(bootstrap, directory) as lab,
        postgresql.run(directory) as server,
    ):
        os.environ[work.OUTPUT_VARIABLE] = str(directory)
        os.environ[work.DATABASE_VARIABLE] = server.get_url()
        engine = sa.create_engine(server.get_url(), poolclass=sa.NullPool)
        create_tables(engine)
        job = lab.create_job("faults")
        lab.create_topics(job.orders, partitions=work.PARTITIONS)
        results = measure_faults(lab, job, engine, arguments)
        if arguments.rounds:
            results |= compare_cpu(lab, job, arguments)
    print(json.dumps({name: round(value, 3) for name, value in results.items()}))
    return int(any(results.get(name, 0) > limit for name, limit in LIMITS.items()))


if __name__ == "__main__":
    sys.exit(main())
