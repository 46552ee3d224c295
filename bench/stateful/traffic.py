"""Live bids for the workload `total`, and the check of their results."""

from __future__ import annotations

import json
import time

from bench.stateful import work
from bench.stateful.lab import Trial
from bench.stateful.workers import WorkerError

SILENCE_S = 120.0
"""Longest wait for a result. Kafka's default session timeout is 45 s."""
READ_WAIT_S = 0.005


def _read_time_ms() -> float:
    return time.time() * 1000


class Traffic:
    """Publishes bids for `key_count` auctions in turn, and reads their results.

    A bid's price is the time since the previous bid of its auction. So the right total follows from the time of a
    result, also if that is repeated, and a lost or doubled bid makes all later totals wrong.
    """

    def __init__(self, trial: Trial, key_count: int) -> None:
        self.sent_count = 0
        self.wrong_count = 0
        self.unanswered: set[tuple[str, int]] = set()
        """The auction and the time of each bid that has no result yet."""
        self._trial = trial
        self._key_count = key_count
        self._start_ms = int(_read_time_ms())
        self._last_bids_ms: dict[str, int] = {}
        self._progress_s = time.monotonic()

    def publish(self, count: int) -> None:
        if not self.unanswered:
            self._progress_s = time.monotonic()
        for _ in range(count):
            key = f"a{self.sent_count % self._key_count}"
            last_ms = self._last_bids_ms.get(key, self._start_ms)
            at_ms = max(int(_read_time_ms()), last_ms + 1)
            self._produce(work.Bid(auction=key, bidder="b", price=at_ms - last_ms, at_ms=at_ms, extra=work.TEXT))
            self._last_bids_ms[key] = at_ms
            self.unanswered.add((key, at_ms))
            self.sent_count += 1
        self._trial.lab.producer.poll(0)

    def _produce(self, bid: work.Bid) -> None:
        lab = self._trial.lab
        topic = self._trial.job.bids
        if self._trial.side.kind == "quix":
            lab.producer.produce(topic, json.dumps(bid), bid["auction"])
        else:
            lab.produce_bid(topic, bid)

    def receive(self) -> list[float]:
        """Checks the next results. Returns the delays of the new ones in milliseconds. Raises WorkerError."""
        delays_ms = []
        for result in self._trial.read_results(READ_WAIT_S):
            self.wrong_count += result.value != result.at_ms - self._start_ms
            if (result.key, result.at_ms) in self.unanswered:
                self.unanswered.remove((result.key, result.at_ms))
                delays_ms.append(_read_time_ms() - result.at_ms)
        if delays_ms:
            self._progress_s = time.monotonic()
        elif self.unanswered and time.monotonic() > self._progress_s + SILENCE_S:
            raise WorkerError(f"expected results of {len(self.unanswered)} bids, found none for {SILENCE_S:g} s")
        return delays_ms

    def drain(self) -> list[float]:
        """Waits for all results, and returns their delays."""
        delays_ms = []
        while self.unanswered:
            delays_ms += self.receive()
        return delays_ms

    def warm_up(self) -> None:
        """Waits for one result of each auction."""
        self.publish(self._key_count)
        self.drain()

    def stream(self, rate: int, duration_s: float) -> list[float]:
        """Publishes `rate` bids a second. Returns the delays of the results that arrive meanwhile."""
        delays_ms = []
        first_count = self.sent_count
        start_s = time.monotonic()
        while (elapsed_s := time.monotonic() - start_s) < duration_s:
            self.publish(first_count + int(elapsed_s * rate) + 1 - self.sent_count)
            delays_ms += self.receive()
        return delays_ms
