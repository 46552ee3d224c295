"""Checks the results of `ledger.py` against its input. Free of I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from bench.serverless.ledger import Entry, Posted
from sixfold.bus.partitioner import select_partition

PARTITIONS = 6


class Pause(NamedTuple):
    """A time in which an event waited in a partition, and a function handled none there."""

    start_s: float
    end_s: float

    @property
    def duration_s(self) -> float:
        return self.end_s - self.start_s


def count_violations(entries: Sequence[Entry], results: Sequence[Posted], redriven: Collection[int]) -> Counter[str]:
    """Counts what one function did wrong. `entries` are those that it must handle, and `results` are in log order.

    The events with the sequence numbers `redriven` may be late. An event that is handled twice is a wrong total.
    """
    remaining = {entry.sequence: entry for entry in entries}
    totals: Counter[str] = Counter()
    latest: dict[str, int] = {}
    violations: Counter[str] = Counter()
    for result in results:
        entry = remaining.pop(result.sequence, None)
        violations["wrong_totals"] += entry is None or result.total != totals[result.account] + entry.amount
        totals[result.account] = result.total
        if result.sequence not in redriven:
            violations["out_of_order"] += result.sequence < latest.get(result.account, -1)
            latest[result.account] = result.sequence
    violations["lost"] = len(remaining)
    return violations


def list_pauses(entries: Sequence[Entry], results: Sequence[Posted], redriven: Collection[int]) -> Iterator[Pause]:
    """Yields how long each result of one function came after both its event and the previous result of its partition."""
    published_s = {entry.sequence: entry.published_s for entry in entries}
    previous_s: dict[int, float] = {}
    for result in results:
        if result.sequence in published_s and result.sequence not in redriven:
            number = select_partition(result.account.encode(), PARTITIONS)
            yield Pause(max(published_s[result.sequence], previous_s.get(number, 0.0)), result.handled_s)
            previous_s[number] = result.handled_s
