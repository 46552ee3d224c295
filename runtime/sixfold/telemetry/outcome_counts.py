"""Adds up what has become of a function's records, from the reports of its processes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from sixfold.outcomes import SkipReason
from sixfold.telemetry import metrics
from sixfold_events.types.system import ProcessMetricsReported

_TEXTS = {
    SkipReason.FILTER.value: "left out by its filter",
    SkipReason.DUPLICATE.value: "left out as copies",
    SkipReason.TOMBSTONE.value: "left out as deletions",
    SkipReason.OTHER_TYPE.value: "left out as other types",
}


class OutcomeRow(NamedTuple):
    outcome: str
    records: int


class OutcomeCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The records that a function has read, by outcome. `read` is the sum of `handled`, `dead_letters` and `skipped`."""

    read: int = 0
    handled: int = 0
    dead_letters: int = 0
    skipped: dict[str, int] = {}
    """By reason."""
    skipped_types: dict[str, int] = {}
    """Those with the reason `other_type`, by the name of their type."""

    def list_rows(self) -> list[OutcomeRow]:
        """Returns the counts for people. The last row is the sum of the others."""
        unnamed = Counter(self.skipped)
        unnamed[SkipReason.OTHER_TYPE.value] -= sum(self.skipped_types.values())
        return [
            OutcomeRow("handled", self.handled),
            OutcomeRow("dead letters", self.dead_letters),
            *(OutcomeRow(_TEXTS.get(reason, f"left out: {reason}"), count) for reason, count in (+unnamed).items()),
            *(OutcomeRow(f"left out as the type {name}", count) for name, count in self.skipped_types.items()),
            OutcomeRow("read in all", self.read),
        ]


def count_outcomes(name: str, reports: Sequence[ProcessMetricsReported]) -> OutcomeCounts:
    """Returns the counts of the function `name` in `reports`, of which each is from another process."""
    function_reports = [entry for report in reports for entry in report.functions if entry.function == name]
    by_reason: Counter[str] = Counter()
    by_type: Counter[str] = Counter()
    for count in (count for report in reports for count in report.counts):
        if count.metric == metrics.SKIPPED.name and count.labels.get("function") == name:
            by_reason[count.labels.get("reason", "")] += count.count
            if "type" in count.labels:
                by_type[count.labels["type"]] += count.count
    return OutcomeCounts(
        read=sum(entry.records for entry in function_reports),
        handled=sum(map(metrics.count_handled, function_reports)),
        dead_letters=sum(entry.dead_letters for entry in function_reports),
        skipped=dict(by_reason.most_common()),
        skipped_types=dict(by_type.most_common()),
    )
