"""Two workers under the traffic of all tenants, which are killed in turn."""

from __future__ import annotations

import asyncio
import collections
import itertools
import sys
import time
from collections.abc import Callable

import msgspec

from bench.hot_keys.traffic import Interval
from bench.stateful.lab import Trial
from bench.stateful.workers import START_TIMEOUT_S, Worker, WorkerError
from bench.tenants import work
from bench.tenants.receiver import Receiver

TENANTS = 200
FLOODING = [f"{kind}-{number}" for number in range(10) for kind in work.CALLS_S]
OTHERS = [work.DOWN, *(f"other-{number}" for number in range(TENANTS - len(FLOODING) - 1))]
OTHERS_PER_S = 100
POLL_INTERVAL_S = 0.01
PROGRESS_INTERVAL_S = 10.0
STABLE_S = 3.0
"""The group has formed when no worker has got partitions for this long."""


class Traffic:
    """Starts the workers, and sends them hooks."""

    def __init__(self, trial: Trial, receiver: Receiver) -> None:
        self.sent_s: dict[work.Hook, float] = {}
        self.outages: list[Interval] = []
        self._trial = trial
        self._receiver = receiver
        self._is_limited = trial.job.workload == work.LIMITED
        self._workers = [trial.start_worker(), trial.start_worker()]
        self._counts: collections.Counter[str] = collections.Counter()
        self._progress_s = time.monotonic()

    @property
    def missing(self) -> int:
        return len(self.sent_s) - len(self._receiver.arrivals_s)

    async def wait_until_ready(self) -> None:
        """Waits until both workers have their partitions, and have delivered hooks. The start is not measured."""
        for worker in self._workers:
            await self._wait_for_partitions(worker)
        previous = None
        while (counts := [worker.count_assignments() for worker in self._workers]) != previous:
            previous = counts
            await self.run_for(STABLE_S)
        for tenant in OTHERS[1:]:
            self._send(tenant)
        if not await self.run_until(lambda: not self.missing, START_TIMEOUT_S):
            raise WorkerError(f"the workers deliver nothing:\n{self._workers[0].read_log_tail()}")

    async def send_others(self) -> None:
        """Runs until it is cancelled."""
        await self._send_evenly(OTHERS, sys.maxsize, OTHERS_PER_S)

    async def send_floods(self, count: int, per_s: float) -> None:
        await self._send_evenly(FLOODING, count * len(FLOODING), per_s)

    async def _send_evenly(self, tenants: list[str], count: int, per_s: float) -> None:
        start_s = time.monotonic()
        for number, tenant in zip(range(count), itertools.cycle(tenants)):
            if start_s + number / per_s > time.monotonic():
                await self.run_for(max(POLL_INTERVAL_S, start_s + number / per_s - time.monotonic()))
            self._send(tenant)

    def _send(self, tenant: str) -> None:
        hook = work.Hook(tenant, self._counts[tenant])
        self._counts[tenant] += 1
        self.sent_s[hook] = time.monotonic()
        key = hook.subject if self._is_limited else f"{tenant}/message-{hook.number}"
        self._trial.lab.producer.produce(self._trial.job.input_prefix, msgspec.json.encode(hook), key)

    async def run_for(self, duration_s: float) -> None:
        await self.run_until(lambda: False, duration_s)

    async def run_until(self, is_done: Callable[[], bool], timeout_s: float) -> bool:
        """Returns False after `timeout_s`. Raises WorkerError if a worker has ended."""
        deadline_s = time.monotonic() + timeout_s
        while not is_done():
            for worker in self._workers:
                if not worker.is_running:
                    raise WorkerError(f"a worker has ended:\n{worker.read_log_tail()}")
            if time.monotonic() >= deadline_s:
                return False
            if time.monotonic() - self._progress_s >= PROGRESS_INTERVAL_S:
                self._progress_s = time.monotonic()
                progress = f"{len(self.sent_s):,} sent, {self.missing:,} to deliver, {len(self.outages)} kills"
                print(f"{self._trial.job.workload}: {progress}", file=sys.stderr, flush=True)
            self._trial.lab.producer.poll(0)
            await asyncio.sleep(POLL_INTERVAL_S)
        return True

    async def restart(self) -> None:
        """Kills the next worker, and starts it again with its data directory. Raises WorkerError."""
        index = len(self.outages) % len(self._workers)
        killed_s = time.monotonic()
        self._workers[index].kill()
        self._workers[index] = self._trial.start_worker(self._workers[index].directory)
        await self._wait_for_partitions(self._workers[index])
        self.outages.append(Interval(killed_s, time.monotonic()))

    async def _wait_for_partitions(self, worker: Worker) -> None:
        function_count = 2 if self._is_limited else 1  # with `NAME.key-by`
        if not await self.run_until(lambda: worker.count_assignments() >= function_count, START_TIMEOUT_S):
            raise WorkerError(f"a worker got no partitions:\n{worker.read_log_tail()}")

    def measure_uptime_s(self, interval: Interval) -> float:
        return interval.end_s - interval.start_s - sum(map(interval.measure_overlap_s, self.outages))

    def list_delays_s(self, phase: Interval) -> list[float]:
        """Returns the delay of each hook of the other tenants, less the outages. One that is still waiting counts so far."""
        return [
            self.measure_uptime_s(Interval(sent_s, self._receiver.arrivals_s.get(hook, phase.end_s)))
            for hook, sent_s in self.sent_s.items()
            if sent_s >= phase.start_s and hook.tenant != work.DOWN and not work.is_flooding(hook.tenant)
        ]

    def measure_share(self, tenant: str, phase: Interval) -> float:
        """Returns a flooding tenant's first deliveries outside the outages, divided by what its limits allow."""
        arrivals_s = [arrival_s for hook, arrival_s in self._receiver.arrivals_s.items() if hook.tenant == tenant]
        end_s = max(arrivals_s) if len(arrivals_s) == self._counts[tenant] else phase.end_s
        count = sum(not any(start_s <= at_s < stop_s for start_s, stop_s in self.outages) for at_s in arrivals_s)
        allowed_per_s = min(work.KEY_RATE_PER_S, work.KEY_CONCURRENCY / work.get_call_s(tenant))
        return count / (allowed_per_s * self.measure_uptime_s(Interval(phase.start_s, end_s)))
