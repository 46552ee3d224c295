"""Runs the workers of one job, with traffic, kills and rebalances."""

from __future__ import annotations

import contextlib
import json
import random
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from confluent_kafka import ConsumerGroupTopicPartitions

from bench.sinks import work
from bench.stateful.lab import Lab
from bench.stateful.work import Job
from bench.stateful.workers import POLL_INTERVAL_S, SIXFOLD, Worker, WorkerError

SIDE = SIXFOLD._replace(app=Path(__file__).with_name("app.py"))
TIMEOUT_S = 180.0
TENANTS = 200
REBALANCE_S = 5.0
"""The events of a rebalance are spread over this time, which is about what a worker needs to start and to join."""


class StoppableWorker(Worker):
    def request_stop(self) -> None:
        self._process.terminate()


class Run:
    """One job. Closing `stack` ends its workers."""

    def __init__(self, lab: Lab, job: Job, stack: contextlib.ExitStack) -> None:
        self.directory = lab.directory / job.group
        self.directory.mkdir()
        self._lab = lab
        self._job = job
        self._stack = stack
        self._sinks = work.SINKS if job.workload == "faults" else work.SINKS[:1]
        self._published = 0
        self._worker = self._start_worker()

    def _start_worker(self, directory: Path | None = None) -> StoppableWorker:
        directory = directory or Path(tempfile.mkdtemp(dir=self._lab.directory))
        return self._stack.enter_context(StoppableWorker(SIDE, self._job, directory))

    def publish_until(self, count: int) -> None:
        """Publishes events until there are `count` in all."""
        for number in range(self._published, count):
            tenant = f"tenant-{number % TENANTS}"
            value = json.dumps({"number": number, "tenant": tenant, "units": number % 17})
            self._lab.producer.produce(self._job.orders, value, tenant)
            if number % 50_000 == 0:
                self._lab.producer.flush()
        self._lab.producer.flush()
        self._published = max(self._published, count)

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            if not self._worker.is_running or time.monotonic() > deadline_s:
                raise WorkerError(f"expected {what}, found this log:\n{self._worker.read_log_tail()}")
            time.sleep(POLL_INTERVAL_S)

    def count_writes(self, *, only_held: bool = False) -> dict[str, int]:
        writes = {sink: work.read_writes(self.directory, sink) for sink in self._sinks}
        return {sink: sum(write.is_held or not only_held for write in own) for sink, own in writes.items()}

    def kill(self, until: int, rng: random.Random, *, after_write: bool) -> None:
        """Publishes events `until` a count, kills all processes while both sinks handle them, and starts them again.

        With `after_write`, both have written a batch whose offset is not committed. Otherwise the moment is random.
        Some events arrive during the restart, so that an ordinary batch would return with other members.
        """
        self._catch_up()
        hold_path = self.directory / work.HOLD_FILE
        before = self.count_writes(only_held=after_write)
        if after_write:
            hold_path.touch()
        self.publish_until(until - (until - self._published) // 4)
        self._wait(
            lambda: all(count > before[sink] for sink, count in self.count_writes(only_held=after_write).items()),
            "a write of each sink",
        )
        if not after_write:
            time.sleep(rng.uniform(0, 0.05))
        self._worker.kill()
        hold_path.unlink(missing_ok=True)
        self._worker = self._start_worker(self._worker.directory)
        self.publish_until(until)

    def _catch_up(self) -> None:
        self._wait(lambda: self._worker.count_assignments() >= len(self._sinks), "an assignment")
        self.finish(self._published)

    def rebalance_twice(self, until: int) -> None:
        """Lets a second worker join and leave, while events are published `until` a count."""
        self._catch_up()
        second = self._start_worker()
        self._trickle((self._published + until) // 2, lambda: second.count_assignments() >= len(self._sinks))
        assignments = self._worker.count_assignments()
        second.request_stop()
        self._trickle(
            until, lambda: not second.is_running and self._worker.count_assignments() >= assignments + len(self._sinks)
        )

    def _trickle(self, until: int, is_rebalanced: Callable[[], bool]) -> None:
        first = self._published
        started_s = time.monotonic()

        def publish_and_check() -> bool:
            share = min(1.0, (time.monotonic() - started_s) / REBALANCE_S)
            self.publish_until(first + round(share * (until - first)))
            return is_rebalanced()

        self._wait(publish_and_check, "a rebalance")
        self.publish_until(until)

    def finish(self, event_count: int) -> None:
        """Waits until each sink has committed the offsets of `event_count` events."""

        def count_committed(sink: str) -> int:
            request = ConsumerGroupTopicPartitions(f"{self._job.group}.{sink}")
            (future,) = self._lab.admin.list_consumer_group_offsets([request]).values()
            partitions = future.result().topic_partitions
            return sum(max(0, partition.offset) for partition in partitions if partition.topic == self._job.orders)

        self._wait(lambda: all(count_committed(sink) == event_count for sink in self._sinks), "all offsets")
