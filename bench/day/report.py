"""Computes the figures of a run from its journal."""

from __future__ import annotations

import collections
import statistics
from collections.abc import Sequence

import msgspec

from bench.day.journal import Backlog, Entry, LoggedError, Operation, Sample

MEMORY_RATIO_MAX = 1.15
BACKLOG_GROWTH_MAX = 30
"""From the median of the second quarter to that of the fourth. In an hour, that is under 1 % of the orders between them."""
RECOVERY_S = 60.0
"""A kill explains the errors of this time after it."""
GROWTH_MIN = 1.0
"""Less growth is not listed: one megabyte, file, socket, thread or topic."""


class Report(msgspec.Struct):
    operations: dict[str, int]
    failed_operations: list[Operation]
    backlog_medians: list[float]
    """The median number of open orders in each quarter."""
    backlog_max: int
    memory_ratios: dict[str, float]
    """For each spared process, its mean anonymous memory in the fourth quarter, divided by that in the second."""
    restarted: list[str]
    """Spared processes that did not live all the time."""
    growth: dict[str, list[float]]
    """The median in each quarter, for all that grew from the second to the fourth."""
    errors_after_kills: int
    errors_without_fault: list[LoggedError]

    @property
    def has_passed(self) -> bool:
        has_faults = bool(self.failed_operations or self.restarted or self.errors_without_fault)
        _, second_backlog, _, fourth_backlog = self.backlog_medians
        has_kept_up = fourth_backlog - second_backlog <= BACKLOG_GROWTH_MAX
        return not has_faults and has_kept_up and max(self.memory_ratios.values()) <= MEMORY_RATIO_MAX


def build(entries: Sequence[Entry]) -> Report:
    """Needs at least four samples and four backlogs."""
    operations = [entry for entry in entries if isinstance(entry, Operation)]
    samples = [entry for entry in entries if isinstance(entry, Sample)]
    backlogs = [entry for entry in entries if isinstance(entry, Backlog)]
    errors = [entry for entry in entries if isinstance(entry, LoggedError)]
    kills = [operation for operation in operations if operation.name == "kill" and not operation.has_failed]
    unexplained = [error for error in errors if not _is_after_kill(error, kills)]

    memory_ratios = {}
    first_pids = samples[0].values["pid"]
    for name in first_pids:
        _, second, _, fourth = map(statistics.mean, _list_quarterly_values(samples, "memory_mb", name))
        memory_ratios[name] = round(fourth / second, 3)
    return Report(
        operations=collections.Counter(operation.name for operation in operations),
        failed_operations=[operation for operation in operations if operation.has_failed],
        backlog_medians=[
            statistics.median(backlog.orders for backlog in quarter) for quarter in _split_into_quarters(backlogs)
        ],
        backlog_max=max(backlog.orders for backlog in backlogs),
        memory_ratios=memory_ratios,
        restarted=[name for name, pid in first_pids.items() if samples[-1].values["pid"][name] != pid],
        growth=_find_growth(samples),
        errors_after_kills=len(errors) - len(unexplained),
        errors_without_fault=unexplained,
    )


def _is_after_kill(error: LoggedError, kills: Sequence[Operation]) -> bool:
    return any(kill.started_s <= error.time_s <= kill.ended_s + RECOVERY_S for kill in kills)


def _split_into_quarters[Timed: (Sample, Backlog)](samples: Sequence[Timed]) -> list[list[Timed]]:
    quarters: list[list[Timed]] = [[], [], [], []]
    duration_s = samples[-1].time_s - samples[0].time_s
    for sample in samples:
        quarter = int(4 * (sample.time_s - samples[0].time_s) / duration_s)
        quarters[min(quarter, 3)].append(sample)
    return quarters


def _list_quarterly_values(samples: Sequence[Sample], measure: str, subject: str) -> list[list[float]]:
    quarters = _split_into_quarters(samples)
    return [[sample.values[measure].get(subject, 0.0) for sample in quarter] for quarter in quarters]


def _find_growth(samples: Sequence[Sample]) -> dict[str, list[float]]:
    growth = {}
    for measure, subjects in samples[-1].values.items():
        for subject in sorted(subjects):
            medians = [statistics.median(quarter) for quarter in _list_quarterly_values(samples, measure, subject)]
            _, second, _, fourth = medians
            if measure != "pid" and fourth - second >= GROWTH_MIN:
                growth[f"{measure} of {subject}"] = [round(median, 1) for median in medians]
    return growth
