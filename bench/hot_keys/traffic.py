"""One worker under steady traffic, which is killed and started again."""

from __future__ import annotations

import collections
import time
from collections.abc import Callable
from typing import NamedTuple

from bench.hot_keys import work
from bench.stateful.lab import Trial
from bench.stateful.work import KEYS, TEXT, Bid, Result
from bench.stateful.workers import START_TIMEOUT_S, WorkerError

RATE = 100
"""Events a second, of all other keys together."""
POLL_INTERVAL_S = 0.01
BACKLOG_STEP = 200
"""Events of a backlog between two polls. A larger step would add to the measured delays."""


class Interval(NamedTuple):
    start_s: float
    end_s: float

    def measure_overlap_s(self, other: Interval) -> float:
        return max(0.0, min(self.end_s, other.end_s) - max(self.start_s, other.start_s))


class Traffic:
    """Starts a worker, sends it events, and records their results."""

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self.worker = trial.start_worker()
        self.worker.wait_until_ready()
        self.backlog: collections.deque[str] = collections.deque()
        """The keys of events without results, which `run_until` sends as fast as it can."""
        self.outages: list[Interval] = []
        self._peak_mb = 0.0
        self._earlier_parkings = 0
        self._sent_counts: collections.Counter[str] = collections.Counter()
        self._sent_s: dict[tuple[str, int], float] = {}
        """When each event without a result was sent, by its key and number."""
        self._waits: list[Interval] = []
        self._last_results: dict[str, Result] = {}
        self._other_count = 0
        self._next_s: float | None = None

    def start_others(self) -> None:
        """Starts the events of the other keys. Waits for one result first, so that the start is not measured."""
        self.send("first")
        self.run_until(lambda: not self._sent_s, START_TIMEOUT_S)
        self._waits.clear()
        self._next_s = time.monotonic()

    def stop_others(self, timeout_s: float) -> None:
        """Stops the events of the other keys, and waits for all results."""
        self._next_s = None
        self.run_until(lambda: not self._sent_s, timeout_s)

    def send(self, key: str, *, has_result: bool = True) -> None:
        self._sent_counts[key] += 1
        number = self._sent_counts[key]
        if has_result:
            self._sent_s[key, number] = time.monotonic()
        bid = Bid(auction=key, bidder="" if has_result else work.SILENT, price=number, at_ms=0, extra=TEXT)
        self._trial.lab.produce_bid(self._trial.job.bids, bid)

    def has_last_result(self, key: str) -> bool:
        return (key, self._sent_counts[key]) not in self._sent_s

    def run_for(self, duration_s: float) -> None:
        self.run_until(lambda: False, duration_s)

    def run_until(self, is_done: Callable[[], bool], timeout_s: float) -> bool:
        """Sends and receives. Returns False after `timeout_s`. Raises WorkerError if the worker has ended."""
        deadline_s = time.monotonic() + timeout_s
        while not is_done():
            if not self.worker.is_running:
                raise WorkerError(f"the worker has ended:\n{self.worker.read_log_tail()}")
            if time.monotonic() > deadline_s:
                return False
            self._send_due()
            self._receive()
        return True

    def _send_due(self) -> None:
        while self._next_s is not None and self._next_s <= time.monotonic():
            self.send(f"other-{self._other_count % KEYS}")
            self._other_count += 1
            self._next_s += 1 / RATE
        for _ in range(min(BACKLOG_STEP, len(self.backlog))):
            self.send(self.backlog.popleft(), has_result=False)
        self._trial.lab.producer.poll(0)

    def _receive(self) -> None:
        for result in self._trial.read_results(POLL_INTERVAL_S):
            number = result.at_ms
            if number == self._sent_counts[result.key]:
                self._last_results[result.key] = result
            sent_s = self._sent_s.pop((result.key, number), None)  # a crash can repeat a result
            if sent_s is not None and result.key not in work.HOT_KEYS:
                self._waits.append(Interval(sent_s, time.monotonic()))

    def restart(self) -> None:
        """Kills the worker, and starts it again. The traffic continues. Raises WorkerError."""
        self._peak_mb = self.measure_peak_mb()
        self._earlier_parkings = self.count_parkings()
        killed_s = time.monotonic()
        self.worker.kill()
        self.worker = self._trial.start_worker(self.worker.directory)
        if not self.run_until(lambda: self.worker.count_assignments() > 0, START_TIMEOUT_S):
            raise WorkerError(f"the worker got no partitions:\n{self.worker.read_log_tail()}")
        self.outages.append(Interval(killed_s, time.monotonic()))

    def measure_peak_mb(self) -> float:
        """Returns the highest memory of all workers so far."""
        return max(self._peak_mb, self.worker.read_usage().pss_mb)

    def count_parkings(self) -> int:
        """Returns how often the workers have parked a key."""
        return self._earlier_parkings + self.worker.count_in_log("key.parked")

    def list_delays_s(self) -> list[float]:
        """Returns the delay of each event of the other keys, less the outages. One without a result counts until now."""
        now_s = time.monotonic()
        open_waits = [Interval(sent_s, now_s) for (key, _), sent_s in self._sent_s.items() if key not in work.HOT_KEYS]
        return [
            wait.end_s - wait.start_s - sum(map(wait.measure_overlap_s, self.outages))
            for wait in (*self._waits, *open_waits)
        ]

    def count_wrong_rows(self) -> int:
        """Returns the number of keys whose last event has no result, or found another count than its own number."""
        counts = {key: result.value for key, result in self._last_results.items() if self.has_last_result(key)}
        return sum(counts.get(key) != count for key, count in self._sent_counts.items())

    def count_out_of_order(self) -> int:
        return sum(int(result.note) for result in self._last_results.values())
