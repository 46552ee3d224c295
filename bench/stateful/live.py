"""Workers with live traffic: a steady rate, the death of a worker, and an overloaded machine."""

from __future__ import annotations

import contextlib
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator

from confluent_kafka import ConsumerGroupState

from bench.stateful import work, workers
from bench.stateful.lab import Lab, Trial
from bench.stateful.traffic import Traffic
from bench.stateful.workers import Side, Worker, WorkerError

WARM_UP_S = 2.0
"""After the first results, so that the work of the start and of the first commit is not counted."""
TAKEOVER_KEYS = 100
TAKEOVER_RATE = 50
TAKEOVER_STREAM_S = 2.0
"""Duration of the traffic before and after the kill."""
BUSY_LOOPS = 4
BACKLOG_EVENTS = 50_000
"""Under full load, this many bids have no result yet."""
PUBLISH_EVENTS_MAX = 5_000
TOPIC_CONFIG = {"retention.bytes": str(32 * 2**20), "segment.bytes": str(16 * 2**20)}
"""Minutes of full load would otherwise fill the disk."""


@contextlib.contextmanager
def _open_trial(lab: Lab, side: Side) -> Iterator[Trial]:
    job = lab.create_job("total")
    with contextlib.ExitStack() as stack:
        trial = Trial(lab, side, job, stack, TOPIC_CONFIG)
        lab.create_topics(job.bids, config=TOPIC_CONFIG)
        yield trial


def measure_steady(lab: Lab, side: Side, *, rate: int, duration_s: float) -> dict[str, float]:
    """Measures one worker's share of a core at `rate` events a second, and the delay from a bid to its result."""
    with _open_trial(lab, side) as trial:
        worker = trial.start_worker()
        worker.wait_until_ready()
        traffic = Traffic(trial, work.KEYS)
        traffic.warm_up()
        time.sleep(WARM_UP_S)
        before = worker.read_usage()
        start_s = time.monotonic()
        delays_ms = traffic.stream(rate, duration_s) + traffic.drain()
        cpu_s = worker.read_usage().cpu_s - before.cpu_s
        return {
            "core_percent": 100 * cpu_s / (time.monotonic() - start_s),
            "p50_ms": statistics.median(delays_ms),
            "p99_ms": statistics.quantiles(delays_ms, n=100)[-1],
            "wrong": traffic.wrong_count,
        }


def measure_takeover(lab: Lab, side: Side, *, is_replaced: bool) -> dict[str, float]:
    """Kills one of two workers. The pause is the longest delay of a result.

    With `is_replaced`, a worker with an empty directory starts immediately, as a new pod does.
    """
    with _open_trial(lab, side) as trial:
        traffic = Traffic(trial, TAKEOVER_KEYS)
        victim, _ = _start_pair(trial, traffic)
        delays_ms = traffic.stream(TAKEOVER_RATE, TAKEOVER_STREAM_S)
        victim.kill()
        if is_replaced:
            trial.start_worker()
        delays_ms += traffic.stream(TAKEOVER_RATE, TAKEOVER_STREAM_S) + traffic.drain()
        # Without exactly-once delivery, Quix Streams may count a bid twice after a crash.
        wrong_name = "miscounted" if side.kind == "quix" else "wrong"
        return {"pause_s": max(delays_ms) / 1000, wrong_name: traffic.wrong_count}


def measure_restart(lab: Lab, side: Side) -> dict[str, float]:
    """Kills one of two workers on an overloaded machine, and starts it again. Counts the other's rebalances."""
    with _open_trial(lab, side) as trial:
        traffic = Traffic(trial, work.KEYS)
        victim, survivor = _start_pair(trial, traffic)
        assignment_count = survivor.count_assignments()
        with _run_busy_loops():
            traffic.publish(BACKLOG_EVENTS)
            victim.kill()
            start_s = time.monotonic()
            successor = trial.start_worker(victim.directory)
            successor.wait_until_ready()
            restart_s = time.monotonic() - start_s
        traffic.drain()
        return {
            "ready_s": restart_s,
            "rebalances": survivor.count_assignments() - assignment_count,
            "wrong": traffic.wrong_count,
        }


def measure_overload(lab: Lab, side: Side, *, duration_s: float) -> dict[str, float]:
    """Counts the rebalances of two workers that always have a backlog, beside busy loops."""
    with _open_trial(lab, side) as trial:
        traffic = Traffic(trial, work.KEYS)
        pair = _start_pair(trial, traffic)
        assignment_counts = [worker.count_assignments() for worker in pair]
        traffic.publish(BACKLOG_EVENTS)
        backlog_min = BACKLOG_EVENTS
        with _run_busy_loops():
            end_s = time.monotonic() + duration_s
            while time.monotonic() < end_s:
                traffic.receive()
                backlog_min = min(backlog_min, len(traffic.unanswered))
                traffic.publish(min(BACKLOG_EVENTS - len(traffic.unanswered), PUBLISH_EVENTS_MAX))
        traffic.drain()
        new_counts = [worker.count_assignments() - count for worker, count in zip(pair, assignment_counts, strict=True)]
        return {
            "rebalances": max(new_counts),
            "events": traffic.sent_count,
            "backlog_min": backlog_min,
            "wrong": traffic.wrong_count,
        }


def _start_pair(trial: Trial, traffic: Traffic) -> tuple[Worker, Worker]:
    """Starts two workers, and waits until each handles its share of the partitions."""
    pair = (trial.start_worker(), trial.start_worker())
    for worker in pair:
        worker.wait_until_ready()
    deadline_s = time.monotonic() + workers.START_TIMEOUT_S
    while not _is_shared(trial):
        if time.monotonic() > deadline_s:
            raise WorkerError(f"expected two workers with partitions in the group {trial.job.group}; see their logs")
        time.sleep(workers.POLL_INTERVAL_S)
    traffic.warm_up()
    return pair


def _is_shared(trial: Trial) -> bool:
    name = trial.job.group
    group = trial.lab.admin.describe_consumer_groups([name])[name].result()
    owners = [member for member in group.members if member.assignment.topic_partitions]
    return bool(group.state == ConsumerGroupState.STABLE) and len(owners) == 2


@contextlib.contextmanager
def _run_busy_loops() -> Iterator[None]:
    """Each loop has a session of its own, as a worker has, because Linux may share the CPU time by sessions."""
    code = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100_000))"
    with contextlib.ExitStack() as stack:
        for _ in range(BUSY_LOOPS):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", code], start_new_session=True))
            stack.callback(process.kill)
        yield
