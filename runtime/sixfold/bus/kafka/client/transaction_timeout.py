"""Selects the timeout of a member's transactions from how long they take. Free of I/O and time.

A broker aborts a transaction after the timeout of its producer, even if it advances. So slow transactions need a long
timeout. But if a worker is killed and no other one takes over, readers wait for the whole timeout. So it is long only
while that is necessary.
"""

from __future__ import annotations

import math

from sixfold.bus.base import BusError, BusRejectedError, BusUnavailableError, TopicPartition
from sixfold.bus.kafka.client.settings import KafkaSettings

SLOW_SHARE = 0.2
"""A transaction is slow if it uses this share of the usual timeout, including the delay that a quota then imposes."""
HOLD_S = 300.0
"""How long the timeout stays long after the last slow transaction. A quota lets bursts pass between its delays."""
UNTRIED_BYTES_MAX = 256 * 1024
"""The largest transaction that gets the usual timeout while nothing is known about the rate."""
GROWTH_FACTOR = 4
"""A transaction gets the usual timeout if it is at most this many times as large as one that was fast."""


class TransactionTimeout:
    """The timeout with which a member opens its transactional producers."""

    def __init__(self, settings: KafkaSettings) -> None:
        self._usual_s = settings.transaction_timeout_s
        self._long_s = max(settings.slow_transaction_timeout_s, self._usual_s)
        self._first_long_s = self._long_s
        self._long_until_s = -math.inf
        self._fast_bytes = 0
        """The largest transaction that was fast, since the last slow one. Small ones count as `UNTRIED_BYTES_MAX`."""

    def select_s(self, size_bytes: int, now_s: float) -> float:
        """Returns the timeout that a transaction of `size_bytes` should have."""
        is_untried = size_bytes > max(UNTRIED_BYTES_MAX, GROWTH_FACTOR * self._fast_bytes)
        return self._long_s if is_untried or now_s < self._long_until_s else self._usual_s

    def list_candidates_s(self, requested_s: float) -> list[float]:
        """Returns `requested_s`, and the shorter timeouts to try in turn if the brokers do not allow it."""
        shorter = (self._first_long_s, 600.0, 300.0, 120.0, 60.0)
        allowed = {timeout_s for timeout_s in shorter if self._usual_s < timeout_s < requested_s}
        return sorted({requested_s, *allowed, self._usual_s}, reverse=True)

    def observe(self, size_bytes: int, elapsed_s: float, now_s: float) -> None:
        """Notes that a transaction has ended after `elapsed_s`. `size_bytes` is 0 if it failed."""
        if elapsed_s >= SLOW_SHARE * self._usual_s:
            self._long_until_s = now_s + HOLD_S
            self._fast_bytes = 0
        else:
            self._fast_bytes = max(self._fast_bytes, size_bytes, UNTRIED_BYTES_MAX if size_bytes else 0)

    def extend(self, partition: TopicPartition, requested_s: float, timeout_s: float) -> BusError:
        """Extends the timeout after a transaction has exceeded `timeout_s`. Returns the error of that transaction."""
        problem = f"Kafka aborted a transaction of {partition.topic}:{partition.partition} after {timeout_s:g} s"
        if timeout_s < requested_s:
            return BusRejectedError(
                f"{problem}, and allows no longer timeout. Raise the quota or the brokers' "
                "`transaction.max.timeout.ms`, or make the results of one event smaller"
            )
        if requested_s >= self._long_s:
            self._long_s = GROWTH_FACTOR * requested_s
        return BusUnavailableError(f"{problem}; the next attempt asks for {self._long_s:g} s")
