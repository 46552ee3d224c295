"""Checks releases and timers against what a consumer has seen. Free of I/O. `ledger_checker.py` checks the totals."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from bench.serverless import ledger_checker
from bench.serverless.ledger import Entry, Posted
from bench.serverless.ledger_checker import PARTITIONS, Pause
from sixfold.bus.partitioner import select_partition


class Verdict(NamedTuple):
    """How the release of one version has ended."""

    version: int
    is_broken: bool
    is_released: bool
    """What the controller says."""
    ended_s: float


def find_partition(result: Posted) -> int:
    return select_partition(result.account.encode(), PARTITIONS)


def count_wrong_verdicts(
    verdicts: Sequence[Verdict], results: Sequence[Posted], functions: Collection[str]
) -> Counter[str]:
    """A broken version must handle nothing after its release. A good one must get all partitions of all `functions`."""
    violations: Counter[str] = Counter()
    for verdict in verdicts:
        own_results = [result for result in results if result.version == verdict.version]
        if verdict.is_broken:
            has_stayed = any(result.handled_s > verdict.ended_s for result in own_results)
            violations["bad_promoted"] += verdict.is_released or has_stayed
        else:
            has_all = has_all_partitions(own_results, functions)
            violations["good_rolled_back"] += not (verdict.is_released and has_all)
    return violations


def has_all_partitions(results: Sequence[Posted], functions: Collection[str]) -> bool:
    return len({(result.function, find_partition(result)) for result in results}) == len(functions) * PARTITIONS


def find_longest_pauses_s(entries: Sequence[Entry], results: Sequence[Posted], period: Pause) -> dict[int, float]:
    """Returns the longest pause of each partition that overlaps `period`. The time before the period does not count."""
    by_partition: dict[int, list[Posted]] = defaultdict(list)
    for result in results:
        by_partition[find_partition(result)].append(result)
    longest_s = dict.fromkeys(by_partition, 0.0)
    for number, own_results in by_partition.items():
        for pause in ledger_checker.list_pauses(entries, own_results, ()):
            if pause.start_s < period.end_s:
                longest_s[number] = max(longest_s[number], pause.end_s - max(pause.start_s, period.start_s))
    return longest_s


def count_fired_once(due_s: Mapping[str, float], fired: Sequence[tuple[str, float]]) -> int:
    """Returns how many timers have fired exactly once, and not early. `fired` has names and times."""
    counts = Counter(name for name, _ in fired)
    return sum(counts[name] == 1 and at_s >= due_s[name] for name, at_s in fired)
